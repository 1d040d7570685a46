"""Deleting a tenant, alone or during a move."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import count
from pathlib import Path
from subprocess import PIPE
from typing import LiteralString

import psycopg
import pytest
from inspection import contents
from moving import Cells, delete, execute, rows_of, run_command
from structlog.testing import capture_logs

from fleet import as_owner, enrol, local_operator
from healthy import Healthy
from postseal.console.sessions import NewLink, create_link
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.sweep import composed_sweep
from postseal.errors import AdminError, Receipt, Unavailable
from postseal.recovery import fences
from postseal.recovery.cells import Cell, open_cell
from postseal.recovery.verify import verify
from postseal.registry import counters
from postseal.registry.enrolment import find_proven_key
from postseal.service.compose import running_service
from postseal.service.worker import composed_worker
from until import until_async, waits_for_lock

pytestmark = [pytest.mark.anyio, pytest.mark.system]


def audited_deletion(access: Access) -> list[tuple[str, str | None]]:
    query = "SELECT detail->>'state', detail->>'reason' FROM platform_audit_events WHERE action = 'tenant.delete'"
    with as_owner(access) as owner:
        return owner.execute(query + " ORDER BY id").fetchall()


async def test_a_deleted_tenant_leaves_only_its_name_and_cannot_move(cells: Cells, copy: Access) -> None:
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    device, neighbour = enrol(copy, "late"), rows_of(copy, "umbra")
    (await run_command(copy, "delete", "--reason", "contract ended")).check_returncode()
    await delete(copy)
    assert rows_of(copy).keys() == {"tenants"}
    assert rows_of(copy, "umbra") == neighbour
    assert audited_deletion(copy) == [("deleting", "contract ended"), *[("deleted", "contract ended")] * 2]
    assert (await verify(copy)).violations == []
    async with running_service(cells.settings, copy) as service:
        with pytest.raises(Unavailable, match="was deleted"):
            await service.inbox.receive(device.inbound(device.envelope(1)))
    async with Database(copy.of(Part.ADMIN), prepare=True) as database:  # A recovery gets a refusal, not "retry".
        key = await find_proven_key(database, tenant="acme", device="late", public_key=bytes(32), proof=b"", code="")
    assert key is None
    for abort in (False, True):
        with pytest.raises(AdminError, match="in state deleted"):
            await cells.move(abort=abort)
    async with open_cell(copy, "acme") as cell:
        with pytest.raises(AdminError, match="was deleted"):
            await fences.resume(cell, "os:ada")
    assert rows_of(copy).keys() == {"tenants"}


async def test_an_interrupted_deletion_can_be_aborted(copy: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fences, "DRAIN_S", 0.0)
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    before = rows_of(copy)
    with psycopg.connect(copy.of(Part.ADMIN)) as operator:
        operator.execute("SELECT")
        with pytest.raises(AdminError, match="still open"):
            await delete(copy)
    async with open_cell(copy, "acme") as cell:
        await fences.resume(cell, "os:ada")
    assert audited_deletion(copy) == [("deleting", "contract ended"), ("aborted", None)]
    assert execute(copy, "SELECT FROM fences") == 0
    assert rows_of(copy) == before


async def test_a_legal_hold_that_is_placed_during_the_pause_stops_the_deletion(copy: Access) -> None:
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    before = rows_of(copy)
    with psycopg.connect(copy.of(Part.ADMIN)) as operator:
        operator.execute("INSERT INTO postseal.holds (tenant, hold, reason, account) VALUES ('acme', 'h', 'r', 'a')")
        deleting = asyncio.create_task(delete(copy))
        await until_async(lambda: execute(copy, "SELECT FROM fences") == 1)
    with pytest.raises(AdminError, match="legal hold"):
        await deleting
    assert execute(copy, "SELECT FROM fences") == 0
    assert execute(copy, "DELETE FROM holds WHERE tenant = 'acme'") == 1
    assert rows_of(copy) == before


async def test_a_tenant_is_deleted_in_each_cell_once_its_move_has_finished(cells: Cells) -> None:
    execute(cells.source, "DELETE FROM holds")
    for step, unfinished in (("verified", [cells.source, cells.target]), ("activated", [cells.source])):
        await cells.stop_at(step)
        for cell in unfinished:
            with pytest.raises(AdminError, match=r"in a move.*--force"):
                await delete(cell)
    await delete(cells.target)
    with pytest.raises(AdminError, match="has deleted one of that name"):
        await replace(cells, is_forced=True).move()
    for abort in (True, False):  # The refused command must not have undone the switch.
        with pytest.raises(AdminError, match="has since deleted it"):
            await cells.move(abort=abort)
    await replace(cells, is_source_outdated=True).move()
    await delete(cells.source)
    assert rows_of(cells.source).keys() == rows_of(cells.target).keys() == {"tenants"}
    assert cells.active() == []


async def test_a_tenant_cannot_return_to_a_cell_that_deleted_it(cells: Cells) -> None:
    await cells.move()
    await delete(cells.source)
    with pytest.raises(AdminError, match="has deleted one of that name"):
        await cells.reverse().move()
    assert cells.active() == [cells.target]


async def test_a_deletion_locks_no_console_session_that_a_sign_in_would_clean_up(
    copy: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    async with Database(copy.of(Part.ADMIN), prepare=True) as admin:
        await create_link(local_operator(admin, "acme"), NewLink())
        execute(copy, "UPDATE console_sessions SET expires_at = now()")
        delete_rows = fences.delete_rows

        async def sign_in_meanwhile(cell: Cell, keep: tuple[str, ...]) -> None:
            await delete_rows(cell, keep)
            await create_link(local_operator(admin, "umbra"), NewLink())

        monkeypatch.setattr(fences, "delete_rows", sign_in_meanwhile)
        await delete(copy)
    assert execute(copy, "SELECT FROM console_sessions") == 1


# The table locks that conflict with a request's locks.
STRONG_LOCKS = """
SELECT FROM pg_locks WHERE pid = %s AND locktype = 'relation' AND mode NOT IN (
    'AccessShareLock', 'RowShareLock', 'RowExclusiveLock'
)"""
HAS_DELETED = """
SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND relation = 'queue'::regclass AND mode = 'RowExclusiveLock'
"""


@pytest.mark.parametrize("verb", ["move", "delete"])
async def test_a_command_that_stops_before_a_commit_blocks_no_other_tenant(
    cells: Cells, healthy: Healthy, monkeypatch: pytest.MonkeyPatch, verb: str
) -> None:
    """A transaction has the most locks at its end."""
    monkeypatch.setattr("postseal.service.status.PROBE_DEADLINE_S", 30.0)
    execute(cells.source, "DELETE FROM holds WHERE tenant = 'acme'")
    execute(cells.source, "UPDATE payloads SET expires_at = now() WHERE delivery IS NULL")
    neighbours = [(cells.source, healthy.foreign), (cells.target, enrol(cells.target, tenant="other"))]
    transaction, sequences = Cell.transaction, count(4)

    async def serve_neighbour(cell: Cell) -> None:
        access, device = neighbours[cell.number]
        assert not execute(access, STRONG_LOCKS, cell.connection.info.backend_pid)
        for table in contents(access):
            others = f"SELECT FROM {table} t WHERE to_jsonb(t)->>'tenant' IS DISTINCT FROM 'acme'"  # noqa: S608
            execute(access, f"{others} FOR UPDATE NOWAIT")
        async with running_service(cells.settings, access) as service:
            await service.readiness.require()
            assert isinstance(await service.inbox.receive(device.inbound(device.envelope(next(sequences)))), Receipt)
            await service.evaluator.once()
            if access is cells.source:  # Work that spans tenants skips the tenant.
                service.presence.on_seen(healthy.whole.inbound(b"").caller)
                await counters.save(service.delivery, counters.Outcomes([("acme", "apollo", "accepted")]))
        async with composed_sweep(cells.settings, access) as sweeper:
            await sweeper.once()
        async with composed_worker(cells.settings, access) as delivery:
            await delivery.once()

    @asynccontextmanager
    async def stop_before_commit(cell: Cell, *begin: LiteralString) -> AsyncIterator[None]:
        async with transaction(cell, *begin):
            yield
            if (await cell.connection.execute(HAS_DELETED)).rowcount:
                stops.append(cell.number)
                await serve_neighbour(cell)

    stops = list[int]()
    monkeypatch.setattr(Cell, "transaction", stop_before_commit)
    with capture_logs() as logged:
        await (cells.move() if verb == "move" else delete(cells.source))
    assert stops == ([1, 0] if verb == "move" else [0])
    assert "55P03" not in str(logged)


async def test_a_deletion_uses_short_statements_in_one_transaction(copy: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: a frozen command kept its locks until one DELETE had removed all of a table's rows."""
    monkeypatch.setattr(fences, "BATCH_ROWS", 2)
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    count_rows = "BEGIN INSERT INTO public.sizes SELECT count(*), txid_current() FROM gone; RETURN NULL; END"
    for statement in (
        "CREATE TABLE public.sizes (size bigint, transaction bigint)",
        f"CREATE FUNCTION public.note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS '{count_rows}'",
        "CREATE TRIGGER note AFTER DELETE ON audit_events REFERENCING OLD TABLE gone EXECUTE FUNCTION public.note()",
    ):
        execute(copy, statement)
    await delete(copy)
    with as_owner(copy) as owner:
        assert owner.execute("SELECT max(size), count(DISTINCT transaction) FROM public.sizes").fetchall() == [(2, 1)]
    assert rows_of(copy).keys() == {"tenants"}


async def test_a_deletion_includes_a_row_that_is_updated_meanwhile(copy: Access):
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    with as_owner(copy) as owner, owner.transaction():
        owner.execute("UPDATE audit_events SET occurrences = 2 WHERE tenant = 'acme'")
        deleting = asyncio.create_task(delete(copy))
        await until_async(lambda: waits_for_lock(copy))
    await deleting
    assert rows_of(copy).keys() == {"tenants"}


async def test_only_a_copy_in_a_move_is_deleted_in_spite_of_its_legal_holds(cells: Cells) -> None:
    """Regression: the fence blocked the release of the holds, so only activating the outdated copy could remove it."""
    execute(cells.source, "INSERT INTO holds VALUES ('acme', 'case', 'court', 'ada')")
    options = ("--reason", "outdated", "--force", "--held-elsewhere")
    assert "has a legal hold" in (await run_command(cells.source, "delete", *options)).stderr
    await cells.stop_at("activated")
    with pytest.raises(AdminError, match=r"legal hold.*--held-elsewhere"):
        await delete(cells.source, is_forced=True)
    (deleted := await run_command(cells.source, "delete", *options)).check_returncode()
    assert "Cell 1 may have the tenant's data" in deleted.stderr
    assert rows_of(cells.source).keys() == {"tenants"}
    assert execute(cells.source, "SELECT FROM platform_audit_events WHERE detail ? 'holds'") == 1


async def test_a_tenant_that_was_resumed_by_hand_is_not_deleted(copy: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    async def resume_meanwhile(_cell: object) -> None:
        execute(copy, "DELETE FROM fences")

    monkeypatch.setattr(fences, "drain", resume_meanwhile)
    execute(copy, "DELETE FROM holds WHERE tenant = 'acme'")
    before = rows_of(copy)
    with pytest.raises(AdminError, match="has changed"):
        await delete(copy)
    assert rows_of(copy)["payloads"] == before["payloads"]


async def test_deleting_old_rows_spares_a_tenant_that_has_returned_meanwhile(cells: Cells) -> None:
    """Regression: the deletion waited for the move, and then deleted the only copy."""
    execute(cells.source, "DELETE FROM holds WHERE tenant = 'acme'")
    before = rows_of(cells.source)
    await cells.move()
    words = ["tenant", "delete", "acme", "--reason", "moved", "--database-url", cells.source.owner]
    program = Path(sys.executable).with_name("postseal")
    command = await asyncio.create_subprocess_exec(program, *words, stdin=PIPE, stderr=PIPE)
    try:
        assert command.stderr
        question = await command.stderr.readuntil(b"[y/N]")
        await cells.reverse().move()
    finally:
        _, error = await command.communicate(b"y\n")
    assert rows_of(cells.source) == before
    assert b"in state moved in the database (host=" in question
    assert b"Nothing was deleted" in error


async def test_the_cleanup_after_a_move_refuses_the_cell_that_serves_the_tenant(cells: Cells) -> None:
    execute(cells.source, "DELETE FROM holds WHERE tenant = 'acme'")
    before = rows_of(cells.source)
    await cells.move()
    words = ("delete", "--if-moved", "--yes", "--reason", "moved")
    codes = [(await run_command(cell, *words)).returncode for cell in (cells.target, cells.source, cells.source)]
    assert (codes, rows_of(cells.target), rows_of(cells.source).keys()) == ([1, 0, 0], before, {"tenants"})
