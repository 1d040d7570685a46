"""After a failed fsync, no event relies on blocks that may be missing on the disk."""

import errno
import os
import shutil
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from plane import Opened, Plane, open_store, pending, require_once, run_program, send

from disks import build_sync_shim
from postseal.device import Device, OutboxFull
from postseal.device.storage.database import connect
from postseal.device.storage.store import WAL_FAILED

FAILS_TO_SYNC = """
device = Device(home)
send(device, 2)
open(flag, "w").close()
try:
    send(device, 3)
except HomeUnusable as error:
    print(error.code, error, flush=True)
os._exit(0)
"""


def fail_to_sync(home: Path, **variables: str) -> str:
    """Let another process send event 2, fail to sync event 3, and die."""
    library, flag = build_sync_shim(home.parent)
    return run_program(
        home, f"flag = '{flag}'{FAILS_TO_SYNC}", env=os.environ | variables | {"LD_PRELOAD": str(library)}
    )


@pytest.mark.parametrize("is_repaired", [False, True])
def test_event_is_not_stored_if_fsync_fails(home: Path, opened: Opened, *, is_repaired: bool):
    """Regression: the next start replayed the event from the WAL, so the application's retry duplicated it."""
    output = fail_to_sync(home)
    if is_repaired:
        os.truncate(home / "device.db", 0)
    send(device := opened(home), 3)
    assert pending(device) == [2, 3]
    assert output.startswith("outcome_unknown")
    assert "idempotency key" in output


@pytest.mark.parametrize("variables", [{}, {"SYNC_EXITS": "1"}], ids=["error", "death"])
def test_no_send_relies_on_a_wal_whose_fsync_failed(home: Path, device: Device, variables: dict[str, str]):
    """Regression: other processes appended behind a gap on the disk, and a power cut lost their events."""
    send(device, 1)
    fail_to_sync(home, **variables)
    salt = (home / "device.db-wal").read_bytes()[16:24]
    send(device, 4)
    assert salt not in (home / "device.db-wal").read_bytes()
    assert (pending(device), device.status().conditions) == ([1, 2, 4], [])


def test_a_wal_in_doubt_is_rewritten_while_a_reader_needs_it(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.storage.store.rewrite_in_place", (rewritten := list[Path]()).append)
    fail_to_sync(home, SYNC_EXITS="1")
    with closing(open_store(home)) as other, other.reading():
        send(device, 4, 5)
    assert (pending(device), rewritten) == ([2, 4, 5], [home / "device.db-wal"])


def test_a_failed_fsync_moves_all_events_to_a_new_file(plane: Plane, home: Path, device: Device):
    """Regression: the old file lacked the pages of a partial checkpoint on the disk, and a power cut lost them."""
    sent = send(device, 1)
    device.sync()
    files, inode = set(home.iterdir()), (home / "device.db").stat().st_ino
    with closing(open_store(home)) as other:
        os.truncate(home / "writing", WAL_FAILED)
        with other.reading():
            sent |= send(device, 2)
        assert other.query("SELECT state FROM events") == [("acknowledged",), ("pending",)]
    assert (home / "device.db").stat().st_ino != inode
    assert (set(home.iterdir()), device.status().conditions) == (files, [])
    device.sync()
    require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("has_wal", [False, True])
def test_a_device_opens_while_another_process_replaces_the_database(home: Path, opened: Opened, *, has_wal: bool):
    """The file was missing for a moment, which was reported as "Permission denied"."""
    with Device(home) as device:
        send(device, 1)
    file, copy = home / "device.db", home / "copy"

    def move_aside_and_connect(*arguments: Any, **options: Any) -> sqlite3.Connection:
        if not copy.exists():
            shutil.copy(file, copy)
            file.rename(home / "old")
            if has_wal:
                Path(f"{file}-wal").write_bytes(bytes(32))
        return connect(*arguments, **options)

    def finish_and_lock(_descriptor: int) -> bool:
        if not file.exists():
            shutil.copy(copy, file)
        return True

    with (
        patch("postseal.device.storage.store.connect", move_aside_and_connect),
        patch("postseal.device.system.try_lock", finish_and_lock),
    ):
        device = opened(home)
    assert (pending(device), device.status().conditions) == ([1], [])


def test_events_leave_a_disk_whose_fsync_keeps_failing(plane: Plane, home: Path, opened: Opened):
    fail_to_sync(home)
    library, _ = build_sync_shim(home.parent)
    code = "try: Device(home).sync()\nexcept HomeUnusable: pass"
    run_program(home, code, env=os.environ | {"LD_PRELOAD": str(library)})
    assert (plane.numbers("sensor"), list(home.glob("*.repaired*")), list(home.glob("damaged*"))) == ([2], [], [])
    assert opened(home).sync().pending == 0


@pytest.mark.parametrize("ending", ["close", "interrupt", "enrolment", "exit"])
def test_files_stay_untouched_after_a_failed_fsync_until_a_copy_fits(home: Path, opened: Opened, ending: str):
    """Regression: a checkpoint deleted the WAL, which had the only durable copy of some pages."""
    send(device := opened(home), 1)
    os.truncate(home / "writing", WAL_FAILED)
    wal = (home / "device.db-wal").read_bytes()
    with (
        patch("postseal.device.system.disk_bytes", return_value=(1 << 30, 4096)),
        patch(
            "postseal.device.storage.store.rewrite_in_place", side_effect=OSError(errno.ENOSPC, "")
        ),  # Copy on write.
    ):
        with pytest.raises(OutboxFull):
            send(device, 2)
        if ending == "interrupt":
            with pytest.raises(KeyboardInterrupt), device._store.reading():
                raise KeyboardInterrupt
        elif ending == "enrolment":
            with pytest.raises(OutboxFull):
                device._store.finish_enrolment()
        device.close()
    if ending == "exit":
        opens = "kept = store.Store(pathlib.Path(home, 'device.db'))"
        run_program(home, f"import pathlib, postseal.device.storage.store as store\n{opens}")
    assert (home / "device.db-wal").read_bytes() == wal
    send(device := opened(home), 3)
    assert pending(device) == [1, 3]


def test_an_outbox_without_room_for_a_copy_drains_after_a_failed_fsync(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Both files are written again instead. SQLite keeps its lock, or another process would delete the WAL."""
    send(device, 1, 2)
    os.truncate(home / "writing", WAL_FAILED)
    monkeypatch.setattr("postseal.device.system.disk_bytes", lambda _: (1 << 30, 4096))
    with patch("postseal.private_files._sync", wraps=os.fsync) as sync:
        device._store.require_writable()
    assert sync.call_count == 2
    run_program(home, "Device(home).close()")
    assert (home / "device.db-wal").exists()
    assert device.sync().pending == 0
    assert plane.numbers("sensor") == [1, 2]


@pytest.mark.parametrize("later_commits", [0, 3])
def test_blocks_that_vanish_after_a_failed_fsync_cost_no_event(home: Path, device: Device, later_commits: int):
    """The system evicts the only good copy of a frame. Regression: later frames hid the gap, and it stayed."""
    send(device, 1)
    device._store.require_writable()
    end = (home / "device.db-wal").stat().st_size
    for _ in range(later_commits):
        device._store.require_writable()
    with (home / "device.db-wal").open("r+b") as wal:
        wal.seek(end - 4096)
        wal.write(bytes(4096))
    os.truncate(home / "writing", WAL_FAILED)
    with closing(sqlite3.connect(home / "device.db")) as reader:
        with suppress(sqlite3.DatabaseError):
            reader.executescript("BEGIN; SELECT count(*) FROM events")
        send(device, 2)
    after_cut = shutil.copytree(home, home.with_name("after"), ignore=shutil.ignore_patterns("*-shm", "*-copy"))
    with Device(after_cut) as restarted:
        assert pending(restarted) == [1, 2]
