"""Claims that wait for a delivery.

A claim queries the queue when it starts, when it is woken, and when its wait ends. An enqueue in this process wakes it
at once. For retries, broadcasts, bursts and other processes' enqueues, one poll covers all of a tenant's claims.
"""

import asyncio
import random
import sys
from collections.abc import Collection, Generator, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from itertools import islice
from typing import LiteralString

from postseal.database import arrays
from postseal.database.pool import Connection, Database
from postseal.database.transaction import execute_indexed
from postseal.delivery.queue import DUE
from postseal.errors import Unavailable
from postseal.logs import log_error
from postseal.registry.authentication import Caller
from postseal.tasks import Waiter, Waiters, in_background, wait_until_set

POLL_INTERVAL_S = 1.0
MAX_POLLED = 10_000
"""The most pairs of a claim and a project in one poll. Beyond that, it omits the claims with the most projects."""
MAX_WAITING_PER_DEVICE = 4
MAX_WOKEN = 2
"""How many claims a poll lets query at once. Otherwise a broadcast would flood the tenant's share of the pool."""
MAX_WOKEN_BY_ENQUEUES = 100
"""How many of a tenant's claims may run because an enqueue has woken them. The poll wakes the rest of a burst."""
SLOW_CLAIM_S = 0.1
"""After this time, a claim no longer counts towards MAX_WOKEN. It may be queued behind its device's other requests."""

FIND_DUE: LiteralString = """
SELECT w.number, q.due_at
FROM unnest(%(projects)s::text[], %(devices)s::text[]) WITH ORDINALITY AS w (project, device, number)
CROSS JOIN LATERAL (
    SELECT * FROM destinations d
    WHERE d.tenant = %(tenant)s AND d.project = w.project AND d.destination BETWEEN w.device AND w.device
    ORDER BY d.destination LIMIT 1
) AS d
CROSS JOIN LATERAL (SELECT due_at FROM ({due}) AS due LIMIT 1) AS q
WHERE d.mode = 'pull' AND d.disabled_at IS NULL
""".replace("{due}", DUE["pull"])


@dataclass(eq=False, slots=True)
class WaitingClaim:
    """A device's claim for the deliveries of `projects`."""

    device: str
    projects: frozenset[str]
    waiter: Waiter
    idle: asyncio.Event = field(default_factory=asyncio.Event)
    """Clear from the claim's start or wake-up until its query has finished."""

    def wake(self) -> None:
        """Make the claim query the queue again."""
        self.idle.clear()
        self.waiter.woken.set()

    async def wait(self, timeout_s: float) -> None:
        """Wait until the claim is woken, or for `timeout_s`."""
        self.idle.set()
        await self.waiter.wait(timeout_s)
        self.idle.clear()


async def find_due(
    connection: Connection, tenant: str, wanted: Sequence[tuple[WaitingClaim, str]]
) -> dict[WaitingClaim, datetime]:
    """Check pairs of a claim and a project. Return the claims that have a delivery due, and since when."""
    devices, projects = [claim.device for claim, _ in wanted], [project for _, project in wanted]
    parameters = {"tenant": tenant, "devices": arrays.texts(devices), "projects": arrays.texts(projects)}
    rows = await (await execute_indexed(connection, FIND_DUE, parameters)).fetchall()
    return {wanted[number - 1][0]: due_at for number, due_at in rows}


class WaitingClaims:
    """The waiting claims of one process. The HTTP server's connection limit bounds their number."""

    def __init__(self, database: Database) -> None:
        self.waiters = Waiters(sys.maxsize, per_topic=MAX_WAITING_PER_DEVICE)
        self._database = database
        self._claims: dict[str, dict[Waiter, WaitingClaim]] = {}  # Has the same tenants as `_polls`.
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._woken_by_enqueues: dict[str, set[WaitingClaim]] = {}

    @property
    def count(self) -> int:
        """The number of waiting claims, without delayed repeats."""
        return sum(map(len, self._claims.values()))

    @contextmanager
    def register(self, caller: Caller, projects: frozenset[str]) -> Generator[WaitingClaim]:
        """Include a claim in its tenant's poll until the block ends."""
        with self.waiters.register(caller.tenant, f"{caller.tenant}/{caller.device}") as waiter:
            claim = WaitingClaim(caller.device or "", projects, waiter)
            if not waiter.may_wait:
                yield claim
                return
            claims = self._claims.setdefault(caller.tenant, {})
            claims[waiter] = claim
            if caller.tenant not in self._polls:  # The poll must not inherit this request's caller or trace.
                self._polls[caller.tenant] = asyncio.create_task(self._poll(caller.tenant), context=Context())
            try:
                yield claim
            finally:
                del claims[waiter]
                claim.idle.set()

    def wake(self, tenant: str, project: str, device: str) -> None:
        """Wake the device's claims that wait for this project, unless too many of the tenant's claims are running."""
        claims = self._claims.get(tenant, {})
        for waiter in self.waiters.by_topic.get(f"{tenant}/{device}", ()):
            if (claim := claims.get(waiter)) and project in claim.projects:
                running = {each for each in self._woken_by_enqueues.get(tenant, ()) if not each.idle.is_set()}
                if len(running) < MAX_WOKEN_BY_ENQUEUES:
                    self._woken_by_enqueues[tenant] = running | {claim}
                    claim.wake()

    def end(self) -> None:
        """Stop polling, and make all current and future claims return without waiting."""
        self.waiters.end()
        for poll in self._polls.values():
            poll.cancel()

    async def _poll(self, tenant: str) -> None:
        """Find and wake the tenant's due claims in rounds, until it has no waiting claim."""
        claims, due = self._claims[tenant], iter(list[WaitingClaim]())
        try:
            while claims:
                async with in_background(*(_wake_one_by_one(due, claims) for _ in range(MAX_WOKEN))):
                    await asyncio.sleep(POLL_INTERVAL_S * random.uniform(0.75, 1))  # noqa: S311 - jitter
                due = iter(await self._list_due(tenant, list(claims.values())))
        finally:
            del self._polls[tenant], self._claims[tenant]
            self._woken_by_enqueues.pop(tenant, None)

    async def _list_due(self, tenant: str, claims: list[WaitingClaim]) -> list[WaitingClaim]:
        """Return the claims with a delivery due, latest due time first. Other devices thus overtake a broadcast.

        After a fault, return all claims in random order. Their own queries then succeed, or report the fault.
        """
        claims.sort(key=lambda claim: len(claim.projects))
        if not (wanted := list(islice(((each, project) for each in claims for project in each.projects), MAX_POLLED))):
            return []
        try:
            due = await self._database.transact(partial(find_due, tenant=tenant, wanted=wanted), tenant=tenant)
        except Unavailable as error:
            return [] if error.is_excess else random.sample(claims, len(claims))
        except Exception as error:  # noqa: BLE001 - the claims do not depend on the poll
            log_error("task_failed", error, task="poll for claims")
            return random.sample(claims, len(claims))
        return sorted(due, key=due.__getitem__, reverse=True)


async def _wake_one_by_one(due: Iterator[WaitingClaim], waiting: Collection[Waiter]) -> None:
    """Wake each claim once the previous one has finished its query, or after SLOW_CLAIM_S."""
    for claim in due:
        if claim.waiter in waiting and claim.idle.is_set():
            claim.wake()
            await wait_until_set(claim.idle, SLOW_CLAIM_S)
