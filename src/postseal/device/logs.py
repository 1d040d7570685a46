"""The clients' loggers. An application's log handlers and filters may raise, block, or call `send`."""

import logging
import re
import select
import sys
import threading
from collections.abc import Collection, Generator
from contextlib import suppress
from functools import partial
from typing import Final

from postseal.device.system import forward_exit, is_interruption, thread_state
from postseal.sensitive import hide_locals

MAX_DEPTH: Final = 2  # A handler's `send` may log its own problem. Deeper records would repeat that without end.
BUSY_HANDLER_S: Final = 0.1
STUCK_HANDLER_S: Final = 5.0
MAX_SHOWN_PROJECTS: Final = 10
PIECES: Final = re.compile(r".{0,999}\n|.{1000}")  # Whole lines, unless they may exceed a writable pipe's 4 KiB.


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
            if threading.current_thread() is threading.main_thread() or not _print_unless_blocked(logger, record):
                _call_handlers(logger, record)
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


def _print_unless_blocked(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """Replace Python's default output, because its stderr may be an unread pipe.

    Returns False, and prints nothing, if the application has a handler for the record.
    """
    handler = logging.lastResort
    if logger.hasHandlers() or not (handler and sys.stderr and getattr(handler, "stream", None) is sys.stderr):
        return False
    for filterer in (logger, handler):
        if not (result := filterer.filter(record)) or record.levelno < handler.level:
            return True
        record = result if isinstance(result, logging.LogRecord) else record  # A filter may redact a copy.
    for piece in PIECES.findall(f"{handler.format(record)}\n"):
        with suppress(OSError, ValueError, TypeError):  # Not every stream can be polled.
            if not select.select([], [sys.stderr], [], BUSY_HANDLER_S)[1]:
                break
        sys.stderr.write(piece)
        sys.stderr.flush()
    return True


def _stays_locked(handler: logging.Handler, timeout_s: float) -> bool:
    if lock := getattr(handler, "lock", None):
        if not lock.acquire(timeout=timeout_s):
            return True
        lock.release()
    return False


log: Final = get_logger("postseal.device")
