"""Whose turn it is: fair among tenants, and among the destinations of one."""

import random
from typing import Any

import pytest
from mailing import Box, StillClock, fill, make_box

from postseal.delivery import schedule
from postseal.delivery.schedule import Due, FixedTenants, Position, RoundRobin, TenantScheduler, Turn, find_due
from postseal.postgres.access import Access
from postseal.postgres.database import Connection, Database

pytestmark = pytest.mark.anyio


def always(_due: Due) -> bool:
    """There is room."""
    return True


def with_mail(access: Access, tenant: str, *names: str) -> list[Box]:
    """Destinations with one delivery each."""
    boxes = [make_box(access, name, tenant=tenant) for name in names]
    for box in boxes:
        fill(access, box, 1)
    return boxes


async def turns(of: TenantScheduler, count: int) -> list[Turn]:
    """So many turns, after each of which everything may have more."""
    taken: list[Turn] = []
    for _ in range(count):
        turn = await of.next_turn(always)
        assert turn is not None
        taken.append(turn)
        of.done(turn, turn.due)
    return taken


async def test_each_tenant_has_one_turn_then_the_next(access: Access, database: Database, clock: StillClock):
    """However many destinations one of them has."""
    with_mail(access, "acme", "a", "b", "c", "d")
    with_mail(access, "globex", "a")
    with_mail(access, "initech", "a", "b")
    make_box(access, "silent", tenant="umbrella")
    taken = await turns(RoundRobin(database, clock), 6)
    assert [turn.tenant for turn in taken] == ["acme", "globex", "initech"] * 2
    assert [len(turn.due) for turn in taken[:3]] == [4, 1, 2]


async def test_destinations_of_a_tenant_take_turns(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """Where a turn is for fewer than are due, the others come first next time."""
    monkeypatch.setattr(schedule, "STREAMS_PER_TURN", 2)
    streams = [box.stream for box in with_mail(access, "acme", "a", "b", "c", "d", "e")]
    taken = await turns(RoundRobin(database, clock), 5)
    served = [due.stream for turn in taken for due in turn.due]
    assert served == streams * 2


async def test_who_has_no_room_is_passed_over(access: Access, database: Database, clock: StillClock):
    """A tenant without room does not keep the next one waiting, and keeps its place."""
    acme, globex = with_mail(access, "acme", "a", "b"), with_mail(access, "globex", "a")
    of = RoundRobin(database, clock)
    turn = await of.next_turn(lambda due: due.stream != acme[0].stream)
    assert turn is not None
    assert [due.stream for due in turn.due] == [acme[1].stream]
    turn = await of.next_turn(lambda due: due.tenant != "acme")
    assert turn is not None
    assert [due.stream for due in turn.due] == [globex[0].stream]
    assert await of.next_turn(lambda _due: False) is None
    turn = await of.next_turn(always)
    assert turn is not None
    assert [due.stream for due in turn.due] == [acme[0].stream]
    assert await of.next_turn(always) is None


async def test_new_mail_is_seen_when_nothing_else_is_due_and_within_a_second(
    access: Access, database: Database, clock: StillClock
):
    """Between two looks nobody asks the database: idle looks have a gap, and busy ones LOOK_EVERY_S."""
    of = RoundRobin(database, clock)
    assert await of.next_turn(always) is None
    with_mail(access, "globex", "a")
    assert await of.next_turn(always) is None
    clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    [first] = await turns(of, 1)
    assert first.tenant == "globex"
    with_mail(access, "acme", "a")
    assert {turn.tenant for turn in await turns(of, 3)} == {"globex"}
    clock.now_s += schedule.SCAN_EVERY_S
    assert {turn.tenant for turn in await turns(of, 2)} == {"globex", "acme"}


async def test_what_is_used_up_is_gone_until_it_is_seen_again(access: Access, database: Database, clock: StillClock):
    """A turn that found nothing does not come back by itself."""
    with_mail(access, "acme", "a")
    of = RoundRobin(database, clock)
    turn = await of.next_turn(always)
    assert turn is not None
    of.done(turn, ())
    assert await of.next_turn(always) is None
    clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    assert await of.next_turn(always) is not None


async def test_a_tenant_with_very_many_destinations_hides_nobody(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """In one look all tenants are seen; in some more all of its destinations, though no look reads them all."""
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 3)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 4)
    many = with_mail(access, "acme", *(f"box-{n:02}" for n in range(17)))
    with_mail(access, "aaa", "a")
    with_mail(access, "zzz", "a")
    of = RoundRobin(database, clock)
    assert [turn.tenant for turn in await turns(of, 3)] == ["aaa", "acme", "zzz"]
    seen: set[int] = set()
    for _ in range(7):
        [turn] = [turn for turn in await turns(of, 3) if turn.tenant == "acme"]
        seen |= {due.stream for due in turn.due}
        clock.now_s += schedule.SCAN_EVERY_S
    assert seen == {box.stream for box in many}


async def test_what_is_known_to_be_due_is_bounded(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """A worker that cannot keep up does not remember more and more."""
    monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", 5)
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 5)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 1)
    for n in range(20):
        with_mail(access, f"tenant-{n:02}", "a")
    of = RoundRobin(database, clock)
    for _ in range(8):
        clock.now_s += schedule.SCAN_EVERY_S
        assert await of.next_turn(lambda _due: False) is None
        assert of._waiting_count == 5
    served: set[str] = set()
    for _ in range(8):
        clock.now_s += schedule.SCAN_EVERY_S
        while turn := await of.next_turn(always):
            served.add(turn.tenant)
            of.done(turn, ())
        assert of._waiting_count <= 5
    assert len(served) == 20


async def test_a_tenant_whose_destinations_fill_the_line_hides_nobody(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """However many of them wait for room: another tenant's new mail is seen with the next look."""
    monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", 8)
    with_mail(access, "acme", *(f"box-{n:02}" for n in range(12)))
    of = RoundRobin(database, clock)
    assert await of.next_turn(lambda _due: False) is None
    with_mail(access, "globex", "a")
    clock.now_s += schedule.SCAN_EVERY_S
    turn = await of.next_turn(lambda due: due.tenant != "acme")
    assert turn is not None
    assert turn.tenant == "globex"


@pytest.mark.parametrize("hanging", [None, "tenant-0"])
async def test_everybody_has_a_turn_however_short_the_line(
    database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch, seed: int, hanging: str | None
):
    """Each destination of each tenant that has room, though all of them have a backlog without end."""
    print(f"POSTSEAL_TEST_SEED={seed}")
    chance = random.Random(seed)
    for _ in range(20):
        monkeypatch.setattr(schedule, "STREAMS_PER_TURN", chance.randint(1, 4))
        monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", chance.randint(2, 5))
        monkeypatch.setattr(schedule, "PAGES_PER_SCAN", chance.randint(1, 4))
        monkeypatch.setattr(schedule, "MAX_WAITING_STREAMS", chance.choice([8, 12, 20]))
        tenants = sorted(f"tenant-{chance.randrange(5)}" for _ in range(chance.randrange(5, 40)))
        busy = [Due(tenant, stream, fresh_due=True, retries_due=False) for stream, tenant in enumerate(tenants)]
        waiting = {due.stream for due in busy if due.tenant != hanging}

        async def read(after: Position, _through: Position, busy: list[Due] = busy) -> list[Due]:
            return [due for due in busy if (due.tenant, due.stream) > after][: schedule.STREAMS_PER_PAGE]

        of = RoundRobin(database, clock)
        monkeypatch.setattr(of, "_read_page", read)
        for _ in range(10_000):
            clock.now_s += schedule.SCAN_EVERY_S / 4
            if turn := await of.next_turn(lambda due: due.tenant != hanging):
                waiting -= {due.stream for due in turn.due}
                of.done(turn, turn.due)
            if not waiting:
                break
        assert not waiting


async def test_fixed_tenants_alone_have_turns(access: Access, database: Database, clock: StillClock):
    """A worker of some tenants serves them in turn, and nobody else."""
    for tenant in ("acme", "globex", "initech"):
        with_mail(access, tenant, "a", "b")
    taken = await turns(FixedTenants(database, ["initech", "acme", "nobody"], clock), 4)
    assert [turn.tenant for turn in taken] == ["initech", "acme"] * 2
    assert [len(turn.due) for turn in taken] == [2] * 4


async def test_a_fixed_tenant_with_very_many_destinations_shows_them_all(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """Page after page, look after look."""
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 3)
    many = with_mail(access, "acme", *(f"box-{n}" for n in range(8)))
    of = FixedTenants(database, ["acme"], clock)
    seen: list[int] = []
    for _ in range(3):
        while turn := await of.next_turn(always):
            seen += [due.stream for due in turn.due]
            of.done(turn, ())
        clock.now_s += schedule.SCAN_EVERY_S
    assert sorted(seen) == [box.stream for box in many]


@pytest.fixture
def walked(monkeypatch: pytest.MonkeyPatch) -> list[list[Due]]:
    """The streams of each page that is read from the queue."""
    pages: list[list[Due]] = []

    async def read(connection: Connection, **options: Any) -> list[Due]:
        pages.append(await find_due(connection, **options))
        return pages[-1]

    monkeypatch.setattr(schedule, "find_due", read)
    return pages


async def test_streams_in_backoff_cost_no_look_more_than_its_pages(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch, walked: list[list[Due]]
):
    """However many wait for a retry; who has something due behind them is served some looks later."""
    monkeypatch.setattr(schedule, "STREAMS_PER_PAGE", 3)
    monkeypatch.setattr(schedule, "PAGES_PER_SCAN", 2)
    for n in range(20):
        fill(access, make_box(access, f"box-{n:02}", tenant=f"tenant-{n % 5}"), 1, stage="retry", due_in_s=3600)
    with_mail(access, "zzz", "a")
    of = RoundRobin(database, clock)
    turn = None
    for looks in range(1, 6):
        turn = await of.next_turn(always)
        assert len(walked) == 2 * looks
        if turn is not None:
            break
        clock.now_s += 2 * schedule.MIN_SCAN_GAP_S
    assert turn is not None
    assert turn.tenant == "zzz"
    assert max(len(page) for page in walked) == 3


async def test_fixed_tenants_walk_over_nobody_elses_streams(
    access: Access, database: Database, clock: StillClock, walked: list[list[Due]]
):
    """Also where their own have nothing."""
    for tenant in ("acme", "globex", "initech"):
        with_mail(access, tenant, "a", "b")
    of = FixedTenants(database, ["globex", "nobody"], clock)
    await turns(of, 1)
    assert {due.tenant for page in walked for due in page} == {"globex"}


async def test_the_end_of_a_turn_keeps_retries_found_meanwhile(database: Database, clock: StillClock):
    """The turn's older view replaced the newer one."""
    of, fresh = RoundRobin(database, clock), Due("acme", 1, fresh_due=True, retries_due=False)
    both = Due("acme", 1, fresh_due=True, retries_due=True)
    of._add([both])
    of.done(Turn("acme", [fresh]), [fresh])
    assert await of.next_turn(always) == Turn("acme", [both])
