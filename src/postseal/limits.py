"""Rate limits, and how long the requests of one tenant may hold the event loop.

A rate limiter has a token bucket for each key, in process, and a bound on how many keys are remembered.

Permits are all or nothing: a batch of n lines costs n. `door.py` says which limits there are.
"""

import asyncio
import ipaddress
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Generic, TypeVar
from weakref import WeakValueDictionary

MAX_KEYS = 100_000
"""Beyond this the key that was used longest ago is forgotten, and with it at most one burst."""

MAX_HOLD_S = 0.005
"""How long the requests of one tenant may hold the event loop together, in one pass of the loop."""


class _LoopShare:
    """The time that one tenant's requests used in this pass of the event loop."""

    def __init__(self) -> None:
        self.used_s = 0.0
        self.next = asyncio.Lock()
        """Held by the request that runs next. The others wait behind it, first come, first served."""

    def add(self, used_s: float) -> None:
        if not self.used_s:
            asyncio.get_running_loop().call_soon(self._begin_pass)
        self.used_s += used_s

    def _begin_pass(self) -> None:
        self.used_s = 0.0


_loop_shares: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], _LoopShare] = WeakValueDictionary()
"""By event loop and tenant, while the tenant has requests."""


class EventLoopTurn:
    """The turns of one request on the event loop. Requests of one tenant take turns, so that many cost others no more.

    Work waits for `begin` first, and calls `pass_on_if_over` after each step.
    """

    def __init__(self, tenant: str) -> None:
        self._share = _loop_shares.setdefault((asyncio.get_running_loop(), tenant), _LoopShare())
        self._began_s = time.perf_counter()

    async def begin(self) -> None:
        """Wait until the tenant has time left, and its earlier requests had their turn."""
        async with self._share.next:
            if self._share.used_s > MAX_HOLD_S:
                await asyncio.sleep(0)
        self._began_s = time.perf_counter()

    async def pass_on_if_over(self) -> None:
        """Let other requests run if this tenant has had its time."""
        self.end_step()
        if self._share.used_s > MAX_HOLD_S:
            await self.begin()

    def end_step(self) -> None:
        """Count the time since `begin`, or since the last step."""
        now_s = time.perf_counter()
        self._share.add(now_s - self._began_s)
        self._began_s = now_s


@dataclass(frozen=True, slots=True)
class Rate:
    """`per_s` permits a second flow in, up to `burst`."""

    per_s: float
    burst: int


@dataclass(frozen=True, slots=True)
class Quota:
    """What a limiter says of one request.

    `retry_after_s` is 0 when it was granted, or the time after which a permit that was taken in advance is there.
    """

    granted: bool
    limit: int
    remaining: int
    retry_after_s: float
    window_s: float
    """How long an empty bucket takes to fill."""


@dataclass(slots=True)
class Tally:
    """What a limiter was asked for and answered alike, since it was made."""

    requests: int = 0
    permits: int = 0


@dataclass(slots=True)
class _Bucket:
    tokens: float
    at_s: float


class RateLimiter:
    """Token buckets of one rate. `clock` is monotonic, in seconds."""

    def __init__(self, rate: Rate, clock: Callable[[], float]) -> None:
        self.rate = rate
        self.granted = Tally()
        self.refused = Tally()
        self.returned_permits = 0
        self._clock = clock
        self._buckets: OrderedDict[str, _Bucket] = OrderedDict()

    def take(self, key: str, permits: int = 1, *, within_s: float = 0.0) -> Quota:
        """Take `permits` for `key` if all of them are there, or will be `within_s`; else none."""
        bucket = self._refilled(key)
        granted = bucket.tokens + within_s * self.rate.per_s >= permits
        if granted:
            bucket.tokens -= permits
        tally = self.granted if granted else self.refused
        tally.requests += 1
        tally.permits += permits
        missing = max(0.0, -bucket.tokens) if granted else min(permits, self.rate.burst) - bucket.tokens
        return Quota(
            granted,
            self.rate.burst,
            max(0, int(bucket.tokens)),
            missing / self.rate.per_s,
            self.rate.burst / self.rate.per_s,
        )

    def charge(self, key: str, permits: int) -> None:
        """Take `permits` for what turned out to cost more, whether they are there or not."""
        bucket = self._refilled(key)
        bucket.tokens = max(-float(self.rate.burst), bucket.tokens - permits)
        self.granted.permits += permits

    def give_back(self, key: str, permits: int = 1) -> None:
        """Return what was taken for work that turned out to be welcome."""
        bucket = self._refilled(key)
        bucket.tokens = min(self.rate.burst, bucket.tokens + permits)
        self.returned_permits += permits

    def _refilled(self, key: str) -> _Bucket:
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
    """The key of a network peer: an IPv4 address, or an IPv6 address's /64, which one host can roam in."""
    try:
        ip = ipaddress.ip_address(address.partition("%")[0])
    except ValueError:
        return address
    if isinstance(ip, ipaddress.IPv6Address):
        if ip.ipv4_mapped is not None:
            return str(ip.ipv4_mapped)
        return str(ipaddress.IPv6Network((ip, 64), strict=False))
    return str(ip)


# A small memory of what was looked up: bounded in entries and in age.

K = TypeVar("K", bound=Hashable)
V = TypeVar("V")


@dataclass(slots=True)
class Lookups:
    """How often what was looked up was there, and how often not."""

    hits: int = 0
    misses: int = 0


class Cache(Generic[K, V]):
    """At most `entries` values, each for `ttl_s` seconds of the monotonic `clock`; the oldest is forgotten first."""

    def __init__(self, *, entries: int, ttl_s: float, clock: Callable[[], float]) -> None:
        self.lookups = Lookups()
        self._entries = entries
        self._ttl_s = ttl_s
        self._clock = clock
        self._values: OrderedDict[K, tuple[float, V]] = OrderedDict()

    def recall(self, key: K) -> V | None:
        """The value, unless it is too old or was never there; counted in `lookups`."""
        value = self.peek(key)
        if value is None:
            self.lookups.misses += 1
        else:
            self.lookups.hits += 1
        return value

    def peek(self, key: K) -> V | None:
        """The same, not counted."""
        found = self._values.get(key)
        if found is None:
            return None
        until_s, value = found
        if self._clock() >= until_s:
            del self._values[key]
            return None
        return value

    def forget(self, key: K) -> None:
        """Keep nothing for `key`."""
        self._values.pop(key, None)

    def remember(self, key: K, value: V) -> None:
        """Keep `value` from now on."""
        self._values.pop(key, None)
        self._values[key] = (self._clock() + self._ttl_s, value)
        if len(self._values) > self._entries:
            self._values.popitem(last=False)
