"""Fairness between tenants and destinations.

The scheduler decides which tenant the worker serves next. `Concurrency` decides how many pushes that tenant may start.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from functools import partial
from itertools import islice
from math import inf
from random import randrange, sample
from typing import LiteralString, Protocol

from msgspec import Struct
from msgspec.structs import replace

from postseal.database import arrays
from postseal.database.exchange import Statement
from postseal.database.pool import Connection, Database
from postseal.database.transaction import read_rows
from postseal.delivery.queue import DUE, SOLE_WORKER
from postseal.rules.flow import Flow

STREAMS_PER_BATCH = 100
STREAMS_PER_PAGE = 1_000
PAGES_PER_SCAN = 8
SCAN_EVERY_S = 1.0
"""How often a busy worker scans for newly due deliveries."""
MIN_SCAN_GAP_S = 0.05
MAX_SCAN_SHARE = 0.05
"""The share of its time that a worker with a backlog spends on additional scans."""
MAX_WAITING_STREAMS = 20_000
MAX_FLOWS = 20_000
QUICK_S = 2.0
"""A push is quick if it takes less than this time."""
QUICK_IN_A_ROW = 5
"""A slow destination counts as quick again after this many quick pushes, because it may hang on only some requests."""
HANGING = 2 * QUICK_IN_A_ROW
"""The slowness after a slow failure. *Slowness* is the number of quick pushes that a destination needs to be quick.

A destination whose slowness is above QUICK_IN_A_ROW counts as hanging.
"""
OTHERS_WEIGHT = 16
"""See `_has_reserve`. Many tenants that each add permits to an overfilled pool must leave some for the other pools."""
MIN_FREE_SHARE = 0.25
"""A busy destination waits until this share of its limit is free. Otherwise each claim would return one delivery."""

Position = tuple[str, int]
"""A tenant and a stream."""
LAST_STREAM = 2**63 - 1
START: Position = ("", 0)


class Due(Struct, frozen=True, gc=False):
    """Whether a destination has first attempts or retries due. An expired lease counts as a retry."""

    tenant: str
    stream: int
    fresh_due: bool
    retries_due: bool
    fresh_from_us: int = 0
    """The scan position among first attempts. Claims advance it, and each scan resets it to the oldest one.

    While an old snapshot is open, the index keeps an entry for every finished delivery. Claims skip those entries.
    """
    version: int = 0
    """A hash of the destination's creation time, URL and `resumes`, or 0 if it is unknown.

    The stream id and `resumes` are not enough, because a failover can give both to another destination.
    """
    is_failing: bool = False
    """Whether the database records the destination as failing. A new worker knows nothing else about it."""
    paused_s: float = 0.0
    """The rest of the stored pause. Nothing is due during a pause."""
    last_success_us: int = 0
    """The time of any worker's latest success, or 0 if it is unknown."""
    sole_worker: int = 0
    """The id of the worker with that success if it has recently asked to send alone, or 0."""


# `streams` lists the push destinations that have queued deliveries.
# It is a loose index scan, which jumps from one stream to the next, so the size of a backlog does not matter.
# The arithmetic accepts infinite times, because an error would stop the pushes of all tenants.
FIND_DUE: LiteralString = """
WITH RECURSIVE streams AS (
    (
        SELECT q.tenant, q.stream FROM queue q
        WHERE q.mode = 'push' AND (q.tenant, q.stream) > (%(tenant)s::text, %(stream)s::bigint)
        ORDER BY q.tenant, q.stream LIMIT 1
    )
    UNION ALL
    SELECT n.tenant, n.stream
    FROM streams s
    CROSS JOIN LATERAL (
        SELECT q.tenant, q.stream FROM queue q
        WHERE q.mode = 'push' AND (q.tenant, q.stream) > (s.tenant, s.stream)
        ORDER BY q.tenant, q.stream LIMIT 1
    ) AS n
)
SELECT s.tenant, s.stream, due.fresh IS NOT NULL, due.retries IS TRUE,
       floor(greatest(date_part('epoch', due.fresh), 0) * 1e6)::bigint, coalesce(due.version, 0),
       h.failing_since IS NOT NULL,
       greatest(date_part('epoch', h.paused_until) - date_part('epoch', statement_timestamp()), 0),
       least(greatest(date_part('epoch', h.last_success_at), 0) * 1e6, 1e18)::bigint,
       {sole_worker}
FROM (SELECT tenant, stream FROM streams LIMIT %(limit)s::bigint) AS s
LEFT JOIN LATERAL (
    SELECT h.paused_until, h.resumes, h.failing_since, h.last_success_at, h.sole_worker FROM destination_health h
    WHERE h.tenant = s.tenant AND h.stream BETWEEN s.stream AND s.stream ORDER BY h.stream LIMIT 1
) AS h ON true
LEFT JOIN LATERAL (
    SELECT min(q.due_at) FILTER (WHERE q.stage = 'fresh') AS fresh, bool_or(q.stage <> 'fresh') AS retries,
           min(hashtextextended(concat_ws(' ', extract(epoch FROM d.created_at), d.url, h.resumes), 0)) AS version
    FROM (
        SELECT d.tenant, d.stream, d.unordered, d.disabled_at, d.created_at, d.url FROM destinations d
        WHERE d.tenant = s.tenant AND d.stream BETWEEN s.stream AND s.stream ORDER BY d.stream LIMIT 1
    ) AS d
    CROSS JOIN LATERAL ({due_pushes}) AS q
    WHERE d.disabled_at IS NULL AND (SELECT true FROM fences WHERE fences.tenant = s.tenant) IS NULL
      AND h.paused_until > statement_timestamp() IS NOT TRUE
) AS due ON true
""".replace("{due_pushes}", DUE["push"]).replace("{sole_worker}", SOLE_WORKER)
_FIND_DUE = Statement(FIND_DUE)


async def find_due(connection: Connection, *, after: Position, limit: int) -> list[Due]:
    """List up to `limit` push destinations that have queued deliveries, ordered by tenant and stream.

    Includes destinations with nothing due, such as disabled or paused ones, so a short page marks the end.
    """
    find = _FIND_DUE(tenant=after[0].encode(), stream=arrays.int8(after[1]), limit=arrays.int8(limit))
    return [Due(*row) for row in await read_rows(connection, find)]


HasRoom = Callable[[Due], bool]
"""Whether the worker could push to a destination now. A scan also calls this to tell the worker about a pause."""
QuickStreams = Mapping[str, AbstractSet[int]]
"""The quick destinations by tenant."""
NONE_QUICK: QuickStreams = {}


class TenantScheduler(Protocol):
    """Picks the next tenant for one worker. Calls of `next_batch` do not overlap."""

    async def next_batch(self, has_room: HasRoom, quick: QuickStreams = NONE_QUICK) -> Sequence[Due]:
        """Return one tenant's due destinations that have room, or an empty list. Raises Unavailable."""
        ...

    def done(self, again: Iterable[Due], /) -> None:
        """Requeue destinations that may have more due. Called after a claim, and after settling ordered deliveries."""
        ...


class RoundRobin:
    """Serves all tenants in rotation, and each tenant's destinations in rotation."""

    def __init__(self, database: Database, clock: Callable[[], float]) -> None:
        self._database = database
        self._clock = clock
        self._waiting: OrderedDict[str, OrderedDict[int, Due]] = OrderedDict()
        self._waiting_count = 0
        self._scanned_s = self._backlog_seen_s = -inf
        self._scan_took_s = 0.0
        self._position: Position = START
        self._resume_after: dict[str, int] = {}
        """The last stream scanned, for tenants with too many destinations for one pass."""

    async def next_batch(self, has_room: HasRoom, quick: QuickStreams = NONE_QUICK) -> Sequence[Due]:
        """Serve from the last scan. Scan again when its results are used up or old."""
        age_s = self._clock() - self._scanned_s
        if age_s < SCAN_EVERY_S and (batch := self._pop_batch(has_room, quick)):
            return batch
        has_backlog = self._clock() - self._backlog_seen_s < SCAN_EVERY_S
        if has_backlog and age_s < min(self._scan_took_s / MAX_SCAN_SHARE, SCAN_EVERY_S):
            return []
        if age_s >= MIN_SCAN_GAP_S and self._make_space():
            self._scanned_s = self._clock()
            await self._scan(has_room)
            self._scan_took_s = self._clock() - self._scanned_s
        return self._pop_batch(has_room, quick)

    def done(self, again: Iterable[Due], /) -> None:
        """Put `again` back into the rotation, unless the space is needed for destinations not yet served."""
        if self._waiting_count >= MAX_WAITING_STREAMS - STREAMS_PER_BATCH:
            return
        for due in again:
            # Keep what a scan found during the claim. Otherwise a backlog of first attempts hides due retries.
            seen = self._waiting[due.tenant].get(due.stream, due) if due.tenant in self._waiting else due
            fresh_due, retries_due = due.fresh_due or seen.fresh_due, due.retries_due or seen.retries_due
            self._add([replace(seen, fresh_due=fresh_due, retries_due=retries_due)])
            self._backlog_seen_s = self._clock()

    def _pop_batch(self, has_room: HasRoom, quick: QuickStreams) -> Sequence[Due]:
        for _ in range(len(self._waiting)):
            tenant, streams = self._waiting.popitem(last=False)
            ready = _pop_ready(streams, streams, has_room)
            if not ready and len(streams) > STREAMS_PER_BATCH:
                # Quick and healthy destinations have permits of their own, so they need not wait behind blocked ones.
                ready = _pop_ready(streams, streams.keys() & quick.get(tenant, ()), has_room)
                healthy = (due.stream for due in streams.values() if not due.is_failing)
                ready = ready or _pop_ready(streams, healthy, has_room)
            self._waiting_count -= len(ready)
            if streams:
                self._waiting[tenant] = streams
            if ready:
                return ready
        return []

    def _add(self, page: Iterable[Due]) -> bool:
        """Add the due destinations to the rotation. Returns whether there were any."""
        found = [due for due in page if due.fresh_due or due.retries_due]
        for due in found:
            streams = self._waiting.setdefault(due.tenant, OrderedDict())
            self._waiting_count += due.stream not in streams
            streams[due.stream] = due
        return bool(found)

    def _make_space(self) -> bool:
        """If the rotation is full, drop half of each tenant's destinations. Returns whether there is space.

        Later scans find them again. The half is random so that no destination is dropped every time.
        """
        if self._waiting_count >= MAX_WAITING_STREAMS:
            for streams in self._waiting.values():
                for stream in sample(list(streams), len(streams) // 2):
                    del streams[stream]
            self._waiting_count = sum(map(len, self._waiting.values()))
        return self._waiting_count < MAX_WAITING_STREAMS

    async def _scan(self, has_room: HasRoom) -> None:
        """Continue the pass over all tenants. Start the next pass if the rest of this one has nothing due."""
        may_stop = self._position == START
        for _ in range(PAGES_PER_SCAN):
            tenant, stream = self._position
            if stream != LAST_STREAM:
                stream = max(stream, self._resume_after.pop(tenant, 0))
            page = await self._read_page((tenant, stream))
            for due in page:
                if due.paused_s:
                    has_room(due)  # This reports the pause to the worker.
                    if due.stream in self._waiting.get(due.tenant, ()):
                        del self._waiting[due.tenant][due.stream]
                        self._waiting_count -= 1
            may_stop |= self._add(page)
            if len(page) < STREAMS_PER_PAGE:
                self._position = START
                if may_stop:
                    return
                may_stop = True
            elif page[-1].tenant == tenant:
                # One tenant filled the page. Leave its other destinations to the next pass.
                self._resume_after[tenant] = page[-1].stream
                self._position = (tenant, LAST_STREAM)
            else:
                self._position = (page[-1].tenant, page[-1].stream)

    async def _read_page(self, after: Position) -> list[Due]:
        return await self._database.exchange(partial(find_due, after=after, limit=STREAMS_PER_PAGE), tenant=None)


def _pop_ready(streams: OrderedDict[int, Due], candidates: Iterable[int], has_room: HasRoom) -> list[Due]:
    """Remove and return the candidates that have room, and move the others to the end.

    The number is bounded, because checking thousands of blocked destinations would delay the other tenants.
    """
    ready: list[Due] = []
    for stream in list(islice(candidates, STREAMS_PER_BATCH)):
        if has_room(streams[stream]):
            ready.append(streams.pop(stream))
        else:
            streams.move_to_end(stream)
    return ready


class Concurrency:
    """Limits one worker's pushes in flight. Each push needs a permit, which the worker acquires before it claims.

    A tenant takes permits only until it has as many as remain free, so n tenants leave at least 1 / 2**n of them free.
    A tenant with nothing in flight can always use the remaining permits, for any of its destinations.

    Quick and slow destinations have separate pools of `total` permits, so slow receivers do not delay quick ones.
    Hanging and untried destinations get half of the slow pool, so they do not delay slow receivers that succeed.
    The limit for a tenant also applies within each pool. Each pool has an additional reserve of half its size. An idle
    destination may take one permit from the reserve, because only a push can show that it has recovered.
    """

    def __init__(self, *, total: int, per_destination: int, clock: Callable[[], float]) -> None:
        self.worker_id = randrange(1, 2**63)  # noqa: S311 - not a secret
        self.quick = defaultdict[str, set[int]](set)
        self._sizes = {"all": 2 * total, "quick": total, "slow": total, "hanging": total // 2}
        self._per_destination = per_destination
        self._clock = clock
        self._by_pool: Counter[str] = Counter()
        self._by_tenant = {pool: Counter[str]() for pool in self._sizes}  # Only tenants that have permits.
        self._by_destination: Counter[Position] = Counter()
        self._flows: dict[Position, Flow] = {}
        self._untried = Flow(per_destination, clock())  # Stands in for destinations without a flow, and never changes.
        self._flow_order = defaultdict[str, deque[int]](deque)  # Each tenant's streams that have a flow, oldest first.
        self._slowness: dict[Position, int] = {}

    @property
    def in_flight(self) -> int:
        """The number of permits in use, which is at most twice `total`."""
        return self._by_pool["all"]

    def count_permits(self, tenant: str, stream: int) -> int:
        """Return the number of permits that the destination has in use."""
        return self._by_destination[tenant, stream]

    def has_room(self, due: Due) -> bool:
        """Whether enough permits are free to make a claim for the destination worthwhile."""
        destination = due.tenant, due.stream
        # A worker must yield even if it has never pushed to the destination.
        flow = self.get_flow(*destination, due.version) if due.sole_worker else self._flows.get(destination)
        if flow:
            if due.version not in (0, flow.version):  # Pushes in flight keep the old flow.
                flow = self._flows[destination] = Flow(self._per_destination, self._clock(), due.version)
            waiting_since_us = 0 if due.retries_due else due.fresh_from_us
            must_yield = due.sole_worker not in (0, self.worker_id)
            flow.on_scanned(due.last_success_us, waiting_since_us, self._clock(), must_yield=must_yield)
        if self._available(*destination, due.is_failing) <= 0:
            return False
        room = self._room(destination, self._by_destination[destination])
        return room > 0 and room >= self._room(destination, 0) * MIN_FREE_SHARE

    def record_pause(self, due: Due) -> None:
        """Record a stored pause, if this worker has pushed to the destination."""
        if flow := self._flows.get((due.tenant, due.stream)):
            flow.on_paused(due.paused_s, self._clock())

    def acquire(self, tenant: str, streams: Sequence[int], limit: int, failing: Collection[int] = ()) -> dict[int, int]:
        """Divide up to `limit` permits equally between `streams`. The least busy come first if permits are scarce."""
        streams = sorted(streams, key=lambda stream: self._by_destination[tenant, stream])[:limit]
        available = {stream: min(limit, self._available(tenant, stream, stream in failing)) for stream in streams}
        permits: dict[int, int] = {}
        for stream in streams:
            room = self._room((tenant, stream), self._by_destination[tenant, stream])
            equal_share = max(1, available[stream] // len(streams))
            count = min(room, self._available(tenant, stream, stream in failing), equal_share)
            if count > 0:
                permits[stream] = count
                self._count(tenant, stream, count)
        return permits

    def release(self, tenant: str, permits: Mapping[int, int]) -> None:
        """Return permits, given as a count for each stream."""
        for stream, count in permits.items():
            self._count(tenant, stream, -count)

    def record_duration(self, tenant: str, stream: int, seconds: float, *, has_failed: bool = False) -> None:
        """Record a finished push. A slow push raises the destination's slowness, and other pushes lower it by one."""
        least = 0 if seconds < QUICK_S else HANGING if has_failed else QUICK_IN_A_ROW
        self._set_slowness(tenant, stream, max(least, self._slowness.get((tenant, stream), 0) - 1))

    def record_overdue(self, tenant: str, stream: int) -> None:
        """Record that a push is in flight after QUICK_S. A quick destination counts as hanging until a push ends."""
        if stream in self.quick[tenant]:
            self._set_slowness(tenant, stream, QUICK_IN_A_ROW + 1)

    def get_flow(self, tenant: str, stream: int, version: int = 0) -> Flow:
        """Return the destination's flow control. If there is none, create it for this `Due.version`."""
        flow = self._flows.get((tenant, stream))
        if flow is None:
            if len(self._flows) >= MAX_FLOWS:
                self._evict_flow()
            flow = self._flows[tenant, stream] = Flow(self._per_destination, self._clock(), version)
            self._flow_order[tenant].append(stream)
        return flow

    def find_troubled(self, tenant: str, streams: Sequence[int]) -> dict[int, Flow]:
        """Return, by stream, the flows that have an open circuit breaker or a limit that all workers share."""
        flows = ((stream, self._flows.get((tenant, stream))) for stream in streams)
        return {stream: flow for stream, flow in flows if flow and (flow.shared.limit or flow.is_probing)}

    def _evict_flow(self) -> None:
        """Forget the oldest flow of the tenant that has the most flows."""
        tenant, streams = max(self._flow_order.items(), key=lambda item: len(item[1]))
        stream = streams.popleft()
        if not streams:
            del self._flow_order[tenant]
        self._set_slowness(tenant, stream, HANGING)
        del self._flows[tenant, stream], self._slowness[tenant, stream]

    def _set_slowness(self, tenant: str, stream: int, slowness: int) -> None:
        """If the destination changes pools, its permits move with it."""
        permits = self._by_destination[tenant, stream]
        self._count(tenant, stream, -permits)
        self._slowness[tenant, stream] = slowness
        (self.quick[tenant].discard if slowness else self.quick[tenant].add)(stream)
        self._count(tenant, stream, permits)

    def _pools(self, tenant: str, stream: int) -> tuple[str, ...]:
        """List the pools that the destination's permits count against. Moved permits can overfill any but `all`."""
        slowness = self._slowness.get((tenant, stream), HANGING)
        if slowness > QUICK_IN_A_ROW:
            return "all", "slow", "hanging"
        return "all", "slow" if slowness else "quick"

    def _count(self, tenant: str, stream: int, change: int) -> None:
        for pool in self._pools(tenant, stream):
            self._by_pool[pool] += change
            self._by_tenant[pool][tenant] += change
            if not self._by_tenant[pool][tenant]:
                del self._by_tenant[pool][tenant]
        self._by_destination[tenant, stream] += change
        if not self._by_destination[tenant, stream]:
            del self._by_destination[tenant, stream]

    def _room(self, destination: Position, in_flight: int) -> int:
        return self._flows.get(destination, self._untried).room(self._clock(), in_flight)

    def _available(self, tenant: str, stream: int, is_failing: bool) -> int:
        """Return how many permits the tenant can take until, in one of the pools, it has as many as remain free."""
        pools = self._pools(tenant, stream)
        gaps = {pool: self._sizes[pool] - self._by_pool[pool] - self._by_tenant[pool][tenant] for pool in pools}
        share = (min(gaps.values()) + 1) // 2
        if share > 0 or gaps["all"] <= 0 or self._by_destination[tenant, stream]:
            return share
        # The hanging pool's reserve limits only failing destinations, so that they leave permits for untried ones.
        return int(all(self._has_reserve(tenant, pool) for pool in pools if is_failing or pool != "hanging"))

    def _has_reserve(self, tenant: str, pool: str) -> bool:
        """Whether the tenant has fewer permits than it leaves free in the pool and its reserve.

        Other tenants may have overfilled the pool, which must not lock this tenant out. Each of them therefore counts
        with at most one permit, plus OTHERS_WEIGHT for each permit that this tenant already has.
        """
        tenants = self._by_tenant[pool]
        own = tenants[tenant]
        others = min(self._by_pool[pool] - own, (len(tenants) - bool(own)) * (1 + OTHERS_WEIGHT * own))
        reserve = self._sizes[pool] // 2
        return own < self._sizes[pool] + reserve - own - others
