"""The SQL of a group commit, in two round trips: `open_group` locks and reads, `commit_group` writes and commits.

Streams are locked in id order, so two groups cannot deadlock. The reads are separate statements, so their snapshots are
taken after the locks are held. The transaction allows only index scans and nested loops: each envelope costs a few
index probes regardless of statistics. A test checks the plans.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import LiteralString

from msgspec import Struct

from postseal.database import arrays
from postseal.database.exchange import Statement, exchange
from postseal.database.transaction import (
    BEGINNING,
    COMMIT,
    LOCK_TIMEOUT,
    SET_BOUNDS_AND_PLANS,
    CommitWitness,
    Connection,
)
from postseal.registry.keys import STATE_NOW
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, StreamKey, bitmap_from_bytes, bitmap_to_bytes


class LookupNames(Struct, frozen=True, gc=False):
    """The identifiers of an envelope. `idempotency_hash` is the first 16 bytes of the idempotency key's SHA-256."""

    stream: StreamKey
    keyid: str
    event_id: bytes
    idempotency_hash: bytes


class LockedStream(Struct, frozen=True, gc=False):
    """A stream under this transaction's lock. `retention_s` is None where neither project nor tenant sets one."""

    cursor: Cursor
    retired: bool
    retention_s: int | None


@dataclass(frozen=True, slots=True)
class OpenGroup:
    """A group's streams, keys and matching identities, as read under the stream locks."""

    streams: dict[StreamKey, LockedStream]
    keys: dict[tuple[str, str], KeyState]
    """By tenant and keyid. A missing key was removed."""
    identity_of_event: dict[tuple[StreamKey, bytes], bytes]
    event_of_idempotency_hash: dict[tuple[StreamKey, bytes], bytes]


class RetainedRow(Struct, frozen=True, gc=False):
    """A new envelope as it is written to `identities` and `payloads`."""

    names: LookupNames
    sequence: int
    event_identity: bytes
    payload: bytes
    signature: bytes
    retention_s: int

    def __repr__(self) -> str:
        return f"RetainedRow({self.event_identity.hex()})"  # Keep the payload and signature out of logs.


class KeyUse(Struct, frozen=True, gc=False):
    """A key that signed new envelopes of a stream, with the longest retention among them."""

    tenant: str
    keyid: str
    stream: int
    retention_s: int


class AuditRow(Struct, frozen=True, gc=False):
    """An audit event. The database adds the time, the transaction id and the event number."""

    tenant: str
    project: str | None
    account: str
    device: str | None
    outcome: str
    reason: str | None
    event_identity: bytes | None
    undecodable: bool
    occurrences: int
    correlation_id: bytes
    salt: bytes
    action: str


LOCK_STREAMS: LiteralString = """
SELECT s.tenant, s.stream, s.floor, s.contiguous, s.highest, s.above, s.retired,
       extract(epoch FROM coalesce(p.payload_retention, t.payload_retention))::bigint
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS wanted (tenant, stream)
JOIN streams s ON s.tenant = wanted.tenant AND s.stream = wanted.stream
LEFT JOIN projects p ON p.tenant = s.tenant AND p.project = s.project
LEFT JOIN tenants t ON t.tenant = s.tenant
ORDER BY s.stream
FOR NO KEY UPDATE OF s
"""

# The state is evaluated by the database's clock, after the locks are held.
READ_KEYS: LiteralString = """
SELECT k.tenant, k.keyid, {state}
FROM unnest(%(tenants)s::text[], %(keyids)s::text[]) AS wanted (tenant, keyid)
JOIN keys k ON k.tenant = wanted.tenant AND k.keyid = wanted.keyid
""".replace("{state}", STATE_NOW)

# With an equality join, a generic plan made on an empty table may use another index on (tenant, stream) and scan the
# whole stream. A row range with ORDER BY and LIMIT 1 leaves the planner only the index with that order.
LOOK_UP: LiteralString = """
SELECT true, i.tenant, i.stream, uuid_send(i.event_id), i.event_identity
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(event_ids)s::uuid[]) AS w (tenant, stream, event_id)
CROSS JOIN LATERAL (
    SELECT * FROM identities i
    WHERE (i.tenant, i.stream, i.event_id) >= (w.tenant, w.stream, w.event_id)
      AND (i.tenant, i.stream, i.event_id) <= (w.tenant, w.stream, w.event_id)
    ORDER BY i.tenant, i.stream, i.event_id LIMIT 1
) AS i
UNION ALL
SELECT false, i.tenant, i.stream, uuid_send(i.idempotency_hash), uuid_send(i.event_id)
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(hashes)s::uuid[]) AS w (tenant, stream, hash)
CROSS JOIN LATERAL (
    SELECT * FROM identities i
    WHERE (i.tenant, i.stream, i.idempotency_hash) >= (w.tenant, w.stream, w.hash)
      AND (i.tenant, i.stream, i.idempotency_hash) <= (w.tenant, w.stream, w.hash)
    ORDER BY i.tenant, i.stream, i.idempotency_hash LIMIT 1
) AS i
"""

GROUP_LOCK_TIMEOUT: LiteralString = "200ms"
"""Long enough for another process's group to commit. All tenants wait meanwhile."""
GROUP_BOUNDS: LiteralString = SET_BOUNDS_AND_PLANS.replace(
    f"'lock_timeout', '{LOCK_TIMEOUT}'", f"'lock_timeout', '{GROUP_LOCK_TIMEOUT}'"
)
GROUP_BEGINNING = (BEGINNING[0], Statement(GROUP_BOUNDS)())

_LOCK_STREAMS = Statement(LOCK_STREAMS)
_LOCK_FREE_STREAMS = Statement(f"{LOCK_STREAMS} SKIP LOCKED")
_READ_KEYS = Statement(READ_KEYS)
_LOOK_UP = Statement(LOOK_UP)


async def open_group(connection: Connection, names: Sequence[LookupNames], *, skip_locked: bool) -> OpenGroup:
    """Begin a transaction, lock the streams of `names`, and read their keys and matching identities.

    With `skip_locked`, streams that another transaction has locked are missing from the result, and other locks have
    the usual timeout.
    """
    group = OpenGroup({}, {}, {}, {})
    if not names:
        await exchange(connection, BEGINNING)
        return group
    streams = list({name.stream for name in names})
    keys = list({(name.stream.tenant, name.keyid) for name in names})
    begin, lock_streams = (BEGINNING, _LOCK_FREE_STREAMS) if skip_locked else (GROUP_BEGINNING, _LOCK_STREAMS)
    lock = lock_streams(
        tenants=arrays.texts([key.tenant for key in streams]),
        streams=arrays.int8s([key.stream for key in streams]),
    )
    read = _READ_KEYS(
        tenants=arrays.texts([tenant for tenant, _ in keys]),
        keyids=arrays.texts([keyid for _, keyid in keys]),
    )
    look_up = _LOOK_UP(
        tenants=arrays.texts([name.stream.tenant for name in names]),
        streams=arrays.int8s([name.stream.stream for name in names]),
        event_ids=arrays.uuids([name.event_id for name in names]),
        hashes=arrays.uuids([name.idempotency_hash for name in names]),
    )
    *_, locked, states, found = await exchange(connection, [*begin, lock, read, look_up])
    for tenant, stream, floor, contiguous, highest, above, retired, retention_s in locked.rows:
        cursor = Cursor(floor, contiguous, highest, bitmap_from_bytes(above))
        group.streams[StreamKey(tenant, stream)] = LockedStream(cursor, retired, retention_s)
    for tenant, keyid, state in states.rows:
        group.keys[tenant, keyid] = KeyState(state)
    for by_event_id, tenant, stream, name, value in found.rows:
        matches = group.identity_of_event if by_event_id else group.event_of_idempotency_hash
        matches[StreamKey(tenant, stream), name] = value
    return group


# The last line divides by zero unless every cursor was updated. Only a bug or a foreign trigger can cause that, but it
# must fail before COMMIT: otherwise a retry would be acknowledged as a duplicate.
WRITE: LiteralString = """
WITH retained AS (
    INSERT INTO identities
        (tenant, stream, sequence, event_id, idempotency_hash, event_identity, keyid, accepted_at)
    SELECT n.*, clock_timestamp()
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(event_id)s::uuid[],
                %(idempotency_hash)s::uuid[], %(event_identity)s::bytea[], %(keyid)s::text[]) AS n
), stored AS (
    INSERT INTO payloads (tenant, stream, sequence, payload, signature, expires_at)
    SELECT n.tenant, n.stream, n.sequence, n.payload, n.signature,
           clock_timestamp() + make_interval(secs => n.retention_s)
    FROM unnest(%(tenant)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[], %(payload)s::bytea[],
                %(signature)s::bytea[], %(retention_s)s::bigint[])
         AS n (tenant, stream, sequence, payload, signature, retention_s)
), audited AS (
    INSERT INTO audit_events (tenant, project, account, device, outcome, reason, event_identity, undecodable,
                              occurrences, correlation_id, salt, action)
    SELECT n.*
    FROM unnest(%(a_tenant)s::text[], %(a_project)s::text[], %(a_account)s::text[], %(a_device)s::text[],
                %(a_outcome)s::text[], %(a_reason)s::text[], %(a_event_identity)s::bytea[],
                %(a_undecodable)s::bool[], %(a_occurrences)s::bigint[], %(a_correlation_id)s::uuid[],
                %(a_salt)s::bytea[], %(a_action)s::text[]) AS n
), moved AS (
    UPDATE streams s SET contiguous = n.contiguous, highest = n.highest, above = n.above
    FROM unnest(%(s_tenant)s::text[], %(s_stream)s::bigint[], %(s_contiguous)s::bigint[], %(s_highest)s::bigint[],
                %(s_above)s::bytea[]) AS n (tenant, stream, contiguous, highest, above)
    WHERE s.tenant = n.tenant AND s.stream = n.stream
    RETURNING 1
)
SELECT 1 / (count(*) = cardinality(%(s_stream)s::bigint[]))::int FROM moved
"""

# The stream's lock keeps two transactions from writing the same row.
RECORD_KEY_USES: LiteralString = """
INSERT INTO key_uses (tenant, keyid, stream, last_at, kept_until)
SELECT n.tenant, n.keyid, n.stream, clock_timestamp(), clock_timestamp() + make_interval(secs => n.retention_s)
FROM unnest(%(tenant)s::text[], %(keyid)s::text[], %(stream)s::bigint[], %(retention_s)s::bigint[])
     AS n (tenant, keyid, stream, retention_s)
ON CONFLICT (tenant, keyid, stream) DO UPDATE
SET last_at = greatest(key_uses.last_at, excluded.last_at),
    kept_until = greatest(key_uses.kept_until, excluded.kept_until)
"""
_RECORD_KEY_USES = Statement(RECORD_KEY_USES)
_WRITE = Statement(WRITE)


async def commit_group(
    connection: Connection,
    witness: CommitWitness,
    *,
    retained: Sequence[RetainedRow],
    audits: Sequence[AuditRow],
    cursors: dict[StreamKey, Cursor],
    uses: Sequence[KeyUse],
) -> None:
    """Write the rows and commit. Raises Unavailable or psycopg.Error unless the commit is confirmed."""
    write = _WRITE(
        tenant=arrays.texts([row.names.stream.tenant for row in retained]),
        stream=arrays.int8s([row.names.stream.stream for row in retained]),
        sequence=arrays.int8s([row.sequence for row in retained]),
        event_id=arrays.uuids([row.names.event_id for row in retained]),
        idempotency_hash=arrays.uuids([row.names.idempotency_hash for row in retained]),
        event_identity=arrays.byteas([row.event_identity for row in retained]),
        keyid=arrays.texts([row.names.keyid for row in retained]),
        payload=arrays.byteas([row.payload for row in retained]),
        signature=arrays.byteas([row.signature for row in retained]),
        retention_s=arrays.int8s([row.retention_s for row in retained]),
        a_tenant=arrays.texts([row.tenant for row in audits]),
        a_project=arrays.texts([row.project for row in audits]),
        a_account=arrays.texts([row.account for row in audits]),
        a_device=arrays.texts([row.device for row in audits]),
        a_outcome=arrays.texts([row.outcome for row in audits]),
        a_reason=arrays.texts([row.reason for row in audits]),
        a_event_identity=arrays.byteas([row.event_identity for row in audits]),
        a_undecodable=arrays.bools([row.undecodable for row in audits]),
        a_occurrences=arrays.int8s([row.occurrences for row in audits]),
        a_correlation_id=arrays.uuids([row.correlation_id for row in audits]),
        a_salt=arrays.byteas([row.salt for row in audits]),
        a_action=arrays.texts([row.action for row in audits]),
        s_tenant=arrays.texts([key.tenant for key in cursors]),
        s_stream=arrays.int8s([key.stream for key in cursors]),
        s_contiguous=arrays.int8s([cursor.contiguous for cursor in cursors.values()]),
        s_highest=arrays.int8s([cursor.highest for cursor in cursors.values()]),
        s_above=arrays.byteas([bitmap_to_bytes(cursor.above) for cursor in cursors.values()]),
    )
    calls = [write]
    if uses:
        calls.append(
            _RECORD_KEY_USES(
                tenant=arrays.texts([use.tenant for use in uses]),
                keyid=arrays.texts([use.keyid for use in uses]),
                stream=arrays.int8s([use.stream for use in uses]),
                retention_s=arrays.int8s([use.retention_s for use in uses]),
            )
        )
    *_, committed = await exchange(connection, [*calls, COMMIT])
    witness.require_commit(committed.tag)
