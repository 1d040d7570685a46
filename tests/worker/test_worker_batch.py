"""One batch: its limits, its leases, and the state it leaves after each kind of failure."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Coroutine
from typing import Any, TypeVar

import msgspec
import pytest
from mailing import (
    KEY,
    Clock,
    FakeSender,
    answering,
    at_once,
    cut_off,
    fill,
    make_all_due,
    make_box,
    make_worker,
    stages,
    while_closed,
)
from structlog.testing import capture_logs

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.delivery import schedule, worker
from postseal.delivery.destinations import resume
from postseal.delivery.push.http import HttpSender, PushRequest
from postseal.delivery.push.secrets import DeploymentKey
from postseal.delivery.worker import Counts, Target, Targets
from postseal.errors import Unavailable
from postseal.limits import Rate
from postseal.rules.delivery import AttemptResult, Code
from until import until_async

pytestmark = pytest.mark.anyio

T = TypeVar("T")


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 0.02)


async def run_batch(one: worker.Worker) -> Counts:
    report = await one.run_once()
    assert report is not None
    return report.counts


def row_of(access: Access, sequence: int) -> dict[str, Any]:
    with as_owner(access) as owner:
        cursor = owner.execute(
            "SELECT stage, attempt, attempt_limit, code, due_at > clock_timestamp() AS waits FROM queue "
            "WHERE sequence = %s",
            [sequence],
        )
        row = cursor.fetchone()
        assert row is not None
        assert cursor.description is not None
        return {column.name: value for column, value in zip(cursor.description, row, strict=True)}


async def test_a_stopped_worker_claims_nothing(access: Access, database: Database):
    fill(access, make_box(access), 3)
    one = make_worker(database, at_once())
    one.stop()
    assert await run_batch(one) == Counts()
    assert one._limiter.granted.requests == 0
    assert row_of(access, 1)["attempt"] == 0


async def test_a_rate_limited_tenant_does_not_delay_the_next_tenant(access: Access, database: Database):
    acme, globex = make_box(access, tenant="acme"), make_box(access, tenant="globex")
    fill(access, acme, 40)
    fill(access, globex, 5)
    sender = at_once()
    one = make_worker(database, sender, rate=Rate(0.001, 1))
    reports = [await one.run_once() for _ in range(3)]
    assert [(r.tenant, r.counts.claimed, r.counts.limited) for r in reports if r] == [
        ("acme", 16, 0),
        ("globex", 5, 0),
        ("acme", 0, 1),
    ]
    assert one._limiter.refused.requests == 1
    assert await one.run_once() is None
    assert one._limiter.refused.requests == 1
    assert stages(access, acme, globex) == {"delivered": 21, "fresh": 24}


async def test_a_claim_costs_one_rate_permit_and_returns_at_most_100(access: Access, database: Database):
    fill(access, make_box(access), 250)
    one = make_worker(database, at_once(), destination_concurrency=1000)
    reports = [await one.run_once() for _ in range(3)]
    assert [report.counts.claimed for report in reports if report] == [100, 100, 50]
    assert one._limiter.granted.permits == 3


async def test_all_batches_share_the_concurrency_limit_of_a_destination(access: Access, database: Database):
    boxes = [make_box(access, name) for name in ("erp", "crm")]
    for box in boxes:
        fill(access, box, 120)

    async def after_a_moment(_mail: PushRequest) -> AttemptResult:
        await asyncio.sleep(0.002)
        return AttemptResult()

    sender = FakeSender(after_a_moment)
    async with make_worker(database, sender, destination_concurrency=8, cycles=6):
        await until_async(lambda: len(sender.ended) >= 240)
    assert sender.most == {"erp": 8, "crm": 8}
    assert stages(access, *boxes) == {"delivered": 240}


async def test_destinations_share_each_batch(access: Access, database: Database):
    boxes = [make_box(access, f"box-{n}") for n in range(10)]
    for box in boxes:
        fill(access, box, 32)
    sender = at_once()
    one = make_worker(database, sender)
    begun: list[Counter[str]] = []
    for _ in range(4):
        sender.begun.clear()
        await one.run_once()
        begun.append(Counter(mail.destination for mail in sender.begun))
    assert [each.total() for each in begun] == [100, 100, 100, 20]
    assert all(most <= 16 for each in begun for most in each.values())
    assert len(begun[0] + begun[1]) == len(boxes)


async def test_first_attempts_get_half_of_a_batch_despite_a_retry_backlog(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 3_000, stage="retry")
    fill(access, box, 130)
    sender = at_once()
    one = make_worker(database, sender, destination_concurrency=100)
    firsts = []
    for _ in range(4):
        sender.begun.clear()
        report = await one.run_once()
        assert report is not None
        firsts.append((report.counts.claimed, sum(mail.attempt == 1 for mail in sender.begun)))
    assert firsts == [(100, 50), (100, 50), (80, 30), (100, 0)]


async def test_retries_are_not_starved_by_first_attempts(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 40, stage="retry")
    fill(access, box, 40)
    sender = at_once()
    one = make_worker(database, sender, destination_concurrency=1)
    for _ in range(20):
        await one.run_once()
    kinds = Counter(mail.attempt for mail in sender.begun)
    assert kinds.total() == 20
    assert min(kinds[1], kinds[2]) >= 4


async def test_one_slow_receiver_does_not_hold_up_the_settlement_of_others(access: Access, database: Database):
    slow, quick = make_box(access, "slow"), make_box(access, "quick")
    fill(access, slow, 1)
    fill(access, quick, 9)
    gate = asyncio.Event()

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.destination == "slow":
            await gate.wait()
        return AttemptResult()

    turn = asyncio.create_task(make_worker(database, FakeSender(answer)).run_once())
    await until_async(lambda: stages(access, quick) == {"delivered": 9})
    assert stages(access, slow) == {"leased": 1}
    gate.set()
    report = await turn
    assert report is not None
    assert report.counts.delivered == 10


async def test_a_slow_push_renews_its_lease(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 2)
    gate, clock = asyncio.Event(), Clock()
    sender = while_closed(gate)
    one = make_worker(database, sender, lease_s=30.0, clock=clock)
    turn = asyncio.create_task(one.run_once())
    await until_async(lambda: len(sender.begun) == 2)
    for thirds in range(1, 7):
        with as_owner(access) as owner:
            owner.execute("UPDATE queue SET due_at = clock_timestamp() + interval '1 s'")
        clock.ahead_s += 10
        await until_async(lambda thirds=thirds: one.totals.renewed == 2 * thirds)
        with as_owner(access) as owner:
            left = owner.execute("SELECT DISTINCT due_at > clock_timestamp() + interval '5 s' FROM queue").fetchall()
        assert left == [(True,)]
    gate.set()
    report = await turn
    assert report is not None
    assert report.counts.delivered == 2
    assert {mail.attempt for mail in sender.begun} == {1}


async def test_a_push_that_lost_its_lease_is_cancelled(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 2)
    sender, clock = while_closed(asyncio.Event()), Clock()
    turn = asyncio.create_task(make_worker(database, sender, lease_s=30.0, clock=clock).run_once())
    await until_async(lambda: len(sender.begun) == 2)
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET token = gen_random_uuid(), attempt = attempt + 1")
    clock.ahead_s += 10
    report = await turn
    assert report is not None
    assert (report.counts.claimed, report.counts.fenced) == (2, 2)
    await until_async(lambda: len(sender.cut) == 2)
    assert [row_of(access, n)["attempt"] for n in (1, 2)] == [2, 2]
    assert stages(access, box) == {"leased": 2}


async def test_an_expired_lease_can_be_settled_until_it_is_reclaimed(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 2)
    gate = asyncio.Event()
    sender = while_closed(gate)
    turn = asyncio.create_task(make_worker(database, sender).run_once())
    await until_async(lambda: len(sender.begun) == 2)
    make_all_due(access)
    with as_owner(access) as owner:  # one lease is reclaimed
        owner.execute("UPDATE queue SET token = gen_random_uuid(), attempt = 2 WHERE sequence = 2")
    gate.set()
    report = await turn
    assert report is not None
    assert (report.counts.delivered, report.counts.fenced) == (1, 1)
    assert row_of(access, 2)["attempt"] == 2
    assert stages(access, box) == {"delivered": 1, "leased": 1}


async def test_the_token_fences_when_a_failover_repeats_an_attempt_number(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 1)
    gates = [asyncio.Event(), asyncio.Event()]
    senders = [while_closed(gate) for gate in gates]
    turns: list[asyncio.Task[Any]] = []
    for sender in senders:
        turns.append(asyncio.create_task(make_worker(database, sender).run_once()))
        await until_async(lambda sender=sender: len(sender.begun) == 1)
        if sender is senders[0]:
            with as_owner(access) as owner:
                owner.execute("UPDATE queue SET attempt = 0, stage = 'fresh', token = NULL, due_at = clock_timestamp()")
    gates[0].set()
    stale = await turns[0]
    assert (stale.counts.delivered, stale.counts.fenced) == (0, 1)
    assert stages(access, box) == {"leased": 1}
    gates[1].set()
    report = await turns[1]
    assert (report.counts.delivered, report.counts.fenced) == (1, 0)
    assert [mail.attempt for sender in senders for mail in sender.begun] == [1, 1]


class Faulty(Database):
    """Fails the exchanges numbered in `fails`, and loses the responses of those in `forgets`."""

    def __init__(self, access: Access) -> None:
        super().__init__(access.of(Part.DELIVERY), prepare=True, size=6)
        self.exchanges = 0
        self.fails: set[int] = set()
        self.forgets: set[int] = set()
        self.stuck: asyncio.Event | None = None

    async def exchange(self, work: Callable[[Connection], Coroutine[Any, Any, T]], *, tenant: str | None = None) -> T:
        """Run the exchange, optionally failing before or after it."""
        number = self.exchanges
        self.exchanges += 1
        if self.stuck is not None:
            await self.stuck.wait()
        if number in self.fails:
            raise Unavailable("a fault")
        result = await super().exchange(work, tenant=tenant)
        if number in self.forgets:
            raise Unavailable("a fault")
        return result


@pytest.fixture
async def faulty(access: Access) -> AsyncIterator[Faulty]:
    async with Faulty(access) as database:
        yield database


SCAN, CLAIM, TARGETS, SETTLE = range(4)
"""The exchanges of one turn."""


async def test_a_settlement_is_retried_without_sending_again(access: Access, faulty: Faulty):
    box = make_box(access)
    fill(access, box, 5)
    sender = at_once()
    faulty.fails = {SETTLE, SETTLE + 1, SETTLE + 2}
    assert await run_batch(make_worker(faulty, sender)) == Counts(claimed=5, delivered=5)
    assert faulty.exchanges == SETTLE + 4
    assert stages(access, box) == {"delivered": 5}
    assert len(sender.begun) == 5


async def test_a_settlement_with_a_lost_response_takes_effect_once(access: Access, faulty: Faulty):
    box = make_box(access)
    fill(access, box, 5)
    faulty.forgets = {SETTLE}
    assert await run_batch(make_worker(faulty, at_once())) == Counts(claimed=5, fenced=5)
    assert stages(access, box) == {"delivered": 5}


async def test_a_settlement_is_abandoned_when_the_lease_expires(access: Access, faulty: Faulty):
    box = make_box(access)
    fill(access, box, 5)
    faulty.fails = set(range(SETTLE, 1000))
    clock = Clock()
    turn = asyncio.create_task(make_worker(faulty, at_once(), lease_s=30.0, clock=clock).run_once())
    await until_async(lambda: faulty.exchanges > SETTLE + 1)
    assert not turn.done()
    clock.ahead_s += 30
    report = await turn
    assert report is not None
    assert report.counts == Counts(claimed=5, left=5)
    faulty.fails.clear()
    make_all_due(access)
    report = await make_worker(faulty, at_once()).run_once()
    assert report is not None
    assert report.counts.delivered == 5
    assert stages(access, box) == {"delivered": 5}


async def test_a_claim_with_a_lost_response_sends_nothing(access: Access, faulty: Faulty):
    box = make_box(access)
    fill(access, box, 5)
    faulty.forgets = {CLAIM}
    sender = at_once()
    one = make_worker(faulty, sender)
    with pytest.raises(Unavailable):
        await one.run_once()
    assert (sender.begun, one.in_flight) == ([], 0)
    make_all_due(access)
    report = await make_worker(faulty, sender).run_once()
    assert report is not None
    assert report.counts.delivered == 5
    assert {mail.attempt for mail in sender.begun} == {2}


async def test_a_failed_target_lookup_releases_the_batch(access: Access, faulty: Faulty):
    box = make_box(access)
    fill(access, box, 3)
    faulty.fails = {TARGETS}
    sender = at_once()
    one = make_worker(faulty, sender)
    with pytest.raises(Unavailable):
        await one.run_once()
    assert one.totals == Counts(claimed=3, released=3)
    assert row_of(access, 1) == {"stage": "fresh", "attempt": 1, "attempt_limit": 9, "code": None, "waits": False}
    assert (sender.begun, one.in_flight) == ([], 0)
    report = await make_worker(faulty, sender).run_once()
    assert report is not None
    assert report.counts.delivered == 3


async def test_a_stop_after_the_claim_releases_the_batch(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 3)

    class Stopping(Targets):
        async def get(self, tenant: str, streams: Collection[int]) -> dict[int, Target]:
            one.stop()
            return await super().get(tenant, streams)

    sender = at_once()
    one = make_worker(database, sender, targets=Stopping(database, KEY, asyncio.get_running_loop().time))
    assert await run_batch(one) == Counts(claimed=3, released=3)
    assert (sender.begun, one.in_flight) == ([], 0)
    assert stages(access, box) == {"fresh": 3}


async def test_a_worker_that_froze_past_its_lease_sends_nothing(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 3)
    clock = Clock()

    class Frozen(Targets):
        async def get(self, tenant: str, streams: Collection[int]) -> dict[int, Target]:
            clock.ahead_s += 30
            return await super().get(tenant, streams)

    sender = at_once()
    report = await make_worker(
        database, sender, targets=Frozen(database, KEY, clock), lease_s=30.0, clock=clock
    ).run_once()
    assert report is not None
    assert (report.counts, sender.begun) == (Counts(claimed=3, released=3), [])


async def test_expired_deliveries_do_not_hide_due_deliveries(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "MIN_SCAN_GAP_S", 60.0)
    monkeypatch.setattr(schedule, "SCAN_EVERY_S", 60.0)
    box = make_box(access)
    fill(access, box, 150)
    with as_owner(access) as owner:
        owner.execute("UPDATE queue SET expires_at = clock_timestamp() - interval '1 s' WHERE sequence <= 100")
    one = make_worker(database, at_once(), destination_concurrency=100)
    reports = [await one.run_once() for _ in range(2)]
    assert [(r.counts.ended, r.counts.delivered) for r in reports if r] == [(100, 0), (0, 50)]


async def test_disabling_a_destination_after_the_claim_releases_its_deliveries(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 3)

    class Late(Targets):
        async def get(self, tenant: str, streams: Collection[int]) -> dict[int, Target]:
            with as_owner(access) as owner:
                owner.execute("UPDATE destinations SET disabled_at = clock_timestamp(), disabled_reason = 'operator'")
            return await super().get(tenant, streams)

    sender = at_once()
    one = make_worker(database, sender, targets=Late(database, KEY, asyncio.get_running_loop().time))
    assert await run_batch(one) == Counts(claimed=3, released=3)
    assert sender.begun == []
    assert row_of(access, 1)["attempt_limit"] == 9


async def test_a_wrong_deployment_key_costs_no_attempt(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 2, limit=1)
    sender = at_once()
    other = Targets(database, DeploymentKey(bytes(32)), lambda: 0.0)
    with capture_logs() as logs:
        for attempt in (1, 2, 3):
            assert await run_batch(make_worker(database, sender, targets=other)) == Counts(claimed=2, released=2)
            row = row_of(access, 1)
            assert (row["attempt"], row["attempt_limit"]) == (attempt, attempt + 1)
            assert (row["code"], row["waits"]) == (Code.SECRET_UNUSABLE, True)
            make_all_due(access)
    assert sender.begun == []
    assert [entry["event"] for entry in logs] == ["secrets_not_opened", "destinations_failing"]
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM attempts").fetchall() == []
    assert await run_batch(make_worker(database, answering(AttemptResult(Code.STATUS_5XX)))) == Counts(
        claimed=2, dead=2
    )  # the only attempt allowed


async def test_a_fault_on_our_side_costs_no_attempt(access: Access, database: Database):
    fill(access, make_box(access), 1, limit=1)
    short = answering(AttemptResult(Code.SENDER_FAILED, ours=True))
    assert await run_batch(make_worker(database, short)) == Counts(claimed=1, released=1)
    row = row_of(access, 1)
    assert (row["attempt_limit"], row["code"], row["waits"]) == (2, Code.SENDER_FAILED, True)


async def test_network_faults_cost_attempts_after_three_days(access: Access, database: Database):
    fill(access, make_box(access), 1, limit=1)
    unreachable = answering(AttemptResult(Code.DNS_FAILED, ours=True))
    short = answering(AttemptResult(Code.SENDER_FAILED, ours=True))
    for days, sender, expected in ((2, unreachable, "released"), (4, short, "released"), (4, unreachable, "dead")):
        with as_owner(access) as owner:
            owner.execute("UPDATE destination_health SET failing_since = now() - make_interval(days => %s)", [days])
        assert await run_batch(make_worker(database, sender)) == Counts(claimed=1, **{expected: 1})
        make_all_due(access)


async def test_retry_after_pauses_all_workers_until_an_operator_resumes(access: Access, database: Database):
    box, clock = make_box(access), Clock()
    fill(access, box, 1)
    answers = [AttemptResult(), AttemptResult(Code.RATE_LIMITED, 3600.0)]

    async def answer(_mail: PushRequest) -> AttemptResult:
        return answers.pop()

    told, other = make_worker(database, FakeSender(answer), clock=clock), make_worker(database, at_once())
    assert await run_batch(told) == Counts(claimed=1, released=1)
    make_all_due(access)
    clock.ahead_s = 60.0
    assert (await told.run_once(), await other.run_once()) == (None, None)
    await database.transact(lambda connection: resume(connection, box.tenant, box.stream), tenant=None)
    clock.ahead_s = 62.0
    assert await run_batch(told) == Counts(claimed=1, delivered=1)


async def test_a_delivery_is_retried_until_its_attempt_limit(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 1, limit=3)
    sender = answering(AttemptResult(Code.STATUS_5XX))
    for attempt in (1, 2):
        assert await run_batch(make_worker(database, sender)) == Counts(claimed=1, retried=1)
        assert row_of(access, 1) == {
            "stage": "retry",
            "attempt": attempt,
            "attempt_limit": 3,
            "code": Code.STATUS_5XX,
            "waits": True,
        }
        make_all_due(access)
    assert await run_batch(make_worker(database, sender)) == Counts(claimed=1, dead=1)
    assert stages(access, box) == {"dead": 1}
    with as_owner(access) as owner:
        assert owner.execute("SELECT attempt, code FROM attempts ORDER BY attempt").fetchall() == [
            (n, Code.STATUS_5XX) for n in (1, 2, 3)
        ]


async def test_three_days_of_410_disable_a_destination(access: Access, database: Database):
    box, other = make_box(access), make_box(access, "crm")
    fill(access, box, 50)
    fill(access, other, 4)
    fail_for_days(access)
    sender = answering(AttemptResult(Code.GONE))
    one = make_worker(database, sender, destination_concurrency=10)
    report = await one.run_once()
    assert report is not None
    assert (report.counts.claimed, report.counts.retried) == (14, 14)
    report = await one.run_once()  # what was known to be due
    assert report is not None
    assert report.counts == Counts()
    assert await one.run_once() is None
    with as_owner(access) as owner:
        assert owner.execute("SELECT DISTINCT disabled_reason FROM destinations").fetchall() == [("gone",)]


async def test_a_single_410_does_not_disable_a_destination(access: Access, database: Database):
    box = make_box(access)
    fill(access, box, 2)
    await make_worker(database, answering(AttemptResult(Code.GONE))).run_once()
    make_all_due(access)
    await make_worker(database, at_once()).run_once()
    assert stages(access, box) == {"delivered": 2}


def fail_for_days(access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE destination_health SET failing_since = now() - interval '3 days', last_failure_at = now()"
        )


@pytest.mark.parametrize("raises", [True, False])
async def test_a_faulty_sender_is_logged_without_its_message_and_retried(
    access: Access, database: Database, raises: bool
):
    box = make_box(access)
    fill(access, box, 2)

    async def fail(_mail: PushRequest) -> Any:
        if raises:
            raise ValueError("canary-secret")

    with capture_logs() as logs:
        assert await run_batch(make_worker(database, FakeSender(fail))) == Counts(claimed=2, retried=2)
    assert row_of(access, 1)["code"] == Code.SENDER_FAILED
    assert [entry["event"] for entry in logs] == ["sender_failed"] * 2 + ["destinations_failing"]
    assert "canary" not in str(logs)


async def test_a_batch_timeout_cancels_pushes_and_settles_everything(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 60.0)  # No settlement is running when the batch times out.
    slow, quick = make_box(access, "slow"), make_box(access, "quick")
    fill(access, slow, 3)
    fill(access, quick, 3)

    async def answer(mail: PushRequest) -> AttemptResult:
        if mail.destination == "slow":
            await asyncio.Event().wait()
        return AttemptResult()

    sender = FakeSender(answer)
    one = make_worker(database, sender)
    turn = asyncio.create_task(one.run_once())
    await until_async(lambda: (len(sender.begun), len(sender.ended)) == (6, 3))
    cut_off(one)
    with pytest.raises(TimeoutError):
        await turn
    assert one.totals == Counts(claimed=6, delivered=3, retried=3)
    assert len(sender.cut) == 3
    assert stages(access, slow, quick) == {"delivered": 3, "retry": 3}
    assert one.in_flight == 0


async def test_the_batch_timeout_also_covers_the_claim(access: Access, database: Database):
    fill(access, make_box(access), 3)
    one = make_worker(database, while_closed(asyncio.Event()), batch_timeout_s=0.001)
    with pytest.raises(TimeoutError):
        await one.run_once()
    assert one.in_flight == 0


async def test_a_sender_that_ignores_cancellation_does_not_block_the_batch(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "CANCEL_TIMEOUT_S", 0.05)
    box = make_box(access)
    fill(access, box, 1)
    gate, begun = asyncio.Event(), asyncio.Event()

    async def deaf(_mail: PushRequest) -> AttemptResult:
        begun.set()
        while not gate.is_set():
            try:
                await gate.wait()
            except asyncio.CancelledError:
                continue
        return AttemptResult()

    one = make_worker(database, FakeSender(deaf))
    turn = asyncio.create_task(one.run_once())
    await begun.wait()
    cut_off(one)
    with pytest.raises(TimeoutError):
        await turn
    assert one.totals == Counts(claimed=1, left=1)
    assert stages(access, box) == {"leased": 1}
    assert one.in_flight == 1
    gate.set()
    await until_async(lambda: one.in_flight == 0)


async def test_an_abort_ends_in_bounded_time_without_the_database(
    access: Access, faulty: Faulty, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "FINAL_SETTLE_TIMEOUT_S", 0.1)
    box = make_box(access)
    fill(access, box, 4)
    sender = while_closed(asyncio.Event())
    one = make_worker(faulty, sender)
    turn = asyncio.create_task(one.run_once())
    await until_async(lambda: len(sender.begun) == 4)
    faulty.stuck = asyncio.Event()
    cut_off(one)
    with pytest.raises(TimeoutError):
        await turn
    assert one.totals == Counts(claimed=4, left=4)
    assert stages(access, box) == {"leased": 4}
    assert one.in_flight == 0


@pytest.mark.parametrize(("code", "limit"), [(Code.GONE, 3), (Code.RATE_LIMITED, 1)])
async def test_days_without_attempts_are_not_days_of_failure(
    access: Access, database: Database, code: Code, limit: int
):
    """After one old failure, a 410 disabled the destination and a 429 cost an attempt."""
    box = make_box(access)
    fill(access, box, 1, limit=limit)
    with as_owner(access) as owner:
        owner.execute("UPDATE destination_health SET failing_since = now() - interval '5 days'")
        owner.execute("UPDATE destination_health SET last_failure_at = failing_since")
    for sender in (answering(AttemptResult(code)), answering(AttemptResult(code)), at_once()):
        await make_worker(database, sender).run_once()
        make_all_due(access)
        with as_owner(access) as owner:
            owner.execute("UPDATE destination_health SET paused_until = NULL")
    assert stages(access, box) == {"delivered": 1}


@pytest.mark.parametrize("url", ["https://127.0.0.1:9/", "http://127.0.0.1:9/"])
async def test_a_refused_address_is_our_fault_for_three_days(access: Access, database: Database, url: str):
    """A missing `allowed_cidrs` or `allow_http` made dead letters at once."""

    class Redirected(HttpSender):
        async def send(self, mail: PushRequest) -> AttemptResult:
            return await super().send(msgspec.structs.replace(mail, url=url))

    fill(access, make_box(access), 1, limit=1)
    async with Redirected() as sender:
        for expected in (Counts(claimed=1, released=1), Counts(claimed=1, dead=1)):
            assert await run_batch(make_worker(database, sender)) == expected
            fail_for_days(access)
            make_all_due(access)
