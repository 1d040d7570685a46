"""Response statuses, titles and retry headers."""

import pytest

from postseal.errors import Outcome, Reason, Refusal
from postseal.http import responses
from postseal.limits import Quota
from postseal.registry.authentication import RateLimited

CORRELATION_ID = bytes(16)


@pytest.mark.parametrize("reason", Reason)
def test_every_reason_has_a_status_and_a_title(reason: Reason) -> None:
    status, title = responses._STATUS_AND_TITLE_OF_REASON[reason]
    assert 400 <= status < 600
    assert title
    answer = responses.from_refusal(Refusal(reason, CORRELATION_ID))
    comes_again = (Reason.UNAVAILABLE, Reason.SIGNING_UNAVAILABLE, Reason.DESTINATION_FULL)
    assert (b"retry-after" in dict(answer.headers)) is (reason in comes_again)


def test_every_outcome_has_a_status() -> None:
    assert {
        outcome: 200 if outcome is Outcome.DUPLICATE else 201 for outcome in Outcome
    } == responses._STATUS_OF_OUTCOME


@pytest.mark.parametrize(("retry_after_s", "field"), [(0.0, b"1"), (0.2, b"1"), (1.0, b"1"), (1.01, b"2"), (7.5, b"8")])
def test_retry_after_is_rounded_up_to_at_least_one_second(retry_after_s: float, field: bytes) -> None:
    quota = Quota(granted=False, limit=10_000, remaining=0, retry_after_s=retry_after_s, window_s=5.0)
    limited = RateLimited(Reason.SYNC_RATE_LIMITED, quota, CORRELATION_ID)
    answer = responses.from_refused(limited, Refusal(limited.reason, CORRELATION_ID))
    headers = dict(answer.headers)
    assert headers[b"retry-after"] == field
    assert headers[b"ratelimit-policy"] == b'"sync";q=10000;w=5'
    assert headers[b"ratelimit"] == b'"sync";r=0;t=' + field
