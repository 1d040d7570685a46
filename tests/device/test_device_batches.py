"""Batch sizes adapt to the network, and a stuck event blocks no other events."""

import base64
import itertools
import json
import re
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hostile import answer, between, forward, listening, problem
from plane import Opened, Plane, beat, send, set_url

from postseal.device import (
    Command,
    Device,
    Event,
    Unreachable,
    background,
    batches,
    connection,
    http,
    sender,
    sync,
    workers,
)
from postseal.device.identity import read_identity
from postseal.device.responses import LONGEST_PAUSE_S, Response
from postseal.errors import OutboxFull
from postseal.ingest import commit
from postseal.wire.envelope import unwrap
from until import until

PAGE = b"<html>Request Entity Too Large"
LONG_KEY = "k" * 128
"""Makes an event larger than the others."""
BATCH, CLAIM = b"POST /v1/envelopes/batch", b"POST /v1/deliveries/claim"

Interceptor = Callable[[bytes], bytes | None]


@contextmanager
def through(device: Device, plane: Plane, intercept: Interceptor, call: bytes = BATCH) -> Generator[list[int]]:
    """Route the device through a proxy and yield its batch sizes. `intercept` sees the bodies of `call`."""
    sizes: list[int] = []

    def look(request: bytes) -> bytes | None:
        if not request.startswith(call):
            return None
        body = request.partition(b"\r\n\r\n")[2]
        sizes.append(len(body))
        return intercept(body)

    with listening(between(plane.url, look)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield sizes
        set_url(device, plane.url)


def refusing(limit_bytes: int, response: bytes) -> Interceptor:
    """Return this response for bodies over the limit."""
    return lambda body: response if len(body) > limit_bytes else None


def sync_repeatedly(device: Device, times: int) -> None:
    """Make single attempts, and skip the project's pause between them."""
    for _ in range(times):
        for each in device._workers.syncer._senders.values():
            each.pause = None
        with suppress(Unreachable):
            device.sync(retry_for_s=0)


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


@pytest.mark.parametrize(
    ("call", "status", "ending"),
    [
        (BATCH, 403, "allow POST /v1/envelopes/batch with the content type application/x-ndjson."),
        (BATCH, 429, "raise `--retry-for`, or use `--follow` or `connected()` instead of short runs."),
        (BATCH, 502, "unchanged."),
        (b"GET /v1/projects", 403, "allow GET /v1/projects/*/streams/sensor."),
        (b"GET /v1/projects", 302, "--code CODE`."),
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


def test_stuck_event_blocks_no_others(plane: Plane, device: Device):
    """The event is reported with a remedy, and is sent once it can get through."""
    for number in range(1, 30):
        send(device, number, idempotency_key=LONG_KEY if number == 3 else None)
    small, large = (device.outbox.pending_sizes("apollo", 3)[number] for number in (1, 3))
    with through(device, plane, refusing((small + large) // 2, answer("413 X", PAGE))):
        with pytest.raises(Unreachable, match="event 3 of apollo is not acknowledged: a proxy refuses"):
            device.sync(retry_for_s=0)
        assert plane.cursor("sensor") == (2, 29)
        [condition] = device.status().conditions
        assert condition.code == "request_too_large"
        assert "limit for request bodies" in condition.advice
        assert "readers get none of the project's later events" in condition.advice
        assert "rejects this event after about an hour" in condition.advice
        with device.connected():  # it is not waited for
            for number in range(30, 33):
                send(device, number)
                until(lambda: plane.cursor("sensor") == (2, number))  # noqa: B023 - it is called at once
    until(device._workers.syncer.has_due)
    device.sync()
    assert plane.cursor("sensor") == (32, 32)
    assert device.status().conditions == []


def test_stuck_event_is_rejected_once_its_gap_blocks_the_stream(plane: Plane, device: Device):
    """An operator can resend it."""
    send(device, 1, idempotency_key=LONG_KEY)
    device.send_all([Event("heartbeat", beat(number)) for number in range(2, 1_060)])
    with through(device, plane, lambda body: answer("413 X", PAGE) if b"a2tra2tra2tr" in body else None):
        device.sync()
    assert plane.cursor("sensor") == (1_059, 1_059)
    [rejected] = device.outbox.entries("rejected")
    assert (rejected.reason, rejected.data["uptimeMs"]) == ("body_too_large", 1)
    assert "status 413" in str(rejected.detail)
    device.outbox.retry(rejected.number)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize(
    ("response", "cause"),
    [(answer("500 X", PAGE), "status 500"), (answer("408 X", problem("request_timeout")), "timeout.*lower MTU")],
    ids=["gateway", "slow link"],
)
def test_a_short_fault_rejects_nothing_although_the_window_is_full(
    plane: Plane, device: Device, response: bytes, cause: str
):
    """Regression: a gateway's disk was full for seconds, and large events were rejected."""
    device.send_all([Event("acme.note", {"text": "x" * 20_000}), *[Event("heartbeat", beat(1))] * 1_030])
    with through(device, plane, lambda body: response if b"eHh4eHh4eHh4" in body else None):
        with pytest.raises(Unreachable, match=f"event 1 of apollo is not acknowledged: .*{cause}"):
            device.sync(retry_for_s=0)
        assert re.search(cause, str(device.status().conditions))
    device.sync()
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["kind_unknown"]


@pytest.mark.parametrize("later", [2, 1_030], ids=["few events", "full window"])
def test_two_short_faults_far_apart_reject_nothing(plane: Plane, home: Path, opened: Opened, later: int):
    """Regression: the time without a sync counted as time in which the event did not get through."""
    opened(home).send_all([Event("acme.note", {"text": "x" * 20_000}), *[Event("heartbeat", beat(1))] * later])
    for _ in range(2):
        device = opened(home)
        with through(device, plane, lambda body: answer("500 X", PAGE) if b"eHh4eHh4eHh4" in body else None):
            for _ in range(sender.MIN_LOSSES):
                with suppress(Unreachable):
                    device.sync(retry_for_s=0)
        device._store.write("UPDATE events SET ended_ms = ended_ms - 86400000")
    opened(home).sync()
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["kind_unknown"]


def test_the_events_that_keep_the_window_full_take_turns_with_one_upload_per_attempt(plane: Plane, device: Device):
    """Regression: more uploads were costly on a metered link. Retrying only the first event cost an hour for each."""
    device.send_all([Event("acme.note", {"text": "x" * 20_000}), *[Event("heartbeat", beat(1))] * 10] * 2)
    device.send_all([Event("heartbeat", beat(1))] * 1_010)
    uploads: list[bytes] = []

    def refuse(body: bytes) -> bytes | None:
        if b"eHh4eHh4eHh4" not in body:
            return None
        uploads.append(body)
        return answer("500 X", PAGE)

    with through(device, plane, refuse):
        for attempt in range(3):
            with pytest.raises(Unreachable):
                device.sync(retry_for_s=0)
            if attempt == 0:
                uploads.clear()
    assert len(uploads) == len(set(uploads)) == 2


def test_the_start_of_an_interval_is_written_once(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: each retry of the event made a durable commit. The clock goes back after the first call."""
    send(device, 1)
    tests = [device.outbox.start_link_test(1, now_ms, 500) for now_ms in (9_000, 1_000, 1_499, 1_500)]
    assert tests == [False, False, False, True]
    monkeypatch.setattr(device._store, "transaction", None)
    assert not device.outbox.start_link_test(1, 1_999, 500)


def test_a_backlog_passes_refused_events_in_batches(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: their retries went first, and each was followed by a probe of one event."""
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.0)
    large = Event("acme.note", {"text": "x" * 20_000})
    device.send_all([large, large, *(Event("heartbeat", beat(number)) for number in range(200))])
    with through(device, plane, refusing(20_000, answer("413 X", PAGE))) as sizes, pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert len(plane.retained("sensor")) == 200
    assert len(sizes) < 50


@contextmanager
def damaging(device: Device, plane: Plane, damage: Callable[[bytes], bytes]) -> Generator[None]:
    """Route the device through a proxy that changes each envelope, but not its length."""

    def change(request: bytes) -> bytes | None:
        head, separator, body = request.partition(b"\r\n\r\n")
        if not head.startswith(BATCH):
            return None
        return forward(plane.url, head + separator + b"\n".join(map(damage, body.split(b"\n"))))

    with listening(between(plane.url, change)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield
        set_url(device, plane.url)


@pytest.mark.parametrize(
    "damage",
    [lambda line: line[:-1] + b" ", lambda line: line.replace(base64.b64encode(unwrap(line).signature)[:8], b"A" * 8)],
    ids=["syntax", "signature"],
)
def test_events_that_a_proxy_damages_stay_pending(plane: Plane, device: Device, damage: Callable[[bytes], bytes]):
    """Regression: they were rejected after one repeat, and lost their order."""
    send(device, 1, 2, 3)
    with damaging(device, plane, damage), pytest.raises(Unreachable, match=r"damaged in transit.*proxy"):
        device.sync(retry_for_s=0)
    assert device.sync().acknowledged == 3
    assert plane.numbers("sensor") == [1, 2, 3]


def test_event_that_is_always_damaged_is_rejected_only_while_others_arrive(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sender, "MAX_CONTROLS", 1)
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 0.0)
    send(device, 1, idempotency_key=LONG_KEY)
    send(device, 2)

    def damage_first(line: bytes) -> bytes:
        return line[:-1] + b" " if LONG_KEY.encode() in unwrap(line).payload else line

    with damaging(device, plane, damage_first), pytest.raises(Unreachable, match="event 1 of apollo"):
        device.sync(retry_for_s=0)
    monkeypatch.setattr(sender, "LOSS_INTERVAL_S", 0.0)
    with damaging(device, plane, lambda line: line[:-1] + b" "), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    with damaging(device, plane, damage_first):
        assert device.sync().rejected == 1
    assert plane.cursor("sensor") == (2, 2)


@pytest.mark.parametrize("pattern", ["x.", "xxxxxxx.", "x" * 12 + "." * 20], ids=["every second", "most", "bursts"])
def test_faults_that_do_not_depend_on_the_event_reject_nothing(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, pattern: str
):
    """A proxy drops the first event until the window is full. A gateway then drops uploads of any content."""
    monkeypatch.setattr(http, "SHORT_PAUSE_S", 0.002)
    monkeypatch.setattr(sender, "LOSS_INTERVAL_S", 0.0)
    send(device, 1, idempotency_key=LONG_KEY)
    device._store.write("UPDATE streams SET next = 2000")  # The next event is beyond the window.
    send(device, 2)
    monkeypatch.setattr(device.outbox, "fill_gaps", lambda *_: 0)
    faults = itertools.chain("xx.", itertools.cycle(pattern))
    with through(device, plane, lambda _: answer("502 X", PAGE) if next(faults) == "x" else None), device.connected():
        until(lambda: plane.cursor("sensor") == (1, 1))
    assert (plane.numbers("sensor"), device.outbox.entries("rejected")) == ([1], [])


def test_stuck_project_blocks_no_others(plane: Plane, tmp_path: Path, opened: Opened):
    plane = plane.with_tenant("apollo", "hermes", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "hermes", "zeus")
    device = opened(tmp_path / "home")
    stuck = b"hermes"

    def intercept(body: bytes) -> bytes | None:
        has_stuck = any(stuck in unwrap(line).payload for line in body.split())
        return answer("502 Bad Gateway", PAGE) if has_stuck else None

    with through(device, plane, intercept), device.connected():
        for number in range(1, 4):
            for project in ("apollo", "hermes", "zeus"):
                send(device, number, project=project)
            for project in ("apollo", "zeus"):
                until(lambda: plane.cursor("sensor", project)[0] == number)  # noqa: B023 - called at once
        until(lambda: "hermes: the response is not from the service (status 502)" in str(device.status().conditions))
        stuck = b"nothing"
        until(lambda: plane.cursor("sensor", "hermes") == (3, 3))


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


def test_an_outage_of_all_projects_leads_to_a_pause(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Regression: after a good sync, the device spun."""
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device = opened(tmp_path / "home")
    device.sync()
    for project in ("apollo", "zeus"):
        send(device, 1, project=project)
    set_url(device, "http://127.0.0.1:1")
    monkeypatch.setattr(http.Backoff, "pause_s", lambda *_: 3_600.0)
    with pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert not device._workers.syncer.has_due()


def test_gateway_json_is_not_treated_as_a_service_refusal(plane: Plane, device: Device):
    send(device, 1)
    gateway = refusing(0, answer("200 OK", b'{"reason":"maintenance"}'))
    with through(device, plane, gateway), pytest.raises(Unreachable, match="not from the service"):
        device.sync(retry_for_s=0)


@pytest.mark.parametrize("stuck", ["abc", "d" * 110], ids=["three projects", "110 events"])
def test_a_small_event_passes_many_stuck_ones(plane: Plane, tmp_path: Path, opened: Opened, stuck: str):
    """The device gave up before it came to the small event."""
    plane = plane.with_tenant(*"abcd")
    plane.enrol(tmp_path / "home", "sensor", *"abcd")
    device = opened(tmp_path / "home")
    device.send_all([Event("acme.note", {"text": "x" * 2000}, project=project) for project in stuck])
    small = device.send("heartbeat", beat(1), project="d")
    with through(device, plane, refusing(2000, answer("413 Too Large", PAGE))), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert list(plane.retained("sensor", "d")) == [small.sequence]


@pytest.mark.parametrize(("later", "syncs"), [(0, 1), (12, 3)], ids=["newest", "in the middle"])
def test_a_probe_is_found_beyond_the_first_events(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, later: int, syncs: int
):
    monkeypatch.setattr(batches, "PROBE_WINDOW", 5)
    large = Event("acme.note", {"text": "x" * 2000})
    device.send_all([*[large] * 12, Event("heartbeat", beat(1)), *[large] * later])
    with through(device, plane, refusing(2000, answer("413 Too Large", PAGE))):
        for _ in range(syncs):
            with pytest.raises(Unreachable):
                device.sync(retry_for_s=0)
    assert list(plane.retained("sensor")) == [13]


def test_two_events_that_a_firewall_refuses_stop_no_others(plane: Plane, device: Device):
    """Every round tried the same two events."""
    device.send_all([Event("heartbeat", beat(number)) for number in (7, 7, 10, 11, 12)])

    def intercept(body: bytes) -> bytes | None:
        is_refused = any(b'"uptimeMs":7}' in unwrap(line).payload for line in body.split())
        return answer("403 Forbidden", PAGE) if is_refused else None

    with through(device, plane, intercept), device.connected():
        until(lambda: list(plane.retained("sensor")) == [3, 4, 5])


@pytest.mark.parametrize(
    ("good", "last_key", "window"),
    [(5, None, 1_024), (1_100, None, 1_024), (1_100, "smallest", 1_024), (300, None, 100)],
    ids=["few", "backlog", "probe beyond the window", "small window"],
)
def test_events_pass_a_long_series_that_a_firewall_refuses(
    plane: Plane,
    home: Path,
    opened: Opened,
    monkeypatch: pytest.MonkeyPatch,
    good: int,
    last_key: str | None,
    window: int,
):
    """Regression: each attempt probed only the next event of the series."""
    decide = commit.decide
    monkeypatch.setattr(commit, "decide", lambda cursor, **facts: decide(cursor, **facts | {"window": window}))
    device = opened(home)
    device.send_all([*[Event("heartbeat", beat(7))] * 40, *[Event("heartbeat", beat(10))] * (good - 1)])
    send(device, 10, idempotency_key=last_key)

    def intercept(body: bytes) -> bytes | None:
        is_refused = any(b'"uptimeMs":7}' in unwrap(line).payload for line in body.split())
        return answer("403 Forbidden", PAGE) if is_refused else None

    with through(device, plane, intercept):
        for _ in range(2):
            sync_repeatedly(opened(home), 1)
    assert len(plane.retained("sensor")) >= min(good, (window - 40) // 4 if window < 1_024 else 960)


def test_a_backlog_keeps_its_order_after_an_outage(plane: Plane, device: Device):
    """Regression: the lost probe had reversed the direction, so one later loss sent the newest events first."""
    send(device, *range(1, 10))
    [(project, _)] = device._workers.syncer._streams()
    project.batcher.size.max_bytes = 1
    faults, arrived = iter("xx.x"), list[int]()

    def intercept(body: bytes) -> bytes | None:
        if next(faults, ".") == "x":
            return answer("502 X", PAGE)
        arrived.extend(json.loads(unwrap(line).payload)["data"]["uptimeMs"] for line in body.split())
        return None

    with through(device, plane, intercept):
        device.sync()
    assert arrived[:2] == [1, 3]  # Event 3 is the probe for event 2.


def test_an_unwritable_outbox_skips_no_backlog_after_an_outage(plane: Plane, device: Device):
    """Its upload continues after the last event that arrived, so the newest event must not be the probe."""
    send(device, *range(1, 10))
    syncer, losses = device._workers.syncer, [b""] * 3
    [(project, _)] = syncer._streams()
    project.batcher.size.max_bytes = 1
    with through(device, plane, lambda _: losses.pop() if losses else None):
        syncer._send_unrecorded(OutboxFull("the disk is full"), 600, threading.Event())
    assert plane.retained("sensor").keys() >= {*range(4, 10)}


def test_the_message_names_the_first_of_several_oversized_events(plane: Plane, device: Device):
    device.send_all([Event("acme.note", {"text": "x" * 2_000})] * 4)
    with through(device, plane, refusing(2_000, answer("413 X", PAGE))) as sizes:
        for _ in range(2):
            sync_repeatedly(device, 1)
            [condition] = device.status().conditions
            assert condition.text.startswith("sending: event 1 of apollo is not acknowledged: a proxy refuses")
            assert f"the event has {sizes[-1]:,} bytes" in condition.text


def test_a_steady_flow_holds_up_nothing(plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch):
    """Each request finds a new event, so a round without a time limit would never end."""
    monkeypatch.setattr(sync, "ROUND_S", 0.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 0.0)
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device, requests = opened(tmp_path / "home"), list[bytes]()
    credential = read_identity(device._store).credential

    def produce(body: bytes) -> None:
        requests.append(body)
        if len(requests) == 1:
            send(device, 1, project="zeus")
            device._store.write("UPDATE device SET credential_renews_ms = 0")
        if len(requests) < 20:
            send(device, 1, project="apollo")

    send(device, 1, project="apollo")
    with through(device, plane, produce):
        assert device.sync().pending
        assert device.sync().pending
    assert plane.cursor("sensor", "zeus") == (1, 1)
    assert read_identity(device._store).credential != credential


def test_a_backlog_is_sent_whole_and_delays_neither_status_nor_report(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The first round ends during the second batch, when the device knows that the network works."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    monkeypatch.setattr(sync, "time", clock)
    monkeypatch.setattr(sender, "time", clock)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    device._home.conditions.report("sending", "unreachable", "the network was down")
    seen: list[tuple[bool, list[Any]]] = []

    def look(_body: bytes) -> None:
        seen.append((device.outbox.streams()[0].pending > 0, list(device.status().conditions)))

    def intercept(body: bytes) -> None:
        if body.startswith(b'{"payload"') and device.outbox.streams()[0].pending < 100:
            clock.now_s += sync.ROUND_S
            until(lambda: seen != [])
        elif b"outboxes" in body:
            look(body)

    with through(device, plane, intercept, b"POST"):
        report = device.sync(retry_for_s=0)
    assert (report.acknowledged, report.pending, seen[0]) == (100, 0, (True, []))


def test_a_backlog_passes_a_stuck_event_in_short_rounds(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sync, "ROUND_S", 0.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 0.0)
    send(device, 1, idempotency_key=LONG_KEY)
    device.send_all([Event("heartbeat", beat(number)) for number in range(2, 21)])
    with (
        through(device, plane, lambda body: answer("413 X", PAGE) if b"a2tra2tra2tr" in body else None),
        pytest.raises(Unreachable, match="event 1 of apollo"),
    ):
        device.sync(retry_for_s=0)
    assert device.outbox.streams()[0].pending == 1


def test_two_stuck_projects_block_no_third(plane: Plane, tmp_path: Path, opened: Opened):
    plane = plane.with_tenant("a1", "a2", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "a1", "a2", "zeus")
    device, refusal = opened(tmp_path / "home"), answer("503 X", problem("unavailable", retryable=True))
    send(device, 1, project="zeus")
    with through(device, plane, lambda _: refusal, b"GET /v1/projects/a"):
        for _ in range(2):
            with suppress(Unreachable):
                device.sync(retry_for_s=0)
    assert plane.cursor("sensor", "zeus") == (1, 1)


@pytest.mark.parametrize(
    ("call", "took_s"), [(b"GET /v1/device/kinds", 30), (b"POST /v1/device/credential", 60)], ids=["kinds", "renewal"]
)
def test_upkeep_that_timed_out_is_not_repeated_at_once(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, call: bytes, took_s: int
):
    device.send("acme.unknown", {})
    device.sync()
    device._store.write("UPDATE device SET credential_renews_ms = 0")
    clock = SimpleNamespace(monotonic=lambda: 1e9, time_ns=time.time_ns)
    for module in ("sender", "sync", "identity", "http"):
        monkeypatch.setattr(f"postseal.device.{module}.time", clock)

    def time_out(_body: bytes) -> bytes:
        clock.monotonic = lambda: 1e9 + took_s
        return b""

    with through(device, plane, time_out, call) as attempts:
        device.sync()
        device.sync()
    assert len(attempts) == 1


def test_a_failed_project_is_retried_after_a_short_round(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sync, "ROUND_S", 0.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 0.0)
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device, responses = opened(tmp_path / "home"), [b""]
    for project in ("apollo", "zeus"):
        send(device, 1, project=project)
    with through(device, plane, lambda _: responses.pop() if responses else None, b"GET /v1/projects/apollo"):
        assert device.sync(retry_for_s=600).acknowledged == 2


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


def test_a_blocked_project_is_reported_while_another_fails(service: Plane, tmp_path: Path, opened: Opened):
    plane = service.with_tenant("apollo", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device = opened(tmp_path / "home")
    for project in ("apollo", "zeus"):
        send(device, 1, project=project)
    plane.revoke_key(device.status().identity.keyid)

    def refuse_zeus(body: bytes) -> bytes | None:
        return answer("403 X", PAGE) if b"zeus" in unwrap(body).payload else None

    with through(device, plane, refuse_zeus), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert [condition.code for condition in device.status().conditions] == ["key_revoked", "not_the_service"]


@pytest.mark.parametrize("count", [1, 10], ids=["last event", "backlog"])
def test_an_outage_is_not_held_against_single_events(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, count: int
):
    """Regression: the first events stayed paused for ten minutes after the outage, and readers waited at the gap."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches, http):
        monkeypatch.setattr(module, "time", clock)
    monkeypatch.setattr(batches, "FIRST_BATCH_BYTES", 1)  # One event arrives before the outage.
    send(device, *range(1 + count))
    responses = itertools.chain([None], itertools.repeat(answer("502 X", PAGE)))
    with through(device, plane, lambda _: next(responses)):
        for _ in range(3):
            clock.now_s += 3_600
            with pytest.raises(Unreachable):
                device.sync(retry_for_s=0)
    clock.now_s += LONGEST_PAUSE_S if count == 1 else 0
    assert (device.sync(retry_for_s=0).acknowledged, device.status().conditions) == (count, [])


def test_an_event_that_keeps_failing_while_others_arrive_gets_long_pauses(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time_ns=time.time_ns)
    for module in (sync, sender, batches, http):
        monkeypatch.setattr(module, "time", clock)
    send(device, 1, idempotency_key=LONG_KEY)
    with through(device, plane, lambda body: answer("413 X", PAGE) if b"a2tra2tra2tr" in body else None) as sizes:
        for number in range(2, 8):
            clock.now_s += 3_600
            send(device, number)
            with pytest.raises(Unreachable):
                device.sync(retry_for_s=0)
        clock.now_s += 200
        sizes.clear()
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    assert sizes == []
