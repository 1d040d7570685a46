"""Transactions whose result is certain, or is said not to be (protocol section 5, "When a commit counts").

A commit counts only if its command tag is exactly COMMIT, no notice of WARNING or above came with it, and it answered
before its deadline. A `commit()` in a failed transaction returns normally with the tag ROLLBACK; a cancelled wait for
a synchronous standby returns COMMIT with a warning; a frozen server returns nothing for as long as it likes. In each
of these the result is not known, the connection is thrown away, and the caller is told `Unavailable`.
"""

import asyncio
import os
import select
import socket
from asyncio.staggered import staggered_race
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, ClassVar, Final, LiteralString, Self, TypeAlias, TypeVar
from weakref import WeakSet

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.pq import TransactionStatus
from psycopg.rows import TupleRow

from postseal.database import arrays
from postseal.database.exchange import Answer, Call, Connection, Statement, exchange
from postseal.errors import Unavailable

T = TypeVar("T")

LOCK_TIMEOUT: LiteralString = "2s"
"""A stream's lock is held for one group commit, a few milliseconds; two seconds of waiting mean trouble."""
STATEMENT_TIMEOUT: LiteralString = "5s"
IDLE_IN_TRANSACTION_TIMEOUT: LiteralString = "10s"
"""Frees the locks of a process that froze in the middle of a transaction."""
TRANSACTION_TIMEOUT: LiteralString = "12s"
"""Releases the locks of a process that froze while it sent or received. PostgreSQL has it from version 17 on."""
DATABASE_DEADLINE_S = 10.0
"""How long one exchange with the database may take before its connection is thrown away. Longer than the server's own
timeouts, which give the better error; it is there for a server that answers nothing at all."""
CUT_S = 1.0
"""How long an exchange may take to notice that its connection was cut."""

BEGIN: LiteralString = "BEGIN ISOLATION LEVEL READ COMMITTED READ WRITE"
# All of it ends with the transaction, so that it holds behind PgBouncer in transaction mode too.
SET_BOUNDS: LiteralString = f"""
SELECT set_config('search_path', 'postseal', true),
       set_config('lock_timeout', '{LOCK_TIMEOUT}', true),
       set_config('statement_timeout', '{STATEMENT_TIMEOUT}', true),
       set_config('idle_in_transaction_session_timeout', '{IDLE_IN_TRANSACTION_TIMEOUT}', true),
       CASE WHEN current_setting('server_version_num')::int >= 170000
            THEN set_config('transaction_timeout', '{TRANSACTION_TIMEOUT}', true) END
"""

SET_PLANS: LiteralString = """
       set_config('plan_cache_mode', 'force_generic_plan', true),
       set_config('enable_hashjoin', 'off', true), set_config('enable_mergejoin', 'off', true),
       set_config('enable_seqscan', 'off', true), set_config('enable_bitmapscan', 'off', true),
       set_config('jit', 'off', true)
"""
# One statement and not two: a group of one envelope pays for each of them alone.
SET_BOUNDS_AND_PLANS: LiteralString = f"{SET_BOUNDS}, {SET_PLANS}"


class CommitWitness:
    """Watches one connection for notices of WARNING or above, which make a COMMIT uncertain."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._warned = False

    def __enter__(self) -> Self:
        self._connection.add_notice_handler(self._notice)
        return self

    def __exit__(self, *error: object) -> None:
        self._connection.remove_notice_handler(self._notice)

    def _notice(self, diagnostic: psycopg.errors.Diagnostic) -> None:
        # The severity that is never translated: a German server says WARNUNG.
        if diagnostic.severity_nonlocalized not in ("DEBUG", "LOG", "INFO", "NOTICE"):
            self._warned = True

    def require_commit(self, tag: str | None) -> None:
        """Raise Unavailable unless the COMMIT that was answered with `tag` is certain."""
        if tag != "COMMIT":
            raise Unavailable(f"the commit was answered with {tag}")
        if self._warned:
            raise Unavailable("the commit came back with a warning")


BEGINNING: Final = (Statement(BEGIN)(), Statement(SET_BOUNDS_AND_PLANS)())
"""How a transaction of exchanges begins: with time limits, and with plans by index."""
COMMIT: Final = Statement("COMMIT")()
_ANY_BEGINNING: Final = (Statement(BEGIN)(), Statement(SET_BOUNDS)())
_ROLLBACK: Final = Statement("ROLLBACK")()


class NotBegun(psycopg.OperationalError):
    """The connection was lost before the transaction changed anything. Run it again on another connection."""


@asynccontextmanager
async def beginning(connection: Connection) -> AsyncGenerator[None]:
    """The first exchange of a transaction, which changes nothing: raise NotBegun if it finds the connection lost."""
    try:
        yield
    except psycopg.OperationalError as error:
        if connection.closed:
            raise NotBegun(str(error)) from None
        raise


async def in_transaction(connection: Connection, work: Callable[[Connection], Awaitable[T]]) -> T:
    """Run `work` in a transaction and return its result once the commit is certain.

    An exception of `work` leaves after a rollback. A database error also closes the connection: psycopg's record of
    prepared statements is wrong after a pipeline failed, and the next user of the connection would suffer for it.
    After NotBegun nothing was done. After psycopg's other OperationalErrors (the connection was lost) and Unavailable
    (the commit is not certain) the outcome is unknown.
    """
    with CommitWitness(connection) as witness:
        try:
            async with beginning(connection):
                await exchange(connection, _ANY_BEGINNING)
            result = await work(connection)
            [committed] = await exchange(connection, [COMMIT])
            witness.require_commit(committed.tag)
        except BaseException as error:
            await _end_failed(connection, error)
            raise
    return result


async def in_one_exchange(connection: Connection, calls: Sequence[Call]) -> list[Answer]:
    """Run `calls` as one transaction in one round trip; return their answers once the commit is certain.

    It raises what `in_transaction` raises. After any exception the connection is closed.
    """
    with CommitWitness(connection) as witness:
        try:
            _, _, *answers, committed = await exchange(connection, [*BEGINNING, *calls, COMMIT])
            witness.require_commit(committed.tag)
        except BaseException:
            await throw_away(connection)
            raise
    return answers


async def _end_failed(connection: Connection, error: BaseException) -> None:
    """Roll back where the database did what it was told and our own code raised `error`; else close the connection.

    The rollback does not go through psycopg, which would forget its prepared statements and leave them on the server.
    """
    is_sound = connection.info.transaction_status is TransactionStatus.INTRANS and not isinstance(error, psycopg.Error)
    try:
        if is_sound and not is_discarded(connection):
            await exchange(connection, [_ROLLBACK])
            return
    except (psycopg.Error, OSError):
        pass  # the first error is the one to report
    await throw_away(connection)


async def throw_away(connection: Connection) -> None:
    """Close a connection without waiting for the server, which then releases its locks."""
    discard(connection)
    await connection.close()


async def within_deadline(connection: Connection, exchange: Coroutine[Any, Any, T], deadline_s: float) -> T:
    """The result of `exchange` on `connection`, or Unavailable once `deadline_s` is over.

    On expiry, and when the caller itself is cancelled, the connection is cut under the exchange. Nothing is sent to
    cancel it, because a cancelled COMMIT may have happened all the same.
    """
    task = asyncio.ensure_future(exchange)
    try:
        done, _ = await asyncio.wait({task}, timeout=deadline_s)
    except asyncio.CancelledError:
        await _cut(connection, task)
        raise
    if not done:
        await _cut(connection, task)
        raise Unavailable(f"the database did not answer within {deadline_s:g} s")
    return task.result()


async def _cut(connection: Connection, task: asyncio.Task[Any]) -> None:
    task.add_done_callback(_drop)
    if not task.done():  # else the connection is good, and goes back to its pool
        discard(connection)
        await asyncio.wait({task}, timeout=CUT_S)


def _drop(task: asyncio.Task[Any]) -> None:
    if not task.cancelled():
        task.exception()  # the OperationalError of the cut itself, which says nothing new


_discarded: WeakSet[Connection] = WeakSet()


def is_discarded(connection: Connection) -> bool:
    """Whether it was cut. psycopg does not see that before the connection is used again."""
    return connection in _discarded


def discard(connection: Connection) -> None:
    """Cut a connection at once, without a word to the server; whoever waits on it gets an OperationalError.

    The socket is shut down and not closed: its number stays taken until psycopg itself lets go of it.
    """
    if connection.closed:
        return
    _discarded.add(connection)
    with socket.socket(fileno=os.dup(connection.fileno())) as wire:
        try:
            wire.shutdown(socket.SHUT_RDWR)
        except OSError:
            return  # the server had closed it already


# One connection to the primary, as every part of the service uses it.
#
# * The hosts of the database URL are tried at the same time, so that one that does not answer delays nobody.
# * Behind a connection pooler such as PgBouncer nothing is kept in the session, because it may belong to another client
#   in the next transaction.
# * PostgreSQL notices within seconds that this machine has vanished, and releases the locks.


S = TypeVar("S", bound="Session")

Way: TypeAlias = tuple[str, str, str]
"""Host, port and address of a server; an empty one is left to libpq."""

NEXT_HOST_S = 0.3
"""How long one host may take before the next one is tried as well."""

# PostgreSQL ignores these on a Unix socket. tcp_user_timeout is for a client that vanishes while the server sends, the
# others for one that vanishes while the server waits for it. A client that is frozen while the server sends is noticed
# at the next probe behind that time, and the pauses between probes double: within 13 s.
SET_UP: LiteralString = """
SELECT pg_backend_pid(),
       set_config('tcp_keepalives_idle', '4', false), set_config('tcp_keepalives_interval', '2', false),
       set_config('tcp_keepalives_count', '3', false), set_config('tcp_user_timeout', '6000', false)
"""


class Session(psycopg.AsyncConnection[TupleRow]):
    """A psycopg connection. `prepare_threshold` is None where a pooler stands between us and the server."""

    _last_way: ClassVar[Way] = ("", "", "")
    """The one that worked last in this process."""
    last_failure: ClassVar[str | None] = None
    """libpq's message if the latest attempt to connect failed. The pool's time-out does not include it."""

    @classmethod
    async def connect(cls, conninfo: str = "", **options: Any) -> Self:
        """Connect to the first host that accepts; among several, begin with the one that worked last.

        Raises psycopg.OperationalError.
        """
        hosts = sorted(_hosts(conninfo), key=lambda way: way[:2] != cls._last_way[:2])
        try:
            connection = await _race([partial(cls._connect_to, host, conninfo, options) for host in hosts])
        except psycopg.OperationalError as error:
            Session.last_failure = str(error).partition("\n")[0]
            raise
        Session.last_failure = None
        try:
            arrays.register(connection)
            row = await (await connection.execute(SET_UP, prepare=False)).fetchone()
        except BaseException:
            await connection.close()
            raise
        # A pooler does not pass on the number of the server's process, because it changes.
        if row is None or row[0] != connection.info.backend_pid:
            connection.prepare_threshold = None
        return connection

    @classmethod
    async def _connect_to(cls, host: Way, conninfo: str, options: dict[str, Any]) -> Self:
        """Connect to one host of the database URL, whose name may stand for several addresses.

        The name is looked up each time: a failover may be a change in the DNS.
        """
        ways = sorted(await _addresses(host), key=lambda way: way != cls._last_way)
        return await _race([partial(cls._connect_by, way, conninfo, options) for way in ways])

    @classmethod
    async def _connect_by(cls, way: Way, conninfo: str, options: dict[str, Any]) -> Self:
        connection = await super().connect(_by(way, conninfo), **options)
        cls._last_way = way
        return connection

    @classmethod
    async def locate(cls, conninfo: str) -> str:
        """The connection string with the one host that accepts connections now, for programs that try one by one.

        Raises psycopg.OperationalError.
        """
        if len(_hosts(conninfo)) == 1:
            return conninfo
        await (await cls.connect(conninfo)).close()
        return _by(cls._last_way, conninfo)

    @asynccontextmanager
    async def pipeline(self) -> AsyncGenerator[psycopg.AsyncPipeline]:
        """Psycopg's pipeline, which ends with a Sync message and nothing behind it.

        psycopg sends a Flush message as well. It arrives when PostgreSQL has already begun to wait for the next
        statement, and stops `idle_in_transaction_session_timeout`: a client that freezes then keeps its locks.
        """
        async with super().pipeline() as pipeline:
            setattr(pipeline, "_exit_gen", partial(_end_by_sync, pipeline))  # noqa: B010 - a test holds psycopg to it
            yield pipeline


def _end_by_sync(pipeline: Any) -> Any:
    try:
        pipeline._enqueue_sync()  # noqa: SLF001 - as above
        yield from pipeline._communicate_gen()  # noqa: SLF001
    finally:
        yield from pipeline._fetch_gen(flush=False)  # noqa: SLF001


def has_ended(connection: Connection) -> bool:
    """Whether the server has closed an idle connection, by a look at its socket.

    Anything that can be read counts: a server says nothing on an idle connection but that it ends it.
    """
    if connection.closed:
        return True
    poll = select.poll()
    poll.register(connection.fileno(), select.POLLIN)
    return bool(poll.poll(0))


async def _race(attempts: Sequence[Callable[[], Awaitable[S]]]) -> S:
    """The connection of the first attempt that succeeds; each begins when the last one failed or took NEXT_HOST_S."""
    connection, _, errors = await staggered_race(attempts, NEXT_HOST_S)
    if connection is not None:
        return connection
    if len(errors) == 1 and errors[0] is not None:
        raise errors[0]
    raise psycopg.OperationalError("; ".join(str(error).partition("\n")[0] for error in errors))


def _by(way: Way, conninfo: str) -> str:
    chosen = {name: value for name, value in zip(("host", "port", "hostaddr"), way, strict=True) if value}
    return make_conninfo(conninfo, **chosen)


def _hosts(conninfo: str) -> list[Way]:
    """The servers that the connection string names, or the environment."""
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
    return list(zip(hosts, ports, addresses, strict=True))


async def _addresses(way: Way) -> list[Way]:
    """A way for each address of a host."""
    host, port, address = way
    if address or not host or host.startswith(("/", "@")):
        return [way]
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port or None, type=socket.SOCK_STREAM)
    except OSError:
        return [way]  # psycopg says that the name is unknown
    return [(host, port, address) for address in dict.fromkeys(str(each[4][0]) for each in found)]
