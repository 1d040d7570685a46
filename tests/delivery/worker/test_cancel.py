"""Cancelling a batch at any await loses no delivery and leaks no permit."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import pytest
from queueing import FakeSender, at_once, make_all_due, make_destination, make_worker, sql, stages

from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery.push.http import PushRequest
from postseal.rules.delivery import AttemptResult, Code

pytestmark = pytest.mark.anyio

MANY = 1_000


class Cancelled:
    """Runs a coroutine and cancels it at awaits number `at` and `again`. Awaits count while `is_counting`."""

    def __init__(self, work: Coroutine[Any, Any, object], at: int, again: int, is_counting: Callable[[], bool]) -> None:
        self._is_counting = is_counting
        self.waits = 0
        self._work = work
        self._at = {at, again}

    def __await__(self) -> Generator[Any, Any, object]:
        """Step through the coroutine one await at a time."""
        task = asyncio.current_task()
        assert task is not None
        sent, thrown = None, None
        while True:
            try:
                waited_for = self._work.throw(thrown) if thrown else self._work.send(sent)
            except StopIteration as end:
                return end.value
            self.waits += self._is_counting()
            if self.waits in self._at:
                asyncio.get_running_loop().call_soon(task.cancel)
            sent, thrown = None, None
            try:
                sent = yield waited_for
            except BaseException as error:  # noqa: BLE001 - handed on
                thrown = error


async def run_cancelled_batch(
    access: Access, database: Database, at: int, again: int = MANY, start: str = "scan"
) -> tuple[int, bool]:
    destination = make_destination(access, f"erp-{at}-{again}", queued=6)

    async def answer(request: PushRequest) -> AttemptResult:
        await asyncio.sleep(0.002 * (request.attempt % 3))
        number = len(sender.begun) % 3
        return AttemptResult((None, Code.STATUS_5XX, Code.CONNECT_FAILED)[number])

    sender = FakeSender(answer)
    one = make_worker(database, sender)

    def is_counting() -> bool:
        return start == "scan" or bool(sender.begun) or any(batch.sending for batch in one._running)

    cancelled = Cancelled(one.run_once(), at, again, is_counting)
    await asyncio.wait({asyncio.ensure_future(cancelled)})
    assert one.in_flight == 0
    assert sender.now.total() == 0
    begun = bool(sender.begun)
    left = stages(access, destination)
    assert left.total() == 6
    if begun:
        query = (
            "SELECT 1 FROM queue JOIN payloads USING (stream, sequence) WHERE delivery = ANY (%s) AND stage = 'leased'"
        )
        assert sql(access, query, [[request.delivery for request in sender.begun]]) == []
    return cancelled.waits, begun


async def finish(access: Access, database: Database) -> None:
    """Deliver the rest. The server may still be running a cancelled claim, so one pass is not enough."""
    async with asyncio.timeout(60):
        while sql(access, "SELECT 1 FROM queue"):
            make_all_due(access)
            await make_worker(database, at_once()).run_once()
    assert stages(access).keys() == {"delivered"}
    assert sql(access, "SELECT DISTINCT settled FROM destination_health") == [(6,)]


@pytest.mark.parametrize("start", ["scan", "send"])
async def test_cancelled_at_every_await(access: Access, database: Database, start: str):
    """The number of awaits before sending depends on the pool, so counting from the scan can skip later awaits."""
    at = reached = 0
    while True:
        at += 1
        waits, begun = await run_cancelled_batch(access, database, at, start=start)
        reached += begun
        if waits < at:
            break
    assert reached
    await finish(access, database)


async def cancelled_again(access: Access, database: Database, chance: random.Random, most: int) -> None:
    last, _ = await run_cancelled_batch(access, database, MANY)
    pairs = [(at, at + later) for at in range(1, last + 1) for later in (1, 2, 3)]
    for at, again in chance.sample(pairs, min(most, len(pairs))):
        await run_cancelled_batch(access, database, at, again)
    await finish(access, database)


async def test_a_second_cancellation_does_not_interrupt_the_abort(access: Access, database: Database, seed: int):
    await cancelled_again(access, database, random.Random(seed), 10)


@pytest.mark.soak
async def test_cancelled_again_at_every_await(access: Access, database: Database, seed: int):
    await cancelled_again(access, database, random.Random(seed), MANY)


async def test_a_pause_holds_although_its_delivery_left_the_queue_in_flight(access: Access, database: Database):
    make_destination(access, queued=1)

    async def throttle(_request: PushRequest) -> AttemptResult:
        sql(access, "DELETE FROM queue")
        return AttemptResult(Code.RATE_LIMITED, 600)

    await make_worker(database, FakeSender(throttle)).run_once()
    assert sql(access, "SELECT paused_until > now() + interval '5 minutes', settled FROM destination_health") == [
        (True, 0)
    ]
