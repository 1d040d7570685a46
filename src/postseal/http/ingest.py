"""Endpoints to which devices post envelopes."""

from functools import partial

from postseal.errors import REASONS_OF_ENVELOPES, Outcome, Reason, Refusal, Refused, Verdict
from postseal.http import responses
from postseal.http.request import BodyRefused, Request
from postseal.http.responses import Refusals, Response
from postseal.http.routing import ENVELOPE_SCHEMA, JSON, Content, Route
from postseal.ingest.receive import MAX_BATCH_BYTES, Inbound
from postseal.limits import pause_if_busy
from postseal.registry.authentication import Role
from postseal.service.compose import Service
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE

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
        await pause_if_busy(inbound.caller.tenant)
        self._record_verdicts(request, verdicts)
        return responses.from_batch(verdicts)

    async def _read(self, request: Request, media_type: str, max_bytes: int) -> Inbound | Refusal:
        """Authenticate the caller and read the body. A Refusal is returned once its audit event is committed."""
        self._inbox.require_writable()
        try:
            caller = request.set_caller(await self._authenticator.identify(request.peer, request.credential))
        except Refused:
            await request.read_body(media_type, max_bytes)  # The protocol gives body errors precedence.
            raise
        try:
            body = await request.read_body(media_type, max_bytes)
        except BodyRefused as refused:
            return await self._inbox.refuse(Inbound(caller, refused.received), refused.reason, refused.detail)
        reauthenticate = partial(self._authenticator.reauthenticate, caller, request.peer, request.credential)
        if request.has_late_body:  # The credential may have been revoked while the body was arriving.
            request.caller = caller = await reauthenticate()
        return Inbound(caller, body, reauthenticate)

    def _respond(self, request: Request, verdict: Verdict) -> Response:
        self._record_verdicts(request, [verdict])
        return responses.from_verdict(verdict)

    def _record_verdicts(self, request: Request, verdicts: list[Verdict]) -> None:
        """Log and count the refusals. If an event is new, give the caller's address the device's own rate limits."""
        is_new = False
        for verdict in verdicts:
            if isinstance(verdict, Refusal):
                self._refusals.note(verdict, request.caller, request.peer)
            elif not is_new:  # A duplicate may be a replay, so it does not prove that the caller has the key.
                is_new = verdict.outcome is not Outcome.DUPLICATE
        if is_new and request.caller:
            self._authenticator.on_valid_signature(request.caller, request.peer, is_new=True)
