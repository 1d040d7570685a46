"""Endpoints for deliveries: senders enqueue and track them, and devices claim and settle them.

A delivery is signed and committed before the response, so a 200 or 201 survives a crash of the service.
"""

import re
import time
from collections.abc import Collection
from functools import partial
from typing import Annotated, Any, Literal
from uuid import UUID
from weakref import WeakValueDictionary

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from postseal import tracing
from postseal.correlation import new_correlation_id
from postseal.database.pool import POOL_SIZE, POOL_WAIT_S, TENANT_SHARES, Connection, Shares
from postseal.delivery import broadcasts, commands, deliveries
from postseal.delivery.broadcasts import AcceptedBroadcast, Broadcast, DeviceList
from postseal.delivery.commands import Command, ExpiresIn, ReplaceKey, SentCommand
from postseal.delivery.deliveries import AttemptLimit, Delivery
from postseal.delivery.enqueue import MAX_ENQUEUED, DeliveryRequest, DestinationFull, Enqueued, NotEnqueued
from postseal.delivery.groups import GROUP_ITEMS, MAX_GROUPS, Groups
from postseal.delivery.pull import ClaimNumber, ClaimRepeated, PullSettlement, PullVerdict
from postseal.delivery.queue import MAX_CLAIMED, Lease
from postseal.errors import Reason, Refusal, Refused, Unavailable
from postseal.http import responses
from postseal.http.responses import Refusals, Response
from postseal.http.routing import (
    DATA_EXPANSION,
    ENVELOPE_SCHEMA,
    JSON,
    ApiRequest,
    Body,
    Content,
    Nothing,
    RawEnvelope,
    Route,
    Router,
    WaitSeconds,
    any_of,
    check_outer_members,
    check_raw_data,
    check_unique_members,
    decode_body,
    json_body,
    json_response,
    read_headers,
)
from postseal.limits import share_of
from postseal.registry.authentication import BYTES_PER_PERMIT, CALL_PERMITS, Caller, Role, caller_key
from postseal.registry.fields import Id, IdempotencyKey, Uuid, milliseconds
from postseal.registry.operation import ROWS_PER_PERMIT
from postseal.rules.delivery import State
from postseal.service.compose import Service
from postseal.wire.envelope import (
    CLAIM_PATH,
    ENVELOPE_MEDIA_TYPE,
    MAX_ENQUEUE_BYTES,
    MAX_ENVELOPE_BYTES,
    MAX_INTEGER,
    canonical_json,
    wrap,
)
from postseal.wire.payload import Sequence, TimeMs, describe_excess, describe_reserved

SMALL_BATCH_BYTES = 64 * 1024
MAX_SETTLE_BYTES = 64 * 1024
VALUES_PER_PERMIT = 100
FIRST_POLL_S = 0.02
LONGEST_POLL_S = 1.0

_BATCH_START = re.compile(rb'\s*\{\s*"deliveries"')


class DeliveryContent(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """The data and options of a delivery. `data` has the members that its kind defines."""

    kind: Annotated[str, Meta(min_length=1, max_length=63)]
    data: Annotated[msgspec.Raw, Meta(extra_json_schema={"type": "object"})]
    attempt_limit: AttemptLimit | UnsetType = UNSET
    expires_at_ms: TimeMs | UnsetType = UNSET
    expires_in_s: ExpiresIn = None
    replace_key: ReplaceKey = None


class NewDelivery(DeliveryContent, frozen=True, kw_only=True):
    """A delivery to enqueue. `data` has the members that its kind defines."""

    destination: Id


class NewCommand(DeliveryContent, frozen=True, kw_only=True):
    """A command for one device."""

    device: Id


class CommandWait(Struct, frozen=True):
    """The query of a long poll for a command's result."""

    wait: Annotated[int, Meta(ge=0, le=30, description="Seconds to wait until the command is done.")] = 0


class NewBroadcast(DeliveryContent, frozen=True, kw_only=True):
    """A command for up to 10,000 listed devices, or for all devices of the project."""

    devices: DeviceList | Literal["all"]


class KeyedDelivery(NewDelivery, frozen=True, kw_only=True, rename="camel"):
    """A delivery in a batch, with its own idempotency key."""

    idempotency_key: IdempotencyKey


class NewDeliveries(Struct, frozen=True, forbid_unknown_fields=True):
    """A batch of deliveries to any destinations of the project."""

    deliveries: Annotated[list[KeyedDelivery], Meta(min_length=1, max_length=MAX_ENQUEUED)]


class EnqueueHeaders(Struct, frozen=True):
    """A single JSON delivery, a command and a broadcast require an idempotency key."""

    idempotency_key: IdempotencyKey | UnsetType = field(default=UNSET, name="Idempotency-Key")


class EnvelopeOptions(Struct, frozen=True, rename="camel"):
    """Query parameters for a signed envelope, whose body cannot hold options."""

    attempt_limit: Annotated[AttemptLimit, Meta(description="Only with a signed envelope.")] | UnsetType = UNSET
    expires_at_ms: Annotated[TimeMs, Meta(description="Only with a signed envelope.")] | UnsetType = UNSET


class EnqueuedDelivery(Struct, frozen=True, kw_only=True, rename="camel"):
    """A signed and stored delivery with its current state. `status` appears only in the results of a batch."""

    status: int | UnsetType = UNSET
    delivery: str
    destination: str
    sequence: int
    event_identity: str
    state: State


class DeliveryResults(Struct, frozen=True):
    """One result per delivery, in request order, each with its own HTTP `status`."""

    items: list[Annotated[Any, any_of(EnqueuedDelivery, responses.Problem)]]


EnqueueRequest = ApiRequest[EnvelopeOptions, NewDelivery | NewDeliveries | bytes]


class SenderEndpoints:
    """The API for senders, apart from the operations that declare `for_senders`."""

    def __init__(self, service: Service, refusals: Refusals) -> None:
        self._service = service
        self._outbox = service.outbox
        self._refusals = refusals
        # Decoded data can take thirty times the memory of its JSON, so a batch waits before it is decoded.
        self._batches = Shares(POOL_SIZE // TENANT_SHARES, wait_s=POOL_WAIT_S)
        # Small batches need little memory, so their limit is high enough to fill a tenant's commit groups.
        self._small_batches = Shares(MAX_GROUPS * GROUP_ITEMS // MAX_ENQUEUED, wait_s=POOL_WAIT_S)
        # Hundreds of calls can poll for their results. With a transaction each, they would use up the tenant's share.
        self._reads = WeakValueDictionary[tuple[str, str], Groups[str, Command | None]]()

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        path, senders = "/v1/projects/{project}/deliveries", (Role.SENDER,)
        broadcast = "/v1/projects/{project}/broadcasts"
        command = "/v1/projects/{project}/commands"
        bodies: list[Body[Any]] = [
            Body(Content(JSON, (NewDelivery, NewDeliveries)), _decode_deliveries, MAX_ENQUEUE_BYTES),
            Body(Content(ENVELOPE_MEDIA_TYPE, ENVELOPE_SCHEMA), bytes, MAX_ENVELOPE_BYTES),
        ]
        return [
            router.route(
                "POST",
                path,
                self.enqueue,
                senders,
                {200: (EnqueuedDelivery, DeliveryResults), 201: EnqueuedDelivery},
                query=EnvelopeOptions,
                headers=EnqueueHeaders,
                bodies=bodies,
                reasons=(Reason.IDEMPOTENCY_KEY_MISSING, *deliveries.ENQUEUE_REASONS),
            ),
            router.route(
                "POST",
                broadcast,
                self.broadcast,
                senders,
                {200: AcceptedBroadcast, 202: AcceptedBroadcast},
                headers=EnqueueHeaders,
                bodies=[json_body(NewBroadcast, MAX_ENQUEUE_BYTES)],
                reasons=(Reason.IDEMPOTENCY_KEY_MISSING, *broadcasts.REASONS),
            ),
            router.route("GET", broadcast + "/{broadcast}", self.show_broadcast, senders, {200: Broadcast}),
            router.route(
                "POST",
                command,
                self.send_command,
                senders,
                {200: SentCommand, 201: SentCommand},
                headers=EnqueueHeaders,
                bodies=[json_body(NewCommand, MAX_ENQUEUE_BYTES)],
                reasons=(Reason.IDEMPOTENCY_KEY_MISSING, *commands.SEND_REASONS),
            ),
            router.route("GET", command + "/{command}", self.show_command, senders, {200: Command}, query=CommandWait),
            router.route(
                "POST",
                command + "/{command}/cancel",
                self.cancel_command,
                senders,
                {200: Command},
                reasons=(Reason.CONFLICT,),
            ),
            router.route("GET", path + "/{delivery}", self.show, senders, {200: Delivery}),
        ]

    async def enqueue(self, request: EnqueueRequest) -> Response:
        """Enqueue one delivery, up to 100 deliveries, or one envelope that the sender has signed."""
        caller, project, body = request.caller, request.project, request.body
        if isinstance(body, bytes):
            self._service.authenticator.charge_caller(caller, 1)
            limit, expiry = _or_none(request.query.attempt_limit), _or_none(request.query.expires_at_ms)
            result = await self._outbox.enqueue_signed(
                caller.tenant,
                project,
                body,
                caller.account,
                attempt_limit=limit,
                expires_at_ms=expiry,
                idempotency_key=read_headers(request.headers, EnqueueHeaders).idempotency_key or None,
                is_sender=True,
            )
        elif request.query != EnvelopeOptions():
            raise Refused(Reason.REQUEST_INVALID, "put attemptLimit and expiresAtMs in the JSON body, not in the query")
        elif isinstance(body, NewDeliveries):
            return json_response(await self._enqueue_batch(request, project, body.deliveries))
        else:
            result = await self._enqueue_single(request, body)
        return json_response(_describe_enqueued(result), 201 if result.new else 200)

    async def send_command(self, request: ApiRequest[Nothing, NewCommand]) -> Response:
        """Send a command to a device."""
        result = await self._enqueue_single(request, request.body)
        return json_response(SentCommand.of(result), 201 if result.new else 200)

    async def show_command(self, request: ApiRequest[CommandWait, Nothing]) -> Command:
        """Get a command's state and the device's result. Set `wait` to long-poll."""
        deadline_s, pause_s = time.monotonic() + request.query.wait, FIRST_POLL_S
        command = await self._find_command(request)
        if command.done or not request.query.wait:
            return command
        # No event announces an expiry or a cancellation, so this method polls the database.
        waiters, caller = self._service.waiting.waiters, request.caller
        with waiters.register(caller.tenant, command.command, caller=caller_key(caller)) as waiter:
            while waiter.may_wait and not command.done and (remaining_s := deadline_s - time.monotonic()) > 0:
                if await waiter.wait(min(pause_s, remaining_s)):
                    break
                self._service.authenticator.charge_caller(caller, 1)  # Concurrent polls share a transaction.
                command, pause_s = await self._find_command(request), min(1.5 * pause_s, LONGEST_POLL_S)
                await request.authenticate()  # The credential may have been revoked or changed during the wait.
        return command

    async def cancel_command(self, request: ApiRequest[Nothing, Nothing]) -> Command:
        """Cancel a pending command. A command that the device has claimed may still run."""
        caller, project, command = request.caller, request.project, request.path["command"]
        return await self._service.admin.transact(
            lambda connection: commands.cancel_as(connection, caller.account, caller.tenant, project, command),
            tenant=caller.tenant,
        )

    async def _find_command(self, request: ApiRequest[Any, Nothing]) -> Command:
        tenant, project, command = request.caller.tenant, request.project, request.path["command"]
        reads = self._reads.setdefault((tenant, project), Groups(partial(self._read_commands, tenant, project)))
        [found] = await reads.submit([command])
        return found or await self._service.admin.transact(
            lambda connection: commands.find_command(connection, tenant, project, command), tenant=tenant
        )

    async def _read_commands(self, tenant: str, project: str, ids: Collection[str]) -> list[Command | None]:
        read = partial(commands.read_commands, tenant=tenant, project=project, commands=ids)
        try:
            return await self._service.admin.transact(read, tenant=tenant)
        except Unavailable:
            raise
        except Exception:  # noqa: BLE001 - each caller reads again alone, so a damaged row fails only one request
            return [None] * len(ids)

    async def broadcast(self, request: ApiRequest[Nothing, NewBroadcast]) -> Response:
        """Send one command to many devices."""
        caller, project, body = request.caller, request.project, request.body
        devices = None if body.devices == "all" else body.devices
        async with self._batches.permit(caller.tenant):
            self._service.authenticator.require_no_debt(caller)
            parsed = self._parse(caller, body, _require_key(request))
            charge = partial(self._service.authenticator.charge_caller, caller)
            pay = partial(self._service.authenticator.charge_copies, caller)
            await request.authenticate()  # The credential may have been revoked during the wait.
            result = await broadcasts.accept(
                self._outbox, caller.tenant, project, devices, parsed, caller.account, charge=charge, charge_copies=pay
            )
        return json_response(result, 202 if result.new else 200)

    async def show_broadcast(self, request: ApiRequest[Nothing, Nothing]) -> Broadcast:
        """Get the progress of a broadcast."""
        tenant, project, broadcast = request.caller.tenant, request.project, request.path["broadcast"]
        charge = partial(self._service.authenticator.charge_caller, request.caller)

        async def describe(connection: Connection) -> Broadcast:
            self._service.authenticator.require_no_debt(request.caller)
            return await broadcasts.describe(connection, tenant, project, broadcast, charge)

        return await self._service.admin.transact(describe, tenant=tenant)

    async def show(self, request: ApiRequest[Nothing, Nothing]) -> Delivery:
        """Get a delivery's state, its failed attempts, and the reason why it is still waiting."""
        tenant, project, delivery = request.caller.tenant, request.project, UUID(request.path["delivery"])
        return await self._service.admin.transact(
            lambda connection: deliveries.show_in(connection, tenant, project, delivery), tenant=tenant
        )

    async def _enqueue_single(self, request: ApiRequest[Any, Any], item: DeliveryContent) -> Enqueued:
        [result] = await self._enqueue(
            request.caller, request.project, [self._parse(request.caller, item, _require_key(request))]
        )
        if isinstance(result, Enqueued):
            return result
        if result.max_pending is not None:
            raise DestinationFull(result.max_pending)
        raise Refused(result.reason, result.detail)

    async def _enqueue_batch(
        self, request: EnqueueRequest, project: str, items: list[KeyedDelivery]
    ) -> DeliveryResults:
        caller = request.caller
        valid: dict[int, DeliveryRequest] = {}
        refusals: dict[int, Refusal] = {}
        is_small = sum(len(item.data) for item in items) <= SMALL_BATCH_BYTES
        async with (self._small_batches if is_small else self._batches).permit(caller.tenant):
            share = share_of(caller.tenant)
            await share.wait_for_turn()
            for index, item in enumerate(items):
                try:
                    valid[index] = self._parse(caller, item, item.idempotency_key)
                except Refused as error:
                    refusals[index] = Refusal(error.reason, new_correlation_id(), error.detail)
                await share.pause_if_busy()
            await request.authenticate()  # The credential may have been revoked during the waits.
            parsed = list(valid.values())
            results = await self._enqueue(caller, project, parsed) if parsed else []
        documents: dict[int, Struct] = {}
        for index, result in zip(valid, results, strict=True):
            if isinstance(result, Enqueued):
                documents[index] = _describe_enqueued(result, 201 if result.new else 200)
            else:
                refusals[index] = Refusal(
                    result.reason, new_correlation_id(), result.detail, is_excess=not result.tried
                )
        for index, refusal in refusals.items():
            self._refusals.audit(refusal, caller, request.peer, project, request.action)
            documents[index] = responses.problem(refusal)
        return DeliveryResults([documents[index] for index in range(len(items))])

    async def _enqueue(
        self, caller: Caller, project: str, requests: list[DeliveryRequest]
    ) -> list[Enqueued | NotEnqueued]:
        """Enqueue, and refund the fixed cost of new deliveries: `max_pending` and group commit limit their rate.

        A delivery with a replace key gets no refund, because it can free the place that it takes.
        """
        results = await self._outbox.enqueue(caller.tenant, project, requests, caller.account)
        bounded = (result for result, request in zip(results, requests, strict=True) if not request.replace_key)
        if new := sum(isinstance(result, Enqueued) and result.new for result in bounded):
            self._service.authenticator.refund_caller(caller, CALL_PERMITS + new)
        return results

    def _parse(self, caller: Caller, item: DeliveryContent, idempotency_key: str) -> DeliveryRequest:
        """Decode `data`, and charge the caller by its estimated number of JSON values. Raises Refused."""
        raw, max_bytes = bytes(item.data), self._outbox.max_payload_bytes
        counted = raw[: DATA_EXPANSION * max_bytes]
        values = counted.count(b",") + counted.count(b"[") + counted.count(b"{")
        self._service.authenticator.charge_caller(caller, 1 + values // VALUES_PER_PERMIT)
        check_raw_data(raw, max_bytes)
        data = decode_body(raw, dict[str, Any], name="data")
        if problem := describe_excess(data, max_bytes) or describe_reserved(item.kind, idempotency_key):
            raise Refused(Reason.PAYLOAD_INVALID, problem)
        check_unique_members(raw, data)
        if data.setdefault("kind", item.kind) != item.kind:
            raise Refused(Reason.REQUEST_INVALID, "data.kind differs from kind; leave it out")
        if item.expires_in_s and item.expires_at_ms is not UNSET:
            raise Refused(Reason.REQUEST_INVALID, "give either expiresInS or expiresAtMs")
        match item:
            case NewDelivery(destination=name) | NewCommand(device=name):
                destination = name
            case _:
                destination = ""
        return DeliveryRequest(
            destination=destination,
            data=data,
            idempotency_key=idempotency_key,
            attempt_limit=_or_none(item.attempt_limit),
            expires_at_ms=_or_none(item.expires_at_ms),
            expires_in_s=item.expires_in_s,
            replace_key=item.replace_key,
            is_command=isinstance(item, NewCommand),
            canonical=self._encode(caller, data) if values > VALUES_PER_PERMIT else b"",
        )

    def _encode(self, caller: Caller, data: dict[str, Any]) -> bytes:
        """Return canonical JSON, and charge for the time, because some numbers encode slowly. Raises Refused."""
        try:
            with self._service.authenticator.charging_cpu(caller_key(caller)):
                return canonical_json(data)
        except ValueError as error:
            raise Refused(Reason.PAYLOAD_INVALID, str(error)) from None


def _decode_deliveries(raw: bytes) -> NewDelivery | NewDeliveries:
    """Recognise a batch by its first member, so that a large body is not parsed twice."""
    if _BATCH_START.match(raw):
        batch = decode_body(raw, NewDeliveries)
        check_outer_members(raw, dict[str, list[dict[str, msgspec.Raw]]])
        return batch
    return decode_body(raw, NewDelivery)


def _require_key(request: ApiRequest[Any, Any]) -> str:
    key = read_headers(request.headers, EnqueueHeaders).idempotency_key
    if key is UNSET:
        raise Refused(Reason.IDEMPOTENCY_KEY_MISSING, "this request requires the Idempotency-Key header")
    return key


def _or_none(value: int | UnsetType) -> int | None:
    return None if value is UNSET else value


def _describe_enqueued(enqueued: Enqueued, status: int | UnsetType = UNSET) -> EnqueuedDelivery:
    return EnqueuedDelivery(
        status=status,
        delivery=str(enqueued.delivery),
        destination=enqueued.destination,
        sequence=enqueued.sequence,
        event_identity=enqueued.event_identity.hex(),
        state=enqueued.state,
    )


class Claim(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A request for deliveries. To prevent replays, `number` must be higher than in the key's earlier claims."""

    number: Sequence
    limit: Annotated[int, Meta(ge=1, le=MAX_CLAIMED)] = MAX_CLAIMED
    wait: WaitSeconds = 0
    skip: Annotated[tuple[Id, ...], Meta(description="Projects from which nothing is claimed.")] = ()
    only: Annotated[tuple[Id, ...], Meta(description="Skip all other projects.")] | UnsetType = UNSET
    token: (
        Annotated[Uuid, Meta(description="A random token. With the same number, it returns the same leases.")]
        | UnsetType
    ) = UNSET
    renew: Annotated[bool, Meta(description="Renew the leases with this token, and claim nothing.")] = False
    release: Annotated[bool, Meta(description="Release the leases with this token, and claim nothing.")] = False
    max_bytes: Annotated[int, Meta(ge=1, le=MAX_INTEGER, description="Stop at this many payload bytes.")] = MAX_INTEGER
    omit_large: Annotated[bool, Meta(description="Omit all envelopes if a payload exceeds `maxBytes`.")] = False

    def __post_init__(self) -> None:
        if (self.release or self.omit_large) and self.token is UNSET:
            raise ValueError("release and omitLarge need a token")
        if self.release and self.renew:
            raise ValueError("release and renew exclude each other")

    def omits(self, leases: list[Lease]) -> bool:
        """Whether the response must leave out these envelopes."""
        return self.omit_large and any(len(each.payload) > self.max_bytes for each in leases)


class ClaimedDelivery(Struct, frozen=True, rename="camel"):
    """A delivery that is leased to the device until `leaseEndsMs`."""

    delivery: str
    project: str
    sequence: int
    attempt: int
    attempt_limit: int
    token: str
    lease_ends_ms: int
    event_identity: str
    envelope: RawEnvelope
    ordered: Annotated[bool, Meta(description="The project's next delivery waits until this one is settled.")]
    expires_in_s: Annotated[float, Meta(description="Do not start to handle it after this time.")] | UnsetType = UNSET
    traceparent: Annotated[str, Meta(description="The W3C trace context of this attempt.")] | UnsetType = UNSET


class OmittedDelivery(Struct, frozen=True):
    """A delivery that is leased with the claim's token, but whose envelope is not returned.

    The claim either was a renewal, or excluded the delivery with `skip`, `only`, `limit` or `omitLarge`.
    """

    delivery: str
    project: str
    attempt: int


class ClaimedDeliveries(Struct, frozen=True, rename="camel"):
    """The leased deliveries. `items` is empty if none was due."""

    items: list[ClaimedDelivery]
    lease_s: Annotated[float, Meta(description="Lease duration in seconds, for devices whose clock is wrong.")]
    disabled: Annotated[list[str], Meta(description="Projects in which the device's destination is disabled.")]
    omitted: list[OmittedDelivery] | UnsetType = UNSET
    expired: Annotated[list[OmittedDelivery], Meta(description="Leases that were not renewed.")] | UnsetType = UNSET


class Settlement(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The verdict on a delivery. `project`, `sequence`, `attempt` and `token` come from the claim."""

    project: Id
    sequence: Sequence
    attempt: Annotated[int, Meta(ge=1, le=2**31 - 1)]
    token: Uuid
    verdict: PullVerdict
    retry_after_s: Annotated[int, Meta(ge=0, le=86_400)] | UnsetType = UNSET


class Settlements(Struct, frozen=True, forbid_unknown_fields=True):
    """Up to 100 settlements."""

    items: Annotated[list[Settlement], Meta(min_length=1, max_length=MAX_CLAIMED)]


class Settled(Struct, frozen=True):
    """The result of a settlement. If `fenced` is true, the device no longer held the lease and nothing changed."""

    project: str
    sequence: int
    fenced: bool


class SettledDeliveries(Struct, frozen=True):
    """One result per settlement, in request order."""

    items: list[Settled]


class PullEndpoints:
    """The API for devices that pull their deliveries."""

    def __init__(self, service: Service) -> None:
        self._queue = service.pulling
        self._authenticator = service.authenticator
        self._lease_s = service.settings.lease_s

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        return [
            router.route(
                "POST",
                CLAIM_PATH,
                self.claim,
                (Role.DEVICE,),
                {200: ClaimedDeliveries},
                bodies=[json_body(Claim)],
                reasons=(Reason.CLAIM_REPEATED,),
                is_signed=True,
            ),
            router.route(
                "POST",
                "/v1/deliveries/settle",
                self.settle,
                (Role.DEVICE,),
                {200: SettledDeliveries},
                bodies=[json_body(Settlements, MAX_SETTLE_BYTES)],
                is_signed=True,
            ),
        ]

    async def claim(self, request: ApiRequest[Nothing, Claim]) -> ClaimedDeliveries:
        """Lease the device's due deliveries. Set `wait` to long-poll."""
        caller, claim = request.caller, request.body
        token = None if claim.token is UNSET else UUID(claim.token)
        destinations = await self._queue.find_destinations(caller)
        number = ClaimNumber(caller.tenant, caller.device, request.signer, claim.number)
        skip = {*claim.skip} if claim.only is UNSET else {*claim.skip, *caller.projects.difference(claim.only)}

        def describe(found: list[tuple[Lease, float]]) -> ClaimedDeliveries:
            lease_s = min((remaining_s for _, remaining_s in found), default=self._lease_s)
            leases = [lease for lease, _ in found if lease.project not in skip][: claim.limit]
            leases = [] if claim.omits(leases) else leases
            others = [lease for lease, _ in found if lease not in leases]
            # The size of the response does not show that these payloads were read.
            self._authenticator.charge_caller(caller, sum(len(each.payload) for each in others) // BYTES_PER_PERMIT)
            omitted = [OmittedDelivery(str(each.delivery), each.project, each.attempt) for each in others]
            return ClaimedDeliveries(
                [_describe_lease(lease, lease_s) for lease in leases], lease_s, destinations.disabled, omitted or UNSET
            )

        try:
            await self._queue.record_claim_number(number)
        except ClaimRepeated as repeated:  # A proxy may have dropped the first response.
            if token and (found := await self._queue.find_leases(caller, token)):
                return describe(found)
            if repeated.highest == claim.number:
                await self._queue.delay_repeat(caller, claim.wait)
            raise
        self._authenticator.on_valid_signature(caller, request.peer, is_new=True)
        if claim.renew:
            rows = await self._queue.renew_leases(caller, token) if token else []
            renewed = [OmittedDelivery(row.delivery, row.project, row.attempt) for row in rows if not row.has_expired]
            expired = [OmittedDelivery(row.delivery, row.project, row.attempt) for row in rows if row.has_expired]
            return ClaimedDeliveries([], self._lease_s, destinations.disabled, renewed, expired or UNSET)
        if token and claim.release:
            await self._queue.renew_leases(caller, token)  # A lease that has run out would not be found.
            leases = [lease for lease, _ in await self._queue.find_leases(caller, token, with_answered=True)]
            self._authenticator.charge_caller(caller, sum(len(each.payload) for each in leases) // BYTES_PER_PERMIT)
            await self._queue.release(caller.tenant, [lease for lease in leases if lease.project not in skip])
            return ClaimedDeliveries([], self._lease_s, destinations.disabled)
        self._authenticator.charge_caller(caller, len(caller.projects - skip) // ROWS_PER_PERMIT)
        leases = await self._queue.claim(
            caller, number, limit=claim.limit, max_bytes=claim.max_bytes, wait_s=claim.wait, skip=skip, token=token
        )
        may_return_leases = bool(leases) or claim.only == ()
        # The destinations, the credential and the key may have changed during the wait. A shutdown ends thousands of
        # empty claims at once, so these skip the check.
        if claim.wait and (may_return_leases or not self._queue.waiting.waiters.has_ended):
            try:
                destinations = await self._queue.find_destinations(caller)
                if may_return_leases:
                    await request.authenticate()
            except Refused, Unavailable:
                await self._queue.release(caller.tenant, leases)
                raise
        if token and claim.only == ():
            return describe(await self._queue.find_leases(caller, token))
        if claim.omits(leases):
            return describe([(lease, self._lease_s) for lease in leases])
        items = [_describe_lease(lease, self._lease_s) for lease in leases]
        return ClaimedDeliveries(items, self._lease_s, destinations.disabled)

    async def settle(self, request: ApiRequest[Nothing, Settlements]) -> SettledDeliveries:
        """Report the results of claimed deliveries."""
        items = [
            PullSettlement(
                item.project, item.sequence, item.attempt, UUID(item.token), item.verdict, _or_none(item.retry_after_s)
            )
            for item in request.body.items
        ]
        results = zip(items, await self._queue.settle(request.caller, items), strict=True)
        return SettledDeliveries([Settled(item.project, item.sequence, not is_settled) for item, is_settled in results])


def _describe_lease(lease: Lease, remaining_s: float) -> ClaimedDelivery:
    with tracing.span("pull", "PRODUCER", [lease.traceparent, tracing.current_traceparent()]):
        lease.describe_span()
        traceparent = tracing.current_traceparent()
    return ClaimedDelivery(
        str(lease.delivery),
        lease.project,
        lease.sequence,
        lease.attempt,
        lease.attempt_limit,
        str(lease.token),
        milliseconds(lease.lease_ends),
        lease.event_identity.hex(),
        msgspec.Raw(wrap(lease.payload, lease.keyid, lease.signature)),
        lease.is_ordered,
        remaining_s + (lease.expires_at - lease.lease_ends).total_seconds() if lease.expires_at else UNSET,
        traceparent or UNSET,
    )
