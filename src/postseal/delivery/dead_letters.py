"""Dead letters: listed, counted, sent again and dismissed (role admin)."""

import re
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, LiteralString, Self
from uuid import UUID

from msgspec import Struct
from psycopg.rows import TupleRow

from postseal.database.payloads import keep_sweep_away
from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.destinations import IN_SCOPE, Scope
from postseal.wire.schema import ID

MAX_PAGE_ROWS = 100
MAX_CHANGED = 1000
LONG_AGO = datetime(1970, 1, 1, tzinfo=UTC)
MICROSECOND = timedelta(microseconds=1)
POSITION_PATTERN = f"{ID.pattern}:{ID.pattern}:[0-9]{{1,16}}:[0-9]{{1,18}}:[0-9]{{1,16}}"
MAX_POSITION_CHARACTERS = 180


class Position(Struct, frozen=True, gc=False):
    """The position of a dead letter in a list; as text its members with colons between them."""

    tenant: str
    project: str
    settled_at: datetime
    stream: int
    sequence: int

    def __str__(self) -> str:
        microseconds = (self.settled_at - LONG_AGO) // MICROSECOND
        return f"{self.tenant}:{self.project}:{microseconds}:{self.stream}:{self.sequence}"

    @classmethod
    def read(cls, text: str) -> Self:
        """The one that `str` told. Raises ValueError."""
        if not re.fullmatch(POSITION_PATTERN, text, re.ASCII):
            raise ValueError("this is no position: use the `next` of the page before")
        tenant, project, *numbers = text.split(":")
        microseconds, stream, sequence = map(int, numbers)
        return cls(tenant, project, LONG_AGO + microseconds * MICROSECOND, stream, sequence)


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A delivery that was given up: its code, how many attempts it had and may have."""

    tenant: str
    project: str
    delivery: UUID
    destination: str
    sequence: int
    event_identity: bytes
    code: str
    attempt: int
    attempt_limit: int
    sealed_at: datetime
    expires_at: datetime | None
    settled_at: datetime
    position: Position


@dataclass(frozen=True, slots=True)
class DeadFilter:
    """Which dead letters of a project are wanted; None lets all pass. `since` <= settled_at < `until`."""

    destination: str | None = None
    code: str | None = None
    since: datetime | None = None
    until: datetime | None = None


# Each destination is one probe of an index, however many dead letters others have.
_IN_SCOPE: LiteralString = """
FROM destinations d
CROSS JOIN LATERAL (
    SELECT FROM settlements s
    WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.state = 'dead'
      AND s.settled_at >= coalesce(%(since)s::timestamptz, '-infinity')
      AND s.settled_at < coalesce(%(until)s::timestamptz, 'infinity')
      AND (%(code)s::text IS NULL OR s.code = %(code)s)
    LIMIT %(most)s
) AS dead
WHERE {scope}
""".replace("{scope}", IN_SCOPE)
PROJECTS: LiteralString = """
SELECT DISTINCT d.tenant, d.project {in_scope}
AND (d.tenant, d.project) >= (%(after_tenant)s, %(after_project)s)
ORDER BY d.tenant, d.project
""".replace("{in_scope}", _IN_SCOPE)


async def projects_with_any(
    connection: Connection, scope: Scope, wanted: DeadFilter, *, after: Position | None = None
) -> list[tuple[str, str]]:
    """Tenant and project of all that have such dead letters, by name, from the project of `after` on."""
    place = {"after_tenant": after.tenant if after else "", "after_project": after.project if after else ""}
    parameters = _parameters_of_scope(scope, wanted, most=1) | place
    return [(tenant, project) for tenant, project in await _run(connection, PROJECTS, parameters)]


COUNT: LiteralString = "SELECT count(*) FROM (SELECT {in_scope} LIMIT %(most)s) AS counted".replace(
    "{in_scope}", _IN_SCOPE
)


async def count(connection: Connection, scope: Scope, wanted: DeadFilter, *, at_most: int) -> int:
    """How many such dead letters `scope` has, counted up to `at_most`."""
    [[counted]] = await _run(connection, COUNT, _parameters_of_scope(scope, wanted, most=at_most))
    return counted


# In the order of one index, which begins with the project or, where there is one destination alone, with its stream.
_FILTER: LiteralString = """
FROM settlements s
WHERE s.tenant = %(tenant)s AND {scope} AND s.state = 'dead'
  AND (s.settled_at, s.stream, s.sequence) > (%(settled_at)s, %(stream)s, %(sequence)s)
  AND s.settled_at >= coalesce(%(since)s::timestamptz, '-infinity')
  AND s.settled_at < coalesce(%(until)s::timestamptz, 'infinity')
  AND (%(code)s::text IS NULL OR s.code = %(code)s)
"""
_OF_PROJECT: LiteralString = _FILTER.replace("{scope}", "s.project = %(project)s")
_OF_DESTINATION: LiteralString = _FILTER.replace(
    "{scope}",
    "s.stream = (SELECT d.stream FROM destinations d WHERE d.tenant = %(tenant)s AND d.project = %(project)s "
    "AND d.destination BETWEEN %(destination)s AND %(destination)s ORDER BY d.destination LIMIT 1)",
).replace(
    "(s.settled_at, s.stream, s.sequence) > (%(settled_at)s, %(stream)s, %(sequence)s)",
    "(s.settled_at, s.sequence) > (%(settled_at)s, %(sequence)s)",
)


def _filtered(template: LiteralString) -> dict[bool, LiteralString]:
    """The statement, by whether one destination alone is wanted."""
    return {False: template.replace("{filter}", _OF_PROJECT), True: template.replace("{filter}", _OF_DESTINATION)}


PAGE = _filtered("""
SELECT s.tenant, s.project, v.delivery, d.destination, s.sequence, v.event_identity, s.code, s.attempt,
       s.attempt_limit, v.sealed_at, v.expires_at, s.settled_at, s.stream
FROM (SELECT s.* {filter} ORDER BY s.settled_at, s.stream, s.sequence LIMIT %(rows)s) AS s
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v
    WHERE v.tenant = s.tenant AND v.stream = s.stream AND v.sequence BETWEEN s.sequence AND s.sequence
    ORDER BY v.sequence LIMIT 1
) AS v
CROSS JOIN LATERAL (
    SELECT d.destination FROM destinations d WHERE d.tenant = s.tenant AND d.stream BETWEEN s.stream AND s.stream
    ORDER BY d.stream LIMIT 1
) AS d
ORDER BY s.settled_at, s.stream, s.sequence
""")


async def page(
    connection: Connection, tenant: str, project: str, wanted: DeadFilter, *, after: Position | None, rows: int
) -> list[DeadLetter]:
    """At most `rows` (and never more than 100) dead letters of a project, the earliest given up first.

    They begin behind `after`, which is a position in this project.
    """
    parameters = _parameters(tenant, project, wanted, after) | {"rows": min(rows, MAX_PAGE_ROWS)}
    found = await _run(connection, PAGE[wanted.destination is not None], parameters)
    return [DeadLetter(*row[:-1], position=Position(tenant, project, row[11], row[12], row[4])) for row in found]


# The locks in the order that `deliveries` tells, the sweep's before all. What was found is still dead, or gone: a
# settlement changes only when its payload gets a time. That is taken away whatever the snapshot says of it, since it
# may have come meanwhile.
_REDRIVE: LiteralString = """
WITH found AS MATERIALIZED (
    {found}
), places AS MATERIALIZED (
    SELECT d.tenant, d.stream, d.mode AS lane
    FROM (SELECT DISTINCT tenant, stream FROM found ORDER BY stream) AS f
    CROSS JOIN LATERAL (
        SELECT * FROM destinations d WHERE d.tenant = f.tenant AND d.stream BETWEEN f.stream AND f.stream
        ORDER BY d.stream LIMIT 1 FOR SHARE
    ) AS d
), ordered AS MATERIALIZED (
    SELECT f.tenant, f.stream, f.sequence, p.lane FROM places p JOIN found f ON f.stream = p.stream
    ORDER BY f.stream, f.sequence
), raised AS (
    DELETE FROM settlements s USING ordered o
    WHERE (s.tenant, s.stream, s.sequence) BETWEEN (o.tenant, o.stream, o.sequence) AND (o.tenant, o.stream, o.sequence)
    RETURNING s.tenant, s.stream, s.sequence, s.attempt, s.code, o.lane
), needed AS (
    UPDATE payloads p SET expires_at = NULL
    FROM raised r
    WHERE (p.tenant, p.stream, p.sequence) BETWEEN (r.tenant, r.stream, r.sequence) AND (r.tenant, r.stream, r.sequence)
), queued AS (
    INSERT INTO queue (tenant, stream, sequence, lane, stage, due_at, attempt, attempt_limit, expires_at, code,
                       schedule_attempt)
    SELECT v.tenant, v.stream, v.sequence, r.lane, 'retry', least(clock_timestamp(), v.expires_at), r.attempt,
           r.attempt + %(budget)s, v.expires_at, r.code, r.attempt
    FROM raised r
    CROSS JOIN LATERAL (
        SELECT * FROM deliveries v
        WHERE v.tenant = r.tenant AND v.stream = r.stream AND v.sequence BETWEEN r.sequence AND r.sequence
        ORDER BY v.sequence LIMIT 1
    ) AS v
), fared AS MATERIALIZED (
    SELECT h.tenant, h.stream, r.number
    FROM (SELECT tenant, stream, count(*) AS number FROM raised GROUP BY tenant, stream) AS r
    JOIN destination_health h ON (h.tenant, h.stream) BETWEEN (r.tenant, r.stream) AND (r.tenant, r.stream)
    ORDER BY h.stream FOR NO KEY UPDATE OF h
), counted AS (
    UPDATE destination_health h SET settled = h.settled - f.number, paused_until = NULL
    FROM fared f WHERE (h.tenant, h.stream) BETWEEN (f.tenant, f.stream) AND (f.tenant, f.stream)
)
SELECT count(*) FROM raised
"""
_NAMED: LiteralString = """
    SELECT s.tenant, s.stream, s.sequence
    FROM (
        SELECT * FROM deliveries v WHERE v.tenant = %(tenant)s AND v.delivery BETWEEN %(delivery)s AND %(delivery)s
        ORDER BY v.delivery LIMIT 1
    ) AS v
    CROSS JOIN LATERAL (
        SELECT * FROM settlements s
        WHERE s.tenant = v.tenant AND s.stream = v.stream AND s.sequence BETWEEN v.sequence AND v.sequence
        ORDER BY s.sequence LIMIT 1
    ) AS s
    WHERE s.state = 'dead' AND s.project = %(project)s
"""
_HAS_PAYLOAD: LiteralString = """
      AND (
          SELECT true FROM payloads p
          WHERE p.tenant = s.tenant AND p.stream = s.stream AND p.sequence BETWEEN s.sequence AND s.sequence
          ORDER BY p.sequence LIMIT 1
      )
"""
REDRIVE_ONE: LiteralString = _REDRIVE.replace("{found}", _NAMED + _HAS_PAYLOAD)


async def redrive_one(connection: Connection, tenant: str, project: str, delivery: UUID, *, budget: int) -> bool:
    """Let a dead letter be tried `budget` times more, from now on; False if it is not dead, or not of the project.

    False too if its payload is deleted. Attempts go on counting and their history stays. One whose expiry
    has passed is settled `expired` when claimed. To be called first in its transaction.
    """
    parameters = {"tenant": tenant, "project": project, "delivery": delivery, "budget": budget}
    await keep_sweep_away(connection, tenant)
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(REDRIVE_ONE, parameters)
    return await cursor.fetchone() == (1,)


REDRIVE_SOME = _filtered(
    _REDRIVE.replace(
        "{found}",
        """
    SELECT s.tenant, s.stream, s.sequence {filter} {has_payload}
    ORDER BY s.settled_at, s.stream, s.sequence LIMIT %(rows)s
""",
    ).replace("{has_payload}", _HAS_PAYLOAD)
)


async def redrive_some(
    connection: Connection, tenant: str, project: str, wanted: DeadFilter, *, budget: int, limit: int = MAX_CHANGED
) -> int:
    """Redrive at most `limit` (and never more than 1,000), the earliest given up first; returns how many.

    Those whose payload is deleted are left dead. To be called first in its transaction.
    Whoever calls this until it returns 0 sets `until`, or else meets the same ones again that died again meanwhile.
    """
    parameters = _parameters(tenant, project, wanted) | {"budget": budget, "rows": min(limit, MAX_CHANGED)}
    await keep_sweep_away(connection, tenant)
    [[redriven]] = await _run(connection, REDRIVE_SOME[wanted.destination is not None], parameters)
    return redriven


# A dismissed dead letter counts as cancelled. Its payload keeps its time of expiry. The state is compared so that no
# index of dead letters serves the join.
_DISMISS: LiteralString = """
WITH found AS MATERIALIZED (
    {found}
), mine AS MATERIALIZED (
    SELECT s.tenant, s.stream, s.sequence
    FROM found f
    JOIN settlements s ON (s.tenant, s.stream, s.sequence)
                          BETWEEN (f.tenant, f.stream, f.sequence) AND (f.tenant, f.stream, f.sequence)
                      AND coalesce(s.state = 'dead', false)
    ORDER BY s.stream, s.sequence FOR NO KEY UPDATE OF s
), dismissed AS (
    UPDATE settlements s SET state = 'cancelled', code = NULL, project = NULL
    FROM mine m
    WHERE (s.tenant, s.stream, s.sequence) BETWEEN (m.tenant, m.stream, m.sequence) AND (m.tenant, m.stream, m.sequence)
)
SELECT count(*) FROM mine
"""
DISMISS_ONE: LiteralString = _DISMISS.replace("{found}", _NAMED)


async def dismiss_one(connection: Connection, tenant: str, project: str, delivery: UUID) -> bool:
    """Cancel a dead letter, so that it is never sent again; False if it is not dead, or not of the project."""
    parameters = {"tenant": tenant, "project": project, "delivery": delivery}
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(DISMISS_ONE, parameters)
    return await cursor.fetchone() == (1,)


DISMISS_SOME = _filtered(
    _DISMISS.replace(
        "{found}",
        """
    SELECT s.tenant, s.stream, s.sequence {filter}
    ORDER BY s.settled_at, s.stream, s.sequence LIMIT %(rows)s
""",
    )
)


async def dismiss_some(
    connection: Connection, tenant: str, project: str, wanted: DeadFilter, *, limit: int = MAX_CHANGED
) -> int:
    """Cancel at most `limit` (and never more than 1,000), the earliest given up first; returns how many."""
    parameters = _parameters(tenant, project, wanted) | {"rows": min(limit, MAX_CHANGED)}
    [[dismissed]] = await _run(connection, DISMISS_SOME[wanted.destination is not None], parameters)
    return dismissed


def _parameters(tenant: str, project: str, wanted: DeadFilter, after: Position | None = None) -> dict[str, Any]:
    return {
        "tenant": tenant,
        "project": project,
        "destination": wanted.destination,
        "code": wanted.code,
        "since": wanted.since,
        "until": wanted.until,
        "settled_at": after.settled_at if after else LONG_AGO,
        "stream": after.stream if after else 0,
        "sequence": after.sequence if after else 0,
    }


def _parameters_of_scope(scope: Scope, wanted: DeadFilter, *, most: int) -> dict[str, Any]:
    return _parameters("", "", wanted) | scope.parameters() | {"destination": wanted.destination, "most": most}


async def _run(connection: Connection, statement: LiteralString, parameters: dict[str, Any]) -> list[TupleRow]:
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(statement, parameters)
    return await cursor.fetchall()
