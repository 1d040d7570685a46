"""Logging to stderr: one event per line, as JSON unless stderr is a terminal.

Records from libraries get the same format. No event contains a credential, code, key, signature or payload.
"""

import logging
import os
import re
import select
import stat
import sys
import time
import traceback
from collections.abc import Callable, Generator, Hashable
from contextlib import contextmanager, suppress
from functools import cache, partial
from typing import Literal

import structlog
from structlog.typing import EventDict

from postseal.errors import NO_THREAD, PostsealError, Unavailable, is_thread_shortage
from postseal.limits import Cache

_PRE_CHAIN: tuple[structlog.typing.Processor, ...] = (
    structlog.contextvars.merge_contextvars,
    structlog.stdlib.add_log_level,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
)

TRACED_FRAMES = 5
LOG_EVERY_S = 10.0
"""The same error is logged at most this often, because in an outage every request fails with it."""
MAX_TENANT_LINES = 10
"""Lines per tenant and event in LOG_EVERY_S. All tenants share the log."""
WRITE_WAIT_S = 0.1
STDERR = 2
_NUMBERS = re.compile(r"[0-9a-f]*:[0-9a-f:]*|[0-9.]+")  # Matches numbers and IP addresses.
_DISCARDED = ("discarding closed connection", "couldn't stop task")
"""The pool's warnings about connections that we closed or abandoned. Failures are logged as `database_failed`."""


_log = structlog.get_logger("postseal")


class Throttle:
    """Limits a log line to one per cause every `every_s` seconds."""

    def __init__(self, every_s: float = LOG_EVERY_S) -> None:
        self._logged = Cache[Hashable, bool](entries=10_000, ttl_s=every_s, clock=time.monotonic)
        self._lines = Cache[tuple[str, str, int], bool](entries=10_000, ttl_s=LOG_EVERY_S, clock=time.monotonic)

    def admit(self, *, why: object = None, **cause: object) -> bool:
        """Return whether to log now. Pass the whole cause, so that an error that callers provoke cannot hide a fault.

        Numbers in `why` are ignored, because a peer could vary them to flood the log.
        """
        key = _NUMBERS.sub("", str(why)), repr(cause)
        if self._logged.peek(key):
            return False
        self._logged.put(key, value=True)
        return True

    def admit_for_tenant(self, tenant: str, event: str, **cause: object) -> bool:
        """Like `admit`, for causes of which a tenant can create many. Also applies MAX_TENANT_LINES.

        A cause that exceeds this limit is not remembered, so its next occurrence can be logged.
        """
        lines = ((tenant, event, number) for number in range(MAX_TENANT_LINES))
        free = next((line for line in lines if not self._lines.peek(line)), None)
        if free is None or not self.admit(tenant=tenant, event=event, **cause):
            return False
        self._lines.put(free, value=True)
        return True


_repeated_errors = Throttle()


def _filter_libraries(throttle: Throttle, record: logging.LogRecord) -> bool:
    """Throttle each message of psycopg and OpenTelemetry. During an outage, they log every attempt."""
    if record.name.partition(".")[0] not in ("psycopg", "opentelemetry"):
        return True
    return not str(record.msg).startswith(_DISCARDED) and throttle.admit(message=record.msg)


def _name_library_event(_logger: object, _method: str, fields: EventDict) -> EventDict:
    """Move a library's text to the field `message`, because `event` must be one of the documented names."""
    if (logger := fields["_record"].name).startswith("postseal"):
        return fields
    if (info := fields.pop("exc_info", None)) and (error := info[1]):
        # The error's message may quote a credential or a row, and asyncio repeats it in the later lines of its text.
        fields = {**fields, **cause_of(error), "event": fields["event"].partition("\n")[0]}
    event = "library_message"  # The test of the documented events looks for this variable.
    return {**fields, "event": event, "logger": logger, "message": fields["event"]}


class _DroppingHandler(logging.Handler):
    """Drops and counts the lines that a stalled reader or a full disk refuses. A blocked write would stop the loop."""

    def __init__(self) -> None:
        super().__init__()
        self._descriptor = _reopen_stderr()
        self._mask: Callable[[str], str] = getattr(sys.stderr, "mask", str)  # See `cli.SecretFilter`.
        self._unwritten = b""  # The end of a line that did not fit. It precedes the next line.
        self._dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record if stderr has room, and report the lines that were dropped before it."""
        try:
            line = f"{self._mask(self.format(record))}\n".encode(errors="backslashreplace")
        except Exception:  # noqa: BLE001 - logging must not fail its caller
            self.handleError(record)
            return
        self._unwritten = self._write(self._unwritten)
        if self._unwritten or (rest := self._write(line)) == line:
            self._dropped += 1
            return
        self._unwritten = rest
        if dropped := self._dropped:
            self._dropped = 0
            structlog.get_logger("postseal").error("log_lines_dropped", lines=dropped)
            if self._dropped:  # The report itself was dropped, so keep the count.
                self._dropped = dropped

    def _write(self, data: bytes) -> bytes:
        """Write as much as fits, and return the rest."""
        wait_s = 0 if self._dropped else WRITE_WAIT_S
        give_up_s = time.monotonic() + wait_s
        with suppress(OSError):
            while data and select.select([], [self._descriptor], [], wait_s)[1]:
                with suppress(BlockingIOError):  # Another process is writing.
                    data = data[os.write(self._descriptor, data) :]
                if (wait_s := give_up_s - time.monotonic()) <= 0:
                    break
        return data


@cache
def _reopen_stderr() -> int:
    """Return a non-blocking descriptor for a terminal or a pipe, where `select` reports room even if no line fits.

    Setting O_NONBLOCK on stderr itself would also affect the shell. If the reader is slow, the lines of several
    processes can interleave. Returns stderr itself if it is of another type, or belongs to another user.
    """
    flags = os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY
    with suppress(OSError):
        if os.isatty(STDERR) or stat.S_ISFIFO(os.fstat(STDERR).st_mode):
            return os.open(f"/proc/self/fd/{STDERR}", flags)
    with suppress(OSError):  # Any user can open the controlling terminal.
        os.tcgetpgrp(STDERR)  # This raises unless stderr is that terminal.
        return os.open("/dev/tty", flags)
    return STDERR


def _create_handler() -> logging.Handler:
    with suppress(OSError, AttributeError):  # An application may replace `sys.stderr` with any other stream.
        if sys.platform != "win32" and sys.stderr.fileno() == STDERR:
            return _DroppingHandler()
    return logging.StreamHandler()


def configure(level: str) -> None:
    """Log events at `level` (debug, info, warning or error) and above."""
    threshold = logging.getLevelNamesMapping()[level.upper()]
    traceback.format_exception(Exception())  # The first call imports a module. Later, no descriptor may be free.
    structlog.configure(
        processors=[*_PRE_CHAIN, structlog.stdlib.ProcessorFormatter.wrap_for_formatter],
        wrapper_class=structlog.make_filtering_bound_logger(threshold),
        logger_factory=structlog.stdlib.LoggerFactory(),
        cache_logger_on_first_use=False,
    )
    renderers: list[structlog.typing.Processor] = [structlog.stdlib.ProcessorFormatter.remove_processors_meta]
    if sys.stderr.isatty():
        # `repr` escapes control characters. With rich or better-exceptions, the default traceback shows variables.
        plain = structlog.dev.plain_traceback
        renderers += [structlog.dev.ConsoleRenderer(repr_native_str=True, exception_formatter=plain)]
    else:
        renderers += [structlog.processors.format_exc_info, structlog.processors.JSONRenderer()]
    handler = _create_handler()
    foreign = (*_PRE_CHAIN, _name_library_event)
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=foreign, processors=renderers))
    # psycopg's logger sets its own level, so the handler must filter too.
    handler.setLevel(threshold)
    handler.addFilter(partial(_filter_libraries, Throttle(every_s=60)))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(threshold)
    for library in ("urllib3", "botocore"):  # Below this level, they log URLs and headers that can contain tokens.
        logging.getLogger(library).setLevel(logging.ERROR)


@contextmanager
def logging_errors(event: str, **context: object) -> Generator[None]:
    """Log any error in the block as the warning `event`, and continue after the block. Repeats are throttled."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - background work must outlive any error
        log_error(event, error, "warning", **context)


def log_error(
    event: str, error: BaseException, level: Literal["warning", "error"] = "warning", **context: object
) -> None:
    """Log an error as `event`, at most once in LOG_EVERY_S for each cause and context."""
    fields = cause_of(error) | context
    if _repeated_errors.admit(event=event, **fields):
        getattr(_log, level)(event, **fields)


def cause_of(error: BaseException) -> dict[str, object]:
    """Describe an error as log fields. Only our own messages are included: others may quote a row or a request."""
    if isinstance(error, PostsealError):
        for_log = error.for_log if isinstance(error, Unavailable) else None
        return {"error": type(error).__name__, "why": for_log or str(error)}
    why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else None
    why = NO_THREAD if is_thread_shortage(error) else why
    return {"error": type(error).__name__, "sqlstate": getattr(error, "sqlstate", None), "why": why, "at": where(error)}


def where(error: BaseException) -> list[str]:
    """Return an error's innermost frames. Log them instead of its message, which may quote request data."""
    frames = traceback.extract_tb(error.__traceback__)[-TRACED_FRAMES:]
    return [f"{frame.filename.rpartition('/')[2]}:{frame.lineno} {frame.name}" for frame in frames]
