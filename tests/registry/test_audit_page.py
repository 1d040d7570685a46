"""Pagination of the audit log, with the newest event last."""

from datetime import UTC, datetime, timedelta

import pytest
from msgspec.structs import replace

from fleet import as_owner, enrol, local_operator
from postseal.cli.operations import Pager
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.registry import audit
from postseal.registry.audit import EventQuery, list_events
from postseal.registry.operation import milliseconds

pytestmark = pytest.mark.anyio

EVENTS = 7
BASE = datetime(2026, 1, 1, tzinfo=UTC)
IDENTITY = bytes(range(32))


@pytest.fixture
def ids(access: Access) -> list[int]:
    """Ids of seven audit events an hour apart. Every second event is a refusal in another project."""
    enrol(access, "d1")
    enrol(access, "d2", project="gemini")
    with as_owner(access) as owner:
        for number in range(EVENTS):
            refused = number % 2 == 1
            owner.execute(
                "INSERT INTO audit_events (tenant, project, account, device, action, outcome, reason, event_identity,"
                " at, correlation_id) VALUES ('acme', %s, 'ops', 'd1', 'envelope', %s, %s, %s, %s, gen_random_uuid())",
                [
                    "gemini" if refused else "apollo",
                    "refused" if refused else "accepted",
                    "key_unknown" if refused else None,
                    IDENTITY,
                    BASE + timedelta(hours=number),
                ],
            )
        rows = owner.execute("SELECT id FROM audit_events ORDER BY id").fetchall()
    return [number for (number,) in rows]


async def test_pagination_works_in_both_directions_without_duplicates(database: Database, ids: list[int]) -> None:

    async def page(**bounds: int) -> list[int]:
        found = await list_events(local_operator(database), EventQuery(limit=3, **bounds))
        return [event.id for event in found.items]

    assert await page() == ids[4:]
    assert await page(before=ids[4]) == ids[1:4]
    assert await page(before=ids[1]) == ids[:1]
    assert await page(after=ids[0]) == ids[1:4]
    assert await page(after=ids[6]) == []
    assert await page(after=0) == ids[:3]


@pytest.mark.parametrize(
    ("wanted", "places"),
    [
        (EventQuery(project="gemini"), [1, 3, 5]),
        (EventQuery(reason="key_unknown"), [1, 3, 5]),
        (EventQuery(outcome="accepted"), [0, 2, 4, 6]),
        (EventQuery(since_ms=milliseconds(BASE + timedelta(hours=5))), [5, 6]),
        (EventQuery(project="apollo", since_ms=milliseconds(BASE + timedelta(hours=3))), [4, 6]),
        (EventQuery(project="apollo", reason="key_unknown"), []),
    ],
)
async def test_event_must_match_all_filters(
    database: Database, ids: list[int], wanted: EventQuery, places: list[int]
) -> None:
    for bounds in ({}, {"after": 0}):
        found = await list_events(local_operator(database), replace(wanted, limit=100, **bounds))
        assert [event.id for event in found.items] == [ids[place] for place in places]
        assert found.next is None


@pytest.mark.parametrize("looks", [1, 2, 3, EVENTS, EVENTS + 1])
async def test_page_scans_a_bounded_part_of_the_audit_log(
    database: Database, ids: list[int], looks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rare events are found by continuing past empty pages, in either direction."""
    monkeypatch.setattr(audit, "MAX_SCANNED", looks)
    wanted = EventQuery(project="gemini")
    for direction, start in (("before", ids[-1] + 1), ("after", 0)):
        position, seen, pages = start, list[int](), 0
        while position is not None:
            bounds = {"before": None, "after": None, direction: position}
            found = await list_events(local_operator(database), replace(wanted, limit=2, **bounds))
            seen += [event.id for event in found.items]
            position, pages = found.next, pages + 1
        assert sorted(seen) == [ids[1], ids[3], ids[5]]
        assert pages >= EVENTS // looks


async def test_full_page_keeps_scanning_until_it_is_filled(
    database: Database, ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_SCANNED", 1)

    async def full(rows: int, *, before: int | None = None, after: int | None = None) -> list[int]:
        pager = Pager(list_events, EventQuery(reason="key_unknown", limit=rows, before=before, after=after))
        while pager.request is not None:
            pager.add(await list_events(local_operator(database), pager.request))
        return [event.id for event in pager.result.items]

    assert await full(2) == [ids[3], ids[5]]
    assert await full(9) == [ids[1], ids[3], ids[5]]
    assert await full(2, after=0) == [ids[1], ids[3]]
    assert await full(9, before=ids[5]) == [ids[1], ids[3]]


async def test_event_has_actor_action_time_and_hex_identity(database: Database, ids: list[int]) -> None:
    [event] = (await list_events(local_operator(database), EventQuery(limit=1, before=ids[2]))).items
    assert (event.account, event.device, event.action) == ("ops", "d1", "envelope")
    assert (event.outcome, event.reason, event.project) == ("refused", "key_unknown", "gemini")
    assert event.event_identity == IDENTITY.hex()
    assert event.at_ms == milliseconds(BASE + timedelta(hours=1))


async def test_admin_role_can_only_append_to_and_read_the_audit_log(database: Database, ids: list[int]) -> None:
    for statement in ("UPDATE audit_events SET reason = NULL", "DELETE FROM audit_events", "TRUNCATE audit_events"):
        with pytest.raises(Exception, match="permission denied"):
            await database.transact(lambda connection, statement=statement: connection.execute(statement), tenant=None)
