"""The running worker: fairness, wake-ups, shutdown and recovery."""

import asyncio
import time

import psycopg
import pytest
from queueing import (
    LONG_S,
    FakeSender,
    StillClock,
    at_once,
    batch_worker,
    blocked,
    delivering,
    fill,
    make_all_due,
    make_destination,
    make_worker,
    run_batch,
    sql,
    stages,
    time_out_batches,
)
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import own_server
from postseal.database import pool
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import pending, queue, schedule, worker
from postseal.delivery.schedule import RoundRobin
from postseal.limits import Rate
from postseal.rules.delivery import AttemptResult, Code
from postseal.rules.flow import MIN_TAKEOVER_S
from until import until_async, until_count

pytestmark = pytest.mark.anyio


async def test_two_workers_send_each_delivery_once_within_their_limits(access: Access, database: Database):
    for n in range(4):
        make_destination(access, f"erp-{n}", tenant=f"tenant-{n % 2}", queued=100)
    sender = FakeSender(lambda _: asyncio.sleep(0.002, AttemptResult()))
    first, second = (make_worker(database, sender, seed=n, destination_concurrency=8) for n in range(2))
    async with first, second:
        await until_count(lambda: len(sender.ended), 400)
    assert stages(access) == {"delivered": 400}
    assert len(sender.begun) == first.totals.delivered + second.totals.delivered == 400
    assert sum(count for key, count in (first.outcomes + second.outcomes).items() if key[2] == "delivered") == 400
    assert max(sender.most.values()) <= 2 * 8
    assert first.in_flight == second.in_flight == 0


async def test_a_slowed_worker_sends_alone_until_it_falls_silent(access: Access, database: Database, clock: StillClock):
    destination = make_destination(access, queued=2)
    answers = [AttemptResult()] * 9 + [AttemptResult(Code.RATE_LIMITED, 1.0)]
    slowed = batch_worker(database, FakeSender(lambda _: asyncio.sleep(0, answers.pop())), clock=clock)
    other = batch_worker(database, at_once(), clock=clock)
    assert (await run_batch(slowed)).delivered == 1
    sql(access, "UPDATE destination_health SET paused_until = NULL")
    make_all_due(access)
    clock.now_s += 2
    assert await other.run_once() is None
    assert (await run_batch(slowed)).delivered == 1

    fill(access, destination, 1)
    clock.now_s += 2
    assert await other.run_once() is None
    clock.now_s += MIN_TAKEOVER_S
    assert (await run_batch(other)).delivered == 1


@pytest.mark.parametrize(
    ("tenants", "hanging", "queued", "in_flight", "tenant"),
    [
        (1, 20, 20, 64, "tenant-0"),
        (1, 8, 500, 64, "other"),
        (20, 20, 20, 120, "other"),
        pytest.param(1, 8, 125_000, 64, "other", marks=pytest.mark.soak),
    ],
)
async def test_hanging_receivers_do_not_block_a_healthy_receiver(
    access: Access, database: Database, *, tenants: int, hanging: int, queued: int, in_flight: int, tenant: str
):
    for n in range(hanging):
        make_destination(access, f"hanging-{n}", tenant=f"tenant-{n % tenants}", queued=queued)
    sender = blocked()
    async with make_worker(database, sender, max_batches=1, max_pushes=512, stop_grace_s=0.0) as one:
        await until_async(lambda: len(sender.begun) >= in_flight)
        make_destination(access, "healthy", tenant=tenant, queued=20)
        await until_async(lambda: one.totals.delivered == 20)


@pytest.mark.parametrize("is_due_at_start", [True, False])
async def test_a_new_worker_serves_a_healthy_destination_beside_failing_ones(
    access: Access, database: Database, is_due_at_start: bool
):
    """Destinations that were known to hang took all permits of their tenant."""
    for n in range(14):
        make_destination(access, f"hanging-{n}", queued=2, stage="retry")
    sql(access, "UPDATE destination_health SET failing_since = now()")
    healthy, sender = make_destination(access, "healthy", queued=int(is_due_at_start)), blocked()
    async with make_worker(database, sender, max_pushes=32, stop_grace_s=0.0) as one:
        await until_async(lambda: sender.now.total() >= 6)
        fill(access, healthy, 1)
        await until_async(lambda: one.totals.delivered == 1 + is_due_at_start)


async def test_a_quick_receiver_keeps_its_concurrency_beside_hanging_receivers(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The hanging receivers took the tenant's share, which left one request at a time."""
    for module in (schedule, worker):
        monkeypatch.setattr(module, "QUICK_S", LONG_S)
    healthy, sender = make_destination(access, "healthy", queued=1), blocked()
    async with make_worker(database, sender, max_batches=1, max_pushes=512, stop_grace_s=0.0) as one:
        await until_async(lambda: one.totals.delivered == 1)
        for n in range(10):
            make_destination(access, f"hanging-{n}", queued=16)
        await until_async(lambda: sender.now.total() >= 64)
        sender.answer = lambda _: asyncio.Future[AttemptResult]()
        fill(access, healthy, 16)
        await until_async(lambda: sender.now["healthy"] == 16)


async def test_a_tenant_whose_rows_are_locked_leaves_connections_to_the_others(access: Access, database: Database):
    make_destination(access, queued=16 * 8)
    alive = make_destination(access, tenant="globex")
    with as_owner(access) as locking, as_owner(access) as watching:

        def waiting() -> int:
            return watching.execute(
                "SELECT FROM pg_stat_activity WHERE datname = current_database()"
                " AND wait_event IN ('tuple', 'transactionid')"
            ).rowcount

        locking.execute("BEGIN")
        locking.execute("SELECT FROM destination_health WHERE tenant = 'acme' FOR UPDATE")
        async with make_worker(database, at_once()) as one:
            await until_async(lambda: waiting() >= 3)
            for count in range(1, 3):
                fill(access, alive, 1)
                one.wake()
                await until_async(lambda count=count: stages(access, alive) == {"delivered": count})
                assert waiting() <= 3
            locking.execute("ROLLBACK")


@pytest.mark.parametrize("is_woken", [True, False])
async def test_an_idle_worker_polls_and_loses_no_wake_up_right_after_a_scan(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, is_woken: bool
):
    monkeypatch.setattr(schedule, "MIN_SCAN_GAP_S", 0.3)
    monkeypatch.setattr(worker, "MIN_SCAN_GAP_S", 0.3)
    sender, scheduler = at_once(), RoundRobin(database, time.monotonic)
    async with make_worker(database, sender, scheduler=scheduler, poll_s=LONG_S if is_woken else 0.1) as one:
        await until_async(lambda: scheduler._scan_took_s > 0)
        make_destination(access, queued=1)
        if is_woken:
            one.wake()
        await until_async(lambda: len(sender.ended) == 1)


async def test_a_rate_limited_tenant_resumes_by_itself(access: Access, database: Database):
    make_destination(access, queued=16 * 4)
    sender = at_once()
    began_s = time.monotonic()
    async with make_worker(database, sender, rate=Rate(20.0, 1)):
        await until_async(lambda: len(sender.ended) == 64)
        assert time.monotonic() - began_s >= 0.14
    assert stages(access) == {"delivered": 64}


async def test_pushes_cancelled_by_a_stop_cost_no_attempt(access: Access, database: Database):
    make_destination(access, queued=100)
    sender = blocked()
    one = make_worker(database, sender, stop_grace_s=0.1)
    async with one:
        await until_async(lambda: len(sender.begun) == 16)
        one.stop()  # The grace period starts here, not at the end of the block.
        await until_async(lambda: one.totals.released == 16)
    assert (len(sender.cancelled), one.totals.released, one.in_flight) == (16, 16, 0)
    assert stages(access) == {"fresh": 100}
    assert sql(access, "SELECT 1 FROM attempts") == []
    assert sql(access, "SELECT DISTINCT attempt_limit - attempt FROM queue") == [(8,)]


async def test_cancelling_the_worker_skips_the_grace_period(access: Access, database: Database):
    make_destination(access, queued=100)
    sender = blocked()

    async def run() -> None:
        async with make_worker(database, sender, stop_grace_s=LONG_S):
            await asyncio.Event().wait()

    running = asyncio.create_task(run())
    await until_async(lambda: len(sender.begun) == 16)
    running.cancel()
    await until_async(running.cancelled)
    assert stages(access) == {"fresh": 100}


async def test_a_failed_batch_affects_no_other_batch_and_logs_no_row(access: Access, database: Database):
    bad, good = make_destination(access, tenant="acme"), make_destination(access, tenant="globex")
    fill(access, bad, 3)
    fill(access, good, 3)
    sql(
        access,
        "CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS "
        "$$ BEGIN RAISE EXCEPTION 'canary-row' USING ERRCODE = '22000'; END $$",
    )
    sql(
        access,
        "CREATE TRIGGER fault BEFORE INSERT ON settlements FOR EACH ROW WHEN (new.tenant = 'acme') "
        "EXECUTE FUNCTION fault()",
    )
    with capture_logs() as logs:
        sender = at_once()
        async with make_worker(database, sender) as one:
            await until_async(lambda: stages(access, good) == {"delivered": 3} and one.failed_batches == 1)
        assert "canary" not in str(logs)
        assert [entry["sqlstate"] for entry in logs if entry["event"] == "batch_failed"] == ["22000"]
    assert stages(access, bad) == {"leased": 3}


async def test_a_push_that_a_database_error_interrupts_costs_no_attempt(access: Access, database: Database):
    """One failed settlement charged the other pushes of its batch, and made dead letters of them."""
    fill(access, make_destination(access), 2)
    sql(access, "UPDATE queue SET attempt_limit = 1")
    sql(access, "CREATE SEQUENCE calls")
    sql(access, "GRANT USAGE ON calls TO PUBLIC")
    sql(access, "ALTER TABLE settlements ADD CHECK (nextval('calls') > 1)")
    sender = FakeSender(lambda _: asyncio.sleep(LONG_S * (len(sender.begun) - 1), AttemptResult()))
    with pytest.raises(psycopg.errors.CheckViolation):
        await make_worker(database, sender).run_once()
    assert stages(access) == {"delivered": 1, "fresh": 1}


async def test_the_worker_survives_a_database_restart(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.5)
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.2)
    with own_server() as server, capture_logs() as logs:
        make_destination(server.access, queued=40)
        gate = asyncio.Event()
        sender = blocked(gate)
        async with delivering(server.access) as database, make_worker(database, sender):
            await until_async(lambda: len(sender.begun) == 16)
            await asyncio.to_thread(server.stop)
            gate.set()
            await until_async(lambda: len(sender.ended) == 16)
            failed = len(logs)
            await until_async(lambda: len(logs) >= failed + 4)
            monkeypatch.setattr(pool, "POOL_WAIT_S", 5.0)
            await asyncio.to_thread(server.start)
            await until_async(lambda: len(sender.ended) >= 40)
            await until_async(lambda: stages(server.access) == {"delivered": 40})
        assert len(sender.begun) == 40


async def test_expiry_frees_room_without_a_claim(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Expired deliveries kept an offline device and a disabled destination full. A delivery in flight stays."""
    monkeypatch.setattr(worker, "EXPIRE_EVERY_S", 0.05)
    offline, disabled = make_destination(access, "device-01", mode="pull"), make_destination(access, tenant="other")
    for destination in (offline, disabled):
        fill(access, destination, 602)
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE mode = 'push'")
        owner.execute("UPDATE queue SET expires_at = now() + (sequence = 1)::int * interval '1 hour'")
        owner.execute(
            "UPDATE queue SET stage = 'leased', token = gen_random_uuid(), due_at = now() + interval '1 hour'"
            " WHERE sequence = 2"
        )
    async with make_worker(database, at_once()):
        await until_async(lambda: stages(access, offline, disabled) == {"expired": 1200, "fresh": 2, "leased": 2})
    assert sql(access, "SELECT settled FROM destination_health") == [(600,), (600,)]


async def test_a_mass_expiry_does_not_delay_another_tenant(access: Access, database: Database):
    for tenant, count in (("acme", pending.MAX_STEP_ROWS + 1), ("other", 1)):
        fill(access, make_destination(access, tenant=tenant), count)
    sql(access, "UPDATE queue SET expires_at = now() - (tenant = 'acme')::int * interval '1 hour'")
    found = await database.transact(pending.find_expired, tenant=None)
    assert {tenant: len(keys) for tenant, keys in found} == {"acme": pending.MAX_STEP_ROWS // 2, "other": 1}


async def test_one_transaction_expires_the_deliveries_of_many_destinations(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """With a transaction for each device, an expired broadcast delayed the expiry of all tenants by minutes."""
    monkeypatch.setattr(worker, "EXPIRE_EVERY_S", 0.05)
    for name in "abc":
        fill(access, make_destination(access, name, mode="pull"), 1)
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET expires_at = now()")
    async with make_worker(database, at_once()):
        await until_async(lambda: stages(access) == {"expired": 3})
    assert len(sql(access, "SELECT DISTINCT xmin::text FROM settlements")) == 1


async def test_claims_are_bounded_in_bytes_and_the_rest_is_not_delayed(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setitem(queue.CLAIM_BYTES, "push", 1024 * 1024)
    pulled = make_destination(access, "device", mode="pull", queued=10)
    for n in range(2):
        make_destination(access, f"erp-{n}", queued=10)
    sql(access, "UPDATE payloads SET payload = repeat('x', 250000)::bytea")
    limits = [queue.ClaimLimit(pulled.stream, 100, 100)]
    claimed = await database.transact(
        lambda c: queue.claim(c, "acme", limits, mode="pull", lease_s=LONG_S), tenant="acme"
    )
    assert len(claimed.leases) == 3
    assert stages(access, pulled) == {"leased": 3, "fresh": 7}
    async with make_worker(database, at_once(), poll_s=LONG_S) as one:
        await until_async(lambda: one.totals.delivered == 20)


async def test_a_destination_is_slow_while_its_push_hangs(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    destination = make_destination(access)
    async with make_worker(database, blocked(), stop_grace_s=0.0) as one:
        one._concurrency.record_duration("acme", destination.stream, 0.0)
        monkeypatch.setattr(worker, "QUICK_S", 0.01, raising=False)
        fill(access, destination, 1)
        await until_async(lambda: not one._concurrency.quick["acme"])


@pytest.mark.parametrize("code", [Code.SEND_TIMEOUT, Code.CONNECT_TIMEOUT, Code.STATUS_4XX, None])
async def test_a_timeout_in_a_frozen_worker_costs_no_attempt(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, code: Code | None
):
    """Without a code, the batch times out. A receiver responds with 408 if a new connection stays silent."""
    monkeypatch.setattr(worker, "STALL_S", 0.04, raising=False)

    async def freeze(_request: object) -> AttemptResult:
        time.sleep(0.1)
        if code is None:
            time_out_batches(one)
            await asyncio.Event().wait()
        return AttemptResult(code, status=408 if code is Code.STATUS_4XX else None)

    make_destination(access, queued=1, limit=1)
    async with make_worker(database, FakeSender(freeze), stop_grace_s=0.0) as one:
        await until_async(lambda: one.totals.released + one.totals.dead > 0)
    assert one.totals.dead == 0


async def test_a_slow_receiver_that_succeeds_keeps_its_concurrency_beside_hanging_receivers(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The hanging receivers took the tenant's share of the slow pool, which left one request at a time."""
    monkeypatch.setattr(schedule, "QUICK_S", 0.0)  # every push is slow
    healthy, sender = make_destination(access, "healthy", queued=1), blocked()
    async with make_worker(database, sender, max_batches=1, max_pushes=512, stop_grace_s=0.0) as one:
        await until_async(lambda: one.totals.delivered == 1)
        for n in range(10):
            make_destination(access, f"hanging-{n}", queued=16)
        await until_async(lambda: len(+sender.now) == 10)
        sender.answer = lambda _: asyncio.Future[AttemptResult]()
        fill(access, healthy, 16)
        await until_async(lambda: sender.now["healthy"] == 16)
