"""The delivery queue: claim deliveries under a lease, renew the lease, settle the result (protocol section 7).

Every change to a leased row must present the lease's attempt number and token. A change with any other pair is
*fenced*: it has no effect.

To avoid deadlocks, all code that touches these tables takes its locks in this order:

1. `destinations`, by stream
2. `queue` and `settlements`, by stream and sequence
3. `destination_health`, by stream

A statement that settles deliveries locks their health rows. Later statements of its transaction must therefore not wait
for a queue row, or for the health row of an earlier stream.

PostgreSQL may plan a prepared statement while the queue is empty, and keep that generic plan when the queue has grown.
The statements are therefore written so that only one plan is possible, which the plan tests check:

* Joins read `q.tenant = ANY (ARRAY[p.tenant]) AND q.b = p.b`, and take all their values from one relation. With plain
  equality, the planner scans a whole index if the table had one row at planning time.
* Joins never use a row range, `(q.a, q.b) BETWEEN …`. Before PostgreSQL 18, that scan continues to the end of `q.a`.
* A list of keys is joined with `unnest`. Before PostgreSQL 17, `q.b = ANY (list)` may become a filter.
* Lookups in a table with several unique indexes use `c BETWEEN x AND x ORDER BY c LIMIT 1` to select the right index.
"""

import sys
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from datetime import datetime, timedelta
from functools import cache
from math import inf
from operator import attrgetter
from typing import Any, Literal, LiteralString, cast
from uuid import UUID, uuid4

from msgspec import Struct
from psycopg.rows import TupleRow

from postseal import tracing
from postseal.database import arrays
from postseal.database.exchange import Statement
from postseal.database.transaction import NO_STANDBY, SET_PLANS, Connection, in_one_exchange, may_write
from postseal.errors import Unavailable
from postseal.rules.delivery import DELAYED_FROM, Code, Verdict
from postseal.wire.envelope import identity_of

MAX_CLAIMED = 100
CLAIM_BYTES = {"push": 8 * 1024 * 1024, "pull": 512 * 1024}
"""A claim with this much payload takes no further delivery."""
MAX_BROUGHT_FORWARD = 1_000

Mode = Literal["push", "pull"]
QueueKey = tuple[int, int]
"""The stream and sequence of a tenant's delivery."""

# When the destination's uninterrupted run of failures began, or NULL. A pending delivery is tried at least every two
# hours. After a longer gap the destination was idle or no worker ran, so earlier failures do not count.
# A start in the future is from a clock that has since been set back.
_ONGOING_SINCE: LiteralString = """CASE
    WHEN h.last_failure_at > statement_timestamp() - interval '3 hours' AND h.failing_since <= clock_timestamp()
    THEN h.failing_since
END"""
NO_RECENT_SUCCESS: LiteralString = (
    "h.last_success_at BETWEEN clock_timestamp() - interval '10 minutes' AND clock_timestamp() IS NOT TRUE"
)
SOLE_WORKER: LiteralString = """CASE
    WHEN greatest(h.last_success_at, h.paused_until) > statement_timestamp() - interval '30 seconds' THEN h.sole_worker
    ELSE 0
END"""
"""The worker that currently sends alone because the receiver limits its rate, or 0."""

HEAD: LiteralString = """
    SELECT q.sequence, q.mode, q.stage, q.due_at, q.attempt, q.schedule_attempt FROM queue q
    WHERE NOT d.unordered AND q.tenant = d.tenant AND q.stream = d.stream ORDER BY q.sequence LIMIT 1
"""
"""The only delivery that an ordered destination `d` may send now. An unordered destination has no head."""

COUNT_SETTLED: LiteralString = """health AS MATERIALIZED (
    SELECT h.tenant, h.stream, e.number
    FROM (SELECT tenant, stream, count(*) AS number FROM {rows} GROUP BY tenant, stream) AS e
    JOIN destination_health h ON h.tenant = ANY (ARRAY[e.tenant]) AND h.stream = e.stream
    ORDER BY h.stream FOR NO KEY UPDATE OF h
), counted AS (
    UPDATE destination_health h SET settled = h.settled + f.number
    FROM health f WHERE h.tenant = ANY (ARRAY[f.tenant]) AND h.stream = f.stream
)"""
"""Two WITH queries that add the deliveries in `rows` to their destinations' counters, locked in stream order."""


class Lease(Struct, frozen=True, gc=False):
    """A delivery that belongs to the caller until `lease_ends`."""

    tenant: str
    stream: int
    sequence: int
    delivery: UUID
    attempt: int
    attempt_limit: int
    schedule_attempt: int
    """The number of attempts before the retry schedule began."""
    project: str
    destination: str
    keyid: str
    payload: bytes
    signature: bytes
    failing_long: bool
    """Whether the destination has been failing for three days."""
    token: UUID
    lease_ends: datetime
    is_ordered: bool = False
    """Whether the destination's next delivery waits for this one."""
    traceparent: str | None = None
    expires_at: datetime | None = None
    url: str | None = None
    """The URL of a push destination at the time of the claim."""
    resumes: int = 0
    """A counter of the destination. It rises when an operator ends a pause or changes the secrets."""
    limit_age_s: float = inf
    """The time since the receiver last showed a rate limit to any worker."""

    def __repr__(self) -> str:
        return f"Lease({self.delivery}, {self.attempt})"  # Keeps payload, signature and token out of logs.

    def describe_span(self) -> None:
        """Name this attempt in the current span."""
        if tracing.is_enabled():
            tracing.describe(tenant=self.tenant, project=self.project, destination=self.destination)
            tracing.describe(delivery=str(self.delivery), attempt=self.attempt)

    @property
    def destination_path(self) -> str:
        """The destination's name in logs."""
        return f"{self.tenant}/{self.project}/{self.destination}"

    @property
    def event_identity(self) -> bytes:
        """The hash that identifies the envelope."""
        return identity_of(self.payload)


class ClaimLimit(Struct, frozen=True):
    """The maximum first attempts and retries to claim from one stream. An expired lease counts as a retry."""

    stream: int
    fresh: int
    retries: int
    fresh_from_us: int = 0
    """The scan position: first attempts that were due before this Unix time are skipped."""


class Claimed(Struct, frozen=True):
    """The result of a claim."""

    leases: list[Lease]
    ended: int
    """Deliveries that the claim settled because they had expired or had no attempt left."""
    dead: Counter[str]
    """The dead letters among them, by destination path."""
    positions: dict[int, int] = {}
    """The next `fresh_from_us`, by stream."""


# Expiry takes precedence over exhausted attempts, because an expired delivery cannot be redriven.
#
# A worker's expired lease is our fault, so the attempt is refunded (`free`). Refunds stop at attempt 5,000, after more
# than three days, because the delivery itself may crash the workers. A device's expired lease counts as an attempt.
# From the tenth attempt on, the delivery then waits an hour as a retry does, so that its attempts last three days too.
#
# The head of an ordered destination is found first and locked afterwards, so that SKIP LOCKED cannot pass over it.
_CLAIM: LiteralString = """
WITH limits AS MATERIALIZED (
    SELECT w.*
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(stage)s::text[], %(max_rows)s::bigint[],
                %(from_us)s::bigint[]) AS w (tenant, stream, stage, max_rows, from_us)
), picked AS MATERIALIZED (
    SELECT w.tenant, w.stream, d.project, d.destination, d.unordered, d.url, h.*, q.*,
           q.expires_at <= statement_timestamp() IS TRUE AS expired,
           q.expires_at <= statement_timestamp() IS TRUE OR q.attempt >= q.attempt_limit AS ends
    FROM limits w
    CROSS JOIN LATERAL (
        SELECT d.tenant, d.stream, d.project, d.destination, d.mode, d.unordered, d.url FROM destinations d
        WHERE d.tenant = w.tenant AND d.stream BETWEEN w.stream AND w.stream AND d.disabled_at IS NULL
        ORDER BY d.stream LIMIT 1
    ) AS d
    CROSS JOIN LATERAL (
        SELECT {ongoing_since} <= statement_timestamp() - interval '3 days' IS TRUE AS failing_long, h.resumes,
               abs(date_part('epoch', statement_timestamp()) - date_part('epoch', h.limited_at)) AS limit_age_s
        FROM destination_health h
        WHERE h.tenant = w.tenant AND h.stream BETWEEN w.stream AND w.stream
          AND h.paused_until > statement_timestamp() IS NOT TRUE
        ORDER BY h.stream LIMIT 1
    ) AS h
    CROSS JOIN LATERAL (
        SELECT * FROM (
            SELECT {columns} FROM queue q
            WHERE q.tenant = w.tenant AND q.stream = w.stream AND q.mode = '{mode}' AND q.stage = 'leased'
              AND d.unordered AND q.due_at <= statement_timestamp() AND w.stage = 'retry' AND {may_reclaim}
            ORDER BY q.due_at LIMIT w.max_rows FOR UPDATE SKIP LOCKED
        ) AS expired_leases
        UNION ALL
        SELECT * FROM (
            SELECT {columns} FROM queue q
            WHERE q.tenant = w.tenant AND q.stream = w.stream AND q.mode = '{mode}' AND q.stage = w.stage
              AND d.unordered AND q.due_at BETWEEN to_timestamp(w.from_us / 1e6) AND statement_timestamp()
            ORDER BY q.due_at LIMIT w.max_rows FOR UPDATE SKIP LOCKED
        ) AS others
        UNION ALL
        SELECT q.* FROM ({head}) AS head CROSS JOIN LATERAL (
            SELECT {columns} FROM queue q
            WHERE q.tenant = w.tenant AND q.stream = w.stream AND q.sequence = head.sequence AND q.stage = head.stage
              AND d.mode = '{mode}' AND (q.stage = 'fresh') = (w.stage = 'fresh')
              AND q.due_at <= statement_timestamp() AND (q.stage <> 'leased' OR {may_reclaim})
            FOR UPDATE SKIP LOCKED
        ) AS q
        LIMIT w.max_rows
    ) AS q
    LIMIT %(total)s::bigint
), ended AS (
    DELETE FROM queue q USING picked p
    WHERE p.ends AND q.ctid = p.row_id
    RETURNING p.*
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT e.tenant, e.stream, e.sequence,
           CASE WHEN e.expired THEN 'expired' ELSE 'dead' END,
           CASE WHEN NOT e.expired THEN 'attempts_exhausted' END,
           CASE WHEN NOT e.expired THEN e.project END, e.attempt, e.attempt_limit
    FROM ended e
), sized AS MATERIALIZED (
    SELECT p.*, b.*,
           sum(octet_length(b.payload)) OVER (ROWS UNBOUNDED PRECEDING) - octet_length(b.payload) AS bytes_before
    FROM picked p
    LEFT JOIN LATERAL (
        SELECT b.delivery, b.keyid, b.payload, b.signature, b.traceparent FROM payloads b
        WHERE b.tenant = p.tenant AND b.stream = p.stream AND b.sequence BETWEEN p.sequence AND p.sequence
        ORDER BY b.sequence LIMIT 1
    ) AS b ON true
    WHERE NOT p.ends
), claimed AS (
    UPDATE queue q
    SET stage = 'leased', due_at = statement_timestamp() + %(lease)s::interval, attempt = q.attempt + 1,
        attempt_limit = p.attempt_limit, schedule_attempt = p.schedule_attempt, token = %(token)s::uuid,
        code = CASE WHEN p.stage = 'leased' THEN 'lease_expired' ELSE q.code END
    FROM sized p
    WHERE coalesce(p.bytes_before, 0) < %(max_bytes)s::bigint AND q.ctid = p.row_id
    RETURNING p.*
), tried AS (
    INSERT INTO attempts (tenant, stream, sequence, attempt, code)
    SELECT tenant, stream, sequence, attempt, 'lease_expired' FROM claimed WHERE stage = 'leased'
    UNION ALL
    SELECT tenant, stream, sequence, attempt, 'lease_expired' FROM ended WHERE stage = 'leased'
), {count_settled}
SELECT NULL AS dead_destination, true AS is_leased,
       CASE c.stage WHEN 'fresh' THEN floor(date_part('epoch', c.due_at) * 1e6)::bigint END AS position,
       c.stream, c.sequence, c.delivery, c.attempt + 1, c.attempt_limit, c.schedule_attempt,
       c.project, c.destination, c.keyid, c.payload, c.signature, c.failing_long,
       %(token)s::uuid, statement_timestamp() + %(lease)s::interval AS lease_ends,
       NOT c.unordered, c.traceparent, c.expires_at, c.url, c.resumes, coalesce(c.limit_age_s, 'infinity')
FROM claimed c WHERE c.payload IS NOT NULL
UNION ALL
SELECT CASE WHEN NOT e.expired THEN concat_ws('/', e.tenant, e.project, e.destination) END,
       NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL,
       NULL, NULL, NULL, NULL, NULL
FROM ended e
"""
_CLAIMED_COLUMNS: LiteralString = """
    q.ctid AS row_id, q.sequence, q.stage, q.due_at, q.attempt, q.expires_at,
    q.attempt_limit + ({free} AND q.stage = 'leased' AND q.attempt < 5000)::integer AS attempt_limit,
    q.schedule_attempt + ({free} AND q.stage = 'leased' AND q.attempt < 5000)::integer AS schedule_attempt
"""
NEXT_ATTEMPT: LiteralString = """(
    q.due_at + interval '1 hour'
             * (q.mode = 'pull' AND q.stage = 'leased' AND q.attempt - q.schedule_attempt >= {delayed_from})::integer
)""".replace("{delayed_from}", cast("LiteralString", str(DELAYED_FROM)))
_MAY_RECLAIM: LiteralString = f"({{free}} OR {NEXT_ATTEMPT} <= statement_timestamp())"
CLAIM: dict[Mode, LiteralString] = {
    mode: _CLAIM.format(
        mode=mode,
        head=HEAD,
        columns=_CLAIMED_COLUMNS,
        may_reclaim=_MAY_RECLAIM,
        ongoing_since=_ONGOING_SINCE,
        count_settled=COUNT_SETTLED.format(rows="ended"),
    ).format(free="true" if mode == "push" else "false")
    for mode in ("push", "pull")
}
_DUE: LiteralString = """
    SELECT g.stage, q.due_at
    FROM unnest(ARRAY['fresh', 'retry', 'leased']) AS g (stage)
    CROSS JOIN LATERAL (
        SELECT q.due_at FROM queue q
        WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.mode = '{mode}' AND q.stage = g.stage
          AND d.unordered AND d.disabled_at IS NULL AND q.due_at <= statement_timestamp() AND {may_reclaim}
        ORDER BY q.due_at LIMIT 1
    ) AS q
    UNION ALL
    SELECT stage, due_at FROM ({head}) AS q WHERE due_at <= statement_timestamp() AND {may_reclaim}
"""
DUE: dict[Mode, LiteralString] = {
    mode: _DUE.format(mode=mode, head=HEAD, may_reclaim=_MAY_RECLAIM).format(free="true" if mode == "push" else "false")
    for mode in ("push", "pull")
}
"""The due head of an ordered destination `d`, or else its oldest due delivery of each stage.

The enclosing query must check that the destination has this mode, and is neither disabled nor paused.
"""


async def claim(
    connection: Connection,
    tenant: str,
    limits: Sequence[ClaimLimit],
    *,
    mode: Mode,
    lease_s: float,
    total: int = MAX_CLAIMED,
    max_bytes: int = sys.maxsize,
    used_bytes: int = 0,
    commit: bool = False,
    token: UUID | None = None,
) -> Claimed:
    """Lease at most `total` due deliveries, in the order of `limits` and oldest first.

    Skips locked rows, and destinations that are disabled or paused. Runs in the caller's transaction, or with `commit`
    in its own. Raises Unavailable if that commit is uncertain; nothing may be sent then.
    `max_bytes` can lower CLAIM_BYTES. `used_bytes` of that limit went to an earlier part of the same claim.
    """
    token = token or uuid4()
    ranges = [
        (limit.stream, stage, count, from_us)
        for limit in limits
        for stage, count, from_us in (("fresh", limit.fresh, limit.fresh_from_us), ("retry", limit.retries, 0))
        if count > 0
    ]
    parameters = {
        "tenant": arrays.repeated(tenant, len(ranges)),
        "stream": arrays.int8s([stream for stream, _, _, _ in ranges]),
        "stage": arrays.texts([stage for _, stage, _, _ in ranges]),
        "max_rows": arrays.int8s([count for _, _, count, _ in ranges]),
        "from_us": arrays.int8s([from_us for _, _, _, from_us in ranges]),
        "total": arrays.int8(total),
        "max_bytes": arrays.int8(min(CLAIM_BYTES[mode], max_bytes) - used_bytes),
        "lease": arrays.interval(timedelta(seconds=lease_s)),
        "token": arrays.uuid(token.bytes),
    }
    rows = await _execute(connection, CLAIM[mode], parameters, commit_for=tenant if commit else None)
    leases = [Lease(tenant, *row[3:]) for row in rows if row[1]]
    dead = Counter(row[0] for row in rows if row[0] is not None)
    return Claimed(leases, len(rows) - len(leases), dead, {row[3]: row[2] for row in rows if row[2] is not None})


class Settlement(Struct, frozen=True, gc=False):
    """The result of one lease."""

    stream: int
    sequence: int
    attempt: int
    token: UUID
    verdict: Verdict
    code: Code | None = None
    delay_s: float = 0.0
    """The wait before a retried or released delivery is due again."""
    pause_s: float = 0.0
    """Pauses the destination for all workers."""
    status: int | None = None
    """The HTTP status of a failure."""
    url: str | None = None
    """The URL to which a push was sent."""
    is_refunded: bool = False
    """Whether a retry raises the attempt limit. A release always does."""
    sole_worker: int = 0
    """The id of a worker that wants to send alone after this success, or 0. See rule 7 of `Flow`."""
    is_ours: bool = False
    """Whether the fault may be on our side. Otherwise a release with an HTTP status is a rate limit."""
    has_shown_limit: bool = False
    """Whether this success shows a rate limit. See `Flow.is_rate_limit`."""

    def __repr__(self) -> str:
        return f"Settlement({self.stream}, {self.sequence}, {self.verdict})"  # Keeps the token out of logs.


class StateChange(Struct, frozen=True, gc=False):
    """A destination's new state, and how long it had been failing."""

    stream: int
    state: Literal["failing", "recovered"]
    lasted_s: float | None


class Settled(Struct, frozen=True, gc=False):
    """The result of `settle`."""

    fenced: set[QueueKey]
    changes: list[StateChange]
    outdated: set[QueueKey]
    """The failures at a URL that the destination no longer has. Their pauses do not count."""


# `owned` locks all rows in order first, because the deletes and updates of one statement run in no defined order.
# If the destination's URL has changed since the push, a failure is fenced and its lease is released. FOR KEY SHARE
# waits for a concurrent URL change, so that the new URL is read. Only a URL change conflicts with this lock.
# A pause concerns the destination, so it counts even if the lease is lost, for example by a cancellation.
# A receiver that asks for fewer requests is not failing, unless it has accepted nothing for ten minutes. A fault on our
# side (`ours`) is released with the same codes, but counts as a failure at once. A refunded 503 is a rate limit too.
SETTLE: LiteralString = """
WITH presented AS MATERIALIZED (
    SELECT a.tenant, a.stream, a.sequence, a.attempt, a.token, a.status, a.pause_ms, a.refund, a.sole_worker,
           a.ours, a.limited, d.has_new_url,
           CASE WHEN d.has_new_url THEN 'release' ELSE a.verdict END AS verdict,
           CASE WHEN d.has_new_url THEN NULL ELSE a.code END AS code,
           CASE WHEN d.has_new_url THEN 0 ELSE a.delay_ms END AS delay_ms
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(attempt)s::bigint[],
                %(token)s::uuid[], %(verdict)s::text[], %(code)s::text[], %(delay_ms)s::bigint[],
                %(pause_ms)s::bigint[], %(status)s::bigint[], %(failed_url)s::text[], %(refund)s::bigint[],
                %(sole_worker)s::bigint[], %(ours)s::bigint[], %(limited)s::bigint[])
         AS a (tenant, stream, sequence, attempt, token, verdict, code, delay_ms, pause_ms, status, failed_url, refund,
               sole_worker, ours, limited)
    LEFT JOIN LATERAL (
        SELECT d.url IS DISTINCT FROM a.failed_url AS has_new_url FROM destinations d
        WHERE a.failed_url IS NOT NULL AND d.tenant = a.tenant AND d.stream BETWEEN a.stream AND a.stream
        ORDER BY d.stream LIMIT 1 FOR KEY SHARE
    ) AS d ON true
), owned AS MATERIALIZED (
    SELECT a.*, q.attempt_limit
    FROM presented a
    JOIN queue q ON q.tenant = ANY (ARRAY[a.tenant]) AND q.stream = a.stream AND q.sequence = a.sequence
                AND q.attempt = a.attempt AND q.token = a.token
    ORDER BY a.stream, a.sequence
    FOR NO KEY UPDATE OF q
), ended AS (
    DELETE FROM queue q USING owned m
    WHERE m.verdict IN ('delivered', 'dead')
      AND q.tenant = ANY (ARRAY[m.tenant]) AND q.stream = m.stream AND q.sequence = m.sequence
), returned AS (
    UPDATE queue q
    SET stage = CASE WHEN m.verdict = 'release' AND q.code IS NULL THEN 'fresh' ELSE 'retry' END,
        due_at = CASE q.expires_at WHEN 'epoch' THEN clock_timestamp()
                 ELSE least(clock_timestamp() + m.delay_ms * interval '1 ms', q.expires_at) END,
        token = NULL, code = coalesce(m.code, q.code),
        attempt_limit = q.attempt_limit + (m.verdict = 'release' OR m.refund > 0)::integer,
        schedule_attempt = q.schedule_attempt + (m.verdict = 'release')::integer
    FROM owned m
    WHERE m.verdict IN ('retry', 'release')
      AND q.tenant = ANY (ARRAY[m.tenant]) AND q.stream = m.stream AND q.sequence = m.sequence
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT m.tenant, m.stream, m.sequence, m.verdict, m.code,
           CASE WHEN m.verdict = 'dead' THEN (
               SELECT d.project FROM destinations d WHERE d.tenant = m.tenant AND d.stream = m.stream
           ) END,
           m.attempt, m.attempt_limit
    FROM owned m WHERE m.verdict IN ('delivered', 'dead')
), tried AS (
    INSERT INTO attempts (tenant, stream, sequence, attempt, code, status)
    SELECT m.tenant, m.stream, m.sequence, m.attempt, m.code, nullif(m.status, 0)
    FROM owned m WHERE m.verdict IN ('retry', 'dead')
), health AS MATERIALIZED (
    SELECT h.tenant, h.stream, m.ended, m.delivered, m.last_code, m.pause_ms, h.failing_since AS was_failing_since,
           {ongoing_since} AS ongoing_since, m.sole_worker, m.limited,
           m.failed OR {no_recent_success} AS failing
    FROM (
        SELECT tenant, stream, count(*) FILTER (WHERE verdict IN ('delivered', 'dead')) AS ended,
               bool_or(verdict = 'delivered') AS delivered, max(code) AS last_code,
               nullif(max(pause_ms), 0) AS pause_ms, max(sole_worker) AS sole_worker, max(limited) > 0 AS limited,
               bool_or(verdict <> 'release' OR ours > 0 OR code NOT IN ('status_429', 'status_4xx', 'status_5xx'))
                   AS failed
        FROM (
            SELECT tenant, stream, CASE WHEN refund > 0 AND status = 503 THEN 'release' ELSE verdict END AS verdict,
                   code, pause_ms, sole_worker, ours, limited
            FROM owned
            UNION ALL
            SELECT tenant, stream, 'release', code, pause_ms, 0, 0, 0 FROM presented WHERE pause_ms > 0
        ) AS results
        WHERE verdict <> 'release' OR code IS NOT NULL GROUP BY tenant, stream
    ) AS m
    JOIN destination_health h ON h.tenant = ANY (ARRAY[m.tenant]) AND h.stream = m.stream
    ORDER BY h.stream FOR NO KEY UPDATE OF h
), counted AS (
    UPDATE destination_health h
    SET settled = h.settled + f.ended,
        failing_since = CASE
            WHEN f.delivered THEN NULL
            WHEN f.failing THEN coalesce(f.ongoing_since, clock_timestamp())
            ELSE h.failing_since
        END,
        last_success_at = CASE WHEN f.delivered THEN clock_timestamp() ELSE h.last_success_at END,
        sole_worker = CASE WHEN f.delivered THEN f.sole_worker ELSE h.sole_worker END,
        limited_at = CASE WHEN f.limited THEN clock_timestamp() ELSE h.limited_at END,
        last_failure_at = CASE WHEN f.last_code IS NULL THEN h.last_failure_at ELSE clock_timestamp() END,
        last_code = coalesce(f.last_code, h.last_code),
        paused_until = greatest(h.paused_until, clock_timestamp() + f.pause_ms * interval '1 ms')
    FROM health f WHERE h.tenant = ANY (ARRAY[f.tenant]) AND h.stream = f.stream
)
SELECT stream, sequence, NULL AS state, NULL AS lasted_s FROM owned WHERE has_new_url IS NOT TRUE
UNION ALL
SELECT stream, sequence, 'outdated', NULL::float8 FROM presented WHERE has_new_url
UNION ALL
SELECT f.stream, NULL, CASE WHEN f.delivered THEN 'recovered' ELSE 'failing' END,
       extract(epoch FROM clock_timestamp() - f.was_failing_since)::float8
FROM health f
WHERE CASE WHEN f.delivered THEN f.was_failing_since IS NOT NULL ELSE f.failing AND f.ongoing_since IS NULL END
""".replace("{ongoing_since}", _ONGOING_SINCE).replace("{no_recent_success}", NO_RECENT_SUCCESS)


async def settle(
    connection: Connection, tenant: str, settlements: Sequence[Settlement], *, commit: bool = False
) -> Settled:
    """Record the results of leases and update the health of their destinations.

    An expired lease can be settled until the delivery is claimed again. Of two settlements for one lease, the first
    counts. `commit` is as for `claim`. After an uncertain commit it is safe to repeat the call.
    """
    first = {(each.stream, each.sequence, each.attempt, each.token): each for each in reversed(settlements)}
    settlements = sorted(first.values(), key=attrgetter("stream", "sequence"))
    parameters = _pack_fences(tenant, settlements) | {
        "verdict": arrays.texts([each.verdict for each in settlements]),
        "code": arrays.texts([each.code for each in settlements]),
        "delay_ms": arrays.int8s([round(each.delay_s * 1000) for each in settlements]),
        "pause_ms": arrays.int8s([round(each.pause_s * 1000) for each in settlements]),
        "status": arrays.int8s([each.status or 0 for each in settlements]),
        "failed_url": arrays.texts([each.url if each.code else None for each in settlements]),
        "refund": arrays.int8s([each.is_refunded for each in settlements]),
        "sole_worker": arrays.int8s([each.sole_worker for each in settlements]),
        "ours": arrays.int8s([each.is_ours for each in settlements]),
        "limited": arrays.int8s([each.has_shown_limit for each in settlements]),
    }
    rows = await _execute(connection, SETTLE, parameters, commit_for=tenant if commit else None)
    owned = {(stream, sequence) for stream, sequence, state, _ in rows if state is None}
    return Settled(
        fenced={(each.stream, each.sequence) for each in settlements} - owned,
        changes=[
            StateChange(stream, state, lasted_s) for stream, sequence, state, lasted_s in rows if sequence is None
        ],
        outdated={(stream, sequence) for stream, sequence, state, _ in rows if state == "outdated"},
    )


# The probe is chosen by sequence, because a random time would nearly always fall between two bursts of deliveries.
# The probe may be a retry that is due after every first attempt. The query then returns the scan position of the
# newest first attempt. `newest` skips released deliveries, because a release makes an old delivery due again.
# `oldest` is read only if necessary, because it is slow while an old snapshot is open. See `Due.fresh_from_us`.
READ_LOAD: LiteralString = """
SELECT w.stream, cardinality(ARRAY(
           SELECT q.due_at FROM queue q
           WHERE q.tenant = %(tenant)s AND q.stream = w.stream AND q.mode = 'push' AND q.stage = 'leased'
             AND q.due_at > now()
           ORDER BY q.due_at
       )),
       floor(greatest(date_part('epoch', least(probe.due_at, newest.due_at)), 0) * 1e6)::bigint
FROM unnest(%(streams)s::bigint[], %(places)s::float8[]) AS w (stream, place)
LEFT JOIN LATERAL ({fresh} AND w.place < 1 ORDER BY q.due_at LIMIT 1) AS oldest ON true
LEFT JOIN LATERAL ({fresh} AND q.attempt = 0 ORDER BY q.due_at DESC LIMIT 1) AS newest ON true
LEFT JOIN LATERAL (
    SELECT q.due_at FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stream = w.stream
      AND q.sequence >= oldest.sequence + (w.place * (newest.sequence - oldest.sequence))::bigint
    ORDER BY q.sequence LIMIT 1
) AS probe ON true
""".replace(
    "{fresh}",
    """
    SELECT q.sequence, q.due_at FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stream = w.stream AND q.mode = 'push' AND q.stage = 'fresh' AND q.due_at <= now()
    """,
)


async def read_load(connection: Connection, tenant: str, places: Mapping[int, float]) -> list[tuple[int, int, int]]:
    """Return each stream, its pushes in flight in all workers, and the scan position of a first attempt.

    `places` selects that first attempt for each stream, from 0 (the oldest) to 1 (the newest).
    """
    parameters = {"tenant": tenant, "streams": list(places), "places": list(places.values())}
    return await _execute(connection, READ_LOAD, parameters)


FIND_CLAIMED: LiteralString = """
SELECT q.stream, q.sequence, q.attempt
FROM (SELECT DISTINCT unnest(%(streams)s::bigint[])) AS w (stream)
CROSS JOIN LATERAL (
    SELECT * FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stream = w.stream AND q.mode = 'push' AND q.stage = 'leased'
      AND q.token = %(token)s
    ORDER BY q.due_at
) AS q
"""
# A commit is not visible while it waits for a synchronous standby, and it keeps waiting after its client has given up.
FIND_OLDER_TRANSACTION: LiteralString = """
SELECT FROM pg_stat_activity
WHERE datname = current_database() AND usename = session_user AND pid <> pg_backend_pid()
  AND xact_start < clock_timestamp() - make_interval(secs => %s)
"""


async def release_claim(connection: Connection, tenant: str, streams: Sequence[int], token: UUID, age_s: float) -> None:
    """Release the leases of a push claim that failed `age_s` seconds ago. Their attempt does not count.

    Raises Unavailable while the claim's transaction may still be running.
    """
    if (await connection.execute(FIND_OLDER_TRANSACTION, [age_s])).rowcount:
        raise Unavailable("the claim may still commit: release it later")
    rows = await _execute(connection, FIND_CLAIMED, {"tenant": tenant, "streams": list(streams), "token": token})
    if rows:
        released = [Settlement(stream, sequence, attempt, token, Verdict.RELEASE) for stream, sequence, attempt in rows]
        await settle(connection, tenant, released)


# The URL is compared because a statement that waits for a URL change still sees the old URL's health.
DISABLE_GONE: LiteralString = """
WITH disabled AS (
    UPDATE destinations d SET disabled_at = clock_timestamp(), disabled_reason = 'gone'
    FROM destination_health h
    WHERE (d.tenant, d.stream) = (%(tenant)s, %(stream)s) AND (h.tenant, h.stream) = (d.tenant, d.stream)
      AND d.disabled_at IS NULL AND d.url = %(url)s AND {ongoing_since} <= clock_timestamp() - interval '3 days'
      AND EXISTS (
          SELECT FROM attempts a WHERE (a.tenant, a.stream, a.sequence) = (d.tenant, d.stream, %(sequence)s)
            AND a.code = 'status_410' AND a.ended_at <= clock_timestamp() - interval '1 hour'
      )
    RETURNING d.tenant, d.project, d.destination
)
INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
SELECT tenant, project, 'controlplane', 'destination.disable', 'done',
       jsonb_build_object('destination', destination, 'reason', 'gone'), gen_random_uuid()
FROM disabled
""".replace("{ongoing_since}", _ONGOING_SINCE)


async def disable_gone(connection: Connection, lease: Lease) -> bool:
    """Disable a destination that has failed for three days, if this delivery also got a 410 an hour ago or earlier."""
    key = {"tenant": lease.tenant, "stream": lease.stream, "sequence": lease.sequence, "url": lease.url}
    return (await connection.execute(DISABLE_GONE, key)).rowcount == 1


RENEW: LiteralString = """
WITH owned AS MATERIALIZED (
    SELECT q.tenant, q.stream, q.sequence
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(attempt)s::bigint[],
                %(token)s::uuid[]) AS a (tenant, stream, sequence, attempt, token)
    JOIN queue q ON q.tenant = ANY (ARRAY[a.tenant]) AND q.stream = a.stream AND q.sequence = a.sequence
                AND q.attempt = a.attempt AND q.token = a.token
    ORDER BY q.stream, q.sequence
    FOR NO KEY UPDATE OF q
)
UPDATE queue q SET due_at = clock_timestamp() + %(lease)s::interval
FROM owned m WHERE q.tenant = ANY (ARRAY[m.tenant]) AND q.stream = m.stream AND q.sequence = m.sequence
RETURNING q.stream, q.sequence
"""


async def renew(connection: Connection, tenant: str, leases: Sequence[Lease], *, lease_s: float) -> set[QueueKey]:
    """Extend leases to `lease_s` seconds from now. Returns the fenced leases, which the caller has lost."""
    parameters = _pack_fences(tenant, leases) | {"lease": arrays.interval(timedelta(seconds=lease_s))}
    renewed = await _execute(connection, RENEW, parameters)
    return {(lease.stream, lease.sequence) for lease in leases}.difference(renewed)


class Fence(Struct, frozen=True, gc=False):
    """The attempt and token that a settlement must present, and the delivery's position in its retry schedule."""

    attempt: int
    token: UUID
    attempt_limit: int
    schedule_attempt: int

    def __repr__(self) -> str:
        return f"Fence({self.attempt} of {self.attempt_limit})"


READ_FENCES: LiteralString = """
SELECT a.stream, a.sequence, q.attempt, q.token, q.attempt_limit, q.schedule_attempt
FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[]) AS a (tenant, stream, sequence)
JOIN queue q ON q.tenant = ANY (ARRAY[a.tenant]) AND q.stream = a.stream AND q.sequence = a.sequence
            AND q.stage = 'leased'
"""


async def read_fences(connection: Connection, tenant: str, keys: Collection[QueueKey]) -> dict[QueueKey, Fence]:
    """Read the fences of leased deliveries. No lock is needed: settling checks the token again."""
    rows = await _execute(connection, READ_FENCES, _pack_keys(tenant, keys))
    return {(stream, sequence): Fence(*fence) for stream, sequence, *fence in rows}


_BRING_FORWARD: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT q.ctid AS row_id FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stream = %(stream)s AND q.mode = '{mode}' AND q.stage = 'retry'
      AND q.due_at > statement_timestamp() + make_interval(secs => %(to_s)s) AND NOT (%(once)s AND q.expedited)
    ORDER BY q.due_at LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
)
UPDATE queue q
SET due_at = clock_timestamp() + make_interval(secs => %(from_s)s + random() * (%(to_s)s - %(from_s)s)),
    expedited = true
FROM found f WHERE q.ctid = f.row_id
RETURNING q.sequence
"""


async def bring_forward(
    connection: Connection, tenant: str, stream: int, *, from_s: float, to_s: float, once: bool = False
) -> int:
    """Move a destination's later retries to random times between `from_s` and `to_s` seconds from now.

    Returns the number moved, at most MAX_BROUGHT_FORWARD. Skips locked rows. With `once`, also skips retries that were
    moved before: a receiver that fails only some deliveries recovers again and again, and would use up their attempts.
    """
    parameters = {"tenant": tenant, "stream": stream, "from_s": from_s, "to_s": to_s, "limit": MAX_BROUGHT_FORWARD}
    moved = 0
    for mode in ("push", "pull"):  # Each has its own partial index.
        moved += len(await _execute(connection, _BRING_FORWARD.replace("{mode}", mode), parameters | {"once": once}))
    return moved


# Each delivery replaces only its predecessor, which has replaced the ones before. A lease is not cut short: the attempt
# in flight may succeed, but it is not retried. The expiry is the constant 'epoch', which has passed on any clock.
# `due_at` stays a real time, because scan positions, metrics and alerts read it.
EXPIRE_REPLACED: LiteralString = """
WITH replaced AS MATERIALIZED (
    SELECT q.tenant, q.stream, q.sequence
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(key)s::text[])
         AS n (tenant, stream, sequence, key)
    CROSS JOIN LATERAL (
        SELECT v.tenant, v.stream, v.sequence FROM deliveries v
        WHERE v.tenant = n.tenant AND v.stream = n.stream AND v.replace_key BETWEEN n.key AND n.key
          AND v.sequence < n.sequence
        ORDER BY v.replace_key DESC, v.sequence DESC LIMIT 1
    ) AS v
    JOIN queue q ON q.tenant = ANY (ARRAY[v.tenant]) AND q.stream = v.stream AND q.sequence = v.sequence
    ORDER BY q.stream, q.sequence
    FOR NO KEY UPDATE OF q
)
UPDATE queue q
SET expires_at = 'epoch',
    due_at = CASE q.stage WHEN 'leased' THEN q.due_at ELSE least(q.due_at, statement_timestamp()) END
FROM replaced r
WHERE q.tenant = ANY (ARRAY[r.tenant]) AND q.stream = r.stream AND q.sequence = r.sequence
RETURNING q.sequence
"""


async def expire_replaced(connection: Connection, tenant: str, new: dict[QueueKey, str]) -> None:
    """Expire the deliveries that are replaced. `new` maps each new delivery to its replace key."""
    await _execute(connection, EXPIRE_REPLACED, _pack_keys(tenant, new) | {"key": arrays.texts(list(new.values()))})


FIND_REPLACEABLE: LiteralString = """
SELECT n.stream, n.key
FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(key)s::text[]) AS n (tenant, stream, key)
CROSS JOIN LATERAL (
    SELECT v.sequence FROM deliveries v
    WHERE v.tenant = n.tenant AND v.stream = n.stream AND v.replace_key BETWEEN n.key AND n.key
    ORDER BY v.replace_key DESC, v.sequence DESC LIMIT 1
) AS v
CROSS JOIN LATERAL (
    SELECT FROM queue q
    WHERE q.tenant = n.tenant AND q.stream = n.stream AND q.sequence BETWEEN v.sequence AND v.sequence
    ORDER BY q.sequence LIMIT 1
) AS q
"""


async def find_replaceable(
    connection: Connection, tenant: str, keys: Sequence[tuple[int, str]]
) -> set[tuple[int, str]]:
    """Return the pairs of stream and replace key whose latest delivery is still queued."""
    parameters = {
        "tenant": arrays.repeated(tenant, len(keys)),
        "stream": arrays.int8s([stream for stream, _ in keys]),
        "key": arrays.texts([key for _, key in keys]),
    }
    return set(await _execute(connection, FIND_REPLACEABLE, parameters))


def _pack_keys(tenant: str, keys: Collection[QueueKey]) -> dict[str, bytes]:
    return {
        "tenant": arrays.repeated(tenant, len(keys)),
        "stream": arrays.int8s([stream for stream, _ in keys]),
        "sequence": arrays.int8s([sequence for _, sequence in keys]),
    }


def _pack_fences(tenant: str, leases: Sequence[Lease | Settlement]) -> dict[str, bytes]:
    return _pack_keys(tenant, [(lease.stream, lease.sequence) for lease in leases]) | {
        "attempt": arrays.int8s([lease.attempt for lease in leases]),
        "token": arrays.uuids([lease.token.bytes for lease in leases]),
    }


_parse_statement = cache(Statement)


async def _execute(
    connection: Connection, sql: LiteralString, parameters: dict[str, Any], *, commit_for: str | None = None
) -> list[TupleRow]:
    """Run a statement. With `commit_for`, it is a whole transaction of that tenant, in one round trip."""
    if commit_for:
        if not await may_write(connection):
            raise Unavailable(NO_STANDBY)
        return (await in_one_exchange(connection, [_parse_statement(sql)(**parameters)], commit_for))[-1].rows
    await connection.execute(f"SELECT {SET_PLANS}")
    cursor = await connection.execute(sql, parameters, binary=True)
    return await cursor.fetchall()
