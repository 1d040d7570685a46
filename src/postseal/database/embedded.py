"""The embedded PostgreSQL: the first process starts it, later processes join it, and the last one stops it.

Three flock(2) locks in the data directory coordinate this. The kernel releases them even after `kill -9`.

    lock/change    exclusive, while a process starts, joins or stops the server
    lock/holders   shared, by every process that uses the server
    lock/server    held by the server's processes. Unlike a process id, it cannot be stale or reused.
"""

import fcntl
import os
import shutil
import signal
import sys
import threading
import time
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg
from psycopg import pq
from structlog.typing import FilteringBoundLogger

from postseal.database import postmaster
from postseal.database.postmaster import MIB, POLL_SECONDS, Home, ping, server_lives, stop_postmaster, try_lock
from postseal.errors import StartupError
from postseal.private_files import close_to_group
from postseal.process import exit_if_signalled
from postseal.settings import Settings

CHECK_SECONDS = 1.0
UNRESPONSIVE_SECONDS = 45  # a running server that refuses connections for this long has failed
START_SECONDS = 60
RECOVERY_SECONDS = 900  # replaying 2 GB of write-ahead log takes minutes on a slow disk
STOP_SECONDS = 60
MAX_SOCKET_PATH_BYTES = 103  # the limit on macOS; Linux allows 107


def home_of(settings: Settings) -> Path:
    """Return the absolute data directory, which holds the embedded database and, by default, the secrets."""
    return (Path(settings.data_dir) if settings.data_dir else default_home()).expanduser().resolve()


def default_home() -> Path:
    """Return the current user's default data directory. Raises StartupError if the user has no home."""
    if os.geteuid() == 0:
        return Path("/var/lib/postseal")  # the server's account cannot enter /root
    xdg = Path(os.environ.get("XDG_DATA_HOME", ""))
    if xdg.is_absolute() and sys.platform != "darwin":
        return xdg / "postseal"
    try:
        return (
            Path.home() / ("Library/Application Support" if sys.platform == "darwin" else ".local/share") / "postseal"
        )
    except RuntimeError:
        raise StartupError(f"User id {os.geteuid()} has no home directory. Set POSTSEAL_DATA_DIR.") from None


def make_data_folder(folder: Path) -> None:
    """Create the data directory. An existing directory keeps its mode."""
    with suppress(FileExistsError):
        folder.mkdir(parents=True)
        folder.chmod(0o711 if os.geteuid() == 0 else 0o700)  # under root, the server runs as another user


def open_home(folder: Path) -> Home:
    """Create the data directory if needed and check that it is safe to use. Raises StartupError or OSError."""
    home = Home(folder.expanduser().resolve())
    limit = MAX_SOCKET_PATH_BYTES - len(f"/{home.run.name}/.s.PGSQL.{postmaster.PORT}")
    if len(os.fsencode(home.root)) > limit:
        raise StartupError(f"{home.root} is too long for a socket path. Choose a --data-dir of {limit} bytes at most.")
    if "," in str(home.root):
        raise StartupError(f"{home.root} has a comma, which PostgreSQL reads as a list. Choose another --data-dir.")
    make_data_folder(home.root)
    # Another user who can write here could redirect our writes with symbolic links.
    stat = home.root.stat()
    if stat.st_uid != os.geteuid():
        raise StartupError(f"{home.root} belongs to user id {stat.st_uid}. Switch user or choose another --data-dir.")
    if stat.st_mode & 0o002:
        raise StartupError(f"{home.root} is world-writable. Run chmod o-w or choose another --data-dir.")
    for name in ("lock", "log"):
        (home.root / name).mkdir(mode=0o700, exist_ok=True)
    for path in (home.data, home.passfile):  # PostgreSQL and libpq refuse group access
        close_to_group(path)
    return home


class EmbeddedServer:
    """Keeps the server running until `release`. `dsn` connects as the superuser and contains no password."""

    def __init__(self, home: Home, log: FilteringBoundLogger) -> None:
        self.home = home.root
        self.dsn = home.dsn
        self._log = log
        self._files = ExitStack()
        self._is_released = False
        self._hold = self._files.enter_context(home.lock_file("holders"))
        fcntl.flock(self._hold, fcntl.LOCK_SH)  # never waits, because the caller has the change lock

    def release(self) -> bool:
        """Stop the server unless another process uses it. Return whether this call stopped it."""
        if self._is_released:
            return False
        self._is_released = True
        with self._files, _change_lock(Home(self.home), STOP_SECONDS):
            return self.release_locked()

    def release_locked(self) -> bool:
        """Like `release`, for a caller that has the change lock."""
        home = Home(self.home)
        with self._files:
            if not try_lock(self._hold):
                return False
            is_stopped = stop_postmaster(home)
        if not is_stopped:
            self._log.error("embedded_database_does_not_stop", home=str(home.root), log_file=str(home.log_file))
        return is_stopped


def start_or_join(folder: Path, *, log: FilteringBoundLogger) -> EmbeddedServer:
    """Join the server in `folder`, or start it, and wait until it accepts connections.

    Removes libpq's variables, such as PGPASSWORD, from this process's environment. They describe another server, and
    a connection string cannot override all of them. Raises StartupError, after stopping anything that it started.
    """
    variables = [option.envvar.decode() for option in pq.Conninfo.get_defaults() if option.envvar]
    for name in (*variables, "PGTZ", "PGDATESTYLE", "PGGEQO"):
        os.environ.pop(name, None)
    try:
        home = open_home(folder)
        with _change_lock(home, START_SECONDS + RECOVERY_SECONDS, is_interruptible=True), ExitStack() as undo:
            server = EmbeddedServer(home, log)
            undo.callback(server.release_locked)
            _ensure_running(home, log)
            _ensure_database(home)
            undo.pop_all()
            return server
    except OSError as error:
        raise StartupError(f"cannot use {folder}: {error}. Fix this or choose another --data-dir") from None


@contextmanager
def _change_lock(home: Home, seconds: float, *, is_interruptible: bool = False) -> Generator[None]:
    with home.lock_file("change") as lock:
        deadline = time.monotonic() + seconds
        while not try_lock(lock):
            if time.monotonic() >= deadline:
                raise StartupError(f"Another process is still starting or stopping PostgreSQL. See {home.log_file}.")
            if is_interruptible:
                exit_if_signalled()
            time.sleep(POLL_SECONDS)
        yield


def _ensure_running(home: Home, log: FilteringBoundLogger) -> None:
    began, started = time.monotonic(), False
    while not started and ping(home) != pq.Ping.OK:
        if not server_lives(home):
            _start_server(home, log)
            started = True
        elif time.monotonic() - began > UNRESPONSIVE_SECONDS:
            # A frozen server, or one whose recovery panicked, neither answers nor exits.
            log.warning("embedded_database_is_stuck", home=str(home.root))
            if not stop_postmaster(home):
                raise StartupError(f"PostgreSQL neither answers nor stops. See {home.log_file}.")
        else:
            exit_if_signalled()
            time.sleep(POLL_SECONDS)
    log.info(
        "embedded_database_ready", home=str(home.root), started=started, seconds=round(time.monotonic() - began, 3)
    )


def _start_server(home: Home, log: FilteringBoundLogger) -> None:
    major = postmaster.data_major(home)
    binaries = postmaster.find_binaries(major)
    log.info("embedded_database_starting", home=str(home.root), version=binaries.version, new=major is None)
    postmaster.rotate_log(home)
    log_offset = home.log_file.stat().st_size if home.log_file.exists() else 0
    with home.lock_file("server") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # waits only for another process's `server_lives`
        pid = postmaster.start_postmaster(home, binaries, lock)
    began = time.monotonic()
    try:
        while (answer := ping(home)) != pq.Ping.OK:
            if not server_lives(home):
                output = home.log_file.read_bytes()[log_offset:].decode(errors="replace")
                raise StartupError(f"PostgreSQL did not start: {postmaster.last_error(output)}")
            limit = RECOVERY_SECONDS if answer == pq.Ping.REJECT else START_SECONDS
            if time.monotonic() - began > limit:
                raise StartupError(f"PostgreSQL is not ready after {limit} s. See {home.log_file}.")
            exit_if_signalled()
            time.sleep(POLL_SECONDS)
    except BaseException:
        stop_postmaster(home, pid)
        raise


def _ensure_database(home: Home) -> None:
    try:
        with psycopg.connect(home.dsn, dbname="postgres", connect_timeout=10, autocommit=True) as connection:
            if not connection.execute("SELECT FROM pg_database WHERE datname = 'postseal'").rowcount:
                connection.execute("CREATE DATABASE postseal")
    except psycopg.Error as error:
        reason = str(error).partition("\n")[0]
        raise StartupError(f"Cannot use the embedded database with the password in {home.passfile}: {reason}") from None


class Disk:
    """Tracks free space, so that the service stops accepting envelopes before a full disk crashes PostgreSQL."""

    def __init__(self, home: Home, *, min_free_bytes: int, log: FilteringBoundLogger) -> None:
        self._home = home
        self._min_free_bytes = min_free_bytes
        self._log = log
        self.free_bytes = 0
        self.has_room = True
        self.check()

    def check(self) -> None:
        """Update `free_bytes` and `has_room`, and log a change. A disk that cannot be measured has no room."""
        # Resuming at the limit itself would flap, because each accepted envelope takes space.
        needed = self._min_free_bytes if self.has_room else self._min_free_bytes * 5 // 4
        why = None
        try:
            self.free_bytes = shutil.disk_usage(self._home.root).free
            if self.free_bytes < needed:
                why = f"less than {needed // MIB} MiB are free on the disk of the database"
        except OSError as error:
            self.free_bytes, why = 0, f"the disk of the database cannot be measured: {error.strerror}"
        if self.has_room != (why is None):
            self.has_room = why is None
            event = "embedded_database_disk_has_room" if self.has_room else "embedded_database_disk_low"
            self._log.warning(event, why=why, free_mb=self.free_bytes // MIB, min_free_mb=self._min_free_bytes // MIB)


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
            disk.check()
            if ping(home) == pq.Ping.OK:
                answered_at = time.monotonic()
                with suppress(OSError, StartupError), _change_lock(home, 0):  # one process at a time
                    postmaster.rotate_log(home)
                continue
            with suppress(OSError):  # the data directory may be gone
                if server_lives(home) and time.monotonic() - answered_at < UNRESPONSIVE_SECONDS:
                    continue  # PostgreSQL recovers from a crashed session by itself
            log.error("embedded_database_failed", log_file=str(home.log_file))
            failed.set()
            _terminate_process()
            return

    thread = threading.Thread(target=run, name="embedded-database-monitor", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join()
        if failed.is_set():
            raise StartupError(
                f"The embedded database has stopped or does not answer. Check {home.log_file} and the free disk "
                "space, then start postseal again."
            )


def _terminate_process() -> None:
    os.kill(os.getpid(), signal.SIGTERM)
