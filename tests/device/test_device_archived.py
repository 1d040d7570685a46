"""Archiving changes nothing for a device or for the sender of a command."""

import asyncio
import shutil
from datetime import timedelta
from pathlib import Path

import pytest
from plane import Opened, Plane, Running, send

from databases import copied
from postseal.database.access import Access
from postseal.device import Device
from postseal.recovery.archive import Folder, archive

IS_ANSWERED = """
SELECT c.answered_at IS NOT NULL
FROM deliveries, read_command(tenant, 'apollo', 'sensor', stream, sequence, event_identity) AS c
WHERE tenant = %s ORDER BY sequence
"""


def sweep_and_archive(plane: Plane, folder: Path) -> int:
    plane.query("DELETE FROM payloads WHERE tenant = %s AND delivery IS NULL")
    plane.query("DELETE FROM feed_ranges WHERE tenant = %s")
    (folder / plane.tenant).mkdir()  # Other tenants of this database have their archives elsewhere.
    return asyncio.run(archive(plane.access, Folder(folder), timedelta(0), "os:ada", only=plane.tenant)).identities


def test_a_restored_device_resends_archived_events(plane: Plane, home: Path, opened: Opened, tmp_path: Path) -> None:
    with Device(home) as device:
        send(device, 1, 2, 3)
    shutil.copytree(home, tmp_path / "restored")
    opened(home).sync()
    assert sweep_and_archive(plane, tmp_path) == 2
    assert opened(tmp_path / "restored").sync().acknowledged == 3
    assert plane.cursor("sensor") == (3, 3)


def test_a_command_with_an_archived_result_stays_answered(plane: Plane, device: Device, tmp_path: Path) -> None:
    plane.deliver("sensor")
    device.receive(lambda _command: None)
    send(device, 1)
    device.sync()
    plane.deliver("sensor")
    assert sweep_and_archive(plane, tmp_path) == 1
    assert plane.query(IS_ANSWERED) == [(True,), (False,)]


def test_archived_events_cause_no_warning_after_a_restore(
    access: Access, running: Running, tmp_path: Path, opened: Opened, caplog: pytest.LogCaptureFixture
) -> None:
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(home := tmp_path / "home", "sensor")
        with Device(home) as device:
            send(device, 1, 2, 3)
            device.sync()
        assert sweep_and_archive(plane, tmp_path) == 2
    with copied(access) as older:
        with running(access), Device(home) as device:
            send(device, 4)
            device.sync()
        with running(older):
            assert opened(home).sync().lost == 1
    assert "cannot resend" not in caplog.text
