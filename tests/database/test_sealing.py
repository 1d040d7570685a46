"""Publishing deliveries: destination locks, gapless sequences and idempotency keys."""

import asyncio
import random
from uuid import UUID, uuid4

import pytest
from orders import (
    Place,
    empty,
    moment,
    place,
    require_whole,
    seal,
    sealed_row,
    settled,
    transact,
    transact_in_loop,
)
from psycopg import errors

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.delivery.deliveries import cancel
from postseal.delivery.enqueue import (
    DeliveryRow,
    Found,
    Locked,
    LockedDestination,
    Lookup,
    find_existing,
    insert_deliveries,
    lock_destinations,
)
from postseal.errors import Unavailable
from postseal.registry.signing_keys import SigningKey, list_signing
from postseal.rules.delivery import Code, State, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


def lock(access: Access, tenant: str, *names: tuple[str, str]) -> Locked:
    """Lock destinations for a moment."""

    async def work(connection: Connection) -> Locked:
        return await lock_destinations(connection, tenant, names)

    return transact(access, work)


def test_locking_returns_the_state_of_each_existing_destination(access: Access):
    orders, device = place(access), place(access, "device-01", project="gemini", mode="pull", max_pending=7)
    orders.seal(3)
    orders.settle(settled(orders.lease(fresh=1), Verdict.DELIVERED))
    device.disable()
    names = [("apollo", "orders"), ("gemini", "device-01"), ("gemini", "orders"), ("apollo", "orders")]
    locked = lock(access, "acme", *names)
    assert locked.destinations == {
        ("apollo", "orders"): LockedDestination(orders.stream, "push", 3, 2, 1000),
        ("gemini", "device-01"): LockedDestination(device.stream, "pull", 0, 0, 7),
    }
    assert lock(access, "other", *names).destinations == {}


def test_locking_returns_the_database_time(access: Access):
    """The time is in whole milliseconds and is returned even if no destination matches."""
    before = moment(access).timestamp() * 1000
    assert before - 1 < lock(access, "acme").now_ms <= moment(access).timestamp() * 1000


def test_concurrent_publishing_causes_no_gaps_or_deadlocks(access: Access, seed: int):
    chance = random.Random(seed)
    places = [place(access, f"destination-{n}") for n in range(4)]

    async def enqueue() -> None:
        async def work(connection: Connection) -> None:
            mine = chance.sample(places, 3)
            locked = await lock_destinations(connection, "acme", [(each.project, each.name) for each in mine])
            rows = [
                sealed_row(each, locked.destinations[each.project, each.name].highest + number)
                for each in mine
                for number in range(1, chance.randint(1, 4))
            ]
            if rows:
                await insert_deliveries(connection, "acme", rows)

        for _ in range(10):
            await transact_in_loop(access, work)

    async def together() -> None:
        await asyncio.gather(*(enqueue() for _ in range(6)))

    asyncio.run(together())
    require_whole(access)
    for each in places:
        sequences = [sequence for (sequence,) in each.rows("sequence", "deliveries")]
        assert sequences == list(range(1, len(sequences) + 1))


@pytest.mark.parametrize("sequences", [(2,), (1, 3), (0,), (1, 1)])
def test_a_sequence_gap_rolls_back_the_transaction(access: Access, sequences: tuple[int, ...]):
    orders = place(access)

    async def work(connection: Connection) -> None:
        await lock_destinations(connection, "acme", [("apollo", "orders")])
        await insert_deliveries(connection, "acme", [sealed_row(orders, sequence) for sequence in sequences])

    with pytest.raises((Unavailable, errors.UniqueViolation)):
        transact(access, work)
    assert orders.rows("*", "deliveries") + orders.rows("*", "queue") + orders.rows("*", "payloads") == []
    assert orders.rows("highest", "destinations", "stream") == [(0,)]


def test_publishing_writes_the_envelope_queue_row_and_audit_event(access: Access):
    """The envelope does not expire while it is undelivered."""
    orders = place(access)
    expires_at = moment(access, 3600)
    expires_at_ms = int(expires_at.timestamp() * 1000)
    row = sealed_row(orders, 1, attempt_limit=5, expires_at_ms=expires_at_ms)

    async def work(connection: Connection) -> None:
        await lock_destinations(connection, "acme", [("apollo", "orders")])
        await insert_deliveries(connection, "acme", [row])

    transact(access, work)
    assert orders.rows(
        "sequence, delivery, event_id, idempotency_key, content_hash, event_identity, keyid, "
        "floor(extract(epoch FROM expires_at) * 1000)::bigint",
        "deliveries",
    ) == [
        (
            1,
            row.delivery,
            row.event_id,
            row.idempotency_key,
            row.content_hash,
            row.event_identity,
            row.keyid,
            expires_at_ms,
        )
    ]
    assert orders.rows("sequence, expires_at, payload, signature", "payloads") == [
        (1, None, row.payload, row.signature)
    ]
    assert orders.rows("lane, stage, attempt, attempt_limit, token, due_at <= clock_timestamp()", "queue") == [
        ("push", "fresh", 0, 5, None, True)
    ]
    with as_owner(access) as owner:
        audit = owner.execute(
            "SELECT tenant, project, account, device, action, outcome, reason, event_identity, correlation_id "
            "FROM audit_events"
        ).fetchall()
    assert audit == [
        ("acme", "apollo", "billing", None, "enqueue", "accepted", None, row.event_identity, row.correlation_id)
    ]


def test_the_destination_determines_the_queue_lane(access: Access):
    orders, device, disabled = place(access), place(access, "device-01", mode="pull"), place(access, "disabled")
    disabled.disable()
    for each in (orders, device, disabled):
        each.seal()
    lanes = [each.rows("lane", "queue") for each in (orders, device, disabled)]
    assert lanes == [[("push",)], [("pull",)], [("push",)]]


def test_the_repr_of_a_published_row_hides_its_content(access: Access):
    """The repr may be logged."""
    orders = Place(access, "acme", "apollo", "orders", 1)
    assert repr(sealed_row(orders, 1, event_identity=b"\1" * 32)) == f"DeliveryRow({'01' * 32})"


def look_up(orders: Place, *names: Lookup) -> Found:
    """Find published deliveries by their identifiers."""

    async def work(connection: Connection) -> Found:
        return await find_existing(connection, orders.tenant, names)

    return transact(orders.access, work)


def names_of(row: DeliveryRow, **changes: object) -> Lookup:
    """Return a delivery's identifiers, optionally mixed with new ones."""
    fresh = {"idempotency_key": f"key:{uuid4()}", "event_id": uuid4(), "delivery": uuid4()}
    return Lookup(**{"stream": row.stream, **fresh, **changes})  # pyright: ignore[reportArgumentType]


def test_a_delivery_is_found_by_each_of_its_identifiers(access: Access):
    """Keys and event ids are scoped to the stream. Delivery ids are scoped to the tenant."""
    orders, others = place(access), place(access, "others")
    rows = [sealed_row(orders, number) for number in (1, 2, 3)]

    async def work(connection: Connection) -> None:
        await lock_destinations(connection, "acme", [("apollo", "orders")])
        await insert_deliveries(connection, "acme", rows)

    transact(access, work)
    first, second, third = rows
    found = look_up(
        orders,
        names_of(first, idempotency_key=first.idempotency_key),
        names_of(second, event_id=second.event_id),
        names_of(third, delivery=third.delivery),
        names_of(first, stream=others.stream, idempotency_key=second.idempotency_key, event_id=first.event_id),
        names_of(first),
    )
    assert {name: before.sequence for name, before in found.by_key.items()} == {
        (orders.stream, first.idempotency_key): 1
    }
    assert {name: before.sequence for name, before in found.by_event.items()} == {(orders.stream, second.event_id): 2}
    assert {name: before.sequence for name, before in found.by_delivery.items()} == {third.delivery: 3}
    nameless = names_of(second, event_id=None, delivery=third.delivery)
    assert look_up(orders, nameless, names_of(second, event_id=second.event_id)).by_event == found.by_event
    assert look_up(orders, nameless).by_event == {}
    before = found.by_delivery[third.delivery]
    assert (before.content_hash, before.event_identity) == (third.content_hash, third.event_identity)
    assert look_up(
        Place(access, "other", "apollo", "orders", orders.stream), names_of(first, delivery=third.delivery)
    ) == Found({}, {}, {})


def test_a_lookup_returns_the_current_delivery_state(access: Access):
    orders = place(access)
    states: dict[UUID, State] = {}

    def one(state: State, **changes: object) -> UUID:
        [delivery] = orders.seal(1, **changes)
        states[delivery] = state
        return delivery

    one(State.DELIVERED)
    orders.settle(settled(orders.lease(), Verdict.DELIVERED))
    one(State.DEAD)
    orders.settle(settled(orders.lease(), Verdict.DEAD, Code.STATUS_4XX))
    cancelled = one(State.CANCELLED)
    transact(access, lambda connection: cancel(connection, "acme", "apollo", cancelled))
    one(State.DELIVERING)
    orders.lease()
    one(State.EXPIRED, expires_at_ms=int(moment(access, -1).timestamp() * 1000))
    one(State.PENDING)
    found = look_up(orders, *(Lookup(orders.stream, "key:nothing", delivery) for delivery in states))
    assert {delivery: before.state for delivery, before in found.by_delivery.items()} == states


def test_one_key_signs_and_retiring_keys_are_still_accepted(access: Access):
    """Locking destinations returns the current signing key, if the tenant has one."""
    place(access)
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
    orders = place(access)
    orders.seal(2)
    [lease, _] = orders.claim().leases

    async def work(connection: Connection) -> None:
        await connection.execute(
            "SELECT FROM queue q, destination_health h WHERE q.stream = %s AND h.stream = q.stream FOR UPDATE",
            [lease.stream],
        )
        await transact_in_loop(access, lambda other: seal(other, orders, 2))

    transact(access, work)
    require_whole(access)
