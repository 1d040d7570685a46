"""Reading streams, envelopes and keys, inside what a credential is for.

A device reads its own stream in each of its projects, a consumer all streams of its projects. Whatever lies outside of
that is `not_found`, as if it were not there. Nothing is skipped silently: what expired and what the replay floor closed
stand in their place.
"""

from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import LiteralString, TypeVar

from postseal.database.key_states import ACCEPT_UNTIL_NOW, STATE_NOW
from postseal.database.pool import Connection, Database
from postseal.database.transaction import Connection
from postseal.errors import Refused
from postseal.outcomes import Reason
from postseal.registry import streams
from postseal.registry.authentication import Role, VerifiedIdentity, require_role
from postseal.registry.streams import Stream
from postseal.rules.stream import StreamKey

T = TypeVar("T")

PAGE_PAYLOAD_BYTES = 256 * 1024
"""A page ends after the envelope with which its payloads reach this."""


READ_CONTIGUOUS: LiteralString = """
SELECT s.stream, s.contiguous
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS wanted (tenant, stream)
JOIN streams s ON s.tenant = wanted.tenant AND s.stream = wanted.stream
"""


async def read_contiguous(connection: Connection, streams: Sequence[StreamKey]) -> dict[int, int]:
    """The contiguous cursor of each stream, by its number."""
    tenants, numbers = [stream.tenant for stream in streams], [stream.stream for stream in streams]
    cursor = await connection.execute(READ_CONTIGUOUS, {"tenants": tenants, "streams": numbers})
    return dict(await cursor.fetchall())


@dataclass(frozen=True, slots=True)
class EnvelopeRow:
    """A retained envelope. `payload` and `signature` are None once they expired; see `read_envelopes` for `fits`."""

    sequence: int
    event_identity: bytes
    accepted_at: datetime
    keyid: str
    fits: bool
    payload: bytes | None
    signature: bytes | None


# The innermost query is bounded by its LIMIT before anything is summed. An envelope whose time is over reads as
# expired whether or not the sweep has been there, unless its tenant is on hold: what a hold keeps can be read.
READ_ENVELOPES: LiteralString = """
SELECT sequence, event_identity, accepted_at, keyid, fits,
       CASE WHEN fits THEN payload END, CASE WHEN fits THEN signature END
FROM (
    SELECT *, coalesce(sum(octet_length(payload)) OVER before, 0) < %(max_bytes)s AS fits
    FROM (
        SELECT i.sequence, i.event_identity, i.accepted_at, i.keyid, p.payload, p.signature
        FROM identities i
        LEFT JOIN payloads p ON p.tenant = i.tenant AND p.stream = i.stream AND p.sequence = i.sequence
                            AND (p.expires_at IS NULL OR clock_timestamp() < p.expires_at
                                 OR EXISTS (SELECT FROM holds h WHERE h.tenant = %(tenant)s))
        WHERE i.tenant = %(tenant)s AND i.stream = %(stream)s
          AND %(after)s < i.sequence AND i.sequence <= %(through)s
        ORDER BY i.sequence LIMIT %(limit)s
    ) AS page
    WINDOW before AS (ORDER BY sequence ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
) AS measured
ORDER BY sequence
"""


async def read_envelopes(
    connection: Connection, stream: StreamKey, *, after: int, through: int, limit: int, max_bytes: int
) -> list[EnvelopeRow]:
    """At most `limit` retained envelopes with `after` < sequence <= `through`, in order.

    `fits` is false from the first one before which payloads of `max_bytes` were read; theirs are left out.
    """
    parameters = {
        "tenant": stream.tenant,
        "stream": stream.stream,
        "after": after,
        "through": through,
        "limit": limit,
        "max_bytes": max_bytes,
    }
    cursor = await connection.execute(READ_ENVELOPES, parameters)
    return [EnvelopeRow(*row) for row in await cursor.fetchall()]


@dataclass(frozen=True, slots=True)
class KeyRow:
    """A key of a producer's; `state` "removed" is a tombstone."""

    keyid: str
    public_key: bytes
    state: str
    accept_until: datetime | None
    registered_at: datetime
    changed_at: datetime


LIST_KEYS: LiteralString = """
SELECT k.keyid, k.public_key, {state}, {accept_until}, k.registered_at, k.changed_at
FROM keys k WHERE k.tenant = %(tenant)s AND k.device = %(device)s
ORDER BY k.registered_at, k.keyid
""".replace("{state}", STATE_NOW).replace("{accept_until}", ACCEPT_UNTIL_NOW)


async def list_keys(connection: Connection, *, tenant: str, device: str) -> list[KeyRow]:
    """All keys that a device ever had, oldest first."""
    cursor = await connection.execute(LIST_KEYS, {"tenant": tenant, "device": device})
    return [KeyRow(*row) for row in await cursor.fetchall()]


@dataclass(frozen=True, slots=True)
class ClosedRange:
    """Sequences that will never be there, both ends included: the replay floor rose over them."""

    first: int
    last: int


@dataclass(frozen=True, slots=True)
class Page:
    """Envelopes and closed ranges of a stream in order, through the contiguous cursor at most."""

    stream: StreamKey
    items: list[EnvelopeRow | ClosedRange]
    contiguous: int
    next_after: int
    """What the next page comes after."""


async def read_streams(
    database: Database, caller: VerifiedIdentity, project: str, *, after: str, limit: int
) -> list[Stream]:
    """At most `limit` streams that the caller may see, by producer, from the first one behind `after` on.

    Raises Refused `role_forbidden` or `not_found`, and Unavailable; so do the functions below.
    """
    require_role(caller, Role.DEVICE, Role.CONSUMER)
    if caller.role is Role.DEVICE:
        own = caller.device or ""
        return [await read_stream(database, caller, project, own)] if after < own else []
    _require_project(caller, project)
    return await database.transact(
        lambda connection: streams.page(connection, caller.tenant, project, after=after, rows=limit),
        tenant=caller.tenant,
    )


async def read_stream(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> Stream:
    """Where one stream stands."""
    require_role(caller, Role.DEVICE, Role.CONSUMER)
    if caller.role is Role.DEVICE and producer != caller.device:
        raise _not_found()

    async def stream(_connection: Connection, stream: Stream) -> Stream:
        return stream

    return await _with_stream(database, caller, project, producer, stream)


async def read_page(
    database: Database, caller: VerifiedIdentity, project: str, producer: str, *, after: int, limit: int
) -> Page:
    """At most `limit` items behind `after`."""
    require_role(caller, Role.CONSUMER)

    async def page(connection: Connection, stream: Stream) -> Page:
        cursor = stream.cursor
        rows = await read_envelopes(
            connection,
            stream.key,
            after=after,
            through=cursor.contiguous,
            limit=limit,
            max_bytes=PAGE_PAYLOAD_BYTES,
        )
        items = list(_in_order(rows, after=after, through=cursor.contiguous, limit=limit))[:limit]
        return Page(stream.key, items, cursor.contiguous, _end(items[-1]) if items else after)

    return await _with_stream(database, caller, project, producer, page)


async def read_keys(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> list[KeyRow]:
    """The public keys with which a producer's envelopes are verified, tombstones included, oldest first."""
    require_role(caller, Role.CONSUMER)

    async def keys(connection: Connection, _stream: Stream) -> list[KeyRow]:
        return await list_keys(connection, tenant=caller.tenant, device=producer)

    return await _with_stream(database, caller, project, producer, keys)


async def _with_stream(
    database: Database,
    caller: VerifiedIdentity,
    project: str,
    producer: str,
    read: Callable[[Connection, Stream], Awaitable[T]],
) -> T:
    _require_project(caller, project)

    async def work(connection: Connection) -> T:
        stream = await streams.find(connection, caller.tenant, project, producer)
        if stream is None:
            raise _not_found()
        return await read(connection, stream)

    return await database.transact(work, tenant=caller.tenant)


def _in_order(rows: list[EnvelopeRow], *, after: int, through: int, limit: int) -> Iterator[EnvelopeRow | ClosedRange]:
    """The rows that fit, and what is missing before and behind them, which only the replay floor can have closed."""
    expected = after + 1
    for row in rows:
        if not row.fits:
            return
        if expected < row.sequence:
            yield ClosedRange(expected, row.sequence - 1)
        yield row
        expected = row.sequence + 1
    if len(rows) < limit and expected <= through:
        yield ClosedRange(expected, through)


def _end(item: EnvelopeRow | ClosedRange) -> int:
    return item.last if isinstance(item, ClosedRange) else item.sequence


def _require_project(caller: VerifiedIdentity, project: str) -> None:
    if project not in caller.projects:
        raise _not_found()


def _not_found() -> Refused:
    return Refused(Reason.NOT_FOUND, "not found in the projects of this credential")
