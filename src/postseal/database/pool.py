"""Connections: one login role a part of the service, a small pool for everything that is not a group commit."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import dataclass
from enum import StrEnum
from typing import Any, Self, TypeVar

import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg_pool import AsyncConnectionPool, PoolTimeout
from structlog.typing import FilteringBoundLogger

from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    Connection,
    NotBegun,
    Session,
    discard,
    has_ended,
    in_transaction,
    is_discarded,
    within_deadline,
)
from postseal.errors import StartupError, Unavailable

T = TypeVar("T")

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")

POOL_WAIT_S = 5.0
"""How long a request waits for a connection before it is `unavailable`."""
POOL_SIZE = 8
TENANT_SHARES = 2
"""No tenant that is named has more than one part in so many of a pool."""
READ_POOL_SIZE = 4
"""Of the pool in which consumers read, so that they cannot take connections from envelopes."""
CONNECT_TIMEOUT_S = 5
MAX_IDLE_S = 300.0

KEEPALIVE = {
    # A frozen or cut-off server is noticed within seconds and not after the two hours that TCP allows.
    "connect_timeout": str(CONNECT_TIMEOUT_S),
    "tcp_user_timeout": "3000",
    "keepalives_idle": "2",
    "keepalives_interval": "1",
    "keepalives_count": "3",
    "target_session_attrs": "read-write",
}


FAILURES_IN_A_ROW = 3
FAILING_FOR_S = 30.0
"""How long after its last failure a kind of request counts as failing. Then it may be tried again."""
LOGGED_EVERY_S = 10.0
"""The same failure is logged once in so long: in an outage each request has it."""

NO_SUCH_STATEMENT = ("26000", "42P05")
"""A prepared statement is missing, or there already: the session belongs to several clients."""
NEEDS_SETTING = (
    "a connection pooler does not keep prepared statements: set `prepared_statements` to false "
    "(POSTSEAL_PREPARED_STATEMENTS=false)"
)


LASTING_ERRORS = (
    psycopg.ProgrammingError,
    psycopg.InternalError,
    psycopg.NotSupportedError,
    psycopg.errors.DiskFull,
    psycopg.errors.IoError,
    psycopg.errors.UndefinedFile,
)
"""Neither a caller's data nor a lock causes these, so the next request of the same kind would fail too."""


@dataclass(slots=True)
class Failures:
    """Failures of one kind of request in a row."""

    count: int = 0
    last_s: float = 0.0
    error: str = ""

    def add(self, error: psycopg.Error) -> None:
        """Count one more failure."""
        self.count += 1
        self.last_s, self.error = asyncio.get_running_loop().time(), explained(error)

    def describe(self) -> str | None:
        """Why the process is not ready; None if the failures are few or old."""
        if self.count >= FAILURES_IN_A_ROW and asyncio.get_running_loop().time() - self.last_s < FAILING_FOR_S:
            return f"{self.count} requests of one kind failed in a row: {self.error}"
        return None


@dataclass(frozen=True, slots=True)
class PoolStats:
    """How a pool stands; `timeouts` counts the requests that got no connection since it was opened."""

    connections: int
    idle: int
    waiting: int
    timeouts: int


class Part(StrEnum):
    """The parts of the service that connect, each as a role that may do only that part's work."""

    INGEST = "ingest"
    ADMIN = "admin"
    SWEEP = "sweep"
    DELIVERY = "delivery"
    ENQUEUE = "enqueue"


def conninfo_for(base: str, *, user: str | None = None, passfile: str | None = None) -> str:
    """`base` with our time-outs where it sets none, and as another user if one is given."""
    try:
        parameters = {name: str(value) for name, value in conninfo_to_dict(base).items() if value is not None}
    except psycopg.Error:
        # libpq's message repeats the string, and with it the password.
        raise StartupError("the database URL cannot be read; write postgresql://user@host/name") from None
    if user is not None:
        # Empty: left out, it would be PGPASSWORD's, which libpq prefers to a passfile.
        parameters |= {"user": user, "password": ""}
    if passfile is not None:
        parameters["passfile"] = passfile
    return make_conninfo("", **{"application_name": "postseal", **KEEPALIVE, **parameters})


def explained(error: psycopg.Error) -> str:
    """What failed, for an operator, without the message, which may quote a row."""
    return (
        NEEDS_SETTING if error.sqlstate in NO_SUCH_STATEMENT else f"SQLSTATE {error.sqlstate} ({type(error).__name__})"
    )


async def connect(conninfo: str, *, prepare: bool) -> Connection:
    """One connection in autocommit mode, where each BEGIN and COMMIT is written out.

    `prepare` keeps statements prepared on the server; it is ignored behind PgBouncer.
    Raises psycopg.OperationalError.
    """
    return await Session.connect(conninfo, autocommit=True, prepare_threshold=0 if prepare else None)


class Database:
    """One part's pool. Enter it to open the pool; every call is one transaction with a deadline."""

    def __init__(self, conninfo: str, *, prepare: bool, size: int = POOL_SIZE) -> None:
        self._shares = Shares(max(1, size // TENANT_SHARES), wait_s=POOL_WAIT_S)
        self._conninfo = conninfo
        self.keeps_sessions = prepare
        """Whether a connection is one session of the server's, which it is not behind PgBouncer in transaction mode."""
        self._failures: dict[str, Failures] = {}
        self._logged_s: dict[str, float] = {}
        self._pool: AsyncConnectionPool[Session] = AsyncConnectionPool(
            conninfo,
            connection_class=Session,
            min_size=1,
            max_size=size,
            max_idle=MAX_IDLE_S,
            timeout=POOL_WAIT_S,
            # psycopg's own back-off doubles without a request; after it gave up, each request connects anew, so that
            # a database that comes back after an hour is in use at once.
            reconnect_timeout=POOL_WAIT_S,
            open=False,
            kwargs={"autocommit": True, "prepare_threshold": 1 if prepare else None},
        )

    async def __aenter__(self) -> Self:
        await self._pool.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self._pool.close()

    async def connect_apart(self) -> Connection:
        """A connection beside the pool, for whoever keeps a session. Raises psycopg.OperationalError."""
        return await connect(self._conninfo, prepare=self.keeps_sessions)

    def stats(self) -> PoolStats:
        """How the pool stands now."""
        stats = self._pool.get_stats()
        return PoolStats(
            connections=stats["pool_size"],
            idle=stats["pool_available"],
            waiting=stats["requests_waiting"],
            timeouts=stats.get("requests_errors", 0),
        )

    async def transact(self, work: Callable[[Connection], Awaitable[T]], *, tenant: str | None) -> T:
        """The result of `work`, once it has committed for certain.

        `tenant` is whoever asked for it, and waits for its share of the pool first. It is None for the service's own
        work alone, and STRANGERS where the caller is not known yet.
        Raises Unavailable when the database cannot be reached, does not answer in time, or the commit is not
        certain; any other database error is a fault in our SQL and passes through.
        """
        kind = getattr(work, "__qualname__", type(work).__name__)

        async def in_its_own(connection: Connection) -> T:
            try:
                return await in_transaction(connection, work)
            except LASTING_ERRORS as error:
                self._failures.setdefault(kind, Failures()).add(error)
                self._log_failure(error, kind)
                raise

        result = await self.exchange(in_its_own, tenant=tenant)
        self._failures.pop(kind, None)
        return result

    def _log_failure(self, error: psycopg.Error, kind: str | None = None) -> None:
        now_s, name = asyncio.get_running_loop().time(), f"{kind} {type(error).__name__}"
        if now_s - self._logged_s.get(name, -LOGGED_EVERY_S) < LOGGED_EVERY_S:
            return
        self._logged_s[name] = now_s
        advice = NEEDS_SETTING if error.sqlstate in NO_SUCH_STATEMENT else None
        why = Session.last_failure if isinstance(error, PoolTimeout) else None
        named = {"error": type(error).__name__, "sqlstate": error.sqlstate, "kind": kind, "why": why}
        _log.warning("database_failed", **named, advice=advice)

    def failing(self) -> str | None:
        """Why requests of some kind fail again and again; None if all kinds work, as far as is known."""
        return next(filter(None, map(Failures.describe, self._failures.values())), None)

    async def exchange(self, work: Callable[[Connection], Coroutine[Any, Any, T]], *, tenant: str | None) -> T:
        """The result of `work`, which begins and commits by itself on the connection that it is given.

        `tenant`, and what is raised, are as with `transact`.
        """
        clock = asyncio.get_running_loop().time
        give_up_s = clock() + POOL_WAIT_S
        try:
            async with self._shares.place(tenant):
                while True:
                    try:
                        async with self._lent(give_up_s - clock()) as connection:
                            return await within_deadline(connection, work(connection), DATABASE_DEADLINE_S)
                    except NotBegun:
                        # After a failover each connection of the pool may be lost, and some look as if they were not.
                        if clock() > give_up_s:
                            raise
        except psycopg.OperationalError as error:
            # The cause is for the operator; whoever calls learns no more than that it may be tried again.
            self._log_failure(error)
            raise Unavailable("the database cannot be used at the moment") from None

    @asynccontextmanager
    async def _lent(self, wait_s: float) -> AsyncGenerator[Session]:
        """A connection of the pool. Raises NotBegun where the server has closed it meanwhile, as when it restarted."""
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - it runs
        cancelled = task.cancelling()
        async with self._pool.connection(max(wait_s, 0)) as connection:
            # Before Python 3.12 asyncio.wait_for, by which the pool waits, can lose a cancellation.
            if task.cancelling() > cancelled:
                raise asyncio.CancelledError
            try:
                if has_ended(connection):
                    discard(connection)
                    raise NotBegun
                yield connection
            finally:
                # Cut between two statements it looks idle, and would go to the next caller. Not by the pool's
                # `reset`: with one, a connection comes back by way of a task, and the next caller has to wait.
                if is_discarded(connection):
                    await connection.close()


# How much of a pool one tenant may have at once, so that waiting for one tenant's locks costs no other one theirs.

STRANGERS = ""
"""Callers whose tenant is not known yet. They have one share together."""


@dataclass(eq=False, slots=True)
class _Share:
    places: asyncio.Semaphore
    users: int = 0
    """How many have a place or wait for one."""


class Shares:
    """At most `most` places at once for each tenant, given out in the order in which they were asked for."""

    def __init__(self, most: int, *, wait_s: float) -> None:
        self._most = most
        self._wait_s = wait_s
        self._shares: dict[str, _Share] = {}

    @asynccontextmanager
    async def place(self, tenant: str | None) -> AsyncGenerator[None]:
        """A place until the block ends; None needs none. Raises Unavailable when there is none within `wait_s`."""
        if tenant is None:
            yield
            return
        share = self._shares.setdefault(tenant, _Share(asyncio.Semaphore(self._most)))
        share.users += 1
        try:
            await self._take(share)
            try:
                yield
            finally:
                share.places.release()
        finally:
            share.users -= 1
            if not share.users:
                del self._shares[tenant]

    async def _take(self, share: _Share) -> None:
        try:
            async with asyncio.timeout(self._wait_s):
                await share.places.acquire()
        except TimeoutError:
            raise Unavailable("the tenant has its share of the connections in use") from None
