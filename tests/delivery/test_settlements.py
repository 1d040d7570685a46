"""Settlements, renewals and fences."""

import asyncio
from datetime import timedelta
from functools import partial
from uuid import uuid4

import msgspec
import pytest
from msgspec.structs import replace
from psycopg import errors

from fleet import as_owner
from orders import (
    Recipient,
    assert_consistent,
    database_time,
    delivered,
    empty,
    new_recipient,
    settled,
    transact,
    transact_in_loop,
)
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.delivery.queue import (
    ClaimLimit,
    Fence,
    Lease,
    Settlement,
    claim,
    disable_gone,
    read_fences,
    renew,
    settle,
)
from postseal.rules.delivery import Code, Verdict
from until import until_async, waits_for_lock


@pytest.fixture
def access(shared_access: Access) -> Access:
    empty(shared_access)
    return shared_access


LATE = timedelta(seconds=120)
NOTHING: set[tuple[int, int]] = set()


def test_a_success_leaves_the_queue_and_keeps_its_payload(access: Access):
    orders = new_recipient(access)
    orders.publish()
    assert orders.settle(*delivered([orders.lease()])) == NOTHING
    assert orders.rows("sequence, state, code, project, attempt, attempt_limit", "settlements") == [
        (1, "delivered", None, None, 1, 3)
    ]
    assert orders.rows("*", "queue") == orders.rows("*", "attempts") == []
    assert len(orders.rows("*", "payloads")) == 1
    assert_consistent(access)


def test_a_dead_letter_keeps_its_code_and_history(access: Access):
    orders = new_recipient(access)
    orders.publish()
    assert orders.settle(settled(orders.lease(), Verdict.DEAD, Code.REJECTED)) == NOTHING
    assert orders.rows("sequence, state, code, project, attempt, attempt_limit", "settlements") == [
        (1, "dead", "rejected", "apollo", 1, 3)
    ]
    assert orders.rows("sequence, attempt, code", "attempts") == [(1, 1, "rejected")]
    assert_consistent(access)


def test_a_retry_waits_for_its_delay(access: Access):
    orders = new_recipient(access)
    orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.SEND_TIMEOUT, delay_s=725))
    [(stage, token, code, due_at)] = orders.rows("stage, token, code, due_at", "queue")
    assert (stage, token, code) == ("retry", None, "send_timeout")
    assert timedelta(seconds=725) - LATE < due_at - database_time(access) <= timedelta(seconds=725)
    assert orders.rows("sequence, attempt, code", "attempts") == [(1, 1, "send_timeout")]
    orders.make_due()
    assert orders.lease().attempt == 2
    assert_consistent(access)


def test_a_release_gives_the_attempt_back(access: Access):
    orders = new_recipient(access)
    orders.publish()
    for attempt in (1, 2, 3, 4):
        lease = orders.lease(retries=0)
        assert (lease.attempt, lease.attempt_limit) == (attempt, 2 + attempt)
        orders.settle(settled(lease, Verdict.RELEASE))
    assert orders.rows("stage, code", "queue") == [("fresh", None)]
    assert orders.rows("*", "attempts") == []


def test_a_released_retry_stays_a_retry(access: Access):
    orders = new_recipient(access)
    orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX))
    orders.settle(settled(orders.lease(), Verdict.RELEASE))
    assert orders.rows("stage, code, attempt, attempt_limit", "queue") == [("retry", "status_5xx", 2, 4)]


VERDICTS = [
    (Verdict.DELIVERED, None),
    (Verdict.DEAD, Code.STATUS_4XX),
    (Verdict.RETRY, Code.STATUS_4XX),
    (Verdict.RELEASE, None),
]


def everything(orders: Recipient) -> list[object]:
    tables = ["queue", "settlements", "attempts", "destination_health", "destinations"]
    return [orders.rows("*", table, "stream") for table in tables]


@pytest.mark.parametrize(("verdict", "code"), VERDICTS)
def test_a_stale_worker_is_fenced(access: Access, verdict: Verdict, code: Code | None):
    orders = new_recipient(access)
    orders.publish()
    old = orders.lease()
    orders.end_leases()
    new = orders.lease()
    stale = [
        settled(old, verdict, code),
        msgspec.structs.replace(settled(new, verdict, code), token=uuid4()),
        msgspec.structs.replace(settled(new, verdict, code), token=old.token),
        msgspec.structs.replace(settled(new, verdict, code), attempt=old.attempt),
        msgspec.structs.replace(settled(new, verdict, code), attempt=3),
        msgspec.structs.replace(settled(new, verdict, code), sequence=2),
    ]
    before = everything(orders)
    for each in stale:
        assert orders.settle(each) == {(each.stream, each.sequence)}
    other = Recipient(access, "other", "apollo", "orders", orders.stream)
    assert other.settle(settled(new, verdict, code)) == {(new.stream, new.sequence)}
    assert everything(orders) == before
    orders.end_leases()  # An expired lease can be settled, but only once.
    assert orders.settle(settled(new, verdict, code)) == NOTHING
    after = everything(orders)
    assert orders.settle(settled(new, verdict, code)) == {(orders.stream, 1)}
    assert everything(orders) == after
    assert_consistent(access)


def test_the_first_of_two_settlements_for_a_lease_counts(access: Access):
    orders = new_recipient(access)
    orders.publish(2)
    first, second = orders.claim().leases
    assert (
        orders.settle(
            settled(first, Verdict.RETRY, Code.STATUS_5XX),
            settled(first, Verdict.DELIVERED),
            *delivered([second, second]),
        )
        == set()
    )
    assert orders.rows("stage", "queue") == [("retry",)]
    assert_consistent(access)


def test_a_fenced_settlement_does_not_affect_the_rest_of_the_call(access: Access):
    orders, others = new_recipient(access), new_recipient(access, "others")
    orders.publish(5)
    others.publish(1)
    leases = sorted(orders.claim().leases, key=lambda lease: lease.sequence)
    assert orders.settle(
        settled(leases[3], Verdict.RELEASE),
        settled(leases[0], Verdict.DELIVERED),
        msgspec.structs.replace(settled(leases[4], Verdict.DELIVERED), attempt=7),
        settled(leases[2], Verdict.RETRY, Code.TLS_FAILED),
        settled(leases[1], Verdict.DEAD, Code.STATUS_4XX),
        settled(others.lease(), Verdict.DELIVERED),
    ) == {(orders.stream, 5)}
    assert orders.rows("sequence, stage, code", "queue") == [
        (3, "retry", "tls_failed"),
        (4, "fresh", None),
        (5, "leased", None),
    ]
    assert orders.rows("sequence, state", "settlements") == [(1, "delivered"), (2, "dead")]
    assert orders.rows("sequence, code", "attempts") == [(2, "status_4xx"), (3, "tls_failed")]
    assert_consistent(access)


def renewed(orders: Recipient, *leases: Lease, lease_s: float = 600) -> set[tuple[int, int]]:
    return transact(orders.access, lambda c: renew(c, orders.tenant, leases, lease_s=lease_s))


def test_a_renewed_lease_ends_later(access: Access):
    orders = new_recipient(access)
    orders.publish(2)
    old, lost = sorted(orders.claim().leases, key=lambda lease: lease.sequence)
    orders.settle(settled(lost, Verdict.DELIVERED))
    assert renewed(orders, lost, old) == {(orders.stream, 2)}
    [(due_at,)] = orders.rows("due_at", "queue")
    assert timedelta(seconds=600) - LATE < due_at - database_time(access) <= timedelta(seconds=600)
    assert orders.settle(settled(old, Verdict.DELIVERED)) == NOTHING


HEALTH = "settled, failing_since IS NOT NULL, last_failure_at IS NOT NULL, last_code, last_success_at IS NOT NULL"


def test_health_records_failures_and_successes(access: Access):
    orders = new_recipient(access)
    orders.publish(5)
    leases = orders.claim().leases
    seen = [orders.rows(HEALTH, "destination_health", "stream")]
    for each in (
        settled(leases[0], Verdict.RELEASE),
        settled(leases[1], Verdict.RETRY, Code.CONNECT_FAILED),
        settled(leases[2], Verdict.DEAD, Code.STATUS_4XX),
        settled(leases[3], Verdict.DELIVERED),
        settled(leases[4], Verdict.RETRY, Code.DNS_FAILED),
    ):
        orders.settle(each)
        seen.append(orders.rows(HEALTH, "destination_health", "stream"))
    assert [row for [row] in seen] == [
        (0, False, False, None, False),
        (0, False, False, None, False),
        (0, True, True, "connect_failed", False),
        (1, True, True, "status_4xx", False),
        (2, False, True, "status_4xx", True),
        (2, True, True, "dns_failed", True),
    ]


def test_failing_lasts_from_the_first_failure(access: Access):
    orders = new_recipient(access)
    orders.publish(2)
    times: list[object] = []
    for lease in orders.claim().leases:
        orders.settle(settled(lease, Verdict.RETRY, Code.STATUS_5XX))
        times += orders.rows("failing_since", "destination_health", "stream")
    assert times[0] == times[1]


def test_failing_does_not_begin_in_the_future_after_the_clock_was_set_back(access: Access):
    orders = new_recipient(access)
    orders.publish(1)
    orders.as_owner(
        "UPDATE destination_health SET failing_since = now() + '2 days', last_failure_at = now() + '2 days'"
    )
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX))
    assert orders.rows("failing_since <= now()", "destination_health", "stream") == [(True,)]


@pytest.mark.parametrize("is_throttled", [True, False])
def test_a_refunded_refusal_after_a_success_is_a_failure_unless_it_is_a_rate_limit(access: Access, is_throttled: bool):
    """Regression: a 401 for a wrong clock passed for a rate limit, so the status blamed the workers."""
    orders = new_recipient(access)
    orders.publish(2)
    first, second = orders.claim().leases
    orders.settle(settled(first, Verdict.DELIVERED))
    orders.settle(replace(settled(second, Verdict.RELEASE, Code.STATUS_4XX), is_ours=not is_throttled))
    assert orders.rows("failing_since IS NULL", "destination_health", "stream") == [(is_throttled,)]


def test_a_gone_destination_is_disabled_and_audited_once(access: Access):
    orders = new_recipient(access)
    orders.publish(1)
    lease = orders.lease()
    orders.settle(settled(lease, Verdict.RETRY, Code.GONE))
    orders.as_owner("UPDATE attempts SET ended_at = now() - interval '1 hour'")
    orders.as_owner("UPDATE destination_health SET failing_since = now() - interval '3 days', last_failure_at = now()")
    for tenant, expected in (("other", False), ("acme", True), ("acme", False)):
        assert transact(access, partial(disable_gone, lease=replace(lease, tenant=tenant))) == expected
    with as_owner(access) as owner:
        audited = owner.execute("SELECT account, detail FROM audit_events WHERE action = 'destination.disable'")
        assert audited.fetchall() == [("controlplane", {"destination": "orders", "reason": "gone"})]


def test_a_settlement_that_races_with_a_claim_is_fenced(access: Access):
    orders = new_recipient(access)
    orders.publish()
    stale = settled(orders.lease(), Verdict.RETRY, Code.GONE)
    orders.end_leases()

    async def settle_stale() -> set[tuple[int, int]]:
        return (await transact_in_loop(access, lambda connection: settle(connection, "acme", [stale]))).fenced

    async def claim_meanwhile(connection: Connection) -> asyncio.Task[set[tuple[int, int]]]:
        claimed = await claim(connection, "acme", [ClaimLimit(orders.stream, 0, 1)], mode="push", lease_s=60)
        assert [lease.attempt for lease in claimed.leases] == [2]
        settling = asyncio.create_task(settle_stale())
        await until_async(lambda: waits_for_lock(access))
        return settling

    async def main() -> set[tuple[int, int]]:
        return await (await transact_in_loop(access, claim_meanwhile))

    assert asyncio.run(main()) == {(orders.stream, 1)}


def test_only_leased_deliveries_have_fences(access: Access):
    orders = new_recipient(access)
    orders.publish(3)
    orders.settle(settled(orders.lease(fresh=1), Verdict.RELEASE))
    lease = orders.lease(fresh=1)
    fences = transact(access, lambda c: read_fences(c, "acme", [(orders.stream, sequence) for sequence in range(5)]))
    assert fences == {(orders.stream, lease.sequence): Fence(lease.attempt, lease.token, lease.attempt_limit, 0)}
    assert lease.token.hex not in repr(fences)


def test_the_schema_refuses_half_a_lease(access: Access):
    orders = new_recipient(access)
    orders.publish()
    with as_owner(access) as owner:
        for statement in (
            "UPDATE queue SET token = gen_random_uuid()",
            "UPDATE queue SET stage = 'leased'",
            "INSERT INTO settlements VALUES ('acme', 1, 1, 'dead', NULL, 'apollo', 1, 1)",
            "INSERT INTO settlements VALUES ('acme', 1, 1, 'dead', 'x', NULL, 1, 1)",
            "INSERT INTO settlements VALUES ('acme', 1, 1, 'delivered', 'x', NULL, 1, 1)",
        ):
            with pytest.raises(errors.CheckViolation):
                owner.execute(statement)


def test_the_repr_of_a_settlement_hides_the_token():
    assert "token" not in repr(Settlement(1, 2, 3, uuid4(), Verdict.DELIVERED))
