"""A damaged database is repaired, and loses only the events that cannot be read."""

import errno
import logging
import os
import shutil
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from random import Random
from unittest.mock import patch

import pytest
from plane import Opened, Plane, beat, pending, rebuild, run_program, send

from disks import in_own_namespace, mounted, with_bad_blocks, with_failing_calls
from postseal.device import Device, DeviceError, Event
from postseal.device.identity import read_identity
from postseal.device.storage import repair
from postseal.device.storage.store import WAL_FAILED
from postseal.errors import NotEnrolled
from postseal.private_files import open_private

pytestmark = pytest.mark.system


def send_and_die(home: Path, count: int = 60) -> None:
    """Send events, and leave the files as `kill -9` would."""
    with Device(running := home.rename(home.with_name("running"))) as device:
        send(device, *range(1, count + 1))
        shutil.copytree(running, home)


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


def test_a_repair_counts_the_lost_events_of_a_restored_home(home: Path, opened: Opened):
    """Regression: the service's cursor was beyond their sequences, so they counted as delivered."""
    file = home / "device.db"
    with Device(home) as device:
        send(device, *range(1, 41))
        device._store.write("UPDATE streams SET next = next, contiguous = 38, highest = 38")
    scribble(file, events_page(file))
    rebuild(file)
    status = opened(home).status()
    saved = status.streams[0].pending
    assert saved < 40
    assert f": {saved} waiting events were saved, up to {40 - saved} may be lost" in str(status.conditions)


@pytest.mark.parametrize("snapshot", ["current", "stale", "missing"])
def test_a_repair_counts_the_rejected_events_that_it_loses(home: Path, opened: Opened, snapshot: str):
    """Regression: fillers had taken their sequences, so the repair reported that nothing was lost."""
    file, copy = home / "device.db", home / "device.db-copy"
    with Device(home) as device:
        device.send_all([Event("acme.unknown", {})] * 40)
        stale = copy.read_bytes()
        device.sync()
        device._store.write("UPDATE streams SET next = next")  # The snapshot gets the cursors.
    content = file.read_bytes()
    scribble(file, next(n for n in range(len(content) // 4096) if b"kind_unknown" in content[n * 4096 :][:4096]))
    if snapshot != "current":
        copy.write_bytes(stale if snapshot == "stale" else b"")
    rebuild(file)
    device = opened(home)
    saved = len(device.outbox.entries("rejected"))
    assert saved < 40
    lost = "an unknown number" if snapshot == "missing" else f"up to {40 - saved}"
    assert f": {saved} waiting events were saved, {lost} may be lost" in str(device.status().conditions)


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
    send_and_die(home)
    damage(home / "device.db-wal")
    device = opened(home)
    assert device.send("heartbeat", beat(61)).sequence == 61
    device.sync()
    arrived = {event["data"]["uptimeMs"] for event in plane.retained("sensor").values()} - {0}
    assert len(arrived) > 45
    assert plane.cursor("sensor") == (61, 61)


def test_a_flipped_salt_after_a_damaged_header_costs_only_its_frame(home: Path, opened: Opened):
    """Regression: the repair took the salt of the first valid frame, and so discarded all other frames."""
    send_and_die(home, 10)
    content = bytearray((wal := home / "device.db-wal").read_bytes())
    content[0] ^= 1
    content[repair.WAL_HEADER + 8] ^= 1
    wal.write_bytes(content)
    rebuild(file := home / "device.db")
    assert (opened(home).status().streams[0].pending, repair.list_losses(file)) == (10, [])


@pytest.mark.parametrize("is_wal_damaged", [True, False])
def test_a_damaged_log_is_noticed_without_the_snapshot(home: Path, opened: Opened, *, is_wal_damaged: bool):
    """Regression: SQLite dropped the events after the damage, and nothing reported that."""
    send_and_die(home)
    scribble(home / "device.db-copy", 0)
    if is_wal_damaged:
        scribble(wal := home / "device.db-wal", wal.stat().st_size // 8192)
    status = opened(home).status()
    assert ["an unknown number may be lost" in each.text for each in status.conditions] == [True] * is_wal_damaged
    assert status.streams[0].pending > 45


@pytest.mark.parametrize("is_disk_small", [False, True])
def test_a_damaged_wal_header_is_noticed_without_the_snapshot(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, is_disk_small: bool
):
    """Regression: SQLite ignored the whole WAL, and its events were lost without a report."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(61, 201)])
    run_program(home, "device = Device(home)\nfor number in range(1, 61): send(device, number)\nos._exit(0)")
    scribble(home / "device.db-copy", 0)
    scribble(home / "device.db-wal", 0, b"damage")
    if is_disk_small:  # The repair must not be postponed, because the next write would overwrite the WAL.
        monkeypatch.setattr("postseal.device.storage.space.DiskSpace.measure_room_for_repair", lambda *_: 0)
    assert len(pending(opened(home))) == 200


@pytest.fixture
def synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The content of the snapshot at each fsync. A power cut can bring back the last one."""
    copy, fsync, synced = tmp_path / "home" / "device.db-copy", os.fsync, [b""]

    def record(descriptor: int) -> None:
        fsync(descriptor)
        if copy.exists() and os.path.samestat(os.fstat(descriptor), copy.stat()):
            synced.append(copy.read_bytes())

    monkeypatch.setattr(os, "fsync", record)
    return synced


def test_a_repair_after_a_power_cut_does_not_undo_a_key_rotation(synced: list[bytes], home: Path, opened: Opened):
    """Regression: the snapshot on the disk still had the previous key, and replaced the intact identity."""
    with Device(home) as device:
        keyid, count = device.rotate_key(), len(synced)
        send(device, 1, 2)
    assert len(synced) == count  # A send needs only one fsync, for its commit.
    (home / "device.db-copy").write_bytes(synced[-1])
    scribble(home / "device.db", 0)
    assert opened(home).status().identity.keyid == keyid


def test_an_outdated_snapshot_does_not_undo_a_key_rotation(plane: Plane, home: Path, opened: Opened):
    """The snapshot stays outdated if its write fails. Events 2 and 3 are only in other versions of the pages."""
    outdated = (home / "device.db-copy").read_bytes()
    with Device(running := home.rename(home.with_name("running"))) as device:
        keyid = device.rotate_key()
        send(device, 1)
        wal_bytes = (running / "device.db-wal").stat().st_size
        send(device, 2, 3)
        with closing(sqlite3.connect(running / "device.db")) as database:
            database.execute("PRAGMA wal_checkpoint").fetchall()
        shutil.copytree(running, home)
    (home / "device.db-copy").write_bytes(outdated)
    os.truncate(home / "device.db-wal", wal_bytes)
    rebuild(home / "device.db")
    (device := opened(home)).sync()
    assert (device.status().identity.keyid, plane.numbers("sensor")) == (keyid, [1, 2, 3])


def test_a_snapshot_without_write_permission_is_replaced(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    def open_unless_linked(file: Path) -> int:  # Root ignores a file's mode.
        if file.exists() and file.samefile(home / "forbidden"):
            raise PermissionError(errno.EACCES, "Permission denied")
        return open_private(file)

    (home / "forbidden").hardlink_to(home / "device.db-copy")
    monkeypatch.setattr(repair, "open_private", open_unless_linked)
    keyid = device.rotate_key()
    assert (repair.read_snapshot(home / "device.db") or {})["device"][0]["keyid"] == keyid


def test_a_lost_identity_is_explained(plane: Plane, home: Path, opened: Opened):
    """Regression: the error said that there is no device here yet."""
    (home / "device.db-copy").write_bytes(b"damaged")
    scribble(home / "device.db", repair.DEVICE_PAGE - 1)
    for call in (Device.sync, Device.status, lambda device: send(device, 1)):
        with pytest.raises(NotEnrolled, match=r"lost the device's identity.*--add-key"), Device(home) as device:
            call(device)
    plane.enrol(home, "sensor", adds_key=True)
    send(device := opened(home), 1)
    assert device.sync().acknowledged == 1


def test_a_power_cut_soon_after_the_enrolment_starts_no_repair(synced: list[bytes], home: Path, opened: Opened):
    """Regression: the snapshot was still empty on the disk, so a torn commit counted as damage."""
    send_and_die(home, 10)
    (home / "device.db-copy").write_bytes(synced[-1])
    (wal := home / "device.db-wal").write_bytes(wal.read_bytes()[:-512] + b"?" * 512)
    status = opened(home).status()
    assert (status.conditions, status.streams[0].pending) == ([], 9)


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
        state = "CASE WHEN id < 25 THEN 'acknowledged' ELSE 'rejected' END"
        device._store.write(f"UPDATE events SET state = {state}, reason = 'x'")  # noqa: S608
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
    rebuild(file)
    with closing(sqlite3.connect(file)) as database:
        rejected = {number for [number] in database.execute("SELECT id FROM events WHERE state = 'rejected'")}
        [last] = database.execute("SELECT max(sequence) FROM events").fetchone()
    assert (rejected - {30}, last == 60) == (set(range(25, 30)), wal == "cut")
    assert wal != "intact" or 30 not in rejected


def damage_first_page(wal: Path) -> None:
    """Damage the frames of the database's header, so that a repair gets an outdated version of it."""
    content = bytearray(wal.read_bytes())
    for end, header in repair.read_frame_headers(wal).items():
        if int.from_bytes(header[:4]) == 1:
            content[end - 1] ^= 1
    wal.write_bytes(content)


@pytest.mark.parametrize("damage", [lambda wal: scribble(wal, 1, b"damage"), damage_first_page], ids=["any", "header"])
def test_the_old_copy_of_a_moved_page_does_not_replace_newer_rows(
    home: Path, tmp_path: Path, damage: Callable[[Path], None]
):
    """Regression: the old copy began with a row that was deleted later, so the repair read that copy first."""
    with Device(home) as device:
        device.send_all([Event("acme.unknown", {"text": "x" * 1_000})] * 60)
        state = "CASE WHEN id < 49 THEN 'acknowledged' ELSE 'rejected' END"
        device._store.write(f"UPDATE events SET state = {state}, reason = 'x'")  # noqa: S608
    file = tmp_path / "crashed" / "device.db"
    with Device(home) as device, closing(sqlite3.connect(home / "device.db")) as reader:
        reader.executescript("BEGIN; SELECT * FROM device")  # The reader blocks the checkpoint.
        device.outbox.drop_acknowledged()
        device.outbox.drop(59)
        retried = device.outbox.retry(60)
        shutil.copytree(home, file.parent)
    damage(Path(f"{file}-wal"))
    rebuild(file)
    with closing(sqlite3.connect(file)) as database:
        waiting = database.execute("SELECT sequence FROM events WHERE state = 'pending'").fetchall()
    assert waiting == [(retried.sequence,)]


def test_an_outdated_list_of_free_pages_hides_no_rows(home: Path, tmp_path: Path):
    """Regression: the header still named a page as free, so the repair skipped the intact events on that page."""
    events = [Event("acme.unknown", {"text": "x" * 1_000})] * 30
    with Device(home) as device:
        device.send_all(events)
        device._store.write("DELETE FROM events")
    file = tmp_path / "crashed" / "device.db"
    with Device(home) as device:
        device.send_all(events * 2)
        shutil.copytree(home, file.parent)
    damage_first_page(Path(f"{file}-wal"))
    rebuild(file)
    with closing(sqlite3.connect(file)) as database:
        assert database.execute("SELECT count(*) FROM events").fetchone() == (60,)


@pytest.mark.parametrize("cause", ["was damaged", "a write failed", "a condition"])
def test_a_log_handler_can_send_what_the_store_logs(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, cause: str
):
    """Regression: the store logged under its lock, while another thread's handler waited for that lock."""
    forwarded = list[str]()

    class Forward(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            send(device, 2)
            forwarded.append(record.getMessage())
            raise DeviceError("a failing handler must not fail a committed transaction")

    send(device, 1)
    monkeypatch.setattr(logging.getLogger("postseal.device"), "handlers", [Forward()])
    if cause == "was damaged":
        (home / "device.db-shm").unlink()
    elif cause == "a write failed":
        os.truncate(home / "writing", WAL_FAILED)
    else:
        with device._store.transaction():
            device._home.conditions.report("test", "test", cause)
    assert device.send("heartbeat", beat(3)).sequence in (2, 3)
    assert ([cause in line for line in forwarded], sorted(pending(device))) == ([True], [1, 2, 3])


def test_garbage_in_the_log_is_not_taken_for_pages(home: Path):
    """Regression: a random page number made the file terabytes long, and the repair read all of it."""
    send_and_die(home, 10)
    scribble(home / "device.db-wal", 0, b"\0\1\1\1" * 4096)
    with Device(home) as device:
        assert device.send("heartbeat", beat(11)).sequence == 11


@pytest.mark.parametrize("damage", [Path.unlink, lambda file: os.truncate(file, 0)])
def test_wal_of_a_dead_process_outlives_its_database(home: Path, opened: Opened, damage: Callable[[Path], None]):
    """SQLite's log has the newest events: it is neither deleted nor mixed into a new database."""
    send_and_die(home, 10)
    damage(home / "device.db")
    assert opened(home).status().streams[0].pending == 10


def test_a_repair_does_not_write_to_the_damaged_file(home: Path, opened: Opened):
    """Regression: the repair copied the WAL into that file first, so it failed while the file refused writes."""
    send_and_die(home, 10)
    scribble(home / "device.db-wal", 0, bytes(32))
    before = (home / "device.db").read_bytes()
    assert pending(opened(home)) == list(range(1, 11))
    assert (home / "damaged-1" / "device.db").read_bytes() == before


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


def test_a_bad_sector_in_the_wal_costs_only_its_own_events(home: Path, opened: Opened):
    """Regression: every repair failed."""
    send_and_die(home)
    code = "from postseal.device.storage import repair\nrepair.READ_RETRY_S = 0\nsend(Device(home), 61)"
    run_program(home, code, env=with_bad_blocks(home / "device.db-wal", range(25, 26)))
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
    code = f"from postseal.device.storage import repair\n{code}\nprint(*Device.inspect(home).conditions)"
    output = run_program(home, code, env=with_bad_blocks(home / "device.db", range(1, 25)))
    assert ("24 blocks" in output) == ("READ_RETRY_S = 0" in code)
    assert (len(pending(opened(home))) < 200) == is_lost


def test_a_repair_ends_its_wait_on_a_machine_that_keeps_restarting(home: Path):
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 201)])
    code = """from postseal.device.storage import repair
repair.READ_RETRY_S = 0
for boot in range(6):
    print(os.path.exists(home + "/damaged-1"))
    for uptime_s in (20, 120):
        time.monotonic = lambda: uptime_s
        Device.inspect(home)"""
    output = run_program(home, code, env=with_bad_blocks(home / "device.db", range(1, 25)))
    assert (output.split(), (home / "damaged-1").exists()) == (["False"] * 6, True)


def test_a_repair_waits_longer_while_both_copies_of_the_identity_are_unreadable(home: Path, opened: Opened):
    """Regression: two blocks that failed for five seconds cost all events, because their tenant was unknown."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 21)])
        [[page]] = device._store.query("SELECT rootpage FROM sqlite_master WHERE name = 'device'")
    code = """from postseal.device.storage import repair
repair.READ_RETRY_S, read = 0, repair._Pages._read_once
repair._Pages._read_once = lambda pages, number: b"" if pages._file.name.endswith("-copy") else read(pages, number)
print(*Device.inspect(home).conditions)"""
    output = run_program(home, code, env=with_bad_blocks(home / "device.db", range(page - 1, page)))
    assert pending(opened(home)) == list(range(1, 21))
    assert "2 blocks" in output


@pytest.mark.parametrize(
    "ends", ["time.sleep = lambda _: os.unsetenv('BAD_BLOCKS')", "repair.READ_RETRY_S = 0"], ids=["during", "after"]
)
@pytest.mark.parametrize("name", ["device.db", "device.db-wal"])
def test_a_read_fault_that_begins_during_a_repair_loses_nothing(home: Path, opened: Opened, name: str, ends: str):
    """Regression: the repair checked the files only before it copied them."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(11, 41)])
    send_and_die(home, 10)
    environment = with_bad_blocks(home / name, range(1, 10_000))
    code = f"""from postseal.device.storage import repair
{ends}
os.unsetenv("BAD_BLOCKS")
wait = repair._wait_until_readable
repair._wait_until_readable = lambda *files: (wait(*files), os.putenv("BAD_BLOCKS", "1"))
os.rename(home + "/device.db", home + "/damaged/device.db")
Device.inspect(home)"""
    (home / "damaged").mkdir(0o700)
    run_program(home, code, env=environment)
    assert (home / "damaged-1").exists() == ("sleep" in ends)
    assert sorted(pending(opened(home))) == list(range(1, 41))


def test_a_later_call_retries_the_last_unreadable_blocks(home: Path, opened: Opened):
    """Regression: after an outage, a flaky disk lost each page that failed once."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 201)])
    page = events_page(home / "device.db")
    code = """from postseal.device.storage import repair
repair.measure_wait_s = lambda _: repair.READ_RETRY_S
time.sleep = lambda _: os.unsetenv('BAD_BLOCKS')
Device(home).outbox.entries("pending", limit=200)"""
    run_program(home, code, env=with_bad_blocks(home / "device.db", range(page, page + 1)))
    assert (home / "damaged-1").exists()
    assert len(pending(opened(home))) == 200


@pytest.mark.parametrize("count", range(1, 7))
def test_failures_to_open_the_wal_index_lose_nothing(home: Path, opened: Opened, count: int):
    """Regression: SQLite deleted the WAL when it closed the failed connection."""
    send_and_die(home, 10)
    run_program(home, "Device.inspect(home)", env=with_failing_calls("open64", "device.db-shm", count=count))
    assert pending(opened(home)) == list(range(1, 11))


@pytest.mark.parametrize(
    ("step", "error"),
    [
        ("repair.make_private_folder", OSError(errno.ENOSPC, "full")),
        ("repair.make_private_folder", KeyboardInterrupt()),
        ("store.Store._write_lock", DeviceError("locked", "Wait.")),
        ("store.contradicts", KeyboardInterrupt()),
    ],
)
def test_a_repair_that_cannot_start_keeps_a_damaged_wal(home: Path, opened: Opened, step: str, error: BaseException):
    """Regression: closing the connection deleted the WAL, with all events after the damage."""
    send_and_die(home)
    scribble(home / "device.db-wal", 25)
    with patch(f"postseal.device.storage.{step}", side_effect=error), pytest.raises((DeviceError, KeyboardInterrupt)):
        opened(home).send("heartbeat", beat(61))
    assert pending(opened(home)) == list(range(1, 61))


@pytest.mark.parametrize(
    "fault", ["", "repair.make_private_folder = lambda _: sys.exit()"], ids=["repaired", "stopped"]
)
@pytest.mark.parametrize("page", [0, 25], ids=["header", "frame"])
def test_a_damaged_wal_is_noticed_while_its_index_cannot_be_opened(home: Path, opened: Opened, fault: str, page: int):
    send_and_die(home)
    scribble(home / "device.db-wal", page, b"damage")
    code = f"import sys\nfrom postseal.device.storage import repair\n{fault}\nDevice.inspect(home)"
    run_program(home, code, env=with_failing_calls("open64", "device.db-shm", count=2))
    assert pending(opened(home)) == list(range(1, 61))


def test_a_database_that_cannot_take_the_wal_is_reported(home: Path, opened: Opened):
    """Regression: the WAL filled the disk without a sign of the cause."""
    send_and_die(home, 10)
    run_program(home, "send(Device(home), 11)", env=with_failing_calls("pwrite64", "device.db", count=999))
    device = opened(home)
    assert [condition.code for condition in device.status().conditions] == ["disk_error"]
    send(device, 12)
    assert (device.status().conditions, len(pending(device))) == ([], 12)


def test_a_failed_checkpoint_is_repeated_after_a_pause(home: Path):
    """The report outlived the fault. But each try rewrites the WAL, so a send must not always try."""
    send_and_die(home, 10)
    code = """device = Device(home)
for number, passed_s in [(11, 0), (12, 0), (13, 3_600)]:
    time.monotonic = lambda: passed_s
    send(device, number)
    print(len(device.status().conditions), end="")"""
    assert run_program(home, code, env=with_failing_calls("pwrite64", "device.db")) == "110"


@pytest.mark.parametrize("is_connected", [False, True])
def test_the_wait_for_a_read_fault_keeps_a_damaged_wal(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, is_connected: bool
):
    """Regression: on a small disk, the check closed the last connection, and SQLite discarded the WAL."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(61, 201)])
    if is_connected:
        device = opened(home)
    run_program(home, "device = Device(home)\nfor number in range(1, 61): send(device, number)\nos._exit(0)")
    wal_bytes = (home / "device.db-wal").stat().st_size
    scribble(home / "device.db-wal", wal_bytes // 4096 - 1 if is_connected else 0, bytes(8192 if is_connected else 32))
    if not is_connected:
        scribble(home / "device.db", 3)
    monkeypatch.setattr(repair, "READ_RETRY_S", 0)
    monkeypatch.setattr("postseal.device.storage.space.DiskSpace.spare_bytes", lambda *_: 0)
    monkeypatch.setattr(repair, "delete_damaged", lambda _: None)
    assert pending(device if is_connected else opened(home))
    assert (home / "damaged-1" / "device.db-wal").stat().st_size >= wal_bytes


@pytest.mark.parametrize(("clock", "is_lost"), [("time", False), ("monotonic", True)])
def test_only_running_time_ends_the_wait_of_a_repair(home: Path, opened: Opened, clock: str, *, is_lost: bool):
    """Regression: a step of the wall clock, or a night without power, gave up all events."""
    with Device(home) as device:
        device.send_all([Event("heartbeat", beat(n)) for n in range(1, 201)])
    code = f"""from postseal.device.storage import repair
repair.READ_RETRY_S = 0
Device.inspect(home)
time.{clock} = lambda read=time.{clock}: read() + 3_600
Device.inspect(home)"""
    run_program(home, code, env=with_bad_blocks(home / "device.db", range(1, 25)))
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
    with Device(home) as device:
        credential, file = read_identity(device._store).credential.encode(), home / "device.db"
    file.write_bytes(file.read_bytes().replace(credential, b"\xf0" + credential[1:]))
    device = opened(home)
    send(device, 1)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize("is_key_lost", [False, True])
def test_an_event_with_a_flipped_bit_is_never_signed_again(plane: Plane, home: Path, opened: Opened, is_key_lost: bool):
    """A retry gave the damaged data a valid signature."""
    with Device(home) as device:
        send(device, 100)
        device._store.write("UPDATE events SET payload = CAST(replace(payload, ':100}', ':900}') AS blob)")
    if is_key_lost:
        shutil.rmtree(home / "keys")
        plane.enrol(home, "sensor", adds_key=True)
    device = opened(home)
    assert device.sync(retry_for_s=0).rejected == 1
    with pytest.raises(DeviceError, match="damaged on the disk"):
        device.outbox.retry(1)


def test_a_repair_drops_a_large_event_with_a_page_of_another(home: Path, opened: Opened):
    """The payload is still valid JSON, so only its checksum shows the damage."""
    with Device(home) as device:
        device.send_all([Event("acme.large", {"text": letter * 20_000}) for letter in "xy"])
    file, body = home / "device.db", 4096 - 4  # An overflow page starts with the number of the next one.
    file.write_bytes(file.read_bytes().replace(b"x" * body, b"y" * body, 1))
    scribble(file, 0)
    device = opened(home)
    assert [entry.sequence for entry in device.outbox.entries("pending")] == [2]
    assert "1 waiting events were saved, up to 1 may be lost" in str(device.status().conditions)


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
    with mounted(tmp_path / "disk", 18) as disk:
        plane.enrol(home := disk / "home", "sensor")
        with Device(home) as device:
            send(device, 1, idempotency_key="first")
            device.sync()
            device.send_all([Event("acme.large", {"text": "x" * 60_000})] * count)
            device._store.write("UPDATE events SET state = ? WHERE id > 1", state)
            send(device, 2)
        scribble(home / "device.db", 0)
        (home / "reserve").unlink()
        (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - (free_kib << 10)))
        if free_kib < 60 * saved:
            assert "is damaged, and the disk is too full" in str(Device.inspect(home).conditions)
            (disk / "others").unlink()
        with Device(home) as device:
            assert len(device.outbox.entries("pending")) == saved
            device.sync()  # A backlog without room for its copy keeps new events out.
            send(device, 1, idempotency_key="first")
            send(device, *range(3, 30))
            assert device.sync().pending == 0
            assert f": {saved} waiting events were saved, up to 0 may be lost" in str(device.status().conditions)
        assert list(filter(None, plane.numbers("sensor"))) == list(range(1, 30))
        assert (home / "damaged-1" / "device.db").exists() == keeps_files
