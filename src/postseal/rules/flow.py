"""How fast one worker sends to one destination. The answers of its receiver decide.

* A refusal for being too fast (429, 503, 403 with `Retry-After`) pauses the destination. After the pause requests are
  spaced, a little below the rate that the receiver accepted before. One refusal does not prove a limit, so the rate
  rises within seconds. If the receiver refuses the higher rate too, the limit is confirmed and the rate rises slowly.
* Rare refusals without `Retry-After` pause nothing: they can be random, or concern one delivery.
* A receiver that cannot be reached, or a fault on our side, pauses the destination too, each time for longer. A single
  request then tests it.

The database keeps the pauses that a receiver asked for, so that all workers have them and operators can end them. The
other ones can have their cause on one machine, which must not pause the others: they are short and kept here alone.

Pure: the caller gives the time, in seconds of one monotonic clock.
"""

from http import HTTPStatus
from math import inf
from typing import NamedTuple

from postseal.rules.delivery import UNREACHABLE, Attempted

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 30.0
"""Without `Retry-After`. A receiver that comes back waits no longer than this for what is due."""
LONGEST_ASKED_S = 3600.0
"""What a `Retry-After` counts at most."""
KEPT_S = 2.0
"""After that the database has the pause, and claims show whether an operator has ended it."""
LEAST_RATE = 1.0
LEAST_SHARE = 0.7
"""One refusal lowers the rate to this share at most."""
TOLERATED_SHARE = 0.15
"""Refusals without `Retry-After` that are tolerated for each success."""
MAX_TOLERATED = 4.0
ALONE_S = 2.0
"""Shorter than the first backoff, so two refusals within this time belong to different deliveries."""
START_SHARE = 0.9
"""Of the accepted rate, with which requests begin again after a pause."""
GROWTH_S = 30.0
"""After so many seconds the rate has grown by the accepted rate. After a long pause it grows more slowly."""
QUICK_GROWTH_S = 1.0
"""The same while no limit is confirmed."""
GROWTH_PAUSES = 12.0
SLOWEST_GROWTH_S = 300.0
UNLIMITED_GROWTH = 50.0
"""A rate that has grown by this factor is no limit any more."""
MEASURED_S = 10.0
LONG_S = 600.0
"""After so long without a pause, the next one is news."""
AHEAD_S = 1.0
"""How far ahead deliveries are claimed that wait for their time."""


class Pause(NamedTuple):
    """The receiver gets no requests for so many seconds. `is_first`: there was no other pause for a long time."""

    seconds: float
    is_first: bool


class Flow:
    """The state of one destination, which has at most `concurrency` requests in flight."""

    __slots__ = (
        "_accepted",
        "_concurrency",
        "_growth_s",
        "_kept_until_s",
        "_last_refusal_s",
        "_limit",
        "_next_s",
        "_paused_s",
        "_pauses",
        "_rate",
        "_refused_s",
        "_resumed_s",
        "_since_s",
        "_succeeded_s",
        "_tolerance",
        "paused_until_s",
    )

    def __init__(self, concurrency: int, now_s: float) -> None:
        self.paused_until_s = self._kept_until_s = -inf
        self._concurrency = self._limit = concurrency
        self._pauses = 0
        """How many pauses began since the last success."""
        self._paused_s = self._succeeded_s = -inf
        """When the latest pause began, and when the latest request succeeded."""
        self._accepted = 0.0
        """How many requests succeeded since `_since_s`."""
        self._since_s = now_s
        self._refused_s: float | None = None
        """When the receiver refused, until the pause is over and the new rate is known."""
        self._rate: float | None = None
        self._resumed_s = now_s
        self._growth_s = QUICK_GROWTH_S
        self._tolerance = 0.0
        """How many refusals without `Retry-After` pause nothing. Successes raise it."""
        self._last_refusal_s = -inf
        self._next_s = -inf
        """When the next request may begin."""

    def room(self, now_s: float, in_flight: int) -> int:
        """How many deliveries may be claimed now, beside those in flight."""
        if self.is_paused(now_s):
            return 0
        if now_s < self.paused_until_s:
            return 1 - in_flight  # A claim finds something only if an operator ended the pause.
        rate = self._rate_at(now_s)
        left = self._limit - in_flight
        if rate is None:
            return left
        ahead_s = now_s + AHEAD_S - max(now_s, self._next_s)
        return min(left, 1 + int(ahead_s * rate)) if ahead_s > 0 else 0

    def is_paused(self, now_s: float) -> bool:
        """Whether there is a pause that the database does not have, or not yet."""
        return now_s < self._kept_until_s

    def begin(self, now_s: float) -> float:
        """Plan one request; returns how many seconds it has to wait for its time."""
        rate = self._rate_at(now_s)
        if rate is None:
            return 0.0
        at_s = max(now_s, self._next_s)
        self._next_s = at_s + 1 / rate
        return at_s - now_s

    def record(self, attempted: Attempted, *, began_s: float, now_s: float) -> Pause | None:
        """Take the outcome of a request into account; returns the pause for which the receiver asks."""
        if attempted.delivered:
            self._accept(began_s, now_s)
            return None
        unreachable = attempted.ours or attempted.code in UNREACHABLE
        is_refusal = attempted.throttled or attempted.status == HTTPStatus.SERVICE_UNAVAILABLE
        if is_refusal:
            is_ignored = attempted.retry_after_s is None and self._tolerate(attempted, now_s)
        else:
            is_ignored = not unreachable or began_s < self._succeeded_s
        if is_ignored:
            return None
        asked_s = min(attempted.retry_after_s or 0.0, LONGEST_ASKED_S)
        if began_s < self._paused_s:  # The request is older than the pause and says nothing about the speed after it.
            self.paused_until_s = max(self.paused_until_s, now_s + asked_s)
            self._kept_until_s = max(self._kept_until_s, now_s + min(asked_s, KEPT_S))
            return Pause(asked_s, is_first=False) if attempted.throttled else None
        pause_s = max(asked_s, min(LONGEST_PAUSE_S, FIRST_PAUSE_S * 2 ** min(self._pauses, 10)))
        if is_refusal and not attempted.throttled:
            pause_s = FIRST_PAUSE_S  # A bare 503 may concern some deliveries only, and the others must not wait long.
        is_first = now_s - self._paused_s > LONG_S
        self._pauses += 1
        self._paused_s = now_s
        self.paused_until_s = now_s + pause_s
        self._kept_until_s = now_s + (min(pause_s, KEPT_S) if attempted.throttled else pause_s)
        if not is_refusal:
            self._limit = 1
            return None
        self._refused_s = now_s
        if self._accepted:  # Otherwise the previous pause was too short, which says nothing about the rate.
            self._set_growth(pause_s, now_s)
        return Pause(pause_s, is_first) if attempted.throttled else None

    def _set_growth(self, pause_s: float, now_s: float) -> None:
        """Decide whether a refusal confirms a limit. It does not if it is the first, or slowing down does not help."""
        # A receiver that allows bursts also refuses below the measured rate. Only short pauses are worth that risk.
        is_in_doubt = self._growth_at(now_s) < 1 and pause_s <= FIRST_PAUSE_S
        if self._rate is None or is_in_doubt:
            self._growth_s = QUICK_GROWTH_S
        else:
            self._growth_s = min(max(GROWTH_S, GROWTH_PAUSES * pause_s), SLOWEST_GROWTH_S)

    def _tolerate(self, attempted: Attempted, now_s: float) -> bool:
        """Count a refusal without `Retry-After`; returns whether refusals are too rare to slow the destination."""
        is_alone = now_s - self._last_refusal_s > ALONE_S and not self._pauses
        self._last_refusal_s = now_s
        if self._tolerance >= 1:
            self._tolerance -= 1
            return True
        return is_alone and not attempted.throttled

    def _growth_at(self, now_s: float) -> float:
        return START_SHARE + ((now_s - self._resumed_s) / self._growth_s) ** 3

    def _accept(self, began_s: float, now_s: float) -> None:
        if began_s > self._paused_s:  # Also if an operator ended the pause.
            self.paused_until_s = min(self.paused_until_s, now_s)
        self._pauses = 0
        self._succeeded_s = now_s
        self._tolerance = min(MAX_TOLERATED, self._tolerance + TOLERATED_SHARE)
        self._limit = min(self._concurrency, 2 * self._limit)
        passed_s = now_s - self._since_s
        if passed_s > MEASURED_S:  # Earlier requests count as one second at their mean rate.
            self._accepted /= passed_s
            self._since_s = now_s - 1
        self._accepted += 1

    def _rate_at(self, now_s: float) -> float | None:
        """Requests a second; None without a limit."""
        if self._refused_s is not None and now_s >= self.paused_until_s:
            self._set_rate(self._refused_s, now_s)
        if self._rate is None:
            return None
        growth = self._growth_at(now_s)
        if growth > UNLIMITED_GROWTH:
            self._rate = None
            return None
        return self._rate * growth

    def _set_rate(self, refused_s: float, now_s: float) -> None:
        """The pause is over: go on as fast as the receiver accepted requests before, or test it with one."""
        if self._accepted >= 1:
            measured = self._accepted / max(1.0, refused_s - self._since_s)
            self._rate = max(LEAST_RATE, LEAST_SHARE * (self._rate or 0.0), measured)
        else:
            self._limit = 1
        self._refused_s = None
        self._accepted = 0.0
        self._since_s = self._resumed_s = self._next_s = now_s
