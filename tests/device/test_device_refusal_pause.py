"""The pause after a gateway's refusals holds up only the retries of refused requests."""

import threading
from collections.abc import Generator
from contextlib import closing, contextmanager, suppress

import pytest
from hostile import answer, listening, recording
from plane import Plane, send, set_url

from postseal.consumer import Commands
from postseal.device import Device, Unreachable
from postseal.device.network import http
from postseal.errors import Unavailable

FORBIDDEN, BAD_GATEWAY = answer("403 X", b"<html>"), answer("502 X", b"<html>")


@pytest.fixture(autouse=True)
def long_pause(timing: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 600.0)


@contextmanager
def failing(device: Device, plane: Plane, response: bytes) -> Generator[None]:
    """Expect the block to fail, because a gateway sends this response."""
    with listening(recording([], response)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            yield
    set_url(device, plane.url)


def start_pause(device: Device) -> None:
    """Let a gateway refuse other requests of the device, as it does for a stuck project."""
    with listening(recording([], FORBIDDEN)) as port, closing(http.HttpClient(device._workers.session)) as other:
        for _ in range(http.REFUSALS_BEFORE_PAUSE):
            with suppress(Unreachable):
                other.probe(f"http://127.0.0.1:{port}", "/", None)
    assert device._workers.session.refusals.paused_until_s


def test_a_consumer_does_not_pause():
    """Regression: after a filter had refused 30 commands, the client refused the next ones itself."""
    requests, calls = list[bytes](), http.REFUSALS_BEFORE_PAUSE + 1
    with (
        listening(recording(requests, FORBIDDEN)) as port,
        Commands(f"http://127.0.0.1:{port}", "any", "apollo", retry_for_s=0) as commands,
    ):
        for _ in range(calls):
            with pytest.raises(Unavailable):
                commands.send("sensor", "log")
    assert len(requests) == calls


def test_an_explicit_sync_ends_the_pause(plane: Plane, device: Device):
    """Regression: it reported the old refusal without a request, even for another URL."""
    send(device, 1)
    with failing(device, plane, FORBIDDEN):
        device.sync(retry_for_s=0)
    start_pause(device)
    assert device.sync(retry_for_s=0).acknowledged == 1


def test_the_pause_does_not_give_up_a_lost_claim(plane: Plane, device: Device):
    """Regression: a 403 that no gateway had sent counted as proof of a filter, which cost the command an attempt."""
    claims = device._workers.receiver._claims
    with failing(device, plane, FORBIDDEN):
        claims.claim({}, 0)
    start_pause(device)
    claims.lease_s = -1.0  # The lease has run out.
    with pytest.raises(Unreachable, match="403"):
        claims.recover(())
    assert claims.lost


@pytest.mark.parametrize("work", ["sending", "receiving"])
def test_work_that_failed_for_another_reason_does_not_pause(plane: Plane, device: Device, work: str):
    """Regression: after one outage, it competed with all stuck projects for the few requests between two pauses."""

    def attempt() -> int:
        if work == "receiving":
            return device._workers.receiver.receive(print, wait_s=0, stop=threading.Event()).handled
        for each in device._workers.syncer._senders.values():
            if each.pause:
                each.pause.until_s = 0.0
        return device._workers.syncer.sync(retry_for_s=0, stop=threading.Event(), upkeep=print).acknowledged

    send(device, 1)
    plane.deliver("sensor")
    with failing(device, plane, BAD_GATEWAY):
        attempt()
    start_pause(device)
    assert attempt() == 1


def test_the_first_try_of_a_settlement_does_not_pause(plane: Plane, device: Device):
    """Regression: a process that ended during the pause never settled, which cost the command an attempt."""
    plane.deliver("sensor")
    device._workers.receiver.receive(lambda _: start_pause(device), wait_s=0, stop=threading.Event(), in_threads=True)
    assert plane.states("sensor") == ["delivered"]
