"""`Device`, the API for applications."""

import codecs
import inspect
import math
import os
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from importlib import import_module
from numbers import Real
from pathlib import Path
from typing import Any, Final, NoReturn, Self, cast
from weakref import finalize

from postseal.device import background, system
from postseal.device.identity import NO_DEVICE, REFUSALS, read_identity
from postseal.device.interrupts import Latch
from postseal.device.keys import KEY_FAULTS, KEYRING_ADVICE, KeyStore, is_waiting_for_keyring
from postseal.device.logs import log
from postseal.device.network.http import Backoff
from postseal.device.network.responses import LONGEST_PAUSE_S
from postseal.device.receiving.claims import MAX_WAIT_S
from postseal.device.receiving.commands import NOT_PLAIN, Handlers
from postseal.device.receiving.dispatch import ReceiveReport
from postseal.device.receiving.results import Results
from postseal.device.report import read_version
from postseal.device.sending.events import Event, Sent
from postseal.device.sending.outbox import MAX_PENDING, Outbox
from postseal.device.sending.sender import BLOCKED, SyncReport
from postseal.device.status import INTERRUPTED_ADVICE, Status, read_saved_status, read_status
from postseal.device.storage.home import TENANT_VARIABLE, Home
from postseal.device.storage.locks import HomeReplaced, IdentityChanged
from postseal.device.storage.store import Store
from postseal.device.system import start_timer
from postseal.device.workers import Workers
from postseal.errors import (
    RETRIES,
    DeviceError,
    EventInvalid,
    HomeUnusable,
    NotEnrolled,
    OutboxFull,
    Unreachable,
    require_seconds,
    require_type,
)
from postseal.sensitive import hides_locals

UPLOAD_WAIT_S: Final = 10.0  # How long pending events may delay a command that has crashed before.
UPLOAD_POLL_S: Final = 1.0  # The shortest time between two empty claims while `receive` uploads.
MAX_CLAIM_SHARE: Final = 0.25  # On a slow link, these empty claims may take only this share of the time.
MAX_FURTHER_SYNCS: Final = 2  # After an upkeep has queued events. More could exceed the rate limit for reports.
MAX_UPLOADS: Final = 3  # Per `receive`. Commands can arrive during each upload, and the call must end.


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

        With a URL in `nats` or POSTSEAL_DEVICE_NATS, events go through that broker. If that fails, they use HTTP.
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
        self._handled_kinds = dict[background.Background, set[str] | None]()  # None means all kinds.
        self._nats = nats or os.environ.get("POSTSEAL_DEVICE_NATS")
        self._workers = self._create_workers()
        self._owner = self._home.find_exported_owner() or store.owner

    def __reduce__(self) -> NoReturn:
        raise TypeError("A Device cannot be copied or passed to another process. Open a Device in that process.")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close files and connections. Pending events stay in the outbox."""
        if self._background and self._background.is_active and not self._home.conditions.is_closed:
            log.warning("the Device was closed, so its `connected()` block does nothing more. End that block first.")
        if self._results.is_any_in_memory:  # The disk may have recovered since the last try.
            self._store.is_stopping = True  # This shortens the wait for another process.
            self._store_waiting_results()
            self._store.is_stopping = False
            if self._results.is_any_in_memory:
                log.error("results of commands could not be stored, so these commands may run again")
        self._home.conditions.is_closed = True
        self._workers.close()
        self._store.close()

    def _create_workers(self) -> Workers:
        return Workers(self._home, self._store, self._keys, self.outbox, self._results, self._nats)

    def _with_workers[T](self, action: Callable[[Workers], T]) -> T:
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

    def _require_same_tenant(self) -> None:
        """Keep the application's data from following the home to another tenant."""
        owner = self._store.owner
        if owner and self._owner and not owner.is_same_tenant(self._owner):
            problem = "the home now belongs to another tenant or service"
            restart = f"Restart it without {TENANT_VARIABLE}" if TENANT_VARIABLE in os.environ else "Restart it"
            raise HomeReplaced(problem, f"Process {os.getpid()} may have the previous tenant's data. {restart}.")
        self._owner = owner or self._owner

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
        """Store several events atomically. This is much faster than calling `send` for each, and has its errors.

        Other writers wait meanwhile, and fail after 30 s. Keep a batch below about 10,000 events.
        """
        conditions, events = self._home.conditions, list(events)
        if not all(isinstance(cast("object", event), Event) for event in events):
            raise EventInvalid("send_all takes Event objects, such as Event(kind, data)")
        try:
            sent = self.outbox.add(events, self._require_same_tenant)
        except (HomeUnusable, OutboxFull) as error:
            conditions.report_error("outbox", error, "events cannot be stored")
            if error.code == "outcome_unknown":
                advice = f"{error.advice} A retry is safe only if both sends have the same idempotency key."
                raise HomeUnusable(error.problem, advice, code=error.code) from None
            raise
        with suppress(DeviceError):  # The events are stored.
            self._clear_ended_faults(has_signed=not all(each.again for each in sent))
        background.wake(self._wakeup)
        if (threads := self._background) and not (threads.draining.is_set() or system.is_running(threads.pid)):
            self._background = None
            log.warning("this forked process has no background upload. Call `connected()` after the fork.")
        return sent

    def _clear_ended_faults(self, *, has_signed: bool) -> None:
        """Clear the conditions that a successful send disproves. A repeated event needs no key."""
        conditions = self._home.conditions
        failure = conditions.get("outbox")
        if failure and (has_signed or failure.code not in KEY_FAULTS) and not self.outbox.is_full():
            if failure.code in KEY_FAULTS:  # This process may have signed with a key in its memory.
                self._keys.require_file(read_identity(self._store).keyid)
            conditions.clear("outbox")
        # Another process's report may still fail, because it can have other rights.
        failure = conditions.get("reporting") if has_signed and "reporting" in conditions.logged else None
        if failure and failure.code in KEY_FAULTS:
            conditions.clear("reporting")

    @hides_locals
    def sync(self, *, retry_for_s: float = 30.0) -> SyncReport:
        """Send the pending events. Raises Unreachable after `retry_for_s` seconds without progress, and NotEnrolled.

        A fault of the disk or the key raises OutboxFull or HomeUnusable. Readable events are still uploaded.
        If batches time out, attempts continue for `retry_for_s` after the last progress, and for at least 65 s.
        A request times out within 40 s, or 70 s after a timeout in an earlier run.
        Repeated timeouts extend that to 4 minutes.
        At its end, the call waits up to 50 s for the upkeep, such as a renewal, a report or a remote retry.
        If the upkeep queues events, the call sends them too, in up to two further rounds.
        A slower upkeep continues until `close`, and can queue further events. `has_running_upkeep` reports that.
        A large event that timed out gets another attempt of up to 10 minutes.
        If another sync is running, the call succeeds once these events are sent. It raises Busy if the other sync
        sends none of them for `retry_for_s`, or for 30 s if that is longer. It also raises Busy to make way for an
        enrolment or a recovery that has waited for 10 s.
        The report counts only the events that this call has sent.
        If the device is known to be retired or its key is refused, `blocked` also has the projects without events.
        """
        require_seconds(retry_for_s=retry_for_s)
        with suppress(OSError):  # The sync reports a lack of descriptors.
            load_lazy_modules()
        with suppress(HomeUnusable, OutboxFull):  # The sync reports these.
            read_identity(self._store)  # Raises NotEnrolled. A sync would not, if the home has no projects.
        try:
            report = self._sync_now(retry_for_s, Latch())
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
        for _ in range(MAX_FURTHER_SYNCS):
            if not self._workers.upkeep.has_found_work or stop.is_set():
                break
            result.add(retried := self._sync(retry_for_s, stop, needed, waits=True))
            result.pending, result.blocked = retried.pending, retried.blocked
        result.has_running_upkeep = self._workers.upkeep.is_running
        if result.has_running_upkeep or self._workers.upkeep.has_found_work:  # It may have queued events since.
            result.pending = sum(stream.pending for stream in self.outbox.streams(with_retained=True))
        return result

    def _sync(
        self, retry_for_s: float, stop: threading.Event, needed: set[str] | None = None, *, waits: bool = False
    ) -> SyncReport:
        if self._results.may_have_waiting():
            self._store_waiting_results()
        return self._with_workers(lambda workers: workers.sync(retry_for_s, stop, needed, waits=waits))

    def _store_waiting_results(self) -> None:
        with suppress(DeviceError), self._home.lock("receiving", timeout_s=0):  # If locked, the receiver does this.
            self._results.resume(read_identity(self._store))

    def _receive(self, handler: Handlers, **options: Any) -> ReceiveReport:
        def receive(workers: Workers) -> ReceiveReport:
            try:
                self._require_same_tenant()  # The handler's result could reveal the previous tenant's data too.
            except HomeReplaced as error:
                self._home.conditions.report_error("receiving", error)
                raise
            return workers.receiver.receive(handler, **options)

        return self._with_workers(receive)

    @hides_locals
    def receive(self, handler: Handlers, *, wait_s: float = 0) -> ReceiveReport:
        """Handle due commands, then try to sync their results. Wait up to `wait_s` (at most 30) for the first.

        A call can end while commands wait, for example after 100 claims. To drain them, repeat it until `claimed` is 0.
        `handler` is a function, or a mapping from kinds to functions. Its return value, None or a dict, goes to the
        sender. If the dict has a non-ASCII key or exceeds 16 KiB as JSON, the sender gets the code `value_invalid`.
        Reject refuses a command permanently, and any other exception causes a later retry.
        A returned future is not awaited, so the command succeeds at once. Return its `result()` to wait for the work.
        To end the call from a signal handler, call `sys.exit` or raise another BaseException that is not an Exception.
        Handlers run in the calling thread, so a slow one delays all projects. `connected()` keeps projects independent.
        A settlement that hangs delays the return, but other projects' commands are handled meanwhile.
        A result leaves after its project's earlier events, so a backlog delays the return. Commands that arrive during
        the upload are handled meanwhile. A result that cannot be sent stays in the outbox, and `status` shows why.
        After a stream check has hung for a minute, calls do not wait for that project's results for another minute.
        About once a minute, the call also sends a status report. The first slow report can delay the return by 45 s.
        Raises NotEnrolled, HomeUnusable and Unreachable (also while another process keeps receiving).
        """
        _require_handlers(handler)
        require_seconds(wait_s=wait_s)
        with suppress(OSError):  # The claim reports a lack of descriptors.
            load_lazy_modules()
        report, stop, upload = ReceiveReport(), Latch(), partial(self._upload_briefly, Latch())
        # The results of earlier calls are uploaded during the claim, because a time limit may end every call there.
        earlier, wait_s = self._find_unsent(), math.ceil(min(max(wait_s, 0), MAX_WAIT_S))
        claim = partial(self._receive, handler, wait_s=wait_s, stop=stop, upload=upload, report=report)
        failure = self._upload_while_receiving(earlier, handler, report, claim)
        if failure and report.claimed:  # The results of the handled commands must not wait for a later call.
            upload()
        upkeep = self._workers.upkeep
        upkeep.start([partial(self._workers.renewer.renew_if_due, stop)], stop)  # The results do not wait for it.
        if not failure:
            handled = report.projects if report.claimed > report.deferred else ()
            self._upload_results((self._find_unsent() - earlier).union(handled), handler, report)
        upkeep.wait()
        if not isinstance(failure, Unreachable):  # Under a rate limit, a report would delay the next claim.
            self._workers.report_after_receive()
        if failure:
            raise failure
        return report

    def _upload_results(self, projects: set[str], handler: Handlers, report: ReceiveReport) -> None:
        """Sync the projects' results, and then the results of the commands that arrived meanwhile."""
        with suppress(DeviceError):  # The results stay in the outbox, and the next call tries again.
            for _ in range(MAX_UPLOADS):
                report.projects.clear()
                self._upload_while_receiving(projects, handler, report)
                if not report.projects:  # No command has arrived during the upload.
                    break
                projects = report.projects & self.outbox.projects_with_results()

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
        projects = projects - self._workers.syncer.find_stalled_projects()
        stop, has_ended, errors = Latch(), Latch(), list[BaseException]()

        def upload() -> None:
            try:
                with suppress(DeviceError):
                    self._sync_now(0.0, stop, projects)
            except BaseException as error:  # noqa: BLE001 - the calling thread raises it
                errors.append(error)
            has_ended.set()

        failure, claimed = None, report.claimed
        thread = _start_upload(upload) if projects else None
        try:
            try:
                first_claim()
            except (Unreachable, OutboxFull, HomeUnusable) as error:
                failure = error
            if thread and self._receive_until(has_ended, handler, report, has_claimed=report.claimed > claimed):
                failure = None
        except BaseException as error:
            was_uploading = thread and not has_ended.is_set()
            stop.set()
            if thread:  # The sync ends at once, but its thread may still wait for the upkeep.
                thread.join(background.SHUTDOWN_GRACE_S)
            if was_uploading and system.is_interruption(error):
                self._report_interruption()
            raise
        if errors:
            raise errors[0]
        return failure

    def _receive_until(
        self, upload_ended: threading.Event, handler: Handlers, report: ReceiveReport, *, has_claimed: bool
    ) -> bool:
        """Poll for commands until the upload ends, and return whether any claim has worked.

        `has_claimed` says whether the previous claim had commands.
        """
        pause_s, backoff = UPLOAD_POLL_S, Backoff()
        has_worked, is_late = False, Latch()
        while not upload_ended.wait(pause_s):
            is_throttled = system.uptime_s() - self._workers.session.throttled_s < LONGEST_PAUSE_S
            if self._home.is_locked("receiving") or is_throttled:
                pause_s = UPLOAD_POLL_S
                continue  # Another receiver serves the commands, or the upload needs all that a rate limit allows.
            if has_claimed and self._workers.upkeep.is_running and self._find_unsent():
                self._upload_briefly(is_late)  # The upload's sync has ended, but its upkeep may hang.

            started_s, claimed_before = time.monotonic(), report.claimed
            try:
                self._receive(handler, wait_s=0, stop=upload_ended, report=report, finishes_claim=True)
            except DeviceError as error:
                pause_s = UPLOAD_POLL_S + background.pause_after(error, backoff, 1)
                continue
            finally:
                has_claimed = report.claimed > claimed_before

            if has_claimed or not upload_ended.is_set():  # The end of the upload may have prevented the claim.
                has_worked = True
            claim_s, backoff = time.monotonic() - started_s, Backoff()
            pause_s = 0 if has_claimed else max(UPLOAD_POLL_S, claim_s / MAX_CLAIM_SHARE - claim_s)
        return has_worked

    def connected(self, handler: Handlers | None = None) -> background.ConnectedBlock:
        """Send in the background during the block. With `handler`, also handle commands, one per project at a time.

        Leaving the block waits for the handlers, and a few seconds for pending events. A short block also waits for
        its first claim, so that a waiting command runs. After an exception, no further command starts.
        Of several blocks, only one receives. When it ends, the next takes over after its handlers have returned.
        Forked children get no threads. A thread that a handler starts needs `daemon=False` to finish before the exit.
        In asyncio, use `async with`: a plain `with` hangs if a handler waits for the loop. Handlers run in threads.
        Raises DeviceError if the process cannot start a thread, if the device is closed, or if another block of this
        device handles different kinds.
        """
        if handler is not None:
            _require_handlers(handler)
        if self._local_class is not threading.local:  # A wait for an earlier lock would stop all greenlets.
            raise DeviceError("this Device was opened before gevent or eventlet patched Python", "Open it afterwards.")
        with suppress(OSError):  # The threads report a lack of descriptors, and retry.
            load_lazy_modules()
        return background.ConnectedBlock(partial(self._connect, handler))

    def _connect(self, handler: Handlers | None) -> Callable[[bool], None]:
        """Start the threads, and return the function that ends them."""
        self._store.require_usable()
        threads = background.Background(self._wakeup, self._store, lambda: self._workers, self._report_interruption)
        if handler is not None:
            kinds = None if callable(handler) else set(handler)
            active = {block: other for block, other in self._handled_kinds.items() if block.is_active}
            if any(other != kinds for other in active.values()):
                problem = "another `connected()` block handles other kinds, so each would reject the other's commands"
                raise DeviceError(problem, "Pass all handlers to one call.")
            self._handled_kinds = active | {threads: kinds}
        if handler is None or self._home.is_locked("receiving"):
            threads.served.set()
        sender = None
        try:
            threads.sender = sender = threads.start(partial(threads.send, self._sync, self.outbox))
            if handler is not None:
                threads.receiver = threads.start(partial(threads.receive, self._receive, handler))
        except Unreachable:
            if sender:
                threads.stop(has_raised=True)
            threads.draining.set()
            raise
        except BaseException:
            threads.abandon()
            raise
        self._background = threads
        return threads.stop

    def _report_interruption(self) -> None:
        """Report an aborted sync. A short job may end before any request times out, and would leave no condition."""
        with suppress(DeviceError):
            if any(stream.pending for stream in self.outbox.streams()) and not self._home.conditions.get("sending"):
                text = "sending: a sync was stopped before it had a result, and events are still pending"
                advice = INTERRUPTED_ADVICE
                if is_waiting_for_keyring(threading.get_ident()):
                    advice = f"The process waited for the system's keyring. {KEYRING_ADVICE}"
                self._home.conditions.report("sending", "interrupted", text, advice)

    @hides_locals
    def status(self) -> Status:
        """Return the state and all current problems, without using the network. Raises NotEnrolled."""
        return read_status(self._home, self._store, self.outbox)

    @classmethod
    @hides_locals
    def inspect(cls, home: Path | str | None = None) -> Status:
        """Return the status of the device in `home`, even if it cannot be opened. Raises NotEnrolled."""
        try:
            with cls(home) as device:
                return device.status()
        except (HomeUnusable, OutboxFull) as error:
            return read_saved_status(Home(home), error)

    @hides_locals
    def rotate_key(self) -> str:
        """Switch to a new signing key and return its id. Raises the errors of `sync`."""
        return self._with_workers(lambda workers: workers.renewer.rotate_key())

    @hides_locals
    def recover(self) -> None:
        """After a restore or a clone, rotate the key and resume the streams. Raises the errors of `sync`."""
        with self._home.pause_syncing():
            try:
                self._with_workers(lambda workers: workers.syncer.recover(workers.upkeep.http, workers.renewer))
            except NotEnrolled as error:
                if error.code in {*REFUSALS, "key_refused"}:  # Another attempt cannot help.
                    self._home.conditions.report_error("recovery", error)
                elif error.code == "too_many_keys":
                    advice = f"{error.advice} Once two more keys fit, run `postseal device init --recover` again."
                    self._home.conditions.report("recovery", error.code, f"recovery: {error.problem}", advice)
                raise
            except Unreachable as error:
                advice = error.advice.replace(RETRIES, "Repeat the recovery. If this persists,")
                raise Unreachable(error.problem, error.retry_after_s, advice, code=error.code) from None
            self._home.conditions.clear("recovery")


def _start_upload(upload: Callable[[], None]) -> threading.Thread | None:
    """Return None if no thread can start. The claim needs a thread too, and reports the error."""
    with suppress(Unreachable):
        return start_timer(0, copy_context().run, upload)  # The context holds the current span.
    return None


def _require_handlers(handler: Handlers) -> None:
    """Fail before a claim, which would cost each command an attempt."""
    is_mapping = isinstance(cast("object", handler), Mapping)
    functions = handler.values() if not callable(handler) and is_mapping else [handler]
    if not all(map(callable, functions)):
        raise ValueError("handler must be a function, or a dict from kinds to functions.")
    if any(map(inspect.iscoroutinefunction, functions)):
        raise ValueError(NOT_PLAIN)


def load_lazy_modules() -> None:
    """Import the modules that a device would otherwise import on first use. Raises OSError.

    Later, no descriptor may be free. A child that is forked during another thread's import also deadlocks on it.
    """
    read_version()
    traceback.format_exception(Exception())
    import_module("glob")  # From Python 3.15, `Path.glob` imports it on the first call.
    for encoding in ("ascii", "idna", "punycode", "utf-8-sig"):
        codecs.lookup(encoding)
