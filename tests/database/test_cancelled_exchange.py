"""Whoever is cancelled when the database has just answered leaves the others a connection that is good."""

import asyncio
import gc
import logging

import pytest
import structlog

from postseal import logs
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part

pytestmark = pytest.mark.anyio

STEPS = 12
"""Of the event loop, from a connection's return until somebody else works with it."""
STOPPED_S = 2.0


@pytest.fixture
def anyio_backend() -> str:
    """Let tests run on asyncio, which psycopg needs."""
    return "asyncio"


async def test_an_answer_that_is_there_is_no_reason_to_cut(shared_access: Access):
    """The only connection of a pool is used on after a caller was cancelled between the answer and its return."""
    answered = asyncio.Event()

    async def ask(connection: Connection) -> int:
        cursor = await connection.execute("SELECT 1")
        row = await cursor.fetchone()
        assert row is not None
        answered.set()
        return row[0]

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        cancelled = asyncio.create_task(database.exchange(ask, tenant=None))
        await answered.wait()
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        assert await database.exchange(ask, tenant=None) == 1


async def test_whoever_is_cancelled_twice_leaves_no_error_behind(shared_access: Access):
    """The error of an exchange that was cut under nobody is nobody's: the loop has nothing to complain about."""
    complaints: list[str] = []
    asyncio.get_running_loop().set_exception_handler(lambda _loop, context: complaints.append(context["message"]))
    asking, cut, last, ended = (asyncio.Event() for _ in range(4))

    async def ask(connection: Connection) -> None:
        asking.set()
        try:
            await connection.execute("SELECT pg_sleep(5)")
        finally:
            cut.set()
            await last.wait()
            asyncio.get_running_loop().call_soon(ended.set)

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        cancelled = asyncio.create_task(database.exchange(ask, tenant=None))
        await asking.wait()
        cancelled.cancel()
        await cut.wait()
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        last.set()
        await ended.wait()
    del cancelled
    gc.collect()
    assert complaints == []


async def test_whoever_is_cancelled_while_waiting_for_a_connection_stops(shared_access: Access):
    """At whatever moment: also in the one in which the connection comes back."""

    async def ask(connection: Connection) -> None:
        await connection.execute("SELECT 1")

    async def ask_on(database: Database) -> None:
        while True:
            await database.exchange(ask, tenant=None)

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        for steps in range(STEPS):
            back = asyncio.Event()
            holding = asyncio.create_task(database.exchange(lambda _connection, back=back: back.wait(), tenant=None))
            await asyncio.sleep(0)
            asking = asyncio.create_task(ask_on(database))
            while not database.stats().waiting:
                await asyncio.sleep(0)
            back.set()
            await holding
            for _ in range(steps):
                await asyncio.sleep(0)
            asking.cancel()
            await asyncio.wait({asking}, timeout=STOPPED_S)
            assert asking.cancelled()


async def test_what_was_cut_between_two_statements_is_not_used_again(shared_access: Access):
    """The only connection of a pool looks idle when its caller is cancelled; the next caller gets another one."""
    idle = asyncio.Event()

    async def ask_and_wait(connection: Connection) -> None:
        await connection.execute("SELECT 1")
        idle.set()
        await asyncio.Event().wait()

    async def ask(connection: Connection) -> None:
        await connection.execute("SELECT 1")

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
        cancelled = asyncio.create_task(database.exchange(ask_and_wait, tenant=None))
        await idle.wait()
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled
        await database.exchange(ask, tenant=None)


async def test_a_connection_that_was_cut_is_no_news(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    """Nothing is wrong where a caller left: the log has no warning of it, and still those of other libraries."""
    asking = asyncio.Event()

    async def ask(connection: Connection) -> None:
        asking.set()
        await connection.execute("SELECT pg_sleep(5)")

    monkeypatch.setattr(logging.root, "handlers", [])
    level = logging.root.level
    logs.configure("warning")
    try:
        async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=1) as database:
            cancelled = asyncio.create_task(database.exchange(ask, tenant=None))
            await asking.wait()
            cancelled.cancel()
            with pytest.raises(asyncio.CancelledError):
                await cancelled
        logging.getLogger("psycopg.pool").warning("something else")
        [line] = capsys.readouterr().err.splitlines()
        assert "something else" in line
    finally:
        structlog.reset_defaults()
        logging.root.setLevel(level)
