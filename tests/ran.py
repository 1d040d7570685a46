"""Runs a command in this process, and checks its exit code and output."""

import json
import signal
from collections.abc import Callable
from dataclasses import dataclass
from io import BytesIO, TextIOWrapper
from typing import Any

import pytest

from postseal.cli import program


@dataclass(frozen=True)
class Ran:
    """The result of one command."""

    code: int
    out: str
    err: str

    @property
    def text(self) -> str:
        """The human-readable output."""
        assert (self.code, self.err) == (0, "")
        return self.out

    @property
    def lines(self) -> list[Any]:
        """The output parsed as one JSON document per line."""
        assert (self.code, self.err) == (0, "")
        return [json.loads(line) for line in self.out.splitlines()]

    @property
    def document(self) -> Any:
        """The one JSON document that it printed."""
        [document] = self.lines
        return document

    @property
    def why(self) -> str:
        """The one-line error message."""
        assert (self.code, self.out) == (1, "")
        assert self.err.startswith("postseal: ")
        assert self.err.count("\n") == 1
        return self.err


Cli = Callable[..., Ran]


def run_here(*arguments: object) -> Ran:
    """Run a server command in this process, with an empty standard input."""
    files = {name: BytesIO() for name in ("stdin", "stdout", "stderr")}
    streams = {name: TextIOWrapper(file, "utf-8", write_through=True) for name, file in files.items()}
    code = 0
    with pytest.MonkeyPatch.context() as patched:
        for name, stream in streams.items():
            patched.setattr(f"sys.{name}", stream)
        try:
            program.run(*program.find_command(list(map(str, arguments))))
        except SystemExit as error:
            code = error.code
        except KeyboardInterrupt:
            code = 128 + signal.SIGINT
    return Ran(code, files["stdout"].getvalue().decode(), files["stderr"].getvalue().decode())
