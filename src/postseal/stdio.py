"""The interface to the parent process: the standard streams, and the exit status after a signal."""

import errno
import io
import os
import select
import signal
import sys
from contextlib import suppress
from typing import Any, NoReturn


class _WaitingFile(io.RawIOBase):
    """Waits even if the descriptor is non-blocking. Python would take a pause for the end of input, and drop output.

    Clearing O_NONBLOCK would not do: a parent such as Node.js shares that flag, and can set it at any time.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def fileno(self) -> int:
        return self._descriptor

    def isatty(self) -> bool:
        return os.isatty(self._descriptor)

    def readable(self) -> bool:
        return True

    def writable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        while True:
            with suppress(BlockingIOError):
                return os.readv(self._descriptor, [buffer])
            select.select([self], [], [])

    def write(self, data: Any) -> int:
        while True:
            with suppress(BlockingIOError):
                return os.write(self._descriptor, data)
            select.select([], [self], [])


class _ClosedInput(io.RawIOBase):
    """Fails like an unreadable file. Python sets a closed stdin to None."""

    def readable(self) -> bool:
        return True

    def readinto(self, _buffer: Any, /) -> int:
        raise OSError(errno.EBADF, "the stream is closed, so nothing can be read", "stdin")


def normalise() -> None:
    """Fill closed descriptors, and make stdin and stdout blocking. POSIX only."""
    for stream in (sys.__stdin__, sys.__stdout__, sys.__stderr__):
        if stream is None:  # A file or socket would otherwise take its place and get stray output.
            os.set_inheritable(os.open(os.devnull, os.O_RDWR), True)  # noqa: FBT003 - it has no keywords
    if sys.stdin is None:
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_ClosedInput()), "utf-8")
    elif sys.stdin is sys.__stdin__:
        sys.stdin = io.TextIOWrapper(io.BufferedReader(_WaitingFile(0)), sys.stdin.encoding, sys.stdin.errors, "\n")
    if sys.stdout and sys.stdout is sys.__stdout__:
        buffer = io.BufferedWriter(_WaitingFile(1))
        sys.stdout = io.TextIOWrapper(buffer, sys.stdout.encoding, sys.stdout.errors)
    if sys.stderr is None:  # `print` would use stdout instead.
        sys.stderr = os.fdopen(2, "w", errors="backslashreplace", closefd=False)


def discard_stdout() -> None:
    """Keep the flush at exit from failing or blocking again."""
    with suppress(OSError, AttributeError):  # The stream has no descriptor, or is None.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())


def is_ctrl_c(exit_code: object) -> bool:
    """Whether the process should end by SIGINT. After a plain exit with 130, bash would continue its script."""
    return exit_code == 128 + signal.SIGINT and sys.platform != "win32" and any(map(os.isatty, range(3)))


def exit_after_signal(number: int) -> NoReturn:
    """End the process without any cleanup. Main thread only."""
    if is_ctrl_c(128 + number):
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)
    os._exit(128 + number)
