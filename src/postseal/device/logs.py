"""The clients' loggers. An application's log handlers and filters may raise, block, or call `send`."""

import logging
import threading
from collections.abc import Generator
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Final

MAX_DEPTH: Final = 2  # A handler's `send` may log its own problem. Deeper records would repeat that without end.

# Greenlets would share a `threading.local` that is older than their monkey patch.
_deferred: Final = ContextVar[list[logging.LogRecord] | None]("deferred", default=None)
_depth: Final = ContextVar("depth", default=0)  # The number of records that the thread is handling.


def get_logger(name: str) -> logging.Logger:
    """Return the standard logger, changed so that errors of its handlers and filters do not reach the caller."""
    logger = logging.getLogger(name)
    # A subclass would have to be installed for the whole process, and the application may have created the logger.
    vars(logger)["handle"] = partial(_handle, logger)
    return logger


def defer_records() -> Generator[None]:
    """Hold back the thread's records until the generator ends, so that no handler runs while the thread has locks."""
    outer, records = _deferred.get(), list[logging.LogRecord]()
    try:
        _deferred.set(records)
        yield
    finally:
        _deferred.set(outer)
        for record in records:
            logging.getLogger(record.name).handle(record)


def _handle(logger: logging.Logger, record: logging.LogRecord) -> None:
    if (deferred := _deferred.get()) is not None:
        deferred.append(record)
    elif (depth := _depth.get()) < MAX_DEPTH:
        try:
            _depth.set(depth + 1)
            type(logger).handle(logger, record)
        except BaseException as error:
            if not isinstance(error, Exception) and threading.current_thread() is threading.main_thread():
                raise  # A signal handler may be ending the program.
            with suppress(Exception):  # Stderr may be closed.
                logging.Handler().handleError(record)
        finally:
            _depth.set(depth)


log: Final = get_logger("postseal.device")
