"""Receiving commands: claim, verify, skip duplicates, run the handler, record the result, settle.

The handler sees a command again only if the process crashes before the result is on disk. Duplicates are detected by
idempotency key and content, because a restored service can reuse a sequence, or sign a command again. One process
receives at a time.

A connected device handles each project's commands in a thread of their own. While that thread runs, claims skip the
project, which keeps its commands in order and leaves their attempts unused. The commands of a lost claim are also
downloaded in that thread, because the download may hang again.

After a crash, any command that was running may be the cause. The affected projects run one at a time.
Without threads, these projects run last, and everything that has finished is settled and uploaded before each of them.
"""

import math
import random
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from queue import Empty, SimpleQueue
from typing import Any, Final
from uuid import uuid4

import msgspec

from postseal import tracing
from postseal.device.commands import Command, Handlers, fingerprint, result_event, run_handler
from postseal.device.events import ANY_KIND, decode_payload
from postseal.device.handling import Attempt, Watcher
from postseal.device.home import FileLock, Home, IdentityChanged
from postseal.device.http import CLAIM_PATH, Backoff, HttpClient
from postseal.device.identity import Renewer, read_identity
from postseal.device.logs import get_logger
from postseal.device.outbox import Outbox
from postseal.device.responses import ForeignResponse, HiddenConflict, HiddenRefusal, Response, Throttled
from postseal.device.results import Result, Results
from postseal.device.store import Store, retry_repaired
from postseal.device.sync import name_projects
from postseal.device.system import start_timer, uptime_s
from postseal.device.trust import TrustedKeys
from postseal.errors import (
    RETRIES,
    DeviceError,
    HomeUnusable,
    NotEnrolled,
    OutboxFull,
    Reason,
    Refused,
    RequestLost,
    Unreachable,
)
from postseal.wire.envelope import MAX_INTEGER, unwrap
from postseal.wire.payload import OUTBOX_RETRY, RESULT_KEY_PREFIX, open_delivery

FIRST_CLAIM_SIZE: Final = 5  # A slow link transfers this many deliveries within their lease.
MAX_CLAIM_SIZE: Final = 20
MAX_SETTLEMENTS: Final = 100
MAX_NAMED_PROJECTS: Final = 200  # This many of the longest names fit into a claim of 16 KiB.
DOWNLOAD_TRIES: Final = 8
BRIEF_FAULT_S: Final = 10.0  # These tries must leave most of the lease to the other projects' downloads.
MAX_CLAIMS: Final = 100  # Per call. An ordered destination hands out one command per claim.
CLAIM_LEADS_MS: Final = (10**7, 10**9, 10**11, 10**13)  # From 3 hours to 300 years ahead of the clock.
LEASE_MARGIN_S: Final = 5.0  # No handler starts this close to the end of the lease.
MAX_WAIT_S: Final = 30
BUSY_POLL_S: Final = 1.0  # The time between claims while a handler runs.
DOWNLOAD_POLL_S: Final = 5.0  # Applies instead during a download, which may need all of a slow link.
SHARED_WAIT_S: Final = 10  # The long poll of a connected device with several projects.
SHARED_TIMEOUT_S: Final = 15.0  # All projects wait for that poll, so it counts as lost after this time.
SHORT_POLLS_S: Final = 600.0  # How long claims do not wait, after a gateway has throttled requests during a long poll.
SHORT_POLL_PAUSE_S: Final = 5.0  # The time between these claims.
MAX_FURTHER_FAILURES: Final = 10  # Conditions for failing commands, beyond the first command of each project.
RETRY_OVERDUE_S: Final = 7_200.0  # A failed command that stays away for this long has expired or was cancelled.
DEDUPLICATION_WINDOW: Final = 100_000  # Events, about 15 MB. Only a restored service resends older ones.

_Settlements = list[tuple[float, dict[str, object]]]  # Each has the end of its lease.

_log = get_logger("postseal.device")


@dataclass(slots=True)
class ReceiveReport:
    """The result of one call, in numbers of commands. The service offers deferred commands again."""

    handled: int = 0
    duplicates: int = 0
    deferred: int = 0
    rejected: int = 0
    released: int = 0  # The deferred commands that did not start, usually because an earlier handler was slow.
    projects: set[str] = field(default_factory=set[str], compare=False, repr=False)  # The projects of these commands.

    @property
    def claimed(self) -> int:
        """The total."""
        return self.handled + self.duplicates + self.deferred + self.rejected


class _Delivery(Attempt, frozen=True):
    sequence: int
    token: str
    envelope: msgspec.Raw
    ordered: bool = False
    expires_in_s: float = msgspec.field(default=math.inf, name="expiresInS")  # Counted from the response.
    traceparent: str | None = None


class _Claim(msgspec.Struct, frozen=True, rename="camel"):
    items: list[_Delivery]
    lease_s: float  # Counted from the response, because the clocks may differ.
    disabled: tuple[str, ...] = ()
    omitted: tuple[Attempt, ...] = ()
    sent_s: float = 0.0  # When the service sent the response, by `uptime_s`. `_read_claim` sets it.

    @property
    def last_start_s(self) -> float:
        """The last time within the lease at which a handler may start."""
        return self.sent_s + max(self.lease_s - LEASE_MARGIN_S, self.lease_s / 2)


def _own_subject(attempt: Attempt) -> str:
    return f"failed command {attempt.delivery} in {attempt.project}"


def _repeat_after_brief_faults(download: Callable[[], _Claim], stop: threading.Event) -> _Claim | None:
    """Repeat a download after a gateway's rate limit or outage. If that fault lasts, the command may be its cause."""
    backoff, tries, until_s = Backoff(), 0, uptime_s() + BRIEF_FAULT_S
    while not stop.is_set():
        try:
            return download()
        except ForeignResponse as error:
            tries += 1
            is_brief = isinstance(error, Throttled) or error.status >= HTTPStatus.INTERNAL_SERVER_ERROR
            if not is_brief or tries == DOWNLOAD_TRIES or uptime_s() > until_s:
                raise
        stop.wait(backoff.pause_s(None))
    return None


def _read_claim(response: Response, token: str) -> _Claim:
    claim = response.read(_Claim, lambda claim: all(item.token == token for item in claim.items))
    return msgspec.structs.replace(claim, sent_s=response.sent_s)


@dataclass(frozen=True, slots=True)
class _Lease:
    """A delivery with its deadlines, by `uptime_s`."""

    delivery: _Delivery
    last_start_s: float  # The delivery's expiry also limits this.
    ends_s: float
    duration_s: float

    @property
    def is_late(self) -> bool:
        return uptime_s() > self.last_start_s


class _Settled(msgspec.Struct, frozen=True):
    project: str
    sequence: int
    fenced: bool


class _SettledList(msgspec.Struct, frozen=True):
    items: list[_Settled]


def confirm_settlements(response: Response, items: Iterable[Mapping[str, object]]) -> None:
    """Raise Unreachable unless the response has a result for each of these settlements."""
    sent = [(item["project"], item["sequence"]) for item in items]
    response.read(_SettledList, lambda settled: [(each.project, each.sequence) for each in settled.items] == sent)


_Ended = tuple[str, _Settlements, _Claim | None]  # A thread's project, settlements and downloaded claim.


@dataclass(slots=True)
class _RunningHandlers:
    """The state that a receiver shares with its threads while it holds the `receiving` lock."""

    has_threads: bool = False
    stop: threading.Event | None = None
    upload: Callable[[], object] | None = None  # Sends the stored results.
    postponed: set[str] = field(default_factory=set[str])  # Crashed projects, which are handled last.
    projects: set[str] = field(default_factory=set[str])  # The projects that have a thread.
    started_s: dict[str, float] = field(default_factory=dict[str, float])  # When each of these threads started.
    busy_since_s: float = 0.0  # The start of the current period with at least one thread.
    downloads: dict[str, HttpClient] = field(default_factory=dict[str, HttpClient])  # By project.
    ended: SimpleQueue[_Ended] = field(default_factory=SimpleQueue[_Ended])
    lock: threading.Lock = field(default_factory=threading.Lock)  # Guards the waiting results.


class Receiver:
    """Receives the commands of one device."""

    def __init__(
        self, home: Home, store: Store, outbox: Outbox, http: HttpClient, renewer: Renewer, results: Results
    ) -> None:
        self._outbox, self._results = outbox, results
        self._home, self._store, self._http, self._renewer = home, store, http, renewer
        self._conditions, self._keys = home.conditions, TrustedKeys(store, http, home.conditions)
        self._claim_size = FIRST_CLAIM_SIZE  # Adapts to how many deliveries the handler completes within a lease.
        self._max_wait_s = MAX_WAIT_S  # Adapts to proxies that end long polls.
        self._short_polls_until_s = 0.0  # A gateway may allow only one connection, which uploads need too.
        self._claim_number, self._claim_token = 0, ""  # A repeat of the latest claim sends both again.
        self._later_numbers = 0  # Renewals and listings of the latest claim take numbers that may never arrive.
        self._is_claim_lost = False  # The latest claim may have leases that this device has not seen.
        self._is_claim_unconfirmed = False  # The latest claim got no response or `unavailable`. It may have committed.
        self._was_claim_throttled = False
        self._lease_s = 60.0  # The service's lease duration.
        self._leases_end_s = 0.0  # The leases of the latest claim end by this time.
        self._skipped_until_s: dict[str, float] = {}  # Projects whose commands did not get through.
        self._skipped: set[str] = set()  # Projects that the latest claim left out.
        self._left_to_application: set[str] = set()  # Projects that `receive_built_in` skips.
        self._unconfirmed: _Settlements = []
        self._handlers, self._watcher = _RunningHandlers(), Watcher(home)

    @property
    def is_handling(self) -> bool:
        """Whether a handler is running."""
        return bool(self._watcher.running)

    def receive(
        self,
        handler: Handlers | None,
        *,
        wait_s: int,
        stop: threading.Event,
        in_threads: bool = False,
        upload: Callable[[], object] | None = None,
    ) -> ReceiveReport:
        """Claim and handle commands, unless `stop` is set. Without `handler`, only built-in commands are handled.

        With `upload`, the crashed projects go last, and `upload` runs before each claim that includes them.
        """
        report, is_short_poll = ReceiveReport(), in_threads and uptime_s() < self._short_polls_until_s
        self._settle_without_lock()
        # Lock before claiming: deliveries that wait for another process's handler would use up their attempts.
        with (
            self._conditions.watch("receiving", stop),
            self._home.lock("receiving", stop, waits=handler is not None) as is_locked,
        ):
            if is_locked:
                self._handlers = _RunningHandlers(in_threads, stop, upload)
                self._watcher.resume()
                try:
                    if upload and self._watcher.crashed_projects:
                        self._handlers.postponed = self._watcher.crashed_projects
                        self._claim_and_handle(handler, 0, report, stop)
                        self._handlers.postponed = set()
                    wait_s = 0 if report.claimed or is_short_poll else min(wait_s, self._max_wait_s)
                    self._claim_and_handle(handler, wait_s, report, stop)
                finally:
                    self._follow_threads(handler, report, stop)
        if is_short_poll and not report.claimed:
            stop.wait(SHORT_POLL_PAUSE_S)
        return report

    def _settle_without_lock(self) -> None:
        """Repeat the unconfirmed settlements if another process has taken the lock, because it does not know them.

        Only the lock's holder may change the list, so they are repeated until their leases end.
        """
        items = [settlement for lease_ends_s, settlement in self._unconfirmed.copy() if lease_ends_s > uptime_s()]
        if items and FileLock(self._home.root / "receiving").is_held():
            with suppress(DeviceError):
                self._post("/v1/deliveries/settle", {"items": items})

    def receive_built_in(self, skip: Iterable[str], stop: threading.Event) -> bool:
        """Claim one command outside the projects in `skip`, and return whether it was handled.

        A larger claim could spend minutes on downloading the application's commands, only to release them.
        """
        self._left_to_application, self._claim_size = set(skip), 1
        return self.receive(None, wait_s=0, stop=stop).handled > 0

    def abort_downloads(self) -> None:
        """End the downloads in the projects' threads. The caller has set `stop`."""
        for http in self._handlers.downloads.copy().values():
            http.close()

    def find_connecting_download(self) -> HttpClient | None:
        """Return a download that `abort_downloads` cannot end yet."""
        return next((http for http in self._handlers.downloads.copy().values() if http.connection.is_connecting), None)

    def _follow_threads(self, handler: Handlers | None, report: ReceiveReport, stop: threading.Event) -> None:
        """Settle and claim until all threads have ended. No error may release the lock while a handler runs."""
        busy, pause_s, backoff = self._handlers.projects, BUSY_POLL_S, Backoff()
        while busy:
            downloaded, least_s = None, DOWNLOAD_POLL_S if self._handlers.downloads else 0
            with suppress(Empty):
                project, settlements, downloaded = self._handlers.ended.get(timeout=max(pause_s, least_s))
                self._unconfirmed += settlements
                busy.remove(project)
            if not busy and not downloaded:
                self._settle([])
                return
            try:
                with self._conditions.watch("receiving", stop):
                    if downloaded:
                        self._handle_claim(downloaded, handler, report, stop)
                    if self._list_projects() - busy:
                        self._claim_and_handle(handler, 0, report, stop)  # A long poll would delay the settlements.
                pause_s, backoff = BUSY_POLL_S, Backoff()
            except Exception as error:  # noqa: BLE001 - it is reported as a condition
                pause_s = BUSY_POLL_S + backoff.pause_s(error.retry_after_s if isinstance(error, Unreachable) else None)

    def _claim_and_handle(
        self, handler: Handlers | None, wait_s: int, report: ReceiveReport, stop: threading.Event
    ) -> None:
        """Claim again for as long as a settlement may have freed the next command."""
        self._keys.resume(identity := read_identity(self._store))
        with self._handlers.lock:
            self._results.resume(identity)
        for count in range(MAX_CLAIMS):
            if stop.is_set():
                return
            self._require_room()
            self._keys.refresh()
            settle_error = self._settle_unconfirmed()  # The claim would count their expired leases as failures.
            if self._is_claim_lost and self._recover_claim(handler, report, stop):
                continue
            try:
                claim = self._claim(0 if count else wait_s)
            except RequestLost:
                may_wait_less = wait_s > 1 and not count  # A gateway's timeout is no fault while the wait can shrink.
                if stop.is_set() or not self._is_claim_lost:
                    raise
                if not (self._recover_claim(handler, report, stop) or may_wait_less):
                    raise
                continue
            if self._is_claim_lost:
                continue
            if handler is not None:
                self._conditions.clear("receiver")
            if not claim.items:
                self._forget_ended_commands(self._skipped | set(claim.disabled))
                if settle_error:  # The claim may be empty only because an unsettled command holds back the others.
                    raise settle_error
                return
            may_have_more = self._watcher.crashed_projects or any(item.ordered for item in claim.items)
            deferred_before = report.deferred
            self._handle_claim(claim, handler, report, stop)
            is_stuck = report.deferred - deferred_before == len(claim.items)
            if is_stuck or handler is None or self._handlers.has_threads or not may_have_more:
                return

    def _settle_unconfirmed(self) -> Unreachable | None:
        """Return the error instead of raising it, because other commands may still get through."""
        try:
            if self._unconfirmed:
                self._settle([])
        except Unreachable as error:
            return error
        return None

    def _require_room(self) -> None:
        """Raise unless the result of another command can be stored."""
        try:
            self._store.require_writable()
        except (OutboxFull, HomeUnusable):
            with self._handlers.lock:
                if not self._results.is_writable():
                    raise  # A command that cannot be recorded could run again.
        if not self._has_room():
            if self._results.is_unreadable():
                problem = f"{self._home.results} cannot be read, so a command could run twice"
                raise HomeUnusable(problem, "Check its owner, and this disk: see `dmesg`. To go on, delete the file.")
            if not self._results.waiting():
                problem = f"{self._home.results} cannot be allocated, so a command could run twice"
                raise OutboxFull(problem, "Free some space, and check that this account can write the file.")
            problem = "too many results of commands wait outside the outbox"
            raise OutboxFull(problem, "Fix the cause that `postseal device status` shows for them.")

    def _record(self, result: Result) -> str:
        """Store a result and return its verdict. The service must keep a command that the disk does not record."""
        with self._handlers.lock:
            if not self._results.store(result):
                return "retry"
        return "reject" if result.is_rejected else "delivered"

    def _has_room(self) -> bool:
        with self._handlers.lock:
            return self._results.has_room(max(1, len(self._handlers.projects)))

    def _forget_ended_commands(self, unchecked: set[str]) -> None:
        """After an empty claim, clear the conditions about overdue commands outside the `unchecked` projects."""
        self._watcher.expire_crashes(unchecked, RETRY_OVERDUE_S)
        for condition in self._conditions.current():
            prefix, _, project = condition.subject.rpartition(" ")
            if prefix.startswith(("commands of", "failed command ")) and project not in unchecked:
                self._conditions.expire(condition.subject, RETRY_OVERDUE_S)

    def _claim(self, wait_s: int) -> _Claim:
        if self._handlers.upload and self._watcher.crashed_projects - self._handlers.postponed:
            self._handlers.upload()  # After the claim, the upload would use up the lease.
        started_s = uptime_s()
        try:
            if self._handlers.has_threads and len(self._outbox.streams()) > 1:
                wait_s, self._http.max_timeout_s = min(wait_s, SHARED_WAIT_S), SHARED_TIMEOUT_S
            response = self._post_claim(wait_s)
            if response.problem and response.problem.highest == self._claim_number:
                # A proxy or the HTTP client repeated the claim. After a gateway's timeout, the first one still waits.
                if uptime_s() - started_s < wait_s:
                    self._is_claim_lost, self._max_wait_s = True, max(1, wait_s // 2)
                elif uptime_s() - started_s > self._lease_s:  # A suspension may have outlasted the claim's leases.
                    self._is_claim_lost = True
                return _Claim([], math.inf)
            self._is_claim_lost = self._is_claim_unconfirmed = response.reason == Reason.UNAVAILABLE
            claim = _read_claim(response, self._claim_token)
        except RequestLost as error:
            # Under a strict rate limit, recovering every throttled claim would take all requests that get through.
            # If a repeated 503 hides a claim that has committed, its commands lose an attempt.
            is_throttled = isinstance(error, Throttled)
            self._is_claim_lost = self._is_claim_unconfirmed = not (is_throttled and self._was_claim_throttled)
            self._was_claim_throttled = is_throttled
            self._claim_size, self._max_wait_s = max(1, self._claim_size // 2), max(1, wait_s // 2)
            raise
        finally:
            self._http.max_timeout_s, self._leases_end_s = math.inf, uptime_s() + wait_s + self._lease_s
        # Drop the settlements of expired leases, which may never get through. The service offers those commands again.
        self._unconfirmed = [each for each in self._unconfirmed if each[0] > started_s]
        self._was_claim_throttled = False
        self._max_wait_s, self._lease_s = min(self._max_wait_s + bool(wait_s), MAX_WAIT_S), claim.lease_s
        if wait_s and self._http.session.throttled_s > started_s:  # In an outage, the claim would have failed too.
            self._short_polls_until_s = uptime_s() + SHORT_POLLS_S
        if claim.disabled:
            problem = f"deliveries to this device are disabled in {name_projects(claim.disabled)}"
            advice = (
                "Ask an operator to enable the destination. If it was deleted, enrol again with a code from"
                " `postseal device invite --add-key`. A retired device needs a new name and code."
            )
            self._conditions.report("destination", "destination_disabled", problem, advice)
        else:
            self._conditions.clear("destination")
        return claim

    def _post_claim(self, wait_s: int) -> Response:
        """Claim numbers must increase. They follow the service's clock, because a proxy may hide `claim_repeated`."""
        latest = self._claim_number + self._later_numbers
        self._claim_number = max(latest % MAX_INTEGER + 1, self._http.session.now_ms())
        self._claim_token, self._later_numbers = str(uuid4()), 0
        skipped = {project for project, until_s in self._skipped_until_s.copy().items() if time.monotonic() < until_s}
        if orphaned := self._find_orphans():
            wait_s = min(wait_s, math.ceil(BUSY_POLL_S))
        skipped |= self._handlers.projects | self._left_to_application | orphaned | self._find_waiting_projects()
        skipped |= self._handlers.postponed
        self._skipped = skipped
        if self._watcher.crashed_projects:
            self._claim_size = 1  # A command that kills the process must not use up others' attempts.
        document = self._describe_claim() | {"wait": wait_s}
        if len(skipped) <= MAX_NAMED_PROJECTS:
            document["skip"] = sorted(skipped)
        else:
            others = [stream.project for stream in self._outbox.streams() if stream.project not in skipped]
            document["only"] = random.sample(others, min(len(others), MAX_NAMED_PROJECTS))
        response = self._post_with_leads(document, wait_s)
        if response.problem and response.reason == Reason.CLAIM_REPEATED:
            if response.problem.highest == MAX_INTEGER:
                advice = "Another program has used the key. Run `postseal device rotate-key`, and revoke the old key."
                raise NotEnrolled("the claim numbers of this device's key are used up", advice, code=response.reason)
            if response.problem.highest != self._claim_number or not wait_s:
                self._claim_number = document["number"] = response.problem.highest + 1
                response = self._post(CLAIM_PATH, document, wait_s)
        return response

    def _post_with_leads(self, claim: dict[str, Any], wait_s: int) -> Response:
        """Repeat a claim with higher numbers while a proxy's 409 may hide `claim_repeated`.

        A lead counts from the clock, so the same lead works after a restart, and the numbers are never used up.
        """
        for lead_ms in CLAIM_LEADS_MS:
            with suppress(HiddenConflict):
                return self._post(CLAIM_PATH, claim, wait_s)
            self._claim_number = claim["number"] = max(self._claim_number, self._http.session.now_ms() + lead_ms)
        return self._post(CLAIM_PATH, claim, wait_s)

    def _list_projects(self) -> set[str]:
        """Return the projects that may get commands. A restored service may serve one that the device has left."""
        return {stream.project for stream in self._outbox.streams(with_retained=True)}

    def _find_waiting_projects(self) -> set[str]:
        """Return the crashed projects while a thread runs. They wait unclaimed, because a crash costs an attempt.

        Threads may hang or overlap forever, so the wait lasts for one lease. A crashed project's thread restarts it.
        """
        handlers, crashed = self._handlers, self._watcher.crashed_projects
        since_s = max([handlers.busy_since_s, *(handlers.started_s[each] for each in handlers.projects & crashed)])
        return crashed if handlers.projects and uptime_s() < since_s + self._lease_s else set()

    def _find_orphans(self) -> set[str]:
        """Report and return the projects whose `--exec` program has outlived an earlier receiver."""
        orphaned: set[str] = set()
        for project in self._list_projects() - self._handlers.projects:
            file, subject = self._home.program_lock(project), f"program in {project}"
            if (lock := FileLock(file)).is_held():
                orphaned.add(project)
                problem = f"commands of {project} wait until the program of an earlier receiver has ended"
                advice = f"If it hangs, end process {lock.holder_pid or f'that has {file} open'}."
                self._conditions.report(subject, "program_running", problem, advice)
            else:
                self._conditions.clear(subject)
        return orphaned

    def _describe_claim(self) -> dict[str, Any]:
        return {"limit": self._claim_size, "number": self._claim_number, "token": self._claim_token}

    def _describe_listing(self, token: str) -> dict[str, Any]:
        """Describe a claim that only lists the token's leases. Its new number keeps earlier claims from leasing."""
        self._later_numbers += 1
        return {"number": self._claim_number + self._later_numbers, "token": token, "only": []}

    def _renew_claim(self, token: str) -> _Claim:
        """Restart the leases with this token. The response lists them in `omitted`."""
        return _read_claim(self._post(CLAIM_PATH, self._describe_listing(token) | {"renew": True}), token)

    def _recover_claim(self, handler: Handlers | None, report: ReceiveReport, stop: threading.Event) -> bool:
        """Fetch and handle the leases of a lost claim by project, because a firewall may refuse a single command.

        Return whether the claim had any leases. After an error the claim stays lost until its leases have ended.
        """

        def download(project: str, http: HttpClient) -> _Claim | None:
            try:
                claim = _repeat_after_brief_faults(partial(self._repeat_claim, lost | {"only": [project]}, http), stop)
            except RequestLost as error:
                if not stop.is_set():
                    self._skip_project(first[project], error, listing.lease_s)
                return None
            return claim if claim and claim.items else None

        if self._is_claim_unconfirmed:  # An outage or a slow download may outlast the leases, and cost an attempt.
            self._renew_lost_claim()
        lost = self._describe_claim()
        self._is_claim_lost &= uptime_s() < self._leases_end_s
        listing = self._repeat_claim(self._describe_listing(self._claim_token), self._http)
        first = {attempt.project: attempt for attempt in reversed(listing.omitted)}
        if first and not self._handlers.has_threads:  # Each download may hang. A thread reports its own failure.
            text = f"receiving: commands of {name_projects(first)} were lost in transit"
            advice = f"{RETRIES} check the link's speed, and look for a firewall or proxy."
            self._conditions.report("receiving", "unreachable", text, advice)
        # A project that failed before goes last, because its request may take until the other leases end.
        for project in sorted(first, key=lambda project: bool(self._conditions.get(f"commands of {project}"))):
            if self._handlers.has_threads:
                self._start_download(project, partial(download, project), listing.last_start_s, stop)
            elif claim := download(project, self._http):
                self._handle_claim(claim, handler, report, stop)
        self._is_claim_lost = False
        return bool(first)

    def _repeat_claim(self, document: dict[str, Any], http: HttpClient) -> _Claim:
        """Send a request about an earlier claim. The result is empty if a newer claim has replaced that claim."""
        response = self._post(CLAIM_PATH, document, http=http)
        return _Claim([], 0) if response.reason == Reason.CLAIM_REPEATED else _read_claim(response, document["token"])

    def _renew_lost_claim(self) -> None:
        """Raise during an outage, so that a later call renews. Otherwise give up: a firewall may refuse renewals."""
        for _ in range(2):  # An outage may end between the renewal and the check.
            try:
                self._repeat_claim(self._describe_listing(self._claim_token) | {"renew": True}, self._http)
                break
            except RequestLost:
                if self._is_service_down():
                    raise
        self._is_claim_unconfirmed, self._leases_end_s = False, uptime_s() + self._lease_s

    def _is_service_down(self) -> bool:
        try:
            return self._http.get("/v1/keys").reason == Reason.UNAVAILABLE
        except Unreachable as error:
            return not isinstance(error, HiddenRefusal)

    def _start_download(
        self, project: str, download: Callable[[HttpClient], _Claim | None], until_s: float, stop: threading.Event
    ) -> None:
        """Download in the project's thread, and retry until `until_s`: later claims cannot fetch these commands."""

        def run(_settlements: _Settlements) -> _Claim | None:
            http = self._handlers.downloads[project] = HttpClient(self._http.session)
            backoff = Backoff()
            try:
                while True:
                    try:
                        return download(http)
                    except Unreachable as error:
                        if uptime_s() > until_s:
                            raise
                        stop.wait(backoff.pause_s(error.retry_after_s))
            finally:
                del self._handlers.downloads[project]
                http.close()

        self._start_thread(project, run)

    def _skip_project(self, attempt: Attempt, error: RequestLost, lease_s: float) -> None:
        """Report a command that does not get through, and leave its project out of the claims for one lease.

        The pause gives the other projects a turn, and lets a single `receive` return.
        A connected device with one project does not pause.
        """
        retry = "when the service repeats the command"
        if not self._handlers.has_threads or len(self._outbox.streams()) > 1:
            self._skipped_until_s[attempt.project] = time.monotonic() + lease_s
            retry = time.strftime("after %Y-%m-%d %H:%M:%SZ", time.gmtime(time.time() + lease_s))
        problem, code, advice = f"a command does not get through ({error.problem})", error.code, error.advice
        if code != "link_too_slow":
            code = "command_blocked"
            advice = "Look for a very slow link, or a firewall or proxy that refuses its size or content."
        advice = advice.replace(RETRIES, "If this persists,")
        advice = f"The device tries again {retry}. {advice} An operator can cancel the command."
        self._report_failure(attempt, code, problem, advice)

    def _post(self, path: str, document: dict[str, Any], wait_s: float = 0, http: HttpClient | None = None) -> Response:
        wait_s /= 3  # This only extends the timeout. A lost long poll ends within 40 s, well before its leases do.
        post = partial((http or self._http).post, path, document, wait_s=wait_s)
        return self._renewer.send_signed(post, self._handlers.stop)

    def _secure_leases(self, claim: _Claim) -> list[_Lease]:
        """Return the claim's leases, renewed if the download or a suspension has used them up.

        A lease that is not renewed stays late, because its command may have been cancelled or replaced meanwhile.
        """
        latest = claim
        if uptime_s() > claim.last_start_s:
            with suppress(Unreachable):
                renewal = self._renew_claim(claim.items[0].token)
                self._keys.refresh()  # A key may have been revoked during the download.
                latest = renewal
            if len(claim.items) == 1 and uptime_s() > latest.last_start_s:  # No smaller claim can help.
                problem = f"a command arrives too late to start within its lease of {latest.lease_s:.0f} s"
                advice = "Use a faster link, or ask the service's operator to raise lease_s or cancel the command."
                self._report_failure(claim.items[0], "link_too_slow", problem, advice)
        leases: list[_Lease] = []
        for item in claim.items:
            grant = latest if Attempt(item.delivery, item.project, item.attempt) in latest.omitted else claim
            last_start_s = min(grant.last_start_s, claim.sent_s + item.expires_in_s)
            leases.append(_Lease(item, last_start_s, grant.sent_s + grant.lease_s, grant.lease_s))
        return leases

    def _handle_claim(
        self, claim: _Claim, handler: Handlers | None, report: ReceiveReport, stop: threading.Event
    ) -> None:
        leases = self._secure_leases(claim)
        report.projects.update(delivery.project for delivery in claim.items)

        def handle_all(leases: list[_Lease], settlements: _Settlements) -> None:
            released = 0
            for lease in leases:
                delivery, verdict = lease.delivery, "release"
                if not stop.is_set() and not lease.is_late and self._has_room():
                    span = tracing.span("handle", "CONSUMER", [delivery.traceparent])
                    with self._watcher.watch(delivery, lease.duration_s), span:
                        verdict = self._handle(lease, handler, report)
                        error = None if verdict in ("delivered", "release") else verdict
                        tracing.describe(delivery=str(delivery.delivery), verdict=verdict, error=error)
                if verdict == "release":
                    released += 1
                else:
                    self._watcher.clear_crash(delivery, is_ordered=delivery.ordered)
                fence = {name: getattr(delivery, name) for name in ("project", "sequence", "attempt", "token")}
                settlements.append((lease.ends_s, {**fence, "verdict": verdict}))
            report.deferred += released
            started = len(leases) - released
            report.released += released if started else 0
            self._claim_size = max(1, started) if released else min(self._claim_size + 1, MAX_CLAIM_SIZE)
            with suppress(OutboxFull, HomeUnusable):
                prune = "DELETE FROM received WHERE id <= (SELECT max(id) FROM received) - ?"
                retry_repaired(self._store.write)(prune, DEDUPLICATION_WINDOW, durable=False)

        if self._handlers.has_threads:
            for project in {delivery.project for delivery in claim.items}:
                own = [lease for lease in leases if lease.delivery.project == project]
                self._start_thread(project, partial(handle_all, own))
        else:
            handle_all(leases, settlements := [])
            self._settle(settlements)

    def _start_thread(self, project: str, work: Callable[[_Settlements], _Claim | None]) -> None:
        """Run `work` unless the project has a thread. `_follow_threads` takes its settlements and its download."""

        def run() -> None:
            settlements: _Settlements = []
            downloaded = None
            try:
                with suppress(IdentityChanged):
                    downloaded = work(settlements)
            except DeviceError as error:  # The service offers the remaining commands again.
                text = f"commands of {project} wait: {error.problem}"
                self._conditions.report(f"commands of {project}", error.code, text, error.advice)
            finally:
                self._handlers.ended.put((project, settlements, downloaded))

        with self._handlers.lock:  # `_has_room` must count the new thread.
            if project not in self._handlers.projects:
                start_timer(0, run)
                self._handlers.started_s[project] = now_s = uptime_s()
                if not self._handlers.projects:
                    self._handlers.busy_since_s = now_s
                self._handlers.projects.add(project)

    def _settle(self, settlements: _Settlements) -> None:
        """Send these settlements and the unconfirmed ones. A lost request is repeated in smaller parts."""
        self._unconfirmed = [*self._unconfirmed, *settlements][-MAX_SETTLEMENTS:]
        count = len(self._unconfirmed)
        while self._unconfirmed:
            items = [settlement for _, settlement in self._unconfirmed[:count]]
            try:
                confirm_settlements(self._post("/v1/deliveries/settle", {"items": items}), items)
                del self._unconfirmed[:count]
            except RequestLost as error:
                if count == 1:
                    self._unconfirmed.append(self._unconfirmed.pop(0))  # A firewall may refuse only this one.
                    problem = f"a command cannot be settled: {error.problem}"
                    advice = f"{error.advice} A proxy must allow POST /v1/deliveries/settle."
                    raise RequestLost(problem, advice=advice, code=error.code) from None
                count = max(1, count // 4)
                self._claim_size = min(self._claim_size, count)

    def _handle(self, lease: _Lease, handler: Handlers | None, report: ReceiveReport) -> str:
        """Process one delivery and return its verdict."""
        delivery = lease.delivery
        try:
            command = self._verify(delivery)
        except Refused as refused:
            return self._refuse(delivery, refused, report)
        identity, digest = bytes.fromhex(command.event_identity), fingerprint(command)
        if (earlier := self._find_result(command, digest)) is not None:
            report.duplicates += 1
            # A restored service may lack the result. Otherwise the first one stands.
            return self._record(Result(command.sequence, identity, digest, result_event(command, earlier)))
        if command.kind == OUTBOX_RETRY:
            handler = self._retry_rejected
        if handler is None or lease.is_late:  # The verification may have waited for the key set.
            return "release"
        try:
            result = Result(command.sequence, identity, digest, run_handler(handler, command))
        except Exception as error:  # noqa: BLE001 - any failure of the handler means a retry
            _log.exception("command %s failed and will be retried", command.id)
            if isinstance(error, HomeUnusable):
                self._report_failure(delivery, error.code, f"a command fails ({error.problem})", error.advice)
            else:
                problem = f"the application's handler fails ({type(error).__name__})"
                advice = "Unless the command has ended since, the service retries it. See the application's log."
                self._report_failure(delivery, "handler_failed", problem, advice)
            report.deferred += 1
            return "retry"
        verdict = self._record(result)
        self._conditions.clear(_own_subject(delivery))
        if not self._has_other_failure(delivery):
            self._conditions.clear(f"commands of {delivery.project}")
        report.rejected += result.is_rejected
        report.handled += not result.is_rejected
        return verdict

    def _refuse(self, delivery: _Delivery, refused: Refused, report: ReceiveReport) -> str:
        """Return the verdict for a delivery that failed verification."""
        _log.warning("command %s failed verification: %s", delivery.delivery, refused)
        if refused.reason is Reason.KEY_UNKNOWN:
            if not self._conditions.get("signing keys"):  # That condition has the better advice.
                problem = "a command is signed by a key that this device does not trust"
                advice = "If the key was revoked, ask an operator to cancel the command and send it again."
                self._report_failure(delivery, "delivery_untrusted", problem, advice)
            report.deferred += 1  # A later key set may include the key.
            return "untrusted"
        advice = "Look for a proxy that changes responses. If the command is dead, ask an operator to redrive it."
        self._report_failure(delivery, "delivery_invalid", f"a command fails verification ({refused.reason})", advice)
        if delivery.attempt == 1:  # A proxy may have damaged the envelope.
            report.deferred += 1
            return "retry"
        report.rejected += 1
        return "invalid"

    def _report_failure(self, delivery: Attempt, code: str, problem: str, advice: str) -> None:
        """Each project has its own condition, so that a success in another project does not hide the failure.

        For the same reason, each further command of an unordered destination has its own condition.
        """
        subject, own = f"commands of {delivery.project}", _own_subject(delivery)
        if self._conditions.get(own):
            subject = own
        elif isinstance(delivery, _Delivery) and self._has_other_failure(delivery):
            further = sum(each.subject.startswith("failed command ") for each in self._conditions.current())
            subject = own if further < MAX_FURTHER_FAILURES else subject
        self._conditions.report(subject, code, f"{problem}: {delivery}", advice)

    def _has_other_failure(self, delivery: _Delivery) -> bool:
        """Whether the project's condition is about another command that may still fail."""
        if delivery.ordered:  # The commands before it have ended.
            return False
        self._conditions.expire(subject := f"commands of {delivery.project}", RETRY_OVERDUE_S)
        condition = self._conditions.get(subject)
        return condition is not None and Attempt.find_in(condition.text) not in (None, delivery.delivery)

    def _find_result(self, command: Command, digest: bytes) -> Mapping[str, Any] | None:
        """Return the result if the command was handled before, even under another event identity."""
        with self._handlers.lock:
            waiting = [result.event.data for result in self._results.waiting() if result.fingerprint == digest]
        if waiting:
            return waiting[0]
        query = retry_repaired(self._store.query)
        select = "SELECT lower(hex(event_identity)), is_rejected FROM received WHERE fingerprint = ?"
        if not (rows := query(select, digest)):  # SQLite's `hex` also accepts a value whose type is damaged.
            return None
        original, status = rows[0][0], {"status": "rejected" if rows[0][1] else "succeeded"}
        select = "SELECT payload FROM events WHERE project = ? AND idempotency_key = ?"
        if rows := query(select, command.project, RESULT_KEY_PREFIX + original):
            with suppress(ValueError, KeyError, TypeError):  # The payload may be damaged.
                return decode_payload(rows[0][0])["data"] | status
        return status | {"code": "result_lost"}

    def _retry_rejected(self, command: Command) -> dict[str, int]:
        return {"retried": self._outbox.retry_rejected(command.project, command.data.get("number"))}

    def _verify(self, delivery: _Delivery) -> Command:
        envelope = unwrap(bytes(delivery.envelope))
        own = self._keys.verify(envelope)
        open_delivery(envelope.payload, ANY_KIND)
        payload = decode_payload(envelope.payload)
        route = {"tenant": own.tenant, "project": delivery.project, "producer": "controlplane", "audience": own.device}
        if payload["route"] != route or payload["sequence"] != delivery.sequence:
            raise Refused(Reason.ROUTE_MISMATCH, "the signed route or sequence does not match this delivery")
        return Command(
            id=str(delivery.delivery),
            project=delivery.project,
            sequence=delivery.sequence,
            event_id=payload["eventId"],
            event_identity=envelope.identity.hex(),
            idempotency_key=payload["idempotencyKey"],
            issued_at_ms=payload["issuedAtMs"],
            kind=payload["data"].pop("kind"),
            data=payload["data"],
        )
