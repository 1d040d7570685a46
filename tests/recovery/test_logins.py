"""A permission to insert intents belongs to a role. Restores and moves carry it to the role's namesake."""

import asyncio
import subprocess
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from moving import Cells, execute
from psycopg import errors

from applications import Application, new_application, new_intent
from databases import empty_database
from fleet import as_owner, local_operator
from outgoing import new_tenant
from own_server import own_server
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.database.postmaster import find_binaries
from postseal.errors import AdminError
from postseal.recovery import fences
from postseal.recovery.backup import back_up, restore
from postseal.recovery.cells import Cell, number_cell, open_cell
from postseal.recovery.fences import delete_tenant
from postseal.registry.tenants import LoginName, NewLogin, allow_login, disallow_login
from postseal.settings import Settings
from until import until_async, waits_for_lock


@pytest.fixture
def application(access: Access) -> Iterator[Application]:
    new_tenant(access)
    with new_application(access) as application:
        application.allow()
        yield application


@pytest.fixture
def elsewhere() -> Iterator[Access]:
    """A database in another cluster."""
    with own_server() as server:
        yield server.access


def create_namesake(application: Application, access: Access) -> Application:
    """Create another role with the application's name and password, in place of any role of that name."""
    role, group = f'"{application.login}"', f"{access.prefix}_enqueue"
    execute(access, f"DROP ROLE IF EXISTS {role}")
    execute(access, f"CREATE ROLE {role} LOGIN PASSWORD '{application.password}' IN ROLE {group}")
    return replace(application, access=access)


def require_denied(application: Application) -> None:
    with pytest.raises(errors.InsufficientPrivilege, match="row-level security"):
        application.insert(new_intent())


def test_a_new_role_does_not_inherit_the_tenant_of_a_dropped_role(access: Access, application: Application):
    new_tenant(access, "umbra")
    create_namesake(application, access).allow(tenant="umbra")
    application.insert(new_intent(tenant="umbra"))
    require_denied(application)


def test_a_restore_allows_only_logins_that_had_a_role_and_have_one(
    access: Access, application: Application, elsewhere: Access, archive: Path
):
    with new_application(access) as dropped, new_application(access) as late:
        dropped.allow()
        late.allow()
        create_namesake(dropped, access)
        back_up(access, archive)
    with empty_database(elsewhere) as target:
        kept, dropped = create_namesake(application, target), create_namesake(dropped, target)
        assert restore(target, archive, "os:ada").missing_logins == sorted([dropped.login, late.login])
        kept.insert(new_intent())
        require_denied(dropped)
        require_denied(create_namesake(late, target))


def test_a_restore_does_not_ask_for_the_login_of_a_tenant_that_has_moved(
    access: Access, application: Application, elsewhere: Access, archive: Path
):
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 1)")
    back_up(access, archive)
    with empty_database(elsewhere) as target:
        assert restore(target, archive, "os:ada").missing_logins == []


def test_pg_dump_carries_a_login_to_another_cluster(access: Access, application: Application, elsewhere: Access):
    with new_application(access) as dropped:
        dropped.allow()
    kept, dropped = create_namesake(application, elsewhere), create_namesake(dropped, elsewhere)
    programs = find_binaries(None).bin
    dump = subprocess.check_output([programs / "pg_dump", "--format=custom", f"--dbname={access.owner}"])
    load = [programs / "pg_restore", "--clean", "--if-exists", "--schema=postseal", f"--dbname={elsewhere.owner}"]
    subprocess.run(load, input=dump, check=True)
    kept.insert(new_intent())
    require_denied(dropped)


@pytest.mark.anyio
async def test_a_move_needs_a_working_login_to_work_in_the_target(
    access: Access, application: Application, elsewhere: Access
):
    await number_cell(elsewhere, 1)
    cells = Cells(access, elsewhere, Settings())
    execute(elsewhere, f'CREATE ROLE "{application.login}" LOGIN')
    with pytest.raises(AdminError, match=f"{application.login} cannot insert intents in cell 1"):
        await cells.move()
    assert cells.active() == [access]
    execute(access, f'ALTER ROLE "{application.login}" NOLOGIN')
    await cells.move()
    assert cells.active() == [elsewhere]


@pytest.mark.anyio
async def test_a_move_needs_the_role_in_both_cells(access: Access, application: Application, elsewhere: Access):
    await number_cell(elsewhere, 1)
    cells = Cells(access, elsewhere, Settings())
    with pytest.raises(AdminError, match=f"Create the login {application.login} in cell 1"):
        await cells.move()
    moved = create_namesake(application, elsewhere)
    create_namesake(application, access)
    with pytest.raises(AdminError, match=f"{application.login} was dropped"):
        await cells.move()
    assert cells.active() == [access]

    execute(access, "DELETE FROM enqueue_logins")
    application.allow()
    await cells.move()
    moved.insert(new_intent())
    with pytest.raises(errors.ObjectInUse):
        application.insert(new_intent())

    # The permission that stayed in the source does not come back into force.
    execute(elsewhere, "DELETE FROM enqueue_logins")
    await cells.reverse().move()
    require_denied(application)


@pytest.mark.anyio
async def test_a_deletion_does_not_advise_to_drop_a_namesake(access: Access, application: Application):
    with new_application(access) as dropped:
        dropped.allow()
        create_namesake(dropped, access)
        async with open_cell(access, "acme") as cell:
            assert await delete_tenant(cell, "os:ada", "contract ended", grace_hours=0) == [application.login]


@pytest.mark.parametrize("isolation", ["READ COMMITTED", "REPEATABLE READ", "SERIALIZABLE"])
def test_an_open_transaction_neither_delays_nor_outlasts_a_revocation(
    access: Access, application: Application, isolation: str
):
    with application.connect() as connection:
        connection.execute(f"SET TRANSACTION ISOLATION LEVEL {isolation}".encode())
        connection.execute(*new_intent().psycopg())
        execute(access, "DELETE FROM enqueue_logins WHERE login = (SELECT login FROM enqueue_logins FOR UPDATE NOWAIT)")
        with pytest.raises((errors.InsufficientPrivilege, errors.SerializationFailure)):
            connection.execute(*new_intent().psycopg())


async def allow(access: Access, login: str) -> None:
    async with Database(access.of(Part.ADMIN), prepare=False, size=1) as admin:
        await allow_login(local_operator(admin, "acme"), NewLogin(login=login, projects=["apollo"]))


async def disallow(access: Access, login: str, tenant: str = "acme") -> None:
    async with Database(access.of(Part.ADMIN), prepare=False, size=1) as admin:
        await disallow_login(local_operator(admin, tenant), LoginName(login=login))


@pytest.mark.anyio
async def test_a_login_is_disallowed_even_while_its_projects_change(access: Access, application: Application):
    """Regression: the command said that the tenant allows no such login, and the login stayed allowed."""
    with as_owner(access) as owner:
        with owner.transaction():
            owner.execute("WITH old AS (DELETE FROM enqueue_logins RETURNING *) INSERT INTO enqueue_logins TABLE old")
            disallowing = asyncio.create_task(disallow(access, application.login))
            await until_async(lambda: disallowing.done() or waits_for_lock(access))
        await disallowing
        assert not owner.execute("SELECT FROM enqueue_logins").rowcount


@pytest.mark.anyio
@pytest.mark.parametrize("fate", ["serves another tenant", "is renamed", "loses its membership", "is dropped"])
async def test_a_move_waits_for_the_intent_of_a_disallowed_login(
    access: Access, application: Application, target: Access, monkeypatch: pytest.MonkeyPatch, fate: str
):
    """Regression: the application committed after the copy, and its intent stayed in the source."""
    target.migrate()
    await number_cell(target, 1)
    cells, role = Cells(access, target, Settings()), f'"{application.login}"'
    new_tenant(access, "umbra")
    application.allow(tenant="umbra")
    renamed = replace(application, login=f"{application.login}-2")
    with application.connect() as connection, monkeypatch.context() as patched:
        patched.setattr(fences, "DRAIN_S", 0)
        connection.execute(*new_intent().psycopg())
        await disallow(access, application.login)
        if fate == "is renamed":
            execute(access, f'ALTER ROLE {role} RENAME TO "{renamed.login}"')
            renamed.allow(tenant="umbra")
        elif fate == "loses its membership":
            execute(access, f"REVOKE postseal_enqueue FROM {role}")
        elif fate == "is dropped":
            execute(access, f"DROP ROLE {role}")
        try:
            with pytest.raises(AdminError, match=f"session {connection.info.backend_pid} .* pg_terminate_backend"):
                await cells.move()
        finally:
            execute(access, f'DROP ROLE IF EXISTS "{renamed.login}"')
            create_namesake(application, access)  # The fixture drops this role.
    await cells.move()
    assert execute(target, "SELECT FROM intents") == 1


@pytest.mark.anyio
async def test_a_move_and_a_deletion_wait_for_the_intent_of_a_role_that_now_serves_another_tenant(
    access: Access, application: Application, target: Access, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the role lost its permission without `login disallow`, so its transaction did not count."""
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    target.migrate()
    await number_cell(target, 1)
    new_tenant(access, "umbra")
    renamed = replace(application, login=f"{application.login}-2")
    with application.connect() as connection:
        connection.execute(*new_intent().psycopg())
        blocker = f"session {connection.info.backend_pid} "
        execute(access, f'ALTER ROLE "{application.login}" RENAME TO "{renamed.login}"')
        try:
            renamed.allow(tenant="umbra")
            create_namesake(application, access)
            await allow(access, application.login)
            with pytest.raises(AdminError, match=blocker):
                await Cells(access, target, Settings()).move()
            async with open_cell(access, "acme") as cell:
                with pytest.raises(AdminError, match=blocker):
                    await delete_tenant(cell, "os:ada", "contract ended", grace_hours=0)
        finally:
            execute(access, f'DROP ROLE "{renamed.login}"')


@pytest.mark.anyio
async def test_the_open_intent_of_a_login_stops_no_other_tenants_move_or_deletion(
    access: Access, application: Application, target: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    target.migrate()
    await number_cell(target, 1)
    for tenant in ("umbra", "zenith"):
        new_tenant(access, tenant)
    with new_application(access) as stranger, new_application(access) as unknown, unknown.connect() as idle:
        idle.execute("SELECT 1")  # No tenant allows this login.
        stranger.allow(tenant="umbra")
        with stranger.connect() as connection:
            connection.execute(*new_intent(tenant="umbra").psycopg())
            await disallow(access, application.login)
            await Cells(access, target, Settings()).move()
            async with open_cell(access, "zenith") as cell:
                await delete_tenant(cell, "os:ada", "contract ended", grace_hours=0)
            async with open_cell(access, "umbra") as cell:
                assert f"session {connection.info.backend_pid} " in str(await fences.drain(cell))


@pytest.mark.anyio
async def test_a_prepared_intent_stops_only_its_own_tenant(target: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    target.migrate()
    await number_cell(target, 1)
    with own_server() as server:
        execute(access := server.access, "ALTER SYSTEM SET max_prepared_transactions = 2")
        for tenant in ("acme", "umbra", "zenith"):
            new_tenant(access, tenant)
        server.stop()
        server.start()
        with new_application(access) as application:
            application.allow(tenant="umbra")
            with application.connect() as connection:  # This transaction keeps only the lock of a sequence.
                connection.execute("SAVEPOINT s")
                connection.execute(*new_intent(tenant="umbra").psycopg())
                connection.execute("ROLLBACK TO s; PREPARE TRANSACTION 'empty'")
            with application.connect() as connection:  # This transaction also has predicate locks.
                connection.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
                connection.execute(*new_intent(tenant="umbra").psycopg())
                connection.execute("SET LOCAL ROLE postseal_enqueue; PREPARE TRANSACTION 'order'")
            async with open_cell(access, "zenith") as cell:
                assert await fences.drain(cell) is None
            await disallow(access, application.login, "umbra")
        server.stop()
        server.start()
        await Cells(access, target, Settings()).move()
        async with open_cell(access, "zenith") as cell:
            await delete_tenant(cell, "os:ada", "contract ended", grace_hours=0)
        async with open_cell(access, "umbra") as cell:
            assert "the prepared transaction 'order' " in str(await fences.drain(cell))


@pytest.mark.anyio
async def test_a_lock_on_intents_without_an_intent_stops_no_tenant(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    new_tenant(access)
    with new_application(access) as unknown, unknown.connect() as connection:
        connection.execute("INSERT INTO postseal.intents (tenant) SELECT 'acme' WHERE false")
        async with open_cell(access, "acme") as cell:
            assert await fences.drain(cell) is None


def test_an_intent_is_refused_if_another_session_has_taken_its_lock(access: Access, application: Application):
    """Waiting would let that session stall the application. Without the lock, a move would miss the intent."""
    with application.connect() as connection, as_owner(access) as other:
        [(transaction,)] = connection.execute("SELECT pg_current_xact_id()::xid")
        other.execute("SELECT pg_advisory_lock(intent_lock('acme', %s))", [transaction])
        with pytest.raises(errors.SerializationFailure):
            connection.execute(*new_intent().psycopg())


@pytest.mark.anyio
async def test_a_pause_waits_for_the_intent_of_a_login_that_was_deleted_by_hand(
    access: Access, application: Application, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    with application.connect() as connection:
        connection.execute(*new_intent().psycopg())
        execute(access, "DELETE FROM enqueue_logins")
        async with open_cell(access, "acme") as cell:
            assert f"session {connection.info.backend_pid} " in str(await fences.drain(cell))


@pytest.mark.anyio
async def test_a_former_login_without_an_intent_delays_no_deletion_and_cannot_insert_afterwards(
    access: Access, application: Application, monkeypatch: pytest.MonkeyPatch
):
    """Its snapshot shows the permission, and not the fence."""
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    with application.connect() as connection:
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        await disallow(access, application.login)
        async with open_cell(access, "acme") as cell:
            await delete_tenant(cell, "os:ada", "contract ended", grace_hours=0)
        with pytest.raises(errors.SerializationFailure):
            connection.execute(*new_intent().psycopg())


@pytest.mark.anyio
async def test_the_wait_for_a_transaction_continues_after_its_role_is_dropped(
    access: Access, application: Application, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the transaction's description changed, so the transaction seemed to have ended."""
    query = Cell.query

    async def query_then_drop(cell: Cell, statement: Any, **parameters: Any) -> list[Any]:
        rows = await query(cell, statement, **parameters)
        create_namesake(application, access)
        return rows

    monkeypatch.setattr(fences, "DRAIN_S", 0)
    monkeypatch.setattr(Cell, "query", query_then_drop)
    with application.connect() as connection:
        connection.execute(*new_intent().psycopg())
        async with open_cell(access, "acme") as cell:
            assert f"session {connection.info.backend_pid} " in str(await fences.drain(cell))


@pytest.mark.anyio
async def test_a_session_that_keeps_a_login_locked_is_named(access: Access, application: Application):
    """A login keeps the lock of `may_enqueue` if it terminates its session there and does not read the error."""
    with psycopg.connect(access.owner) as holder, application.connect() as harmless:
        harmless.execute("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        harmless.execute(*new_intent().psycopg())
        holder.execute("SELECT FROM postseal.enqueue_logins FOR KEY SHARE")
        advice = f"session {holder.info.backend_pid} of {holder.info.user}.* pg_terminate_backend"
        for change in (disallow, allow):
            with pytest.raises(AdminError, match=advice) as refused:
                await change(access, application.login)
            assert f"session {harmless.info.backend_pid} " not in str(refused.value)
    await disallow(access, application.login)


@pytest.mark.anyio
async def test_a_pause_waits_for_a_login_that_has_lost_the_enqueue_role(
    access: Access, application: Application, monkeypatch: pytest.MonkeyPatch
):
    """Its old snapshot does not show the fence, so its intent would stay behind in the source."""
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    with application.connect() as connection:
        connection.execute("SET ROLE postseal_enqueue")
        execute(access, f'REVOKE postseal_enqueue FROM "{application.login}"')
        async with open_cell(access, "acme") as cell:
            assert f"session {connection.info.backend_pid} " in str(await fences.drain(cell))


def test_a_trigger_of_the_owner_has_only_the_permission_of_the_login(access: Access, application: Application):
    """Regression: row-level security exempts the owner, so the trigger ignored both the tenant and its fence."""
    new_tenant(access, "umbra")
    execute(
        access,
        """
        CREATE TABLE public.orders (tenant text);
        GRANT INSERT ON public.orders TO PUBLIC;
        CREATE FUNCTION public.announce() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
            INSERT INTO postseal.intents (tenant, project, destination, idempotency_key, data)
            VALUES (NEW.tenant, 'apollo', 'orders', 'key', '{}');
            RETURN NEW;
        END $$;
        CREATE TRIGGER announce AFTER INSERT ON public.orders FOR EACH ROW EXECUTE FUNCTION public.announce();
        """,
    )
    order = "INSERT INTO public.orders VALUES (%s)"
    with psycopg.connect(application.conninfo, autocommit=True) as connection:
        connection.execute(order, ["acme"])
        with pytest.raises(errors.InsufficientPrivilege):
            connection.execute(order, ["umbra"])
        execute(access, "INSERT INTO fences (tenant, state) VALUES ('acme', 'deleting')")
        with pytest.raises(errors.ObjectInUse):
            connection.execute(order, ["acme"])
    assert execute(access, "SELECT FROM intents") == 1


@pytest.mark.anyio
async def test_a_snapshot_from_before_a_pause_cannot_insert_an_intent(access: Access, application: Application):
    """Regression: a later transaction imported the snapshot, so the pause did not wait for it."""
    with application.connect() as connection:
        connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        async with open_cell(access, "acme") as cell, cell.transaction():
            await fences.set_fence(cell, "os:ada", fences.Fence("deleting", None, None))
        with pytest.raises(errors.SerializationFailure):
            connection.execute(*new_intent().psycopg())


@pytest.mark.anyio
async def test_a_login_that_is_allowed_during_a_pause_cannot_import_an_earlier_snapshot(access: Access):
    await asyncio.to_thread(new_tenant, access)
    with new_application(access) as late, psycopg.connect(access.owner) as exporter, late.connect() as importer:
        async with open_cell(access, "acme") as cell:
            async with cell.transaction():
                await fences.set_fence(cell, "os:ada", fences.Fence("deleting", None, None))
                await asyncio.to_thread(late.allow)
                [(snapshot,)] = exporter.execute("SELECT pg_export_snapshot()")
            assert await fences.drain(cell) is None
        importer.execute(f"SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SET TRANSACTION SNAPSHOT '{snapshot}'")
        with pytest.raises(errors.SerializationFailure):
            importer.execute(*new_intent().psycopg())


@pytest.mark.anyio
async def test_a_pause_waits_for_the_intent_of_a_login_that_can_become_the_owner(
    access: Access, application: Application, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(fences, "DRAIN_S", 0)
    execute(access, f'GRANT postseal_owner TO "{application.login}"')
    with application.connect() as connection:
        connection.execute(*new_intent().psycopg())
        async with open_cell(access, "acme") as cell:
            assert f"session {connection.info.backend_pid} " in str(await fences.drain(cell))
    execute(access, "INSERT INTO fences (tenant, state) VALUES ('acme', 'deleting')")
    with pytest.raises(errors.ObjectInUse):
        application.insert(new_intent())


def test_a_command_of_the_owner_copies_intents_after_its_login_has_expired(access: Access):
    new_tenant(access)
    with new_application(access) as temporary:
        execute(access, f'GRANT postseal_owner TO "{temporary.login}"')
        with temporary.connect() as connection:
            connection.execute("SET ROLE postseal_owner")
            execute(access, f'REVOKE postseal_owner FROM "{temporary.login}"')
            connection.execute(*new_intent().psycopg())
    assert execute(access, "SELECT FROM intents") == 1
