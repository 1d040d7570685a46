"""A PostgreSQL of one test's own, to be stopped, killed and frozen."""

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

from made_home import ROLES, put_made_home
from postseal.database.access import Access
from postseal.database.embedded import EmbeddedServer, start_or_join
from postseal.database.pool import conninfo_for
from postseal.database.postmaster import Home, recorded_pid, server_lives, stop_postmaster


@dataclass
class OwnServer:
    """The server of one home folder; `access` holds whether it runs or not."""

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
        """Stop it as an administrator would: sessions are ended, everything is written."""
        assert stop_postmaster(self.home, recorded_pid(self.home))

    def processes(self) -> list[int]:
        """The postmaster and all that serve clients."""
        with psycopg.connect(self.access.owner) as owner:
            rows = owner.execute("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()").fetchall()
        return [self.postmaster, *(pid for (pid,) in rows)]

    @contextmanager
    def frozen(self) -> Generator[None]:
        """It keeps its connections, takes new ones, and answers nothing."""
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
def own_server(*, new: bool = False) -> Generator[OwnServer]:
    """Start one with a database that is up to date; at the end nothing of it lives and its folder is gone.

    A `new` one is made and migrated here and now, by the programs that are named now.
    """
    folder = Path(tempfile.mkdtemp(prefix="postseal-own-", dir="/tmp")).resolve()
    folder.chmod(0o711)
    home = Home(folder / "home")
    server = OwnServer(home, Access(conninfo_for(home.dsn), home.root / ROLES, "postseal"), [])
    try:
        if not new:
            put_made_home(home.root)
        server.start()
        server.access.migrate()
        yield server
    finally:
        for held in server.held:
            held.release()
        left_running = server_lives(home)
        shutil.rmtree(folder)
        assert not left_running
