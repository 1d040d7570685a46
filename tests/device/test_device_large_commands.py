"""A large command delays no other project, and its download costs no attempt."""

import re
import socket
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import groupby
from pathlib import Path
from types import FrameType
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening
from plane import NewThreads, Plane, set_url

from postseal.device import Command, Device, background
from postseal.device.network import http
from postseal.device.receiving import claims, downloads, receive
from postseal.device.system import uptime_s
from postseal.errors import Unreachable
from until import WAIT_LIMIT_S, until

PROJECTS = ("apollo", "zeus")
Rewrite = Callable[[bytes, bytes], bytes]
Proxy = Callable[[Rewrite], AbstractContextManager[None]]


def stalling_apollo(is_downloading: threading.Event, may_end: threading.Event) -> Callable[[bytes, bytes], bytes]:
    """Return a proxy's hook that holds back each response with a command of apollo until `may_end` is set."""

    def stall(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response and b"apollo" in response:
            is_downloading.set()
            may_end.wait(2 * WAIT_LIMIT_S)
        return response

    return stall


@pytest.fixture
def proxy(plane: Plane, device: Device) -> Proxy:
    """Passes each request and the service's response to a function. The device gets the function's result."""

    @contextmanager
    def run(rewrite: Rewrite) -> Generator[None]:
        with listening(between(plane.url, lambda request: rewrite(request, forward(plane.url, request)))) as port:
            set_url(device, f"http://127.0.0.1:{port}")
            yield

    return run


@pytest.fixture
def small_claims(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make every command count as large, and claim often during its download."""
    monkeypatch.setattr(claims, "MIN_CLAIM_BYTES", 100)
    monkeypatch.setattr(claims, "MAX_CLAIM_BYTES", 100)
    monkeypatch.setattr(receive, "DOWNLOAD_POLL_S", 0)
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.05)
    monkeypatch.setattr(receive, "SHARED_WAIT_S", 1)


@pytest.mark.usefixtures("small_claims")
def test_the_download_of_a_large_command_delays_no_other_project(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """On a slow link, all projects waited for the claim's response."""
    monkeypatch.setattr(downloads, "SLOW_DOWNLOAD_S", 600)
    monkeypatch.setattr(receive, "SHARED_TIMEOUT_S", 600)
    is_downloading, may_end, handled = threading.Event(), threading.Event(), list[str]()
    stall_apollo = stalling_apollo(is_downloading, may_end)

    plane.deliver("sensor", project="apollo")
    with proxy(stall_apollo), device.connected(lambda command: handled.append(command.project)):
        try:
            until(is_downloading.is_set)
            plane.deliver("sensor", project="zeus")
            until(lambda: handled == ["zeus"], within_s=15)
            assert device.status().conditions == []
        finally:
            may_end.set()
        until(lambda: plane.states("sensor") == ["delivered"] * 2)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2


@pytest.mark.usefixtures("small_claims")
@pytest.mark.parametrize("earlier", [None, "handler_failed", "command_blocked"])
def test_a_slow_download_is_reported_until_it_ends(
    plane: Plane, device: Device, proxy: Proxy, caplog: pytest.LogCaptureFixture, earlier: str | None
):
    """Regression: the status and the log stayed empty for minutes, and after a stop or a kill."""
    may_end, at_start = threading.Event(), list[str]()

    def stall(_request: bytes, response: bytes) -> bytes:
        may_end.wait(2 * WAIT_LIMIT_S * (b'"envelope"' in response))
        return response

    def list_codes() -> list[str]:
        return [each.code for each in device.status().conditions if each.subject == "commands of apollo"]

    [slow] = plane.deliver("sensor", project="apollo")
    if earlier:
        device._home.conditions.report("commands of apollo", earlier, "an earlier attempt has failed")
    with pytest.MonkeyPatch.context() as patched, proxy(stall):
        patched.setattr(downloads, "SLOW_DOWNLOAD_S", 0)
        with device.connected(lambda _: at_start.extend(list_codes())):
            try:
                until(lambda: list_codes() == ["download_slow"] and f"{slow.delivery} in apollo" in caplog.text)
            finally:
                may_end.set()
            until(lambda: plane.states("sensor") == ["delivered"])
    assert at_start == []


@pytest.mark.parametrize("projects", [("apollo",)])
@pytest.mark.usefixtures("small_claims")
def test_a_device_with_one_project_gets_a_large_command_in_one_request(plane: Plane, device: Device, proxy: Proxy):
    """Regression: a rate limit admitted the claim of each short run, but never the download."""
    requests = list[bytes]()

    def record(request: bytes, response: bytes) -> bytes:
        requests.append(request)
        return response

    plane.deliver("sensor", project="apollo")
    with proxy(record), device.connected(print):
        until(lambda: plane.states("sensor") == ["delivered"])
    assert not any(b'"only":["apollo"]' in request for request in requests)


@pytest.mark.usefixtures("small_claims", "unordered")
def test_a_slow_download_keeps_the_failure_of_another_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the download's condition replaced the failure, and the download's end cleared it."""

    def report_at_once(_delay_s: float, report: Callable[[], None]) -> Mock:
        report()
        return Mock()

    monkeypatch.setattr(downloads, "start_timer", timers := Mock(side_effect=report_at_once))
    [failing] = plane.deliver("sensor", project="apollo")
    assert device.receive(Mock(side_effect=ValueError)).deferred == 1
    plane.query("UPDATE queue SET due_at = now() + interval '1 hour' WHERE tenant = %s")
    plane.deliver("sensor", project="apollo")
    with device.connected(print):
        until(lambda: "delivered" in plane.states("sensor"))
    timers.assert_called()
    assert ("handler_failed", str(failing.delivery)) in [(c.code, c.delivery) for c in device.status().conditions]


def test_a_download_needs_no_thread_for_its_timer(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: without a free thread, the download did not start, and the command stayed leased."""
    plane.deliver("sensor", project="apollo")
    device._home.conditions.report("claiming", "interrupted", "an earlier run was stopped")  # Claims omit commands.
    no_thread = Mock(side_effect=Unreachable("a thread is needed", code="no_thread"))
    monkeypatch.setattr(downloads, "start_timer", no_thread)
    assert device.receive(print).handled == 1
    no_thread.assert_called()


def test_an_interrupt_at_the_end_of_a_download_cancels_its_timer(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: while the application held the traceback, the timer reported a command that had arrived."""

    def interrupt(frame: FrameType, _event: str, _argument: object) -> None:
        if frame.f_code.co_name == "__exit__":
            raise KeyboardInterrupt

    def download() -> None:
        with device._workers.receiver._downloads._reporting_if_slow(Mock()):
            sys.settrace(interrupt)

    monkeypatch.setattr(downloads, "start_timer", start_timer := Mock())
    with pytest.raises(KeyboardInterrupt) as _held:
        download()
    start_timer.return_value.cancel.assert_called_once()


@pytest.mark.usefixtures("small_claims")
def test_a_slow_download_stays_in_the_status_after_a_stop(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    monkeypatch.setattr(downloads, "SLOW_DOWNLOAD_S", 0)
    is_downloading, may_end = threading.Event(), threading.Event()
    stall_apollo = stalling_apollo(is_downloading, may_end)

    plane.deliver("sensor", project="apollo")
    with proxy(stall_apollo):
        with suppress(SystemExit), device.connected(print):
            until(is_downloading.is_set)
            plane.deliver("sensor", project="zeus")
            until(lambda: "delivered" in plane.states("sensor"))
            raise SystemExit
        may_end.set()
        until(lambda: not new_threads())
    assert ("commands of apollo", "download_slow") in [(each.subject, each.code) for each in device.status().conditions]


@pytest.mark.usefixtures("small_claims")
@pytest.mark.parametrize("has_handler", [False, True])
def test_the_end_of_another_block_stops_neither_downloads_nor_claims(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, has_handler: bool
):
    monkeypatch.setattr(receive, "SHARED_TIMEOUT_S", 600)
    may_end, stalled, handled = threading.Event(), list[bytes](), list[str]()

    def stall_apollo(request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response and b"apollo" in response:
            stalled.append(request)
            may_end.wait(2 * WAIT_LIMIT_S)
        return response

    def handle(command: Command) -> None:
        handled.append(command.project)

    plane.deliver("sensor", project="apollo")
    with proxy(stall_apollo), device.connected(handle):
        try:
            until(lambda: bool(stalled))
            [download] = device._workers.receiver._downloads.connections.values()
            with device.connected(handle if has_handler else None):
                pass
            assert not download.connection.is_closed
            assert device._workers.receiver._call.may_claim
            plane.deliver("sensor", project="zeus")
            until(lambda: handled == ["zeus"])
        finally:
            may_end.set()
        until(lambda: handled == ["zeus", "apollo"])
    assert len(stalled) == 1


def test_after_an_abandoned_claim_a_hanging_small_command_delays_no_other_project(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Each short run ended before its claim timed out, and the next run claimed the same command first."""
    monkeypatch.setattr(receive, "SHARED_TIMEOUT_S", 600)
    monkeypatch.setattr(receive, "DOWNLOAD_POLL_S", 0)
    monkeypatch.setattr(receive, "BUSY_POLL_S", 0.05)
    may_end, handled = threading.Event(), list[str]()

    def stall_apollo(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response and b"apollo" in response:
            plane.deliver("sensor", project="zeus")
            may_end.wait(2 * WAIT_LIMIT_S)
        return response

    plane.deliver("sensor", project="apollo")
    device._workers.receiver.report_interruption("a `connected()` block ended")
    with proxy(stall_apollo), device.connected(lambda command: handled.append(command.project)):
        try:
            until(lambda: handled == ["zeus"], within_s=15)
        finally:
            may_end.set()
        until(lambda: plane.states("sensor") == ["delivered"] * 2)
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2


@pytest.mark.usefixtures("small_claims")
def test_a_blocked_download_is_reported_while_it_is_repeated(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """The repeats outlasted a short lease, so the status and the log stayed empty."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 2 * WAIT_LIMIT_S)
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 0)
    is_open = threading.Event()

    def block(_request: bytes, response: bytes) -> bytes:
        return answer("403 Forbidden", b"<html>") if b'"envelope"' in response and not is_open.is_set() else response

    def list_codes() -> list[str]:
        return [each.code for each in device.status().conditions]

    plane.deliver("sensor", project="apollo")
    with proxy(block), device.connected(print):
        until(lambda: "command_blocked" in list_codes())
        is_open.set()
        until(lambda: plane.states("sensor") == ["delivered"] and "command_blocked" not in list_codes())


@pytest.mark.parametrize("projects", [("apollo",), ("apollo", "zeus")])
@pytest.mark.usefixtures("small_claims")
def test_a_stop_during_a_download_releases_the_command(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    """The command lost an attempt, and blocked its project until the lease ended."""
    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    is_downloading, may_end = threading.Event(), threading.Event()

    def stall(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response:
            is_downloading.set()
            may_end.wait(WAIT_LIMIT_S)
        return response

    plane.deliver("sensor", project="apollo")
    with proxy(stall):
        with device.connected(print):
            until(is_downloading.is_set)
            plane.make_due()  # A slow download can outlast its lease.
        until(lambda: not new_threads())  # The block does not wait for a thread that was connecting.
        may_end.set()
    assert plane.query("SELECT stage, attempt_limit FROM queue WHERE tenant = %s") == [("fresh", 9)]
    assert "interrupted" in [each.code for each in device.status().conditions]


@pytest.mark.usefixtures("small_claims")
def test_a_stop_releases_the_command_although_the_receiver_is_connecting(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    """The block left the release to a thread that it did not wait for, so a process that exited lost an attempt."""
    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    is_downloading, is_connecting, may_end = threading.Event(), threading.Event(), threading.Event()
    connect = socket.create_connection

    def stall_download(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response:
            is_downloading.set()
            may_end.wait(WAIT_LIMIT_S)
        return response

    def stall_claim(address: tuple[str, int], *timeout_s: float) -> socket.socket:
        if is_downloading.is_set() and threading.get_ident() == device._workers.receiver._call.thread_id:
            is_connecting.set()
            may_end.wait(WAIT_LIMIT_S)
        return connect(address, *timeout_s)

    monkeypatch.setattr(socket, "create_connection", stall_claim)
    plane.deliver("sensor", project="apollo")
    with proxy(stall_download):
        with device.connected(print):
            until(is_connecting.is_set)
        queued = plane.query("SELECT stage, attempt_limit FROM queue WHERE tenant = %s")
        may_end.set()
        until(lambda: not new_threads())
    assert queued == [("fresh", 9)]


@pytest.mark.parametrize(("latency_s", "limits_s"), [(0.0, [1, 1, 1]), (0.5, [3, 2]), (60.0, [5])])
def test_the_releases_at_a_stop_adapt_to_the_latency_within_five_seconds(
    device: Device, monkeypatch: pytest.MonkeyPatch, latency_s: float, limits_s: list[float]
):
    """Regression: a new TLS connection used up the limit, and one late response cancelled the other releases."""
    waits_s = list[float]()

    def time_out(limit_s: float, _request: object) -> None:
        waits_s.append(limit_s)
        raise Unreachable("too slow")

    monkeypatch.setattr(claims, "call_within", time_out)
    monkeypatch.setattr(claims, "uptime_s", lambda: sum(waits_s))
    device._workers.down.latency_s = latency_s
    claimer = device._workers.receiver._claims
    claimer.downloads = {project: Mock(claim=Mock(request={"token": project})) for project in "abc"}
    claimer.release_missing()
    assert waits_s == limits_s


def test_a_release_keeps_a_claim_that_was_lost_meanwhile(device: Device, monkeypatch: pytest.MonkeyPatch):
    """The stop can release while an abandoned receiver still runs. That receiver must find its own lost claim."""
    claimer, newer = device._workers.receiver._claims, Mock()

    def lose_another(*_: object) -> bool:
        claimer.lost = newer
        return True

    monkeypatch.setattr(claimer, "_post_briefly", lose_another)
    claimer.lost = Mock(request={"token": "earlier"})
    claimer.release_missing()
    assert claimer.lost is newer


@pytest.mark.usefixtures("small_claims")
def test_a_short_block_waits_for_a_large_command_although_another_has_run(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Each run handled a small command of another project, and abandoned the download."""
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", WAIT_LIMIT_S)
    is_downloading, handled = threading.Event(), list[str]()
    receiver = device._workers.receiver

    def stall_apollo(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response and b"apollo" in response:
            is_downloading.set()
            until(lambda: not receiver._call.may_claim)
            monkeypatch.setattr(receiver._keys, "refresh", rounds := Mock())
            until(lambda: rounds.called)  # A claim of the previous round may have been under way.
            plane.deliver("sensor", project="zeus")  # The block has ended, so this must not start meanwhile.
            rounds.reset_mock()
            until(lambda: rounds.call_count > 3)
        return response

    plane.deliver("sensor", project="apollo")
    with proxy(stall_apollo), device.connected(lambda command: handled.append(command.project)):
        until(is_downloading.is_set)
        plane.deliver("sensor", project="zeus")
        until(lambda: handled == ["zeus"])
    assert handled[:2] == ["zeus", "apollo"]  # One more claim can start before the block notices the download's end.


@pytest.mark.parametrize(("transfer_s", "grows"), [(600.0, True), (1e-9, False)])
@pytest.mark.parametrize("projects", [("apollo",)])
@pytest.mark.usefixtures("unordered")
def test_claims_carry_more_bytes_during_a_backlog_only_on_a_fast_link(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, transfer_s: float, grows: bool
):
    monkeypatch.setattr(claims, "MIN_CLAIM_BYTES", 100)
    monkeypatch.setattr(claims, "TRANSFER_S", transfer_s)
    plane.deliver("sensor", 6)
    counts = list[int]()

    def count(_request: bytes, response: bytes) -> bytes:
        counts.append(response.count(b'"envelope"'))
        return response

    with proxy(count), device.connected(print):
        until(lambda: plane.states("sensor") == ["delivered"] * 6)
    assert (max(counts) > 1) == grows


@pytest.mark.parametrize(
    ("situation", "requests"),
    [("clear", ["download"]), ("cut", ["download", "renew", "download"]), ("throttled", [])],
)
@pytest.mark.usefixtures("small_claims")
def test_a_large_command_takes_few_requests_and_one_attempt(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, situation: str, requests: list[str]
):
    monkeypatch.setattr(claims, "BRIEF_FAULT_S", 0)  # As if the download had been slow.
    monkeypatch.setattr(receive, "RETRY_PAUSE_S", 0.0)
    seen, at_start = list[str](), list[str]()

    def record(request: bytes, response: bytes) -> bytes:
        if b'"only"' in request:
            seen.append("renew" if b'"renew"' in request else "download")
        return b"" if situation == "cut" and b'"envelope"' in response and "renew" not in seen else response

    plane.deliver("sensor", project="apollo")
    with proxy(record):
        if situation == "throttled":
            device._workers.session.throttled_s = uptime_s()
        with device.connected(lambda _: at_start.extend(seen)):
            until(lambda: plane.states("sensor") == ["delivered"])
    assert [name for name, _ in groupby(at_start)] == requests
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)]


@pytest.mark.usefixtures("small_claims")
def test_a_large_command_that_a_gateway_refuses_is_reported_at_once(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """A short block ended before the second try, so the status blamed the claim and not the command."""
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", WAIT_LIMIT_S)
    was_refused = threading.Event()

    def refuse(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' not in response:
            return response
        was_refused.set()
        return answer("403 Forbidden", b"<html>")

    plane.deliver("sensor", project="apollo")
    with proxy(refuse), device.connected(print):
        until(was_refused.is_set)
    assert [each.code for each in device.status().conditions] == ["command_blocked"]


@pytest.mark.parametrize(
    ("failed_bytes", "later_s", "expected"), [(16_384, 0, 400), (200_000, 0, 100), (200_000, 4_000, 400)]
)
def test_only_a_failed_batch_lowers_the_bytes_of_claims_for_a_while(
    device: Device, monkeypatch: pytest.MonkeyPatch, failed_bytes: int, later_s: float, expected: int
):
    own = device._workers.receiver._claims
    monkeypatch.setattr(claims, "uptime_s", lambda: 0.0)
    own._shrink_bytes(failed_bytes)
    monkeypatch.setattr(claims, "uptime_s", lambda: later_s)
    own._adapt_bytes(claims.Claim([Mock(envelope=bytes(200_000))], 60, sent_s=later_s))
    assert own.max_bytes == expected * 1_000
    monkeypatch.setattr(claims, "uptime_s", lambda: later_s + claims.SPEED_KNOWN_S)
    assert own.max_bytes == claims.MIN_CLAIM_BYTES


@pytest.mark.usefixtures("unordered", "shared_claim")
@pytest.mark.parametrize("in_threads", [False, True])
def test_commands_arrive_one_by_one_if_the_link_cuts_long_responses(
    plane: Plane, device: Device, proxy: Proxy, in_threads: bool
):
    """Regression: each command lost an attempt, and their project waited for a lease."""
    plane.deliver("sensor", 3)
    handled = list[Command]()
    with proxy(lambda _, response: response[:-1] if response.count(b'"envelope"') > 1 else response):
        for _ in range(5):
            device._workers.receiver.receive(handled.append, wait_s=0, stop=threading.Event(), in_threads=in_threads)
    assert [command.sequence for command in handled] == [1, 2, 3]
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 3
    assert device.status().conditions == []


@pytest.mark.usefixtures("unordered", "shared_claim")
def test_short_blocks_make_progress_if_the_link_cuts_long_responses(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a block released its commands, and the next block claimed too many again."""
    monkeypatch.setattr(background, "FIRST_CLAIM_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    plane.deliver("sensor", 4)
    handled = list[Command]()
    with proxy(lambda _, response: response[:-1] if response.count(b'"envelope"') > 1 else response):
        for _ in range(2):
            with device.connected(handled.append):
                pass
    assert handled


@pytest.mark.usefixtures("small_claims", "unordered", "late_results")
def test_a_stop_releases_a_download_despite_the_settlement_of_an_earlier_claim(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    monkeypatch.setattr(claims, "STOP_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.5)
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 0.0)
    was_refused, is_downloading, may_end = threading.Event(), threading.Event(), threading.Event()

    def gateway(request: bytes) -> bytes:
        if b"/settle" in request:
            was_refused.set()
            return answer("500 No", b"")
        response = forward(plane.url, request)
        if b'"envelope"' in response and was_refused.is_set():
            is_downloading.set()
            may_end.wait(2 * WAIT_LIMIT_S)
        return response

    plane.deliver("sensor")
    with listening(between(plane.url, gateway)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print):
            until(was_refused.is_set)
            plane.deliver("sensor", attempt_limit=1)
            until(is_downloading.is_set)
        until(lambda: not new_threads())
        may_end.set()
    set_url(device, plane.url)
    with Device(home) as next_run:  # The first Device would still resume its download.
        for _ in range(3):
            plane.make_due()
            next_run.receive(print)
    assert plane.states("sensor") == ["delivered", "delivered"]


@pytest.mark.usefixtures("small_claims")
def test_a_block_that_only_waits_for_its_download_keeps_an_outage_in_the_status(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a round without a claim counted as a success."""
    is_downloading, may_end, receiver = threading.Event(), threading.Event(), device._workers.receiver

    def stall(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' in response:
            is_downloading.set()
            may_end.wait(WAIT_LIMIT_S)
        return response

    plane.deliver("sensor", project="apollo")
    with proxy(stall), device.connected(print):
        try:
            until(is_downloading.is_set)
            monkeypatch.setattr(receiver._claims, "claim", Mock(side_effect=Unreachable("an outage")))
            until(lambda: "receiving" in device._home.conditions.logged)
            assert receiver.finish_downloads()
            monkeypatch.setattr(receiver._call, "ended", ended := Mock(wraps=receiver._call.ended))
            until(lambda: ended.get.call_count > 2)
            assert "receiving" in [each.subject for each in device.status().conditions]
        finally:
            may_end.set()


@pytest.mark.parametrize("status", ["429 X", "503 X"])
@pytest.mark.usefixtures("small_claims")
def test_a_large_command_arrives_if_a_rate_limit_admits_one_claim_in_each_run(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, status: str
):
    """Regression: each new process omitted the command again, and ended before it could download the command."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", WAIT_LIMIT_S)
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    sent, handled = list[bytes](), list[Command]()

    def admit_first(request: bytes) -> bytes | None:
        if b"/claim" not in request:
            return None
        sent.append(request)
        return answer(status, b"<html>") if len(sent) > 1 else None

    def run() -> None:
        sent.clear()
        with Device(home) as process, process.connected(handled.append):
            until(lambda: bool(handled) or sum(b'"only":["apollo"]' in each for each in sent) > 1)

    plane.deliver("sensor", project="apollo")
    with listening(between(plane.url, admit_first)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        run()
        after_first = device.status().conditions
        plane.make_due()
        run()
    assert len(handled) == 1
    assert any("throttles" in each.text for each in after_first)
    assert "commands of apollo" not in [each.subject for each in device.status().conditions]


@pytest.mark.parametrize("has_nonce", [True, False])
def test_two_stale_responses_in_a_row_cost_no_attempt(plane: Plane, device: Device, proxy: Proxy, has_nonce: bool):
    """Regression: the device gave up the download at once, and the command waited for the end of its lease."""
    stale, handled = list[bytes](), list[Command]()

    def replay(_request: bytes, response: bytes) -> bytes:
        if b'"envelope"' not in response:
            return response
        stale.append(response if has_nonce else re.sub(rb"(?i)postseal-nonce", b"Removed", response))
        return stale[0] if len(stale) in (2, 3) else response

    plane.deliver("sensor", 2, project="apollo")
    with proxy(replay):
        device.receive(handled.append)
    assert [command.sequence for command in handled] == [1, 2]
    assert plane.query("SELECT attempt FROM settlements WHERE tenant = %s") == [(1,)] * 2


def test_a_download_that_gets_only_stale_responses_names_the_cache(plane: Plane, device: Device, proxy: Proxy):
    stale = answer("200 OK", b"{}", "Postseal-Nonce: earlier")
    plane.deliver("sensor", project="apollo")
    with proxy(lambda _, response: stale if b'"envelope"' in response else response):
        device.receive(print)
    [condition] = device.status().conditions
    assert (condition.code, "turn its cache off" in condition.advice) == ("command_blocked", True)


@pytest.mark.usefixtures("small_claims")
def test_a_throttled_claim_does_not_make_a_slow_download_count_as_throttled(
    plane: Plane, device: Device, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    """Regression: after one 503, no later run omitted the large command, which then delayed the other projects."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.1)
    is_downloading, may_end, refusals = threading.Event(), threading.Event(), [answer("503 X", b"<html>")]
    stall_apollo = stalling_apollo(is_downloading, may_end)

    def refuse_once(request: bytes, response: bytes) -> bytes:
        is_refused = is_downloading.is_set() and b"/claim" in request and refusals
        return refusals.pop() if is_refused else stall_apollo(request, response)

    plane.deliver("sensor", project="apollo")
    with proxy(refuse_once):
        with suppress(SystemExit), device.connected(print):
            until(lambda: device._workers.session.throttled_s > 0)
            raise SystemExit
        may_end.set()
        until(lambda: not new_threads())
    assert not any("throttles" in each.text for each in device.status().conditions)
