"""The retention sweep, running alongside ingest, readers and other sweeps."""

import asyncio
import os
import random
import signal
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import LiteralString
from unittest.mock import AsyncMock, patch

import pytest
import structlog
from structlog.testing import capture_logs

from fleet import ACCOUNT, Device, as_owner, enrol, local_operator, stored
from postseal.database.access import Access
from postseal.database.data_dir import Home
from postseal.database.embedded import Disk
from postseal.database.pool import Connection, Database, Part
from postseal.database.postmaster import MIB
from postseal.delivery import sweep as sql
from postseal.delivery.failover import BEGIN_TIMELINE
from postseal.delivery.sweep import Counts, Swept, composed_sweep, running_sweep
from postseal.errors import AdminError, Outcome, Reason, Receipt, Refusal, Unavailable
from postseal.feed.streams import ClosedRange, ExpiredEnvelope, RetainedEnvelope, read_page
from postseal.registry.authentication import Caller, Role
from postseal.registry.fields import Request
from postseal.registry.retention import NewHold, Release, place_hold, release_hold
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from until import until, until_async, waits_for_lock

pytestmark = pytest.mark.anyio

QUICK = Settings(sweep_pause_s=0.01)
POSTSEAL = Path(sys.executable).with_name("postseal")
DEADLINE_S = 40.0


@pytest.fixture
def device(access: Access) -> Device:
    """An enrolled device."""
    return enrol(access)


@pytest.fixture
async def service(access: Access) -> AsyncIterator[Service]:
    """A running service of one process."""
    async with running_service(Settings(), access) as service:
        yield service


async def send(service: Service, device: Device, body: bytes) -> Outcome | Reason:
    """Send one envelope and return its outcome."""
    match await service.inbox.receive(device.inbound(body)):
        case Receipt() as receipt:
            return receipt.outcome
        case Refusal() as refusal:
            return refusal.reason


def let_expire(access: Access) -> None:
    """Set every existing expiry to one second ago."""
    with as_owner(access) as owner:
        owner.execute("UPDATE payloads SET expires_at = clock_timestamp() - interval '1 second'")


def add_expired(access: Access, device: Device, count: int) -> None:
    """Insert expired payloads into a device's stream, above any sequence that it will send."""
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO payloads SELECT %s, %s, 1000000 + n, clock_timestamp() - interval '1 hour', 'x', 'y'"
            " FROM generate_series(1, %s) AS n",
            [device.tenant, device.stream, count],
        )


def payloads(access: Access, *tenants: str) -> int:
    """Count the payloads of these tenants, or of all tenants."""
    with as_owner(access) as owner:
        row = owner.execute(
            "SELECT count(*) FROM payloads WHERE %(all)s OR tenant = ANY (%(tenants)s)",
            {"all": not tenants, "tenants": list(tenants)},
        ).fetchone()
    assert row is not None
    return row[0]


async def sweep(access: Access) -> Counts:
    """Sweep until nothing is left."""
    async with composed_sweep(QUICK, access) as sweeper:
        return await sweeper.once()


async def read(service: Service, device: Device) -> list[RetainedEnvelope | ExpiredEnvelope]:
    """Read as a consumer of the project. These tests never produce a closed range."""
    known = Caller(device.tenant, ACCOUNT, None, Role.CONSUMER, "c", frozenset({device.project}))
    page = await read_page(service.reads, known, device.project, device.name, after=0, limit=100)
    assert not [item for item in page.items if isinstance(item, ClosedRange)]
    return [item for item in page.items if not isinstance(item, ClosedRange)]


async def test_a_swept_event_is_still_a_duplicate(service: Service, device: Device, access: Access) -> None:
    payload = device.payload(1)
    body = device.envelope(1, **payload)
    assert await send(service, device, body) is Outcome.ACCEPTED
    before = stored(access, device)
    let_expire(access)
    assert (await sweep(access)).swept == 1
    after = stored(access, device)
    assert (after.payloads, after.sequences, after.cursor, after.audits) == (
        set(),
        before.sequences,
        before.cursor,
        before.audits,
    )
    assert await send(service, device, body) is Outcome.DUPLICATE
    other = {"data": payload["data"] | {"queueDepth": 1}}
    assert await send(service, device, device.envelope(1, **payload | other)) is Reason.EVENT_CONFLICT
    same_key = {"idempotencyKey": payload["idempotencyKey"]}
    assert await send(service, device, device.envelope(2, **same_key)) is Reason.IDEMPOTENCY_CONFLICT
    assert await send(service, device, device.envelope(1)) is Reason.SEQUENCE_CONFLICT
    assert await send(service, device, device.envelope(2)) is Outcome.ACCEPTED
    assert stored(access, device).payloads == {2}


async def test_a_payload_is_unreadable_from_its_expiry_on(service: Service, device: Device, access: Access) -> None:
    for sequence in (1, 2):
        await send(service, device, device.envelope(sequence))
    [whole, _] = await read(service, device)
    with as_owner(access) as owner:
        owner.execute("UPDATE payloads SET expires_at = now() WHERE sequence = 1")
    for _ in range(2):
        [first, second] = await read(service, device)
        assert first == ExpiredEnvelope(1, whole.event_identity)
        assert isinstance(second, RetainedEnvelope)
        await sweep(access)
    assert stored(access, device).payloads == {2}


async def test_a_legal_hold_keeps_expired_payloads_readable(service: Service, device: Device, access: Access) -> None:
    other = enrol(access, tenant="beta")
    for each in (device, other):
        await send(service, each, each.envelope(1))
    let_expire(access)
    for name in ("case-1", "case-2"):
        await place_hold(local_operator(service.admin), NewHold(name, reason="a claim"))
    for name in ("case-1", "case-2"):
        assert (await sweep(access)).swept == (name == "case-1")
        [kept] = await read(service, device)
        assert isinstance(kept, RetainedEnvelope)
        assert isinstance((await read(service, other))[0], ExpiredEnvelope)
        await release_hold(local_operator(service.admin), Release(name, reason="settled"))
    assert isinstance((await read(service, device))[0], ExpiredEnvelope)
    assert (await sweep(access)).swept == 1
    assert payloads(access) == 0


@pytest.mark.parametrize(
    ("change", "is_suspended"),
    [
        ("UPDATE timelines SET began_at = now() - interval '23 hours'", True),
        ("UPDATE timelines SET server = 'the old primary'", True),
        ("UPDATE tenants SET went_back_at = now()", True),
        ("UPDATE timelines SET began_at = now() - interval '25 hours'", False),
        ("UPDATE timelines SET began_at = now() + interval '1 year'", False),
        ("UPDATE timelines SET began_at = now() + interval '1 year'; UPDATE tenants SET went_back_at = now()", True),
    ],
    ids=["recent", "not recorded yet", "in an earlier cell", "old", "clock was ahead", "moved here after that"],
)
async def test_deletion_waits_after_a_failover(
    device: Device, access: Access, change: LiteralString, *, is_suspended: bool
):
    """Regression: a failover lost a legal hold, and the held payloads were deleted within seconds."""
    add_expired(access, device, 3)
    with as_owner(access) as owner:
        owner.execute(BEGIN_TIMELINE, {"after": None})
        owner.execute("UPDATE timelines SET began_at = now() - interval '1 year'")
        owner.execute(change)
    if is_suspended:
        with capture_logs() as lines:
            async with running_sweep(QUICK, access):
                await until_async(lambda: any(line["event"] == "sweep_suspended" for line in lines))
        with pytest.raises(AdminError, match="sweep_grace_hours"):
            await sweep(access)
        async with Database(access.of(Part.ADMIN), prepare=False, size=1) as admin:
            with pytest.raises(AdminError, match="sweep_grace_hours"):
                await sql.count_deletable(local_operator(admin), Request())
    async with composed_sweep(Settings(sweep_grace_hours=0) if is_suspended else QUICK, access) as sweeper:
        assert (await sweeper.once()).swept == 3


async def test_a_running_sweep_notices_a_restored_snapshot(device: Device, access: Access):
    with as_owner(access) as owner:
        owner.execute(BEGIN_TIMELINE, {"after": 0})
        owner.execute("UPDATE timelines SET began_at = now(), ticks = 5")
        await sweep(access)
        owner.execute("UPDATE timelines SET ticks = 4")
    add_expired(access, device, 3)
    with pytest.raises(AdminError, match="sweep_grace_hours"):
        await sweep(access)
    assert payloads(access) == 3


async def test_placing_a_hold_waits_for_the_current_batch(service: Service, device: Device, access: Access) -> None:
    add_expired(access, device, 5)

    async def place() -> None:
        await place_hold(local_operator(service.admin), NewHold("case", reason="a claim"))

    async with paused(sweep(access)) as batch:
        placing = asyncio.create_task(place())
        await until_async(lambda: waits_for_lock(access))
    await placing
    await batch
    assert payloads(access) == 0
    add_expired(access, device, 5)
    assert (await sweep(access)).swept == 0


@asynccontextmanager
async def paused(work: Coroutine[None, None, Counts]) -> AsyncIterator[asyncio.Task[Counts]]:
    """Run a sweep whose first batch keeps its locks and commits when the block ends."""
    delete_expired, deleted, resumed = sql.delete_expired, asyncio.Event(), asyncio.Event()

    async def delete_and_wait(connection: Connection, *, after: str, most: int) -> Swept:
        swept = await delete_expired(connection, after=after, most=most)
        deleted.set()
        await resumed.wait()
        return swept

    with patch.object(sql, "delete_expired", delete_and_wait):
        task = asyncio.create_task(work)
        await until_async(deleted.is_set)
        yield task
        resumed.set()


async def test_a_batch_blocks_neither_ingest_nor_readers(service: Service, device: Device, access: Access) -> None:
    await send(service, device, device.envelope(1))
    add_expired(access, device, 5)
    async with paused(sweep(access)) as batch:
        assert await send(service, device, device.envelope(2)) is Outcome.ACCEPTED
        assert [type(row) for row in await read(service, device)] == [RetainedEnvelope] * 2
        assert not batch.done()
    assert (await batch).swept == 5
    assert stored(access, device).payloads == {1, 2}


async def test_two_sweeps_delete_each_payload_once(device: Device, access: Access) -> None:
    add_expired(access, device, 4_000)
    async with asyncio.timeout(DEADLINE_S):
        both = await asyncio.gather(sweep(access), sweep(access))
    assert sum(counts.swept for counts in both) == 4_000
    assert payloads(access) == 0


async def test_a_large_tenant_does_not_delay_others(device: Device, access: Access) -> None:
    add_expired(access, device, 3000)
    others = [f"tenant-{number}" for number in range(5)]
    for tenant in others:
        add_expired(access, enrol(access, tenant=tenant), 3)
    async with composed_sweep(QUICK, access) as sweeper:
        await sweeper._step()
        assert payloads(access, *others) == 0
        assert payloads(access, "acme") > 2000


async def test_a_concurrent_reader_sees_every_envelope(
    service: Service, device: Device, access: Access, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.delivery.sweep.IDLE_S", 0.01)
    order = random.Random(seed)
    bodies = b"\n".join(device.envelope(sequence) for sequence in range(1, 101))
    await service.inbox.receive_batch(device.inbound(bodies))
    expired: set[int] = set()
    async with running_sweep(QUICK, access) as sweeper:
        monkeypatch.setattr("postseal.delivery.sweep.MAX_BATCH", 10)
        for first in range(1, 101, 20):
            with as_owner(access) as owner:
                owner.execute(
                    "UPDATE payloads SET expires_at = now() WHERE sequence BETWEEN %s AND %s", [first, first + 19]
                )
            for _ in range(order.randint(2, 5)):
                rows = await read(service, device)
                assert [row.sequence for row in rows] == list(range(1, 101))
                seen = {row.sequence for row in rows if isinstance(row, ExpiredEnvelope)}
                assert expired <= seen
                expired = seen
            assert expired == set(range(1, first + 20))
        await until_async(lambda: sweeper.counts.swept == 100)


async def test_a_failed_step_halves_the_batch_size(
    device: Device, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.delivery.sweep.IDLE_S", 0.01)
    monkeypatch.setattr(sql, "SLOW_STEP_S", DEADLINE_S)
    add_expired(access, device, 700)
    async with composed_sweep(QUICK, access) as sweeper:
        delete_expired, asked = sql.delete_expired, list[int]()

        async def slow(connection: Connection, *, after: str, most: int) -> object:
            asked.append(most)
            if most > 300:
                raise Unavailable("too slow")
            return await delete_expired(connection, after=after, most=most)

        monkeypatch.setattr(sql, "delete_expired", slow)
        stop = asyncio.Event()
        running = asyncio.create_task(sweeper.run(stop))
        await until_async(lambda: payloads(access) == 0)
        stop.set()
        await running
    assert asked[:4] == [1000, 500, 250, 500]
    assert sweeper.counts.swept == 700
    assert sweeper.counts.failed >= 3


async def test_stopping_finishes_the_current_batch(device: Device, access: Access) -> None:
    add_expired(access, device, 1500)
    asked = asyncio.Event()

    async def run() -> Counts:
        async with running_sweep(Settings(sweep_pause_s=60), access) as sweeper:
            await asked.wait()
        return sweeper.counts

    async with paused(run()) as running:
        asked.set()
    async with asyncio.timeout(DEADLINE_S):
        assert (await running).swept == 1000
    assert payloads(access) == 500


def test_a_killed_sweep_rolls_back_its_batch(access: Access) -> None:
    add_expired(access, enrol(access), 1500)
    environment = {"POSTSEAL_DATABASE_URL": access.owner, "POSTSEAL_ROLES_FILE": str(access.passfile)}
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM payloads ORDER BY sequence LIMIT 1 FOR UPDATE")
        pid = os.posix_spawn(POSTSEAL, [POSTSEAL, "sweep"], os.environ | environment)
        try:
            until(lambda: waits_for_lock(access))
        finally:
            os.kill(pid, signal.SIGKILL)
            os.waitpid(pid, 0)
    until(lambda: not others_at_work(access))
    assert payloads(access) == 1500
    assert asyncio.run(sweep(access)).swept == 1500


def others_at_work(access: Access) -> bool:
    """Whether some other session of this database is in a transaction."""
    with as_owner(access) as owner:
        row = owner.execute(
            "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND pid <> pg_backend_pid()"
            " AND state <> 'idle' AND backend_type = 'client backend'"
        ).fetchone()
    return row is not None and row[0] > 0


async def test_setting_expiries_causes_another_round(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sql, "set_expiries", AsyncMock(side_effect=[5, 0]))
    monkeypatch.setattr(sql, "delete_expired", delete := AsyncMock(return_value=Swept(0, "")))
    assert ((await sweep(access)).expiries_set, delete.await_count) == (5, 2)


@pytest.mark.parametrize("part", ["set_expiries", "trim"])
async def test_payloads_are_deleted_while_another_part_fails(
    device: Device, access: Access, monkeypatch: pytest.MonkeyPatch, part: str
):
    monkeypatch.setattr(sql, part, AsyncMock(side_effect=OSError))
    add_expired(access, device, 1500)
    with pytest.raises(OSError):  # noqa: PT011 - the error above
        await sweep(access)
    assert payloads(access) == 0


async def test_a_failure_at_shutdown_ends_the_step(access: Access, monkeypatch: pytest.MonkeyPatch):
    stop = asyncio.Event()

    async def fail(*_: object, **__: object) -> int:
        stop.set()
        raise Unavailable("no response")

    monkeypatch.setattr(sql, "set_expiries", fail)
    monkeypatch.setattr(sql, "delete_expired", delete := AsyncMock())
    async with composed_sweep(QUICK, access) as sweeper:
        await sweeper.run(stop)
    assert not delete.await_count


async def test_the_sweep_waits_on_a_full_disk_and_takes_small_batches_on_a_low_one(
    access: Access, device: Device, tmp_path: Path
):
    """Regression: the WAL of the deletions filled the disk, and PostgreSQL could not start again."""
    disk, totals = Disk(Home(tmp_path), min_free_bytes=256 * MIB, log=structlog.get_logger()), list[int]()
    add_expired(access, device, 150)
    async with composed_sweep(QUICK, replace(access, disk=disk)) as sweeper:
        disk.free_bytes = 127 * MIB
        with (
            patch.object(sql, "set_expiries", AsyncMock(return_value=0)) as set_expiries,
            patch.object(sql, "trim", AsyncMock(return_value=(0, None))) as trim,
            pytest.raises(AdminError, match="disk"),
        ):
            await sweeper.once()
        assert (set_expiries.await_count, trim.await_count) == (0, 0)
        disk.free_bytes = 200 * MIB
        await sweeper.once(totals.append)
    assert totals[:2] == [100, 150]
