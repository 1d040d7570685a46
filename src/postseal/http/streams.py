"""Endpoints that read the stream of one device, and the keys that verify it."""

import time
from functools import partial
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from postseal.feed import streams
from postseal.feed.streams import ClosedRange, ExpiredEnvelope, ProducerKey, RetainedEnvelope
from postseal.http.routing import ApiRequest, Nothing, Route, Router, WaitSeconds, any_of
from postseal.registry.authentication import Role
from postseal.registry.fields import Limit
from postseal.registry.operation import DEFAULT_LIMIT
from postseal.registry.streams import StreamList, StreamStatus, describe_page
from postseal.service.compose import Service
from postseal.wire.envelope import MAX_INTEGER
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
        self._authenticator = service.authenticator

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        listed, keys = "/v1/projects/{project}/streams", "/v1/projects/{project}/producers/{producer}/keys"
        stream, envelopes = listed + "/{producer}", listed + "/{producer}/envelopes"
        readers, consumers = (Role.DEVICE, Role.CONSUMER), (Role.CONSUMER,)
        return [
            router.route("GET", listed, self.list_streams, readers, {200: StreamList}, query=StreamsQuery),
            router.route("GET", stream, self.get_stream, readers, {200: StreamStatus}),
            router.route("GET", envelopes, self.list_envelopes, consumers, {200: EnvelopePage}, query=EnvelopesQuery),
            router.route("GET", keys, self.list_keys, consumers, {200: ProducerKeyList}),
        ]

    async def list_streams(self, request: ApiRequest[StreamsQuery, Nothing]) -> StreamList:
        """List the streams of a project. A device sees only its own stream."""
        project, query = request.project, request.query
        page = await streams.read_streams(self._database, request.caller, project, after=query.after, limit=query.limit)
        return describe_page(page, query.limit)

    async def get_stream(self, request: ApiRequest[Nothing, Nothing]) -> StreamStatus:
        """Get the status of a stream."""
        stream = await streams.read_stream(self._database, request.caller, request.project, request.path["producer"])
        return stream.status()

    async def list_envelopes(self, request: ApiRequest[EnvelopesQuery, Nothing]) -> EnvelopePage:
        """List the envelopes of a stream. Set `wait` to long-poll for new ones."""
        query, deadline_s = request.query, time.monotonic() + request.query.wait
        producer, admit = request.path["producer"], partial(self._authenticator.limit_debt, request.caller)
        read = partial(streams.read_page, self._database, request.caller, request.project, producer, on_query=admit)
        page = await read(after=query.after, limit=query.limit)
        if query.wait and not page.items:
            with self._waiting.register(page.stream.key, query.after, request.caller) as waiter:
                while not page.items and await request.wait_for_more(waiter, deadline_s):
                    page = await read(after=query.after, limit=query.limit)
        return EnvelopePage(page.items, page.stream.cursor.contiguous, page.next_after)

    async def list_keys(self, request: ApiRequest[Nothing, Nothing]) -> ProducerKeyList:
        """List the public keys that verify a producer's envelopes."""
        keys = await streams.read_keys(self._database, request.caller, request.project, request.path["producer"])
        return ProducerKeyList(keys)
