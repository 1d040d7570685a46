"""Builds acknowledgements and error responses, and records refusals.

Errors are RFC 9457 problem documents with the stable type `/problems/<reason>`. The RateLimit and RateLimit-Policy
headers follow draft-ietf-httpapi-ratelimit-headers-10.
"""

import asyncio
import logging
import math
from http import HTTPStatus
from typing import Final

import msgspec
import structlog
from msgspec import UNSET, Struct, UnsetType
from structlog.typing import FilteringBoundLogger

from postseal import correlation
from postseal.delivery.enqueue import DestinationFull
from postseal.delivery.pull import ClaimRepeated
from postseal.errors import Outcome, Reason, Receipt, Refusal, Refused, Verdict
from postseal.http.request import InvalidRequest
from postseal.ingest.receive import RefusalAudit
from postseal.limits import Quota
from postseal.metrics import Metrics
from postseal.registry.authentication import Caller, RateLimited
from postseal.wire.proofs import parse_credential

Header = tuple[bytes, bytes]

LIMITED_DELAY_S = 0.1
"""Maximum delay of a 429 response. It slows down clients that retry immediately."""
LOG_LINES_PER_S = 20  # Per process, for each reason and for each fault.
MAX_LOG_LIMITS = 50  # Further faults share one limit, because a custom verifier can word each fault differently.
RETRY_S = {
    Reason.UNAVAILABLE: 1,  # A lost database connection is replaced within a second.
    Reason.SIGNING_UNAVAILABLE: 5,
    Reason.DESTINATION_FULL: 5,
}

_log: FilteringBoundLogger = structlog.get_logger("postseal.http")

_STATUS_OF_OUTCOME = dict.fromkeys(Outcome, 201) | {Outcome.DUPLICATE: 200}
_STATUS_AND_TITLE_OF_REASON = {
    Reason.BODY_TOO_LARGE: (413, "The body is too large"),
    Reason.REQUEST_TIMEOUT: (408, "The request did not arrive in time"),
    Reason.UNSUPPORTED_MEDIA_TYPE: (415, "The media type or content encoding is not supported"),
    Reason.PEER_RATE_LIMITED: (429, "Too many unknown credentials or enrolments from this address"),
    Reason.UNAUTHENTICATED: (401, "The credential is not valid"),
    Reason.SYNC_RATE_LIMITED: (429, "Too many requests from this caller"),
    Reason.ROLE_FORBIDDEN: (403, "The credential's role may not do this"),
    Reason.ENVELOPE_MALFORMED: (400, "The envelope is malformed"),
    Reason.ROUTE_MISMATCH: (403, "The route is not the caller's"),
    Reason.IDENTITY_OUT_OF_BOUNDS: (422, "An event identifier is out of bounds"),
    Reason.KEY_UNKNOWN: (403, "The signing key is not known"),
    Reason.SIGNATURE_INVALID: (403, "The signature is not valid"),
    Reason.SCHEMA_VERSION_UNSUPPORTED: (422, "The protocol or schema version is not supported"),
    Reason.PAYLOAD_INVALID: (422, "The payload is not valid"),
    Reason.KIND_UNKNOWN: (422, "The kind is not known yet"),
    Reason.STREAM_RETIRED: (403, "The stream is retired"),
    Reason.KEY_REVOKED: (403, "The signing key is revoked"),
    Reason.KEY_RETIRED: (403, "The signing key is retired"),
    Reason.EVENT_CONFLICT: (409, "The event id is taken by another event"),
    Reason.IDEMPOTENCY_CONFLICT: (409, "The idempotency key is taken by another event"),
    Reason.BELOW_REPLAY_FLOOR: (409, "The sequence is not above the replay floor"),
    Reason.SEQUENCE_CONFLICT: (409, "The sequence is taken by another event"),
    Reason.SEQUENCE_BEYOND_WINDOW: (409, "The sequence is too far ahead"),
    Reason.UNAVAILABLE: (503, "The service is unavailable, or cannot confirm the request"),
    Reason.ENROLMENT_REFUSED: (403, "The enrolment is refused"),
    Reason.CLAIM_REPEATED: (409, "The claim number is not greater than the previous one"),
    Reason.POSITION_LOST: (409, "The feed does not have this position"),
    Reason.READER_FENCED: (409, "The partition has another reader"),
    Reason.NOT_FOUND: (404, "Not found"),
    Reason.METHOD_NOT_ALLOWED: (405, "The method is not allowed here"),
    Reason.REQUEST_INVALID: (400, "The request is not valid"),
    Reason.CONFLICT: (409, "The request conflicts with the current state"),
    Reason.IDEMPOTENCY_KEY_MISSING: (400, "The request has no idempotency key"),
    Reason.DESTINATION_FULL: (429, "Too many deliveries are pending for this destination"),
    Reason.SIGNING_UNAVAILABLE: (503, "Signing is unavailable"),
}

_JSON: Final[Header] = (b"content-type", b"application/json")
_NDJSON: Final[Header] = (b"content-type", b"application/x-ndjson")
_PROBLEM: Final[Header] = (b"content-type", b"application/problem+json")
NO_STORE: Final[tuple[Header, ...]] = ((b"cache-control", b"no-store"), (b"vary", b"*"))
"""Without `Vary`, a cache that is set to ignore `Cache-Control` would give one tenant's response to any caller."""


class Acknowledgement(Struct, frozen=True, kw_only=True, rename="camel"):
    """Confirms that an envelope is committed. Only batch lines include `status`."""

    status: int | UnsetType = UNSET
    outcome: Outcome
    event_identity: str
    sequence: int
    contiguous_through: int
    highest: int
    correlation_id: str


class Problem(Struct, frozen=True, rename="camel"):
    """An error (RFC 9457). Stream errors include both cursors; a repeated claim includes `highest`."""

    type: str
    title: str
    status: int
    reason: Reason
    retryable: bool
    correlation_id: str
    detail: str | UnsetType = UNSET
    contiguous_through: int | UnsetType = UNSET
    highest: int | UnsetType = UNSET
    tenant_fenced: bool | UnsetType = UNSET
    writes_refused: bool | UnsetType = UNSET


class Response(Struct, frozen=True):
    """A complete response, without Content-Length."""

    status: int
    headers: tuple[Header, ...]
    body: bytes


def status_of(reason: Reason) -> int:
    """Return the default HTTP status for a reason."""
    return _STATUS_AND_TITLE_OF_REASON[reason][0]


def from_verdict(verdict: Verdict) -> Response:
    """Build the response for one envelope."""
    if isinstance(verdict, Refusal):
        return from_refusal(verdict)
    body = msgspec.json.encode(_acknowledgement(verdict, UNSET))
    return Response(_STATUS_OF_OUTCOME[verdict.outcome], (_JSON,), body)


def problem(refusal: Refusal, status: int | None = None) -> Problem:
    """Build the problem document for a refusal."""
    default_status, title = _STATUS_AND_TITLE_OF_REASON[refusal.reason]
    return Problem(
        f"/problems/{refusal.reason}",
        title,
        status or default_status,
        refusal.reason,
        refusal.reason.retryable,
        correlation.text(refusal.correlation_id),
        refusal.detail or UNSET,
        UNSET if refusal.contiguous is None else refusal.contiguous,
        UNSET if refusal.highest is None else refusal.highest,
        refusal.is_fenced or UNSET,
        refusal.is_write_refused or UNSET,
    )


def from_batch(verdicts: list[Verdict]) -> Response:
    """Build a 200 response with one line per envelope, in request order."""
    lines = [
        problem(each) if isinstance(each, Refusal) else _acknowledgement(each, _STATUS_OF_OUTCOME[each.outcome])
        for each in verdicts
    ]
    return Response(200, (_NDJSON,), msgspec.json.Encoder().encode_lines(lines))


def from_refusal(refusal: Refusal, *headers: Header, status: int | None = None) -> Response:
    """Build an error response. `status` overrides the reason's default."""
    body = problem(refusal, status)
    fields: tuple[Header, ...] = (_PROBLEM, *NO_STORE, *headers)
    if body.status == HTTPStatus.UNAUTHORIZED:
        fields += ((b"www-authenticate", b"Bearer"),)
    if refusal.reason in RETRY_S:
        fields += ((b"retry-after", b"%d" % RETRY_S[refusal.reason]),)
    return Response(body.status, fields, msgspec.json.encode(body))


def from_refused(refused: Refused, refusal: Refusal, *headers: Header) -> Response:
    """Like `from_refusal`, and add what only the exception knows, such as its rate limit."""
    if isinstance(refused, ClaimRepeated):
        refusal = msgspec.structs.replace(refusal, highest=refused.highest)
    if isinstance(refused, RateLimited):
        name = b"peer" if refused.reason is Reason.PEER_RATE_LIMITED else b"sync"
        headers += _rate_limit(name, refused.quota)
    if isinstance(refused, DestinationFull):
        headers += (
            (b"ratelimit-policy", b'"pending";q=%d' % refused.max_pending),
            (b"ratelimit", b'"pending";r=0;t=%d' % RETRY_S[Reason.DESTINATION_FULL]),
        )
    return from_refusal(refusal, *headers, status=refused.status if isinstance(refused, InvalidRequest) else None)


def from_content(body: bytes, media_type: str, *headers: Header, status: int = 200) -> Response:
    """Build a response from an encoded body."""
    return Response(status, ((b"content-type", media_type.encode()), *headers), body)


def _acknowledgement(receipt: Receipt, status: int | UnsetType) -> Acknowledgement:
    return Acknowledgement(
        status=status,
        outcome=receipt.outcome,
        event_identity=receipt.event_identity.hex(),
        sequence=receipt.sequence,
        contiguous_through=receipt.contiguous,
        highest=receipt.highest,
        correlation_id=correlation.text(receipt.correlation_id),
    )


def _rate_limit(name: bytes, quota: Quota) -> tuple[Header, ...]:
    retry_after_s = max(1, math.ceil(quota.retry_after_s))
    window_s = max(1, math.ceil(quota.window_s))
    return (
        (b"retry-after", b"%d" % retry_after_s),
        (b"ratelimit-policy", b'"%b";q=%d;w=%d' % (name, quota.limit, window_s)),
        (b"ratelimit", b'"%b";r=%d;t=%d' % (name, quota.remaining, retry_after_s)),
    )


class Refusals:
    """Counts, audits and logs refusals. Logging is rate limited, because anyone can cause a refusal."""

    def __init__(self, metrics: Metrics, audit: RefusalAudit) -> None:
        self._metrics = metrics
        self._audit = audit
        self._in_this_second: dict[tuple[Reason, str | None], int] = {}

    def audit(self, refusal: Refusal, caller: Caller | None, peer: str, project: str | None, action: str) -> None:
        """Like `note`, and also audit if the caller is authenticated. `action` must come from a fixed set."""
        if caller is not None:
            self._audit.count(caller, refusal.reason, refusal.correlation_id, action=action, project=project)
        self.note(refusal, caller, peer)

    def note(self, refusal: Refusal, caller: Caller | None, peer: str, credential: str | None = None) -> None:
        """Count and log a refusal. `caller` is None if the request is not authenticated.

        Only the id of a well-formed `credential` is logged. The id is public, and the client may have invented it.
        """
        reason, fault = refusal.reason, None
        self._metrics.refusals[reason].inc()
        fields: dict[str, str] = {}
        if reason is Reason.UNAVAILABLE:
            cause = "excess" if refusal.is_excess else "fenced" if refusal.is_fenced else "fault"
            fields = {"cause": cause, "why": refusal.why or refusal.detail}
            self._metrics.unavailable[cause].inc()
            if cause == "fault":  # Each fault has its own limit, because callers can repeat some faults at will.
                fault = fields["why"] if len(self._in_this_second) < MAX_LOG_LIMITS else ""
        before = self._in_this_second.get((reason, fault), 0)
        if not before:
            asyncio.get_running_loop().call_later(1, self._log_suppressed, reason, fault)
        self._in_this_second[reason, fault] = before + 1
        if before < LOG_LINES_PER_S:
            try:
                credential_id = str(parse_credential(credential or "").credential_id)
            except ValueError:
                credential_id = None
            level = logging.INFO if fault is None else logging.WARNING
            _log.log(
                level,
                "refused",
                reason=reason.value,
                correlation_id=correlation.text(refusal.correlation_id),
                tenant=caller.tenant if caller else None,
                device=caller.device if caller else None,
                credential_id=credential_id,
                event_identity=refusal.event_identity.hex() if refusal.event_identity else None,
                peer=peer,
                **fields,
            )

    def _log_suppressed(self, reason: Reason, fault: str | None) -> None:
        suppressed = self._in_this_second.pop((reason, fault)) - LOG_LINES_PER_S
        if suppressed > 0:
            fields = {} if fault is None else {"cause": "fault", "why": fault or "various faults"}
            level = logging.INFO if fault is None else logging.WARNING
            _log.log(level, "refusal log lines suppressed", reason=reason.value, refusals=suppressed, **fields)
