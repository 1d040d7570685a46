"""Stored events arrive once and in order, even when the service refuses some of them."""

import datetime as dt
from pathlib import Path
from typing import Any

import pytest
from plane import BOOT_ID, Opened, Plane, beat, require_once, send

from fleet import as_owner
from postseal.device import Device, Event, EventConflict, EventInvalid, OutboxFull, Sent, Unreachable
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response
from postseal.device.sending import outbox
from postseal.device.sending.batches import BATCH_EVENTS
from postseal.errors import Reason, Refused
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.kinds import NewKind, put_kind
from postseal.rules.sending import RefusalAction
from until import until

OWN_KIND = "acme.thing"
"""The service has no schema of it, and refuses it for good."""


def nested(depth: int) -> list[Any]:
    """Build a deeply nested list."""
    found: list[Any] = []
    for _ in range(depth):
        found = [found]
    return found


def test_events_arrive_with_the_ids_and_sequences_that_send_returned(plane: Plane, device: Device):
    wanted = [Event("heartbeat", beat(n)) for n in range(1, 2 * BATCH_EVENTS + 10)]
    sent = device.send_all(wanted)
    report = device.sync()
    assert (report.acknowledged, report.pending, report.blocked) == (len(wanted), 0, {})
    assert {n: payload["eventId"] for n, payload in plane.retained("sensor").items()} == {
        each.sequence: each.event_id for each in sent
    }
    assert device.sync().acknowledged == 0


def test_retries_send_identical_bytes_until_acknowledged(device: Device, monkeypatch: pytest.MonkeyPatch):
    bodies: list[bytes] = []
    post = HttpClient.send

    def lose(calls: HttpClient, path: str, body: bytes, media_type: str) -> Response:
        bodies.append(body)
        answer = post(calls, path, body, media_type)
        if len(bodies) < 4:
            raise Unreachable("lost")
        return answer

    monkeypatch.setattr(HttpClient, "send", lose)
    send(device, 1, 2)
    for _ in range(3):
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    assert device.sync().acknowledged == 2
    assert len(bodies) == 4
    assert len(set(bodies)) == 1


def test_repeated_idempotency_key_returns_the_original_event_or_conflicts(plane: Plane, device: Device):
    first = device.send("heartbeat", beat(1), idempotency_key="order-0001")
    again = Sent("apollo", first.sequence, first.event_id, again=True)
    assert device.send("heartbeat", beat(1), idempotency_key="order-0001") == again
    device.sync()
    assert device.send("heartbeat", beat(1), idempotency_key="order-0001") == again
    with pytest.raises(EventConflict, match="another event"):
        send(device, 2, idempotency_key="order-0001")
    device.sync()
    assert len(plane.retained("sensor")) == 1


INVALID: list[tuple[str, Any, dict[str, Any]]] = [
    ("heartbeat", {}, {}),
    ("heartbeat", beat(1) | {"more": 1}, {}),
    ("heartbeat", beat(1) | {"uptimeMs": 1.5}, {}),
    ("heartbeat", beat(1) | {"uptimeMs": dt.timedelta(1)}, {}),
    ("heartbeat", beat(1) | {"uptimeMs": 2**70}, {}),
    ("heartbeat", beat(1), {"idempotency_key": ""}),
    ("heartbeat", beat(1), {"idempotency_key": "order-\udcff01"}),
    ("heartbeat", beat(1), {"idempotency_key": 5**99}),
    ("heartbeat", beat(1), {"project": "zeus"}),
    ("acknowledgement", {"ackEventId": BOOT_ID, "verdict": "\ud800"}, {}),
    ("unheard-of", {}, {}),
    (OWN_KIND, {"kind": "pump"}, {}),
    (OWN_KIND, None, {}),
    (OWN_KIND, [1], {"idempotency_key": "order-1"}),
    (OWN_KIND, {"jobs": [{"log": None}]}, {}),
    (OWN_KIND, {"text": "x" * 262_144}, {}),
    (OWN_KIND, {"deep": nested(100_000)}, {}),
]


def test_invalid_event_is_refused_locally_and_uses_no_sequence(device: Device):
    for kind, data, options in INVALID:
        with pytest.raises(EventInvalid) as caught:  # The valid event is not stored either.
            device.send_all([Event("heartbeat", beat(7)), Event(kind, data, **options)])
        assert "`str`" not in str(caught.value)
        assert "regex" not in str(caught.value)
    assert device.send("heartbeat", beat(1)).sequence == 1


def test_events_from_a_generator_are_stored(device: Device):
    assert len(device.send_all(Event("heartbeat", beat(number)) for number in (1, 2))) == 2


def test_a_bad_event_blocks_no_other(plane: Plane, device: Device):
    """A permanently refused event is listed as rejected, and a heartbeat fills its sequence."""
    plane.operate(put_kind, NewKind(infer_schema([{"kind": OWN_KIND, "x": "text"}])))
    sent = send(device, 1)
    bad = device.send(OWN_KIND, {"x": 1}, idempotency_key="order-0001")
    sent |= send(device, 2) | {bad.event_id: 0}
    report = device.sync()
    assert (report.acknowledged, report.rejected, report.pending) == (3, 1, 0)
    [rejected] = device.outbox.entries("rejected")
    assert (rejected.reason, rejected.sequence, rejected.data) == ("payload_invalid", None, {"kind": OWN_KIND, "x": 1})
    assert rejected.detail == "$.data.x is invalid: expected string"
    assert device.status().rejected == 1
    require_once(plane, device, "sensor", sent)
    with pytest.raises(EventConflict, match="payload_invalid"):
        device.send(OWN_KIND, {"x": 1}, idempotency_key="order-0001")

    assert device.outbox.retry(rejected.number).sequence == 4
    assert device.sync().rejected == 1
    device.outbox.drop(rejected.number)
    assert device.status().rejected == 0
    assert plane.cursor("sensor") == (4, 4)


def test_rejected_event_is_found_without_scanning_pending_events(plane: Plane, device: Device):
    device.send(OWN_KIND, {"x": 1})
    device.sync()
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 1001)])
    steps: list[None] = []
    with device._store.reading() as database:
        database.set_progress_handler(lambda: steps.append(None), 1)
    [rejected] = device.outbox.entries("rejected")
    assert rejected.reason == "kind_unknown"
    assert 0 < len(steps) < 500


@pytest.mark.parametrize("where", [b'"kind"', b"controlplane/v1", b'"route"', b"apollo", b"sensor", b"{"])
def test_corrupted_event_is_rejected_and_blocks_no_others(plane: Plane, device: Device, where: bytes):
    """It can still be inspected."""
    send(device, 1, 2, 3)
    with device._store.transaction() as database:
        [payload] = database.execute("SELECT payload FROM events WHERE sequence = 2").fetchone()
        changed = payload.replace(where, where[:-1] + bytes([where[-1] ^ 1]), 1)
        database.execute("UPDATE events SET payload = ? WHERE sequence = 2", [changed])
    report = device.sync()
    assert (report.rejected, report.pending, report.blocked) == (1, 0, {})
    [rejected] = device.outbox.entries("rejected")
    device.outbox.drop(rejected.number)
    assert plane.numbers("sensor") == [1, 0, 3]


def test_send_fails_when_the_outbox_is_full(home: Path, opened: Opened):
    """Rejected events count towards the limit."""
    device = opened(home, max_pending=2)
    device.send(OWN_KIND, {"x": 1})
    send(device, 1)
    with pytest.raises(OutboxFull, match=r"apollo is full \(2 events\)"):
        send(device, 2)
    device.sync()
    send(device, 2)
    with pytest.raises(OutboxFull):
        send(device, 3)


def test_a_retired_device_stops(plane: Plane, device: Device):
    """The device reports the reason, keeps pending events and probes with one event at a time."""
    send(device, *range(1, 6))
    plane.retire("sensor")
    for _ in range(3):
        report = device.sync()
        assert (report.pending, report.blocked) == (5, {"apollo": "stream_retired"})
    refusals = "SELECT count(*) FROM audit_events WHERE (tenant, reason) = (%s, 'stream_retired')"
    until(lambda: plane.query(refusals) == [(5 + 1 + 1,)])


def test_blocked_stream_blocks_no_others(plane: Plane, tmp_path: Path, opened: Opened):
    plane = plane.with_tenant("apollo", "hermes", "zeus")
    plane.enrol(tmp_path / "home", "sensor", "apollo", "hermes", "zeus")
    device = opened(tmp_path / "home")
    with as_owner(plane.access) as owner:
        streams = "UPDATE streams SET {} WHERE (tenant, project) = (%s, %s)"
        owner.execute(streams.format("floor = 1100, contiguous = 1100, highest = 1100"), [plane.tenant, "apollo"])
        device.sync()
        # New events are now outside apollo's window, and hermes accepts nothing.
        owner.execute(streams.format("floor = 0, contiguous = 0, highest = 0"), [plane.tenant, "apollo"])
        owner.execute(streams.format("retired = true"), [plane.tenant, "hermes"])
    for project in ("apollo", "hermes", "zeus"):
        send(device, 1, 2, project=project)
    with pytest.raises(Unreachable, match="deferred"):
        device.sync(retry_for_s=0)
    assert len(plane.retained("sensor", "zeus")) == 2
    device.sync()  # the sync filled apollo's gaps
    assert plane.cursor("sensor", "apollo") == (1102, 1102)


def test_raised_floor_renumbers_pending_events_in_order(plane: Plane, device: Device):
    sent = send(device, 1, 2)
    device.sync()
    sent |= send(device, 3, 4, 5)
    plane.raise_floor("sensor", 4, force=True)
    sent |= send(device, 6)
    device.sync()
    assert device.status().streams[0].pending == 0
    kept = {n: payload["data"]["uptimeMs"] for n, payload in plane.retained("sensor").items()}
    assert kept == {1: 1, 2: 2, 5: 5, 6: 6, 7: 3, 8: 4}
    assert plane.cursor("sensor") == (8, 8)
    assert {payload["eventId"]: payload["data"]["uptimeMs"] for payload in plane.retained("sensor").values()} == sent


def test_device_resumes_above_a_floor_beyond_its_last_sequence(plane: Plane, device: Device):
    plane.raise_floor("sensor", 10, force=True)
    device.sync()
    assert device.send("heartbeat", beat(1)).sequence == 11
    plane.raise_floor("sensor", 2000, force=True)
    device.sync(retry_for_s=0)  # at once, and not number by number
    assert list(plane.retained("sensor")) == [2001]


def test_event_is_settled_only_once(device: Device):
    send(device, 1)
    [event] = device.outbox.load([*device.outbox.pending_sizes("apollo", 1)])
    assert device.outbox.settle([(event, None)], 0) == [None]
    assert device.outbox.settle([(event, Refused(Reason.PAYLOAD_INVALID))], 0) == [RefusalAction.WAIT]
    assert [(stream.pending, stream.rejected) for stream in device.outbox.streams()] == [(0, 0)]


def test_acknowledged_events_are_pruned_by_count_and_age(
    home: Path, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(outbox, "RETAINED_EVENTS", 10)
    monkeypatch.setattr(outbox, "CHUNK_ROWS", 7)
    send(device, *range(1, 41))
    device.sync()
    assert [entry.sequence for entry in device.outbox.entries("acknowledged")] == list(range(31, 41))
    monkeypatch.setattr(outbox, "RETENTION_S", -3600)
    opened(home).sync()  # An idle stream is pruned after it was compared with the service's.
    assert device.outbox.entries("acknowledged") == []
    assert [(stream.pending, stream.rejected) for stream in device.outbox.streams()] == [(0, 0)]


def test_listing_an_unknown_state_fails(device: Device):
    """The state becomes part of the SQL text."""
    with pytest.raises(ValueError, match="state must be"):
        device.outbox.entries("x' OR ''='")  # pyright: ignore[reportArgumentType]
