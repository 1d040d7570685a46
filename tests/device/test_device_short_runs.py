"""A job that runs only briefly gets its commands and uploads their results, or its status says why not."""

import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from hostile import answer, between, forward, listening, problem
from plane import Opened, Plane, program, send, set_url

from postseal.cli import own_device
from postseal.device import Command, Device, Unreachable, background, client
from postseal.device.receiving import claims, downloads
from postseal.device.receiving.claims import Claim
from postseal.device.receiving.commands import Handler
from postseal.device.receiving.receive import Receiver
from postseal.device.sending import sender
from postseal.errors import RequestLost
from until import WAIT_LIMIT_S, until

PROJECTS = ("apollo", "zeus")
Proxy = Callable[[Callable[[bytes], bytes | None]], None]


@pytest.fixture
def may_end() -> threading.Event:
    """Ends the requests that a proxy holds back."""
    return threading.Event()


@pytest.fixture
def proxy(plane: Plane, device: Device, may_end: threading.Event) -> Iterator[Proxy]:
    """Puts a function between the device and the service."""
    with ExitStack() as held:
        yield lambda intercept: set_url(
            device, f"http://127.0.0.1:{held.enter_context(listening(between(plane.url, intercept)))}"
        )
        may_end.set()


def codes(device: Device) -> list[str]:
    return [each.code for each in device.status().conditions if each.subject != "sending"]


def test_a_block_that_ends_during_its_first_claim_runs_the_command(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Regression: each block aborted the claim, so the command lost an attempt in every run and never ran."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", WAIT_LIMIT_S)
    is_leased, handled = threading.Event(), list[Command]()

    def delay(request: bytes) -> bytes:
        if b'"envelope"' in (response := forward(plane.url, request)) and not is_leased.is_set():
            is_leased.set()
            until(lambda: device._store.is_stopping)
        return response

    plane.deliver("sensor")
    proxy(delay)
    with device.connected(handled.append):
        until(is_leased.is_set)
    assert (len(handled), codes(device)) == (1, [])
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.parametrize("cause", [KeyboardInterrupt, SystemExit, ValueError, signal.SIGTERM])
def test_an_exception_or_a_signal_starts_no_further_command(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, cause: type[BaseException] | int
):
    """Regression: the block waited for its first claim, started the handler and then waited for that too."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", WAIT_LIMIT_S)
    is_leased, handled, on_signal = threading.Event(), list[Command](), Mock()

    def delay(request: bytes) -> bytes:
        if b'"envelope"' in (response := forward(plane.url, request)):
            is_leased.set()
            until(lambda: device._store.is_stopping)
        return response

    def send_signal(_seconds: float) -> None:
        until(is_leased.is_set)
        on_signal.call_args.args[1](cause, None)

    plane.deliver("sensor")
    proxy(delay)
    if isinstance(cause, int):
        monkeypatch.setattr(own_device.signal, "signal", on_signal)
        monkeypatch.setattr(own_device, "time", Mock(sleep=send_signal))
        own_device._stay_connected(device, handled.append)
    else:
        with suppress(cause), device.connected(handled.append):
            until(is_leased.is_set)
            raise cause
    assert (handled, codes(device)) == ([], [])
    assert plane.query("SELECT stage FROM queue WHERE tenant = %s") == [("fresh",)]


def test_an_exception_does_not_wait_for_a_slow_first_claim(
    device: Device, proxy: Proxy, may_end: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", 3_600.0)
    held = list[bytes]()
    proxy(lambda request: held.append(request) or (may_end.wait() and b"") if b"/claim" in request else None)
    with suppress(KeyboardInterrupt), device.connected(print):
        until(lambda: bool(held) and device._workers.session.last_response.at_s > 0)
        raise KeyboardInterrupt
    assert codes(device) == ["interrupted"]


def test_empty_blocks_work_off_a_queue_without_losing_attempts(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", WAIT_LIMIT_S)
    plane.deliver("sensor", 3, attempt_limit=1)
    for _ in range(3):
        plane.make_due()
        with opened(home).connected(lambda _: None):
            pass
    assert plane.states("sensor") == ["delivered"] * 3


def test_a_block_starts_no_long_poll_while_commands_wait(plane: Plane, device: Device, proxy: Proxy):
    """Leaving the block aborts a long poll, and a command in its response loses an attempt."""
    waiting = list[int]()
    plane.deliver("sensor", 3)
    proxy(lambda request: waiting.append(plane.states("sensor").count("pending")) if b'"wait":10' in request else None)
    with device.connected(lambda _: None):
        until(lambda: waiting)
    plane.deliver("sensor")  # This ends the long poll in the proxy.
    assert waiting[0] == 0


@pytest.mark.parametrize("path", [b"/v1/", b"/claim"], ids=["silent service", "slow claim"])
def test_a_block_that_cannot_wait_for_its_first_claim_says_so(
    device: Device, proxy: Proxy, may_end: threading.Event, monkeypatch: pytest.MonkeyPatch, path: bytes
):
    """Only a service that responds extends the wait."""
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", 3_600.0 if path == b"/v1/" else 0.0)
    held = list[bytes]()
    proxy(lambda request: held.append(request) or (may_end.wait() and b"") if path in request else None)
    with device.connected(print):
        until(lambda: held)
    assert codes(device) == ["interrupted"]


@pytest.mark.parametrize("state", ["idle", "offline", "another process receives"])
def test_a_block_without_commands_ends_at_once(device: Device, monkeypatch: pytest.MonkeyPatch, state: str):
    for name in ("SHUTDOWN_GRACE_S", "FIRST_CLAIM_WAIT_S"):
        monkeypatch.setattr(background, name, 3_600.0)
    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 3_600.0)
    if state == "offline":
        set_url(device, "http://127.0.0.1:1")
    with device._home.lock("receiving") if state.startswith("another") else nullcontext(), device.connected(print):
        pass
    assert codes(device) == ["unreachable"] * (state == "offline")


def test_the_first_claim_leases_one_command_and_a_failure_holds_up_no_other(plane: Plane, device: Device):
    """Regression: the library claimed five commands, which a time-limited job on a slow link never received."""
    leased = list[int]()

    def fail(_command: Command) -> None:
        leased.append(len(plane.query("SELECT 1 FROM queue WHERE tenant = %s AND attempt > 0")))
        plane.query("UPDATE queue SET attempt_limit = 1 WHERE tenant = %s")  # A slow machine must see no retry.
        raise ValueError

    for project in PROJECTS:
        plane.deliver("sensor", project=project)
    assert (device.receive(fail).deferred, leased[0]) == (2, 1)


@pytest.mark.usefixtures("unordered")
def test_claims_grow_until_the_waiting_commands_are_handled(plane: Plane, device: Device):
    plane.deliver("sensor", 12)
    assert device.receive(lambda _: None).handled == 12


@pytest.mark.usefixtures("unordered")
def test_a_result_is_uploaded_although_the_next_claim_fails(plane: Plane, device: Device, proxy: Proxy):
    handled, refusal = list[Command](), answer("503 X", problem("unavailable", retryable=True))
    plane.deliver("sensor")
    proxy(lambda request: refusal if handled and b"/claim" in request else None)
    with suppress(Unreachable):
        device.receive(handled.append)
    assert (len(handled), device.outbox.projects_with_results()) == (1, set())


def test_a_failure_ends_the_call_while_a_crash_keeps_the_claims_small(plane: Plane, device: Device, proxy: Proxy):
    """Regression: every claim of one command counted as growing, so one call used up all attempts."""
    device._home.conditions.report(f"command {uuid4()} in zeus", "handler_died", "a process ended")
    plane.deliver("sensor")
    proxy(lambda request: plane.make_due() if b"/claim" in request else None)
    assert device.receive(Mock(side_effect=ValueError)).deferred <= 2  # The crashed projects have their own claim.


def test_a_lost_command_stays_in_the_status_until_it_arrives(
    plane: Plane, home: Path, device: Device, opened: Opened, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the next run's claim was empty because the lease still ran, and it cleared the condition."""
    plane.deliver("sensor")
    proxy(lambda request: b"" if b'"envelope"' in (response := forward(plane.url, request)) else response)
    with monkeypatch.context() as patched:
        patched.setattr(claims.Claims, "download", Mock(side_effect=SystemExit))
        with pytest.raises(SystemExit):
            device.receive(print)
    set_url(device, plane.url)
    assert opened(home).receive(print).claimed == 0
    assert ["has not arrived yet" in each.text for each in device.status().conditions] == [True]
    assert not any("retries" in each.advice for each in device.status().conditions), "a new run cannot download it"
    plane.make_due()
    assert (opened(home).receive(print).handled, codes(device)) == (1, [])


@pytest.mark.parametrize(
    ("step", "code", "line"),
    [(b'"renew"', "interrupted", "was stopped while it waited"), (b"/v1/keys?", "unreachable", "timed out")],
    ids=["no timeout yet", "after a timeout"],
)
def test_a_run_that_is_stopped_during_a_recovery_says_why(
    home: Path, device: Device, proxy: Proxy, may_end: threading.Event, *, step: bytes, code: str, line: str
):
    """Regression: the run printed nothing, and left no condition."""
    is_waiting = threading.Event()

    def hang(request: bytes) -> bytes | None:
        if step in request:
            is_waiting.set()
            may_end.wait(WAIT_LIMIT_S)
        return b"" if b"/claim" in request else None

    proxy(hang)
    script = f"""
from postseal.cli import own_device
from postseal.device.network import connection, http
own_device.EXIT_WAIT_S = {WAIT_LIMIT_S}
if {line!r} == "timed out":  # A closed connection stands in for a timeout.
    http.network_error = lambda host, _, **options: connection.network_error(host, TimeoutError(), **options)
own_device.run(["receive", "--home", home])"""
    with subprocess.Popen(program(home, script), stderr=subprocess.PIPE, text=True) as run:
        is_waiting.wait(WAIT_LIMIT_S)
        run.terminate()
        assert run.communicate()[1].count(line) == 1
    assert codes(device) == [code]


def test_an_interrupted_claim_stays_in_the_status_while_its_leases_may_run(home: Path, device: Device):
    device._workers.receiver.report_interruption("a run was stopped")
    device.receive(print)
    assert codes(device) == ["interrupted"]
    os.utime(next(home.glob("condition.*")), (0, 0))
    device.receive(print)
    assert codes(device) == []


def test_an_interrupted_claim_leaves_the_status_of_a_device_that_no_longer_receives(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: only a later claim ended the condition, so it stayed forever."""
    device._workers.receiver.report_interruption("a run was stopped")
    monkeypatch.setattr("postseal.device.system.is_running", lambda _: False)
    device.sync()
    assert codes(device) == ["interrupted"]
    os.utime(next(home.glob("condition.*")), (0, 0))
    device.sync()
    assert codes(device) == []


@pytest.mark.usefixtures("late_results")
def test_a_duplicate_ends_the_condition_of_its_command(plane: Plane, home: Path, device: Device, opened: Opened):
    plane.deliver("sensor")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
        device._workers.receiver.receive(print, wait_s=0, stop=threading.Event())  # This does not sync.
    device._home.conditions.report("commands of apollo", "unreachable", "a command has not arrived yet")
    plane.make_due()
    assert (opened(home).receive(print).duplicates, codes(device)) == (1, [])


def test_a_single_receive_succeeds_if_it_has_retried_a_failed_command(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: it exited with 1, and said that the command would be retried later."""
    failures, receive = [ValueError()], Device.receive

    def fail_once(*_: object) -> None:
        if failures:
            raise failures.pop()

    def receive_when_due(device: Device, handler: Handler, wait_s: int = 0) -> object:
        plane.make_due()
        return receive(device, handler, wait_s=wait_s)

    plane.deliver("sensor")
    monkeypatch.setattr(Device, "receive", receive_when_due)
    monkeypatch.setattr(own_device, "_print_received", fail_once)
    own_device._receive(own_device.parser().parse_args(["receive", "--home", str(home)]))
    assert (failures, plane.states("sensor")) == ([], ["delivered"])


@pytest.fixture
def stored_result(plane: Plane, device: Device) -> None:
    """Leave the result of a command of apollo in the outbox."""
    plane.deliver("sensor")
    device._workers.receiver.receive(print, wait_s=0, stop=threading.Event())


@pytest.mark.usefixtures("stored_result")
def test_earlier_results_do_not_wait_for_the_first_claim(plane: Plane, device: Device, proxy: Proxy):
    """Regression: a time limit stopped every run during its claim, so no run uploaded them."""
    proxy(lambda request: (until(lambda: plane.cursor("sensor") == (1, 1)) and None) if b"/claim" in request else None)
    assert (device.receive(print).claimed, codes(device)) == (0, [])


@pytest.mark.usefixtures("stored_result")
def test_earlier_results_are_uploaded_although_claims_fail(plane: Plane, device: Device, proxy: Proxy):
    proxy(lambda request: answer("403 Forbidden", b"<html>") if b"/claim" in request else None)
    with pytest.raises(Unreachable):
        device.receive(print)
    assert plane.cursor("sensor") == (1, 1)


@pytest.mark.usefixtures("stored_result")
def test_the_first_claim_does_not_wait_for_earlier_results(
    plane: Plane, device: Device, proxy: Proxy, may_end: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.network.http.RESPONSE_TIMEOUT_S", 3_600.0)
    plane.deliver("sensor", project="zeus")
    proxy(lambda request: (may_end.wait() and None) if b"/envelopes" in request else None)
    assert device.receive(lambda _: may_end.set()).handled == 1
    assert [plane.cursor("sensor", project) for project in PROJECTS] == [(1, 1)] * 2


@pytest.mark.usefixtures("stored_result")
def test_a_failed_claim_is_no_error_if_its_repeat_during_the_upload_works(
    plane: Plane, device: Device, proxy: Proxy, may_end: threading.Event, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(client, "UPLOAD_POLL_S", 0.02)
    refusals = [answer("503 X", problem("unavailable", retryable=True))]

    def refuse_once(request: bytes) -> bytes | None:
        may_end.wait(WAIT_LIMIT_S * (b"/envelopes" in request))
        return refusals.pop() if refusals and b"/claim" in request else None

    plane.deliver("sensor", project="zeus")
    proxy(refuse_once)
    assert (device.receive(lambda _: may_end.set()).handled, refusals, codes(device)) == (1, [], [])


def test_a_download_that_works_later_ends_its_condition_without_a_handler(plane: Plane, device: Device, proxy: Proxy):
    """Regression: on a device that only sends, the status showed the command as missing after it had arrived."""
    faults, receiver = [answer("503 X", problem("unavailable", retryable=True))], device._workers._built_ins

    def disturb(request: bytes) -> bytes:
        if b'"only":["apollo"]' in request:
            return faults.pop() if faults else forward(plane.url, request)
        return b"" if b'"envelope"' in (response := forward(plane.url, request)) else response

    plane.deliver("sensor")
    proxy(disturb)
    with pytest.raises(Unreachable):
        receiver.receive_built_in([], threading.Event())
    set_url(device, plane.url)
    receiver.receive_built_in([], threading.Event())
    assert (faults, device.status().conditions) == ([], [])


def test_a_partly_accepted_batch_counts_as_progress(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """The service ends a slow batch early if the device is in debt."""
    plane.enrol(home := tmp_path / "home", "sensor")
    monkeypatch.setattr("postseal.ingest.receive.SLOW_BATCH_S", 0)
    monkeypatch.setattr("postseal.limits.RateLimiter.remaining", lambda _limiter, _key: -1)
    send(device := opened(home), *range(1, 7))
    assert device.sync(retry_for_s=0).acknowledged == 6
    assert plane.numbers("sensor") == [*range(1, 7)]


def test_a_command_that_arrives_as_the_upload_ends_is_handled(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the command was released, so the next call claimed nothing, and the application stopped draining."""
    receiver, has_arrived, report = device._workers.receiver, threading.Event(), client.ReceiveReport()
    handle_claim = receiver._handle_claim

    def handle_after_upload(claim: Claim) -> None:
        has_arrived.set()
        until(receiver._claims.stop.is_set)
        handle_claim(claim)

    monkeypatch.setattr(client, "UPLOAD_POLL_S", 0.001)
    monkeypatch.setattr(device, "_sync_now", lambda *_: until(has_arrived.is_set))
    monkeypatch.setattr(receiver, "_handle_claim", handle_after_upload)
    plane.deliver("sensor")
    device._upload_while_receiving({"apollo"}, print, report)
    assert (report.handled, plane.states("sensor")) == (1, ["delivered"])


@pytest.mark.parametrize("is_slow", [True, False])
def test_a_run_does_not_wait_again_for_a_stream_check_that_has_stalled(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, is_slow: bool
):
    """Regression: each further upload waited twice as long, up to four minutes."""
    monkeypatch.setattr(sender.Job, "idle_s", 60.0 if is_slow else 30.0)
    proxy(lambda request: b"" if b"/apollo/streams/" in request else None)
    plane.deliver("sensor")
    device.receive(print)
    set_url(device, plane.url)
    plane.deliver("sensor")
    assert device.receive(print).handled == 1
    assert device.outbox.projects_with_results() == ({"apollo"} if is_slow else set())
    device._workers.syncer._senders["apollo"]._stalled_until_s = 0.0
    device.receive(print)
    assert plane.cursor("sensor") == (2, 2)


def test_a_block_that_ends_before_its_next_claim_keeps_an_outage_in_the_status(
    device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the last call made no request, and counted as a success."""
    receiver = device._workers.receiver
    set_url(device, "http://127.0.0.1:1")
    for _ in range(2):
        with suppress(Unreachable):
            receiver.receive(print, wait_s=0, stop=threading.Event(), in_threads=True)
        assert codes(device) == ["unreachable"]
        monkeypatch.setattr(receiver._keys, "refresh", receiver.finish_downloads)


@pytest.mark.parametrize(("attempt", "left"), [(1, []), (10, ["unreachable"])], ids=["prompt retry", "delayed retry"])
def test_a_lost_command_that_has_ended_leaves_the_status_when_its_retry_is_overdue(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, attempt: int, left: list[str]
):
    """Regression: the status showed the command for two hours."""
    plane.deliver("sensor")
    plane.query("WITH t AS (SELECT %s AS name) UPDATE queue SET attempt = %s FROM t WHERE tenant = t.name", attempt - 1)
    plane.query("UPDATE queue SET attempt_limit = 20 WHERE tenant = %s")
    post = claims.Claims.post

    def lose(*arguments: Any, **options: Any) -> object:
        if b'"envelope"' in (response := post(*arguments, **options)).body:
            raise RequestLost("the connection broke")
        return response

    with monkeypatch.context() as patched, Device(home) as run:
        patched.setattr(claims.Claims, "post", lose)
        patched.setattr(claims.Claims, "download", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            run.receive(print)
    (home / "condition.claiming").unlink()
    plane.query("UPDATE queue SET expires_at = now() WHERE tenant = %s")
    plane.make_due()
    assert (device.receive(print).claimed, codes(device)) == (0, ["unreachable"])
    os.utime(home / "condition.commands of apollo", (failed_s := time.time() - 120, failed_s))
    with Device(home) as run:
        run.receive(print)
        run.receive(print)
    assert codes(device) == left


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_command_that_hangs_in_every_run_goes_last(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch, is_killed: bool
):
    """Regression: each run claimed that command first, and ended before it reached the other projects."""
    post, handled = claims.Claims.post, list[str]()

    def end_run(*arguments: Any, **options: Any) -> object:
        response = post(*arguments, **options)
        if b'"envelope"' in response.body and b"apollo" in response.body:
            raise KeyboardInterrupt
        return response

    def run_until_the_time_limit() -> None:
        with monkeypatch.context() as patched, Device(home) as run:
            patched.setattr(claims.Claims, "post", end_run)
            patched.setattr(downloads, "SLOW_DOWNLOAD_S", 600)  # Each run ends before its download counts as slow.
            with pytest.raises(KeyboardInterrupt):
                run.receive(lambda command: handled.append(command.project))
        plane.make_due()

    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    plane.deliver("sensor", project="apollo")
    run_until_the_time_limit()
    if is_killed:
        monkeypatch.setattr(Receiver, "report_interruption", Mock())
    run_until_the_time_limit()  # Only the second run learns whose command hangs.
    for count in (1, 2):
        plane.deliver("sensor", project="zeus")
        run_until_the_time_limit()
        assert handled == ["zeus"] * count
    with Device(home) as run:
        assert run.receive(print).handled == 1
        assert [each.subject for each in run.status().conditions] == ["claiming"]
