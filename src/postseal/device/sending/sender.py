"""Sends the events of one project to the service, in order and in batches.

1. Reconcile the stream with the service, once. If the service was restored, resend the events that it lost. If it is
   ahead of the device, block the stream: the device was cloned or restored. No event leaves before this check, because
   verdicts do not reveal a copy whose sequences fall into a gap, or below the replay floor.
2. Send batches, and apply the verdict for each event. After a failure the project pauses with backoff.

The process may crash at any point: events without a recorded acknowledgement are sent again.
"""

import math
import random
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from contextvars import copy_context
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial
from http import HTTPStatus
from typing import Final

import msgspec

from postseal.device.identity import KEY_PROBLEMS, Renewer, read_identity
from postseal.device.logs import log
from postseal.device.network.http import NEW_CODE, NEW_NAME, RESPONSE_TIMEOUT_S, Backoff, HttpClient
from postseal.device.network.responses import (
    HiddenRefusal,
    Response,
    TooFewPermits,
    Unsigned,
    advise_on_request,
    is_filtered,
    naming_request,
)
from postseal.device.sending.batches import (
    MAX_EVENT_PAUSE_S,
    SMALLEST_BATCH_BYTES,
    Batcher,
    Pause,
    Verdict,
    count_bytes,
    post_batch,
)
from postseal.device.sending.events import PendingEvent, has_result_value, make_heartbeat
from postseal.device.sending.outbox import RESTORED, Outbox, Stream
from postseal.device.storage.conditions import Condition, condition_log
from postseal.device.storage.database import Inode, Unrepairable
from postseal.device.storage.home import Home
from postseal.device.storage.repair import EVENTS_LOST, record_gaps
from postseal.device.storage.store import Store, retry_repaired
from postseal.device.system import start_timer, thread_state
from postseal.errors import RETRIES, DeviceError, HomeUnusable, OutboxFull, Reason, Refused, RequestLost, Unreachable
from postseal.rules.sending import RefusalAction
from postseal.wire.envelope import unwrap

TURN_POLL_S: Final = 0.2
LATER_EVENTS_S: Final = 2.0  # For this long, an attempt also sends events that were stored after its sync began.
MIN_LOSSES: Final = 5  # Losses that must depend on the event itself before it is rejected.
LOSS_INTERVAL_S: Final = 720.0  # The shortest time before each of these losses, so that a short fault causes only one.
MAX_CONTROLS: Final = 16  # The most control requests before each of these losses. They resend a later event.
TIMEOUTS_S: Final = 65.0  # Long enough for a batch and its first event to time out, and for a probe to start.
STALL_S: Final = 2 * RESPONSE_TIMEOUT_S  # A request waits this long only after earlier timeouts.
REJECTED_LOG_INTERVAL_S: Final = 60.0  # The shortest time between two log lines about a project's rejected events.
MAX_STALLED_PASSES: Final = 3  # A project pauses after more immediate retries in a row that settle nothing.
# The service gives these reasons before it has verified the signature, so a proxy may have damaged the event.
UNVERIFIED: Final = {Reason.ENVELOPE_MALFORMED, Reason.IDENTITY_OUT_OF_BOUNDS, Reason.SIGNATURE_INVALID}
EVENTS_CLOSED: Final = (
    "this device cannot resend %d events at or below the replay floor. They are missing only if the service lost data"
    " and an operator then raised the floor. In that case, look for them in the feed, and in the archive if the"
    " service has one"
)
BLOCKED: Final = {
    "sequence_conflict": (
        (
            "the service has different events from this device: it was cloned, replaced, or restored from an older"
            " backup, or its disk lost data. The device sends no events and takes no commands in this project"
        ),
        (
            "If another unit has replaced this one, switch this one off. Otherwise run `postseal device init --recover`"
            " on the copy that you keep, and on no other copy. Ask an operator to revoke the key and"
            " credential of any other copy."
        ),
    ),
    "stream_retired": (
        "this device was retired",
        f"{NEW_NAME} Pending events are kept.",
    ),
    "route_mismatch": (
        "this device's credential is not for this project",
        (
            "Ask an operator for a code that names all of this device's projects. If the device has left this project"
            " permanently, delete its unsent events: `postseal device outbox drop --project {project}`."
        ),
    ),
    RESTORED: (
        "the service was restored, and may have lost events of this project, which this device has left",
        (
            "The device keeps them while it has room. To resend them, enrol again with a code that adds {project}."
            " To delete them, run `postseal device outbox drop --project {project}`."
        ),
    ),
    "schema_version_unsupported": ("the service uses another protocol version", "Update this device or the service."),
    **{reason: (problem, NEW_CODE) for reason, problem in KEY_PROBLEMS.items()},
}


def explain_blocked(project: str, reason: str) -> tuple[str, str]:
    """Return the problem and the advice for a blocked stream."""
    cause, advice = BLOCKED.get(reason, (f"the service refuses all events ({reason})", "Ask the service's operator."))
    return f"{project} is blocked: {cause}", advice.format(project=project)


def rejected_condition(count: int) -> Condition:
    """Describe events that the service refused permanently."""
    return Condition("outbox", "events_rejected", f"rejected events: {count}", "See `postseal device outbox list`.")


@dataclass
class SyncReport:
    """The result of a sync, in numbers of events."""

    acknowledged: int = 0
    rejected: int = 0  # They stay in the outbox. Only events of an unknown kind are retried automatically.
    lost: int = 0  # Lost by the service after it acknowledged them, and queued again.
    filled: int = 0  # Missing on both sides, and replaced by heartbeats.
    pending: int = 0
    blocked: dict[str, str] = field(default_factory=dict[str, str])  # The reason, by project.
    has_running_upkeep = False  # The upkeep can queue events until `close`. Not a field, so that JSON omits it.

    @property
    def settled(self) -> int:
        """The number of events with a final verdict."""
        return self.acknowledged + self.rejected

    def add(self, other: SyncReport) -> None:
        """Add the counts of what `other` did."""
        self.acknowledged += other.acknowledged
        self.rejected += other.rejected
        self.lost += other.lost
        self.filled += other.filled


class _Range(msgspec.Struct, frozen=True):
    first: Unsigned = msgspec.field(name="from")
    last: Unsigned = msgspec.field(name="to")


class RemoteStream(msgspec.Struct, frozen=True, rename="camel"):
    """The service's state of a stream."""

    project: str
    producer: str
    replay_floor: Unsigned
    contiguous_through: Unsigned
    highest: Unsigned
    missing: list[_Range]
    retired: bool = False

    def is_behind(self, stream: Stream) -> bool:
        """Whether the service lacks events that it has acknowledged to this device."""
        return self.contiguous_through < stream.contiguous or self.highest < stream.highest


class _Step(Enum):
    PROGRESS = auto()
    LOST = auto()  # The request was lost or beyond the window: send a smaller batch, or other events.
    STUCK = auto()  # A single event was lost, although the requests around it arrived: try it again.
    RETRY = auto()  # Nothing was settled, but the cause of the refusal was fixed.
    DEFER = auto()
    DONE = auto()


@dataclass(slots=True)
class Job:
    """One run of a project's sender."""

    http: HttpClient
    renewer: Renewer
    queue: list[Job]  # The jobs of this sync that take turns. The first one is sending.
    progress_s: float  # The start of the job, or the last verdict that settled an event.
    report: SyncReport = field(default_factory=SyncReport)
    stop: threading.Event = field(default_factory=threading.Event)
    thread: threading.Thread | None = None
    has_delivered: bool = False  # A batch reached the service.
    error: BaseException | None = None  # It ends the whole sync.

    @property
    def idle_s(self) -> float:
        """Seconds without progress."""
        return time.monotonic() - self.progress_s

    def wait(self, pause_s: float) -> bool:
        """Pause, and return whether the job must stop."""
        self.http.connection.busy_until_s = time.monotonic() + pause_s
        return self.stop.wait(pause_s)

    @contextmanager
    def take_turn(self) -> Generator[None]:
        """Wait for the jobs ahead. Stop waiting if no job in the queue makes progress, or timeouts would add up."""
        self.queue.append(self)
        try:
            while self.queue[0] is not self and any(job.idle_s < TIMEOUTS_S for job in self.queue):
                if self.wait(TURN_POLL_S):
                    raise Unreachable("the request was aborted")
            yield
        finally:
            self.queue.remove(self)

    def start(self, work: Callable[[], None], on_end: Callable[[], None]) -> None:
        """Run `work` in a new thread, and keep its exception in `error`."""

        def run() -> None:
            thread_state()["job_stop"] = self.stop  # See `KeyStore.find`.
            try:
                work()
            except BaseException as error:  # noqa: BLE001 - the waiting thread raises it
                self.error = error
            on_end()

        self.thread = start_timer(0, copy_context().run, run)  # The context holds the current span.
        self.thread.name = "postseal"


class Sender:
    """Sends the events of one project, in one thread at a time."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, project: str) -> None:
        self._home, self._store, self._outbox, self.project = home, store, outbox, project
        self.batcher = Batcher(outbox, project)
        self.pause: Pause | None = None  # Set from a failed attempt until the next progress.
        self.checked_s = time.monotonic()  # The start of the last routine check of the stream.
        self._delivered_s = 0.0  # When a batch last reached the service.
        self.check_error: Unreachable | None = None
        self.is_retired = False  # An idle stream gets no verdict that would block it.
        self.compared_ms = 0  # When the stream was last compared with the service's.
        self.pruned_at: tuple[Stream, int] | None = None  # The stream and `compared_ms` at the last pruning.
        self._reconciled_inode: Inode = None  # After a repair or a restore of the database, events may be missing.
        self._is_reconcile_due = False
        self._stalled_until_s = -math.inf
        self._may_skip_pause = True  # No gateway has refused the project's last request.
        self._is_refused = False  # The last reconciliation found no access to the project, or a sequence conflict.
        self._unrecorded = 0  # The last sequence that was sent while the outbox was unwritable.
        self._cursors = 0, 0  # The service's latest contiguous and highest sequence.
        self._unlogged_rejections, self._rejections_logged_s = 0, -math.inf
        self.gap_cause: DeviceError | None = None  # Why the service has a gap, which an unwritable outbox cannot fill.
        # The first refusal that resending cannot change. It may leave no gap to find.
        self._final_refusal: DeviceError | None = None
        self._gap_backoff, self._gap_retry_s = Backoff(), 0.0
        self.unrecorded_error: Unreachable | None = None  # Why the upload from an unwritable outbox failed.

    @property
    def is_reconciled(self) -> bool:
        """Whether the stream was compared with the service's."""
        return self._reconciled_inode == self._store.inode

    @property
    def is_dormant(self) -> bool:
        """Whether the device has left the project and cannot check its stream. A restored service may allow it."""
        return self._is_refused and self._outbox.has_left(self.project)

    @property
    def is_stalled(self) -> bool:
        """Whether the stream check has recently failed after a long wait. The next check would wait even longer."""
        return not self.is_reconciled and time.monotonic() < self._stalled_until_s

    @property
    def error(self) -> Unreachable | None:
        """Why the project or one of its events waits."""
        pauses = filter(None, [self.pause, *self.batcher.paused.values()])
        return next((pause.error for pause in pauses), self.batcher.failure)

    @property
    def limited_since_s(self) -> float:
        """The time of the last delivered batch if the service's rate limit has paused the project, or infinity."""
        return self._delivered_s if (pause := self.pause) and isinstance(pause.error, TooFewPermits) else math.inf

    def request_reconcile(self) -> None:
        """Compare the stream with the service's again, even if no event is pending."""
        self._reconciled_inode, self._is_reconcile_due, self._is_refused = None, True, False

    def check(self, http: HttpClient) -> None:
        """Request a reconciliation if the service's stream differs. An idle stream gets no verdicts that show this."""
        self.checked_s = time.monotonic()
        try:
            remote = fetch_stream(http, self._store, self.project)
        except DeviceError as error:
            self.check_error = Unreachable(error.problem, advice=error.advice, code=error.code)
            return
        last = self.batcher.read_stream().next - 1
        self.check_error, self.batcher.size.latency_s = None, http.latency_s
        if remote and remote.contiguous_through == remote.highest == last and remote.retired == self.is_retired:
            self._on_compared()
        elif not self.is_dormant or (remote and remote.highest <= last):
            self.request_reconcile()

    def _on_compared(self) -> None:
        # Either clock may be wrong, and events that are pruned early would be missing after a restore of the service.
        own = read_identity(self._store)
        service_ms = 1 if own.skew_ms is None else own.contact_ms or 1  # Without the service's time, no event is old.
        self.compared_ms = min(service_ms, time.time_ns() // 1_000_000)
        self.check_error = None

    def needs_sync(self, stream: Stream) -> bool:
        """Whether a sync that starts now includes this project."""
        has_work = stream.pending or stream.blocked or self.error or self._is_reconcile_due
        return bool(has_work) or not (self.is_reconciled or self.is_dormant)

    def has_due(self, stream: Stream) -> bool:
        """Whether this project is a reason to start a sync now."""
        if pause := self.pause:
            return not pause.is_active
        paused = sum(pause.is_active for pause in list(self.batcher.paused.values()))
        return self._is_reconcile_due or (stream.pending > paused and stream.blocked is None)

    def send(self, job: Job, retry_for_s: float, newest: int) -> None:
        """Send at least the events up to number `newest`. Give up after `retry_for_s` without progress."""
        job.http.may_skip_pause = self._may_skip_pause  # A stuck project may have used this connection.
        backoff, pause_s = Backoff(), 0.0  # These apply while only single events are paused.
        while True:
            pause_s = self.pause.until_s - time.monotonic() if self.pause else pause_s
            if pause_s > 0 and (job.idle_s + pause_s >= retry_for_s or job.wait(pause_s)):
                return
            try:
                self._attempt(job, retry_for_s, newest)
                if not job.stop.is_set():  # An abandoned attempt does not show that the fault has ended.
                    self.pause = None
            except Unreachable as error:
                if not job.stop.is_set():
                    self.pause = Pause(error, self.pause.backoff if self.pause else Backoff())
                    self.pause.restart()
            self._may_skip_pause = job.http.may_skip_pause
            if not self.error or job.idle_s >= retry_for_s or job.stop.is_set():
                return
            pause_s = backoff.pause_s(None)

    @retry_repaired
    def _attempt(self, job: Job, retry_for_s: float, newest: int) -> None:
        """Send what can be sent without waiting. Raises Unreachable if the whole project must pause."""
        batcher, stalled, deadline_s = self.batcher, 0, time.monotonic() + LATER_EVENTS_S
        batcher.suspects, batcher.failure, self._is_reconcile_due = {}, None, False
        if not self._reconcile(job, self.batcher.read_stream()):
            batcher.paused = {}
            return
        batcher.load_stuck()
        if self._unrecorded:  # If the outbox is still unwritable, the first batch is wasted traffic.
            batcher.size.max_bytes = SMALLEST_BATCH_BYTES
        try:
            while not job.stop.is_set() and (step := self._send_batch(job)) is not _Step.DONE:
                batcher.store_stuck()
                stalled = 0 if step is _Step.PROGRESS else stalled + (step is _Step.RETRY)
                if step is _Step.DEFER or stalled > MAX_STALLED_PASSES:
                    paused = batcher.paused.values() if batcher.beyond_window else ()  # They keep the window full.
                    raise next((pause.error for pause in paused), _deferred())
                if step in (_Step.PROGRESS, _Step.STUCK):
                    job.progress_s = time.monotonic()
                if step is _Step.PROGRESS:
                    self.pause = None
                    self.forget_unrecorded()
                    if time.monotonic() >= deadline_s and not self._outbox.has_pending(self.project, newest):
                        return  # Waiting for later events might never end.
                elif batcher.failure and job.idle_s > max(retry_for_s, TIMEOUTS_S) and not batcher.had_more_time:
                    raise batcher.failure
        except RequestLost:
            batcher.store_stuck()
            raise
        finally:
            if job.has_delivered or batcher.paused:  # The suspects may be the cause, so other events must not wait.
                batcher.pause_suspects()
            batcher.failure = None
        if batcher.suspects:
            raise next(iter(batcher.suspects.values())).error

    def forget_unrecorded(self) -> None:
        """Forget the upload from an unwritable outbox. A later one starts again with the oldest pending event."""
        self._unrecorded, self.gap_cause, self._final_refusal = 0, None, None
        self._gap_backoff, self._gap_retry_s = Backoff(), 0.0

    def send_unrecorded(self, job: Job, retry_for_s: float) -> None:
        """Send while the outbox is unwritable. The events stay pending, and are later acknowledged as duplicates."""
        backoff = Backoff()
        self.batcher.stuck = {}  # Stuck events go after the backlog, and `_unrecorded` would then skip them.
        while True:
            self.batcher.suspects, self.batcher.failure, self.unrecorded_error = {}, None, None
            self.batcher.reach = 0  # With newest first, `_unrecorded` would skip the older events.
            try:
                self._resend_skipped(job)  # An open gap may have filled the service's window.
                self._attempt_unrecorded(job)
                return self._resend_skipped(job)
            except DeviceError as error:
                if isinstance(error, OutboxFull | HomeUnusable) and not isinstance(error, Unrepairable):
                    return None  # The caller reports the disk.
                self.unrecorded_error = Unreachable(error.problem, advice=error.advice, code=error.code)
                pause_s = backoff.pause_after(error) if isinstance(error, Unreachable) else math.inf
            if job.idle_s + pause_s >= retry_for_s or job.wait(pause_s):
                return None

    def _attempt_unrecorded(self, job: Job) -> None:
        stream = self.batcher.read_stream()
        find_unsent = partial(self._outbox.pending_sizes, self.project, 1)
        if not find_unsent(self._unrecorded):
            if (stream.highest or self._unrecorded) and not (stream.blocked or self.is_reconciled):
                with suppress(DeviceError):  # No event waits for this request.
                    self._note_loss(stream, fetch_stream(job.http, self._store, self.project))
            if not find_unsent(self._unrecorded):
                return
        reason = stream.blocked
        if not (reason or self.is_reconciled):
            self._note_loss(stream, remote := fetch_stream(job.http, self._store, self.project))
            if remote is None:
                reason = Reason.ROUTE_MISMATCH
            elif remote.highest > max(stream.next - 1, remote.replay_floor):
                reason = Reason.SEQUENCE_CONFLICT
            elif remote.highest >= stream.next:
                return  # An operator has raised the replay floor, so the events need new sequences.
        reason = reason or self._post_unrecorded(job)
        if reason == Reason.KEY_UNKNOWN and not stream.blocked and job.renewer.replace_refused_key(reason, job.stop):
            reason = self._post_unrecorded(job)
        if reason:
            raise DeviceError(*explain_blocked(self.project, reason), code=reason)

    def _note_loss(self, stream: Stream, remote: RemoteStream | None) -> None:
        """Report acknowledged events that the service lacks. Only a writable outbox can queue them again."""
        if remote:
            self._on_cursors(remote)
            if remote.is_behind(stream):
                self.gap_cause = DeviceError("the service has lost events", "Only a writable outbox can resend them.")

    def _on_cursors(self, reported: RemoteStream | Verdict) -> None:
        """Restart the upload from an unwritable outbox if the service's cursors went back, as in a restore."""
        contiguous, highest = self._cursors
        if reported.contiguous_through < contiguous or reported.highest < highest:
            self._unrecorded, self._reconciled_inode = 0, None  # The stream check finds lost acknowledged events.
        self._cursors = reported.contiguous_through, reported.highest

    def _post_unrecorded(self, job: Job) -> str | None:
        """Send batches. Return the reason if the service refuses the whole stream. Raises like `post_batch`.

        An earlier process may have sent many of the events, so this skips to the service's cursor. It first sends the
        event at that cursor alone, and skips only if the service acknowledges it. A clone's event would conflict.
        """
        batcher, probe = self.batcher, list[PendingEvent]()
        while not job.stop.is_set() and (events := probe or batcher.next(self._unrecorded)):
            skipped = None if probe else self._find_skipped(events[0])
            result, position = None, self._unrecorded
            if probe:
                with suppress(RequestLost):  # This loss leaves no gap, so the batcher must not suspect the event.
                    result = self._post(job, probe)
            else:
                result = self._deliver(job, events)
            is_probe, probe = bool(probe), []
            if not result or self._unrecorded < position:  # `_on_cursors` may have restarted the upload.
                if batcher.failure and job.idle_s > TIMEOUTS_S:
                    break
                continue
            if reason := self._check_refusals(events, result[0]):
                batcher.size.max_bytes = SMALLEST_BATCH_BYTES  # A larger batch could take a clone's next sequences.
                return reason
            if skipped:  # The batch was out of order, so the events between `skipped` and the batch must still go.
                pause = batcher.paused.get(skipped.number)
                cause = pause.error if pause else DeviceError(f"sequence {skipped.sequence} is not acknowledged")
                self._unrecorded, self.gap_cause = skipped.sequence, self.gap_cause or cause
                continue
            if any(not (each.outcome or _leaves_gap(each)) for each in result[0]):
                batcher.size.max_bytes = SMALLEST_BATCH_BYTES  # Each later attempt may get the same refusal.
                raise _deferred()
            acknowledged = sum(bool(each.outcome) for each in result[0])
            if not acknowledged and is_probe:  # The refusal has set `gap_cause`, so no further probe follows.
                continue
            if not acknowledged and any(each.reason == Reason.SEQUENCE_CONFLICT for each in result[0]):
                batcher.size.max_bytes = SMALLEST_BATCH_BYTES
                return None
            job.report.acknowledged += acknowledged
            self._unrecorded, job.progress_s = events[-1].sequence, time.monotonic()
            if not self.gap_cause and (held := result[0][-1].contiguous_through) > self._unrecorded:
                probe = self._load_sequence(held)
        if error := batcher.failure or next((pause.error for pause in batcher.paused.values()), None):
            raise error
        return None

    def _find_skipped(self, first: PendingEvent) -> PendingEvent | None:
        """Return the next unsent event, unless the batch begins with it."""
        numbers = self._outbox.pending_sizes(self.project, 1, self._unrecorded).keys() - {first.number}
        return next(iter(self._outbox.load([*numbers])), None)

    def _load_sequence(self, sequence: int) -> list[PendingEvent]:
        """Return a batch of the pending event with this sequence. It is empty if there is no such event."""
        found = self._outbox.load([*self._outbox.pending_sizes(self.project, 1, sequence - 1)])
        return [event for event in found if event.sequence == sequence]

    def _resend_skipped(self, job: Job) -> None:
        """Resend the events in the service's gaps one by one, with backoff. Their fault may have ended."""
        if not (self.gap_cause and self._unrecorded) or job.stop.is_set() or time.monotonic() < self._gap_retry_s:
            return
        self._gap_backoff.longest_s = MAX_EVENT_PAUSE_S
        self._gap_retry_s = time.monotonic() + self._gap_backoff.pause_s(None)
        with suppress(RequestLost):  # `gap_cause` already reports the gap.
            remote = fetch_stream(job.http, self._store, self.project)
            held = remote.contiguous_through if remote else 0
            while held < self._unrecorded:
                if job.stop.is_set() or not (events := self._load_sequence(held + 1)):
                    return
                [verdict], _ = self._post(job, events)
                if not verdict.outcome:
                    if _leaves_gap(verdict):
                        self.gap_cause = _describe_refusal(events[0], verdict)
                    return
                job.report.acknowledged += 1
                held = max(held + 1, verdict.contiguous_through)
            self.gap_cause = self._final_refusal

    def _check_refusals(self, events: Sequence[PendingEvent], verdicts: list[Verdict]) -> str | None:
        """Record the first refusal that leaves a gap. Return the reason if the service refuses the whole stream."""
        for event, verdict in zip(events, verdicts, strict=True):
            # A writable outbox would sign an event with an old key again, and renumber an overtaken one.
            has_old_key = verdict.reason in KEY_PROBLEMS and event.keyid != read_identity(self._store).keyid
            is_overtaken = verdict.reason == Reason.SEQUENCE_CONFLICT and self._outbox.is_overtaken(event)
            if verdict.reason in BLOCKED and not (has_old_key or is_overtaken):
                return verdict.reason
            if _leaves_gap(verdict):
                self.gap_cause = self.gap_cause or _describe_refusal(event, verdict)
                if verdict.reason != Reason.KIND_UNKNOWN:
                    self._final_refusal = self._final_refusal or _describe_refusal(event, verdict)
        return None

    def _reconcile(self, job: Job, stream: Stream) -> bool:
        """Compare the stream with the service's, unless that was done before. Return whether it may send."""
        project, report = self.project, job.report
        has_gap = stream.highest + stream.pending < stream.next - 1  # For example, after `Outbox.drop_project`.
        if stream.blocked is None and self.is_reconciled and not has_gap:
            return True
        self._reconciled_inode = None  # Events of a blocked stream may be dropped before an enrolment unblocks it.
        self._is_refused = False
        try:
            remote = fetch_stream(job.http, self._store, project)
        except RequestLost as error:
            if job.idle_s >= STALL_S:
                self._stalled_until_s = time.monotonic() + STALL_S
            problem = f"events wait until the stream check succeeds, because it detects restores: {error.problem}"
            path = f"/v1/projects/*/streams/{read_identity(self._store).device}"
            advice = advise_on_request(error, f"GET {path}", is_sync=True)
            raise RequestLost(problem, None, advice, code=error.code) from None
        self.batcher.size.latency_s = job.http.latency_s
        self.is_retired = bool(remote and remote.retired)
        if remote is None or remote.highest > max(stream.next - 1, remote.replay_floor):
            reason = Reason.SEQUENCE_CONFLICT if remote else Reason.ROUTE_MISMATCH
            self._outbox.block(project, reason, if_behind=remote.highest if remote else math.inf)
            self._is_refused, self.check_error = True, None
            return False
        if remote.highest >= stream.next:
            self._outbox.resume_at(project, remote.highest + 1)  # An operator has raised the replay floor.
        cursors = {remote.contiguous_through, remote.highest, stream.contiguous, stream.highest}
        if stream.blocked or remote.missing or cursors != {stream.next - 1}:
            missing = [(gap.first, gap.last) for gap in remote.missing] + [(remote.highest + 1, stream.next - 1)]
            is_restored = remote.is_behind(stream)
            try:
                self._outbox.requeue_repeats(project, remote.contiguous_through, remote.highest)
                if lost := self._outbox.requeue(project, missing):
                    report.lost += lost
                    condition_log.warning("%s: resending %d events that the service has lost", project, lost)
                    is_forced = remote.replay_floor == remote.highest  # Archiving keeps the floor below `highest`.
                    if is_forced and (closed := self._outbox.count_acknowledged(project, remote.replay_floor)):
                        log.warning("%s: %s", project, EVENTS_CLOSED % closed)
            except OutboxFull, HomeUnusable:
                self._note_loss(stream, remote)
                raise
            # Record a loss before fillers hide it. `outbox drop` leaves gaps on purpose, and a repair counts its own.
            # A gap that this home has never seen comes from an earlier home, or from the time after its backup.
            unseen = [(gap.first, gap.last) for gap in remote.missing if gap.first > stream.highest]
            if gaps := self._outbox.find_gaps(project, missing if is_restored or lost else unseen):
                own = read_identity(self._store)
                record_gaps(self._home.database, project, f"{own.tenant}/{own.device}", gaps)
            if filled := self._outbox.fill_gaps(project, missing):
                report.filled += filled
                log.warning("%s", EVENTS_LOST.format(project, filled))  # Commands hide `condition_log`.
            with suppress(OutboxFull):
                self._outbox.update_cursors(project, remote.contiguous_through, remote.highest, unblock=False)
        self._reconciled_inode = self._store.inode
        self._on_compared()
        return True

    def _send_batch(self, job: Job) -> _Step:
        project, batcher = self.project, self.batcher
        if not (events := batcher.next()):
            return _Step.DONE
        control = self._find_control(events[0]) if len(events) == 1 else []
        # With a random count, a fault unrelated to the content rarely passes all controls and then drops the event.
        if is_tested := self._send_controls(job, control, random.randint(1, MAX_CONTROLS)):  # noqa: S311 - not a secret
            batcher.on_delivered([], 0.0)
        if batcher.upload_s(events):  # The process may end first. The next one must not wait for this event again.
            batcher.mark_stuck([events[0].number])
        batcher.store_stuck()
        if not (result := self._deliver(job, events)):
            # An outage may have begun with this request, so a control must also arrive after it.
            loss = is_tested and self._send_controls(job, control, 1) and self._describe_loss(job, events[0])
            return self._on_stuck(events[0], job.report, loss) if loss else _Step.LOST
        verdicts, now_ms = result
        beyond = [e for e, v in zip(events, verdicts, strict=True) if v.reason == Reason.SEQUENCE_BEYOND_WINDOW]
        has_other_events = batcher.on_beyond_window(beyond)
        refusals = [verdict.refusal() for verdict in verdicts]
        reasons = [None if refused is None else refused.wire_reason for refused in refusals]
        contiguous, highest = max(each.contiguous_through for each in verdicts), max(each.highest for each in verdicts)
        if Reason.BELOW_REPLAY_FLOOR in reasons:
            self._outbox.resume_at(project, highest + 1)
        actions = self._outbox.settle(list(zip(events, refusals, strict=True)), now_ms)
        self._count(actions, job.report)
        if None in actions and self._outbox.requeue_repeats(project, contiguous, highest):
            self._reconciled_inode = None  # `_reconcile` finds the lost events. It needs the old cursors.
            batcher.store_stuck()
            problem = "the service has lost events in a restore or a failover, so the device will resend them"
            raise Unreachable(problem, advice=f"{RETRIES} ask the service's operator.")
        if None in actions:
            self._outbox.update_cursors(project, contiguous, highest, unblock=True)
        if RefusalAction.BLOCK in actions:
            reason = reasons[actions.index(RefusalAction.BLOCK)]
            if job.renewer.replace_refused_key(reason, job.stop):
                return _Step.RETRY
            self._outbox.block(project, reason)
            self._reconciled_inode = None
            return _Step.DONE
        has_settled = bool({None, RefusalAction.REJECT, RefusalAction.ARRIVED} & set(actions))
        if RefusalAction.WAIT in actions and (beyond or not has_settled):  # A partly settled batch is progress.
            self._reconciled_inode = None  # An earlier event may be missing.
            return _Step.LOST if has_other_events else _Step.DEFER
        return _Step.PROGRESS if has_settled else _Step.RETRY

    def _deliver(self, job: Job, events: Sequence[PendingEvent]) -> tuple[list[Verdict], int] | None:
        """Post a batch and tell the batcher the result. Return None if the batcher must choose again."""
        may_time_out = self.batcher.size.may_time_out(count_bytes(events)) or self.batcher.upload_s(events)
        with job.take_turn() if may_time_out else nullcontext():
            started_s = time.monotonic()
            try:
                result = self._post(job, events)
            except TooFewPermits:
                self.batcher.size.on_too_few_permits(events)
                if self._delivered_s or len(events) == 1:
                    raise
                return None  # Try the smaller batch now. The next process would start with a full batch again.
            except RequestLost as error:
                if job.stop.is_set():  # An abandoned request says nothing about the events.
                    raise
                elapsed_s = time.monotonic() - started_s
                # Log the loss now, because no condition records it if the next batch arrives.
                if elapsed_s >= RESPONSE_TIMEOUT_S and not self.error:
                    condition_log.warning("%s: a batch was lost after %.0f s: %s", self.project, elapsed_s, error)
                if len(events) == 1 and is_filtered(error):
                    self._add_control(events[0])
                self.batcher.on_lost(events, elapsed_s, error)
                return None
        self.batcher.on_delivered(events, time.monotonic() - started_s, job.http.connection.link_s)
        return result

    def _post(self, job: Job, events: Sequence[PendingEvent]) -> tuple[list[Verdict], int]:
        """Return the verdicts and the service's time. A batch that was damaged in transit counts as lost."""
        # A gateway may hold only the paused events, so quick responses to other events must not reset their timeout.
        job.http.flow = f"{self.project} paused" if events[0].number in self.batcher.paused else self.project
        result = post_batch(job.http, events, self.batcher.upload_s(events))
        for event, verdict in zip(events, result[0], strict=True):
            if verdict.reason in UNVERIFIED and not self._outbox.is_damaged(event.number):
                advice = f"{RETRIES} look for a proxy that changes or truncates request bodies."
                error = RequestLost(f"an event was damaged in transit ({verdict.reason})", advice=advice)
                job.http.leave_address(error)
                raise error
        if acknowledged := [verdict for verdict in result[0] if verdict.outcome]:
            self._on_cursors(acknowledged[-1])
        job.has_delivered, self._delivered_s = True, time.monotonic()
        return result

    def _add_control(self, event: PendingEvent) -> None:
        """Queue a heartbeat if `event` is a result and ends the stream. Dropping its value needs a later event."""
        with suppress(DeviceError, Refused):
            is_last = event.sequence == self.batcher.read_stream().next - 1
            if is_last and has_result_value(unwrap(event.envelope).payload):
                self._outbox.add([make_heartbeat(self.project)])

    def _find_control(self, event: PendingEvent) -> list[PendingEvent]:
        """Return a later event that tests the link, if a loss of `event` may count towards its rejection now."""
        pause = self.batcher.paused.get(event.number)
        beyond = self.batcher.beyond_window if pause else 0  # A control even if no acknowledged event is retained.
        if not (control := self._outbox.find_delayed(event, beyond)):
            return []
        # Only a 413 is definite. `TooLarge` also covers the service's 408, which a briefly slow link can cause.
        if beyond and pause and pause.error.code == "request_too_large":
            return control
        # Use the service's time, because a restart may reset the local clock.
        now_ms = time.time_ns() // 1_000_000 - (read_identity(self._store).skew_ms or 0)
        return control if self._outbox.start_link_test(event.number, now_ms, LOSS_INTERVAL_S * 1_000) else []

    def _send_controls(self, job: Job, control: list[PendingEvent], count: int) -> bool:
        """Send the control `count` times. Return whether there is a control, and all requests arrived."""
        if not control:
            return False
        try:
            for _ in range(count):
                self._post(job, control)
        except RequestLost:
            if job.stop.is_set():
                raise
            return False
        return True

    def _describe_loss(self, job: Job, event: PendingEvent) -> str | None:
        """Return the text for the rejection of an event, or None if only its response was lost."""
        if (remote := fetch_stream(job.http, self._store, self.project)) is None:
            return None
        if event.sequence <= remote.replay_floor:  # The floor hides gaps.
            return "it may have arrived, so resend it only with `outbox retry`. The last error"
        is_in_gap = any(gap.first <= event.sequence <= gap.last for gap in remote.missing)
        return "it never got through" if is_in_gap or event.sequence > remote.highest else None

    def _on_stuck(self, event: PendingEvent, report: SyncReport, loss: str) -> _Step:
        """Count the loss, and reject the event after MIN_LOSSES, because its gap stops all later events."""
        batcher = self.batcher
        if batcher.count_loss(event) >= MIN_LOSSES and batcher.failure:
            refused = Refused(Reason.BODY_TOO_LARGE, f"{loss}: {batcher.failure.problem}")
            self._count(self._outbox.settle([(event, refused)], 0), report)
            batcher.forget([event])
            batcher.beyond_window = 0  # The filler goes next, and moves the window.
        return _Step.STUCK

    def _count(self, actions: list[RefusalAction | None], report: SyncReport) -> None:
        """Count the verdicts. Rejections are logged at a limited rate, because a log line may become the next event."""
        rejected = actions.count(RefusalAction.REJECT)
        report.acknowledged += actions.count(None) + actions.count(RefusalAction.ARRIVED)
        report.rejected += rejected
        self._unlogged_rejections += rejected
        if rejected and time.monotonic() - self._rejections_logged_s >= REJECTED_LOG_INTERVAL_S:
            condition = rejected_condition(self._unlogged_rejections)
            self._unlogged_rejections, self._rejections_logged_s = 0, time.monotonic()
            condition_log.warning("%s", condition)


def settle_duplicates(http: HttpClient, store: Store, outbox: Outbox, project: str) -> None:
    """Resend the pending events whose sequences the service has, and record the acknowledgements. Raises Unreachable.

    A blocked stream stops at its first refused event, but the service may have stored later ones.
    """
    remote, after = fetch_stream(http, store, project), 0
    while remote and (events := outbox.load([*outbox.pending_sizes(project, 1, after)])):
        if (after := events[0].sequence) > remote.highest:
            return
        if not any(gap.first <= after <= gap.last for gap in remote.missing):
            [verdict], now_ms = post_batch(http, events, 0.0)
            if verdict.outcome:
                outbox.settle([(events[0], None)], now_ms)
            elif verdict.reason == Reason.UNAVAILABLE:
                raise _deferred()


def fetch_stream(http: HttpClient, store: Store, project: str) -> RemoteStream | None:
    """Return the service's stream, or None if the device has no access to the project."""
    device = read_identity(store).device
    try:
        with naming_request(f"GET /v1/projects/*/streams/{device}"):
            response = http.get(f"/v1/projects/{project}/streams/{device}")
    except HiddenRefusal as error:
        # The enrolment has already shown that the device left this project, so a gateway's 404 is proof enough.
        select = "SELECT 1 FROM streams WHERE project = ? AND NOT open"
        if error.status == HTTPStatus.NOT_FOUND and store.query(select, project):
            return None
        raise
    return None if response.reason == Reason.NOT_FOUND else read_stream(response, project, device)


def read_stream(response: Response, project: str, device: str) -> RemoteStream:
    """Decode the response to a request for this stream. Raises Unreachable."""
    return response.read(RemoteStream, lambda stream: (stream.project, stream.producer) == (project, device))


def _leaves_gap(verdict: Verdict) -> bool:
    """Whether a writable outbox would replace the event with a filler."""
    return not verdict.outcome and (verdict.reason == Reason.KIND_UNKNOWN or not verdict.retryable)


def _describe_refusal(event: PendingEvent, verdict: Verdict) -> DeviceError:
    advice = "Only a writable outbox can reject this event and close its gap."
    if verdict.reason == Reason.KIND_UNKNOWN:
        advice = "Ask an operator to add the event's kind, which closes the gap. A writable outbox also closes it."
    return DeviceError(f"the service refused sequence {event.sequence} ({verdict.reason})", advice)


def _deferred() -> Unreachable:
    return Unreachable("the service deferred some events", advice=f"{RETRIES} ask its operator to check its log.")
