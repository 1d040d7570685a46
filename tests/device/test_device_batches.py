"""Batch sizes adapt to the network."""

import itertools
import json
import random
import threading
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from hostile import answer, problem
from intercepting import BATCH, CLAIM, PAGE, refusing, sync_repeatedly, through
from plane import Plane, beat, send

from postseal.device import Command, Device, Event, Unreachable, background, workers
from postseal.device.network import connection, http
from postseal.device.network.responses import Response
from postseal.device.sending import batches, sender, sync
from postseal.limits import Rate, RateLimiter
from until import until

SHORT_RUNS = "If the device uses short runs under a strict rate limit,"
STAY_CONNECTED = "stay connected with `sync --follow`, `receive --follow` or `connected()`."


@pytest.mark.parametrize(
    ("response", "limit_bytes"),
    [
        (answer("413 Request Entity Too Large", PAGE), 1_000),
        (answer("413 Request Entity Too Large", PAGE), 30_000),
        (answer("413 X", b'{"type":"/problems/body_too_large","reason":"body_too_large"}'), 12_000),
        (answer("408 X", b'{"type":"/problems/request_timeout","reason":"request_timeout"}'), 12_000),
        (answer("403 Forbidden", PAGE), 5_000),
        (answer("200 OK", PAGE), 12_000),
        (b"", 5_000),
    ],
)
def test_oversized_batch_is_split(plane: Plane, device: Device, response: bytes, limit_bytes: int):
    """The split happens in the same sync, without backoff and with few failed attempts."""
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    with through(device, plane, refusing(limit_bytes, response)) as sizes:
        assert device.sync(retry_for_s=0).acknowledged == 100
    failed = [size for size in sizes if size > limit_bytes]
    assert len(failed) <= 5 + len(sizes) // 8
    assert plane.cursor("sensor") == (100, 100)


@pytest.mark.parametrize("pattern", ["x..", ".x.xx."])
def test_batches_keep_their_size_behind_a_flaky_gateway(plane: Plane, device: Device, pattern: str):
    """Regression: each 502 halved the size, until the device sent single events."""
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 301)])
    faults = itertools.cycle(pattern)
    with through(device, plane, lambda _: answer("502 X", PAGE) if next(faults) == "x" else None) as sizes:
        assert device.sync(retry_for_s=0).acknowledged == 300
    assert min(sizes[:-3]) > batches.FIRST_BATCH_BYTES // 2


@pytest.mark.parametrize("status", [429, 503])
def test_batches_keep_their_size_behind_a_rate_limit(plane: Plane, device: Device, status: int):
    """Regression: smaller batches needed more requests, until the device sent single events and fell behind."""
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    permits = list[None]()
    with through(device, plane, lambda _: permits.pop() if permits else answer(f"{status} X", PAGE)):
        for _ in range(5):
            permits[:] = [None]
            sync_repeatedly(device, 1)
    assert plane.cursor("sensor") == (100, 100)


@pytest.mark.parametrize("status", [429, 503])
@pytest.mark.parametrize("cause", ["size", "content"])
def test_a_filter_with_the_status_of_a_rate_limit_blocks_no_other_events(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, status: int, cause: str
):
    """A firewall's status is configurable, and a limit on bytes can refuse a large request forever."""
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    send(device, *range(1, 11))
    outbox = device._workers.syncer._outbox
    filtered = outbox.load([*outbox.pending_sizes("apollo", 10, 0)])[4].envelope

    def intercept(body: bytes) -> bytes | None:
        is_refused = len(body) > 2_000 if cause == "size" else filtered in body
        return answer(f"{status} X", PAGE) if is_refused else None

    with through(device, plane, intercept):
        sync_repeatedly(device, 30)
    assert plane.cursor("sensor") == (10 if cause == "size" else 4, 10)


def test_a_rate_limit_that_lets_every_fourth_request_pass_does_not_shrink_batches(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 301)])
    responses = itertools.cycle([None, *[answer("429 X", PAGE)] * 3])
    with through(device, plane, lambda _: next(responses)) as sizes:
        sync_repeatedly(device, 30)
    assert plane.cursor("sensor") == (300, 300)
    assert min(sizes[:-4]) > batches.FIRST_BATCH_BYTES // 2


@pytest.mark.parametrize("projects", [("apollo", "zeus")])
@pytest.mark.parametrize("per_sync", [1, 2])
def test_no_project_starves_another_under_the_services_rate_limit(plane: Plane, device: Device, per_sync: int):
    """Regression: a batch needed all its permits at once, while another project took them one by one."""
    device.send_all([Event("heartbeat", beat(number), project="apollo") for number in range(1, 101)])
    permits = 0

    def limit(body: bytes) -> bytes | None:
        nonlocal permits
        if len(body.split()) > permits:
            return answer("429 X", problem("sync_rate_limited", retryable=True))
        permits -= len(body.split())
        return None

    with through(device, plane, limit) as sizes:
        for number in range(1, 13):
            permits += per_sync
            device.send("heartbeat", beat(number), project="zeus")
            with suppress(Unreachable):
                device.sync(retry_for_s=0)
        assert min(plane.cursor("sensor", project)[0] for project in ("apollo", "zeus")) >= 4
        permits, sizes[:] = 1_000, []
        device.sync(retry_for_s=0)
    assert (plane.cursor("sensor"), plane.cursor("sensor", "zeus")) == ((100, 100), (12, 12))
    assert max(sizes) > batches.FIRST_BATCH_BYTES // 2  # The batches have grown again.


@pytest.mark.parametrize("projects", [("apollo", "zeus")])
def test_short_runs_share_the_services_rate_limit(
    plane: Plane, home: Path, device: Device, projects: tuple[str, ...], monkeypatch: pytest.MonkeyPatch
):
    """Regression: each new process began with the first project, whose backlog took all permits."""
    monkeypatch.setattr(random, "random", random.Random(1).random)
    monkeypatch.setattr(batches, "BATCH_EVENTS", 1)
    monkeypatch.setattr(sync, "MAX_JOBS", 1)  # On a slow machine, the projects would race.
    device.send_all([Event("heartbeat", beat(number), project=each) for each in projects for number in range(1, 10)])
    permits, limited = list[None](), answer("429 X", problem("sync_rate_limited", retryable=True))
    with through(device, plane, lambda _: permits.pop() if permits else limited):
        for _ in range(6):
            permits[:] = [None]
            with Device(home) as run, pytest.raises(Unreachable, match="sync_rate_limited"):
                run.sync(retry_for_s=0)
    assert min(plane.cursor("sensor", project)[0] for project in projects) >= 2


@pytest.mark.parametrize("projects", [("apollo", "zeus")])
def test_short_runs_send_a_backlog_with_fewer_permits_than_its_first_batch(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: each new process tried only a full batch, and another project kept the permits from adding up."""
    monkeypatch.setattr(random, "random", lambda: 0.0)
    monkeypatch.setattr(sync, "MAX_JOBS", 1)
    device.send_all([Event("heartbeat", beat(1), project="apollo")] * 20)
    limiter = RateLimiter(Rate(per_s=1, burst=100), lambda: 0.0)
    limiter.take("sensor", 100)
    limited = answer("429 X", problem("sync_rate_limited", retryable=True), "Retry-After: 20")
    with through(device, plane, lambda body: None if limiter.take("sensor", len(body.split())).granted else limited):
        for number in (1, 2):
            limiter.refund("sensor")
            send(device, number, project="zeus")
            with Device(home) as run, pytest.raises(Unreachable, match="sync_rate_limited"):
                run.sync(retry_for_s=0)
    assert len(plane.retained("sensor")) == 2


@pytest.mark.parametrize(
    ("call", "status", "ending"),
    [
        (BATCH, 403, "allow POST /v1/envelopes/batch with the content type application/x-ndjson."),
        (BATCH, 429, f"{SHORT_RUNS} raise `postseal device sync --retry-for`, or {STAY_CONNECTED}"),
        (b"GET /v1/projects", 503, f"{SHORT_RUNS} raise `postseal device sync --retry-for`, or {STAY_CONNECTED}"),
        (BATCH, 502, "unchanged."),
        (b"GET /v1/projects", 403, "allow GET /v1/projects/*/streams/sensor."),
        (b"GET /v1/projects", 302, "unchanged."),
        (b"GET /v1/projects", 511, "between this machine and the service."),
        (b"GET /v1/projects", 407, "only Basic logins."),
    ],
)
def test_advice_names_the_request_only_if_a_filter_is_likely(
    plane: Plane, device: Device, call: bytes, status: int, ending: str
):
    send(device, 1)
    with through(device, plane, lambda _: answer(f"{status} X", PAGE), call), pytest.raises(Unreachable) as raised:
        device.sync(retry_for_s=0)
    assert raised.value.advice.endswith(ending)


def test_a_timeout_is_logged_although_the_next_batch_arrives(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: the device spent nearly all its time in timeouts, and reported nothing."""
    monkeypatch.setattr(sender, "RESPONSE_TIMEOUT_S", 0.0)
    send(device, 1, 2)
    losses = [b"", b""]
    with through(device, plane, lambda _: losses.pop() if losses else None):
        assert device.sync(retry_for_s=0).acknowledged == 2
    assert caplog.text.count("apollo: a batch was lost after") == 1


def test_a_pause_after_refusals_does_not_hold_up_a_project_without_failures(device: Device):
    [uploader] = device._workers.syncer._idle
    uploader.session.refusals.paused_until_s = time.monotonic() + 600
    send(device, 1)
    assert device.sync(retry_for_s=0).acknowledged == 1


def test_batches_shrink_on_a_slow_link(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Large batches time out. Small ones have the full timeout, whatever the machine's speed."""
    [connection] = device._workers.syncer._idle
    post, finished = connection.send, threading.Event()

    def post_slowly(path: str, body: bytes, media_type: str) -> Response:
        monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.05 if len(body) > 9_000 else 60)
        return post(path, body, media_type)

    monkeypatch.setattr(connection, "send", post_slowly)
    send(device, *range(1, 41))
    with through(device, plane, lambda body: b"" if len(body) > 9_000 and finished.wait(60) else None):
        assert device.sync(retry_for_s=0).acknowledged == 40
        finished.set()


@pytest.mark.parametrize(
    ("upload_s", "events", "left", "postponed_s"),
    [(45, "L", 0, 0), (45, "L.", 0, 0), (45, "LL", 0, 0), (600, "L.", 1, 0), (600, "L..L..", 2, 0), (130, "L", 0, 60)],
)
def test_a_large_event_gets_more_time_after_a_timeout(
    device: Device, monkeypatch: pytest.MonkeyPatch, upload_s: int, events: str, left: int, postponed_s: int
):
    """Regression: an event that took more than 30 s to upload never arrived. `L` is a large event."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    [uploader] = device._workers.syncer._idle
    post, deadline, sizes, timeouts_s = uploader.send, uploader.connection.deadline, [0], list[float]()

    def post_slowly(path: str, body: bytes, media_type: str) -> Response:
        sizes.append(len(body))
        return post(path, body, media_type)

    def time_out(timeout_s: float, _limit_s: object) -> object:
        if sizes[-1] > 60_000 and sizes.pop():
            timeouts_s.append(timeout_s)
            clock.now_s += min(upload_s, timeout_s + postponed_s)
            if upload_s > timeout_s + postponed_s:
                raise TimeoutError
        return deadline(timeout_s)

    monkeypatch.setattr(uploader, "send", post_slowly)
    monkeypatch.setattr(uploader.connection, "deadline", time_out)
    large, small = Event("acme.unknown", {"text": "x" * 60_000}), Event("heartbeat", beat(1))
    device.send_all([large if each == "L" else small for each in events])
    with suppress(Unreachable):
        device.sync(retry_for_s=0)
    assert timeouts_s[:2] == [30, pytest.approx(165, abs=5)]
    assert device.status().streams[0].pending == left


@pytest.mark.parametrize("slow", ["link", "latency", "service"])
def test_batches_shrink_only_if_the_link_is_slow(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, slow: str
):
    """Regression: a backlog kept a modem's queue 14 s long, so no other project could connect."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(batches, "MAX_QUEUE_S", 5.0)
    monkeypatch.setattr(connection, "time", clock)
    monkeypatch.setattr(connection, "WATCH_INTERVAL_S", 0.005)
    [uploader], acknowledged = device._workers.syncer._idle, list[int]()
    monkeypatch.setattr(uploader.connection, "_count_bytes", lambda: (sum(acknowledged), 0))
    if slow == "latency":
        monkeypatch.setattr(uploader.connection, "_read_tcp_info", lambda _fields: (6_000_000,))

    def transfer(body: bytes) -> None:
        clock.now_s += {"link": len(body) / 1_200, "latency": 6.1, "service": 0}[slow]
        seen_bytes = connection.Connection._total_bytes
        acknowledged.append(len(body))
        until(lambda: connection.Connection._total_bytes >= seen_bytes + len(body))
        clock.now_s += 14 if slow == "service" else 0

    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 81)])
    with through(device, plane, transfer) as sizes:
        assert device.sync(retry_for_s=0).acknowledged == 80
    if slow == "link":
        assert all(3 < size / 1_200 <= 5 for size in sizes[1:-1]), sizes
    else:
        assert sizes[1] > sizes[0]


@pytest.mark.parametrize(
    ("latency_s", "bytes_per_s", "grows"),
    [(6, 1e7, True), (20, 1e7, True), (35, 1e7, True), (0, 1_200, False), (0, 3_000, False), (20, 2_000, False)],
)
def test_slow_batches_grow_only_if_latency_is_the_cause(
    device: Device, monkeypatch: pytest.MonkeyPatch, latency_s: int, bytes_per_s: float, *, grows: bool
):
    """Regression: behind a gateway with a fixed delay, batches kept their first size, and the backlog never drained."""
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    batcher, sizes = batches.Batcher(device.outbox, "apollo"), list[int]()
    batcher.size.latency_s = latency_s
    for _ in range(12):
        sizes.append(batches.count_bytes(events := batcher.next()))
        batcher.on_delivered(events, latency_s + sizes[-1] / bytes_per_s)
        batcher.on_delivered([], 0.0)  # The sender reports its control requests like this.
    assert len(events) == 100 if grows else set(sizes) == {sizes[0]}


def test_batches_keep_their_size_on_a_slow_link_with_jitter(monkeypatch: pytest.MonkeyPatch):
    """Regression: a smaller and a larger batch took as long by chance, and the next one missed the 15 s deadline."""
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    size = batches.BatchSize()
    for size_bytes, elapsed_s in [(16_000, 8), (8_000, 7.5), (16_000, 8), (16_000, 8)]:
        size.on_delivered(size_bytes, elapsed_s, 0.0)
    assert size.max_bytes == batches.FIRST_BATCH_BYTES


@pytest.fixture
def simulated(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """A simulated clock for the sender, with the real limit for quick batches."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(http.system, "uptime_s", clock.monotonic)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    monkeypatch.setattr(workers._Upkeep, "start", lambda *_, **__: None)  # Its requests would also move the clock.
    monkeypatch.setattr(connection, "SUSPENSION_S", 600.0)
    return clock


@pytest.mark.parametrize("begins_later", [False, True])
def test_large_events_share_a_batch_behind_a_slow_gateway(
    simulated: SimpleNamespace, plane: Plane, device: Device, *, begins_later: bool
):
    def delay(_body: bytes) -> None:
        simulated.now_s += 6

    if begins_later:
        device.sync()
        with through(device, plane, delay, call=b""):
            device._workers.syncer._senders["apollo"].check(device._workers.down)
    device.send_all([Event("acme.unknown", {"text": "x" * 20_000})] * 8)
    with through(device, plane, delay, call=b"") as sizes:
        device.sync(retry_for_s=0)
    assert max(sizes) > 40_000


def test_an_abandoned_attempt_keeps_the_error_of_its_project(plane: Plane, device: Device):
    """Regression: the log said that sending works again, although a gateway still refused the project."""
    send(device, 1)
    with through(device, plane, lambda _: answer("403 X", b"<html>")), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    device._workers.syncer.end_pauses()
    project = device._workers.syncer._senders["apollo"]
    job = sender.Job(device._workers.down, device._workers.renewer, [], 0.0)
    job.stop.set()
    project.send(job, 0.0, 1)
    assert project.error


def test_batches_shrink_after_an_upload_that_outlasts_the_timeout(device: Device):
    send(device, *range(1, 61))
    batcher = batches.Batcher(device.outbox, "apollo")
    first = batcher.next()
    batcher.on_delivered(first, 0.0)
    grown = batcher.next()
    assert len(grown) > len(first)
    batcher.on_delivered(grown, 2 * http.RESPONSE_TIMEOUT_S)
    assert batcher.next() == first


def test_a_large_event_that_timed_out_waits_only_for_the_backlog(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: it was skipped for as long as each request found a new event, and readers waited at its gap."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.0)
    requests: list[str] = []

    def produce(body: bytes) -> bytes | None:
        requests.append("L" if len(body) > 60_000 else ".")
        if len(requests) < 10:
            send(device, len(requests))
        clock.now_s += 30 if requests == ["L"] else 1
        return b"" if requests == ["L"] else None

    device.send("acme.unknown", {"text": "x" * 60_000})
    with through(device, plane, produce):
        assert device.sync(retry_for_s=0).pending == 0
    assert "".join(requests).startswith("L..L.")  # The timeout, the probe, the backlog and the second attempt.


def test_batches_grow_again_after_a_limit_is_lifted(plane: Plane, device: Device):
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 41)])
    with through(device, plane, refusing(4_000, answer("413 X", PAGE))):
        device.sync(retry_for_s=0)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 501)])
    with through(device, plane, lambda _body: None) as sizes:
        device.sync(retry_for_s=0)
    assert max(sizes) > 30_000


def test_batches_grow_at_once_after_a_stall_on_a_quiet_device(simulated: SimpleNamespace, plane: Plane, device: Device):
    """Regression: only single events had arrived, so each request carried one event for the next five minutes."""
    stalls = iter([30])

    def stall_once(_body: bytes) -> bytes | None:
        simulated.now_s += (stall_s := next(stalls, 0))
        return b"" if stall_s else None

    device.send_all([Event("heartbeat", beat(1))])
    device.sync()
    device.send_all([Event("heartbeat", beat(number)) for number in range(2, 102)])
    with through(device, plane, stall_once) as sizes:
        assert device.sync().acknowledged == 100
    assert simulated.now_s == 30
    assert len(sizes) < 25


def test_batches_stay_below_a_size_that_hangs(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: behind a path MTU black hole, batches grew to that size again within a second of each timeout."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)

    def hang(body: bytes) -> bytes | None:
        clock.now_s += 30 * (len(body) > 4_000)
        return b"" if len(body) > 4_000 else None

    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    with through(device, plane, hang):
        assert device.sync().acknowledged == 100
    assert clock.now_s <= 60
    clock.now_s += 600
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 61)])
    with through(device, plane, lambda _body: None) as sizes:
        device.sync()
    assert max(sizes) > 5_000


def test_long_poll_adapts_to_a_proxy_timeout(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(background, "MAX_WAIT_S", 8)
    waits, kept = list[int](), list[Command]()

    def intercept(body: bytes) -> bytes | None:
        if wait_s := json.loads(body).get("wait", 0):
            waits.append(wait_s)
        return b"" if wait_s > 1 else None

    with through(device, plane, intercept, CLAIM), device.connected(kept.append):
        until(lambda: 1 in waits)
        plane.deliver("sensor")
        until(lambda: kept != [])
    assert waits[:4] == [8, 4, 2, 1]


def test_gateway_json_is_not_treated_as_a_service_refusal(plane: Plane, device: Device):
    send(device, 1)
    gateway = refusing(0, answer("200 OK", b'{"reason":"maintenance"}'))
    with through(device, plane, gateway), pytest.raises(Unreachable, match="not from the service"):
        device.sync(retry_for_s=0)


def test_batches_grow_again_on_a_link_with_high_latency(simulated: SimpleNamespace, plane: Plane, device: Device):
    """Regression: after one outage, every request carried a single event. The stream check has not seen the latency."""
    losses = [answer("502 X", PAGE)]

    def delay(_body: bytes) -> bytes | None:
        simulated.now_s += 6
        return losses.pop() if losses else None

    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 61)])
    with through(device, plane, delay) as sizes:
        device.sync(retry_for_s=0)
    assert sizes[1] < batches.FIRST_BATCH_BYTES // 4 < max(sizes[1:]) <= batches.FIRST_BATCH_BYTES


@pytest.mark.usefixtures("unordered")
def test_oversized_settlement_is_split(plane: Plane, device: Device):
    """Regression: the request only grew, and commands that had succeeded were dead-lettered."""
    plane.deliver("sensor", 5)
    with through(device, plane, refusing(300, answer("413 X", PAGE)), b"POST /v1/deliveries/settle"):
        assert device.receive(lambda _command: None).handled == 5
    assert plane.states("sensor") == ["delivered"] * 5
