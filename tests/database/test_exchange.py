"""Pipelined statements in one round trip, on both event loops, prepared and unprepared."""

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack
from pathlib import Path

import psycopg
import pytest
from psycopg import errors
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import own_server
from postseal.database import arrays
from postseal.database.access import Access
from postseal.database.exchange import Call, Statement, exchange
from postseal.database.pool import Connection, Database, Part, connect
from postseal.database.transaction import ROLLBACK, in_one_exchange, read_rows
from postseal.errors import DatabaseBusy, Unavailable
from until import until, until_async

pytestmark = pytest.mark.anyio

DEADLINE_S = 40.0
UNREAD_BYTES = 50_000
"""More than a server process reads at once, and less than the socket holds."""
LARGE_BYTES = 4 << 20
"""Many times what the buffers of both sockets hold, so that each side must read while it writes."""

COUNT_UP = Statement("SELECT n, n * 2 FROM generate_series(1, (%(n)s::bigint[])[1]) AS n")
DIVIDE = Statement("SELECT 1 / unnest(%(n)s::bigint[])")
NOTE = Statement("INSERT INTO noted SELECT unnest(%(n)s::bigint[])")
SLEEP = Statement("SELECT pg_sleep(unnest(%(n)s::bigint[]))")
ECHO = Statement("SELECT unnest(%(values)s::bytea[])")
PID = Statement("SELECT pg_backend_pid()")
BEGIN, COMMIT = Statement("BEGIN"), Statement("COMMIT")


def on(statement: Statement, *numbers: int) -> Call:
    """A call whose parameter is an array of integers."""
    return statement(n=arrays.int8s(numbers))


@pytest.fixture(params=[False, True], ids=["asyncio", "uvloop"])
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, bool]]:
    """Python's own event loop, and that of the service."""
    return "asyncio", {"use_uvloop": request.param}


both_modes = pytest.mark.parametrize("connection", [True, False], ids=["prepared", "unprepared"], indirect=True)


@pytest.fixture
async def connection(shared_access: Access, request: pytest.FixtureRequest) -> AsyncIterator[Connection]:
    """A commit connection. The unprepared variant matches PgBouncer in transaction mode."""
    with as_owner(shared_access) as owner:
        owner.execute("CREATE TABLE IF NOT EXISTS noted (number bigint)")
        owner.execute("TRUNCATE noted")
        owner.execute("GRANT INSERT ON noted TO postseal_ingest")
    connection = await connect(shared_access.of(Part.INGEST), prepare=getattr(request, "param", True))
    try:
        await connection.execute("SET search_path = postseal")
        yield connection
    finally:
        await connection.close()


def noted(access: Access) -> list[int]:
    """Return the committed values."""
    with as_owner(access) as owner:
        return [number for (number,) in owner.execute("SELECT number FROM noted ORDER BY number").fetchall()]


@both_modes
async def test_results_arrive_in_order_with_rows_and_command_tags(shared_access: Access, connection: Connection):
    for round_ in range(1, 4):
        calls = [BEGIN(), on(COUNT_UP, 3), on(NOTE, round_, round_), on(COUNT_UP, 0), COMMIT()]
        answers = await exchange(connection, calls)
        assert [answer.tag for answer in answers] == ["BEGIN", "SELECT 3", "INSERT 0 2", "SELECT 0", "COMMIT"]
        assert [answer.rows for answer in answers] == [[], [(1, 2), (2, 4), (3, 6)], [], [], []]
        assert connection.info.transaction_status is psycopg.pq.TransactionStatus.IDLE
    assert noted(shared_access) == [1, 1, 2, 2, 3, 3]


@both_modes
async def test_a_statement_is_prepared_once_per_connection(connection: Connection):
    """Nothing is prepared if a pooler may switch the session."""
    for _ in range(3):
        await exchange(connection, [on(COUNT_UP, 1), BEGIN(), on(COUNT_UP, 2), COMMIT()])
    cursor = await connection.execute("SELECT count(*) FROM pg_prepared_statements WHERE name LIKE 'ps\\_%'")
    assert await cursor.fetchone() == (0 if connection.prepare_threshold is None else 3,)


@both_modes
async def test_the_first_error_is_raised_and_rolls_back_the_exchange(shared_access: Access, connection: Connection):
    calls = [BEGIN(), on(NOTE, 1), on(DIVIDE, 1, 0), on(NOTE, 2), ECHO(values=b"no array"), COMMIT()]
    with pytest.raises(errors.DivisionByZero):
        await exchange(connection, calls)
    await connection.close()
    assert noted(shared_access) == []


@both_modes
async def test_a_prepare_error_is_raised_instead_of_the_pipeline_abort(connection: Connection):
    with pytest.raises(errors.UndefinedTable):
        await exchange(connection, [BEGIN(), Statement("SELECT FROM nowhere")(), COMMIT()])


async def test_large_parameters_and_results_do_not_deadlock(connection: Connection):
    value = bytes(range(256)) * (LARGE_BYTES // 256)
    whole, parts = arrays.byteas([value]), arrays.byteas([value[: 1 << 20]] * 4)
    async with asyncio.timeout(DEADLINE_S):
        first, second = await exchange(connection, [ECHO(values=whole), ECHO(values=parts)])
    assert first.rows == [(value,)]
    assert second.rows == [(value[: 1 << 20],)] * 4


@pytest.mark.parametrize("copy", [Statement("COPY (SELECT 1) TO STDOUT"), Statement("COPY noted FROM STDIN")])
async def test_a_copy_result_is_rejected(connection: Connection, copy: Statement):
    """A COPY result repeats until the copy runs. Treating it as a normal result would block the event loop."""
    with pytest.raises(psycopg.OperationalError, match="answered with COPY_"):
        await exchange(connection, [copy()])


async def test_notices_and_notifications_do_not_affect_results(shared_access: Access, connection: Connection):
    """Notices still reach the connection's handlers."""
    notices: list[str] = []
    connection.add_notice_handler(lambda diagnostic: notices.append(diagnostic.message_primary or ""))
    await connection.execute("LISTEN talk")
    warn = Statement("DO $$ BEGIN RAISE WARNING 'by the way'; END $$")
    with as_owner(shared_access) as owner:
        for number in range(1, 6):
            owner.execute("SELECT pg_notify('talk', n || repeat('x', 7000)) FROM generate_series(1, 20) AS n")
            answers = await exchange(connection, [warn(), on(COUNT_UP, 1), warn()])
            assert [answer.tag for answer in answers] == ["DO", "SELECT 1", "DO"]
            assert notices == ["by the way"] * 2 * number


def sleeps(access: Access, pid: int) -> bool:
    """Whether a server process is in the middle of SLEEP."""
    with as_owner(access) as owner:
        found = owner.execute("SELECT FROM pg_stat_activity WHERE pid = %s AND wait_event = 'PgSleep'", [pid])
        return found.rowcount == 1


def is_open(descriptor: int) -> bool:
    """Whether the file descriptor is open in this process."""
    return Path(f"/proc/self/fd/{descriptor}").exists()


def terminate(access: Access, pid: int) -> None:
    """End a server process; returns when it has ended."""
    with as_owner(access) as owner:
        assert owner.execute("SELECT pg_terminate_backend(%s, 10000)", [pid]).fetchone() == (True,)


async def test_termination_during_an_exchange_raises_and_commits_nothing(shared_access: Access, connection: Connection):
    pid = connection.info.backend_pid
    exchanging = asyncio.create_task(exchange(connection, [BEGIN(), on(NOTE, 1), on(SLEEP, 600), COMMIT()]))
    await until_async(lambda: sleeps(shared_access, pid))
    terminate(shared_access, pid)
    with pytest.raises(psycopg.OperationalError):
        await asyncio.wait_for(exchanging, DEADLINE_S)
    assert connection.closed
    assert noted(shared_access) == []


@pytest.mark.parametrize("size_bytes", [1, LARGE_BYTES])
async def test_an_already_terminated_connection_always_raises(
    shared_access: Access, connection: Connection, size_bytes: int
):
    terminate(shared_access, connection.info.backend_pid)
    for _ in range(2):
        with pytest.raises(psycopg.OperationalError):
            async with asyncio.timeout(DEADLINE_S):
                await exchange(connection, [ECHO(values=arrays.byteas([bytes(size_bytes)])), COMMIT()])


async def test_a_reused_file_descriptor_still_receives_events(shared_access: Access, connection: Connection):
    """A lost socket is closed during a read, and a concurrent push reuses its descriptor."""
    pid, descriptor = connection.info.backend_pid, connection.fileno()
    exchanging = asyncio.create_task(exchange(connection, [on(SLEEP, 600)]))
    await until_async(lambda: sleeps(shared_access, pid))
    terminate(shared_access, pid)
    while is_open(descriptor):
        await asyncio.sleep(0)
    loop, readable = asyncio.get_running_loop(), asyncio.Event()
    with ExitStack() as opened:
        numbers: dict[int, socket.socket] = {}
        while descriptor not in numbers:
            one, other = (opened.enter_context(each) for each in socket.socketpair())
            numbers = {one.fileno(): other, other.fileno(): one}
        loop.add_reader(descriptor, readable.set)
        numbers[descriptor].send(b"x")
        with pytest.raises(psycopg.OperationalError):
            await exchanging
        async with asyncio.timeout(DEADLINE_S):
            await readable.wait()
        loop.remove_reader(descriptor)


async def test_a_server_crash_during_an_exchange_is_detected_immediately():
    """The server sends a notice and disconnects with unread data. The client must not wait for a timeout."""
    with own_server() as server:
        connection = await connect(server.access.of(Part.INGEST), prepare=True)
        await exchange(connection, [on(SLEEP, 0)])  # once prepared, it starts with a partial result
        unread = ECHO(values=arrays.byteas([bytes(UNREAD_BYTES)]))
        exchanging = asyncio.create_task(exchange(connection, [on(SLEEP, 600), unread]))
        await until_async(lambda: sleeps(server.access, connection.info.backend_pid))
        other = await connect(server.access.of(Part.INGEST), prepare=True)
        os.kill(other.info.backend_pid, signal.SIGKILL)
        # Block the event loop, so that it receives everything at once.
        until(lambda: not Path(f"/proc/{connection.info.backend_pid}").exists())
        with pytest.raises(psycopg.OperationalError):
            async with asyncio.timeout(DEADLINE_S):
                await exchanging
        await other.close()


async def test_a_cancelled_exchange_unregisters_its_socket(shared_access: Access, connection: Connection):
    """The next connection may reuse the file descriptor."""
    pid, descriptor = connection.info.backend_pid, connection.fileno()
    exchanging = asyncio.create_task(exchange(connection, [on(SLEEP, 600)]))
    await until_async(lambda: sleeps(shared_access, pid))
    exchanging.cancel()
    with pytest.raises(asyncio.CancelledError):
        await exchanging
    loop = asyncio.get_running_loop()
    assert not loop.remove_reader(descriptor)
    assert not loop.remove_writer(descriptor)
    terminate(shared_access, pid)


async def test_an_application_error_keeps_the_connection_and_its_prepared_statements(shared_access: Access):

    async def refuse(connection: Connection) -> None:
        await connection.execute("SELECT 1")
        raise LookupError

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        pids: set[int] = set()
        for _ in range(4):
            [pid] = await database.exchange(lambda connection: in_one_exchange(connection, [PID()]), tenant=None)
            pids.add(pid.rows[0][0])
            with pytest.raises(LookupError):
                await database.transact(refuse, tenant=None)
        assert len(pids) == 1


async def test_a_pool_works_after_a_failed_call(shared_access: Access):
    """Statements that the failed exchange skipped must not be recorded as prepared."""
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        with pytest.raises(errors.DivisionByZero):
            await database.exchange(lambda connection: in_one_exchange(connection, [on(DIVIDE, 0)]), tenant=None)
        for _ in range(2):
            [answer] = await database.exchange(
                lambda connection: in_one_exchange(connection, [on(DIVIDE, 1)]), tenant=None
            )
            assert answer.rows == [(1,)]


@pytest.mark.parametrize("is_pipelined", [True, False])
async def test_the_log_says_why_the_server_ended_a_session(shared_access: Access, *, is_pipelined: bool):
    """Regression: PgBouncer's `query_timeout` looked like a network fault."""

    async def end(connection: Connection) -> None:
        query = "SELECT pg_terminate_backend(pg_backend_pid())"
        await (exchange(connection, [Statement(query)()]) if is_pipelined else connection.execute(query))

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        with capture_logs() as lines, pytest.raises(Unavailable):
            await database.transact(end, tenant=None)
    assert ["due to administrator command" in line["why"] for line in lines] == [True]


async def test_a_deadlock_is_not_reported_as_an_unusable_database(shared_access: Access):
    fail = Statement("DO $$BEGIN RAISE deadlock_detected; END$$")()
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        with pytest.raises(DatabaseBusy):
            await database.exchange(lambda connection: read_rows(connection, fail), tenant=None)


async def test_a_read_is_repeated_after_a_lost_connection_but_not_after_a_timeout(shared_access: Access):
    """Regression: a feed read that timed out ran again, and was then reported as an unusable database."""
    lose = Statement("SELECT pg_terminate_backend(pg_backend_pid())")()
    shorten = Statement("SET LOCAL statement_timeout = 1")()
    attempts = [[lose], [shorten, on(SLEEP, 30)], [PID()]]
    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        with pytest.raises(DatabaseBusy):
            await database.exchange(lambda connection: read_rows(connection, *attempts.pop(0)), tenant=None)
    assert attempts == [[PID()]]


@both_modes
@pytest.mark.parametrize("position", range(5))
@pytest.mark.parametrize("failing", [on(DIVIDE, 0), Statement("SELECT FROM nowhere")()], ids=["execute", "prepare"])
async def test_a_connection_works_after_an_error_at_any_position_and_a_rollback(
    connection: Connection, failing: Call, position: int
):
    """The first ROLLBACK is prepared inside the aborted transaction. DIVIDE may occur before and after the error."""
    calls = [BEGIN(), on(DIVIDE, 1), on(COUNT_UP, 1), on(DIVIDE, 1), COMMIT()]
    for _ in range(2):
        with pytest.raises((errors.DivisionByZero, errors.UndefinedTable)):
            await exchange(connection, [*calls[:position], failing, *calls[position:]])
        await exchange(connection, [ROLLBACK])
    assert [each.tag for each in await exchange(connection, calls)] == ["BEGIN", *["SELECT 1"] * 3, "COMMIT"]
