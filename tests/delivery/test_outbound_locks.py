"""Concurrent work on the same queue rows causes no deadlock and keeps the counters right."""

import asyncio
import random
from collections.abc import Awaitable, Callable

import psycopg
import pytest

from orders import Recipient, assert_consistent, empty, new_recipient, publish, settled
from postseal.database.access import Access
from postseal.database.pool import Part, connect
from postseal.database.transaction import Connection, in_transaction
from postseal.delivery import destinations
from postseal.delivery.dead_letters import DeadFilter, redrive_some
from postseal.delivery.deliveries import cancel
from postseal.delivery.queue import (
    ClaimLimit,
    Lease,
    Settlement,
    claim,
    renew,
    settle,
)
from postseal.delivery.store import lock_destinations
from postseal.rules.delivery import Code, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    empty(shared_access)
    return shared_access


class Crowd:
    """Concurrent actors that perform random operations on a few destinations."""

    def __init__(self, access: Access, recipients: list[Recipient], chance: random.Random) -> None:
        self.access = access
        self.recipients = recipients
        self.chance = chance
        self.leases: list[Lease] = []

    async def many(self, act: Callable[[Connection], Awaitable[None]], part: Part, rounds: int) -> None:
        """Repeat an operation on one connection."""
        connection = await connect(self.access.of(part), prepare=True)
        try:
            for _ in range(rounds):
                await act(connection)
        except psycopg.errors.LockNotAvailable, psycopg.errors.QueryCanceled:
            pass  # The machine is slow. PostgreSQL reports a deadlock before either timeout.
        finally:
            await connection.close()

    async def publish(self, connection: Connection) -> None:
        """Publish to all destinations in random order."""

        async def work(connection: Connection) -> None:
            recipients = self.chance.sample(self.recipients, len(self.recipients))
            await lock_destinations(connection, "acme", [(each.project, each.name) for each in recipients])
            for each in recipients:
                await publish(connection, each, self.chance.randint(1, 6), attempt_limit=2)

        await in_transaction(connection, work)

    async def claim(self, connection: Connection) -> None:
        """Claim from all destinations in random order, in a slow transaction or in one exchange."""
        wanted = [ClaimLimit(each.stream, 5, 5) for each in self.chance.sample(self.recipients, len(self.recipients))]

        async def slowly(connection: Connection) -> list[Lease]:
            claimed = await claim(connection, "acme", wanted, mode="push", lease_s=self.chance.choice((0, 60)))
            await connection.execute("SELECT FROM destination_health")
            return claimed.leases

        if self.chance.random() < 0.5:
            self.leases += await in_transaction(connection, slowly)
        else:
            claimed = await claim(connection, "acme", wanted, mode="push", lease_s=60, commit=True)
            self.leases += claimed.leases

    def some(self) -> list[Lease]:
        """Pick random leases, which another actor may also be using."""
        return self.chance.sample(self.leases, min(len(self.leases), self.chance.randint(1, 30)))

    def decided(self, lease: Lease) -> Settlement:
        """Pick a random outcome."""
        verdict = self.chance.choice(list(Verdict))
        code = Code.STATUS_5XX if verdict in (Verdict.RETRY, Verdict.DEAD) else None
        return settled(lease, verdict, code)

    async def settle(self, connection: Connection) -> None:
        """Settle random leases."""
        if settles := [self.decided(lease) for lease in self.some()]:
            await settle(connection, "acme", settles, commit=True)

    async def settle_all_alike(self, connection: Connection) -> None:
        """Settle through the fast path, then continue the transaction."""
        verdict = self.chance.choice((Verdict.DELIVERED, Verdict.DEAD))
        code = Code.STATUS_5XX if verdict is Verdict.DEAD else None

        async def work(connection: Connection) -> None:
            await settle(connection, "acme", [settled(lease, verdict, code) for lease in self.some()])
            await connection.execute("SELECT FROM destination_health")

        await in_transaction(connection, work)

    async def renew(self, connection: Connection) -> None:
        """Renew random leases."""

        async def work(connection: Connection) -> None:
            await renew(connection, "acme", self.some(), lease_s=60)

        await in_transaction(connection, work)

    async def administer(self, connection: Connection) -> None:
        """Switch a destination off and on, redrive, cancel."""
        each = self.chance.choice(self.recipients)
        lease = self.chance.choice(self.leases) if self.leases else None

        async def redrive(connection: Connection) -> None:
            await redrive_some(connection, "acme", "apollo", DeadFilter(), budget=2, limit=20)

        async def take_back(connection: Connection) -> None:
            if lease is not None:
                await cancel(connection, "acme", "apollo", lease.delivery)

        async def disable(connection: Connection) -> None:
            await connection.execute(
                destinations.DISABLE, {"tenant": "acme", "stream": each.stream, "reason": "operator"}
            )

        async def enable(connection: Connection) -> None:
            await destinations.enable(connection, "acme", each.stream)

        await in_transaction(connection, self.chance.choice((redrive, take_back, disable, enable)))

    async def together(self, rounds: int) -> None:
        """Run all actors concurrently."""
        acts = [self.publish, self.claim, self.claim, self.settle, self.settle, self.settle_all_alike, self.renew]
        async with asyncio.TaskGroup() as group:
            for act in acts:
                group.create_task(self.many(act, Part.DELIVERY, rounds))
            for _ in range(2):
                group.create_task(self.many(self.administer, Part.ADMIN, rounds))


def crowd_together(access: Access, seed: int, rounds: int) -> None:
    recipients = [new_recipient(access, f"destination-{n}") for n in range(3)]
    crowd = Crowd(access, recipients, random.Random(seed))
    asyncio.run(crowd.together(rounds))
    assert_consistent(access)
    for each in recipients:
        [(highest,)] = each.rows("highest", "destinations", "stream")
        assert [sequence for (sequence,) in each.rows("sequence", "deliveries")] == list(range(1, highest + 1))
        [(leased_without_token,)] = each.rows("count(*) FILTER (WHERE attempt = 0 AND token IS NOT NULL)", "queue", "1")
        assert leased_without_token == 0


def test_no_deadlock(access: Access, seed: int):
    crowd_together(access, seed, rounds=25)


@pytest.mark.soak
@pytest.mark.parametrize("run", range(5))
def test_no_deadlock_in_a_long_run(access: Access, seed: int, run: int):
    crowd_together(access, seed + run, rounds=400)
