"""A tenant's move loses no intent of an application."""

import psycopg
import pytest

from applications import new_application, new_intent
from fleet import as_owner
from outgoing import new_tenant
from postseal.database.access import Access
from postseal.errors import AdminError
from postseal.recovery import fences, move
from postseal.recovery.cells import number_cell, open_cell
from postseal.settings import Settings


@pytest.mark.anyio
async def test_a_move_waits_for_old_snapshots_and_refuses_new_intents(
    access: Access, shared_access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run() -> None:
        async with open_cell(access, "acme") as source, open_cell(shared_access, "acme") as target:
            await move.Move(source, target, Settings(), "os:ada").run()

    monkeypatch.setattr(fences, "DRAIN_S", 0)
    await number_cell(shared_access, 1)
    with new_application(access) as application, new_application(access) as neighbour, neighbour.connect() as other:
        for tenant, login in (("acme", application), ("umbra", neighbour)):
            new_tenant(access, tenant)
            login.allow(tenant=tenant)
        other.execute(*new_intent(tenant="umbra").psycopg())  # It stays open, and does not delay the move.
        with application.connect() as old:
            old.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            with pytest.raises(AdminError, match=application.login):
                await run()
            old.execute(*new_intent().psycopg())
        monkeypatch.undo()
        await run()
        with pytest.raises(psycopg.errors.ObjectInUse, match=r"HINT: +Retry .* new cell"):
            application.insert(new_intent())
    with as_owner(shared_access) as owner:
        assert owner.execute("SELECT tenant FROM intents").fetchall() == [("acme",)]
