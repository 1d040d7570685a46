"""When each device key was last used. Group commits write these rows."""

from typing import LiteralString

from postseal.database.transaction import Connection
from postseal.rules.keys import Use

READ: LiteralString = """
SELECT u.keyid, s.project, u.last_at, u.kept_until, octet_length(s.above) > 0
FROM key_uses u
JOIN streams s ON s.tenant = u.tenant AND s.stream = u.stream
WHERE u.tenant = %(tenant)s AND u.keyid = ANY(%(keyids)s)
ORDER BY u.keyid, s.project
"""


async def read(connection: Connection, tenant: str, keyids: list[str]) -> dict[str, list[Use]]:
    """The uses of each of a tenant's keys, by project; none of a key that never brought anything."""
    uses: dict[str, list[Use]] = {keyid: [] for keyid in keyids}
    for keyid, *columns in await (await connection.execute(READ, {"tenant": tenant, "keyids": keyids})).fetchall():
        uses[keyid].append(Use(*columns))
    return uses
