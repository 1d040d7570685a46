"""Judging a group: entries become verdicts, and the rows that must be committed before these are told.

Each envelope is judged after the earlier ones of its group, so that two with one name, or one sequence, meet as if each
had had a transaction of its own. Pure: the caller gives the randomness.
"""

import asyncio
import os
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import Self

import psycopg
import structlog
from msgspec import Struct
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from postseal.database.key_uses import KeyUse
from postseal.database.pool import LASTING_ERRORS, Failures
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    CommitWitness,
    Connection,
    NotBegun,
    Session,
    beginning,
    has_ended,
    throw_away,
    within_deadline,
)
from postseal.errors import Unavailable
from postseal.ingest.store import AuditRow, LookupNames, OpenGroup, RetainedRow, close_group, open_group
from postseal.limits import Cache
from postseal.logs import where
from postseal.metrics import CommitResult, Metrics
from postseal.outcomes import Outcome, Reason, Receipt, Refusal, Verdict, unavailable
from postseal.registry.authentication import VerifiedIdentity
from postseal.rules.keys import KeyState
from postseal.rules.stream import Cursor, Matches, StreamKey, judge

SALT_BYTES = 16
REFUSED = "refused"
ENVELOPE = "envelope"
"""The action of all that comes of an envelope in the audit trail."""


class Arrival(Struct, frozen=True, gc=False):
    """An envelope that passed checks 1 to 4 and is to be judged under its stream's lock."""

    caller: VerifiedIdentity
    project: str
    names: LookupNames
    sequence: int
    event_identity: bytes
    payload: bytes
    signature: bytes
    correlation_id: bytes

    def __repr__(self) -> str:
        return f"Arrival({self.event_identity.hex()})"  # neither payload nor signature may get into a log


class AuditOnly(Struct, frozen=True, gc=False):
    """A refusal from before check 5: nothing of it is committed but its audit event."""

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


class Ledger:
    """What one group answers, and what it writes first. `cursors` holds the streams that moved."""

    def __init__(self, group: OpenGroup, *, window: int, default_retention_s: int, salts: bytes) -> None:
        self._group = group
        self._window = window
        self._default_retention_s = default_retention_s
        self._salts = salts
        # What the next envelopes of this group find retained, beside what the database does.
        self._identity_of_event: dict[tuple[StreamKey, bytes], bytes] = dict(group.identity_of_event)
        self._event_of_hash: dict[tuple[StreamKey, bytes], bytes] = dict(group.event_of_idempotency_hash)
        self.verdicts: list[Verdict | None] = []
        """None for an envelope whose stream the group did not lock. Nothing is written for it."""
        self.retained: list[RetainedRow] = []
        self.audits: list[AuditRow] = []
        self.cursors: dict[StreamKey, Cursor] = {}

    @classmethod
    def of(
        cls, entries: Sequence[Entry], group: OpenGroup, *, window: int, default_retention_s: int, salts: bytes
    ) -> Self:
        """Judge `entries` in their order; `salts` has SALT_BYTES for each."""
        ledger = cls(group, window=window, default_retention_s=default_retention_s, salts=salts)
        for entry in entries:
            match entry:
                case Arrival() if entry.names.stream not in group.streams:
                    ledger.verdicts.append(None)
                case Arrival():
                    ledger._judge(entry)
                case AuditOnly():
                    ledger._refuse(entry)
        return ledger

    def _judge(self, arrival: Arrival) -> None:
        names, key = arrival.names, arrival.names.stream
        stream = self._group.streams[key]
        cursor = self.cursors.get(key, stream.cursor)
        judgement = judge(
            cursor,
            event_id=names.event_id,
            event_identity=arrival.event_identity,
            sequence=arrival.sequence,
            matches=Matches(
                self._identity_of_event.get((key, names.event_id)),
                self._event_of_hash.get((key, names.idempotency_hash)),
            ),
            retired=stream.retired,
            key=self._group.keys.get((key.tenant, names.keyid), KeyState.REMOVED),
            window=self._window,
        )
        if judgement.is_new:
            self.cursors[key] = cursor = judgement.cursor
            self._retain(arrival, self._default_retention_s if stream.retention_s is None else stream.retention_s)
        self._answer(arrival, judgement.answer, cursor)

    def _retain(self, arrival: Arrival, retention_s: int) -> None:
        names, key = arrival.names, arrival.names.stream
        self._identity_of_event[key, names.event_id] = arrival.event_identity
        self._event_of_hash[key, names.idempotency_hash] = names.event_id
        self.retained.append(
            RetainedRow(
                names, arrival.sequence, arrival.event_identity, arrival.payload, arrival.signature, retention_s
            )
        )

    def _answer(self, arrival: Arrival, answer: Outcome | Reason, cursor: Cursor) -> None:
        identity, correlation_id = arrival.event_identity, arrival.correlation_id
        if isinstance(answer, Outcome):
            self._audit(arrival, answer.value)
            self.verdicts.append(
                Receipt(answer, identity, arrival.sequence, cursor.contiguous, cursor.highest, correlation_id)
            )
        else:
            self._audit(arrival, REFUSED, answer)
            refusal = Refusal(answer, correlation_id, event_identity=identity)
            if answer is not Reason.KEY_UNKNOWN:  # which is no fault of the stream
                refusal = replace(refusal, contiguous=cursor.contiguous, highest=cursor.highest)
            self.verdicts.append(refusal)

    def _refuse(self, entry: AuditOnly) -> None:
        self._audit(
            entry,
            REFUSED,
            entry.reason,
            undecodable=entry.undecodable,
            occurrences=entry.occurrences,
            action=entry.action,
        )
        self.verdicts.append(
            Refusal(entry.reason, entry.correlation_id, entry.detail, event_identity=entry.event_identity)
        )

    def _audit(
        self,
        entry: Entry,
        outcome: str,
        reason: Reason | None = None,
        *,
        undecodable: bool = False,
        occurrences: int = 1,
        action: str = ENVELOPE,
    ) -> None:
        caller, at = entry.caller, SALT_BYTES * len(self.audits)
        self.audits.append(
            AuditRow(
                caller.tenant,
                entry.project,
                caller.account,
                caller.device,
                outcome,
                reason.value if reason else None,
                entry.event_identity,
                undecodable,
                occurrences,
                entry.correlation_id,
                self._salts[at : at + SALT_BYTES],
                action,
            )
        )


# Which keys are used: noted in the database once a minute for each key and stream, by each lane.
#
# A note with every envelope would cost one more row version each. So the usual group writes none, and what the database
# has can be as old as `rules.keys.MAX_USE_LAG` allows.

NOTED_EVERY_S = 60.0
REMEMBERED_USES = 50_000
"""One that is forgotten before its time is noted once more than it need be."""


def _boot_time() -> float:
    """Seconds that go on while the machine sleeps, where the system has them: what was noted grows old meanwhile."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class NotedUses:
    """What one lane has noted lately, each with how long its payloads are kept."""

    def __init__(self, clock: Callable[[], float] = _boot_time) -> None:
        self._noted: Cache[tuple[StreamKey, str], int] = Cache(
            entries=REMEMBERED_USES, ttl_s=NOTED_EVERY_S, clock=clock
        )

    def due(self, retained: Sequence[RetainedRow]) -> list[KeyUse]:
        """The uses that are to be noted with a group: not noted lately, or of payloads that are kept longer."""
        longest: dict[tuple[StreamKey, str], int] = {}
        for row in retained:
            use = (row.names.stream, row.names.keyid)
            longest[use] = max(row.retention_s, longest.get(use, 0))
        return [
            KeyUse(stream.tenant, keyid, stream.stream, retention_s)
            for (stream, keyid), retention_s in longest.items()
            if (self._noted.peek((stream, keyid)) or 0) < retention_s
        ]

    def noted(self, uses: Sequence[KeyUse]) -> None:
        """These are committed for certain."""
        for use in uses:
            self._noted.remember((StreamKey(use.tenant, use.stream), use.keyid), use.retention_s)


# A lane: one connection that commits one group after another, and comes back after it was lost.
#
# 1. begin, lock the streams, read keys and names (`postgres/ingest.py`)
# 2. judge each entry in order (`judging.py`, `rules/stream.py`)
# 3. write identities, payloads, audit events and cursors, and now and then which keys were used (`uses.py`); commit; look
#    at the commit
#
# When a group fails: SQLSTATE class 22 or 23, or an exception of our own, is a bug of ours, and the group runs again one
# by one, so that one envelope never fails another. Class 40, and a connection that was lost before the group changed
# anything, run it once more. Whatever else happens, nothing is known.
#
# After a lock timeout the group also runs once more, and for a while groups skip locked streams. Groups do not always
# skip, because PostgreSQL's lock queue is faster and fairer for a stream that several processes write to.

_log: FilteringBoundLogger = structlog.get_logger("postseal.commit")

SKIP_LOCKED_FOR_S = 10.0


class Lane:
    """Commits groups on a connection of its own; `moved` hears of the cursors that are committed for certain.

    Enter it; leaving it closes the connection.
    """

    def __init__(
        self,
        connect: Callable[[], Awaitable[Connection]],
        *,
        window: int,
        default_retention_s: int,
        metrics: Metrics,
        moved: Callable[[Mapping[StreamKey, Cursor]], None],
    ) -> None:
        self._connect = connect
        self._window = window
        self._default_retention_s = default_retention_s
        self._metrics = metrics
        self._moved = moved
        self._uses = NotedUses()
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
        """One verdict an entry, in order, committed for certain; None where its stream is locked elsewhere.

        Raises Unavailable, and nothing else.
        """
        if not entries and (problem := self._failures.describe()):
            raise Unavailable(problem)  # The empty group of a readiness probe writes no row, so it would succeed.
        self._skips_locked = time.monotonic() < self._skip_locked_until_s
        try:
            return await self._transact(entries)
        except Exception as fault:  # noqa: BLE001 - every fault has an answer, and a lane outlives them all
            self._report(fault, len(entries))
            if _is_ours(fault) and len(entries) > 1:
                self._metrics.commits[CommitResult.RERUN].inc()
                return await self._one_by_one(entries)
            if isinstance(fault, psycopg.errors.LockNotAvailable) and not self._skips_locked:
                self._skips_locked = True
                self._skip_locked_until_s = time.monotonic() + SKIP_LOCKED_FOR_S
            elif not _can_run_again(fault):
                raise self._unavailable() from None
        self._metrics.commits[CommitResult.RETRIED].inc()
        try:
            return await self._transact(entries)
        except Exception as fault:  # noqa: BLE001 - as above
            self._report(fault, len(entries))
            raise self._unavailable() from None

    async def _one_by_one(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        """Each entry in a transaction of its own; after a fault that is not ours the rest is not tried."""
        verdicts: list[Verdict | None] = []
        for number, entry in enumerate(entries):
            try:
                verdicts += await self._transact([entry])
            except Exception as fault:  # noqa: BLE001 - as above
                self._report(fault, 1)
                self._metrics.commits[CommitResult.UNAVAILABLE].inc()
                rest = entries[number : number + 1] if _is_ours(fault) else entries[number:]
                verdicts += [unavailable(each.correlation_id, each.event_identity) for each in rest]
                if not _is_ours(fault):
                    break
        return verdicts

    async def _transact(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        async with self._borrowed() as connection:
            with self._metrics.commit_seconds.time():
                exchange = self._exchange(connection, entries)
                ledger, uses = await within_deadline(connection, exchange, DATABASE_DEADLINE_S)
        self._metrics.commits[CommitResult.CERTAIN].inc()
        if entries:
            self._failures.count = 0
        self._uses.noted(uses)
        self._tell(ledger.cursors)
        return ledger.verdicts

    def _tell(self, cursors: Mapping[StreamKey, Cursor]) -> None:
        try:
            self._moved(cursors)
        except Exception as fault:  # noqa: BLE001 - what is committed is answered, whatever becomes of a hint
            _log.error("hint_not_told", error=type(fault).__name__, at=where(fault))

    async def _exchange(self, connection: Connection, entries: Sequence[Entry]) -> tuple[Ledger, list[KeyUse]]:
        with CommitWitness(connection) as witness:
            async with beginning(connection):
                names = [entry.names for entry in entries if isinstance(entry, Arrival)]
                group = await open_group(connection, names, skip_locked=self._skips_locked)
            ledger = Ledger.of(
                entries,
                group,
                window=self._window,
                default_retention_s=self._default_retention_s,
                salts=os.urandom(SALT_BYTES * len(entries)),
            )
            uses = self._uses.due(ledger.retained)
            await close_group(
                connection, witness, retained=ledger.retained, audits=ledger.audits, cursors=ledger.cursors, uses=uses
            )
        return ledger, uses

    @asynccontextmanager
    async def _borrowed(self) -> AsyncGenerator[Connection]:
        """The lane's connection, made anew if it was lost; after an error it is thrown away, and its locks with it."""
        if self._connection is not None and has_ended(self._connection):
            await self._throw_away()
        if self._connection is None:
            self._connection = await self._connect()
        try:
            yield self._connection
        except BaseException:
            await self._throw_away()
            raise

    async def _throw_away(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await throw_away(connection)

    def _unavailable(self) -> Unavailable:
        self._metrics.commits[CommitResult.UNAVAILABLE].inc()
        return Unavailable("nothing is known to be committed")

    def _report(self, fault: Exception, entries: int) -> None:
        if entries and isinstance(fault, LASTING_ERRORS):
            self._failures.add(fault)
        # The message is left out: it may quote a row.
        sqlstate = fault.sqlstate if isinstance(fault, psycopg.Error) else None
        at = where(fault) if _is_ours(fault) else None
        why = Session.last_failure if isinstance(fault, psycopg.OperationalError) else None
        _log.warning("group_failed", error=type(fault).__name__, sqlstate=sqlstate, entries=entries, at=at, why=why)


def _is_ours(fault: Exception) -> bool:
    """Whether an envelope that we did not foresee is at fault, rather than the database or the way to it."""
    if isinstance(fault, psycopg.Error):
        return (fault.sqlstate or "")[:2] in {"22", "23"}
    return not isinstance(fault, (Unavailable, OSError))


def _can_run_again(fault: Exception) -> bool:
    """Whether two transactions met (a deadlock, or a serialization failure), or the connection was lost while idle."""
    return isinstance(fault, NotBegun) or (isinstance(fault, psycopg.Error) and (fault.sqlstate or "")[:2] == "40")


# Group commit: checks 5 and 6 of `receive()` for many envelopes in one transaction.
#
# Entries from all requests go into one queue for each tenant. A lane (`lane.py`) takes one submission from each tenant in
# turn, commits the group in one transaction, and each waiter is answered only when that commit is certain.

GROUP_ENTRIES = 256
"""A group takes no further submission once it has so many entries: that bounds how long its streams are locked."""
GATHER_BELOW = 64
"""A group that has fewer entries waits for more."""
GATHER_S = 0.0005
"""How long it waits. Under load the queue fills while the previous group commits, and this adds nothing; where there is
little, every single request pays for it."""
QUEUE_ENTRIES = 20_000
"""About a second's work, shared by the tenants that have entries waiting. A call that exceeds its tenant's share is
told `unavailable` at once, unless nothing else of that tenant waits."""
MAX_WAIT_S = 10.0
"""What has waited longer is told so and not begun: its sender has given up, and will send it again."""
LOCKED_WAIT_S = 2.0
"""How long envelopes of a locked stream are retried before they are `unavailable`."""
LOCKED_RETRY_S = 0.05


@dataclass(slots=True)
class _Submission:
    entries: Sequence[Entry]
    verdicts: asyncio.Future[list[Verdict | None]]
    submitted_s: float = field(default_factory=time.monotonic)


@dataclass(slots=True)
class _Queue:
    """The submissions of one tenant, in the order in which they came."""

    submissions: deque[_Submission] = field(default_factory=deque[_Submission])
    entries: int = 0


class Committer:
    """Commits entries in groups over `lanes` lanes. Enter it to start; leaving it commits what is queued."""

    def __init__(self, new_lane: Callable[[], Lane], *, lanes: int, metrics: Metrics) -> None:
        self._new_lane = new_lane
        self._lane_count = lanes
        self._metrics = metrics
        self._lanes: list[asyncio.Task[None]] = []
        self._queues: OrderedDict[str, _Queue] = OrderedDict()
        """Of the tenants that have submissions waiting, in the order of their turns."""
        self.queued_entries = 0
        self._arrived = asyncio.Event()
        self._gathering = asyncio.Lock()
        self._stopping = False

    async def __aenter__(self) -> Self:
        self._lanes = [asyncio.create_task(self._run_lane()) for _ in range(self._lane_count)]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._stopping = True
        self._arrived.set()
        await asyncio.gather(*self._lanes)

    async def commit(self, entries: Sequence[Entry]) -> list[Verdict]:
        """One verdict an entry, in order, when all of them are committed with their audit, or `unavailable`.

        Entries of one call are judged in their order. A caller that goes away does not take back what it submitted.
        Envelopes of a locked stream are submitted again while the caller waits.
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
        """The refusal that `entry` stands for, once its audit event is committed, or `unavailable`."""
        (refusal,) = await self.commit([entry])
        assert isinstance(refusal, Refusal)  # noqa: S101 - a refusal is never acknowledged
        return refusal

    async def probe(self) -> None:
        """Raise Unavailable unless a group commits now: an empty one goes the way of all others."""
        await self._submit(())

    async def _submit(self, entries: Sequence[Entry]) -> list[Verdict | None]:
        # All entries of a call have the same caller; the empty group of a probe has a turn of its own.
        tenant = entries[0].caller.tenant if entries else ""
        queue = self._queues.get(tenant) or _Queue()
        share = QUEUE_ENTRIES // len(self._queues.keys() | {tenant})
        if self._stopping or (queue.entries and queue.entries + len(entries) > share):
            raise Unavailable("the service has too much to do for this tenant, or is stopping")
        submission = _Submission(entries, asyncio.get_running_loop().create_future())
        self._queues[tenant] = queue
        queue.submissions.append(submission)
        queue.entries += len(entries)
        self.queued_entries += len(entries)
        self._arrived.set()
        return await asyncio.shield(submission.verdicts)

    async def _run_lane(self) -> None:
        async with self._new_lane() as lane:
            while group := await self._gather():
                try:
                    verdicts = await lane.commit([entry for each in group for entry in each.entries])
                except Unavailable as error:
                    _fail(group, error)
                else:
                    self._count(verdicts)
                    _answer(group, verdicts)

    async def _gather(self) -> list[_Submission]:
        """The next group; empty when the committer stops and nothing is left. One lane gathers at a time."""
        async with self._gathering:
            while True:
                while not self._queues:
                    if self._stopping:
                        return []
                    self._arrived.clear()
                    await self._arrived.wait()
                if self.queued_entries < GATHER_BELOW and not self._stopping:
                    await asyncio.sleep(GATHER_S)
                if group := self._take():
                    return group

    def _take(self) -> list[_Submission]:
        """One submission of each tenant in turn, up to a group's size. What has waited too long is told so instead."""
        group: list[_Submission] = []
        size, now_s = 0, time.monotonic()
        while self._queues and size < GROUP_ENTRIES:
            submission = self._next()
            if now_s - submission.submitted_s > MAX_WAIT_S:
                _fail([submission], Unavailable("the service has too much to do"))
                continue
            size += len(submission.entries)
            group.append(submission)
        if group:
            self._metrics.group_entries.observe(size)
            self._metrics.group_wait.observe(now_s - min(submission.submitted_s for submission in group))
        return group

    def _next(self) -> _Submission:
        """The first submission of the tenant whose turn it is. Its next turn comes after those of all others."""
        tenant, queue = self._queues.popitem(last=False)
        submission = queue.submissions.popleft()
        queue.entries -= len(submission.entries)
        self.queued_entries -= len(submission.entries)
        if queue.submissions:
            self._queues[tenant] = queue
        return submission

    def _count(self, verdicts: list[Verdict | None]) -> None:
        for outcome, count in Counter(v.outcome for v in verdicts if isinstance(v, Receipt)).items():
            self._metrics.envelopes[outcome].inc(count)


def _answer(group: list[_Submission], verdicts: list[Verdict | None]) -> None:
    remaining = iter(verdicts)
    for submission in group:
        submission.verdicts.set_result([next(remaining) for _ in submission.entries])


def _fail(group: list[_Submission], error: Unavailable) -> None:
    for submission in group:
        submission.verdicts.set_exception(error)
