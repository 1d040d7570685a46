"""A client that opens each kind of transaction, prints the backend ids and freezes.

Usage: frozen_client.py CONNINFO. Its server-side timeouts are short.
"""

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable

from postseal.database import transaction
from postseal.database.exchange import Statement, exchange
from postseal.database.pool import connect
from postseal.database.transaction import BEGIN, IDLE_IN_TRANSACTION_TIMEOUT, SET_BOUNDS, Connection

IDLE = f"'{IDLE_IN_TRANSACTION_TIMEOUT}'"


async def statement(connection: Connection) -> None:
    """End with a single statement."""
    await connection.execute("SELECT 1")


async def pipeline(connection: Connection) -> None:
    """End with a psycopg pipeline."""
    async with connection.pipeline():
        await connection.execute("SELECT 1")
        await connection.execute("SELECT 2")


async def several(connection: Connection) -> None:
    """End with an exchange, as a group commit does."""
    await exchange(connection, [Statement("SELECT 1")(), Statement("SELECT 2")()])


async def freeze(conninfo: str) -> None:
    """Begin a transaction of each kind on a connection of its own, and freeze."""
    bounds = SET_BOUNDS.replace(IDLE, "'200ms'")
    assert bounds != SET_BOUNDS
    transaction._ANY_BEGINNING = (Statement(BEGIN)(), Statement(bounds)())
    kinds = (statement, pipeline, several) * 3  # a late Flush triggers the failure only with unlucky timing
    all_there = asyncio.Barrier(len(kinds) + 1)

    async def work(connection: Connection, kind: Callable[[Connection], Awaitable[None]]) -> None:
        await kind(connection)
        sys.stdout.write(f"{connection.info.backend_pid} ")
        await all_there.wait()

    connections = [await connect(conninfo, prepare=True) for _ in kinds]
    tasks = [
        asyncio.create_task(transaction.in_transaction(connection, lambda c, kind=kind: work(c, kind)))
        for connection, kind in zip(connections, kinds, strict=True)
    ]
    while all_there.n_waiting < len(tasks):
        await asyncio.sleep(0.01)
    sys.stdout.write("\n")
    sys.stdout.flush()
    os.kill(os.getpid(), signal.SIGSTOP)


asyncio.run(freeze(sys.argv[1]))
