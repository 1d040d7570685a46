"""Delivery states, failure codes and the retry decision (protocol section 7, "Retries")."""

from enum import StrEnum

from msgspec import Struct


class State(StrEnum):
    """The state of a delivery."""

    PENDING = "pending"
    DELIVERING = "delivering"
    DELIVERED = "delivered"
    DEAD = "dead"
    EXPIRED = "expired"
    CANCELLED = "cancelled"


class Code(StrEnum):
    """The cause of a failed attempt. Codes are stable and never contain a receiver's text."""

    DNS_FAILED = "dns_failed"
    ADDRESS_REFUSED = "address_refused"
    CONNECT_TIMEOUT = "connect_timeout"
    CONNECT_FAILED = "connect_failed"
    TLS_FAILED = "tls_failed"
    SEND_TIMEOUT = "send_timeout"
    ANSWER_TOO_LARGE = "answer_too_large"
    ANSWER_INVALID = "answer_invalid"
    STATUS_3XX = "status_3xx"
    STATUS_4XX = "status_4xx"
    STATUS_5XX = "status_5xx"
    RATE_LIMITED = "status_429"
    GONE = "status_410"
    REJECTED = "rejected"  # by the pulling device
    DEFERRED = "deferred"  # by the pulling device
    UNTRUSTED = "untrusted"  # the pulling device does not trust the signing key
    LEASE_EXPIRED = "lease_expired"
    ATTEMPTS_EXHAUSTED = "attempts_exhausted"
    SECRET_UNUSABLE = "secret_unusable"  # noqa: S105 - a reason, not a secret
    SENDER_FAILED = "sender_failed"  # an internal error


UNREACHABLE = {Code.DNS_FAILED, Code.ADDRESS_REFUSED, Code.CONNECT_TIMEOUT, Code.CONNECT_FAILED, Code.SEND_TIMEOUT}
"""Failures that the receiver, our network or our settings may have caused."""


class EnqueueCode(StrEnum):
    """The reason why a request or an intent was not enqueued."""

    DESTINATION_UNKNOWN = "destination_unknown"
    DESTINATION_FULL = "destination_full"
    IDEMPOTENCY_CONFLICT = "idempotency_conflict"
    PAYLOAD_INVALID = "payload_invalid"
    SIGNING_KEY_MISSING = "signing_key_missing"
    SIGNING_FAILED = "signing_failed"
    EXPIRED = "expired"


MAX_TRIES = {EnqueueCode.EXPIRED: 1, EnqueueCode.IDEMPOTENCY_CONFLICT: 1, EnqueueCode.PAYLOAD_INVALID: 900}
"""Other codes are retried forever. An invalid payload gets three days, because another process may know its kind."""


def gives_up(code: EnqueueCode, tries: int) -> bool:
    """Return whether to stop retrying an intent after try number `tries` failed with `code`."""
    return code in MAX_TRIES and tries >= MAX_TRIES[code]


class Verdict(StrEnum):
    """How to settle a delivery that is in flight."""

    DELIVERED = "delivered"
    RETRY = "retry"
    DEAD = "dead"
    RELEASE = "release"  # retry without counting the attempt: the limit rises by one


class AttemptResult(Struct, frozen=True):
    """The result of one attempt. `code` is None on success."""

    code: Code | None = None
    retry_after_s: float | None = None
    ours: bool = False  # the failure is on our side, so the attempt does not count
    advice: str | None = None  # cause and fix for operators; may contain addresses, so never show it to tenants
    status: int | None = None  # the HTTP status of a failure

    @property
    def delivered(self) -> bool:
        """Whether the receiver accepted the delivery."""
        return self.code is None

    @property
    def throttled(self) -> bool:
        """Whether the receiver asked for fewer requests. A throttled attempt does not count."""
        if self.code in {Code.STATUS_4XX, Code.STATUS_5XX}:
            return self.retry_after_s is not None
        return self.code is Code.RATE_LIMITED


MAX_EXPONENT = 100


class Backoff(Struct, frozen=True):
    """Capped exponential backoff. Each delay is shortened at random by up to the fraction `jitter`."""

    base_s: float = 5.0
    factor: float = 2.0
    cap_s: float = 3600.0
    jitter: float = 0.2

    def delay_s(self, attempt: int, random: float) -> float:
        """Return the delay after `attempt` (1 for the first). `random` is in [0, 1)."""
        # A device can report any attempt number, and 2.0**1024 overflows.
        exponent = min(attempt - 1, MAX_EXPONENT)
        return min(self.cap_s, self.base_s * self.factor**exponent) * (1 - self.jitter * random)


class Decision(Struct, frozen=True):
    """A verdict, with the delay before a retry."""

    verdict: Verdict
    code: Code | None = None
    delay_s: float = 0.0


def decide(
    attempted: AttemptResult,
    *,
    attempt: int,
    attempt_limit: int,
    backoff: Backoff,
    random: float,
    schedule_attempt: int = 0,
    failing_long: bool = False,
) -> Decision:
    """Decide how to settle a delivery after attempt number `attempt`.

    The backoff ignores the first `schedule_attempt` attempts. `Retry-After` can lengthen the delay up to the cap.
    Throttling and failures on our side pause the whole destination, so they do not count and get the shortest delay.
    After three days of failures (`failing_long`) they do count, unless the failure is certainly on our side.
    """
    if attempted.code is None:
        return Decision(Verdict.DELIVERED)
    counts = failing_long and (attempted.throttled or attempted.code in UNREACHABLE)
    if (attempted.ours or attempted.throttled) and not counts:
        return Decision(Verdict.RELEASE, attempted.code, backoff.delay_s(1, random))
    if attempted.code is Code.REJECTED or attempt >= attempt_limit:
        return Decision(Verdict.DEAD, attempted.code)
    requested_s = min(attempted.retry_after_s or 0.0, backoff.cap_s)
    delay_s = backoff.delay_s(attempt - schedule_attempt, random)
    return Decision(Verdict.RETRY, attempted.code, max(requested_s, delay_s))
