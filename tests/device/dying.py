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
from collections.abc import Callable, Generator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any

from postseal.device import Device, Received, Unreachable, store

BOOT_ID = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"


@dataclass(frozen=True, slots=True)
class Lives:
    """The running program."""

    orders: IO[str]
    answers: IO[str]

    def live(self, work: str, home: Path, number: int, *, steps: int) -> tuple[bool, list[int]]:
        """Run once. Return whether the process finished within the step limit, and its output."""
        self.orders.write(json.dumps([work, str(home), number, steps]) + "\n")
        self.orders.flush()
        said: list[int] = []
        while (word := json.loads(self.answers.readline())) not in ("ended", "killed"):
            said.append(word)
        return word == "ended", said


@contextmanager
def lives() -> Generator[Lives]:
    """Start the program; it ends with the block."""
    pipe = subprocess.PIPE
    with subprocess.Popen([sys.executable, __file__], stdin=pipe, stdout=pipe, text=True) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        yield Lives(process.stdin, process.stdout)
        process.stdin.close()
        assert process.wait(30) == 0


def say(word: int | str) -> None:
    """Write the output immediately in a single write."""
    os.write(1, f"{json.dumps(word)}\n".encode())


def die_after(steps: int) -> None:
    """Kill this process after the given number of steps."""
    left = steps

    def step(_statement: str = "") -> None:
        nonlocal left
        left -= 1
        if left == 0:
            os.kill(os.getpid(), signal.SIGKILL)

    def behind(done: Callable[..., Any]) -> Callable[..., Any]:
        def do(*arguments: Any, **options: Any) -> Any:
            step()
            return done(*arguments, **options)

        return do

    connect = store._connect

    def watched(file: Path) -> Any:
        connection = connect(file)
        connection.set_trace_callback(step)
        return connection

    store._connect = watched
    http.client.HTTPConnection.request = behind(http.client.HTTPConnection.request)
    http.client.HTTPConnection.getresponse = behind(http.client.HTTPConnection.getresponse)
    http.client.HTTPResponse.read = behind(http.client.HTTPResponse.read)


def send(device: Device, number: int) -> None:
    """Store and report an event, then store one that the service will refuse."""
    device.send(
        "heartbeat", {"bootId": BOOT_ID, "uptimeMs": number, "queueDepth": 0}, idempotency_key=f"key-{number:05}"
    )
    say(number)
    device.send("acme.thing", {"x": number}, idempotency_key=f"bad-{number:05}")


def sync(device: Device, _number: int) -> None:
    """Send pending events."""
    device.sync()


def rotate(device: Device, _number: int) -> None:
    """Rotate the key, or finish an interrupted rotation."""
    device.rotate_key()


def receive(device: Device, _number: int) -> None:
    """Receive and report deliveries."""

    def handle(event: Received) -> None:
        say(event.sequence)

    device.receive(handle)


WORKS = {work.__name__: work for work in (send, sync, rotate, receive)}


def main() -> None:
    """Run commands until the input ends."""
    for order in sys.stdin:
        work, home, number, steps = json.loads(order)
        if (child := os.fork()) == 0:
            die_after(steps)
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
