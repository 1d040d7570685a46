"""Per-test database copies on the run's server."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from uuid import uuid4

from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from fleet import Owner, as_owner, kept_connections, let_go
from postseal.database.access import Access

EXIT_POLLS, EXIT_POLL_S = 50, 0.002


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


def _let_sessions_end(owner: Owner, database: str) -> None:
    """Wait briefly for closed sessions to exit, because a copy or drop rechecks only every 100 ms."""
    for _ in range(EXIT_POLLS):
        if owner.execute("SELECT FROM pg_stat_activity WHERE datname = %s", [database]).rowcount == 0:
            return
        time.sleep(EXIT_POLL_S)
