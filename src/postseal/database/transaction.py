"""Transactions with a confirmed commit, and the connections they run on (protocol section 5).

A commit is confirmed only if its command tag is COMMIT, no warning came with it, and it met its deadline. Each check is
needed: COMMIT in a failed transaction succeeds with the tag ROLLBACK, a cancelled wait for a synchronous standby
returns COMMIT with a warning, and a frozen server never responds. In these cases the connection is closed and the
caller gets Unavailable.
"""

import asyncio
import math
import os
import select
import socket
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any, ClassVar, Final, LiteralString, Self, TypeAlias, TypeVar
from weakref import WeakKeyDictionary, WeakSet

import psycopg
import structlog
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow
from structlog.typing import FilteringBoundLogger

from postseal import names
from postseal.database import arrays
from postseal.database.exchange import Call, Connection, Result, Statement, exchange
from postseal.errors import TenantFenced, Unavailable

T = TypeVar("T")

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")

LOCK_TIMEOUT: LiteralString = "2s"
"""Generous: a group commit holds its locks for a few milliseconds."""
STATEMENT_TIMEOUT: LiteralString = "5s"
IDLE_IN_TRANSACTION_TIMEOUT: LiteralString = "10s"
"""Frees the locks of a process that froze in the middle of a transaction."""
TRANSACTION_TIMEOUT: LiteralString = "12s"
"""Releases the locks of a process that froze while it sent or received. PostgreSQL has it from version 17 on."""
DATABASE_DEADLINE_S = 10.0
"""The client-side deadline, for a server that does not respond. The server's shorter timeouts give better errors."""
CANCEL_GRACE_S = 0.5
"""How long work may continue after its caller was cancelled. Interrupting it costs a connection that others need."""
INTERRUPT_WAIT_S = 1.0
"""How long to wait for a task to notice that its socket was shut down."""
INTERRUPT_STEPS = 50
"""That wait has steps, so that a stall of the process cannot use it up."""

BEGIN: LiteralString = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE"
# The settings are local to the transaction, so they also work behind PgBouncer in transaction mode. Each transaction
# forces `synchronous_commit`, because a session keeps the value that it had when it connected, even after a correction.
# A higher `client_min_messages` would hide the warning of an unconfirmed commit.
SET_BOUNDS: LiteralString = f"""
SELECT set_config('search_path', 'postseal', true), set_config('client_min_messages', 'warning', true),
       set_config('lock_timeout', '{LOCK_TIMEOUT}', true),
       set_config('statement_timeout', '{STATEMENT_TIMEOUT}', true),
       set_config('idle_in_transaction_session_timeout', '{IDLE_IN_TRANSACTION_TIMEOUT}', true),
       CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'on', true) END,
       CASE WHEN current_setting('server_version_num')::int >= 170000
            THEN set_config('transaction_timeout', '{TRANSACTION_TIMEOUT}', true) END
"""

SET_PLANS: LiteralString = """
       set_config('plan_cache_mode', 'force_generic_plan', true),
       set_config('enable_hashjoin', 'off', true), set_config('enable_mergejoin', 'off', true),
       set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
       set_config('random_page_cost', '4', true), set_config('cpu_operator_cost', '0.0005', true),
       set_config('jit', 'off', true)
"""
"""Planner options for statements that must probe an index once per row, whatever the statistics say.

The planner treats costs within 1% as equal. With the default costs, one more level in the right index exceeds that
margin, and the planner reads a whole stream through a flatter index. The costs here keep three levels within it.
"""
# Combined, because every extra statement adds latency to a group of one envelope.
SET_BOUNDS_AND_PLANS: LiteralString = f"{SET_BOUNDS}, {SET_PLANS}"


class CommitWitness:
    """Watches one connection for notices of WARNING or above, which make a COMMIT uncertain."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._warned = False

    def __enter__(self) -> Self:
        self._connection.add_notice_handler(self._on_notice)
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.remove_notice_handler(self._on_notice)

    def _on_notice(self, diagnostic: psycopg.errors.Diagnostic) -> None:
        # The plain `severity` is translated into the server's language.
        if diagnostic.severity_nonlocalized not in ("DEBUG", "LOG", "INFO", "NOTICE"):
            self._warned = True

    def require_commit(self, tag: str | None) -> None:
        """Raise Unavailable unless the command tag is COMMIT and no warning was seen."""
        if tag != "COMMIT":
            raise Unavailable(f"the commit was answered with {tag}")
        if self._warned:
            raise Unavailable("the commit came back with a warning")


BEGINNING: Final = (Statement(BEGIN)(), Statement(SET_BOUNDS_AND_PLANS)())
"""Begins a transaction with timeouts and with plans that use indexes."""
COMMIT: Final = Statement("COMMIT")()
_ANY_BEGINNING: Final = (Statement(BEGIN)(), Statement(SET_BOUNDS)())
_ROLLBACK: Final = Statement("ROLLBACK")()
_FIND_WRITES: Final = Statement("SELECT true WHERE pg_current_xact_id_if_assigned() IS NOT NULL")()
# A fence needs no lock: after setting it, `postseal tenant move` waits for the transactions that began earlier.
_READ_FENCE: Final = Statement("SELECT true FROM fences WHERE tenant = %(tenant)s::text")
_REQUIRE_ACTIVE: Final = Statement("SELECT require_active(%(tenant)s::text)")


_abandoned: WeakSet[asyncio.Task[Any]] = WeakSet()
"""The tasks of `within_deadline` whose callers were cancelled."""


class NotBegun(psycopg.OperationalError):
    """The connection became unusable before the transaction changed anything. Run it again on another connection."""


@asynccontextmanager
async def beginning(connection: Connection) -> AsyncGenerator[None]:
    """Wrap a transaction's first round trip, which must not write. Raises NotBegun if the primary is lost."""
    try:
        yield
    except psycopg.Error as error:
        if _is_from_standby(error) or (isinstance(error, psycopg.OperationalError) and connection.closed):
            await abort(connection)
            raise NotBegun(str(error)) from None
        raise


def _is_from_standby(error: BaseException) -> bool:
    """Whether BEGIN READ WRITE was refused. A pooler keeps a connection open while its server becomes a standby."""
    # Other errors have the same SQLSTATE, and the message is translated.
    is_unsupported = isinstance(error, psycopg.errors.FeatureNotSupported)
    return is_unsupported and error.diag.source_function == "call_bool_check_hook"


# A role sees the wait events of its own sessions. A session keeps waiting after its client has given up.
WAITS_FOR_STANDBY: LiteralString = """
SELECT EXISTS (
    SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < clock_timestamp() - interval '1 second'
)
"""
NO_STANDBY = "Commits are waiting for a synchronous standby. Check pg_stat_replication and synchronous_standby_names"
HAS_STANDBY: LiteralString = "SELECT current_setting('synchronous_standby_names') <> ''"
WRITE_AHEAD: LiteralString = "SELECT pg_logical_emit_message(true, 'postseal', '')"
"""Writes to the log without changing a row. Only a transaction that has written waits for the disk and the standby."""

_admitted: WeakSet[Connection] = WeakSet()
_replicated: WeakSet[Connection] = WeakSet()


async def may_write(connection: Connection) -> bool:
    """False for a new connection while earlier commits of its role wait for a synchronous standby.

    Otherwise each commit that times out would leave one more waiting session, until the server has no connection left.
    Ending those sessions is not safe: their commits would become visible, and be acknowledged as duplicates.
    """
    if connection not in _admitted:
        async with beginning(connection):
            if await (await connection.execute(WAITS_FOR_STANDBY, prepare=False)).fetchone() == (True,):
                return False
        _admitted.add(connection)
    return True


async def require_replicated(connection: Connection) -> None:
    """On a new connection, wait until the synchronous standby has all earlier commits. Raises Unavailable.

    A restart of the server makes the commits visible that were waiting for the standby. A repeated request would find
    its first attempt and succeed without writing, so it would not wait. A failover would then undo it.
    """
    if connection in _replicated:
        return
    async with beginning(connection):
        if await (await connection.execute(HAS_STANDBY, prepare=False)).fetchone() == (True,):
            if not await may_write(connection):
                raise Unavailable(NO_STANDBY)
            await in_one_exchange(connection, [Statement(WRITE_AHEAD)()])
    _replicated.add(connection)


async def in_transaction(
    connection: Connection, work: Callable[[Connection], Awaitable[T]], tenant: str | None = None
) -> T:
    """Run `work` in a transaction and return its result once the commit is confirmed.

    An exception rolls the transaction back. After NotBegun nothing has changed. After any other OperationalError, or
    Unavailable, the outcome is unknown. Raises TenantFenced unless `tenant` is active in this cell.
    """
    fence = [_READ_FENCE(tenant=tenant.encode())] if tenant else []
    with CommitWitness(connection) as witness:
        try:
            is_writable = await may_write(connection)
            async with beginning(connection):
                *_, last = await exchange(connection, [*_ANY_BEGINNING, *fence])
            if fence and last.rows:
                raise TenantFenced
            result = await work(connection)
            if not is_writable and (await exchange(connection, [_FIND_WRITES]))[0].rows:
                raise Unavailable(NO_STANDBY)
            if asyncio.current_task() in _abandoned:  # Nobody would receive the result, which may be a lease.
                raise asyncio.CancelledError
            [committed] = await exchange(connection, [COMMIT])
            witness.require_commit(committed.tag)
        except BaseException as error:
            await _roll_back(connection, error)
            raise
    return result


async def in_one_exchange(connection: Connection, calls: Sequence[Call], tenant: str | None = None) -> list[Result]:
    """Like `in_transaction`, but run `calls` in a single round trip. Any exception closes the connection."""
    begin = [*BEGINNING, _REQUIRE_ACTIVE(tenant=tenant.encode())] if tenant else BEGINNING
    with CommitWitness(connection) as witness:
        try:
            *results, committed = await exchange(connection, [*begin, *calls, COMMIT])
            witness.require_commit(committed.tag)
        except BaseException as error:
            await abort(connection)
            if isinstance(error, psycopg.errors.ObjectInUse):
                raise TenantFenced from None
            if _is_from_standby(error):
                raise NotBegun(str(error)) from None
            raise
    return results[len(begin) :]


async def require_active(connection: Connection, tenant: str) -> None:
    """Raise TenantFenced unless the tenant is active in this cell. For transactions that learn their tenant late."""
    [fence] = await exchange(connection, [_READ_FENCE(tenant=tenant.encode())])
    if fence.rows:
        raise TenantFenced


async def _roll_back(connection: Connection, error: BaseException) -> None:
    """Roll back after an application error. Close the connection after a database error.

    A failed pipeline corrupts psycopg's record of prepared statements, so the connection cannot be reused. The rollback
    bypasses psycopg, which would forget its prepared statements but leave them on the server.
    """
    is_usable = connection.info.transaction_status is TransactionStatus.INTRANS and not isinstance(error, psycopg.Error)
    try:
        if is_usable and not is_discarded(connection):
            await exchange(connection, [_ROLLBACK])
            return
    except (psycopg.Error, OSError):
        pass  # the first error is the one to report
    await abort(connection)


async def abort(connection: Connection) -> None:
    """Close a connection without waiting for the server, which then releases its locks."""
    discard(connection)
    await connection.close()


async def within_deadline(connection: Connection, work: Coroutine[Any, Any, T], deadline_s: float) -> T:
    """Await `work`, which uses `connection`. Raises Unavailable after `deadline_s` seconds.

    After a cancellation, `work` has CANCEL_GRACE_S to end, and `in_transaction` rolls back unless it has sent COMMIT.
    The end of that time, a second cancellation or the deadline shuts the socket down. No cancel request is sent,
    because a cancelled COMMIT may still take effect.
    """
    task = asyncio.ensure_future(work)
    try:
        done, _ = await asyncio.wait({task}, timeout=deadline_s)
    except asyncio.CancelledError:
        _abandoned.add(task)
        try:
            await asyncio.wait({task}, timeout=CANCEL_GRACE_S)
        finally:
            await _interrupt(connection, task)
        raise
    if not done:
        await _interrupt(connection, task)
        raise Unavailable(f"the database did not answer within {deadline_s:g} s")
    return task.result()


async def _interrupt(connection: Connection, task: asyncio.Task[Any]) -> None:
    """Shut the socket down and wait for `task`, even if the caller is cancelled meanwhile.

    The caller closes the connection next. If the task still watches the socket then, uvloop aborts the process.
    """
    task.add_done_callback(_ignore_result)
    if not task.done():  # Otherwise the connection can be reused.
        discard(connection)
    cancellation, steps = None, 0
    while not task.done() and steps < INTERRUPT_STEPS:
        try:
            await asyncio.wait({task}, timeout=INTERRUPT_WAIT_S / INTERRUPT_STEPS)
            steps += 1
        except asyncio.CancelledError as error:
            cancellation = error
    if cancellation:
        raise cancellation


def _ignore_result(task: asyncio.Task[Any]) -> None:
    if not task.cancelled():
        task.exception()  # Mark the expected OperationalError as retrieved.


_discarded: WeakSet[Connection] = WeakSet()


def is_discarded(connection: Connection) -> bool:
    """Whether `discard` was called. psycopg only notices when the connection is next used."""
    return connection in _discarded


def discard(connection: Connection) -> None:
    """Shut the socket down, so that a task waiting on it gets an OperationalError.

    The socket is not closed: its descriptor must not be reused while psycopg still holds it.
    """
    if connection.closed:
        return
    _discarded.add(connection)
    borrowed = socket.socket(fileno=connection.fileno())  # A duplicate would fail when descriptors run out.
    with suppress(OSError):  # The server may have closed the connection already.
        borrowed.shutdown(socket.SHUT_RDWR)
    borrowed.detach()


S = TypeVar("S", bound="Session")

Endpoint: TypeAlias = tuple[str, str, str]
"""Host, port and IP address. An empty value is left to libpq."""
Cluster: TypeAlias = tuple[frozenset[Endpoint], int]
"""The listed hosts and the system identifier. Timelines of different clusters cannot be compared."""

DEFAULT_PORT = "5432"
SET_UP_TIMEOUT_S = 5.0
"""For the first statement of a connection, which `connect_timeout` does not cover."""
NEXT_HOST_S = 0.3
"""How long one host may take before the next one is tried as well."""
RETRY_HOST_S = 0.5
COMPARE_HOSTS_S = 1.0
"""How long a new process waits for a silent host after its lookup. The host may be a newer primary than the others."""
COMPARE_EVERY_S = 2.0
RETRY_WATCH_S = 10.0
"""The pause after a watched server could not be reached. It may log each refused login."""
SLOW_CONNECT_S = 2.0
"""Shorter than a readiness probe, which otherwise would blame a slow commit."""
PROMOTED_ADVICE = (
    "This process has left the earlier primary. Stop that server if it still runs. If the promotion was a mistake, "
    "stop the promoted server and restart postseal. Commits on the server that you stop may be lost."
)
OWNER_TIMEOUTS: Final = {"tcp_user_timeout": "60000", "keepalives_count": "60"}
"""How long a client waits for a silent server, unless its connection string says otherwise.

Long commands, such as a restore, must outlast a pause of the server. TCP's defaults would wait for 15 minutes or more.
"""

# Lets PostgreSQL detect a vanished client and release its locks. tcp_user_timeout applies while the server sends, and
# the keepalives while it waits. A client that freezes while the server sends is detected within 13 s, because the
# interval between probes doubles. These settings have no effect on a Unix socket.
# The connection check ends the statement of a caller that has left. Otherwise such statements would pile up outside the
# pool's limit. A server on Windows refuses that setting.
# The remaining settings change the meaning of SQL or the format of values. The server, the database, the role or a PG*
# variable may have set them differently.
SET_UP: LiteralString = """
SELECT pg_backend_pid(), (pg_control_system()).system_identifier,
       CASE WHEN NOT pg_is_in_recovery() THEN left(pg_walfile_name(pg_current_wal_lsn()), 8) END AS timeline,
       current_setting('transaction_read_only')::boolean,
       set_config('tcp_keepalives_idle', '4', false), set_config('tcp_keepalives_interval', '2', false),
       set_config('tcp_keepalives_count', '3', false), set_config('tcp_user_timeout', '6000', false),
       CASE WHEN version() ~ 'linux|darwin|bsd' THEN set_config('client_connection_check_interval', '100', false) END,
       set_config('DateStyle', 'ISO', false), set_config('IntervalStyle', 'postgres', false),
       set_config('TimeZone', 'UTC', false), set_config('bytea_output', 'hex', false),
       set_config('extra_float_digits', '1', false), set_config('quote_all_identifiers', 'off', false),
       set_config('standard_conforming_strings', 'on', false), set_config('array_nulls', 'on', false),
       set_config('transform_null_equals', 'off', false), set_config('row_security', 'on', false),
       set_config('client_min_messages', 'warning', false),
       set_config('default_transaction_isolation', 'read committed', false),
       set_config('default_transaction_deferrable', 'off', false)
"""

TARGETS: Final = {
    "read-write": {"writable"},
    "primary": {"writable", "read-only"},
    "read-only": {"read-only", "a standby"},
    "standby": {"a standby"},
}
"""The servers that each value of `target_session_attrs` accepts.

libpq would decide by the parameters that it receives at login. PgBouncer caches those, even across a failover.
"""


def require_target(conninfo: str, info: psycopg.ConnectionInfo, set_up: TupleRow) -> None:
    """Raise psycopg.OperationalError unless the server that returned this row of SET_UP suits `conninfo`."""
    _, _, timeline, is_read_only, *_ = set_up
    state = "a standby" if timeline is None else "read-only" if is_read_only else "writable"
    if (target := _target_of(conninfo)) in TARGETS and state not in TARGETS[target]:
        raise psycopg.OperationalError(
            f"the server at {info.host}, port {info.port} is {state}, but target_session_attrs is {target}"
        )


class Session(psycopg.AsyncConnection[TupleRow]):
    """A connection to the primary. Behind a pooler `prepare_threshold` is None, and no session state may be kept."""

    _last_endpoint: ClassVar[Endpoint] = ("", "", "")
    _by_loop: ClassVar = WeakKeyDictionary[asyncio.AbstractEventLoop, WeakSet["Session"]]()
    _newest_timelines: ClassVar = dict[Cluster, int]()
    _compared: ClassVar = set[frozenset[Endpoint]]()
    _followed: ClassVar = set[tuple[asyncio.AbstractEventLoop, frozenset[Endpoint]]]()
    _endpoint: Endpoint
    _cluster: Cluster = (frozenset(), 0)  # A standby has neither value.
    _timeline: int = 0
    last_failure: ClassVar[str | None] = None
    """The cause if the latest attempt to connect failed or is slow. The pool's time-out does not include it."""

    @property
    def is_superseded(self) -> bool:
        """Whether this process has seen a later primary of the same cluster. Each promotion raises the timeline."""
        return self._timeline < self._newest_timelines.get(self._cluster, 0)

    @classmethod
    async def connect(cls, conninfo: str = "", **options: Any) -> Self:
        """Race the hosts, starting with the one that last worked. Raises psycopg.OperationalError."""

        def on_slow() -> None:
            Session.last_failure = Session.last_failure or "connecting is slow: check DNS, the network and the server"

        hosts, loop, last = _hosts(conninfo), asyncio.get_running_loop(), cls._last_endpoint
        listed, slow = frozenset(hosts), loop.call_later(SLOW_CONNECT_S, on_slow)
        try:
            if len(hosts) == 1:
                hosts = await _resolve(hosts[0])
            hosts.sort(key=lambda host: (host[:2] != last[:2], host != last))
            is_compared = len(hosts) == 1 or listed in cls._compared
            if not is_compared:
                # Each host reports its timeline first, so that an old primary cannot win the race.
                is_compared = all(await asyncio.gather(*(cls._probe(host, conninfo) for host in hosts)))
            connection = await _race([partial(cls._connect_host, host, conninfo, options) for host in hosts])
        except psycopg.OperationalError as error:
            Session.last_failure = first_line(error)
            raise
        finally:
            slow.cancel()
        Session.last_failure = None
        if is_compared or (loop, listed) in cls._followed:  # `follow_promotions` keeps trying the silent hosts.
            cls._compared.add(listed)
        return connection

    @classmethod
    async def _probe(cls, host: Endpoint, conninfo: str) -> bool:
        """Learn the timeline at each address of a host. Return False if the lookup fails or an address is silent."""

        async def ask(endpoint: Endpoint) -> None:
            with suppress(psycopg.Error):  # The race reports failures.
                async with cls._opened(endpoint, conninfo) as connection:
                    await connection._set_up(conninfo)  # noqa: SLF001 - the same class

        try:
            endpoints = await _resolve(host)
            async with asyncio.timeout(COMPARE_HOSTS_S):
                await asyncio.gather(*map(ask, endpoints))
        except (psycopg.Error, OSError):  # A timeout is an OSError.
            return False
        return True

    @classmethod
    async def follow_promotions(cls, conninfo: str) -> None:
        """Watch each address that no session uses, until cancelled. An old primary may keep answering.

        Of all callers with the same hosts and event loop, only one works at a time.
        """
        _, hosts = key = asyncio.get_running_loop(), frozenset(_hosts(conninfo))
        while key in cls._followed:  # noqa: ASYNC110 - the other caller ends only when its pool closes
            await asyncio.sleep(COMPARE_EVERY_S)
        cls._followed.add(key)
        watchers: dict[Endpoint, asyncio.Task[None]] = {}
        try:
            while True:
                await asyncio.sleep(COMPARE_EVERY_S)
                lookups = (_resolve(host, max_stale_s=math.inf) for host in hosts)
                found = await asyncio.gather(*lookups, return_exceptions=True)
                endpoints = {endpoint for each in found if isinstance(each, list) for endpoint in each}
                used = {each._endpoint for each in cls._open_sessions() if each._cluster[0] == hosts}  # noqa: SLF001
                unused = endpoints - used if len(endpoints | used) > 1 else set[Endpoint]()
                for endpoint in watchers.keys() - unused:
                    watchers.pop(endpoint).cancel()
                for endpoint in unused - watchers.keys():
                    watchers[endpoint] = asyncio.create_task(cls._watch(endpoint, conninfo))
        finally:
            cls._followed.remove(key)
            for watcher in watchers.values():
                watcher.cancel()
            await asyncio.gather(*watchers.values(), return_exceptions=True)

    @classmethod
    async def _watch(cls, endpoint: Endpoint, conninfo: str) -> None:
        """Keep asking a server for its timeline. The connection stays open, because a server may log each login."""
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - always called in a task
        while not task.cancelling():  # Connecting can lose a cancellation before Python 3.12.
            with suppress(psycopg.Error, OSError):
                async with cls._opened(endpoint, conninfo) as connection:
                    while not (connection.closed or task.cancelling()):
                        with suppress(psycopg.OperationalError):  # A standby is refused until its promotion.
                            await connection._set_up(conninfo)  # noqa: SLF001 - the same class
                        await asyncio.sleep(COMPARE_EVERY_S)
            await asyncio.sleep(0 if task.cancelling() else RETRY_WATCH_S)

    @classmethod
    @asynccontextmanager
    async def _opened(cls, endpoint: Endpoint, conninfo: str) -> AsyncGenerator[Self]:
        """Open a connection that does no work, and does not change which host is tried first."""
        connection = await super().connect(_conninfo_of(endpoint, conninfo), autocommit=True)
        try:
            yield connection
        finally:
            await connection.close()

    @classmethod
    def _open_sessions(cls) -> list["Session"]:
        sessions = cls._by_loop.get(asyncio.get_running_loop(), ())
        return [each for each in sessions if not (each.closed or is_discarded(each))]

    async def _set_up(self, conninfo: str) -> None:
        """Apply the settings, and discard the sessions of earlier primaries.

        Such sessions would commit writes that the new primary lacks, or wait for a frozen server until their deadline.
        Raises psycopg.OperationalError if this server is silent, has the wrong role or is itself an earlier primary.
        """
        host, port = self.info.host, self.info.port
        try:
            cursor = await within_deadline(self, self.execute(SET_UP, prepare=False), SET_UP_TIMEOUT_S)
        except Unavailable:
            raise psycopg.OperationalError(
                f"{host} accepted the login, but ran no statement within {SET_UP_TIMEOUT_S:g} s: "
                "check its load, and whether a pooler has free server connections"
            ) from None
        [row] = await cursor.fetchall()
        require_target(conninfo, self.info, row)
        pid, system, timeline, *_ = row
        # A pooler reports a made-up backend pid, because the real one changes.
        if pid != self.info.backend_pid:
            self.prepare_threshold = None
        if timeline is None:
            return
        self._cluster, self._timeline = (frozenset(_hosts(conninfo)), system), int(timeline, 16)
        if self.is_superseded:
            advice = "stop it, or restart postseal if you went back to it on purpose"
            raise psycopg.OperationalError(f"the primary at {host} was superseded by a promotion: {advice}")
        self._newest_timelines[self._cluster] = self._timeline
        if superseded := [each for each in self._open_sessions() if each.is_superseded]:
            for each in superseded:
                discard(each)
            _log.warning("database_promoted", host=host, port=port, timeline=self._timeline, advice=PROMOTED_ADVICE)

    @classmethod
    async def _connect_host(cls, host: Endpoint, conninfo: str, options: dict[str, Any]) -> Self:
        """Race the addresses of one host. The name is resolved each time, because a failover may change the DNS."""
        endpoints = sorted(await _resolve(host), key=lambda endpoint: endpoint != cls._last_endpoint)
        return await _race([partial(cls._connect_endpoint, endpoint, conninfo, options) for endpoint in endpoints])

    @classmethod
    async def _connect_endpoint(cls, endpoint: Endpoint, conninfo: str, options: dict[str, Any]) -> Self:
        connection = await super().connect(_conninfo_of(endpoint, conninfo), **options)
        try:
            arrays.register(connection)
            await connection._set_up(conninfo)  # noqa: SLF001 - the same class
        except BaseException:
            await connection.close()
            raise
        cls._last_endpoint = connection._endpoint = endpoint  # noqa: SLF001 - the same class
        cls._by_loop.setdefault(asyncio.get_running_loop(), WeakSet()).add(connection)
        return connection

    @classmethod
    async def locate(cls, conninfo: str) -> str:
        """Narrow a connection string to one server. Check it with `require_target`. Raises psycopg.OperationalError."""
        hosts = _hosts(conninfo)
        if len(hosts) == 1 and len(endpoints := await _resolve(hosts[0])) == 1:
            return _conninfo_of(endpoints[0], conninfo)
        connection = await cls.connect(conninfo)
        await connection.close()
        return _conninfo_of(connection._endpoint, conninfo)  # noqa: SLF001 - the same class

    @asynccontextmanager
    async def pipeline(self) -> AsyncGenerator[psycopg.AsyncPipeline]:
        """Open a pipeline whose last message is Sync.

        psycopg normally sends a Flush after it, which stops the timer of `idle_in_transaction_session_timeout`. A
        client that froze at that point would keep its locks.
        """
        try:
            async with super().pipeline() as pipeline:
                setattr(pipeline, "_exit_gen", partial(_end_by_sync, pipeline))  # noqa: B010 - private API, tested
                yield pipeline
        except psycopg.DatabaseError as error:
            # libpq's own errors, such as a lost connection, have no SQLSTATE, so psycopg does not classify them.
            if type(error) is psycopg.DatabaseError and error.sqlstate is None:
                raise psycopg.OperationalError(first_line(error)) from error
            raise


def _end_by_sync(pipeline: Any) -> Any:
    try:
        pipeline._enqueue_sync()  # noqa: SLF001 - as above
        yield from pipeline._communicate_gen()  # noqa: SLF001
    finally:
        yield from pipeline._fetch_gen(flush=False)  # noqa: SLF001


def first_line(error: BaseException) -> str:
    """Return libpq's message without its hints and the addresses it tried. It never contains a password."""
    return str(error).partition("\n")[0] or type(error).__name__


def has_ended(connection: Connection) -> bool:
    """Whether the server has closed an idle connection. Any readable data counts as its termination message."""
    if connection.closed:
        return True
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    return bool(poll.poll(0))


async def _race(attempts: Sequence[Callable[[], Awaitable[S]]]) -> S:
    """Return the first connection made. Each attempt starts when the previous one fails or has taken NEXT_HOST_S.

    Failed attempts are repeated while any host stays silent, because a standby may be promoted meanwhile.
    """
    if len(attempts) == 1:
        return await attempts[0]()
    winner, failures = asyncio.Future[S](), [asyncio.Future[str]() for _ in attempts]
    tasks: list[asyncio.Task[None]] = []
    try:
        for attempt, failure in zip(attempts, failures, strict=True):
            tasks.append(asyncio.create_task(_keep_trying(attempt, winner, failure)))
            await asyncio.wait([winner, failure], timeout=NEXT_HOST_S, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.wait([winner, asyncio.gather(*failures)], return_when=asyncio.FIRST_COMPLETED)
        if not winner.done():
            raise psycopg.OperationalError("; ".join(failure.result() for failure in failures))
        return winner.result()
    finally:
        winner.cancel()  # This also ends a task whose cancellation gets lost, as it can before Python 3.12.
        for task in tasks:
            task.cancel()


async def _keep_trying(
    attempt: Callable[[], Awaitable[S]], winner: asyncio.Future[S], first_failure: asyncio.Future[str]
) -> None:
    while not winner.done():
        try:
            connection = await attempt()
        except Exception as error:  # noqa: BLE001 - `_race` reports it
            if not first_failure.done():
                first_failure.set_result(first_line(error))
            await asyncio.sleep(RETRY_HOST_S)
        else:
            if winner.done():
                await connection.close()
            else:
                winner.set_result(connection)


def _conninfo_of(endpoint: Endpoint, conninfo: str) -> str:
    chosen = {name: value for name, value in zip(("host", "port", "hostaddr"), endpoint, strict=True) if value}
    if chosen and _target_of(conninfo) in TARGETS:  # Without an endpoint, libpq must choose among a service's hosts.
        chosen["target_session_attrs"] = "any"
    defaults = {name: value for name, value in OWNER_TIMEOUTS.items() if name not in conninfo_to_dict(conninfo)}
    return make_conninfo(conninfo, **chosen, **defaults)


def _target_of(conninfo: str) -> str:
    return str(conninfo_to_dict(conninfo).get("target_session_attrs", "any"))


def _hosts(conninfo: str) -> list[Endpoint]:
    """List the servers named in the connection string or the environment."""
    parameters = conninfo_to_dict(conninfo)
    hosts, ports, addresses = (
        str(parameters.get(name) or os.environ.get(variable, "")).split(",")
        for name, variable in (("host", "PGHOST"), ("port", "PGPORT"), ("hostaddr", "PGHOSTADDR"))
    )
    count = max(len(hosts), len(addresses))
    has_service = parameters.get("service") or "PGSERVICE" in os.environ
    if has_service or any(len(each) not in {1, count} for each in (hosts, ports, addresses)):
        return [("", "", "")]  # libpq reads the service file, or says what is wrong
    hosts, ports, addresses = (each * count if len(each) == 1 else each for each in (hosts, ports, addresses))
    if count > 1:  # An empty port would leave the whole list in force, which is ",," for postgresql://a,b,c.
        ports = [port or DEFAULT_PORT for port in ports]
    return list(zip(hosts, ports, addresses, strict=True))


async def _resolve(endpoint: Endpoint, *, max_stale_s: float = 0.0) -> list[Endpoint]:
    """Return an endpoint for each IP address of a host. Raises psycopg.OperationalError.

    Do not use stale addresses for work: they may lead to a former primary, whose commits would be lost.
    """
    host, port, address = endpoint
    if address or not host or host.startswith(("/", "@")):
        return [endpoint]
    try:
        return [(host, port, address) for address in await names.resolve(host, max_stale_s=max_stale_s)]
    except OSError as error:
        raise psycopg.OperationalError(f"failed to resolve host {host!r}: {error}") from None
