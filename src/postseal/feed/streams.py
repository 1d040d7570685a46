"""Reading the stream of one device: its cursor, its envelopes and the public keys that verify them.

The router has checked the caller's role and project. A device can read only its own stream.
Functions raise AdminError (`not_found`) and Unavailable.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from datetime import datetime
from typing import Literal, LiteralString

from msgspec import UNSET, Struct, UnsetType, field

from postseal.database import clock
from postseal.database.pool import Database
from postseal.database.transaction import SET_PLANS, Connection
from postseal.registry import streams
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.keys import ACCEPT_UNTIL_NOW, STATE_NOW
from postseal.registry.operation import Result, milliseconds, out_of_scope
from postseal.registry.streams import Stream
from postseal.rules.stream import StreamKey
from postseal.wire.envelope import to_base64url

PAGE_PAYLOAD_BYTES = 256 * 1024
"""A page ends with the envelope that brings its payloads to this size."""


async def read_streams(
    database: Database, caller: VerifiedIdentity, project: str, *, after: str, limit: int
) -> list[Stream]:
    """Return up to `limit` streams, ordered by producer and starting after the producer `after`."""
    if caller.role is Role.DEVICE:
        own = caller.device or ""
        return [await read_stream(database, caller, project, own)] if after < own else []

    async def work(connection: Connection) -> list[Stream]:
        await connection.execute(f"SELECT {SET_PLANS}")
        return await streams.page(connection, caller.tenant, project, after=after, rows=limit)

    return await database.transact(work, tenant=caller.tenant)


async def read_stream(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> Stream:
    """Return one stream with its cursor."""
    if caller.role is Role.DEVICE and producer != caller.device:
        raise out_of_scope()
    return await database.transact(
        lambda connection: _find(connection, caller, project, producer), tenant=caller.tenant
    )


@dataclass(frozen=True, slots=True)
class EnvelopeRow:
    """A retained envelope. `payload` and `signature` are None once they have expired."""

    sequence: int
    event_identity: bytes
    accepted_at: datetime
    keyid: str
    fits: bool  # False if earlier rows have used up PAGE_PAYLOAD_BYTES
    payload: bytes | None
    signature: bytes | None


class ClosedRange(Struct, frozen=True):
    """An inclusive range of missing sequences that the replay floor has closed for good."""

    first: int = field(name="from")
    last: int = field(name="to")
    closed: Literal[True] = True


@dataclass(frozen=True, slots=True)
class Page:
    """Envelopes and closed ranges in order, up to the contiguous cursor. No sequence is skipped."""

    stream: StreamKey
    items: list[EnvelopeRow | ClosedRange]
    contiguous: int
    next_after: int


# The innermost LIMIT bounds the rows before their sizes are summed. An expired payload is hidden even before the sweep
# deletes it, unless the tenant has a legal hold.
READ_ENVELOPES: LiteralString = """
SELECT sequence, event_identity, accepted_at, keyid, fits,
       CASE WHEN fits THEN payload END, CASE WHEN fits THEN signature END
FROM (
    SELECT *, coalesce(sum(octet_length(payload)) OVER before, 0) < %(max_bytes)s AS fits
    FROM (
        SELECT i.sequence, i.event_identity, i.accepted_at, i.keyid, p.payload, p.signature
        FROM identities i
        LEFT JOIN payloads p ON p.tenant = i.tenant AND p.stream = i.stream AND p.sequence = i.sequence
                            AND (p.expires_at IS NULL
                                 OR least(clock_timestamp(), to_timestamp(%(now_s)s)) < p.expires_at
                                 OR EXISTS (SELECT FROM holds h WHERE h.tenant = %(tenant)s))
        WHERE i.tenant = %(tenant)s AND i.stream = %(stream)s
          AND %(after)s < i.sequence AND i.sequence <= %(through)s
        ORDER BY i.sequence LIMIT %(limit)s
    ) AS page
    WINDOW before AS (ORDER BY sequence ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
) AS measured
ORDER BY sequence
"""


async def read_page(
    database: Database, caller: VerifiedIdentity, project: str, producer: str, *, after: int, limit: int
) -> Page:
    """Return up to `limit` items that follow the sequence `after`."""

    async def work(connection: Connection) -> Page:
        stream = await _find(connection, caller, project, producer)
        contiguous = stream.cursor.contiguous
        parameters = {
            "tenant": stream.key.tenant,
            "stream": stream.key.stream,
            "after": after,
            "through": contiguous,
            "limit": limit,
            "max_bytes": PAGE_PAYLOAD_BYTES,
            "now_s": clock.unix_time(),
        }
        rows = [EnvelopeRow(*row) for row in await (await connection.execute(READ_ENVELOPES, parameters)).fetchall()]
        items = list(_in_order(rows, after=after, through=contiguous, limit=limit))[:limit]
        return Page(stream.key, items, contiguous, _end(items[-1]) if items else after)

    return await database.transact(work, tenant=caller.tenant)


def _in_order(rows: list[EnvelopeRow], *, after: int, through: int, limit: int) -> Iterator[EnvelopeRow | ClosedRange]:
    """Yield the rows that fit, and a ClosedRange for each gap. Below the cursor, every gap is a closed one."""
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


class ProducerKey(Result):
    """A public key in base64url. A retiring key has `acceptUntilMs`."""

    keyid: str
    public_key: str
    state: str
    registered_at_ms: int
    changed_at_ms: int
    accept_until_ms: int | UnsetType = UNSET


LIST_KEYS: LiteralString = """
SELECT k.keyid, k.public_key, {state}, {accept_until}, k.registered_at, k.changed_at
FROM keys k WHERE k.tenant = %(tenant)s AND k.device = %(device)s
ORDER BY k.registered_at, k.keyid
""".replace("{state}", STATE_NOW).replace("{accept_until}", ACCEPT_UNTIL_NOW)


async def read_keys(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> list[ProducerKey]:
    """Return the public keys that verify a producer's envelopes, including removed keys, oldest first."""

    async def work(connection: Connection) -> list[ProducerKey]:
        await _find(connection, caller, project, producer)
        cursor = await connection.execute(LIST_KEYS, {"tenant": caller.tenant, "device": producer})
        return [
            ProducerKey(
                keyid,
                to_base64url(public_key),
                state,
                milliseconds(registered_at),
                milliseconds(changed_at),
                milliseconds(accept_until) if accept_until else UNSET,
            )
            for keyid, public_key, state, accept_until, registered_at, changed_at in await cursor.fetchall()
        ]

    return await database.transact(work, tenant=caller.tenant)


async def _find(connection: Connection, caller: VerifiedIdentity, project: str, producer: str) -> Stream:
    """Set the planner's options for the rest of the transaction, and return the stream."""
    await connection.execute(f"SELECT {SET_PLANS}")
    stream = await streams.find(connection, caller.tenant, project, producer)
    if stream is None:
        raise out_of_scope()
    return stream
