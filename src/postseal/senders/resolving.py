"""From a destination's host to addresses that may be connected to, and no way around them.

1. a name is looked up once for a new connection, in bounded time, in one of the threads that its tenant may have
2. the addresses that are allowed are used, the others are not
3. the connection is made to those addresses; whatever is connected to passes the same rule once more

An address that stands in the URL itself is vetted and not looked up; what only the system reads as one is refused.

Nothing is looked up again between 2 and 3, and a failure on the way refuses.
"""

import asyncio
import errno
import socket
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

from postseal.remembered import Remembered
from postseal.senders.addresses import Network, ends_in_a_number, refused

MAX_LOOKUP_THREADS = 64
"""How many names may be looked up at once. The system's look-up cannot be cut off; one that hangs keeps its thread."""
MAX_THREADS_OF_A_TENANT = 8
"""So that seven tenants whose name servers hang leave threads to all others."""
SLOW_S = 2.0
"""A name is slow if its latest look-up took this long."""
FALLBACK_AFTER_S = 0.25
REMEMBERED_FOR_S = 600.0
REMEMBERED_NAMES = 10_000
OUT_OF_RESOURCES = {errno.EMFILE, errno.ENFILE, errno.ENOBUFS, errno.ENOMEM}

AddressInfo = tuple[int, int, int, str, Any]
"""Family, type, protocol, canonical name, socket address: as `socket.getaddrinfo` gives them."""
LookUp = Callable[[str, int], Awaitable[Sequence[AddressInfo]]]
"""The addresses of a host and port, in bounded time. Raises OSError, and LookUpNotBegun."""

asking_tenant: ContextVar[str] = ContextVar("asking_tenant", default="")
"""Whose mail a look-up is for, which is of no interest to other ones than the system's."""

_Asked = tuple[str, str, int]
"""Tenant, host and port."""


class AddressRefused(OSError):
    """Nothing may be sent there. An OSError, as what makes connections expects."""


class LookUpNotBegun(OSError):
    """No thread was free for a look-up, so that nobody was asked: a shortage of ours."""


class SystemLookUp:
    """Asks the operating system, in threads of its own, of which each tenant has at most MAX_THREADS_OF_A_TENANT.

    For one name of a tenant at most one of them works at a time, however often it is asked for. A look-up waits for its
    thread for `begin_s`, and from then on for `timeout_s`; one that hangs keeps its thread until the system gives up.

    Slow names get only half of the threads. Names that have just begun to hang can still take all threads of their
    tenant. Its other names then use their recent addresses, which the caller vets like new ones.
    """

    def __init__(self, *, begin_s: float = 5.0, timeout_s: float = 5.0) -> None:
        self._begin_s = begin_s
        self._timeout_s = timeout_s
        self._threads = ThreadPoolExecutor(MAX_LOOKUP_THREADS, "postseal-lookup")
        self._asked: dict[_Asked, asyncio.Future[list[AddressInfo]]] = {}
        self._is_slow: Remembered[_Asked, bool] = Remembered(
            entries=REMEMBERED_NAMES, ttl_s=REMEMBERED_FOR_S, clock=time.monotonic
        )
        self._recent: Remembered[_Asked, list[AddressInfo]] = Remembered(
            entries=REMEMBERED_NAMES, ttl_s=REMEMBERED_FOR_S, clock=time.monotonic
        )

    async def __call__(self, host: str, port: int) -> Sequence[AddressInfo]:
        """See `LookUp`."""
        asked = (asking_tenant.get(), host, port)
        recent = self._recent.peek(asked)
        try:
            async with asyncio.timeout(min(self._begin_s, FALLBACK_AFTER_S) if recent else self._begin_s):
                while asked not in self._asked and not self._has_thread(asked):
                    await asyncio.wait(self._asked.values(), return_when=asyncio.FIRST_COMPLETED)
        except TimeoutError:
            if recent:
                return recent
            if self._is_slow.peek(asked):
                raise
            raise LookUpNotBegun("no thread was free for the look-up") from None
        answer = self._asked.get(asked) or self._begin(asked)
        async with asyncio.timeout(self._timeout_s):
            # Whoever is cancelled leaves alone; others may wait for the same answer.
            return await asyncio.shield(answer)

    def close(self) -> None:
        """Ask no more. A look-up that hangs ends by itself."""
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _has_thread(self, asked: _Asked) -> bool:
        share = 0.5 if self._is_slow.peek(asked) else 1
        of_tenant = sum(other[0] == asked[0] for other in self._asked)
        # A tenant without any thread does not compete with the slow names of other tenants.
        most = MAX_LOOKUP_THREADS * (share if of_tenant else 1)
        return of_tenant < MAX_THREADS_OF_A_TENANT * share and len(self._asked) < most

    def _begin(self, asked: _Asked) -> "asyncio.Future[list[AddressInfo]]":
        _, host, port = asked
        began_s = time.monotonic()
        answer = asyncio.get_running_loop().run_in_executor(self._threads, _ask, host, port)
        self._asked[asked] = answer
        answer.add_done_callback(lambda done: self._forget(asked, done, began_s))
        return answer

    def _forget(self, asked: _Asked, done: "asyncio.Future[list[AddressInfo]]", began_s: float) -> None:
        del self._asked[asked]
        self._is_slow.remember(asked, time.monotonic() - began_s >= min(SLOW_S, self._timeout_s))
        if done.cancelled() or done.exception() is not None:
            self._recent.forget(asked)
        else:
            self._recent.remember(asked, done.result())


class VettedResolver:
    """Gives addresses that may be sent to, or none."""

    def __init__(self, allowed: Sequence[Network], look_up: LookUp, denied: Sequence[Network] = ()) -> None:
        self._allowed = allowed
        self._denied = denied
        self._look_up = look_up

    async def resolve(self, host: str, port: int) -> Sequence[AddressInfo]:
        """The addresses of `host` that may be connected to, at least one.

        Raises AddressRefused if all are refused, socket.gaierror if there is none, and another OSError where it was not
        looked up for want of threads or descriptors.
        """
        infos = written_address(host, port) or await self._look_up_or_none(host, port)
        if not infos:
            raise socket.gaierror(socket.EAI_NONAME, "the name has no address")
        good = [info for info in infos if not self._is_refused(info)]
        if not good:
            raise self._refusal(infos[0])
        return good

    async def _look_up_or_none(self, host: str, port: int) -> Sequence[AddressInfo]:
        try:
            return await self._look_up(host, port)
        except (OSError, UnicodeError) as error:
            if is_shortage(error):
                raise
            # Too slow, not there, or no name at all.
            raise socket.gaierror(socket.EAI_FAIL, "the name cannot be looked up") from None

    def open_socket(self, info: AddressInfo) -> socket.socket:
        """A socket for a connection to that address. Raises AddressRefused, OSError."""
        if self._is_refused(info):
            raise self._refusal(info)
        family, kind, protocol, *_ = info
        return socket.socket(family, kind, protocol)

    def _is_refused(self, info: AddressInfo) -> bool:
        family, *_, where = info
        try:
            if family == socket.AF_INET6:
                scope = where[3]
                return scope != 0 or refused(IPv6Address(where[0]), self._allowed, self._denied)
            return family != socket.AF_INET or refused(IPv4Address(where[0]), self._allowed, self._denied)
        except (ValueError, IndexError):
            return True

    def _refusal(self, info: AddressInfo) -> AddressRefused:
        return AddressRefused(
            f"The address {info[-1][0]} is not allowed. Allow it with allowed_cidrs, unless denied_cidrs has it."
        )


def is_shortage(error: Exception) -> bool:
    """Whether it says that this process lacks threads, descriptors or memory, and nothing about a receiver."""
    return isinstance(error, LookUpNotBegun) or (isinstance(error, OSError) and error.errno in OUT_OF_RESOURCES)


def written_address(host: str, port: int) -> Sequence[AddressInfo]:
    """The address that `host` itself is, or nothing if it is a name. Raises AddressRefused."""
    try:
        address = ip_address(host)
    except ValueError:
        if ends_in_a_number(host):
            raise AddressRefused(
                "The host is an unusual form of an address. Write it as four decimal numbers."
            ) from None
        return []
    family, rest = (socket.AF_INET, ()) if address.version == 4 else (socket.AF_INET6, (0, 0))  # noqa: PLR2004 - IPv4
    return [(family, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (str(address), port, *rest))]


def _ask(host: str, port: int) -> list[AddressInfo]:
    return list(socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_ADDRCONFIG))
