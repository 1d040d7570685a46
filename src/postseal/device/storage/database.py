"""The file of the device's database: its schema, the checks for damage, and the meaning of SQLite's errors."""

import errno
import math
import os
import re
import sqlite3
import time
import zlib
from collections.abc import Callable, Generator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from postseal.device import system
from postseal.device.storage import repair
from postseal.device.storage.files import DISK_ADVICE, INODE_ADVICE, file_error
from postseal.errors import HomeUnusable, OutboxFull
from postseal.private_files import exists, find_descriptor_shortage, open_private, sync_folder

APPLICATION_ID: Final = 0x70737430  # "pst0"
VERSION: Final = 9  # Change it only together with SCHEMA: another version with this schema counts as damage.
CONNECT_DESCRIPTORS: Final = 5  # Connecting briefly opens the database and its WAL twice, and the WAL index once.
BUSY_TIMEOUT_S: Final = 30.0
VERIFY_INTERVAL_S: Final = 1.0
CHECKPOINT_BYTES: Final = 4 << 20  # A larger WAL is checkpointed before the next transaction.
WAL_INDEX_BYTES: Final = 32 << 10
WAL_INDEX_ROOM_BYTES: Final = WAL_INDEX_BYTES + (8 << 10)  # The file system may need blocks of its own.
COLUMN_BYTES: Final = 149  # An event's row without its payload, project and idempotency key.
INDEX_BYTES: Final = 40  # An event's three index entries without its project and idempotency key.
INDEX_FILL: Final = 0.85  # The used part of an index page.
RECEIVED_BYTES: Final = 140  # A command's record and its index entry.
MIN_SQLITE: Final = (3, 26)  # With 3.22, a repair or a failed fsync can lose events.
IOERR_CORRUPTFS: Final = 8458  # A Python that was built with SQLite before 3.34 lacks this constant.
READ_ERRORS: Final = {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, IOERR_CORRUPTFS}
MESSAGES: Final = {
    sqlite3.SQLITE_NOTADB: ("is damaged", DISK_ADVICE[errno.EIO]),
    sqlite3.SQLITE_CORRUPT: ("is damaged", DISK_ADVICE[errno.EIO]),
    sqlite3.SQLITE_READONLY: ("cannot be written", DISK_ADVICE[errno.EROFS]),
    sqlite3.SQLITE_CANTOPEN: ("cannot be opened: its disk may be full or read-only", DISK_ADVICE[errno.EROFS]),
    sqlite3.SQLITE_IOERR: ("cannot be read or written", "Free some space, or check this disk for faults: see `dmesg`."),
    sqlite3.SQLITE_BUSY: (f"has been locked by another process for {BUSY_TIMEOUT_S:g} s", "If it hangs, stop it."),
    sqlite3.SQLITE_PROTOCOL: ("is locked by another process", "If it hangs, stop it."),
}

SCHEMA: Final = """
CREATE TABLE device (
    one integer PRIMARY KEY CHECK (one = 1),
    generation integer NOT NULL,  -- Increases when the home becomes another device.
    url text NOT NULL,
    tenant text NOT NULL,
    tenant_created_at_us integer NOT NULL,
    device text NOT NULL,
    keyid text NOT NULL,
    keyid_before text,  -- Rotated keys, newest first, separated by spaces.
    rotating text,
    credential text NOT NULL,
    credential_before text,
    credential_next text,
    credential_expires_ms integer NOT NULL,
    credential_renews_ms integer NOT NULL,
    trusted text NOT NULL,
    keyset_version integer NOT NULL,
    contact_ms integer,
    skew_ms integer,
    checksum integer NOT NULL DEFAULT 0  -- It is `repair.NO_CHECKSUM` until the first write after a repair.
);

CREATE TABLE streams (
    project text PRIMARY KEY,
    next integer NOT NULL DEFAULT 1,
    pending integer NOT NULL DEFAULT 0,
    rejected integer NOT NULL DEFAULT 0,
    contiguous integer NOT NULL DEFAULT 0,
    highest integer NOT NULL DEFAULT 0,
    overtaken_below integer NOT NULL DEFAULT 0,  -- An earlier installation may have used lower sequences.
    blocked text,
    open integer NOT NULL DEFAULT 1  -- Whether the current enrolment includes the project.
);

CREATE TABLE events (
    id integer PRIMARY KEY,
    project text NOT NULL,
    sequence integer NOT NULL,
    idempotency_key text NOT NULL,
    losses integer,  -- See `Batcher.stuck`. Reading a column behind a large payload would be slow.
    payload blob NOT NULL,
    keyid text NOT NULL,
    signature blob NOT NULL,
    checksum integer NOT NULL,  -- See `repair.checksum_event`.
    state text NOT NULL DEFAULT 'pending' CHECK (state IN ('pending', 'acknowledged', 'rejected')),
    is_filler integer NOT NULL DEFAULT 0,  -- A heartbeat that only closes a gap.
    reason text,
    detail text,
    ended_ms integer
);
CREATE UNIQUE INDEX events_in_order ON events (project, sequence) WHERE state <> 'rejected';
CREATE UNIQUE INDEX events_by_key ON events (project, idempotency_key);
CREATE INDEX events_pending ON events (project, sequence) WHERE state = 'pending';
CREATE INDEX events_rejected ON events (id) WHERE state = 'rejected';
CREATE INDEX events_acknowledged ON events (project, sequence) WHERE state = 'acknowledged';

-- Every send checks these counters.
CREATE TRIGGER events_insert AFTER INSERT ON events BEGIN
    UPDATE streams SET pending = pending + 1 WHERE project = new.project;
END;
CREATE TRIGGER events_update AFTER UPDATE OF state ON events WHEN old.state <> new.state BEGIN
    UPDATE streams SET pending = pending + (new.state = 'pending') - (old.state = 'pending'),
        rejected = rejected + (new.state = 'rejected') - (old.state = 'rejected')
    WHERE project = new.project;
END;
CREATE TRIGGER events_delete AFTER DELETE ON events WHEN old.state <> 'acknowledged' BEGIN
    UPDATE streams SET pending = pending - (old.state = 'pending'), rejected = rejected - (old.state = 'rejected')
    WHERE project = old.project;
END;

CREATE TABLE received (
    id integer PRIMARY KEY,
    project text NOT NULL,
    sequence integer NOT NULL,
    event_identity blob NOT NULL,
    fingerprint blob NOT NULL UNIQUE,
    is_rejected integer NOT NULL DEFAULT 0
);
"""

Inode = tuple[int, int] | None  # Device and inode number, or None for a missing file.


class Damaged(Exception):
    """Raised inside a transaction to make the store repair the database."""

    def __init__(self, inode: Inode = None) -> None:
        super().__init__()
        self.inode = inode


def create(file: Path) -> None:
    """Create an empty private database atomically. The caller excludes other processes. Raises HomeUnusable."""
    for suffix in repair.SIDECARS:
        if exists(Path(f"{file}{suffix}")):
            raise HomeUnusable(f"{file}{suffix} belongs to a missing database", "Restore it, or move this file away.")
    system.turn_off_copy_on_write(file.parent)
    temporary = Path(f"{file}.new")
    for suffix in ("", *repair.SIDECARS):
        Path(f"{temporary}{suffix}").unlink(missing_ok=True)
    try:
        os.close(open_private(temporary, os.O_EXCL))
        with translate_errors(file), closing(connect(temporary)) as connection:
            connection.execute("PRAGMA auto_vacuum = INCREMENTAL")  # This works only before the first write.
            connection.execute("PRAGMA journal_mode = WAL")
            open_wal_index(connection, temporary)
            connection.executescript(f"BEGIN; {SCHEMA} COMMIT")
            connection.execute(f"PRAGMA user_version = {VERSION}")
            connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
            connection.execute("PRAGMA wal_checkpoint").fetchall()  # Closing would hide a failure.
        try:
            os.link(temporary, file)  # A rename would overwrite an existing database.
        except OSError as error:
            if error.errno not in (errno.EPERM, errno.ENOTSUP, errno.ENOSYS):
                raise
            advice = "Put the device's home on a file system that supports hard links."
            raise HomeUnusable(f"{file} cannot be created as a hard link: {error.strerror}", advice) from None
        sync_folder(file.parent)
    except OSError as error:
        raise file_error(file, "created", error) from None
    finally:
        temporary.unlink(missing_ok=True)


def connect(file: Path, mode: str = "rw") -> sqlite3.Connection:
    """Open an existing database in autocommit mode."""
    if sqlite3.sqlite_version_info < MIN_SQLITE:
        problem = "a device needs SQLite {}.{} or newer, but this Python has {}"
        raise HomeUnusable(problem.format(*MIN_SQLITE, sqlite3.sqlite_version), "Use a Python with a newer SQLite.")
    # Without mode=rw, SQLite would create a missing database, and the streams would restart at 1.
    uri = f"{file.absolute().as_uri()}?mode={mode}"
    connection = sqlite3.connect(uri, uri=True, timeout=BUSY_TIMEOUT_S, isolation_level=None, check_same_thread=False)
    connection.execute("PRAGMA fullfsync = ON")  # Otherwise macOS leaves commits in the drive's cache.
    connection.execute("PRAGMA cell_size_check = ON")  # Otherwise a write to a damaged page can destroy other rows.
    connection.execute("PRAGMA secure_delete = ON")  # Otherwise a repair can bring back deleted rows.
    connection.execute(f"PRAGMA journal_size_limit = {CHECKPOINT_BYTES}")  # Otherwise the WAL never shrinks.
    connection.execute("PRAGMA temp_store = MEMORY")  # A container may have no writable folder for temporary files.
    connection.execute("PRAGMA wal_autocheckpoint = 0")  # SQLite would hide a failed fsync.
    return connection


def may_lack_room_for_wal_index(file: Path) -> bool:
    """Whether the disk seems too full for the WAL index, which SQLite needs to share the database."""
    with suppress(OSError):
        if system.allocated_bytes(Path(f"{file}-shm")) < WAL_INDEX_BYTES:
            total, free = system.disk_bytes(file.parent)
            return total > 0 and free < WAL_INDEX_ROOM_BYTES
    return False


def open_wal_index(connection: sqlite3.Connection, file: Path) -> None:
    """Open the WAL index, and allocate all of it. If it does not fit, raise SQLite's error for that case.

    SQLite maps the index into memory, and allocates it by writing one byte in every 4 KiB. With smaller blocks, that
    leaves holes. On a full disk, a write to a hole would kill the process with SIGBUS.
    SQLite extends the index for every 16 MiB of WAL, and those parts keep their holes.
    """
    has_small_blocks = system.has_small_blocks(file.parent)
    # SQLite writes to the index while opening it. For root, the free space is underestimated, so a probe decides.
    if not (has_small_blocks and may_lack_room_for_wal_index(file) and system.lacks_space(file.parent, 0)):
        connection.execute("PRAGMA user_version").fetchall()
        if not has_small_blocks or system.fill_holes(Path(f"{file}-shm")):
            return
    error = sqlite3.OperationalError("the WAL index does not fit")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMSIZE
    raise error


def contradicts(database: sqlite3.Connection, snapshot: repair.Snapshot) -> bool:
    """Whether the database is older than the snapshot, or far ahead. SQLite silently ignores a damaged WAL."""
    [generation] = database.execute("SELECT total(generation) FROM device").fetchone()
    if generation != (saved := sum(row.get("generation", 0) for row in snapshot["device"])):
        return generation < saved
    has_replaced_key = "SELECT 1 FROM device WHERE keyid <> :keyid AND instr(:keyid_before, keyid)"
    if any(database.execute(has_replaced_key, row).fetchone() for row in snapshot["device"]):
        return True
    next_sequences = dict(database.execute("SELECT project, CAST(ifnull(next, 0) AS integer) FROM streams").fetchall())
    return any(
        row["next"] > next_sequences.get(row["project"], 0) or not repair.is_next_plausible(database, row)
        for row in snapshot["streams"]
    )


class Unrepairable(HomeUnusable):
    """The database is damaged, and its disk is read-only or full. The intact pages can still be read."""


class NoRoomForRepair(OutboxFull, Unrepairable):
    """The database is damaged, and the disk has no room for a copy of the unsent events."""

    code = "disk_full"


class Checksum:
    """The checksum of the identity and the projects. SQLite cannot detect a damaged value.

    A device can have a thousand projects, so only a durable transaction always reads them. Other transactions reuse
    the last reading for VERIFY_INTERVAL_S, unless another connection has written. These transactions compute the
    checksum from the last verified reading, so the checksum never includes damaged values.
    """

    def __init__(self) -> None:
        self._projects = list[msgspec.Raw]()
        self._source: tuple[sqlite3.Connection, int] | None = None  # The connection and its `data_version`.
        self._expires_s = 0.0

    def verify(self, database: sqlite3.Connection, *, rereads: bool = False) -> list[repair.Row]:
        """Return the table `device`. Raises Damaged if the identity or a project has changed without a transaction."""
        source = (database, database.execute("PRAGMA data_version").fetchone()[0])
        if rereads or source != self._source or time.monotonic() >= self._expires_s:
            self._read_projects(database)
        device = repair.select_all(database, "device")
        stored, actual = self._read_checksums(device)
        if stored not in (repair.NO_CHECKSUM, actual):
            raise Damaged
        self._source = source
        return device

    def update(self, database: sqlite3.Connection, *, rereads: bool) -> tuple[repair.Snapshot, bool]:
        """Store the checksum at the end of a write transaction. Return a snapshot, and whether the checksum changed.

        The snapshot is complete only with `rereads`.
        """
        streams = self._read_projects(database) if rereads else []
        device = repair.select_all(database, "device")
        stored, actual = self._read_checksums(device)
        if stored != actual:
            database.execute("UPDATE device SET checksum = ?", [actual])
        return {"device": device, "streams": streams}, stored != actual

    def _read_projects(self, database: sqlite3.Connection) -> list[repair.Row]:
        """Counters contribute only their type, so that a send writes no extra page."""
        self._source = None  # This reading is not verified yet, and a rollback may undo it.
        streams = repair.select_all(database, "streams")
        rows = (row.values() for row in streams)
        projects = [(name, blocked, is_open, [type(n) is int for n in rest]) for name, *rest, blocked, is_open in rows]
        index = database.execute("SELECT project, rowid FROM streams ORDER BY project").fetchall()
        self._projects = [msgspec.Raw(msgspec.msgpack.encode(part)) for part in (projects, index)]
        self._expires_s = time.monotonic() + VERIFY_INTERVAL_S
        return streams

    def _read_checksums(self, device: list[repair.Row]) -> tuple[int, int]:
        """Return the stored and the actual checksum."""
        *identity, stored = next((row.values() for row in device), [repair.NO_CHECKSUM])
        return stored, zlib.crc32(msgspec.msgpack.encode([identity, *self._projects]))


@contextmanager
def translate_errors(file: Path) -> Generator[None]:
    """Raise OutboxFull or HomeUnusable for an error of SQLite that the disk or another process has caused."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        primary = result_code(error) & 0xFF
        if is_full(file, result_code(error)):
            raise disk_full(file) from None
        if result_code(error) == sqlite3.SQLITE_IOERR_SHMMAP:
            advice = "Put the device's home on a file system that supports a shared mmap, or free some memory."
            raise HomeUnusable(f"the index of {file} cannot be mapped into memory", advice) from None
        if primary not in MESSAGES:
            raise  # A bug in postseal.
        raise database_error(file, primary) from None


def is_full(file: Path, code: int) -> bool:
    """Whether a lack of space explains SQLite's result code. SQLite reports an exhausted quota as an I/O error."""
    if code in (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_CANTOPEN):
        sizes = [0]
        for path in (file, f"{file}-wal"):
            with suppress(OSError):
                sizes.append(Path(path).stat().st_size)
        return system.lacks_space(file.parent, max(sizes))
    return code in (sqlite3.SQLITE_FULL, sqlite3.SQLITE_IOERR_SHMSIZE)


def disk_full(file: Path) -> OutboxFull:
    """Return the error for a full disk."""
    advice = INODE_ADVICE if system.lacks_inodes(file.parent) else DISK_ADVICE[errno.ENOSPC]
    return OutboxFull(f"the disk under {file} is full", advice, code="disk_full")


def database_error(file: Path, code: int) -> HomeUnusable:
    """Return the error for one of the result codes in MESSAGES."""
    if code in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY) and not system.is_read_only(file.parent):
        if (write_errno := system.find_write_errno(file.parent)) == errno.EIO:
            return file_error(file, "used", OSError(errno.EIO, os.strerror(errno.EIO)))
        if shortage := find_descriptor_shortage(CONNECT_DESCRIPTORS):
            return file_error(file, "opened", shortage)
        sidecars = (Path(f"{file}{suffix}") for suffix in repair.SIDECARS)
        for path in (file, *filter(os.path.exists, sidecars)):
            if not os.access(path, os.R_OK | os.W_OK):
                return file_error(path, "used", PermissionError(errno.EACCES, os.strerror(errno.EACCES)))
        if write_errno in (errno.EACCES, errno.EPERM):
            return file_error(file.parent, "written", OSError(write_errno, os.strerror(write_errno)))
    if code in (sqlite3.SQLITE_BUSY, sqlite3.SQLITE_PROTOCOL) and system.refuses_locks(file.parent):
        return file_error(file, "locked", OSError(errno.ENOLCK, os.strerror(errno.ENOLCK)))
    problem, advice = MESSAGES[code]
    return HomeUnusable(f"{file} {problem}", advice)


def has_our_schema(database: sqlite3.Connection) -> bool:
    """Whether the database has exactly the tables, indexes and triggers of SCHEMA. Comments may differ."""
    rows = database.execute("SELECT sql FROM sqlite_master WHERE name NOT GLOB 'sqlite_*'").fetchall()
    schema, *statements = (re.sub(r" *--.*", "", text) for text in (SCHEMA, *(f"{sql};" for [sql] in rows)))
    return len(statements) == schema.count("CREATE ") and all(each in schema for each in statements)


def is_intact(database: sqlite3.Connection) -> bool:
    """Check the schema and the indexes. This reads the whole file."""
    try:
        [result] = database.execute("PRAGMA integrity_check(1)").fetchone()
        return result == "ok" and has_our_schema(database)
    except sqlite3.DatabaseError, UnicodeDecodeError:
        return False


def has_unsent_beyond(database: sqlite3.Connection, room_bytes: float) -> bool:
    """Whether a copy of the pending and rejected events, and of the records of commands, would exceed this room.

    A repair that does not fit stops all uploads, and a repair that fits must not wait. So this counts whole pages.
    An event that SQLite cannot reach counts as an average event, because the repair may still find it.
    """
    room_bytes *= 0.99  # The rest is for interior pages and the repair's report.
    with suppress(sqlite3.DatabaseError):
        select = "SELECT ifnull((SELECT max(id) FROM received) - (SELECT min(id) FROM received), 0)"
        room_bytes -= database.execute(select).fetchone()[0] * RECEIVED_BYTES
    numbers, select = set[int](), "SELECT id FROM events WHERE state = 'pending' AND project = ?"
    for project in database.execute("SELECT project FROM streams").fetchall():
        with suppress(sqlite3.DatabaseError):  # A damaged index must not hide the other projects.
            numbers.update(number for [number] in database.execute(select, project))
    with suppress(sqlite3.DatabaseError):  # The table has the rejected events, and those behind a damaged index.
        select = "SELECT id FROM events NOT INDEXED WHERE state <> 'acknowledged'"
        numbers.update(number for [number] in database.execute(select))
    measure = """
        SELECT total(length(payload)), total(length(project)), total(length(idempotency_key))
        FROM events WHERE id = ?"""
    count = used_bytes = leaf_bytes = 0
    for number in sorted(numbers):
        with suppress(sqlite3.DatabaseError):
            payload, project, key = map(int, database.execute(measure, [number]).fetchone())
            local = repair.measure_local(size := payload + project + key + COLUMN_BYTES)
            if local > leaf_bytes:  # The rest of the previous leaf stays empty.
                used_bytes, leaf_bytes = used_bytes + repair.PAGE, repair.PAGE
            overflow_bytes = math.ceil((size - local) / (repair.PAGE - 4)) * repair.PAGE
            used_bytes += overflow_bytes + (3 * project + key + INDEX_BYTES) / INDEX_FILL
            count, leaf_bytes = count + 1, leaf_bytes - local
        if used_bytes > room_bytes:
            return True
    [unsent] = database.execute("SELECT total(pending + rejected) FROM streams").fetchone()
    return used_bytes * unsent / max(count, 1) > room_bytes


def check_files(file: Path, check: Callable[[sqlite3.Connection], bool]) -> bool:
    """Whether the database passes `check`, its WAL is intact, and its snapshot agrees. This never deletes the WAL."""
    wal, snapshot = Path(f"{file}-wal"), repair.read_snapshot(file)
    with suppress(sqlite3.DatabaseError, UnicodeDecodeError, OSError):
        if file.stat().st_size < repair.PAGE:  # Any connection deletes the WAL of an empty file.
            return False
        has_wal = exists(wal) and wal.stat().st_size > 0
        # A full disk has no room for a WAL index, and an immutable file needs none.
        with closing(connect(file, mode="ro" if has_wal else "ro&immutable=1")) as database:
            if has_wal:
                open_wal_index(database, file)
            # With a snapshot, `contradicts` notices the commits that a damaged WAL header hides.
            is_damaged = repair.hides_commits if snapshot is None else repair.has_gap
            if check(database) and not (has_wal and is_damaged(wal)):
                return snapshot is None or not contradicts(database, snapshot)
    return False


def is_damage(error: Exception, database: sqlite3.Connection | None) -> bool:
    """Whether the error calls for a repair. This may read the whole file."""
    code = result_code(error)
    # The cause of these errors is either damage or a bug. SQLite's message can quote a schema that is not UTF-8.
    if isinstance(error, UnicodeError) or code & 0xFF in (
        sqlite3.SQLITE_ERROR,
        sqlite3.SQLITE_CONSTRAINT,
    ):
        return database is not None and not is_intact(database)
    if str(error).startswith("Could not decode to UTF-8"):  # Python's own error has no code, and quotes the value.
        return True
    return code & 0xFF == sqlite3.SQLITE_NOTADB or may_be_read_fault(error)


def may_be_read_fault(error: Exception) -> bool:
    """Whether a failed read can explain the error. SQLite reports most failed reads as corruption."""
    return result_code(error) & 0xFF == sqlite3.SQLITE_CORRUPT or result_code(error) in READ_ERRORS


def result_code(error: Exception) -> int:
    """SQLite's extended result code, or 0. The low byte is the primary code."""
    return getattr(error, "sqlite_errorcode", 0)


def _stat(file: Path) -> os.stat_result | None:
    try:
        return file.stat()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise file_error(file, "read", error) from None


def file_inode(file: Path) -> Inode:
    """Identify a file, to notice when another replaces it. Raises HomeUnusable."""
    return (stat.st_dev, stat.st_ino) if (stat := _stat(file)) else None


def file_size(file: Path) -> int:
    """Return the size in bytes, or 0 for a missing file. Raises HomeUnusable."""
    return stat.st_size if (stat := _stat(file)) else 0
