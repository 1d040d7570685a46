"""Endpoints for events: devices post envelopes, and consumers read streams and their producers' keys."""

import time
from functools import partial
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

from postseal.errors import REASONS_OF_ENVELOPES, Reason, Refusal, Refused, Verdict
from postseal.http import responses
from postseal.http.request import BodyRefused, Request
from postseal.http.responses import Refusals, Response
from postseal.http.routing import (
    AUTHENTICATE_EVERY_S,
    ENVELOPE_SCHEMA,
    JSON,
    ApiRequest,
    Content,
    Nothing,
    RawEnvelope,
    Route,
    Router,
    WaitSeconds,
    any_of,
)
from postseal.ingest import read
from postseal.ingest.read import EnvelopeRow, Page, ProducerKey, read_keys, read_page, read_stream, read_streams
from postseal.ingest.receive import MAX_BATCH_BYTES, Inbound
from postseal.limits import TimeSlice
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.operation import DEFAULT_LIMIT, Limit, milliseconds
from postseal.registry.streams import StreamList, StreamStatus, describe_page
from postseal.service.compose import Service
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, MAX_INTEGER, wrap
from postseal.wire.payload import ID

ENVELOPE = Content(ENVELOPE_MEDIA_TYPE, ENVELOPE_SCHEMA)
ACKNOWLEDGEMENT = Content(JSON, responses.Acknowledgement)
LINES = Content(
    "application/x-ndjson", {"type": "string", "description": "1 to 100 envelopes, one per line, at most 1 MiB"}
)
BATCH_RESULTS = Content(
    "application/x-ndjson",
    {"type": "string", "description": "For each line, in order, an Acknowledgement or a Problem with its status"},
)
WHOLE_BATCH_REASONS = (Reason.SYNC_RATE_LIMITED, Reason.ENVELOPE_MALFORMED)


class EnvelopeEndpoints:
    """The ingest endpoints. They do not use `Router`, because the protocol gives their checks another order."""

    def __init__(self, service: Service, refusals: Refusals) -> None:
        self._inbox = service.inbox
        self._authenticator = service.authenticator
        self._max_envelope_bytes = service.settings.max_envelope_bytes
        self._refusals = refusals

    def routes(self) -> list[Route]:
        """Return the routes."""
        post, path = partial(Route, "POST", roles=(Role.DEVICE,)), "/v1/envelopes"
        single, batch = {200: (ACKNOWLEDGEMENT,), 201: (ACKNOWLEDGEMENT,)}, {200: (BATCH_RESULTS,)}
        return [
            post(path, self.post_single, accepts=(ENVELOPE,), responses=single, reasons=REASONS_OF_ENVELOPES),
            post(f"{path}/batch", self.post_batch, accepts=(LINES,), responses=batch, reasons=WHOLE_BATCH_REASONS),
        ]

    async def post_single(self, request: Request) -> Response:
        """Send one envelope."""
        inbound = await self._read(request, ENVELOPE.media_type, self._max_envelope_bytes)
        return self._respond(request, inbound if isinstance(inbound, Refusal) else await self._inbox.receive(inbound))

    async def post_batch(self, request: Request) -> Response:
        """Send up to 100 envelopes, one per line."""
        inbound = await self._read(request, LINES.media_type, MAX_BATCH_BYTES)
        if isinstance(inbound, Refusal):
            return self._respond(request, inbound)
        verdicts = await self._inbox.receive_batch(inbound)
        if isinstance(verdicts, Refusal):
            return self._respond(request, verdicts)
        # One commit can complete many batches at once. Yield, so that other tenants are not delayed.
        time_slice = TimeSlice(inbound.caller.tenant)
        await time_slice.begin()
        for verdict in verdicts:
            if isinstance(verdict, Refusal):
                self._refusals.note(verdict, request.caller, request.peer)
        response = responses.from_batch(verdicts)
        time_slice.end_step()
        return response

    async def _read(self, request: Request, media_type: str, max_bytes: int) -> Inbound | Refusal:
        """Authenticate the caller and read the body. A Refusal is returned once its audit event is committed."""
        self._inbox.require_room()
        try:
            request.caller = await self._authenticator.identify(request.peer, request.credential)
        except Refused:
            await request.read_body(media_type, max_bytes)  # The protocol gives body errors precedence.
            raise
        try:
            body = await request.read_body(media_type, max_bytes)
        except BodyRefused as refused:
            return await self._inbox.refuse(Inbound(request.caller, refused.received), refused.reason, refused.detail)
        # The credential may have been revoked while the body was arriving.
        if request.deadline is not None and not self._authenticator.peek(request.credential):
            request.caller = await self._authenticator.identify(request.peer, request.credential)
        return Inbound(request.caller, body)

    def _respond(self, request: Request, verdict: Verdict) -> Response:
        if isinstance(verdict, Refusal):
            self._refusals.note(verdict, request.caller, request.peer)
        return responses.from_verdict(verdict)


class StreamsQuery(Struct, frozen=True):
    """Selects a page of streams."""

    after: Annotated[str, Meta(pattern=rf"^({ID.pattern})?\Z", max_length=63)] = ""
    limit: Limit = DEFAULT_LIMIT


class EnvelopesQuery(Struct, frozen=True):
    """Selects a page of envelopes."""

    after: Annotated[int, Meta(ge=0, le=MAX_INTEGER)] = 0
    limit: Limit = DEFAULT_LIMIT
    wait: WaitSeconds = 0


class RetainedEnvelope(Struct, frozen=True, rename="camel"):
    """An accepted envelope with its original payload and signature."""

    sequence: int
    event_identity: str
    accepted_at_ms: int
    envelope: RawEnvelope


class ExpiredEnvelope(Struct, frozen=True, rename="camel"):
    """An envelope whose payload and signature have expired."""

    sequence: int
    event_identity: str
    expired: Literal[True] = True


class ClosedRange(Struct, frozen=True):
    """An inclusive range of missing sequences that the replay floor has closed for good."""

    first: int = field(name="from")
    last: int = field(name="to")
    closed: Literal[True] = True


ITEM_TYPES: Final = (RetainedEnvelope, ExpiredEnvelope, ClosedRange)


class EnvelopePage(Struct, frozen=True, rename="camel"):
    """Items in sequence order, up to the contiguous cursor. Pass `next` as `after` to get the next page."""

    items: list[Annotated[Any, any_of(*ITEM_TYPES)]]
    contiguous_through: int
    next: int


class ProducerKeyList(Struct, frozen=True):
    """All keys of a producer, including removed ones, oldest first."""

    items: list[ProducerKey]


class StreamEndpoints:
    """The read API for consumers and devices."""

    def __init__(self, service: Service) -> None:
        self._database = service.reads
        self._waiting = service.waiting

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        streams, keys = "/v1/projects/{project}/streams", "/v1/projects/{project}/producers/{producer}/keys"
        stream, envelopes = streams + "/{producer}", streams + "/{producer}/envelopes"
        readers, consumers = (Role.DEVICE, Role.CONSUMER), (Role.CONSUMER,)
        return [
            router.route("GET", streams, self.list_streams, readers, {200: StreamList}, query=StreamsQuery),
            router.route("GET", stream, self.get_stream, readers, {200: StreamStatus}),
            router.route("GET", envelopes, self.list_envelopes, consumers, {200: EnvelopePage}, query=EnvelopesQuery),
            router.route("GET", keys, self.list_keys, consumers, {200: ProducerKeyList}),
        ]

    async def list_streams(self, request: ApiRequest[StreamsQuery, Nothing]) -> StreamList:
        """List the streams of a project. A device sees only its own stream."""
        project, query = request.path["project"], request.query
        streams = await read_streams(self._database, request.caller, project, after=query.after, limit=query.limit)
        return describe_page(streams, query.limit)

    async def get_stream(self, request: ApiRequest[Nothing, Nothing]) -> StreamStatus:
        """Get the status of a stream."""
        stream = await read_stream(self._database, request.caller, request.path["project"], request.path["producer"])
        return stream.status()

    async def list_envelopes(self, request: ApiRequest[EnvelopesQuery, Nothing]) -> EnvelopePage:
        """List the envelopes of a stream. Set `wait` to long-poll for new ones."""
        project, producer, query = request.path["project"], request.path["producer"], request.query

        async def read_as(caller: VerifiedIdentity) -> Page:
            return await read_page(self._database, caller, project, producer, after=query.after, limit=query.limit)

        deadline_s = time.monotonic() + query.wait
        page = await read_as(request.caller)
        if query.wait and not page.items:
            with self._waiting.register(page.stream, query.after) as waiter:
                while waiter is not None and not page.items and (remaining_s := deadline_s - time.monotonic()) > 0:
                    has_advanced = await waiter.wait(min(AUTHENTICATE_EVERY_S, remaining_s))
                    if self._waiting.ended:
                        break
                    caller, _ = await request.authenticate()
                    if has_advanced:
                        page = await read_as(caller)
        return EnvelopePage([_describe_item(item) for item in page.items], page.contiguous, page.next_after)

    async def list_keys(self, request: ApiRequest[Nothing, Nothing]) -> ProducerKeyList:
        """List the public keys that verify a producer's envelopes."""
        keys = await read_keys(self._database, request.caller, request.path["project"], request.path["producer"])
        return ProducerKeyList(keys)


def _describe_item(item: EnvelopeRow | read.ClosedRange) -> Struct:
    if isinstance(item, read.ClosedRange):
        return ClosedRange(item.first, item.last)
    identity = item.event_identity.hex()
    if item.payload is None or item.signature is None:
        return ExpiredEnvelope(item.sequence, identity)
    envelope = msgspec.Raw(wrap(item.payload, item.keyid, item.signature))
    return RetainedEnvelope(item.sequence, identity, milliseconds(item.accepted_at), envelope)
