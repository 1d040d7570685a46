"""How many pushes may be in flight: by destination, by tenant, and in all."""

import random
from collections import Counter

from mailing import StillClock

from postseal.delivery.schedule import Concurrency, Due


def due(stream: int, tenant: str = "acme") -> Due:
    """A destination with new deliveries."""
    return Due(tenant, stream, fresh_due=True, retries_due=False)


def test_destinations_get_equal_shares():
    """Until the claim tells which of them need their permits, none is claimed for again."""
    concurrency = Concurrency(total=1000, per_destination=10, clock=StillClock())
    assert concurrency.acquire("acme", [1, 2, 3], 24) == {1: 8, 2: 8, 3: 8}
    assert concurrency.in_flight == 24
    assert not any(concurrency.has_room(due(stream)) for stream in (1, 2, 3))
    concurrency.release("acme", {1: 6, 2: 8})
    assert concurrency.in_flight == 10
    assert concurrency.acquire("acme", [1, 2, 3, 4], 100) == {2: 10, 4: 10, 1: 8, 3: 2}


def test_scarce_permits_go_to_the_destinations_with_the_fewest_in_flight():
    """Receivers that hang keep their permits, and the others get what comes free."""
    concurrency = Concurrency(total=64, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1, 2], 32)
    concurrency.release("acme", {1: 6})
    assert concurrency.acquire("acme", [1, 2, 3, 4, 5], 2) == {3: 1, 4: 1}
    assert concurrency.acquire("acme", [1, 2, 3, 4, 5], 1) == {5: 1}


def test_a_destination_with_nothing_in_flight_finds_a_permit_though_its_tenant_has_none_left():
    """However many receivers of the tenant hang. Each gets one permit from the reserve, and no second one."""
    concurrency = Concurrency(total=64, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1, 2], 32)
    assert not concurrency.has_room(due(1))
    for stream in range(3, 30):
        assert concurrency.has_room(due(stream))
        assert concurrency.acquire("acme", [1, 2, stream], 100) == {stream: 1}
        assert not concurrency.has_room(due(stream))
    assert concurrency.has_room(due(1, "globex"))


def test_a_tenant_gets_no_more_than_it_leaves_free():
    """However many tenants take all that they can get, the next one gets something, and be it one."""
    concurrency = Concurrency(total=1024, per_destination=1000, clock=StillClock())
    taken = [sum(concurrency.acquire(f"tenant-{n}", [n], 1000).values()) for n in range(5)]
    assert taken == [512, 256, 128, 64, 32]
    for n in range(5, 30):
        assert concurrency.acquire(f"tenant-{n}", [n], 1000)
    assert concurrency.in_flight == 1024 - 1 + 20


def test_tenants_that_all_hang_get_no_more_than_twice_the_permits():
    """A process has only so many descriptors. The next push to end makes room."""
    concurrency = Concurrency(total=8, per_destination=4, clock=StillClock())
    for n in range(100):
        concurrency.acquire(f"tenant-{n}", [n], 1)
    assert concurrency.in_flight == 16
    assert not concurrency.has_room(due(100, "tenant-100"))
    concurrency.release("tenant-0", {0: 1})
    assert concurrency.has_room(due(100, "tenant-100"))


def test_a_busy_destination_has_room_once_a_quarter_is_free():
    """Otherwise each claim would bring one delivery."""
    concurrency = Concurrency(total=1000, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1], 100)
    for free in range(1, 16):
        concurrency.release("acme", {1: 1})
        assert concurrency.has_room(due(1)) == (free >= 4)


def test_permits_come_back(seed: int):
    """Whatever is taken and given back: no limit is exceeded, and at the end all permits are free again."""
    print(f"POSTSEAL_TEST_SEED={seed}")
    chance = random.Random(seed)
    concurrency = Concurrency(total=64, per_destination=8, clock=StillClock())
    in_flight: Counter[tuple[str, int]] = Counter()
    for _ in range(2_000):
        tenant = f"tenant-{chance.randrange(3)}"
        if chance.random() < 0.4:
            taken = concurrency.acquire(tenant, chance.sample(range(6), chance.randrange(1, 6)), chance.randrange(20))
            unneeded = {stream: chance.randint(0, count) for stream, count in taken.items()}
            concurrency.release(tenant, unneeded)
            in_flight += Counter({(tenant, stream): count - unneeded[stream] for stream, count in taken.items()})
            assert max(in_flight.values(), default=0) <= 8
        elif in_flight:
            tenant, stream = chance.choice(list(in_flight))
            concurrency.release(tenant, {stream: 1})
            in_flight -= Counter({(tenant, stream): 1})
        assert concurrency.in_flight == in_flight.total() <= 128
    for (tenant, stream), count in in_flight.items():
        concurrency.release(tenant, {stream: count})
    assert concurrency.in_flight == 0
    assert concurrency.acquire("acme", [1, 2, 3, 4], 32) == {1: 8, 2: 8, 3: 8, 4: 8}
