"""The outbox relay: turns the intents that applications committed into deliveries (protocol section 7, "Enqueueing").

In each round a tenant gets one transaction, which locks up to 100 intents, enqueues and deletes them. An intent
that cannot be enqueued is retried with backoff. If a retry cannot help, the intent stays until it is cancelled.
On an ordered destination, later intents wait behind a refused intent, unless that intent itself is at fault.
They have no due time and cost nothing. Every 2 seconds the relay wakes the first waiting intent of a destination.
When that intent no longer blocks, the relay wakes the next ones.

The relay also signs broadcasts, in rounds of their own. In both kinds of round, tenants share the time.
"""

import asyncio
import math
import random
import time
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, LiteralString
from uuid import UUID

import psycopg
import structlog
from msgspec import Struct
from psycopg.errors import QueryCanceled
from structlog.typing import FilteringBoundLogger

from postseal.database import arrays
from postseal.database.exchange import Statement
from postseal.database.pool import Database, is_persistent
from postseal.database.transaction import Connection, execute_indexed, read_rows
from postseal.delivery import broadcast_queue
from postseal.delivery.enqueue import MAX_ENQUEUED, DeliveryRequest, Enqueued, Outbox
from postseal.delivery.store import DestinationLock, find_locks
from postseal.errors import Unavailable
from postseal.limits import Cache, pause_if_busy
from postseal.logs import Throttle, cause_of, logging_errors
from postseal.registry.kinds import TenantKinds
from postseal.rules.delivery import MAX_TRIES, EnqueueCode, gives_up
from postseal.tasks import wait_until_set
from postseal.wire.envelope import decode_json
from postseal.wire.payload import describe_excess, describe_reserved

CONCURRENCY: Final = 2
"""Tenants served at once, so that a slow signing key blocks no other tenant. Fewer than a worker has connections."""
SIGNING_BUDGET_S: Final = 1.0
"""Per transaction. It must be below the 2 seconds that a concurrent enqueue waits for a destination's lock."""
SLACK_S: Final = 0.1
"""A tenant may be this far ahead of its share of time before it skips a round."""
MAX_SKIP_S: Final = 10.0
"""The longest that a tenant skips rounds. Among 1,000 tenants, one stalled transaction would otherwise cost minutes."""
TENANTS_PER_PAGE: Final = 1000
SEARCH_TIMEOUT_S: Final = 0.2
"""Searching a thousand tenants for due intents normally takes a few milliseconds."""
BROADCAST_RETRY_S: Final = 5.0
HOLDER_TTL_S: Final = 2 * MAX_SKIP_S
"""How long the relay remembers a lock. This must outlast the rounds that a tenant skips."""
LONG_LOCK_S: Final = 5.0
"""The relay logs a destination that one transaction has kept locked for this long."""
MAX_TAKES: Final = 10
"""Attempts to fill a batch. Each attempt omits the projects that the earlier attempts found stalled."""
WAKE_EVERY_S: Final = 2.0
MAX_WOKEN_DESTINATIONS: Final = 100
"""Per tenant and pass. This bounds the cost of a tenant with many blocked destinations."""
MAX_WOKEN_FOLLOWERS: Final = MAX_ENQUEUED // 2
"""Waiting intents that a batch wakes per destination. They count as retries, which may fill half of the next batch."""
BATCH_BYTES: Final = 1024 * 1024
"""A batch takes no further new intent after this much data. Retries have a separate limit of half as much."""
MAX_DETAIL_CHARACTERS: Final = 500

_log: FilteringBoundLogger = structlog.get_logger("postseal.relay")


class WaitingIntent(Struct, frozen=True, gc=False):
    """A due intent that this transaction has locked. `data` is unvalidated JSON text of at most 512 KiB."""

    delivery: UUID
    project: str
    destination: str
    idempotency_key: str
    data: str
    attempt_limit: int | None
    expires_at_ms: int | None
    login: str
    tries: int
    code: str | None

    def refuse(self, code: EnqueueCode, detail: str) -> RefusedIntent:
        """Describe a refusal. Only tries with the same code count towards abandoning the intent."""
        return RefusedIntent(
            self.delivery, self.project, self.destination, code, detail, self.tries if code == self.code else 0
        )

    def __repr__(self) -> str:
        return f"WaitingIntent({self.delivery})"  # keeps the data out of logs


class RefusedIntent(Struct, frozen=True, gc=False):
    """An intent that was not enqueued, after `tries` failures with the same code. `detail` never quotes the data."""

    delivery: UUID
    project: str
    destination: str
    code: EnqueueCode
    detail: str
    tries: int = 0

    @property
    def is_abandoned(self) -> bool:
        """Whether this was the last try."""
        return gives_up(self.code, self.tries + 1)


class _Rounds:
    """Shares time among tenants whose transactions differ in cost.

    After a transaction, a tenant skips rounds until each other tenant could have had as much time, but for at most
    MAX_SKIP_S. It skips no round in which the others achieve nothing.
    """

    def __init__(self, concurrency: int) -> None:
        self._concurrency = concurrency
        self._ready_s: dict[str, float] = {}

    async def run(self, tenants: Collection[str], serve: Callable[[str], Awaitable[int]], stop: asyncio.Event) -> int:
        """Call `serve` at most once for each tenant, and return the sum of the results."""
        self._ready_s = {tenant: self._ready_s.get(tenant, -math.inf) for tenant in tenants}
        count, waiting = 0, dict(self._ready_s)

        async def serve_each(shared: Iterator[str]) -> None:
            nonlocal count
            while not stop.is_set() and (tenant := next(shared, None)):
                del waiting[tenant]
                started_s = time.monotonic()
                served = await serve(tenant)
                count += served
                self._ready_s[tenant] = started_s + min((time.monotonic() - started_s) * len(tenants), MAX_SKIP_S)

        while waiting and not count and not stop.is_set():
            until_s = max(time.monotonic(), min(waiting.values())) + SLACK_S
            ready = iter([tenant for tenant, ready_s in waiting.items() if ready_s <= until_s])
            await asyncio.gather(*(serve_each(ready) for _ in range(self._concurrency)))
        return count


class Relay:
    """Enqueues due intents and calls `on_commit` afterwards. Any number of relays can run concurrently.

    Intents and broadcasts wait while the outbox's gate refuses writes. Broadcasts stop as soon as the disk is low,
    because one broadcast can take gigabytes, and a full disk would stop ingest for all tenants.
    """

    def __init__(
        self,
        outbox: Outbox,
        database: Database,
        *,
        poll_s: float,
        on_commit: Callable[[], None] = lambda: None,
    ) -> None:
        # A stale schema could refuse a valid intent, and later intents would then overtake it.
        self._outbox = replace(outbox, tenant_kinds=TenantKinds(ttl_s=0))
        self._database = database
        self._poll_s = poll_s
        self._on_commit = on_commit
        # With a shorter interval, the same destinations would use up a tenant's log lines again and again.
        self._log_throttle = Throttle(every_s=60)
        self._slow_tenants: set[str] = set()  # Their search times out, so a separate loop serves them.
        self._failed_tenants = Cache[str, bool](entries=10_000, ttl_s=BROADCAST_RETRY_S, clock=time.monotonic)
        # When a batch first met a lock, by (tenant, project) and by (tenant, project, holding transaction).
        self._locked_since_s = Cache[tuple[str, ...], float](
            entries=10_000, ttl_s=HOLDER_TTL_S + poll_s, clock=time.monotonic
        )
        self._last_streams = Cache[tuple[str, str], int](entries=10_000, ttl_s=math.inf, clock=time.monotonic)
        self._last_woken = Cache[str, tuple[str, str]](entries=10_000, ttl_s=math.inf, clock=time.monotonic)
        self._first_projects = Cache[str, int](entries=10_000, ttl_s=math.inf, clock=time.monotonic)
        self._intent_rounds, self._broadcast_rounds = _Rounds(CONCURRENCY), _Rounds(1)

    async def run(self, stop: asyncio.Event) -> None:
        """Run until `stop` is set, polling at least every `poll_s` when idle. Errors are logged and retried."""

        async def repeat(run_round: Callable[[asyncio.Event], Awaitable[int]]) -> None:
            while not stop.is_set():
                with logging_errors("intents_not_read"):
                    if await run_round(stop):
                        continue
                await wait_until_set(stop, self._poll_s * random.uniform(0.5, 1))  # noqa: S311 - jitter

        async def wake() -> None:
            while not stop.is_set():
                with logging_errors("intents_not_read"):
                    await self.wake_blocked(stop)
                await wait_until_set(stop, WAKE_EVERY_S)

        await asyncio.gather(repeat(self.once), repeat(self._serve_slow_tenants), repeat(self.serve_broadcasts), wake())

    async def wake_blocked(self, stop: asyncio.Event | None = None) -> None:
        """Make the first intent of blocked destinations due. A tenant's destinations take turns. Raises Unavailable."""

        async def list_tenants(connection: Connection) -> list[str]:
            return [tenant for (tenant,) in await read_rows(connection, _BLOCKED_TENANTS())]

        for tenant in await self._database.exchange(list_tenants, tenant=None):
            if stop and stop.is_set():
                break
            with logging_errors("intents_not_read", tenant=tenant):
                wake = partial(wake_first_intents, tenant=tenant, after=self._last_woken.peek(tenant) or ("", ""))
                self._last_woken.put(tenant, await self._database.transact(wake, tenant=tenant))

    async def serve_broadcasts(self, stop: asyncio.Event | None = None) -> int:
        """Run one round of broadcasts and return the number of destinations. Raises Unavailable.

        A tenant's projects take turns, and so do a project's destinations. A backlog then starves no other device.
        """
        listed = await self._database.exchange(broadcast_queue.list_projects, tenant=None)
        due = {tenant: projects for tenant, projects in listed if not self._failed_tenants.peek(tenant)}

        async def serve(tenant: str) -> int:
            try:
                if self._outbox.gate.is_disk_low():
                    raise Unavailable("the database's disk is low: free some space, or cancel the broadcast")
                await self._outbox.gate.refresh(self._database)
                projects = due[tenant]
                first = (self._first_projects.peek(tenant) or 0) % len(projects)
                self._first_projects.put(tenant, first + 1)
                for project in projects[first:] + projects[:first]:
                    after = self._last_streams.peek((tenant, project)) or 0
                    if streams := await self._outbox.relay_broadcasts(tenant, project, after):
                        self._last_streams.put((tenant, project), max(streams))
                        return len(streams)
            except Exception as error:  # noqa: BLE001 - one tenant's error must not block the other tenants
                self._failed_tenants.put(tenant, value=True)
                _log.warning("broadcast_not_enqueued", tenant=tenant, **cause_of(error))
            return 0

        return await self._broadcast_rounds.run(due, serve, stop or asyncio.Event())

    async def once(self, stop: asyncio.Event | None = None, *, skip_locked: bool = True) -> int:
        """Run one round and return the number of intents enqueued, refused or postponed. Raises Unavailable."""
        stop = stop or asyncio.Event()
        due, after = list[str](), ""

        async def next_page(connection: Connection) -> list[str]:
            find = _ACTIVE_TENANTS(after=after.encode(), limit=arrays.int8(TENANTS_PER_PAGE))
            return [tenant for (tenant,) in await read_rows(connection, find)]

        while not stop.is_set() and (page := await self._database.exchange(next_page, tenant=None)):
            due += await self._search([tenant for tenant in page if tenant not in self._slow_tenants])
            if len(page) < TENANTS_PER_PAGE:
                break
            after = page[-1]
        return await self._intent_rounds.run(due, partial(self._serve, skip_locked=skip_locked), stop)

    async def _search(self, tenants: list[str]) -> list[str]:
        """Return the tenants with due intents. After a timeout, bisect the list to find the slow tenant."""
        if not tenants:
            return []
        with suppress(SearchTooLong):
            return await self._database.exchange(partial(tenants_with_intents, tenants=tenants), tenant=None)
        if len(tenants) == 1:
            self._slow_tenants.update(tenants)
            return []
        middle = len(tenants) // 2
        return await self._search(tenants[:middle]) + await self._search(tenants[middle:])

    async def _serve_slow_tenants(self, stop: asyncio.Event) -> int:
        count = 0
        for tenant in sorted(self._slow_tenants):
            started_s = time.monotonic()
            count += await self._serve(tenant)
            elapsed_s = time.monotonic() - started_s
            if elapsed_s < SEARCH_TIMEOUT_S / 2:
                self._slow_tenants.discard(tenant)
            await wait_until_set(stop, elapsed_s)  # Slow tenants get at most half of one connection's time.
            if stop.is_set():
                break
        return count

    async def _serve(self, tenant: str, *, skip_locked: bool = True) -> int:
        with logging_errors("intents_not_enqueued", tenant=tenant):
            await self._outbox.gate.refresh(self._database)
            if not self._outbox.gate.find_blocker():
                return await self._relay(tenant, skip_locked=skip_locked)
        return 0

    async def _relay(self, tenant: str, only: UUID | None = None, *, skip_locked: bool = True) -> int:
        """Commit one batch, or `only` one intent. If the database rejects a value, retry each intent separately."""
        intents: list[WaitingIntent] = []
        blocked: set[UUID] = set()

        async def publish(connection: Connection) -> tuple[int, list[RefusedIntent]]:
            nonlocal intents, blocked
            take = self._take_unlocked if skip_locked else take_intents
            intents = await take(connection, tenant, only=only)
            blocked = await postpone_blocked(connection, tenant, [intent.delivery for intent in intents])
            return await self._publish(connection, tenant, [each for each in intents if each.delivery not in blocked])

        async def refuse(connection: Connection) -> list[RefusedIntent]:
            detail = "data, or another column, has a value that the database cannot store, such as \\u0000"
            taken = await take_intents(connection, tenant, only=only)
            refused = [each.refuse(EnqueueCode.PAYLOAD_INVALID, detail) for each in taken]
            await refuse_intents(connection, tenant, refused)
            return refused

        try:
            enqueued, refused = await self._database.transact(publish, tenant=tenant)
        except (psycopg.DataError, psycopg.IntegrityError) as error:
            if is_persistent(error):
                raise
            if only is None:
                count, relay_one = 0, partial(self._relay, tenant, skip_locked=skip_locked)
                # Stop at an intent that another relay has taken, because the next intent would overtake it.
                while count < len(intents) and await relay_one(intents[count].delivery):
                    count += 1
                return count
            enqueued, refused = 0, await self._database.transact(refuse, tenant=tenant)
        if enqueued:
            self._on_commit()
        self._log_refusals(tenant, refused)
        return enqueued + len(refused) + len(blocked)

    def _log_refusals(self, tenant: str, refused: Sequence[RefusedIntent]) -> None:
        """Log only the first and last of an intent's consecutive failures, in one line per destination and code."""
        admit = partial(self._log_throttle.admit_for_tenant, tenant)
        groups: dict[tuple[str, str, EnqueueCode], list[RefusedIntent]] = {}
        for each in refused:
            groups.setdefault((each.project, each.destination, each.code), []).append(each)
        for cause, failed in groups.items():
            first = [each for each in failed if not each.tries and not each.is_abandoned]
            if first and admit("intent_refused", cause=cause):
                _log.warning("intent_refused", tenant=tenant, **_summarise(first))
            last = [each for each in failed if each.is_abandoned]
            if last and admit("intent_abandoned", delivery=last[0].delivery):
                _log.warning("intent_abandoned", tenant=tenant, **_summarise(last))

    async def _take_unlocked(self, connection: Connection, tenant: str, only: UUID | None) -> list[WaitingIntent]:
        """Take a batch without the projects that a locked destination stalls."""
        intents, skipped, batch_s = list[WaitingIntent](), set[str](), time.monotonic()
        for _ in range(MAX_TAKES):
            intents = await take_intents(connection, tenant, only=only, skipped=list(skipped))
            names = {(each.project, each.destination) for each in intents}
            locks = await find_locks(connection, tenant, names) if names else []
            stalled = {lock.project for lock in locks if not self._should_wait(tenant, lock, batch_s)}
            if not stalled:
                break
            skipped |= stalled
        return [each for each in intents if each.project not in skipped]

    def _should_wait(self, tenant: str, lock: DestinationLock, batch_s: float) -> bool:
        """Record a lock. Wait only if an earlier batch met a lock in the project, and this holder is new.

        Constant enqueues may never leave all destinations of a batch unlocked, so the relay must queue with them.
        """

        def record_age_s(*key: str) -> float:
            self._locked_since_s.put(key, since_s := self._locked_since_s.peek(key) or batch_s)
            return batch_s - since_s

        contended_s, held_s = record_age_s(tenant, lock.project), record_age_s(tenant, lock.project, lock.holder)
        if held_s >= LONG_LOCK_S and self._outbox.log_throttle.admit(locked=tenant):
            why = f"another transaction keeps the destination {lock.destination} locked: see pg_stat_activity"
            _log.warning("intents_not_enqueued", tenant=tenant, project=lock.project, why=why)
        return contended_s > 0 and held_s == 0

    async def _publish(
        self, connection: Connection, tenant: str, intents: Sequence[WaitingIntent]
    ) -> tuple[int, list[RefusedIntent]]:
        """Enqueue or refuse locked intents. Intents beyond the signing budget stay due."""
        enqueued: list[UUID] = []
        refused: list[RefusedIntent] = []
        requests: dict[WaitingIntent, DeliveryRequest] = {}
        max_bytes, deadline_s = self._outbox.max_payload_bytes, time.monotonic() + SIGNING_BUDGET_S
        for intent in intents:
            if (requests or refused) and time.monotonic() >= deadline_s:  # Other tenants wait during `pause_if_busy`.
                break
            await pause_if_busy(tenant)
            try:
                data: dict[str, Any] = decode_json(intent.data, dict[str, Any])
            except ValueError, RecursionError:
                causes = "a number out of range, a lone surrogate or too deep nesting"
                data, problem = {}, f"data is not a JSON object, or has {causes}"
            else:
                problem = describe_excess(data, max_bytes) if len(intent.data) > max_bytes else None
            if problem := problem or describe_reserved(data.get("kind"), intent.idempotency_key):
                refused.append(intent.refuse(EnqueueCode.PAYLOAD_INVALID, problem))
                continue
            requests[intent] = DeliveryRequest(
                destination=intent.destination,
                data=data,
                idempotency_key=intent.idempotency_key,
                attempt_limit=intent.attempt_limit,
                expires_at_ms=intent.expires_at_ms,
                delivery=intent.delivery,
            )
        items = [(intent.project, f"login:{intent.login}", request) for intent, request in requests.items()]
        results = await self._outbox.enqueue_in(connection, tenant, items, budget_s=SIGNING_BUDGET_S) if items else []
        for intent, result in zip(requests, results, strict=True):
            if isinstance(result, Enqueued):
                enqueued.append(intent.delivery)  # For a repeated key, `result` has the original delivery's id.
            elif result.tried:
                refused.append(intent.refuse(result.code, result.detail))
        if refused:
            await refuse_intents(connection, tenant, refused)
        if enqueued:
            await drop_intents(connection, tenant, enqueued)
        blocking = {each.delivery for each in refused if each.code not in MAX_TRIES}
        if names := {
            (each.project, each.destination) for each in intents if each.code and each.delivery not in blocking
        }:
            await wake_intents(connection, tenant, names, MAX_WOKEN_FOLLOWERS)
        return len(enqueued), refused


def _summarise(refused: Sequence[RefusedIntent]) -> dict[str, object]:
    """Count intents with the same destination and code, and describe the first."""
    first = refused[0]
    example = {"delivery": str(first.delivery), "project": first.project, "destination": first.destination}
    return {"intents": len(refused), **example, "code": first.code.value, "why": first.detail}


_ACTIVE_TENANTS = Statement("""
SELECT tenant FROM tenants WHERE tenant > %(after)s::text AND tenant NOT IN (SELECT tenant FROM fences)
ORDER BY tenant LIMIT %(limit)s::bigint
""")

# Each step jumps to the next project, so the size of a project's backlog does not matter.
PROJECTS_WITH_NEW_INTENTS: LiteralString = """
WITH RECURSIVE found (project) AS (
    SELECT '' COLLATE "C"
    UNION ALL
    SELECT i.project FROM found CROSS JOIN LATERAL (
        SELECT project FROM intents WHERE tenant = {tenant} AND project > found.project AND code IS NULL
        ORDER BY project, number LIMIT 1
    ) AS i
)
SELECT project FROM found OFFSET 1
"""

# Uncommitted rows, and deleted rows that an old snapshot can still see, keep their index entries. The search for a
# project's first intent must skip all of them, which can take seconds. This query visits every project, as a batch
# does, so that it times out for a tenant whose batches would be slow.
TENANTS_WITH_INTENTS: LiteralString = """
SELECT t.tenant
FROM unnest(%(tenants)s::text[]) AS t (tenant)
CROSS JOIN LATERAL (
    SELECT FROM ({projects}) AS listed HAVING count(*) > 0
    UNION ALL
    (
        SELECT FROM intents i WHERE i.tenant = t.tenant AND i.code IS NOT NULL AND i.due_at <= statement_timestamp()
        ORDER BY i.tenant, i.due_at LIMIT 1
    )
    LIMIT 1
) AS due
""".replace("{projects}", PROJECTS_WITH_NEW_INTENTS.format(tenant="t.tenant"))
_TENANTS_WITH_INTENTS = Statement(TENANTS_WITH_INTENTS)
_SET_TIMEOUT = Statement("SELECT set_config('statement_timeout', %(timeout)s::text, true)")


class SearchTooLong(Exception):
    """The search for due intents exceeded SEARCH_TIMEOUT_S and aborted the transaction."""


async def tenants_with_intents(connection: Connection, tenants: Sequence[str]) -> list[str]:
    """Return the `tenants` that have due intents. Raises SearchTooLong."""
    set_timeout = _SET_TIMEOUT(timeout=b"%dms" % (SEARCH_TIMEOUT_S * 1000))
    search = _TENANTS_WITH_INTENTS(tenants=arrays.texts(tenants))
    try:
        return [tenant for (tenant,) in await read_rows(connection, set_timeout, search)]
    except QueryCanceled:
        raise SearchTooLong from None


COLUMNS: LiteralString = """
SELECT delivery, project, destination, idempotency_key, data::text, attempt_limit,
       floor(extract(epoch FROM expires_at) * 1000)::bigint, login, tries, code
"""

# `oldest` has the first new intent of each project, then the second of each, and so on. Projects are in a random order,
# because the batch may be too small for all of them.
# To keep their order, the batch takes a project's new intents only up to the first that another relay has locked.
TAKE_INTENTS: LiteralString = """
WITH again AS MATERIALIZED (
    SELECT * FROM intents
    WHERE tenant = %(tenant)s AND code IS NOT NULL AND due_at <= statement_timestamp()
      AND project <> ALL (%(skipped)s::text[])
    ORDER BY tenant, due_at, number LIMIT %(again)s FOR UPDATE SKIP LOCKED
), chosen AS MATERIALIZED (
    SELECT project, random() AS draw FROM ({projects}) AS listed WHERE project <> ALL (%(skipped)s::text[])
    ORDER BY draw LIMIT %(limit)s
), oldest AS MATERIALIZED (
    SELECT p.project, p.draw, i.delivery, row_number() OVER (PARTITION BY p.project ORDER BY i.number) AS place
    FROM chosen p CROSS JOIN LATERAL (
        SELECT delivery, number FROM intents WHERE tenant = %(tenant)s AND project = p.project AND code IS NULL
        ORDER BY number LIMIT %(limit)s + 1 - (SELECT count(*) FROM chosen)
    ) AS i
    ORDER BY place, draw LIMIT %(limit)s - (SELECT count(*) FROM again)
), fresh AS MATERIALIZED (
    SELECT i.*, sum(octet_length(data::text)) OVER (ORDER BY place, draw ROWS UNBOUNDED PRECEDING) AS total_bytes,
           every(i.delivery IS NOT NULL AND i.code IS NULL) OVER (PARTITION BY o.project ORDER BY place) AS is_in_order
    FROM oldest o LEFT JOIN LATERAL (
        SELECT * FROM intents WHERE tenant = %(tenant)s AND delivery BETWEEN o.delivery AND o.delivery
        ORDER BY delivery LIMIT 1 FOR UPDATE SKIP LOCKED
    ) AS i ON true
)
{columns}
FROM (
    SELECT *, %(max_bytes)s AS max_bytes FROM fresh
    UNION ALL
    SELECT *, sum(octet_length(data::text)) OVER (ORDER BY due_at, number), true, %(max_bytes)s / 2 FROM again
) AS sized
WHERE is_in_order AND total_bytes - octet_length(data::text) < max_bytes
ORDER BY row_number() OVER (PARTITION BY project ORDER BY number), number
""".replace("{columns}", COLUMNS).replace("{projects}", PROJECTS_WITH_NEW_INTENTS.format(tenant="%(tenant)s"))

TAKE_INTENT: LiteralString = """
{columns}
FROM intents
WHERE tenant = %(tenant)s AND delivery BETWEEN %(delivery)s AND %(delivery)s
  AND (code IS NULL OR due_at <= statement_timestamp())
ORDER BY delivery LIMIT 1 FOR UPDATE SKIP LOCKED
""".replace("{columns}", COLUMNS)


async def take_intents(
    connection: Connection,
    tenant: str,
    *,
    limit: int = MAX_ENQUEUED,
    only: UUID | None = None,
    skipped: Sequence[str] = (),
) -> list[WaitingIntent]:
    """Lock up to `limit` due intents, or `only` one of them. Never waits for a lock.

    The projects that are not `skipped` share the batch equally, and each project's oldest intents come first.
    Retries fill at most half of `limit` and have their own size limit, so that they cannot starve new intents.
    """
    limits = {"limit": limit, "again": limit // 2, "max_bytes": BATCH_BYTES}
    parameters = {"tenant": tenant, "skipped": arrays.texts(skipped), "delivery": only, **limits}
    cursor = await execute_indexed(connection, TAKE_INTENTS if only is None else TAKE_INTENT, parameters)
    return [WaitingIntent(*row) for row in await cursor.fetchall()]


# The codes that are retried forever. The list must match the index `intents_blocking`.
IS_BLOCKING: LiteralString = (
    "code IN ('destination_unknown', 'destination_full', 'signing_key_missing', 'signing_failed')"
)

# An intent is blocked by the nearest earlier intent that waits for the same destination outside this batch. It takes
# over the blocker's code, so it blocks later intents in turn, and WAKE_INTENTS finds it. Its count of tries starts
# again, because it was not refused with that code.
POSTPONE_BLOCKED: LiteralString = """
WITH blocked AS MATERIALIZED (
    SELECT i.ctid AS row_id, i.delivery, b.code
    FROM unnest(%(tenants)s::text[], %(deliveries)s::uuid[]) AS n (tenant, delivery)
    CROSS JOIN LATERAL (
        SELECT i.ctid, i.* FROM intents i WHERE i.tenant = n.tenant AND i.delivery BETWEEN n.delivery AND n.delivery
        ORDER BY i.delivery LIMIT 1
    ) AS i
    CROSS JOIN LATERAL (
        SELECT b.code FROM intents b
        WHERE b.tenant = i.tenant AND b.project = i.project AND b.destination = i.destination AND b.number < i.number
          AND {is_blocking} AND b.delivery <> ALL (%(deliveries)s::uuid[])
        ORDER BY b.number DESC LIMIT 1
    ) AS b
    LEFT JOIN LATERAL (
        SELECT d.unordered FROM destinations d
        WHERE d.tenant = i.tenant AND d.project = i.project AND d.destination BETWEEN i.destination AND i.destination
        ORDER BY d.destination LIMIT 1
    ) AS d ON true
    WHERE d.unordered IS NOT TRUE
)
UPDATE intents i
SET code = b.code, tries = 0, detail = 'an earlier intent for this destination must go first', due_at = 'infinity'
FROM blocked b WHERE i.ctid = b.row_id RETURNING i.delivery
""".replace("{is_blocking}", IS_BLOCKING)


async def postpone_blocked(connection: Connection, tenant: str, deliveries: Sequence[UUID]) -> set[UUID]:
    """Postpone the locked intents that would overtake a waiting intent until they are woken. Returns their ids."""
    ids = arrays.uuids([delivery.bytes for delivery in deliveries])
    parameters = {"tenants": arrays.repeated(tenant, len(deliveries)), "deliveries": ids}
    return {delivery async for (delivery,) in await connection.execute(POSTPONE_BLOCKED, parameters)}


WAKE_INTENTS: LiteralString = """
WITH woken AS MATERIALIZED (
    SELECT i.ctid AS row_id
    FROM unnest(%(projects)s::text[], %(destinations)s::text[]) AS n (project, destination)
    CROSS JOIN LATERAL (
        SELECT ctid, due_at FROM intents
        WHERE tenant = %(tenant)s AND project = n.project AND destination = n.destination AND {is_blocking}
        ORDER BY number LIMIT %(limit)s FOR UPDATE SKIP LOCKED
    ) AS i
    WHERE i.due_at > statement_timestamp()
)
UPDATE intents i SET due_at = statement_timestamp() FROM woken w WHERE i.ctid = w.row_id
""".replace("{is_blocking}", IS_BLOCKING)


async def wake_intents(connection: Connection, tenant: str, names: Collection[tuple[str, str]], limit: int) -> None:
    """Make the first `limit` waiting intents of each project and destination due. Skips locked intents."""
    projects, destinations = (arrays.texts([name[part] for name in names]) for part in (0, 1))
    parameters = {"tenant": tenant, "projects": projects, "destinations": destinations, "limit": limit}
    await connection.execute(WAKE_INTENTS, parameters)


_BLOCKED_TENANTS = Statement(
    """
SELECT t.tenant FROM tenants t
CROSS JOIN LATERAL (
    SELECT FROM intents WHERE tenant = t.tenant AND {is_blocking} ORDER BY project, destination LIMIT 1
) AS i
WHERE t.tenant NOT IN (SELECT tenant FROM fences)
""".replace("{is_blocking}", IS_BLOCKING)
)

# The query probes the index once per destination, however many intents wait.
BLOCKED_DESTINATIONS: LiteralString = """
WITH RECURSIVE blocked (project, destination) AS (
    SELECT %(project)s::text COLLATE "C", %(destination)s::text COLLATE "C"
    UNION ALL
    SELECT i.* FROM blocked b CROSS JOIN LATERAL (
        SELECT project, destination FROM intents
        WHERE tenant = %(tenant)s AND (project, destination) > (b.project, b.destination) AND {is_blocking}
        ORDER BY project, destination LIMIT 1
    ) AS i
)
SELECT * FROM blocked OFFSET 1 LIMIT %(limit)s
""".replace("{is_blocking}", IS_BLOCKING)


async def wake_first_intents(connection: Connection, tenant: str, after: tuple[str, str]) -> tuple[str, str]:
    """Wake one intent for each of the next blocked destinations. Returns `after` for the next call."""
    parameters = {"tenant": tenant, "project": after[0], "destination": after[1], "limit": MAX_WOKEN_DESTINATIONS}
    names = await (await execute_indexed(connection, BLOCKED_DESTINATIONS, parameters)).fetchall()
    await wake_intents(connection, tenant, names, 1)
    return names[-1] if len(names) == MAX_WOKEN_DESTINATIONS else ("", "")


# This transaction has locked the intents, so their `ctid` cannot change.
DROP_INTENTS: LiteralString = """
WITH named AS MATERIALIZED (
    SELECT i.ctid AS row_id
    FROM unnest(%(tenants)s::text[], %(deliveries)s::uuid[]) AS n (tenant, delivery)
    CROSS JOIN LATERAL (
        SELECT i.ctid FROM intents i WHERE i.tenant = n.tenant AND i.delivery BETWEEN n.delivery AND n.delivery
        ORDER BY i.delivery LIMIT 1
    ) AS i
)
DELETE FROM intents i USING named n WHERE i.ctid = n.row_id
"""


async def drop_intents(connection: Connection, tenant: str, deliveries: Sequence[UUID]) -> None:
    """Delete intents that the caller has locked."""
    ids = arrays.uuids([delivery.bytes for delivery in deliveries])
    await connection.execute(DROP_INTENTS, {"tenants": arrays.repeated(tenant, len(deliveries)), "deliveries": ids})


REFUSE_INTENTS: LiteralString = """
WITH named AS MATERIALIZED (
    SELECT i.ctid AS row_id, n.code, n.detail, n.tries, n.given_up
    FROM unnest(%(tenants)s::text[], %(deliveries)s::uuid[], %(codes)s::text[], %(details)s::text[],
                %(tries)s::integer[], %(given_up)s::boolean[]) AS n (tenant, delivery, code, detail, tries, given_up)
    CROSS JOIN LATERAL (
        SELECT i.ctid FROM intents i WHERE i.tenant = n.tenant AND i.delivery BETWEEN n.delivery AND n.delivery
        ORDER BY i.delivery LIMIT 1
    ) AS i
)
UPDATE intents i
SET code = n.code, detail = n.detail, tries = n.tries + 1,
    due_at = CASE WHEN n.given_up THEN 'infinity'
                  ELSE clock_timestamp() + least(5 * 2 ^ least(n.tries, 10), 300) * interval '1 second' END
FROM named n WHERE i.ctid = n.row_id
"""


async def refuse_intents(connection: Connection, tenant: str, refusals: Sequence[RefusedIntent]) -> None:
    """Record why locked intents failed. Schedules a retry in 5 s, doubling up to 5 minutes, or gives up."""
    parameters = {
        "tenants": arrays.repeated(tenant, len(refusals)),
        "deliveries": arrays.uuids([refusal.delivery.bytes for refusal in refusals]),
        "codes": arrays.texts([refusal.code for refusal in refusals]),
        "details": arrays.texts([refusal.detail[:MAX_DETAIL_CHARACTERS] for refusal in refusals]),
        "tries": [refusal.tries for refusal in refusals],
        "given_up": arrays.bools([refusal.is_abandoned for refusal in refusals]),
    }
    await connection.execute(REFUSE_INTENTS, parameters)
