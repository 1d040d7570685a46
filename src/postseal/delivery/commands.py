"""Commands: deliveries to a device, together with the device's result (protocol section 7, "Commands").

A result is an ordinary event in the device's stream, with an idempotency key that names the command. The service stores
nothing else about it, so a result has the durability and the retention of any event.
"""

import time
from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Annotated, Any, Final, Literal, LiteralString
from uuid import UUID, uuid4

import msgspec
from msgspec import Meta, Raw, Struct

from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery import deliveries, listing
from postseal.delivery.deliveries import StateName
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, NotEnqueued
from postseal.delivery.listing import Cursor, DeliveriesQuery, PageLimit
from postseal.delivery.pending import settle_if_expired
from postseal.delivery.queue import Lease
from postseal.delivery.store import STATE
from postseal.errors import AdminError, Reason
from postseal.registry.fields import DeviceFilter, DeviceId, IdempotencyKey, ProjectId, Request, Result, Uuid, doc
from postseal.registry.operation import Document, Operator, View, decode_rows, operation
from postseal.rules.delivery import State
from postseal.wire.envelope import decode_json
from postseal.wire.payload import MAX_VALUE_BYTES

PATH: Final = "/v1/admin/projects/{project}/commands"
MAX_RESULT_BYTES: Final = 2 * MAX_VALUE_BYTES
IF_LOST: Final = (
    "Check that the sender used this project. "
    "If the request was lost in a failover or a restore, send it again with the same project and idempotency key."
)
NO_BROADCAST: Final = f"the project has no such broadcast. {IF_LOST}"
SEND_REASONS: Final = (
    Reason.PAYLOAD_INVALID,
    Reason.IDEMPOTENCY_CONFLICT,
    Reason.DESTINATION_FULL,
    Reason.SIGNING_UNAVAILABLE,
)

CommandState = Literal[StateName, "succeeded", "rejected", "replaced"]
KindName = Annotated[str, Meta(min_length=1, max_length=63), doc("The command's kind.")]
ExpiresIn = Annotated[
    Annotated[int, Meta(ge=1, le=366 * 86_400)] | None,
    doc("Do not deliver the command after this many seconds.", option="--expires-in", metavar="SECONDS"),
]
ReplaceKey = Annotated[
    Annotated[str, Meta(pattern=r"^[A-Za-z0-9._:-]{1,128}\Z", max_length=128)] | None,
    doc("Replace the device's pending commands that have this key.", metavar="KEY"),
]


class Command(Result):
    """A command and its result. `done` is false while the command or its result is on the way.

    `value` is the handler's return value. `code` and `text` come from the device's result. Without a result, `code` is:

    * `device_left` or `destination_disabled` while the device cannot claim the pending command
    * `device_retired` or `result_overdue` if that ended the wait
    * otherwise the cause of the last failed attempt, while the command is pending or dead

    `kind` and the result disappear with their payloads, after the retention. `state` is then the delivery's, and `code`
    is `result_expired`. `mayHaveRun` is true once the device has claimed the command: a handler can outlast its lease,
    and neither expiry nor cancellation stops it.
    """

    command: str
    device: str
    kind: str | None
    sequence: int
    state: CommandState
    code: str | None
    created_at_ms: int
    expires_at_ms: int | None
    answered_at_ms: int | None
    may_have_run: bool
    done: bool = False
    value: Annotated[Any, Meta(extra_json_schema={"type": ["object", "null"]})] = None
    text: str | None = None


class _Row(Command):
    stream: int = 0
    result: bytes | None = None
    is_replaced: bool = False
    is_result_overdue: bool = False
    is_result_expired: bool = False
    is_ended_by_retirement: bool = False
    blocker: str | None = None


class _StoredResult(Struct):
    """A `CommandResult` that ingest has validated. `value` stays raw: decoding a page of them could take a second."""

    kind: Literal["command-result"]
    command: UUID
    status: Literal["succeeded", "rejected"]
    value: Raw = Raw()
    code: str | None = None
    text: str | None = None


class _ResultEvent(Struct):
    data: _StoredResult


# Replacing a command makes it expire. It counts as replaced if its successor came before its own expiry.
IS_REPLACED: LiteralString = """(
    SELECT n.signed_at < coalesce(v.expires_at, 'infinity') FROM deliveries n
    WHERE n.tenant = v.tenant AND n.stream = v.stream AND n.replace_key BETWEEN v.replace_key AND v.replace_key
      AND n.sequence > v.sequence
    ORDER BY n.replace_key, n.sequence LIMIT 1
) IS TRUE"""
# A result can be lost with the device's home, so the wait for it ends three days after the command was delivered.
# A rejection is an answer by itself. Its result only adds the reason, so that wait ends after ten seconds.
# A settlement in the future means that the clock went back, which must not prolong the wait for a result.
# An event with more than `max_bytes` cannot be a result, so the query does not return it.
# A push destination can take the name of a deleted device. The deliveries from before its creation stay commands.
READ: LiteralString = """
SELECT v.delivery AS command, d.destination AS device, c.kind, v.stream, v.sequence, {state} AS state,
       coalesce(s.code, q.code) AS code, v.signed_at AS created_at, v.expires_at, c.answered_at,
       CASE WHEN octet_length(c.result) <= %(max_bytes)s THEN c.result END AS result,
       coalesce(s.attempt, q.attempt) > 0 OR c.answered_at IS NOT NULL AS may_have_run,
       {is_replaced} AS is_replaced,
       abs(extract(epoch FROM statement_timestamp() - s.settled_at))
           > CASE s.state WHEN 'delivered' THEN 3 * 86400 ELSE 10 END IS TRUE AS is_result_overdue,
       c.answered_at IS NOT NULL AND c.result IS NULL AS is_result_expired,
       (r.retired_at IS NOT NULL AND s.state = 'delivered' OR r.retired_at <= s.settled_at AND s.state = 'cancelled')
           IS TRUE AS is_ended_by_retirement,
       CASE WHEN d.project = ANY (r.left_projects) THEN 'device_left'
            WHEN d.disabled_at IS NOT NULL THEN 'destination_disabled' END AS blocker
FROM unnest(%(commands)s::uuid[]) AS w (command)
CROSS JOIN LATERAL (
    SELECT * FROM deliveries v WHERE v.tenant = %(tenant)s AND v.delivery BETWEEN w.command AND w.command
    ORDER BY v.delivery LIMIT 1
) AS v
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = v.tenant AND d.stream BETWEEN v.stream AND v.stream
    ORDER BY d.stream LIMIT 1
) AS d
LEFT JOIN queue q ON q.tenant = ANY (ARRAY[v.tenant]) AND q.stream = v.stream AND q.sequence = v.sequence
LEFT JOIN settlements s ON s.tenant = ANY (ARRAY[v.tenant]) AND s.stream = v.stream AND s.sequence = v.sequence
LEFT JOIN LATERAL (
    SELECT retired_at, left_projects FROM devices r
    WHERE r.tenant = d.tenant AND r.device BETWEEN d.destination AND d.destination ORDER BY r.device LIMIT 1
) AS r ON true
CROSS JOIN LATERAL read_command(v.tenant, d.project, d.destination, v.stream, v.sequence, v.event_identity) AS c
WHERE d.project = %(project)s AND (d.mode = 'pull' OR v.signed_at < d.created_at)
ORDER BY d.destination, v.sequence
""".replace("{state}", STATE).replace("{is_replaced}", IS_REPLACED)


async def _read(connection: Connection, tenant: str, project: str, commands: Sequence[str]) -> list[_Row]:
    parameters = {"tenant": tenant, "project": project, "commands": list(map(UUID, commands))}
    parameters |= {"max_bytes": MAX_RESULT_BYTES}
    return await decode_rows(await execute_indexed(connection, READ, parameters), _Row)


def _decode_result(event: bytes | None) -> _StoredResult | None:
    with suppress(ValueError):  # A device can use a result's idempotency key for an event of another kind.
        return None if event is None else decode_json(event, _ResultEvent).data
    return None


def _describe(row: _Row) -> Command:
    """The result overrides the delivery's state: a device can handle a command and crash before it settles."""
    command = deliveries.narrow(row, Command)
    if row.state == "expired" and row.is_replaced:
        command.state = "replaced"
    is_rejected = row.state == "dead" and row.code == "rejected"
    expects_result = not row.is_result_overdue if is_rejected else row.state in ("pending", "delivering", "delivered")
    command.done = row.answered_at_ms is not None or not expects_result
    if is_rejected and command.done:
        command.state = "rejected"
    if row.state == "delivered" and row.is_result_overdue and not command.done:
        command.done, command.code = True, "result_overdue"
    if row.is_ended_by_retirement and row.answered_at_ms is None:  # The service refuses a retired device's results.
        command.done, command.code = True, "device_retired"
    if row.blocker and row.state == "pending" and not command.done:
        command.code = row.blocker
    if row.is_result_expired:
        command.code = "result_expired"
    if result := _decode_result(row.result):
        command.state, command.code, command.text = result.status, result.code, result.text or None
        command.value = result.value or None
    return command


async def _require(connection: Connection, tenant: str, project: str, command: str) -> _Row:
    if rows := await _read(connection, tenant, project, [command]):
        return rows[0]
    raise AdminError(
        Reason.NOT_FOUND,
        f"project {project!r} has no such command. For a broadcast's id, use `postseal broadcast show` or "
        "`postseal broadcast cancel`. If the id belongs to an intent, `postseal delivery show` or "
        "`postseal intent list` says why the intent is not signed. "
        f"Otherwise look for the command in `postseal command list`. {IF_LOST}",
    )


async def find_command(connection: Connection, tenant: str, project: str, command: str) -> Command:
    """Return a command of a project, and settle it if it has expired. Raises `not_found`."""
    row = await _require(connection, tenant, project, command)
    key = row.stream, row.sequence
    if row.state == "pending" and await settle_if_expired(connection, tenant, key, row.expires_at_ms):
        row = await _require(connection, tenant, project, command)
    return _describe(row)


async def read_commands(
    connection: Connection, tenant: str, project: str, commands: Collection[str]
) -> list[Command | None]:
    """Return the commands in order, without writing. None means unknown or possibly expired: call `find_command`."""
    found = {
        row.command: _describe(row)
        for row in await _read(connection, tenant, project, list(set(commands)))
        if row.state != "pending" or row.expires_at_ms is None or row.expires_at_ms > time.time() * 1000
    }
    return list(map(found.get, commands))


READ_RESULTS: LiteralString = """
SELECT CASE WHEN octet_length(c.result) <= %(max_bytes)s THEN c.result END
FROM unnest(%(tenant)s::text[], %(project)s::text[], %(device)s::text[], %(stream)s::bigint[], %(sequence)s::bigint[],
            %(identity)s::bytea[]) WITH ORDINALITY AS w (tenant, project, device, stream, sequence, identity, place)
CROSS JOIN LATERAL read_command(w.tenant, w.project, w.device, w.stream, w.sequence, w.identity) AS c
ORDER BY w.place
"""


async def find_answered(connection: Connection, leases: Sequence[Lease]) -> dict[UUID, bool]:
    """Return the leased commands that have a stored result, and for each whether it has succeeded."""
    if not leases:
        return {}
    parameters = {
        "tenant": [lease.tenant for lease in leases],
        "project": [lease.project for lease in leases],
        "device": [lease.destination for lease in leases],
        "stream": [lease.stream for lease in leases],
        "sequence": [lease.sequence for lease in leases],
        "identity": [lease.event_identity for lease in leases],
        "max_bytes": MAX_RESULT_BYTES,
    }
    rows = await (await execute_indexed(connection, READ_RESULTS, parameters)).fetchall()
    results = zip(leases, (_decode_result(event) for [event] in rows), strict=True)
    own = [result for lease, result in results if result and result.command == lease.delivery]
    return {result.command: result.status == "succeeded" for result in own}


class OneCommand(Request):
    """A command of a project."""

    project: ProjectId
    command: Annotated[Uuid, doc("The command's id.")]


def _view(command: Document) -> View:
    record = {name: command.get(name) for name in Command.__struct_encode_fields__ if name != "done"}
    if record["answeredAtMs"] is not None:  # The result says what happened.
        del record["mayHaveRun"]
    if record["value"] is not None:
        record["value"] = msgspec.json.encode(record["value"]).decode()
    return {name: value for name, value in record.items() if value is not None}


@operation("GET", PATH + "/{command}", command="command show TENANT PROJECT COMMAND", show=_view)
async def show_command(operator: Operator, request: OneCommand) -> Command:
    """Show a command's state and the device's result."""
    return await find_command(operator.connection, operator.tenant, request.project, request.command)


def check_kind(kind: str, data: dict[str, Any] | None) -> None:
    """Raise ValueError if a command's data names another kind."""
    if data and data.get("kind", kind) != kind:
        raise ValueError("data.kind differs from kind; leave it out")


class CommandToSend(Request):
    """A command for one device. `data` has the members that its kind defines."""

    project: ProjectId
    device: DeviceId
    kind: KindName
    data: Annotated[dict[str, Any] | None, doc("The data.", metavar="JSON", parse=deliveries.parse_data)] = None
    expires_in_s: ExpiresIn = None
    replace_key: ReplaceKey = None
    idempotency_key: Annotated[IdempotencyKey | None, doc("Makes a retry safe. Default: random.", metavar="KEY")] = None

    def __post_init__(self) -> None:
        check_kind(self.kind, self.data)


class SentCommand(Result):
    """A signed and stored command."""

    command: str
    device: str
    sequence: int

    @classmethod
    def of(cls, enqueued: Enqueued) -> SentCommand:
        """Describe a delivery to a device."""
        return cls(str(enqueued.delivery), enqueued.destination, enqueued.sequence)


BLOCKER_REMEDIES = {"device_left": "Invite it to the project again", "destination_disabled": "Enable its destination"}


def _failure(command: Document) -> str | None:
    if command.get("state", "succeeded") == "succeeded":  # Only --wait reads the state.
        return None
    if command["code"] == "result_expired" and command["state"] != "rejected":  # A rejection can have any code.
        return "the device has answered, but its result has expired"
    if command["done"] and command["mayHaveRun"] and command["answeredAtMs"] is None:
        return f"the command is {command['state']} without a result. {deliveries.MAY_HAVE_RUN}"
    if command["done"]:
        return f"the command did not succeed: it is {command['state']}"
    if remedy := BLOCKER_REMEDIES.get(command["code"]):
        return f"the device cannot claim the command ({command['code']}). {remedy}, or cancel the command"
    return "the device has not answered yet. Do not send the command again: check it later with `postseal command show`"


@operation(
    "POST",
    PATH,
    errors=SEND_REASONS,
    atomic=False,
    sends=True,
    command="command send TENANT PROJECT DEVICE KIND [JSON]",
    show=_view,
    progress=show_command,
    failure=_failure,
)
async def send_command(operator: Operator, request: CommandToSend) -> SentCommand:
    """Send a command to a device."""
    deliveries.check_data(request.data)
    item = DeliveryRequest(
        destination=request.device,
        data={**(request.data or {}), "kind": request.kind},
        idempotency_key=request.idempotency_key or str(uuid4()),
        expires_in_s=request.expires_in_s,
        replace_key=request.replace_key,
        is_command=True,
    )
    result = await deliveries.try_to_enqueue(operator, request.project, item)
    if isinstance(result, NotEnqueued):
        raise AdminError(result.reason, result.detail)
    if not result.new and result.state in (State.CANCELLED, State.EXPIRED, State.DEAD):
        problem = f"nothing was sent, because this idempotency key belongs to a delivery that is {result.state}"
        operator.warnings.add(f"{problem}. Check `postseal command show` before you send it with a new key")
    return SentCommand.of(result)


class CommandsQuery(Request):
    """Filters for a page of a project's commands."""

    project: ProjectId
    device: DeviceFilter = None
    idempotency_key: Annotated[IdempotencyKey | None, doc("Only this idempotency key.", metavar="KEY")] = None
    after: Annotated[Cursor | None, doc("The `next` of the previous page, such as agent-1:17.", metavar="NEXT")] = None
    limit: PageLimit = listing.MAX_PAGE_ROWS
    broadcast: Annotated[Uuid | None, doc("Only this broadcast's signed commands. See `broadcast show`.")] = None
    state: Annotated[CommandState | None, doc("Only this state.")] = None

    def __post_init__(self) -> None:
        if self.broadcast and self.idempotency_key:
            raise ValueError("choose either a broadcast or an idempotency key")


FIND_BROADCAST: LiteralString = """
SELECT FROM broadcasts WHERE tenant = %(tenant)s AND project = %(project)s AND broadcast = %(broadcast)s
"""


class CommandList(Result):
    """Commands by device and sequence. A short or empty page can still have a `next`."""

    items: list[Command]
    next: str | None


@operation(
    "GET",
    PATH,
    for_senders=True,
    command="command list TENANT PROJECT",
    paged=True,
    columns=("command", "device", "sequence", "kind", "state", "code", "createdAtMs"),
)
async def list_commands(operator: Operator, query: CommandsQuery) -> CommandList:
    """List commands with their results, by device and oldest first."""
    connection, tenant, project = operator.connection, operator.tenant, query.project
    if query.broadcast and not await operator.execute(FIND_BROADCAST, project=project, broadcast=query.broadcast):
        raise AdminError(Reason.NOT_FOUND, NO_BROADCAST)  # An empty list would suggest that no command has failed.
    limit = listing.MAX_PAGE_ROWS if query.state else query.limit  # The state is known only after reading the result.
    filters = DeliveriesQuery(query.device, idempotency_key=query.idempotency_key, after=query.after, limit=limit)
    # A broadcast has only commands, even if a push destination has since taken a device's name.
    page = await listing.find_page(
        connection, tenant, project, filters, pull_only=not query.broadcast, broadcast=query.broadcast
    )
    commands = [item.delivery for item in page.items]
    rows = await _read(connection, tenant, project, commands)
    items = [each for each in map(_describe, rows) if query.state in (None, each.state)]
    if len(items) <= query.limit:
        return CommandList(items, page.next)
    last = items[query.limit - 1]
    return CommandList(items[: query.limit], f"{last.device}:{last.sequence}")


async def cancel_as(connection: Connection, account: str, tenant: str, project: str, command: str) -> Command:
    """Cancel a pending command, with an audit event. Raises `not_found`, and `conflict` if it is too late."""
    if (await _require(connection, tenant, project, command)).answered_at_ms is not None:
        raise AdminError(Reason.CONFLICT, "the device has answered the command already: see `postseal command show`")
    await deliveries.cancel_as(connection, account, tenant, project, UUID(command))
    return await find_command(connection, tenant, project, command)


def _format_cancelled(command: Document) -> str:
    warning = f" again. {deliveries.MAY_HAVE_RUN}" if command["mayHaveRun"] else ""
    return f"command {command['command']} will not be sent{warning}"


@operation(
    "POST",
    PATH + "/{command}/cancel",
    errors=[Reason.CONFLICT],
    may_do_nothing=True,
    command="command cancel TENANT PROJECT COMMAND...",
    show=_format_cancelled,
)
async def cancel_command(operator: Operator, request: OneCommand) -> Command:
    """Cancel a pending command. A command that the device has claimed may still run.

    To cancel commands by a filter, use `postseal delivery cancel --all`.
    """
    return await cancel_as(operator.connection, operator.account, operator.tenant, request.project, request.command)
