"""Broadcasts: one command for a list of devices, or for all devices of a project.

One transaction stores the command and its devices, and signs nothing. The outbox relay then turns `broadcast_queue`
into ordinary deliveries, which all have the broadcast's idempotency key.
"""

import hashlib
from collections.abc import Callable, Collection
from functools import partial
from typing import Annotated, Any, Final, LiteralString
from uuid import uuid4

import msgspec
from msgspec import Meta

from postseal.database import arrays
from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery import broadcast_queue, pending
from postseal.delivery.commands import IS_REPLACED, NO_BROADCAST, ExpiresIn, KindName, ReplaceKey, check_kind
from postseal.delivery.dead_letters import DISMISS_LISTED
from postseal.delivery.deliveries import AttemptLimit, check_data, find_left_devices, operator_outbox, parse_data
from postseal.delivery.enqueue import DeliveryRequest, Outbox, check_and_encode
from postseal.delivery.pending import CancelledDeliveries, format_cancelled
from postseal.delivery.store import STATE, new_id
from postseal.errors import DEVICES_SKIPPED, Reason, Refused, Unavailable
from postseal.registry.fields import Id, IdempotencyKey, Limit, ProjectId, Request, Result, Uuid, doc, milliseconds
from postseal.registry.operation import (
    DEFAULT_LIMIT,
    ROWS_PER_PERMIT,
    Document,
    Operator,
    Table,
    View,
    operation,
    record_event,
)
from postseal.rules.delivery import EnqueueCode, State

MAX_LISTED: Final = 10_000
MAX_DEVICES: Final = 100_000
MAX_UNFINISHED: Final = 100  # per project
MAX_REFUSALS_SHOWN: Final = 1_000
FAILED_STATES: Final = (State.CANCELLED, State.EXPIRED, State.DEAD, "rejected", "replaced", "refused")
PATH: Final = "/v1/admin/projects/{project}/broadcasts"
WAITS_FOR_SPACE: Final = "unsigned commands wait, because the database's disk is low: free some space on the server"
REASONS: Final = (Reason.PAYLOAD_INVALID, Reason.IDEMPOTENCY_CONFLICT, Reason.SIGNING_UNAVAILABLE)

DeviceList = Annotated[list[Id], Meta(min_length=1, max_length=MAX_LISTED)]


class AcceptedBroadcast(Result):
    """A stored broadcast and its number of devices. `new` is false if an earlier request created it.

    `unknown` has up to 20 names that have no pull destination in the project, or whose device is retired.
    They count in `devices`.
    """

    broadcast: str
    idempotency_key: str
    devices: int
    unknown: list[str]
    new: bool


# A concurrent request with the same key waits here until the first request has committed.
INSERT: LiteralString = """
INSERT INTO broadcasts (tenant, project, broadcast, idempotency_key, content_hash, data_hash, account, request)
VALUES (%(tenant)s, %(project)s, %(broadcast)s, %(key)s, %(content_hash)s, %(data_hash)s, %(account)s, %(request)s)
ON CONFLICT (tenant, project, idempotency_key) DO NOTHING
RETURNING number
"""
UNFINISHED: LiteralString = """
SELECT FROM broadcasts WHERE tenant = %(tenant)s AND project = %(project)s AND request IS NOT NULL
"""
FIND_BY_KEY: LiteralString = """
SELECT broadcast::text, content_hash, devices, unknown[:20] FROM broadcasts
WHERE tenant = %(tenant)s AND project = %(project)s AND idempotency_key = %(key)s
"""
# `streams` adds the devices without a pull destination. This is a UNION, because a join could run as a nested loop.
INSERT_TARGETS: LiteralString = """
WITH listed AS MATERIALIZED (
    SELECT w.name, d.stream
    FROM unnest(%(names)s::text[]) AS w (name)
    LEFT JOIN LATERAL (
        SELECT d.stream, d.mode, d.disabled_reason FROM destinations d
        WHERE d.tenant = %(tenant)s AND d.project = %(project)s AND d.destination BETWEEN w.name AND w.name
        ORDER BY d.destination LIMIT 1
    ) AS d ON d.mode = 'pull' AND coalesce(d.disabled_reason, '') NOT IN ('retired', 'deleted')
    UNION ALL
    SELECT name, max(stream) FROM (
        SELECT destination, stream FROM destinations
        WHERE tenant = %(tenant)s AND project = %(project)s AND mode = 'pull'
          AND coalesce(disabled_reason, '') NOT IN ('retired', 'deleted')
        UNION ALL
        SELECT producer, NULL FROM streams WHERE tenant = %(tenant)s AND project = %(project)s AND NOT retired
    ) AS own (name, stream)
    WHERE %(is_for_all)s
      AND name NOT IN (SELECT device FROM devices WHERE tenant = %(tenant)s AND %(project)s = ANY (left_projects))
    GROUP BY name
    LIMIT %(limit)s
), queued AS (
    INSERT INTO broadcast_queue (tenant, stream, number)
    SELECT %(tenant)s, stream, %(number)s FROM listed WHERE stream IS NOT NULL ORDER BY stream
)
UPDATE broadcasts
SET kind = %(kind)s, devices = (SELECT count(*) FROM listed),
    unknown = ARRAY(SELECT name FROM listed WHERE stream IS NULL ORDER BY name)
WHERE tenant = %(tenant)s AND number = %(number)s AND request IS NOT NULL
RETURNING devices, unknown[:20], cardinality(unknown)
"""


async def accept(
    outbox: Outbox,
    tenant: str,
    project: str,
    devices: Collection[str] | None,
    request: DeliveryRequest,
    account: str,
    on_begin: Callable[[], None] = lambda: None,
    charge: Callable[[float], None] = lambda _permits: None,
    charge_copies: Callable[[int, int], Callable[[], None]] = lambda _copies, _bytes: lambda: None,
) -> AcceptedBroadcast:
    """Store a command for `devices`. None means all current devices of the project. `request` has no destination.

    `on_begin` runs after the wait for a connection, and may refuse the call. `charge` gets the cost before the commit.
    `charge_copies` gets the number of signed copies, and the size of each. See `Authenticator.charge_copies`.
    Raises Refused and Unavailable. Repeating a call returns the original broadcast.
    """
    outbox.gate.require_open()
    names, key, broadcast = sorted(set(devices or ())), request.idempotency_key, str(new_id())
    try:
        data, data_hash = check_and_encode(request)
    except ValueError as error:
        raise Refused(Reason.PAYLOAD_INVALID, str(error)) from None
    content_hash = hashlib.sha256(data_hash + " ".join(names).encode()).digest()
    values = {
        "tenant": tenant,
        "project": project,
        "broadcast": broadcast,
        "key": key,
        "kind": request.data.get("kind"),
        "content_hash": content_hash,
        "data_hash": data_hash,
        "account": account,
        "request": msgspec.json.encode(msgspec.structs.replace(request, is_command=True, caller="", canonical=b"")),
        "names": arrays.texts(names),
        "is_for_all": devices is None,
        "limit": MAX_DEVICES + 1,
    }
    refunds: list[Callable[[], None]] = []

    async def insert(connection: Connection) -> AcceptedBroadcast:
        on_begin()
        if (unfinished := (await connection.execute(UNFINISHED, values)).rowcount) >= MAX_UNFINISHED:
            await broadcast_queue.finish(connection, tenant, project)  # A relay does this only when it has no backlog.
            unfinished = (await connection.execute(UNFINISHED, values)).rowcount
        inserted = await (await connection.execute(INSERT, values)).fetchone()
        if inserted is None:
            found = await connection.execute(FIND_BY_KEY, values)
            [(original, original_hash, count, unknown)] = await found.fetchall()
            if original_hash != content_hash:
                raise Refused(Reason.IDEMPOTENCY_CONFLICT, "this idempotency key was used for other data or devices")
            charge(count / ROWS_PER_PERMIT)
            return AcceptedBroadcast(original, key, count, unknown, new=False)
        [number] = inserted
        if unfinished >= MAX_UNFINISHED:
            problem = f"{unfinished} broadcasts are still being signed: retry later, and check the worker"
            raise Unavailable(problem, is_excess=True)
        charge_copies(0, 0)  # Refuse a caller in debt before a row is written for each device.
        await outbox.check_broadcast(connection, tenant, project, request)
        targets = await connection.execute(INSERT_TARGETS, values | {"number": number})
        [(count, unknown, unknown_count)] = await targets.fetchall()
        charge(count / ROWS_PER_PERMIT)
        if count > MAX_DEVICES:
            raise Refused(Reason.REQUEST_INVALID, f"the project has more than {MAX_DEVICES} devices: send to lists")
        detail = {"broadcast": broadcast, "devices": count}
        await record_event(
            connection, tenant=tenant, project=project, account=account, action="broadcast.send", detail=detail
        )
        refunds.append(charge_copies(count - unknown_count, len(data)))
        return AcceptedBroadcast(broadcast, key, count, unknown, new=True)

    try:
        return await outbox.database.transact(insert, tenant=tenant)
    except Unavailable:
        for refund in refunds:  # A failure of the database must not delay the caller's retry.
            refund()
        raise


class RefusedDevice(Result):
    """A device for which the command was not enqueued. `code` is one of the codes of intents, or `cancelled`."""

    device: str
    code: str


class Broadcast(Result):
    """The progress of a broadcast, with up to 1,000 devices for which the command was not enqueued.

    `states` counts the devices by the state of their delivery, or as `rejected` or `replaced`. A device without a
    delivery counts as `waiting` until its command is signed, or as `cancelled`, `expired` or `refused`.
    """

    broadcast: str
    kind: str
    idempotency_key: str
    created_at_ms: int
    devices: int
    states: dict[str, int]
    refused: list[RefusedDevice]


FIND: LiteralString = """
SELECT number, kind, idempotency_key, created_at, devices, unknown[:%s], cardinality(unknown) FROM broadcasts
WHERE tenant = %s AND project = %s AND broadcast = %s
"""
COUNT_STATES: LiteralString = """
SELECT CASE WHEN r.code IN ('cancelled', 'expired') THEN r.code
            WHEN r.code IS NOT NULL THEN 'refused'
            WHEN s.state = 'dead' AND s.code = 'rejected' THEN 'rejected'
            WHEN {state} = 'expired' AND (
                SELECT {is_replaced} FROM deliveries v
                WHERE v.tenant = r.tenant AND v.stream = r.stream AND v.sequence BETWEEN r.sequence AND r.sequence
                ORDER BY v.sequence LIMIT 1
            ) THEN 'replaced'
            ELSE {state} END,
       count(*)
FROM broadcast_results r
LEFT JOIN queue q ON q.tenant = ANY (ARRAY[r.tenant]) AND q.stream = r.stream AND q.sequence = r.sequence
LEFT JOIN settlements s ON s.tenant = ANY (ARRAY[r.tenant]) AND s.stream = r.stream AND s.sequence = r.sequence
WHERE r.tenant = %(tenant)s AND r.number = %(number)s
GROUP BY 1
""".replace("{state}", STATE).replace("{is_replaced}", IS_REPLACED)
LIST_REFUSED: LiteralString = """
SELECT d.destination, r.code
FROM broadcast_results r
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = r.tenant AND d.stream BETWEEN r.stream AND r.stream
    ORDER BY d.stream LIMIT 1
) AS d
WHERE r.tenant = %(tenant)s AND r.number = %(number)s AND r.code IS NOT NULL
ORDER BY r.stream LIMIT %(limit)s
"""


async def _find(connection: Connection, tenant: str, project: str, broadcast: str) -> tuple[Any, ...]:
    row = await (await connection.execute(FIND, [MAX_REFUSALS_SHOWN, tenant, project, broadcast])).fetchone()
    if row is None:
        raise Refused(Reason.NOT_FOUND, NO_BROADCAST)
    return row


async def describe(
    connection: Connection, tenant: str, project: str, broadcast: str, charge: Callable[[float], None] = lambda _: None
) -> Broadcast:
    """Return the progress of a broadcast. Raises Refused (`not_found`)."""
    number, kind, key, created_at, devices, unknown, unknown_count = await _find(connection, tenant, project, broadcast)
    charge(devices / ROWS_PER_PERMIT)
    values = {"tenant": tenant, "number": number, "limit": MAX_REFUSALS_SHOWN}
    states = dict.fromkeys(("waiting", "refused", *map(str, State), "rejected", "replaced"), 0)
    states.update(await (await execute_indexed(connection, COUNT_STATES, values)).fetchall())
    states["refused"] += unknown_count
    states["waiting"] = devices - sum(states.values())
    refused = [RefusedDevice(*row) for row in await (await connection.execute(LIST_REFUSED, values)).fetchall()]
    refused += [RefusedDevice(name, EnqueueCode.DESTINATION_UNKNOWN) for name in unknown]
    return Broadcast(broadcast, kind, key, milliseconds(created_at), devices, states, refused[:MAX_REFUSALS_SHOWN])


class BroadcastToSend(Request):
    """A command for the listed devices, or for all devices of the project."""

    project: ProjectId
    kind: KindName
    data: Annotated[dict[str, Any] | None, doc("The data.", metavar="JSON", parse=parse_data)] = None
    devices: Annotated[DeviceList | None, doc("The devices.", option="--device", metavar="DEVICE")] = None
    all_devices: Annotated[bool, doc("Send to all devices of the project.", option="--all")] = False
    idempotency_key: Annotated[IdempotencyKey | None, doc("Makes a retry safe. Default: random.", metavar="KEY")] = None
    attempt_limit: Annotated[AttemptLimit | None, doc("Attempts before it is dead-lettered.", metavar="N")] = None
    expires_in_s: ExpiresIn = None
    replace_key: ReplaceKey = None

    def __post_init__(self) -> None:
        if self.all_devices == (self.devices is not None):
            raise ValueError("choose either a list of devices or all devices")
        check_kind(self.kind, self.data)


def _send_failure(result: Document) -> str | None:
    is_in_vain = 0 < result["devices"] <= len(result["unknown"])
    return "the broadcast reaches no device: check the names with `postseal device list`" if is_in_vain else None


@operation(
    "POST",
    PATH,
    status=202,
    atomic=False,
    sends=True,
    errors=REASONS,
    command="broadcast send TENANT PROJECT KIND [JSON]",
    failure=_send_failure,
)
async def send_broadcast(operator: Operator, request: BroadcastToSend) -> AcceptedBroadcast:
    """Send one command to many devices."""
    check_data(request.data)
    item = DeliveryRequest(
        destination="",
        data={**(request.data or {}), "kind": request.kind},
        idempotency_key=request.idempotency_key or str(uuid4()),
        attempt_limit=request.attempt_limit,
        expires_in_s=request.expires_in_s,
        replace_key=request.replace_key,
    )
    outbox, tenant = operator_outbox(operator), operator.tenant
    left = await find_left_devices(operator, request.project, request.devices) if request.devices else []
    accepted = await accept(
        outbox,
        tenant,
        request.project,
        request.devices,
        item,
        operator.account,
        operator.require_no_debt,
        operator.charge,
        operator.charge_copies,
    )
    if accepted.new and operator.gate.is_disk_low():
        operator.warnings.add(WAITS_FOR_SPACE)
    if request.all_devices and not accepted.devices:
        operator.warnings.add("the broadcast reaches no device, because the project has none: check its name")
    if accepted.unknown:
        operator.warnings.add(f"{DEVICES_SKIPPED}, such as {', '.join(accepted.unknown)}")
    if accepted.new and left:
        problem = f"some devices have left this project, such as {', '.join(left)}"
        operator.warnings.add(f"{problem}: their commands wait until you invite them again")
    if not accepted.new:
        shown = await operator.transact(
            lambda step: describe(step.connection, tenant, request.project, accepted.broadcast, operator.charge)
        )
        if ended := [state for state in FAILED_STATES if shown.states[state]]:
            problem = f"nothing was sent, because this idempotency key belongs to a broadcast with {ended[0]} commands"
            operator.warnings.add(f"{problem}. Check `postseal broadcast show` before you send it with a new key")
    return accepted


class BroadcastQuery(Request):
    """The newest broadcasts of a project."""

    project: ProjectId
    limit: Limit = DEFAULT_LIMIT
    after: Annotated[Uuid | None, doc("The `next` of the previous page.", metavar="NEXT")] = None


class BroadcastItem(Result):
    """A summary of a broadcast. `waiting` counts the devices whose command is not signed yet."""

    broadcast: str
    kind: str
    idempotency_key: str
    created_at_ms: int
    devices: int
    waiting: int


class BroadcastList(Result):
    """Broadcasts, newest first."""

    items: list[BroadcastItem]
    next: str | None


LIST: LiteralString = """
SELECT broadcast, kind, idempotency_key, created_at, devices, coalesce(q.count, 0) AS waiting
FROM broadcasts
LEFT JOIN (SELECT number, count(*) FROM broadcast_queue WHERE tenant = %(tenant)s GROUP BY number) AS q USING (number)
WHERE tenant = %(tenant)s AND project = %(project)s AND (%(before)s::bigint IS NULL OR number < %(before)s)
ORDER BY number DESC LIMIT %(limit)s
"""
COLUMNS: Final = ("broadcast", "kind", "idempotencyKey", "createdAtMs", "devices", "waiting")


@operation("GET", PATH, command="broadcast list TENANT PROJECT", paged=True, columns=COLUMNS)
async def list_broadcasts(operator: Operator, request: BroadcastQuery) -> BroadcastList:
    """List the newest broadcasts. `waiting` counts only the commands that are not signed yet."""
    before = None
    if request.after:
        before, *_ = await _find(operator.connection, operator.tenant, request.project, request.after)
    items = await operator.fetch(BroadcastItem, LIST, request, before=before)
    return BroadcastList(items, items[-1].broadcast if len(items) == request.limit else None)


class OneBroadcast(Request):
    """A broadcast of a project."""

    project: ProjectId
    broadcast: Annotated[Uuid, doc("The broadcast's id.")]


def _view(broadcast: Document) -> View:
    record = {name: broadcast[name] for name in ("kind", "idempotencyKey", "createdAtMs", "devices")}
    record |= broadcast["states"]
    parts: list[Any] = [record]
    if broadcast["refused"]:
        parts += ["", Table(broadcast["refused"], ("device", "code"))]
    if any(record.get(state) for state in ("cancelled", "expired", "replaced", "dead")):
        parts += ["", "Undelivered commands may still have run. See `postseal command list` with --broadcast."]
    return parts


@operation("GET", PATH + "/{broadcast}", command="broadcast show TENANT PROJECT BROADCAST", show=_view)
async def show_broadcast(operator: Operator, request: OneBroadcast) -> Broadcast:
    """Show the progress of a broadcast, and up to 1,000 refused devices."""
    operator.require_no_debt()
    shown = await describe(operator.connection, operator.tenant, request.project, request.broadcast, operator.charge)
    if shown.states["waiting"] and operator.gate.is_disk_low():
        operator.warnings.add(WAITS_FOR_SPACE)
    return shown


# A redrive also locks the destination, so it cannot move a dead letter to the queue between the statements that follow.
LOCK_RESULTS: LiteralString = """
SELECT r.stream, r.sequence
FROM (
    SELECT * FROM broadcast_results WHERE tenant = %(tenant)s AND number = %(number)s AND stream > %(after)s
    ORDER BY stream LIMIT %(limit)s
) AS r
CROSS JOIN LATERAL (
    SELECT FROM destinations d WHERE d.tenant = r.tenant AND d.stream BETWEEN r.stream AND r.stream
    ORDER BY d.stream LIMIT 1 FOR NO KEY UPDATE
) AS d
"""


@operation(
    "POST",
    PATH + "/{broadcast}/cancel",
    atomic=False,
    resumable=True,
    sends=True,
    for_senders=True,
    command="broadcast cancel TENANT PROJECT BROADCAST...",
    show=format_cancelled,
)
async def cancel_broadcast(operator: Operator, request: OneBroadcast) -> CancelledDeliveries:
    """Cancel a broadcast's waiting commands and its dead letters. A command in flight may still run."""
    tenant, project, account = operator.tenant, request.project, operator.account
    # Each step finds the number again, because a failover can give it to another broadcast.
    find = partial(_find, tenant=tenant, project=project, broadcast=request.broadcast)
    result = CancelledDeliveries(0, 0)

    async def record(connection: Connection, count: int) -> None:
        if count:
            result.cancelled += count
            detail = {"broadcast": request.broadcast, "devices": count}
            await record_event(
                connection, tenant=tenant, project=project, account=account, action="broadcast.cancel", detail=detail
            )

    async def cancel_unsigned(connection: Connection, after: int) -> int | None:
        number, *_ = await find(connection)
        count, last = await broadcast_queue.cancel_some(connection, tenant, number, after)
        operator.charge(count / ROWS_PER_PERMIT)
        await record(connection, count)
        return last

    async def cancel_signed(connection: Connection, after: int) -> int | None:
        number, *_ = await find(connection)
        values = {"tenant": tenant, "number": number, "after": after, "limit": broadcast_queue.MAX_TARGETS}
        keys = await (await execute_indexed(connection, LOCK_RESULTS, values)).fetchall()
        operator.charge(len(keys) / ROWS_PER_PERMIT)  # A repeated call cancels nothing, but locks every destination.
        queued = await pending.end_listed(connection, pending.CANCEL_LISTED, tenant, keys)
        dead = await pending.end_listed(connection, DISMISS_LISTED, tenant, keys)
        await record(connection, queued.changed - queued.expired + dead.changed)
        result.in_flight += queued.in_flight
        return keys[-1][0] if keys else None

    # Unsigned commands come first, so that the second pass finds any that are signed meanwhile.
    for database, cancel in ((operator_outbox(operator).database, cancel_unsigned), (operator.database, cancel_signed)):
        after = 0
        while after is not None:
            await operator.require_credential()
            after = await database.transact(partial(cancel, after=after), tenant=tenant)
    return result
