"""Listing deliveries by destination, state or idempotency key."""

from typing import Any

import pytest
from msgspec.structs import replace
from test_plans_outbound import rows_read

from orders import Recipient as Destination
from orders import database_time, empty, new_recipient, settled, transact
from postseal.database.access import Access
from postseal.database.pool import Part
from postseal.database.transaction import Connection
from postseal.delivery.listing import (
    PAGE,
    PAGE_BY_KEY,
    PAGE_OF_LEASED,
    PAGE_OF_QUEUE,
    DeliveriesQuery,
    DeliveryItem,
    DeliveryList,
    find_page,
)
from postseal.registry.fields import milliseconds
from postseal.rules.delivery import Code, State, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


ALL = DeliveriesQuery()


def found(
    access: Access,
    wanted: DeliveriesQuery = ALL,
    *,
    tenant: str = "acme",
    project: str = "apollo",
    after: str | None = None,
    rows: int = 100,
) -> DeliveryList:
    """One page, as an administrator sees it."""

    async def work(connection: Connection) -> DeliveryList:
        return await find_page(connection, tenant, project, replace(wanted, after=after, limit=rows))

    return transact(access, work, Part.ADMIN)


def names(deliveries: list[DeliveryItem]) -> list[tuple[str, int]]:
    """Destination and sequence of each."""
    return [(each.destination, each.sequence) for each in deliveries]


def one_of_each(orders: Destination) -> list[State]:
    """A delivery in each state, in the order of their sequences."""
    orders.publish()
    orders.settle(settled(orders.lease(), Verdict.DELIVERED))
    orders.kill()
    orders.publish(1, expires_at_ms=int(database_time(orders.access, -1).timestamp() * 1000))
    orders.claim()
    orders.publish()
    orders.lease()
    orders.publish()
    return [State.DELIVERED, State.DEAD, State.EXPIRED, State.DELIVERING, State.PENDING]


def test_a_listed_delivery_has_its_state_and_due_time(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=60))
    [one] = found(access).items
    assert (one.delivery, one.destination, one.sequence) == (str(delivery), "orders", 1)
    assert (one.state, one.code, one.attempt, one.attempt_limit) == (State.PENDING, "status_5xx", 1, 3)
    assert one.next_attempt_at_ms == milliseconds(orders.rows("due_at", "queue")[0][0])
    orders.as_owner("UPDATE destination_health SET paused_until = to_timestamp(4000000000)")
    assert found(access).items[0].next_attempt_at_ms == 4_000_000_000_000
    orders.disable()
    assert found(access).items[0].next_attempt_at_ms is None


def test_filter_by_state(access: Access):
    orders = new_recipient(access)
    states = one_of_each(orders)
    assert [each.state for each in found(access).items] == states
    for number, state in enumerate(states, start=1):
        assert names(found(access, DeliveriesQuery(state=state.value)).items) == [("orders", number)]
    assert found(access, DeliveriesQuery(state="cancelled")) == DeliveryList([], None)


def test_filter_by_idempotency_key_across_destinations(access: Access):
    for name in ("bills", "orders"):
        destination = new_recipient(access, name)
        destination.publish(2)
        destination.publish(1, idempotency_key="order:0001")
    wanted = DeliveriesQuery(idempotency_key="order:0001")
    assert names(found(access, wanted).items) == [("bills", 3), ("orders", 3)]
    assert names(found(access, wanted, after="bills:3").items) == [("orders", 3)]
    assert found(access, DeliveriesQuery(idempotency_key="order:0002")).items == []
    only = DeliveriesQuery("orders", "pending", "order:0001")
    assert names(found(access, only).items) == [("orders", 3)]


@pytest.mark.parametrize(("rows", "max_scanned"), [(1, 2), (2, 3), (100, 2), (2, 100)])
def test_paging_returns_each_delivery_once_despite_empty_destinations(
    access: Access, rows: int, max_scanned: int, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.listing.MAX_SCANNED", max_scanned)
    for name, count in (("a", 0), ("b", 3), ("b.c", 0), ("b.d", 0), ("b.e", 0), ("c", 1), ("d", 0)):
        destination = new_recipient(access, name)
        if count:
            destination.publish(count)
    for wanted, expected in (
        (ALL, [("b", 1), ("b", 2), ("b", 3), ("c", 1)]),
        (DeliveriesQuery(state="pending"), [("b", 1), ("b", 2), ("b", 3), ("c", 1)]),
        (DeliveriesQuery("b"), [("b", 1), ("b", 2), ("b", 3)]),
        (DeliveriesQuery(state="dead"), []),
    ):
        part = found(access, wanted, rows=rows)
        all_of_them = part.items
        while part.next is not None:
            part = found(access, wanted, after=part.next, rows=rows)
            assert len(part.items) <= rows
            all_of_them += part.items
        assert names(all_of_them) == expected


def test_other_tenants_and_projects_are_not_listed(access: Access):
    for tenant, project in (("acme", "apollo"), ("acme", "gemini"), ("other", "apollo")):
        new_recipient(access, tenant=tenant, project=project).publish(1, idempotency_key="order:0001")
    mine = {
        (tenant, project): found(access, tenant=tenant, project=project).items
        for tenant, project in (("acme", "apollo"), ("acme", "gemini"), ("other", "apollo"))
    }
    assert len({each.delivery for [each] in mine.values()}) == 3
    for (tenant, project), expected in mine.items():
        for wanted in (
            DeliveriesQuery("orders"),
            DeliveriesQuery(state="pending"),
            DeliveriesQuery(idempotency_key="order:0001"),
        ):
            assert found(access, wanted, tenant=tenant, project=project).items == expected
    assert found(access, tenant="other", project="gemini") == found(access, tenant="nobody") == DeliveryList([], None)


def test_a_page_reads_a_bounded_number_of_rows(access: Access):
    orders = new_recipient(access)
    orders.as_owner(
        "INSERT INTO deliveries SELECT 'acme', %(stream)s, n, gen_random_uuid(), gen_random_uuid(), 'key:' || n, "
        "sha256(''), sha256(''), '', now() FROM generate_series(1, 20000) AS n"
    )
    orders.as_owner(
        "INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit) "
        "SELECT 'acme', %(stream)s, n, 'push', now(), 8 FROM generate_series(10001, 20000) AS n"
    )
    orders.as_owner(
        "UPDATE queue SET stage = 'leased', due_at = now() + interval '1 h', token = gen_random_uuid() "
        "WHERE sequence > 19990"
    )
    orders.as_owner(
        "INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit) "
        "SELECT 'acme', %(stream)s, n, 'delivered', 1, 8 FROM generate_series(1, 10000) AS n"
    )
    orders.as_owner("ANALYZE deliveries, queue, settlements")
    values: dict[str, Any] = {
        "tenant": "'acme'",
        "project": "'apollo'",
        "after": "''",
        "since": "0",
        "first": "''",
        "last": "'~'",
        "max_scanned": "10000",
        "rows": "100",
        "pull_only": "false",
    }
    for statement, key, state, most in (
        (PAGE, "NULL", "NULL", 100),
        (PAGE_OF_QUEUE, "NULL", "'pending'", 100),
        (PAGE_OF_LEASED, "NULL", "'delivering'", 10),
        (PAGE_BY_KEY, "'key:15000'", "NULL", 1),
        (PAGE, "NULL", "'dead'", 10000),
    ):
        assert max(rows_read(orders, statement, values | {"key": key, "state": state})) == most
