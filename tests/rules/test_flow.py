"""Per-destination flow control (rules.delivery)."""

from collections.abc import Container
from random import Random

import pytest

from postseal.rules.delivery import AttemptResult, Code
from postseal.rules.flow import LONGEST_PAUSE_S, Flow, Pause

THROTTLED = AttemptResult(Code.RATE_LIMITED, 5.0)
REFUSED = AttemptResult(Code.CONNECT_FAILED)


def make_warm_flow() -> Flow:
    """A flow that has reached its full concurrency."""
    flow = Flow(16, -1.0)
    for _ in range(12):
        flow.record(AttemptResult(), began_s=-0.1, now_s=0.0)
    return flow


class Receiver:
    """Takes `rate` requests in each second, and refuses the others."""

    def __init__(self, rate: int, refusal: AttemptResult = THROTTLED) -> None:
        self.rate = rate
        self.refusal = refusal
        self.taken = self.refused = 0
        self._second = -1
        self._in_second = 0

    def answer(self, now_s: float) -> AttemptResult:
        """The answer to a request that arrives now."""
        if int(now_s) != self._second:
            self._second, self._in_second = int(now_s), 0
        self._in_second += 1
        if self._in_second > self.rate:
            self.refused += 1
            return self.refusal
        self.taken += 1
        return AttemptResult()


def send(flow: Flow, receiver: Receiver, number: int, *, latency_s: float = 0.01, until_s: float = 100_000.0) -> float:
    """Send a backlog like a worker until `number` deliveries succeed, and return the elapsed time."""
    now_s = 0.0
    in_flight: list[tuple[float, float]] = []
    while receiver.taken < number and now_s < until_s:
        for began_s, ends_s in [each for each in in_flight if each[1] <= now_s]:
            in_flight.remove((began_s, ends_s))
            if began_s >= flow.paused_until_s or now_s >= flow.paused_until_s:
                flow.record(receiver.answer(now_s), began_s=began_s, now_s=now_s)
        room = flow.room(now_s, len(in_flight)) if now_s >= flow.paused_until_s else 0  # as stored in the database
        for _ in range(max(0, room)):
            began_s = now_s + flow.begin(now_s)
            in_flight.append((began_s, began_s + latency_s))
        now_s += 0.01
    return now_s


@pytest.mark.parametrize("rate", [2, 5, 50])
def test_a_receiver_with_a_rate_limit_gets_nearly_its_rate(rate: int):
    """Few requests exceed the limit, regardless of the backlog size."""
    flow, receiver = Flow(16, 0.0), Receiver(rate)
    took_s = send(flow, receiver, rate * 300)
    assert took_s < 300 * 1.5
    assert receiver.refused < receiver.taken * 0.1


class LeakyBucket(Receiver):
    """Takes `rate` requests per second and a burst of `burst`, as `limit_req` of nginx does."""

    def __init__(self, rate: int, burst: int, refusal: AttemptResult) -> None:
        super().__init__(rate, refusal)
        self._burst, self._empty_s = burst, 0.0

    def answer(self, now_s: float) -> AttemptResult:
        """The answer to a request that arrives now."""
        if (self._empty_s - now_s) * self.rate > self._burst:
            self.refused += 1
            return self.refusal
        self._empty_s = max(self._empty_s, now_s) + 1 / self.rate
        self.taken += 1
        return AttemptResult()


@pytest.mark.parametrize(("workers", "rate"), [(1, 5), (3, 5), (3, 2), (8, 5)])
def test_workers_stay_below_a_limit_that_allows_bursts_and_asks_for_long_pauses(workers: int, rate: int):
    """The workers took the accepted burst for the rate, and exceeded the limit again after each pause."""
    receiver = LeakyBucket(rate, 10, AttemptResult(Code.RATE_LIMITED, 60.0))
    planned = {Flow(16, 0.0): list[float]() for _ in range(workers)}
    paused_until_s, chance = 0.0, Random(1)  # as stored in the database
    for step in range(18_000):
        now_s = step / 10
        for flow, times in chance.sample([*planned.items()], workers):
            if now_s < paused_until_s:
                flow.on_paused(paused_until_s - now_s, now_s)
                times.clear()
            elif not times and flow.room(now_s, 0):
                times.append(now_s + flow.begin(now_s))
            if times and times[0] <= now_s:
                times.clear()
                if pause := flow.record(receiver.answer(now_s), began_s=now_s, now_s=now_s):
                    paused_until_s = now_s + pause.seconds
    assert receiver.taken > 0.55 * rate * 1800


@pytest.mark.parametrize("workers", [2, 4])
def test_workers_do_not_collide_after_every_pause_at_a_receiver_that_takes_one_request(workers: int):
    """All workers resumed together, so the receiver got one delivery for each pause."""
    planned = {Flow(16, 0.0): list[float]() for _ in range(workers)}
    taken, success_us, sole_worker, paused_until_s, chance = 0, 0, None, 0.0, Random(1)
    for step in range(1, 4800):  # A request takes one step.
        now_s, senders = step / 4, list[Flow]()
        for flow, times in chance.sample([*planned.items()], workers):
            if now_s < paused_until_s:
                flow.on_paused(paused_until_s - now_s, now_s)
                times.clear()
                continue
            flow.on_scanned(success_us, 0, now_s, must_yield=sole_worker not in (None, flow))
            if not times and flow.room(now_s, 0):
                times.append(now_s + flow.begin(now_s))
            if times and times[0] <= now_s:
                times.clear()
                senders.append(flow)
        for flow in senders:
            result = AttemptResult() if flow is senders[0] else AttemptResult(Code.RATE_LIMITED, 30.0)
            if pause := flow.record(result, began_s=now_s, now_s=now_s):
                paused_until_s = now_s + pause.seconds
            else:
                taken, success_us, sole_worker = taken + 1, step, flow if flow.sends_alone else None
    assert taken > 2000


@pytest.mark.parametrize(
    ("pauses_at_s", "takeover_s"),
    [((), 1010), ((1001,), 1030), ((1001, 1022), 1042), (range(0, 1000, 25), 1020)],
    ids=["silent", "paused", "blocked", "often paused"],
)
def test_a_worker_takes_over_when_the_sole_worker_stops_succeeding(pauses_at_s: Container[int], takeover_s: int):
    flow = Flow(16, 0.0)
    for now_s in range(takeover_s + 1):
        flow.on_scanned(1 + min(now_s, 1000), 0, now_s, must_yield=True)
        if now_s in pauses_at_s:
            flow.on_paused(20.0, now_s)
        assert bool(flow.room(now_s, 0)) == (now_s == takeover_s)


@pytest.mark.parametrize(
    ("durations_s", "sends_alone"), [([0.1], True), ([3.0], False), ([0.1, 3.0], True), ([0.1, 9.0], False)]
)
def test_a_slowed_worker_sends_alone_until_it_needs_its_full_concurrency(
    durations_s: list[float], *, sends_alone: bool
):
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(), began_s=0.0, now_s=0.0)
    assert not flow.sends_alone
    flow.record(THROTTLED, began_s=0.0, now_s=0.0)
    for duration_s in durations_s:
        flow.record(AttemptResult(), began_s=0.0, now_s=duration_s)
    assert flow.sends_alone == sends_alone


def test_a_worker_sends_alone_to_a_slow_receiver_that_takes_one_request_per_pause():
    flow, sends_alone = Flow(16, 0.0), list[bool]()
    for now_s in (0, 30, 60):
        flow.begin(now_s)
        flow.on_paused(30.0, now_s)
        flow.record(AttemptResult(), began_s=now_s, now_s=now_s + 4)
        sends_alone.append(flow.sends_alone)
    assert sends_alone == [False, False, True]


def test_a_waiting_worker_learns_from_the_sole_workers_successes():
    """Regression: its rare refusals added up to a block."""
    flow = Flow(16, 0.0)
    for now_s in range(100, 2000, 100):
        flow.on_scanned(now_s, 0, now_s, must_yield=True)
        flow.record(AttemptResult(Code.RATE_LIMITED), began_s=now_s + 20, now_s=now_s + 20)
        assert not flow.is_paused(now_s + 22)


def test_rare_random_pauses_do_not_keep_lowering_the_rate():
    """Each pause counted as a rate limit, although the receiver had long accepted a higher rate."""
    flow, chance, taken, next_s = Flow(16, 0.0), Random(1), 0, 0.0
    for step in range(120_000):
        now_s = step / 50
        if now_s >= next_s and flow.room(now_s, 0):
            next_s = now_s + flow.begin(now_s)
            result = AttemptResult(Code.RATE_LIMITED, 30.0) if chance.random() < 0.001 else AttemptResult()
            flow.record(result, began_s=now_s, now_s=now_s)
            taken += result.delivered
    assert taken > 8 * 2400


@pytest.mark.parametrize(("waiting_since_us", "is_paced"), [(0, True), (1, True), (3, False)])
def test_two_long_pauses_confirm_a_limit_only_with_a_backlog(waiting_since_us: int, is_paced: bool):
    """Light traffic was measured as the receiver's limit, and a later burst took a quarter of an hour."""
    flow = Flow(16, 0.0)
    for now_s in (0.0, 35.0):
        flow.room(now_s, 0)
        flow.record(AttemptResult(), began_s=now_s, now_s=now_s)
        flow.on_scanned(2, waiting_since_us, now_s)
        flow.on_scanned(0, waiting_since_us, now_s)  # as after a claim
        flow.record(AttemptResult(Code.RATE_LIMITED, 30.0), began_s=now_s, now_s=now_s)
        flow.on_scanned(2, 0, now_s)  # The refused delivery is due again.
    flow.room(65.0, 0)
    assert (flow.room(70.0, 0) == 1) == is_paced


def test_a_low_rate_ends_after_twenty_minutes_without_a_pause():
    flow = Flow(16, 0.0)
    for now_s in (0.0, 61.0):
        flow.room(now_s, 0)
        flow.record(AttemptResult(), began_s=now_s, now_s=now_s)
        flow.record(AttemptResult(Code.RATE_LIMITED, 60.0), began_s=now_s, now_s=now_s)
    assert [flow.room(now_s, 0) for now_s in (121.0, 1322.0)] == [1, 6]


def test_a_low_rate_also_ends_while_the_worker_is_idle():
    """The twenty minutes began with the worker's next claim, even if that came a day later."""
    flow = Flow(16, 0.0)
    for now_s in (0.0, 61.0):
        flow.room(now_s, 0)
        flow.record(AttemptResult(), began_s=now_s, now_s=now_s)
        flow.on_paused(60.0, now_s)
    assert flow.room(86_400.0, 0) == 6


def test_the_rate_does_not_grow_while_a_backoff_delays_the_first_claim():
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(), began_s=0.0, now_s=0.0)
    flow.record(AttemptResult(Code.RATE_LIMITED, 1.0), began_s=0.0, now_s=0.0)
    assert flow.room(6.0, 0) == 1


def test_a_pause_lasts_as_long_as_the_receiver_asked():
    """At most an hour. Older requests that fail only make it longer."""
    flow = Flow(16, 0.0)
    assert flow.record(AttemptResult(Code.STATUS_5XX, 120.0), began_s=0.0, now_s=1.0) == Pause(120.0, is_first=True)
    assert flow.record(THROTTLED, began_s=0.5, now_s=2.0) == Pause(5.0, is_first=False)
    assert (flow.room(2.9, 0), flow.paused_until_s, flow.room(121.0, 0)) == (0, 121.0, 1)
    assert flow.record(AttemptResult(Code.RATE_LIMITED, 1e6), began_s=121.0, now_s=121.0) == Pause(
        3600.0, is_first=False
    )


def test_a_requested_pause_holds_without_the_database():
    """An outage can keep the pause from being stored. Requests that started before the pause are ignored."""
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(Code.RATE_LIMITED, 3600.0), began_s=0.0, now_s=1.0)
    flow.record(AttemptResult(), began_s=0.5, now_s=2.0)
    assert flow.room(3600.0, 0) == 0
    assert flow.room(3601.0, 0) > 0


def test_an_unreachable_receiver_is_probed_with_single_requests():
    """The interval grows up to LONGEST_PAUSE_S. A response restores full concurrency."""
    flow, now_s = Flow(16, 0.0), 0.0
    pauses: list[float] = []
    for _ in range(8):
        flow.record(REFUSED, began_s=now_s, now_s=now_s)
        pauses.append(flow.paused_until_s - now_s)
        now_s = flow.paused_until_s
        assert flow.room(now_s, 0) == 1
    assert pauses == [1, 2, 4, 8, 16, LONGEST_PAUSE_S, LONGEST_PAUSE_S, LONGEST_PAUSE_S]
    for room in (*range(2, 17), 16):
        flow.record(AttemptResult(), began_s=now_s, now_s=now_s)
        assert flow.room(now_s, 0) == room


@pytest.mark.parametrize("result", [AttemptResult(Code.DNS_FAILED, ours=True), AttemptResult(Code.RATE_LIMITED, 1.0)])
def test_probes_become_rare_in_a_long_outage(result: AttemptResult):
    """Thousands of failing destinations each cost a refunded attempt every 30 seconds, for three days."""
    flow, now_s, pauses = Flow(16, 0.0), 0.0, list[float]()
    while now_s < 86_400:
        stored = flow.record(result, began_s=now_s, now_s=now_s)
        assert stored is None or stored.seconds <= LONGEST_PAUSE_S  # Another worker may be succeeding.
        pauses.append(round(flow.paused_until_s - now_s))
        now_s = flow.paused_until_s
    assert (pauses, pauses[10], pauses[-1]) == (sorted(pauses), LONGEST_PAUSE_S, 300)
    flow.record(AttemptResult(), began_s=now_s, now_s=now_s)
    flow.record(result, began_s=now_s, now_s=now_s)
    assert not flow.is_paused(now_s + 2)


def test_many_short_pauses_are_not_a_long_outage():
    """Regression: one refused connection after two minutes of 503s paused the destination for five minutes."""
    flow = Flow(16, 0.0)
    for now_s in range(120):
        flow.record(AttemptResult(Code.STATUS_5XX, status=503), began_s=now_s, now_s=now_s)
    flow.record(AttemptResult(Code.CONNECT_FAILED), began_s=120, now_s=120)
    assert flow.paused_until_s == 120 + LONGEST_PAUSE_S


def test_an_isolated_timeout_causes_no_pause():
    flow = make_warm_flow()
    flow.record(AttemptResult(), began_s=0.0, now_s=10.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=0.0, now_s=15.0)
    assert flow.room(15.0, 0) == 16


def test_deliveries_that_hang_a_quick_receiver_slow_nothing():
    """Each probe sent another hanging delivery, so the other deliveries waited for many minutes."""
    flow = make_warm_flow()
    flow.record(AttemptResult(), began_s=0.0, now_s=0.1)
    for now_s in range(16, 100, 15):
        flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=now_s - 15, now_s=now_s)
        assert flow.room(now_s, 0) == 16


def test_concurrency_starts_low_and_grows_with_each_finished_request():
    flow, rooms = Flow(6, 0.0), list[int]()
    for _ in range(4):
        rooms.append(flow.room(1.0, 0))
        flow.record(AttemptResult(), began_s=0.0, now_s=1.0)
    assert rooms == [4, 5, 6, 6]


@pytest.mark.parametrize("code", [Code.SEND_TIMEOUT, Code.STATUS_5XX])
def test_a_failed_probe_that_reaches_the_receiver_raises_the_concurrency(code: Code):
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(), began_s=0.0, now_s=0.1)
    flow.record(REFUSED, began_s=1.0, now_s=1.0)
    flow.record(AttemptResult(code), began_s=0.0, now_s=15.0)
    assert flow.room(15.0, 0) == 1
    flow.record(AttemptResult(code), began_s=15.0, now_s=30.0)
    assert flow.room(30.0, 0) == 2


def test_other_failures_pause_nothing():
    """These failures may be specific to one delivery."""
    flow = make_warm_flow()
    for code in (Code.STATUS_4XX, Code.STATUS_5XX, Code.GONE):
        flow.record(AttemptResult(code), began_s=0.0, now_s=1.0)
    assert flow.room(1.0, 0) == 16


class FlakyReceiver(Receiver):
    """Has no limit, but refuses the requests with the given numbers."""

    def __init__(self, numbers: Container[int], refusal: AttemptResult) -> None:
        super().__init__(10**9, refusal)
        self._numbers = numbers

    def answer(self, now_s: float) -> AttemptResult:
        """The answer to a request that arrives now."""
        if self.taken + self.refused in self._numbers:
            self.refused += 1
            return self.refusal
        return super().answer(now_s)


@pytest.mark.parametrize("pause_s", [1.0, 30.0])
def test_one_refusal_slows_a_destination_for_seconds_only(pause_s: float):
    """A quiet destination stayed at one request a second for minutes."""
    receiver = FlakyReceiver({1}, AttemptResult(Code.RATE_LIMITED, pause_s))
    assert send(Flow(16, 0.0), receiver, 600) < pause_s + 6


@pytest.mark.parametrize(("pause_s", "least_rate"), [(None, 50), (1.0, 4)])
def test_random_refusals_are_not_a_limit(pause_s: float | None, least_rate: int):
    """Each refusal lowered the rate further."""
    receiver = FlakyReceiver(set(Random(1).sample(range(3000), 150)), AttemptResult(Code.RATE_LIMITED, pause_s))
    assert 2800 / send(Flow(16, 0.0), receiver, 2800) > least_rate


def test_a_limit_that_answers_503_slows_the_destination():
    """As `limit_req` of nginx does."""
    receiver = Receiver(10, AttemptResult(Code.STATUS_5XX, status=503))
    assert send(Flow(16, 0.0), receiver, 600) < 90
    assert receiver.refused < 100


@pytest.mark.parametrize(("later_s", "is_rate_limit"), [(3_700.0, True), (7_300.0, False)])
def test_a_limit_that_answers_503_is_remembered_beyond_the_longest_backoff(later_s: float, is_rate_limit: bool):
    """At one request a minute, the retries came after the limit was forgotten, and cost attempts."""
    flow, refusal = Flow(16, 0.0), AttemptResult(Code.STATUS_5XX, status=503)
    for now_s, result in ((0.0, refusal), (1.0, refusal), (3.0, AttemptResult()), (later_s, refusal)):
        flow.record(result, began_s=now_s, now_s=now_s)
    assert flow.is_rate_limit(refusal, later_s, is_ordered=False) == is_rate_limit


@pytest.mark.parametrize(("later_s", "is_rate_limit"), [(300.0, True), (1_800.0, False)])
def test_an_ordered_destination_soon_forgets_a_limit_that_answers_503(later_s: float, is_rate_limit: bool):
    """After a receiver's brief restart, a bad delivery with three attempts blocked the others for four hours."""
    flow, refusal = Flow(16, 0.0), AttemptResult(Code.STATUS_5XX, status=503)
    for now_s, result in ((0.0, refusal), (1.0, refusal), (3.0, AttemptResult()), (later_s, refusal)):
        flow.record(result, began_s=now_s, now_s=now_s)
    assert flow.is_rate_limit(refusal, later_s, is_ordered=True) == is_rate_limit


def test_an_ordered_destination_recognises_a_quota_after_many_successes():
    """The tolerance for rare refusals absorbed all quick retries, so each later 503 cost an attempt."""
    flow, refusal = Flow(16, 0.0), AttemptResult(Code.STATUS_5XX, status=503)
    results = [(0.0, AttemptResult())] * 60 + [(now_s, refusal) for now_s in (1.0, 1.5, 2.5, 4.6, 9.0)]
    for now_s, result in [*results, (45.0, AttemptResult())]:
        flow.record(result, began_s=now_s, now_s=now_s, is_ordered=True)
    assert flow.is_rate_limit(refusal, 46.0, is_ordered=True)


def test_one_delivery_that_always_gets_503_slows_nothing():
    """Even if no other request succeeds between its attempts."""
    flow = make_warm_flow()
    for now_s in (0.0, 4.0, 12.0, 28.0):
        flow.record(AttemptResult(Code.STATUS_5XX, status=503), began_s=now_s, now_s=now_s)
        assert flow.room(now_s, 0) == 16


def test_many_deliveries_that_always_get_503_cause_no_long_pause():
    """Healthy deliveries waited up to 30 s behind them."""
    flow = Flow(16, 0.0)
    for now_s in range(0, 40, 2):
        flow.record(AttemptResult(Code.STATUS_5XX, status=503), began_s=now_s, now_s=now_s)
        assert flow.room(now_s + 1, 0) > 0


class SlidingWindow(Receiver):
    """Takes 20 requests per window and also counts refused requests, as the rate rules of firewalls do."""

    def __init__(self, window_s: float, refusal: AttemptResult) -> None:
        super().__init__(20, refusal)
        self._window_s, self._times_s = window_s, list[float]()

    def answer(self, now_s: float) -> AttemptResult:
        """The answer to a request that arrives now."""
        self._times_s.append(now_s)
        if len(self._times_s) > self.rate and self._times_s[-self.rate - 1] > now_s - self._window_s:
            self.refused += 1
            return self.refusal
        self.taken += 1
        return AttemptResult()


@pytest.mark.parametrize(("window_s", "within_s"), [(60, 120), (300, 800)])
@pytest.mark.parametrize(("code", "status"), [(Code.STATUS_4XX, 403), (Code.STATUS_5XX, 503)])
def test_a_limit_that_counts_refused_requests_does_not_lock_the_destination_out(
    code: Code, status: int, window_s: float, within_s: float
):
    receiver = SlidingWindow(window_s, AttemptResult(code, status=status))
    assert send(Flow(16, 0.0), receiver, 21, until_s=within_s) < within_s
    assert receiver.refused < 400


def test_pauses_outgrow_a_block_that_restarts_with_each_request():
    """Pauses of at most 30 seconds never ended a block of 45 seconds. A short outage does not lengthen them."""
    flow, now_s, pauses = make_warm_flow(), 1.0, list[float]()
    limited = AttemptResult(Code.RATE_LIMITED)
    for result in [REFUSED] * 10 + [limited] * 12 + [AttemptResult(), limited, limited]:
        flow.record(result, began_s=now_s, now_s=now_s)
        pauses.append(max(0.0, flow.paused_until_s - now_s))
        now_s += pauses[-1] + 1
    assert pauses[10:] == [0] + [30] * 8 + [60, 90, 120, 0, 1, 2]


@pytest.mark.parametrize(("poison", "within_s"), [(30, 1), (250, 100), (1_000, 450)])
def test_deliveries_that_always_fail_delay_the_others_for_a_limited_time(poison: int, within_s: float):
    """With one probe every 30 seconds, 1,000 such deliveries would take eight hours."""
    receiver = FlakyReceiver(range(poison), AttemptResult(Code.STATUS_5XX, status=500))
    assert send(Flow(16, 0.0), receiver, 100, until_s=within_s) < within_s


def test_one_success_closes_the_circuit_breaker():
    flow, now_s = make_warm_flow(), 1.0
    for _ in range(34):
        now_s = max(now_s, flow.paused_until_s)
        flow.record(AttemptResult(Code.STATUS_5XX, status=502), began_s=now_s, now_s=now_s)
    assert (flow.is_probing, flow.paused_until_s, flow.room(8.0, 0)) == (True, 8.0, 1)
    flow.record(AttemptResult(), began_s=8.0, now_s=8.0)
    flow.record(AttemptResult(Code.STATUS_5XX, status=502), began_s=8.0, now_s=8.0)
    assert (flow.is_probing, flow.room(8.0, 0)) == (False, 3)


@pytest.mark.parametrize("later", [AttemptResult(Code.SEND_TIMEOUT), REFUSED, THROTTLED])
def test_the_circuit_breaker_also_closes_if_its_probes_fail_in_another_way(later: AttemptResult):
    """The breaker stayed open, so the worker sent only the newest deliveries and no retries."""
    flow, now_s = make_warm_flow(), 1.0
    for failure in [AttemptResult(Code.STATUS_5XX, status=502)] * 32 + [later] * 7:
        now_s = max(now_s, flow.paused_until_s)
        flow.record(failure, began_s=now_s, now_s=now_s)
    assert not flow.is_probing


def send_to_shared_receiver(flow: Flow, work_s: float) -> tuple[int, int]:
    """Send for 20 minutes to a receiver that divides its time between all requests. Count successes and timeouts."""
    step_s, timeout_s, delivered, timeouts = 0.05, 15.0, 0, 0
    in_flight: list[tuple[float, float]] = []  # the start and the remaining work of each request
    for step in range(int(1200 / step_s)):
        now_s = step * step_s
        in_flight = [(began_s, left_s - step_s / len(in_flight)) for began_s, left_s in in_flight]
        for began_s, left_s in [each for each in in_flight if each[1] <= 0 or now_s - each[0] >= timeout_s]:
            in_flight.remove((began_s, left_s))
            flow.record(AttemptResult(None if left_s <= 0 else Code.SEND_TIMEOUT), began_s=began_s, now_s=now_s)
            delivered, timeouts = delivered + (left_s <= 0), timeouts + (left_s > 0)
        if flow.shared.limit:
            flow.shared.on_counted(len(in_flight), now_s)
        in_flight += [(now_s, work_s)] * flow.room(now_s, len(in_flight))
    return delivered, timeouts


@pytest.mark.parametrize("work_s", [1.1, 2.0, 4.0])
@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_backlog_does_not_keep_a_slow_receiver_overloaded(work_s: float, has_succeeded: bool):
    """On a slow link, 16 concurrent requests all timed out. A new worker delivered nothing, and others relapsed."""
    flow = Flow(16, -work_s)
    if has_succeeded:
        flow.record(AttemptResult(), began_s=-work_s, now_s=0.0)
    delivered, timeouts = send_to_shared_receiver(flow, work_s)
    assert delivered * work_s > 0.6 * 1200
    assert timeouts < delivered


@pytest.mark.parametrize(("duration_s", "suspects_payloads"), [(None, True), (2.0, True), (0.1, False)])
def test_payloads_are_suspected_while_timeouts_keep_the_limit_low(duration_s: float, suspects_payloads: bool):
    flow = Flow(16, 0.0)
    if duration_s:
        flow.record(AttemptResult(), began_s=0.0, now_s=duration_s)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=5.0, now_s=20.0)
    assert flow.shared.suspects_payloads == suspects_payloads
    flow.record(AttemptResult(), began_s=20.0, now_s=22.0)
    assert not flow.shared.suspects_payloads


def send_to_queueing_receiver(
    workers: int, work_s: float, *, stalls: bool, is_warm: bool = False, minutes: int = 20
) -> int:
    """Send a backlog to a receiver with one thread that also serves abandoned requests.

    If the receiver stalls, it does so during the second minute. Return the number of successes after two minutes.
    """
    flows = [make_warm_flow() if is_warm else Flow(16, 0.0) for _ in range(workers)]
    in_flight = {flow: list[tuple[float, float]]() for flow in flows}  # each request's start and end
    idle_s, delivered, chance = 0.0, 0, Random(1)
    for step in range(minutes * 600):
        now_s = step / 10
        idle_s = max(idle_s, 120 if stalls and now_s > 60 else 0, now_s)
        for flow, requests in chance.sample([*in_flight.items()], workers):
            for began_s, ends_s in [each for each in requests if min(each[1], each[0] + 15) <= now_s]:
                requests.remove((began_s, ends_s))
                flow.record(AttemptResult(None if ends_s <= now_s else Code.SEND_TIMEOUT), began_s=began_s, now_s=now_s)
                delivered += 120 < ends_s <= now_s
            if flow.shared.limit:
                flow.shared.on_counted(sum(map(len, in_flight.values())), now_s)
            for _ in range(flow.room(now_s, len(requests))):
                requests.append((now_s, idle_s := idle_s + work_s))
    return delivered


@pytest.mark.parametrize(("workers", "work_s"), [(4, 0.5), (4, 0.9), (8, 0.9), (4, 2.0), (3, 3.0)])
def test_several_workers_let_the_queue_of_a_receiver_drain(workers: int, work_s: float):
    """Together they sent faster than the receiver worked, so every request timed out in its queue, forever."""
    assert send_to_queueing_receiver(workers, work_s, stalls=True) * work_s > 0.5 * 1080


@pytest.mark.parametrize("work_s", [3.0, 6.0])
def test_new_workers_with_a_backlog_do_not_bury_a_receiver(work_s: float):
    """Three workers sent 48 requests at once. At 6 s per request, nothing succeeded for over ten minutes."""
    assert send_to_queueing_receiver(3, work_s, stalls=False) * work_s > 0.6 * 1080


@pytest.mark.parametrize("work_s", [8.0, 10.0])
def test_a_receiver_with_time_for_only_one_request_rarely_gets_two(work_s: float):
    """Two successes allowed a second request, and the following requests then timed out in the receiver's queue."""
    assert send_to_queueing_receiver(1, work_s, stalls=False) * work_s > 0.55 * 1080


@pytest.mark.parametrize(("workers", "work_s"), [(3, 10.0), (8, 6.0)])
def test_waiting_workers_do_not_overload_a_receiver_that_has_recovered(workers: int, work_s: float):
    """After one success, each waiting worker added a request every 30 seconds, and nearly all requests timed out."""
    assert send_to_queueing_receiver(workers, work_s, stalls=False) * work_s > 0.35 * 1080


def test_many_waiting_workers_let_the_queue_of_a_very_slow_receiver_drain():
    """Each worker added a request every five minutes, so the queue grew forever."""
    assert send_to_queueing_receiver(12, 12.0, stalls=False, minutes=75) > 10


def test_a_long_wait_for_other_workers_does_not_raise_the_shared_limit():
    """The next timeout counted as a new overload, so the worker relied on an old duration and sent a burst."""
    flow = make_warm_flow()
    for now_s in (15.0, 100.0):
        flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=now_s - 15, now_s=now_s)
    flow.shared.on_counted(1, 999.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=1_000.0, now_s=1_015.0)
    assert flow.shared.limit == 1


@pytest.mark.parametrize("work_s", [0.9, 3.0])
def test_a_quick_receiver_that_becomes_slow_recovers(work_s: float):
    """A worker without a new success relied on the old duration, and kept the receiver overloaded forever."""
    assert send_to_queueing_receiver(3, work_s, stalls=False, is_warm=True) * work_s > 0.25 * 1080


def test_timeouts_that_are_an_hour_apart_do_not_limit_a_quick_receiver():
    """The idle time counted as overload, so the retry of one hanging payload kept all other deliveries waiting."""
    flow = make_warm_flow()
    for began_s in (1.0, 3_600.0):
        flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=began_s, now_s=began_s + 15)
        assert flow.shared.limit == pytest.approx(75)


@pytest.mark.parametrize(
    ("result", "duration_s", "limit"),
    [
        (AttemptResult(Code.STATUS_5XX, status=504), 5.0, 25.0),
        (AttemptResult(Code.STATUS_5XX, status=503), 10.0, 50.0),
        (AttemptResult(Code.ANSWER_INVALID), 10.0, 50.0),
        (AttemptResult(Code.STATUS_5XX, status=504), 0.1, None),
        (AttemptResult(Code.STATUS_5XX, status=500), 5.0, None),
        (AttemptResult(Code.STATUS_5XX, status=504, ours=True), 5.0, None),
        (AttemptResult(Code.STATUS_5XX, 1.0, status=503), 5.0, None),
    ],
)
def test_a_gateways_timeout_sets_the_shared_limit(result: AttemptResult, duration_s: float, limit: float | None):
    """Behind a gateway that answered 504 after five seconds, one burst kept the receiver overloaded forever."""
    flow = make_warm_flow()
    for _ in range(8):
        assert flow.shared.limit is None  # A few such failures are no sign of overload.
        flow.record(result, began_s=1.0, now_s=1.0 + duration_s)
    assert flow.shared.limit == pytest.approx(limit)


def test_successes_that_waited_in_a_queue_hardly_raise_the_shared_limit():
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=0.0, now_s=15.0)
    flow.record(AttemptResult(), began_s=15.0, now_s=18.0)
    for _ in range(10):
        flow.record(AttemptResult(), began_s=18.0, now_s=27.0)
    assert flow.shared.limit == pytest.approx(2.7)


def test_the_shared_limit_ends_gradually():
    """After one success, the workers returned to their own limits and overloaded the receiver again."""
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(), began_s=0.0, now_s=4.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=4.0, now_s=19.0)
    limits = list[float | None]()
    for now_s in range(24, 1_000, 4):
        flow.record(AttemptResult(), began_s=now_s - 4, now_s=now_s)
        limits.append(flow.shared.limit)
    assert (limits[:3], limits[-1]) == ([2.375, 2.875, 3.375], None)


def test_a_worker_leaves_the_only_request_to_the_others_after_a_timeout():
    """The worker's own network may be broken."""
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=0.0, now_s=15.0)
    assert flow.room(15.9, 0) == 0
    flow.shared.on_counted(0, 16.0)
    assert flow.room(16.0, 0) == 1


def test_busy_workers_do_not_keep_a_worker_out():
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(), began_s=-1.0, now_s=1.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=1.0, now_s=16.0)
    rooms = list[int]()
    for now_s in (17.0, 45.0, 46.0, 47.0):
        flow.shared.on_counted(8, now_s)
        rooms.append(flow.room(now_s, 0))
    assert rooms == [0, 0, 1, 0]


def test_the_shared_limit_also_ends_for_a_receiver_that_is_always_slow():
    """The limit grew by one per round for all workers together, which took over an hour."""
    flow = Flow(16, 0.0)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=0.0, now_s=15.0)
    for _ in range(300):
        flow.record(AttemptResult(), began_s=20.0, now_s=32.0)
    assert flow.shared.limit is None


@pytest.mark.parametrize(
    ("success_s", "later_s", "is_ordered", "is_rate_limit"),
    [(14.0, 20.0, False, True), (2.0, 20.0, False, False), (14.0, 700.0, False, False), (14.0, 20.0, True, True)],
)
def test_a_timeout_soon_after_a_success_that_nearly_timed_out_may_be_a_rate_limit(
    success_s: float, later_s: float, is_ordered: bool, is_rate_limit: bool
):
    """`limit_req` of nginx without `nodelay` queues the excess requests, and their timeouts cost attempts."""
    flow, timeout = Flow(16, 0.0), AttemptResult(Code.SEND_TIMEOUT)
    flow.record(AttemptResult(), began_s=0.0, now_s=success_s, timeout_s=15.0)
    flow.record(AttemptResult(), began_s=success_s, now_s=success_s + 0.1, timeout_s=15.0)
    flow.record(timeout, began_s=later_s - 15, now_s=later_s)
    assert flow.is_rate_limit(timeout, later_s, is_ordered=is_ordered) == is_rate_limit
