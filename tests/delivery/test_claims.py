"""Finding and claiming due deliveries."""

import asyncio
import hashlib
from datetime import timedelta

import pytest
from msgspec.structs import replace

from fleet import as_owner, kept_session
from orders import (
    URL,
    Recipient,
    assert_consistent,
    database_time,
    delivery_row,
    empty,
    new_recipient,
    settled,
    transact,
    transact_in_loop,
)
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.database.transaction import Connection
from postseal.delivery.queue import Claimed, ClaimLimit, Lease, Mode, bring_forward, claim, read_load
from postseal.delivery.schedule import START, Due, Position, find_due
from postseal.delivery.store import insert_deliveries, lock_destinations
from postseal.errors import Unavailable
from postseal.rules.delivery import Code, Verdict
from postseal.service.backlog import read_overdue
from postseal.wire.envelope import PAYLOAD_TYPE, pae


@pytest.fixture
def access(shared_access: Access) -> Access:
    empty(shared_access)
    return shared_access


LATE = timedelta(seconds=50)


def claim_from(access: Access, *limits: ClaimLimit, tenant: str = "acme") -> Claimed:
    return transact(access, lambda c: claim(c, tenant, limits, mode="push", lease_s=60))


def sequences(claimed: Claimed) -> list[int]:
    return sorted(lease.sequence for lease in claimed.leases)


def test_a_lease_carries_the_envelope(access: Access):
    orders = new_recipient(access)
    row = delivery_row(orders, 1)

    async def work(connection: Connection) -> None:
        await lock_destinations(connection, "acme", [("apollo", "orders")])
        await insert_deliveries(connection, "acme", [row])

    transact(access, work)
    now = database_time(access)
    lease = orders.lease(lease_s=60)
    assert lease == Lease(
        "acme",
        orders.stream,
        1,
        row.delivery,
        1,
        row.attempt_limit,
        0,
        "apollo",
        "orders",
        row.keyid,
        row.payload,
        row.signature,
        False,  # noqa: FBT003 - its destination does not fail
        lease.token,
        lease.lease_ends,
        url=URL,
    )
    assert timedelta(seconds=60) <= lease.lease_ends - now < timedelta(seconds=60) + LATE
    assert orders.rows("stage, due_at, attempt, token", "queue") == [("leased", lease.lease_ends, 1, lease.token)]
    assert repr(lease) == f"Lease({row.delivery}, 1)"
    assert lease.event_identity == hashlib.sha256(pae(PAYLOAD_TYPE, row.payload)).digest()


def test_leased_and_future_deliveries_are_not_claimed(access: Access):
    orders = new_recipient(access)
    orders.publish(3)
    assert sequences(orders.claim(fresh=2)) == [1, 2]
    orders.as_owner("UPDATE queue SET due_at = clock_timestamp() + interval '1 minute' WHERE stage = 'fresh'")
    claimed = orders.claim()
    assert (claimed.leases, claimed.ended) == ([], 0)


def test_at_most_a_hundred_are_claimed_in_all(access: Access):
    first, second = new_recipient(access, "first"), new_recipient(access, "second")
    first.publish(70)
    second.publish(70)
    claimed = claim_from(access, ClaimLimit(first.stream, 100, 100), ClaimLimit(second.stream, 100, 100))
    assert len(claimed.leases) == 100
    assert sorted(lease.sequence for lease in claimed.leases if lease.stream == first.stream) == list(range(1, 71))
    assert sorted(lease.sequence for lease in claimed.leases if lease.stream == second.stream) == list(range(1, 31))


def test_first_attempts_and_retries_have_separate_limits(access: Access):
    orders = new_recipient(access)
    orders.publish(5)
    leases = orders.claim().leases
    orders.settle(*(settled(lease, Verdict.RETRY, Code.STATUS_5XX) for lease in leases))
    orders.publish(5)
    assert sequences(orders.claim(fresh=2, retries=0)) == [6, 7]
    assert sequences(orders.claim(fresh=0, retries=2)) == [1, 2]
    assert sequences(orders.claim(fresh=1, retries=1)) == [3, 8]


def test_expired_leases_come_first_within_the_retry_limit(access: Access):
    orders = new_recipient(access)
    orders.publish(6)
    leases = orders.claim(fresh=3).leases
    orders.settle(*(settled(lease, Verdict.RETRY, Code.STATUS_5XX) for lease in leases))
    orders.claim(fresh=2, retries=0)
    orders.end_leases()
    assert sequences(orders.claim(fresh=0, retries=4)) == [1, 2, 4, 5]


def test_a_tenant_cannot_claim_another_tenants_stream(access: Access):
    orders = new_recipient(access)
    orders.publish()
    assert claim_from(access, ClaimLimit(orders.stream, 10, 10), tenant="other").leases == []


def test_push_and_pull_claims_are_separate(access: Access):
    orders, device = new_recipient(access), new_recipient(access, "device-01", mode="pull")
    orders.publish()
    device.publish()
    assert orders.claim(mode="pull").leases == device.claim(mode="push").leases == []
    assert len(orders.claim(mode="push").leases) == len(device.claim(mode="pull").leases) == 1


def test_a_disabled_destination_is_skipped_until_it_is_enabled(access: Access):
    orders = new_recipient(access)
    orders.publish()
    orders.disable()
    assert orders.rows("mode", "queue") == [("push",)]
    assert orders.claim().leases == []
    orders.enable()
    assert len(orders.claim().leases) == 1


def test_an_expired_lease_is_reclaimed_and_recorded(access: Access):
    orders = new_recipient(access)
    orders.publish()
    first = orders.lease()
    orders.end_leases()
    second = orders.lease()
    assert (second.attempt, second.delivery) == (2, first.delivery)
    assert second.token != first.token
    assert orders.rows("sequence, attempt, code", "attempts") == [(1, 1, "lease_expired")]
    assert orders.rows("code", "queue") == [("lease_expired",)]


def test_a_worker_that_dies_costs_no_attempt(access: Access):
    orders = new_recipient(access)
    orders.publish(attempt_limit=1)
    for attempt in range(1, 5):
        lease = orders.lease()
        assert (lease.attempt, lease.attempt_limit, lease.schedule_attempt) == (attempt, attempt, attempt - 1)
        orders.end_leases()
    assert_consistent(access)


def test_a_devices_last_expired_lease_makes_a_dead_letter(access: Access):
    orders = new_recipient(access, mode="pull")
    orders.publish(2, attempt_limit=1)
    orders.claim(mode="pull")
    orders.end_leases()
    claimed = orders.claim(mode="pull")
    assert (claimed.leases, claimed.ended) == ([], 2)
    assert orders.rows("sequence, state, code, project, attempt, attempt_limit", "settlements") == [
        (1, "dead", "attempts_exhausted", "apollo", 1, 1),
        (2, "dead", "attempts_exhausted", "apollo", 1, 1),
    ]
    assert orders.rows("sequence, attempt, code", "attempts") == [(1, 1, "lease_expired"), (2, 1, "lease_expired")]
    assert_consistent(access)


def test_a_claim_settles_expired_deliveries_in_every_stage(access: Access):
    orders = new_recipient(access)
    orders.publish(3, attempt_limit=2)
    [_, retried, _] = orders.claim(fresh=3).leases
    orders.settle(settled(retried, Verdict.RETRY, Code.STATUS_5XX))
    orders.end_leases()
    orders.publish(1)
    orders.expire()
    claimed = orders.claim()
    assert (claimed.leases, claimed.ended) == ([], 4)
    assert orders.rows("sequence, state, code, attempt", "settlements") == [
        (1, "expired", None, 1),
        (2, "expired", None, 1),
        (3, "expired", None, 1),
        (4, "expired", None, 0),
    ]
    assert_consistent(access)


def test_expiry_takes_precedence_over_exhausted_attempts(access: Access):
    orders = new_recipient(access)
    orders.publish(1, attempt_limit=1)
    orders.claim()
    orders.end_leases()
    orders.expire()
    assert orders.claim().ended == 1
    assert orders.rows("state", "settlements") == [("expired",)]


def test_a_retry_is_due_no_later_than_its_expiry(access: Access):
    orders = new_recipient(access)
    expires_at = database_time(access, 100)
    orders.publish(1, expires_at_ms=int(expires_at.timestamp() * 1000))
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=3600))
    assert orders.rows("due_at = expires_at", "queue") == [(True,)]


def test_concurrent_claims_get_different_deliveries(access: Access):
    orders = new_recipient(access)
    orders.publish(4)

    async def outer(connection: Connection) -> list[Lease]:
        async def inner(connection: Connection) -> Claimed:
            return await claim(connection, "acme", [ClaimLimit(orders.stream, 10, 10)], mode="push", lease_s=60)

        first = await claim(connection, "acme", [ClaimLimit(orders.stream, 2, 2)], mode="push", lease_s=60)
        second = await transact_in_loop(access, inner)
        return first.leases + second.leases

    assert sorted(lease.sequence for lease in transact(access, outer)) == [1, 2, 3, 4]


def exchange(access: Access, orders: Recipient) -> Claimed:

    async def main() -> Claimed:
        async def work(connection: Connection) -> Claimed:
            return await claim(
                connection, "acme", [ClaimLimit(orders.stream, 10, 10)], mode="push", lease_s=60, commit=True
            )

        async with Database(access.of(Part.DELIVERY), prepare=True, size=1) as database:
            return await database.exchange(work, tenant=None)

    return asyncio.run(main())


def test_a_claim_whose_commit_is_uncertain_gives_nothing(access: Access):
    orders = new_recipient(access)
    orders.publish()
    with as_owner(access) as owner:
        owner.execute(
            "CREATE FUNCTION warn() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN RAISE WARNING 'x'; RETURN NULL; END$$"
        )
        owner.execute(
            "CREATE CONSTRAINT TRIGGER warn AFTER UPDATE ON queue DEFERRABLE INITIALLY DEFERRED "
            "FOR EACH ROW EXECUTE FUNCTION warn()"
        )
        try:
            with pytest.raises(Unavailable):
                exchange(access, orders)
        finally:
            owner.execute("DROP FUNCTION warn CASCADE")


@pytest.mark.parametrize("mode", ["push", "pull"])
def test_enabling_a_destination_shortens_the_wait_of_its_retries(access: Access, mode: Mode):
    orders = new_recipient(access, mode=mode)
    orders.publish()
    orders.settle(settled(orders.lease(mode=mode), Verdict.RETRY, Code.STATUS_5XX, delay_s=3600))
    orders.disable()
    orders.enable()
    assert orders.rows("due_at <= now() + interval '20 seconds'", "queue") == [(True,)]


def test_a_lease_can_be_settled_after_its_destination_is_disabled(access: Access):
    orders = new_recipient(access)
    orders.publish(2)
    first, second = orders.claim().leases
    orders.disable()
    assert orders.settle(settled(first, Verdict.DELIVERED), settled(second, Verdict.RETRY, Code.GONE)) == set()
    assert orders.rows("mode, stage", "queue") == [("push", "retry")]


def test_disabled_and_paused_destinations_are_not_overdue(access: Access):
    orders, paused, others = new_recipient(access), new_recipient(access, "paused"), new_recipient(access, "others")
    for each in (orders, paused, others):
        each.publish()
        each.as_owner("UPDATE queue SET due_at = now() - interval '1 hour' WHERE stream = %(stream)s")
    orders.disable()
    paused.as_owner("UPDATE destination_health SET paused_until = now() + interval '1 hour' WHERE stream = %(stream)s")
    others.as_owner("UPDATE queue SET due_at = now() - interval '1 minute' WHERE stream = %(stream)s")
    backlog = transact(access, read_overdue)
    assert 60 <= backlog["overdue_s"] < 3000


def scan(access: Access, after: Position = START, limit: int = 100) -> list[Due]:
    async def find() -> list[Due]:
        async with kept_session(access, access.of(Part.DELIVERY)) as connection:
            return await find_due(connection, after=after, limit=limit)

    return asyncio.run(find())


def due(access: Access) -> list[Due]:
    return [replace(each, fresh_from_us=0, version=0) for each in scan(access) if each.fresh_due or each.retries_due]


def test_an_infinite_due_time_does_not_fail_a_probe(access: Access):
    orders = new_recipient(access)
    orders.publish(2)
    orders.as_owner("UPDATE queue SET due_at = '-infinity' WHERE sequence = 1")
    load = transact(access, lambda connection: read_load(connection, orders.tenant, {orders.stream: 0.0}))
    assert load == [(orders.stream, 0, 0)]


def test_a_probe_of_the_newest_delivery_skips_an_old_one_that_a_pause_has_released(access: Access):
    orders = new_recipient(access)
    orders.publish(3)
    orders.as_owner("UPDATE queue SET attempt = 1, due_at = now() WHERE sequence = 1")
    [(_, _, position)] = transact(access, lambda connection: read_load(connection, orders.tenant, {orders.stream: 1.0}))
    assert orders.rows("floor(date_part('epoch', due_at) * 1e6)::bigint", "queue")[-1] == (position,)


def test_streams_with_something_due_are_found(access: Access):
    names = ["fresh", "retried", "ended", "both", "later", "out", "disabled", "empty"]
    recipients = {name: new_recipient(access, name) for name in names}
    device = new_recipient(access, "device-01", mode="pull")
    device.publish()
    for name in names[:-1]:
        recipients[name].publish()
    for name in ("retried", "both"):
        recipients[name].settle(settled(recipients[name].lease(), Verdict.RETRY, Code.STATUS_5XX))
    recipients["both"].publish()
    recipients["later"].settle(settled(recipients["later"].lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=60))
    for name in ("ended", "out"):
        recipients[name].lease()
    recipients["ended"].end_leases()
    recipients["disabled"].disable()
    assert due(access) == [
        Due("acme", recipients["fresh"].stream, fresh_due=True, retries_due=False),
        Due("acme", recipients["retried"].stream, fresh_due=False, retries_due=True, is_failing=True),
        Due("acme", recipients["ended"].stream, fresh_due=False, retries_due=True),
        Due("acme", recipients["both"].stream, fresh_due=True, retries_due=True, is_failing=True),
    ]


def test_streams_are_found_within_bounds(access: Access):
    recipients = [new_recipient(access, f"destination-{n}", tenant=f"tenant-{n % 2}") for n in range(6)]
    for each in recipients:
        each.publish()
    mine = sorted(each.stream for each in recipients if each.tenant == "tenant-0")
    assert [each.stream for each in scan(access, ("tenant-0", mine[0]), limit=2)] == mine[1:]
    for each in recipients[:4]:
        each.disable()
    assert [(each.fresh_due, each.retries_due) for each in scan(access, limit=1)] == [(False, False)]


def test_repeated_recoveries_bring_a_retry_forward_only_once(access: Access) -> None:
    orders = new_recipient(access)
    orders.publish()

    async def recover(connection: Connection) -> int:
        return await bring_forward(connection, orders.tenant, orders.stream, from_s=0, to_s=0, once=True)

    for expected in (1, 0):
        orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=3600))
        assert transact(access, recover) == expected
    assert orders.claim().leases == []


def test_a_device_that_keeps_crashing_gets_one_attempt_an_hour(access: Access) -> None:
    sensor = new_recipient(access, mode="pull")
    sensor.publish(attempt_limit=100)
    for _ in range(10):
        sensor.lease(mode="pull")
        sensor.end_leases()
    assert sensor.claim(mode="pull").leases == []
    sensor.as_owner("UPDATE queue SET due_at = due_at - interval '1 hour'")
    assert sensor.lease(mode="pull").attempt == 11
