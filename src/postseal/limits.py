"""Per-process resource limits: each tenant's share of the event loop, token buckets and a bounded cache.

A *step* is the code between two suspensions of a task. A *pass* of the event loop runs one step of each ready task.
A tenant's *debt* grows by the duration of its steps, and shrinks while they do not run. A tenant is *busy* while its
debt exceeds TIME_SLICE_S.
"""

import asyncio
import ipaddress
import math
import socket
import time
import types
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Generator, Hashable
from contextlib import contextmanager, nullcontext
from contextvars import Context, ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakValueDictionary

from msgspec import Struct

from postseal.errors import Unavailable

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address
IPV4_PREFIXES = (bytes(10) + b"\xff\xff", b"\x00\x64\xff\x9b" + bytes(8))
"""::ffff:0:0/96, and a translator's 64:ff9b::/96 (RFC 6052). The last four bytes are an IPv4 address."""
LOCAL_NAT64_PREFIX = b"\x00\x64\xff\x9b\x00\x01"
"""64:ff9b:1::/48 (RFC 8215). The translator's operator chooses which bytes are the IPv4 address."""

MAX_KEYS = 100_000
"""Buckets per limiter. Evicting the least recently used bucket grants its key one extra burst."""

TIME_SLICE_S = 0.005
MAX_DEBT_S = 1.0
CONTENDED_S = 0.02
"""Busy tenants pause this long after a step of a non-busy tenant, which will probably run again after a query."""
ALONE_AFTER_S = 1.0
"""A tenant is alone if no other tenant has had a light step for this long."""
ALONE_SLICES = 8
"""A tenant that is alone may owe this many time slices before its new requests queue."""
PAUSE_S = 0.001
MAX_WAIT_S = 5.0
"""A request that has waited this long for its turn is `unavailable`."""
KEEP_SHARE_S = 60.0
"""The minimum lifetime of a `LoopShare`, so that a tenant's debt is remembered between its requests."""

current_caller = ContextVar("current_caller", default="")
"""The rate limit key of the caller that the task serves. A task that serves several callers must clear it."""
has_connection = ContextVar("has_connection", default=False)
"""Whether the task holds a pooled connection, which other tenants may be waiting for."""


class FairSemaphore:
    """A semaphore that serves callers in turn, so that one credential's flood cannot starve the rest of its tenant.

    Only the first `limit` waiters of each caller join the common queue. Its other waiters queue behind them.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._permits = asyncio.Semaphore(limit)
        self._caller_queues = WeakValueDictionary[str, asyncio.Semaphore]()  # kept alive by waiters

    def locked(self) -> bool:
        """Whether a new caller would have to wait."""
        return self._permits.locked()

    async def __aenter__(self) -> bool:
        """Take a permit, and return whether there was a wait."""
        if not self._permits.locked():
            await self._permits.acquire()
            return False
        async with self._caller_queues.setdefault(current_caller.get(), asyncio.Semaphore(self._limit)):
            await self._permits.acquire()
        return True

    async def __aexit__(self, *error: object) -> None:
        self._permits.release()


@dataclass(slots=True)
class _Steps:
    """The running step, and the latest light steps. A step is light if its tenant is not busy."""

    began_s: float = math.inf
    """The time up to which the running step has been charged. Infinite unless a metered step is running."""
    light_tenant: str = ""
    light_s: float = -math.inf
    other_light_s: float = -math.inf
    """The last light step of any tenant but `light_tenant`."""
    contenders: int = 0
    """The number of open `contending` blocks."""

    def add_light(self, tenant: str, now_s: float) -> None:
        if self.light_tenant != tenant:
            self.light_tenant, self.other_light_s = tenant, self.light_s
        self.light_s = now_s

    def last_light_s(self, *, except_of: str) -> float:
        if self.contenders:
            return math.inf
        return self.other_light_s if self.light_tenant == except_of else self.light_s


_steps = _Steps()


class LoopShare:
    """A tenant's share of the event loop. Only code that `metered` or `read` runs is charged.

    A busy tenant runs for one time slice in each pass. That alone would still delay other tenants, because a request
    needs dozens of passes. So while other tenants have work, a busy tenant pauses for as long as it has run.
    """

    def __init__(self, tenant: str) -> None:
        self._tenant = tenant
        self._repaid_at_s = 0.0
        self._beginning = FairSemaphore(1)
        self._continuing = FairSemaphore(1)
        self._resuming = FairSemaphore(1)
        self._read_s = 0.0  # in this pass
        self._reads = deque[tuple[asyncio.ReadTransport, Callable[[], None]]]()
        # The timer only keeps this object alive. It gets an empty context, so that it retains no request's variables.
        asyncio.get_running_loop().call_later(KEEP_SHARE_S, lambda: self, context=Context())

    async def wait_for_turn(self) -> bool:
        """Wait for a new request's turn, and return whether there was a wait. Raises Unavailable."""
        if not self.charge() or self._may_burst():
            return False
        give_up_s = time.monotonic() + MAX_WAIT_S
        async with self._beginning:
            if time.monotonic() > give_up_s:
                problem = "the tenant is using its full share of processor time: send fewer requests at once"
                raise Unavailable(problem, is_excess=True)
            await self.pause_if_busy()
        return True

    def _may_burst(self) -> bool:
        """Whether a request may begin at once, because its tenant is alone, owes little and has no queued work.

        Each group commit brings a burst of new requests, and queueing them would cost a tenth of the ingest rate.
        """
        now_s = time.monotonic()
        return (
            self._repaid_at_s - now_s <= ALONE_SLICES * TIME_SLICE_S
            and now_s - _steps.last_light_s(except_of=self._tenant) >= ALONE_AFTER_S
            and not (self._beginning.locked() or self._continuing.locked() or self._resuming.locked())
        )

    async def pause_if_busy(self) -> None:
        """Await this between parts of CPU-bound work. Running requests resume before the tenant's new ones begin.

        A pause can last for seconds, so do not hold anything that other tenants wait for. A task in a transaction
        cannot release its connection, so it resumes before the tenant's other work.
        """
        if not self.charge():
            return
        async with nullcontext() if has_connection.get() else self._continuing, self._resuming:
            while (debt_s := self._repaid_at_s - time.monotonic()) > TIME_SLICE_S:
                if time.monotonic() - _steps.last_light_s(except_of=self._tenant) < CONTENDED_S + debt_s:
                    await asyncio.sleep(PAUSE_S)
                else:  # No other tenant needs the time, so each pass cancels one slice of the debt.
                    await asyncio.sleep(0)
                    self._repaid_at_s -= TIME_SLICE_S

    def read(self, transport: asyncio.ReadTransport, read: Callable[[], None]) -> None:
        """Call `read`, which processes data from `transport`. A tenant's reads get one time slice in each pass.

        A read beyond the slice is queued and its transport is paused, so that later data or EOF cannot overtake it.
        A queued read runs even if a failed write closes the transport, so `connection_lost` must queue here too.
        """
        if self._read_s >= TIME_SLICE_S:
            if not transport.is_closing():
                transport.pause_reading()
            self._reads.append((transport, read))
            return
        if not self._read_s:
            asyncio.get_running_loop().call_soon(self._begin_slice)
        began_s = _steps.began_s = time.monotonic()
        try:
            read()
        finally:
            self.charge()
            _steps.began_s = math.inf
            self._read_s += time.monotonic() - began_s

    def _begin_slice(self) -> None:
        self._read_s = 0.0
        while self._reads and self._read_s < TIME_SLICE_S:
            transport, read = self._reads.popleft()
            if not transport.is_closing():
                transport.resume_reading()
            self.read(transport, read)

    def charge(self) -> bool:
        """Add the current step so far to the debt, and return whether the tenant is busy."""
        now_s, began_s = time.monotonic(), _steps.began_s
        if began_s <= now_s:
            debt_s = min(max(0.0, self._repaid_at_s - began_s) + now_s - began_s, MAX_DEBT_S)
            self._repaid_at_s, _steps.began_s = now_s + debt_s, now_s
            if debt_s <= TIME_SLICE_S:
                _steps.add_light(self._tenant, now_s)
        return self._repaid_at_s - now_s > TIME_SLICE_S


_loop_shares: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], LoopShare] = WeakValueDictionary()
_lines: WeakValueDictionary[tuple[asyncio.AbstractEventLoop, str], asyncio.Lock] = WeakValueDictionary()


def share_of(tenant: str) -> LoopShare:
    """Return the tenant's share of the running event loop."""
    key = asyncio.get_running_loop(), tenant
    return _loop_shares.get(key) or _loop_shares.setdefault(key, LoopShare(tenant))


@types.coroutine
def metered[T](work: Awaitable[T], get_tenant: Callable[[], str | None]) -> Generator[Any, None, T]:
    """Await `work`, and charge each of its steps to its tenant."""
    steps, share = work.__await__(), None
    thrown: list[BaseException] = []
    while True:
        _steps.began_s = time.monotonic()
        try:
            awaited = steps.throw(thrown.pop()) if thrown else next(steps)
        except StopIteration as end:
            return end.value
        finally:
            if share is None and (tenant := get_tenant()):
                share = share_of(tenant)
            if share:
                share.charge()
            _steps.began_s = math.inf
        try:
            yield awaited
        except BaseException as error:  # noqa: BLE001 - the next step raises it in `work`
            thrown.append(error)
        del awaited  # A failed future would form a reference cycle with this frame.


def read_in_slice(tenant: str, transport: asyncio.ReadTransport, read: Callable[[], None]) -> None:
    """Call `read` through `LoopShare.read`, or directly if there is no tenant or the step is already metered."""
    if tenant and _steps.began_s == math.inf:
        share_of(tenant).read(transport, read)
    else:
        read()


async def pause_if_busy(tenant: str | None) -> None:
    """Call `LoopShare.pause_if_busy` if there is a tenant. Await this before work whose cost a caller chooses."""
    if tenant:
        await share_of(tenant).pause_if_busy()


async def pause_in_background(tenant: str | None) -> None:
    """Like `pause_if_busy`, for pushes. All of a tenant's pushes count as one caller and cannot starve its requests."""
    token = current_caller.set("pushes")
    try:
        await pause_if_busy(tenant)
    finally:
        current_caller.reset(token)


@contextmanager
def contending() -> Generator[None]:
    """Make busy tenants pause during the block, as if another tenant had work. For work that belongs to no tenant."""
    _steps.contenders += 1
    try:
        yield
    finally:
        _steps.contenders -= 1


async def wait_in_line(*names: str) -> None:
    """Wait in the named queue, which releases one caller in each pass.

    With several names, the caller passes through the queues in order, and blocks each one until it has passed the last.
    """
    line = _lines.setdefault((asyncio.get_running_loop(), names[0]), asyncio.Lock())
    has_waited = line.locked()
    async with line:
        if has_waited:  # Make busy tenants pause, because the queue advances only once per pass.
            _steps.add_light(names[0], time.monotonic())
        await (wait_in_line(*names[1:]) if names[1:] else asyncio.sleep(0))


@contextmanager
def paused(*timeouts: asyncio.Timeout) -> Generator[None]:
    """Stop the clocks of `timeouts` during the block, so that a wait on our side does not count against a receiver."""
    now = asyncio.get_running_loop().time
    remaining = [(timeout, when_s - now()) for timeout in timeouts if (when_s := timeout.when()) is not None]
    for timeout in timeouts:
        timeout.reschedule(None)
    try:
        yield
    finally:
        for timeout, remaining_s in remaining:
            timeout.reschedule(now() + remaining_s)


@dataclass(frozen=True, slots=True)
class Rate:
    """A bucket refills at `per_s` permits per second and holds at most `burst`."""

    per_s: float
    burst: int


class Quota(Struct, frozen=True):
    """A limiter's decision. `retry_after_s` is the wait for the permits, also if `within_s` granted them early."""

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
    permits: float = 0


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

    def charge(self, key: str, permits: float) -> None:
        """Take `permits` unconditionally. The debt is capped at one burst."""
        bucket = self._refill(key)
        bucket.tokens = max(-float(self.rate.burst), bucket.tokens - permits)
        self.granted.permits += permits

    @contextmanager
    def charging_cpu(self, key: str, s_per_permit: float) -> Generator[None]:
        """Charge for the processor time of a block that does not await. A short block is free."""
        began_s = time.thread_time()
        try:
            yield
        finally:
            if permits := int((time.thread_time() - began_s) / s_per_permit):
                self.charge(key, permits)

    def refund(self, key: str, permits: int = 1) -> None:
        """Refund permits."""
        bucket = self._refill(key)
        bucket.tokens = min(self.rate.burst, bucket.tokens + permits)
        self.returned_permits += permits

    def remaining(self, key: str) -> float:
        """Return the available permits. A debt is negative."""
        return self._refill(key).tokens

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
    if ":" not in address:
        return address
    try:  # This runs for each request of a device, and `ipaddress` would take over ten times as long.
        packed = socket.inet_pton(socket.AF_INET6, address.partition("%")[0])
    except OSError, ValueError:
        return address
    if packed.startswith(IPV4_PREFIXES):
        return socket.inet_ntoa(packed[-4:])
    if packed.startswith(LOCAL_NAT64_PREFIX):
        return socket.inet_ntop(socket.AF_INET6, packed)
    return f"{socket.inet_ntop(socket.AF_INET6, packed[:8] + bytes(8))}/64"


def parse_address(text: str) -> IpAddress | None:
    """Parse an IP address, or return None. An IPv4-mapped address becomes its IPv4 address."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    return (address.ipv4_mapped or address) if isinstance(address, ipaddress.IPv6Address) else address


@dataclass(slots=True)
class Lookups:
    """Cache statistics."""

    hits: int = 0
    misses: int = 0


class Cache[K: Hashable, V]:
    """Holds up to `entries` values for `ttl_s` seconds each, and evicts the oldest first.

    If a caller chooses the size of the values, give each a `weight`: the number of entries that it counts as.
    """

    def __init__(self, *, entries: int, ttl_s: float, clock: Callable[[], float]) -> None:
        self.lookups = Lookups()
        self._free_entries = entries
        self._ttl_s = ttl_s
        self._clock = clock
        self._values: OrderedDict[K, tuple[float, V, int]] = OrderedDict()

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
        until_s, value, _ = found
        if self._clock() >= until_s:
            self.discard(key)
            return None
        return value

    def discard(self, key: K) -> None:
        """Remove `key` if it is present."""
        if found := self._values.pop(key, None):
            self._free_entries += found[2]

    def put(self, key: K, value: V, *, weight: int = 1, age_s: float = 0.0) -> None:
        """Store `value`. It expires after `ttl_s` minus `age_s` seconds."""
        self.discard(key)
        self._values[key] = (self._clock() + self._ttl_s - age_s, value, weight)
        self._free_entries -= weight
        while self._free_entries < 0:
            self.discard(next(iter(self._values)))
