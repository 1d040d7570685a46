"""Pending deliveries of whole destinations: sent now, cancelled (role admin), expired (role delivery).

A bulk operation works through each destination in steps of at most 1,000 deliveries. Each step is a transaction of its
own and begins behind the last sequence of the one before. So no lock is held for long, and an operation that was
interrupted can be repeated: a step finds only what is left to do. The locks have the order that `deliveries` tells.
"""

from dataclasses import dataclass
from typing import Any, LiteralString

from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.destinations import IN_SCOPE, Scope, resume

MAX_STEP_ROWS = 1_000


@dataclass(frozen=True, slots=True)
class Pending:
    """A destination that has pending deliveries; `highest` is its last sequence."""

    tenant: str
    project: str
    destination: str
    stream: int
    highest: int


@dataclass(frozen=True, slots=True)
class Step:
    """How many deliveries a step changed, and the last sequence that it changed. None: nothing is left to do."""

    changed: int
    last: int | None
    has_resumed: bool = False
    """Whether the step ended a pause of the destination."""
    in_flight: int = 0
    """How many of the changed deliveries were being sent."""


FIND: LiteralString = """
SELECT d.tenant, d.project, d.destination, d.stream, d.highest
FROM destinations d
JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
WHERE {scope} AND d.highest > h.settled AND (%(disabled)s OR d.disabled_at IS NULL)
ORDER BY d.tenant, d.project, d.destination
""".replace("{scope}", IN_SCOPE)


async def find(connection: Connection, scope: Scope, *, disabled: bool) -> list[Pending]:
    """The destinations that have pending deliveries, by name; with `disabled` also those that are disabled."""
    cursor = await connection.execute(FIND, scope.parameters() | {"disabled": disabled})
    return [Pending(*row) for row in await cursor.fetchall()]


COUNT: LiteralString = """
SELECT count(*) FROM (
    SELECT FROM destinations d
    JOIN queue q ON q.tenant = d.tenant AND q.stream = d.stream
    WHERE {scope} AND (%(code)s::text IS NULL OR q.code = %(code)s)
    LIMIT %(most)s
) AS counted
""".replace("{scope}", IN_SCOPE)


async def count(connection: Connection, scope: Scope, *, code: str | None, at_most: int) -> int:
    """How many deliveries `cancel` would end, counted up to `at_most`."""
    cursor = await connection.execute(COUNT, scope.parameters() | {"code": code, "most": at_most})
    [[counted]] = await cursor.fetchall()
    return counted


# `delayed` leaves out deliveries that are leased or already due.
_FOUND: LiteralString = """
WITH place AS (
    SELECT %(tenant)s::text AS tenant, %(stream)s::bigint AS stream
), found AS MATERIALIZED (
    SELECT q.* FROM place p CROSS JOIN LATERAL (
        SELECT q.tenant, q.stream, q.sequence, q.attempt, q.attempt_limit, q.expires_at, q.stage FROM queue q
        WHERE q.tenant = p.tenant AND q.stream = p.stream AND q.sequence > %(after)s AND q.sequence <= %(through)s
          AND (NOT %(delayed)s::boolean OR (q.stage <> 'leased' AND q.due_at > clock_timestamp()))
          AND (%(code)s::text IS NULL OR q.code = %(code)s)
        ORDER BY q.sequence LIMIT %(rows)s FOR NO KEY UPDATE
    ) AS q
)"""

SEND_NOW: LiteralString = """{found}, changed AS (
    UPDATE queue q SET due_at = clock_timestamp(), schedule_attempt = f.attempt
    FROM found f
    WHERE (q.tenant, q.stream, q.sequence) BETWEEN (f.tenant, f.stream, f.sequence) AND (f.tenant, f.stream, f.sequence)
)
SELECT count(*), max(sequence), count(*) FILTER (WHERE stage = 'leased') FROM found
""".replace("{found}", _FOUND)


async def send_now(
    connection: Connection, tenant: str, stream: int, *, through: int, after: int = 0, code: str | None = None
) -> Step:
    """Let deliveries that wait for a retry be due now, and begin their retry schedule anew. A pause ends.

    They have a sequence behind `after` up to `through`; with `code` only those whose last attempt failed so.
    """
    bounds = {"after": after, "through": through, "code": code, "delayed": True}
    done = await _step(connection, SEND_NOW, {"tenant": tenant, "stream": stream} | bounds)
    if done.changed or code is None:  # A delivery can be due already and wait for the end of the pause alone.
        return Step(done.changed, done.last, await resume(connection, tenant, stream))
    return done


_END: LiteralString = """{found}, ended AS (
    DELETE FROM queue q USING found f
    WHERE (q.tenant, q.stream, q.sequence) BETWEEN (f.tenant, f.stream, f.sequence) AND (f.tenant, f.stream, f.sequence)
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit)
    SELECT tenant, stream, sequence, CASE WHEN expires_at <= clock_timestamp() THEN 'expired' ELSE 'cancelled' END,
           attempt, attempt_limit
    FROM found
), counted AS (
    UPDATE destination_health h SET settled = h.settled + f.number
    FROM (SELECT tenant, stream, count(*) AS number FROM found GROUP BY tenant, stream) AS f
    WHERE (h.tenant, h.stream) BETWEEN (f.tenant, f.stream) AND (f.tenant, f.stream)
)
SELECT count(*), max(sequence), count(*) FILTER (WHERE stage = 'leased') FROM found
"""
CANCEL: LiteralString = _END.replace("{found}", _FOUND)


async def cancel(
    connection: Connection,
    tenant: str,
    stream: int,
    *,
    through: int,
    after: int = 0,
    code: str | None = None,
) -> Step:
    """Cancel queued deliveries. An attempt in flight may still arrive, but it is fenced and never retried."""
    bounds = {"after": after, "through": through, "code": code, "delayed": False}
    return await _step(connection, CANCEL, {"tenant": tenant, "stream": stream} | bounds)


FIND_EXPIRED: LiteralString = """
SELECT tenant, stream, array_agg(sequence)
FROM (
    SELECT tenant, stream, sequence FROM queue
    WHERE expires_at <= statement_timestamp() AND (stage <> 'leased' OR due_at <= statement_timestamp())
    ORDER BY expires_at LIMIT %(rows)s
) AS expired
GROUP BY tenant, stream
"""


async def find_expired(connection: Connection) -> list[tuple[str, int, list[int]]]:
    """Tenant, stream and sequences of the oldest expired deliveries that are queued and not in flight."""
    await connection.execute(f"SELECT {SET_PLANS}")
    return await (await connection.execute(FIND_EXPIRED, {"rows": MAX_STEP_ROWS})).fetchall()


# The lease is checked again under the row lock, because its holder may have renewed it.
_EXPIRED: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT q.* FROM unnest(%(sequences)s::bigint[]) AS e (sequence) CROSS JOIN LATERAL (
        SELECT q.* FROM queue q
        WHERE q.tenant = %(tenant)s AND q.stream = %(stream)s AND q.sequence = e.sequence
          AND q.expires_at <= clock_timestamp() IS TRUE AND (q.stage <> 'leased' OR q.due_at <= clock_timestamp())
        FOR UPDATE SKIP LOCKED
    ) AS q
)"""
EXPIRE: LiteralString = _END.replace("{found}", _EXPIRED)


async def expire(connection: Connection, tenant: str, stream: int, sequences: list[int]) -> Step:
    """Settle deliveries that `find_expired` returned. Locked rows are left for the next call."""
    return await _step(connection, EXPIRE, {"tenant": tenant, "stream": stream, "sequences": sequences})


async def _step(connection: Connection, statement: LiteralString, parameters: dict[str, Any]) -> Step:
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(statement, parameters | {"rows": MAX_STEP_ROWS})
    [[changed, last, in_flight]] = await cursor.fetchall()
    return Step(changed, last, in_flight=in_flight)
