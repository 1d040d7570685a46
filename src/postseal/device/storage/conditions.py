"""Conditions: the current problems of a device, which its processes record for the status and write to the log."""

import math
import os
import re
import tempfile
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec

from postseal.device import system
from postseal.device.logs import get_logger
from postseal.device.storage.files import INODE_ADVICE, OWNER_ADVICE, SPACE_ADVICE, SPACE_RESERVED
from postseal.device.storage.locks import (
    HomeReplaced,
    IdentityChanged,
)
from postseal.device.system import NO_SPACE
from postseal.errors import Busy, DeviceError, HomeUnusable
from postseal.pids import read_pid_namespace
from postseal.private_files import DESCRIPTOR_REMEDIES, open_private

# A successful request does not disprove these conditions, because it may not have used the key.
KEY_CODES: Final = ("key_unknown", "key_revoked", "key_retired", "claim_repeated")
UPKEEP_SUBJECTS: Final = ("checking streams", "retrying unknown kinds", "refreshing keys")
RENEWAL_SUBJECTS: Final = ("renewal of the credential", "renewal of the key")
TRANSPORT: Final = "transport"  # The subject of a failure of NATS.
UNHANDLED: Final = "commands with kind"  # Followed by a kind that has no handler.
HAS_SIZE_LIMIT: Final = "The process that reported this has a file size limit (`ulimit -f`, `LimitFSIZE`)."
AMPLE_BYTES: Final = 16 << 20  # With this much free space, the disk itself is not full.
LOG_AGAIN_S: Final = 3_600.0  # The shortest time between two equal log lines, unless the condition ends in between.
ABANDONED_S: Final = 86_400.0  # Until then, a timer may run the failed job again.
# A sparse file needs no block, so on a full disk its size stores one of these codes, counted from 1. Only append.
SPARSE_CODES: Final = (
    *("disk_full", "unreachable", "proxy_failed", "not_the_service", "credential_refused", "handler_failed"),
    *("key_unknown", "key_revoked", "key_retired", "stream_retired", "sequence_conflict", "route_mismatch"),
    *("gap_open", "service_restored", "handler_hangs", "handler_died"),
)

condition_log: Final = get_logger("postseal.device.conditions")


class Condition(msgspec.Struct, frozen=True):
    """A current problem of the device, and what to do about it."""

    subject: str  # For example `sending`, `receiving` or `project apollo`.
    code: str  # Stable, for programs.
    text: str
    advice: str = ""
    since_ms: int | None = None  # Start time by the local clock, if known.
    pid: int = 0  # The process that reported it last, or 0 if that process has no known id in this PID namespace.
    pid_namespace: int = 0
    delivery: str = ""  # The failed command, if the subject names only its project.
    attempt: int = 0  # That command's failed attempt, if known.
    has_size_limit: bool = False  # Whether the process's file size limit may have caused a lack of space.
    skew_s: float = 0  # The service's time minus the file's modification time, if the process knew it.

    def __str__(self) -> str:
        return f"{self.text}. {self.advice}" if self.advice else self.text


def _mark_foreign_pids(condition: Condition) -> Condition:
    """Keep the reader from acting on the process ids in a condition from another PID namespace."""
    if condition.pid_namespace in {0, read_pid_namespace()}:
        return condition
    note = "This process id belongs to another PID namespace, such as a container's or the host's."
    advice = f"{condition.advice} {note}" if re.search(r"process \d", str(condition)) else condition.advice
    return msgspec.structs.replace(condition, pid=0, advice=advice)


def _may_be_size_limit(folder: Path) -> bool:
    """Whether this process's file size limit, rather than the disk, may have caused a lack of space."""
    with suppress(OSError):
        return system.has_file_size_limit() and system.disk_bytes(folder)[1] > AMPLE_BYTES
    return False


def _describe_recovery(subject: str) -> str:
    if subject.startswith("command "):  # It may also have expired, or been cancelled.
        return f"{subject} no longer waits for a retry"
    if subject.startswith(UNHANDLED):  # Such commands may also have stopped arriving.
        return f"{subject} are no longer rejected"
    is_plural = subject.startswith("commands ") or subject.endswith(("results", " keys"))
    return f"{subject} {'work' if is_plural else 'works'} again"


class Conditions:
    """The conditions that all processes of a device share, at most one per subject.

    Each condition is a file, because the database may be the problem. On a full disk it keeps only its code.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.logged: dict[str, Condition] = {}  # This process's own conditions, which a full disk cannot shorten.
        self._logged_s: dict[str, dict[str, float]] = {}  # When each recent line was logged, by subject.
        self._booted_at_s: dict[str, float] = {}  # Wall-clock time minus uptime when each subject was last written.
        self._service_boot_s = math.inf  # The service's time minus uptime, once a receiver knows it.
        self.is_closed = False  # Whether the Device was closed.

    def report(
        self, subject: str, code: str, text: str, advice: str = "", *, delivery: str = "", attempt: int = 0
    ) -> None:
        """Store and log a condition. It keeps its start time while its code stays the same. Never raises."""
        # Closing aborts requests, whose errors are not faults. A crash is stored, because its marker is then removed.
        if self.is_closed and code != "handler_died":
            return
        lacks_space = code in ("disk_full", SPACE_RESERVED)
        has_size_limit = lacks_space and subject != "results" and _may_be_size_limit(self._folder)
        if has_size_limit:
            advice = f"{advice} {HAS_SIZE_LIMIT}"
        # A path that is not UTF-8 has surrogates, which JSON cannot store.
        text, advice = (each.encode(errors="backslashreplace").decode() for each in (text, advice))
        previous = self.get(subject)
        since_ms = previous.since_ms if previous and previous.code == code else None
        since_ms = time.time_ns() // 1_000_000 if since_ms is None else since_ms
        process = os.getpid(), read_pid_namespace()
        condition = Condition(subject, code, text, advice, since_ms, *process, delivery, attempt, has_size_limit)
        is_new = previous is None or condition != msgspec.structs.replace(previous, skew_s=0)
        # The new device would not clear a condition about the previous device's commands or events.
        if is_new and (code != HomeReplaced.code or subject in ("sending", "receiving")):
            self._write(condition)
        self._log_once(condition)  # This comes last, because the application's log may block.

    def report_error(self, subject: str, error: Exception, context: str = "", *, attempt: int = 0) -> None:
        """Report an error as a condition. Its text starts with `context`, or else with the subject."""
        if not isinstance(error, DeviceError):
            problem = f"internal error in postseal ({type(error).__name__})"
            error = DeviceError(problem, "Report it with the log.", code="fault")
        self.report(subject, error.code, f"{context or subject}: {error.problem}", error.advice, attempt=attempt)

    def set_service_time(self, now_ms: int) -> None:
        """Record the service's time, which gives a condition's age even if the local clock has stepped."""
        self._service_boot_s = now_ms / 1_000 - system.uptime_s()

    def _write(self, condition: Condition) -> None:
        file, code = self._file(condition.subject), condition.code
        self._booted_at_s[condition.subject] = time.time() - system.uptime_s()
        temporary = file.with_name(f".{file.name}.{condition.pid_namespace}.{condition.pid}")
        try:
            with os.fdopen(open_private(temporary, os.O_TRUNC), "wb") as opened:
                if self._service_boot_s < math.inf:
                    skew_s = self._service_boot_s + system.uptime_s() - os.fstat(opened.fileno()).st_mtime
                    condition = msgspec.structs.replace(condition, skew_s=skew_s)
                opened.write(msgspec.json.encode(condition))
            temporary.replace(file)
        except OSError as error:
            with suppress(OSError):
                temporary.unlink()
            if error.errno in NO_SPACE:
                with suppress(OSError), os.fdopen(open_private(file, os.O_TRUNC), "wb") as opened:
                    opened.truncate(1 + (SPARSE_CODES.index(code) if code in SPARSE_CODES else 0))

    def get(self, subject: str) -> Condition | None:
        """Return the subject's condition, if it has one."""
        try:
            raw = self._file(subject).read_bytes()
            if any(raw) or not 0 < len(raw) <= len(SPARSE_CODES):
                return _mark_foreign_pids(msgspec.json.decode(raw, type=Condition))
        except FileNotFoundError, ValueError:  # After a power cut, the next attempt reports the condition again.
            return None
        except OSError as error:
            if error.errno in DESCRIPTOR_REMEDIES:  # The file may not even exist.
                return None
            return Condition(subject, "unknown", f"{self._file(subject)} cannot be read", "Delete this file.")
        text = f"The disk under {self._folder} is full, so further problems appear only in the log"
        advice = SPACE_ADVICE
        if (code := SPARSE_CODES[len(raw) - 1]) == "gap_open":
            text = f"A gap stayed open while the disk under {self._folder} was full. Readers get no later events"
            advice = f"See the log for the gap's cause and its remedy. {advice}"
        elif code != "disk_full":
            text = f"{subject}: {code}. The disk under {self._folder} was full, so the details appear only in the log"
            advice = "Follow the advice in the log. Or free some space, and the next failure shows its advice here."
        return Condition(subject, code, text, advice)

    def current(self) -> list[Condition]:
        """Return all conditions, ordered by subject."""
        conditions: list[Condition] = []
        try:
            subjects = sorted(file.name.removeprefix("condition.") for file in self._folder.glob("condition.*"))
            conditions += filter(None, map(self.get, subjects))
            tempfile.TemporaryFile(dir=self._folder).close()  # If this fails, `report` leaves no trace.
        except OSError as error:
            text = f"no file can be created in {self._folder}, so problems cannot be recorded"
            if isinstance(error, PermissionError):
                conditions.append(Condition("disk", HomeUnusable.code, text, OWNER_ADVICE))
            elif error.errno in NO_SPACE and all(condition.code != "disk_full" for condition in conditions):
                advice = INODE_ADVICE if system.lacks_inodes(self._folder) else SPACE_ADVICE
                conditions.append(Condition("disk", "disk_full", text, advice))
        return conditions

    def clear(self, subject: str, recovery: str = "") -> None:
        """Remove the subject's condition. Log `recovery`, or else that the subject works again."""
        if subject in ("sending", "receiving") and (ended := self.get(subject)):
            for other in filter(None, map(self.get, (*UPKEEP_SUBJECTS, *RENEWAL_SUBJECTS, "reporting"))):
                # The upkeep repeats its requests only later. It then reports a failure that had another cause.
                if other.code in {ended.code, "report_failed"} - {*KEY_CODES}:
                    is_renewal = other.subject in RENEWAL_SUBJECTS
                    self.clear(other.subject, f"the {other.subject} will be retried" if is_renewal else "")
        self._logged_s.pop(subject, None)
        self._booted_at_s.pop(subject, None)
        was_reported = self.logged.pop(subject, None) is not None  # A read-only disk has stored no file.
        with suppress(OSError):
            self._file(subject).unlink()
            was_reported = True
        if was_reported and subject == "receiving" and (keys := self.get("signing keys")):
            was_reported = keys.code != "signing_keys_replaced"  # Claims work again, but no command can run.
        if was_reported:
            condition_log.info("%s", recovery or _describe_recovery(subject), extra={"subject": subject})

    def read_age_s(self, subject: str) -> float:
        """Return the seconds since the subject's condition last changed, or 0 if unknown.

        The wall clock may have stepped, so this returns the smallest age that any known clock gives.
        """
        with suppress(OSError):
            changed_s, uptime_s = self._file(subject).stat().st_mtime, system.uptime_s()
            ages_s = [time.time() - changed_s, self._booted_at_s.get(subject, math.inf) + uptime_s - changed_s]
            if condition := self.get(subject):
                changed_s += condition.skew_s  # The wall clock may agree with the service's by now.
                ages_s += [self._service_boot_s + uptime_s - changed_s, time.time() - changed_s]
            return min(map(abs, ages_s))
        return 0.0

    def expire(self, subject: str, age_s: float) -> None:
        """Remove the subject's condition if it has not changed for `age_s` seconds."""
        if self.read_age_s(subject) > age_s:
            self.clear(subject)

    @contextmanager
    def watch(self, subject: str, stop: threading.Event, *, attempt: int = 0) -> Generator[None]:
        """Report the block's error, or clear the condition on success. Do neither once `stop` has aborted the block."""
        try:
            yield
        except Busy as error:  # The process that holds the lock reports the condition.
            self._log_once(Condition(subject, error.code, error.problem, error.advice))
            raise
        except Exception as error:
            if not (stop.is_set() or isinstance(error, IdentityChanged) or system.is_interruption(error)):
                self.report_error(subject, error, attempt=attempt)
            raise
        if not stop.is_set():
            self.clear(subject)
            others = ["sending", "receiving", "claiming"]
            with suppress(OSError):
                others += [file.name.removeprefix("condition.") for file in self._folder.glob("condition.settling*")]
            for other in others:
                # A process that has exited cannot clear its own condition. Our success does not prove that the problem
                # is gone. That process may have had another environment, or a filter may refuse only its requests.
                stale = self.get(other)
                if stale and stale.code not in KEY_CODES and not (stale.pid and system.is_running(stale.pid)):
                    self.expire(other, ABANDONED_S)

    def _log_once(self, condition: Condition) -> None:
        """Log a changed condition, unless it was logged recently. One fault can alternate between several errors."""
        subject, now_s = condition.subject, time.monotonic()
        if str(self.logged.get(subject)) == str(condition):
            return
        self.logged[subject] = condition
        recent = {line: at_s for line, at_s in self._logged_s.get(subject, {}).items() if now_s - at_s < LOG_AGAIN_S}
        line = condition.text + re.sub(r"\d+", "", condition.advice)  # The advice may have the size of each event.
        if line not in recent:
            self._logged_s[subject] = recent | {line: now_s}
            condition_log.warning("%s", str(condition), extra={"subject": subject})

    def _file(self, subject: str) -> Path:
        return self._folder / f"condition.{subject}"
