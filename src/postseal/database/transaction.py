"""Transactions with a confirmed commit (protocol section 5).

A commit is confirmed only if its command tag is COMMIT, no warning came with it, and it met its deadline. Each check is
needed: COMMIT in a failed transaction succeeds with the tag ROLLBACK, a cancelled wait for a synchronous standby
returns COMMIT with a warning, and a frozen server never responds. In these cases the connection is closed and the
caller gets Unavailable.
"""

import asyncio
import select
import socket
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Any, Final, LiteralString, Self
from weakref import WeakSet

import psycopg
import structlog
from psycopg.pq import TransactionStatus
from structlog.typing import FilteringBoundLogger

from postseal.database.exchange import Call, Connection, Result, Statement, exchange
from postseal.errors import TenantFenced, Unavailable
from postseal.tasks import FROZEN, FROZEN_ADVICE, FROZEN_S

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
SLOW_COMMIT_S = 10.0
SLOW_COMMIT_ADVICE = (
    "The commit is still waiting, probably for a synchronous standby. Start the standby, and the command continues. "
    "If you interrupt the command, the commit may still take effect."
)
END_IT = (
    "End a session with pg_terminate_backend. Let the transaction manager end a prepared transaction. "
    "Without a transaction manager, use ROLLBACK PREPARED. Then try again."
)
"""The advice for an open transaction that blocks a command."""
CANCEL_GRACE_S = 0.5
"""How long work may continue after its caller was cancelled. Interrupting it means closing its connection."""
INTERRUPT_WAIT_S = 1.0
"""How long to wait for a task to notice that its socket was shut down."""
INTERRUPT_STEPS = 50
"""INTERRUPT_WAIT_S is split into this many short waits, so that a stall of the process uses up only one of them."""

# A standby refuses READ WRITE before any work is done, so the pool can repeat the work on the primary.
BEGIN: LiteralString = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE"
# Another client of a pooler may have left temporary tables or types, which come first unless the path lists pg_temp.
SEARCH_PATH: LiteralString = "postseal, pg_temp"
# This is a statement of its own, because PostgreSQL resolves a statement's names before it runs any `set_config`.
SET_SEARCH_PATH: LiteralString = f"SET LOCAL search_path = {SEARCH_PATH}"
# An application may create functions, operators and types in `public`. With the default search path, almost any
# statement could resolve a name to one of them, and run the application's code with our privileges (CVE-2018-1058).
CATALOG_PATH: LiteralString = "pg_catalog, pg_temp"
SET_CATALOG_PATH: LiteralString = f"SELECT pg_catalog.set_config('search_path', '{CATALOG_PATH}', true)"
"""Unlike SET LOCAL, this causes no warning in an exchange without BEGIN."""
# With `row_security` off, row-level security causes an error. Otherwise a hidden row, such as a legal hold, would look
# absent. The policies of `intents` need the setting on. A role that reads `intents` therefore gets it on, unless
# row-level security restricts the role on another table. Unlike pg_class, pg_depend has an index on the schema.
ROW_SECURITY: LiteralString = """
CASE WHEN has_any_column_privilege(to_regclass('postseal.intents'), 'SELECT') THEN NOT EXISTS (
    SELECT FROM pg_depend
    WHERE refclassid = 'pg_namespace'::regclass AND refobjid = to_regnamespace('postseal') AND CASE
        WHEN row_security_active(objid)
        THEN objid <> to_regclass('postseal.intents') AND has_any_column_privilege(objid, 'SELECT')
    END
) ELSE false END::text
"""
# Lets PostgreSQL detect a vanished client and release its locks. tcp_user_timeout applies while the server sends, and
# the keepalives while it waits. A client that freezes while the server sends is detected within 13 s, because the
# interval between probes doubles. These settings have no effect on a Unix socket.
# client_connection_check_interval ends the statement of a client that has disconnected. Otherwise such statements would
# pile up outside the pool's limit. A server on Windows refuses that setting.
# The remaining settings change the meaning of SQL or the format of values. The server, the database, the role or a PG*
# variable may have set them differently.
SET_SESSION: LiteralString = """
       set_config('tcp_keepalives_idle', '4', {local}), set_config('tcp_keepalives_interval', '2', {local}),
       set_config('tcp_keepalives_count', '3', {local}), set_config('tcp_user_timeout', '6000', {local}),
       CASE WHEN version() ~ 'linux|darwin|bsd' THEN set_config('client_connection_check_interval', '100', {local}) END,
       set_config('DateStyle', 'ISO', {local}), set_config('IntervalStyle', 'postgres', {local}),
       set_config('TimeZone', 'UTC', {local}), set_config('bytea_output', 'hex', {local}),
       set_config('extra_float_digits', '1', {local}), set_config('quote_all_identifiers', 'off', {local}),
       set_config('standard_conforming_strings', 'on', {local}), set_config('array_nulls', 'on', {local}),
       set_config('transform_null_equals', 'off', {local}), set_config('exit_on_error', 'off', {local})
"""
REPEAT_SESSION: LiteralString = ", " + SET_SESSION.format(local="true")
"""A pooler may run each transaction in another session, which lacks the settings of `session.SET_UP`."""
LIMIT_IDLE_TIME: LiteralString = f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_IN_TRANSACTION_TIMEOUT}'"
"""Makes the server end the transaction of a frozen client. SET_BOUNDS includes this limit."""

# The settings are local to the transaction, so they also work behind PgBouncer in transaction mode. Each transaction
# resets `synchronous_commit`, which another client of a pooler may have lowered. If it is then `off` or `local`, the
# transaction turns it on, because a session keeps the value from its login even after an operator has corrected it.
# A higher `client_min_messages` would hide the warning of an unconfirmed commit.
SET_BOUNDS: LiteralString = f"""
SELECT set_config('client_min_messages', 'warning', true),
       set_config('row_security', {ROW_SECURITY}, true), set_config('lock_timeout', '{LOCK_TIMEOUT}', true),
       set_config('statement_timeout', '{STATEMENT_TIMEOUT}', true),
       set_config('idle_in_transaction_session_timeout', '{IDLE_IN_TRANSACTION_TIMEOUT}', true),
       CASE WHEN set_config('synchronous_commit', NULL, true) IN ('off', 'local')
            THEN set_config('synchronous_commit', 'on', true) END,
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

The planner treats costs within 1% as equal. With the default costs, the right index loses once it is one level taller
than another index, through which the planner then reads a whole stream. These costs keep three levels within the 1%.
"""
PLAN_EACH_TIME: LiteralString = "set_config('plan_cache_mode', 'force_custom_plan', true)"
"""Turns off cached plans. A plan that was cached while a table was empty may scan that table for each row."""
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
        # Do not use `severity`: it is translated into the server's language.
        if diagnostic.severity_nonlocalized not in ("DEBUG", "LOG", "INFO", "NOTICE"):
            self._warned = True

    def require_commit(self, tag: str | None) -> None:
        """Raise Unavailable unless the command tag is COMMIT, no warning was seen, and the server is still in use."""
        if tag != "COMMIT":
            raise Unavailable(f"the commit was answered with {tag}: see PostgreSQL's log")
        if self._warned:
            raise Unavailable("the commit came back with a warning, which is in PostgreSQL's log")
        if is_discarded(self._connection):  # The response was already buffered when a later primary was found.
            raise Unavailable("the connection was given up during the commit: check the database and the network")


def begin_with(bounds: LiteralString) -> tuple[Call, Call, Call]:
    """Return the calls that begin a transaction. `bounds` is SET_BOUNDS or a variant of it."""
    return Statement(BEGIN)(), Statement(SET_SEARCH_PATH)(), Statement(bounds, if_unprepared=REPEAT_SESSION)()


BEGIN_WITH_INDEX_PLANS: Final = begin_with(SET_BOUNDS_AND_PLANS)
"""Begins a transaction with timeouts and with plans that use indexes."""
COMMIT: Final = Statement("COMMIT")()
_BEGIN_WITH_DEFAULT_PLANS: Final = begin_with(SET_BOUNDS)
ROLLBACK: Final = Statement("ROLLBACK")()
_FIND_WRITES: Final = Statement("SELECT true WHERE pg_current_xact_id_if_assigned() IS NOT NULL")()
# A fence needs no lock: after setting it, `postseal tenant move` waits for the transactions that began earlier.
_READ_FENCE: Final = Statement("SELECT true FROM fences WHERE tenant = %(tenant)s::text")
_REQUIRE_ACTIVE: Final = Statement("SELECT require_active(%(tenant)s::text)")


_abandoned: WeakSet[asyncio.Task[Any]] = WeakSet()
"""The tasks of `within_deadline` whose callers were cancelled."""


class NotBegun(psycopg.OperationalError):
    """The connection became unusable before the transaction changed anything. Run it again on another connection."""


class NotPrimary(NotBegun):
    """The connection leads to a standby, through a pooler or because of `target_session_attrs`."""

    def __init__(self) -> None:
        super().__init__("the server is a standby, but `database_url` must lead to the primary")


@asynccontextmanager
async def first_round_trip(connection: Connection) -> AsyncGenerator[None]:
    """Wrap a transaction's first round trip, which must not write. Raises NotBegun if the primary is lost."""
    try:
        yield
    except psycopg.Error as error:
        if _is_from_standby(error):
            await abort(connection)
            raise NotPrimary from None
        if isinstance(error, psycopg.OperationalError) and connection.closed:
            await abort(connection)
            raise NotBegun(str(error)) from None
        raise


def _is_from_standby(error: BaseException) -> bool:
    """Whether BEGIN READ WRITE was refused. A pooler keeps a connection open while its server becomes a standby."""
    # Check the source function, because other errors have the same SQLSTATE and the message may be translated.
    is_unsupported = isinstance(error, psycopg.errors.FeatureNotSupported)
    return is_unsupported and error.diag.source_function == "call_bool_check_hook"


async def read_catalog(connection: Connection, query: LiteralString) -> tuple[Any, ...]:
    """Return the one row of a query outside a transaction, where a pooler's session has the default search path."""
    cursor = await connection.execute(f"{SET_CATALOG_PATH}; {query}", prepare=False)  # One message is one transaction.
    cursor.nextset()
    [row] = await cursor.fetchall()
    return row


# Whether a commit has waited for a synchronous standby for over a second. A role sees the wait events only of its own
# sessions. A session keeps waiting after its client has given up.
WAITS_FOR_STANDBY: LiteralString = """
SELECT EXISTS (
    SELECT FROM pg_stat_activity
    WHERE wait_event = 'SyncRep' AND query_start < clock_timestamp() - interval '1 second'
)
"""
NO_STANDBY = "Commits are waiting for a synchronous standby. Check pg_stat_replication and synchronous_standby_names"
HAS_STANDBY: LiteralString = "SELECT current_setting('synchronous_standby_names') <> ''"
WRITE_AHEAD: LiteralString = "SELECT pg_logical_emit_message(true, 'postseal', '')"
"""Writes to the WAL without changing a row. Only a transaction that has written waits for the disk and the standby."""

_writable: WeakSet[Connection] = WeakSet()
_replicated: WeakSet[Connection] = WeakSet()


async def may_write(connection: Connection) -> bool:
    """False for a new connection while earlier commits of its role wait for a synchronous standby.

    Otherwise each commit that times out would leave one more waiting session, until the server has no connection left.
    Ending those sessions is not safe: their commits would become visible, and be acknowledged as duplicates.
    """
    if connection not in _writable:
        async with first_round_trip(connection):
            if await read_catalog(connection, WAITS_FOR_STANDBY) == (True,):
                return False
        _writable.add(connection)
    return True


async def require_replicated(connection: Connection) -> None:
    """On a new connection, wait until the synchronous standby has all earlier commits. Raises Unavailable.

    After a server restart, commits that were still waiting for the standby are visible. A repeated request would find
    its first attempt and be acknowledged without writing or waiting. A failover could then lose that first attempt.
    """
    if connection in _replicated:
        return
    async with first_round_trip(connection):
        if await read_catalog(connection, HAS_STANDBY) == (True,):
            if not await may_write(connection):
                raise Unavailable(NO_STANDBY)
            await in_one_exchange(connection, [Statement(WRITE_AHEAD)()])
    _replicated.add(connection)


@contextmanager
def reporting_slow_commit() -> Generator[None]:
    """Log if the block takes long. There is no deadline, because a standby may need long for a large transaction."""
    timer = threading.Timer(SLOW_COMMIT_S, lambda: _log.error("commit_waiting", advice=SLOW_COMMIT_ADVICE))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


async def in_transaction[T](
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
            async with first_round_trip(connection):
                *_, last = await exchange(connection, [*_BEGIN_WITH_DEFAULT_PLANS, *fence])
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


async def in_one_exchange(
    connection: Connection, calls: Sequence[Call], tenant: str | None = None, *, is_repeatable: bool = False
) -> list[Result]:
    """Like `in_transaction`, but run `calls` in a single round trip. Any exception closes the connection.

    With `is_repeatable`, a lost connection raises NotBegun, so that the pool repeats the calls on another one.
    """
    begin = [*BEGIN_WITH_INDEX_PLANS, _REQUIRE_ACTIVE(tenant=tenant.encode())] if tenant else BEGIN_WITH_INDEX_PLANS
    with CommitWitness(connection) as witness:
        try:
            async with first_round_trip(connection) if is_repeatable else nullcontext():
                *results, committed = await exchange(connection, [*begin, *calls, COMMIT])
            witness.require_commit(committed.tag)
        except BaseException as error:
            await abort(connection)
            if isinstance(error, psycopg.errors.ObjectInUse):
                raise TenantFenced from None
            if _is_from_standby(error):
                raise NotPrimary from None
            raise
    return results[len(begin) :]


async def read_rows(connection: Connection, *calls: Call, tenant: str | None = None) -> list[tuple[Any, ...]]:
    """Run calls that change nothing as a whole transaction, and return the last call's rows.

    Use this for polling, through `Database.exchange`. Inside `Database.transact`, it would end that transaction.
    """
    return (await in_one_exchange(connection, calls, tenant, is_repeatable=True))[-1].rows


async def _roll_back(connection: Connection, error: BaseException) -> None:
    """Roll back after an application error. Close the connection after a database error.

    The rollback bypasses psycopg, which would forget its prepared statements but leave them on the server.
    """
    is_usable = connection.info.transaction_status is TransactionStatus.INTRANS and not isinstance(error, psycopg.Error)
    try:
        if is_usable and not is_discarded(connection):
            await exchange(connection, [ROLLBACK])
            return
    except psycopg.Error, OSError:
        pass  # the first error is the one to report
    await abort(connection)


async def abort(connection: Connection) -> None:
    """Close a connection without waiting for the server, which then releases its locks."""
    discard(connection)
    await connection.close()


async def within_deadline[T](connection: Connection, work: Coroutine[Any, Any, T], deadline_s: float) -> T:
    """Await `work`, which uses `connection`. Raises Unavailable after `deadline_s` seconds.

    After a cancellation, `work` has CANCEL_GRACE_S to end, and `in_transaction` rolls back unless it has sent COMMIT.
    The end of that time, a second cancellation or the deadline shuts the socket down. No cancel request is sent,
    because a cancelled COMMIT may still take effect.
    """
    task, clock = asyncio.ensure_future(work), asyncio.get_running_loop().time
    ends_s, frozen_s = clock() + deadline_s, 0.0
    try:
        # Short waits also reveal a freeze of this process that ends before the deadline.
        while not task.done() and (now_s := clock()) < ends_s:
            await asyncio.wait({task}, timeout=(wait_s := min(ends_s - now_s, FROZEN_S)))
            frozen_s += clock() - now_s - wait_s
    except asyncio.CancelledError:
        _abandoned.add(task)
        try:
            await asyncio.wait({task}, timeout=CANCEL_GRACE_S)
        finally:
            await _interrupt(connection, task)
        raise
    if not task.done():
        problem = f"the database did not answer within {deadline_s:g} s"
        advice = "check its load, the network and any synchronous standby"
        if frozen_s > max(FROZEN_S, deadline_s / 2):
            problem, advice = f"a database call timed out because {FROZEN}", FROZEN_ADVICE
        await _interrupt(connection, task)
        raise Unavailable(f"{problem}: {advice}")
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
    borrowed = socket.socket(fileno=connection.fileno())  # No dup(), which fails when descriptors run out.
    with suppress(OSError):  # The server may have closed the connection already.
        borrowed.shutdown(socket.SHUT_RDWR)
    borrowed.detach()


def has_ended(connection: Connection) -> bool:
    """Whether the server has closed an idle connection. Any readable data counts as its termination message."""
    if connection.closed:
        return True
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    return bool(poll.poll(0))


async def execute_indexed(
    connection: Connection, statement: LiteralString, parameters: dict[str, Any]
) -> psycopg.AsyncCursor:
    """Run a statement with the planner settings that keep it on its indexes. They last until the transaction ends."""
    await connection.execute(f"SELECT {SET_PLANS}")
    return await connection.execute(statement, parameters)
