"""A sync: runs the senders of all projects, and keeps the status current.

Each project sends in a job of its own, with a thread and a connection, so a request that hangs delays no other
project. At most MAX_JOBS jobs run at a time. Projects whose own batches time out take turns, because they may be
sharing a slow link.

One process syncs at a time. A sync waits for the events that were pending at its start, and also sends later events.
If another process sends those events and the lock stays busy, the sync succeeds without the lock.
"""

import math
import os
import queue
import random
import re
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from operator import attrgetter
from typing import Final

from postseal.device.identity import Kinds, Renewer, read_identity
from postseal.device.keys import KEY_FAULTS, KEYRING_ADVICE, KeyStore, is_waiting_for_keyring
from postseal.device.logs import name_projects
from postseal.device.network.http import Backoff, HttpClient, upkeep_pause_s
from postseal.device.network.responses import naming_request
from postseal.device.sending.batches import Pause
from postseal.device.sending.outbox import RESTORED, Outbox, Stream
from postseal.device.sending.sender import BLOCKED, Job, RemoteStream, Sender, SyncReport, explain_blocked, fetch_stream
from postseal.device.storage.conditions import Conditions
from postseal.device.storage.database import Unrepairable
from postseal.device.storage.files import stamp
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store, retry_repaired
from postseal.errors import Busy, DeviceError, HomeUnusable, OutboxFull, Reason, Unreachable
from postseal.wire.envelope import MAX_INTEGER

POLL_S: Final = 0.2  # How long a project waits for a slow job of another project before it starts its own.
ROUND_S: Final = 2.0  # How often a long sync updates the status and starts the upkeep.
FOLLOW_S: Final = 1.0  # How often a sync that waits for another counts its events. There may be a million.
MIN_LOCK_WAIT_S: Final = 30.0  # On a slow link, one request of a healthy sync can take this long.
LINGER_S: Final = 5.0  # Long enough for a healthy sync to give way.
MAX_AWAITED_S: Final = 10.0  # How long a sync keeps an enrolment or a recovery waiting. They give up after 30 s.
HANG_S: Final = 300.0  # A job hangs if it is inactive for this long beyond its pause or its request's deadline.
RECONCILE_INTERVAL_S: Final = 600.0
RECHECK_INTERVAL_S: Final = 55.0  # The interval after a failed request, because a restore interrupts the service.
KINDS_INTERVAL_S: Final = 10.0  # The shortest time between two requests for the service's kinds.
MAX_JOBS: Final = 200  # Each has a connection, and a process often has only 1,024 descriptors.


def _abandon(jobs: Collection[Job], conditions: Conditions) -> None:
    """End the jobs. A wait for a connection or the keyring cannot be interrupted, but the job ends after that wait."""
    for job in jobs:
        job.stop.set()
    deadline_s = time.monotonic() + POLL_S  # A response that is on its way saves a second transfer.
    for job in jobs:
        if job.thread:
            job.thread.join(deadline_s - time.monotonic())
        job.http.close()
        while job.thread and job.thread.is_alive() and not job.http.connection.is_connecting:
            if is_waiting_for_keyring(job.thread.ident):
                text = "sending: an upload was stopped while it waited for the system's keyring"
                conditions.report("sending", "interrupted", text, KEYRING_ADVICE)
                break
            job.http.abort()  # The thread may have a new socket by now.
            job.thread.join(POLL_S)


def _check_hangs(jobs: dict[Sender, Job]) -> None:
    """Give the projects of hanging jobs an error.

    Raises the error if no hanging job has a connection yet. A connected job could still change the outbox.
    """
    active_s = {sender: max(job.progress_s, job.http.connection.busy_until_s) for sender, job in jobs.items()}
    if hanging := {each: jobs[each].http.connection for each in jobs if time.monotonic() - active_s[each] > HANG_S}:
        problem = f"an upload of process {os.getpid()} hangs: it has been inactive for 5 minutes"
        advice = "If this persists, restart the process. If it is a forked child, use the `spawn` start method."
        error = Unreachable(problem, advice=advice, code="sync_hangs")
        for sender in hanging:
            sender.pause = pause = Pause(error, Backoff())
            pause.restart()  # Another process can take the lock meanwhile.
        if all(connection.is_connecting or connection.is_queued for connection in hanging.values()):
            raise error


def _join_advice(parts: list[str]) -> str:
    """Join the parts, so that each sentence appears once."""
    return " ".join(dict.fromkeys(re.split(r"(?<=\.) ", " ".join(filter(None, parts)))))


@dataclass(slots=True)
class Follower:
    """Watches a sync's unsent work while another sync has the lock. Sets `stop` once that sync has done the work."""

    home: Home
    count_unsent: Callable[[], int]
    stop: threading.Event
    timeout_s: float | None = None  # How long the other sync may make no progress. None selects the lock's default.
    linger_s: float = 0.0  # How long the sync still tries to take the lock after its work is done.
    _unsent: int = -1  # Unknown before the first count.
    _counted_s: float = -math.inf
    _changed_s: float = math.inf

    def poll(self) -> bool:
        """Ask the other sync to give way, and return whether it has made progress or has done all the work."""
        stamp(self.home.waiting)
        before, now_s = self._unsent, time.monotonic()
        if now_s - self._counted_s >= FOLLOW_S:
            self._counted_s = now_s
            with suppress(DeviceError):  # The other sync reports an unreadable outbox.
                self._unsent = self.count_unsent()
        if self._unsent != before:
            self._changed_s = now_s
        if self._unsent == 0 and now_s - self._changed_s >= self.linger_s:
            self.stop.set()
        return self._unsent < before or self._unsent == 0


class Syncer:
    """Runs the senders of one device. Its methods raise Unreachable and NotEnrolled."""

    def __init__(
        self, home: Home, store: Store, keys: KeyStore, outbox: Outbox, connect: Callable[[], HttpClient]
    ) -> None:
        self._home, self._store, self._keys, self._outbox, self._connect = home, store, keys, outbox, connect
        self._senders: dict[str, Sender] = {}  # By project.
        self._idle = [connect()]  # The connections that no job uses.
        self._refusals = self._idle[0].session.refusals
        self._kinds_due_s, self._is_closed = 0.0, False
        self.failed_s = -math.inf  # When a request last got no response from the service.

    def close(self) -> None:
        """Close the connections. A running job keeps its connection until it ends."""
        self._is_closed = True
        for http in self._idle.copy():
            http.close()

    def has_due(self) -> bool:
        """Whether any project has something to do now."""
        return any(sender.has_due(stream) for sender, stream in self._streams())

    def pause_left_s(self) -> float:
        """Return the time until the first pause of a project ends, or infinity."""
        ends_s = [pause.until_s for sender in self._senders.values() if (pause := sender.pause)]
        return max(min(ends_s, default=math.inf) - time.monotonic(), 0.0)

    def find_stalled_projects(self) -> set[str]:
        """Return the projects whose stream check would probably hang."""
        return {project for project, sender in self._senders.items() if sender.is_stalled}

    def end_pauses(self) -> None:
        """Let the next sync try every project at once."""
        self._refusals.paused_until_s = 0.0
        for sender in self._senders.values():
            if pause := sender.pause:
                pause.until_s = 0.0

    def sync(
        self,
        *,
        retry_for_s: float,
        stop: threading.Event,
        upkeep: Callable[[], object],
        needed: set[str] | None = None,
        follows: bool = False,
    ) -> SyncReport:
        """Send the pending events unless `stop` is set. A project gives up after `retry_for_s` without progress.

        With `needed`, the sync sets `stop` after a round that leaves only other projects unfinished.
        With `follows`, the wait for the lock continues while another sync makes progress.
        """
        report, locked_s, awaited_s, is_complete = SyncReport(), math.inf, math.inf, False

        def on_round(unfinished: set[Sender], is_delivering: bool) -> None:
            nonlocal awaited_s
            awaited_s = min(awaited_s, time.monotonic()) if self._home.is_locked("reconfiguring") else math.inf
            if time.monotonic() - awaited_s >= MAX_AWAITED_S:
                problem = "the upload has made way for an enrolment or a recovery of this device"
                raise Busy(problem, advice="The next sync sends the pending events.")
            self._show_progress(report, is_delivering=is_delivering)
            upkeep()
            if needed is not None and needed.isdisjoint(sender.project for sender in unfinished):
                stop.set()

        follower = self._create_follower(needed, retry_for_s, stop) if follows else None
        timeout_s, has_progressed = (follower.timeout_s, follower.poll) if follower else (None, lambda: False)
        self._home.give_way(stop)
        try:
            with (
                self._home.conditions.watch("sending", stop),
                self._home.lock("syncing", stop, timeout_s=timeout_s, has_progressed=has_progressed) as is_locked,
            ):
                if is_locked:
                    locked_s = time.monotonic()
                    stamp(self._home.progress)
                    with suppress(OSError):
                        self._home.waiting.unlink()  # Other syncs that wait create it again.
                    send = partial(Sender.send, retry_for_s=retry_for_s, newest=self._outbox.newest_number())
                    self._run_jobs(send, report, stop, on_round)
                    self._record(report)
                    for sender in self._senders.values():
                        if not sender.error:  # A sync that failed may have written nothing.
                            sender.forget_unrecorded()
                    for subject in ("closing gaps", "uploading"):
                        self._home.conditions.clear(subject)
                    if error := self._find_error():
                        raise error
                    is_complete = not stop.is_set()
                elif follower:
                    streams = self._outbox.streams(with_retained=True)
                    report.pending = sum(stream.pending for stream in streams)
                    report.blocked = {stream.project: stream.blocked for stream in streams if stream.blocked}
        except (OutboxFull, HomeUnusable) as error:
            raise self._send_unrecorded(error, retry_for_s, stop) from None
        finally:
            if not (is_complete or report.settled):  # Another process may have a network that works.
                self._home.plan_to_give_way(time.monotonic() - locked_s)
        return report

    def _create_follower(self, needed: set[str] | None, retry_for_s: float, stop: threading.Event) -> Follower:
        """Follow the results of commands in the `needed` projects, or else the events that are pending now.

        A follower of events keeps trying to take the lock for LINGER_S after they are sent,
        because only the holder of the lock compares the streams and notices a restored service.
        """
        if needed is not None:
            return Follower(self._home, lambda: len(needed & self._outbox.projects_with_results()), stop)
        newest = MAX_INTEGER
        with suppress(DeviceError):  # The sync reports an unreadable outbox.
            newest = self._outbox.newest_number()
        count, timeout_s = partial(self._outbox.count_pending, newest), max(retry_for_s, MIN_LOCK_WAIT_S)
        return Follower(self._home, count, stop, timeout_s, linger_s=LINGER_S)

    def _send_unrecorded(self, error: DeviceError, retry_for_s: float, stop: threading.Event) -> DeviceError:
        """Send from an unwritable outbox. Return the disk's `error`, extended by the result and by other problems."""
        conditions, report, problem, advice = self._home.conditions, SyncReport(), error.problem, error.advice
        had_gap = any(sender.gap_cause for sender in self._senders.values())
        for sender in self._senders.values():
            sender.unrecorded_error = None
        try:
            self._run_jobs(partial(Sender.send_unrecorded, retry_for_s=retry_for_s), report, stop)
        except DeviceError as unreadable:
            problem = unreadable.problem if isinstance(unreadable, Unrepairable) else problem
        for sender in self._senders.values():
            # The upload can fail on the same damaged page as the sync. The message must state that problem only once.
            if sender.unrecorded_error and sender.unrecorded_error.problem == error.problem:
                sender.unrecorded_error = None
        other = self._find_error(attrgetter("unrecorded_error"))
        if report.acknowledged:
            problem = f"the service received {report.acknowledged} events, but they stay pending here: {problem}"
        if gaps := {each.project: each.gap_cause for each in self._senders.values() if each.gap_cause}:
            causes = name_projects([f"{project}: {cause.problem}" for project, cause in gaps.items()])
            lacks_key = error.code in KEY_FAULTS  # The causes' advice is about an unwritable outbox.
            remedy = "the key is usable" if lacks_key else "the outbox is writable"
            text = f"{causes}. Readers get no later events, possibly until {remedy}"
            advice = advice if lacks_key else _join_advice([*(cause.advice for cause in gaps.values()), advice])
            conditions.report("closing gaps", "gap_open", text, advice)
            problem = f"{problem}. {text}"
        elif had_gap or (report.acknowledged and not other):  # An earlier process may have reported a gap.
            conditions.clear("closing gaps")
        if not other:
            conditions.clear("uploading")
        elif not stop.is_set():
            conditions.report_error("uploading", other)
            problem = f"{problem}. Uploading also fails: {other.problem}"
            advice = _join_advice([advice, other.advice])
        return type(error)(problem, advice, code=error.code) if problem != error.problem else error

    def flush(self) -> None:
        """Send until no event is pending, and abandon no request. The caller holds the `syncing` lock."""
        self._run_jobs(partial(Sender.send, retry_for_s=0.0, newest=MAX_INTEGER), SyncReport(), threading.Event())
        if error := self._find_error():
            raise error

    def recover(self, http: HttpClient, renewer: Renewer) -> None:
        """Rotate the key, and continue each stream after the service's highest sequence. The caller holds `syncing`.

        An outage after the rotation is ignored, because a retry would use another of the limited number of keys.
        """

        def fetch_all() -> list[RemoteStream | None]:
            return [fetch_stream(http, self._store, each.project) for each in self._outbox.streams(with_retained=True)]

        remotes = fetch_all()
        if read_identity(self._store).rotating:  # Another copy may have the key of this unfinished rotation.
            renewer.rotate_key()
        renewer.rotate_key()
        with suppress(Unreachable):
            remotes = fetch_all()  # Another copy of the device may have sent during the rotation.
        for remote in filter(None, remotes):
            self._outbox.resume_at(remote.project, remote.highest + 1, expects_conflicts=True)
            self._home.conditions.clear(f"project {remote.project}")

    def _run_jobs(
        self,
        work: Callable[[Sender, Job], None],
        report: SyncReport,
        stop: threading.Event,
        on_round: Callable[[set[Sender], bool], None] | None = None,
    ) -> None:
        """Run `work` once for each project that needs it, and wait for these jobs.

        With `on_round`, other projects that become due get jobs too. Those are abandoned when the wait ends.
        """
        # A new process does not know which project got the permits of the last run, so chance breaks the tie.
        was_refused = (failure := self._home.conditions.get("sending")) and failure.code == "refused"
        draw = random.random if was_refused else lambda: 0.0
        # Events go before mere checks. Under the service's rate limit, the project that has waited longest goes first.
        streams = sorted(self._streams(), key=lambda each: (not each[1].pending, each[0].limited_since_s, draw()))
        waiting = [sender for sender, stream in streams if sender.needs_sync(stream)]
        awaited, jobs, ended = set(waiting), dict[Sender, Job](), queue.SimpleQueue[Sender]()
        started_s, round_ends_s, turns = time.monotonic(), time.monotonic() + ROUND_S, list[Job]()
        watched_s = resumed_s = started_s

        def has_room() -> bool:
            # While handshakes queue up, a job's connection becomes free sooner than a new one opens.
            # After a failure, all projects join that queue, because they then share one timeout.
            has_failed = max([self.failed_s, *(job.http.failed_s for job in jobs.values())]) >= started_s
            is_queued = any(job.http.connection.is_queued for job in jobs.values())
            return len(jobs) < MAX_JOBS and (bool(self._idle) or has_failed or not is_queued)

        def start(sender: Sender) -> None:
            http = self._idle.pop() if self._idle else self._connect()
            job = jobs[sender] = Job(http, Renewer(self._home, self._store, self._keys, http), turns, time.monotonic())
            job.start(partial(work, sender, job), partial(ended.put, sender))

        try:
            while awaited and not stop.is_set():
                # One at a time: if the service responds quickly, all projects use the same connection.
                if waiting and has_room():
                    start(waiting.pop(0))
                try:
                    awaited.discard(sender := ended.get(timeout=POLL_S))
                    self._end_job(jobs.pop(sender), report)
                except queue.Empty:
                    for sender, stream in self._streams() if on_round else ():
                        is_free = sender not in jobs and sender not in awaited
                        if is_free and sender.has_due(stream) and has_room():
                            start(sender)
                last_watched_s, watched_s = watched_s, time.monotonic()
                if watched_s - last_watched_s > HANG_S / 2:  # The jobs were suspended with this thread.
                    resumed_s = watched_s
                if watched_s - resumed_s > HANG_S / 2:  # After a suspension, the jobs need time to show progress.
                    _check_hangs(jobs)
                if on_round and awaited and time.monotonic() >= round_ends_s:
                    on_round(awaited, not waiting and all(job.has_delivered for job in jobs.values()))
                    round_ends_s = time.monotonic() + ROUND_S
        finally:
            _abandon(jobs.values(), self._home.conditions)
            for job in jobs.values():
                report.add(job.report)

    def _end_job(self, job: Job, report: SyncReport) -> None:
        self._idle.append(job.http)
        if self._is_closed:
            job.http.close()
        self.failed_s = max(self.failed_s, job.http.failed_s)
        report.add(job.report)
        if job.error:
            raise job.error

    def _streams(self) -> list[tuple[Sender, Stream]]:
        """Return the current streams with their senders."""
        streams = self._outbox.streams(with_retained=True)
        senders = self._senders = {
            each.project: self._senders.get(each.project) or Sender(self._home, self._store, self._outbox, each.project)
            for each in streams
        }
        return [(senders[stream.project], stream) for stream in streams]

    def _show_progress(self, report: SyncReport, *, is_delivering: bool) -> None:
        """Keep the status current during a long sync."""
        self._record(report)
        stamp(self._home.progress)
        self._home.show_activity("syncing")
        if error := self._find_error():
            self._home.conditions.report_error("sending", error)
        elif is_delivering:
            self._home.conditions.clear("sending")

    @retry_repaired
    def _record(self, report: SyncReport) -> None:
        """Prune the outbox, and put the state of the streams into `report` and the conditions."""
        conditions = self._home.conditions
        report.pending, report.blocked = 0, {}
        # A dormant project cannot be compared, so it relies on the other projects to detect a restore. A comparison
        # that detects one blocks the dormant projects and then sets `compared_ms`, so read that before the streams.
        others_ms = min((each.compared_ms for each in self._senders.values() if not each.is_dormant), default=0)
        for sender, stream in self._streams():
            compared_ms = 0 if stream.blocked == RESTORED else others_ms if sender.is_dormant else sender.compared_ms
            if stream.next > 1 and (state := (stream, compared_ms)) != sender.pruned_at:
                self._outbox.prune(stream.project, compared_ms)  # The service may have been restored since then.
                sender.pruned_at = state
            report.pending += stream.pending
            if reason := stream.blocked:
                report.blocked[stream.project] = reason
                conditions.report(f"project {stream.project}", reason, *explain_blocked(stream.project, reason))
            else:
                conditions.clear(f"project {stream.project}")
        if any(each.is_retired for each in self._senders.values()):
            if Reason.STREAM_RETIRED not in report.blocked.values():
                conditions.report("device", Reason.STREAM_RETIRED, *BLOCKED[Reason.STREAM_RETIRED])
        elif any(each.compared_ms for each in self._senders.values()):  # Only a restore undoes a retirement.
            conditions.clear("device")
        # Pending events are already signed, so their upload does not show that the private key is usable again.
        lacks_key = (failure := conditions.get("outbox")) and failure.code in KEY_FAULTS
        if report.settled and not lacks_key and not self._outbox.is_full():
            conditions.clear("outbox")  # The database is writable and has room.

    def _find_error(self, read: Callable[[Sender], Unreachable | None] = attrgetter("error")) -> Unreachable | None:
        """Return one error for all projects. Projects with the same problem share its text."""
        if not (errors := {project: error for project, sender in self._senders.items() if (error := read(sender))}):
            return None
        first, projects = errors[min(errors)], dict[str, list[str]]()
        if len(self._senders) == 1:
            return first
        for project in sorted(errors):
            projects.setdefault(errors[project].problem, []).append(project)
        problem = "; ".join(f"{name_projects(names)}: {text}" for text, names in projects.items())
        advice = _join_advice(sorted({error.advice for error in errors.values()}))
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
        started_s, has_failed_before, pause_s = time.monotonic(), bool(conditions.get(subject)), 0.0
        try:
            with conditions.watch(subject, stop), naming_request("GET /v1/device/kinds"):
                for kind in sorted(known := awaited & http.get("/v1/device/kinds").read(Kinds).kinds):
                    self._outbox.retry_kind(kind)
        except Unreachable:
            if has_failed_before:  # A single lost request must not delay the events further.
                pause_s = upkeep_pause_s(started_s)
            raise
        finally:
            self._kinds_due_s = time.monotonic() + max(KINDS_INTERVAL_S, pause_s)
        return bool(known)

    def check_streams(self, http: HttpClient, failed_s: float, stop: threading.Event) -> bool:
        """Check the streams that are due, and return whether one must be reconciled again."""
        conditions, subject, has_changed, has_checked = self._home.conditions, "checking streams", False, False
        # A sync compares the other streams.
        idle = [sender for sender in self._senders.values() if sender.is_reconciled or sender.is_dormant]
        for sender in sorted(idle, key=attrgetter("checked_s")):
            is_suspect = sender.check_error or failed_s >= sender.checked_s
            interval_s = RECHECK_INTERVAL_S if is_suspect else RECONCILE_INTERVAL_S
            if time.monotonic() - sender.checked_s >= interval_s and not stop.is_set():
                earlier_error = sender.check_error
                sender.check(http)
                if stop.is_set() and sender.check_error:  # A stop aborts the request.
                    sender.check_error = earlier_error
                has_changed, has_checked = has_changed or not (sender.is_reconciled or sender.is_dormant), True
                if sender.check_error and upkeep_pause_s(sender.checked_s):
                    break  # Timeouts must not add up. The next upkeep starts with the other streams.
        if not (error := self._find_error(attrgetter("check_error"))):
            conditions.clear(subject)
        elif has_checked and not stop.is_set():
            conditions.report_error(subject, error)
        return has_changed
