"""Background tasks."""

import asyncio
from unittest.mock import Mock

import pytest
from structlog.testing import CapturingLogger

from postseal.errors import TaskCrashed, Unavailable
from postseal.tasks import SharedTask, in_background, repeating
from postseal.threads import run_in_thread
from until import WAIT_LIMIT_S, until_async

pytestmark = pytest.mark.anyio


async def test_an_error_does_not_end_the_task():
    calls: list[None] = []

    async def fail() -> None:
        calls.append(None)
        raise KeyError

    async with repeating("test", fail, every_s=0.001):
        await until_async(lambda: len(calls) > 1)


async def test_a_last_call_that_hangs_does_not_block_the_exit():
    started = asyncio.Event()

    async def hang() -> None:
        started.set()
        await asyncio.Event().wait()

    async with repeating("test", hang, every_s=3600, on_exit_s=0.01):
        assert not started.is_set()
    assert started.is_set()


@pytest.mark.parametrize("error", [KeyError, asyncio.CancelledError])
async def test_a_crash_ends_the_block(error: type[BaseException], monkeypatch: pytest.MonkeyPatch):
    log = CapturingLogger()
    monkeypatch.setattr("postseal.tasks._log", log)

    async def crash() -> None:
        raise error

    with pytest.raises(TaskCrashed, match=r"<locals>\.crash crashed"):
        async with in_background(crash(), asyncio.sleep(3600)):
            await asyncio.sleep(WAIT_LIMIT_S)
    assert [call.kwargs["error"] for call in log.calls] == [error.__name__]


async def test_a_call_at_the_limit_on_threads_says_what_to_do(monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patched:
        patched.setattr("threading.Thread.start", Mock(side_effect=RuntimeError("can't start new thread")))
        with pytest.raises(Unavailable, match="ulimit -u"):
            await run_in_thread(print)


async def test_shared_work_that_fails_after_its_caller_has_left_is_not_logged(caplog: pytest.LogCaptureFixture):
    """Python 3.14's `shield` logged the error's traceback and message, which can quote a credential."""
    started, may_fail = asyncio.Event(), asyncio.Event()

    async def fail() -> None:
        started.set()
        await may_fail.wait()
        raise ValueError("canary")

    shared = SharedTask(fail)
    caller = asyncio.create_task(shared.run())
    await started.wait()
    caller.cancel()
    await asyncio.wait([caller])
    may_fail.set()
    assert shared._task
    await asyncio.wait([shared._task])
    assert (repr(shared._task.exception()), "canary" in caplog.text) == ("ValueError('canary')", False)
