"""The fingerprint of the deployment key, by which a process notices that its key file is the wrong one."""

from typing import LiteralString

import psycopg
from psycopg import sql

from postseal.database.transaction import Connection

READ: LiteralString = "SELECT fingerprint FROM postseal.deployment_key"
INSERT: LiteralString = "INSERT INTO postseal.deployment_key (fingerprint) VALUES (%s) ON CONFLICT DO NOTHING"


async def read_fingerprint(connection: Connection) -> bytes | None:
    """The recorded fingerprint, or None before the first secret is created."""
    row = await (await connection.execute(READ)).fetchone()
    return row[0] if row else None


async def record_fingerprint(connection: Connection, fingerprint: bytes) -> bool:
    """Record the fingerprint if there is none. Returns False if a different fingerprint is recorded."""
    await connection.execute(INSERT, [fingerprint])
    return await read_fingerprint(connection) == fingerprint


def migrate_fingerprint(owner: psycopg.Connection, prefix: str, *, replacement: bytes | None) -> bytes | None:
    """Read the fingerprint as the schema's owner, after replacing it if a replacement is given."""
    with owner.transaction():
        owner.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{prefix}_owner")))
        if replacement is not None:
            owner.execute("DELETE FROM postseal.deployment_key")
            owner.execute(INSERT, [replacement])
        row = owner.execute(READ).fetchone()
    return row[0] if row else None
