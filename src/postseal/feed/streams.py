"""Reading the stream of one device: its cursor, its envelopes and the public keys that verify them.

The router has checked the caller's role and project. A device can read only its own stream.
Functions raise AdminError (`not_found`) and Unavailable.
"""

from collections.abc import Callable
from typing import Literal, LiteralString

from msgspec import UNSET, Raw, Struct, UnsetType, field

from postseal.database.pool import Database
from postseal.database.transaction import SET_PLANS, Connection
from postseal.feed.events import EncodedEnvelope, read_stored
from postseal.registry import streams
from postseal.registry.authentication import Caller, Role
from postseal.registry.fields import Result, milliseconds
from postseal.registry.keys import ACCEPT_UNTIL_NOW, STATE_NOW
from postseal.registry.operation import out_of_scope
from postseal.registry.streams import Stream
from postseal.wire.envelope import to_base64url, wrap

PAGE_PAYLOAD_BYTES = 256 * 1024
"""A page ends with the envelope that brings its payloads to this size."""


async def read_streams(database: Database, caller: Caller, project: str, *, after: str, limit: int) -> list[Stream]:
    """Return up to `limit` streams, ordered by producer and starting after the producer `after`."""
    if caller.role is Role.DEVICE:
        own = caller.device or ""
        return [await read_stream(database, caller, project, own)] if after < own else []

    async def work(connection: Connection) -> list[Stream]:
        await connection.execute(f"SELECT {SET_PLANS}")
        return await streams.page(connection, caller.tenant, project, after=after, rows=limit)

    return await database.transact(work, tenant=caller.tenant)


async def read_stream(database: Database, caller: Caller, project: str, producer: str) -> Stream:
    """Return one stream with its cursor."""
    if caller.role is Role.DEVICE and producer != caller.device:
        raise out_of_scope()
    return await database.transact(
        lambda connection: _find(connection, caller, project, producer), tenant=caller.tenant
    )


class RetainedEnvelope(Result):
    """An accepted envelope with its original payload and signature."""

    sequence: int
    event_identity: str
    accepted_at_ms: int
    envelope: EncodedEnvelope


class ExpiredEnvelope(Result):
    """An envelope whose payload and signature have expired."""

    sequence: int
    event_identity: str
    expired: Literal[True] = True


class ClosedRange(Struct, frozen=True):
    """An inclusive range of missing sequences that the replay floor has closed for good."""

    first: int = field(name="from")
    last: int = field(name="to")
    closed: Literal[True] = True


class Page(Struct, frozen=True):
    """Envelopes and closed ranges in order, up to the contiguous cursor. No sequence is skipped."""

    stream: Stream
    items: list[RetainedEnvelope | ExpiredEnvelope | ClosedRange]
    next_after: int


LIST_SEQUENCES: LiteralString = """
SELECT sequence FROM identities WHERE tenant = %s AND stream = %s AND %s < sequence AND sequence <= %s
ORDER BY sequence LIMIT %s
"""


async def read_page(
    database: Database,
    caller: Caller,
    project: str,
    producer: str,
    *,
    after: int,
    limit: int,
    on_query: Callable[[], None] = lambda: None,
) -> Page:
    """Return up to `limit` items that follow the sequence `after`. Below the cursor, every gap is a closed range.

    `on_query` runs after the wait for a connection, and can refuse the read.
    """

    async def work(connection: Connection) -> Page:
        on_query()
        stream = await _find(connection, caller, project, producer)
        key, through = stream.key, stream.cursor.contiguous
        cursor = await connection.execute(LIST_SEQUENCES, (key.tenant, key.stream, after, through, limit))
        places = [(key.stream, sequence) for (sequence,) in await cursor.fetchall()]
        rows = await read_stored(connection, key.tenant, places, PAGE_PAYLOAD_BYTES)

        items, last = list[RetainedEnvelope | ExpiredEnvelope | ClosedRange](), after
        for (_, sequence), row in zip(places, rows, strict=False):
            if not row.identity:  # The event was archived between the two statements.
                continue
            if last + 1 < sequence:
                items.append(ClosedRange(last + 1, sequence - 1))
            if row.payload is None:
                items.append(ExpiredEnvelope(sequence, row.identity.hex()))
            else:
                envelope = Raw(wrap(row.payload, row.keyid, row.signature))
                items.append(RetainedEnvelope(sequence, row.identity.hex(), row.accepted_at_ms, envelope))
            last = sequence
        if len(rows) == len(places) < limit and last < through:
            items.append(ClosedRange(last + 1, through))
        if not (items := items[:limit]):
            return Page(stream, items, after)
        return Page(stream, items, items[-1].last if isinstance(items[-1], ClosedRange) else items[-1].sequence)

    return await database.transact(work, tenant=caller.tenant)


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


async def read_keys(database: Database, caller: Caller, project: str, producer: str) -> list[ProducerKey]:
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


async def _find(connection: Connection, caller: Caller, project: str, producer: str) -> Stream:
    """Set the planner's options for the rest of the transaction, and return the stream."""
    await connection.execute(f"SELECT {SET_PLANS}")
    stream = await streams.find(connection, caller.tenant, project, producer)
    if stream is None:
        raise out_of_scope()
    return stream
