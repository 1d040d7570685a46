"""An acknowledgement means that a power cut does not undo it; a server that is set otherwise is refused."""

from typing import LiteralString

import psycopg
from psycopg.rows import tuple_row

from postseal.errors import StartupError
from postseal.postgres.session import Connection

SETTINGS_OFF: LiteralString = """
SELECT string_agg(name, ', ') FROM unnest(ARRAY['fsync', 'full_page_writes', 'synchronous_commit']) AS name
WHERE current_setting(name) = 'off'
"""
NOT_DURABLE = "PostgreSQL runs with {} off, so commits can be lost: turn it on"


def check_durability(conn: psycopg.Connection) -> None:
    """Raise StartupError naming each setting that is off in this session, by whatever level it was set."""
    with conn.transaction(), conn.cursor(row_factory=tuple_row) as cursor:
        [[off]] = cursor.execute(SETTINGS_OFF).fetchall()
    if off:
        raise StartupError(NOT_DURABLE.format(off))


# A role sees the wait events of its own sessions. A session keeps waiting after its client has given up.
WAITS_FOR_STANDBY: LiteralString = """
SELECT EXISTS (
    SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep' AND query_start < clock_timestamp() - interval '1 second'
)
"""


async def find_durability_problem(connection: Connection) -> str | None:
    """Why commits are unsafe or do not finish, with the remedy; None if no cause is known."""
    [[off, waits]] = await (await connection.execute(f"SELECT ({SETTINGS_OFF}), ({WAITS_FOR_STANDBY})")).fetchall()
    if waits:
        return "Commits are waiting for a synchronous standby. Check pg_stat_replication and synchronous_standby_names."
    return NOT_DURABLE.format(off) if off else None
