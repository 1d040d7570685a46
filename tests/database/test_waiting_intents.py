"""Applications insert intents, and the outbox relay claims, defers and deletes them."""

from collections.abc import Iterator
from datetime import timedelta
from uuid import UUID, uuid4

import psycopg
import pytest
from orders import empty, login_of_application, place, transact, transact_in_loop
from psycopg import errors

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.transaction import Connection
from postseal.delivery.relay import (
    RefusedIntent,
    WaitingIntent,
    drop_intents,
    refuse_intents,
    take_intents,
    tenants_with_intents,
)
from postseal.rules.delivery import EnqueueCode


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


INSERT_INTENT = (
    "INSERT INTO postseal.intents (tenant, delivery, project, destination, idempotency_key, data, attempt_limit, "
    "expires_at) VALUES (%s, %s, %s, %s, %s, %s, %s, %s)"
)


@pytest.fixture
def application(access: Access) -> Iterator[str]:
    """The connection string of an application that may leave intents for apollo and gemini of acme."""
    place(access)
    name, password = f"app_{uuid4().hex}", uuid4().hex
    with as_owner(access) as owner:
        owner.execute(f"CREATE ROLE {name} LOGIN PASSWORD '{password}' IN ROLE postseal_enqueue".encode())
        try:
            owner.execute("INSERT INTO enqueue_logins VALUES (%s, 'acme', ARRAY['apollo', 'gemini'])", [name])
            yield login_of_application(access, name, password)
        finally:
            owner.execute(f"DROP ROLE {name}".encode())


def leave(application: str, *deliveries: UUID, tenant: str = "acme", project: str = "apollo", data: str = "{}") -> None:
    """Write intents, each as a transaction of its own."""
    with psycopg.connect(application, autocommit=True) as connection:
        for delivery in deliveries:
            key = f"key:{delivery}"
            connection.execute(INSERT_INTENT, [tenant, delivery, project, "orders", key, data, 5, None])


DENIED = errors.InsufficientPrivilege


def test_an_application_inserts_intents_only_for_its_own_tenant_and_projects(application: str):
    """Row level security enforces this, whatever identity the application claims."""
    leave(application, uuid4())
    leave(application, uuid4(), project="gemini")
    with pytest.raises(DENIED, match="row-level security"):
        leave(application, uuid4(), tenant="other")
    with pytest.raises(DENIED, match="row-level security"):
        leave(application, uuid4(), project="mercury")


NOT_AN_APPLICATIONS = [
    "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data, login) VALUES ({}, 'other')",
    "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data, code) VALUES ({}, 'x')",
    "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data, tries) VALUES ({}, 1)",
    "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data, due_at) VALUES ({}, now())",
    "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data) VALUES ({}) RETURNING tenant",
    "SELECT FROM postseal.intents",
    "UPDATE postseal.intents SET data = '{{}}'",
    "DELETE FROM postseal.intents",
    "SELECT FROM postseal.enqueue_logins",
    "INSERT INTO postseal.enqueue_logins VALUES (session_user, 'other', ARRAY['apollo'])",
    "SELECT FROM postseal.destinations",
    "SELECT FROM postseal.deliveries",
]


def test_an_application_can_do_nothing_else(application: str):
    """It cannot read intents, even its own, or set the login name or the relay's columns."""
    leave(application, uuid4())
    with psycopg.connect(application, autocommit=True) as connection:
        for statement in NOT_AN_APPLICATIONS:
            with pytest.raises(DENIED):  # a failure shows the statement in its locals
                connection.execute(statement.format("'acme', 'apollo', 'orders', 'key:0001', '{}'").encode())


def test_an_unregistered_login_cannot_insert_intents(access: Access, application: str):
    with as_owner(access) as owner:
        owner.execute("DELETE FROM enqueue_logins")
    with pytest.raises(DENIED, match="row-level security"):
        leave(application, uuid4())


def take(access: Access, limit: int = 100, tenant: str = "acme") -> list[WaitingIntent]:
    """Claim intents in a short transaction."""

    async def work(connection: Connection) -> list[WaitingIntent]:
        return await take_intents(connection, tenant, limit=limit)

    return transact(access, work)


def test_intents_are_claimed_oldest_first_with_their_data_and_login(access: Access, application: str):
    first, second = uuid4(), uuid4()
    leave(application, first, data='{"b": 1, "b": 2}')
    leave(application, second, project="gemini")
    intents = take(access)
    assert [intent.delivery for intent in intents] == [first, second]
    login = psycopg.conninfo.conninfo_to_dict(application)["user"]
    assert intents[0] == WaitingIntent(
        first, "apollo", "orders", f"key:{first}", '{"b": 1, "b": 2}', 5, None, str(login), 0
    )
    assert [intent.delivery for intent in take(access, limit=1)] == [first]
    assert take(access, tenant="other") == []
    assert repr(intents[0]) == f"WaitingIntent({first})"


def test_concurrent_relays_skip_locked_intents(access: Access, application: str):
    ours = [uuid4() for _ in range(4)]
    leave(application, *ours)

    async def outer(connection: Connection) -> list[WaitingIntent]:
        async def inner(connection: Connection) -> list[WaitingIntent]:
            return await take_intents(connection, "acme", limit=4)

        mine = await take_intents(connection, "acme", limit=2)
        return mine + await transact_in_loop(access, inner)

    assert [intent.delivery for intent in transact(access, outer)] == ours


def test_a_refused_intent_keeps_its_code_and_backs_off(access: Access, application: str):
    """The delay starts at 5 seconds and doubles up to 5 minutes."""
    delivery = uuid4()
    leave(application, delivery)
    waits: list[timedelta] = []

    async def refuse(connection: Connection) -> None:
        await refuse_intents(connection, "acme", [RefusedIntent(delivery, EnqueueCode.DESTINATION_FULL, "full")])

    for tries in range(1, 10):
        transact(access, refuse)
        assert take(access) == []
        with as_owner(access) as owner:
            row = owner.execute("SELECT due_at - clock_timestamp(), tries, code FROM intents").fetchone()
            assert row is not None
            assert row[1:] == (tries, "destination_full")
            waits.append(row[0])
            owner.execute("UPDATE intents SET due_at = clock_timestamp()")
    seconds = [wait.total_seconds() for wait in waits]
    expected = [min(5 * 2**n, 300) for n in range(9)]
    assert all(wait - 2 < second <= wait for second, wait in zip(seconds, expected, strict=True))


def test_a_rejected_intent_keeps_its_code_and_is_never_claimed_again(access: Access, application: str):
    delivery = uuid4()
    leave(application, delivery)

    async def give_up(connection: Connection) -> list[str]:
        await refuse_intents(connection, "acme", [RefusedIntent(delivery, EnqueueCode.EXPIRED, "late")])
        assert await take_intents(connection, "acme", only=delivery) == []
        return await tenants_with_intents(connection, ["acme"])

    assert transact(access, give_up) == []
    assert take(access) == []
    with as_owner(access) as owner:
        assert owner.execute("SELECT due_at::text, tries, code FROM intents").fetchall() == [("infinity", 1, "expired")]


def test_retries_do_not_starve_new_intents(access: Access, application: str):
    """Half of each batch is reserved for first attempts."""
    fresh = [uuid4() for _ in range(4)]
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO intents (tenant, project, destination, idempotency_key, data, tries, due_at) "
            "SELECT 'acme', 'apollo', 'orders', 'key:0001', '{}', 1, now() - interval '1 hour' "
            "FROM generate_series(1, 10)"
        )
    assert [intent.tries for intent in take(access, limit=6)] == [1, 1, 1]
    leave(application, *fresh)
    taken = take(access, limit=6)
    assert [intent.tries for intent in taken] == [1, 1, 1, 0, 0, 0]
    assert [intent.delivery for intent in taken[3:]] == fresh[:3]
    assert [intent.tries for intent in take(access, limit=100)] == [1] * 10 + [0] * 4


def test_one_intent_is_taken_by_its_id(access: Access, application: str):
    """The intent must be due, unlocked and owned by the tenant."""
    delivery, other = uuid4(), uuid4()
    leave(application, delivery, other)

    async def outer(connection: Connection) -> list[WaitingIntent]:
        assert await take_intents(connection, "other", only=delivery) == []

        async def inner(connection: Connection) -> list[WaitingIntent]:
            return await take_intents(connection, "acme", only=delivery)

        mine = await take_intents(connection, "acme", only=delivery)
        assert await transact_in_loop(access, inner) == []
        return mine

    [found] = transact(access, outer)
    assert found.delivery == delivery


def test_only_the_given_intents_of_the_tenant_are_deleted(access: Access, application: str):
    kept, sealed = uuid4(), uuid4()
    leave(application, kept, sealed)

    async def drop(connection: Connection, tenant: str) -> None:
        await drop_intents(connection, tenant, [sealed])

    transact(access, lambda connection: drop(connection, "other"))
    assert len(take(access)) == 2
    transact(access, lambda connection: drop(connection, "acme"))
    assert [intent.delivery for intent in take(access)] == [kept]


def test_tenants_with_due_intents_are_found(access: Access):
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO intents (tenant, project, destination, idempotency_key, data, tries, due_at) "
            "SELECT 'tenant-' || t, 'apollo', 'orders', 'key:0001', '{}', t % 2, "
            "       CASE WHEN t = 3 THEN 'infinity' ELSE clock_timestamp() END "
            "FROM generate_series(1, 5) AS t, generate_series(1, 3) AS n"
        )

    async def work(connection: Connection) -> None:
        tenants = [f"tenant-{number}" for number in range(7)]
        assert await tenants_with_intents(connection, tenants) == ["tenant-1", "tenant-2", "tenant-4", "tenant-5"]

    transact(access, work)
