"""Wait for another process or task, with a timeout."""

import asyncio
import socket
import time
from collections.abc import Callable, Iterator
from itertools import count

import pytest

from fleet import as_owner
from postseal.database.access import Access

WAIT_LIMIT_S = 40.0
PAUSE_S, MAX_PAUSE_S = 0.01, 0.05


def _pauses_s() -> Iterator[float]:
    """Poll less often in a long wait, because the polls compete with the work that they wait for."""
    return (min(PAUSE_S * (1 + number / 5), MAX_PAUSE_S) for number in count())


def until(holds: Callable[[], bool], *, within_s: float = WAIT_LIMIT_S) -> None:
    """Wait until the condition is true."""
    give_up_s, pauses_s = time.monotonic() + within_s, _pauses_s()
    while not holds():
        assert time.monotonic() < give_up_s
        time.sleep(next(pauses_s))


async def until_async(holds: Callable[[], bool], *, within_s: float = WAIT_LIMIT_S) -> None:
    """Wait until the condition is true, without blocking the event loop."""
    pauses_s = _pauses_s()
    async with asyncio.timeout(within_s):
        while not holds():
            await asyncio.sleep(next(pauses_s))


async def until_count(count: Callable[[], int], goal: int) -> None:
    """Wait until `count` reaches the goal. Each increase restarts the time limit, so a slow machine may take longer."""
    while (before := count()) < goal:
        await until_async(lambda: count() > before)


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


def read_until_closed(listener: socket.socket) -> None:
    """Accept a connection, and wait until the client has closed it."""
    listener.settimeout(WAIT_LIMIT_S)
    with listener.accept()[0] as connection:
        connection.settimeout(WAIT_LIMIT_S)
        while connection.recv(1024):
            pass
