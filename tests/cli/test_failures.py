"""A failed command exits with 1 and prints one actionable line without secrets."""

import re
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from ran import Cli

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.embedded import MAX_CONNECTIONS
from postseal.service.compose import connections_per_process
from postseal.settings import Settings

CANARY = "c4nary-pa55word"


def no_server(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """No server listens on the port."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    environment.setenv("POSTSEAL_DATABASE_URL", f"postgresql://u:{CANARY}@127.0.0.1:{port}/d")
    return "cannot reach the database: .*refused"


def no_database(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The server has no such database."""
    environment.setenv("POSTSEAL_DATABASE_URL", make_conninfo(access.owner, dbname="nope"))
    return 'cannot reach the database: .*"nope" does not exist'


def wrong_password(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The roles file has the wrong password."""
    file = folder / "roles.pgpass"
    file.write_text("".join(f"*:*:*:postseal_{part}:{CANARY}\n" for part in ("ingest", "admin")))
    file.chmod(0o600)
    environment.setenv("POSTSEAL_ROLES_FILE", str(file))
    return "cannot reach the database: .*password authentication failed for user .postseal_admin."


def malformed_url(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A URL that libpq cannot parse."""
    environment.setenv("POSTSEAL_DATABASE_URL", f"postgresql://u:{CANARY}@[host/d")
    return r"the database URL cannot be read; write postgresql://user@host/name"


def no_roles(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The roles file is missing because `migrate` never ran here."""
    environment.setenv("POSTSEAL_ROLES_FILE", str(folder / "none.pgpass"))
    return "none.pgpass has no passwords of the service's roles: run `postseal migrate`"


def older_schema(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A migration is missing."""
    with as_owner(access) as owner:
        owner.execute("DELETE FROM schema_migrations")
    return "the database's schema is older than this release: run `postseal migrate`"


def newer_schema(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A later release migrated the database."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO schema_migrations VALUES (9999, 'later')")
    return "the database's schema has version 9999, newer than .*: upgrade postseal"


def not_durable(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """Commits can be lost."""
    database = sql.Identifier(str(conninfo_to_dict(access.owner)["dbname"]))
    with as_owner(access) as owner:
        owner.execute(sql.SQL("ALTER DATABASE {} SET synchronous_commit = off").format(database))
    return "PostgreSQL runs with synchronous_commit off, so commits can be lost: turn it on"


def not_durable_for_a_part(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """Durability is off only for the role that commits envelopes."""
    database = sql.Identifier(str(conninfo_to_dict(access.owner)["dbname"]))
    role = sql.Identifier(f"{access.prefix}_ingest")
    with as_owner(access) as owner:
        owner.execute(sql.SQL("ALTER ROLE {} IN DATABASE {} SET synchronous_commit = off").format(role, database))
    return "PostgreSQL runs with synchronous_commit off, so commits can be lost: turn it on"


def bad_setting(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A setting has an invalid number."""
    environment.setenv("POSTSEAL_WINDOW", CANARY)
    return "setting window is not valid: expected a whole number"


def turns_too_short(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The time limit is too short for a push that uses its full timeout."""
    environment.setenv("POSTSEAL_BATCH_TIMEOUT_S", str(Settings().send_timeout_s))
    return "setting batch_timeout_s is not valid: it must be more than send_timeout_s"


def nobodys_folder(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A path in the home folder of an unknown user."""
    environment.setenv("POSTSEAL_KINDS_DIR", "~no-such-user/kinds")
    return "setting kinds_dir is not valid: there is no home folder for its `~`"


def unknown_setting(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The settings file has an unknown key."""
    file = folder / "postseal.toml"
    file.write_text(f'databaseurl = "{CANARY}"\n')
    environment.setenv("POSTSEAL_CONFIG", str(file))
    return "unknown setting 'databaseurl'"


def misspelt_variable(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """An environment variable has a typo."""
    environment.setenv("POSTSEAL_DATABSE_URL", CANARY)
    return "the variable POSTSEAL_DATABSE_URL is not a setting: correct or remove it"


def no_settings_file(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The settings file is missing."""
    environment.setenv("POSTSEAL_CONFIG", str(folder / "none.toml"))
    return "cannot read the settings file .*none.toml: No such file or directory"


def no_toml(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """The settings file is not TOML."""
    file = folder / "postseal.toml"
    file.write_text(f"password {CANARY}")
    environment.setenv("POSTSEAL_CONFIG", str(file))
    return "the settings file .*postseal.toml is not valid TOML"


def no_folder(access: Access, environment: pytest.MonkeyPatch, folder: Path) -> str:
    """A file blocks the path of a folder."""
    environment.delenv("POSTSEAL_DATABASE_URL")
    (folder / "file").write_text("")
    environment.setenv("POSTSEAL_DATA_DIR", str(folder / "file" / "home"))
    return "cannot use .*/file/home: .*choose another --data-dir"


Hindrance = Callable[[Access, pytest.MonkeyPatch, Path], str]
HINDRANCES = [
    no_server,
    no_database,
    wrong_password,
    malformed_url,
    no_roles,
    older_schema,
    newer_schema,
    not_durable,
    not_durable_for_a_part,
    bad_setting,
    turns_too_short,
    nobodys_folder,
    unknown_setting,
    misspelt_variable,
    no_settings_file,
    no_toml,
    no_folder,
]


@pytest.mark.parametrize("arguments", [("tenant", "list"), ("serve", "--port", "0")], ids=["tenant list", "serve"])
@pytest.mark.parametrize("hindrance", HINDRANCES, ids=lambda hindrance: hindrance.__name__)
def test_startup_failure_is_one_line_without_passwords(
    on_database: Cli,
    access: Access,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    hindrance: Hindrance,
    arguments: tuple[str, ...],
) -> None:
    line = hindrance(access, monkeypatch, tmp_path)
    monkeypatch.setenv("POSTSEAL_LOG_LEVEL", "error")
    ran = on_database(*arguments)
    assert CANARY not in ran.out + ran.err
    assert re.search(line, ran.why)


def test_port_in_use_is_reported_before_startup(on_database: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTSEAL_LOG_LEVEL", "error")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        why = on_database("serve", "--port", port).why
    assert why.startswith(f"postseal: cannot listen on 127.0.0.1 port {port}: Address already in use")


def test_too_many_processes_for_the_embedded_database_fail_startup(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """The number that the error suggests does fit."""
    monkeypatch.setenv("POSTSEAL_DATA_DIR", str(tmp_path / "home"))
    monkeypatch.setenv("POSTSEAL_LOG_LEVEL", "error")
    why = cli("serve", "--port", "0", "--processes", 64).why
    found = re.search(r"has connections for (\d+) processes with commit_connections 1", why)
    assert found
    assert int(found[1]) * connections_per_process(Settings()) < MAX_CONNECTIONS
    assert not (tmp_path / "home").exists()


def test_wrong_password_in_the_url_is_not_printed(cli: Cli, access: Access) -> None:
    """`migrate` connects with the owner's login from the URL."""
    url = make_conninfo(access.owner, password=CANARY)
    ran = cli("migrate", "--database-url", url)
    assert "password authentication failed" in ran.why
    assert CANARY not in ran.err


def test_lock_timeout_reports_an_unknown_outcome(on_database: Cli, access: Access) -> None:
    on_database("tenant", "create", "acme")
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE projects")
        assert "The outcome is unknown" in on_database("project", "create", "acme", "apollo").why


def test_database_error_omits_row_data(on_database: Cli, access: Access) -> None:
    """Only the primary message is printed, because the details quote whole rows."""
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE tenants ADD CONSTRAINT forbidden CHECK (tenant <> 'acme')")
    why = on_database("tenant", "create", "acme").why
    assert "the database refused" in why
    assert "forbidden" in why
    assert "Failing row" not in why


def test_echoed_input_is_escaped_and_truncated(on_database: Cli, tmp_path: Path) -> None:
    """Undecodable arguments are refused at startup."""
    assert r"\x1b[31mred" in on_database("restore", "--from", "\x1b[31mred").why
    assert len(on_database("tenant", "create", "x" * 100_000).why) < 3_000
    archive = tmp_path / "\udcff"
    assert on_database("backup", "--to", archive).code == 2
    assert not archive.exists()
    assert on_database("device", "invite", "acme", "d1", "--project", "p", "--project", "\udcff").code == 2


@pytest.mark.parametrize(
    "arguments",
    [
        ("tenant", "create"),
        ("tenant", "destroy", "acme"),
        ("nonsense",),
        ("tenant", "list", "--yaml"),
        ("device", "invite", "acme", "d1"),
        ("credential", "create", "acme", "--role", "king", "--project", "p"),
        ("stream", "raise-floor", "acme", "p", "d1", "0", "--reason", "x"),
        ("serve", "--port", "70000"),
    ],
)
def test_usage_error_exits_with_2_before_connecting(cli: Cli, arguments: tuple[str, ...]) -> None:
    ran = cli(*arguments)
    assert (ran.code, ran.out) == (2, "")
    assert "--help" in ran.err
