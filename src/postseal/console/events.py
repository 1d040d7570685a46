"""The Events pages: the feed or one device's stream, newest first. Their queries run as the ingest role."""

from typing import Annotated, Any, Final, LiteralString

import msgspec
from msgspec import Meta, Raw, Struct

from postseal.console.visit import PAGE_ROWS, Page, Visit
from postseal.database.pool import Connection
from postseal.errors import Reason, Refused
from postseal.feed.events import MAX_EVENTS, KindFilter, Position, StoredEvent, read_stored
from postseal.feed.subscriptions import list_subscriptions
from postseal.feed.webhooks import list_webhooks
from postseal.registry.fields import Id, Request, Time, milliseconds
from postseal.wire import ed25519
from postseal.wire.envelope import MAX_INTEGER, to_base64url, unwrap, wrap

END: Final = MAX_INTEGER + 1


class EventQuery(Request):
    """A page of events. The cursor is a feed position, or a sequence in the stream if `device` is set."""

    device: Id | None = None
    kind: KindFilter = None
    until_ms: Time | None = None
    before: Position = END


class Event(Struct):
    """A stored event. The fields from `kind` on are None once its payload has expired."""

    cursor: int
    device: str
    sequence: int
    event_id: str
    event_identity: str
    accepted_at_ms: int
    keyid: str
    kind: str | None = None
    issued_at_ms: int | None = None
    data: Any = None
    envelope: Any = None


EventPage = tuple[list[Event], int | None]
"""Events, newest first, and the next page's cursor. With a filter on the kind, even an empty page can have one."""


# Both statements return the cursor, device, stream, sequence and time of the events before a cursor.
# The scan of the feed starts with the range that contains the cursor.
OF_FEED: LiteralString = """
SELECT position, s.producer, r.stream, r.last_sequence - (r.last_position - position), r.appended_at
FROM (
    SELECT *, least(last_position, %(before)s - 1) AS newest FROM feed_ranges
    WHERE tenant = %(tenant)s AND project = %(project)s AND NOT closed AND last_position <= coalesce((
        SELECT min(last_position) FROM feed_ranges
        WHERE tenant = %(tenant)s AND project = %(project)s AND last_position >= %(before)s
    ), %(before)s)
    ORDER BY last_position DESC LIMIT %(limit)s + 1
) AS r
CROSS JOIN LATERAL (
    SELECT producer FROM streams WHERE tenant = r.tenant AND stream BETWEEN r.stream AND r.stream
    ORDER BY stream LIMIT 1
) AS s
CROSS JOIN generate_series(r.newest, r.last_position - (r.last_sequence - r.first_sequence), -1) AS position
ORDER BY r.last_position DESC, position DESC LIMIT %(limit)s
"""
OF_DEVICE: LiteralString = """
SELECT sequence AS cursor, %(device)s::text, stream, sequence, accepted_at FROM identities
WHERE tenant = %(tenant)s AND sequence < %(before)s AND stream = (
    SELECT stream FROM streams WHERE tenant = %(tenant)s AND project = %(project)s AND producer = %(device)s
)
ORDER BY sequence DESC LIMIT %(limit)s
"""


async def search(visit: Visit, query: EventQuery, limit: int) -> EventPage:
    """Return a page of events, redacted for the session."""
    rows, cursor = await _read(visit, query, limit)
    return visit.redact(rows), cursor


async def _read(visit: Visit, query: EventQuery, limit: int) -> EventPage:
    tenant = visit.operator.tenant
    scope = {"tenant": tenant, "project": visit.project, "device": query.device}
    max_scanned = MAX_EVENTS if query.kind else limit

    async def scan(connection: Connection, before: int, rows: int) -> list[tuple[Any, ...]]:
        statement = OF_DEVICE if query.device else OF_FEED
        return await (await connection.execute(statement, scope | {"before": before, "limit": rows})).fetchall()

    async def find_time(connection: Connection, until_ms: int) -> int:
        """Find a time's cursor by bisection. An index on the time would slow down every envelope."""
        low, high, middle = 0, END, END
        while low < high:
            found = await scan(connection, middle, 1)
            if found and milliseconds(found[0][-1]) > until_ms:
                high = found[0][0]
            else:
                low = middle
            middle = (low + high + 1) // 2
        return high

    async def read_events(connection: Connection) -> EventPage:
        before = query.before
        if before == END and query.until_ms is not None:
            before = await find_time(connection, query.until_ms)
        places = await scan(connection, before, max_scanned)
        stored = await read_stored(connection, tenant, [place[2:4] for place in places])
        # An event without an identity was archived between the two statements.
        events = [_decode(place, row) for place, row in zip(places, stored, strict=False) if row.identity]
        matches = [event for event in events if query.kind in (None, event.kind)][:limit]
        if len(matches) == limit:
            return matches, matches[-1].cursor
        return matches, None if len(stored) == len(places) < max_scanned else places[len(stored) - 1][0]

    return await visit.read_payloads(read_events)


class _Payload(Struct, rename="camel"):
    issued_at_ms: int
    data: dict[str, Raw]
    """The members stay encoded, because a list shows only the start of each."""


def _decode(place: tuple[Any, ...], row: StoredEvent) -> Event:
    cursor, device, _, sequence, _ = place
    event = Event(cursor, device, sequence, row.event_id, row.identity.hex(), row.accepted_at_ms, row.keyid)
    if row.payload is not None:
        decoded = msgspec.json.decode(row.payload, type=_Payload)
        event.kind, event.issued_at_ms = msgspec.json.decode(decoded.data.pop("kind")), decoded.issued_at_ms
        event.data, event.envelope = decoded.data, Raw(wrap(row.payload, row.keyid, row.signature))
    return event


async def list_page(visit: Visit, query: EventQuery) -> Page:
    """List events. The first page updates as new events arrive."""
    rows, cursor = await search(visit, query, PAGE_ROWS)
    return Page("events.html", rows=rows, next=cursor)


class EventName(Request):
    """One event."""

    device: Id
    sequence: Annotated[int, Meta(ge=1, le=MAX_INTEGER)]


class _Key(Struct):
    public_key: bytes
    state: str


FIND_ARCHIVED: LiteralString = """
SELECT FROM streams
WHERE tenant = %(tenant)s AND project = %(project)s AND producer = %(device)s AND archived >= %(sequence)s
"""


async def event_page(visit: Visit, name: EventName) -> Page:
    """Show an event, and verify its stored bytes with the device's key."""
    rows, _ = await _read(visit, EventQuery(name.device, before=name.sequence + 1), 1)
    if not rows or rows[0].sequence != name.sequence:
        is_archived = await visit.fetch(Struct, FIND_ARCHIVED, name)
        state = "is in the archived part of its stream" if is_archived else "has not arrived"
        raise Refused(Reason.NOT_FOUND, f"sequence {name.sequence} of device {name.device} {state}")
    [event] = rows
    query = "SELECT public_key, state FROM keys WHERE tenant = %(tenant)s AND keyid = %(keyid)s"
    [key] = await visit.fetch(_Key, query, keyid=event.keyid)
    signature, is_verified = None, False
    if event.envelope is not None:
        envelope = unwrap(bytes(event.envelope))
        signature = visit.redact(to_base64url(envelope.signature), "signature")
        is_verified = ed25519.verify(key.public_key, envelope.signed_bytes, envelope.signature)
    return Page("event.html", event=visit.redact(event), key=key, signature=signature, is_verified=is_verified)


async def subscriptions_page(visit: Visit, _: Request) -> Page:
    """List the feed's subscriptions with their lag. A project has at most 100, which is one page."""
    rows = (await visit.run(list_subscriptions, list_subscriptions.request_type(visit.project))).items
    webhooks = (await visit.run(list_webhooks, list_webhooks.request_type(visit.project))).items
    return Page("subscriptions.html", rows=rows, webhooks={each.subscription: each for each in webhooks})
