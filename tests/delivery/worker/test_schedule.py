"""Fair scheduling and concurrency limits."""

import itertools
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace
from queueing import StillClock, make_destination, prepare_flow, sql

from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Connection, Database
from postseal.delivery import schedule
from postseal.delivery.schedule import Concurrency, Due, Position, RoundRobin, TenantScheduler, find_due
from postseal.rules.delivery import AttemptResult, Code

pytestmark = pytest.mark.anyio


def always(_due: Due) -> bool:
    return True


def with_deliveries(access: Access, tenant: str, *names: str) -> list[Destination]:
    return [make_destination(access, name, tenant=tenant, queued=1) for name in names]


async def batches(scheduler: TenantScheduler, count: int) -> list[Sequence[Due]]:
    taken: list[Sequence[Due]] = []
    for _ in range(count):
        batch = await scheduler.next_batch(always)
        taken.append(batch)
        scheduler.done(batch)
    return taken


async def test_tenants_alternate_regardless_of_their_number_of_destinations(
    access: Access, database: Database, clock: StillClock
):
    with_deliveries(access, "acme", "a", "b", "c", "d")
    with_deliveries(access, "globex", "a")
    with_deliveries(access, "initech", "a", "b")
    make_destination(access, "silent", tenant="umbrella")
    taken = await batches(RoundRobin(database, clock), 6)
    assert [batch[0].tenant for batch in taken] == ["acme", "globex", "initech"] * 2
    assert [len(batch) for batch in taken[:3]] == [4, 1, 2]


async def test_destinations_of_a_tenant_rotate(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "STREAMS_PER_BATCH", 2)
    streams = [destination.stream for destination in with_deliveries(access, "acme", "a", "b", "c", "d", "e")]
    taken = await batches(RoundRobin(database, clock), 5)
    served = [due.stream for batch in taken for due in batch]
    assert served == streams * 2


async def test_a_destination_without_room_is_skipped_but_not_forgotten(
    access: Access, database: Database, clock: StillClock
):
    acme, globex = with_deliveries(access, "acme", "a", "b"), with_deliveries(access, "globex", "a")
    scheduler = RoundRobin(database, clock)
    batch = await scheduler.next_batch(lambda due: due.stream != acme[0].stream)
    assert [due.stream for due in batch] == [acme[1].stream]
    batch = await scheduler.next_batch(lambda due: due.tenant != "acme")
    assert [due.stream for due in batch] == [globex[0].stream]
    assert await scheduler.next_batch(lambda _due: False) == []
    batch = await scheduler.next_batch(always)
    assert [due.stream for due in batch] == [acme[0].stream]
    assert await scheduler.next_batch(always) == []


async def test_a_quick_destination_does_not_wait_behind_blocked_ones(database: Database, clock: StillClock):
    scheduler = RoundRobin(database, clock)
    await scheduler.next_batch(always)
    scheduler.done(map(due, range(1000)))
    assert await scheduler.next_batch(lambda each: each.stream == 999, {"acme": {998, 999, 1000}}) == [due(999)]


async def test_a_healthy_destination_does_not_wait_behind_failing_ones(database: Database, clock: StillClock):
    scheduler = RoundRobin(database, clock)
    await scheduler.next_batch(always)
    scheduler.done(Due("acme", n, fresh_due=True, retries_due=False, is_failing=n < 999) for n in range(1000))
    assert await scheduler.next_batch(lambda each: not each.is_failing, {"acme": {500}}) == [due(999)]


async def test_new_deliveries_are_found_by_idle_and_periodic_scans(
    access: Access, database: Database, clock: StillClock
):
    scheduler = RoundRobin(database, clock)
    assert await scheduler.next_batch(always) == []
    with_deliveries(access, "globex", "a")
    assert await scheduler.next_batch(always) == []
    clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    [first] = await batches(scheduler, 1)
    assert first[0].tenant == "globex"
    with_deliveries(access, "acme", "a")
    assert {batch[0].tenant for batch in await batches(scheduler, 3)} == {"globex"}
    clock.now_s += schedule.SCAN_EVERY_S
    assert {batch[0].tenant for batch in await batches(scheduler, 2)} == {"globex", "acme"}


async def test_a_drained_destination_returns_only_with_the_next_scan(
    access: Access, database: Database, clock: StillClock
):
    with_deliveries(access, "acme", "a")
    scheduler = RoundRobin(database, clock)
    assert await scheduler.next_batch(always)
    scheduler.done(())
    assert await scheduler.next_batch(always) == []
    clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    assert await scheduler.next_batch(always)


async def test_a_tenant_with_many_destinations_hides_no_other_tenant(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 3)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 4)
    many = with_deliveries(access, "acme", *(f"erp-{n:02}" for n in range(17)))
    with_deliveries(access, "aaa", "a")
    with_deliveries(access, "zzz", "a")
    scheduler = RoundRobin(database, clock)
    assert [batch[0].tenant for batch in await batches(scheduler, 3)] == ["aaa", "acme", "zzz"]
    seen: set[int] = set()
    for _ in range(7):
        [batch] = [batch for batch in await batches(scheduler, 3) if batch[0].tenant == "acme"]
        seen |= {due.stream for due in batch}
        clock.now_s += schedule.SCAN_EVERY_S
    assert seen == {destination.stream for destination in many}


async def test_the_rotation_has_a_bounded_size(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", 5)
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 5)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 1)
    for n in range(20):
        with_deliveries(access, f"tenant-{n:02}", "a")
    scheduler = RoundRobin(database, clock)
    for _ in range(8):
        clock.now_s += schedule.SCAN_EVERY_S
        assert await scheduler.next_batch(lambda _due: False) == []
        assert scheduler._waiting_count == 5
    served: set[str] = set()
    for _ in range(8):
        clock.now_s += schedule.SCAN_EVERY_S
        while batch := await scheduler.next_batch(always):
            served.add(batch[0].tenant)
            scheduler.done(())
        assert scheduler._waiting_count <= 5
    assert len(served) == 20


async def test_a_tenant_that_fills_the_rotation_hides_no_other_tenant(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", 8)
    with_deliveries(access, "acme", *(f"erp-{n:02}" for n in range(12)))
    scheduler = RoundRobin(database, clock)
    assert await scheduler.next_batch(lambda _due: False) == []
    with_deliveries(access, "globex", "a")
    clock.now_s += schedule.SCAN_EVERY_S
    batch = await scheduler.next_batch(lambda due: due.tenant != "acme")
    assert batch[0].tenant == "globex"


@pytest.mark.parametrize("hanging", [None, "tenant-0"])
async def test_every_destination_is_served_despite_endless_backlogs(
    database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch, hanging: str | None
):
    chance = random.Random(7)  # Fixed, because the scheduler guarantees no bound on the number of rounds.
    monkeypatch.setattr(schedule, "sample", chance.sample)
    for _ in range(20):
        monkeypatch.setattr(schedule, "STREAMS_PER_BATCH", chance.randint(1, 4))
        monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", chance.randint(2, 5))
        monkeypatch.setattr(schedule, "PAGES_PER_SCAN", chance.randint(1, 4))
        monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", chance.choice([8, 12, 20]))
        tenants = sorted(f"tenant-{chance.randrange(5)}" for _ in range(chance.randrange(5, 40)))
        busy = [Due(tenant, stream, fresh_due=True, retries_due=False) for stream, tenant in enumerate(tenants)]
        waiting = {due.stream for due in busy if due.tenant != hanging}

        async def read(after: Position, busy: list[Due] = busy) -> list[Due]:
            return [due for due in busy if (due.tenant, due.stream) > after][: schedule.STREAMS_PER_PAGE]

        scheduler = RoundRobin(database, clock)
        monkeypatch.setattr(scheduler, "_read_page", read)
        for _ in range(10_000):
            clock.now_s += schedule.SCAN_EVERY_S / 4
            if batch := await scheduler.next_batch(lambda due: due.tenant != hanging):
                waiting -= {due.stream for due in batch}
                scheduler.done(batch)
            if not waiting:
                break
        assert not waiting


@pytest.fixture
def pages(monkeypatch: pytest.MonkeyPatch) -> list[list[Due]]:
    pages: list[list[Due]] = []

    async def read(connection: Connection, **options: Any) -> list[Due]:
        pages.append(await find_due(connection, **options))
        return pages[-1]

    monkeypatch.setattr(schedule, "find_due", read)
    return pages


async def test_a_scan_reads_a_bounded_number_of_pages(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch, pages: list[list[Due]]
):
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 3)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 2)
    for n in range(20):
        make_destination(access, f"erp-{n:02}", tenant=f"tenant-{n % 5}", queued=1, stage="retry", due_in_s=3600)
    with_deliveries(access, "zzz", "a")
    scheduler = RoundRobin(database, clock)
    for scans in range(1, 6):
        batch = await scheduler.next_batch(always)
        assert len(pages) == 2 * scans
        if batch:
            break
        clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    assert batch[0].tenant == "zzz"
    assert max(len(page) for page in pages) == 3


async def test_the_end_of_a_batch_keeps_retries_found_meanwhile(database: Database, clock: StillClock):
    """The batch's older view replaced the newer one."""
    scheduler, fresh = RoundRobin(database, clock), Due("acme", 1, fresh_due=True, retries_due=False)
    both = Due("acme", 1, fresh_due=True, retries_due=True)
    scheduler._add([both])
    scheduler.done([fresh])
    assert await scheduler.next_batch(always) == [both]


async def test_slow_scans_are_rare_during_a_backlog(
    access: Access, database: Database, clock: StillClock, pages: list[list[Due]]
):
    with_deliveries(access, "acme", "a")
    scheduler = RoundRobin(database, lambda: clock() + 0.1 * len(pages))
    await batches(scheduler, 1)
    for scans in (1, 1, 2):
        await scheduler.next_batch(lambda _due: False)
        assert len(pages) == scans
        clock.now_s += 0.6 * schedule.SCAN_EVERY_S


@pytest.mark.parametrize("first_success_at", ["now", "tomorrow", "infinity"])
async def test_a_growing_pause_is_shared_only_while_no_worker_succeeds(
    access: Access, database: Database, clock: StillClock, first_success_at: str
):
    """A receiver took one request at a time. The worker that kept coming second paused all workers for minutes."""
    concurrency = Concurrency(total=100, per_destination=10, clock=clock)
    with_deliveries(access, "acme", "a")
    flow = await prepare_flow(concurrency, database)
    stored: list[float] = []
    for has_succeeded, requested_s in [(True, None), (True, None), (True, 3.0), (False, None), (False, None)]:
        if has_succeeded:
            sql(access, "UPDATE destination_health SET last_success_at = %s", ["now" if stored else first_success_at])
        assert await RoundRobin(database, clock).next_batch(concurrency.has_room)
        pause = flow.record(AttemptResult(Code.RATE_LIMITED, requested_s), began_s=clock(), now_s=clock())
        assert pause
        stored.append(pause.seconds)
        clock.now_s += 60
    assert stored == [1, 1, 3, 8, 16]


def due(stream: int, tenant: str = "acme") -> Due:
    return Due(tenant, stream, fresh_due=True, retries_due=False)


def test_destinations_get_equal_shares():
    concurrency = Concurrency(total=1000, per_destination=10, clock=StillClock())
    assert concurrency.acquire("acme", [1, 2, 3], 24) == {1: 8, 2: 8, 3: 8}
    assert concurrency.in_flight == 24
    assert not any(concurrency.has_room(due(stream)) for stream in (1, 2, 3))
    concurrency.release("acme", {1: 6, 2: 8})
    assert concurrency.in_flight == 10
    assert concurrency.acquire("acme", [1, 2, 3, 4], 100) == {2: 10, 4: 10, 1: 8, 3: 2}


def test_scarce_permits_go_to_the_destinations_with_the_fewest_in_flight():
    concurrency = Concurrency(total=64, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1, 2], 32)
    concurrency.release("acme", {1: 6})
    assert concurrency.acquire("acme", [1, 2, 3, 4, 5], 2) == {3: 1, 4: 1}
    assert concurrency.acquire("acme", [1, 2, 3, 4, 5], 1) == {5: 1}


def test_an_idle_destination_gets_one_permit_from_the_reserve():
    concurrency = Concurrency(total=64, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1, 2], 32)
    assert not concurrency.has_room(due(1))
    for stream in range(3, 19):
        assert concurrency.has_room(due(stream))
        assert concurrency.acquire("acme", [1, 2, stream], 100) == {stream: 1}
        assert not concurrency.has_room(due(stream))
    assert concurrency.has_room(due(1, "globex"))


def test_a_tenant_gets_no_more_than_it_leaves_free():
    concurrency = Concurrency(total=1024, per_destination=1000, clock=StillClock())
    for n in range(30):
        concurrency.record_duration(f"tenant-{n}", n, 14.0)
    taken = [sum(concurrency.acquire(f"tenant-{n}", [n], 1000).values()) for n in range(5)]
    assert taken == [512, 256, 128, 64, 32]
    for n in range(5, 30):
        assert concurrency.acquire(f"tenant-{n}", [n], 1000)
    assert concurrency.in_flight == 1024 + 19


def test_tenants_that_all_hang_leave_permits_to_quick_destinations():
    concurrency = Concurrency(total=8, per_destination=4, clock=StillClock())
    for n in range(100):
        concurrency.acquire(f"tenant-{n}", [n], 1)
    assert concurrency.in_flight == 12
    assert not concurrency.has_room(due(100, "tenant-100"))
    concurrency.release("tenant-0", {0: 1})
    assert concurrency.has_room(due(100, "tenant-100"))
    concurrency.record_duration("tenant-101", 101, 0.1)
    assert concurrency.acquire("tenant-101", [101], 100) == {101: 3}


@pytest.mark.parametrize(("many_s", "one_s"), [(14.0, 0.1), (0.1, 14.0)])
def test_quick_and_slow_destinations_do_not_starve_each_other(many_s: float, one_s: float):
    concurrency = Concurrency(total=1024, per_destination=16, clock=StillClock())
    for stream in range(1100):
        concurrency.record_duration("acme", stream, many_s)
        concurrency.acquire("acme", [stream], 100)
    for tenant in ("acme", "globex"):
        concurrency.record_duration(tenant, 2000, one_s)
        assert concurrency.acquire(tenant, [2000], 100) == {2000: 16}


@pytest.mark.parametrize("history", ["untried", "timed out", "timed out, then answered", "was quick"])
def test_hanging_destinations_leave_permits_to_a_slow_destination_that_succeeds(history: str):
    concurrency = Concurrency(total=1024, per_destination=16, clock=StillClock())
    streams = range(400 if history == "timed out" else 200)
    for stream in streams:
        if history.startswith("timed out"):
            concurrency.record_duration("acme", stream, 15.0, has_failed=True)
        if history.endswith(("answered", "quick")):
            concurrency.record_duration("acme", stream, 0.1)
            concurrency.record_overdue("acme", stream)
        concurrency.acquire("acme", [stream], 100, streams if history == "timed out" else ())
    concurrency.record_overdue("acme", 2000)
    concurrency.record_duration("acme", 2000, 14.0)
    concurrency.record_overdue("acme", 2000)
    assert concurrency.acquire("acme", [2000], 100) == {2000: 16}


def test_a_busy_destination_has_room_once_a_quarter_is_free():
    concurrency = Concurrency(total=1000, per_destination=16, clock=StillClock())
    concurrency.acquire("acme", [1], 100)
    for free in range(1, 16):
        concurrency.release("acme", {1: 1})
        assert concurrency.has_room(due(1)) == (free >= 4)


def test_random_use_exceeds_no_limit_and_leaks_no_permit(seed: int):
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
        elif chance.random() < 0.3:
            concurrency.record_duration(
                tenant, chance.randrange(6), chance.choice([0.1, 14.0]), has_failed=chance.random() < 0.5
            )
            concurrency.record_overdue(tenant, chance.randrange(6))
        elif in_flight:
            tenant, stream = chance.choice(list(in_flight))
            concurrency.release(tenant, {stream: 1})
            in_flight -= Counter({(tenant, stream): 1})
        assert concurrency.in_flight == in_flight.total() <= 128
    for (tenant, stream), count in in_flight.items():
        concurrency.release(tenant, {stream: count})
    assert not any([*concurrency._by_pool.values(), *concurrency._by_tenant.values()])
    assert concurrency.acquire("acme", [6, 7], 32) == {6: 8, 7: 8}


HISTORIES = {
    "untried": [],
    "quick": [(0.1, False)],
    "slow": [(14.0, False)],
    "hanging": [(15.0, True)],
}
"""The duration of each earlier push, and whether it failed."""


def record_history(concurrency: Concurrency, tenant: str, stream: int, history: str) -> None:
    for seconds, has_failed in HISTORIES[history]:
        concurrency.record_duration(tenant, stream, seconds, has_failed=has_failed)


@pytest.mark.parametrize("adversaries", [1, 2, 3])
def test_a_tenant_can_push_to_each_class_of_destination_whatever_a_few_others_do(adversaries: int, seed: int):
    """A tenant overfilled the hanging pool, and another tenant's recovered destination got no push."""
    chance = random.Random(seed)
    classes = list(itertools.product(HISTORIES, [False, True]))
    for _ in range(8):
        concurrency = Concurrency(total=256, per_destination=8, clock=StillClock())
        for stream, (history, _) in enumerate(classes):
            record_history(concurrency, "acme", stream, history)
        held: list[tuple[str, dict[int, int]]] = []
        for first in range(0, 1500, 100):
            tenant, streams = f"tenant-{chance.randrange(adversaries)}", range(first, first + 100)
            history, is_failing = chance.choice(classes)
            for stream in streams:
                record_history(concurrency, tenant, stream, history)
            held.append((tenant, concurrency.acquire(tenant, streams, 100, streams if is_failing else ())))
            tenant, permits = chance.choice(held)
            change = chance.choice(["release", "overdue", "overdue", *HISTORIES])
            for stream in list(permits):
                if change == "release":
                    concurrency.release(tenant, {stream: permits.pop(stream)})
                elif change == "overdue":
                    concurrency.record_overdue(tenant, stream)
                else:
                    record_history(concurrency, tenant, stream, change)
            assert 512 - concurrency.in_flight >= 512 >> adversaries
            for stream, (history, is_failing) in chance.sample(list(enumerate(classes)), len(classes)):
                assert concurrency.has_room(replace(due(stream), is_failing=is_failing)), history
                assert concurrency.acquire("acme", [stream], 1, [stream] * is_failing) == {stream: 1}
            concurrency.release("acme", dict.fromkeys(range(len(classes)), 1))


def test_a_tenant_that_overfills_a_pool_leaves_another_tenant_a_part_of_the_reserve():
    concurrency = Concurrency(total=1024, per_destination=16, clock=StillClock())
    for stream in range(990):
        concurrency.record_duration("globex", stream, 0.1)
        concurrency.acquire("globex", [stream], 1)
        concurrency.record_overdue("globex", stream)
    assert concurrency.in_flight == 990
    assert len(concurrency.acquire("acme", range(1000), 1000, range(1000))) == 43


@pytest.mark.parametrize("is_failing", [False, True])
def test_many_tenants_that_overfill_a_pool_leave_permits_to_quick_destinations(is_failing: bool):
    concurrency = Concurrency(total=1024, per_destination=16, clock=StillClock())
    for n in range(100):
        assert concurrency.acquire(f"tenant-{n}", range(100), 100, range(100) if is_failing else ())
    assert concurrency.in_flight <= 2048 - 256


def test_a_slow_destination_becomes_quick_only_after_several_quick_pushes_in_a_row():
    """Destinations that hung on every other push kept returning to the quick pool, and filled it."""
    concurrency = Concurrency(total=64, per_destination=8, clock=StillClock())
    for seconds in [14.0, 0.1, 0.1, 0.1, 0.1] * 2:
        concurrency.record_duration("acme", 1, seconds)
        assert not concurrency.quick["acme"]
    concurrency.record_duration("acme", 1, 0.1)
    assert concurrency.quick["acme"] == {1}


def test_a_tenant_with_many_destinations_evicts_only_its_own_flows(monkeypatch: pytest.MonkeyPatch):
    """The worker forgot the rates and pauses of other tenants, and that their destinations were quick."""
    monkeypatch.setattr(schedule, "MAX_FLOWS", 20)
    concurrency = Concurrency(total=64, per_destination=8, clock=StillClock())
    for number in range(8):  # Small tenants must not lower the share of a medium one.
        concurrency.get_flow(f"small-{number}", 1)
    old = [concurrency.get_flow("acme", stream) for stream in range(1, 5)]
    concurrency.record_duration("acme", 1, 0.1)
    for stream in range(100):
        concurrency.get_flow("large", stream)
    new = concurrency.get_flow("beta", 1)
    for stream in range(100):
        concurrency.get_flow("large", stream)
    assert [concurrency.get_flow("acme", stream) for stream in range(1, 5)] == old
    assert concurrency.get_flow("beta", 1) is new
    assert concurrency.quick["acme"] == {1}
    for number in range(100):
        concurrency.get_flow(f"tenant-{number}", 1)
    assert len(concurrency._flows) == len(concurrency._flow_order) == 20
