"""Held mail, and which streams have something due."""

import pytest
from orders import empty, place, settled, transact

from postseal.delivery.schedule import END, LAST_STREAM, START, Due, Position, find_due
from postseal.postgres.access import Access
from postseal.postgres.backlog import read_outbound_backlog
from postseal.postgres.destinations import Mode
from postseal.postgres.transaction import Connection
from postseal.rules.delivery import Code, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


@pytest.mark.parametrize("mode", ["push", "pull"])
def test_enabling_a_destination_shortens_the_wait_of_its_retries(access: Access, mode: Mode):
    """The operator has repaired the receiver, so an hour of backoff is pointless."""
    orders = place(access, mode=mode)
    orders.seal()
    orders.settle(settled(orders.lease(lane=mode), Verdict.RETRY, Code.STATUS_5XX, delay_s=3600))
    orders.disable()
    orders.enable()
    assert orders.rows("due_at <= now() + interval '20 seconds'", "queue") == [(True,)]


def test_a_lease_outlives_the_holding(access: Access):
    """Whoever has it settles it; a retry of it is then held."""
    orders = place(access)
    orders.seal(2)
    first, second = orders.claim().leases
    orders.disable()
    assert orders.settle(settled(first, Verdict.DELIVERED), settled(second, Verdict.RETRY, Code.GONE)) == set()
    assert orders.rows("lane, stage", "queue") == [("push", "retry")]


def test_what_a_disabled_or_paused_destination_keeps_back_is_not_overdue(access: Access):
    """Also where it was not moved out of the workers' index."""
    orders, paused, others = place(access), place(access, "paused"), place(access, "others")
    for each in (orders, paused, others):
        each.seal()
        each.as_owner("UPDATE queue SET due_at = now() - interval '1 hour' WHERE stream = %(stream)s")
    orders.disable()
    paused.as_owner("UPDATE destination_health SET paused_until = now() + interval '1 hour' WHERE stream = %(stream)s")
    others.as_owner("UPDATE queue SET due_at = now() - interval '1 minute' WHERE stream = %(stream)s")
    backlog = transact(access, read_outbound_backlog)
    assert 60 <= backlog.overdue_s < 3000


def walked(access: Access, after: Position = START, through: Position = END, limit: int = 100) -> list[Due]:
    """The streams that have mail in the lane, with what of it is due."""

    async def work(connection: Connection) -> list[Due]:
        return await find_due(connection, after=after, through=through, limit=limit)

    return transact(access, work)


def due(access: Access) -> list[Due]:
    """What is due."""
    return [each for each in walked(access) if each.fresh_due or each.retries_due]


def test_streams_with_something_due_are_found(access: Access):
    """First attempts, retries and ended leases are told apart; what waits, is out, pulled or disabled is not due."""
    names = ["fresh", "retried", "ended", "both", "later", "out", "disabled", "empty"]
    places = {name: place(access, name) for name in names}
    device = place(access, "device-01", mode="pull")
    device.seal()
    for name in names[:-1]:
        places[name].seal()
    for name in ("retried", "both"):
        places[name].settle(settled(places[name].lease(), Verdict.RETRY, Code.STATUS_5XX))
    places["both"].seal()
    places["later"].settle(settled(places["later"].lease(), Verdict.RETRY, Code.STATUS_5XX, delay_s=60))
    for name in ("ended", "out"):
        places[name].lease()
    places["ended"].end_leases()
    places["disabled"].disable()
    assert due(access) == [
        Due("acme", places["fresh"].stream, fresh_due=True, retries_due=False),
        Due("acme", places["retried"].stream, fresh_due=False, retries_due=True),
        Due("acme", places["ended"].stream, fresh_due=False, retries_due=True),
        Due("acme", places["both"].stream, fresh_due=True, retries_due=True),
    ]


def test_streams_are_found_in_pages(access: Access):
    """By tenant and stream, each once."""
    places = [place(access, f"destination-{n}", tenant=f"tenant-{n % 2}") for n in range(5)]
    for each in places:
        each.seal(2)
    expected = sorted((each.tenant, each.stream) for each in places)
    pages: list[tuple[str, int]] = []
    after = START
    while page := walked(access, after, limit=2):
        pages += [(each.tenant, each.stream) for each in page]
        after = pages[-1]
    assert pages == expected


def test_streams_are_found_within_bounds(access: Access):
    """Of one tenant alone, behind where the last page ended; and as many as are asked for, due or not."""
    places = [place(access, f"destination-{n}", tenant=f"tenant-{n % 2}") for n in range(6)]
    for each in places:
        each.seal()
    mine = sorted(each.stream for each in places if each.tenant == "tenant-0")
    bounds = ("tenant-0", mine[0]), ("tenant-0", LAST_STREAM)
    assert [each.stream for each in walked(access, *bounds)] == mine[1:]
    for each in places[:4]:
        each.disable()
    assert [(each.fresh_due, each.retries_due) for each in walked(access, limit=1)] == [(False, False)]
