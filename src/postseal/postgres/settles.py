"""What became of leases, written behind their fences (role delivery; protocol section 7, "Claims, leases, fences").

Each change of a row that is out compares attempt and token. The order of locks is that of `deliveries`.
"""

from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any, Literal, LiteralString
from uuid import UUID

from msgspec import Struct

from postseal.correlation import new_correlation_id
from postseal.postgres import arrays
from postseal.postgres.exchange import Statement
from postseal.postgres.fences import SHOWN, Identity, fenced_of, shown
from postseal.postgres.transaction import SET_PLANS, Connection, in_one_exchange
from postseal.rules.delivery import Code, Verdict


class Settle(Struct, frozen=True, gc=False):
    """What became of a lease: `code` for retry and dead, `delay_s` for retry; a release may have both.

    `gone` also disables the destination, once it has been failing for three days. `pause_s` is for how long its
    receiver wants no requests.
    """

    stream: int
    sequence: int
    attempt: int
    token: UUID
    verdict: Verdict
    code: Code | None = None
    delay_s: float = 0.0
    gone: bool = False
    pause_s: float = 0.0

    def __repr__(self) -> str:
        return f"Settle({self.stream}, {self.sequence}, {self.verdict})"


class Change(Struct, frozen=True, gc=False):
    """A destination is in another state since a settlement. `lasted_s`: how long it was failing before it recovered."""

    stream: int
    state: Literal["failing", "recovered", "disabled"]
    lasted_s: float | None


class Settled(Struct, frozen=True, gc=False):
    """The outcome of a settlement: the fenced leases, and the destinations whose state changed."""

    fenced: set[Identity]
    changes: list[Change]


# A pending delivery is tried at least every two hours: the longest backoff plus the longest pause. After a longer gap
# the destination was idle or no worker ran, so the earlier failures say nothing about the time since.
ONGOING_SINCE: LiteralString = (
    "CASE WHEN h.last_failure_at > statement_timestamp() - interval '3 hours' THEN h.failing_since END"
)
"""Since when a destination (h is its health) has been failing without a gap, or NULL."""

# A receiver that asks for fewer requests is not failing, unless it has taken nothing for ten minutes.
_SETTLE: LiteralString = """
WITH shown AS MATERIALIZED (
    SELECT a.*
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(attempt)s::bigint[],
                %(token)s::uuid[], %(verdict)s::text[], %(code)s::text[], %(delay_ms)s::bigint[],
                %(gone)s::bool[], %(pause_ms)s::bigint[])
         AS a (tenant, stream, sequence, attempt, token, verdict, code, delay_ms, gone, pause_ms)
), {mine}, settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT m.tenant, m.stream, m.sequence, m.verdict, m.code,
           CASE WHEN m.verdict = 'dead' THEN (
               SELECT d.project FROM destinations d WHERE d.tenant = m.tenant AND d.stream = m.stream
           ) END,
           m.attempt, m.attempt_limit
    FROM mine m WHERE m.verdict IN ('delivered', 'dead')
), tried AS (
    INSERT INTO attempts (tenant, stream, sequence, attempt, code)
    SELECT m.tenant, m.stream, m.sequence, m.attempt, m.code FROM mine m WHERE m.verdict IN ('retry', 'dead')
), fared AS MATERIALIZED (
    SELECT h.tenant, h.stream, m.ended, m.delivered, m.last_code, m.pause_ms, h.failing_since AS was_failing_since,
           {ongoing_since} AS ongoing_since,
           m.failed OR coalesce(h.last_success_at < clock_timestamp() - interval '10 minutes', true) AS failing
    FROM (
        SELECT tenant, stream, count(*) FILTER (WHERE verdict IN ('delivered', 'dead')) AS ended,
               bool_or(verdict = 'delivered') AS delivered, max(code) AS last_code,
               nullif(max(pause_ms), 0) AS pause_ms,
               bool_or(verdict <> 'release' OR code NOT IN ('status_429', 'status_4xx', 'status_5xx')) AS failed
        FROM mine WHERE verdict <> 'release' OR code IS NOT NULL GROUP BY tenant, stream
    ) AS m
    JOIN destination_health h ON (h.tenant, h.stream) BETWEEN (m.tenant, m.stream) AND (m.tenant, m.stream)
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
        last_failure_at = CASE WHEN f.last_code IS NULL THEN h.last_failure_at ELSE clock_timestamp() END,
        last_code = coalesce(f.last_code, h.last_code),
        paused_until = greatest(h.paused_until, clock_timestamp() + f.pause_ms * interval '1 ms')
    FROM fared f WHERE (h.tenant, h.stream) BETWEEN (f.tenant, f.stream) AND (f.tenant, f.stream)
)
SELECT stream, sequence, NULL AS state, NULL AS lasted_s FROM mine
UNION ALL
SELECT f.stream, NULL, CASE WHEN f.delivered THEN 'recovered' ELSE 'failing' END,
       extract(epoch FROM clock_timestamp() - f.was_failing_since)::float8
FROM fared f
WHERE CASE WHEN f.delivered THEN f.was_failing_since IS NOT NULL ELSE f.failing AND f.ongoing_since IS NULL END
{disabled}
""".replace("{ongoing_since}", ONGOING_SINCE)
# All are locked in order before anything is done to them: deletes and updates of one statement take turns.
_MINE: LiteralString = """mine AS MATERIALIZED (
    SELECT a.*, q.attempt_limit
    FROM shown a
    JOIN queue q ON (q.tenant, q.stream, q.sequence)
                    BETWEEN (a.tenant, a.stream, a.sequence) AND (a.tenant, a.stream, a.sequence)
                AND q.attempt = a.attempt AND q.token = a.token
    ORDER BY a.stream, a.sequence
    FOR NO KEY UPDATE OF q
), ended AS (
    DELETE FROM queue q USING mine m
    WHERE m.verdict IN ('delivered', 'dead')
      AND (q.tenant, q.stream, q.sequence) BETWEEN (m.tenant, m.stream, m.sequence) AND (m.tenant, m.stream, m.sequence)
), returned AS (
    UPDATE queue q
    SET stage = CASE WHEN m.verdict = 'release' AND q.code IS NULL THEN 'fresh' ELSE 'retry' END,
        due_at = least(clock_timestamp() + m.delay_ms * interval '1 ms', q.expires_at),
        token = NULL, code = coalesce(m.code, q.code),
        attempt_limit = q.attempt_limit + (m.verdict = 'release')::integer,
        schedule_attempt = q.schedule_attempt + (m.verdict = 'release')::integer
    FROM mine m
    WHERE m.verdict IN ('retry', 'release')
      AND (q.tenant, q.stream, q.sequence) BETWEEN (m.tenant, m.stream, m.sequence) AND (m.tenant, m.stream, m.sequence)
)"""
SETTLE: LiteralString = _SETTLE.replace("{mine}", _MINE).replace("{disabled}", "")
# A receiver has to be gone for three days, because a gateway before it may answer 410 for a while. What is fenced
# disables nothing. The destinations' locks are had already (LOCK_GONE).
_DISABLED: LiteralString = """gone AS MATERIALIZED (
    SELECT d.ctid AS place
    FROM (SELECT DISTINCT tenant, stream FROM mine WHERE gone) AS m
    JOIN destination_health h ON (h.tenant, h.stream) BETWEEN (m.tenant, m.stream) AND (m.tenant, m.stream)
                             AND {ongoing_since} <= clock_timestamp() - interval '3 days'
    CROSS JOIN LATERAL (
        SELECT d.ctid FROM destinations d
        WHERE d.tenant = m.tenant AND d.stream BETWEEN m.stream AND m.stream AND d.disabled_at IS NULL
        ORDER BY d.stream LIMIT 1
    ) AS d
), disabled AS (
    UPDATE destinations d SET disabled_at = clock_timestamp(), disabled_reason = 'gone'
    FROM gone g WHERE d.ctid = g.place
    RETURNING d.tenant, d.stream, d.project, d.destination
), audited AS (
    INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
    SELECT tenant, project, 'controlplane', 'destination.disable', 'done',
           jsonb_build_object('destination', destination, 'reason', 'gone'), %(correlation_id)s::uuid
    FROM disabled
)""".replace("{ongoing_since}", ONGOING_SINCE)
SETTLE_GONE: LiteralString = _SETTLE.replace("{mine}", f"{_MINE}, {_DISABLED}").replace(
    "{disabled}", "UNION ALL\nSELECT stream, NULL, 'disabled', NULL FROM disabled"
)

# Queue rows come after destinations, so which leases are good is read without a lock here. One that is not good any
# more when it is settled has locked a destination for nothing.
LOCK_GONE: LiteralString = """
WITH {shown}, gone AS MATERIALIZED (
    SELECT DISTINCT a.tenant, a.stream
    FROM shown a
    JOIN queue q ON (q.tenant, q.stream, q.sequence)
                    BETWEEN (a.tenant, a.stream, a.sequence) AND (a.tenant, a.stream, a.sequence)
                AND q.attempt = a.attempt AND q.token = a.token
    ORDER BY a.stream
)
SELECT FROM gone g
CROSS JOIN LATERAL (
    SELECT FROM destinations d
    WHERE d.tenant = g.tenant AND d.stream BETWEEN g.stream AND g.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE
) AS locked
""".replace("{shown}", SHOWN)

_STATEMENTS = {text: Statement(text) for text in (SETTLE, SETTLE_GONE, LOCK_GONE)}


async def settle(connection: Connection, tenant: str, settles: Sequence[Settle]) -> set[Identity]:
    """Write what became of leases, inside the caller's transaction; returns (stream, sequence) of the fenced ones.

    One that shows another attempt or token than the row has is fenced and changes nothing. One whose lease has ended
    counts as long as nobody claimed the delivery since. Of two for the same lease the first counts. A destination that
    is gone is disabled, with an audit event: the caller then holds its mail (`outbound.holding`).
    """
    steps = _settling(tenant, settles)
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursors = [await connection.execute(text, parameters, binary=True) for text, parameters in steps]
    return _fenced(await cursors[-1].fetchall(), settles)


async def settle_for_certain(connection: Connection, tenant: str, settles: Sequence[Settle]) -> Settled:
    """`settle` as a transaction of its own, in one round trip; `connection` is in none (see `Database.exchange`).

    Raises Unavailable when the commit is not certain: it may be settled again, and is then fenced if it was.
    """
    calls = [_STATEMENTS[text](**parameters) for text, parameters in _settling(tenant, settles)]
    rows = (await in_one_exchange(connection, calls))[-1].rows
    changes = [Change(stream, state, lasted_s) for stream, _, state, lasted_s in rows if state is not None]
    return Settled(_fenced(rows, settles), changes)


def _fenced(rows: Iterable[tuple[Any, ...]], settles: Sequence[Settle]) -> set[Identity]:
    return fenced_of((row[:2] for row in rows), settles)


def _settling(tenant: str, settles: Sequence[Settle]) -> list[tuple[LiteralString, dict[str, bytes]]]:
    """The statements that settle them, with their parameters; the last one answers with what was not fenced."""
    if len({(each.stream, each.sequence) for each in settles}) < len(settles):
        distinct = {(each.stream, each.sequence, each.attempt, each.token): each for each in reversed(settles)}
        settles = list(distinct.values())
    settles = sorted(settles, key=attrgetter("stream", "sequence"))
    parameters = shown(tenant, settles)
    parameters |= {
        "verdict": arrays.texts([each.verdict for each in settles]),
        "code": arrays.texts([each.code for each in settles]),
        "delay_ms": arrays.int8s([round(each.delay_s * 1000) for each in settles]),
        "gone": arrays.bools([each.gone for each in settles]),
        "pause_ms": arrays.int8s([round(each.pause_s * 1000) for each in settles]),
    }
    if gone := [each for each in settles if each.gone]:
        parameters["correlation_id"] = arrays.uuid(new_correlation_id())
        return [(LOCK_GONE, shown(tenant, gone)), (SETTLE_GONE, parameters)]
    return [(SETTLE, parameters)]
