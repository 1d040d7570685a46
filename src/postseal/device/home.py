"""The device's home directory: its files, the locks between its processes, and its current conditions."""

import errno
import math
import os
import re
import stat
import sys
import tempfile
import threading
import time
import weakref
import zlib
from collections.abc import Callable, Generator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial, wraps
from pathlib import Path
from typing import Any, Final, Literal, ParamSpec, Self, TypeVar, cast

import msgspec

from postseal.device import system
from postseal.device.logs import get_logger
from postseal.device.system import NO_SPACE
from postseal.errors import Busy, DeviceError, HomeUnusable, Unreachable
from postseal.pids import read_pid_namespace
from postseal.private_files import close_to_group, exists, make_private_folder, open_private, sync_path

TENANT_VARIABLE: Final = "POSTSEAL_DEVICE_TENANT"
CODE_VARIABLE: Final = "POSTSEAL_DEVICE_CODE"
HOME_VARIABLE: Final = "POSTSEAL_DEVICE_HOME"
LOCK_POLL_S: Final = 0.1
LOCK_TIMEOUT_S: Final = 30.0
GIVE_WAY_S: Final = 5 * LOCK_POLL_S  # Long enough for a waiting process to take a free lock.
STUCK_S: Final = 300.0  # A process that holds a lock for longer, and shows no activity, probably hangs.
# A successful request does not disprove these conditions, because it may not have used the key.
KEY_CODES: Final = ("key_unknown", "key_revoked", "key_retired", "claim_repeated")
UPKEEP_SUBJECTS: Final = ("checking streams", "retrying unknown kinds", "refreshing keys")
TRANSPORT: Final = "transport"  # The subject of a failure of NATS.
LOG_AGAIN_S: Final = 3_600.0  # The shortest time between two equal log lines, unless the condition ends in between.
ABANDONED_S: Final = 86_400.0  # Until then, a timer may run the failed job again.
# A sparse file needs no block, so on a full disk its size stores one of these codes, counted from 1. Only append.
SPARSE_CODES: Final = (
    *("disk_full", "unreachable", "proxy_failed", "not_the_service", "credential_refused", "handler_failed"),
    *("key_unknown", "key_revoked", "key_retired", "stream_retired", "sequence_conflict", "route_mismatch"),
    *("gap_open", "service_restored", "handler_hangs", "handler_died"),
)
STAMP_EPOCH_S: Final = 946_684_800  # The year 2000. ZIP and FAT cannot store a time before 1980.
BLOCK: Final = 4096  # The system reads and caches files in blocks of this size.
MAX_BAD_BLOCKS: Final = 8  # More unreadable blocks suggest a fault of the whole disk, which may end.
POSTPONE_S: Final = 600  # Calls fail for this long before the device gives up a large amount of unreadable data.
WAIT_EPOCH_S: Final = 700_000_000  # Waits are stored as times from 1992 to 1994, which a reset clock does not show.
UPTIME_MODULUS_S: Final = 1 << 17  # A wait stores the uptime modulo this value, about 36 hours.
OWNER_ADVICE: Final = (
    "Run this as the owner of the device's home. The owner must have access to the home and all files in it"
    " (`chmod -R u+rwX`), and must own them (`chown -R`)."
)
INODE_ADVICE: Final = "Delete files on this disk: see `df -i`."
SPACE_ADVICE: Final = (
    "Free some space, or stop the application and move the device's home to a larger disk."
    " If `df` shows free space, raise the quota or `ulimit -f`."
)
DISK_ADVICE: Final = {
    **dict.fromkeys(NO_SPACE, SPACE_ADVICE),
    errno.EROFS: "Mount this disk for writing. If `dmesg` shows a fault, repair the file system first.",
    errno.EACCES: OWNER_ADVICE,
    errno.EPERM: OWNER_ADVICE,
    errno.EIO: "Check this disk: see `dmesg`.",
    errno.ENOENT: "Check that the disk with the device's home is mounted. If the home is lost, enrol again.",
    errno.ENOLCK: "Put the device's home on a local file system that supports locks.",
    errno.EMFILE: "Close files in this process, or raise its limit: `ulimit -n`.",
}

condition_log: Final = get_logger("postseal.device.conditions")
_attempts: Final = dict[Path, list["_Attempt"]]()  # This process's attempts to lock each file. Only the first opens it.
_activity_files: Final = dict[Path, set[Path]]()  # The keys of `_attempts` that belong to each home's activities.
system.register_at_fork(after_in_child=_attempts.clear)

Activity = Literal["syncing", "receiving", "renewing", "reconfiguring"]
P = ParamSpec("P")
T = TypeVar("T")


class IdentityChanged(Exception):
    """The home has become another device, so the call must start again. This is no failure, and is never reported."""


class HomeReplaced(HomeUnusable):
    """The home has become another device, and the caller's data belongs to the previous one."""

    code = "home_replaced"


def interruptible(function: Callable[P, Generator[T]]) -> Callable[P, AbstractContextManager[T]]:
    """Like `contextmanager`, but the generator also ends if a signal handler raises in `__enter__` or `__exit__`.

    The result works only in a `with` statement, not in an ExitStack.
    """
    create = contextmanager(function)

    @wraps(function)
    def start(*args: P.args, **kwargs: P.kwargs) -> AbstractContextManager[T]:
        return cast("AbstractContextManager[T]", _Block(create(*args, **kwargs)))

    return start


class _Block:
    """A context manager whose generator is closed as soon as the `with` statement ends, however it ends.

    If a signal handler raises inside `contextmanager`'s own `__enter__` or `__exit__`, the generator stays suspended
    with its locks until its last reference is gone. The traceback holds such a reference (`self` in that frame) for as
    long as the application handles the exception. So these methods get only a weak proxy as `self`. The strong
    reference is an attribute of the callable, which is on the `with` statement's stack but in no traceback.
    """

    def __init__(self, manager: AbstractContextManager[Any]) -> None:
        self._manager = manager

    def _bind(self, name: str) -> Callable[..., Any]:
        method = partial(getattr(type(self._manager), name), weakref.proxy(self._manager))
        vars(method)["owned"] = self._manager
        return method

    __enter__ = property(partial(_bind, name="__enter__"))
    __exit__ = property(partial(_bind, name="__exit__"))


def reraise_interrupt(error: OSError) -> None:
    """Raise the error again if it is a signal handler's TimeoutError. The system's own timeouts have a number."""
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error


def file_error(path: Path, action: str, error: OSError) -> HomeUnusable:
    """Build the error "<file> cannot be <action>", with advice for the error number. Calls `reraise_interrupt`."""
    reraise_interrupt(error)
    advice = DISK_ADVICE.get(error.errno or 0, "Check this path, and move away what does not belong there.")
    if sys.platform == "win32" and error.errno == errno.EACCES:
        advice = "Stop other programs that have this file open, and check its permissions."
    if error.errno == errno.ENOSPC and system.lacks_inodes(path.parent):
        advice = INODE_ADVICE
    if error.errno == errno.EROFS:  # The error often names a lock file, which is not the cause.
        return HomeUnusable(f"{path} cannot be {action}, because its disk is read-only", advice)
    return HomeUnusable(f"{error.filename or path} cannot be {action}: {error.strerror}", advice)


@contextmanager
def translate_disk_errors(path: Path) -> Generator[None]:
    """Raise HomeUnusable for a fault of the disk. Even reading a file's metadata can fail with one."""
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_ADVICE:
            raise
        raise file_error(path, "used", error) from None


def read_at(descriptor: int, offset: int, size: int = BLOCK) -> bytes:
    """Return a part of a file. A bad sector makes the result short or empty."""
    with suppress(OSError):
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)
    return b""


def read_file(file: Path) -> tuple[bytes, int]:
    """Return the content with zeros for unreadable blocks, and their count. Raises OSError if it cannot be opened."""
    with file.open("rb") as opened:
        size = os.fstat(opened.fileno()).st_size
        if len(content := read_at(opened.fileno(), 0, size)) == size:
            return content, 0
        blocks = [read_at(opened.fileno(), offset) for offset in range(0, size, BLOCK)]
    return b"".join(block.ljust(BLOCK, b"\0") for block in blocks)[:size], blocks.count(b"")


def measure_wait_s(path: Path) -> float:
    """Return the machine's uptime since the first call for the unchanged path, up to POSTPONE_S. Raises OSError.

    The wait adds up across processes and restarts, and ignores the wall clock. The path's modification time encodes
    the wait so far and the uptime of the last call, because that needs no free block and no inode.
    """
    stored_s = int(path.stat().st_mtime)
    waited_s, last_uptime_s = divmod(stored_s - WAIT_EPOCH_S, UPTIME_MODULUS_S)
    if waited_s == POSTPONE_S:
        return POSTPONE_S
    # Read the clock second, because another process may store a later uptime. FAT stores only even seconds.
    uptime_s = int(time.monotonic()) // 2 * 2
    if 0 <= waited_s < POSTPONE_S:
        # After a restart, the whole uptime has elapsed. A boot id cannot show a restart: a container may have its own.
        elapsed_s = min((uptime_s - last_uptime_s) % UPTIME_MODULUS_S, uptime_s)
        waited_s = min(waited_s + elapsed_s, POSTPONE_S)
    else:  # The path has an ordinary modification time, so the wait starts now.
        waited_s = 0
    if (encoded_s := WAIT_EPOCH_S + waited_s * UPTIME_MODULUS_S + uptime_s % UPTIME_MODULUS_S) != stored_s:
        _store_time(path, encoded_s)
    return waited_s


def end_wait(path: Path) -> None:
    """Make the next call of `measure_wait_s` start a new wait."""
    with suppress(OSError):
        if WAIT_EPOCH_S <= path.stat().st_mtime < STAMP_EPOCH_S:
            _store_time(path, STAMP_EPOCH_S)


def _store_time(path: Path, at_s: int) -> None:
    os.utime(path, (at_s, at_s))
    with suppress(OSError):  # Windows refuses this sync.
        sync_path(path)  # A device on a battery may cut its power right after the call.


def stamp(file: Path, ahead_s: float = 0) -> None:
    """Create an empty file whose modification time stores the monotonic clock, because the wall clock may step."""
    with suppress(OSError):
        os.close(open_private(file))
        os.utime(file, (at_s := STAMP_EPOCH_S + time.monotonic() + ahead_s, at_s))


def read_stamp_age_s(file: Path) -> float:
    """Return the seconds since the time that `stamp` stored. A restart can make this negative. Raises OSError."""
    return STAMP_EPOCH_S + time.monotonic() - file.stat().st_mtime


def _hash_boot() -> int:
    return zlib.crc32(system.read_boot_id().encode()) % BLOCK


def _is_idle(file: Path) -> bool:
    with suppress(OSError):
        return abs(read_stamp_age_s(file)) > STUCK_S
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
        owners = [each.owner for each in _list_activities(self.root) if each.activity == "receiving"]
        return {TENANT_VARIABLE: f"{msgspec.json.encode(owners[0]).decode()} {self.root}"} if owners else {}

    def find_exported_owner(self) -> "Owner | None":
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
            if sys.platform != "win32" and self.root.stat().st_mode & 0o077:
                advice = f"Run `chmod 700` on it, or choose a separate folder such as {self.root / 'device'}."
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
                close_to_group(self.root, and_others=not self.root.stat().st_mode & stat.S_ISVTX)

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

    def find_stuck(self, pending_age_s: float = 0) -> Generator["Condition"]:
        """Describe the processes that hold a lock, and are suspended or seem to hang. They cannot report that."""
        is_idle, reported = _is_idle(self.progress), self.conditions.get("receiving")
        # Busy handlers can keep the `receiving` lock forever. That matters only if events or another receiver wait.
        is_awaited = (is_idle and pending_age_s > STUCK_S) or bool(reported and reported.code == "stuck")
        is_frozen, named = False, {0}
        with suppress(OSError):  # `check_handlers` covers a receiver that is in a handler.
            is_frozen = _is_idle(self.polled) and not any(self.root.glob("handling.*"))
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
        if (pid := system.find_suspended_in_transaction(self.database)) not in named:
            text = f"database: process {pid} was suspended while it used {self.database}"
            yield Condition("database", "stuck", text, f"Resume it with `kill -CONT {pid}`, or end it.")

    def _explain_holder(self, lock: "FileLock", activity: str, *, may_hang: bool) -> Unreachable | None:
        if system.is_suspended(pid := lock.holder_pid):
            problem = f"process {pid} of this device was suspended while {activity}"
            return Unreachable(problem, advice=f"Resume it with `kill -CONT {pid}`, or end it.", code="stuck")
        # On a full disk, the lock cannot record `held_since_s`, and only the wall clock remains.
        idle_s = min(time.monotonic() - lock.held_since_s, abs(self.idle_s(activity)))
        if may_hang and lock.refused_since_s < math.inf and idle_s > STUCK_S:
            holder = f"process {pid}" if pid else "another process"
            problem = f"{holder} of this device has been {activity} for more than 5 minutes"
            return Unreachable(problem, advice="If it hangs, stop it.", code="stuck")
        return None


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


def _list_activities(folder: Path) -> list[_Attempt]:
    """Return the locks of the activities that this process runs in a home."""
    files = _activity_files.get(folder, set()).copy()
    return [attempt for file in files for attempt in _attempts.get(file, [])[:1] if attempt.activity]


def require_same_device(folder: Path, owner: Owner | None) -> None:
    """Raise HomeReplaced if this process runs an activity that began while the home had another device.

    An enrolment waits for handlers and syncs, but cannot do so if the home was deleted or swapped first.
    """
    activities = _list_activities(folder)
    enrolling = [each.thread_id for each in activities if each.activity == "reconfiguring"]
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
            if is_strict and error.errno in (errno.EIO, errno.EMFILE):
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

    def __str__(self) -> str:
        return f"{self.text}. {self.advice}" if self.advice else self.text


def _mark_foreign_pids(condition: Condition) -> Condition:
    """Keep the reader from acting on the process ids in a condition from another PID namespace."""
    if condition.pid_namespace in {0, read_pid_namespace()}:
        return condition
    note = "This process id belongs to another PID namespace, such as a container's or the host's."
    advice = f"{condition.advice} {note}" if re.search(r"process \d", str(condition)) else condition.advice
    return msgspec.structs.replace(condition, pid=0, advice=advice)


class Conditions:
    """The conditions that all processes of a device share, at most one per subject.

    Each condition is a file, because the database may be the problem. On a full disk it keeps only its code.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.logged: dict[str, Condition] = {}  # This process's own conditions, which a full disk cannot shorten.
        self._logged_s: dict[str, dict[str, float]] = {}  # When each recent line was logged, by subject.
        self._booted_at_s: dict[str, float] = {}  # Wall-clock time minus uptime when each subject was last written.
        self.is_closed = False  # Whether the Device was closed.

    def report(
        self, subject: str, code: str, text: str, advice: str = "", *, delivery: str = "", attempt: int = 0
    ) -> None:
        """Store and log a condition. It keeps its start time while its code stays the same. Never raises."""
        # Closing aborts requests, whose errors are not faults. A crash is stored, because its marker is then removed.
        if self.is_closed and code != "handler_died":
            return
        previous = self.get(subject)
        since_ms = previous.since_ms if previous and previous.code == code else None
        since_ms = time.time_ns() // 1_000_000 if since_ms is None else since_ms
        process = os.getpid(), read_pid_namespace()
        condition = Condition(subject, code, text, advice, since_ms, *process, delivery, attempt)
        # The new device would not clear a condition about the previous device's commands or events.
        if condition != previous and (code != HomeReplaced.code or subject in ("sending", "receiving")):
            self._write(condition)
        self._log_once(condition)  # This comes last, because the application's log may block.

    def report_error(self, subject: str, error: Exception, context: str = "", *, attempt: int = 0) -> None:
        """Report an error as a condition. Its text starts with `context`, or else with the subject."""
        if not isinstance(error, DeviceError):
            problem = f"internal error in postseal ({type(error).__name__})"
            error = DeviceError(problem, "Report it with the log.", code="fault")
        self.report(subject, error.code, f"{context or subject}: {error.problem}", error.advice, attempt=attempt)

    def _write(self, condition: Condition) -> None:
        file, code = self._file(condition.subject), condition.code
        self._booted_at_s[condition.subject] = time.time() - system.uptime_s()
        temporary = file.with_name(f".{file.name}.{condition.pid_namespace}.{condition.pid}")
        try:
            with os.fdopen(open_private(temporary, os.O_TRUNC), "wb") as opened:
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
        except (FileNotFoundError, ValueError):  # After a power cut, the next attempt reports the condition again.
            return None
        except OSError as error:
            if error.errno == errno.EMFILE:  # The file may not even exist.
                return None
            return Condition(subject, "unknown", f"{self._file(subject)} cannot be read", "Delete this file.")
        text = f"The disk under {self._folder} is full, so further problems appear only in the log"
        if (code := SPARSE_CODES[len(raw) - 1]) == "gap_open":
            text = f"A gap stayed open because the disk under {self._folder} was full. Readers get no later events"
        elif code != "disk_full":
            text = f"{subject}: {code}. The disk under {self._folder} was full, so the details appear only in the log"
        return Condition(subject, code, text, DISK_ADVICE[errno.ENOSPC])

    def current(self) -> list[Condition]:
        """Return all conditions, ordered by subject."""
        conditions: list[Condition] = []
        try:
            subjects = sorted(file.name.removeprefix("condition.") for file in self._folder.glob("condition.*"))
            conditions += filter(None, map(self.get, subjects))
            tempfile.TemporaryFile(dir=self._folder).close()  # Without a free inode, `report` leaves no trace.
        except OSError as error:
            if error.errno in NO_SPACE and all(condition.code != "disk_full" for condition in conditions):
                text = f"no file can be created in {self._folder}, so problems cannot be recorded"
                advice = INODE_ADVICE if system.lacks_inodes(self._folder) else SPACE_ADVICE
                conditions.append(Condition("disk", "disk_full", text, advice))
        return conditions

    def clear(self, subject: str, recovery: str = "") -> None:
        """Remove the subject's condition. Log `recovery`, or else that the subject works again."""
        if subject in ("sending", "receiving") and (ended := self.get(subject)):
            for other in filter(None, map(self.get, (*UPKEEP_SUBJECTS, "reporting"))):
                # The upkeep repeats its requests only later. It then reports a failure that had another cause.
                if other.code in {ended.code, "report_failed"} - {*KEY_CODES}:
                    self.clear(other.subject)
        self._logged_s.pop(subject, None)
        self._booted_at_s.pop(subject, None)
        was_reported = self.logged.pop(subject, None) is not None  # A read-only disk has stored no file.
        with suppress(OSError):
            self._file(subject).unlink()
            was_reported = True
        if was_reported and subject == "receiving" and (keys := self.get("signing keys")):
            was_reported = keys.code != "signing_keys_replaced"  # Claims work again, but no command can run.
        if was_reported:
            verb = "work" if subject.startswith("commands ") or subject.endswith(("results", " keys")) else "works"
            condition_log.info("%s", recovery or f"{subject} {verb} again", extra={"subject": subject})

    def read_age_s(self, subject: str) -> float:
        """Return the seconds since the subject's condition last changed, or 0 if unknown.

        A step of the wall clock does not age a condition that this process has written.
        """
        with suppress(OSError):
            changed_s = self._file(subject).stat().st_mtime
            unstepped_now_s = self._booted_at_s.get(subject, math.inf) + system.uptime_s()
            return min(abs(time.time() - changed_s), abs(unstepped_now_s - changed_s))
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
