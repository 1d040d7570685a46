"""Sending the outbox to the service, in order and in batches.

1. Reconcile each stream with the service, once. If the service was restored, resend the events that it lost. If it is
   ahead of the device, block the stream: the device was cloned or restored. No event leaves before this check, because
   verdicts do not reveal a copy whose sequences fall into a gap, or below the replay floor.
2. Send batches round-robin across the projects, and apply the verdict for each event.

A round of these steps ends after ROUND_S, even if events remain. Otherwise a backlog or a steady flow of events would
hold up the other projects, the renewal and the reports.

One process syncs at a time. It may crash at any point: events without a recorded acknowledgement are sent again.
"""

import math
import random
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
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
PROBE_WINDOW: Final = 1_000  # The service accepts no events much further above a gap.
FIRST_BATCH_BYTES: Final = 16_384  # A slow link transfers this within the service's deadline of 15 s.
MAX_BATCH_BYTES: Final = 1 << 20
FAST_BATCH_S: Final = 5.0  # Batches grow while they take less time than this.
MAX_EVENT_PAUSE_S: Final = 600.0
MAX_GAP_S: Final = 3_600.0  # How long an event that never gets through may hold back later events.
MIN_LOSSES: Final = 5  # Fewer losses of the same event may be chance.
SMALLEST_BATCH_BYTES: Final = 512
TIMEOUTS_S: Final = 65.0  # Long enough for a batch and its first event to time out, and for a probe to start.
RECONCILE_INTERVAL_S: Final = 600.0
KINDS_INTERVAL_S: Final = 10.0  # The shortest time between two requests for the service's kinds.
KINDS_RETRY_S: Final = 300.0  # A failed request may have delayed the other upkeep for its whole timeout.
MAX_STALLED_PASSES: Final = 3  # Immediate retries that settle nothing.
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
    SHRINK = auto()  # The request was lost: send a smaller batch.
    RETRY = auto()  # Nothing was settled, but the cause of the refusal was fixed.
    DEFER = auto()
    DONE = auto()


@dataclass(slots=True)
class _Pause:
    project: str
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
    """Chooses the events for the next request.

    A batch that is lost in transit is resent in smaller parts. If a single event is lost, the smallest other event is
    sent as a probe. If the probe arrives, the first event is paused with backoff and the others continue. A project
    that fails while others succeed is paused in the same way.
    """

    def __init__(self, outbox: Outbox) -> None:
        self.has_delivered = False  # A batch reached the service in this round.
        self.is_partial = False  # The last round failed only for paused events or projects.
        self.skipped: set[str] = set()  # Projects paused at the round's start. They need another round in any case.
        self.losses = Counter[int]()  # How often each event was lost on its own. A firewall may refuse a probe too.
        self.last_loss: RequestLost | None = None
        self._outbox = outbox
        self._max_bytes = FIRST_BATCH_BYTES
        self._threshold_bytes = MAX_BATCH_BYTES  # Batches grow slowly above this, like TCP's congestion window.
        self._projects: dict[str, _Pause] = {}
        self._events: dict[int, _Pause] = {}
        self._suspects: dict[int, _Pause] = {}  # Events that were lost on their own since the last success.

    def begin_round(self) -> None:
        """Discard the unconfirmed suspects of the previous round."""
        self.has_delivered = self.is_partial = False
        self.skipped = {project for project, pause in self._projects.items() if _active(pause)}
        self._suspects.clear()

    def has_due(self) -> bool:
        """Whether any pending event may be sent now."""
        paused = Counter(pause.project for pause in self._events.values() if _active(pause))
        streams = [stream for stream in self._outbox.streams() if not _active(self._projects.get(stream.project))]
        return any(stream.pending > paused[stream.project] and stream.blocked is None for stream in streams)

    def next(self, project: str, after: int = 0) -> list[PendingEvent]:
        """Return the next batch of events above sequence `after`."""
        limit = PROBE_WINDOW if self._suspects else BATCH_EVENTS + len(self._events)
        sizes = self._outbox.pending_sizes(project, limit, after)
        for number, pause in list(self._events.items()):
            if pause.project == project and number not in sizes:
                del self._events[number]  # Another process has sent it.
        due = [number for number in sizes if number not in self._suspects and not _active(self._events.get(number))]
        if self._suspects:
            return self._outbox.load(sorted(due, key=lambda number: (self.losses[number], sizes[number]))[:1])
        if due and due[0] in self._events:
            return self._outbox.load(due[:1])  # Retry it alone, so that it cannot make other events fail.
        batch, size_bytes = list[int](), 0
        for number in due[:BATCH_EVENTS]:
            size_bytes += sizes[number] + 1
            if batch and (size_bytes > self._max_bytes or number in self._events):
                break
            batch.append(number)
        return self._outbox.load(batch)

    def on_delivered(self, events: Sequence[PendingEvent], size_bytes: int, elapsed_s: float) -> None:
        """Grow the batch size, and pause the suspects: the network works for other events."""
        self.has_delivered = True
        may_grow = elapsed_s < FAST_BATCH_S or self._max_bytes < FIRST_BATCH_BYTES // 2  # Latency slows any batch.
        if may_grow and size_bytes > self._max_bytes // 2:  # A small batch proves nothing.
            grown_bytes = max(min(self._max_bytes * 2, self._threshold_bytes), self._max_bytes * 9 // 8)
            self._max_bytes = min(grown_bytes, MAX_BATCH_BYTES)
        for event in events:
            self._events.pop(event.number, None)
            del self.losses[event.number]
        self._pause_suspects()

    def on_lost(self, events: Sequence[PendingEvent], size_bytes: int, elapsed_s: float, error: RequestLost) -> None:
        """Shrink the batch size. Raises `error` if the lost request was a probe."""
        self._threshold_bytes, self._max_bytes = size_bytes // 2, size_bytes // 4
        if elapsed_s >= FAST_BATCH_S:  # Each further step would cost another timeout.
            self._max_bytes = min(self._max_bytes, SMALLEST_BATCH_BYTES)
        self.last_loss = error
        if len(events) > 1:
            return
        [event] = events
        self.losses[event.number] += 1
        if self._suspects:
            self._threshold_bytes = MAX_BATCH_BYTES  # The size was not the cause.
            raise error
        problem = f"event {event.sequence} of {event.project}: {error.problem}"
        named = Unreachable(problem, None, error.advice, code=error.code)
        self._suspects[event.number] = _Pause(event.project, named, Backoff(MAX_EVENT_PAUSE_S))

    def end_round(self, failed: dict[str, Unreachable]) -> None:
        """Pause the projects that failed while others succeeded. Raises Unreachable if anything failed or is paused."""
        self._projects = {name: pause for name, pause in self._projects.items() if name in {*failed, *self.skipped}}
        failed_before = self._projects.keys() | {pause.project for pause in self._events.values()}
        failed_now = failed.keys() | {pause.project for pause in self._suspects.values()}
        self.is_partial = self.has_delivered or failed_now <= failed_before
        if self.is_partial:
            self._pause_suspects()
            for project, error in failed.items():
                pause = self._projects.setdefault(project, _Pause(project, error, Backoff()))
                pause.error = error
                pause.restart()
        if failed or self._suspects or self._projects or self._events:
            raise self.combine(failed)

    def combine(self, failed: dict[str, Unreachable]) -> Unreachable:
        """Return one error for all failed and paused projects. Projects with the same problem share its text."""
        pauses = [*self._suspects.values(), *self._projects.values(), *self._events.values()]
        errors = {pause.project: pause.error for pause in reversed(pauses)} | failed
        first, projects = errors[min(errors)], dict[str, list[str]]()
        if len(self._outbox.streams()) == 1:
            return first
        for project in sorted(errors):
            projects.setdefault(errors[project].problem, []).append(project)
        problem = "; ".join(f"{', '.join(names)}: {text}" for text, names in projects.items())
        advice = " ".join(sorted({error.advice for error in errors.values()}))
        retry_after_s = max(error.retry_after_s or 0 for error in errors.values()) or None
        return Unreachable(problem, retry_after_s, advice, code=first.code)

    def paused_events(self, project: str) -> list[PendingEvent]:
        """Return the paused events at the head of a stream."""
        return self._outbox.load([n for n in self._outbox.pending_sizes(project, BATCH_EVENTS) if n in self._events])

    def _pause_suspects(self) -> None:
        for number, pause in self._suspects.items():
            self._events.setdefault(number, pause).restart()
        self._suspects.clear()


class Syncer:
    """Sends the events of one device. Its methods raise Unreachable and NotEnrolled."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, http: HttpClient, renewer: Renewer) -> None:
        self._home, self._store, self._outbox, self._http, self._renewer = home, store, outbox, http, renewer
        self._reconciled: set[str] = set()
        self._reconciled_inode = store.inode
        self._unrecorded: dict[str, int] = {}  # By project, the last sequence sent while the outbox was unwritable.
        self._kinds_due_s, self._checked_s = 0.0, time.monotonic()
        self._failures = Counter[str]()  # A round may end early, so the next starts with the other projects.
        self.batcher = Batcher(outbox)

    def sync(self, *, retry_for_s: float, stop: threading.Event, between_rounds: Callable[[], object]) -> SyncReport:
        """Send the pending events unless `stop` is set. Give up after `retry_for_s` without progress."""
        report, newest, deadline_s = SyncReport(), 0, time.monotonic() + retry_for_s
        patience = _Patience(retry_for_s, time.monotonic())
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
        self.batcher.is_partial = False  # The sync may fail before its first round.
        try:
            with self._home.conditions.watch("sending", stop), self._home.lock("syncing", stop) as is_locked:
                if is_locked:
                    self._send_with_retries(report, unfinished, patience, stop)
        except (OutboxFull, HomeUnusable):
            with suppress(DeviceError):  # The disk is the problem to report.
                self._send_unrecorded(stop, patience)
            raise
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
        active, failed, losses, stalled = list(unchecked), dict[str, Unreachable](), dict[str, Unreachable](), 0
        deadline_s = time.monotonic() + limit_s
        deferred = Unreachable("the service deferred some events", advice="The device resends them automatically.")
        while active and stalled <= MAX_STALLED_PASSES and not stop.is_set():
            steps: dict[str, _Step] = {}
            for project in active:
                if losses and patience.is_over():
                    failed = losses | failed
                    break
                try:
                    if project not in unchecked or self._reconcile(unchecked.pop(project), report):
                        steps[project] = self._send_batch(project, report)
                except Unreachable as error:
                    failed[project] = error
                    if len(failed) > 1 and not (self.batcher.has_delivered or isinstance(error, RequestLost)):
                        self._failures[project] += 1
                        raise  # The failure is not specific to one project.
                if steps.get(project) is _Step.PROGRESS:
                    patience.progress_s = time.monotonic()
                    losses.pop(project, None)
                elif loss := self.batcher.last_loss if steps.get(project) is _Step.SHRINK else failed.get(project):
                    losses[project] = loss
                    self._failures[project] += 1
                    if time.monotonic() >= deadline_s and not stop.is_set():  # The round may take much longer.
                        loss = self.batcher.combine(losses)
                        self._home.conditions.report("sending", loss.code, f"sending: {loss.problem}", loss.advice)
            active = [project for project, step in steps.items() if step not in (_Step.DEFER, _Step.DONE)]
            failed |= {project: deferred for project, step in steps.items() if step is _Step.DEFER}
            stalled = 0 if _Step.PROGRESS in steps.values() else stalled + (_Step.RETRY in steps.values())
            if _Step.PROGRESS in steps.values() and time.monotonic() >= deadline_s:
                unfinished += active
                active = []
        # Either clock may be wrong, and events that are pruned early would be missing after a restore of the service.
        now_ms = min(read_identity(self._store).contact_ms or 0, time.time_ns() // 1_000_000)
        for stream in self._outbox.streams():
            self._outbox.prune(stream.project, now_ms)
        self.batcher.end_round(failed if stop.is_set() else failed | dict.fromkeys(active, deferred))

    def _begin_round(self) -> dict[str, Stream]:
        """Return the streams to send, by project. Those that have failed least come first."""
        streams = self._outbox.streams()  # This reopens a repaired database.
        if self._store.inode != self._reconciled_inode:  # After a repair or a restore, events may be missing.
            self._reconciled_inode = self._store.inode
            self._reconciled.clear()
        self.batcher.begin_round()
        streams = [stream for stream in streams if stream.project not in self.batcher.skipped]
        if self._home.conditions.get("sending"):
            random.shuffle(streams)  # A new process does not know which projects made the previous one give up.
        return {each.project: each for each in sorted(streams, key=lambda each: self._failures[each.project])}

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

    def check_streams(self, http: HttpClient, stop: threading.Event) -> bool:
        """Return whether a stream must be reconciled again. An idle device gets no verdicts that reveal a restore."""
        if time.monotonic() - self._checked_s < RECONCILE_INTERVAL_S:
            return False
        self._checked_s, has_changed = time.monotonic(), False
        with self._home.conditions.watch("checking streams", stop):
            for stream in self._outbox.streams():
                remote = self._fetch_stream(stream.project, http)
                if remote is None or not remote.contiguous_through == remote.highest == stream.next - 1:
                    self._reconciled.discard(stream.project)
                    has_changed = True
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

    def _send_batch(self, project: str, report: SyncReport) -> _Step:
        if not (events := self.batcher.next(project)):
            return _Step.DONE
        if (result := self._post(events)) and any(verdict.reason in UNVERIFIED for verdict in result[0]):
            result = self._post(events)
        if not result:
            return _Step.RETRY if self._is_stuck(events) and self._give_up(events, report) else _Step.SHRINK
        verdicts, now_ms = result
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
        if Reason.SEQUENCE_BEYOND_WINDOW in reasons and self._give_up(self.batcher.paused_events(project), report):
            return _Step.RETRY
        if RefusalAction.BLOCK in actions:
            reason = reasons[actions.index(RefusalAction.BLOCK)]
            if self._renewer.replace_refused_key(reason):
                return _Step.RETRY
            self._outbox.block(project, reason)
            return _Step.DONE
        if RefusalAction.WAIT in actions:
            self._reconciled.discard(project)  # An earlier event may be missing.
            return _Step.DEFER
        return _Step.PROGRESS if {None, RefusalAction.REJECT, RefusalAction.ARRIVED} & set(actions) else _Step.RETRY

    def _post(self, events: Sequence[PendingEvent]) -> tuple[list[_Verdict], int] | None:
        """Return the verdicts and the service's time, or None if a smaller batch should be tried."""
        body, started_s = b"\n".join(event.envelope for event in events), time.monotonic()
        try:
            response = self._http.send("/v1/envelopes/batch", body, "application/x-ndjson")
            verdicts = response.read_lines(_Verdict, len(events))
        except RequestLost as error:
            self.batcher.on_lost(events, len(body) + 1, time.monotonic() - started_s, error)
            return None
        for event, verdict in zip(events, verdicts, strict=True):
            if verdict.outcome and verdict.event_identity != unwrap(event.envelope).identity.hex():
                problem = "the response does not match the events that were sent"
                raise Unreachable(problem, advice="Look for a caching proxy.", code="not_the_service")
        self.batcher.on_delivered(events, len(body) + 1, time.monotonic() - started_s)
        return verdicts, response.now_ms or 0

    def _send_unrecorded(self, stop: threading.Event, patience: _Patience) -> None:
        """Send while the outbox is unwritable. The events stay pending, and are later acknowledged as duplicates."""
        for stream in self._outbox.streams():
            self.batcher.begin_round()
            while not (stream.blocked or stop.is_set() or patience.is_over()):
                if not (events := self.batcher.next(stream.project, self._unrecorded.get(stream.project, 0))):
                    break
                if result := self._post(events):
                    verdicts = [each for each in result[0] if each.reason != Reason.KIND_UNKNOWN]
                    if any(each.retryable for each in verdicts) or (verdicts and not any(v.outcome for v in verdicts)):
                        break
                    self._unrecorded[stream.project] = events[-1].sequence
                    patience.progress_s = time.monotonic()

    def _is_stuck(self, lost: Sequence[PendingEvent]) -> bool:
        """Whether a single event has long held back later ones, although the service can be reached."""
        event, *others = lost
        if others or self.batcher.losses[event.number] < MIN_LOSSES or self._outbox.holds_back_s(event) < MAX_GAP_S:
            return False
        remote = self._fetch_stream(event.project, self._http)
        return remote is not None and any(gap.first <= event.sequence <= gap.last for gap in remote.missing)

    def _give_up(self, events: Sequence[PendingEvent], report: SyncReport) -> bool:
        """Give up on events that never reach the service, because their gap now stops all later events."""
        refused = Refused(Reason.BODY_TOO_LARGE, "a proxy or firewall did not let it through")
        actions = self._outbox.settle([(event, refused) for event in events], 0)
        for event in events:
            del self.batcher.losses[event.number]
        _count(actions, report)
        return RefusalAction.REJECT in actions


def _count(actions: list[RefusalAction | None], report: SyncReport) -> None:
    report.acknowledged += actions.count(None) + actions.count(RefusalAction.ARRIVED)
    if rejected := actions.count(RefusalAction.REJECT):
        report.rejected += rejected
        condition_log.warning("%s", rejected_condition(rejected))
