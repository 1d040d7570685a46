"""Endpoints for consumers of a project's feed and its subscriptions."""

import asyncio
import re
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated, Any

from msgspec import Meta, Struct

from postseal.database.pool import Connection
from postseal.errors import Reason, Refused, Unavailable
from postseal.feed import subscriptions
from postseal.feed.events import (
    CLOUDEVENTS,
    MAX_PARTITIONS,
    FeedPage,
    FeedReader,
    KindFilter,
    Position,
    Selection,
    encode_cloudevents,
    require_position,
)
from postseal.feed.subscriptions import Partition, PartitionClaim, Subscription, SubscriptionSettings
from postseal.http.responses import NO_STORE, Response, from_content
from postseal.http.routing import (
    JSON,
    ApiRequest,
    Content,
    Nothing,
    Route,
    Router,
    WaitSeconds,
    json_body,
    json_response,
)
from postseal.limits import Cache
from postseal.registry import streams
from postseal.registry.authentication import CALL_PERMITS, RateLimited, Role
from postseal.registry.feed import FeedKey
from postseal.registry.fields import DeviceFilter, Limit, Request, Result, Time, Uuid, doc
from postseal.registry.kinds import read_kind_names
from postseal.registry.operation import DEFAULT_LIMIT
from postseal.service.compose import Service
from postseal.wire.payload import BUILT_IN_KINDS

REREAD_S = 0.02
"""The least time between two reads of a long poll, which would otherwise query after every commit."""

PartitionName = Annotated[
    str, Meta(pattern=r"^[1-9][0-9]?/[1-9][0-9]?\Z", max_length=5), doc("Partition i of n, as in 2/8.")
]
Check = Annotated[str, Meta(pattern=r"^[0-9a-f]*\Z", max_length=32), doc("The check that came with the position.")]
Reader = Annotated[Uuid | None, doc("The token of the claim. Required once the partition has been claimed.")]
# The weight q=0 means "not acceptable" (RFC 9110, 12.4.2). Without the anchor, the search takes quadratic time.
_ACCEPTS_CLOUDEVENTS = re.compile(rf"(?:^|,)\s*{re.escape(CLOUDEVENTS)}(?![^,]*;\s*q=0(?!\.0*[1-9]))", re.IGNORECASE)


class PageQuery(Struct, frozen=True):
    """The parameters of every read."""

    after: Position | None = None
    check: Check = ""
    limit: Limit = DEFAULT_LIMIT
    wait: WaitSeconds = 0
    partition: PartitionName = "1/1"
    envelope: Annotated[bool, doc("Include the signed envelopes.")] = False


class EventsQuery(PageQuery, frozen=True):
    """Selects a page of a feed."""

    device: DeviceFilter = None
    kind: KindFilter = None


class SubscriptionEventsQuery(PageQuery, frozen=True):
    """Selects a page of a subscription."""

    reader: Reader = None


class ClaimedPartition(Request):
    """The partition to claim."""

    partition: PartitionName = "1/1"
    reader: Annotated[Uuid | None, doc("A new random token, which makes the claim safe to repeat.")] = None
    created_at_ms: Annotated[Time | None, doc("If given, the subscription must have this creation time.")] = None


class FeedAck(Request):
    """The position up to which the reader has handled every item. After a restore, only `check` prevents a skip."""

    position: Position
    check: Check = ""
    partition: PartitionName = "1/1"
    reader: Reader = None


class AcknowledgedPosition(Result):
    """The partition's cursor."""

    position: int


class FeedEndpoints:
    """The feed API."""

    def __init__(self, service: Service) -> None:
        self._service = service
        # Saves a query in each idle poll. A stale entry only delays the warning about a removed kind.
        self._valid_filters = Cache[tuple[FeedKey, str | None, str | None], bool](
            entries=10_000, ttl_s=600, clock=time.monotonic
        )

    def routes(self, router: Router) -> list[Route]:
        """Return the routes."""
        events, named = "/v1/projects/{project}/events", "/v1/projects/{project}/subscriptions/{subscription}"
        route = partial(router.route, roles=(Role.CONSUMER,))
        lost, conflict = (Reason.POSITION_LOST,), (Reason.CONFLICT,)
        fenced = (*lost, *conflict, Reason.READER_FENCED)
        reads = [
            route("GET", events, self.list_events, results={200: FeedPage}, query=EventsQuery, reasons=lost),
            route(
                "GET",
                f"{named}/events",
                self.list_subscription_events,
                results={200: FeedPage},
                query=SubscriptionEventsQuery,
                reasons=fenced,
            ),
        ]
        formats = {200: (Content(JSON, FeedPage), Content(CLOUDEVENTS, {"type": "array", "items": {"type": "object"}}))}
        return [
            *(replace(each, responses=formats) for each in reads),
            route(
                "PUT",
                named,
                self.put_subscription,
                results={200: Subscription, 201: Subscription},
                bodies=[json_body(SubscriptionSettings)],
                reasons=lost + conflict,
            ),
            route("GET", named, self.get_subscription, results={200: Subscription}),
            route(
                "POST",
                f"{named}/claim",
                self.claim,
                results={200: PartitionClaim},
                bodies=[json_body(ClaimedPartition)],
                reasons=(*conflict, Reason.READER_FENCED),
            ),
            route(
                "POST",
                f"{named}/ack",
                self.acknowledge,
                results={200: AcknowledgedPosition},
                bodies=[json_body(FeedAck)],
                reasons=fenced,
            ),
        ]

    async def list_events(self, request: ApiRequest[EventsQuery, Nothing]) -> Response:
        """List the events of all devices of a project, in order. Set `wait` to long-poll for new ones."""
        query = request.query
        selection = Selection(query.device, query.kind, *_parse_partition(query.partition))
        page = await self._poll(request, selection, query.after or 0, query.check)
        return await self._respond(request, selection, page)

    async def list_subscription_events(self, request: ApiRequest[SubscriptionEventsQuery, Nothing]) -> Response:
        """List the events after a subscription's cursor, or after `after`. Reading does not move the cursor."""
        query = request.query
        read_cursor = partial(
            subscriptions.read_cursor, partition=_partition(request, query.partition), reader=query.reader
        )

        async def find_start(connection: Connection) -> tuple[Selection, int, str]:
            position, selection = await read_cursor(connection)
            if query.after is not None:
                return selection, query.after, query.check
            # The page is read in another transaction. The check reveals a failover that has moved the cursor back.
            return selection, position, await require_position(connection, _feed(request), position, query.check)

        selection, after, check = await self._transact(request, find_start)
        check_reader = partial(self._transact, request, read_cursor)  # The reader may be fenced while it waits.
        page = await self._poll(request, selection, after, check, check_reader)
        if query.wait and not page.items:
            await check_reader()
        return await self._respond(request, selection, page)

    async def put_subscription(self, request: ApiRequest[Nothing, SubscriptionSettings]) -> Response:
        """Create a subscription, unless it exists with the same settings."""
        feed, name, account = _feed(request), request.path["subscription"], request.caller.account
        self._service.authenticator.charge_caller(request.caller, request.body.partitions - 1)  # Each is a row.
        ensure = partial(subscriptions.ensure, feed=feed, name=name, settings=request.body, account=account)
        subscription, is_new = await self._transact(request, ensure)
        return json_response(subscription, 201 if is_new else 200)

    async def get_subscription(self, request: ApiRequest[Nothing, Nothing]) -> Subscription:
        """Get a subscription with its cursors and its lag."""
        describe = partial(subscriptions.describe, feed=_feed(request), name=request.path["subscription"])
        return await self._transact(request, describe)

    async def claim(self, request: ApiRequest[Nothing, ClaimedPartition]) -> PartitionClaim:
        """Become the only reader of a partition. The previous reader is fenced."""
        body, partition = request.body, _partition(request, request.body.partition)
        claim = partial(subscriptions.claim, partition=partition, token=body.reader, created_at_ms=body.created_at_ms)
        return await self._transact(request, claim)

    async def acknowledge(self, request: ApiRequest[Nothing, FeedAck]) -> AcknowledgedPosition:
        """Advance a partition's cursor. A position at or below the cursor changes nothing."""
        body, partition = request.body, _partition(request, request.body.partition)

        async def advance(connection: Connection) -> int:
            await require_position(connection, _feed(request), body.position, body.check)
            return await subscriptions.acknowledge(connection, partition, body.reader, body.position)

        return AcknowledgedPosition(await self._transact(request, advance))

    async def _transact[T](self, request: ApiRequest[Any, Any], work: Callable[[Connection], Awaitable[T]]) -> T:
        self._service.authenticator.charge_caller(request.caller, CALL_PERMITS)
        return await self._service.reads.transact(work, tenant=request.caller.tenant)

    async def _poll(
        self,
        request: ApiRequest[Any, Nothing],
        selection: Selection,
        after: int,
        check: str,
        on_wake: Callable[[], Awaitable[object]] | None = None,
    ) -> FeedPage:
        """Read a page. If it is empty and ends at the head, wait for an item until the request's `wait` is over.

        `on_wake` runs before each further read, so that no request holds a full page while it waits for a connection.
        """
        query: PageQuery = request.query
        feed, waiting, authenticator = _feed(request), self._service.waiting, self._service.authenticator
        deadline_s, admit = time.monotonic() + query.wait, partial(authenticator.limit_debt, request.caller)

        async def read(after: int, check: str) -> FeedPage:
            reader = FeedReader(self._service.reads, feed, selection, with_envelopes=query.envelope, on_query=admit)
            try:
                return await reader.read(after, check, query.limit)
            finally:  # Charge for a refused position too, because the scan has already run.
                authenticator.charge_caller(request.caller, int(reader.permits))

        page = await read(after, check)
        if page.items or not query.wait:
            return page
        with waiting.register(feed, page.next, request.caller) as waiter:
            while waiter.may_wait and not page.items and page.next == page.head:
                # A commit wakes the readers of all partitions. They may share a credential: slow down near its limit.
                readers = selection.partitions if authenticator.has_few_permits(request.caller) else 1
                await asyncio.sleep(min(REREAD_S * readers, deadline_s - time.monotonic()))
                if not await request.wait_for_more(waiter, deadline_s):
                    break
                try:
                    authenticator.take_permits(request.caller, CALL_PERMITS)
                    if on_wake:
                        await on_wake()
                    page = await read(page.next, page.check)
                except RateLimited:
                    break  # Return the empty page instead of 429, because its `next` saves the progress of the scan.
                waiter.after = page.next
        return page

    async def _describe_unknown_name(self, request: ApiRequest[Any, Nothing], selection: Selection) -> str | None:
        """Return a warning if a filter names an unknown kind or device. Both can be added later, so it is no error."""
        feed, kind, device = _feed(request), selection.kind, selection.device
        if not (kind or device) or self._valid_filters.peek((feed, kind, device)):
            return None
        with suppress(Unavailable):  # The page is valid without a warning.
            is_custom = kind and kind not in BUILT_IN_KINDS and kind not in self._service.kinds
            if is_custom and kind not in await self._transact(request, partial(read_kind_names, tenant=feed.tenant)):
                return f"no new event matches until the kind {kind!r} exists: see `postseal kind list`"
            if device and not await self._transact(request, lambda connection: streams.find(connection, *feed, device)):
                return f"no new event matches until the project has the device {device!r}: see `postseal device list`"
            self._valid_filters.put((feed, kind, device), value=True)
        return None

    async def _respond(self, request: ApiRequest[Any, Nothing], selection: Selection, page: FeedPage) -> Response:
        self._service.metrics.feed_items.inc(len(page.items))
        if not _ACCEPTS_CLOUDEVENTS.search(request.headers.get("accept", "")):
            is_idle = not page.items and page.next == page.head
            if is_idle and (warning := await self._describe_unknown_name(request, selection)):
                page.warning = warning
            return json_response(page)
        cursor = (b"postseal-next", b"%d" % page.next), (b"postseal-check", page.check.encode())
        body = encode_cloudevents(_feed(request), page.items)
        return from_content(body, CLOUDEVENTS, *NO_STORE, *cursor, (b"postseal-head", b"%d" % page.head))


def _feed(request: ApiRequest[Any, Any]) -> FeedKey:
    return FeedKey(request.caller.tenant, request.project)


def _partition(request: ApiRequest[Any, Any], name: str) -> Partition:
    return Partition(*_feed(request), request.path["subscription"], *_parse_partition(name))


def _parse_partition(name: str) -> tuple[int, int]:
    partition, partitions = map(int, name.split("/"))
    if not partition <= partitions <= MAX_PARTITIONS:
        raise Refused(Reason.REQUEST_INVALID, f"partition: expected i/n with 1 <= i <= n <= {MAX_PARTITIONS}")
    return partition, partitions
