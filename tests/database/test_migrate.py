"""Migrations and roles: concurrency, failures, version checks and upgrades under load."""

import asyncio
import os
import re
import shutil
import stat
import subprocess
import sys
import threading
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import psycopg
import pytest
from faults import Load
from psycopg.conninfo import make_conninfo

from applications import new_application, new_intent
from fleet import as_owner, enrol
from own_server import own_server
from postseal.database import migrate as module
from postseal.database.access import Access
from postseal.database.migrate import (
    Migration,
    migrate,
    migrations,
    read_passwords,
    require_current_schema,
    schema_version,
)
from postseal.database.pool import Part
from postseal.database.postmaster import FOLDER_VARIABLE, SYSTEM_ROOT
from postseal.errors import StartupError
from postseal.recovery.verify import verify
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import until, waits_for_lock

LATEST = migrations()[-1].version
POSTSEAL = Path(sys.executable).with_name("postseal")


@contextmanager
def extra_migration(monkeypatch: pytest.MonkeyPatch, text: str) -> Generator[None]:
    more = [*migrations(), Migration(LATEST + 1, "9999_more.sql", text)]
    with monkeypatch.context() as patch:
        patch.setattr(module, "migrations", lambda: more)
        yield


def version(access: Access) -> int:
    with as_owner(access) as owner:
        return schema_version(owner, access.prefix)


def test_all_migrations_apply_and_every_role_gets_a_private_password(empty: Access):
    assert version(empty) == 0
    assert [m.version for m in empty.migrate()] == list(range(1, LATEST + 1))
    assert version(empty) == LATEST
    empty.check()
    for part in Part:
        with psycopg.connect(empty.of(part)) as connection:
            assert connection.execute("SELECT current_user").fetchone() == (f"{empty.prefix}_{part}",)
    assert stat.S_IMODE(empty.passfile.stat().st_mode) == 0o600
    passwords = read_passwords(empty.passfile)
    assert passwords.keys() == {f"{empty.prefix}_{part}" for part in Part}
    assert len(set(passwords.values())) == len(Part)
    assert all(len(password) >= 43 for password in passwords.values())
    assert [file.name for file in empty.passfile.parent.iterdir()] == [empty.passfile.name]


def write_markers(access: Access) -> list[object]:
    """Values that change with each write to the password file or the database's grants."""
    found = access.passfile.stat()
    with as_owner(access) as owner:
        row = owner.execute("SELECT xmin::text FROM pg_database WHERE datname = current_database()").fetchone()
    return [found.st_ino, found.st_mtime_ns, row]


def test_migrating_again_writes_nothing(empty: Access):
    """A full disk has no room even for an identical password file."""
    empty.migrate()
    before = write_markers(empty)
    assert empty.migrate() == []
    assert write_markers(empty) == before
    empty.check()


def test_concurrent_runs_apply_each_migration_once(empty: Access):
    together = threading.Barrier(2)

    def one(_: int) -> list[Migration]:
        together.wait()
        return empty.migrate()

    with ThreadPoolExecutor(2) as pool:
        applied = list(pool.map(one, range(2)))
    assert sorted(len(each) for each in applied) == [0, LATEST]
    empty.check()


def test_a_wrong_role_prefix_is_not_blamed_on_a_restore(empty: Access):
    """Regression: the error advised restoring a healthy database from a dump."""
    empty.migrate()
    with pytest.raises(StartupError, match=rf"Set role_prefix to {empty.prefix}\.") as raised:
        replace(empty, prefix="mistyped").migrate()
    assert "restore" not in str(raised.value)


def test_existing_roles_with_unknown_passwords_are_refused(empty: Access):
    empty.migrate()
    elsewhere = replace(empty, passfile=empty.passfile.with_name("elsewhere.pgpass"))
    with pytest.raises(StartupError, match=r"copy the roles file [^\n]*role_prefix[^\n]* --new-passwords"):
        elsewhere.migrate()
    with pytest.raises(StartupError, match="postseal migrate"):
        elsewhere.check()
    empty.check()
    shutil.copy(empty.passfile, elsewhere.passfile)
    assert elsewhere.migrate() == []
    elsewhere.check()
    empty.check()


def test_new_passwords_invalidate_the_old_ones(empty: Access):
    empty.migrate()
    old = replace(empty, passfile=empty.passfile.with_name("old.pgpass"))
    shutil.copy(empty.passfile, old.passfile)
    with empty.passfile.open("a") as file:
        file.write("*:*:*:another_admin:made-up\n")
    assert empty.migrate(new_passwords=True) == []
    empty.check()
    with pytest.raises(StartupError, match="password authentication failed"):
        old.check()
    passwords, before = read_passwords(empty.passfile), read_passwords(old.passfile)
    assert passwords.pop("another_admin") == "made-up"
    assert passwords.keys() == before.keys()
    assert not set(passwords.values()) & set(before.values())


@pytest.mark.parametrize("is_superuser", [False, True])
def test_new_passwords_remove_the_settings_that_a_leaked_login_stored(empty: Access, is_superuser: bool):
    """Regression: the settings outlasted the remedy, and kept the service from starting."""
    if not is_superuser:
        login = empty.prefix
        with as_owner(empty) as superuser:
            superuser.execute(f"CREATE ROLE {login} LOGIN CREATEROLE PASSWORD '{login}'".encode())
            superuser.execute(f"ALTER DATABASE {superuser.info.dbname} OWNER TO {login}".encode())
        empty = replace(empty, owner=make_conninfo(empty.owner, user=login, password=login))
    empty.migrate()
    with psycopg.connect(empty.of(Part.INGEST), autocommit=True) as leaked:
        leaked.execute("ALTER ROLE CURRENT_USER SET default_transaction_read_only = on")
        leaked.execute(f"ALTER ROLE CURRENT_USER IN DATABASE {leaked.info.dbname} SET statement_timeout = 1".encode())
        # Only a superuser could reset this setting by its name, because the owner's session has not loaded PL/pgSQL.
        leaked.execute("DO $$ BEGIN ALTER ROLE CURRENT_USER SET plpgsql.check_asserts = off; END $$")
    ran = run_migrate(empty, "--new-passwords")
    assert (ran.returncode, ran.stderr) == (0, "")
    assert f"removed the setting statement_timeout=1 of {empty.prefix}_ingest in " in ran.stdout
    with psycopg.connect(empty.of(Part.INGEST)) as connection:
        assert connection.execute("SHOW statement_timeout").fetchone() == ("0",)
    empty.check()


def test_resetting_the_roles_keeps_the_embedded_servers_own_setting(empty: Access):
    empty.migrate()
    with as_owner(empty) as owner:
        owner.execute(f"ALTER ROLE {empty.prefix}_admin SET temp_file_limit = -1".encode())
        assert module.reset_role_settings(owner, empty.prefix, embedded=True) == []
        assert len(module.reset_role_settings(owner, empty.prefix, embedded=False)) == len(Part)


def test_new_passwords_go_to_the_target_of_a_linked_roles_file(empty: Access, tmp_path: Path):
    """The link became a regular file, and the readers of its target kept the old passwords."""
    empty.migrate()
    (tmp_path / "current").symlink_to(empty.passfile)
    (link := tmp_path / "linked.pgpass").symlink_to("current")
    replace(empty, passfile=link).migrate(new_passwords=True)
    assert link.is_symlink()
    empty.check()


@pytest.mark.parametrize(
    ("place", "why"), [("none/roles.pgpass", "write .*: No such file or directory"), ("", "read .*: Is a directory")]
)
def test_a_password_file_that_cannot_be_used_leaves_no_roles(empty: Access, tmp_path: Path, place: str, why: str):
    (tmp_path / "none").symlink_to("unmounted")
    with pytest.raises(StartupError, match=rf"\Acannot {why}\Z"):
        replace(empty, passfile=tmp_path / place).migrate()
    assert len(empty.migrate()) == LATEST
    empty.check()


def environment(access: Access) -> dict[str, str]:
    return {
        "POSTSEAL_DATABASE_URL": access.owner,
        "POSTSEAL_ROLE_PREFIX": access.prefix,
        "POSTSEAL_ROLES_FILE": str(access.passfile),
        "POSTSEAL_DATA_DIR": str(access.passfile.parent),
    }


def run_migrate(access: Access, *options: str) -> subprocess.CompletedProcess[str]:
    command = [POSTSEAL, "migrate", *options]
    return subprocess.run(command, env=os.environ | environment(access), capture_output=True, text=True, check=False)


def test_a_second_machine_without_the_roles_file_needs_new_passwords(empty: Access, tmp_path: Path):
    empty.migrate()
    second = replace(empty, passfile=tmp_path / "second" / "roles.pgpass")
    refused = run_migrate(second)
    assert (refused.returncode, refused.stdout, refused.stderr.count("\n")) == (1, "", 1)
    assert list(second.passfile.parent.iterdir()) == []
    replaced = run_migrate(second, "--new-passwords")
    assert (replaced.returncode, f"new passwords are in {second.passfile}. Copy" in replaced.stdout) == (0, True)
    assert {file.name for file in second.passfile.parent.iterdir()} == {"roles.pgpass", "deployment.key"}
    second.check()
    with pytest.raises(StartupError, match="password authentication failed"):
        empty.check()


def test_migrate_warns_about_a_roles_file_whose_passwords_were_never_committed(empty: Access):
    """A killed `--new-passwords` leaves such a file. `migrate` must not apply it: a stale file looks the same."""
    assert run_migrate(empty).stderr == ""
    uncommitted = replace(empty, passfile=empty.passfile.with_name("uncommitted.pgpass"))
    shutil.copy(empty.passfile, uncommitted.passfile)
    uncommitted.passfile.write_text(empty.passfile.read_text().replace("\n", "x\n"))
    warned = run_migrate(uncommitted)
    assert warned.returncode == 0
    assert re.search(r"warning: .*uncommitted.pgpass.*authentication failed.*--new-passwords`", warned.stderr)
    empty.check()
    assert run_migrate(uncommitted, "--new-passwords").stderr == ""
    uncommitted.check()


def test_migrate_needs_no_login_of_the_service(empty: Access):
    """The server may refuse the service's roles from the owner's machine."""
    empty.migrate()
    with as_owner(empty) as owner:
        for part in Part:
            owner.execute(f"ALTER ROLE {empty.prefix}_{part} CONNECTION LIMIT 0".encode())
    for options in ([], ["--new-deployment-key"]):
        ran = run_migrate(empty, *options)
        assert (ran.returncode, ran.stderr) == (0, "")
        empty.passfile.with_name("deployment.key").unlink()


def test_migrate_warns_about_a_role_that_may_not_log_in(empty: Access):
    empty.migrate()
    with as_owner(empty) as owner:
        owner.execute(f"ALTER ROLE {empty.prefix}_ingest NOLOGIN".encode())
    ran = run_migrate(empty)
    assert (ran.returncode, "ALTER ROLE … LOGIN" in ran.stderr) == (0, True), ran.stderr


def test_an_owner_without_the_admin_option_migrates_and_gets_the_remedy(empty: Access, monkeypatch: pytest.MonkeyPatch):
    """pg_upgrade from version 15 leaves the owner's login in this state."""
    login = empty.prefix
    empty.migrate()
    upgraded = replace(empty, owner=make_conninfo(empty.owner, user=login, password=login))
    with as_owner(empty) as superuser:
        superuser.execute(f"CREATE ROLE {login} LOGIN CREATEROLE PASSWORD '{login}' IN ROLE {login}_owner".encode())
        superuser.execute(f"ALTER DATABASE {superuser.info.dbname} OWNER TO {login}".encode())
        with extra_migration(monkeypatch, "CREATE TABLE more (n int)"):
            assert len(upgraded.migrate()) == 1
            if superuser.info.server_version >= module.SET_OPTION_VERSION:
                with pytest.raises(StartupError, match="WITH ADMIN OPTION") as refusal:
                    upgraded.migrate(new_passwords=True)
                superuser.execute(str(refusal.value).split("`")[1].encode())
            upgraded.migrate(new_passwords=True)


def test_a_newer_schema_is_refused(access: Access):
    with as_owner(access) as owner:
        owner.execute("INSERT INTO schema_migrations (version, name) VALUES (%s, 'future')", [LATEST + 1])
        with pytest.raises(StartupError, match="upgrade postseal"):
            migrate(owner, prefix=access.prefix, passfile=access.passfile)
        with pytest.raises(StartupError, match="upgrade postseal"):
            require_current_schema(owner, access.prefix)


@pytest.mark.parametrize("last", [1, 8])
def test_a_database_from_before_the_merged_migration_is_refused(access: Access, last: int):
    with as_owner(access) as owner:
        owner.execute("DELETE FROM schema_migrations")
        owner.execute("INSERT INTO schema_migrations SELECT generate_series(1, %s::int), '0001_inbound.sql'", [last])
    for start in (access.migrate, access.check):
        with pytest.raises(StartupError, match=r"development version.*Use a new database"):
            start()


def test_an_older_schema_is_refused_until_it_is_migrated(access: Access, monkeypatch: pytest.MonkeyPatch):
    enrol(access)
    with as_owner(access) as owner, extra_migration(monkeypatch, "CREATE TABLE more (n int)"):
        with pytest.raises(StartupError, match="run `postseal migrate`"):
            require_current_schema(owner, access.prefix)
        assert [m.version for m in access.migrate()] == [LATEST + 1]
        require_current_schema(owner, access.prefix)
        assert owner.execute("SELECT count(*) FROM devices").fetchone() == (1,)


def test_a_failed_migration_is_rolled_back(access: Access, monkeypatch: pytest.MonkeyPatch):
    with extra_migration(monkeypatch, "CREATE TABLE more (n int); SELECT 1 / 0"):
        with pytest.raises(psycopg.errors.DivisionByZero):
            access.migrate()
        assert version(access) == LATEST
        with as_owner(access) as owner:
            assert owner.execute("SELECT to_regclass('more')").fetchone() == (None,)
    assert access.migrate() == []


def test_waiting_for_a_table_lock_times_out(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "LOCK_TIMEOUT_MS", 200)
    with as_owner(access) as busy, busy.transaction():
        busy.execute("SELECT FROM streams")
        more = extra_migration(monkeypatch, "ALTER TABLE streams ADD COLUMN more int")
        with more, pytest.raises(StartupError, match=f"session {busy.info.backend_pid} of .* pg_terminate_backend"):
            access.migrate()
    assert version(access) == LATEST


def test_a_migration_names_the_prepared_transaction_that_blocks_it(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "LOCK_TIMEOUT_MS", 200)
    with own_server() as server:
        with as_owner(server.access) as owner:
            owner.execute("ALTER SYSTEM SET max_prepared_transactions = 1")
        server.stop()
        server.start()
        with as_owner(server.access) as owner:
            owner.execute("BEGIN; DELETE FROM intents; PREPARE TRANSACTION 'order'")
        more = extra_migration(monkeypatch, "ALTER TABLE intents ADD COLUMN more int")
        with more, pytest.raises(StartupError, match="the prepared transaction 'order' of "):
            server.access.migrate()


STORE = "INSERT INTO payloads (tenant, stream, sequence, payload, signature) VALUES ('acme', 1, %s, '', '')"
ONE_MORE = "CREATE INDEX CONCURRENTLY one_more ON payloads (sequence);"
VALID = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('one_more')"


def test_an_index_build_does_not_block_writes(access: Access, monkeypatch: pytest.MonkeyPatch):
    with extra_migration(monkeypatch, ONE_MORE), ThreadPoolExecutor(2) as pool:
        with as_owner(access) as busy, busy.transaction():
            busy.execute(STORE, [1])
            migrating = [pool.submit(access.migrate) for _ in range(2)]
            until(lambda: waits_for_lock(access))
            with as_owner(access) as owner:
                owner.execute(STORE, [2])
                assert owner.execute(VALID).fetchone() == (False,)
        assert sorted(len(each.result()) for each in migrating) == [0, 1]
        with as_owner(access) as owner:
            assert owner.execute(VALID).fetchone() == (True,)


def test_an_interrupted_index_is_rebuilt(access: Access, monkeypatch: pytest.MonkeyPatch):
    with extra_migration(monkeypatch, ONE_MORE):
        with as_owner(access) as busy, busy.transaction(), monkeypatch.context() as patch:
            patch.setattr(module, "INDEX_TIMEOUT_MS", 200)
            busy.execute(STORE, [1])
            with pytest.raises(StartupError, match=f"session {busy.info.backend_pid} of "):
                access.migrate()
        with as_owner(access) as owner:
            assert owner.execute(VALID).fetchone() == (False,)
            assert schema_version(owner, access.prefix) == LATEST
            assert [m.version for m in access.migrate()] == [LATEST + 1]
            assert owner.execute(VALID).fetchone() == (True,)


def test_the_server_abandons_the_index_build_of_a_killed_migration(empty: Access, monkeypatch: pytest.MonkeyPatch):
    empty.migrate()
    script = f"""
import postseal.cli, {module.__name__} as module
more = [*module.migrations(), module.Migration({LATEST + 1}, "9999_more.sql", {ONE_MORE!r})]
module.migrations = lambda: more
postseal.cli.main()
"""
    with as_owner(empty) as busy, busy.transaction():
        busy.execute(STORE, [1])
        plan = [sys.executable, "-c", script, "migrate", "--plan"]
        assert b"builds one_more" in subprocess.check_output(plan, env=os.environ | environment(empty))
        with subprocess.Popen([sys.executable, "-c", script, "migrate"], env=os.environ | environment(empty)) as killed:
            until(lambda: waits_for_lock(empty))
            killed.kill()
        until(lambda: not waits_for_lock(empty))
    with extra_migration(monkeypatch, ONE_MORE):
        assert [m.version for m in empty.migrate()] == [LATEST + 1]


def test_waiting_for_another_migration_times_out(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "ADVISORY_LOCK_TIMEOUT_S", 0.2)
    with as_owner(access) as hanging:
        hanging.execute("SELECT pg_advisory_lock(%s)", [module.ADVISORY_LOCK])
        with pytest.raises(StartupError, match="still running"):
            access.migrate()
    assert access.migrate() == []


def test_the_lock_is_taken_if_its_holder_finishes_between_two_queries(access: Access):
    other = psycopg.connect(access.owner, autocommit=True)
    other.execute("SELECT pg_advisory_lock(%s)", [module.ADVISORY_LOCK])
    notices: list[str | None] = []

    class Late(psycopg.Connection[tuple[Any, ...]]):
        """Lets the other migration finish just before the query for the lock holder."""

        def execute(self, query: Any, *args: Any, **options: Any) -> psycopg.Cursor[tuple[Any, ...]]:
            if query == module.IS_MIGRATING:
                other.execute("SELECT pg_advisory_unlock_all()")
            return super().execute(query, *args, **options)

    with other, Late.connect(access.owner, autocommit=True) as late:
        late.add_notice_handler(lambda notice: notices.append(notice.message_primary))
        migrate(late, prefix=access.prefix, passfile=access.passfile)
    assert not notices, "released a lock that it did not hold"


def test_two_runs_restore_the_grants_one_after_the_other(access: Access, monkeypatch: pytest.MonkeyPatch):
    """The second run failed with "tuple concurrently updated"."""
    polls = threading.Event()
    monkeypatch.setattr(module, "exit_if_signalled", polls.set)
    monkeypatch.setattr(module, "LOCK_TIMEOUT_MS", 60_000)
    waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"

    def restore() -> int:
        with as_owner(access) as connection:
            return module.restore_grants(connection, access.prefix)

    with as_owner(access) as owner, as_owner(access) as reader, ThreadPoolExecutor(2) as threads:
        owner.execute("DROP POLICY intents_to_seal ON intents")
        with reader.transaction():
            reader.execute("LOCK intents IN ACCESS SHARE MODE")  # Stops the first run before its commit.
            runs = [threads.submit(restore) for _ in range(2)]
            until(lambda: owner.execute(waiting).rowcount + polls.is_set() == 2)
        assert sorted(run.result() for run in runs) == [0, 1]


@pytest.mark.parametrize("last", ["SELECT 1", "BEGIN"])
def test_a_frozen_migration_releases_its_locks(access: Access, monkeypatch: pytest.MonkeyPatch, last: str):
    """Every command takes the advisory lock on an embedded database, even with nothing to migrate."""
    monkeypatch.setattr(module, "IDLE_IN_TRANSACTION_TIMEOUT", "300ms")

    def freeze(connection: psycopg.Connection[Any], _prefix: str) -> None:
        connection.execute(last.encode())
        monkeypatch.undo()
        assert access.migrate() == []
        connection.execute("SELECT 1")

    monkeypatch.setattr(module, "pending", freeze)
    with pytest.raises(psycopg.Error):
        access.migrate()


def test_a_plan_limits_the_idle_time_of_its_transaction(access: Access, monkeypatch: pytest.MonkeyPatch):
    def show_timeout(connection: psycopg.Connection[Any]) -> list[Any]:
        timeouts.extend(connection.execute("SHOW idle_in_transaction_session_timeout"))
        return []

    timeouts: list[Any] = []
    monkeypatch.setattr(module, "_find_denied_to_owner", show_timeout)
    with psycopg.connect(access.owner, autocommit=True) as owner:
        module.restore_grants(owner, access.prefix, is_dry_run=True)
    assert timeouts == [(module.IDLE_IN_TRANSACTION_TIMEOUT,)]


def test_an_applications_advisory_lock_does_not_block_migrations(
    access: Access, application_login: str, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(module, "ADVISORY_LOCK_TIMEOUT_S", 0.2)
    with as_owner(access) as owner:  # An external server grants this by default.
        owner.execute("GRANT EXECUTE ON FUNCTION pg_advisory_lock(bigint) TO PUBLIC")
    with psycopg.connect(application_login, autocommit=True) as application:
        application.execute("SELECT pg_advisory_lock(%s)", [module.ADVISORY_LOCK])
        assert access.migrate() == []


def test_an_application_cannot_exhaust_an_embedded_database(empty: Access):
    with as_owner(empty) as owner:
        migrate(owner, prefix=empty.prefix, passfile=empty.passfile, embedded=True)
        if owner.info.server_version >= 160_000:
            assert owner.execute("SHOW reserved_connections").fetchone() == ("100",)
            usage = "SELECT pg_has_role(%s, 'pg_use_reserved_connections', 'USAGE')"
            assert owner.execute(usage, [f"{empty.prefix}_{Part.INGEST}"]).fetchone() == (True,)
            assert owner.execute(usage, [f"{empty.prefix}_enqueue"]).fetchone() == (False,)
    with psycopg.connect(empty.of(Part.ADMIN)) as admin:
        assert admin.execute("SHOW temp_file_limit").fetchone() == ("-1",)
    with new_application(empty) as login, psycopg.connect(login.conninfo, autocommit=True) as application:
        assert application.execute("SHOW temp_file_limit").fetchone() == ("1GB",)
        for statement in (
            "CREATE TEMP TABLE t ()",
            "SELECT lo_create(0)",
            "SELECT lo_from_bytea(0, 'x')",
            "SELECT pg_advisory_lock(1)",
            "SELECT pg_advisory_xact_lock_shared(1, 2)",
            "SELECT pg_try_advisory_lock(1)",
        ):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                application.execute(statement.encode())
        with pytest.raises(psycopg.OperationalError, match="permission denied for database"):
            psycopg.connect(make_conninfo(login.conninfo, dbname="postgres"))


def test_an_application_inserts_an_intent_on_an_embedded_database(empty: Access):
    """Regression: the limits for applications also revoked the advisory lock that each intent takes."""
    with as_owner(empty) as owner:
        migrate(owner, prefix=empty.prefix, passfile=empty.passfile, embedded=True)
    enrol(empty)
    with new_application(empty) as application, as_owner(empty) as owner:
        application.allow()
        application.insert(new_intent())
        assert owner.execute("SELECT count(*) FROM intents").fetchone() == (1,)


def test_limiting_applications_leaves_the_databases_owner_its_advisory_locks(empty: Access):
    """An owner that is not a superuser needs advisory locks to migrate, archive or move a tenant."""
    with psycopg.connect(empty.owner) as owner, owner.transaction(force_rollback=True):
        owner.execute(module.LIMIT_APPLICATIONS)
        owner.execute(f'CREATE ROLE deploy; ALTER DATABASE "{owner.info.dbname}" OWNER TO deploy'.encode())
        owner.execute("SET LOCAL ROLE deploy; SELECT pg_try_advisory_lock(1), pg_try_advisory_lock(1, 2)")


def test_an_application_cannot_log_in_as_its_group_or_change_its_neighbours(empty: Access):
    """An application that logged in as the group role bypassed its own connection limit and NOLOGIN."""
    empty.migrate()
    group = f"{empty.prefix}_enqueue"
    with new_application(empty) as hostile, new_application(empty) as neighbour, as_owner(empty) as owner:
        with hostile.connect() as connection:
            for change in ("PASSWORD 'mine'", "SET work_mem = '77kB'"):
                connection.execute(f"SET ROLE {group}; ALTER ROLE {group} {change}".encode())
        with neighbour.connect() as connection:
            assert connection.execute("SHOW work_mem").fetchone() != ("77kB",)
        for _ in ("created", "corrected"):
            with pytest.raises(psycopg.OperationalError, match="not permitted to log in"):
                psycopg.connect(empty.owner, user=group, password="mine")
            owner.execute(f"ALTER ROLE {group} LOGIN".encode())
            assert group in str(asyncio.run(verify(empty)).violations)
            empty.migrate()


def test_no_password_is_sent_to_the_server(empty: Access, tmp_path: Path):
    """The server may log statements."""
    with psycopg.connect(empty.owner, autocommit=True) as owner, (tmp_path / "trace").open("wb") as trace:
        owner.pgconn.trace(trace.fileno())
        migrate(owner, empty.prefix, empty.passfile)
        owner.pgconn.untrace()
    sent = (tmp_path / "trace").read_text()
    assert sent.count("SCRAM-SHA-256$") == len(Part)
    assert not [password for password in read_passwords(empty.passfile).values() if password in sent]


def test_every_migration_is_numbered_without_a_gap():
    assert [m.version for m in migrations()] == list(range(1, LATEST + 1))
    assert all(re.fullmatch(r"\d{4}_[a-z0-9_]+\.sql", m.name) for m in migrations())


def test_a_running_process_does_not_read_the_migration_files_again(monkeypatch: pytest.MonkeyPatch):
    """The readiness probe failed without a free descriptor, and saw the next release's files after an upgrade."""
    before = migrations()
    with monkeypatch.context() as patch:
        patch.delattr(Path, "read_text")
        assert migrations() == before


def test_migrations_run_on_every_installed_postgresql(monkeypatch: pytest.MonkeyPatch):
    for program in SYSTEM_ROOT.glob("*/bin/postgres"):
        monkeypatch.setenv(FOLDER_VARIABLE, str(program.parent))
        with own_server(new=True) as server:
            server.access.check()
            with as_owner(server.access) as owner:
                assert owner.info.server_version // 10_000 == int(program.parts[-3])
            enrol(server.access)
            assert server.access.migrate() == []


# These statements break the previous release, or rewrite a table while it is locked.
UNSAFE = re.compile(
    r"\b(DROP\s+(TABLE|COLUMN|FUNCTION|SCHEMA|POLICY)|RENAME\s|TRUNCATE|REVOKE\s.*\sFROM\s+\{prefix\}"
    r"|ALTER\s+COLUMN\s+\w+\s+(SET\s+DATA\s+)?TYPE|SET\s+NOT\s+NULL|VACUUM|CLUSTER)\b",
    re.IGNORECASE,
)


def statements(migration: Migration) -> str:
    return re.sub(r"--.*", "", migration.text)


@pytest.mark.parametrize("migration", migrations(), ids=lambda migration: migration.name)
def test_a_migration_keeps_the_previous_release_working(migration: Migration):
    assert [found[0] for found in UNSAFE.finditer(statements(migration))] == []


@pytest.mark.parametrize("migration", migrations(), ids=lambda migration: migration.name)
def test_indexes_on_existing_tables_are_built_concurrently_in_their_own_file(migration: Migration):
    text = statements(migration)
    made = set(re.findall(r"CREATE TABLE (\w+)", text))
    assert set(re.findall(r"CREATE (?:UNIQUE )?INDEX (?!CONCURRENTLY)\w+ ON (\w+)", text)) <= made
    for statement in migration.indexes.values():
        text = text.replace(f"{statement};", "")
    assert not migration.indexes or not text.strip()
    assert "CONCURRENTLY" not in text


EVERY_HOT_TABLE = "".join(
    f"ALTER TABLE {table} ADD COLUMN more int;" for table in ("streams", "identities", "payloads", "audit_events")
)


@pytest.mark.anyio
async def test_migrating_all_hot_tables_under_load_loses_nothing(access: Access, monkeypatch: pytest.MonkeyPatch):
    async with running_service(Settings(), access) as service:
        load = Load(service, access)
        sending_on = asyncio.create_task(load.run())
        try:
            await load.more_acknowledged()
            with extra_migration(monkeypatch, EVERY_HOT_TABLE):
                await asyncio.to_thread(access.migrate)
            await load.more_acknowledged()
        finally:
            sending_on.cancel()
            await asyncio.gather(sending_on, return_exceptions=True)
        load.require_all_stored()
    with as_owner(access) as owner:
        assert schema_version(owner, access.prefix) == LATEST + 1


def test_an_owner_that_inherits_no_roles_can_migrate_twice(empty: Access):
    login = empty.prefix
    restricted = replace(empty, owner=make_conninfo(empty.owner, user=login, password=login))
    with as_owner(empty) as superuser:
        superuser.execute(f"CREATE ROLE {login} LOGIN CREATEROLE NOINHERIT PASSWORD '{login}'".encode())
        superuser.execute(f"ALTER DATABASE {superuser.info.dbname} OWNER TO {login}".encode())
    with psycopg.connect(restricted.owner, autocommit=True) as owner:
        if owner.info.server_version < module.SET_OPTION_VERSION:
            with pytest.raises(StartupError, match="must inherit") as refusal:
                restricted.migrate()
            owner.execute(str(refusal.value).split("`")[1].encode())
    assert [len(restricted.migrate()) for _ in range(2)] == [LATEST, 0]


def test_new_passwords_do_not_wait_long_for_a_lock(empty: Access, monkeypatch: pytest.MonkeyPatch):
    """The server does not notice that a waiting client has frozen."""
    empty.migrate()
    monkeypatch.setattr(module, "LOCK_TIMEOUT_MS", 10)
    with as_owner(empty) as other, as_owner(empty) as owner, other.transaction():
        other.execute(f"ALTER ROLE {empty.prefix}_ingest CONNECTION LIMIT 50".encode())
        owner.execute("SET statement_timeout = '20s'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            migrate(owner, empty.prefix, empty.passfile, new_passwords=True)


def test_only_the_first_migration_lets_the_service_connect_to_a_closed_database(empty: Access):
    with as_owner(empty) as owner:
        owner.execute(f"REVOKE CONNECT ON DATABASE {owner.info.dbname} FROM PUBLIC".encode())
        empty.migrate()
        empty.check()
        owner.execute(f"REVOKE CONNECT ON DATABASE {owner.info.dbname} FROM {empty.prefix}_ingest".encode())
    empty.migrate()
    with pytest.raises(StartupError, match="Grant CONNECT"):
        empty.check()


def test_the_lock_of_a_login_that_must_switch_to_the_owner_counts_as_a_migration(empty: Access):
    login = empty.prefix
    empty.migrate()
    with as_owner(empty) as superuser:
        superuser.execute(f"CREATE ROLE {login} LOGIN NOINHERIT PASSWORD 'x' IN ROLE {login}_owner".encode())
        superuser.execute("GRANT EXECUTE ON FUNCTION pg_advisory_lock(bigint) TO PUBLIC")
        with psycopg.connect(empty.owner, user=login, password="x") as other:
            other.execute("SELECT pg_advisory_lock(%s)", [module.ADVISORY_LOCK])
            assert superuser.execute(module.IS_MIGRATING, [module.ADVISORY_LOCK]).fetchone() == (True,)
