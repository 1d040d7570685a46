"""Delivery states, failure codes and the retry decision (protocol section 7, "Retries")."""

from enum import StrEnum
from http import HTTPStatus
from typing import Final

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
    INVALID = "invalid"  # the envelope failed the pulling device's verification
    DEFERRED = "deferred"  # by the pulling device
    UNTRUSTED = "untrusted"  # the pulling device does not trust the signing key
    LEASE_EXPIRED = "lease_expired"
    ATTEMPTS_EXHAUSTED = "attempts_exhausted"
    SECRET_UNUSABLE = "secret_unusable"  # noqa: S105 - a reason, not a secret
    SENDER_FAILED = "sender_failed"  # an internal error


ADVICE: Final[dict[str, str]] = {
    Code.DNS_FAILED: "the host name was not found: check the URL, and DNS on the sending machine",
    Code.ADDRESS_REFUSED: "its address is not allowed; if all tenants may reach it, add it to allowed_cidrs",
    Code.CONNECT_TIMEOUT: "the connection or its TLS handshake timed out: check the URL, firewalls and the receiver",
    Code.CONNECT_FAILED: "check the URL, any egress proxy, and whether the receiver is running",
    Code.TLS_FAILED: (
        "the TLS handshake failed: check that the URL's port uses TLS, with a valid certificate and without "
        "renegotiation; for a private CA, set ca_file and restart postseal"
    ),
    Code.SEND_TIMEOUT: "the receiver took longer than send_timeout_s: it should store the event and process it later",
    Code.STATUS_3XX: "the receiver has moved: set its new URL with `postseal destination change`",
    Code.STATUS_4XX: "the receiver refused the request: check the URL, and see the receiver's own log",
    Code.STATUS_5XX: "the receiver failed: see its own log",
    Code.RATE_LIMITED: "the receiver is limiting requests: try again later",
    Code.GONE: "the receiver wants no more deliveries: change the URL, or delete the destination or webhook",
    Code.ANSWER_INVALID: (
        "the connection closed without a complete response, or the response is malformed: "
        "check the URL and the receiver's log, and the log of any proxy"
    ),
    Code.ANSWER_TOO_LARGE: "the response is too large: check that the URL is the receiver's",
    Code.SECRET_UNUSABLE: "its secret needs an earlier deployment key: run `postseal destination rotate-secret`",
    Code.DEFERRED: "the device postponed the command: see its own log",
    Code.UNTRUSTED: (
        "the device does not trust the signing key: if the key was revoked, "
        "cancel or dismiss the command and send it again with a new idempotency key, unless it has already run"
    ),
    Code.INVALID: "the device found the signature, payload or route invalid: see its own log",
    Code.ATTEMPTS_EXHAUSTED: "the worker or the device crashed or hung during the last attempt: see its log",
    Code.LEASE_EXPIRED: "the worker or the device crashed or hung during the attempt: see its log",
}
"""How an operator can fix a failed attempt."""
ADVICE_BY_STATUS: Final = {
    401: "the receiver did not accept the signature: check its secret and its clock",
    403: "the receiver denied access: check its secret, its clock and its firewall",
    404: "the receiver does not know this path: check the URL",
    405: "the receiver does not accept POST at this path: check the URL",
    413: "the request is too large for the receiver or a proxy: raise its limit",
    500: "the receiver or a proxy has failed: see the receiver's log, then the proxy's",
    502: "a proxy got no valid response from the receiver: check that the receiver is running",
    503: "the receiver is overloaded or down: see its own log",
    504: "a proxy stopped waiting for the receiver: check why the receiver is slow",
}
_NOT_PUBLISHED = "the broker did not store the message: the log event `attempt_failed` names the cause"
NATS_ADVICE: Final[dict[str, str]] = {
    Code.ADDRESS_REFUSED: "the worker has no broker: set nats_deliveries_url, and restart the worker",
    Code.STATUS_4XX: "the message is too large: raise the broker's max_payload, or the stream's max_msg_size",
    **dict.fromkeys((Code.CONNECT_FAILED, Code.SEND_TIMEOUT, Code.STATUS_5XX), _NOT_PUBLISHED),
}

UNREACHABLE = {Code.DNS_FAILED, Code.ADDRESS_REFUSED, Code.CONNECT_TIMEOUT, Code.CONNECT_FAILED}
"""Failures that the receiver, our network or our settings may have caused."""


def advise(code: str | None, status: int | None, *, is_nats: bool = False) -> str | None:
    """Return the advice for a failed attempt, if there is any. `is_nats` is true for a `nats:` URL."""
    if is_nats and code in NATS_ADVICE:
        return NATS_ADVICE[code]
    return ADVICE_BY_STATUS.get(status or 0) or ADVICE.get(code or "")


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


GATEWAY_STATUSES = (408, 502, 503, 504, 524)
"""The statuses with which gateways report that they have stopped waiting. Cloudflare uses 524."""


class AttemptResult(Struct, frozen=True):
    """The result of one attempt. `code` is None on success."""

    code: Code | None = None
    retry_after_s: float | None = None
    ours: bool = False  # the failure is on our side, so the attempt does not count
    advice: str | None = None  # cause and fix for operators; may contain addresses, so never show it to tenants
    status: int | None = None  # the HTTP status of a failure
    is_skewed: bool = False  # the receiver's clock differs from ours by enough to explain its refusal

    @property
    def delivered(self) -> bool:
        """Whether the receiver accepted the delivery."""
        return self.code is None

    @property
    def throttled(self) -> bool:
        """Whether the receiver asked for fewer requests. A throttled attempt does not count."""
        if self.code in {Code.STATUS_4XX, Code.STATUS_5XX}:
            return self.retry_after_s is not None and self.status != HTTPStatus.REQUEST_ENTITY_TOO_LARGE
        return self.code is Code.RATE_LIMITED

    @property
    def is_server_error(self) -> bool:
        """Whether the status is a 5xx other than 503. The payload may be its cause, even with `Retry-After`."""
        return self.code is Code.STATUS_5XX and self.status not in (None, HTTPStatus.SERVICE_UNAVAILABLE)

    @property
    def may_be_gateway_timeout(self) -> bool:
        """Whether a gateway may have stopped waiting for the receiver. Some gateways just close the connection."""
        return not self.throttled and (self.status in GATEWAY_STATUSES or self.code is Code.ANSWER_INVALID)


MAX_EXPONENT = 100
FIRST_PAUSE_S = 1.0
ORDERED_RETRY_S = 0.5
QUICK_RETRIES = 3  # of an ordered delivery after a 503
FEW_ATTEMPTS = 10  # with this many attempts left or fewer, only the first retry and refunded retries are quick
MAX_RETRY_AFTER_S = 3600.0
MAX_REFUNDED_RETRIES = 80  # about three days of backoff
DELAYED_FROM = 10  # a device's delivery waits an hour if the lease of this or a later attempt expires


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
    is_refunded: bool = False  # a retry that raises the attempt limit; unlike a release, it advances the backoff


def decide(
    attempted: AttemptResult,
    *,
    attempt: int,
    attempt_limit: int,
    backoff: Backoff,
    random: float,
    schedule_attempt: int = 0,
    failing_long: bool = False,
    is_ordered: bool = False,
    is_rate_limit: bool = False,
) -> Decision:
    """Decide how to settle a delivery after attempt number `attempt`.

    The backoff ignores the first `schedule_attempt` attempts. `Retry-After` can lengthen the delay up to the cap.
    Throttling and failures on our side pause the whole destination, so they do not count and get the shortest delay.
    After three days of failures (`failing_long`) they do count, unless the failure is certainly on our side.

    Three results have an uncertain cause: one with `is_rate_limit`, a server error with `Retry-After`, and a refusal
    with `is_skewed`. The payload may be at fault, so their backoff grows and refunds end after MAX_REFUNDED_RETRIES.
    `failing_long` cannot end these refunds alone, because it stays false while other deliveries succeed.
    """
    if attempted.code is None:
        return Decision(Verdict.DELIVERED)
    counts = failing_long and attempted.code not in (Code.SECRET_UNUSABLE, Code.SENDER_FAILED)
    if (attempted.ours or (attempted.throttled and not attempted.is_server_error)) and not counts:
        delay_s = backoff.delay_s(1, random)
        if is_ordered and attempted.throttled:  # Later deliveries wait for this one, so do not outlast the pause.
            delay_s = min(delay_s, FIRST_PAUSE_S)
        return Decision(Verdict.RELEASE, attempted.code, delay_s)
    may_be_limit = is_rate_limit or attempted.throttled
    retry = attempt - schedule_attempt
    may_refund = not failing_long and retry <= MAX_REFUNDED_RETRIES
    is_refunded = may_refund and (may_be_limit or attempted.is_skewed)
    if attempted.code in (Code.REJECTED, Code.INVALID) or (attempt >= attempt_limit and not is_refunded):
        return Decision(Verdict.DEAD, attempted.code)
    requested_s = min(attempted.retry_after_s or 0.0, backoff.cap_s)
    delay_s = backoff.delay_s(retry, random)
    quick_retries = QUICK_RETRIES if is_refunded or attempt_limit - attempt > FEW_ATTEMPTS else 1
    if is_ordered and attempted.status == HTTPStatus.SERVICE_UNAVAILABLE:
        # The 503 may be a rate limit. Retry soon, because `Flow` detects one only from refusals in quick succession.
        if retry <= quick_retries:
            delay_s = min(delay_s, ORDERED_RETRY_S * 2 ** (retry - 1))
        elif quick_retries == QUICK_RETRIES:
            # The backoff begins after the quick retries. The last attempts keep their delays, to outlast an outage.
            delay_s = backoff.delay_s(retry - quick_retries, random)
    return Decision(Verdict.RETRY, attempted.code, max(requested_s, delay_s), is_refunded)
