"""Finds the blockers of a project's commands: an orphaned program, a sequence conflict, a disabled destination."""

from contextlib import closing, suppress
from typing import Final

from postseal.device.logs import name_projects
from postseal.device.network.http import NEW_NAME, HttpClient
from postseal.device.receiving.claims import Claim
from postseal.device.receiving.dispatch import Lease
from postseal.device.receiving.watcher import end_overdue_orphan
from postseal.device.sending.outbox import Outbox, Stream
from postseal.device.sending.sender import fetch_stream
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock, IdentityChanged
from postseal.device.storage.store import Store
from postseal.device.system import start_timer, uptime_s
from postseal.errors import DeviceError, Reason, Unreachable

CHECK_WAIT_S: Final = 3.0  # How long all stream checks of a receiver together may delay its commands.


class Blockers:
    """Finds and reports the blockers for one receiver."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, http: HttpClient) -> None:
        self._home, self._store, self._outbox, self._http, self._conditions = home, store, outbox, http, home.conditions
        self._disabled, self._is_retired = set[str](), False  # According to the latest claim.
        self._checked_projects, self._check_left_s = set[str](), CHECK_WAIT_S

    def find_orphans(self, projects: set[str], timeout_s: int | None) -> set[str]:
        """Report and return the projects whose `--exec` program has outlived an earlier receiver."""
        orphaned: set[str] = set()
        for project in projects:
            lock, subject = FileLock(file := self._home.program_lock(project)), f"program in {project}"
            if lock.is_held(is_strict=True) and not end_overdue_orphan(file, project, timeout_s):
                orphaned.add(project)
                problem = f"commands of {project} wait until the program of an earlier receiver has ended"
                advice = f"If it hangs, end process {lock.holder_pid or f'that has {file} open'}."
                self._conditions.report(subject, "program_running", problem, advice)
            else:
                self._conditions.clear(subject)
        return orphaned

    def check_streams(self, leases: list[Lease]) -> None:
        """Look for a sequence conflict before a project's first command, because a single call syncs only afterwards.

        The commands run if a check fails or is slow, and no further check follows.
        """

        def check(ends_s: float) -> None:
            with suppress(DeviceError, IdentityChanged):
                for project in projects:
                    remote = fetch_stream(http, self._store, project)
                    if remote and remote.highest > remote.replay_floor:  # Another process may have sent meanwhile.
                        self._outbox.block(project, Reason.SEQUENCE_CONFLICT, if_behind=remote.highest)
                self._check_left_s = ends_s - uptime_s()

        projects, left_s = {lease.delivery.project for lease in leases} - self._checked_projects, self._check_left_s
        wait_s = min([left_s, *((lease.last_start_s - uptime_s()) / 10 for lease in leases)])
        if projects and wait_s > 0:
            self._checked_projects, self._check_left_s = self._checked_projects | projects, 0.0
            with suppress(Unreachable), closing(HttpClient(self._http.session)) as http:
                http.may_repeat = False  # Repeats of a throttled request could pause the settlements.
                start_timer(0, check, uptime_s() + left_s).join(wait_s)  # No timeout can end a hanging DNS lookup.

    def report_disabled(self, claim: Claim, streams: list[Stream]) -> None:
        """Report the disabled destinations. When they change, ask the service whether the device was retired."""
        if set(claim.disabled) != self._disabled:
            self._disabled, self._is_retired = set(claim.disabled), False
            if claim.disabled and not claim.items:  # A retired device gets no commands.
                with suppress(DeviceError):
                    remote = fetch_stream(self._http, self._store, claim.disabled[0])
                    self._is_retired = bool(remote and remote.retired)
        if not claim.disabled:
            self._conditions.clear("destination")
            return
        problem = f"deliveries to this device are disabled in {name_projects(claim.disabled)}"
        advice = (
            "Ask an operator to enable the destination. If it was deleted, the operator runs"
            " `postseal destination create TENANT PROJECT DEVICE --mode pull`."
            " A retired device needs a new name and code."
        )
        codes = [stream.blocked for stream in streams] + [each.code for each in self._conditions.current()]
        if self._is_retired or Reason.STREAM_RETIRED in codes:
            problem, advice = "this device was retired, so it gets no commands", NEW_NAME
        self._conditions.report("destination", "destination_disabled", problem, advice)
