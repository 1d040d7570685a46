"""Reading the audit log of a tenant or of the platform (protocol section 6).

Events are written by the transaction that they describe: see `operation.record_event` and the group commit. An event
gets its id when it is written but becomes visible at commit, so a lower id can appear after a higher one.
"""

from collections.abc import Callable
from typing import Annotated, Any, LiteralString

from msgspec import Meta, structs

from postseal.database.transaction import SET_PLANS
from postseal.errors import AdminError, Outcome, Reason
from postseal.registry.devices import require_visible
from postseal.registry.fields import Id, Limit, ProjectFilter, Request, Result, Time, doc
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, Table, operation
from postseal.wire.envelope import MAX_INTEGER

MAX_SCANNED = 10_000
"""The number of events that one request examines."""
MAX_DISORDER_MS = 86_400_000
"""A backward scan ends at a page that is entirely this much older than `since`. The clock may have been set back."""
HOUR_MS = 3_600_000
MAX_BIGINT = 2**63 - 1
OUTCOMES = (*Outcome, "refused", "done")

EventId = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]
Word = Annotated[str, Meta(pattern=r"^[a-z_]*\Z", max_length=40)]
Text = Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=128)]


def _one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text not in words:
            raise ValueError(f"use one of {', '.join(words)}")
        return text

    return parse


class EventQuery(Request):
    """Filters for audit events. Without `before` or `after`, the newest events are returned."""

    project: ProjectFilter = None
    outcome: Annotated[Word | None, doc(f"Only this outcome: {', '.join(OUTCOMES)}.", parse=_one_of(*OUTCOMES))] = None
    reason: Annotated[Word | None, doc("Only refusals with this reason.", parse=_one_of(*Reason))] = None
    since_ms: Annotated[
        Time | None, doc("Only events at or after this time. Omit it if the clock has been a day behind.")
    ] = None
    before: Annotated[EventId | None, doc("The last events before this one.", metavar="ID")] = None
    after: Annotated[EventId | None, doc("The first events after this one.", metavar="ID")] = None
    limit: Limit = DEFAULT_LIMIT
    device: Annotated[Id | None, doc("Only events by or about this device, but not its deliveries.")] = None
    action: Annotated[
        Text | None, doc("Only this action, as the log names it: key.revoke, device.enrol, enqueue, …")
    ] = None
    search: Annotated[
        Text | None,
        doc(
            "Only events with this correlation id or identity, or with this text in the account, device or detail.",
            metavar="TEXT",
        ),
    ] = None

    def __post_init__(self) -> None:
        if self.before is not None and self.after is not None:
            raise ValueError("give `before` or `after`, not both")


class Event(Result):
    """An audit event. It describes an envelope (`eventIdentity`, in hexadecimal) or an operation (`detail`).

    If `device` is set, that device acted, and `account` is only its label.
    """

    id: int
    at_ms: int
    project: str | None
    account: str
    device: str | None
    action: str
    outcome: str
    reason: str | None
    event_identity: str | None
    undecodable: bool
    occurrences: int
    detail: dict[str, Any] | None
    correlation_id: str


class _ScannedEvent(Event):
    matches: bool | None
    ordinal: int
    newest_at_ms: int  # Of all events that the page has scanned so far.


class EventPage(Result):
    """Audit events, newest last.

    `next` continues in the same direction, as `after` or `before`. A short or empty page can still have a `next`.
    """

    items: list[Event]
    next: int | None


# Most filters have no index, because it would slow down every envelope. Instead a page scans a bounded number of rows.
# The last scanned event is returned even if it does not match, to say where the next page begins.
_PAGE: LiteralString = """
SELECT id, at, project, account, device, action, outcome, reason, encode(event_identity, 'hex') AS event_identity,
       undecodable, occurrences, detail, correlation_id, matches, ordinal, newest_at
FROM (
    SELECT *, row_number() OVER so_far AS ordinal, max(at) OVER so_far AS newest_at,
           (%(project)s::text IS NULL OR project = %(project)s)
           AND (%(covers_tenant)s OR project = ANY(%(allowed_projects)s::text[]))
           AND (%(reason)s::text IS NULL OR reason = %(reason)s)
           AND (%(outcome)s::text IS NULL OR outcome = %(outcome)s)
           AND (%(device)s::text IS NULL OR %(device)s IN (device, detail ->> 'device', detail ->> 'producer'))
           AND (%(action)s::text IS NULL OR action = %(action)s)
           AND (%(search)s::text IS NULL OR %(search)s IN (correlation_id::text, encode(event_identity, 'hex'))
                OR strpos(concat_ws(' ', account, device, detail), %(search)s) > 0)
           AND (%(since)s::timestamptz IS NULL OR at >= %(since)s) AS matches
    FROM {events} AND {bound}
    WINDOW so_far AS (ORDER BY {order} ROWS UNBOUNDED PRECEDING)
    ORDER BY {order} LIMIT %(max_scanned)s
) AS scanned
WHERE matches OR ordinal = %(max_scanned)s
ORDER BY {order} LIMIT %(limit)s
"""
_OF_TENANT: LiteralString = "audit_events WHERE tenant = %(tenant)s"
# In the platform's log, only a refusal has `occurrences`. A malformed number must not make the log unreadable.
_OF_PLATFORM: LiteralString = """(
    SELECT *, NULL::text AS project, NULL::text AS device, NULL::bytea AS event_identity, false AS undecodable,
           CASE WHEN detail ? 'occurrences' THEN 'refused' ELSE 'done' END AS outcome,
           CASE WHEN detail ? 'occurrences' THEN detail ->> 'reason' END AS reason,
           coalesce(substring(detail ->> 'occurrences' FROM '^[0123456789]{1,15}$')::bigint, 1) AS occurrences
    FROM platform_audit_events
) AS platform WHERE true"""


def page_statement(query: EventQuery, events: LiteralString) -> LiteralString:
    """Build the statement for a page. `refused` and `done` have partial indexes, which omit accepted envelopes."""
    bound, order = ("id < %(before)s", "id DESC") if query.after is None else ("id > %(after)s", "id")
    if query.outcome == "refused":
        bound += " AND outcome = 'refused'"
    elif query.outcome == "done":
        bound += " AND outcome = 'done'" + (" AND action = %(action)s" if query.action else "")
    return _PAGE.format(events=events, bound=bound, order=order)


def _table(page: Document) -> Table:
    """Name a device instead of its account, which the inviting operator chose and which may be a person's too."""
    rows = [
        event
        | {"by": f"device {event['device']}" if event["device"] else event["account"]}
        | {"about": event["detail"] or event["eventIdentity"]}
        for event in page["items"]
    ]
    return Table(rows, ("id", "atMs", "by", "project", "action", "outcome", "reason", "occurrences", "about"))


@operation("GET", "/v1/admin/audit", checks_projects=True, command="audit list [TENANT]", paged=True, show=_table)
async def list_events(operator: Operator, request: EventQuery) -> EventPage:
    """List audit events, newest last. Only operators of all projects see events that have no project.

    On the database, the command without a tenant lists the platform's events, such as the deletion of a tenant.
    """
    if request.outcome and request.outcome not in OUTCOMES:
        raise AdminError(Reason.REQUEST_INVALID, f"there is no such outcome: use one of {', '.join(OUTCOMES)}")
    if request.reason and request.reason not in tuple(Reason):
        raise AdminError(Reason.REQUEST_INVALID, "the reason is unknown: see docs/reasons.md")
    if request.device is not None:
        await require_visible(operator, request.device)
    is_forward, is_platform = request.after is not None, operator.is_local and operator.tenant_filter is None
    if is_platform:  # Other commands without a tenant cover all tenants.
        operator.warnings.add("this is only the platform's log: name a tenant to see its events")
    covers_tenant = await operator.covers_tenant()
    if not (covers_tenant or request.project):
        operator.warnings.add(
            "the credential lacks some projects, so events without a project, such as enrolments, are hidden"
        )
    limit = operator.limit_rows(request.limit)
    await operator.execute(f"SELECT {SET_PLANS}")
    rows = await operator.fetch(
        _ScannedEvent,
        page_statement(request, _OF_PLATFORM if is_platform else _OF_TENANT),
        request,
        before=MAX_BIGINT if request.before is None else request.before,
        covers_tenant=covers_tenant,
        limit=limit,
        max_scanned=MAX_SCANNED,
    )
    events = [Event(*structs.astuple(row)[: len(Event.__struct_fields__)]) for row in rows if row.matches]
    has_more = rows and (len(rows) == limit or rows[-1].ordinal == MAX_SCANNED)
    if has_more and not is_forward and request.since_ms is not None:
        # With an exact comparison, a bisection of `since` would find the time of another project's event.
        has_more = rows[-1].newest_at_ms // HOUR_MS >= (request.since_ms - MAX_DISORDER_MS) // HOUR_MS
    return EventPage(events if is_forward else events[::-1], rows[-1].id if has_more else None)
