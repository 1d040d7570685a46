"""A lane: one connection that commits one group after another, and comes back after it was lost.

1. begin, lock the streams, read keys and names (`postgres/ingest.py`)
2. judge each entry in order (`judging.py`, `rules/stream.py`)
3. write identities, payloads, audit events and cursors, and now and then which keys were used (`uses.py`); commit; look
   at the commit

When a group fails: SQLSTATE class 22 or 23, or an exception of our own, is a bug of ours, and the group runs again one
by one, so that one envelope never fails another. Class 40, and a connection that was lost before the group changed
anything, run it once more. Whatever else happens, nothing is known.

After a lock timeout the group also runs once more, and for a while groups skip locked streams. Groups do not always
skip, because PostgreSQL's lock queue is faster and fairer for a stream that several processes write to.
"""

import os
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Self

import psycopg
import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database.key_uses import KeyUse
from postseal.database.pool import LASTING_ERRORS, Failures
from postseal.database.session import Connection, Session, has_ended
from postseal.database.transaction import (
    DATABASE_DEADLINE_S,
    CommitWitness,
    NotBegun,
    beginning,
    throw_away,
    within_deadline,
)
from postseal.errors import Unavailable
from postseal.ingest.judging import SALT_BYTES, Arrival, Entry, Ledger
from postseal.ingest.store import StreamKey, close_group, open_group
from postseal.ingest.uses import NotedUses
from postseal.logs import where
from postseal.metrics import CommitResult, Metrics
from postseal.outcomes import Verdict, unavailable
from postseal.rules.stream import Cursor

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
