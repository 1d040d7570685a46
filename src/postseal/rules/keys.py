"""The key lifecycle, and the conditions that block a key's removal (protocol section 8).

A key only moves forward through the states, and may skip some. An expired retiring key counts as verify-only.
"""

from collections.abc import Sequence
from datetime import datetime, timedelta
from enum import StrEnum

from msgspec import Struct


class KeyState(StrEnum):
    """The lifecycle state of a key."""

    NEXT = "next"  # a signing key that is published before it is used
    ACTIVE = "active"
    RETIRING = "retiring"  # accepted for new envelopes until its deadline
    VERIFY_ONLY = "verify-only"
    REVOKED = "revoked"
    REMOVED = "removed"  # only the public key remains


_TRANSITIONS: dict[KeyState, frozenset[KeyState]] = {
    KeyState.NEXT: frozenset({KeyState.ACTIVE, KeyState.REVOKED}),
    KeyState.ACTIVE: frozenset({KeyState.RETIRING, KeyState.VERIFY_ONLY, KeyState.REVOKED}),
    KeyState.RETIRING: frozenset({KeyState.VERIFY_ONLY, KeyState.REVOKED}),
    # A key must be retired or revoked before it can be removed.
    KeyState.VERIFY_ONLY: frozenset({KeyState.REVOKED, KeyState.REMOVED}),
    KeyState.REVOKED: frozenset({KeyState.REMOVED}),
    KeyState.REMOVED: frozenset(),
}

MAX_KEYS = 32
"""Limits a device's usable keys (a proof is tried with each) and a tenant's trusted keys (each signs the key set)."""

MAX_USE_LAG = timedelta(minutes=2)
"""The maximum lag of a key's recorded last use: one minute between updates, plus the commit deadlines."""


def can_transition(state: KeyState, to: KeyState) -> bool:
    """Return whether the transition from `state` to `to` is allowed."""
    return to in _TRANSITIONS[state]


class Use(Struct, frozen=True):
    """The recorded use of a device key in one stream."""

    project: str
    last_at: datetime  # when its last envelope was accepted
    kept_until: datetime  # when its last payload expires
    has_gaps: bool


class BlockerKind(StrEnum):
    """Why a key cannot be removed."""

    NEXT = "next"
    ACTIVE = "active"
    RETIRING = "retiring"
    WINDOW = "window"  # the key was used too recently
    PAYLOAD = "payload"  # events that it signed are retained
    GAPS = "holes"  # it may have signed events that are still missing
    ENVELOPE = "envelope"  # deliveries that it signed are retained
    ON_HOLD = "on-hold"  # the tenant has a legal hold


class Blocker(Struct, frozen=True):
    """A condition that blocks removal. `place` is a project or project/destination. `until` is None if unknown."""

    kind: BlockerKind
    place: str | None = None
    until: datetime | None = None


def find_blockers(
    state: KeyState,
    accept_until: datetime | None,
    last_used_at: datetime | None,
    uses: Sequence[Use],
    *,
    on_hold: bool,
    window: timedelta,
    now: datetime,
) -> list[Blocker]:
    """Return the blockers of a key's removal, except retained deliveries. Only a device's key has `uses`."""
    if state is KeyState.REMOVED:
        return []
    blockers: list[Blocker] = []
    if state in (KeyState.NEXT, KeyState.ACTIVE, KeyState.RETIRING):
        blockers.append(Blocker(BlockerKind(state), until=accept_until))
    if on_hold:
        blockers.append(Blocker(BlockerKind.ON_HOLD))
    if last_used_at and now < (until := last_used_at + MAX_USE_LAG + window):
        blockers.append(Blocker(BlockerKind.WINDOW, until=until))
    for use in uses:
        if now < (until := use.kept_until + MAX_USE_LAG):
            blockers.append(Blocker(BlockerKind.PAYLOAD, use.project, until))
        if use.has_gaps:
            blockers.append(Blocker(BlockerKind.GAPS, use.project))
    return blockers


def free_at(blockers: Sequence[Blocker]) -> datetime | None:
    """Return when the last blocker ends, or None if there is no blocker or an end is unknown."""
    times = [blocker.until for blocker in blockers if blocker.until is not None]
    return max(times, default=None) if len(times) == len(blockers) else None
