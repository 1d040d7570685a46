"""The retention sweep, which deletes expired payloads (protocol section 9).

Only `payloads.expires_at` decides when a payload is deleted. An event has an expiry from the start, and a delivery gets
one after it is settled. Each step of a sweep has three transactions: the admin role sets expiries, then the sweep role
deletes payloads and trims feeds. Any number of sweeps can run, and a sweep can be killed at any time.

A batch locks its tenants' rows and skips tenants that are locked. Legal holds and redrives take a share lock on the
same row, so they never overlap with a batch of their tenant. An advisory lock would not do, because any database login
could take it. A settlement is locked before its payload.

A failover or a restore can lose a legal hold. Deletion then waits for a grace period, so that operators can place the
hold again.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from functools import partial
from typing import Final, LiteralString

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.database import clock
from postseal.database.access import Access
from postseal.database.embedded import Disk
from postseal.database.pool import Database, Part
from postseal.database.transaction import Connection, execute_indexed
from postseal.delivery.failover import find_rollback, has_unrecorded_rollback
from postseal.errors import AdminError, Reason
from postseal.logs import Throttle, cause_of
from postseal.registry.feed import FeedKey, trim
from postseal.registry.fields import Request, Result
from postseal.registry.operation import Document, Operator, operation
from postseal.settings import Settings
from postseal.tasks import in_background, wait_until_set

SWEEP_CONNECTIONS = 2  # one per database role
MIN_BATCH = 10
MAX_BATCH = 1_000
MAX_TENANTS = 100
"""Tenants that share one batch."""
MAX_SCANNED = 500
"""Tenants that one batch checks for expired payloads."""
MAX_COUNTED = 1_000_000
IDLE_S = 10.0
"""The wait after a failure, or after a round that changed nothing."""
SLOW_STEP_S = 0.5
"""A slower or failed step halves the batch size, because legal holds and redrives wait at most 2 s for a batch."""
DISK_SHARES = 32
"""Deleting a payload can write its size to the WAL. A batch may use one share of the embedded database's free space."""
WAITS_FOR_SPACE = "Deletion waits, because the database's disk is almost full. Free some space."

_log: FilteringBoundLogger = structlog.get_logger("postseal.delivery.sweep")


async def block_sweep(connection: Connection, tenant: str) -> None:
    """Wait for the tenant's current batch and block new ones until commit. Call this before taking any other lock."""
    await connection.execute("SELECT FROM tenants WHERE tenant = %s FOR SHARE", [tenant])


# The lock on the settlement keeps out a concurrent redrive, which would need the payload for longer.
# An old `settled_at` may come from a clock that was behind, so the retention starts at most `skew_s` ago.
# The batch is not divided among tenants: a delay changes an expiry only if the delay is longer than `skew_s`.
# The upper limit prevents an overflow, which would fail the batch for all tenants.
SET_EXPIRIES: LiteralString = """
WITH ended AS MATERIALIZED (
    SELECT s.tenant, s.stream, s.sequence, s.settled_at
    FROM settlements s
    WHERE NOT s.has_expiry AND (SELECT true FROM fences WHERE fences.tenant = s.tenant) IS NULL
    ORDER BY s.settled_at LIMIT %(most)s
    FOR NO KEY UPDATE SKIP LOCKED
), kept AS MATERIALIZED (
    SELECT e.tenant, e.stream, e.sequence,
           greatest(e.settled_at, now() - make_interval(secs => %(skew_s)s)) + least(
               coalesce(p.payload_retention, t.payload_retention, make_interval(secs => %(default_s)s)), '9999 years'
           ) AS expires_at
    FROM ended e
    CROSS JOIN LATERAL (
        SELECT * FROM destinations d WHERE d.tenant = e.tenant AND d.stream BETWEEN e.stream AND e.stream
        ORDER BY d.stream LIMIT 1
    ) AS d
    JOIN projects p ON p.tenant = ANY (ARRAY[d.tenant]) AND p.project = d.project
    JOIN tenants t ON t.tenant BETWEEN e.tenant AND e.tenant
), timed AS (
    UPDATE delivery_expiries p SET expires_at = k.expires_at
    FROM kept k
    WHERE p.tenant = ANY (ARRAY[k.tenant]) AND p.stream = k.stream AND p.sequence = k.sequence
)
UPDATE settlements s SET has_expiry = true
FROM ended e
WHERE s.tenant = ANY (ARRAY[e.tenant]) AND s.stream = e.stream AND s.sequence = e.sequence
"""


async def set_expiries(connection: Connection, *, default_retention_s: int, most: int = MAX_BATCH) -> int:
    """Set the payload expiry of the oldest settled deliveries that have none, and return their number."""
    parameters = {"most": min(most, MAX_BATCH), "default_s": default_retention_s, "skew_s": clock.MAX_SKEW_S}
    return (await execute_indexed(connection, SET_EXPIRIES, parameters)).rowcount


@dataclass(frozen=True, slots=True)
class Swept:
    """The result of one batch of deletions."""

    payloads: int
    through: str
    """The tenant after which the next batch starts. Empty at the end of a round."""
    has_skipped: bool = False
    """Whether a tenant with expired payloads was locked."""


# Locking is a separate statement, so that the deletion sees every legal hold committed before the locks were granted.
LOCK_TENANTS: LiteralString = """
WITH scanned AS MATERIALIZED (
    SELECT t.tenant FROM tenants t WHERE t.tenant > %(after)s ORDER BY t.tenant LIMIT %(scanned)s
), candidates AS MATERIALIZED (
    SELECT w.tenant
    FROM scanned w
    CROSS JOIN LATERAL (
        SELECT FROM payloads p WHERE p.tenant = w.tenant AND p.expires_at <= statement_timestamp()
        ORDER BY p.expires_at LIMIT 1
    ) AS has_expired
    WHERE (SELECT true FROM holds h WHERE h.tenant = w.tenant ORDER BY h.hold LIMIT 1) IS NULL
      AND (SELECT true FROM fences WHERE fences.tenant = w.tenant) IS NULL
    ORDER BY w.tenant LIMIT %(tenants)s
), locked AS MATERIALIZED (
    SELECT t.tenant FROM candidates s JOIN tenants t ON t.tenant BETWEEN s.tenant AND s.tenant
    FOR NO KEY UPDATE OF t SKIP LOCKED
)
SELECT ARRAY(SELECT tenant FROM locked), (SELECT count(*) FROM candidates),
       CASE WHEN (SELECT count(*) FROM candidates) = %(tenants)s THEN (SELECT max(tenant) FROM candidates)
            WHEN (SELECT count(*) FROM scanned) = %(scanned)s THEN (SELECT max(tenant) FROM scanned)
            ELSE '' END
"""

# Each tenant gets an equal share. The view checks the legal holds, and checks the expiry again under the row lock.
DELETE_EXPIRED: LiteralString = """
WITH expired AS MATERIALIZED (
    SELECT p.tenant, p.stream, p.sequence
    FROM unnest(%(tenants)s::text[]) AS s (tenant)
    CROSS JOIN LATERAL (
        SELECT p.tenant, p.stream, p.sequence FROM payloads p
        WHERE p.tenant = s.tenant AND p.expires_at <= statement_timestamp()
        ORDER BY p.expires_at LIMIT greatest(%(most)s / cardinality(%(tenants)s::text[]), 1)
    ) AS p
)
DELETE FROM expired_payloads p USING expired e
WHERE p.tenant = ANY (ARRAY[e.tenant]) AND p.stream = e.stream AND p.sequence = e.sequence
"""


async def delete_expired(connection: Connection, *, after: str, most: int = MAX_BATCH) -> Swept:
    """Delete expired payloads of the tenants after `after`, except tenants that are locked or have a legal hold."""
    most = min(most, MAX_BATCH)
    bounds = {"after": after, "tenants": min(most, MAX_TENANTS), "scanned": MAX_SCANNED}
    [[locked, candidates, through]] = await (await execute_indexed(connection, LOCK_TENANTS, bounds)).fetchall()
    deleted = (await connection.execute(DELETE_EXPIRED, {"tenants": locked, "most": most})).rowcount if locked else 0
    return Swept(deleted, through, has_skipped=len(locked) < candidates)


async def explain_suspension(connection: Connection, grace_hours: int) -> str | None:
    """Say why no payload may be deleted yet, or return None outside the grace period."""
    if not grace_hours or (went_back := await find_rollback(connection)) is None:
        return None
    [[now, is_standby]] = await (await connection.execute("SELECT now(), pg_is_in_recovery()")).fetchall()
    grace = timedelta(hours=grace_hours)
    if abs(now - went_back) >= grace:  # A time from a clock that was far ahead must not stop deletion for good.
        return None
    end = f"{went_back + grace:%Y-%m-%d %H:%M:%SZ}"
    if not is_standby and await has_unrecorded_rollback(connection):
        end = f"{grace_hours} hours after `postseal serve` starts"
    return (
        f"Deletion and archiving wait until {end}, because a failover or a restore may have lost a legal hold. "
        "Check `postseal hold list`. To continue sooner, set sweep_grace_hours to 0."
    )


@dataclass(frozen=True, slots=True)
class Expired:
    """A tenant's expired payloads, counted up to MAX_COUNTED."""

    tenant: str
    expired: int
    first_expired_at: datetime
    on_hold: bool
    paused: bool
    """Whether an unfinished move or deletion keeps the sweep away from the tenant."""

    @property
    def deletable(self) -> int:
        """The number of payloads that a sweep would delete."""
        return 0 if self.on_hold or self.paused else self.expired


COUNT_EXPIRED: LiteralString = """
SELECT n.tenant, c.expired, c.first_expired_at, EXISTS (SELECT FROM holds h WHERE h.tenant = n.tenant),
       (SELECT true FROM fences WHERE fences.tenant = n.tenant) IS TRUE
FROM (
    SELECT t.tenant
    FROM tenants t
    CROSS JOIN LATERAL (
        SELECT FROM payloads p WHERE p.tenant = t.tenant AND p.expires_at <= statement_timestamp()
        ORDER BY p.expires_at LIMIT 1
    ) AS has_expired
    WHERE t.tenant > %(after)s
    ORDER BY t.tenant LIMIT 1
) AS n
CROSS JOIN LATERAL (
    SELECT count(*) AS expired, min(expires_at) AS first_expired_at
    FROM (
        SELECT p.expires_at FROM payloads p
        WHERE p.tenant = n.tenant AND p.expires_at <= statement_timestamp()
        ORDER BY p.expires_at LIMIT %(most)s
    ) AS counted
) AS c
"""


async def next_expired(connection: Connection, *, after: str) -> Expired | None:
    """Count the expired payloads of the next tenant that has any."""
    row = await (await execute_indexed(connection, COUNT_EXPIRED, {"after": after, "most": MAX_COUNTED})).fetchone()
    return Expired(*row) if row else None


async def survey(database: Database) -> list[Expired]:
    """Count expired payloads by tenant. Payloads whose expiry is not set yet are left out. Raises Unavailable."""
    found: list[Expired] = []
    while row := await database.transact(partial(next_expired, after=found[-1].tenant if found else ""), tenant=None):
        found.append(row)
    return found


@dataclass(slots=True)
class Counts:
    """A sweep's totals: expiries set, payloads deleted and failed steps."""

    expiries_set: int = 0
    swept: int = 0
    failed: int = 0


class Sweeper:
    """Sets expiries and deletes payloads, in rounds over all tenants."""

    def __init__(self, admin: Database, sweep: Database, settings: Settings, disk: Disk | None) -> None:
        self._admin = admin
        self._sweep = sweep
        self._disk = disk
        self._max_payload_bytes = settings.max_payload_bytes
        self._default_retention_s = settings.payload_retention_s
        self._pause_s = settings.sweep_pause_s
        self._grace_hours = settings.sweep_grace_hours
        self._suspension: str | None = None
        self._after = ""
        self._after_feed: FeedKey | None = None
        self._has_changed = self._has_skipped = False  # in the current round
        self._batches: dict[str, int] = {}  # by part of a step
        self._retry_at_s: dict[str, float] = {}
        self._failure: Exception | None = None
        self._stop = asyncio.Event()
        self.counts = Counts()

    async def run(self, stop: asyncio.Event) -> None:
        """Sweep until `stop` is set. Failures are logged and retried."""
        self._stop = stop
        throttle = Throttle(every_s=3_600)
        while not stop.is_set():
            has_more = await self._step()
            if self._suspension and throttle.admit():
                _log.warning("sweep_suspended", advice=self._suspension)
            await wait_until_set(stop, self._pause_s if has_more else IDLE_S)

    async def once(self, on_step: Callable[[int], None] = lambda _swept: None) -> Counts:
        """Sweep until nothing is left, passing the number of deletions so far to `on_step`.

        Raises Unavailable, and AdminError `conflict` during the grace period or on a full disk.
        """
        while True:
            has_more = await self._step()
            on_step(self.counts.swept)
            if not has_more and (self._failure or not self._has_skipped):
                break
            await asyncio.sleep(self._pause_s)
        self._after_feed = None  # A round over the tenants can end before a round over the feeds.
        while self._has_space and not self._failure and (await self._trim() or self._after_feed):  # noqa: ASYNC110
            await asyncio.sleep(self._pause_s)
        if self._failure:
            raise self._failure
        if self._suspension:
            raise AdminError(Reason.CONFLICT, self._suspension)
        return self.counts

    @property
    def _has_space(self) -> bool:
        """Whether any part may run. Even setting an expiry needs space, because it copies the payload's row."""
        return self._disk is None or self._disk.has_reserve

    async def _step(self) -> bool:
        """Run one step. Returns False at the end of a round that changed nothing, or if nothing works."""
        if not self._has_space:
            self._suspension, self._has_skipped = WAITS_FOR_SPACE, False
            return False
        if not self._after:
            self._has_changed = self._has_skipped = False
        expiries = await self._attempt(
            "expire", self._admin, set_expiries, default_retention_s=self._default_retention_s
        )
        swept = await self._attempt("delete", self._sweep, self._delete_expired)
        trimmed = await self._trim()

        self.counts.expiries_set += expiries or 0
        self._has_changed |= bool(expiries or trimmed)  # A new expiry may need another round of deletions.
        if swept is None:
            return bool(expiries or trimmed)
        self.counts.swept += swept.payloads
        self._has_changed |= swept.payloads > 0
        self._has_skipped |= swept.has_skipped
        self._after = swept.through
        return bool(self._after) or self._has_changed

    async def _delete_expired(self, connection: Connection, *, most: int) -> Swept:
        if self._disk:
            most = min(most, max(self._disk.free_bytes // DISK_SHARES // self._max_payload_bytes, MIN_BATCH))
        # The check shares the deletion's transaction, so a failover cannot come between them.
        self._suspension = await explain_suspension(connection, self._grace_hours)
        return Swept(0, "") if self._suspension else await delete_expired(connection, after=self._after, most=most)

    async def _trim(self) -> int:
        """Trim the next feeds, and return the number of removed ranges."""
        result = await self._attempt("trim", self._sweep, trim, after=self._after_feed)
        trimmed, self._after_feed = result or (0, self._after_feed)
        return trimmed

    async def _attempt[T](
        self, part: str, database: Database, work: Callable[..., Awaitable[T]], **values: object
    ) -> T | None:
        """Run one part of a step. A part that fails returns None for IDLE_S seconds, and the other parts continue."""
        started_s, batch = time.monotonic(), self._batches.get(part, MAX_BATCH)
        # After a failure, shutdown skips the other parts. Each could wait for its own timeout if the database is down.
        if started_s < self._retry_at_s.get(part, started_s) or (self._failure and self._stop.is_set()):
            return None
        self._batches[part] = max(batch // 2, MIN_BATCH)

        async def run(connection: Connection) -> T:
            # The second check rolls the work back if a clock was changed meanwhile.
            await _require_right_clocks(connection)
            result = await work(connection, most=batch, **values)
            await _require_right_clocks(connection)
            return result

        try:
            result = await database.transact(run, tenant=None, kind=work.__name__)
        except Exception as error:  # noqa: BLE001 - the sweep must outlive any error
            self.counts.failed += 1
            self._failure, self._retry_at_s[part] = error, time.monotonic() + IDLE_S
            _log.warning("sweep_failed", part=part, next_batch=self._batches[part], **cause_of(error))
            return None
        if time.monotonic() - started_s <= SLOW_STEP_S:
            self._batches[part] = min(batch * 2, MAX_BATCH)
        return result


async def _require_right_clocks(connection: Connection) -> None:
    await clock.require_agreement(connection)
    clock.require_no_jump()


@asynccontextmanager
async def composed_sweep(settings: Settings, access: Access) -> AsyncGenerator[Sweeper]:
    """Open a sweeper's connections without starting it."""
    pool = partial(Database, prepare=settings.prepared_statements, size=SWEEP_CONNECTIONS // 2)
    async with pool(access.of(Part.ADMIN)) as admin, pool(access.of(Part.SWEEP)) as sweep:
        yield Sweeper(admin, sweep, settings, access.disk)


@asynccontextmanager
async def running_sweep(
    settings: Settings, access: Access, *, stop: asyncio.Event | None = None
) -> AsyncGenerator[Sweeper]:
    """Sweep until the block exits or `stop` is set. The current step finishes unless the caller is cancelled."""
    stop = stop or asyncio.Event()
    async with composed_sweep(settings, access) as sweeper, in_background(sweeper.run(stop), stop=stop):
        yield sweeper


MAX_SWEEP_S: Final = 15
"""`sweep_now` is the console's form of `postseal sweep --once`. A browser waits for its result."""


class Deletable(Result):
    """The number of payloads that a sweep would delete."""

    expired: int


@operation("GET", atomic=False, errors=[Reason.CONFLICT])
async def count_deletable(operator: Operator, _: Request) -> Deletable:
    """Count the expired payloads of all tenants that are not paused and have no legal hold."""
    explain = partial(explain_suspension, grace_hours=operator.settings.sweep_grace_hours)
    if suspension := await operator.database.transact(explain, tenant=None):
        raise AdminError(Reason.CONFLICT, suspension)
    return Deletable(sum(row.deletable for row in await survey(operator.database)))


class Deleted(Result):
    """The number of deleted payloads, and whether the sweep finished in time."""

    deleted: int
    is_finished: bool


def _view(result: Document) -> str:
    return f"{result['deleted']:,} deleted{'' if result['isFinished'] else ' so far: sweep again to continue'}"


@operation(
    "POST",
    atomic=False,
    resumable=True,
    errors=[Reason.CONFLICT],
    command="sweep --once",
    preview=count_deletable,
    confirm="Payloads of all tenants known to have expired: {expired:,}. "
    "Delete them, and any others that the sweep finds expired?",
    show=_view,
)
async def sweep_now(operator: Operator, _: Request) -> Deleted:
    """Delete expired payloads now. The sweep covers all tenants, except those with a legal hold."""
    if operator.access is None:
        raise RuntimeError("deleting payloads needs the sweep role")
    await operator.transact(Operator.audit, "sweep.start")
    async with composed_sweep(operator.settings, operator.access) as sweeper:
        with suppress(TimeoutError):
            counts = await asyncio.wait_for(sweeper.once(), MAX_SWEEP_S)
            return Deleted(counts.swept, is_finished=True)
        return Deleted(sweeper.counts.swept, is_finished=False)
