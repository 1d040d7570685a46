"""Builds the outbox relay and the delivery worker. `postseal worker` imports neither ingest nor metrics."""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace

from postseal.database.access import Access, WriteGate
from postseal.database.pool import Database, Part
from postseal.delivery.destination_secrets import Targets, deployment_key_file, load_key_at_start
from postseal.delivery.enqueue import Outbox, outbox_of
from postseal.delivery.push.http import CheckedSender, Sender
from postseal.delivery.push.nats import configured_sender
from postseal.delivery.relay import Relay
from postseal.delivery.schedule import RoundRobin, TenantScheduler
from postseal.delivery.worker import BatchReport, Worker, WorkerConfig
from postseal.feed.pusher import MAX_IN_FLIGHT, Pusher
from postseal.limits import Rate
from postseal.process import file_share
from postseal.registry.signing_keys import SigningKeys
from postseal.settings import Settings
from postseal.tasks import in_background

MAX_WORKER_CONNECTIONS = 10
MIN_PUSH_CONNECTIONS = 16
PUSHES_PER_BATCH = 512
"""One tenant may use a quarter of the connections. That must exceed a full claim, or the worker would be idle."""
TENANT_CLAIMS = Rate(per_s=500, burst=5_000)
BATCH_MARGIN_S = 105.0  # A batch also claims, looks up names and settles. Its timeout must not end a slow push.
SPARE_FILES = 128  # for DNS lookups, responses that are being drained, the database and logs

NewScheduler = Callable[[Database], TenantScheduler]


@dataclass(frozen=True, slots=True)
class Delivery:
    """The outbox relay, the delivery worker and the webhook pusher of one process."""

    database: Database
    outbox: Outbox
    relay: Relay
    worker: Worker
    pusher: Pusher

    async def once(self) -> BatchReport | None:
        """Run one round of the relay and the pusher, then one batch. Returns None if no delivery is due.

        Raises Unavailable, or TimeoutError if the batch times out.
        """
        await self.relay.once(skip_locked=False)  # No later round follows.
        await self.relay.serve_broadcasts()
        await self.pusher.once()
        return await self.worker.run_once()


@asynccontextmanager
async def composed_worker(
    settings: Settings,
    access: Access,
    *,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
    signing_keys: SigningKeys | None = None,
    files: int | None = None,
    gate: WriteGate | None = None,
) -> AsyncGenerator[Delivery]:
    """Build the relay and the worker without starting them. Raises StartupError.

    If the process also runs the service, `files` is the number of descriptors for both, and `gate` is the service's.
    """
    clock = time.monotonic
    connections = max(
        MIN_PUSH_CONNECTIONS, int(push_connections(settings) * file_share(files or worker_files(settings)))
    )
    webhooks = min(MAX_IN_FLIGHT, max(connections // 4, connections - PUSHES_PER_BATCH * settings.worker_concurrency))
    async with AsyncExitStack() as stack:
        size, prepare = worker_connections(settings), settings.prepared_statements
        database = await stack.enter_async_context(Database(access.of(Part.DELIVERY), prepare=prepare, size=size))
        outbox = replace(outbox_of(settings, database, signing_keys), gate=gate or WriteGate(access.disk))
        key = await load_key_at_start(settings, database)
        sender = sender and CheckedSender(sender, settings.send_timeout_s)
        sender = sender or await stack.enter_async_context(configured_sender(settings, connections))
        targets = Targets(database, key, clock, deployment_key_file(settings))
        worker = Worker(
            database,
            scheduler(database) if scheduler else RoundRobin(database, clock),
            sender,
            targets,
            replace(worker_config(settings), max_pushes=connections - webhooks),
            clock=clock,
        )
        relay = Relay(outbox, database, poll_s=settings.poll_s, on_commit=worker.wake)
        yield Delivery(database, outbox, relay, worker, Pusher(database, sender, targets, settings, webhooks))


@asynccontextmanager
async def running_worker(
    settings: Settings,
    access: Access,
    *,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
    signing_keys: SigningKeys | None = None,
    files: int | None = None,
    gate: WriteGate | None = None,
    stop: asyncio.Event | None = None,
) -> AsyncGenerator[Delivery]:
    """Run the relay and the worker until the block exits or `stop` is set. In-flight pushes then get `stop_grace_s`."""
    stop = stop or asyncio.Event()
    async with (
        composed_worker(
            settings, access, scheduler=scheduler, sender=sender, signing_keys=signing_keys, files=files, gate=gate
        ) as delivery,
        in_background(
            delivery.relay.run(stop), delivery.pusher.run(stop), _stop_with(stop, delivery.worker), stop=stop
        ),
        delivery.worker,
    ):
        try:
            yield delivery
        finally:
            stop.set()  # The relay and the pusher stop during the worker's grace period, not after it.


async def _stop_with(stop: asyncio.Event, worker: Worker) -> None:
    await stop.wait()
    worker.stop()


def worker_config(settings: Settings) -> WorkerConfig:
    """Build the worker's configuration."""
    return WorkerConfig(
        max_batches=settings.worker_concurrency,
        lease_s=settings.lease_s,
        send_timeout_s=settings.send_timeout_s,
        destination_concurrency=settings.destination_concurrency,
        batch_timeout_s=settings.send_timeout_s + BATCH_MARGIN_S,
        stop_grace_s=settings.stop_grace_s,
        poll_s=settings.poll_s,
        rate=TENANT_CLAIMS,
    )


def worker_connections(settings: Settings) -> int:
    """Return the size of a worker's pool: one connection per batch, one for the scheduler and two for the relay."""
    return min(settings.worker_concurrency + 3, MAX_WORKER_CONNECTIONS)


def worker_files(settings: Settings) -> int:
    """Return the number of file descriptors that a worker may need."""
    return push_connections(settings) + SPARE_FILES


def push_connections(settings: Settings) -> int:
    """Return the maximum number of connections to receivers, if the limit on open files allows them."""
    return PUSHES_PER_BATCH * settings.worker_concurrency + MAX_IN_FLIGHT
