"""Retiring a device, which ends its streams and cancels its commands (protocol section 8)."""

from itertools import accumulate
from typing import Final, LiteralString

from msgspec import Struct

from postseal.delivery import pending
from postseal.delivery.intents import IntentFilter, cancel_all_intents
from postseal.errors import AdminError, DatabaseBusy, Reason, WritesRefused
from postseal.registry import feed
from postseal.registry.devices import DeviceName, lock_with_streams
from postseal.registry.operation import Operator, operation
from postseal.registry.streams import COLUMNS, FIND_RECENT_ROLLBACK, RECENT_ROLLBACK, Stream, stream_of

MAX_GAPS: Final = 2_500  # per transaction, unless one stream has more
ROLLBACK_WARNING: Final = (
    f"{RECENT_ROLLBACK}, and a retired device cannot resend them. To recover them, run "
    "`postseal device sync` on the device, then enrol it under a new name if events stay pending"
)
QUEUE_WARNING: Final = (
    "device {device} may still have queued commands, because {cause}: {remedy}, "
    "then retire the device again to cancel them"
)

# The inner ORDER BY sorts the stream ids, so the destinations are locked in that order.
LOCK_DESTINATIONS: LiteralString = """
SELECT d.project, d.stream, d.highest FROM (
    SELECT (
        SELECT stream FROM destinations WHERE tenant = %(tenant)s AND project = own.project
          AND destination BETWEEN %(device)s AND %(device)s ORDER BY destination LIMIT 1
    )
    FROM (SELECT DISTINCT unnest(%(projects)s::text[])) AS own (project) ORDER BY 1
) AS wanted (stream)
CROSS JOIN LATERAL (
    SELECT * FROM destinations
    WHERE tenant = %(tenant)s AND stream = wanted.stream AND mode = 'pull'
      AND disabled_reason IS DISTINCT FROM 'deleted'
    FOR NO KEY UPDATE
) AS d
"""
DISABLE_DESTINATION: LiteralString = """
UPDATE destinations SET disabled_at = coalesce(disabled_at, clock_timestamp()), disabled_reason = 'retired'
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
RETIRE_STREAM: LiteralString = "UPDATE streams SET retired = true WHERE tenant = %(tenant)s AND stream = %(stream)s"
# The condition on the length allows the index `streams_by_device`.
READ_STREAMS: LiteralString = COLUMNS + "WHERE tenant = %s AND producer = %s AND length(producer) > 0"
RETIRE: LiteralString = """
WITH retired AS (
    UPDATE streams SET retired = true WHERE tenant = %(tenant)s AND producer = %(device)s AND length(producer) > 0
)
UPDATE devices SET retired_at = clock_timestamp() WHERE tenant = %(tenant)s AND device = %(device)s
"""
# Cancelling reads all of the tenant's intents for each project, so one scan first finds the projects that need it.
FIND_WAITING_INTENTS: LiteralString = """
SELECT DISTINCT project FROM intents
WHERE tenant = %(tenant)s AND destination = %(device)s AND project = ANY (%(projects)s::text[])
"""


class _Destination(Struct):
    project: str
    stream: int
    highest: int


@operation(
    "POST",
    "/v1/admin/devices/{device}/retire",
    errors=[Reason.CONFLICT],
    checks_projects=True,
    atomic=False,
    resumable=True,
    revokes=True,
    command="device retire TENANT DEVICE...",
    show="device {device} of tenant {tenant} retired",
)
async def retire_device(operator: Operator, request: DeviceName) -> None:
    """Retire a device permanently.

    Its new envelopes are refused, its pull destinations are disabled, and its id cannot be reused. Its queued commands
    and its intents are cancelled. Its credential stays valid, so duplicates are still acknowledged. Events that
    wait behind a gap enter the feed. Repeat an interrupted call, which may have retired only some of its streams.
    Also repeat a call that warns of queued commands. Repeating a completed call is a `conflict`.
    """
    while (retired := await operator.transact(_retire, request)) is None:
        pass
    has_changed, destinations = retired
    has_rolled_back = False
    try:  # The device is retired now. An error would stop `device retire` before the remaining devices.
        # A repeat warns too, because the call that retired the device may have failed after its first commit.
        has_rolled_back = await operator.transact(Operator.execute, FIND_RECENT_ROLLBACK)
        has_changed |= await _cancel_queue(operator, request, destinations)
    except WritesRefused:
        cause = "the database's disk is almost full"
        operator.warnings.add(QUEUE_WARNING.format(device=request.device, cause=cause, remedy="free some space"))
    except DatabaseBusy:
        operator.warnings.add(QUEUE_WARNING.format(device=request.device, cause="the database is busy", remedy="wait"))
    else:
        if not has_changed:
            advice = ROLLBACK_WARNING if has_rolled_back else "nothing is left to do"
            raise AdminError(Reason.CONFLICT, f"device {request.device!r} is retired already: {advice}")
    if has_rolled_back:
        operator.warnings.add(ROLLBACK_WARNING)


async def _retire(operator: Operator, request: DeviceName) -> tuple[bool, list[_Destination]] | None:
    """Retire the device unless it is retired. Returns whether it was active, and its destinations.

    If the device has too many gaps for one transaction, this retires only some of its streams and returns None.
    """
    device = request.device
    is_active = not (await lock_with_streams(operator, device)).retired
    rows = await operator.connection.execute(READ_STREAMS, (operator.tenant, device))
    streams = [stream_of(row) async for row in rows]
    with_gaps = [stream for stream in streams if stream.cursor.gap_count and not stream.retired]
    totals = accumulate(stream.cursor.gap_count for stream in with_gaps)
    if (count := max(1, sum(total <= MAX_GAPS for total in totals))) < len(with_gaps):
        for stream in with_gaps[:count]:
            await operator.execute(RETIRE_STREAM, stream=stream.key.stream)
            await operator.audit("stream.retire", stream.project, device=device)
        await _release_events(operator, with_gaps[:count])
        return None
    projects = [stream.project for stream in streams]
    destinations = await operator.fetch(_Destination, LOCK_DESTINATIONS, request, projects=projects)
    if is_active:
        await operator.execute(RETIRE, request)
        await operator.audit("device.retire", device=device)
        for destination in destinations:
            await operator.execute(DISABLE_DESTINATION, stream=destination.stream)
            await operator.audit("destination.disable", destination.project, destination=device, reason="retired")
        await _release_events(operator, with_gaps)
    return is_active, destinations


async def _release_events(operator: Operator, streams: list[Stream]) -> None:
    """Append the events behind the streams' gaps to the feed. This must be the transaction's last statement."""
    waiting = [each for stream in streams for each in stream.feed_ranges(stream.cursor.highest)]
    await operator.lock_credential()
    await feed.append(operator.connection, waiting)


async def _cancel_queue(operator: Operator, request: DeviceName, destinations: list[_Destination]) -> bool:
    """Cancel a retired device's commands and intents, and return whether it had any. Raises Unavailable.

    A long queue must not delay the retirement, so it has its own batches. Nothing enters the queue in the meantime.
    """
    operator.stops_on_full_disk, has_cancelled = True, False
    for destination in destinations:
        after = 0
        while after := await operator.transact(_cancel_batch, request, destination, after):
            has_cancelled = True
    projects = [destination.project for destination in destinations]
    for project in await operator.transact(Operator.fetch, str, FIND_WAITING_INTENTS, request, projects=projects):
        await cancel_all_intents(operator, IntentFilter(project, request.device))
        has_cancelled = True
    return has_cancelled


async def _cancel_batch(operator: Operator, request: DeviceName, destination: _Destination, after: int) -> int | None:
    """Cancel the next commands. Returns the last cancelled sequence, or None if no command was left."""
    span = pending.Span(destination.stream, destination.highest, after)
    step = await pending.cancel(operator.connection, operator.tenant, [span])
    if step.changed:
        await pending.require_names(operator, {destination.stream: (destination.project, request.device)})
        await operator.audit(
            "delivery.cancel", destination.project, destination=request.device, deliveries=step.changed
        )
    return step.last
