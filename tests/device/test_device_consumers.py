"""The consumer client behind proxies, and in forked processes."""

import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from pathlib import Path

import pytest
from hostile import answer, between, listening
from plane import PROJECT, Plane, beat, run_program, send

from fleet import issue
from postseal.consumer import Commands, Feed, Unavailable
from postseal.consumer import feed as feed_module
from postseal.device import Device

TIMEOUT = answer("504 Gateway Timeout", b"<html>")


def credential(plane: Plane, role: str) -> str:
    return issue(plane.access, plane.tenant, None, [PROJECT], role).reveal()


@contextmanager
def proxy(plane: Plane, intercept: Callable[[bytes], bytes | None]) -> Generator[str]:
    with listening(between(plane.url, intercept)) as port:
        yield f"http://127.0.0.1:{port}"


@pytest.mark.parametrize(("name", "asked"), [("limit", [8, 4, 2, 3]), ("wait", [30, 15, 8, 4])])
def test_pages_and_long_polls_shrink_after_a_timeout_and_grow_again(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, name: str, asked: list[int]
):
    monkeypatch.setattr(feed_module, "PAGE_ITEMS", 8)
    send(device, 1, 2, 3, 4)
    device.sync()
    values: list[int] = []

    def time_out(request: bytes) -> bytes | None:
        values.extend(map(int, re.findall(rf"{name}=(\d+)", request.decode())))
        return TIMEOUT if values[-1] > asked[-1] and len(values) < 10 else None

    with proxy(plane, time_out) as url, Feed(url, credential(plane, "consumer"), project=PROJECT) as feed:
        assert [next(feed).sequence for _ in range(4)] == [1, 2, 3, 4]
    assert values[:4] == asked


@pytest.mark.usefixtures("device")
def test_an_unknown_outcome_names_the_way_to_avoid_a_second_command(plane: Plane):
    secret, lost = credential(plane, "sender"), b"POST"
    with (
        proxy(plane, lambda request: TIMEOUT if request.startswith(lost) else None) as url,
        Commands(url, secret, PROJECT, retry_for_s=0) as commands,
    ):
        with pytest.raises(Unavailable, match=r"gateway or proxy.* idempotency_key='[0-9a-f-]{36}'"):
            commands.call("sensor", "heartbeat", beat(1))
        lost = b"GET"
        with pytest.raises(Unavailable, match=r"do not send it again: call result\('[0-9a-f-]{36}'\)"):
            commands.call("sensor", "heartbeat", beat(1))
        for key in ("", "a\nb"):
            with pytest.raises(ValueError, match="idempotency key is malformed"):
                commands.send("sensor", "heartbeat", beat(1), idempotency_key=key)


@pytest.mark.usefixtures("device")
def test_a_forked_child_does_not_use_its_parents_connection(plane: Plane, tmp_path: Path):
    """Each process would get responses to the other's requests."""
    code = f"""
from postseal.consumer import Commands
commands = Commands({plane.url!r}, {credential(plane, "sender")!r}, "apollo", retry_for_s=0)
def port():
    commands.send("sensor", "heartbeat", {beat(1)})
    return commands._transports[0]._client._socket.getsockname()[1]
parents = port()
if not os.fork():
    print(port() != parents, flush=True)
    commands.close()
    os._exit(0)
os.wait()
print(port() == parents)"""
    assert run_program(tmp_path, code) == "True\nTrue\n"


def test_a_forked_child_neither_reads_nor_moves_its_parents_subscription(plane: Plane, device: Device, tmp_path: Path):
    send(device, 1, 2)
    device.sync()
    code = f"""
from postseal.consumer import Feed
feed = Feed({plane.url!r}, {credential(plane, "consumer")!r}, project="apollo", subscription="billing")
event = next(feed)
if not os.fork():
    feed.ack(event)
    try:
        next(feed)
    except ValueError as error:
        print(error, flush=True)
    feed.close()
    os._exit(0)
os.wait()"""
    assert "Open the feed after the fork" in run_program(tmp_path, code)
    with Feed(plane.url, credential(plane, "consumer"), project=PROJECT, subscription="billing") as feed:
        assert next(feed).sequence == 1
