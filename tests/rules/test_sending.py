"""What a device does about each reason for which an event can be refused."""

from itertools import product

import pytest

from postseal.device.sending.sender import BLOCKED, explain_blocked
from postseal.errors import REASONS_OF_ENVELOPES, Reason
from postseal.rules.sending import RefusalAction, choose_action

CASES = tuple(product((True, False), repeat=3))
"""Whether the key is current, the sequence overtaken, and the event a filler."""

ALWAYS = {
    Reason.REQUEST_TIMEOUT: RefusalAction.WAIT,
    Reason.UNSUPPORTED_MEDIA_TYPE: RefusalAction.BLOCK,
    Reason.PEER_RATE_LIMITED: RefusalAction.WAIT,
    Reason.UNAUTHENTICATED: RefusalAction.BLOCK,
    Reason.SYNC_RATE_LIMITED: RefusalAction.WAIT,
    Reason.ROLE_FORBIDDEN: RefusalAction.BLOCK,
    Reason.ROUTE_MISMATCH: RefusalAction.BLOCK,
    Reason.SCHEMA_VERSION_UNSUPPORTED: RefusalAction.BLOCK,
    Reason.STREAM_RETIRED: RefusalAction.BLOCK,
    Reason.SEQUENCE_BEYOND_WINDOW: RefusalAction.WAIT,
    Reason.UNAVAILABLE: RefusalAction.WAIT,
}
KEYS = {Reason.KEY_UNKNOWN, Reason.KEY_REVOKED, Reason.KEY_RETIRED}
OWN_FAULTS = {
    Reason.BODY_TOO_LARGE,
    Reason.ENVELOPE_MALFORMED,
    Reason.IDENTITY_OUT_OF_BOUNDS,
    Reason.SIGNATURE_INVALID,
    Reason.PAYLOAD_INVALID,
    Reason.KIND_UNKNOWN,
    Reason.IDEMPOTENCY_CONFLICT,
}
PLACES = {Reason.SEQUENCE_CONFLICT, Reason.BELOW_REPLAY_FLOOR}


def expected(reason: Reason, *, current: bool, is_overtaken: bool, is_filler: bool) -> RefusalAction:
    """An independent copy of the decision table."""
    if reason in KEYS:
        return RefusalAction.BLOCK if current else RefusalAction.SIGN_AGAIN
    if reason in OWN_FAULTS:
        return RefusalAction.BLOCK if is_filler else RefusalAction.REJECT
    if reason is Reason.EVENT_CONFLICT:
        return RefusalAction.BLOCK if is_filler else RefusalAction.ARRIVED
    if reason in PLACES:
        if is_filler:
            return RefusalAction.DROP
        return RefusalAction.RENUMBER if is_overtaken or reason is Reason.BELOW_REPLAY_FLOOR else RefusalAction.BLOCK
    return ALWAYS[reason]


@pytest.mark.parametrize("reason", REASONS_OF_ENVELOPES)
def test_each_reason_maps_to_the_expected_action(reason: Reason) -> None:
    for current, is_overtaken, is_filler in CASES:
        found = choose_action(reason, key_is_current=current, is_overtaken=is_overtaken, is_filler=is_filler)
        assert found is expected(reason, current=current, is_overtaken=is_overtaken, is_filler=is_filler)


@pytest.mark.parametrize("reason", Reason)
def test_an_unexpected_reason_never_rejects_renumbers_or_drops_an_event(reason: Reason) -> None:
    if reason not in REASONS_OF_ENVELOPES:
        for current, is_overtaken, is_filler in CASES:
            assert choose_action(reason, key_is_current=current, is_overtaken=is_overtaken, is_filler=is_filler) in (
                RefusalAction.WAIT,
                RefusalAction.BLOCK,
            )


def test_each_reason_that_stops_a_stream_has_advice() -> None:
    stopping = {
        reason
        for reason in REASONS_OF_ENVELOPES
        if choose_action(reason, key_is_current=True, is_overtaken=False, is_filler=False) is RefusalAction.BLOCK
    }
    assert BLOCKED.keys() - stopping == {"service_restored"}
    assert all(reason in explain_blocked("apollo", reason)[0] for reason in stopping - BLOCKED.keys())
