"""Staying connected: what waits is sent and what comes is handled, in threads beside the application.

Each keeps trying for as long as it is wanted. An event of this process is sent at once, one that another process left
is seen within LOOK_S. At the end there is a moment for what was sent last; a network that does not answer is not waited
for.
"""

import logging
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final, Self

from postseal.device.backoff import Backoff
from postseal.device.calls import Calls
from postseal.device.receiving import MAX_WAIT_S, Handler, Received, Receiver
from postseal.device.syncing import Syncer
from postseal.errors import DeviceError, Unreachable

LOOK_S: Final = 1.0
IDLE_S: Final = 60.0
"""How long nothing is asked where there is nothing to send, or where nothing is taken."""
TROUBLE_S: Final = 60.0
"""The pause after what only a person can mend; who did is not asked to say so."""
END_S: Final = 3.0
"""How long it may still take at the end, before calls are cut off."""
JOIN_S: Final = 0.05

_log = logging.getLogger("postseal.device")


@dataclass(frozen=True, slots=True)
class Ending:
    """How far the end has come."""

    is_near: threading.Event = field(default_factory=threading.Event)
    """Nothing new is begun."""
    is_now: threading.Event = field(default_factory=threading.Event)
    """What is under way is given up."""


Work = Callable[[Ending], bool]
"""One round, which waits by itself while there is nothing to do; whether there is more to do, end or no end."""


class Connected:
    """Threads that do round after round of their work while it is entered, with pauses after what fails.

    Each comes with the calls that it makes. `woken` ends its waiting.
    """

    def __init__(self, works: dict[Calls, Work], woken: threading.Event) -> None:
        self._ending = Ending()
        self._woken = woken
        self._threads = {
            threading.Thread(target=self._run, args=[work], name="postseal", daemon=True): calls
            for calls, work in works.items()
        }

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._ending.is_near.set()
        self._woken.set()
        late_s = time.monotonic() + END_S
        for thread, calls in self._threads.items():
            while thread.is_alive():
                if time.monotonic() > late_s:
                    self._ending.is_now.set()
                    if calls.is_connecting:
                        break  # that cannot be cut off; the thread ends behind it, and does nothing more
                calls.cut(only_waiting=not self._ending.is_now.is_set())
                thread.join(JOIN_S)

    def _run(self, work: Work) -> None:
        backoff, more = Backoff(), True
        while not self._ending.is_now.is_set() and (more or not self._ending.is_near.is_set()):
            try:
                more = work(self._ending)
                backoff = Backoff()
            except BaseException as error:  # noqa: BLE001 - a thread that ended would be missed by nobody
                if self._ending.is_near.is_set():
                    return
                more = isinstance(error, Unreachable) and not error.retry_after_s  # one last attempt at the end
                self._ending.is_near.wait(_trouble(error, backoff))


def _trouble(error: BaseException, backoff: Backoff) -> float:
    """How long to pause. What a DeviceError says was logged as a condition."""
    if isinstance(error, Unreachable):
        return backoff.pause_s(error.retry_after_s)
    if not isinstance(error, DeviceError):
        _log.error("internal error in postseal", exc_info=error)
    return TROUBLE_S


def sending(syncer: Syncer, sent: threading.Event) -> Work:
    """Send what waits, then wait until there is more; `sent` is set where this process leaves an event."""

    def work(ending: Ending) -> bool:
        try:
            syncer.sync(patience_s=0.0, stop=ending.is_now)
        except Unreachable:
            if not syncer.batches.is_partial:
                raise
        until_s = time.monotonic() + IDLE_S
        while not (ending.is_near.is_set() or syncer.batches.has_due() or time.monotonic() > until_s):
            sent.wait(LOOK_S)
            sent.clear()
        return syncer.batches.has_due()

    return work


def receiving(receiver: Receiver, handler: Handler) -> Work:
    """Wait for deliveries, and hand them to `handler`."""

    def handle(event: Received) -> object:
        try:
            return handler(event)
        except Exception:
            raise
        except BaseException as error:  # such as SystemExit, which would end this thread and not the program
            raise RuntimeError(f"the handler raised {type(error).__name__}") from error

    def work(ending: Ending) -> bool:
        if ending.is_near.is_set():
            return False
        began_s = time.monotonic()
        if not receiver.receive(handle, wait_s=MAX_WAIT_S, stop=ending.is_near).claimed:
            # The service may have too many that wait, and answer at once.
            ending.is_near.wait(began_s + LOOK_S - time.monotonic())
        return False

    return work
