"""Pull delivery: a device claims and settles only its own deliveries."""

import asyncio
from collections.abc import Sequence
from typing import Any
from uuid import uuid4

import pytest
from mailing import Box, fill, make_all_due, make_box, stages
from structlog.testing import capture_logs

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Connection, Database
from postseal.delivery.pull import PullQueue, PullSettlement, PullVerdict
from postseal.delivery.queue import Claimed, ClaimLimit, Lease, claim
from postseal.errors import Reason
from postseal.limits import Rate
from postseal.registry.authentication import RateLimited, Role, VerifiedIdentity
from until import PATIENCE_S, until_async

pytestmark = pytest.mark.anyio


def pulling_on(
    database: Database, *, rate: Rate | None = None, max_waiting: int = 10, lease_s: float = 60
) -> PullQueue:
    """Claims and settlements of devices."""
    clock = asyncio.get_running_loop().time
    return PullQueue(database, rate or Rate(1e6, 10**6), lease_s=lease_s, max_waiting=max_waiting, clock=clock)


def caller(box: Box, *projects: str) -> VerifiedIdentity:
    """The device that a box belongs to."""
    scope = frozenset(projects or (box.project,))
    return VerifiedIdentity(box.tenant, "owner-1", box.name, Role.DEVICE, "credential", scope)


def pull_box(access: Access, name: str = "device-01", *, tenant: str = "acme", project: str = "apollo") -> Box:
    """A device's destination."""
    return make_box(access, name, tenant=tenant, project=project, mode="pull")


def told(
    lease: Lease, verdict: PullVerdict = PullVerdict.DELIVERED, retry_after_s: float | None = None
) -> PullSettlement:
    """Build a device's settlement for a lease."""
    return PullSettlement(lease.project, lease.sequence, lease.attempt, lease.token, verdict, retry_after_s)


async def test_a_device_claims_and_settles_only_its_own_deliveries(access: Access, database: Database):
    mine = [pull_box(access, project=project) for project in ("apollo", "gemini")]
    foreign = [
        pull_box(access, "device-02"),
        pull_box(access, tenant="globex"),
        pull_box(access, project="mercury"),
        make_box(access, "pushed"),
    ]
    for box in [*mine, *foreign]:
        fill(access, box, 3)
    pulling = pulling_on(database)
    device = caller(mine[0], "apollo", "gemini")
    leases = await pulling.claim(device)
    assert {(lease.project, lease.destination) for lease in leases} == {
        ("apollo", "device-01"),
        ("gemini", "device-01"),
    }
    assert len(leases) == 6
    assert await pulling.claim(device) == []
    assert await pulling.settle(device, [told(lease) for lease in leases]) == [True] * 6
    assert stages(access, *mine) == {"delivered": 6}
    assert stages(access, *foreign) == {"fresh": 12}


async def test_a_device_can_acknowledge_retry_or_reject(access: Access, database: Database):
    box = pull_box(access)
    fill(access, box, 3)
    pulling = pulling_on(database)
    device = caller(box)
    leases = await pulling.claim(device)
    verdicts = (PullVerdict.DELIVERED, PullVerdict.RETRY, PullVerdict.REJECT)
    settles = [told(lease, verdict) for lease, verdict in zip(leases, verdicts, strict=True)]
    with capture_logs() as logs:
        assert await pulling.settle(device, settles) == [True] * 3
        pulling.end()
    assert [(entry["event"], entry["codes"]) for entry in logs] == [("deliveries_dead", {"rejected": 1})]
    assert stages(access, box) == {"delivered": 1, "retry": 1, "dead": 1}
    with as_owner(access) as owner:
        codes = owner.execute("SELECT code FROM settlements WHERE state = 'dead'").fetchall()
        waits = owner.execute(
            "SELECT due_at > ended_at + interval '3 s' FROM queue JOIN attempts USING (tenant, stream, sequence)"
        ).fetchall()
        failed = owner.execute("SELECT code FROM attempts ORDER BY code").fetchall()
    assert codes == [("rejected",)]
    assert failed == [("deferred",), ("rejected",)]
    assert waits == [(True,)]


async def test_a_device_can_only_lengthen_the_backoff_up_to_the_cap(access: Access, database: Database):
    box = pull_box(access)
    fill(access, box, 3)
    pulling = pulling_on(database)
    leases = await pulling.claim(caller(box))
    asked = (0.0, 600.0, 1e9)
    settles = [told(lease, PullVerdict.RETRY, wait_s) for lease, wait_s in zip(leases, asked, strict=True)]
    assert await pulling.settle(caller(box), settles) == [True] * 3
    with as_owner(access) as owner:
        rows = owner.execute(
            "SELECT extract(epoch FROM due_at - clock_timestamp())::float FROM queue ORDER BY due_at"
        ).fetchall()
    waits = [wait_s for (wait_s,) in rows]
    assert 3 < waits[0] <= 5
    assert 590 < waits[1] <= 600
    assert 3590 < waits[2] <= 3600


async def test_a_stale_settlement_of_a_device_changes_nothing(access: Access, database: Database):
    """Each settlement has an independent result: fenced, unknown, repeated or settled."""
    box = pull_box(access)
    fill(access, box, 3)
    pulling = pulling_on(database)
    device = caller(box)
    stale = await pulling.claim(device)
    make_all_due(access)
    fresh = await pulling_on(database).claim(device, limit=1)
    assert [lease.attempt for lease in fresh] == [2]
    lost = next(lease for lease in stale if lease.sequence == fresh[0].sequence)
    kept = [lease for lease in stale if lease is not lost]
    unknown = PullSettlement("mercury", 1, 1, uuid4(), PullVerdict.DELIVERED)
    forged = PullSettlement(kept[1].project, kept[1].sequence, 1, uuid4(), PullVerdict.DELIVERED)
    answers = await pulling.settle(
        device, [told(lost), told(kept[0]), unknown, forged, told(kept[0], PullVerdict.REJECT)]
    )
    assert answers == [False, True, False, False, False]
    assert stages(access, box) == {"leased": 2, "delivered": 1}
    settles = [told(lost), told(fresh[0]), forged, told(kept[1])]
    assert await pulling.settle(device, settles) == [False, True, False, True]
    assert await pulling.settle(device, [told(fresh[0])]) == [False]
    assert stages(access, box) == {"delivered": 3}


async def test_a_device_cannot_settle_another_devices_lease(access: Access, database: Database):
    """Even the correct attempt number and token are refused."""
    box, other, foreign = pull_box(access), pull_box(access, "device-02"), pull_box(access, tenant="globex")
    fill(access, box, 1)
    pulling = pulling_on(database)
    [lease] = await pulling.claim(caller(box))
    for thief in (other, foreign):
        assert await pulling.settle(caller(thief), [told(lease)]) == [False]
    assert stages(access, box) == {"leased": 1}


async def test_unsettled_deliveries_return_until_attempts_run_out(access: Access, database: Database):
    box = pull_box(access)
    fill(access, box, 1, limit=2)
    for attempt in (1, 2):
        [lease] = await pulling_on(database).claim(caller(box))
        assert lease.attempt == attempt
        make_all_due(access)
    assert await pulling_on(database).claim(caller(box)) == []
    with as_owner(access) as owner:
        assert owner.execute("SELECT state, code FROM settlements").fetchall() == [("dead", "attempts_exhausted")]


async def test_claims_are_rate_limited_per_device(access: Access, database: Database):
    """A claim costs one permit regardless of its size."""
    box, other = pull_box(access), pull_box(access, "device-02")
    fill(access, box, 150)
    fill(access, other, 1)
    pulling = pulling_on(database, rate=Rate(0.001, 1))
    assert len(await pulling.claim(caller(box))) == 100
    with pytest.raises(RateLimited) as limited:
        await pulling.claim(caller(box), wait_s=5)
    assert limited.value.reason is Reason.SYNC_RATE_LIMITED
    assert limited.value.quota.retry_after_s > 100
    assert len(await pulling.claim(caller(other))) == 1
    assert stages(access, box) == {"leased": 100, "fresh": 50}


@pytest.mark.parametrize("most", [1, 2, 7, 100])
async def test_a_claim_is_filled_from_first_attempts_and_retries(access: Access, database: Database, most: int):
    """First attempts get at least half. Either kind may use the other's unused share."""
    box = pull_box(access)
    fill(access, box, 30, stage="retry")
    fill(access, box, 20)
    pulling = pulling_on(database)
    leases: list[Lease] = []
    while len(leases) < 50:
        some = await pulling.claim(caller(box), limit=most)
        assert len(some) == min(most, 50 - len(leases))
        first_left = 20 - sum(lease.attempt == 1 for lease in leases)
        if most > 1:
            assert sum(lease.attempt == 1 for lease in some) >= min(first_left, most // 2)
        leases += some
    assert stages(access, box) == {"leased": 50}


async def test_a_long_poll_returns_when_a_delivery_arrives(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """Polling finds it after a short delay, and a wake-up finds it immediately."""
    box = pull_box(access)
    pulling = pulling_on(database)

    async def comes(*, woken: bool) -> None:
        waiting = asyncio.create_task(pulling.claim(caller(box), wait_s=PATIENCE_S))
        await until_async(lambda: pulling.waiting == 1)
        fill(access, box, 1)
        if woken:
            pulling.wake("acme", "device-01")
        assert len(await asyncio.wait_for(waiting, PATIENCE_S / 2)) == 1

    await comes(woken=False)
    monkeypatch.setattr("postseal.delivery.pull.POLL_INTERVAL_S", PATIENCE_S)
    await comes(woken=True)


async def test_a_long_poll_returns_empty_on_timeout_shutdown_or_tenant_limit(access: Access, database: Database):
    box = pull_box(access)
    pulling = pulling_on(database, max_waiting=4)
    assert await pulling.claim(caller(box), wait_s=0.2) == []
    waiting = [asyncio.create_task(pulling.claim(caller(box), wait_s=30)) for _ in range(2)]
    await until_async(lambda: pulling.waiting == 2)
    assert await asyncio.wait_for(pulling.claim(caller(box), wait_s=30), 3) == []
    pulling.end()
    assert await asyncio.wait_for(asyncio.gather(*waiting), 3) == [[], []]
    assert await asyncio.wait_for(pulling.claim(caller(box), wait_s=30), 3) == []


async def test_the_next_claim_gets_an_expired_lease(access: Access, database: Database):
    """The delivery comes back as a second attempt."""
    box = pull_box(access)
    fill(access, box, 1)
    pulling = pulling_on(database)
    [first] = await pulling.claim(caller(box))
    make_all_due(access)
    [second] = await pulling.claim(caller(box))
    assert (second.delivery, second.attempt) == (first.delivery, 2)


async def test_a_cancelled_long_poll_frees_its_capacity(access: Access, database: Database):
    """Includes the case where the pool swallows the cancellation."""
    device = caller(pull_box(access))
    pulling = pulling_on(database)
    for steps in range(60):
        waiting = asyncio.create_task(pulling.claim(device, wait_s=30))
        for _ in range(steps):
            await asyncio.sleep(0)
        waiting.cancel()
        async with asyncio.timeout(25):
            await asyncio.wait({waiting})
        assert (pulling.waiting, pulling._waiting) == (0, {})


async def test_a_disabled_destination_pauses_pull_deliveries(access: Access, database: Database):
    box = pull_box(access)
    fill(access, box, 2)
    pulling = pulling_on(database)
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET disabled_at = clock_timestamp(), disabled_reason = 'operator'")
    assert await pulling.claim(caller(box)) == []
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET disabled_at = NULL, disabled_reason = NULL")
    assert len(await pulling.claim(caller(box))) == 2


async def test_deferring_the_last_attempt_dead_letters_immediately_with_its_code(access: Access, database: Database):
    box = pull_box(access)
    fill(access, box, 1, limit=2)
    pulling = pulling_on(database)
    for _ in range(2):
        [lease] = await pulling.claim(caller(box))
        assert await pulling.settle(caller(box), [told(lease, PullVerdict.RETRY)]) == [True]
        make_all_due(access)
        pulling = pulling_on(database)
    with as_owner(access) as owner:
        rows = owner.execute("SELECT state, code, attempt FROM settlements").fetchall()
    assert rows == [("dead", "deferred", 2)]


def expire(access: Access) -> None:
    """Expire all queued deliveries."""
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE queue SET expires_at = clock_timestamp() - interval '1 s', "
            "due_at = least(due_at, clock_timestamp() - interval '1 s')"
        )


@pytest.mark.parametrize(("most", "expired"), [(1, 12), (100, 400)])
async def test_expired_deliveries_do_not_delay_live_deliveries(
    access: Access, database: Database, most: int, expired: int
):
    box = pull_box(access)
    fill(access, box, expired)
    expire(access)
    fill(access, box, 1)
    assert len(await pulling_on(database).claim(caller(box), limit=most)) == 1
    assert stages(access, box) == {"expired": expired, "leased": 1}


async def test_a_claim_spends_bounded_time_on_expired_deliveries(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The next claim continues the work."""
    monkeypatch.setattr("postseal.delivery.pull.CLEANUP_S", 0.0)
    box = pull_box(access)
    fill(access, box, 250)
    expire(access)
    pulling = pulling_on(database)
    for ended in (150, 250, 250):
        assert await pulling.claim(caller(box)) == []
        assert stages(access, box)["expired"] == ended


async def test_polling_many_projects_takes_one_statement(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    asked: list[int] = []

    async def count(connection: Connection, tenant: str, wanted: Sequence[ClaimLimit], **options: Any) -> Claimed:
        asked.append(len(wanted))
        return await claim(connection, tenant, wanted, **options)

    monkeypatch.setattr("postseal.delivery.pull.claim", count)
    boxes = [pull_box(access, project=f"project-{n:02}") for n in range(40)]
    device = caller(boxes[0], *(box.project for box in boxes))
    pulling = pulling_on(database)
    assert await pulling.claim(device) == []
    assert asked == [40]
    for box in boxes:
        fill(access, box, 2)
    leases = [await pulling.claim(device, limit=most) for most in (1, 7, 30, 100)]
    assert [len(some) for some in leases] == [1, 7, 30, 42]
    assert len({(lease.project, lease.sequence) for some in leases for lease in some}) == 80
    assert len(asked) <= 1 + 2 * 4


async def test_a_tenant_uses_at_most_half_of_the_long_polls(access: Access, database: Database):
    ours, theirs = pull_box(access), pull_box(access, tenant="globex")
    pulling = pulling_on(database, max_waiting=4)
    waiting = [asyncio.create_task(pulling.claim(caller(ours), wait_s=30)) for _ in range(5)]
    try:
        await until_async(lambda: sum(task.done() for task in waiting) == 3 and pulling.waiting == 2)
        waiting.append(asyncio.create_task(pulling.claim(caller(theirs), wait_s=30)))
        await until_async(lambda: pulling.waiting == 3)
    finally:
        pulling.end()
        await asyncio.wait_for(asyncio.gather(*waiting), 5)


async def test_one_device_cannot_use_all_long_polls_of_its_tenant(access: Access, database: Database):
    greedy, other = caller(pull_box(access)), caller(pull_box(access, "device-02"))
    pulling = pulling_on(database, max_waiting=10)
    claims = [asyncio.create_task(pulling.claim(device, wait_s=60)) for device in [greedy] * 5 + [other]]
    done, _ = await asyncio.wait(claims, return_when=asyncio.FIRST_COMPLETED)
    pulling.end()
    await asyncio.gather(*claims)
    assert done == {claims[4]}
