"""The commands that `broadcasts` has accepted and `enqueue` has not signed yet.

The lock of a destination also protects its rows in this queue. Every transaction that assigns sequences first signs
the rows of its destinations, so a later command cannot overtake a broadcast.
"""

from collections.abc import Collection, Sequence
from typing import Final, LiteralString
from uuid import UUID

from msgspec import Struct

from postseal.correlation import new_correlation_id
from postseal.database import arrays
from postseal.database.exchange import Statement
from postseal.database.transaction import Connection, execute_indexed, read_rows
from postseal.rules.delivery import State

MAX_TARGETS: Final = 1_000  # per transaction
MAX_DESTINATIONS: Final = 200  # per transaction
MAX_COUNTED: Final = 10_000  # results per transaction, plus the rest of the last broadcast

HAS_UNFINISHED: LiteralString = "SELECT FROM broadcasts WHERE tenant = %(tenant)s AND request IS NOT NULL LIMIT 1"


class Target(Struct, gc=False):
    """One device of a broadcast. Signing sets `sequence`, or `code` if the command is refused."""

    stream: int
    number: int
    sequence: int = 0
    code: str | None = None


# Reads more targets than it needs, because other relays may have locked the first ones.
LOCK_WAITING: LiteralString = """
SELECT d.project, d.destination
FROM (
    SELECT DISTINCT b.tenant, t.stream FROM broadcasts b
    CROSS JOIN LATERAL (
        SELECT stream FROM broadcast_queue
        WHERE tenant = b.tenant AND number BETWEEN b.number AND b.number AND number > 0 AND stream > %(after)s
        ORDER BY number, stream LIMIT 4 * %(limit)s
    ) AS t
    WHERE b.tenant = %(tenant)s AND b.project = %(project)s AND b.request IS NOT NULL
    ORDER BY b.tenant, t.stream
) AS q
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = q.tenant AND d.stream BETWEEN q.stream AND q.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED
) AS d
LIMIT %(limit)s
"""


async def lock_waiting(connection: Connection, tenant: str, project: str, after: int) -> list[tuple[str, str]]:
    """Lock some destinations that have targets, skipping locked ones. Returns their projects and names.

    The search starts beyond the stream `after`, and starts over if it finds nothing there.
    """
    values = {"tenant": tenant, "project": project, "after": after, "limit": MAX_DESTINATIONS}
    names = await (await execute_indexed(connection, LOCK_WAITING, values)).fetchall()
    return await lock_waiting(connection, tenant, project, 0) if after and not names else names


READ_TARGETS: LiteralString = """
SELECT q.stream, q.number
FROM unnest(%(streams)s::bigint[]) AS w (stream)
CROSS JOIN LATERAL (
    SELECT * FROM broadcast_queue q WHERE q.tenant = %(tenant)s AND q.stream = w.stream ORDER BY q.number
) AS q
ORDER BY q.number, q.stream LIMIT %(limit)s
"""


async def read_targets(connection: Connection, tenant: str, streams: Collection[int]) -> list[Target]:
    """Return up to MAX_TARGETS targets of locked destinations, oldest broadcast first."""
    parameters = {"tenant": tenant, "streams": arrays.int8s(list(streams)), "limit": MAX_TARGETS}
    return [Target(*row) for row in await (await connection.execute(READ_TARGETS, parameters)).fetchall()]


READ_REQUEST: LiteralString = """
SELECT account, request, floor(extract(epoch FROM created_at) * 1000)::bigint FROM broadcasts
WHERE tenant = %s AND number = %s AND request IS NOT NULL
"""


async def read_request(connection: Connection, tenant: str, number: int) -> tuple[str, bytes, int]:
    """Return an unfinished broadcast's account, encoded delivery request, and time of acceptance in milliseconds."""
    [row] = await (await connection.execute(READ_REQUEST, [tenant, number], binary=True)).fetchall()
    return row


RECORD_RESULTS: LiteralString = """
WITH recorded AS (
    INSERT INTO broadcast_results (tenant, number, stream, sequence, code)
    SELECT %(tenant)s, number, stream, sequence, code
    FROM unnest(%(numbers)s::bigint[], %(streams)s::bigint[], %(sequences)s::bigint[], %(codes)s::text[])
         AS n (number, stream, sequence, code)
    RETURNING tenant, stream, number
)
DELETE FROM broadcast_queue WHERE ctid = ANY (ARRAY(
    SELECT (SELECT q.ctid FROM broadcast_queue q WHERE (q.tenant, q.stream, q.number) = (r.tenant, r.stream, r.number))
    FROM recorded r
))
"""


async def record_results(connection: Connection, tenant: str, targets: Sequence[Target]) -> None:
    """Move signed or refused targets from the queue to their broadcasts' results."""
    parameters = {
        "tenant": tenant,
        "numbers": arrays.int8s([target.number for target in targets]),
        "streams": arrays.int8s([target.stream for target in targets]),
        "sequences": arrays.int8s([target.sequence for target in targets]),
        "codes": arrays.texts([target.code for target in targets]),
    }
    await connection.execute(RECORD_RESULTS, parameters)


FIND_ENQUEUED: LiteralString = """
WITH wanted AS MATERIALIZED (
    SELECT number, idempotency_key, data_hash FROM broadcasts
    WHERE tenant = %(tenant)s AND number = ANY (ARRAY(SELECT DISTINCT unnest(%(numbers)s::bigint[])))
)
SELECT t.stream, t.number, (
    SELECT sequence FROM deliveries d
    WHERE d.tenant = %(tenant)s AND d.stream = t.stream AND d.content_hash = b.data_hash
      AND d.idempotency_key BETWEEN b.idempotency_key AND b.idempotency_key
    ORDER BY d.idempotency_key LIMIT 1
)
FROM unnest(%(streams)s::bigint[], %(numbers)s::bigint[]) AS t (stream, number) LEFT JOIN wanted b USING (number)
"""


async def _cancel(connection: Connection, tenant: str, targets: Sequence[Target]) -> list[int]:
    """Remove targets of locked destinations from the queue, and return the stream of each cancelled one.

    A device may already have the same command under the same idempotency key. As in signing, that delivery then
    becomes the target's result, because it may have run. The caller must cancel it with the other signed commands.
    """
    if not targets:
        return []
    parameters = {
        "tenant": tenant,
        "streams": arrays.int8s([target.stream for target in targets]),
        "numbers": arrays.int8s([target.number for target in targets]),
    }
    results = [
        Target(stream, number, sequence) if sequence else Target(stream, number, code=State.CANCELLED)
        async for stream, number, sequence in await execute_indexed(connection, FIND_ENQUEUED, parameters)
    ]
    await record_results(connection, tenant, results)
    return [each.stream for each in results if each.code]


LOCK_TARGETS: LiteralString = """
SELECT d.stream
FROM (
    SELECT tenant, stream FROM broadcast_queue WHERE tenant = %(tenant)s AND stream > %(after)s AND number = %(number)s
    ORDER BY stream LIMIT %(limit)s
) AS q
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = q.tenant AND d.stream BETWEEN q.stream AND q.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE
) AS d
"""
STILL_WAITING: LiteralString = """
SELECT w.stream FROM unnest(%(streams)s::bigint[]) AS w (stream)
WHERE (SELECT true FROM broadcast_queue WHERE tenant = %(tenant)s AND stream = w.stream AND number = %(number)s)
"""


async def cancel_some(connection: Connection, tenant: str, number: int, after: int) -> tuple[int, int | None]:
    """Cancel unsigned commands beyond the stream `after`. Returns their number, and the next `after` or None."""
    values = {"tenant": tenant, "number": number, "after": after, "limit": MAX_TARGETS}
    locked = [stream async for (stream,) in await execute_indexed(connection, LOCK_TARGETS, values)]
    if not locked:
        return 0, None
    # Read the targets again, because another transaction may have signed them while this one waited for the locks.
    waiting = await connection.execute(STILL_WAITING, values | {"streams": arrays.int8s(locked)})
    cancelled = await _cancel(connection, tenant, [Target(stream, number) async for (stream,) in waiting])
    return len(cancelled), max(locked)


LOCK_DESTINATIONS: LiteralString = """
SELECT FROM unnest(%(streams)s::bigint[]) AS w (stream)
CROSS JOIN LATERAL (
    SELECT FROM destinations d WHERE d.tenant = %(tenant)s AND d.stream BETWEEN w.stream AND w.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE
) AS d
"""


async def cancel_for_destinations(
    connection: Connection, tenant: str, streams: Collection[int]
) -> tuple[list[int], bool]:
    """Cancel some unsigned commands of destinations. Returns the stream of each, and whether more may remain."""
    await execute_indexed(connection, LOCK_DESTINATIONS, {"tenant": tenant, "streams": arrays.int8s(sorted(streams))})
    waiting = await read_targets(connection, tenant, streams)
    return await _cancel(connection, tenant, waiting), len(waiting) == MAX_TARGETS


# A cancellation has its own audit event, so cancelled commands are not counted.
FINISH: LiteralString = """
WITH signed AS MATERIALIZED (
    SELECT ctid AS row_id, number, devices FROM broadcasts b
    WHERE tenant = %(tenant)s AND project = %(project)s AND request IS NOT NULL AND (
        SELECT stream FROM broadcast_queue
        WHERE tenant = b.tenant AND number BETWEEN b.number AND b.number AND number > 0
        ORDER BY number, stream LIMIT 1
    ) IS NULL
    FOR NO KEY UPDATE SKIP LOCKED
), finished AS (
    UPDATE broadcasts SET request = NULL WHERE ctid = ANY (ARRAY(
        SELECT row_id FROM (SELECT row_id, sum(devices) OVER (ORDER BY number) - devices AS earlier FROM signed) AS s
        WHERE earlier < %(limit)s
    ))
    RETURNING tenant, project, account, broadcast, number, unknown
)
INSERT INTO audit_events (tenant, project, account, action, outcome, occurrences, detail, correlation_id)
SELECT f.tenant, f.project, f.account, 'broadcast.send', 'refused', refused.total,
       jsonb_build_object('broadcast', f.broadcast, 'codes', refused.codes), %(correlation_id)s
FROM finished f
CROSS JOIN LATERAL (
    SELECT sum(count) AS total, jsonb_object_agg(code, count) AS codes
    FROM (
        SELECT code, count(*) FROM (
            SELECT code FROM broadcast_results WHERE tenant = f.tenant AND number = f.number AND code <> 'cancelled'
            UNION ALL
            SELECT 'destination_unknown' FROM unnest(f.unknown)
        ) AS commands GROUP BY code
    ) AS counted
) AS refused
WHERE refused.total > 0
"""


async def finish(connection: Connection, tenant: str, project: str) -> None:
    """Audit the refused commands of the oldest broadcasts without targets, and erase the broadcasts' data.

    The data then remains only in payloads, where retention applies.
    """
    values = {"tenant": tenant, "project": project, "limit": MAX_COUNTED}
    await execute_indexed(connection, FINISH, values | {"correlation_id": UUID(bytes=new_correlation_id())})


_LIST_PROJECTS = Statement("""
SELECT tenant, array_agg(DISTINCT project ORDER BY project) FROM broadcasts
WHERE request IS NOT NULL AND tenant NOT IN (SELECT tenant FROM fences) GROUP BY tenant
""")


async def list_projects(connection: Connection) -> list[tuple[str, list[str]]]:
    """Return the projects that have unfinished broadcasts, by tenant."""
    return await read_rows(connection, _LIST_PROJECTS())
