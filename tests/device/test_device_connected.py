"""A connected device sends in the background, is thread-safe and stops quickly on any network."""

import asyncio
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from hostile import Talk, answer, listening, problem, read_request
from plane import BOOT_ID, Opened, Plane, beat, require_once

from postseal.device import Device, Event, Received, client, http, sync
from postseal.device.http import Backoff
from until import until


def arrived(plane: Plane, count: int) -> None:
    """Wait until the service has the given number of events."""
    until(lambda: plane.cursor("sensor") == (count, count), within_s=20)


def test_events_from_many_threads_get_unique_sequences_and_arrive(plane: Plane, device: Device) -> None:
    sent: dict[str, int] = {}

    def send(first: int) -> None:
        for number in range(first, first + 10):
            each = device.send("heartbeat", beat(number))
            sent[each.event_id] = each.sequence

    with device.connected(), ThreadPoolExecutor(8) as threads:
        list(threads.map(send, range(1, 81, 10)))
        arrived(plane, 80)
    assert {payload["eventId"]: n for n, payload in plane.retained("sensor").items()} == sent
    assert len(sent) == 80


SENDS = """
import sys
from postseal.device import Device
with Device(sys.argv[1]) as device:
    for number in range(60):
        device.send("heartbeat", {"bootId": sys.argv[2], "uptimeMs": int(sys.argv[3]) + number, "queueDepth": 0})
"""


def test_two_processes_share_an_outbox_and_keep_their_order(plane: Plane, home: Path, device: Device) -> None:
    """Neither blocks for long while a third process drains it."""
    with device.connected(), ExitStack() as held:
        for first in (1000, 2000):
            command = [sys.executable, "-c", SENDS, home, BOOT_ID, str(first)]
            held.enter_context(subprocess.Popen(command))
        arrived(plane, 120)
    numbers = [event["data"]["uptimeMs"] for event in plane.retained("sensor").values()]
    for first in (1000, 2000):
        assert [number for number in numbers if number // 1000 == first // 1000] == list(range(first, first + 60))


@pytest.mark.parametrize("error", [SystemExit(1), asyncio.CancelledError()])
def test_handler_that_exits_is_reported_and_receiving_continues(
    plane: Plane, device: Device, error: BaseException
) -> None:
    taken: list[int] = []

    def take(event: Received) -> None:
        taken.append(event.sequence)
        if len(taken) == 1:
            raise error

    plane.deliver("sensor", 1)
    with device.connected(take):
        until(lambda: any(each.code == "handler_failed" for each in device.status().conditions), within_s=20)
        plane.deliver("sensor", 1)
        until(lambda: 2 in taken, within_s=20)


def test_permanent_refusal_is_reported_to_the_application(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
) -> None:
    with device.connected():
        device.send("acme.thing", {"x": 1})
        until(lambda: "rejected events: 1" in caplog.text, within_s=20)
    assert {record.levelname for record in caplog.records if "rejected" in record.message} == {"WARNING"}
    assert plane.cursor("sensor") == (1, 1)


def test_sending_from_asyncio_does_not_block_the_loop(plane: Plane, device: Device) -> None:

    async def run() -> None:
        await asyncio.gather(*(asyncio.to_thread(device.send, "heartbeat", beat(n)) for n in range(1, 21)))
        await asyncio.to_thread(device.sync)

    asyncio.run(run())
    assert plane.cursor("sensor") == (20, 20)


def test_last_event_is_sent_before_exit(plane: Plane, home: Path) -> None:
    sent: dict[str, int] = {}
    for number in range(1, 6):
        with Device(home) as device, device.connected():
            sent[device.send("heartbeat", beat(number)).event_id] = number
        assert plane.cursor("sensor") == (number, number)
    with Device(home) as device:
        require_once(plane, device, "sensor", sent)


def test_event_from_another_process_is_sent_automatically(
    plane: Plane, home: Path, device: Device, opened: Opened
) -> None:
    with device.connected():
        device.send("heartbeat", beat(1))
        arrived(plane, 1)
        opened(home).send("heartbeat", beat(2))
        arrived(plane, 2)


def test_long_poll_delivers_promptly_and_does_not_delay_shutdown(plane: Plane, device: Device) -> None:
    kept: list[Received] = []
    with device.connected(kept.append):
        for count in range(1, 3):
            plane.deliver("sensor")
            until(lambda: len(kept) == count, within_s=20)  # noqa: B023 - it is called at once
        until(lambda: plane.states("sensor") == ["delivered"] * 2)
        began_s = time.monotonic()
    assert time.monotonic() - began_s < 1


def silent(connection: socket.socket) -> None:
    """Read requests and never respond."""
    while connection.recv(65536):
        pass


def refusing(connection: socket.socket) -> None:
    """Refuse every request as if overloaded."""
    while read_request(connection):
        connection.sendall(answer("503 X", problem("unavailable"), "Retry-After: 3600"))


@pytest.mark.parametrize("talk", [silent, refusing])
def test_shutdown_waits_for_neither_a_response_nor_retry_after(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, talk: Talk
) -> None:
    monkeypatch.setattr(client, "SHUTDOWN_GRACE_S", 0.3)
    with listening(talk) as port:
        with device._store.transaction() as database:
            database.execute("UPDATE device SET url = ?", [f"http://127.0.0.1:{port}"])
        with device.connected(print):
            device.send("heartbeat", beat(1))
            time.sleep(0.1)
            began_s = time.monotonic()
        assert time.monotonic() - began_s < 1
    assert device.status().streams[0].pending == 1


def test_shutdown_deadline_leaves_the_backlog_in_the_outbox(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The deadline also applies when there is no request in flight to abort."""
    monkeypatch.setattr(client, "SHUTDOWN_GRACE_S", 0.0)
    monkeypatch.setattr(sync, "BATCH_EVENTS", 1)
    settles, is_over = threading.Event(), threading.Event()
    settle, cut = device.outbox.settle, device._up.abort

    def settle_late(*answers: Any) -> Any:
        settles.set()
        assert is_over.wait(20)
        return settle(*answers)

    def tell(*, only_long_poll: bool = False) -> None:
        cut(only_long_poll=only_long_poll)
        if not only_long_poll:
            is_over.set()

    monkeypatch.setattr(device.outbox, "settle", settle_late)
    monkeypatch.setattr(device._up, "abort", tell)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 4)])
    with device.connected():
        assert settles.wait(20)
    assert device.status().streams[0].pending == 2
    assert plane.cursor("sensor") == (1, 1)


def test_shutdown_does_not_wait_for_a_dns_lookup(device: Device, monkeypatch: pytest.MonkeyPatch) -> None:
    """The lookup cannot be aborted. It finishes later without touching the closed device."""
    monkeypatch.setattr(client, "SHUTDOWN_GRACE_S", 0.1)
    looks, may_end = threading.Event(), threading.Event()

    def look(*_arguments: object, **_options: object) -> None:
        looks.set()
        may_end.wait(20)
        raise socket.gaierror(-3, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "create_connection", look)
    with device:
        with device.connected():
            device.send("heartbeat", beat(1))
            assert looks.wait(20)
            began_s = time.monotonic()
        [left] = [thread for thread in threading.enumerate() if thread.name == "postseal"]
    assert time.monotonic() - began_s < 1
    may_end.set()
    left.join(20)
    assert not left.is_alive()


def test_error_in_a_round_is_logged_and_the_next_round_runs(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "ERROR_PAUSE_S", 0.01)
    sync, faults = device._syncer.sync, [ZeroDivisionError(), OSError()]

    def fail_first(**options: object) -> object:
        if faults:
            raise faults.pop()
        return sync(**options)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(device._syncer, "sync", fail_first)
    with device.connected():
        device.send("heartbeat", beat(1))
        arrived(plane, 1)


def test_backoff_grows_within_bounds() -> None:
    """The backoff has jitter, honours Retry-After and never exceeds an hour."""
    first = [Backoff().pause_s(None) for _ in range(40)]
    assert 0 < min(first) < max(first) <= http.FIRST_PAUSE_S
    assert max(first) - min(first) > http.FIRST_PAUSE_S / 4
    assert 7 < Backoff().pause_s(7.0) <= 7 + http.FIRST_PAUSE_S
    assert Backoff().pause_s(float("inf")) <= 3600 + http.FIRST_PAUSE_S


@pytest.mark.parametrize(("outage_s", "late_s"), [(5, 2), (30, 6), (120, 24), (86_400, 30)])
def test_a_device_is_back_soon_after_a_short_outage(
    monkeypatch: pytest.MonkeyPatch, outage_s: float, late_s: float
) -> None:
    """During a long outage it retries less and less often."""
    now_s, attempts = 0.0, 0
    monkeypatch.setattr(http.time, "monotonic", lambda: now_s)
    pauses = Backoff()
    while now_s < outage_s:
        now_s += pauses.pause_s(None)
        attempts += 1
    assert now_s - outage_s <= late_s
    assert attempts <= 30 + outage_s / 10


def test_immediate_empty_claims_cause_no_busy_loop(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    claims = 0
    receive = device._receiver.receive

    def at_once(handler: object, *, wait_s: int, stop: threading.Event) -> object:
        nonlocal claims
        claims += 1
        return receive(handler, wait_s=0, stop=stop)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(device._receiver, "receive", at_once)
    with device.connected(print):
        time.sleep(0.5)
    assert claims == 1
