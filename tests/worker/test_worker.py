"""The running worker: fairness, wake-ups, shutdown and recovery."""

import asyncio
import time
from collections.abc import Callable

import pytest
from mailing import (
    Clock,
    FakeSender,
    answering,
    at_once,
    delivering,
    fill,
    make_all_due,
    make_box,
    make_worker,
    stages,
    while_closed,
)
from structlog.testing import capture_logs

from fleet import as_owner
from own_server import own_server
from postseal.database import pool
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import schedule, worker
from postseal.delivery.push.http import PushRequest
from postseal.delivery.schedule import HasRoom, RoundRobin, Turn
from postseal.limits import Rate
from postseal.rules.delivery import AttemptResult, Code
from until import PATIENCE_S, until_async

pytestmark = pytest.mark.anyio


class Watched(RoundRobin):
    """Records scans and turns, and signals when nothing is due."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        super().__init__(database, clock)
        self.scans = 0
        self.turns: list[tuple[str, int]] = []
        """The tenant, and the number of scans before its turn."""
        self.idle = asyncio.Event()

    async def next_turn(self, has_room: HasRoom) -> Turn | None:
        """Return the next scheduling round."""
        turn = await super().next_turn(has_room)
        if turn is None:
            self.idle.set()
        else:
            self.turns.append((turn.tenant, self.scans))
        return turn

    async def _scan(self) -> None:
        self.scans += 1
        await super()._scan()


async def test_each_delivery_is_sent_once(access: Access, database: Database):
    boxes = [make_box(access, name, tenant=tenant) for tenant in ("acme", "globex") for name in ("erp", "crm")]
    for box in boxes:
        fill(access, box, 150)
    sender = at_once()
    async with make_worker(database, sender) as one:
        await until_async(lambda: len(sender.ended) >= 600)
    assert stages(access, *boxes) == {"delivered": 600}
    assert len({mail.delivery for mail in sender.ended}) == 600
    assert one.totals.delivered == one.totals.claimed == 600
    assert one.in_flight == 0


async def test_two_workers_never_send_the_same_delivery(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 400)
    senders = [at_once(), at_once()]
    workers = [make_worker(database, sender, seed=n) for n, sender in enumerate(senders)]
    async with workers[0], workers[1]:
        await until_async(lambda: sum(len(sender.ended) for sender in senders) >= 400)
    assert stages(access, box) == {"delivered": 400}
    assert sum(len(sender.begun) for sender in senders) == 400


async def assert_other_tenant_is_served(access: Access, rows: int) -> None:
    dead = [make_box(access, f"dead-{n}", tenant="acme") for n in range(10)]
    for box in dead:
        fill(access, box, rows // len(dead))
    alive = make_box(access, "alive", tenant="globex")
    fill(access, alive, 1)

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.tenant == "acme":
            await asyncio.Event().wait()
        return AttemptResult()

    sender = FakeSender(answer)
    async with delivering(access) as database:
        watched = Watched(database, asyncio.get_running_loop().time)
        async with make_worker(database, sender, scheduler=watched, stop_grace_s=0.0) as one:
            await until_async(lambda: len(sender.ended) == 1)
            assert "globex" in [tenant for tenant, _ in watched.turns[:2]]
            # All in-flight requests of the first tenant now hang. The next scan finds a new tenant.
            await until_async(lambda: one.in_flight >= 160)
            for count in range(2, 5):
                scans, turns = watched.scans, len(watched.turns)
                fill(access, alive, 1)
                await until_async(lambda count=count: len(sender.ended) == count)
                # Another scan may have found it before it was claimed.
                seen_after = next(after for tenant, after in watched.turns[turns:] if tenant == "globex")
                assert seen_after <= scans + 1
            await until_async(lambda: one.in_flight == 160)
    assert stages(access, alive) == {"delivered": 4}
    assert stages(access, *dead)["leased"] == 0


async def test_a_hanging_backlog_does_not_delay_another_tenant(access: Access):
    await assert_other_tenant_is_served(access, 10_000)


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("rows", [100_000, 1_000_000])
async def test_a_huge_hanging_backlog_does_not_delay_another_tenant(access: Access, rows: int):
    await assert_other_tenant_is_served(access, rows)


async def test_hanging_receivers_do_not_block_a_healthy_receiver_of_the_same_tenant(access: Access, database: Database):
    for n in range(60):
        fill(access, make_box(access, f"dead-{n}"), 20)
    alive = make_box(access, "alive")

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.destination != "alive":
            await asyncio.Event().wait()
        return AttemptResult()

    async with make_worker(database, FakeSender(answer), cycles=1, stop_grace_s=0.0) as one:
        await until_async(lambda: one.in_flight >= worker.PUSHES_PER_CYCLE // 2)
        fill(access, alive, 20)
        await until_async(lambda: stages(access, alive) == {"delivered": 20})


async def test_a_tenant_that_fails_fast_gets_only_every_second_turn(access: Access, database: Database):
    busy, other = make_box(access, tenant="acme"), make_box(access, tenant="globex")
    fill(access, busy, 2_000)
    fill(access, other, 160)

    turns: list[int] = []

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.tenant == "acme":
            return AttemptResult(Code.STATUS_5XX)
        turns.append(one.turns)
        return AttemptResult()

    sender = FakeSender(answer)
    async with make_worker(database, sender, cycles=1) as one:
        await until_async(lambda: sum(mail.tenant == "globex" for mail in sender.ended) == 160)
    assert turns[159] <= 2 * 160 / 16 + 2


async def test_many_hanging_tenants_leave_room_for_another(access: Access, database: Database):
    for n in range(40):
        fill(access, make_box(access, tenant=f"tenant-{n}"), 40)
    alive = make_box(access, tenant="zzz")

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.tenant != "zzz":
            await asyncio.Event().wait()
        return AttemptResult()

    sender = FakeSender(answer)
    async with make_worker(database, sender, cycles=2, stop_grace_s=0.0) as one:
        await until_async(
            lambda: one.in_flight >= 2 * worker.PUSHES_PER_CYCLE - 16,
        )
        fill(access, alive, 3)
        await until_async(lambda: stages(access, alive) == {"delivered": 3})


async def test_a_tenant_whose_rows_are_locked_leaves_connections_to_the_others(access: Access, database: Database):
    for n in range(30):
        fill(access, make_box(access, f"box-{n}", tenant="acme"), 100)
    alive = make_box(access, tenant="globex")
    with as_owner(access) as locking, as_owner(access) as watching:

        def waiting() -> int:
            return watching.execute(
                "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
            ).rowcount

        locking.execute("BEGIN")
        locking.execute("SELECT FROM destination_health WHERE tenant = 'acme' FOR UPDATE")
        async with make_worker(database, at_once()) as one:
            await until_async(lambda: waiting() == 3)
            for count in range(1, 6):
                fill(access, alive, 1)
                one.wake()
                await until_async(lambda count=count: stages(access, alive) == {"delivered": count})
                assert waiting() <= 3
            locking.execute("ROLLBACK")


async def test_an_idle_worker_is_woken(access: Access, database: Database):
    box = make_box(access)
    sender, watched = at_once(), Watched(database, asyncio.get_running_loop().time)
    async with make_worker(database, sender, scheduler=watched, poll_s=60.0) as one:
        for count in range(1, 4):
            await watched.idle.wait()
            watched.idle.clear()
            fill(access, box, 1)
            one.wake()
            await until_async(lambda count=count: len(sender.ended) == count)


async def test_a_wake_up_right_after_a_scan_is_not_lost(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "MIN_SCAN_GAP_S", 1.0)
    monkeypatch.setattr(worker, "MIN_SCAN_GAP_S", 1.0)
    box = make_box(access)
    sender, watched = at_once(), Watched(database, asyncio.get_running_loop().time)
    async with make_worker(database, sender, scheduler=watched, poll_s=60.0) as one:
        await watched.idle.wait()
        assert watched.scans == 1
        fill(access, box, 1)
        one.wake()
        await until_async(lambda: len(sender.ended) == 1)


async def test_an_idle_worker_polls(access: Access, database: Database):
    box = make_box(access)
    sender, watched = at_once(), Watched(database, asyncio.get_running_loop().time)
    async with make_worker(database, sender, scheduler=watched, poll_s=0.1):
        await watched.idle.wait()
        fill(access, box, 1)
        await until_async(lambda: len(sender.ended) == 1)


async def test_a_rate_limited_tenant_resumes_by_itself(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 16 * 4)
    sender = at_once()
    async with make_worker(database, sender, rate=Rate(5.0, 1)) as one:
        began_s = time.monotonic()
        await until_async(lambda: len(sender.ended) == 64)
        assert time.monotonic() - began_s >= 0.55
        assert one._limiter.granted.permits >= 4
    assert stages(access, box) == {"delivered": 64}


async def test_stop_lets_pushes_finish_within_the_grace_period(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 100)
    gate, stop = asyncio.Event(), asyncio.Event()
    sender = while_closed(gate)
    one = make_worker(database, sender, stop_grace_s=20.0)
    running = asyncio.create_task(one.run(stop))
    await until_async(lambda: len(sender.begun) == 16)
    stop.set()
    await until_async(lambda: one._is_stopping)
    gate.set()
    await running
    assert (len(sender.begun), sender.cut) == (16, [])
    assert stages(access, box) == {"delivered": 16, "fresh": 84}


async def test_pushes_cancelled_by_a_stop_cost_no_attempt(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 100)
    sender = while_closed(asyncio.Event())
    one = make_worker(database, sender, stop_grace_s=0.1)
    async with one:
        await until_async(lambda: len(sender.begun) == 16)
    assert (len(sender.cut), one.totals.released, one.in_flight) == (16, 16, 0)
    assert stages(access, box) == {"fresh": 100}
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM attempts").fetchall() == []
        assert owner.execute("SELECT DISTINCT attempt_limit - attempt FROM queue").fetchall() == [(8,)]


async def test_the_grace_period_starts_at_stop(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 100)
    sender = while_closed(asyncio.Event())
    async with make_worker(database, sender, stop_grace_s=0.1) as one:
        await until_async(lambda: len(sender.begun) == 16)
        one.stop()
        await until_async(lambda: stages(access, box) == {"fresh": 100})


async def test_cancelling_the_worker_skips_the_grace_period(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 100)
    sender = while_closed(asyncio.Event())
    running = asyncio.create_task(make_worker(database, sender, stop_grace_s=60.0).run(asyncio.Event()))
    await until_async(lambda: len(sender.begun) == 16)
    running.cancel()
    async with asyncio.timeout(PATIENCE_S):
        await asyncio.wait({running})
    assert running.cancelled()
    assert stages(access, box) == {"fresh": 100}


async def test_a_failed_batch_affects_no_other_batch_and_logs_no_row(access: Access, database: Database):
    bad, good = make_box(access, tenant="acme"), make_box(access, tenant="globex")
    fill(access, bad, 3)
    fill(access, good, 3)
    with as_owner(access) as owner:
        owner.execute(
            "CREATE FUNCTION fault() RETURNS trigger LANGUAGE plpgsql AS "
            "$$ BEGIN RAISE EXCEPTION 'canary-row' USING ERRCODE = '22000'; END $$"
        )
        owner.execute(
            "CREATE TRIGGER fault BEFORE INSERT ON settlements FOR EACH ROW WHEN (new.tenant = 'acme') "
            "EXECUTE FUNCTION fault()"
        )
    with capture_logs() as logs:
        sender = at_once()
        async with make_worker(database, sender) as one:
            await until_async(lambda: stages(access, good) == {"delivered": 3} and one.failed_turns == 1)
        assert "canary" not in str(logs)
        assert [(entry["event"], entry["sqlstate"]) for entry in logs if "sqlstate" in entry] == [
            ("turn_failed", "22000")
        ]
    assert stages(access, bad) == {"leased": 3}
    with as_owner(access) as owner:
        owner.execute("DROP TRIGGER fault ON settlements")
    make_all_due(access)
    async with make_worker(database, sender):
        await until_async(lambda: stages(access, bad) == {"delivered": 3})


async def test_the_worker_survives_a_database_restart(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pool, "POOL_WAIT_S", 0.5)
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.2)
    with own_server() as server, capture_logs() as logs:
        box = make_box(server.access)
        fill(server.access, box, 40)
        gate = asyncio.Event()
        sender = while_closed(gate)
        async with delivering(server.access) as database, make_worker(database, sender):
            await until_async(lambda: len(sender.begun) == 16)
            await asyncio.to_thread(server.stop)
            gate.set()
            await until_async(lambda: len(sender.ended) == 16)
            failed = len(logs)
            await until_async(lambda: len(logs) >= failed + 4)
            await asyncio.to_thread(server.start)
            await until_async(lambda: len(sender.ended) >= 40)
            await until_async(lambda: stages(server.access, box) == {"delivered": 40})
        assert len(sender.begun) == 40


async def test_the_workers_clock_does_not_decide_what_is_due(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 20)
    fill(access, box, 1, due_in_s=1800)
    for ahead_s in (-time.monotonic() - 3600.0, 3600.0):
        sender = answering(AttemptResult(Code.STATUS_5XX))
        report = await make_worker(database, sender, clock=Clock(ahead_s)).run_once()
        assert report is not None
        assert report.counts.retried == (16 if ahead_s < 0 else 4)
        with as_owner(access) as owner:
            rows = owner.execute(
                "SELECT count(*) FROM queue JOIN attempts USING (tenant, stream, sequence) "
                "WHERE stage = 'retry' AND due_at - ended_at BETWEEN interval '3 s' AND interval '6 s'"
            ).fetchone()
        assert rows == ((16,) if ahead_s < 0 else (20,))
    assert stages(access, box) == {"retry": 20, "fresh": 1}


async def test_expiry_frees_room_without_a_claim(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Expired deliveries kept an offline device and a disabled destination full. A delivery in flight stays."""
    monkeypatch.setattr(worker, "EXPIRE_EVERY_S", 0.05)
    offline, disabled = make_box(access, "device-01", mode="pull"), make_box(access, tenant="other")
    for box in (offline, disabled):
        fill(access, box, 602)
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE mode = 'push'")
        owner.execute("UPDATE queue SET expires_at = now() + (sequence = 1)::int * interval '1 hour'")
        owner.execute(
            "UPDATE queue SET stage = 'leased', token = gen_random_uuid(), due_at = now() + interval '1 hour'"
            " WHERE sequence = 2"
        )
    async with make_worker(database, at_once()):
        await until_async(lambda: stages(access, offline, disabled) == {"expired": 1200, "fresh": 2, "leased": 2})
    with as_owner(access) as owner:
        assert owner.execute("SELECT settled FROM destination_health").fetchall() == [(600,), (600,)]
