"""Dead letters: deliveries that failed permanently. Operators list, redrive and dismiss them.

Only a failure code is stored, never the receiver's response. See `queue` for the lock order and the form of the joins.
"""

from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from typing import Annotated, Any, Literal, LiteralString
from uuid import UUID

from msgspec import Meta, structs

from postseal.database import arrays
from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery.deliveries import HAS_PAYLOAD, NAMED, PAYLOAD_EXPIRED, OneDelivery, find_delivery, narrow
from postseal.delivery.listing import MAX_PAGE_ROWS, PageLimit
from postseal.delivery.pending import (
    IN_SCOPE,
    LISTED_KEYS,
    MAX_COUNTED,
    MAX_SCANNED,
    CodeFilter,
    DestinationFilter,
    MatchCount,
    Scope,
    admin_paths,
    confirm_count,
    end_listed,
    format_count,
    listed_keys,
    project_table,
)
from postseal.delivery.sweep import block_sweep
from postseal.errors import AdminError, Reason
from postseal.registry.fields import EPOCH, ProjectFilter, Request, Result, Time, doc, from_milliseconds, milliseconds
from postseal.registry.operation import ROWS_PER_PERMIT, Document, Operator, decode_rows, operation
from postseal.settings import MAX_ATTEMPTS
from postseal.wire.payload import ID

MAX_CHANGED = 1_000
"""Dead letters that one transaction redrives or dismisses."""

Cursor = Annotated[
    str, Meta(pattern=rf"^{ID.pattern}:{ID.pattern}:[0-9]{{1,16}}:[0-9]{{1,18}}:[0-9]{{1,16}}\Z", max_length=180)
]
"""Tenant, project, time of settlement in microseconds, stream and sequence."""
Budget = Annotated[
    Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)] | None,
    doc("Additional attempts. Default: as many as a new delivery has."),
]
Index = Literal["project", "code", "destination", "both"]
"""A statement that filters dead letters has a variant for each index, because a generic plan cannot choose."""


class DeadFilter(Request):
    """Filters for dead letters."""

    destination: DestinationFilter = None
    code: CodeFilter = None
    since_ms: Annotated[Time | None, doc("Only deliveries dead-lettered at or after this time.")] = None
    until_ms: Annotated[Time | None, doc("Only deliveries dead-lettered before this time.")] = None
    project: ProjectFilter = None

    def parameters(self, **others: Any) -> dict[str, Any]:
        """Return the statement parameters that start at the first match, updated with `others`."""
        times = {"since": from_milliseconds(self.since_ms), "until": from_milliseconds(self.until_ms)}
        start = {"settled_at": EPOCH, "stream": 0, "sequence": 0}
        return {"destination": self.destination, "code": self.code} | times | start | others

    @property
    def index(self) -> Index:
        """The index of the destination, the code or both, if the filter names them. Otherwise the project's."""
        if self.destination and self.code:
            return "both"
        return "destination" if self.destination else "code" if self.code else "project"


_IN_PERIOD: LiteralString = """
    s.settled_at >= coalesce(%(since)s::timestamptz, '-infinity')
    AND s.settled_at < coalesce(%(until)s::timestamptz, 'infinity')
"""
_MATCHES: LiteralString = f"s.state = 'dead' AND {_IN_PERIOD}"
# This omits `state = 'dead'`, the condition of the two indexes without the code. `_variants` adds `length(…) > 0`,
# the condition of one of the two indexes with the code, so that the planner can use only that index.
_HAS_CODE: LiteralString = f"s.code = %(code)s AND {_IN_PERIOD}"
# A named destination costs one index probe, however many dead letters other destinations have.
_IN_DESTINATIONS: LiteralString = """
FROM destinations d
CROSS JOIN LATERAL (
    SELECT s.settled_at FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream AND {matches}
    ORDER BY s.settled_at LIMIT %(most)s
) AS dead
WHERE {scope}
""".replace("{scope}", IN_SCOPE)
# Without a destination, the query reads one index range per project instead of probing the index for every device.
_IN_PROJECTS: LiteralString = """
FROM projects p
CROSS JOIN LATERAL (
    SELECT s.settled_at FROM settlements s WHERE s.tenant = p.tenant AND s.project = p.project AND {matches}
    ORDER BY s.settled_at LIMIT %(most)s
) AS dead
WHERE p.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
  AND (%(projects)s::text[] IS NULL OR p.project = ANY (%(projects)s))
"""


def _variants(
    template: LiteralString, projects: LiteralString, destination: LiteralString
) -> dict[Index, LiteralString]:
    """Build a statement for each index, from its FROM clauses without and with a destination."""
    return {
        "project": template.replace("{from}", projects).replace("{matches}", _MATCHES),
        "code": template.replace("{from}", projects).replace("{matches}", f"length(s.code) > 0 AND {_HAS_CODE}"),
        "destination": template.replace("{from}", destination).replace("{matches}", _MATCHES),
        "both": template.replace("{from}", destination).replace("{matches}", f"length(s.project) > 0 AND {_HAS_CODE}"),
    }


_in_scope = partial(_variants, projects=_IN_PROJECTS, destination=_IN_DESTINATIONS)
PROJECTS = _in_scope("""
SELECT DISTINCT tenant, project {from} AND (tenant, project) >= (%(after_tenant)s, %(after_project)s)
ORDER BY tenant, project
""")
# A dead letter's time is in the future if the clock has been set back.
COUNT = _in_scope("""
SELECT count(*), least(%(until)s::timestamptz, greatest(statement_timestamp(), max(settled_at)) + interval '1 ms')
FROM (SELECT dead.settled_at {from} AND tenant <> ALL (%(fenced)s::text[]) LIMIT %(most)s) AS counted
""")


async def _find_projects(
    operator: Operator, filters: DeadFilter, start: tuple[str, str] = ("", "")
) -> list[tuple[str, str]]:
    """Return the tenants and projects that have matching dead letters, in order, from `start` on."""
    scope = Scope.of(operator, filters.project, filters.destination)
    await scope.require_destination(operator.connection)
    parameters = filters.parameters(**scope.parameters(), most=1, after_tenant=start[0], after_project=start[1])
    return await (await execute_indexed(operator.connection, PROJECTS[filters.index], parameters)).fetchall()


class DeadLetterCount(MatchCount):
    """The number of matches, up to 100,000. Pass `untilMs` to a bulk change to exclude later dead letters."""

    until_ms: int


@operation(
    "GET",
    *admin_paths("dead-letters/count"),
    checks_projects=True,
    counts_matches=True,
    command="dead-letter count [TENANT] [PROJECT]",
    show=format_count,
)
async def count_dead_letters(operator: Operator, request: DeadFilter) -> DeadLetterCount:
    """Count dead letters."""
    scope = Scope.of(operator, request.project, request.destination)
    await scope.require_destination(operator.connection)
    parameters = request.parameters(**scope.parameters(), most=MAX_COUNTED, fenced=await operator.find_fenced())
    [(count, until)] = await (await execute_indexed(operator.connection, COUNT[request.index], parameters)).fetchall()
    return DeadLetterCount(count, milliseconds(until))


class DeadLettersQuery(DeadFilter):
    """A page of dead letters."""

    after: Annotated[Cursor | None, doc("The `next` of the previous page.", metavar="NEXT")] = None
    limit: PageLimit = MAX_PAGE_ROWS


class DeadLetter(Result):
    """A delivery that failed permanently. `code` says why."""

    tenant: str
    project: str
    delivery: str
    destination: str
    sequence: int
    event_identity: str
    code: str
    attempt: int
    attempt_limit: int
    signed_at_ms: int
    expires_at_ms: int | None
    dead_since_ms: int


class _ListedDeadLetter(DeadLetter):
    cursor: str


class DeadLetterList(Result):
    """Dead letters by project, oldest first. `next` is the `after` of the next page, or null at the end."""

    items: list[DeadLetter]
    next: str | None


# Rows come in index order. Two indexes start with the project, the others with the destination's stream.
_FILTER: LiteralString = "FROM settlements s WHERE s.tenant = %(tenant)s AND {matches}"
_OF_PROJECT: LiteralString = f"""{_FILTER}
  AND s.project = %(project)s AND (s.settled_at, s.stream, s.sequence) > (%(settled_at)s, %(stream)s, %(sequence)s)
"""
_OF_DESTINATION: LiteralString = """{filter}
  AND (s.settled_at, s.sequence) > (%(settled_at)s, %(sequence)s) AND s.stream = (
      SELECT d.stream FROM destinations d WHERE d.tenant = %(tenant)s AND d.project = %(project)s
        AND d.destination BETWEEN %(destination)s AND %(destination)s ORDER BY d.destination LIMIT 1
  )
""".replace("{filter}", _FILTER)
_filtered = partial(_variants, projects=_OF_PROJECT, destination=_OF_DESTINATION)
PAGE = _filtered("""
SELECT s.tenant, s.project, v.delivery, d.destination, s.sequence, encode(v.event_identity, 'hex') AS event_identity,
       s.code, s.attempt, s.attempt_limit, v.signed_at, v.expires_at, s.settled_at AS dead_since,
       concat_ws(':', s.tenant, s.project, (extract(epoch FROM s.settled_at) * 1000000)::bigint, s.stream, s.sequence)
           AS cursor
FROM (SELECT s.* {from} ORDER BY s.settled_at, s.stream, s.sequence LIMIT %(rows)s) AS s
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v
    WHERE v.tenant = s.tenant AND v.stream = s.stream AND v.sequence BETWEEN s.sequence AND s.sequence
    ORDER BY v.sequence LIMIT 1
) AS v
CROSS JOIN LATERAL (
    SELECT d.destination FROM destinations d WHERE d.tenant = s.tenant AND d.stream BETWEEN s.stream AND s.stream
    ORDER BY d.stream LIMIT 1
) AS d
ORDER BY s.settled_at, s.stream, s.sequence
""")


@operation(
    "GET",
    *admin_paths("dead-letters"),
    checks_projects=True,
    command="dead-letter list [TENANT] [PROJECT]",
    paged=True,
    show=project_table("delivery", "destination", "sequence", "code", "attempt", "signedAtMs", "deadSinceMs"),
)
async def list_dead_letters(operator: Operator, request: DeadLettersQuery) -> DeadLetterList:
    """List dead letters by project, oldest first."""
    first_tenant, first_project, *numbers = (request.after or "::0:0:0").split(":")
    microseconds, stream, sequence = map(int, numbers)
    position = {"settled_at": EPOCH + timedelta(microseconds=microseconds), "stream": stream, "sequence": sequence}

    fenced = await operator.find_fenced()
    rows: list[_ListedDeadLetter] = []
    for tenant, project in await _find_projects(operator, request, (first_tenant, first_project)):
        if tenant in fenced:
            continue
        parameters = request.parameters(tenant=tenant, project=project, rows=request.limit - len(rows))
        if (tenant, project) == (first_tenant, first_project):
            parameters |= position
        cursor = await execute_indexed(operator.connection, PAGE[request.index], parameters)
        rows += await decode_rows(cursor, _ListedDeadLetter)
        if len(rows) == request.limit:
            break
    items = [narrow(row, DeadLetter) for row in rows]
    return DeadLetterList(items, rows[-1].cursor if len(rows) == request.limit else None)


FIND_ONE: LiteralString = """
SELECT s.stream, s.sequence
FROM {named} AS v
CROSS JOIN LATERAL (
    SELECT * FROM settlements s
    WHERE s.tenant = v.tenant AND s.stream = v.stream AND s.sequence BETWEEN v.sequence AND v.sequence
    ORDER BY s.sequence LIMIT 1
) AS s
WHERE s.state = 'dead' AND s.project = %(project)s
""".replace("{named}", NAMED)
_LISTED: LiteralString = "SELECT * FROM (SELECT * FROM {keys}) AS s WHERE true".replace("{keys}", LISTED_KEYS)
# The locks need a statement of their own. A statement that waits for a lock does not see what the holder inserted, so
# the redrive would miss a new delivery that replaces the dead letter.
LOCK_LISTED: LiteralString = """
WITH found AS MATERIALIZED (
    {found}
)
SELECT d.stream
FROM (SELECT DISTINCT tenant, stream FROM found ORDER BY stream) AS f
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = f.tenant AND d.stream BETWEEN f.stream AND f.stream
    ORDER BY d.stream LIMIT 1 FOR SHARE
) AS d
WHERE coalesce(d.disabled_reason, '') NOT IN ('retired', 'deleted')
""".replace("{found}", f"{_LISTED} AND {HAS_PAYLOAD}")
# The state is checked again under the row lock, because the dead letter may have been dismissed since this snapshot.
# The payload's expiry is cleared even if this snapshot shows none, because a sweep may have set it since.
# A replaced delivery expires as in `queue.EXPIRE_REPLACED`. Otherwise it would undo the effect of its successor.
REDRIVE_LISTED: LiteralString = """
WITH found AS MATERIALIZED (
    {found}
), targets AS MATERIALIZED (
    SELECT d.tenant, d.stream, d.mode, d.disabled_at IS NOT NULL AS is_disabled, d.mode = 'pull' AND (
        SELECT d.project = ANY (e.left_projects) FROM devices e
        WHERE e.tenant = d.tenant AND e.device BETWEEN d.destination AND d.destination ORDER BY e.device LIMIT 1
    ) AS has_left
    FROM (SELECT DISTINCT tenant, stream FROM found WHERE stream = ANY (%(locked)s::bigint[])) AS f
    CROSS JOIN LATERAL (
        SELECT * FROM destinations d WHERE d.tenant = f.tenant AND d.stream BETWEEN f.stream AND f.stream
        ORDER BY d.stream LIMIT 1
    ) AS d
), ordered AS MATERIALIZED (
    SELECT f.tenant, f.stream, f.sequence, p.mode FROM targets p JOIN found f ON f.stream = p.stream
    ORDER BY f.stream, f.sequence
), removed AS (
    DELETE FROM settlements s USING ordered o
    WHERE s.tenant = ANY (ARRAY[o.tenant]) AND s.stream = o.stream AND s.sequence = o.sequence
      AND coalesce(s.state = 'dead', false)
    RETURNING s.tenant, s.stream, s.sequence, s.attempt, s.code, o.mode
), retained AS (
    UPDATE delivery_expiries p SET expires_at = NULL
    FROM removed r
    WHERE p.tenant = ANY (ARRAY[r.tenant]) AND p.stream = r.stream AND p.sequence = r.sequence
), queued AS (
    INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit, expires_at, code,
                       schedule_attempt, redriven_at)
    SELECT v.tenant, v.stream, v.sequence, r.mode, 'retry', least(clock_timestamp(), v.expires_at),
           r.attempt, r.attempt + %(budget)s, coalesce(n.expires_at, v.expires_at), r.code, r.attempt,
           clock_timestamp()
    FROM removed r
    CROSS JOIN LATERAL (
        SELECT * FROM deliveries v
        WHERE v.tenant = r.tenant AND v.stream = r.stream AND v.sequence BETWEEN r.sequence AND r.sequence
        ORDER BY v.sequence LIMIT 1
    ) AS v
    LEFT JOIN LATERAL (
        SELECT 'epoch'::timestamptz AS expires_at FROM deliveries n
        WHERE n.tenant = v.tenant AND n.stream = v.stream AND n.replace_key BETWEEN v.replace_key AND v.replace_key
          AND n.sequence > v.sequence
        ORDER BY n.replace_key, n.sequence LIMIT 1
    ) AS n ON true
    RETURNING stream, code, expires_at <= clock_timestamp() IS TRUE AS is_expired
), health AS MATERIALIZED (
    SELECT h.tenant, h.stream, r.number
    FROM (SELECT tenant, stream, count(*) AS number FROM removed GROUP BY tenant, stream) AS r
    JOIN destination_health h ON h.tenant = ANY (ARRAY[r.tenant]) AND h.stream = r.stream
    ORDER BY h.stream FOR NO KEY UPDATE OF h
), counted AS (
    UPDATE destination_health h SET settled = h.settled - f.number
    FROM health f WHERE h.tenant = ANY (ARRAY[f.tenant]) AND h.stream = f.stream
)
SELECT count(*), (SELECT count(*) FROM ordered), count(*) FILTER (WHERE is_expired),
       count(*) FILTER (WHERE NOT is_expired AND code = 'rejected'),
       count(*) FILTER (WHERE NOT is_expired AND stream IN (SELECT stream FROM targets WHERE is_disabled)),
       count(*) FILTER (WHERE NOT is_expired AND stream IN (SELECT stream FROM targets WHERE has_left))
FROM queued
""".replace("{found}", f"{_LISTED} AND {HAS_PAYLOAD}")

# The last row that was examined is returned even if it does not match, because the next batch starts there.
SCAN = _filtered(
    """
SELECT settled_at, stream, sequence, matches, ordinal FROM (
    SELECT s.settled_at, s.stream, s.sequence,
           row_number() OVER so_far AS ordinal, lead(false, 1, true) OVER so_far AS is_last,
           NOT %(needs_payload)s::boolean OR {has_payload} AS matches
    {from}
    WINDOW so_far AS (ORDER BY s.settled_at, s.stream, s.sequence ROWS UNBOUNDED PRECEDING)
    ORDER BY s.settled_at, s.stream, s.sequence LIMIT %(scanned)s
) AS scanned
WHERE matches OR is_last OR ordinal = %(scanned)s ORDER BY settled_at, stream, sequence LIMIT %(rows)s
""".replace("{has_payload}", HAS_PAYLOAD)
)
NEWEST: LiteralString = """
SELECT settled_at FROM settlements WHERE tenant = %(tenant)s AND project = %(project)s AND state = 'dead'
ORDER BY settled_at DESC LIMIT 1
"""


@dataclass(slots=True)
class Scan:
    """The progress of a bulk change through the dead letters of one project."""

    after: tuple[datetime, int, int] | None = None
    """The time, stream and sequence of the last dead letter that was examined."""
    until: datetime | None = None
    """Fixed by the first batch, so that the scan does not find a redriven delivery that has failed again."""
    counts: Counter[str] = field(default_factory=Counter[str])
    """The members of `Redriven` or `Dismissed` so far."""
    is_done: bool = False

    async def advance(
        self, connection: Connection, tenant: str, project: str, filters: DeadFilter, limit: int, *, needs_payload: bool
    ) -> list[tuple[int, int]]:
        """Examine up to MAX_SCANNED further dead letters, and return the stream and sequence of the matches."""
        values = filters.parameters(tenant=tenant, project=project, needs_payload=needs_payload, scanned=MAX_SCANNED)
        if self.until is None:
            [newest] = await (await execute_indexed(connection, NEWEST, values)).fetchone() or [EPOCH]
            end = newest + timedelta(microseconds=1)
            self.until = min(end, values["until"] or end)
        time, stream, sequence = self.after or (values["since"] or EPOCH, 0, 0)
        # `since` advances with the position, because the planner may start the index scan at either of them.
        values |= {"since": time, "settled_at": time, "stream": stream, "sequence": sequence, "until": self.until}
        values |= {"rows": min(limit, MAX_CHANGED)}
        rows = await (await execute_indexed(connection, SCAN[filters.index], values)).fetchall()
        self.is_done = not rows
        keys = [(stream, sequence) for _, stream, sequence, matches, _ in rows if matches]
        if rows:
            self.after = rows[-1][:3]
            self.counts["skipped"] += rows[-1][-1] - len(keys)
        return keys


class Redriven(Result, omit_defaults=True):
    """The number of dead letters queued again. The other members are omitted if 0.

    `skipped` counts matches that stay dead. `expired` counts redriven deliveries that are not sent, because they are
    past their expiry or replaced. `rejected` counts redriven commands whose device will repeat its final rejection.
    `disabled` counts redriven deliveries that wait until their destination is enabled. `left` counts redriven commands
    whose device has left the project.
    """

    redriven: int
    skipped: int = 0
    expired: int = 0
    rejected: int = 0
    disabled: int = 0
    left: int = 0


async def _redrive(connection: Connection, tenant: str, keys: list[tuple[int, int]], budget: int) -> Redriven:
    """Redrive the listed dead letters. A dead letter that another call has changed first does not count as skipped."""
    if not keys:
        return Redriven(0)
    await block_sweep(connection, tenant)
    values = listed_keys(tenant, keys) | {"budget": budget}
    locked = [stream async for (stream,) in await execute_indexed(connection, LOCK_LISTED, values)]
    cursor = await execute_indexed(connection, REDRIVE_LISTED, values | {"locked": arrays.int8s(locked)})
    [[redriven, eligible, expired, rejected, disabled, left]] = await cursor.fetchall()
    return Redriven(redriven, len(keys) - eligible, expired, rejected, disabled, left)


async def redrive_one(
    connection: Connection, tenant: str, project: str, delivery: UUID, *, budget: int
) -> Redriven | None:
    """Queue a dead letter for `budget` more attempts. Call this before taking any lock.

    Returns None if the project has no such dead letter, its payload has expired or its device is retired. The delivery
    keeps its attempt history and its expiry.
    """
    parameters = {"tenant": tenant, "project": project, "delivery": delivery}
    keys = await (await execute_indexed(connection, FIND_ONE, parameters)).fetchall()
    result = await _redrive(connection, tenant, keys, budget)
    return result if result.redriven else None


async def redrive_some(
    connection: Connection,
    tenant: str,
    project: str,
    filters: DeadFilter,
    *,
    budget: int,
    limit: int = MAX_CHANGED,
    scan: Scan | None = None,
) -> int:
    """Like `redrive_one`, for the next matches of `scan` that still have a payload. Returns their number."""
    scan = scan or Scan()
    keys = await scan.advance(connection, tenant, project, filters, limit, needs_payload=True)
    result = await _redrive(connection, tenant, keys, budget)
    scan.counts.update(structs.asdict(result))
    return result.redriven


class RedriveOne(OneDelivery):
    """A dead letter to send again."""

    budget: Budget = None


class RedriveAll(DeadFilter):
    """The dead letters to send again."""

    budget: Budget = None


def _format_redriven(result: Document) -> str:
    skipped, expired = result.get("skipped"), result.get("expired")
    hint = f", of which {expired} will not be sent (expired or replaced)" if expired else ""
    hint += (
        f", {skipped} skipped (no payload, or retired device: use `postseal dead-letter dismiss`)" if skipped else ""
    )
    if rejected := result.get("rejected"):
        hint += f". {rejected} will be dead again, because a rejection is final: send new commands"
    if disabled := result.get("disabled"):
        hint += f". {disabled} will not be sent while the destination is disabled: use `postseal destination enable`"
    if left := result.get("left"):
        hint += f". {left} will not be sent, because the device has left the project: invite it again"
    return f"{result['redriven']} redriven{hint}"


@operation(
    "POST",
    "/v1/admin/projects/{project}/dead-letters/{delivery}/redrive",
    errors=[Reason.CONFLICT],
    command="dead-letter redrive TENANT PROJECT DELIVERY...",
    show=_format_redriven,
)
async def redrive(operator: Operator, request: RedriveOne) -> Redriven:
    """Send a dead letter again."""
    budget = request.budget or operator.settings.attempt_limit
    delivery = UUID(request.delivery)
    result = await redrive_one(operator.connection, operator.tenant, request.project, delivery, budget=budget)
    if result is None:
        raise await _explain_failure(operator, request)
    await operator.audit("dead-letter.redrive", request.project, delivery=request.delivery, budget=budget)
    return result


@operation(
    "POST",
    *admin_paths("dead-letters/redrive"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="dead-letter redrive [TENANT] [PROJECT] --all",
    preview=count_dead_letters,
    confirm=confirm_count("Redrive", "dead letters"),
    show=_format_redriven,
)
async def redrive_all(operator: Operator, request: RedriveAll) -> Redriven:
    """Send all matching dead letters again, up to 100,000 per project.

    A dead letter stays dead if its payload has expired or its device is retired.
    """
    budget = request.budget or operator.settings.attempt_limit
    change = partial(redrive_some, budget=budget)
    counts = await _change_all(operator, request, change, "dead-letter.redrive", "redriven", budget=budget)
    return Redriven(**counts)


# A dismissed dead letter counts as cancelled, and its payload keeps its expiry. `coalesce` keeps the planner from using
# a dead-letter index for the join.
DISMISS_LISTED: LiteralString = """
WITH found AS MATERIALIZED (
    {found}
), locked AS MATERIALIZED (
    SELECT s.tenant, s.stream, s.sequence
    FROM found f
    JOIN settlements s ON s.tenant = ANY (ARRAY[f.tenant]) AND s.stream = f.stream AND s.sequence = f.sequence
                      AND coalesce(s.state = 'dead', false)
    ORDER BY s.stream, s.sequence FOR NO KEY UPDATE OF s
), dismissed AS (
    UPDATE settlements s SET state = 'cancelled', code = NULL, project = NULL
    FROM locked m
    WHERE s.tenant = ANY (ARRAY[m.tenant]) AND s.stream = m.stream AND s.sequence = m.sequence
)
SELECT count(*), max(sequence), 0 AS in_flight FROM locked
""".replace("{found}", _LISTED)


async def dismiss_some(
    connection: Connection,
    tenant: str,
    project: str,
    filters: DeadFilter,
    *,
    limit: int = MAX_CHANGED,
    scan: Scan | None = None,
) -> int:
    """Cancel the next matching dead letters of `scan` and return their number."""
    scan = scan or Scan()
    keys = await scan.advance(connection, tenant, project, filters, limit, needs_payload=False)
    step = await end_listed(connection, DISMISS_LISTED, tenant, keys)
    scan.counts["dismissed"] += step.changed
    return step.changed


@operation(
    "POST",
    "/v1/admin/projects/{project}/dead-letters/{delivery}/dismiss",
    command="dead-letter dismiss TENANT PROJECT DELIVERY...",
    show="1 dismissed",
)
async def dismiss(operator: Operator, request: OneDelivery) -> None:
    """Cancel a dead letter, so that it is never sent."""
    parameters = {"tenant": operator.tenant, "project": request.project, "delivery": UUID(request.delivery)}
    keys = await (await execute_indexed(operator.connection, FIND_ONE, parameters)).fetchall()
    if not (await end_listed(operator.connection, DISMISS_LISTED, operator.tenant, keys)).changed:
        raise await _explain_failure(operator, request)
    await operator.audit("dead-letter.dismiss", request.project, delivery=request.delivery)


class Dismissed(Result):
    """The number of dead letters that were cancelled."""

    dismissed: int


@operation(
    "POST",
    *admin_paths("dead-letters/dismiss"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="dead-letter dismiss [TENANT] [PROJECT] --all",
    preview=count_dead_letters,
    confirm=confirm_count("Dismiss", "dead letters"),
    show="{dismissed} dismissed",
)
async def dismiss_all(operator: Operator, request: DeadFilter) -> Dismissed:
    """Cancel all matching dead letters, up to 100,000 per project."""
    counts = await _change_all(operator, request, dismiss_some, "dead-letter.dismiss", "dismissed")
    return Dismissed(counts["dismissed"])


async def _change_all(
    operator: Operator,
    filters: DeadFilter,
    change: Callable[..., Awaitable[int]],
    action: str,
    count_name: str,
    **detail: Any,
) -> Counter[str]:
    """Apply `change` in audited batches, and return the counts of all scans.

    After a failure, earlier batches stay committed.
    """
    detail |= {"destination": filters.destination, "code": filters.code}
    for name, time in (("since", from_milliseconds(filters.since_ms)), ("until", from_milliseconds(filters.until_ms))):
        detail[name] = time.isoformat() if time else None

    async def run_batch(operator: Operator, project: str, scan: Scan, limit: int) -> int:
        changed = await change(operator.connection, operator.tenant, project, filters, limit=limit, scan=scan)
        if changed:
            operator.charge(changed / ROWS_PER_PERMIT)
            await operator.audit(action, project, **detail, **{count_name: changed})
        return changed

    counts = Counter({count_name: 0})
    for tenant, project in await operator.transact(_find_projects, filters):
        scan, left = Scan(counts=counts), MAX_COUNTED
        with operator.skip_if_blocked(tenant, project):
            while left and not scan.is_done:
                left -= await operator.for_tenant(tenant).transact(run_batch, project, scan, left)
        if not left:
            operator.warnings.add(f"a project reached the limit of {MAX_COUNTED:,} dead letters, so more may remain")
    return counts


async def _explain_failure(operator: Operator, request: OneDelivery) -> AdminError:
    found = await find_delivery(operator.connection, operator.tenant, UUID(request.delivery), [request.project])
    if found is None:
        advice = "see `postseal dead-letter list`"
    elif found.destination_disabled_reason == "deleted":
        advice = "its destination was deleted"
    elif found.state == "dead" and found.destination_disabled_reason == "retired":
        return AdminError(Reason.CONFLICT, "the dead letter cannot be sent because its device is retired: dismiss it")
    elif found.state == "dead":
        repeat = "the delivery's last attempt failed during this call: repeat the call"
        return AdminError(Reason.CONFLICT, PAYLOAD_EXPIRED if found.is_payload_expired else repeat)
    elif found.state == "pending":
        advice = "the delivery is pending: use `postseal delivery send-now` or `postseal delivery cancel`"
    else:
        advice = f"the delivery is {found.state}"
    return AdminError(Reason.NOT_FOUND, f"project {request.project!r} has no such dead letter: {advice}")
