"""Command output as JSON or aligned text, and error messages. Devices use this module, so it needs no extras."""

import errno
import json
import select
import sys
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import fields, is_dataclass
from datetime import UTC, datetime
from typing import Any, NoReturn, TextIO, cast
from uuid import UUID

from postseal.errors import (
    FREE_SPACE,
    NO_THREAD,
    PARTLY_DONE,
    PORT_IN_USE,
    PostsealError,
    StartupError,
    TenantFenced,
    Unavailable,
    WritesRefused,
    is_thread_shortage,
)

MAX_LINE_CHARACTERS = 2_000  # messages may quote user input
OUTCOME_UNKNOWN = "The outcome is unknown: check the state, then try again"
STALLED_READER_S = 2.0
TRY_AGAIN = "Try again"
PUBLIC_IDS = ("command", "delivery", "broadcast", "credentialId", "keyid", "idempotencyKey")
SECRET_LOST = "its secret cannot be shown again. Revoke or replace the secret"  # noqa: S105 - a message
REMEDIES = {  # by SQLSTATE
    "40P01": "Try again. PostgreSQL's log names the other session",
    "42501": (
        "Use the login that owns the database and has CREATEROLE. "
        "A new owner first needs `GRANT postseal_owner TO NAME` (adapt this to `role_prefix`). "
        "`postseal migrate` restores missing grants only in the schema postseal"
    ),
    "53100": "The database's disk is full. Free some space, check the state, then try again",
    "55P03": "Another session holds the lock. Try again, or look for the session in pg_locks",
    "57014": "Check the database's load, then try again. If the load is low, check `statement_timeout`",
}

Record = Mapping[str, Any]
"""Fields with camelCase names. The name of a timestamp ends in `Ms`."""


def record(row: object) -> dict[str, Any]:
    """Convert a dataclass to a record."""
    assert is_dataclass(row)  # noqa: S101 - narrows the type
    return {
        _camel(field.name) + ("Ms" if field.type in (datetime, datetime | None) else ""): getattr(row, field.name)
        for field in fields(row)
    }


def print_json(document: Record) -> None:
    """Print one JSON document on one line; times are milliseconds since 1970."""
    echo(json.dumps(document, default=_json, separators=(",", ":")))


def print_table(rows: Sequence[Record], columns: Iterable[str]) -> None:
    """Print the given columns of each row under a header."""
    names = list(columns)
    lines = [[_header(name) for name in names], *([_cell(name, row.get(name)) for name in names] for row in rows)]
    widths = [max(len(line[column]) for line in lines) for column in range(len(names))]
    for line in lines:
        echo("  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip())


def print_record(document: Record) -> None:
    """Print one line per field."""
    width = max(len(_header(name)) for name in document)
    for name, value in document.items():
        echo(f"{_header(name).ljust(width)}  {_cell(name, value)}")


def age(seconds: int) -> str:
    """Format a duration in its largest whole unit."""
    for unit, length in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= length:
            return f"{seconds // length}{unit}"
    return f"{seconds}s"


def echo(lines: str) -> None:
    """Print on stdout. Control characters other than line breaks are escaped, so that no data controls the terminal."""
    print(*map(text, lines.split("\n")), sep="\n", flush=True)


def can_print(wait_s: float = 0, stream: TextIO | None = None) -> bool:
    """Whether `stream`, by default stdout, accepts a few lines without blocking. Waits up to `wait_s` for room."""
    try:
        return bool(select.select([], [stream or sys.stdout], [], wait_s)[1])
    except OSError, TypeError:  # The stream has no descriptor, or is None.
        return True


def describe_change(result: Record, *, has_secret: bool) -> str:
    """Return the advice for a successful write whose result the user has not seen. It contains no secret."""
    ids = ", ".join(f"{name} {result[name]}" for name in PUBLIC_IDS if result.get(name))
    advice = f"but {SECRET_LOST}" if has_secret else "so do not repeat it"
    return f"The request succeeded{ids and f' ({ids})'}, {advice}"


@contextmanager
def output_errors(advice: str) -> Generator[None]:
    """Fail with the advice of `describe_change` if the block cannot print. A read has no advice."""
    if sys.stdout is None and SECRET_LOST in advice:  # `print` would silently do nothing.
        fail(f"cannot print the result: stdout is closed. {advice}")
    try:
        yield
    except OSError as error:
        if not advice:
            raise
        fail(f"cannot print the result: {error.strerror}. {advice}")


def _camel(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(word.capitalize() for word in others)


def _json(value: object) -> object:
    match value:
        case datetime():
            return round(value.timestamp() * 1000)
        case UUID():
            return str(value)
        case _:
            raise TypeError(f"{type(value).__name__} is not JSON serializable")


def _cell(name: str, value: object) -> str:
    is_time = name.endswith("Ms") and isinstance(value, int)
    return text(datetime.fromtimestamp(cast("int", value) // 1000, UTC) if is_time else value)


def _header(name: str) -> str:
    return name.removesuffix("Ms")


def text(value: object, *, is_item: bool = False) -> str:
    """Format a value for display on one line, with control characters escaped."""
    match value:
        case None:
            return "-"
        case bool():
            return "yes" if value else "no"
        case datetime():
            return value.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%SZ")
        case list() if not is_item:  # A service can nest lists deeper than Python can recurse.
            return ",".join(text(each, is_item=True) for each in cast("list[object]", value)) or "-"
        case list() | dict():
            return json.dumps(value, separators=(",", ":"))
        case str() if value.isprintable():
            return str(value)
        case _:
            return "".join(each if each.isprintable() else ascii(each)[1:-1] for each in str(value))


@contextmanager
def one_line_errors() -> Generator[None]:
    """Report expected errors in one line and exit with 1. Bugs keep their traceback."""
    try:
        with database_errors(OUTCOME_UNKNOWN):
            yield
    except PostsealError as error:
        # A service manager restarts the service only after it exits, so a stalled log reader must not block the exit.
        if isinstance(error, StartupError) and not can_print(STALLED_READER_S, sys.stderr):
            raise SystemExit(1) from None
        fail(str(error))
    except RuntimeError as error:
        if not is_thread_shortage(error):
            raise
        fail(f"{NO_THREAD}. {OUTCOME_UNKNOWN}")
    except OSError as error:
        if error.errno == errno.EPIPE:
            raise
        advice = {
            errno.ENOSPC: f". {FREE_SPACE}, or write to another disk.",
            errno.EIO: ". Check this disk for faults: see `dmesg`." if error.filename else "",
            errno.EADDRINUSE: ". " + PORT_IN_USE.format(option="--port"),
        }.get(error.errno or 0, "")
        fail(f"{error.filename or 'input or output'}: {error.strerror or type(error).__name__}{advice}")


@contextmanager
def database_errors(advice: str) -> Generator[None]:
    """Report the database's errors like `one_line_errors`. `advice` follows an error that has no remedy of its own.

    Notes on Unavailable replace the advice. They also replace the remedy, unless they say that a repeat is safe.
    """
    try:
        yield
    except TenantFenced as error:
        advice = "see its state in `postseal tenant list`. After a move, run the command in the tenant's new cell"
        fail(error.with_notes(f"{error}: {advice}"))
    except WritesRefused as error:
        fail(error.with_notes(str(error)))
    except Unavailable as error:
        # A command prints no log, so it names the cause itself.
        cause = error.__cause__ or error.__context__
        advice, may_repeat = error.notes or advice, error.notes in ("", PARTLY_DONE)
        remedies = {state: error.with_notes(remedy) for state, remedy in REMEDIES.items() if may_repeat}
        fail(_explain_database_error(cause, advice, remedies) or f"{str(error).rstrip('.')}. {advice}")
    except Exception as error:
        if explanation := _explain_database_error(error, advice, REMEDIES):
            fail(explanation)
        raise


def _explain_database_error(error: BaseException | None, advice: str, remedies: Mapping[str, str]) -> str | None:
    """Return the problem and the remedy of a psycopg error, or None for any other error."""
    if (diagnostic := getattr(error, "diag", None)) is None:
        return None
    # Use only the primary message, because the details quote rows and parameters.
    problem = (diagnostic.message_primary or str(error)).partition("\n")[0].rstrip(".")
    if type(error).__name__ in ("NotConnected", "NotPrimary"):
        return f"cannot reach the database: {problem}"
    is_lost = type(error).__name__ in ("OperationalError", "NotBegun") or diagnostic.severity_nonlocalized == "FATAL"
    if is_lost:
        return (
            f"lost the connection to the database: {problem}. The server may have stopped, or this command stalled "
            f"for several seconds. {advice}"
        )
    remedy = remedies.get(diagnostic.sqlstate, f"See PostgreSQL's log. {advice}")
    return f"the database refused: {problem}. {remedy}"


def say(line: str) -> None:
    """Print one line on stderr, with control characters escaped."""
    shown = text(" ".join(line.split()))
    print(f"postseal: {shown[:MAX_LINE_CHARACTERS]}", file=sys.stderr, flush=True)


def confirm(question: str) -> None:
    """Ask a question, and exit unless the user answers yes."""
    print(f"{text(question)} [y/N] ", end="", file=sys.stderr, flush=True)
    with suppress(UnicodeDecodeError):
        if sys.stdin.readline().strip().lower() in ("y", "yes"):
            return
    fail("nothing was changed: answer y, or add --yes")


def fail(line: str) -> NoReturn:
    """Print one line on stderr and exit with 1."""
    say(line)
    raise SystemExit(1) from None
