"""All tables of the schema, read from one snapshot and loaded again: the SQL behind `backup` and `restore`.

Rows travel in the text format of COPY, with a first line that names the columns. So an archive holds data and no SQL:
the schema it is loaded into comes from this release's migrations, and nothing in an archive is ever executed.
"""

from collections.abc import AsyncGenerator, Callable, Generator, Iterable
from contextlib import asynccontextmanager, contextmanager
from datetime import datetime
from graphlib import TopologicalSorter
from typing import Any, LiteralString

import psycopg
from psycopg import errors, sql

from postseal.database.access import connect_at_startup
from postseal.database.migrate import pending, schema_version
from postseal.database.pool import connect
from postseal.database.transaction import IDLE_IN_TRANSACTION_TIMEOUT, CommitWitness, Connection
from postseal.errors import ArchiveError
from postseal.process import exit_if_signalled
from postseal.recovery.archive import Head
from postseal.recovery.invariants import bound_reads

LOCK_WAIT_MS = 60_000
"""How long a backup waits for a table that a migration has locked, and a restore for a service that still writes."""
CHUNK_BYTES = 1 << 20

MAY_ACT: LiteralString = "SELECT 1 FROM pg_roles WHERE rolname = %s AND pg_has_role(oid, 'MEMBER')"
TABLES: LiteralString = """
SELECT relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = 'postseal' AND relkind IN ('r', 'p') AND relname <> 'schema_migrations' ORDER BY relname
"""
SEQUENCES: LiteralString = """
SELECT sequencename, last_value FROM pg_sequences WHERE schemaname = 'postseal' AND last_value IS NOT NULL ORDER BY 1
"""
HEAD = sql.SQL("SELECT coalesce(max(id), 0), coalesce(max(xid), '0')::text FROM postseal.{}")


def _qualified(table: str) -> sql.Identifier:
    return sql.Identifier("postseal", table)


class Snapshot:
    """The database as it was at one moment, for as long as its transaction lasts."""

    def __init__(self, connection: psycopg.Connection[Any]) -> None:
        self._connection = connection
        self.schema_version = schema_version(connection)
        self.tables = [name for (name,) in connection.execute(TABLES)]
        now = connection.execute("SELECT clock_timestamp(), current_setting('server_version')").fetchone()
        assert now is not None  # noqa: S101 - it has one row
        self.taken_at: datetime = now[0]
        self.server_version: str = now[1].partition(" ")[0]  # Debian's version has words behind it

    def read(self, table: str, write: Callable[[bytes], object]) -> int:
        """Pass all rows of a table to `write`; returns how many there are. SystemExit if a signal came."""
        statement = sql.SQL("COPY {} TO STDOUT (HEADER)").format(_qualified(table))
        with self._connection.cursor() as cursor:
            with cursor.copy(statement) as copy:
                pending_bytes, size = list[bytes](), 0
                for row in copy:
                    pending_bytes.append(bytes(row))
                    size += len(row)
                    if size >= CHUNK_BYTES:
                        exit_if_signalled()
                        write(b"".join(pending_bytes))
                        pending_bytes, size = [], 0
                write(b"".join(pending_bytes))
            return cursor.rowcount

    def sequences(self) -> dict[str, int]:
        """The last number that each sequence gave out. Read after the tables, they never stand behind their rows."""
        return dict(self._connection.execute(SEQUENCES).fetchall())

    def audit_head(self, table: str) -> Head:
        """Where an audit trail ends."""
        found = self._connection.execute(HEAD.format(sql.Identifier(table))).fetchone()
        assert found is not None  # noqa: S101 - an aggregate has one row
        return Head(found[0], int(found[1]))


@contextmanager
def open_snapshot(conninfo: str, prefix: str) -> Generator[Snapshot]:
    """Read the whole database at one moment, while the service writes on.

    Raises StartupError where the database cannot be reached or its schema is newer than this release, and ArchiveError
    where it has no schema or a migration keeps a table locked.
    """
    with connect_at_startup(conninfo) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.read_only = True
        # A login that may only read everything reads as itself.
        may_act = connection.execute(MAY_ACT, [f"{prefix}_owner"]).fetchone()
        while True:
            tables = connection.execute(TABLES).fetchall()
            if not tables:
                raise ArchiveError("The database has no schema of postseal, so there is nothing to back up.")
            with connection.transaction():
                if may_act:
                    connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{prefix}_owner")))
                _lock_tables(connection, [name for (name,) in tables])
                connection.execute(BOUNDS, [str(LOCK_WAIT_MS)])  # The first SELECT takes the snapshot.
                if connection.execute(TABLES).fetchall() != tables:
                    continue  # A migration added a table, which is not locked.
                pending(connection)
                yield Snapshot(connection)
                return


# Without row_security a login that may not see all rows gets an error, and not some of them.
BOUNDS: LiteralString = f"""
SELECT set_config(name, CASE name WHEN 'lock_timeout' THEN %s WHEN 'row_security' THEN 'off'
    WHEN 'idle_in_transaction_session_timeout' THEN '{IDLE_IN_TRANSACTION_TIMEOUT}' ELSE '0' END, true)
FROM pg_settings WHERE name IN
    ('lock_timeout', 'row_security', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')
"""  # noqa: S608 - a constant


def _lock_tables(connection: psycopg.Connection[Any], tables: list[str]) -> None:
    """Keep migrations from changing the tables. Uses only SET and LOCK, which take no snapshot.

    COPY sees a table's current columns whatever the snapshot, and a table rewritten after the snapshot looks empty.
    """
    connection.execute(sql.SQL("SET LOCAL lock_timeout = {}; SET LOCAL statement_timeout = 0").format(LOCK_WAIT_MS))
    connection.execute(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_IN_TRANSACTION_TIMEOUT}'")
    for table in tables:
        try:
            connection.execute(sql.SQL("LOCK TABLE {} IN ACCESS SHARE MODE").format(_qualified(table)))
        except (errors.LockNotAvailable, errors.DeadlockDetected, errors.UndefinedTable):
            raise ArchiveError(f"The table {table} is locked, probably by a migration. Try again after it.") from None


IN_USE: LiteralString = """
SELECT EXISTS (SELECT FROM postseal.tenants) OR EXISTS (SELECT FROM postseal.platform_audit_events)
"""


def require_unused(conninfo: str) -> None:
    """Raise ArchiveError if the database already has tenants or an audit trail."""
    with connect_at_startup(conninfo) as connection:
        if schema_version(connection) and connection.execute(IN_USE).fetchone() == (True,):
            raise _not_empty(connection.info.dbname)


def _not_empty(database: str) -> ArchiveError:
    return ArchiveError(f"The database {database} is not empty. Restore into a new one.")


FOREIGN_KEYS: LiteralString = """
SELECT t.relname, r.relname FROM pg_constraint c
JOIN pg_class t ON t.oid = c.conrelid JOIN pg_class r ON r.oid = c.confrelid
WHERE c.contype = 'f' AND c.connamespace = 'postseal'::regnamespace
"""


@asynccontextmanager
async def replacing_all_rows(conninfo: str, prefix: str) -> AsyncGenerator[Connection]:
    """One transaction, as the owning role, in which the tables of an unused database are empty and nobody else's.

    Its commit is the end of the block. Until then nothing of it is seen, and a failure or a killed process leaves the
    database as it was. Raises ArchiveError if the database is in use, and Unavailable if the commit is not certain.
    """
    async with await connect(conninfo, prepare=False) as connection:
        with CommitWitness(connection) as witness:
            await connection.execute("BEGIN")
            await bound_reads(connection)
            await connection.execute(BOUNDS, [str(LOCK_WAIT_MS)])
            await connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{prefix}_owner")))
            tables = sql.SQL(", ").join(_qualified(table) for table in await _tables(connection))
            try:
                await connection.execute(sql.SQL("LOCK TABLE {}").format(tables))
            except errors.LockNotAvailable:
                raise ArchiveError(
                    f"Another session uses the database {connection.info.dbname}. Stop the service, then restore again."
                ) from None
            if await (await connection.execute(IN_USE)).fetchone() == (True,):
                raise _not_empty(connection.info.dbname)
            await connection.execute(sql.SQL("TRUNCATE {}").format(tables))
            yield connection
            witness.require_commit((await connection.execute("COMMIT")).statusmessage)


async def _tables(connection: Connection) -> list[str]:
    return [name for (name,) in await (await connection.execute(TABLES)).fetchall()]


async def loading_order(connection: Connection) -> list[str]:
    """The tables of the schema, each after those that its foreign keys name."""
    order = TopologicalSorter[str]({table: [] for table in await _tables(connection)})
    for table, referenced in await (await connection.execute(FOREIGN_KEYS)).fetchall():
        order.add(table, referenced)
    return list(order.static_order())


async def load(connection: Connection, table: str, chunks: Iterable[bytes]) -> int:
    """Load the rows that `Snapshot.read` wrote; returns how many. ArchiveError if the table does not take them."""
    statement = sql.SQL("COPY {} FROM STDIN (HEADER MATCH)").format(_qualified(table))
    try:
        async with connection.cursor() as cursor:
            async with cursor.copy(statement) as copy:
                for chunk in chunks:
                    await copy.write(chunk)
            return cursor.rowcount
    except (errors.DataError, errors.IntegrityError) as error:
        # The server's message quotes the row.
        raise ArchiveError(f"The rows of {table} do not fit the table ({type(error).__name__}).") from None


async def set_sequences(connection: Connection, last_values: dict[str, int]) -> None:
    """Let each sequence go on behind the last number that it gave out."""
    for (name,) in await (
        await connection.execute("SELECT sequencename FROM pg_sequences WHERE schemaname = 'postseal'")
    ).fetchall():
        if name in last_values:
            await connection.execute(
                "SELECT setval(format('postseal.%%I', %s::text)::regclass, %s)", [name, last_values[name]]
            )


MISSING_LOGINS: LiteralString = """
SELECT DISTINCT login FROM postseal.enqueue_logins
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = login) ORDER BY login
"""


async def missing_logins(connection: Connection) -> list[str]:
    """Logins of applications that may enqueue, and that this server does not have."""
    return [login for (login,) in await (await connection.execute(MISSING_LOGINS)).fetchall()]


async def analyze(connection: Connection) -> None:
    """Update the planner's statistics of all tables."""
    tables = sql.SQL(", ").join(_qualified(table) for table in await _tables(connection))
    await connection.execute(sql.SQL("ANALYZE {}").format(tables))
