"""Concurrent callers of one tenant share a transaction, to enqueue deliveries or to read commands.

A group forms while the previous group commits, so a caller on an idle service does not wait, and no caller joins a read
that has already begun. Unlike ingest, a group never mixes tenants, because enqueueing waits for the signing key.
"""

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from postseal.database.pool import POOL_WAIT_S
from postseal.errors import Unavailable
from postseal.limits import current_caller

GROUP_ITEMS: Final = 400
"""A group of this size takes no further submission. This bounds how long its destinations are locked."""
MAX_GROUPS: Final = 2
"""Concurrent groups per tenant. The process signs one group while the database inserts the other."""
GATHER_S: Final = 0.002
"""After a group of several callers, a group that is not full waits this long for more."""


@dataclass(slots=True)
class _Submission[Item, Outcome]:
    items: Sequence[Item]
    outcomes: asyncio.Future[Sequence[Outcome]]
    submitted_s: float = field(default_factory=time.monotonic)


class Groups[Item, Outcome]:
    """Forms the groups of one tenant. `commit` returns one outcome for each item, or raises Unavailable."""

    def __init__(self, commit: Callable[[Sequence[Item]], Awaitable[Sequence[Outcome]]]) -> None:
        self._commit = commit
        self._queue: deque[_Submission[Item, Outcome]] = deque()
        self._queued_items = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def submit(self, items: Sequence[Item]) -> Sequence[Outcome]:
        """Commit `items` in order, within one group. Raises Unavailable. Cancellation does not affect the group."""
        submission: _Submission[Item, Outcome] = _Submission(items, asyncio.get_running_loop().create_future())
        self._queue.append(submission)
        self._queued_items += len(items)
        self._tasks = [task for task in self._tasks if not task.done()]
        if not self._tasks or (len(self._tasks) < MAX_GROUPS and self._queued_items >= GROUP_ITEMS):
            self._tasks.append(asyncio.create_task(self._drain()))
        return await submission.outcomes

    async def _drain(self) -> None:
        current_caller.set("")  # The groups must not wait behind other requests of the caller that started this task.
        fault = None
        while group := self._take(fault):
            try:
                outcomes, fault = iter(await self._commit([item for each in group for item in each.items])), None
            except Unavailable as error:
                fault = error
                for submission in group:
                    if not submission.outcomes.cancelled():
                        submission.outcomes.set_exception(error)
                continue
            for submission in group:
                own = [next(outcomes) for _ in submission.items]
                if not submission.outcomes.cancelled():
                    submission.outcomes.set_result(own)
            if len(group) > 1 and self._queued_items < GROUP_ITEMS:
                await asyncio.sleep(GATHER_S)

    def _take(self, fault: Unavailable | None) -> list[_Submission[Item, Outcome]]:
        """Form the next group. Callers that have waited too long fail, with the previous group's `fault` if any."""
        group: list[_Submission[Item, Outcome]] = []
        size = 0
        while self._queue and size < GROUP_ITEMS:
            submission = self._queue.popleft()
            self._queued_items -= len(submission.items)
            if submission.outcomes.cancelled():
                continue
            if time.monotonic() - submission.submitted_s > POOL_WAIT_S:
                problem = "the request waited too long behind the tenant's other requests: retry it"
                submission.outcomes.set_exception(fault or Unavailable(problem, is_excess=True))
                continue
            group.append(submission)
            size += len(submission.items)
        return group
