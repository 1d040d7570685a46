"""Bulk changes to queued deliveries: send now, cancel and expire.

A bulk operation works in batches of at most 1,000 deliveries, one transaction each. A project's short queues
share a batch. No lock is held for long. An interrupted operation can be repeated, and then passes quickly over the
deliveries that need no change.
See `queue` for the lock order and the form of the joins.
"""

import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from typing import Annotated, Any, LiteralString, NamedTuple

from msgspec import Meta, Struct

from postseal.database import arrays, clock
from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery import broadcast_queue
from postseal.delivery.queue import COUNT_SETTLED
from postseal.errors import AdminError, Reason, Unavailable
from postseal.registry.fields import Id, ProjectFilter, Request, Result, doc
from postseal.registry.operation import ROWS_PER_PERMIT, Document, Operator, Table, operation
from postseal.rules.delivery import Code

MAX_STEP_ROWS = 1_000
MAX_SCANNED = 10_000
"""Rows that one batch examines, however few of them match."""
MAX_COUNTED = 100_000
LAST_ID = "~"
"""Sorts after every id."""


def check_code(codes: type[StrEnum]) -> Callable[[str], None]:
    """Build a field check that rejects unknown codes, which would silently match nothing."""

    def check(code: str) -> None:
        if code not in list(codes):
            raise ValueError(f"use one of {', '.join(codes)}")

    return check


CodeName = Annotated[str, Meta(pattern=r"^[a-z0-9_]+\Z", min_length=1, max_length=40)]
DestinationFilter = Annotated[Id | None, doc("Only this destination.")]
CodeFilter = Annotated[CodeName | None, doc("Only deliveries that last failed with this code.", check=check_code(Code))]


@dataclass(frozen=True, slots=True)
class Scope:
    """The destinations that a list or a bulk operation covers. None means all."""

    tenant: str | None = None
    projects: Collection[str] | None = None
    destination: str | None = None

    @classmethod
    def of(cls, operator: Operator, project: str | None, destination: str | None = None) -> Scope:
        """Cover the project of an authorised request, or else all projects of the operator."""
        return cls(operator.tenant_filter, [project] if project else operator.projects, destination)

    def parameters(self) -> dict[str, Any]:
        """Return the parameters of IN_SCOPE."""
        return {
            "first_tenant": self.tenant or "",
            "last_tenant": self.tenant or LAST_ID,
            "projects": None if self.projects is None else sorted(self.projects),
            "destination": self.destination,
        }

    async def require_destination(self, connection: Connection) -> None:
        """Raise `not_found` if the scope names a destination that does not exist."""
        query = f"SELECT FROM destinations d WHERE {IN_SCOPE} LIMIT 1"
        if self.destination is not None and not (await connection.execute(query, self.parameters())).rowcount:
            projects = list(self.projects or ())
            subject = f"project {projects[0]!r} has" if len(projects) == 1 else "there is"
            raise AdminError(
                Reason.NOT_FOUND, f"{subject} no destination {self.destination!r}: see `postseal destination list`"
            )


IN_SCOPE: LiteralString = """
    d.disabled_reason IS DISTINCT FROM 'deleted'
    AND d.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
    AND (%(projects)s::text[] IS NULL OR d.project = ANY (%(projects)s))
    AND (%(destination)s::text IS NULL OR d.destination = %(destination)s)
"""


def project_table(*columns: str) -> Callable[[Document], Table]:
    """Build a table view that also shows tenant and project unless the command names a project."""
    return lambda page: Table(page["items"], columns if page["project"] else ("tenant", "project", *columns))


def admin_paths(path: str) -> tuple[str, str]:
    """Return the admin API's paths for all projects and for one."""
    return f"/v1/admin/{path}", f"/v1/admin/projects/{{project}}/{path}"


class PendingDeliveries(Request):
    """Filters for queued deliveries."""

    project: ProjectFilter = None
    destination: DestinationFilter = None
    code: CodeFilter = None


class MatchCount(Result):
    """The number of matches. Counting stops at 100,000."""

    count: int


class QueuedCount(MatchCount):
    """The number of matches, and when the newest of them was queued. Deliveries are counted up to 100,000."""

    newest_at_ms: int | None


def format_count(result: Document) -> str:
    """Format a `MatchCount` for people."""
    return f"{MAX_COUNTED} or more" if result["count"] == MAX_COUNTED else str(result["count"])


# Finding a broadcast by its number scans the tenant's broadcasts, so the query does that only once per tenant.
COUNT: LiteralString = """
WITH counted AS (
    SELECT d.tenant, d.stream, q.sequence, q.redriven_at, q.number FROM destinations d
    CROSS JOIN LATERAL (
        SELECT code, sequence, redriven_at, NULL::bigint AS number FROM queue
        WHERE tenant = d.tenant AND stream = d.stream
        UNION ALL
        SELECT NULL, NULL, NULL, number FROM broadcast_queue WHERE tenant = d.tenant AND stream = d.stream
    ) AS q
    WHERE {scope} AND d.tenant <> ALL (%(fenced)s::text[]) AND (%(code)s::text IS NULL OR q.code = %(code)s)
    LIMIT %(most)s
), by_destination AS (
    SELECT tenant, stream, count(*), max(sequence) AS sequence, max(redriven_at) AS redriven_at, max(number) AS number
    FROM counted GROUP BY 1, 2
), by_tenant AS (
    SELECT tenant, sum(count) AS count, max(number) AS number, max(greatest(redriven_at, (
        SELECT signed_at FROM deliveries v WHERE (v.tenant, v.stream, v.sequence) = (d.tenant, d.stream, d.sequence)
    ))) AS queued_at
    FROM by_destination d GROUP BY tenant
)
SELECT coalesce(sum(count), 0)::bigint AS count, max(greatest(queued_at, (
    SELECT created_at FROM broadcasts b WHERE t.number IS NOT NULL AND (b.tenant, b.number) = (t.tenant, t.number)
))) AS newest_at
FROM by_tenant t
""".replace("{scope}", IN_SCOPE)


FIND_INTENT_WITHOUT_ROOM: LiteralString = """
SELECT FROM intents
WHERE code = 'destination_full' AND tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
  AND (%(projects)s::text[] IS NULL OR project = ANY (%(projects)s))
  AND (%(destination)s::text IS NULL OR destination = %(destination)s)
LIMIT 1
"""


async def _warn_of_intents(operator: Operator, request: PendingDeliveries) -> None:
    scope = Scope.of(operator, request.project, request.destination)
    if await operator.execute(FIND_INTENT_WITHOUT_ROOM, **scope.parameters()):
        advice = "to stop them, run `postseal intent cancel` with the same filters, then cancel the deliveries"
        operator.warnings.add(f"intents wait for room, and will take the place of cancelled deliveries: {advice}")


@operation("GET", *admin_paths("deliveries/count"), checks_projects=True, counts_matches=True)
async def count_pending(operator: Operator, request: PendingDeliveries) -> QueuedCount:
    """Count deliveries that are pending or in flight, including the unsigned commands of broadcasts."""
    scope = Scope.of(operator, request.project, request.destination)
    await scope.require_destination(operator.connection)
    fenced = await operator.find_fenced()
    await operator.execute("SET LOCAL jit = off")  # Compiling the query would take longer than running it.
    [count] = await operator.fetch(QueuedCount, COUNT, request, **scope.parameters(), most=MAX_COUNTED, fenced=fenced)
    await _warn_of_intents(operator, request)
    return count


class Span(NamedTuple):
    """The deliveries of a destination beyond the sequence `after`, up to `through`.

    A list of spans must be sorted by stream, which is the lock order.
    """

    stream: int
    through: int
    after: int = 0


def _listed_spans(tenant: str, spans: Sequence[Span]) -> dict[str, Any]:
    return listed_keys(tenant, spans) | {"after": arrays.int8s([span.after for span in spans])}


@dataclass(slots=True)
class Step:
    """The result of one batch."""

    changed: int
    last: int | None
    """The last sequence that changed in the last stream, or None if nothing was left to change."""
    in_flight: int
    streams: Sequence[int] = ()
    """The stream of each delivery that changed."""
    expired: int = 0
    """The changed deliveries that had expired or were replaced, except those in flight."""


async def _step(connection: Connection, statement: LiteralString, **parameters: Any) -> Step:
    [row] = await (await execute_indexed(connection, statement, {"rows": MAX_STEP_ROWS} | parameters)).fetchall()
    return Step(*row)


class _Backlog(Struct):
    tenant: str
    project: str
    destination: str
    stream: int
    highest: int
    is_push: bool
    is_empty: bool
    last_code: str | None
    page: int

    def may_be_held_for(self, code: str | None) -> bool:
        """Whether a worker may hold back this destination after a failure with `code`. None matches any failure."""
        return self.is_push and (code is None or (self.last_code == code and not self.is_empty))


# The destinations of a page, except for its first, have fewer than MAX_SCANNED deliveries together. The latest failures
# come last, so that a repeated call reaches the remaining destinations before a destination that failed again.
FIND: LiteralString = """
SELECT d.tenant, d.project, d.destination, d.stream, d.highest, d.mode = 'push' AS is_push,
       d.highest = h.settled AS is_empty, h.last_code,
       (sum(d.highest - h.settled) OVER (ORDER BY {order}))::bigint / %(scanned)s AS page
FROM destinations d
JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
WHERE {scope} AND {condition}
ORDER BY {order}
""".replace("{scope}", IN_SCOPE).replace("{order}", "d.tenant, h.last_failure_at NULLS FIRST, d.project, d.destination")
_HAS_QUEUED: LiteralString = "d.highest > h.settled"
_HAS_UNSIGNED: LiteralString = "EXISTS (SELECT FROM broadcast_queue WHERE tenant = d.tenant AND stream = d.stream)"
LAST_SCANNED: LiteralString = """
SELECT sequence FROM queue
WHERE tenant = %(tenant)s AND stream = %(stream)s AND sequence > %(after)s AND sequence <= %(through)s
ORDER BY sequence OFFSET %(scanned)s - 1 LIMIT 1
"""
LISTED_KEYS: LiteralString = (
    "unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[]) AS a (tenant, stream, sequence)"
)


async def change_next(
    change: Callable[..., Awaitable[Step]], connection: Connection, tenant: str, spans: list[Span], code: str | None
) -> tuple[Step, list[Span]]:
    """Apply `change` to one batch, and also return the spans that remain.

    Only the first span may have more than MAX_SCANNED deliveries.
    """
    first, *others = spans
    values = first._asdict() | {"tenant": tenant, "scanned": MAX_SCANNED}
    [end] = await (await execute_indexed(connection, LAST_SCANNED, values)).fetchone() or [None]
    step = await change(connection, tenant, [first._replace(through=end)] if end else spans, code=code)
    if step.changed < MAX_STEP_ROWS:
        return step, [first._replace(after=end), *others] if end else []
    stream = max(step.streams)
    first, *others = (span for span in spans if span.stream >= stream)
    return step, [first._replace(after=step.last), *others]


READ_NAMES: LiteralString = """
SELECT d.stream, d.project, d.destination FROM unnest(%(streams)s::bigint[]) AS w (stream)
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = %(tenant)s AND d.stream BETWEEN w.stream AND w.stream
    ORDER BY d.stream LIMIT 1
) AS d
"""


async def require_names(operator: Operator, names: Mapping[int, tuple[str, str]]) -> None:
    """Raise Unavailable unless each stream still has this project and destination. A failover can reuse ids."""
    values = {"tenant": operator.tenant, "streams": arrays.int8s(list(names))}
    rows = await (await execute_indexed(operator.connection, READ_NAMES, values)).fetchall()
    if {stream: (project, destination) for stream, project, destination in rows} != names:
        raise Unavailable("a destination vanished during the call, as in a failover: repeat the call")


async def _change_all(
    operator: Operator,
    request: PendingDeliveries,
    action: str,
    change: Callable[[Connection, str, list[Span], str | None], Awaitable[tuple[Step, list[Span]]]],
    condition: LiteralString,
    *,
    resumes_workers: bool = False,
) -> Counter[str]:
    """Apply `change` in audited batches to the destinations that meet `condition`, and add up the batches' counts.

    New deliveries are not changed, because one snapshot gives the last sequence of every destination.
    """

    async def find(operator: Operator) -> list[_Backlog]:
        scope = Scope.of(operator, request.project, request.destination)
        await scope.require_destination(operator.connection)
        query = FIND.replace("{condition}", condition)
        return await operator.fetch(_Backlog, query, **scope.parameters(), scanned=MAX_SCANNED)

    async def run_batch(operator: Operator, page: dict[int, _Backlog], spans: list[Span]) -> tuple[Step, list[Span]]:
        step, remaining = await change(operator.connection, operator.tenant, spans, request.code)
        if step.changed:
            await require_names(operator, {each: (page[each].project, page[each].destination) for each in step.streams})
            operator.charge(step.changed / ROWS_PER_PERMIT)
            events = [
                (page[stream].project, {"destination": page[stream].destination, "code": request.code, "deliveries": n})
                for stream, n in Counter(step.streams).items()
            ]
            await operator.audit_each(action, events)
        return step, remaining

    pages: dict[tuple[str, str, int], dict[int, _Backlog]] = {}
    for each in await operator.transact(find):
        pages.setdefault((each.tenant, each.project, each.page), {})[each.stream] = each
    counts = Counter[str]()
    for (tenant, project, _), page in pages.items():
        if operator.has_timed_out(tenant, project):
            continue
        first, *others = (Span(each.stream, each.highest) for each in page.values())
        with operator.skip_if_blocked(tenant, project):
            transact, audited = operator.for_tenant(tenant).transact, set[int]()
            for spans in ([first], sorted(others)):
                remaining = spans
                while remaining:
                    step, remaining = await transact(run_batch, page, remaining)
                    counts.update(changed=step.changed, expired=step.expired, in_flight=step.in_flight)
                    audited.update(step.streams)
            # A worker keeps some pauses only in memory, so no stored value shows which push destinations need this.
            if resumes_workers and (pushed := [each for each in page.values() if each.may_be_held_for(request.code)]):
                await transact(_end_remaining_pauses, pushed, audited, request.code)
    return counts


async def _end_remaining_pauses(
    operator: Operator, pushed: list[_Backlog], audited: set[int], code: str | None
) -> None:
    """End the pauses that workers keep in memory, and the stored pauses of destinations without deliveries."""
    await resume(operator.connection, operator.tenant, [each.stream for each in pushed], keeps_stored_pause=True)
    if empty := [each.stream for each in pushed if each.is_empty]:  # The first call has locked their rows.
        await resume(operator.connection, operator.tenant, empty)
    if others := [each for each in pushed if each.stream not in audited]:
        events = [(each.project, {"destination": each.destination, "code": code, "deliveries": 0}) for each in others]
        await operator.audit_each("delivery.send-now", events)


# Conditions on a delivery `q` of the destination `a`.
_HAS_CODE: LiteralString = "(%(code)s::text IS NULL OR q.code = %(code)s)"
IS_WAITING: LiteralString = """
{has_code} AND (q.stage <> 'leased' OR q.due_at <= clock_timestamp()) AND (
    q.due_at > clock_timestamp() OR q.schedule_attempt < q.attempt - (q.stage = 'leased')::integer
    OR (SELECT h.paused_until IS NOT NULL FROM destination_health h WHERE h.tenant = a.tenant AND h.stream = a.stream)
)""".replace("{has_code}", _HAS_CODE)
_IS_EXPIRED: LiteralString = (
    "q.expires_at <= clock_timestamp() IS TRUE AND (q.stage <> 'leased' OR q.due_at <= clock_timestamp())"
)
# LIMIT counts rows after locking them, so a short batch means that the spans have no further match. The rows are
# locked in the order of the spans.
_FOUND: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT q.*, {is_expired} AS is_expired
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(after)s::bigint[], %(sequence)s::bigint[])
         AS a (tenant, stream, after, through)
    CROSS JOIN LATERAL (
        SELECT q.tenant, q.stream, q.sequence, q.attempt, q.attempt_limit, q.expires_at, q.stage, q.due_at FROM queue q
        WHERE q.tenant = a.tenant AND q.stream = a.stream AND q.sequence > a.after AND q.sequence <= a.through
          AND {matches}
        ORDER BY q.sequence LIMIT %(rows)s FOR NO KEY UPDATE
    ) AS q
    LIMIT %(rows)s
)""".replace("{is_expired}", _IS_EXPIRED)
_SELECT_STEP: LiteralString = """
SELECT count(*), (max(ARRAY[stream, sequence]))[2], count(*) FILTER (WHERE stage = 'leased' AND NOT is_expired),
       coalesce(array_agg(stream), '{}'), count(*) FILTER (WHERE is_expired)
FROM found
"""
# The retry schedule restarts with its short delays, so the attempts used so far are refunded. Otherwise the retries
# would end earlier. An expired lease can still be settled, so its attempt belongs to the new schedule.
SEND_NOW: LiteralString = """{found}, changed AS (
    UPDATE queue q
    SET due_at = least(q.due_at, clock_timestamp()), schedule_attempt = f.finished,
        attempt_limit = q.attempt_limit + f.finished - q.schedule_attempt
    FROM (SELECT *, attempt - (stage = 'leased')::integer AS finished FROM found) AS f
    WHERE q.tenant = ANY (ARRAY[f.tenant]) AND q.stream = f.stream AND q.sequence = f.sequence
      AND (q.due_at > clock_timestamp() OR q.schedule_attempt < f.finished)
)
{step}""".replace("{found}", _FOUND.format(matches=IS_WAITING)).replace("{step}", _SELECT_STEP)
RESUME: LiteralString = """
WITH health AS MATERIALIZED (
    SELECT h.tenant, h.stream FROM {keys}
    JOIN destination_health h ON h.tenant = ANY (ARRAY[a.tenant]) AND h.stream = a.stream
    ORDER BY h.stream FOR NO KEY UPDATE OF h
)
UPDATE destination_health h
SET resumes = h.resumes + 1, sole_worker = 0,
    paused_until = CASE WHEN %(keeps_stored_pause)s::boolean THEN h.paused_until END
FROM health f WHERE h.tenant = ANY (ARRAY[f.tenant]) AND h.stream = f.stream
""".replace("{keys}", LISTED_KEYS)


async def resume(
    connection: Connection, tenant: str, streams: Collection[int], *, keeps_stored_pause: bool = False
) -> None:
    """End the pauses of destinations. Lock no other destination's rows afterwards.

    With `keeps_stored_pause`, only the pauses that workers keep in memory end.
    """
    keys = listed_keys(tenant, [(stream, 0) for stream in streams])
    await execute_indexed(connection, RESUME, keys | {"keeps_stored_pause": keeps_stored_pause})


async def send_now(connection: Connection, tenant: str, spans: Sequence[Span], *, code: str | None = None) -> Step:
    """Make a batch of waiting deliveries due, restart their retry schedule and end their destinations' pauses."""
    step = await _step(connection, SEND_NOW, **_listed_spans(tenant, spans), code=code)
    if step.changed:
        await resume(connection, tenant, set(step.streams))
    return step


class DueNow(Result):
    """The number of deliveries or webhooks that became due. It counts at most 1,000 paused deliveries."""

    due_now: int


def _format_due(result: Document) -> str:
    hint = (
        " (this skips disabled destinations, deliveries that are already due, and attempts in flight;"
        " after a crash, an attempt stays in flight until its lease ends)"
    )
    return f"{result['dueNow']} due now{'' if result['dueNow'] else hint}"


@operation(
    "POST",
    *admin_paths("deliveries/send-now"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="delivery send-now [TENANT] [PROJECT] --all",
    show=_format_due,
)
async def send_all_now(operator: Operator, request: PendingDeliveries) -> DueNow:
    """Retry all matching deliveries now, except to disabled destinations."""
    condition = f"({_HAS_QUEUED} OR h.paused_until > now()) AND d.disabled_at IS NULL"
    change = partial(change_next, send_now)
    counts = await _change_all(operator, request, "delivery.send-now", change, condition, resumes_workers=True)
    return DueNow(counts["changed"])


_END: LiteralString = """{found}, ended AS (
    DELETE FROM queue q USING found f
    WHERE q.tenant = ANY (ARRAY[f.tenant]) AND q.stream = f.stream AND q.sequence = f.sequence
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit)
    SELECT tenant, stream, sequence, CASE WHEN is_expired THEN 'expired' ELSE 'cancelled' END, attempt, attempt_limit
    FROM found
), {count_settled}
{step}""".replace("{count_settled}", COUNT_SETTLED.format(rows="found")).replace("{step}", _SELECT_STEP)
CANCEL: LiteralString = _END.replace("{found}", _FOUND.format(matches=_HAS_CODE))


async def cancel(
    connection: Connection, tenant: str, spans: Sequence[Span], *, code: str | None = None, batches: int = 1
) -> Step:
    """Cancel deliveries in one statement. An attempt in flight may still arrive, but it is fenced and never retried."""
    return await _step(connection, CANCEL, **_listed_spans(tenant, spans), code=code, rows=batches * MAX_STEP_ROWS)


# The first row that does not fit into a batch, if each destination starts with its newest delivery.
FIRST_KEPT: LiteralString = """
SELECT q.stream, q.sequence
FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(after)s::bigint[], %(sequence)s::bigint[])
     AS a (tenant, stream, after, through)
CROSS JOIN LATERAL (
    SELECT q.stream, q.sequence FROM queue q
    WHERE q.tenant = a.tenant AND q.stream = a.stream AND q.sequence > a.after AND q.sequence <= a.through
    ORDER BY q.sequence DESC LIMIT %(rows)s + 1
) AS q
OFFSET %(rows)s LIMIT 1
"""


async def _cancel_newest(
    connection: Connection, tenant: str, spans: list[Span], _code: str | None
) -> tuple[Step, list[Span]]:
    """Cancel one batch, and also return the spans that remain.

    A destination loses its newest deliveries first. If an ordered queue lost its head, the next delivery would be sent.
    """
    values = _listed_spans(tenant, spans) | {"rows": MAX_STEP_ROWS}
    batch, remaining = spans, list[Span]()
    if kept := await (await execute_indexed(connection, FIRST_KEPT, values)).fetchone():
        index, sequence = [span.stream for span in spans].index(kept[0]), kept[1]
        batch = [*spans[:index], spans[index]._replace(after=sequence)]
        remaining = [spans[index]._replace(through=sequence), *spans[index + 1 :]]
    return await cancel(connection, tenant, batch, batches=2), remaining  # A concurrent redrive can add rows.


class CancelledDeliveries(Result):
    """The number of cancelled deliveries. `inFlight` of them were being sent and may still arrive."""

    cancelled: int
    in_flight: int


def format_cancelled(result: Document) -> str:
    """Format `CancelledDeliveries` for people."""
    warning = f", including {result['inFlight']} in flight that may still arrive but will not be retried"
    return f"{result['cancelled']} cancelled{warning if result['inFlight'] else ''}"


def confirm_count(verb: str, noun: str) -> Callable[[Document], str]:
    """Build the question for an operation whose preview is a `MatchCount`."""
    return lambda preview: f"{verb} {format_count(preview)} {noun} in {preview['scope']}?"


@operation(
    "POST",
    *admin_paths("deliveries/cancel"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="delivery cancel [TENANT] [PROJECT] --all",
    preview=count_pending,
    confirm=confirm_count("Cancel", "deliveries"),
    show=format_cancelled,
)
async def cancel_all(operator: Operator, request: PendingDeliveries) -> CancelledDeliveries:
    """Cancel all matching deliveries. An attempt in flight may still arrive, but is not retried."""

    async def cancel_unsigned(
        connection: Connection, tenant: str, spans: list[Span], _code: str | None
    ) -> tuple[Step, list[Span]]:
        locked = [span.stream for span in spans[: broadcast_queue.MAX_DESTINATIONS]]
        streams, has_more = await broadcast_queue.cancel_for_destinations(connection, tenant, locked)
        return Step(len(streams), None, 0, streams), spans if has_more else spans[len(locked) :]

    await operator.transact(_warn_of_intents, request)
    # The commands of broadcasts come first, so that the second pass finds any that are signed meanwhile.
    counts = Counter[str]()
    if request.code is None:
        counts += await _change_all(operator, request, "delivery.cancel", cancel_unsigned, _HAS_UNSIGNED)
    change = partial(change_next, cancel) if request.code else _cancel_newest
    counts += await _change_all(operator, request, "delivery.cancel", change, _HAS_QUEUED)
    return CancelledDeliveries(counts["changed"] - counts["expired"], counts["in_flight"])


_LISTED: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT q.*, {is_expired} AS is_expired FROM {keys}
    JOIN queue q ON q.tenant = ANY (ARRAY[a.tenant]) AND q.stream = a.stream AND q.sequence = a.sequence
    WHERE {condition}
    ORDER BY a.stream, a.sequence FOR UPDATE OF q {wait}
)""".replace("{keys}", LISTED_KEYS).replace("{is_expired}", _IS_EXPIRED)
CANCEL_LISTED: LiteralString = _END.replace("{found}", _LISTED.format(condition="true", wait=""))
# The lease is checked again under the row lock, because its holder may have renewed it.
EXPIRE_LISTED: LiteralString = _END.replace("{found}", _LISTED.format(condition=_IS_EXPIRED, wait="SKIP LOCKED"))


def listed_keys(tenant: str, keys: Sequence[Any]) -> dict[str, Any]:
    """Return the parameters of LISTED_KEYS for pairs of stream and sequence, which may be of many destinations."""
    streams, sequences = (arrays.int8s([key[column] for key in keys]) for column in (0, 1))
    return {"tenant": arrays.repeated(tenant, len(keys)), "stream": streams, "sequence": sequences}


async def end_listed(connection: Connection, statement: LiteralString, tenant: str, keys: Sequence[Any]) -> Step:
    """Run a statement on LISTED_KEYS."""
    return await _step(connection, statement, **listed_keys(tenant, keys))


async def settle_if_expired(
    connection: Connection, tenant: str, key: tuple[Any, Any], expires_at_ms: int | None
) -> bool:
    """Settle a delivery that has expired by both our clock and the database's, and return whether it was settled.

    `key` is the stream and sequence. A status request calls this, so that its sender need not wait for a worker.
    Do not refuse the request afterwards: the error would report the final state, but roll the settlement back.
    """
    if expires_at_ms is None or expires_at_ms > time.time() * 1000:
        return False
    return (await end_listed(connection, EXPIRE_LISTED, tenant, [key])).changed > 0


FIND_EXPIRED_HEADS: LiteralString = """
SELECT w.stream, q.sequence
FROM unnest(%(streams)s::bigint[]) AS w (stream)
CROSS JOIN LATERAL (
    SELECT q.sequence, q.expires_at FROM queue q WHERE q.tenant = %(tenant)s AND q.stream = w.stream
    ORDER BY q.sequence LIMIT %(rows)s
) AS q
WHERE q.expires_at <= statement_timestamp() LIMIT %(rows)s
"""


async def expire_heads(connection: Connection, tenant: str, streams: list[int]) -> int:
    """Settle a batch of expired deliveries from the front of these queues, and return their number."""
    values = {"tenant": tenant, "streams": streams, "rows": MAX_STEP_ROWS}
    keys = await (await execute_indexed(connection, FIND_EXPIRED_HEADS, values)).fetchall()
    return (await end_listed(connection, EXPIRE_LISTED, tenant, keys)).changed


# Tenants share a batch equally. Each tenant then needs a transaction, so a share has at least 100 rows.
FIND_EXPIRED: LiteralString = """
WITH due AS MATERIALIZED (
    SELECT t.tenant FROM tenants t CROSS JOIN LATERAL ({expired} LIMIT 1) AS has_expired
    WHERE (SELECT true FROM fences WHERE fences.tenant = t.tenant) IS NULL
)
SELECT t.tenant, ARRAY({expired} LIMIT greatest(%(rows)s / (SELECT count(*) FROM due), 100)) FROM due t
""".replace(
    "{expired}",
    """
    SELECT ARRAY[q.stream, q.sequence] FROM queue q
    WHERE q.tenant = t.tenant AND q.expires_at <= statement_timestamp()
      AND (q.stage <> 'leased' OR q.due_at <= statement_timestamp())
    ORDER BY q.expires_at
    """,
)


async def find_expired(connection: Connection) -> list[tuple[str, list[list[int]]]]:
    """Return the stream and sequence of each tenant's oldest expired deliveries that are not in flight."""
    expired = await (await execute_indexed(connection, FIND_EXPIRED, {"rows": MAX_STEP_ROWS})).fetchall()
    if expired:
        await clock.require_agreement(connection)
    return expired
