"""Outcomes and refusal reasons. Their values are part of the protocol (section 5)."""

from enum import StrEnum

from msgspec import Struct


class Outcome(StrEnum):
    """The position of an acknowledged envelope in its stream."""

    DUPLICATE = "duplicate"
    REORDERED = "reordered"
    ACCEPTED = "accepted"
    GAP = "gap"


class Reason(StrEnum):
    """Why a request was refused, in the order of the checks. The first failing check decides."""

    BODY_TOO_LARGE = "body_too_large"
    REQUEST_TIMEOUT = "request_timeout"
    UNSUPPORTED_MEDIA_TYPE = "unsupported_media_type"
    PEER_RATE_LIMITED = "peer_rate_limited"
    UNAUTHENTICATED = "unauthenticated"
    SYNC_RATE_LIMITED = "sync_rate_limited"
    ROLE_FORBIDDEN = "role_forbidden"
    ENVELOPE_MALFORMED = "envelope_malformed"
    ROUTE_MISMATCH = "route_mismatch"
    IDENTITY_OUT_OF_BOUNDS = "identity_out_of_bounds"
    KEY_UNKNOWN = "key_unknown"
    SIGNATURE_INVALID = "signature_invalid"
    SCHEMA_VERSION_UNSUPPORTED = "schema_version_unsupported"
    PAYLOAD_INVALID = "payload_invalid"
    STREAM_RETIRED = "stream_retired"
    KEY_REVOKED = "key_revoked"
    KEY_RETIRED = "key_retired"
    EVENT_CONFLICT = "event_conflict"
    IDEMPOTENCY_CONFLICT = "idempotency_conflict"
    BELOW_REPLAY_FLOOR = "below_replay_floor"
    SEQUENCE_CONFLICT = "sequence_conflict"
    SEQUENCE_BEYOND_WINDOW = "sequence_beyond_window"
    UNAVAILABLE = "unavailable"
    # The remaining reasons never apply to envelopes.
    ENROLMENT_REFUSED = "enrolment_refused"
    CLAIM_REPEATED = "claim_repeated"
    NOT_FOUND = "not_found"
    METHOD_NOT_ALLOWED = "method_not_allowed"
    REQUEST_INVALID = "request_invalid"
    CONFLICT = "conflict"
    IDEMPOTENCY_KEY_MISSING = "idempotency_key_missing"
    DESTINATION_FULL = "destination_full"
    SIGNING_UNAVAILABLE = "signing_unavailable"

    @property
    def retryable(self) -> bool:
        """Whether the unchanged request may succeed later."""
        return self in _RETRYABLE


REASONS_OF_ENVELOPES = tuple(Reason)[: tuple(Reason).index(Reason.UNAVAILABLE) + 1]

_RETRYABLE = frozenset(
    {
        Reason.REQUEST_TIMEOUT,
        Reason.PEER_RATE_LIMITED,
        Reason.SYNC_RATE_LIMITED,
        Reason.SEQUENCE_BEYOND_WINDOW,
        Reason.UNAVAILABLE,
        Reason.DESTINATION_FULL,
        Reason.SIGNING_UNAVAILABLE,
    }
)


class Receipt(Struct, frozen=True, gc=False):
    """The acknowledgement of a committed envelope."""

    outcome: Outcome
    event_identity: bytes
    sequence: int
    contiguous: int
    highest: int
    correlation_id: bytes


class Refusal(Struct, frozen=True, gc=False):
    """A refused request. `contiguous` and `highest` are set if the stream's state caused the refusal."""

    reason: Reason
    correlation_id: bytes
    detail: str = ""
    contiguous: int | None = None
    highest: int | None = None
    event_identity: bytes | None = None
    """For logging. None if the envelope was refused before its identity was known."""


Verdict = Receipt | Refusal


def unavailable(correlation_id: bytes, event_identity: bytes | None = None) -> Refusal:
    """Return the refusal for a request that may or may not have been committed."""
    detail = "the outcome is unknown; retry the request"
    return Refusal(Reason.UNAVAILABLE, correlation_id, detail, event_identity=event_identity)
