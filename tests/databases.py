"""Per-test database copies on the run's server."""

import resource
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

import psycopg
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fleet import Owner, as_owner, kept_connections, let_go
from postseal.database.access import Access

EXIT_POLLS, EXIT_POLL_S = 50, 0.002

# Deleting rows undoes a test only if it changed nothing else. The planner assumes ten pages for a smaller table that
# was never analysed or vacuumed, so a few pages of dead rows change no plan.
IS_REUSABLE = """
SELECT bool_and(CASE WHEN relnamespace = to_regnamespace('postseal') AND relname <> 'schema_migrations'
                     THEN pg_relation_size(oid) <= 3 * 8192 AND (relkind <> 'r' OR reltuples < 0)
                     ELSE pg_stat_get_tuples_inserted(oid) + pg_stat_get_tuples_updated(oid)
                          + pg_stat_get_tuples_deleted(oid) = 0 END)
FROM pg_class WHERE NOT relisshared AND relkind IN ('r', 'i')
"""
# These catalogues belong to the server, so their statistics include the changes of other tests.
READ_DEFINITION = """
SELECT d::text, ARRAY(SELECT s::text FROM pg_db_role_setting s WHERE setdatabase = d.oid)
FROM pg_database d WHERE datname = current_database()
"""
EMPTY_TABLES = """
DO $$ DECLARE used regclass; BEGIN
    SET LOCAL session_replication_role = replica;  -- Foreign keys are not checked.
    FOR used IN SELECT oid FROM pg_class WHERE relnamespace = 'postseal'::regnamespace AND relkind = 'r'
                                           AND relname <> 'schema_migrations' AND pg_relation_size(oid) > 0
    LOOP EXECUTE format('DELETE FROM %s', used); END LOOP;
    PERFORM setval(seqrelid, seqstart, false) FROM pg_sequence;
END $$
"""


def in_database(access: Access, name: str) -> Access:
    """The same server, another database."""
    return replace(access, owner=make_conninfo(access.owner, dbname=name))


@contextmanager
def copied(access: Access) -> Iterator[Access]:
    """Copy a database that has no connections, and force-drop the copy afterwards."""
    let_go(access)
    template, name = str(conninfo_to_dict(access.owner)["dbname"]), f"test_{uuid4().hex}"
    copy, server = in_database(access, name), in_database(access, "postgres")
    with as_owner(server) as owner:
        _let_sessions_end(owner, template)
        owner.execute(
            # The other strategy writes every page to the WAL and omits the catalogue cache file.
            sql.SQL("CREATE DATABASE {} TEMPLATE {} STRATEGY file_copy").format(
                sql.Identifier(name), sql.Identifier(template)
            )
        )
    try:
        with kept_connections(copy):
            with as_owner(copy) as owner:
                owner.execute("DELETE FROM timelines")  # else the service takes it for a restored database
            yield copy
    finally:
        with as_owner(server) as owner:
            _let_sessions_end(owner, name)
            owner.execute(sql.SQL("DROP DATABASE {} WITH (FORCE)").format(sql.Identifier(name)))


class Recycler:
    """Lends an empty copy of a template. Emptying a copy after a test is much cheaper than making the next one."""

    def __init__(self, template: Access) -> None:
        self._template = template
        self._dropping = ExitStack()
        self._copy: Access | None = None

    @contextmanager
    def lend(self) -> Iterator[Access]:
        """Yield a database without rows or other sessions, and with the template's schema and settings."""
        copy = self._copy = self._copy or self._dropping.enter_context(copied(self._template))
        with ExitStack() as unless_emptied:
            unless_emptied.callback(self.close)
            with as_owner(copy) as owner:
                definition = owner.execute(READ_DEFINITION).fetchone()
            children = resource.getrusage(resource.RUSAGE_CHILDREN)
            yield copy
            if resource.getrusage(resource.RUSAGE_CHILDREN) != children:
                return  # A program that the test has killed may have left a child, which could still connect.
            let_go(copy, spared=1)
            with suppress(psycopg.OperationalError), as_owner(copy) as owner:  # The test may have closed the database.
                # The other sessions have reported their statistics when they are gone.
                is_alone = _let_sessions_end(owner, owner.info.dbname)
                owner.execute("SELECT pg_stat_force_next_flush()")
                is_reusable = is_alone and owner.execute(IS_REUSABLE).fetchone() == (True,)
                if is_reusable and owner.execute(READ_DEFINITION).fetchone() == definition:
                    owner.execute(EMPTY_TABLES)
                    owner.execute("SELECT pg_stat_force_next_flush()")
                    owner.execute("SELECT pg_stat_reset()")  # Otherwise autovacuum would come during a later test.
                    unless_emptied.pop_all()

    def close(self) -> None:
        """Drop the copy."""
        self._copy = None
        self._dropping.close()


@contextmanager
def empty_database(cluster: Access, passfile: Path | None = None) -> Iterator[Access]:
    """Create a database without a schema. With a `passfile` it gets its own roles, which are dropped with it."""
    name = f"t{uuid4().hex[:12]}"
    access = in_database(cluster, name)
    with as_owner(in_database(cluster, "postgres")) as owner:
        owner.execute(f"CREATE DATABASE {name} TEMPLATE template0 STRATEGY file_copy".encode())
        try:
            with kept_connections(access):
                yield replace(access, passfile=passfile, prefix=name) if passfile else access
        finally:
            _let_sessions_end(owner, name)
            owner.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())
            roles = owner.execute("SELECT rolname FROM pg_roles WHERE starts_with(rolname, %s) ORDER BY 1 DESC", [name])
            for (role,) in roles.fetchall():
                owner.execute(f"DROP ROLE {role}".encode())


def _let_sessions_end(owner: Owner, database: str) -> bool:
    """Wait briefly and return whether all other sessions have exited. A copy or drop rechecks only every 100 ms."""
    others = "SELECT FROM pg_stat_get_activity(NULL) a JOIN pg_database d ON d.oid = a.datid WHERE d.datname = %s"
    for _ in range(EXIT_POLLS):
        if owner.execute(f"{others} AND a.pid <> pg_backend_pid()", [database]).rowcount == 0:
            return True
        time.sleep(EXIT_POLL_S)
    return False
