"""A failed command exits with 1 and prints one actionable line without secrets."""

import asyncio
import errno
import io
import os
import re
import socket
import subprocess
import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Any, LiteralString
from unittest.mock import Mock

import pytest
from psycopg import OperationalError, sql
from psycopg.conninfo import make_conninfo
from running import POSTSEAL, on

from fleet import as_owner, enrol
from postseal.cli import SecretFilter
from postseal.cli.command import Session
from postseal.cli.output import one_line_errors, print_record
from postseal.database import migrate
from postseal.database.access import Access
from postseal.database.pool import Database, Part, connect
from postseal.database.postmaster import MAX_CONNECTIONS
from postseal.service.compose import connections_per_process
from postseal.settings import Settings
from postseal.wire.envelope import decode_json
from ran import Cli

CANARY = "c4nary-pa55word"


def assert_startup_fails(cli: Cli, monkeypatch: pytest.MonkeyPatch, message: str) -> None:
    monkeypatch.setenv("POSTSEAL_LOG_LEVEL", "error")
    for words in (("sweep", "--dry-run") if "off" in message else ("tenant", "list"), ("serve", "--port", 0)):
        why = cli(*words).why
        assert re.search(message, why)
        assert CANARY not in why


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("DATABASE_URL", f"postgresql://u:{CANARY}@127.0.0.1:1/d", "cannot reach the database: .*refused"),
        ("DATABASE_URL", "{owner} dbname=nope", 'cannot reach the database: .*"nope" does not exist'),
        ("DATABASE_URL", f"postgresql://u:{CANARY}@[host/d", "the database URL cannot be read; write postgresql://"),
        ("DATABASE_URL", f"postgresql://u:p@{CANARY}@127.0.0.1:1/d", "in a password as %40"),
        ("DATABASE_URL", f"postgresql://localhost:1/{CANARY}@127.0.0.1/d", "in a password as %40"),
        ("DATABASE_URL", f"postgresql://127.0.0.1:{CANARY}/d", "check the port"),
        ("DATABASE_URL", f"postgresql://u:a#b:{CANARY}@127.0.0.1:1/d?application_name=a%40b", "refused"),
        ("DATABASE_URL", f"postgresql://u:a@{CANARY}?sslmode=x@127.0.0.1", "in a password as %40"),
        ("DATABASE_URL", f"postgresql://u%3A{CANARY}@127.0.0.1:1/d", "user name contains a colon"),
        ("DATABASE_URL", "postgresql://db..example/d", "host name has an empty or invalid part"),
        ("DATABASE_URL", "postgresql://u:%ff@127.0.0.1:1/d", "the database URL cannot be read"),
        ("ROLES_FILE", "wrong.pgpass", "password authentication failed for user .postseal_admin.*--new-passwords"),
        ("ROLES_FILE", "none.pgpass", "none.pgpass has no passwords of the service's roles: run `postseal migrate`"),
        ("WINDOW", CANARY, "setting window is not valid: expected a whole number"),
        ("KINDS_DIR", "~no-such-user/kinds", "setting kinds_dir is not valid: there is no home folder for its `~`"),
        ("DATABSE_URL", CANARY, "the variable POSTSEAL_DATABSE_URL is not a setting: correct or remove it"),
        ("CONFIG", "typo.toml", "unknown setting 'databaseurl'"),
        ("CONFIG", "none.toml", "cannot read the settings file none.toml: No such file or directory"),
        ("CONFIG", "wrong.pgpass", "the settings file wrong.pgpass is not valid TOML: check line 1"),
        ("CONSOLE_URL", "https://example.net/", "expected a URL without a path or a final slash"),
        ("DATA_DIR", "/dev/null/home", "cannot use /dev/null/home: .*choose another --data-dir"),
    ],
)
def test_a_wrong_setting_fails_startup(
    cli: Cli,
    shared_access: Access,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    variable: str,
    value: str,
    message: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("typo.toml").write_text(f'databaseurl = "{CANARY}"')
    Path("wrong.pgpass").write_text("".join(f"*:*:*:postseal_{part}:{CANARY}\n" for part in ("ingest", "admin")))
    Path("wrong.pgpass").chmod(0o600)
    environment = {} if variable == "DATA_DIR" else on(shared_access)
    for name, text in (environment | {f"POSTSEAL_{variable}": value.format(owner=shared_access.owner)}).items():
        monkeypatch.setenv(name, text)
    assert_startup_fails(cli, monkeypatch, message)


@pytest.mark.parametrize(
    ("statement", "message"),
    [
        ("DROP SCHEMA postseal CASCADE", "no postseal schema.*`postseal restore`"),
        ("DELETE FROM schema_migrations", "schema is older than this release: run `postseal migrate`"),
        ("INSERT INTO schema_migrations VALUES (9999, 'later')", "version 9999, newer than .*: upgrade postseal"),
        ("ALTER DATABASE {} SET synchronous_commit = off", "synchronous_commit off, so commits can be lost"),
        ("ALTER ROLE postseal_ingest IN DATABASE {} SET synchronous_commit = off", "synchronous_commit off"),
    ],
)
def test_an_unsuitable_database_fails_startup(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, statement: LiteralString, message: str
) -> None:
    with as_owner(access) as owner:
        owner.execute(sql.SQL(statement).format(sql.Identifier(owner.info.dbname)))
    assert_startup_fails(on_database, monkeypatch, message)


@pytest.mark.parametrize("cause", ["off", "unlogged"])
def test_a_credential_can_be_revoked_while_commits_are_not_durable(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    """The command refused to run while a setting was off, and did not mention an unlogged table."""
    enrol(access)
    with as_owner(access) as owner:
        if cause == "off":  # The embedded server's `fsync` cannot be changed.
            monkeypatch.setattr(migrate, "SETTINGS_OFF", migrate.SETTINGS_OFF.replace("fsync", "zero_damaged_pages"))
        else:
            owner.execute("ALTER TABLE queue SET UNLOGGED")
    ran = on_database("credential", "revoke", "acme", "--all", "--yes")
    assert (ran.code, ran.out) == (0, "1 revoked\n")
    assert re.search(f"{cause}, so", ran.err)


def test_a_credential_can_be_revoked_while_other_roles_cannot_connect(
    cli: Cli, empty: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in (on(empty) | {"POSTSEAL_ROLE_PREFIX": empty.prefix}).items():
        monkeypatch.setenv(name, value)
    empty.migrate()
    enrol(empty, "d1")
    with as_owner(empty) as owner:
        for part in (Part.INGEST, Part.DELIVERY):
            owner.execute(f"ALTER ROLE {empty.prefix}_{part} CONNECTION LIMIT 0".encode())
    assert cli("credential", "revoke", "acme", "--all", "--yes").code == 0


def test_a_change_warns_while_the_database_is_behind(on_database: Cli, access: Access) -> None:
    """Regression: a legal hold went to an old primary without a word, and was gone when the new one returned."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) VALUES (1, 'another server')")
    assert on_database("hold", "list", "acme").err == ""
    ran = on_database("hold", "place", "acme", "case-1", "--reason", "a claim")
    assert (ran.code, "old primary" in ran.err) == (0, True)
    assert on_database("recover").code == 0
    assert on_database("hold", "place", "acme", "case-2", "--reason", "a claim").err == ""


def test_a_backup_of_a_database_that_is_behind_exits_with_3(on_database: Cli, access: Access, tmp_path: Path) -> None:
    """Regression: the daily timer counted a success, and deleted the earlier backups that had the lost changes."""
    with as_owner(access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) VALUES (1, 'another server')")
    ran = on_database("backup", "--to", tmp_path / "behind")
    assert (ran.code, "old primary" in ran.err, "sha256" in ran.out) == (3, True, True)
    assert on_database("recover").code == 0
    assert on_database("backup", "--to", tmp_path / "recovered").code == 0


@pytest.mark.parametrize("sqlstate", ["42501", "55P03"], ids=["missing privilege", "lock timeout"])
def test_a_change_succeeds_although_the_timeline_cannot_be_read(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, sqlstate: str
) -> None:
    enrol(access)
    monkeypatch.setattr("postseal.delivery.failover.READ_TIMELINE", f"DO $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$")
    assert on_database("credential", "revoke", "acme", "--all", "--yes").out == "1 revoked\n"


def test_port_in_use_is_reported_before_startup(on_database: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("POSTSEAL_LOG_LEVEL", "error")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        why = on_database("serve", "--port", port).why
    assert why.startswith(f"postseal: cannot listen on 127.0.0.1 port {port}: Address already in use")
    assert "--port" in why


def test_invalid_json_names_the_argument(cli: Cli) -> None:
    assert "argument JSON: " in cli("command", "send", "acme", "apollo", "d1", "acme.fan", "{'on':1}").err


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
    assert "roles file" not in ran.why
    assert CANARY not in ran.err


def test_an_expired_password_gets_advice_that_works(cli: Cli, empty: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    """New passwords do not move the expiry. The sweep's login is first used by its pool, which only times out."""
    empty.migrate()
    for name, text in (on(empty) | {"POSTSEAL_ROLE_PREFIX": empty.prefix}).items():
        monkeypatch.setenv(name, text)
    for command in ("tenant list", "sweep --dry-run"):
        role = f"{empty.prefix}_{'sweep' if 'sweep' in command else 'admin'}"
        with as_owner(empty) as owner:
            owner.execute(f"ALTER ROLE {role} VALID UNTIL '2000-01-01'".encode())
            why = cli(*command.split()).why
            assert "outcome is unknown" not in why
            advice = re.search("cannot reach the database: .*password authentication failed.*`(ALTER ROLE .+?)`", why)
            assert advice, why
            owner.execute(advice[1].encode())
        assert cli(*command.split()).code == 0


def test_a_refused_login_of_the_owner_has_no_unknown_outcome(
    access: Access, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit), one_line_errors():
        asyncio.run(connect(make_conninfo(access.owner, password=CANARY), prepare=False))
    expected = r'postseal: cannot reach the database: .* failed for user "\w+"\. Check the user [^.]*\n'
    assert re.fullmatch(expected, capsys.readouterr().err)


def test_a_refused_login_after_earlier_work_has_an_unknown_outcome(
    empty: Access, capsys: pytest.CaptureFixture[str]
) -> None:
    """A command can have several transactions, and the earlier ones stay committed."""

    async def work() -> None:
        async with Database(empty.of(Part.SWEEP), prepare=False, size=1) as database:
            await database.transact(lambda connection: connection.execute("SELECT"), tenant=None)
            with as_owner(empty) as owner:
                owner.execute(f"ALTER ROLE {empty.prefix}_sweep NOLOGIN".encode())
                end = "SELECT pg_terminate_backend(pid, 30000) FROM pg_stat_activity WHERE usename = %s"
                owner.execute(end, [f"{empty.prefix}_sweep"])
            await database.transact(lambda connection: connection.execute("SELECT"), tenant=None)

    empty.migrate()
    with pytest.raises(SystemExit), one_line_errors():
        asyncio.run(work())
    assert "outcome is unknown" in capsys.readouterr().err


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
    "line",
    [
        "nonsense",
        "tenant create",
        "tenant list --yaml",
        "serve --port 70000",
        "device invite acme d1",
        "credential create acme --role device --project p",
        "stream raise-floor acme p d1 0 --reason x",
        "audit list acme --outcome typo",
        "audit list acme --reason typo",
        "key rotate acme d1",
        f"key rotate acme --public-key {'A' * 43}",
        f"key register acme d1 --public-key {'=' * 43}",
        "key rotate acme --overlap-hours -1",
        "key list acme --signing --device d1",
        f"key revoke acme {'A' * 43} --no-such-option",
        "retention set acme",
        "retention set acme --days 0",
        "retention set acme --days 1 --default",
        "hold place acme case",
    ],
)
def test_usage_error_exits_with_2_before_connecting(cli: Cli, line: str) -> None:
    ran = cli(*line.split(), "--database-url", "postgresql://127.0.0.1:1/none")
    assert (ran.code, ran.out) == (2, "")
    assert "--help" in ran.err


@pytest.mark.parametrize("encoding", ["LATIN1", "SQL_ASCII"])
def test_a_database_in_another_encoding_is_refused(
    on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch, encoding: str
) -> None:
    with as_owner(access) as owner:
        name = f"{owner.info.dbname}_other"
        owner.execute(f"CREATE DATABASE {name} TEMPLATE template0 ENCODING {encoding!r} LOCALE 'C'".encode())
        try:
            monkeypatch.setenv("POSTSEAL_DATABASE_URL", make_conninfo(access.owner, dbname=name))
            assert f"encoding {encoding}, but postseal needs UTF8" in on_database("migrate").why
            assert_startup_fails(on_database, monkeypatch, "needs UTF8")
        finally:
            owner.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())


@pytest.mark.parametrize(
    "command",
    [("tenant", "list", "--config"), ("verify", "--signatures"), ("device", "status")],
    ids=["setting", "server command", "device command"],
)
def test_a_misplaced_secret_is_not_echoed(command: tuple[str, ...]) -> None:
    secret = "c4nary" * 4
    kinds = (f"ps_{'0' * 32}_", "pse_", "psf_", "whsec_", "password=")
    misplaced = " ".join([*(kind + secret for kind in kinds), f"postgresql://u:p@/{secret}@h/d"])
    misplaced += f" -----BEGIN PRIVATE KEY-----\n{secret}\n-----END PRIVATE KEY-----"
    ran = subprocess.run([POSTSEAL, *command, misplaced], capture_output=True, text=True, check=False)
    assert ran.stderr.count("***") == len(kinds) + 2
    assert "c4nary" not in ran.stderr


@pytest.mark.parametrize(
    ("command", "encoding"),
    [
        pytest.param(("tenant", "list"), "ascii", id="server argument"),
        pytest.param(("device", "status"), "utf-8", id="device argument"),
        pytest.param((), "utf-8", id="server command"),
        pytest.param(("device", "outbox"), "ascii", id="device command"),
        pytest.param(("verify", "--signatures"), "ascii", id="server value"),
    ],
)
def test_a_usage_error_masks_secrets_in_any_form(command: tuple[str, ...], encoding: str) -> None:
    """Regression: the parser wrote past the filter if stderr was ASCII, and the filter missed these forms."""
    token = ("c4nary" * 8)[:43]
    misplaced = [
        "https://user:a 'c4nary\" \\@host",
        f"https://user:{token * 7}@host",
        "user:c4nary@host:3128",
        "https://host/a",
        "https://host/a/c4nary'\"",
        "https://user:c4nary@host?c4nary",
        "nats://c4nary@host",
        "nats://c4nary1@host:4222,nats://c4nary2@other:4222",
        "host=db password = 'a c4nary'",
        "PGPASSWORD=c4nary",
        f"psl_{token}",
        *(f"{before}{kind}{token}" for before in ("\n", "c") for kind in ("pse_", "psf_", "whsec_", f"ps_{'0' * 32}_")),
    ]
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    ran = subprocess.run([POSTSEAL, *command, *misplaced], capture_output=True, text=True, check=False, env=environment)
    assert (ran.returncode, "***" in ran.stderr) == (2, True)
    assert "c4nary" not in ran.stderr


def test_a_wrong_choice_lists_the_choices(cli: Cli) -> None:
    assert "--signatures: invalid choice: 'x' (choose from 'all'," in cli("verify", "--signatures", "x").err


def test_json_in_an_argument_is_not_taken_for_a_login(monkeypatch: pytest.MonkeyPatch) -> None:
    data, stderr = '{"n":1,"to":"ann@example.com"}', io.StringIO()
    monkeypatch.setattr("sys.argv", ["postseal", data, "nats://c4nary@host"])
    SecretFilter(stderr).write(f"{data} nats://c4nary@host")
    assert stderr.getvalue() == f"{data} nats://***@host"


def test_a_large_argument_does_not_delay_the_start(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the search for secrets took quadratic time, which would be hours for these arguments."""
    monkeypatch.setattr("sys.argv", ["postseal", "a:" * 2_000_000, "http://" + "a@" * 1_000_000])
    assert SecretFilter(io.StringIO()).write("text") == 4


DATABASE_ERRORS = [
    ("RAISE insufficient_privilege", "refused: insufficient_privilege. Use the login that owns the database"),
    ("RAISE lock_not_available", "refused: lock_not_available. Another session holds the lock"),
    ("RAISE query_canceled", "refused: query_canceled. Check the database's load, then try again"),
    ("RAISE deadlock_detected", "refused: deadlock_detected. Try again"),
    ("RAISE disk_full", "refused: disk_full. The database's disk is full. Free some space"),
    ("RAISE io_error", "refused: io_error. See PostgreSQL's log"),
    ("PERFORM pg_terminate_backend(pg_backend_pid())", "lost the connection to the database: .+ try again"),
]


def test_a_database_error_has_its_cause_and_a_remedy(on_database: Cli, access: Access) -> None:
    for action, message in DATABASE_ERRORS:
        with as_owner(access) as owner:
            body = f"BEGIN {action}; END"
            owner.execute(f"CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql AS '{body}'".encode())
            owner.execute("CREATE OR REPLACE TRIGGER fail BEFORE INSERT ON tenants EXECUTE FUNCTION fail()")
        assert re.search(message, on_database("tenant", "create", "acme").why)


def test_a_full_disk_is_reported_with_a_remedy(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit), one_line_errors():
        raise OSError(errno.ENOSPC, "No space left on device")
    assert "Free some space (`df -h`) or inodes" in capsys.readouterr().err


@pytest.mark.parametrize(
    "command",
    [
        "backup --data-dir /dev/null --to",
        "restore --data-dir /dev/null --from",
        "serve --data-dir /dev/null --host",
        "echo --keys none --kinds",
        "echo --keys none --host",
    ],
)
def test_an_empty_option_names_neither_the_working_directory_nor_every_address(cli: Cli, command: str) -> None:
    ran = cli(*command.split(), "")
    assert ran.code == 2
    assert f"{command.rsplit(maxsplit=1)[-1]}: The value is empty" in ran.err


@pytest.mark.parametrize("embedded", ["--config", "--to"])
def test_a_move_does_not_silently_lose_libpq_variables(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, embedded: str
) -> None:
    """Opening the embedded cell removes them, so the external cell was reached without its TLS mode."""
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv("PGPASSWORD", CANARY)
    monkeypatch.delenv("POSTSEAL_DATABASE_URL", raising=False)
    monkeypatch.delenv("POSTSEAL_DATA_DIR")
    files = {option: tmp_path / option for option in ("--config", "--to")}
    for option, file in files.items():
        url = "" if option == embedded else 'database_url = "postgresql://127.0.0.1:1/d"'
        file.write_text(f'data_dir = "{tmp_path}/data"\n{url}')
    why = cli("tenant", "move", "acme", "--config", files["--config"], "--to", files["--to"]).why
    assert "PGPASSWORD, PGSSLMODE" in why
    assert CANARY not in why


@pytest.mark.parametrize(
    ("name", "in_file", "in_environment", "message"),
    [
        ("database_url", "postgresql://old/d", f"postgresql://u:{CANARY}@new/d", "name different databases"),
        ("database_url", "postgresql://old@db", "postgresql://new@db", "name different databases"),
        ("data_dir", "/old", "/new", "name different databases"),
        (
            "database_url",
            "postgresql://%2Fnone/d",
            f"postgresql://u:{CANARY}@%2Fnone:5432/d",
            "cannot reach the database",
        ),
    ],
)
def test_a_variable_does_not_redirect_a_command_that_names_its_cell(
    cli: Cli,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    *,
    name: str,
    in_file: str,
    in_environment: str,
    message: str,
) -> None:
    """Regression: the cleanup of a tenant's old cell deleted the tenant in its new cell."""
    monkeypatch.delenv("POSTSEAL_DATABASE_URL", raising=False)
    monkeypatch.setenv(f"POSTSEAL_{name.upper()}", in_environment)
    (file := tmp_path / "old.toml").write_text(f'{name} = "{in_file}"')
    ran = cli("tenant", "delete", "acme", "--reason", "moved", "--config", file)
    assert (ran.code, message in ran.err, CANARY in ran.err) == (1, True, False)


def run_wrapper(folder: Path, options: str, environment: dict[str, str]) -> str:
    """Return the database URL that a server's `postseal` script passes on, or its error."""
    (folder / "owner.env").write_text("POSTSEAL_DATABASE_URL=own")
    for name in ("postseal.toml", "x"):
        (folder / name).write_text('database_url = "postgresql://db/d"')
    wrapper = (Path(__file__).parents[2] / "deploy/bin/postseal").read_text().replace("/etc/postseal", str(folder))
    script = wrapper.partition("\nexec ")[0] + '\nprintf %s "${POSTSEAL_DATABASE_URL-}"'
    command = ["/bin/sh", "-c", script, "postseal", "backup", *options.split()]
    done = subprocess.run(command, capture_output=True, text=True, cwd=folder, env=environment, check=False)
    return done.stderr if done.returncode else done.stdout


@pytest.mark.parametrize(
    ("options", "url"),
    [
        ("", "own"),
        ("--config x", ""),
        ("--config=x", ""),
        ("--config postseal.toml", "own"),
        ("--config /dev/null", "own"),
    ],
)
def test_the_servers_wrapper_drops_its_login_for_another_cells_file(tmp_path: Path, options: str, url: str) -> None:
    assert run_wrapper(tmp_path, options, {}) == url


@pytest.mark.parametrize("variable", ["POSTSEAL_CONFIG", "POSTSEAL_DATABASE_URL", "POSTSEAL_DATA_DIR"])
def test_the_servers_wrapper_refuses_a_variable_that_it_would_ignore(tmp_path: Path, variable: str) -> None:
    assert "only --config selects another database" in run_wrapper(tmp_path, "", {variable: "other"})


@pytest.mark.parametrize("words", ["delete acme --yes --reason moved", "move acme --abort --force"])
def test_a_tenant_is_not_deleted_or_moved_if_two_databases_may_be_meant(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, words: str
) -> None:
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", "postgresql://127.0.0.1:1/d")
    (file := tmp_path / "old.toml").write_text(f'data_dir = "{tmp_path}"')
    (tmp_path / "data").mkdir()
    for option in (["--config", file], ["--data-dir", tmp_path]):
        assert "name different databases" in cli("tenant", *words.split(), *option).why


@pytest.mark.parametrize(("server", "warns"), [("new:6432", True), ("%2Fmissing", False), ("%2Fmissing:6432", False)])
def test_a_command_warns_if_the_owners_url_differs_from_the_services(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, server: str, *, warns: bool
) -> None:
    """Regression: after the database had moved, revocations and backups silently used the old one."""
    (file := tmp_path / "postseal.toml").write_text(f'database_url = "postgresql://{server}/d"')
    monkeypatch.setenv("POSTSEAL_CONFIG", str(file))
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", f"postgresql://owner:{CANARY}@%2Fmissing/d")
    errors = cli("tenant", "list").err
    assert ("the settings file names" in errors, CANARY in errors) == (warns, False)


def test_a_forgotten_url_creates_no_embedded_database(cli: Cli, tmp_path: Path) -> None:
    """Regression: the service was ready without any tenant, and replaced the external database's passwords."""
    (tmp_path / "roles.pgpass").touch(0o600)
    assert "If that database is external" in cli("migrate", "--data-dir", tmp_path).why


def test_a_mistyped_data_directory_does_not_select_the_external_database(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", "postgresql://127.0.0.1:1/d")
    option = ("--data-dir", tmp_path / "missing")
    assert "Check --data-dir" in cli("tenant", "delete", "acme", "--yes", "--reason", "moved", *option).why
    assert "127.0.0.1" in (why := cli("migrate", *option).why)
    assert "Check --data-dir" not in why


def test_a_backup_needs_a_local_folder(cli: Cli) -> None:
    assert "local folder" in cli("backup", "--to", "s3://bucket/nightly").err


def test_a_refused_archive_leaves_no_embedded_database(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.delenv("POSTSEAL_DATABASE_URL", raising=False)
    assert "not a complete archive" in cli("restore", "--from", tmp_path / "typo", "--data-dir", tmp_path / "new").why
    assert not (tmp_path / "new").exists()


def test_a_data_directory_that_cannot_be_examined_stops_the_command(
    cli: Cli, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", "postgresql://127.0.0.1:1/d")
    (tmp_path / "data").symlink_to("x" * 300)  # Unlike a missing permission, this error also applies to root.
    assert "File name too long" in cli("tenant", "delete", "acme", "--reason", "moved", "--data-dir", tmp_path).why


def test_a_move_says_that_an_error_is_in_the_target(on_database: Cli, tmp_path: Path) -> None:
    (target := tmp_path / "target.toml").write_text('database_url = "postgresql://127.0.0.1:1/none"')
    assert "in the target cell: " in on_database("tenant", "move", "acme", "--to", target).why
    target.write_text(f'data_dir = "{tmp_path / "new"}"')
    assert f"migrate --config {target} --cell" in on_database("tenant", "move", "acme", "--to", target).why


def test_a_thread_that_cannot_start_is_reported_in_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    previous = threading.stack_size(1 << 60)
    try:
        with pytest.raises(SystemExit), one_line_errors():
            threading.Thread().start()
    finally:
        threading.stack_size(previous)
    assert "TasksMax" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["migrate", "verify"])
def test_a_refused_connection_has_advice(cli: Cli, command: str) -> None:
    why = cli(command, "--database-url", "postgresql://u@127.0.0.1:1/d").why
    assert why.count("Check that PostgreSQL is running") == 1


def test_an_unknown_database_host_has_advice(cli: Cli, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.getaddrinfo", Mock(side_effect=socket.gaierror(socket.EAI_NONAME, "unknown name")))
    assert "this machine's DNS" in cli("migrate", "--database-url", "postgresql://u@db.invalid/d").why


@pytest.mark.parametrize("line", ["key rotate acme --url ", "verify --service-url=", "tenant create acme --url="])
def test_a_command_without_a_remote_form_explains_that(cli: Cli, line: str) -> None:
    ran = cli(*f"{line}https://postseal.example".split())
    assert (ran.code, "direct access to the database" in ran.err) == (2, True)


@pytest.mark.parametrize(
    ("free_mb", "database_url", "warns"), [(15, None, True), (99, None, False), (0, "host=x", False)]
)
def test_a_lost_connection_names_a_full_disk_of_the_embedded_database(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], free_mb: int, database_url: Any, warns: bool
) -> None:
    """Regression: a restore onto a small disk said only that the server may have stopped."""
    monkeypatch.setattr("postseal.cli.command.open_access", lambda *_, **__: nullcontext())
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=free_mb << 20))
    with pytest.raises(OperationalError), Session(Settings(database_url=database_url), as_json=False).access():
        raise OperationalError
    assert ("Free some space" in capsys.readouterr().err) == warns


def test_a_deeply_nested_list_from_the_service_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    nested = "[" * 2_000 + "]" * 2_000
    print_record({"items": ["a", decode_json(nested)]})
    assert capsys.readouterr().out == f"items  a,{nested}\n"
