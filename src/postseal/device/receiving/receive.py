"""Receiving commands: claim them, pass each to `dispatch`, and settle them. One process receives at a time.

A *call* holds the `receiving` lock, and repeats the round of `_claim_and_handle`. A project that cannot take a command
is left out of the claims, which keeps its commands in order and leaves their attempts unused. A call has two modes:

* With threads, as in a `connected()` block, each project handles, downloads and settles in a thread of its own.
  The calling thread only claims, until all these threads have ended.
* Without threads, the calling thread does that work. A project whose request fails is paused until the call ends, and
  the call then raises that error. With several projects, only settlements use threads, because they may hang.

With `on_slow`, a call starts without threads, but runs the handlers in one thread at a time. Once a handler is slow,
the call switches to threads, and ignores `stop`.

After a crash, any command that was running may be the cause. The affected projects run one at a time.
Without threads, these projects run last, and everything that has finished is settled and uploaded before each of them.
A project also runs last if the download of its latest command has failed or has not ended.
"""

import math
import queue
import random
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from queue import Empty
from typing import Final

from postseal.device.identity import Renewer, read_identity
from postseal.device.interrupts import holding
from postseal.device.keys import KEYRING_ADVICE, is_waiting_for_keyring
from postseal.device.network.connection import TimedOut
from postseal.device.network.failover import MAX_ADDRESSES
from postseal.device.network.http import Backoff, HttpClient
from postseal.device.network.responses import LONGEST_PAUSE_S
from postseal.device.receiving.blockers import Blockers
from postseal.device.receiving.claims import LEASE_MARGIN_S, Claim, Claims, Delay
from postseal.device.receiving.commands import HandlerNotStarted, Handlers
from postseal.device.receiving.dispatch import RETRY_OVERDUE_S, Dispatcher, Handling, Lease, ReceiveReport
from postseal.device.receiving.downloads import Downloads
from postseal.device.receiving.results import Results, prune_received
from postseal.device.receiving.settlements import Settlements
from postseal.device.receiving.trust import TrustedKeys
from postseal.device.receiving.watcher import Attempt
from postseal.device.sending.outbox import Outbox
from postseal.device.storage.home import Home
from postseal.device.storage.locks import IdentityChanged
from postseal.device.storage.store import Store
from postseal.device.system import is_interruption, start_timer, uptime_s
from postseal.errors import DeviceError, RequestLost, Unreachable

MAX_CLAIM_SIZE: Final = 20
MAX_NAMED_PROJECTS: Final = 200  # This many of the longest names fit into a claim of 16 KiB.
MAX_CLAIMS: Final = 100  # Per call. An ordered destination hands out one command per claim.
BUSY_POLL_S: Final = 1.0  # The time between claims while a handler runs.
RECORD_WAIT_S: Final = 5.0  # How long an exit waits for a result. It must exceed `store.STOPPING_TIMEOUT_S`.
SLOW_HANDLER_S: Final = 5.0  # With `on_slow`, how long the handlers of one call may delay other work.
RETRY_PAUSE_S: Final = 2.0  # The shortest time between a project's failed request and its repeat.
HEAD_START_S: Final = 1.0  # How long a claim waits for repeated settlements. A rate limit may admit only one request.
DOWNLOAD_POLL_S: Final = 5.0  # The time between claims during a download, which may need all of a slow link.
FULL_WAIT_S: Final = 5  # The long poll while a project waits for the upload of its results.
SHARED_WAIT_S: Final = 10  # The long poll of a connected device with several projects.
SHARED_TIMEOUT_S: Final = 15.0  # All projects wait for that poll, so it times out after this plus twice the latency.
SHORT_POLL_PAUSE_S: Final = 5.0  # The time between claims while long polls are off.
BLOCK_ENDED: Final = "a `connected()` block ended"
INTERRUPTED_ADVICE: Final = (
    "The next run retries. If this persists, check the network, and allow a run two minutes."
    " A large command on a slow link can need ten minutes."
)

_Ended = tuple[str, Claim | None]  # A thread's project, and the claim that it has downloaded.


@dataclass(slots=True)
class _Call(Handling):
    """The state of one call that holds the `receiving` lock. The projects' threads share it."""

    has_threads: bool = False
    thread_id: int | None = None  # Of the calling thread, until the call ends.
    upload: Callable[[], object] | None = None  # Sends the stored results.
    finishes_claim: bool = False  # `stop` ends the waits, but the commands that have arrived are still handled.
    waited_s: float = 0.0  # With `on_slow`, the total duration of the handlers so far.
    thread_error: Exception | None = None  # With `on_slow`, an unexpected error that the call raises at its end.
    postponed: set[str] = field(default_factory=set[str])  # Projects that go last, or whose handler cannot start.
    still_full: set[str] = field(default_factory=set[str])  # Projects whose results the last upload did not send.
    may_claim: bool = True
    has_tried_release: bool = False  # A second try would only delay the stop.
    omitted: set[str] = field(default_factory=set[str])  # Projects whose omitted commands have not started yet.
    leases: set[Lease] = field(default_factory=set[Lease])  # From their arrival until `Settlements` has the verdict.
    busy_since_s: float = 0.0  # The start of the current period with at least one thread.
    # The lambda looks up the class late, because gevent may replace it after this import.
    ended: queue.SimpleQueue[_Ended] = field(default_factory=lambda: queue.SimpleQueue())  # noqa: PLW0108
    errors: dict[str, Exception] = field(default_factory=dict[str, Exception])  # Without threads, by project.


class Receiver:
    """Receives the commands of one device."""

    on_slow: Callable[[], object] | None = None  # Called when a call switches to threads.
    program_timeout_s: int | None = None  # The time limit for a program that has outlived an earlier receiver.

    def __init__(
        self, home: Home, store: Store, outbox: Outbox, http: HttpClient, renewer: Renewer, results: Results
    ) -> None:
        self._home, self._store, self._outbox, self._http, self._results = home, store, outbox, http, results
        self._conditions, self._keys = home.conditions, TrustedKeys(store, http, home.conditions)
        self._claims, self._blockers = Claims(http, renewer), Blockers(home, store, outbox, http)
        self._downloads = Downloads(self._claims, http, home, outbox)
        self._settlements = Settlements(self._claims, http, home)
        self._call, self._dispatcher = _Call(), Dispatcher(home, store, outbox, results, self._keys)
        self._watcher, self._failures = self._dispatcher.watcher, self._dispatcher.failures
        self._left_to_application: set[str] = set()  # Projects that `receive_built_in` skips.
        self._retries: dict[str, tuple[float, Backoff]] = {}  # When a thread may repeat a project's failed request.
        self._has_received = False  # Whether a command has arrived since the start or the last abandoned call.
        self.delay = Delay(home.conditions)

    # The course of a call

    def receive(
        self,
        handler: Handlers | None,
        *,
        wait_s: int,
        stop: threading.Event,
        in_threads: bool = False,
        upload: Callable[[], object] | None = None,
        report: ReceiveReport | None = None,
        finishes_claim: bool = False,
    ) -> ReceiveReport:
        """Claim and handle commands, unless `stop` is set. Without `handler`, only built-in commands are handled.

        Unless `in_threads`, the crashed projects go last, and `upload` runs before each claim that includes them.
        Without `upload`, they wait for a later call. The call adds to a given `report`, even if it raises.
        """
        report = report or ReceiveReport()
        if (
            wait_s > 1
            and self._conditions.get("receiving")  # A long poll would clear the condition only at its end.
            and self.receive(handler, wait_s=0, stop=stop, in_threads=in_threads, upload=upload, report=report).claimed
        ):
            return report
        is_short_poll = in_threads and wait_s > 0 and uptime_s() < self._claims.short_polls_until_s
        if self._settlements.unconfirmed and self._call.thread_id is None and self._home.is_locked("receiving"):
            self._settlements.repeat_without_lock()  # The process that has taken the lock may not know them.
        unsettled = None
        # Lock before claiming: deliveries that wait for another process's handler would use up their attempts.
        with (
            self._conditions.watch("receiving", stop),
            self._home.lock("receiving", stop, timeout_s=0 if handler is None else None) as is_locked,
        ):
            if is_locked:
                self._settlements.resume(read_identity(self._store))
                self._downloads.connections.clear()  # A forked child inherits these, but not the threads.
                self._call = _Call(
                    handler,
                    report,
                    has_threads=in_threads,
                    thread_id=threading.get_ident(),
                    upload=upload,
                    finishes_claim=finishes_claim,
                )
                self._claims.stop = stop
                unsettled = self._run_call(wait_s, is_short_poll=is_short_poll)
        if unsettled:  # Raise outside `watch`, because a failed settlement has its own condition.
            raise unsettled
        if is_short_poll and not report.claimed:
            stop.wait(SHORT_POLL_PAUSE_S)
        return report

    def receive_built_in(self, skip: Iterable[str], stop: threading.Event) -> bool:
        """Claim one command outside the projects in `skip`, and return whether it was handled.

        A larger claim could spend minutes on downloading the application's commands, only to release them.
        """
        self._left_to_application, self._claims.size = set(skip), 1
        return self.receive(None, wait_s=0, stop=stop).handled > 0

    def _run_call(self, wait_s: int, *, is_short_poll: bool) -> Exception | None:
        """Claim, handle and settle under the lock. Return the error of a failed settlement, and raise any other."""
        call = self._call
        stop, in_threads = self._claims.stop, call.has_threads  # `_wait_for_thread` can replace both.
        self._watcher.resume()
        poll_ends_s, is_interrupted = uptime_s() + wait_s, False
        try:
            call.postponed = set() if in_threads or call.handler is None else self._find_last_projects()
            if call.upload and call.postponed:
                self._claim_and_handle(0)
                call.postponed = set()
            unsettled = {*self._settlements.unconfirmed} if in_threads and not wait_s else set[str]()
            wait_s = 0 if call.report.claimed or is_short_poll else min(wait_s, self._claims.max_wait_s)
            self._claim_and_handle(wait_s)
            if unsettled:  # Claim again after settling, because a `connected()` block may end after an empty call.
                self._follow_threads()  # Claims skip a project while its thread settles.
                if not call.report.claimed and unsettled - self._settlements.unconfirmed.keys():
                    self._claim_and_handle(0)
            self._follow_settlements()
            self._settle_at_next_address()
        except BaseException as error:
            is_interrupted = is_interruption(error)
            if is_interrupted and not call.is_working_locally and uptime_s() >= poll_ends_s:
                self.report_interruption("a call was stopped")
            raise
        finally:
            try:
                self._follow_threads()
            finally:
                call.thread_id, is_stopped = None, is_interrupted or (in_threads and stop.is_set())
                if may_save := not (is_interrupted and self._settlements.may_hang):
                    self._settlements.save(with_tokens=not is_stopped)
            if is_stopped:
                call.has_tried_release = True
                self._claims.release_missing(self._find_unsettled())
                if may_save and self._claims.list_lost_tokens():  # The release has failed, so the next receiver tries.
                    self._settlements.save()
        errors = call.errors.copy()
        for project, error in errors.items():
            if f"settling in {project}" not in self._conditions.logged:
                raise error
        return next(iter(errors.values()), None)

    def _claim_and_handle(self, wait_s: int) -> None:
        """Claim again while the claims are full and grow, or a settlement may have freed the next command."""
        self._home.show_receiving()
        self._keys.resume(identity := read_identity(self._store))
        with holding(self._call.lock):
            self._results.resume(identity)
        repeats = 0  # Claims in a row that the service refused as repeats, and that leased nothing.
        for count in range(MAX_CLAIMS):
            if self._claims.stop.is_set():
                return
            self._dispatcher.require_room(self._call)
            self._keys.refresh()
            self._settlements.slow = {each: slow for each, slow in self._settlements.slow.items() if slow.is_alive()}
            if self._settlements.unconfirmed:
                self._settle(set())
            is_omitted = self._call.has_threads and (lost := self._claims.lost) and lost.listing
            if self._recover_claim() and not is_omitted:
                repeats = 0
                continue
            # Two repeats mean that a proxy repeats every claim. A single one may be due to another process's number.
            # After an omission, a new claim would keep this thread from starting the downloaded commands.
            if repeats > 1 or is_omitted or not self._call.may_claim:
                return
            address = self._http.session.last_response.address
            try:
                claim = self._claim(0 if count else wait_s)
            except Unreachable as error:
                if not self._recover_from(error, address, count, wait_s):
                    raise
                continue
            if claim and self._http.connection.has_other_address and any(map(self._keys.is_damaged, claim.items)):
                self._claims.download_elsewhere()
            repeats = 0 if claim else repeats + 1
            if self._claims.lost:
                continue
            if not (claim and claim.items):
                return
            may_have_more = self._watcher.crashed_projects or any(item.ordered for item in claim.items)
            all_deferred, postponed = self._call.report.deferred + len(claim.items), len(self._call.postponed)
            self._handle_claim(claim)
            is_growing = self._claims.size == len(claim.items) + 1 and not self._watcher.crashed_projects
            may_have_more = is_growing or (may_have_more and self._call.report.deferred < all_deferred)
            may_have_more = may_have_more or len(self._call.postponed) > postponed
            is_stuck = self._call.errors.keys() >= self._list_projects()
            if is_stuck or self._call.handler is None or self._call.has_threads or not may_have_more:
                return

    # Claiming

    def _recover_from(self, error: Unreachable, address: str | None, count: int, wait_s: int) -> bool:
        """Return whether to claim again. `count` claims preceded the failed one, and `address` had worked last."""
        is_timeout = isinstance(error, TimedOut) and (count or not wait_s)  # A NAT may drop long polls regularly.
        if is_timeout and not (self._claims.stop.is_set() or self._http.connection.was_suspended):
            self._conditions.report_error("receiving", error)  # The recovery's own timeouts can add up to minutes.
        if not isinstance(error, RequestLost):  # `HttpClient` leaves a claim's repeats to this function.
            return self._http.failover.should_repeat and count + 1 < MAX_ADDRESSES
        if self._claims.stop.is_set() or not self._claims.lost:
            return False
        if self._recover_claim():
            return True
        # The first loss is no fault: an old connection may have died, or the wait was too long for a gateway.
        # A wait of one second cannot shrink further, so then only another address can help.
        return not count and (wait_s != 1 or self._http.session.last_response.address != address)

    def _claim(self, wait_s: int) -> Claim | None:
        """Claim for the projects that can take a command. Return None for a repeat or omitted commands."""
        call = self._call
        if call.upload and (
            self._watcher.crashed_projects - call.postponed or self._outbox.projects_full_of_results() - call.still_full
        ):
            call.upload()  # After the claim, the upload would use up the lease.
            call.still_full = self._outbox.projects_full_of_results()
        if self._watcher.crashed_projects:
            self._claims.size = 1  # A command that kills the process must not use up others' attempts.
        skipped, wait_s = self._plan_claim(wait_s)
        selection, streams = dict[str, object](skip=sorted(skipped)), self._outbox.streams()
        if len(skipped) > MAX_NAMED_PROJECTS:
            others = [stream.project for stream in streams if stream.project not in skipped]
            selection = dict[str, object](only=random.sample(others, min(len(others), MAX_NAMED_PROJECTS)))
        if call.has_threads:
            selection["maxBytes"] = self._claims.max_bytes
        if len(streams) > 1 and not self._downloads.may_be_throttled():
            # An earlier run has abandoned its claim, perhaps because one project's command hangs. So omit them all.
            if call.handler is not None and not self._has_received and self._conditions.get("claiming"):
                selection |= {"omitLarge": True, "maxBytes": 1}
            elif call.has_threads:
                selection["omitLarge"] = True
        try:
            if call.has_threads and len(streams) > 1:
                wait_s = min(wait_s, SHARED_WAIT_S)
                self._http.max_timeout_s = SHARED_TIMEOUT_S + 2 * self._http.latency_s
            claim = self._claims.claim(selection, wait_s)
        finally:
            self._http.max_timeout_s = math.inf
        if not claim:
            return None
        self._conditions.set_service_time(self._http.session.now_ms())
        self._blockers.report_disabled(claim, streams)
        if call.handler is not None:
            self._conditions.clear("receiver")
            self._conditions.expire("claiming", claim.lease_s)  # Until then, an abandoned lease may hide a command.
            self.delay.on_claim(has_short_polls=call.has_threads and uptime_s() < self._claims.short_polls_until_s)
        self._forget_ended(claim, skipped)
        return claim

    def _plan_claim(self, wait_s: int) -> tuple[set[str], int]:
        """Return the projects that the next claim must skip, and a wait that ends before they are due again."""
        call, full = self._call, self._dispatcher.find_full_projects()
        orphaned = self._blockers.find_orphans(self._list_idle_projects(), self.program_timeout_s)
        wait_s = min(wait_s, FULL_WAIT_S) if full else wait_s
        if call.threads:
            wait_s = 0  # A thread's project gets its next command only from a new claim.
        elif unfinished := {*orphaned, *self._claims.downloads, *self._settlements.unconfirmed}:
            retry_s = min(self._retries[each][0] if each in self._retries else 0 for each in unfinished)
            wait_s = min(wait_s, math.ceil(max(BUSY_POLL_S, retry_s - time.monotonic())))
        skipped = {*call.threads, *call.postponed, *self._left_to_application, *self._find_waiting_projects()}
        skipped.update(self._downloads.find_skipped_projects(), orphaned, full, self._dispatcher.find_conflicts())
        skipped.update(self._settlements.slow, self._settlements.find_late_projects())
        if self._keys.are_replaced:  # Every command would fail verification and lose an attempt.
            skipped.update(self._list_projects())
        return skipped, wait_s

    def _find_last_projects(self) -> set[str]:
        """Return the projects that go last in a call without threads, because a command may crash or hang."""
        projects = self._list_projects() if self._call.upload else set[str]()  # Other calls have no second round.
        failed = self._downloads.find_failed_projects(projects)
        return self._watcher.crashed_projects | (failed if failed < projects else set())

    def _find_waiting_projects(self) -> set[str]:
        """Return the crashed projects while a thread runs, because another crash would interrupt that thread's command.

        These projects wait unclaimed, because a crash costs each leased command an attempt.
        Threads may hang or overlap forever, so the wait ends after one lease.
        It starts again whenever the thread of a crashed project starts.
        """
        call, crashed = self._call, self._watcher.crashed_projects
        since_s = max([call.busy_since_s, *(call.threads[each] for each in crashed & {*call.threads})])
        return crashed if call.threads and uptime_s() < since_s + self._claims.lease_s else set()

    def _forget_ended(self, claim: Claim, skipped: set[str]) -> None:
        """Clear the conditions of commands that have ended. The claim would have included any waiting command."""
        unchecked = skipped | {*claim.disabled, *(item.project for item in claim.items if item.attempt > 1)}
        # A full claim may have left out a due command. But under steady traffic, every claim may be full.
        unsettled_s = self._claims.lease_s + LEASE_MARGIN_S if self._claims.had_room(claim) else RETRY_OVERDUE_S
        self._watcher.expire_crashes(unchecked, unsettled_s, RETRY_OVERDUE_S)
        self._failures.expire(unchecked, unsettled_s, self._settlements.unconfirmed)

    def _recover_claim(self) -> bool:
        """Download and handle the commands of lost claims, and return whether there are any."""
        downloads = {each.first.project: each for each in self._claims.recover(self._find_paused_projects())}
        # A project that failed before goes last, because its request may take until the other leases end.
        for project in sorted(downloads, key=lambda project: bool(self._conditions.get(f"commands of {project}"))):
            if project in self._settlements.slow:  # Only that thread may change the project's settlements.
                continue
            if self._call.has_threads:
                if downloads[project].claim.is_harmless:
                    self._call.omitted.add(project)
                self._start_thread(project, partial(self._downloads.fetch_on_own_connection, downloads[project]))
                continue
            try:
                claim = self._downloads.fetch(downloads[project], self._http)
            except Unreachable as error:
                self._call.errors[project] = error
            else:
                if claim:
                    self._handle_claim(claim)
        return bool(downloads)

    def _list_projects(self) -> set[str]:
        """Return the projects that may get commands. A restored service may serve one that the device has left."""
        return {stream.project for stream in self._outbox.streams(with_retained=True)}

    def _list_idle_projects(self) -> set[str]:
        """Return the projects that have no thread."""
        return self._list_projects() - {*self._call.threads}

    def _find_paused_projects(self) -> set[str]:
        """Return the projects whose download or settlements must not be repeated now."""
        if not self._call.has_threads:
            return {*self._settlements.slow, *self._call.errors}
        paused = [project for project, (retry_s, _) in self._retries.copy().items() if time.monotonic() < retry_s]
        return {*self._settlements.slow, *self._call.threads, *paused}

    # Handling

    def _handle_claim(self, claim: Claim) -> None:
        """Handle and settle the commands, or start the threads that do so."""
        call, self._has_received = self._call, True
        if self._conditions.get("receiving") and not self._keys.is_damaged(claim.items[0]):
            self._conditions.clear("receiving")  # The handlers may take long.
        leases, projects = self._secure_leases(claim), dict.fromkeys(item.project for item in claim.items)
        call.report.projects.update(projects)
        # A call with threads or without a handler needs no check, because a sync accompanies it.
        if not (call.handler is None or call.has_threads or self._claims.stop.is_set()):
            self._blockers.check_streams(leases)
        call.leases.update(leases)
        self._claims.unstarted = None  # From here on, each lease gets its own verdict.
        if call.has_threads or self.on_slow:
            waiting = leases
            try:
                for project in projects:
                    own = [lease for lease in leases if lease.delivery.project == project]
                    self._start_thread(project, partial(self._handle_leases, own, leases))
                    waiting = [lease for lease in waiting if lease not in own]
                    if not call.has_threads:
                        self._wait_for_thread(project)
            except DeviceError:  # No thread can start.
                self._conclude(waiting)
                raise
        else:
            try:
                call.is_working_locally = True
                self._handle_leases(leases, leases)
            except BaseException:
                self._conclude(leases)  # A signal may have come outside the loop of `_handle_leases`.
                self._settlements.save()
                raise
            call.is_working_locally = False
        if not call.has_threads:
            self._settle({*projects})

    def _secure_leases(self, claim: Claim) -> list[Lease]:
        """Return the claim's leases, renewed if the download or a suspension has used them up.

        A lease that is not renewed stays late, because its command may have been cancelled or replaced meanwhile.
        """
        latest = claim
        if uptime_s() > claim.last_start_s:
            with suppress(Unreachable):
                renewal = self._claims.list_leases(claim.items[0].token, renew=True)
                self._keys.refresh()  # A key may have been revoked during the download.
                latest = renewal if renewal.lease_s else claim
            if len(claim.items) == 1 and uptime_s() > latest.last_start_s:  # No smaller claim can help.
                problem = f"a command arrives too late to start within its lease of {latest.lease_s:.0f} s"
                advice = "Use a faster link, or ask the service's operator to raise lease_s or cancel the command."
                self._failures.report(claim.items[0], "link_too_slow", problem, advice)
        leases: list[Lease] = []
        for item in claim.items:
            grant = latest if Attempt(item.delivery, item.project, item.attempt) in latest.omitted else claim
            last_start_s = min(grant.last_start_s, claim.sent_s + item.expires_in_s)
            leases.append(Lease(item, last_start_s, grant.sent_s + grant.lease_s, grant.lease_s))
        return leases

    def _must_release(self) -> bool:
        """Whether the call was stopped, and must give back its commands instead of starting them."""
        return self._claims.stop.is_set() and not self._call.finishes_claim

    def _handle_leases(self, leases: list[Lease], claimed: list[Lease]) -> None:
        """Give each lease a verdict, and adapt the claim size. `claimed` has all leases of the same claim."""
        call, report = self._call, self._call.report
        for lease in leases:
            try:
                must_release = self._must_release()
                call.omitted.discard(lease.delivery.project)  # A block that ends may set `stop` from here on.
                lease.verdict = "release" if must_release else self._dispatcher.dispatch(call, lease)
                self._decide(lease)
            except BaseException as error:
                if isinstance(error, Unreachable):  # This includes HandlerNotStarted. No handler has run.
                    lease.verdict = lease.verdict or "release"
                elif not is_interruption(error):  # The command may be the cause, so it must use up its attempts.
                    lease.take()
                self._conclude(leases)
                raise
        released = sum(lease.verdict == "release" for lease in leases)
        is_excused = any(lease.verdict not in ("", "release") for lease in claimed) or self._must_release()
        report.deferred += released
        report.released += released * is_excused
        failed = ("retry", "untrusted") if is_excused else ("retry", "untrusted", "release")
        for lease in leases:
            if lease.verdict in failed or lease.delivery.attempt != 1:  # A connected call can last for days.
                report.has_failed[lease.delivery.project, lease.delivery.sequence] = lease.verdict in failed
        self._claims.size = max(1, len(leases) - released) if released else min(self._claims.size + 1, MAX_CLAIM_SIZE)
        prune_received(self._store)

    def _decide(self, lease: Lease) -> None:
        """Pass the verdict to `Settlements` now, so that an exit during a later handler can save it."""
        self._settlements.add([lease.make_settlement()])
        self._call.leases.discard(lease)

    def _conclude(self, leases: list[Lease]) -> None:
        """After an error, keep the verdicts so far. The commands that have not started keep their attempts."""
        for lease in leases:
            if lease in self._call.leases and lease.conclude():
                self._decide(lease)
                self._dispatcher.clean_up(lease)

    # The projects' threads

    def _start_thread(self, project: str, work: Callable[[], Claim | None]) -> threading.Thread | None:
        """Run `work` and then settle, unless the project has a thread. `_follow_threads` takes the download."""

        def pause(error: DeviceError) -> None:
            pause_s = RETRY_PAUSE_S + min(backoff.pause_after(error), LONGEST_PAUSE_S)
            self._retries[project] = time.monotonic() + pause_s, backoff

        def run() -> None:
            downloaded = None
            try:
                with suppress(IdentityChanged):
                    downloaded = work()
            except DeviceError as error:  # The service offers the remaining commands again.
                earlier = self._conditions.get(subject := f"commands of {project}")
                attempt = earlier.attempt if earlier else 0  # The attempt determines when the command is overdue.
                self._conditions.report_error(subject, error, f"{subject} wait", attempt=attempt)
                pause(error)
                if isinstance(error, HandlerNotStarted) and not self._call.has_threads:
                    self._call.postponed.add(project)  # The call goes on with the other projects.
            except Exception as error:
                if not self.on_slow:
                    raise
                self._call.thread_error = error  # A single run must not end as a success.
            finally:
                try:
                    if self._call.has_threads and project in self._settlements.unconfirmed:
                        with suppress(IdentityChanged):
                            self._settlements.send_on_own_connection(project, is_retry=is_retry)
                except DeviceError as error:
                    pause(error)
                finally:
                    self._call.ended.put((project, downloaded))

        with holding(self._call.lock):  # The dispatcher must reserve room for the new thread's result.
            if project in self._call.threads:
                return None
            is_retry = project in self._retries
            _, backoff = self._retries.pop(project, (0, Backoff()))
            thread = start_timer(0, run)
            if not self._call.threads:
                self._call.busy_since_s = uptime_s()
            self._call.threads[project] = uptime_s()
            return thread

    def _follow_threads(self) -> None:
        """Claim until all threads have ended. No error may release the lock while a handler runs."""
        busy, pause_s, backoff, failure = self._call.threads, BUSY_POLL_S, Backoff(), None
        while busy:
            downloaded, least_s = None, DOWNLOAD_POLL_S if self._downloads.connections else 0
            with suppress(Empty):
                project, downloaded = self._call.ended.get(timeout=max(pause_s, least_s))
                del busy[project]
                if not downloaded:
                    self._call.omitted.discard(project)
            if not downloaded and not (busy and self._call.ended.empty()):
                continue  # One claim serves all projects that have finished. On a slow link, each claim takes long.
            try:
                # `watch` must not clear the condition without a request.
                if downloaded or (self._call.may_claim and self._list_idle_projects()):
                    with self._conditions.watch("receiving", self._claims.stop):
                        if downloaded:
                            self._handle_claim(downloaded)
                        if self._list_idle_projects():
                            self._claim_and_handle(0)
                    pause_s, backoff, failure = BUSY_POLL_S, Backoff(), None
                elif self._list_idle_projects():
                    self._claim_and_handle(0)  # This only repeats settlements and downloads.
            except Exception as error:  # noqa: BLE001 - it is reported as a condition
                pause_s, failure = BUSY_POLL_S + backoff.pause_after(error), error
        if self.on_slow and isinstance(failure, Unreachable):
            failure = None  # The outage may have ended. The caller claims again, because a command has run.
        if failure := self._call.thread_error or failure:  # The caller would otherwise clear the condition.
            raise failure

    def _wait_for_thread(self, project: str) -> None:
        """Wait for the only thread. Once the handlers have been slow, switch to threads for the rest of the call."""
        call, started_s = self._call, time.monotonic()
        try:
            call.ended.get(timeout=max(0, SLOW_HANDLER_S - call.waited_s))
        except Empty:
            # The handler may hang forever. Projects that were waiting for the end of this call must continue now.
            call.has_threads, call.postponed, call.errors, self._claims.stop = True, set(), {}, threading.Event()
            if self.on_slow:
                self.on_slow()
        else:
            del call.threads[project]
            call.waited_s += time.monotonic() - started_s
            call.errors.pop(project, None)  # An earlier failure must not hold back the new settlements.

    # Settling

    def _settle(self, handled: set[str]) -> None:
        """Send the settlements of the `handled` projects, and those of the projects that are not paused."""
        paused, failures = self._find_paused_projects() - handled, 0
        claim_at_s = time.monotonic() + HEAD_START_S
        for project in [project for project in self._settlements.unconfirmed.copy() if project not in paused]:
            if self._call.has_threads:
                if thread := self._start_thread(project, lambda: None):
                    thread.join(max(0, claim_at_s - time.monotonic()))
                continue
            self._call.errors.pop(project, None)
            try:
                if self._has_other_projects():
                    self._settlements.send_in_thread(project, self._call.errors, is_retry=project not in handled)
                else:
                    self._settlements.send(project, self._http)
            except Unreachable as error:
                self._call.errors[project] = error
            failures += project in self._call.errors or project in self._settlements.slow
            if failures > 1:  # In an outage, the waits of all projects would add up.
                return

    def _has_other_projects(self) -> bool:
        """Whether commands of other projects may run during a settlement. After a crash, they could lose it."""
        return self._call.handler is not None and len(self._list_projects()) > 1 and not self._watcher.crashed_projects

    def _follow_settlements(self) -> None:
        """Serve the other projects until the slow settlements have ended. A later call takes over any that remain."""
        call, stop, uploaded = self._call, self._claims.stop, 0
        max_claimed = call.report.claimed + MAX_CLAIMS
        while self._settlements.slow and not (call.has_threads or stop.is_set()) and call.report.claimed < max_claimed:
            if call.upload and call.report.claimed > uploaded:
                uploaded = call.report.claimed
                call.upload()
            self._settlements.wait_for(next(iter(self._settlements.slow.values())), BUSY_POLL_S)
            self._claim_and_handle(0)
        if call.finishes_claim and not call.has_threads:  # The program may exit after this call.
            for thread in self._settlements.slow.values():
                thread.join()

    def _settle_at_next_address(self) -> None:
        """Repeat failed settlements before the call ends. The next process would start at the same address again."""
        errors, connection, abandoned = self._call.errors, self._http.connection, 0
        for _ in range(2 * MAX_ADDRESSES if connection.has_other_address else 0):  # See rule 2 of `failover`.
            failed = {project: errors[project] for project in errors.keys() & self._settlements.unconfirmed.keys()}
            http = self._settlements.spare if self._has_other_projects() else self._http
            abandoned += not http.failover.has_stayed
            if not failed or abandoned >= min(len(connection.addresses), MAX_ADDRESSES) or self._claims.stop.is_set():
                return
            if http.connection.address != connection.address:  # Working claims would draw the settlements back.
                self._http.leave_address(RequestLost("a settlement has failed"))
            for project in failed:
                del errors[project]
            try:
                self._claim_and_handle(0)
                self._follow_settlements()
            except Unreachable as error:  # The caller must still upload the results, and report the first fault.
                errors |= {name: failed[name] if name in self._settlements.unconfirmed else error for name in failed}
                return

    # Stopping. Other threads and signal handlers call these methods while a call runs.

    @property
    def is_handling(self) -> bool:
        """Whether a handler is running."""
        return bool(self._watcher.running)

    @property
    def is_awaiting_response(self) -> bool:
        """Whether a call is running, and waits neither for a handler nor for a new command."""
        return self._call.thread_id is not None and not self.is_handling and uptime_s() >= self._claims.poll_ends_s

    def is_serving_other(self, stop: threading.Event) -> bool:
        """Whether a call is running that `stop` does not end, such as the call of another `connected()` block."""
        return self._call.thread_id is not None and self._claims.stop is not stop

    def find_connection(self, stop: threading.Event) -> HttpClient | None:
        """Return a connection of a project's thread, or else that of the claims. Return None during another call."""
        in_threads = self._downloads.connections | self._settlements.connections
        return None if self.is_serving_other(stop) else next(iter(in_threads.values()), self._http)

    def finish_downloads(self) -> bool:
        """Return whether commands that a claim has omitted are still to start. If so, the call makes no new claim."""
        if not (call := self._call).omitted:
            return False  # A call that has made no request yet would end as a success, and hide an outage.
        call.may_claim = False
        return True

    def abort_downloads(self) -> None:
        """End the downloads in the projects' threads if their call was stopped. Another block's call goes on."""
        if self._claims.stop.is_set():
            for http in self._downloads.connections.copy().values():
                http.close()

    def report_interruption(self, cause: str) -> None:
        """Report an abandoned call. A short run may end before any request times out, and would leave no condition."""
        self._has_received = False
        if is_waiting_for_keyring(self._call.thread_id):
            text = f"receiving: {cause} while it waited for the system's keyring"
            self._conditions.report("claiming", "interrupted", text, KEYRING_ADVICE)
        elif "receiving" not in self._conditions.logged:
            text = f"receiving: {cause} while it waited for the service"
            self._conditions.report("claiming", "interrupted", text, INTERRUPTED_ADVICE)

    def report_abandoned_requests(self) -> None:
        """Report the requests that a stop is about to abort. Otherwise short runs would leave no condition."""
        if not self._claims.stop.is_set():
            return
        if 0 < self._claims.poll_ends_s <= uptime_s():  # A claim is in flight, and it does not wait for a command.
            self.report_interruption(BLOCK_ENDED)
        for project in self._settlements.connections.copy():
            if (subject := f"settling in {project}") not in self._conditions.logged:
                text = f"{subject}: {BLOCK_ENDED} while it waited for the service"
                self._conditions.report(subject, "interrupted", text, INTERRUPTED_ADVICE)

    def prepare_exit(self) -> None:
        """Wait for the results that other threads are recording, and let no further command start."""
        self._store.is_stopping = True  # A result that cannot enter the outbox soon goes into the reserved file.
        self._call.lock.acquire(timeout=RECORD_WAIT_S)  # The lock is never released.

    def release_unstarted(self) -> None:
        """Before an immediate exit, save the verdicts so far, and a release for each command that waits."""
        call = self._call
        further = [lease.make_settlement() for lease in call.leases.copy() if lease.conclude()]
        is_blocked_by_settlement = self._settlements.may_hang and not (further or call.threads or self.is_handling)
        if call.thread_id is not None and not is_blocked_by_settlement:
            self._settlements.save(*further)

    def release_missing(self, *, is_call_abandoned: bool) -> None:
        """After a stop, try to release the commands that were claimed but have not arrived.

        An abandoned call still holds the lock, and the process may exit before that call releases them.
        """
        if is_call_abandoned:
            self._claims.release_missing(self._find_unsettled())
        elif (self._claims.lost or self._claims.downloads) and not self._call.has_tried_release:
            with suppress(DeviceError), self._home.lock("receiving", timeout_s=0):
                self._claims.release_missing(self._find_unsettled())

    def _find_unsettled(self) -> set[tuple[str, str]]:
        """Return the project and token of each command that has arrived, until the service confirms its verdict."""
        # Another thread may be moving a lease from the first collection to the second, so read them in that order.
        undecided = {(lease.delivery.project, lease.delivery.token) for lease in self._call.leases.copy()}
        unconfirmed = self._settlements.unconfirmed.copy().items()
        return undecided | {(project, str(item["token"])) for project, own in unconfirmed for _, item in own}

    def close(self) -> None:
        """Close the connections for settlements."""
        self._settlements.close()
