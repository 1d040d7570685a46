"""The SQL of a group commit, in two round trips: `open_group` locks and reads, `commit_group` writes and commits.

Streams are locked in id order, so two groups cannot deadlock. The reads are separate statements, so their snapshots are
taken after the locks are held. The transaction allows only index scans and nested loops: each envelope costs a few
index probes regardless of statistics. A test checks the plans.
"""

from collections.abc import Collection, Sequence
from typing import ClassVar, LiteralString
from uuid import UUID

from msgspec import Struct

from postseal.database import arrays, clock
from postseal.database.exchange import Statement, exchange, probe_locks
from postseal.database.transaction import (
    BEGIN_WITH_INDEX_PLANS,
    COMMIT,
    LOCK_TIMEOUT,
    SET_BOUNDS_AND_PLANS,
    SET_PLANS,
    CommitWitness,
    Connection,
    begin_with,
)
from postseal.errors import Reason
from postseal.registry.authentication import Caller
from postseal.registry.feed import FeedKey, FeedRange, append_call
from postseal.registry.keys import STATE_NOW
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, StreamKey, bitmap_from_bytes, bitmap_to_bytes

ENVELOPE_ACTION = "envelope"  # in audit events


class Arrival(Struct, frozen=True, gc=False):
    """An envelope that passed checks 1 to 4, unless it has a `kind_refusal`."""

    caller: Caller
    project: str
    stream: StreamKey
    keyid: str
    event_id: bytes
    idempotency_hash: bytes  # the first 16 bytes of the idempotency key's SHA-256
    sequence: int
    event_identity: bytes
    payload: bytes
    signature: bytes
    correlation_id: bytes
    kind_refusal: AuditOnly | None = None  # set if the custom kind is unknown, or its schema refuses the data
    traceparent: str | None = None
    undecodable: ClassVar[bool] = False
    occurrences: ClassVar[int] = 1
    action: ClassVar[str] = ENVELOPE_ACTION

    @property
    def feed(self) -> FeedKey:
        """The feed that the event enters."""
        return FeedKey(self.stream.tenant, self.project)

    def __repr__(self) -> str:
        return f"Arrival({self.event_identity.hex()})"  # Keep the payload and signature out of logs.


class AuditOnly(Struct, frozen=True, gc=False):
    """A refusal from before check 5. Only its audit event is committed."""

    caller: Caller
    reason: Reason
    correlation_id: bytes
    project: str | None = None
    event_identity: bytes | None = None
    undecodable: bool = False
    occurrences: int = 1
    detail: str = ""
    action: str = ENVELOPE_ACTION


Entry = Arrival | AuditOnly
KeyUses = dict[tuple[StreamKey, str], int]
"""The retention in seconds of new payloads, by stream and keyid."""


class LockedStream(Struct, frozen=True, gc=False):
    """A stream under this transaction's lock."""

    project: str
    producer: str
    cursor: Cursor
    retired: bool
    retention_s: int


class Group(Struct):
    """The rows that a group has read under its stream locks, and the rows that it collects for the commit."""

    streams: dict[StreamKey, LockedStream] = {}
    keys: dict[tuple[str, str], KeyState] = {}  # by tenant and keyid; a missing key was removed
    identity_of_event: dict[tuple[StreamKey, bytes], bytes] = {}
    event_of_idempotency_hash: dict[tuple[StreamKey, bytes], bytes] = {}
    fenced: set[str] = set()  # moving tenants, whose refusals must write no audit event

    to_store: list[Arrival] = []  # the envelopes that are neither duplicates nor refused
    audits: list[tuple[Entry, str, Reason | None]] = []  # entry, outcome, reason
    cursors: dict[StreamKey, Cursor] = {}  # only the changed ones
    heads: dict[FeedKey, int] = {}  # the last position of each feed that the commit has advanced


LOCK_STREAMS: LiteralString = """
SELECT s.tenant, s.stream, s.project, s.producer, s.floor, s.contiguous, s.highest, s.above, s.retired, s.archived,
       extract(epoch FROM coalesce(p.payload_retention, t.payload_retention))::bigint
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS wanted (tenant, stream)
JOIN streams s ON s.tenant = wanted.tenant AND s.stream = wanted.stream
LEFT JOIN projects p ON p.tenant = s.tenant AND p.project = s.project
LEFT JOIN tenants t ON t.tenant = s.tenant
WHERE (SELECT true FROM fences WHERE fences.tenant = s.tenant) IS NULL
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
# whole stream. A range with ORDER BY and LIMIT 1 leaves the planner only the index with that order.
LOOK_UP: LiteralString = """
SELECT true, i.tenant, i.stream, uuid_send(i.event_id), i.event_identity
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(event_ids)s::uuid[]) AS w (tenant, stream, event_id)
CROSS JOIN LATERAL (
    SELECT * FROM identities i
    WHERE i.tenant = ANY (ARRAY[w.tenant]) AND i.stream = w.stream AND i.event_id BETWEEN w.event_id AND w.event_id
    ORDER BY i.tenant, i.stream, i.event_id LIMIT 1
) AS i
UNION ALL
SELECT false, i.tenant, i.stream, uuid_send(i.idempotency_hash), uuid_send(i.event_id)
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(hashes)s::uuid[]) AS w (tenant, stream, hash)
CROSS JOIN LATERAL (
    SELECT * FROM identities i
    WHERE i.tenant = ANY (ARRAY[w.tenant]) AND i.stream = w.stream AND i.idempotency_hash BETWEEN w.hash AND w.hash
    ORDER BY i.tenant, i.stream, i.idempotency_hash LIMIT 1
) AS i
"""

GROUP_LOCK_TIMEOUT: LiteralString = "200ms"
"""Long enough for another process's group to commit, but short because all tenants wait while a group does."""
GROUP_BOUNDS: LiteralString = SET_BOUNDS_AND_PLANS.replace(
    f"'lock_timeout', '{LOCK_TIMEOUT}'", f"'lock_timeout', '{GROUP_LOCK_TIMEOUT}'"
)
BEGIN_GROUP = begin_with(GROUP_BOUNDS)

_LOCK_STREAMS = Statement(LOCK_STREAMS)
_LOCK_FREE_STREAMS = Statement(f"{LOCK_STREAMS} SKIP LOCKED")
_READ_KEYS = Statement(READ_KEYS)
_READ_FENCES = Statement("SELECT tenant FROM fences WHERE tenant = ANY (%(tenants)s::text[])")
_LOOK_UP = Statement(LOOK_UP)


async def open_group(
    connection: Connection, entries: Sequence[Entry], *, default_retention_s: int, skip_locked: bool
) -> Group:
    """Begin a transaction, lock the streams of `entries`, and read their keys and matching identities.

    With `skip_locked`, streams that another transaction has locked are missing from the result, and other locks have
    the usual timeout. The streams of a fenced tenant are always missing.
    """
    group = Group()
    arrivals = [entry for entry in entries if isinstance(entry, Arrival)]
    refused = list({entry.caller.tenant for entry in entries if isinstance(entry, AuditOnly)})
    read_fences = [_READ_FENCES(tenants=arrays.texts(refused))] if refused else []
    if not arrivals:
        fences = (await exchange(connection, [*BEGIN_WITH_INDEX_PLANS, *read_fences]))[len(BEGIN_WITH_INDEX_PLANS) :]
        group.fenced.update(tenant for result in fences for (tenant,) in result.rows)
        return group
    streams = list({each.stream for each in arrivals})
    keys = list({(each.stream.tenant, each.keyid) for each in arrivals})
    begin, lock_streams = (BEGIN_WITH_INDEX_PLANS, _LOCK_FREE_STREAMS) if skip_locked else (BEGIN_GROUP, _LOCK_STREAMS)
    lock = lock_streams(
        tenants=arrays.texts([key.tenant for key in streams]),
        streams=arrays.int8s([key.stream for key in streams]),
    )
    read = _READ_KEYS(
        tenants=arrays.texts([tenant for tenant, _ in keys]),
        keyids=arrays.texts([keyid for _, keyid in keys]),
    )
    look_up = _LOOK_UP(
        tenants=arrays.texts([each.stream.tenant for each in arrivals]),
        streams=arrays.int8s([each.stream.stream for each in arrivals]),
        event_ids=arrays.uuids([each.event_id for each in arrivals]),
        hashes=arrays.uuids([each.idempotency_hash for each in arrivals]),
    )
    results = await exchange(connection, [*begin, lock, read, look_up, *read_fences])
    locked, states, found, *fences = results[len(begin) :]
    group.fenced.update(tenant for result in fences for (tenant,) in result.rows)
    with_archive: set[StreamKey] = set()
    for row in locked.rows:
        tenant, stream, project, producer, floor, contiguous, highest, above, retired, archived, retention_s = row
        if archived:
            with_archive.add(StreamKey(tenant, stream))
        cursor = Cursor(floor, contiguous, highest, bitmap_from_bytes(above))
        kept_s = default_retention_s if retention_s is None else retention_s
        group.streams[StreamKey(tenant, stream)] = LockedStream(project, producer, cursor, retired, kept_s)
    if missing := list({key.tenant for key in streams if key not in group.streams}):
        [fenced] = await exchange(connection, [_READ_FENCES(tenants=arrays.texts(missing))])
        group.fenced.update(tenant for (tenant,) in fenced.rows)
    for tenant, keyid, state in states.rows:
        group.keys[tenant, keyid] = KeyState(state)
    for by_event_id, tenant, stream, name, value in found.rows:
        matches = group.identity_of_event if by_event_id else group.event_of_idempotency_hash
        matches[StreamKey(tenant, stream), name] = value
    if with_archive:
        await _look_up_archived(connection, group, [each for each in arrivals if each.stream in with_archive])
    return group


_IS_ARCHIVED: LiteralString = """(
    SELECT w.{kind} = ANY (f.members) FROM fingerprints f
    WHERE f.tenant = w.tenant AND f.stream = w.stream AND f.kind = '{kind}' AND f.first <= w.{kind}
    ORDER BY f.first DESC LIMIT 1
)"""
# Returns a row for each envelope whose event id or idempotency key is archived: its number, counted from 1, and whether
# the event id, the key and the event identity are archived.
LOOK_UP_ARCHIVED: LiteralString = """
SELECT w.number, {e}, {k}, {i}
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(event_ids)s::uuid[], %(hashes)s::uuid[],
            %(identities)s::uuid[]) WITH ORDINALITY AS w (tenant, stream, e, k, i, number)
WHERE {e} OR {k}
""".format(e=_IS_ARCHIVED.format(kind="e"), k=_IS_ARCHIVED.format(kind="k"), i=_IS_ARCHIVED.format(kind="i"))
_LOOK_UP_ARCHIVED = Statement(LOOK_UP_ARCHIVED)
_ANOTHER = b"archived"
"""A placeholder for an archived identity or event id. It equals no real one, so `decide` reports a conflict."""


async def _look_up_archived(connection: Connection, group: Group, arrivals: Sequence[Arrival]) -> None:
    """Add the matches among archived events, in a third round trip, so that archiving changes no event's outcome."""
    look_up = _LOOK_UP_ARCHIVED(
        tenants=arrays.texts([each.stream.tenant for each in arrivals]),
        streams=arrays.int8s([each.stream.stream for each in arrivals]),
        event_ids=arrays.uuids([each.event_id for each in arrivals]),
        hashes=arrays.uuids([each.idempotency_hash for each in arrivals]),
        identities=arrays.uuids([each.event_identity[:16] for each in arrivals]),
    )
    [found] = await exchange(connection, [look_up])
    for number, has_event_id, has_key, has_identity in found.rows:
        arrival = arrivals[int(number) - 1]
        if has_identity:
            group.identity_of_event[arrival.stream, arrival.event_id] = arrival.event_identity
        elif has_event_id:
            group.identity_of_event.setdefault((arrival.stream, arrival.event_id), _ANOTHER)
        if has_key:
            group.event_of_idempotency_hash[arrival.stream, arrival.idempotency_hash] = _ANOTHER


READ_LOCKED_FEEDS: LiteralString = """
SELECT tenant, project, head
FROM unnest(%(tenants)s::text[], %(projects)s::text[]) AS wanted (tenant, project) JOIN feeds f USING (tenant, project)
WHERE (
    SELECT true FROM feeds free WHERE free.tenant = f.tenant AND free.project = f.project FOR NO KEY UPDATE SKIP LOCKED
) IS NULL
"""
_READ_LOCKED_FEEDS = Statement(READ_LOCKED_FEEDS)


class StalledFeeds:
    """Finds the feeds that a group must not wait for, such as feeds locked by a frozen process.

    A feed that several processes append to is almost always locked too, but its head advances.
    """

    def __init__(self) -> None:
        self._locked_heads: dict[FeedKey, int] = {}

    async def find(self, connection: Connection, feeds: Collection[FeedKey]) -> set[FeedKey]:
        """Return the locked feeds, except feeds whose head has advanced since the last call. Needs a transaction."""
        read = _READ_LOCKED_FEEDS(
            tenants=arrays.texts([feed.tenant for feed in feeds]),
            projects=arrays.texts([feed.project for feed in feeds]),
        )
        heads = {FeedKey(tenant, project): head for tenant, project, head in await probe_locks(connection, read)}
        earlier = {feed: self._locked_heads.pop(feed, None) for feed in feeds}
        self._locked_heads |= heads
        return {feed for feed, head in heads.items() if earlier[feed] in (None, head)}

    async def skip(self, connection: Connection, group: Group, entries: Sequence[Entry]) -> None:
        """Remove the streams of stalled feeds from an open group, as if they were locked elsewhere."""
        feeds = {entry.stream: entry.feed for entry in entries if isinstance(entry, Arrival)}
        stalled = await self.find(connection, set(feeds.values()))
        for stream, feed in feeds.items():
            if feed in stalled:
                group.streams.pop(stream, None)


# Calls of `unnest` in a select list advance together. In FROM, each array would first be copied to a tuple store.
#
# The expiry counts from the later of the database's time and this machine's, so that a slow clock cannot shorten it.
#
# The last line divides by zero unless every cursor was updated. Only a bug or a trigger that we did not create can
# cause that. The failure must come before COMMIT: otherwise a retry would be acknowledged as a duplicate.
WRITE: LiteralString = """
WITH retained AS (
    INSERT INTO identities
        (tenant, stream, sequence, event_id, idempotency_hash, event_identity, keyid, accepted_at)
    SELECT unnest(%(tenant)s::text[]), unnest(%(stream)s::bigint[]), unnest(%(sequence)s::bigint[]),
           unnest(%(event_id)s::uuid[]), unnest(%(idempotency_hash)s::uuid[]), unnest(%(event_identity)s::bytea[]),
           unnest(%(keyid)s::text[]), clock_timestamp()
), stored AS (
    INSERT INTO payloads (tenant, stream, sequence, payload, signature, traceparent, expires_at)
    SELECT unnest(%(tenant)s::text[]), unnest(%(stream)s::bigint[]), unnest(%(sequence)s::bigint[]),
           unnest(%(payload)s::bytea[]), unnest(%(signature)s::bytea[]), unnest(%(traceparent)s::text[]),
           greatest(clock_timestamp(), to_timestamp(%(now_s)s::bigint))
           + make_interval(secs => unnest(%(retention_s)s::bigint[]))
), audited AS (
    INSERT INTO audit_events (tenant, project, account, device, outcome, reason, event_identity, undecodable,
                              occurrences, correlation_id, action)
    SELECT unnest(%(a_tenant)s::text[]), unnest(%(a_project)s::text[]), unnest(%(a_account)s::text[]),
           unnest(%(a_device)s::text[]), unnest(%(a_outcome)s::text[]), unnest(%(a_reason)s::text[]),
           unnest(%(a_event_identity)s::bytea[]), unnest(%(a_undecodable)s::bool[]),
           unnest(%(a_occurrences)s::bigint[]), unnest(%(a_correlation_id)s::uuid[]), unnest(%(a_action)s::text[])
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
SELECT n.tenant, n.keyid, n.stream, clock_timestamp(),
       greatest(clock_timestamp(), to_timestamp(%(now_s)s::bigint)) + make_interval(secs => n.retention_s)
FROM unnest(%(tenant)s::text[], %(keyid)s::text[], %(stream)s::bigint[], %(retention_s)s::bigint[])
     AS n (tenant, keyid, stream, retention_s)
ON CONFLICT (tenant, keyid, stream) DO UPDATE
SET last_at = greatest(key_uses.last_at, excluded.last_at),
    kept_until = greatest(key_uses.kept_until, excluded.kept_until)
"""
_RECORD_KEY_USES = Statement(RECORD_KEY_USES)
_WRITE = Statement(WRITE)


async def commit_group(connection: Connection, witness: CommitWitness, group: Group, uses: KeyUses) -> None:
    """Write the rows and commit. Raises Unavailable or psycopg.Error unless the commit is confirmed."""
    to_store, cursors = group.to_store, group.cursors
    audits = [entry for entry, _, _ in group.audits]
    now_s = arrays.int8(int(clock.unix_time()))
    write = _WRITE(
        now_s=now_s,
        tenant=arrays.texts([row.stream.tenant for row in to_store]),
        stream=arrays.int8s([row.stream.stream for row in to_store]),
        sequence=arrays.int8s([row.sequence for row in to_store]),
        event_id=arrays.uuids([row.event_id for row in to_store]),
        idempotency_hash=arrays.uuids([row.idempotency_hash for row in to_store]),
        event_identity=arrays.byteas([row.event_identity for row in to_store]),
        keyid=arrays.texts([row.keyid for row in to_store]),
        payload=arrays.byteas([row.payload for row in to_store]),
        signature=arrays.byteas([row.signature for row in to_store]),
        traceparent=arrays.texts([row.traceparent for row in to_store]),
        retention_s=arrays.int8s([group.streams[row.stream].retention_s for row in to_store]),
        a_tenant=arrays.texts([row.caller.tenant for row in audits]),
        a_project=arrays.texts([row.project for row in audits]),
        a_account=arrays.texts([row.caller.account for row in audits]),
        a_device=arrays.texts([row.caller.device for row in audits]),
        a_outcome=arrays.texts([outcome for _, outcome, _ in group.audits]),
        a_reason=arrays.texts([reason for _, _, reason in group.audits]),
        a_event_identity=arrays.byteas([row.event_identity for row in audits]),
        a_undecodable=arrays.bools([row.undecodable for row in audits]),
        a_occurrences=arrays.int8s([row.occurrences for row in audits]),
        a_correlation_id=arrays.uuids([row.correlation_id for row in audits]),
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
                now_s=now_s,
                tenant=arrays.texts([key.tenant for key, _ in uses]),
                keyid=arrays.texts([keyid for _, keyid in uses]),
                stream=arrays.int8s([key.stream for key, _ in uses]),
                retention_s=arrays.int8s(list(uses.values())),
            )
        )
    ranges = [
        FeedRange(FeedKey(key.tenant, locked.project), key.stream, locked.cursor.contiguous + 1, cursor.contiguous)
        for key, cursor in cursors.items()
        if (locked := group.streams[key]).cursor.contiguous < cursor.contiguous
    ]
    if ranges:  # Last, because other groups of these projects wait from here until the commit.
        calls.append(append_call(ranges))
    *_, appended, committed = await exchange(connection, [*calls, COMMIT])
    witness.require_commit(committed.tag)
    if ranges:
        group.heads.update({FeedKey(tenant, project): head for tenant, project, head in appended.rows})


FIND_ADDRESSEE: LiteralString = """
SELECT d.project, d.destination, v.event_identity
FROM (
    SELECT v.tenant, v.stream, v.event_identity FROM deliveries v
    WHERE v.tenant = %(tenant)s AND v.delivery BETWEEN %(command)s AND %(command)s ORDER BY v.delivery LIMIT 1
) AS v
CROSS JOIN LATERAL (
    SELECT d.project, d.destination FROM destinations d
    WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream ORDER BY d.stream LIMIT 1
) AS d
"""


async def find_addressee(connection: Connection, tenant: str, command: UUID) -> tuple[str, str, bytes] | None:
    """Return the project and the device to which a command was sent, and the command's event identity."""
    await connection.execute(f"SELECT {SET_PLANS}")
    cursor = await connection.execute(FIND_ADDRESSEE, {"tenant": tenant, "command": command})
    return await cursor.fetchone()
