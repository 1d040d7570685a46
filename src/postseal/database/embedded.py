"""The embedded PostgreSQL: the first process starts it, later processes join it, and the last one stops it.

Three flock(2) locks in the data directory coordinate this. The kernel releases them even after `kill -9`.

    lock/holders   shared while a process uses the server or waits for it; exclusive while a process stops the server
    lock/start     exclusive, while a process starts the server
    lock/server    held by the server's processes. Unlike a process id, it cannot be stale or reused.

Only starting and stopping take an exclusive lock, so a process that is suspended at another time blocks no other.
"""

import errno
import fcntl
import os
import shutil
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Self

import psycopg
from psycopg import pq
from structlog.typing import FilteringBoundLogger

from postseal.database.data_dir import Home, open_home, try_lock
from postseal.database.postmaster import (
    MIB,
    POLL_SECONDS,
    SPACE_ADVICE,
    find_binaries,
    find_orphans,
    is_disk_full,
    last_error,
    living_pid,
    ping,
    recorded_pid,
    rotate_log,
    server_lives,
    start_postmaster,
    stop_postmaster,
)
from postseal.database.session import first_line
from postseal.errors import StartupError
from postseal.logs import logging_errors
from postseal.pids import read_pid_namespace
from postseal.private_files import exists
from postseal.process import OUT_OF_RESOURCES, exit_if_signalled

MAX_RESERVE_BYTES = 128 * MIB
CHECK_SECONDS = 1.0
UNRESPONSIVE_SECONDS = 45  # a running server that refuses connections for this long has failed
START_SECONDS = 60
RECOVERY_SECONDS = 900  # replaying 2 GB of write-ahead log takes minutes on a slow disk
REPORT_WAIT_SECONDS = 10  # longer than a normal first start
RECOVERY_ADVICE = (
    "Check recovery.signal against docs/recovery.md. The WAL must have no gap, and be readable for PostgreSQL's user. "
    "The target must be a time before the last commit. To choose an earlier target, start again from the backup."
)
# A copy of a running cluster has the same postmaster.pid, but its files have later change times.
IDENTIFY_CLUSTER = """
SELECT split_part(pg_read_file('postmaster.pid', 0, 8, true), chr(10), 1)::int, change
FROM pg_stat_file('PG_VERSION', true)
"""
FIND_DATABASE = "SELECT FROM pg_database WHERE datname = 'postseal'"


class EmbeddedServer:
    """Keeps the server running until `release` or the block ends. `dsn` names the superuser, without a password."""

    def __init__(self, home: Home, log: FilteringBoundLogger) -> None:
        self.home = home.root
        self.dsn = home.dsn
        self._log = log
        self._is_released = False
        with ExitStack() as files:
            self._hold = files.enter_context(home.lock_file("holders"))
            _wait_for_holder(home, self._hold, lambda: try_lock(self._hold, fcntl.LOCK_SH), log)
            self._files = files.pop_all()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def release(self) -> bool:
        """Stop the server unless another process uses it. Return whether this call stopped it."""
        if self._is_released:
            return False
        self._is_released = True
        home = Home(self.home)
        with self._files:
            if not _is_same_file(self._hold, home.root / "lock" / "holders"):  # The path may be another server's now.
                try:
                    home = Home(Path(f"/proc/self/fd/{self._hold}").resolve(strict=True).parents[1])
                except OSError:
                    return False  # A server whose directory was deleted exits by itself.
            fcntl.flock(self._hold, fcntl.LOCK_UN)  # Unlock first, so that one of several exiting processes can lock.
            if not try_lock(self._hold):
                return False
            _record_holder(self._hold)
            is_stopped = stop_postmaster(home, on_stuck=partial(_report_stuck, home, self._log))
        if not is_stopped:
            self._log.error("embedded_database_does_not_stop", home=str(home.root), log_file=str(home.log_file))
        return is_stopped


def _report_stuck(home: Home, log: FilteringBoundLogger) -> None:
    advice = "postseal ends PostgreSQL by force. The next start runs crash recovery, which loses no commit."
    log.error("embedded_database_is_stuck", home=str(home.root), log_file=str(home.log_file), advice=advice)


def _is_same_file(descriptor: int, path: Path) -> bool:
    return exists(path) and os.path.samestat(os.fstat(descriptor), path.stat())


def find_libpq_variables() -> list[str]:
    """Return the names of the environment variables that set a connection parameter."""
    return sorted(
        os.environ.keys() & {option.envvar.decode() for option in pq.Conninfo.get_defaults() if option.envvar}
    )


def start_or_join(folder: Path, *, log: FilteringBoundLogger) -> EmbeddedServer:
    """Join the server in `folder`, or start it, and wait until it accepts connections.

    Removes libpq's variables, such as PGPASSWORD, from this process's environment. They describe another server, and
    a connection string cannot override all of them. Raises StartupError, after stopping the server if it is unused.
    """
    for name in (*find_libpq_variables(), "PGTZ", "PGDATESTYLE", "PGGEQO"):
        os.environ.pop(name, None)
    try:
        home = open_home(folder)
        with ExitStack() as undo:
            server = undo.enter_context(EmbeddedServer(home, log))
            began = time.monotonic()
            started = not _is_ready(home) and _make_ready(home, log)
            seconds = round(time.monotonic() - began, 3)
            log.info("embedded_database_ready", home=str(home.root), started=started, seconds=seconds)
            undo.pop_all()
            return server
    except psycopg.Error as error:
        files, reason = Home(folder), first_line(error)
        subject, advice = "the embedded database", f"See {files.log_file}."
        if is_disk_full(reason):
            advice = SPACE_ADVICE
        elif "password" in reason:
            subject += f" with the password in {files.passfile}"
            advice = "Give that file mode 600, put back your copy of it, or reset the password: see docs/recovery.md."
        raise StartupError(f"Cannot use {subject}: {reason}. {advice}") from None
    except OSError as error:
        raise StartupError(f"cannot use {folder}: {error}. Fix this or choose another --data-dir") from None


def _connect(home: Home) -> psycopg.Connection:
    return psycopg.connect(home.dsn, dbname="postgres", connect_timeout=10, autocommit=True)


def _is_ready(home: Home) -> bool:
    if ping(home) != pq.Ping.OK:
        return False
    with _connect(home) as connection:
        _require_own_cluster(home, connection)
        return bool(connection.execute(FIND_DATABASE).rowcount)


def _require_own_cluster(home: Home, connection: psycopg.Connection) -> None:
    """Refuse a server that no longer uses `home.data`. Its writes would be missing after the next start."""
    [[pid, changed_at]] = connection.execute(IDENTIFY_CLUSTER)
    if not (pid and changed_at):  # The cluster was deleted, so the server is about to exit.
        return
    if pid != recorded_pid(home) or changed_at.timestamp() != (home.data / "PG_VERSION").stat().st_ctime_ns // 10**9:
        advice = f"Stop that server with `kill -INT {pid}`. The original folder has its latest writes."
        raise StartupError(f"{home.data} was moved or replaced while PostgreSQL was running. {advice}")


def _make_ready(home: Home, log: FilteringBoundLogger) -> bool:
    """Start the server and create our database, unless another process does. Return whether this call started it."""
    with home.lock_file("start") as lock:
        # Also stop waiting once the server is ready, because the lock's holder may be suspended after starting it.
        _wait_for_holder(home, lock, lambda: try_lock(lock) or _is_ready(home), log)
        if not try_lock(lock):
            return False
        _record_holder(lock)
        started = _ensure_running(home, log)
        with _connect(home) as connection:
            if not connection.execute(FIND_DATABASE).rowcount:
                connection.execute("CREATE DATABASE postseal")
        return started


def _record_holder(lock: int) -> None:
    with suppress(OSError):  # The disk may be full.
        os.pwrite(lock, b"%10d %20d" % (os.getpid(), read_pid_namespace()), 0)


def _wait_for_holder(home: Home, lock: int, is_done: Callable[[], bool], log: FilteringBoundLogger) -> None:
    """Wait for the process that holds `lock` to start or stop the server. Raises StartupError."""
    began, is_reported = time.monotonic(), False
    while not is_done():
        if time.monotonic() - began >= START_SECONDS + RECOVERY_SECONDS:
            raise StartupError(f"Another process is still starting or stopping PostgreSQL. See {home.log_file}.")
        if not is_reported and time.monotonic() - began >= REPORT_WAIT_SECONDS:
            is_reported, record = True, os.pread(lock, 31, 0).decode(errors="replace").split()
            holder = record[0] if record[1:] == [str(read_pid_namespace())] else "unknown"
            advice = (
                "Waiting for another postseal process to start or stop PostgreSQL. If that process is suspended, "
                f"resume or kill it. Otherwise see {home.log_file}."
            )
            log.error("embedded_database_is_locked", holder_pid=holder, advice=advice)  # Commands show only errors.
        exit_if_signalled()
        time.sleep(POLL_SECONDS)


def _ensure_running(home: Home, log: FilteringBoundLogger) -> bool:
    began, is_reported = time.monotonic(), False
    while ping(home) != pq.Ping.OK:
        if not server_lives(home):
            _start_server(home, log)
            return True
        if not is_reported and time.monotonic() - began >= REPORT_WAIT_SECONDS:
            is_reported, advice = True, f"postseal restarts PostgreSQL if it stays silent for {UNRESPONSIVE_SECONDS} s."
            log.error("embedded_database_is_silent", log_file=str(home.log_file), advice=advice)
        if time.monotonic() - began > UNRESPONSIVE_SECONDS:
            # A frozen server, or one whose recovery panicked, neither answers nor exits.
            if not stop_postmaster(home, on_stuck=partial(_report_stuck, home, log)):
                raise StartupError(f"PostgreSQL neither answers nor stops. See {home.log_file}.")
        else:
            exit_if_signalled()
            time.sleep(POLL_SECONDS)
    return False


def _start_server(home: Home, log: FilteringBoundLogger) -> None:
    if home.data.is_symlink() and not exists(home.data):  # initdb would replace the cluster's password file
        raise StartupError(f"{home.data} links to a missing directory. Mount its disk, or remove the link.")
    if not exists(home.data) and exists(home.root / "roles.pgpass"):
        advice = "Put it back." if exists(home.passfile) else "If that database is external, set `database_url`."
        advice += f" To create or restore an embedded database, move {home.root}/*pgpass away."
        raise StartupError(f"{home.data} is missing, although this directory has had a database. {advice}")
    try:
        major = int((home.data / "PG_VERSION").read_bytes()) if exists(home.data) else None
    except OSError, ValueError:
        raise StartupError(f"{home.data} is not a PostgreSQL cluster. Mount its disk, or check --data-dir.") from None
    is_recovery = exists(home.data / "recovery.signal")
    if exists(home.data / "backup_label") and not (is_recovery or exists(home.data / "standby.signal")):
        # The server would skip the streamed WAL and keep its timeline, so no process would detect the restore.
        raise StartupError(f"{home.data} is a base backup without recovery.signal. Follow docs/recovery.md.")
    binaries = find_binaries(major)
    log.info("embedded_database_starting", home=str(home.root), version=binaries.version, new=major is None)
    rotate_log(home)
    log_offset = home.log_file.stat().st_size if exists(home.log_file) else 0
    with home.lock_file("server") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # waits only for another process's `server_lives`
        pid = start_postmaster(home, binaries, lock)
    began, is_reported = time.monotonic(), False
    try:
        while (answer := ping(home)) != pq.Ping.OK:
            if not server_lives(home):
                output = home.log_file.read_bytes()[log_offset:].decode(errors="replace")
                problem = f"PostgreSQL did not start: {last_error(output)} (see {home.log_file})"
                # A full disk keeps PostgreSQL from logging the error.
                if SPACE_ADVICE not in problem and not shutil.disk_usage(home.log_file).free:
                    raise StartupError(f"{problem}. {SPACE_ADVICE}")
                raise StartupError(f"{problem}. {RECOVERY_ADVICE}" if is_recovery else problem)
            limit = RECOVERY_SECONDS if answer == pq.Ping.REJECT else START_SECONDS
            if not is_reported and time.monotonic() - began >= REPORT_WAIT_SECONDS:
                is_reported, advice = True, "PostgreSQL is still starting. Its crash recovery can take minutes."
                log.error("embedded_database_is_silent", log_file=str(home.log_file), advice=advice)
            if time.monotonic() - began > limit:
                raise StartupError(f"PostgreSQL is not ready after {limit} s. See {home.log_file}.")
            exit_if_signalled()
            time.sleep(POLL_SECONDS)
    except BaseException:
        if ping(home) != pq.Ping.OK:  # If the server answers, other processes may already be using it.
            stop_postmaster(home, pid)
        raise


class Disk:
    """Tracks free space, so that the service stops accepting envelopes before a full disk crashes PostgreSQL."""

    def __init__(self, home: Home, *, min_free_bytes: int, log: FilteringBoundLogger) -> None:
        self.home = home
        self.min_free_bytes = min_free_bytes
        self.reserve_bytes = min(min_free_bytes // 2, MAX_RESERVE_BYTES)
        self.floor_bytes = self.reserve_bytes // 4
        """Bulk work may use the reserve, so that an operator can still delete. This much remains for autovacuum."""
        self._log = log
        self.free_bytes = 0
        self.has_room = True
        self.check()

    @property
    def has_reserve(self) -> bool:
        """Whether PostgreSQL has room for its own writes. Without it, any write could crash the database."""
        return self.free_bytes >= self.reserve_bytes

    def measure(self) -> int:
        """Return the free bytes now, or 0 if they are unknown. Bulk work can fill a disk between two checks."""
        try:
            return min(shutil.disk_usage(folder).free for folder in self._list_folders())
        except OSError:
            return 0

    def _list_folders(self) -> list[Path]:
        """Each folder may be on a disk of its own."""
        return [*filter(os.path.lexists, (self.home.data, self.home.data / "pg_wal"))] or [self.home.root]

    def check(self) -> None:
        """Update `free_bytes` and `has_room`, and log a change. A disk that cannot be measured has no room."""
        # Resuming at the limit itself would flap, because each accepted envelope takes space.
        to_resume = self.min_free_bytes * 5 // 4
        needed = self.min_free_bytes if self.has_room else to_resume
        why = None
        try:
            folders = self._list_folders()
            self.free_bytes = min(shutil.disk_usage(folder).free for folder in folders)
            if self.free_bytes < needed:
                why = f"less than {needed // MIB} MiB are free on the disk of the database"
                why += f": writes resume at {to_resume // MIB} MiB"
            elif needed and any(map(_lacks_inodes, folders)):
                why = "the disk of the database has no free inodes: see `df -i`"
        except OSError as error:
            self.free_bytes, why = 0, f"the disk of the database cannot be measured: {error.strerror}"
        if self.has_room != (why is None):
            self.has_room = why is None
            event = "embedded_database_disk_has_room" if self.has_room else "embedded_database_disk_low"
            self._log.warning(event, why=why, free_mb=self.free_bytes // MIB, min_free_mb=self.min_free_bytes // MIB)


def _lacks_inodes(folder: Path) -> bool:
    """Try to create a file if no inode seems free. Some file systems always report 0."""
    try:
        if not os.statvfs(folder).f_favail:
            tempfile.TemporaryFile(dir=folder).close()
    except OSError as error:
        return error.errno == errno.ENOSPC
    return False


@contextmanager
def monitor(home: Home, disk: Disk, log: FilteringBoundLogger) -> Generator[None]:
    """Check the disk and the server every second, in a thread, and rotate the server's log.

    If the server dies or stops answering, this process receives SIGTERM and the block raises StartupError on exit.
    Restarting is left to the service manager.
    """
    done, failed = threading.Event(), threading.Event()

    def run() -> None:
        answered_at = time.monotonic()
        while not done.wait(CHECK_SECONDS):
            with logging_errors("task_failed", task="disk"):
                disk.check()
            with logging_errors("task_failed", task="log rotation"), suppress(OSError):
                rotate_log(home)
            try:
                if ping(home) == pq.Ping.OK:
                    answered_at = time.monotonic()
                    continue
                was_killed = living_pid(home) is None and find_orphans(home)
                if server_lives(home) and not was_killed and time.monotonic() - answered_at < UNRESPONSIVE_SECONDS:
                    continue  # PostgreSQL recovers from a crashed session by itself
            except OSError as error:  # the data directory may be gone
                if error.errno in OUT_OF_RESOURCES:  # a local shortage is not a failure of the server
                    answered_at = time.monotonic()
                    continue
            log.error("embedded_database_failed", log_file=str(home.log_file))
            failed.set()
            os.kill(os.getpid(), signal.SIGTERM)
            return

    thread = threading.Thread(target=run, name="embedded-database-monitor", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        if failed.is_set() and not os.path.lexists(home.data):
            raise StartupError(
                f"{home.data} has disappeared. Put it back or change --data-dir before you start postseal again. "
                "Otherwise postseal may create an empty database."
            )
        if failed.is_set():
            raise StartupError(
                f"The embedded database has stopped or does not answer. Check {home.log_file} and the free disk "
                "space, then start postseal again."
            )
