"""Runs a page's console blocks in a shell and compares their output with the page."""

import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from programs import ENDED_S

from until import until

END = "== end"
# Ids, keys and secrets differ in each run. The page's values are mapped to the actual values.
NAMES = re.compile(
    r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|[0-9a-f]{64}|whpk_[A-Za-z0-9+/=]+|(?<![\w-])[\w-]{43}(?![\w-])"
)
TIMES = re.compile(r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\dZ|\b\d+\.\d{2,3}\b")
FOLDER = re.compile(r"\S*(?=/signing/)")


class Typed:
    """A shell that runs commands in sequence."""

    def __init__(self, shell: subprocess.Popen[str], ports: dict[str, str]) -> None:
        assert shell.stdin is not None
        assert shell.stdout is not None
        self._in: IO[str] = shell.stdin
        self._out: IO[str] = shell.stdout
        self._ours = ports

    def run(self, command: str, expected: str) -> tuple[str, str]:
        """Return a command's documented and actual output, with variable values normalised."""
        self._type(f"{{ {self._as_here(command)}\n}} </dev/null; echo '{END}'")
        printed = "".join(iter(self._out.readline, f"{END}\n"))
        self._ours |= dict(zip(NAMES.findall(expected), NAMES.findall(printed), strict=False))
        return plain(self._as_here(expected)), plain(printed)

    def begin(self, command: str, expected: str, log: Path) -> None:
        """Start a background command and wait for its documented output."""
        self._type(f"{self._as_here(command)} >{log} 2>&1 </dev/null &")
        until(lambda: log.exists() and self._as_here(expected) in log.read_text(), within_s=ENDED_S)

    def _type(self, line: str) -> None:
        self._in.write(f"{line}\n")
        self._in.flush()

    def _as_here(self, text: str) -> str:
        # One pass, so that a substituted id or port is not itself searched for the page's values.
        return re.sub("|".join(map(re.escape, self._ours)), lambda found: self._ours[found[0]], text)


def plain(text: str) -> str:
    """Normalise times, the key directory and column widths."""
    return re.sub(r"[ \t]+", " ", FOLDER.sub("", TIMES.sub("TIME", text))).strip()


def commands(block: str) -> Iterator[tuple[str, str]]:
    """Each command of a block, with what it prints."""
    for part in re.split(r"^\$ ", block, flags=re.MULTILINE)[1:]:
        command, end, printed = part.partition("\nEND\n" if re.match(r".*<<'?END", part) else "\n")
        yield command + end.rstrip(), printed


def blocks_of(page: str) -> list[tuple[str, str]]:
    """Return each marked block's mode (foreground or background) and lines."""
    return re.findall(r"<!-- (run|beside) -->\n```console\n(.*?)```", page, re.DOTALL)


def staged(page: str, name: str) -> str:
    """Insert a page's blocks into `staging/NAME`, which has the steps that a reader does not need.

    Each `<!-- page: N -->` there stands for the page's next N blocks.
    """
    blocks = iter(re.findall(r"<!-- [a-z]+ -->\n```console\n.*?```\n", page, re.DOTALL))
    staging = (Path(__file__).parent / "staging" / name).read_text()
    whole = re.sub(r"<!-- page: (\d+) -->", lambda mark: "".join(next(blocks) for _ in range(int(mark[1]))), staging)
    assert list(blocks) == []
    return whole


@contextmanager
def shell(ours: dict[str, str], environment: Mapping[str, str], folder: Path) -> Iterator[Typed]:
    """Run a shell in `folder` and stop it and its children on exit. `ours` holds substitutions for the page."""
    postgres = {name: value for name, value in os.environ.items() if name == "POSTSEAL_PG_BIN"}
    process = subprocess.Popen(
        ["sh"],
        env={**environment, **postgres, "HOME": str(folder)},
        cwd=folder,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        process_group=0,
    )
    try:
        yield Typed(process, ours)
    finally:
        os.killpg(process.pid, signal.SIGTERM)
        process.communicate(timeout=ENDED_S)
