"""Appending to the streams of destinations: lock them, find existing deliveries, and insert signed deliveries.

Destinations are locked first and in stream order. The inserted rows cannot conflict with another transaction's rows,
so the transaction waits for no further lock until `finish_appending`.
"""

from collections.abc import Collection, Sequence
from typing import Literal, LiteralString
from uuid import UUID

from msgspec import Struct, convert, field

from postseal.correlation import new_correlation_id
from postseal.database import arrays
from postseal.database.exchange import Statement, exchange, probe_locks
from postseal.database.transaction import LOCK_TIMEOUT, SET_PLANS, Connection
from postseal.database.wal_positions import positions
from postseal.delivery import broadcast_queue
from postseal.delivery.failover import READ_TIMELINE, check_timeline, count_skipped, skip_lost
from postseal.delivery.queue import QueueKey, expire_replaced
from postseal.errors import Unavailable
from postseal.registry import signing_keys
from postseal.registry.fields import from_milliseconds
from postseal.registry.signing_keys import SigningKey
from postseal.rules.delivery import State


def new_id() -> UUID:
    """Return a UUID version 7, which keeps new rows together in an index."""
    return convert(new_correlation_id(), UUID)  # three times as fast as the constructor


class LockedDestination(Struct, gc=False):
    """A destination that this transaction has locked. Its next sequence is `highest` + 1."""

    stream: int
    mode: Literal["push", "pull"]
    highest: int
    pending: int
    max_pending: int
    disabled_reason: str | None = None

    @property
    def is_retired(self) -> bool:
        """Whether the destination's device is retired."""
        return self.disabled_reason == "retired"


class Locked(Struct, frozen=True):
    """Locked destinations by (project, name), with the database time and the active key as read after locking."""

    destinations: dict[tuple[str, str], LockedDestination]
    now_ms: int
    signing_key: SigningKey | None
    has_broadcasts: bool
    names: dict[int, tuple[str, str]]
    """The project and name of each locked stream, including deleted destinations."""
    skipped: dict[int, int]
    """The number of sequences that each stream has just skipped."""


class DeliveryRow(Struct, frozen=True, gc=False):
    """A delivery to insert. `account` and `correlation_id` go into its audit event."""

    stream: int
    sequence: int
    delivery: UUID
    event_id: UUID
    idempotency_key: str
    content_hash: bytes
    event_identity: bytes
    keyid: str
    payload: bytes
    signature: bytes
    mode: str
    attempt_limit: int
    expires_at_ms: int | None
    project: str
    account: str
    correlation_id: UUID = field(default_factory=new_id)
    kind: str | None = None
    replace_key: str | None = None
    traceparent: str | None = None

    def __repr__(self) -> str:
        return f"DeliveryRow({self.event_identity.hex()})"  # keeps the payload out of logs


class Lookup(Struct, frozen=True, gc=False):
    """The identifiers that a new delivery must not share with an existing delivery."""

    stream: int
    idempotency_key: str
    delivery: UUID


class Existing(Struct, frozen=True, gc=False):
    """A delivery that a `Lookup` matched."""

    delivery: UUID
    sequence: int
    content_hash: bytes
    event_identity: bytes
    state: State = State.PENDING


class Found(Struct, frozen=True):
    """Existing deliveries by (stream, idempotency key), by (stream, event id) and by delivery id."""

    by_key: dict[tuple[int, str], Existing]
    by_event: dict[tuple[int, UUID], Existing]
    by_delivery: dict[UUID, Existing]


# Here and below, `BETWEEN x AND x` with `ORDER BY … LIMIT 1` makes the planner probe the intended index even when the
# statistics are stale. A name never moves to another stream, so it can be resolved before the lock is taken.
NAMED: LiteralString = """
    SELECT d.tenant, d.stream, w.project, w.name, d.holder
    FROM unnest(%(tenants)s::text[], %(projects)s::text[], %(names)s::text[]) AS w (tenant, project, name)
    CROSS JOIN LATERAL (
        SELECT d.tenant, d.stream, d.xmax AS holder FROM destinations d
        WHERE d.tenant = w.tenant AND d.project = w.project AND d.destination BETWEEN w.name AND w.name
        ORDER BY d.destination LIMIT 1
    ) AS d
    ORDER BY d.stream
"""

LOCK_DESTINATIONS: LiteralString = """
WITH named AS MATERIALIZED ({named})
SELECT d.project, d.destination, d.stream, d.mode, d.highest, d.max_pending,
       d.disabled_reason, d.timeline
FROM named n
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = n.tenant AND d.stream BETWEEN n.stream AND n.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE
) AS d
""".replace("{named}", NAMED)

# A separate statement gets a snapshot from after the locks were granted. It takes no lock: at worst a destination
# counts as full while a settlement commits.
READ_SETTLED: LiteralString = """
WITH named AS MATERIALIZED ({named})
SELECT h.stream, h.settled
FROM named n
JOIN destination_health h ON h.tenant = ANY (ARRAY[n.tenant]) AND h.stream = n.stream
""".replace("{named}", NAMED)

READ_CLOCK: LiteralString = "SELECT floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint"

_LOCK_AND_READ = [
    Statement(text)
    for text in (
        f"SELECT set_config('lock_timeout', %(lock_timeout)s::text, true), {SET_PLANS}",
        LOCK_DESTINATIONS,
        READ_SETTLED,
        READ_CLOCK,
        signing_keys.FIND_ACTIVE,
        broadcast_queue.HAS_UNFINISHED,
        READ_TIMELINE,
    )
]


FIND_LOCKED: LiteralString = """
WITH named AS MATERIALIZED ({named})
SELECT n.project, n.name, n.holder::text FROM named n
WHERE (
    SELECT true FROM destinations d WHERE d.tenant = n.tenant AND d.stream BETWEEN n.stream AND n.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED
) IS NULL
""".replace("{named}", NAMED)
_FIND_LOCKED = Statement(FIND_LOCKED)


class DestinationLock(Struct, frozen=True):
    """A lock on a destination. `holder` is the id of the transaction that has it."""

    project: str
    destination: str
    holder: str


async def find_locks(connection: Connection, tenant: str, names: Collection[tuple[str, str]]) -> list[DestinationLock]:
    """Return other transactions' locks on these destinations, without waiting. Needs SET_PLANS."""
    return [DestinationLock(*row) for row in await probe_locks(connection, _FIND_LOCKED(**_pack_names(tenant, names)))]


def _pack_names(tenant: str, names: Collection[tuple[str, str]]) -> dict[str, bytes]:
    return {
        "tenants": arrays.repeated(tenant, len(names)),
        "projects": arrays.texts([project for project, _ in names]),
        "names": arrays.texts([name for _, name in names]),
    }


async def lock_destinations(
    connection: Connection, tenant: str, names: Collection[tuple[str, str]], lock_timeout: str = LOCK_TIMEOUT
) -> Locked:
    """Lock destinations by (project, name) in stream order, and set the transaction's lock timeout and plans.

    After a restore or failover, a destination first skips the sequences that its receiver may have seen.
    Call `finish_appending` before the commit.
    """
    parameters = {"tenant": tenant.encode(), "lock_timeout": lock_timeout.encode(), **_pack_names(tenant, names)}
    seen = positions.copy()
    results = await exchange(connection, [statement(**parameters) for statement in _LOCK_AND_READ])
    _, rows, health, [(now_ms,)], keys, unfinished, [newest] = (result.rows for result in results)
    settled = dict(health)
    timeline = await check_timeline(connection, newest, seen)
    behind = [stream for _, _, stream, *_, last_timeline in rows if last_timeline < timeline]
    skipped = await skip_lost(connection, tenant, behind, timeline) if behind else {}
    destinations = {
        (project, name): LockedDestination(
            stream, mode, highest + skipped.get(stream, 0), highest - settled[stream], max_pending, reason
        )
        for project, name, stream, mode, highest, max_pending, reason, _ in rows
        if reason != "deleted"
    }
    by_stream = {stream: (project, name) for project, name, stream, *_ in rows}
    return Locked(destinations, now_ms, SigningKey(*keys[0]) if keys else None, bool(unfinished), by_stream, skipped)


STATE: LiteralString = """
CASE WHEN s.state IS NOT NULL THEN s.state
     WHEN q.stage = 'leased' AND q.due_at > clock_timestamp() THEN 'delivering'
     WHEN q.stage <> 'leased' AND q.expires_at = 'epoch' THEN 'expired'
     ELSE 'pending' END
"""
"""A delivery's state, from `queue` q and `settlements` s.

`expired` is final, so it is never derived from the clock, which can go back. A delivery is `expired` if it was settled
as such, or if it was replaced and has no lease that could still be settled.
"""

FIND_EXISTING: LiteralString = """
SELECT f.matched, f.stream, f.sequence, f.delivery, f.event_id, f.idempotency_key, f.content_hash, f.event_identity,
       {state}
FROM (
    SELECT 'key' AS matched, v.*
    FROM unnest(%(tenants)s::text[], %(streams)s::bigint[], %(keys)s::text[]) AS w (tenant, stream, name)
    CROSS JOIN LATERAL (
        SELECT * FROM deliveries v
        WHERE v.tenant = w.tenant AND v.stream = w.stream AND v.idempotency_key BETWEEN w.name AND w.name
        ORDER BY v.idempotency_key LIMIT 1
    ) AS v
    UNION ALL
    SELECT 'event', v.*
    FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS w (tenant, stream)
    CROSS JOIN LATERAL (
        SELECT * FROM deliveries v
        WHERE v.tenant = w.tenant AND v.stream = w.stream AND v.event_id BETWEEN %(event)s::uuid AND %(event)s::uuid
        ORDER BY v.event_id LIMIT 1
    ) AS v WHERE %(event)s::uuid IS NOT NULL
    UNION ALL
    SELECT 'delivery', v.*
    FROM unnest(%(tenants)s::text[], %(deliveries)s::uuid[]) AS w (tenant, name)
    CROSS JOIN LATERAL (
        SELECT * FROM deliveries v
        WHERE v.tenant = w.tenant AND v.delivery BETWEEN w.name AND w.name
        ORDER BY v.delivery LIMIT 1
    ) AS v
) AS f
LEFT JOIN queue q ON q.tenant = ANY (ARRAY[f.tenant]) AND q.stream = f.stream AND q.sequence = f.sequence
LEFT JOIN settlements s ON s.tenant = ANY (ARRAY[f.tenant]) AND s.stream = f.stream AND s.sequence = f.sequence
""".replace("{state}", STATE)
_FIND_EXISTING = Statement(FIND_EXISTING)


async def find_existing(
    connection: Connection, tenant: str, lookups: Sequence[Lookup], event: UUID | None = None
) -> Found:
    """Find deliveries by `lookups` or by `event` id. Lock the destinations first."""
    parameters = {
        "tenants": arrays.repeated(tenant, len(lookups)),
        "streams": arrays.int8s([lookup.stream for lookup in lookups]),
        "keys": arrays.texts([lookup.idempotency_key for lookup in lookups]),
        "deliveries": arrays.uuids([lookup.delivery.bytes for lookup in lookups]),
        "event": event.bytes if event else None,
    }
    [result] = await exchange(connection, [_FIND_EXISTING(**parameters)])
    found = Found({}, {}, {})
    for matched, stream, sequence, delivery, event_id, key, content_hash, identity, state in result.rows:
        existing = Existing(delivery, sequence, content_hash, identity, State(state))
        if matched == "key":
            found.by_key[stream, key] = existing
        elif matched == "event":
            found.by_event[stream, event_id] = existing
        else:
            found.by_delivery[delivery] = existing
    return found


# This transaction has locked the destinations, so their `ctid` cannot change.
# The audit event omits the replace key itself, which is the sender's own text.
INSERT_DELIVERIES: LiteralString = """
WITH inserted AS (
    INSERT INTO deliveries (tenant, stream, sequence, delivery, event_id, idempotency_key, content_hash,
                            event_identity, keyid, signed_at, expires_at, replace_key)
    SELECT %(tenant)s::text, n.stream, n.sequence, n.delivery, n.event_id, n.idempotency_key, n.content_hash,
           n.event_identity, n.keyid, clock_timestamp(), n.expires_at, n.replace_key
    FROM unnest(%(stream)s::bigint[], %(sequence)s::bigint[], %(delivery)s::uuid[], %(event_id)s::uuid[],
                %(idempotency_key)s::text[], %(content_hash)s::bytea[], %(event_identity)s::bytea[],
                %(keyid)s::text[], %(expires_at)s::timestamptz[], %(replace_key)s::text[])
         AS n (stream, sequence, delivery, event_id, idempotency_key, content_hash, event_identity, keyid, expires_at,
               replace_key)
), stored AS (
    INSERT INTO payloads (tenant, stream, sequence, payload, signature, delivery, keyid, traceparent, kind)
    SELECT %(tenant)s::text, n.*
    FROM unnest(%(stream)s::bigint[], %(sequence)s::bigint[], %(payload)s::bytea[], %(signature)s::bytea[],
                %(delivery)s::uuid[], %(keyid)s::text[], %(traceparent)s::text[], %(kind)s::text[]) AS n
), queued AS (
    INSERT INTO queue (tenant, stream, sequence, mode, due_at, attempt_limit, expires_at)
    SELECT %(tenant)s::text, n.stream, n.sequence, n.mode, least(clock_timestamp(), n.expires_at), n.attempt_limit,
           n.expires_at
    FROM unnest(%(stream)s::bigint[], %(sequence)s::bigint[], %(mode)s::text[], %(attempt_limit)s::bigint[],
                %(expires_at)s::timestamptz[]) AS n (stream, sequence, mode, attempt_limit, expires_at)
), audited AS (
    INSERT INTO audit_events (tenant, project, account, action, outcome, event_identity, correlation_id, detail)
    SELECT %(tenant)s::text, n.project, n.account, 'enqueue', 'accepted', n.event_identity, n.correlation_id,
           CASE WHEN n.replace_key <> '' THEN jsonb_build_object('delivery', n.delivery, 'hasReplaceKey', true) END
    FROM unnest(%(project)s::text[], %(account)s::text[], %(event_identity)s::bytea[], %(correlation_id)s::uuid[],
                %(delivery)s::uuid[], %(replace_key)s::text[])
         AS n (project, account, event_identity, correlation_id, delivery, replace_key)
), assigned AS MATERIALIZED (
    SELECT d.ctid AS row_id, n.lowest, n.highest, n.number
    FROM (
        SELECT tenant, stream, min(sequence) AS lowest, max(sequence) AS highest, count(*) AS number
        FROM unnest(%(tenants)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[]) AS n (tenant, stream, sequence)
        GROUP BY tenant, stream
    ) AS n
    CROSS JOIN LATERAL (
        SELECT d.ctid FROM destinations d WHERE d.tenant = n.tenant AND d.stream BETWEEN n.stream AND n.stream
        ORDER BY d.stream LIMIT 1
    ) AS d
)
UPDATE destinations d SET highest = n.highest
FROM assigned n
WHERE d.ctid = n.row_id AND n.lowest = d.highest + 1 AND n.highest = d.highest + n.number
"""
_INSERT_DELIVERIES = Statement(INSERT_DELIVERIES)


async def insert_deliveries(connection: Connection, tenant: str, rows: Sequence[DeliveryRow]) -> None:
    """Insert deliveries and their audit events. Raises Unavailable if a (locked) destination would get a gap."""
    parameters = {
        "tenant": tenant.encode(),
        "tenants": arrays.repeated(tenant, len(rows)),
        "stream": arrays.int8s([row.stream for row in rows]),
        "sequence": arrays.int8s([row.sequence for row in rows]),
        "delivery": arrays.uuids([row.delivery.bytes for row in rows]),
        "event_id": arrays.uuids([row.event_id.bytes for row in rows]),
        "idempotency_key": arrays.texts([row.idempotency_key for row in rows]),
        "content_hash": arrays.byteas([row.content_hash for row in rows]),
        "event_identity": arrays.byteas([row.event_identity for row in rows]),
        "keyid": arrays.texts([row.keyid for row in rows]),
        "payload": arrays.byteas([row.payload for row in rows]),
        "signature": arrays.byteas([row.signature for row in rows]),
        "traceparent": arrays.texts([row.traceparent for row in rows]),
        "kind": arrays.texts([row.kind for row in rows]),
        "mode": arrays.texts([row.mode for row in rows]),
        "attempt_limit": arrays.int8s([row.attempt_limit for row in rows]),
        "expires_at": arrays.timestamps([from_milliseconds(row.expires_at_ms) for row in rows]),
        "replace_key": arrays.texts([row.replace_key for row in rows]),
        "project": arrays.texts([row.project for row in rows]),
        "account": arrays.texts([row.account for row in rows]),
        "correlation_id": arrays.uuids([row.correlation_id.bytes for row in rows]),
    }
    [result] = await exchange(connection, [_INSERT_DELIVERIES(**parameters)])
    if result.tag != f"UPDATE {len({row.stream for row in rows})}":
        raise Unavailable("the new sequences do not follow the destination's highest sequence: run `postseal verify`")


async def finish_appending(connection: Connection, tenant: str, locked: Locked, replacing: dict[QueueKey, str]) -> None:
    """Expire replaced deliveries and count skipped sequences. `replacing` maps new deliveries to their replace keys.

    Call this once per transaction. A second call could lock rows out of the order that the module `queue` prescribes.
    """
    if replacing:
        await expire_replaced(connection, tenant, replacing)
    if locked.skipped:
        await count_skipped(connection, tenant, locked.skipped)
