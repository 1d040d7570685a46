"""How a command fails: one line on stderr that says why, and exit code 1. Imports nothing of the server's half."""

import errno
import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import NoReturn

from postseal.errors import PostsealError, Unavailable

MAX_LINE_CHARACTERS = 2_000
"""Some lines repeat what was given."""


@contextmanager
def one_line_errors() -> Generator[None]:
    """Turn every failure that is not a bug of ours into one line."""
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
        # psycopg's. The primary message alone: the others quote rows and parameters.
        fail(f"the database refused: {diagnostic.message_primary or type(error).__name__}")


def say(line: str) -> None:
    """Tell people something on stderr, in one line. What would play with the terminal is shown escaped."""
    shown = "".join(each if each.isprintable() else ascii(each)[1:-1] for each in " ".join(line.split()))
    print(f"postseal: {shown[:MAX_LINE_CHARACTERS]}", file=sys.stderr, flush=True)


def confirm(question: str) -> None:
    """Go on only if whoever runs the command says yes."""
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        fail("nothing was changed: answer y, or add --yes")


def is_confirmed(count: int, question: str) -> bool:
    """Ask before a bulk change of `count` rows. False for none: rows that arrive meanwhile must not change unasked."""
    if count:
        confirm(question)
    return count > 0


def fail(line: str) -> NoReturn:
    """End the command with one line on stderr."""
    say(line)
    raise SystemExit(1) from None
