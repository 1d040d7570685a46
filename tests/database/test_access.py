"""Database access with different libpq variables and file locations."""

import os
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from itertools import product
from pathlib import Path

import psycopg
import pytest
import structlog
from holders import own_folder
from psycopg.conninfo import conninfo_to_dict, make_conninfo
from structlog.testing import capture_logs

from fleet import as_owner
from made_home import put_made_home
from postseal.database import session
from postseal.database.access import Access, PasswordRefused, connect_at_startup, open_access
from postseal.database.data_dir import home_of
from postseal.database.pool import Part, connect, conninfo_for
from postseal.database.session import explain_connect_error
from postseal.delivery.destination_secrets import deployment_key_file
from postseal.errors import StartupError
from postseal.recovery.verify import verify
from postseal.registry.signing_keys import folder_of
from postseal.settings import PATHS, Settings, load_settings

LOG = structlog.wrap_logger(structlog.ReturnLogger())
OF_ANOTHER_SERVER = {
    "PGPASSWORD": "made-up-secret",
    "PGHOSTADDR": "127.0.0.1",
    "PGSERVICE": "nowhere",
    "PGOPTIONS": "-c search_path=nowhere",
    "PGCHANNELBINDING": "require",
    "PGTZ": "Nowhere/At_All",
}


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    """One folder, with the home of an embedded database in it."""
    with own_folder() as folder:
        put_made_home(folder / "home")
        yield folder


@pytest.fixture
def settings(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Settings:
    """Settings for an embedded database in the user's home directory."""
    monkeypatch.setenv("HOME", str(folder))
    return load_settings({"POSTSEAL_DATA_DIR": "~/home", "POSTSEAL_MIN_FREE_DISK_MB": "0"})


def test_tilde_is_expanded_in_the_data_directory(settings: Settings, folder: Path):
    home = folder / "home"
    with open_access(settings, log=LOG) as access:
        access.check()
        assert access.passfile == home / "roles.pgpass"
        assert access.passfile.exists()
    found = (home_of(Settings(data_dir="~/home")), folder_of(settings), deployment_key_file(settings))
    assert found == (home, home / "signing", home / "deployment.key")


def test_the_embedded_database_ignores_libpq_variables(settings: Settings, monkeypatch: pytest.MonkeyPatch):
    """Covers the owner and the service roles. Variables with similar names are preserved."""
    for name, value in (OF_ANOTHER_SERVER | {"PGP_KEY": "kept"}).items():
        monkeypatch.setenv(name, value)
    with open_access(settings, log=LOG) as access:
        access.check()
        with psycopg.connect(access.owner) as owner:
            assert owner.execute("SHOW search_path").fetchone() == ('"$user", public',)
    assert not OF_ANOTHER_SERVER.keys() & os.environ.keys()
    assert os.environ["PGP_KEY"] == "kept"


def test_the_embedded_database_recreates_a_lost_roles_file(settings: Settings):
    """Recreating it is safe because the roles are not shared."""
    with open_access(settings, log=LOG) as access:
        access.passfile.unlink()
    with open_access(settings, log=LOG) as access:
        access.check()


def test_the_embedded_database_logs_each_migration_once(settings: Settings):
    with open_access(settings, log=LOG) as access, as_owner(access) as owner:
        owner.execute("DROP SCHEMA postseal CASCADE")
    with capture_logs() as lines:
        for _ in range(2):
            with open_access(settings, log=structlog.get_logger()):
                pass
    assert [line["migration"] for line in lines if line["event"] == "migration_applied"] == ["0001_schema.sql"]


def test_role_passwords_come_only_from_the_roles_file(access: Access, monkeypatch: pytest.MonkeyPatch):
    """PGPASSWORD, which libpq prefers to a passfile, applies only to the user in the URL."""
    passfile = Path(str(conninfo_to_dict(access.owner)["passfile"]))
    monkeypatch.setenv("PGPASSWORD", passfile.read_text().strip().rpartition(":")[2])
    url = make_conninfo(access.owner, passfile="")
    with open_access(Settings(database_url=url, roles_file=str(access.passfile)), log=LOG) as reached:
        reached.check()
        with psycopg.connect(reached.owner) as owner:
            assert owner.execute("SELECT current_user").fetchone() == ("postgres",)


@pytest.mark.parametrize("name", sorted(PATHS))
def test_tilde_is_expanded_in_every_path_setting(name: str):
    """An unknown user is reported."""
    variable = f"POSTSEAL_{name.upper()}"
    assert getattr(load_settings({variable: "~/there"}), name) == str(Path.home() / "there")
    assert getattr(load_settings({variable: "there/~"}), name) == "there/~"
    with pytest.raises(StartupError, match=rf"\Asetting {name} is not valid: [^\n]*\Z"):
        load_settings({variable: "~no-such-user/there"})


UNUSUAL = {
    "DateStyle": "SQL, DMY",
    "IntervalStyle": "iso_8601",
    "TimeZone": "Asia/Kolkata",
    "client_encoding": "LATIN1",
    "bytea_output": "escape",
    "extra_float_digits": "-3",
    "quote_all_identifiers": "on",
    "standard_conforming_strings": "off",
    "array_nulls": "off",
    "transform_null_equals": "on",
    "exit_on_error": "on",
    "row_security": "on",
    "client_min_messages": "error",
    "default_transaction_isolation": "serializable",
    "default_transaction_deferrable": "on",
}


@pytest.mark.anyio
async def test_unusual_defaults_do_not_reach_a_session(access: Access, monkeypatch: pytest.MonkeyPatch):
    query = "SELECT name FROM unnest(%s::text[], %s::text[]) AS s (name, value) WHERE current_setting(name) = value"
    values = [list(UNUSUAL), list(UNUSUAL.values())]
    with as_owner(access) as owner:
        for name, value in UNUSUAL.items():
            owner.execute(f"ALTER DATABASE {owner.info.dbname} SET {name} = '{value}'".encode())
    for variable, name in (("PGDATESTYLE", "DateStyle"), ("PGTZ", "TimeZone"), ("PGCLIENTENCODING", "client_encoding")):
        monkeypatch.setenv(variable, UNUSUAL[name])
    with connect_at_startup(access.owner) as blocking:
        assert blocking.execute(query, values).fetchall() == []
    async with await connect(access.of(Part.INGEST), prepare=False) as connection:
        assert await (await connection.execute(query, values)).fetchall() == []
    assert (await verify(access)).violations == []


@pytest.mark.parametrize(
    "template",
    [
        "postgresql://u:{}@host/name",
        "postgresql://u:{}@host?sslmode=require",
        "postgresql://host?password={}",
        "postgresql://host:5432?user=u&password={}",
        "postgresql://host/name?password={}",
        "postgresql://host/name&password={}",
        "postgresql://host/name?user=u?password={}",
        "postgresql:///u:{}@host",
        "dbname=postgresql://u:{}@host",
        "host=u:{}@host",
        "host=host user= password={}",
        "host=host;Password={}",
        "host=host;pwd={}",
        "host=host user= pwd={}",
        "postgresql://host/name;secret={}",
    ],
)
def test_no_part_of_a_password_becomes_a_parameter_that_errors_quote(template: str):
    pieces = ["", "1", "@", "/", "?", ":", "&", ",", "%", "#", "[", "?sslmode=x"]
    for first, second, last in product(pieces, repeat=3):
        url = template.format(f"{first}{second}SECRET{last}")
        try:
            shown = str(conninfo_to_dict(conninfo_for(url)) | {"password": ""})
        except StartupError as error:
            shown = str(error)
        assert "SECRET" not in shown, url


def test_an_escaped_password_may_contain_anything():
    for url in ("postgresql://u%40x:%2F%3F:%40password=@h/d", "user=u@x password='/?:@password=' host=h"):
        assert conninfo_to_dict(conninfo_for(url)).items() >= {"user": "u@x", "password": "/?:@password="}.items()


def test_a_used_up_connection_limit_is_reported_with_a_remedy(empty: Access):
    empty.migrate()
    with psycopg.connect(empty.owner) as owner:
        owner.execute(f"ALTER ROLE {empty.prefix}_admin CONNECTION LIMIT 0".encode())
    with pytest.raises(StartupError, match=r"too many connections .* raise the connection limit$"):
        empty.check()


@pytest.mark.anyio
async def test_a_pooler_that_replaces_the_login_is_refused(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: the service ran with the owner's privileges, so it could have changed the audit log."""
    monkeypatch.setattr(session, "_conninfo_of", lambda *_: shared_access.owner)
    advice = r"run as '\w+' instead of '\w+': remove `user=`"
    with pytest.raises(StartupError, match=advice):
        shared_access.check(needs_durability=False)
    for part in Part:  # The pooler's configuration can change after the start.
        with pytest.raises(session.NotConnected, match=advice):
            await connect(shared_access.of(part), prepare=False)


def test_a_proxy_may_rename_an_owner_without_a_password(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: the empty password made the owner look like one of the service's roles."""
    monkeypatch.setattr(session, "_conninfo_of", lambda *_: shared_access.owner)
    with connect_at_startup(conninfo_for("host=127.0.0.1 user=deploy.project password=''")) as connection:
        assert connection.info.user == conninfo_to_dict(shared_access.owner)["user"]


@pytest.mark.parametrize(
    ("refusal", "advice"),
    [
        ("SASL authentication failed", "`auth_file`"),
        ("password authentication failed", "`auth_file`"),
        ("no more connections allowed (max_client_conn)", "raise the"),
    ],
)
def test_the_refusals_of_pgbouncer_get_advice(shared_access: Access, refusal: str, advice: str):
    assert advice in explain_connect_error(shared_access.of(Part.ADMIN), psycopg.OperationalError(refusal))


@pytest.mark.parametrize(
    ("failure", "advice"),
    [
        ("SSL error: certificate verify failed", "has not expired"),
        ('server certificate for "a" (and 1 other name) does not match host name "b"', "Use a host name"),
        ('root certificate file "a" does not exist\nEither provide the file', "Set `sslrootcert`"),
        ('could not read root certificate file "a": no certificate or crl found', "Set `sslrootcert`"),
        ("server does not support SSL, but SSL was required", "Turn on TLS"),
        ("SSL error: ssl/tls alert certificate expired", "Check `sslcert`"),
        ("SSL error: tlsv1 alert unknown ca", "Check `sslcert`"),
        ("FATAL:  connection requires a valid client certificate", "Check `sslcert`"),
        ('FATAL:  certificate authentication failed for user "a"', "accepts a password from each role"),
        ('FATAL:  no pg_hba.conf entry for host "b", user "a"', "admits the owner"),
        ("fe_sendauth: no password supplied", "the password in `database_url`"),
        ("FATAL:  bouncer config error", "PgBouncer's log, and check its `auth_query` and `auth_user`"),
        ('FATAL:  permission denied for database "a"', "Grant CONNECT"),
        ("server closed the connection unexpectedly", "Check that PostgreSQL is running"),
        ("the server is a standby, not the primary", "If this server should be the primary, promote it"),
    ],
)
def test_connection_errors_get_advice(failure: str, advice: str):
    assert advice in explain_connect_error("host=b", psycopg.OperationalError(failure))


@pytest.mark.anyio
@pytest.mark.parametrize("mode", [0o640, 0o604])
async def test_a_roles_file_that_libpq_ignores_is_named_as_the_cause(
    shared_access: Access, tmp_path: Path, capfd: pytest.CaptureFixture[str], mode: int
):
    """Regression: the advice was to copy the file again, and libpq printed a warning for each attempt."""
    copy = replace(shared_access, passfile=tmp_path / "roles.pgpass")
    copy.passfile.write_bytes(shared_access.passfile.read_bytes())
    copy.passfile.chmod(mode)
    with pytest.raises(psycopg.OperationalError, match=rf"roles\.pgpass has mode {mode:o}.* chmod 600"):
        await connect(copy.of(Part.ADMIN), prepare=False)
    assert "password file" not in capfd.readouterr().err
    copy.passfile.chmod(0o600)
    await (await connect(copy.of(Part.ADMIN), prepare=False)).close()


def test_an_unreadable_roles_file_is_named_as_the_cause(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "access", lambda *_: False)  # The tests may run as root, which reads every file.
    refusal = psycopg.OperationalError("fe_sendauth: no password supplied")
    assert "Change its owner" in explain_connect_error(shared_access.of(Part.ADMIN), refusal)


@pytest.mark.parametrize("hosts", ["127.0.0.1", "127.0.0.1,127.0.0.1"])
@pytest.mark.parametrize("sqlstate", [b"28P01", b"3D000"])
def test_a_refused_password_gets_advice_in_any_language(shared_access: Access, hosts: str, sqlstate: bytes):
    """New passwords lock other machines out, so no other refusal may get that advice."""
    refusal = b"SFATAL\0C%s\0MAnmeldung fehlgeschlagen\0\0" % sqlstate

    def refuse_logins() -> None:
        while True:
            with listener.accept()[0] as client, suppress(ConnectionError):
                for response in (b"R" + struct.pack("!ii", 8, 3), b"E" + struct.pack("!i", 4 + len(refusal)) + refusal):
                    client.recv(4096)
                    client.sendall(response)

    with ThreadPoolExecutor(1) as thread, socket.create_server(("127.0.0.1", 0)) as listener:
        thread.submit(refuse_logins)
        server = f"host={hosts} port={listener.getsockname()[1]} sslmode=disable gssencmode=disable"
        try:
            with (
                pytest.raises(StartupError, match="Anmeldung") as raised,
                connect_at_startup(f"{shared_access.of(Part.ADMIN)} {server}"),
            ):
                pass
        finally:
            listener.shutdown(socket.SHUT_RDWR)
    assert ("--new-passwords" in str(raised.value)) == (sqlstate == b"28P01")
    assert isinstance(raised.value, PasswordRefused) == (sqlstate == b"28P01")
    assert "\n" not in str(raised.value)


def test_a_pooler_in_statement_mode_is_refused_at_startup(shared_access: Access, monkeypatch: pytest.MonkeyPatch):
    execute = psycopg.Cursor.execute

    def refuse_begin(cursor: psycopg.Cursor, query: str, *arguments: object, **options: object) -> psycopg.Cursor:
        if query == "BEGIN":
            raise psycopg.errors.ProtocolViolation("transaction blocks not allowed in statement pooling mode")
        return execute(cursor, query, *arguments, **options)

    monkeypatch.setattr(psycopg.Cursor, "execute", refuse_begin)
    with pytest.raises(StartupError, match="pool_mode to transaction"):
        shared_access.check()


def test_a_refused_socket_is_not_blamed_on_the_url(tmp_path: Path):
    """The embedded database has no `database_url`."""
    with socket.socket(socket.AF_UNIX) as closed:
        closed.bind(str(tmp_path / ".s.PGSQL.1"))
        with pytest.raises(psycopg.OperationalError, match="refused") as raised:
            psycopg.connect(conninfo := f"host={tmp_path} port=1")
    assert explain_connect_error(conninfo, raised.value).endswith("is running, and see its log")
