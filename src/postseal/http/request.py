"""Reads a request: the client address, the relevant headers, and the body within limits of size, memory and time."""

import asyncio
import re
import time
from collections import Counter
from collections.abc import Callable, Iterable

from starlette.types import Receive, Scope

from postseal.errors import Reason, Refused, Unavailable
from postseal.limits import IpAddress, current_caller, parse_address, pause_if_busy, peer_key
from postseal.registry.authentication import LIMIT_SETS, Caller, caller_key
from postseal.settings import read_networks

UNKNOWN_PEER = "unknown"
SHARES = 8
MAX_NONCE_BYTES = 64
MIN_SHARE_BYTES = 2 * 1024 * 1024  # Twice the largest body.
UNCOUNTED_BYTES = 16 * 1024
"""Anonymous bodies bypass the budget if `max_bytes` is at most this. So a flood cannot block enrolment or sign-in."""
CONTAINER_BYTES = 200  # The memory of a decoded array or object.
ITEM_BYTES = 64  # The memory of any other decoded value.
MIN_DECODED_BODIES = 4  # A caller has room for this many decoded bodies, however many values they have.
ROOM_WAIT_S = 2.0  # How long a complete body waits until its decoded values fit.
ROOM_RETRY_S = 0.025
_WITH_PORT = re.compile(r"\A(?:([0-9.]+)|\[([^]]+)\]):[0-9]{1,5}\Z")
"""Some gateways append the client's port to its address."""
MAX_ECHOED_NAMES = 32
_QUERY_NAME = re.compile(rb"(?:\A|&)([A-Za-z]{1,32})=")
_QUERY_NONCE = re.compile(rb"(?:\A|&)nonce=([A-Za-z0-9]{1,%d})(?:&|\Z)" % MAX_NONCE_BYTES)


class TrustedProxies:
    """Networks whose X-Forwarded-For header is trusted. Raises StartupError for an invalid CIDR."""

    def __init__(self, cidrs: Iterable[str]) -> None:
        self._networks = read_networks("trusted_proxies", cidrs)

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
    """A memory budget for request bodies. Each client gets a share. New bodies can evict unfinished ones."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._share_bytes = max(limit_bytes // SHARES, MIN_SHARE_BYTES)
        self.used_bytes: dict[str, int] = {}
        self.unfinished: dict[Request, str] = {}  # The values are peer keys. The longest stalled body is first.

    def limits_of(self, caller: Caller | None, peer: str) -> dict[str, int]:
        """Return the byte limits that a body counts against, widest first. Anonymous clients have their own total."""
        total, share = self._limit_bytes, self._share_bytes
        if caller is None:
            return {"all anonymous": total, f"peer {peer_key(peer)}": share}
        # Each of a device's LIMIT_SETS has its own limit. Together they must not fill the tenant's share.
        own = max(share // (LIMIT_SETS + 1), MIN_SHARE_BYTES // 2) if caller.device else share * 3 // 4
        return {"all authenticated": total, caller.tenant: share, caller_key(caller): own}

    def reserve(self, limits: dict[str, int], size_bytes: int) -> bool:
        """Reserve bytes if they fit all `limits`, and return whether they did."""
        for name, limit in limits.items():
            if self.used_bytes.get(name, 0) + size_bytes > limit:
                return False
        for name in limits:
            self.used_bytes[name] = self.used_bytes.get(name, 0) + size_bytes
        return True

    def make_room(self, request: Request, size_bytes: int, body_bytes: int) -> None:
        """Evict other unfinished bodies until `size_bytes` more fit. `body_bytes` is the size of the whole new body.

        Bodies are ranked by the memory use of their tenant, then caller, then peer. So a stolen credential's bodies are
        evicted before a slow device's. Callers that use at most `body_bytes` are exempt, because equal bodies would
        otherwise evict each other.
        """
        used = Counter(self.used_bytes)
        rivals = [(each, (*each.limits, peer)) for each, peer in self.unfinished.items() if each is not request]
        peers = Counter[tuple[str, ...]]()
        for rival, names in rivals:
            peers[names] += rival.reserved_bytes
        ranks = {names: [*(used[name] for name in names[:-1]), size] for names, size in peers.items()}
        for rival, (*names, _) in sorted(rivals, key=lambda each: ranks[each[1]], reverse=True):
            full = [name for name, limit in request.limits.items() if self.used_bytes.get(name, 0) + size_bytes > limit]
            if not full:
                return
            if full[-1] in names and used[names[-1]] > body_bytes:
                rival.evict()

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
        self.action = "request"
        """The action under which a refusal is audited.

        Name the route only after the caller has paid permits. Refusals share an audit event only if their action is
        the same, so a caller could otherwise add events for every route without a rate limit.
        """
        self.caller: Caller | None = None  # Set once the request is authenticated.
        self.on_authenticated: list[Callable[[Caller], object]] = []
        self.tenant: str | None = None
        self.on_tenant: Callable[[str], None] | None = None
        self._receive = receive
        self._deadline = deadline
        self.has_late_body = deadline is not None  # Whether the body was still arriving when the request began.
        self._budget = budget
        self._timeout: asyncio.Timeout | None = None  # Set while the body is arriving.
        self.limits: dict[str, int] = {}
        self.reserved_bytes = self.declared_bytes = 0
        self._decoded: tuple[dict[str, int], int] | None = None  # The limits and the size from `reserve_decoded`.
        self.is_encoded = False
        self.nonce = self.query_names = b""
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
        if self.nonce and (in_query := _QUERY_NONCE.search(scope["query_string"])):
            names = dict.fromkeys(_QUERY_NAME.findall(scope["query_string"]))
            self.nonce, self.query_names = in_query[1], b",".join([*names][:MAX_ECHOED_NAMES])
        self.peer = proxies.peer(scope["client"][0] if scope["client"] else None, forwarded)
        self.credential = _bearer(authorizations[0]) if len(authorizations) == 1 else None
        media_type, separator, _ = (types[0] if len(types) == 1 else b"").partition(b";")
        self.media_type = media_type.strip().lower().decode("latin-1")
        self._has_type_parameter = bool(separator)

    def set_caller(self, caller: Caller) -> Caller:
        """Record the result of the request's first authentication, and return it."""
        self.caller = caller
        current_caller.set(caller_key(caller))
        self.set_tenant(caller.tenant)
        for callback in self.on_authenticated:
            callback(caller)
        return caller

    def set_tenant(self, tenant: str) -> None:
        """Count the connection as the tenant's, so that anonymous connections are closed before it."""
        self.tenant = tenant
        if self.on_tenant:
            self.on_tenant(tenant)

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
        if self._has_type_parameter:
            detail = "Content-Type must have no parameters. Remove `charset`, which many HTTP libraries add."
            raise BodyRefused(Reason.UNSUPPORTED_MEDIA_TYPE, detail)
        return await self._read_bounded(max_bytes)

    async def require_no_body(self) -> None:
        """Raise Refused for a body other than `{}`, `null` or the like, which libraries send for an empty one."""
        try:
            await self._read_bounded(len("null"))
        except BodyRefused as refused:
            if refused.reason is not Reason.BODY_TOO_LARGE:
                raise
            raise Refused(
                Reason.REQUEST_INVALID, "This request takes no body, so it has no filter or dry run."
            ) from None

    async def _read_bounded(self, max_bytes: int) -> bytes:
        if self.caller or max_bytes > UNCOUNTED_BYTES:
            self.limits = self._budget.limits_of(self.caller, self.peer)
        body = bytearray()
        if self._deadline is None:
            return await self._read_into(body, max_bytes)
        timeout = asyncio.timeout_at(self._deadline)
        try:
            async with timeout as self._timeout:
                return await self._read_into(body, max_bytes)
        except TimeoutError:
            if timeout.when() != self._deadline:  # `evict` has made the timeout expire early.
                raise _no_room() from None
            raise BodyRefused(Reason.REQUEST_TIMEOUT, "The body did not arrive in time.", bytes(body)) from None
        finally:
            self._timeout = None
            self._budget.unfinished.pop(self, None)

    async def reserve_decoded(self, body: bytes) -> None:
        """Wait for room to decode a JSON body, whose values can take forty times its size. Raises Unavailable.

        Decoded values count against separate limits, so they never prevent another body from being read.
        """
        size_bytes = CONTAINER_BYTES * (body.count(b"[") + body.count(b"{")) + ITEM_BYTES * body.count(b",")
        if size_bytes <= UNCOUNTED_BYTES:
            return
        limits = {f"decoded {name}": limit for name, limit in self.limits.items()}
        size_bytes = min(size_bytes, min(limits.values()) // MIN_DECODED_BODIES)
        give_up_s = time.monotonic() + ROOM_WAIT_S
        while not self._budget.reserve(limits, size_bytes):
            if time.monotonic() >= give_up_s:
                raise _no_room()
            await asyncio.sleep(ROOM_RETRY_S)
        self._decoded = limits, size_bytes

    def release(self) -> None:
        """Return the body's memory to the budget."""
        self._budget.release(self.limits, self.reserved_bytes)
        self.reserved_bytes = 0
        if self._decoded:
            self._budget.release(*self._decoded)
            self._decoded = None

    def evict(self) -> None:
        """Release an unfinished body, and make `read_body` raise Unavailable unless the rest has just arrived."""
        self.release()
        if self._timeout and not self._timeout.expired():
            self._timeout.reschedule(0)

    async def _read_into(self, body: bytearray, max_bytes: int) -> bytes:
        budget = self._budget
        while True:
            message = await self._receive()
            if message["type"] == "http.disconnect":
                raise asyncio.CancelledError
            body += message["body"]
            if len(body) > max_bytes:
                raise _too_large(max_bytes, bytes(body[:max_bytes]))
            if not budget.reserve(self.limits, len(body) - self.reserved_bytes):
                if self.caller:
                    await pause_if_busy(self.caller.tenant)
                    budget.make_room(self, len(body) - self.reserved_bytes, max(len(body), self.declared_bytes))
                if not budget.reserve(self.limits, len(body) - self.reserved_bytes):
                    raise _no_room()
            self.reserved_bytes = len(body)
            if not message["more_body"]:
                return bytes(body)
            if self.caller:
                budget.unfinished[self] = budget.unfinished.pop(self, None) or peer_key(self.peer)


def _bearer(authorization: bytes) -> str | None:
    scheme, _, credential = authorization.partition(b" ")
    if scheme.lower() != b"bearer" or not authorization.isascii():
        return None
    return credential.strip(b" ").decode("ascii") or None


def _no_room() -> Unavailable:
    # Not a BodyRefused, because auditing it would add a commit per request under overload.
    return Unavailable("Too many request bodies are in flight. Retry later.", is_excess=True)


def _too_large(max_bytes: int, received: bytes = b"") -> BodyRefused:
    return BodyRefused(Reason.BODY_TOO_LARGE, f"The body must be at most {max_bytes} bytes.", received)
