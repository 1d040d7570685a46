"""Helpers for a running `postseal` process and its children."""

import os
import queue
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO

from family import stat_of
from postseal.database.access import Access

POSTSEAL = Path(sys.executable).with_name("postseal")
DEADLINE_S = 60


class Lines:
    """The lines of a stream as they come."""

    def __init__(self, stream: IO[str]) -> None:
        self._queue: queue.Queue[str | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read, args=[stream])
        self._reader.start()

    def _read(self, stream: IO[str]) -> None:
        with suppress(ValueError):  # The test ended and closed the stream.
            for line in stream:
                self._queue.put(line)
        self._queue.put(None)

    def next(self) -> str:
        """Wait for the next line while the stream is open."""
        line = self._queue.get(timeout=DEADLINE_S)
        assert line is not None, "the program ended"
        return line

    def until(self, text: str) -> str:
        """Wait for the next line that contains `text`."""
        while text not in (line := self.next()):
            pass
        return line

    def rest(self) -> list[str]:
        """Return the remaining output after the stream ends."""
        self._reader.join(DEADLINE_S)
        return [line for _ in range(self._queue.qsize()) if (line := self._queue.get_nowait()) is not None]


@contextmanager
def started(*arguments: str, **environment: str) -> Iterator[tuple[subprocess.Popen[str], Lines, Lines]]:
    """A running `postseal`, in a process group of its own, with the lines of its stdout and stderr.

    It is killed at the end if it still runs. A test that fails shows what is left of its stderr.
    """
    pipe = subprocess.PIPE
    with subprocess.Popen(
        [POSTSEAL, *arguments], env=os.environ | environment, stdout=pipe, stderr=pipe, text=True, process_group=0
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        errors = Lines(process.stderr)
        try:
            yield process, Lines(process.stdout), errors
        except BaseException:
            process.kill()
            print(*errors.rest(), sep="")
            raise
        finally:
            process.kill()


def on(access: Access) -> dict[str, str]:
    """The environment of a service on a test's database."""
    return {"POSTSEAL_DATABASE_URL": access.owner, "POSTSEAL_ROLES_FILE": str(access.passfile)}


def is_open(port: int) -> bool:
    """Whether the port accepts connections."""
    with socket.socket() as client:
        return client.connect_ex(("127.0.0.1", port)) == 0


def children_of(process: subprocess.Popen[str]) -> list[int]:
    """Return the process ids of the running children."""
    pids = Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split()
    return [int(pid) for pid in pids if lives(int(pid))]


def lives(pid: int) -> bool:
    """Whether a process exists and is not a zombie."""
    fields = stat_of(pid)
    return bool(fields) and fields[0] not in "ZX"
