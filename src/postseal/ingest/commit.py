"""Group commit: checks 5 and 6 for the envelopes of many requests in one transaction.

`Committer` queues entries by tenant and forms groups. `CommitConnection` runs the transaction of a group.
`GroupDecision` computes its verdicts and rows. No caller gets a verdict before the commit is confirmed.
"""

import asyncio
import os
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Self

import psycopg
import structlog
from msgspec import Struct
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from postseal.database.pool import PERSISTENT_ERRORS, Failures
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    CommitWitness,
    Connection,
    NotBegun,
    Session,
    abort,
    beginning,
    has_ended,
    within_deadline,
)
from postseal.errors import Outcome, Reason, Receipt, Refusal, Unavailable, Verdict, unavailable
from postseal.ingest.store import AuditRow, KeyUse, LookupNames, OpenGroup, RetainedRow, commit_group, open_group
from postseal.limits import Cache
from postseal.logs import where
from postseal.metrics import CommitResult, Metrics
from postseal.registry.authentication import VerifiedIdentity
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, Matches, StreamKey, judge

GROUP_ENTRIES = 256
"""A group of this size takes no further submission. This bounds how long its streams are locked."""
GATHER_BELOW = 64
GATHER_S = 0.0005
"""How long a group below GATHER_BELOW entries waits for more. On an idle service every request pays this."""
QUEUE_ENTRIES = 20_000
"""About one second of work, divided among the tenants that have entries queued."""
MAX_WAIT_S = 10.0
"""Older submissions fail without being tried: their sender has timed out and will retry."""
LOCKED_WAIT_S = 2.0
"""How long envelopes of a locked stream are retried before they are `unavailable`."""
LOCKED_RETRY_S = 0.05
SKIP_LOCKED_FOR_S = 10.0
KEY_USE_INTERVAL_S = 60.0
KEY_USE_CACHE_ENTRIES = 50_000
SALT_BYTES = 16
ENVELOPE = "envelope"  # the audit action

_log: FilteringBoundLogger = structlog.get_logger("postseal.commit")


class Arrival(Struct, frozen=True, gc=False):
    """An envelope that passed checks 1 to 4."""

    caller: VerifiedIdentity
    project: str
    names: LookupNames
    sequence: int
    event_identity: bytes
    payload: bytes
    signature: bytes
    correlation_id: bytes

    def __repr__(self) -> str:
        return f"Arrival({self.event_identity.hex()})"  # Keep the payload and signature out of logs.


class AuditOnly(Struct, frozen=True, gc=False):
    """A refusal from before check 5. Only its audit event is committed."""

    caller: VerifiedIdentity
    reason: Reason
    correlation_id: bytes
    project: str | None = None
    event_identity: bytes | None = None
    undecodable: bool = False
    occurrences: int = 1
    detail: str = ""
    action: str = ENVELOPE


Entry = Arrival | AuditOnly


@dataclass(slots=True)
class _Submission:
    entries: Sequence[Entry]
    verdicts: asyncio.Future[list[Verdict | None]]
    submitted_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _TenantQueue:
    submissions: deque[_Submission] = field(default_factory=deque[_Submission])
    entries: int = 0


class Committer:
    """Commits entries in groups. Enter it to start; leaving it commits the entries still queued."""

    def __init__(self, new_connection: Callable[[], "CommitConnection"], *, connections: int, metrics: Metrics) -> None:
        self._new_connection = new_connection
        self._connection_count = connections
        self._metrics = metrics
        self._tasks: list[asyncio.Task[None]] = []
        self._queues: OrderedDict[str, _TenantQueue] = OrderedDict()  # in round-robin order, none empty
        self.queued_entries = 0
        self._arrived = asyncio.Event()
        self._gathering = asyncio.Lock()
        self._is_stopping = False

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._run()) for _ in range(self._connection_count)]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._is_stopping = True
        self._arrived.set()
        await asyncio.gather(*self._tasks)

    async def commit(self, entries: Sequence[Entry]) -> list[Verdict]:
        """Commit one caller's entries in order and return a verdict for each, `unavailable` if the outcome is unknown.

        Submitted entries are committed even if the caller is cancelled. Envelopes of a locked stream are submitted
        again while the caller waits.
        """
        verdicts: list[Verdict | None] = [None] * len(entries)
        with suppress(Unavailable):
            verdicts = await self._submit(entries)
            give_up_s = time.monotonic() + LOCKED_WAIT_S
            while not all(verdicts) and time.monotonic() < give_up_s:
                await asyncio.sleep(LOCKED_RETRY_S)
                skipped = [entry for entry, verdict in zip(entries, verdicts, strict=True) if verdict is None]
                retried = iter(await self._submit(skipped))
                verdicts = [verdict or next(retried) for verdict in verdicts]
        return [
            verdict or unavailable(entry.correlation_id, entry.event_identity)
            for entry, verdict in zip(entries, verdicts, strict=True)
        ]

    async def audit(self, entry: AuditOnly) -> Refusal:
        """Commit the audit event and return its refusal, or `unavailable`."""
        (refusal,) = await self.commit([entry])
        assert isinstance(refusal, Refusal)  # noqa: S101 - a refusal is never acknowledged
        return refusal

    async def probe(self) -> None:
        """Send an empty submission through the queue. Raises Unavailable unless it commits."""
        await self._submit(())

    async def _submit(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        tenant = entries[0].caller.tenant if entries else ""  # Probes have their own queue.
        queue = self._queues.get(tenant) or _TenantQueue()
        share = QUEUE_ENTRIES // len(self._queues.keys() | {tenant})
        if self._is_stopping or (queue.entries and queue.entries + len(entries) > share):
            raise Unavailable("the tenant's commit queue is full, or the service is stopping")
        submission = _Submission(entries, asyncio.get_running_loop().create_future())
        self._queues[tenant] = queue
        queue.submissions.append(submission)
        queue.entries += len(entries)
        self.queued_entries += len(entries)
        self._arrived.set()
        return await submission.verdicts  # Cancellation cancels only the future. The submission stays queued.

    async def _run(self) -> None:
        async with self._new_connection() as connection:
            while group := await self._gather():
                try:
                    verdicts = await connection.commit([entry for each in group for entry in each.entries])
                except Unavailable as error:
                    _fail(group, error)
                    continue
                for outcome, count in Counter(v.outcome for v in verdicts if isinstance(v, Receipt)).items():
                    self._metrics.envelopes[outcome].inc(count)
                remaining = iter(verdicts)
                for submission in group:
                    # Consume a cancelled caller's verdicts too, or the next caller would receive them.
                    own = [next(remaining) for _ in submission.entries]
                    if not submission.verdicts.cancelled():
                        submission.verdicts.set_result(own)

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
                    await asyncio.sleep(GATHER_S)
                if group := self._take():
                    return group

    def _take(self) -> list[_Submission]:
        """Take submissions from the tenants round-robin until the group is full."""
        group: list[_Submission] = []
        size, now_s = 0, time.monotonic()
        while self._queues and size < GROUP_ENTRIES:
            tenant, queue = self._queues.popitem(last=False)
            submission = queue.submissions.popleft()
            queue.entries -= len(submission.entries)
            self.queued_entries -= len(submission.entries)
            if queue.submissions:
                self._queues[tenant] = queue
            if now_s - submission.submitted_s > MAX_WAIT_S:
                _fail([submission], Unavailable("the request waited too long in the commit queue"))
                continue
            size += len(submission.entries)
            group.append(submission)
        if group:
            self._metrics.group_entries.observe(size)
            self._metrics.group_wait.observe(now_s - min(submission.submitted_s for submission in group))
        return group


def _fail(group: list[_Submission], error: Unavailable) -> None:
    for submission in group:
        if not submission.verdicts.cancelled():
            submission.verdicts.set_exception(error)


class CommitConnection:
    """Commits one group at a time on a dedicated connection, and reconnects when necessary.

    `on_commit` receives the changed cursors after each confirmed commit. Leaving the context closes the connection.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Connection]],
        *,
        window: int,
        default_retention_s: int,
        metrics: Metrics,
        on_commit: Callable[[Mapping[StreamKey, Cursor]], None],
    ) -> None:
        self._connect = connect
        self._window = window
        self._default_retention_s = default_retention_s
        self._metrics = metrics
        self._on_commit = on_commit
        self._key_uses = RecentKeyUses()
        self._failures = Failures()
        self._skip_locked_until_s = 0.0
        self._skips_locked = False
        self._connection: Connection | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: object) -> None:
        if self._connection is not None:
            await self._connection.close()

    async def commit(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Return a verdict for each entry, or None if its stream is locked elsewhere. Raises only Unavailable."""
        if not entries and (problem := self._failures.describe()):
            raise Unavailable(problem)  # The empty group of a readiness probe writes no row, so it would succeed.
        self._skips_locked = time.monotonic() < self._skip_locked_until_s
        try:
            return await self._transact(entries)
        except Exception as error:  # noqa: BLE001 - no error may end the commit loop
            self._report(error, len(entries))
            if _is_bug(error) and len(entries) > 1:
                self._metrics.commits[CommitResult.RERUN].inc()
                return await self._commit_separately(entries)
            if isinstance(error, psycopg.errors.LockNotAvailable) and not self._skips_locked:
                # Only for a while: PostgreSQL's lock queue is faster and fairer when processes share a stream.
                self._skips_locked = True
                self._skip_locked_until_s = time.monotonic() + SKIP_LOCKED_FOR_S
            elif not _is_retryable(error):
                raise self._unavailable() from None
        self._metrics.commits[CommitResult.RETRIED].inc()
        try:
            return await self._transact(entries)
        except Exception as error:  # noqa: BLE001 - as above
            self._report(error, len(entries))
            raise self._unavailable() from None

    async def _commit_separately(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Give each entry its own transaction, so that an envelope that triggers a bug cannot fail the others."""
        verdicts: list[Verdict | None] = []
        for index, entry in enumerate(entries):
            try:
                verdicts += await self._transact([entry])
            except Exception as error:  # noqa: BLE001 - as above
                self._report(error, 1)
                self._metrics.commits[CommitResult.UNAVAILABLE].inc()
                failed = [entry] if _is_bug(error) else entries[index:]
                verdicts += [unavailable(each.correlation_id, each.event_identity) for each in failed]
                if not _is_bug(error):
                    break
        return verdicts

    async def _transact(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        if self._connection is not None and has_ended(self._connection):
            await self._disconnect()
        if self._connection is None:
            self._connection = await self._connect()
        try:
            with self._metrics.commit_seconds.time():
                work = self._lock_decide_write(self._connection, entries)
                decision, uses = await within_deadline(self._connection, work, DATABASE_DEADLINE_S)
        except BaseException:
            await self._disconnect()  # This releases the locks.
            raise
        self._metrics.commits[CommitResult.CERTAIN].inc()
        if entries:
            self._failures.count = 0
        self._key_uses.remember(uses)
        try:
            self._on_commit(decision.cursors)
        except Exception as error:  # noqa: BLE001 - a committed group must be acknowledged
            _log.error("notify_failed", error=type(error).__name__, at=where(error))
        return decision.verdicts

    async def _lock_decide_write(
        self, connection: Connection, entries: Sequence[Entry]
    ) -> tuple["GroupDecision", list[KeyUse]]:
        with CommitWitness(connection) as witness:
            async with beginning(connection):
                names = [entry.names for entry in entries if isinstance(entry, Arrival)]
                group = await open_group(connection, names, skip_locked=self._skips_locked)
            salts = os.urandom(SALT_BYTES * len(entries))
            decision = GroupDecision(
                entries, group, window=self._window, default_retention_s=self._default_retention_s, salts=salts
            )
            uses = self._key_uses.due(decision.retained)
            await commit_group(
                connection,
                witness,
                retained=decision.retained,
                audits=decision.audits,
                cursors=decision.cursors,
                uses=uses,
            )
        return decision, uses

    async def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await abort(connection)

    def _unavailable(self) -> Unavailable:
        self._metrics.commits[CommitResult.UNAVAILABLE].inc()
        return Unavailable("the commit was not confirmed")

    def _report(self, error: Exception, entries: int) -> None:
        if entries and isinstance(error, PERSISTENT_ERRORS):
            self._failures.add(error)
        # The message is left out: it may quote a row.
        sqlstate = error.sqlstate if isinstance(error, psycopg.Error) else None
        at = where(error) if _is_bug(error) else None
        why = Session.last_failure if isinstance(error, psycopg.OperationalError) else None
        _log.warning("group_failed", error=type(error).__name__, sqlstate=sqlstate, entries=entries, at=at, why=why)


def _is_bug(error: Exception) -> bool:
    """Whether this is a data exception, a constraint violation or an unexpected error in our own code."""
    if isinstance(error, psycopg.Error):
        return (error.sqlstate or "")[:2] in {"22", "23"}
    return not isinstance(error, (Unavailable, OSError))


def _is_retryable(error: Exception) -> bool:
    """Whether this is a connection lost before any write, a deadlock or a serialization failure."""
    return isinstance(error, NotBegun) or (isinstance(error, psycopg.Error) and (error.sqlstate or "")[:2] == "40")


class GroupDecision:
    """The verdicts of a group and the rows to commit for them. Pure: `salts` has SALT_BYTES for each entry.

    Each envelope sees the effects of the earlier ones, as if it had its own transaction.
    """

    def __init__(
        self, entries: Sequence[Entry], group: OpenGroup, *, window: int, default_retention_s: int, salts: bytes
    ) -> None:
        self._group = group
        self._window = window
        self._default_retention_s = default_retention_s
        self._salts = salts
        self._identity_of_event = dict(group.identity_of_event)
        self._event_of_hash = dict(group.event_of_idempotency_hash)
        self.retained: list[RetainedRow] = []
        self.audits: list[AuditRow] = []
        self.cursors: dict[StreamKey, Cursor] = {}  # only the changed ones
        self.verdicts = [self._decide(each) if isinstance(each, Arrival) else self._refuse(each) for each in entries]

    def _decide(self, arrival: Arrival) -> Verdict | None:
        names, key = arrival.names, arrival.names.stream
        identity, sequence = arrival.event_identity, arrival.sequence
        stream = self._group.streams.get(key)
        if stream is None:  # locked by another transaction
            return None
        cursor = self.cursors.get(key, stream.cursor)
        decision = judge(
            cursor,
            event_id=names.event_id,
            event_identity=identity,
            sequence=sequence,
            matches=Matches(
                self._identity_of_event.get((key, names.event_id)),
                self._event_of_hash.get((key, names.idempotency_hash)),
            ),
            retired=stream.retired,
            key=self._group.keys.get((key.tenant, names.keyid), KeyState.REMOVED),
            window=self._window,
        )
        if decision.is_new:
            self.cursors[key] = cursor = decision.cursor
            self._identity_of_event[key, names.event_id] = identity
            self._event_of_hash[key, names.idempotency_hash] = names.event_id
            retention_s = self._default_retention_s if stream.retention_s is None else stream.retention_s
            self.retained.append(
                RetainedRow(names, sequence, identity, arrival.payload, arrival.signature, retention_s)
            )

        answer = decision.answer
        if isinstance(answer, Outcome):
            self._audit(arrival, answer.value, None)
            return Receipt(answer, identity, sequence, cursor.contiguous, cursor.highest, arrival.correlation_id)
        self._audit(arrival, "refused", answer.value)
        refusal = Refusal(answer, arrival.correlation_id, event_identity=identity)
        if answer is Reason.KEY_UNKNOWN:  # This refusal is not about the stream, so it has no cursor.
            return refusal
        return replace(refusal, contiguous=cursor.contiguous, highest=cursor.highest)

    def _refuse(self, entry: AuditOnly) -> Refusal:
        self._audit(entry, "refused", entry.reason.value)
        return Refusal(entry.reason, entry.correlation_id, entry.detail, event_identity=entry.event_identity)

    def _audit(self, entry: Entry, outcome: str, reason: str | None) -> None:
        caller, offset = entry.caller, SALT_BYTES * len(self.audits)
        is_arrival = isinstance(entry, Arrival)
        self.audits.append(
            AuditRow(
                caller.tenant,
                entry.project,
                caller.account,
                caller.device,
                outcome,
                reason,
                entry.event_identity,
                False if is_arrival else entry.undecodable,
                1 if is_arrival else entry.occurrences,
                entry.correlation_id,
                self._salts[offset : offset + SALT_BYTES],
                ENVELOPE if is_arrival else entry.action,
            )
        )


def _boot_time() -> float:
    """Monotonic seconds that include suspend where possible, because recorded key uses age during suspend too."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class RecentKeyUses:
    """Limits writes to `key_uses` to one a minute per key and stream. `rules.keys.MAX_USE_LAG` allows for the lag."""

    def __init__(self, clock: Callable[[], float] = _boot_time) -> None:
        self._retention_s: Cache[tuple[StreamKey, str], int] = Cache(
            entries=KEY_USE_CACHE_ENTRIES, ttl_s=KEY_USE_INTERVAL_S, clock=clock
        )

    def due(self, retained: Sequence[RetainedRow]) -> list[KeyUse]:
        """Return the uses that were not recorded recently, or only with a shorter retention."""
        longest: dict[tuple[StreamKey, str], int] = {}
        for row in retained:
            use = (row.names.stream, row.names.keyid)
            longest[use] = max(row.retention_s, longest.get(use, 0))
        return [
            KeyUse(stream.tenant, keyid, stream.stream, retention_s)
            for (stream, keyid), retention_s in longest.items()
            if (self._retention_s.peek((stream, keyid)) or 0) < retention_s
        ]

    def remember(self, uses: Sequence[KeyUse]) -> None:
        """Remember uses whose commit is confirmed."""
        for use in uses:
            self._retention_s.remember((StreamKey(use.tenant, use.stream), use.keyid), use.retention_s)
