"""The handler of `postseal device receive --exec`, which runs a program for each command."""

import errno
import hashlib
import json
import os
import select
import shlex
import shutil
import stat
import subprocess
import sys
import threading
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from postseal.cli.output import record, say
from postseal.device import Command, Reject, system
from postseal.device.interrupts import holding
from postseal.device.receiving.commands import Handler, HandlerNotStarted, HandlerUnusable
from postseal.device.storage.files import file_error
from postseal.device.storage.home import CODE_VARIABLE, HOME_VARIABLE, Home
from postseal.device.system import start_timer
from postseal.errors import RETRIES, DeviceError
from postseal.wire.envelope import MAX_PAYLOAD_BYTES

REJECT_EXIT_CODE = 65  # EX_DATAERR
MAX_RESULT_CHARACTERS = 1 << 20  # A result of this size is already too large to send.
INTERNAL_BLOCKS = 4_096  # On ext4, even root cannot use the last free blocks.
NO_RESOURCE = (errno.EAGAIN, errno.ENOMEM, errno.EMFILE, errno.ENFILE)
RESOURCE_ADVICE = f"{RETRIES} check the free memory and disk space, and the limits for open files and processes."

_programs: set[int] = set()  # The process ids of the running `--exec` programs.
_starting = threading.Lock()  # Held from the start of a program until it is in `_programs`.


def create(line: str, home: Home, timeout_s: int | None = None) -> Handler:
    """Return a handler that runs the command line. Raises DeviceError if the program is missing or not executable."""
    try:
        program = shlex.split(line.replace("\\", "\\\\") if sys.platform == "win32" else line)
    except ValueError as error:
        raise DeviceError(f"--exec is not a valid command line: {error}") from None
    if not program or shutil.which(program[0]) is None:
        if program and os.sep in program[0] and shutil.which(program[0], os.F_OK):
            advice = "Use `chmod +x` to make it executable for the owner of the device's home."
            raise DeviceError(f"the file {program[0]!r} is not executable", advice)
        advice = "Give its full path, and make it executable for the owner of the device's home."
        raise DeviceError(f"there is no program {' '.join(program[:1])!r}", advice)

    def handle(command: Command) -> object:
        with ExitStack() as stack:
            with _preparing():
                # No other running program has this prefix. Containers can have different homes at the same path.
                status = home.root.stat()
                digest = hashlib.sha256(f"{status.st_dev} {status.st_ino} {command.project}".encode()).hexdigest()
                prefix = f"postseal-result-{digest[:16]}-"
                # The result comes in a file. A pipe would stay open for as long as any daemon that the program starts.
                file = Path(stack.enter_context(_create_result_folder(home, prefix)), "result")
                _remove_abandoned_folders(file.parent, prefix)
                # The program's own `postseal device send` must not use the default home, which may be another tenant's.
                env = os.environ | home.export_owner() | {HOME_VARIABLE: str(home.root), "RESULT_FILE": str(file)}
            env.pop(CODE_VARIABLE, None)  # The program may print its environment, and a fleet code enrols more devices.
            lock_file = home.program_lock(command.project)
            exit_code = _run_program(program, json.dumps(record(command)) + "\n", env, lock_file, timeout_s)
            try:
                if file.is_fifo():  # Opening it would wait for a writer.
                    raise OSError(errno.EINVAL, "it is a pipe")
                with file.open(encoding="utf-8-sig", errors="replace") as result:
                    answer = result.read(MAX_RESULT_CHARACTERS).strip()
            except FileNotFoundError:
                answer = ""
            except OSError as error:  # The program has run, so this must not cause a retry.
                answer = f"RESULT_FILE cannot be read ({error.strerror})"
        if exit_code == REJECT_EXIT_CODE:
            raise Reject(*(answer or f"the program exited with code {REJECT_EXIT_CODE}").split(": ", 1))
        if exit_code:
            raise subprocess.CalledProcessError(exit_code, program[0])  # The arguments may contain a secret.
        if answer.startswith("{"):
            with suppress(ValueError, RecursionError):
                return json.loads(answer)
        return {"output": answer} if answer else None

    return handle


@contextmanager
def _preparing() -> Generator[None]:
    """Raise HandlerNotStarted for a fault of the system. The program must not have started within the block."""
    try:
        yield
    except DeviceError as error:
        raise HandlerNotStarted(error.problem, advice=error.advice, code=error.code) from None
    except OSError as error:
        raise _not_started(error) from None


def _not_started(error: OSError) -> HandlerNotStarted:
    """Describe the fault without the file's name. A random name would make the log repeat the error at each try."""
    return HandlerNotStarted(f"the program cannot be started: {error.strerror}", advice=RESOURCE_ADVICE)


def _remove_abandoned_folders(own: Path, prefix: str) -> None:
    """Remove the folders of killed receivers. Other users can create the same names, and `rmtree` follows no link."""
    with suppress(OSError):
        for folder in list(own.parent.glob(f"{prefix}*")):
            if folder != own and folder.lstat().st_uid == own.stat().st_uid:
                shutil.rmtree(folder, ignore_errors=True)


def _create_result_folder(home: Home, prefix: str) -> TemporaryDirectory[str]:
    """Prefer memory, because a program cannot write its result to a full disk."""
    create = partial(TemporaryDirectory, prefix=prefix, ignore_cleanup_errors=True)
    memory = Path(os.environ.get("XDG_RUNTIME_DIR") or "/dev/shm")  # noqa: S108 - only a private folder's parent
    with suppress(OSError):
        if sys.platform == "linux" and system.disk_bytes(memory)[1] >= MAX_PAYLOAD_BYTES:
            return create(dir=memory)
    with suppress(OSError):  # The system's temporary folder may be full or read-only.
        return create()
    return create(dir=home.root)


def _run_program(program: list[str], stdin: str, env: dict[str, str], lock_file: Path, timeout_s: int | None) -> int:
    """Return the exit code. If this process is killed, the program's lock holds back the project's next command."""
    with holding(_starting), ExitStack() as stack:
        with _preparing():
            try:
                options = stack.enter_context(system.child_options(lock_file))
            except OSError as error:
                raise file_error(lock_file, "written", error) from None
            options |= {"stdin": _open_input(stdin), "stdout": _choose_output(1), "stderr": _choose_output(2)}
            stack.callback(os.close, options["stdin"])
        try:
            child = subprocess.Popen(program, env=env, **options)
        except OSError as error:
            if error.errno in NO_RESOURCE:  # With these errors, the program has not started.
                raise _not_started(error) from None
            if error.errno not in (errno.ENOENT, errno.ENOEXEC):  # ENOENT can mean the script's interpreter.
                raise
            advice = (
                "Check that both files exist. A script needs LF line endings, and a first line such as `#!/bin/sh`."
            )
            raise HandlerUnusable(f"{program[0]} or its interpreter cannot start", advice) from None
        _programs.add(child.pid)
    try:
        return child.wait(timeout_s)
    except subprocess.TimeoutExpired:
        if not system.kill_child(child.pid) and child.poll() is None:
            say(f"{program[0]} has exceeded --timeout, but cannot be killed. Does it run as another user?")
        if child.wait() in (0, REJECT_EXIT_CODE):  # The program ended just before the signal, and must not run again.
            return child.returncode
        raise subprocess.TimeoutExpired(program[0], timeout_s or 0) from None  # The arguments may contain a secret.
    finally:
        _programs.discard(child.pid)
        if child.returncode is None:
            system.kill_child(child.pid)
            child.wait()


def _choose_output(descriptor: int) -> int | None:
    """Discard output that a full disk or a closed pipe would refuse. A failed `echo` would repeat the program."""
    if sys.platform != "linux":
        return None
    with suppress(OSError):
        if stat.S_ISREG(os.fstat(descriptor).st_mode):
            disk = os.fstatvfs(descriptor)
            has_room = disk.f_bavail or (os.geteuid() == 0 and disk.f_bfree > INTERNAL_BLOCKS)
            return subprocess.DEVNULL if disk.f_blocks and not has_room else None
    faults = select.poll()
    faults.register(descriptor, select.POLLERR | select.POLLHUP)
    return subprocess.DEVNULL if faults.poll(0) else None


def _open_input(text: str) -> int:
    """Return a pipe with this text. A file would need disk space."""

    def write() -> None:
        with suppress(OSError), os.fdopen(writing, "w") as pipe:  # The program need not read its input.
            pipe.write(text)

    reading, writing = os.pipe()
    try:
        start_timer(0, write)  # A daemon may keep the pipe open without reading.
    except DeviceError:
        os.close(reading)
        os.close(writing)
        raise
    return reading


def is_running() -> bool:
    """Whether a program is running."""
    return bool(_programs)


def kill_all(wait_s: float) -> None:
    """Kill the programs before this process exits. Waits up to `wait_s` for a program that is starting."""
    _starting.acquire(timeout=wait_s)  # No further program starts, and none escapes the loop below.
    for pid in list(_programs):
        system.kill_child(pid)
