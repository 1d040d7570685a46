"""Pull delivery: a device claims and settles its own deliveries (protocol section 7, "Pull").

A device claims from the destinations that have its name, in the projects of its credential. Leases and fences are the
same as for a push worker, so a delivery that the device does not settle is retried after its lease expires.
"""

import random
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import Any, LiteralString
from uuid import UUID

from msgspec import Struct
from msgspec.structs import asdict

from postseal.correlation import new_correlation_id
from postseal.database.pool import Connection, Database
from postseal.database.transaction import execute_indexed
from postseal.delivery import pending, queue
from postseal.delivery.commands import find_answered
from postseal.delivery.queue import MAX_CLAIMED, Claimed, ClaimLimit, Fence, Lease, Settlement, StateChange
from postseal.delivery.reports import Reports
from postseal.delivery.waiting import WaitingClaims
from postseal.errors import Reason, Refused, Unavailable
from postseal.limits import Cache, Rate, RateLimiter
from postseal.registry.authentication import Caller, RateLimited
from postseal.registry.counters import Outcomes
from postseal.rules.delivery import AttemptResult, Backoff, Code, Verdict, decide
from postseal.wire.envelope import MAX_INTEGER, MAX_PAYLOAD_BYTES

CLEANUP_S = 1.0
"""Time that even a claim without a wait may spend on expired and exhausted deliveries to reach a live one."""
MAX_LEASED_BYTES = queue.CLAIM_BYTES["pull"] + MAX_PAYLOAD_BYTES  # The last delivery of a claim may exceed its limit.
MAX_WAIT_S = 60.0
REPEAT_DELAY_S = 0.5  # The refusal of a claim's second copy waits this long, in addition to the claim's own wait.
MAX_REPEAT_WAIT_S = 3.0  # Limits that own wait, because a device's timeout must cover the sum.
CACHE_TTL_S = 5.0
CACHE_ENTRIES = 10_000

_random = random.SystemRandom()

DESTINATIONS: LiteralString = """
SELECT d.project, d.stream, d.disabled_at IS NOT NULL
FROM unnest(%(projects)s::text[]) AS w (project)
CROSS JOIN LATERAL (
    SELECT * FROM destinations d
    WHERE d.tenant = %(tenant)s AND d.project = w.project AND d.destination BETWEEN %(device)s AND %(device)s
    ORDER BY d.destination LIMIT 1
) AS d
WHERE d.mode = 'pull'
ORDER BY d.project
"""
# Returns whether this is the key's first claim: only an inserted row has no `xmax`.
ADVANCE_NUMBER: LiteralString = """
INSERT INTO claim_numbers AS c (tenant, device, keyid, number) VALUES (%(tenant)s, %(device)s, %(keyid)s, %(number)s)
ON CONFLICT (tenant, device, keyid) DO UPDATE SET number = excluded.number WHERE c.number < excluded.number
RETURNING xmax = 0
"""
# A gateway may keep a claim open after the device has changed its key. Each new key takes only one number from the
# other keys, so a thief with one key cannot lock out the device.
SUPERSEDE_OTHER_KEYS: LiteralString = """
UPDATE claim_numbers SET number = number + 1
WHERE tenant = %(tenant)s AND device = %(device)s AND keyid <> %(keyid)s AND number < %(max_number)s
"""
HIGHEST_NUMBER: LiteralString = """
SELECT number FROM claim_numbers WHERE tenant = %(tenant)s AND device = %(device)s AND keyid = %(keyid)s
"""
# The lock makes a newer claim wait for this transaction, so that it finds the leases.
LOCK_NUMBER: LiteralString = HIGHEST_NUMBER + "FOR SHARE"
LEFT_PROJECTS: LiteralString = """
SELECT unnest(left_projects) FROM devices WHERE tenant = %(tenant)s AND device = %(device)s
"""
# The leases with a given token. A condition on the stage would let the planner scan all leases of the stream.
# A client may use one token for thousands of leases, so only the latest ones are joined.
_LEASED: LiteralString = """unnest(%(streams)s::bigint[]) AS w (stream)
CROSS JOIN LATERAL (
    SELECT * FROM queue q
    WHERE q.tenant = %(tenant)s AND q.stream = w.stream AND q.mode = 'pull' AND q.token = %(token)s AND {condition}
    ORDER BY q.due_at DESC LIMIT %(limit)s
) AS l
CROSS JOIN LATERAL (
    SELECT * FROM destinations d WHERE d.tenant = l.tenant AND d.stream BETWEEN l.stream AND l.stream
    ORDER BY d.stream LIMIT 1
) AS d
CROSS JOIN LATERAL (
    SELECT * FROM payloads b
    WHERE b.tenant = l.tenant AND b.stream = l.stream AND b.sequence BETWEEN l.sequence AND l.sequence
    ORDER BY b.sequence LIMIT 1
) AS b"""
# The columns are those of `Lease`, followed by the seconds that remain. A client may use one token for many claims, so
# the statement reads only as much payload as a single claim can lease.
FIND_LEASES: LiteralString = """
SELECT tenant, stream, sequence, delivery, attempt, attempt_limit, schedule_attempt, project, destination, keyid,
       payload, signature, false, token, due_at, NOT unordered, traceparent, expires_at,
       extract(epoch FROM due_at - statement_timestamp())::float8
FROM (
    SELECT l.*, b.delivery, b.keyid, b.payload, b.signature, b.traceparent, d.project, d.destination, d.unordered,
           sum(octet_length(b.payload)) OVER (ORDER BY l.stream, l.sequence) AS total_bytes
    FROM {leased}
    WHERE d.disabled_at IS NULL AND b.payload IS NOT NULL
) AS found
WHERE total_bytes <= %(max_bytes)s::bigint ORDER BY stream, sequence LIMIT %(limit)s
""".replace("{leased}", _LEASED.format(condition="q.due_at > statement_timestamp()"))
# A lease can be renewed even after its end. If the delivery has expired or was replaced, its lease is only listed until
# it ends. The device then releases the lease, so that later deliveries need not wait.
# The rows are locked in the same order as in a settlement, and the token is checked again under the lock.
RENEW_LEASES: LiteralString = """
WITH leased AS MATERIALIZED (
    SELECT l.tenant, l.stream, l.sequence, b.delivery, d.project FROM {leased}
    WHERE d.destination = %(device)s AND d.disabled_at IS NULL
), owned AS MATERIALIZED (
    SELECT l.* FROM leased l
    JOIN queue q ON q.tenant = ANY (ARRAY[l.tenant]) AND q.stream = l.stream AND q.sequence = l.sequence
    WHERE q.stage = 'leased' AND q.token = %(token)s
      AND (q.expires_at <= statement_timestamp() IS NOT TRUE OR q.due_at > statement_timestamp())
    ORDER BY l.stream, l.sequence LIMIT %(limit)s
    FOR NO KEY UPDATE OF q
)
UPDATE queue q SET due_at = CASE WHEN q.expires_at <= statement_timestamp() THEN q.due_at
                                 ELSE clock_timestamp() + make_interval(secs => %(lease_s)s) END
FROM owned m WHERE q.tenant = ANY (ARRAY[m.tenant]) AND q.stream = m.stream AND q.sequence = m.sequence
RETURNING m.delivery::text, m.project, q.attempt, q.expires_at <= statement_timestamp() IS TRUE
""".replace("{leased}", _LEASED.format(condition="true"))


class Renewal(Struct, frozen=True):
    """A row of RENEW_LEASES."""

    delivery: str
    project: str
    attempt: int
    has_expired: bool


class PullVerdict(StrEnum):
    """The result that a device reports for a delivery."""

    DELIVERED = "delivered"
    RETRY = "retry"
    UNTRUSTED = "untrusted"
    """Retry later, because the device does not trust the signing key."""
    REJECT = "reject"
    INVALID = "invalid"
    """The envelope failed verification, so the device sends no result."""
    RELEASE = "release"
    """The device did not start to handle the delivery, so the attempt does not count."""


_CODES = {
    PullVerdict.DELIVERED: None,
    PullVerdict.RETRY: Code.DEFERRED,
    PullVerdict.RELEASE: Code.DEFERRED,
    PullVerdict.UNTRUSTED: Code.UNTRUSTED,
    PullVerdict.REJECT: Code.REJECTED,
    PullVerdict.INVALID: Code.INVALID,
}


class PullSettlement(Struct, frozen=True):
    """A device's verdict on a lease. `retry_after_s` delays a retry, up to the maximum backoff."""

    project: str
    sequence: int
    attempt: int
    token: UUID
    verdict: PullVerdict
    retry_after_s: float | None = None

    def __repr__(self) -> str:
        return f"PullSettlement({self.project}, {self.sequence}, {self.verdict})"


class PullDestinations(Struct, frozen=True):
    """A device's destinations: their streams by project, and the projects in which they are disabled."""

    streams: dict[str, int]
    disabled: list[str]


class ClaimNumber(Struct, frozen=True):
    """The number of a claim, and the key that signed the claim."""

    tenant: str
    device: str | None
    keyid: str
    number: int


class ClaimRepeated(Refused):
    """The number of a claim is not above `highest`, the highest number seen so far."""

    def __init__(self, highest: int) -> None:
        super().__init__(Reason.CLAIM_REPEATED, "number must be higher than in all earlier claims with this key")
        self.highest = highest


class _HasLeft(Exception):
    """Rolls back a claim in projects that the device has left, or whose cached stream is no longer the device's."""

    def __init__(self, projects: set[str]) -> None:
        self.projects = projects


def _settle_by_results(leases: Sequence[Lease], has_succeeded: dict[UUID, bool]) -> list[PullSettlement]:
    verdicts = {True: PullVerdict.DELIVERED, False: PullVerdict.REJECT}
    return [
        PullSettlement(each.project, each.sequence, each.attempt, each.token, verdicts[has_succeeded[each.delivery]])
        for each in leases
        if each.delivery in has_succeeded
    ]


class PullQueue:
    """Serves claims and settlements for authenticated devices. Every coroutine can raise Unavailable."""

    def __init__(
        self,
        database: Database,
        rate: Rate,
        *,
        lease_s: float,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._limiter = RateLimiter(rate, clock)
        self._database = database
        self._lease_s = lease_s
        self._clock = clock
        self._reports = Reports()
        self.outcomes = Outcomes()
        self.waiting = WaitingClaims(database)
        self._destinations: Cache[tuple[str, str | None, frozenset[str]], PullDestinations] = Cache(
            entries=CACHE_ENTRIES, ttl_s=CACHE_TTL_S, clock=clock
        )

    async def record_claim_number(self, number: ClaimNumber) -> None:
        """Prevent replays of a claim. Raises ClaimRepeated unless `number` is the highest so far for the key."""
        parameters = asdict(number)

        async def advance(connection: Connection) -> None:
            if not (row := await (await connection.execute(ADVANCE_NUMBER, parameters)).fetchone()):
                [[highest]] = await (await connection.execute(HIGHEST_NUMBER, parameters)).fetchall()
                raise ClaimRepeated(min(highest, MAX_INTEGER))  # A device cannot read a higher number.
            [is_first] = row
            if is_first:
                await connection.execute(SUPERSEDE_OTHER_KEYS, parameters | {"max_number": MAX_INTEGER})

        await self._database.transact(advance, tenant=number.tenant)

    async def delay_repeat(self, caller: Caller, wait_s: float) -> None:
        """Let the first copy of a claim respond first, because a gateway may send two and use the earlier response.

        The second copy must not lease in its place: it may be a replay.
        """
        with self.waiting.waiters.register(caller.tenant, f"{caller.tenant}/{caller.device}/repeats") as waiter:
            if waiter.may_wait:
                await waiter.wait(min(wait_s, MAX_REPEAT_WAIT_S) + REPEAT_DELAY_S)

    async def find_destinations(self, caller: Caller) -> PullDestinations:
        """Return the device's destinations. The result can be CACHE_TTL_S old."""

        async def read(connection: Connection) -> PullDestinations:
            parameters = {"tenant": caller.tenant, "device": caller.device, "projects": list(caller.projects)}
            rows = await (await execute_indexed(connection, DESTINATIONS, parameters)).fetchall()
            disabled = [project for project, _, is_disabled in rows if is_disabled]
            return PullDestinations({project: stream for project, stream, _ in rows}, disabled)

        key = (caller.tenant, caller.device, caller.projects)
        destinations = self._destinations.get(key)
        if destinations is None:
            destinations = await self._database.transact(read, tenant=caller.tenant)
            if destinations.streams:
                self._destinations.put(key, destinations, weight=1 + len(caller.projects) // 4)
        return destinations

    async def find_leases(
        self, caller: Caller, token: UUID, *, with_answered: bool = False
    ) -> list[tuple[Lease, float]]:
        """Return the device's running leases with this token, and their remaining seconds.

        Commands that have a stored result are left out, unless `with_answered` is set.
        """
        parameters = await self._lease_parameters(caller, token)

        async def read(connection: Connection) -> list[tuple[Lease, float]]:
            rows = await (await execute_indexed(connection, FIND_LEASES, parameters)).fetchall()
            found = [(lease, row[-1]) for row in rows if (lease := Lease(*row[:-1])).destination == caller.device]
            answered = () if with_answered else await find_answered(connection, [lease for lease, _ in found])
            return [(lease, remaining_s) for lease, remaining_s in found if lease.delivery not in answered]

        return await self._database.transact(read, tenant=caller.tenant)

    async def renew_leases(self, caller: Caller, token: UUID) -> list[Renewal]:
        """Restart the leases with this token. Those of expired deliveries are only listed. Raises RateLimited."""
        self._take_permit(caller)
        parameters = await self._lease_parameters(caller, token)

        async def renew(connection: Connection) -> list[Renewal]:
            return [Renewal(*row) async for row in await execute_indexed(connection, RENEW_LEASES, parameters)]

        return await self._database.transact(renew, tenant=caller.tenant)

    async def claim(
        self,
        caller: Caller,
        number: ClaimNumber,
        *,
        limit: int = MAX_CLAIMED,
        max_bytes: int = MAX_INTEGER,
        wait_s: float = 0.0,
        skip: Collection[str] = (),
        token: UUID | None = None,
    ) -> list[Lease]:
        """Lease up to `limit` deliveries outside the projects in `skip`, waiting up to `wait_s`.

        The claim ends with the delivery whose payload brings the total to `max_bytes` or more.
        Raises RateLimited. After a newer claim, raises ClaimRepeated instead of leasing: the device no longer waits.
        """
        self._take_permit(caller)
        deadline_s = self._clock() + min(wait_s, MAX_WAIT_S)
        lease = partial(self._claim_once, number, limit=limit, max_bytes=max_bytes, token=token)
        skip = set(skip)
        if wait_s <= 0:
            return await self._claim(caller, skip, deadline_s, lease)
        with self.waiting.register(caller, caller.projects - skip) as waiting:
            while True:
                leases = await self._claim(caller, skip, deadline_s, lease)
                waiting.projects -= skip  # `_claim` adds the projects that the device has left.
                remaining_s = deadline_s - self._clock()
                if leases or remaining_s <= 0 or not waiting.waiter.may_wait:
                    return leases
                await waiting.wait(remaining_s)
                if not waiting.waiter.may_wait:  # The service is stopping.
                    return []

    async def settle(self, caller: Caller, items: Sequence[PullSettlement]) -> list[bool]:
        """Settle leases. Return for each item whether it took effect; the others are fenced.

        If two items name the same lease, the first counts. After Unavailable the call is safe to repeat.
        """
        streams = (await self.find_destinations(caller)).streams
        keys = {i: (streams[item.project], item.sequence) for i, item in enumerate(items) if item.project in streams}

        async def write(connection: Connection) -> tuple[dict[int, Settlement], list[StateChange]]:
            fences = await queue.read_fences(connection, caller.tenant, set(keys.values()))
            valid: dict[int, Settlement] = {}
            for index, key in keys.items():
                item, fence = items[index], fences.get(key)
                if fence and (fence.attempt, fence.token) == (item.attempt, item.token):
                    valid[index] = self._decide(streams[item.project], item, fences.pop(key))
            if not valid:
                return {}, []
            result = await queue.settle(connection, caller.tenant, list(valid.values()))
            return {index: each for index, each in valid.items() if keys[index] not in result.fenced}, result.changes

        settled, changes = await self._database.transact(write, tenant=caller.tenant) if keys else ({}, [])
        paths = {stream: f"{caller.tenant}/{project}/{caller.device}" for project, stream in streams.items()}
        codes = {each.stream: each.code for each in settled.values() if each.code}
        for change in changes:
            self._reports.add(change.state, paths[change.stream], codes.get(change.stream))
        for index, settlement in settled.items():
            self.outcomes[caller.tenant, items[index].project, settlement.verdict] += 1
            if settlement.verdict is Verdict.DEAD and settlement.code:
                self._reports.add("dead", paths[settlement.stream], settlement.code)
        return [index in settled for index in range(len(items))]

    async def release(self, tenant: str, leases: Sequence[Lease]) -> None:
        """Release leases that the device never received. Their attempt does not count."""
        released = [
            Settlement(each.stream, each.sequence, each.attempt, each.token, Verdict.RELEASE) for each in leases
        ]
        if released:
            await self._database.transact(lambda connection: queue.settle(connection, tenant, released), tenant=tenant)

    def end(self) -> None:
        """Make all current and future claims return without waiting."""
        self._reports.flush()
        self.waiting.end()

    def _take_permit(self, caller: Caller) -> None:
        quota = self._limiter.take(f"{caller.tenant}/{caller.device}/sync-delivery")
        if not quota.granted:
            raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())

    async def _lease_parameters(self, caller: Caller, token: UUID) -> dict[str, Any]:
        """Return the parameters of FIND_LEASES and RENEW_LEASES."""
        streams = list((await self.find_destinations(caller)).streams.values())
        parameters = {"tenant": caller.tenant, "device": caller.device, "streams": streams, "token": token}
        return parameters | {"limit": MAX_CLAIMED, "max_bytes": MAX_LEASED_BYTES, "lease_s": self._lease_s}

    async def _claim(
        self,
        caller: Caller,
        skip: set[str],
        deadline_s: float,
        lease: Callable[[Mapping[int, str]], Awaitable[tuple[Claimed, dict[UUID, bool]]]],
    ) -> list[Lease]:
        """Lease due deliveries. Repeat while only finished ones are found, since they hide live ones."""
        deadline_s = max(deadline_s, self._clock() + CLEANUP_S)
        destinations = await self.find_destinations(caller)
        streams = [(stream, project) for project, stream in destinations.streams.items() if project not in skip]
        if not streams:
            return []
        first = _random.randrange(len(streams))  # A random start keeps one project from starving the others.
        projects = dict(streams[first:] + streams[:first])
        while True:
            try:
                claimed, answered = await lease(projects)
            except _HasLeft as error:
                skip |= error.projects  # The later queries of this claim skip them too.
                return await self._claim(caller, skip, deadline_s, lease)
            self._reports.add_ended(caller.tenant, claimed)
            if answered:  # A replaced or restored device would run these commands again.
                with suppress(Unavailable):  # Their leases then expire, and the other commands need not wait for that.
                    await self.settle(caller, _settle_by_results(claimed.leases, answered))
            leases = [lease for lease in claimed.leases if lease.delivery not in answered]
            is_over = self.waiting.waiters.has_ended or self._clock() >= deadline_s
            if leases or not (claimed.ended or answered) or is_over:
                return leases
            expire = partial(pending.expire_heads, tenant=caller.tenant, streams=list(projects))
            if count := await self._database.transact(expire, tenant=caller.tenant):
                self._reports.add("expired", caller.tenant, count=count)

    async def _claim_once(
        self, number: ClaimNumber, streams: Mapping[int, str], limit: int, max_bytes: int, token: UUID | None
    ) -> tuple[Claimed, dict[UUID, bool]]:
        """Split `limit` between first attempts and retries, then give the unused part to either.

        `streams` has the project of each stream.
        Also returns the result of `find_answered`. After a restore, even a first attempt can have a result.
        """
        tenant = number.tenant
        fresh = (limit + 1) // 2 if limit > 1 else _random.randint(0, 1)
        parts = [(fresh, limit - fresh)]
        if max_bytes < queue.CLAIM_BYTES["pull"] and _random.randint(0, 1):  # First attempts could use all the bytes.
            parts = [(0, limit - fresh), (fresh, 0)]
        claim = partial(queue.claim, mode="pull", lease_s=self._lease_s, max_bytes=max_bytes, token=token)

        async def lease(connection: Connection) -> tuple[Claimed, dict[UUID, bool]]:
            limits = [ClaimLimit(stream, *part) for stream in streams for part in parts]
            claimed = await claim(connection, tenant, limits, total=limit)
            # Settling a delivery locks its health row. A second claim could then lock another health row out of order.
            may_deadlock = bool(claimed.ended) and len(streams) > 1
            may_find_more = limit == 1 or bool(claimed.leases or claimed.ended)
            if (unused := limit - len(claimed.leases)) and may_find_more and not may_deadlock:
                limits = [ClaimLimit(stream, unused, unused) for stream in streams]
                used_bytes = sum(len(each.payload) for each in claimed.leases)
                more = await claim(connection, tenant, limits, total=unused, used_bytes=used_bytes)
                claimed = Claimed([*claimed.leases, *more.leases], claimed.ended + more.ended, claimed.dead + more.dead)
            if claimed.leases:  # Checking first would add a statement and a write to every empty claim.
                row = await (await connection.execute(LOCK_NUMBER, asdict(number))).fetchone()
                if row and row[0] > number.number:
                    raise ClaimRepeated(row[0])
                left = {project async for [project] in await connection.execute(LEFT_PROJECTS, asdict(number))}
                # The stream ids are cached, and a restore or a failover can give them to another destination.
                own = {(stream, project, number.device) for stream, project in streams.items() if project not in left}
                if refused := {(each.stream, each.project, each.destination) for each in claimed.leases} - own:
                    raise _HasLeft({streams[stream] for stream, _, _ in refused})
            return claimed, await find_answered(connection, claimed.leases)

        return await self._database.transact(lease, tenant=tenant)

    def _decide(self, stream: int, item: PullSettlement, fence: Fence) -> Settlement:
        decision = decide(
            AttemptResult(_CODES[item.verdict], item.retry_after_s, ours=item.verdict is PullVerdict.RELEASE),
            attempt=item.attempt,
            attempt_limit=fence.attempt_limit,
            schedule_attempt=fence.schedule_attempt,
            backoff=Backoff(),
            random=_random.random(),
        )
        return Settlement(
            stream, item.sequence, item.attempt, item.token, decision.verdict, decision.code, decision.delay_s
        )
