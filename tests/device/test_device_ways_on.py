"""A request that keeps failing stops no other work, and the status shows it."""

import errno
import gzip
import json
import socket
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import pytest
from hostile import answer, between, forward, listening
from plane import PROJECT, Plane, send, set_url

from fleet import issue
from postseal.consumer import Feed
from postseal.device import Device, Unreachable, identity, report
from postseal.device.identity import read_identity
from postseal.device.network import http, responses
from postseal.device.sending import sender, sync
from postseal.wire.envelope import unwrap
from until import until

FORBIDDEN = answer("403 Forbidden", b"<html>")


@contextmanager
def firewall(plane: Plane, device: Device, refuses: Callable[[bytes], bool]) -> Generator[str]:
    with listening(between(plane.url, lambda request: FORBIDDEN if refuses(request) else None)) as port:
        set_url(device, url := f"http://127.0.0.1:{port}")
        yield url


def codes(device: Device) -> list[str]:
    return [condition.code for condition in device.status().conditions]


def body(request: bytes) -> bytes:
    return request.partition(b"\r\n\r\n")[2]


@pytest.mark.parametrize(
    ("hours", "is_down", "shift_s", "numbers"),
    [
        pytest.param([1, 1], False, 0, [0, 2], id="old"),
        pytest.param([1, 1], False, -86_400, [0, 2], id="old with a slow clock"),
        pytest.param([0], False, -86_400, [2], id="new with a slow clock"),
        pytest.param([1, 1], True, 0, [2], id="outage"),
        pytest.param([-9_000, 1], False, 0, [2], id="new after a fast clock"),
        pytest.param([-9_000, 1, 1], False, 0, [0, 2], id="old after a fast clock"),
    ],
)
def test_an_event_that_never_gets_through_holds_back_others_for_an_hour(
    plane: Plane,
    device: Device,
    monkeypatch: pytest.MonkeyPatch,
    *,
    hours: list[int],
    is_down: bool,
    numbers: list[int],
    shift_s: int,
):
    monkeypatch.setattr(sender, "MIN_LOSSES", 2)
    monkeypatch.setattr(sender, "MAX_CONTROLS", 2)
    has_failed, now, now_ns = False, time.time, time.time_ns
    clock = SimpleNamespace(
        monotonic=time.monotonic, time=lambda: now() + shift_s, time_ns=lambda: now_ns() + shift_s * 10**9
    )
    for module in ("sending.sender", "sending.outbox", "identity"):
        monkeypatch.setattr(f"postseal.device.{module}.time", clock)

    def refuses(request: bytes) -> bool:
        lines = body(request).splitlines() if b"/envelopes" in request else []
        return (has_failed and bool(lines)) or any(b'"uptimeMs":1}' in unwrap(line).payload for line in lines)

    send(device, 1, 2)
    with firewall(plane, device, refuses):
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
        has_failed = is_down
        for passed in [0, *hours, *[0] * sender.MIN_LOSSES]:
            device._store.write("UPDATE events SET ended_ms = ended_ms - ?", passed * 3_600_000)
            for pause in device._workers.syncer._senders[PROJECT].batcher.paused.values():
                pause.until_s = 0
            with suppress(Unreachable):
                device.sync(retry_for_s=0)
    assert plane.numbers("sensor") == numbers
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("rejected")] == [1] * numbers.count(0)


@pytest.mark.usefixtures("unordered", "shared_claim")
@pytest.mark.usefixtures("late_results")
def test_a_settlement_that_never_gets_through_holds_back_no_others(plane: Plane, device: Device):
    def refuses(request: bytes) -> bool:
        items = json.loads(body(request))["items"] if b"/settle" in request else []
        return any(item["sequence"] == item["attempt"] == 1 for item in items)

    plane.deliver("sensor", 3)
    with firewall(plane, device, refuses):
        for _ in range(2):  # The second claim is empty, which must not clear the condition.
            with pytest.raises(Unreachable):
                device.receive(lambda _: None)
            [condition] = device.status().conditions
        assert "cannot be settled" in condition.text
        assert plane.states("sensor") == ["pending", "delivered", "delivered"]
        unconfirmed = device._workers.receiver._settlements.unconfirmed
        unconfirmed[PROJECT] = [(0, settlement) for _, settlement in unconfirmed[PROJECT]]
        plane.make_due()
        assert device.receive(lambda _: None).duplicates == 1
    assert (plane.states("sensor"), device.status().conditions) == (["delivered"] * 3, [])


def test_a_failure_is_shown_before_a_long_round_ends(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sync, "ROUND_S", 0.0)
    monkeypatch.setattr(sender, "LATER_EVENTS_S", 0.0)
    shown: list[list[str]] = []

    def refuses(request: bytes) -> bool:
        if is_batch := b"/envelopes" in request:
            until(lambda: len(shown) != 1 or codes(device) != [])
            shown.append(codes(device))
        return is_batch and len(shown) == 1

    send(device, 1, 2)
    with firewall(plane, device, refuses):
        assert device.sync().acknowledged == 2
    assert shown[1] == ["not_the_service"]
    assert codes(device) == []


@pytest.mark.parametrize(
    ("path", "code", "slow_s", "is_repeated"),
    [
        ("report", "report_failed", 600, True),
        ("report", "report_failed", 0, False),
        ("credential", "not_the_service", 600, True),  # A renewal always pauses for RENEWAL_RETRY_S.
    ],
)
def test_failing_upkeep_is_shown_and_pauses_if_it_is_slow(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, path: str, code: str, slow_s: int, is_repeated: bool
):
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 0.0)
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    monkeypatch.setattr(http, "SLOW_UPKEEP_S", slow_s)
    monkeypatch.setattr(http, "UPKEEP_PAUSE_RATIO", 1e12)
    monkeypatch.setattr(http, "UPKEEP_PAUSE_S", 1e6)
    device._store.write("UPDATE device SET credential_renews_ms = 0")
    refused: list[bytes] = []

    def refuses(request: bytes) -> bool:
        if is_upkeep := f"/v1/device/{path}".encode() in request:
            refused.append(request)
        return is_upkeep

    with firewall(plane, device, refuses):
        for number in (1, 2):
            send(device, number)
            assert device.sync().acknowledged == 1
    assert (len(refused) > 1, codes(device)) == (is_repeated, [code])
    set_url(device, plane.url)
    device.sync()
    assert codes(device) == ([] if is_repeated else [code])


@pytest.mark.parametrize(("failures", "pause_s"), [(0, 10), (1, 10), (2, 60)])
def test_a_long_request_for_the_kinds_delays_the_next_by_at_most_a_minute(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, failures: int, pause_s: int
):
    """The pause was ten times the request's duration, also after a success or a suspension."""
    device.send("acme.unknown", {})
    device.sync()
    clock, requests = SimpleNamespace(now_s=time.monotonic() + 60), list[bytes]()
    for module in (sync, sender, http):
        monkeypatch.setattr(module, "time", SimpleNamespace(**vars(time) | {"monotonic": lambda: clock.now_s}))

    def takes_a_day(request: bytes) -> bool:
        requests.append(request)
        clock.now_s += 86_400
        return len(requests) <= failures

    def count_requests(after_s: int) -> int:
        clock.now_s += after_s
        with suppress(Unreachable):
            device._workers.syncer.retry_known_kinds(device._workers.upkeep.http, threading.Event())
        return len(requests)

    with firewall(plane, device, takes_a_day):
        count = max(count_requests(11) for _ in range(failures or 1))
        assert (count_requests(pause_s - 1), count_requests(2)) == (count, count + 1)
    assert codes(device) == ["events_rejected"]


def test_a_feed_reads_on_while_its_cursor_cannot_be_saved(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.consumer.feed.CLOSE_RETRY_S", 0.0)
    send(device, 1, 2, 3)
    device.sync()
    secret = issue(plane.access, plane.tenant, None, [PROJECT], "consumer").reveal()
    with (
        firewall(plane, device, lambda request: b"/ack " in request) as url,
        Feed(url, secret, project=PROJECT, subscription="log", follow=False, retry_for_s=1) as feed,
    ):
        assert len([feed.ack(event) for event in feed]) == 3
        assert "the cursor is not saved yet" in caplog.text


def test_a_date_beyond_the_credentials_expiry_causes_no_renewal(device: Device, monkeypatch: pytest.MonkeyPatch):
    before = read_identity(device._store)
    monkeypatch.setattr(responses, "_date_ms", lambda _: before.credential_expires_ms + 10**10)
    send(device, 1)
    device.sync()
    assert (read_identity(device._store).credential, codes(device)) == (before.credential, [])


@pytest.mark.parametrize(
    ("owner", "name", "error", "advice"),
    [
        (threading.Timer, "start", RuntimeError("can't start new thread"), "ulimit -u"),
        (threading.Timer, "start", RuntimeError("can't create new thread at interpreter shutdown"), "main thread"),
        (socket, "create_connection", OSError(errno.EMFILE, "Too many open files"), "ulimit -n"),
    ],
)
def test_an_exhausted_limit_is_named(device: Device, owner: object, name: str, error: Exception, advice: str):
    def fail(*_: Any) -> None:
        raise error

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(owner, name, fail)
        with pytest.raises(Unreachable, match=advice):
            device.sync(retry_for_s=0)
    [condition] = device.status().conditions
    assert advice in condition.advice


def test_a_failed_routine_check_of_the_stream_stops_no_events(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    device.sync()
    monkeypatch.setattr(sync, "RECONCILE_INTERVAL_S", 0.0)
    send(device, 1)
    with firewall(plane, device, lambda request: b"/streams/" in request):
        assert device.sync(retry_for_s=0).acknowledged == 1


def test_an_outage_is_shown_once(plane: Plane, device: Device):
    refused = b"/report"
    with firewall(plane, device, lambda request: refused in request):
        device.sync()
        refused = b"/v1/"
        send(device, 1)
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    assert codes(device) == ["not_the_service"]


@contextmanager
def proxy(plane: Plane, device: Device, respond: Callable[[bytes], bytes]) -> Generator[None]:
    with listening(between(plane.url, respond)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield


def compress(response: bytes, padding: int = 0) -> bytes:
    head, content = response.partition(b"\r\n\r\n")[0], gzip.compress(body(response) + b" " * padding)
    fields = [line for line in head.split(b"\r\n") if not line.startswith(b"content-length")]
    return b"\r\n".join([*fields, b"Content-Encoding: gzip", b"Content-Length: %d" % len(content), b"", content])


@pytest.mark.parametrize("header", [b"Signature", b"Content-Type"])
def test_a_proxy_that_strips_a_header_is_suspected(plane: Plane, device: Device, header: bytes):
    with (
        proxy(plane, device, lambda request: forward(plane.url, request.replace(b"\n" + header, b"\nX-" + header))),
        pytest.raises(Unreachable, match=f"proxy.*{header.decode()}"),
    ):
        device.receive(print)


def test_a_proxy_that_compresses_responses_stops_nothing(plane: Plane, device: Device):
    send(device, 1)
    plane.deliver("sensor")
    with proxy(plane, device, lambda request: compress(forward(plane.url, request))):
        assert device.sync(retry_for_s=0).acknowledged == 1
        assert device.receive(print).handled == 1


def test_a_compressed_response_has_the_same_size_limit(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the consumer's higher limit did not apply."""
    with proxy(plane, device, lambda request: compress(forward(plane.url, request), responses.MAX_RESPONSE_BYTES)):
        with pytest.raises(Unreachable, match="not from the service"):
            device.sync(retry_for_s=0)
        monkeypatch.setattr(http.HttpClient, "max_response_bytes", 2 * responses.MAX_RESPONSE_BYTES)
        device.sync(retry_for_s=0)


@pytest.mark.parametrize("ignores_query", [False, True])
def test_a_cached_stream_is_not_taken_for_lost_events(plane: Plane, device: Device, ignores_query: bool):
    """The cache ignores `Cache-Control`."""
    cache: dict[bytes, bytes] = {}

    def respond(request: bytes) -> bytes:
        method, target, _ = request.split(b" ", 2)
        response = forward(plane.url, request)
        key = target.partition(b"?")[0] if ignores_query else target
        return cache.setdefault(key, response) if method == b"GET" else response

    send(device, 1, 2)
    with proxy(plane, device, respond):
        device.sync()
        device._store.write("DELETE FROM events")
        device._workers.syncer._senders[PROJECT].request_reconcile()
        if ignores_query:
            with pytest.raises(Unreachable, match="caching proxy"):
                device.sync(retry_for_s=0)
        else:
            assert device.sync(retry_for_s=0).filled == 0


def test_a_proxy_that_repeats_every_request_stops_no_commands(plane: Plane, device: Device):
    plane.deliver("sensor", 2)
    with proxy(plane, device, lambda request: forward(plane.url, request) and forward(plane.url, request)):
        assert device.receive(print).handled == 2
    assert plane.query("SELECT state, attempt FROM settlements WHERE tenant = %s") == [("delivered", 1)] * 2
    assert codes(device) == []
