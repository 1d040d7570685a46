"""The device's database: one SQLite file, in which a commit is on the disk when it returns.

Several threads and processes may have it open. Where the file is damaged or missing, what is left of it goes into a new
one (`repairing.py`), and the device goes on. Where it cannot be written, an error says so, and nothing changes.
"""

import errno
import logging
import math
import os
import random
import sqlite3
import threading
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import Final, ParamSpec, TypeVar

from postseal.device import repairing
from postseal.device.conditions import DISK_ADVICE, unusable
from postseal.device.locking import FileLock
from postseal.device.repairing import COMPANIONS
from postseal.errors import DeviceError, HomeUnusable, OutboxFull, Repaired
from postseal.private_files import open_private, sync_folder

APPLICATION_ID: Final = 0x70737430
"""`pst0`: what tells a file of ours from any other SQLite database."""
VERSION: Final = 2
BUSY_S = 30.0
"""How long one waits for another thread or process to commit."""
LOOK_S: Final = (0.0005, 0.004)
"""How often one looks whether they have."""
RESERVE_BYTES: Final = 1 << 20
"""Disk space that new events leave free, so that acknowledgements can still be written."""
LOG_BYTES: Final = 4 << 20
"""Size at which SQLite copies its log into the database by itself."""
UNREADABLE: Final = {sqlite3.SQLITE_IOERR_READ, sqlite3.SQLITE_IOERR_SHORT_READ, sqlite3.SQLITE_IOERR_CORRUPTFS}
"""SQLite's errors where the disk has lost a part of the file."""

NO_ROOM: Final = {errno.ENOSPC, errno.EDQUOT}
NO_INDEX: Final = {sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY}
"""SQLite's errors where it cannot make the index of its log beside the file."""

_log = logging.getLogger("postseal.device")

# Without STRICT and RETURNING: the SQLite of machines that are in the field has neither.
SCHEMA: Final = """
CREATE TABLE device (
    one integer PRIMARY KEY CHECK (one = 1),
    url text NOT NULL,
    tenant text NOT NULL,
    device text NOT NULL,
    keyid text NOT NULL,
    keyid_before text,
    rotating text,
    credential text NOT NULL,
    credential_before text,
    credential_next text,
    credential_expires_ms integer NOT NULL,
    credential_renews_ms integer NOT NULL,
    trusted text NOT NULL,
    keyset_version integer NOT NULL,
    contact_ms integer,
    skew_ms integer
);

CREATE TABLE streams (
    project text PRIMARY KEY,
    next integer NOT NULL DEFAULT 1,
    pending integer NOT NULL DEFAULT 0,
    parked integer NOT NULL DEFAULT 0,
    contiguous integer NOT NULL DEFAULT 0,
    highest integer NOT NULL DEFAULT 0,
    overtaken_below integer NOT NULL DEFAULT 0,
    blocked text,
    open integer NOT NULL DEFAULT 1
);

CREATE TABLE events (
    id integer PRIMARY KEY,
    project text NOT NULL,
    sequence integer NOT NULL,
    idempotency_key text NOT NULL,
    payload blob NOT NULL,
    keyid text NOT NULL,
    signature blob NOT NULL,
    state text NOT NULL DEFAULT 'pending' CHECK (state IN ('pending', 'acknowledged', 'parked')),
    fills integer NOT NULL DEFAULT 0,
    reason text,
    detail text,
    ended_ms integer
);
CREATE UNIQUE INDEX events_in_order ON events (project, sequence) WHERE state <> 'parked';
CREATE UNIQUE INDEX events_by_key ON events (project, idempotency_key);
CREATE INDEX events_pending ON events (project, sequence) WHERE state = 'pending';
CREATE INDEX events_parked ON events (id) WHERE state = 'parked';
CREATE INDEX events_kept ON events (project, sequence) WHERE state = 'acknowledged';

-- How many wait is asked at each send.
CREATE TRIGGER events_come AFTER INSERT ON events BEGIN
    UPDATE streams SET pending = pending + 1 WHERE project = new.project;
END;
CREATE TRIGGER events_change AFTER UPDATE OF state ON events WHEN old.state <> new.state BEGIN
    UPDATE streams SET pending = pending + (new.state = 'pending') - (old.state = 'pending'),
        parked = parked + (new.state = 'parked') - (old.state = 'parked')
    WHERE project = new.project;
END;
CREATE TRIGGER events_go AFTER DELETE ON events WHEN old.state <> 'acknowledged' BEGIN
    UPDATE streams SET pending = pending - (old.state = 'pending'), parked = parked - (old.state = 'parked')
    WHERE project = old.project;
END;

CREATE TABLE received (
    id integer PRIMARY KEY,
    project text NOT NULL,
    sequence integer NOT NULL,
    event_identity blob NOT NULL,
    UNIQUE (project, sequence, event_identity)
);
"""


P = ParamSpec("P")
T = TypeVar("T")
Identity = tuple[int, int] | None
"""Tells a file from another one of the same name; None if there is none."""


class Damaged(Exception):
    """The database is damaged. The store repairs it when this leaves the block of a transaction."""

    def __init__(self, identity: Identity = None) -> None:
        super().__init__()
        self.identity = identity


def retry_repaired(act: Callable[P, T]) -> Callable[P, T]:
    """Let `act` begin anew where it found the database damaged: it is repaired by then, and nothing was written."""

    @wraps(act)
    def run(*arguments: P.args, **named: P.kwargs) -> T:
        try:
            return act(*arguments, **named)
        except Repaired:
            return act(*arguments, **named)

    return run


class Store:
    """The database, which the threads of this process read and write in turn.

    SQLite does not survive a fork: a child that went on with a connection, or opened the file beside an inherited one,
    would write into a log that its parent deletes. So the connection is closed before each fork, and parent and child
    open their own.
    """

    def __init__(self, file: Path) -> None:
        """Open it. Raises HomeUnusable."""
        self._file = file
        self._writing = FileLock(file.with_name("writing"))
        self._turn = threading.RLock()
        self._connection: sqlite3.Connection | None = None
        self.identity: Identity = None
        """Of the file that is open. It changes with a repair or a restore."""
        self._log = file.with_name(f"{file.name}-wal")
        self._log_identity: Identity = None
        self._index = file.with_name(f"{file.name}-shm")
        self._index_identity: Identity = None
        self._thread = threading.local()
        self._is_closed = False
        self._is_inherited = False
        with suppress(Repaired), self.reading():
            pass

    def close(self) -> None:
        """Give the file back."""
        self._save_log()
        with self._turn:
            self._is_closed = True
            self._disconnect()

    def before_fork(self) -> None:
        """Wait until no other thread uses the connection, and close it."""
        self._save_log()
        self._turn.acquire()
        if self._connection is not None and not self._connection.in_transaction:
            self._disconnect()

    def after_fork(self, *, in_child: bool) -> None:
        """Let threads go on, each process with a connection of its own."""
        if in_child:
            self._turn = threading.RLock()
            self._is_inherited = self._connection is not None  # it was forked amid a transaction of the same thread
        else:
            self._turn.release()

    @contextmanager
    def transaction(self, *, durable: bool = True) -> Generator[sqlite3.Connection]:
        """All that is written in the block, or nothing of it; nobody else writes meanwhile.

        Without `durable` a power cut may take it back until the next one that is: for what the service tells again.
        Raises Repaired where the file was damaged. Then nothing was written.
        """
        with self._repairing(), self._alone(), self._connected() as connection:
            connection.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            if self.spare_bytes() < 2 * LOG_BYTES:
                # A log that no longer fits into the database would block every write, including deletions.
                with suppress(sqlite3.OperationalError):
                    connection.execute("PRAGMA wal_checkpoint").fetchall()
            try:
                connection.execute("BEGIN IMMEDIATE")
                yield connection
                connection.execute("COMMIT")
                if durable:
                    with suppress(OSError, sqlite3.Error):  # the commit counts
                        repairing.write_copy(self._file, connection)
            finally:
                _end(connection)

    @contextmanager
    def reading(self) -> Generator[sqlite3.Connection]:
        """One view of what is committed, however many statements the block has. Raises Repaired as well.

        That works on a full or read-only disk too.
        """
        with self._repairing(), self._connected() as connection:
            try:
                connection.execute("BEGIN")
                yield connection
            finally:
                _end(connection)

    def spare_bytes(self) -> float:
        """Free disk space beyond the reserve. Infinite if the file system reports no size."""
        with suppress(OSError):
            disk = os.statvfs(self._file.parent)
            if disk.f_blocks:
                free = disk.f_bavail if os.geteuid() else disk.f_bfree
                return free * disk.f_frsize - min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 4)
        return math.inf

    @contextmanager
    def growing(self) -> Generator[sqlite3.Connection]:
        """A transaction that raises OutboxFull and keeps nothing if the database would grow into the reserve."""
        with self.transaction() as database:
            [before] = database.execute("PRAGMA page_count").fetchone()
            yield database
            [after] = database.execute("PRAGMA page_count").fetchone()
            # Each new page is written twice: to the log and to the database.
            if after > before and 2 * (after - before) * repairing.PAGE > self.spare_bytes():
                raise _full(self._file)

    def require_writable(self) -> None:
        """Write something that changes nothing. Raises HomeUnusable or OutboxFull where that fails."""
        with suppress(Repaired), self.transaction(durable=False) as database:
            database.execute(f"PRAGMA user_version = {VERSION}")  # an UPDATE that changes nothing writes nothing

    @contextmanager
    def _alone(self) -> Generator[None]:
        """Wait until nobody else writes, in a turn that comes by chance.

        SQLite itself looks ever more rarely, up to every tenth of a second: beside processes that write without a pause
        one would wait for seconds.
        """
        self._require_usable()
        with ExitStack() as held:
            try:
                look_s = random.uniform(*LOOK_S)  # noqa: S311 - jitter, no secret
                held.enter_context(self._writing.held(patience_s=BUSY_S, look_s=look_s))
            except TimeoutError:
                raise _trouble(self._file, sqlite3.SQLITE_BUSY) from None
            except OSError as error:
                raise _full(self._file) if error.errno in NO_ROOM else unusable(self._file, "written", error) from None
            yield

    @contextmanager
    def _connected(self) -> Generator[sqlite3.Connection]:
        """The connection, for this thread alone."""
        with self._turn, _explained(self._file), ExitStack() as held:
            self._require_usable()
            if self._connection is not None and self._is_replaced():
                self._disconnect()
            if self._has_lost_index():
                raise Damaged(self.identity)
            try:
                try:
                    connection = self._connection or self._connect()
                except sqlite3.OperationalError as error:
                    if _is_damage(error):
                        raise
                    self._disconnect()
                    if _code(error) not in NO_INDEX:
                        raise
                    connection = held.enter_context(closing(self._connect_without_index()))
                yield connection
            except (sqlite3.DatabaseError, Damaged) as error:
                if isinstance(error, Damaged) or _is_damage(error):
                    raise Damaged(self.identity) from None
                raise

    def _require_usable(self) -> None:
        if self._is_closed:
            raise HomeUnusable("this Device was closed")
        if self._is_inherited:
            raise HomeUnusable(
                "this process was forked while its parent wrote an event: end it, and fork at another time"
            )

    def _is_replaced(self) -> bool:
        """Whether the database or its log has another file now, or none: what is written would be lost."""
        return (_identity(self._file), _identity(self._log)) != (self.identity, self._log_identity)

    def _has_lost_index(self) -> bool:
        """Whether the index of SQLite's log was deleted. This connection then misses other processes' commits."""
        return self._connection is not None and _identity(self._index) != self._index_identity

    def _save_log(self) -> None:
        """Repair the database if the index is lost. Closing the connection would delete the commits that it missed."""
        with suppress(DeviceError):
            if self._has_lost_index() and not self._is_replaced():
                self.require_writable()

    def _connect(self) -> sqlite3.Connection:
        """Open the file. Where it is damaged the connection stays: its end would delete a log that SQLite ignores."""
        copy = repairing.read_copy(self._file)
        self.identity = _identity(self._file)
        # An empty file SQLite would take for a new database, and delete the log that lies beside it.
        if self.identity is None or self._file.stat().st_size < repairing.PAGE:
            raise Damaged
        self._connection = _connect(self._file)
        [found] = self._connection.execute("PRAGMA application_id").fetchone()
        [version] = self._connection.execute("PRAGMA user_version").fetchone()
        if found != APPLICATION_ID or version != VERSION:
            self._disconnect()
            if found != APPLICATION_ID:
                raise HomeUnusable(f"{self._file} is no database of a device", "Move it away.")
            problem = f"{self._file} is of another release of postseal (version {version}, not {VERSION})"
            raise HomeUnusable(problem, "Use that release here, or another home.")
        if copy is not None and _is_behind(self._connection, copy):
            raise Damaged
        # Without it a commit on macOS is in the drive's cache.
        self._connection.execute("PRAGMA fullfsync = ON")
        self._log_identity, self._index_identity = _identity(self._log), _identity(self._index)
        return self._connection

    def _connect_without_index(self) -> sqlite3.Connection:
        """Open the file where the disk has no room for the index of SQLite's log, or is read-only.

        Nobody else can have it open then. It is for one block: it keeps all others out, or does not see them.
        """
        if os.access(self._file, os.W_OK):
            connection = _connect(self._file)
            connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # SQLite has the index in memory then
            return connection
        if self._log.exists() and self._log.stat().st_size:
            raise _trouble(self._file, sqlite3.SQLITE_CANTOPEN)
        return _connect(self._file, "&immutable=1")

    def _disconnect(self) -> None:
        if self._connection is not None and not self._is_inherited:
            self._connection.close()
            self._connection = None

    @contextmanager
    def _repairing(self) -> Generator[None]:
        """Repair the file where the block finds damage, and raise Repaired."""
        self._require_usable()
        if getattr(self._thread, "is_inside", False):
            problem = "a signal handler interrupted another call of this device, so nothing was done"
            raise DeviceError(problem, "Set a flag in the signal handler, and make the call after it returns.")
        try:
            self._thread.is_inside = True
            yield
        except Damaged as damaged:
            with self._alone(), self._turn, _explained(self._file):
                try:
                    if _identity(self._file) == damaged.identity:  # else another thread or process has repaired it
                        self._repair()
                finally:
                    self._disconnect()
            raise Repaired(f"{self._file} was damaged and is repaired", "Try again.") from None
        finally:
            self._thread.is_inside = False

    def _repair(self) -> None:
        if not repairing.can_repair(self._file):
            raise HomeUnusable(f"{self._file} is missing", "Mount its disk, restore it, or ask an operator for a code.")
        try:
            done = repairing.repair(self._file, create)
        except OSError as error:
            if error.errno in NO_ROOM:
                problem = f"{self._file} is damaged, and the disk is too full to repair it"
                raise OutboxFull(problem, DISK_ADVICE[errno.ENOSPC], code="disk_full") from None
            raise unusable(self._file, "repaired", error) from None
        _log.error("%s", done.condition)


def create(file: Path) -> None:
    """Make an empty database, whole or not at all, for this account alone.

    One process at a time may do so. Raises HomeUnusable, also where something of an older one is left.
    """
    if left := [file.with_name(file.name + end) for end in COMPANIONS if file.with_name(file.name + end).exists()]:
        raise HomeUnusable(f"{left[0]} is left of a database that is gone", "Restore that one, or move this away.")
    unfinished = file.with_name(file.name + ".new")
    for end in ("", *COMPANIONS):
        unfinished.with_name(unfinished.name + end).unlink(missing_ok=True)
    try:
        os.close(open_private(unfinished, os.O_EXCL))
        with _explained(file), closing(_connect(unfinished)) as connection:  # closing it writes the log back into it
            connection.execute("PRAGMA journal_mode = WAL")
            connection.executescript(f"BEGIN; {SCHEMA} COMMIT")
            connection.execute(f"PRAGMA user_version = {VERSION}")
            connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
        os.link(unfinished, file)  # a rename would take the place of what is there
        sync_folder(file.parent)
    except OSError as error:
        raise unusable(file, "made", error) from None
    finally:
        unfinished.unlink(missing_ok=True)


def _connect(file: Path, options: str = "") -> sqlite3.Connection:
    # Opened by name, SQLite would make an empty database where there is none, and the stream would begin at 1 again.
    return sqlite3.connect(
        f"{file.absolute().as_uri()}?mode=rw{options}",
        uri=True,
        timeout=BUSY_S,
        isolation_level=None,
        check_same_thread=False,
    )


def _identity(file: Path) -> Identity:
    try:
        found = file.stat()
    except FileNotFoundError:
        return None
    except OSError as error:
        raise unusable(file, "read", error) from None
    return found.st_dev, found.st_ino


def _is_behind(database: sqlite3.Connection, copy: repairing.Copy) -> bool:
    """Whether sequences were given out that the database does not know: SQLite ignores a damaged log."""
    names = [(row["tenant"], row["device"]) for row in copy["device"]]
    if database.execute("SELECT tenant, device FROM device").fetchall() != names:
        return False
    following = dict(database.execute("SELECT project, next FROM streams").fetchall())
    return any(row["next"] > following.get(row["project"], 0) for row in copy["streams"])


def _end(connection: sqlite3.Connection) -> None:
    """Take back what was not committed. After some errors SQLite has done so itself."""
    if connection.in_transaction:
        connection.execute("ROLLBACK")


@contextmanager
def _explained(file: Path) -> Generator[None]:
    """Say in one line what SQLite's errors mean to whoever runs the device."""
    try:
        yield
    except sqlite3.DatabaseError as error:
        code = _code(error)
        if code == sqlite3.SQLITE_FULL or getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_IOERR_SHMSIZE:
            raise _full(file) from None
        if code not in _TROUBLES:
            raise  # a mistake of ours
        raise _trouble(file, code) from None


def _full(file: Path) -> OutboxFull:
    return OutboxFull(f"the disk under {file} is full; nothing was kept", DISK_ADVICE[errno.ENOSPC], code="disk_full")


def _trouble(file: Path, code: int) -> HomeUnusable:
    if code in (sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_READONLY):
        is_read_only = os.statvfs(file.parent).f_flag & os.ST_RDONLY
        if not is_read_only and not os.access(file, os.R_OK | os.W_OK):
            return unusable(file, "used", PermissionError(errno.EACCES, os.strerror(errno.EACCES)))
    problem, advice = _TROUBLES[code]
    return HomeUnusable(f"{file} {problem}", advice)


def _is_damage(error: sqlite3.Error) -> bool:
    if str(error).startswith("Could not decode to UTF-8"):  # Python's own error has no code, and quotes the value.
        return True
    return _code(error) in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB) or (
        getattr(error, "sqlite_errorcode", 0) in UNREADABLE
    )


def _code(error: sqlite3.Error) -> int:
    """The primary one; 0 where the error is not SQLite's own."""
    return getattr(error, "sqlite_errorcode", 0) & 0xFF


_TROUBLES: Final = {
    sqlite3.SQLITE_NOTADB: ("is damaged", "Check this disk: see `dmesg`."),
    sqlite3.SQLITE_CORRUPT: ("is damaged", "Check this disk: see `dmesg`."),
    sqlite3.SQLITE_READONLY: ("cannot be written", DISK_ADVICE[errno.EROFS]),
    sqlite3.SQLITE_CANTOPEN: ("cannot be opened: its disk may be full, or read-only", DISK_ADVICE[errno.EROFS]),
    sqlite3.SQLITE_IOERR: (
        "cannot be read or written: its disk may be full, or has a fault",
        "Free some space. If that does not help, check this disk: see `dmesg`.",
    ),
    sqlite3.SQLITE_BUSY: (f"is held by another process for more than {BUSY_S:g} s", "If that process hangs, end it."),
    sqlite3.SQLITE_PROTOCOL: ("is held by another process for long", "If that process hangs, end it."),
}
