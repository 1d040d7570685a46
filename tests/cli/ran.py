"""The exit code and output of a command."""

import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any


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
