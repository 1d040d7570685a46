"""Helpers for a device with several projects. The fixtures read `PROJECTS` from the test module that imports it."""

from hostile import answer

from postseal.wire.envelope import unwrap

PROJECTS = ("apollo", "hermes", "mars", "venus", "zeus")
FORBIDDEN = answer("403 Forbidden", b"<html>")


def projects_in(request: bytes) -> set[str]:
    lines = request.partition(b"\r\n\r\n")[2].split() if b"/envelopes" in request else []
    return {project for line in lines for project in PROJECTS if f'"{project}"'.encode() in unwrap(line).payload}
