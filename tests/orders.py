"""Helpers that create destinations and process deliveries with the service's own functions and roles."""

import asyncio
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal
from uuid import UUID, uuid4

import psycopg
from msgspec import Struct

from fleet import as_owner, kept_session, local_operator
from outgoing import new_destination
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.database.transaction import Connection, in_transaction
from postseal.delivery import destinations
from postseal.delivery.queue import Claimed, ClaimLimit, Lease, Mode, Settlement, claim, settle
from postseal.delivery.store import DeliveryRow, finish_appending, insert_deliveries, lock_destinations
from postseal.registry.fields import Request
from postseal.registry.operation import Operation
from postseal.rules.delivery import Code, Verdict

type Work[T] = Callable[[Connection], Awaitable[T]]
URL = "https://receiver.example/hook"
TABLES = (
    "attempts",
    "settlements",
    "queue",
    "payloads",
    "deliveries",
    "intents",
    "enqueue_logins",
    "destination_secrets",
    "destination_health",
    "destinations",
    "signing_keys",
    "audit_events",
    "holds",
    "projects",
    "tenants",
)


def transact[T](access: Access, work: Work[T], part: Part = Part.DELIVERY) -> T:
    """The result of one transaction on a connection of the part's role."""
    return asyncio.run(transact_in_loop(access, work, part))


async def transact_in_loop[T](access: Access, work: Work[T], part: Part = Part.DELIVERY) -> T:
    """Async version of `transact`."""
    async with kept_session(access, access.of(part)) as connection:
        return await in_transaction(connection, work)


@dataclass(frozen=True, slots=True)
class Recipient:
    """A test destination, with helpers for its deliveries."""

    access: Access
    tenant: str
    project: str
    name: str
    stream: int

    def publish(self, count: int = 1, **changes: Any) -> list[UUID]:
        """Publish deliveries and return their ids."""

        async def work(connection: Connection) -> list[UUID]:
            return await publish(connection, self, count, **changes)

        return transact(self.access, work)

    def claim(self, *, fresh: int = 100, retries: int = 100, mode: Mode = "push", lease_s: float = 60) -> Claimed:
        """Claim from this destination alone."""
        wanted = ClaimLimit(self.stream, fresh, retries)

        async def work(connection: Connection) -> Claimed:
            return await claim(connection, self.tenant, [wanted], mode=mode, lease_s=lease_s)

        return transact(self.access, work)

    def lease(self, **options: Any) -> Lease:
        """Claim exactly one delivery."""
        [lease] = self.claim(**options).leases
        return lease

    def settle(self, *settles: Settlement) -> set[tuple[int, int]]:
        """Settle, and return the fenced ones."""

        async def work(connection: Connection) -> set[tuple[int, int]]:
            return (await settle(connection, self.tenant, settles)).fenced

        return transact(self.access, work)

    def kill(self, count: int = 1, *, code: Code = Code.STATUS_5XX, **changes: Any) -> list[UUID]:
        """Create dead letters and return their ids."""
        deliveries = self.publish(count, **changes)
        leases = self.claim(fresh=count).leases
        assert not self.settle(*(settled(lease, Verdict.DEAD, code) for lease in leases))
        return deliveries

    def end_leases(self) -> None:
        """Move the end of every lease to one second ago."""
        self.as_owner(
            "UPDATE queue SET due_at = clock_timestamp() - interval '1 second' "
            "WHERE tenant = %(tenant)s AND stream = %(stream)s AND stage = 'leased'"
        )

    def make_due(self) -> None:
        """Make every waiting delivery due one second ago."""
        self.as_owner(
            "UPDATE queue SET due_at = clock_timestamp() - interval '1 second' "
            "WHERE tenant = %(tenant)s AND stream = %(stream)s AND stage <> 'leased'"
        )

    def expire(self) -> None:
        """Move the expiry of every queued delivery to one second ago."""
        self.as_owner(
            "UPDATE queue SET expires_at = clock_timestamp() - interval '1 second', "
            "due_at = least(due_at, clock_timestamp() - interval '1 second') "
            "WHERE tenant = %(tenant)s AND stream = %(stream)s"
        )

    def disable(self, reason: Literal["operator", "gone"] = "operator") -> None:
        """Disable it, as an administrator."""

        async def work(connection: Connection) -> bool:
            values = {"tenant": self.tenant, "stream": self.stream, "reason": reason}
            return (await connection.execute(destinations.DISABLE, values)).rowcount == 1

        assert transact(self.access, work, Part.ADMIN)

    def enable(self) -> None:
        """Enable it, as an administrator."""

        async def work(connection: Connection) -> bool:
            return await destinations.enable(connection, self.tenant, self.stream)

        assert transact(self.access, work, Part.ADMIN)

    def rows(self, columns: str, table: str, order: str = "sequence") -> list[tuple[Any, ...]]:
        """Return this destination's rows in a table."""
        with as_owner(self.access) as owner:
            statement = f"SELECT {columns} FROM {table} WHERE tenant = %s AND stream = %s ORDER BY {order}"  # noqa: S608
            return owner.execute(statement.encode(), [self.tenant, self.stream]).fetchall()

    def as_owner(self, statement: str) -> None:
        """Run a statement as the owner, bypassing the service."""
        with as_owner(self.access) as owner:
            owner.execute(statement.encode(), {"tenant": self.tenant, "stream": self.stream})


def new_recipient(
    access: Access,
    name: str = "orders",
    *,
    tenant: str = "acme",
    project: str = "apollo",
    mode: destinations.Mode = "push",
    max_pending: int = 1000,
) -> Recipient:
    """Make a destination, and its tenant and project where they are missing."""
    stream = new_destination(
        access, name, tenant=tenant, project=project, mode=mode, url=URL, max_pending=max_pending
    ).stream
    return Recipient(access, tenant, project, name, stream)


async def publish(connection: Connection, recipient: Recipient, count: int, **changes: Any) -> list[UUID]:
    """Publish deliveries in the caller's transaction and return their ids."""
    locked = await lock_destinations(connection, recipient.tenant, [(recipient.project, recipient.name)])
    destination = locked.destinations[recipient.project, recipient.name]
    rows = [
        delivery_row(recipient, destination.highest + number, mode=destination.mode, **changes)
        for number in range(1, count + 1)
    ]
    await insert_deliveries(connection, recipient.tenant, rows)
    await finish_appending(connection, recipient.tenant, locked, {})
    return [row.delivery for row in rows]


def delivery_row(recipient: Recipient, sequence: int, **changes: Any) -> DeliveryRow:
    """Build a delivery with new identifiers. `changes` overrides fields."""
    delivery = uuid4()
    members: dict[str, Any] = {
        "stream": recipient.stream,
        "sequence": sequence,
        "delivery": delivery,
        "event_id": uuid4(),
        "idempotency_key": f"key:{delivery}",
        "content_hash": hashlib.sha256(b"content" + delivery.bytes).digest(),
        "event_identity": hashlib.sha256(delivery.bytes).digest(),
        "keyid": "k" * 43,
        "payload": b'{"sequence":%d}' % sequence,
        "signature": b"s" * 64,
        "mode": "push",
        "attempt_limit": 3,
        "expires_at_ms": None,
        "project": recipient.project,
        "account": "billing",
        "correlation_id": uuid4(),
    }
    return DeliveryRow(**members | changes)


def settled(lease: Lease, verdict: Verdict, code: Code | None = None, **more: Any) -> Settlement:
    """Build a settlement for a lease."""
    return Settlement(lease.stream, lease.sequence, lease.attempt, lease.token, verdict, code, **more)


def delivered(leases: Sequence[Lease]) -> list[Settlement]:
    """Build a successful settlement for each lease."""
    return [settled(lease, Verdict.DELIVERED) for lease in leases]


def assert_consistent(access: Access) -> None:
    """Assert that each delivery is either queued or settled, and that the pending counts are correct."""
    with as_owner(access) as owner:
        astray = owner.execute(
            "SELECT v.stream, v.sequence, q.sequence, s.sequence FROM deliveries v "
            "LEFT JOIN queue q USING (tenant, stream, sequence) "
            "LEFT JOIN settlements s USING (tenant, stream, sequence) "
            "WHERE (q.sequence IS NULL) = (s.sequence IS NULL)"
        ).fetchall()
        counted = owner.execute(
            "SELECT d.stream, d.highest - h.settled, "
            "(SELECT count(*) FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream), "
            "d.highest, (SELECT count(*) FROM deliveries v WHERE v.tenant = d.tenant AND v.stream = d.stream) "
            "FROM destinations d JOIN destination_health h USING (tenant, stream)"
        ).fetchall()
    assert astray == []
    assert [row for row in counted if row[1] != row[2] or row[3] != row[4]] == []


def empty(access: Access) -> None:
    """Delete the test data. Cloning a database for each test would take longer than most tests."""
    with as_owner(access) as owner, owner.transaction():
        for table in TABLES:
            owner.execute(f"DELETE FROM {table}".encode())  # noqa: S608


def database_time(access: Access, offset_s: float = 0) -> Any:
    """Return the database time plus an offset in seconds."""
    with as_owner(access) as owner:
        row = owner.execute("SELECT clock_timestamp() + make_interval(secs => %s)", [offset_s]).fetchone()
    assert row is not None
    return row[0]


def login_of_application(access: Access, name: str, password: str) -> str:
    """The connection string of a login that a deployment made for an application."""
    return psycopg.conninfo.make_conninfo(access.owner, user=name, password=password, passfile="/dev/null")


def run_operation[In: Request, Out: Struct | None](
    access: Access, operation: Operation[In, Out], request: In, tenant: str | None = "acme"
) -> Out:
    """Run an operation as a local operator."""

    async def run() -> Out:
        async with Database(access.of(Part.ADMIN), prepare=False, size=1) as database:
            return await operation(local_operator(database, tenant), request)

    return asyncio.run(run())
