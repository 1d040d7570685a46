"""Receivers' addresses: URL validation, vetting against request forgery, DNS, and their order (protocol section 7).

`Resolver.resolve` is the only source of receivers' addresses. Connections use its result without a second lookup,
which defeats DNS rebinding.
"""

import _socket
import asyncio
import re
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from http import HTTPStatus
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from itertools import islice, zip_longest
from queue import SimpleQueue
from typing import NamedTuple
from urllib.parse import urlsplit
from weakref import WeakValueDictionary

from postseal.limits import Cache
from postseal.process import OUT_OF_RESOURCES
from postseal.tasks import wait_shared

Address = IPv4Address | IPv6Address
Network = IPv4Network | IPv6Network
_Query = tuple[str, str]  # tenant, host

MAX_URL_CHARACTERS = 2_048
MAX_HOST_CHARACTERS = 253
MAX_PORT = 65_535
MAX_ADDRESSES = 8
MAX_VETTED_ADDRESSES = 32
"""A name server can return thousands of addresses. A lookup vets the first few, and keeps MAX_ADDRESSES of them."""
MAX_THREADS = 64
SHARED_THREADS = 48
"""The other threads are reserved for tenants that have no lookup running."""
SLOW_LOOKUP_S = 2.0
USE_RECENT_AFTER_S = 0.25
FAILED_FOR_S = 600.0
MAX_FAILURES = 3
CONTENT_STATUSES = {400, 409, 413, 415, 422}
"""These refuse the content of a request, so the server probably works."""

_SPECIAL = tuple(
    ip_network(block)
    for block in (
        "0.0.0.0/8",  # this network
        "10.0.0.0/8",  # private
        "100.64.0.0/10",  # carrier-grade NAT; cloud metadata
        "127.0.0.0/8",  # loopback
        "168.63.129.16/32",  # cloud metadata, at a public address
        "169.254.0.0/16",  # link-local; cloud metadata
        "172.16.0.0/12",  # private
        "192.0.0.0/24",  # protocol assignments; cloud metadata
        "192.0.2.0/24",  # documentation
        "192.88.99.0/24",  # 6to4 relays
        "192.168.0.0/16",  # private
        "198.18.0.0/15",  # benchmarks
        "198.51.100.0/24",  # documentation
        "203.0.113.0/24",  # documentation
        "224.0.0.0/4",  # multicast
        "240.0.0.0/4",  # reserved; broadcast
        "2001::/23",  # protocol assignments: Teredo, benchmarks, ORCHID
        "2001:db8::/32",  # documentation
        "2002::/16",  # 6to4
        "3fff::/20",  # documentation
    )
)
_GLOBAL_UNICAST = IPv6Network("2000::/3")
# Linux connects the unspecified addresses to loopback.
_LOOPBACK_FOR = {IPv4Address(0): IPv4Address("127.0.0.1"), IPv6Address(0): IPv6Address("::1")}
_NAT64 = IPv6Network("64:ff9b::/96")
_LOCAL_NAT64 = IPv6Network("64:ff9b:1::/48")
_IPV4_COMPATIBLE = IPv6Network("::/96")

# Only the characters of RFC 3986, so that all parsers agree on the meaning of a URL.
_CHARACTERS = re.compile(r"(?:[A-Za-z0-9._~:/?#\[\]@!$&'()*+,;=-]|%[0-9A-Fa-f]{2})*", re.ASCII)
_AUTHORITY = re.compile(r"(\[[0-9A-Fa-f:.]+\]|[A-Za-z0-9._-]+)(?::([0-9]{1,5}))?", re.ASCII)
_LABEL = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?", re.ASCII)
# The system resolver reads hosts such as 127.1, 0x7f.1 and 2130706433 as IPv4 addresses.
_NUMERIC_HOST = re.compile(r"(?:.*\.)?(?:[0-9]+|0[xX][0-9A-Fa-f]*)\.?", re.ASCII)


class AddressRefused(OSError):
    """None of the host's addresses is allowed."""


class ResolverBusy(OSError):
    """No thread was free for the DNS lookup."""


class Origin(NamedTuple):
    """The pool's key. TLS is verified for `host`; a proxy is asked to connect to `address`, if set.

    The key includes the tenant, because a request can leave data on a connection, such as an unread body.
    """

    tls: bool
    host: str
    port: int
    address: str | None = None
    tenant: str = ""

    @classmethod
    def parse(cls, url: str) -> Origin:
        """Read the origin of an HTTP or HTTPS URL. Raises ValueError."""
        parts = urlsplit(url)
        if parts.scheme not in {"http", "https"} or not parts.hostname:
            raise ValueError("The URL is not an HTTP URL.")
        tls = parts.scheme == "https"
        return cls(tls, parts.hostname, parts.port or (443 if tls else 80))

    def authority(self, *, default_port: bool = False) -> str:
        """Format `host:port`. The scheme's default port is included only on request."""
        host = self.address or self.host
        text = f"[{host}]:{self.port}" if ":" in host else f"{host}:{self.port}"
        return text if default_port else text.removesuffix(":443" if self.tls else ":80")


def check_url(url: str, *, allow_http: bool) -> None:
    """Raise ValueError unless `url` is valid for a destination. The message never quotes the URL."""
    if len(url) > MAX_URL_CHARACTERS:
        raise ValueError(f"The URL is longer than {MAX_URL_CHARACTERS} characters.")
    if not _CHARACTERS.fullmatch(url):
        raise ValueError("The URL has a non-ASCII host or a character that must be percent-encoded.")
    if "#" in url:
        raise ValueError("The URL must not have a fragment (#).")
    if not url.startswith(("https://", "http://")):
        raise ValueError("The URL must begin with https://.")
    if url.startswith("http://") and not allow_http:
        raise ValueError("The URL must begin with https://. For http://, set allow_http for all postseal processes.")
    authority = re.split(r"[/?]", url.partition("://")[2], maxsplit=1)[0]
    if "@" in authority:
        raise ValueError("The URL must not contain credentials (user@).")
    match = _AUTHORITY.fullmatch(authority)
    if not match or not is_valid_host(match[1]):
        raise ValueError("The URL's host must be a DNS name, a dotted-decimal IPv4 address or an IPv6 address.")
    if match[2] and not 1 <= int(match[2]) <= MAX_PORT:
        raise ValueError(f"The URL's port must be between 1 and {MAX_PORT}.")


def check_proxied_url(url: str) -> None:
    """Raise ValueError if a proxy that is given an address could send the request to another site at that address.

    Outside a tunnel, a proxy replaces the Host header with the address (RFC 9112, section 3.2.2).
    """
    if url.startswith("http://") and not is_address(urlsplit(url).hostname or ""):
        raise ValueError(
            "The proxy would drop the URL's host name. Use https://. "
            "If the proxy refuses internal addresses itself, you can set egress_proxy_resolves instead."
        )


def is_address(host: str) -> bool:
    """Whether a resolver could read the host as an IP address, in any notation."""
    return ":" in host or _NUMERIC_HOST.fullmatch(host) is not None


def is_valid_host(host: str) -> bool:
    """Whether the host is a DNS name, or an IP address in its standard notation."""
    if not is_address(host):
        return len(host) <= MAX_HOST_CHARACTERS and all(map(_LABEL.fullmatch, host.split(".")))
    try:
        ip_address(host.strip("[]"))
    except ValueError:
        return False
    return True


def is_refused(address: Address, allowed: Sequence[Network] = (), denied: Sequence[Network] = ()) -> bool:
    """Whether the address, or an IPv4 address embedded in it, is denied or is neither public nor allowed."""
    if isinstance(address, IPv6Address) and address.scope_id is not None:
        return True  # A scoped address belongs to a link, not to a network that could be allowed.
    return any(
        any(target in network or _LOOPBACK_FOR.get(target, target) in network for network in denied)
        or not (_is_public(target) or any(target in network for network in allowed))
        for target in _targets(address)
    )


def _is_public(address: Address) -> bool:
    if isinstance(address, IPv6Address) and address not in _GLOBAL_UNICAST:
        return address in _NAT64  # The embedded IPv4 address decides.
    return not any(address in block for block in _SPECIAL)


def _targets(address: Address) -> Iterator[Address]:
    """Yield every address that a packet for `address` can end up at."""
    if isinstance(address, IPv4Address):
        yield address
        return
    yield address.ipv4_mapped or address
    if address in _NAT64 or address in _LOCAL_NAT64 or (address in _IPV4_COMPATIBLE and int(address) > 1):
        yield IPv4Address(int(address) & 0xFFFF_FFFF)
    if address.sixtofour:
        yield address.sixtofour
    yield from address.teredo or ()


def alternate_families(addresses: Iterable[str]) -> list[str]:
    """Alternate IPv4 and IPv6 addresses, so that a broken family cannot crowd out the other."""
    families: dict[bool, list[str]] = {}
    for address in addresses:
        families.setdefault(":" in address, []).append(address)
    return [address for pair in zip_longest(*families.values()) for address in pair if address]


class _Vetted(NamedTuple):
    """A host's allowed addresses, and its first address, allowed or not."""

    allowed: list[str]
    first: str


class Resolver:
    """Resolves hosts to vetted addresses, and shares its threads fairly between tenants.

    `getaddrinfo` cannot be cancelled, so a hanging lookup keeps its thread. A tenant therefore gets at most as many of
    the shared threads as it leaves free. Names that were slow last time can use only half of the shared threads.
    Without a free thread, a name's recent addresses are used.
    A slow name also gets its recent addresses, while its lookup refreshes them in the background.
    A lookup waits `queue_timeout_s` for a thread, then `timeout_s` for the result.
    """

    def __init__(
        self, allowed: Sequence[Network], denied: Sequence[Network], *, queue_timeout_s: float, timeout_s: float
    ) -> None:
        self._allowed, self._denied = allowed, denied
        self._queue_timeout_s, self._timeout_s = queue_timeout_s, timeout_s
        self._threads = 0  # An executor's threads would delay the process's exit while a lookup hangs.
        self._lookups = SimpleQueue[tuple[str, Future[_Vetted]] | None]()
        self._running: dict[_Query, asyncio.Future[_Vetted]] = {}
        self._queues = WeakValueDictionary[tuple[str, bool], asyncio.Lock]()  # by tenant and whether the name is slow
        self._is_slow = Cache[_Query, bool](entries=10_000, ttl_s=600, clock=time.monotonic)
        self._recent = Cache[_Query, _Vetted](entries=10_000, ttl_s=600, clock=time.monotonic)

    async def resolve(self, tenant: str, host: str) -> list[str]:
        """Return the host's allowed addresses, at least one and at most MAX_ADDRESSES.

        Raises AddressRefused, ResolverBusy, socket.gaierror, or an OSError in OUT_OF_RESOURCES.
        """
        try:
            vetted = self._vet([host]) if is_address(host) else await self._look_up((tenant, host))
        except (OSError, UnicodeError) as error:
            if isinstance(error, ResolverBusy) or getattr(error, "errno", None) in OUT_OF_RESOURCES:
                raise
            vetted = None
        if vetted is None:
            raise socket.gaierror(socket.EAI_FAIL, "Cannot resolve the name.")
        if vetted.allowed:
            return vetted.allowed
        raise AddressRefused(
            f"The address {vetted.first} is not allowed. Check the URL. "
            "If all tenants may reach that address, add it to allowed_cidrs, unless denied_cidrs has it."
        )

    def close(self) -> None:
        """Let the threads end after their lookups, without waiting for them."""
        for _ in range(self._threads):
            self._lookups.put(None)
        self._threads = 0

    def _serve(self) -> None:
        for host, lookup in iter(self._lookups.get, None):
            try:
                lookup.set_result(self._vet(_getaddrinfo(host)))
            except Exception as error:  # noqa: BLE001 - the caller handles it
                lookup.set_exception(error)

    def _vet(self, addresses: Sequence[str]) -> _Vetted:
        if not addresses:
            raise socket.gaierror
        allowed = filter(self._is_allowed, alternate_families(addresses)[:MAX_VETTED_ADDRESSES])
        return _Vetted(list(islice(allowed, MAX_ADDRESSES)), addresses[0])

    def _is_allowed(self, address: str) -> bool:
        try:
            return not is_refused(ip_address(address), self._allowed, self._denied)
        except ValueError:
            return False

    async def _look_up(self, query: _Query) -> _Vetted:
        recent = self._recent.peek(query)
        wait_s = min(self._queue_timeout_s, USE_RECENT_AFTER_S) if recent else self._queue_timeout_s
        try:
            async with asyncio.timeout(wait_s):
                await self._wait_for_thread(query)
        except TimeoutError:
            if recent := self._recent.peek(query) or recent:  # Another attempt may have looked the name up meanwhile.
                return recent
            raise ResolverBusy from None
        if query not in self._running:
            started_s, lookup = time.monotonic(), Future[_Vetted]()
            if len(self._running) >= self._threads:
                try:
                    threading.Thread(target=self._serve, name="postseal-lookup", daemon=True).start()
                except RuntimeError:  # The process has reached its limit on threads.
                    raise ResolverBusy from None
                self._threads += 1
            self._running[query] = asyncio.wrap_future(lookup)
            self._running[query].add_done_callback(lambda _: self._on_done(query, started_s))
            self._lookups.put((query[1], lookup))
        if recent and self._is_slow.peek(query):
            return recent
        async with asyncio.timeout(self._timeout_s):
            return await wait_shared(self._running[query])  # Other attempts may wait for the same lookup.

    async def _wait_for_thread(self, query: _Query) -> None:
        """Only the head of a queue watches the running lookups. Waking all attempts would take quadratic time."""
        if query in self._running:
            return
        async with self._queues.setdefault((query[0], bool(self._is_slow.peek(query))), asyncio.Lock()):
            while query not in self._running and not self._has_thread(query):
                await asyncio.wait(self._running.values(), return_when=asyncio.FIRST_COMPLETED)

    def _has_thread(self, query: _Query) -> bool:
        shared = SHARED_THREADS // 2 if self._is_slow.peek(query) else SHARED_THREADS
        used = sum(tenant == query[0] for tenant, _ in self._running)
        free = (shared if used else MAX_THREADS) - len(self._running)
        return used < free

    def _on_done(self, query: _Query, started_s: float) -> None:
        lookup = self._running.pop(query)
        self._is_slow.put(query, time.monotonic() - started_s >= min(SLOW_LOOKUP_S, self._timeout_s))
        if lookup.cancelled() or lookup.exception() or not lookup.result().allowed:
            self._recent.discard(query)
        else:
            self._recent.put(query, lookup.result())


def _getaddrinfo(host: str) -> list[str]:
    # AI_ADDRCONFIG omits an IP version that the machine has only on its loopback interface.
    flags = 0 if host.removesuffix(".").rpartition(".")[2] == "localhost" else socket.AI_ADDRCONFIG
    # `socket.getaddrinfo` holds the GIL three times as long, to convert two numbers of each result to enums.
    infos = _socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=flags)
    # The fourth item of an IPv6 socket address is its scope id, which vetting must see.
    return [f"{address[0]}%{address[-1]}" if any(address[3:]) else str(address[0]) for *_, address in infos]


class AddressOrder:
    """Orders addresses so that failing ones come last. A failure affects only the requests to its own origin.

    A missing response counts as MAX_FAILURES failures. An error response counts as one, because it may be about one
    delivery. The count is capped at MAX_FAILURES, so that a recovered address is soon tried when the others fail too.
    CONTENT_STATUSES are capped one lower, so a first attempt prefers such an address to one without a response.
    """

    def __init__(self) -> None:
        self._ranks = Cache[Origin, tuple[int, float]](entries=10_000, ttl_s=FAILED_FOR_S, clock=time.monotonic)
        self._orders = Cache[frozenset[str], Sequence[str]](entries=10_000, ttl_s=86_400, clock=time.monotonic)

    def record(self, origin: Origin, address: str | None, status: int | None) -> None:
        """Record the status of a response, or None if there was none. An unknown address is ignored."""
        if address is None:
            return
        if status is not None and status < HTTPStatus.MULTIPLE_CHOICES:
            self._ranks.discard(origin._replace(address=address))
        else:
            limit = MAX_FAILURES - 1 if status in CONTENT_STATUSES else MAX_FAILURES
            count = min(self._rank(origin, address)[0] + 1, limit) if status else limit
            self._ranks.put(origin._replace(address=address), (count, time.monotonic()))

    def sort(self, origin: Origin, addresses: Sequence[str], attempt: int) -> list[str]:
        """Order addresses by their failures in a row, then by the time of their last failure.

        Equal addresses rotate, because a retry may come after the failure is forgotten.
        """
        # A retry does not prefer an address that answers with CONTENT_STATUSES, because it may refuse every request.
        limit = MAX_FAILURES if attempt == 1 else MAX_FAILURES - 1
        return sorted(self.rotate(addresses, attempt), key=partial(self._rank, origin, limit=limit))

    def rotate(self, addresses: Sequence[str], attempt: int) -> list[str]:
        """Start each attempt at the next address."""
        # A name server that rotates its answers would cancel out this rotation, so the order first seen is kept.
        key = frozenset(addresses)
        if len(addresses) > 1 and not self._orders.peek(key):
            self._orders.put(key, addresses)
        addresses, first = self._orders.peek(key) or addresses, (attempt - 1) % len(addresses)
        return [*addresses[first:], *addresses[:first]]

    def _rank(self, origin: Origin, address: str, limit: int = MAX_FAILURES) -> tuple[int, float]:
        count, failed_s = self._ranks.peek(origin._replace(address=address)) or (0, 0.0)
        return min(count, limit), failed_s
