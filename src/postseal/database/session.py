"""One connection to the primary, as every part of the service uses it.

* The hosts of the database URL are tried at the same time, so that one that does not answer delays nobody.
* Behind a connection pooler such as PgBouncer nothing is kept in the session, because it may belong to another client
  in the next transaction.
* PostgreSQL notices within seconds that this machine has vanished, and releases the locks.
"""

import asyncio
import os
import select
import socket
from asyncio.staggered import staggered_race
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any, ClassVar, LiteralString, Self, TypeAlias, TypeVar

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from psycopg.rows import TupleRow

from postseal.database import arrays

Connection: TypeAlias = psycopg.AsyncConnection[TupleRow]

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
