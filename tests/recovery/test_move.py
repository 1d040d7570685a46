"""Moving a tenant between two cells: its rows, the fence, and crashes."""

import asyncio
import json
import re
import signal
import struct
import subprocess
import sys
from collections.abc import Generator
from contextlib import closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from unittest.mock import AsyncMock
from uuid import UUID, uuid4

import psycopg
import pytest
from moving import Cells, delete, execute, rows_of, run_command
from msgspec import structs
from structlog.testing import capture_logs

from fleet import Device, as_owner, enrol, local_operator
from healthy import Healthy
from outgoing import delivery_request, insert_intent, new_tenant
from own_server import own_server
from postseal.console.sessions import NewLink, Sessions, create_link
from postseal.database.access import Access
from postseal.database.pool import UNKNOWN_TENANT, Database, Part
from postseal.delivery import queue
from postseal.delivery.enqueue import Enqueued
from postseal.delivery.failover import begin_timeline
from postseal.delivery.sweep import composed_sweep
from postseal.errors import AdminError, Reason, Receipt, Refusal, Refused, Unavailable
from postseal.feed.events import FeedReader
from postseal.fleet import alerts
from postseal.ingest import receive
from postseal.recovery import fences, move
from postseal.recovery.backup import back_up, restore
from postseal.recovery.cells import number_cell, open_cell, wait_for_standbys
from postseal.recovery.verify import verify
from postseal.registry import counters
from postseal.registry.authentication import TokenVerifier
from postseal.registry.enrolment import recover_credential
from postseal.registry.feed import FeedKey
from postseal.registry.operation import Repeated
from postseal.registry.retention import NewHold, place_hold
from postseal.registry.streams import NewFloor, raise_floor
from postseal.registry.tenants import NewProject, create_project
from postseal.service.compose import running_service
from postseal.service.worker import composed_worker
from until import until, until_async

pytestmark = [pytest.mark.anyio, pytest.mark.system]

STEPS = ("paused", "copied", "verified", "switched", "activated")
KILLED = """
import os, sys
from postseal.cli import main, tenant
step = sys.argv.pop(1)
tenant.say = lambda done: done == step and os.kill(os.getpid(), 9)
main()
"""


async def recovers(access: Access, device: Device) -> bool:
    """Whether the device's key alone gets a new credential."""
    new = {"new_id": uuid4(), "secret_hash": bytes(32), "lifetime_s": 3600}
    async with Database(access.of(Part.ADMIN), prepare=False, size=1) as admin:
        try:
            await recover_credential(admin, tenant=device.tenant, device=device.name, keyid=device.keyid, **new)
        except Refused:
            return False
    return True


async def record_restore(access: Access) -> None:
    async with open_cell(access, "acme") as cell:
        await begin_timeline(cell.connection)


def target_options(cells: Cells, folder: Path) -> list[str]:
    file = folder / "target.toml"
    values = {"database_url": cells.target.owner, "signing_keys_dir": cells.settings.signing_keys_dir}
    file.write_text("".join(f"{name} = {json.dumps(value)}\n" for name, value in values.items()))
    return ["--to", str(file)]


async def test_the_source_is_still_read_while_the_target_stalls(cells: Cells, monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the source ended the session of a command that had stopped reading. A lock simulates a slow disk."""
    monkeypatch.setattr(move, "READ_EVERY_S", 0.001)
    has_sent_all = "SELECT FROM pg_stat_activity WHERE pid = %s AND state = 'idle' AND query LIKE 'COPY%%'"
    monkeypatch.setattr("postseal.recovery.cells.HEARTBEAT_S", 3_600)
    with as_owner(cells.source) as old, as_owner(cells.target) as new:
        old.execute(
            "CREATE TABLE notes AS SELECT 'acme' AS tenant, lpad(n::text, 1000) FROM generate_series(1, 20000) n"
        )
        new.execute("CREATE TABLE notes (tenant text, lpad text)")
        for owner in (old, new):
            owner.execute("GRANT ALL ON notes TO PUBLIC")
        async with open_cell(cells.source, "acme") as source, open_cell(cells.target, "acme") as target:
            await target.query("SET lock_timeout = 0")
            with new.transaction():
                new.execute("LOCK TABLE notes")
                copying = asyncio.create_task(move._copy_table(source, target, "notes"))
                await until_async(lambda: old.execute(has_sent_all, [source.connection.info.backend_pid]).rowcount)
            await copying
        assert new.execute("SELECT count(*), count(DISTINCT lpad) FROM notes").fetchone() == (20_000, 20_000)
        for owner in (old, new):
            owner.execute("DROP TABLE notes")


async def test_a_tenant_moves_there_and_back_and_continues_its_numbers(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(move, "COPY_CHUNK_BYTES", 1000)
    monkeypatch.setattr(fences, "BATCH_ROWS", 2)
    monkeypatch.setattr("postseal.recovery.cells.HEARTBEAT_S", 0.001)
    neighbour = rows_of(cells.source, "umbra")
    execute(cells.target, "INSERT INTO timelines VALUES (7, 'restored')")
    for sequence, way in enumerate((cells, cells.reverse()), 11):
        before = rows_of(way.source)
        await way.move()
        assert way.active() == [way.target]
        assert rows_of(way.target) == before
        assert rows_of(way.source).keys() <= set(move.KEPT_TABLES)

        device = enrol(way.target, f"new-{sequence}")
        assert device.stream >> 40 == (way is cells)
        async with running_service(way.settings, way.target) as service:
            assert isinstance(await service.inbox.receive(device.inbound(device.envelope(1))), Receipt)
            [delivery] = await service.outbox.enqueue("acme", "apollo", [delivery_request()], "ada")
        assert isinstance(delivery, Enqueued)
        assert delivery.sequence == sequence
        for cell in (way.source, way.target):
            assert (await verify(cell)).violations == []
    assert rows_of(cells.source, "umbra") == neighbour
    assert not rows_of(cells.target, "umbra")


async def test_a_forged_timeline_does_not_prevent_a_move(cells: Cells) -> None:
    """A fixed limit would not help, because the move must add the timeline that follows the forged one."""
    forge = "INSERT INTO postseal.timelines (timeline, server) VALUES ({}, 'forged')"
    for cell in (cells.source, cells.target):
        with psycopg.connect(cell.of(Part.DELIVERY), autocommit=True) as service:
            with pytest.raises(psycopg.errors.CheckViolation):
                service.execute(forge.format(2**63 - 1).encode())
            service.execute(forge.format("extract(epoch FROM now()) * 1000000").encode())
    await cells.move()
    assert cells.active() == [cells.target]


async def test_the_one_credential_recovery_after_a_restore_follows_the_tenant(cells: Cells) -> None:
    early, late = enrol(cells.source, "early"), enrol(cells.source, "late")
    await record_restore(cells.source)
    assert await recovers(cells.source, early)
    # The source's clock is ahead of the target's.
    execute(cells.source, "UPDATE credentials SET created_at = created_at + interval '1 hour'")
    await cells.move()
    assert [await recovers(cells.target, device) for device in (early, late, late)] == [False, True, False]


async def test_only_a_restore_of_the_target_after_the_move_allows_a_credential_recovery(cells: Cells) -> None:
    device = enrol(cells.source, "sensor")
    await record_restore(cells.target)
    await cells.move()
    assert not await recovers(cells.target, device)
    await record_restore(cells.target)
    assert await recovers(cells.target, device)


@pytest.mark.parametrize("abort", [False, True])
async def test_an_interrupted_move_ends_in_exactly_one_cell(cells: Cells, *, abort: bool) -> None:
    before = rows_of(cells.source)
    for step in STEPS:
        await cells.stop_at(step)
        assert cells.active() == ([cells.target] if step == "activated" else [])
        await cells.move(abort=abort)
        if not abort or step in ("switched", "activated"):
            cells = cells.reverse()
        assert cells.active() == [cells.source]
        assert rows_of(cells.source) == before
        assert rows_of(cells.target).keys() <= set(move.KEPT_TABLES)


@pytest.mark.parametrize("steps", [("copied", "switched"), pytest.param(STEPS, marks=pytest.mark.soak)], ids="-".join)
async def test_the_command_continues_after_it_is_killed(
    cells: Cells, healthy: Healthy, tmp_path: Path, steps: tuple[str, ...]
) -> None:
    """A neighbour sends events throughout, and none is refused."""
    before = rows_of(cells.source)
    arguments = [
        "tenant",
        "move",
        "acme",
        *target_options(cells, tmp_path),
        "--database-url",
        cells.source.owner,
        "--json",
    ]

    neighbour, sequences = healthy.foreign, count(4)

    async def run(step: str) -> subprocess.CompletedProcess[bytes]:
        command = [sys.executable, "-c", KILLED, step, *arguments]
        moving = asyncio.create_task(
            asyncio.to_thread(lambda: subprocess.run(command, capture_output=True, check=False))
        )
        while not moving.done():
            verdict = await service.inbox.receive(neighbour.inbound(neighbour.envelope(next(sequences))))
            assert isinstance(verdict, Receipt)
            await asyncio.wait([moving], timeout=0.05)
        return moving.result()

    await cells.stop_at("paused")  # Otherwise the service's background work could change the tenant's rows.
    async with running_service(structs.replace(cells.settings, sync_burst=10**9), cells.source) as service:
        for step in steps:
            killed = await run(step)
            assert killed.returncode == -signal.SIGKILL, killed.stderr
            assert cells.active() == ([cells.target] if step == "activated" else [])
        assert json.loads((await run("never")).stdout) == {"tenant": "acme", "cell": 1}
    assert cells.active() == [cells.target]
    assert rows_of(cells.target) == before


@pytest.mark.parametrize("changed", ["source", "target"])
async def test_a_move_that_was_aborted_meanwhile_does_not_switch(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, changed: str
) -> None:
    """Regression: the abort deleted the target's copy, and the move then deleted the source's rows."""
    before, copy = rows_of(cells.source), move.Move._copy

    async def copy_and_abort(running: move.Move, move_id: UUID) -> None:
        await copy(running, move_id)
        execute(getattr(cells, changed), "UPDATE fences SET move = gen_random_uuid()")

    monkeypatch.setattr(move.Move, "_copy", copy_and_abort)
    with pytest.raises(AdminError, match="Another command has changed"):
        await cells.move()
    assert rows_of(cells.source)["payloads"] == before["payloads"]


async def test_an_abort_does_not_undo_a_switch_that_overtakes_it(cells: Cells, monkeypatch: pytest.MonkeyPatch) -> None:
    await cells.stop_at("verified")
    async with open_cell(cells.source, "acme") as source:
        monkeypatch.setattr(fences, "read_fence", AsyncMock(return_value=await fences.read_fence(source)))
        execute(cells.source, "UPDATE fences SET state = 'moved'")
        with pytest.raises(AdminError, match="Another command has changed"):
            await fences.resume(source, "os:ada")
    assert cells.active() == []


async def test_an_abort_keeps_a_copy_that_became_active_meanwhile(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cells.stop_at("verified")
    monkeypatch.setattr(move, "resume", AsyncMock(side_effect=lambda *_: execute(cells.target, "DELETE FROM fences")))
    with pytest.raises(AdminError, match="Another command has changed"):
        await cells.move(abort=True)
    assert rows_of(cells.target)["payloads"] == rows_of(cells.source)["payloads"]


async def test_the_copy_of_an_aborted_move_never_becomes_active(cells: Cells) -> None:
    await cells.stop_at("verified")
    await cells.stop_at("resumed", abort=True)
    for abort in (False, True):
        with pytest.raises(AdminError):
            await cells.reverse().move(abort=abort)
    assert cells.active() == [cells.source]
    enrol(cells.source, "later")
    before = rows_of(cells.source)
    await cells.move()
    assert rows_of(cells.target) == before


@pytest.mark.parametrize("abort", [False, True])
async def test_the_rows_in_the_source_can_be_used_if_the_target_has_lost_the_copy(
    cells: Cells, tmp_path: Path, *, abort: bool
) -> None:
    device = enrol(cells.source, "sensor")
    before = rows_of(cells.source)
    await cells.stop_at("switched")
    execute(cells.target, "UPDATE fences SET state = 'moved', move = gen_random_uuid()")
    for way in (cells, replace(cells, is_source_outdated=True)):
        with pytest.raises(AdminError, match=r"no copy.*--force"):
            await way.move(abort=abort)
    assert cells.active() == []
    if abort:
        await replace(cells, is_forced=True).move(abort=True)
    else:
        forced = await run_command(cells.source, "move", "--force", *target_options(cells, tmp_path))
        assert forced.returncode == 0, forced.stderr
    [active] = cells.active()
    assert active == (cells.source if abort else cells.target)
    assert rows_of(active) == before
    assert not execute(active, "SELECT FROM destinations WHERE tenant = 'acme' AND timeline > 0")  # They skip ahead.
    assert [await recovers(active, device) for _ in range(2)] == [True, False]  # The target may have renewed it.


async def floor_needs_force(access: Access, device: Device) -> bool:
    """Whether `stream raise-floor` names lost events when it refuses to close a sequence that has not arrived."""
    async with Database(access.of(Part.ADMIN), prepare=False, size=1) as admin:
        with pytest.raises(AdminError, match="--force") as refusal:
            await raise_floor(local_operator(admin, device.tenant), NewFloor("apollo", device.name, 1, "lost"))
    return "may have lost acknowledged events" in str(refusal.value)


@pytest.mark.parametrize("abort", [False, True])
async def test_closing_sequences_after_a_forced_move_needs_force(cells: Cells, *, abort: bool) -> None:
    """Regression: a floor closed the events that only the target had accepted, before the device resent them."""
    device, neighbour = enrol(cells.source, "sensor"), enrol(cells.source, "sensor", tenant="umbra")
    await cells.stop_at("switched")
    execute(cells.target, "UPDATE fences SET move = gen_random_uuid()")
    await replace(cells, is_forced=True).move(abort=abort)
    [active] = cells.active()
    assert await floor_needs_force(active, device)
    assert not await floor_needs_force(cells.source, neighbour)
    execute(active, "UPDATE tenants SET went_back_at = went_back_at - interval '8 days'")
    assert not await floor_needs_force(active, device)


async def test_a_timeline_from_a_fast_clock_does_not_replace_a_tenants_restore(cells: Cells) -> None:
    enrol(cells.source, "sensor")
    await record_restore(cells.source)
    execute(cells.source, "UPDATE timelines SET began_at = now() + interval '1 year'")
    execute(cells.source, "UPDATE tenants SET went_back_at = now()")
    await cells.move()
    with as_owner(cells.target) as owner:
        assert owner.execute("SELECT tenant FROM tenants WHERE went_back_at <= now()").fetchall() == [("acme",)]


async def test_the_guard_of_the_floor_after_a_restore_follows_the_tenant(cells: Cells) -> None:
    device = enrol(cells.source, "sensor")
    await cells.move()
    assert not await floor_needs_force(cells.target, device)
    await record_restore(cells.target)
    await cells.reverse().move()
    assert await floor_needs_force(cells.source, device)


async def test_force_does_not_activate_a_second_cell_or_a_cell_without_rows(cells: Cells) -> None:
    forced = replace(cells, is_forced=True)
    await cells.stop_at("activated")
    execute(cells.source, "UPDATE fences SET move = gen_random_uuid()")
    for abort in (False, True):
        with pytest.raises(AdminError, match=r"Cells 0 and 1 both own.*Cell 0 has had it since 2.* cell 1 since 2"):
            await forced.move(abort=abort)
    execute(cells.source, "DELETE FROM audit_events WHERE tenant = 'acme'")
    for abort in (False, True):
        with pytest.raises(AdminError, match="no data here"):
            await forced.move(abort=abort)
    assert cells.active() == [cells.target]


async def test_a_source_that_is_restored_into_an_earlier_move_keeps_the_last_copy(cells: Cells) -> None:
    before = rows_of(cells.source)
    await cells.stop_at("activated")
    with as_owner(cells.source) as owner:
        [[earlier]] = owner.execute("SELECT move FROM fences")
    await cells.reverse().move()
    execute(cells.source, "INSERT INTO fences VALUES ('acme', 'moved', %s, 1)", earlier)
    with pytest.raises(AdminError, match="moved it to cell 0"):
        await cells.move()
    await replace(cells, is_forced=True).move(abort=True)
    assert cells.active() == [cells.source]
    assert rows_of(cells.source) == before


async def test_the_rows_in_the_source_can_be_discarded_after_the_tenant_has_left_the_target(
    cells: Cells, tmp_path: Path
) -> None:
    execute(cells.source, "INSERT INTO holds (tenant, hold, reason, account) VALUES ('acme', 'h', 'r', 'a')")
    await cells.stop_at("activated")
    async with open_cell(cells.target, "acme") as target, target.transaction():
        await fences.set_fence(target, "os:ada", fences.Fence("moved", uuid4(), 2))
        await fences.delete_rows(target, keep=move.KEPT_TABLES)
    with pytest.raises(AdminError, match=r"moved it to cell 2.*--discard-source"):
        await cells.move()
    done = await run_command(cells.source, "move", "--discard-source", "--json", *target_options(cells, tmp_path))
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {"tenant": "acme", "cell": None}
    assert rows_of(cells.source).keys() <= set(move.KEPT_TABLES)
    assert execute(cells.source, "SELECT FROM fences WHERE state = 'moved'")
    assert cells.active() == []


@pytest.mark.parametrize("later", ["deleted", "moved on", "moved here"])
async def test_the_copy_that_a_forced_abort_left_can_be_discarded(cells: Cells, later: str) -> None:
    await cells.stop_at("verified")
    async with open_cell(cells.source, "acme") as source:
        await fences.resume(source, "os:ada")
    if later == "deleted":
        execute(cells.source, "DELETE FROM holds")
        await delete(cells.source)
    elif later == "moved on":
        execute(cells.source, "INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 2)")
    else:
        execute(cells.target, "UPDATE fences SET peer = 2, move = gen_random_uuid()")
        for abort in (False, True):  # A restored source would destroy a newer copy.
            with pytest.raises(AdminError, match="copy from cell 2, which may be newer"):
                await cells.move(abort=abort)
        cells = replace(cells, is_forced=True)
    before = rows_of(cells.source)
    await cells.move(abort=True)
    assert rows_of(cells.target).keys() <= set(move.KEPT_TABLES)
    assert rows_of(cells.source) == before
    assert cells.active() == ([cells.source] if later == "moved here" else [])


async def test_an_abort_does_not_discard_a_copy_that_may_be_the_last(cells: Cells) -> None:
    execute(cells.source, "DELETE FROM holds")
    before = rows_of(cells.source)
    await cells.stop_at("switched")
    await delete(cells.source, is_forced=True)
    with pytest.raises(AdminError, match=r"tenant delete --force"):
        await cells.move(abort=True)
    assert rows_of(cells.target) == before
    deleted = await run_command(cells.target, "delete", "--force", "--reason", "outdated")
    assert "Keep any file that another cell reads" in deleted.stderr
    assert rows_of(cells.target).keys() == {"tenants"}


@contextmanager
def fake_standby(access: Access) -> Generator[psycopg.Connection]:
    with closing(psycopg.connect(access.owner, replication="true")) as standby:
        position = standby.pgconn.exec_(b"IDENTIFY_SYSTEM").get_value(0, 2)
        standby.pgconn.exec_(b"START_REPLICATION %s" % position)
        yield standby


def report_position(access: Access, standby: psycopg.Connection, position: int) -> None:
    standby.pgconn.put_copy_data(struct.pack("!cqqqqb", b"r", position, position, position, 0, 0))
    standby.pgconn.flush()
    until(lambda: execute(access, "SELECT FROM pg_stat_replication WHERE flush_lsn - '0/0' = %s", position))


async def test_a_move_waits_for_the_asynchronous_standbys_of_both_cells(
    cells: Cells, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("postseal.recovery.cells.STANDBY_WAIT_S", 0)
    with own_server() as server, fake_standby(server.access) as standby:
        await number_cell(server.access, 1)
        report = partial(report_position, server.access, standby)
        cells = replace(cells, target=server.access)
        for way, step, active in (
            (cells, "paused", []),
            (cells, "switched", [cells.target]),
            (cells.reverse(), "switched", []),
        ):
            report(2**62)
            with pytest.raises(AdminError, match=r"standby .* of cell 1.*repeat"):
                await way.move(lambda done, step=step: done == step and report(1))
            assert cells.active() == active
            assert "payloads" in rows_of(way.source)
        report(2**62)
        await cells.reverse().move()
        assert cells.active() == [cells.source]

        warnings: list[str] = []
        async with open_cell(server.access, "acme") as cell:
            await cell.query("SET SESSION AUTHORIZATION postseal_owner")  # This role cannot see a standby's progress.
            await wait_for_standbys(cell, warnings.append)
        assert "pg_read_all_stats" in warnings[0]


async def test_a_move_stops_if_a_standby_disconnects(cells: Cells, monkeypatch: pytest.MonkeyPatch) -> None:
    def disconnect(step: str) -> None:
        if step == "paused":
            standby.close()
            until(lambda: not execute(server.access, "SELECT FROM pg_stat_replication"))

    monkeypatch.setattr("postseal.recovery.cells.STANDBY_WAIT_S", 0)
    with own_server() as server, fake_standby(server.access) as standby:
        await number_cell(server.access, 1)
        report_position(server.access, standby, 2**62)
        cells = replace(cells, target=server.access)
        with pytest.raises(AdminError, match=r"standby .* of cell 1 .*disconnected.*repeat"):
            await cells.move(disconnect)
        assert "payloads" in rows_of(cells.source)
        await cells.move()
        assert cells.active() == [cells.target]


async def test_a_move_warns_about_the_slot_of_a_disconnected_standby() -> None:
    warnings: list[str] = []
    with own_server() as server:
        execute(server.access, "SELECT pg_create_physical_replication_slot('away', true)")
        async with open_cell(server.access, "acme") as cell:
            await wait_for_standbys(cell, warnings.append)
    assert ["slot 'away'" in warning for warning in warnings] == [True]


async def test_a_move_warns_if_it_cannot_look_for_standbys(access: Access) -> None:
    warnings: list[str] = []
    async with open_cell(access, "acme") as cell, cell.transaction():
        await cell.query("SET LOCAL ROLE NONE; REVOKE SELECT ON pg_stat_replication FROM PUBLIC")
        await cell.query(f"SET LOCAL ROLE {access.prefix}_owner")
        await wait_for_standbys(cell, warnings.append)
        await cell.query("SET LOCAL ROLE NONE; GRANT SELECT ON pg_stat_replication TO PUBLIC")
    assert "pg_stat_replication" in warnings[0]


@pytest.mark.parametrize("abort", [False, True])
async def test_a_source_that_lost_the_switch_in_a_failover_finishes_the_move(cells: Cells, *, abort: bool) -> None:
    await cells.stop_at("activated")
    execute(cells.source, "UPDATE fences SET state = 'leaving'")
    await cells.move(abort=abort)
    assert cells.active() == [cells.target]


@pytest.mark.parametrize("keeps_copy", [True, False])
async def test_a_source_from_before_the_move_does_not_silently_replace_the_copy(
    cells: Cells, *, keeps_copy: bool
) -> None:
    """Regression: repeating the move after a restore of the source destroyed the only current rows."""
    execute(cells.source, "INSERT INTO holds (tenant, hold, reason, account) VALUES ('acme', 'h', 'r', 'a')")
    newer = rows_of(cells.source)
    await cells.stop_at("switched")
    execute(cells.source, "DELETE FROM fences; DELETE FROM platform_audit_events; DELETE FROM holds")
    older = rows_of(cells.source)
    for abort in (False, True):
        with pytest.raises(AdminError, match=r"no record of that move.*--discard-source"):
            await cells.move(abort=abort)
        await replace(cells, is_source_outdated=True).stop_at("paused")
    await replace(cells, is_source_outdated=keeps_copy, is_forced=not keeps_copy).move()
    assert cells.active() == [cells.target]
    assert rows_of(cells.target) == (newer if keeps_copy else older)
    if keeps_copy:  # The restored source may have used further sequences, so the destinations must skip ahead.
        assert not execute(cells.target, "SELECT FROM destinations WHERE tenant = 'acme' AND timeline > 0")


async def test_a_forgotten_copy_does_not_replace_a_legal_hold(cells: Cells) -> None:
    await cells.stop_at("verified")
    execute(cells.source, "DELETE FROM fences; DELETE FROM platform_audit_events")

    def commit_late(step: str) -> None:
        if step == "paused":
            execute(cells.source, "INSERT INTO holds (tenant, hold, reason, account) VALUES ('acme', 'late', 'r', 'a')")

    with pytest.raises(AdminError, match="lacks the legal hold late"):
        await replace(cells, is_source_outdated=True).move(commit_late)
    assert cells.active() == [cells.source]


async def test_rows_that_the_operator_calls_outdated_are_never_copied(cells: Cells) -> None:
    with pytest.raises(AdminError, match="no copy that can replace"):
        await replace(cells, is_source_outdated=True).move()
    assert cells.active() == [cells.source]


async def test_a_source_from_before_the_tenants_return_can_activate_the_copy(cells: Cells) -> None:
    before = rows_of(cells.source)
    await cells.move()
    execute(cells.target, "INSERT INTO fences VALUES ('acme', 'arriving', gen_random_uuid(), 0)")
    with pytest.raises(AdminError, match="--discard-source"):
        await cells.move()
    await replace(cells, is_source_outdated=True).move()
    assert (cells.active(), rows_of(cells.target)) == ([cells.target], before)


async def test_a_restored_source_does_not_follow_a_tenant_that_has_moved_on(cells: Cells) -> None:
    """Regression: the outdated rows became active in the target, and then looked like the newest."""
    execute(cells.source, "UPDATE tenants SET created_at = created_at - interval '1 day'")
    await cells.stop_at("activated")
    execute(cells.target, "INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 2)")
    execute(cells.source, "DELETE FROM fences; DELETE FROM platform_audit_events")
    with pytest.raises(AdminError, match=r"seem outdated.*cell 2"):
        await cells.move()
    assert cells.active() == [cells.source]
    await replace(cells, is_forced=True).move()
    assert cells.active() == [cells.target]


async def test_a_move_finishes_although_it_cannot_print_its_progress(cells: Cells, tmp_path: Path) -> None:
    command = [Path(sys.executable).with_name("postseal"), "tenant", "move", "acme", *target_options(cells, tmp_path)]
    moving = await asyncio.create_subprocess_exec(
        "sh", "-c", 'exec "$@" 2>/dev/full', "-", *command, "--database-url", cells.source.owner
    )
    assert (await moving.wait(), cells.active()) == (0, [cells.target])


@pytest.mark.parametrize(("number", "table"), [(0, "fences"), (1, "fences"), (1, "payloads")])
async def test_a_move_names_the_cell_whose_disk_is_full(cells: Cells, tmp_path: Path, number: int, table: str) -> None:
    cell = (cells.source, cells.target)[number]
    execute(cell, "CREATE FUNCTION public.fill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'")
    execute(cell, f"CREATE TRIGGER fill BEFORE INSERT ON {table} EXECUTE FUNCTION public.fill()")
    failed = await run_command(cells.source, "move", *target_options(cells, tmp_path))
    execute(cell, "DROP FUNCTION public.fill CASCADE")
    assert ("disk is full" in failed.stderr, "--abort" in failed.stderr) == (True, True)
    assert re.findall(r"error is in cell (\d)", failed.stderr) == [str(number)]
    assert ("VACUUM" in failed.stderr) == (cell is cells.target)


async def test_a_failed_move_reports_the_pause_of_an_earlier_attempt(cells: Cells, tmp_path: Path) -> None:
    await cells.stop_at("activated")
    source = cells.source
    execute(source, "CREATE FUNCTION public.fill() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE disk_full; END'")
    execute(source, "CREATE TRIGGER fill BEFORE UPDATE ON fences EXECUTE FUNCTION public.fill()")
    failed = await run_command(source, "move", *target_options(cells, tmp_path))
    execute(source, "DROP FUNCTION public.fill CASCADE")
    assert "may be paused" in failed.stderr


async def test_an_abort_needs_the_evidence_of_the_right_target(cells: Cells, target: Access) -> None:
    await cells.stop_at("activated")
    execute(cells.source, "UPDATE fences SET state = 'leaving'")
    target.migrate()
    await number_cell(target, 2)
    with pytest.raises(AdminError, match="in a move with cell 1"):
        await replace(cells, target=target).move(abort=True)
    # A restore can also bring back the fence of an earlier move that was aborted.
    execute(cells.source, "UPDATE fences SET move = gen_random_uuid()")
    with pytest.raises(AdminError, match="both own"):
        await cells.move(abort=True)
    assert cells.active() == [cells.target]


async def test_an_abort_without_the_target_must_be_forced(cells: Cells) -> None:
    await cells.stop_at("paused")
    for options, active in (([], []), (["--force"], [cells.source])):
        aborted = await run_command(cells.source, "move", "--abort", *options)
        assert (aborted.returncode == 0) == bool(active), aborted.stderr
        assert active or "To abort a deletion, use --force" in aborted.stderr
        assert cells.active() == active


async def test_a_repeated_move_does_not_name_a_cell_that_the_tenant_has_left(cells: Cells) -> None:
    await cells.move()
    execute(cells.target, "INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 2)")
    with pytest.raises(AdminError, match="later move with cell 2"):
        await cells.move()


async def test_a_move_waits_only_for_prepared_transactions_that_may_have_its_rows(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def prepare(name: str, statement: str) -> None:
        with psycopg.connect(server.access.owner, autocommit=True) as app:
            app.execute(f"BEGIN; {statement}; PREPARE TRANSACTION '{name}'".encode())

    async def find_blocker(tenant: str) -> str | None:
        async with open_cell(server.access, tenant) as source:
            return await fences.drain(source)

    monkeypatch.setattr(fences, "DRAIN_S", 0)
    insert = (
        "INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data)"
        " SELECT 'umbra', 'apollo', 'orders', 'key', '{}'"
    )
    with own_server() as server:
        execute(server.access, "ALTER SYSTEM SET max_prepared_transactions = 6")
        server.stop()
        server.start()
        for tenant in ("acme", "umbra"):
            new_tenant(server.access, tenant)
        prepare("read", "SELECT FROM postseal.intents")
        prepare("other schema", "CREATE TABLE public.orders ()")
        prepare("no row", f"{insert} WHERE false")
        assert [await find_blocker(tenant) for tenant in ("acme", "umbra")] == [None, None]
        prepare("intent", insert)  # The owner needs no permission, so `may_enqueue` does not run.
        assert await find_blocker("acme") is None
        assert "the prepared transaction 'intent' " in str(await find_blocker("umbra"))
        set_role = f"SET LOCAL ROLE {server.access.prefix}_owner"
        prepare("owner role", f"{set_role}; {insert.replace('umbra', 'acme')}; RESET ROLE")
        assert "the prepared transaction 'owner role' " in str(await find_blocker("acme"))
        prepare("other table", "DELETE FROM postseal.holds")
        assert "the prepared transaction 'other table' " in str(await find_blocker("acme"))


async def test_the_source_gives_up_auditing_the_refusals_of_a_moved_tenant(
    cells: Cells, healthy: Healthy, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(receive, "WINDOW_S", 0.01)
    await cells.stop_at("switched")
    async with running_service(cells.settings, cells.source) as service:
        refusals = service.inbox.refusals
        with capture_logs() as logged:
            refusals.count(healthy.whole.inbound(b"").caller, Reason.ROLE_FORBIDDEN, bytes(16), action="request")
            await until_async(lambda: "audit_lost" in str(logged) and not refusals._unaudited)


async def test_callers_of_a_moved_tenant_need_no_share_of_connections(cells: Cells, healthy: Healthy) -> None:
    await cells.stop_at("paused")
    async with Database(cells.source.of(Part.INGEST), prepare=True, size=1) as ingest:
        verifier, credential = TokenVerifier(ingest), healthy.whole.token.reveal()
        async with ingest._shares.permit(UNKNOWN_TENANT):
            with pytest.raises(Unavailable, match="is moving"):
                await verifier.verify(credential)


async def test_a_write_that_ignores_the_fence_stops_the_move(cells: Cells) -> None:
    def write(step: str) -> None:
        if step == "copied":
            execute(cells.source, "UPDATE streams SET retired = true")

    with pytest.raises(AdminError, match="streams differs"):
        await cells.move(write)
    assert not rows_of(cells.target)


async def test_no_part_of_the_service_touches_a_paused_tenant(cells: Cells, healthy: Healthy) -> None:
    source, device, neighbour = cells.source, healthy.whole, healthy.foreign
    insert_intent(source)
    execute(source, "INSERT INTO presence SELECT tenant, producer, project FROM streams")
    execute(source, "UPDATE payloads SET expires_at = now() WHERE delivery IS NULL")
    execute(source, "DELETE FROM queue WHERE tenant = 'umbra'")

    async with running_service(cells.settings, source) as service:
        # The caller is already authenticated, as with a cached credential. This request also caches its key.
        assert isinstance(await service.inbox.receive(device.inbound(device.envelope(14))), Receipt)
        await cells.stop_at("paused")
        before = rows_of(source)
        requests = [device.inbound(device.envelope(11)), device.inbound(b"{}")]
        for verdict in await asyncio.gather(*map(service.inbox.receive, requests)):
            assert isinstance(verdict, Refusal)
            assert (verdict.reason, verdict.is_fenced) == (Reason.UNAVAILABLE, True)
        assert isinstance(await service.inbox.receive(neighbour.inbound(neighbour.envelope(4))), Receipt)
        await service.evaluator.once()
    async with composed_sweep(cells.settings, source) as sweeper:
        assert (await sweeper.once()).swept == 3
    async with (
        composed_worker(cells.settings, source) as delivery,
        Database(source.of(Part.INGEST), prepare=True) as ingest,
        Database(source.of(Part.ADMIN), prepare=True) as admin,
    ):
        assert await delivery.once() is None
        await counters.save(delivery.database, counters.Outcomes([("acme", "apollo", "accepted")]))
        limits = [queue.ClaimLimit(healthy.orders.stream, 9, 9)]
        for call in (
            TokenVerifier(ingest).verify(device.token.reveal()),
            FeedReader(ingest, FeedKey("acme", "apollo")).read(0),
            create_project(local_operator(admin), NewProject("gemini")),
            delivery.outbox.enqueue("acme", "apollo", [delivery_request()], "ada"),
            delivery.database.exchange(
                lambda each: queue.claim(each, "acme", limits, mode="push", lease_s=9, commit=True), tenant="acme"
            ),
        ):
            with pytest.raises(Unavailable, match="is moving"):
                await call
    assert rows_of(source) == before


async def test_an_outage_of_the_source_delays_no_alert_of_the_targets_tenants(cells: Cells) -> None:
    execute(cells.source, f"{alerts.CREATE_FEEDS}; UPDATE alert_feeds SET resumed_at = now()")  # noqa: S608 - a constant
    new_tenant(cells.target, "resident")
    await cells.move()
    with as_owner(cells.target) as owner:
        assert owner.execute(alerts.CREATE_FEEDS).rowcount == 1
        assert owner.execute(alerts.COPY_OUTAGE).rowcount == 0


@pytest.mark.parametrize("abort", [False, True])
@pytest.mark.parametrize("paused_s", [10, 600])
async def test_a_long_pause_counts_as_an_outage_for_the_tenants_alerts(cells: Cells, paused_s: int, *, abort: bool):
    """Regression: devices whose syncs the service had refused were reported as silent."""
    execute(cells.source, alerts.CREATE_FEEDS)
    execute(cells.source, f"UPDATE alert_feeds SET evaluated_at = now() - interval '{paused_s} s'")  # noqa: S608 - a number
    await cells.stop_at("paused")
    await cells.move(abort=abort)
    with as_owner(cells.source if abort else cells.target) as owner:
        resumed = owner.execute("SELECT isfinite(resumed_at) FROM alert_feeds WHERE tenant = 'acme'").fetchone()
        assert resumed == (paused_s == 600,)
        assert owner.execute(alerts.COPY_OUTAGE).rowcount == 0


async def test_a_nonce_stays_used_after_a_move(cells: Cells) -> None:
    async def place(access: Access, hold: str) -> None:
        async with running_service(cells.settings, access) as service:
            await place_hold(local_operator(service.admin, "acme"), NewHold(hold=hold, reason="a lawsuit"), "nonce")

    await place(cells.source, "first")
    await cells.move()
    with pytest.raises(Repeated):
        await place(cells.target, "second")


async def test_console_sessions_do_not_start_during_a_move_or_follow_it(cells: Cells) -> None:
    async with running_service(cells.settings, cells.source) as service:
        token = (await create_link(local_operator(service.admin), NewLink())).link.partition("#")[2]
        await cells.stop_at("paused")
        with pytest.raises(Unavailable, match="is moving"):
            await Sessions(service.admin, service.authenticator, cells.settings).start_with_link(
                "127.0.0.1", token, write=True, read_payloads=True
            )
    await cells.move()
    assert not execute(cells.target, "SELECT FROM console_sessions")


@pytest.mark.parametrize(
    ("opened", "expected"), [("first", []), ("at the pause", ["paused", "resumed"]), ("after a crash", ["paused"])]
)
async def test_a_transaction_in_flight_stops_a_move_and_leaves_an_active_tenant_active(
    cells: Cells, monkeypatch: pytest.MonkeyPatch, opened: str, expected: list[str]
) -> None:
    def write() -> None:
        service.execute("INSERT INTO postseal.projects VALUES ('acme', 'late') ON CONFLICT DO NOTHING")

    def on_step(step: str) -> None:
        steps.append(step)
        write()

    steps: list[str] = []
    if opened == "after a crash":
        await cells.stop_at("paused")
    with psycopg.connect(cells.source.of(Part.ADMIN)) as service, monkeypatch.context() as patched:
        patched.setattr(fences, "DRAIN_S", 0)
        if opened == "first":
            write()
        with pytest.raises(AdminError, match="postseal_admin is still open"):
            await cells.move(on_step)
    assert steps == expected
    assert cells.active() == ([] if opened == "after a crash" else [cells.source])
    await cells.move()
    assert execute(cells.target, "SELECT FROM projects WHERE project = 'late'")


def test_a_backup_keeps_the_number_of_its_cell(access: Access, target: Access, archive: Path) -> None:
    asyncio.run(number_cell(access, 4095))
    back_up(access, archive)
    restore(target, archive, "os:ada")
    assert enrol(target).stream >> 40 == 4095


@pytest.mark.parametrize("is_interrupted", [False, True])
async def test_a_copy_whose_activation_was_undone_is_activated_only_on_request(
    cells: Cells, *, is_interrupted: bool
) -> None:
    """Regression: the tenant had moved on to a third cell, and an abort made it active in two cells."""
    await (cells.stop_at("activated") if is_interrupted else cells.move())
    with as_owner(cells.source) as owner:
        [(move_id,)] = owner.execute("SELECT move FROM fences")
    execute(cells.target, "INSERT INTO fences (tenant, state, move, peer) VALUES ('acme', 'arriving', %s, 0)", move_id)
    execute(cells.target, "DELETE FROM platform_audit_events WHERE detail->>'state' = 'active'")
    for abort in (True, False):
        with pytest.raises(AdminError, match="has undone the activation"):
            await cells.move(abort=abort)
    assert cells.active() == []
    await replace(cells, is_source_outdated=True).move()
    assert cells.active() == [cells.target]
