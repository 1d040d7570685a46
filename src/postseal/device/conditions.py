"""Current conditions: every reason for which the device does not send or receive, and what to do about it.

A condition is logged when it begins, changes or ends. It is kept in a file of its own in the device's home until it
ends, so `postseal device status` shows what any process of the device found. The files do not need the database: the
database may be the problem. On a full disk an empty file can still be made, and means just that.
"""

import errno
import logging
import os
import threading
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from postseal.errors import Busy, DeviceError, HomeUnusable
from postseal.private_files import open_private

PREFIX: Final = "condition."
CLOCK_SET_MS: Final = 1_767_225_600_000
"""2026 began. A clock that says less was not set yet, and its times are not shown."""

WATCHED: Final = ("sending", "receiving")
OF_THE_KEY: Final = ("key_unknown", "key_revoked", "key_retired", "claim_repeated")
"""Codes that a successful call does not disprove, because the call may not have used the key."""
LOGGER: Final = "postseal.device.conditions"
"""Whoever prints conditions itself can silence it."""

OWNER_ADVICE: Final = "Run this as the owner of the device's home, to whom all files in it must belong: `chown -R`."
DISK_ADVICE: Final = {
    errno.ENOSPC: "Free some space on this disk.",
    errno.EDQUOT: "Free some space, or raise this account's quota.",
    errno.EROFS: "Mount this disk for writing. Linux makes it read-only after a fault: see `dmesg`.",
    errno.EACCES: OWNER_ADVICE,
    errno.EPERM: OWNER_ADVICE,
    errno.EIO: "Check this disk: see `dmesg`.",
}
"""What to do, by the error of a file."""

_log = logging.getLogger(LOGGER)


class Condition(Struct, frozen=True):
    """One thing that is wrong now."""

    subject: str
    """What it concerns: `sending`, `receiving`, `project apollo`, …"""
    code: str
    """A stable word for programs."""
    text: str
    """The problem, in one line."""
    advice: str = ""
    """What to do, in one line."""
    since_ms: int | None = None
    """When it began, by this machine's clock; None where that is not known."""
    pid: int = 0
    """The process that reported it last."""

    def __str__(self) -> str:
        return f"{self.text}. {self.advice}" if self.advice else self.text


class Conditions:
    """The conditions of one home, at most one for each subject. Any process of the device may report and clear them."""

    def __init__(self, home: Path) -> None:
        self._home = home
        self._logged: dict[str, str] = {}

    def report(self, subject: str, code: str, text: str, advice: str = "") -> None:
        """Say that this is the condition of `subject` now. Its beginning is kept for as long as the code is the same.

        Never fails: where it cannot be kept, it is logged all the same.
        """
        before = self._read(subject)
        now_ms = time.time_ns() // 1_000_000
        is_same = before is not None and before.code == code
        since_ms = before.since_ms if before and is_same else now_ms
        condition = Condition(subject, code, text, advice, since_ms, os.getpid())
        self._log_once(subject, str(condition))
        if condition != before:
            self._write(condition)

    def _log_once(self, subject: str, line: str) -> None:
        if self._logged.get(subject) != line:
            self._logged[subject] = line
            _log.warning("%s", line)

    def has(self, subject: str) -> bool:
        """Whether `subject` has a condition."""
        return self._read(subject) is not None

    def clear(self, subject: str) -> None:
        """Say that nothing is wrong with `subject` any more."""
        with suppress(OSError):
            self._file(subject).unlink()
            _log.info("%s works again", subject)
        self._logged.pop(subject, None)

    @contextmanager
    def watch(self, subject: str, stop: threading.Event) -> Generator[None]:
        """Report the error that ends the block; clear the condition of `subject` if none does.

        Nothing is known after `stop` was set: the calls were cut off on purpose. Nor is it where another process of the
        device is at work: that one reports.
        """
        try:
            yield
        except Exception as error:
            if isinstance(error, Busy):
                self._log_once(subject, str(error))
            elif not stop.is_set():
                found = error if isinstance(error, DeviceError) else _fault(error)
                self.report(subject, found.code, f"{subject}: {found.problem}", found.advice)
            raise
        if not stop.is_set():
            self.clear(subject)
            for other in WATCHED:
                # Nobody else would clear it, and the service can be reached.
                if (found := self._read(other)) and found.code not in OF_THE_KEY and not _is_running(found.pid):
                    self.clear(other)

    def clear_all(self) -> None:
        """Forget all conditions: this home has another device or credential now."""
        for subject in self._subjects():
            self.clear(subject)

    def current(self) -> list[Condition]:
        """All of them, by subject."""
        return [condition for subject in self._subjects() if (condition := self._read(subject))]

    def _subjects(self) -> list[str]:
        with suppress(OSError):
            return sorted(file.name.removeprefix(PREFIX) for file in self._home.glob(f"{PREFIX}*"))
        return []

    def _read(self, subject: str) -> Condition | None:
        try:
            raw = self._file(subject).read_bytes()
            if not raw:
                text = f"The disk under {self._home} is full"
                return Condition(subject, "disk_full", text, DISK_ADVICE[errno.ENOSPC])
            return msgspec.json.decode(raw, type=Condition)
        except FileNotFoundError:
            return None
        except (OSError, ValueError):
            return Condition(subject, "unknown", f"{self._file(subject)} cannot be read", "Delete this file.")

    def _write(self, condition: Condition) -> None:
        file = self._file(condition.subject)
        unfinished = file.with_name(f".{file.name}.{os.getpid()}")
        try:
            os.close(open_private(unfinished))  # The home's owner must be able to read it after a command of root.
            unfinished.write_bytes(msgspec.json.encode(condition))
            unfinished.replace(file)
        except OSError as error:
            with suppress(OSError):
                unfinished.unlink()
            if error.errno in {errno.ENOSPC, errno.EDQUOT}:
                with suppress(OSError):
                    file.write_bytes(b"")

    def _file(self, subject: str) -> Path:
        return self._home / f"{PREFIX}{subject}"


def unusable(path: Path, done: str, error: OSError) -> HomeUnusable:
    """The error that `path`, or the file in it that `error` names, cannot be `done`, with what to do."""
    return HomeUnusable(
        f"{error.filename or path} cannot be {done}: {error.strerror}", DISK_ADVICE.get(error.errno or 0, "")
    )


def _fault(error: Exception) -> DeviceError:
    return DeviceError(f"internal error in postseal ({type(error).__name__})", "Report it with the log.", code="fault")


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        pass  # it is another user's
    return True
