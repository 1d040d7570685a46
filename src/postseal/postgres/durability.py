"""An acknowledgement means that a power cut does not undo it; a server that is set otherwise is refused."""

from typing import LiteralString

import psycopg
from psycopg.rows import tuple_row

from postseal.errors import StartupError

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
