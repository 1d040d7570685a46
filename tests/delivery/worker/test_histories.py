"""Model-based tests of workers that crash, freeze past their leases and resume.

Each seed produces about eighty steps on real PostgreSQL. After each step, the queue, settlements and counters must be
consistent. At the end, every delivery is settled once and each worker knows which deliveries it settled. A failure
prints its seed: POSTSEAL_TEST_SEED=... repeats the run.
"""

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass, field
from itertools import count
from typing import Any
from uuid import UUID

import psycopg
import pytest
from queueing import FakeSender, at_once, delivering, fill, make_all_due, make_destination, make_worker

from fleet import as_owner
from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Connection, Database
from postseal.delivery import schedule, worker
from postseal.delivery.push.http import PushRequest
from postseal.delivery.queue import QueueKey
from postseal.delivery.worker import BatchReport, Counts, Worker
from postseal.errors import Unavailable
from postseal.rules.delivery import AttemptResult, Code
from until import until_async

pytestmark = pytest.mark.anyio


STEPS = 80
WORKERS = 3
LIMIT = 4
TENANTS = count()
RESULTS = (
    AttemptResult(),
    AttemptResult(),
    AttemptResult(Code.STATUS_5XX),
    AttemptResult(Code.SEND_TIMEOUT),
    AttemptResult(Code.REJECTED),
)


class FaultyDatabase:
    """A database wrapper that can disconnect, or freeze on demand or at a given exchange."""

    def __init__(self, database: Database, freezes_at: int | None) -> None:
        self._database = database
        self.freezes_at = freezes_at
        self._exchanges = 0
        self.thawed = asyncio.Event()
        self.thawed.set()
        self.lost = False
        self.waiting = 0
        self.busy = 0

    async def exchange[T](self, work: Callable[[Connection], Coroutine[Any, Any, T]], **options: Any) -> T:
        """Run an exchange on the wrapped database."""
        return await self._through(self._database.exchange, work, options)

    async def transact[T](self, work: Callable[[Connection], Coroutine[Any, Any, T]], **options: Any) -> T:
        """Run a transaction on the wrapped database."""
        return await self._through(self._database.transact, work, options)

    async def _through[T](self, do: Callable[..., Coroutine[Any, Any, T]], work: Any, options: dict[str, Any]) -> T:
        if self._exchanges == self.freezes_at:
            self.thawed.clear()
        self._exchanges += 1
        if not self.thawed.is_set():
            self.waiting += 1
            try:
                await self.thawed.wait()
            finally:
                self.waiting -= 1
        if self.lost:
            raise Unavailable("the process is gone")
        self.busy += 1
        try:
            return await do(work, **options)
        finally:
            self.busy -= 1


@dataclass
class Actor:
    """A worker that is processing one batch."""

    worker: Worker
    database: FaultyDatabase
    batch: asyncio.Task[BatchReport | None]
    sender: FakeSender
    in_flight: list[tuple[PushRequest, asyncio.Future[AttemptResult]]] = field(default_factory=list)

    @property
    def is_idle(self) -> bool:
        """Whether the worker is idle until the next step."""
        is_unanswered = all(not answer.done() for _, answer in self.in_flight)
        sending = bool(self.sender.now.total()) and not self.database.busy and is_unanswered
        return self.batch.done() or bool(self.database.waiting) or sending


@dataclass
class Model:
    """The observed state and its invariants."""

    owner: psycopg.Connection[tuple[Any, ...]]
    streams: list[int]
    total: int = 0
    attempts: dict[QueueKey, int] = field(default_factory=dict[QueueKey, int])
    settled: dict[QueueKey, tuple[Any, ...]] = field(default_factory=dict[QueueKey, tuple[Any, ...]])
    lost_claims: Counter[UUID] = field(default_factory=Counter[UUID])
    sent: Counter[UUID] = field(default_factory=Counter[UUID])
    received: set[UUID] = field(default_factory=set[UUID])

    def rows(self, select: str) -> list[tuple[Any, ...]]:
        """Rows of the streams of this history."""
        return self.owner.execute(select.encode(), {"streams": self.streams}).fetchall()

    def check(self) -> None:
        """Assert that the tables are consistent, settlements are final and attempt counts never decrease."""
        queued = self.rows(
            "SELECT stream, sequence, attempt, attempt_limit, stage, token FROM queue WHERE stream = ANY (%(streams)s)"
        )
        settled = {
            (stream, sequence): tuple(rest)
            for stream, sequence, *rest in self.rows(
                "SELECT stream, sequence, state, code, attempt, attempt_limit FROM settlements "
                "WHERE stream = ANY (%(streams)s)"
            )
        }
        pending = self.rows(
            "SELECT stream, highest - settled FROM destinations JOIN destination_health USING (tenant, stream) "
            "WHERE stream = ANY (%(streams)s) AND highest > settled"
        )
        keys = {(stream, sequence) for stream, sequence, *_ in queued}
        assert not keys & settled.keys()
        assert len(keys) + len(settled) == self.total
        assert dict(pending) == Counter(stream for stream, _ in keys)
        assert settled.items() >= self.settled.items()
        self.settled = settled
        for stream, sequence, attempt, attempt_limit, stage, token in queued:
            assert self.attempts.get((stream, sequence), 0) <= attempt <= attempt_limit
            assert (token is not None) == (stage == "leased")
            self.attempts[stream, sequence] = attempt
        for key, (_, _, attempt, attempt_limit) in settled.items():
            assert self.attempts.get(key, 0) <= attempt <= attempt_limit

    def deliveries(self) -> dict[QueueKey, UUID]:
        """Return the delivery ids."""
        select = "SELECT stream, sequence, delivery FROM deliveries WHERE stream = ANY (%(streams)s)"
        return {(stream, sequence): delivery for stream, sequence, delivery in self.rows(select)}


class History:
    """One seed's steps."""

    def __init__(
        self, access: Access, database: Database, model: Model, destinations: list[Destination], chance: random.Random
    ) -> None:
        self.access = access
        self.database = database
        self.model = model
        self.destinations = destinations
        self.chance = chance
        self.actors: list[Actor] = []
        self.workers: list[Worker] = []

    async def run(self, steps: int) -> None:
        """Take random steps, then let all work finish."""
        acts = [self.begin] * 5 + [self.answer] * 8 + [self.end_leases] * 3 + [self.freeze] * 2 + [self.thaw] * 2
        acts += [self.crash, self.cancel, self.stop, self.lose_claim, self.make_due, self.enqueue]
        try:
            for _ in range(steps):
                await self.chance.choice(acts)()
                await self._wait_until_idle()
                self.model.check()
            await self._finish()
        finally:
            for actor in self.actors:
                actor.database.thawed.set()
                actor.batch.cancel()
            if self.actors:
                await asyncio.wait({actor.batch for actor in self.actors})

    async def begin(self) -> None:
        """Start a batch on another worker."""
        if len(self.actors) >= WORKERS:
            return
        # The exchanges are the scan, the claim, the target lookup and then the settlements.
        faulty = FaultyDatabase(self.database, self.chance.choice([None, None, 1, 2, 2, 3]))

        async def send(request: PushRequest) -> AttemptResult:
            self.model.sent[request.delivery] += 1
            answer: asyncio.Future[AttemptResult] = asyncio.get_running_loop().create_future()
            actor.in_flight.append((request, answer))
            try:
                return await answer
            finally:
                actor.in_flight.remove((request, answer))

        sender = FakeSender(send)
        worker = make_worker(faulty, sender, seed=self.chance.random(), destination_concurrency=4)
        actor = Actor(worker, faulty, asyncio.create_task(worker.run_once()), sender)
        self.actors.append(actor)
        self.workers.append(worker)

    async def answer(self) -> None:
        """A receiver answers, to a worker that may have frozen."""
        in_flight = [
            (request, answer) for actor in self.actors for request, answer in actor.in_flight if not answer.done()
        ]
        if in_flight:
            request, answer = self.chance.choice(in_flight)
            result = self.chance.choice(RESULTS)
            if result.delivered:
                self.model.received.add(request.delivery)
            answer.set_result(result)

    async def end_leases(self) -> None:
        """Expire some leases."""
        self.model.owner.execute(
            "UPDATE queue SET due_at = clock_timestamp() - interval '1 s' "
            "WHERE stage = 'leased' AND stream = ANY (%s) AND (sequence + %s) %% 3 <> 0",
            [self.model.streams, self.chance.randrange(3)],
        )

    async def make_due(self) -> None:
        """Time passes: retries are due."""
        self.model.owner.execute(
            "UPDATE queue SET due_at = clock_timestamp() - interval '1 s' WHERE stage = 'retry' AND stream = ANY (%s)",
            [self.model.streams],
        )

    async def freeze(self) -> None:
        """A worker's next exchange with the database waits."""
        if self.actors:
            self.chance.choice(self.actors).database.thawed.clear()

    async def thaw(self) -> None:
        """Resume a frozen worker."""
        for actor in self.actors:
            actor.database.thawed.set()

    async def crash(self) -> None:
        """Crash a worker, abandoning its in-flight deliveries."""
        if self.actors:
            actor = self.chance.choice(self.actors)
            await until_async(lambda: not actor.database.busy)
            actor.database.lost = True
            actor.database.thawed.set()
            await self._end(actor)

    async def cancel(self) -> None:
        """Cancel a worker."""
        if self.actors:
            actor = self.chance.choice(self.actors)
            await until_async(lambda: not actor.database.busy)
            actor.database.thawed.set()
            await self._end(actor)

    async def stop(self) -> None:
        """Stop a worker gracefully."""
        if self.actors:
            actor = self.chance.choice(self.actors)
            actor.worker.stop()
            actor.database.thawed.set()

    async def lose_claim(self) -> None:
        """A failover loses the commit of a claim."""
        leased = self.model.rows(
            "SELECT stream, sequence, attempt, delivery FROM queue JOIN deliveries USING (tenant, stream, sequence) "
            "WHERE stage = 'leased' AND stream = ANY (%(streams)s) ORDER BY 1, 2"
        )
        if leased:
            stream, sequence, attempt, delivery = self.chance.choice(leased)
            self.model.owner.execute(
                "UPDATE queue SET attempt = attempt - 1, token = NULL, due_at = clock_timestamp(), "
                "stage = CASE WHEN code IS NULL THEN 'fresh' ELSE 'retry' END WHERE stream = %s AND sequence = %s",
                [stream, sequence],
            )
            self.model.attempts[stream, sequence] = attempt - 1
            self.model.lost_claims[delivery] += 1

    async def enqueue(self) -> None:
        """Enqueue more deliveries."""
        many = self.chance.randrange(1, 6)
        fill(self.access, self.chance.choice(self.destinations), many, limit=LIMIT)
        self.model.total += many

    async def _end(self, actor: Actor) -> None:
        actor.database.freezes_at = None  # The final settlement must not depend on a timeout.
        actor.batch.cancel()
        await asyncio.wait({actor.batch})
        self.actors.remove(actor)

    async def _wait_until_idle(self) -> None:
        await until_async(lambda: all(actor.is_idle for actor in self.actors))
        for actor in [actor for actor in self.actors if actor.batch.done()]:
            self.actors.remove(actor)
            if not actor.batch.cancelled():
                fault = actor.batch.exception()
                assert fault is None or isinstance(fault, Unavailable)

    async def _finish(self) -> None:
        while self.actors:
            await self.thaw()
            await self._wait_until_idle()
            for actor in self.actors:
                for request, answer in actor.in_flight:
                    if not answer.done():
                        self.model.received.add(request.delivery)
                        answer.set_result(AttemptResult())
            await asyncio.sleep(0.001)
        sender = at_once()
        last = make_worker(self.database, sender, destination_concurrency=100)
        self.workers.append(last)
        while self.model.rows("SELECT 1 FROM queue WHERE stream = ANY (%(streams)s) LIMIT 1"):
            make_all_due(self.access)
            await last.run_once()
        self.model.sent.update(request.delivery for request in sender.begun)
        self.model.received.update(request.delivery for request in sender.begun)
        self._check_end()

    def _check_end(self) -> None:
        self.model.check()
        assert len(self.model.settled) == self.model.total
        states = Counter(state for state, *_ in self.model.settled.values())
        totals = [worker.totals for worker in self.workers]
        assert states["delivered"] == sum(each.delivered for each in totals)
        assert states["dead"] == sum(each.dead + each.ended for each in totals)
        for key, delivery in self.model.deliveries().items():
            state, _, _, attempt_limit = self.model.settled[key]
            assert state != "delivered" or delivery in self.model.received
            assert self.model.sent[delivery] <= attempt_limit + self.model.lost_claims[delivery]


async def campaign(access: Access, seed: int, histories: int) -> Counts:
    """Run several histories from one seed, each with its own tenants."""
    totals = Counts()
    async with delivering(access) as database:
        for number in range(histories):
            print(f"POSTSEAL_TEST_SEED={seed} history {number}")
            tenants = [f"tenant-{next(TENANTS)}" for _ in range(2)]
            destinations = [
                make_destination(access, name, tenant=tenant) for tenant in tenants for name in ("erp", "crm")
            ]
            with as_owner(access) as owner:
                model = Model(owner, [destination.stream for destination in destinations])
                history = History(access, database, model, destinations, random.Random(f"{seed} {number}"))
                for destination in destinations:
                    fill(access, destination, 6, limit=LIMIT)
                model.total = 24
                async with asyncio.timeout(60):
                    await history.run(STEPS)
                for each in history.workers:
                    totals.add(each.totals)
    return totals


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the settlement and scan delays."""
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 0.005)
    monkeypatch.setattr(schedule, "MIN_SCAN_GAP_S", 0.0)


async def test_workers_match_the_model(access: Access, seed: int):
    await campaign(access, seed, 2)


@pytest.mark.soak
async def test_workers_match_the_model_in_a_long_run(access: Access, seed: int):
    totals = await campaign(access, seed, 200)
    assert min(totals.delivered, totals.retried, totals.dead, totals.released, totals.fenced, totals.left)
