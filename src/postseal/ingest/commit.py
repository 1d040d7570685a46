"""Group commit: checks 5 and 6 of `receive()` for many envelopes in one transaction.

Entries from all requests go into one queue for each tenant. A lane (`lane.py`) takes one submission from each tenant in
turn, commits the group in one transaction, and each waiter is answered only when that commit is certain.
"""

import asyncio
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self

from postseal.errors import Unavailable
from postseal.ingest.judging import AuditOnly, Entry
from postseal.ingest.lane import Lane
from postseal.metrics import Metrics
from postseal.outcomes import Receipt, Refusal, Verdict, unavailable

GROUP_ENTRIES = 256
"""A group takes no further submission once it has so many entries: that bounds how long its streams are locked."""
GATHER_BELOW = 64
"""A group that has fewer entries waits for more."""
GATHER_S = 0.0005
"""How long it waits. Under load the queue fills while the previous group commits, and this adds nothing; where there is
little, every single request pays for it."""
QUEUE_ENTRIES = 20_000
"""About a second's work, shared by the tenants that have entries waiting. A call that exceeds its tenant's share is
told `unavailable` at once, unless nothing else of that tenant waits."""
MAX_WAIT_S = 10.0
"""What has waited longer is told so and not begun: its sender has given up, and will send it again."""
LOCKED_WAIT_S = 2.0
"""How long envelopes of a locked stream are retried before they are `unavailable`."""
LOCKED_RETRY_S = 0.05


@dataclass(slots=True)
class _Submission:
    entries: Sequence[Entry]
    verdicts: asyncio.Future[list[Verdict | None]]
    submitted_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _Queue:
    """The submissions of one tenant, in the order in which they came."""

    submissions: deque[_Submission] = field(default_factory=deque[_Submission])
    entries: int = 0


class Committer:
    """Commits entries in groups over `lanes` lanes. Enter it to start; leaving it commits what is queued."""

    def __init__(self, new_lane: Callable[[], Lane], *, lanes: int, metrics: Metrics) -> None:
        self._new_lane = new_lane
        self._lane_count = lanes
        self._metrics = metrics
        self._lanes: list[asyncio.Task[None]] = []
        self._queues: OrderedDict[str, _Queue] = OrderedDict()
        """Of the tenants that have submissions waiting, in the order of their turns."""
        self.queued_entries = 0
        self._arrived = asyncio.Event()
        self._gathering = asyncio.Lock()
        self._stopping = False

    async def __aenter__(self) -> Self:
        self._lanes = [asyncio.create_task(self._run_lane()) for _ in range(self._lane_count)]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._stopping = True
        self._arrived.set()
        await asyncio.gather(*self._lanes)

    async def commit(self, entries: Sequence[Entry]) -> list[Verdict]:
        """One verdict an entry, in order, when all of them are committed with their audit, or `unavailable`.

        Entries of one call are judged in their order. A caller that goes away does not take back what it submitted.
        Envelopes of a locked stream are submitted again while the caller waits.
        """
        verdicts: list[Verdict | None] = [None] * len(entries)
        with suppress(Unavailable):
            verdicts = await self._submit(entries)
            give_up_s = time.monotonic() + LOCKED_WAIT_S
            while not all(verdicts) and time.monotonic() < give_up_s:
                await asyncio.sleep(LOCKED_RETRY_S)
                skipped = [entry for entry, verdict in zip(entries, verdicts, strict=True) if verdict is None]
                retried = iter(await self._submit(skipped))
                verdicts = [verdict or next(retried) for verdict in verdicts]
        return [
            verdict or unavailable(entry.correlation_id, entry.event_identity)
            for entry, verdict in zip(entries, verdicts, strict=True)
        ]

    async def audit(self, entry: AuditOnly) -> Refusal:
        """The refusal that `entry` stands for, once its audit event is committed, or `unavailable`."""
        (refusal,) = await self.commit([entry])
        assert isinstance(refusal, Refusal)  # noqa: S101 - a refusal is never acknowledged
        return refusal

    async def probe(self) -> None:
        """Raise Unavailable unless a group commits now: an empty one goes the way of all others."""
        await self._submit(())

    async def _submit(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        # All entries of a call have the same caller; the empty group of a probe has a turn of its own.
        tenant = entries[0].caller.tenant if entries else ""
        queue = self._queues.get(tenant) or _Queue()
        share = QUEUE_ENTRIES // len(self._queues.keys() | {tenant})
        if self._stopping or (queue.entries and queue.entries + len(entries) > share):
            raise Unavailable("the service has too much to do for this tenant, or is stopping")
        submission = _Submission(entries, asyncio.get_running_loop().create_future())
        self._queues[tenant] = queue
        queue.submissions.append(submission)
        queue.entries += len(entries)
        self.queued_entries += len(entries)
        self._arrived.set()
        return await asyncio.shield(submission.verdicts)

    async def _run_lane(self) -> None:
        async with self._new_lane() as lane:
            while group := await self._gather():
                try:
                    verdicts = await lane.commit([entry for each in group for entry in each.entries])
                except Unavailable as error:
                    _fail(group, error)
                else:
                    self._count(verdicts)
                    _answer(group, verdicts)

    async def _gather(self) -> list[_Submission]:
        """The next group; empty when the committer stops and nothing is left. One lane gathers at a time."""
        async with self._gathering:
            while True:
                while not self._queues:
                    if self._stopping:
                        return []
                    self._arrived.clear()
                    await self._arrived.wait()
                if self.queued_entries < GATHER_BELOW and not self._stopping:
                    await asyncio.sleep(GATHER_S)
                if group := self._take():
                    return group

    def _take(self) -> list[_Submission]:
        """One submission of each tenant in turn, up to a group's size. What has waited too long is told so instead."""
        group: list[_Submission] = []
        size, now_s = 0, time.monotonic()
        while self._queues and size < GROUP_ENTRIES:
            submission = self._next()
            if now_s - submission.submitted_s > MAX_WAIT_S:
                _fail([submission], Unavailable("the service has too much to do"))
                continue
            size += len(submission.entries)
            group.append(submission)
        if group:
            self._metrics.group_entries.observe(size)
            self._metrics.group_wait.observe(now_s - min(submission.submitted_s for submission in group))
        return group

    def _next(self) -> _Submission:
        """The first submission of the tenant whose turn it is. Its next turn comes after those of all others."""
        tenant, queue = self._queues.popitem(last=False)
        submission = queue.submissions.popleft()
        queue.entries -= len(submission.entries)
        self.queued_entries -= len(submission.entries)
        if queue.submissions:
            self._queues[tenant] = queue
        return submission

    def _count(self, verdicts: list[Verdict | None]) -> None:
        for outcome, count in Counter(v.outcome for v in verdicts if isinstance(v, Receipt)).items():
            self._metrics.envelopes[outcome].inc(count)


def _answer(group: list[_Submission], verdicts: list[Verdict | None]) -> None:
    remaining = iter(verdicts)
    for submission in group:
        submission.verdicts.set_result([next(remaining) for _ in submission.entries])


def _fail(group: list[_Submission], error: Unavailable) -> None:
    for submission in group:
        submission.verdicts.set_exception(error)
