"""A dedicated PostgreSQL server that a test can stop, kill and freeze."""

import os
import shutil
import signal
import tempfile
from collections.abc import Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
import structlog

from made_home import ROLES, ROOT_VARIABLE, put_made_home
from postseal.database.access import Access
from postseal.database.data_dir import Home
from postseal.database.embedded import EmbeddedServer, start_or_join
from postseal.database.pool import conninfo_for
from postseal.database.postmaster import recorded_pid, server_lives, stop_postmaster


@dataclass
class OwnServer:
    """The server of one home directory. `access` stays valid while it is stopped."""

    home: Home
    access: Access
    held: list[EmbeddedServer]

    @property
    def postmaster(self) -> int:
        """Its process id."""
        pid = recorded_pid(self.home)
        assert pid is not None
        return pid

    def start(self) -> None:
        """Start it, or start it again; returns when it answers."""
        self.held.append(start_or_join(self.home.root, log=structlog.wrap_logger(structlog.ReturnLogger())))

    def stop(self) -> None:
        """Shut down cleanly, ending sessions and flushing all data."""
        assert stop_postmaster(self.home, recorded_pid(self.home))

    def processes(self) -> list[int]:
        """The postmaster and its client backends."""
        with psycopg.connect(self.access.owner) as owner:
            rows = owner.execute("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()").fetchall()
        return [self.postmaster, *(pid for (pid,) in rows)]

    @contextmanager
    def frozen(self) -> Generator[None]:
        """Freeze the server, so that it keeps and accepts connections but never responds."""
        stopped = self.processes()
        try:
            _signal(stopped, signal.SIGSTOP)
            yield
        finally:
            _signal(stopped, signal.SIGCONT)


def _signal(pids: list[int], which: signal.Signals) -> None:
    for pid in pids:
        with suppress(ProcessLookupError):  # it served a client that has left
            os.kill(pid, which)


@contextmanager
def own_server(*, new: bool = False, standby_of: OwnServer | None = None) -> Generator[OwnServer]:
    """Start a server with a migrated database, and remove its processes and files afterwards.

    With `new`, the server is initialised and migrated from scratch by the currently configured binaries.
    A standby needs no base backup, because all other servers start from the same files.
    """
    folder = Path(tempfile.mkdtemp(dir=os.environ[ROOT_VARIABLE])).resolve()
    folder.chmod(0o711)
    home = Home(folder / "home")
    server = OwnServer(home, Access(conninfo_for(home.dsn), home.root / ROLES, "postseal"), [])
    try:
        if not new:
            put_made_home(home.root)
        if standby_of:
            with psycopg.connect(standby_of.access.owner) as owner:
                source = f"host={owner.info.host} port={owner.info.port} user=postgres password={owner.info.password}"
            (home.data / "postgresql.auto.conf").write_text(f"primary_conninfo = '{source}'\n")
            (home.data / "standby.signal").touch()
            shutil.chown(home.data / "standby.signal", home.data.stat().st_uid)
        server.start()
        if new:
            server.access.migrate()
        yield server
    finally:
        for held in server.held:
            held.release()
        left_running = server_lives(home)
        shutil.rmtree(folder)
        assert not left_running
