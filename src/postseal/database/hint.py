"""Hints between processes: notices on one channel, and a name by which sessions that listen are found.

A notice that is sent inside a write transaction makes the commits of a whole database wait for one another. So it has a
transaction of its own, which need not reach the disk. A hint may be lost at any time; whoever waits looks as well.

PostgreSQL lets every login listen on any channel. Hints tell where all tenants' streams stand, so the channel's name
follows from the password of the service's role, which applications do not know.
"""

import asyncio
import hmac
from collections.abc import Callable
from typing import LiteralString

import psycopg
import structlog
from psycopg import sql
from structlog.typing import FilteringBoundLogger

from postseal.database.pool import Database
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection, throw_away, within_deadline
from postseal.errors import Unavailable

LISTENER = "postseal hints"
"""The application name of every session that listens."""
MAX_HINT_BYTES = 7999
"""What PostgreSQL lets a notice carry."""
AGAIN_S = 1.0
"""How long after a listening session was lost the next one is tried."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.hints")

# Only sessions of our own role count: any login can choose such a name.
TELL: LiteralString = """
SELECT set_config('synchronous_commit', 'off', true),
       CASE WHEN EXISTS (
           SELECT FROM pg_stat_activity
           WHERE application_name = %(listener)s AND usename = current_user AND datname = current_database()
       ) THEN pg_notify(%(channel)s, %(hint)s)::text END
"""


def channel_of(password: str) -> str:
    """The name of the channel, which nobody knows who does not know the password of the service's role."""
    return f"postseal_{hmac.new(password.encode(), b'hints', 'sha256').hexdigest()[:32]}"


async def tell(database: Database, hint: str) -> bool:
    """Send a hint of at most MAX_HINT_BYTES to all who listen; whether anybody seems to."""

    async def send(connection: Connection) -> bool:
        parameters = {"listener": LISTENER, "channel": channel_of(connection.info.password), "hint": hint}
        row = await (await connection.execute(TELL, parameters)).fetchone()
        return row is not None and row[1] is not None

    return await database.transact(send, tenant=None)


async def listen(database: Database, hear: Callable[[str], None]) -> None:
    """Hear hints on a session of its own, again after it was lost, until cancelled.

    `hear` gets an empty hint, which stands for any, whenever some may have been missed. Where connections keep no
    session, nothing can be heard, and this returns.
    """
    while database.keeps_sessions:
        try:
            if not await _listen_once(database, hear):
                return
        except (psycopg.Error, OSError, Unavailable) as error:
            _log.info("hints_not_heard", error=type(error).__name__)
        await asyncio.sleep(AGAIN_S)


async def _listen_once(database: Database, hear: Callable[[str], None]) -> bool:
    """Hear hints until the session is lost; False at once if a pooler would give it to others."""
    connection = await database.connect_apart()
    try:
        if connection.prepare_threshold is None:
            return False
        await within_deadline(connection, _subscribe(connection), DATABASE_DEADLINE_S)
        hear("")
        async for notice in connection.notifies():
            hear(notice.payload)
        return True
    finally:
        await throw_away(connection)


async def _subscribe(connection: Connection) -> None:
    await connection.execute("SELECT set_config('application_name', %s, false)", [LISTENER])
    await connection.execute(sql.SQL("LISTEN {}").format(sql.Identifier(channel_of(connection.info.password))))
