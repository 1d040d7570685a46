"""Observes where code waits for a tenant's turn."""

import math
from collections.abc import Callable

import pytest

from postseal import limits


def record_turns(monkeypatch: pytest.MonkeyPatch, on_turn: Callable[[], object] = lambda: None) -> list[str]:
    """Return a list that gets the tenant of each wait in metered code. `on_turn` stands for the wait."""
    turns: list[str] = []

    async def pause_if_busy(share: limits.LoopShare) -> None:
        if limits._steps.began_s < math.inf:
            turns.append(share._tenant)
            on_turn()

    monkeypatch.setattr(limits.LoopShare, "pause_if_busy", pause_if_busy)
    return turns
