"""An ordered destination has one delivery in flight, and always its oldest."""

import asyncio

import pytest
from queueing import LONG_S, FakeSender, at_once, batch_worker, make_all_due, make_destination, make_worker, sql, stages

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import queue
from postseal.delivery.push.http import PushRequest
from postseal.delivery.schedule import START, find_due
from postseal.rules.delivery import AttemptResult, Backoff, Code
from until import until_async

pytestmark = pytest.mark.anyio


def make_ordered(access: Access, queued: int) -> tuple[str, int]:
    make_destination(access, queued=queued)
    return sql(access, "UPDATE destinations SET unordered = false RETURNING tenant, stream")[0]


async def test_two_workers_keep_the_order_across_retries(access: Access, database: Database):
    make_ordered(access, 8)
    ids = [delivery for (delivery,) in sql(access, "SELECT delivery FROM deliveries ORDER BY sequence")]

    async def answer(request: PushRequest) -> AttemptResult:
        await asyncio.sleep(0.002)
        return AttemptResult(Code.STATUS_5XX if (request.delivery, request.attempt) == (ids[3], 1) else None)

    sender = FakeSender(answer)
    first, second = (make_worker(database, sender, seed=n, backoff=Backoff(base_s=0.05)) for n in range(2))
    async with first, second:
        await until_async(lambda: stages(access) == {"delivered": 8})
    assert [request.delivery for request in sender.begun] == ids[:4] + ids[3:]
    assert max(sender.most.values()) == 1


async def test_next_delivery_does_not_wait_for_a_poll(access: Access, database: Database):
    make_ordered(access, 20)
    async with make_worker(database, at_once(), poll_s=LONG_S) as worker:
        await until_async(lambda: worker.totals.delivered == 20)


async def test_claim_does_not_pass_a_locked_leased_or_delayed_head(access: Access, database: Database):
    tenant, stream = make_ordered(access, 3)

    async def claim() -> list[int]:
        limits = [queue.ClaimLimit(stream, 5, 5)]
        claimed = await database.transact(
            lambda connection: queue.claim(connection, tenant, limits, mode="push", lease_s=LONG_S), tenant=tenant
        )
        return [lease.sequence for lease in claimed.leases]

    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM queue WHERE sequence = 1 FOR UPDATE")
        assert await claim() == []
    assert [await claim(), await claim()] == [[1], []]
    make_all_due(access)
    assert await claim() == [1]
    sql(access, "UPDATE queue SET stage = 'retry', token = NULL WHERE sequence = 1")
    assert await claim() == []
    [due] = await database.exchange(lambda connection: find_due(connection, after=START, limit=10), tenant=None)
    assert not due.fresh_due
    assert not due.retries_due


async def test_a_throttled_head_is_due_when_the_pause_ends(access: Access, database: Database):
    """After `Retry-After: 1` the whole destination waited for the head's backoff of five seconds."""
    make_ordered(access, 1)

    async def throttle(_: PushRequest) -> AttemptResult:
        return AttemptResult(Code.RATE_LIMITED, 1.0)

    await batch_worker(database, FakeSender(throttle), backoff=Backoff()).run_once()
    assert sql(access, "SELECT stage FROM queue WHERE due_at <= clock_timestamp() + interval '1 s'") == [("fresh",)]
