"""Keeps deliveries correct when the database loses commits or its clock is set back.

A failover to an asynchronous standby or a restore rolls the database back. Receivers remember the lost sequences and
would refuse new deliveries that reuse them, so each destination skips ahead.

The newest row of `timelines` identifies the last known server. Every transaction that assigns sequences compares that
row with its own server, so detection survives restarts. A server that keeps its identity is compared with the later
positions in `database/wal_positions.py` instead.
"""

import asyncio
import errno
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import Any, Final, LiteralString
from uuid import UUID

import psycopg
import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.access import WriteGate
from postseal.database.migrate import find_failover_risk
from postseal.database.pool import OPTIONAL, Database
from postseal.database.transaction import NO_STANDBY, WAITS_FOR_STANDBY, Connection, execute_indexed
from postseal.database.wal_positions import ENDED, Seen, positions
from postseal.errors import Unavailable
from postseal.logs import Throttle, logging_errors
from postseal.rules.delivery import Backoff
from postseal.tasks import in_background, repeating
from postseal.threads import run_in_thread

CHECK_EVERY_S: Final = 2.0
SAVE_EVERY_S: Final = 5.0
CLOCK_TOLERANCE_S: Final = 10.0
DESTINATIONS_PER_CHECK: Final = 500
NOT_SAVED_REMEDIES: Final = {
    **dict.fromkeys((errno.ENOSPC, errno.EDQUOT), "Free some space or inodes in `data_dir`"),
    **dict.fromkeys((errno.EMFILE, errno.ENFILE), "If this persists, raise the limit on open files"),
}

_log: FilteringBoundLogger = structlog.get_logger("postseal.database")
_skew_throttle = Throttle(every_s=3_600)
_save_throttle = Throttle(every_s=86_400)

# A server is identified by its cluster, database, tables and PostgreSQL timeline. Promotion and point-in-time recovery
# change that timeline. The position is the flushed one, so that a crash does not look like a rollback.
_SERVER: LiteralString = """
SELECT concat_ws('/', c.system_identifier, d.oid, 'destinations'::regclass::oid,
                 left(pg_walfile_name(pg_current_wal_flush_lsn()), 8)) AS server,
       (pg_current_wal_flush_lsn() - '0/0')::bigint AS position
FROM pg_control_system() c, pg_database d WHERE d.datname = current_database()
"""
READ_TIMELINE: LiteralString = """
SELECT t.timeline, t.began_at, s.position, t.ticks, t.server = s.server
FROM ({server}) AS s LEFT JOIN (SELECT * FROM timelines ORDER BY timeline DESC LIMIT 1) AS t ON true
""".replace("{server}", _SERVER)
# If several processes detect the rollback at once, only one insert succeeds.
# The new timeline keeps a later `seen_at`, so that `check_clock` notices a new server with an earlier clock.
BEGIN_TIMELINE: LiteralString = """
INSERT INTO timelines (timeline, server, seen_at)
SELECT coalesce(%(after)s, (SELECT max(timeline) FROM timelines), 1) + 1, s.server,
       greatest(clock_timestamp(), (SELECT seen_at FROM timelines ORDER BY timeline DESC LIMIT 1))
FROM ({server}) AS s
ON CONFLICT DO NOTHING
""".replace("{server}", _SERVER)


def _advance_position(read: tuple[Any, ...], seen: Seen) -> bool:
    """Remember the position in a row from READ_TIMELINE. Return False instead if the row shows a rollback."""
    _, began_at, log, ticks, is_same_server = read
    seen_log, seen_ticks = seen.get(began_at, (0, 0))
    if not is_same_server or log < seen_log or ticks < seen_ticks:
        return False
    positions.advance(began_at, (log, ticks))
    return True


async def check_timeline(connection: Connection, read: tuple[Any, ...] | None, seen: Seen) -> int:
    """Return the current timeline, given the row from READ_TIMELINE. Begins a new timeline after a rollback."""
    assert read is not None  # noqa: S101 - there is always a server
    timeline = read[0]
    if _advance_position(read, seen):
        return timeline
    await begin_timeline(connection, after=timeline or 0)
    if timeline:
        _log.warning(
            "database_went_back",
            action="destinations skip the sequences that receivers may know",
            advice="check recent legal holds and revocations, and run `postseal recover`",
        )
    return (timeline or 0) + 1


async def begin_timeline(connection: Connection, *, after: int | None = None) -> None:
    """End timeline `after` (default: the newest). Each destination skips ahead before it assigns another sequence."""
    await connection.execute(BEGIN_TIMELINE, {"after": after})


async def detect_rollback(connection: Connection) -> None:
    """Begin a new timeline if the database was rolled back."""
    seen = positions.copy()
    await check_timeline(connection, await (await connection.execute(READ_TIMELINE)).fetchone(), seen)


# Timeline 1 is the database's first use, and each later one follows a rollback. The numbers give the order, because the
# clock may have been ahead when an earlier timeline began.
LAST_ROLLBACK: LiteralString = "SELECT began_at FROM timelines WHERE timeline > 1 ORDER BY timeline DESC LIMIT 1"


async def last_rollback(connection: Connection) -> datetime | None:
    """Return when this cell last recorded a rollback, or None. A tenant's own losses are in `tenants.went_back_at`."""
    row = await (await connection.execute(LAST_ROLLBACK)).fetchone()
    return row[0] if row else None


# A tenant that was restored in another cell brings the time of that restore with it.
# The time nearest to the present counts, because a time from a clock that was ahead would hide every later restore.
LATEST_LOSS: LiteralString = """
SELECT at FROM (
    SELECT max(went_back_at) FROM tenants WHERE went_back_at <= now() AND tenant NOT IN (SELECT tenant FROM fences)
    UNION ALL SELECT %s::timestamptz
) AS losses (at)
ORDER BY abs(date_part('epoch', at) - date_part('epoch', now())) LIMIT 1
"""


async def has_unrecorded_rollback(connection: Connection) -> bool:
    """Whether the database was rolled back, and no process has begun a new timeline yet. This fails on a standby."""
    seen = positions.copy()
    [read] = await (await connection.execute(READ_TIMELINE)).fetchall()
    return shows_rollback(read, seen)


def shows_rollback(read: tuple[Any, ...], seen: Seen) -> bool:
    """Whether a row from READ_TIMELINE shows an unrecorded rollback."""
    return bool(read[0]) and not _advance_position(read, seen)  # A new database has no timeline yet.


async def find_rollback(connection: Connection) -> datetime | None:
    """Return when the cell or an active tenant last lost commits, or None. Writes nothing.

    For a rollback that no process has recorded yet, the result is the current time.
    """
    [[now, is_standby]] = await (await connection.execute("SELECT now(), pg_is_in_recovery()")).fetchall()
    if not is_standby and await has_unrecorded_rollback(connection):
        return now
    [[latest]] = await (await connection.execute(LATEST_LOSS, [await last_rollback(connection)])).fetchall()
    return latest


# Unix time in milliseconds exceeds any sequence assigned earlier, so the backup's age does not matter. After a recent
# skip, `highest` is close to that time. The clock then varies the step, so that two restores of one backup differ.
SKIP_LOST: LiteralString = """
WITH behind AS MATERIALIZED (
    SELECT tenant, stream, project, destination, highest,
           greatest(highest + 1000000 + mod(now_ms, 1000000), now_ms) AS through
    FROM (SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint) AS clock (now_ms)
    CROSS JOIN (SELECT DISTINCT unnest(%(streams)s::bigint[])) AS w (wanted)
    CROSS JOIN LATERAL (
        SELECT * FROM destinations WHERE tenant = %(tenant)s AND stream BETWEEN w.wanted AND w.wanted
        ORDER BY stream LIMIT 1
    ) AS d
), audited AS (
    INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
    SELECT tenant, project, 'controlplane', 'destination.skip', 'done',
           jsonb_build_object('destination', destination, 'reason', 'the database went back', 'from', highest,
                              'to', through), gen_random_uuid()
    FROM behind
)
UPDATE destinations d SET highest = b.through, timeline = %(timeline)s
FROM behind b WHERE (d.tenant, d.stream) = (b.tenant, b.stream)
RETURNING d.stream, b.through - b.highest
"""


async def skip_lost(connection: Connection, tenant: str, streams: Sequence[int], timeline: int) -> dict[int, int]:
    """Advance destinations that the caller has locked to `timeline`. Returns how far each stream skipped."""
    parameters = {"tenant": tenant, "streams": list(streams), "timeline": timeline}
    return dict(await (await connection.execute(SKIP_LOST, parameters)).fetchall())


COUNT_SKIPPED: LiteralString = """
WITH health AS MATERIALIZED (
    SELECT h.tenant, h.stream, s.number
    FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(numbers)s::bigint[]) AS s (tenant, stream, number)
    JOIN destination_health h ON h.tenant = ANY (ARRAY[s.tenant]) AND h.stream = s.stream
    ORDER BY h.stream FOR NO KEY UPDATE OF h
)
UPDATE destination_health h SET settled = h.settled + f.number
FROM health f WHERE h.tenant = ANY (ARRAY[f.tenant]) AND h.stream = f.stream
"""


async def count_skipped(connection: Connection, tenant: str, skipped: dict[int, int]) -> None:
    """Count the result of `skip_lost` as settled, in the same transaction. This keeps the pending counts unchanged."""
    columns = {"tenants": [tenant] * len(skipped), "streams": [*skipped], "numbers": [*skipped.values()]}
    await connection.execute(COUNT_SKIPPED, columns)


READ_CLOCK: LiteralString = """
SELECT extract(epoch FROM clock_timestamp())::float8, extract(epoch FROM clock_timestamp() - seen_at)::float8
FROM timelines ORDER BY timeline DESC LIMIT 1
"""
RECORD_CLOCK: LiteralString = """
UPDATE timelines SET seen_at = clock_timestamp(), ticks = ticks + 1 WHERE timeline = (
    SELECT timeline FROM timelines
    WHERE timeline = (SELECT max(timeline) FROM timelines)
      AND abs(extract(epoch FROM clock_timestamp() - seen_at)) > %(tolerated_s)s
    FOR UPDATE SKIP LOCKED
)
"""
# Ends all pauses, because an overloaded receiver will ask for a new one. Returns the number of rows skipped as locked.
END_PAUSES: LiteralString = """
WITH paused AS MATERIALIZED (
    SELECT tenant, stream FROM destination_health
    WHERE paused_until > clock_timestamp() AND tenant NOT IN (SELECT tenant FROM fences)
), locked_rows AS MATERIALIZED (
    SELECT h.ctid AS row_id FROM paused p JOIN destination_health h USING (tenant, stream)
    WHERE h.paused_until > clock_timestamp()
    FOR NO KEY UPDATE OF h SKIP LOCKED
), ended AS (
    UPDATE destination_health h SET paused_until = NULL, resumes = resumes + 1
    FROM locked_rows m WHERE h.ctid = m.row_id
)
SELECT (SELECT count(*) FROM paused) - (SELECT count(*) FROM locked_rows)
"""
# `longest` is a row's maximum legitimate wait. A row that is due later was scheduled before the clock was set back.
# This holds at any time, so processes can run the scan concurrently and stop anywhere.
_MOVE: LiteralString = """
WITH scanned AS MATERIALIZED (
    SELECT {key}, due_at, {longest} AS longest
    FROM {table} WHERE ({key}) > ({after}) ORDER BY {key} LIMIT 1000
), late AS MATERIALIZED (
    SELECT * FROM scanned WHERE due_at > clock_timestamp() + longest AND due_at < 'infinity'
      AND (SELECT true FROM fences WHERE fences.tenant = scanned.tenant) IS NULL
), locked_rows AS MATERIALIZED (
    SELECT t.ctid AS row_id, l.longest
    FROM late l JOIN {table} t USING ({key})
    WHERE t.due_at > clock_timestamp() + l.longest
    FOR NO KEY UPDATE OF t SKIP LOCKED
), moved AS (
    UPDATE {table} t SET due_at = clock_timestamp() + m.longest * {part} FROM locked_rows m WHERE t.ctid = m.row_id
)
SELECT {key}, (SELECT count(*) FROM late) - (SELECT count(*) FROM locked_rows)
FROM scanned ORDER BY ({key}) DESC LIMIT 1
"""
MOVE_DELIVERIES: LiteralString = (
    _MOVE.replace("{table}", "queue")
    .replace("{key}", "tenant, stream, sequence")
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
    .replace("{after}", "%(tenant)s, %(delivery)s")
    .replace("{longest}", "CASE WHEN code IS NULL THEN interval '0' ELSE interval '5 minutes' END")
    .replace("{part}", "random()")
)


@dataclass(frozen=True, slots=True)
class ClockScan:
    """The position of a rescheduling scan: the last delivery and intent that it examined."""

    delivery: tuple[str, int, int] = ("", 0, 0)
    intent: tuple[str, UUID] = ("", UUID(int=0))
    locked: int = 0
    """Rows skipped because they were locked. They require another scan."""


START: Final = ClockScan()


async def check_clock(connection: Connection, scan: ClockScan = START, *, lease_s: float) -> ClockScan:
    """Warn about clock skew, and reschedule deliveries and intents if the database's clock was set back.

    Each call examines up to 1,000 rows per table. Returns the position for the next call, or START when done.
    """
    before_s = time.time()
    row = await (await connection.execute(READ_CLOCK)).fetchone()
    if row is None:
        return START
    now_s, passed_s = row
    ahead_s = now_s - (before_s + time.time()) / 2
    if abs(ahead_s) > CLOCK_TOLERANCE_S and _skew_throttle.admit(ahead_s=round(ahead_s, -1)):
        advice = "Synchronise the clocks of the database's machine and of this one."
        _log.warning("clocks_differ", database_ahead_s=round(ahead_s, -1), advice=advice)
    if passed_s < -CLOCK_TOLERANCE_S:
        following = await _reschedule(connection, scan, lease_s)
        if following != scan:
            return following
        [[locked]] = await (await connection.execute(END_PAUSES)).fetchall()
        if scan.locked or locked:
            return START
    if abs(passed_s) > CLOCK_TOLERANCE_S:
        recorded = await connection.execute(RECORD_CLOCK, {"tolerated_s": CLOCK_TOLERANCE_S})
        if passed_s < 0 and recorded.rowcount:
            _log.warning("database_clock_set_back", seconds=round(-passed_s))
    return START


async def _reschedule(connection: Connection, scan: ClockScan, lease_s: float) -> ClockScan:
    """Reschedule the next rows. Returns an unchanged position at the end of both tables."""
    tenant, stream, sequence = scan.delivery
    retries = Backoff()
    parameters = {"tenant": tenant, "stream": stream, "sequence": sequence, "lease_s": lease_s}
    parameters |= {"base_s": retries.base_s, "factor": retries.factor, "cap_s": retries.cap_s}
    delivery = await (await execute_indexed(connection, MOVE_DELIVERIES, parameters)).fetchone()
    tenant, identifier = scan.intent
    intent = await (await connection.execute(MOVE_INTENTS, {"tenant": tenant, "delivery": identifier})).fetchone()
    return ClockScan(
        delivery[:3] if delivery else scan.delivery,
        intent[:2] if intent else scan.intent,
        scan.locked + (delivery[3] if delivery else 0) + (intent[2] if intent else 0),
    )


_TOO_LATE: LiteralString = """
    SELECT q.due_at FROM queue q
    WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.stage = s.stage AND q.mode = '{0}' AND d.mode = '{0}'
      AND q.due_at > now() + s.longest AND q.due_at < 'infinity'
    ORDER BY q.due_at LIMIT 1
"""
# No setting or receiver can make a row wait longer than `longest`, which includes a margin of one minute. A row that
# waits longer proves that the clock was ahead. Only such rows are in the scanned index range, so backlogs cost nothing.
INFER_CLOCK: LiteralString = """
WITH page AS MATERIALIZED (
    SELECT tenant, stream, mode FROM destinations
    WHERE (tenant, stream) > (%(tenant)s, %(stream)s) ORDER BY tenant, stream LIMIT %(limit)s
), active AS MATERIALIZED (
    SELECT * FROM page WHERE (SELECT true FROM fences WHERE fences.tenant = page.tenant) IS NULL
), reached (at) AS (
    SELECT q.due_at - s.longest
    FROM active d
    CROSS JOIN unnest(ARRAY['fresh', 'retry', 'leased'], ARRAY[interval '65 s', '61 min', '61 min'])
         AS s (stage, longest)
    CROSS JOIN LATERAL ({too_late}) AS q
    UNION ALL
    SELECT (
        SELECT h.paused_until - interval '61 min' FROM destination_health h
        WHERE h.tenant = d.tenant AND h.stream BETWEEN d.stream AND d.stream ORDER BY h.stream LIMIT 1
    ) FROM active d
    UNION ALL
    SELECT (
        SELECT i.due_at - interval '6 min' FROM intents i
        WHERE i.tenant = t.tenant AND i.code IS NOT NULL AND i.due_at > now() + '6 min' AND i.due_at < 'infinity'
        ORDER BY i.due_at LIMIT 1
    ) FROM (SELECT DISTINCT tenant FROM active) AS t
), recorded AS (
    UPDATE timelines SET seen_at = r.at FROM (SELECT max(at) AS at FROM reached) AS r
    WHERE timeline = (SELECT max(timeline) FROM timelines) AND r.at > greatest(seen_at, clock_timestamp())
)
SELECT tenant, stream FROM page ORDER BY tenant, stream OFFSET %(limit)s - 1
""".replace("{too_late}", f"({_TOO_LATE.format('push')}) UNION ALL ({_TOO_LATE.format('pull')})")


async def infer_clock(connection: Connection, after: tuple[str, int]) -> tuple[str, int]:
    """Record that the clock was ahead if a due time proves it. `check_clock` then reschedules the deliveries.

    Examines the destinations that follow the tenant and stream `after`. Returns the position for the next call.
    """
    parameters = {"tenant": after[0], "stream": after[1], "limit": DESTINATIONS_PER_CHECK}
    return await (await execute_indexed(connection, INFER_CLOCK, parameters)).fetchone() or ("", 0)


# The timelines from before a promotion: their `server` differs only in PostgreSQL's timeline, the last 8 characters.
# A copy from `postseal restore` has the same history, but must not end the timeline of its original.
ENDED_TIMELINES: LiteralString = """
SELECT began_at FROM (
    SELECT began_at, server, first_value(server) OVER (ORDER BY timeline DESC) AS newest
    FROM timelines ORDER BY timeline DESC LIMIT 10
) AS recent
WHERE server <> newest AND left(server, -8) = left(newest, -8)
"""


@asynccontextmanager
async def watched_database(
    database: Database, gate: WriteGate, *, lease_s: float, on_risk: Callable[[str | None], None] = lambda _: None
) -> AsyncGenerator[None]:
    """Monitor the database for rollbacks, clock changes and durability problems until the block exits.

    `on_risk` receives each result of `find_failover_risk`.
    """
    scan = START

    async def check(connection: Connection) -> ClockScan:
        # These checks come first, because a missing synchronous standby keeps the transaction from finishing.
        await gate.check(connection)
        [[is_waiting]] = await (await connection.execute(WAITS_FOR_STANDBY)).fetchall()
        if is_waiting and not gate.is_standby_missing:
            _log.error("durability_problem", why=NO_STANDBY)
        gate.is_standby_missing = is_waiting
        async for (began_at,) in await connection.execute(ENDED_TIMELINES):
            positions.advance(began_at, ENDED)  # An old primary never learns that its timeline has ended.
        await detect_rollback(connection)
        return await check_clock(connection, scan, lease_s=lease_s)

    async def run() -> None:
        nonlocal scan
        after = ("", 0)
        while True:
            with suppress(Unavailable, psycopg.Error):  # The pool logs both. The query may lack a privilege.
                on_risk(await database.transact(find_failover_risk, tenant=None, kind=OPTIONAL))
            with logging_errors("database_not_checked"), suppress(Unavailable):  # The pool logs an outage.
                if (scan := await database.transact(check, tenant=None)) != START:
                    continue
                infer = partial(infer_clock, after=after)
                after = await database.transact(infer, tenant=None, kind=f"{OPTIONAL} clock")
            await asyncio.sleep(CHECK_EVERY_S)

    async def save() -> None:
        try:
            await run_in_thread(positions.save)
        except OSError as error:
            if _save_throttle.admit(why=error.strerror):
                remedy = NOT_SAVED_REMEDIES.get(error.errno or 0, "Make `data_dir` a writable directory")
                advice = f"{remedy}, or postseal can miss a restore while it is stopped."
                _log.warning("wal_positions_not_saved", why=error.strerror, advice=advice)

    async with repeating("positions", save, every_s=SAVE_EVERY_S, on_exit_s=1.0), in_background(run()):
        yield
