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
"""Limits a device's usable keys (a proof is tried with each) and a tenant's unremoved keys (served as one set)."""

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
    has_holes: bool  # whether the stream has gaps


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


def find_device_key_blockers(
    state: KeyState,
    accept_until: datetime | None,
    uses: Sequence[Use],
    *,
    on_hold: bool,
    window: timedelta,
    now: datetime,
) -> list[Blocker]:
    """Return the blockers for removing a device key. `on_hold` means that the tenant has a legal hold."""
    blockers = _state_blockers(state, accept_until)
    if on_hold and uses:
        blockers.append(Blocker(BlockerKind.ON_HOLD))
    if uses:
        last_at = max(use.last_at for use in uses)
        blockers += _unless_expired(Blocker(BlockerKind.WINDOW, until=last_at + MAX_USE_LAG + window), now)
    for use in uses:
        blockers += _unless_expired(Blocker(BlockerKind.PAYLOAD, use.project, use.kept_until + MAX_USE_LAG), now)
        if use.has_holes:
            blockers.append(Blocker(BlockerKind.GAPS, use.project))
    return blockers


def find_signing_key_blockers(
    state: KeyState,
    accept_until: datetime | None,
    ended_at: datetime | None,
    *,
    on_hold: bool,
    window: timedelta,
    now: datetime,
) -> list[Blocker]:
    """Return the blockers for removing a signing key, except retained deliveries. It last signed at `ended_at`."""
    blockers = _state_blockers(state, accept_until)
    if on_hold:
        blockers.append(Blocker(BlockerKind.ON_HOLD))
    if ended_at is not None:
        blockers += _unless_expired(Blocker(BlockerKind.WINDOW, until=ended_at + MAX_USE_LAG + window), now)
    return blockers


def free_at(blockers: Sequence[Blocker]) -> datetime | None:
    """Return when the last blocker ends, or None if there is no blocker or an end is unknown."""
    times = [blocker.until for blocker in blockers if blocker.until is not None]
    return max(times, default=None) if len(times) == len(blockers) else None


def _state_blockers(state: KeyState, accept_until: datetime | None) -> list[Blocker]:
    match state:
        case KeyState.NEXT:
            return [Blocker(BlockerKind.NEXT)]
        case KeyState.ACTIVE:
            return [Blocker(BlockerKind.ACTIVE)]
        case KeyState.RETIRING:
            return [Blocker(BlockerKind.RETIRING, until=accept_until)]
        case _:
            return []


def _unless_expired(blocker: Blocker, now: datetime) -> list[Blocker]:
    return [blocker] if blocker.until is not None and now < blocker.until else []
