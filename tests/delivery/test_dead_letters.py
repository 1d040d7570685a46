"""Listing and redriving dead letters."""

from datetime import UTC, datetime
from typing import Any
from uuid import UUID, uuid4

import pytest

from orders import (
    Recipient,
    assert_consistent,
    database_time,
    delivered,
    empty,
    new_recipient,
    run_operation,
    settled,
    transact,
)
from postseal.database.access import Access
from postseal.database.pool import Part
from postseal.database.transaction import Connection
from postseal.delivery.dead_letters import (
    DeadFilter,
    DeadLetter,
    DeadLettersQuery,
    RedriveAll,
    Redriven,
    count_dead_letters,
    dismiss_all,
    list_dead_letters,
    redrive_all,
    redrive_one,
    redrive_some,
)
from postseal.errors import AdminError
from postseal.registry.fields import milliseconds
from postseal.rules.delivery import Code, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


ALL = DeadFilter()
NOON = datetime(2020, 1, 1, 12, tzinfo=UTC)


def listed(access: Access, project: str = "apollo", **filters: Any) -> list[DeadLetter]:
    """Return the first page."""
    return run_operation(access, list_dead_letters, DeadLettersQuery(project=project, **filters)).items


def redriven(access: Access, wanted: DeadFilter = ALL, *, project: str = "apollo", **bounds: int) -> int:
    """Redrive a batch of dead letters as an administrator."""

    async def work(connection: Connection) -> int:
        return await redrive_some(connection, "acme", project, wanted, **{"budget": 2} | bounds)

    return transact(access, work, Part.ADMIN)


def redrive(orders: Recipient, delivery: UUID, *, project: str = "apollo", budget: int = 2) -> Redriven | None:
    """Redrive one dead letter as an administrator."""

    async def work(connection: Connection) -> Redriven | None:
        return await redrive_one(connection, orders.tenant, project, delivery, budget=budget)

    return transact(orders.access, work, Part.ADMIN)


def age(orders: Recipient, **minutes_by_sequence: int) -> None:
    """Set the age of dead letters in minutes before NOON."""
    for sequence, minutes in minutes_by_sequence.items():
        orders.as_owner(
            f"UPDATE settlements SET settled_at = timestamptz '{NOON}' - interval '{minutes} minutes' "  # noqa: S608
            f"WHERE stream = %(stream)s AND sequence = {sequence.removeprefix('s')}"
        )


def test_only_dead_letters_of_the_project_are_listed(access: Access):
    orders = new_recipient(access)
    orders.kill()
    orders.publish(2)
    orders.settle(*delivered(orders.claim(fresh=1).leases))
    new_recipient(access, tenant="other").kill()
    new_recipient(access, project="gemini").kill(2)
    assert [letter.sequence for letter in listed(access)] == [1]
    assert len(listed(access, project="gemini")) == 2


def test_paging_returns_each_dead_letter_once_oldest_first(access: Access):
    orders, others = new_recipient(access), new_recipient(access, "others")
    orders.kill(3)
    others.kill(3)
    age(orders, s1=30, s2=10, s3=10)
    age(others, s1=20, s2=10, s3=5)
    expected = [("orders", 1), ("others", 1), ("orders", 2), ("orders", 3), ("others", 2), ("others", 3)]
    for destination, names in ((None, {"orders", "others"}), ("others", {"others"})):
        query = DeadLettersQuery(destination, limit=2)
        letters: list[DeadLetter] = []
        while query.after or not letters:
            page = run_operation(access, list_dead_letters, query)
            assert len(page.items) <= 2
            assert letters or page.items
            letters += page.items
            query.after = page.next
        assert [(letter.destination, letter.sequence) for letter in letters] == [
            each for each in expected if each[0] in names
        ]


def test_pages_and_counts_are_bounded(access: Access, monkeypatch: pytest.MonkeyPatch):
    orders = new_recipient(access)
    orders.kill(100)
    orders.kill(1)
    assert len(listed(access)) == 100
    with pytest.raises(AdminError, match="limit"):
        listed(access, limit=101)
    assert run_operation(access, count_dead_letters, ALL).count == 101
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_COUNTED", 10)
    assert run_operation(access, count_dead_letters, ALL).count == 10


def test_list_and_count_apply_the_same_filters(access: Access):
    orders, others = new_recipient(access), new_recipient(access, "others")
    for each, codes in ((orders, (Code.STATUS_5XX, Code.STATUS_4XX)), (others, (Code.STATUS_4XX, Code.STATUS_5XX))):
        for code in codes:
            each.kill(code=code)
        age(each, s1=10, s2=0)
    middle = milliseconds(NOON)  # `since` is inclusive and `until` is exclusive.
    expected: list[tuple[dict[str, Any], list[tuple[str, int]]]] = [
        ({"destination": "orders"}, [("orders", 1), ("orders", 2)]),
        ({"code": "status_4xx"}, [("orders", 2), ("others", 1)]),
        ({"code": "status_4xx", "destination": "others"}, [("others", 1)]),
        ({"since_ms": middle}, [("orders", 2), ("others", 2)]),
        ({"until_ms": middle}, [("orders", 1), ("others", 1)]),
        ({"until_ms": middle, "destination": "others"}, [("others", 1)]),
        ({"since_ms": middle, "until_ms": middle}, []),
        ({"until_ms": middle, "destination": "others", "code": "status_5xx"}, []),
    ]
    for members, names in expected:
        assert sorted((letter.destination, letter.sequence) for letter in listed(access, **members)) == names
        assert run_operation(access, count_dead_letters, DeadFilter(**members)).count == len(names)


def test_redrive_adds_attempts_and_keeps_the_history(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill(attempt_limit=1)
    assert redrive(orders, delivery)
    assert listed(access) == []
    assert_consistent(access)
    lease = orders.lease(fresh=0)
    assert (lease.delivery, lease.attempt, lease.attempt_limit, lease.schedule_attempt) == (delivery, 2, 3, 1)
    orders.settle(settled(lease, Verdict.DEAD, Code.STATUS_4XX))
    assert orders.rows("attempt, code", "attempts", "attempt") == [(1, "status_5xx"), (2, "status_4xx")]
    assert redrive(orders, delivery, budget=5)
    assert (orders.lease().attempt_limit) == 7
    assert_consistent(access)


def test_a_lease_from_before_the_redrive_is_fenced(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish(1)
    old = orders.lease()
    orders.settle(settled(old, Verdict.DEAD, Code.STATUS_5XX))
    redrive(orders, delivery)
    assert orders.settle(settled(old, Verdict.DELIVERED)) == {(orders.stream, 1)}
    new = orders.lease()
    assert orders.settle(settled(old, Verdict.DELIVERED)) == {(orders.stream, 1)}
    assert orders.settle(settled(new, Verdict.DELIVERED)) == set()


def test_only_dead_letters_of_the_project_are_redriven(access: Access):
    orders = new_recipient(access)
    other = new_recipient(access, tenant="other")
    [dead] = orders.kill()
    [ended, alive] = orders.publish(2)
    orders.settle(*delivered(orders.claim(fresh=1).leases))
    for delivery in (ended, alive, uuid4()):
        assert not redrive(orders, delivery)
    assert not redrive(orders, dead, project="gemini")
    assert not redrive(other, dead)
    assert redrive(orders, dead)
    assert not redrive(orders, dead)
    assert_consistent(access)


@pytest.mark.parametrize("mode", ["push", "pull"])
def test_redrive_uses_the_mode_of_the_destination(access: Access, mode: Any):
    enabled, disabled = new_recipient(access, "enabled", mode=mode), new_recipient(access, "disabled", mode=mode)
    for each in (enabled, disabled):
        each.publish()
        each.settle(settled(each.lease(mode=mode), Verdict.DEAD, Code.REJECTED))
    disabled.disable()
    assert redriven(access) == 2
    assert (enabled.rows("mode", "queue"), disabled.rows("mode", "queue")) == ([(mode,)], [(mode,)])


def test_redrive_keeps_the_expiry(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill(expires_at_ms=int(database_time(access, 3600).timestamp() * 1000))
    orders.as_owner("UPDATE deliveries SET expires_at = clock_timestamp() - interval '1 second'")
    assert redrive(orders, delivery) == Redriven(1, expired=1)
    assert orders.rows("due_at = expires_at", "queue") == [(True,)]
    claimed = orders.claim()
    assert (claimed.leases, claimed.ended) == ([], 1)
    assert orders.rows("state", "settlements") == [("expired",)]


def test_a_bulk_redrive_reports_the_deliveries_that_expire(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_CHANGED", 2)
    orders = new_recipient(access)
    orders.kill(4, expires_at_ms=int(database_time(access, 3600).timestamp() * 1000))
    orders.as_owner("UPDATE deliveries SET expires_at = clock_timestamp() - interval '1 second' WHERE sequence <> 2")
    assert run_operation(access, redrive_all, RedriveAll()) == Redriven(4, expired=3)


def test_bulk_redrive_runs_in_batches_oldest_first(access: Access):
    orders, others = new_recipient(access), new_recipient(access, "others")
    orders.kill(5)
    others.kill(3)
    age(orders, s1=1, s2=5, s3=4, s4=3, s5=2)
    wanted = DeadFilter(destination="orders")
    assert redriven(access, wanted, limit=2) == 2
    assert orders.rows("sequence", "queue") == [(2,), (3,)]
    assert [redriven(access, wanted, limit=2) for _ in range(3)] == [2, 1, 0]
    assert len(listed(access)) == 3
    assert redriven(access, DeadFilter(code="dns_failed")) == 0
    assert redriven(access, project="gemini") == 0
    assert redriven(access) == 3
    assert_consistent(access)


@pytest.mark.parametrize("destination", [None, "orders"])
def test_bulk_changes_advance_past_dead_letters_that_they_leave(
    access: Access, monkeypatch: pytest.MonkeyPatch, destination: str | None
):
    """Each batch started at the oldest dead letter, and timed out behind millions without a payload."""
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_SCANNED", 2)
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_CHANGED", 1)
    orders = new_recipient(access)
    orders.kill(5)
    orders.kill(2, code=Code.STATUS_4XX)
    orders.as_owner("UPDATE settlements SET settled_at = now() + interval '1 day'")
    orders.as_owner("DELETE FROM payloads WHERE sequence IN (1, 2, 3, 6, 7)")
    assert redriven(access, DeadFilter(destination)) == 0  # One batch examines only two.
    assert run_operation(access, dismiss_all, DeadFilter(destination, "status_4xx")).dismissed == 2
    assert run_operation(access, redrive_all, RedriveAll(destination)) == Redriven(2, skipped=3)
    assert [letter.sequence for letter in listed(access)] == [1, 2, 3]


@pytest.mark.parametrize("destination", [None, "orders"])
def test_a_bulk_change_by_code_examines_no_other_dead_letters(
    access: Access, monkeypatch: pytest.MonkeyPatch, destination: str | None
):
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_SCANNED", 2)
    orders = new_recipient(access)
    orders.kill(2)
    orders.kill(2, code=Code.STATUS_4XX)
    assert redriven(access, DeadFilter(destination, "status_4xx")) == 2


@pytest.mark.parametrize("scanned", [1, 2, 3, 100])
def test_a_bulk_redrive_counts_the_matches_that_it_skips(access: Access, monkeypatch: pytest.MonkeyPatch, scanned: int):
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_SCANNED", scanned)
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_CHANGED", 2)
    orders = new_recipient(access)
    orders.kill(2, code=Code.STATUS_4XX)
    orders.kill(1)
    orders.kill(5, code=Code.STATUS_4XX)
    orders.as_owner("DELETE FROM payloads WHERE sequence IN (1, 3, 7, 8)")
    result = run_operation(access, redrive_all, RedriveAll(code="status_4xx"))
    assert (result.redriven, result.skipped) == (4, 3)
    assert run_operation(access, redrive_all, RedriveAll()) == Redriven(0, skipped=4)
