"""The outbox: events stay on the device's disk until the service has acknowledged them.

Acknowledged events are retained for a while, so that they can be resent to a service that was restored from a backup.
This module selects events, sizes the transactions and manages the disk space. `events.py` builds and signs each event.
"""

import math
import sqlite3
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, closing, suppress
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice
from typing import Any, Final, Literal, get_args

import msgspec

from postseal.device.identity import explain_no_identity
from postseal.device.keys import KeyStore
from postseal.device.sending.events import IS_FILLER, Event, EventWriter, KeyNeeded, PendingEvent, Sent, read_member
from postseal.device.storage.database import Damaged
from postseal.device.storage.files import SPACE_RESERVED
from postseal.device.storage.repair import PAGE
from postseal.device.storage.space import COPY_RATIO, RESERVE_BYTES
from postseal.device.storage.store import Store, retry_repaired
from postseal.errors import DeviceError, HomeUnusable, OutboxFull, Reason, Refused
from postseal.rules.sending import RefusalAction
from postseal.sensitive import hides_locals
from postseal.wire.envelope import KEYID, MAX_INTEGER, MAX_PAYLOAD_BYTES, wrap

MAX_PENDING: Final = 1_000_000  # Pending and rejected events per project: about 900 MB if they are small.
RETENTION_S: Final = 7 * 86_400
RETAINED_EVENTS: Final = 100_000  # Acknowledged events per project.
RETAINED_BYTES: Final = 1 << 30  # Acknowledged events of all projects.
MAX_CREDENTIAL_MS: Final = 3_650 * 86_400_000  # The longest lifetime that a service can give a credential.
CLOCK_SLACK_MS: Final = 60_000
CHUNK_ROWS: Final = 1_000
FILLER_ROWS: Final = 100  # Fillers per transaction.
STEP_BYTES: Final = RESERVE_BYTES // 4
"""The size of a transaction. Even a deletion needs that room in the WAL, and a full disk has only the reserve."""
SHARED_BYTES: Final = 4 << 20  # The most disk space that a project's unsent events leave for the other projects.
SHARE_RATIO: Final = 3  # A project leaves 1 byte free per SHARE_RATIO bytes of unsent events, up to SHARED_BYTES.
RESULT_ALLOWANCE_BYTES: Final = RESERVE_BYTES // 8  # The pending results that a project may have beyond its share.
ROW_BYTES: Final = 512  # The approximate size of an event's other columns and its index entries.
FRAME_BYTES: Final = len(wrap(b"", "k" * 43, bytes(64)))  # An envelope without its payload.
INDEX_PAGES: Final = 16  # Pages that one insertion may add to the indexes.
RESTORED: Final = "service_restored"
"""Blocks a project that the device has left, until the device has checked its events with the restored service."""

State = Literal["pending", "acknowledged", "rejected"]
Ranges = Sequence[tuple[int, int]]  # Inclusive ranges of sequences.


@dataclass(frozen=True, slots=True)
class Entry:
    """An event in a listing. A rejected event has the service's `reason` and `detail`.

    `sequence` is None for a rejected event, and for a repeat that the service already had under another sequence.
    """

    number: int
    project: str
    sequence: int | None
    state: str
    reason: str | None
    detail: str | None
    idempotency_key: str
    data: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Stream:
    """The local state of a project's stream. `contiguous` and `highest` are the service's last reported cursors."""

    project: str
    next: int
    pending: int
    rejected: int
    contiguous: int
    highest: int
    blocked: str | None  # The reason why the service refuses the whole stream, or `service_restored`.


_STREAMS: Final = "SELECT project, next, pending, rejected, contiguous, highest, blocked FROM streams"
# The ids come from an index, which may be damaged. These conditions check the row itself.
_DELETE_ACKNOWLEDGED: Final = "DELETE FROM events WHERE id = :id AND state = 'acknowledged'"
_DROP: Final = "DELETE FROM events WHERE id = :id AND state = :state AND project = :project"
_HAS_LEFT: Final = "EXISTS (SELECT 1 FROM streams s WHERE s.project = events.project AND NOT open)"
_AWAITS_KIND: Final = f"state = 'rejected' AND reason = 'kind_unknown' AND NOT {_HAS_LEFT}"
_RETAINS: Final = "EXISTS (SELECT 1 FROM events WHERE project = streams.project AND state = 'acknowledged')"
_UNBLOCK_LEFT: Final = f"""
    UPDATE streams SET blocked = NULL
    WHERE NOT open AND pending = 0 AND NOT (blocked = '{RESTORED}' AND {_RETAINS})"""  # noqa: S608 - constants
_BLOCK: Final = f"UPDATE streams SET blocked = '{RESTORED}' WHERE {_RETAINS}"  # noqa: S608 - constants
BLOCK_LEFT: Final = f"{_BLOCK} AND NOT open"
BLOCK_WITHDRAWN: Final = f"{_BLOCK} AND open AND blocked = 'route_mismatch'"
"""Blocks the projects that the service has taken away. Without an enrolment, only a restore does that."""
_SIZED: Final = "SELECT id, sequence, length(payload) FROM events"
# The oldest events of all projects. Each project contributes no more than a step can take.
_EVICTABLE: Final = f"""
    {_SIZED} WHERE id IN (
        SELECT e.id FROM streams s CROSS JOIN events e WHERE e.id IN (
            SELECT id FROM events WHERE project = s.project AND state = 'acknowledged'
            ORDER BY sequence LIMIT {STEP_BYTES // PAGE})
    ) ORDER BY id"""  # noqa: S608 - constants
_EVICTABLE_IN_PROJECT: Final = f"{_SIZED} WHERE state = 'acknowledged' AND project = :project ORDER BY sequence"


def _take_step[T](items: Iterable[T], size_of: Callable[[T], int]) -> list[T]:
    """Return the first items that have STEP_BYTES together, or only the first item if it is larger."""
    step, total = list[T](), 0
    for item in items:
        total += size_of(item)
        if step and total > STEP_BYTES:
            break
        step.append(item)
    return step


def _change_step(database: sqlite3.Connection, change: str, select: str, **values: object) -> list[int]:
    """Run `change` with the `:id` of each event in the first step of `select`, and return their sequences."""
    with closing(database.execute(select, values)) as cursor:
        rows = _take_step(cursor, lambda row: (row[2] or 0) + PAGE)  # Each event may change an index page.
    if rows and database.executemany(change, [values | {"id": row[0]} for row in rows]).rowcount != len(rows):
        raise Damaged
    return [row[1] for row in rows]


class Outbox:
    """The events of one device. Applications use `streams`, `entries`, `retry` and the methods that drop events."""

    def __init__(self, store: Store, keys: KeyStore, *, max_pending: int = MAX_PENDING) -> None:
        self._store, self._keys, self.max_pending = store, keys, max_pending
        # By project: the service's highest sequence, for conflicts that could not be stored.
        self._unstored_conflicts: dict[str, float] = {}

    def _run[T](
        self, begin: Callable[[], AbstractContextManager[sqlite3.Connection]], work: Callable[[EventWriter], T]
    ) -> T:
        """Run `work` in a transaction. For each key that it needs from a keyring, roll back, wait, and start again."""
        key_failures = dict[str, HomeUnusable]()
        while True:
            try:
                with begin() as database:
                    if self._store.owner is None:
                        raise explain_no_identity(self._store)
                    return work(EventWriter(database, self._keys, key_failures))
            except KeyNeeded as needed:
                key_failures |= self._keys.load([needed.keyid])

    @retry_repaired
    def streams(self, *, with_retained: bool = False) -> list[Stream]:
        """Return the streams, ordered by project.

        A project that the device has left is listed only if it has unsent or possibly lost events.
        With `with_retained`, it is also listed if it has acknowledged events.
        """
        select = f"{_STREAMS} WHERE open OR pending + rejected > 0 OR blocked = ? OR (? AND {_RETAINS}) ORDER BY 1"
        return [Stream(*row) for row in self._store.query(select, RESTORED, with_retained)]

    @retry_repaired
    def find_stream(self, project: str) -> Stream | None:
        """Return a project's stream, even if the device has left the project."""
        return next((Stream(*row) for row in self._store.query(f"{_STREAMS} WHERE project = ?", project)), None)

    @retry_repaired
    def has_left(self, project: str) -> bool:
        """Whether the device has left the project, and has no pending event for it."""
        return bool(self._store.query("SELECT 1 FROM streams WHERE project = ? AND NOT open AND pending = 0", project))

    @retry_repaired
    def entries(self, state: State, *, after: int = 0, limit: int = 100) -> list[Entry]:
        """Return events in a state with numbers above `after`, oldest first. A damaged event has empty `data`."""
        if state not in get_args(State):
            raise ValueError(f"state must be one of {get_args(State)}")
        select = f"""
            SELECT id, CAST(project AS text),  -- A type may be damaged.
                CASE WHEN state = 'rejected' OR sequence < 0 THEN NULL ELSE sequence END, state,
                CAST(reason AS text), CAST(detail AS text), CAST(idempotency_key AS text), payload
            FROM events WHERE state = '{state}' AND id > ? ORDER BY id LIMIT ?
        """  # noqa: S608 - SQLite needs the literal to use the partial index
        rows = self._store.query(select, after, limit)
        return [Entry(*row[:-1], data=read_member(row[-1], "data") or {}) for row in rows]

    @retry_repaired
    @hides_locals
    def retry(self, number: int) -> Sent:
        """Queue a rejected event under the next sequence.

        Raises DeviceError if the event is not rejected, is damaged, or belongs to a project that the device has left.
        """

        def renumber(writer: EventWriter) -> Sent:
            row = writer.row("SELECT project, payload FROM events WHERE id = ? AND state = 'rejected'", number)
            if row is None:
                raise DeviceError(f"there is no rejected event {number}", "See `postseal device outbox list`.")
            if writer.is_damaged(number):
                advice = "Drop it. It may have arrived before the damage, so resend its data only if readers lack it."
                raise DeviceError(f"event {number} was damaged on the disk", advice)
            if writer.row("SELECT 1 FROM streams WHERE project = ? AND NOT open", row[0]):
                advice = "Enrol with a code that includes the project, or drop the event."
                raise DeviceError(f"event {number} belongs to project {row[0]}, which this device has left", advice)
            return writer.renumber(number, *row)

        return self._run(self._store.transaction, renumber)

    @retry_repaired
    def drop(self, number: int) -> None:
        """Delete a rejected event, or a pending event of a project that the device has left. Raises DeviceError."""
        may_drop = f"state = 'rejected' OR (state = 'pending' AND {_HAS_LEFT})"
        delete = f"DELETE FROM events WHERE id = :id AND ({may_drop})"  # noqa: S608 - constants
        with self._store.transaction() as database:
            if not database.execute(delete, {"id": number}).rowcount:
                advice = "See `postseal device outbox list`. A pending event stays unless the device left its project."
                raise DeviceError(f"there is no rejected event {number}", advice)
            database.execute(_UNBLOCK_LEFT)

    @retry_repaired
    def drop_rejected(self, project: str) -> int:
        """Delete all rejected events of a project, and return their count. Raises DeviceError for an unknown name."""
        if self.find_stream(project) is None:
            raise DeviceError(f"this device has no project {project}", "See `postseal device status`.")
        select = f"{_SIZED} INDEXED BY events_rejected WHERE state = 'rejected' AND project = :project"
        count = self._change_all(_DROP, select, project=project, state="rejected")
        self._store.write(_UNBLOCK_LEFT)  # This durable write also saves the deletions and the snapshot's counter.
        self._store.shrink()
        return count

    @retry_repaired
    def drop_project(self, project: str) -> int:
        """Delete the unsent and possibly lost events of a project that the device has left, and return their count.

        If the project is added again, fillers take their sequences. Raises DeviceError for any other project.
        """
        if not (rows := self._store.query("SELECT blocked FROM streams WHERE project = ? AND NOT open", project)):
            advice = "To leave a project, enrol with a code that omits it. To delete rejected events, add --rejected."
            raise DeviceError(f"this device has not left project {project}", advice)
        count = 0
        for state in get_args(State) if rows[0][0] == RESTORED else ("pending", "rejected"):
            select = f"{_SIZED} WHERE state = '{state}' AND project = :project AND {_HAS_LEFT}"
            count += self._change_all(_DROP, select, project=project, state=state)
        self._store.write(_UNBLOCK_LEFT)
        return count

    @retry_repaired
    def add(self, events: Sequence[Event], on_begin: Callable[[], None] = lambda: None) -> list[Sent]:
        """Store all events durably, or none. See `Device.send` for the errors. `on_begin` runs in the transaction."""

        def write(writer: EventWriter) -> None:
            on_begin()
            sent.extend([writer.add(event, self.max_pending, refusals) for event in events])

        pages, refusals, sent = sum(map(_estimate_pages, events)), dict[str, OutboxFull](), list[Sent]()
        try:
            # `pages` is a high estimate. If that many do not fit, `growing` checks the events' real size.
            has_room = self._make_room(pages, ignores_shutdown=True)
            for stream in self._list_competing(pages * PAGE):
                if own := [event for event in events if event.project == stream.project]:
                    refusals |= self._claim_share(stream, sum(_estimate_bytes(event) + ROW_BYTES for event in own))
            begin = partial(self._store.growing, keeps_room_for_copy=not has_room, ignores_shutdown=True)
            self._run(begin, write)
        except OutboxFull as error:
            if sent or error.code == "disk_full":  # `sent` is set if `growing` raised, and not a project's limit.
                raise self._name_rejected(error) from None
            raise
        return sent

    def _list_competing(self, new_bytes: int = 0) -> list[Stream]:
        """Return the open streams if there are several, and the outbox is nearly full."""
        if self._measure_headroom(new_bytes) >= SHARED_BYTES + new_bytes:
            return []
        streams = [Stream(*row) for row in self._store.query(f"{_STREAMS} WHERE open")]
        # A send can take the space of acknowledged events. Counting them is much faster than measuring a backlog.
        has_many = "SELECT 1 FROM events WHERE state = 'acknowledged' LIMIT 1 OFFSET ?"
        if len(streams) <= 1 or self._store.query(has_many, (SHARED_BYTES + new_bytes) // ROW_BYTES):
            return []
        return streams

    def has_ample_room(self) -> bool:
        """Whether every project could store a large event, without the space of acknowledged events."""
        return self._measure_headroom(MAX_PAYLOAD_BYTES) >= SHARED_BYTES + MAX_PAYLOAD_BYTES

    def _measure_headroom(self, new_bytes: int = 0) -> float:
        """Return the bytes by which new events may enlarge the database. They enlarge its copy too."""
        return max(0, self._store.spare_beyond_copy(2 * new_bytes)) / (1 + COPY_RATIO)

    def _count_missing_pages(self, stream: Stream, new_bytes: int = 0) -> int:
        """Return how many more free pages a project needs to store `new_bytes` and leave room for the other projects.

        Pending events count too, because the service may reject them all later. The limit keeps the query short.
        """
        select = """
            SELECT total(size + ?1), (SELECT freelist_count FROM pragma_freelist_count) FROM (
                SELECT length(payload) AS size FROM events WHERE state = 'pending' AND project = ?2
                UNION ALL SELECT length(payload) FROM events INDEXED BY events_rejected
                WHERE ?3 AND state = 'rejected' AND project = ?2 LIMIT ?4)"""
        limit = SHARED_BYTES * SHARE_RATIO // ROW_BYTES
        [[own_bytes, free_pages]] = self._store.query(select, ROW_BYTES, stream.project, stream.rejected, limit)
        needed_bytes = new_bytes + min((own_bytes + new_bytes) / SHARE_RATIO, SHARED_BYTES)
        return math.ceil(max(0, needed_bytes - self._measure_headroom()) / PAGE) - free_pages

    def _claim_share(self, stream: Stream, new_bytes: int) -> dict[str, OutboxFull]:
        """Delete acknowledged events to make room for a project. If that is not enough, return its refusal."""
        while (missing := self._count_missing_pages(stream, new_bytes)) > 0:
            if not self._evict_step(ignores_shutdown=True):
                break
        # If the project has no unsent events, it has taken no room. Only a full outbox refuses it.
        if missing <= 0 or not stream.pending + stream.rejected:
            return {}
        if error := self._store.space.find_full_disk():  # A sync would free nothing.
            return {stream.project: error}
        problem = (
            f"the outbox is nearly full, and {stream.project} has {stream.rejected} rejected and {stream.pending}"
            " pending events. The remaining disk space is kept for other projects and for a repair: nothing was stored"
        )
        advice = "Unblock this project as `postseal device status` says" if stream.blocked else "Let the device sync"
        refusal = OutboxFull(problem, f"{advice}, or free some space." if stream.pending else "", code=SPACE_RESERVED)
        return {stream.project: self._name_rejected(refusal)}

    def _name_rejected(self, error: OutboxFull) -> OutboxFull:
        """Add advice on rejected events, because a sync never frees their space."""
        select = "SELECT project, rejected FROM streams WHERE rejected > 0 ORDER BY rejected DESC LIMIT 1"
        with suppress(DeviceError):
            # If the database file is missing, a query would start another repair, and the disk has no room for it.
            for project, count in self._store.query(select) if self._store.inode else ():
                advice = (
                    f"Rejected events take up space, and {project} has {count}: see `postseal device outbox list`."
                    f" To delete them, run `postseal device outbox drop --project {project} --rejected`."
                )
                return OutboxFull(error.problem, f"{advice} {error.advice}".rstrip(), code=error.code)
        return error

    @retry_repaired
    def write_result(self, result: Event, write: Callable[[EventWriter], object]) -> None:
        """Make room for a command's result, and run `write` in a transaction that may use most of the reserve."""
        self._make_room(_estimate_pages(result))
        self._run(partial(self._store.growing, RESERVE_BYTES // 8), write)

    def _make_room(self, count: int, *, only_in: str | None = None, ignores_shutdown: bool = False) -> bool:
        """Free `count` pages by deleting acknowledged events, if growing would leave no room for a repair.

        Return False if the acknowledged events are not enough.
        """
        pages = count + INDEX_PAGES
        needed_bytes = 3 * pages * PAGE  # In the WAL, in the database and in its copy.
        while self._store.spare_beyond_copy(needed_bytes) < needed_bytes:
            if self._store.query("PRAGMA freelist_count")[0][0] >= pages:
                break
            if not self._evict_step(only_in, ignores_shutdown=ignores_shutdown):
                return False
        return True

    def _evict_step(self, only_in: str | None = None, *, ignores_shutdown: bool) -> bool:
        """Delete the oldest acknowledged events. Return False if there are none.

        Half of the freed pages return to the file system, so the room for a copy grows with the pending events.
        """
        with self._store.transaction(durable=False, ignores_shutdown=ignores_shutdown) as database:
            [free_pages] = database.execute("PRAGMA freelist_count").fetchone()
            select = _EVICTABLE_IN_PROJECT if only_in else _EVICTABLE
            if not _change_step(database, _DELETE_ACKNOWLEDGED, select, project=only_in):
                return False
            [now_free_pages] = database.execute("PRAGMA freelist_count").fetchone()
        self._store.shrink((free_pages + now_free_pages) // 2)
        return True

    def _change_all(self, change: str, select: str, after: int = 0, **values: object) -> int:
        """Repeat `_change_step` in separate transactions, and return the count. `:after` is the last sequence done."""
        count = 0
        while True:
            with self._store.transaction(durable=False) as database:
                if not (sequences := _change_step(database, change, select, after=after, **values)):
                    return count
            after, count = sequences[-1], count + len(sequences)

    def drop_acknowledged(self) -> None:
        """Delete all acknowledged events, and return their space to the file system."""
        self._change_all(_DELETE_ACKNOWLEDGED, _EVICTABLE)
        self._store.shrink(has_floor=False)

    def unknown_kinds(self) -> set[str]:
        """Return the kinds that rejected events are waiting for, in projects that the device has not left."""
        select = f"SELECT DISTINCT detail FROM events WHERE {_AWAITS_KIND}"  # noqa: S608 - a constant
        # `id > 0` leaves out an index entry whose id is damaged, as `entries` does.
        compare = """
            SELECT total(rejected) = (SELECT count(*) FROM events WHERE state = 'rejected' AND id > 0) FROM streams"""
        with self._store.reading() as database:
            if not database.execute(compare).fetchone()[0]:
                raise Damaged  # A counter that is too high would keep the outbox full.
            return {kind for [kind] in database.execute(select)}

    def retry_kind(self, kind: str) -> None:
        """Queue the events that were waiting for `kind`, oldest first."""
        self._retry_selected(f"WHERE {_AWAITS_KIND} AND detail = ?", kind)

    @retry_repaired
    @hides_locals
    def retry_rejected(self, project: str, number: int | None = None) -> int:
        """Queue a project's rejected events again, or only event `number`. Return how many events matched."""
        selection = "INDEXED BY events_rejected WHERE state = 'rejected' AND project = ? AND id = coalesce(?, id)"
        return self._retry_selected(selection, project, number)

    def _retry_selected(self, selection: str, *values: object) -> int:
        def retry_step(writer: EventWriter) -> list[Any]:
            select = f"SELECT id, project, payload FROM events {selection} AND id > ? ORDER BY id"  # noqa: S608 - constants
            with closing(writer.database.execute(select, [*values, after])) as cursor:
                # `len` would raise for a payload whose type is damaged.
                rows = _take_step(cursor, lambda row: sys.getsizeof(row[2]) + PAGE)
            for number, project, payload in rows:
                writer.renumber_or_reject(number, project, payload)
            return rows

        after = count = 0
        while rows := self._run(self._store.transaction, retry_step):
            after, count = rows[-1][0], count + len(rows)
        return count

    def pending_sizes(self, project: str, limit: int, after: int = 0) -> dict[int, int]:
        """Return the envelope sizes of the first pending events above sequence `after`, by event number.

        A blocked stream returns only one event, as a probe.
        """
        select = """
            SELECT i.id, length(e.payload) FROM events i  -- `i` reads only the index, and `e` is the row.
            LEFT JOIN events e NOT INDEXED
                ON e.id = i.id AND e.project = i.project AND e.sequence = i.sequence AND e.state = 'pending'
            WHERE i.project = ? AND i.state = 'pending' AND i.sequence > ? ORDER BY i.sequence LIMIT ?"""
        select_stream = "SELECT pending, CASE WHEN blocked IS NULL THEN ? ELSE 1 END FROM streams WHERE project = ?"
        with self._store.reading() as database:
            pending, limit = database.execute(select_stream, [limit, project]).fetchone() or (0, 0)
            sizes = dict(database.execute(select, [project, after, limit]).fetchall())
            if None in sizes.values() or (not after and len(sizes) != min(pending, limit)):
                raise Damaged  # The index contradicts the rows or the counter.
        return {number: (size + 2) // 3 * 4 + FRAME_BYTES for number, size in sizes.items()}

    def load(self, numbers: Sequence[int], *, or_state: State = "pending") -> list[PendingEvent]:
        """Return the events with these numbers that are still pending, or in `or_state`."""
        select = """
            SELECT id, project, sequence, keyid, payload, signature FROM events
            WHERE id = ? AND state IN ('pending', ?)"""
        with self._store.reading() as database:
            rows = [row for number in numbers for row in database.execute(select, [number, or_state])]
            types = [int, str, int, str, bytes, bytes]
            if any(list(map(type, row)) != types or not KEYID.fullmatch(row[3]) for row in rows):
                raise Damaged
        return [
            PendingEvent(number, project, sequence, keyid, wrap(payload, keyid, signature))
            for number, project, sequence, keyid, payload, signature in rows
        ]

    def find_stuck(self, project: str) -> list[tuple[int, int, int, int]]:
        """Return the number, sequence, envelope size and losses of the stuck events among the first pending ones."""
        select = """
            SELECT id, sequence, (ifnull(size, 0) + 2) / 3 * 4 + ?, CAST(losses AS integer) FROM (
                SELECT id, sequence, length(payload) AS size, losses FROM events
                WHERE project = ? AND state = 'pending' ORDER BY sequence LIMIT ?)
            WHERE losses NOTNULL"""
        return self._store.query(select, FRAME_BYTES, project, CHUNK_ROWS)

    def store_losses(self, losses: Mapping[int, int | None]) -> None:
        """Store the losses of stuck events, by event number. None means that an event is no longer stuck."""
        for number, count in losses.items():
            self._make_room(0)
            self._store.write("UPDATE events SET losses = ? WHERE id = ?", count, number)

    def is_damaged(self, number: int) -> bool:
        """Whether an event was damaged on the disk. False if it has been deleted."""
        return self._run(self._store.reading, lambda writer: writer.is_damaged(number))

    def settle(
        self, verdicts: Sequence[tuple[PendingEvent, Refused | None]], now_ms: int
    ) -> list[RefusalAction | None]:
        """Apply the service's verdicts in order, and return the actions taken. None means acknowledged."""
        actions: list[RefusalAction | None] = []
        while step := _take_step(verdicts[len(actions) :], lambda verdict: len(verdict[0].envelope)):
            self._make_room(0)
            # If a power cut undoes an acknowledgement, the service repeats it. A newly signed envelope must be durable.
            begin = partial(self._store.transaction, durable=any(refused is not None for _, refused in step))
            actions += self._run(begin, lambda writer: [writer.settle(*verdict, now_ms) for verdict in step])
        return actions

    def update_cursors(self, project: str, contiguous: int, highest: int, *, unblock: bool) -> None:
        """Store the service's cursors. Call `requeue_repeats` first."""
        update = "UPDATE streams SET contiguous = ?, highest = ? WHERE project = ?"
        self._store.write(update, contiguous, highest, project, durable=False)
        select = "SELECT 1 FROM streams WHERE project = ? AND blocked NOTNULL AND (? OR pending = 0)"
        if self._store.query(select, project, unblock):
            self.block(project, None)

    def requeue_repeats(self, project: str, contiguous: int, highest: int) -> bool:
        """If a cursor moved backwards, queue the repeats that the service had under other sequences, and return True.

        Those sequences are unknown here, so only a verdict shows whether the service still has the events. Call this
        before storing the cursors or filling the service's gaps, because both hide the restore.
        The restore may also have lost events of projects that the device has left, so this blocks them.
        """
        compare = "SELECT 1 FROM streams WHERE project = ? AND (contiguous > ? OR highest > ?)"
        if not self._store.query(compare, project, contiguous, highest):
            return False
        self._store.write(BLOCK_LEFT)
        self._retry_selected("WHERE project = ? AND state = 'acknowledged' AND sequence < 0", project)
        return True

    def requeue(self, project: str, missing: Ranges) -> int:
        """Make acknowledged events that the service has lost pending again, and return their count."""
        update = "UPDATE events SET state = 'pending', ended_ms = NULL WHERE id = :id"
        select = f"""
            {_SIZED} WHERE project = :project AND state = 'acknowledged' AND sequence > :after AND sequence <= :last
            ORDER BY sequence"""
        count = sum(self._change_all(update, select, first - 1, project=project, last=last) for first, last in missing)
        compare = """
            SELECT (SELECT count(*) FROM events INDEXED BY events_in_order
                    WHERE state <> 'rejected' AND project = ?1 AND sequence BETWEEN ?2 AND ?3)
                 = (SELECT count(*) FROM events INDEXED BY events_pending
                    WHERE state = 'pending' AND project = ?1 AND sequence BETWEEN ?2 AND ?3)"""
        with self._store.reading() as database:
            if not all(database.execute(compare, [project, *gap]).fetchone()[0] for gap in missing):
                raise Damaged  # An index has lost an event that the service lacks, so that event would never be sent.
        return count

    def count_acknowledged(self, project: str, through: int) -> int:
        """Count the acknowledged events that the device still keeps, up to a sequence."""
        select = "SELECT count(*) FROM events WHERE project = ? AND state = 'acknowledged' AND sequence BETWEEN 1 AND ?"
        return self._store.query(select, project, through)[0][0]

    def find_gaps(self, project: str, missing: Ranges) -> Ranges:
        """Return the missing sequences that have no event here either."""
        with self._store.reading() as database:
            if gaps := [(gap[0], gap[-1]) for gap in _find_gaps(database, project, missing) if gap]:
                _require_complete_index(database, project, gaps[0][0], gaps[-1][1])
            return gaps

    def fill_gaps(self, project: str, missing: Ranges) -> int:
        """Add fillers for the missing sequences that have no event here either, and return their count.

        A full disk ends this early. Sending makes room, and the next comparison with the service finds the other gaps.
        """
        count, begin, missing = 0, partial(self._store.growing, RESERVE_BYTES // 2), self.find_gaps(project, missing)
        with suppress(OutboxFull):
            while True:
                with self._store.reading() as database:
                    gaps = list(islice(chain.from_iterable(_find_gaps(database, project, missing)), CHUNK_ROWS))
                if not gaps:
                    break
                for start in range(0, len(gaps), FILLER_ROWS):
                    self._make_room(FILLER_ROWS // 4, only_in=project)  # The service may need other projects' events.
                    step = gaps[start : start + FILLER_ROWS]
                    self._run(begin, partial(EventWriter.fill, project=project, sequences=step))
                    count += len(step)
        return count

    def block(self, project: str, reason: str | None, *, if_behind: float = math.inf) -> None:
        """Record why the service refuses a stream, unless the stream has reached the sequence `if_behind`.

        A project that the device left is blocked only if events wait.
        """
        is_kept = f"blocked = '{RESTORED}' AND ?1 NOTNULL AND {_RETAINS}"
        value = f"CASE WHEN {is_kept} THEN blocked WHEN open OR pending THEN ?1 END"
        where = "project = ?2 AND next <= ?3"
        select = f"SELECT 1 FROM streams WHERE blocked IS NOT {value} AND {where}"  # noqa: S608 - a constant
        update = f"UPDATE streams SET blocked = {value} WHERE {where}"  # noqa: S608 - a constant
        if self._store.query(select, reason, project, if_behind):  # Every sync repeats this, and a write is slow.
            if reason == Reason.SEQUENCE_CONFLICT and if_behind < math.inf:
                self._unstored_conflicts[project] = if_behind
            self._store.write(update, reason, project, if_behind)
        self._unstored_conflicts.pop(project, None)

    def find_conflicts(self) -> set[str]:
        """Return the projects with a sequence conflict. First try again to store the conflicts that did not fit."""
        for project, if_behind in self._unstored_conflicts.copy().items():
            with suppress(OutboxFull, HomeUnusable):
                self.block(project, Reason.SEQUENCE_CONFLICT, if_behind=if_behind)
        stored = {each.project for each in self.streams() if each.blocked == Reason.SEQUENCE_CONFLICT}
        return stored.union(self._unstored_conflicts.copy())

    def is_overtaken(self, event: PendingEvent) -> bool:
        """Whether a conflict at the event's sequence is expected, and so does not reveal a clone."""
        select = f"""
            SELECT 1 FROM events e JOIN streams s USING (project)
            WHERE e.id = ? AND ({IS_FILLER} OR e.sequence < s.overtaken_below)"""  # noqa: S608 - a constant
        return bool(self._store.query(select, event.number))

    def resume_at(self, project: str, sequence: int, *, expects_conflicts: bool = False) -> None:
        """Continue at the service's next sequence. Pending events keep their bytes, so duplicates are recognised.

        With `expects_conflicts`, a conflict at an earlier sequence renumbers the event instead of revealing a clone.
        """
        update = """
            UPDATE streams SET next = max(next, ?1), overtaken_below = max(overtaken_below, ?3), blocked = NULL
            WHERE project = ?2"""
        self._store.write(update, sequence, project, sequence if expects_conflicts else 0)

    def prune(self, project: str, now_ms: int) -> None:
        """Delete the acknowledged events beyond RETENTION_S, RETAINED_EVENTS or RETAINED_BYTES, and shrink the file."""
        select = """
            SELECT id, sequence, size FROM (
                SELECT id, sequence, length(payload) AS size, ended_ms FROM events
                WHERE project = :project AND state = 'acknowledged' AND sequence > :above ORDER BY sequence LIMIT :rows)
            WHERE ended_ms < :cutoff
                OR abs(sequence) < (SELECT next - pending FROM streams WHERE project = :project) - :kept"""
        has_repeats = "SELECT 1 FROM events WHERE project = ? AND state = 'acknowledged' AND sequence < 0 LIMIT 1"
        self._correct_future_times(project)
        cutoff_ms = now_ms - RETENTION_S * 1_000
        limits = {"rows": CHUNK_ROWS, "cutoff": cutoff_ms, "kept": RETAINED_EVENTS}
        self._change_all(_DELETE_ACKNOWLEDGED, select, 0, project=project, above=0, **limits)
        if self._store.query(has_repeats, project):  # Recent repeats sort first, so they need a pass of their own.
            self._change_all(_DELETE_ACKNOWLEDGED, select, 0, project=project, above=-MAX_INTEGER, **limits)
        # Estimate the size of the acknowledged events. Assume the largest size for all others, to never overestimate.
        select = f"""
            SELECT (page_count - freelist_count) * {PAGE} - (SELECT total(pending + rejected) FROM streams) * ?
            FROM pragma_page_count, pragma_freelist_count"""  # noqa: S608 - a constant
        while self._store.query(select, MAX_PAYLOAD_BYTES + PAGE)[0][0] > RETAINED_BYTES:
            with self._store.transaction(durable=False) as database:
                if not _change_step(database, _DELETE_ACKNOWLEDGED, _EVICTABLE):
                    break
        self._store.shrink(STEP_BYTES // PAGE)  # New events soon fill a few free pages.

    @retry_repaired
    def newest_number(self) -> int:
        """The number of the event that was stored last, or 0."""
        return self._store.query("SELECT coalesce(max(id), 0) FROM events")[0][0]

    @retry_repaired
    def projects_with_results(self, *, with_blocked: bool = False) -> set[str]:
        """Return the projects in which the result of a command is pending. By default, omit the blocked ones."""
        select = """
            SELECT project FROM streams s WHERE pending AND (? OR blocked IS NULL) AND EXISTS (
                SELECT 1 FROM events WHERE project = s.project AND state = 'pending' AND idempotency_key GLOB 'result:*'
            )"""
        return {project for [project] in self._store.query(select, with_blocked)}

    def has_pending(self, project: str, newest: int) -> bool:
        """Whether a filler, or an event with a number up to `newest`, is pending."""
        select = "SELECT 1 FROM events WHERE state = 'pending' AND project = ? AND (id <= ? OR is_filler) LIMIT 1"
        return bool(self._store.query(select, project, newest))

    @retry_repaired
    def count_pending(self, newest: int) -> int:
        """Count the pending events of all projects, up to the number `newest`."""
        select = "SELECT count(*) FROM events WHERE state = 'pending' AND +id <= ?"  # `+` selects the smaller index.
        return self._store.query(select, newest)[0][0]

    def find_delayed(self, event: PendingEvent, number: int) -> list[PendingEvent]:
        """Return the smallest later event that is acknowledged or has this `number`, if any.

        The result is empty for a filler, because nothing can replace it.
        """
        select = f"""
            SELECT id FROM events WHERE id IN (
                SELECT id FROM events WHERE project = ?1 AND state = 'acknowledged' AND sequence > ?2
                    AND reason IS NOT 'replaced'  -- The service may have another event with this sequence.
                UNION ALL SELECT id FROM events WHERE id = ?3 AND sequence > ?2
            ) AND NOT (SELECT {IS_FILLER} FROM events WHERE id = ?4) ORDER BY length(payload) LIMIT 1
        """  # noqa: S608 - a constant
        rows = self._store.query(select, event.project, event.sequence, number, event.number)
        return self.load([row[0] for row in rows], or_state="acknowledged")

    def start_link_test(self, number: int, now_ms: int, interval_ms: float) -> bool:
        """Return whether a pending event has waited for the interval, and if so start the next interval.

        The first call starts the first interval. The event's `ended_ms` stores the start.
        """
        select = "SELECT ended_ms FROM events WHERE id = ? AND ended_ms <= ?"  # A clock may go back.
        rows = self._store.query(select, number, now_ms)
        is_due = now_ms - (rows[0][0] if rows else now_ms) >= interval_ms
        if is_due or not rows:
            self._make_room(0)
            self._store.write("UPDATE events SET ended_ms = ? WHERE id = ?", now_ms, number)
        return is_due

    def _correct_future_times(self, project: str) -> None:
        """Reset future acknowledgement times if the service's time is known. Only the first events are checked."""
        select = """
            SELECT max(?2, contact_ms) AS now FROM device  -- With a slow clock, events would be pruned early.
            WHERE skew_ms NOTNULL AND now > credential_expires_ms - ?3
                AND now + ?4 < (SELECT max(ended_ms) FROM (
                    SELECT ended_ms FROM events
                    WHERE project = ?1 AND state = 'acknowledged' ORDER BY sequence LIMIT ?5))"""
        future = f"""
            {_SIZED} WHERE project = :project AND state = 'acknowledged' AND sequence > :after AND ended_ms > :now
            ORDER BY sequence"""
        values = (project, time.time_ns() // 1_000_000, MAX_CREDENTIAL_MS, CLOCK_SLACK_MS, CHUNK_ROWS)
        for [now_ms] in self._store.query(select, *values):
            update = "UPDATE events SET ended_ms = :now WHERE id = :id"
            self._change_all(update, future, -MAX_INTEGER, project=project, now=now_ms)

    @retry_repaired
    def is_full(self) -> bool:
        """Whether any project has reached `max_pending`, or its unsent events leave it no room for a large event."""
        if any(stream.pending + stream.rejected >= self.max_pending for stream in self.streams()):
            return True
        streams = (stream for stream in self._list_competing(MAX_PAYLOAD_BYTES) if stream.pending + stream.rejected)
        return any(map(self._is_over_share, streams))

    @retry_repaired
    def projects_full_of_results(self) -> set[str]:
        """Return the projects whose commands must wait, because further results would take the room of other projects.

        Only pending results can cause this, so an upload always ends it. A project that is full of other events still
        gets commands, because a command may be the remedy.
        """
        streams = [stream for stream in self.streams() if stream.pending]
        if not streams or self._measure_headroom() >= SHARED_BYTES + MAX_PAYLOAD_BYTES:
            return set()
        # This query also reads the acknowledged results. It runs last, because only a few remain beyond the share.
        select = """
            SELECT total(size + ?1) > ?2 FROM (
                SELECT length(payload) AS size FROM events
                WHERE project = ?3 AND state = 'pending' AND idempotency_key GLOB 'result:*' LIMIT ?2 / ?1)"""
        over_share = (stream.project for stream in streams if self._is_over_share(stream))
        return {each for each in over_share if self._store.query(select, ROW_BYTES, RESULT_ALLOWANCE_BYTES, each)[0][0]}

    def _is_over_share(self, stream: Stream) -> bool:
        """Whether a project's unsent events leave it no room for a large event."""
        missing = self._count_missing_pages(stream, MAX_PAYLOAD_BYTES)
        # A send would delete acknowledged events to get the missing pages.
        select = """
            SELECT total(size + ?1) < ?2 FROM (
                SELECT length(payload) AS size FROM events WHERE state = 'acknowledged' LIMIT ?2 / ?1)"""
        return missing > 0 and bool(self._store.query(select, ROW_BYTES, missing * PAGE)[0][0])

    @retry_repaired
    def measure_spare_bytes(self) -> float:
        """Estimate the spare disk space that a copy of the unsent events would leave. Sends fail when it reaches 0."""
        select = f"""
            SELECT (page_count - freelist_count) * {PAGE}, (SELECT total(pending + rejected) FROM streams),
                (SELECT count(*) FROM events WHERE state = 'acknowledged')
            FROM pragma_page_count, pragma_freelist_count"""  # noqa: S608 - a constant
        [[used_bytes, unsent, acknowledged]] = self._store.query(select)
        return self._store.space.spare_bytes() - COPY_RATIO * used_bytes * unsent / max(unsent + acknowledged, 1)

    @retry_repaired
    def pending_age_s(self, project: str) -> float:
        """The age of the first pending event by the local clock, or 0 if there is none or it is damaged.

        After the clock was set back, the distance to a future time counts as the age. It would otherwise hide a stall.
        """
        select = "SELECT payload FROM events WHERE state = 'pending' AND project = ? ORDER BY sequence LIMIT 1"
        issued_at_ms = read_member(rows[0][0], "issuedAtMs") if (rows := self._store.query(select, project)) else None
        return 0.0 if issued_at_ms is None else abs(time.time() - issued_at_ms / 1_000)


def _estimate_pages(event: Event) -> int:
    return 1 + (_estimate_bytes(event) + ROW_BYTES) // PAGE


def _estimate_bytes(event: Event) -> int:
    with suppress(TypeError, ValueError, RecursionError):  # The writer reports invalid data.
        return min(len(msgspec.json.encode(event.data)), MAX_PAYLOAD_BYTES)
    return 0


def _require_complete_index(database: sqlite3.Connection, project: str, first: int, last: int) -> None:
    """Raise Damaged if the index lacks events. Fillers would take their sequences. This reads the whole table."""
    select = """
        SELECT count(*), total(sequence) FROM events {}
        WHERE project = ? AND sequence BETWEEN ? AND ? AND state <> 'rejected'"""
    in_index, in_table = (
        database.execute(select.format(source), [project, first, last]).fetchone()
        for source in ("INDEXED BY events_in_order", "NOT INDEXED")
    )
    if in_index != in_table:
        raise Damaged


def _find_gaps(database: sqlite3.Connection, project: str, missing: Ranges) -> Iterator[range]:
    """Yield ranges, possibly empty, of the missing sequences that were assigned but have no event."""
    [next_sequence] = database.execute("SELECT next FROM streams WHERE project = ?", [project]).fetchone()
    in_range = "FROM events WHERE project = ? AND state <> 'rejected' AND sequence >= ? AND sequence < ?"
    for first, last in missing:
        expected, end = first, min(last + 1, next_sequence)
        [count] = database.execute(f"SELECT count(*) {in_range}", [project, first, end]).fetchone()
        if count >= end - first:
            continue  # The usual case. Avoid reading up to a million rows.
        present = database.execute(f"SELECT sequence {in_range} ORDER BY sequence", [project, first, end])
        for [sequence] in chain(present, [[end]]):
            yield range(expected, sequence)
            expected = sequence + 1
