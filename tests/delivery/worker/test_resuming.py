"""The effects of a URL change and of `send-now` on a running worker."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest
from queueing import (
    NOWHERE,
    FakeSender,
    StillClock,
    answering,
    batch_worker,
    fill,
    make_all_due,
    make_destination,
    prepare_flow,
    run_batch,
    sql,
)
from structlog.testing import capture_logs

from fleet import local_operator
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery import pending, queue
from postseal.delivery.dead_letters import RedriveAll, redrive_all
from postseal.delivery.destinations import DestinationChange, DestinationName, change_destination, enable_destination
from postseal.delivery.pending import PendingDeliveries, cancel_all, send_all_now
from postseal.delivery.push.http import PushRequest
from postseal.delivery.schedule import Due, RoundRobin
from postseal.delivery.worker import Counts, Worker
from postseal.registry.operation import Operator
from postseal.rules.delivery import AttemptResult, Code, Verdict
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio

MOVE = DestinationChange("apollo", "erp", url="https://elsewhere.example/hook")
THROTTLED = AttemptResult(Code.RATE_LIMITED, 3600.0)
FAIL_FOR_DAYS = "UPDATE destination_health SET failing_since = now() - interval '3 days', last_failure_at = now()"


@pytest.fixture
async def operator(access: Access) -> AsyncIterator[Operator]:
    async with Database(access.of(Part.ADMIN), prepare=False) as admin:
        yield local_operator(admin)


@pytest.mark.parametrize("is_in_flight", [False, True])
@pytest.mark.parametrize("failure", [THROTTLED, AttemptResult(Code.CONNECT_FAILED)])
async def test_the_old_url_does_not_delay_the_new_one(
    access: Access, database: Database, operator: Operator, failure: AttemptResult, is_in_flight: bool
):
    async def answer(request: PushRequest) -> AttemptResult:
        if is_in_flight:
            await change_destination(operator, MOVE)
        return failure if request.url == NOWHERE else AttemptResult()

    make_destination(access, queued=1)
    clock = StillClock()
    one = batch_worker(database, FakeSender(answer), clock=clock)
    with capture_logs() as logs:
        await run_batch(one)
    assert ("destinations_paused" in str(logs)) == (failure is THROTTLED and not is_in_flight)
    if not is_in_flight:
        await change_destination(operator, MOVE)
    clock.now_s += 0.5
    assert await run_batch(one) == Counts(claimed=1, delivered=1)


@pytest.mark.parametrize(
    ("operation", "change"), [(change_destination, MOVE), (send_all_now, PendingDeliveries("apollo"))]
)
async def test_a_worker_no_longer_waits_for_a_dead_one_that_sent_alone(
    access: Access, database: Database, operator: Operator, operation: Any, change: Any
):
    make_destination(access, queued=1)
    sql(access, "UPDATE destination_health SET sole_worker = 7, last_success_at = now()")
    one = batch_worker(database, answering(AttemptResult()), clock=(clock := StillClock()))
    assert await one.run_once() is None
    await operation(operator, change)
    clock.now_s += 0.5
    assert await run_batch(one) == Counts(claimed=1, delivered=1)


@pytest.mark.parametrize(
    ("operation", "unchanged"),
    [
        (enable_destination, DestinationName("apollo", "erp")),
        (change_destination, DestinationChange("apollo", "erp", url=NOWHERE)),
    ],
    ids=["enable", "change"],
)
async def test_a_call_that_changes_nothing_keeps_the_pause(
    access: Access, database: Database, operator: Operator, operation: Any, unchanged: Any
):
    """A tool that applied its configuration every minute overrode the receiver's Retry-After."""
    make_destination(access, queued=1)
    clock = StillClock()
    one = batch_worker(database, answering(THROTTLED), clock=clock)
    await run_batch(one)
    schedule = "SELECT paused_until, resumes, due_at, attempt_limit FROM destination_health NATURAL JOIN queue"
    before = sql(access, schedule)
    await operation(operator, unchanged)
    clock.now_s += 0.5
    assert await one.run_once() is None
    assert sql(access, schedule) == before


async def worker_that_saw_a_stored_pause(access: Access, database: Database) -> tuple[Worker, StillClock]:
    """Deliver 16 of 20 deliveries, then scan during a pause of one hour."""
    make_destination(access, queued=20)
    clock = StillClock()
    one = batch_worker(database, answering(AttemptResult()), clock=clock)
    await run_batch(one)
    sql(access, "UPDATE destination_health SET paused_until = now() + interval '1 hour'")
    clock.now_s += 10
    await one.run_once()
    return one, clock


async def test_a_worker_slows_down_after_a_pause_that_another_worker_stored(access: Access, database: Database):
    """Only the refused worker slowed down, so the others exceeded the limit again after the pause."""
    one, clock = await worker_that_saw_a_stored_pause(access, database)
    sql(access, "UPDATE destination_health SET paused_until = NULL")
    clock.now_s += 3600
    await run_batch(one)
    assert one.totals.delivered == 16 + 2  # The receiver accepted 1.6 requests per second.


async def test_send_now_ends_a_pause_that_another_worker_stored(access: Access, database: Database, operator: Operator):
    one, clock = await worker_that_saw_a_stored_pause(access, database)
    await send_all_now(operator, PendingDeliveries("apollo", "erp"))
    clock.now_s += 10
    assert (await run_batch(one)).delivered == 4


async def test_a_paused_destination_causes_no_scans(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The worker waited for room for the paused destination, so each push of any tenant woke it for another scan."""
    make_destination(access, queued=20)
    clock, wakes = StillClock(), list[None]()
    one = batch_worker(database, answering(AttemptResult()), clock=clock)
    await run_batch(one)
    sql(access, "UPDATE destination_health SET paused_until = now() + interval '1 hour'")
    clock.now_s += 10
    await one.run_once()
    make_destination(access, tenant="other", queued=1)
    monkeypatch.setattr(one, "wake", lambda: wakes.append(None))
    clock.now_s += 10
    assert (await run_batch(one)).delivered == 1
    assert len(wakes) == 1  # after the claim


async def test_a_redrive_keeps_the_pause(access: Access, database: Database, operator: Operator):
    """Each redrive overrode the receiver's Retry-After, for all of the destination's deliveries."""
    make_destination(access, queued=1)
    sql(access, "UPDATE queue SET attempt_limit = 1")
    clock = StillClock()
    await run_batch(batch_worker(database, answering(AttemptResult(Code.SEND_TIMEOUT)), clock=clock))
    sql(access, "UPDATE destination_health SET paused_until = now() + interval '1 hour'")
    assert (await redrive_all(operator, RedriveAll(project="apollo"))).redriven == 1
    assert await batch_worker(database, answering(AttemptResult()), clock=clock).run_once() is None
    assert sql(access, "SELECT paused_until > now(), resumes FROM destination_health") == [(True, 0)]


async def test_setting_the_same_url_stops_at_a_pause_that_begins_between_its_batches(
    access: Access, database: Database, operator: Operator, monkeypatch: pytest.MonkeyPatch
):
    make_destination(access, queued=4)
    monkeypatch.setattr(pending, "MAX_SCANNED", 2)
    transact = Operator.transact

    async def throttle_first(self: Operator, work: Any, *arguments: Any) -> Any:
        if work.__name__ == "_send_batch":
            monkeypatch.setattr(Operator, "transact", transact)
            await batch_worker(database, answering(THROTTLED)).run_once()
        return await transact(self, work, *arguments)

    monkeypatch.setattr(Operator, "transact", throttle_first)
    await change_destination(operator, DestinationChange("apollo", "erp", url=NOWHERE))
    assert sql(access, "SELECT paused_until IS NOT NULL FROM destination_health") == [(True,)]


async def test_enabling_a_destination_keeps_the_receivers_pause(access: Access, database: Database, operator: Operator):
    """An operator who cancelled the backlog of a throttling receiver overrode its Retry-After."""
    make_destination(access, queued=1)
    await run_batch(batch_worker(database, answering(THROTTLED)))
    sql(access, "UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator'")
    await enable_destination(operator, DestinationName("apollo", "erp"))
    assert sql(access, "SELECT paused_until > now(), resumes FROM destination_health") == [(True, 1)]
    assert await batch_worker(database, answering(AttemptResult())).run_once() is None


async def test_a_url_change_between_claim_and_push_leaves_no_pause(
    access: Access, database: Database, operator: Operator, monkeypatch: pytest.MonkeyPatch
):
    """A scan had already replaced the flow control, so the old URL's Retry-After paused the new URL."""

    async def answer(request: PushRequest) -> AttemptResult:
        return THROTTLED if request.url == NOWHERE else AttemptResult()

    async def change_then_sign(*arguments: Any) -> None:
        await change_destination(operator, MOVE)
        one._concurrency.has_room(Due("acme", stream, fresh_due=True, retries_due=False, version=1))
        await sign(*arguments)

    stream, clock = make_destination(access, queued=1).stream, StillClock()
    one = batch_worker(database, FakeSender(answer), clock=clock)
    with monkeypatch.context() as patch:
        sign = one._sign
        patch.setattr(one, "_sign", change_then_sign)
        await run_batch(one)
    clock.now_s += 0.5
    assert await run_batch(one) == Counts(claimed=1, delivered=1)


@pytest.mark.parametrize("failure", [THROTTLED, AttemptResult(Code.CONNECT_FAILED)])
@pytest.mark.parametrize(
    "failover",
    [
        "UPDATE destinations SET created_at = clock_timestamp()",
        "UPDATE destinations SET url = 'https://elsewhere.example/hook'",
        "UPDATE destination_health SET resumes = 0",
    ],
    ids=["reused-stream-id", "reused-counter", "lost-change"],
)
async def test_a_pause_ends_with_the_destination_that_a_failover_has_lost(
    access: Access, database: Database, failure: AttemptResult, failover: str
):
    make_destination(access, queued=1)
    sql(access, "UPDATE destination_health SET resumes = 1")
    clock = StillClock()
    one = batch_worker(database, answering(failure), clock=clock)
    await run_batch(one)
    sql(access, "UPDATE destination_health SET paused_until = NULL")
    make_all_due(access)
    clock.now_s += 0.2
    assert await one.run_once() is None  # The worker remembers the pause.
    sql(access, failover)
    clock.now_s += 0.2
    one._scheduler = RoundRobin(database, clock)  # A new scheduler scans at once.
    assert (await run_batch(one)).claimed == 1


async def test_a_push_in_flight_cannot_pause_the_device_that_takes_over_its_name(access: Access, database: Database):
    async def answer(_: PushRequest) -> AttemptResult:
        sql(access, "UPDATE destinations SET mode = 'pull', url = NULL")
        return THROTTLED

    make_destination(access, queued=1)
    await run_batch(batch_worker(database, FakeSender(answer), clock=StillClock()))
    assert sql(access, "SELECT paused_until, failing_since FROM destination_health") == [(None, None)]


@pytest.mark.parametrize("step", ["settle", "disable"])
async def test_a_result_of_the_old_url_that_races_with_the_change_does_not_count(
    access: Access, database: Database, operator: Operator, step: str
):
    """The statement saw the old URL, waited for the change, and then paused or disabled the new URL."""
    limits = [queue.ClaimLimit(make_destination(access, queued=1).stream, 1, 0)]
    claimed = await database.transact(lambda c: queue.claim(c, "acme", limits, mode="push", lease_s=60), tenant="acme")
    [lease] = claimed.leases
    fence = lease.stream, lease.sequence, lease.attempt, lease.token
    throttled = queue.Settlement(*fence, Verdict.RELEASE, Code.RATE_LIMITED, 3600, 3600, 429, lease.url)
    sql(access, FAIL_FOR_DAYS)
    sql(
        access,
        "INSERT INTO attempts SELECT tenant, stream, sequence, 0, now() - '1 h'::interval, 'status_410' FROM queue",
    )
    steps = {
        "settle": lambda c: queue.settle(c, "acme", [throttled]),
        "disable": lambda c: queue.disable_gone(c, lease),
    }

    async def change(operator: Operator) -> asyncio.Task[Any]:
        await change_destination(operator, MOVE)
        racing = asyncio.create_task(database.transact(steps[step], tenant="acme"))
        await until_async(lambda: waits_for_lock(access))
        return racing

    await (await operator.transact(change))
    health = "SELECT disabled_at, paused_until, last_failure_at FROM destinations NATURAL JOIN destination_health"
    assert sql(access, health) == [(None, None, None)]
    assert sql(access, "SELECT FROM queue WHERE stage <> 'leased' AND due_at > now()") == []


async def test_days_of_410_from_the_old_url_do_not_count(access: Access, database: Database, operator: Operator):
    """Neither the request in flight nor the first failure of the new URL may disable the destination."""

    async def answer(request: PushRequest) -> AttemptResult:
        if request.url == NOWHERE:
            await change_destination(operator, MOVE)
        return AttemptResult(Code.GONE)

    make_destination(access, queued=1, limit=1)
    sql(access, FAIL_FOR_DAYS)
    for expected in (Counts(claimed=1, fenced=1), Counts(claimed=1, dead=1)):
        assert await run_batch(batch_worker(database, FakeSender(answer))) == expected
        assert sql(access, "SELECT disabled_reason FROM destinations") == [(None,)]


@pytest.mark.parametrize("failure", [THROTTLED, AttemptResult(Code.CONNECT_FAILED)])
async def test_send_now_ends_the_pause_of_deliveries_that_are_already_due(
    access: Access, database: Database, operator: Operator, failure: AttemptResult
):
    make_destination(access, queued=1)
    clock = StillClock()
    one = batch_worker(database, answering(failure), clock=clock)
    await run_batch(one)
    sql(access, "UPDATE queue SET due_at = now()")
    assert (await send_all_now(operator, PendingDeliveries(code=failure.code))).due_now == 1
    clock.now_s += 0.5
    assert (await run_batch(one)).claimed == 1
    sql(access, "UPDATE queue SET due_at = now()")
    clock.now_s += 0.5
    assert await one.run_once() is None  # The next pause holds.


async def test_send_now_ends_the_pause_of_an_empty_queue(access: Access, database: Database, operator: Operator):
    """After a flood was cancelled, the next delivery still waited for an hour."""
    make_destination(access, queued=1)
    await run_batch(batch_worker(database, answering(AttemptResult(Code.RATE_LIMITED, 3600))))
    await cancel_all(operator, PendingDeliveries())
    for code, is_paused in ((Code.RATE_LIMITED, True), (None, False), (None, False)):
        await send_all_now(operator, PendingDeliveries(code=code))
        assert sql(access, "SELECT paused_until IS NOT NULL FROM destination_health") == [(is_paused,)]
    assert sql(access, "SELECT count(*) FROM audit_events WHERE action = 'delivery.send-now'") == [(1,)]


async def test_send_now_does_not_shorten_the_retries(access: Access, operator: Operator):
    """The backoff restarted with only the remaining attempts, so the delivery died hours earlier."""
    make_destination(access, queued=1, limit=100, stage="retry", due_in_s=3600)
    sql(access, "UPDATE queue SET attempt = 20")
    for _ in range(2):
        await send_all_now(operator, PendingDeliveries())
        assert sql(access, "SELECT schedule_attempt, attempt_limit FROM queue") == [(20, 120)]


@pytest.mark.parametrize("is_disabled", [False, True])
async def test_a_new_url_restarts_the_retries_of_more_than_one_batch(
    access: Access, operator: Operator, monkeypatch: pytest.MonkeyPatch, is_disabled: bool
):
    """Deliveries after the first batch kept their backoff, and died of one failure at the new URL."""
    monkeypatch.setattr(pending, "MAX_STEP_ROWS", 2)
    make_destination(access, queued=5, limit=100, stage="retry", due_in_s=3600)
    sql(access, "UPDATE queue SET attempt = 99")
    if is_disabled:
        sql(access, "UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator'")
    await change_destination(operator, MOVE)
    assert sql(access, "SELECT due_at <= now(), attempt_limit FROM queue") == [(True, 199)] * 5
    assert sql(access, "SELECT count(DISTINCT xmin::text) FROM queue") == [(3,)]  # One transaction for each batch.


@pytest.mark.parametrize("failure", [AttemptResult(Code.STATUS_5XX, status=503), AttemptResult(Code.SEND_TIMEOUT)])
@pytest.mark.parametrize(("is_ordered", "end"), [(False, "time"), (True, "new url")])
async def test_a_rate_limit_that_one_worker_has_seen_costs_no_attempt_in_another(
    access: Access, database: Database, operator: Operator, failure: AttemptResult, is_ordered: bool, end: str
):
    async def accept(_: PushRequest) -> AttemptResult:
        clock.now_s += 0 if failure.status else 14
        return AttemptResult()

    destination, clock = make_destination(access, queued=1), StillClock()
    sql(access, "UPDATE destinations SET unordered = NOT %s", [is_ordered])
    first = batch_worker(database, FakeSender(accept), clock=clock)
    flow = await prepare_flow(first._concurrency, database)
    for _ in range(2):
        flow.record(failure, began_s=clock(), now_s=clock())
        clock.now_s += 1.5
    assert (await run_batch(first)).delivered == 1
    fill(access, destination, 1, limit=1)
    await send_all_now(operator, PendingDeliveries())
    assert await run_batch(batch_worker(database, answering(failure))) == Counts(claimed=1, retried=1)
    if end == "time":
        sql(access, "UPDATE destination_health SET limited_at = limited_at - interval '121 minutes'")
    else:
        await change_destination(operator, MOVE)
    sql(access, "UPDATE queue SET due_at = now(), attempt_limit = 2")
    assert await run_batch(batch_worker(database, answering(failure))) == Counts(claimed=1, dead=1)
