"""Running several statements in one round trip, with libpq's pipeline mode.

This bypasses psycopg's cursors, whose overhead dominates a small group commit. A `Statement` is converted once, and its
parameters arrive already packed by `arrays.py`.
"""

import asyncio
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, Final, LiteralString
from weakref import WeakKeyDictionary

import psycopg
from psycopg import errors
from psycopg.adapt import Transformer
from psycopg.pq import ConnStatus, ExecStatus, Format
from psycopg.pq.abc import PGconn, PGresult
from psycopg.rows import TupleRow

from postseal.errors import Unavailable

type Connection = psycopg.AsyncConnection[TupleRow]

_prepared: WeakKeyDictionary[Connection, set[bytes]] = WeakKeyDictionary()
"""The names of the statements that `exchange` has prepared on each connection."""

SESSION_ENDED: Final = ("08", "25P03", "25P04", "57P")
"""SQLSTATE prefixes with which a server or a pooler ends a session. Their messages quote no row."""

_SUCCESS: Final = (ExecStatus.COMMAND_OK, ExecStatus.TUPLES_OK)
_EXPECTED: Final = (*_SUCCESS, ExecStatus.FATAL_ERROR, ExecStatus.PIPELINE_ABORTED)
_PLACEHOLDER: Final = re.compile(r"%\((\w+)\)s")


class Statement:
    """A statement whose parameters have names and casts in its text, as in `%(tenants)s::text[]`.

    `if_unprepared` is appended on a connection without prepared statements, which may be behind a pooler.
    """

    def __init__(self, text: LiteralString, *, if_unprepared: LiteralString = "") -> None:
        names: dict[str, int] = {}
        sql = _PLACEHOLDER.sub(lambda match: f"${names.setdefault(match[1], len(names) + 1)}", text)
        self.sql = sql.encode()
        self.unprepared_sql = (sql + if_unprepared).encode()
        self.parameters = tuple(names)
        self.name = b"ps_" + sha256(self.sql).hexdigest()[:16].encode()

    def __call__(self, **parameters: bytes | None) -> Call:
        """Bind a packed value or NULL to each parameter."""
        return Call(self, parameters)


@dataclass(frozen=True, slots=True)
class Call:
    """A statement and its parameters, in PostgreSQL's binary form."""

    statement: Statement
    parameters: Mapping[str, bytes | None] = field(repr=False)


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one call."""

    _connection: Connection
    _result: PGresult

    @property
    def rows(self) -> list[tuple[Any, ...]]:
        """The rows, decoded on each access because most results are never read."""
        if not self._result.ntuples:
            return []
        transformer = Transformer(self._connection)
        transformer.set_pgresult(self._result)
        return transformer.load_rows(0, self._result.ntuples, tuple)

    @property
    def tag(self) -> str:
        """The command tag, as in `UPDATE 3`."""
        return (self._result.command_status or b"").decode()


async def exchange(connection: Connection, calls: Sequence[Call]) -> list[Result]:
    """Run `calls` and return their results in order.

    Raises the psycopg.Error of the first call that fails; later calls do not run. After a cancellation, or an error
    without an SQLSTATE, the connection must be closed. Raises Unavailable if the server cancels a final COMMIT.
    """
    pgconn = connection.pgconn
    prepared = None if connection.prepare_threshold is None else _prepared.setdefault(connection, set())
    pgconn.enter_pipeline_mode()
    preparing: list[bytes | None] = []  # for each result, the name that it prepares; None for a call's result
    for call in calls:
        statement = call.statement
        values = [call.parameters[name] for name in statement.parameters]
        formats = [Format.BINARY] * len(values)
        if prepared is None:
            pgconn.send_query_params(statement.unprepared_sql, values, None, formats, Format.BINARY)
        else:
            if statement.name not in prepared:
                prepared.add(statement.name)  # at once: the same exchange may call it again
                pgconn.send_prepare(statement.name, statement.sql)
                preparing.append(statement.name)
            pgconn.send_query_prepared(statement.name, values, formats, Format.BINARY)
        preparing.append(None)
    pgconn.pipeline_sync()
    results: list[PGresult] = []
    try:
        await _read_results(pgconn, results)
    except psycopg.OperationalError:
        # The new error has no SQLSTATE, because the outcome of a commit is still unknown.
        for error in (errors.error_from_result(each) for each in results if each.status == ExecStatus.FATAL_ERROR):
            if (error.sqlstate or "").startswith(SESSION_ENDED):
                raise psycopg.OperationalError(f"the server ended the session: {error.diag.message_primary}") from None
        raise
    pgconn.exit_pipeline_mode()
    for index, result in enumerate(results):
        if result.status not in _SUCCESS:
            if prepared:  # The server has not prepared the failed statement or any later one.
                prepared.difference_update(preparing[index:])
            error = errors.error_from_result(result)
            # The server can act on a cancel request just after it has committed.
            is_at_commit = index >= len(preparing) - 1 and calls[-1].statement.sql == b"COMMIT"
            if is_at_commit and isinstance(error, errors.QueryCanceled):
                raise Unavailable("the commit was cancelled: see PostgreSQL's log")
            raise error
    return [Result(connection, result) for result, name in zip(results, preparing, strict=True) if name is None]


_SAVEPOINT: Final = Statement("SAVEPOINT probe")()
_UNDO: Final = (Statement("ROLLBACK TO probe")(), Statement("RELEASE probe")())


async def probe_locks(connection: Connection, query: Call) -> list[tuple[Any, ...]]:
    """Return the rows of a SKIP LOCKED query, and release its locks, so that the transaction can lock in key order."""
    _, result, *_ = await exchange(connection, [_SAVEPOINT, query, *_UNDO])
    return result.rows


async def _read_results(pgconn: PGconn, results: list[PGresult]) -> None:
    """Flush the pipeline and append its results to `results`, without blocking the event loop."""
    while pgconn.flush():  # The send buffer is full, and the server may be blocked until we read.
        await _until_ready(pgconn.socket)
        pgconn.consume_input()
    ended = False
    while True:
        while pgconn.is_busy():
            await _read_more(pgconn)
        result = pgconn.get_result()
        if result is None:  # the end of one call's results
            if pgconn.status != ConnStatus.OK:
                raise psycopg.OperationalError("the connection was lost")
            if ended:  # A second None means that the next result has not arrived.
                await _read_more(pgconn)
            ended = True
        elif result.status == ExecStatus.PIPELINE_SYNC:
            return
        elif result.status in _EXPECTED:
            ended = False
            results.append(result)
        else:  # A COPY status, for example, would repeat forever.
            raise psycopg.OperationalError(f"the database answered with {ExecStatus(result.status).name}")


async def _read_more(pgconn: PGconn) -> None:
    """Read from the socket until the next result is complete."""
    loop, descriptor = asyncio.get_running_loop(), pgconn.socket
    complete: asyncio.Future[None] = loop.create_future()

    def read() -> None:
        if complete.done():  # cancelled
            return
        # Register the reader again for each event. libpq closes a lost socket, so its descriptor may be reused. Also,
        # uvloop drops the reader when the peer resets the connection, even if data remains.
        loop.remove_reader(descriptor)
        try:
            pgconn.consume_input()
            if pgconn.is_busy():
                loop.add_reader(descriptor, read)
            else:
                complete.set_result(None)
        except psycopg.Error as error:
            complete.set_exception(error)

    loop.add_reader(descriptor, read)
    try:
        await complete
    finally:
        if complete.cancelled():
            loop.remove_reader(descriptor)


async def _until_ready(descriptor: int) -> None:
    """Wait until the socket is readable or writable."""
    loop, ready = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(descriptor, ready.set)
    loop.add_writer(descriptor, ready.set)
    try:
        await ready.wait()
    finally:
        loop.remove_reader(descriptor)
        loop.remove_writer(descriptor)
