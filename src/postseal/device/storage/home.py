"""The device's home directory: its files, and the activities that its processes take turns in."""

import math
import os
import stat
import sys
import tempfile
import threading
import time
import zlib
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, Literal

import msgspec

from postseal.device import system
from postseal.device.interrupts import interruptible
from postseal.device.storage.conditions import Condition, Conditions
from postseal.device.storage.files import BLOCK, OWNER_ADVICE, file_error, read_stamp_age_s, stamp
from postseal.device.storage.locks import FileLock, Owner, list_activities
from postseal.errors import Busy, DeviceError, HomeUnusable, Unreachable
from postseal.private_files import exists, make_private_folder, open_private

TENANT_VARIABLE: Final = "POSTSEAL_DEVICE_TENANT"
CODE_VARIABLE: Final = "POSTSEAL_DEVICE_CODE"
FS_GROUP_MODE: Final = 0o2070  # Kubernetes adds these bits to each directory of a volume.
HOME_VARIABLE: Final = "POSTSEAL_DEVICE_HOME"
LOCK_POLL_S: Final = 0.1
LOCK_TIMEOUT_S: Final = 30.0
GIVE_WAY_S: Final = 5 * LOCK_POLL_S  # Long enough for a waiting process to take a free lock.
STUCK_S: Final = 300.0  # A process that holds a lock for longer, and shows no activity, probably hangs.
HIDDEN_STUCK_S: Final = 60.0  # The same for a sync in another PID namespace, whose suspension is not visible.
PAUSE_NOTICE_S: Final = 10.0  # The status shows an enrolment or a recovery that pauses the uploads for longer.

Activity = Literal["syncing", "receiving", "renewing", "reconfiguring", "initialising"]


def _hash_boot() -> int:
    return zlib.crc32(system.read_boot_id().encode()) % BLOCK


def _is_idle(file: Path, limit_s: float | None = None) -> bool:
    with suppress(OSError):
        return abs(read_stamp_age_s(file)) > (limit_s or STUCK_S)
    return True


class Home:
    """The private directory of one device. It may not exist yet."""

    def __init__(self, folder: Path | str | None = None, environment: Mapping[str, str] = os.environ) -> None:
        folder = environment.get(HOME_VARIABLE) if folder is None else folder
        if folder == "":  # An unset shell variable must not select the working directory or another device's home.
            advice = f"Name a folder. To use the default home, omit the path and unset {HOME_VARIABLE}."
            raise HomeUnusable("the home's path is empty", advice)
        if folder is None:
            folder = system.state_folder(environment) / "postseal" / "device"
        try:
            self.root = Path(folder).expanduser().absolute()  # The application may change its working directory.
        except RuntimeError:
            advice = f"Set {HOME_VARIABLE} to a writable folder."
            user = "this user" if sys.platform == "win32" else f"user id {os.geteuid()}"
            raise HomeUnusable(f"{user} has no home folder", advice) from None
        self.database = self.root / "device.db"
        self.keys = self.root / "keys"
        self.keyring = self.root / "keyring"  # Exists if the private keys are in the system's keyring.
        self.enrolling = self.root / "enrolling"  # Exists while an enrolment is unfinished.
        self.enrolled = self.root / "enrolled"  # The hashes of the codes that have enrolled this device.
        self.attempts = self.root / "attempts"  # The key for each code that was tried since the last enrolment.
        self.results = self.root / "results"  # Results of commands that the outbox could not take.
        self.settlements = self.root / "settlements"  # Unconfirmed settlements, for the next receiver.
        self.progress = self.root / "progress"  # A sync stamps this file at its start, and every few seconds.
        self.polled = self.root / "polled"  # A receiver stamps this file as it works.
        self.waiting = self.root / "waiting"  # A sync stamps this file to ask another for the `syncing` lock.
        self.conditions = Conditions(self.root)
        self._gives_way_until_s = -math.inf

    def export_owner(self) -> dict[str, str]:
        """Return the variable that lets an `--exec` program send events only to the running receiver's tenant."""
        owners = [each.owner for each in list_activities(self.root) if each.activity == "receiving"]
        return {TENANT_VARIABLE: f"{msgspec.json.encode(owners[0]).decode()} {self.root}"} if owners else {}

    def find_exported_owner(self) -> Owner | None:
        """Return the owner that a parent process has exported for this home."""
        encoded, _, folder = os.environ.get(TENANT_VARIABLE, "").partition(" ")
        with suppress(ValueError):
            if folder and os.path.realpath(folder) == os.path.realpath(self.root):
                return msgspec.json.decode(encoded, type=Owner)
        return None

    def program_lock(self, project: str) -> Path:
        """Return the file that an `--exec` program locks while it handles a command of the project."""
        return self.root / f"program.{project}"

    def timeout_marker(self, kind: str) -> Path:
        """Return the file that shows that this kind of request has timed out. A quick response deletes the file."""
        return self.root / f"timeout.{zlib.crc32(kind.encode()):08x}"

    def is_new(self) -> bool:
        """Whether the directory has neither a database nor keys. Raises HomeUnusable."""
        try:
            return not any(exists(path) for path in (self.database, self.keys, self.keyring))
        except OSError as error:
            raise file_error(self.root, "read", error) from None

    def is_absent(self) -> bool:
        """Whether an enrolled home's files are gone. Mounting its disk again would hide any new files."""
        with suppress(HomeUnusable):
            return self.is_new()
        return False

    def is_read_only(self) -> bool:
        """Whether the directory's disk is known to be read-only."""
        return system.is_read_only(self.root)

    def can_store_file(self) -> bool:
        """Whether a new file takes one block. The free space shows neither a lack of inodes nor an exhausted quota."""
        with suppress(OSError), tempfile.TemporaryFile(dir=self.root, buffering=0) as file:
            return file.write(bytes(BLOCK)) == BLOCK
        return False

    def create(self) -> None:
        """Create the directory if it is missing. Raises HomeUnusable if other users can access it."""
        try:
            self.root.parent.mkdir(parents=True, exist_ok=True)
            make_private_folder(self.root)
            if not self.is_new():
                self.make_private()
            if sys.platform != "win32" and self._find_unwanted_modes():
                advice = f"Run `chmod 700` on it, or choose a separate folder such as {self.root / 'device'}."
                advice += " If the mode does not change, choose a disk that is mounted with Unix permissions."
                if self.root.stat().st_uid != os.geteuid() and exists(self.database):
                    advice = OWNER_ADVICE  # Another folder would abandon the pending events.
                raise HomeUnusable(f"other users can access {self.root}", advice)
        except OSError as error:
            failure = file_error(self.root, "created", error)
            advice = f"{failure.advice} To use another folder, pass --home or set {HOME_VARIABLE}."
            raise HomeUnusable(failure.problem, advice) from None

    def make_private(self) -> None:
        """Close the directory to other users if possible. A restore may have lost its mode."""
        with suppress(OSError):
            # A shared folder may have been named by mistake. It has no database, or is sticky like /tmp.
            if any(self.root.glob(f"{self.database.name}*")):
                mode = stat.S_IMODE(self.root.stat().st_mode)
                if unwanted := self._find_unwanted_modes() & (0o070 if mode & stat.S_ISVTX else 0o077):
                    self.root.chmod(mode & ~unwanted)

    def _find_unwanted_modes(self) -> int:
        """Return the permissions of other users. An application may reach root's home only through `fsGroup`."""
        status = self.root.stat()
        has_fs_group = status.st_uid == 0 != status.st_gid and status.st_mode & FS_GROUP_MODE == FS_GROUP_MODE
        return status.st_mode & (0o007 if has_fs_group and not self.is_new() else 0o077)

    def show_activity(self, activity: str) -> None:
        """Reset `idle_s`. The file is not opened, because closing it would release its lock."""
        with suppress(OSError):
            os.utime(self.root / activity)

    def idle_s(self, activity: str) -> float:
        """Seconds since any process last started or continued the activity, or 0 if unknown."""
        with suppress(OSError):
            return time.time() - (self.root / activity).stat().st_mtime
        return 0.0

    def show_receiving(self) -> None:
        """Show other processes that a receiver works."""
        # The monotonic clock restarts in each boot, so the file's size stores a hash of the boot id. It needs no space.
        with suppress(OSError), os.fdopen(open_private(self.polled), "wb") as opened:
            if os.fstat(opened.fileno()).st_size != (size := _hash_boot()):
                opened.truncate(size)
        stamp(self.polled)

    def read_polled_age_s(self) -> float:
        """Return the age of a receiver's stamp. It is infinite if this boot has none."""
        with suppress(OSError):
            if self.polled.stat().st_size == _hash_boot():
                return read_stamp_age_s(self.polled)
        return math.inf

    def is_locked(self, activity: Activity) -> bool:
        """Whether a process or thread is known to hold the activity's lock."""
        return FileLock(self.root / activity).is_held()

    def lock(
        self,
        activity: Activity,
        stop: threading.Event | None = None,
        *,
        timeout_s: float | None = None,
        has_progressed: Callable[[], bool] = lambda: False,
    ) -> AbstractContextManager[bool]:
        """Hold the activity's lock, or yield False if `stop` is set first. Raises Unreachable and HomeUnusable.

        The timeout is LOCK_TIMEOUT_S by default, and restarts whenever `has_progressed` returns True.
        """

        def explain(error: OSError) -> DeviceError:
            if not isinstance(error, TimeoutError):
                return file_error(self.root, "written", error)
            advice = "Try again later. If this persists, stop the application that uses this device."
            if lock.holder_pid:
                advice = f"Wait for process {lock.holder_pid}, or stop it if it is left over from an earlier run."
            busy = Busy(f"another process or thread of this device is still {activity}", advice=advice)
            may_hang = activity != "syncing" or _is_idle(self.progress)
            return self._explain_holder(lock, activity, may_hang=may_hang) or busy

        lock = FileLock(self.root / activity, explain, records_holder=True)
        timeout_s = LOCK_TIMEOUT_S if timeout_s is None else timeout_s
        return lock.hold(timeout_s, LOCK_POLL_S, stop, has_progressed=has_progressed)

    @interruptible
    def pause_syncing(self) -> Generator[None]:
        """Hold the `syncing` lock for an enrolment or a recovery. The first lock asks other syncs to `give_way`."""
        with self.lock("reconfiguring"), self.lock("syncing"):
            yield

    def plan_to_give_way(self, held_s: float) -> None:
        """Leave the `syncing` lock to other processes for as long as a sync has just held it, up to GIVE_WAY_S."""
        self._gives_way_until_s = time.monotonic() + min(held_s, GIVE_WAY_S)

    def give_way(self, stop: threading.Event) -> None:
        """Pause before taking the `syncing` lock, so that a busy application lets other processes take it."""
        is_awaited = self.is_locked("reconfiguring")
        with suppress(OSError):
            is_awaited = is_awaited or abs(read_stamp_age_s(self.waiting)) < GIVE_WAY_S
        if is_awaited:
            stop.wait(GIVE_WAY_S)
        elif (wait_s := self._gives_way_until_s - time.monotonic()) > 0:
            stop.wait(wait_s)

    def find_stuck(self, pending_age_s: float = 0) -> Generator[Condition]:
        """Describe the processes that hold a lock, and are suspended or seem to hang. They cannot report that."""
        is_idle, reported = _is_idle(self.progress), self.conditions.get("receiving")
        # Busy handlers can keep the `receiving` lock forever. That matters only if events or another receiver wait.
        is_awaited = (is_idle and pending_age_s > STUCK_S) or bool(reported and reported.code == "stuck")
        is_frozen, named = False, {0}
        with suppress(OSError):  # `check_handlers` covers a receiver that is in a handler.
            is_frozen = _is_idle(self.polled) and not any(each.match("handling.*") for each in self.root.iterdir())
        for activity, subject, may_hang in (
            ("syncing", "sending", is_idle),
            ("receiving", "receiving", is_awaited or is_frozen),
            ("renewing", "renewal", True),
            ("writing", "database", False),  # This lock does not record since when it is held.
        ):
            lock = FileLock(self.root / activity)
            if lock.is_held() and (error := self._explain_holder(lock, activity, may_hang=may_hang)):
                yield Condition(subject, error.code, f"{subject}: {error.problem}", error.advice)
                named.add(lock.holder_pid)
            elif activity == "syncing":
                yield from self._find_pause()
        if (pid := system.find_suspended_in_transaction(self.database)) not in named:
            text = f"database: process {pid} was suspended while it used {self.database}"
            yield Condition("database", "stuck", text, f"Resume it with `kill -CONT {pid}`, or end it.")

    def _find_pause(self) -> Generator[Condition]:
        """Describe a process that has been in `pause_syncing` for a while."""
        lock = FileLock(self.root / "reconfiguring")
        if lock.is_held() and lock.holder_pid and time.monotonic() - lock.held_since_s > PAUSE_NOTICE_S:
            problem = f"sending: uploads wait until process {lock.holder_pid} has enrolled or recovered this device"
            advice = "See its output. It may wait for the service, or for the unlock dialog of the system's keyring."
            yield Condition("sending", "reconfiguring", problem, advice)

    def _explain_holder(self, lock: FileLock, activity: str, *, may_hang: bool) -> Unreachable | None:
        if system.is_suspended(pid := lock.holder_pid):
            problem = f"process {pid} of this device was suspended while {activity}"
            return Unreachable(problem, advice=f"Resume it with `kill -CONT {pid}`, or end it.", code="stuck")
        # On a full disk, the lock cannot record `held_since_s`, and only the wall clock remains.
        idle_s = min(time.monotonic() - lock.held_since_s, abs(self.idle_s(activity)))
        if lock.refused_since_s == math.inf:  # A thread of this process has the lock.
            return None
        if may_hang and idle_s > STUCK_S:
            holder = f"process {pid}" if pid else "another process"
            problem = f"{holder} of this device has been {activity} for more than 5 minutes"
            return Unreachable(problem, advice="If it hangs, stop it.", code="stuck")
        if activity == "syncing" and not pid and idle_s > HIDDEN_STUCK_S and _is_idle(self.progress, HIDDEN_STUCK_S):
            problem = "a sync in another container, or on the host, has made no progress for over a minute"
            return Unreachable(problem, advice="If it is paused, resume it. If it hangs, stop it.", code="stuck")
        return None
