"""What senders do: `POST /v1/projects/{project}/deliveries`, one or many, and what became of one.

A delivery is sealed before it is answered: what was answered with 200 or 201 is sent, however often the service dies.
"""

import re
from collections.abc import Callable
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from postseal.correlation import new_correlation_id
from postseal.database.pool import POOL_SIZE, POOL_WAIT_S, TENANT_SHARES, Database, Shares
from postseal.delivery import deliveries
from postseal.delivery.deliveries import DeliveriesQuery, Delivery, DeliveryList
from postseal.delivery.enqueue import (
    MAX_ENQUEUED,
    DeliveryRequest,
    DestinationFull,
    Enqueued,
    NotEnqueued,
    Outbox,
    new_id,
)
from postseal.errors import Refused, Unavailable
from postseal.http import responses
from postseal.http.documents import SCHEMAS, Nothing, TimeMs
from postseal.http.query import Id, IdempotencyKey, read_headers, uuid_in
from postseal.http.responses import Refusals
from postseal.http.routing import Asked, Call, Content, Router, decode_body
from postseal.limits import EventLoopTurn
from postseal.outcomes import Reason, Refusal
from postseal.registry.authentication import Authenticator, Role, VerifiedIdentity
from postseal.rules.delivery import EnqueueCode, State
from postseal.settings import MAX_ATTEMPTS
from postseal.wire.dsse import ENVELOPE_MEDIA_TYPE, MAX_ENVELOPE_BYTES, MAX_PAYLOAD_BYTES

DELIVERIES = "/v1/projects/{project}/deliveries"
NEXT_SEQUENCE = "/v1/projects/{project}/destinations/{destination}/next-sequence"
SENDERS = (Role.SENDER,)
MAX_KIND_CHARACTERS = 63
MAX_DELIVERIES_BYTES = 1024 * 1024
MAX_DATA_BYTES = 4 * MAX_PAYLOAD_BYTES
"""The data of one delivery as it was sent: escapes and white space make it longer than the payload that it becomes."""
MAX_DELIVERY_BYTES = 2 * MAX_DATA_BYTES
"""The body of one delivery."""
VALUES_PER_PERMIT = 100

_BEGINS_MANY = re.compile(rb'\s*\{\s*"deliveries"')

AttemptLimit = Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)]


class NewDelivery(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """What is to be sent, to which destination; `data` are the members of that kind beside `kind` itself."""

    destination: Id
    kind: Annotated[str, Meta(min_length=1, max_length=MAX_KIND_CHARACTERS)]
    data: Annotated[msgspec.Raw, Meta(extra_json_schema={"type": "object"})]
    attempt_limit: AttemptLimit | UnsetType = UNSET
    expires_at_ms: TimeMs | UnsetType = UNSET


class KeyedDelivery(NewDelivery, frozen=True, kw_only=True, rename="camel"):
    """One of many, with its own idempotency key."""

    idempotency_key: IdempotencyKey


class NewDeliveries(Struct, frozen=True, forbid_unknown_fields=True):
    """Many at once, for any destinations of the project; one result each."""

    deliveries: Annotated[list[KeyedDelivery], Meta(min_length=1, max_length=MAX_ENQUEUED)]


class KeyOfOne(Struct, frozen=True):
    """What makes one delivery one; with many, each has its own."""

    idempotency_key: IdempotencyKey | UnsetType = field(default=UNSET, name="Idempotency-Key")


class EnvelopeOptions(Struct, frozen=True, rename="camel"):
    """Query parameters for a signed envelope, whose body has no place for options."""

    attempt_limit: Annotated[AttemptLimit, Meta(description="Only with a signed envelope.")] | UnsetType = UNSET
    expires_at_ms: Annotated[TimeMs, Meta(description="Only with a signed envelope.")] | UnsetType = UNSET


class NextSequence(Struct, frozen=True, rename="camel"):
    """The sequence that a destination's next envelope must have. It is not reserved."""

    destination: str
    next_sequence: int


class SealedDelivery(Struct, frozen=True, kw_only=True, rename="camel"):
    """A delivery that is sealed, in the state in which it is; `status` is there in the results of many only."""

    status: int | UnsetType = UNSET
    delivery: str
    destination: str
    sequence: int
    event_identity: str
    state: State


class DeliveryResults(Struct, frozen=True):
    """For each delivery, in order, what it would have been answered alone, with its `status`."""

    items: list[
        Annotated[
            Any,
            Meta(extra_json_schema={"anyOf": [{"$ref": f"{SCHEMAS}SealedDelivery"}, {"$ref": f"{SCHEMAS}Problem"}]}),
        ]
    ]


class DeliveryCalls:
    """Deliveries for one process. `database` is the administrators' part."""

    def __init__(
        self,
        outbox: Outbox,
        database: Database,
        door: Authenticator,
        *,
        accepting: Callable[[], bool],
        refusals: Refusals,
    ) -> None:
        self._outbox = outbox
        self._database = database
        self._door = door
        self._accepting = accepting
        self._refusals = refusals
        # Decoded data can take thirty times the memory of its JSON, so a batch waits before it is decoded.
        self._batches = Shares(POOL_SIZE // TENANT_SHARES, wait_s=POOL_WAIT_S)

    def calls(self, reception: Router) -> list[Call]:
        """All of them."""
        one = DELIVERIES + "/{delivery}"
        enqueue = reception.answer(
            DELIVERIES,
            self.enqueue,
            roles=SENDERS,
            query=EnvelopeOptions,
            headers=KeyOfOne,
            takes=(NewDelivery, NewDeliveries),
            decode=_decode,
            cap_bytes=MAX_DELIVERIES_BYTES,
            answers={200: (SealedDelivery, DeliveryResults), 201: (SealedDelivery,)},
            reasons=(
                Reason.IDEMPOTENCY_KEY_MISSING,
                Reason.PAYLOAD_INVALID,
                Reason.IDEMPOTENCY_CONFLICT,
                Reason.DESTINATION_FULL,
                Reason.SIGNING_UNAVAILABLE,
            ),
        )
        return [
            reception.with_alternative(
                enqueue,
                Content(ENVELOPE_MEDIA_TYPE, {"$ref": f"{SCHEMAS}Envelope"}),
                self.enqueue_signed,
                query=EnvelopeOptions,
                cap_bytes=MAX_ENVELOPE_BYTES,
                reasons=(
                    Reason.ENVELOPE_MALFORMED,
                    Reason.ROUTE_MISMATCH,
                    Reason.IDENTITY_OUT_OF_BOUNDS,
                    Reason.KEY_UNKNOWN,
                    Reason.SIGNATURE_INVALID,
                    Reason.SCHEMA_VERSION_UNSUPPORTED,
                    Reason.EVENT_CONFLICT,
                    Reason.SEQUENCE_CONFLICT,
                ),
            ),
            reception.read(NEXT_SEQUENCE, self.next_sequence, roles=SENDERS, query=Nothing, answer=NextSequence),
            reception.read(DELIVERIES, self.list_page, roles=SENDERS, query=DeliveriesQuery, answer=DeliveryList),
            reception.read(one, self.show, roles=SENDERS, query=Nothing, answer=Delivery),
            reception.order(f"{one}/cancel", self.cancel, roles=SENDERS, reasons=(Reason.CONFLICT,)),
        ]

    async def enqueue(self, asked: Asked[EnvelopeOptions, NewDelivery | NewDeliveries]) -> tuple[int, Struct]:
        """Enqueue one delivery, up to 100 deliveries, or one envelope that the sender has signed."""
        project = own_project(asked)
        if asked.query != EnvelopeOptions():
            raise Refused(Reason.REQUEST_INVALID, "put attemptLimit and expiresAtMs in the JSON body, not in the query")
        if isinstance(asked.body, NewDeliveries):
            async with self._batches.place(asked.caller.tenant):
                wishes: list[DeliveryRequest | NotEnqueued] = []
                turn = EventLoopTurn(asked.caller.tenant)
                await turn.begin()
                for number, wanted in enumerate(asked.body.deliveries):
                    self._door.charge_caller(asked.caller, _cost(wanted))
                    wishes.append(_wish(wanted, wanted.idempotency_key, place=f"deliveries[{number}].data"))
                    await turn.pass_on_if_over()
                results = await self._seal(asked.caller, project, wishes)
            return 200, DeliveryResults([self._item(asked, result) for result in results])
        key = read_headers(asked.request, KeyOfOne).idempotency_key
        if key is UNSET:
            raise Refused(Reason.IDEMPOTENCY_KEY_MISSING, "one delivery needs the header Idempotency-Key")
        self._door.charge_caller(asked.caller, _cost(asked.body))
        [result] = await self._seal(asked.caller, project, [_wish(asked.body, key)])
        if isinstance(result, NotEnqueued):
            raise _refused(result)
        return _status(result), _sealed(result)

    async def enqueue_signed(self, asked: Asked[EnvelopeOptions, bytes]) -> tuple[int, Struct]:
        """Enqueue an envelope that the sender has signed with one of the tenant's signing keys."""
        project, caller, options = own_project(asked), asked.caller, asked.query
        self._door.charge_caller(caller, 1)
        if not self._accepting():
            raise Unavailable("the database has no room for more")
        result = await self._outbox.enqueue_signed(
            caller.tenant,
            project,
            asked.body,
            caller.account,
            attempt_limit=None if options.attempt_limit is UNSET else options.attempt_limit,
            expires_at_ms=None if options.expires_at_ms is UNSET else options.expires_at_ms,
        )
        return _status(result), _sealed(result)

    async def next_sequence(self, asked: Asked[Nothing, Nothing]) -> NextSequence:
        """Get the sequence for the next envelope that the sender signs itself."""
        project, destination = own_project(asked), asked.path["destination"]
        return NextSequence(destination, await self._outbox.next_sequence(asked.caller.tenant, project, destination))

    async def show(self, asked: Asked[Nothing, Nothing]) -> Delivery:
        """How a delivery stands: its attempts, and why it was not sent yet."""
        project, delivery, tenant = own_project(asked), uuid_in(asked.path, "delivery"), asked.caller.tenant
        return await self._database.transact(
            lambda connection: deliveries.show_in(connection, tenant, project, delivery), tenant=tenant
        )

    async def list_page(self, asked: Asked[DeliveriesQuery, Nothing]) -> DeliveryList:
        """List deliveries by destination, oldest first."""
        project, tenant = own_project(asked), asked.caller.tenant
        return await self._database.transact(
            lambda connection: deliveries.find_page(connection, tenant, project, asked.query), tenant=tenant
        )

    async def cancel(self, asked: Asked[Nothing, Nothing]) -> None:
        """Never send a delivery that waits (any more)."""
        project, delivery, caller = own_project(asked), uuid_in(asked.path, "delivery"), asked.caller
        await self._database.transact(
            lambda connection: deliveries.cancel_as(connection, caller.account, caller.tenant, project, delivery),
            tenant=caller.tenant,
        )

    async def _seal(
        self, caller: VerifiedIdentity, project: str, wishes: list[DeliveryRequest | NotEnqueued]
    ) -> list[Enqueued | NotEnqueued]:
        """One result each, in order; what is refused already stays so."""
        if not self._accepting():
            raise Unavailable("the database has no room for more")
        valid = [wish for wish in wishes if isinstance(wish, DeliveryRequest)]
        results = iter(await self._outbox.enqueue(caller.tenant, project, valid, caller.account) if valid else [])
        return [next(results) if isinstance(wish, DeliveryRequest) else wish for wish in wishes]

    def _item(self, asked: Asked[Any, Any], result: Enqueued | NotEnqueued) -> Struct:
        if isinstance(result, Enqueued):
            return _sealed(result, _status(result))
        refusal = Refusal(result.reason, new_correlation_id(), result.detail)
        self._refusals.audit(refusal, asked.caller, asked.peer, asked.path["project"])
        return responses.problem(refusal)


def _decode(raw: bytes) -> NewDelivery | NewDeliveries:
    """Whichever of both it is, told by the first member, so that no large body is parsed to find out."""
    if _BEGINS_MANY.match(raw):
        return decode_body(raw, NewDeliveries)
    if len(raw) > MAX_DELIVERY_BYTES:
        raise Refused(Reason.BODY_TOO_LARGE, f"one delivery has at most {MAX_DELIVERY_BYTES} bytes")
    return decode_body(raw, NewDelivery)


def own_project(asked: Asked[Any, Any]) -> str:
    """The project in the path. Refused `not_found` where it is none of the caller's."""
    project = asked.path["project"]
    if project not in asked.caller.projects:
        raise Refused(Reason.NOT_FOUND, "not found in the projects of this credential")
    return project


def _cost(wanted: NewDelivery) -> int:
    """Permits for one delivery. The time to check its data grows with the number of JSON values, estimated here."""
    data = bytes(wanted.data)[:MAX_DATA_BYTES]
    return 1 + sum(data.count(mark) for mark in b",[{") // VALUES_PER_PERMIT


def _wish(wanted: NewDelivery, idempotency_key: str, *, place: str = "data") -> DeliveryRequest | NotEnqueued:
    # The size comes first: a megabyte of small members takes more than a second to check.
    if len(wanted.data) > MAX_DATA_BYTES:
        return _too_large(f"data has more than {MAX_DATA_BYTES} bytes")
    data: dict[str, Any] = decode_body(bytes(wanted.data), dict[str, Any], place=place)
    if len(msgspec.json.encode(data)) > MAX_PAYLOAD_BYTES:
        return _too_large(f"data has more than {MAX_PAYLOAD_BYTES} bytes without white space and escapes")
    kind = data.get("kind", wanted.kind)
    if kind != wanted.kind:
        raise Refused(Reason.REQUEST_INVALID, f"{place}.kind is not the kind of the delivery: leave it out")
    return DeliveryRequest(
        destination=wanted.destination,
        data=data | {"kind": kind},
        idempotency_key=idempotency_key,
        attempt_limit=None if wanted.attempt_limit is UNSET else wanted.attempt_limit,
        expires_at_ms=None if wanted.expires_at_ms is UNSET else wanted.expires_at_ms,
    )


def _too_large(detail: str) -> NotEnqueued:
    return NotEnqueued(new_id(), EnqueueCode.PAYLOAD_INVALID, detail)


def _refused(unsealed: NotEnqueued) -> Refused:
    if unsealed.code is EnqueueCode.DESTINATION_FULL and unsealed.max_pending is not None:
        return DestinationFull(unsealed.detail, unsealed.max_pending)
    return Refused(unsealed.reason, unsealed.detail)


def _status(sealed: Enqueued) -> int:
    return 201 if sealed.new else 200


def _sealed(sealed: Enqueued, status: int | UnsetType = UNSET) -> SealedDelivery:
    return SealedDelivery(
        status=status,
        delivery=str(sealed.delivery),
        destination=sealed.destination,
        sequence=sealed.sequence,
        event_identity=sealed.event_identity.hex(),
        state=sealed.state,
    )
