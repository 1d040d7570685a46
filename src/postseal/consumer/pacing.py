"""Starts a client's burst of requests gradually.

A thousand busy threads would starve each other, and a cancellation would wait behind their requests in the service.
"""

import asyncio
import itertools
import math
import os
import threading
import time
from bisect import insort
from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar, Token
from typing import Final, NamedTuple

from postseal.device.interrupts import Latch, interruptible

MAX_STARTING: Final = 32
STARTING_S: Final = 0.1
"""A request counts as starting until it ends, but at most this long. So 320 start per second, or more."""
WAKING_S: Final = 1.0
"""A request also counts while its caller wakes up, for at most this long. So a busy event loop gets fewer requests."""
CHECK_S: Final = 0.01

_rank: Final = ContextVar[float]("rank")
_numbers: Final = itertools.count()


class _Ticket(NamedTuple):
    rank: float
    number: int  # Unique, so that sorting never compares the further fields.
    wake: Callable[[], object]


def ranked(*, is_urgent: bool = False) -> Token[float]:
    """Return a context manager whose requests go before those of later calls, or before all others if `is_urgent`."""
    return _rank.set(-math.inf if is_urgent else _rank.get(time.monotonic()))


class Pacer:
    """Lets MAX_STARTING requests start at once, those of the oldest call first. Threads and event loops may share it.

    There is no lock, because a fork or an interrupt could leave it locked. A race only starts a request early.
    """

    def __init__(self) -> None:
        self._pid = os.getpid()
        self._waiting: list[_Ticket] = []  # sorted
        self._started_s: dict[_Ticket, float] = {}
        self._timer: threading.Timer | None = None

    @interruptible
    def turn(self) -> Generator[None]:
        """Block until a request may start. Make the request inside the block."""
        may_start = Latch()
        with self._queued(may_start.set) as ticket:
            may_start.wait()
            self._started_s[ticket] = time.monotonic()
            yield

    @asynccontextmanager
    async def async_turn(self) -> AsyncGenerator[None]:
        """Like `turn`, but wait without a thread."""
        loop, may_start = asyncio.get_running_loop(), asyncio.Event()

        def wake() -> None:
            with suppress(RuntimeError):  # The loop is closed.
                loop.call_soon_threadsafe(may_start.set)

        with self._queued(wake) as ticket:
            await may_start.wait()
            self._started_s[ticket] = time.monotonic()
            yield

    @contextmanager
    def _queued(self, wake: Callable[[], object]) -> Generator[_Ticket]:
        if self._pid != os.getpid():  # A forked child does not wait for its parent's calls.
            self._waiting, self._pid = [], os.getpid()
        ticket = _Ticket(_rank.get(time.monotonic()), next(_numbers), wake)
        try:
            insort(self._waiting, ticket)
            self._admit()
            yield ticket
        finally:
            with suppress(ValueError):
                self._waiting.remove(ticket)
            self._started_s.pop(ticket, None)
            self._admit()

    def _admit(self, *, has_limit: bool = True) -> None:
        for ticket, started_s in self._started_s.copy().items():
            if time.monotonic() - started_s >= STARTING_S:
                self._started_s.pop(ticket, None)
        while (first := self._waiting[:1]) and not (has_limit and len(self._started_s) >= MAX_STARTING):
            [ticket] = first
            self._started_s[ticket] = time.monotonic() + WAKING_S
            ticket.wake()  # Do this before the removal, so that an interrupt cannot leave a caller waiting.
            with suppress(ValueError):
                self._waiting.remove(ticket)
        if first and not ((timer := self._timer) and timer.is_alive()):
            timer = self._timer = threading.Timer(CHECK_S, self._on_timer)
            timer.name, timer.daemon = "postseal-pacer", True
            try:
                timer.start()
            except RuntimeError:  # No thread can start.
                self._admit(has_limit=False)

    def _on_timer(self) -> None:
        if self._timer is threading.current_thread():  # Otherwise each race would add a permanent chain of timers.
            self._timer = None
            self._admit()
