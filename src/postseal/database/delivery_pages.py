"""Deliveries found by what is known of them: pages of one project, destination by destination, the oldest first.

A page costs the same whatever else there is: it looks at so many at most, and tells from where on to go on looking.
"""

import re
from dataclasses import dataclass
from datetime import datetime
from typing import Any, LiteralString, Self
from uuid import UUID

from msgspec import Struct
from psycopg.rows import TupleRow

from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.enqueue import STATE
from postseal.rules.delivery import State
from postseal.wire.schema import ID

MAX_PAGE_ROWS = 100
MAX_LOOKED = 10_000
"""Deliveries, and destinations without any, that one page looks at."""
PLACE_PATTERN = f"{ID.pattern}:[0-9]{{1,16}}"
BEHIND_ALL_IDS = "~"
STATE_COLUMN = 7


class Place(Struct, frozen=True, gc=False):
    """Behind which delivery a page begins; as text its destination and sequence, such as `orders:17`."""

    destination: str
    sequence: int

    def __str__(self) -> str:
        return f"{self.destination}:{self.sequence}"

    @classmethod
    def read(cls, text: str) -> Self:
        """The one that `str` told. Raises ValueError."""
        if not re.fullmatch(PLACE_PATTERN, text, re.ASCII):
            raise ValueError("this is no place: it is a destination and a sequence, such as orders:17")
        destination, _, sequence = text.partition(":")
        return cls(destination, int(sequence))


@dataclass(frozen=True, slots=True)
class DeliveryFilter:
    """Which deliveries of a project are wanted; None lets all pass."""

    destination: str | None = None
    state: State | None = None
    idempotency_key: str | None = None


@dataclass(frozen=True, slots=True)
class ListedDelivery:
    """A delivery at a glance, without what it says."""

    delivery: UUID
    destination: str
    sequence: int
    idempotency_key: str
    event_identity: bytes
    sealed_at: datetime
    expires_at: datetime | None
    state: State
    code: str | None
    """Of a dead one why; of another that failed before, the last attempt's."""
    attempt: int
    attempt_limit: int
    due_at: datetime | None
    """When a pending one is due; None while its destination is disabled."""
    settled_at: datetime | None


@dataclass(frozen=True, slots=True)
class Page:
    """What was found, and behind which place to look on; None where nothing is left to look at."""

    deliveries: list[ListedDelivery]
    next: Place | None


# Nothing is sorted, so that no more is looked at than the page needs: destinations come by name, the deliveries of each
# by sequence, and nested loops keep them so. The last row tells where looking ended; a full page never gets to it.
# The joins are as in `deliveries`, for its reasons.
_PAGE: LiteralString = """
WITH looked AS MATERIALIZED (
    SELECT d.tenant, d.stream, d.destination, d.disabled_at, w.sequence, coalesce(w.sequence, d.since) AS place
    FROM (
        SELECT d.*, CASE WHEN d.destination = %(after)s THEN %(since)s::bigint ELSE 0 END AS since
        FROM destinations d
        WHERE d.tenant = %(tenant)s AND d.project = %(project)s AND d.destination BETWEEN %(first)s AND %(last)s
        ORDER BY d.destination
    ) AS d
    LEFT JOIN LATERAL ({walk}) AS w ON true
    LIMIT %(looks)s
)
SELECT v.delivery, l.destination, l.place, v.idempotency_key, v.event_identity, v.sealed_at, v.expires_at, {state},
       coalesce(s.code, q.code), coalesce(s.attempt, q.attempt), coalesce(s.attempt_limit, q.attempt_limit),
       CASE WHEN {state} = 'pending' AND l.disabled_at IS NULL THEN q.due_at END, s.settled_at
FROM looked l
LEFT JOIN queue q ON (q.tenant, q.stream, q.sequence)
                     BETWEEN (l.tenant, l.stream, l.sequence) AND (l.tenant, l.stream, l.sequence)
LEFT JOIN settlements s ON (s.tenant, s.stream, s.sequence)
                           BETWEEN (l.tenant, l.stream, l.sequence) AND (l.tenant, l.stream, l.sequence)
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v
    WHERE v.tenant = l.tenant AND v.stream = l.stream AND v.sequence BETWEEN l.sequence AND l.sequence
    ORDER BY v.sequence LIMIT 1
) AS v
WHERE %(state)s::text IS NULL OR {state} = %(state)s
UNION ALL
SELECT NULL, l.destination, l.place, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL
FROM (SELECT * FROM looked OFFSET %(looks)s - 1) AS l
LIMIT %(rows)s
""".replace("{state}", STATE.replace("clock_timestamp()", "statement_timestamp()"))
_WALK: LiteralString = """
    SELECT w.sequence FROM {table} w WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.sequence > d.since
    ORDER BY w.sequence LIMIT %(looks)s
"""
PAGE: LiteralString = _PAGE.replace("{walk}", _WALK.replace("{table}", "deliveries"))
# What waits or is out is found beside any number of those that ended.
PAGE_OF_QUEUE: LiteralString = _PAGE.replace("{walk}", _WALK.replace("{table}", "queue"))
# What is out is found beside any number of those that wait. It is little, and sorted.
PAGE_OF_LEASED: LiteralString = _PAGE.replace(
    "{walk}",
    """
    SELECT w.sequence FROM ({lanes}) AS w WHERE w.sequence > d.since ORDER BY w.sequence LIMIT %(looks)s
""",
).replace(
    "{lanes}",
    " UNION ALL ".join(
        """
        SELECT w.sequence FROM queue w
        WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.lane = '{lane}' AND w.stage = 'leased'
""".replace("{lane}", lane)
        for lane in ("push", "pull")
    ),
)
PAGE_BY_KEY: LiteralString = _PAGE.replace(
    "{walk}",
    """
    SELECT * FROM (
        SELECT w.sequence FROM deliveries w
        WHERE w.tenant = d.tenant AND w.stream = d.stream AND w.idempotency_key BETWEEN %(key)s AND %(key)s
        ORDER BY w.idempotency_key LIMIT 1
    ) AS w WHERE w.sequence > d.since
""",
)


async def page(
    connection: Connection,
    tenant: str,
    project: str,
    wanted: DeliveryFilter,
    *,
    after: Place | None,
    rows: int,
    looks: int = MAX_LOOKED,
) -> Page:
    """At most `rows` (and never more than 100) deliveries behind `after`.

    It can have fewer, or none, and still tell where to go on: then it has looked at `looks` (2 at least).
    """
    start, most = after or Place("", 0), min(rows, MAX_PAGE_ROWS)
    parameters = {
        "tenant": tenant,
        "project": project,
        "after": start.destination,
        "since": start.sequence,
        "first": max(start.destination, wanted.destination or ""),
        "last": wanted.destination or BEHIND_ALL_IDS,
        "key": wanted.idempotency_key,
        "state": wanted.state,
        "looks": looks,
        "rows": most,
    }
    async with connection.pipeline():
        await connection.execute(f"SELECT {SET_PLANS}")
        cursor = await connection.execute(_statement(wanted), parameters)
    found = await cursor.fetchall()
    listed = [_listed(row) for row in found if row[0] is not None]
    is_last = len(found) < most and len(listed) == len(found)
    return Page(listed, None if is_last else Place(*found[-1][1:3]))


def _listed(row: TupleRow) -> ListedDelivery:
    columns: list[Any] = list(row)
    columns[STATE_COLUMN] = State(columns[STATE_COLUMN])
    return ListedDelivery(*columns)


def _statement(wanted: DeliveryFilter) -> LiteralString:
    if wanted.idempotency_key is not None:
        return PAGE_BY_KEY
    if wanted.state is State.DELIVERING:
        return PAGE_OF_LEASED
    return PAGE_OF_QUEUE if wanted.state is State.PENDING else PAGE
