"""The locks between a device's processes and threads, and the identity for which a lock's holder works."""

import errno
import math
import os
import threading
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from postseal.device import system
from postseal.device.interrupts import interruptible
from postseal.device.storage.files import file_error, read_at, reraise_interrupt
from postseal.errors import HomeUnusable
from postseal.private_files import DESCRIPTOR_REMEDIES, open_private

_attempts: Final = dict[Path, list["_Attempt"]]()  # This process's attempts to lock each file. Only the first opens it.
_activity_files: Final = dict[Path, set[Path]]()  # The keys of `_attempts` that belong to each home's activities.
system.register_at_fork(after_in_child=_attempts.clear)


class IdentityChanged(Exception):
    """The home has become another device, so the call must start again. This is no failure, and is never reported."""


class HomeReplaced(HomeUnusable):
    """The home has become another device, and the caller's data belongs to the previous one."""

    code = "home_replaced"


class Owner(msgspec.Struct, frozen=True):
    """The device that a home has, reduced to the public values that show a change of tenant or name."""

    tenant: str
    tenant_created_at_us: int
    device: str
    keyids: frozenset[str]  # The current key, and the last few keys before it.

    @classmethod
    def from_row(cls, row: Mapping[str, Any]) -> Self:
        """Build it from a row of the table `device`."""
        keyids = frozenset([row["keyid"], *str(row["keyid_before"] or "").split()])
        return cls(row["tenant"], row["tenant_created_at_us"], row["device"], keyids)

    def is_same_tenant(self, other: Self) -> bool:
        """Whether both have one tenant. `init --restored` accepts a recreated tenant, and keeps the earlier keys."""
        has_same_origin = self.tenant_created_at_us == other.tenant_created_at_us or bool(self.keyids & other.keyids)
        return self.tenant == other.tenant and has_same_origin


class _Attempt:
    """A thread that is taking or holding a FileLock."""

    def __init__(self) -> None:
        self.thread_id = threading.get_ident()
        self.activity = ""  # Set once the thread has an activity's lock.
        self.owner: Owner | None = None  # The device that the activity works for.


def list_activities(folder: Path) -> list[_Attempt]:
    """Return the locks of the activities that this process runs in a home."""
    files = _activity_files.get(folder, set()).copy()
    return [attempt for file in files for attempt in _attempts.get(file, [])[:1] if attempt.activity]


def require_same_device(folder: Path, owner: Owner | None) -> None:
    """Raise HomeReplaced if this process runs an activity that began while the home had another device.

    An enrolment waits for handlers and syncs, but cannot do so if the home was deleted or swapped first.
    """
    activities = list_activities(folder)
    enrolling = [each.thread_id for each in activities if each.activity in ("reconfiguring", "initialising")]
    for activity in activities:
        if activity.thread_id in enrolling:  # That thread may change the device.
            continue
        if (was := activity.owner) and not (owner and owner.device == was.device and owner.is_same_tenant(was)):
            problem = f"{folder} now holds another device, and process {os.getpid()} still works for the previous one"
            raise HomeReplaced(problem, "Wait until its handlers and requests have ended, or restart it.")
        activity.owner = owner


class FileLock:
    """A lock between processes and threads. `explain` may replace its errors.

    On POSIX it is a record lock because, unlike flock(2), a forked child does not inherit it. Record locks do not
    exclude threads of the same process, and closing any descriptor releases them. So only one thread opens the file.
    """

    def __init__(
        self, file: Path, explain: Callable[[OSError], Exception] = lambda error: error, *, records_holder: bool = False
    ) -> None:
        self._file, self._explain, self._records_holder = file, explain, records_holder
        self.holder_pid = self.held_since_s = 0  # The holder that the last failed attempt found, if known.
        self.refused_since_s = math.inf  # Since then, every attempt has found another process's lock.

    def is_held(self, *, is_strict: bool = False) -> bool:
        """Whether another process or thread is known to hold the lock. `is_strict` raises HomeUnusable for a fault."""
        try:
            self._file.stat()  # Creating the file would count as activity.
            with self.hold(timeout_s=0, poll_s=0, is_probe=True):
                return False
        except OSError as error:
            if is_strict and error.errno in (errno.EIO, *DESCRIPTOR_REMEDIES):
                raise file_error(self._file, "read", error) from None
            return isinstance(error, TimeoutError)

    @interruptible
    def hold(
        self,
        timeout_s: float,
        poll_s: float,
        stop: threading.Event | None = None,
        gives_up: Callable[[], bool] = lambda: False,
        has_progressed: Callable[[], bool] = lambda: False,
        is_probe: bool = False,
    ) -> Generator[bool]:
        """Hold the lock, or yield False if `stop` is set first. Raises OSError, and TimeoutError also on `gives_up`.

        A probe only checks that the lock is free, so it does not exclude other processes.
        """
        stop, deadline_s = stop or threading.Event(), time.monotonic() + timeout_s
        # A link to the home can change. `open_private` must still see a link in the file's own place.
        file = self._file.parent.resolve() / self._file.name
        while not stop.is_set():
            attempts, attempt, descriptor = _attempts.setdefault(file, []), _Attempt(), None
            # A signal handler can raise after any call. So the outer `finally` blocks each make one built-in call.
            try:
                attempts.append(attempt)
                try:
                    descriptor = open_private(file) if attempts[0] is attempt else None
                    is_locked = descriptor is not None and self._try_lock(descriptor, is_probe)
                    if is_locked and self._records_holder:
                        attempt.activity = file.name
                        _activity_files.setdefault(self._file.parent, set()).add(file)
                except OSError as error:
                    reraise_interrupt(error)
                    raise self._explain(error) from None
                if descriptor is not None and is_locked:
                    try:
                        yield True
                        return
                    finally:
                        system.unlock(descriptor)
            finally:
                try:
                    if descriptor is not None:
                        os.close(descriptor)
                finally:
                    attempts.remove(attempt)
            if has_progressed():
                deadline_s = time.monotonic() + timeout_s
            if time.monotonic() > deadline_s or gives_up():
                raise self._explain(TimeoutError())
            stop.wait(poll_s)
        yield False

    def _try_lock(self, descriptor: int, is_probe: bool) -> bool:
        if not (system.is_unlocked(descriptor) if is_probe else system.try_lock(descriptor)):
            self.refused_since_s, recorded_pid = min(self.refused_since_s, time.monotonic()), 0
            with suppress(ValueError):
                recorded_pid, self.held_since_s = map(int, read_at(descriptor, 0).split())
            self.holder_pid = system.find_lock_holder(descriptor, recorded_pid)
            return False
        self.holder_pid, self.refused_since_s = 0, math.inf
        if self._records_holder:
            with suppress(OSError):  # The lock also works on a full disk.
                os.ftruncate(descriptor, 0)
                os.write(descriptor, f"{os.getpid()} {time.monotonic():.0f}".encode())
        return True
