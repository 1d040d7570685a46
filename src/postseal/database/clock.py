"""The database's clock, by which deliveries are due: compared with this machine's, and followed when it is set back."""

import time
from dataclasses import dataclass
from functools import lru_cache
from typing import Final, LiteralString
from uuid import UUID

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.transaction import SET_PLANS, Connection
from postseal.rules.delivery import Backoff

TOLERATED_S: Final = 10.0
"""Differences up to this are normal."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")

READ: LiteralString = """
SELECT extract(epoch FROM clock_timestamp())::float8, extract(epoch FROM clock_timestamp() - seen_at)::float8
FROM timelines ORDER BY timeline DESC LIMIT 1
"""
NOTE: LiteralString = """
UPDATE timelines SET seen_at = clock_timestamp() WHERE timeline = (
    SELECT timeline FROM timelines
    WHERE timeline = (SELECT max(timeline) FROM timelines)
      AND abs(extract(epoch FROM clock_timestamp() - seen_at)) > %(tolerated_s)s
    FOR UPDATE SKIP LOCKED
)
"""
# A receiver that still wants fewer requests says so again. Rows that others have locked are counted.
END_PAUSES: LiteralString = """
WITH paused AS MATERIALIZED (
    SELECT tenant, stream FROM destination_health WHERE paused_until > clock_timestamp()
), mine AS MATERIALIZED (
    SELECT h.ctid AS place FROM paused p JOIN destination_health h USING (tenant, stream)
    WHERE h.paused_until > clock_timestamp()
    FOR NO KEY UPDATE OF h SKIP LOCKED
), ended AS (
    UPDATE destination_health h SET paused_until = NULL FROM mine m WHERE h.ctid = m.place
)
SELECT (SELECT count(*) FROM paused) - (SELECT count(*) FROM mine)
"""
# `longest` is how long a row can have to wait. One that waits longer has its time from before the clock was set back.
# This is true whenever it is asked, so several processes may do the same work, and each may stop anywhere.
_MOVE: LiteralString = """
WITH looked_at AS MATERIALIZED (
    SELECT {key}, due_at, {longest} AS longest
    FROM {table} WHERE ({key}) > ({after}) ORDER BY {key} LIMIT 1000
), late AS MATERIALIZED (
    SELECT * FROM looked_at WHERE due_at > clock_timestamp() + longest AND due_at < 'infinity'
), mine AS MATERIALIZED (
    SELECT t.ctid AS place, l.longest
    FROM late l JOIN {table} t USING ({key})
    WHERE t.due_at > clock_timestamp() + l.longest
    FOR NO KEY UPDATE OF t SKIP LOCKED
), moved AS (
    UPDATE {table} t SET due_at = clock_timestamp() + m.longest * {part} FROM mine m WHERE t.ctid = m.place
)
SELECT {key}, (SELECT count(*) FROM late) - (SELECT count(*) FROM mine)
FROM looked_at ORDER BY {key_from_the_end} LIMIT 1
"""
MOVE_DELIVERIES: LiteralString = (
    _MOVE.replace("{table}", "queue")
    .replace("{key}", "tenant, stream, sequence")
    .replace("{key_from_the_end}", "tenant DESC, stream DESC, sequence DESC")
    .replace("{after}", "%(tenant)s, %(stream)s, %(sequence)s")
    .replace(
        "{longest}",
        """CASE stage
        WHEN 'fresh' THEN interval '0'
        WHEN 'leased' THEN make_interval(secs => %(lease_s)s)
        ELSE make_interval(secs => least(
            %(cap_s)s, %(base_s)s * %(factor)s ^ least(greatest(attempt - schedule_attempt - 1, 0), 20)
        ))
    END""",
    )
    .replace("{part}", "CASE t.stage WHEN 'leased' THEN 1 ELSE random() END")
)
MOVE_INTENTS: LiteralString = (
    _MOVE.replace("{table}", "intents")
    .replace("{key}", "tenant, delivery")
    .replace("{key_from_the_end}", "tenant DESC, delivery DESC")
    .replace("{after}", "%(tenant)s, %(delivery)s")
    .replace("{longest}", "CASE tries WHEN 0 THEN interval '0' ELSE interval '5 minutes' END")
    .replace("{part}", "random()")
)


@dataclass(frozen=True, slots=True)
class Walk:
    """How far the times of deliveries and intents were moved: the last row of each that was looked at."""

    delivery: tuple[str, int, int] = ("", 0, 0)
    intent: tuple[str, UUID] = ("", UUID(int=0))
    locked: int = 0
    """Rows that others had locked, for which another walk is needed."""


START: Final = Walk()


async def follow_clock(connection: Connection, walk: Walk = START, *, lease_s: float) -> Walk:
    """Warn if the database's clock differs from this machine's. If it was set back, move the times of deliveries too.

    Otherwise retries, new deliveries and leases of lost workers would wait for as long as it was set back. One call
    looks at 1,000 deliveries and intents at most; returns where the next one begins, START if no more is to be done.
    """
    before_s = time.time()
    row = await (await connection.execute(READ)).fetchone()
    if row is None:
        return START
    now_s, passed_s = row
    ahead_s = now_s - (before_s + time.time()) / 2
    if abs(ahead_s) > TOLERATED_S:
        _warn(round(ahead_s, -1))
    if passed_s < -TOLERATED_S:
        following = await _move(connection, walk, lease_s)
        if following != walk:
            return following
        [[locked]] = await (await connection.execute(END_PAUSES)).fetchall()
        if walk.locked or locked:
            return START
    if abs(passed_s) > TOLERATED_S:
        noted = await connection.execute(NOTE, {"tolerated_s": TOLERATED_S})
        if passed_s < 0 and noted.rowcount:
            _log.warning("database_clock_set_back", seconds=round(-passed_s))
    return START


async def _move(connection: Connection, walk: Walk, lease_s: float) -> Walk:
    """Move the times of the next rows; returns an equal walk at the end."""
    tenant, stream, sequence = walk.delivery
    retries = Backoff()
    parameters = {"tenant": tenant, "stream": stream, "sequence": sequence, "lease_s": lease_s}
    parameters |= {"base_s": retries.base_s, "factor": retries.factor, "cap_s": retries.cap_s}
    await connection.execute(f"SELECT {SET_PLANS}")
    delivery = await (await connection.execute(MOVE_DELIVERIES, parameters)).fetchone()
    tenant, identifier = walk.intent
    intent = await (await connection.execute(MOVE_INTENTS, {"tenant": tenant, "delivery": identifier})).fetchone()
    return Walk(
        delivery[:3] if delivery else walk.delivery,
        intent[:2] if intent else walk.intent,
        walk.locked + (delivery[3] if delivery else 0) + (intent[2] if intent else 0),
    )


@lru_cache(maxsize=100)
def _warn(ahead_s: float) -> None:
    """Log each difference once in a process."""
    advice = "Synchronise the clocks of the database's machine and of this one."
    _log.warning("clocks_differ", database_ahead_s=ahead_s, advice=advice)
