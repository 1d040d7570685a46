"""Drives postseal's deliveries for benchmarks, with push destinations in a fresh database.

The outbox, worker and sender run in one process under uvloop, with default settings, signatures and auditing.
"""

import asyncio
import itertools
import os
import subprocess
import time
import uuid
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from ipaddress import ip_network
from pathlib import Path
from typing import LiteralString

import psycopg
from psycopg import sql
from psycopg.conninfo import make_conninfo

from bench.rig import HERE
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.delivery.destination_secrets import deployment_key
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, Outbox
from postseal.delivery.push.http import HttpSender, PushRequest, Sender
from postseal.delivery.push.secrets import Scheme, Secret
from postseal.delivery.queue import Claimed, ClaimLimit, Settlement, claim, settle
from postseal.process import collect_rarely
from postseal.registry.signing_keys import folder_of, write_key
from postseal.rules.delivery import AttemptResult, Verdict
from postseal.service.worker import composed_worker, running_worker
from postseal.settings import Settings
from postseal.wire import ed25519

PROJECT = "main"
TENANTS = [f"bench-{number}" for number in range(4)]
"""Equals the worker's number of concurrent batches."""
DESTINATIONS = [f"destination-{number:02}" for number in range(16)]
"""Per tenant. Each destination has a backlog, and together they have enough permits for a claim of 100."""
BATCH = 100
CALLERS = 10
"""Concurrent callers, which together have 1,000 deliveries in flight."""
KEY_CHARACTERS = 95
"""This key length pads the payload to 600 bytes when the sequence has five digits."""
CLAIMED_PER_DESTINATION = 10
CONNECTIONS = 4 * Settings().destination_concurrency
"""The sender's connection limit per host, also used for the plain HTTP client."""
DEADLINE_S = 1_800
POLL_S = 0.01
FILL_ROWS = 50_000
HOOK = "http://127.0.0.1:{}/hook"

# The ids are adjacent in their index, like real delivery ids.
INSERT: LiteralString = """
WITH enqueued AS (
    INSERT INTO deliveries (tenant, stream, sequence, delivery, event_id, idempotency_key, content_hash,
                            event_identity, keyid, signed_at)
    SELECT d.tenant, d.stream, d.highest + n, i.id, i.id, i.id::text, sha256(uuid_send(i.id)), sha256(uuid_send(i.id)),
           k.keyid, clock_timestamp()
    FROM destinations d JOIN signing_keys k USING (tenant) CROSS JOIN generate_series(1, %(count)s) AS n
    CROSS JOIN LATERAL (SELECT (lpad(to_hex(d.stream), 8, '0') || lpad(to_hex(d.highest + n), 24, '0'))::uuid) AS i (id)
    WHERE d.tenant = %(tenant)s AND d.destination = ANY(%(destinations)s)
    RETURNING tenant, stream, sequence, delivery, keyid
), stored AS (
    INSERT INTO payloads (tenant, stream, sequence, payload, signature, delivery, keyid)
    SELECT tenant, stream, sequence, decode(repeat('7b', 600), 'hex'), decode(repeat('aa', 64), 'hex'), delivery, keyid
    FROM enqueued
), queued AS (
    INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit)
    SELECT tenant, stream, sequence, 'push', %(stage)s, clock_timestamp() + %(due_in)s::interval,
           (%(stage)s = 'retry')::integer, 8
    FROM enqueued WHERE %(stage)s <> 'dead'
), settled AS (
    INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT tenant, stream, sequence, 'dead', 'status_5xx', 'main', 8, 8 FROM enqueued WHERE %(stage)s = 'dead'
), counted AS (
    UPDATE destination_health h SET settled = h.settled + %(count)s
    FROM destinations d
    WHERE d.tenant = %(tenant)s AND d.destination = ANY(%(destinations)s) AND %(stage)s = 'dead'
      AND h.tenant = d.tenant AND h.stream = d.stream
)
UPDATE destinations SET highest = highest + %(count)s
WHERE tenant = %(tenant)s AND destination = ANY(%(destinations)s)
"""

DONE: LiteralString = """
SELECT (SELECT count(*) FROM queue), (SELECT count(*) FROM settlements WHERE state = 'delivered')
"""


@dataclass(frozen=True)
class Receiver:
    """A running `receive.c`."""

    url: str


@contextmanager
def receiving(folder: Path) -> Generator[Receiver]:
    """Compile the receiver in `folder`, and run it on a free port."""
    program = str(folder / "receive")
    subprocess.run(["gcc", "-O2", "-o", program, str(HERE / "receive.c")], check=True)
    with subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        yield Receiver(HOOK.format(int(process.stdout.readline())))


@contextmanager
def fresh(access: Access, name: str) -> Generator[Access]:
    """Create a temporary database on the same server."""
    with psycopg.connect(access.owner, autocommit=True) as owner:
        owner.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        try:
            yield replace(access, owner=make_conninfo(access.owner, dbname=name))
        finally:
            owner.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


class NullSender:
    """A sender that always succeeds, and keeps the last body."""

    body = b""

    async def send(self, request: PushRequest) -> AttemptResult:
        """See `Sender`."""
        self.body = request.body
        return AttemptResult()


class Outbound:
    """Tenants, keys and destinations in a fresh database. Private keys are in `folder`."""

    def __init__(self, access: Access, folder: Path, receiver: Receiver) -> None:
        access.migrate()
        self._access = access
        self._receiver = receiver
        self._settings = Settings(data_dir=str(folder), allowed_cidrs=("127.0.0.0/8",), allow_http=True)
        self._numbers = itertools.count()
        self.body = b""
        """The body of the last request."""
        with self.owner() as owner:
            for tenant in TENANTS:
                self._add_tenant(owner, tenant)

    @contextmanager
    def owner(self) -> Generator[psycopg.Connection]:
        """A connection as the schema's owner."""
        with psycopg.connect(self._access.owner, autocommit=True) as owner:
            owner.execute("SET search_path = postseal")
            yield owner

    def _add_tenant(self, owner: psycopg.Connection, tenant: str) -> None:
        public_key = ed25519.public_key(seed := ed25519.generate())
        write_key(folder_of(self._settings), tenant, seed)
        owner.execute("INSERT INTO tenants (tenant) VALUES (%s)", [tenant])
        owner.execute("INSERT INTO projects (tenant, project) VALUES (%s, %s)", [tenant, PROJECT])
        owner.execute(
            "INSERT INTO signing_keys (tenant, keyid, public_key) VALUES (%s, %s, %s)",
            [tenant, ed25519.thumbprint(public_key), public_key],
        )
        for name in DESTINATIONS:
            row = owner.execute(
                "INSERT INTO destinations (tenant, project, destination, mode, url, max_pending) "
                "VALUES (%s, %s, %s, 'push', %s, 10000000) RETURNING stream",
                [tenant, PROJECT, name, self._receiver.url],
            ).fetchone()
            assert row is not None
            secret = deployment_key(self._settings, None).encrypt(tenant, row[0], Secret(Scheme.V1, os.urandom(32)))
            owner.execute("INSERT INTO destination_health (tenant, stream) VALUES (%s, %s)", [tenant, row[0]])
            owner.execute(
                "INSERT INTO destination_secrets (tenant, stream, scheme, encrypted) VALUES (%s, %s, 'v1', %s)",
                [tenant, row[0], secret],
            )

    # Each measurement returns its duration in seconds.

    async def enqueue_single(self, jobs: int) -> float:
        """One delivery per call, signed and committed before the next: one caller."""
        return await self._enqueue(jobs, 1, callers=1)

    async def enqueue_batch(self, jobs: int) -> float:
        """100 deliveries per call, from 10 concurrent callers."""
        return await self._enqueue(jobs // BATCH, BATCH, callers=CALLERS)

    async def _enqueue(self, calls: int, intents: int, *, callers: int) -> float:
        destinations = list(itertools.product(DESTINATIONS, TENANTS))
        todo = iter(range(calls))

        async def call(outbox: Outbox) -> None:
            for number in todo:
                destination, tenant = destinations[number % len(destinations)]
                requests = [self._request(destination) for _ in range(intents)]
                results = await outbox.enqueue(tenant, PROJECT, requests, "bench")
                if not all(isinstance(result, Enqueued) for result in results):
                    raise RuntimeError(f"not all were enqueued: {results}")

        async with composed_worker(self._settings, self._access) as composed:
            began = time.perf_counter()
            async with asyncio.TaskGroup() as group:
                for _ in range(callers):
                    group.create_task(call(composed.outbox))
            return time.perf_counter() - began

    def _request(self, destination: str) -> DeliveryRequest:
        data = {
            "kind": "task-status",
            "taskId": str(uuid.uuid4()),
            "attempt": 1,
            "status": "failed",
            "progress": 100,
            "errorCode": "resource-exhausted",
            "resultDigest": "sha256:" + os.urandom(32).hex(),
        }
        return DeliveryRequest(
            destination=destination, data=data, idempotency_key=f"{next(self._numbers):0{KEY_CHARACTERS}}"
        )

    async def claim_settle(self, jobs: int) -> float:
        """Time the worker until all deliveries are settled, without sending them."""
        sender = NullSender()
        took = await self._deliver(sender, jobs)
        self.body = sender.body
        return took

    async def http(self, jobs: int) -> float:
        """Time the worker until all deliveries are pushed and settled."""
        return await self._deliver(None, jobs)

    async def _deliver(self, sender: Sender | None, jobs: int) -> float:
        with self.owner() as owner:
            _, before = self._done(owner)
        began = time.perf_counter()
        async with running_worker(self._settings, self._access, sender=sender) as running, asyncio.timeout(DEADLINE_S):
            collect_rarely()  # as `postseal worker` does
            while running.worker.totals.delivered < jobs:  # noqa: ASYNC110 - the worker has no completion event
                await asyncio.sleep(POLL_S)
            took = time.perf_counter() - began
        with self.owner() as owner:
            pending, delivered = self._done(owner)
        if pending or delivered - before != jobs:
            raise RuntimeError(f"of {jobs} deliveries {delivered - before} were delivered, {pending} are pending")
        return took

    @staticmethod
    def _done(owner: psycopg.Connection) -> tuple[int, int]:
        row = owner.execute(DONE).fetchone()
        assert row is not None
        return row[0], row[1]

    async def http_client(self, jobs: int) -> float:
        """Time the HTTP client alone, with the same body, receiver and number of connections."""
        todo = iter(range(jobs))
        secrets = [Secret(Scheme.V1, bytes(32))]
        request = PushRequest(uuid.uuid4(), "bench", PROJECT, "receiver", self._receiver.url, self.body, secrets, 1)

        async def post(sender: HttpSender) -> None:
            for _ in todo:
                result = await sender.send(request)
                assert result.code is None, result

        async with HttpSender(allowed=[ip_network("127.0.0.0/8")], allow_http=True) as sender:
            began = time.perf_counter()
            async with asyncio.TaskGroup() as group:
                for _ in range(CONNECTIONS):
                    group.create_task(post(sender))
            return time.perf_counter() - began

    def payload_bytes(self) -> float:
        """The average payload."""
        with self.owner() as owner:
            row = owner.execute("SELECT avg(octet_length(payload)) FROM payloads").fetchone()
        assert row is not None
        return float(row[0])

    # The claim measurements use one tenant with ten destinations. A claim takes ten deliveries from each.

    def fill(self, pending: int, *, far: int, dead: int) -> None:
        """Insert `pending` deliveries, of which `far` are due in a month, and `dead` dead letters."""
        with self.owner() as owner:
            owner.execute("SET synchronous_commit = off")
            for count, stage, due_in in ((dead, "dead", "0"), (far, "retry", "30 days"), (pending - far, "fresh", "0")):
                left = count // len(BUSY)
                while left > 0:
                    step = min(left, FILL_ROWS // len(BUSY))
                    self._insert(owner, step, stage, due_in)
                    left -= step
            owner.execute("VACUUM (ANALYZE)")
            owner.execute("CHECKPOINT")

    @staticmethod
    def _insert(owner: psycopg.Connection, each: int, stage: str, due_in: str) -> None:
        names = {"tenant": TENANTS[0], "destinations": BUSY, "count": each, "stage": stage, "due_in": due_in}
        owner.execute(INSERT, names)

    async def claims(self, count: int, *, held: bool) -> list[float]:
        """Time claims of 100 in milliseconds. Each batch is settled and replaced before the next claim.

        With `held`, another transaction stays open throughout.
        """
        with self.owner() as owner, self.owner() as holder:
            owner.execute("VACUUM (ANALYZE)")
            owner.execute("CHECKPOINT")
            if held:
                holder.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
                holder.execute("SELECT FROM queue LIMIT 1")
            rows = owner.execute(
                "SELECT stream FROM destinations WHERE tenant = %s AND destination = ANY(%s)", [TENANTS[0], BUSY]
            ).fetchall()
            async with Database(self._access.of(Part.DELIVERY), prepare=True) as database:
                claiming = _Claiming(database, [row[0] for row in rows])
                taken: list[float] = []
                for _ in range(count):
                    self._insert(owner, CLAIMED_PER_DESTINATION, "fresh", "0")
                    taken.append(await claiming.claim_and_settle())
            if held:
                holder.execute("ROLLBACK")
        return taken


BUSY = DESTINATIONS[:CLAIMED_PER_DESTINATION]


class _Claiming:
    """Claims and settles as the worker does."""

    def __init__(self, database: Database, streams: Sequence[int]) -> None:
        self._database = database
        self._streams = streams

    async def claim_and_settle(self) -> float:
        """Return the duration of a claim in milliseconds. Raises RuntimeError if it got fewer than 100."""
        tenant, share = TENANTS[0], CLAIMED_PER_DESTINATION
        wanted = [ClaimLimit(stream, share, share) for stream in self._streams]

        async def lease(connection: Connection) -> Claimed:
            return await claim(connection, tenant, wanted, mode="push", lease_s=Settings().lease_s, commit=True)

        before = time.perf_counter()
        claimed = await self._database.exchange(lease, tenant=None)
        took_ms = (time.perf_counter() - before) * 1e3
        if len(claimed.leases) != BATCH:
            raise RuntimeError(f"a claim brought {len(claimed.leases)}")
        settles = [
            Settlement(each.stream, each.sequence, each.attempt, each.token, Verdict.DELIVERED)
            for each in claimed.leases
        ]

        async def write(connection: Connection) -> set[tuple[int, int]]:
            return (await settle(connection, tenant, settles, commit=True)).fenced

        if fenced := await self._database.exchange(write, tenant=None):
            raise RuntimeError(f"{len(fenced)} of a claim were fenced")
        return took_ms
