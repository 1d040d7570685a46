"""Process-wide state: graceful shutdown on a stop signal, garbage collection and the open file limit.

An exception raised by a signal handler can interrupt cleanup or be swallowed by a callback. Signals are therefore
recorded, and acted on only at safe points.
"""

import asyncio
import errno
import gc
import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Coroutine, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from types import FrameType
from typing import Any

import structlog

from postseal.stdio import exit_after_signal, is_ctrl_c

FORCED_EXIT_CODE = 128 + signal.SIGTERM
"""Exit code of a shutdown that timed out or was forced by a second signal."""

COPY_WITHIN_S = 0.25  # A person does not press Ctrl-C twice in this time.

SPARE_DESCRIPTORS = 128  # Reserved for the database, logs and accepting connections.
OUT_OF_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}

COLLECT_EVERY_S = 1.0
FULL_COLLECTION_SHARE = 0.001  # The fraction of time spent on full collections, which more connections make slower.


@dataclass(slots=True)
class _Signals:
    first_s: float | None = None  # When the first signal arrived.
    pending: int | None = None  # A signal that waits for `exit_if_signalled`.
    queued: list[int] = field(default_factory=list[int])  # Signals that wait for the event loop.
    explanations: list[Callable[[], None]] = field(default_factory=list[Callable[[], None]])

    def is_copy(self, number: int) -> bool:
        """A closed terminal can send SIGHUP twice. Parents such as npm and `timeout` forward the terminal's Ctrl-C."""
        if self.first_s is None:
            return False
        return number == signal.SIGHUP or (is_ctrl_c(128 + number) and time.monotonic() < self.first_s + COPY_WITHIN_S)

    def note(self, number: int, _frame: FrameType | None) -> None:
        if self.first_s is None:
            self.first_s, self.pending = time.monotonic(), number
        elif not self.is_copy(number):
            self.exit_now(number)

    def exit_now(self, number: int) -> None:
        try:
            while self.explanations:  # If an explanation blocks, the next signal skips it.
                self.explanations.pop()()
        finally:
            exit_after_signal(number)


_signals = _Signals()


def list_stop_signals() -> list[int]:
    """Return SIGTERM, SIGINT, and SIGHUP unless `nohup` ignores it."""
    is_nohup = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT] if is_nohup else [signal.SIGTERM, signal.SIGINT, signal.SIGHUP]


@contextmanager
def defer_signals() -> Generator[None]:
    """Defer a signal until `exit_if_signalled` or the end of the block. Main thread only.

    The exit code is 128 plus the signal number. A second signal exits immediately.
    """
    with _replacing_handlers(list_stop_signals(), _signals.note):
        yield
    exit_if_signalled()


@contextmanager
def exiting_on_signal() -> Generator[None]:
    """Raise SystemExit on a signal, in a block that needs no cleanup and may block the event loop. Main thread only."""
    with _replacing_handlers(list_stop_signals(), lambda number, _frame: sys.exit(128 + number)):
        if _signals.queued:
            sys.exit(128 + _signals.queued.pop(0))
        yield


@contextmanager
def _replacing_handlers(numbers: list[int], on_signal: Callable[[int, FrameType | None], None]) -> Generator[None]:
    previous = {number: signal.signal(number, on_signal) for number in numbers}
    try:
        yield
    except GeneratorExit:  # A signal made `with` abandon the block. By now, the previous handlers are out of date.
        previous.clear()
        raise
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def explaining_forced_exit(explain: Callable[[], None]) -> Generator[None]:
    """Call `explain` if a signal ends the process in the block without cleanup."""
    _signals.explanations.append(explain)
    try:
        yield
    finally:
        _signals.explanations.remove(explain)


@contextmanager
def explaining_interruption(explain: Callable[[], None]) -> Generator[None]:
    """Call `explain` if a signal, even a second one, ends the block. It can warn that a commit may have succeeded.

    Enter this block before `defer_signals`, whose end can also exit. Main thread only.
    """
    fatal = [number for number in list_stop_signals() if signal.getsignal(number) == signal.SIG_DFL]
    with explaining_forced_exit(explain), _replacing_handlers(fatal, lambda number, _frame: _signals.exit_now(number)):
        try:
            yield
        except (KeyboardInterrupt, SystemExit) as error:
            if isinstance(error, KeyboardInterrupt) or error.code in [128 + number for number in list_stop_signals()]:
                with suppress(OSError):  # The terminal or the pipe may be closed.
                    explain()
            raise


def exit_if_signalled() -> None:
    """Raise SystemExit if a deferred signal is pending."""
    if _signals.pending is not None:
        sys.exit(128 + _signals.pending)


@contextmanager
def handling_signals(on_signal: Callable[[int], None]) -> Generator[None]:
    """Call `on_signal` in the running event loop for each signal, including one that is already pending.

    The loop's own handlers are not used. They get signals through a pipe, so they can lose or repeat a signal that
    arrives while handlers are being replaced.
    """
    loop = asyncio.get_running_loop()

    def queue(number: int, _frame: FrameType | None) -> None:
        if not _signals.is_copy(number):
            _signals.first_s = _signals.first_s or time.monotonic()
            _signals.queued.append(number)
            loop.call_soon_threadsafe(dispatch)

    def dispatch() -> None:
        while _signals.queued:
            on_signal(_signals.queued.pop(0))

    # A loop with any handler wakes up for all signals, even if another thread receives them. Nothing uses SIGURG.
    loop.add_signal_handler(signal.SIGURG, lambda: None)
    try:
        with _replacing_handlers(list_stop_signals(), queue):
            if (pending := _signals.pending) is not None:
                _signals.pending = None
                on_signal(pending)
            yield
    finally:
        loop.remove_signal_handler(signal.SIGURG)
        while _signals.queued:
            _signals.pending = _signals.queued.pop()


def run_until_signal[T](flow: Coroutine[Any, Any, T], run: Callable[[Coroutine[Any, Any, T]], T] = asyncio.run) -> T:
    """Run `flow` in a new event loop and return its result. A signal cancels it and raises SystemExit."""
    received: list[int] = []

    async def run_cancellable() -> T:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - called inside a task

        def cancel(number: int) -> None:
            if received:
                _signals.exit_now(number)
            received.append(number)
            task.cancel()

        with handling_signals(cancel):
            return await flow

    try:
        return run(run_cancellable())
    except asyncio.CancelledError:
        if received:
            sys.exit(128 + received[0])
        raise


class Shutdown:
    """A shutdown request. The process is forced to exit `timeout_s` seconds after `requested` is set."""

    def __init__(self, timeout_s: float) -> None:
        self.requested = asyncio.Event()
        self._timeout_s = timeout_s

    def request(self) -> None:
        """Begin the shutdown."""
        if not self.requested.is_set():
            asyncio.get_running_loop().call_later(self._timeout_s, _on_shutdown_timeout)
        self.requested.set()


@contextmanager
def shutdown_on_signal(timeout_s: float, *, force_on_repeat: bool = True) -> Generator[Shutdown]:
    """Request a shutdown on the first signal. With `force_on_repeat`, a second signal exits immediately."""
    shutdown = Shutdown(timeout_s)

    def on_signal(_number: int) -> None:
        if force_on_repeat and shutdown.requested.is_set():
            _force_exit()
        shutdown.request()

    with handling_signals(on_signal):
        yield shutdown


def _on_shutdown_timeout() -> None:
    structlog.get_logger().error("shutdown timed out")
    _force_exit()


def _force_exit() -> None:
    # An explanation blocks if the reader of stderr is stalled, and no further signal may come.
    signal.signal(signal.SIGALRM, lambda _number, _frame: os._exit(FORCED_EXIT_CODE))
    signal.alarm(1)
    _signals.exit_now(signal.SIGTERM)


def collect_rarely() -> None:
    """Tune memory management for a long-running process. Call it once in the event loop, after startup."""
    gc.freeze()
    # The default threshold is reached every few requests, although requests leave almost no reference cycles.
    gc.set_threshold(50_000)
    _collect_regularly(0.0)
    # After freeing a block of this size, glibc reuses smaller buffers instead of mapping new pages for each batch of
    # large payloads. See M_MMAP_THRESHOLD in mallopt(3).
    bytes(8 * 1024 * 1024)


def _collect_regularly(full_due_s: float) -> None:
    """Collect on a timer too. The threshold counts objects, so a few cycles that hold large bodies never reach it."""
    now_s, cpu_s = time.monotonic(), time.thread_time()
    if now_s < full_due_s:
        gc.collect(1)
    else:
        gc.collect()
        full_due_s = now_s + (time.thread_time() - cpu_s) / FULL_COLLECTION_SHARE
    asyncio.get_running_loop().call_later(COLLECT_EVERY_S, _collect_regularly, full_due_s)


def allow_open_files(count: int) -> None:
    """Raise the soft limit on open files to `count`, or to the hard limit if that is lower."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = count if hard == resource.RLIM_INFINITY else min(count, hard)
    if soft != resource.RLIM_INFINITY and soft < wanted:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    if wanted < count:
        advice = "The process uses fewer connections. Raise `ulimit -Hn`, or LimitNOFILE in systemd."
        structlog.get_logger().warning("file_limit_low", limit=hard, needed=count, advice=advice)


def file_share(needed: int) -> float:
    """Return the factor by which a process that needs `needed` descriptors must reduce its numbers of connections."""
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return 1.0
    return min(1.0, (limit - SPARE_DESCRIPTORS) / (needed - SPARE_DESCRIPTORS))
