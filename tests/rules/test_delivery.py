"""The state of a delivery after an attempt (protocol section 7)."""

import math
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from postseal.rules.delivery import AttemptResult, Backoff, Code, Decision, EnqueueCode, Verdict, decide, gives_up
from postseal.settings import Settings

BACKOFF = Backoff(base_s=5, factor=2, cap_s=3600, jitter=0.2)
RETRIED = [code for code in Code if code not in {Code.REJECTED, Code.INVALID, Code.RATE_LIMITED}]
attempts = st.integers(1, 100)
randoms = st.floats(0, 1, exclude_max=True)


def after(
    attempted: AttemptResult,
    *,
    attempt: int = 1,
    attempt_limit: int = 8,
    random: float = 0.0,
    schedule_attempt: int = 0,
) -> Decision:
    """The decision under the usual backoff."""
    return decide(
        attempted,
        attempt=attempt,
        attempt_limit=attempt_limit,
        schedule_attempt=schedule_attempt,
        backoff=BACKOFF,
        random=random,
    )


@given(attempts, attempts)
def test_a_success_on_any_attempt_is_delivered(attempt: int, attempt_limit: int):
    assert after(AttemptResult(), attempt=attempt, attempt_limit=attempt_limit) == Decision(Verdict.DELIVERED)


@pytest.mark.parametrize("code", RETRIED)
def test_every_failure_but_a_rejection_is_tried_again_up_to_the_limit(code: Code):
    """Includes a receiver that is gone: its destination is disabled and its deliveries are paused."""
    decisions = [after(AttemptResult(code), attempt=attempt, attempt_limit=3) for attempt in (1, 2, 3, 4)]
    assert [decision.verdict for decision in decisions] == [Verdict.RETRY] * 2 + [Verdict.DEAD] * 2
    assert {decision.code for decision in decisions} == {code}


def test_a_rejection_is_final():
    assert after(AttemptResult(Code.REJECTED)) == Decision(Verdict.DEAD, Code.REJECTED)


@given(st.integers(1, 1000), st.integers(1, 100), randoms)
def test_faults_on_our_side_and_receivers_that_ask_for_time_cost_no_attempt(
    attempt: int, attempt_limit: int, random: float
):
    """The delivery is released with its code and the initial backoff, even if no attempt is left."""
    for attempted in (
        AttemptResult(Code.SECRET_UNUSABLE, ours=True),
        AttemptResult(Code.DNS_FAILED, ours=True),
        AttemptResult(Code.RATE_LIMITED),
        AttemptResult(Code.STATUS_5XX, 1.0),
    ):
        decision = after(attempted, attempt=attempt, attempt_limit=attempt_limit, random=random)
        assert decision == Decision(Verdict.RELEASE, attempted.code, BACKOFF.delay_s(1, random))


def test_backoff_doubles_up_to_the_cap():
    waits = [BACKOFF.delay_s(attempt, 0.0) for attempt in range(1, 101)]
    assert waits[:4] == [5, 10, 20, 40]
    assert waits[10:] == [3600] * 90


@given(attempts, randoms)
def test_jitter_shortens_by_at_most_its_share(attempt: int, random: float):
    """The cap still applies, and no retry is immediate."""
    longest = BACKOFF.delay_s(attempt, 0.0)
    assert longest * 0.8 <= BACKOFF.delay_s(attempt, random) <= longest


@given(st.integers(0, 1000), attempts, randoms)
def test_redrive_resets_the_backoff(before: int, attempt: int, random: float):
    failed = AttemptResult(Code.STATUS_5XX)
    decision = after(failed, attempt=before + attempt, schedule_attempt=before, attempt_limit=10_000, random=random)
    assert decision.delay_s == BACKOFF.delay_s(attempt, random)


def test_jitter_spreads_simultaneous_retries():
    assert BACKOFF.delay_s(3, 0.1) != BACKOFF.delay_s(3, 0.9)


@given(attempts, randoms, st.none() | st.floats(-1e9, 1e9))
def test_retry_after_lengthens_within_the_cap_and_never_shortens(
    attempt: int, random: float, retry_after_s: float | None
):
    """A receiver can neither have itself hammered nor put its deliveries off for days."""
    failed = AttemptResult(Code.DEFERRED, retry_after_s)
    decision = after(failed, attempt=attempt, attempt_limit=101, random=random)
    own_s = BACKOFF.delay_s(attempt, random)
    assert decision.verdict is Verdict.RETRY
    assert own_s <= decision.delay_s <= BACKOFF.cap_s
    assert math.isclose(decision.delay_s, max(own_s, min(retry_after_s or 0, BACKOFF.cap_s)))


@pytest.mark.parametrize("code", EnqueueCode)
def test_an_intent_is_rejected_when_retrying_cannot_help(code: EnqueueCode):
    """Expiry and key conflicts reject immediately, and invalid data after three days. Other errors always retry."""
    tries = next((tries for tries in range(1, 1_000) if gives_up(code, tries)), None)
    assert tries == {"expired": 1, "idempotency_conflict": 1, "payload_invalid": 900}.get(code)


def test_default_retries_last_three_days_even_with_the_shortest_delays():
    delays_s = [Backoff().delay_s(attempt, random=1.0) for attempt in range(1, Settings().attempt_limit)]
    assert sum(delays_s) >= 3 * 86_400


@pytest.mark.parametrize(
    ("attempt", "failing_long", "is_refunded"), [(3, False, True), (3, True, False), (81, False, False)]
)
def test_a_rate_limits_503_is_refunded_for_three_days(attempt: int, failing_long: bool, is_refunded: bool):
    decision = decide(
        AttemptResult(Code.STATUS_5XX, status=503),
        attempt=attempt,
        attempt_limit=attempt,
        backoff=BACKOFF,
        random=0,
        failing_long=failing_long,
        is_rate_limit=True,
    )
    refund = Decision(Verdict.RETRY, Code.STATUS_5XX, 20, is_refunded=True)
    assert decision == (refund if is_refunded else Decision(Verdict.DEAD, Code.STATUS_5XX))


def test_a_gateways_error_with_retry_after_backs_off_and_ends_as_a_dead_letter():
    """A payload that crashed the receiver was retried every five seconds forever, and paused the others each time."""
    failure = AttemptResult(Code.STATUS_5XX, 1.0, status=502)
    decisions = [decide(failure, attempt=each, attempt_limit=each, backoff=BACKOFF, random=0) for each in (3, 81)]
    assert decisions == [
        Decision(Verdict.RETRY, Code.STATUS_5XX, 20, is_refunded=True),
        Decision(Verdict.DEAD, Code.STATUS_5XX),
    ]


@pytest.mark.parametrize(
    ("status", "is_ordered", "attempt", "delay_s"),
    [(503, True, 1, 0.5), (503, True, 2, 10), (500, True, 1, 5), (503, False, 1, 5)],
)
def test_an_ordered_delivery_is_retried_quickly_after_its_first_503(
    status: int, is_ordered: bool, attempt: int, delay_s: float
):
    """Behind a rate limit that answers 503, every second request stopped the destination for five seconds."""
    result = AttemptResult(Code.STATUS_5XX, status=status)
    decision = decide(result, attempt=attempt, attempt_limit=8, backoff=BACKOFF, random=0, is_ordered=is_ordered)
    assert decision == Decision(Verdict.RETRY, Code.STATUS_5XX, delay_s)


@pytest.mark.parametrize(("attempt_limit", "quick"), [(100, [1, 2, 3]), (5, [1])])
def test_an_ordered_503_is_retried_soon_while_attempts_are_plentiful(attempt_limit: int, quick: list[int]):
    """Regression: with several workers, the first delivery waited ten seconds after every few requests."""
    retry = partial(decide, attempt_limit=attempt_limit, backoff=Backoff(), random=0.0, is_ordered=True)
    refused = AttemptResult(Code.STATUS_5XX, status=503)
    assert [attempt for attempt in range(1, 5) if retry(refused, attempt=attempt).delay_s <= 2] == quick


def test_the_backoff_of_an_ordered_503_begins_after_its_quick_retries_and_lasts_three_days():
    """Regression: the delay jumped from 2 to 40 seconds, so a short deployment stopped the whole destination."""
    retry = partial(decide, AttemptResult(Code.STATUS_5XX, status=503), attempt_limit=100, backoff=Backoff())
    assert [retry(attempt=each, random=0, is_ordered=True).delay_s for each in range(1, 7)] == [0.5, 1, 2, 5, 10, 20]
    assert sum(retry(attempt=each, random=0.8, is_ordered=True).delay_s for each in range(1, 100)) > 3 * 86_400
