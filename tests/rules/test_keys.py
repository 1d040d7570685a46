"""Key state transitions and the blockers of key removal."""

from datetime import UTC, datetime, timedelta

import pytest

from postseal.rules.keys import (
    MAX_USE_LAG,
    Blocker,
    BlockerKind,
    KeyState,
    Use,
    can_transition,
    find_blockers,
    free_at,
)

NOW = datetime(2026, 1, 1, tzinfo=UTC)
DAY, MOMENT = timedelta(days=1), timedelta(microseconds=1)
WINDOW = 90 * DAY
LONG_AGO = NOW - WINDOW - MAX_USE_LAG
GONE = Use("apollo", LONG_AGO, NOW - MAX_USE_LAG, has_gaps=False)
"""A use that holds nothing any more, by no more than a moment."""


def of_device(
    *uses: Use,
    state: KeyState = KeyState.VERIFY_ONLY,
    accept_until: datetime | None = None,
    now: datetime = NOW,
    on_hold: bool = False,
) -> list[Blocker]:
    """Return the blockers of a device key."""
    last_used_at = max((use.last_at for use in uses), default=None)
    return find_blockers(state, accept_until, last_used_at, uses, on_hold=on_hold, window=WINDOW, now=now)


def test_key_states_only_move_forward():
    """A key that can still sign new events cannot move directly to `removed`."""
    order = list(KeyState)
    reached = {(state, to) for state in order for to in order if can_transition(state, to)}
    assert all(order.index(state) < order.index(to) for state, to in reached)
    assert {state for state, to in reached if to is KeyState.REMOVED} == {KeyState.VERIFY_ONLY, KeyState.REVOKED}
    assert {state for state, to in reached if to is KeyState.REVOKED} == set(order[:4])


@pytest.mark.parametrize("state", [KeyState.VERIFY_ONLY, KeyState.REVOKED])
def test_an_unused_or_finished_key_has_no_blockers(state: KeyState):
    assert of_device(state=state) == []
    assert of_device(GONE, state=state) == []


@pytest.mark.parametrize(
    ("use", "kind", "until"),
    [
        (Use("apollo", LONG_AGO + MOMENT, GONE.kept_until, has_gaps=False), BlockerKind.WINDOW, NOW + MOMENT),
        (Use("apollo", LONG_AGO, GONE.kept_until + MOMENT, has_gaps=False), BlockerKind.PAYLOAD, NOW + MOMENT),
        (Use("apollo", LONG_AGO, GONE.kept_until, has_gaps=True), BlockerKind.GAPS, None),
    ],
)
def test_each_use_blocks_removal_independently(use: Use, kind: BlockerKind, until: datetime | None):
    [blocker] = of_device(GONE, use, GONE)
    assert (blocker.kind, blocker.until) == (kind, until)
    assert blocker.place == (None if kind is BlockerKind.WINDOW else "apollo")
    assert free_at([blocker]) == until
    if until is not None:
        assert of_device(use, now=until) == []


def test_a_key_that_can_sign_new_events_cannot_be_removed():
    """An active key is blocked indefinitely, and a retiring key until its deadline."""
    assert of_device(state=KeyState.ACTIVE) == [Blocker(BlockerKind.ACTIVE)]
    [blocker] = of_device(state=KeyState.RETIRING, accept_until=NOW + DAY)
    assert blocker == Blocker(BlockerKind.RETIRING, until=NOW + DAY)


def test_all_blockers_are_reported_with_the_latest_end():
    """The end is unknown if any blocker has no end."""
    recent = Use("apollo", NOW, NOW + 7 * DAY, has_gaps=False)
    blockers = of_device(recent, Use("zeus", LONG_AGO, NOW + 3 * DAY, has_gaps=False))
    assert [blocker.kind for blocker in blockers] == [
        BlockerKind.WINDOW,
        BlockerKind.PAYLOAD,
        BlockerKind.PAYLOAD,
    ]
    assert free_at(blockers) == NOW + WINDOW + MAX_USE_LAG
    assert free_at([*blockers, Blocker(BlockerKind.GAPS, "zeus")]) is None
    assert free_at([]) is None


def test_a_legal_hold_blocks_removal_of_the_verifying_keys():
    """The blocker has no known end. A key that signed nothing is exempt."""
    [blocker] = of_device(GONE, on_hold=True)
    assert blocker == Blocker(BlockerKind.ON_HOLD)
    assert free_at([blocker]) is None


def test_use_recent_retirement_and_legal_holds_block_signing_key_removal():

    def found(state: KeyState, ended_at: datetime | None, *, on_hold: bool = False) -> list[Blocker]:
        return find_blockers(state, None, ended_at, (), on_hold=on_hold, window=WINDOW, now=NOW)

    assert found(KeyState.ACTIVE, None) == [Blocker(BlockerKind.ACTIVE)]
    assert found(KeyState.VERIFY_ONLY, LONG_AGO) == []
    assert found(KeyState.VERIFY_ONLY, LONG_AGO, on_hold=True) == [Blocker(BlockerKind.ON_HOLD)]
    assert found(KeyState.REVOKED, LONG_AGO + MOMENT) == [Blocker(BlockerKind.WINDOW, until=NOW + MOMENT)]
