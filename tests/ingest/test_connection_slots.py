"""Ingest keeps a connection when the database has few free connection slots."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import LiteralString

import psycopg
import pytest
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from postseal.cli import supervisor
from postseal.database import pool
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.delivery.push.secrets import load_deployment_key
from postseal.errors import Receipt, Unavailable
from postseal.ingest.commit import CommitConnection, Committer
from postseal.metrics import Metrics
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from until import LoopClock, until_async


@pytest.mark.anyio
async def test_a_commit_loop_that_cannot_connect_leaves_the_groups_to_another(access: Access) -> None:
    """Regression: every second group failed, and so did every second readiness probe."""
    may_connect, connections = False, list[Connection]()

    async def connect() -> Connection:
        if connections and not may_connect:
            raise psycopg.OperationalError("too many connections")
        connections.append(await pool.connect(access.of(pool.Part.INGEST), prepare=False))
        return connections[-1]

    options = {"window": 1, "default_retention_s": 1, "metrics": Metrics(), "on_commit": lambda _: None}
    committer = Committer(partial(CommitConnection, connect, **options), connections=2, metrics=Metrics())
    async with committer.running():
        await committer.probe()
        with pytest.raises(Unavailable):
            await committer.probe()
        for _ in range(4):
            await committer.probe()
        may_connect = True
        await until_async(lambda: len(connections) == 2)


@pytest.mark.anyio
async def test_a_pool_soon_returns_spare_connections_to_a_full_server(access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: after a restart of PostgreSQL, the pools kept all slots for ten minutes, and ingest had none."""
    clock, barrier = LoopClock(monkeypatch), asyncio.Barrier(2)
    monkeypatch.setattr("psycopg_pool.sched_async.monotonic", asyncio.get_running_loop().time)
    async with pool.Database(access.of(pool.Part.INGEST), prepare=False) as database:
        await asyncio.gather(*(database.transact(lambda _: barrier.wait(), tenant=None) for _ in range(2)))
        assert database.stats().connections > 1
        await until_async(lambda: database.stats().idle == database.stats().connections)
        for _ in range(12):  # Four minutes in all.
            clock.advance(20)
            await database.transact(lambda connection: connection.execute("SELECT"), tenant=None)
        await until_async(lambda: database.stats().connections == 1)


@pytest.mark.anyio
async def test_a_starting_process_gives_the_last_free_slot_to_the_committer(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The pools took all slots and kept them, so the process could never commit."""

    @asynccontextmanager
    async def probe_and_stop(service: Service, _listener: object) -> AsyncIterator[None]:
        await service.committer.probe()
        signal.raise_signal(signal.SIGTERM)
        yield

    monkeypatch.setattr(supervisor, "listening", probe_and_stop)
    monkeypatch.setattr(supervisor, "collect_rarely", lambda: None)
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.2)
    load_deployment_key(tmp_path / "deployment.key", make=True)
    with as_owner(access) as owner, socket.socket() as listener:
        owner.execute("RESET ROLE")
        sessions = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND usename IS NOT NULL"
        used = owner.execute(sessions).rowcount
        owner.execute(f'ALTER DATABASE "{owner.info.dbname}" CONNECTION LIMIT {used + 1}'.encode())
        try:
            started: list[bool] = []
            await supervisor.run(Settings(data_dir=str(tmp_path)), access, listener, lambda: started.append(True))
        finally:
            owner.execute(f'ALTER DATABASE "{owner.info.dbname}" CONNECTION LIMIT -1'.encode())
    assert started


@pytest.mark.anyio
@pytest.mark.parametrize("locked", ["SELECT FROM streams FOR UPDATE", "SELECT FROM feeds FOR UPDATE"])
async def test_a_lock_timeout_keeps_the_commit_connection(access: Access, locked: LiteralString) -> None:
    """Another application took the slot. The failed round trip also skips the preparation of its later statements."""
    device = enrol(access)
    async with running_service(Settings(), access) as earlier:
        await earlier.inbox.receive(device.inbound(device.envelope(1)))
    second = device.inbound(device.envelope(2))
    async with running_service(Settings(), access) as service:
        [commit_connection] = service.committer._connections
        before = await commit_connection.open()
        with capture_logs() as logged, as_owner(access) as owner:
            with owner.transaction():
                owner.execute(locked)
                sending = asyncio.create_task(service.inbox.receive(second))
                await until_async(lambda: "55P03" in str(logged))
            await sending
            assert isinstance(await service.inbox.receive(second), Receipt)
            assert owner.execute("SELECT FROM audit_events WHERE outcome = 'accepted'").rowcount == 2
        assert await commit_connection.open() is before
