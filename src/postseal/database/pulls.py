"""Which streams a device pulls, and the numbers of its claims (role delivery)."""

from collections.abc import Collection
from typing import LiteralString, NamedTuple

from postseal.database.transaction import Connection


class Pulled(NamedTuple):
    """A device's destinations: their streams by project, and the projects in which they are disabled."""

    streams: dict[str, int]
    disabled: list[str]


PULLED: LiteralString = """
SELECT project, stream, disabled_at IS NOT NULL FROM destinations
WHERE tenant = %(tenant)s AND project = ANY (%(projects)s) AND destination = %(device)s AND mode = 'pull'
ORDER BY project
"""


async def read_pulled(connection: Connection, *, tenant: str, device: str, projects: Collection[str]) -> Pulled:
    """The stream of each of `projects` in which the device has a destination to pull from."""
    parameters = {"tenant": tenant, "device": device, "projects": list(projects)}
    cursor = await connection.execute(PULLED, parameters)
    rows = await cursor.fetchall()
    return Pulled({project: stream for project, stream, _ in rows}, [project for project, _, off in rows if off])


COUNT_UP: LiteralString = """
INSERT INTO claim_numbers AS c (tenant, device, keyid, number) VALUES (%(tenant)s, %(device)s, %(keyid)s, %(number)s)
ON CONFLICT (tenant, device, keyid) DO UPDATE SET number = excluded.number WHERE c.number < excluded.number
"""
LAST: LiteralString = """
SELECT number FROM claim_numbers WHERE tenant = %(tenant)s AND device = %(device)s AND keyid = %(keyid)s
"""


async def count_up(connection: Connection, *, tenant: str, device: str, keyid: str, number: int) -> int | None:
    """Keep the number of a device's claim if it is the greatest of its key. Otherwise return the greatest."""
    parameters = {"tenant": tenant, "device": device, "keyid": keyid, "number": number}
    if (await connection.execute(COUNT_UP, parameters)).rowcount == 1:
        return None
    row = await (await connection.execute(LAST, parameters)).fetchone()
    return row[0] if row else None
