"""The outbox: what this device has to say, on its disk until the service has said that it is kept.

An event gets its sequence and its signature once, in the transaction that keeps it, and goes out as those bytes until
they are acknowledged. Three answers change it (`rules/sending.py`): its key was rotated away, and the same payload is
signed again; its sequence is lost to it, and it gets the next free one; or the service will never take it, and it is
parked for a person. A heartbeat then fills its place, so that the stream has no hole.

What was acknowledged stays for KEPT_S, by the clocks of both sides, but no more than KEPT_EVENTS of a stream: a service
that was restored from an older backup can have it again. On a disk that is nearly full, the oldest acknowledged events
make room for new ones.
"""

import sqlite3
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from typing import Any, Final, Literal

from postseal.device import events
from postseal.device.events import Event
from postseal.device.keys import KeyPlace
from postseal.device.repairing import PAGE
from postseal.device.store import Damaged, Store, retry_repaired
from postseal.device.writing import Sent, Waiting, Writer
from postseal.envelope import dsse
from postseal.errors import DeviceError, OutboxFull, Refused
from postseal.rules.sending import Fate

MAX_PENDING: Final = 1_000_000
"""Events of a project that may wait to be sent, or for a person: some 900 MB. Beyond it `send` fails, rather than fill
the disk in silence."""
KEPT_S: Final = 7 * 86_400
KEPT_EVENTS: Final = 100_000
AT_ONCE: Final = 1_000
"""What is pruned, or filled, in one transaction."""
INDEX_PAGES: Final = 16
"""Pages that one insertion may add to the indexes."""
# Few rows at once, because a deletion needs room in SQLite's log.
EVICT: Final = """
DELETE FROM events WHERE id IN (SELECT id FROM events WHERE state = 'acknowledged' ORDER BY project, sequence LIMIT 50)
"""

State = Literal["pending", "acknowledged", "parked"]
Places = Sequence[tuple[int, int]]
"""Ranges of sequences, with both ends."""


@dataclass(frozen=True, slots=True)
class Entry:
    """An event of the outbox, as people look at it; a parked one has no sequence any more."""

    number: int
    project: str
    sequence: int | None
    state: str
    reason: str | None
    detail: str | None
    """What the service said to that: one sentence for people."""
    idempotency_key: str
    data: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Stream:
    """Where a project's stream stands: `next` is this device's, the cursors are what the service said last."""

    project: str
    next: int
    pending: int
    parked: int
    contiguous: int
    highest: int
    blocked: str | None
    """The reason for which the service takes nothing of it."""


class Outbox:
    """The events of one device."""

    def __init__(self, store: Store, keys: KeyPlace, *, max_pending: int = MAX_PENDING) -> None:
        self._store = store
        self._keys = keys
        self._max_pending = max_pending

    @retry_repaired
    def add(self, wanted: Sequence[Event]) -> list[Sent]:
        """Keep all of them or none; when this returns they are on the disk.

        Raises EventInvalid, EventConflict, OutboxFull, NotEnrolled and HomeUnusable.
        """
        self._make_room(len(wanted))
        with self._store.growing() as database:
            writer = Writer.of(database, self._keys)
            return [self._add(writer, event) for event in wanted]

    def _make_room(self, count: int) -> None:
        """If the disk has no room for `count` events, delete acknowledged ones until the database has free pages."""
        pages = count + INDEX_PAGES
        while self._store.spare_bytes() < 2 * pages * PAGE:
            with self._store.transaction(durable=False) as database:
                [free_pages] = database.execute("PRAGMA freelist_count").fetchone()
                if free_pages >= pages or not database.execute(EVICT).rowcount:
                    return

    def _add(self, writer: Writer, event: Event) -> Sent:
        project = writer.project(event.project)
        if event.idempotency_key is not None and (before := writer.sent_before(project, event)):
            return before
        [waiting] = writer.row("SELECT pending + parked FROM streams WHERE project = ?", project)
        if waiting >= self._max_pending:
            advice = "Let the device sync. `postseal device outbox list` shows those that were refused for good."
            raise OutboxFull(f"the outbox of {project} is full ({waiting} events): nothing was kept", advice)
        sequence = writer.take_sequence(project)
        payload = events.new_payload(
            event, tenant=writer.tenant, project=project, device=writer.device, sequence=sequence
        )
        writer.insert(project, payload)
        return Sent(project, sequence, payload["eventId"])

    def due(self, project: str, most: int, after: int = 0) -> list[Waiting]:
        """The first pending events above sequence `after`, in order. A blocked stream gives one, as a probe."""
        with self._store.reading() as database:
            rows = database.execute(
                "SELECT e.id, e.sequence, e.keyid, e.payload, e.signature FROM events e"
                " WHERE e.project = ? AND e.state = 'pending' AND e.sequence > ? ORDER BY e.sequence"
                " LIMIT (SELECT iif(blocked IS NULL, ?, 1) FROM streams WHERE project = ?)",
                [project, after, most, project],
            ).fetchall()
            if (
                not (rows or after)
                and database.execute("SELECT 1 FROM streams WHERE project = ? AND pending", [project]).fetchone()
            ):
                raise Damaged
        return [
            Waiting(number, project, sequence, keyid, dsse.wrap(payload, keyid, signature))
            for number, sequence, keyid, payload, signature in rows
        ]

    def settle(self, answers: Sequence[tuple[Waiting, Refused | None]], now_ms: int) -> list[Fate | None]:
        """Do what the service's answers ask for, all of it or nothing, and say what it was.

        None stands for an acknowledgement. `now_ms` is the service's time.
        """
        # An acknowledgement can be had again. What is signed anew must not be forgotten once it went out.
        durable = any(refused is not None for _, refused in answers)
        self._make_room(0)
        with self._store.transaction(durable=durable) as database:
            writer = Writer.of(database, self._keys)
            return [writer.settle(event, refused, now_ms) for event, refused in answers]

    def follow(self, project: str, contiguous: int, highest: int, *, took: bool) -> bool:
        """Note the cursors of a stream, and whether the service `took` something; whether it has forgotten any.

        Cursors never go back, unless the service was restored from an older backup.
        """
        with self._store.transaction(durable=False) as database:
            [before] = database.execute(
                "SELECT max(contiguous - ?, highest - ?) FROM streams WHERE project = ?", [contiguous, highest, project]
            ).fetchone()
            database.execute(
                "UPDATE streams SET contiguous = ?, highest = ?, blocked = iif(? OR pending = 0, NULL, blocked)"
                " WHERE project = ?",
                [contiguous, highest, took, project],
            )
        return before > 0

    def bring_back(self, project: str, missing: Places) -> int:
        """Let what was acknowledged, and is missing all the same, go out again; returns how many events."""
        with self._store.transaction(durable=False) as database:
            return sum(
                database.execute(
                    "UPDATE events SET state = 'pending', ended_ms = NULL"
                    " WHERE project = ? AND state = 'acknowledged' AND sequence BETWEEN ? AND ?",
                    [project, first, last],
                ).rowcount
                for first, last in missing
            )

    def fill(self, project: str, missing: Places) -> int:
        """Put heartbeats into some of the places for which there is no event any more; returns how many."""
        with self._store.transaction() as database:
            writer = Writer.of(database, self._keys)
            empty = list(islice(_empty(database, project, missing), AT_ONCE))
            for sequence in empty:
                writer.fill(project, sequence)
        return len(empty)

    def block(self, project: str, reason: str | None) -> None:
        """Note why the service takes nothing of a stream."""
        with self._store.transaction(durable=False) as database:
            database.execute("UPDATE streams SET blocked = ? WHERE project = ?", [reason, project])

    def go_on_at(self, project: str, sequence: int) -> None:
        """Begin anew at the service's next sequence: the ones below may have been used by another life of this device.

        What waits keeps its bytes: they tell whether the service has it already.
        """
        with self._store.transaction() as database:
            database.execute(
                "UPDATE streams SET next = max(next, ?), overtaken_below = max(overtaken_below, ?), blocked = NULL"
                " WHERE project = ?",
                [sequence, sequence, project],
            )

    def prune(self, project: str, now_ms: int) -> int:
        """Forget some of what was acknowledged long ago, or is too much; returns how many events."""
        with self._store.transaction(durable=False) as database:
            return database.execute(
                "DELETE FROM events WHERE id IN (SELECT id FROM (SELECT id, sequence, ended_ms FROM events"
                " WHERE project = ?1 AND state = 'acknowledged' ORDER BY sequence LIMIT ?2)"
                " WHERE ended_ms < ?3 OR sequence < (SELECT next FROM streams WHERE project = ?1) - ?4)",
                [project, AT_ONCE, now_ms - KEPT_S * 1_000, KEPT_EVENTS],
            ).rowcount

    def is_full(self) -> bool:
        """Whether a project has reached its limit of events."""
        return any(stream.pending + stream.parked >= self._max_pending for stream in self.streams())

    # For people.

    @retry_repaired
    def waiting_s(self) -> float:
        """The age of the first pending event by this machine's clock; 0 if there is none or it is damaged."""
        with self._store.reading() as database:
            row = database.execute(
                "SELECT payload FROM events WHERE state = 'pending' ORDER BY project, sequence LIMIT 1"
            ).fetchone()
        try:
            return time.time() - events.decode(row[0])["issuedAtMs"] / 1_000 if row else 0.0
        except (ValueError, KeyError):
            return 0.0

    @retry_repaired
    def streams(self) -> list[Stream]:
        """All of them, by project."""
        with self._store.reading() as database:
            rows = database.execute(
                "SELECT project, next, pending, parked, contiguous, highest, blocked FROM streams ORDER BY project"
            ).fetchall()
        return [Stream(*row) for row in rows]

    @retry_repaired
    def entries(self, state: State, *, after: int = 0, most: int = 100) -> list[Entry]:
        """A page of the events in a state, oldest first, behind the number `after`."""
        with self._store.reading() as database:
            rows = database.execute(
                # Not as a parameter: SQLite finds the index of parked events by this word.
                "SELECT id, project, sequence, state, reason, detail, idempotency_key, payload FROM events"  # noqa: S608
                f" WHERE state = '{state}' AND id > ? ORDER BY id LIMIT ?",
                [after, most],
            ).fetchall()
        return [
            Entry(
                number,
                project,
                None if found == "parked" else sequence,
                found,
                reason,
                detail,
                key,
                _data(payload),
            )
            for number, project, sequence, found, reason, detail, key, payload in rows
        ]

    @retry_repaired
    def retry(self, number: int) -> Sent:
        """Send a parked event once more, under the next free sequence. DeviceError: not parked, or damaged."""
        with self._store.transaction() as database:
            writer = Writer.of(database, self._keys)
            project, payload = _parked(database, number)
            if writer.is_damaged(number):
                raise DeviceError(f"event {number} was damaged on the disk", "Drop it, and send its data again.")
            sequence = writer.move(number, project, payload)
        return Sent(project, sequence, events.decode(payload)["eventId"])

    @retry_repaired
    def drop(self, number: int) -> None:
        """Forget a parked event for ever. Raises DeviceError if it is not parked."""
        with self._store.transaction() as database:
            _parked(database, number)
            database.execute("DELETE FROM events WHERE id = ?", [number])


def _data(payload: bytes) -> dict[str, Any]:
    """What an event says; nothing where the disk has damaged it."""
    try:
        return events.decode(payload)["data"]
    except (ValueError, KeyError):
        return {}


def _empty(database: sqlite3.Connection, project: str, missing: Places) -> Iterator[int]:
    """The sequences in these ranges that were given out, and that no event has."""
    [following] = database.execute("SELECT next FROM streams WHERE project = ?", [project]).fetchone()
    for first, last in missing:
        end = min(last + 1, following)
        there = "FROM events WHERE project = ? AND state <> 'parked' AND sequence >= ? AND sequence < ?"
        [count] = database.execute(f"SELECT count(*) {there}", [project, first, end]).fetchone()
        if count >= end - first:
            continue  # as nearly always, and a million may wait
        expected = first
        for [sequence] in chain(
            database.execute(f"SELECT sequence {there} ORDER BY sequence", [project, first, end]), [[end]]
        ):
            yield from range(expected, sequence)
            expected = sequence + 1


def _parked(database: sqlite3.Connection, number: int) -> tuple[str, bytes]:
    row = database.execute("SELECT project, payload FROM events WHERE id = ? AND state = 'parked'", [number]).fetchone()
    if row is None:
        raise DeviceError(f"there is no parked event {number}")
    return row
