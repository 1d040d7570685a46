"""Notices that the database went back, and skips the sequences that it may have given out before.

The database goes back when an asynchronous standby takes over, or when a backup, a copy of the files or a snapshot of
the disk is restored. Receivers remember the sequences that were given out since, and refuse other deliveries under
them.

The newest row of `timelines` names the server on which the service last worked. Each transaction that gives out
sequences compares it with its own server, so this also works after all processes were restarted. Older files under the
same server are noticed by a process that remembers a later position of the write-ahead log.
"""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import asynccontextmanager
from datetime import datetime
from typing import Any, Final, LiteralString

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.clock import START, Walk, follow_clock
from postseal.database.migrate import find_durability_problem
from postseal.database.pool import Database
from postseal.database.transaction import Connection
from postseal.errors import Unavailable
from postseal.logs import where

CHECK_EVERY_S: Final = 2.0

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")

_positions: dict[datetime, int] = {}
"""The last position of the write-ahead log that this process saw, by the beginning of the timeline."""

# The server is the cluster, the database, this installation's tables, and PostgreSQL's own timeline, which a promotion
# and a recovery to a point in time change. A crash loses nothing before the flushed position.
_SERVER: LiteralString = """
SELECT concat_ws('/', c.system_identifier, d.oid, 'destinations'::regclass::oid,
                 left(pg_walfile_name(pg_current_wal_flush_lsn()), 8)) AS server,
       (pg_current_wal_flush_lsn() - '0/0')::bigint AS position
FROM pg_control_system() c, pg_database d WHERE d.datname = current_database()
"""
READ_TIMELINE: LiteralString = """
SELECT t.timeline, t.began_at, s.position, t.server = s.server
FROM ({server}) AS s LEFT JOIN (SELECT * FROM timelines ORDER BY timeline DESC LIMIT 1) AS t ON true
""".replace("{server}", _SERVER)
# Of several processes that notice it at the same time, one begins the timeline.
BEGIN_TIMELINE: LiteralString = """
INSERT INTO timelines (timeline, server)
SELECT coalesce(%(after)s, (SELECT max(timeline) FROM timelines), 1) + 1, s.server FROM ({server}) AS s
ON CONFLICT DO NOTHING
""".replace("{server}", _SERVER)


def seen_positions() -> dict[datetime, int]:
    """What this process saw so far; to be taken before READ_TIMELINE is sent, since another answer may overtake it."""
    return _positions.copy()


async def check_timeline(connection: Connection, read: tuple[Any, ...] | None, seen: dict[datetime, int]) -> int:
    """The current timeline by the answer to READ_TIMELINE; a new one if the database went back."""
    assert read is not None  # noqa: S101 - there is always a server
    timeline, began_at, position, is_same_server = read
    if is_same_server and position >= seen.get(began_at, 0):
        _positions[began_at] = max(position, _positions.get(began_at, 0))
        return timeline
    await begin_timeline(connection, after=timeline or 0)
    if timeline:
        _log.warning("database_went_back", action="destinations skip the sequences that receivers may know")
    return (timeline or 0) + 1


async def begin_timeline(connection: Connection, *, after: int | None = None) -> None:
    """Note that the database was restored: each destination skips ahead before it gives out its next sequence.

    `after` is the timeline that has ended, by default the newest one.
    """
    await connection.execute(BEGIN_TIMELINE, {"after": after})


async def notice_return(connection: Connection) -> None:
    """Begin a new timeline if the database went back."""
    seen = seen_positions()
    await check_timeline(connection, await (await connection.execute(READ_TIMELINE)).fetchone(), seen)


async def last_return(connection: Connection) -> datetime | None:
    """When it was last noticed that the database went back; None if it never was."""
    row = await (await connection.execute("SELECT max(began_at) FROM timelines WHERE timeline > 1")).fetchone()
    return row[0] if row else None


@asynccontextmanager
async def watched_database(database: Database, *, lease_s: float) -> AsyncGenerator[None]:
    """Notice every CHECK_EVERY_S until the block ends whether the database or its clock went back.

    A durability problem is logged when it begins.
    """
    walk = START
    problem: str | None = None

    async def check(connection: Connection) -> Walk:
        nonlocal problem
        # This comes first: without the standby, the rest of the transaction does not finish.
        before, problem = problem, await find_durability_problem(connection)
        if problem not in (None, before):
            _log.error("durability_problem", why=problem)
        await notice_return(connection)
        return await follow_clock(connection, walk, lease_s=lease_s)

    async def run() -> None:
        nonlocal walk
        while True:
            try:
                walk = await database.transact(check, tenant=None)
            except Unavailable:
                pass  # `database_failed` is logged
            except Exception as fault:  # noqa: BLE001 - the watch outlives whatever the database is going through
                _log.warning("database_not_checked", error=type(fault).__name__, at=where(fault))
            else:
                if walk != START:
                    continue
            await asyncio.sleep(CHECK_EVERY_S)

    task = asyncio.create_task(run())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


# Milliseconds since 1970 are more than any destination was ever sent, so the age of a backup does not matter. Skipped
# sequences count as settled, so that as many deliveries are pending as before.
SKIP_LOST: LiteralString = """
WITH behind AS MATERIALIZED (
    SELECT tenant, stream, project, destination, highest,
           greatest(highest + 1000000, floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint) AS through
    FROM destinations WHERE tenant = %(tenant)s AND stream = ANY (%(streams)s)
), settled AS (
    UPDATE destination_health h SET settled = h.settled + b.through - b.highest
    FROM behind b WHERE (h.tenant, h.stream) = (b.tenant, b.stream)
), audited AS (
    INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
    SELECT tenant, project, 'controlplane', 'destination.skip', 'done',
           jsonb_build_object('destination', destination, 'reason', 'the database went back', 'from', highest,
                              'to', through), gen_random_uuid()
    FROM behind
)
UPDATE destinations d SET highest = b.through, timeline = %(timeline)s
FROM behind b WHERE (d.tenant, d.stream) = (b.tenant, b.stream)
RETURNING d.stream, d.highest
"""


async def skip_lost(connection: Connection, tenant: str, streams: Sequence[int], timeline: int) -> dict[int, int]:
    """Let destinations, locked by the caller, skip ahead into `timeline`; returns their highest sequences by stream."""
    parameters = {"tenant": tenant, "streams": list(streams), "timeline": timeline}
    return dict(await (await connection.execute(SKIP_LOST, parameters)).fetchall())
