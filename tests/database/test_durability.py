"""The service shows and acknowledges only durable commits, and reports why it cannot."""

import asyncio
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, closing
from pathlib import Path
from typing import Any

import psycopg
import pytest
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from own_server import own_server
from postseal.cli import supervisor
from postseal.database import migrate, pool
from postseal.database.access import Access
from postseal.database.transaction import WRITE_AHEAD, Connection
from postseal.delivery import failover, queue
from postseal.errors import Receipt, Unavailable
from postseal.ingest.commit import CommitConnection
from postseal.metrics import Metrics
from postseal.service.compose import Service, running_service
from postseal.service.worker import Delivery, running_worker
from postseal.settings import Settings
from until import LoopClock, until_async


@pytest.mark.anyio
@pytest.mark.parametrize("cause", ["unlogged", "off"])
async def test_events_and_deliveries_are_refused_while_commits_are_not_durable(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    """The process acknowledged them while `/readyz` failed. Nothing requests `/readyz` here."""
    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.01)
    device, settings_off = enrol(access), migrate.SETTINGS_OFF

    def set_durable(*, is_durable: bool) -> None:
        if cause == "off":  # The embedded server's `fsync` cannot be changed.
            setting = "fsync" if is_durable else "zero_damaged_pages"
            monkeypatch.setattr(migrate, "SETTINGS_OFF", settings_off.replace("fsync", setting))
            return
        with as_owner(access) as owner:
            owner.execute("ALTER TABLE queue SET LOGGED" if is_durable else "ALTER TABLE queue SET UNLOGGED")

    async with running_service(Settings(data_dir=str(tmp_path)), access) as service:
        with capture_logs() as logged:
            await asyncio.to_thread(set_durable, is_durable=False)
            await until_async(lambda: any(cause in line.get("why", "") for line in logged))
        with pytest.raises(Unavailable, match="durability_problem"):
            await service.inbox.receive(device.inbound(device.envelope(1)))
        with pytest.raises(Unavailable, match="durability_problem"):
            await service.outbox.enqueue_signed(device.tenant, "apollo", b"", "ada")
        service.sampler.sample()  # A balancer sends no requests to this process, so only the gauge can raise an alert.
        assert service.metrics.accepting.collect()[0].samples[0].value == 0
        await asyncio.to_thread(set_durable, is_durable=True)
        await until_async(lambda: not service.outbox.gate.find_blocker())
        assert isinstance(await service.inbox.receive(device.inbound(device.envelope(1))), Receipt)


@pytest.mark.anyio
async def test_a_session_that_began_with_asynchronous_commits_commits_durably(access: Access) -> None:
    """The commit connection kept the setting while the probe's connections had lost it, and the reverse."""
    device = enrol(access)
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE audit_events ADD CHECK (current_setting('synchronous_commit') = 'on')")
        owner.execute(f'ALTER DATABASE "{owner.info.dbname}" SET synchronous_commit = off'.encode())
    async with running_service(Settings(), access) as service:
        assert isinstance(await service.inbox.receive(device.inbound(device.envelope(1))), Receipt)


@pytest.mark.anyio
async def test_commits_do_not_pile_up_behind_a_missing_standby() -> None:
    """Each commit that timed out left a waiting session, until the server had no connection left."""

    async def write(connection: Connection) -> None:
        await connection.execute(WRITE_AHEAD)

    async def read(connection: Connection) -> int:
        return (await connection.execute("SELECT 1")).rowcount

    def count_waiting(for_s: float = 0) -> int:
        query = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < now() - %s * interval '1s'"
        return owner.execute(query, [for_s]).rowcount

    def has_begun_waiting() -> bool:
        if not first.pgconn.is_busy():  # The new setting takes a moment to reach the server's processes.
            while first.pgconn.get_result():
                pass
            first.pgconn.send_query(WRITE_AHEAD.encode())
        first.pgconn.consume_input()
        return count_waiting(1.0) > 0

    with own_server() as server, psycopg.connect(server.access.owner, autocommit=True) as owner:
        conninfo = server.access.of(pool.Part.INGEST)
        group = CommitConnection(
            lambda: pool.connect(conninfo, prepare=False),
            window=1,
            default_retention_s=1,
            metrics=Metrics(),
            on_commit=lambda _: None,
        )
        owner.execute("ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        owner.execute("SELECT pg_reload_conf()")
        with closing(psycopg.connect(conninfo)) as first:
            await until_async(has_begun_waiting)
        async with pool.Database(conninfo, prepare=True, size=1) as database, aclosing(group):
            with pytest.raises(Unavailable, match="standby"):
                await database.transact(write, tenant=None)
            with pytest.raises(Unavailable, match="standby"):
                await database.exchange(lambda c: queue._execute(c, "SELECT", {}, commit_for="acme"), tenant=None)
            with capture_logs() as logged, pytest.raises(Unavailable):
                await group.run_group([])
            assert "standby" in logged[0]["why"]
            assert await database.transact(read, tenant=None) == 1
            assert count_waiting() == 1
            owner.execute("ALTER SYSTEM RESET synchronous_standby_names")
            owner.execute("SELECT pg_reload_conf()")
            await until_async(lambda: not count_waiting())
            await database.transact(write, tenant=None)


@pytest.mark.anyio
async def test_a_restart_shows_no_tenant_a_commit_that_the_standby_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """A repeated cancel found its unconfirmed first attempt and succeeded. A failover then undid it."""

    async def read(connection: Connection) -> int:
        return (await connection.execute("SELECT 1")).rowcount

    with own_server() as server:
        with psycopg.connect(server.access.owner, autocommit=True) as owner:
            owner.execute("ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        server.stop()
        server.start()
        async with pool.Database(server.access.of(pool.Part.ADMIN), prepare=True, size=1) as database:
            assert await database.transact(read, tenant=None) == 1
            reading = asyncio.create_task(database.transact(read, tenant="acme"))
            with psycopg.connect(server.access.owner, autocommit=True) as owner:
                waiting = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
                await until_async(lambda: owner.execute(f"{waiting} AND query_start < now() - interval '1s'").rowcount)
                LoopClock(monkeypatch).advance(pool.DATABASE_DEADLINE_S)
                with pytest.raises(Unavailable, match="did not answer"):
                    await reading
                with pytest.raises(Unavailable, match="standby"):
                    await database.transact(read, tenant="acme")
                owner.execute("ALTER SYSTEM RESET synchronous_standby_names")
                owner.execute("SELECT pg_reload_conf()")
                await until_async(lambda: not owner.execute(waiting).rowcount)
            assert await database.transact(read, tenant="acme") == 1


@pytest.mark.anyio
async def test_the_service_and_its_worker_log_a_durability_problem_once(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    workers = list[Delivery]()

    @asynccontextmanager
    async def record_worker(*arguments: Any, **options: Any) -> AsyncIterator[Delivery]:
        async with running_worker(*arguments, **options) as delivery:
            workers.append(delivery)
            yield delivery

    @asynccontextmanager
    async def check_and_stop(service: Service, _listener: object) -> AsyncIterator[None]:
        for outbox in (service.outbox, workers[0].outbox):
            await service.delivery.transact(outbox.gate.check, tenant=None)
        signal.raise_signal(signal.SIGTERM)
        yield

    monkeypatch.setattr(supervisor, "running_worker", record_worker)
    monkeypatch.setattr(supervisor, "listening", check_and_stop)
    monkeypatch.setattr(supervisor, "collect_rarely", lambda: None)
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE queue SET UNLOGGED")
    with socket.socket() as listener, capture_logs() as logged:
        await supervisor.run(Settings(data_dir=str(tmp_path)), access, listener, lambda: None)
    assert [line["event"] for line in logged].count("durability_problem") == 1
