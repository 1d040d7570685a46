"""The outbound half, composed: settings and a way to the database become a worker and a sealer.

`postseal worker`, `postseal serve` and the tests all enter here. A deployment that brings its own scheduler, sender or
signing keys passes them; nothing is looked up behind its back.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

from postseal.database.access import Access
from postseal.database.connections import worker_connections
from postseal.database.pool import Database, Part
from postseal.delivery.destinations import deployment_key, deployment_key_file, read_fingerprint
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.delivery.push import Sender, http
from postseal.delivery.push.http import HttpSender
from postseal.delivery.push.secrets import load_deployment_key
from postseal.delivery.relay import Relay
from postseal.delivery.schedule import RoundRobin, TenantScheduler
from postseal.delivery.worker import PUSHES_PER_CYCLE, BatchReport, Targets, Worker, WorkerConfig
from postseal.errors import Unavailable
from postseal.limits import Rate
from postseal.registry.kinds import kinds_of
from postseal.registry.signer import PemFolder, SigningKeys, folder_of
from postseal.settings import Settings

SPARE_FILES = 256
"""For the database, look-ups of names, answers that are being read to their end, logs."""

NewScheduler = Callable[[Database], TenantScheduler]


@dataclass(frozen=True, slots=True)
class Delivery:
    """What seals and delivers in one process."""

    database: Database
    outbox: Outbox
    sealer: Relay
    worker: Worker

    async def once(self) -> BatchReport | None:
        """Seal what waits, then use one turn and report it; None if nothing is due.

        Raises Unavailable, and TimeoutError where the turn was cut off.
        """
        await self.sealer.once()
        return await self.worker.run_once()


def worker_files(settings: Settings) -> int:
    """How many files a worker may have open: a connection a slot, and as many beyond the slots, or idle."""
    return _push_connections(settings) + SPARE_FILES


def _push_connections(settings: Settings) -> int:
    return 2 * PUSHES_PER_CYCLE * settings.worker_concurrency


@asynccontextmanager
async def composed_worker(
    settings: Settings,
    access: Access,
    *,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
    signing_keys: SigningKeys | None = None,
) -> AsyncGenerator[Delivery]:
    """Everything that seals and delivers, ready and idle, until the block ends. Raises StartupError."""
    clock = time.monotonic
    async with AsyncExitStack() as held:
        database = await held.enter_async_context(
            Database(access.of(Part.DELIVERY), prepare=settings.prepared_statements, size=worker_connections(settings))
        )
        outbox = outbox_of(settings, database, signing_keys)
        key_file = deployment_key_file(settings)
        try:
            key = deployment_key(settings, await database.transact(read_fingerprint, tenant=None))
        except Unavailable:  # A process must be able to start during a database outage.
            key = load_deployment_key(key_file, make=False)
        worker = Worker(
            database,
            scheduler(database) if scheduler else RoundRobin(database, clock),
            sender or await held.enter_async_context(http_sender(settings)),
            Targets(database, key, clock, key_file),
            pace_of(settings),
            clock=clock,
        )
        sealer = Relay(outbox, database, poll_s=settings.poll_s, on_commit=worker.wake)
        yield Delivery(database, outbox, sealer, worker)


@asynccontextmanager
async def running_worker(
    settings: Settings,
    access: Access,
    *,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
    signing_keys: SigningKeys | None = None,
    stop: asyncio.Event | None = None,
) -> AsyncGenerator[Delivery]:
    """The same, sealing and delivering until the block ends or `stop` is set. Then pushes in flight get their grace."""
    stop = stop or asyncio.Event()
    async with composed_worker(
        settings, access, scheduler=scheduler, sender=sender, signing_keys=signing_keys
    ) as delivery:
        sealing = asyncio.create_task(delivery.sealer.run(stop))
        stopping = asyncio.create_task(_stop_with(stop, delivery.worker))
        try:
            async with delivery.worker:
                try:
                    yield delivery
                finally:
                    stop.set()
        finally:
            try:
                await asyncio.wait({sealing})
            finally:
                sealing.cancel()  # if whoever stops has no time
                stopping.cancel()


async def _stop_with(stop: asyncio.Event, worker: Worker) -> None:
    await stop.wait()
    worker.stop()


def outbox_of(
    settings: Settings,
    database: Database,
    signing_keys: SigningKeys | None = None,
    *,
    on_commit: Callable[[str, Sequence[Enqueued]], None] = lambda _tenant, _sealed: None,
) -> Outbox:
    """An outbox as the settings want it, with the shipped signing keys unless there are others. Raises StartupError."""
    return Outbox(
        database,
        signing_keys or PemFolder(folder_of(settings)),
        kinds=kinds_of(settings),
        attempt_limit=settings.attempt_limit,
        on_commit=on_commit,
    )


def pace_of(settings: Settings) -> WorkerConfig:
    """How the settings want the worker to go about it."""
    return WorkerConfig(
        cycles=settings.worker_concurrency,
        lease_s=settings.lease_s,
        destination_concurrency=settings.destination_concurrency,
        cycle_timeout_s=settings.batch_timeout_s,
        stop_grace_s=settings.stop_grace_s,
        poll_s=settings.poll_s,
        rate=Rate(settings.sync_permits_per_s, settings.sync_burst),
    )


def http_sender(settings: Settings) -> HttpSender:
    """The shipped sender as the settings want it, to be entered."""
    return http.http_sender(settings, _push_connections(settings))
