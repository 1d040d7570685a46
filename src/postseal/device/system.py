"""The device client's clocks, threads, processes, locks and disks, on POSIX and Windows. See also `private_files`."""

import errno
import math
import os
import re
import shutil
import signal
import socket
import struct
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Generator, Mapping
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, Final

from postseal.device.interrupts import hold_lock, holding
from postseal.errors import RETRIES, Unreachable
from postseal.private_files import open_private
from postseal.sensitive import hide_locals, hides_locals, list_signal_handlers

if sys.platform == "win32":
    import _winapi
    import msvcrt

    def _set_lock(descriptor: int, mode: int) -> None:
        os.lseek(descriptor, LOCKED_BYTE, os.SEEK_SET)
        try:
            msvcrt.locking(descriptor, mode, 1)
        finally:
            os.lseek(descriptor, 0, os.SEEK_SET)

else:
    import fcntl
    import resource
    import termios

    def _query_lock(descriptor: int) -> tuple[int, int]:
        """Return the process id (0 if unknown) and the length of another process's lock. This needs Linux."""
        query = struct.pack(LINUX_FLOCK, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
        *_, length, pid = struct.unpack(LINUX_FLOCK, fcntl.fcntl(descriptor, fcntl.F_GETLK, query))
        return max(pid, 0), length

    def _allocate(descriptor: int, file_bytes: int, size_bytes: int) -> None:
        """Allocate as much as a file of `file_bytes` needs to grow by `size_bytes`. This needs Linux. Raises OSError.

        The kernel would enforce `ulimit -f` with SIGXFSZ, which an embedded interpreter does not ignore.
        """
        if 0 <= resource.getrlimit(resource.RLIMIT_FSIZE)[0] < file_bytes + size_bytes:
            raise OSError(errno.EFBIG, os.strerror(errno.EFBIG))
        if sys.platform == "linux":
            os.posix_fallocate(descriptor, 0, size_bytes)


LOCKED_BYTE = 1024  # Windows refuses to read a locked range, so the lock lies beyond the file's content.
LINUX_FLOCK = "hhqqi0q"  # The C structure: type, whence, start, length and process id.
PROGRAM_LOCK_BYTES = 1 << 40  # A program locks this many bytes plus its start time. No other lock has such a length.
POSIX_LOCK = re.compile(r"\d: POSIX +ADVISORY +(\w+) +(\d+) (\w+:\w+:\d+) (\d+)")  # A line of /proc/locks.
WAL_READ_LOCKS = range(123, 128)  # The bytes of the WAL index that SQLite's readers lock.
NO_SPACE: Final = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
BOOT_ID: Final = Path("/proc/sys/kernel/random/boot_id")
MIN_PROBE_BYTES = 1 << 16
NEARLY_FULL_BYTES = 1 << 20
USUAL_BLOCK_BYTES = 4096
MAX_EXT4_RESERVE_BYTES = 16 << 20
FS_IOC_SETFLAGS = 0x4000_6602 | struct.calcsize("l") << 16
FS_IOC_GETFLAGS = 0x8000_6601 | struct.calcsize("l") << 16
FS_NOCOW_FL = 0x0080_0000
FIRST_FREE_DESCRIPTOR = 100  # Shell scripts use low numbers for their own redirections.
FIRST_NON_POSIX_DESCRIPTOR = 10  # A portable script cannot name this descriptor or a higher one.
FORK_WAIT_S = 10.0  # A call of `delay_forks` that takes longer probably hangs.

_forking: Final = threading.local()  # `holders` keeps the locks that this thread's fork has acquired.
_fork_gate: Final = threading.RLock()
_delaying_threads: Final = dict[object, int]()  # The thread of each running call of `delay_forks`.
_locals: Final = dict[type, threading.local]()  # Greenlets would share an instance from before their monkey patch.


def state_folder(environment: Mapping[str, str]) -> Path:
    """Return the user's folder for application state. On Windows it is local, because roaming would clone a device."""
    if sys.platform == "win32":
        return Path(environment.get("LOCALAPPDATA") or "~/AppData/Local")
    folder = environment.get("XDG_STATE_HOME", "")  # The XDG specification says to ignore a relative path.
    return Path(folder if folder.startswith(("/", "~")) else "~/.local/state")


def uptime_s() -> float:
    """Read a monotonic clock that also counts while the machine is suspended. `time.monotonic` does only on Windows."""
    if sys.platform == "win32":
        return time.monotonic()
    return time.clock_gettime(time.CLOCK_BOOTTIME if sys.platform == "linux" else time.CLOCK_MONOTONIC)


def read_boot_id() -> str:
    """Return a value that is new in each boot, or nothing. This needs Linux."""
    with suppress(OSError):
        return BOOT_ID.read_text("ascii")
    return ""


def register_at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork` if the system can fork. The hooks must be safe to repeat.

    If a signal handler raises inside a hook, Python ignores the exception and continues. So each hook runs twice.
    """
    if sys.platform != "win32":
        os.register_at_fork(**hooks)
        os.register_at_fork(**hooks)


def hold_during_fork(lock: threading.RLock) -> None:
    """Acquire a lock in a `before` hook. Both processes release it after the fork."""
    vars(_forking).setdefault("holders", []).append(holder := hold_lock(lock))
    next(holder)


def delay_forks[**P, T](function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call a function while no other thread forks, because a child would inherit the locks of a C library as held.

    Several threads may do so at once. The function must not wait for the network.
    """
    call, thread = object(), threading.get_ident()
    try:
        with holding(_fork_gate):
            _delaying_threads[call] = thread
        return function(*args, **kwargs)
    finally:
        _delaying_threads.pop(call, None)


def _before_fork() -> None:
    hold_during_fork(_fork_gate)
    deadline_s = vars(_forking).setdefault("deadline_s", time.monotonic() + FORK_WAIT_S)  # The hook runs twice.
    while set(_delaying_threads.copy().values()) - {threading.get_ident()} and time.monotonic() < deadline_s:
        time.sleep(0.001)


def _after_fork() -> None:
    vars(_forking).clear()


register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork)
register_at_fork(after_in_child=_delaying_threads.clear)


def start_timer(delay_s: float, function: Callable[..., object], *arguments: object) -> threading.Timer:
    """Call `function` in a daemon thread after `delay_s`. Raises Unreachable if no thread can start."""

    def run() -> None:
        try:
            function(*arguments)
        except BaseException as error:
            if not forward_exit(error):
                raise
        finally:
            if has_thread_bound_sockets():
                sys.modules["gevent"].get_hub().destroy()  # The thread's event loop would keep its descriptors.

    timer = threading.Timer(delay_s, hides_locals(run))
    timer.daemon = True
    try:
        timer.start()
    except KeyError as error:
        if error.args != (timer,):
            raise
        # `Thread.start` fails in its own cleanup if a signal handler raises as the thread begins.
        raise error.__context__ or error from None
    except RuntimeError as error:
        advice = f"{RETRIES} end threads in this process, or raise its limit: `ulimit -u` or TasksMax."
        if "interpreter shutdown" in str(error):
            advice = "Finish this work before the main thread returns."
        raise Unreachable(f"a thread is needed: {error}", advice=advice, code="no_thread") from None
    return timer


def call_within[T](timeout_s: float | None, function: Callable[[], T], late: Exception | None = None) -> T:
    """Call a function that no timeout can end, such as a DNS lookup. It runs in a thread, which may outlast the wait.

    After `timeout_s`, this raises `late` or Unreachable. It also raises Unreachable if no thread can start.
    """
    result = Future[T]()

    def run() -> None:
        try:
            result.set_result(function())
        except Exception as error:  # noqa: BLE001 - the waiting thread raises it
            result.set_exception(error)

    start_timer(0, run).join(timeout_s)
    if not result.done():
        raise late or Unreachable("the service did not respond in time")
    return result.result()


def _is_patched_by_gevent(module: str) -> bool:
    # Another thread may still be importing gevent.
    is_patched = getattr(sys.modules.get("gevent.monkey"), "is_module_patched", None)
    return bool(is_patched and is_patched(module))


def forward_exit(error: BaseException) -> bool:
    """Under gevent, raise SystemExit or KeyboardInterrupt in the main greenlet. Return whether that applies.

    A signal handler runs in the current greenlet. `threading` would discard its exception before gevent sees it.
    """
    if not (isinstance(error, SystemExit | KeyboardInterrupt) and _is_patched_by_gevent("threading")):
        return False
    hide_locals(error)
    gevent = sys.modules["gevent"]
    gevent.kill(gevent.get_hub().parent, error)
    return True


def has_thread_bound_sockets() -> bool:
    """Whether gevent has patched sockets but not threads. Each thread then has an event loop that owns its sockets."""
    return _is_patched_by_gevent("socket") and not _is_patched_by_gevent("threading")


def thread_state() -> dict[str, Any]:
    """Return the state of this thread or greenlet. A new task or thread could inherit a ContextVar, and keep it."""
    return vars(_locals.get(threading.local) or _locals.setdefault(threading.local, threading.local()))


def shut_down(sock: socket.socket) -> None:
    """Shut down a socket below its TLS layer. After `SSLSocket.shutdown`, it would send further data in plain text."""
    if hasattr(socket.socket, "shutdown"):
        socket.socket.shutdown(sock, socket.SHUT_RDWR)
    else:  # eventlet has replaced the class. Its plain sockets keep the real one in `fd`.
        socket.SocketType.shutdown(getattr(sock, "fd", sock), socket.SHUT_RDWR)


def is_interruption(error: BaseException) -> bool:
    """Whether Ctrl-C or the application's own handler of a signal has raised the error."""
    codes = (frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__))
    return isinstance(error, KeyboardInterrupt) or not list_signal_handlers().isdisjoint(codes)


@contextmanager
def blocking_sigpipe() -> Generator[None]:
    """Keep this thread's writes to a closed socket from killing an application that does not ignore SIGPIPE.

    OpenSSL also writes during a read. Only Linux is covered: macOS sends the signal to the whole process.
    """
    if (
        sys.platform != "linux"
        or signal.getsignal(signal.SIGPIPE) == signal.SIG_IGN
        or signal.SIGPIPE in signal.pthread_sigmask(signal.SIG_BLOCK, [])
    ):
        yield
        return
    try:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])
        yield
    finally:
        signal.sigtimedwait([signal.SIGPIPE], 0)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGPIPE])


def try_lock(descriptor: int) -> bool:
    """Lock a file, or return False if another process has the lock. Raises OSError."""
    try:
        if sys.platform == "win32":
            _set_lock(descriptor, msvcrt.LK_NBLCK)
        else:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError, PermissionError:
        return False
    return True


def is_unlocked(descriptor: int) -> bool:
    """Whether `try_lock` would succeed. Only Windows must take the lock to find out. Raises OSError."""
    if sys.platform == "win32":
        return try_lock(descriptor)
    with suppress(BlockingIOError, PermissionError):
        os.lockf(descriptor, os.F_TEST, 0)
        return True
    return False


def find_lock_holder(descriptor: int, recorded_pid: int) -> int:
    """Return the id of the other process that has locked a file, or 0 if it is unknown.

    On Linux, the holder may have recorded its id in another PID namespace. The kernel gives the id in this one, if any.
    """
    if sys.platform == "linux":
        with suppress(OSError):
            return _query_lock(descriptor)[0]
        return 0
    return recorded_pid


def unlock(descriptor: int) -> None:
    """Call this before closing a locked file, because Windows may otherwise release the lock only later."""
    if sys.platform == "win32":
        _set_lock(descriptor, msvcrt.LK_UNLCK)


@contextmanager
def child_options(lock_file: Path) -> Generator[dict[str, Any]]:
    """Yield `Popen` options for a child that leads a process group and locks a file. Windows supports neither.

    A record lock survives exec but not fork. So the child holds it until it exits, and its daemons do not inherit it.
    The child leads no session, because a serial port that it opens would then become its controlling terminal.
    It gives up this process's terminal, because a prompt would suspend a background process group forever.
    """
    if sys.platform == "win32":
        yield {}
        return
    with os.fdopen(open_private(lock_file, os.O_TRUNC)) as file:
        try:
            descriptor = fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, FIRST_FREE_DESCRIPTOR)
        except OSError:  # `ulimit -n` is low.
            descriptor = fcntl.fcntl(file, fcntl.F_DUPFD_CLOEXEC, FIRST_NON_POSIX_DESCRIPTOR)

    def prepare() -> None:
        with suppress(OSError):  # The exec closes this descriptor.
            fcntl.ioctl(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK), termios.TIOCNOTTY)
        with suppress(BlockingIOError, PermissionError):
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, PROGRAM_LOCK_BYTES + math.ceil(time.monotonic()))
            with suppress(OSError):  # The lock also works on a full disk.
                os.write(descriptor, b"%d 0" % os.getpid())  # The format of `FileLock`.

    try:
        thread_state()["is_starting_program"] = True
        yield {"process_group": 0, "pass_fds": [descriptor], "preexec_fn": prepare}
    finally:
        thread_state()["is_starting_program"] = False
        os.close(descriptor)


def is_starting_program() -> bool:
    """Whether this thread is inside `child_options`. Its fork runs the fork hooks, although an exec follows at once."""
    return thread_state().get("is_starting_program", False)


def find_overdue_child(lock_file: Path, limit_s: float) -> int:
    """Return the child that `child_options` started for this file more than `limit_s` ago, or 0. This needs Linux.

    The kernel reports the id and the start time from the lock itself, which ends with the child. So the id is not
    reused, and it is valid in this PID namespace. A file that another user can lock proves nothing.
    """
    if sys.platform != "linux":
        return 0
    with suppress(OSError), os.fdopen(open_private(lock_file)) as file:
        status, (pid, length) = os.fstat(file.fileno()), _query_lock(file.fileno())
        is_own = status.st_uid == os.geteuid() and not status.st_mode & 0o022
        if is_own and pid > 1 and 0 < length - PROGRAM_LOCK_BYTES < time.monotonic() - limit_s:
            return pid  # To `killpg`, 0 means this process's group, and 1 means all processes.
    return 0


def kill_child(pid: int) -> bool:
    """Kill a child that was started with `child_options`, and its process groups. Return False if that is forbidden."""
    try:
        if sys.platform == "win32":
            os.kill(pid, signal.SIGTERM)
        else:
            nested = _find_nested_groups(pid)  # Once a parent has died, nothing links its children to it.
            os.killpg(pid, signal.SIGKILL)
            for group in nested:
                with suppress(OSError):
                    os.killpg(group, signal.SIGKILL)
    except OSError as error:
        return not isinstance(error, PermissionError)
    return True


def _find_nested_groups(group: int) -> list[int]:
    """Return the process groups that descend from a group in its session, as under `timeout`. This needs Linux."""
    children, groups = dict[int, list[int]](), [group]
    with suppress(OSError):
        if sys.platform == "linux" and Path("/proc/self").readlink().name == str(os.getpid()):  # Our PID namespace.
            for pid in [int(each.name) for each in Path("/proc").glob("[0-9]*")]:
                with suppress(OSError):
                    if os.getpgid(pid) == pid != os.getsid(pid):
                        parent = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].split()[1])
                        children.setdefault(os.getpgid(parent), []).append(pid)
    for each in groups:  # The list grows during the loop.
        groups += children.pop(each, [])
    return groups[1:]


def is_running(pid: int) -> bool:
    """Whether a process of any user has this id."""
    try:
        if sys.platform == "win32":  # There, signal 0 is Ctrl-C.
            process = _winapi.OpenProcess(_winapi.SYNCHRONIZE, False, pid)  # noqa: FBT003 - it has no keywords
            try:
                return _winapi.WaitForSingleObject(process, 0) == _winapi.WAIT_TIMEOUT
            finally:
                _winapi.CloseHandle(process)
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)
    return True


def is_suspended(pid: int) -> bool:
    """Whether a signal or a debugger is known to have stopped a process. This needs Linux's /proc."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b") ")[2].startswith((b"T", b"t"))
    return False


def find_suspended_in_transaction(database: Path) -> int:
    """Return a suspended process that blocks an SQLite database or its checkpoints, or 0. This needs Linux's /proc.

    Opening the files for F_GETLK would release this process's own locks. Lock bytes: https://www.sqlite.org/walformat.html
    """
    if sys.platform != "linux":
        return 0
    files = set[str]()
    for suffix in ("", "-shm"):
        with suppress(OSError):
            status = Path(f"{database}{suffix}").stat()
            files.add(f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}")
    with suppress(OSError):
        for mode, pid, file, start in POSIX_LOCK.findall(Path("/proc/locks").read_text("ascii")):
            is_blocking = mode == "WRITE" or int(start) in WAL_READ_LOCKS
            if is_blocking and file in files and is_suspended(int(pid)):
                return int(pid)
    return 0


def turn_off_copy_on_write(folder: Path) -> None:
    """Make Btrfs overwrite a folder's new files in place, like `chattr +C`. This does nothing on other file systems.

    Otherwise every change needs new blocks. A full disk could then record no acknowledgement, and a change of the
    WAL index, which SQLite maps into memory, would kill the process with SIGBUS.
    """
    if sys.platform == "linux":
        with suppress(OSError), ExitStack() as stack:
            stack.callback(os.close, descriptor := os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
            [flags] = struct.unpack("I", fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, bytes(4)))
            if not flags & FS_NOCOW_FL:
                fcntl.ioctl(descriptor, FS_IOC_SETFLAGS, struct.pack("I", flags | FS_NOCOW_FL))


def has_small_blocks(folder: Path) -> bool:
    """Whether a folder's file system has blocks below 4 KiB, as a small ext4 does by default."""
    if sys.platform == "linux":
        with suppress(OSError):
            return os.statvfs(folder).f_bsize < USUAL_BLOCK_BYTES
    return False


def allocated_bytes(file: Path) -> int:
    """Return a file's size without its holes, or 0 if that is unknown."""
    with suppress(OSError):
        return file.stat().st_size if sys.platform == "win32" else file.stat().st_blocks * 512
    return 0


def fill_holes(file: Path) -> bool:
    """Allocate the holes of a file that this process has open. Return False if the disk is full. This needs /proc.

    Closing a new descriptor would release the process's locks on the file, so this uses the existing descriptor.
    """
    if sys.platform == "linux":
        for link in Path("/proc/self/fd").glob("*"):
            try:
                if link.samefile(file):
                    os.posix_fallocate(int(link.name), 0, link.stat().st_size)
            except OSError as error:
                if error.errno in NO_SPACE:
                    return False
    return True


def has_file_size_limit() -> bool:
    """Return whether `ulimit -f` applies to this process."""
    if sys.platform == "win32":
        return False
    return resource.getrlimit(resource.RLIMIT_FSIZE)[0] != resource.RLIM_INFINITY


def disk_bytes(folder: Path) -> tuple[int, int]:
    """Return the size of a folder's disk, and the space that this user can still fill. Raises OSError."""
    disk = shutil.disk_usage(folder)
    if sys.platform != "win32" and os.geteuid() == 0:
        # Root may use the reserved blocks, except for ext4's internal reserve: 2% of the partition, up to a limit.
        # `total` excludes the partition's metadata, so 2.5% of it covers that reserve.
        return disk.total, max(disk.free, disk.total - disk.used - min(disk.total // 40, MAX_EXT4_RESERVE_BYTES))
    return disk.total, disk.free


@contextmanager
def _open_probe(folder: Path) -> Generator[int]:
    """Open a temporary file for `posix_fallocate`.

    On a file system that cannot allocate, such as UBIFS, glibc writes every block instead. That would wear out flash
    memory. With O_APPEND, the call fails there.
    """
    with tempfile.TemporaryFile(dir=folder) as file:
        if sys.platform == "linux":
            fcntl.fcntl(file, fcntl.F_SETFL, os.O_APPEND)
        yield file.fileno()


def probe_room(folder: Path, file_bytes: int, wanted_bytes: int) -> int:
    """Return at least half of the bytes by which a file of this size can grow, or `wanted_bytes` if they all fit.

    `disk_bytes` misses most quotas and `ulimit -f`, so this allocates the space for a moment. It writes no data.
    The result is smaller only if Linux refuses the space itself: another error says nothing about the room.
    """
    room_bytes = wanted_bytes
    if sys.platform == "linux":
        with suppress(OSError), _open_probe(folder) as descriptor:
            while room_bytes >= MIN_PROBE_BYTES:
                try:
                    _allocate(descriptor, file_bytes, room_bytes)
                    break
                except OSError as error:
                    if error.errno not in NO_SPACE:
                        raise
                room_bytes //= 2
            return room_bytes if room_bytes >= MIN_PROBE_BYTES else 0
    return wanted_bytes


def lacks_space(folder: Path, file_bytes: int) -> bool:
    """Whether Linux refuses a new file with a few blocks beyond this size, and names a lack of space as the cause."""
    if sys.platform == "linux":
        try:
            with _open_probe(folder) as descriptor:
                _allocate(descriptor, file_bytes, MIN_PROBE_BYTES)
        except OSError as error:
            return error.errno in NO_SPACE
    return False


def is_read_only(folder: Path) -> bool:
    """Whether a folder's disk is known to be read-only. After a fault of ext4, only an attempt to write shows that."""
    return find_write_errno(folder) == errno.EROFS


def find_write_errno(folder: Path) -> int | None:
    """Return the error number of an attempt to create a file in a folder, if it is known to fail."""
    if sys.platform != "win32":
        try:
            tempfile.TemporaryFile(dir=folder).close()
        except OSError as error:
            return error.errno
    return None


class SentinelDescriptor:
    """An unused pipe that shows whether the application has closed all descriptors, as daemon libraries do."""

    def __init__(self) -> None:
        self._opened: tuple[int, os.stat_result] | None = None

    def open(self) -> None:
        """Open the pipe unless it is open. Raises OSError."""
        if self.is_open():
            return
        with ExitStack() as unused:
            other_end, descriptor = os.pipe()
            unused.callback(os.close, other_end)
            while descriptor in range(3):  # The application may still redirect its standard streams.
                unused.callback(os.close, descriptor)
                descriptor = os.dup(descriptor)
            self._opened = descriptor, os.fstat(descriptor)

    def is_open(self) -> bool:
        """Whether the descriptor still refers to the pipe."""
        if not (opened := self._opened):
            return False
        try:
            return os.path.samestat(os.fstat(opened[0]), opened[1])
        except OSError as error:
            if error.errno != errno.EBADF:
                raise
            return False


def keep_forever(value: object) -> None:
    """Keep Python from finalising an object, even when the process exits."""
    with suppress(ImportError):
        import ctypes  # noqa: PLC0415 - it is slow to import, and small builds of Python lack it

        ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))


def refuses_locks(folder: Path) -> bool:
    """Whether a folder's file system is known to grant no locks. SQLite then reports a busy database."""
    try:
        with tempfile.TemporaryFile(dir=folder) as file:
            try_lock(file.fileno())
    except OSError as error:
        return error.errno == errno.ENOLCK
    return False


def refuses_new_files(folder: Path) -> bool:
    """Whether a folder's disk has no room even for an empty file. A full XFS has none, although it reports inodes."""
    try:
        if disk_bytes(folder)[1] < NEARLY_FULL_BYTES:
            tempfile.NamedTemporaryFile(dir=folder).close()  # XFS needs less room for a file without a name.
        elif find_write_errno(folder) in NO_SPACE:  # The free space does not show a quota.
            return True
    except OSError as error:
        return error.errno in NO_SPACE
    return lacks_inodes(folder)


def lacks_inodes(folder: Path, count: int = 1) -> bool:
    """Whether a folder's disk is writable, but is known to have too few inodes for `count` new files."""
    if sys.platform != "win32":
        with suppress(OSError):
            disk = os.statvfs(folder)
            return disk.f_files > 0 and disk.f_favail < count and not is_read_only(folder)
    return False
