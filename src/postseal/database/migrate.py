"""Creates the roles and the schema, and checks a database's version, grants and durability.

Migrations are numbered SQL files. They only go forward, and each runs in one transaction. The exception is a file with
`CREATE INDEX CONCURRENTLY`, which must contain nothing else. If it is interrupted, the next run finishes it.
"""

import re
import secrets
import time
from collections.abc import Generator, Iterable
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import LiteralString, cast

import psycopg
from psycopg import sql

from postseal.database.data_dir import make_data_folder
from postseal.database.pool import Part
from postseal.database.schema import MIGRATION_FILES
from postseal.database.transaction import (
    END_IT,
    HAS_STANDBY,
    IDLE_IN_TRANSACTION_TIMEOUT,
    LIMIT_IDLE_TIME,
    SEARCH_PATH,
    SET_SEARCH_PATH,
    WRITE_AHEAD,
    Connection,
    reporting_slow_commit,
)
from postseal.errors import StartupError
from postseal.private_files import close_to_group, replace_private
from postseal.process import exit_if_signalled

ADVISORY_LOCK = 0x706F7374  # "post"
ADVISORY_LOCK_TIMEOUT_S = 60.0
LOCK_TIMEOUT_MS = 5_000  # short, because requests queue behind a migration that waits for a table
INDEX_TIMEOUT_MS = 3_600_000  # long, because a concurrent index build blocks no request while it waits
MAX_NAMED_BLOCKERS = 5
RESERVED_CONNECTIONS_VERSION = 160_000
SET_OPTION_VERSION = 160_000
# This empty schema exists until a restore commits. It is not a table, because it must precede the first migration.
RESTORE_MARKER: LiteralString = "postseal_unfinished_restore"
# The marker stops the service, so it counts only if its owner could have run a restore.
FIND_RESTORE_MARKER: LiteralString = """
SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner
WHERE n.nspname = '{marker}' AND (
    r.rolcreaterole OR pg_has_role(r.oid, 'pg_database_owner', 'MEMBER')
    OR pg_has_role(r.oid, (SELECT nspowner FROM pg_namespace WHERE nspname = 'postseal'), 'MEMBER')
)
""".replace("{marker}", RESTORE_MARKER)
FIND_HIDDEN_VERSION: LiteralString = "SELECT WHERE row_security_active(to_regclass('postseal.schema_migrations'))"
ALLOW_TEMP_FILES: LiteralString = "ALTER ROLE {} SET temp_file_limit = -1"
SCHEMA_OLDER = "the database's schema is older than this release: run `postseal migrate`"
RESTORE_UNFINISHED = (
    "A restore into this database has not finished. Repeat `postseal restore`, unless it is still running. "
    f"To abandon the restore, run `DROP SCHEMA {RESTORE_MARKER}` as the database's owner."
)


@dataclass(frozen=True, slots=True)
class Migration:
    """One numbered SQL file."""

    version: int
    name: str
    text: str

    @property
    def indexes(self) -> dict[str, str]:
        """The statements that build indexes concurrently, by index name."""
        found = re.finditer(r"CREATE (?:UNIQUE )?INDEX CONCURRENTLY (\w+)[^;]+", self.text)
        return {statement[1]: statement[0] for statement in found}


_MIGRATIONS = [Migration(int(name[:4]), name, text) for name, text in MIGRATION_FILES.items()]


def migrations() -> list[Migration]:
    """Return all migrations of this release, in order."""
    return list(_MIGRATIONS)


def _read_statements() -> str:
    """Return the text of all migrations, without comments."""
    return re.sub(r"--.*", "", "\n".join(migration.text for migration in migrations()))


def schema_version(connection: psycopg.Connection, prefix: str) -> int:
    """Return the version of the last applied migration, or 0. Raises StartupError if another role owns the schema."""
    if not has_own_schema(connection, prefix):
        return 0
    if connection.execute("SELECT to_regclass('postseal.schema_migrations')").fetchone() == (None,):
        return 0
    [[version]] = connection.execute("SELECT coalesce(max(version), 0) FROM postseal.schema_migrations")
    return version


def pending(connection: psycopg.Connection, prefix: str) -> list[Migration]:
    """Return the migrations that are not applied yet. Raises StartupError if this release cannot use the schema."""
    current, known = schema_version(connection, prefix), migrations()
    first = "SELECT name FROM postseal.schema_migrations WHERE version = 1"
    if current and connection.execute(first).fetchone() != (known[0].name,):
        raise StartupError(
            "This database was created by a development version of postseal and cannot be migrated. "
            "Use a new database or data directory."
        )
    if current > len(known):
        raise StartupError(f"the database's schema has version {current}, newer than {len(known)}: upgrade postseal")
    return known[current:]


def require_finished_restore(connection: psycopg.Connection) -> None:
    """Raise StartupError if a restore into this database has begun but not finished."""
    if connection.execute(FIND_RESTORE_MARKER).rowcount:
        raise StartupError(RESTORE_UNFINISHED)


def require_current_schema(connection: psycopg.Connection, prefix: str) -> None:
    """Raise StartupError if a restore is unfinished, or if the schema does not have this release's version."""
    _require_utf8(connection)
    require_finished_restore(connection)
    if not has_own_schema(connection, prefix):
        raise StartupError(
            "The database has no postseal schema. If it should have data, check `database_url` or run "
            "`postseal restore`. For a new installation, run `postseal migrate`."
        )
    if pending(connection, prefix):
        raise StartupError(SCHEMA_OLDER)


def _require_utf8(connection: psycopg.Connection) -> None:
    if (encoding := connection.info.parameter_status("server_encoding")) != "UTF8":
        raise StartupError(
            f"The database has the encoding {encoding}, but postseal needs UTF8. "
            "Use a new database: CREATE DATABASE name ENCODING 'UTF8' TEMPLATE template0"
        )


SCHEMA_OWNER: LiteralString = "SELECT pg_get_userbyid(nspowner) FROM pg_namespace WHERE nspname = 'postseal'"
# Returns a row if no migration created the schema's owner. The suffix _owner does not prove that one did, because some
# providers use the same suffix for the database's login.
FIND_WRONG_OWNER: LiteralString = """
SELECT FROM pg_namespace n JOIN pg_roles r ON r.oid = n.nspowner
WHERE n.nspname = 'postseal'
  AND (r.rolname !~ '_owner$' OR r.rolcanlogin AND NOT EXISTS (
      SELECT FROM pg_roles WHERE rolname = regexp_replace(r.rolname, 'owner$', 'enqueue')
  ))
"""
WRONG_OWNER = (
    "the schema postseal must belong to the role {prefix}_owner. If you restored a dump, stop the service, lock out "
    "your applications' logins, and restore it again: run `postseal migrate` on an empty database, then `pg_restore "
    "--clean --if-exists --schema=postseal --no-owner --no-acl --role={prefix}_owner`, then `postseal migrate`. "
    "Restore your applications' schemas separately. After REASSIGN OWNED, make a dump and take the same steps"
)


def has_own_schema(connection: psycopg.Connection, prefix: str) -> bool:
    """Whether the schema exists. Raises StartupError if it belongs to another role than the prefix's owner.

    Use the schema only after this has returned True. Until the schema exists, another role may create it at any time,
    and that role's views and functions would run with this login's privileges.
    """
    for (owner,) in connection.execute(SCHEMA_OWNER):
        if owner == f"{prefix}_owner":
            return True
        if connection.execute(FIND_WRONG_OWNER).rowcount:
            raise StartupError(f"The schema's owner is {owner}, but {WRONG_OWNER.format(prefix=prefix)}.")
        raise StartupError(
            f"The schema postseal belongs to {owner}, but role_prefix is {prefix}. "
            f"Set role_prefix to {owner.removesuffix('_owner')}. For a second deployment, use another database."
        )
    return False


async def find_wrong_owner(connection: Connection) -> str | None:
    """The remedy if the schema or a table has an owner with which requests fail; otherwise None."""
    if (await connection.execute(FIND_WRONG_OWNER)).rowcount:
        return WRONG_OWNER.format(prefix="<role_prefix>")
    row = await (await connection.execute(GIVEN_AWAY, _listed_tables())).fetchone()
    return WRONG_TABLE_OWNER.format(table=row[0], prefix="<role_prefix>") if row else None


def migrate(
    connection: psycopg.Connection, prefix: str, passfile: Path, *, new_passwords: bool = False, embedded: bool = False
) -> list[Migration]:
    """Create missing roles, then apply and return the pending migrations. Writes nothing if all is up to date.

    `connection` is the database owner's, in autocommit mode. Generated passwords are stored only in `passfile`.
    Raises StartupError if a role exists without a password in that file, because another deployment may use the role.
    With `new_passwords`, or on an `embedded` server, the password is replaced instead.
    """
    _require_utf8(connection)
    with _migration_lock(connection):
        if has_own_schema(connection, prefix):
            _make_version_readable(connection, prefix)
        todo = pending(connection, prefix)
        if todo or new_passwords:
            _wait_for_standby(connection)
        try:
            _create_roles(connection, prefix, passfile, new_passwords=new_passwords, embedded=embedded)
            if todo:
                _join_role(connection, f"{prefix}_owner")
        except psycopg.errors.InsufficientPrivilege:
            names = [f"{prefix}_{name}" for name in ("owner", "enqueue", *Part)]
            for roles, login in connection.execute(LACKING_ADMIN_OPTION, [names]):
                raise StartupError(
                    f"The login {login} may not change postseal's roles. Since PostgreSQL 16, CREATEROLE is not "
                    f"enough. As a superuser, run `GRANT {roles} TO {login} WITH ADMIN OPTION`, then try again."
                ) from None
            raise
        if todo == migrations():  # Later, a missing privilege may be an administrator's way to keep the service out.
            for (role,) in connection.execute(LACKING_CONNECT, [[f"{prefix}_{part}" for part in Part]]):
                _execute(connection, "GRANT CONNECT ON DATABASE {} TO {}", connection.info.dbname, role)
        if todo and embedded:
            connection.execute(LIMIT_APPLICATIONS.replace("postseal_owner", f"{prefix}_owner").encode())
            _execute(connection, "ALTER DATABASE {} SET temp_file_limit = '1GB'", connection.info.dbname)
            for name in (connection.info.user, *(f"{prefix}_{part}" for part in Part)):
                _execute(connection, ALLOW_TEMP_FILES, name)
        for migration in todo:
            _apply(connection, migration, prefix)
    return todo


def _wait_for_standby(connection: psycopg.Connection) -> None:
    """Wait for a missing standby before any table is locked or the roles file is replaced."""
    if connection.execute(HAS_STANDBY).fetchone() == (True,):
        with reporting_slow_commit():
            connection.execute(WRITE_AHEAD)


def _make_version_readable(connection: psycopg.Connection, prefix: str) -> None:
    """Repair the access to `schema_migrations`. `restore_grants` repairs the other tables after the migrations."""
    needed = ("schema postseal", "table postseal.schema_migrations")
    _grant_to_owner(connection, prefix, [each for each in _find_denied_to_owner(connection) if each in needed])
    if connection.execute(FIND_HIDDEN_VERSION).rowcount:
        connection.execute("ALTER TABLE postseal.schema_migrations NO FORCE ROW LEVEL SECURITY")


LACKING_CONNECT: LiteralString = """
SELECT role FROM unnest(%s::text[]) AS role WHERE NOT has_database_privilege(role, current_database(), 'CONNECT')
"""
# A login gets the ADMIN OPTION for a role that it creates, but pg_upgrade from version 15 does not add the option.
LACKING_ADMIN_OPTION: LiteralString = """
SELECT string_agg(quote_ident(r.rolname), ', ' ORDER BY r.rolname), quote_ident(login.rolname)
FROM pg_roles r JOIN pg_roles login ON login.rolname = current_user AND login.rolcreaterole
WHERE r.rolname = ANY (%s) AND NOT pg_has_role(r.oid, 'MEMBER WITH ADMIN OPTION') GROUP BY login.rolname
"""


def can_set_role(connection: psycopg.Connection, role: str) -> bool:
    """Whether the role exists, and the login may switch to it. Since PostgreSQL 16, membership is not enough."""
    privilege = "SET" if connection.info.server_version >= SET_OPTION_VERSION else "MEMBER"
    query = "SELECT FROM pg_roles WHERE rolname = %s AND pg_has_role(oid, %s)"
    return bool(connection.execute(query, [role, privilege]).rowcount)


def _join_role(connection: psycopg.Connection, role: str) -> None:
    """Let the login switch to a role and inherit from it. Even a redundant GRANT would need the ADMIN OPTION."""
    if not can_set_role(connection, role):
        _execute(connection, "GRANT {} TO CURRENT_USER", role)
    if connection.execute("SELECT pg_has_role(%s, 'USAGE')", [role]).fetchone() != (True,):
        if connection.info.server_version < SET_OPTION_VERSION:
            raise StartupError(f"This login must inherit from {role}: run `ALTER ROLE CURRENT_USER INHERIT`.")
        _execute(connection, "GRANT {} TO CURRENT_USER WITH INHERIT TRUE", role)


def limit_waits(connection: psycopg.Connection) -> None:
    """Keep a frozen client from holding the transaction's locks. The idle timeout does not run during a lock wait."""
    connection.execute(LIMIT_IDLE_TIME)
    connection.execute(sql.SQL("SET LOCAL lock_timeout = {}").format(LOCK_TIMEOUT_MS))


def _execute(connection: psycopg.Connection, statement: LiteralString, *identifiers: str) -> None:
    connection.execute(sql.SQL(statement).format(*map(sql.Identifier, identifiers)))


# Whether the advisory lock's holder is a migration, or NULL if there is no holder. Any login can take an advisory lock,
# but only a login that may create schemas can be migrating. So can a session whose login has since been dropped.
IS_MIGRATING: LiteralString = """
SELECT bool_or(a.usename IS NULL OR EXISTS (
    SELECT FROM pg_roles r
    WHERE pg_has_role(a.usesysid, r.oid, 'MEMBER') AND has_database_privilege(r.oid, a.datid, 'CREATE')
))
FROM pg_locks l JOIN pg_stat_activity a USING (pid)
WHERE l.locktype = 'advisory' AND l.granted AND l.objsubid = 1 AND l.classid = 0 AND l.objid = %s
  AND l.database = a.datid AND a.datname = current_database()
"""


@contextmanager
def _migration_lock(connection: psycopg.Connection) -> Generator[None]:
    # A frozen process must not keep the advisory lock or a table lock.
    for timeout in ("idle_session_timeout", "idle_in_transaction_session_timeout"):
        connection.execute("SELECT set_config(%s, %s, false)", [timeout, IDLE_IN_TRANSACTION_TIMEOUT])
    is_locked = _lock(connection)
    try:
        yield
    finally:
        if is_locked and not connection.broken:
            connection.execute("SELECT pg_advisory_unlock(%s)", [ADVISORY_LOCK])
    connection.execute("RESET idle_session_timeout; RESET idle_in_transaction_session_timeout")


def _lock(connection: psycopg.Connection) -> bool:
    """Wait for other migrations and take the lock. Return False, without the lock, if an application holds it."""
    # Poll, because a waiting statement holds a snapshot, which would block the other migration's index build.
    deadline = time.monotonic() + ADVISORY_LOCK_TIMEOUT_S
    while connection.execute("SELECT pg_try_advisory_lock(%s)", [ADVISORY_LOCK]).fetchone() != (True,):
        if connection.execute(IS_MIGRATING, [ADVISORY_LOCK]).fetchone() == (False,):
            return False
        if time.monotonic() > deadline:
            raise StartupError("Another migration is still running. Look for its session in pg_stat_activity.")
        exit_if_signalled()
        time.sleep(0.1)
    return True


# The transactions that have locked a table of our schema. Every role can see these columns.
LOCK_HOLDERS: LiteralString = """
WITH locks AS MATERIALIZED (SELECT * FROM pg_locks WHERE granted)
SELECT DISTINCT l.virtualtransaction, CASE
    WHEN p.gid IS NULL THEN format('session %s of %s', l.pid, a.usename)
    ELSE format('the prepared transaction %L of %s', p.gid, p.owner)
END
FROM locks l
JOIN pg_database d ON d.oid = l.database AND d.datname = current_database()
JOIN pg_class c ON c.oid = l.relation
JOIN pg_namespace n ON n.oid = c.relnamespace AND n.nspname = 'postseal'
LEFT JOIN pg_stat_activity a ON a.pid = l.pid
LEFT JOIN (locks own JOIN pg_prepared_xacts p ON p.transaction = own.transactionid)
    ON own.virtualtransaction = l.virtualtransaction
WHERE l.mode <> 'SIReadLock' AND (p.gid IS NOT NULL OR a.usename IS NOT NULL)
"""


def _apply(connection: psycopg.Connection, migration: Migration, prefix: str) -> None:
    owner, has_schema = f"{prefix}_owner", has_own_schema(connection, prefix)
    older = set(connection.execute(LOCK_HOLDERS))
    [[path]] = connection.execute("SHOW search_path")  # RESET would bring `public` back.
    _execute(connection, "GRANT CREATE ON DATABASE {} TO {}", connection.info.dbname, owner)
    _execute(connection, "SET ROLE {}; SET search_path = " + SEARCH_PATH, owner)
    try:
        timeout_ms = INDEX_TIMEOUT_MS if migration.indexes else LOCK_TIMEOUT_MS
        connection.execute(sql.SQL("SET lock_timeout = {}").format(timeout_ms))
        for name, statement in migration.indexes.items():
            _build_index(connection, name, statement)
        with connection.transaction():
            if not has_schema:  # IF NOT EXISTS would accept a schema that another role has just created.
                connection.execute("CREATE SCHEMA postseal")
            if not migration.indexes:
                connection.execute(migration.text.replace("{prefix}", prefix).encode())
            connection.execute("INSERT INTO schema_migrations VALUES (%s, %s)", [migration.version, migration.name])
    except psycopg.errors.LockNotAvailable:
        if not (blockers := sorted(name for _, name in older.intersection(connection.execute(LOCK_HOLDERS)))):
            raise
        raise StartupError(
            f"The migration {migration.name} timed out waiting for a lock. These transactions held locks throughout "
            f"the wait: {', '.join(blockers[:MAX_NAMED_BLOCKERS])}. {END_IT}"
        ) from None
    finally:
        if not connection.broken:
            connection.execute("RESET ROLE; RESET lock_timeout")
            connection.execute("SELECT pg_catalog.set_config('search_path', %s, false)", [path])


def _build_index(connection: psycopg.Connection, name: str, statement: str) -> None:
    valid = connection.execute("SELECT FROM pg_index WHERE indexrelid = to_regclass(%s) AND indisvalid", [name])
    if not valid.rowcount:
        _execute(connection, "DROP INDEX CONCURRENTLY IF EXISTS {}", name)
        connection.execute(statement.encode())


def _create_roles(
    connection: psycopg.Connection, prefix: str, passfile: Path, *, new_passwords: bool, embedded: bool
) -> None:
    logins = {f"{prefix}_{part}" for part in Part}
    can_log_in = dict(connection.execute("SELECT rolname, rolcanlogin FROM pg_roles").fetchall())
    existing = can_log_in.keys()
    passwords = read_passwords(passfile)
    unknown = logins - passwords.keys()
    if unknown & existing and not (new_passwords or embedded):
        raise StartupError(
            f"The role {min(unknown & existing)} already exists, but its password is not in {passfile}. Either copy "
            "the roles file here, choose another role_prefix, or run `postseal migrate --new-passwords`, which "
            "locks out every service on this PostgreSQL server that still has the old passwords."
        )
    generated = {name: secrets.token_urlsafe(32) for name in (logins if new_passwords else unknown)}
    passwords |= generated
    can_reserve = embedded and connection.info.server_version >= RESERVED_CONNECTIONS_VERSION
    with connection.transaction():
        limit_waits(connection)
        # Keep these roles NOLOGIN. Any member can set a role's password and defaults, which matter only at login.
        for name in (f"{prefix}_owner", f"{prefix}_enqueue"):
            if name not in existing:
                _execute(connection, "CREATE ROLE {} NOLOGIN NOINHERIT", name)
            elif can_log_in[name]:
                _execute(connection, "ALTER ROLE {} NOLOGIN", name)
        for name in sorted(logins - existing):
            _execute(connection, "CREATE ROLE {} LOGIN NOINHERIT", name)
            if can_reserve:
                _execute(connection, "GRANT pg_use_reserved_connections TO {} WITH INHERIT TRUE", name)
        for name in sorted(generated.keys() | (logins - existing)):
            # Hash the password here, because the server may log the statement.
            verifier = connection.pgconn.encrypt_password(passwords[name].encode(), name.encode(), b"scram-sha-256")
            connection.execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(name), verifier.decode()))
        if generated:  # write the file before the commit, so that a crash cannot lose the passwords
            text = "".join(f"*:*:*:{role}:{password}\n" for role, password in sorted(passwords.items()))
            try:
                make_data_folder(passfile.parent)
                replace_private(passfile, text.encode())
            except OSError as error:
                raise StartupError(f"cannot write the roles file {passfile}: {error.strerror}") from None


ROLE_SETTINGS: LiteralString = """
SELECT rolname, datname, unnest(setconfig)
FROM pg_db_role_setting JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase
WHERE rolname = ANY (%s)
"""


def reset_role_settings(connection: psycopg.Connection, prefix: str, *, embedded: bool) -> list[str]:
    """Remove and describe the settings of the service's roles. Anyone who had a role's password could store them."""
    logins = [f"{prefix}_{part}" for part in Part]
    with connection.transaction():
        limit_waits(connection)
        before = set(connection.execute(ROLE_SETTINGS, [logins]))
        for role, database in {(role, database) for role, database, _ in before if database}:
            _execute(connection, "ALTER ROLE {} IN DATABASE {} RESET ALL", role, database)
        for role in logins:
            _execute(connection, "ALTER ROLE {} RESET ALL", role)
            if embedded:
                _execute(connection, ALLOW_TEMP_FILES, role)
        removed = before - set(connection.execute(ROLE_SETTINGS, [logins]))
    return sorted(f"{setting} of {role} in {database or 'all databases'}" for role, database, setting in removed)


def read_passwords(passfile: Path) -> dict[str, str]:
    """Return the passwords by role, or none if the file is missing. Raises StartupError if it is unreadable."""
    close_to_group(passfile)  # libpq ignores a file with group access
    try:
        text = passfile.read_text("utf-8", errors="replace")
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise StartupError(f"cannot read the roles file {passfile}: {error.strerror}") from None
    return dict(re.findall(r"^\*:\*:\*:([a-z_][a-z0-9_]*):([A-Za-z0-9_-]+)$", text, re.MULTILINE))


# By default any login can fill the disk with temporary tables and large objects, or exhaust the server's lock table.
LIMIT_APPLICATIONS: LiteralString = """
DO $$
DECLARE function regprocedure;
BEGIN
  SET LOCAL search_path = pg_catalog, pg_temp;
  EXECUTE format('REVOKE TEMPORARY ON DATABASE %I FROM PUBLIC', current_database());
  REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC;
  FOR function IN SELECT oid FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace
    AND proname ~ '^(lo_creat|lo_from_bytea|pg_advisory_(xact_)?lock|pg_try_advisory)'
  LOOP EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM PUBLIC', function); END LOOP;
  GRANT EXECUTE ON FUNCTION pg_try_advisory_lock(bigint), pg_try_advisory_lock(integer, integer) TO pg_database_owner;
  GRANT EXECUTE ON FUNCTION pg_try_advisory_xact_lock_shared(bigint) TO postseal_owner;
END $$;
"""


def listed_grants(prefix: str) -> frozenset[str]:
    """Return the privileges and policies that the migrations create, as lines of `object: role privilege`."""
    return _parse_grants(_read_statements(), prefix)


@lru_cache(maxsize=1)  # Cached, because each readiness probe calls this.
def _parse_grants(statements: str, prefix: str) -> frozenset[str]:
    text = " ".join(statements.split()).replace(", ", ",").replace("{prefix}", prefix)
    policies = re.findall(r"CREATE POLICY (\w+) ON (\w+) FOR (\w+) TO (\w+)", text)
    lines = {f"policy {table}.{policy}: {role} {command}" for policy, table, command, role in policies}
    grants = re.findall(r"GRANT ([^;]+) ON (?:(SCHEMA|FUNCTION) |SEQUENCE |TABLE )?(\S+) TO (\S+);", text)
    for privileges, kind, objects, roles in grants:
        names = [objects] if kind else objects.split(",")
        for privilege, columns in re.findall(r"(\w+)(?: \((.+?)\))?", privileges):
            targets = [f"column {name}.{column}" for name in names for column in columns.split(",") if column]
            for target in targets or [f"{kind.lower() or 'table'} {name}" for name in names]:
                lines.update(f"{target}: {role} {privilege}" for role in roles.split(","))
    return frozenset(lines)


# Reads the catalogues, because the information schema omits some grants.
GRANTED: LiteralString = """
SELECT g.thing, coalesce(r.rolname, 'PUBLIC'), a.privilege_type || CASE WHEN a.is_grantable THEN ' with grant option'
                                                                      ELSE '' END
FROM (
    SELECT 'table ' || c.relname AS thing, c.relacl AS acl
    FROM pg_class c WHERE c.relnamespace = 'postseal'::regnamespace AND c.relkind IN ('r', 'p', 'v', 'm', 'S')
    UNION ALL
    SELECT 'column ' || c.relname || '.' || a.attname, a.attacl
    FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid
    WHERE c.relnamespace = 'postseal'::regnamespace AND a.attacl IS NOT NULL
    UNION ALL
    SELECT 'function ' || p.oid::regprocedure, coalesce(p.proacl, acldefault('f', p.proowner))
    FROM pg_proc p WHERE p.pronamespace = 'postseal'::regnamespace
    UNION ALL
    SELECT 'schema ' || n.nspname, n.nspacl FROM pg_namespace n WHERE n.nspname = 'postseal'
) AS g, aclexplode(g.acl) AS a LEFT JOIN pg_roles r ON r.oid = a.grantee
UNION ALL
SELECT 'policy ' || c.relname || '.' || p.policyname, role, p.cmd || CASE WHEN c.relrowsecurity THEN '' ELSE ' off' END
FROM pg_policies p JOIN pg_class c ON c.relname = p.tablename AND c.relnamespace = 'postseal'::regnamespace,
     unnest(p.roles) AS role
WHERE p.schemaname = 'postseal'
UNION ALL
SELECT 'table ' || c.relname, r.rolname, 'OWNS'
FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_roles r ON r.oid = c.relowner
WHERE n.nspname = 'postseal' AND c.relkind IN ('r', 'p', 'v', 'm', 'S') AND c.relowner <> n.nspowner
"""


# Foreign keys, views and some functions run with the owner's privileges, and a foreign key's row lock needs UPDATE.
# Other privileges are not checked: protecting the audit log from its owner, for example, breaks no request.
DENIED_TO_OWNER: LiteralString = """
SELECT 'schema postseal' FROM pg_namespace
WHERE nspname = 'postseal' AND NOT has_schema_privilege(nspowner, oid, 'USAGE')
UNION ALL
SELECT DISTINCT 'table postseal.' || relname FROM pg_class c, unnest(ARRAY['SELECT', 'UPDATE', 'DELETE']) AS privilege
WHERE relnamespace = 'postseal'::regnamespace AND relname = ANY (%(tables)s)
  AND NOT has_table_privilege(relowner, oid, privilege)
  AND CASE privilege
          WHEN 'UPDATE' THEN relname = 'payloads' OR EXISTS (SELECT FROM pg_constraint WHERE confrelid = c.oid)
          WHEN 'DELETE' THEN relname IN ('payloads', 'feed_ranges', 'subscription_cursors', 'webhooks')
          ELSE true
      END
ORDER BY 1
"""


# Tables whose foreign keys cannot be checked, because their new owner may not use the schema.
GIVEN_AWAY: LiteralString = """
SELECT relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = 'postseal' AND relname = ANY (%(tables)s) AND relowner <> nspowner
  AND NOT has_schema_privilege(relowner, n.oid, 'USAGE')
  AND EXISTS (SELECT FROM pg_constraint WHERE contype = 'f' AND c.oid IN (conrelid, confrelid))
ORDER BY relname
"""
WRONG_TABLE_OWNER = (
    "a table has the wrong owner: as a superuser, run `ALTER TABLE postseal.{table} OWNER TO {prefix}_owner`"
)


def _find_denied_to_owner(connection: psycopg.Connection) -> list[str]:
    return [target for (target,) in connection.execute(DENIED_TO_OWNER, _listed_tables())]


def _grant_to_owner(connection: psycopg.Connection, prefix: str, targets: Iterable[str]) -> None:
    for target in targets:
        _execute(connection, cast("LiteralString", f"GRANT ALL ON {target} TO {{}}"), f"{prefix}_owner")


# Roles that can exceed their grants, such as superusers and members of other roles.
OVERPRIVILEGED: LiteralString = """
SELECT r.rolname FROM pg_roles r
WHERE r.rolname = ANY (%(groups)s::text[] || %(logins)s::text[])
  AND (r.rolsuper OR r.rolcreaterole OR r.rolcreatedb OR r.rolinherit OR r.rolreplication OR r.rolbypassrls
       OR r.rolcanlogin AND r.rolname = ANY (%(groups)s::text[])
       OR EXISTS (SELECT FROM pg_auth_members m JOIN pg_roles g ON g.oid = m.roleid
                  WHERE m.member = r.oid AND g.rolname <> 'pg_use_reserved_connections'))
ORDER BY r.rolname
"""


# Tables on which row-level security is forced, or enabled although the migrations create no policy. It hides every row
# from a role that has no policy, and if it is forced, also from the owner.
RESTRICTED: LiteralString = """
SELECT relname, relname = ANY (%(secured)s) FROM pg_class
WHERE relnamespace = 'postseal'::regnamespace AND relname = ANY (%(tables)s) AND relrowsecurity
  AND (relforcerowsecurity OR relname <> ALL (%(secured)s))
ORDER BY relname
"""
POLICIES: LiteralString = """
SELECT tablename, policyname FROM pg_policies WHERE schemaname = 'postseal' AND tablename = ANY (%s) ORDER BY 1, 2
"""
MISSING_GRANT = "missing grant: "


def _listed_tables() -> dict[str, list[str]]:
    """Return the tables that the migrations create, and the ones with policies, as parameters of RESTRICTED."""
    text = _read_statements()
    return {
        "tables": re.findall(r"CREATE (?:UNLOGGED )?TABLE (\w+)", text),
        "secured": re.findall(r"CREATE POLICY \w+ ON (\w+)", text),
    }


# The listed tables and sequences that are unlogged, including the sequences of identity columns. The order is that of
# the migrations, because a table cannot become logged while it refers to an unlogged table.
UNLOGGED: LiteralString = """
SELECT CASE c.relkind WHEN 'S' THEN 'sequence' ELSE 'table' END, c.relname
FROM pg_class c
LEFT JOIN pg_depend d ON d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'i'
LEFT JOIN pg_class parent ON parent.oid = d.refobjid
JOIN unnest(%s::text[]) WITH ORDINALITY AS listed (name, place) ON listed.name = coalesce(parent.relname, c.relname)
WHERE c.relnamespace = 'postseal'::regnamespace AND c.relkind IN ('r', 'S') AND c.relpersistence = 'u'
ORDER BY listed.place, parent.oid NULLS FIRST
"""


def _listed_as_logged() -> list[str]:
    return re.findall(r"CREATE (?:TABLE|SEQUENCE) (\w+)", _read_statements())


def _describe_unlogged(kind: str, name: str) -> str:
    return f"the {kind} {name} is unlogged, so a crash resets it: run `ALTER {kind.upper()} postseal.{name} SET LOGGED`"


# Lists each unique index by its sorted columns and its condition, because a rebuilt index may have another name.
# The condition loses its casts and the quotes of `quote_all_identifiers`, so that it reads as in the migration.
UNIQUE_KEYS: LiteralString = """
SELECT t.relname, concat_ws(' WHERE ', (
    SELECT string_agg(attname, ', ' ORDER BY attname) FROM pg_attribute
    WHERE attrelid = indrelid AND attnum = ANY (indkey[:indnkeyatts - 1])
), replace(replace(pg_get_expr(indpred, indrelid, true), '"', ''), '::text', '')), indisvalid
FROM pg_index JOIN pg_class t ON t.oid = indrelid
WHERE t.relnamespace = 'postseal'::regnamespace AND indisunique AND indexprs IS NULL
"""


@lru_cache(maxsize=1)
def _parse_keys(text: str) -> dict[tuple[str, str], str]:
    """Map the table and key of each unique index, as UNIQUE_KEYS lists them, to the statement that creates it."""
    keys: dict[tuple[str, str], str] = {}
    for table, body in re.findall(r"(?:CREATE|UNLOGGED|ALTER) TABLE (\w+)([^;]+)", text):
        of_table = re.findall(r"(PRIMARY KEY|UNIQUE) \((.+?)\)", body)  # UNIQUE (tenant, stream)
        of_column = re.findall(r"[(,]\s*(\w+) [^,]*(PRIMARY KEY|UNIQUE)(?! \()", body)  # code_hash bytea UNIQUE
        for kind, columns in of_table + [(kind, column) for column, kind in of_column]:
            key = ", ".join(sorted(columns.split(", ")))
            keys[table, key] = f"ALTER TABLE postseal.{table} ADD {kind} ({columns})"
    for index in re.finditer(r"CREATE UNIQUE INDEX .*? ON (\w+) \((.+?)\)([^;]*)", text):
        table, columns, where = index.groups()
        keys[table, ", ".join(sorted(columns.split(", "))) + where] = index[0].replace(" ON ", " ON postseal.")
    return keys


async def find_unsafe_tables(connection: Connection) -> list[str]:
    """Describe each unlogged table or sequence and each missing or invalid unique key, with the remedy."""
    problems = [_describe_unlogged(*row) async for row in await connection.execute(UNLOGGED, [_listed_as_logged()])]
    present = set(await (await connection.execute(UNIQUE_KEYS)).fetchall())
    for (table, key), create in _parse_keys(_read_statements()).items():
        if (table, key, True) not in present:
            remedy = f"REINDEX TABLE postseal.{table}" if (table, key, False) in present else create
            problems.append(f"a unique key is missing or invalid, so duplicates can be stored: run `{remedy}`")
    return problems


# The definition loses its implicit casts, so that it reads as in the migration.
ACTIVE_TRIGGERS: LiteralString = """
SELECT replace(pg_get_triggerdef(t.oid, true), '::oid', '') FROM pg_trigger t JOIN pg_class c ON c.oid = tgrelid
WHERE relnamespace = 'postseal'::regnamespace AND tgenabled IN ('O', 'A')
"""
# Internal triggers enforce the foreign keys. An interrupted `pg_restore --disable-triggers` can leave them off.
WITHOUT_FOREIGN_KEYS: LiteralString = """
SELECT DISTINCT relname FROM pg_trigger JOIN pg_class c ON c.oid = tgrelid
WHERE relnamespace = 'postseal'::regnamespace AND relname = ANY (%(tables)s) AND tgisinternal
  AND tgenabled NOT IN ('O', 'A')
ORDER BY relname
"""


async def find_inactive_triggers(connection: Connection) -> list[str]:
    """Describe each missing, changed or disabled trigger, and each table whose foreign keys are disabled."""
    active = {definition async for (definition,) in await connection.execute(ACTIVE_TRIGGERS)}
    statements = " ".join(_read_statements().split())
    unchecked = [
        f"a table's foreign keys are disabled: as a superuser, run `ALTER TABLE postseal.{table} ENABLE TRIGGER ALL`"
        async for (table,) in await connection.execute(WITHOUT_FOREIGN_KEYS, _listed_tables())
    ]
    return unchecked + [
        f"the trigger {name} on table {table} is missing, changed or disabled: as the owner, run"
        f" `SET search_path = postseal; CREATE OR REPLACE {definition}`"
        for definition, name, table in re.findall(r"CREATE (TRIGGER (\w+) .*? ON (\w+)[^;]+)", statements)
        if f"CREATE {definition}" not in active
    ]


async def count_pending(connection: Connection) -> int:
    """Count unapplied migrations. A negative number means a newer schema, which may have other keys and grants."""
    [[version]] = await (await connection.execute("SELECT max(version) FROM schema_migrations")).fetchall()
    return len(migrations()) - (version or 0)


async def compare_grants(connection: Connection) -> list[str]:
    """Describe each privilege that differs from the migrations. The schema must be in the search path."""
    [[owner]] = await (await connection.execute(SCHEMA_OWNER)).fetchall()
    prefix = owner.removesuffix("_owner")
    granted = await connection.execute(GRANTED)
    actual = {f"{target}: {role} {privilege}" async for target, role, privilege in granted if role != owner}
    expected = listed_grants(prefix)
    roles = {"groups": [owner, f"{prefix}_enqueue"], "logins": [f"{prefix}_{part}" for part in Part]}
    overprivileged = await connection.execute(OVERPRIVILEGED, roles)
    hidden = await (await connection.execute(RESTRICTED, _listed_tables())).fetchall()
    denied = await (await connection.execute(DENIED_TO_OWNER, _listed_tables())).fetchall()
    return [
        *(f"{MISSING_GRANT}{target}: {owner} ALL" for (target,) in denied),
        *(f"{MISSING_GRANT}the rows of table {table}, which row-level security hides" for table, _ in hidden),
        *(f"unexpected grant: {grant}" for grant in sorted(actual - expected)),
        *(f"{MISSING_GRANT}{grant}" for grant in sorted(expected - actual)),
        *(f"the role {role} has privileges beyond its grants" for (role,) in await overprivileged.fetchall()),
    ]


def restore_grants(connection: psycopg.Connection, prefix: str, *, is_dry_run: bool = False) -> int:
    """Restore the privileges, policies and row-level security of a current schema. Return the number of repairs.

    Raises StartupError if some remain missing, or if a repair would disable a policy that no migration creates.
    An unlogged table raises it too: that repair rewrites the table and blocks requests, so the operator picks the time.
    """
    for kind, name in connection.execute(UNLOGGED, [_listed_as_logged()]):
        raise StartupError(_describe_unlogged(kind, name))
    for (table,) in connection.execute(GIVEN_AWAY, _listed_tables()):
        raise StartupError(WRONG_TABLE_OWNER.format(table=table, prefix=prefix))
    text = _read_statements().replace("{prefix}", prefix)

    def find_missing() -> frozenset[str]:
        return listed_grants(prefix) - {f"{on}: {role} {what}" for on, role, what in connection.execute(GRANTED)}

    # Take the migration lock, because GRANT locks nothing and fails if another transaction changes the same privileges.
    with nullcontext() if is_dry_run else _migration_lock(connection), connection.transaction():
        connection.execute(SET_SEARCH_PATH)
        connection.execute(LIMIT_IDLE_TIME)
        missing, hidden = find_missing(), connection.execute(RESTRICTED, _listed_tables()).fetchall()
        for table, policy in connection.execute(POLICIES, [[table for table, _ in hidden]]):
            if f"CREATE POLICY {policy} ON {table} " not in text:
                raise StartupError(
                    f"postseal cannot work with the policy {policy} on table {table}. Use a view to restrict the"
                    " policy's roles, drop the policy, and run `postseal migrate` again."
                )
        denied = _find_denied_to_owner(connection)
        if not (repairs := len(missing) + len(hidden) + len(denied)) or is_dry_run:
            return repairs
        _execute(connection, "SET LOCAL ROLE {}", f"{prefix}_owner")
        limit_waits(connection)
        _grant_to_owner(connection, prefix, denied)
        # Without the revocations, the grant on the schema would let every application call all functions.
        connection.execute("".join(re.findall(r"(?:GRANT|REVOKE) [^;]+;", text)).encode())
        for statement, policy, table in re.findall(r"(CREATE POLICY (\w+) ON (\w+) [^;]+)", text):
            if any(each.startswith(f"policy {table}.{policy}:") for each in missing):
                _execute(connection, "ALTER TABLE {} ENABLE ROW LEVEL SECURITY", table)
                _execute(connection, "DROP POLICY IF EXISTS {} ON {}", policy, table)
                connection.execute(statement.encode())
        for table, is_secured in hidden:
            _execute(connection, "ALTER TABLE {} NO FORCE ROW LEVEL SECURITY", table)
            if not is_secured:
                _execute(connection, "ALTER TABLE {} DISABLE ROW LEVEL SECURITY", table)
        if remaining := find_missing():
            raise StartupError(f"Cannot restore the grant on {min(remaining)}. Check that {prefix}_owner owns it.")
    return repairs


SETTINGS_OFF: LiteralString = """
SELECT string_agg(name, ', '), current_setting('session_replication_role') = 'replica'
FROM unnest(ARRAY['fsync', 'full_page_writes', 'synchronous_commit']) AS name
WHERE current_setting(name) = 'off'
"""


def _explain_settings(off: str | None, *, ignores_foreign_keys: bool) -> str | None:
    if off:
        return f"PostgreSQL runs with {off} off, so commits can be lost: turn it on"
    if ignores_foreign_keys:
        return "PostgreSQL runs with session_replication_role = replica, which turns off foreign keys: reset it"
    return None


def check_durability(connection: psycopg.Connection) -> None:
    """Raise StartupError if this session's settings allow a power cut to undo a commit, or turn off foreign keys."""
    [[off, is_replica]] = connection.execute(SETTINGS_OFF)
    if problem := _explain_settings(off, ignores_foreign_keys=is_replica):
        raise StartupError(problem)


async def find_durability_problem(connection: Connection) -> str | None:
    """Why the database can lose or duplicate writes, with the remedy; None if no cause is known."""
    [[off, is_replica]] = await (await connection.execute(SETTINGS_OFF)).fetchall()
    if problem := _explain_settings(off, ignores_foreign_keys=is_replica):
        return problem
    problems = await find_unsafe_tables(connection)
    return problems[0] if problems and await count_pending(connection) == 0 else None


# Returns a row if a standby is connected. Unprivileged roles cannot see `sync_state`, so this reads the settings.
# Only the owner's sessions can have `local`, because SET_BOUNDS overrides it. The WHERE clause excludes backups and
# logical replication (which connects to a database), because they also appear in pg_stat_replication.
READ_REPLICATION: LiteralString = """
SELECT current_setting('synchronous_standby_names') = '', current_setting('synchronous_commit') = 'local'
FROM pg_stat_replication r JOIN pg_stat_activity a USING (pid)
WHERE a.datid IS NULL AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal')
LIMIT 1
"""
# The name `*` also matches pg_receivewal, which confirms commits but cannot be promoted.
FIND_CONFIRMING_BACKUP: LiteralString = """
SELECT FROM pg_stat_replication
WHERE application_name = 'pg_receivewal' AND strpos(current_setting('synchronous_standby_names'), '*') > 0
"""
AT_RISK = "A failover can lose acknowledged events, because commits do not wait for a standby."


async def find_failover_risk(connection: Connection) -> str | None:
    """Why promoting a standby could lose commits, with the remedy. None if no replication connection shows a risk."""
    if (await connection.execute(FIND_CONFIRMING_BACKUP)).rowcount:
        advice = "Replace the * with the standbys' names, or use archive_command instead of pg_receivewal."
        return f"{AT_RISK} The * in synchronous_standby_names matches pg_receivewal. {advice}"
    is_asynchronous, is_local = await (await connection.execute(READ_REPLICATION)).fetchone() or (False, False)
    if is_asynchronous:
        return f"{AT_RISK} Set synchronous_standby_names, or Patroni's synchronous_mode."
    return f"{AT_RISK} Change synchronous_commit from local to on." if is_local else None
