"""Lists the deliveries of a project in pages of bounded cost. See `queue` for the form of the joins."""

from typing import Annotated, LiteralString
from uuid import UUID

from msgspec import Meta

from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery.deliveries import PATH, STATEMENT_STATE, StateName
from postseal.delivery.pending import LAST_ID, DestinationFilter, Scope
from postseal.delivery.queue import NEXT_ATTEMPT
from postseal.registry.fields import IdempotencyKey, ProjectId, Request, Result, doc
from postseal.registry.operation import Operator, decode_rows, operation
from postseal.wire.payload import ID

MAX_PAGE_ROWS = 100
MAX_SCANNED = 10_000
"""Deliveries and empty destinations that one page examines. At least 2, or paging would not advance."""

PageLimit = Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS), doc("Maximum number of items.")]
Cursor = Annotated[str, Meta(pattern=rf"^{ID.pattern}:[0-9]{{1,16}}\Z", max_length=80)]


class DeliveriesQuery(Request):
    """Filters for a page of deliveries."""

    destination: DestinationFilter = None
    state: Annotated[StateName | None, doc("Only this state.")] = None
    idempotency_key: Annotated[IdempotencyKey | None, doc("Only this idempotency key.", metavar="KEY")] = None
    after: Annotated[Cursor | None, doc("The `next` of the previous page, such as orders:17.", metavar="NEXT")] = None
    limit: PageLimit = MAX_PAGE_ROWS


class ProjectDeliveriesQuery(DeliveriesQuery, kw_only=True):
    """Filters for a page of a project's deliveries."""

    project: ProjectId


class DeliveryItem(Result):
    """A summary of a delivery. `nextAttemptAtMs` may have passed. It is null while the destination is disabled."""

    delivery: str
    destination: str
    sequence: int
    idempotency_key: str
    event_identity: str
    created_at_ms: int
    expires_at_ms: int | None
    state: StateName
    code: str | None
    attempt: int
    attempt_limit: int
    next_attempt_at_ms: int | None
    settled_at_ms: int | None


class DeliveryList(Result):
    """Deliveries by destination and sequence. A short or empty page can still have a `next`."""

    items: list[DeliveryItem]
    next: str | None


# There is no final sort, so the scan stops as soon as the page is full. Nested loops keep the rows in index order. If
# the scan reaches its bound first, a last row without a delivery says where the next page starts.
_PAGE: LiteralString = """
WITH scanned AS MATERIALIZED (
    SELECT d.tenant, d.stream, d.destination, d.disabled_at, w.sequence, coalesce(w.sequence, d.since) AS scan_position
    FROM (
        SELECT d.*, CASE WHEN d.destination = %(after)s THEN %(since)s::bigint ELSE 0 END AS since
        FROM destinations d
        WHERE d.tenant = %(tenant)s AND d.project = %(project)s AND d.destination BETWEEN %(first)s AND %(last)s
          AND (d.mode = 'pull' OR NOT %(pull_only)s)
        ORDER BY d.destination
    ) AS d
    LEFT JOIN LATERAL ({walk}) AS w ON true
    LIMIT %(max_scanned)s
)
SELECT v.delivery, l.destination, l.scan_position AS sequence, v.idempotency_key,
       encode(v.event_identity, 'hex') AS event_identity, v.signed_at AS created_at, v.expires_at, {state} AS state,
       coalesce(s.code, q.code) AS code, coalesce(s.attempt, q.attempt) AS attempt,
       coalesce(s.attempt_limit, q.attempt_limit) AS attempt_limit,
       CASE WHEN {state} = 'pending' AND l.disabled_at IS NULL THEN greatest({next_attempt}, (
           SELECT paused_until FROM destination_health h WHERE h.tenant = l.tenant AND h.stream = l.stream
       )) END AS next_attempt_at, s.settled_at
FROM scanned l
LEFT JOIN queue q ON q.tenant = ANY (ARRAY[l.tenant]) AND q.stream = l.stream AND q.sequence = l.sequence
LEFT JOIN settlements s ON s.tenant = ANY (ARRAY[l.tenant]) AND s.stream = l.stream AND s.sequence = l.sequence
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v
    WHERE v.tenant = l.tenant AND v.stream = l.stream AND v.sequence BETWEEN l.sequence AND l.sequence
    ORDER BY v.sequence LIMIT 1
) AS v
WHERE %(state)s::text IS NULL OR {state} = %(state)s
UNION ALL
SELECT NULL, l.destination, l.scan_position, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
FROM (SELECT * FROM scanned OFFSET %(max_scanned)s - 1) AS l
LIMIT %(rows)s
""".replace("{state}", STATEMENT_STATE).replace("{next_attempt}", NEXT_ATTEMPT)
_WALK: LiteralString = """
    SELECT w.sequence FROM {table} w WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.sequence > d.since
    ORDER BY w.sequence LIMIT %(max_scanned)s
"""
PAGE: LiteralString = _PAGE.replace("{walk}", _WALK.replace("{table}", "deliveries"))
# These variants avoid scanning past settled deliveries for pending ones, and past pending deliveries for leased ones.
PAGE_OF_QUEUE: LiteralString = _PAGE.replace("{walk}", _WALK.replace("{table}", "queue"))
PAGE_OF_LEASED: LiteralString = _PAGE.replace(
    "{walk}",
    """
    SELECT * FROM (
        SELECT sequence FROM queue WHERE tenant = d.tenant AND stream = d.stream AND mode = 'push' AND stage = 'leased'
        UNION ALL
        SELECT sequence FROM queue WHERE tenant = d.tenant AND stream = d.stream AND mode = 'pull' AND stage = 'leased'
    ) AS w WHERE w.sequence > d.since ORDER BY w.sequence LIMIT %(max_scanned)s
""",
)
PAGE_BY_KEY: LiteralString = _PAGE.replace(
    "{walk}",
    """
    SELECT * FROM (
        SELECT w.sequence FROM deliveries w
        WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.idempotency_key BETWEEN %(key)s AND %(key)s
        ORDER BY w.idempotency_key LIMIT 1
    ) AS w WHERE w.sequence > d.since
""",
)
PAGE_OF_BROADCAST: LiteralString = _PAGE.replace(
    "{walk}",
    """
    SELECT w.sequence FROM broadcast_results w
    WHERE w.tenant = d.tenant AND w.stream BETWEEN d.stream AND d.stream AND w.sequence > d.since AND w.number = (
        SELECT number FROM broadcasts
        WHERE tenant = %(tenant)s AND project = %(project)s AND broadcast BETWEEN %(broadcast)s AND %(broadcast)s
        ORDER BY broadcast LIMIT 1
    )
    ORDER BY w.stream LIMIT 1
""",
)


async def find_page(
    connection: Connection,
    tenant: str,
    project: str,
    query: DeliveriesQuery,
    *,
    pull_only: bool = False,
    broadcast: str | None = None,
) -> DeliveryList:
    """Return a page of a project's deliveries. Raises `not_found` for an unknown destination."""
    await Scope(tenant, [project], query.destination).require_destination(connection)
    destination, sequence = (query.after or ":0").split(":")
    parameters = {
        "tenant": tenant,
        "project": project,
        "after": destination,
        "since": int(sequence),
        "first": max(destination, query.destination or ""),
        "last": query.destination or LAST_ID,
        "key": query.idempotency_key,
        "broadcast": broadcast and UUID(broadcast),
        "state": query.state,
        "pull_only": pull_only,
        "max_scanned": MAX_SCANNED,
        "rows": query.limit,
    }
    by_state: dict[str | None, LiteralString] = {"pending": PAGE_OF_QUEUE, "delivering": PAGE_OF_LEASED}
    without_key = PAGE_OF_BROADCAST if broadcast else by_state.get(query.state, PAGE)
    statement = PAGE_BY_KEY if query.idempotency_key else without_key
    rows = await decode_rows(await execute_indexed(connection, statement, parameters), DeliveryItem)
    items = [row for row in rows if row.delivery]
    is_last = len(items) == len(rows) < query.limit
    return DeliveryList(items, None if is_last else f"{rows[-1].destination}:{rows[-1].sequence}")


@operation(
    "GET",
    PATH,
    for_senders=True,
    command="delivery list TENANT PROJECT",
    paged=True,
    columns=("delivery", "destination", "sequence", "state", "attempt", "code", "nextAttemptAtMs"),
)
async def list_deliveries(operator: Operator, request: ProjectDeliveriesQuery) -> DeliveryList:
    """List deliveries by destination, oldest first."""
    return await find_page(operator.connection, operator.tenant, request.project, request)
