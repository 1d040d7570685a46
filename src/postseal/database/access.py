"""Opening the embedded or an external database, and the connection strings of its roles."""

import asyncio
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import psycopg
from structlog.typing import FilteringBoundLogger

from postseal.database.embedded import MIB, Disk, Home, home_of, monitor, start_or_join
from postseal.database.migrate import Migration, check_durability, migrate, read_passwords, require_current_schema
from postseal.database.pool import Part, conninfo_for
from postseal.database.reaper import Reaper
from postseal.database.transaction import SET_UP, Session, first_line
from postseal.errors import StartupError
from postseal.settings import Settings

COMMITTING_PARTS = (Part.ADMIN, Part.INGEST, Part.DELIVERY)
"""The roles whose commits are acknowledged to callers, and so must be durable."""


@dataclass(frozen=True, slots=True)
class Access:
    """Connection strings. They contain no generated passwords: libpq reads those from `passfile`."""

    owner: str = field(repr=False)
    passfile: Path
    prefix: str
    disk: Disk | None = None
    """None for an external database, whose disk is not monitored."""

    def accepting(self) -> bool:
        """False while the embedded database's disk is almost full."""
        return self.disk is None or self.disk.has_room

    def of(self, part: Part) -> str:
        """The connection string of one part's role."""
        return conninfo_for(self.owner, user=f"{self.prefix}_{part}", passfile=str(self.passfile))

    def migrate(self, *, new_passwords: bool = False) -> list[Migration]:
        """Apply the pending migrations as the owner, and return them."""
        with connect_at_startup(self.owner) as connection:
            return migrate(
                connection, self.prefix, self.passfile, new_passwords=new_passwords, embedded=self.disk is not None
            )

    def reaper(self, log: FilteringBoundLogger, *, as_owner: bool) -> Reaper:
        """A reaper for the sessions of the service's roles. With `as_owner` it watches the owner's sessions too."""
        parts = (part for part in Part if part is not Part.ENQUEUE)
        roles = {f"{self.prefix}_{part}": partial(connect_at_startup, self.of(part)) for part in parts}
        connect = partial(connect_at_startup, self.owner if as_owner else self.of(Part.ADMIN))
        return Reaper(connect, roles, log, embedded_prefix=None if self.disk is None else self.prefix)

    def check(self) -> None:
        """Raise StartupError unless the roles can log in, the schema is current and commits are durable.

        Durability is checked for each role, because a role can override the server's settings.
        """
        if f"{self.prefix}_{Part.INGEST}" not in read_passwords(self.passfile):
            raise StartupError(f"{self.passfile} has no passwords of the service's roles: run `postseal migrate`")
        with connect_at_startup(self.of(Part.ADMIN)) as connection:
            require_current_schema(connection)
        for part in COMMITTING_PARTS:
            with connect_at_startup(self.of(part)) as connection:
                check_durability(connection)


@contextmanager
def open_access(
    settings: Settings, *, log: FilteringBoundLogger, migrates: bool = True, creates: bool = True
) -> Generator[Access]:
    """Open the configured database until the block ends. Raises StartupError.

    An embedded database is started or joined, monitored, and migrated unless `migrates` is False. It must already
    exist if `creates` is False.
    """
    home = home_of(settings)
    if settings.database_url is not None:
        passfile = Path(settings.roles_file) if settings.roles_file else home / "roles.pgpass"
        access = Access(conninfo_for(settings.database_url), passfile, settings.role_prefix)
        # Only commands that pass `migrates=False` are sure to have the owner's login.
        with access.reaper(log, as_owner=not migrates).running():
            yield access
        return
    if not creates and not Home(home).has_database():
        raise StartupError(
            f"There is no database in {home}. Check --data-dir, or create the database with `postseal migrate`."
        )
    with start_or_join(home, log=log) as server:
        disk = Disk(Home(home), min_free_bytes=settings.min_free_disk_mb * MIB, log=log)
        access = Access(conninfo_for(server.dsn), home / "roles.pgpass", settings.role_prefix, disk)
        if migrates:
            access.migrate()
        with monitor(Home(home), disk, log), access.reaper(log, as_owner=True).running():
            yield access


@contextmanager
def connect_at_startup(conninfo: str) -> Generator[psycopg.Connection]:
    """Open a blocking connection. Raises StartupError with a one-line message that contains no secret."""
    try:
        # In a thread, because the caller may be in an event loop.
        with ThreadPoolExecutor(1) as thread:
            conninfo = thread.submit(lambda: asyncio.run(Session.locate(conninfo))).result()
        connection = psycopg.connect(conninfo, autocommit=True)
        connection.execute(SET_UP)
    except psycopg.OperationalError as error:
        raise StartupError(f"cannot reach the database: {first_line(error)}") from None
    with connection:
        yield connection
