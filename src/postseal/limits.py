"""Per-process resource limits: each tenant's share of the event loop, token buckets and a bounded cache."""

import asyncio
import ipaddress
import time
import types
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Generator, Hashable
from contextvars import Context
from dataclasses import dataclass
from typing import Any, Generic, TypeVar
from weakref import WeakValueDictionary

from msgspec import Struct

T = TypeVar("T")
IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

MAX_KEYS = 100_000
"""Buckets per limiter. Evicting the least recently used bucket grants its key one extra burst."""

TIME_SLICE_S = 0.005
"""A tenant's time slice in one pass of the event loop."""
LONG_STEP_S = 0.01
"""Work that takes more CPU time without yielding pauses its tenant for the same time, if other tenants are active."""
MAX_PAUSE_S = 1.0
ACTIVE_S = 60.0
"""How long a tenant counts as active after its first request."""


class _LoopShare:
    """The time that one tenant's requests used in this pass of the event loop."""

    def __init__(self) -> None:
        self.used_s = 0.0
        self.next = asyncio.Lock()
        """Held by the request that runs next. The others wait behind it, first come, first served."""
        self.paused_until_s = 0.0
        self.resuming = asyncio.Lock()
        """Keeps the paused requests in order."""
        asyncio.get_running_loop().call_later(ACTIVE_S, lambda: self, context=Context())  # Keeps the share alive.

    def pause(self, began_s: float) -> None:
        now_s = time.monotonic()
        remaining_s = max(0.0, self.paused_until_s - began_s)  # The step itself was no pause.
        self.paused_until_s = now_s + min(remaining_s + now_s - began_s, MAX_PAUSE_S)

    async def wait_if_paused(self) -> None:
        if time.monotonic() < self.paused_until_s:
            async with self.resuming:
                while (remaining_s := self.paused_until_s - time.monotonic()) > 0:  # noqa: ASYNC110 - it can grow
                    await asyncio.sleep(remaining_s)

    def add(self, used_s: float) -> None:
        if not self.used_s:
            asyncio.get_running_loop().call_soon(self._begin_pass)
        self.used_s += used_s

    def _begin_pass(self) -> None:
        self.used_s = 0.0


_loop_shares: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], _LoopShare] = WeakValueDictionary()
"""By event loop and tenant, while the tenant is active or has requests."""


def _share_of(tenant: str) -> _LoopShare:
    key = asyncio.get_running_loop(), tenant
    return _loop_shares.get(key) or _loop_shares.setdefault(key, _LoopShare())


@types.coroutine
def metered(work: Awaitable[T], get_tenant: Callable[[], str | None]) -> Generator[Any, None, T]:
    """Await `work`, and pause its tenant after each long step. A step is the code between two suspensions."""
    steps, share = work.__await__(), None
    thrown: list[BaseException] = []
    while True:
        began_s, cpu_s = time.monotonic(), time.thread_time()
        try:
            awaited = steps.throw(thrown.pop()) if thrown else next(steps)
        except StopIteration as end:
            return end.value
        finally:
            if share is None and (tenant := get_tenant()):
                share = _share_of(tenant)
            if share and len(_loop_shares) > 1 and time.thread_time() - cpu_s > LONG_STEP_S:
                share.pause(began_s)
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - the next step raises it in `work`
            thrown.append(error)
        del awaited  # A failed future would form a reference cycle with this frame.


async def wait_if_paused(tenant: str | None) -> None:
    """Wait for the end of a pause that `metered` has started. Await this before work whose cost a caller chooses."""
    if tenant:
        await _share_of(tenant).wait_if_paused()


class TimeSlice:
    """A request's part of its tenant's time slice, which keeps a busy tenant from delaying others.

    Await `begin` first, and `yield_if_used` after each step of CPU-bound work.
    """

    def __init__(self, tenant: str) -> None:
        self._share = _share_of(tenant)
        self._began_s = time.perf_counter()

    async def begin(self) -> None:
        """Wait until the tenant has time left and its earlier requests have run."""
        async with self._share.next:
            if self._share.used_s > TIME_SLICE_S:
                await asyncio.sleep(0)
            await self._share.wait_if_paused()
        self._began_s = time.perf_counter()

    async def yield_if_used(self) -> None:
        """Yield to other requests if the tenant has used its time slice."""
        self.end_step()
        if self._share.used_s > TIME_SLICE_S:
            await self.begin()

    def end_step(self) -> None:
        """Count the time since `begin`, or since the last step."""
        now_s = time.perf_counter()
        self._share.add(now_s - self._began_s)
        self._began_s = now_s


@dataclass(frozen=True, slots=True)
class Rate:
    """A bucket refills at `per_s` permits per second and holds at most `burst`."""

    per_s: float
    burst: int


class Quota(Struct, frozen=True):
    """A limiter's decision. `retry_after_s` is the time until the permits are available, even if granted in advance."""

    granted: bool
    limit: int
    remaining: int
    retry_after_s: float
    window_s: float
    """How long an empty bucket takes to fill."""


@dataclass(slots=True)
class Tally:
    """Running totals for metrics."""

    requests: int = 0
    permits: int = 0


@dataclass(slots=True)
class _Bucket:
    tokens: float
    at_s: float


class RateLimiter:
    """One token bucket per key. `clock` returns monotonic seconds."""

    def __init__(self, rate: Rate, clock: Callable[[], float]) -> None:
        self.rate = rate
        self.granted = Tally()
        self.refused = Tally()
        self.returned_permits = 0
        self._clock = clock
        self._buckets: OrderedDict[str, _Bucket] = OrderedDict()

    def take(self, key: str, permits: int = 1, *, within_s: float = 0.0) -> Quota:
        """Take all `permits` if they are available within `within_s` seconds. Otherwise take none."""
        bucket = self._refill(key)
        granted = bucket.tokens + within_s * self.rate.per_s >= permits
        if granted:
            bucket.tokens -= permits
        tally = self.granted if granted else self.refused
        tally.requests += 1
        tally.permits += permits
        missing = max(0.0, -bucket.tokens) if granted else min(permits, self.rate.burst) - bucket.tokens
        per_s, burst = self.rate.per_s, self.rate.burst
        return Quota(granted, burst, max(0, int(bucket.tokens)), missing / per_s, burst / per_s)

    def charge(self, key: str, permits: int) -> None:
        """Take `permits` unconditionally. The debt is capped at one burst."""
        bucket = self._refill(key)
        bucket.tokens = max(-float(self.rate.burst), bucket.tokens - permits)
        self.granted.permits += permits

    def refund(self, key: str, permits: int = 1) -> None:
        """Refund permits."""
        bucket = self._refill(key)
        bucket.tokens = min(self.rate.burst, bucket.tokens + permits)
        self.returned_permits += permits

    def _refill(self, key: str) -> _Bucket:
        now_s = self._clock()
        bucket = self._buckets.get(key)
        if bucket is None:
            bucket = self._buckets[key] = _Bucket(float(self.rate.burst), now_s)
            if len(self._buckets) > MAX_KEYS:
                self._buckets.popitem(last=False)
        else:
            self._buckets.move_to_end(key)
            bucket.tokens = min(self.rate.burst, bucket.tokens + (now_s - bucket.at_s) * self.rate.per_s)
            bucket.at_s = now_s
        return bucket


def peer_key(address: str) -> str:
    """Return a peer's rate limit key: its IPv4 address, or its IPv6 /64, since one host can use the whole prefix."""
    ip = parse_address(address.partition("%")[0])
    if isinstance(ip, ipaddress.IPv6Address):
        return str(ipaddress.IPv6Network((ip, 64), strict=False))
    return str(ip or address)


def parse_address(text: str) -> IpAddress | None:
    """Parse an IP address, or return None. An IPv4-mapped address becomes its IPv4 address."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


@dataclass(slots=True)
class Lookups:
    """Cache statistics."""

    hits: int = 0
    misses: int = 0


class Cache(Generic[K, V]):
    """Holds up to `entries` values for `ttl_s` seconds each, and evicts the oldest first."""

    def __init__(self, *, entries: int, ttl_s: float, clock: Callable[[], float]) -> None:
        self.lookups = Lookups()
        self._entries = entries
        self._ttl_s = ttl_s
        self._clock = clock
        self._values: OrderedDict[K, tuple[float, V]] = OrderedDict()

    def get(self, key: K) -> V | None:
        """Return the value, or None if it is missing or expired. Counts a hit or a miss."""
        value = self.peek(key)
        if value is None:
            self.lookups.misses += 1
        else:
            self.lookups.hits += 1
        return value

    def peek(self, key: K) -> V | None:
        """Like `get`, but without counting."""
        found = self._values.get(key)
        if found is None:
            return None
        until_s, value = found
        if self._clock() >= until_s:
            del self._values[key]
            return None
        return value

    def discard(self, key: K) -> None:
        """Remove `key` if it is present."""
        self._values.pop(key, None)

    def put(self, key: K, value: V) -> None:
        """Store `value` and restart its lifetime."""
        self._values.pop(key, None)
        self._values[key] = (self._clock() + self._ttl_s, value)
        if len(self._values) > self._entries:
            self._values.popitem(last=False)
