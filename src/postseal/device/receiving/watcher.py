"""Detection of handlers that hang or end their process.

While a handler runs, an empty file names its command. A name needs no free block, so this also works on a full disk.
A file that outlives its process becomes the condition `handler_died`. The condition marks its project as crashed until
the command has run without a crash, or has ended. The file's modification time is the end of the lease, so another
process can see a hang that also stops this process's threads.

An exception that Ctrl-C or another signal raises in the handler is no crash in a command's first attempt. In a later
attempt it is, because a time limit may end every attempt.
"""

import os
import re
import threading
import time
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Final
from uuid import UUID

import msgspec

from postseal.device import system
from postseal.device.interrupts import interruptible
from postseal.device.logs import log
from postseal.device.storage.conditions import Condition
from postseal.device.storage.files import read_stamp_age_s, stamp
from postseal.device.storage.home import LOCK_POLL_S, Home
from postseal.device.storage.locks import FileLock
from postseal.private_files import exists
from postseal.rules.delivery import DELAYED_FROM
from postseal.wire.payload import Id

HANG_REPORT_S: Final = 5.0  # The time between reports of a hang. A full disk or an enrolment may lose a report.
KILL_WAIT_S: Final = 1.0  # How long a claim waits for a killed program to end.
MARKER: Final = re.compile(r"handling\.(\d+)\.([0-9a-f]{32})\.(.+)")  # Attempt, delivery and project.
CRASH_SUBJECT: Final = re.compile(r"command (\S+) in (.+)")  # Delivery and project.
# A leased command cannot be cancelled. If the device settles no attempt, the next lease usually follows at once.
CANCEL_ADVICE: Final = (
    "To cancel the command, an operator runs `postseal destination disable`, waits for the lease to end, cancels the"
    " command, and enables the destination again."
)


class Attempt(msgspec.Struct, frozen=True):
    """One attempt to deliver a command."""

    delivery: UUID
    project: Id
    attempt: int

    def __str__(self) -> str:
        return f"attempt {self.attempt} of {self.delivery} in {self.project}"


class Watcher:
    """Watches the handlers of one receiver, which holds the `receiving` lock."""

    def __init__(self, home: Home) -> None:
        self._home, self._conditions = home, home.conditions
        self._crashed: dict[str, str] = {}  # The project of each `handler_died` condition, by subject.
        self._leftovers: list[Path] = []  # Markers of ended handlers. The home was absent or read-only at their end.
        self.running: set[str] = set()  # The projects whose handler runs.

    @property
    def crashed_projects(self) -> set[str]:
        """The projects with a command that was running when a process died."""
        return set(self._crashed.copy().values())

    def resume(self) -> None:
        """Load the crashes of earlier receivers. Call this after taking the `receiving` lock."""
        self.running.clear()  # A forked child inherits this set, but not the handlers.
        while self._leftovers and not self._home.is_absent():
            _remove_marker(self._leftovers.pop())
        with suppress(OSError):
            for marker, attempt in _find_markers(self._home).items():
                if attempt:
                    self._report_crash(_describe_crash(attempt))
                _remove_marker(marker)
        conditions = self._conditions.current()
        for condition in conditions:
            if condition.code == "handler_hangs":
                self._conditions.clear(condition.subject)
        matches = (CRASH_SUBJECT.fullmatch(each.subject) for each in conditions if each.code == "handler_died")
        self._crashed = {match[0]: match[2] for match in matches if match}

    @interruptible
    def watch(self, attempt: Attempt, lease_s: float) -> Generator[None]:
        """Report a block that outlasts the lease, or that ends the process."""
        has_ended = threading.Event()
        timer = system.start_timer(lease_s, self._report_hang, attempt.project, lease_s, has_ended)
        try:
            self.running.add(attempt.project)
            stamp(self._locate_marker(attempt), ahead_s=lease_s)
            yield
        finally:
            try:
                self.end(attempt)
            finally:
                has_ended.set()
                timer.cancel()
            timer.join()

    def end(self, attempt: Attempt) -> None:
        """Record that the handler no longer runs. Call this again if a signal may have interrupted `watch`."""
        self._home.show_receiving()
        if not _remove_marker(marker := self._locate_marker(attempt)):
            self._leftovers.append(marker)
        self._home.show_activity("receiving")
        self.running.discard(attempt.project)

    def _locate_marker(self, attempt: Attempt) -> Path:
        return self._home.root / f"handling.{attempt.attempt}.{attempt.delivery.hex}.{attempt.project}"

    def on_handler_exit(self, attempt: Attempt, error: BaseException) -> None:
        """Report an exception such as SystemExit as a crash. A signal during the first attempt is a normal stop."""
        if not (isinstance(error, Exception) or (attempt.attempt == 1 and system.is_interruption(error))):
            problem = f"the application's handler raised {type(error).__name__}"
            self._report_crash(_describe_crash(attempt, problem))

    def _report_crash(self, crash: Condition) -> None:
        self._conditions.report(crash.subject, crash.code, crash.text, crash.advice, attempt=crash.attempt)

    def _report_hang(self, project: str, lease_s: float, has_ended: threading.Event) -> None:
        subject = f"handling in {project}"
        problem = f"commands wait for a handler of {project}: it has not returned within {lease_s:g} s"
        while not has_ended.is_set():
            self._conditions.report(subject, "handler_hangs", problem, _advise_restart(os.getpid()))
            has_ended.wait(min(lease_s, HANG_REPORT_S))
        self._conditions.clear(subject)

    def clear_crash(self, attempt: Attempt, *, is_ordered: bool) -> None:
        """Record that a command was handled without a crash. In an ordered project, all earlier commands have ended."""
        self._conditions.clear(_crash_subject(attempt))  # If a handler released the lock, another receiver saw a crash.
        for subject, project in self._crashed.copy().items():
            if subject == _crash_subject(attempt) or (is_ordered and project == attempt.project):
                self._crashed.pop(subject, None)
                self._conditions.clear(subject)

    def expire_crashes(self, unchecked: set[str], prompt_s: float, delayed_s: float) -> None:
        """Forget the crashes whose command has not come back in time, except in the `unchecked` projects.

        The limit is `delayed_s` if the service may delay the next attempt, and otherwise `prompt_s`.
        """
        for subject, project in self._crashed.copy().items():
            if project not in unchecked:
                crash = self._conditions.get(subject)  # A full disk stores no attempt.
                self._conditions.expire(subject, prompt_s if crash and 0 < crash.attempt < DELAYED_FROM else delayed_s)
                if not self._conditions.get(subject):
                    self._crashed.pop(subject, None)


def end_overdue_orphan(file: Path, project: str, limit_s: int | None) -> bool:
    """Kill an earlier receiver's program if it has exceeded `--timeout`. Return whether that has ended it."""
    if limit_s and (pid := system.find_overdue_child(file, limit_s)) and system.kill_child(pid):
        with suppress(OSError), FileLock(file).hold(KILL_WAIT_S, LOCK_POLL_S):
            text = "%s: killed process %d, the program of an earlier receiver, because it has exceeded --timeout"
            log.warning(text, project, pid)
            return True
    return False


def check_handlers(home: Home) -> list[Condition]:
    """Return the unrecorded crashes of an ended receiver, or the hangs of a running receiver.

    The markers stay, so that the next receiver logs the crashes.
    """
    hangs = {each.subject: each for each in home.conditions.current() if each.code == "handler_hangs"}
    lock = FileLock(home.root / "receiving")
    with suppress(OSError):
        if (markers := _find_markers(home)) or hangs:
            with suppress(TimeoutError), lock.hold(timeout_s=0, poll_s=0, is_probe=True):
                # A receiver may start or end meanwhile, so a marker must exist both before and after the probe.
                return [_describe_crash(attempt) for marker, attempt in markers.items() if attempt and exists(marker)]
        advice = _advise_restart(lock.holder_pid)
        if lock.holder_pid:  # The receiver has reported the id that it has in its own PID namespace.
            hangs = {subject: msgspec.structs.replace(hang, advice=advice) for subject, hang in hangs.items()}
        for marker, attempt in markers.items():
            if attempt and read_stamp_age_s(marker) > 0:
                subject = f"handling in {attempt.project}"
                problem = f"commands wait for a handler of {attempt.project}: it has not returned within its lease"
                hangs.setdefault(subject, Condition(subject, "handler_hangs", problem, advice))
    return list(hangs.values())


def expire_markers(home: Home, age_s: float) -> None:
    """Remove the markers that are older than `age_s` seconds. No receiver may be running."""
    with suppress(OSError):
        for marker in _find_markers(home):
            # The modification time stores the lease. On Windows, st_ctime is the creation time, and will become
            # the last change of metadata. Either time gives the marker's age.
            if abs(time.time() - marker.stat().st_ctime) > age_s:  # pyright: ignore[reportDeprecated]
                marker.unlink()


def _find_markers(home: Home) -> dict[Path, Attempt | None]:
    matches = {marker: MARKER.fullmatch(marker.name) for marker in sorted(home.root.glob("handling.*"))}
    return {marker: match and Attempt(UUID(match[2]), match[3], int(match[1])) for marker, match in matches.items()}


def _advise_restart(pid: int) -> str:
    receiver = f"process {pid}" if pid else "the receiver"
    return f"If it hangs, restart {receiver}. If SIGTERM does not end it, send it up to two more times."


def _describe_crash(attempt: Attempt, problem: str = "a process ended while it handled a command") -> Condition:
    advice = (
        "The service retries the command, unless the command has ended."
        " The retry waits until other projects' handlers have returned, but no longer than one lease."
        f" If the crash repeats, see the application's log. {CANCEL_ADVICE}"
    )
    return Condition(_crash_subject(attempt), "handler_died", f"{problem}: {attempt}", advice, attempt=attempt.attempt)


def _crash_subject(attempt: Attempt) -> str:
    return f"command {attempt.delivery} in {attempt.project}"


def _remove_marker(marker: Path) -> bool:
    with suppress(OSError):
        marker.unlink()
        return True
    return False
