"""Wait for another process or task, with a timeout."""

import asyncio
import time
from collections.abc import Callable

import pytest

from fleet import as_owner
from postseal.database.access import Access

WAIT_LIMIT_S = 40.0
PAUSE_S = 0.01


def until(holds: Callable[[], bool], *, within_s: float = WAIT_LIMIT_S) -> None:
    """Wait until the condition is true."""
    give_up_s = time.monotonic() + within_s
    while not holds():
        assert time.monotonic() < give_up_s
        time.sleep(PAUSE_S)


async def until_async(holds: Callable[[], bool], *, within_s: float = WAIT_LIMIT_S) -> None:
    """Wait until the condition is true, without blocking the event loop."""
    async with asyncio.timeout(within_s):
        while not holds():
            await asyncio.sleep(PAUSE_S)


class LoopClock:
    """Moves the running loop's clock, so that timeouts expire at a chosen moment. uvloop's timers would ignore it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._ahead_s = 0.0
        monkeypatch.setattr(asyncio.get_running_loop(), "time", lambda: time.monotonic() + self._ahead_s)

    def advance(self, seconds: float) -> None:
        """Let this time pass at once."""
        self._ahead_s += seconds


def waits_for_lock(access: Access) -> bool:
    """Whether some transaction of this database waits for a lock."""
    with as_owner(access) as owner:
        row = owner.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
        ).fetchone()
    return row is not None and row[0] > 0
