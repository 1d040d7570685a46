"""A webhook's batch shrinks if its size may be the fault, and grows again."""

from unittest.mock import AsyncMock

import pytest
from pushing import Project, ids, positions
from receivers import NO_CONTENT, Receiver, Script, close_after, receiving, response

from fleet import as_owner
from postseal.feed import pusher, webhooks
from postseal.rules.delivery import AttemptResult, Code

pytestmark = pytest.mark.anyio


async def test_413_with_retry_after_shrinks_the_batch_and_waits(project: Project):
    async with receiving(response(413, "Retry-After: 600")) as receiver:
        await project.create(receiver)
        for _ in range(2):
            assert await project.pusher.once() == 1
            project.pass_time(300)
            assert await project.pusher.once() == 0
            project.pass_time(300)
    assert positions(receiver) == [[1, 2, 3], [1]]


async def test_413_shrinks_the_batch_but_skips_no_item(project: Project):
    await project.send(4)
    async with receiving(*[response(413)] * 3, NO_CONTENT) as receiver:
        await project.create(receiver)
        assert [await project.pusher.once() for _ in range(3)] == [1, 1, 1]
        assert (await project.status()).failures == 1
        project.pass_time(1)
        await project.drain()
    assert positions(receiver) == [[1, 2, 3, 4], [1, 2], [1], [1], [2, 3, 4]]
    assert len(ids(receiver)) == 4


async def push_sizes(project: Project, receiver: Receiver, count: int) -> list[int]:
    """Push `count` batches, skipping the backoffs, and return their sizes."""
    for _ in range(count):
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET retry_at = NULL")
        assert await project.pusher.once() == 1
    return [len(batch) for batch in positions(receiver)[-count:]]


async def test_the_batch_grows_at_once_after_one_large_event(project: Project):
    """The 413s for one large event reduced a busy webhook to single items for ten minutes."""
    await project.send(*range(4, 11))
    async with receiving(*[response(413)] * 3, NO_CONTENT) as receiver:
        await project.create(receiver, max_items=8)
        assert await push_sizes(project, receiver, 7) == [8, 4, 2, 1, 2, 3, 4]


async def test_a_fault_on_our_side_keeps_the_batch_size(project: Project, monkeypatch: pytest.MonkeyPatch):
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver, max_items=3)
        with monkeypatch.context() as patch:
            patch.setattr(pusher.Pusher, "_send", AsyncMock(return_value=AttemptResult(Code.SENDER_FAILED, ours=True)))
            await push_sizes(project, receiver, 4)
        assert await push_sizes(project, receiver, 1) == [3]


@pytest.mark.parametrize("refusal", [*map(response, (400, 403, 422, 500, 504)), close_after()])
async def test_the_third_failure_halves_the_batch_for_ten_minutes(project: Project, refusal: Script):
    """The service repeated a refused batch forever. Without the ten minutes, the batch regrew within a few requests."""
    await project.send(*range(4, 16))
    async with receiving(*[refusal] * 3, NO_CONTENT) as receiver:
        await project.create(receiver, max_items=4)
        assert await push_sizes(project, receiver, 6) == [4, 4, 4, 2, 2, 2]
        assert len(ids(receiver)) == 4  # The first retries repeat the id.
        project.pass_time(600)
        assert await push_sizes(project, receiver, 3) == [2, 3, 4]


@pytest.mark.parametrize(("quick_s", "size"), [(3600.0, 12), (0.0, 5)])
async def test_only_a_quickly_accepted_retry_undoes_two_halvings(
    project: Project, monkeypatch: pytest.MonkeyPatch, quick_s: float, size: int
):
    """Random failures shrank the batches faster than they grew. But a slow batch may be close to a timeout."""
    monkeypatch.setattr(pusher, "QUICK_S", quick_s)
    await project.send(*range(4, 22))
    async with receiving(*[response(500)] * 4, NO_CONTENT, response(500), NO_CONTENT) as receiver:
        await project.create(receiver, max_items=12)
        assert await push_sizes(project, receiver, 8) == [12, 12, 12, 6, 3, 4, 4, size]


async def test_a_new_url_lets_a_halved_batch_grow_at_once(project: Project):
    await project.send(*range(4, 12))
    async with receiving(*[response(504)] * 3, NO_CONTENT) as receiver:
        await project.create(receiver, max_items=4)
        assert await push_sizes(project, receiver, 4) == [4, 4, 4, 2]
        await project.run(webhooks.change_webhook, url=receiver.url + "new")
        assert await push_sizes(project, receiver, 3) == [2, 3, 4]


async def test_batches_grow_again_if_the_halved_size_also_times_out(project: Project):
    """Regression: each short stall halved the batch and renewed the ten minutes, until the batch had one item."""
    await project.send(*range(4, 16))
    async with receiving(*[*[response(504)] * 3, NO_CONTENT] * 2) as receiver:
        await project.create(receiver, max_items=8)
        assert await push_sizes(project, receiver, 10) == [8, 8, 8, 4, 4, 4, 4, 2, 3, 4]


@pytest.mark.parametrize(
    ("events", "sizes"), [(8, [8, 8, 8, 4, 2, 1, 2, 3]), (3, [3, 3, 3, 1, 2])], ids=["long", "not_full"]
)
async def test_batches_grow_at_once_after_an_outage(project: Project, events: int, sizes: list[int]):
    await project.send(*range(4, events + 1))
    async with receiving(*[response(504)] * sizes.index(1), NO_CONTENT) as receiver:
        await project.create(receiver, max_items=8)
        assert await push_sizes(project, receiver, len(sizes)) == sizes


@pytest.mark.parametrize("refusal", [*map(response, (429, 502, 503)), response(403, "Retry-After: 1")])
async def test_a_short_outage_or_rate_limit_keeps_the_batch_and_its_id(project: Project, refusal: bytes):
    async with receiving(*[refusal] * 7, NO_CONTENT) as receiver:
        await project.create(receiver)
        assert await push_sizes(project, receiver, 8) == [3] * 8
    assert len(ids(receiver)) == 1


@pytest.mark.parametrize(
    ("status", "quick_s", "sizes"),
    [
        (429, 3600.0, [4] * 8 + [2, 1, 4]),
        (429, 0.0, [4] * 8 + [2, 1, 4]),
        (420, 3600.0, [4] * 8 + [2, 1, 4]),
        (502, 3600.0, [4] * 8 + [2, 1, 4]),
        (502, 0.0, [4, 4, 4, 2, 1, 1]),  # A gateway reports the receiver's timeout.
        (503, 0.0, [4, 4, 4, 2, 1, 1]),
        (500, 3600.0, [4, 4, 4, 2, 1, 1]),
        (413, 3600.0, [4, 2, 1, 1, 1, 1]),
    ],
)
async def test_only_an_unavailable_receiver_gets_the_full_batch_again(
    project: Project, monkeypatch: pytest.MonkeyPatch, status: int, quick_s: float, sizes: list[int]
):
    """A receiver that refused a single item as too large got the full batch again."""
    monkeypatch.setattr(pusher, "QUICK_S", quick_s)
    await project.send(4)
    async with receiving(response(status)) as receiver:
        await project.create(receiver)
        assert await push_sizes(project, receiver, len(sizes)) == sizes


async def test_the_full_batch_returns_once_a_refused_item_is_accepted(project: Project):
    """A firewall that limits requests with 403 kept the batches at one to three items."""
    await project.send(*range(4, 11))
    async with receiving(*[response(403)] * 6, NO_CONTENT) as receiver:
        await project.create(receiver, max_items=8)
        assert await push_sizes(project, receiver, 8) == [8, 8, 8, 4, 2, 1, 1, 8]


@pytest.mark.parametrize("refusal", [*map(response, (429, 500, 503)), response(429, "Retry-After: 0")])
async def test_a_halved_batch_waits_for_the_backoff(project: Project, refusal: bytes):
    """A receiver that asked for fewer requests got all the halves in one burst."""
    async with receiving(refusal) as receiver:
        await project.create(receiver)
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET failures = 20")
        await project.drain()
    status = await project.status()
    assert (positions(receiver), status.batch_items, status.failures) == ([[1, 2, 3]], 1, 21)


async def test_an_unreachable_receiver_keeps_the_batch_size(project: Project):
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    for _ in range(3):
        project.pass_time(10)
        assert await project.pusher.once() == 1
    assert (await project.status()).batch_items == 100
