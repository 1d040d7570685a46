"""How a device reports damaged files, disk faults and lost events to the service."""

import errno
import json
import shutil
import sqlite3
import subprocess
import threading
from contextlib import nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from plane import PROJECT, Opened, Plane, beat, program, run_program, send
from test_device_presence import REPORT, shown

from disks import in_own_namespace, mounted, read_only
from postseal.device import Device, Event, report, system
from postseal.device.enrolment import enrol
from postseal.device.storage import repair
from postseal.device.storage.database import database_error
from postseal.device.storage.home import Home
from postseal.errors import DeviceError, HomeUnusable, KeyUnusable, OutboxFull, Repaired
from postseal.wire.report import REPORT_PATH
from until import until

pytestmark = pytest.mark.usefixtures("report_every_sync")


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
    imports = "from postseal.cli import own_device; from postseal.device.storage import store"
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
    monkeypatch.setattr("postseal.device.storage.store.STOPPING_TIMEOUT_S", 0.0)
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


@pytest.mark.parametrize("name", ["damaged-1", "damaged", "damaged-stream-apollo"])
@pytest.mark.parametrize("content", [bytes(20), b'{"saved":0,"lost":1,"project":"\xe1pollo"}'], ids=["zeros", "flip"])
def test_a_damaged_record_of_a_loss_counts_as_an_unknown_loss(
    plane: Plane, home: Path, opened: Opened, name: str, content: bytes
):
    """Regression: the notice and the alert ended. A repair that died before its last rename leaves `damaged`."""
    (home / name).mkdir()
    (home / name / "report.json").write_bytes(content)
    opened(home).sync()
    [condition], [folder] = Device.inspect(home).conditions, home.glob("damaged*")
    assert (condition.code, shown(plane).lost_events) == ("events_lost", "unknown")
    assert f"Delete {folder} " in condition.advice


def test_a_further_gap_leaves_an_unknown_loss_unknown(tmp_path: Path):
    (tmp_path / "damaged-stream-apollo").mkdir()
    (tmp_path / "damaged-stream-apollo/report.json").write_bytes(bytes(20))
    repair.record_gaps(file := tmp_path / "device.db", "apollo", "sensor", [(600, 600)])
    assert repair.list_losses(file) == [None]
    assert "None" not in next(repair.past_repairs(file)).text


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


def test_receive_reports_a_fault_and_its_end(plane: Plane, home: Path, opened: Opened):
    [file] = (home / "keys").iterdir()
    intact = file.read_bytes()
    for content, status in ((b"damaged", "blocked"), (intact, "online")):
        file.write_bytes(content)
        with suppress(HomeUnusable):
            opened(home).receive(print)
        until(lambda status=status: shown(plane).status == status)


def test_a_failed_disk_is_neither_a_bad_key_nor_read_only(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EIO, "Input/output error")))
    assert report._name_fault(device._home, KeyUnusable("cannot be read")) == "home_unusable"
    assert database_error(device._home.database, sqlite3.SQLITE_CANTOPEN).advice == "Check this disk: see `dmesg`."


def test_a_home_without_write_permission_is_not_blamed_on_the_disk(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EACCES, "Permission denied")))
    error = database_error(home / "device.db", sqlite3.SQLITE_READONLY)
    assert (error.problem, "chmod" in error.advice) == (f"{home} cannot be written: Permission denied", True)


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


def test_a_loss_is_not_reported_to_the_next_tenant(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1, 2, 3)
    (home / "device.db").write_bytes(b"damaged" * 1_000)
    with Device(home) as device:
        device.sync()
    repair.record_gaps(home / "device.db", PROJECT, f"{plane.tenant}/sensor", [(1, 5)])
    (other := plane.with_tenant()).enrol(home, "sensor")
    opened(home).sync()
    assert shown(other).lost_events is None
    repair.record_gaps(home / "device.db", PROJECT, f"{other.tenant}/sensor", [(1, 2)])
    opened(home).sync()
    assert shown(other).lost_events == 2


def test_a_damaged_key_is_reported_while_a_gap_needs_a_filler(plane: Plane, home: Path, opened: Opened):
    """Regression: extending the error's message raised TypeError, which also skipped the report."""
    with Device(home) as device:
        device.send("acme.unknown", {})
        send(device, 1)
    next((home / "keys").iterdir()).write_bytes(b"damaged")
    with pytest.raises(KeyUnusable, match="until the key is usable"):
        opened(home).sync()
    assert (shown(plane).status, shown(plane).blocked_reason) == ("blocked", "key_unusable")


def test_a_rename_without_the_key_suggests_skip_sync(plane: Plane, home: Path, opened: Opened):
    """Regression: the advice was to ask for a code, which a retired device cannot get."""
    with Device(home) as device:
        device.send("acme.unknown", {})
    next((home / "keys").iterdir()).unlink()
    rename = partial(enrol, Home(home), url=plane.url, tenant=plane.tenant, device="new", code=plane.invite("new"))
    with pytest.raises(KeyUnusable, match="--skip-sync"):
        rename()
    rename(skip_sync=True)
    assert opened(home).status().identity.device == "new"
