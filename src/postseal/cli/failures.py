"""How a command fails: one line on stderr that says why, and exit code 1. Imports nothing of the server's half."""

import errno
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import NoReturn

from postseal.errors import PostsealError, Unavailable

MAX_LINE_CHARACTERS = 2_000  # messages may quote user input


@contextmanager
def one_line_errors() -> Generator[None]:
    """Report expected errors in one line and exit with 1. Bugs keep their traceback."""
    try:
        yield
    except Unavailable as error:
        fail(f"{error}. The outcome is unknown: check the state, then try again")
    except PostsealError as error:
        fail(str(error))
    except OSError as error:
        if error.errno == errno.EPIPE:
            raise
        fail(f"{error.filename or 'input or output'}: {error.strerror or type(error).__name__}")
    except Exception as error:
        diagnostic = getattr(error, "diag", None)
        if diagnostic is None:
            raise
        # A psycopg error. Print only the primary message, because the details quote rows and parameters.
        fail(f"the database refused: {diagnostic.message_primary or type(error).__name__}")


def say(line: str) -> None:
    """Print one line on stderr, with control characters escaped."""
    shown = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in " ".join(line.split()))
    print(f"postseal: {shown[:MAX_LINE_CHARACTERS]}", file=sys.stderr, flush=True)


def confirm(question: str) -> None:
    """Ask a question, and exit unless the user answers yes."""
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        fail("nothing was changed: answer y, or add --yes")


def fail(line: str) -> NoReturn:
    """Print one line on stderr and exit with 1."""
    say(line)
    raise SystemExit(1) from None
