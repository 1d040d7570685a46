"""Connection pools, one database role each, for everything except group commits."""

import asyncio
import math
import os
import re
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, ClassVar, LiteralString, Self
from weakref import WeakValueDictionary

import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg_pool import AsyncConnectionPool, PoolTimeout
from structlog.typing import FilteringBoundLogger

from postseal.database import arrays
from postseal.database.exchange import SESSION_ENDED
from postseal.database.schema import read_schema_words
from postseal.database.session import CONNECT_ADVICE, STATEMENT_MODE, NotConnected, Session, first_line
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    Connection,
    NotBegun,
    NotPrimary,
    discard,
    has_ended,
    in_transaction,
    is_discarded,
    require_replicated,
    within_deadline,
)
from postseal.errors import DatabaseBusy, StartupError, Unavailable
from postseal.limits import FairSemaphore, current_caller, has_connection, metered, pause_if_busy
from postseal.logs import Throttle
from postseal.tasks import start_shared, wait_shared

_Rows = dict[str, tuple[Any, ...]]

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")

POOL_WAIT_S = 5.0
"""How long a request waits for a connection before it is `unavailable`."""
RECONNECT_S = 0.5
"""The longest pause between attempts to connect while a request waits."""
POOL_SIZE = 8
TENANT_SHARES = 2
"""One tenant can use at most 1 / TENANT_SHARES of a pool."""
UNKNOWN_TENANT = ""
"""The tenant of callers that are not authenticated yet. Together, they get the share of one tenant."""
READ_POOL_SIZE = 4
"""Consumers read through a separate pool, so that they cannot starve ingestion."""
SLOW_LOOKUP_S = 0.5
"""A lookup that takes this long is repeated on another connection, because the first connection may be frozen."""
MAX_IDLE_S = 15.0
"""A pool closes one spare connection in this time. On a full server, another part of the service may need its slot."""
CLOSE_WAIT_S = 0.25
"""How long closing waits for an attempt to connect. A process closes several pools in turn, so their waits add up."""

KEEPALIVE = {
    "connect_timeout": "5",
    "keepalives_idle": "2",
    "keepalives_interval": "1",
    "target_session_attrs": "read-write",
}
SERVICE_TIMEOUTS = {"tcp_user_timeout": "3000", "keepalives_count": "3"}
"""The service's roles detect an unreachable server within seconds. The owner has `session.OWNER_TIMEOUTS`."""


FAILURES_IN_A_ROW = 3
FAILING_FOR_S = 30.0
"""Failures expire after this time, because a process that is not ready gets no requests that could succeed."""
OPTIONAL = "optional"
"""The `kind` prefix of work that no request depends on. Its failures are logged, but do not affect readiness."""

UNUSABLE = "the database cannot be used at the moment: retry, and see `database_failed` in the service's log"
BUSY = "the request timed out because the database is busy with other work: retry it"
CANNOT_CONNECT = "cannot connect to the database: see `not_ready` in the log for the cause"
"""For `/readyz`, which is public. The cause names the host and the role, so it is only logged."""
SHARE_USED = "the tenant is using its full share of the service: send fewer requests at once"
STALLED = "the requests before this one do not finish: check the database's load and locks"
TIMEOUTS = {
    psycopg.errors.LockNotAvailable.sqlstate: "a statement timed out waiting for a lock: find its holder in pg_locks",
    psycopg.errors.QueryCanceled.sqlstate: (
        "a statement timed out: check the database's load, and run ANALYZE. "
        "If the load is low, check `statement_timeout`"
    ),
    psycopg.errors.DeadlockDetected.sqlstate: "a statement was in a deadlock: PostgreSQL's log names the other session",
}
"""What the log says instead of BUSY, by SQLSTATE."""
NO_SUCH_STATEMENT = ("26000", "42P05")
"""A prepared statement is missing or already exists, so a pooler shares the session between clients."""
POOLER_ADVICE = (
    "a connection pooler does not keep prepared statements: set `prepared_statements` to false "
    "(POSTSEAL_PREPARED_STATEMENTS=false)"
)
VOLUME_FULL = "the database's volume is full: free some space"
NO_PRIVILEGE = (
    "a privilege is missing, or a table has row-level security: PostgreSQL's log names the object. "
    "Run `postseal migrate` if the object is in the schema postseal, and otherwise grant the privilege"
)
NO_SCHEMA = "the schema or a table is missing: check `database_url`, then restore a backup or run `postseal migrate`"
ADVICE = dict.fromkeys(NO_SUCH_STATEMENT, POOLER_ADVICE) | {
    "23502": "a NOT NULL column got no value: if you added the column, give it a default, and otherwise report a bug",
    "23505": "a key is in use: run `postseal verify`, and `postseal migrate --advance-ids` if a sequence is behind",
    "3F000": NO_SCHEMA,
    "42P01": NO_SCHEMA,
    "42501": NO_PRIVILEGE,
    "53100": VOLUME_FULL,
    "53200": "PostgreSQL lacks memory, or its lock table is full: see its log and pg_locks",
    "54000": "see PostgreSQL's log. If it mentions wraparound, end old and prepared transactions, and run VACUUM",
    "55000": "a published table may lack a replica identity: find it in PostgreSQL's log, and set it to DEFAULT",
    "XX001": "a table is damaged: find it in PostgreSQL's log, check the disk, and fail over or restore a backup",
    "XX002": "an index is damaged: find it in PostgreSQL's log, check the disk, and run REINDEX",
}
"""By SQLSTATE."""

SERVER_FAULTS = ("0A", "2200H", "25006", "26", "3F", "42", "53100", "55000", "58")
"""SQLSTATE prefixes that no input can cause. Timeouts are absent, because one tenant's locks can cause them."""
ROW_FAULTS = ("23", "P0", "XX")
"""Constraints, triggers and damaged pages can fail a whole table, or only the rows of one tenant."""


def is_persistent(error: psycopg.Error) -> bool:
    """Whether the error is a fault of the database, which no input can cause.

    Besides SERVER_FAULTS, these are a violated constraint of the audit log, and an administrator's NOT NULL column.
    """
    if isinstance(error, psycopg.IntegrityError) and error.diag.table_name == "audit_events":
        return True
    if isinstance(error, psycopg.errors.NotNullViolation) and error.diag.column_name:
        return error.diag.column_name not in read_schema_words()
    return (error.sqlstate or "").startswith(SERVER_FAULTS)


@dataclass(slots=True)
class Failures:
    """Consecutive failures of one kind of request."""

    count: int = 0
    last_s: float = 0.0
    error: str = ""
    tenant: str | None = None

    def add(self, error: psycopg.Error, tenant: str | None) -> None:
        """Count a failure. ROW_FAULTS count only if the tenant changes, so one tenant cannot take a process offline."""
        is_other_tenant = tenant not in (None, UNKNOWN_TENANT, self.tenant)
        is_row_fault = (error.sqlstate or "").startswith(ROW_FAULTS)
        if is_persistent(error) or (is_row_fault and is_other_tenant):
            self.count += 1
            self.last_s, self.error, self.tenant = asyncio.get_running_loop().time(), describe_error(error), tenant

    def describe(self) -> str | None:
        """Why the process is not ready; None if the failures are few or old."""
        if self.count >= FAILURES_IN_A_ROW and asyncio.get_running_loop().time() - self.last_s < FAILING_FOR_S:
            advice = f"See the log. If the fault is over, this process is ready within {FAILING_FOR_S:g} s."
            return f"{FAILURES_IN_A_ROW} requests of one kind failed in a row: {self.error}. {advice}"
        return None


@dataclass(frozen=True, slots=True)
class PoolStats:
    """Pool gauges. `timeouts` counts requests that got no connection although their tenant was within its share."""

    connections: int
    idle: int
    waiting: int
    timeouts: int


class Part(StrEnum):
    """The parts of the service. Each connects with its own least-privilege database role."""

    INGEST = "ingest"
    ADMIN = "admin"
    SWEEP = "sweep"
    DELIVERY = "delivery"


def conninfo_for(base: str, *, user: str | None = None, passfile: str | None = None) -> str:
    """Add our default timeouts to a connection string, and optionally log in as a service role. Raises StartupError."""
    try:
        parameters = {name: str(value) for name, value in conninfo_to_dict(base).items() if value is not None}
    except psycopg.Error, UnicodeError:
        # libpq's message repeats the string, and with it the password.
        raise StartupError("the database URL cannot be read; write postgresql://user@host/name") from None
    # A missing escape or separator can move a password into another parameter, which error messages would then quote.
    is_split = re.match(r"postgres(ql)?://[^@/?]*[@/?][^@]*@", base)
    moved = r"(?is)(pass|pwd)\w*\s*=|[;&?].*=|:.*@"
    is_moved = any(re.search(moved, parameters[name]) for name in parameters if "password" not in name)
    if is_split or is_moved or not re.fullmatch(r"[\d, ]*", parameters.get("port", "")):
        raise StartupError(
            "the database URL cannot be read; check the port and the separators, "
            "and write @, / and ? in a password as %40, %2F and %3F, also @ in any other value"
        )
    if ":" in parameters.get("user", ""):  # The server's errors quote the user name.
        raise StartupError("the database URL's user name contains a colon; write the colon before a password unescaped")
    try:
        for host in parameters.get("host", os.environ.get("PGHOST", "")).split(","):
            if not host.startswith(("/", "@")):
                host.encode("idna")
    except UnicodeError:
        raise StartupError("the database's host name has an empty or invalid part; correct the database URL") from None
    if user is not None:
        # Without an empty password, libpq would prefer PGPASSWORD to the passfile.
        parameters = SERVICE_TIMEOUTS | parameters | {"user": user, "password": ""}
    if passfile is not None:
        parameters["passfile"] = passfile
    return make_conninfo("", **{"application_name": "postseal", **KEEPALIVE, **parameters, "client_encoding": "UTF8"})


def describe_error(error: psycopg.Error) -> str:
    """Describe an error without its message, which may quote a row."""
    advice = ADVICE.get(error.sqlstate or "")
    return f"SQLSTATE {error.sqlstate} ({type(error).__name__})" + (f": {advice}" if advice else "")


async def connect(conninfo: str, *, prepare: bool) -> Session:
    """Open a connection in autocommit mode. `prepare` is ignored behind a pooler. Raises psycopg.OperationalError."""
    return await Session.connect(conninfo, autocommit=True, prepare_threshold=0 if prepare else None)


class Shares:
    """A concurrency limit per tenant, so that one tenant's slow requests cannot use up a shared resource.

    The last of `total` permits is reserved for tenants that hold none. A tenant's first permit is always granted.
    """

    def __init__(
        self, limit: int, *, wait_s: float, total: float = math.inf, has_outage: Callable[[], bool] = lambda: False
    ) -> None:
        self._has_outage = has_outage
        self._limit = limit
        self._total = total
        self._held = Counter[str]()
        self._waiting: dict[asyncio.Event, str] = {}
        self._wait_s = wait_s
        self._semaphores = WeakValueDictionary[str, FairSemaphore]()  # kept alive by holders and waiters
        self.finished = 0
        """How many holders have ended without a cancellation or a fault of the service."""

    @asynccontextmanager
    async def permit(self, tenant: str | None) -> AsyncGenerator[None]:
        """Hold one of the tenant's permits. None has no limit. Raises Unavailable after waiting `wait_s` seconds.

        The error blames the tenant only if some holder has finished during the wait. Otherwise the database may hang.
        """
        if tenant is None:
            yield
            return
        finished_before, has_finished = self.finished, True
        semaphore = self._semaphores.get(tenant) or self._semaphores.setdefault(tenant, FairSemaphore(self._limit))
        async with AsyncExitStack() as held:
            try:
                async with asyncio.timeout(self._wait_s):
                    # Pause after a wait. Otherwise queued requests keep the tenant busy, and its new ones never start.
                    if await held.enter_async_context(semaphore) and current_caller.get():
                        await pause_if_busy(tenant)
                    self._waiting[granted := asyncio.Event()] = tenant
                    held.callback(self._release, granted, tenant)
                    self._grant()
                    await granted.wait()
            except TimeoutError:
                if self._has_outage():
                    raise Unavailable(UNUSABLE) from None
                if self.finished == finished_before:
                    raise Unavailable(BUSY, for_log=STALLED) from None
                raise Unavailable(SHARE_USED, is_excess=True) from None
            try:
                yield
            except (Unavailable, psycopg.OperationalError, asyncio.CancelledError) as error:
                has_finished = isinstance(error, Unavailable) and (error.is_excess or error.is_fenced)
                raise
            finally:
                self.finished += has_finished

    def _grant(self) -> None:
        """Serve the tenants with the fewest permits first, so that none of them needs the reserved permit for long."""
        while self._waiting:
            granted, tenant = min(self._waiting.items(), key=lambda each: self._held[each[1]])
            if self._held[tenant] and self._held.total() + 1 >= self._total:
                return
            del self._waiting[granted]
            self._held[tenant] += 1
            granted.set()

    def _release(self, granted: asyncio.Event, tenant: str) -> None:
        if self._waiting.pop(granted, None) is None:
            self._held -= Counter([tenant])  # This form removes a count of zero.
            self._grant()


class _Pool(AsyncConnectionPool[Session]):
    async def getconn(self, timeout: float | None = None) -> Session:  # noqa: ASYNC109 - psycopg's signature
        """Forget callers that have given up. psycopg keeps them and their tracebacks until a connection arrives."""
        with suppress(AttributeError):  # The queue is private, so a later release may change it.
            while len(self._waiting) > 1 and self._waiting[0].error:  # `_reconnect_if_needed` needs one caller.
                self._waiting.popleft()
        return await super().getconn(timeout)

    async def putconn(self, conn: Session) -> None:
        """Finish even if the caller is cancelled. Otherwise the pool would lose the connection but still count it."""
        await wait_shared(start_shared(super().putconn(conn)))


class Database:
    """A connection pool. Enter it to open it. Every call is one transaction with a deadline."""

    _open: ClassVar[dict[Database, asyncio.AbstractEventLoop]] = {}

    def __init__(self, conninfo: str, *, prepare: bool, size: int = POOL_SIZE) -> None:
        self._shares = Shares(
            max(1, size // TENANT_SHARES), wait_s=POOL_WAIT_S, total=size, has_outage=lambda: bool(self.connect_failure)
        )
        self._conninfo = conninfo
        self.keeps_sessions = prepare
        """False if the settings say that a pooler in transaction mode may share server sessions."""
        self._failures: dict[str, Failures] = {}
        self._log_throttle = Throttle()
        self._timeouts = 0
        self.faults = 0
        """The number of errors so far that no input can cause."""
        self._was_used = False
        self._following: asyncio.Task[None] | None = None
        self._looking_up = asyncio.Lock()
        self._next_lookups: dict[str, tuple[set[str], asyncio.Task[_Rows]]] = {}
        """The keys and the task of each query that has not started yet."""
        self._pool = _Pool(
            conninfo,
            connection_class=Session,
            min_size=1,
            max_size=size,
            max_idle=MAX_IDLE_S,
            timeout=POOL_WAIT_S,
            # psycopg's exponential backoff would outlast an outage, so it gives up early and is started again.
            reconnect_timeout=RECONNECT_S,
            reconnect_failed=_reconnect_if_needed,
            open=False,
            kwargs={"autocommit": True, "prepare_threshold": 1 if prepare else None},
        )

    async def __aenter__(self) -> Self:
        await self._pool.open()
        self._following = asyncio.create_task(Session.follow_promotions(self._conninfo))
        self._open[self] = asyncio.get_running_loop()
        return self

    async def __aexit__(self, *error: object) -> None:
        self._open.pop(self, None)
        if self._following and self._following.cancel():
            await asyncio.wait([self._following], timeout=CLOSE_WAIT_S)
        await self._pool.close(CLOSE_WAIT_S)

    @classmethod
    async def transact_in_open_pool[T](cls, conninfo: str, work: Callable[[Connection], Awaitable[T]]) -> T:
        """From another thread, run `work` in one of this process's pools for `conninfo`. Raises Unavailable."""
        for database, loop in cls._open.copy().items():
            if database._conninfo == conninfo and loop.is_running():  # noqa: SLF001 - the same class
                call = database.transact(work, tenant=None, kind=f"{OPTIONAL}:{_name_of(work)}")
                with suppress(TimeoutError):  # The loop may stop.
                    result = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call, loop))
                    return await asyncio.wait_for(result, POOL_WAIT_S)
        raise Unavailable("no pool has a connection")

    async def connect_unpooled(self) -> Connection:
        """Open a connection outside the pool. Raises psycopg.OperationalError."""
        return await connect(self._conninfo, prepare=self.keeps_sessions)

    @property
    def connect_failure(self) -> str | None:
        """Why this login's latest attempt to connect failed or is slow. psycopg's PoolTimeout omits the cause."""
        return Session.last_failures.get(self._conninfo)

    def stats(self) -> PoolStats:
        """Return the current gauges."""
        stats = self._pool.get_stats()
        return PoolStats(
            connections=stats["pool_size"],
            idle=stats["pool_available"],
            waiting=stats["requests_waiting"],
            timeouts=self._timeouts,
        )

    async def transact[T](self, work: Callable[[Connection], Awaitable[T]], *, tenant: str | None, kind: str = "") -> T:
        """Run `work` in a transaction and return its result once the commit is confirmed.

        The call counts against the share of `tenant`. Pass None only for the service's own work. Readiness counts
        failures by `kind`, by default the name of `work`. A wrapper that serves several operations must pass it.

        Raises Unavailable if the database is unreachable or too slow, or the commit is not confirmed. Other database
        errors propagate. Raises TenantFenced for a tenant that is not active here; the service's own work must skip the
        tenants in `fences` itself.
        """
        return await self.exchange(
            lambda c: in_transaction(c, work, tenant), tenant=tenant, kind=kind or _name_of(work)
        )

    async def look_up(self, query: LiteralString, key: str, *, kind: str) -> tuple[Any, ...] | None:
        """Find a row for a caller that is not authenticated yet. Raises Unavailable.

        `query` takes an array of keys. Its first column is the key, and the others are returned. One query runs at a
        time, for all keys that arrived during the previous one. A flood of made-up keys therefore uses one connection,
        and delays a valid key by one query. Every caller depends on that query, so a slow one is repeated.
        """
        if query not in self._next_lookups:
            keys = set[str]()
            self._next_lookups[query] = keys, start_shared(self._look_up_all(query, keys, kind))
        keys, finding = self._next_lookups[query]
        keys.add(key)
        return (await wait_shared(finding)).get(key)

    async def _look_up_all(self, query: LiteralString, keys: set[str], kind: str) -> _Rows:
        def stop_collecting() -> None:
            if query in self._next_lookups and self._next_lookups[query][0] is keys:
                del self._next_lookups[query]

        async def find(connection: Connection) -> _Rows:
            stop_collecting()  # A later caller must use the next query, because this one could miss a revocation.
            cursor = await connection.execute(query, [arrays.texts(list(keys))])
            return {row[0]: row[1:] for row in await cursor.fetchall()}

        queries: list[asyncio.Task[_Rows]] = []
        try:
            async with self._looking_up:
                while True:  # A slow query runs until its deadline, because cancelling it closes its connection.
                    queries.append(start_shared(self.transact(find, tenant=None, kind=kind)))
                    done, _ = await asyncio.wait(queries, timeout=SLOW_LOOKUP_S, return_when=asyncio.FIRST_COMPLETED)
                    if done:
                        return done.pop().result()
        finally:
            stop_collecting()

    def _log_failure(self, error: psycopg.Error, kind: str) -> None:
        why = explain_failure(error)
        if isinstance(error, PoolTimeout):
            why = self.connect_failure or why
        cause = {"error": type(error).__name__, "sqlstate": error.sqlstate, "why": why}
        # An error without an SQLSTATE is about the connection, and hits all kinds at once.
        if self._log_throttle.admit(**cause, kind=error.sqlstate and kind):
            _log.warning("database_failed", **cause, kind=kind, advice=ADVICE.get(error.sqlstate or ""))

    def failing(self) -> str | None:
        """Describe a kind of request that keeps failing, if there is one."""
        return next(filter(None, map(Failures.describe, self._failures.values())), None)

    async def exchange[T](
        self, work: Callable[[Connection], Coroutine[Any, Any, T]], *, tenant: str | None, kind: str = ""
    ) -> T:
        """Like `transact`, but `work` begins and commits the transaction and checks the fence itself."""
        kind = kind or _name_of(work)

        async def run(connection: Connection) -> T:
            has_connection.set(True)  # `within_deadline` runs this function in a task of its own.
            self._was_used = True
            try:
                if tenant:  # Probes and status reports must work while the standby is missing.
                    await require_replicated(connection)
                result = await metered(work(connection), lambda: tenant)
            except psycopg.Error as error:
                if not kind.startswith(OPTIONAL):
                    self.faults += is_persistent(error)
                    self._failures.setdefault(kind, Failures()).add(error, tenant)
                if (error.sqlstate or "").startswith(SERVER_FAULTS + ROW_FAULTS):
                    self._log_failure(error, kind)
                raise
            self._failures.pop(kind, None)
            return result

        clock = asyncio.get_running_loop().time
        give_up_s, is_late, finished_before = clock() + POOL_WAIT_S, False, self._shares.finished
        try:
            async with self._shares.permit(tenant):
                is_late = give_up_s - clock() < POOL_WAIT_S / 2
                return await self._run_on_live_connection(run, give_up_s)
        except psycopg.OperationalError as error:
            if isinstance(error, PoolTimeout):
                # The tenant is to blame if the wait for its share took most of the time, and the database works.
                if is_late and self._shares.finished > finished_before and not self.connect_failure:
                    raise Unavailable(SHARE_USED, is_excess=True) from None
                self._timeouts += 1
            self._log_failure(error, kind)
            # If the pool was never used, this cause makes a command report "cannot reach the database".
            cause = NotConnected(self.connect_failure) if self.connect_failure and not self._was_used else None
            failure, message = (DatabaseBusy, BUSY) if error.sqlstate in TIMEOUTS else (Unavailable, UNUSABLE)
            for_log = TIMEOUTS.get(error.sqlstate, "the database cannot be used: see `database_failed`")
            raise failure(message, for_log=for_log) from cause

    async def _run_on_live_connection[T](
        self, run: Callable[[Connection], Coroutine[Any, Any, T]], give_up_s: float
    ) -> T:
        """Try connections until `run` can begin. After a failover, all may be dead although their sockets look open."""
        clock, has_met_standby = asyncio.get_running_loop().time, False
        while True:
            try:
                async with self._borrow(give_up_s - clock()) as connection:
                    return await within_deadline(connection, run(connection), DATABASE_DEADLINE_S)
            except NotBegun as error:
                if clock() > give_up_s or STATEMENT_MODE in str(error):
                    raise
                has_met_standby = isinstance(error, NotPrimary)
            except PoolTimeout:
                if has_met_standby and not self.connect_failure:  # The retries have used up the time.
                    raise NotPrimary from None
                raise

    @asynccontextmanager
    async def _borrow(self, wait_s: float) -> AsyncGenerator[Session]:
        """Borrow a connection. Raises NotBegun if the server has closed it."""
        async with self._pool.connection(max(wait_s, 0)) as connection:
            try:
                if has_ended(connection):
                    discard(connection)
                    raise NotBegun
                yield connection
            finally:
                # A connection discarded between two statements looks idle, and the pool would reuse it. The pool's
                # `reset` hook could check this, but it runs in a task and would delay the next caller.
                if is_discarded(connection):
                    await connection.close()


def explain_failure(error: psycopg.Error) -> str | None:
    """Return the cause of a timeout or a lost connection. The messages of other errors may quote a row."""
    is_from_client = isinstance(error, psycopg.OperationalError) and not error.sqlstate
    if is_from_client or (error.sqlstate or "").startswith(SESSION_ENDED):
        cause = first_line(error)
        needs_advice = STATEMENT_MODE in cause and not isinstance(error, NotConnected)
        return f"{cause}. {CONNECT_ADVICE[STATEMENT_MODE]}" if needs_advice else cause
    return TIMEOUTS.get(error.sqlstate)


async def _reconnect_if_needed(pool: AsyncConnectionPool[Any]) -> None:
    if pool.get_stats()["requests_waiting"]:
        await pool.check()  # No connection is idle, so this only starts a new one.


def _name_of(work: object) -> str:
    function = getattr(work, "func", work)  # A partial has no name.
    module = function.__module__.rpartition(".")[2]  # Several modules have a `find_due` or a `settle`.
    return f"{module}.{getattr(function, '__qualname__', type(function).__name__)}"
