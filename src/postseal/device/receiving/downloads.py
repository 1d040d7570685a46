"""Downloads the commands that a claim has lost or omitted, and reports slow and failed downloads."""

import time
from collections.abc import Generator
from contextlib import suppress
from functools import partial
from typing import Final

from postseal.device.interrupts import interruptible
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import ForeignResponse
from postseal.device.receiving.claims import DELAY_ADVICE, SHORT_POLLS_S, Claim, Claims, Download, is_blocked
from postseal.device.receiving.dispatch import TRANSIT_CODES, Failures
from postseal.device.receiving.watcher import CANCEL_ADVICE, Attempt
from postseal.device.sending.outbox import Outbox
from postseal.device.storage.home import Home
from postseal.device.system import start_timer, uptime_s
from postseal.errors import RETRIES, Unreachable

SLOW_DOWNLOAD_S: Final = 5.0  # The status shows a longer download until its commands have arrived.
BLOCKED_ADVICE: Final = f"{RETRIES} look for a very slow link, or a firewall or proxy that refuses its size or content."
PAUSE_ADVICE: Final = "After each failure, a running process pauses the project for one lease."
SLOW_ADVICE: Final = (
    "The project's later commands wait. If this persists, check the link's speed, and look for a firewall or proxy."
    " On a slow link, a large command can need a run of ten minutes."
)
LOST_ADVICE: Final = (
    "Unless this process still downloads the command, the service repeats it after its lease."
    " If this persists, check the link's speed, and look for a firewall or proxy."
)


class Downloads:
    """Runs the downloads of one receiver. `Claims` decides when a download is due, and when to abandon it."""

    def __init__(self, claims: Claims, http: HttpClient, home: Home, outbox: Outbox) -> None:
        self._claims, self._http, self._home, self._outbox = claims, http, home, outbox
        self._conditions, self._failures = home.conditions, Failures(home.conditions)
        self._skipped_until_s: dict[str, float] = {}  # Projects whose commands did not get through.
        self.connections: dict[str, HttpClient] = {}  # The requests of `fetch_on_own_connection`, by project.

    def find_skipped_projects(self) -> set[str]:
        """Return the projects that claims must leave out, because their download is unfinished or has failed."""
        failed = {project for project, until_s in self._skipped_until_s.copy().items() if time.monotonic() < until_s}
        return failed | {*self._claims.downloads.copy()}

    def fetch(self, download: Download, http: HttpClient) -> Claim | None:
        """Return the commands, or None if there are none now. Raises Unreachable if the download must be repeated."""
        first = download.first
        project, subject = first.project, f"commands of {first.project}"
        # After a lost claim or a stopped run, report the download before it starts. This run may be killed during it.
        is_routine = download.claim.is_harmless and not self._conditions.get("claiming")
        if not ((earlier := self._conditions.get(subject)) or is_routine):
            text, delivery = f"a command has not arrived yet: {first}", str(first.delivery)
            self._conditions.report(
                subject, Unreachable.code, text, LOST_ADVICE, delivery=delivery, attempt=first.attempt
            )
        try:
            with self._reporting_if_slow(first):
                claim = self._claims.download(download, http)
        except Unreachable as error:
            if project in self._claims.downloads:
                raise
            self._give_up(first, error, pauses=http is self._http or len(self._outbox.streams()) > 1)
            return None
        if not claim and self._claims.stop.is_set() and http.throttled_s > download.claim.sent_s:
            problem = "a command has not arrived, and a gateway throttles requests"
            self._failures.report(first, ForeignResponse.code, problem, DELAY_ADVICE)
            return None
        code = latest.code if (latest := self._conditions.get(subject)) else ""
        if not claim and code in ("command_blocked", "download_slow"):
            return None  # The lease or the run has ended first, and the next attempt may not get through either.
        is_over = not earlier or code == "download_slow" or (claim and earlier.code == Unreachable.code)
        if is_over and project not in self._claims.downloads:
            self._conditions.clear(subject)
        return claim

    def may_be_throttled(self) -> bool:
        """Whether a rate limit may admit a claim but refuse its download, judging by this run and earlier ones."""
        codes = [each.code for each in self._conditions.current() if each.subject.startswith("commands of")]
        return ForeignResponse.code in codes or uptime_s() <= self._http.session.throttled_s + SHORT_POLLS_S

    def find_failed_projects(self, projects: set[str]) -> set[str]:
        """Return the projects whose latest command has not arrived, perhaps in an earlier run."""
        conditions = {project: self._conditions.get(f"commands of {project}") for project in projects}
        return {project for project, each in conditions.items() if each and each.code in TRANSIT_CODES}

    def fetch_on_own_connection(self, download: Download) -> Claim | None:
        """Like `fetch`, on a connection that no other request waits for."""
        http = self.connections[download.first.project] = HttpClient(self._http.session)
        http.on_activity, http.on_delay = self._home.show_receiving, self._http.on_delay
        http.on_refusal = partial(self._report_refusal, download.first)
        try:
            return self.fetch(download, http)
        finally:
            self.connections.pop(download.first.project, None)
            http.close()

    @interruptible
    def _reporting_if_slow(self, attempt: Attempt) -> Generator[None]:
        """Report a download that still runs after SLOW_DOWNLOAD_S, because the process may end before it does."""
        subject, delivery = f"commands of {attempt.project}", str(attempt.delivery)

        def report() -> None:
            if known := self._conditions.get(subject):
                is_same_command, is_transit = known.delivery in ("", delivery), known.code in TRANSIT_CODES
                if is_same_command and is_transit and known.attempt == attempt.attempt:
                    return  # The known condition says more about the cause.
                if not (is_same_command or is_transit):
                    return  # The end of this download would clear the failure of another command.
            text = f"a command has not arrived after {SLOW_DOWNLOAD_S:.0f} s of downloading: {attempt}"
            self._conditions.report(
                subject, "download_slow", text, SLOW_ADVICE, delivery=delivery, attempt=attempt.attempt
            )

        timer = None
        try:
            with suppress(Unreachable):  # The download also works without a thread for the report.
                timer = start_timer(SLOW_DOWNLOAD_S, report)
            yield
        finally:
            if timer:
                timer.cancel()
                timer.join()  # A late report would outlast the download.

    def _report_refusal(self, attempt: Attempt, error: Unreachable) -> None:
        """Report a download while it is repeated, because the repeats can outlast the lease or the process."""
        if is_blocked(error):
            problem = f"a command does not get through ({error.problem})"
            self._failures.report(attempt, "command_blocked", problem, f"{BLOCKED_ADVICE} {CANCEL_ADVICE}")

    def _give_up(self, attempt: Attempt, error: Unreachable, *, pauses: bool) -> None:
        """Report a command that does not get through. With `pauses`, claims leave out its project for one lease.

        The pause gives the other projects a turn, and lets a single `receive` return.
        """
        problem, code, advice = f"a command does not get through ({error.problem})", error.code, error.advice
        if code != "link_too_slow":
            names_cause = code == ForeignResponse.code and not isinstance(error, ForeignResponse)  # Such as a cache.
            code, advice = "command_blocked", advice if names_cause else BLOCKED_ADVICE
        if pauses:
            self._skipped_until_s[attempt.project] = time.monotonic() + self._claims.lease_s
            advice = f"{advice} {PAUSE_ADVICE}"
        self._failures.report(attempt, code, problem, f"{advice} {CANCEL_ADVICE}")
