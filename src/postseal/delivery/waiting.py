"""Claims that wait for a delivery.

A waiting claim runs no query of its own. It is woken by an enqueue in this process, or by its tenant's poll. That poll
covers all of the tenant's waiting devices at once. It finds retries, broadcasts and the enqueues of other processes.
"""

import asyncio
import random
import sys
from collections.abc import AsyncGenerator, Generator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from contextvars import Context
from functools import partial
from itertools import islice
from typing import LiteralString
from weakref import WeakValueDictionary

from postseal.database import arrays
from postseal.database.pool import Connection, Database
from postseal.database.transaction import execute_indexed
from postseal.delivery.queue import DUE
from postseal.errors import Unavailable
from postseal.logs import log_error
from postseal.registry.authentication import Caller
from postseal.tasks import Waiter, Waiters

POLL_INTERVAL_S = 1.0
DESTINATIONS_PER_QUERY = 2_000
MAX_WAITING_PER_DEVICE = 4
MAX_WOKEN = 2
"""How many woken claims for the same projects run at once. Otherwise a broadcast would flood the tenant's pool."""

FIND_DUE: LiteralString = """
SELECT d.project, d.destination
FROM unnest(%(projects)s::text[], %(devices)s::text[]) AS w (project, device)
CROSS JOIN LATERAL (
    SELECT * FROM destinations d
    WHERE d.tenant = %(tenant)s AND d.project = w.project AND d.destination BETWEEN w.device AND w.device
    ORDER BY d.destination LIMIT 1
) AS d
CROSS JOIN LATERAL (SELECT FROM ({due}) AS due LIMIT 1) AS q
WHERE d.mode = 'pull' AND d.disabled_at IS NULL
""".replace("{due}", DUE["pull"])


async def find_due_devices(
    connection: Connection, tenant: str, destinations: Sequence[tuple[str, str]]
) -> list[tuple[str, str]]:
    """Return the destinations, each a project and a device, that have a delivery due."""
    projects, devices = (arrays.texts(column) for column in zip(*destinations, strict=True))
    parameters = {"tenant": tenant, "projects": projects, "devices": devices}
    return await (await execute_indexed(connection, FIND_DUE, parameters)).fetchall()


class WaitingClaims:
    """The waiting claims of one process. Only its connections and MAX_WAITING_PER_DEVICE limit their number."""

    def __init__(self, database: Database) -> None:
        self.waiters = Waiters(sys.maxsize, per_topic=MAX_WAITING_PER_DEVICE)
        self._database = database
        self._devices: dict[str, dict[Waiter, str]] = {}  # By tenant, while its poll runs.
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._woken = WeakValueDictionary[tuple[str, frozenset[str]], asyncio.Semaphore]()

    @property
    def count(self) -> int:
        """The number of waiting claims."""
        return self.waiters.by_tenant.total()

    @contextmanager
    def register(self, caller: Caller) -> Generator[Waiter]:
        """Include a claim in its tenant's poll until the block ends. The claim must set the waiter's `projects`."""
        with self.waiters.register(caller.tenant, f"{caller.tenant}/{caller.device}") as waiter:
            if not waiter.may_wait:
                yield waiter
                return
            devices = self._devices.setdefault(caller.tenant, {})
            devices[waiter] = caller.device or ""
            if caller.tenant not in self._polls:  # The poll must not inherit this request's caller or trace.
                poll = asyncio.create_task(self._poll_while_used(caller.tenant), context=Context())
                self._polls[caller.tenant] = poll
            try:
                yield waiter
            finally:
                del devices[waiter]

    @asynccontextmanager
    async def wait(self, tenant: str, waiter: Waiter, timeout_s: float) -> AsyncGenerator[None]:
        """Run the block once the waiter is woken and MAX_WOKEN allows it, or else after `timeout_s`."""
        async with AsyncExitStack() as held:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await waiter.woken.wait()
                    semaphore = self._woken.setdefault((tenant, waiter.projects), asyncio.Semaphore(MAX_WOKEN))
                    await held.enter_async_context(semaphore)
            waiter.woken.clear()
            yield

    def wake(self, tenant: str, project: str, device: str) -> None:
        """Wake the device's claims that wait for this project."""
        for waiter in self.waiters.by_topic.get(f"{tenant}/{device}", ()):
            if project in waiter.projects:
                waiter.woken.set()

    def end(self) -> None:
        """Stop polling, and make all current and future claims return without waiting."""
        self.waiters.end()
        for poll in self._polls.values():
            poll.cancel()

    async def _poll_while_used(self, tenant: str) -> None:
        try:
            while devices := self._devices[tenant]:
                await asyncio.sleep(POLL_INTERVAL_S * random.uniform(0.75, 1))  # noqa: S311 - jitter between tenants
                try:
                    await self._poll(tenant, devices.copy())
                except Exception as error:  # noqa: BLE001 - the claims must still work, or report the fault
                    if not isinstance(error, Unavailable):
                        log_error("task_failed", error, task="poll for claims")
                    if not (isinstance(error, Unavailable) and error.is_excess):
                        for waiter in devices:
                            waiter.woken.set()
        finally:
            del self._polls[tenant], self._devices[tenant]

    async def _poll(self, tenant: str, devices: Mapping[Waiter, str]) -> None:
        """Wake the claims that have a delivery due. The queries are small, because a device can have 1,000 projects."""
        destinations = ((project, device) for waiter, device in devices.items() for project in waiter.projects)
        while some := list(islice(destinations, DESTINATIONS_PER_QUERY)):
            find = partial(find_due_devices, tenant=tenant, destinations=some)
            for project, device in await self._database.transact(find, tenant=tenant):
                self.wake(tenant, project, device)
