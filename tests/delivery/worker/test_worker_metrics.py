"""Metrics of the worker and the queue."""

import asyncio
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import conninfo_to_dict
from queueing import LONG_S, answering, at_once, blocked, fill, make_destination, sql
from structlog.testing import capture_logs
from worker_process import make_key

from fleet import as_owner
from outgoing import insert_intent
from postseal.database.access import Access
from postseal.database.pool import FAILURES_IN_A_ROW, Database
from postseal.delivery.push.http import Sender
from postseal.delivery.worker import Worker
from postseal.errors import Unavailable
from postseal.logs import Throttle
from postseal.rules.delivery import AttemptResult, Code
from postseal.service.backlog import read_intents, read_overdue
from postseal.service.compose import Service, running_service
from postseal.service.worker import running_worker
from postseal.settings import Settings
from until import until_async

pytestmark = pytest.mark.anyio


@asynccontextmanager
async def serving(access: Access, folder: Path, sender: Sender) -> AsyncGenerator[tuple[Service, Worker]]:
    settings = Settings(
        database_url=access.owner,
        roles_file=str(access.passfile),
        deployment_key_file=str(make_key(folder)),
        signing_keys_dir=str(folder),
        poll_s=0.02,
    )
    async with (
        running_worker(settings, access, sender=sender) as delivery,
        running_service(settings, access, on_enqueue=delivery.worker.wake) as service,
    ):
        service.sampler.watch(delivery.worker, delivery.database)
        service.readiness.watch(delivery.database)
        yield service, delivery.worker


def shown(service: Service, name: str, **labels: str) -> float | None:
    service.sampler.sample()
    return service.metrics.exposed().get_sample_value(f"postseal_{name}", labels)


async def test_outcomes_are_counted_once_however_often_they_are_sampled(access: Access, tmp_path: Path):
    destination, gate = make_destination(access, queued=2, limit=1), asyncio.Event()
    fill(access, destination, 3)
    sender = answering(AttemptResult(Code.TLS_FAILED, retry_after_s=LONG_S))
    async with serving(access, tmp_path, sender) as (service, worker):
        await until_async(lambda: worker.totals.retried + worker.totals.dead == 5)
        sender.answer = blocked(gate).answer
        fill(access, destination, 4)
        await until_async(lambda: shown(service, "deliveries_in_flight") == 4)
        gate.set()
        await until_async(lambda: worker.totals.delivered == 4 and shown(service, "deliveries_in_flight") == 0)
        await until_async(lambda: bool(shown(service, "pool_connections", pool="worker", state="idle")))
        for result, count in (("dead", 2), ("retried", 3), ("delivered", 4)):
            assert shown(service, "deliveries_total", result=result) == count
        assert shown(service, "worker_batches_total") == worker.batches
        assert shown(service, "worker_batches_aborted_total", cause="failed") == worker.failed_batches


async def test_gauges_show_the_backlog(access: Access, tmp_path: Path):
    destination, disabled, dead = (
        make_destination(access),
        make_destination(access, "disabled"),
        make_destination(access, "dead", tenant="globex"),
    )
    later = make_destination(access, "later", tenant="globex")
    pulled = make_destination(access, "device-01", mode="pull")
    fill(access, later, 3, stage="retry", due_in_s=3600)
    fill(access, destination, 2, due_in_s=-120)
    fill(access, disabled, 4, due_in_s=-3600)
    fill(access, pulled, 5, due_in_s=-3600)
    fill(access, dead, 1, stage="retry", limit=1, due_in_s=-60)
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE stream = %s",
            [disabled.stream],
        )
        owner.execute("UPDATE destination_health SET failing_since = now() WHERE stream = %s", [destination.stream])
        owner.execute("UPDATE destination_health SET settled = 1 WHERE stream = %s", [dead.stream])
        owner.execute(
            "WITH gone AS (DELETE FROM queue WHERE stream = %s RETURNING *) INSERT INTO settlements"
            " SELECT tenant, stream, sequence, 'dead', 'status_5xx', 'apollo', 1, 1 FROM gone",
            [dead.stream],
        )
        owner.execute(
            "INSERT INTO intents (tenant, project, destination, idempotency_key, data, created_at, due_at, code)"
            " VALUES ('acme', 'apollo', 'erp', 'key:0001', '{}', now() - interval '30 s', now(), 'payload_invalid'),"
            " ('acme', 'apollo', 'erp', 'abandoned', '{}', now() - interval '2 h', 'infinity', 'expired')"
        )
    settings = Settings(database_url=access.owner, roles_file=str(access.passfile), signing_keys_dir=str(tmp_path))
    async with running_service(settings, access) as service:
        await service.backlog.refresh()
        assert shown(service, "pending_deliveries") == 3 + 2 + 4 + 5
        assert shown(service, "paused_deliveries") == 4
        assert shown(service, "failing_destinations") == 1
        assert 120 <= (shown(service, "overdue_seconds") or 0) < 3600
        assert shown(service, "dead_letters") == 1
        assert shown(service, "intents") == 2
        assert 30 <= (shown(service, "intent_age_seconds") or 0) < 3600


async def test_an_intent_that_waits_for_an_earlier_one_has_an_age(access: Access, database: Database):
    """Like an abandoned intent, it has no due time."""
    make_destination(access)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO intents (tenant, project, destination, idempotency_key, data, created_at, due_at, code) VALUES"
            " ('acme', 'apollo', 'erp', 'key:0001', '{}', now() - interval '1 h', 'infinity', 'destination_full')"
        )
    assert (await database.transact(read_intents, tenant=None))["intent_age_s"] >= 3600


@pytest.mark.parametrize("tried_s", [0, 1_800])
async def test_a_failing_destination_is_overdue_only_since_its_last_attempt(
    access: Access, tmp_path: Path, tried_s: int
):
    """Regression: deliveries that waited for the rare probes of a dead receiver raised the alert to add workers."""
    make_destination(access, queued=2, due_in_s=-3600)
    failing = "UPDATE destination_health SET failing_since = now() - interval '1 day', last_failure_at = now() - %s"
    sql(access, failing + " * interval '1 s'", [tried_s])
    settings = Settings(database_url=access.owner, roles_file=str(access.passfile), signing_keys_dir=str(tmp_path))
    async with running_service(settings, access) as service:
        await service.backlog.refresh()
        assert tried_s <= (shown(service, "overdue_seconds") or 0) < tried_s + 1_800


@pytest.mark.parametrize("is_failing", [False, True])
async def test_deliveries_behind_a_slow_ordered_push_are_overdue(access: Access, tmp_path: Path, is_failing: bool):
    """Regression: the gauge was zero while the head was in flight, so a growing backlog raised no alert."""
    make_destination(access, queued=3, due_in_s=-3600)
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = false")
        owner.execute(
            "UPDATE queue SET stage = 'leased', attempt = 1, token = gen_random_uuid(),"
            " due_at = now() + interval '1 h' WHERE sequence = 1"
        )
        if is_failing:
            owner.execute("UPDATE destination_health SET failing_since = now() - interval '1 h'")
    settings = Settings(database_url=access.owner, roles_file=str(access.passfile), signing_keys_dir=str(tmp_path))
    async with running_service(settings, access) as service:
        await service.backlog.refresh()
        assert ((shown(service, "overdue_seconds") or 0) >= 3600) != is_failing


async def test_gauges_are_zero_when_nothing_is_due(access: Access, tmp_path: Path):
    make_destination(access, queued=3, stage="retry", due_in_s=3600)
    settings = Settings(database_url=access.owner, roles_file=str(access.passfile), signing_keys_dir=str(tmp_path))
    async with running_service(settings, access) as service:
        await service.backlog.refresh()
        assert [shown(service, name) for name in ("overdue_seconds", "dead_letters", "intents")] == [0, 0, 0]


@pytest.mark.parametrize("max_rows", [0, 1])
async def test_a_webhook_within_the_row_limit_counts_as_overdue(
    access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, max_rows: int
):
    monkeypatch.setattr("postseal.service.backlog.MAX_SUBSCRIPTIONS", max_rows)
    make_destination(access, queued=1, stage="retry", due_in_s=3600)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
            INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
            INSERT INTO webhooks VALUES ('acme', 'apollo', 'billing', 99, 'https://127.0.0.1:1/', 'json', false, 1, 1);
            INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
            INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now() - interval '1 hour', false)
        """)
    settings = Settings(database_url=access.owner, roles_file=str(access.passfile), signing_keys_dir=str(tmp_path))
    async with running_service(settings, access) as service:
        await service.backlog.refresh()
        assert ((shown(service, "overdue_seconds") or 0) >= 3600) == bool(max_rows)


async def test_failing_claims_make_the_process_unready(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.service.status.PROBE_DEADLINE_S", 60.0)
    make_destination(access, queued=1)
    sql(access, "ALTER TABLE attempts RENAME code TO lost")
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(86_400))
    with capture_logs() as logs:
        async with serving(access, tmp_path, at_once()) as (service, worker):
            await until_async(lambda: worker.failed_batches >= 2 * FAILURES_IN_A_ROW)
            with pytest.raises(Unavailable, match="UndefinedColumn"):
                await service.readiness.require()
    assert [line["event"] for line in logs].count("batch_failed") == 1


async def test_a_worker_without_connections_is_reported_but_the_process_stays_ready(
    access: Access, cluster: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Requests still work. A connection limit affects all processes, so failing the probe would stop ingest too."""
    monkeypatch.setattr("postseal.service.status.PROBE_DEADLINE_S", 60.0)
    monkeypatch.setattr("postseal.service.status.PROBE_CACHE_S", 0.0)
    make_destination(access, queued=1)
    settings = Settings(deployment_key_file=str(make_key(tmp_path)), signing_keys_dir=str(tmp_path), poll_s=0.02)
    async with running_service(settings, access) as service:
        await service.readiness.require()  # Each pool of the service now has a connection.
        with psycopg.connect(cluster.owner, autocommit=True) as owner:
            name = conninfo_to_dict(access.owner)["dbname"]
            owner.execute(f'ALTER DATABASE "{name}" CONNECTION LIMIT 0'.encode())
        with monkeypatch.context() as patch, capture_logs() as logs:
            patch.setattr("postseal.database.pool.POOL_WAIT_S", 0.1)
            async with running_worker(settings, access, sender=at_once()) as delivery:
                service.sampler.watch(delivery.worker, delivery.database)
                service.readiness.watch(delivery.database)
                await until_async(lambda: (shown(service, "pool_timeouts_total", pool="worker") or 0) > 3)
                await until_async(lambda: any("too many connections" in str(line.get("why")) for line in logs))
        await service.readiness.require()
    assert delivery.worker.totals.delivered == 0


@pytest.mark.parametrize("code", [None, "destination_full"])
async def test_abandoned_intents_hide_no_stall(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, code: str | None
):
    monkeypatch.setattr("postseal.service.backlog.MAX_INTENTS", 1)
    insert_intent(access, code="expired", due_at="infinity")
    insert_intent(access, code=code, created_at="2020-01-01Z")
    assert (await database.transact(read_intents, tenant=None))["intent_age_s"] >= 3600


async def test_one_tenants_destinations_do_not_fill_the_sample(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.service.backlog.MAX_QUEUED_STREAMS", 4)
    for name in "abcd":
        make_destination(access, name, queued=1, stage="retry", due_in_s=3600)
    make_destination(access, tenant="zeta", queued=1, due_in_s=-600)
    assert (await database.transact(read_overdue, tenant=None))["overdue_s"] >= 600
