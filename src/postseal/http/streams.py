"""Endpoints that read the stream of one device, and the keys that verify it."""

import time
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field

from postseal.feed import streams as read
from postseal.feed.streams import EnvelopeRow, Page, ProducerKey, read_keys, read_page, read_stream, read_streams
from postseal.http.routing import (
    AUTHENTICATE_EVERY_S,
    ApiRequest,
    Nothing,
    RawEnvelope,
    Route,
    Router,
    WaitSeconds,
    any_of,
)
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.operation import DEFAULT_LIMIT, Limit, milliseconds
from postseal.registry.streams import StreamList, StreamStatus, describe_page
from postseal.service.compose import Service
from postseal.wire.envelope import MAX_INTEGER, wrap
from postseal.wire.payload import ID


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
