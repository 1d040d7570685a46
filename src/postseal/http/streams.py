"""What devices and consumers read: `GET /v1/projects/…`."""

from collections.abc import Callable
from typing import Annotated

from msgspec import Meta, Struct

from postseal.database.pool import Database
from postseal.http import documents
from postseal.http.documents import EnvelopePage, Nothing, ProducerKeyList
from postseal.http.query import IdOrEmpty, Sequence
from postseal.http.request import TrustedProxies, read_head
from postseal.http.routing import Asked, Call, Router
from postseal.ingest.notify import Place, Waiting
from postseal.ingest.read import Page, read_keys, read_page, read_stream, read_streams
from postseal.registry.authentication import Authenticator, Role, VerifiedIdentity
from postseal.registry.fields import Limit
from postseal.registry.streams import StreamList, StreamStatus, describe_page

STREAMS = "/v1/projects/{project}/streams"
READERS = (Role.DEVICE, Role.CONSUMER)
DEFAULT_PAGE_ITEMS = 100
MAX_WAIT_S = 30
IDENTIFY_EVERY_S = 1.0
"""How often a waiting reader's credential is looked at again."""


class StreamsQuery(Struct, frozen=True):
    """Which streams."""

    after: IdOrEmpty = ""
    limit: Limit = DEFAULT_PAGE_ITEMS


class EnvelopesQuery(Struct, frozen=True):
    """Which envelopes, and for how many seconds to wait for the first."""

    after: Sequence = 0
    limit: Limit = DEFAULT_PAGE_ITEMS
    wait: Annotated[int, Meta(ge=0, le=MAX_WAIT_S)] = 0


class StreamCalls:
    """Reads for one process."""

    def __init__(
        self,
        database: Database,
        waiting: Waiting,
        *,
        door: Authenticator,
        proxies: TrustedProxies,
        clock: Callable[[], float],
    ) -> None:
        self._database = database
        self._waiting = waiting
        self._door = door
        self._proxies = proxies
        self._clock = clock

    def calls(self, reception: Router) -> list[Call]:
        """All of them."""
        stream, consumers = STREAMS + "/{producer}", (Role.CONSUMER,)
        keys = "/v1/projects/{project}/producers/{producer}/keys"
        read = reception.read
        return [
            read(STREAMS, self.list_streams, roles=READERS, query=StreamsQuery, answer=StreamList),
            read(stream, self.get_stream, roles=READERS, query=Nothing, answer=StreamStatus),
            read(
                stream + "/envelopes",
                self.list_envelopes,
                roles=consumers,
                query=EnvelopesQuery,
                answer=EnvelopePage,
            ),
            read(keys, self.list_keys, roles=consumers, query=Nothing, answer=ProducerKeyList),
        ]

    async def list_streams(self, asked: Asked[StreamsQuery, Nothing]) -> StreamList:
        """The streams of a project that the caller may see; a device sees its own."""
        project, limit = asked.path["project"], asked.query.limit
        streams = await read_streams(self._database, asked.caller, project, after=asked.query.after, limit=limit)
        return describe_page(streams, limit)

    async def get_stream(self, asked: Asked[Nothing, Nothing]) -> StreamStatus:
        """Where one stream stands."""
        stream = await read_stream(self._database, asked.caller, asked.path["project"], asked.path["producer"])
        return stream.status()

    async def list_envelopes(self, asked: Asked[EnvelopesQuery, Nothing]) -> EnvelopePage:
        """A page of a stream; with `wait` it comes empty only after so many seconds."""
        until_s = self._clock() + asked.query.wait
        page = await self._read_page(asked, asked.caller)
        if asked.query.wait and not page.items:
            with self._waiting.place(page.stream, asked.query.after) as place:
                page = await self._wait(asked, page, place, until_s)
        return documents.of_page(page)

    async def list_keys(self, asked: Asked[Nothing, Nothing]) -> ProducerKeyList:
        """The public keys with which a producer's envelopes are verified."""
        keys = await read_keys(self._database, asked.caller, asked.path["project"], asked.path["producer"])
        return ProducerKeyList([documents.of_key(key) for key in keys])

    async def _read_page(self, asked: Asked[EnvelopesQuery, Nothing], caller: VerifiedIdentity) -> Page:
        return await read_page(
            self._database,
            caller,
            asked.path["project"],
            asked.path["producer"],
            after=asked.query.after,
            limit=asked.query.limit,
        )

    async def _wait(
        self, asked: Asked[EnvelopesQuery, Nothing], page: Page, place: Place | None, until_s: float
    ) -> Page:
        """The page once it has something, or as it was when there is no more waiting."""
        head = read_head(asked.request.scope, self._proxies)
        while place is not None and not page.items and (left_s := until_s - self._clock()) > 0:
            went_on = await place.goes_on(min(IDENTIFY_EVERY_S, left_s))
            if self._waiting.ended:
                break
            # Whose credential was revoked meanwhile gets nothing more.
            caller = await self._door.identify(head.peer, head.credential)
            if went_on:
                page = await self._read_page(asked, caller)
        return page
