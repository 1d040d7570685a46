"""Random worker failures, database failures and operator actions for the chaos tests."""

import asyncio
import os
import random
import signal
import sys
import time
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from uuid import UUID

import psycopg
from worker_process import DONE_WITHIN_S, Setting

from fleet import local_operator
from outgoing import Destination, delivery_request
from own_server import OwnServer
from postseal.database.pool import Database
from postseal.delivery import deliveries, destinations
from postseal.delivery.deliveries import Cancelled
from postseal.delivery.enqueue import MAX_ENQUEUED, NotEnqueued, Outbox
from postseal.errors import AdminError, Unavailable
from postseal.rules.delivery import EnqueueCode

PAUSE_S = 0.05


@dataclass
class Workers:
    """Unreliable workers that are replaced when they exit. Their notes and logs go to files."""

    setting: Setting
    alive: list[Process] = field(default_factory=list[Process])

    @property
    def notes(self) -> list[str]:
        """See `frail_worker`."""
        return (self.setting.folder / "notes").read_text().split()

    @property
    def log(self) -> Path:
        """Return the combined log of all workers."""
        return self.setting.folder / "log"

    async def _start(self) -> None:
        environment = self.setting.environment | {
            "POSTSEAL_SIGNING_KEYS_DIR": str(self.setting.folder),
            "POSTSEAL_SEND_TIMEOUT_S": "3",
            "POSTSEAL_STOP_GRACE_S": "1",
        }
        program = [sys.executable, Path(__file__).with_name("frail_worker.py"), self.setting.folder / "notes", "worker"]
        with self.log.open("ab") as log:
            self.alive.append(await asyncio.create_subprocess_exec(*program, env=environment, stdout=log, stderr=log))

    async def _replace(self) -> None:
        while True:
            for process in [each for each in self.alive if each.returncode is not None]:
                self.alive.remove(process)
                await self._start()
            await asyncio.sleep(PAUSE_S)

    @asynccontextmanager
    async def running(self, count: int) -> AsyncGenerator[None]:
        """Run workers and stop them within a bounded time on exit."""
        replacing: asyncio.Task[None] | None = None
        try:
            for _ in range(count):
                await self._start()
            replacing = asyncio.create_task(self._replace())
            yield
        finally:
            if replacing is not None:
                replacing.cancel()
                await asyncio.wait({replacing})
            try:
                self._signal(signal.SIGTERM)
                async with asyncio.timeout(DONE_WITHIN_S):
                    await self._wait()
            finally:
                self._signal(signal.SIGKILL)
                await self._wait()

    def _signal(self, which: signal.Signals) -> None:
        for process in self.alive:
            with suppress(ProcessLookupError):
                process.send_signal(which)

    async def _wait(self) -> None:
        for process in self.alive:
            await process.wait()


END_SESSIONS = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'postseal_delivery' AND random() < 0.5
"""
# Without a new snapshot, every poll would return the same rows.
END_ONE_THAT_COMMITS = """
DO $$ BEGIN
    FOR look IN 1..2000 LOOP
        PERFORM pg_stat_clear_snapshot();
        PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
        WHERE usename = 'postseal_delivery' AND state = 'active' AND query = 'COMMIT' LIMIT 1;
        EXIT WHEN FOUND;
    END LOOP;
END $$
"""
WAITING = """
SELECT q.stream, d.disabled_at IS NOT NULL, q.mode, q.stage, count(*), min(q.due_at) - now()
FROM postseal.queue q JOIN postseal.destinations d USING (tenant, stream) GROUP BY 1, 2, 3, 4
"""


@dataclass
class Chaos:
    """One chaos run, with its confirmed deliveries, confirmed cancellations and action counts."""

    server: OwnServer
    targets: list[Destination]
    outbox: Outbox
    database: Database
    admin: Database
    workers: Workers
    chance: random.Random
    enqueued: dict[UUID, Destination] = field(default_factory=dict[UUID, Destination])
    cancelled: set[UUID] = field(default_factory=set[UUID])
    acts: Counter[str] = field(default_factory=Counter[str])

    async def run(self, seconds: float) -> None:
        """Run random actions in sequence."""
        often = [self.enqueue_some] * 8 + [self.kill, self.terminate, self.end_sessions, self.end_a_commit] * 2
        acts = [*often, self.freeze, self.restart, self.crash, self.disable, self.enable]
        acts += [self.enable, self.cancel]
        until_s = time.monotonic() + seconds
        while time.monotonic() < until_s:
            act = self.chance.choice(acts)
            self.acts[act.__name__] += 1
            await act()
            await asyncio.sleep(self.chance.uniform(0, 0.4))
        await self.enable()

    async def enqueue_much(self) -> None:
        """Enqueue enough deliveries per destination to cause back-to-back claims."""
        for target in self.targets:
            await self.enqueue(target, MAX_ENQUEUED)

    async def enqueue(self, target: Destination, count: int) -> None:
        """Enqueue deliveries and make sure that they commit."""
        requests = [delivery_request(target.name, **self._options()) for _ in range(count)]
        for each in await _until_done(lambda: self.outbox.enqueue(target.tenant, target.project, requests, "owner-1")):
            if isinstance(each, NotEnqueued):  # the database was unavailable until then
                assert each.code is EnqueueCode.EXPIRED
            else:
                self.enqueued[each.delivery] = target

    def _options(self) -> dict[str, Any]:
        expires_at_ms = round((time.time() + self.chance.uniform(5, 12)) * 1000)
        return {
            "attempt_limit": self.chance.choice([3, 8, 20]),
            "expires_at_ms": expires_at_ms if self.chance.random() < 0.05 else None,
        }

    async def enqueue_some(self) -> None:
        """Enqueue a large or a small batch."""
        for _ in range(self.chance.choice([1, 1, 5])):
            await self.enqueue(self.chance.choice(self.targets), self.chance.choice([1, 30, 100]))

    async def kill(self) -> None:
        """Kill a worker."""
        self._signal_one(signal.SIGKILL)

    async def terminate(self) -> None:
        """Stop a worker gracefully."""
        self._signal_one(signal.SIGTERM)

    def _signal_one(self, which: signal.Signals) -> None:
        with suppress(ProcessLookupError):
            self.chance.choice(self.workers.alive).send_signal(which)

    async def end_sessions(self) -> None:
        """Terminate half of the sessions."""
        self._as_owner(END_SESSIONS)

    async def end_a_commit(self) -> None:
        """Terminate a session during its commit."""
        await asyncio.to_thread(self._as_owner, END_ONE_THAT_COMMITS)

    async def freeze(self) -> None:
        """Suspend PostgreSQL."""
        with suppress(psycopg.OperationalError), self.server.frozen():
            await asyncio.sleep(self.chance.uniform(0.2, 2))

    async def restart(self) -> None:
        """PostgreSQL is restarted."""
        await asyncio.to_thread(self.server.stop)
        await asyncio.to_thread(self.server.start)

    async def crash(self) -> None:
        """One process of PostgreSQL is killed, so that it recovers."""
        with suppress(psycopg.OperationalError, ProcessLookupError):
            os.kill(self.chance.choice(self.server.processes()[1:]), signal.SIGKILL)

    async def disable(self) -> None:
        """Disable a destination."""
        await self._switch(self.chance.choice(self.targets), destinations.disable_destination)

    async def enable(self) -> None:
        """Enable all destinations."""
        for target in self.targets:
            await self._switch(target, destinations.enable_destination)

    async def _switch(self, target: Destination, act: Callable[..., Awaitable[object]]) -> None:
        name = destinations.DestinationName(target.project, target.name)
        await _until_done(lambda: act(local_operator(self.admin, target.tenant), name))

    async def cancel(self) -> None:
        """Try to cancel pending deliveries."""
        for delivery in self.chance.sample(sorted(self.enqueued), 5):
            target = self.enqueued[delivery]
            names = ("os:operator", target.tenant, target.project, delivery)
            with suppress(AdminError):  # in flight or already settled
                ended = await _until_done(
                    lambda names=names: self.admin.transact(
                        lambda connection: deliveries.cancel_as(connection, *names), tenant=None
                    )
                )
                if ended is Cancelled.CANCELLED:
                    self.cancelled.add(delivery)

    async def until_all_ended(self, within_s: float) -> float:
        """Wait until the queue is empty and return the elapsed time."""
        began_s = time.monotonic()
        while (waiting := self._as_owner(WAITING)) != []:
            assert time.monotonic() < began_s + within_s, waiting
            # A receiver may have reported that it is gone after the last action.
            gone = {stream for stream, disabled, *_ in waiting or () if disabled}
            for target in self.targets:
                if target.stream in gone:
                    await self._switch(target, destinations.enable_destination)
            await asyncio.sleep(PAUSE_S)
        return time.monotonic() - began_s

    def _as_owner(self, statement: str) -> list[tuple[Any, ...]] | None:
        """Return a statement's rows, or None if the database is unavailable."""
        with suppress(psycopg.OperationalError), psycopg.connect(self.server.access.owner, autocommit=True) as owner:
            cursor = owner.execute(statement.encode())
            return cursor.fetchall() if cursor.description else []
        return None


async def _until_done[T](work: Callable[[], Awaitable[T]]) -> T:
    async with asyncio.timeout(DONE_WITHIN_S):
        while True:
            with suppress(Unavailable):
                return await work()
            await asyncio.sleep(PAUSE_S)
