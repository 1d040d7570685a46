"""The status of a running process: metric sampling and the readiness probe."""

import asyncio
import math
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import LiteralString

import psycopg
import structlog
from prometheus_client import Counter, ProcessCollector
from structlog.typing import FilteringBoundLogger

from postseal.database.access import Access, WriteGate
from postseal.database.migrate import (
    FIND_RESTORE_MARKER,
    MISSING_GRANT,
    RESTORE_UNFINISHED,
    SCHEMA_OLDER,
    compare_grants,
    count_pending,
    find_wrong_owner,
)
from postseal.database.pool import CANNOT_CONNECT, VOLUME_FULL, Database, describe_error
from postseal.database.transaction import SET_PLANS, WRITE_AHEAD, Connection
from postseal.delivery.destination_secrets import is_key_usable, read_fingerprint
from postseal.delivery.sweep import Sweeper
from postseal.delivery.waiting import WaitingClaims
from postseal.delivery.worker import Worker
from postseal.errors import Unavailable
from postseal.feed.pusher import Pusher
from postseal.ingest.commit import Committer
from postseal.ingest.receive import Inbox
from postseal.limits import contending
from postseal.logs import LOG_EVERY_S, logging_errors
from postseal.metrics import DELIVERY_RESULTS, Limiter, Metrics, Pool
from postseal.registry.authentication import Authenticator
from postseal.registry.signing_keys import PemFolder, SigningKeys
from postseal.settings import Settings
from postseal.tasks import SharedTask, Waiters, repeating

SAMPLE_EVERY_S = 1.0
PROCESS_EVERY_S = 15.0
"""The interval is long because reading /proc takes tens of milliseconds on a busy machine, and blocks requests."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.status")


@dataclass(slots=True)
class Sampler:
    """Copies the counts that a process's components keep into its metrics."""

    metrics: Metrics
    access: Access
    gate: WriteGate
    pools: Mapping[Pool, Database]
    authenticator: Authenticator
    inbox: Inbox
    committer: Committer
    claims: WaitingClaims
    reads: Waiters
    _worker: Worker | None = None
    sweeper: Sweeper | None = None
    pusher: Pusher | None = None
    failover_risk: str | None = None
    _totals: dict[Counter, float] = field(default_factory=dict[Counter, float])
    _process: ProcessCollector = field(default_factory=lambda: ProcessCollector(registry=None))
    _process_at_s: float = -math.inf

    def watch(self, worker: Worker, pool: Database) -> None:
        """Also sample a worker and its pool."""
        self._worker = worker
        self.pools = {**self.pools, Pool.WORKER: pool}

    def on_failover_risk(self, risk: str | None) -> None:
        """Record why a failover could lose acknowledged events, and log a new cause."""
        if risk not in (None, self.failover_risk):
            _log.warning("failover_unsafe", why=risk)
        self.metrics.failover_unsafe.set(risk is not None)
        self.failover_risk = risk

    def sample(self) -> None:
        """Update all metrics that need no database query."""
        self._sample_ingest()
        if self._worker is not None:
            self._sample_worker(self._worker)
        if pusher := self.pusher:
            for result, total in pusher.totals.items():
                self._advance(self.metrics.webhook_requests[result], total)
        if sweeper := self.sweeper:
            self._advance(self.metrics.swept, sweeper.counts.swept)
            self._advance(self.metrics.expiries_set, sweeper.counts.expiries_set)
            self._advance(self.metrics.sweeps_failed, sweeper.counts.failed)
        self.metrics.waiting_claims.set(self.claims.count)
        self.metrics.waiting_reads.set(self.reads.count)
        self._advance(self.metrics.waits_refused, self.reads.refused)
        self._sample_database()
        self._sample_process()

    def _sample_ingest(self) -> None:
        metrics = self.metrics
        metrics.queue_entries.set(self.committer.queued_entries)
        self._advance(metrics.signatures, self.inbox.verified)
        self._advance(metrics.signature_seconds, self.inbox.verified_s)
        for cache, lookups in (("credentials", self.authenticator.lookups), ("signers", self.inbox.lookups)):
            self._advance(metrics.cache_lookups.labels(cache, "hit"), lookups.hits)
            self._advance(metrics.cache_lookups.labels(cache, "miss"), lookups.misses)
        limiters = self.authenticator.limiter, self.inbox.limiter, self.authenticator.calls
        for name, limiter in zip((Limiter.PEER, Limiter.SYNC, Limiter.CALLS), limiters, strict=True):
            for decision, tally in (("granted", limiter.granted), ("refused", limiter.refused)):
                self._advance(metrics.limiter_requests.labels(name, decision), tally.requests)
                self._advance(metrics.limiter_permits.labels(name, decision), tally.permits)
            self._advance(metrics.limiter_permits.labels(name, "returned"), limiter.returned_permits)

    def _sample_worker(self, worker: Worker) -> None:
        metrics, counts = self.metrics, worker.totals
        for result in DELIVERY_RESULTS:
            self._advance(metrics.deliveries[result], getattr(counts, result))
        self._advance(metrics.leases_renewed, counts.renewed)
        self._advance(metrics.batches, worker.batches)
        self._advance(metrics.batches_aborted["rate_limited"], counts.limited)
        self._advance(metrics.batches_aborted["failed"], worker.failed_batches)
        self._advance(metrics.batches_aborted["timed_out"], worker.timed_out_batches)
        metrics.in_flight.set(worker.in_flight)

    def _sample_database(self) -> None:
        metrics = self.metrics
        metrics.accepting.set(not (self.gate.find_blocker() or self.gate.is_standby_missing))
        disk = self.access.disk
        metrics.disk_free.set(math.nan if disk is None else disk.free_bytes)
        for name, database in self.pools.items():
            stats = database.stats()
            metrics.pool_in_use[name].set(stats.connections - stats.idle)
            metrics.pool_idle[name].set(stats.idle)
            metrics.pool_waiting[name].set(stats.waiting)
            self._advance(metrics.pool_timeouts[name], stats.timeouts)

    def _sample_process(self) -> None:
        now_s = time.monotonic()
        if now_s - self._process_at_s < PROCESS_EVERY_S:
            return
        self._process_at_s = now_s
        # Empty on systems without /proc.
        known = {sample.name: sample.value for family in self._process.collect() for sample in family.samples}
        metrics = self.metrics
        if "process_cpu_seconds_total" in known:  # Also missing if the process is out of file descriptors.
            self._advance(metrics.cpu_seconds, known["process_cpu_seconds_total"])
        metrics.processes.set(1)
        metrics.resident_bytes.set(known.get("process_resident_memory_bytes", 0))
        metrics.open_files.set(known.get("process_open_fds", 0))
        metrics.max_files.set(known.get("process_max_fds", 0))

    def _advance(self, counter: Counter, total: float) -> None:
        """Add the growth of `total` since the last sample to `counter`."""
        if growth := total - self._totals.get(counter, 0):
            counter.inc(growth)
            self._totals[counter] = total


@asynccontextmanager
async def sampling(sampler: Sampler) -> AsyncGenerator[None]:
    """Sample every second and on exit, so that the metrics are recent even if another process serves the scrape."""

    async def sample() -> None:
        with logging_errors("not_sampled"):
            sampler.sample()

    await sample()
    async with repeating("metrics", sample, every_s=SAMPLE_EVERY_S, on_exit_s=SAMPLE_EVERY_S):
        yield


PROBE_DEADLINE_S = 3.0
PROBE_CACHE_S = 1.0
SPACE_EVERY_S = 60.0
"""How often a ready process checks for a full volume, and checks the audit log, unless a request has met a fault.

The first check writes a temporary file, which many servers log. The second reads an index once per tenant, and leaves
a dead row for each pool.
"""

# Each role locks the tables that requests read or write. These modes conflict with no lock that a request takes.
# The exception releases each lock at once, so the probe cannot deadlock with a migration.
LOCK_TABLES: LiteralString = """
DO $$
DECLARE used regclass; is_written boolean;
BEGIN
    FOR used, is_written IN
        SELECT oid, has_table_privilege(oid, 'INSERT, DELETE')
        FROM pg_class
        WHERE relnamespace = 'postseal'::regnamespace AND relkind IN ('r', 'v')
          AND has_table_privilege(oid, 'SELECT, INSERT, DELETE')
    LOOP
        BEGIN
            EXECUTE 'LOCK TABLE ' || used
                    || CASE WHEN is_written THEN ' IN ROW EXCLUSIVE MODE' ELSE ' IN ACCESS SHARE MODE' END;
            IF has_table_privilege(used, 'SELECT') THEN  -- Planning opens the files of the table and its indexes.
                EXECUTE 'SELECT FROM ' || used || ' LIMIT 0';
            END IF;
            RAISE 'release the lock';
        EXCEPTION WHEN raise_exception THEN NULL;
        END;
    END LOOP;
    -- LOCK TABLE cannot test indexes, sequences, or tables that the role may write only through column grants.
    -- Poll pg_locks for conflicting locks on them instead, for as long as a request would wait.
    -- Large values are in TOAST tables, whose indexes are in another schema.
    FOR attempt IN 1..20 LOOP
        PERFORM FROM pg_locks l JOIN pg_class c ON c.oid = l.relation JOIN pg_database d ON d.oid = l.database
        WHERE d.datname = current_database() AND l.locktype = 'relation'
          AND (c.relnamespace = 'postseal'::regnamespace OR c.oid IN (
              SELECT indexrelid FROM pg_class t JOIN pg_index ON indrelid = t.reltoastrelid
              WHERE t.relnamespace = 'postseal'::regnamespace
          ))
          AND CASE WHEN c.relkind IN ('i', 'S')
                   THEN l.mode IN ('ShareRowExclusiveLock', 'AccessExclusiveLock')
                   ELSE l.mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock')
                        AND has_any_column_privilege(c.oid, 'INSERT, UPDATE') END;
        IF NOT FOUND THEN RETURN; END IF;
        PERFORM pg_sleep(0.1);
    END LOOP;
    RAISE lock_not_available;
END $$
"""
# The write-ahead log may be on another volume than the tables. This query writes about 1 MB to the tables' volume.
WRITE_TEMPORARY_FILE: LiteralString = """
DO $$ BEGIN
    SET LOCAL work_mem = '64kB';
    SET LOCAL temp_tablespaces = '';
    PERFORM count(*) FROM generate_series(1, 80000);
EXCEPTION WHEN configuration_limit_exceeded THEN NULL;
END $$
"""
# Logical replication does not copy sequences. Every write then fails once its audit event gets an id that is in use.
# With a cold cache, as after a failover, each tenant costs a disk read. The query skips the tenants that it does not
# reach in time, because a probe that times out takes every process offline.
FIND_AUDIT_IDS_AHEAD: LiteralString = """
SELECT FROM tenants t
WHERE NOT EXISTS (SELECT FROM fences f WHERE f.tenant = t.tenant)
  AND CASE WHEN clock_timestamp() < statement_timestamp() + make_interval(secs => %s)
           THEN (SELECT a.id FROM audit_events a WHERE a.tenant = t.tenant ORDER BY a.id DESC LIMIT 1)
      END >= (SELECT last_value + is_called::int FROM audit_events_id_seq)
LIMIT 1
"""
# Every write needs an audit event, which an administrator's trigger or constraint can refuse. The exception undoes the
# insert, so only an id is used up. The tenant is real, because a trigger may look it up. A second tenant is tried, so
# that one tenant's fault does not count.
TRY_AUDIT_EVENT: LiteralString = """
DO $$
DECLARE active text; code text; problem text;
BEGIN
    FOR active IN
        SELECT tenant FROM tenants t WHERE NOT EXISTS (SELECT FROM fences f WHERE f.tenant = t.tenant)
        ORDER BY tenant LIMIT 2
    LOOP
        BEGIN
            INSERT INTO audit_events (tenant, account, action, outcome, detail, correlation_id)
            VALUES (active, 'controlplane', 'readiness.probe', 'done', '{}', gen_random_uuid());
            RAISE SQLSTATE 'UNDO0';
        EXCEPTION
            WHEN SQLSTATE 'UNDO0' THEN RETURN;
            WHEN OTHERS THEN code := SQLSTATE; problem := SQLERRM;
        END;
    END LOOP;
    IF code IS NOT NULL THEN RAISE USING ERRCODE = code, MESSAGE = problem; END IF;
END $$
"""
ACTIVE_KEYS: LiteralString = "SELECT tenant, keyid FROM signing_keys WHERE state = 'active' ORDER BY tenant LIMIT %s"


class Readiness:
    """Probes for faults that fail a kind of request for all tenants. At most one probe starts per second.

    The probe commits to the write-ahead log on each pool, which detects a server in recovery, a full disk, an
    unresponsive standby and a failed login. It also checks table locks, grants, the audit log, the write gate, key
    files and the commit queue. Repeated failures of one kind of real request fail the probe too.
    """

    def __init__(
        self,
        databases: Sequence[Database],
        committer: Committer,
        gate: WriteGate,
        clock: Callable[[], float],
        check_keys: Callable[[], Awaitable[None]] | None = None,
        admin: Database | None = None,
    ) -> None:
        self._check_keys = check_keys
        self._admin = admin
        self._databases = databases
        self._watched = list(databases)
        self._committer = committer
        self._gate = gate
        self._clock = clock
        self._probing = SharedTask(self._refresh)
        self._valid_until_s: float = -math.inf
        self._had_space_s: float = -math.inf
        self._fault: str | None = None
        self._faults = 0
        self._logged_cause: str | None = None
        self._logged_s: float = -math.inf

    def watch(self, database: Database) -> None:
        """Also report a worker pool's repeated failures.

        The pool is not probed. A backlog or a connection limit can leave it without a connection while requests work.
        """
        self._watched.append(database)

    async def require(self) -> None:
        """Raise Unavailable unless every kind of request would work."""
        if (asked_s := self._clock()) >= self._valid_until_s:
            began_s = await self._probing.run()
            # A failover may have ended during a slow probe, so a caller that joined it late waits for the next probe.
            if self._fault and began_s < asked_s and self._clock() >= self._valid_until_s:
                with suppress(TimeoutError):
                    async with asyncio.timeout(asked_s + PROBE_DEADLINE_S - self._clock()):
                        await self._probing.run()
        if self._fault is not None:
            raise Unavailable(self._fault)

    async def _refresh(self) -> float:
        """Run a probe, and return the time at which it began."""
        began_s, unconnected = self._clock(), set[Database]()
        with contending():  # Otherwise each round trip would wait for a step of a busy tenant.
            before, self._fault = self._fault, await self._probe(unconnected)
        cause = _find_connect_failure(unconnected)
        has_new_cause = cause not in (None, self._logged_cause) and began_s - self._logged_s >= LOG_EVERY_S
        if self._fault and (self._fault != before or has_new_cause):
            self._logged_cause, self._logged_s = cause, began_s
            why = "cannot connect to the database" if self._fault == CANNOT_CONNECT else self._fault
            _log.warning("not_ready", why=why, connection=cause)
        elif before and not self._fault:
            _log.info("ready_again")
        # A slow probe's result is not cached, because the database may have recovered since the probe began.
        self._valid_until_s = max(began_s + PROBE_CACHE_S, self._clock())
        return began_s

    async def _probe(self, unconnected: set[Database]) -> str | None:
        """Return the fault. A pool is in `unconnected` while the probe waits for its connection."""

        async def run(database: Database, check: Callable[[Connection], Awaitable[str | None]]) -> None:
            async def on_connected(connection: Connection) -> None:
                unconnected.discard(database)
                if fault := await check(connection):
                    raise Unavailable(fault)

            unconnected.add(database)
            await database.transact(on_connected, tenant=None, kind=check.__name__)

        failed_before = [each for each in self._databases if each.connect_failure]
        try:
            async with asyncio.timeout(PROBE_DEADLINE_S):
                await asyncio.gather(*(run(each, _probe_writes) for each in self._databases))
                for database in self._databases[:1]:  # Every role can read the grants of all roles.
                    await run(database, _probe_grants)
                    await run(database, self._gate.check)
                    earlier = self._faults
                    self._faults = sum(each.faults for each in (self._committer, *self._watched))
                    if self._fault or self._faults > earlier or self._clock() - self._had_space_s >= SPACE_EVERY_S:
                        await run(database, _probe_space)
                        if self._admin is not None:
                            await run(self._admin, _probe_audit_ids)
                        await asyncio.gather(*(run(each, _probe_audit_insert) for each in self._databases))
                        self._had_space_s = self._clock()
                unconnected.update(self._databases[:1])  # The committer uses the first pool's login.
                await self._committer.probe()
                unconnected.clear()
                if self._check_keys is not None:
                    await self._check_keys()
        except Unavailable as error:
            return str(error)
        except TimeoutError:
            has_just_reconnected = any(not each.connect_failure for each in failed_before)
            if has_just_reconnected or _find_connect_failure(unconnected):
                return CANNOT_CONNECT
            return f"no commit within {PROBE_DEADLINE_S:g} s: check the database's load, locks, disk and standby"
        except psycopg.Error as error:
            return f"the database refuses to commit: {describe_error(error)}"
        return next(filter(None, (each.failing() for each in self._watched)), None)


def _find_connect_failure(databases: set[Database]) -> str | None:
    return min(filter(None, (each.connect_failure for each in databases)), default=None)  # Sets have no fixed order.


async def _run_block(connection: Connection, block: LiteralString) -> None:
    """Run a DO block if the role may. Requests work without that privilege."""
    if (await connection.execute("SELECT WHERE has_language_privilege('plpgsql', 'USAGE')")).rowcount:
        await connection.execute(block)


async def _probe_writes(connection: Connection) -> None:
    await connection.execute(WRITE_AHEAD)
    try:
        await _run_block(connection, LOCK_TABLES)
    except psycopg.errors.LockNotAvailable:
        raise Unavailable("a table, index or sequence is locked: look for its holder in pg_locks") from None


async def _probe_space(connection: Connection) -> None:
    try:
        await _run_block(connection, WRITE_TEMPORARY_FILE)
    except psycopg.errors.DiskFull:
        raise Unavailable(VOLUME_FULL) from None
    except psycopg.errors.InternalError_:
        raise Unavailable("the database cannot create a temporary file: check its volume's free inodes") from None


async def _probe_audit_ids(connection: Connection) -> None:
    await connection.execute(f"SELECT {SET_PLANS}")
    if (await connection.execute(FIND_AUDIT_IDS_AHEAD, [PROBE_DEADLINE_S / 4])).rowcount:
        raise Unavailable("the audit log's sequence is behind the ids in use: run `postseal migrate --advance-ids`")


async def _probe_audit_insert(connection: Connection) -> None:
    try:
        await _run_block(connection, TRY_AUDIT_EVENT)
    except psycopg.Error as error:
        if connection.broken:
            raise
        raise Unavailable(
            f"the audit log refuses events, so check its triggers, constraints and sequence: {describe_error(error)}"
        ) from None


async def _probe_grants(connection: Connection) -> None:
    if (await connection.execute(FIND_RESTORE_MARKER)).rowcount:
        raise Unavailable(RESTORE_UNFINISHED)
    if problem := await find_wrong_owner(connection):
        raise Unavailable(problem)
    if (pending := await count_pending(connection)) > 0:  # A child process has restarted after an upgrade in place.
        raise Unavailable(SCHEMA_OLDER)
    differences = await compare_grants(connection) if pending == 0 else []
    # No API request uses the sweep's role, and its failures have their own alert.
    if any(MISSING_GRANT in each and not re.search(r": \w+_sweep ", each) for each in differences):
        advice = "`postseal verify` shows which, and `postseal migrate` restores privileges"
        raise Unavailable(f"a table or a privilege is missing in the database: {advice}")


async def check_key_files(settings: Settings, database: Database, keys: SigningKeys) -> None:
    """Raise Unavailable if the deployment key or the signing folder is unusable. The public message omits paths."""

    async def read(connection: Connection, limit: int | None = 10) -> tuple[bytes | None, list[tuple[str, str]]]:
        return await read_fingerprint(connection), await (await connection.execute(ACTIVE_KEYS, [limit])).fetchall()

    fingerprint, active = await database.transact(read, tenant=None)
    if not await asyncio.to_thread(is_key_usable, settings, fingerprint):
        raise Unavailable(
            "the deployment key is missing, unreadable or does not match the database: "
            "check `deployment_key_file` and its folder"
        )
    if not active or not isinstance(keys, PemFolder) or await asyncio.to_thread(keys.is_usable, active):
        return
    # The sampled keys may be the only ones without a file, so check all active keys.
    _, active = await database.transact(partial(read, limit=None), tenant=None)
    if not await asyncio.to_thread(keys.is_usable, active):
        raise Unavailable(
            "no active signing key has a usable file on this machine: copy the files to `signing_keys_dir`, "
            "or check that setting and the files' permissions"
        )
