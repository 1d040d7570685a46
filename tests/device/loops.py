"""A background event loop for servers that synchronous tests call."""

import asyncio
import threading
from collections.abc import Generator
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TypeVar

import uvloop

T = TypeVar("T")
STARTED_S = 30.0


@contextmanager
def in_thread(serving: AbstractAsyncContextManager[T]) -> Generator[T]:
    """Enter `serving` in another thread and yield its value. Its exceptions fail the test."""
    entered: list[T] = []
    failures: list[BaseException] = []
    ends: list[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = []
    started = threading.Event()

    async def run() -> None:
        stop = asyncio.Event()
        ends.append((asyncio.get_running_loop(), stop))
        async with serving as served:
            entered.append(served)
            started.set()
            await stop.wait()

    def main() -> None:
        try:
            with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
                runner.run(run())
        except BaseException as error:  # noqa: BLE001 - raised again in the test's own thread
            failures.append(error)
        finally:
            started.set()

    thread = threading.Thread(target=main)
    thread.start()
    try:
        assert started.wait(STARTED_S)
        assert not failures, failures
        yield entered[0]
    finally:
        for loop, stop in ends:
            if thread.is_alive():
                loop.call_soon_threadsafe(stop.set)
        thread.join(STARTED_S)
    assert not thread.is_alive()
    assert not failures, failures
