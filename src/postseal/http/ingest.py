"""Endpoints for events: devices post envelopes, and consumers read streams and their producers' keys."""

import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta, Struct, field
from starlette.types import Receive, Scope, Send

from postseal.correlation import new_correlation_id
from postseal.errors import REASONS_OF_ENVELOPES, Reason, Refusal, Refused, Unavailable
from postseal.http import responses
from postseal.http.request import CALLER, BodyBudget, BodyRefused, Head, TrustedProxies, read_head, receive_body
from postseal.http.responses import Refusals
from postseal.http.routing import (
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
    summary_of,
)
from postseal.ingest import read
from postseal.ingest.read import EnvelopeRow, Page, ProducerKey, read_keys, read_page, read_stream, read_streams
from postseal.ingest.receive import MAX_BATCH_BYTES, Inbound, Inbox
from postseal.limits import EventLoopTurn, peer_key
from postseal.registry.authentication import Authenticator, Role, VerifiedIdentity
from postseal.registry.operation import DEFAULT_LIMIT, Limit, milliseconds
from postseal.registry.streams import StreamList, StreamStatus, describe_page
from postseal.service.compose import Service
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, MAX_INTEGER, wrap
from postseal.wire.payload import ID

ENVELOPE = Content(ENVELOPE_MEDIA_TYPE, ENVELOPE_SCHEMA)
LINES = Content(
    "application/x-ndjson", {"type": "string", "description": "1 to 100 envelopes, one per line, at most 1 MiB"}
)
BATCH_RESULTS = Content(
    "application/x-ndjson",
    {"type": "string", "description": "For each line, in order, an Acknowledgement or a Problem with its status"},
)
WHOLE_BATCH_REASONS = (Reason.SYNC_RATE_LIMITED, Reason.ENVELOPE_MALFORMED)


@dataclass(frozen=True, slots=True)
class _Endpoint:
    media_type: bytes
    cap_bytes: int
    receive: Callable[[Inbound, str], Awaitable[responses.Response]]
    """Takes the request and the client address."""


class EnvelopeEndpoints:
    """The ingest endpoints, written as plain ASGI for speed.

    The caller is authenticated before the body is read, because the caller determines the memory budget. Authentication
    errors are reported afterwards, because the protocol gives body errors precedence.
    """

    def __init__(
        self,
        *,
        inbox: Inbox,
        authenticator: Authenticator,
        proxies: TrustedProxies,
        max_envelope_bytes: int,
        anonymous_budget: BodyBudget,
        authenticated_budget: BodyBudget,
        refusals: Refusals,
    ) -> None:
        self._inbox = inbox
        self._authenticator = authenticator
        self._proxies = proxies
        self._anonymous_budget = anonymous_budget
        self._authenticated_budget = authenticated_budget
        self._refusals = refusals
        self._single = _Endpoint(ENVELOPE.media_type.encode(), max_envelope_bytes, self._receive_single)
        self._batch = _Endpoint(LINES.media_type.encode(), MAX_BATCH_BYTES, self._receive_batch)

    def routes(self) -> list[Route]:
        """Return the routes."""
        acknowledged = (Content(JSON, responses.Acknowledgement),)
        return [
            Route(
                "POST",
                "/v1/envelopes",
                summary_of(self.post_single),
                self.post_single,
                (Role.DEVICE,),
                accepts=(ENVELOPE,),
                responses={200: acknowledged, 201: acknowledged},
                reasons=REASONS_OF_ENVELOPES,
            ),
            Route(
                "POST",
                "/v1/envelopes/batch",
                summary_of(self.post_batch),
                self.post_batch,
                (Role.DEVICE,),
                accepts=(LINES,),
                responses={200: (BATCH_RESULTS,)},
                reasons=WHOLE_BATCH_REASONS,
            ),
        ]

    async def post_single(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send one envelope."""
        await self._post(self._single, scope, receive, send)

    async def post_batch(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Send up to 100 envelopes, one per line."""
        await self._post(self._batch, scope, receive, send)

    async def _post(self, endpoint: _Endpoint, scope: Scope, receive: Receive, send: Send) -> None:
        self._inbox.require_room()
        head = read_head(scope, self._proxies)
        caller = await self._identify(head)
        # Separate budgets keep anonymous clients and other tenants from blocking this caller.
        if isinstance(caller, VerifiedIdentity):
            scope["state"][CALLER] = caller
            held = self._authenticated_budget.of_caller(caller)
        else:
            held = self._anonymous_budget.of(peer_key(head.peer))
        try:
            body = await receive_body(
                scope, receive, head, media_type=endpoint.media_type, cap_bytes=endpoint.cap_bytes, held=held
            )
        except BodyRefused as refused:
            await responses.send_response(send, await self._refuse(head, caller, refused))
            return
        try:
            if not isinstance(caller, VerifiedIdentity):
                raise caller
            # The credential may have been revoked while the body was arriving.
            caller = self._authenticator.peek(head.credential) or await self._authenticator.identify(
                head.peer, head.credential
            )
            response = await endpoint.receive(Inbound(caller, body), head.peer)
        finally:
            held.release(len(body))
        await responses.send_response(send, response)

    async def _identify(self, head: Head) -> VerifiedIdentity | Refused | Unavailable:
        """Return the caller, or the error to raise once the body has been read."""
        try:
            return await self._authenticator.identify(head.peer, head.credential)
        except (Refused, Unavailable) as error:
            return error

    async def _receive_single(self, inbound: Inbound, peer: str) -> responses.Response:
        verdict = await self._inbox.receive(inbound)
        if isinstance(verdict, Refusal):
            self._refusals.note(verdict, inbound.caller, peer)
        return responses.from_verdict(verdict)

    async def _receive_batch(self, inbound: Inbound, peer: str) -> responses.Response:
        verdicts = await self._inbox.receive_batch(inbound)
        if isinstance(verdicts, Refusal):  # The whole batch was refused.
            self._refusals.note(verdicts, inbound.caller, peer)
            return responses.from_refusal(verdicts)
        # One commit can complete many batches at once. Yield, so that other tenants are not delayed.
        turn = EventLoopTurn(inbound.caller.tenant)
        await turn.begin()
        for verdict in verdicts:
            if isinstance(verdict, Refusal):
                self._refusals.note(verdict, inbound.caller, peer)
        response = responses.from_batch(verdicts)
        turn.end_step()
        return response

    async def _refuse(
        self, head: Head, caller: VerifiedIdentity | Refused | Unavailable, refused: BodyRefused
    ) -> responses.Response:
        """Build the response for a refused body. The audit event of an authenticated caller is committed first."""
        if isinstance(caller, Unavailable):
            raise caller
        if isinstance(caller, VerifiedIdentity):
            inbound = Inbound(caller, refused.received)
            refusal = await self._inbox.refuse(inbound, refused.reason, refused.detail)
            self._refusals.note(refusal, caller, head.peer)
        else:
            refusal = Refusal(refused.reason, new_correlation_id(), refused.detail)
            self._refusals.note(refusal, None, head.peer)
        return responses.from_refusal(refusal)


AUTHENTICATE_EVERY_S = 1.0
"""Interval at which a long poll checks that its credential is still valid."""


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
