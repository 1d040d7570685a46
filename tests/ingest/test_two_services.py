"""Two services on one database: the first commit wins, and neither blocks forever."""

import asyncio
import random
from collections import Counter

import pytest

from fleet import Device, enrol, stored
from postseal.database.access import Access
from postseal.errors import Outcome, Receipt, Verdict
from postseal.feed.events import FeedReader
from postseal.registry.feed import FeedKey
from postseal.service.compose import Service, running_service
from postseal.settings import Settings

pytestmark = pytest.mark.anyio

SETTINGS = Settings(window=256, sync_burst=10**9)


@pytest.fixture(autouse=True)
def long_waits(monkeypatch: pytest.MonkeyPatch, long_lock_wait: None) -> None:
    """A busy machine needs longer for these bursts than the service lets a request wait."""
    monkeypatch.setattr("postseal.database.pool.POOL_WAIT_S", 60.0)
    monkeypatch.setattr("postseal.ingest.commit.MAX_WAIT_S", 60.0)


async def send(service: Service, device: Device, bodies: list[bytes]) -> list[Verdict]:
    """The verdicts on one batch."""
    verdicts = await service.inbox.receive_batch(device.inbound(b"\n".join(bodies)))
    assert isinstance(verdicts, list)
    return verdicts


def outcomes(verdicts: list[Verdict]) -> list[str]:
    """Outcome or reason of each."""
    return [v.outcome if isinstance(v, Receipt) else v.reason for v in verdicts]


async def test_many_streams_in_groups_that_cross_do_not_deadlock(access: Access, seed: int):
    """Both services get every device's batches, each in an order of its own; all is retained once."""
    print(f"POSTSEAL_TEST_SEED={seed}")
    chance = random.Random(seed)
    devices = [enrol(access, f"device-{n}", tenant=f"tenant-{n % 3}") for n in range(6)]
    batches = [
        (device, [device.envelope(10 * part + n) for n in range(1, 11)]) for device in devices for part in range(10)
    ]
    async with running_service(SETTINGS, access) as one, running_service(SETTINGS, access) as other:

        async def all_of_them(service: Service) -> Counter[str]:
            mine = chance.sample(batches, len(batches))
            answers = await asyncio.gather(*(send(service, device, bodies) for device, bodies in mine))
            return Counter(word for verdicts in answers for word in outcomes(verdicts))

        both = sum(await asyncio.gather(all_of_them(one), all_of_them(other)), Counter[str]())
        for device in devices:
            items = (await FeedReader(one.reads, FeedKey(device.tenant, device.project)).read(0, limit=1000)).items
            assert [item.position for item in items] == list(range(1, 201))
            assert [item.sequence for item in items if item.device == device.name] == list(range(1, 101))
    assert both.keys() <= set(Outcome)
    assert both[Outcome.DUPLICATE] == both.total() // 2 == 6 * 100
    for device in devices:
        kept = stored(access, device)
        assert kept.cursor == (0, 100, 100)
        assert kept.sequences.keys() == kept.payloads == set(range(1, 101))
        events = {str(event) for event in kept.sequences.values()}
        assert len(events) == 100
