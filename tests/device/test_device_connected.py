"""A connected device sends in the background, is thread-safe and stops quickly on any network."""

import asyncio
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import answer, between, listening, problem, recording
from plane import NewThreads, Opened, Plane, beat, program, run_program, send, set_url

from postseal.device import Command, Device, Event, OutboxFull, ReceiveReport, background
from postseal.device.network import http
from postseal.device.network.http import Backoff
from postseal.device.receiving.receive import Receiver
from postseal.device.sending import batches, sync
from postseal.errors import HomeUnusable, NotEnrolled
from postseal.wire.proofs import generate_credential
from until import WAIT_LIMIT_S, until


def arrived(plane: Plane, count: int) -> None:
    """Wait until the service has the given number of events."""
    until(lambda: plane.cursor("sensor") == (count, count))


def test_events_from_many_threads_get_unique_sequences_and_arrive(plane: Plane, device: Device):
    sent: dict[str, int] = {}

    def send_ten(first: int) -> None:
        for number in range(first, first + 10):
            each = device.send("heartbeat", beat(number))
            sent[each.event_id] = each.sequence

    with device.connected(), ThreadPoolExecutor(8) as threads:
        list(threads.map(send_ten, range(1, 81, 10)))
        arrived(plane, 80)
    assert {payload["eventId"]: n for n, payload in plane.retained("sensor").items()} == sent
    assert len(sent) == 80


def test_two_processes_share_an_outbox_and_keep_their_order(plane: Plane, home: Path, device: Device):
    """Neither blocks for long while a third process drains it."""
    with device.connected(), ExitStack() as held:
        for first in (1000, 2000):
            command = program(home, f"device = Device(home)\nfor n in range(60): send(device, {first} + n)")
            held.enter_context(subprocess.Popen(command))
        arrived(plane, 120)
    numbers = plane.numbers("sensor")
    for first in (1000, 2000):
        assert [number for number in numbers if number // 1000 == first // 1000] == list(range(first, first + 60))


@pytest.mark.parametrize("error", [SystemExit(1), asyncio.CancelledError()])
@pytest.mark.usefixtures("unordered")
def test_handler_that_exits_is_reported_and_receiving_continues(plane: Plane, device: Device, error: BaseException):
    taken: list[int] = []

    def take(event: Command) -> None:
        taken.append(event.sequence)
        if event.sequence == 1:
            raise error

    plane.deliver("sensor", 1)
    with device.connected(take):
        until(lambda: any(f"fails ({type(error).__name__})" in each.text for each in device.status().conditions))
        plane.deliver("sensor", 1)
        until(lambda: 2 in taken)


def test_permanent_refusal_is_reported_to_the_application(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    with device.connected():
        device.send("acme.thing", {"x": 1})
        until(lambda: "rejected events: 1" in caplog.text)
        arrived(plane, 1)
    assert {record.levelname for record in caplog.records if "rejected" in record.message} == {"WARNING"}


def test_last_event_is_sent_before_exit(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 600.0)
    for number in range(1, 6):
        with Device(home) as device, device.connected():
            send(device, number)
        assert plane.cursor("sensor") == (number, number)


def test_long_poll_delivers_promptly_and_does_not_delay_shutdown(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 600.0)
    kept: list[Command] = []
    with device.connected(kept.append):
        for count in range(1, 3):
            plane.deliver("sensor")
            until(lambda: len(kept) == count)  # noqa: B023 - it is called at once
        until(lambda: plane.states("sensor") == ["delivered"] * 2 and device._workers.down._is_long_poll)
        started_s = time.monotonic()
    assert time.monotonic() - started_s < background.MAX_WAIT_S - 5


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_the_end_of_a_block_aborts_no_claim_of_another_block(
    device: Device, monkeypatch: pytest.MonkeyPatch, is_abandoned: bool
):
    """Regression: the other block had to recover its long poll, so its commands were late."""
    with device.connected(print):
        until(lambda: device._workers.down._is_long_poll)
        with monkeypatch.context() as patched:
            patched.setattr(device._workers.down, "abort", abort := Mock())
            if is_abandoned:
                patched.setattr(background.Background, "_stop_in_order", Mock(side_effect=KeyboardInterrupt))
            with suppress(KeyboardInterrupt), device.connected(print):
                pass
    abort.assert_not_called()


def test_a_waiting_block_leaves_the_settlements_to_the_block_that_receives(
    device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the waiting block sent them on the connection for claims, so a hang stopped all commands."""
    receiver, has_ended = device._workers.receiver, threading.Event()
    has_ended.set()
    with device.connected(print):
        until(lambda: device._workers.down._is_long_poll)
        with monkeypatch.context() as patched:
            patched.setattr(receiver._settlements, "unconfirmed", {"apollo": []})
            patched.setattr(receiver._settlements, "repeat_without_lock", repeat := Mock())
            receiver.receive(print, wait_s=0, stop=has_ended, in_threads=True)
    repeat.assert_not_called()


@pytest.mark.parametrize("response", [b"", answer("503 X", problem("unavailable"), "Retry-After: 3600")])
def test_shutdown_waits_for_neither_a_response_nor_retry_after(
    device: Device, monkeypatch: pytest.MonkeyPatch, response: bytes
):
    """Either wait would take an hour."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3600.0)
    requests: list[bytes] = []
    send(device, 1)
    with listening(recording(requests, response)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print):
            until(lambda: len(device.status().conditions if response else requests) == 2)
    assert device.status().streams[0].pending == 1
    # Without a report, a short job that always ends before the timeout would look healthy.
    codes = [each.code for each in device.status().conditions if each.subject == "sending"]
    assert codes == ["refused" if response else "interrupted"]


def test_shutdown_deadline_leaves_the_backlog_in_the_outbox(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The deadline also applies when there is no request in flight to abort."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    monkeypatch.setattr(batches, "BATCH_EVENTS", 1)
    settles, is_over = threading.Event(), threading.Event()
    [http] = device._workers.syncer._idle
    settle, cut = device.outbox.settle, http.abort

    def settle_late(*answers: Any) -> Any:
        settles.set()
        assert is_over.wait(60)
        return settle(*answers)

    def tell(*, only_long_poll: bool = False) -> None:
        cut(only_long_poll=only_long_poll)
        if not only_long_poll:
            is_over.set()

    monkeypatch.setattr(device.outbox, "settle", settle_late)
    monkeypatch.setattr(http, "abort", tell)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 4)])
    with device.connected():
        assert settles.wait(60)
    assert device.status().streams[0].pending == 2
    assert plane.cursor("sensor") == (1, 1)


def test_shutdown_does_not_wait_for_a_dns_lookup(
    device: Device, new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch
):
    """The lookup cannot be aborted. It finishes later without touching the closed device."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    looks, may_end = threading.Event(), threading.Event()

    def look(*_arguments: object, **_options: object) -> None:
        looks.set()
        may_end.wait(60)
        raise socket.gaierror(-3, "Temporary failure in name resolution")

    monkeypatch.setattr(socket, "create_connection", look)
    with device:
        with device.connected():
            send(device, 1)
            assert looks.wait(60)
        [left] = new_threads()
    may_end.set()
    left.join(60)
    assert not left.is_alive()


def test_error_in_a_round_is_logged_and_the_next_round_runs(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "ERROR_PAUSE_S", 0.01)
    sync, faults = device._workers.syncer.sync, [ZeroDivisionError(), OSError()]

    def fail_first(**options: object) -> object:
        if faults:
            raise faults.pop()
        return sync(**options)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(device._workers.syncer, "sync", fail_first)
    with device.connected():
        send(device, 1)
        arrived(plane, 1)


def test_a_short_disk_outage_is_logged_and_sending_resumes_soon(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: an idle device paused for a minute, and logged nothing."""
    for name, value in (("ERROR_PAUSE_S", 3_600.0), ("IDLE_SYNC_S", 3_600.0), ("POLL_S", 0.02)):
        monkeypatch.setattr(background, name, value)
    syncer, is_idle = device._workers.syncer, threading.Event()
    monkeypatch.setattr(syncer, "pause_left_s", lambda: is_idle.set() or 1.0)
    with device.connected():
        until(is_idle.is_set)
        away = home.rename(home.with_name("away"))
        until(lambda: f"sending: {home}" in caplog.text)
        away.rename(home)
        send(device, 1)
        arrived(plane, 1)


@pytest.mark.parametrize("error", [OutboxFull, HomeUnusable, NotEnrolled])
def test_sending_resumes_soon_without_a_new_event(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
):
    for name in ("ERROR_PAUSE_S", "IDLE_SYNC_S"):
        monkeypatch.setattr(background, name, 3_600.0)
    sync, faults = device._workers.syncer.sync, [error("a short fault")]

    def fail_first(**options: Any) -> object:
        if faults:
            raise faults.pop()
        return sync(**options)

    monkeypatch.setattr(device._workers.syncer, "sync", fail_first)
    send(device, 1)
    with device.connected():
        arrived(plane, 1)


@pytest.mark.parametrize("error", [OutboxFull, HomeUnusable, NotEnrolled])
def test_receiving_resumes_soon(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, error: type[Exception]):
    monkeypatch.setattr(background, "ERROR_PAUSE_S", 3_600.0)
    receive, faults = Receiver.receive, [error("a short fault")]

    def fail_first(*arguments: Any, **options: Any) -> object:
        if faults:
            raise faults.pop()
        return receive(*arguments, **options)

    monkeypatch.setattr(Receiver, "receive", fail_first)
    plane.deliver("sensor")
    with device.connected(lambda _: None):
        until(lambda: plane.states("sensor") == ["delivered"])


def test_a_new_event_ends_the_pause_after_a_full_disk(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 3_600.0)
    sync, faults = device._workers.syncer.sync, [OutboxFull("the disk is full")]

    def fail_first(**options: object) -> object:
        if faults:
            raise faults.pop()
        return sync(**options)  # pyright: ignore[reportArgumentType]

    monkeypatch.setattr(device._workers.syncer, "sync", fail_first)
    with device.connected():
        until(lambda: not faults)
        send(device, 1)
        arrived(plane, 1)


@pytest.mark.parametrize("fault", ["credential refused", "old address"])
def test_an_enrolment_ends_the_pauses_of_sending_and_receiving(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, fault: str
):
    """Regression: the application waited for up to a minute, although the new credential was on disk."""
    for name, value in (("ERROR_PAUSE_S", 3_600.0), ("IDLE_SYNC_S", 3_600.0), ("POLL_S", 0.02)):
        monkeypatch.setattr(background, name, value)
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 3_600.0)
    if fault == "old address":
        set_url(device, "http://127.0.0.1:1")
    else:
        device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())
    send(device, 1)
    plane.deliver("sensor")
    with device.connected(lambda _: None):
        until(lambda: all(map(device._home.conditions.get, ("sending", "receiving"))))
        plane.enrol(home, "sensor", adds_key=True)
        until(lambda: plane.numbers("sensor") == [1] and plane.states("sensor") == ["delivered"])


def test_backoff_grows_within_bounds():
    """The backoff has jitter and honours Retry-After."""
    first = [Backoff().pause_s(None) for _ in range(40)]
    assert 0 < min(first) < max(first) <= http.FIRST_PAUSE_S
    assert 7 < Backoff().pause_s(7.0) <= 7 + http.FIRST_PAUSE_S


@pytest.mark.parametrize("jitter", [min, max])
@pytest.mark.parametrize(("outage_s", "late_s"), [(5, 2), (25, 2), (28, 2), (30, 2), (120, 24), (86_400, 30)])
def test_a_device_is_back_soon_after_a_short_outage(
    monkeypatch: pytest.MonkeyPatch, outage_s: float, late_s: float, jitter: object
):
    """During a long outage it retries less and less often."""
    now_s, attempts = 0.0, 0
    monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: now_s))
    monkeypatch.setattr(http, "random", SimpleNamespace(uniform=jitter))
    pauses = Backoff()
    while now_s < outage_s:
        now_s += pauses.pause_s(None)
        attempts += 1
    assert now_s - outage_s <= late_s
    assert attempts <= 70 + outage_s / 10


def test_immediate_empty_claims_cause_no_busy_loop(device: Device, monkeypatch: pytest.MonkeyPatch):
    claims_s, started_s = list[float](), time.monotonic()
    monkeypatch.setattr(background, "POLL_S", 0.1)
    monkeypatch.setattr(
        device._workers.receiver, "receive", lambda *_, **__: claims_s.append(time.monotonic()) or ReceiveReport()
    )
    with device.connected(print):
        until(lambda: len(claims_s) >= 4)
    assert claims_s[3] - started_s > 0.15


LISTS_IMPORTS = """
import threading
device, handled = Device(home), threading.Event()
def on_audit(event, arguments):
    if event == "import" and threading.current_thread() is not threading.main_thread():
        print(arguments[0])
sys.addaudithook(on_audit)
send(device, 1)
with device.connected(lambda command: handled.set()):
    handled.wait(60)
"""


def test_background_threads_import_nothing(plane: Plane, home: Path):
    """A child that is forked during an import waits for its lock forever, and holds the device's lock meanwhile."""
    plane.deliver("sensor")
    assert run_program(home, LISTS_IMPORTS) == ""


def test_an_enrolment_that_adds_a_project_ends_the_long_poll(
    service: Plane, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: the new project's first command waited for the end of a poll that did not include the project."""
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "POLL_S", 0.02)
    plane, polls = service.with_tenant("apollo", "zeus"), list[bytes]()
    plane.enrol(tmp_path / "home", "sensor")
    device, may_end = opened(tmp_path / "home"), threading.Event()

    def hold(request: bytes) -> bytes | None:
        return polls.append(request) or (may_end.wait() and b"") if b'"wait":30' in request else None

    with listening(between(plane.url, hold)) as port, ExitStack() as held:
        held.callback(may_end.set)
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(lambda _: None):
            until(lambda: polls)
            plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus", adds_key=True)
            plane.deliver("sensor", project="zeus")
            until(lambda: plane.states("sensor") == ["delivered"])
    assert (plane.query("SELECT attempt FROM settlements WHERE tenant = %s"), caplog.messages) == ([(1,)], [])


@pytest.fixture
def silent_requests(device: Device, monkeypatch: pytest.MonkeyPatch) -> Iterator[list[bytes]]:
    """The requests of a device with a pending event, which get no response and do not time out."""
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 3_600.0)
    send(device, 1)
    with listening(recording(requests := list[bytes](), b"")) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield requests


def test_the_upkeep_gets_no_further_grace_period_on_a_silent_link(
    device: Device, silent_requests: list[bytes], monkeypatch: pytest.MonkeyPatch
):
    """Regression: the receiver, the sender and the upkeep each got a period of their own, one after another."""
    clock = SimpleNamespace(monotonic=time.monotonic, sleep=time.sleep)
    monkeypatch.setattr(background, "time", clock)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 50.0)
    monkeypatch.setattr("postseal.device.sending.sync.ROUND_S", 0.0)

    def pass_the_period() -> None:
        until(lambda: device._store.is_stopping)
        clock.monotonic = lambda: time.monotonic() + 50

    wait_for = background._wait_for  # The sender's own period ends at once.
    monkeypatch.setattr(background, "_wait_for", lambda thread, s=0.05: wait_for(thread, 0 if s == 50 else s))
    with ThreadPoolExecutor() as threads, device.connected(print):
        until(lambda: len(silent_requests) == 3)
        threads.submit(pass_the_period)
        started_s = time.monotonic()
    assert time.monotonic() - started_s < 50


@pytest.mark.parametrize(
    ("path", "owner"), [(b"/credential", "block"), (b"/streams/", "block"), (b"/streams/", "other block")]
)
def test_the_end_of_a_block_reports_no_fault_of_the_upkeep(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, path: bytes, owner: str
):
    """Regression: the status and the log blamed the network for a request that the block had aborted."""
    is_held, may_end, workers = threading.Event(), threading.Event(), device._workers

    def hold(request: bytes) -> None:
        if path in request.partition(b"\r\n")[0] and not is_held.is_set():
            is_held.set()
            may_end.wait(WAIT_LIMIT_S)

    send(device, 1)
    device.sync()
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(sync, "RECONCILE_INTERVAL_S", 0.0)
    if path == b"/credential":
        device._store.write("UPDATE device SET credential_renews_ms = contact_ms - 1")
    with listening(between(plane.url, hold)) as port, ExitStack() as held:
        set_url(device, f"http://127.0.0.1:{port}")
        if owner == "other block":
            held.enter_context(device.connected())
            until(is_held.is_set)
        with device.connected():
            until(is_held.is_set)
        may_end.set()
        until(lambda: not workers.upkeep.is_running)
        assert "unreachable" not in [each.code for each in device.status().conditions]
        assert not workers.syncer._senders["apollo"].check_error  # The check of another stream would report it.


def test_a_receiver_that_uses_up_its_grace_period_leaves_time_for_the_upload(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the block aborted the upload as soon as it had given up on a claim."""
    clock, may_upload = SimpleNamespace(monotonic=time.monotonic, sleep=time.sleep), threading.Event()
    monkeypatch.setattr(background, "time", clock)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 50.0)
    monkeypatch.setattr(background, "wake", lambda _: device._store.is_stopping and may_upload.set())

    def hold(request: bytes) -> bytes | None:
        may_upload.wait()
        return b"" if b"/claim" in request else None

    def pass_the_period() -> None:
        until(lambda: device._store.is_stopping)
        clock.monotonic = lambda: time.monotonic() + 100

    monkeypatch.setattr(batches, "BATCH_EVENTS", 1)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 41)])
    with listening(between(plane.url, hold)) as port, ExitStack() as held:
        held.callback(may_upload.set)
        set_url(device, f"http://127.0.0.1:{port}")
        with ThreadPoolExecutor() as threads, device.connected(print):
            threads.submit(pass_the_period)
    assert device.status().streams[0].pending == 0


@pytest.mark.parametrize("handler", [None, print])
def test_an_interrupted_shutdown_ends_all_threads(
    device: Device, silent_requests: list[bytes], new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch, handler: Any
):
    """Regression: after Ctrl-C, the sender ran on, and the device stayed in its shutdown."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 60.0)

    def interrupt() -> None:
        until(lambda: device._store.is_stopping)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGINT)

    with ThreadPoolExecutor() as threads, suppress(KeyboardInterrupt), device.connected(handler):
        until(lambda: len(silent_requests) == 1 + bool(handler))
        threads.submit(interrupt)
    until(lambda: not new_threads())
    assert not device._store.is_stopping


def test_sigterm_at_the_end_of_a_block_waits_for_the_handler(plane: Plane, home: Path):
    """Regression: the first SIGTERM counted as a second one, so the handler was cut off and ran again."""
    plane.deliver("sensor")
    code = """
import threading
from postseal.device import background
background.SHUTDOWN_GRACE_S = 600.0
has_started, is_resumed, stop_receiver = threading.Event(), threading.Event(), background.Background._stop_receiver

def note_second_stop(self, has_raised, active_s):
    if has_raised:
        is_resumed.set()
    return stop_receiver(self, has_raised, active_s)

def handle(command):
    has_started.set()
    device._background.draining.wait()
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    is_resumed.wait()

background.Background._stop_receiver = note_second_stop
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
with Device(home) as device, device.connected(handle):
    has_started.wait()
"""
    run_program(home, code, exit_code=3)
    assert plane.states("sensor") == ["delivered"]


def test_a_block_that_the_interpreter_ends_does_not_hang_the_exit(home: Path):
    """The interpreter closes a suspended generator after it has frozen the daemon threads, so they never end."""
    code = """
def stay_connected():
    with Device(home).connected():
        yield
next(sys.modules.setdefault("held", stay_connected()))
"""
    run_program(home, code, timeout=WAIT_LIMIT_S)
