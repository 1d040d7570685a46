"""Logging to stderr: one event per line, as JSON unless stderr is a terminal.

Records from libraries get the same format. No event contains a credential, code, key, signature or payload.
"""

import logging
import os
import select
import sys
import time
import traceback
from collections.abc import Generator
from contextlib import contextmanager
from typing import TextIO

import structlog
from structlog.typing import EventDict

from postseal.errors import PostsealError, Unavailable

_PRE_CHAIN: tuple[structlog.typing.Processor, ...] = (
    structlog.contextvars.merge_contextvars,
    structlog.stdlib.add_log_level,
    structlog.processors.TimeStamper(fmt="iso", utc=True),
)

TRACED_FRAMES = 5
REPEAT_INTERVAL_S = 60.0
WRITE_WAIT_S = 0.1
_DISCARDED = ("discarding closed connection", "couldn't stop task")
"""The pool's warnings about connections that we closed or abandoned. Failures are logged as `database_failed`."""


_log = structlog.get_logger("postseal")


class _ThrottleLibraries(logging.Filter):
    """Passes each message of psycopg and OpenTelemetry once per interval. During an outage, they log every attempt."""

    def __init__(self) -> None:
        super().__init__()
        self._last_s: dict[str, float] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Return whether to log the record."""
        if record.name.partition(".")[0] not in ("psycopg", "opentelemetry"):
            return True
        kind, now_s = str(record.msg), time.monotonic()
        if kind.startswith(_DISCARDED) or now_s - self._last_s.get(kind, -REPEAT_INTERVAL_S) < REPEAT_INTERVAL_S:
            return False
        self._last_s[kind] = now_s
        return True


def _name_library_event(_logger: object, _method: str, fields: EventDict) -> EventDict:
    """Move a library's text to the field `message`, because `event` must be one of the documented names."""
    if (logger := fields["_record"].name).startswith("postseal"):
        return fields
    event = "library_message"  # The test of the documented events looks for this variable.
    return {**fields, "event": event, "logger": logger, "message": fields["event"]}


class _DroppingHandler(logging.StreamHandler[TextIO]):
    """Drops lines while the reader of a pipe or socket is stalled. A blocked write would stop the event loop."""

    _dropped = 0

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record if the stream has room, and report the lines that were dropped before it."""
        if not self._has_room():
            self._dropped += 1
            return
        super().emit(record)
        if dropped := self._dropped:
            self._dropped = 0
            structlog.get_logger("postseal").error("log_lines_dropped", lines=dropped)
            if self._dropped:  # The report itself was dropped, so keep the count.
                self._dropped = dropped

    def _has_room(self) -> bool:
        try:
            return bool(select.select([], [self.stream], [], 0 if self._dropped else WRITE_WAIT_S)[1])
        except (OSError, TypeError, ValueError):  # The stream has no descriptor that `select` supports.
            return True


def configure(level: str) -> None:
    """Log events at `level` (debug, info, warning or error) and above."""
    threshold = logging.getLevelNamesMapping()[level.upper()]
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
    handler = _DroppingHandler(sys.stderr)
    foreign = (*_PRE_CHAIN, _name_library_event)
    handler.setFormatter(structlog.stdlib.ProcessorFormatter(foreign_pre_chain=foreign, processors=renderers))
    # psycopg's logger sets its own level, so the handler must filter too.
    handler.setLevel(threshold)
    handler.addFilter(_ThrottleLibraries())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(threshold)
    for library in ("urllib3", "botocore"):  # Below this level, they log URLs and headers that can contain tokens.
        logging.getLogger(library).setLevel(logging.ERROR)


@contextmanager
def logging_errors(event: str, **context: object) -> Generator[None]:
    """Log any error in the block as the warning `event`, and continue after the block."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - background work must outlive any error
        _log.warning(event, **context, **cause_of(error))


def cause_of(error: BaseException) -> dict[str, object]:
    """Describe an error as log fields. Only our own messages are included: others may quote a row or a request."""
    if isinstance(error, PostsealError):
        for_log = error.for_log if isinstance(error, Unavailable) else None
        return {"error": type(error).__name__, "why": for_log or str(error)}
    why = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else None
    return {"error": type(error).__name__, "sqlstate": getattr(error, "sqlstate", None), "why": why, "at": where(error)}


def where(error: BaseException) -> list[str]:
    """Return an error's innermost frames. Log them instead of its message, which may quote request data."""
    frames = traceback.extract_tb(error.__traceback__)[-TRACED_FRAMES:]
    return [f"{frame.filename.rpartition('/')[2]}:{frame.lineno} {frame.name}" for frame in frames]
