"""Sending the outbox to the service, in order and in batches.

1. Reconcile each stream with the service, once. If the service was restored, resend the events that it lost. If it is
   ahead of the device, block the stream: the device was cloned or restored. No event leaves before this check, because
   verdicts do not reveal a copy whose sequences fall into a gap, or below the replay floor.
2. Send batches round-robin across the projects, and apply the verdict for each event. After a failed request, the
   projects that have not failed go first for as long as that request took.

A round of these steps ends after ROUND_S, even if events remain. Otherwise a backlog or a steady flow of events would
hold up the other projects, the renewal and the reports.

One process syncs at a time. It may crash at any point: events without a recorded acknowledgement are sent again.
"""

import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Final

import msgspec

from postseal.device.home import Condition, Home, condition_log
from postseal.device.http import NEW_CODE, Backoff, HttpClient, Unsigned
from postseal.device.identity import KEY_PROBLEMS, Renewer, read_identity
from postseal.device.outbox import Outbox, PendingEvent, Stream
from postseal.device.store import Store, retry_repaired
from postseal.errors import (
    DeviceError,
    HomeUnusable,
    OutboxFull,
    Reason,
    Refused,
    RequestLost,
    Unreachable,
)
from postseal.rules.sending import RefusalAction
from postseal.wire.envelope import unwrap

ROUND_S: Final = 2.0
BATCH_EVENTS: Final = 100
PROBE_WINDOW: Final = 1_000  # How many pending events are searched for a probe, at the front and further back.
FIRST_BATCH_BYTES: Final = 16_384  # A slow link transfers this within the service's deadline of 15 s.
MAX_BATCH_BYTES: Final = 1 << 20
FAST_BATCH_S: Final = 5.0  # Batches grow while they take less time than this.
MAX_EVENT_PAUSE_S: Final = 600.0
MAX_GAP_S: Final = 3_600.0  # How long an event that never gets through may hold back later events.
MIN_LOSSES: Final = 5  # Losses that must depend on the event itself before it is rejected.
MAX_CONTROLS: Final = 16  # The most control requests before each of these losses.
SMALLEST_BATCH_BYTES: Final = 512
TIMEOUTS_S: Final = 65.0  # Long enough for a batch and its first event to time out, and for a probe to start.
RECONCILE_INTERVAL_S: Final = 600.0
RECHECK_INTERVAL_S: Final = 55.0  # Applies instead after a failed request, because a restore interrupts the service.
KINDS_INTERVAL_S: Final = 10.0  # The shortest time between two requests for the service's kinds.
KINDS_RETRY_S: Final = 300.0  # A failed request may have delayed the other upkeep for its whole timeout.
MAX_STALLED_PASSES: Final = 3  # A project's immediate retries that settle nothing.
MAX_DETAIL_CHARS: Final = 200
# The service gives these reasons before it has verified the signature, so a proxy may have damaged the event.
UNVERIFIED: Final = {Reason.ENVELOPE_MALFORMED, Reason.IDENTITY_OUT_OF_BOUNDS, Reason.SIGNATURE_INVALID}
EVENTS_LOST: Final = "%d events are lost: neither the service nor this device has them. Heartbeats fill the gaps"
BLOCKED: Final = {
    "sequence_conflict": (
        "the service has different events from this device: it was cloned, or restored from an older backup",
        "Run `postseal device init --recover` here. If there is a clone, ask an operator to revoke the shared key.",
    ),
    "stream_retired": (
        "this device was retired",
        "Ask for a code for a new device, and run `postseal device init TENANT NEW-NAME`. Pending events are kept.",
    ),
    "route_mismatch": (
        "this device's credential is not for this project",
        "Ask an operator for a code that names all of this device's projects.",
    ),
    "schema_version_unsupported": ("the service uses another protocol version", "Update this device or the service."),
    **{reason: (problem, NEW_CODE) for reason, problem in KEY_PROBLEMS.items()},
}


def explain_blocked(project: str, reason: str) -> tuple[str, str]:
    """Return the problem and the advice for a blocked stream."""
    cause, advice = BLOCKED.get(reason, (f"the service refuses all events ({reason})", "Ask the service's operator."))
    return f"{project} is blocked: {cause}", advice


def rejected_condition(count: int) -> Condition:
    """Describe events that the service refused permanently."""
    return Condition("outbox", "events_rejected", f"rejected events: {count}", "See `postseal device outbox list`.")


@dataclass(slots=True)
class SyncReport:
    """The result of a sync, in numbers of events."""

    acknowledged: int = 0
    rejected: int = 0  # They stay in the outbox. Only events of an unknown kind are retried automatically.
    lost: int = 0  # Lost by the service after it acknowledged them, and sent again.
    filled: int = 0  # Missing on both sides, and replaced by heartbeats.
    pending: int = 0
    blocked: dict[str, str] = field(default_factory=dict[str, str])  # The reason, by project.

    @property
    def settled(self) -> int:
        """The number of events with a final verdict."""
        return self.acknowledged + self.rejected


class _Range(msgspec.Struct, frozen=True):
    first: Unsigned = msgspec.field(name="from")
    last: Unsigned = msgspec.field(name="to")


class _RemoteStream(msgspec.Struct, frozen=True, rename="camel"):
    replay_floor: Unsigned
    contiguous_through: Unsigned
    highest: Unsigned
    missing: list[_Range]


class _Kinds(msgspec.Struct, frozen=True):
    kinds: set[str]


class _Verdict(msgspec.Struct, frozen=True, rename="camel"):
    outcome: str = ""
    event_identity: str = ""
    reason: str = ""
    retryable: bool = False
    detail: str = ""
    contiguous_through: Unsigned = 0
    highest: Unsigned = 0
    type: str = ""

    def __post_init__(self) -> None:
        if not (self.event_identity if self.outcome else self.type == f"/problems/{self.reason}"):
            raise ValueError("neither an acknowledgement nor a problem of the service")

    def refusal(self) -> Refused | None:
        if self.outcome:
            return None
        try:
            reason = Reason(self.reason)
        except ValueError:  # A newer service may have more reasons.
            reason = Reason.UNAVAILABLE if self.retryable else Reason.REQUEST_INVALID
        return Refused(reason, "".join(filter(str.isprintable, self.detail[:MAX_DETAIL_CHARS])))


class _Step(Enum):
    PROGRESS = auto()
    LOST = auto()  # The request was lost: send a smaller batch, or a probe.
    STUCK = auto()  # A single event was lost, although the requests before it arrived: try it again.
    RETRY = auto()  # Nothing was settled, but the cause of the refusal was fixed.
    DEFER = auto()
    DONE = auto()


@dataclass(slots=True)
class _Pause:
    error: Unreachable
    backoff: Backoff
    until_s: float = 0.0

    def restart(self) -> None:
        self.until_s = time.monotonic() + self.backoff.pause_s(self.error.retry_after_s)


@dataclass(slots=True)
class _Patience:
    """How long one sync continues without progress."""

    retry_for_s: float
    progress_s: float  # The start of the sync, or the last verdict that settled an event.

    def may_retry(self, pause_s: float = 0.0) -> bool:
        return time.monotonic() + pause_s < self.progress_s + self.retry_for_s

    def is_over(self) -> bool:
        """Whether it is also too late for smaller batches and other projects."""
        return not self.may_retry() and time.monotonic() > self.progress_s + TIMEOUTS_S


def _active(pause: _Pause | None) -> bool:
    return pause is not None and pause.until_s > time.monotonic()


class Batcher:
    """Chooses the events of one project for the next request.

    A batch that is lost in transit is resent in smaller parts. If a single event is lost, the smallest other event is
    sent as a probe. If the probe arrives, the first event is paused with backoff and the others continue.
    """

    def __init__(self, outbox: Outbox, project: str) -> None:
        self.project = project
        self.failure: Unreachable | None = None  # Why the project's last request failed.
        self.pause: _Pause | None = None  # The project failed while others succeeded.
        self.paused: dict[int, _Pause] = {}  # By event number.
        self.suspects: dict[int, _Pause] = {}  # Events that were lost on their own in this round, and are not paused.
        self.evidence = Counter[int]()  # By event number, the losses that count towards MIN_LOSSES.
        self.beyond_window = 0  # The number of an event of the last batch that was refused as beyond the window.
        self.is_probing = False
        self._outbox = outbox
        self._lost_probes = 0
        self._max_bytes = FIRST_BATCH_BYTES
        self._threshold_bytes = MAX_BATCH_BYTES  # Batches grow slowly above this, like TCP's congestion window.
        self._losses = Counter[int]()  # How often each event was lost on its own. A firewall may refuse a probe too.

    def has_due(self, stream: Stream) -> bool:
        """Whether any pending event may be sent now."""
        paused = sum(map(_active, list(self.paused.values())))
        return stream.pending > paused and stream.blocked is None and not _active(self.pause)

    def next(self, after: int = 0) -> list[PendingEvent]:
        """Return the next batch of events above sequence `after`."""
        limit = (PROBE_WINDOW if self.is_probing else BATCH_EVENTS) + len(self.paused)
        sizes = self._outbox.pending_sizes(self.project, limit, after)
        self.paused = {number: self.paused[number] for number in sizes if number in self.paused}  # Others were sent.
        if self.beyond_window and self.paused and not self.is_probing:
            return self._outbox.load([*self.paused][:1])  # The whole stream waits for this event.
        if self.is_probing and len(sizes) == limit:
            # Searching a whole backlog takes too long. Each lost probe moves a second window from the end to the front.
            [stream] = [each for each in self._outbox.streams() if each.project == self.project]
            windows = 1 + max(stream.next - stream.contiguous, 0) // PROBE_WINDOW
            start = stream.next - 1 - (1 + self._lost_probes % windows) * PROBE_WINDOW
            sizes |= self._outbox.pending_sizes(self.project, PROBE_WINDOW, max(start, after))
        due = [number for number in sizes if number not in self.suspects and not _active(self.paused.get(number))]
        if self.is_probing:
            self.is_probing = bool(due)
            return self._outbox.load(sorted(due, key=lambda number: (self._losses[number], sizes[number]))[:1])
        if due and due[0] in self.paused:
            return self._outbox.load(due[:1])  # Retry it alone, so that it cannot make other events fail.
        batch, size_bytes = list[int](), 0
        for number in due[:BATCH_EVENTS]:
            size_bytes += sizes[number] + 1
            if batch and (size_bytes > self._max_bytes or number in self.paused):
                break
            batch.append(number)
        return self._outbox.load(batch)

    def on_delivered(self, events: Sequence[PendingEvent], elapsed_s: float) -> None:
        """Grow the batch size, and pause the suspects: the network works for other events."""
        may_grow = elapsed_s < FAST_BATCH_S or self._max_bytes < FIRST_BATCH_BYTES // 2  # Latency slows any batch.
        if may_grow and _size_bytes(events) > self._max_bytes // 2:  # A small batch proves nothing.
            grown_bytes = max(min(self._max_bytes * 2, self._threshold_bytes), self._max_bytes * 9 // 8)
            self._max_bytes = min(grown_bytes, MAX_BATCH_BYTES)
        self.failure, self.is_probing = None, False
        self.forget(events)
        self.pause_suspects()

    def on_lost(self, events: Sequence[PendingEvent], elapsed_s: float, error: RequestLost) -> None:
        """Shrink the batch size, or suspect a single event. Raises `error` if the lost request was a probe."""
        self.failure = error
        if len(events) > 1:
            self._threshold_bytes, self._max_bytes = _size_bytes(events) // 2, _size_bytes(events) // 4
            if elapsed_s >= FAST_BATCH_S:  # Each further step would cost another timeout.
                self._max_bytes = min(self._max_bytes, SMALLEST_BATCH_BYTES)
            return
        [event] = events
        self._losses[event.number] += 1
        if self.is_probing:
            self._threshold_bytes, self.is_probing = MAX_BATCH_BYTES, False  # The size was not the cause.
            self._lost_probes += 1
            raise error
        problem = f"event {event.sequence} of {event.project}: {error.problem}"
        named = Unreachable(problem, None, error.advice, code=error.code)
        self.suspects[event.number], self.is_probing = _Pause(named, Backoff(MAX_EVENT_PAUSE_S)), True

    def forget(self, events: Sequence[PendingEvent]) -> None:
        """Discard the record of these events' losses."""
        for event in events:
            for record in (self.paused, self.evidence, self._losses):
                record.pop(event.number, None)

    def pause_suspects(self) -> None:
        """Start or extend the pauses of the events that were lost on their own."""
        for number, pause in self.suspects.items():
            self.paused.setdefault(number, pause).restart()
        self.suspects.clear()


class Syncer:
    """Sends the events of one device. Its methods raise Unreachable and NotEnrolled."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, http: HttpClient, renewer: Renewer) -> None:
        self._home, self._store, self._outbox, self._http, self._renewer = home, store, outbox, http, renewer
        self._reconciled: set[str] = set()
        self._reconciled_inode, self._is_reconcile_due = store.inode, False
        self._unrecorded: dict[str, int] = {}  # By project, the last sequence sent while the outbox was unwritable.
        self._kinds_due_s, self._checked_s = 0.0, time.monotonic()
        self._batchers: dict[str, Batcher] = {}  # By project, in round-robin order.
        self._reserved_until_s = 0.0  # Until then, the projects that have not failed go first.
        self._has_delivered = False  # A batch reached the service in this round.
        self.is_partial = False  # The last round failed only for paused events or projects.

    def has_due(self) -> bool:
        """Whether a stream must be reconciled again, or any pending event may be sent now."""
        if self._is_reconcile_due:
            return True
        streams = self._outbox.streams()
        return any(self._batchers.get(s.project, Batcher(self._outbox, s.project)).has_due(s) for s in streams)

    def sync(self, *, retry_for_s: float, stop: threading.Event, between_rounds: Callable[[], object]) -> SyncReport:
        """Send the pending events unless `stop` is set. Give up after `retry_for_s` without progress."""
        report, newest, deadline_s = SyncReport(), 0, time.monotonic() + retry_for_s
        patience, self._is_reconcile_due = _Patience(retry_for_s, time.monotonic()), False
        while True:
            unfinished, failure = list[str](), None
            try:
                self._sync_locked(report, unfinished, patience, stop)
            except Unreachable as error:
                failure = error
            if unfinished:
                newest = newest or self._outbox.newest_number()  # Waiting for later events might never end.
            if not stop.is_set() and any(self._outbox.has_pending(project, newest) for project in unfinished):
                deadline_s = time.monotonic() + retry_for_s
            elif failure is None:
                return report
            elif not unfinished or time.monotonic() >= deadline_s:
                raise failure
            between_rounds()

    def _sync_locked(
        self, report: SyncReport, unfinished: list[str], patience: _Patience, stop: threading.Event
    ) -> None:
        self.is_partial = False  # The sync may fail before its first round.
        try:
            with self._home.conditions.watch("sending", stop), self._home.lock("syncing", stop) as is_locked:
                if is_locked:
                    self._send_with_retries(report, unfinished, patience, stop)
        except (OutboxFull, HomeUnusable) as error:
            if not (count := self._send_unrecorded(stop, patience)):
                raise
            cause = error.problem.removesuffix("; nothing was stored")
            problem = f"the service received {count} events, but they stay pending here: {cause}"
            raise type(error)(problem, error.advice, code=error.code) from None
        except Unreachable:
            self._report_streams(report)  # One project's failure must not hide that another is blocked.
            raise
        self._unrecorded.clear()
        self._report_streams(report)

    def _report_streams(self, report: SyncReport) -> None:
        conditions = self._home.conditions
        if report.settled and not self._outbox.is_full():
            conditions.clear("outbox")  # The database is writable and has room.
        report.pending, report.blocked = 0, {}
        for stream in self._outbox.streams():
            report.pending += stream.pending
            if reason := stream.blocked:
                report.blocked[stream.project] = reason
                conditions.report(f"project {stream.project}", reason, *explain_blocked(stream.project, reason))
            else:
                conditions.clear(f"project {stream.project}")

    def resume_streams(self) -> None:
        """Unblock every stream and continue after the service's highest sequence."""
        with self._home.lock("syncing"):
            for stream in self._outbox.streams():
                if (remote := self._fetch_stream(stream.project, self._http)) is not None:
                    self._outbox.resume_at(stream.project, remote.highest + 1)
                    self._home.conditions.clear(f"project {stream.project}")

    def _send_with_retries(
        self, report: SyncReport, unfinished: list[str], patience: _Patience, stop: threading.Event
    ) -> None:
        backoff = Backoff()
        while not stop.is_set():
            settled = report.settled
            try:
                self.send_round(report, unfinished, stop, ROUND_S, patience)
                break
            except Unreachable as error:
                if report.settled > settled:
                    backoff = Backoff()
                pause_s = backoff.pause_s(error.retry_after_s)
                if unfinished or not patience.may_retry(pause_s):
                    raise
                stop.wait(pause_s)

    @retry_repaired
    def send_round(
        self,
        report: SyncReport,
        unfinished: list[str],
        stop: threading.Event,
        limit_s: float = math.inf,
        patience: _Patience | None = None,
    ) -> None:
        """Send what can be sent without waiting. The caller holds the `syncing` lock.

        The projects that are still sending after `limit_s` are added to `unfinished`.
        """
        unchecked, patience = self._begin_round(), patience or _Patience(math.inf, 0.0)
        started, active, stalled = set(unchecked), set(unchecked), Counter[str]()
        failed, losses, deadline_s = dict[str, Unreachable](), dict[str, Unreachable](), time.monotonic() + limit_s
        deferred = Unreachable("the service deferred some events", advice="The device resends them automatically.")
        for project, batcher in self._schedule_projects(active, stop):
            try:
                may_send = project not in unchecked or self._reconcile(unchecked.pop(project), report)
                step = self._send_batch(batcher, report, stop) if may_send else _Step.DONE
            except Unreachable as error:
                failed[project], batcher.failure, step = error, error, _Step.LOST
                if len(failed) > 1 and not (self._has_delivered or isinstance(error, RequestLost)):
                    raise  # The failure is not specific to one project.
            is_late = time.monotonic() >= deadline_s
            stalled[project] = 0 if step is _Step.PROGRESS else stalled[project] + (step is _Step.RETRY)
            if step is _Step.DEFER or stalled[project] > MAX_STALLED_PASSES:
                failed[project] = deferred
            if step is _Step.DONE or project in failed:
                active.remove(project)
            if step in (_Step.PROGRESS, _Step.STUCK):
                patience.progress_s = time.monotonic()
            if step in (_Step.PROGRESS, _Step.DONE):
                batcher.pause = None
            elif batcher.failure:
                losses[project] = batcher.failure
                pending = {each.project for each in self._outbox.streams() if each.pending and not each.blocked}
                active |= (started & pending) - losses.keys() - failed.keys()  # They may have new events by now.
                if is_late and not stop.is_set():  # The round may take much longer.
                    loss = self._combine(losses)
                    self._home.conditions.report("sending", loss.code, f"sending: {loss.problem}", loss.advice)
            losses = {name: error for name, error in losses.items() if self._batchers[name].failure}
            if losses and patience.is_over():
                failed = losses | failed
                break
            if step is _Step.PROGRESS and is_late and all(self._batchers[name].failure for name in unchecked):
                unfinished += active
                break
        self._end_round(failed)

    def _begin_round(self) -> dict[str, Stream]:
        """Return the streams that are not paused, by project."""
        streams = {stream.project: stream for stream in self._outbox.streams()}  # This reopens a repaired database.
        if self._store.inode != self._reconciled_inode:  # After a repair or a restore, events may be missing.
            self._reconciled_inode = self._store.inode
            self._reconciled.clear()
        new = [project for project in streams if project not in self._batchers]
        if self._home.conditions.get("sending"):
            random.shuffle(new)  # A new process does not know which projects made the previous one give up.
        known = {project: batcher for project, batcher in self._batchers.items() if project in streams}
        self._batchers = known | {project: Batcher(self._outbox, project) for project in new}
        self._has_delivered = self.is_partial = False
        for batcher in self._batchers.values():
            batcher.suspects.clear()
        return {project: stream for project, stream in streams.items() if not _active(self._batchers[project].pause)}

    def _schedule_projects(self, active: set[str], stop: threading.Event) -> Iterator[tuple[str, Batcher]]:
        """Yield the project that sends next, until the caller has emptied `active`."""
        while active and not stop.is_set():
            started_s = time.monotonic()
            waiting = [batcher for project, batcher in self._batchers.items() if project in active]
            chosen = min(waiting, key=lambda each: started_s <= self._reserved_until_s and each.failure is not None)
            self._batchers[chosen.project] = self._batchers.pop(chosen.project)
            try:
                yield chosen.project, chosen
            finally:
                if chosen.failure:
                    lost_s = time.monotonic() - started_s
                    self._reserved_until_s = max(self._reserved_until_s, time.monotonic() + lost_s)

    def _end_round(self, failed: dict[str, Unreachable]) -> None:
        """Prune, and pause the projects that failed while others succeeded. Raises if anything failed or is paused."""
        # Either clock may be wrong, and events that are pruned early would be missing after a restore of the service.
        now_ms = min(read_identity(self._store).contact_ms or 0, time.time_ns() // 1_000_000)
        for project in self._batchers:
            self._outbox.prune(project, now_ms)
        failed_now = [each for each in self._batchers.values() if each.project in failed or each.suspects]
        self.is_partial = self._has_delivered or all(each.pause or each.paused for each in failed_now)
        for batcher in failed_now if self.is_partial else ():
            batcher.pause_suspects()
            if error := failed.get(batcher.project):
                batcher.pause = _Pause(error, batcher.pause.backoff if batcher.pause else Backoff())
                batcher.pause.restart()
        if failed or any(each.suspects or each.pause or each.paused for each in self._batchers.values()):
            raise self._combine(failed)

    def _combine(self, failed: dict[str, Unreachable]) -> Unreachable:
        """Return one error for all failed and paused projects. Projects with the same problem share its text."""
        errors = dict(failed)
        for project, batcher in self._batchers.items():
            for pause in filter(None, [*batcher.suspects.values(), batcher.pause, *batcher.paused.values()]):
                errors.setdefault(project, pause.error)
        first, projects = errors[min(errors)], dict[str, list[str]]()
        if len(self._batchers) == 1:
            return first
        for project in sorted(errors):
            projects.setdefault(errors[project].problem, []).append(project)
        problem = "; ".join(f"{', '.join(names)}: {text}" for text, names in projects.items())
        advice = " ".join(sorted({error.advice for error in errors.values()}))
        retry_after_s = max(error.retry_after_s or 0 for error in errors.values()) or None
        return Unreachable(problem, retry_after_s, advice, code=first.code)

    @retry_repaired
    def retry_known_kinds(self, http: HttpClient, stop: threading.Event) -> bool:
        """Queue the events whose kind the service has learned, and return whether there were any.

        Asking first saves a filler for each failed retry.
        """
        conditions, subject = self._home.conditions, "retrying unknown kinds"
        if time.monotonic() < self._kinds_due_s:
            return False
        if not (awaited := self._outbox.unknown_kinds()):
            conditions.clear(subject)
            return False
        self._kinds_due_s = time.monotonic() + KINDS_RETRY_S
        with conditions.watch(subject, stop):
            for kind in sorted(known := awaited & http.get("/v1/device/kinds").read(_Kinds).kinds):
                self._outbox.retry_kind(kind)
        self._kinds_due_s = time.monotonic() + KINDS_INTERVAL_S
        return bool(known)

    def check_streams(self, http: HttpClient, failed_s: float, stop: threading.Event) -> bool:
        """Return whether a stream must be reconciled again. An idle device gets no verdicts that reveal a restore."""
        interval_s = RECHECK_INTERVAL_S if failed_s >= self._checked_s else RECONCILE_INTERVAL_S
        if time.monotonic() - self._checked_s < interval_s:
            return False
        self._checked_s, has_changed = time.monotonic(), False
        with self._home.conditions.watch("checking streams", stop):
            for stream in self._outbox.streams():
                remote = self._fetch_stream(stream.project, http)
                if remote is None or not remote.contiguous_through == remote.highest == stream.next - 1:
                    self._reconciled.discard(stream.project)
                    has_changed = self._is_reconcile_due = True
        return has_changed

    def _reconcile(self, stream: Stream, report: SyncReport) -> bool:
        """Compare the stream with the service's, unless that was done before. Return whether it may send."""
        project = stream.project
        if stream.blocked is None and project in self._reconciled:
            return True
        try:
            remote = self._fetch_stream(project, self._http)
        except RequestLost as error:
            problem = f"events wait until the stream check succeeds, because it detects restores: {error.problem}"
            path = f"/v1/projects/*/streams/{read_identity(self._store).device}"
            raise RequestLost(
                problem, None, f"{error.advice} A proxy must allow GET {path}.", code=error.code
            ) from None
        self._home.conditions.clear("checking streams")
        if remote is None:
            self._outbox.block(project, Reason.ROUTE_MISMATCH)
            return False
        if remote.highest >= stream.next:
            if remote.highest > remote.replay_floor:
                self._outbox.block(project, Reason.SEQUENCE_CONFLICT)
                return False
            self._outbox.resume_at(project, remote.highest + 1)  # An operator has raised the replay floor.
        missing = [(gap.first, gap.last) for gap in remote.missing] + [(remote.highest + 1, stream.next - 1)]
        report.lost += self._outbox.requeue(project, missing)
        if filled := self._outbox.fill_gaps(project, missing):
            report.filled += filled
            condition_log.warning("%s: %s", project, EVENTS_LOST % filled)
        with suppress(OutboxFull):
            self._outbox.update_cursors(project, remote.contiguous_through, remote.highest, unblock=False)
        self._reconciled.add(project)
        return True

    def _fetch_stream(self, project: str, http: HttpClient) -> _RemoteStream | None:
        response = http.get(f"/v1/projects/{project}/streams/{read_identity(self._store).device}")
        is_missing = response.reason == Reason.NOT_FOUND and not response.is_path_unknown
        return None if is_missing else response.read(_RemoteStream)

    def _send_batch(self, batcher: Batcher, report: SyncReport, stop: threading.Event) -> _Step:
        if not (events := batcher.next()):
            return _Step.DONE
        project, is_tested = batcher.project, len(events) == 1 and self._send_controls(batcher, events[0])
        if not (result := self._deliver(batcher, events)):
            is_stuck = is_tested and not stop.is_set() and self._is_missing(events[0])
            return self._on_stuck(batcher, events[0], report) if is_stuck else _Step.LOST
        verdicts, now_ms = result
        beyond = [e for e, v in zip(events, verdicts, strict=True) if v.reason == Reason.SEQUENCE_BEYOND_WINDOW]
        batcher.beyond_window = min(beyond, key=lambda event: len(event.envelope)).number if beyond else 0
        refusals = [verdict.refusal() for verdict in verdicts]
        reasons = [None if refused is None else refused.reason for refused in refusals]
        contiguous, highest = max(each.contiguous_through for each in verdicts), max(each.highest for each in verdicts)
        if Reason.BELOW_REPLAY_FLOOR in reasons:
            self._outbox.resume_at(project, highest + 1)
        actions = self._outbox.settle(list(zip(events, refusals, strict=True)), now_ms)
        _count(actions, report)
        if None in actions and self._outbox.update_cursors(project, contiguous, highest, unblock=True):
            self._reconciled.discard(project)  # The service has lost events. Find out which.
            return _Step.DEFER
        if RefusalAction.BLOCK in actions:
            reason = reasons[actions.index(RefusalAction.BLOCK)]
            if self._renewer.replace_refused_key(reason, stop):
                return _Step.RETRY
            self._outbox.block(project, reason)
            return _Step.DONE
        if RefusalAction.WAIT in actions:
            self._reconciled.discard(project)  # An earlier event may be missing.
            return _Step.RETRY if beyond and batcher.paused else _Step.DEFER
        return _Step.PROGRESS if {None, RefusalAction.REJECT, RefusalAction.ARRIVED} & set(actions) else _Step.RETRY

    def _deliver(self, batcher: Batcher, events: Sequence[PendingEvent]) -> tuple[list[_Verdict], int] | None:
        """Post a batch and tell `batcher` the result. Return None if the request was lost."""
        started_s = time.monotonic()
        try:
            result = self._post(events)
            if any(verdict.reason in UNVERIFIED for verdict in result[0]):
                result = self._post(events)
        except RequestLost as error:
            batcher.on_lost(events, time.monotonic() - started_s, error)
            return None
        batcher.on_delivered(events, time.monotonic() - started_s)
        return result

    def _post(self, events: Sequence[PendingEvent]) -> tuple[list[_Verdict], int]:
        """Return the verdicts and the service's time."""
        body = b"\n".join(event.envelope for event in events)
        response = self._http.send("/v1/envelopes/batch", body, "application/x-ndjson")
        verdicts = response.read_lines(_Verdict, len(events))
        for event, verdict in zip(events, verdicts, strict=True):
            if verdict.outcome and verdict.event_identity != unwrap(event.envelope).identity.hex():
                problem = "the response does not match the events that were sent"
                raise Unreachable(problem, advice="Look for a caching proxy.", code="not_the_service")
        self._has_delivered = True
        return verdicts, response.now_ms or 0

    def _send_unrecorded(self, stop: threading.Event, patience: _Patience) -> int:
        """Send while the outbox is unwritable, and return how many events the service acknowledged.

        The events stay pending, and are later acknowledged as duplicates.
        """
        count, unchecked = 0, dict[str, Stream]()
        with suppress(DeviceError):  # The disk is the problem to report.
            unchecked = {project: stream for project, stream in self._begin_round().items() if not stream.blocked}
        active = set(unchecked)
        for project, batcher in self._schedule_projects(active, stop):
            active.remove(project)
            with suppress(DeviceError):
                if patience.is_over() or not (events := batcher.next(self._unrecorded.get(project, 0))):
                    continue
                if (stream := unchecked.pop(project, None)) and project not in self._reconciled:
                    remote = self._fetch_stream(project, self._http)
                    if remote is None or remote.highest >= stream.next:  # The device was cloned or restored.
                        continue
                if result := self._deliver(batcher, events):
                    verdicts = [each for each in result[0] if each.reason != Reason.KIND_UNKNOWN]
                    count += sum(bool(each.outcome) for each in verdicts)
                    if any(each.retryable for each in verdicts) or (verdicts and not any(v.outcome for v in verdicts)):
                        continue
                    self._unrecorded[project], patience.progress_s = events[-1].sequence, time.monotonic()
                active.add(project)
        return count

    def _send_controls(self, batcher: Batcher, event: PendingEvent) -> bool:
        """Test the link by repeatedly sending an event that `event` has delayed too long. Return whether all arrived.

        The number of these control requests is random. So the chance is at most 1 / MAX_CONTROLS that a fault unrelated
        to the content passes all of them and then drops `event`.
        """
        # An acknowledgement's timestamp comes from the later of the two clocks.
        now_ms = time.time_ns() // 1_000_000 - min(read_identity(self._store).skew_ms or 0, 0)
        if not (control := self._outbox.find_delayed(event, batcher.beyond_window, now_ms - MAX_GAP_S * 1_000)):
            return False
        try:
            for _ in range(random.randint(1, MAX_CONTROLS)):  # noqa: S311 - not a secret
                self._post(control)
        except RequestLost:
            batcher.evidence -= Counter([event.number])
            return False
        batcher.on_delivered([], 0.0)
        return True

    def _is_missing(self, event: PendingEvent) -> bool:
        """Whether the service lacks an event. Otherwise only the response was lost."""
        if (remote := self._fetch_stream(event.project, self._http)) is None:
            return False
        return event.sequence > remote.highest or any(gap.first <= event.sequence <= gap.last for gap in remote.missing)

    def _on_stuck(self, batcher: Batcher, event: PendingEvent, report: SyncReport) -> _Step:
        """Count the loss, and reject the event after MIN_LOSSES, because its gap stops all later events."""
        batcher.suspects, batcher.is_probing = {}, False  # The control requests served as the probe.
        batcher.evidence[event.number] += 1
        if batcher.evidence[event.number] >= MIN_LOSSES:
            refused = Refused(Reason.BODY_TOO_LARGE, "a proxy or firewall did not let it through")
            _count(self._outbox.settle([(event, refused)], 0), report)
            batcher.forget([event])
            batcher.beyond_window = 0  # The filler goes next, and moves the window.
        return _Step.STUCK


def _size_bytes(events: Sequence[PendingEvent]) -> int:
    return sum(len(event.envelope) + 1 for event in events)


def _count(actions: list[RefusalAction | None], report: SyncReport) -> None:
    report.acknowledged += actions.count(None) + actions.count(RefusalAction.ARRIVED)
    if rejected := actions.count(RefusalAction.REJECT):
        report.rejected += rejected
        condition_log.warning("%s", rejected_condition(rejected))
