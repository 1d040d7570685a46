"""The threads of a `connected()` block: they send and receive until the block ends, and then stop in order."""

import math
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext, suppress
from typing import Final

from postseal.device.identity import read_identity
from postseal.device.keys import is_waiting_for_keyring
from postseal.device.logs import log
from postseal.device.network.http import Backoff, HttpClient
from postseal.device.receiving.claims import MAX_WAIT_S
from postseal.device.receiving.commands import Command, Handlers, call_handler
from postseal.device.receiving.dispatch import ReceiveReport
from postseal.device.receiving.receive import BLOCK_ENDED
from postseal.device.sending.outbox import Outbox
from postseal.device.storage.files import NO_DESCRIPTOR
from postseal.device.storage.locks import HomeReplaced
from postseal.device.storage.store import Store
from postseal.device.system import forward_exit, is_interruption, start_timer
from postseal.device.workers import Workers, log_internal
from postseal.errors import DeviceError, HomeUnusable, OutboxFull, Unavailable, Unreachable
from postseal.threads import run_in_thread

POLL_S: Final = 1.0  # How often a connected device looks for events from other processes.
THREAD_POLL_S: Final = 0.005
IDLE_SYNC_S: Final = 60.0
ERROR_PAUSE_S: Final = 60.0  # The longest pause after an error that may need a person.
DISK_PAUSE_S: Final = 5.0  # The longest pause while the disk is full, or no file descriptor is free.
SHUTDOWN_GRACE_S: Final = 3.0
FIRST_CLAIM_WAIT_S: Final = 15.0  # If the service responds, a block may last this long for its first commands.


class ConnectedBlock:
    """The context manager of `connected()`. It starts new threads each time that it is entered."""

    def __init__(self, connect: Callable[[], Callable[[bool], None]]) -> None:
        self._connect, self._disconnects = connect, list[Callable[[bool], None]]()
        self._was_entered = False

    def __del__(self) -> None:
        if not self._was_entered:
            log.warning("a call of `connected()` had no effect. Use it in a `with` statement.")

    def __enter__(self) -> None:
        self._was_entered = True
        self._disconnects.append(self._connect())

    def __exit__(self, error_type: object = None, *_: object) -> None:
        self._disconnects.pop()(error_type is not None)

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, error_type: object = None, *_: object) -> None:
        """Wait in a thread, because a running handler may need the event loop."""
        import asyncio  # noqa: PLC0415 - a device starts faster without it

        try:
            stopped = run_in_thread(lambda: self.__exit__(error_type))
        except Unavailable:  # No thread can start.
            self.__exit__(error_type)
            return
        # A cancelled scope of anyio cancels every await, so a single signal would abandon the handlers.
        with anyio.CancelScope(shield=True) if (anyio := sys.modules.get("anyio")) else nullcontext():
            try:
                await asyncio.wait([stopped])
            except asyncio.CancelledError:  # Only a second cancellation abandons the handlers.
                await stopped
                raise
        stopped.result()


class Background:
    """Threads that each repeat one step. A step returns whether work remains that a shutdown should wait for."""

    sender: threading.Thread
    receiver: threading.Thread | None = None

    def __init__(
        self, wakeup: threading.Lock, store: Store, workers: Callable[[], Workers], on_abort: Callable[[], None]
    ) -> None:
        self._wakeup, self._store, self._workers, self._on_abort = wakeup, store, workers, on_abort
        self._started_s, self._disk_backoff = time.monotonic(), Backoff()
        self._sending_keyid: str | None = None  # The key at the start of the latest sync.
        self.pid = os.getpid()  # A forked child inherits this object, but not the threads.
        self._has_backlog = True  # True until a claim is empty.
        self.served = threading.Event()  # The first claim has started a handler, or has ended without one.
        self.draining = threading.Event()  # Start no new work.
        self.flushing = threading.Event()  # No handler is running, so no more results follow.
        self.aborting = threading.Event()  # Abandon the work in flight.

    @property
    def is_active(self) -> bool:
        """Whether the block is still running in this process."""
        return self.pid == os.getpid() and not self.draining.is_set()

    def start(self, step: Callable[[], bool]) -> threading.Thread:
        """Repeat the step in a new thread. Raises Unreachable."""
        thread = start_timer(0, self._run, step)
        thread.name = "postseal"
        return thread

    def stop(self, has_raised: bool) -> None:
        """End the threads in order. An interruption abandons them, except for one SystemExit after a normal end."""
        try:
            self._stop_in_order(has_raised)
        except BaseException as error:
            try:
                if isinstance(error, SystemExit) and not has_raised:  # SIGTERM came just after the block's last line.
                    self._stop_in_order(has_raised=True)
            finally:
                self.abandon()
            raise
        finally:
            self._store.is_stopping = False

    def _stop_in_order(self, has_raised: bool) -> None:
        """End the receiver, then the sender, then the upkeep."""
        active_s = time.monotonic()
        if has_raised:  # A command that still arrives is released, and keeps its attempt.
            self.draining.set()
        self._store.is_stopping = True
        active_s = self._stop_receiver(has_raised, active_s)
        self.flushing.set()
        wake(self._wakeup)
        _wait_for(self.sender, SHUTDOWN_GRACE_S)  # A link that was too slow for the receiver may still carry events.
        if _is_running(self.sender):
            self.aborting.set()
            _wait_for(self.sender, math.inf)
            self._on_abort()
        upkeep, until_s = self._workers().upkeep, self._find_deadline_s(active_s)
        if upkeep.stop is self.aborting:
            _join(upkeep.thread, lambda: upkeep.http, until_s, self.aborting.set)
        else:
            _wait_for(upkeep.thread, until_s - time.monotonic())

    def abandon(self) -> None:
        """Make the threads end by themselves, without waiting for them. Call this after Ctrl-C."""
        for event in (self.draining, self.flushing, self.aborting):
            event.set()
        workers = self._workers()
        workers.receiver.abort_downloads()
        if workers.upkeep.stop is self.aborting:
            workers.upkeep.http.abort()
        if not workers.receiver.is_serving_other(self.draining):
            workers.down.abort()

    def _stop_receiver(self, has_raised: bool, active_s: float) -> float:
        """End the receiver. Return the time at which its last handler ended, or `active_s` if none was running."""

        def limit_s() -> float:
            has_response = workers().session.last_response.at_s > self._started_s
            return self._started_s + FIRST_CLAIM_WAIT_S if has_response and not has_raised else self._started_s

        def has_first_commands() -> bool:
            if workers().receiver.is_serving_other(self.draining):
                return True
            return self.served.is_set() and (has_raised or not workers().receiver.finish_downloads())

        thread, workers, until_s = self.receiver, self._workers, active_s + SHUTDOWN_GRACE_S
        while _is_running(thread) and not has_first_commands():
            if time.monotonic() > max(until_s, limit_s()):
                workers().receiver.report_interruption(BLOCK_ENDED)
                break
            _wait_for(thread)
        self.draining.set()
        workers().receiver.abort_downloads()
        while _is_running(thread) and workers().receiver.is_handling:
            _wait_for(thread)
            active_s = time.monotonic()
        if self.served.is_set():  # The commands must still be settled.
            until_s = max(self._find_deadline_s(active_s), limit_s())
        on_late = workers().receiver.report_abandoned_requests
        _join(thread, lambda: workers().receiver.find_connection(self.draining), until_s, on_late)
        if thread and self.pid == os.getpid():  # A forked child must leave the commands to its parent.
            workers().receiver.release_missing(is_call_abandoned=_is_running(thread))
        return active_s

    def _find_deadline_s(self, active_s: float) -> float:
        """Return the end of the grace period. The receiver and the upkeep share it, and each response restarts it."""
        return max(active_s, self._workers().session.last_response.at_s) + SHUTDOWN_GRACE_S

    def _read_keyid(self) -> str | None:
        """Return the key id, to notice an enrolment. The credential cannot show that: each refusal changes it too."""
        with suppress(Exception):  # The step reports it.
            return read_identity(self._store).keyid
        return None

    def _run(self, step: Callable[[], bool]) -> None:
        backoff, failures, has_work = Backoff(), 0, True
        while not self.aborting.is_set() and (has_work or not self.draining.is_set()):
            keyid = self._read_keyid()
            try:
                has_work = step()
                backoff, failures = Backoff(), 0
            except BaseException as error:  # noqa: BLE001 - a dead thread would go unnoticed
                is_forwarded = forward_exit(error)
                if self.draining.is_set():
                    return
                if is_forwarded:  # The application may catch the exception, and stay connected.
                    continue
                has_work, failures = False, failures + 1
                until_s = time.monotonic() + pause_after(error, backoff, failures)
                while (left_s := until_s - time.monotonic()) > 0 and not self.draining.wait(min(left_s, POLL_S)):
                    if self._read_keyid() not in (keyid, None):
                        backoff, failures = Backoff(), 0
                        break

    def send(self, sync: Callable[[float, threading.Event], object], outbox: Outbox) -> bool:
        """Sync once, then wait for new work."""
        newest, is_unwritable, may_retry, is_last = 0, False, False, self.flushing.is_set()
        with suppress(DeviceError):  # The sync reports it.
            newest = outbox.newest_number()
        keyid = self._read_keyid() or self._sending_keyid
        if self._sending_keyid not in (keyid, None):
            self._workers().syncer.end_pauses()
            self._workers().down.abort(only_long_poll=True)  # The poll lacks any project that an enrolment has added.
        self._sending_keyid = keyid

        def has_work() -> bool:  # A new event shows that the disk is writable again.
            with suppress(DeviceError):
                return outbox.newest_number() != newest if is_unwritable else self._workers().syncer.has_due()
            return not is_unwritable  # A sync must report the error.

        try:
            sync(0.0, self.aborting)
        except Unreachable as error:
            if is_last or error.code == "no_thread":
                raise
            may_retry = not error.retry_after_s  # Each project has its own pause, which must not delay the others.
        except (OutboxFull, HomeUnusable) as error:
            is_unwritable = True
            if isinstance(error, HomeReplaced):  # The new device waits until the previous device's requests have ended.
                self._workers().down.abort(only_long_poll=True)
        self._disk_backoff = self._disk_backoff if is_unwritable else Backoff()
        until_s = time.monotonic() + (self._disk_backoff.pause_s(None) if is_unwritable else IDLE_SYNC_S)
        while not (self.flushing.is_set() or has_work() or time.monotonic() > until_s):
            if self._read_keyid() not in (keyid, None):
                break
            self._wakeup.acquire(
                timeout=POLL_S if is_unwritable else min(POLL_S, self._workers().syncer.pause_left_s())
            )
        if may_retry and self.flushing.is_set():
            self._workers().syncer.end_pauses()  # Try once more at shutdown.
        return not self.flushing.is_set() or has_work()

    def receive(self, receive: Callable[..., ReceiveReport], handler: Handlers) -> bool:
        """Claim once, and handle the commands."""

        def handle(command: Command) -> object:
            self.served.set()
            try:
                return call_handler(handler, command)
            except Exception:
                raise
            except BaseException as error:  # SystemExit would end only this thread, not the program.
                if is_interruption(error):
                    forward_exit(error)
                raise RuntimeError(f"the handler raised {type(error).__name__}") from error

        # No long poll while commands may wait: a shutdown aborts it at once, which costs its commands an attempt.
        started_s, had_backlog = time.monotonic(), self._has_backlog
        try:
            report = receive(handle, wait_s=0 if had_backlog else MAX_WAIT_S, stop=self.draining, in_threads=True)
        finally:
            self.served.set()
        self._has_backlog &= report.claimed > 0
        if not (had_backlog or report.claimed):
            self.draining.wait(started_s + POLL_S - time.monotonic())  # A busy service ends long polls immediately.
        return False


def pause_after(error: BaseException, backoff: Backoff, failures: int) -> float:
    """Return the pause after a failed step, in seconds. An unexpected error is logged."""
    if isinstance(error, Unreachable):
        return backoff.pause_after(error)
    log_internal(error)
    is_shortage = isinstance(error, OutboxFull) or getattr(error, "code", "") == NO_DESCRIPTOR
    return min(failures * backoff.pause_s(None), DISK_PAUSE_S if is_shortage else ERROR_PAUSE_S)


def wake(wakeup: threading.Lock) -> None:
    """End the sender's wait for new work."""
    with suppress(RuntimeError):  # It is released already.
        wakeup.release()


def _is_running(thread: threading.Thread | None) -> bool:
    """Whether the thread can still run. The interpreter's exit freezes daemon threads, which stay alive."""
    return thread is not None and thread.is_alive() and not sys.is_finalizing()


def _wait_for(thread: threading.Thread | None, timeout_s: float = 0.05) -> None:
    """Wait until the thread has ended or the time has passed. Poll, because a signal can leave an Event locked."""
    until_s = time.monotonic() + timeout_s
    while _is_running(thread) and time.monotonic() < until_s:
        time.sleep(THREAD_POLL_S)


def _join(
    thread: threading.Thread | None,
    find_http: Callable[[], HttpClient | None],
    until_s: float,
    on_late: Callable[[], None] = lambda: None,
) -> None:
    while thread and _is_running(thread):
        if http := find_http():
            if is_late := time.monotonic() > until_s:
                on_late()
                if http.connection.is_connecting or is_waiting_for_keyring(thread.ident):
                    break  # Neither wait can be aborted. The thread exits by itself afterwards.
            http.abort(only_long_poll=not is_late)
        _wait_for(thread)
