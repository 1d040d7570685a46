"""A device makes progress behind strict or queueing gateways, and with a network that is rarely available."""

import errno
import math
import socket
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import cycle, pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening, problem, recording
from plane import Plane, pending, send, set_url

from postseal.consumer import Unavailable, transport
from postseal.device import Device, HomeUnusable, Unreachable, background, client, workers
from postseal.device.network import http
from postseal.device.network.connection import Connection, LoginRefused, TimedOut
from postseal.device.network.http import Backoff, HttpClient, Session
from postseal.device.network.responses import foreign_response
from postseal.device.receiving import claims
from postseal.device.sending import sender
from postseal.device.sending.batches import Batcher, Pause
from postseal.device.storage.home import STUCK_S
from postseal.wire.report import REPORT_PATH
from until import WAIT_LIMIT_S, until


class Gateway:
    """Queues each request for `queue_s` on a simulated clock, and records the requests' timeouts."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, queue_s: float) -> None:
        self.queue_s, self.now_s, self.timeouts_s = queue_s, 0.0, list[float]()
        deadline = Connection.deadline

        def wait_in_queue(connection: Connection, timeout_s: float, limit_s: Callable[[], float]) -> object:
            self.timeouts_s.append(timeout_s := min(timeout_s, limit_s()))
            self.now_s += min(self.queue_s, timeout_s)
            if timeout_s < self.queue_s:
                raise TimeoutError
            return deadline(connection, 3_600.0)

        monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: self.now_s, time_ns=time.time_ns))
        monkeypatch.setattr(http.system, "uptime_s", lambda: self.now_s)
        monkeypatch.setattr(Connection, "deadline", wait_in_queue)


def succeeds(queued: HttpClient) -> bool:
    with suppress(Unreachable):
        return bool(queued.get("/v1/keys"))
    return False


def test_an_outage_right_after_a_response_gets_only_the_usual_repeats(device: Device):
    """Regression: a gateway's 503 blocked `sync(retry_for_s=0)` for 80 s."""
    requests = list[bytes]()
    device.sync()
    with listening(recording(requests, answer("503 X", b"<html>"))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device._workers.down.get("/outage")
    assert sum(b"/outage" in each for each in requests) <= 1 + http.THROTTLED_REPEATS


@pytest.mark.parametrize("status", [503, 403, None], ids=["503", "403", "closed"])
def test_a_single_receive_waits_for_the_allowance_that_it_has_used_up(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int | None
):
    """Regression: each run spent the allowance on the key set, and then gave up on the claim."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    monkeypatch.setattr(http, "FIRST_PAUSE_S", 0.0)
    responses = cycle([None, *[answer(f"{status} X", b"<html>") if status else b""] * 2 * http.THROTTLED_REPEATS])
    plane.deliver("sensor")
    with listening(between(plane.url, lambda _: next(responses))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(print).handled == 1
    assert (plane.states("sensor"), plane.cursor("sensor")) == (["delivered"], (1, 1))


@pytest.mark.parametrize("repeat", ["arrives", "is refused", "cannot connect", "gets no tunnel"])
def test_a_claim_that_is_repeated_after_it_arrived_costs_no_attempt(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, repeat: str
):
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    faults, handled, open_socket = ["is lost", repeat], list[object](), Connection._open_socket

    def connect(self: Connection, host: str, port: int) -> socket.socket:
        if faults == ["cannot connect"]:
            raise ConnectionRefusedError(faults.pop())
        if faults == ["gets no tunnel"]:
            monkeypatch.setattr(http, "LIMIT_WAIT_S", 0.0)
            raise Unreachable("the proxy cannot be used", code="proxy_failed")
        return open_socket(self, host, port)

    def disturb(request: bytes) -> bytes | None:
        fault = faults.pop(0) if faults and b"/claim" in request else ""
        if fault == "is lost":
            return forward(plane.url, request)[:0]
        return answer("429 X", problem("sync_rate_limited", retryable=True)) if fault == "is refused" else None

    monkeypatch.setattr(Connection, "_open_socket", connect)
    plane.deliver("sensor")
    with listening(between(plane.url, disturb)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with suppress(Unreachable):
            device.receive(handled.append)
        faults.clear()
        device.receive(handled.append)
    assert (len(handled), plane.query("SELECT attempt FROM settlements WHERE tenant = %s")) == (1, [(1,)])


@pytest.mark.parametrize("response", [answer("403 X", b"<html>"), b""], ids=["403", "closed"])
def test_a_filtered_event_does_not_wait_for_a_limit(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, response: bytes
):
    """Regression: the wait counted as a timeout, and a run with a time limit ended before it sent other events."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    responses = [response] * 20
    send(device, 1)
    script = between(plane.url, lambda each: responses.pop() if responses and b"/envelopes" in each else None)
    with listening(script) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)


@pytest.mark.parametrize("refuse", [lambda: LoginRefused("407", code="proxy_failed"), lambda: foreign_response(407)])
def test_a_refused_proxy_login_does_not_wait_for_a_limit(
    plane: Plane, monkeypatch: pytest.MonkeyPatch, refuse: Callable[[], Unreachable]
):
    """Regression: after a change of the proxy's password, the repeats could lock the account."""
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 3_600.0)
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 3_600.0)
    with closing(HttpClient(Session(plane.url))) as answered:
        answered.get("/v1/keys")
        answered.session.last_response.at_s = time.monotonic()
        refusals = [refuse() for _ in range(http.LOGINS_BEFORE_PAUSE)]
        monkeypatch.setattr(Connection, "open", Mock(side_effect=refusals))
        with pytest.raises(Unreachable, match="407"):
            answered.get("/v1/keys")


def test_a_batch_waits_for_its_turn_although_refusals_have_paused_the_session(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the refused checks of other projects ended the wait, so each run only checked one stream."""
    for name, value in (("LIMIT_WAIT_S", 3_600.0), ("REFUSAL_PAUSE_S", 3_600.0), ("FIRST_PAUSE_S", 0.0)):
        monkeypatch.setattr(http, name, value)
    responses = cycle([None, *[answer("503 X", b"<html>")] * (http.REFUSALS_BEFORE_PAUSE + 1)])
    send(device, 1)
    with listening(between(plane.url, lambda each: next(responses) if b"/device/" not in each else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.sync(retry_for_s=0).acknowledged == 1


def test_a_session_waits_for_a_limit_only_after_a_response_and_rarely_in_vain(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(http, "LIMIT_WAIT_S", 12.0)
    monkeypatch.setattr(http, "time", clock := Mock(monotonic=Mock(return_value=100.0)))
    assert not Session().grant_wait_for_limit(99)
    # No recent response, a wait in vain, and a request that others keep overtaking.
    for last, is_vain in (((80, 99), False), ((80, 81), True), ((99, 50), True)):
        session, waits = Session(), list[bool]()
        session.has_hidden_limit = True
        for session.last_response.at_s, started_s in ((90, 90), last, (99, 99), (999, 999)):
            clock.monotonic.return_value = max(started_s, 100.0)
            waits.append(session.grant_wait_for_limit(started_s))
        assert waits == [True, False, not is_vain, True]
        assert session.has_hidden_limit != is_vain  # Otherwise a size filter would stall batches every two minutes.


def test_empty_claims_leave_a_rate_limit_to_the_upload(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a claim in each second took the one request that the gateway allowed, so no result left."""
    monkeypatch.setattr(client, "UPLOAD_POLL_S", 0.001)
    monkeypatch.setattr(client, "LONGEST_PAUSE_S", 3_600.0)
    monkeypatch.setattr(device._home, "is_locked", is_locked := Mock(return_value=False))
    monkeypatch.setattr(device, "_sync_now", lambda *_: until(lambda: is_locked.call_count > 1))
    monkeypatch.setattr(device, "_receive", claim := Mock())
    device._workers.down._on_throttled()
    device._upload_while_receiving({"apollo"}, print, client.ReceiveReport())
    assert not claim.called


@pytest.mark.parametrize("queue_s", [45, 200])
def test_timeouts_grow_while_a_gateway_queues_every_request(
    plane: Plane, monkeypatch: pytest.MonkeyPatch, queue_s: int
):
    """Regression: each attempt timed out after 30 s."""
    gateway = Gateway(monkeypatch, queue_s)
    with closing(HttpClient(Session(plane.url))) as queued:
        assert any(succeeds(queued) for _ in range(6))
        assert all(succeeds(queued) for _ in range(3))
        gateway.queue_s = 0
        assert all(succeeds(queued) for _ in range(2))
    assert [*gateway.timeouts_s[:3], gateway.timeouts_s[-1]] == [http.RESPONSE_TIMEOUT_S] * 4


def hold(monkeypatch: pytest.MonkeyPatch, is_held: Callable[[str, bytes], bool], hold_s: float = 35) -> Gateway:
    """Queue only the requests that `is_held` selects by path and body."""
    gateway, exchange = Gateway(monkeypatch, 0), HttpClient._exchange

    def select(self: HttpClient, method: str, url: str, path: str, body: bytes | None, *rest: Any) -> object:
        gateway.queue_s = hold_s * is_held(path, body or b"")
        return exchange(self, method, url, path, body, *rest)

    monkeypatch.setattr(HttpClient, "_exchange", select)
    return gateway


@pytest.mark.parametrize("part", ["/batch", "/streams/"])
def test_timeouts_grow_only_for_the_requests_that_a_gateway_holds(
    device: Device, monkeypatch: pytest.MonkeyPatch, part: str
):
    """Regression: each quick response to another request reset the timeout."""
    gateway = hold(monkeypatch, lambda path, _: part in path, 100)
    send(device, 1)
    for _ in range(5):
        with suppress(Unreachable):
            device.sync(retry_for_s=0)
        assert all(succeeds(device._workers.down) for _ in range(2))
        assert gateway.timeouts_s[-1] == http.RESPONSE_TIMEOUT_S
    assert not pending(device)


def test_the_timeout_grows_for_a_held_event_while_other_events_arrive(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(Pause, "restart", lambda _: None)
    send(device, 0)
    [held] = Batcher(device.outbox, "apollo").next()
    hold(monkeypatch, lambda _, body: held.envelope in body)
    monkeypatch.setattr(sender, "TIMEOUTS_S", -1.0)  # Each sync ends at its first loss.
    for number in range(1, 12):
        send(device, number)
        with suppress(Unreachable):
            device.sync(retry_for_s=0)
    assert not pending(device)


def test_a_command_whose_response_a_gateway_holds_arrives_in_its_first_attempt(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    gateway, exchange = Gateway(monkeypatch, 0), HttpClient._exchange
    gateway.now_s = claims.uptime_s()

    def scan(*arguments: Any) -> object:
        if b'"envelope"' in (response := exchange(*arguments)).body and gateway.timeouts_s[-1] < 35:
            raise TimedOut("timed out")
        return response

    monkeypatch.setattr(HttpClient, "_exchange", scan)
    plane.deliver("sensor")
    assert device.receive(print).handled == 1


@pytest.mark.parametrize(("call", "part"), [("sync", "/"), ("sync", "/batch"), ("receive", "/")])
def test_runs_wait_longer_from_a_timeout_until_a_quick_response(
    home: Path, monkeypatch: pytest.MonkeyPatch, call: str, part: str
):
    """Regression: each process that followed a successful one started with 30 s, and gave up."""
    gateway = hold(monkeypatch, lambda path, _: part in path)
    arguments = {"handler": print} if call == "receive" else {"retry_for_s": 0}
    with Device(home) as first:
        send(first, 1)
        with pytest.raises(Unreachable, match="timed out"):
            getattr(first, call)(**arguments)

    def run(events: int) -> None:
        with Device(home) as later:
            send(later, *range(events))
            getattr(later, call)(**arguments)

    for events in (1, 1, 0, 1):  # A run without a batch must not reset the timeout of batches.
        run(events)
    part = "no path"
    run(1)
    gateway.timeouts_s.clear()
    run(1)
    assert set(gateway.timeouts_s) == {http.RESPONSE_TIMEOUT_S}


@pytest.mark.parametrize(("retries", "longest_s"), [(True, 70), (False, 30)])
def test_the_timeouts_of_a_consumer_grow_by_at_most_its_time_for_retries(
    plane: Plane, monkeypatch: pytest.MonkeyPatch, *, retries: bool, longest_s: int
):
    """Regression: a consumer never got through a gateway that took 35 s."""
    gateway = Gateway(monkeypatch, math.inf)
    monkeypatch.setattr(transport, "time", http.time)
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 0.001)
    with closing(transport.Transport(plane.url, "ps_x", None, retry_for_s=40, allow_http=False)) as consumer:
        for _ in range(6):
            with pytest.raises(Unavailable):
                consumer.call("GET", "/v1/keys", object, retries=retries)
    assert (gateway.timeouts_s[:3], max(gateway.timeouts_s)) == ([30] * 3, longest_s)


def test_a_retry_of_a_consumer_is_extended_only_by_the_remaining_time(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    """Regression: the last attempt could begin shortly before the deadline, and then add all of `retry_for_s`."""
    gateway = Gateway(monkeypatch, math.inf)
    monkeypatch.setattr(transport, "time", http.time)
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: 0.001)
    consumer = transport.Transport(plane.url, "ps_x", None, retry_for_s=250, allow_http=False)
    with closing(consumer), pytest.raises(Unavailable):
        consumer.call("GET", "/v1/keys", object)
    assert sum(gateway.timeouts_s[1:]) <= 250 + http.RESPONSE_TIMEOUT_S


def test_an_outage_leaves_no_long_timeout_once_another_request_works(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    """Regression: each kind of request then needed four minutes to leave a dead address."""
    gateway = Gateway(monkeypatch, math.inf)
    with closing(HttpClient(Session(plane.url))) as queued:
        assert not any(succeeds(queued) for _ in range(8))
        gateway.queue_s = 0
        queued.get("/v1/keyset")
        assert succeeds(queued)
    assert gateway.timeouts_s[-3:] == [240, 240, 60]


def test_a_request_from_an_outage_stops_waiting_once_another_request_works(plane: Plane):
    """Regression: a claim waited for four minutes on a dead connection, while events were sent again."""
    has_arrived, has_ended = threading.Event(), threading.Event()

    def swallow(request: bytes) -> bytes | None:
        if b"/silent" not in request:
            return None
        has_arrived.set()
        has_ended.wait()
        return b""

    with ThreadPoolExecutor() as pool, listening(between(plane.url, swallow)) as port, ExitStack() as stack:
        session = Session(f"http://127.0.0.1:{port}", timeout_steps={http.ALL_KINDS: len(http.EXTRA_TIMEOUTS_S) - 1})
        silent, other = (stack.enter_context(closing(HttpClient(session))) for _ in range(2))
        stack.callback(has_ended.set)
        silent.max_timeout_s = 0.0  # Only the extension remains.
        request = pool.submit(silent.get, "/silent")
        assert has_arrived.wait(WAIT_LIMIT_S)
        assert succeeds(other)
        assert isinstance(request.exception(WAIT_LIMIT_S), TimedOut)


def test_a_request_that_loses_its_extension_still_gets_the_usual_timeout(monkeypatch: pytest.MonkeyPatch):
    """Regression: a response was cut off while it arrived, because the request had spent the usual time in a queue."""
    monkeypatch.setattr("postseal.device.network.connection.WATCH_INTERVAL_S", 0.001)
    monkeypatch.setattr("postseal.device.network.connection.time", clock := Mock(monotonic=Mock(return_value=0.0)))
    checks = threading.Semaphore(0)

    def limit_s() -> float:
        clock.monotonic.return_value = 100.0
        checks.release()
        return 30.0

    with Connection(group=Session()).deadline(240, limit_s):
        assert all(checks.acquire(timeout=WAIT_LIMIT_S) for _ in range(2))


def test_a_run_does_not_wait_longer_after_a_run_that_could_not_connect(home: Path, monkeypatch: pytest.MonkeyPatch):
    gateway = Gateway(monkeypatch, 0)
    with monkeypatch.context() as offline, Device(home) as first:
        offline.setattr(Connection, "open", Mock(side_effect=TimeoutError))
        with pytest.raises(Unreachable, match="timed out"):
            first.receive(print)
    with Device(home) as second:
        second.sync()
    assert set(gateway.timeouts_s) == {http.RESPONSE_TIMEOUT_S}


def test_closing_during_the_upkeep_stores_no_condition(home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: after a slow run that had succeeded, the status showed the aborted report as a network fault."""
    is_reporting, is_closed, exchange = threading.Event(), threading.Event(), HttpClient._exchange

    def hold_report(self: HttpClient, method: str, url: str, path: str, *rest: Any) -> object:
        if path == REPORT_PATH:
            is_reporting.set()
            is_closed.wait(WAIT_LIMIT_S)
        return exchange(self, method, url, path, *rest)

    monkeypatch.setattr(HttpClient, "_exchange", hold_report)
    monkeypatch.setattr(workers, "UPKEEP_WAIT_S", 0.0)
    with Device(home) as device:
        device.sync()
        assert is_reporting.wait(WAIT_LIMIT_S)
    is_closed.set()
    upkeep = device._workers.upkeep.thread
    assert upkeep
    upkeep.join()
    with pytest.raises(HomeUnusable, match="was closed"):
        device.sync()
    assert not Device.inspect(home).conditions


def test_a_device_whose_stored_url_has_a_query_still_sends(plane: Plane, device: Device):
    set_url(device, f"{plane.url}/?token=old")
    send(device, 1)
    assert device.sync().acknowledged == 1


def test_the_time_between_requests_does_not_extend_the_timeout(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    """Regression: after two timeouts that were an hour apart, the next request waited for four minutes."""
    gateway = Gateway(monkeypatch, math.inf)
    with closing(HttpClient(Session(plane.url))) as queued:
        for _ in range(7):
            assert not succeeds(queued)
            gateway.now_s += 3_600
    assert gateway.timeouts_s == [30, 30, 30, 60, 120, 240, 240]


def test_a_receiver_whose_requests_time_out_does_not_look_stuck(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a claim and its recovery showed no progress for 12 minutes, so the status advised a restart."""
    device.receive(print)
    gateway, stamps_s = Gateway(monkeypatch, math.inf), list[float]()
    monkeypatch.setattr("postseal.device.storage.home.stamp", lambda *_: stamps_s.append(gateway.now_s))
    for _ in range(4):
        with pytest.raises(Unreachable):
            device.receive(print)
    assert max(end_s - start_s for start_s, end_s in pairwise([*stamps_s, gateway.now_s])) < STUCK_S


@pytest.mark.parametrize("proxy", ["", "proxy.example:3128"])
@pytest.mark.parametrize(
    "cause", [socket.gaierror(), OSError(errno.ENETUNREACH, ""), ConnectionRefusedError(), TimeoutError()], ids=repr
)
def test_pauses_without_a_network_fit_into_a_short_window(monkeypatch: pytest.MonkeyPatch, cause: OSError, proxy: str):
    """Regression: a pause of up to 30 s could span all of the 20 s in which the network worked."""
    monkeypatch.setenv("https_proxy", proxy)
    monkeypatch.setenv("no_proxy", "other.example")
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=cause))
    monkeypatch.setattr(Backoff, "pause_s", lambda *_: http.LONGEST_PAUSE_S)
    with closing(HttpClient(Session("https://service.example"))) as offline, pytest.raises(Unreachable) as raised:
        offline.get("/")
    (pause := Pause(raised.value, Backoff())).restart()
    assert max(pause.until_s - time.monotonic(), background.pause_after(raised.value, Backoff(), 1)) <= 10
    assert background.pause_after(Unreachable("the service is overloaded"), Backoff(), 1) == http.LONGEST_PAUSE_S
