"""A device keeps the events of a project that it has left, in case the service loses them."""

import threading
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from plane import PROJECT, Opened, Plane, Running, send, set_url

from databases import copied
from fleet import as_owner
from postseal.database.access import Access
from postseal.device import Device, DeviceError
from postseal.device.enrolment import enrol
from postseal.device.sending import sender, sync
from postseal.device.storage.home import Home
from postseal.errors import Unreachable
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code


def test_a_project_that_a_code_left_out_gets_its_events_back(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    """The enrolment deleted the only copies of events that the restored service had lost."""
    home = tmp_path / "home"
    with running(access) as fresh:
        plane = fresh.with_tenant(PROJECT, "zeus")
    with copied(access) as older:
        with running(access):
            plane.enrol(home, "sensor", PROJECT, "zeus")
            send(device := opened(home), 1, 2, project="zeus")
            device.sync()
        with running(older):
            plane = replace(plane, access=older)
            plane.enrol(home, "sensor", PROJECT)
            assert opened(home).sync().acknowledged == 0
            plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
            report = opened(home).sync()
    assert (report.lost, report.acknowledged, report.filled) == (2, 2, 0)


def test_a_service_restored_from_before_the_device_left_a_project_gets_its_events(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    home = tmp_path / "home"
    with running(access) as fresh:
        plane = fresh.with_tenant(PROJECT, "zeus")
        plane.enrol(home, "sensor", PROJECT, "zeus")
    with copied(access) as older:
        with running(access):
            send(device := opened(home), 1, 2, project="zeus")
            device.sync()
            plane.enrol(home, "sensor", PROJECT, adds_key=True)
            (device := opened(home)).sync()
        with as_owner(older) as owner:  # After a recorded restore, the device's earlier key gets it a credential.
            owner.execute("INSERT INTO timelines VALUES (1000, 'restored')")
        with running(older), patch.object(sync, "RECONCILE_INTERVAL_S", 0):
            device.sync()
            assert replace(plane, access=older).cursor("sensor", "zeus") == (2, 2)


@pytest.mark.parametrize("has_conflict", [False, True])
def test_a_left_project_is_quiet_and_keeps_its_events_for_a_week(
    plane: Plane, tmp_path: Path, opened: Opened, has_conflict: bool
):
    plane, home = plane.with_tenant(PROJECT, "zeus"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "zeus")
    send(device := opened(home), 1, 2, project="zeus")
    device.sync()
    if has_conflict:  # A restored service serves the project again, and has an event of a clone.
        device._store.write("UPDATE streams SET open = 0 WHERE project = 'zeus'")
        plane.query("UPDATE streams SET contiguous = 3, highest = 3 WHERE tenant = %s AND project = 'zeus'")
    else:
        plane.enrol(home, "sensor", PROJECT, adds_key=True)
    device._store.write("UPDATE events SET ended_ms = ended_ms - (9 - 1.5 * sequence) * 86400000")
    device = opened(home)
    assert device.sync() == sender.SyncReport()
    assert [entry.sequence for entry in device.outbox.entries("acknowledged")] == [2]
    status = device.status()
    assert ([stream.project for stream in status.streams], status.conditions) == ([PROJECT], [])
    with patch.object(sender, "fetch_stream", wraps=sender.fetch_stream) as fetch:
        device.sync()
        assert fetch.call_count == 0
        with patch.object(sync, "RECONCILE_INTERVAL_S", 0):
            assert not device._workers._check_streams(threading.Event())
        fetch.reset_mock()
        plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
        device.sync()
        assert fetch.call_count == 1


@pytest.fixture
def left(service: Plane, tmp_path: Path) -> Plane:
    """The tenant of a device that has left zeus. Its acknowledged event there is older than a week."""
    (plane := service.with_tenant(PROJECT, "zeus")).enrol(home := tmp_path / "home", "sensor", PROJECT, "zeus")
    with Device(home) as device:
        send(device, 1, project="zeus")
        device._store.write("UPDATE events SET state = 'acknowledged', ended_ms = 1")  # The service has lost it.
    plane.enrol(home, "sensor", PROJECT, adds_key=True)
    return plane


def lose_event(device: Device) -> None:
    """Make the device remember an acknowledgement in apollo that the service lacks, as after a restore."""
    send(device, 2)
    device._store.write("UPDATE events SET state = 'acknowledged' WHERE project = ?", PROJECT)
    device._store.write("UPDATE streams SET contiguous = 1, highest = 1 WHERE project = ?", PROJECT)


@pytest.mark.parametrize("sign", ["another project", "--restored", "fleet code"])
def test_a_restore_keeps_and_reports_the_events_of_a_left_project(
    left: Plane,
    access: Access,
    running: Running,
    tmp_path: Path,
    opened: Opened,
    sign: str,
    caplog: pytest.LogCaptureFixture,
):
    """Regression: the device deleted the only copies without a message."""
    plane, device = left, opened(home := tmp_path / "home")
    init = partial(enrol, Home(home), tenant=plane.tenant, device="sensor")
    with ExitStack() as held:
        if sign == "another project":
            lose_event(device)
        elif sign == "--restored":
            init(url=plane.url, code=plane.invite("sensor", adds_key=True), restored=True)
        else:
            [row] = plane.query("SELECT tenant, created_at FROM tenants WHERE tenant = %s")
            with as_owner(access) as owner:
                owner.execute("INSERT INTO tenants (tenant, created_at) VALUES (%s, %s)", row)
                owner.execute(
                    "INSERT INTO projects VALUES (%s, %s), (%s, 'zeus')", [plane.tenant, PROJECT, plane.tenant]
                )
            plane = replace(held.enter_context(running(access)), tenant=plane.tenant)
            set_url(device, plane.url)
            init(
                url=plane.url, code=plane.operate(create_fleet_code, NewFleetCode("all", [PROJECT], 1, 4 * 10**12)).code
            )
        for _ in range(2):
            assert device.sync().blocked == {"zeus": "service_restored"}
            [condition] = device.status().conditions
            assert (condition.code, str(condition) in caplog.text) == ("service_restored", True)
            plane.enrol(home, "sensor", PROJECT, adds_key=True)  # Neither this nor a restart ends the condition.
            device = opened(home)
        with pytest.raises(DeviceError, match=r"zeus is blocked.*--skip-sync"):
            plane.enrol(home, "renamed")
        plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
        assert (device.sync().lost, device.status().conditions, plane.cursor("sensor", "zeus")) == (1, [], (1, 1))


def test_leaving_a_project_that_a_restore_has_taken_away_keeps_its_events(
    service: Plane, tmp_path: Path, opened: Opened
):
    (plane := service.with_tenant(PROJECT, "zeus")).enrol(home := tmp_path / "home", "sensor", PROJECT, "zeus")
    send(device := opened(home), 1, project="zeus")
    device._store.write("UPDATE events SET state = 'acknowledged', ended_ms = 1")
    device.outbox.block("zeus", "route_mismatch")  # The device joined zeus after the backup.
    plane.enrol(home, "sensor", PROJECT, adds_key=True)
    device = opened(home)
    assert device.sync().blocked == {"zeus": "service_restored"}
    device._store.write("DELETE FROM events")  # A size limit has evicted them.
    assert device.sync().blocked == {}


def test_a_left_project_keeps_its_events_until_the_others_are_checked_or_it_is_dropped(
    left: Plane, tmp_path: Path, opened: Opened
):
    lose_event(device := opened(tmp_path / "home"))

    def fetch(_http: object, _store: object, project: str) -> None:
        if project == PROJECT:
            raise Unreachable("the service is down")

    with patch.object(sender, "fetch_stream", fetch), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert device.sync().blocked == {"zeus": "service_restored"}
    device.send("acme.unknown", {})
    device.sync()
    device.outbox.drop(device.outbox.entries("rejected")[0].number)
    assert [condition.code for condition in device.status().conditions] == ["service_restored"]
    assert device.outbox.drop_project("zeus") == 1
    assert (device.status().conditions, device.sync().blocked, left.cursor("sensor", "zeus")) == ([], {}, (0, 0))
