"""What an operator sees of real devices: statuses, reports and rejected events."""

import errno
import json
import os
import shutil
import sqlite3
import subprocess
import threading
import time
from base64 import b64encode
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import between, forward, listening
from plane import PROJECT, Opened, Plane, beat, program, run_program, running_plane, send, set_url

from disks import in_own_namespace, mounted, read_only
from postseal.database.pool import Database, Part
from postseal.delivery.commands import OneCommand, show_command
from postseal.delivery.deliveries import TenantDelivery, show_delivery
from postseal.delivery.enqueue import outbox_of
from postseal.device import Device, Event, Reject, background, repair, report, system
from postseal.device.database import database_error
from postseal.errors import AdminError, DeviceError, HomeUnusable, KeyUnusable, OutboxFull, Repaired, Unreachable
from postseal.fleet import alert_rules, health
from postseal.fleet.health import DeviceQuery, DeviceStatus, NewSilence, list_devices, set_silence, show_device
from postseal.fleet.rejected_events import (
    EventsToRetry,
    RejectedEventQuery,
    list_rejected_events,
    retry_rejected_events,
)
from postseal.registry import kinds, presence
from postseal.registry.devices import DeviceName
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.operation import Operator, Request
from postseal.settings import Settings
from postseal.wire.envelope import PAYLOAD_TYPE
from postseal.wire.report import REPORT_PATH
from until import until

SENSOR = DeviceName("sensor")
OUTBOX = {"project": PROJECT, "waiting": 3, "oldestAgeS": 60, "rejected": 1}
EVENT = {"number": 1, "project": PROJECT, "kind": "a.b", "reason": "payload_invalid", "detail": ""}
REPORT = {"clientVersion": "1.0", "instance": "a", "outboxes": [OUTBOX], "rejectedEvents": [EVENT]}


@pytest.fixture(autouse=True)
def report_every_sync(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 0.0)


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
    async def run(operator: Operator, request: EventsToRetry) -> None:
        operator.settings = Settings(signing_keys_dir=str(plane.signing))
        async with Database(plane.access.of(Part.DELIVERY), prepare=False) as delivery:
            operator.outbox = outbox_of(operator.settings, delivery)
            await retry_rejected_events(operator, request)

    plane.operate(run, EventsToRetry("sensor", PROJECT, number))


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


def test_an_idle_clone_is_found_until_the_key_changes(plane: Plane, home: Path, opened: Opened):
    copy, original = opened(shutil.copytree(home, home.with_name("copy"))), opened(home)
    for device in (original, copy, copy):  # So far, this could be a move to another machine.
        device.sync()
    assert shown(plane).statuses == ["online"]
    original.sync()
    original.sync()
    assert shown(plane).status == "cloned"
    copy.recover()
    copy.sync()
    assert shown(plane).statuses == ["online"]


def test_a_volume_that_returns_to_an_earlier_machine_is_no_clone(
    plane: Plane, home: Path, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """A scheduler moves a container and its volume between nodes, which keep running."""
    monkeypatch.setattr(system, "BOOT_ID", boot_id := tmp_path / "boot_id")
    for node in "ababa":
        boot_id.write_text(node)
        opened(home).sync()
    assert shown(plane).statuses == ["online"]
    copy = opened(shutil.copytree(home, home.with_name("copy")))
    for device in (copy, opened(home)):
        device.sync()
    assert shown(plane).status == "cloned"


def test_a_disk_fault_does_not_look_like_a_clone(plane: Plane, home: Path, opened: Opened):
    def fail(file: Path, *_: object) -> None:
        raise OSError(errno.EIO, "Input/output error", file)

    opened(home).sync()
    device = opened(shutil.copytree(home, home.with_name("moved")))
    device.sync()
    with pytest.MonkeyPatch.context() as patched:
        read = Path.read_text
        patched.setattr(Path, "read_text", lambda file, *args: (fail if file.name == "instance" else read)(file, *args))
        patched.setattr(report, "replace_private", fail)
        device.sync()
    device.sync()
    assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("damage", [b"", bytes(33), b"\xff" * 33], ids=["empty", "zeros", "ones"])
def test_a_damaged_instance_does_not_look_like_a_clone(plane: Plane, home: Path, device: Device, damage: bytes):
    """Regression: the next value depended only on the file's content, so the same damage led to an earlier value."""
    for content in (damage, b"other", damage):
        (home / "instance").write_bytes(content)
        device.sync()
    for _ in range(2):  # A faulty bit flips back.
        content = (home / "instance").read_bytes()
        (home / "instance").write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        device.sync()
    assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("gets_lock", [True, False])
def test_two_processes_that_start_together_report_one_instance(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, gets_lock: bool
):
    first, second, seen = opened(home), opened(home), list[str]()
    transaction = first._store.transaction

    def let_the_second_pass(**options: Any) -> object:
        seen.append(second._workers._reporter._instance())
        if not gets_lock:
            raise HomeUnusable("the database is locked")
        return transaction(**options)

    monkeypatch.setattr(first._store, "transaction", let_the_second_pass)
    assert [first._workers._reporter._instance()] == seen


@pytest.mark.parametrize("has_cached_key", [False, True])
def test_a_damaged_key_blocks_the_device_until_it_is_restored(
    plane: Plane, home: Path, opened: Opened, *, has_cached_key: bool
):
    """Regression: the device could not sign its report, and its other requests kept it online."""
    device, [file] = opened(home), (home / "keys").iterdir()
    if has_cached_key:
        device.sync()
    intact = file.read_bytes()
    for content, status, reason in ((b"damaged", "blocked", "key_unusable"), (intact, "online", None)):
        file.write_bytes(content)
        device.sync()
        assert (shown(plane).status, shown(plane).blocked_reason) == (status, reason)


EXPIRE = "UPDATE credentials SET expires_at = now() - interval '2 days' WHERE tenant = %s"
RETIRE_KEY = "UPDATE keys SET state = 'verify-only' WHERE tenant = %s"
REPORT_FAULT = "UPDATE presence SET blocked = 'disk_full' WHERE tenant = %s"


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ([EXPIRE], "credential_expired"),
        ([EXPIRE, REPORT_FAULT], "disk_full"),
        ([EXPIRE, REPORT_FAULT.replace("disk_full", "locked_out")], "reported_locked_out"),
        ([EXPIRE, REPORT_FAULT.replace("disk_full", "credential_expired")], "reported_credential_expired"),
        ([RETIRE_KEY], "locked_out"),
        ([EXPIRE, RETIRE_KEY, REPORT_FAULT], "locked_out"),
        ([EXPIRE, "UPDATE keys SET state = 'retiring', accept_until = 'infinity' WHERE tenant = %s"], "locked_out"),
        ([EXPIRE, "UPDATE tenants SET recovery_days = 1 WHERE tenant = %s"], "locked_out"),
        (["UPDATE credentials SET revoked_at = now() WHERE tenant = %s"], "locked_out"),
    ],
)
def test_the_reason_says_whether_a_device_recovers_by_itself(
    plane: Plane, device: Device, changes: list[Any], reason: str
):
    for change in changes:
        plane.query(change)
    assert (shown(plane).status, shown(plane).blocked_reason) == ("blocked", reason)
    device._store.write("UPDATE device SET credential = credential || 'x'")  # The service has cached the credential.
    send(device, 1)
    with suppress(DeviceError):
        device.sync(retry_for_s=0)
    assert plane.numbers("sensor") == ([] if reason == "locked_out" else [1])


@pytest.mark.parametrize("fault", ["disk_full", "disk_read_only"])
def test_an_unwritable_disk_blocks_the_device(plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, fault: str):
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        if fault == "disk_full":
            with suppress(OSError):
                (disk / "others").write_bytes(bytes(2 << 20))
        with (
            nullcontext() if fault == "disk_full" else read_only(disk),
            Device(disk / "home") as device,
            suppress(DeviceError),
        ):
            device.sync()
        assert (shown(plane).status, shown(plane).blocked_reason) == ("blocked", fault)
        (disk / "others").unlink(missing_ok=True)
        with Device(disk / "home") as device:
            device.sync()
        assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("process", ["application", "sync", "receive"])
def test_a_damaged_outbox_on_a_full_disk_blocks_the_device(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, process: str
):
    """Regression: the device could not read its credential, so it only fell silent."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(home := disk / "home", "sensor")
        with Device(home) as device:
            device.send_all([Event("heartbeat", beat(1))] * 300)
            device._store.disconnect_if_idle()
            with (home / "device.db").open("r+b") as file:
                file.write(bytes(4_096))
            with suppress(OSError):
                (disk / "others").write_bytes(bytes(2 << 20))
            if process == "application":
                with pytest.raises(OutboxFull, match="too full to repair it"):
                    device.sync()
            else:
                code = f"from postseal.cli import own_device; own_device.run([{process!r}, '--home', home])"
                ran = subprocess.run(program(home, code), capture_output=True, text=True, check=False)
                assert (ran.returncode, "too full to repair it" in ran.stderr) == (1, True)
            assert (shown(plane).status, shown(plane).blocked_reason) == ("blocked", "disk_full")
            (disk / "others").unlink()
            assert (device.sync().acknowledged, shown(plane).statuses) == (300, ["online"])


def test_a_damaged_outbox_on_a_read_only_disk_blocks_the_device(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest
):
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(home := disk / "home", "sensor")
        (home / "device.db").write_bytes(bytes(4_096))
        with read_only(disk):
            run_program(home, "from postseal.cli import own_device; own_device.run(['sync', '--home', home])", 1)
    assert shown(plane).blocked_reason == "disk_read_only"


def test_an_unreadable_outbox_is_reported_once_and_its_end_at_once(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(report, "REPORT_INTERVAL_S", 1e6)
    reporter, stop = device._workers._reporter, threading.Event()
    monkeypatch.setattr(reporter, "_send_fault", send_fault := Mock(wraps=reporter._send_fault))
    with monkeypatch.context() as patched:
        patched.setattr(device.outbox, "streams", Mock(side_effect=HomeUnusable("a read failed")))
        for _ in range(2):
            reporter.send_if_due(stop)
    assert (send_fault.call_count, shown(plane).blocked_reason) == (1, "home_unusable")
    reporter.send_if_due(stop)
    assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("command", ["sync", "receive"])
@pytest.mark.parametrize(
    ("setup", "problem"),
    [
        ("store.VERSION += 1; store.has_our_schema = lambda _: False", "another release"),
        ("sys.modules['keyring'] = None; open(home + '/keyring', 'x')", "needs a library"),
    ],
    ids=["release", "library"],
)
def test_a_command_from_the_wrong_installation_does_not_block_the_device(
    plane: Plane, home: Path, command: str, setup: str, problem: str
):
    """Regression: a healthy device stayed blocked until its next report, which may be a day away."""
    imports = "from postseal.cli import own_device; from postseal.device import store"
    code = f"{imports}; {setup}; own_device.run([{command!r}, '--home', home])"
    ran = subprocess.run(program(home, code), capture_output=True, text=True, check=False)
    assert (problem in ran.stderr, shown(plane).blocked_reason) == (True, None)


def test_a_fault_report_ignores_an_outdated_snapshot_while_the_database_is_readable(
    plane: Plane, home: Path, opened: Opened
):
    device, [key] = opened(home), (home / "keys").iterdir()
    snapshot = repair.read_snapshot(home / "device.db")
    assert snapshot
    snapshot["device"][0]["credential"] = "replaced"
    repair.write_snapshot(home / "device.db-copy", snapshot, durable=False)
    key.write_bytes(b"damaged")
    device._workers._reporter.send_if_due(threading.Event())
    assert shown(plane).blocked_reason == "key_unusable"


def test_a_report_that_outlasts_its_device_does_not_block_it(plane: Plane, device: Device):
    device.close()
    device._workers._reporter.send_if_due(threading.Event())
    assert shown(plane).blocked_reason is None


def test_a_nearly_full_disk_blocks_the_device_only_once_a_send_fails(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the alert said that the device cannot send, although its events fitted into free pages."""
    disk_bytes = system.disk_bytes
    monkeypatch.setattr(system, "disk_bytes", lambda _: (1 << 30, 1 << 19))
    send(device, 1)
    assert (device.sync().acknowledged, shown(plane).statuses) == (1, ["online"])
    with pytest.raises(OutboxFull):
        device.send_all(Event("heartbeat", beat(n)) for n in range(100))
    device.sync()
    assert shown(plane).blocked_reason == "disk_full"
    monkeypatch.setattr(system, "disk_bytes", disk_bytes)
    device.sync()
    assert shown(plane).statuses == ["online"]


def test_only_rejected_events_that_fill_the_outbox_block_the_device(plane: Plane, home: Path, opened: Opened):
    device = opened(home, max_pending=2)
    device.send("acme.unknown", {})
    device.sync()
    device.send("acme.unknown", {})
    device._workers._reporter.send_if_due(threading.Event())
    assert shown(plane).statuses == ["refusing", "online"]  # The outbox is full, but a sync may make room.
    device.sync()
    assert (shown(plane).statuses, shown(plane).blocked_reason) == (["blocked", "refusing", "online"], "outbox_full")
    device.outbox.drop(1)
    device.sync()
    assert shown(plane).statuses == ["refusing", "online"]


def test_a_finished_repair_is_no_fault(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the device stayed blocked until its next run."""
    monkeypatch.setattr(device.outbox, "measure_spare_bytes", Mock(side_effect=Repaired("repaired")))
    device.sync()
    assert shown(plane).blocked_reason is None


def test_a_busy_write_lock_during_a_shutdown_is_no_fault(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: a shutdown waits only briefly for the lock, and the last report then left the device blocked."""
    monkeypatch.setattr("postseal.device.store.STOPPING_TIMEOUT_S", 0.0)
    monkeypatch.setattr(device._store, "is_stopping", True)
    with device._store._file_lock.hold(0, 0):
        device._store._file_lock.refused_since_s = 0.0  # As if another process held the lock.
        assert device._workers._reporter.send_if_due(threading.Event())
    assert shown(plane).blocked_reason is None


def test_an_unsigned_fault_has_a_known_code_and_stays_in_its_tenant_and_projects(
    service: Plane, opened: Opened, tmp_path: Path
):
    plane, other = service.with_tenant(PROJECT, "zeus"), service.with_tenant()
    plane.enrol(tmp_path / "old", "sensor")
    plane.enrol(tmp_path / "new", "sensor", PROJECT, "zeus", adds_key=True)
    plane.enrol(tmp_path / "neighbour", "neighbour")
    other.enrol(tmp_path / "other", "sensor")
    http = opened(tmp_path / "old")._workers.down
    for code, reason in (("key_unusable", ""), ("example.com/help", "request_invalid")):
        assert http.send("/v1/device/fault", json.dumps({"code": code}).encode(), "application/json").reason == reason
    select = "SELECT device, project, blocked FROM presence WHERE tenant = %s AND blocked IS NOT NULL"
    assert (plane.query(select), other.query(select)) == ([("sensor", PROJECT, "key_unusable")], [])
    assert not http.post(REPORT_PATH, REPORT | {"outboxes": []}).reason
    assert plane.query(select) == []


def test_a_report_counts_the_events_that_repairs_have_lost(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        device.sync()
        assert shown(plane).lost_events is None
        send(device, 1, 2, 3)
    (home / "device.db").write_bytes(b"damaged" * 1_000)
    opened(home).sync()
    assert (shown(plane).lost_events, shown(plane).statuses) == (3, ["online"])
    assert "`events_lost`" in opened(home).status().conditions[0].advice
    shutil.rmtree(home / "damaged-1")
    opened(home).sync()
    assert shown(plane).lost_events is None


def test_gaps_that_were_never_acknowledged_raise_no_alert(plane: Plane, home: Path, opened: Opened):
    """`outbox drop` leaves such gaps on purpose, and a repair counts its own."""
    device = opened(home)
    device._store.write("UPDATE streams SET next = next + 2")
    assert (device.sync().filled, device.status().conditions, shown(plane).lost_events) == (2, [], None)


def test_events_missing_on_both_sides_stay_in_the_status_and_the_report(plane: Plane, home: Path, opened: Opened):
    for total in (2, 4):
        with Device(home) as device:
            device._store.write("UPDATE streams SET next = next + 2, contiguous = next + 1, highest = next + 1")
            device.sync()
        [condition] = Device.inspect(home).conditions
        assert (condition.code, shown(plane).lost_events) == ("events_lost", total)
    assert f"Delete {home / 'damaged-stream-apollo'} " in condition.advice
    shutil.rmtree(home / "damaged-stream-apollo")
    opened(home).sync()
    assert (Device.inspect(home).conditions, shown(plane).lost_events) == ([], None)


def test_a_device_reports_even_if_its_instance_can_be_neither_read_nor_removed(
    plane: Plane, home: Path, opened: Opened
):
    (home / "instance").unlink(missing_ok=True)
    (home / "instance").mkdir()
    opened(home).sync()
    assert shown(plane).reported_at_ms


def test_a_key_that_changed_in_the_future_hides_no_clone(plane: Plane, home: Path, opened: Opened):
    plane.query("UPDATE keys SET changed_at = now() + interval '1 year' WHERE tenant = %s")
    copy, original = opened(shutil.copytree(home, home.with_name("copy"))), opened(home)
    for device in (original, copy, original):
        device.sync()
    assert shown(plane).status == "cloned"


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


def test_receive_reports_a_fault_and_its_end(plane: Plane, home: Path, opened: Opened):
    [file] = (home / "keys").iterdir()
    intact = file.read_bytes()
    for content, status in ((b"damaged", "blocked"), (intact, "online")):
        file.write_bytes(content)
        with suppress(HomeUnusable):
            opened(home).receive(print)
        until(lambda status=status: shown(plane).status == status)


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


def test_a_failed_disk_is_neither_a_bad_key_nor_read_only(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    assert report._name_fault(device._home, KeyUnusable("cannot be read")) == "home_unusable"
    assert database_error(device._home.database, sqlite3.SQLITE_CANTOPEN).advice == "Check this disk: see `dmesg`."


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


def test_a_loss_of_unknown_size_is_reported(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1, 2, 3)
    (home / "device.db-copy").write_bytes(b"damaged")
    with (home / "device.db").open("r+b") as file:
        file.write(bytes(100))
    opened(home).sync()
    assert shown(plane).lost_events == "unknown"
    [condition] = opened(home).status().conditions
    assert ("an unknown number" in condition.text, "`events_lost`" in condition.advice) == (True, True)


def test_a_container_that_cannot_store_its_instance_is_no_clone(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    (device := opened(home)).sync()
    with monkeypatch.context() as container:
        container.setattr(system, "read_boot_id", lambda: "another")
        container.setattr(report, "replace_private", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        device.sync()
    device.sync()
    assert shown(plane).statuses == ["online"]
