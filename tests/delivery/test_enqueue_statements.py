"""Publishing deliveries: destination locks, gapless sequences and idempotency keys."""

from uuid import uuid4

import pytest
from psycopg import errors

from fleet import as_owner
from orders import Recipient, assert_consistent, delivery_row, empty, new_recipient, publish, transact, transact_in_loop
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.delivery.store import Lookup, find_existing, insert_deliveries, lock_destinations
from postseal.errors import Unavailable
from postseal.registry.signing_keys import SigningKey, list_signing


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


@pytest.mark.parametrize("sequences", [(2,), (1, 3), (0,), (1, 1)])
def test_a_sequence_gap_rolls_back_the_transaction(access: Access, sequences: tuple[int, ...]):
    orders = new_recipient(access)

    async def work(connection: Connection) -> None:
        await lock_destinations(connection, "acme", [("apollo", "orders")])
        await insert_deliveries(connection, "acme", [delivery_row(orders, sequence) for sequence in sequences])

    with pytest.raises((Unavailable, errors.UniqueViolation), match=r"run `postseal verify`|duplicate key"):
        transact(access, work)
    assert orders.rows("*", "deliveries") + orders.rows("*", "queue") + orders.rows("*", "payloads") == []
    assert orders.rows("highest", "destinations", "stream") == [(0,)]


def test_the_repr_of_a_published_row_hides_its_content(access: Access):
    """The repr may be logged."""
    orders = Recipient(access, "acme", "apollo", "orders", 1)
    assert repr(delivery_row(orders, 1, event_identity=b"\1" * 32)) == f"DeliveryRow({'01' * 32})"


def test_lookups_are_scoped_to_the_tenant_and_the_stream(access: Access):
    """Only delivery ids are unique across a tenant's streams."""
    orders, other, event = new_recipient(access), new_recipient(access, "other"), uuid4()
    [delivery] = orders.publish(1, idempotency_key="key:0001", event_id=event)

    async def work(connection: Connection) -> None:
        for tenant, each, counts in (("acme", orders, (1, 1, 1)), ("acme", other, (0, 0, 1)), ("b", orders, (0, 0, 0))):
            found = await find_existing(connection, tenant, [Lookup(each.stream, "key:0001", delivery)], event)
            assert (len(found.by_key), len(found.by_event), len(found.by_delivery)) == counts

    transact(access, work)


def test_one_key_signs_and_retiring_keys_are_still_accepted(access: Access):
    """Locking destinations returns the current signing key, if the tenant has one."""
    new_recipient(access)
    with as_owner(access) as owner:
        for number, state in enumerate(["active", "retiring", "verify-only", "revoked", "removed"]):
            owner.execute(
                "INSERT INTO signing_keys (tenant, keyid, public_key, state, accept_until) VALUES ('acme', %s, %s, %s,"
                " CASE WHEN %s = 'retiring' THEN clock_timestamp() + interval '1 hour' END)",
                [str(number) * 43, bytes([number]) * 32, state, state],
            )
        with pytest.raises(errors.UniqueViolation):
            owner.execute(
                "INSERT INTO signing_keys (tenant, keyid, public_key) VALUES ('acme', %s, %s)", ["9" * 43, b"9" * 32]
            )

    async def work(connection: Connection) -> None:
        active = (await lock_destinations(connection, "acme", [("apollo", "orders")])).signing_key
        assert isinstance(active, SigningKey)
        assert (active.keyid, active.public_key, active.state) == ("0" * 43, b"\0" * 32, "active")
        assert (await lock_destinations(connection, "other", [])).signing_key is None
        assert [key.keyid for key in await list_signing(connection, "acme")] == ["0" * 43, "1" * 43]
        assert await list_signing(connection, "other") == []

    transact(access, work)


def test_a_settlement_does_not_block_publishing(access: Access):
    """A settlement locks queue and health rows, which publishing does not lock."""
    orders = new_recipient(access)
    orders.publish(2)
    [lease, _] = orders.claim().leases

    async def work(connection: Connection) -> None:
        await connection.execute(
            "SELECT FROM queue q, destination_health h WHERE q.stream = %s AND h.stream = q.stream FOR UPDATE",
            [lease.stream],
        )
        await transact_in_loop(access, lambda other: publish(other, orders, 2))

    transact(access, work)
    assert_consistent(access)
