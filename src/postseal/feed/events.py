"""Reading a project's feed (protocol section 10). `registry/feed.py` assigns its positions.

A restore can give a position to another event. Each item therefore has a `check`: the time at which its range was
appended. A reader sends the check back with its position, and a mismatch is refused.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from itertools import islice
from math import ceil
from typing import Annotated, Any, Final, Literal, LiteralString, NamedTuple

import msgspec
from msgspec import UNSET, Meta, Raw, Struct, UnsetType

from postseal.database import arrays, clock
from postseal.database.exchange import Call, Statement, exchange
from postseal.database.pool import Connection, Database
from postseal.database.transaction import SET_PLANS, read_rows
from postseal.errors import Reason, Refused, Unavailable
from postseal.registry.authentication import BYTES_PER_PERMIT
from postseal.registry.feed import FeedKey
from postseal.registry.fields import EPOCH, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT
from postseal.wire.envelope import MAX_INTEGER, wrap

CLOUDEVENTS: Final = "application/cloudevents-batch+json"
PAGE_BYTES = 1024 * 1024
"""A page ends with the event that brings the payloads read to this size."""
ENVELOPE_FACTOR: Final = 7 / 3  # With its envelope, an item contains its payload a second time, in base64.
MAX_EVENTS = 1_000
"""Maximum events that one read scans when it filters by kind."""
MAX_RANGES = 5_000
"""Maximum ranges that one read scans when it filters by device or partition."""
ITEM_BYTES = 300  # The approximate size of an item without its data.
RANGES_PER_PERMIT = 32
MAX_PARTITIONS: Final = 64

Position = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]
EncodedEnvelope = Annotated[Any, Meta(extra_json_schema={"$ref": "#/components/schemas/Envelope"})]
KindFilter = Annotated[
    Annotated[str, Meta(pattern=r"^[!-~]+\Z", max_length=128)] | None, doc("Only events of this kind.")
]


class FeedItem(Result):
    """An `event`, an event whose payload has `expired`, or the `closed` range `sequence` to `lastSequence`.

    A `trimmed` item stands for all positions up to its own, which were removed after their payloads expired.
    """

    position: int
    type: Literal["event", "expired", "closed", "trimmed"]
    check: str
    device: str | UnsetType = UNSET
    sequence: int | UnsetType = UNSET
    last_sequence: int | UnsetType = UNSET
    event_id: str | UnsetType = UNSET
    event_identity: str | UnsetType = UNSET
    accepted_at_ms: int | UnsetType = UNSET
    issued_at_ms: int | UnsetType = UNSET
    kind: str | UnsetType = UNSET
    data: Annotated[Any, Meta(extra_json_schema={"type": "object"})] = UNSET
    envelope: EncodedEnvelope = UNSET


class FeedPage(Result):
    """Items in order. Continue with `after=next` and `check`. More follows if `next` is below `head`."""

    items: list[FeedItem]
    next: int
    check: str
    head: int
    warning: Annotated[str, doc("Set on an empty last page if the kind or device does not exist.")] | UnsetType = UNSET


class Selection(Struct, frozen=True):
    """The part of a feed to read. `partition` counts from 1."""

    device: str | None = None
    kind: str | None = None
    partition: int = 1
    partitions: int = 1


EVERYTHING: Final = Selection()


class _Range(NamedTuple):
    first_position: int
    last_position: int
    check: str
    is_selected: bool
    device: str
    stream: int
    first_sequence: int
    last_sequence: int
    is_closed: bool

    def item(self, position: int) -> FeedItem:
        if self.is_closed:
            return FeedItem(position, "closed", self.check, self.device, self.first_sequence, self.last_sequence)
        return FeedItem(
            position, "event", self.check, self.device, self.first_sequence + position - self.first_position
        )


# The scan starts with the range that contains `after`, to compare its check. The first and last ranges are returned
# even if they are not selected, because they show what the scan has covered. One statement reads the head and the
# ranges, so that they agree.
READ_RANGES: LiteralString = """
WITH scanned AS MATERIALIZED (
    SELECT * FROM feed_ranges
    WHERE tenant = %(tenant)s::text AND project = %(project)s::text AND last_position >= %(after)s::bigint
    ORDER BY last_position LIMIT %(limit)s::bigint
), matched AS (
    SELECT r.*, s.producer,
           %(device)s::text IN ('', s.producer) AND (%(partitions)s::bigint = 1 OR %(partition)s::bigint = 1 + mod(
               ('x' || left(encode(sha256(s.producer::bytea), 'hex'), 4))::bit(16)::int, %(partitions)s::bigint
           )) AS selected
    FROM scanned r
    CROSS JOIN LATERAL (
        SELECT producer FROM streams s WHERE s.tenant = r.tenant AND s.stream BETWEEN r.stream AND r.stream
        ORDER BY s.stream LIMIT 1
    ) AS s
)
SELECT f.head, last_position - CASE WHEN closed THEN 0 ELSE last_sequence - first_sequence END, last_position,
       encode(timestamptz_send(appended_at), 'hex'), selected, producer, stream, first_sequence, last_sequence, closed
FROM feeds f
LEFT JOIN matched ON selected
     OR last_position IN ((SELECT min(last_position) FROM scanned), (SELECT max(last_position) FROM scanned))
WHERE f.tenant = %(tenant)s::text AND f.project = %(project)s::text
ORDER BY last_position
"""

# An expired payload is hidden even before the sweep deletes it, unless the tenant has a legal hold. `octet_length` does
# not fetch a large payload, so the rows beyond `max_bytes` cost only their index probes.
READ_EVENTS: LiteralString = """
SELECT event_id::text, event_identity,
       floor(extract(epoch FROM greatest(least(accepted_at, '9999-01-01Z'), 'epoch')) * 1000)::bigint,
       keyid, payload, signature, traceparent
FROM (
    SELECT *, sum(octet_length(payload)) OVER earlier AS earlier_bytes
    FROM unnest(%(streams)s::bigint[], %(sequences)s::bigint[]) WITH ORDINALITY AS w (stream, sequence, number)
    LEFT JOIN LATERAL (
        SELECT event_id, event_identity, accepted_at, keyid FROM identities i
        WHERE i.tenant = %(tenant)s::text AND i.stream = w.stream AND i.sequence BETWEEN w.sequence AND w.sequence
        ORDER BY i.sequence LIMIT 1
    ) AS i ON true
    LEFT JOIN LATERAL (
        SELECT payload, signature, traceparent, expires_at FROM payloads p
        WHERE p.tenant = %(tenant)s::text AND p.stream = w.stream AND p.sequence = w.sequence LIMIT 1
    ) AS p ON coalesce(least(now(), to_timestamp(%(now_s)s::bigint)) < expires_at, true)
           OR EXISTS (SELECT FROM holds WHERE tenant = %(tenant)s::text)
    WINDOW earlier AS (ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
) AS measured
WHERE coalesce(earlier_bytes, 0) < %(max_bytes)s::bigint
ORDER BY number
"""
_USE_INDEX_PLANS = Statement(f"SELECT {SET_PLANS}")
_READ_RANGES = Statement(READ_RANGES)
_READ_EVENTS = Statement(READ_EVENTS)


class StoredEvent(NamedTuple):
    """A row of READ_EVENTS. An expired event has no payload, and a delivery has no identity."""

    event_id: str
    identity: bytes
    accepted_at_ms: int
    keyid: str
    payload: bytes | None
    signature: bytes
    traceparent: str | None


async def read_stored(
    connection: Connection, tenant: str, places: Sequence[tuple[int | None, ...]], max_bytes: int = PAGE_BYTES
) -> list[StoredEvent]:
    """Return a row for each pair of stream and sequence, up to the row that brings the payloads to `max_bytes`."""
    wanted = {"streams": [stream for stream, _ in places], "sequences": [sequence for _, sequence in places]}
    values = wanted | {"tenant": tenant, "max_bytes": max_bytes, "now_s": ceil(clock.unix_time())}
    return list(map(StoredEvent._make, await (await connection.execute(READ_EVENTS, values)).fetchall()))


class _Route(Struct):
    project: str
    producer: str


class _Payload(Struct, rename="camel"):
    route: _Route
    issued_at_ms: int
    data: Raw


class _Data(Struct):
    kind: str


_PAYLOAD, _DATA = msgspec.json.Decoder(_Payload), msgspec.json.Decoder(_Data)


def _count_permits(items: list[FeedItem]) -> float:
    return sum(ITEM_BYTES + len(item.data or b"") for item in items) / BYTES_PER_PERMIT


class FeedReader:
    """Reads a feed as the ingest role. The caller has authorised the project.

    Methods raise Unavailable, and Refused (`position_lost`) for a position that a restore or a failover has undone.
    `on_query` runs after each wait for a connection, and can refuse the read.
    """

    def __init__(
        self,
        database: Database,
        feed: FeedKey,
        selection: Selection = EVERYTHING,
        *,
        with_envelopes: bool = False,
        on_query: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_query = on_query
        self._database = database
        self._feed = feed
        self._selection = selection
        self._with_envelopes = with_envelopes
        self.permits = 0.0
        """The cost of scanning items that are not returned, in permits of the rate limit."""
        self.traceparents: dict[int, str] = {}
        """By position: the trace context of the commit of each traced event of the latest `read`."""

    async def read(self, after: int, check: str = "", limit: int = DEFAULT_LIMIT) -> FeedPage:
        """Return up to `limit` items that follow `after`. With a selection, a page before the head can be empty."""
        self.traceparents.clear()
        selection = self._selection
        candidates = MAX_EVENTS if selection.kind else limit
        scanned = MAX_RANGES if selection.device else min(MAX_RANGES, candidates * selection.partitions)
        head, ranges = await self._read_ranges(after, check, scanned + 1)
        trimmed = ranges[0].first_position - 1 if ranges else head
        if after < trimmed:
            return FeedPage([FeedItem(trimmed, "trimmed", "")], trimmed, "", head)
        if not ranges:
            return FeedPage([], after, "", head)
        end = ranges[-1]
        if selection == EVERYTHING:
            self.permits = 0.0  # Without a selection, the caller pays only for the size of the page.

        selected = (
            (each.stream, each.item(position))
            for each in ranges
            if each.is_selected
            for position in range(max(after + 1, each.first_position), each.last_position + 1)
        )
        wanted = list(islice(selected, candidates))
        examined = await self._load_events(wanted)
        # Expired events and closed ranges have no kind. They are returned, because they might have matched the filter.
        items = [item for item in examined if not selection.kind or item.kind in (UNSET, selection.kind)]
        if selection.kind:  # The caller pays for the returned items through the size of the response.
            self.permits += _count_permits(examined) - _count_permits(items[:limit])
        if len(items) >= limit:
            last = items[limit - 1]
        elif len(examined) < len(wanted) or len(wanted) == candidates:
            last = examined[-1]
        else:
            return FeedPage(items, end.last_position, end.check, head)
        return FeedPage(items[:limit], last.position, last.check, head)

    async def _read_ranges(self, after: int, check: str, limit: int) -> tuple[int, list[_Range]]:
        head, ranges = _parse_ranges(await self._fetch(_select_ranges(self._feed, self._selection, after, limit)))
        if ranges:
            positions = ranges[-1].last_position - max(after, ranges[0].first_position - 1)
            self.permits += min(limit - 1, positions) / RANGES_PER_PERMIT
        _refuse_if_lost(after, check, head, ranges)
        return head, ranges

    async def _load_events(self, wanted: list[tuple[int, FeedItem]]) -> list[FeedItem]:
        """Fill in the items, each given with its stream. Returns the first items that fit into PAGE_BYTES."""
        if not wanted:
            return []
        rows = await self._fetch(
            _READ_EVENTS(
                tenant=self._feed.tenant.encode(),
                streams=arrays.int8s([stream for stream, _ in wanted]),
                sequences=arrays.int8s([item.sequence or 0 for _, item in wanted]),
                max_bytes=arrays.int8(ceil(PAGE_BYTES / ENVELOPE_FACTOR) if self._with_envelopes else PAGE_BYTES),
                now_s=arrays.int8(ceil(clock.unix_time())),
            )
        )
        items = [item for _, item in wanted[: len(rows)]]
        for item, row in zip(items, rows, strict=True):
            event_id, identity, accepted_at_ms, keyid, payload, signature, traceparent = row
            if item.type == "closed":
                continue
            decoded = None if identity is None or payload is None else _PAYLOAD.decode(payload)
            # The ranges were read in an earlier transaction. A failover can lose an event, and reuse its stream's id.
            if identity is None or (decoded and decoded.route != _Route(self._feed.project, item.device or "")):
                raise Unavailable(
                    f"the event at position {item.position} vanished during the read, as in a failover: "
                    "retry, and run `postseal verify` if this persists"
                )
            item.event_id, item.event_identity, item.accepted_at_ms = event_id, identity.hex(), accepted_at_ms
            if payload is None or decoded is None:
                item.type = "expired"
                continue
            item.issued_at_ms, item.kind, item.data = (
                decoded.issued_at_ms,
                _DATA.decode(decoded.data).kind,
                decoded.data,
            )
            if traceparent:
                self.traceparents[item.position] = traceparent
            if self._with_envelopes:
                item.envelope = Raw(wrap(payload, keyid, signature))
        return items

    async def _fetch(self, call: Call) -> list[tuple[Any, ...]]:
        async def read_feed(connection: Connection) -> list[tuple[Any, ...]]:
            self._on_query()
            return await read_rows(connection, call, tenant=self._feed.tenant)

        return await self._database.exchange(read_feed, tenant=self._feed.tenant)


async def require_position(connection: Connection, feed: FeedKey, position: int, check: str) -> str:
    """Return the item's check. Raise Refused unless the feed has reached `position`, and any given `check` matches.

    Call this in the transaction that reads or stores a cursor. After a failover, any other check would prove nothing.
    """
    _, found = await exchange(connection, [_USE_INDEX_PLANS(), _select_ranges(feed, EVERYTHING, position, 1)])
    head, ranges = _parse_ranges(found.rows)
    _refuse_if_lost(position, check, head, ranges)
    return ranges[0].check if ranges and ranges[0].first_position <= position else ""


def _select_ranges(feed: FeedKey, selection: Selection, after: int, limit: int) -> Call:
    return _READ_RANGES(
        tenant=feed.tenant.encode(),
        project=feed.project.encode(),
        after=arrays.int8(after),
        limit=arrays.int8(limit),
        device=(selection.device or "").encode(),
        partition=arrays.int8(selection.partition),
        partitions=arrays.int8(selection.partitions),
    )


def _parse_ranges(rows: list[tuple[Any, ...]]) -> tuple[int, list[_Range]]:
    """Return the feed's head and the ranges."""
    return rows[0][0] if rows else 0, [_Range._make(row[1:]) for row in rows if row[1] is not None]


def _refuse_if_lost(position: int, check: str, head: int, ranges: list[_Range]) -> None:
    advice = (
        "Check that the position comes from this project's feed. After a restore or a failover of the database, "
        "restart the reader. Without a subscription, read again from position 0, or from a position that you "
        "reached before the lost changes. Clear the stored `check`, and skip each known pair of device and eventId."
    )
    if position > head:
        raise Refused(Reason.POSITION_LOST, f"The feed ends at position {head}, before {position}. {advice}")
    if check and ranges and ranges[0].first_position <= position and check != ranges[0].check:
        raise Refused(Reason.POSITION_LOST, f"Position {position} has another item than the one you read. {advice}")


def encode_cloudevents(feed: FeedKey, items: Sequence[FeedItem]) -> bytes:
    """Encode items as a CloudEvents 1.0 JSON batch. Numbers are strings, because its integers have 32 bits."""
    project = f"/tenants/{feed.tenant}/projects/{feed.project}"
    events: list[dict[str, Any]] = []
    for item in items:
        attributes = {
            "specversion": "1.0",
            "id": item.event_id or f"{item.type}-{item.sequence or item.position}",
            "source": f"{project}/devices/{item.device}" if item.device else project,
            "type": item.kind or f"postseal.feed.{item.type}",
            "subject": item.device,
            "time": item.accepted_at_ms and EPOCH + timedelta(milliseconds=item.accepted_at_ms),
            "position": str(item.position),
            "check": item.check,
            "sequence": item.sequence and f"{item.sequence:016}",  # The extension compares sequences as text.
            "issuedatms": item.issued_at_ms is not UNSET and str(item.issued_at_ms),
            "eventidentity": item.event_identity,
            "envelope": item.envelope and bytes(item.envelope).decode(),
            "datacontenttype": "application/json",
            "data": item.data or item,
        }
        events.append({name: value for name, value in attributes.items() if value})
    return msgspec.json.encode(events)
