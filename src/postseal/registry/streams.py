"""The position of each stream, and raising its replay floor (protocol section 5)."""

from dataclasses import dataclass, replace
from typing import Annotated, Final, LiteralString

from msgspec import UNSET, Meta, UnsetType, field
from psycopg.rows import TupleRow

from postseal.database.transaction import Connection
from postseal.errors import AdminError, Reason
from postseal.registry import feed
from postseal.registry.fields import AuditReason, Id, Limit, PairCursor, ProjectFilter, ProjectId, Request, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, Table, operation
from postseal.rules.stream import Cursor, StreamKey, bitmap_from_bytes, bitmap_to_bytes

MAX_RANGES_IN_LISTS: Final = 100
MAX_RANGES_OF_A_PAGE: Final = 2000
"""Without this limit, 1,000 streams with a gap at every other sequence would block the event loop for seconds."""


class Range(Result):
    """A range of sequences, including both ends."""

    first: int = field(name="from")
    last: int = field(name="to")


class StreamStatus(Result):
    """The position of a stream. Cursors are advisory: a device may drop an envelope only when it is acknowledged.

    In a list, `missing` has at most 100 ranges per stream and 2,000 per page. If ranges were left out, `missingRanges`
    is their total number.
    """

    project: str
    producer: str
    contiguous_through: int
    highest: int
    replay_floor: int
    next_sequence: int
    missing: list[Range]
    retired: bool
    missing_ranges: int | UnsetType = UNSET


class StreamList(Result):
    """Streams, ordered by producer. `next` is the `after` of the next page, or null at the end."""

    items: list[StreamStatus]
    next: str | None


@dataclass(frozen=True, slots=True)
class Stream:
    """A stored stream."""

    key: StreamKey
    project: str
    producer: str
    retired: bool
    cursor: Cursor

    def feed_ranges(self, through: int) -> list[feed.FeedRange]:
        """Return the ranges that enter the feed when the gaps up to `through` are closed."""
        # Retiring has already put everything up to `highest` into the feed.
        cursor = self.cursor.raised_to(self.cursor.highest) if self.retired else self.cursor
        key = feed.FeedKey(self.key.tenant, self.project)
        return [feed.FeedRange(key, self.key.stream, *each) for each in cursor.ranges_through(through)]

    def status(self, max_ranges: int | None = None) -> StreamStatus:
        """Describe the stream, with all its gaps or the first `max_ranges`."""
        cursor = self.cursor
        return StreamStatus(
            self.project,
            self.producer,
            cursor.contiguous,
            cursor.highest,
            cursor.floor,
            cursor.highest + 1,
            [Range(first, last) for first, last in cursor.gaps(max_ranges)],
            self.retired,
            cursor.gap_count if max_ranges is not None and cursor.gap_count > max_ranges else UNSET,
        )


COLUMNS: LiteralString = """
SELECT tenant, stream, project, producer, retired, floor, contiguous, highest, above FROM streams
"""
# BETWEEN and ORDER BY force the index on the producer's name. Without statistics, the primary key looks as cheap.
FIND: LiteralString = f"""{COLUMNS}
WHERE tenant = %s AND project = %s AND producer BETWEEN %s AND %s ORDER BY producer LIMIT 1
"""
PAGE: LiteralString = COLUMNS + "WHERE tenant = %s AND project = %s AND producer > %s ORDER BY producer LIMIT %s"
PAGE_OF_TENANT: LiteralString = f"""{COLUMNS}
WHERE tenant = %(tenant)s AND (project, producer) > (split_part(%(after)s, ':', 1), split_part(%(after)s, ':', 2))
  AND (%(projects)s::text[] IS NULL OR project = ANY (%(projects)s))
ORDER BY project, producer LIMIT %(limit)s
"""


def stream_of(row: TupleRow) -> Stream:
    """Decode a row of COLUMNS."""
    tenant, stream, project, producer, retired, floor, contiguous, highest, above = row
    cursor = Cursor(floor, contiguous, highest, bitmap_from_bytes(above))
    return Stream(StreamKey(tenant, stream), project, producer, retired, cursor)


async def find(connection: Connection, tenant: str, project: str, producer: str) -> Stream | None:
    """Read a stream without locking it."""
    row = await (await connection.execute(FIND, (tenant, project, producer, producer))).fetchone()
    return stream_of(row) if row else None


async def lock(connection: Connection, tenant: str, project: str, producer: str) -> Stream | None:
    """Read a stream and keep it from accepting envelopes until the transaction ends."""
    cursor = await connection.execute(FIND + " FOR NO KEY UPDATE", (tenant, project, producer, producer))
    row = await cursor.fetchone()
    return stream_of(row) if row else None


async def page(connection: Connection, tenant: str, project: str, *, after: str, rows: int) -> list[Stream]:
    """Read up to `rows` streams of a project whose producers sort after `after`."""
    cursor = await connection.execute(PAGE, (tenant, project, after, rows))
    return [stream_of(row) for row in await cursor.fetchall()]


def describe_page(streams: list[Stream], limit: int) -> StreamList:
    """Describe a page that was read with `limit`."""
    items: list[StreamStatus] = []
    ranges_left = MAX_RANGES_OF_A_PAGE
    for stream in streams:
        items.append(stream.status(min(MAX_RANGES_IN_LISTS, ranges_left)))
        ranges_left -= len(items[-1].missing)
    return StreamList(items, streams[-1].producer if len(streams) == limit else None)


def format_ranges(missing: list[dict[str, int]]) -> list[str]:
    """Format gaps as `4` or `6-8`."""
    return [str(gap["from"]) if gap["from"] == gap["to"] else f"{gap['from']}-{gap['to']}" for gap in missing]


def _record(status: Document) -> Document:
    record = {name: status[name] for name in ("tenant", *StreamStatus.__struct_encode_fields__) if name in status}
    return record | {"missing": format_ranges(status["missing"]) + (["..."] if "missingRanges" in status else [])}


def _table(streams: Document) -> Table:
    columns = ("project", "producer", "contiguousThrough", "highest", "replayFloor", "missing", "retired")
    return Table([_record(status) for status in streams["items"]], columns)


class StreamQuery(Request):
    """A page of the streams of a project, or of all the operator's projects."""

    project: ProjectFilter = None
    after: PairCursor | None = None
    limit: Limit = DEFAULT_LIMIT


@operation(
    "GET",
    "/v1/admin/projects/{project}/streams",
    "/v1/admin/streams",
    checks_projects=True,
    command="stream list TENANT",
    show=_table,
)
async def list_streams(operator: Operator, request: StreamQuery) -> StreamList:
    """List streams with their positions and gaps."""
    connection, tenant, after, limit = operator.connection, operator.tenant, request.after or "", request.limit
    if request.project:
        return describe_page(await page(connection, tenant, request.project, after=after, rows=limit), limit)
    projects = None if operator.projects is None else list(operator.projects)
    parameters = {"tenant": tenant, "after": after, "projects": projects, "limit": limit}
    cursor = await connection.execute(PAGE_OF_TENANT, parameters)
    found = describe_page([stream_of(row) for row in await cursor.fetchall()], limit)
    return StreamList(found.items, found.next and f"{found.items[-1].project}:{found.next}")


class StreamName(Request):
    """One stream."""

    project: ProjectId
    producer: Annotated[Id, doc("The device that writes the stream.")]


@operation(
    "GET",
    "/v1/admin/projects/{project}/streams/{producer}",
    command="stream show TENANT PROJECT PRODUCER",
    show=_record,
)
async def show_stream(operator: Operator, request: StreamName) -> StreamStatus:
    """Show a stream's position and all its gaps."""
    stream = await find(operator.connection, operator.tenant, request.project, request.producer)
    if stream is None:
        raise _not_found(request)
    return stream.status()


MAX_FLOOR: Final = 2**52
"""Half of the highest possible sequence, so that a stream always has sequences left above its floor."""


class NewFloor(StreamName):
    """A new replay floor."""

    floor: Annotated[int, Meta(ge=1, le=MAX_FLOOR), doc("The new floor.", metavar="SEQUENCE")]
    reason: AuditReason
    force: Annotated[bool, doc("Allow a floor above the highest sequence, or soon after a restore.")] = False


SET_CURSOR: LiteralString = """
UPDATE streams SET floor = %s, contiguous = %s, highest = %s, above = %s WHERE tenant = %s AND stream = %s
"""
# Devices keep acknowledged events for a week, and resend the events that the database has lost.
FIND_RECENT_ROLLBACK: LiteralString = """
SELECT FROM tenants WHERE tenant = %(tenant)s
  AND greatest(went_back_at, (SELECT began_at FROM timelines WHERE timeline > 1 ORDER BY timeline DESC LIMIT 1))
      > now() - interval '7 days'
"""
RECENT_ROLLBACK: Final = "a forced move, restore or failover in the last week may have lost acknowledged events"


@operation(
    "POST",
    "/v1/admin/projects/{project}/streams/{producer}/raise-floor",
    errors=[Reason.CONFLICT],
    command="stream raise-floor TENANT PROJECT PRODUCER SEQUENCE",
    show=_record,
)
async def raise_floor(operator: Operator, request: NewFloor) -> StreamStatus:
    """Permanently close a stream's gaps up to a sequence."""
    stream = await lock(operator.connection, operator.tenant, request.project, request.producer)
    if stream is None:
        raise _not_found(request)
    old = stream.cursor
    if request.floor <= old.floor:
        raise AdminError(Reason.CONFLICT, f"the floor is at {old.floor} and only rises: name a higher sequence")
    if request.floor > old.contiguous and not request.force and await operator.execute(FIND_RECENT_ROLLBACK):
        raise AdminError(
            Reason.CONFLICT,
            f"{RECENT_ROLLBACK}, and this floor would keep the device from resending them. Let the device sync first. "
            "Use --force (`force` over HTTP) only for a gap that remains",
        )
    if request.floor > old.highest and not request.force:
        raise AdminError(
            Reason.CONFLICT,
            f"{request.floor} is above the highest sequence, {old.highest}: to close sequences that never arrived, "
            "use --force (`force` over HTTP)",
        )
    new = old.raised_to(request.floor)
    position = (new.floor, new.contiguous, new.highest, bitmap_to_bytes(new.above))
    await operator.connection.execute(SET_CURSOR, (*position, operator.tenant, stream.key.stream))
    change = {"producer": request.producer, "from": old.floor, "to": new.floor}
    await operator.audit("stream.raise-floor", request.project, reason=request.reason, forced=request.force, **change)
    await operator.lock_credential()
    await feed.append(operator.connection, stream.feed_ranges(new.contiguous))
    return replace(stream, cursor=new).status()


def _not_found(name: StreamName) -> AdminError:
    return AdminError(
        Reason.NOT_FOUND, f"project {name.project!r} has no stream of {name.producer!r}: see `postseal stream list`"
    )
