"""Constraints, lists and health of destinations, and access to their secrets."""

from uuid import UUID, uuid4

import pytest
from psycopg import errors

from fleet import as_owner
from orders import URL, Recipient, empty, new_recipient, run_operation, settled, transact
from postseal.database.access import Access
from postseal.database.pool import Part
from postseal.database.transaction import Connection
from postseal.delivery import destinations
from postseal.delivery.destination_secrets import INSERT_ENCRYPTED, TargetRow, read_targets
from postseal.delivery.destinations import Destination, DestinationList, DestinationsQuery
from postseal.delivery.retirement import retire_device
from postseal.registry.devices import DeviceName
from postseal.registry.fields import milliseconds
from postseal.rules.delivery import Code, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


def listed(access: Access, tenant: str | None, query: DestinationsQuery) -> DestinationList:
    """Return a page of destinations."""
    return run_operation(access, destinations.list_destinations, query, tenant)


def found(orders: Recipient) -> Destination:
    """Return a destination as it is listed."""
    return listed(orders.access, orders.tenant, DestinationsQuery(orders.project, orders.name)).items[0]


def test_only_push_destinations_have_an_address(access: Access):
    orders = new_recipient(access)
    for statement in ("UPDATE destinations SET url = NULL", "UPDATE destinations SET mode = 'pull'"):
        with pytest.raises(errors.CheckViolation):
            orders.as_owner(statement)


def test_a_destination_reports_its_backlog_and_health(access: Access):
    orders = new_recipient(access)
    orders.publish(3)
    leases = orders.claim(lease_s=600).leases
    orders.settle(settled(leases[0], Verdict.DELIVERED))
    orders.settle(settled(leases[1], Verdict.RETRY, Code.TLS_FAILED, delay_s=60))
    destination = found(orders)
    assert (destination.highest, destination.pending, destination.last_code) == (3, 2, "tls_failed")
    assert None not in (destination.failing_since_ms, destination.last_failure_at_ms, destination.last_success_at_ms)
    assert destination.next_due_at_ms == milliseconds(orders.rows("min(due_at)", "queue", "min(due_at)")[0][0])
    device = new_recipient(access, "device-01", mode="pull")
    device.publish()
    assert found(device).next_due_at_ms == milliseconds(device.rows("due_at", "queue")[0][0])


def test_an_ordered_destination_is_due_when_its_first_delivery_is(access: Access):
    """During a backoff the list showed a later delivery's past due time, which suggested a stuck worker."""
    orders = new_recipient(access)
    orders.as_owner("UPDATE destinations SET unordered = false")
    assert found(orders).next_due_at_ms is None
    orders.publish(2)
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=600))
    assert found(orders).next_due_at_ms == milliseconds(orders.rows("due_at", "queue")[0][0])


@pytest.mark.parametrize(
    ("tenant", "project", "expected"), [(None, None, "abcab"), ("acme", None, "abca"), ("acme", "apollo", "abc")]
)
def test_destinations_are_listed_in_pages(access: Access, tenant: str | None, project: str | None, expected: str):
    """Pages continue across projects and tenants."""
    for name in "cab":
        new_recipient(access, name)
    new_recipient(access, "a", project="gemini")
    new_recipient(access, "b", tenant="other")
    names, after = "", ""
    while after is not None:
        page = listed(access, tenant, DestinationsQuery(project, after=after, limit=2))
        names, after = names + "".join(each.destination for each in page.items), page.next
    assert names == expected


def test_retiring_a_device_permanently_disables_its_pull_destinations(access: Access):
    """A destination that was already disabled keeps its timestamp. Other destinations are unaffected."""
    mine = [new_recipient(access, "d1", project=project, mode="pull") for project in ("apollo", "gemini")]
    others = [
        new_recipient(access, "d2", mode="pull"),
        new_recipient(access, "d1", tenant="other", mode="pull"),
        new_recipient(access, "d1", project="mercury"),
    ]
    mine[1].disable()
    before = found(mine[1]).disabled_at_ms

    with as_owner(access) as owner:
        owner.execute("INSERT INTO devices (tenant, device, account) VALUES ('acme', 'd1', 'd1')")
        for project in ("apollo", "gemini", "mercury"):
            owner.execute("INSERT INTO streams (tenant, project, producer) VALUES ('acme', %s, 'd1')", [project])
        try:
            run_operation(access, retire_device, DeviceName("d1"))
        finally:
            owner.execute("DELETE FROM streams; DELETE FROM devices")  # The database is shared with the other tests.
    assert [found(each).disabled_reason for each in mine] == ["retired", "retired"]
    assert (found(mine[0]).disabled_at_ms is None, found(mine[1]).disabled_at_ms) == (False, before)
    assert [found(each).disabled_reason for each in others] == [None, None, None]


def add_secret(orders: Recipient, scheme: str, encrypted: bytes) -> UUID:
    secret = uuid4()

    async def work(connection: Connection) -> None:
        values = {"secret": secret, "scheme": scheme, "encrypted": encrypted}
        await connection.execute(INSERT_ENCRYPTED, {"tenant": orders.tenant, "stream": orders.stream} | values)

    transact(orders.access, work, Part.ADMIN)
    return secret


def targets(orders: Recipient, *streams: int) -> dict[int, TargetRow]:
    """Read the targets as a worker."""

    async def work(connection: Connection) -> dict[int, TargetRow]:
        return await read_targets(connection, orders.tenant, streams)

    return transact(orders.access, work)


def test_a_target_lists_unexpired_secrets_newest_first(access: Access):
    orders, device = new_recipient(access), new_recipient(access, "device-01", mode="pull")
    foreign = new_recipient(access, tenant="other")
    add_secret(orders, "v1", b"first")
    add_secret(orders, "v1a", b"asymmetric")
    add_secret(orders, "v1", b"second")

    orders.as_owner("UPDATE destination_secrets SET sign_until = now() + interval '1 hour' WHERE encrypted = 'first'")
    found = targets(orders, orders.stream, device.stream, foreign.stream)
    newest_first = [("v1", b"second"), ("v1a", b"asymmetric"), ("v1", b"first")]
    assert {stream: (row.url, row.disabled, row.secrets) for stream, row in found.items()} == {
        orders.stream: (URL, False, newest_first),
        device.stream: (None, False, []),
    }
    assert "second" not in repr(found)
    add_secret(orders, "v1", b"third")
    orders.as_owner("UPDATE destination_secrets SET sign_until = now() WHERE encrypted IN ('first', 'second')")
    signing = targets(orders, orders.stream)[orders.stream].secrets
    assert [encrypted for _, encrypted in signing] == [b"third", b"asymmetric"]
    orders.disable()
    assert targets(orders, orders.stream)[orders.stream].disabled


def test_an_administrator_never_reads_a_secret(access: Access):
    """Not even encrypted."""
    orders = new_recipient(access)
    add_secret(orders, "v1", b"x")

    async def work(connection: Connection) -> None:
        await connection.execute("SELECT encrypted FROM destination_secrets")

    with pytest.raises(errors.InsufficientPrivilege):
        transact(access, work, Part.ADMIN)
