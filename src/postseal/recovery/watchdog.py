"""Keep a long command from waiting in silence for a frozen server or for a standby.

The command's statements have no deadline, and the kernel of a frozen server still answers TCP keepalives. A thread
therefore logs in to the same server at intervals. A refusal counts as an answer, so a full server ends no command.
"""

import asyncio
import os
import socket
import threading
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import Any

import psycopg
import structlog
from psycopg.conninfo import make_conninfo
from structlog.typing import FilteringBoundLogger

from postseal.database.transaction import Connection
from postseal.errors import PostsealError
from postseal.process import exit_if_signalled

_log: FilteringBoundLogger = structlog.get_logger("postseal.recovery")

PROBE_EVERY_S = 10.0
SILENT_S = 60.0
CHECK_EVERY_S = 0.1
SLOW_COMMIT_S = 10.0
SLOW_COMMIT_ADVICE = (
    "The commit is still waiting, probably for a synchronous standby. Start the standby, and the command continues. "
    "If you interrupt the command, the commit may still take effect."
)


class ServerSilent(PostsealError):
    """A command gave up on a server that stopped answering."""


@contextmanager
def watching(connection: psycopg.BaseConnection[Any], conninfo: str) -> Generator[None]:
    """Shut the connection down if its server falls silent or a deferred signal arrives. Raises ServerSilent."""
    host, port = connection.info.host, connection.info.port
    server = make_conninfo(conninfo, host=host, port=port, hostaddr=connection.info.hostaddr, connect_timeout=0)
    duplicate = socket.socket(fileno=os.dup(connection.fileno()))  # The original may be closed and reused at any time.
    stop, silent = threading.Event(), threading.Event()

    async def watch() -> None:
        probing = asyncio.create_task(_wait_for_silence(server))
        with duplicate, suppress(OSError):
            with suppress(SystemExit):  # The command's own thread exits.
                while not probing.done():
                    await asyncio.wait([probing], timeout=CHECK_EVERY_S)
                    if stop.is_set():
                        return
                    exit_if_signalled()
                silent.set()
            duplicate.shutdown(socket.SHUT_RDWR)

    threading.Thread(target=lambda: asyncio.run(watch()), name="watchdog", daemon=True).start()
    try:
        yield
    except psycopg.Error:
        exit_if_signalled()
        if silent.is_set():
            raise ServerSilent(
                f"The database at {host}, port {port} did not answer for {SILENT_S:g} s. The outcome is unknown. "
                "Repeat the command when that server is back or a standby has been promoted."
            ) from None
        raise
    finally:
        stop.set()


@asynccontextmanager
async def watched(connection: Connection, conninfo: str) -> AsyncGenerator[Connection]:
    """Watch a connection until the block has ended and closed it."""
    with watching(connection, conninfo):
        async with connection:
            yield connection


async def _wait_for_silence(conninfo: str) -> None:
    task = asyncio.current_task()
    with suppress(TimeoutError):
        while task and not task.cancelling():  # Connecting can lose a cancellation before Python 3.12.
            await asyncio.sleep(PROBE_EVERY_S)
            async with asyncio.timeout(SILENT_S):
                with suppress(psycopg.Error, OSError):
                    await (await psycopg.AsyncConnection.connect(conninfo)).close()


@contextmanager
def reporting_slow_commit() -> Generator[None]:
    """Log if the block takes long. There is no deadline, because a standby may need long for a large transaction."""
    timer = threading.Timer(SLOW_COMMIT_S, lambda: _log.error("commit_waiting", advice=SLOW_COMMIT_ADVICE))
    timer.start()
    try:
        yield
    finally:
        timer.cancel()
