"""Opening the embedded or an external database, the logins of its roles, and the supervision of their sessions."""

import asyncio
import math
import os
import re
import socket
import stat
import threading
import time
from collections.abc import Generator, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, LiteralString

import psycopg
import structlog
from psycopg import sql
from structlog.typing import FilteringBoundLogger

from postseal.database.data_dir import Home, home_of, refuse_dangling_link
from postseal.database.embedded import Disk, monitor, start_or_join
from postseal.database.migrate import (
    Migration,
    check_durability,
    find_durability_problem,
    migrate,
    read_passwords,
    require_current_schema,
)
from postseal.database.pool import Database, Part, connect, conninfo_for
from postseal.database.postmaster import MIB
from postseal.database.session import (
    KEEP_CATALOG_PATH,
    SERVER_FULL,
    SET_UP,
    Session,
    SetUp,
    explain_connect_error,
    is_password_refused,
    require_login,
    require_safe_path,
    require_target,
)
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    LIMIT_IDLE_TIME,
    SET_CATALOG_PATH,
    Connection,
    within_deadline,
)
from postseal.database.wal_positions import positions
from postseal.errors import StartupError, Unavailable, WritesRefused
from postseal.logs import Throttle, logging_errors
from postseal.process import exit_if_signalled
from postseal.settings import Settings

COMMITTING_PARTS = (Part.ADMIN, Part.INGEST, Part.DELIVERY)
"""The roles whose commits are acknowledged to callers, and so must be durable."""
CHECK_EVERY_S = 1.0
CHECK_DEADLINE_S = 5.0
"""A frozen primary keeps its connections open. After this time the reaper reconnects, and so finds any new primary."""
FROZEN_AFTER_S = 10.0
STOP_WAIT_S = 0.2
SIGNAL_POLL_S = 0.1
MAX_LOCKS_PER_LOGIN = 10_000
"""About a third of the embedded database's lock table."""
GATE_VALID_S = 2.0
WAL_SIZES_MIB = (2048, 1024, 512, 256, 128, 64, 32)
"""The values of the embedded database's `max_wal_size`."""
# Commands with `--url` recognise these two details of `unavailable` as refusals.
DISK_FULL = "the database's disk is almost full: writes are refused until it has space and inodes"
UNSAFE_WRITE = "the database could lose or duplicate this write: see `durability_problem` in the log"

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")


@dataclass(frozen=True, slots=True)
class Access:
    """Connection strings. They contain no generated passwords: libpq reads those from `passfile`."""

    owner: str = field(repr=False)
    passfile: Path
    prefix: str
    disk: Disk | None = None
    """None for an external database, whose disk is not monitored."""

    def of(self, part: Part) -> str:
        """The connection string of one part's role."""
        return conninfo_for(self.owner, user=f"{self.prefix}_{part}", passfile=str(self.passfile))

    def migrate(self, *, new_passwords: bool = False) -> list[Migration]:
        """Apply the pending migrations as the owner, and return them. A deferred signal ends the migration."""
        with connect_at_startup(self.owner) as connection, limiting_wait(connection, has_deadline=False):
            return migrate(
                connection, self.prefix, self.passfile, new_passwords=new_passwords, embedded=self.disk is not None
            )

    def check(self, parts: Iterable[Part] = COMMITTING_PARTS, *, needs_durability: bool = True) -> None:
        """Raise StartupError unless the roles can log in, the schema is current and, if asked, commits are durable.

        Durability is checked for each role, because a role can override the server's settings.
        """
        if f"{self.prefix}_{Part.INGEST}" not in read_passwords(self.passfile):
            raise StartupError(f"{self.passfile} has no passwords of the service's roles: run `postseal migrate`")
        for part in parts:
            with connect_at_startup(self.of(part)) as connection, limiting_wait(connection), connection.transaction():
                connection.execute(SET_CATALOG_PATH)  # Needed only behind a pooler.
                connection.execute(LIMIT_IDLE_TIME)
                if part is Part.ADMIN:
                    require_current_schema(connection, self.prefix)
                if needs_durability:
                    check_durability(connection)


class WriteGate:
    """Stops new events and deliveries while the disk is almost full, or the database could lose or duplicate them.

    The service calls `check` regularly. The outbox relay and commands call `refresh` before they write.
    Other writes continue until `require_reserve` fails. Refusing a revocation would leave a key valid, and refusing a
    settlement would repeat a delivery.
    """

    def __init__(self, disk: Disk | None = None) -> None:
        self._disk = disk
        self._problem: str | None = None
        self._checked_s = -math.inf
        self.is_standby_missing = False
        """Whether commits wait for a synchronous standby. The gate stays open, because `may_write` stops the writes."""

    def find_blocker(self) -> str | None:
        """Why writes are refused, as of the last check; None if they are accepted."""
        if self._disk is not None and not self._disk.has_room:
            return DISK_FULL
        return UNSAFE_WRITE if self._problem else None

    def require_open(self) -> None:
        """Raise WritesRefused if writes are refused."""
        if blocker := self.find_blocker():
            raise WritesRefused(blocker)

    def require_reserve(self) -> None:
        """Raise WritesRefused if the disk is so full that any write could crash the embedded database."""
        if self._disk and not self._disk.has_reserve:
            raise WritesRefused(DISK_FULL)

    def require_floor(self, *, may_use_reserve: bool) -> None:
        """Raise WritesRefused if bulk work must stop. This measures the disk, because that work fills it quickly.

        Below the reserve, the service refuses every tenant's changes. So work over HTTP must leave the reserve free.
        """
        if (disk := self._disk) and disk.measure() < disk.floor_bytes + (0 if may_use_reserve else disk.reserve_bytes):
            raise WritesRefused(DISK_FULL)

    def is_disk_low(self) -> bool:
        """Whether the embedded database's disk has less than twice the space at which writes stop."""
        return self._disk is not None and self._disk.free_bytes < 2 * self._disk.min_free_bytes

    async def check(self, connection: Connection) -> str | None:
        """Examine the database, and log a new problem. Returns why writes are refused, with the remedy."""
        problem = await find_durability_problem(connection)
        if problem not in (None, self._problem):
            _log.error("durability_problem", why=problem)
        self._problem, self._checked_s = problem, time.monotonic()
        return problem or self.find_blocker()

    async def refresh(self, database: Database) -> None:
        """Run `check` unless its last result is recent. Raises Unavailable."""
        if time.monotonic() - self._checked_s >= GATE_VALID_S:
            await database.transact(self.check, tenant=None)


@contextmanager
def open_access(
    settings: Settings,
    *,
    log: FilteringBoundLogger,
    migrates: bool = True,
    creates: bool = True,
    as_owner: bool = False,
) -> Generator[Access]:
    """Open the configured database until the block ends. Raises StartupError.

    An embedded database is started or joined, monitored, and migrated unless `migrates` is False. It must already
    exist if `creates` is False. `as_owner` says that an external database's URL has the owner's login.
    """
    home = home_of(settings)
    if os.geteuid() == 0:
        _require_folders_of_root(settings, home)
    positions.load(home)
    if settings.database_url is not None:
        passfile = Path(settings.roles_file) if settings.roles_file else home / "roles.pgpass"
        access = Access(conninfo_for(settings.database_url), passfile, settings.role_prefix)
        with Reaper(access, log).running(as_owner=as_owner):
            yield access
        return
    refuse_dangling_link(settings)
    if not creates and not Home(home).has_database():
        raise StartupError(
            f"There is no database in {home}. Check --data-dir, or create the database with `postseal migrate`."
        )
    with start_or_join(home, log=log) as server:
        disk = Disk(Home(home), min_free_bytes=settings.min_free_disk_mb * MIB, log=log)
        access = Access(conninfo_for(server.dsn), home / "roles.pgpass", settings.role_prefix, disk)
        with monitor(Home(home), disk, log), Reaper(access, log).running(as_owner=True):
            if migrates:  # A frozen session can block the migration, so the reaper must already run.
                for migration in access.migrate():
                    log.info("migration_applied", migration=migration.name)
            yield access


def _require_folders_of_root(settings: Settings, home: Path) -> None:
    """Refuse folders that another user can change: that user could plant links, and could not read root's new keys."""
    signing = Path(settings.signing_keys_dir or home / "signing")
    parents = [Path(path).parent for path in (signing, settings.roles_file, settings.deployment_key_file) if path]
    for folder in (Path(settings.data_dir or home), *parents, signing):
        with suppress(FileNotFoundError, NotADirectoryError):
            if folder.lstat().st_uid or _is_writable_by_others(folder):  # A link counts even without a target.
                raise StartupError(
                    f"A user other than root can change {folder}. "
                    "Set POSTSEAL_USER to the service's user, or choose a folder that only root can write to."
                )


def _is_writable_by_others(folder: Path) -> bool:
    status = folder.stat()
    # Kubernetes mounts a Secret read-only, with the mode 1777.
    is_secret = status.st_mode & stat.S_ISVTX and os.statvfs(folder).f_flag & os.ST_RDONLY
    return bool(status.st_uid or (status.st_mode & 0o022 and not is_secret))


class PasswordRefused(StartupError):
    """The roles file did not supply a password that the server accepts."""


@contextmanager
def connect_at_startup(conninfo: str) -> Generator[psycopg.Connection]:
    """Open a blocking connection. Raises StartupError with a one-line message that contains no secret."""
    with ExitStack() as stack:
        try:
            # In a thread, because the caller may be in an event loop.
            with ThreadPoolExecutor(1) as thread:
                located = thread.submit(lambda: asyncio.run(Session.locate(conninfo))).result()
            # A ClientCursor sends each query as one message. No idle timeout runs between the messages of a query.
            connection = psycopg.connect(located, autocommit=True, cursor_factory=psycopg.ClientCursor)
            stack.enter_context(connection)
            with limiting_wait(connection):
                [row] = connection.execute(f"{SET_CATALOG_PATH}; {SET_UP}").set_result(-1)
                require_target(conninfo, connection.info, set_up := SetUp.of(row))
                require_login(conninfo, set_up.login)
                connection.execute("BEGIN").execute("ROLLBACK")  # A pooler in statement mode refuses this.
                if set_up.pid == connection.info.backend_pid:
                    connection.execute(KEEP_CATALOG_PATH)
                else:
                    require_safe_path(conninfo, connection)
        except psycopg.OperationalError as error:
            exit_if_signalled()
            failure = PasswordRefused if is_password_refused(conninfo, error) else StartupError
            raise failure(f"cannot reach the database: {explain_connect_error(conninfo, error)}") from None
        yield connection


@contextmanager
def limiting_wait(connection: psycopg.Connection, *, has_deadline: bool = True) -> Generator[None]:
    """End a block of queries on a deferred signal, or with StartupError after DATABASE_DEADLINE_S if `has_deadline`."""
    deadline_s, stop, cut = time.monotonic() + DATABASE_DEADLINE_S, threading.Event(), threading.Event()
    duplicate = socket.socket(fileno=os.dup(connection.fileno()))  # libpq closes the original after a failure.

    def watch() -> None:
        with duplicate, suppress(OSError):
            with suppress(SystemExit):  # After a signal, the caller's thread does the exit.
                while not has_deadline or time.monotonic() < deadline_s:
                    if stop.wait(SIGNAL_POLL_S):
                        return
                    exit_if_signalled()
            cut.set()
            duplicate.shutdown(socket.SHUT_RDWR)

    thread = threading.Thread(target=watch, name="startup-deadline", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()
        if cut.is_set():
            exit_if_signalled()
            raise StartupError(
                f"the database did not answer within {DATABASE_DEADLINE_S:g} s: "
                "check pg_locks, the network and any pooler"
            )


# Every role can see these columns for the sessions of all other roles.
TRANSACTIONS: LiteralString = """
SELECT a.usename, l.virtualxid FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'virtualxid' AND l.granted AND a.datname = current_database() AND pid <> pg_backend_pid()
"""

# Lists this role's transactions that wait for their client, and terminates the frozen ones. A session is frozen if its
# `position` stays the same. That value changes with each statement and each row of a COPY, so a long backup is safe.
# The statements of the service's roles are short, so their age is enough and needs no earlier check. Only `recover`
# runs long scans as such a role. People and other programs use the owner's login too, so the owner's sessions count
# only if they have our application name. Without `track_activities`, a session is 'disabled' and shows no progress.
TERMINATE_FROZEN: LiteralString = """
SELECT a.pid, position,
       CASE WHEN position = ANY (%(frozen)s::text[])
                 OR session_user = ANY (%(service_roles)s::text[]) AND a.application_name <> 'postseal recover'
                    AND a.state_change < now() - %(after)s::interval
            THEN pg_terminate_backend(a.pid) END
FROM pg_stat_activity a LEFT JOIN pg_stat_progress_copy c USING (pid),
     concat_ws(' ', a.pid, a.state_change, c.bytes_processed) AS position
WHERE a.datname = current_database() AND a.usename = session_user
  AND a.state NOT IN ('idle', 'disabled') AND a.wait_event IN ('ClientRead', 'ClientWrite')
  AND (session_user = ANY (%(service_roles)s::text[]) OR a.application_name = current_setting('application_name'))
"""

# Terminates applications' sessions that abuse locks in one of two ways:
# * A table lock stronger than RowExclusiveLock, which no intent needs. A statement such as CREATE RULE requests its
#   lock before PostgreSQL checks privileges, and all writers wait behind that request.
# * So many locks that the shared lock table could fill up. Each nested savepoint that writes takes one entry.
# Locks that extend a table, and the predicate locks of SERIALIZABLE, are harmless.
TERMINATE_APPLICATIONS: LiteralString = """
WITH sessions AS MATERIALIZED (
    SELECT a.pid, a.usename, count(*) AS locks, sum(count(*)) OVER (PARTITION BY a.usename) AS login_locks,
           bool_or(l.locktype = 'relation' AND c.relnamespace = to_regnamespace('postseal')
                   AND l.mode NOT IN ('AccessShareLock', 'RowShareLock', 'RowExclusiveLock')) AS is_blocking
    FROM pg_stat_activity a JOIN pg_locks l USING (pid) LEFT JOIN pg_class c ON c.oid = l.relation
    WHERE a.datname = current_database()
      AND pg_has_role(a.usesysid, to_regrole(%(prefix)s::text || '_enqueue'), 'MEMBER')
      AND NOT pg_has_role(a.usesysid, to_regrole(%(prefix)s::text || '_owner'), 'MEMBER') AND l.mode <> 'SIReadLock'
    GROUP BY a.pid, a.usename
)
SELECT pid, usename, CASE WHEN is_blocking THEN 'table_lock' ELSE 'too_many_locks' END, pg_terminate_backend(pid)
FROM sessions
WHERE is_blocking OR login_locks > %(max_locks)s::bigint AND locks > current_setting('max_locks_per_transaction')::int
"""

CONNECTION_ADVICE = "A frozen process may keep its locks until this process can connect as the role."
CATALOG_ADVICE = (
    "A frozen process may keep its locks. Check that postseal's roles may use pg_locks, pg_stat_activity, "
    "pg_stat_progress_copy and pg_terminate_backend."
)


async def _limit_wal(connection: Connection, disk: Disk) -> None:
    """Keep `max_wal_size` within a quarter of the free space. Even reads and the sweep can write gigabytes of WAL."""
    size_mib = next((each for each in WAL_SIZES_MIB if 4 * each * MIB <= disk.free_bytes), WAL_SIZES_MIB[-1])
    if await _fetch(connection, "SELECT pg_size_bytes(current_setting('max_wal_size'))") != [(size_mib * MIB,)]:
        change = sql.SQL("ALTER SYSTEM SET max_wal_size = {}").format(size_mib)
        with suppress(psycopg.errors.DiskFull):
            await within_deadline(connection, connection.execute(change), CHECK_DEADLINE_S)
            await _fetch(connection, "SELECT pg_reload_conf()")


class Reaper:
    """Terminates sessions whose client froze in a transaction. The transaction rolls back.

    PostgreSQL's timeouts leave gaps. `idle_in_transaction_session_timeout` does not run inside a pipeline or a COPY,
    `transaction_timeout` exists only from version 17, and neither interrupts a write to a full Unix socket.

    Every role may inspect and terminate its own sessions, so the reaper needs no privilege. On the embedded database
    it is a superuser. There it also terminates applications' sessions that abuse locks, and limits the WAL's size.
    """

    def __init__(self, access: Access, log: FilteringBoundLogger) -> None:
        self._access = access
        self._roles = {f"{access.prefix}_{part}": part for part in Part}
        self._log = log
        self._transactions: set[tuple[str, str]] | None = None
        self._failures = Throttle(every_s=600)
        self._waiting_since_s: dict[str, float] = {}
        self._terminated_s: dict[str, float] = {}  # Infinite once the session is reported as stuck.

    @contextmanager
    def running(self, *, as_owner: bool) -> Generator[None]:
        """Check the service's sessions every second in a thread. With `as_owner`, check the owner's too."""
        conninfo = self._access.owner if as_owner else self._access.of(Part.ADMIN)
        stop = threading.Event()
        thread = threading.Thread(target=self._run, args=[conninfo, stop], name="session-reaper", daemon=True)
        thread.start()
        try:
            yield
        finally:
            stop.set()
            thread.join(STOP_WAIT_S)

    def _run(self, conninfo: str, stop: threading.Event) -> None:
        with asyncio.Runner() as runner:  # A new loop for each attempt would need free descriptors.
            while not stop.wait(CHECK_EVERY_S):
                with logging_errors("task_failed", task="reaper"), suppress(Unavailable, OSError):
                    try:
                        runner.run(self._watch(conninfo, stop))
                    except psycopg.Error as error:
                        self._report_failure(conninfo, error)

    def _report_failure(self, conninfo: str, error: psycopg.Error) -> None:
        """Warn of any failure but an outage, which the rest of the process reports."""
        if not isinstance(error, psycopg.OperationalError):
            self._warn_unchecked(why=type(error).__name__, advice=CATALOG_ADVICE)
        elif is_password_refused(conninfo, error) or re.search(SERVER_FULL, str(error)):
            self._warn_unchecked(why=explain_connect_error(conninfo, error), advice=CONNECTION_ADVICE)

    def _warn_unchecked(self, **fields: str) -> None:
        if self._failures.admit(**fields):
            self._log.warning("database_sessions_unchecked", **fields)

    async def _watch(self, conninfo: str, stop: threading.Event) -> None:
        # Planning these queries takes longer than running them. The embedded database has no pooler.
        async with await connect(conninfo, prepare=self._access.disk is not None) as connection:
            while not (stop.is_set() or connection.is_superseded):
                await self.check(connection, time.monotonic())
                if self._access.disk is not None:
                    await _limit_wal(connection, self._access.disk)
                if await _fetch(connection, "SELECT true WHERE pg_is_in_recovery()"):
                    return  # A pooler keeps the connection open while its server becomes a standby.
                stop.wait(CHECK_EVERY_S)  # This event loop has no other work.

    async def check(self, connection: Connection, now_s: float) -> None:
        """Terminate frozen sessions. Connects as another role only if its transaction was open at the last check."""
        if self._access.disk is not None:
            parameters = {"prefix": self._access.prefix, "max_locks": MAX_LOCKS_PER_LOGIN}
            for pid, role, why, _ in await _fetch(connection, TERMINATE_APPLICATIONS, **parameters):
                self._log.warning("database_session_terminated", role=role, backend=pid, why=why)
        [[is_tracked]] = await _fetch(connection, "SELECT current_setting('track_activities')::boolean")
        if not is_tracked:
            advice = "Turn it on in PostgreSQL. Until then, a frozen process may keep its locks."
            self._warn_unchecked(why="track_activities is off", advice=advice)
        transactions = set(await _fetch(connection, TRANSACTIONS))
        lasting = transactions if self._transactions is None else transactions & self._transactions
        self._transactions = transactions
        waiting: list[str] = []
        for role in {role for role, _ in lasting}:
            if role == connection.info.user:
                waiting += await self._terminate_frozen(connection, now_s)
            elif role in self._roles:
                waiting += await self._check_as(role, now_s)
        self._waiting_since_s = {position: self._waiting_since_s.get(position, now_s) for position in waiting}
        self._terminated_s = {position: at_s for position, at_s in self._terminated_s.items() if position in waiting}

    async def _check_as(self, role: str, now_s: float) -> list[str]:
        """Run `_terminate_frozen` on a new connection. If the server has no free slot, use a pool's connection."""
        conninfo = self._access.of(self._roles[role])
        try:
            async with await connect(conninfo, prepare=False) as connection:
                return await self._terminate_frozen(connection, now_s)
        except psycopg.OperationalError as error:
            if re.search(SERVER_FULL, str(error)):
                with suppress(Unavailable, asyncio.CancelledError):  # The pool's loop cancels its tasks when it ends.
                    return await Database.transact_in_open_pool(conninfo, partial(self._terminate_frozen, now_s=now_s))
            self._warn_unchecked(role=role, why=explain_connect_error(conninfo, error), advice=CONNECTION_ADVICE)
            return []

    async def _terminate_frozen(self, connection: Connection, now_s: float) -> list[str]:
        """Terminate the frozen sessions of one role. Returns the `position` of each session awaiting its client."""
        role = connection.info.user
        frozen = [position for position, since_s in self._waiting_since_s.items() if now_s - since_s >= FROZEN_AFTER_S]
        after = timedelta(seconds=FROZEN_AFTER_S)
        rows = await _fetch(connection, TERMINATE_FROZEN, frozen=frozen, service_roles=list(self._roles), after=after)
        for pid, position, is_terminated in rows:
            if is_terminated and position not in self._terminated_s:
                self._terminated_s[position] = now_s
                self._log.warning("database_session_terminated", role=role, backend=pid, why="frozen")
            elif now_s - self._terminated_s.get(position, now_s) >= FROZEN_AFTER_S:
                self._terminated_s[position] = math.inf
                advice = f"On the database's machine, resume process {pid} with `kill -CONT`, or restart PostgreSQL."
                self._log.error("database_session_stuck", role=role, backend=pid, advice=advice)
        return [position for _, position, _ in rows]


async def _fetch(connection: Connection, query: LiteralString, **parameters: object) -> list[tuple[Any, ...]]:
    """Run a query of the reaper. A connection that prepares statements already has a safe search path."""
    cursor = connection.cursor()
    if connection.prepare_threshold is None:
        # Send one message. No timeout ends a stall between messages, and the service may not end the owner's sessions.
        cursor = psycopg.AsyncClientCursor(connection)
        # A pooler's session has the default search path. A login's default role cannot see the login's sessions.
        query = f"{SET_CATALOG_PATH}, pg_catalog.set_config('role', 'none', true); {query}"
    await within_deadline(connection, cursor.execute(query, parameters), CHECK_DEADLINE_S)
    await cursor.set_result(-1)
    return await cursor.fetchall()
