"""Cancelling a batch at any await loses no delivery and leaks no permit."""

import asyncio
import random
from collections.abc import Callable, Coroutine, Generator
from typing import Any

import pytest
from mailing import FakeSender, at_once, fill, make_all_due, make_box, make_worker, stages

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import schedule
from postseal.delivery.push.http import PushRequest
from postseal.rules.delivery import AttemptResult, Code

pytestmark = pytest.mark.anyio

MANY = 1_000


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(schedule, "MIN_SCAN_GAP_S", 0.0)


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


async def driven(driver: Cancelled) -> None:

    async def run() -> None:
        await driver

    await asyncio.wait({asyncio.create_task(run())})


async def run_cancelled_batch(
    access: Access, database: Database, at: int, again: int = MANY, start: str = "scan"
) -> tuple[int, bool]:
    box = make_box(access, f"box-{at}-{again}")
    fill(access, box, 6)

    async def answer(mail: PushRequest) -> AttemptResult:
        await asyncio.sleep(0.002 * (mail.attempt % 3))
        number = len(sender.begun) % 3
        return AttemptResult((None, Code.STATUS_5XX, Code.CONNECT_FAILED)[number])

    sender = FakeSender(answer)
    one = make_worker(database, sender)

    def is_counting() -> bool:
        return start == "scan" or bool(sender.begun) or any(batch.sending for batch in one._batches)

    turn = Cancelled(one.run_once(), at, again, is_counting)
    await driven(turn)
    assert one.in_flight == 0
    assert sender.now.total() == 0
    begun = bool(sender.begun)
    left = stages(access, box)
    assert left.total() == 6
    if begun:
        assert left["leased"] == 0
    return turn.waits, begun


async def finish(access: Access, database: Database) -> None:
    sender = at_once()
    one = make_worker(database, sender, destination_concurrency=100)
    for _ in range(200):
        make_all_due(access)
        if await one.run_once() is None:
            break
    with as_owner(access) as owner:
        assert owner.execute("SELECT count(*) FROM queue").fetchone() == (0,)
        rows = owner.execute("SELECT state, count(*) FROM settlements GROUP BY 1").fetchall()
        sums = owner.execute(
            "SELECT bool_and(highest = settled), sum(highest) FROM destinations JOIN destination_health "
            "USING (tenant, stream)"
        ).fetchone()
    assert dict(rows) == {"delivered": sums[1]} if sums else False
    assert sums is not None
    assert sums[0]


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
    if start == "scan":
        assert at >= 6
    else:
        assert reached >= 3
    await finish(access, database)


async def cancelled_again(access: Access, database: Database, chance: random.Random, most: int) -> None:
    last, _ = await run_cancelled_batch(access, database, MANY)
    pairs = [(at, at + later) for at in range(1, last + 1) for later in (1, 2, 3)]
    for at, again in chance.sample(pairs, min(most, len(pairs))):
        await run_cancelled_batch(access, database, at, again)
    await finish(access, database)


async def test_a_second_cancellation_does_not_interrupt_the_abort(access: Access, database: Database, seed: int):
    print(f"POSTSEAL_TEST_SEED={seed}")
    await cancelled_again(access, database, random.Random(seed), 10)


@pytest.mark.soak
async def test_cancelled_again_at_every_await(access: Access, database: Database, seed: int):
    await cancelled_again(access, database, random.Random(seed), MANY)
