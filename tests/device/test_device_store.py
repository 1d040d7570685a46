"""Device storage that is damaged, missing, full or read-only is reported in one line and preserved."""

import errno
import os
import shutil
import signal
import sqlite3
import stat
import subprocess
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import patch

import pytest
from plane import Opened, Plane, beat, program, require_once, run_program, send

from disks import build_sync_shim, in_own_namespace, mounted, read_only, with_bad_blocks
from postseal.device import Device, DeviceError, Event, HomeUnusable, NotEnrolled, OutboxFull, repair
from postseal.device.database import connect, create
from postseal.device.home import DISK_ADVICE
from postseal.device.store import WAL_FAILED, Store

DIES = "device = Device(home)\nfor number in range(1, 61): send(device, number)\nos._exit(0)"


def events_page(file: Path) -> int:
    """The number of a page with events, from 0."""
    content = file.read_bytes()
    found = [at // 4096 for at in range(0, len(content), 4096) if b"controlplane/v1" in content[at : at + 4096]]
    return found[len(found) // 2]


def scribble(file: Path, page: int, content: bytes | None = None) -> None:
    """Corrupt one page."""
    with file.open("r+b") as opened:
        opened.seek(page * 4096)
        opened.write(Random(1).randbytes(4096) if content is None else content)


@pytest.mark.parametrize(
    ("damage", "at_least"),
    [
        (lambda file: scribble(file, events_page(file)), 90),
        (lambda file: scribble(file, 0), 99),
        (lambda file: scribble(file, 2), 99),
        (lambda file: os.truncate(file, file.stat().st_size // 2), 10),
        (lambda file: os.truncate(file, 0), 0),
        (Path.unlink, 0),
        (lambda file: file.write_bytes(Random(1).randbytes(20_000)), 0),
    ],
    ids=["events", "header", "identity", "truncated", "empty", "missing", "all"],
)
def test_a_damaged_database_is_repaired(
    plane: Plane, home: Path, opened: Opened, damage: Callable[[Path], None], at_least: int
):
    """Readable events arrive. The device continues unattended and reports how many may be lost."""
    with Device(home) as device:
        send(device, 1)
        device.sync()
        kept = {sent.sequence for sent in device.send_all([Event("heartbeat", beat(n)) for n in range(2, 101)])}
    damage(home / "device.db")
    device = opened(home)
    assert device.send("heartbeat", beat(101)).sequence not in kept
    assert device.sync().pending == 0
    arrived = plane.retained("sensor")
    assert plane.cursor("sensor") == (101, 101)
    numbers = [event["data"]["uptimeMs"] for event in arrived.values() if event["data"]["uptimeMs"]]
    assert numbers == sorted(set(numbers))
    assert {1, 101} <= set(numbers)
    assert len(numbers) >= at_least + 2
    [condition] = [each for each in device.status().conditions if each.code == "database_repaired"]
    assert f"waiting events were saved, up to {101 - len(numbers)} may be lost" in condition.text
    [damaged] = home.glob("damaged-*")
    assert str(damaged) in condition.advice
    shutil.rmtree(damaged)
    assert device.status().conditions == []


@pytest.mark.parametrize(
    "damage",
    [
        lambda log: scribble(log, log.stat().st_size // 8192),
        lambda log: scribble(log, 0, bytes(4096)),
        lambda log: scribble(log, 0, Random(1).randbytes(16_384)),
    ],
    ids=["within", "header", "first frames"],
)
def test_a_damaged_log_loses_only_what_was_damaged(
    plane: Plane, home: Path, opened: Opened, damage: Callable[[Path], None]
):
    """SQLite ignores its WAL after a damaged page. Repair reads those events and reuses no sequence."""
    run_program(home, DIES)
    damage(home / "device.db-wal")
    device = opened(home)
    assert device.send("heartbeat", beat(61)).sequence == 61
    device.sync()
    arrived = {event["data"]["uptimeMs"] for event in plane.retained("sensor").values()} - {0}
    assert len(arrived) > 45
    assert plane.cursor("sensor") == (61, 61)


@pytest.mark.parametrize(
    ("wal", "text_bytes"), [("intact", 3_000), ("intact", 6_000), ("damaged", 3_000), ("cut", 3_000)]
)
def test_a_repair_after_a_shrink_restores_no_dropped_event_and_loses_none(
    home: Path, tmp_path: Path, text_bytes: int, wal: str
):
    """Until a checkpoint truncates the file, its end keeps the old copies of the moved pages."""
    events = [Event("acme.unknown", {"text": "x" * text_bytes})] * 30
    with Device(home) as device:
        device.send_all(events)
        device._store.write("UPDATE events SET state = iif(id < 25, 'acknowledged', 'rejected'), reason = 'x'")
    file = tmp_path / "crashed" / "device.db"
    with Device(home) as device, closing(sqlite3.connect(home / "device.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM device")  # The reader blocks the checkpoint.
        device.outbox.drop_acknowledged()
        device.outbox.drop(30)
        shutil.copytree(home, file.parent)
        log = (home / "device.db-wal").read_bytes()
        if wal == "cut":  # The file is newer than the remaining WAL, and has grown again.
            device.send_all(events)
            reader.executescript("PRAGMA wal_checkpoint")  # This ends the reader's transaction first.
            shutil.copy(home / "device.db", file)
    Path(f"{file}-wal").write_bytes(log.replace(b'"sequence":29', b'"sequence":??') if wal == "damaged" else log)
    repair.rebuild(file, create, keeps_acknowledged=True)
    with closing(sqlite3.connect(file)) as database:
        rejected = {number for [number] in database.execute("SELECT id FROM events WHERE state = 'rejected'")}
        [last] = database.execute("SELECT max(sequence) FROM events").fetchone()
    assert (rejected - {30}, last == 60) == (set(range(25, 30)), wal == "cut")
    assert wal != "intact" or 30 not in rejected


def test_a_database_that_cannot_shrink_is_not_written(home: Path, opened: Opened):
    with closing(sqlite3.connect(home / "device.db")) as database:
        database.executescript("PRAGMA auto_vacuum = NONE; VACUUM; CREATE TABLE t (x); DROP TABLE t")
    store = opened(home)._store
    with patch.object(store, "transaction", side_effect=AssertionError):
        store.shrink(has_floor=False)


def test_garbage_in_the_log_is_not_taken_for_pages(home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: a random page number made the file terabytes long, and the repair read all of it."""
    monkeypatch.setattr("postseal.device.repair._read_records", lambda _file: [])
    run_program(home, DIES)
    scribble(home / "device.db-wal", 0, b"\0\1\1\1" * 4096)
    with Device(home) as device:
        assert device.send("heartbeat", beat(61)).sequence == 61
    assert (home / "damaged-1" / "device.db").stat().st_size < 1 << 20


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: os.truncate(file, 0)])
def test_wal_of_a_dead_process_outlives_its_database(home: Path, opened: Opened, damage: Callable[[Path], None]):
    """SQLite's log has the newest events: it is neither deleted nor mixed into a new database."""
    run_program(home, DIES)
    damage(home / "device.db")
    assert opened(home).status().streams[0].pending == 60


def test_processes_switch_to_the_database_that_another_one_repaired(home: Path, opened: Opened):
    one, other = opened(home), Device(home)
    for device, number in ((one, 1), (other, 2)):
        send(device, number)
    os.truncate(home / "device.db", 0)
    with Device(home) as third:
        send(third, 3)
    send(other, 4)
    send(one, 5)
    other.close()
    numbers = [entry.data["uptimeMs"] for entry in one.outbox.entries("pending")]
    assert numbers == [1, 2, 3, 4, 5]


def test_a_deleted_log_loses_nothing(home: Path):
    """Events stored after the WAL is deleted must not go to the deleted file."""
    device = Device(home)
    send(device, 1)
    (home / "device.db-wal").unlink()
    send(device, 2)
    shutil.copytree(home, home.with_name("killed"))  # as a `kill -9` would leave it
    with Device(home.with_name("killed")) as killed:
        assert [entry.data["uptimeMs"] for entry in killed.outbox.entries("pending")] == [1, 2]
    device.close()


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


def test_unenrolled_home_is_reported_and_no_file_is_created(tmp_path: Path):
    with pytest.raises(NotEnrolled, match="postseal device init"):
        Device(tmp_path / "home")
    assert not (tmp_path / "home").exists()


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


def test_an_administrators_commands_leave_no_files_of_root(home: Path):
    """After `sudo postseal device …` the service's own account can still use everything."""
    owner = 4321 if os.geteuid() == 0 else os.geteuid()
    for path in (home, *home.rglob("*")):
        os.chown(path, owner, -1)
    for name in ("syncing", "receiving", "renewing", "writing", "device.db-copy"):
        (home / name).unlink(missing_ok=True)
    with Device(home) as device:
        send(device, 1)
        device.sync()
        device.rotate_key()
        device.receive(lambda _event: None)
        os.truncate(home / "device.db", 0)
    with Device(home) as device:
        send(device, 1)
        found = list(home.rglob("*"))
        assert {"device.db-wal", "damaged-1", "renewing", "device.db-copy"} <= {path.name for path in found}
        assert {path.stat().st_uid for path in found} == {owner}


def test_a_file_of_another_account_is_named(home: Path):
    """Regression: after a restore by root, the error reported a full disk."""
    (home / "device.db").chmod(0)
    as_others = ["setpriv", "--bounding-set", "-dac_override,-dac_read_search"] if os.geteuid() == 0 else []
    command = [*as_others, *program(home, "print(*Device.inspect(home).conditions)")]
    done = subprocess.run(command, check=True, capture_output=True, text=True)
    assert f"{home / 'device.db'} cannot be used: Permission denied. Run this as the owner" in done.stdout


def test_an_outbox_that_filled_its_disk_recovers_by_itself(plane: Plane, tmp_path: Path):
    """There was no room to record acknowledgements, so the device stayed full for ever."""
    if in_own_namespace(f"{__file__}::test_an_outbox_that_filled_its_disk_recovers_by_itself"):
        return
    sent: dict[str, int] = {}
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            for _ in range(2):
                with pytest.raises(OutboxFull, match="is full"):
                    send_on(device, sent)
                assert device.sync().acknowledged > 1000
                assert device.status().conditions == []
            require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_full", [True, False], ids=["full", "read-only"])
def test_all_events_leave_a_disk_that_cannot_be_written(plane: Plane, tmp_path: Path, *, is_full: bool):
    """Regression: only the first batch was sent, repeatedly."""
    if in_own_namespace(f"{__file__}::test_all_events_leave_a_disk_that_cannot_be_written"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            sent = send(device, *range(1, 301))
        if is_full:
            fill(disk / "others")
        with (
            nullcontext() if is_full else read_only(disk),
            Device(disk / "home") as device,
            pytest.raises(DeviceError, match=r"received 300 events.*disk"),
        ):
            device.sync()
        assert plane.cursor("sensor") == (300, 300)
        (disk / "others").unlink(missing_ok=True)
        with Device(disk / "home") as device:
            assert device.sync().pending == 0
            require_once(plane, device, "sensor", sent)


def test_an_unknown_kind_holds_up_nothing_while_the_outbox_is_unwritable(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    def refuse(*_: object) -> None:
        raise HomeUnusable("the disk is read-only")

    device.send_all([Event("acme.unknown", {"text": "x" * 60_000}), Event("heartbeat", beat(1))])
    monkeypatch.setattr(device.outbox, "settle", refuse)
    with pytest.raises(HomeUnusable):
        device.sync()
    assert plane.numbers("sensor") == [1]


def test_a_restored_device_sends_nothing_while_its_outbox_is_unwritable(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The device skipped its stream check, and filled a gap of the original with another event."""

    def refuse(*_: object) -> None:
        raise HomeUnusable("the disk is read-only")

    send(device, 1)
    plane.query("UPDATE streams SET highest = 2, above = '\\x02' WHERE tenant = %s")
    monkeypatch.setattr(device.outbox, "block", refuse)
    with pytest.raises(HomeUnusable):
        device.sync()
    assert plane.numbers("sensor") == []


def send_on(device: Device, sent: dict[str, int]) -> None:
    """Send until it fails."""
    while True:
        number = len(sent) + 1
        sent[device.send("heartbeat", beat(number)).event_id] = number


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


def pending(device: Device) -> list[int]:
    return [entry.data["uptimeMs"] for entry in device.outbox.entries("pending", limit=1_000)]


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
    monkeypatch.setattr("postseal.device.store.rewrite_in_place", (rewritten := list[Path]()).append)
    fail_to_sync(home, SYNC_EXITS="1")
    with closing(Store(home / "device.db")) as other, other.reading():
        send(device, 4, 5)
    assert (pending(device), rewritten) == ([2, 4, 5], [home / "device.db-wal"])


def test_a_failed_fsync_moves_all_events_to_a_new_file(plane: Plane, home: Path, device: Device):
    """Regression: the old file lacked the pages of a partial checkpoint on the disk, and a power cut lost them."""
    sent = send(device, 1)
    device.sync()
    files, inode = set(home.iterdir()), (home / "device.db").stat().st_ino
    with closing(Store(home / "device.db")) as other:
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
        patch("postseal.device.store.connect", move_aside_and_connect),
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
        patch("postseal.device.store.rewrite_in_place", side_effect=OSError(errno.ENOSPC, "")),  # Copy on write.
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
        run_program(
            home, "import pathlib, postseal.device.store as store\nkept = store.Store(pathlib.Path(home, 'device.db'))"
        )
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


def test_the_wal_stays_small(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    for module in ("database", "store"):
        monkeypatch.setattr(f"postseal.device.{module}.CHECKPOINT_BYTES", 100_000)
    send(device, *range(1, 31))
    assert (home / "device.db-wal").stat().st_size < 200_000


def test_a_bad_sector_in_the_wal_costs_only_its_own_events(home: Path, opened: Opened, tmp_path: Path):
    """Regression: every repair failed."""
    run_program(home, DIES)
    code = "from postseal.device import repair\nrepair.READ_RETRY_S = 0\nsend(Device(home), 61)"
    run_program(home, code, env=with_bad_blocks(tmp_path, home / "device.db-wal", range(25, 26)))
    assert pending(opened(home)) == list(range(1, 62))  # Later frames have the same page.


@pytest.mark.parametrize(
    ("code", "is_lost"),
    [
        pytest.param("time.sleep = lambda _: os.unsetenv('BAD_BLOCKS')", False, id="ends during the call"),
        pytest.param("repair.READ_RETRY_S = 0", False, id="ends after the call"),
        pytest.param("repair.READ_RETRY_S = repair.POSTPONE_S = 0", True, id="lasts"),
    ],
)
def test_a_repair_waits_for_a_read_fault_to_end(home: Path, opened: Opened, code: str, *, is_lost: bool):
    """Regression: heartbeats replaced intact events."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 201)])
    code = f"from postseal.device import repair\n{code}\nprint(*Device.inspect(home).conditions)"
    output = run_program(home, code, env=with_bad_blocks(home.parent, home / "device.db", range(1, 25)))
    assert ("24 blocks" in output) == ("READ_RETRY_S = 0" in code)
    assert (len(pending(opened(home))) < 200) == is_lost


@pytest.mark.parametrize(("clock", "is_lost"), [("time", False), ("monotonic", True)])
def test_only_running_time_ends_the_wait_of_a_repair(home: Path, opened: Opened, clock: str, *, is_lost: bool):
    """Regression: a step of the wall clock, or a night without power, gave up all events."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 201)])
    code = f"""from postseal.device import repair
repair.READ_RETRY_S = 0
Device.inspect(home)
time.{clock} = lambda read=time.{clock}: read() + 3_600
Device.inspect(home)"""
    run_program(home, code, env=with_bad_blocks(home.parent, home / "device.db", range(1, 25)))
    assert (len(pending(opened(home))) < 200) == is_lost


def test_a_repair_that_died_before_its_last_rename_is_reported(home: Path, opened: Opened):
    os.truncate(home / "device.db", 0)
    Device(home).close()
    (home / "damaged-1").rename(home / "damaged")
    assert [condition.code for condition in opened(home).status().conditions] == ["database_repaired"]


def test_a_repair_ignores_the_sequence_of_an_event_rejected_under_another_name(
    plane: Plane, home: Path, opened: Opened
):
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(1)), Event("acme.unknown", {})])
        assert device.sync().rejected == 1
    plane.enrol(home, "second")
    scribble(home / "device.db", 0, b"X")
    assert opened(home).send("heartbeat", beat(2)).sequence == 1


def test_a_read_only_disk_is_reported(plane: Plane, tmp_path: Path, opened: Opened):
    """Nothing is stored or sent, whether or not the device was already open."""
    if in_own_namespace(f"{__file__}::test_a_read_only_disk_is_reported"):
        return
    with mounted(tmp_path / "disk", 8) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            sent = send(device, 1)
        with read_only(disk):
            device = opened(disk / "home")
            with pytest.raises(HomeUnusable, match="Mount this disk for writing"):
                send(device, 2)
            with pytest.raises(HomeUnusable, match="Mount this disk for writing"):
                device.sync()
            status = device.status()
            assert status.streams[0].pending == 1
            assert [each.advice for each in status.conditions] == [DISK_ADVICE[errno.EROFS]]
            with pytest.raises(HomeUnusable, match="cannot be written"):
                plane.enrol(disk / "home", "other")
            with pytest.raises(HomeUnusable, match="cannot be created"):
                plane.enrol(disk / "new", "other")
        device.sync()
        require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_killed", [False, True], ids=["closed", "killed"])
def test_a_device_opens_on_a_full_disk(plane: Plane, tmp_path: Path, opened: Opened, *, is_killed: bool):
    """SQLite has no room for its WAL index. Pending events are sent, and the status gives the remedy."""
    if in_own_namespace(f"{__file__}::test_a_device_opens_on_a_full_disk"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "first", "sensor")
        with Device(disk / "first") as device:
            sent = send(device, 1)
            if is_killed:
                shutil.copytree(disk / "first", disk / "home")
                (disk / "home" / "device.db-shm").unlink()
        if not is_killed:
            (disk / "first").rename(disk / "home")
        fill(disk / "others")
        status = Device.inspect(disk / "home")
        assert (status.streams[0].pending, [each.code for each in status.conditions]) == (1, ["disk_full"])
        device = opened(disk / "home")
        with pytest.raises(OutboxFull, match="Free some space"):
            send(device, 2)
        with pytest.raises(OutboxFull, match="Free some space"):
            device.sync()
        assert plane.retained("sensor")
        plane.deliver("sensor")
        assert device.receive(lambda _event: None).handled == 1
        plane.deliver("sensor")
        (disk / "home" / "results").rename(disk / "results")
        with pytest.raises(OutboxFull, match="Free some space"):
            device.receive(lambda _event: pytest.fail("it could not be recorded, and would run again"))
        (disk / "results").replace(disk / "home" / "results")
        (disk / "others").unlink()
        assert device.receive(lambda _event: None).handled == 1
        device.sync()
        assert len(plane.retained("sensor")) == 3
        require_once(plane, device, "sensor", sent)


def test_status_says_that_a_disk_without_inodes_hides_problems(plane: Plane, tmp_path: Path):
    if in_own_namespace(f"{__file__}::test_status_says_that_a_disk_without_inodes_hides_problems"):
        return
    with mounted(tmp_path / "disk", 8, inodes=50) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            with suppress(OSError):
                for number in range(50):
                    (disk / str(number)).touch()
            [condition] = device.status().conditions
            assert (condition.code, "cannot be recorded" in condition.text) == ("disk_full", True)


def fill(file: Path) -> None:
    """Write until the disk is full."""
    with file.open("wb", buffering=0) as opened, suppress(OSError):
        while opened.write(bytes(4096)):
            pass


FORKS_WHILE_IT_WRITES = """
device = Device(home)
with device._store.transaction():
    if os.fork() == 0:
        try:
            send(device, 1)
        except HomeUnusable as error:
            print(error)
        device.close()
        sys.exit()
    os.wait()
send(device, 2)
"""


def test_child_forked_during_a_transaction_gets_an_error(home: Path, opened: Opened):
    """A signal handler may fork at any time, and the inherited connection could corrupt the file."""
    assert "was forked inside a transaction" in run_program(home, FORKS_WHILE_IT_WRITES)
    assert [entry.data["uptimeMs"] for entry in opened(home).outbox.entries("pending")] == [2]


FORKS = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
device = Device(home)
send(device, 1)
device.sync()
may_go_on, closed = os.pipe()
if os.fork() == 0:
    own = Device(home) if how == "own" else device
    send(own, 2)
    own.sync()
    os.kill(os.getppid(), signal.SIGUSR1)
    os.read(may_go_on, 1)
    send(own, 3)
    os.kill(os.getpid(), signal.SIGKILL)
signal.sigwait([signal.SIGUSR1])
device.sync()
device.close()
os.write(closed, b"x")
os.wait()
"""


@pytest.mark.parametrize("how", ["inherited", "own"])
def test_a_forked_child_loses_nothing(plane: Plane, home: Path, opened: Opened, how: str):
    """The child's events survive its exit and the parent's close, which makes SQLite delete the WAL."""
    run_program(home, f"how = {how!r}{FORKS}")
    device = opened(home)
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("pending")] == [3]
    device.sync()
    assert plane.numbers("sensor") == [1, 2, 3]


FORKS_BESIDE_AN_UNFINISHED_OR_DROPPED_DEVICE = """
import gc
from pathlib import Path
from postseal.device import client

def count_open():
    return sum("device.db" in str(each.resolve()) for each in Path("/proc/self/fd").iterdir())

def fork(*_):
    if os.fork() == 0:
        os._exit(count_open())
    print(os.waitstatus_to_exitcode(os.wait()[1]))

gc.disable()
send(Device(home), 1)
Device(home).outbox.streams()
print(count_open())
outbox = Device(home).outbox
outbox.streams()
fork()
client._Workers = fork  # Another thread could fork at this point of the constructor.
Device(home)
"""


def test_a_child_inherits_no_connection_of_a_device_that_is_dropped_or_still_opening(home: Path):
    """The child's own connection would share SQLite's record of the parent's locks, and lose events."""
    assert run_program(home, FORKS_BESIDE_AN_UNFINISHED_OR_DROPPED_DEVICE).split() == ["0", "0", "0"]


FORKS_IN_C = """
import ctypes
device, (gone, alive) = Device(home), os.pipe()
send(device, 1)
if ctypes.PyDLL(None).fork() == 0:
    os.close(alive)
    os.read(gone, 1)
    try:
        send(device, 3)
    except HomeUnusable as error:
        print(error, flush=True)
    device.close()
else:
    device.close()
    send(device := Device(home), 2)
os._exit(0)
"""


def test_a_child_that_was_forked_without_pythons_hooks_gets_an_error(home: Path, opened: Opened):
    """Regression: it closed the inherited connection, which deleted a newer WAL."""
    output = run_program(home, FORKS_IN_C)
    assert [entry.data["uptimeMs"] for entry in opened(home).outbox.entries("pending")] == [1, 2]
    assert "after the fork" in output


DIES_BEFORE_ITS_CHILD = """
device = Device(home)
device.sync()
home = device._home
with home.lock("syncing"), home.lock("receiving"), home.lock("renewing"):
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_child_that_outlives_its_parent_keeps_no_lock(home: Path, opened: Opened):
    """An application that is killed and started again sends and receives at once, whatever it had forked."""
    with subprocess.Popen(program(home, DIES_BEFORE_ITS_CHILD), stdin=subprocess.PIPE) as process:
        assert process.wait(timeout=60) == -signal.SIGKILL
        device = opened(home)
        send(device, 1)
        assert device.sync(retry_for_s=0).acknowledged == 1
        device.receive(lambda _event: None)
        device.rotate_key()


def test_a_child_gets_a_lock_that_its_parent_held_at_the_fork(home: Path):
    code = """
home = Device(home)._home
with home.lock("syncing"):
    if os.fork() == 0:
        with home.lock("syncing") as is_locked:
            print(is_locked, flush=True)
        os._exit(0)
os.wait()"""
    assert run_program(home, code) == "True\n"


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
    Store(tmp_path / "device.db").close()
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
        assert (condition.code, "device invite --add-key" in condition.advice) == ("key_unusable", True)
        with pytest.raises(HomeUnusable, match="private key"):
            send(device, 1)
        assert device.status().streams[0].pending == 0


@pytest.mark.parametrize("sends_on", [True, False])
def test_a_deleted_index_of_the_log_loses_nothing(home: Path, opened: Opened, *, sends_on: bool):
    """Two processes had an index each, and overwrote each other's events."""
    with Device(home) as device:
        send(device, 1)
        (home / "device.db-shm").unlink()
        run_program(home, "send(Device(home), 2)")
        if sends_on:
            send(device, 3)
    kept = [entry.data["uptimeMs"] for entry in opened(home).outbox.entries("pending")]
    assert kept == ([1, 2, 3] if sends_on else [1, 2])


def test_a_flipped_bit_in_the_credential_is_repaired(home: Path, opened: Opened):
    """Every command ended in a traceback that quoted the credential."""
    credential, file = Device.inspect(home).identity.credential.encode(), home / "device.db"
    file.write_bytes(file.read_bytes().replace(credential, b"\xf0" + credential[1:]))
    device = opened(home)
    send(device, 1)
    assert device.sync().acknowledged == 1


def test_an_event_with_a_flipped_bit_is_never_signed_again(device: Device):
    """A retry gave the damaged data a valid signature."""
    send(device, 100)
    device._store.write("UPDATE events SET payload = CAST(replace(payload, ':100}', ':900}') AS blob)")
    assert device.sync().rejected == 1
    with pytest.raises(DeviceError, match="damaged on the disk"):
        device.outbox.retry(1)


def test_a_call_from_a_signal_handler_does_not_wait_for_itself(device: Device):
    """The call waited 30 s for its own lock, and then blamed another process."""
    with device._store.transaction(), pytest.raises(DeviceError, match="signal handler"):
        send(device, 1)


def test_a_damaged_note_of_an_enrolment_is_ignored(plane: Plane, home: Path):
    """An empty file made every enrolment crash."""
    (home / "enrolling").touch()
    plane.enrol(home, "sensor", adds_key=True)
    assert not (home / "enrolling").exists()


@pytest.mark.parametrize(
    ("page", "before", "after"),
    [
        pytest.param(0, b"pst0", b"pst1", id="application id"),
        pytest.param(0, b"is_filler", b"is_filles", id="schema"),
        pytest.param(0, b"overtaken", b"overtakem", id="column of the snapshot"),
        pytest.param(0, b"sequence)", b"se\xf1uence)", id="schema is not UTF-8"),
        pytest.param(2, b"ps_", b"pr_", id="credential"),
        pytest.param(2, b'{"', b'z"', id="trusted keys"),
        pytest.param(3, b"apollo", b"apollm", id="project"),
        pytest.param(4, b"apollo", b"apollm", id="index of projects"),
        pytest.param(5, b'"data":', b'"data";', id="payload"),
        pytest.param(6, b"apollo\x02", b"apollo\x03", id="index of events"),
    ],
)
def test_a_flipped_bit_is_repaired(plane: Plane, home: Path, page: int, before: bytes, after: bytes):
    """SQLite does not report this damage, which stopped the device permanently."""
    with Device(home) as device:
        send(device, 1, idempotency_key="1")
        send(device, 2, idempotency_key="2")
    file = home / "device.db"
    scribble(file, page, file.read_bytes()[page * 4096 :][:4096].replace(before, after))
    with Device(home) as device:
        for number in (1, 2, 3):
            send(device, number, idempotency_key=str(number))
        device.sync(retry_for_s=0)
        assert [condition.code for condition in device.status().conditions] == ["database_repaired"]
    assert list(filter(None, plane.numbers("sensor"))) == [1, 2, 3]


def test_a_signal_handler_may_send_after_any_call_of_a_send(home: Path):
    """Waking the sender took a lock, and the signal handler waited for it forever."""
    code = """
from postseal.device import DeviceError
device = Device(home)
def interrupt(frame, event, _):
    if event == "call" and frame.f_code.co_filename.endswith("threading.py"):
        try:
            send(device, 1)
        except DeviceError:
            pass
signal.alarm(30)
sys.setprofile(interrupt)
send(device, 2)"""
    run_program(home, code)


def test_an_interrupt_at_any_point_leaves_no_lock_and_no_transaction(home: Path):
    """Python raises an interrupt when a function starts or a call returns. The application keeps the traceback."""
    code = """
import inspect, itertools
from concurrent.futures import ThreadPoolExecutor
from postseal.device import store
store.BUSY_TIMEOUT_S = 0
device, other, thread = Device(home), Device(home), ThreadPoolExecutor(1)
def write(device):
    with device._home.lock("syncing", waits=False):
        device._store.write("UPDATE streams SET highest = highest + 1", durable=False)
def interrupt(frame, event, _):
    is_start = event == "call" and not frame.f_code.co_flags & inspect.CO_GENERATOR
    if (is_start or event == "c_return") and next(points) == chosen:
        raise KeyboardInterrupt
signal.alarm(120)
for chosen in itertools.count():
    points = itertools.count()
    try:
        sys.setprofile(interrupt)
        write(device)
        sys.setprofile(None)
        break
    except KeyboardInterrupt:
        write(other)
        thread.submit(write, device).result()
        write(device)
print(chosen)"""
    assert int(run_program(home, code)) > 100
    assert not list(home.glob("*damaged*"))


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


@pytest.mark.parametrize(
    ("state", "count", "free_kib", "keeps_files"),
    [
        pytest.param("acknowledged", 60, 300, False, id="no room for the damaged files"),
        pytest.param("acknowledged", 60, 3_000, True, id="no room for acknowledged events"),
        pytest.param("pending", 20, 1_800, False, id="no room for a WAL"),
        pytest.param("pending", 20, 500, True, id="no room until space is freed"),
    ],
)
def test_a_repair_on_a_small_disk_loses_no_pending_event(
    plane: Plane,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    *,
    state: str,
    count: int,
    free_kib: int,
    keeps_files: bool,
):
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    saved = 1 + count * (state == "pending")
    with mounted(tmp_path / "disk", 16) as disk:
        plane.enrol(home := disk / "home", "sensor")
        with Device(home) as device:
            send(device, 1, idempotency_key="first")
            device.sync()
            device.send_all([Event("acme.large", {"text": "x" * 60_000})] * count)
            device._store.write("UPDATE events SET state = ? WHERE id > 1", state)
            send(device, 2)
        scribble(home / "device.db", 0)
        (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - (free_kib << 10)))
        if free_kib < 60 * saved:
            assert "is damaged, and the disk is too full" in str(Device.inspect(home).conditions)
            (disk / "others").unlink()
        with Device(home) as device:
            assert len(device.outbox.entries("pending")) == saved
            send(device, 1, idempotency_key="first")
            send(device, *range(3, 30))
            assert device.sync().pending == 0
            assert f": {saved} waiting events were saved, up to 0 may be lost" in str(device.status().conditions)
        assert list(filter(None, plane.numbers("sensor"))) == list(range(1, 30))
        assert (home / "damaged-1" / "device.db").exists() == keeps_files
