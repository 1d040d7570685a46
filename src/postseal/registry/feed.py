"""The feed of a project: the events of all its devices, at positions 1, 2, 3, ... (protocol section 10).

The transaction that advances a stream also appends the new sequences to the feed, under the lock on the project's row
in `feeds`. Positions therefore commit in order and without gaps. The feed stores only ranges of sequences.
`feed/events.py` expands them from `identities` and `payloads`.
"""

from collections.abc import Sequence
from datetime import timedelta
from typing import LiteralString, NamedTuple

from msgspec import Struct

from postseal.database import arrays
from postseal.database.exchange import Call, Statement
from postseal.database.pool import Connection
from postseal.database.transaction import SET_PLANS

MIN_AGE = timedelta(days=7)
"""Ranges are kept at least this long. A closed range has no payloads, so it would otherwise be trimmed at once."""
FEEDS_PER_TRIM = 500


class FeedKey(NamedTuple):
    """A feed's primary key. `_asdict()` gives the parameters of a statement."""

    tenant: str
    project: str


class FeedRange(Struct, frozen=True, gc=False):
    """Consecutive sequences of a stream. Each event takes a position, and a closed range takes one in total."""

    feed: FeedKey
    stream: int
    first: int
    last: int
    is_closed: bool = False


# Feeds are locked in key order and after all other rows, so appends cannot deadlock.
APPEND: LiteralString = """
WITH advanced AS (
    INSERT INTO feeds (tenant, project, head)
    SELECT * FROM unnest(%(f_tenants)s::text[], %(f_projects)s::text[], %(f_sizes)s::bigint[])
         AS f (tenant, project, size)
    ORDER BY tenant, project
    ON CONFLICT (tenant, project) DO UPDATE SET head = feeds.head + excluded.head
    RETURNING tenant, project, head
), appended AS (
    INSERT INTO feed_ranges (tenant, project, last_position, stream, first_sequence, last_sequence, closed)
    SELECT tenant, project, head - below_head, stream, first, last, closed
    FROM unnest(%(tenants)s::text[], %(projects)s::text[], %(below_head)s::bigint[], %(streams)s::bigint[],
                %(firsts)s::bigint[], %(lasts)s::bigint[], %(closed)s::bool[])
         AS n (tenant, project, below_head, stream, first, last, closed)
    JOIN advanced USING (tenant, project)
)
SELECT tenant, project, head FROM advanced
"""
_APPEND = Statement(APPEND)


def append_call(ranges: Sequence[FeedRange]) -> Call:
    """Build the statement that appends ranges of locked streams, in order. It returns each feed's key and new head."""
    sizes: dict[FeedKey, int] = {}
    below_head: list[int] = []
    for each in reversed(ranges):
        below_head.append(sizes.get(each.feed, 0))
        sizes[each.feed] = below_head[-1] + (1 if each.is_closed else each.last - each.first + 1)
    return _APPEND(
        f_tenants=arrays.texts([feed.tenant for feed in sizes]),
        f_projects=arrays.texts([feed.project for feed in sizes]),
        f_sizes=arrays.int8s(list(sizes.values())),
        below_head=arrays.int8s(below_head[::-1]),
        tenants=arrays.texts([each.feed.tenant for each in ranges]),
        projects=arrays.texts([each.feed.project for each in ranges]),
        streams=arrays.int8s([each.stream for each in ranges]),
        firsts=arrays.int8s([each.first for each in ranges]),
        lasts=arrays.int8s([each.last for each in ranges]),
        closed=arrays.bools([each.is_closed for each in ranges]),
    )


async def append(connection: Connection, ranges: Sequence[FeedRange]) -> None:
    """Append ranges as the last statement of a transaction. Ingest into their projects waits for its commit."""
    if ranges:
        await connection.execute(APPEND, append_call(ranges).parameters)


READ_HEADS: LiteralString = """
SELECT tenant, project, head
FROM unnest(%s::text[], %s::text[]) AS wanted (tenant, project) JOIN feeds USING (tenant, project)
"""


async def read_heads(connection: Connection, feeds: Sequence[FeedKey]) -> dict[FeedKey, int]:
    """Return the last position of each feed. An empty feed may be missing."""
    cursor = await connection.execute(READ_HEADS, ([key.tenant for key in feeds], [key.project for key in feeds]))
    return {FeedKey(tenant, project): head async for tenant, project, head in cursor}


# Only the start of a feed is removed, up to the first range that is young, unacknowledged or still has a payload.
# `first_kept` stops at that range, so a feed with nothing to remove costs a few index probes.
TRIM: LiteralString = """
WITH walked AS MATERIALIZED (
    SELECT f.tenant, f.project, least(f.head, (
               SELECT min(position) FROM subscription_cursors c WHERE c.tenant = f.tenant AND c.project = f.project
           )) AS acknowledged
    FROM feeds f WHERE (f.tenant, f.project) > (%(tenant)s, %(project)s)
      AND (SELECT true FROM fences WHERE fences.tenant = f.tenant) IS NULL
    ORDER BY f.tenant, f.project LIMIT %(feeds)s
), removable AS MATERIALIZED (
    SELECT w.tenant, w.project, coalesce(first_kept.last_position - 1, w.acknowledged) AS through
    FROM walked w
    LEFT JOIN LATERAL (
        SELECT r.last_position
        FROM (
            SELECT *, row_number() OVER (ORDER BY last_position) AS number FROM feed_ranges
            WHERE tenant = w.tenant AND project = w.project AND last_position > 0 ORDER BY last_position
        ) AS r
        WHERE r.number > %(most)s OR r.last_position > w.acknowledged OR now() - r.appended_at < %(min_age)s OR (
            SELECT true FROM payloads p
            WHERE p.tenant = r.tenant AND p.stream = r.stream
              AND p.sequence BETWEEN r.first_sequence AND r.last_sequence
            LIMIT 1
        )
        ORDER BY r.last_position LIMIT 1
    ) AS first_kept ON true
), removed AS (
    DELETE FROM old_feed_ranges WHERE row_id = ANY (ARRAY(
        SELECT r.ctid FROM removable m
        CROSS JOIN LATERAL (
            SELECT ctid FROM feed_ranges WHERE tenant = m.tenant AND project = m.project AND last_position <= m.through
            ORDER BY last_position
        ) AS r
        LIMIT %(most)s
    ))
    RETURNING 1
)
SELECT (SELECT count(*) FROM removed), count(*), max(ARRAY[tenant, project]) FROM walked
"""


async def trim(connection: Connection, after: FeedKey | None, *, most: int) -> tuple[int, FeedKey | None]:
    """Remove up to `most` old ranges from the feeds that follow `after`, as the sweep role.

    Returns their number and the `after` of the next call. None starts with the first feed.
    """
    await connection.execute(f"SELECT {SET_PLANS}")
    parameters = (after or FeedKey("", ""))._asdict() | {"feeds": FEEDS_PER_TRIM, "most": most, "min_age": MIN_AGE}
    [(removed, walked, last)] = await (await connection.execute(TRIM, parameters)).fetchall()
    if removed == most:
        return removed, after
    return removed, FeedKey(*last) if walked == FEEDS_PER_TRIM else None
