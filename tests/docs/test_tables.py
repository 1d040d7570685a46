"""The tables in docs/settings.md and docs/reasons.md match the code."""

import tables

from postseal.errors import Outcome, Reason, Receipt, Refusal
from postseal.http import responses

SETTINGS = (tables.DOCS / "settings.md").read_text()
REASONS = list(tables.rows((tables.DOCS / "reasons.md").read_text()))
WIRE_WORDS = {"yes": True, "no": False}


def test_the_settings_table_matches_the_code():
    """Run tables.py to regenerate the table."""
    assert tables.settings_table() in SETTINGS


def test_outcomes_and_reasons_are_listed_once_in_check_order():
    assert [row[0] for row in REASONS] == [*Outcome, *Reason]


def test_documented_http_statuses_match_the_code():
    correlation_id = bytes(16)
    given = {
        outcome.value: responses.from_verdict(Receipt(outcome, bytes(32), 1, 1, 1, correlation_id)).status
        for outcome in Outcome
    } | {reason.value: responses.from_verdict(Refusal(reason, correlation_id)).status for reason in Reason}
    assert {row[0]: int(row[1]) for row in REASONS} == given


def test_documented_retryable_reasons_match_the_code():
    said = {row[0]: WIRE_WORDS[row[2]] for row in REASONS[len(Outcome) :]}
    assert said == {reason.value: reason.retryable for reason in Reason}
