"""Reads a request: the client address, the relevant headers, and the body within limits of size, memory and time."""

import asyncio
import ipaddress
import re
from collections.abc import Callable, Iterable

from starlette.types import Message, Receive, Scope

from postseal.errors import Reason, Refused, StartupError, Unavailable
from postseal.limits import IpAddress, parse_address, peer_key
from postseal.registry.authentication import VerifiedIdentity, caller_key

UNKNOWN_PEER = "unknown"
SHARES = 8
MAX_NONCE_BYTES = 64
MIN_SHARE_BYTES = 2 * 1024 * 1024  # Twice the largest body.
UNCOUNTED_BYTES = 16 * 1024
"""Anonymous bodies with at most this limit bypass the budget, so that a neighbour cannot block enrolment or sign-in."""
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
        if not forwarded or not self._networks or not self._trusts(parse_address(socket_peer)):
            return socket_peer
        for hop in reversed(b",".join(forwarded).decode("latin-1").split(",")):
            address = parse_address(_WITH_PORT.sub(r"\1\2", hop.strip(" \t")))
            if address is None:
                return socket_peer
            if not self._trusts(address):
                return str(address)
        return socket_peer

    def _trusts(self, address: IpAddress | None) -> bool:
        return address is not None and any(address in network for network in self._networks)


class InvalidRequest(Refused):
    """The request is not valid HTTP, or exceeds a limit on its framing."""

    def __init__(self, detail: str, status: int = 400) -> None:
        super().__init__(Reason.REQUEST_INVALID, detail)
        self.status = status


class BodyRefused(Refused):
    """The body was refused. `received` holds the bytes read so far, up to the size limit."""

    def __init__(self, reason: Reason, detail: str, received: bytes = b"") -> None:
        super().__init__(reason, detail)
        self.received = received


class BodyBudget:
    """A memory budget for request bodies. Each client gets a share, so unfinished bodies cannot block other clients."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._share_bytes = max(limit_bytes // SHARES, MIN_SHARE_BYTES)
        self.used_bytes: dict[str, int] = {}

    def limits_of(self, caller: VerifiedIdentity | None, peer: str) -> dict[str, int]:
        """Return the byte limits that a body counts against, by name. Anonymous clients have a separate total."""
        total, share = self._limit_bytes, self._share_bytes
        if caller is None:
            return {"all anonymous": total, f"peer {peer_key(peer)}": share}
        return {"all authenticated": total, caller.tenant: share, caller_key(caller): share * 3 // 4}

    def reserve(self, limits: dict[str, int], size_bytes: int) -> bool:
        """Reserve bytes if they fit all `limits`, and return whether they did."""
        for name, limit in limits.items():
            if self.used_bytes.get(name, 0) + size_bytes > limit:
                return False
        for name in limits:
            self.used_bytes[name] = self.used_bytes.get(name, 0) + size_bytes
        return True

    def release(self, limits: dict[str, int], size_bytes: int) -> None:
        """Return reserved bytes to the budget."""
        for name in limits:
            if remaining := self.used_bytes.pop(name, 0) - size_bytes:
                self.used_bytes[name] = remaining


class Request:
    """One request. A repeated Authorization or Content-Type header counts as missing.

    `deadline` is the event loop time by which the body must arrive, or None if it has arrived.
    """

    def __init__(
        self, scope: Scope, receive: Receive, proxies: TrustedProxies, budget: BodyBudget, deadline: float | None
    ) -> None:
        self.scope = scope
        self.path: dict[str, str] = {}
        self.route = ""  # The template of a path that has parameters.
        self.caller: VerifiedIdentity | None = None  # Set once the request is authenticated.
        self.on_authenticated: list[Callable[[VerifiedIdentity], None]] = []
        self._receive = receive
        self.deadline = deadline
        self._budget = budget
        self._limits: dict[str, int] = {}
        self._reserved_bytes = self.declared_bytes = 0
        self.is_encoded = False
        self.nonce = b""
        authorizations: list[bytes] = []
        types: list[bytes] = []
        forwarded: list[bytes] = []
        for name, value in scope["headers"]:
            if name == b"authorization":
                authorizations.append(value)
            elif name == b"content-type":
                types.append(value)
            elif name == b"content-length":
                self.declared_bytes = int(value)
            elif name == b"content-encoding" or (name == b"transfer-encoding" and value.strip().lower() != b"chunked"):
                self.is_encoded = True
            elif name == b"x-forwarded-for":
                forwarded.append(value)
            elif name == b"postseal-nonce" and value.isalnum() and len(value) <= MAX_NONCE_BYTES:
                self.nonce = value
        self.peer = proxies.peer(scope["client"][0] if scope["client"] else None, forwarded)
        self.credential = _bearer(authorizations[0]) if len(authorizations) == 1 else None
        self.media_type = types[0].strip().lower().decode("latin-1") if len(types) == 1 else None

    def set_caller(self, caller: VerifiedIdentity) -> VerifiedIdentity:
        """Record the result of the request's first authentication, and return it."""
        self.caller = caller
        for callback in self.on_authenticated:
            callback(caller)
        return caller

    async def read_body(self, media_type: str, max_bytes: int) -> bytes:
        """Read the whole body, which counts against the caller's memory budget until `release`.

        Raises BodyRefused, or Unavailable if the budget is exhausted.
        """
        if self.declared_bytes > max_bytes:
            raise _too_large(max_bytes)
        if self.is_encoded:
            raise BodyRefused(Reason.UNSUPPORTED_MEDIA_TYPE, "Content encodings are not supported.")
        if self.media_type != media_type:
            raise BodyRefused(Reason.UNSUPPORTED_MEDIA_TYPE, f"Content-Type must be {media_type}.")
        if self.caller or max_bytes > UNCOUNTED_BYTES:
            self._limits = self._budget.limits_of(self.caller, self.peer)
        body, has_more = bytearray(), True
        while has_more:
            message = await (self._receive() if self.deadline is None else self._receive_in_time(body))
            if message["type"] == "http.disconnect":
                raise asyncio.CancelledError
            part, has_more = message["body"], message["more_body"]
            if len(body) + len(part) > max_bytes:
                raise _too_large(max_bytes, bytes(body + part)[:max_bytes])
            if not self._budget.reserve(self._limits, len(part)):
                # Not a BodyRefused, because auditing it would add a commit per request under overload.
                raise Unavailable("Too many request bodies are in flight. Retry later.")
            self._reserved_bytes += len(part)
            body += part
        return bytes(body)

    def release(self) -> None:
        """Return the body's size to the memory budget."""
        self._budget.release(self._limits, self._reserved_bytes)

    async def _receive_in_time(self, received: bytearray) -> Message:
        try:
            async with asyncio.timeout_at(self.deadline):
                return await self._receive()
        except TimeoutError:
            raise BodyRefused(Reason.REQUEST_TIMEOUT, "The body did not arrive in time.", bytes(received)) from None


def _bearer(authorization: bytes) -> str | None:
    scheme, _, credential = authorization.partition(b" ")
    if scheme.lower() != b"bearer" or not authorization.isascii():
        return None
    return credential.strip(b" ").decode("ascii") or None


def _too_large(max_bytes: int, received: bytes = b"") -> BodyRefused:
    return BodyRefused(Reason.BODY_TOO_LARGE, f"The body must be at most {max_bytes} bytes.", received)
