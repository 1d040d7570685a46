"""`Device`, the API for applications, with its status."""

import codecs
import math
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from numbers import Real
from pathlib import Path
from typing import Any, Final, Self, TypeVar, cast
from weakref import finalize

import msgspec

from postseal.device import background, system
from postseal.device.claims import MAX_WAIT_S
from postseal.device.commands import Handlers
from postseal.device.database import disk_full
from postseal.device.events import Event, Sent
from postseal.device.handling import check_handlers
from postseal.device.home import (
    INODE_ADVICE,
    SPACE_ADVICE,
    UPKEEP_SUBJECTS,
    Condition,
    FileLock,
    Home,
    IdentityChanged,
    file_error,
)
from postseal.device.http import NEW_CODE, Backoff
from postseal.device.identity import KEY_PROBLEMS, NO_DEVICE, Identity, KeyStore, read_identity
from postseal.device.logs import log
from postseal.device.outbox import MAX_PENDING, Outbox, Stream
from postseal.device.receive import ReceiveReport, full_of_results_condition
from postseal.device.repair import past_repairs
from postseal.device.report import read_saved_state, read_version
from postseal.device.responses import LONGEST_PAUSE_S
from postseal.device.results import WAITING, Results
from postseal.device.sender import BLOCKED, SyncReport, rejected_condition
from postseal.device.store import RESERVE_BYTES, Store
from postseal.device.sync import name_projects
from postseal.device.system import start_timer
from postseal.device.workers import Workers
from postseal.errors import (
    NEXT_RUN_RETRIES,
    RETRIES,
    DeviceError,
    EventInvalid,
    HomeUnusable,
    NotEnrolled,
    OutboxFull,
    Reason,
    Repaired,
    Unreachable,
    require_seconds,
    require_type,
)
from postseal.sensitive import hides_locals

UPLOAD_WAIT_S: Final = 10.0  # How long pending events may delay a command that has crashed before.
UPLOAD_POLL_S: Final = 1.0  # The shortest time between two empty claims while `receive` uploads.
MAX_CLAIM_SHARE: Final = 0.25  # On a slow link, these empty claims may take only this share of the time.
MAX_UPLOADS: Final = 3  # Per `receive`. Commands can arrive during each upload, and the call must end.
UNATTENDED_S: Final = 3_600.0
BACKLOG_S: Final = 900.0  # The status shows a backlog whose first event is older than this.
INTERRUPTED_ADVICE: Final = (
    "The next sync sends them. If this persists, call `sync()` or run `postseal device sync`, and allow it two minutes."
)
ROOM_ADVICE: Final = "The disk has room again. Check the status after the next `sync` or `receive`."
RECENT_S: Final = 120  # If an exited process reported a failure longer ago than this, the status shows its age.
MAX_SKEW_S: Final = 10
REFUSALS: Final = {*KEY_PROBLEMS, "credential_refused"}

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Status:
    """The locally known state of a device. `identity` has an empty `credential`, and is None if it is unreadable."""

    identity: Identity | None
    streams: Sequence[Stream]
    rejected: int
    conditions: Sequence[Condition]


class Device:
    """A device that was enrolled with `postseal device init`. Threads and forked children may share it.

    Example:
        with Device() as device, device.connected():
            device.send("acknowledgement", {"ackEventId": event_id, "verdict": "applied"})

    """

    @hides_locals
    def __init__(
        self, home: Path | str | None = None, *, max_pending: int = MAX_PENDING, nats: str | None = None
    ) -> None:
        """Open `home`, POSTSEAL_DEVICE_HOME or the user's default home. Raises NotEnrolled and HomeUnusable.

        With a URL in `nats` or POSTSEAL_DEVICE_NATS, events go through that broker. An unusable URL raises DeviceError.
        """
        require_type(Real, "a number", max_pending=max_pending)
        require_type(str | None, "a URL", nats=nats)
        self._home = Home(home)
        if self._home.is_new():
            raise NotEnrolled(f"{self._home.root}: {NO_DEVICE}")
        self._home.make_private()
        self._keys = keys = KeyStore(self._home)
        self._store = store = Store(self._home.database)
        self._wakeup = threading.Lock()  # Released to wake the sender. An Event could deadlock in a signal handler.
        self._local_class = threading.local  # Gevent and eventlet replace it. Profilers also replace `threading.Lock`.
        self.outbox = Outbox(store, keys, max_pending=max_pending)
        finalize(self.outbox, store.disconnect_if_idle)  # The application may drop the device without closing it.
        self._results = Results(self._home, self.outbox, partial(background.wake, self._wakeup))
        self._background: background.Background | None = None  # Of the latest `connected()` block.
        self._nats = nats or os.environ.get("POSTSEAL_DEVICE_NATS")
        try:
            self._workers = self._create_workers()
        except DeviceError:
            store.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close files and connections. Pending events stay in the outbox."""
        self._home.conditions.is_closed = True
        self._workers.close()
        self._store.close()

    def _create_workers(self) -> Workers:
        return Workers(self._home, self._store, self._keys, self.outbox, self._results, self._nats)

    def _with_workers(self, action: Callable[[Workers], T]) -> T:
        """Run `action` as the device that the home holds now. It starts again if the identity changes meanwhile."""
        while True:
            with suppress(DeviceError):  # The action reports it.
                if not (old := self._workers).session.is_for(read_identity(self._store)):
                    new = self._create_workers()
                    if self._workers is old:  # Another thread may have been faster.
                        self._workers = new
                    old.close()
            with suppress(IdentityChanged):
                return action(self._workers)

    def send(
        self, kind: str, data: Mapping[str, Any], *, idempotency_key: str | None = None, project: str | None = None
    ) -> Sent:
        """Sign an event and store it durably, without using the network. `project` is optional if there is only one.

        Repeating an `idempotency_key` returns the earlier event, or raises EventConflict if the data differs. The
        device keeps a key for a week. After that, the service detects the repeat or the conflict.
        Also raises EventInvalid, OutboxFull, NotEnrolled and HomeUnusable. Nothing is stored after an error, except
        perhaps if its code is `outcome_unknown`. An `idempotency_key` makes the retry safe in that case too.
        """
        return self.send_all([Event(kind, data, idempotency_key, project)])[0]

    @hides_locals
    def send_all(self, events: Iterable[Event]) -> list[Sent]:
        """Store several events atomically. This is much faster than calling `send` for each, and has its errors."""
        conditions, events = self._home.conditions, list(events)
        if not all(isinstance(cast("object", event), Event) for event in events):
            raise EventInvalid("send_all takes Event objects, such as Event(kind, data)")
        try:
            sent = self.outbox.add(events)
        except (HomeUnusable, OutboxFull) as error:
            conditions.report_error("outbox", error, "events cannot be stored")
            if error.code == "outcome_unknown":
                advice = f"{error.advice} A retry is safe only if both sends have the same idempotency key."
                raise HomeUnusable(error.problem, advice, code=error.code) from None
            raise
        with suppress(DeviceError):  # The events are stored.
            if conditions.get("outbox") and not self.outbox.is_full():
                conditions.clear("outbox")
        background.wake(self._wakeup)
        if (threads := self._background) and not (threads.draining.is_set() or system.is_running(threads.pid)):
            self._background = None
            log.warning("this forked process has no background upload. Call `connected()` after the fork.")
        return sent

    @hides_locals
    def sync(self, *, retry_for_s: float = 30.0) -> SyncReport:
        """Send the pending events. Raises Unreachable after `retry_for_s` seconds without progress, and NotEnrolled.

        If batches time out, attempts continue for `retry_for_s` after the last progress, and for at least 65 s.
        A request times out within 40 s, or 70 s after a timeout in an earlier run.
        Repeated timeouts extend that to 4 minutes.
        At its end, the call waits up to 50 s for a renewal or report.
        A large event that timed out gets another attempt of up to 10 minutes.
        If another sync is running, the call succeeds once these events are sent. It raises Busy if the other sync
        sends none of them for `retry_for_s`, or for 30 s if that is longer.
        The report counts only the events that this call has sent.
        If the device is known to be retired or its key is refused, `blocked` also has the projects without events.
        """
        require_seconds(retry_for_s=retry_for_s)
        with suppress(HomeUnusable, OutboxFull):  # The sync reports these.
            read_identity(self._store)  # Raises NotEnrolled. A sync would not, if the home has no projects.
        try:
            report = self._sync_now(retry_for_s, threading.Event())
        except BaseException as error:
            if isinstance(error, SystemExit) or system.is_interruption(error):
                self._report_interruption()
            raise
        for condition in map(self._home.conditions.get, ("device", "reporting")):  # Idle streams get no verdicts.
            if condition and condition.code in BLOCKED:
                report.blocked = {stream.project: condition.code for stream in self.outbox.streams()} | report.blocked
        return report

    def _sync_now(self, retry_for_s: float, stop: threading.Event, needed: set[str] | None = None) -> SyncReport:
        self._workers.syncer.end_pauses()
        result = self._sync(retry_for_s, stop, needed, waits=True)
        if self._workers.upkeep.has_found_work and not stop.is_set():
            result.add(retried := self._sync(retry_for_s, stop, needed, waits=True))
            result.pending, result.blocked = retried.pending, retried.blocked
        return result

    def _sync(
        self, retry_for_s: float, stop: threading.Event, needed: set[str] | None = None, *, waits: bool = False
    ) -> SyncReport:
        if self._results.may_have_waiting():
            with suppress(DeviceError), self._home.lock("receiving", waits=False):  # If locked, the receiver does this.
                self._results.resume(read_identity(self._store))
        return self._with_workers(lambda workers: workers.sync(retry_for_s, stop, needed, waits=waits))

    def _receive(self, handler: Handlers, **options: Any) -> ReceiveReport:
        return self._with_workers(lambda workers: workers.receiver.receive(handler, **options))

    @hides_locals
    def receive(self, handler: Handlers, *, wait_s: float = 0) -> ReceiveReport:
        """Handle due commands, then try to sync their results. Wait up to `wait_s` (at most 30) for the first.

        A call can end while commands wait, for example after 100 claims. To drain them, repeat it until `claimed` is 0.
        `handler` is a function, or a mapping from kinds to functions. Its return value, None or a dict of up to 16 KiB
        as JSON, goes to the sender. Reject refuses a command permanently, and any other exception causes a later retry.
        To end the call from a signal handler, call `sys.exit` or raise another BaseException that is not an Exception.
        Handlers run in the calling thread, so a slow one delays all projects. `connected()` keeps projects independent.
        A result leaves after its project's earlier events, so a backlog delays the return. Commands that arrive during
        the upload are handled meanwhile. A result that cannot be sent stays in the outbox, and `status` shows why.
        About once a minute, the call also sends a status report. The first slow report can delay the return by 45 s.
        Raises NotEnrolled, HomeUnusable and Unreachable (also while another process keeps receiving).
        """
        _require_handlers(handler)
        require_seconds(wait_s=wait_s)
        report, stop, upload = ReceiveReport(), threading.Event(), partial(self._upload_briefly, threading.Event())
        # The results of earlier calls are uploaded during the claim, because a time limit may end every call there.
        earlier, wait_s = self._find_unsent(), math.ceil(min(max(wait_s, 0), MAX_WAIT_S))
        claim = partial(self._receive, handler, wait_s=wait_s, stop=stop, upload=upload, report=report)
        failure = self._upload_while_receiving(earlier, handler, report, claim)
        if failure and report.claimed:  # The results of the handled commands must not wait for a later call.
            upload()
        self._workers.upkeep.start([partial(self._workers.renewer.renew_if_due, stop)], stop, waits=True)
        if failure:
            if not isinstance(failure, Unreachable):  # Under a rate limit, a report would delay the next claim.
                self._workers.report_after_receive()
            raise failure
        projects = (self._find_unsent() - earlier).union(report.projects if report.claimed > report.deferred else ())
        with suppress(DeviceError):  # The results stay in the outbox, and the next call tries again.
            for _ in range(MAX_UPLOADS):
                report.projects.clear()
                self._upload_while_receiving(projects, handler, report)
                if not report.projects:  # No command has arrived during the upload.
                    break
                projects = report.projects & self.outbox.projects_with_results()
        self._workers.report_after_receive()
        return report

    def _find_unsent(self) -> set[str]:
        """Return the projects with pending results, unless a running sync sends them."""
        with suppress(DeviceError):
            return set() if self._home.is_locked("syncing") else self.outbox.projects_with_results()
        return set()

    def _upload_briefly(self, is_late: threading.Event) -> None:
        """Sync without the upkeep, which may need the `receiving` lock. After one timeout, `is_late` stays set."""
        with suppress(DeviceError):  # The results stay in the outbox.
            if (pending := {each.project for each in self.outbox.streams() if each.pending}) and not is_late.is_set():
                timer = start_timer(UPLOAD_WAIT_S, is_late.set)
                try:
                    self._with_workers(
                        lambda workers: workers.syncer.sync(
                            retry_for_s=0.0, stop=is_late, upkeep=lambda: None, needed=pending
                        )
                    )
                finally:
                    timer.cancel()

    def _upload_while_receiving(
        self,
        projects: set[str],
        handler: Handlers,
        report: ReceiveReport,
        first_claim: Callable[[], Any] = lambda: None,
    ) -> DeviceError | None:
        """Sync the projects' results in another thread. Handle commands until it ends, because an upload may hang.

        Failures become conditions. Returns the error of `first_claim`, unless a later claim has worked.
        """
        stop, has_ended, errors = threading.Event(), threading.Event(), list[BaseException]()

        def upload() -> None:
            try:
                with suppress(DeviceError):
                    self._sync_now(0.0, stop, projects)
            except BaseException as error:  # noqa: BLE001 - the calling thread raises it
                errors.append(error)
            has_ended.set()

        thread, failure, pause_s, backoff = None, None, UPLOAD_POLL_S, Backoff()
        if projects:
            with suppress(OSError):  # The sync reports it.
                load_lazy_modules()  # A child that a handler forks during a thread's import deadlocks on it.
            with suppress(Unreachable):  # No thread can start. The claim needs one too, and reports the error.
                thread = start_timer(0, copy_context().run, upload)  # The context holds the current span.
        try:
            try:
                first_claim()
            except (Unreachable, OutboxFull, HomeUnusable) as error:
                failure = error
            while thread and not has_ended.wait(pause_s):
                started_s, pause_s, claimed = time.monotonic(), UPLOAD_POLL_S, report.claimed
                is_throttled = system.uptime_s() - self._workers.session.throttled_s < LONGEST_PAUSE_S
                if self._home.is_locked("receiving") or is_throttled:
                    continue  # Another receiver serves the commands, or the upload needs all that a rate limit allows.
                try:
                    self._receive(handler, wait_s=0, stop=has_ended, report=report)
                except DeviceError as error:
                    pause_s += background.pause_after(error, backoff, 1)
                else:
                    claim_s, backoff = time.monotonic() - started_s, Backoff()
                    may_be_aborted = has_ended.is_set() and report.claimed == claimed
                    failure = failure if may_be_aborted else None
                    pause_s = 0 if report.claimed > claimed else max(pause_s, claim_s / MAX_CLAIM_SHARE - claim_s)
        except BaseException:
            stop.set()
            if thread:  # The sync ends at once, but its thread may still wait for the upkeep.
                thread.join(background.SHUTDOWN_GRACE_S)
            raise
        if errors:
            raise errors[0]
        return failure

    def connected(self, handler: Handlers | None = None) -> AbstractContextManager[object]:
        """Send in the background during the block. With `handler`, also handle commands, one per project at a time.

        Leaving the block waits for the handlers, and a few seconds for pending events. A short block also waits for
        its first claim, so that a waiting command runs. After an exception, no further command starts.
        Forked children get no threads. A thread that a handler starts needs `daemon=False` to finish before the exit.
        Raises DeviceError if the process cannot start a thread or open a file.
        """
        if handler is not None:
            _require_handlers(handler)
        if self._local_class is not threading.local:  # A wait for an earlier lock would stop all greenlets.
            raise DeviceError("this Device was opened before gevent or eventlet patched Python", "Open it afterwards.")
        try:
            load_lazy_modules()  # A child that is forked during a thread's import deadlocks on it.
        except OSError as error:
            raise file_error(self._home.root, "read", error) from None
        return background.ConnectedBlock(partial(self._connect, handler))

    def _connect(self, handler: Handlers | None) -> Callable[[bool], None]:
        """Start the threads, and return the function that ends them."""
        threads = background.Background(self._wakeup, self._store, lambda: self._workers, self._report_interruption)
        if handler is None or self._home.is_locked("receiving"):
            threads.served.set()
        threads.sender = threads.start(partial(threads.send, self._sync, self.outbox))
        if handler is not None:
            try:
                threads.receiver = threads.start(partial(threads.receive, self._receive, handler))
            except Unreachable:
                threads.stop(has_raised=True)
                raise
        self._background = threads
        return threads.stop

    def _report_interruption(self) -> None:
        """Report an aborted sync. A short job may end before any request times out, and would leave no condition."""
        with suppress(DeviceError):
            pending = sum(stream.pending for stream in self.outbox.streams())
            if pending and not self._home.conditions.get("sending"):
                text = f"sending: a sync was stopped before it had a result (pending events: {pending})"
                self._home.conditions.report("sending", "interrupted", text, INTERRUPTED_ADVICE)

    @hides_locals
    def status(self) -> Status:
        """Return the state and all current problems, without using the network. Raises NotEnrolled."""
        try:
            # On a read-only or full disk, the stored conditions may not show that damage stops a sync.
            if self._home.is_read_only() or any(each.code == "disk_full" for each in self._home.conditions.current()):
                with suppress(Repaired):
                    self._store.require_intact()
            identity, streams = read_identity(self._store), self.outbox.streams()
            ages_s = {stream.project: self.outbox.pending_age_s(stream.project) for stream in streams}
            full = self.outbox.projects_full_of_results()
        except (HomeUnusable, OutboxFull) as error:
            return _status(self._home, *read_saved_state(self._home), error)
        try:
            if all(condition.subject != "database" for condition in self._home.find_stuck()):
                self._store.require_writable()
        except (HomeUnusable, OutboxFull) as error:
            return _status(self._home, identity, streams, error)
        has_room = self._store.spare_bytes() > RESERVE_BYTES and self._home.can_store_file()
        status = _status(self._home, identity, streams, None, max(ages_s.values(), default=0), has_room=has_room)
        conditions = [*status.conditions, *_find_backlog(self._home, status, ages_s)]
        if full:
            conditions.append(full_of_results_condition(full))
        if self._store.is_using_reserve() and not any(each.code == "disk_full" for each in conditions):
            text = f"the disk under {self._home.root} is nearly full, so the device uses its reserve"
            conditions.append(Condition("disk", "disk_low", text, SPACE_ADVICE))
        return replace(status, conditions=conditions)

    @classmethod
    @hides_locals
    def inspect(cls, home: Path | str | None = None) -> Status:
        """Return the status of the device in `home`, even if it cannot be opened. Raises NotEnrolled."""
        try:
            with cls(home) as device:
                return device.status()
        except (HomeUnusable, OutboxFull) as error:
            return _status(Home(home), *read_saved_state(Home(home)), error)

    @hides_locals
    def rotate_key(self) -> str:
        """Switch to a new signing key and return its id. Raises Unreachable and NotEnrolled."""
        return self._with_workers(lambda workers: workers.renewer.rotate_key())

    @hides_locals
    def recover(self) -> None:
        """After a restore or a clone, rotate the key and resume the streams. Raises Unreachable and NotEnrolled."""
        with self._home.pause_syncing():  # A device has a limited number of keys, so the lock comes first.
            try:
                self.rotate_key()
            except NotEnrolled as error:
                if error.code in {*REFUSALS, "key_refused"}:  # Another attempt cannot help.
                    self._home.conditions.report_error("recovery", error)
                raise
            self._home.conditions.clear("recovery")
            self._with_workers(lambda workers: workers.syncer.resume_streams(workers.upkeep.http))


def _require_handlers(handler: Handlers) -> None:
    """Fail before a claim, which would cost each command an attempt."""
    is_mapping = isinstance(cast("object", handler), Mapping)
    if not (callable(handler) or (is_mapping and all(map(callable, handler.values())))):
        raise ValueError("handler must be a function, or a dict from kinds to functions.")


def load_lazy_modules() -> None:
    """Import the modules that a device would otherwise import on first use. Raises OSError."""
    read_version()
    for encoding in ("ascii", "idna", "utf-8-sig"):
        codecs.lookup(encoding)


def _is_current(condition: Condition, home: Home, streams: list[Stream], *, has_room: bool) -> bool:
    """Check a stored condition where that is possible offline. Its cause may have ended since the last attempt."""
    prefix, _, project = condition.subject.rpartition(" ")
    if prefix == "project":  # Dropping events can end a block.
        return any(stream.blocked for stream in streams if stream.project == project)
    if condition.subject == "recovery":
        return any(stream.blocked == Reason.SEQUENCE_CONFLICT for stream in streams)
    if condition.subject == "renaming":
        return os.path.exists(home.enrolling)  # noqa: PTH110 - an I/O error must not end the status
    if prefix == "program in":
        return FileLock(home.program_lock(project)).is_held()
    if (condition.subject, condition.code) == ("outbox", "outbox_full"):  # Only the application knows its limit.
        return any(stream.pending or stream.rejected for stream in streams)
    if condition.code == "disk_full" and condition.subject != "results":  # Results wait until the next sync.
        return not has_room
    return condition.code not in {"stuck", "handler_hangs"}  # `Home.find_stuck` and `check_handlers` check the locks.


def _correct_advice(condition: Condition, home: Home, *, has_room: bool) -> Condition:
    """Replace outdated advice. The disk may have room again, and a process that has exited does not retry."""
    if has_room and condition.advice in (SPACE_ADVICE, INODE_ADVICE):
        text = WAITING if condition.subject == "results" else condition.text
        return msgspec.structs.replace(condition, text=text, advice=ROOM_ADVICE)
    if condition.pid and not system.is_running(condition.pid):
        retries = NEXT_RUN_RETRIES
        if (age_s := int(home.conditions.read_age_s(condition.subject))) > RECENT_S:
            retries = f"A run last reported this {_format_duration(age_s)} ago. {retries}"
        return msgspec.structs.replace(condition, advice=condition.advice.replace(RETRIES, retries))
    return condition


def _is_shown_by(condition: Condition, failure: DeviceError, home: Home) -> bool:
    """Whether a condition already states a failure. The code is not enough: `disk_full` can also mean damage."""
    is_only_full = failure.problem == disk_full(home.database).problem
    return condition.code == failure.code and (is_only_full or failure.problem in condition.text)


def _status(
    home: Home,
    identity: Identity | None,
    streams: list[Stream],
    failure: DeviceError | None,
    pending_age_s: float = 0,
    *,
    has_room: bool = False,
) -> Status:
    hangs, rejected = check_handlers(home), sum(stream.rejected for stream in streams)
    stored = [_correct_advice(each, home, has_room=has_room) for each in home.conditions.current()]
    conditions = [each for each in stored if _is_current(each, home, streams, has_room=has_room)]
    sending = next((each for each in conditions if each.subject == "sending"), None)
    conditions += [*hangs, *home.find_stuck(pending_age_s)]
    refused = {each.subject for each in conditions if each.code in REFUSALS}
    if refused - {"reporting"} or (sending and not refused):  # An outage or a refusal needs only one line.
        conditions = [condition for condition in conditions if condition.subject != "reporting"]
    stopped = UPKEEP_SUBJECTS if refused else ()  # A refusal stops the upkeep, which then cannot clear an outage.
    conditions = [each for each in conditions if each.subject not in stopped or each.code in REFUSALS]
    if refusal := next((each for each in conditions if each.subject == "recovery" or each.code in REFUSALS), None):
        advise = partial(msgspec.structs.replace, advice=refusal.advice)  # The service would refuse `init --recover`.
        conditions = [advise(each) if each.code == Reason.SEQUENCE_CONFLICT else each for each in conditions]
    if sending:
        conditions = [each for each in conditions if each.subject not in UPKEEP_SUBJECTS or each.code != sending.code]
    if receiving := next((each for each in conditions if each.subject == "receiving"), None):
        # A failed settlement also fails the `receive` call. Show that error only once.
        conditions = [c for c in conditions if not c.subject.startswith("settling") or c.code != receiving.code]
    if failure and home.is_read_only():
        text = (
            f"{failure.problem}. If the device runs on another, writable mount of its home, check the status there."
            " Otherwise it stores no new events and runs no commands, but still tries to upload."
            " This status may be outdated, and further problems appear only in the log"
        )
        conditions.append(Condition("database", failure.code, text, failure.advice))
    elif failure and not any(_is_shown_by(each, failure, home) for each in conditions):
        conditions.append(Condition("database", failure.code, failure.problem, failure.advice))
    if identity:
        conditions += _derived_conditions(identity, rejected)
        if os.path.exists(home.enrolling):  # noqa: PTH110 - an I/O error must not end the status
            text = "an enrolment did not finish, so the device may lose its access within a week"
            advice = (
                "Run `postseal device init` again, with the same code or one from `postseal device invite --add-key`."
                " Add --restored if the tenant was created again after a restore."
                f" If the service refused every attempt, you can delete {home.enrolling} instead."
            )
            conditions.append(Condition("enrolment", "enrolment_unfinished", text, advice))
        try:
            KeyStore(home).find(identity.keyid)  # Bypass the cache: the next process must be able to load the key.
        except HomeUnusable as error:
            conditions = [each for each in conditions if (each.subject, each.code) != ("outbox", error.code)]
            conditions.append(Condition("key", error.code, error.problem, error.advice))
    silence_s = ((identity and identity.since_contact_ms()) or 0) / 1_000
    if (idle_s := min(pending_age_s, home.idle_s("syncing"))) > UNATTENDED_S:
        text = (
            f"by this machine's clock, no process has tried to send the pending events for {idle_s // 3_600:.0f} hours"
        )
        advice = "Start the application that stays connected, or run `postseal device sync`."
        conditions.append(Condition("sending", "unattended", text, advice))
    elif min(pending_age_s, silence_s) > UNATTENDED_S and not (sending or home.is_locked("syncing")):
        # A sync that is killed leaves no condition.
        text = "by this machine's clock, no sync has had a response for over an hour, although events are pending"
        conditions.append(Condition("sending", "interrupted", text, INTERRUPTED_ADVICE))
    identity = identity and replace(identity, credential="")  # Applications log the status, or send it elsewhere.
    return Status(identity, streams, rejected, [*conditions, *past_repairs(home.database)])


def _find_backlog(home: Home, status: Status, ages_s: Mapping[str, float]) -> Iterator[Condition]:
    """Describe the projects whose events are old, although a sync runs without a fault and the service responds."""
    late = [each.project for each in status.streams if ages_s[each.project] > BACKLOG_S and not each.blocked]
    is_silent = ((status.identity and status.identity.since_contact_ms()) or 0) > RECENT_S * 1_000
    has_fault = any(each.subject == "sending" for each in status.conditions)
    if late and not (is_silent or has_fault) and home.is_locked("syncing"):
        age = _format_duration(int(max(ages_s[project] for project in late)))
        text = f"by this machine's clock, the upload of {name_projects(late)} is {age} behind"
        advice = (
            "If the number of pending events does not fall, the application stores events faster than the link carries"
            " them. Send fewer events, combine small events, or use a faster link."
        )
        yield Condition("backlog", "backlog", text, advice)


def _derived_conditions(identity: Identity, rejected: int) -> Iterator[Condition]:
    service_now_ms = (identity.contact_ms or 0) + (identity.since_contact_ms() or 0)
    remaining_s = (identity.credential_expires_ms - service_now_ms) // 1_000
    if remaining_s <= 0:
        text = "by this machine's clock, the credential has expired"
        yield Condition("credential", "credential_may_have_ended", text, f"Sync. If the service refuses it: {NEW_CODE}")
    elif 0 < identity.credential_renews_ms < service_now_ms:  # A value <= 0 only asks for an early renewal.
        text = f"by this machine's clock, the credential expires in {_format_duration(remaining_s)}"
        yield Condition("credential", "credential_ends", text, "Sync before that, or the device may need a new code.")
    if rejected:
        yield rejected_condition(rejected)
    if abs(skew_s := round((identity.skew_ms or 0) / 1_000)) >= MAX_SKEW_S:
        offset = f"{_format_duration(abs(skew_s))} {'ahead of' if skew_s > 0 else 'behind'}"
        text = f"at the last contact, this machine's clock was {offset} the service's"
        advice = "Check this clock, and that of any proxy. A wrong clock misdates events and can stop HTTPS uploads."
        yield Condition("clock", "clock_off", text, advice)


def _format_duration(seconds: int) -> str:
    for unit, length in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"
