"""The composition root: builds the service and the delivery worker from settings and database access.

A custom credential verifier, key store, scheduler or sender is passed as an argument (docs/composing.md).
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from functools import partial

from postseal.database.access import Access
from postseal.database.pool import POOL_SIZE, READ_POOL_SIZE, Database, Part, connect
from postseal.delivery.destinations import deployment_key, deployment_key_file, read_fingerprint
from postseal.delivery.enqueue import Enqueued, Outbox, outbox_of
from postseal.delivery.failover import watched_database
from postseal.delivery.pull import PullQueue
from postseal.delivery.push.http import Sender, http_sender
from postseal.delivery.push.secrets import load_deployment_key
from postseal.delivery.relay import Relay
from postseal.delivery.schedule import RoundRobin, TenantScheduler
from postseal.delivery.sweep import SWEEP_CONNECTIONS
from postseal.delivery.worker import PUSHES_PER_CYCLE, BatchReport, Targets, Worker, WorkerConfig
from postseal.errors import Unavailable
from postseal.ingest.commit import CommitConnection, Committer
from postseal.ingest.read import LongPolls
from postseal.ingest.receive import Inbox
from postseal.limits import Rate
from postseal.metrics import Metrics, Pool
from postseal.registry.authentication import Authenticator, CredentialVerifier, TokenVerifier
from postseal.registry.signing_keys import SigningKeys
from postseal.service.status import Readiness, Sampler, check_key_files, sampling
from postseal.settings import Settings
from postseal.wire.payload import Kinds

NOTIFY_CONNECTIONS = 2  # NOTIFY and LISTEN
REAPER_CONNECTIONS = 2  # The second is open only while the reaper inspects another role.
MAX_WORKER_CONNECTIONS = 10
SPARE_FILES = 256  # for the database, DNS lookups, draining responses and logs

NewScheduler = Callable[[Database], TenantScheduler]


@dataclass(frozen=True, slots=True, kw_only=True)
class Service:
    """The components that serve requests in one process."""

    settings: Settings
    ingest: Database
    admin: Database
    reads: Database
    delivery: Database
    outbox: Outbox
    pulling: PullQueue
    sender: Sender
    waiting: LongPolls
    authenticator: Authenticator
    inbox: Inbox
    committer: Committer
    accepting: Callable[[], bool]
    kinds: Kinds
    metrics: Metrics
    sampler: Sampler
    readiness: Readiness


@asynccontextmanager
async def running_service(
    settings: Settings,
    access: Access,
    *,
    verifier: CredentialVerifier | None = None,
    signing_keys: SigningKeys | None = None,
    sender: Sender | None = None,
    on_enqueue: Callable[[], None] = lambda: None,
) -> AsyncGenerator[Service]:
    """Run the components that accept envelopes and delivery requests. Queued envelopes are committed on exit.

    Pushes need a worker, in any process. `on_enqueue` is called after new deliveries commit, to wake a local worker.
    """
    clock, metrics = time.monotonic, Metrics()
    pools = _pools(settings, access)
    ingest, delivery = pools[Pool.INGEST], pools[Pool.DELIVERY]
    outbox, pulling = _outbound(settings, delivery, signing_keys, on_enqueue)
    notify_pool = _pool(settings, access, Part.INGEST, 1)
    waiting = LongPolls(pools[Pool.READS], notify_pool, limit=settings.max_waiting_reads)
    new_connection = partial(_commit_connection, settings, access, metrics, waiting)
    committer = Committer(new_connection, connections=settings.commit_connections, metrics=metrics)
    authenticator = Authenticator(
        verifier or TokenVerifier(ingest), Rate(settings.peer_permits_per_s, settings.peer_burst), clock
    )
    inbox = Inbox(
        sync_rate=Rate(settings.sync_permits_per_s, settings.sync_burst),
        database=ingest,
        committer=committer,
        accepting=access.accepting,
        clock=clock,
        max_envelope_bytes=settings.max_envelope_bytes,
        kinds=outbox.kinds,
    )
    sampler = Sampler(metrics, access, pools, authenticator, inbox, committer)
    default_sender = http_sender(settings, _push_connections(settings))
    check_keys = partial(check_key_files, settings, delivery, outbox.keys)
    service = Service(
        settings=settings,
        ingest=ingest,
        admin=pools[Pool.ADMIN],
        reads=pools[Pool.READS],
        delivery=delivery,
        outbox=outbox,
        pulling=pulling,
        sender=sender or default_sender,
        waiting=waiting,
        authenticator=authenticator,
        inbox=inbox,
        committer=committer,
        accepting=access.accepting,
        kinds=outbox.kinds,
        metrics=metrics,
        sampler=sampler,
        readiness=Readiness(list(pools.values()), committer, access.accepting, clock, check_keys),
    )
    async with AsyncExitStack() as stack:
        for part in (*pools.values(), notify_pool, waiting, committer, *([] if sender else [default_sender])):
            await stack.enter_async_context(part)
        await stack.enter_async_context(watched_database(delivery, lease_s=settings.lease_s))
        await stack.enter_async_context(sampling(sampler))
        stack.push_async_callback(inbox.refusals.close)
        yield service


def _pools(settings: Settings, access: Access) -> dict[Pool, Database]:
    return {
        Pool.INGEST: _pool(settings, access, Part.INGEST, POOL_SIZE),
        Pool.ADMIN: _pool(settings, access, Part.ADMIN, POOL_SIZE),
        Pool.READS: _pool(settings, access, Part.INGEST, READ_POOL_SIZE),
        Pool.DELIVERY: _pool(settings, access, Part.DELIVERY, POOL_SIZE),
    }


def _pool(settings: Settings, access: Access, part: Part, size: int) -> Database:
    return Database(access.of(part), prepare=settings.prepared_statements, size=size)


def _commit_connection(settings: Settings, access: Access, metrics: Metrics, waiting: LongPolls) -> CommitConnection:
    return CommitConnection(
        lambda: connect(access.of(Part.INGEST), prepare=settings.prepared_statements),
        window=settings.window,
        default_retention_s=settings.payload_retention_s,
        metrics=metrics,
        on_commit=waiting.on_commit,
    )


def _outbound(
    settings: Settings, database: Database, signing_keys: SigningKeys | None, on_enqueue: Callable[[], None]
) -> tuple[Outbox, PullQueue]:
    """Build the outbox and the pull queue, so that a new delivery wakes this process's long polls."""
    pulling = PullQueue(
        database,
        Rate(settings.sync_permits_per_s, settings.sync_burst),
        lease_s=settings.lease_s,
        max_waiting=settings.max_waiting_reads,
    )

    def on_commit(tenant: str, new: Sequence[Enqueued]) -> None:
        if new:
            on_enqueue()
        for each in new:
            pulling.wake(tenant, each.destination)

    return outbox_of(settings, database, signing_keys, on_commit=on_commit), pulling


@dataclass(frozen=True, slots=True)
class Delivery:
    """The outbox relay and the delivery worker of one process."""

    database: Database
    outbox: Outbox
    relay: Relay
    worker: Worker

    async def once(self) -> BatchReport | None:
        """Publish pending intents, then run one batch. Returns None if nothing is due.

        Raises Unavailable, or TimeoutError if the batch times out.
        """
        await self.relay.once()
        return await self.worker.run_once()


@asynccontextmanager
async def composed_worker(
    settings: Settings,
    access: Access,
    *,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
    signing_keys: SigningKeys | None = None,
) -> AsyncGenerator[Delivery]:
    """Build the relay and the worker without starting them. Raises StartupError."""
    clock = time.monotonic
    async with AsyncExitStack() as stack:
        database = await stack.enter_async_context(_pool(settings, access, Part.DELIVERY, worker_connections(settings)))
        outbox = outbox_of(settings, database, signing_keys)
        key_file = deployment_key_file(settings)
        try:
            key = deployment_key(settings, await database.transact(read_fingerprint, tenant=None))
        except Unavailable:  # A process must be able to start during a database outage.
            key = load_deployment_key(key_file, make=False)
        worker = Worker(
            database,
            scheduler(database) if scheduler else RoundRobin(database, clock),
            sender or await stack.enter_async_context(http_sender(settings, _push_connections(settings))),
            Targets(database, key, clock, key_file),
            worker_config(settings),
            clock=clock,
        )
        relay = Relay(outbox, database, poll_s=settings.poll_s, on_commit=worker.wake)
        yield Delivery(database, outbox, relay, worker)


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
    """Run the relay and the worker until the block exits or `stop` is set. In-flight pushes then get `stop_grace_s`."""
    stop = stop or asyncio.Event()
    async with composed_worker(
        settings, access, scheduler=scheduler, sender=sender, signing_keys=signing_keys
    ) as delivery:
        relaying = asyncio.create_task(delivery.relay.run(stop))
        stopping = asyncio.create_task(_stop_with(stop, delivery.worker))
        try:
            async with delivery.worker:
                try:
                    yield delivery
                finally:
                    stop.set()
        finally:
            try:
                await asyncio.wait({relaying})
            finally:
                relaying.cancel()  # The wait itself may have been cancelled.
                stopping.cancel()


async def _stop_with(stop: asyncio.Event, worker: Worker) -> None:
    await stop.wait()
    worker.stop()


def worker_config(settings: Settings) -> WorkerConfig:
    """Build the worker's configuration."""
    return WorkerConfig(
        cycles=settings.worker_concurrency,
        lease_s=settings.lease_s,
        destination_concurrency=settings.destination_concurrency,
        batch_timeout_s=settings.batch_timeout_s,
        stop_grace_s=settings.stop_grace_s,
        poll_s=settings.poll_s,
        rate=Rate(settings.sync_permits_per_s, settings.sync_burst),
    )


def worker_connections(settings: Settings) -> int:
    """Return the size of a worker's pool: one connection per batch, one for the scheduler and two for the relay."""
    return min(settings.worker_concurrency + 3, MAX_WORKER_CONNECTIONS)


def connections_per_process(settings: Settings) -> int:
    """Return the maximum number of database connections that one `serve` process opens."""
    worker = worker_connections(settings) if settings.worker else 0
    sweep = SWEEP_CONNECTIONS if settings.sweep else 0
    pools = 3 * POOL_SIZE + READ_POOL_SIZE
    return settings.commit_connections + pools + NOTIFY_CONNECTIONS + REAPER_CONNECTIONS + worker + sweep


def worker_files(settings: Settings) -> int:
    """Return the number of file descriptors that a worker may need."""
    return _push_connections(settings) + SPARE_FILES


def _push_connections(settings: Settings) -> int:
    return 2 * PUSHES_PER_CYCLE * settings.worker_concurrency
