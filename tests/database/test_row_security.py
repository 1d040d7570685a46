"""Row-level security on a table other than `intents` causes an error. A hidden row must never look absent."""

import asyncio
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from psycopg.conninfo import make_conninfo
from psycopg.errors import InsufficientPrivilege

from applications import new_application, new_intent
from databases import empty_database
from fleet import as_owner, enrol
from postseal.database.access import Access, connect_at_startup
from postseal.database.exchange import Statement, exchange
from postseal.database.migrate import MISSING_GRANT, compare_grants, restore_grants
from postseal.database.pool import Database, Part, connect
from postseal.database.transaction import in_one_exchange, in_transaction
from postseal.delivery.sweep import delete_expired
from postseal.ingest.store import BEGIN_GROUP


@pytest.mark.anyio
async def test_the_sweep_deletes_nothing_while_legal_holds_are_hidden(access: Access) -> None:
    device = enrol(access)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO holds (tenant, hold, reason, account) VALUES ('acme', 'case', 'lawsuit', 'ada')")
        owner.execute(
            "INSERT INTO payloads (tenant, stream, sequence, expires_at, payload, signature)"
            " VALUES ('acme', %s, 1, '2000-01-01', 'x', %s)",
            [device.stream, bytes(64)],
        )
        owner.execute("ALTER TABLE holds ENABLE ROW LEVEL SECURITY")
        async with await connect(access.of(Part.SWEEP), prepare=True) as connection:
            await connection.execute("RESET ALL")  # A pooler may assign a session without our settings.
            with pytest.raises(InsufficientPrivilege, match="row-level security"):
                await in_transaction(connection, lambda c: delete_expired(c, after="", most=10))
        assert owner.execute("SELECT FROM payloads").rowcount == 1


@pytest.mark.anyio
@pytest.mark.parametrize("is_group", [False, True])
async def test_a_prepared_statement_fails_in_a_session_without_our_settings(access: Access, is_group: bool) -> None:
    read = Statement("SELECT FROM streams")()
    async with await connect(access.of(Part.INGEST), prepare=True) as connection:
        await connection.execute("RESET ALL")
        await in_one_exchange(connection, [read])
        with as_owner(access) as owner:
            owner.execute("ALTER TABLE streams ENABLE ROW LEVEL SECURITY")
        with pytest.raises(InsufficientPrivilege, match="row-level security"):
            await (exchange(connection, [*BEGIN_GROUP, read]) if is_group else in_one_exchange(connection, [read]))


@pytest.mark.anyio
@pytest.mark.parametrize("prepare", [False, True])
@pytest.mark.parametrize("part", [Part.ADMIN, Part.DELIVERY])
async def test_a_role_that_reads_intents_fails_on_hidden_fences(access: Access, part: Part, prepare: bool) -> None:
    read = [Statement("SELECT FROM intents")(), Statement("SELECT FROM fences")()]
    async with await connect(access.of(part), prepare=prepare) as connection:
        with as_owner(access) as owner:
            owner.execute("CREATE TABLE notes (); ALTER TABLE notes ENABLE ROW LEVEL SECURITY")  # Not postseal's table.
            await in_one_exchange(connection, read)
            owner.execute("DROP TABLE notes; ALTER TABLE fences ENABLE ROW LEVEL SECURITY")
        with pytest.raises(InsufficientPrivilege, match='row-level security policy for table "fences"'):
            await in_one_exchange(connection, read[1:])


def test_an_application_cannot_insert_while_the_fences_are_hidden(access: Access) -> None:
    enrol(access)
    with new_application(access) as application, as_owner(access) as owner:
        application.allow()
        owner.execute("ALTER TABLE fences ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY")
        with application.connect() as connection, pytest.raises(InsufficientPrivilege, match="row-level security"):
            connection.execute(*new_intent().psycopg())


@contextmanager
def deployed(access: Access, tmp_path: Path) -> Generator[tuple[Access, psycopg.Connection]]:
    """Yield a database that an ordinary login has migrated, and a superuser's connection to it."""
    with empty_database(access, tmp_path / "roles.pgpass") as empty, as_owner(empty) as superuser:
        login = f"{empty.prefix}_deploy"
        superuser.execute(f"CREATE ROLE {login} LOGIN CREATEROLE PASSWORD 'secret'".encode())
        superuser.execute(f"ALTER DATABASE {superuser.info.dbname} OWNER TO {login}".encode())
        deploy = replace(empty, owner=make_conninfo(empty.owner, user=login, password="secret"), disk=None)
        deploy.migrate()
        yield deploy, superuser


@pytest.mark.parametrize(
    "revoked",
    ["ALL ON ALL TABLES IN SCHEMA postseal", "UPDATE ON tenants", "DELETE ON payloads", "ALL ON SCHEMA postseal"],
)
def test_privileges_revoked_from_the_owner_are_reported_and_restored(
    access: Access, tmp_path: Path, revoked: str
) -> None:
    """Regression: foreign keys failed, while `/readyz`, `verify` and `migrate` saw no fault."""

    async def compare() -> list[str]:
        async with Database(deploy.of(Part.INGEST), prepare=False) as database:
            return await database.transact(compare_grants, tenant=None)

    with deployed(access, tmp_path) as (deploy, superuser):
        superuser.execute(f"REVOKE UPDATE, DELETE ON audit_events FROM {deploy.prefix}_owner".encode())
        assert asyncio.run(compare()) == []
        superuser.execute(f"REVOKE {revoked} FROM {deploy.prefix}_owner".encode())
        assert asyncio.run(compare())[0].startswith(MISSING_GRANT)
        deploy.migrate()
        with connect_at_startup(deploy.owner) as owner:
            restore_grants(owner, deploy.prefix)
        assert asyncio.run(compare()) == []
        superuser.execute("INSERT INTO tenants VALUES ('acme'); INSERT INTO projects VALUES ('acme', 'apollo')")


def test_an_owner_without_superuser_repairs_forced_security(access: Access, tmp_path: Path) -> None:
    with deployed(access, tmp_path) as (deploy, superuser):
        for table in ("holds", "schema_migrations"):
            superuser.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY".encode())
        with connect_at_startup(deploy.owner) as owner:
            with pytest.raises(InsufficientPrivilege, match="row-level security"):
                owner.execute("SELECT FROM postseal.holds")
            assert deploy.migrate() == []
            assert restore_grants(owner, deploy.prefix) == 2
            owner.execute("SELECT FROM postseal.holds")
