"""Deliveries that wait for a retry, sent sooner once their destination has recovered (role delivery).

The order of locks is that of `deliveries`.
"""

from typing import LiteralString

from postseal.postgres.transaction import SET_PLANS, Connection

MAX_MOVED = 1_000
"""By one call."""

# A claim or a settlement may have the row by now: then it is left alone.
BRING_FORWARD: LiteralString = """
WITH found AS MATERIALIZED (
    (
        SELECT q.tenant, q.stream, q.sequence FROM queue q
        WHERE q.tenant = %(tenant)s AND q.stream = %(stream)s AND q.lane = 'push' AND q.stage = 'retry'
          AND q.due_at > statement_timestamp() + make_interval(secs => %(to_s)s)
        ORDER BY q.due_at LIMIT %(limit)s
    )
    UNION ALL
    (
        SELECT q.tenant, q.stream, q.sequence FROM queue q
        WHERE q.tenant = %(tenant)s AND q.stream = %(stream)s AND q.lane = 'pull' AND q.stage = 'retry'
          AND q.due_at > statement_timestamp() + make_interval(secs => %(to_s)s)
        ORDER BY q.due_at LIMIT %(limit)s
    )
), mine AS MATERIALIZED (
    SELECT q.tenant, q.stream, q.sequence
    FROM found f
    JOIN queue q ON (q.tenant, q.stream, q.sequence)
                    BETWEEN (f.tenant, f.stream, f.sequence) AND (f.tenant, f.stream, f.sequence)
                AND q.stage = 'retry'
    ORDER BY q.sequence FOR NO KEY UPDATE OF q SKIP LOCKED
), moved AS (
    UPDATE queue q
    SET due_at = clock_timestamp() + make_interval(secs => %(from_s)s + random() * (%(to_s)s - %(from_s)s))
    FROM mine m WHERE (q.tenant, q.stream, q.sequence)
                      BETWEEN (m.tenant, m.stream, m.sequence) AND (m.tenant, m.stream, m.sequence)
)
SELECT count(*) FROM found
"""


async def bring_forward(connection: Connection, tenant: str, stream: int, *, from_s: float, to_s: float) -> int:
    """Let retries that are due later than `to_s` from now be due at random moments between `from_s` and `to_s`.

    At most MAX_MOVED of a push destination, those that are due first; returns how many were found.
    """
    parameters = {"tenant": tenant, "stream": stream, "from_s": from_s, "to_s": to_s, "limit": MAX_MOVED}
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(BRING_FORWARD, parameters)
    row = await cursor.fetchone()
    return row[0] if row else 0
