"""After a crash or a restore, report leases, dead letters and gaps, and release expired leases.

Recovery never resets an attempt count, cursor or replay floor, and never redrives a dead letter.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from typing import LiteralString

from psycopg.rows import TupleRow

from postseal.database.pool import Database, connect
from postseal.database.transaction import Connection
from postseal.delivery.failover import begin_timeline, detect_rollback, find_rollback
from postseal.errors import TenantFenced
from postseal.recovery.verify import open_snapshot
from postseal.registry.operation import record_event
from postseal.registry.streams import COLUMNS, Stream, stream_of

MAX_LISTED = 1_000
MAX_RELEASED = 1_000  # per transaction


@dataclass(frozen=True, slots=True)
class Listed[T]:
    """Up to MAX_LISTED rows of a result, shared equally among tenants, and its total row count."""

    rows: list[T]
    total: int


@dataclass(frozen=True, slots=True)
class Leases:
    """The lease counts of one destination."""

    tenant: str
    project: str
    destination: str
    active: int
    last_ends_at: datetime | None
    expired: int
    exhausted: int  # expired with no attempt left; the next claim dead-letters these


@dataclass(frozen=True, slots=True)
class DeadLetters:
    """The dead letters of one destination with one failure code."""

    tenant: str
    project: str
    destination: str
    code: str
    count: int
    last_at: datetime


@dataclass(frozen=True, slots=True)
class Recovery:
    """The state that `recover` found, and the number of leases that it then released."""

    at: datetime
    went_back: datetime | None  # when a restore or failover was last detected
    since: datetime | None
    leases: Listed[Leases]
    dead_letters: Listed[DeadLetters]
    gaps: Listed[Stream]
    quiet: Listed[Stream] | None  # streams with no activity after `since`
    released: int


# As in a claim, the attempt of a crashed push worker does not count against the limit.
_FREE: LiteralString = "(q.mode <> 'pull' AND q.attempt < 5000)"
_RETRIED: LiteralString = f"(q.attempt < q.attempt_limit OR {_FREE})"

# The query limits `due_at`, because a service role can store a time that Python cannot represent.
LEASES: LiteralString = """
SELECT q.tenant, d.project, d.destination,
       count(*) FILTER (WHERE q.due_at > now()), max(least(q.due_at, '9999-01-01Z')) FILTER (WHERE q.due_at > now()),
       count(*) FILTER (WHERE q.due_at <= now()), count(*) FILTER (WHERE q.due_at <= now() AND NOT {retried})
FROM queue q JOIN destinations d USING (tenant, stream)
WHERE q.stage = 'leased' GROUP BY 1, 2, 3
""".replace("{retried}", _RETRIED)

DEAD_LETTERS: LiteralString = """
SELECT s.tenant, s.project, d.destination, s.code, count(*), max(s.settled_at)
FROM settlements s JOIN destinations d USING (tenant, stream)
WHERE s.state = 'dead' GROUP BY 1, 2, 3, 4
"""

GAPS: LiteralString = f"{COLUMNS} WHERE above <> ''"

# A duplicate counts as activity, because it shows that the device is resending.
QUIET: LiteralString = """
{columns}
WHERE NOT retired AND NOT EXISTS (
    SELECT FROM audit_events a
    WHERE a.tenant = streams.tenant AND a.project = streams.project AND a.device = streams.producer
      AND a.action = 'envelope' AND a.outcome <> 'refused' AND a.at >= %(since)s
)
""".replace("{columns}", COLUMNS)

TENANTS_TO_RELEASE: LiteralString = """
SELECT DISTINCT q.tenant FROM queue q
WHERE q.stage = 'leased' AND q.due_at <= now() AND {retried} ORDER BY q.tenant
""".replace("{retried}", _RETRIED)

# Records the lost attempt and clears the token, which fences the previous holder. The delivery becomes due now, because
# a claim resumes from its scan position and would miss an earlier time.
RELEASE: LiteralString = """
WITH expired AS MATERIALIZED (
    SELECT q.tenant, q.stream, q.sequence, q.attempt, {free}::integer AS free FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stage = 'leased' AND q.due_at <= statement_timestamp()
      AND {retried}
    ORDER BY q.stream, q.sequence LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
), tried AS (
    INSERT INTO attempts (tenant, stream, sequence, attempt, code)
    SELECT tenant, stream, sequence, attempt, 'lease_expired' FROM expired
), released AS (
    UPDATE queue q
    SET stage = 'retry', due_at = least(clock_timestamp(), nullif(q.expires_at, 'epoch')),
        token = NULL, code = 'lease_expired',
        attempt_limit = least(q.attempt_limit::bigint + m.free, 2147483647),
        schedule_attempt = q.schedule_attempt + m.free
    FROM expired m WHERE (q.tenant, q.stream, q.sequence) = (m.tenant, m.stream, m.sequence)
)
SELECT count(*) FROM expired
""".replace("{free}", _FREE).replace("{retried}", _RETRIED)


async def recover(
    admin_conninfo: str,
    delivery: Database,
    account: str,
    *,
    since: datetime | None = None,
    skip: bool = False,
    writes: bool = True,
) -> Recovery:
    """Report the database's state and, if `writes` is set, release expired leases.

    `skip` declares a restore that the service could not detect, so destinations skip ahead. `since` defaults to the
    last detected restore or failover. After psycopg.Error or Unavailable, it is safe to call again.
    """
    if writes and skip:
        # Only the admin role may write this event. Write it first, so that every skip is audited.
        audit = partial(record_event, tenant=None, account=account, action="recover.skip", detail={})
        async with Database(admin_conninfo, prepare=False, size=1) as admin:
            await admin.transact(audit, tenant=None)
    if writes:
        await delivery.transact(begin_timeline if skip else detect_rollback, tenant=None)
    async with await connect(admin_conninfo, prepare=False) as connection:
        await open_snapshot(connection)
        await connection.execute("SET LOCAL application_name = 'postseal recover'")  # See TERMINATE_FROZEN.
        [[at]] = await (await connection.execute("SELECT now()")).fetchall()
        went_back = await find_rollback(connection)
        since = since or went_back
        leases = await _list(connection, LEASES, "destination", lambda row: Leases(*row))
        dead_letters = await _list(connection, DEAD_LETTERS, "destination, code", lambda row: DeadLetters(*row))
        gaps = await _list(connection, GAPS, "producer", stream_of)
        quiet = await _list(connection, QUIET, "producer", stream_of, since) if since else None
        tenants = [tenant async for (tenant,) in await connection.execute(TENANTS_TO_RELEASE)]
        await connection.execute("COMMIT")
    released = 0
    for tenant in tenants if writes else ():
        with suppress(TenantFenced):
            while count := await delivery.transact(partial(_release, tenant=tenant, account=account), tenant=tenant):
                released += count
    return Recovery(at, went_back, since, leases, dead_letters, gaps, quiet, released)


async def _list[T](
    connection: Connection,
    query: LiteralString,
    order: LiteralString,
    parse: Callable[[TupleRow], T],
    since: datetime | None = None,
) -> Listed[T]:
    counted = f"""
        SELECT * FROM (
            SELECT *, count(*) OVER () FROM ({query}) AS l
            ORDER BY row_number() OVER (PARTITION BY tenant ORDER BY project, {order}), tenant LIMIT %(limit)s
        ) AS listed ORDER BY tenant, project, {order}
    """  # noqa: S608 - constants
    rows = await (await connection.execute(counted, {"limit": MAX_LISTED, "since": since})).fetchall()
    return Listed([parse(row[:-1]) for row in rows], rows[0][-1] if rows else 0)


async def _release(connection: Connection, tenant: str, account: str) -> int:
    [[count]] = await (await connection.execute(RELEASE, {"tenant": tenant, "limit": MAX_RELEASED})).fetchall()
    if count:
        await record_event(
            connection, tenant=tenant, account=account, action="lease.release", detail={"released": count}
        )
    return count
