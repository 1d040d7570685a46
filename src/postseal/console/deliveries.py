"""The Deliveries pages.

The admin API's list operations visit each destination of a project, and every device is a destination. The queries
here scan the deliveries instead, newest first, so their cost does not depend on the size of the fleet.
"""

import hmac
import struct
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Annotated, Any, Final, Literal, LiteralString

from msgspec import Meta, Struct
from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from postseal.console.rendering import redirect
from postseal.console.visit import NONE, PAGE_ROWS, Page, Visit
from postseal.database.pool import Connection
from postseal.delivery.commands import OneCommand, show_command
from postseal.delivery.deliveries import DeliveryDetails, TenantDelivery, advise_on_key, show_delivery
from postseal.delivery.intents import Cursor, IntentQuery, list_intents
from postseal.delivery.store import STATE
from postseal.errors import AdminError, Reason, Refused
from postseal.feed.events import read_stored
from postseal.http.responses import Response
from postseal.registry.fields import EPOCH, Id, Request
from postseal.rules.delivery import Code
from postseal.wire.envelope import MAX_INTEGER, decode_json

MAX_SCANNED = 2_000
"""Deliveries that one page or one count examines. The count of pending deliveries examines destinations instead."""
CURSOR: Final = struct.Struct("!3q")
"""A time in microseconds, a stream and a sequence."""


class DeliveryQuery(Request):
    """A page of deliveries."""

    state: Literal["pending", "dead", "delivered", "expired", "cancelled", "unsigned"] | None = None
    destination: Id | None = None
    code: Code | None = None
    search: Annotated[str, Meta(pattern=r"^[ -~]*\Z", max_length=128)] | None = None
    """A delivery's id or its idempotency key."""
    before: Annotated[str, Meta(pattern=r"^[0-9a-f]{128}\Z")] | None = None
    after: Cursor | None = None
    """The cursor of unsigned intents, which are listed oldest first."""


class DeliveryRow(Struct):
    """A line of the list."""

    delivery: str
    destination: str
    sequence: int
    idempotency_key: str
    state: str
    code: str | None
    attempt: int
    created_at_ms: int
    next_attempt_at_ms: int | None
    cursor: list[int]
    matches: bool | None
    ordinal: int
    stream: int
    is_nats: bool | None
    status: int | None


# The last scanned row is returned even if it does not match, to say where the next page begins. Nested loops keep the
# order of the scan, so the statement stops as soon as the page is full.
_PAGE: LiteralString = """
SELECT *, (
    SELECT CASE WHEN (a.attempt, a.code) = (scanned.attempt, scanned.code) THEN a.status END FROM attempts a
    WHERE a.tenant = %(tenant)s AND a.stream = scanned.stream AND a.sequence = scanned.sequence
    ORDER BY a.attempt DESC LIMIT 1
) AS status
FROM (
    SELECT v.delivery, d.destination, w.sequence, v.idempotency_key, {state} AS state, coalesce(s.code, q.code) AS code,
           coalesce(s.attempt, q.attempt) AS attempt,
           v.signed_at AS created_at,
           CASE WHEN d.disabled_at IS NULL AND q.stage = 'retry' AND isfinite(q.due_at) THEN greatest(q.due_at, (
               SELECT paused_until FROM destination_health h WHERE h.tenant = d.tenant AND h.stream = d.stream
           )) END AS next_attempt_at,
           ARRAY[(extract(epoch FROM w.at) * 1000000)::bigint, w.stream, w.sequence] AS cursor,
           d.project = %(project)s
           AND (%(state)s::text IS NULL OR replace({state}, 'delivering', 'pending') = %(state)s)
           AND (%(code)s::text IS NULL OR coalesce(s.code, q.code) = %(code)s)
           AND (%(search)s::text IS NULL OR v.idempotency_key = %(search)s) AS matches,
           row_number() OVER (ROWS UNBOUNDED PRECEDING) AS ordinal, w.stream, starts_with(d.url, 'nats:') AS is_nats
    FROM ({scan} LIMIT %(max_scanned)s) AS w (stream, sequence, at)
    CROSS JOIN LATERAL (SELECT * FROM destinations WHERE {same_stream}) AS d
    CROSS JOIN LATERAL (SELECT * FROM deliveries WHERE {same_delivery}) AS v
    LEFT JOIN LATERAL (SELECT * FROM queue WHERE {same_delivery}) AS q ON true
    LEFT JOIN LATERAL (SELECT * FROM settlements WHERE {same_delivery}) AS s ON true
) AS scanned
WHERE matches OR ordinal = %(max_scanned)s LIMIT %(limit)s
"""
# See `delivery.queue` for why these lookups use BETWEEN.
_SAME_STREAM: LiteralString = "tenant = %(tenant)s AND stream BETWEEN w.stream AND w.stream ORDER BY stream LIMIT 1"
_SAME_DELIVERY: LiteralString = """
tenant = %(tenant)s AND stream = w.stream AND sequence BETWEEN w.sequence AND w.sequence ORDER BY sequence LIMIT 1
"""
_OF_DESTINATION: LiteralString = """
stream = (
    SELECT stream FROM destinations WHERE (tenant, project, destination) = (%(tenant)s, %(project)s, %(destination)s)
)
"""
_ALL: LiteralString = "SELECT stream, sequence, signed_at FROM deliveries WHERE tenant = %(tenant)s"
_QUEUED: LiteralString = "SELECT stream, sequence, now() FROM queue WHERE tenant = %(tenant)s"
_DEAD: LiteralString = """
SELECT stream, sequence, settled_at FROM settlements WHERE tenant = %(tenant)s AND state = 'dead'
"""


def _scan(query: DeliveryQuery) -> LiteralString:
    """Choose the index range that contains the fewest rows that do not match."""
    if query.destination is None:
        if query.state == "pending":
            return f"{_QUEUED} AND (stream, sequence) < (%(stream)s, %(sequence)s) ORDER BY 1 DESC, 2 DESC"
        older = "(%(at)s, %(stream)s, %(sequence)s) ORDER BY 3 DESC, 1 DESC, 2 DESC"
        if query.state == "dead":
            return f"{_DEAD} AND project = %(project)s AND (settled_at, stream, sequence) < {older}"
        return f"{_ALL} AND isfinite(signed_at) AND (signed_at, stream, sequence) < {older}"
    if query.search:
        return f"{_ALL} AND {_OF_DESTINATION} AND idempotency_key = %(search)s"
    if query.state == "dead":
        older = "(settled_at, sequence) < (%(at)s, %(sequence)s) ORDER BY 3 DESC, 2 DESC"
        return f"{_DEAD} AND {_OF_DESTINATION} AND {older}"
    rows = _QUEUED if query.state == "pending" else _ALL
    return f"{rows} AND {_OF_DESTINATION} AND sequence < %(sequence)s ORDER BY 2 DESC"


def _derive_key(visit: Visit, purpose: bytes) -> bytes:
    """Return a key for cursors. A page can end at another project's delivery, so its cursor is encrypted.

    A session without all projects has an encrypted credential, whose random bytes its operator never sees.
    """
    return hmac.digest(visit.grant.encrypted_credential or b"", purpose, "sha256")


def _encrypt_cursor(visit: Visit, row: DeliveryRow) -> str:
    plain = CURSOR.pack(*row.cursor)
    nonce = _derive_key(visit, plain)[: SecretBox.NONCE_SIZE]  # A random nonce would change the page at each refresh.
    return SecretBox(_derive_key(visit, b"cursor")).encrypt(plain, nonce).hex()


def _decrypt_cursor(visit: Visit, cursor: str | None) -> tuple[datetime, int, int]:
    try:
        microseconds = stream = sequence = MAX_INTEGER
        if cursor:
            plain = SecretBox(_derive_key(visit, b"cursor")).decrypt(bytes.fromhex(cursor))
            microseconds, stream, sequence = CURSOR.unpack(plain)
        return EPOCH + timedelta(microseconds=microseconds), stream, sequence
    except CryptoError, OverflowError:
        raise Refused(Reason.REQUEST_INVALID, "the link belongs to another session: open the first page") from None


async def search(visit: Visit, query: DeliveryQuery, limit: int) -> tuple[list[DeliveryRow], str | None]:
    """Return matching deliveries and the cursor of the next page. Even an empty page can have a next page."""
    at, stream, sequence = _decrypt_cursor(visit, query.before)
    rows = await visit.fetch(
        DeliveryRow,
        _PAGE.format(scan=_scan(query), state=STATE, same_stream=_SAME_STREAM, same_delivery=_SAME_DELIVERY),
        query,
        code=query.code and query.code.value,
        at=at,
        stream=stream,
        sequence=sequence,
        max_scanned=MAX_SCANNED,
        limit=limit,
    )
    has_more = rows and (len(rows) == limit or rows[-1].ordinal == MAX_SCANNED)
    return [row for row in rows if row.matches], _encrypt_cursor(visit, rows[-1]) if has_more else None


class Group(Struct):
    """The deliveries of a destination that have the same failure code."""

    destination: str
    code: str | None
    count: int
    is_nats: bool | None


class Tally(Struct):
    """A total and its groups, largest first. If counting stopped at MAX_SCANNED, all numbers are lower bounds."""

    total: int
    is_capped: bool
    groups: list[Group] = []


_TALLY_DEAD: LiteralString = """
SELECT d.destination, w.code, w.count, starts_with(d.url, 'nats:') AS is_nats
FROM (
    SELECT stream, code, count(*) FROM (
        SELECT stream, code FROM settlements WHERE tenant = %(tenant)s AND state = 'dead' AND {scope}
        ORDER BY settled_at DESC LIMIT %(max_scanned)s
    ) AS counted GROUP BY stream, code
) AS w
CROSS JOIN LATERAL (SELECT * FROM destinations WHERE {same_stream}) AS d
ORDER BY w.count DESC, d.destination
"""


async def tally_dead(visit: Visit, destination: str | None = None) -> Tally:
    """Count the newest dead letters of the project or of one destination."""
    scope = _OF_DESTINATION if destination else "project = %(project)s"
    statement = _TALLY_DEAD.format(scope=scope, same_stream=_SAME_STREAM)
    groups = await visit.fetch(Group, statement, destination=destination, max_scanned=MAX_SCANNED)
    total = sum(each.count for each in groups)
    return Tally(total, total == MAX_SCANNED, groups)


# The queue has no project. A loose index scan finds the tenant's streams in it, and their counters give the numbers.
_TALLY_PENDING: LiteralString = """
WITH RECURSIVE queued AS (
    (SELECT stream FROM queue WHERE tenant = %(tenant)s AND {scope} ORDER BY stream LIMIT 1)
    UNION ALL
    SELECT n.stream FROM queued w CROSS JOIN LATERAL (
        SELECT stream FROM queue WHERE tenant = %(tenant)s AND stream > w.stream ORDER BY stream LIMIT 1
    ) AS n WHERE %(destination)s::text IS NULL
)
SELECT coalesce(sum(d.highest - h.settled) FILTER (WHERE d.project = %(project)s), 0)::bigint AS total,
       count(*) = %(max_scanned)s AS is_capped
FROM (TABLE queued LIMIT %(max_scanned)s) AS w
CROSS JOIN LATERAL (SELECT * FROM destinations WHERE {same_stream}) AS d
CROSS JOIN LATERAL (SELECT * FROM destination_health WHERE {same_stream}) AS h
"""


async def tally_pending(visit: Visit, destination: str | None = None) -> Tally:
    """Count the pending deliveries of the project or of one destination, without groups."""
    statement = _TALLY_PENDING.format(scope=_OF_DESTINATION if destination else "true", same_stream=_SAME_STREAM)
    [tally] = await visit.fetch(Tally, statement, destination=destination, max_scanned=MAX_SCANNED)
    return tally


async def list_page(visit: Visit, query: DeliveryQuery) -> Page | Response:
    """List deliveries or unsigned intents. A search for an id opens that delivery."""
    if query.search:
        with suppress(AdminError):
            found = await visit.run(show_delivery, TenantDelivery(query.search))
            return redirect(visit.url(f"deliveries/{found.delivery}"))
    if visit.project == NONE:
        return redirect(visit.url("projects"))
    if query.state == "unsigned":
        request = IntentQuery(visit.project, query.destination, limit=PAGE_ROWS, after=query.after)
        page = await visit.run(list_intents, request)
        rows, cursor = page.items, page.next
    else:
        rows, cursor = await search(visit, query, PAGE_ROWS)
    pending, dead = await tally_pending(visit, query.destination), await tally_dead(visit, query.destination)
    return Page("deliveries.html", query=query, rows=rows, next=cursor, pending=pending, dead=dead, codes=list(Code))


async def delivery_page(visit: Visit, name: TenantDelivery) -> Page | Response:
    """Show a delivery with its attempts, and why it has not been sent."""
    delivery = await visit.run(show_delivery, name)
    if delivery.project != visit.project:
        return redirect(f"/{visit.operator.tenant}/{delivery.project}/deliveries/{name.delivery}")
    is_command = delivery.mode == "pull"
    command = await visit.run(show_command, OneCommand(visit.project, name.delivery)) if is_command else None
    advice = advise_on_key(delivery.state, delivery.code, is_revoked=bool(delivery.is_key_revoked))
    data = await _read_data(visit, delivery)
    return Page("delivery.html", delivery=delivery, command=command, data=data, revoked_advice=advice)


async def _read_data(visit: Visit, delivery: DeliveryDetails) -> Any:
    """Return the redacted data, or None if it has expired or is not signed yet. The admin role cannot read it."""
    tenant = visit.operator.tenant

    async def read_payload(connection: Connection) -> Any:
        [row] = await read_stored(connection, tenant, [(delivery.stream, delivery.sequence)])
        return row.payload and decode_json(row.payload)["data"]

    return visit.redact(await visit.read_payloads(read_payload), "data")
