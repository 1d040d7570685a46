"""The gauges that describe the backlog of the whole database."""

import asyncio
import math
import time
from collections import deque
from typing import Any, LiteralString

from psycopg.rows import dict_row

from postseal.database.pool import OPTIONAL, Database
from postseal.database.transaction import PLAN_EACH_TIME, SET_PLANS, Connection
from postseal.delivery.destinations import FAILING
from postseal.delivery.queue import DUE, HEAD
from postseal.delivery.relay import IS_BLOCKING
from postseal.feed import subscriptions
from postseal.feed.pusher import WEBHOOKS_OVERDUE
from postseal.logs import logging_errors
from postseal.metrics import Metrics

EVERY_S = 15.0
DEADLINE_S = 2.0
"""The time limit of a query, including its wait for a connection. A refresh also starts no query after this time."""

# Row limits keep the backlog queries cheap. Beyond a limit, the figure is a lower bound.
MAX_STREAMS = 200_000
MAX_EXPIRED = 10_000
MAX_TENANTS = 20_000
MAX_DESTINATIONS = 200_000
MAX_QUEUED_STREAMS = 2_000
MAX_SUBSCRIPTIONS = 10_000
MAX_DEAD = 10_000
MAX_INTENTS = 10_000

Gauges = dict[str, Any]
"""Query results by column name. The names are the keys of `Metrics.backlog`."""

LIMIT_TIME: LiteralString = "SELECT set_config('statement_timeout', '1s', true)"

# This scans the table, because an index on the cursors would prevent HOT updates. 200,000 streams take about 0.1 s.
READ_GAPS: LiteralString = """
SELECT count(*) AS streams,
       count(*) FILTER (WHERE has_gaps) AS streams_with_gaps,
       coalesce(sum(highest - contiguous - bit_count(above)) FILTER (WHERE has_gaps), 0)::bigint AS missing_sequences
FROM (SELECT contiguous, highest, above, above <> '' AND NOT retired AS has_gaps FROM streams LIMIT %(limit)s) AS s
"""


async def read_gaps(connection: Connection) -> Gauges:
    """Count the streams and their missing sequences."""
    return await _read(connection, READ_GAPS, limit=MAX_STREAMS)


# Unlike clock_timestamp(), now() can bound an index scan. Payloads of deliveries have no row in `identities`.
READ_EXPIRY: LiteralString = """
WITH of_tenants AS MATERIALIZED (
    SELECT t.tenant, EXISTS (SELECT FROM holds h WHERE h.tenant = t.tenant) AS on_hold, first.expires_at, i.accepted_at
    FROM (SELECT tenant FROM tenants ORDER BY tenant LIMIT %(tenants)s) AS t
    LEFT JOIN LATERAL (
        SELECT p.expires_at FROM payloads p WHERE p.tenant = t.tenant AND p.expires_at <= now()
        ORDER BY p.expires_at LIMIT 1
    ) AS first ON true
    LEFT JOIN LATERAL (
        SELECT p.stream, p.sequence FROM payloads p WHERE p.tenant = t.tenant AND p.expires_at > now()
        ORDER BY p.expires_at LIMIT 1
    ) AS next ON true
    LEFT JOIN identities i ON i.tenant = t.tenant AND i.stream = next.stream AND i.sequence = next.sequence
), counted AS (
    SELECT FROM of_tenants o
    CROSS JOIN LATERAL (
        SELECT FROM payloads p WHERE p.tenant = o.tenant AND p.expires_at <= now() ORDER BY p.expires_at LIMIT %(limit)s
    ) AS p
    WHERE NOT o.on_hold AND o.expires_at IS NOT NULL
    LIMIT %(limit)s
)
SELECT coalesce(max(extract(epoch FROM now() - accepted_at)), 0)::float8 AS oldest_payload_age_s,
       count(*) FILTER (WHERE on_hold) AS tenants_on_hold,
       (SELECT count(*) FROM counted) AS expired_payloads,
       coalesce(extract(epoch FROM now() - min(expires_at) FILTER (WHERE NOT on_hold)), 0)::float8 AS expired_age_s
FROM of_tenants
"""


async def read_expiry(connection: Connection) -> Gauges:
    """Measure how far the retention sweep is behind."""
    return await _read(connection, READ_EXPIRY, is_indexed=True, limit=MAX_EXPIRED, tenants=MAX_TENANTS)


READ_LAG: LiteralString = """
SELECT coalesce(max(lag), 0) AS subscription_lag,
       coalesce(extract(epoch FROM clock_timestamp() - min(behind_since)), 0)::float8 AS subscription_lag_s,
       (
           SELECT count(*) FROM webhooks w  -- With joins, stale statistics can make the plan quadratic.
           WHERE w.failing_since IS NOT NULL AND (
               SELECT min(c.position) FROM subscription_cursors c
               WHERE (c.tenant, c.project, c.subscription) = (w.tenant, w.project, w.subscription)
           ) < (SELECT f.head FROM feeds f WHERE (f.tenant, f.project) = (w.tenant, w.project))
       ) AS failing_webhooks
FROM ({subscriptions} LIMIT %(limit)s) AS described
""".replace("{subscriptions}", subscriptions.DESCRIBE)


async def read_lag(connection: Connection) -> Gauges:
    """Measure how far the subscriptions are behind."""
    return await _read(connection, READ_LAG, is_indexed=True, limit=MAX_SUBSCRIPTIONS)


# A move that ends between the switch and the activation shows only in the target, as `arriving`.
READ_PAUSE: LiteralString = """
SELECT coalesce(extract(epoch FROM clock_timestamp() - min(since)), 0)::float8 AS tenant_pause_s
FROM (SELECT since FROM fences WHERE state IN ('leaving', 'arriving', 'deleting') LIMIT %(limit)s) AS paused
"""


async def read_pause(connection: Connection) -> Gauges:
    """Measure how long a move or a deletion has paused a tenant."""
    return await _read(connection, READ_PAUSE, limit=MAX_TENANTS)


# Each destination has counters, so no delivery is read.
READ_PENDING: LiteralString = """
SELECT coalesce(sum(d.highest - h.settled), 0)::bigint AS pending,
       coalesce(sum(d.highest - h.settled) FILTER (WHERE d.disabled_at IS NOT NULL), 0)::bigint AS paused,
       count(*) FILTER (WHERE {failing}) AS failing_destinations
FROM (SELECT tenant, stream, highest, disabled_at FROM destinations LIMIT %(limit)s) AS d
JOIN destination_health h USING (tenant, stream)
""".replace("{failing}", FAILING)


async def read_pending(connection: Connection) -> Gauges:
    """Count the pending deliveries and the failing destinations."""
    return await _read(connection, READ_PENDING, limit=MAX_DESTINATIONS)


# An abandoned intent has no age, because it would hide every later stall. Abandoned intents can also fill the
# sample, so new and blocked intents are sampled again through their partial indexes.
READ_INTENTS: LiteralString = """
SELECT count(*) AS intents, coalesce(extract(epoch FROM clock_timestamp() - least(
    min(created_at),
    (SELECT min(created_at) FROM (SELECT created_at FROM intents WHERE code IS NULL LIMIT %(limit)s) AS fresh),
    (SELECT min(created_at) FROM (SELECT created_at FROM intents WHERE {is_blocking} LIMIT %(limit)s) AS blocked)
)), 0)::float8 AS intent_age_s
FROM (
    (SELECT CASE WHEN isfinite(due_at) OR {is_blocking} THEN created_at END AS created_at FROM intents LIMIT %(limit)s)
    UNION ALL
    SELECT (SELECT created_at FROM broadcasts WHERE (tenant, number) = (q.tenant, q.number) AND request IS NOT NULL)
    FROM (SELECT tenant, number FROM broadcast_queue LIMIT %(limit)s) AS q
) AS counted
""".replace("{is_blocking}", IS_BLOCKING)


async def read_intents(connection: Connection) -> Gauges:
    """Count the unsigned intents and broadcast commands, and measure the age of the oldest."""
    return await _read(connection, READ_INTENTS, limit=MAX_INTENTS)


# Time during which a receiver asked for a pause does not count.
# A failing destination gets only rare probes, so its wait starts at the last one.
# The head of a slow ordered destination is nearly always in flight, so the delivery behind the head counts too.
# A failing destination is exempt from that rule, because a retry would show the whole backoff as a wait.
# The last quarter of the sample takes one destination per tenant, so that one tenant cannot hide all the others.
READ_OVERDUE: LiteralString = """
WITH RECURSIVE streams AS (
    (SELECT tenant, stream, 1 AS number FROM queue WHERE mode = 'push' ORDER BY tenant, stream LIMIT 1)
    UNION ALL
    SELECT n.tenant, n.stream, s.number + 1
    FROM streams s
    CROSS JOIN LATERAL (
        SELECT q.tenant, q.stream FROM queue q
        WHERE q.mode = 'push' AND (q.tenant, q.stream)
            > (s.tenant, CASE WHEN s.number < %(limit)s * 3 / 4 THEN s.stream ELSE 9223372036854775807 END)
        ORDER BY q.tenant, q.stream LIMIT 1
    ) AS n
)
SELECT coalesce(greatest(extract(epoch FROM clock_timestamp() - min(greatest(
           first.due_at, h.paused_until, CASE WHEN h.failing_since IS NOT NULL THEN h.last_failure_at END
       ))), 0), 0)::float8 AS overdue_s
FROM (SELECT * FROM streams LIMIT %(limit)s) AS s
CROSS JOIN LATERAL (
    SELECT * FROM destinations d
    WHERE d.tenant = s.tenant AND d.stream BETWEEN s.stream AND s.stream AND d.disabled_at IS NULL
    ORDER BY d.stream LIMIT 1
) AS d
JOIN destination_health h ON h.tenant = ANY (ARRAY[s.tenant]) AND h.stream = s.stream
CROSS JOIN LATERAL (
    {due_pushes}
    UNION ALL
    SELECT behind.stage, behind.due_at
    FROM ({head}) AS head
    CROSS JOIN LATERAL (
        SELECT q.stage, q.due_at FROM queue q
        WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.sequence > head.sequence ORDER BY q.sequence LIMIT 1
    ) AS behind
    WHERE head.stage = 'leased' AND h.failing_since IS NULL
) AS first
""".replace("{due_pushes}", DUE["push"]).replace("{head}", HEAD)


async def read_overdue(connection: Connection) -> Gauges:
    """Measure the longest time that a due push or webhook has waited."""
    pushes = await _read(connection, READ_OVERDUE, is_indexed=True, limit=MAX_QUEUED_STREAMS)
    statement = WEBHOOKS_OVERDUE.format(scope="LIMIT %(limit)s")
    webhooks = await _read(connection, statement, is_indexed=True, limit=MAX_SUBSCRIPTIONS)
    return {"overdue_s": max(pushes["overdue_s"], webhooks["overdue_s"])}


READ_DEAD: LiteralString = """
SELECT count(*) AS dead_letters FROM (
    SELECT FROM settlements WHERE state = 'dead' ORDER BY tenant, project, settled_at LIMIT %(limit)s
) AS counted
"""


async def read_dead(connection: Connection) -> Gauges:
    """Count the dead letters."""
    return await _read(connection, READ_DEAD, is_indexed=True, limit=MAX_DEAD)


async def _read(connection: Connection, statement: LiteralString, *, is_indexed: bool = False, **limits: int) -> Gauges:
    await connection.execute(f"{LIMIT_TIME}, {SET_PLANS if is_indexed else PLAN_EACH_TIME}")
    [row] = await (await connection.cursor(row_factory=dict_row).execute(statement, limits)).fetchall()
    return row


class Backlog:
    """Keeps the backlog gauges up to date. Each query has its own transaction, so a failure affects only its gauges."""

    def __init__(self, metrics: Metrics, ingest: Database, delivery: Database) -> None:
        self._metrics = metrics
        self._queries = deque(
            [(ingest, read) for read in (read_gaps, read_expiry, read_lag, read_pause)]
            + [(delivery, read) for read in (read_pending, read_intents, read_overdue, read_dead)]
        )
        self._succeeded_at = {read: 0.0 for _, read in self._queries}
        self._lock = asyncio.Lock()
        self._began_s = -math.inf

    async def refresh(self) -> None:
        """Run the queries, at most once per EVERY_S. If time runs out, the next refresh starts with the rest."""
        async with self._lock:
            if time.monotonic() - self._began_s < EVERY_S:
                return
            self._began_s = time.monotonic()
            for database, read in list(self._queries):
                self._queries.rotate(-1)
                with logging_errors("backlog_not_read", query=read.__name__):
                    async with asyncio.timeout(DEADLINE_S):
                        gauges = await database.transact(read, tenant=None, kind=OPTIONAL)
                    for name, value in gauges.items():
                        self._metrics.backlog[name].set(value)
                    self._succeeded_at[read] = time.time()
                if time.monotonic() - self._began_s >= DEADLINE_S:
                    break
            self._metrics.backlog_read_at.set(min(self._succeeded_at.values()))
