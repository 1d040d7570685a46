"""A batch whose claim, lookup or settlement meets a database fault."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from typing import Any
from unittest.mock import Mock

import pytest
from queueing import (
    KEY,
    LONG_S,
    FakeSender,
    StillClock,
    answering,
    at_once,
    batch_worker,
    blocked,
    make_all_due,
    make_destination,
    make_worker,
    row_of,
    run_batch,
    sql,
    stages,
    time_out_batches,
)

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.database.transaction import discard
from postseal.delivery import queue, worker
from postseal.delivery.destination_secrets import Target, Targets
from postseal.delivery.worker import Counts
from postseal.errors import Unavailable
from postseal.rules.delivery import AttemptResult, Code
from until import until_async, waits_for_lock

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("quick_settlement")]

SCAN, CLAIM, TARGETS, SETTLE = range(4)
"""The exchanges of one batch."""


class Faulty(Database):
    """Fails the exchanges numbered in `fails`, and loses the responses of those in `forgets`."""

    def __init__(self, access: Access) -> None:
        super().__init__(access.of(Part.DELIVERY), prepare=True, size=6)
        self.exchanges = 0
        self.fails: set[int] = set()
        self.forgets: set[int] = set()
        self.stuck: asyncio.Event | None = None

    async def exchange[T](self, work: Callable[[Connection], Coroutine[Any, Any, T]], **options: Any) -> T:
        """Run the exchange, optionally failing before or after it."""
        number = self.exchanges
        self.exchanges += 1
        if self.stuck is not None:
            await self.stuck.wait()
        if number in self.fails:
            raise Unavailable("a fault")
        result = await super().exchange(work, **options)
        if number in self.forgets:
            raise Unavailable("a fault")
        return result


@pytest.fixture
async def faulty(access: Access) -> AsyncIterator[Faulty]:
    async with Faulty(access) as database:
        yield database


async def test_a_settlement_is_retried_without_sending_again(access: Access, faulty: Faulty):
    make_destination(access, queued=5)
    sender = at_once()
    faulty.fails = {SETTLE, SETTLE + 1, SETTLE + 2}
    assert await run_batch(batch_worker(faulty, sender)) == Counts(claimed=5, delivered=5)
    assert faulty.exchanges == SETTLE + 4
    assert stages(access) == {"delivered": 5}
    assert len(sender.begun) == 5


async def test_a_settlement_with_a_lost_response_takes_effect_once(access: Access, faulty: Faulty):
    make_destination(access, queued=5)
    faulty.forgets = {SETTLE}
    assert await run_batch(batch_worker(faulty, at_once())) == Counts(claimed=5, fenced=5)
    assert stages(access) == {"delivered": 5}


async def test_a_settlement_is_abandoned_when_the_lease_expires(access: Access, faulty: Faulty):
    make_destination(access, queued=5)
    faulty.fails = set(range(SETTLE, 1000))
    clock = StillClock()
    batch = asyncio.create_task(run_batch(batch_worker(faulty, at_once(), lease_s=30.0, clock=clock)))
    await until_async(lambda: faulty.exchanges > SETTLE + 1)
    assert not batch.done()
    clock.now_s += 30
    assert (await batch) == Counts(claimed=5, left=5)
    faulty.fails.clear()
    make_all_due(access)
    assert (await run_batch(batch_worker(faulty, at_once()))).delivered == 5
    assert stages(access) == {"delivered": 5}


@pytest.mark.parametrize("locked", [0, 1])
async def test_a_locked_destination_does_not_keep_the_rest_of_its_batch_from_settling(
    access: Access, database: Database, locked: int
):
    both = [make_destination(access, name, queued=2) for name in ("first", "second")]
    with as_owner(access) as locking:
        locking.execute("BEGIN")
        locking.execute("SELECT FROM destination_health WHERE stream = %s FOR UPDATE", [both[locked].stream])
        batch = asyncio.create_task(run_batch(batch_worker(database, at_once())))
        await until_async(lambda: stages(access, both[1 - locked]) == {"delivered": 2})
        locking.execute("ROLLBACK")
    assert await batch == Counts(claimed=4, delivered=4)


def paused_for_s(access: Access) -> float:
    query = "SELECT coalesce(extract(epoch FROM paused_until - now())::float8, 0) FROM destination_health"
    return sql(access, query)[0][0]


async def test_a_result_with_a_pause_is_still_settled_after_its_lease_expires(
    access: Access, faulty: Faulty, clock: StillClock
):
    """The pause waited for the slower deferred writes, so another worker called the receiver first."""
    make_destination(access, queued=1)
    faulty.fails = set(range(SETTLE, 100_000))
    one = batch_worker(faulty, answering(AttemptResult(Code.RATE_LIMITED, 3600.0)), clock=clock)
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: faulty.exchanges > SETTLE)
    clock.now_s, exchanges = clock.now_s + LONG_S, faulty.exchanges
    await until_async(lambda: batch.done() or faulty.exchanges > exchanges)
    faulty.fails.clear()
    assert await batch == Counts(claimed=1, released=1)
    assert 3600 - 2 * LONG_S < paused_for_s(access) <= 3600 - LONG_S


async def test_retry_after_outlasts_an_outage_that_ends_the_batch(
    access: Access, faulty: Faulty, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """The pause was dropped with the result, and other workers called the receiver too early."""
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.01)
    make_destination(access, queued=1)
    faulty.fails = set(range(SETTLE, 100_000))
    one = batch_worker(faulty, answering(AttemptResult(Code.RATE_LIMITED, 3600.0)), clock=clock)
    # A release that waits for another transaction must not delay the pause.
    one._deferred.append(worker._DeferredWrite("acme", Mock(side_effect=Unavailable("waits")), float("inf")))
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: faulty.exchanges > SETTLE)
    time_out_batches(one)
    await asyncio.wait({batch})
    assert isinstance(batch.exception(), TimeoutError)
    clock.now_s += LONG_S
    sql(access, "UPDATE queue SET token = gen_random_uuid(), attempt = 2")
    faulty.fails.clear()
    async with one:
        await until_async(lambda: paused_for_s(access) > 0)
    assert 3600 - 2 * LONG_S < paused_for_s(access) <= 3600 - LONG_S
    assert (stages(access), row_of(access, 1)["attempt"]) == ({"leased": 1}, 2)


async def test_retry_after_counts_if_it_arrives_during_a_renewal_that_is_fenced(
    access: Access, faulty: Faulty, clock: StillClock
):
    make_destination(access, queued=1)
    response = asyncio.Future[AttemptResult]()
    sender = FakeSender(lambda _: response)
    one = batch_worker(faulty, sender, clock=clock)
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: bool(sender.begun))
    faulty.stuck = asyncio.Event()
    clock.now_s += LONG_S
    await until_async(lambda: faulty.exchanges > SETTLE)
    response.set_result(AttemptResult(Code.RATE_LIMITED, 3600.0))
    await until_async(lambda: one.in_flight == 0)
    sql(access, "UPDATE queue SET token = gen_random_uuid(), attempt = 2")
    faulty.stuck.set()
    assert await batch == Counts(claimed=1, fenced=1)
    assert paused_for_s(access) > LONG_S


async def test_a_claim_with_a_lost_response_sends_nothing(access: Access, faulty: Faulty):
    make_destination(access, queued=5)
    faulty.forgets = {CLAIM}
    sender = at_once()
    one = batch_worker(faulty, sender)
    with pytest.raises(Unavailable):
        await one.run_once()
    assert (sender.begun, one.in_flight) == ([], 0)
    make_all_due(access)
    assert (await run_batch(batch_worker(faulty, sender))).delivered == 5
    assert {request.attempt for request in sender.begun} == {2}


async def test_a_claim_with_a_lost_response_is_released_after_the_outage(
    access: Access, database: Database, faulty: Faulty, monkeypatch: pytest.MonkeyPatch
):
    """After a restart of the database, the deliveries waited until their leases expired."""
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.01)
    make_destination(access, queued=3)
    others = blocked()
    other = asyncio.create_task(batch_worker(database, others, destination_concurrency=1).run_once())
    await until_async(lambda: bool(others.begun))
    faulty.forgets, faulty.fails = {CLAIM}, set(range(CLAIM + 1, CLAIM + 6))
    one = make_worker(faulty, at_once(), poll_s=0.01)
    with pytest.raises(Unavailable):
        await one.run_once()
    async with one:
        await until_async(lambda: stages(access) == {"leased": 1, "delivered": 2})
    assert sql(access, "SELECT attempt, attempt_limit FROM settlements") == [(2, 9)] * 2
    other.cancel()
    await asyncio.wait({other})


# Like the wait for a synchronous standby, this wait has no timeout and outlasts the client.
WAIT_IN_COMMIT = """
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET lock_timeout = 0 SET client_connection_check_interval = 0
AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN NEW; END';
CREATE CONSTRAINT TRIGGER wait AFTER UPDATE ON queue INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait();
SELECT pg_advisory_lock(1)
"""


async def test_a_claim_that_commits_late_is_released_and_costs_no_attempt(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """A commit waited for the standby. The release missed it, and the deliveries waited until their leases expired."""
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.01)
    claim, release = Mock(wraps=queue.claim), Mock(wraps=queue.release_claim)
    monkeypatch.setattr(queue, "claim", claim)
    monkeypatch.setattr(queue, "release_claim", release)
    make_destination(access, queued=2, limit=1)
    one = make_worker(database, at_once())
    with as_owner(access) as owner:
        owner.execute(WAIT_IN_COMMIT)
        claiming = asyncio.create_task(one.run_once())
        await until_async(lambda: waits_for_lock(access))
        discard(claim.call_args.args[0])  # as at the deadline
        with pytest.raises(Unavailable):
            await claiming
        async with one:
            await until_async(lambda: release.call_count > 1)
            owner.execute("SELECT pg_advisory_unlock(1)")
            await until_async(lambda: stages(access) == {"delivered": 2})
    assert sql(access, "SELECT attempt, attempt_limit FROM settlements") == [(2, 2)] * 2
    assert sql(access, "SELECT FROM attempts") == []


async def test_a_failed_target_lookup_releases_the_batch(access: Access, faulty: Faulty):
    """The release was tried once. In an outage it failed too, and the deliveries waited for their leases."""
    make_destination(access, queued=3)
    faulty.fails = {TARGETS, SETTLE, SETTLE + 1}
    sender = at_once()
    one = batch_worker(faulty, sender)
    assert await run_batch(one) == Counts(claimed=3, released=3)
    assert row_of(access, 1) == {"stage": "fresh", "attempt": 1, "attempt_limit": 9, "code": None, "waits": False}
    assert (sender.begun, one.in_flight) == ([], 0)
    assert (await run_batch(batch_worker(faulty, sender))).delivered == 3


@pytest.mark.parametrize("event", ["stop", "freeze past the lease", "disable"])
async def test_an_event_after_the_claim_releases_the_batch(
    access: Access, database: Database, clock: StillClock, event: str
):
    class Interrupted(Targets):
        async def get(self, tenant: str, versions: Mapping[int, int]) -> dict[int, Target]:
            if event == "stop":
                one.stop()
            elif event == "disable":
                destination.disable()
            else:
                clock.now_s += LONG_S
            return await super().get(tenant, versions)

    destination, sender = make_destination(access, queued=3), at_once()
    one = batch_worker(database, sender, targets=Interrupted(database, KEY, clock), clock=clock)
    assert await run_batch(one) == Counts(claimed=3, released=3)
    assert (sender.begun, one.in_flight, stages(access)) == ([], 0, {"fresh": 3})


async def test_an_abort_ends_in_bounded_time_without_the_database(
    access: Access, faulty: Faulty, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "FINAL_SETTLE_TIMEOUT_S", 0.1)
    make_destination(access, queued=4)
    sender = blocked()
    one = batch_worker(faulty, sender)
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: len(sender.begun) == 4)
    faulty.stuck = asyncio.Event()
    time_out_batches(one)
    with pytest.raises(TimeoutError):
        await batch
    assert one.totals == Counts(claimed=4, left=4)
    assert stages(access) == {"leased": 4}
    assert one.in_flight == 0
