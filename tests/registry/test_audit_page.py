"""Pagination of the audit log, with the newest event last."""

from datetime import UTC, datetime, timedelta

import pytest

from fleet import as_owner, enrol
from postseal.cli.operations import Pager
from postseal.database.access import Access
from postseal.registry import audit
from postseal.registry.audit import EventQuery, list_events
from postseal.registry.fields import milliseconds
from postseal.registry.operation import Operator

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


@pytest.mark.parametrize("max_scanned", [1, 3, EVENTS, EVENTS + 1])
async def test_filters_and_cursors_find_the_same_events_however_little_a_page_scans(
    operator: Operator, ids: list[int], max_scanned: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_SCANNED", max_scanned)
    assert len((await list_events(operator, EventQuery())).items) == min(max_scanned, EVENTS)
    for query, positions in [
        (EventQuery(limit=3), [4, 5, 6]),
        (EventQuery(limit=3, before=ids[4]), [1, 2, 3]),
        (EventQuery(limit=3, before=ids[1]), [0]),
        (EventQuery(limit=3, after=ids[0]), [1, 2, 3]),
        (EventQuery(after=ids[6]), []),
        (EventQuery(project="gemini"), [1, 3, 5]),
        (EventQuery(reason="key_unknown", limit=2), [3, 5]),
        (EventQuery(reason="key_unknown", limit=2, after=0), [1, 3]),
        (EventQuery(outcome="accepted", after=0), [0, 2, 4, 6]),
        (EventQuery(project="apollo", since_ms=milliseconds(BASE + timedelta(hours=4))), [4, 6]),
        (EventQuery(project="apollo", reason="key_unknown"), []),
    ]:
        pager = Pager(list_events, query)
        while pager.request is not None:
            pager.add(await list_events(operator, pager.request))
        assert [ids.index(event.id) for event in pager.result.items] == positions, query
        assert all(event.event_identity == IDENTITY.hex() for event in pager.result.items)


async def test_admin_role_can_only_append_to_and_read_the_audit_log(operator: Operator) -> None:
    for statement in ("UPDATE audit_events SET reason = NULL", "DELETE FROM audit_events", "TRUNCATE audit_events"):
        with pytest.raises(Exception, match="permission denied"):
            await operator.transact(Operator.execute, statement)


@pytest.mark.usefixtures("ids")
async def test_a_scan_ends_a_day_before_since(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "MAX_SCANNED", 2)
    pages = [await list_events(operator, EventQuery(since_ms=milliseconds(BASE + timedelta(days)))) for days in (1, 2)]
    assert [page.next is None for page in pages] == [False, True]


async def test_the_end_of_a_scan_does_not_reveal_the_exact_time_of_another_projects_event(
    operator: Operator, ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_SCANNED", 1)
    operator.projects = frozenset({"apollo"})
    end_ms = milliseconds(BASE + timedelta(days=1, hours=5))
    for since_ms in (end_ms, end_ms + 1):
        assert (await list_events(operator, EventQuery(before=ids[6], since_ms=since_ms))).next == ids[5]


@pytest.mark.usefixtures("ids")
async def test_a_search_finds_a_correlation_id(operator: Operator) -> None:
    event = (await list_events(operator, EventQuery())).items[2]
    assert (await list_events(operator, EventQuery(search=event.correlation_id))).items == [event]
    assert (await list_events(operator, EventQuery(search="-"))).items == []


async def test_a_misdated_event_does_not_end_a_scan(
    access: Access, operator: Operator, ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_SCANNED", 2)
    with as_owner(access) as owner:
        owner.execute("UPDATE audit_events SET at = '2001-01-01Z' WHERE id = %s", [ids[-2]])
    assert (await list_events(operator, EventQuery(since_ms=milliseconds(BASE)))).next == ids[-2]


async def test_a_page_is_shorter_if_each_event_can_name_many_projects(
    operator: Operator, ids: list[int], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.registry.operation.MAX_LISTED_PROJECTS", 6)
    operator.projects = frozenset({"apollo", "gemini"})
    page = await list_events(operator, EventQuery())
    assert ([event.id for event in page.items], page.next) == (ids[-3:], ids[-3])
