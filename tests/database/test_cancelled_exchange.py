"""Cancelling a caller leaves the pool with usable connections."""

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


async def test_cancelling_after_the_response_keeps_the_connection(shared_access: Access):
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


async def test_cancelling_twice_leaves_no_unhandled_exception(shared_access: Access):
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


async def test_waiting_for_a_connection_can_be_cancelled(shared_access: Access):
    """Includes the moment when the connection returns to the pool."""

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


async def test_a_connection_aborted_between_statements_is_not_reused(shared_access: Access):
    """The connection looks idle when its caller is cancelled."""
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


async def test_an_aborted_connection_logs_no_warning(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    """Cancellation is normal. Warnings from other libraries are still logged."""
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
