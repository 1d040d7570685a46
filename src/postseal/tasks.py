"""Background tasks, and waiting for events."""

import asyncio
import math
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, field

import structlog

from postseal.errors import TaskCrashed
from postseal.logs import cause_of, logging_errors

FROZEN_S = 1.0
FROZEN = "the postseal process was frozen or overloaded"
FROZEN_ADVICE = "check the CPU, memory and swap of its machine"

_log = structlog.get_logger("postseal")


def was_frozen_at(deadline_s: float | None) -> bool:
    """Whether a timeout with this deadline, on the event loop's clock, fired late. The peer may have been in time."""
    return deadline_s is not None and asyncio.get_running_loop().time() > deadline_s + FROZEN_S


@contextmanager
def containing_cancellation() -> Generator[None]:
    """Wrap a call of a custom component. Raise RuntimeError for a CancelledError that is not meant for this task.

    A component that awaits a cancelled task raises that CancelledError. The caller would mistake it for a shutdown.
    """
    try:
        yield
    except asyncio.CancelledError as error:
        if (task := asyncio.current_task()) and task.cancelling():
            raise
        raise RuntimeError("the component has awaited a cancelled task").with_traceback(error.__traceback__) from None


def start_shared[T](work: Coroutine[object, object, T]) -> asyncio.Task[T]:
    """Start a task that may outlive its callers. If it fails and no caller awaits it, asyncio logs no traceback."""
    task = asyncio.create_task(work)
    task.add_done_callback(lambda done: done.cancelled() or done.exception())
    return task


async def wait_shared[T](future: asyncio.Future[T]) -> T:
    """Return the future's result. Cancelling the caller does not cancel the future.

    `asyncio.shield` would log a later failure as an unhandled error, even if another caller handles it.
    """
    if not future.done():
        await asyncio.wait([future])
    return future.result()


class SharedTask[T]:
    """Runs `work` once for all concurrent callers. A caller that is cancelled does not cancel it.

    With a plain lock instead, each cancelled caller would make the next one start again, so the work might never end.
    """

    def __init__(self, work: Callable[[], Coroutine[object, object, T]]) -> None:
        self._work = work
        self._task: asyncio.Task[T] | None = None

    async def run(self) -> T:
        """Start the work unless it is running, and return its result. The work needs its own deadline."""
        if self._task is None or self._task.done():
            self._task = start_shared(self._work())
        return await wait_shared(self._task)

    async def stop(self) -> None:
        """Cancel the work if it is running, and wait for its end."""
        if self._task and self._task.cancel():
            await asyncio.wait([self._task])


async def wait_until_set(event: asyncio.Event, timeout_s: float) -> bool:
    """Wait up to `timeout_s` seconds for the event, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            await event.wait()
    return event.is_set()


@asynccontextmanager
async def in_background(
    *loops: Coroutine[object, object, None], stop: asyncio.Event | None = None
) -> AsyncGenerator[None]:
    """Run coroutines during the block. Leaving the block cancels them and waits for their end.

    With `stop`, leaving the block sets that event and waits instead. Cancelling that wait cancels the coroutines.
    A coroutine that raises ends the block, as in `watching`.
    """
    tasks = [asyncio.create_task(loop) for loop in loops]
    with watching(*tasks):
        try:
            yield
        finally:
            try:
                if stop:
                    stop.set()
                    await asyncio.wait(tasks)
            finally:
                for task in tasks:
                    task.cancel()
            await asyncio.wait(tasks)


@contextmanager
def watching(*tasks: asyncio.Task[None]) -> Generator[None]:
    """If a task raises, cancel the block and raise TaskCrashed.

    The task is not restarted, because the crash may have damaged its state.
    """
    owner = asyncio.current_task()
    assert owner is not None  # noqa: S101 - always called in a task
    crashes: list[str] = []

    def on_done(task: asyncio.Task[None]) -> None:
        try:
            task.result()
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - reported below
            # A CancelledError without a cancel request is a crash too: the task awaited a cancelled future.
            if task.cancelled() and task.cancelling():
                return
            name = getattr(task.get_coro(), "__qualname__", "")
            _log.error("task_crashed", task=name, **cause_of(error))
            if not crashes and is_watching:
                crashes.append(name)
                owner.cancel()

    is_watching = True
    for task in tasks:
        task.add_done_callback(on_done)
    try:
        yield
    finally:
        is_watching = False
        if crashes:
            owner.uncancel()
            raise TaskCrashed(crashes[0]) from None


@asynccontextmanager
async def repeating(
    name: str,
    step: Callable[[], Awaitable[object]],
    *,
    every_s: float,
    first_s: float = math.inf,
    on_exit_s: float = 0.0,
) -> AsyncGenerator[None]:
    """Call `step` during the block, with a pause of `every_s` seconds before each call. Errors are logged.

    `first_s` limits the pause before the first call.
    Leaving the block cancels a running call. With `on_exit_s`, one last call follows and gets that many seconds.
    """

    async def call() -> None:
        with logging_errors("task_failed", task=name):
            await step()

    async def repeat() -> None:
        await asyncio.sleep(min(first_s, every_s))
        while True:
            await call()
            await asyncio.sleep(every_s)

    try:
        async with in_background(repeat()):
            yield
    finally:
        if on_exit_s:
            with suppress(TimeoutError):
                async with asyncio.timeout(on_exit_s):
                    await call()


is_waiting = ContextVar("is_waiting", default=False)
"""Whether the current request is in `Waiter.wait`, or was cancelled there."""


@dataclass(eq=False, slots=True)
class Waiter:
    """A request that waits for its topic to pass the position `after`."""

    after: int
    may_wait: bool
    """False if a limit is reached or the service is stopping. The request must then respond without waiting."""
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` seconds. Return whether the waiter was woken since the previous call."""
        is_waiting.set(True)
        is_woken = await wait_until_set(self.woken, timeout_s)
        is_waiting.set(False)
        self.woken.clear()
        return is_woken


class Waiters:
    """Long polls by topic: at most `limit` in total, and `per_topic` for each topic.

    A tenant may use half of the capacity that other tenants are not using, so a few tenants cannot take all of it.
    Likewise, a caller may use four fifths of the tenant's share that its other callers are not using.
    """

    def __init__(self, limit: int, *, per_topic: float = math.inf) -> None:
        self.by_topic: dict[str, set[Waiter]] = {}
        self.by_tenant = Counter[str]()
        self._by_caller = Counter[str]()
        self.has_ended = False
        self.refused = 0
        """How many waiters a limit has turned away so far."""
        self._limit = limit
        self._per_topic = per_topic

    @property
    def count(self) -> int:
        """The number of waiters."""
        return self.by_tenant.total()

    @contextmanager
    def register(self, tenant: str, topic: str, after: int = 0, *, caller: str = "") -> Generator[Waiter]:
        """Count a waiter until the block ends. Topics and callers must be unique across tenants."""
        share = max(1, (self._limit - self.count + self.by_tenant[tenant]) // 2)
        left_to_caller = share - self.by_tenant[tenant] + self._by_caller[caller]
        if (
            self.has_ended
            or self.count >= self._limit
            or self.by_tenant[tenant] >= share
            or (caller and self._by_caller[caller] >= max(1, left_to_caller * 4 // 5))
            or len(self.by_topic.get(topic, ())) >= self._per_topic
        ):
            self.refused += not self.has_ended
            yield Waiter(after, may_wait=False)
            return
        waiter = Waiter(after, may_wait=True)
        self.by_topic.setdefault(topic, set()).add(waiter)
        self.by_tenant[tenant] += 1
        self._by_caller[caller] += 1
        try:
            yield waiter
        finally:
            self.by_tenant[tenant] -= 1
            self._by_caller -= Counter([caller])  # This form removes a count of zero.
            self.by_topic[topic].remove(waiter)
            if not self.by_topic[topic]:
                del self.by_topic[topic]

    def wake(self, topic: str, position: float = math.inf) -> None:
        """Wake the topic's waiters that are behind `position`."""
        for waiter in self.by_topic.get(topic, ()):
            if waiter.after < position:
                waiter.woken.set()

    def end(self) -> None:
        """Make all current and future waiters respond without waiting."""
        self.has_ended = True
        for waiters in self.by_topic.values():
            for waiter in waiters:
                waiter.may_wait = False
                waiter.woken.set()
