"""After a crash or a restore: what waits, what was given up, what is missing; and ended leases are taken back.

1. notice whether the database went back, as the service does (`postgres/timelines.py`): then destinations skip the
   sequences that their receivers may know
2. read, in one snapshot: leases, dead letters, holes in devices' streams; and the streams that nobody has written to
   since the database went back
3. release what is out under leases that have ended, so that no worker waits for one that is dead

Nothing else is written. No attempt, limit, cursor, floor or identity is reset: what is missing stays missing until a
device sends it or an operator raises the floor, and what was given up is sent again by `dead-letter redrive` alone.
"""

from dataclasses import dataclass
from datetime import datetime

from postseal.admin.actor import Actor
from postseal.database.pool import Database, connect
from postseal.database.recovery import (
    DeadLetters,
    Leases,
    Listed,
    list_dead_letters,
    list_holes,
    list_leases,
    list_quiet,
    release_ended,
    tenants_with_ended_leases,
)
from postseal.database.timelines import begin_timeline, last_return, notice_return
from postseal.database.transaction import Connection
from postseal.recovery.invariants import open_snapshot, read_time
from postseal.registry.streams import Stream


@dataclass(frozen=True, slots=True)
class Recovery:
    """What was found, and what was done."""

    at: datetime
    """Of the snapshot, by the database's clock."""
    went_back: datetime | None
    """When it was noticed last that the database went back; None if it never was."""
    since: datetime | None
    """From when on a stream counts as written to: that time, or the one that was asked for."""
    leases: Listed[Leases]
    dead_letters: Listed[DeadLetters]
    holes: Listed[Stream]
    quiet: Listed[Stream] | None
    """Streams that nobody has written to since; None where `since` is."""
    released: int
    """Deliveries whose leases had ended, and that wait again."""


async def recover(
    reading: str,
    delivery: Database,
    actor: Actor,
    *,
    since: datetime | None = None,
    skip: bool = False,
    writes: bool = True,
) -> Recovery:
    """Look at everything, and release what is out under leases that have ended, unless nothing may be written.

    `reading` is the connection string of the role for administrators. `skip` says that the database was restored in a
    way that the service cannot notice. `since` is by default when the database went back last. Each tenant's trail
    tells what was released (`lease.release`).
    Raises psycopg.Error, and Unavailable: then some of it may be done, and the same call does the rest.
    """
    if writes and skip:
        # Only the administrators' role may write this event. It comes first, so that no skip is without one.
        async with Database(reading, prepare=False, size=1) as admin:
            await admin.transact(lambda connection: actor.acted_on_platform(connection, "recover.skip"), tenant=None)
    if writes:
        await delivery.transact(begin_timeline if skip else notice_return, tenant=None)
    async with await connect(reading, prepare=False) as connection:
        await open_snapshot(connection)
        at = await read_time(connection)
        went_back = await last_return(connection)
        since = since or went_back
        leases, dead_letters = await list_leases(connection), await list_dead_letters(connection)
        holes = await list_holes(connection)
        quiet = None if since is None else await list_quiet(connection, since)
        tenants = await tenants_with_ended_leases(connection)
        await connection.execute("COMMIT")
    released = 0
    for tenant in tenants if writes else ():
        while number := await delivery.transact(
            lambda connection, t=tenant: _release(connection, actor, t), tenant=None
        ):
            released += number
    return Recovery(at, went_back, since, leases, dead_letters, holes, quiet, released)


async def _release(connection: Connection, actor: Actor, tenant: str) -> int:
    released = await release_ended(connection, tenant)
    if released:
        await actor.acted(connection, "lease.release", tenant=tenant, released=released)
    return released
