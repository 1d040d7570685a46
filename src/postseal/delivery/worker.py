"""The push worker: claim a batch of one tenant's deliveries, send them concurrently, settle the results.

Start reading at `Worker._run_batch`. The worker holds no database connection while it sends, and only the database's
clock decides what is due, leased or expired.
"""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, fields, replace
from functools import partial
from http import HTTPStatus
from math import inf
from typing import Self
from urllib.parse import urlsplit
from uuid import UUID, uuid4

import msgspec
from structlog.contextvars import bound_contextvars

from postseal import tracing
from postseal.database.pool import Connection, Database
from postseal.delivery import queue
from postseal.delivery.destination_secrets import Target, Targets
from postseal.delivery.pending import EXPIRE_LISTED, end_listed, find_expired
from postseal.delivery.push.http import PushRequest, Sender
from postseal.delivery.queue import Claimed, ClaimLimit, Lease, Settled, Settlement
from postseal.delivery.reports import Reports
from postseal.delivery.schedule import MIN_SCAN_GAP_S, QUICK_S, Concurrency, Due, TenantScheduler
from postseal.errors import DatabaseBusy, TenantFenced, Unavailable
from postseal.limits import Rate, RateLimiter, metered, paused
from postseal.logs import log_error, logging_errors
from postseal.registry.counters import Outcomes
from postseal.rules.delivery import AttemptResult, Backoff, Code, Verdict, decide
from postseal.rules.flow import Flow
from postseal.tasks import containing_cancellation, wait_until_set, watching
from postseal.wire.envelope import wrap

SLOW_BATCH_S = 0.05
"""After this time a batch no longer counts against `max_batches`, so receivers that hang do not delay other tenants."""
SETTLE_EVERY_S = 0.2
"""The longest that a result waits for the slower pushes of its batch."""
RENEWALS_PER_LEASE = 3
MAX_SIGNING_S = 10.0
"""Signing waits for the tenant's share of the event loop. Deliveries still unsigned after this time are released."""
CANCEL_TIMEOUT_S = 1.0
FINAL_SETTLE_TIMEOUT_S = 3.0
DATABASE_RETRY_S = 1.0
EXPIRE_EVERY_S = 5.0
EXPIRE_PAUSE_S = 0.1
LONG_FAILURE_S = 60.0
"""When a destination recovers from a longer failure, its waiting retries are brought forward."""
SPREAD_S = 20.0
MAX_SPREAD_STEPS = 180
OUTAGE_HOSTS = 3
PROBE_SHARE = 0.9
"""The share of claims that probe while payloads may hang a receiver. The other claims keep retries from starving."""
STALL_S = 2.0
"""A process that does not run for this time may miss responses and deadlines, which is not the receivers' fault."""


@dataclass(frozen=True, slots=True)
class WorkerConfig:
    """A worker's limits and timeouts. The defaults match the settings."""

    max_batches: int = 4
    max_pushes: int = 2048
    lease_s: float = 60.0
    send_timeout_s: float = 15.0
    destination_concurrency: int = 16
    batch_timeout_s: float = 120.0
    stop_grace_s: float = 5.0
    poll_s: float = 0.5
    rate: Rate = field(default_factory=lambda: Rate(2000.0, 10_000))
    """The rate limit for each tenant's claims."""
    backoff: Backoff = field(default_factory=Backoff)


@dataclass(slots=True)
class Counts:
    """Deliveries by outcome."""

    claimed: int = 0
    ended: int = 0
    """Settled by the claim: expired, or out of attempts."""
    delivered: int = 0
    retried: int = 0
    dead: int = 0
    released: int = 0
    fenced: int = 0
    """Claimed by another worker, or already settled by a commit whose response was lost."""
    left: int = 0
    """Not settled. They are due again when their leases expire."""
    limited: int = 0
    """Claims that the rate limit refused."""
    renewed: int = 0

    def add(self, other: Counts) -> None:
        """Add `other` in place."""
        for each in fields(self):
            setattr(self, each.name, getattr(self, each.name) + getattr(other, each.name))


@dataclass(frozen=True, slots=True)
class BatchReport:
    """The outcome and duration of one batch."""

    tenant: str
    counts: Counts
    seconds: float


@dataclass(eq=False, slots=True)
class _Push:
    lease: Lease
    flow: Flow
    """Taken before the claim. A new URL gets a new flow, so a late response from the old URL cannot pause it."""
    leased_until_s: float
    """The earliest time at which the lease can expire, on the worker's clock."""
    request: PushRequest | Code | None = None
    """The signed request, or the fault on our side that prevents it."""
    attempted: AttemptResult | None = None
    """None releases the delivery without charging an attempt."""
    paused_until_s: float = -inf
    """The end of the pause that the receiver requested."""
    is_first_pause: bool = False
    has_shown_limit: bool = False


@dataclass(eq=False, slots=True)
class _Batch:
    tenant: str
    timeout: asyncio.Timeout
    counts: Counts = field(default_factory=Counts)
    unsettled: set[_Push] = field(default_factory=set[_Push])
    sending: dict[_Push, asyncio.Task[None]] = field(default_factory=dict[_Push, asyncio.Task[None]])
    all_sent: asyncio.Event = field(default_factory=asyncio.Event)
    renewed_s: float = 0.0
    gone: dict[int, Lease] = field(default_factory=dict[int, Lease])
    """A lease that got a 410 after its destination had failed for three days, by stream."""
    timeouts: Counter[int] = field(default_factory=Counter[int])
    """Settlements that timed out in the database, by stream."""


@dataclass(frozen=True, eq=False, slots=True)
class _DeferredWrite:
    """A transaction that outlives its batch. The worker retries it until it commits or `until_s` has passed."""

    tenant: str
    work: Callable[[Connection], Awaitable[object]]
    until_s: float


class Worker:
    """Pushes deliveries while its context is entered. Leaving the context stops it gracefully (see `stop`)."""

    def __init__(
        self,
        database: Database,
        scheduler: TenantScheduler,
        sender: Sender,
        targets: Targets,
        config: WorkerConfig,
        *,
        clock: Callable[[], float] = time.monotonic,
        chance: Callable[[], float] = random.random,
    ) -> None:
        self.batches = 0
        self.failed_batches = 0
        self.timed_out_batches = 0
        self._database = database
        self._scheduler = scheduler
        self._sender = sender
        self._targets = targets
        self._config = config
        self._clock = clock
        self._chance = chance
        self._concurrency = Concurrency(
            total=config.max_pushes // 2, per_destination=config.destination_concurrency, clock=clock
        )
        self._limiter = RateLimiter(config.rate, clock)
        self._limited_until_s: dict[str, float] = {}
        self._outage = OutageDetector()
        self._stalls = 0
        self._stall_deadline_s = inf  # If `_watch_stalls` has not run again by then, the process was frozen.
        self._reports = Reports()
        self.outcomes = Outcomes()
        self._batch_permits = asyncio.Semaphore(config.max_batches)
        self._running: set[_Batch] = set()
        self._deferred: list[_DeferredWrite] = []
        self._finished = Counts()
        self._loop_tasks: set[asyncio.Task[None]] = set()
        self._watching = ExitStack()
        self._batch_tasks: set[asyncio.Task[None]] = set()
        self._recovery_tasks: set[asyncio.Task[None]] = set()
        self._woken = asyncio.Event()
        self._is_waiting_for_room = False
        self._is_stopping = False
        self._grace_ends_s = 0.0

    @property
    def totals(self) -> Counts:
        """The counts of all batches so far, including running batches."""
        totals = replace(self._finished)
        for batch in self._running:
            totals.add(batch.counts)
        return totals

    @property
    def in_flight(self) -> int:
        """The number of deliveries being claimed or sent."""
        return self._concurrency.in_flight

    async def __aenter__(self) -> Self:
        loops = self._dispatch, self._expire, self._write_deferred, self._watch_stalls
        self._loop_tasks = {asyncio.create_task(loop()) for loop in loops}
        self._watching.enter_context(watching(*self._loop_tasks))
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.stop()
        try:
            if self._batch_tasks and kind is not asyncio.CancelledError:
                await asyncio.wait(self._batch_tasks, timeout=max(0.0, self._grace_ends_s - self._clock()))
        finally:
            tasks = self._loop_tasks | self._batch_tasks
            _cancel(tasks)
            with self._watching:
                await self._finish(tasks)

    async def run_once(self) -> BatchReport | None:
        """Run one batch, or return None if nothing is due. Raises Unavailable and TimeoutError."""
        dues = await self._scheduler.next_batch(self._has_room, self._concurrency.quick)
        try:
            return await metered(self._run_batch(dues), lambda: dues[0].tenant) if dues else None
        finally:
            await self._finish(set())

    async def _finish(self, tasks: set[asyncio.Task[None]]) -> None:
        """Wait briefly for `tasks` and for retries that are being brought forward, then log the reports."""
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(CANCEL_TIMEOUT_S + FINAL_SETTLE_TIMEOUT_S):
                    # The last settlement of an aborted batch can start another task.
                    while running := {task for task in tasks | self._recovery_tasks if not task.done()}:
                        await asyncio.wait(running)
        finally:
            _cancel(self._recovery_tasks)
            self._reports.flush()

    def stop(self) -> None:
        """Stop claiming. Pushes still in flight after `stop_grace_s` are cancelled and cost no attempt."""
        if not self._is_stopping:
            self._is_stopping = True
            self._grace_ends_s = self._clock() + self._config.stop_grace_s
            asyncio.get_running_loop().call_later(self._config.stop_grace_s, _cancel, self._batch_tasks)
            self.wake()

    def wake(self) -> None:
        """Check for due deliveries without waiting for the next poll."""
        self._woken.set()

    async def _watch_stalls(self) -> None:
        while True:
            self._stalls, self._stall_deadline_s = self._count_stalls(), time.monotonic() + STALL_S
            await asyncio.sleep(STALL_S / 4)

    def _count_stalls(self) -> int:
        """Count how often the process was frozen, including a stall that `_watch_stalls` has not seen yet."""
        return self._stalls + (time.monotonic() > self._stall_deadline_s)

    async def _dispatch(self) -> None:
        while not self._is_stopping:
            await self._batch_permits.acquire()
            if dues := await self._wait_for_batch():
                task = asyncio.create_task(self._run_in_background(dues))
                self._batch_tasks.add(task)
                task.add_done_callback(self._batch_tasks.discard)

    async def _wait_for_batch(self) -> Sequence[Due]:
        was_woken = False
        while not self._is_stopping:
            self._woken.clear()
            self._is_waiting_for_room = False
            try:
                with containing_cancellation():
                    dues = await self._scheduler.next_batch(self._has_room, self._concurrency.quick)
                if dues:
                    return dues
            except Exception as error:  # noqa: BLE001 - the worker must survive any database failure
                log_error("queue_scan_failed", error)
                await asyncio.sleep(DATABASE_RETRY_S)
            # After a wake-up the scheduler may have skipped its scan because the last one was too recent.
            pause_s = MIN_SCAN_GAP_S if was_woken else self._config.poll_s * (1 - self._chance() / 2)
            was_woken = await wait_until_set(self._woken, pause_s)
        return []

    def _has_room(self, due: Due) -> bool:
        if due.paused_s:  # A free permit would not help, so the worker does not wait for one.
            self._concurrency.record_pause(due)
            return False
        until_s = self._limited_until_s.get(due.tenant)
        has_room = (until_s is None or self._clock() >= until_s) and self._concurrency.has_room(due)
        self._is_waiting_for_room |= not has_room
        return has_room

    def _release_permits(self, tenant: str, permits: Mapping[int, int]) -> None:
        self._concurrency.release(tenant, permits)
        if self._is_waiting_for_room:
            self.wake()

    async def _run_in_background(self, dues: Sequence[Due]) -> None:
        # The stack releases the semaphore exactly once: when the batch is sent, is slow, or fails.
        with ExitStack() as permit:
            permit.callback(self._batch_permits.release)
            permit.callback(asyncio.get_running_loop().call_later(SLOW_BATCH_S, permit.close).cancel)
            try:
                await metered(self._run_batch(dues, on_sent=permit.close), lambda: dues[0].tenant)
            except TimeoutError as error:
                self.timed_out_batches += 1
                log_error("batch_timed_out", error, tenant=dues[0].tenant, seconds=self._config.batch_timeout_s)
            except Exception as error:  # noqa: BLE001 - a failed batch must not stop the others
                self.failed_batches += 1
                log_error("batch_failed", error)

    async def _run_batch(self, dues: Sequence[Due], on_sent: Callable[[], None] = lambda: None) -> BatchReport:
        """Claim, sign, send, settle."""
        began_s = self._clock()
        batch = _Batch(dues[0].tenant, asyncio.timeout(self._config.batch_timeout_s))
        self._running.add(batch)
        self.batches += 1
        try:
            async with batch.timeout:
                again: Sequence[Due] = ()
                try:
                    again = await self._claim(batch, dues)
                finally:
                    self._scheduler.done(again)
                    self.wake()
                await self._start_pushes(batch)
                while batch.unsettled:
                    if await wait_until_set(batch.all_sent, SETTLE_EVERY_S):
                        batch.all_sent.clear()  # If settling fails, the next iteration waits before it retries.
                        on_sent()
                    await self._settle(batch)
                    await self._renew(batch)
                for lease in batch.gone.values():
                    if await self._database.transact(partial(queue.disable_gone, lease=lease), tenant=batch.tenant):
                        self._reports.add("disabled", lease.destination_path, Code.GONE)
        finally:
            try:
                if batch.unsettled:
                    await _wait_despite_cancellation(asyncio.create_task(self._abort(batch)))
            finally:
                self._running.discard(batch)
                self._finished.add(batch.counts)
        return BatchReport(batch.tenant, batch.counts, self._clock() - began_s)

    async def _claim(self, batch: _Batch, dues: Sequence[Due]) -> Sequence[Due]:
        """Fill the batch, keeping one permit per delivery. Returns the destinations that may have more due."""
        tenant, lease_s = batch.tenant, self._config.lease_s
        if self._is_stopping:
            return dues
        quota = self._limiter.take(f"tenant-scheduler/{tenant}/sync-delivery")
        if not quota.granted:
            batch.counts.limited += 1
            self._limited_until_s[tenant] = self._clock() + quota.retry_after_s
            return dues
        self._limited_until_s.pop(tenant, None)
        streams, failing = [due.stream for due in dues], {due.stream for due in dues if due.is_failing}
        if troubled := self._concurrency.find_troubled(tenant, streams):
            dues = await self._prepare_probes(tenant, dues, troubled)
        permits = Counter(self._concurrency.acquire(tenant, streams, queue.MAX_CLAIMED, failing))
        if not permits:
            return dues
        served = [due for due in dues if due.stream in permits]
        limits = self._split_permits(tenant, served, permits)
        flows = {due.stream: self._concurrency.get_flow(tenant, due.stream, due.version) for due in served}
        batch.renewed_s, token = self._clock(), uuid4()
        claim = partial(queue.claim, tenant=tenant, limits=limits, mode="push", lease_s=lease_s, commit=True)
        try:
            claimed = await self._database.exchange(partial(claim, token=token), tenant=tenant)
            permits -= Counter(lease.stream for lease in claimed.leases)
        except Unavailable as error:
            if not isinstance(error, TenantFenced):  # The claim may have committed.
                release = partial(self._release_claim, tenant, list(permits), token, self._clock())
                self._deferred.append(_DeferredWrite(tenant, release, self._clock() + lease_s))
            raise
        finally:
            self._release_permits(tenant, permits)
        batch.unsettled = {_Push(lease, flows[lease.stream], batch.renewed_s + lease_s) for lease in claimed.leases}
        batch.counts.claimed, batch.counts.ended = len(claimed.leases), claimed.ended
        self._reports.add_ended(tenant, claimed)
        return _find_still_due(dues, limits, claimed)

    async def _prepare_probes(self, tenant: str, dues: Sequence[Due], flows: dict[int, Flow]) -> list[Due]:
        """Tell `flows` how many pushes all workers have in flight. Returns `dues` with the scan positions to use."""
        by_stream = {due.stream: due for due in dues}
        # Bad payloads may have caused the failures. An open circuit breaker probes with the newest delivery.
        # After timeouts, a quarter of the probes take each end of the backlog, and half take a random delivery.
        places = dict.fromkeys(flows, 1.0)
        for stream, flow in flows.items():
            if flow.shared.suspects_payloads and not flow.is_probing:
                places[stream] = min(max(2 * self._chance() - 0.5, 0.0), 1.0)
        count = partial(queue.read_load, tenant=tenant, places=places)
        for stream, leased, position in await self._database.transact(count, tenant=tenant):
            # The count misses the leases that another batch of this worker is claiming right now.
            in_flight = max(leased, self._concurrency.count_permits(tenant, stream))
            flow, due = flows[stream], by_stream[stream]
            flow.shared.on_counted(in_flight, self._clock())
            if due.fresh_due and (flow.is_probing or (flow.shared.suspects_payloads and self._chance() < PROBE_SHARE)):
                by_stream[stream] = msgspec.structs.replace(due, fresh_from_us=position, retries_due=False)
        return list(by_stream.values())

    def _split_permits(self, tenant: str, dues: Sequence[Due], permits: Mapping[int, int]) -> list[ClaimLimit]:
        """Divide permits between first attempts and retries so that neither starves. A single permit goes to either.

        Retries in flight count against the retries' half. Otherwise retries that hang would soon have every permit.
        """
        surplus = Counter[int]()  # Retries in flight minus first attempts in flight, by stream.
        if any(due.fresh_due and due.retries_due for due in dues):
            for push in (push for batch in self._running if batch.tenant == tenant for push in batch.sending):
                surplus[push.lease.stream] += 1 if push.lease.attempt > 1 else -1
        limits: list[ClaimLimit] = []
        for due in dues:
            count = permits[due.stream]
            fresh = count if due.fresh_due else 0
            if due.fresh_due and due.retries_due:
                shared = count + max(0, surplus[due.stream])
                fresh = min(count, (shared + 1) // 2) if shared > 1 else round(self._chance())
            limits.append(ClaimLimit(due.stream, fresh, count - fresh, due.fresh_from_us))
        return limits

    async def _release_claim(
        self, tenant: str, streams: Sequence[int], token: UUID, failed_s: float, connection: Connection
    ) -> None:
        await queue.release_claim(connection, tenant, streams, token, age_s=self._clock() - failed_s)

    async def _write_deferred(self) -> None:
        """Once the database is back, release claims whose commit was uncertain, and store requested pauses."""
        while not self._is_stopping:
            await asyncio.sleep(DATABASE_RETRY_S)
            failed: set[str] = set()  # In an outage, each tenant is tried once per pass.
            for write in list(self._deferred):
                if self._clock() >= write.until_s:
                    self._deferred.remove(write)
                elif write.tenant not in failed:
                    failed.add(write.tenant)
                    with logging_errors("batch_failed"), suppress(Unavailable):  # The pool logs an outage.
                        await self._database.transact(write.work, tenant=write.tenant)
                        self._deferred.remove(write)
                        failed.remove(write.tenant)
                        self.wake()

    async def _start_pushes(self, batch: _Batch) -> None:
        permits = Counter(push.lease.stream for push in batch.unsettled)
        try:
            # The version includes the name, because a failover can give a stream id to another destination.
            leases = (push.lease for push in batch.unsettled)
            versions = {lease.stream: f"{lease.destination_path} {lease.resumes}" for lease in leases}
            targets = await self._targets.get(batch.tenant, versions)
            with paused(batch.timeout):
                await self._sign(batch, targets)
        except Unavailable:
            pass  # The batch releases its deliveries, and retries that until the database is back.
        except BaseException:
            self._release_permits(batch.tenant, permits)
            raise

        # A callback also runs if the task is cancelled before it starts. A `finally` in the task would not.
        def on_done(push: _Push, _task: object) -> None:
            del batch.sending[push]
            self._release_permits(batch.tenant, {push.lease.stream: 1})
            if not batch.sending:
                batch.all_sent.set()

        for push in batch.unsettled:
            task = batch.sending[push] = asyncio.create_task(self._push(batch, push))
            task.add_done_callback(partial(on_done, push))

    async def _sign(self, batch: _Batch, targets: Mapping[int, Target]) -> None:
        """Build the requests before any push begins, so that a wait for processor time is not blamed on a receiver."""
        until_s = self._clock() + min(MAX_SIGNING_S, self._config.lease_s / RENEWALS_PER_LEASE)
        for push in batch.unsettled:
            if target := targets.get(push.lease.stream):
                push.request = target.fault or await _build_request(push.lease, target)
                if self._is_stopping or self._clock() >= until_s:
                    return

    async def _push(self, batch: _Batch, push: _Push) -> None:
        """Make one attempt under the destination's flow control. Returning early releases the delivery."""
        lease, flow, request = push.lease, push.flow, push.request
        push.request = None  # The batch may last much longer than this push, and must not keep its body.
        if request is None or self._is_stopping or self._clock() >= push.leased_until_s:
            return
        began_s = self._clock()
        if isinstance(request, Code):
            push.attempted = AttemptResult(request, ours=True)
        else:
            if wait_s := flow.begin(began_s):
                await asyncio.sleep(wait_s)
                began_s = self._clock()
            if flow.is_paused(began_s) or began_s >= push.leased_until_s:  # The process may have been frozen.
                return
            destination = lease.tenant, lease.stream
            on_slow = asyncio.get_running_loop().call_later(QUICK_S, self._concurrency.record_overdue, *destination)
            stalls = self._count_stalls()
            try:
                result = await metered(self._send(lease, request), lambda: lease.tenant)
                push.attempted = self._mark_stall(result, stalls)
            except asyncio.CancelledError:
                if batch.timeout.expired() and not self._is_stopping:  # Other cancellations cost no attempt.
                    push.attempted = self._mark_stall(AttemptResult(Code.SENDER_FAILED), stalls)
                raise
            finally:
                on_slow.cancel()
            has_failed = not push.attempted.delivered
            self._concurrency.record_duration(*destination, self._clock() - began_s, has_failed=has_failed)
        pause = flow.record(
            push.attempted,
            began_s=began_s,
            now_s=self._clock(),
            timeout_s=self._config.send_timeout_s,
            is_ordered=push.lease.is_ordered,
        )
        push.has_shown_limit = push.attempted.delivered and flow.limited_s >= began_s
        if pause:
            push.paused_until_s, push.is_first_pause = self._clock() + pause.seconds, pause.is_first

    def _mark_stall(self, result: AttemptResult, stalls_before: int) -> AttemptResult:
        """Mark a missing response or a 408 as our fault if the process was frozen during the push."""
        is_ours = (
            result.code and result.status in (None, HTTPStatus.REQUEST_TIMEOUT) and self._count_stalls() > stalls_before
        )
        return msgspec.structs.replace(result, ours=True) if is_ours else result

    async def _send(self, lease: Lease, request: PushRequest) -> AttemptResult:
        try:
            with tracing.span("push", "CLIENT", [lease.traceparent]):
                lease.describe_span()
                result = await self._sender.send(request)
                tracing.describe({"http.response.status_code": result.status}, error=result.code)
            return self._outage.classify(result, lease.tenant, request.url)
        except Exception as error:  # noqa: BLE001 - a faulty sender must not affect the rest of the batch
            log_error("sender_failed", error, "error")
            return AttemptResult(Code.SENDER_FAILED)

    async def _settle(self, batch: _Batch) -> None:
        """Settle the finished pushes. In a database outage, keep each result until both its lease and any pause end."""
        finished = batch.unsettled.difference(batch.sending)
        for pushes in _split_for_settling(finished, batch.timeouts):
            try:
                await self._commit_results(batch, {push: self._decide(push) for push in pushes})
            except Unavailable as error:
                if isinstance(error, DatabaseBusy):
                    batch.timeouts.update({push.lease.stream for push in pushes})
                now_s = inf if isinstance(error, TenantFenced) else self._clock()
                overdue = {push for push in finished if now_s >= max(push.leased_until_s, push.paused_until_s)}
                self._abandon(batch, overdue & batch.unsettled)
                return

    async def _commit_results(self, batch: _Batch, results: Mapping[_Push, Settlement]) -> None:
        settle = partial(queue.settle, tenant=batch.tenant, settlements=list(results.values()), commit=True)
        settled = await self._database.exchange(settle, tenant=batch.tenant)
        batch.unsettled.difference_update(results)
        self._record(batch, results, settled)
        if ordered := [push.lease.stream for push in results if push.lease.is_ordered]:
            self._scheduler.done([Due(batch.tenant, each, fresh_due=True, retries_due=False) for each in ordered])
            self.wake()

    def _abandon(self, batch: _Batch, pushes: set[_Push]) -> None:
        """Stop settling, and let the leases expire. A requested pause is still stored, as all workers must obey it."""
        batch.counts.left += len(pushes)
        batch.unsettled -= pushes
        for push in pushes:
            if push.paused_until_s > self._clock():
                store = partial(self._store_pause, batch.tenant, self._decide(push), push.paused_until_s)
                if push.is_first_pause and push.attempted:
                    self._reports.add("paused", push.lease.destination_path, push.attempted.code)
                # The pause goes first, because a release that cannot run yet blocks the tenant's later writes.
                self._deferred.insert(0, _DeferredWrite(batch.tenant, store, push.paused_until_s))

    async def _store_pause(self, tenant: str, result: Settlement, until_s: float, connection: Connection) -> None:
        """Store the rest of a pause. The attempt is refunded, as it is when a lease expires."""
        rest = msgspec.structs.replace(result, verdict=Verdict.RELEASE, pause_s=max(0.0, until_s - self._clock()))
        await queue.settle(connection, tenant, [rest])

    def _decide(self, push: _Push) -> Settlement:
        lease = push.lease
        fence = lease.stream, lease.sequence, lease.attempt, lease.token
        if push.attempted is None:
            return Settlement(*fence, Verdict.RELEASE)
        decision = decide(
            push.attempted,
            attempt=lease.attempt,
            attempt_limit=lease.attempt_limit,
            schedule_attempt=lease.schedule_attempt,
            failing_long=lease.failing_long,
            is_ordered=lease.is_ordered,
            is_rate_limit=push.flow.is_rate_limit(
                push.attempted, self._clock(), is_ordered=lease.is_ordered, stored_age_s=lease.limit_age_s
            ),
            backoff=self._config.backoff,
            random=self._chance(),
        )
        sends_alone = push.flow.sends_alone and not self._is_stopping
        return Settlement(
            *fence,
            decision.verdict,
            decision.code,
            decision.delay_s,
            pause_s=max(0.0, push.paused_until_s - self._clock()),
            status=push.attempted.status,
            url=lease.url,
            is_refunded=decision.is_refunded,
            sole_worker=self._concurrency.worker_id if sends_alone else 0,
            is_ours=push.attempted.ours,
            has_shown_limit=push.has_shown_limit,
        )

    def _record(self, batch: _Batch, results: Mapping[_Push, Settlement], settled: Settled) -> None:
        """Count committed results, and report pauses, dead letters and the destinations whose state changed."""
        for push, result in results.items():
            if push.is_first_pause and (result.stream, result.sequence) not in settled.outdated:
                self._reports.add("paused", push.lease.destination_path, result.code)
            if (result.stream, result.sequence) in settled.fenced:
                batch.counts.fenced += 1
                continue
            self.outcomes[batch.tenant, push.lease.project, result.verdict] += 1
            if result.code is Code.GONE and push.lease.failing_long:  # A gateway may send 410 by mistake.
                batch.gone[result.stream] = push.lease
            if result.verdict is Verdict.DELIVERED:
                batch.counts.delivered += 1
            elif result.verdict is Verdict.RETRY:
                batch.counts.retried += 1
            elif result.verdict is Verdict.RELEASE:
                batch.counts.released += 1
            else:
                batch.counts.dead += 1
                self._reports.add("dead", push.lease.destination_path, result.code)
        for change in settled.changes:
            pushes = [push for push in results if push.lease.stream == change.stream]
            code = None
            if change.state != "recovered":
                code = next((results[push].code for push in pushes if results[push].code), None)
            elif (change.lasted_s or 0.0) >= LONG_FAILURE_S:
                # A recovery is reported only once, so this work must not depend on how the batch ends.
                task = asyncio.create_task(self._bring_retries_forward(batch.tenant, change.stream))
                self._recovery_tasks.add(task)
                task.add_done_callback(self._recovery_tasks.discard)
            self._reports.add(change.state, pushes[0].lease.destination_path, code)

    async def _renew(self, batch: _Batch) -> None:
        """Extend the leases of slow pushes, and cancel any push that has lost its lease."""
        now_s, lease_s = self._clock(), self._config.lease_s
        if not batch.sending or now_s < batch.renewed_s + lease_s / RENEWALS_PER_LEASE:
            return
        sending = {push: task for push, task in batch.sending.items() if push in batch.unsettled}
        renew = partial(queue.renew, tenant=batch.tenant, leases=[push.lease for push in sending], lease_s=lease_s)
        try:
            fenced = await self._database.transact(renew, tenant=batch.tenant)
        except Unavailable:
            return  # The batch tries again after SETTLE_EVERY_S.
        batch.renewed_s = now_s
        for push, task in sending.items():
            if (push.lease.stream, push.lease.sequence) not in fenced:
                batch.counts.renewed += 1
                push.leased_until_s = now_s + lease_s
            elif task.cancel():  # A push that has ended meanwhile is settled, because its pause still counts.
                batch.counts.fenced += 1
                batch.unsettled.discard(push)

    async def _abort(self, batch: _Batch) -> None:
        """Cancel the pushes and settle the batch in bounded time, so its deliveries need not wait for their leases."""
        if tasks := list(batch.sending.values()):
            _cancel(tasks)
            await asyncio.wait(tasks, timeout=CANCEL_TIMEOUT_S)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(FINAL_SETTLE_TIMEOUT_S):
                    await self._settle(batch)
        finally:
            self._abandon(batch, set(batch.unsettled))

    async def _bring_retries_forward(self, tenant: str, stream: int) -> None:
        """Spread a recovered destination's retries over the next minutes, so that they do not overload it."""
        step, until_s = 0, self._clock() + self._config.backoff.cap_s  # By then, the retries are due anyway.
        with logging_errors("batch_failed"):
            while step < MAX_SPREAD_STEPS and self._clock() < until_s:
                from_s, to_s = step * SPREAD_S, (step + 1) * SPREAD_S
                move = partial(queue.bring_forward, tenant=tenant, stream=stream, from_s=from_s, to_s=to_s, once=True)
                try:
                    if await self._database.transact(move, tenant=tenant) < queue.MAX_BROUGHT_FORWARD:
                        return
                    step += 1
                except Unavailable as error:  # The pool logs an outage.
                    if self._is_stopping or isinstance(error, TenantFenced):
                        return
                    await asyncio.sleep(DATABASE_RETRY_S)

    async def _expire(self) -> None:
        """Settle expired deliveries that no claim reaches: the device is offline, or the destination is disabled."""
        settled = 0
        while not self._is_stopping:
            await asyncio.sleep(EXPIRE_PAUSE_S if settled else EXPIRE_EVERY_S)
            settled = 0
            with logging_errors("expiry_failed"):
                for tenant, keys in await self._database.transact(find_expired, tenant=None):
                    with logging_errors("expiry_failed"):
                        expire = partial(end_listed, statement=EXPIRE_LISTED, tenant=tenant, keys=keys)
                        if count := (await self._database.transact(expire, tenant=tenant)).changed:
                            settled += count
                            self._reports.add("expired", tenant, count=count)


async def _build_request(lease: Lease, target: Target) -> PushRequest | Code:
    """Return the signed request, or the code of the failure."""
    destination = lease.tenant, lease.project, lease.destination, lease.url or ""
    try:
        body = wrap(lease.payload, lease.keyid, lease.signature)
        return await PushRequest(lease.delivery, *destination, body, target.secrets, lease.attempt).sign(time.time())
    except Exception as error:  # noqa: BLE001 - a damaged delivery or secret must not affect the rest of the batch
        with bound_contextvars(delivery=str(lease.delivery)):  # As an argument, each id would count as a new cause.
            log_error("sender_failed", error, "error", tenant=lease.tenant)
        return Code.SENDER_FAILED


def _split_for_settling(pushes: set[_Push], timeouts: Counter[int]) -> list[set[_Push]]:
    """Divide pushes into transactions. One is enough until a settlement times out.

    A lock on one destination may have caused that timeout. Each destination then gets its own transaction, and the
    destinations with the most timeouts go last.
    """
    if not timeouts:
        return [pushes] if pushes else []
    streams = sorted({push.lease.stream for push in pushes}, key=lambda stream: timeouts[stream])
    return [{push for push in pushes if push.lease.stream == stream} for stream in streams]


def _find_still_due(dues: Sequence[Due], limits: Sequence[ClaimLimit], claimed: Claimed) -> Sequence[Due]:
    """List the destinations that got no permits, then the destinations that reached a limit."""
    if claimed.ended:
        return dues  # Ended deliveries used up part of the limits.
    if sum(len(lease.payload) for lease in claimed.leases) >= queue.CLAIM_BYTES["push"]:
        streams = {lease.stream for lease in claimed.leases}
        return sorted(dues, key=lambda due: due.stream in streams)  # The claim was cut short, so all may have more.
    fresh = Counter(lease.stream for lease in claimed.leases if lease.attempt == 1)
    retries = Counter(lease.stream for lease in claimed.leases if lease.attempt > 1)
    unserved = {due.stream: due for due in dues}
    served: list[Due] = []
    for limit in limits:
        due = unserved.pop(limit.stream)
        is_full = fresh[due.stream] + retries[due.stream] >= limit.fresh + limit.retries
        fresh_due = due.fresh_due and (is_full or fresh[due.stream] >= limit.fresh)
        retries_due = due.retries_due and (is_full or retries[due.stream] >= limit.retries)
        if fresh_due or retries_due:
            position = claimed.positions.get(due.stream, due.fresh_from_us)
            served.append(Due(due.tenant, due.stream, fresh_due, retries_due, position, is_failing=due.is_failing))
    return [*unserved.values(), *served]


class OutageDetector:
    """Blames our own network when connections to several hosts fail and no receiver responds in between."""

    def __init__(self) -> None:
        self._hosts: dict[str, set[str | None]] = {}  # by tenant
        self._first_hosts: set[str | None] = set()  # One per tenant, so no tenant can fake an outage for all.

    def classify(self, attempted: AttemptResult, tenant: str, url: str) -> AttemptResult:
        """Return the outcome, marked as our fault during an outage so that it costs no attempt."""
        if attempted.code not in (Code.CONNECT_TIMEOUT, Code.CONNECT_FAILED):
            if not attempted.ours:
                self._hosts, self._first_hosts = {}, set()
            return attempted
        hosts, host = self._hosts.setdefault(tenant, set()), urlsplit(url).hostname
        if not hosts:
            self._first_hosts.add(host)
        if len(hosts) < OUTAGE_HOSTS:
            hosts.add(host)
        is_outage = max(len(hosts), len(self._first_hosts)) >= OUTAGE_HOSTS
        return msgspec.structs.replace(attempted, ours=attempted.ours or is_outage)


def _cancel(tasks: Collection[asyncio.Task[None]]) -> None:
    for task in tasks:
        task.cancel()


async def _wait_despite_cancellation(task: asyncio.Task[None]) -> None:
    while not task.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait({task})
    if not task.cancelled():
        task.result()
