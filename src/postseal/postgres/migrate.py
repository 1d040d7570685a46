"""Migrations: numbered SQL files, forward only, each in a transaction of its own under an advisory lock.

An index of a table that may be large is built beside the traffic (`CREATE INDEX CONCURRENTLY`), which no transaction
can do: a file that builds one does nothing else. It counts as applied once all of its indexes are there. Where it was
cut off, the next run builds what is missing, and what was half built anew.

The owner's connection makes the roles (cluster-wide, hence the settable prefix), the schema `postseal`, and what the
files say. Login roles get generated passwords, which are kept in a password file (libpq's own form, 0600) and nowhere
else.
"""

import re
import secrets
import time
from dataclasses import dataclass
from importlib import resources
from pathlib import Path
from typing import Any, LiteralString

import psycopg
from psycopg import sql

from postseal.ending import end_if_asked
from postseal.errors import StartupError
from postseal.postgres.database import Part
from postseal.postgres.transaction import IDLE_IN_TRANSACTION_TIMEOUT
from postseal.private_files import close_to_group, replace_private

LOCK_TIMEOUT_MS = 5_000
"""A migration that waits longer for a table's lock gives up, so that the running service is not stopped behind it."""
ADVISORY_LOCK = 0x706F7374  # "post": one migration of a database at a time
TURN_TIMEOUT_S = 60.0
"""How long a migration waits for another one of the same database."""
TURN_POLL_S = 0.1
IDLE_TIMEOUTS = ("idle_session_timeout", "idle_in_transaction_session_timeout")
INDEX_TIMEOUT_MS = 3_600_000
"""How long an index waits for a transaction that is older, such as a backup's. Nobody waits behind it meanwhile."""

RESERVES_CONNECTIONS = 160_000
"""The first version that keeps connections for some roles."""

_INDEX = re.compile(r"CREATE (?:UNIQUE )?INDEX CONCURRENTLY (\w+)[^;]+")
_NUMBERED = re.compile(r"(\d{4})_[a-z0-9_]+\.sql")
_PASSWORD_LINE = re.compile(r"\*:\*:\*:([a-z_][a-z0-9_]*):([A-Za-z0-9_-]+)")


@dataclass(frozen=True, slots=True)
class Migration:
    """One numbered file."""

    version: int
    name: str
    text: str

    @property
    def indexes(self) -> dict[str, str]:
        """The indexes that it builds beside the traffic, by name, each with its statement."""
        return {found[1]: found[0] for found in _INDEX.finditer(self.text)}


def migrations() -> list[Migration]:
    """All migrations of this release, in order."""
    files = resources.files("postseal.postgres").joinpath("migrations").iterdir()
    numbered = [(number, file) for file in files if (number := _NUMBERED.fullmatch(file.name))]
    found = [Migration(int(number[1]), file.name, file.read_text("utf-8")) for number, file in numbered]
    return sorted(found, key=lambda migration: migration.version)


def pending(connection: psycopg.Connection[Any]) -> list[Migration]:
    """The migrations that this database has not had. Raises StartupError if its schema is newer than this release."""
    current, known = schema_version(connection), migrations()
    first = "SELECT name FROM postseal.schema_migrations WHERE version = 1"
    if current and connection.execute(first).fetchone() != (known[0].name,):
        raise StartupError(
            "This database was created by a development version of postseal and cannot be migrated. "
            "Use a new database or data directory."
        )
    if current > known[-1].version:
        raise StartupError(
            f"the database's schema has version {current}, newer than {known[-1].version}: upgrade postseal"
        )
    return [migration for migration in known if migration.version > current]


def schema_version(connection: psycopg.Connection[Any]) -> int:
    """The version of the last migration that this database had; 0 for none."""
    exists = connection.execute("SELECT to_regclass('postseal.schema_migrations') IS NOT NULL").fetchone()
    if exists is None or not exists[0]:
        return 0
    row = connection.execute("SELECT coalesce(max(version), 0) FROM postseal.schema_migrations").fetchone()
    return row[0] if row else 0


def require_current_schema(connection: psycopg.Connection[Any]) -> None:
    """Raise StartupError unless the schema is exactly this release's."""
    if pending(connection):
        raise StartupError("the database's schema is older than this release: run `postseal migrate`")


def migrate(
    connection: psycopg.Connection[Any],
    *,
    prefix: str,
    passfile: Path,
    new_passwords: bool = False,
    ours_alone: bool = False,
) -> list[Migration]:
    """Bring a database up to date; returns what was applied. `connection` is the owner's, in autocommit mode.

    Roles get passwords when they are made, and all of them new ones with `new_passwords`. One that is there already and
    has no password in the file may be in use elsewhere, and is left alone (StartupError), unless the cluster is
    `ours_alone`. Where nothing is to be done nothing is written, neither to the database nor to the file.
    """
    # A frozen process would keep the advisory lock, which stops every command, or a table's, which stops every request.
    for timeout in IDLE_TIMEOUTS:
        connection.execute("SELECT set_config(%s, %s, false)", [timeout, IDLE_IN_TRANSACTION_TIMEOUT])
    is_locked = _lock(connection)
    try:
        todo = pending(connection)
        make_roles(connection, prefix, passfile, new_passwords=new_passwords, ours_alone=ours_alone)
        if todo:
            let_migrate(connection, prefix)
            if ours_alone:
                _bound_logins(connection, prefix)
        for migration in todo:
            _apply(connection, migration, prefix)
    finally:
        if is_locked and not connection.broken:
            connection.execute("SELECT pg_advisory_unlock(%s)", [ADVISORY_LOCK])
    for timeout in IDLE_TIMEOUTS:
        connection.execute(f"RESET {timeout}")
    return todo


# Applications have logins of their own. By default each can fill the disk with what no quota counts, and the server's
# table of locks, without which nobody can write. docs/operations.md has the same for other databases.
BOUND_LOGINS: LiteralString = """
DO $$
DECLARE function regprocedure;
BEGIN
  EXECUTE format('REVOKE TEMPORARY ON DATABASE %I FROM PUBLIC', current_database());
  REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC;
  FOR function IN SELECT oid FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace
    AND proname ~ '^(lo_creat|lo_from_bytea|pg_advisory_(xact_)?lock|pg_try_advisory)'
  LOOP EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', function); END LOOP;
END $$;
"""
BOUND_FILES: LiteralString = "ALTER DATABASE {} SET temp_file_limit = '1GB'"
FREE_FILES: LiteralString = "ALTER ROLE {} SET temp_file_limit = -1"


def _bound_logins(connection: psycopg.Connection[Any], prefix: str) -> None:
    """Bound what applications' logins may use of an embedded database, and not what the service's own may."""
    connection.execute(BOUND_LOGINS)
    connection.execute(sql.SQL(BOUND_FILES).format(sql.Identifier(connection.info.dbname)))
    for name in (connection.info.user, *(f"{prefix}_{part}" for part in Part if part is not Part.ENQUEUE)):
        connection.execute(sql.SQL(FREE_FILES).format(sql.Identifier(name)))


# Any login can take an advisory lock. Only one that may make a schema can be another migration. NULL: nobody has it.
IS_MIGRATING: LiteralString = """
SELECT bool_or(has_database_privilege(a.usesysid, a.datid, 'CREATE'))
FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND l.classid = 0 AND l.objid = %s
  AND l.database = a.datid AND a.datname = current_database()
"""


def _lock(connection: psycopg.Connection[Any]) -> bool:
    """Wait for other migrations and take the lock. Returns False without it if an application's login has it."""
    # Not by a statement that waits: it would have a snapshot, for whose end an index waits that the other one builds.
    give_up_s = time.monotonic() + TURN_TIMEOUT_S
    while connection.execute("SELECT pg_try_advisory_lock(%s)", [ADVISORY_LOCK]).fetchone() != (True,):
        if connection.execute(IS_MIGRATING, [ADVISORY_LOCK]).fetchone() == (False,):
            return False
        if time.monotonic() > give_up_s:
            raise StartupError("another migration of this database does not end: look for its session")
        end_if_asked()
        time.sleep(TURN_POLL_S)
    return True


def _apply(connection: psycopg.Connection[Any], migration: Migration, prefix: str) -> None:
    owner, indexes = sql.Identifier(f"{prefix}_owner"), migration.indexes
    if indexes:
        _build(connection, indexes, owner)
    with connection.transaction():
        connection.execute(sql.SQL("SET LOCAL lock_timeout = {}").format(LOCK_TIMEOUT_MS))
        connection.execute(sql.SQL("CREATE SCHEMA IF NOT EXISTS postseal AUTHORIZATION {}").format(owner))
        connection.execute(sql.SQL("SET LOCAL ROLE {}").format(owner))
        connection.execute("SET LOCAL search_path = postseal")
        if not indexes:
            connection.execute(migration.text.replace("{prefix}", prefix).encode())
        connection.execute(
            "INSERT INTO schema_migrations (version, name) VALUES (%s, %s)",
            [migration.version, migration.name],
        )


IS_VALID: LiteralString = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass(%s)"


def _build(connection: psycopg.Connection[Any], indexes: dict[str, str], owner: sql.Identifier) -> None:
    """Build the indexes that are not there, each in a transaction of its own that lets everybody read and write."""
    connection.execute(sql.SQL("SET ROLE {}").format(owner))
    connection.execute("SET search_path = postseal")
    connection.execute(sql.SQL("SET lock_timeout = {}").format(INDEX_TIMEOUT_MS))
    # Killed, this process would leave the server at it for hours, and nobody else could migrate.
    connection.execute("SET client_connection_check_interval = '1s'")
    try:
        for name, statement in indexes.items():
            there = connection.execute(IS_VALID, [name]).fetchone()
            if there == (False,):
                connection.execute(sql.SQL("DROP INDEX CONCURRENTLY {}").format(sql.Identifier(name)))
            if there != (True,):
                connection.execute(statement.encode())
    finally:
        if not connection.broken:
            connection.execute(
                "RESET ROLE; RESET search_path; RESET lock_timeout; RESET client_connection_check_interval"
            )


def make_roles(
    connection: psycopg.Connection[Any],
    prefix: str,
    passfile: Path,
    *,
    new_passwords: bool = False,
    ours_alone: bool = False,
) -> None:
    """Make the roles of the service where they are missing; what `migrate` says of them holds. Raises StartupError."""
    owner, names = f"{prefix}_owner", [f"{prefix}_{part}" for part in Part]
    rows = connection.execute("SELECT rolname FROM pg_roles WHERE rolname = ANY(%s::text[])", [[owner, *names]])
    there = {name for (name,) in rows}
    passwords = read_passwords(passfile)
    unknown = set(names) - passwords.keys()
    if unknown & there and not (new_passwords or ours_alone):
        raise StartupError(
            f"the role {min(unknown & there)} is there already and {passfile} has no password of it: copy the roles "
            "file to here, or choose another role_prefix, or, if the file is lost, run `postseal migrate "
            "--new-passwords`, which locks out whoever uses the old ones"
        )
    fresh = {name: secrets.token_urlsafe(32) for name in (names if new_passwords else unknown)}
    with connection.transaction():
        if owner not in there:
            _create_role(connection, owner, sql.SQL("NOLOGIN"))
        for name in names:
            if name not in there:
                _create_role(connection, name, sql.SQL("LOGIN"))
                # Applications' logins inherit what the role `enqueue` may.
                is_service = ours_alone and name != f"{prefix}_{Part.ENQUEUE}"
                if is_service and connection.info.server_version >= RESERVES_CONNECTIONS:
                    grant = sql.SQL("GRANT pg_use_reserved_connections TO {} WITH INHERIT TRUE")
                    connection.execute(grant.format(sql.Identifier(name)))
            if name in fresh or name not in there:
                _set_password(connection, name, (passwords | fresh)[name])
        if fresh:
            # Before the commit: passwords that are in no file would be lost.
            write_passwords(passfile, passwords | fresh)


def _create_role(connection: psycopg.Connection[Any], name: str, login: sql.SQL) -> None:
    options = sql.SQL(" NOSUPERUSER NOCREATEDB NOCREATEROLE NOINHERIT NOREPLICATION NOBYPASSRLS")
    connection.execute(sql.SQL("CREATE ROLE {} ").format(sql.Identifier(name)) + login + options)


def _set_password(connection: psycopg.Connection[Any], name: str, password: str) -> None:
    # Hashed here: the server's log shows statements.
    verifier = connection.pgconn.encrypt_password(password.encode(), name.encode(), b"scram-sha-256")
    statement = sql.SQL("ALTER ROLE {} PASSWORD {}")
    connection.execute(statement.format(sql.Identifier(name), sql.Literal(verifier.decode())))


def let_migrate(connection: psycopg.Connection[Any], prefix: str) -> None:
    """Let this connection's user act as the owning role, and that role make the schema in this database."""
    owner, database = sql.Identifier(f"{prefix}_owner"), sql.Identifier(connection.info.dbname)
    connection.execute(sql.SQL("GRANT {} TO CURRENT_USER").format(owner))
    connection.execute(sql.SQL("GRANT CREATE ON DATABASE {} TO {}").format(database, owner))


def read_passwords(passfile: Path) -> dict[str, str]:
    """The generated passwords by role; none if there is no such file. Raises StartupError if it cannot be read."""
    close_to_group(passfile)  # libpq would not use it
    try:
        text = passfile.read_text("utf-8", errors="replace")
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StartupError(f"cannot read the roles file {passfile}: {error.strerror}") from None
    return {line[1]: line[2] for line in map(_PASSWORD_LINE.fullmatch, text.splitlines()) if line}


def write_passwords(passfile: Path, passwords: dict[str, str]) -> None:
    """Write them for the owner's eyes alone, the whole file or none of it. Raises StartupError if that cannot be."""
    text = "".join(f"*:*:*:{role}:{password}\n" for role, password in sorted(passwords.items()))
    try:
        replace_private(passfile, text.encode())
    except OSError as error:
        raise StartupError(f"cannot write the roles file {passfile}: {error.strerror}") from None
