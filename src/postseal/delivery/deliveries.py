"""Show, list, retry and cancel deliveries and unsigned intents.

The senders' API uses `show_in`, `find_page` and `cancel_as`. See `queue` for the lock order and the BETWEEN joins.
"""

import time
from collections.abc import Callable
from enum import StrEnum
from typing import Annotated, Any, Literal, LiteralString, TypeVar
from uuid import UUID

from msgspec import Meta, Struct

from postseal.database.transaction import Connection
from postseal.delivery import pending
from postseal.delivery.enqueue import STATE
from postseal.delivery.pending import (
    LAST_ID,
    CodeName,
    DestinationFilter,
    MatchCount,
    Scope,
    check_code,
    execute_indexed,
)
from postseal.errors import AdminError, Reason
from postseal.registry.operation import (
    DEFAULT_LIMIT,
    Document,
    Limit,
    Operator,
    ProjectFilter,
    ProjectId,
    Request,
    Result,
    Table,
    Uuid,
    View,
    decode_rows,
    doc,
    from_milliseconds,
    operation,
    record_event,
)
from postseal.rules.delivery import Code, EnqueueCode
from postseal.wire.payload import ID, IDEMPOTENCY_KEY

MAX_ATTEMPTS_SHOWN = 100
MAX_PAGE_ROWS = 100
MAX_SCANNED = 10_000
"""Deliveries and empty destinations that one page examines. At least 2, or paging would not advance."""

R = TypeVar("R", bound=Result)
DeliveryId = Annotated[Uuid, doc("The delivery's id.")]
PageLimit = Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS), doc("Maximum number of items.")]
StateName = Literal["pending", "delivering", "delivered", "dead", "expired", "cancelled"]


def narrow(result: Result, base: type[R]) -> R:
    """Drop the fields that `base` does not have."""
    return base(**{name: getattr(result, name) for name in base.__struct_fields__})


def project_table(*columns: str) -> Callable[[Document], Table]:
    """Build a table view that also shows tenant and project unless the command names a project."""
    return lambda page: Table(page["items"], columns if page["project"] else ("tenant", "project", *columns))


class Wait(StrEnum):
    """Stable codes for why a delivery has not been sent yet."""

    NOT_SEALED = "not_sealed"
    SEALING_FAILED = "sealing_failed"
    SEALING_GIVEN_UP = "sealing_given_up"
    DESTINATION_DISABLED = "destination_disabled"
    BACKING_OFF = "backing_off"
    RECEIVER_BUSY = "receiver_busy"
    DESTINATION_FAILING = "destination_failing"
    WAITS_FOR_DEVICE = "waits_for_device"
    WAITS_FOR_TURN = "waits_for_turn"
    BEING_DELIVERED = "being_delivered"


class Why(Result):
    """Why a delivery has not been sent yet, as a stable code and a sentence for people."""

    code: Wait
    sentence: str


class FailedAttempt(Result):
    """An attempt that failed."""

    attempt: int
    ended_at_ms: int
    code: str


class Delivery(Result):
    """The status of a delivery, with its last 100 failed attempts. `unsealed` is an intent that is not signed yet.

    `code` says why the delivery is dead, why its last attempt failed, or why it cannot be signed.
    """

    delivery: str
    destination: str
    idempotency_key: str
    state: Literal["unsealed", StateName]
    why: Why | None
    code: str | None
    sequence: int | None
    event_identity: str | None
    attempt: int
    attempt_limit: int | None
    next_attempt_at_ms: int | None
    created_at_ms: int
    expires_at_ms: int | None
    settled_at_ms: int | None
    attempts: list[FailedAttempt]


class DeliveryDetails(Delivery):
    """A delivery with the details that only operators see. An intent has only `project`."""

    project: str
    stream: int | None = None
    event_id: str | None = None
    lease_ends_ms: int | None = None
    mode: str | None = None
    destination_disabled_at_ms: int | None = None
    destination_disabled_reason: str | None = None
    destination_failing_since_ms: int | None = None
    destination_last_code: str | None = None
    destination_paused_until_ms: int | None = None


class UnsignedIntent(Result):
    """An intent. `code` and `detail` say why signing failed. `dueAtMs` is null if it will not be tried again."""

    tenant: str
    delivery: str
    project: str
    destination: str
    idempotency_key: str
    created_at_ms: int
    expires_at_ms: int | None
    due_at_ms: int | None
    tries: int
    code: str | None
    detail: str | None


NAMED: LiteralString = """(
    SELECT * FROM deliveries v WHERE v.tenant = %(tenant)s AND v.delivery BETWEEN %(delivery)s AND %(delivery)s
    ORDER BY v.delivery LIMIT 1
)"""
SHOW: LiteralString = """
SELECT v.delivery, d.project, d.destination, v.stream, v.sequence, v.event_id, v.idempotency_key,
       encode(v.event_identity, 'hex') AS event_identity, v.sealed_at AS created_at, v.expires_at, {state} AS state,
       coalesce(s.code, q.code) AS code, coalesce(s.attempt, q.attempt) AS attempt,
       coalesce(s.attempt_limit, q.attempt_limit) AS attempt_limit, NULL AS why, NULL AS attempts,
       CASE WHEN {state} = 'pending' THEN greatest(q.due_at, h.paused_until) END AS next_attempt_at,
       CASE WHEN {state} = 'delivering' THEN q.due_at END AS lease_ends, s.settled_at, d.mode,
       d.disabled_at AS destination_disabled_at, d.disabled_reason AS destination_disabled_reason,
       h.failing_since AS destination_failing_since, h.last_code AS destination_last_code,
       CASE WHEN h.paused_until > statement_timestamp() THEN h.paused_until END AS destination_paused_until
FROM {named} AS v
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream
    ORDER BY d.stream LIMIT 1
) AS d
JOIN destination_health h ON (h.tenant, h.stream) BETWEEN (v.tenant, v.stream) AND (v.tenant, v.stream)
LEFT JOIN queue q ON (q.tenant, q.stream, q.sequence)
                     BETWEEN (v.tenant, v.stream, v.sequence) AND (v.tenant, v.stream, v.sequence)
LEFT JOIN settlements s ON (s.tenant, s.stream, s.sequence)
                           BETWEEN (v.tenant, v.stream, v.sequence) AND (v.tenant, v.stream, v.sequence)
""".replace("{named}", NAMED).replace("{state}", STATE.replace("clock_timestamp()", "statement_timestamp()"))
LAST_ATTEMPTS: LiteralString = """
SELECT attempt, ended_at, code FROM attempts
WHERE tenant = %(tenant)s AND stream = %(stream)s AND sequence = %(sequence)s
ORDER BY attempt DESC LIMIT %(limit)s
"""
INTENT: LiteralString = """
SELECT i.tenant, i.delivery, i.project, i.destination, i.idempotency_key, i.created_at, i.expires_at,
       nullif(i.due_at, 'infinity') AS due_at, i.tries, i.code, i.detail
FROM intents i WHERE
"""
SHOW_INTENT: LiteralString = INTENT + "i.tenant = %(tenant)s AND i.delivery = %(delivery)s"


async def find_delivery(connection: Connection, tenant: str, delivery: UUID) -> DeliveryDetails | None:
    """Return the delivery with this id, or else the unsigned intent."""
    key = {"tenant": tenant, "delivery": delivery}
    if deliveries := await decode_rows(await execute_indexed(connection, SHOW, key), DeliveryDetails):
        [found] = deliveries
        position = {"tenant": tenant, "stream": found.stream, "sequence": found.sequence, "limit": MAX_ATTEMPTS_SHOWN}
        found.attempts = (await decode_rows(await connection.execute(LAST_ATTEMPTS, position), FailedAttempt))[::-1]
        found.why = _explain(found)
        return found
    if intents := await decode_rows(await connection.execute(SHOW_INTENT, key), UnsignedIntent):
        [intent] = intents
        fields: dict[str, Any] = {name: getattr(intent, name, None) for name in DeliveryDetails.__struct_fields__}
        fields.update(state="unsealed", why=_explain_intent(intent), attempt=0, attempts=[])
        return DeliveryDetails(**fields)
    return None


_DISABLED = {
    "deleted": "because it was deleted",
    "operator": "by an operator",
    "gone": "because it answered that it is gone",
    "retired": "permanently because its device was retired",
}
_NOT_SIGNED = {
    EnqueueCode.DESTINATION_UNKNOWN: "the project has no such destination, or the device is retired",
    EnqueueCode.DESTINATION_FULL: "the destination has too many pending deliveries",
    EnqueueCode.IDEMPOTENCY_CONFLICT: "the idempotency key was used for different content",
    EnqueueCode.PAYLOAD_INVALID: "the data is not valid",
    EnqueueCode.SIGNING_KEY_MISSING: "the tenant has no signing key, or the private key is missing",
    EnqueueCode.SIGNING_FAILED: "the tenant's signing key cannot be used",
    EnqueueCode.EXPIRED: "it has expired",
}


def _explain(delivery: DeliveryDetails) -> Why | None:
    if delivery.state == "delivering":
        return Why(Wait.BEING_DELIVERED, f"Attempt {delivery.attempt} is in flight.")
    if delivery.state != "pending":
        return None
    if delivery.destination_disabled_at_ms is not None:
        cause = _DISABLED[delivery.destination_disabled_reason or "operator"]
        return Why(Wait.DESTINATION_DISABLED, f"The destination was disabled {cause}.")
    if delay := _explain_delay(delivery):
        return delay
    if delivery.mode == "pull":
        return Why(Wait.WAITS_FOR_DEVICE, "Waiting for the device to pull it.")
    return Why(Wait.WAITS_FOR_TURN, "Waiting for a worker.")


def _explain_delay(delivery: DeliveryDetails) -> Why | None:
    due = from_milliseconds(delivery.next_attempt_at_ms)
    code, last_code = delivery.code, delivery.destination_last_code
    retry = "it is retried automatically."
    # A new delivery also seems delayed if this clock is behind the database's, so each case needs a failure code.
    if due is not None and due.timestamp() > time.time():
        retry = f"the next attempt is due at {due:%Y-%m-%d %H:%M:%SZ}."
        if code and delivery.attempts and delivery.attempts[-1].attempt == delivery.attempt:
            return Why(Wait.BACKING_OFF, f"Attempt {delivery.attempt} failed ({code}); {retry}")
        if code and code not in (Code.RATE_LIMITED, Code.STATUS_5XX):
            return Why(
                Wait.BACKING_OFF, f"Attempt {delivery.attempt} could not start ({code}) and does not count; {retry}"
            )
        if code or (last_code and delivery.destination_paused_until_ms is not None):
            return Why(Wait.RECEIVER_BUSY, f"The receiver asked for fewer requests ({code or last_code}); {retry}")
    if delivery.mode == "push" and delivery.destination_failing_since_ms is not None:
        return Why(Wait.DESTINATION_FAILING, f"The destination is failing ({last_code}); {retry}")
    return None


def _explain_intent(intent: UnsignedIntent) -> Why:
    if intent.code is None:
        return Why(Wait.NOT_SEALED, "Waiting for a worker to sign it.")
    detail = f": {intent.detail}" if intent.code == EnqueueCode.PAYLOAD_INVALID and intent.detail else ""
    cause = f"{_NOT_SIGNED[EnqueueCode(intent.code)]} ({intent.code}{detail})"
    if intent.due_at_ms is None:
        return Why(Wait.SEALING_GIVEN_UP, f"The intent will never be signed: {cause}. Cancel it.")
    return Why(Wait.SEALING_FAILED, f"The intent cannot be signed yet: {cause}.")


def _not_found(tenant: str) -> AdminError:
    return AdminError(Reason.NOT_FOUND, f"tenant {tenant!r} has no such delivery here: see `postseal delivery list`")


async def _require(connection: Connection, tenant: str, project: str | None, delivery: UUID) -> DeliveryDetails:
    found = await find_delivery(connection, tenant, delivery)
    if found is None or project not in (None, found.project):
        raise _not_found(tenant)
    return found


async def show_in(connection: Connection, tenant: str, project: str, delivery: UUID) -> Delivery:
    """Return a delivery or intent of a project as senders see it. Raises `not_found`."""
    return narrow(await _require(connection, tenant, project, delivery), Delivery)


class TenantDelivery(Request):
    """A delivery in any project."""

    delivery: DeliveryId


def _view(delivery: Document) -> View:
    hidden = ("tenant", "stream", "attempts")
    record = {name: value for name, value in delivery.items() if value is not None and name not in hidden}
    if "why" in record:
        record["why"] = record["why"]["sentence"]
    attempts = delivery["attempts"]
    return [record, "", Table(attempts, ("attempt", "endedAtMs", "code"))] if attempts else record


@operation("GET", command="delivery show TENANT DELIVERY", show=_view)
async def show_delivery(operator: Operator, request: TenantDelivery) -> DeliveryDetails:
    """Show a delivery's status. Includes its failed attempts and why it has not been sent yet."""
    return await _require(operator.connection, operator.tenant, None, UUID(request.delivery))


Key = Annotated[str, Meta(pattern=rf"^{IDEMPOTENCY_KEY.pattern}\Z", min_length=8, max_length=128)]
Cursor = Annotated[str, Meta(pattern=rf"^{ID.pattern}:[0-9]{{1,16}}\Z", max_length=80)]


class DeliveriesQuery(Request):
    """Filters for a page of deliveries."""

    destination: DestinationFilter = None
    state: Annotated[StateName | None, doc("Only this state.")] = None
    idempotency_key: Annotated[Key | None, doc("Only this idempotency key.", metavar="KEY")] = None
    after: Annotated[Cursor | None, doc("The `next` of the previous page, such as orders:17.", metavar="NEXT")] = None
    limit: PageLimit = MAX_PAGE_ROWS


class ProjectDeliveriesQuery(DeliveriesQuery, kw_only=True):
    """Filters for a page of a project's deliveries."""

    project: ProjectId


class DeliveryItem(Result):
    """A summary of a delivery. `nextAttemptAtMs` is null while its destination is disabled."""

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
    SELECT d.tenant, d.stream, d.destination, d.disabled_at, w.sequence, coalesce(w.sequence, d.since) AS place
    FROM (
        SELECT d.*, CASE WHEN d.destination = %(after)s THEN %(since)s::bigint ELSE 0 END AS since
        FROM destinations d
        WHERE d.tenant = %(tenant)s AND d.project = %(project)s AND d.destination BETWEEN %(first)s AND %(last)s
        ORDER BY d.destination
    ) AS d
    LEFT JOIN LATERAL ({walk}) AS w ON true
    LIMIT %(max_scanned)s
)
SELECT v.delivery, l.destination, l.place AS sequence, v.idempotency_key,
       encode(v.event_identity, 'hex') AS event_identity, v.sealed_at AS created_at, v.expires_at, {state} AS state,
       coalesce(s.code, q.code) AS code, coalesce(s.attempt, q.attempt) AS attempt,
       coalesce(s.attempt_limit, q.attempt_limit) AS attempt_limit,
       CASE WHEN {state} = 'pending' AND l.disabled_at IS NULL THEN q.due_at END AS next_attempt_at, s.settled_at
FROM scanned l
LEFT JOIN queue q ON (q.tenant, q.stream, q.sequence)
                     BETWEEN (l.tenant, l.stream, l.sequence) AND (l.tenant, l.stream, l.sequence)
LEFT JOIN settlements s ON (s.tenant, s.stream, s.sequence)
                           BETWEEN (l.tenant, l.stream, l.sequence) AND (l.tenant, l.stream, l.sequence)
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v
    WHERE v.tenant = l.tenant AND v.stream = l.stream AND v.sequence BETWEEN l.sequence AND l.sequence
    ORDER BY v.sequence LIMIT 1
) AS v
WHERE %(state)s::text IS NULL OR {state} = %(state)s
UNION ALL
SELECT NULL, l.destination, l.place, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
FROM (SELECT * FROM scanned OFFSET %(max_scanned)s - 1) AS l
LIMIT %(rows)s
""".replace("{state}", STATE.replace("clock_timestamp()", "statement_timestamp()"))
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
    SELECT w.sequence FROM ({lanes}) AS w WHERE w.sequence > d.since ORDER BY w.sequence LIMIT %(max_scanned)s
""",
).replace(
    "{lanes}",
    " UNION ALL ".join(
        """
        SELECT w.sequence FROM queue w
        WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.lane = '{lane}' AND w.stage = 'leased'
""".replace("{lane}", lane)
        for lane in ("push", "pull")
    ),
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


def _page_statement(query: DeliveriesQuery) -> LiteralString:
    if query.idempotency_key is not None:
        return PAGE_BY_KEY
    if query.state == "delivering":
        return PAGE_OF_LEASED
    return PAGE_OF_QUEUE if query.state == "pending" else PAGE


async def find_page(connection: Connection, tenant: str, project: str, query: DeliveriesQuery) -> DeliveryList:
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
        "state": query.state,
        "max_scanned": MAX_SCANNED,
        "rows": query.limit,
    }
    rows = await decode_rows(await execute_indexed(connection, _page_statement(query), parameters), DeliveryItem)
    items = [row for row in rows if row.delivery]
    is_last = len(items) == len(rows) < query.limit
    return DeliveryList(items, None if is_last else f"{rows[-1].destination}:{rows[-1].sequence}")


def _table(page: Document) -> Table:
    rows = [row | {"attempt": f"{row['attempt']} of {row['attemptLimit']}"} for row in page["items"]]
    return Table(rows, ("delivery", "destination", "sequence", "state", "attempt", "code", "nextAttemptAtMs"))


@operation("GET", command="delivery list TENANT PROJECT", paged=True, show=_table)
async def list_deliveries(operator: Operator, request: ProjectDeliveriesQuery) -> DeliveryList:
    """List deliveries by destination, oldest first."""
    return await find_page(operator.connection, operator.tenant, request.project, request)


class OneDelivery(Request):
    """A delivery of a project."""

    project: ProjectId
    delivery: DeliveryId


@operation(
    "POST",
    "/v1/admin/projects/{project}/deliveries/{delivery}/send-now",
    errors=[Reason.CONFLICT],
    command="delivery send-now TENANT PROJECT DELIVERY",
    show="1 due now",
)
async def send_delivery_now(operator: Operator, request: OneDelivery) -> None:
    """Retry a delivery now. This restarts its retry schedule."""
    found = await _require(operator.connection, operator.tenant, request.project, UUID(request.delivery))
    if found.stream is None or found.sequence is None:
        raise AdminError(Reason.CONFLICT, "the delivery is not signed yet: a worker will sign and send it")
    if found.state == "delivering":
        raise AdminError(Reason.CONFLICT, f"attempt {found.attempt} is in flight: wait for it to finish")
    if found.state == "dead":
        raise AdminError(Reason.CONFLICT, "the delivery is dead: use `postseal dead-letter redrive`")
    if found.state != "pending":
        raise AdminError(Reason.CONFLICT, f"the delivery is {found.state}: enqueue a new one to send the data again")
    if found.destination_disabled_at_ms is not None:
        raise AdminError(Reason.CONFLICT, f"destination {found.destination!r} is disabled: enable it first")
    await pending.send_now(
        operator.connection, operator.tenant, found.stream, after=found.sequence - 1, through=found.sequence
    )
    await operator.audit("delivery.send-now", request.project, delivery=request.delivery)


class Cancelled(StrEnum):
    """The outcome of a cancellation."""

    CANCELLED = "cancelled"
    INTENT_CANCELLED = "intent_cancelled"
    EXPIRED = "expired"
    """The delivery had already expired and is settled as such."""
    DELIVERING = "delivering"
    """An attempt is in flight, so nothing changed."""
    NOT_QUEUED = "not_queued"
    """The delivery is already settled, or the project does not have it."""


CANCEL_INTENT: LiteralString = """
DELETE FROM intents WHERE tenant = %(tenant)s AND project = %(project)s AND delivery = %(delivery)s
"""
CANCEL: LiteralString = """
WITH locked AS MATERIALIZED (
    SELECT q.*, q.stage = 'leased' AND q.due_at > clock_timestamp() AS in_flight,
           q.expires_at <= clock_timestamp() IS TRUE AS expired
    FROM {named} AS v
    CROSS JOIN LATERAL (
        SELECT d.project FROM destinations d WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream
        ORDER BY d.stream LIMIT 1
    ) AS d
    JOIN queue q ON (q.tenant, q.stream, q.sequence)
                    BETWEEN (v.tenant, v.stream, v.sequence) AND (v.tenant, v.stream, v.sequence)
    WHERE d.project = %(project)s
    FOR NO KEY UPDATE OF q
), ended AS (
    DELETE FROM queue q USING locked m
    WHERE NOT m.in_flight
      AND (q.tenant, q.stream, q.sequence)
          BETWEEN (m.tenant, m.stream, m.sequence) AND (m.tenant, m.stream, m.sequence)
    RETURNING m.*
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit)
    SELECT tenant, stream, sequence, CASE WHEN expired THEN 'expired' ELSE 'cancelled' END, attempt, attempt_limit
    FROM ended
), counted AS (
    UPDATE destination_health h SET settled = h.settled + 1
    FROM ended e WHERE (h.tenant, h.stream) BETWEEN (e.tenant, e.stream) AND (e.tenant, e.stream)
)
SELECT CASE WHEN in_flight THEN 'delivering' WHEN expired THEN 'expired' ELSE 'cancelled' END FROM locked
""".replace("{named}", NAMED)


async def cancel(connection: Connection, tenant: str, project: str, delivery: UUID) -> Cancelled:
    """Cancel a pending delivery or an intent."""
    key = {"tenant": tenant, "project": project, "delivery": delivery}
    # The intent comes first. If a worker is signing it, this waits until the delivery exists.
    if (await execute_indexed(connection, CANCEL_INTENT, key)).rowcount:
        return Cancelled.INTENT_CANCELLED
    row = await (await connection.execute(CANCEL, key)).fetchone()
    return Cancelled(row[0]) if row else Cancelled.NOT_QUEUED


async def cancel_as(connection: Connection, account: str, tenant: str, project: str, delivery: UUID) -> Cancelled:
    """Cancel a delivery or an intent, with an audit event. Cancelling a delivery again succeeds.

    Raises `not_found`, and `conflict` if the delivery is in flight or was settled in another way.
    """
    outcome = await cancel(connection, tenant, project, delivery)
    if outcome is Cancelled.DELIVERING:
        raise AdminError(Reason.CONFLICT, "the delivery is being sent: cancel it again if this attempt fails")
    if outcome is Cancelled.NOT_QUEUED:
        state = (await _require(connection, tenant, project, delivery)).state
        if state == "cancelled":
            return Cancelled.CANCELLED
        advice = "use `postseal dead-letter dismiss`" if state == "dead" else "nothing is left to cancel"
        raise AdminError(Reason.CONFLICT, f"the delivery is {state} already: {advice}")
    detail = {"delivery": str(delivery), "ended": outcome}
    await record_event(
        connection, tenant=tenant, project=project, account=account, action="delivery.cancel", detail=detail
    )
    return outcome


@operation(
    "POST",
    "/v1/admin/projects/{project}/deliveries/{delivery}/cancel",
    errors=[Reason.CONFLICT],
    may_do_nothing=True,
    command="delivery cancel TENANT PROJECT DELIVERY",
    show="delivery {delivery} will not be sent",
)
async def cancel_delivery(operator: Operator, request: OneDelivery) -> None:
    """Cancel a pending delivery or an intent."""
    await cancel_as(operator.connection, operator.account, operator.tenant, request.project, UUID(request.delivery))


class IntentFilter(Request):
    """Filters for unsigned intents. The destination does not have to exist."""

    project: ProjectFilter = None
    destination: DestinationFilter = None
    code: Annotated[CodeName | None, doc("Only intents with this code.", check=check_code(EnqueueCode))] = None


class IntentQuery(IntentFilter):
    """The oldest matching intents."""

    limit: Limit = DEFAULT_LIMIT


class IntentList(Result):
    """Unsigned intents, oldest first."""

    items: list[UnsignedIntent]


class CancelledIntents(Result):
    """The number of intents that were removed."""

    cancelled: int


class _ProjectCount(Struct):
    tenant: str
    project: str
    count: int


_CHOSEN: LiteralString = """
    i.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
    AND (%(projects)s::text[] IS NULL OR i.project = ANY (%(projects)s))
    AND (%(destination)s::text IS NULL OR i.destination = %(destination)s)
    AND (%(code)s::text IS NULL OR i.code = %(code)s)
"""
LIST_INTENTS: LiteralString = """
{columns} {chosen}
ORDER BY i.created_at, i.delivery LIMIT %(limit)s
""".replace("{columns}", INTENT).replace("{chosen}", _CHOSEN)
COUNT_INTENTS: LiteralString = """
SELECT i.tenant, i.project, count(*) FROM intents i WHERE {chosen} GROUP BY i.tenant, i.project ORDER BY 1, 2
""".replace("{chosen}", _CHOSEN)
CANCEL_INTENTS: LiteralString = """
DELETE FROM intents WHERE (tenant, delivery) IN (
    SELECT i.tenant, i.delivery FROM intents i WHERE {chosen} ORDER BY i.created_at LIMIT %(limit)s
)
""".replace("{chosen}", _CHOSEN)


@operation(
    "GET",
    command="intent list [TENANT] [PROJECT]",
    paged=True,
    show=project_table("delivery", "destination", "code", "tries", "createdAtMs", "dueAtMs", "detail"),
)
async def list_intents(operator: Operator, request: IntentQuery) -> IntentList:
    """List unsigned intents, oldest first. Intents without `dueAt` are not tried again."""
    scope = Scope.of(operator, request.project, request.destination)
    return IntentList(await operator.fetch(UnsignedIntent, LIST_INTENTS, request, **scope.parameters()))


async def _count_by_project(operator: Operator, request: IntentFilter) -> list[_ProjectCount]:
    scope = Scope.of(operator, request.project, request.destination)
    return await operator.fetch(_ProjectCount, COUNT_INTENTS, request, **scope.parameters())


@operation("GET", command="intent count [TENANT] [PROJECT]", show="{count}")
async def count_intents(operator: Operator, request: IntentFilter) -> MatchCount:
    """Count unsigned intents."""
    return MatchCount(sum(row.count for row in await _count_by_project(operator, request)))


async def cancel_intents(connection: Connection, scope: Scope, *, code: str | None, limit: int) -> int:
    """Remove the oldest matching intents and return their number."""
    return (await connection.execute(CANCEL_INTENTS, scope.parameters() | {"code": code, "limit": limit})).rowcount


@operation(
    "POST",
    atomic=False,
    command="intent cancel [TENANT] [PROJECT]",
    preview=count_intents,
    confirm="Remove {count} intents?",
    show="{cancelled} cancelled",
)
async def cancel_all_intents(operator: Operator, request: IntentFilter) -> CancelledIntents:
    """Remove all matching intents. Use `delivery cancel` to remove one."""

    async def run_batch(operator: Operator, project: str, limit: int) -> int:
        scope = Scope.of(operator, project, request.destination)
        removed = await cancel_intents(operator.connection, scope, code=request.code, limit=limit)
        if removed:
            await operator.audit(
                "intent.cancel", project, destination=request.destination, code=request.code, intents=removed
            )
        return removed

    total = 0
    # The count ends the loop even if an application keeps adding intents.
    for row in await operator.transact(_count_by_project, request):
        in_tenant, left = operator.for_tenant(row.tenant), row.count
        while left and (removed := await in_tenant.transact(run_batch, row.project, min(left, pending.MAX_STEP_ROWS))):
            total += removed
            left -= removed
    return CancelledIntents(total)
