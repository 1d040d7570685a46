"""The composition root: builds the service from settings and database access.

A custom credential verifier, key store or sender is passed as an argument (docs/composing.md).
"""

import asyncio
import secrets
import time
from collections.abc import AsyncGenerator, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import LiteralString

from postseal.database.access import Access, WriteGate
from postseal.database.pool import POOL_SIZE, READ_POOL_SIZE, Connection, Database, Part, connect
from postseal.delivery.destination_secrets import load_key_at_start
from postseal.delivery.enqueue import Enqueued, Outbox, outbox_of
from postseal.delivery.failover import watched_database
from postseal.delivery.pull import PullQueue
from postseal.delivery.push.http import CheckedSender, Sender
from postseal.delivery.push.nats import configured_sender
from postseal.delivery.sweep import SWEEP_CONNECTIONS
from postseal.errors import Unavailable
from postseal.feed.polls import LongPolls
from postseal.fleet import alerts
from postseal.ingest.commit import CommitConnection, Committer
from postseal.ingest.receive import Inbox
from postseal.ingest.store import ENVELOPE_ACTION, Group
from postseal.limits import Rate
from postseal.metrics import Metrics, Pool
from postseal.registry.authentication import Authenticator, Caller, CredentialVerifier, TokenVerifier
from postseal.registry.counters import Outcomes
from postseal.registry.operation import Operator
from postseal.registry.presence import Presence
from postseal.registry.signing_keys import SigningKeys
from postseal.service.backlog import Backlog
from postseal.service.status import Readiness, Sampler, check_key_files, sampling
from postseal.service.worker import worker_connections
from postseal.settings import Settings
from postseal.tasks import repeating
from postseal.wire.nats import ServiceKey
from postseal.wire.payload import Kinds

NOTIFY_CONNECTIONS = 2  # NOTIFY and LISTEN
REAPER_CONNECTIONS = 2  # The second is open only while the reaper inspects another role.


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
    presence: Presence
    evaluator: alerts.Evaluator
    inbox: Inbox
    committer: Committer
    kinds: Kinds
    metrics: Metrics
    sampler: Sampler
    backlog: Backlog
    readiness: Readiness
    outcomes: Outcomes
    nats_key: ServiceKey | None = None

    def operator(self, account: str, tenant: str | None, projects: Collection[str] | None) -> Operator:
        """Build the operator of an authenticated request."""
        return Operator(
            self.admin,
            self.settings,
            account,
            tenant,
            projects,
            delivery_database=self.delivery,
            sender=self.sender,
            outbox=self.outbox,
            access=self.sampler.access,
            gate=self.outbox.gate,
        )

    def charge_to(self, caller: Caller, operator: Operator) -> None:
        """Count the operator's work against the caller's rate limit."""
        operator.on_transaction = partial(self.authenticator.charge_time, caller)
        operator.charge = partial(self.authenticator.charge_caller, caller)
        operator.charge_copies = partial(self.authenticator.charge_copies, caller)
        operator.require_no_debt = partial(self.authenticator.require_no_debt, caller)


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

    Pushes need a worker, in any process. `on_enqueue` is called after new pushes commit, to wake a local worker.
    """
    clock, metrics, outcomes = time.monotonic, Metrics(), Outcomes()
    sync_rate = Rate(settings.sync_permits_per_s, settings.sync_burst)
    new_pool = partial(Database, prepare=settings.prepared_statements)
    ingest, admin, delivery = (new_pool(access.of(part)) for part in (Part.INGEST, Part.ADMIN, Part.DELIVERY))
    reads, notify = (new_pool(access.of(Part.INGEST), size=size) for size in (READ_POOL_SIZE, 1))
    pools = {Pool.INGEST: ingest, Pool.ADMIN: admin, Pool.READS: reads, Pool.DELIVERY: delivery}

    pulling = PullQueue(delivery, sync_rate, lease_s=settings.lease_s)
    gate = WriteGate(access.disk)

    def on_commit(tenant: str, new: Sequence[Enqueued]) -> None:
        if any(each.needs_worker for each in new):
            on_enqueue()
        for project, destination in {(each.project, each.destination) for each in new}:
            pulling.waiting.wake(tenant, project, destination)

    authenticator = Authenticator(
        verifier or TokenVerifier(ingest), Rate(settings.peer_permits_per_s, settings.peer_burst), clock
    )
    outbox = outbox_of(settings, delivery, signing_keys)
    outbox = replace(outbox, on_commit=on_commit, charging_cpu=authenticator.charging_cpu, gate=gate)

    waiting = LongPolls(reads, notify, limit=settings.max_waiting_reads)

    def on_group_commit(group: Group) -> None:
        waiting.on_commit(group)
        for entry, outcome, reason in group.audits:
            if entry.action == ENVELOPE_ACTION:
                outcomes[entry.caller.tenant, entry.project, reason or outcome] += entry.occurrences

    new_connection = partial(
        CommitConnection,
        lambda: connect(access.of(Part.INGEST), prepare=settings.prepared_statements),
        window=settings.window,
        default_retention_s=settings.payload_retention_s,
        metrics=metrics,
        on_commit=on_group_commit,
    )
    committer = Committer(new_connection, connections=settings.commit_connections, metrics=metrics)
    presence = Presence(ingest)
    inbox = Inbox(
        sync_rate=sync_rate,
        database=ingest,
        admin=admin,
        committer=committer,
        presence=presence,
        gate=gate,
        clock=clock,
        max_envelope_bytes=settings.max_envelope_bytes,
        max_payload_bytes=settings.max_payload_bytes,
        kinds=outbox.kinds,
    )
    sampler = Sampler(metrics, access, gate, pools, authenticator, inbox, committer, pulling.waiting, waiting.waiters)
    default_sender = configured_sender(settings, 0)  # It sends only destination tests, so it keeps no connection.
    check_keys = partial(check_key_files, settings, delivery, outbox.keys)
    service = Service(
        settings=settings,
        ingest=ingest,
        admin=admin,
        reads=reads,
        delivery=delivery,
        outbox=outbox,
        pulling=pulling,
        sender=CheckedSender(sender, settings.send_timeout_s) if sender else default_sender,
        waiting=waiting,
        authenticator=authenticator,
        presence=presence,
        evaluator=alerts.Evaluator(Operator(admin, settings, alerts.ACCOUNT), outbox, gate.is_disk_low),
        inbox=inbox,
        committer=committer,
        kinds=outbox.kinds,
        metrics=metrics,
        sampler=sampler,
        backlog=Backlog(metrics, ingest, delivery),
        outcomes=outcomes,
        readiness=Readiness(list(pools.values()), committer, gate, clock, check_keys, admin),
    )
    await committer.connect()  # The pools could take the database's last free slots, and keep them.
    async with AsyncExitStack() as stack:
        await stack.enter_async_context(_open_pools(*pools.values(), notify))
        await stack.enter_async_context(waiting.running())
        stack.callback(pulling.end)
        await stack.enter_async_context(committer.running())
        if sender is None:
            await stack.enter_async_context(default_sender)
        monitor = watched_database(delivery, gate, lease_s=settings.lease_s, on_risk=sampler.on_failover_risk)
        await stack.enter_async_context(monitor)
        await stack.enter_async_context(sampling(sampler))
        await stack.enter_async_context(presence.flushing())
        stack.push_async_callback(inbox.refusals.close)
        if settings.nats_url:
            service = replace(service, nats_key=await stack.enter_async_context(_nats_key(settings, delivery)))
        yield service


# All processes of one installation get the same value. A copy differs, even if it comes from a disk snapshot.
READ_INSTANCE: LiteralString = """
SELECT encode(sha256(timestamptz_send(pg_postmaster_start_time()) || textsend(current_database())), 'hex')
"""
INSTANCE_EVERY_S = 5.0


@asynccontextmanager
async def _nats_key(settings: Settings, database: Database) -> AsyncGenerator[ServiceKey]:
    """Yield the key, and keep its `instance` current across restarts and failovers of the database."""
    key = ServiceKey((await load_key_at_start(settings, database)).nats_seed)

    async def read(connection: Connection) -> None:
        [[key.instance]] = await (await connection.execute(READ_INSTANCE)).fetchall()

    async def refresh() -> None:
        with suppress(Unavailable):  # The pool logs an outage. Devices use HTTP while the processes disagree.
            await database.transact(read, tenant=None)

    key.instance = secrets.token_hex()  # If the first read fails, no other process may match.
    await refresh()
    async with repeating("nats instance", refresh, every_s=INSTANCE_EVERY_S):
        yield key


@asynccontextmanager
async def _open_pools(*pools: Database) -> AsyncGenerator[None]:
    """Open pools and close them concurrently, because each can wait seconds for an unresponsive database."""
    try:
        await asyncio.gather(*(pool.__aenter__() for pool in pools))
        yield
    finally:
        await asyncio.gather(*(pool.__aexit__() for pool in pools))


def connections_per_process(settings: Settings) -> int:
    """Return the maximum number of database connections that one `serve` process opens."""
    worker = worker_connections(settings) if settings.worker else 0
    sweep = SWEEP_CONNECTIONS if settings.sweep else 0
    pools = 3 * POOL_SIZE + READ_POOL_SIZE
    return settings.commit_connections + pools + NOTIFY_CONNECTIONS + REAPER_CONNECTIONS + worker + sweep
