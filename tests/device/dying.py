"""A program that kills a device process at a given step, and its driver.

The program forks for each run because starting an interpreter takes longer than a run. A step is an SQLite statement or
one half of an exchange with the service.
"""

import http.client
import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from postseal.device import Device, Unreachable
from postseal.device.storage import database, store

BOOT_ID = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"
PRAGMAS = ("application_id", "busy_timeout", "data_version", "page_count", "synchronous")
READS = ("SELECT", "-- PRAGMA", "ROLLBACK", *(f"PRAGMA {name}" for name in PRAGMAS))
"""These statements change no file, so a kill at the step before or after them is equivalent."""


@dataclass(frozen=True, slots=True)
class Driver:
    """The running program."""

    commands: IO[str]
    answers: IO[str]

    def run(self, work: str, home: Path, number: int, *, steps: int) -> tuple[bool, list[int]]:
        """Run once. Return whether the process finished within the step limit, and its output."""
        self.commands.write(json.dumps([work, str(home), number, steps]) + "\n")
        self.commands.flush()
        output: list[int] = []
        while (word := json.loads(self.answers.readline())) not in ("ended", "killed"):
            output.append(word)
        return word == "ended", output


@contextmanager
def driver() -> Generator[Driver]:
    """Start the program; it ends with the block."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, __file__], stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        yield Driver(process.stdin, process.stdout)
        process.stdin.close()
        assert process.wait(30) == 0


def say(word: int | str) -> None:
    """Write the output immediately in a single write."""
    os.write(1, f"{json.dumps(word)}\n".encode())


def die_after(steps: int, home: str) -> None:
    """Kill this process after the given number of steps."""
    left, last = steps, None

    def step(statement: str = "") -> None:
        nonlocal left, last
        if statement.lstrip().startswith(READS):
            return
        # Reads in a row are one step, unless a file comes or goes. So is a statement that a trigger reports again.
        state = statement, [names for _, _, names in os.walk(home)]
        left, last = left - (not statement or state != last), state
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def after_step(done: Callable[..., Any]) -> Callable[..., Any]:
        def do(*arguments: Any, **options: Any) -> Any:
            step()
            return done(*arguments, **options)

        return do

    connect = database.connect

    def watched(file: Path, mode: str = "rw") -> Any:
        connection = connect(file, mode)
        connection.set_trace_callback(step)
        return connection

    store.connect = database.connect = watched
    http.client.HTTPConnection.request = after_step(http.client.HTTPConnection.request)
    http.client.HTTPConnection.getresponse = after_step(http.client.HTTPConnection.getresponse)
    http.client.HTTPResponse.read = after_step(http.client.HTTPResponse.read)


def send(device: Device, number: int) -> None:
    """Store and report an event, then store one that the service will refuse."""
    device.send(
        "heartbeat", {"bootId": BOOT_ID, "uptimeMs": number, "queueDepth": 0}, idempotency_key=f"key-{number:05}"
    )
    say(number)
    device.send("acme.thing", {"x": number}, idempotency_key=f"bad-{number:05}")


def receive(device: Device, on_sequence: Callable[[int], None]) -> None:
    """Receive without the sync that follows, whose steps have their own test."""
    receiver, stop = device._workers.receiver, threading.Event()
    receiver.receive(lambda command: on_sequence(command.sequence), wait_s=0, stop=stop, upload=bool)


WORKS: dict[str, Callable[[Device, int], object]] = {
    "send": send,
    "sync": lambda device, _: device.sync(),
    "rotate": lambda device, _: device.rotate_key(),
    "receive": lambda device, _: receive(device, say),
}


def main() -> None:
    """Run commands until the input ends."""
    for command in sys.stdin:
        work, home, number, steps = json.loads(command)
        if (child := os.fork()) == 0:
            die_after(steps, home)
            try:
                with Device(home) as device:
                    WORKS[work](device, number)
            except Unreachable as error:
                print(error, file=sys.stderr)
                os._exit(1)
            os._exit(0)
        _, status = os.waitpid(child, 0)
        assert os.WIFSIGNALED(status) or os.WEXITSTATUS(status) == 0
        say("killed" if os.WIFSIGNALED(status) else "ended")


if __name__ == "__main__":
    main()
