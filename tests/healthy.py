"""A consistent database with every kind of record, written by the service's own code."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from psycopg import sql

from fleet import Device, as_owner, enrol, local_operator
from outgoing import Destination, delivery_request, new_destination, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.dead_letters import redrive_one
from postseal.delivery.deliveries import cancel
from postseal.delivery.destinations import Skip, skip_sequences
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.delivery.queue import ClaimLimit, Settlement, claim, renew, settle
from postseal.errors import Receipt
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import PemFolder
from postseal.registry.streams import NewFloor, raise_floor
from postseal.rules.delivery import Code, Verdict
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS

ACCOUNT = "owner-1"
LEASE_S = 3600.0
TABLES = """
SELECT relname FROM pg_class WHERE relnamespace = 'postseal'::regnamespace AND relkind IN ('r', 'S') ORDER BY 1
"""


@dataclass(frozen=True, slots=True)
class Healthy:
    """The objects that `populate` created."""

    access: Access
    whole: Device
    """Acme's device-01: 1 to 10, 12, 13 and 15 are retained; the payload of 1 was swept."""
    raised: Device
    """Acme's device-02: 1, 3 and 5; the floor was raised to 2."""
    foreign: Device
    """Umbra's device-01: 1 to 3."""
    orders: Destination
    """Acme's, by sequence: 1 delivered, 2 dead, 3 retrying, 4 in flight, 5 and 6 under leases that have ended (6
    without an attempt left), 7 dead and redriven, 8 cancelled, 9 expired, 10 never tried."""
    held: Destination
    """One paused delivery."""
    pulled: Destination
    """One delivery, never tried."""
    foreign_orders: Destination
    """Umbra's: 1 and 5 were never tried, and 2 to 4 were skipped."""


async def populate(access: Access, folder: Path) -> Healthy:
    """Populate an empty database, writing signing keys to `folder`."""
    whole, raised = enrol(access, "device-01"), enrol(access, "device-02")
    foreign = enrol(access, "device-01", tenant="umbra")
    async with running_service(Settings(window=64), access) as service:
        for device, sequences in ((whole, [*range(1, 11), 13, 12, 15]), (raised, [1, 3, 5]), (foreign, [1, 2, 3])):
            for sequence in sequences:
                body = device.envelope(sequence)
                for _ in range(2):  # the second one is a duplicate
                    assert isinstance(await service.inbox.receive(device.inbound(body)), Receipt)
        await service.inbox.receive(whole.inbound(whole.envelope(5)))  # a conflict
        await service.inbox.receive(whole.inbound(b"{}"))
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        await raise_floor(Operator(admin, Settings(), ACCOUNT, "acme"), NewFloor("apollo", "device-02", 2, "lost"))
    with as_owner(access) as owner:
        owner.execute("DELETE FROM payloads WHERE tenant = 'acme' AND stream = %s AND sequence = 1", [whole.stream])
    orders, held = new_destination(access), new_destination(access, "held")
    pulled = new_destination(access, "device-01", mode="pull")
    foreign_orders = new_destination(access, tenant="umbra")
    for tenant in ("acme", "umbra"):
        signing_key(access, folder, tenant)
    async with Database(access.of(Part.DELIVERY), prepare=True) as database:
        outbox = Outbox(database, PemFolder(folder), kinds=NO_KINDS, attempt_limit=8)
        await _order(database, outbox, orders)
        for destination in (held, pulled, foreign_orders):
            await _enqueue(outbox, destination)
        async with Database(access.of(Part.ADMIN), prepare=True) as admin:
            [eighth] = [row.delivery for row in orders.rows() if row.sequence == 8]
            await admin.transact(lambda connection: cancel(connection, "acme", "apollo", eighth), tenant=None)
            [seventh] = [row.delivery for row in orders.rows() if row.sequence == 7]
            await admin.transact(
                lambda connection: redrive_one(connection, "acme", "apollo", seventh, budget=8), tenant=None
            )
            await skip_sequences(local_operator(admin, "umbra"), Skip("apollo", "orders", 4, "restored"))
        await _enqueue(outbox, foreign_orders)
    orders.end(9, "expired", attempts=0)
    held.disable()
    return Healthy(access, whole, raised, foreign, orders, held, pulled, foreign_orders)


async def _order(database: Database, outbox: Outbox, orders: Destination) -> None:
    await _enqueue(outbox, orders, *([{}] * 5), {"attempt_limit": 1}, {})
    wanted = [ClaimLimit(orders.stream, 7, 0)]
    claimed = await database.transact(
        lambda connection: claim(connection, orders.tenant, wanted, mode="push", lease_s=LEASE_S), tenant=None
    )
    one, two, three, _, five, six, seven = sorted(claimed.leases, key=lambda lease: lease.sequence)
    ends = [
        Settlement(orders.stream, lease.sequence, lease.attempt, lease.token, verdict, code, LEASE_S)
        for lease, verdict, code in (
            (one, Verdict.DELIVERED, None),
            (two, Verdict.DEAD, Code.REJECTED),
            (three, Verdict.RETRY, Code.STATUS_5XX),
            (seven, Verdict.DEAD, Code.REJECTED),
        )
    ]
    settled = await database.transact(lambda connection: settle(connection, orders.tenant, ends), tenant=None)
    assert not settled.fenced
    lost = [five, six]
    assert (
        await database.transact(lambda connection: renew(connection, orders.tenant, lost, lease_s=-60.0), tenant=None)
        == set()
    )
    await _enqueue(outbox, orders, {}, {}, {})


async def _enqueue(outbox: Outbox, destination: Destination, *options: dict[str, Any]) -> None:
    requests = [delivery_request(destination.name, **each) for each in options or ({},)]
    for result in await outbox.enqueue(destination.tenant, destination.project, requests, ACCOUNT):
        assert isinstance(result, Enqueued)


def dump(access: Access) -> dict[str, list[tuple[Any, ...]]]:
    """All rows of all tables and sequences, by name."""
    with as_owner(access) as owner:
        names = [name for (name,) in owner.execute(TABLES.encode()).fetchall()]
        return {
            name: sorted(owner.execute(sql.SQL("SELECT * FROM {}").format(sql.Identifier(name))).fetchall(), key=repr)
            for name in names
        }
