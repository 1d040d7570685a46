"""Delivery states, failure codes, the retry decision and flow control (protocol section 7, "Retries")."""

from enum import StrEnum
from http import HTTPStatus
from math import inf
from typing import Final, NamedTuple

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
    Code.DNS_FAILED: "check the host name in its URL, and DNS on the sending machine",
    Code.ADDRESS_REFUSED: "its address is not allowed; if the address is correct, add it to allowed_cidrs",
    Code.CONNECT_TIMEOUT: "check its URL, the network and firewalls",
    Code.CONNECT_FAILED: "check its URL, and whether the receiver is running",
    Code.TLS_FAILED: "check the receiver's certificate; set ca_file for a private CA",
    Code.SEND_TIMEOUT: "the receiver took longer than send_timeout_s: it should store the event and process it later",
    Code.STATUS_3XX: "the receiver has moved: set its new URL with `postseal destination change`",
    Code.STATUS_4XX: "after 401 or 403 check the receiver's secret and its clock, after 404 the URL",
    Code.STATUS_5XX: "the receiver failed: see its own log",
    Code.RATE_LIMITED: "the receiver is limiting requests: try again later",
    Code.GONE: "the receiver wants no more deliveries: change the URL, or delete the destination",
    Code.ANSWER_INVALID: "the response is not valid HTTP: check the URL, and the receiver's Content-Length header",
    Code.ANSWER_TOO_LARGE: "the response is too large: check that the URL is the receiver's",
    Code.SECRET_UNUSABLE: "its secret needs an earlier deployment key: run `postseal destination rotate-secret`",
}
"""How an operator can fix a failed push."""

UNREACHABLE = {Code.DNS_FAILED, Code.ADDRESS_REFUSED, Code.CONNECT_TIMEOUT, Code.CONNECT_FAILED}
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


GATEWAY_STATUSES = (408, 502, 503, 504, 524)
"""The statuses with which gateways report that they have stopped waiting. Cloudflare uses 524."""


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

    @property
    def may_be_gateway_timeout(self) -> bool:
        """Whether a gateway may have stopped waiting for the receiver. Some gateways just close the connection."""
        return not self.throttled and (self.status in GATEWAY_STATUSES or self.code is Code.ANSWER_INVALID)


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
    is_ordered: bool = False,
) -> Decision:
    """Decide how to settle a delivery after attempt number `attempt`.

    The backoff ignores the first `schedule_attempt` attempts. `Retry-After` can lengthen the delay up to the cap.
    Throttling and failures on our side pause the whole destination, so they do not count and get the shortest delay.
    After three days of failures (`failing_long`) they do count, unless the failure is certainly on our side.
    """
    if attempted.code is None:
        return Decision(Verdict.DELIVERED)
    counts = failing_long and attempted.code not in (Code.SECRET_UNUSABLE, Code.SENDER_FAILED)
    if (attempted.ours or attempted.throttled) and not counts:
        delay_s = backoff.delay_s(1, random)
        if is_ordered and attempted.throttled:  # No other delivery can go first, so a delay would extend the pause.
            delay_s = min(delay_s, FIRST_PAUSE_S)
        return Decision(Verdict.RELEASE, attempted.code, delay_s)
    if attempted.code in (Code.REJECTED, Code.INVALID) or attempt >= attempt_limit:
        return Decision(Verdict.DEAD, attempted.code)
    requested_s = min(attempted.retry_after_s or 0.0, backoff.cap_s)
    delay_s = backoff.delay_s(attempt - schedule_attempt, random)
    if is_ordered and attempted.status == HTTPStatus.SERVICE_UNAVAILABLE and attempt - schedule_attempt == 1:
        delay_s = min(delay_s, ORDERED_RETRY_S)  # This may be a rate limit, which `Flow` finds from close refusals.
    return Decision(Verdict.RETRY, attempted.code, max(requested_s, delay_s))


ORDERED_RETRY_S = 0.5
FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0  # without `Retry-After`
MAX_RETRY_AFTER_S = 3600.0  # the cap on `Retry-After`
MIN_RATE = 1.0  # per worker; lower after a long pause
MIN_RATE_SHARE = 0.7  # one refusal keeps at least this fraction of the rate
TOLERATED_SHARE = 0.15  # refusals without `Retry-After` tolerated per success
MAX_TOLERATED = 4.0
ISOLATED_REFUSAL_S = 2.0  # below the first backoff, so two refusals within this time concern different deliveries
START_SHARE = 0.9  # the fraction of the accepted rate at which requests resume
GROWTH_S = 30.0  # the time in which the rate about doubles; longer after a long pause
QUICK_GROWTH_S = 1.0  # the same while no limit is confirmed
GROWTH_PAUSES = 12.0
SLOWEST_GROWTH_S = 900.0
LONGEST_LIMIT_S = 1200.0  # the rate limit is dropped after this time without a pause
LONG_PAUSE_S = 5.0  # a longer pause costs more than a rate that is too low
RELAPSE_SHARE = 0.5  # the fraction of the rate that remains after a relapse
UNEXPLAINED_SHARE = 0.7  # load does not explain a refusal below this fraction of the best rate
UNLIMITED_GROWTH = 50.0  # the rate limit is dropped after growing by this factor
RATE_WINDOW_S = 10.0
FORGET_PAUSE_S = 600.0  # a pause after this long without pauses counts as a first pause
INITIAL_CONCURRENCY = 4  # a new worker does not know how many requests the receiver can take
DRAIN_LOAD = 0.5  # the fraction of a receiver's time that all workers may use while every request times out
DURATION_AGING = 20.0  # a request is assumed to take at least the time since the first timeout, divided by this
MAX_SHARED_WORKERS = 4  # the shared limit ends once it allows this many workers their full concurrency
SHARED_STEP = 0.5  # a success raises the shared limit by this much
QUEUED_FACTOR = 1.5  # a success that takes this much longer than the quickest has probably waited in a queue
QUEUED_SHARED_STEP = 0.02  # replaces SHARED_STEP for such a success
MIN_GATEWAY_TIMEOUT_S = 1.0  # a quicker failure is no timeout
GATEWAY_TIMEOUTS = 8  # this many without a success show an overload; fewer may be a receiver's ordinary failures
RECOUNT_S = 1.0  # how long a count of all workers' leases is valid
LONGEST_WAIT_S = 300.0  # a worker sends one request after waiting this long for the others
TIMEOUT_GAP_S = 2 * LONGEST_WAIT_S  # a longer time between two timeouts is no continuing overload
REJOIN_S = 30.0  # this wait replaces LONGEST_WAIT_S once another worker has succeeded
CLAIM_AHEAD_S = 1.0  # how far ahead of their send time deliveries are claimed


class Pause(NamedTuple):
    """A pause that the receiver requested. `is_first` means that there was no recent pause."""

    seconds: float
    is_first: bool


class Flow:
    """Adaptive rate control for one destination in one worker. Times are seconds of the caller's monotonic clock.

    * Throttling (429, 503, 403 with `Retry-After`) pauses the destination. Requests then resume slightly below the last
      accepted rate. The rate recovers within seconds at first, and slowly once a second refusal confirms a limit.
    * A long pause soon after another is a relapse. It halves the rate, because the receiver has accepted a burst.
    * A long pause well below the best rate so far is probably random, so the rate recovers within seconds.
    * Rare refusals without `Retry-After` cause no pause, because they may be random or concern a single delivery.
    * An unreachable receiver or a failure on our side causes growing pauses, each followed by a single probe request.
    * Concurrency starts low, and each finished request raises it by one, as in TCP's slow start (RFC 5681, 3.1).
    * A receiver may still work on requests that have timed out. If nothing succeeds, all workers together therefore
      keep to `shared_limit`, which lets the receiver's queue drain. Successes raise that limit until it ends.
    * Payloads that hang the receiver look like overload. The worker then also tries the newest deliveries.

    Pauses that a receiver requests are also stored in the database, so all workers obey them. The cause of other pauses
    may be local to one machine. An operator ends a pause by raising `resumes`, and the worker then replaces the flow.
    """

    def __init__(self, concurrency: int, now_s: float, resumes: int = 0) -> None:
        self.resumes = resumes
        self.paused_until_s = -inf
        self.shared_limit: float | None = None
        self._shared_room, self._counted_s = 0, -inf
        self._leased = 0  # by all workers, at the latest claim
        self._timeout_s = 0.0  # the duration of the latest request that timed out
        self._claimed_s = inf  # the latest claim under the shared limit
        self._timeouts_since_s = inf  # the first of the current series of timeouts, which a success ends
        self._timed_out_s = -inf  # the latest timeout
        self._concurrency = concurrency
        self._limit = min(INITIAL_CONCURRENCY, concurrency)
        self._pauses = self._gateway_timeouts = 0  # since the last success
        self._paused_s = self._succeeded_s = -inf  # the times of the latest pause and the latest success
        self._duration_s = inf  # of the latest success
        self._shortest_s = inf  # the shortest duration of a success under the shared limit
        self._accepted = 0.0  # successes since `_since_s`
        self._since_s = now_s
        self._round_accepted, self._round_began_s = 0, now_s  # A round ends when a refusal's pause ends.
        self._best_rate = 0.0  # the highest mean rate of a round; it includes the pause, so a burst cannot inflate it
        self._refused_s: float | None = None  # the time of the refusal, until the new rate is set
        self._rate: float | None = None
        self._resumed_s = -inf
        self._growth_s = QUICK_GROWTH_S
        self._tolerance = 0.0  # refusals without `Retry-After` that may still be ignored
        self._last_refusal_s = -inf
        self._next_s = -inf  # the earliest start of the next request

    def room(self, now_s: float, in_flight: int) -> int:
        """Return how many more deliveries may be claimed now."""
        if self.is_paused(now_s):
            return 0
        rate = self._rate_at(now_s)
        left = self._limit - in_flight
        if self.shared_limit and now_s - self._counted_s < RECOUNT_S:
            left = min(left, self._shared_room)
        if rate is None:
            return left
        ahead_s = now_s + CLAIM_AHEAD_S - max(now_s, self._next_s)
        return min(left, 1 + int(ahead_s * rate)) if ahead_s > 0 else 0

    def on_counted(self, leased: int, now_s: float, *, is_failing: bool) -> None:
        """Record the number of all workers' leases. Call this before each claim while `shared_limit` is set."""
        # The timeouts of a worker with a broken network must not keep the others out.
        is_overdue = now_s - self._claimed_s >= (LONGEST_WAIT_S if is_failing else REJOIN_S)
        self._shared_room, self._counted_s = max(int(self.shared_limit or 0) - leased, int(is_overdue)), now_s
        if self._shared_room:
            self._claimed_s, self._leased = now_s, leased

    @property
    def suspects_payloads(self) -> bool:
        """Whether hanging payloads may be keeping the limit low, so that other deliveries should be tried too."""
        return self._timeouts_since_s < inf and (self.shared_limit or inf) < self._concurrency

    def on_paused(self, pause_s: float, now_s: float) -> None:
        """Take a long stored pause as a refusal. Otherwise each worker would need pauses of its own to slow down."""
        if pause_s > LONG_PAUSE_S and not self.is_paused(now_s):
            self.record(AttemptResult(Code.RATE_LIMITED, pause_s), began_s=now_s, now_s=now_s)

    def is_paused(self, now_s: float) -> bool:
        """Return whether a pause is active."""
        return now_s < self.paused_until_s

    def begin(self, now_s: float) -> float:
        """Schedule one request and return the seconds to wait before sending it."""
        rate = self._rate_at(now_s)
        if rate is None:
            return 0.0
        at_s = max(now_s, self._next_s)
        self._next_s = at_s + 1 / rate
        return at_s - now_s

    def record(self, attempted: AttemptResult, *, began_s: float, now_s: float) -> Pause | None:
        """Record the result of a request. Returns the pause that the receiver requested, if any."""
        if attempted.delivered:
            self._accept(began_s, now_s)
            return None
        self._limit_all_workers(attempted, began_s, now_s)
        is_refusal = attempted.throttled or attempted.status == HTTPStatus.SERVICE_UNAVAILABLE
        if is_refusal:
            is_ignored = attempted.retry_after_s is None and self._tolerate(attempted, now_s)
        elif attempted.ours or attempted.code in UNREACHABLE:
            is_ignored = began_s < self._succeeded_s
        else:
            is_ignored = True
            if began_s > self._paused_s:  # The probe has reached the receiver.
                self._raise_limit()
        if is_ignored:
            return None
        requested_s = min(attempted.retry_after_s or 0.0, MAX_RETRY_AFTER_S)
        if began_s < self._paused_s:  # The request is older than the pause and says nothing about the speed after it.
            self.paused_until_s = max(self.paused_until_s, now_s + requested_s)
            return Pause(requested_s, is_first=False) if attempted.throttled else None
        pause_s = max(requested_s, min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** min(self._pauses, 10)))
        if is_refusal and not attempted.throttled:
            pause_s = FIRST_PAUSE_S  # A bare 503 may concern some deliveries only, and the others must not wait long.
        is_first = now_s - self._paused_s > FORGET_PAUSE_S
        self._pauses += 1
        self._paused_s = now_s
        self.paused_until_s = now_s + pause_s
        if not is_refusal:
            self._limit = 1
            return None
        self._refused_s = now_s
        if self._accepted:  # Otherwise the previous pause was too short, which says nothing about the rate.
            self._set_growth(pause_s, now_s)
        return Pause(pause_s, is_first) if attempted.throttled else None

    def _limit_all_workers(self, attempted: AttemptResult, began_s: float, now_s: float) -> None:
        """Set `shared_limit` if nothing succeeded during a request that timed out."""
        if attempted.ours:
            return
        is_timeout = attempted.code is Code.SEND_TIMEOUT
        if attempted.may_be_gateway_timeout and now_s - began_s >= MIN_GATEWAY_TIMEOUT_S:
            self._gateway_timeouts += 1
            is_timeout = self._gateway_timeouts >= GATEWAY_TIMEOUTS
        if is_timeout and began_s >= self._succeeded_s:
            is_continued = began_s - self._timed_out_s < TIMEOUT_GAP_S
            self._timeouts_since_s = min(self._timeouts_since_s, now_s) if is_continued else now_s
            self._claimed_s, self._timed_out_s, self._timeout_s = now_s, now_s, now_s - began_s
            # The receiver may have become slower, and only a success would show that.
            duration_s = max(self._duration_s, (now_s - self._timeouts_since_s) / DURATION_AGING)
            self.shared_limit = max(1, self._estimate_limit(duration_s))

    def _estimate_limit(self, duration_s: float) -> float:
        """Return how many requests per timeout keep a receiver with one thread busy for DRAIN_LOAD of its time."""
        return DRAIN_LOAD * self._timeout_s / max(duration_s, 0.001)

    def _raise_shared_limit(self, duration_s: float) -> None:
        """Raise the limit gradually after a success. Ending it at once would overload the receiver again."""
        if self.shared_limit is None:
            return
        self._shortest_s = min(self._shortest_s, duration_s)
        if duration_s > QUEUED_FACTOR * self._shortest_s:
            limit = self.shared_limit + QUEUED_SHARED_STEP
        else:
            limit = max(self.shared_limit + SHARED_STEP, self._leased + 1, self._estimate_limit(duration_s))
        if limit < MAX_SHARED_WORKERS * self._concurrency:
            self.shared_limit = limit
        else:
            self.shared_limit, self._shortest_s = None, inf

    def _raise_limit(self) -> None:
        self._limit = min(self._concurrency, self._limit + 1)

    def _set_growth(self, pause_s: float, now_s: float) -> None:
        """Decide whether a refusal confirms a limit. It does not if it is the first, or slowing down does not help."""
        # A receiver that allows bursts also refuses below the measured rate. Only short pauses are worth that risk.
        is_in_doubt = self._growth_at(now_s) < 1 and pause_s <= FIRST_PAUSE_S
        if (self._rate is None or is_in_doubt) and not self._is_relapse(now_s):
            self._growth_s = QUICK_GROWTH_S
        else:
            self._growth_s = min(max(GROWTH_S, GROWTH_PAUSES * pause_s), SLOWEST_GROWTH_S)

    def _is_relapse(self, refused_s: float) -> bool:
        """Whether a long pause lasts longer than the sending since the previous pause."""
        return self.paused_until_s - refused_s > max(LONG_PAUSE_S, refused_s - self._resumed_s)

    def _tolerate(self, attempted: AttemptResult, now_s: float) -> bool:
        """Count a refusal without `Retry-After`; returns whether refusals are too rare to slow the destination."""
        is_isolated = now_s - self._last_refusal_s > ISOLATED_REFUSAL_S and not self._pauses
        self._last_refusal_s = now_s
        if self._tolerance >= 1:
            self._tolerance -= 1
            return True
        return is_isolated and not attempted.throttled

    def _growth_at(self, now_s: float) -> float:
        return START_SHARE + ((now_s - self._resumed_s) / self._growth_s) ** 3

    def _accept(self, began_s: float, now_s: float) -> None:
        self._pauses, self._gateway_timeouts, self._timeouts_since_s = 0, 0, inf
        self._raise_shared_limit(now_s - began_s)
        self._succeeded_s, self._duration_s = now_s, now_s - began_s
        self._tolerance = min(MAX_TOLERATED, self._tolerance + TOLERATED_SHARE)
        self._raise_limit()
        passed_s = now_s - self._since_s
        if passed_s > RATE_WINDOW_S:  # Earlier requests count as one second at their mean rate.
            self._accepted /= passed_s
            self._since_s = now_s - 1
        self._accepted += 1
        self._round_accepted += 1

    def _rate_at(self, now_s: float) -> float | None:
        """Return the limit in requests per second, or None."""
        if self._refused_s is not None and now_s >= self.paused_until_s:
            self._set_rate(self._refused_s, now_s)
        if self._rate is None:
            return None
        growth = self._growth_at(now_s)
        if growth > UNLIMITED_GROWTH or now_s - self._resumed_s > LONGEST_LIMIT_S:
            self._rate = None
            return None
        return self._rate * growth

    def _set_rate(self, refused_s: float, now_s: float) -> None:
        """Resume after a pause at the last accepted rate, or with a single probe request."""
        if self._accepted >= 1:
            measured = self._accepted / max(1.0, refused_s - self._since_s)
            rate = max(MIN_RATE_SHARE * (self._rate or 0.0), measured)
            if self._is_relapse(refused_s):
                rate *= RELAPSE_SHARE
            if measured < UNEXPLAINED_SHARE * self._best_rate and self.paused_until_s - refused_s > LONG_PAUSE_S:
                self._growth_s = QUICK_GROWTH_S
                self._best_rate /= 2  # The receiver may have lowered its limit instead.
            self._rate = max(rate, MIN_RATE * min(1.0, GROWTH_PAUSES * LONG_PAUSE_S / self._growth_s))
        else:
            self._limit = 1
        self._refused_s = None
        self._accepted = 0.0
        round_s = max(1.0, self.paused_until_s - self._round_began_s)
        self._best_rate = max(self._best_rate, self._round_accepted / round_s)
        self._round_accepted, self._round_began_s = 0, self.paused_until_s
        self._since_s = self._next_s = now_s
        self._resumed_s = min(now_s, self.paused_until_s + LONGEST_PAUSE_S)  # An idle worker gets here much later.
