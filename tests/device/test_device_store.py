"""The files of a device's home stay private. A missing or foreign file is reported in one line and preserved."""

import os
import shutil
import sqlite3
import stat
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import patch

import pytest
from plane import Opened, Plane, beat, open_store, pending, program, run_program, send

from postseal.device import Device, Event, HomeUnusable, NotEnrolled
from postseal.device.storage.database import create
from postseal.device.system import child_options
from until import WAIT_LIMIT_S, until


def test_a_database_that_cannot_shrink_is_not_written(home: Path, opened: Opened):
    with closing(sqlite3.connect(home / "device.db")) as database:
        database.executescript("PRAGMA auto_vacuum = NONE; VACUUM; CREATE TABLE t (x); DROP TABLE t")
    store = opened(home)._store
    with patch.object(store, "transaction", side_effect=AssertionError):
        store.shrink(has_floor=False)


def test_unmounted_disk_is_reported_and_the_device_recovers(home: Path, opened: Opened):
    """Nothing is created at the mount point."""
    device = opened(home)
    send(device, 1)
    home.rename(home.with_name("disk"))
    home.mkdir(0o700)  # the mount point
    for _ in range(2):
        with pytest.raises(HomeUnusable, match="Mount its disk"):
            send(device, 2)
    with pytest.raises(NotEnrolled, match="mount"):
        Device(home)
    shutil.rmtree(home)
    with pytest.raises(HomeUnusable):
        send(device, 2)
    home.with_name("disk").rename(home)
    send(device, 3)
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("pending")] == [1, 3]
    assert device.status().conditions == []


def test_a_deleted_wal_is_saved_while_other_connections_are_open(home: Path, opened: Opened):
    first, second = opened(home), opened(home)
    send(first, 1, 2, 3)
    (home / "device.db-wal").unlink()
    send(first, 4)
    first.close()
    send(second, 5)
    assert (pending(second), second.status().conditions) == ([1, 2, 3, 4, 5], [])


def test_starting_a_program_keeps_the_wal(home: Path, device: Device):
    """Regression: another program took the WAL's space on a full disk, so no result could be stored."""
    send(device, 1)
    with child_options(home / "program.apollo") as options:
        subprocess.run(["/bin/true"], check=True, **options)
    assert (home / "device.db-wal").exists()


def test_unenrolled_home_is_reported_and_no_file_is_created(tmp_path: Path):
    with pytest.raises(NotEnrolled, match="postseal device init"):
        Device(tmp_path / "home")
    assert not (tmp_path / "home").exists()


def test_an_open_device_does_not_undo_an_upgrade_by_another_process(home: Path):
    with Device(home) as device, closing(sqlite3.connect(home / "device.db")) as other:
        device.status()
        other.executescript("CREATE TABLE later (a); PRAGMA user_version = 99")
        for write in (device._store.require_writable, lambda: device.send("acme.line", {})):
            with pytest.raises(HomeUnusable, match="another release"):
                write()
        assert other.execute("PRAGMA user_version").fetchone() == (99,)


def test_database_of_another_program_or_release_is_not_modified(home: Path):
    database = home / "device.db"
    with closing(sqlite3.connect(database)) as other:
        other.executescript("ALTER TABLE events ADD COLUMN later; PRAGMA user_version = 99")
    with pytest.raises(HomeUnusable, match="another release"):
        Device(home)
    database.unlink()
    with closing(sqlite3.connect(database)) as other:
        other.execute("CREATE TABLE t (x)")
    with pytest.raises(HomeUnusable, match="not a device database"):
        Device(home)


def test_files_are_private_regardless_of_umask(plane: Plane, tmp_path: Path):
    """A directory that others can access is not used."""
    before = os.umask(0)
    try:
        plane.enrol(tmp_path / "home", "sensor")
        with Device(tmp_path / "home") as device:
            send(device, 1)
            device.sync()
            device.rotate_key()
            device.receive(lambda _event: None)
            found = [tmp_path / "home", *(tmp_path / "home").rglob("*")]
            assert {file.name for file in found} >= {"device.db", "device.db-wal", "syncing", "renewing", "keys"}
            assert [file for file in found if stat.S_IMODE(file.stat().st_mode) & 0o077] == []
        (tmp_path / "open").mkdir(mode=0o755)
        with pytest.raises(HomeUnusable, match="chmod 700"):
            plane.enrol(tmp_path / "open", "other")
    finally:
        os.umask(before)


def test_home_on_a_group_accessible_volume_is_made_private(home: Path, opened: Opened):
    """With `fsGroup`, Kubernetes grants group access to all files on every mount."""
    for path in (home, *home.rglob("*")):
        path.chmod(path.stat().st_mode | 0o2070)
    device = opened(home)
    send(device, 1)
    assert device.sync().acknowledged == 1
    device.rotate_key()
    assert stat.S_IMODE(home.stat().st_mode) & 0o077 == 0


@pytest.mark.parametrize("action", ["open", "enrol"])
def test_root_leaves_the_group_its_access_to_roots_home(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch, action: str
):
    """Regression: one `status` by root locked out an application that reached its home through `fsGroup`."""
    real_stat = Path.stat

    def stat_as_roots(path: Path, **options: bool) -> os.stat_result:
        status = real_stat(path, **options)
        return os.stat_result((*status[:4], 0, 2000, *status[6:])) if path == home else status

    home.chmod(0o2775)
    monkeypatch.setattr(Path, "stat", stat_as_roots)
    monkeypatch.setattr("postseal.private_files._give_to_owner", lambda *_: None)
    Device.inspect(home) if action == "open" else plane.enrol(home, "sensor", adds_key=True)
    assert stat.S_IMODE(home.stat().st_mode) == 0o2770


@pytest.mark.parametrize("action", ["open", "enrol"])
def test_a_home_that_was_restored_without_its_modes_is_made_private(plane: Plane, home: Path, action: str):
    """Regression: all users could read the credential in the database."""
    home.chmod(0o755)
    Device.inspect(home) if action == "open" else plane.enrol(home, "sensor", adds_key=True)
    assert stat.S_IMODE(home.stat().st_mode) == 0o700


@pytest.mark.parametrize(("name", "mode"), [("keys", 0o755), ("device.db", 0o1777)])
def test_a_shared_folder_that_is_mistaken_for_a_home_stays_open_to_others(tmp_path: Path, name: str, mode: int):
    (tmp_path / name).mkdir()
    tmp_path.chmod(mode)
    Device.inspect(tmp_path)
    assert tmp_path.stat().st_mode & 0o007 == mode & 0o007


@pytest.mark.parametrize("name", ["device.db", "device.db-wal", "keys"])
def test_a_file_of_another_account_is_named(home: Path, name: str):
    """Regression: after a restore by root, the error reported a full disk or asked for a new code."""
    (home / name).touch()
    (home / name).chmod(0)
    if name == "device.db-wal":  # SQLite corrects the mode of an empty WAL.
        os.truncate(home / name, 1)
    as_others = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    command = [*as_others, *program(home, "print(*Device.inspect(home).conditions)")]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    (home / name).chmod(0o700)
    assert str(home / name) in done.stdout
    assert "Permission denied. Run this as the owner" in done.stdout


def test_the_wal_stays_small(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    for module in ("database", "store"):
        monkeypatch.setattr(f"postseal.device.storage.{module}.CHECKPOINT_BYTES", 100_000)
    send(device, *range(1, 31))
    assert (home / "device.db-wal").stat().st_size < 200_000


def test_threads_write_in_the_order_of_their_arrival(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: many threads polled the file lock, and starved each other and the upload."""
    order: list[int] = []

    def write(number: int) -> None:
        with device._store.transaction(durable=False):
            order.append(number)

    monkeypatch.setattr("postseal.device.storage.store.STALLED_S", WAIT_LIMIT_S)
    with ThreadPoolExecutor(20) as threads, device._store.transaction():
        for number in range(20):
            threads.submit(write, number)
            until(lambda number=number: len(device._store._writers[False]) == number + 2)
    assert order == list(range(20))


def test_a_thread_that_hangs_is_not_called_another_process(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.storage.store.STALLED_S", 0.01)
    monkeypatch.setattr("postseal.device.storage.store.BUSY_TIMEOUT_S", 0)
    with ThreadPoolExecutor() as threads, device._store.transaction():
        assert "locked by another thread" in str(threads.submit(device._store.require_writable).exception())


def test_using_a_closed_device_raises_a_clear_error(home: Path):
    with Device(home) as device:
        pass
    with pytest.raises(HomeUnusable, match="was closed"):
        send(device, 1)
    device.close()


def test_database_creation_tolerates_leftovers_and_never_overwrites(tmp_path: Path):
    for end in ("", "-wal", "-journal"):
        (tmp_path / f"device.db.new{end}").write_bytes(b"left over")
    create(tmp_path / "device.db")
    open_store(tmp_path).close()
    assert [file.name for file in tmp_path.iterdir()] == ["device.db"]
    before = (tmp_path / "device.db").read_bytes()
    with pytest.raises(HomeUnusable, match="exists"):
        create(tmp_path / "device.db")
    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"device.db": before}


@pytest.mark.parametrize("spoil", [Path.unlink, lambda file: file.chmod(0o644), lambda file: file.write_text("x")])
def test_missing_or_exposed_private_key_is_reported_and_nothing_is_stored(home: Path, spoil: Callable[[Path], None]):
    with Device(home) as device:
        spoil(next((home / "keys").iterdir()))
        [condition] = device.status().conditions
        remedy = "device rotate-key" if "chmod 600" in condition.text else "device invite --add-key"
        assert (condition.code, remedy in condition.advice) == ("key_unusable", True)
        with pytest.raises(HomeUnusable, match="private key"):
            send(device, 1)
        assert device.status().streams[0].pending == 0


def test_a_damaged_note_of_an_enrolment_is_ignored(plane: Plane, home: Path):
    """An empty file made every enrolment crash."""
    (home / "enrolling").touch()
    plane.enrol(home, "sensor", adds_key=True)
    assert not (home / "enrolling").exists()


def test_a_relative_home_survives_a_change_of_directory(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(home.parent)
    with Device(home.name) as device:
        monkeypatch.chdir("/")
        send(device, 1)


def test_file_errors_name_a_remedy(home: Path, device: Device):
    (home / "syncing").unlink()
    (home / "syncing").mkdir()
    with pytest.raises(HomeUnusable, match=r"Is a directory\. Check this path"):
        device.sync()
    send(device, 1)  # This loads the key.
    device._workers.renewer._keys._folder = home / "device.db"
    with pytest.raises(HomeUnusable, match="cannot be written"):
        device.rotate_key()


def test_a_sync_does_not_read_all_projects_for_each_project(
    service: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the first sync of a thousand projects took minutes."""
    projects, statements = [f"p{number}" for number in range(15)], list[str]()
    service.with_tenant(*projects).enrol(tmp_path / "home", "sensor", *projects)
    monkeypatch.setattr("postseal.device.storage.database.VERIFY_INTERVAL_S", WAIT_LIMIT_S)
    monkeypatch.setattr("postseal.device.sending.sync.POLL_S", WAIT_LIMIT_S)
    device = opened(tmp_path / "home")
    device.send_all(Event("heartbeat", beat(1), project=project) for project in projects)
    device._store._connection.set_trace_callback(statements.append)
    assert device.sync().acknowledged == len(projects)
    assert 0 < sum(statement.endswith("ORDER BY project") for statement in statements) < len(projects)


@pytest.mark.parametrize("then", ["durable write", "other connection", "time"])
def test_a_project_that_is_damaged_while_the_device_runs_is_repaired(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, then: str
):
    """A write that skips the projects must not make their damage part of the checksum."""
    monkeypatch.setattr("postseal.device.storage.database.VERIFY_INTERVAL_S", WAIT_LIMIT_S)
    store = (device := opened(home))._store
    store._connection.execute("UPDATE streams SET open = 0")  # Like a page that was read again from a bad disk.
    store.write("UPDATE device SET contact_ms = 1", durable=False)
    if then == "durable write":
        send(device, 1)
    elif then == "other connection":
        with closing(sqlite3.connect(home / "device.db")) as other, other:
            other.execute("UPDATE streams SET highest = 1")
    else:
        store._checksum._expires_s -= WAIT_LIMIT_S
    assert len(device.outbox.streams()) == 1


def test_a_device_needs_no_folder_for_temporary_files(home: Path, tmp_path: Path):
    """Regression: in a container with a read-only root, every send failed once the outbox had grown."""
    (temporary := tmp_path / "temporary").mkdir()
    os.utime(temporary, (0, 0))
    code = """
with Device(home) as device:
    for _ in range(3):
        device.send("acme.log", {"text": "x" * 60_000})
    device.sync()
    device.outbox.drop(1)"""
    run_program(home, code, env=os.environ | {"SQLITE_TMPDIR": str(temporary)})
    assert temporary.stat().st_mtime == 0


def test_a_damaged_identity_whose_checksum_reads_as_zero_is_repaired(home: Path, opened: Opened):
    """Regression: a flipped bit shifted the columns, and 0 meant that the checksum was not computed yet."""
    with Device(home) as device:
        send(device, 1)
    with closing(sqlite3.connect(home / "device.db")) as database, database:
        database.execute("UPDATE device SET trusted = x'00', checksum = 0")
    assert opened(home).sync().acknowledged == 1


def test_a_changed_comment_in_the_schema_is_no_damage(home: Path, opened: Opened):
    """SQLite stores the comments, so an upgrade that rewords one would start a repair on every device."""
    with closing(sqlite3.connect(home / "device.db")) as database, database:
        database.execute("PRAGMA writable_schema = ON")
        database.execute("UPDATE sqlite_master SET sql = replace(sql, '-- ', '-- Earlier wording: ')")
    assert opened(home).status().conditions == []


def test_copy_on_write_is_turned_off_before_the_files_are_created(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: on a full Btrfs disk, SIGBUS killed the application. A file inherits the flag when it is created."""
    no_atime, no_cow, calls = 0x80, 0x80_0000, list[tuple[int, list[str]]]()

    def ioctl(folder: int, _request: int, argument: bytes) -> bytes:
        if flags := int.from_bytes(argument, sys.byteorder):
            calls.append((flags, os.listdir(folder)))
        return no_atime.to_bytes(4, sys.byteorder)

    monkeypatch.setattr("fcntl.ioctl", ioctl)
    (home := tmp_path / "home").mkdir()
    create(home / "device.db")
    open_store(home).close()
    assert calls == [(no_atime | no_cow, []), (no_atime | no_cow, ["device.db"])]
