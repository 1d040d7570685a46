"""A stuck event or project blocks no other events."""

import base64
import itertools
import json
import re
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import answer, between, forward, listening, problem
from intercepting import BATCH, PAGE, refusing, sync_repeatedly, through
from plane import WINDOW, Opened, Plane, beat, send, set_url, set_window

from postseal.device import Device, Event, Unreachable
from postseal.device.identity import read_identity
from postseal.device.network import http
from postseal.device.network.responses import LONGEST_PAUSE_S
from postseal.device.sending import batches, sender, sync
from postseal.errors import OutboxFull
from postseal.registry import kinds
from postseal.registry.kind_schemas import infer_schema
from postseal.wire.envelope import unwrap
from until import until

LONG_KEY = "k" * 128
"""Makes an event larger than the others."""


def test_stuck_event_blocks_no_others(plane: Plane, device: Device):
    """The event is reported with a remedy, and is sent once it can get through."""
    for number in range(1, 30):
        send(device, number, idempotency_key=LONG_KEY if number == 3 else None)
    small, large = (device.outbox.pending_sizes("apollo", 3)[number] for number in (1, 3))
    with through(device, plane, refusing((small + large) // 2, answer("413 X", PAGE))):
        with pytest.raises(Unreachable, match="sequence 3 of apollo is not acknowledged: a proxy refuses"):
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


@pytest.mark.usefixtures("small_window")
def test_stuck_event_is_rejected_once_its_gap_blocks_the_stream(plane: Plane, device: Device):
    """An operator can resend it."""
    send(device, 1, idempotency_key=LONG_KEY)
    device.send_all([Event("heartbeat", beat(number)) for number in range(2, WINDOW + 10)])
    with through(device, plane, lambda body: answer("413 X", PAGE) if b"a2tra2tra2tr" in body else None):
        device.sync()
    assert plane.cursor("sensor") == (WINDOW + 9,) * 2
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
@pytest.mark.usefixtures("small_window")
def test_a_short_fault_rejects_nothing_although_the_window_is_full(
    plane: Plane, device: Device, response: bytes, cause: str
):
    """Regression: a gateway's disk was full for seconds, and large events were rejected."""
    device.send_all([Event("acme.note", {"text": "x" * 20_000}), *[Event("heartbeat", beat(1))] * (WINDOW + 6)])
    with through(device, plane, lambda body: response if b"eHh4eHh4eHh4" in body else None):
        with pytest.raises(Unreachable, match=f"sequence 1 of apollo is not acknowledged: .*{cause}"):
            device.sync(retry_for_s=0)
        assert plane.cursor("sensor") == (0, WINDOW)
        assert re.search(cause, str(device.status().conditions))
    device.sync()
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["kind_unknown"]


@pytest.mark.parametrize("later", [2, WINDOW + 6], ids=["few events", "full window"])
@pytest.mark.usefixtures("small_window")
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


@pytest.mark.usefixtures("small_window")
def test_the_events_that_keep_the_window_full_take_turns_with_one_upload_per_attempt(plane: Plane, device: Device):
    """Regression: more uploads were costly on a metered link. Retrying only the first event cost an hour for each."""
    device.send_all([Event("acme.note", {"text": "x" * 20_000}), *[Event("heartbeat", beat(1))] * 10] * 2)
    device.send_all([Event("heartbeat", beat(1))] * (WINDOW - 14))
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

    with damaging(device, plane, damage_first), pytest.raises(Unreachable, match="sequence 1 of apollo"):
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
    set_window(monkeypatch, window)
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


def test_an_unwritable_outbox_leaves_no_gap_after_a_probe(plane: Plane, device: Device):
    """The smallest event is the probe. Here it is the newest, and the upload used to continue after it."""
    send(device, *range(1000, 1008), 1)
    syncer, losses = device._workers.syncer, [b""]
    [(project, _)] = syncer._streams()
    project.batcher.size.max_bytes = 1
    with through(device, plane, lambda _: losses.pop() if losses else None):
        error = syncer._send_unrecorded(OutboxFull("the disk is full"), 600, threading.Event())
    assert plane.cursor("sensor") == (9, 9)
    assert error.problem == "the service received 9 events, but they stay pending here: the disk is full"


@pytest.mark.usefixtures("small_window")
@pytest.mark.parametrize("last", [2, 2 * WINDOW], ids=["short backlog", "full window"])
def test_an_unwritable_outbox_resends_an_event_whose_kind_was_added(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, last: int
):
    device.send("acme.later", {"text": "x"})
    send(device, *range(2, last + 1))
    syncer = device._workers.syncer
    upload = partial(syncer._send_unrecorded, OutboxFull("the disk is full"), 0, threading.Event())
    monkeypatch.setattr(sender.Backoff, "pause_s", lambda *_: 0.0)
    assert "Readers get no later events" in upload().problem
    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.later", "text": "x"}])))
    assert "Readers" not in upload().problem
    assert plane.cursor("sensor") == (last, last)
    assert device.status().conditions == []


@pytest.mark.parametrize(("cause", "advice"), [("kind", "add the event's kind"), ("proxy", "Raise its limit")])
def test_the_advice_for_an_open_gap_names_its_own_cause(plane: Plane, device: Device, cause: str, advice: str):
    """Regression: it named only the disk, although the gap can close while the outbox stays unwritable."""
    device.send_all([Event("acme.later", {"text": "x" * 20_000}), Event("heartbeat", beat(2))])
    with through(device, plane, refusing(20_000 if cause == "proxy" else 100_000, answer("413 X", PAGE))):
        error = device._workers.syncer._send_unrecorded(OutboxFull("it is full", "Free it."), 0, threading.Event())
    [gap] = [each for each in device.status().conditions if each.code == "gap_open"]
    assert [(each.advice.count(advice), each.advice.count("Free it.")) for each in (gap, error)] == [(1, 1)] * 2


def test_an_unwritable_outbox_closes_a_gap_before_a_permanent_one(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.strict", "text": 1}])))
    device.send_all([Event("acme.later", {"text": "x"}), Event("acme.strict", {"text": "x"})])
    send(device, 3)
    upload = partial(device._workers.syncer._send_unrecorded, OutboxFull("the disk is full"), 0, threading.Event())
    monkeypatch.setattr(sender.Backoff, "pause_s", lambda *_: 0.0)
    assert "refused sequence 1 (kind_unknown)" in upload().problem
    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.later", "text": "x"}])))
    assert "refused sequence 2 (payload_invalid)" in upload().problem
    assert plane.cursor("sensor") == (1, 3)


@pytest.mark.usefixtures("small_window")
def test_an_unwritable_outbox_repeats_no_whole_batch_beyond_the_window(plane: Plane, device: Device):
    device.send("acme.later", {"text": "x"})
    send(device, *range(2, 3 * WINDOW))
    lines: list[int] = []
    with through(device, plane, lambda body: lines.append(body.count(b"payloadType"))):
        for _ in range(3):
            lines.clear()
            device._workers.syncer._send_unrecorded(OutboxFull("the disk is full"), 0, threading.Event())
    assert set(lines) == {1}


def test_a_full_disk_does_not_repeat_a_whole_batch_in_each_sync(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    send(device, *range(1, 21))
    monkeypatch.setattr(device.outbox, "settle", Mock(side_effect=OutboxFull("the disk is full")))
    lines: list[int] = []
    with through(device, plane, lambda body: lines.append(body.count(b"payloadType"))):
        for _ in range(3):
            with pytest.raises(OutboxFull):
                device.sync()
    assert lines == [20, 20, 1, 1]


def test_the_message_names_the_first_of_several_oversized_events(plane: Plane, device: Device):
    device.send_all([Event("acme.note", {"text": "x" * 2_000})] * 4)
    with through(device, plane, refusing(2_000, answer("413 X", PAGE))) as sizes:
        for _ in range(2):
            sync_repeatedly(device, 1)
            [condition] = device.status().conditions
            assert condition.text.startswith("sending: sequence 1 of apollo is not acknowledged: a proxy refuses")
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
        pytest.raises(Unreachable, match="sequence 1 of apollo"),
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
    for module in ("sending.sender", "sending.sync", "identity", "network.http"):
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
