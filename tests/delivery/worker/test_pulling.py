"""Pull delivery: a device claims and settles only its own deliveries."""

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from queueing import LONG_S, fill, make_all_due, make_destination, sql, stages
from structlog.testing import capture_logs

from fleet import as_owner
from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Connection, Database
from postseal.delivery.pull import ClaimNumber, PullQueue, PullSettlement, PullVerdict
from postseal.delivery.queue import Claimed, ClaimLimit, Lease, claim
from postseal.delivery.waiting import MAX_WOKEN, WaitingClaim, _wake_one_by_one, find_due
from postseal.errors import Reason, Unavailable
from postseal.limits import Rate
from postseal.registry.authentication import Caller, RateLimited, Role
from postseal.rules.delivery import DELAYED_FROM
from postseal.tasks import Waiter
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio
NUMBER = ClaimNumber("acme", "device-01", "keyid", 1)  # No newer claim is recorded.


def pulling_on(database: Database, *, rate: Rate | None = None) -> PullQueue:
    """Claims and settlements of devices."""
    clock = asyncio.get_running_loop().time
    return PullQueue(database, rate or Rate(1e6, 10**6), lease_s=LONG_S, clock=clock)


def caller(destination: Destination, *projects: str) -> Caller:
    """The device that a destination belongs to."""
    scope = frozenset(projects or (destination.project,))
    return Caller(destination.tenant, "owner-1", destination.name, Role.DEVICE, "credential", scope)


async def claim_as(pulling: PullQueue, device: Caller, wait_s: float = 0.0) -> list[Lease]:
    """Claim for any device. NUMBER belongs to device-01."""
    return await pulling.claim(device, ClaimNumber(device.tenant, device.device, "keyid", 1), wait_s=wait_s)


def pull_destination(access: Access, name: str = "device-01", **options: Any) -> Destination:
    """A device's destination."""
    return make_destination(access, name, mode="pull", **options)


def settlement(
    lease: Lease, verdict: PullVerdict = PullVerdict.DELIVERED, retry_after_s: float | None = None
) -> PullSettlement:
    """Build a device's settlement for a lease."""
    return PullSettlement(lease.project, lease.sequence, lease.attempt, lease.token, verdict, retry_after_s)


def spy_on_polls(monkeypatch: pytest.MonkeyPatch) -> AsyncMock:
    """Make the polls for waiting claims frequent, and record their queries."""
    monkeypatch.setattr("postseal.delivery.waiting.POLL_INTERVAL_S", 0.001)
    monkeypatch.setattr("postseal.delivery.waiting.find_due", polls := AsyncMock(wraps=find_due))
    polls.__name__ = "find_due"
    return polls


async def test_a_device_claims_and_settles_only_its_own_deliveries(access: Access, database: Database):
    mine = [pull_destination(access, project=project) for project in ("apollo", "gemini")]
    foreign = [
        pull_destination(access, "device-02"),
        pull_destination(access, tenant="globex"),
        pull_destination(access, project="mercury"),
        make_destination(access, "pushed"),
    ]
    for destination in [*mine, *foreign]:
        fill(access, destination, 3)
    pulling = pulling_on(database)
    device = caller(mine[0], "apollo", "gemini")
    leases = await pulling.claim(device, NUMBER)
    assert {(lease.project, lease.destination) for lease in leases} == {
        ("apollo", "device-01"),
        ("gemini", "device-01"),
    }
    assert len(leases) == 6
    assert await pulling.claim(device, NUMBER) == []
    assert await pulling.settle(device, [settlement(lease) for lease in leases]) == [True] * 6
    assert stages(access, *mine) == {"delivered": 6}
    assert stages(access, *foreign) == {"fresh": 12}


async def test_a_claim_locks_the_health_of_its_destinations_in_order(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The second part of a claim locked an earlier stream than the first part, which could deadlock."""
    first, second = (pull_destination(access, project=project, queued=1) for project in ("apollo", "gemini"))
    sql(access, "UPDATE queue SET expires_at = now()")
    first.queued(1, "stage = 'retry', attempt = 1, code = 'deferred'")
    monkeypatch.setattr("postseal.delivery.pull._random.randint", lambda *_: 1)  # First attempts come first.
    with as_owner(access) as owner, owner.transaction():
        lock = "SELECT FROM destination_health WHERE stream = %s FOR UPDATE NOWAIT"
        owner.execute(lock, [first.stream])
        streams = {each.stream: each.project for each in (first, second)}
        claiming = asyncio.create_task(pulling_on(database)._claim_once(NUMBER, streams, 1, 10**6, None))
        await until_async(lambda: claiming.done() or waits_for_lock(access))
        owner.execute(lock, [second.stream])
    await claiming


@pytest.mark.parametrize("limit", [4, 100])
async def test_both_parts_of_a_claim_share_one_byte_limit(access: Access, database: Database, limit: int):
    device = caller(pull_destination(access, queued=10))
    sql(access, "UPDATE payloads SET payload = repeat('x', 250000)::bytea")
    assert len(await pulling_on(database).claim(device, NUMBER, limit=limit)) == 3


async def test_a_failing_device_and_its_recovery_are_logged(access: Access, database: Database):
    device, pulling = caller(pull_destination(access, queued=1)), pulling_on(database)
    with capture_logs() as logs:
        for verdict in (PullVerdict.RETRY, PullVerdict.DELIVERED):
            make_all_due(access)
            await pulling.settle(device, [settlement(lease, verdict) for lease in await pulling.claim(device, NUMBER)])
        pulling.end()
    assert [(entry["event"], entry.get("codes")) for entry in logs] == [
        ("destinations_failing", {"deferred": 1}),
        ("destinations_recovered", None),
    ]


async def test_a_device_can_acknowledge_retry_or_reject(access: Access, database: Database):
    destination = pull_destination(access, queued=3)
    pulling = pulling_on(database)
    device = caller(destination)
    leases = await pulling.claim(device, NUMBER)
    verdicts = (PullVerdict.DELIVERED, PullVerdict.RETRY, PullVerdict.REJECT)
    settles = [settlement(lease, verdict) for lease, verdict in zip(leases, verdicts, strict=True)]
    with capture_logs() as logs:
        assert await pulling.settle(device, settles) == [True] * 3
        pulling.end()
    assert [(entry["event"], entry["codes"]) for entry in logs] == [("deliveries_dead", {"rejected": 1})]
    assert stages(access) == {"delivered": 1, "retry": 1, "dead": 1}
    codes = sql(access, "SELECT code FROM settlements WHERE state = 'dead'")
    failed = sql(access, "SELECT code FROM attempts ORDER BY code")
    assert codes == [("rejected",)]
    assert failed == [("deferred",), ("rejected",)]


async def test_a_device_can_only_lengthen_the_backoff_up_to_the_cap(access: Access, database: Database):
    destination = pull_destination(access, queued=3)
    pulling = pulling_on(database)
    leases = await pulling.claim(caller(destination), NUMBER)
    [(before,)] = sql(access, "SELECT now()")
    asked = (0.0, 600.0, 1e9)
    settles = [settlement(lease, PullVerdict.RETRY, wait_s) for lease, wait_s in zip(leases, asked, strict=True)]
    assert await pulling.settle(caller(destination), settles) == [True] * 3
    rows = sql(access, "SELECT extract(epoch FROM due_at - %s)::float FROM queue ORDER BY due_at", [before])
    for (wait_s,), least_s in zip(rows, (4, 600, 3600), strict=True):
        assert least_s <= wait_s < least_s + 120


async def test_a_stale_settlement_of_a_device_changes_nothing(access: Access, database: Database):
    """Each settlement has an independent result: fenced, unknown, repeated or settled."""
    destination = pull_destination(access, queued=3)
    pulling = pulling_on(database)
    device = caller(destination)
    stale = await pulling.claim(device, NUMBER)
    make_all_due(access)
    fresh = await pulling_on(database).claim(device, NUMBER, limit=1)
    assert [lease.attempt for lease in fresh] == [2]
    lost = next(lease for lease in stale if lease.sequence == fresh[0].sequence)
    kept = [lease for lease in stale if lease is not lost]
    unknown = PullSettlement("mercury", 1, 1, uuid4(), PullVerdict.DELIVERED)
    forged = PullSettlement(kept[1].project, kept[1].sequence, 1, uuid4(), PullVerdict.DELIVERED)
    answers = await pulling.settle(
        device, [settlement(lost), settlement(kept[0]), unknown, forged, settlement(kept[0], PullVerdict.REJECT)]
    )
    assert answers == [False, True, False, False, False]
    assert stages(access) == {"leased": 2, "delivered": 1}
    settles = [settlement(lost), settlement(fresh[0]), forged, settlement(kept[1])]
    assert await pulling.settle(device, settles) == [False, True, False, True]
    assert await pulling.settle(device, [settlement(fresh[0])]) == [False]
    assert stages(access) == {"delivered": 3}


async def test_a_device_cannot_settle_another_devices_lease(access: Access, database: Database):
    """Even the correct attempt number and token are refused."""
    destination, other, foreign = (
        pull_destination(access),
        pull_destination(access, "device-02"),
        pull_destination(access, tenant="globex"),
    )
    fill(access, destination, 1)
    pulling = pulling_on(database)
    [lease] = await pulling.claim(caller(destination), NUMBER)
    for thief in (other, foreign):
        assert await pulling.settle(caller(thief), [settlement(lease)]) == [False]
    assert stages(access, destination) == {"leased": 1}


async def test_unsettled_deliveries_return_until_attempts_run_out(access: Access, database: Database):
    destination = pull_destination(access, queued=1, limit=2)
    for attempt in (1, 2):
        [lease] = await pulling_on(database).claim(caller(destination), NUMBER)
        assert lease.attempt == attempt
        make_all_due(access)
    assert await pulling_on(database).claim(caller(destination), NUMBER) == []
    assert sql(access, "SELECT state, code FROM settlements") == [("dead", "attempts_exhausted")]


async def test_claims_are_rate_limited_per_device(access: Access, database: Database):
    """A claim costs one permit regardless of its size."""
    destination, other = pull_destination(access), pull_destination(access, "device-02")
    fill(access, destination, 150)
    fill(access, other, 1)
    pulling = pulling_on(database, rate=Rate(0.001, 1))
    assert len(await pulling.claim(caller(destination), NUMBER)) == 100
    with pytest.raises(RateLimited) as limited:
        await pulling.claim(caller(destination), NUMBER, wait_s=5)
    assert limited.value.reason is Reason.SYNC_RATE_LIMITED
    assert limited.value.quota.retry_after_s > 100
    assert len(await claim_as(pulling, caller(other))) == 1
    assert stages(access, destination) == {"leased": 100, "fresh": 50}


@pytest.mark.parametrize("most", [1, 2, 7, 100])
async def test_a_claim_is_filled_from_first_attempts_and_retries(access: Access, database: Database, most: int):
    """First attempts get at least half. Either kind may use the other's unused share."""
    destination = pull_destination(access, queued=30, stage="retry")
    fill(access, destination, 20)
    pulling = pulling_on(database)
    leases: list[Lease] = []
    while len(leases) < 50:
        some = await pulling.claim(caller(destination), NUMBER, limit=most)
        assert len(some) == min(most, 50 - len(leases))
        first_left = 20 - sum(lease.attempt == 1 for lease in leases)
        if most > 1:
            assert sum(lease.attempt == 1 for lease in some) >= min(first_left, most // 2)
        leases += some
    assert stages(access) == {"leased": 50}


async def test_a_long_poll_tries_a_project_that_the_device_has_left_only_once(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Each poll leased the project's command and rolled back."""
    current, left = pull_destination(access), pull_destination(access, project="gemini", queued=1)
    sql(
        access,
        "INSERT INTO devices (tenant, device, account, left_projects) VALUES ('acme', 'device-01', 'o', '{gemini}')",
    )
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    monkeypatch.setattr(pulling, "_claim_once", claims := AsyncMock(wraps=pulling._claim_once))
    waiting = asyncio.create_task(pulling.claim(caller(current, "apollo", "gemini"), NUMBER, wait_s=LONG_S))
    await until_async(lambda: polls.call_count > 30 and claims.call_count > 1)
    polls.reset_mock()
    await until_async(lambda: polls.call_count > 30)
    assert claims.call_count <= 3  # The first query is repeated, and one poll may have been outdated.
    fill(access, current, 1)
    assert [lease.project for lease in await waiting] == ["apollo"]
    assert sum(left.stream in each.args[1] for each in claims.call_args_list) == 1


async def test_a_long_poll_returns_when_a_delivery_arrives(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Polling finds it after a short delay, and a wake-up for its project finds it immediately."""
    destination = pull_destination(access)

    async def comes(*, woken: bool) -> None:
        pulling = pulling_on(database)
        waiting = asyncio.create_task(pulling.claim(caller(destination), NUMBER, wait_s=LONG_S))
        await until_async(lambda: pulling.waiting.count == 1)
        fill(access, destination, 1)
        if woken:
            [waiter] = pulling.waiting.waiters.by_topic["acme/device-01"]
            pulling.waiting.wake("acme", "zeus", "device-01")
            assert not waiter.woken.is_set()
            pulling.waiting.wake("acme", "apollo", "device-01")
        assert len(await asyncio.wait_for(waiting, 40)) == 1

    await comes(woken=False)
    monkeypatch.setattr("postseal.delivery.waiting.POLL_INTERVAL_S", LONG_S)
    await comes(woken=True)


async def test_waiting_claims_share_their_queries(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Regression: each waiting claim ran a transaction per second, so 1,000 idle devices saturated a process."""
    destinations = [pull_destination(access, f"device-{number}") for number in range(5)]
    pull_destination(access, "device-0", tenant="globex", queued=1)
    pull_destination(access, "device-0", project="gemini", queued=1)
    for each in destinations[1:3]:
        fill(access, each, 1)
    sql(access, "UPDATE queue SET due_at = now() + interval '1 hour' WHERE stream = %s", [destinations[1].stream])
    destinations[2].disable()
    sql(access, "UPDATE destinations SET unordered = false")
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    monkeypatch.setattr(pulling, "_claim_once", claims := AsyncMock(wraps=pulling._claim_once))
    waiting = [asyncio.create_task(claim_as(pulling, caller(each), wait_s=60)) for each in destinations]
    await until_async(lambda: polls.call_count > 30 and claims.call_count >= len(destinations))
    assert claims.call_count == len(destinations)
    fill(access, destinations[4], 1)
    assert len(await asyncio.wait_for(waiting[4], 40)) == 1
    pulling.end()
    claims.reset_mock()
    assert not any(await asyncio.gather(*waiting[:4]))
    assert not claims.called


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_a_waiting_claim_gets_a_retry_and_an_expired_lease(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, is_ordered: bool
):
    device = caller(pull_destination(access, queued=1))
    sql(access, "UPDATE destinations SET unordered = %s", [not is_ordered])
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    await pulling.settle(
        device, [settlement(lease, PullVerdict.RETRY, 600) for lease in await pulling.claim(device, NUMBER)]
    )
    for attempt in (2, 3):
        polls.reset_mock()
        waiting = asyncio.create_task(pulling.claim(device, NUMBER, wait_s=60))
        await until_async(lambda: polls.call_count > 5)
        make_all_due(access)
        assert [lease.attempt for lease in await asyncio.wait_for(waiting, 40)] == [attempt]


@pytest.mark.parametrize("error", [Unavailable("the database is down"), RuntimeError()])
async def test_claims_query_for_themselves_while_their_poll_fails(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, error: Exception
):
    destination, pulling, polls = pull_destination(access), pulling_on(database), spy_on_polls(monkeypatch)
    polls.side_effect = error
    waiting = asyncio.create_task(pulling.claim(caller(destination), NUMBER, wait_s=60))
    await until_async(lambda: polls.call_count > 5)
    fill(access, destination, 1)
    assert len(await asyncio.wait_for(waiting, 40)) == 1


async def test_claims_add_no_load_while_their_poll_is_refused_for_overload(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    device, pulling, polls = caller(pull_destination(access)), pulling_on(database), spy_on_polls(monkeypatch)
    polls.side_effect = Unavailable("the tenant has too many requests", is_excess=True)
    monkeypatch.setattr(pulling, "_claim", claims := AsyncMock(return_value=[]))
    waiting = asyncio.create_task(pulling.claim(device, NUMBER, wait_s=60))
    await until_async(lambda: polls.call_count > 30)
    assert claims.call_count == 1
    pulling.end()
    assert not await waiting


async def test_a_poll_wakes_few_claims_at_once_and_the_latest_command_first(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Regression: after a broadcast, thousands of claims waited for the tenant's connections, and most were refused."""
    monkeypatch.setattr("postseal.delivery.waiting.SLOW_CLAIM_S", LONG_S)
    fleet = [pull_destination(access, f"device-{number}", queued=1) for number in range(3 * MAX_WOKEN)]
    sql(access, "UPDATE queue SET due_at = due_at + interval '1 hour'")
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    started, may_end = list[tuple[int, str | None]](), asyncio.Event()

    async def claim_slowly(device: Caller, *_: object) -> list[str]:
        started.append((polls.call_count, device.device))
        await may_end.wait()
        return ["lease"]

    waiting = [asyncio.create_task(claim_as(pulling, caller(each), wait_s=60)) for each in fleet]
    await until_async(lambda: pulling.waiting.count == len(fleet))
    await until_async(lambda: all(each.idle.is_set() for each in pulling.waiting._claims["acme"].values()))
    monkeypatch.setattr(pulling, "_claim", claim_slowly)
    sql(access, "UPDATE queue SET due_at = due_at - interval '2 hours'")
    await until_async(lambda: len(started) == len(fleet))  # Slow claims do not hold up the later rounds.
    assert [device for _, device in started] == [each.name for each in reversed(fleet)]
    assert max(Counter(poll for poll, _ in started).values()) <= MAX_WOKEN
    may_end.set()
    assert all(await asyncio.wait_for(asyncio.gather(*waiting), 40))


async def test_enqueues_wake_few_claims_at_once_and_leave_the_rest_to_the_poll(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a burst of batches woke more claims than the tenant's connections could serve in time."""
    monkeypatch.setattr("postseal.delivery.waiting.MAX_WOKEN_BY_ENQUEUES", 2)
    monkeypatch.setattr("postseal.delivery.waiting.POLL_INTERVAL_S", LONG_S)
    fleet, pulling = [pull_destination(access, f"device-{number}") for number in range(3)], pulling_on(database)
    waiting = [asyncio.create_task(claim_as(pulling, caller(each), wait_s=60)) for each in fleet]
    await until_async(lambda: pulling.waiting.count == len(fleet))
    claims = list(pulling.waiting._claims["acme"].values())
    await until_async(lambda: all(each.idle.is_set() for each in claims))
    for each in fleet:
        fill(access, each, 1)
        pulling.waiting.wake("acme", each.project, each.name)
    assert [each.waiter.woken.is_set() for each in claims] == [True, True, False]
    assert all(await asyncio.wait_for(asyncio.gather(*waiting[:2]), 40))
    pulling.waiting.wake("acme", fleet[2].project, fleet[2].name)
    assert await asyncio.wait_for(waiting[2], 40)
    pulling.end()


async def test_slow_claims_do_not_hold_up_the_other_claims_of_a_poll():
    """Regression: a few devices that flooded the service delayed their neighbours' commands until the flood ended."""
    claims = [WaitingClaim(f"device-{number}", frozenset(), Waiter(0, may_wait=True)) for number in range(3)]
    for each in claims:
        each.idle.set()
    await asyncio.wait_for(_wake_one_by_one(iter(claims), [each.waiter for each in claims]), 40)
    assert all(each.waiter.woken.is_set() for each in claims)


async def test_a_device_with_many_projects_does_not_enlarge_the_poll(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.waiting.MAX_POLLED", 3)
    large, small = caller(pull_destination(access, "large"), *"abcde"), pull_destination(access)
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    waiting = [asyncio.create_task(claim_as(pulling, each, wait_s=60)) for each in (large, caller(small))]
    await until_async(lambda: polls.call_count > 30)
    fill(access, small, 1)
    assert len(await asyncio.wait_for(waiting[1], 40)) == 1
    assert max(len(each.kwargs["wanted"]) for each in polls.call_args_list) == 3
    pulling.end()
    assert not await waiting[0]


@pytest.mark.parametrize("is_ordered", [False, True])
async def test_a_lease_that_waits_for_an_hour_wakes_no_claim(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, is_ordered: bool
):
    device = caller(pull_destination(access, queued=1, limit=100))
    sql(access, "UPDATE destinations SET unordered = %s", [not is_ordered])
    pulling, polls = pulling_on(database), spy_on_polls(monkeypatch)
    assert await pulling.claim(device, NUMBER)
    sql(access, "UPDATE queue SET attempt = %s, due_at = now() - interval '1 minute'", [DELAYED_FROM])
    monkeypatch.setattr(pulling, "_claim_once", claims := AsyncMock(wraps=pulling._claim_once))
    waiting = asyncio.create_task(pulling.claim(device, NUMBER, wait_s=60))
    await until_async(lambda: polls.call_count > 30 and claims.called)
    assert claims.call_count == 1
    sql(access, "UPDATE queue SET due_at = now() - interval '61 minutes'")
    assert len(await asyncio.wait_for(waiting, 40)) == 1


async def test_long_polls_are_limited_per_device_and_end_on_shutdown(access: Access, database: Database):
    greedy, other = caller(pull_destination(access)), caller(pull_destination(access, "device-02"))
    foreign = caller(pull_destination(access, tenant="globex"))
    pulling = pulling_on(database)
    assert await pulling.claim(greedy, NUMBER, wait_s=0.05) == []
    devices = [greedy] * 5 + [other, other, foreign]
    claims = [asyncio.create_task(pulling.claim(device, NUMBER, wait_s=60)) for device in devices]
    async with asyncio.timeout(50):
        assert (await claims[4], pulling.waiting.count) == ([], 7)
        pulling.end()
        assert not any(await asyncio.gather(*claims, pulling.claim(other, NUMBER, wait_s=60)))


async def test_a_cancelled_long_poll_frees_its_capacity(access: Access, database: Database):
    device = caller(pull_destination(access))
    pulling = pulling_on(database)
    for steps in range(60):
        waiting = asyncio.create_task(pulling.claim(device, NUMBER, wait_s=30))
        for _ in range(steps):
            await asyncio.sleep(0)
        waiting.cancel()
        async with asyncio.timeout(25):
            await asyncio.wait({waiting})
        assert (pulling.waiting.count, pulling.waiting.waiters.by_topic) == (0, {})


async def test_a_claim_whose_caller_leaves_leases_nothing_and_keeps_its_connection(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Callers that hung up made the pool replace hundreds of connections, which delayed every tenant."""
    monkeypatch.setattr("postseal.database.transaction.CANCEL_GRACE_S", LONG_S)
    device, pulling = caller(pull_destination(access, queued=1)), pulling_on(database)
    used: list[Connection] = []

    async def claim_and_leave(connection: Connection, *arguments: Any, **options: Any) -> Claimed:
        claimed = await claim(connection, *arguments, **options)
        if claimed.leases:
            used.append(connection)
            leaving.cancel()
            await asyncio.sleep(0.01)
            await connection.execute("SELECT 1")
        return claimed

    with monkeypatch.context() as patch:
        patch.setattr("postseal.delivery.queue.claim", claim_and_leave)
        leaving = asyncio.create_task(pulling.claim(device, NUMBER, limit=1))
        await asyncio.wait([leaving])
    assert leaving.cancelled()
    assert not used[0].closed
    assert [lease.attempt for lease in await pulling.claim(device, NUMBER)] == [1]


async def test_deferring_the_last_attempt_dead_letters_immediately_with_its_code(access: Access, database: Database):
    destination = pull_destination(access, queued=1, limit=2)
    pulling = pulling_on(database)
    for _ in range(2):
        [lease] = await pulling.claim(caller(destination), NUMBER)
        assert await pulling.settle(caller(destination), [settlement(lease, PullVerdict.RETRY)]) == [True]
        make_all_due(access)
        pulling = pulling_on(database)
    rows = sql(access, "SELECT state, code, attempt FROM settlements")
    assert rows == [("dead", "deferred", 2)]


def expire(access: Access) -> None:
    """Expire all queued deliveries."""
    sql(
        access,
        "UPDATE queue SET expires_at = clock_timestamp() - interval '1 s', "
        "due_at = least(due_at, clock_timestamp() - interval '1 s')",
    )


@pytest.mark.parametrize(("most", "expired"), [(1, 12), (100, 400)])
async def test_expired_deliveries_do_not_delay_live_deliveries(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, most: int, expired: int
):
    monkeypatch.setattr("postseal.delivery.pull.CLEANUP_S", LONG_S)
    destination = pull_destination(access, queued=expired)
    expire(access)
    fill(access, destination, 1)
    assert len(await pulling_on(database).claim(caller(destination), NUMBER, limit=most)) == 1
    assert stages(access) == {"expired": expired, "leased": 1}


async def test_an_ordered_queue_expires_in_batches(access: Access, database: Database, monkeypatch: pytest.MonkeyPatch):
    """Each transaction settled one or two commands, so the claim ran out of time before it reached a live one."""
    monkeypatch.setattr("postseal.delivery.pull.CLEANUP_S", LONG_S)
    destination = pull_destination(access, queued=300)
    sql(access, "UPDATE destinations SET unordered = false")
    expire(access)
    fill(access, destination, 1)
    assert [each.sequence for each in await pulling_on(database).claim(caller(destination), NUMBER)] == [301]
    assert sql(access, "SELECT count(*), count(DISTINCT xmin::text) FROM settlements") == [(300, 2)]


async def test_a_claim_spends_bounded_time_on_expired_deliveries(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The next claim continues the work."""
    monkeypatch.setattr("postseal.delivery.pull.CLEANUP_S", 0.0)
    destination = pull_destination(access, queued=250)
    expire(access)
    pulling = pulling_on(database)
    for ended in (150, 250, 250):
        assert await pulling.claim(caller(destination), NUMBER) == []
        assert stages(access)["expired"] == ended


async def test_polling_many_projects_takes_one_statement(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    asked: list[int] = []

    async def count(connection: Connection, tenant: str, wanted: Sequence[ClaimLimit], **options: Any) -> Claimed:
        asked.append(len(wanted))
        return await claim(connection, tenant, wanted, **options)

    monkeypatch.setattr("postseal.delivery.queue.claim", count)
    destinations = [pull_destination(access, project=f"project-{n:02}") for n in range(40)]
    device = caller(destinations[0], *(destination.project for destination in destinations))
    pulling = pulling_on(database)
    assert await pulling.claim(device, NUMBER) == []
    assert asked == [40]
    for destination in destinations:
        fill(access, destination, 2)
    leases = [await pulling.claim(device, NUMBER, limit=most) for most in (1, 7, 30, 100)]
    assert [len(some) for some in leases] == [1, 7, 30, 42]
    assert len({(lease.project, lease.sequence) for some in leases for lease in some}) == 80
    assert len(asked) <= 1 + 2 * 4


@pytest.mark.parametrize("change", ["destination = 'device-02'", "project = 'zeus'"])
async def test_a_cached_stream_id_that_now_belongs_to_another_destination_leases_nothing(
    access: Access, database: Database, change: str
):
    """After a restore or a failover, stream ids are assigned again."""
    destination, pulling = pull_destination(access, queued=1), pulling_on(database)
    await pulling.find_destinations(caller(destination))
    sql(access, "INSERT INTO projects VALUES ('acme', 'zeus')")
    sql(access, f"UPDATE destinations SET {change}")  # noqa: S608 - a constant
    assert await pulling.claim(caller(destination), NUMBER) == []
    assert stages(access) == {"fresh": 1}
