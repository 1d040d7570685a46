"""Background tasks that run at a fixed interval."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

import structlog

from postseal.logs import where

_log = structlog.get_logger("postseal.periodic")


@asynccontextmanager
async def repeating(
    name: str, step: Callable[[], Awaitable[object]], *, every_s: float, on_exit_s: float = 0.0
) -> AsyncGenerator[None]:
    """Call `step` during the block, with a pause of `every_s` seconds before each call. Errors are logged.

    Leaving the block cancels a running call. With `on_exit_s`, one last call follows and gets that many seconds.
    """

    async def call() -> None:
        try:
            await step()
        except Exception as error:  # noqa: BLE001 - no error may end the task
            _log.warning("task_failed", task=name, error=type(error).__name__, at=where(error))

    async def repeat() -> None:
        while True:
            await asyncio.sleep(every_s)
            await call()

    task = asyncio.create_task(repeat())
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])
        if on_exit_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(on_exit_s):
                    await call()
