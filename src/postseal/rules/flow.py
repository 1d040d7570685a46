"""Flow control: how many requests one worker sends to one destination, and when (protocol section 7, "Retries").

`Flow` decides on pauses and concurrency. It asks `Pacer` for the request rate after a receiver has refused requests,
and `SharedLimit` for the concurrency of all workers while requests time out.

Times are seconds of the caller's monotonic clock. Rates are requests per second.
"""

from http import HTTPStatus
from math import inf
from typing import NamedTuple

from postseal.rules.delivery import FIRST_PAUSE_S, MAX_RETRY_AFTER_S, UNREACHABLE, AttemptResult, Code

INITIAL_CONCURRENCY = 4  # a new worker does not know how many requests the receiver can take
SHORT_PAUSE_S = 1.9  # a first pause stays below this, even if late responses extend it
LONG_PAUSE_S = 5.0  # a pause above this counts as long: it loses more throughput than a rate that is too low
LONGEST_PAUSE_S = 30.0  # unless `Retry-After` asks for more, the receiver seems to block us, or an outage is long
OUTAGE_SHARE = 0.05  # a pause lasts at least this fraction of all pauses since the last success
LONGEST_OUTAGE_PAUSE_S = 300.0
BLOCKED_AFTER_429S = 8  # more 429s without `Retry-After` suggest a block that restarts with each request
LONGEST_BLOCKED_PAUSE_S = 120.0
FORGET_PAUSE_S = 600.0  # a pause after this long without pauses counts as a first pause
FORGET_LIMIT_S = 7200.0  # how long a 503 counts as a rate limit; it must outlast a delivery's longest backoff
QUEUED_SHARE = 0.5  # a success that took this fraction of the time limit may have waited in a rate limit's queue
TOLERATED_SHARE = 0.15  # refusals without `Retry-After` tolerated per success
MAX_TOLERATED = 4.0
ORDERED_TOLERATED = 2.0  # an ordered destination sends only three requests in quick succession
ISOLATED_REFUSAL_S = 2.0  # a refusal is isolated after this long without one; shorter than a delivery's first backoff
MIN_TAKEOVER_S = 2 * LONG_PAUSE_S  # outlasts a short pause, which the other workers do not record
MIN_DURATION_S = 0.001  # a request is assumed to take at least this long
BREAKER_OPEN = {first + step: step for first, steps in ((32, 7), (300, 15)) for step in range(steps)}
"""The numbers of consecutive failures at which the circuit breaker is open, each with the step of its growing pause.

The two series of pauses take 91 and 331 seconds. They outlast the rate limit windows of one and of five minutes.
"""
BREAKER_CYCLE = 1_000  # the number of failures returns to zero here, so that the breaker opens again


class Pause(NamedTuple):
    """A pause that the receiver requested. `is_first` means that there was no recent pause."""

    seconds: float
    is_first: bool


class Flow:
    """The pauses and the concurrency of one destination in one worker.

    1. Concurrency starts low. Each success raises it by one, as in TCP's slow start (RFC 5681, 3.1).
    2. A request that began before the latest pause starts no other pause. Its `Retry-After` can extend that pause.
    3. A long run of error responses opens the circuit breaker: growing pauses, each followed by one probe request.
       The cause may be a rate limit that counts refused requests. It may also be the payloads, so the pauses end.
    4. A refusal (429, 503, or another status with `Retry-After`) pauses the destination and lowers its rate.
       Rare refusals without `Retry-After` are ignored, because they may be random or concern a single delivery.
    5. Any other failure that reached the receiver raises the concurrency, as a success does.
    6. An unreachable receiver or a failure on our side causes growing pauses, each followed by one probe request.
       Such a failure is ignored if another request succeeded in the meantime.
    7. A worker sends alone once the receiver has slowed it to less than one request in flight on average.
       Requests of several workers would overlap by chance, and a receiver with a concurrency limit would refuse them.
       The others rejoin when that worker needs its full concurrency, or after 10 to 30 seconds without a success.
       A pause that follows a success extends this wait.

    Pauses that a receiver requests are also stored in the database, so all workers obey them. The cause of other pauses
    may be local to one machine. An operator ends a pause by raising `resumes`. That changes the destination's
    `version`, and the worker then replaces the flow.
    """

    def __init__(self, concurrency: int, now_s: float, version: int = 0) -> None:
        self.version = version
        self.paused_until_s = -inf
        self.limited_s = -inf  # the time of the latest success that showed a rate limit
        self.sends_alone = False  # stored with each success, so that the other workers yield
        self.shared = SharedLimit(concurrency)
        self._pacer = Pacer(now_s)
        self._concurrency = concurrency
        self._limit = min(INITIAL_CONCURRENCY, concurrency)
        self._pauses = self._failures = 0  # since the last success
        self._outage_s = 0.0  # the total length of those pauses
        self._untimed_429s = 0  # 429s without `Retry-After` since the last success
        self._paused_s = self._succeeded_s = self._refused_s = -inf  # the time of the latest of each
        self._tolerance = 0.0  # refusals without `Retry-After` that may still be ignored
        self._last_success_us: int = 0  # of all workers, on the database's clock
        self._is_accepting = False  # whether that time has changed since the latest pause for a refusal
        self._takeover_s = MIN_TAKEOVER_S  # how long a worker that sends alone may go without a success
        self._yields_until_s = -inf

    @property
    def is_probing(self) -> bool:
        """Whether the circuit breaker is open."""
        return self._failures in BREAKER_OPEN

    @property
    def _outage_pause_s(self) -> float:
        """The shortest pause in a long outage. It is not stored, because another worker may be succeeding."""
        return min(OUTAGE_SHARE * self._outage_s, LONGEST_OUTAGE_PAUSE_S)

    def is_rate_limit(
        self, attempted: AttemptResult, now_s: float, *, is_ordered: bool, stored_age_s: float = inf
    ) -> bool:
        """Return whether a failure is a 503 or a timeout from a receiver that has recently shown a rate limit.

        A success shows a limit if it follows a refusal's pause, or if it nearly timed out. `stored_age_s` is the time
        since any worker saw that. Without that success, the failure may be an outage, so the attempt limit applies.

        The limit is forgotten sooner where a bad delivery is costly: it hangs, or it blocks an ordered destination.
        """
        age_s = min(now_s - self.limited_s, stored_age_s)
        if attempted.status == HTTPStatus.SERVICE_UNAVAILABLE:
            return age_s <= (FORGET_PAUSE_S if is_ordered else FORGET_LIMIT_S)
        return attempted.code is Code.SEND_TIMEOUT and age_s <= FORGET_PAUSE_S

    def is_paused(self, now_s: float) -> bool:
        """Return whether a pause is active."""
        return now_s < self.paused_until_s

    def room(self, now_s: float, in_flight: int) -> int:
        """Return how many more deliveries may be claimed now."""
        if self.is_paused(now_s):
            return 0
        self._end_pause(now_s)
        if now_s < self._yields_until_s:
            return 0
        return self._pacer.cap(self.shared.cap(self._limit - in_flight, now_s), now_s)

    def begin(self, now_s: float) -> float:
        """Schedule one request and return the seconds to wait before sending it."""
        self._end_pause(now_s)
        return self._pacer.schedule(now_s)

    def record(
        self,
        attempted: AttemptResult,
        *,
        began_s: float,
        now_s: float,
        timeout_s: float = inf,
        is_ordered: bool = False,
    ) -> Pause | None:
        """Apply the rules to the result of a request. Returns the pause that the receiver requested, if any."""
        if attempted.delivered:
            self._on_success(began_s, now_s, timeout_s)
            self._tolerance = min(self._tolerance + TOLERATED_SHARE, ORDERED_TOLERATED if is_ordered else MAX_TOLERATED)
            return None
        saw_success = began_s < self._succeeded_s
        self.shared.on_failure(attempted, began_s, now_s, saw_success=saw_success)
        requested_s = min(attempted.retry_after_s or 0.0, MAX_RETRY_AFTER_S) if attempted.throttled else 0.0
        if began_s <= self._paused_s:
            self.paused_until_s = max(self.paused_until_s, now_s + requested_s)
            return Pause(requested_s, is_first=False) if requested_s else None
        is_unreachable = attempted.ours or attempted.code in UNREACHABLE
        is_error_response = not (attempted.throttled or is_unreachable or attempted.code is Code.SEND_TIMEOUT)
        if is_error_response or self.is_probing:  # Every failed probe counts, so that the breaker always closes.
            self._failures = (self._failures + 1) % BREAKER_CYCLE
        if is_error_response and self.is_probing:
            self._limit = 1
            self._paused_s, self.paused_until_s = now_s, now_s + _grow_pause(BREAKER_OPEN[self._failures])
        elif attempted.throttled or attempted.status == HTTPStatus.SERVICE_UNAVAILABLE:
            return self._on_refusal(attempted, requested_s, now_s)
        elif not is_unreachable:
            self._limit = min(self._concurrency, self._limit + 1)
        elif not saw_success:
            self._limit = 1
            self._pause(max(_grow_pause(self._pauses), self._outage_pause_s), now_s)
        return None

    def on_scanned(
        self, last_success_us: int, waiting_since_us: int, now_s: float, *, must_yield: bool = False
    ) -> None:
        """Record the stored times of any worker's latest success and of the oldest due delivery. 0 means unknown.

        `must_yield` says that the success belongs to another worker, which sends alone.
        """
        if last_success_us not in (0, self._last_success_us):  # The database's clock may have been set back.
            self._last_success_us, self._is_accepting = last_success_us, True
            self._yields_until_s = now_s + self._takeover_s if must_yield else -inf
            if must_yield:  # Without own successes, the pauses would keep growing and delay a takeover.
                self._pauses, self._untimed_429s, self._outage_s = 0, 0, 0.0
        if not self._pacer.is_refused:  # The pause itself causes a backlog.
            self._pacer.has_backlog = waiting_since_us <= self._last_success_us

    def on_paused(self, pause_s: float, now_s: float) -> None:
        """Treat a long pause that another worker stored as a refusal. Otherwise only that worker would slow down."""
        if pause_s > LONG_PAUSE_S and not self.is_paused(now_s):
            self.record(AttemptResult(Code.RATE_LIMITED, pause_s), began_s=now_s, now_s=now_s)

    def _on_success(self, began_s: float, now_s: float, timeout_s: float) -> None:
        if self._pacer.slowed_s > self._succeeded_s or now_s - began_s >= QUEUED_SHARE * timeout_s:
            self.limited_s = now_s
        self._pauses, self._failures, self._untimed_429s, self._succeeded_s = 0, 0, 0, now_s
        self._outage_s = 0.0
        self._limit = min(self._concurrency, self._limit + 1)
        self._pacer.on_success(now_s)
        self.shared.on_success(now_s - began_s)
        rate = self._pacer.estimate_rate(now_s)
        mean_in_flight = rate * max(now_s - began_s, MIN_DURATION_S)  # Little's law
        is_starved = self._pacer.poor_rounds > 1 and rate < MIN_RATE  # Slow requests overlap even at such a rate.
        self.sends_alone = is_starved or mean_in_flight < (self._concurrency if self.sends_alone else 1)

    def _on_refusal(self, attempted: AttemptResult, requested_s: float, now_s: float) -> Pause | None:
        if attempted.retry_after_s is None:
            is_isolated = now_s - self._refused_s > ISOLATED_REFUSAL_S and not self._pauses
            self._refused_s = now_s
            if self._tolerance >= 1:
                self._tolerance -= 1
                return None
            if is_isolated and not attempted.throttled:
                return None
        # A 503 without `Retry-After` may concern only some deliveries, so its pause does not grow.
        pause_s = max(requested_s, _grow_pause(self._pauses if attempted.throttled else 0))
        if attempted.throttled and attempted.retry_after_s is None:
            self._untimed_429s += 1
            if (excess := self._untimed_429s - BLOCKED_AFTER_429S) > 0:
                pause_s = min(LONGEST_BLOCKED_PAUSE_S, pause_s + excess * LONGEST_PAUSE_S)
        is_first = now_s - self._paused_s > FORGET_PAUSE_S
        self._pause(max(pause_s, self._outage_pause_s) if attempted.throttled else pause_s, now_s)
        self._pacer.slowed_s = now_s
        self._takeover_s = min(max(MIN_TAKEOVER_S, requested_s), LONGEST_PAUSE_S)
        if self._is_accepting:  # This worker's growing pause must not stop the workers that succeed.
            pause_s, self._is_accepting = max(requested_s, FIRST_PAUSE_S), False
            self._yields_until_s += pause_s
        return Pause(pause_s, is_first) if attempted.throttled else None

    def _pause(self, pause_s: float, now_s: float) -> None:
        self._pauses, self._paused_s, self.paused_until_s = self._pauses + 1, now_s, now_s + pause_s
        self._outage_s += pause_s

    def _end_pause(self, now_s: float) -> None:
        """After a refusal's pause, resume at a lower rate, or with a single probe request if nothing was accepted."""
        if self._pacer.is_refused and not self.is_paused(now_s):
            if not self._pacer.has_accepted:
                self._limit = 1
            self._pacer.resume(self.paused_until_s, now_s)


def _grow_pause(earlier_pauses: int) -> float:
    return min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** min(earlier_pauses, 10))


RATE_WINDOW_S = 10.0
MIN_RATE = 1.0  # `_set_rate` lowers this minimum after a long pause
MIN_RATE_SHARE = 0.7  # one refusal keeps at least this fraction of the rate
RELAPSE_SHARE = 0.5  # the fraction of the rate that remains after a relapse
UNEXPLAINED_SHARE = 0.7  # a refusal below this fraction of the best rate is probably not caused by our load
START_SHARE = 0.9  # the fraction of the accepted rate at which requests resume
GROWTH_S = 30.0  # the time in which the rate about doubles
QUICK_GROWTH_S = 1.0  # replaces GROWTH_S while no limit is confirmed
GROWTH_PAUSES = 12.0  # after a long pause, the rate doubles in this many times the pause
SLOWEST_GROWTH_S = 900.0
UNLIMITED_GROWTH = 50.0  # the rate limit is dropped after growing by this factor
LONGEST_LIMIT_S = 1200.0  # the rate limit is dropped after this time without a pause
POOR_ROUND_SUCCESSES = 2
CLAIM_AHEAD_S = 1.0  # how far ahead of their send time deliveries are claimed


class Pacer:
    """Spaces the requests to a receiver that has refused some.

    * Requests resume slightly below the last accepted rate. The rate then grows with the cube of the elapsed time.
    * The rate recovers within seconds at first, and slowly once a second refusal confirms a limit.
    * A long pause soon after another is a relapse. It halves the rate, because the measured rate was only a burst.
    * A long pause at a rate well below the best so far is probably random, so the rate recovers within seconds.
    * A long pause without a backlog confirms no limit, because the measured rate was only the demand.
    """

    def __init__(self, now_s: float) -> None:
        self.slowed_s = -inf  # the start of the latest pause for a refusal
        self.has_backlog = True  # whether the latest success left deliveries waiting
        self.poor_rounds = 0  # consecutive rounds with at most POOR_ROUND_SUCCESSES
        self._rate: float | None = None  # at `_resumed_s`; None means no limit
        self._resumed_s = -inf
        self._growth_s = QUICK_GROWTH_S
        self._next_s = -inf  # the earliest start of the next request
        self._accepted, self._since_s = 0.0, now_s  # the recent successes, and the start of their window
        self._round_accepted, self._round_began_s = 0, now_s  # A round ends when a refusal's pause ends.
        self._best_rate = 0.0  # the highest mean rate of a round; it includes the pause, so a burst cannot inflate it

    @property
    def is_refused(self) -> bool:
        """Whether `resume` is due after a refusal."""
        return self.slowed_s >= self._round_began_s

    @property
    def has_accepted(self) -> bool:
        """Whether the receiver has accepted a request since requests last resumed."""
        return self._accepted >= 1

    @property
    def _accepted_rate(self) -> float:
        """The rate of successes before the latest refusal."""
        return self._accepted / max(1.0, self.slowed_s - self._since_s)

    def estimate_rate(self, now_s: float) -> float:
        """Return the rate that the receiver seems to accept from this worker. It is infinite without a known limit."""
        return min(self._rate_at(now_s) or inf, self._accepted_rate if self.is_refused else inf)

    def cap(self, count: int, now_s: float) -> int:
        """Lower `count` to the number of requests that can start within CLAIM_AHEAD_S."""
        rate = self._rate_at(now_s)
        if rate is None:
            return count
        ahead_s = now_s + CLAIM_AHEAD_S - max(now_s, self._next_s)
        return min(count, 1 + int(ahead_s * rate)) if ahead_s > 0 else 0

    def schedule(self, now_s: float) -> float:
        """Reserve the next start time and return the seconds until then."""
        rate = self._rate_at(now_s)
        if rate is None:
            return 0.0
        at_s = max(now_s, self._next_s)
        self._next_s = at_s + 1 / rate
        return at_s - now_s

    def on_success(self, now_s: float) -> None:
        """Count an accepted request."""
        passed_s = now_s - self._since_s
        if passed_s > RATE_WINDOW_S:  # Start a new window, and carry the old one over as one second at its mean rate.
            self._accepted /= passed_s
            self._since_s = now_s - 1
        self._accepted += 1
        self._round_accepted += 1

    def resume(self, paused_until_s: float, now_s: float) -> None:
        """Set the rate for the time after a refusal's pause, and begin a new round."""
        if self.has_accepted:  # Otherwise the previous pause was too short, which says nothing about the rate.
            self._set_rate(paused_until_s - self.slowed_s)
        self.poor_rounds = self.poor_rounds + 1 if self._round_accepted <= POOR_ROUND_SUCCESSES else 0
        self._best_rate = max(self._best_rate, self._round_accepted / max(1.0, paused_until_s - self._round_began_s))
        self._accepted, self._round_accepted, self._round_began_s = 0.0, 0, paused_until_s
        self._since_s = self._next_s = now_s
        self.has_backlog = True
        self._resumed_s = min(now_s, paused_until_s + LONGEST_PAUSE_S)  # An idle worker may call this much later.

    def _set_rate(self, pause_s: float) -> None:
        measured = self._accepted_rate
        is_relapse = pause_s > max(LONG_PAUSE_S, self.slowed_s - self._resumed_s)
        is_random = pause_s > LONG_PAUSE_S and measured < UNEXPLAINED_SHARE * self._best_rate
        # A first refusal confirms no limit. Nor does one below the measured rate, because slowing down did not help.
        # A receiver that allows bursts looks the same, so assume this only if the pause is short and an error is cheap.
        is_in_doubt = self._rate is None or (self._growth_at(self.slowed_s) < 1 and pause_s < SHORT_PAUSE_S)
        is_light_traffic = pause_s > LONG_PAUSE_S and not self.has_backlog and self._growth_s == QUICK_GROWTH_S
        if is_random or is_light_traffic or (is_in_doubt and not is_relapse):
            self._growth_s = QUICK_GROWTH_S
        else:
            self._growth_s = min(max(GROWTH_S, GROWTH_PAUSES * pause_s), SLOWEST_GROWTH_S)
        if is_random:
            self._best_rate /= 2  # If the receiver has really lowered its limit, later refusals will confirm it.
        rate = max(MIN_RATE_SHARE * (self._rate or 0.0), measured) * (RELAPSE_SHARE if is_relapse else 1)
        self._rate = max(rate, MIN_RATE * min(1.0, GROWTH_PAUSES * LONG_PAUSE_S / self._growth_s))

    def _growth_at(self, now_s: float) -> float:
        return START_SHARE + ((now_s - self._resumed_s) / self._growth_s) ** 3

    def _rate_at(self, now_s: float) -> float | None:
        growth = self._growth_at(now_s)
        if growth > UNLIMITED_GROWTH or now_s - self._resumed_s > LONGEST_LIMIT_S:
            self._rate, self._growth_s = None, QUICK_GROWTH_S
        return None if self._rate is None else self._rate * growth


MIN_GATEWAY_TIMEOUT_S = 1.0  # a quicker failure does not count as a gateway's timeout
GATEWAY_TIMEOUTS = 8  # this many without a success show an overload; fewer may be a receiver's ordinary failures
DRAIN_LOAD = 0.5  # the fraction of a receiver's time that all workers may use while every request times out
DURATION_AGING = 20.0  # a request is assumed to take at least the time since the first timeout, divided by this
SHARED_STEP = 0.5  # a success raises the limit by this much
SLOW_SHARED_STEP = 0.1  # replaces SHARED_STEP while a second request would time out behind the first
QUEUED_FACTOR = 1.5  # a success that takes this much longer than the quickest has probably waited in a queue
QUEUED_SHARED_STEP = 0.02  # replaces SHARED_STEP for such a success
MAX_SHARED_WORKERS = 4  # the limit ends once it allows this many workers their full concurrency
RECOUNT_S = 1.0  # how long a count of all workers' leases is valid
REJOIN_S = 30.0  # after this wait, a worker sends one request if more than INITIAL_CONCURRENCY are in flight
TIMEOUT_GAP_S = 600.0  # an overload ends after this time without a timeout or a wait for room


class SharedLimit:
    """Limits the requests that all workers together have in flight to an overloaded receiver.

    A receiver may still work on requests that have timed out. If nothing succeeds, `limit` is therefore set low enough
    for the receiver's queue to drain. Successes raise the limit gradually, until it is lifted (None).
    """

    def __init__(self, concurrency: int) -> None:
        self.limit: float | None = None
        self._concurrency = concurrency
        self._room, self._counted_s = 0, -inf  # from the latest count of all workers' leases
        self._leased, self._claimed_s = 0, inf  # the count at this worker's latest claim, and its time
        self._gateway_timeouts = 0  # since the last success
        self._timeouts_since_s = inf  # the first of the current series of timeouts, which a success ends
        self._overloaded_s = -inf  # the time of the latest timeout or wait for room
        self._timeout_s = 0.0  # the duration of the latest timeout
        self._duration_s = inf  # of the latest success
        self._shortest_s = inf  # the shortest duration of a success under the limit

    @property
    def suspects_payloads(self) -> bool:
        """Whether the timeouts may come from payloads that hang the receiver, so other deliveries are worth trying."""
        return self._timeouts_since_s < inf and (self.limit or inf) < self._concurrency

    def cap(self, count: int, now_s: float) -> int:
        """Lower `count` to the room under the limit, if all workers' leases were counted recently."""
        return min(count, self._room) if self.limit and now_s - self._counted_s < RECOUNT_S else count

    def on_counted(self, leased: int, now_s: float) -> None:
        """Record the number of all workers' leases. Call this before each claim while `limit` is set."""
        is_overdue = leased > INITIAL_CONCURRENCY and now_s - self._claimed_s >= REJOIN_S
        self._room, self._counted_s = max(int(self.limit or 0) - leased, int(is_overdue)), now_s
        if self._room:
            self._leased, self._claimed_s = leased, now_s
        else:
            self._overloaded_s = now_s

    def on_failure(self, attempted: AttemptResult, began_s: float, now_s: float, *, saw_success: bool) -> None:
        """Set the limit after a timeout. `saw_success` says that another request succeeded meanwhile."""
        if attempted.ours:
            return
        is_timeout = attempted.code is Code.SEND_TIMEOUT
        if attempted.may_be_gateway_timeout and now_s - began_s >= MIN_GATEWAY_TIMEOUT_S:
            self._gateway_timeouts += 1
            is_timeout = self._gateway_timeouts >= GATEWAY_TIMEOUTS
        if is_timeout and not saw_success:
            is_continued = began_s - self._overloaded_s < TIMEOUT_GAP_S
            self._timeouts_since_s = min(self._timeouts_since_s, now_s) if is_continued else now_s
            self._claimed_s, self._overloaded_s, self._timeout_s = now_s, now_s, now_s - began_s
            # The receiver may have slowed down since the last success, so assume longer requests as timeouts continue.
            duration_s = max(self._duration_s, (now_s - self._timeouts_since_s) / DURATION_AGING)
            self.limit = max(1, self._estimate_limit(duration_s))
            if int(self.limit) == 1:  # Let another worker send next, because this worker's network may be broken.
                self._room, self._counted_s = 0, now_s

    def on_success(self, duration_s: float) -> None:
        """Raise the limit by a step. Ending it at once would overload the receiver again."""
        self._gateway_timeouts, self._timeouts_since_s, self._duration_s = 0, inf, duration_s
        if self.limit is None:
            return
        self._shortest_s = min(self._shortest_s, duration_s)
        if duration_s > QUEUED_FACTOR * self._shortest_s:
            self.limit += QUEUED_SHARED_STEP
        else:
            step = SLOW_SHARED_STEP if int(self.limit) == 1 and 2 * duration_s > self._timeout_s else SHARED_STEP
            self.limit = max(self.limit + step, self._leased + 1, self._estimate_limit(duration_s))
        if self.limit >= MAX_SHARED_WORKERS * self._concurrency:
            self.limit, self._shortest_s = None, inf

    def _estimate_limit(self, duration_s: float) -> float:
        """Return how many requests a single-threaded receiver can finish in DRAIN_LOAD of one timeout period."""
        return DRAIN_LOAD * self._timeout_s / max(duration_s, MIN_DURATION_S)
