"""What is sent next: how many events go in one request, and which of them wait because the way does not carry them.

A batch that is lost or refused on its way is sent again in smaller parts. If a single event is not carried, the
smallest other one is tried. Where that passes, the first one is held back and tried again after growing pauses, while
the others go on. A project that fails while others do not is held back in the same way.
"""

import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from postseal.device.backoff import Backoff
from postseal.device.outbox import Outbox
from postseal.device.writing import Waiting
from postseal.errors import NotCarried, Unreachable

BATCH_EVENTS: Final = 100
PROBED_EVENTS: Final = 1_000
"""After a failure the smallest of so many events is tried. The service takes none much further above a gap."""
FIRST_BYTES: Final = 16_384
"""A slow link carries these within the 15 s that the service gives a request."""
MAX_BYTES: Final = 1_048_576
QUICK_S: Final = 5.0
"""Batches grow while they take less."""
LONGEST_HOLD_S: Final = 600.0
"""Each attempt costs a device as much as sending the event."""


@dataclass(slots=True)
class _Held:
    """An event or a project that is not sent before `until_s`."""

    project: str
    error: Unreachable
    backoff: Backoff = field(default_factory=lambda: Backoff(LONGEST_HOLD_S))
    until_s: float = 0.0

    def hold(self) -> None:
        """Begin the next pause."""
        self.until_s = time.monotonic() + self.backoff.pause_s(self.error.retry_after_s)

    @property
    def is_due(self) -> bool:
        return self.until_s <= time.monotonic()


class Batches:
    """The next batches of a device's streams."""

    def __init__(self, outbox: Outbox) -> None:
        self.is_carried = False
        """Whether the service took a batch in this round."""
        self.is_partial = False
        """Whether the last round failed only for what is held back. The others need not wait for it."""
        self.skipped: set[str] = set()
        """Projects that were paused when the round began. A pause that ends meanwhile needs another round."""
        self._outbox = outbox
        self._max_bytes = FIRST_BYTES
        self._safe_bytes = MAX_BYTES
        """Half of what was not carried last. Beyond it batches grow slowly, as TCP's congestion window does."""
        self._projects: dict[str, _Held] = {}
        self._events: dict[int, _Held] = {}
        self._lost: dict[int, _Held] = {}
        """Events that were sent alone and not carried, since any other was."""
        self._failed_probes: Counter[int] = Counter()
        """A firewall may refuse the smallest event too, so the next round tries another one."""

    def begin_round(self) -> None:
        """Forget what was not certain in the round before."""
        self.is_carried = self.is_partial = False
        self.skipped = set(filter(self.is_held, self._projects))
        self._lost.clear()

    def is_held(self, project: str) -> bool:
        """Whether a project waits because it failed while others did not."""
        return project in self._projects and not self._projects[project].is_due

    def has_due(self) -> bool:
        """Whether anything waits that may be sent now."""
        held = Counter(each.project for each in self._events.values() if not each.is_due)
        return any(
            stream.pending > held[stream.project] and stream.blocked is None and not self.is_held(stream.project)
            for stream in self._outbox.streams()
        )

    def next(self, project: str, after: int = 0) -> list[Waiting]:
        """The events above sequence `after` that go together now, in order."""
        most = PROBED_EVENTS if self._lost else BATCH_EVENTS + len(self._events)
        waiting = self._outbox.due(project, most, after)
        numbers = {event.number for event in waiting}
        for number in [number for number, held in self._events.items() if held.project == project]:
            if number not in numbers:
                del self._events[number]  # another process has sent it
        due = [event for event in waiting if event.number not in self._lost and self._is_due(event)]
        if self._lost:
            return sorted(due, key=lambda event: (self._failed_probes[event.number], len(event.envelope)))[:1]
        if due and due[0].number in self._events:
            return due[:1]  # alone, so that it takes no other with it
        batch, size_bytes = list[Waiting](), 0
        for event in due[:BATCH_EVENTS]:
            size_bytes += len(event.envelope) + 1
            if batch and (size_bytes > self._max_bytes or event.number in self._events):
                break
            batch.append(event)
        return batch

    def _is_due(self, event: Waiting) -> bool:
        held = self._events.get(event.number)
        return held is None or held.is_due

    def on_carried(self, events: Sequence[Waiting], took_s: float) -> None:
        """The service has answered to these. What was not carried before is held back."""
        self.is_carried = True
        if (
            took_s < QUICK_S and _size_bytes(events) > self._max_bytes // 2
        ):  # a small batch tells nothing of larger ones
            grown_bytes = max(min(self._max_bytes * 2, self._safe_bytes), self._max_bytes * 9 // 8)
            self._max_bytes = min(grown_bytes, MAX_BYTES)
        for event in events:
            self._events.pop(event.number, None)
            del self._failed_probes[event.number]
        self._hold_lost()

    def on_lost(self, events: Sequence[Waiting], error: NotCarried) -> None:
        """These were not carried: send less at once. Raises the error where two different events alone were not."""
        size_bytes = _size_bytes(events)
        self._safe_bytes, self._max_bytes = size_bytes // 2, size_bytes // 4
        if len(events) > 1:
            return
        if self._lost:
            self._safe_bytes = MAX_BYTES  # it was not the size
            self._failed_probes[events[0].number] += 1
            raise error
        [event] = events
        problem = f"event {event.sequence} of {event.project}: {error.problem}"
        self._lost[event.number] = _Held(event.project, Unreachable(problem, None, error.advice, code=error.code))

    def end_round(self, failed: dict[str, Unreachable]) -> None:
        """Hold back the projects that failed while others did not. Raises Unreachable if anything was not carried."""
        self._projects = {name: held for name, held in self._projects.items() if name in failed or name in self.skipped}
        in_trouble = self._projects.keys() | {held.project for held in self._events.values()}
        is_known = failed.keys() | {lost.project for lost in self._lost.values()} <= in_trouble
        self.is_partial = self.is_carried or is_known
        if self.is_partial:
            self._hold_lost()
            for project, error in failed.items():
                told = Unreachable(f"{project}: {error.problem}", error.retry_after_s, error.advice, code=error.code)
                held = self._projects.setdefault(project, _Held(project, told, Backoff()))
                held.error = told
                held.hold()
        else:
            for error in failed.values():
                raise error
        for held in (*self._lost.values(), *self._projects.values(), *self._events.values()):
            raise held.error

    def _hold_lost(self) -> None:
        for number, lost in self._lost.items():
            self._events.setdefault(number, lost).hold()
        self._lost.clear()

    def held_events(self, project: str) -> list[Waiting]:
        """The events of a project that are held back."""
        return [event for event in self._outbox.due(project, BATCH_EVENTS) if event.number in self._events]


def _size_bytes(events: Sequence[Waiting]) -> int:
    return sum(len(event.envelope) + 1 for event in events)
