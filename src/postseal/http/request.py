"""Reads a request: the client address, the relevant headers, and the body within limits of size, memory and time."""

import asyncio
import ipaddress
import re
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from starlette.types import Message, Receive, Scope

from postseal.errors import PostsealError, Reason, Refused, StartupError, Unavailable
from postseal.registry.authentication import VerifiedIdentity, caller_key

IpAddress = ipaddress.IPv4Address | ipaddress.IPv6Address

# Keys of the ASGI request state.
CALLER = "postseal.caller"  # The authenticated identity.
BODY_DEADLINE = "postseal.body_deadline"  # In event loop time; None if the body has already arrived.
DISCONNECTED = "postseal.disconnected"  # Set before the handler is cancelled.

UNKNOWN_PEER = "unknown"
SHARES = 8
MIN_SHARE_BYTES = 2 * 1024 * 1024  # Twice the largest body.
_WITH_PORT = re.compile(r"\A(?:([0-9.]+)|\[([^]]+)\]):[0-9]{1,5}\Z")
"""Some gateways append the client's port to its address."""


class TrustedProxies:
    """Networks whose X-Forwarded-For header is trusted. Raises StartupError for an invalid CIDR."""

    def __init__(self, cidrs: Iterable[str]) -> None:
        try:
            self._networks = [ipaddress.ip_network(cidr) for cidr in cidrs]
        except ValueError as error:
            raise StartupError(f"setting trusted_proxies is not valid: {error}") from None

    def peer(self, socket_peer: str | None, forwarded: list[bytes]) -> str:
        """Return the rightmost X-Forwarded-For hop that is not a trusted proxy.

        The client controls everything left of that hop. Falls back to the socket's peer if that peer is not trusted,
        a hop is malformed, or all hops are trusted.
        """
        if socket_peer is None:
            return UNKNOWN_PEER
        if not forwarded or not self._networks or not self._trusts(_address(socket_peer)):
            return socket_peer
        for hop in reversed(b",".join(forwarded).decode("latin-1").split(",")):
            address = _address(_WITH_PORT.sub(r"\1\2", hop.strip(" \t")))
            if address is None:
                return socket_peer
            if not self._trusts(address):
                return str(address)
        return socket_peer

    def _trusts(self, address: IpAddress | None) -> bool:
        return address is not None and any(address in network for network in self._networks)


def _address(text: str) -> IpAddress | None:
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return None
    if isinstance(address, ipaddress.IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


@dataclass(frozen=True, slots=True)
class Head:
    """The client address and the headers that the service uses."""

    peer: str
    credential: str | None
    media_type: bytes | None
    """In lower case."""
    encoded: bool
    """Whether the body has an encoding other than chunked."""
    declared_bytes: int
    """Content-Length, or 0 if absent."""


def read_head(scope: Scope, proxies: TrustedProxies) -> Head:
    """Parse the headers. A repeated Authorization or Content-Type header counts as missing."""
    authorizations: list[bytes] = []
    types: list[bytes] = []
    forwarded: list[bytes] = []
    encoded = False
    declared_bytes = 0
    for name, value in scope["headers"]:
        match name:
            case b"authorization":
                authorizations.append(value)
            case b"content-type":
                types.append(value)
            case b"content-length":
                declared_bytes = int(value)
            case b"content-encoding":
                encoded = True
            case b"transfer-encoding":
                encoded = encoded or value.strip().lower() != b"chunked"
            case b"x-forwarded-for":
                forwarded.append(value)
            case _:
                pass
    client = scope["client"]
    return Head(
        proxies.peer(client[0] if client else None, forwarded),
        _bearer(authorizations[0]) if len(authorizations) == 1 else None,
        types[0].strip().lower() if len(types) == 1 else None,
        encoded,
        declared_bytes,
    )


def _bearer(authorization: bytes) -> str | None:
    scheme, _, credential = authorization.partition(b" ")
    if scheme.lower() != b"bearer" or not authorization.isascii():
        return None
    return credential.strip(b" ").decode("ascii") or None


class BodyRefused(Refused):
    """The body was refused. `received` holds the bytes read so far, up to the size limit."""

    def __init__(self, reason: Reason, detail: str, received: bytes = b"") -> None:
        super().__init__(reason, detail)
        self.received = received


class ClientGone(PostsealError):
    """The client disconnected before the request was complete."""


class BodyBudget:
    """A memory budget for request bodies. Each holder gets a share, so unfinished bodies cannot block other clients."""

    def __init__(self, limit_bytes: int) -> None:
        self.free_bytes = limit_bytes
        self.share_bytes = max(limit_bytes // SHARES, MIN_SHARE_BYTES)
        self.held_by: Counter[str] = Counter()

    def of(self, holder: str) -> "Holding":
        """Return the share of a network peer."""
        return Holding(self, {holder: self.share_bytes})

    def of_caller(self, caller: VerifiedIdentity) -> "Holding":
        """Return the share of the caller's tenant. One caller can use three quarters of it."""
        return Holding(self, {caller.tenant: self.share_bytes, caller_key(caller): self.share_bytes * 3 // 4})


@dataclass(frozen=True, slots=True)
class Holding:
    """One holder's share of the memory budget."""

    all: BodyBudget
    limits: dict[str, int]
    """The bytes count for each of these holders, up to its limit."""

    def take(self, size_bytes: int) -> bool:
        """Reserve bytes and return whether they fit."""
        if size_bytes > self.all.free_bytes:
            return False
        if any(self.all.held_by[holder] + size_bytes > limit for holder, limit in self.limits.items()):
            return False
        self._count(size_bytes)
        return True

    def release(self, size_bytes: int) -> None:
        """Return reserved bytes to the budget."""
        self._count(-size_bytes)

    def _count(self, size_bytes: int) -> None:
        self.all.free_bytes -= size_bytes
        for holder in self.limits:
            self.all.held_by[holder] += size_bytes
            if not self.all.held_by[holder]:
                del self.all.held_by[holder]


async def receive_body(
    scope: Scope, receive: Receive, head: Head, *, media_type: bytes, cap_bytes: int, held: Holding
) -> bytes:
    """Read the whole body and reserve its size in `held`. The caller must release it.

    Raises BodyRefused, ClientGone, or Unavailable if the budget is exhausted. Nothing stays reserved after an error.
    """
    if head.declared_bytes > cap_bytes:
        raise _too_large(cap_bytes)
    if head.encoded:
        raise BodyRefused(Reason.UNSUPPORTED_MEDIA_TYPE, "Content encodings are not supported.")
    if head.media_type != media_type:
        raise BodyRefused(Reason.UNSUPPORTED_MEDIA_TYPE, f"Content-Type must be {media_type.decode()}.")
    body = bytearray()
    try:
        deadline, has_more = scope["state"].get(BODY_DEADLINE), True
        while has_more:
            message = await receive() if deadline is None else await _receive_before(deadline, receive, body)
            if message["type"] == "http.disconnect":
                raise ClientGone
            part, has_more = message["body"], message["more_body"]
            if len(body) + len(part) > cap_bytes:
                raise _too_large(cap_bytes, bytes(body + part)[:cap_bytes])
            if not held.take(len(part)):
                # Not a BodyRefused, because auditing it would add a commit per request under overload.
                raise Unavailable("Too many request bodies are in flight. Retry later.")
            body += part
    except BaseException:
        held.release(len(body))
        raise
    return bytes(body)


async def _receive_before(deadline: float, receive: Receive, received: bytearray) -> Message:
    try:
        async with asyncio.timeout_at(deadline):
            return await receive()
    except TimeoutError:
        raise BodyRefused(Reason.REQUEST_TIMEOUT, "The body did not arrive in time.", bytes(received)) from None


def _too_large(cap_bytes: int, received: bytes = b"") -> BodyRefused:
    return BodyRefused(Reason.BODY_TOO_LARGE, f"The body must be at most {cap_bytes} bytes.", received)
