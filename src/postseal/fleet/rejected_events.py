"""Events that the service refused and that a device keeps: listing them, and the command that retries them."""

from collections import deque
from typing import Annotated, Any, Final, LiteralString

import msgspec
from msgspec import Meta, Struct

from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.deliveries import ENQUEUE_REASONS, StoredDelivery, enqueue_one, operator_outbox
from postseal.delivery.enqueue import MAX_ENQUEUED, DeliveryRequest, NotEnqueued
from postseal.delivery.pending import admin_paths
from postseal.delivery.store import new_id
from postseal.errors import AdminError, Reason
from postseal.registry.authentication import Caller
from postseal.registry.devices import DeviceName, require_visible
from postseal.registry.fields import Id, ProjectFilter, ProjectId, Request, Result, doc
from postseal.registry.operation import Document, Operator, Table, View, operation
from postseal.wire.envelope import MAX_INTEGER
from postseal.wire.payload import OUTBOX_RETRY, SERVICE_KEY_PREFIX
from postseal.wire.report import OVERDUE_S, RejectedEvent, ReportReceipt

MAX_NAMED_REFUSALS: Final = 10
KEY_PREFIX: Final = f"{SERVICE_KEY_PREFIX}{OUTBOX_RETRY}:"
"""Marks the command's idempotency key, so that the service can recognise the command without reading its payload."""


class RejectedEventQuery(DeviceName):
    """The rejected events of a device, in one project or in all."""

    project: Annotated[Id | None, doc("The project of the events.")] = None


class RejectedEventList(Result):
    """The 20 oldest rejected events in the device's last report, and the total number."""

    items: list[RejectedEvent]
    total: int


class _Reported(Struct):
    rejected: int
    rejected_events: list[Any]


LIST: LiteralString = """
SELECT rejected, rejected_events FROM presence
WHERE tenant = %(tenant)s AND device = %(device)s AND rejected > 0
  AND (%(project)s::text IS NULL OR project = %(project)s)
  AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
ORDER BY project
"""


def _list_view(page: Document) -> View:
    table, unlisted = Table(page["items"], RejectedEvent.__struct_fields__), page["total"] - len(page["items"])
    return [table, f"and {unlisted} more: run `postseal device outbox list` on the device"] if unlisted > 0 else table


@operation(
    "GET",
    "/v1/admin/devices/{device}/rejected-events",
    checks_projects=True,
    command="rejected-event list TENANT PROJECT DEVICE",
    show=_list_view,
)
async def list_rejected_events(operator: Operator, request: RejectedEventQuery) -> RejectedEventList:
    """List the rejected events that a device has reported."""
    await require_visible(operator, request.device)
    rows = await operator.fetch(_Reported, LIST, request)
    events = [msgspec.convert(event, RejectedEvent) for row in rows for event in row.rejected_events]
    return RejectedEventList(events, sum(row.rejected for row in rows))


class EventsToRetry(DeviceName):
    """All rejected events of a device in a project, or one of them."""

    project: ProjectId
    number: Annotated[Annotated[int, Meta(ge=1, le=MAX_INTEGER)] | None, doc("Only this event.")] = None


@operation(
    "POST",
    "/v1/admin/projects/{project}/devices/{device}/retry-rejected",
    atomic=False,
    sends=True,
    errors=ENQUEUE_REASONS,
    command="rejected-event retry TENANT PROJECT DEVICE",
    show="command {delivery} tells device {device} to retry, after its earlier commands in `postseal command list`",
)
async def retry_rejected_events(operator: Operator, request: EventsToRetry) -> StoredDelivery:
    """Send the command that makes a device queue its rejected events again."""
    await operator.transact(require_visible, request.device)
    return await enqueue_one(operator, request.project, _make_command(request.device, request.number))


def _make_command(device: str, number: int | None = None) -> DeliveryRequest:
    data = {"kind": OUTBOX_RETRY} | ({"number": number} if number else {})
    return DeliveryRequest(destination=device, data=data, idempotency_key=f"{KEY_PREFIX}{new_id()}", is_command=True)


class AllEventsToRetry(Request):
    """The rejected events of all devices, in one project or in all."""

    project: ProjectFilter = None


class RetryCommands(Result):
    """The number of commands sent, one for each device and project. `refused` could not be enqueued."""

    sent: int
    refused: int


class _Holders(Struct):
    project: str
    devices: list[str]


FIND_HOLDERS: LiteralString = """
SELECT project, array_agg(device ORDER BY device) AS devices FROM presence p JOIN devices d USING (tenant, device)
WHERE tenant = %(tenant)s AND rejected > 0 AND d.retired_at IS NULL AND project <> ALL (d.left_projects)
  AND (%(project)s::text IS NULL OR project = %(project)s)
  AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
GROUP BY project ORDER BY project
"""


@operation(
    "POST",
    *admin_paths("rejected-events/retry"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    sends=True,
    errors=[Reason.SIGNING_UNAVAILABLE],
    command="rejected-event retry TENANT [PROJECT] --all",
    show="retry commands: {sent} sent, {refused} refused. Each device runs its command after its earlier commands",
)
async def retry_all_rejected_events(operator: Operator, request: AllEventsToRetry) -> RetryCommands:
    """Tell every device that has reported rejected events to queue them again.

    Each call sends new commands. A repeat is safe, because a command queues only events that are still rejected.
    """
    outbox, total = operator_outbox(operator), RetryCommands(0, 0)
    for holders in await operator.transact(Operator.fetch, _Holders, FIND_HOLDERS, request):
        waiting = deque(holders.devices)
        with operator.skip_if_blocked(operator.tenant, holders.project):
            while devices := [waiting.popleft() for _ in range(min(len(waiting), MAX_ENQUEUED))]:
                await operator.require_credential()
                operator.charge(len(devices))
                commands = [_make_command(device) for device in devices]
                results = await outbox.enqueue(operator.tenant, holders.project, commands, operator.account)
                has_progress = any(not isinstance(each, NotEnqueued) or each.tried for each in results)
                for device, result in zip(devices, results, strict=True):
                    if not isinstance(result, NotEnqueued):
                        total.sent += 1
                    elif has_progress and not result.tried:
                        waiting.append(device)
                    elif result.reason in (Reason.SIGNING_UNAVAILABLE, Reason.UNAVAILABLE):
                        raise AdminError(result.reason, f"{result.code}: {result.detail}")
                    else:
                        total.refused += 1
                        if total.refused <= MAX_NAMED_REFUSALS:
                            operator.warnings.add(f"{device} in {holders.project} got no command: {result.detail}")
    return total


# When the last settled command of destination `d` expired or was replaced, if that is recent and it was never claimed.
EXPIRED_UNCLAIMED_AT: LiteralString = """(
    SELECT CASE WHEN state = 'expired' AND attempt = 0
                 AND settled_at BETWEEN now() - interval '16 minutes' AND clock_timestamp() THEN settled_at END
    FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream ORDER BY sequence DESC LIMIT 1
)"""
FIND_DUE_COMMANDS: LiteralString = """
SELECT d.project,
       (SELECT starts_with(v.idempotency_key, %(prefix)s) FROM deliveries v
        WHERE (v.tenant, v.stream, v.sequence) = (d.tenant, d.stream, q.sequence)),
       q.due_at <= now() - make_interval(secs => %(overdue_s)s) OR {expired_at} IS NOT NULL
FROM unnest(%(projects)s::text[]) AS own (project)
CROSS JOIN LATERAL (
    SELECT * FROM destinations WHERE tenant = %(tenant)s AND project = own.project
      AND destination BETWEEN %(device)s AND %(device)s ORDER BY destination LIMIT 1
) AS d
LEFT JOIN LATERAL (
    SELECT sequence, due_at FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream ORDER BY sequence LIMIT 1
) AS q ON true
WHERE d.mode = 'pull' AND d.disabled_at IS NULL AND q.due_at <= now() IS NOT FALSE
ORDER BY d.project
""".replace("{expired_at}", EXPIRED_UNCLAIMED_AT)


async def check_due_commands(device: Caller, connection: Connection) -> ReportReceipt:
    """Tell a device whether any of its queues starts with a retry command, or has commands that it leaves unclaimed."""
    await connection.execute(f"SELECT {SET_PLANS}")
    values = {"tenant": device.tenant, "projects": list(device.projects), "device": device.device}
    values |= {"prefix": KEY_PREFIX, "overdue_s": OVERDUE_S}
    rows = await (await connection.execute(FIND_DUE_COMMANDS, values)).fetchall()
    retrying = {project for project, is_retry, _ in rows if is_retry}
    return ReportReceipt(
        should_claim=bool(retrying),
        has_overdue_commands=any(is_overdue and not is_retry for _, is_retry, is_overdue in rows),
        skip=sorted(device.projects - retrying) if retrying else [],
    )
