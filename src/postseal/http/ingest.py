"""`POST /v1/envelopes` and `POST /v1/envelopes/batch`, written as plain ASGI for speed.

The caller is authenticated before the body is read, because the caller determines the memory budget. Authentication
errors are reported afterwards, because the protocol gives body errors precedence.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from starlette.types import Receive, Scope, Send

from postseal.correlation import new_correlation_id
from postseal.errors import Refused, Unavailable
from postseal.http import responses
from postseal.http.request import CALLER, BodyBudget, BodyRefused, Head, TrustedProxies, read_head, receive_body
from postseal.http.responses import Refusals
from postseal.http.routing import ENVELOPE_SCHEMA, JSON, Content, Route, summary_of
from postseal.ingest.receive import MAX_BATCH_BYTES, Inbound, Inbox
from postseal.limits import EventLoopTurn, peer_key
from postseal.outcomes import REASONS_OF_ENVELOPES, Reason, Refusal
from postseal.registry.authentication import Authenticator, Role, VerifiedIdentity
from postseal.wire.dsse import ENVELOPE_MEDIA_TYPE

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
    """The ingest endpoints."""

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
