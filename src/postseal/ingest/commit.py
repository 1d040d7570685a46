"""Group commit: checks 5 and 6 for the envelopes of many requests in one transaction.

`Committer` queues entries by tenant and forms groups. `CommitConnection` runs the transaction of a group.
`decide_entry` computes the verdicts and rows. No caller gets a verdict before the commit is confirmed.
"""

import asyncio
import re
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing, asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import cast

import psycopg
import structlog
from msgspec import Struct
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from postseal import tracing
from postseal.database.clock import boot_time
from postseal.database.exchange import exchange
from postseal.database.pool import ADVICE, CANNOT_CONNECT, Failures, describe_error, explain_failure, is_persistent
from postseal.database.session import SERVER_FULL, NotConnected
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    NO_STANDBY,
    ROLLBACK,
    CommitWitness,
    Connection,
    NotBegun,
    abort,
    first_round_trip,
    has_ended,
    may_write,
    within_deadline,
)
from postseal.errors import Outcome, Reason, Receipt, Refusal, TenantFenced, Unavailable, Verdict, unavailable
from postseal.ingest.store import Arrival, AuditOnly, Entry, Group, KeyUses, StalledFeeds, commit_group, open_group
from postseal.limits import Cache
from postseal.logs import Throttle, cause_of, log_error
from postseal.metrics import CommitResult, Metrics
from postseal.rules.keys import KeyState
from postseal.rules.stream import StreamKey, decide
from postseal.tasks import in_background

GROUP_ENTRIES = 256
"""A group of this size takes no further submission. This bounds how long its streams are locked."""
ENTRY_BYTES = 8192
"""Every ENTRY_BYTES of payload count as one more entry of a group or a queue. This bounds their memory."""
GATHER_BELOW = 64
GATHER_S = 0.001
"""How long a group below GATHER_BELOW entries waits for more, if the previous group had several submissions.

A single caller never waits. Compare PostgreSQL's `commit_delay` and `commit_siblings`.
"""
QUEUE_ENTRIES = 20_000
"""About one second of work, divided among the tenants that have entries queued."""
MAX_WAIT_S = 10.0
"""A submission that has been queued for longer fails without being tried: its sender has timed out and will retry."""
RECONNECT_S = 0.5
LOCKED_WAIT_S = 2.0
"""How long envelopes of a locked stream or a stalled feed are retried before they are `unavailable`."""
LOCKED_RETRY_S = 0.05
SKIP_LOCKED_FOR_S = 10.0
KEY_USE_INTERVAL_S = 60.0
"""A key's use is recorded this often per stream, or when retention grows. `rules.keys.MAX_USE_LAG` allows for it."""
KEY_USE_CACHE_ENTRIES = 50_000
TRACED_EVENTS = 100
"""A span names at most this many events."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.commit")


class _Submission(Struct):
    entries: Sequence[Entry]
    size: int
    verdicts: asyncio.Future[list[Verdict | None]]
    submitted_s: float


@dataclass(slots=True)
class _TenantQueue:
    submissions: deque[_Submission] = field(default_factory=deque[_Submission])
    size: int = 0


class Committer:
    """Commits entries in groups."""

    def __init__(self, new_connection: Callable[[], CommitConnection], *, connections: int, metrics: Metrics) -> None:
        self._connections = [new_connection() for _ in range(connections)]
        self._metrics = metrics
        self._queues: OrderedDict[str, _TenantQueue] = OrderedDict()  # in round-robin order, none empty
        self.queued_entries = 0
        self._arrived = asyncio.Event()
        self._gathering = asyncio.Lock()
        self._had_several = False
        self._is_stopping = False

    async def connect(self) -> None:
        """Open one connection now. After a failure, the next group tries again and reports the cause."""
        with suppress(psycopg.Error, OSError, Unavailable):
            await self._connections[0].open()

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Commit during the block. Leaving it commits the entries that are still queued."""
        # Setting `_arrived` wakes the loops, which end once `_is_stopping` is set and the queues are empty.
        async with in_background(*map(self._run, self._connections), stop=self._arrived):
            try:
                yield
            finally:
                self._is_stopping = True

    async def commit(self, entries: Sequence[Entry]) -> list[Verdict]:
        """Commit one caller's entries in order and return a verdict for each, `unavailable` if the outcome is unknown.

        Submitted entries are committed even if the caller is cancelled. Envelopes of a locked stream are submitted
        again while the caller waits.
        """
        # Do not trace refusals alone: a background task audits them, and may have inherited another request's span.
        if not (tracing.current_traceparent() and any(isinstance(each, Arrival) for each in entries)):
            return await self._submit_with_retries(entries)
        with tracing.span("commit"):
            own = tracing.current_traceparent()
            traced = [replace(each, traceparent=own) if isinstance(each, Arrival) else each for each in entries]
            verdicts = await self._submit_with_retries(traced)
            results = {str(each.outcome if isinstance(each, Receipt) else each.reason) for each in verdicts}
            identities = [each.event_identity.hex() for each in verdicts if isinstance(each, Receipt)]
            tracing.describe(events=len(entries), results=sorted(results), event_identities=identities[:TRACED_EVENTS])
            tracing.describe(error=Reason.UNAVAILABLE if Reason.UNAVAILABLE in results else None)
            return verdicts

    async def audit(self, entry: AuditOnly) -> Refusal:
        """Commit the audit event and return its refusal, or `unavailable`."""
        (refusal,) = await self.commit([entry])
        assert isinstance(refusal, Refusal)  # noqa: S101 - a refusal is never acknowledged
        return refusal

    @property
    def faults(self) -> int:
        """Like `Database.faults`."""
        return sum(connection.faults for connection in self._connections)

    async def probe(self) -> None:
        """Send an empty submission through the queue. Raises Unavailable unless it commits."""
        await self._submit(())

    async def _submit_with_retries(self, entries: Sequence[Entry]) -> list[Verdict]:
        verdicts: list[Verdict | None] = [None] * len(entries)
        try:
            verdicts = await self._submit(entries)
            give_up_s = time.monotonic() + LOCKED_WAIT_S
            while not all(verdicts):
                if time.monotonic() >= give_up_s:
                    raise Unavailable("another transaction has locked the stream or the feed")
                await asyncio.sleep(LOCKED_RETRY_S)
                skipped = [entry for entry, verdict in zip(entries, verdicts, strict=True) if verdict is None]
                retried = iter(await self._submit(skipped))
                verdicts = [verdict or next(retried) for verdict in verdicts]
        except Unavailable as error:
            return [
                verdict or unavailable(entry.correlation_id, entry.event_identity).with_cause(error)
                for entry, verdict in zip(entries, verdicts, strict=True)
            ]
        return cast("list[Verdict]", verdicts)

    async def _submit(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Queue the entries once. An entry's verdict is None if its stream or feed is locked elsewhere."""
        tenant = entries[0].caller.tenant if entries else ""  # Probes have their own queue.
        queue = self._queues.get(tenant) or _TenantQueue()
        share = QUEUE_ENTRIES // (len(self._queues) + (tenant not in self._queues))
        size = sum([1 + len(entry.payload) // ENTRY_BYTES if isinstance(entry, Arrival) else 1 for entry in entries])
        if self._is_stopping or (queue.size and queue.size + size > share):
            problem = "the tenant's commit queue is full, or the service is stopping: retry later"
            raise Unavailable(problem, is_excess=not self._is_stopping)
        submission = _Submission(entries, size, asyncio.get_running_loop().create_future(), time.monotonic())
        self._queues[tenant] = queue
        queue.submissions.append(submission)
        queue.size += size
        self.queued_entries += len(entries)
        self._arrived.set()  # Wakes `_run`, which commits the submission and sets its verdicts.
        return await submission.verdicts  # Cancellation cancels only the future. The submission stays queued.

    async def _run(self, connection: CommitConnection) -> None:
        async with aclosing(connection):
            while submissions := await self._gather():
                try:
                    verdicts = await connection.run_group([entry for each in submissions for entry in each.entries])
                except Unavailable as error:
                    _fail(submissions, error)
                    await self._reconnect(connection)
                    continue
                for outcome, count in Counter(v.outcome for v in verdicts if isinstance(v, Receipt)).items():
                    self._metrics.envelopes[outcome].inc(count)
                remaining = iter(verdicts)
                for submission in submissions:
                    # Consume a cancelled caller's verdicts too, or the next caller would receive them.
                    own = list(islice(remaining, len(submission.entries)))
                    if not submission.verdicts.cancelled():
                        submission.verdicts.set_result(own)

    async def _reconnect(self, connection: CommitConnection) -> None:
        """Take no group while this connection cannot be opened and another one is open."""
        while not (connection.is_open or self._is_stopping) and any(each.is_open for each in self._connections):
            try:
                await connection.open()
            except psycopg.Error, OSError, Unavailable:  # The failed group has logged the cause.
                await asyncio.sleep(RECONNECT_S)

    async def _gather(self) -> list[_Submission]:
        """Wait for the next group. It is empty only when the committer is stopping and the queues are drained."""
        async with self._gathering:
            while True:
                while not self._queues:
                    if self._is_stopping:
                        return []
                    self._arrived.clear()
                    await self._arrived.wait()
                if self.queued_entries < GATHER_BELOW and not self._is_stopping:
                    await asyncio.sleep(GATHER_S if self._had_several else 0)
                if submissions := self._take():
                    self._had_several = len(submissions) > 1
                    return submissions

    def _take(self) -> list[_Submission]:
        """Take submissions from the tenants round-robin until the group is full."""
        submissions: list[_Submission] = []
        size, now_s = 0, time.monotonic()
        while self._queues and size < GROUP_ENTRIES:
            tenant, queue = self._queues.popitem(last=False)
            submission = queue.submissions.popleft()
            queue.size -= submission.size
            self.queued_entries -= len(submission.entries)
            if queue.submissions:
                self._queues[tenant] = queue
            if now_s - submission.submitted_s > MAX_WAIT_S:
                _fail([submission], Unavailable("the request waited too long in the commit queue: retry it"))
                continue
            size += submission.size
            submissions.append(submission)
        if submissions:
            self._metrics.group_entries.observe(sum(len(submission.entries) for submission in submissions))
            self._metrics.group_wait.observe(now_s - min(submission.submitted_s for submission in submissions))
        return submissions


def _fail(submissions: list[_Submission], error: Unavailable) -> None:
    for submission in submissions:
        if not submission.verdicts.cancelled():
            submission.verdicts.set_exception(error)


def _new_key_uses() -> Cache[tuple[StreamKey, str], int]:
    return Cache(entries=KEY_USE_CACHE_ENTRIES, ttl_s=KEY_USE_INTERVAL_S, clock=boot_time)


class CommitConnection:
    """Commits one group at a time on a dedicated connection, and reconnects when necessary.

    `on_commit` receives each group after its commit is confirmed.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Connection]],
        *,
        window: int,
        default_retention_s: int,
        metrics: Metrics,
        on_commit: Callable[[Group], None],
    ) -> None:
        self._connect = connect
        self._window = window
        self._default_retention_s = default_retention_s
        self._metrics = metrics
        self._on_commit = on_commit
        self._key_uses = _new_key_uses()
        self._failures = Failures()
        self.faults = 0
        self._log_throttle = Throttle()
        self._skip_locked_until_s = 0.0
        self._skips_locked = False
        self._stalled_feeds = StalledFeeds()
        self._connection: Connection | None = None

    @property
    def is_open(self) -> bool:
        """Whether there is a connection. It may have ended since its last use."""
        return self._connection is not None

    async def open(self) -> Connection:
        """Return the connection, and connect first if necessary."""
        if self._connection is not None and has_ended(self._connection):
            await self._disconnect()
        if self._connection is None:
            self._connection = await self._connect()
            self._key_uses = _new_key_uses()  # A failover may have lost the uses that were recorded earlier.
        return self._connection

    async def aclose(self) -> None:
        """Close the connection."""
        if self._connection is not None:
            await self._connection.close()

    async def run_group(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Commit one group and return a verdict for each entry. Raises only Unavailable.

        None means that the entry was skipped, because its stream or feed is locked elsewhere. The Committer submits a
        skipped entry again.
        """
        if not entries and (problem := self._failures.describe()):
            raise Unavailable(problem)  # The empty group of a readiness probe writes no row, so it would succeed.
        self._skips_locked = time.monotonic() < self._skip_locked_until_s
        # After a lock timeout, retry while skipping locked streams and stalled feeds. Allow two attempts in that mode,
        # because another process can freeze with a feed's lock just after `StalledFeeds` has checked.
        lock_retries = 1 if self._skips_locked else 2
        other_retries = 1
        while True:
            try:
                return await self._transact(entries)
            except Exception as error:  # noqa: BLE001 - no error may end the commit loop
                self._report(error, entries)
                if _is_bug(error) and len(entries) > 1:
                    self._metrics.commits[CommitResult.RERUN].inc()
                    return await self._commit_separately(entries)
                if isinstance(error, psycopg.errors.LockNotAvailable) and lock_retries:
                    lock_retries -= 1
                    # Skipping is temporary: PostgreSQL's lock queue is faster and fairer for a shared stream.
                    self._skips_locked = True
                    self._stalled_feeds = StalledFeeds()
                    self._skip_locked_until_s = time.monotonic() + SKIP_LOCKED_FOR_S
                elif _is_retryable(error) and other_retries:
                    other_retries -= 1
                else:
                    self._metrics.commits[CommitResult.UNAVAILABLE].inc()
                    raise Unavailable(_explain(error)) from None
            self._metrics.commits[CommitResult.RETRIED].inc()

    async def _commit_separately(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Give each entry its own transaction, so that an envelope that triggers a bug cannot fail the others."""
        verdicts: list[Verdict | None] = []
        for index, entry in enumerate(entries):
            try:
                verdicts += await self._transact([entry])
            except Exception as error:  # noqa: BLE001 - as above
                self._report(error, [entry])
                self._metrics.commits[CommitResult.UNAVAILABLE].inc()
                failed = [entry] if _is_bug(error) else entries[index:]
                verdicts += [unavailable(each.correlation_id, each.event_identity, _explain(error)) for each in failed]
                if not _is_bug(error):
                    break
        return verdicts

    async def _transact(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        connection = await self.open()
        try:
            with self._metrics.commit_seconds.time():
                work = self._lock_decide_write(connection, entries)
                group, verdicts = await within_deadline(connection, work, DATABASE_DEADLINE_S)
        except psycopg.errors.LockNotAvailable:
            with suppress(psycopg.Error, OSError, Unavailable):  # The caller retries after the lock timeout.
                await self._roll_back(connection)
            raise
        except BaseException:
            await self._disconnect()  # This releases the locks.
            raise
        self._metrics.commits[CommitResult.CERTAIN].inc()
        if group.to_store:  # Only stored events prove recovery: audit events alone may still fit on a full disk.
            self._failures = Failures()
        try:
            self._on_commit(group)
        except Exception as error:  # noqa: BLE001 - a committed group must be acknowledged
            log_error("notify_failed", error, "error")
        return verdicts

    async def _lock_decide_write(
        self, connection: Connection, entries: Sequence[Entry]
    ) -> tuple[Group, list[Verdict | None]]:
        if not await may_write(connection):
            raise Unavailable(NO_STANDBY)
        with CommitWitness(connection) as witness:
            async with first_round_trip(connection):
                group = await open_group(
                    connection, entries, default_retention_s=self._default_retention_s, skip_locked=self._skips_locked
                )
                if self._skips_locked:
                    await self._stalled_feeds.skip(connection, group, entries)
            verdicts = [decide_entry(group, entry, self._window) for entry in entries]  # This fills `group`.
            key_uses = self._find_unrecorded_key_uses(group)
            await commit_group(connection, witness, group, key_uses)
        for use, retention_s in key_uses.items():
            self._key_uses.put(use, retention_s)
        return group, verdicts

    def _find_unrecorded_key_uses(self, group: Group) -> KeyUses:
        """Return the uses that were not recorded within KEY_USE_INTERVAL_S, or only with a shorter retention."""
        uses = {(row.stream, row.keyid): group.streams[row.stream].retention_s for row in group.to_store}
        return {use: retention_s for use, retention_s in uses.items() if (self._key_uses.peek(use) or 0) < retention_s}

    async def _roll_back(self, connection: Connection) -> None:
        """Keep the connection after a lock timeout, because another application may take the slot of a closed one.

        An error can corrupt psycopg's record of prepared statements, so a group must prepare only through `exchange`.
        """
        try:
            await within_deadline(connection, exchange(connection, [ROLLBACK]), DATABASE_DEADLINE_S)
        except BaseException:
            await self._disconnect()
            raise

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await abort(connection)

    def _report(self, error: Exception, entries: Sequence[Entry]) -> None:
        if _is_bug(error):
            self._metrics.commit_errors.inc()
        if entries and isinstance(error, psycopg.Error):
            tenant, *others = {entry.caller.tenant for entry in entries}
            self._failures.add(error, None if others else tenant)
            self.faults += is_persistent(error)
        cause = cause_of(error)
        if isinstance(error, psycopg.Error):
            cause["why"] = explain_failure(error)
        if self._log_throttle.admit(**cause):
            _log.warning("group_failed", entries=len(entries), **cause, advice=ADVICE.get(str(cause.get("sqlstate"))))


def decide_entry(group: Group, entry: Entry, window: int) -> Verdict | None:
    """Add an entry's rows to the group and return its verdict, or None if its stream is locked elsewhere.

    Each envelope sees the effects of the earlier ones, as if it had its own transaction.
    """
    if entry.caller.tenant in group.fenced:  # The tenant is being moved or deleted.
        refusal = unavailable(entry.correlation_id, entry.event_identity)
        return replace(refusal, detail=str(TenantFenced()), is_fenced=True)
    if isinstance(entry, AuditOnly):
        group.audits.append((entry, "refused", entry.reason))
        return Refusal(entry.reason, entry.correlation_id, entry.detail, event_identity=entry.event_identity)
    key, identity = entry.stream, entry.event_identity
    stream = group.streams.get(key)
    if stream is None:
        return None
    if (stream.project, stream.producer) != (entry.project, entry.caller.device):
        return unavailable(entry.correlation_id, identity, "a restore has reassigned the cached stream id")
    cursor = group.cursors.get(key, stream.cursor)
    result = decide(
        cursor,
        event_id=entry.event_id,
        event_identity=identity,
        sequence=entry.sequence,
        identity_of_event=group.identity_of_event.get((key, entry.event_id)),
        event_of_idempotency_key=group.event_of_idempotency_hash.get((key, entry.idempotency_hash)),
        retired=stream.retired,
        key=group.keys.get((key.tenant, entry.keyid), KeyState.REMOVED),
        window=window,
    )
    # A custom kind's schema can change, but an envelope that is already stored stays a duplicate.
    if entry.kind_refusal and result is not Outcome.DUPLICATE:
        return decide_entry(group, entry.kind_refusal, window)
    if isinstance(result, Reason):
        group.audits.append((entry, "refused", result))
        refusal = Refusal(result, entry.correlation_id, event_identity=identity)
        if result is Reason.KEY_UNKNOWN:  # This refusal is not about the stream, so it has no cursor.
            return refusal
        return replace(refusal, contiguous=cursor.contiguous, highest=cursor.highest)
    if result is not Outcome.DUPLICATE:
        group.cursors[key] = cursor = cursor.retaining(entry.sequence)
        group.identity_of_event[key, entry.event_id] = identity
        group.event_of_idempotency_hash[key, entry.idempotency_hash] = entry.event_id
        group.to_store.append(entry)
    group.audits.append((entry, result, None))
    return Receipt(result, identity, entry.sequence, cursor.contiguous, cursor.highest, entry.correlation_id)


def _explain(error: Exception) -> str:
    """Say why a group failed. `/readyz` shows the text to anyone, so it names no host, role or row."""
    if isinstance(error, NotConnected):  # A failed login has no SQLSTATE, so only English messages are recognised.
        if re.search(SERVER_FULL, str(error)):
            return "the database has no free connection slot: raise its connection limit, or close other sessions"
        return CANNOT_CONNECT
    if isinstance(error, psycopg.Error) and error.sqlstate:
        return f"the commit was not confirmed: {describe_error(error)}"
    if isinstance(error, Unavailable):
        return str(error)
    return "the commit was not confirmed: see `group_failed` in the log"


def _is_bug(error: Exception) -> bool:
    """Whether this is a data exception, a constraint violation or an unexpected error in our own code."""
    if isinstance(error, psycopg.Error):
        return (error.sqlstate or "")[:2] in {"22", "23"}
    return not isinstance(error, (Unavailable, OSError))


def _is_retryable(error: Exception) -> bool:
    """Whether this is a connection lost before any write, a deadlock or a serialization failure."""
    return isinstance(error, NotBegun) or (isinstance(error, psycopg.Error) and (error.sqlstate or "")[:2] == "40")
