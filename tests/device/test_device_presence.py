"""What an operator sees of real devices: statuses, reports and rejected events."""

import json
import os
import shutil
import threading
import time
from base64 import b64encode
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import between, forward, listening
from plane import PROJECT, Opened, Plane, running_plane, send, set_url

from postseal.database.pool import Database, Part
from postseal.delivery.commands import OneCommand, show_command
from postseal.delivery.deliveries import TenantDelivery, show_delivery
from postseal.delivery.enqueue import outbox_of
from postseal.device import Device, Reject, background, report
from postseal.errors import AdminError, DeviceError, Unreachable
from postseal.fleet import alert_rules, health, rejected_events
from postseal.fleet.health import DeviceQuery, DeviceStatus, NewSilence, list_devices, set_silence, show_device
from postseal.fleet.rejected_events import (
    AllEventsToRetry,
    EventsToRetry,
    RejectedEventQuery,
    list_rejected_events,
    retry_all_rejected_events,
    retry_rejected_events,
)
from postseal.registry import kinds, presence
from postseal.registry.devices import DeviceName
from postseal.registry.fields import Request
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.operation import AnyOperation, Operator
from postseal.settings import Settings
from postseal.wire.envelope import PAYLOAD_TYPE
from postseal.wire.payload import describe_reserved
from postseal.wire.report import REPORT_PATH
from until import WAIT_LIMIT_S, until

SENSOR = DeviceName("sensor")
OUTBOX = {"project": PROJECT, "waiting": 3, "oldestAgeS": 60, "rejected": 1}
EVENT = {"number": 1, "project": PROJECT, "kind": "a.b", "reason": "payload_invalid", "detail": ""}
REPORT = {"clientVersion": "1.0", "instance": "a", "outboxes": [OUTBOX], "rejectedEvents": [EVENT]}

pytestmark = pytest.mark.usefixtures("report_every_sync")


def shown(plane: Plane) -> health.Device:
    return plane.operate(show_device, SENSOR)


def having(plane: Plane, status: str) -> list[str]:
    return [each.device for each in plane.operate(list_devices, DeviceQuery(status=DeviceStatus(status))).items]


def refuse(_command: object) -> None:
    raise Reject("busy")


def test_each_filter_finds_its_devices(plane: Plane, opened: Opened, tmp_path: Path):
    for name in ("copied", "expiring", "fine", "gone", "invalid", "keyless", "locked", "quiet", "stubborn"):
        plane.enrol(tmp_path / name, name)
    shutil.copytree(tmp_path / "copied", tmp_path / "copy")
    for name in ("fine", "copied", "copy"):
        send(device := opened(tmp_path / name), 1)
        device.sync()
    (device := opened(tmp_path / "invalid")).send("acme.unknown", {})
    device.sync()
    plane.deliver("stubborn")
    opened(tmp_path / "stubborn").receive(refuse)
    plane.retire("gone")
    plane.query("UPDATE keys SET state = 'revoked' WHERE tenant = %s AND device = 'keyless'")
    plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s AND device IN ('locked', 'gone')")
    plane.query("""
        UPDATE credentials SET created_at = now() - interval '80 days', expires_at = now() + interval '10 days'
        WHERE tenant = %s AND device = 'expiring'""")
    # Backdating the quiet device would race with the service, which may still write its last request.
    plane.query("UPDATE presence SET last_seen_at = now() + interval '1 hour' WHERE tenant = %s AND device <> 'quiet'")
    plane.query("UPDATE projects SET max_silence = '1 microsecond' WHERE tenant = %s")

    expected = {
        "retired": ["gone"],
        "cloned": ["copied"],
        "blocked": ["copied", "keyless", "locked"],
        "silent": ["quiet"],
        "refusing": ["invalid", "stubborn"],
        "expiring": ["expiring"],
        "online": ["copied", "expiring", "fine", "invalid", "keyless", "locked", "stubborn"],
    }
    assert {status: having(plane, status) for status in expected} == expected
    listed = plane.operate(list_devices, DeviceQuery()).items
    assert {status: [each.device for each in listed if status in each.statuses] for status in expected} == expected
    assert (listed[0].status, listed[-1].failed_commands) == ("cloned", 1)
    page = plane.operate(list_devices, DeviceQuery(status=DeviceStatus.BLOCKED, after="copied", limit=1))
    assert ([each.device for each in page.items], page.next) == (["keyless"], "keyless")
    for minutes in (None, 600):
        plane.operate(set_silence, NewSilence(PROJECT, minutes))
        assert having(plane, "silent") == []


def test_a_credential_cannot_report_for_a_project_that_the_device_joined_later(
    service: Plane, opened: Opened, tmp_path: Path
):
    plane = service.with_tenant(PROJECT, "zeus")
    plane.enrol(tmp_path / "old", "sensor")
    plane.enrol(tmp_path / "new", "sensor", PROJECT, "zeus", adds_key=True)
    opened(tmp_path / "new").sync()
    forged = REPORT | {"outboxes": [OUTBOX, OUTBOX | {"project": "zeus"}]}
    for document in (forged, REPORT):
        assert opened(tmp_path / "old")._workers.down.post(REPORT_PATH, document).reason == ""
        waiting = plane.query("SELECT project, waiting FROM presence WHERE tenant = %s ORDER BY 1")
        assert waiting == [(PROJECT, 3), ("zeus", 0)]


def test_a_sync_reports_the_outbox(plane: Plane, device: Device):
    assert shown(plane).reported_at_ms is None
    device.send("acme.unknown", {"secret": "hunter2"})
    device.sync()
    plane.deliver("sensor", 2)
    plane.query("UPDATE streams SET highest = contiguous + 4, above = '\\x0a' WHERE tenant = %s")
    seen = shown(plane)
    assert (seen.waiting_events, seen.rejected_events, seen.pending_commands, seen.gaps) == (0, 1, 2, 2)
    assert seen.client_version not in (None, "unknown")
    assert seen.disk_free_bytes
    assert [each.kind for each in plane.operate(list_rejected_events, RejectedEventQuery(SENSOR.device)).items] == [
        "acme.unknown"
    ]
    assert "hunter2" not in str(plane.query("SELECT * FROM presence WHERE tenant = %s"))


def retry(plane: Plane, number: int | None = None) -> None:
    send_with(plane, retry_rejected_events, EventsToRetry("sensor", PROJECT, number))


def send_with(plane: Plane, operation: AnyOperation, request: Request) -> tuple[Any, set[str]]:
    async def run(operator: Operator, request: Request) -> tuple[Any, set[str]]:
        operator.settings = Settings(signing_keys_dir=str(plane.signing))
        async with Database(plane.access.of(Part.DELIVERY), prepare=False) as delivery:
            operator.outbox = outbox_of(operator.settings, delivery)
            return await operation(operator, request), operator.warnings

    return plane.operate(run, request)


@pytest.mark.parametrize("max_bytes", [1 << 20, 0], ids=["in batches", "one for each transaction"])
def test_one_call_retries_the_rejected_events_of_all_devices(
    plane: Plane, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_bytes: int
):
    monkeypatch.setattr(rejected_events, "MAX_ENQUEUED", 2)
    monkeypatch.setattr("postseal.delivery.enqueue.MAX_SIGNED_BYTES", max_bytes)
    for name in ("a", "b", "full", "healthy", "retired"):
        plane.enrol(tmp_path / name, name)
        if name != "healthy":
            opened(tmp_path / name).send("acme.unknown", {})
        opened(tmp_path / name).sync()
    plane.query("UPDATE devices SET retired_at = now() WHERE tenant = %s AND device = 'retired'")
    plane.query("UPDATE destinations SET max_pending = 1 WHERE tenant = %s AND destination = 'full'")
    plane.deliver("full", 1)

    result, warnings = send_with(plane, retry_all_rejected_events, AllEventsToRetry())
    assert (result.sent, result.refused) == (2, 1)
    assert [each.partition(":")[0] for each in warnings] == ["full in apollo got no command"]
    commanded = "SELECT destination FROM destinations WHERE tenant = %s AND highest = 1 ORDER BY 1"
    assert plane.query(commanded) == [("a",), ("b",), ("full",)]
    keys = plane.query("SELECT idempotency_key FROM deliveries WHERE tenant = %s")
    assert sum(bool(describe_reserved("acme.note", key)) for (key,) in keys) == 2, "a sender cannot imitate them"
    assert opened(tmp_path / "b").receive(refuse).handled == 1


@pytest.mark.usefixtures("device")
def test_retry_does_not_go_to_a_push_destination_with_the_devices_name(plane: Plane):
    plane.query("UPDATE destinations SET mode = 'push', url = 'https://example.com' WHERE tenant = %s")
    with pytest.raises(AdminError, match="push destination"):
        retry(plane)


@pytest.mark.parametrize("has_handler", [False, True])
def test_an_operator_retries_rejected_events(plane: Plane, device: Device, *, has_handler: bool):
    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.note", "text": 1}])))
    for text in "abc":
        device.send("acme.note", {"text": text})
    device.sync()
    _, second, _ = plane.operate(list_rejected_events, RejectedEventQuery(SENSOR.device, "apollo")).items
    assert (second.reason, second.detail[:11]) == ("payload_invalid", "$.data.text")

    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.note", "text": "a"}])))
    with running_plane(plane.access, plane.signing.parent) as fresh:  # This process has not cached the old schema.
        set_url(device, fresh.url)
        for number, left in ((second.number, 2), (None, 0)):
            retry(plane, number)
            _ = device.receive(refuse) if has_handler else device.sync()
            assert shown(plane).rejected_events == left
    data = [payload["data"] for payload in plane.retained("sensor").values()]
    assert [each["text"] for each in data if each["kind"] == "acme.note"] == ["b", "a", "c"]
    assert [each["value"] for each in data if "value" in each] == [{"retried": 1}, {"retried": 2}]


def test_one_sync_runs_every_retry_even_if_some_change_nothing(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the sync reported `pending 0`, although a later retry had queued an event."""
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 3_600.0)
    for _ in range(4):
        retry(plane)
    assert device.sync().pending == device.status().streams[0].pending == 0
    assert plane.states("sensor") == ["delivered"] * 4


def test_a_sync_keeps_waiting_for_slow_retries(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: after one slow upkeep, the sync returned while the next one was still queueing events."""
    clock, receive = SimpleNamespace(monotonic=lambda: 0.0), device._workers._built_ins.receive_built_in

    def receive_slowly(*arguments: Any) -> bool:
        has_handled, ended_s = receive(*arguments), clock.monotonic() + 10
        clock.monotonic = lambda: ended_s
        return has_handled

    monkeypatch.setattr(device._workers._built_ins, "receive_built_in", receive_slowly)
    monkeypatch.setattr("postseal.device.workers.time", clock)
    monkeypatch.setattr("postseal.device.workers.MAX_BUILT_INS", 1)
    for _ in range(3):
        retry(plane)
    pending = device.sync().pending
    assert not device._workers.upkeep.is_running
    assert (pending, plane.states("sensor")) == (device.status().streams[0].pending, ["delivered"] * 3)


def test_a_sync_sends_what_an_unfinished_upkeep_has_queued(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the sync reported `pending 0` after its wait for the upkeep, although a retry had queued events."""
    workers, is_slow, may_end = device._workers, threading.Event(), threading.Event()
    receive = workers._built_ins.receive_built_in

    def hang_at_second(*arguments: Any) -> bool:
        if "delivered" in plane.states("sensor"):
            is_slow.set()
            return not may_end.wait(600)
        return receive(*arguments)

    monkeypatch.setattr(workers._built_ins, "receive_built_in", hang_at_second)
    monkeypatch.setattr(workers.upkeep, "wait", lambda: workers.upkeep.thread and is_slow.wait(WAIT_LIMIT_S))
    for _ in range(2):
        retry(plane)
    try:
        assert device.sync().pending == device.status().streams[0].pending == 0
    finally:
        may_end.set()
        until(lambda: not workers.upkeep.is_running)


def test_a_sync_counts_the_events_that_its_last_upkeep_has_queued(device: Device, monkeypatch: pytest.MonkeyPatch):
    sync = device._workers.sync

    def find_work(*arguments: Any, **options: Any) -> object:
        result = sync(*arguments, **options)
        send(device, 1)
        device._workers.upkeep.has_found_work = True
        return result

    monkeypatch.setattr(device._workers, "sync", find_work)
    assert device.sync().pending == 1


def test_a_sync_does_not_download_the_applications_commands(plane: Plane, opened: Opened, tmp_path: Path):
    plane = plane.with_tenant(PROJECT, "zeus")
    plane.enrol(tmp_path / "two", "sensor", PROJECT, "zeus")
    for _ in range(3):
        retry(plane)
    for project in (PROJECT, "zeus"):
        plane.deliver("sensor", project=project)
    device, responses = opened(tmp_path / "two"), list[bytes]()

    def record(request: bytes) -> bytes:
        responses.append(response := forward(plane.url, request))
        return response

    with listening(between(plane.url, record)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.sync()
    assert b"".join(responses).count(b'"envelope"') == plane.states("sensor").count("delivered") == 3


def test_only_new_problems_are_reported_early(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 1e6)
    device.sync()
    first_ms = shown(plane).reported_at_ms
    send(device, 1)
    device.sync()
    assert shown(plane).reported_at_ms == first_ms
    device.send("acme.unknown", {})
    device.sync()
    assert shown(plane).rejected_events == 1


def test_the_end_of_a_reported_backlog_is_reported_once(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a long sync reported halfway, and operators saw that backlog until the next run."""
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 1e6)
    reporter, stop = device._workers._reporter, threading.Event()
    send(device, 1)
    assert reporter.send_if_due(stop)
    assert not reporter.send_if_due(stop)
    assert shown(plane).waiting_events == 1
    device.sync()
    drained = shown(plane)
    assert drained.waiting_events == 0
    send(device, 1)
    assert not reporter.send_if_due(stop)
    device.sync()
    assert shown(plane).reported_at_ms == drained.reported_at_ms


def test_an_idle_device_keeps_reporting(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(background, "IDLE_SYNC_S", 0.05)
    monkeypatch.setattr(background, "POLL_S", 0.05)
    with device.connected():
        until(lambda: shown(plane).reported_at_ms is not None)
        first_ms = shown(plane).reported_at_ms
        until(lambda: shown(plane).reported_at_ms != first_ms)


def test_requests_are_written_later_even_without_reports(
    plane: Plane, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(presence, "LAST_FLUSH_TIMEOUT_S", 60)
    monkeypatch.setattr(report.Reporter, "send_if_due", lambda *_: False)
    select = "SELECT last_seen_at > '2020-01-01', accepted, refused FROM presence WHERE tenant = %s"
    with running_plane(plane.access, plane.signing.parent) as own:
        plane.enrol(tmp_path / "a", "sensor", url=own.url)
        plane.query(
            "UPDATE presence SET last_seen_at = '2000-01-01', day = '2000-01-01', accepted = 9 WHERE tenant = %s"
        )
        for home in (tmp_path / "a", shutil.copytree(tmp_path / "a", tmp_path / "b")):
            send(device := opened(home), 1, 2)
            device.sync()
        assert plane.query(select) == [(False, 9, 0)]
        assert shown(plane).events_today == 0
    assert plane.query(select) == [(True, 2, 2)]
    after_midnight = "SELECT FROM presence WHERE tenant = %s AND day < (now() AT TIME ZONE 'UTC')::date"
    assert shown(plane).events_today == 2 or plane.query(after_midnight)
    assert shown(plane).status == "cloned"


@pytest.mark.parametrize("method", ["GET", "POST"])
def test_only_a_post_counts_as_seen(
    plane: Plane, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
):
    """Regression: a gateway refused every POST, and the stream checks kept the device online."""
    monkeypatch.setattr(presence, "LAST_FLUSH_TIMEOUT_S", 60)
    with running_plane(plane.access, plane.signing.parent) as own:
        plane.enrol(tmp_path / "a", "sensor", url=own.url)  # The client then fetches the signing keys.
        plane.query("UPDATE presence SET last_seen_at = '2000-01-01' WHERE tenant = %s")
        if method == "POST":  # A claim without a report.
            opened(tmp_path / "a")._workers.receiver.receive(print, wait_s=0, stop=threading.Event())
    assert shown(plane).status == ("online" if method == "POST" else "silent")


def is_stalled(plane: Plane) -> bool:
    return bool(plane.query(alert_rules.OUTBOX_STALLED.replace("%(tenant)s", "%s")))


def test_events_behind_a_gap_are_no_progress(plane: Plane, device: Device):
    send(device, 1, 2)
    stuck = REPORT | {"outboxes": [OUTBOX | {"oldestAgeS": 3_600}]}
    http = device._workers.down
    events = device._store.query("SELECT payload, keyid, signature FROM events ORDER BY sequence DESC")
    for [payload, keyid, signature], expected in zip(events, (True, False), strict=True):
        signatures = [{"keyid": keyid, "sig": b64encode(signature).decode()}]
        envelope = {"payloadType": PAYLOAD_TYPE, "payload": b64encode(payload).decode(), "signatures": signatures}
        assert not http.send("/v1/envelopes/batch", json.dumps(envelope).encode(), "application/x-ndjson").reason
        assert not http.post(REPORT_PATH, stuck).reason
        assert is_stalled(plane) == expected


@pytest.mark.parametrize(
    ("age_h", "synced_h", "expected"), [(23, 24, False), (2, 1, True), (27, 28, True)], ids=["daily", "tried", "never"]
)
def test_receive_reports_waiting_events_that_stall_only_after_a_sync_or_a_day(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, age_h: int, synced_h: int, *, expected: bool
):
    os.utime(lock := device._home.root / "syncing", (0, 0))
    device.sync()
    assert device._home.idle_s("syncing") < 86_400
    send(device, 1)
    os.utime(lock, (at_s := time.time() - synced_h * 3_600, at_s))
    monkeypatch.setattr(device.outbox, "pending_age_s", lambda _: age_h * 3_600)
    device.receive(print)
    until(lambda: shown(plane).waiting_events == 1)
    assert is_stalled(plane) == expected


def test_an_event_from_a_clock_that_was_ahead_hides_no_stall(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    with monkeypatch.context() as patched:
        patched.setattr(time, "time_ns", lambda now=time.time_ns: now() + 86_400 * 10**9)
        send(device, 1)
    with device._home.lock("syncing"):
        assert device._workers._reporter.send_if_due(threading.Event())
    assert is_stalled(plane)


def test_events_do_not_await_a_sync_while_one_hangs(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    send(device, 1)
    monkeypatch.setattr(device.outbox, "pending_age_s", lambda _: 3_600)
    with device._home.lock("syncing"):
        os.utime(device._home.root / "syncing", (0, 0))
        assert device._workers._reporter.send_if_due(threading.Event())
    assert is_stalled(plane)


def test_a_slow_report_after_receive_affects_neither_commands_nor_upkeep_nor_status(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the next sync skipped its upkeep, and `close` made the report look like a network fault."""
    monkeypatch.setattr("postseal.device.workers.SLOW_UPKEEP_S", 0.01)
    device, arrived, ended, threads = opened(home), threading.Event(), threading.Event(), list[threading.Thread]()

    def hang(*_: object) -> None:
        threads.append(threading.current_thread())
        arrived.set()
        ended.wait(30)
        raise Unreachable("the request was aborted")

    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 1e6)
    monkeypatch.setattr(device._workers._reporting, "_wait_s", 0.02)
    monkeypatch.setattr(device._workers._reporter, "_describe", hang)
    monkeypatch.setattr(device._workers.syncer, "retry_known_kinds", retry := Mock(return_value=False))
    device.receive(print)
    assert arrived.wait(30)
    plane.deliver("sensor")
    assert device.receive(print).handled == 1
    device.sync()
    until(lambda: retry.called)
    assert threads[0].is_alive()
    device.close()
    ended.set()
    threads[0].join()
    assert not device._home.conditions.get("reporting")


def test_a_short_process_waits_for_its_slow_report(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: each run of `receive` abandoned the report, so a device on a slow link never reported."""
    monkeypatch.setattr("postseal.device.workers.SLOW_UPKEEP_S", 0.0)  # Every report takes longer.
    monkeypatch.setattr("postseal.device.workers.time", Mock(monotonic=lambda: 0.0))  # No earlier wait was slow.
    with Device(home) as device:
        device.receive(print)
    assert shown(plane).reported_at_ms


def test_the_report_after_receive_follows_the_signing_keys(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: this report replaced the one of the next sync, so the device noticed a revocation later."""
    monkeypatch.setattr(device._workers._trusted, "follow", follow := Mock())
    device.receive(print)
    until(lambda: follow.called)


def test_reports_are_bounded_and_signed(plane: Plane, device: Device):
    hostile: list[dict[str, Any]] = [
        {"clientVersion": "\x1b[2J"},
        {"instance": "a" * 65},
        {"diskFreeBytes": 2**63},
        {"lostEvents": 2**31},
        {"outboxes": [OUTBOX] * 101},
        {"outboxes": [OUTBOX | {"waiting": 2**31}]},
        {"outboxes": [OUTBOX | {"oldestAgeS": -1}]},
        {"rejectedEvents": [EVENT] * 21},
        {"rejectedEvents": [EVENT | {"detail": "\0"}]},
    ]
    assert {device._workers.down.post(REPORT_PATH, REPORT | each).reason for each in hostile} == {"request_invalid"}
    assert device._workers.down.post(REPORT_PATH, REPORT, seed=bytes(32)).reason == "key_unknown"
    assert shown(plane).reported_at_ms is None
    outboxes = [OUTBOX | {"oldestAgeS": 2**31 - 1}] * 2 + [OUTBOX | {"project": "foreign"}]
    assert not device._workers.down.post(REPORT_PATH, REPORT | {"outboxes": outboxes}).reason
    assert shown(plane).waiting_events == 3


def test_a_report_of_many_projects_is_small_and_has_those_with_problems(plane: Plane, device: Device):
    names, sizes = [f"a{number:062}" for number in range(999)], list[int]()
    device._store.write("INSERT INTO streams (project) SELECT value FROM json_each(?)", json.dumps(names))
    for _ in range(20):
        device.send("acme.unknown", {}, project=PROJECT)
    device._store.write("UPDATE events SET state = 'rejected', reason = 'payload_invalid', detail = ?", "x" * 200)
    device.outbox.block(PROJECT, "sequence_conflict")
    with listening(between(plane.url, lambda request: sizes.append(len(request.partition(b"\r\n\r\n")[2])))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device._workers._reporter.send_if_due(threading.Event())
    assert plane.query("SELECT blocked FROM presence WHERE tenant = %s") == [("sequence_conflict",)]
    assert max(sizes) <= 16 * 1_024


def test_a_report_stays_in_its_tenant_and_project(service: Plane, opened: Opened, tmp_path: Path):
    plane, other = service.with_tenant(PROJECT, "zeus"), service.with_tenant()
    plane.enrol(tmp_path / "a", "sensor", PROJECT, "zeus")
    plane.enrol(tmp_path / "b", "hidden")
    other.enrol(tmp_path / "c", "sensor")
    assert not opened(tmp_path / "a")._workers.down.post(REPORT_PATH, REPORT).reason
    assert (shown(plane).status, shown(other).status) == ("refusing", "online")

    async def look(operator: Operator, _: Request) -> None:
        assert not (await list_rejected_events(operator, RejectedEventQuery(SENSOR.device, "zeus"))).items
        operator.projects = frozenset(["zeus"])
        [seen] = (await list_devices(operator, DeviceQuery())).items
        assert (seen.projects, seen.statuses, seen.rejected_events) == (["zeus"], ["online"], None)
        assert not (await list_devices(operator, DeviceQuery(status=DeviceStatus.REFUSING))).items
        assert not (await list_rejected_events(operator, RejectedEventQuery(SENSOR.device))).items
        with pytest.raises(AdminError):
            await show_device(operator, DeviceName("hidden"))

    plane.operate(look, Request())


def test_figures_of_a_project_end_when_the_device_leaves_it(plane: Plane, opened: Opened, tmp_path: Path):
    plane, home = plane.with_tenant(PROJECT, "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "gemini")
    (device := opened(home)).send("acme.unknown", {}, project="gemini")
    device.sync()
    assert having(plane, "refusing") == ["sensor"]
    device.outbox.drop(1)
    plane.enrol(home, "sensor", adds_key=True)
    device.sync()
    assert having(plane, "refusing") == []


def test_a_project_sees_that_a_device_has_left_with_events_and_commands(plane: Plane, opened: Opened, tmp_path: Path):
    """The device looked online or silent, its backlog was hidden, and its commands waited without a reason."""
    plane, home = plane.with_tenant(PROJECT, "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "gemini")
    send(device := opened(home), 1, 2, project="gemini")
    plane.enrol(home, "sensor", adds_key=True)
    command = str(plane.deliver("sensor", project="gemini")[0].delivery)
    with suppress(DeviceError):
        device.sync()

    def listed(project: str | None, status: DeviceStatus | None = None) -> list[Any]:
        devices = plane.operate(list_devices, DeviceQuery(project, status)).items
        return [(each.status, each.statuses, each.waiting_events) for each in devices]

    assert listed("gemini") == [("left", ["left"], 2)]
    assert listed("gemini", DeviceStatus.LEFT) == listed("gemini")
    assert listed(PROJECT) == [("online", ["online"], 0)]
    assert listed(None) == [("online", ["online"], 2)]
    assert listed(None, DeviceStatus.LEFT) == listed("gemini", DeviceStatus.ONLINE) == []
    assert shown(plane).left_projects == ["gemini"]
    assert plane.operate(list_devices, DeviceQuery(PROJECT)).items[0].left_projects == []
    assert plane.operate(show_command, OneCommand("gemini", command)).code == "device_left"
    assert "has left" in str(plane.operate(show_delivery, TenantDelivery(command)).why)

    plane.enrol(home, "sensor", PROJECT, "gemini", adds_key=True)
    opened(home).sync()
    assert listed("gemini") == [("online", ["online"], 0)]
    assert plane.operate(show_command, OneCommand("gemini", command)).code is None


def test_an_earlier_credential_claims_nothing_in_a_project_that_the_device_has_left(
    plane: Plane, opened: Opened, tmp_path: Path
):
    """A claim that was waiting during the enrolment got such a command. The device ran it, but could send no result."""
    plane, home = plane.with_tenant(PROJECT, "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "gemini")
    plane.enrol(tmp_path / "new", "sensor", adds_key=True)
    for project in ("gemini", PROJECT):
        plane.deliver("sensor", project=project)
    handled = list[str]()
    opened(home).receive(lambda command: handled.append(command.project))
    assert (handled, plane.query("SELECT attempt FROM queue WHERE tenant = %s")) == ([PROJECT], [(0,)])


def test_a_device_reports_only_its_backlog_to_a_project_that_it_has_left(plane: Plane, opened: Opened, tmp_path: Path):
    plane, home = plane.with_tenant(PROJECT, "gemini", "zeus"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "gemini")
    plane.enrol(home, "sensor", adds_key=True)
    select = "SELECT project, waiting, rejected, blocked, rejected_events FROM presence WHERE tenant = %s ORDER BY 1"
    for waiting, expected in ((3, ("gemini", 3, 0, None, [])), (0, ("gemini", None, None, None, None))):
        forged = OUTBOX | {"waiting": waiting, "blocked": "sequence_conflict"}
        outboxes = [forged | {"project": project} for project in ("gemini", "zeus")]
        document = REPORT | {"outboxes": outboxes, "rejectedEvents": [EVENT | {"project": "gemini"}]}
        assert not opened(home)._workers.down.post(REPORT_PATH, document).reason
        assert plane.query(select)[1:] == [expected]
        assert plane.query("SELECT count(client_version) FROM presence WHERE tenant = %s") == [(0,)]
