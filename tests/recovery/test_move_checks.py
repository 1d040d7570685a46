"""The checks that refuse a move: keys, logins, credentials and changed tables."""

from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from moving import Cells, delete, execute, rows_of
from msgspec import structs

from fleet import enrol
from healthy import Healthy
from outgoing import new_tenant, register
from postseal.delivery.push.secrets import load_deployment_key
from postseal.errors import AdminError
from postseal.recovery.cells import number_cell
from postseal.service.compose import running_service
from postseal.wire import ed25519

pytestmark = [pytest.mark.anyio, pytest.mark.system]


async def test_a_refusal_that_the_target_audited_earlier_does_not_block_a_move(cells: Cells, healthy: Healthy) -> None:
    async with running_service(cells.settings, cells.target) as service:
        await service.inbox.receive(healthy.whole.inbound(b"{}"))
    assert rows_of(cells.target)
    await cells.move()
    assert cells.active() == [cells.target]


async def test_a_tenant_created_in_the_target_during_a_move_keeps_its_rows(cells: Cells) -> None:
    with pytest.raises(psycopg.errors.UniqueViolation):
        await cells.move(lambda step: step == "paused" and new_tenant(cells.target))
    await cells.move(abort=True)
    assert "projects" in rows_of(cells.target)


async def test_a_login_of_the_same_name_in_the_target_does_not_gain_the_tenant(cells: Cells) -> None:
    allow = "INSERT INTO enqueue_logins VALUES ('postgres', %s, '{apollo}', 'postgres')"
    new_tenant(cells.target, "umbra")
    execute(cells.source, allow, "acme")
    execute(cells.target, allow, "umbra")
    with pytest.raises(AdminError, match="login postgres serves tenant umbra"):
        await cells.move()
    assert cells.active() == [cells.source]
    execute(cells.source, allow, "umbra")
    await cells.move()


async def test_a_login_that_is_allowed_after_the_first_checks_stops_the_move(cells: Cells) -> None:
    allow = "INSERT INTO enqueue_logins VALUES ('postgres', %s, '{apollo}', 'postgres')"
    new_tenant(cells.target, "umbra")
    execute(cells.target, allow, "umbra")

    def allow_late(step: str) -> None:
        if step == "paused":
            execute(cells.source, allow, "acme")

    with pytest.raises(AdminError, match="login postgres serves tenant umbra"):
        await cells.move(allow_late)


async def test_a_credential_id_that_the_target_has_stops_the_move_before_the_pause(
    cells: Cells, healthy: Healthy
) -> None:
    """A device chooses the id when it renews its credential."""
    taken = healthy.whole.token.credential_id
    enrol(cells.target, "thief", tenant="umbra")
    execute(cells.target, "UPDATE credentials SET credential_id = %s", taken)
    with pytest.raises(AdminError, match=f"{taken}.*umbra"):
        await cells.move()
    assert cells.active() == [cells.source]
    execute(cells.target, "DELETE FROM credentials WHERE credential_id = %s", taken)
    await cells.move()


async def test_an_added_table_with_a_narrow_identity_column_moves(cells: Cells) -> None:
    for cell in (cells.source, cells.target):
        execute(cell, "CREATE TABLE notes (tenant text, id integer GENERATED ALWAYS AS IDENTITY)")
        execute(cell, "ALTER TABLE notes OWNER TO postseal_owner")
    execute(cells.source, "INSERT INTO notes VALUES ('acme')")
    await cells.move()
    assert execute(cells.target, "SELECT FROM notes")


async def test_the_next_signing_key_may_stay_on_another_machine(cells: Cells) -> None:
    register(cells.source, ed25519.generate(), state="next")
    await cells.move()


async def test_problems_are_found_before_the_pause(cells: Cells, tmp_path: Path) -> None:
    async def refuse(problem: str, **settings: str) -> None:
        with pytest.raises(AdminError, match=problem):
            await replace(cells, settings=structs.replace(cells.settings, **settings)).move()
        assert cells.source in cells.active()

    await refuse("signing key .* If the file is lost", signing_keys_dir=str(tmp_path))
    execute(cells.target, "ALTER TABLE queue SET UNLOGGED")
    await refuse("cannot take the tenant: the table queue is unlogged")
    execute(cells.target, "ALTER TABLE queue SET LOGGED")
    right, wrong = (load_deployment_key(tmp_path / name, make=True) for name in ("right", "wrong"))
    execute(cells.source, "INSERT INTO destination_secrets VALUES ('acme', 1, DEFAULT, 'v1', '')")
    execute(cells.source, "INSERT INTO deployment_key VALUES (true, %s)", right.fingerprint)
    await refuse("deployment key", deployment_key_file=str(tmp_path / "wrong"))
    execute(cells.target, "INSERT INTO deployment_key VALUES (true, %s)", wrong.fingerprint)
    await refuse("--new-deployment-key` in the target", deployment_key_file=str(tmp_path / "right"))
    await number_cell(cells.target, 0)
    await refuse("share a range")
    await number_cell(cells.target, 2)
    new_tenant(cells.target)
    await refuse("its own tenant")
    with pytest.raises(AdminError, match="is cell 2 and has tenants"):
        await number_cell(cells.target, 3)


async def test_the_additions_of_an_administrator_are_found_before_the_pause(cells: Cells) -> None:
    execute(cells.source, "DELETE FROM holds")
    execute(cells.source, "CREATE TABLE saved AS TABLE devices")
    for command in (cells.move(), delete(cells.source)):
        with pytest.raises(AdminError, match=r"postseal\.saved, which belongs to postgres"):
            await command
    execute(cells.source, f"ALTER TABLE saved OWNER TO {cells.source.prefix}_owner")
    with pytest.raises(AdminError, match="differ in the table saved"):
        await cells.move()
    execute(cells.source, "ALTER TABLE saved SET SCHEMA public")
    for cell in (cells.source, cells.target):
        execute(cell, "ALTER TABLE devices ADD note text")
        with pytest.raises(AdminError, match="table devices, at its column note"):
            await cells.move()
        execute(cell, "ALTER TABLE devices DROP note")
    assert cells.active() == [cells.source]
    for cell in (cells.source, cells.target):
        execute(cell, "ALTER TABLE devices ADD note text")
    await cells.move()
