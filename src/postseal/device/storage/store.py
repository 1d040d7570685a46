"""The device's SQLite database, shared by threads and processes. A damaged file is repaired automatically.

After a failed fsync, Linux marks the unwritten blocks as clean. The files then look intact but have gaps on the disk.
So the next write transaction first moves the database into a new file, or rewrites both files on a full disk. If a
process died during an fsync, the WAL is only in doubt, and the next durable transaction empties or rewrites it.
The processes share the WAL's state as the size of the lock file, which needs no block on a full or failing disk.
"""

import atexit
import errno
import math
import os
import queue
import random
import sqlite3
import sys
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from functools import wraps
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from postseal.device import system
from postseal.device.interrupts import holding, interruptible
from postseal.device.logs import defer_records, log
from postseal.device.storage import repair
from postseal.device.storage.conditions import Conditions
from postseal.device.storage.database import (
    APPLICATION_ID,
    BUSY_TIMEOUT_S,
    CHECKPOINT_BYTES,
    MESSAGES,
    READ_ERRORS,
    VERSION,
    WAL_INDEX_BYTES,
    Checksum,
    Damaged,
    Inode,
    NoRoomForRepair,
    Unrepairable,
    check_files,
    connect,
    contradicts,
    create,
    database_error,
    disk_full,
    file_inode,
    file_size,
    has_our_schema,
    has_unsent_beyond,
    is_damage,
    is_full,
    is_intact,
    may_be_read_fault,
    may_lack_room_for_wal_index,
    open_wal_index,
    result_code,
    translate_errors,
)
from postseal.device.storage.files import (
    DISK_ADVICE,
    INODE_ADVICE,
    file_error,
    reraise_interrupt,
    translate_disk_errors,
)
from postseal.device.storage.locks import FileLock, Owner, require_same_device
from postseal.device.storage.space import (
    COPY_RATIO,
    EMPTY_BYTES,
    PROBE_BYTES,
    REPAIR_INODES,
    RESERVE_BYTES,
    DiskSpace,
    advise_on_copy,
)
from postseal.device.system import NO_SPACE
from postseal.errors import DeviceError, HomeUnusable, OutboxFull, Repaired
from postseal.private_files import exists, open_private, rewrite_in_place

STOPPING_TIMEOUT_S: Final = 3.0  # Replaces BUSY_TIMEOUT_S during a shutdown, for all waits together.
STALLED_S: Final = 1.0  # If a queue for the write lock stands still for this long, its threads ignore their order.
FLOOR_BYTES: Final = 32 << 20  # A smaller database keeps its free pages, because other programs may fill the disk.
VACUUM_PAGES: Final = 16  # Per transaction. Moving a page changes up to three others, and all must fit the reserve.
CHECKPOINT_RETRY_S: Final = 60.0  # After each failure, the next durable transaction rewrites the WAL.
WAL_SAFE, WAL_IN_DOUBT, WAL_FAILED = range(3)
WAL_INDEX_ERRORS: Final = {sqlite3.SQLITE_CANTOPEN, sqlite3.SQLITE_IOERR, sqlite3.SQLITE_FULL, sqlite3.SQLITE_READONLY}
WRITING: Final = "writing the database"  # The subject of a condition.

_deferring_log: Final = interruptible(defer_records)


def retry_repaired[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Run the function again if it triggered a repair. The failed transaction wrote nothing."""

    @wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> T:
        with suppress(Repaired):
            return function(*args, **kwargs)
        return function(*args, **kwargs)

    return run


class Locked(HomeUnusable):
    """Another thread or process has kept the write lock for too long."""


class Store:
    """One connection, used by one thread at a time. Operations raise HomeUnusable, OutboxFull and Repaired."""

    def __init__(self, file: Path) -> None:
        self.file, self._wal, self._wal_index = file, Path(f"{file}-wal"), Path(f"{file}-shm")
        self._folder, self._snapshot_file = file.parent, Path(f"{file}-copy")
        self.space = DiskSpace(file, lambda: holding(self._lock))
        self.inode: Inode = None  # Changes with a repair or a restore.
        self._wal_inode: Inode = None
        self._wal_index_inode: Inode = None
        self._conditions = Conditions(file.parent)
        self._retry_checkpoint_s = math.inf  # When to check whether a failure to write the database has ended.
        self._lock_file = file.with_name("writing")
        self._file_lock = FileLock(self._lock_file, self._explain_lock)
        self._writers = defaultdict[bool, list["queue.SimpleQueue[None]"]](list)  # The queues of `_write_lock`.
        self._writes = Counter[bool]()  # How often a thread of each queue got the file lock.
        self._has_secured_wal = False  # Reset for each connection, because SQLite hides a failed fsync on close.
        self._must_keep_wal = False  # SQLite may be ignoring damaged commits, which a repair can save.
        self.is_stopping = False  # A shutdown waits for the threads that use the store.
        self._lock = threading.RLock()
        self._connection: sqlite3.Connection | None = None
        self._checksum = Checksum()
        self.owner: Owner | None = None  # At the start of the latest transaction.
        self._inside_key = f"is_inside_{id(self)}"  # In the state of a thread that runs an operation.
        self._is_closed = self._was_intact = False
        self._damaged_inode: Inode = None  # The file whose repair waits for free space.
        self._pid = os.getpid()  # The only process that may use or close the connection.
        with holding(_stores_lock):
            _stores.add(self)
        system.turn_off_copy_on_write(self._folder)  # The home may have moved to another disk.
        try:
            with suppress(Repaired):
                with self.reading():
                    pass
                self._check_wal()
        except BaseException:
            self.disconnect_if_idle()
            raise

    def close(self) -> None:
        """Close the database permanently."""
        if self._is_inside():  # A signal handler has interrupted an operation, which disconnects at its end.
            self._is_closed = True
            return
        self._rescue_wal()
        with holding(self._lock):
            self._is_closed = True
            self._disconnect()

    def disconnect_if_idle(self) -> None:
        """Close the connection until the next operation. This never waits, so a finaliser can call it."""
        if not self._is_inside():
            with holding(self._lock, timeout_s=0) as is_idle:
                if is_idle:
                    self._disconnect()

    @staticmethod
    def before_fork() -> None:
        """Close all connections. A child that inherited one would write to a WAL that the parent deletes."""
        if system.is_starting_program():  # Closing deletes the WAL, and a full disk may not give its space back.
            return
        system.hold_during_fork(_stores_lock)
        for self in _stores:
            self._rescue_wal()
        for self in _stores:
            system.hold_during_fork(self._lock)
            if self._connection is not None and not self._connection.in_transaction:
                self._disconnect()

    @staticmethod
    def after_fork() -> None:
        """Let a forked child open its own connections."""
        for self in _stores:
            self._lock = threading.RLock()
            self._writers.clear()
            if self._connection is None:  # Otherwise the forking thread was inside a transaction.
                self._pid = os.getpid()

    @interruptible
    def transaction(self, *, durable: bool = True, ignores_shutdown: bool = False) -> Generator[sqlite3.Connection]:
        """Run a write transaction. Without `durable` a power cut may undo it: use that for repeatable changes.

        Only a durable transaction may add or delete a stream, or change its `blocked` or `open`: see `Checksum`.
        With `ignores_shutdown`, a shutdown does not shorten the wait for another process.
        """
        with (
            self._repair_on_damage(),
            self._write_lock(ignores_shutdown=ignores_shutdown),
            self._connected() as current,
        ):
            with suppress(OSError):
                if exists(self.file.with_name("damaged")):  # A process died just before the end of its repair.
                    repair.finish(self.file)
            spare_bytes = self.space.adjust_reserve()
            # A WAL that no longer fits into the database would block every write, including deletions.
            if (
                spare_bytes < 2 * CHECKPOINT_BYTES
                or file_size(self._wal) > CHECKPOINT_BYTES
                or time.monotonic() >= self._retry_checkpoint_s
            ):
                self._checkpoint(current, "PASSIVE")
            if durable and (file_size(self._lock_file) != WAL_SAFE or not self._has_secured_wal):
                self._secure_wal(current)
            connection = self._move_to_new_file(current) if file_size(self._lock_file) == WAL_FAILED else current
            if durable and connection is not self._connection:
                self._require_no_lost_commits(connection)
            connection.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
            try:
                connection.execute("BEGIN IMMEDIATE")
                self._verify(connection, rereads=durable)  # Otherwise damage would also reach the snapshot.
                yield connection
                snapshot, has_changed = self._checksum.update(connection, rereads=durable)
                if durable:
                    self._commit_durably(connection)
                    with suppress(OSError):  # The commit has already succeeded.
                        # A repair corrects outdated counters, but it would restore an outdated key or credential.
                        repair.write_snapshot(self._snapshot_file, snapshot, durable=has_changed)
                else:
                    connection.execute("COMMIT")
            finally:
                connection.rollback()

    @interruptible
    def reading(self) -> Generator[sqlite3.Connection]:
        """Run a read transaction. This also works on a full or read-only disk."""
        # If it cannot create its WAL, SQLite reads only an immutable file. The write lock keeps the file unchanged.
        is_immutable = self._connection is None and system.refuses_new_files(self._folder)
        # Without a WAL index, a connection needs SQLite's exclusive lock. Two waiting connections would deadlock.
        is_exclusive = self._connection is None and may_lack_room_for_wal_index(self.file) and self._is_writable()
        with (
            self._repair_on_damage(),
            self._write_lock(ignores_shutdown=False) if is_immutable or is_exclusive else nullcontext(),
            self._connected(is_immutable=is_immutable) as connection,
        ):
            try:
                connection.execute("BEGIN")
                self._verify(connection)
                yield connection
            finally:
                connection.rollback()

    @interruptible
    def growing(
        self, reserve_bytes: int = RESERVE_BYTES, *, keeps_room_for_copy: bool = False, ignores_shutdown: bool = False
    ) -> Generator[sqlite3.Connection]:
        """Run a durable transaction that raises OutboxFull instead of growing the database into the reserve.

        With `keeps_room_for_copy`, the growth must also leave the room that a repair needs.
        """
        with self.transaction(ignores_shutdown=ignores_shutdown) as database:
            [before] = database.execute("PRAGMA page_count").fetchone()
            yield database
            [after] = database.execute("PRAGMA page_count").fetchone()
            if after > before:
                copy_bytes = after * repair.PAGE if keeps_room_for_copy else 0
                self.space.require_room((after - before) * repair.PAGE, reserve_bytes, copy_bytes)

    def query(self, statement: str, *values: object) -> list[Any]:
        """Return the rows of one SELECT."""
        with self.reading() as database:
            return database.execute(statement, values).fetchall()

    def write(self, statement: str, *values: object, durable: bool = True) -> None:
        """Commit one statement."""
        with self.transaction(durable=durable) as database:
            database.execute(statement, values)

    def spare_beyond_copy(self, needed_bytes: int = 0) -> float:
        """The spare space that a copy of the database would leave. A repair or a rename needs that copy.

        If the result exceeds `needed_bytes` by PROBE_BYTES, it may be only a lower bound.
        """
        spare_bytes = self.space.spare_bytes(RESERVE_BYTES, needed_bytes)
        size_bytes = file_size(self.file) + file_size(self._wal)  # An upper bound, which saves most sends a query.
        if spare_bytes - self.space.measure_copy(size_bytes) < needed_bytes + PROBE_BYTES:
            size_bytes = self.query("PRAGMA page_count")[0][0] * repair.PAGE
        return spare_bytes - self.space.measure_copy(size_bytes)

    def shrink(self, kept_pages: int = 0, *, has_floor: bool = True) -> None:
        """Return the free pages beyond `kept_pages` to the file system. A full disk or a shutdown ends this early.

        With `has_floor`, the file keeps FLOOR_BYTES, or a quarter of a small disk.
        """
        floor_bytes = FLOOR_BYTES if has_floor else 0
        floor_bytes = min(floor_bytes, self.space.disk_bytes()[0] // 4 or floor_bytes)
        select = """
            SELECT auto_vacuum, min(freelist_count - ?, page_count - ?)
            FROM pragma_auto_vacuum, pragma_freelist_count, pragma_page_count"""
        [[can_shrink, excess]] = self.query(select, kept_pages, floor_bytes // repair.PAGE)
        if not can_shrink or excess <= 0:
            return
        with suppress(OutboxFull):
            while excess > 0 and not self.is_stopping:
                with self.transaction(durable=False, ignores_shutdown=True) as database:
                    for _ in range(min(excess, VACUUM_PAGES)):
                        database.execute("PRAGMA incremental_vacuum(1)")  # Python would stop after one page anyway.
                excess -= VACUUM_PAGES
            with self._repair_on_damage(), self._write_lock(), self._connected() as connection:
                self._checkpoint(connection, "PASSIVE")  # Only a checkpoint truncates the file.

    def require_writable(self) -> None:
        """Raise HomeUnusable or OutboxFull unless a write succeeds."""
        with suppress(Repaired):
            self.write(f"PRAGMA user_version = {VERSION}", durable=False)  # A no-op UPDATE would write nothing.

    def require_intact(self) -> None:
        """Read the whole database, and treat damage as any other read does. After one success, this does nothing."""
        with self.reading() as database:
            self._was_intact = self._was_intact or is_intact(database)
            if not self._was_intact:
                raise Damaged

    def finish_enrolment(self) -> None:
        """Move the WAL into the database, so that neither of them keeps a page of the previous identity."""
        with self._repair_on_damage(), self._write_lock(), self._connected() as connection:
            code = self._checkpoint(connection, "TRUNCATE")
            if code == sqlite3.SQLITE_IOERR_FSYNC:
                self._move_to_new_file(connection)
            elif code == sqlite3.SQLITE_BUSY:
                problem = f"the enrolment is not complete, because another process keeps reading {self.file}"
                raise HomeUnusable(problem, "Stop it, and run this command again with the same code.")
            elif code in READ_ERRORS:
                raise Damaged
            elif code != sqlite3.SQLITE_OK:
                if is_full(self.file, code):
                    raise disk_full(self.file)
                raise database_error(self.file, sqlite3.SQLITE_IOERR)

    def _verify(self, connection: sqlite3.Connection, *, rereads: bool = False) -> None:
        """Raise Damaged or HomeReplaced, or HomeUnusable if another process has upgraded the database."""
        [[version]] = connection.execute("PRAGMA user_version")
        if version != VERSION and not has_our_schema(connection):
            raise self._other_release(version)
        rows = self._checksum.verify(connection, rereads=rereads)
        owner = Owner.from_row(rows[0]) if rows else None
        require_same_device(self._folder, owner)
        self.owner = owner

    def _require_no_lost_commits(self, connection: sqlite3.Connection) -> None:
        """Raise OutboxFull if the snapshot shows lost commits, because the next commit would overwrite that evidence.

        A connection without a WAL index skips the checks of `_connect`. Damaged would start a repair that has no room.
        """
        if (snapshot := repair.read_snapshot(self.file)) is not None and contradicts(connection, snapshot):
            raise disk_full(self.file)

    def _commit_durably(self, connection: sqlite3.Connection) -> None:
        try:
            self._execute_syncing(connection, "COMMIT")
        except sqlite3.OperationalError as error:
            if result_code(error) & 0xFF != sqlite3.SQLITE_IOERR or result_code(error) in READ_ERRORS:
                raise
            with suppress(sqlite3.DatabaseError, OSError):
                self._erase_failed_commit(connection)
            if is_full(self.file, result_code(error)):
                raise disk_full(self.file) from None
            problem = f"{self.file} cannot be written, and it is unknown whether the last change is stored"
            raise HomeUnusable(problem, MESSAGES[sqlite3.SQLITE_IOERR][1], code="outcome_unknown") from None

    def _erase_failed_commit(self, connection: sqlite3.Connection) -> None:
        """Cut the commit's frames off the WAL, or the next start would replay them. A power cut may undo this.

        SQLite does not tell where its last good frame is. A commit of only the first page shows the place.
        """
        connection.rollback()
        before = repair.read_frame_headers(self._wal)
        try:
            connection.executescript(f"PRAGMA synchronous = OFF; PRAGMA user_version = {VERSION}")
        finally:
            connection.execute("PRAGMA synchronous = FULL")
        changed = list(repair.read_frame_headers(self._wal).items() - before.items())
        if len(changed) == 1 and int.from_bytes(changed[0][1][:4]) == 1:
            os.truncate(self._wal, changed[0][0])

    def _secure_wal(self, connection: sqlite3.Connection) -> None:
        """Empty a WAL that is in doubt, or rewrite it if that is not possible now."""
        connection.execute("PRAGMA busy_timeout = 0")  # A reader must not delay a send.
        code = self._checkpoint(connection, "TRUNCATE")
        connection.execute(f"PRAGMA busy_timeout = {BUSY_TIMEOUT_S * 1_000:.0f}")
        if code in READ_ERRORS:
            raise Damaged
        if file_size(self._lock_file) == WAL_FAILED:
            return
        if code != sqlite3.SQLITE_OK:
            self._set_wal_state(WAL_IN_DOUBT)
            try:
                rewrite_in_place(self._wal)
            except OSError as error:
                if error.errno == errno.EIO:
                    self._set_wal_state(WAL_FAILED)
                reraise_interrupt(error)
                raise self._explain_lock(error) from None
        self._set_wal_state(WAL_SAFE)
        self._has_secured_wal = True

    def _move_to_new_file(self, connection: sqlite3.Connection) -> sqlite3.Connection:
        """Replace the database and its WAL with an exact copy, and connect to it. A failure leaves both readable."""
        [pages] = connection.execute("PRAGMA page_count").fetchone()
        copy = Path(f"{self.file}.repaired")
        repair.delete_unfinished(self.file)
        if (copy_bytes := pages * repair.PAGE + WAL_INDEX_BYTES) > self.space.spare_bytes(0, copy_bytes):
            repair.delete_damaged(self.file)
        if copy_bytes > self.space.spare_bytes(0, copy_bytes):
            self._rewrite_files(connection)
            return connection
        try:
            os.close(open_private(copy))
            with closing(connect(copy)) as target:
                connection.backup(target)
                if not is_intact(target) or repair.has_gap(self._wal):  # The system has evicted unwritten blocks.
                    raise Damaged
            self._release_files()
            repair.replace(self.file, copy)
        finally:
            repair.delete_unfinished(self.file)
        self._set_wal_state(WAL_SAFE)
        self._disconnect()
        log.warning("%s was copied to a new file, because a write failed", self.file)
        return self._connect()

    def _rewrite_files(self, connection: sqlite3.Connection) -> None:
        """Write both files again in place. Otherwise a large outbox could never record acknowledgements and shrink."""
        connection.execute("PRAGMA shrink_memory")
        if not is_intact(connection) or repair.has_gap(self._wal):
            raise Damaged
        try:
            if self.inode not in _kept_descriptors:
                _kept_descriptors[self.inode] = open_private(self.file)
            rewrite_in_place(_kept_descriptors[self.inode])
            rewrite_in_place(self._wal)
        except OSError as error:
            reraise_interrupt(error)
            raise self._explain_lock(error) from None
        self._set_wal_state(WAL_SAFE)

    def _checkpoint(self, connection: sqlite3.Connection, mode: str) -> int:
        """Copy the WAL into the database unless an fsync has failed, and return SQLite's result code."""
        if file_size(self._lock_file) == WAL_FAILED:
            return sqlite3.SQLITE_IOERR_FSYNC
        try:
            [[is_busy, *_]] = self._execute_syncing(connection, f"PRAGMA wal_checkpoint({mode})")
        except sqlite3.OperationalError as error:
            # Sends still succeed, so nothing else shows this fault.
            if result_code(error) == sqlite3.SQLITE_IOERR_WRITE and not is_full(self.file, result_code(error)):
                self._retry_checkpoint_s = time.monotonic() + CHECKPOINT_RETRY_S
                text = f"{self.file} cannot be written, so {self._wal.name} will grow until the disk is full"
                self._conditions.report(WRITING, "disk_error", text, MESSAGES[sqlite3.SQLITE_IOERR][1])
            return result_code(error)
        self._retry_checkpoint_s = math.inf
        self._conditions.clear(WRITING)
        return sqlite3.SQLITE_BUSY if is_busy else sqlite3.SQLITE_OK

    def _execute_syncing(self, connection: sqlite3.Connection, statement: str) -> list[Any]:
        """Run a statement that calls fsync. The WAL is in doubt meanwhile, because the process may die at any time."""
        self._set_wal_state(max(state := file_size(self._lock_file), WAL_IN_DOUBT))
        try:
            rows = connection.execute(statement).fetchall()
        except sqlite3.OperationalError as error:
            if result_code(error) & 0xFF != sqlite3.SQLITE_IOERR:
                self._set_wal_state(state)
            self._note_write_error(error)
            raise
        self._set_wal_state(state)
        return rows

    def _note_write_error(self, error: Exception) -> None:
        if result_code(error) in (sqlite3.SQLITE_IOERR_WRITE, sqlite3.SQLITE_IOERR_FSYNC):
            self._has_secured_wal = False
            self.space.expire_probe()
        if result_code(error) == sqlite3.SQLITE_IOERR_FSYNC:
            self._set_wal_state(WAL_FAILED)

    def _set_wal_state(self, state: int) -> None:
        with suppress(OSError):  # Linux also reports a failed write to every process that has the WAL open.
            os.truncate(self._lock_file, state)

    @interruptible
    def _write_lock(self, *, ignores_shutdown: bool = True) -> Generator[None]:
        """Poll at a short random interval. SQLite's own backoff lets busy writers starve others for seconds.

        Threads queue first, and only the first one polls. The queue provides fairness, and the file lock exclusion.
        So a thread may pass a stalled queue, whose first thread may be in a signal handler or be gone after a fork.
        `ignores_shutdown` is true for sends, and selects their queue. Background work thus does not wait for all sends.
        """
        self.require_usable()
        lock, poll_s = self._file_lock, random.uniform(0.0005, 0.004)  # noqa: S311 - jitter

        def gives_up() -> bool:
            is_late = time.monotonic() - lock.refused_since_s > STOPPING_TIMEOUT_S
            return is_late and self.is_stopping and not ignores_shutdown

        writers, wakeup, writes = self._writers[ignores_shutdown], queue.SimpleQueue[None](), None
        try:
            writers.append(wakeup)
            while writers[0] is not wakeup and writes != self._writes[ignores_shutdown] and not gives_up():
                writes = self._writes[ignores_shutdown]
                with suppress(queue.Empty):
                    wakeup.get(timeout=STALLED_S)
            with lock.hold(BUSY_TIMEOUT_S, poll_s, gives_up=gives_up):
                self._writes[ignores_shutdown] += 1
                yield
        finally:
            writers.remove(wakeup)  # A signal handler can raise after any call, so this one comes first.
            for first in writers[:1]:
                first.put(None)

    def _explain_lock(self, error: OSError) -> DeviceError:
        if isinstance(error, TimeoutError):
            holder = f"process {pid}" if (pid := self._file_lock.holder_pid) else "another process"
            if self._file_lock.refused_since_s == math.inf:
                holder = "another thread of this process"
            return Locked(f"{self.file} is locked by {holder}", "If it hangs, stop it.")
        return disk_full(self.file) if error.errno in NO_SPACE else file_error(self.file, "written", error)

    @interruptible
    def _connected(self, *, is_immutable: bool = False) -> Generator[sqlite3.Connection]:
        connection = None
        with holding(self._lock), translate_disk_errors(self.file), translate_errors(self.file):
            self.require_usable()
            if self._connection is not None and self._is_replaced():
                self._save_deleted_wal(self._connection)
                self._disconnect()  # Writes to the old files would be lost.
            if self._has_lost_wal_index():
                raise Damaged(self.inode)
            try:
                connection = self._connection or self._open(is_immutable=is_immutable)
                yield connection
            except (sqlite3.DatabaseError, UnicodeDecodeError, Damaged) as error:
                self._note_write_error(error)
                if connection is not None and connection is not self._connection:
                    connection.close()  # Its exclusive lock would block the check.
                if may_be_read_fault(error) and self.inode != self._damaged_inode and self._can_avoid_repair():
                    self._disconnect()  # The fault may have interrupted the checks of `_connect`.
                    raise Repaired(f"a read of {self.file} failed", "Try again.") from None
                if isinstance(error, Damaged) or is_damage(error, self._connection) or self._is_falsely_full(error):
                    raise Damaged(self.inode) from None
                if result_code(error) == sqlite3.SQLITE_READONLY and self._is_writable():
                    if repair.has_unknown_write_version(self.file):
                        raise Damaged(self.inode) from None
                    self._disconnect()  # Reading the header has released SQLite's lock.
                raise
            except BaseException as error:
                if not isinstance(error, DeviceError):
                    self._disconnect()  # The traceback of an interrupt may hold a cursor, which blocks later writes.
                raise
            finally:
                if connection is not None and connection is not self._connection:
                    connection.close()

    def _is_falsely_full(self, error: Exception) -> bool:
        """Whether damage explains SQLITE_FULL. SQLite also returns that code for a page number beyond its limit."""
        if result_code(error) != sqlite3.SQLITE_FULL or self._connection is None:
            return False
        self.space.expire_probe()  # A quota may have been reached since the last probe.
        return self.space.spare_bytes() > PROBE_BYTES and not is_intact(self._connection)

    def _can_avoid_repair(self) -> bool:
        """Return whether the disk has no room for a copy, and the database proves intact within READ_RETRY_S.

        A repair that does not fit stops the device, and cannot be undone while other processes have the files open.
        """
        copy_bytes = file_size(self.file) + file_size(self._wal)
        if copy_bytes <= self.space.spare_bytes(RESERVE_BYTES, copy_bytes):
            return False
        until_s = time.monotonic() + repair.READ_RETRY_S
        while not check_files(self.file, is_intact):
            if time.monotonic() >= until_s:
                return False
            time.sleep(repair.READ_RETRY_S / 20)
        log.warning("a read of %s failed, but the file is intact. %s", self.file, DISK_ADVICE[errno.EIO])
        return True

    def _open(self, *, is_immutable: bool) -> sqlite3.Connection:
        self._has_secured_wal = False
        try:
            return self._connect()
        except sqlite3.OperationalError as error:
            if is_damage(error, self._connection):
                raise
            self._disconnect()
            if file_inode(self.file) != self.inode:
                raise Damaged from None  # Another process is replacing the file. The repair waits for its lock.
            if result_code(error) & 0xFF not in WAL_INDEX_ERRORS:
                raise
            return self._connect_without_wal_index(is_immutable=is_immutable)

    def require_usable(self) -> None:
        """Raise HomeUnusable if this process can no longer use the store."""
        if self._is_closed:
            raise HomeUnusable("this Device was closed", "Open a new one.")
        if self._pid != os.getpid():
            problem = "this process was forked inside a transaction, or without Python's fork hooks"
            raise HomeUnusable(problem, "Exit it, and open the Device only after the fork. In uWSGI, set `lazy-apps`.")
        if _has_lost_descriptors():
            problem = "the application has closed the file descriptors of an open Device"
            raise HomeUnusable(problem, "Exit it, and open the Device only after the process has become a daemon.")

    def _is_writable(self) -> bool:
        """The database is not opened for this check, because closing it would release SQLite's locks."""
        return os.access(self.file, os.W_OK) and not system.is_read_only(self._folder)

    def _is_replaced(self) -> bool:
        return (file_inode(self.file), file_inode(self._wal)) != (self.inode, self._wal_inode)

    def _save_deleted_wal(self, connection: sqlite3.Connection) -> None:
        """Copy a deleted WAL into the database. Closing does that only if no other process is connected.

        Once a new WAL exists, the shared WAL index may describe that file instead, so copying would cause damage.
        """
        if (file_inode(self.file), file_inode(self._wal)) == (self.inode, None) and not self._has_lost_wal_index():
            with suppress(sqlite3.DatabaseError):  # The next connection notices a loss.
                connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def _has_lost_wal_index(self) -> bool:
        """After the WAL index is deleted, this connection misses the commits of other processes."""
        return self._connection is not None and file_inode(self._wal_index) != self._wal_index_inode

    def _check_wal(self) -> None:
        """Repair a damaged WAL if the snapshot is unreadable. Usually the snapshot reveals the ignored commits."""

        def is_damaged() -> bool:
            return repair.read_snapshot(self.file) is None and repair.hides_commits(self._wal)

        with self._repair_on_damage(), suppress(OSError, HomeUnusable, OutboxFull):
            if is_damaged():
                with self._write_lock():  # Another process may have been writing both files.
                    if is_damaged():
                        raise Damaged(self.inode)

    def _rescue_wal(self) -> None:
        """Repair the database if it has lost its WAL index, because closing the connection deletes the WAL."""
        with suppress(DeviceError):
            if self._has_lost_wal_index() and not self._is_replaced():
                with self.transaction():
                    pass

    def _connect(self) -> sqlite3.Connection:
        """On damage the connection stays open, because closing it would delete a WAL that the repair needs."""
        snapshot = repair.read_snapshot(self.file)
        self.inode = file_inode(self.file)
        # SQLite would treat an empty file as a new database and delete its WAL.
        if self.inode is None or file_size(self.file) < repair.PAGE:
            raise Damaged
        _sentinel.open()
        _connected_stores.add(self)
        self._must_keep_wal = True  # Until the checks below have passed.
        with ExitStack() as stack:
            # A connection that fails to open the WAL index can delete the WAL when it closes, without a checkpoint.
            # A read-only connection never deletes it, so it opens the index first.
            if file_size(self._wal):
                open_wal_index(stack.enter_context(closing(connect(self.file, mode="ro"))), self.file)
            self._connection = connect(self.file)
            open_wal_index(self._connection, self.file)
            [application_id] = self._connection.execute("PRAGMA application_id").fetchone()
        [version] = self._connection.execute("PRAGMA user_version").fetchone()
        has_our_header = (application_id, version) == (APPLICATION_ID, VERSION)
        if has_our_header != has_our_schema(self._connection):
            raise Damaged
        if not has_our_header:
            self._disconnect()
            if application_id != APPLICATION_ID:
                raise HomeUnusable(f"{self.file} is not a device database", "Move it away.")
            raise self._other_release(version)
        if snapshot is not None and contradicts(self._connection, snapshot):
            raise Damaged
        self._wal_inode, self._wal_index_inode = file_inode(self._wal), file_inode(self._wal_index)
        self._must_keep_wal = False
        return self._connection

    def _other_release(self, version: int) -> HomeUnusable:
        problem = f"{self.file} belongs to another release of postseal (version {version}, not {VERSION})"
        return HomeUnusable(problem, "Use that release, or another home.")

    def _connect_without_wal_index(self, *, is_immutable: bool) -> sqlite3.Connection:
        """Connect on a full or read-only disk, for one transaction: this either blocks or ignores other processes."""
        lacks_wal = file_inode(self._wal) is None and system.refuses_new_files(self._folder)
        if lacks_wal and not is_immutable:
            raise disk_full(self.file)
        if self._is_writable() and not lacks_wal:
            with suppress(OSError):
                if file_size(self._wal) and repair.hides_commits(self._wal):
                    raise Damaged  # This kind of connection cannot close without deleting the WAL.
            connection = connect(self.file)
        elif not file_size(self._wal):
            return connect(self.file, mode="rw&immutable=1")  # This mode would ignore a WAL.
        elif system.is_read_only(self._folder):
            connection = connect(self.file, mode="ro&vfs=unix-none")  # The disk offers no write lock, and needs none.
        else:
            raise database_error(self.file, sqlite3.SQLITE_CANTOPEN)
        connection.execute("PRAGMA locking_mode = EXCLUSIVE")  # Keeps the WAL index in memory.
        return connection

    def _disconnect(self) -> None:
        if self._connection is not None and _has_lost_descriptors():
            system.keep_forever(self._connection)  # Closing would write to the wrong files, and delete the WAL.
        elif self._connection is not None and self._pid == os.getpid():
            connection, self._connection = self._connection, None
            with closing(connection), suppress(sqlite3.DatabaseError, UnicodeDecodeError, DeviceError):
                keeps_wal = self._must_keep_wal and file_size(self._wal) and file_inode(self.file) == self.inode
                if keeps_wal or file_size(self._lock_file) == WAL_FAILED:
                    # The last connection checkpoints and deletes the WAL when it closes, unless it is read-only.
                    with closing(connect(self.file, mode="ro")) as last:
                        last.execute("PRAGMA user_version").fetchall()
                        connection.close()
        if self._connection is None:
            _connected_stores.discard(self)

    def _release_files(self) -> None:
        """Windows neither renames nor deletes an open file. The database must be closed, and its WAL must stay."""
        if sys.platform == "win32":
            with self._translate_repair_errors(), self._wal.open("rb") if exists(self._wal) else nullcontext():
                self._disconnect()

    @interruptible
    def _repair_on_damage(self) -> Generator[None]:
        """Enclose an operation and its locks. The operation's log records appear afterwards."""
        self.require_usable()
        if self._is_inside():
            problem = "a signal handler or `__del__` interrupted another call of this device, so nothing was done"
            raise DeviceError(problem, "Set a flag there, and make the call later.")
        state = system.thread_state()
        with _deferring_log():
            try:
                state[self._inside_key] = True
                yield
            except Damaged as damaged:
                self._must_keep_wal = True  # The repair may fail before it has moved the files.
                if system.is_read_only(self._folder):
                    problem = f"{self.file} is damaged, and cannot be repaired on a read-only disk"
                    advice = "Pending events may wait until the home is writable, on this or another disk."
                    raise Unrepairable(problem, f"{DISK_ADVICE[errno.EROFS]} {advice}") from None
                with (
                    self._write_lock(),
                    holding(self._lock),
                    translate_disk_errors(self.file),
                    translate_errors(self.file),
                ):
                    try:
                        # Another thread or process may have repaired the file.
                        if file_inode(self.file) == damaged.inode:
                            self._repair()
                    finally:
                        self._disconnect()
                raise Repaired(f"{self.file} was damaged and is repaired", "Try again.") from None
            finally:
                state.pop(self._inside_key, None)
                if self._is_closed:  # See `close`.
                    self.disconnect_if_idle()

    def _is_inside(self) -> bool:
        return self._inside_key in system.thread_state()

    def _repair(self) -> None:
        if not repair.can_repair(self.file):
            raise HomeUnusable(f"{self.file} is missing", "Mount its disk, restore it, or ask an operator for a code.")
        self._was_intact = False
        if self._should_postpone_repair():
            self._damaged_inode = self.inode
            self._must_keep_wal = False  # The WAL is intact, and acknowledgements need its space.
            raise NoRoomForRepair(*self._explain_no_room())
        self._damaged_inode = None
        self._release_files()
        try:
            with self._translate_repair_errors():
                result = repair.rebuild(self.file, create, keeps_acknowledged=True)
        except OutboxFull:
            repair.delete_damaged(self.file)
            self.space.release_reserve()
            with self._translate_repair_errors():
                result = repair.rebuild(self.file, create, keeps_acknowledged=False)
        self._set_wal_state(WAL_SAFE)
        log.error("%s", result, exc_info=Damaged())  # Without an exception, trackers report the running frames.

    def _should_postpone_repair(self) -> bool:
        """Whether the repair would not fit. It would move the files away first, and no event could leave any more.

        Damage to the WAL cannot wait, because the next write would overwrite the commits that SQLite ignores.
        """
        copy_bytes = file_size(self.file) + file_size(self._wal)
        room_bytes = self.space.measure_room_for_repair(copy_bytes)
        if room_bytes >= copy_bytes * COPY_RATIO or self.inode is None or self._has_lost_wal_index():
            return False
        return check_files(self.file, lambda database: has_unsent_beyond(database, room_bytes - EMPTY_BYTES))

    def _explain_no_room(self) -> tuple[str, str]:
        moved = self._folder / "damaged"
        size_bytes = sum(file_size(moved / path.name) or file_size(path) for path in (self.file, self._wal))
        lacks_inodes = system.lacks_inodes(self._folder, REPAIR_INODES)
        advice = INODE_ADVICE if lacks_inodes else advise_on_copy(size_bytes)
        return f"{self.file} is damaged, and the disk is too full to repair it", advice

    @contextmanager
    def _translate_repair_errors(self) -> Generator[None]:
        try:
            with translate_errors(self.file):
                yield
        except (OSError, OutboxFull) as error:
            with suppress(OSError):
                repair.delete_unfinished(self.file)
            if isinstance(error, OSError) and error.errno not in NO_SPACE:
                raise file_error(self.file, "repaired", error) from None
            raise OutboxFull(*self._explain_no_room(), code="disk_full") from None


_stores_lock: Final = threading.RLock()
_stores: Final = WeakSet[Store]()
# The garbage collector must not close a connection, because a fork in another thread would not wait for it.
_connected_stores: Final = set[Store]()
# Closing any descriptor of a database would release the locks that SQLite holds on it in this process.
_kept_descriptors: Final[dict[Inode, int]] = {}
_sentinel: Final = system.SentinelDescriptor()
system.register_at_fork(before=Store.before_fork, after_in_child=Store.after_fork)


def _has_lost_descriptors() -> bool:
    """Whether SQLite's descriptors may now belong to other files. A new connection would share some of them."""
    return bool(_connected_stores) and not _sentinel.is_open()


@atexit.register
def _disconnect_all() -> None:
    """The interpreter would close the connections without regard to a failed fsync."""
    for store in list(_connected_stores):
        store.disconnect_if_idle()
