"""The clients' loggers. An application's log handlers and filters may raise, block, or call `send`."""

import logging
import select
import sys
import threading
from collections.abc import Collection, Generator
from contextlib import suppress
from functools import partial
from itertools import batched
from typing import Final

from postseal.device.system import forward_exit, is_interruption, thread_state
from postseal.sensitive import hide_locals

MAX_DEPTH: Final = 2  # A handler's `send` may log its own problem. Deeper records would repeat that without end.
BUSY_HANDLER_S: Final = 0.1
STUCK_HANDLER_S: Final = 5.0
MAX_SHOWN_PROJECTS: Final = 10
PIECE_CHARACTERS: Final = 1_000  # A writable pipe has room for 4 KiB.


def name_projects(projects: Collection[str]) -> str:
    """List projects in a message. A device can have a thousand."""
    shown = ", ".join(sorted(projects)[:MAX_SHOWN_PROJECTS])
    return f"{shown} and {more} more" if (more := len(projects) - MAX_SHOWN_PROJECTS) > 0 else shown


def get_logger(name: str) -> logging.Logger:
    """Return the standard logger, changed so that errors of its handlers and filters do not reach the caller."""
    logger = logging.getLogger(name)
    # A subclass would have to be installed for the whole process, and the application may have created the logger.
    vars(logger)["handle"] = partial(_handle, logger)
    return logger


def defer_records() -> Generator[None]:
    """Hold back the thread's records until the generator ends, so that no handler runs while the thread has locks."""
    state = thread_state()
    outer, records = state.get("deferred"), list[logging.LogRecord]()
    try:
        state["deferred"] = records
        yield
    finally:
        state["deferred"] = outer
        for record in records:
            logging.getLogger(record.name).handle(record)


def _handle(logger: logging.Logger, record: logging.LogRecord) -> None:
    state = thread_state()
    if (deferred := state.get("deferred")) is not None:
        deferred.append(record)
    elif (depth := state.get("depth", 0)) < MAX_DEPTH:  # The number of records that the thread is handling.
        try:
            state["depth"] = depth + 1
            if record.exc_info and (logged := record.exc_info[1]) is not None:
                hide_locals(logged)
                record.exc_info = (type(logged), logged, logged.__traceback__)
            if logger.hasHandlers() or threading.current_thread() is threading.main_thread():
                _call_handlers(logger, record)
            elif logger.filter(record):
                _print_unless_blocked(record)
        except BaseException as error:
            if not isinstance(error, Exception) and threading.current_thread() is threading.main_thread():
                raise  # A signal handler may be ending the program.
            if is_interruption(error) and forward_exit(error):
                return
            with suppress(Exception):  # Stderr may be closed.
                logging.Handler().handleError(record)
        finally:
            state["depth"] = depth


def _call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
    """Use stderr instead of a handler that stays locked. A handler that syncs or closes may wait for this thread."""
    handlers, ancestor = list[logging.Handler](), logger
    while ancestor and threading.current_thread() is not threading.main_thread():
        handlers += [each for each in ancestor.handlers if record.levelno >= each.level]
        ancestor = ancestor.parent if ancestor.propagate else None
    # A filter may count its calls, so this asks only the filters of busy handlers.
    busy = [each for each in handlers if _stays_locked(each, BUSY_HANDLER_S) and each.filter(record)]
    if not (stuck := [each for each in busy if _stays_locked(each, STUCK_HANDLER_S)]):
        type(logger).handle(logger, record)
    elif logger.filter(record):
        for handler in (*handlers, logging.lastResort):
            if handler and handler not in stuck and record.levelno >= handler.level:
                handler.handle(record)


def _print_unless_blocked(record: logging.LogRecord) -> None:
    """Replace `logging.lastResort`. An application that configures no logging may have a stderr that nobody reads."""
    if not (sys.stderr and (handler := logging.lastResort) and record.levelno >= handler.level):
        return
    for piece in batched(f"{handler.format(record)}\n", PIECE_CHARACTERS, strict=False):
        with suppress(OSError, ValueError, TypeError):  # Not every stream can be polled.
            if not select.select([], [sys.stderr], [], BUSY_HANDLER_S)[1]:
                return
        sys.stderr.write("".join(piece))
        sys.stderr.flush()


def _stays_locked(handler: logging.Handler, timeout_s: float) -> bool:
    if lock := getattr(handler, "lock", None):
        if not lock.acquire(timeout=timeout_s):
            return True
        lock.release()
    return False


log: Final = get_logger("postseal.device")
