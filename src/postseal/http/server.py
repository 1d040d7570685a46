"""Serves HTTP on uvicorn, and limits what a connection can cost. Only a firewall can limit the rate of connections.

`listening` runs the server. An `HttpConnection` sits between the socket and uvicorn's protocol, and uses only the
asyncio and ASGI interfaces. It passes on one request at a time, rejects oversized and ambiguous requests, closes
connections of slow clients, and cancels the handler when the client disconnects. It parses input in *rounds* of
STEPS_PER_ROUND steps, and lets other connections run between rounds. `request.py` limits body sizes, and holds the
bodies' memory budget.
"""

import asyncio
import errno
import math
import os
import re
import socket
import struct
import time
from collections import Counter, OrderedDict
from collections.abc import AsyncGenerator, Callable, Collection, Generator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from email.utils import formatdate
from functools import lru_cache, partial
from http import HTTPStatus
from typing import Any, cast

import httptools
import structlog
import uvicorn
from starlette.types import Message, Receive, Scope, Send
from uvicorn.protocols.http.auto import AutoHTTPProtocol

from postseal.correlation import new_correlation_id
from postseal.database.pool import UNKNOWN_TENANT
from postseal.delivery.destinations import MAX_TESTS
from postseal.errors import PORT_IN_USE, Reason, Refusal, Refused, StartupError
from postseal.http import responses
from postseal.http.app import App
from postseal.http.nats import NatsConsumer
from postseal.http.request import UNKNOWN_PEER, InvalidRequest, Request
from postseal.http.routing import Route
from postseal.limits import peer_key, wait_in_line
from postseal.logs import Throttle
from postseal.process import SPARE_DESCRIPTORS, file_share
from postseal.registry.authentication import caller_key
from postseal.service.compose import Service
from postseal.service.worker import worker_files
from postseal.settings import Settings
from postseal.tasks import watching
from postseal.wire.envelope import CLAIM_PATH

BACKLOG = 100  # With a long backlog, a new client waits seconds behind a flood of connections.
MAX_CONNECTIONS = 4000
MAX_CONSOLE_CONNECTIONS = 500  # In a flood, a client must sign in before this many newer connections arrive.
GRACE_S = 6.0  # For requests in flight at shutdown.
CANCEL_S = 1.0  # For handlers that are cancelled after the grace period.
ACCEPT_RETRY_S = 1.0
ACCEPT_PAUSE_S = 0.002

MAX_HEAD_BYTES = 16 * 1024  # For the request line, the headers and all chunk extensions together.
MAX_HEADERS = 64
MAX_PATH_ESCAPES = 16  # No route has percent escapes, and uvicorn is slow to decode them.
MAX_LENGTH_DIGITS = 20  # httptools allows any number of leading zeros, but `int` does not.
MAX_CHUNKS = 2048
STEPS_PER_ROUND = 32  # A socket read, a chunk's size line and a chunk's data are one step each, however small.
HEAD_BYTES_PER_STEP = 64  # Headers count by size, because paths, cookies and proxy hops are slow to decode.
MAX_PIPELINED_BYTES = 64 * 1024
READ_BYTES = 256 * 1024
READ_AHEAD_BYTES = 16 * 1024 * 1024  # Body bytes that all connections may read before handlers reserve memory.
MIN_READ_AHEAD_BYTES = 16 * 1024  # Must exceed 2 * MAX_CHUNKS: the CRLF after each chunk uses up read-ahead.
MAX_UNREAD = 128  # Connections per process with an unread response.
MAX_UNREAD_BYTES = 128 * 1024 * 1024  # The size of their responses. A single response may be larger.
MAX_EXCESS = 16  # Connections over the limit that stay open until the client has read the 503.
SHARES = 16  # A peer, a tenant, a caller or all anonymous clients may keep 1/SHARES of a full process's connections.
SAMPLED_CONNECTIONS = 32  # Enough to find a caller that has a large part of a peer's or a tenant's connections.
WRITE_BUFFER_BYTES = 16 * 1024
WRITE_PART_BYTES = 64 * 1024
IDLE_S = 20
EVICTABLE_S = 1.0  # Time to send a request before a full process may evict the connection.
UNREAD_S = 30.0
LINGER_S = 2.0
DISCARD_PAUSE_S = 0.05

_CONNECTION = "postseal.connection"
_REQUEST_LINE = re.compile(rb"(?:\r\n)?([a-z_-]+) ([!-~]+) http/1\.([01])\r\n")
_CONTENT_LENGTH = re.compile(rb"\ncontent-length:[ \t]*([0-9]+)")
_END_OF_UPGRADE = re.compile(rb"(\nupgrad)e", re.IGNORECASE)
_log = structlog.get_logger()


def bind(host: str, port: int, option: str = "--port") -> socket.socket:
    """Return a listening socket. Port 0 picks a free port. Raises StartupError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=BACKLOG)
    except OSError as error:
        # Python's message repeats the address, and resolver errors have no system error number.
        cause = os.strerror(code) if (code := error.errno or 0) >= 0 else "the host name cannot be resolved"
        advice = ". " + PORT_IN_USE.format(option=option) if code == errno.EADDRINUSE else ""
        raise StartupError(f"cannot listen on {host} port {port}: {cause}{advice}") from None


def address_of(listener: socket.socket) -> str:
    """Return the base URL of a listening socket."""
    host, port, *_ = listener.getsockname()
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


class _EmbeddedServer(uvicorn.Server):
    """Leaves signal handling to the caller."""

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        yield


class _FairAcceptor:
    """Accepts in small batches, with pauses in which the other processes accept from the same socket.

    Otherwise the first process to wake takes a whole burst, and keep-alive makes the imbalance permanent.
    A single process needs the batches too: uvloop accepts one connection per pass, which is too few under load.
    """

    def __init__(self, listener: socket.socket, make_protocol: Callable[[], asyncio.BaseProtocol]) -> None:
        self._listener = listener
        self._make_protocol = make_protocol
        self._loop = asyncio.get_running_loop()
        self._connecting: set[asyncio.Task[None]] = set()
        listener.settimeout(0)
        self._timer = self._loop.call_soon(self._accept, 0)

    async def close(self) -> None:
        self._timer.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        await asyncio.gather(*self._connecting)

    def _accept(self, accepted: int) -> None:
        self._loop.remove_reader(self._listener.fileno())
        # Batches grow while connections keep waiting, so the pauses barely limit the connection rate.
        batch, pause_s = min(1 + accepted // 8, SPARE_DESCRIPTORS // 4), ACCEPT_PAUSE_S
        try:
            for _ in range(batch):
                with suppress(ConnectionAbortedError):
                    task = self._loop.create_task(self._connect(self._listener.accept()[0]))
                    self._connecting.add(task)
                    task.add_done_callback(self._connecting.discard)
        except BlockingIOError:
            self._loop.add_reader(self._listener.fileno(), self._accept, 0)
            return
        except OSError as error:
            _log.error("cannot accept connections, retrying", error=error.strerror)
            pause_s = ACCEPT_RETRY_S
        self._timer = self._loop.call_later(pause_s, self._accept, accepted + batch)

    async def _connect(self, client: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._make_protocol, client)
        except OSError:
            client.close()


@asynccontextmanager
async def listening(service: Service, listener: socket.socket, *, routes: Sequence[Route] = ()) -> AsyncGenerator[None]:
    """Serve HTTP during the block. On exit, close `listener` and give requests in flight GRACE_S to finish.

    Other processes may accept from the same socket. The console passes its own `routes`.
    Without them, the API also consumes from NATS if `nats_url` is set.
    """
    max_connections = _max_connections(service.settings)
    if routes:
        max_connections = math.ceil(max_connections * MAX_CONSOLE_CONNECTIONS / MAX_CONNECTIONS)
    app = App(service, routes)
    limiter = ConnectionLimiter(app, service.settings.receive_deadline_s, max_connections, is_console=bool(routes))
    config = uvicorn.Config(
        _return_to_connection,
        http=cast("type[asyncio.Protocol]", partial(HttpConnection, limiter)),
        ws="none",
        lifespan="off",
        interface="asgi3",
        log_config=None,
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        date_header=False,
        timeout_keep_alive=IDLE_S,
        timeout_graceful_shutdown=math.ceil(GRACE_S + CANCEL_S),
    )
    server = _EmbeddedServer(config)
    # uvicorn gets no socket. `_FairAcceptor` accepts the connections, and uvicorn only tracks and shuts them down.
    serving = asyncio.create_task(server.serve([]))
    make_protocol = partial(HttpConnection, limiter, config=config, server_state=server.server_state)
    acceptor = _FairAcceptor(listener, make_protocol)
    try:
        while not server.started:
            await asyncio.wait([serving], timeout=0.005)
            if serving.done():
                serving.result()
        url, key = service.settings.nats_url, service.nats_key
        consumer = NatsConsumer(app, service.authenticator, url, key) if url and key and not routes else None
        with watching(serving):
            async with consumer.running() if consumer else nullcontext():
                yield
    finally:
        await acceptor.close()
        server.should_exit = True
        service.waiting.waiters.end()
        service.pulling.end()
        abort = asyncio.get_running_loop().call_later(GRACE_S, limiter.abort_all)
        await asyncio.wait([serving])
        while limiter.connections:  # noqa: ASYNC110 - the last responses are still being read
            await asyncio.sleep(0.02)
        abort.cancel()


async def _return_to_connection(scope: Scope, receive: Receive, send: Send) -> None:
    """Serve as uvicorn's ASGI application: pass each parsed request to `HttpConnection.handle` of its connection."""
    await scope["state"].pop(_CONNECTION).handle(scope, receive, send)


def files_needed(settings: Settings) -> int:
    """Return the number of file descriptors that one process needs, including its worker."""
    worker = worker_files(settings) if settings.worker else 0
    return MAX_CONNECTIONS + MAX_CONSOLE_CONNECTIONS + MAX_TESTS + SPARE_DESCRIPTORS + worker


def _max_connections(settings: Settings) -> int:
    return max(1, int(MAX_CONNECTIONS * file_share(files_needed(settings))))


class _Owners:
    """Connections grouped by their owner, which is a peer, a tenant or a caller. Each group is ordered oldest first."""

    def __init__(self, max_connections: int) -> None:
        self._share = max_connections // SHARES
        self._owners: dict[HttpConnection, str] = {}
        self._connections: dict[str, dict[HttpConnection, None]] = {}

    def __len__(self) -> int:
        return len(self._owners)

    def assign(self, connection: HttpConnection, owner: str | None) -> None:
        if self._owners.get(connection) == owner:
            return
        self.discard(connection)
        if owner is not None:
            self._owners[connection] = owner
            self._connections.setdefault(owner, {})[connection] = None

    def discard(self, connection: HttpConnection) -> None:
        if (owner := self._owners.pop(connection, None)) is not None:
            del self._connections[owner][connection]
            if not self._connections[owner]:
                del self._connections[owner]

    def with_same_owner(self, connection: HttpConnection) -> Collection[HttpConnection]:
        return self._connections[owner] if (owner := self._owners.get(connection)) is not None else ()

    def largest_group(self) -> dict[HttpConnection, None]:
        return max(self._connections.values(), key=len) if self._connections else {}

    def find_oldest(self) -> HttpConnection | None:
        """Return the oldest connection if the total exceeds one share. Prefer an owner with many connections."""
        if len(self._owners) <= self._share:
            return None
        most = self.largest_group()
        return next(iter(most if len(most) * SHARES > len(self._owners) else self._owners))

    def find_over_share(self, owner: str) -> Collection[HttpConnection]:
        """Return the largest owner's connections, if it exceeds its share and has over twice as many as `owner`."""
        most = self.largest_group()
        return most if len(most) > max(self._share, 2 * (len(self._connections.get(owner, ())) + 1)) else ()


def _find_in_largest_group(amounts: Mapping[HttpConnection, int]) -> HttpConnection:
    """Find the tenant with the largest total, then its largest caller and peer. Return their first connection."""
    used = Counter[tuple[str | None, ...]]()
    for connection, amount in amounts.items():
        for name in connection.groups:
            used[name] += amount
    return max(amounts, key=lambda each: [used[name] for name in each.groups])


def _find_expired(waiting_since: Mapping[HttpConnection, float]) -> HttpConnection | None:
    """Return the connection that has waited longest for a complete request, if that is at least EVICTABLE_S."""
    oldest = next(iter(waiting_since), None)
    return oldest if oldest and time.monotonic() - waiting_since[oldest] >= EVICTABLE_S else None


class ConnectionLimiter:
    """Tracks the connections of one process, and chooses which to close at a limit.

    A connection without a tenant is anonymous. Anonymous connections are usually closed first.
    A full process chooses for each new connection, and no tenant pays for that time. So it inspects only a sample.
    """

    def __init__(self, app: App, receive_deadline_s: float, max_connections: int, *, is_console: bool) -> None:
        self.app = app
        self._is_console = is_console
        self.receive_deadline_s = receive_deadline_s
        self.max_connections = max_connections
        self.connections: set[HttpConnection] = set()
        self.read_buffer = memoryview(bytearray(READ_BYTES))  # Shared, because each read is copied immediately.
        self.by_peer, self.by_tenant, self.by_caller, self.anonymous = (_Owners(max_connections) for _ in range(4))
        self._log_throttle = Throttle()
        # These are ordered oldest first.
        self.claiming: dict[HttpConnection, None] = {}
        self.idle_since: OrderedDict[HttpConnection, float] = OrderedDict()
        self.uploading_since: OrderedDict[HttpConnection, float] = OrderedDict()  # authenticated, with unfinished body
        self.unread: dict[HttpConnection, asyncio.TimerHandle] = {}

    def make_room(self, network: str) -> bool:
        """Close a connection for a new one from `network`. Return whether one could be closed."""
        if self._log_throttle.admit():
            advice = "Unless this is a flood, add processes with --processes, or add servers."
            if self._is_console:
                advice = "The console's port has too many connections. Limit who can reach it."
            _log.warning("connections_exhausted", limit=self.max_connections, advice=advice)
        victim = (
            self._find_anonymous()
            or _find_expired(self.idle_since)
            or self._find_over_share(network)
            or next(iter(self.claiming), None)  # Many small tenants can fill the process with long polls.
            or _find_expired(self.uploading_since)
        )
        if victim:
            self.discard(victim)
            victim.transport.abort()
        return victim is not None

    def _find_anonymous(self) -> HttpConnection | None:
        """Return the oldest anonymous connection, if there are too many.

        Every connection is anonymous at first, and needs time to authenticate. If even the oldest is young, return a
        connection of a caller that has more connections than all anonymous clients together.
        """
        oldest = self.anonymous.find_oldest()
        if oldest is None or time.monotonic() - oldest.opened_s >= EVICTABLE_S:
            return oldest
        most = self.by_caller.largest_group()
        return next(iter(most)) if len(most) > len(self.anonymous) else oldest

    def _find_over_share(self, network: str) -> HttpConnection | None:
        """Take a connection from the largest tenant, preferably at the largest peer.

        The peer alone does not decide, because a small tenant's devices may share one address.
        """
        of_tenant = self.by_tenant.find_over_share(UNKNOWN_TENANT)
        at_peer = self._choose(self.by_peer.find_over_share(network))
        return at_peer if not of_tenant or at_peer in of_tenant else self._choose(of_tenant)

    def _choose(self, connections: Collection[HttpConnection]) -> HttpConnection | None:
        """Choose among the connections of a peer or a tenant that exceeds its share.

        Prefer a claim, because its device loses no command and claims again. But a caller that exceeds a share by
        itself loses its own connection. Otherwise it could displace all the devices of its tenant.
        """
        if not connections:
            return None
        sample = list(connections)[:: -1 - len(connections) // SAMPLED_CONNECTIONS]  # newest first
        found = _find_in_largest_group(dict.fromkeys(sample, 1))
        if found in self.claiming or len(self.by_caller.with_same_owner(found)) > self.max_connections // SHARES:
            return found
        claims = filter(self.claiming.__contains__, connections)
        return next(filter(self.by_tenant.with_same_owner(found).__contains__, claims), found)

    def discard(self, connection: HttpConnection) -> None:
        """Stop counting a connection."""
        for group in (self.connections, self.by_peer, self.by_tenant, self.by_caller, self.anonymous):
            group.discard(connection)
        for ordered in (self.idle_since, self.uploading_since, self.claiming):
            ordered.pop(connection, None)

    def add_unread(self, connection: HttpConnection) -> None:
        """Start the write timeout."""
        self.unread[connection] = asyncio.get_running_loop().call_later(UNREAD_S, connection.reset)
        self.limit_unread()

    def limit_unread(self) -> None:
        """Close connections until the unread responses are within MAX_UNREAD and MAX_UNREAD_BYTES."""
        sizes = {each: max(each.response_bytes, MAX_UNREAD_BYTES // MAX_UNREAD) for each in self.unread}
        while len(sizes) > 1 and sum(sizes.values()) > MAX_UNREAD_BYTES:
            oldest = _find_in_largest_group(
                {each: size for each, size in sizes.items() if each.tenant is None} or sizes
            )
            del sizes[oldest]
            self.unread.pop(oldest).cancel()
            oldest.reset()

    def abort_all(self) -> None:
        """Drop every connection, which cancels its handler."""
        for connection in list(self.connections):
            connection.transport.abort()


class _Framing:
    """Validates requests and finds where each ends. httptools checks the syntax but reports no offsets."""

    def __init__(self) -> None:
        self._parser = httptools.HttpRequestParser(self)
        self.reset()

    def reset(self) -> None:
        self.has_head = self.is_complete = self.is_body_ignored = self._is_last_part = False
        self._data_bytes = self._overhead_bytes = self._chunks = self._lines = self.steps = self.body_bytes = 0
        self.error: InvalidRequest | None = None
        self._pending = b""  # An incomplete head or chunk size line.

    def on_message_complete(self) -> None:
        self.is_complete = True

    def scan(self, data: bytes) -> bytes:
        """Return the scanned start of `data` for uvicorn. Stops at the end of the request or round, or sets `error`."""
        offset = 0
        parts: list[bytes] = []
        try:
            while offset < len(data) and not self.is_complete and self.steps < STEPS_PER_ROUND:
                self.steps += 1
                parts.append(self._scan_data(data, offset) if self._data_bytes else self._scan_lines(data, offset))
                offset += len(parts[-1])
        except httptools.HttpParserError, httptools.HttpParserUpgrade, ValueError:
            self.error = InvalidRequest("The request is not valid HTTP.")
        except InvalidRequest as error:
            self.error = error
        return b"".join(parts)

    def _scan_data(self, data: bytes, offset: int) -> bytes:
        part = data[offset : offset + self._data_bytes]
        self._parser.feed_data(part)
        self._data_bytes -= len(part)
        self.body_bytes += len(part)
        if self._is_last_part and not self._data_bytes and not self.is_complete:
            raise InvalidRequest("Trailers are not supported.")  # uvicorn would treat them as headers.
        return part

    def _scan_lines(self, data: bytes, offset: int) -> bytes:
        window = self._pending + data[offset : offset + (STEPS_PER_ROUND - self.steps + 1) * HEAD_BYTES_PER_STEP]
        end = b"\r\n" if self.has_head else b"\r\n\r\n"
        found = window.find(end, max(0, len(self._pending) - len(end)))  # Earlier input is not searched again.
        text, end = (window, b"") if found < 0 else (window[:found], end)
        part = window[len(self._pending) : len(text) + len(end)]
        self.steps += len(part) // HEAD_BYTES_PER_STEP
        self._lines += 0 if self.has_head else part.count(b"\n")
        if self._overhead_bytes + len(text) > MAX_HEAD_BYTES or self._lines > MAX_HEADERS + 2:
            raise InvalidRequest("The request headers are too large.", 431)
        # A server may ignore Upgrade (RFC 9110), but httptools would skip the body. So both parsers see `Upgrad_`.
        earlier = self._pending[-len(b"\nupgrad") :]
        part = _END_OF_UPGRADE.sub(lambda match: match[1] + b"_", earlier + part)[len(earlier) :]
        self._parser.feed_data(part)
        self._pending = b"" if end else text
        if end and self.has_head:
            self._start_chunk(text)
        elif end:
            self._start_body(text.lower() + end)
        return part

    def _start_body(self, head: bytes) -> None:
        line, length = _REQUEST_LINE.match(head), _CONTENT_LENGTH.search(head)
        if line is None:
            raise InvalidRequest("The request line is not valid HTTP/1.0 or HTTP/1.1.")
        if not line[2].startswith(b"/") or b"#" in line[2]:  # A proxy's access rules could see another path.
            raise InvalidRequest("The request target is not a path. Begin it with a slash, and omit any fragment.")
        if line[2].partition(b"?")[0].count(b"%") > MAX_PATH_ESCAPES:
            raise InvalidRequest("The path has percent signs. Send it without escapes.")
        # A proxy could interpret these requests differently (RFC 9112).
        is_http_1_0, hosts = line[3] == b"0", head.count(b"\nhost:")
        if hosts > 1 or not (hosts or is_http_1_0):
            raise InvalidRequest("Send exactly one Host header.")
        if b"\ntransfer-encoding:" in head and (length or is_http_1_0 or self.is_complete):
            raise InvalidRequest("The length of the body is ambiguous.")
        if length:
            if len(length[1]) > MAX_LENGTH_DIGITS:
                raise InvalidRequest("Content-Length has too many digits. Send it without leading zeros.")
            self._data_bytes, self._is_last_part = int(length[1]), True
        self.is_body_ignored = line[1] in {b"get", b"head"}
        self.has_head, self._overhead_bytes = True, len(head)  # From here on, the handler reports errors.

    def _start_chunk(self, line: bytes) -> None:
        size = int(line.partition(b";")[0], 16)
        self._chunks += size > 0
        if self._chunks > MAX_CHUNKS:
            raise InvalidRequest(f"The body has more than {MAX_CHUNKS} chunks. Send larger chunks.")
        self._overhead_bytes += max(0, len(line) - len(b"ffffffff"))
        self._data_bytes, self._is_last_part = size + len(b"\r\n"), size == 0


class HttpConnection(asyncio.BufferedProtocol):
    """Acts as the socket's asyncio protocol and as uvicorn's transport. `options` go to uvicorn's protocol."""

    def __init__(self, limiter: ConnectionLimiter, **options: Any) -> None:
        self._limiter = limiter
        self._loop = asyncio.get_running_loop()
        self._http: asyncio.Protocol = AutoHTTPProtocol(**options | {"app_state": {_CONNECTION: self}})
        self.opened_s = time.monotonic()
        self._framing = _Framing()
        self._buffer = b""  # Input that uvicorn has not seen yet.
        self._deadline: float | None = None  # Set while a request is partly received.
        self._timer: asyncio.TimerHandle | None = None
        self._handler: tuple[asyncio.Task[Any], Request] | None = None
        self._output: list[bytes] | None = None  # Set while a response is being sent.
        self.response_bytes = 0  # The whole body stays in memory until its last part is written.
        self._next_round: asyncio.Task[None] | None = None  # Set while input waits for its next round.
        self._is_discarding = self._is_closed = self._has_body_reader = False
        self.tenant: str | None = None  # None until a request is authenticated, and after an anonymous request.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Accept the connection, or respond with 503 if the process is full."""
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        self.get_extra_info = transport.get_extra_info
        self.peer: str = (transport.get_extra_info("peername") or [UNKNOWN_PEER])[0]
        self.network = peer_key(self.peer)
        self._http.connection_made(cast("asyncio.Transport", self))
        limiter = self._limiter
        excess = len(limiter.connections) + 1 - limiter.max_connections
        has_room = excess <= 0 or limiter.make_room(self.network)
        limiter.connections.add(self)
        limiter.by_peer.assign(self, self.network)
        self._set_tenant(None)
        if not has_room:
            self._is_discarding = excess <= MAX_EXCESS
            self._reject(Refused(Reason.UNAVAILABLE, "Too many connections. Retry later."))
        else:
            self._limiter.idle_since[self] = time.monotonic()
            self._timer = self._loop.call_later(IDLE_S, self.close)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - asyncio's signature
        """Cancel the handler and release the connection's resources."""
        self._is_closed = True
        self._limiter.discard(self)
        self._cancel_timer()
        self._detach()
        self.resume_writing()

    def get_buffer(self, sizehint: int) -> memoryview:  # noqa: ARG002 - asyncio's signature
        """Limit the size of the next read."""
        return self._limiter.read_buffer[: max(1, self._readable_bytes())]

    def buffer_updated(self, nbytes: int) -> None:
        """Pass on the current request, and buffer pipelined ones. Reading continues so that a disconnect is seen."""
        if self._is_discarding or self._is_closed:
            # Discard slowly, so that a large rejected request takes no time from other clients.
            self.transport.pause_reading()
            self._loop.call_later(DISCARD_PAUSE_S, self._update_reading)
            return
        self._buffer += self._limiter.read_buffer[:nbytes]
        self._framing.steps += 1
        self._parse()

    def pause_writing(self) -> None:
        """Suspend the response until the client reads."""
        self._http.pause_writing()
        self._limiter.add_unread(self)

    def resume_writing(self) -> None:
        """Continue the response."""
        self._http.resume_writing()
        if timer := self._limiter.unread.pop(self, None):
            timer.cancel()

    def _parse(self) -> None:
        """Parse one round of input. A request's first round starts immediately, and is enough for most requests."""
        if self._buffer and not self._framing.is_complete:
            self._forward()
        # Discard excess input that no handler reads. Pausing the socket would hide a disconnect during a long poll.
        if (self._framing.is_complete and len(self._buffer) > MAX_PIPELINED_BYTES) or (
            self._framing.is_body_ignored and self._readable_bytes() <= 0
        ):
            self._buffer, self._is_discarding = b"", True
        if self._framing.steps >= STEPS_PER_ROUND and not (
            self._next_round or self._is_discarding or self.is_closing()
        ):
            self._next_round = self._loop.create_task(self._parse_next_round())
        self._update_reading()

    def _readable_bytes(self) -> int:
        """Return how many bytes may be read now. The read-ahead grows as the handler reserves memory for the body."""
        if self._framing.is_complete or self._is_discarding or self._is_closed:
            return READ_BYTES
        reserved = self._handler[1].reserved_bytes if self._handler else 0
        ahead = max(MIN_READ_AHEAD_BYTES, READ_AHEAD_BYTES // (len(self._limiter.connections) or 1), reserved)
        return reserved + min(ahead, READ_BYTES) - self._framing.body_bytes

    def _update_reading(self) -> None:
        """Read from the socket, unless earlier input still waits to be parsed or reserved."""
        if self.transport.is_closing():
            return
        if self._is_closed or (not self._next_round and self._readable_bytes() > 0):
            self.transport.resume_reading()
        else:
            self.transport.pause_reading()

    def _require_valid_framing(self) -> None:
        if self._framing.error:
            raise self._framing.error

    async def _receive(self, receive: Receive) -> Message:
        self._require_valid_framing()
        self._has_body_reader = True
        self._update_reading()  # The handler has reserved memory for the previous part, so more may be read.
        return await receive()

    async def _parse_next_round(self) -> None:
        await wait_in_line(f"input of {self.tenant or self.network}", "all input")
        self._next_round, self._framing.steps = None, 0
        if not self.is_closing():
            self._parse()

    def _forward(self) -> None:
        data = self._framing.scan(self._buffer)
        if self._framing.error:
            self._is_discarding = True
            if self._handler and not (self._handler[1].caller or self._has_body_reader):
                # The audit event needs the caller, so raise the error after authentication, or when the body is read.
                self._handler[1].on_authenticated.append(lambda _caller: self._require_valid_framing())
                return
            if self._handler or not self._framing.has_head:
                self._reject(self._framing.error)
                return
            # Otherwise uvicorn gets the valid part, so that `handle` can identify the caller before it refuses.
        if self._framing.is_complete:
            self._deadline = None
            self._limiter.idle_since.pop(self, None)
            self._limiter.uploading_since.pop(self, None)
        elif self._deadline is None:
            self._deadline = self._loop.time() + self._limiter.receive_deadline_s
            self._limiter.idle_since[self] = time.monotonic()
            self._limiter.idle_since.move_to_end(self)
            self._cancel_timer()
            self._timer = self._loop.call_at(self._deadline, self.close)
        self._buffer = self._buffer[len(data) :]
        self._http.data_received(data)  # When the head is complete, uvicorn starts a task that calls `handle`.

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Run the application for the current request, then start the next request."""
        if self._is_closed:
            self._detach()
            return
        app, error = self._limiter.app, self._framing.error
        if not self._framing.is_complete:
            receive = partial(self._receive, receive)
        request = Request(scope, receive, app.proxies, app.budget, self._deadline)
        request.on_tenant = self._set_tenant
        self._cancel_timer()  # The handler enforces the deadline from here, so that it can respond with 408.
        self._handler = cast("asyncio.Task[Any]", asyncio.current_task(self._loop)), request
        try:
            response = await (app.respond_invalid(request, error) if error else app.respond(request))
            if request.tenant is None:  # The previous tenant no longer applies: a proxy shares connections.
                self._set_tenant(None)
            self._limiter.claiming.pop(self, None)
            await self._send(send, response)
        except asyncio.CancelledError:
            if not self._is_closed:
                raise
            app.on_disconnect(request)
        finally:
            self._flush()
            self._handler = self._output = None
            self.response_bytes, self._has_body_reader = 0, False
            if self._limiter.uploading_since.pop(self, None):  # The response came before the end of the body.
                self._limiter.idle_since[self] = time.monotonic()
        if self._is_discarding:
            self.close()
        elif not self.is_closing():
            self._framing.reset()
            self._limiter.idle_since[self] = time.monotonic()
            if self._buffer:
                self._parse()

    def reset(self) -> None:
        """Drop the connection and its unsent bytes. After a normal close, the kernel would keep them for minutes."""
        with suppress(OSError):  # The socket may be closed already.
            self.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.transport.abort()

    def _set_tenant(self, tenant: str | None) -> None:
        if self._is_closed:
            return
        request = self._handler[1] if tenant and self._handler else None
        key = caller_key(request.caller) if request and request.caller else None
        if request and key and request.scope["path"] == CLAIM_PATH:
            self._limiter.claiming[self] = None
        if tenant is not None and self._limiter.idle_since.pop(self, None):
            self._limiter.uploading_since[self] = time.monotonic()
        if key and self.groups[1] == (tenant, key):  # The previous request had the same caller.
            return
        self.tenant = tenant
        self.groups = (tenant,), (tenant, key), (tenant, key, self.network)
        self._limiter.by_tenant.assign(self, tenant or UNKNOWN_TENANT)
        self._limiter.by_caller.assign(self, key)
        self._limiter.anonymous.assign(self, self.network if tenant is None else None)

    async def _send(self, send: Send, response: responses.Response) -> None:
        headers = _headers(response, is_last=self._is_discarding or not self._framing.is_complete)
        self._output, self.response_bytes = [], len(response.body)
        if self in self._limiter.unread:  # This response waits behind an earlier one, so `pause_writing` is not called.
            self._limiter.limit_unread()
        await send({"type": "http.response.start", "status": response.status, "headers": headers})
        # Send in parts, so that an unread body is not copied into the write buffer.
        body = memoryview(response.body)
        while len(body) > WRITE_PART_BYTES:
            part, body = body[:WRITE_PART_BYTES], body[WRITE_PART_BYTES:]
            await send({"type": "http.response.body", "body": part, "more_body": True})
            self._flush()
        await send({"type": "http.response.body", "body": body})

    def _reject(self, error: Refused) -> None:
        if self._output is None:
            if self._handler:
                response = self._limiter.app.refuse(self._handler[1], error)
            else:
                correlation_id = new_correlation_id()
                refusal = Refusal(error.reason, correlation_id, error.detail).with_cause(error)
                self._limiter.app.refusals.note(refusal, None, self.peer)
                response = responses.from_refused(error, refusal)
            line = f"HTTP/1.1 {response.status} {HTTPStatus(response.status).phrase}".encode()
            self.write(b"\r\n".join([line, *map(b": ".join, _headers(response, is_last=True)), b"", response.body]))
        self.close()

    def _detach(self) -> None:
        # Dropping uvicorn's protocol frees an unread body without waiting for the garbage collector.
        http, self._http, self._buffer = self._http, asyncio.Protocol(), b""
        http.connection_lost(None)
        self._framing.reset()
        if self._next_round is not None:
            self._next_round.cancel()
        if self._handler is not None:
            (task, _), self._handler = self._handler, None
            task.cancel()

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _flush(self) -> None:
        if self._output and not self.is_closing():
            self.transport.write(b"".join(self._output))
            self._output.clear()

    # The transport interface, called by uvicorn.

    def write(self, data: bytes) -> None:
        """Write to the socket. The head and body of a response share one system call."""
        if self._output is not None:
            self._output.append(data)
        elif not self.is_closing():
            self.transport.write(data)

    def close(self) -> None:
        """Close the connection once the client has had time to read the response."""
        if self.is_closing():
            return
        self._flush()
        self._is_closed = True
        self._cancel_timer()
        self._timer = self._loop.call_later(UNREAD_S, self.reset)
        self._loop.call_soon(self._detach)
        if self._is_discarding or self._buffer or self._deadline is not None:
            # Closing a socket with unread input sends a reset, which can destroy the response.
            self.transport.write_eof()
            self._update_reading()
            self._loop.call_later(LINGER_S, self.transport.close)
        else:
            self.transport.close()

    def is_closing(self) -> bool:
        """Return whether writes are ignored."""
        return self._is_closed or self.transport.is_closing()

    def pause_reading(self) -> None:
        """Ignore uvicorn's request. It also pauses after a complete request, which would hide a disconnect."""

    def resume_reading(self) -> None:
        """Do nothing, because `_update_reading` decides."""


def _headers(response: responses.Response, *, is_last: bool) -> list[responses.Header]:
    # Devices compare their clock with Date. uvicorn's value would be as old as the request, even a long poll.
    headers = [_date_header(int(time.time())), *response.headers]
    if response.body or response.status != HTTPStatus.NO_CONTENT:
        headers.append((b"content-length", b"%d" % len(response.body)))
    return [*headers, (b"connection", b"close")] if is_last else headers


@lru_cache(maxsize=1)
def _date_header(now_s: int) -> responses.Header:
    return b"date", formatdate(now_s, usegmt=True).encode()
