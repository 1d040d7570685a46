"""Keep a long command from waiting for a frozen server, from holding locks when it freezes, and from filling the disk.

The command's statements have no deadline, and the kernel of a frozen server still answers TCP keepalives. A thread
therefore logs in to the same server at intervals. A refused login counts as an answer, because the server may be full.
"""

import asyncio
import os
import socket
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import cache
from typing import Any, LiteralString, Self

import psycopg
import structlog
from psycopg import sql
from psycopg.conninfo import make_conninfo
from structlog.typing import FilteringBoundLogger

from postseal.database.access import FROZEN_AFTER_S
from postseal.database.embedded import Disk
from postseal.database.postmaster import MIB
from postseal.database.session import closing_failed_login
from postseal.database.transaction import Connection
from postseal.errors import PostsealError
from postseal.process import exit_if_signalled

_log: FilteringBoundLogger = structlog.get_logger("postseal.recovery")

PROBE_EVERY_S = 10.0
SILENT_S = 60.0
CHECK_EVERY_S = 0.02
GUARD_EVERY_S = 1.0
MISSING_GUARD_ADVICE = (
    "The command continues, but it may keep its locks if it freezes. "
    "Allow its login a second connection (CONNECTION LIMIT, max_connections) and the use of plpgsql. "
    "Keep track_activities on."
)

# Terminates the command's session if a statement waits too long for its client. No timeout of PostgreSQL covers COPY,
# and the service may not terminate the owner's sessions. The loop runs in the server, so it continues while the command
# is frozen, and it ends with the command's session. Each COMMIT releases the snapshot and refreshes pg_stat_activity.
GUARD: LiteralString = """
DO $$
DECLARE
    progress pg_catalog.text; before pg_catalog.text; is_waiting boolean; since pg_catalog.timestamptz;
BEGIN
    LOOP
        SET LOCAL search_path = pg_catalog, pg_temp;
        SELECT concat_ws(' ', a.state_change, c.bytes_processed),
               a.wait_event = 'ClientWrite' OR (a.wait_event = 'ClientRead' AND a.state = 'active')
        INTO progress, is_waiting
        FROM pg_stat_activity a LEFT JOIN pg_stat_progress_copy c USING (pid)
        WHERE a.pid = {pid} AND a.usename = session_user AND a.pid <> pg_backend_pid();
        EXIT WHEN NOT FOUND;
        IF is_waiting IS NOT TRUE OR progress IS DISTINCT FROM before THEN
            since := clock_timestamp();
        ELSIF since < clock_timestamp() - make_interval(secs => {after_s}) THEN
            PERFORM pg_terminate_backend({pid});
        END IF;
        before := progress;
        BEGIN
            PERFORM pg_sleep({every_s});
        EXCEPTION WHEN query_canceled THEN  -- The command cancels at its end, but an administrator may cancel earlier.
            NULL;
        END;
        COMMIT;
    END LOOP;
END $$
"""


class ServerSilent(PostsealError):
    """A command gave up on a server that stopped answering."""


class DiskLow(PostsealError):
    """A command stopped before it filled the embedded database's disk."""

    @classmethod
    def below(cls, disk: Disk, limit_bytes: int) -> Self:
        """Return the error for a disk that had less than `limit_bytes` free."""
        return cls(
            f"The command stopped, because less than {limit_bytes // MIB} MiB were free on the disk of "
            f"{disk.home.root}. Enlarge the disk or free some space, but delete no file of the database. "
            "Then repeat the command."
        )


@contextmanager
def watching(connection: psycopg.BaseConnection[Any], conninfo: str, disk: Disk | None = None) -> Generator[None]:
    """Shut the connection down if its server falls silent, a deferred signal arrives, or this process freezes.

    A `disk` that is almost full also ends the connection. Raises ServerSilent and DiskLow.
    """
    floor_bytes = disk.floor_bytes if disk else 0
    if disk and disk.measure() < floor_bytes:
        connection.pgconn.finish()
        raise DiskLow.below(disk, floor_bytes)
    host, port, pid = connection.info.host, connection.info.port, connection.info.backend_pid
    server = make_conninfo(conninfo, host=host, port=port, hostaddr=connection.info.hostaddr, connect_timeout=0)
    duplicate = socket.socket(fileno=os.dup(connection.fileno()))  # The original may be closed and reused at any time.
    stop, silent, full = threading.Event(), threading.Event(), threading.Event()

    async def watch() -> None:
        probing = asyncio.create_task(_wait_for_silence(server))
        with duplicate, suppress(OSError):
            with suppress(SystemExit):  # After a signal, the command's own thread does the exit.
                while not probing.done():
                    await asyncio.wait([probing], timeout=CHECK_EVERY_S)
                    if stop.is_set():
                        return
                    exit_if_signalled()
                    if disk and disk.measure() < floor_bytes:
                        full.set()
                        break
                else:
                    silent.set()
            duplicate.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=lambda: asyncio.run(watch()), name="watchdog", daemon=True).start()
    threading.Thread(target=_guard, args=[server, pid, stop], name="guard", daemon=True).start()
    try:
        yield
    except psycopg.Error:
        exit_if_signalled()
        if disk and full.is_set():
            raise DiskLow.below(disk, floor_bytes) from None
        if silent.is_set():
            raise ServerSilent(
                f"The database at {host}, port {port} did not answer for {SILENT_S:g} s. A write may have committed. "
                "Repeat the command when that server is back or a standby has been promoted."
            ) from None
        raise
    finally:
        stop.set()


@asynccontextmanager
async def watched(connection: Connection, conninfo: str, disk: Disk | None = None) -> AsyncGenerator[Connection]:
    """Watch a connection until the block has ended and closed it."""
    with watching(connection, conninfo, disk):
        async with connection:
            yield connection


def _guard(conninfo: str, pid: int, stop: threading.Event) -> None:
    """Keep GUARD running on a second connection until `stop` is set. The command also works without that connection."""
    statement = sql.SQL(GUARD).format(pid=pid, after_s=FROZEN_AFTER_S, every_s=GUARD_EVERY_S)
    has_worked = False  # A later failure is probably an outage, which the command reports itself.
    while not stop.is_set():
        with suppress(psycopg.Error, OSError), closing(psycopg.connect(conninfo, autocommit=True)) as connection:
            # A login's default role cannot see the login's sessions. DO fails if the login may not use plpgsql.
            connection.execute("SET ROLE NONE; SET statement_timeout = 0; DO 'BEGIN END'")
            has_worked = True
            if connection.execute("SHOW track_activities").fetchone() != ("on",):  # GUARD would miss a frozen COPY.
                _report_missing_guard()
            if stop.is_set():
                return
            connection.pgconn.send_query(statement.as_bytes(connection))
            while connection.pgconn.is_busy() and not stop.wait(GUARD_EVERY_S):
                connection.pgconn.consume_input()
            connection.cancel_safe()
        if not (has_worked or stop.is_set()):
            _report_missing_guard()
        stop.wait(GUARD_EVERY_S)


@cache
def _report_missing_guard() -> None:
    """Log once per process, because a command may open a connection for each tenant. Commands show only errors."""
    _log.error("freeze_guard_missing", advice=MISSING_GUARD_ADVICE)


async def _wait_for_silence(conninfo: str) -> None:
    with suppress(TimeoutError):
        while True:
            await asyncio.sleep(PROBE_EVERY_S)
            async with asyncio.timeout(SILENT_S):
                with suppress(psycopg.Error, OSError), closing_failed_login():
                    await (await psycopg.AsyncConnection.connect(conninfo)).close()
