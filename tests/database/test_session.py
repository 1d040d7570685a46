"""Connections: host selection, server restarts and poolers."""

import asyncio
import socket
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from structlog.testing import capture_logs

from fleet import as_owner
from postseal.database import pool, transaction
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part, connect
from postseal.errors import Unavailable
from until import until

pytestmark = pytest.mark.anyio

CONNECTIONS = 4


@pytest.fixture
def anyio_backend() -> str:
    """Let tests run on asyncio, which psycopg needs."""
    return "asyncio"


async def pid(connection: Connection) -> int:
    """Return the backend process id."""
    row = await (await connection.execute("SELECT pg_backend_pid()")).fetchone()
    assert row is not None
    return row[0]


@pytest.mark.parametrize("looks_sound", [False, True])
async def test_calls_succeed_after_a_restart_closes_connections(
    shared_access: Access, monkeypatch: pytest.MonkeyPatch, looks_sound: bool
):
    """If the client has not seen the close yet, it retries the transaction on another connection."""
    if looks_sound:
        monkeypatch.setattr(pool, "has_ended", lambda _connection: False)
    all_there = asyncio.Barrier(CONNECTIONS)

    async def meet(connection: Connection) -> int:
        number = await pid(connection)
        await all_there.wait()
        return number

    async with Database(shared_access.of(Part.DELIVERY), prepare=True, size=CONNECTIONS) as database:
        before = await asyncio.gather(*(database.transact(meet, tenant=None) for _ in range(CONNECTIONS)))
        with as_owner(shared_access) as owner:
            owner.execute("SELECT pg_terminate_backend(pid, 5000) FROM unnest(%s::int[]) AS pid", [before])
        after = await asyncio.gather(*(database.transact(meet, tenant=None) for _ in range(CONNECTIONS)))
        assert not {*before} & {*after}


async def test_nothing_is_prepared_behind_a_pooler(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """PgBouncer reports a process id that differs from the backend's."""
    monkeypatch.setattr(transaction, "SET_UP", "SELECT 0")
    async with await connect(shared_access.of(Part.DELIVERY), prepare=True) as connection:
        assert connection.prepare_threshold is None


async def test_an_unresponsive_first_host_does_not_delay_connecting(shared_access: Access):
    """The next host is tried in parallel."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        parameters = conninfo_to_dict(shared_access.of(Part.DELIVERY))
        hosts = {"host": f"127.0.0.1,{parameters['host']}", "port": f"{silent.getsockname()[1]},{parameters['port']}"}
        conninfo = make_conninfo("", **{**parameters, **hosts, "connect_timeout": "60"})
        async with asyncio.timeout(30), await connect(conninfo, prepare=True) as connection:
            assert connection.info.host == parameters["host"]


async def test_the_log_says_why_there_is_no_connection(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """The pool reports only a time-out. A later connection that works clears the cause."""
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.1)
    missing = make_conninfo(shared_access.owner, dbname="missing")
    with pytest.raises(psycopg.OperationalError):
        await connect(missing, prepare=True)
    async with Database(missing, prepare=True) as database:
        with capture_logs() as logs, pytest.raises(Unavailable):
            await database.transact(pid, tenant=None)
    assert 'database "missing" does not exist' in logs[0]["why"]
    async with await connect(shared_access.owner, prepare=True):
        assert transaction.Session.last_failure is None


def test_a_client_that_freezes_keeps_no_locks(shared_access: Access):
    """The server ends the session after its timeout, whatever the last operation was."""
    command = [sys.executable, Path(__file__).with_name("frozen_client.py"), shared_access.of(Part.DELIVERY)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as client, as_owner(shared_access) as owner:
        try:
            assert client.stdout is not None
            pids = [int(word) for word in client.stdout.readline().split()]
            assert pids
            left = "SELECT FROM pg_stat_activity WHERE pid = ANY (%s::int[])"
            until(lambda: owner.execute(left, [pids]).rowcount == 0, within_s=8)
        finally:
            client.kill()
