"""Pre-initialised homes for embedded databases. Creating one takes a second, and few tests cover that step."""

import fcntl
import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg
import structlog
from psycopg import sql

from postseal.database.access import Access
from postseal.database.embedded import start_or_join
from postseal.database.migrate import LIMIT_APPLICATIONS
from postseal.database.pool import conninfo_for

ROOT_VARIABLE = "POSTSEAL_TEST_ROOT"
"""Names the run's folder; the workers inherit it. pytest's own folders are 0700, and PostgreSQL must reach its data."""
ROLES = "roles.pgpass"


def put_made_home(home: Path) -> None:
    """Set up `home` as a stopped service leaves it, with an empty, migrated database.

    Passwords use one hash iteration instead of 4096, because tests log in ten thousand times.
    """
    root = Path(os.environ[ROOT_VARIABLE])
    made = root / "made"
    with only_one(root / "made.lock"):
        if not made.exists():
            _make(root / "making")
            (root / "making").rename(made)
    subprocess.run(["cp", "-a", made, home], check=True)


def _make(home: Path) -> None:
    server = start_or_join(home, log=structlog.wrap_logger(structlog.ReturnLogger()))
    access = Access(conninfo_for(server.dsn), home / ROLES, "postseal")
    try:
        with psycopg.connect(access.owner, autocommit=True) as owner:
            if owner.info.server_version >= 160000:
                owner.execute("ALTER ROLE CURRENT_USER SET scram_iterations = 1")
            if owner.info.server_version >= 180000:  # Reading through worker processes only slows a RAM disk.
                owner.execute("ALTER SYSTEM SET io_method = sync")
            if owner.execute("SELECT FROM pg_settings WHERE name = 'pg_stat_statements.track'").rowcount:
                owner.execute("ALTER SYSTEM SET pg_stat_statements.track = none")  # Each database has its own entries.
        with psycopg.connect(access.owner, autocommit=True) as owner:
            password = sql.Literal(owner.info.password)
            owner.execute(sql.SQL("ALTER ROLE CURRENT_USER PASSWORD {}").format(password))
        access.migrate()
        with psycopg.connect(access.owner, autocommit=True) as owner:
            owner.execute(LIMIT_APPLICATIONS)  # As on every embedded database.
    finally:
        server.release()


@contextmanager
def only_one(lock: Path) -> Iterator[None]:
    """Hold `lock` among the workers of this run."""
    with lock.open("w") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield
