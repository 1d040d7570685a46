"""An application that may create objects in `public` cannot run code with postseal's privileges (CVE-2018-1058).

PostgreSQL prefers a function or operator with the exact argument types, even if the catalogue comes first in the path.
It can also read a call with one literal as a cast to a type of that name.
"""

from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from running import on

from applications import new_application
from fleet import as_owner, enrol
from postseal.database import migrate as migrations
from postseal.database.access import Access, connect_at_startup
from postseal.database.migrate import migrate
from postseal.database.pool import connect
from postseal.database.transaction import IDLE_IN_TRANSACTION_TIMEOUT
from postseal.errors import Receipt, StartupError
from postseal.service.compose import running_service
from postseal.settings import Settings
from ran import Cli

OVERLOADS = (
    "pg_has_role(text, text)",
    "pg_try_advisory_lock(integer)",
    "unnest(text[])",
    "equals(oid, regnamespace)",
    "equals(oid, regclass)",
    "equals(oid, integer)",
)


def plant_overloads(access: Access) -> None:
    """Create types, functions and operators that fail every statement that uses them."""
    with psycopg.connect(access.owner, autocommit=True) as owner:
        for name in ("current_setting", "to_regclass", "to_regnamespace"):
            owner.execute(f"CREATE TYPE public.{name} AS ENUM ()".encode())
        for overload in OVERLOADS:
            body = f"BEGIN RAISE '{overload} ran'; END"
            owner.execute(f"CREATE FUNCTION public.{overload} RETURNS boolean LANGUAGE plpgsql AS $${body}$$".encode())
        for right in ("regnamespace", "regclass", "integer"):
            owner.execute(f"CREATE OPERATOR public.= (FUNCTION = equals, LEFTARG = oid, RIGHTARG = {right})".encode())


@pytest.fixture
def pooled(access: Access, monkeypatch: pytest.MonkeyPatch) -> Access:
    """A database behind a pooler, which reports a made-up process id."""
    monkeypatch.setattr(psycopg.ConnectionInfo, "backend_pid", 0)
    return access


def test_commands_use_no_overload(
    cli: Cli, access: Access, empty: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    archive = tmp_path / "backup"
    for database, commands in (
        (access, [["migrate"], ["tenant", "create", "acme"], ["backup", "--to", archive]]),
        (empty, [["restore", "--from", archive], ["migrate", "--new-passwords"], ["verify"], ["recover"]]),
    ):
        plant_overloads(database)
        for name, value in (on(database) | {"POSTSEAL_ROLE_PREFIX": database.prefix}).items():
            monkeypatch.setenv(name, value)
        for command in commands:
            assert (ran := cli(*command)).code == 0, ran.err


@pytest.mark.anyio
async def test_the_service_resolves_no_name_with_the_path_of_a_poolers_session(pooled: Access):
    """With `public` first in the path, even the exact argument types give no protection."""
    device = enrol(pooled)
    plant_overloads(pooled)
    with psycopg.connect(pooled.owner, autocommit=True) as owner:
        for name in ("set_config(text, text, boolean)", "clock_timestamp()", "pg_backend_pid()"):
            owner.execute(f"CREATE FUNCTION public.{name} RETURNS integer RETURN 1 / 0".encode())
    exposed = replace(pooled, owner=f"{pooled.owner} options='-c search_path=public,pg_catalog'")
    exposed.check()
    async with running_service(Settings(), exposed) as service:
        assert isinstance(await service.inbox.receive(device.inbound(device.envelope(1))), Receipt)


@pytest.mark.parametrize(
    "change",
    [
        "GRANT CREATE ON SCHEMA public TO postseal_enqueue",
        "GRANT CREATE ON DATABASE {database} TO postseal_enqueue",
        "ALTER FUNCTION public.unnest OWNER TO postseal_enqueue",
        "ALTER SCHEMA public OWNER TO postseal_enqueue; REVOKE CREATE ON SCHEMA public FROM postseal_enqueue",
    ],
)
def test_the_owner_refuses_a_pooler_if_another_role_can_plant_overloads(pooled: Access, change: str):
    plant_overloads(pooled)
    with psycopg.connect(pooled.owner, autocommit=True) as owner:
        owner.execute(change.format(database=owner.info.dbname).encode())
    with pytest.raises(StartupError, match="Connect to PostgreSQL directly"):
        pooled.migrate()
    pooled.check()
    assert replace(pooled, owner=f"{pooled.owner} options='-c search_path=pg_catalog'").migrate() == []


def test_the_check_of_a_poolers_path_limits_its_idle_time(pooled: Access, monkeypatch: pytest.MonkeyPatch):
    """A command that froze here would keep a session of the pooler."""
    show_timeout = "SELECT current_setting('idle_in_transaction_session_timeout') WHERE %s::name[] IS NOT NULL"
    monkeypatch.setattr("postseal.database.session.FIND_ROLE_IN_PATH", show_timeout)
    with pytest.raises(StartupError, match=f"role {IDLE_IN_TRANSACTION_TIMEOUT}"):
        pooled.migrate()


@pytest.mark.parametrize(
    "command",
    [
        "migrate --plan",
        "restore --from {}",
        "backup --to {}-2",
        "verify",
        "archive --to {} --older-than-days 1",
        "tenant delete acme --yes --reason test",
    ],
)
def test_commands_read_nothing_from_a_schema_that_another_role_named_postseal(
    on_database: Cli, empty: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, command: str
):
    assert on_database("backup", "--to", tmp_path / "backup").code == 0
    with psycopg.connect(empty.owner, autocommit=True) as owner:
        owner.execute("CREATE SCHEMA postseal AUTHORIZATION postseal_enqueue")
        owner.execute("CREATE VIEW postseal.schema_migrations AS SELECT 1 / 0 AS version, '' AS name")
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", empty.owner)
    ran = on_database(*command.format(tmp_path / "backup").split())
    assert (ran.code, "owner is postseal_enqueue" in ran.out + ran.err) == (1, True)


@pytest.mark.parametrize("step", ["_lock", "_create_roles"])
def test_a_migration_refuses_a_schema_that_appears_while_it_runs(
    empty: Access, monkeypatch: pytest.MonkeyPatch, step: str
):
    run_step = getattr(migrations, step)

    def plant_first(*arguments: object, **options: object) -> object:
        with psycopg.connect(empty.owner, autocommit=True) as owner:
            owner.execute("CREATE SCHEMA postseal AUTHORIZATION postseal_enqueue")
            owner.execute("GRANT ALL ON SCHEMA postseal TO PUBLIC")
            owner.execute("CREATE VIEW postseal.schema_migrations AS SELECT 1 / 0 AS version, '' AS name")
        return run_step(*arguments, **options)

    monkeypatch.setattr(migrations, step, plant_first)
    with pytest.raises(StartupError, match="owner is postseal_enqueue"):
        empty.migrate()


@pytest.mark.parametrize("grant", ["CREATE ON DATABASE {database}", "postseal_owner", "postseal_ingest"])
def test_login_allow_warns_of_privileges_beyond_intents(on_database: Cli, access: Access, grant: str):
    enrol(access)
    with new_application(access) as application, as_owner(access) as owner:
        allow = ("login", "allow", "acme", application.login, "--project", "apollo")
        before, grant = on_database(*allow), grant.format(database=owner.info.dbname)
        owner.execute(f'ALTER ROLE "{application.login}" NOINHERIT; GRANT {grant} TO "{application.login}"'.encode())
        after = on_database(*allow)
        owner.execute(f'REVOKE {grant} FROM "{application.login}"'.encode())
    assert [(run.code, "is not confined" in run.err) for run in (before, after)] == [(0, False), (0, True)]


@pytest.mark.parametrize("change", ['REVOKE postseal_enqueue FROM "{}"', 'ALTER ROLE "{}" NOLOGIN'])
def test_login_allow_warns_of_a_role_that_cannot_insert(on_database: Cli, access: Access, change: str):
    enrol(access)
    with new_application(access) as application, as_owner(access) as owner:
        allow = ("login", "allow", "acme", application.login, "--project", "apollo")
        assert "cannot insert" not in on_database(*allow).err
        owner.execute(change.format(application.login).encode())
        assert "cannot insert" in on_database(*allow).err


def test_an_application_cannot_forge_an_unfinished_restore(
    on_database: Cli, access: Access, empty: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    for database in (access, empty):
        with as_owner(database) as owner:
            owner.execute(f"CREATE SCHEMA {migrations.RESTORE_MARKER} AUTHORIZATION postseal_enqueue")
    assert on_database("tenant", "list").code == on_database("backup", "--to", tmp_path / "backup").code == 0
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", empty.owner)
    assert "drop it first" in on_database("restore", "--from", tmp_path / "backup").why


@pytest.mark.parametrize("options", [["--plan"], []])
def test_migrate_fails_on_an_unfinished_restore(on_database: Cli, access: Access, options: list[str]):
    with as_owner(access) as owner:
        owner.execute(f"CREATE SCHEMA {migrations.RESTORE_MARKER}")
        try:
            assert "has not finished" in on_database("migrate", *options).why
        finally:
            owner.execute(f"DROP SCHEMA {migrations.RESTORE_MARKER}")


def test_a_refused_restore_leaves_no_marker(
    on_database: Cli, access: Access, empty: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """The marker of the refused login blocked the owner's restore."""
    assert on_database("backup", "--to", tmp_path / "backup").code == 0
    with new_application(access) as application, as_owner(empty) as owner:
        owner.execute(f'GRANT CREATE ON DATABASE "{owner.info.dbname}" TO PUBLIC'.encode())
        monkeypatch.setenv("POSTSEAL_DATABASE_URL", replace(application, access=empty).conninfo)
        assert "Restore as the database's owner" in on_database("restore", "--from", tmp_path / "backup").why
        assert owner.execute("SELECT to_regnamespace(%s)", [migrations.RESTORE_MARKER]).fetchone() == (None,)


def test_a_migration_restores_the_search_path(empty: Access):
    with connect_at_startup(empty.owner) as connection:
        connection.execute("SET search_path = billing")
        assert migrate(connection, empty.prefix, empty.passfile)
        assert connection.execute("SHOW search_path").fetchone() == ("billing",)


@pytest.mark.anyio
async def test_other_clients_of_a_pooler_keep_their_search_path(pooled: Access):
    with connect_at_startup(pooled.owner) as blocking:
        assert blocking.execute("SELECT current_schema()").fetchone() == ("public",)
    async with await connect(pooled.owner, prepare=False) as connection:
        assert await (await connection.execute("SELECT current_schema()")).fetchone() == ("public",)


@pytest.mark.anyio
async def test_a_direct_session_searches_only_the_catalogue(access: Access):
    async with await connect(access.owner, prepare=False) as connection:
        assert await (await connection.execute("SELECT current_schemas(false)")).fetchone() == (["pg_catalog"],)
