"""Helpers that create destinations, queue deliveries in bulk and inspect their state."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

from fleet import as_owner
from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.destination_secrets import Targets
from postseal.delivery.push.http import PushRequest, Sender
from postseal.delivery.push.secrets import DeploymentKey, Scheme, Secret
from postseal.delivery.schedule import Concurrency, RoundRobin, TenantScheduler
from postseal.delivery.worker import Counts, Worker, WorkerConfig
from postseal.rules.delivery import AttemptResult, Backoff
from postseal.rules.flow import Flow

KEY = DeploymentKey(bytes(range(32)))
SHARED = Secret(Scheme.V1, bytes(range(32)))
NOWHERE = "https://receiver.example/hook"
LONG_S = 600.0
"""A duration that never elapses in a test."""
CONFIG = {"poll_s": 0.02, "stop_grace_s": 60.0, "lease_s": LONG_S, "backoff": Backoff(base_s=LONG_S)}


def make_destination(
    access: Access,
    name: str = "erp",
    *,
    tenant: str = "acme",
    project: str = "apollo",
    mode: str = "push",
    url: str = NOWHERE,
    queued: int = 0,
    **options: Any,
) -> Destination:
    """Create a destination with `queued` deliveries. `options` are passed to `fill`."""
    scope = {"tenant": tenant, "project": project, "name": name, "mode": mode, "url": url if mode == "push" else None}
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%(tenant)s) ON CONFLICT DO NOTHING", scope)
        owner.execute("INSERT INTO projects VALUES (%(tenant)s, %(project)s) ON CONFLICT DO NOTHING", scope)
        row = owner.execute(
            "INSERT INTO destinations (tenant, project, destination, mode, url, max_pending) "
            "VALUES (%(tenant)s, %(project)s, %(name)s, %(mode)s, %(url)s, 10000000) RETURNING stream",
            scope,
        ).fetchone()
        assert row is not None
        scope["stream"] = row[0]
        owner.execute("INSERT INTO destination_health (tenant, stream) VALUES (%(tenant)s, %(stream)s)", scope)
        if mode == "push":
            scope["encrypted"] = KEY.encrypt(tenant, row[0], SHARED)
            owner.execute(
                "INSERT INTO destination_secrets (tenant, stream, scheme, encrypted) "
                "VALUES (%(tenant)s, %(stream)s, 'v1', %(encrypted)s)",
                scope,
            )
        owner.execute(FILL, FILL_DEFAULTS | scope | options | {"count": queued})
    return Destination(access, scope["stream"], name, project, tenant)


FILL_DEFAULTS = {"stage": "fresh", "limit": 8, "due_in_s": 0.0}
FILL = """
WITH given AS (
    UPDATE destinations SET highest = highest + %(count)s WHERE tenant = %(tenant)s AND stream = %(stream)s
    RETURNING mode, highest
), numbers AS (
    SELECT mode, highest - %(count)s + n AS sequence, gen_random_uuid() AS id
    FROM given, generate_series(1, %(count)s) AS n
), inserted AS (
    INSERT INTO deliveries
    SELECT %(tenant)s, %(stream)s, sequence, id, id, 'key:' || id, sha256(id::text::bytea), sha256(id::text::bytea),
           repeat('k', 43), now(), NULL
    FROM numbers
), bodies AS (
    INSERT INTO payloads
    SELECT %(tenant)s, %(stream)s, sequence, NULL, ('{"sequence":' || sequence || '}')::bytea, repeat('s', 64)::bytea,
           id, repeat('k', 43)
    FROM numbers
)
INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit, code)
SELECT %(tenant)s, %(stream)s, sequence, mode, %(stage)s, clock_timestamp() + make_interval(secs => %(due_in_s)s),
       CASE %(stage)s WHEN 'retry' THEN 1 ELSE 0 END, %(limit)s, CASE %(stage)s WHEN 'retry' THEN 'status_5xx' END
FROM numbers
"""


def sql(access: Access, statement: str, parameters: Any = None) -> list[tuple[Any, ...]]:
    """Run a statement as the schema's owner and return its rows."""
    with as_owner(access) as owner:
        cursor = owner.execute(statement.encode(), parameters)
        return cursor.fetchall() if cursor.description is not None else []


def fill(access: Access, destination: Destination, count: int, **options: Any) -> None:
    """Queue deliveries for a destination. `options` override FILL_DEFAULTS."""
    sql(
        access,
        FILL,
        FILL_DEFAULTS | options | {"tenant": destination.tenant, "stream": destination.stream, "count": count},
    )


def stages(access: Access, *destinations: Destination) -> Counter[str]:
    """Count the deliveries of these destinations, or of all, by queue stage or final state."""
    query = """
        SELECT stage, count(*) FROM (SELECT stream, stage FROM queue UNION ALL SELECT stream, state FROM settlements) s
        WHERE %s OR stream = ANY (%s) GROUP BY stage"""
    return Counter(dict(sql(access, query, [not destinations, [each.stream for each in destinations]])))


def make_all_due(access: Access) -> None:
    """Let every wait and every lease end now."""
    sql(access, "UPDATE queue SET due_at = clock_timestamp() - interval '1 ms' WHERE due_at > clock_timestamp()")


@dataclass
class FakeSender:
    """A sender that records requests and returns scripted results without using the network."""

    answer: Callable[[PushRequest], Awaitable[AttemptResult]]
    begun: list[PushRequest] = field(default_factory=list[PushRequest])
    ended: list[PushRequest] = field(default_factory=list[PushRequest])
    cancelled: list[PushRequest] = field(default_factory=list[PushRequest])
    now: Counter[str] = field(default_factory=Counter[str])
    """Requests in flight, by destination."""
    most: Counter[str] = field(default_factory=Counter[str])

    async def send(self, request: PushRequest) -> AttemptResult:
        """One attempt."""
        self.begun.append(request)
        self.now[request.destination] += 1
        self.most[request.destination] = max(self.most[request.destination], self.now[request.destination])
        try:
            attempted = await self.answer(request)
        except asyncio.CancelledError:
            self.cancelled.append(request)
            raise
        finally:
            self.now[request.destination] -= 1
        self.ended.append(request)
        return attempted


def at_once() -> FakeSender:
    """Delivers without a wait."""
    return answering(AttemptResult())


def answering(attempted: AttemptResult) -> FakeSender:
    """Always return the given result."""

    async def answer(_request: PushRequest) -> AttemptResult:
        return attempted

    return FakeSender(answer)


def blocked(gate: asyncio.Event | None = None) -> FakeSender:
    """Deliver once the gate is set. Only the destination named `healthy` does not wait."""

    async def answer(request: PushRequest) -> AttemptResult:
        if request.destination != "healthy":
            await (gate or asyncio.Event()).wait()
        return AttemptResult()

    return FakeSender(answer)


@asynccontextmanager
async def delivering(access: Access) -> AsyncGenerator[Database]:
    """The connection pool of the delivery role."""
    async with Database(access.of(Part.DELIVERY), prepare=True, size=6) as database:
        yield database


class StillClock:
    """A clock that advances only when the test moves it."""

    now_s = 1000.0

    def __call__(self) -> float:
        """The time."""
        return self.now_s


def make_worker(
    database: Database,
    sender: Sender,
    *,
    scheduler: TenantScheduler | None = None,
    targets: Targets | None = None,
    seed: float = 7,
    clock: Callable[[], float] = time.monotonic,
    **config: Any,
) -> Worker:
    """A worker, not entered, with short waits."""
    return Worker(
        database,
        scheduler or RoundRobin(database, clock),
        sender,
        targets or Targets(database, KEY, clock),
        WorkerConfig(**(CONFIG | config)),
        clock=clock,
        chance=random.Random(seed).random,
    )


def batch_worker(database: Database, sender: Sender, **options: Any) -> Worker:
    """A worker for single batches. Its clock stands still, so the machine's speed cannot cause a scan or a renewal."""
    return make_worker(database, sender, **({"clock": StillClock()} | options))


async def run_batch(worker: Worker) -> Counts:
    report = await worker.run_once()
    assert report is not None
    return report.counts


async def prepare_flow(concurrency: Concurrency, database: Database) -> Flow:
    """Create the flow control of the only destination that has deliveries due."""
    [due] = await RoundRobin(database, StillClock()).next_batch(lambda _: True)
    return concurrency.get_flow(due.tenant, due.stream, due.version)


def time_out_batches(worker: Worker) -> None:
    """Expire the timeouts of the worker's batches."""
    for batch in worker._running:
        batch.timeout.reschedule(asyncio.get_running_loop().time())


def row_of(access: Access, sequence: int) -> dict[str, Any]:
    """Return the state of a queued delivery."""
    columns = ["stage", "attempt", "attempt_limit", "code", "waits"]
    query = "SELECT stage, attempt, attempt_limit, code, due_at > now() FROM queue WHERE sequence = %s"
    return dict(zip(columns, sql(access, query, [sequence])[0], strict=True))
