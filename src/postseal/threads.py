"""Blocking calls from asyncio. Unlike tasks.py, this module needs no server dependency."""

import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextvars import copy_context
from typing import TYPE_CHECKING

from postseal.errors import Unavailable

if TYPE_CHECKING:
    import asyncio


def run_in_thread[T](work: Callable[[], T], *, daemon: bool = True) -> asyncio.Future[T]:
    """Start `work` in a new thread, or raise Unavailable.

    Long requests would exhaust asyncio's executor and delay the exit.
    """
    import asyncio  # noqa: PLC0415 - a device starts faster without it

    future = Future[T]()
    future.set_running_or_notify_cancel()

    def run() -> None:
        try:
            future.set_result(work())
        except BaseException as error:  # noqa: BLE001 - raised where the future is awaited
            future.set_exception(error)

    try:
        threading.Thread(target=copy_context().run, args=[run], name="postseal", daemon=daemon).start()
    except RuntimeError as error:
        advice = "Make fewer calls at once, or raise the limit on threads: `ulimit -u` or TasksMax."
        raise Unavailable(f"The call needs a thread: {error}. {advice}") from None
    return asyncio.wrap_future(future)
