"""A pool of HTTP/1.1 connections to untrusted receivers, direct or through an egress proxy.

Unlike a general HTTP client, it limits every byte that a receiver sends, including interim responses, and closes a
connection on unsolicited data. Such data could otherwise be read as the acknowledgement of the next delivery.
"""

import asyncio
import errno
import fcntl
import os
import select
import socket
import ssl
import struct
import termios
import time
from collections import deque
from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from http import HTTPStatus
from typing import Protocol, cast

import structlog

from postseal.delivery.push.addresses import Origin
from postseal.delivery.push.proxy import (
    PROXY_DOWN,
    UNREACHABLE_STATUSES,
    ProxyFailed,
    UnexplainedFailure,
    check_proxy_response,
    parse_proxy,
)
from postseal.delivery.push.responses import MAX_HEAD_BYTES, STATUS_LINE, NoResponse, Response, ResponseReader
from postseal.delivery.push.tls import HandshakesBusy, HandshakeThreads, Layer, Requester, read_leftover
from postseal.errors import NO_ROUTE
from postseal.limits import Cache, read_in_slice
from postseal.logs import Throttle

MAX_DRAINING = 64
DRAIN_TIMEOUT_S = 1.0
DRAIN_POLL_S = 0.05
FIRST_POLL_S = 0.01
LONGEST_POLL_S = 0.5
"""The kernel has no event for an empty send buffer, so a connection polls the buffer after an early success."""
IDLE_TIMEOUT_S = 15.0
MAX_AGE_S = 60.0  # Busy connections are replaced too, so that DNS changes take effect.
NO_REUSE_S = 86_400.0
"""How long an origin gets one request per connection after an extra response. Reuse could lose deliveries."""
ADDRESS_TIMEOUT_S = 1.0
ADDRESS_TIMEOUT_GROWTH = 1.25
"""Each timeout gives the next address more time, so that a distant receiver is reached too."""
SILENT_FOR_S = 30.0
"""After a connect timeout, an address is tried last for this long. It is short, because the others may be worse."""
PROXY_CHECK_TIMEOUT_S = 2.0

_REFUSALS = (b"HTTP/1.1 4", b"HTTP/1.1 5", b"HTTP/1.0 4", b"HTTP/1.0 5")
_CLOSING_STATUSES = {400, 408, 503}  # A server or proxy may send these when it closes an idle connection.

_log = structlog.get_logger("postseal.delivery.push")


@dataclass(slots=True)
class Peers:
    """The addresses that a connection uses, as far as they are known. They stay available if connecting fails."""

    receiver: str | None = None
    proxy: str | None = None
    unreachable: list[str] = field(default_factory=list[str])  # These were silent or refused the connection.
    has_alternative: bool = False  # Whether the connection could have gone to another address.


class Pooled(Protocol):
    """A connection that counts towards the pool's limits."""

    origin: Origin
    opened_s: float

    def close(self) -> None:
        """Close the connection and remove it from the pool."""
        ...


class Connection(asyncio.Protocol):
    """Carries one request at a time. It discards the response body in the background, then returns to the pool."""

    transport: asyncio.Transport
    socket: socket.socket

    def __init__(self, pool: Pool, origin: Origin, peers: Peers) -> None:
        self.origin, self.peers = origin, peers
        self.opened_s = time.monotonic()
        self.tenant = origin.tenant  # Reading a response counts against its share of the event loop.
        self.last_push: Mapping[str, str] = {}  # Its project and destination, for the log.
        self._pool = pool
        self._reader: ResponseReader | None = None
        self._is_connect = False
        self._is_new = True
        self.is_reused = self._has_extra_response = self._is_cut_short = False
        self._request_bytes = 0
        self._early_refusal = b""

    async def request(self, request: bytes) -> Response:
        """Send a serialized request and return the response head. Raises OSError. The caller limits the time.

        A receiver may respond before it reads the request:

        * An *early refusal* is a 4xx or 5xx that arrived on a new connection before this call. Nothing is sent.
        * An *early success* is a 2xx that arrives while the request is being sent. It counts only when the receiver
          has the whole request, or declines the rest by closing the connection.

        On a reused connection, a response may be a second response to the previous request. This raises NoResponse if
        it was sent before the request reached the peer, or if another response arrives with it. Otherwise HTTP/1.1
        cannot tell it from the real response.
        """
        if self.transport.is_closing() and not self._early_refusal:
            raise NoResponse
        self._is_new, self._is_connect = False, request.startswith(b"CONNECT ")
        self._request_bytes = len(request)
        is_reused = self.is_reused  # The next request may take the connection before this call returns.
        reader = self._reader = ResponseReader(has_alternative=self.peers.has_alternative)
        reader.has_unsent = not self._is_connect  # A proxy's success proves that it has read the CONNECT.
        if self._early_refusal:
            with suppress(OSError):
                reader.feed(self._early_refusal)
            self.close()
        else:
            self._reset_on_close(is_on=True)  # The transport or its TLS layer may close the socket by itself.
            self.transport.write(request)
        try:
            response = await reader.head
            await self._finish_sending(reader)
            if (is_reused and self._has_extra_response) or (
                self._is_cut_short and response.status < HTTPStatus.BAD_REQUEST
            ):
                raise NoResponse
            if reader.send_error:
                raise reader.send_error
            return response
        finally:
            # Only an interrupted request resets the connection. Otherwise the next request may own it already.
            if reader.head.cancelled() or self._is_sending_after_success(reader):
                self._reset()
            del reader  # Its exception would form a reference cycle with this frame, and keep the request.

    async def _finish_sending(self, reader: ResponseReader) -> None:
        """After an early success, wait until the receiver has the whole request or the connection is closed."""
        poll_s = FIRST_POLL_S
        while self._is_sending_after_success(reader):
            await asyncio.sleep(poll_s)
            poll_s = min(2 * poll_s, LONGEST_POLL_S)
            if self._is_sending_after_success(reader):  # During the sleep, `_parse` or `close` may have ended the wait.
                reader.has_unsent = self._count_unsent() > 0
                self._reuse_or_close(reader)

    def _is_sending_after_success(self, reader: ResponseReader) -> bool:
        return self._reader is reader and reader.is_early_success

    def _reset_on_close(self, *, is_on: bool) -> None:
        """Choose whether a close discards unsent bytes.

        After a normal close, the kernel keeps them for minutes, and may send them after a later delivery.
        """
        with suppress(OSError, ValueError):  # The socket may be closed already.
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", is_on, 0))

    def _reset(self) -> None:
        self._reset_on_close(is_on=True)
        self.close()

    def close(self, error: Exception | None = None) -> None:
        """Abort the connection and fail the request in progress."""
        if self._reader:
            self._reader.end(error)
            if self._reader.send_error:
                self._reset_on_close(is_on=True)
        self._reader = None
        if hasattr(self, "transport"):  # Connecting may have failed.
            self.transport.abort()
        self._pool.remove(self)

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport."""
        self.transport = cast("asyncio.Transport", transport)

    def connection_lost(self, exc: Exception | None) -> None:
        """Leave the pool, after any response that waits for its time slice."""
        if self._reader and (leftover := read_leftover(self.transport, exc)):
            self.on_cut_short()
            self.data_received(leftover)
        read_in_slice(self.tenant, self.transport, partial(self.close, exc))

    def on_cut_short(self) -> None:
        """Accept only a refusal from now on, because a write has failed. A success may concern an earlier request."""
        self._is_cut_short = not (self._reader and self._reader.head.done())

    def data_received(self, data: bytes) -> None:
        """Parse response data. Invalid, excessive or unsolicited data closes the connection."""
        if self.is_reused and self._reader and self._count_unsent() >= self._request_bytes:
            self._reset()  # A real response would have carried the TCP acknowledgement of a part of the request.
        if (self._reader is None or self._reader.is_complete) and (status := STATUS_LINE.match(data)):
            self._on_extra_response(int(status[1]))
        if self._reader is None:
            # A busy receiver may send an error before it reads the request. An unsolicited success is never accepted.
            if self._is_new and data.startswith(_REFUSALS):
                self._early_refusal = data[:MAX_HEAD_BYTES]
            self.close()
        else:
            read_in_slice(self.tenant, self.transport, partial(self._parse, data))

    def _parse(self, data: bytes) -> None:
        reader = self._reader
        if reader is None or reader.head.cancelled():
            self.close()
            return
        reader.has_unsent = reader.has_unsent and self._count_unsent() > 0
        try:
            reader.feed(data)
        except OSError as error:
            error.__traceback__ = error.__context__ = None  # Their frames have the reader and the data.
            self._reset_on_close(is_on=reader.has_unsent)
            self.close(error)
        else:
            if reader.is_early_success or (reader.head.done() and not reader.has_unsent):
                self._reset_on_close(is_on=False)
            self._reuse_or_close(reader)
        if reader.extra_status:
            self._on_extra_response(reader.extra_status)

    def _on_extra_response(self, status: int) -> None:
        self._has_extra_response = True
        # A server may refuse a new connection with any status. An interim response acknowledges nothing.
        if self.last_push and status >= HTTPStatus.OK and status not in _CLOSING_STATUSES:
            self._pool.stop_reuse(self)

    def _count_unsent(self) -> int:
        """Count the bytes that the peer has yet to acknowledge. A close can also discard bytes in the kernel."""
        count = self.transport.get_write_buffer_size()
        with suppress(OSError, ValueError):  # The socket is closed, or the system is not Linux.
            count += struct.unpack("i", fcntl.ioctl(self.socket, termios.TIOCOUTQ, bytes(4)))[0]
        return count

    def has_unread(self) -> bool:
        """Whether data or a close has arrived that this connection has not processed yet."""
        if self.transport.is_closing() or not self.transport.is_reading():
            return True
        poll = select.poll()
        poll.register(self.socket, select.POLLIN)
        return bool(poll.poll(0))

    def _reuse_or_close(self, reader: ResponseReader) -> None:
        """Reuse, drain or close the connection, unless the request is still in progress."""
        if not reader.head.done() or reader.is_early_success:
            return
        if self._is_connect:
            self._reader = None  # The tunnel follows, not a body.
        elif reader.is_lenient:  # The end of the response is ambiguous, so the connection is not reused.
            self.close()
        elif not reader.is_complete:
            self._pool.drain(self)
        elif not reader.keep_alive or self.transport.get_write_buffer_size():
            self.close()
        elif reader.has_unsent:  # An early refusal. The pool resets the connection unless the receiver reads on.
            self._pool.drain(self)
            self._reuse_when_sent(reader)
        else:
            self._reader = None
            self._pool.release(self)

    def _reuse_when_sent(self, reader: ResponseReader) -> None:
        if self._reader is not reader:
            return
        reader.has_unsent = self._count_unsent() > 0
        if reader.has_unsent:
            asyncio.get_running_loop().call_later(DRAIN_POLL_S, self._reuse_when_sent, reader)
        else:
            self._reset_on_close(is_on=False)
            self._reuse_or_close(reader)


class Pool:
    """Opens and reuses connections. Raises StartupError if `proxy_url` is invalid.

    Callers limit their own concurrency. With `size` connections open, a new one replaces an idle one, so that a tenant
    with thousands of hosts cannot use up the file descriptors. `timeout_s` limits connecting, including TLS.
    A pool of size 0 keeps no idle connection, and drains one response at a time.
    """

    def __init__(self, tls: ssl.SSLContext, proxy_url: str | None, size: int, timeout_s: float) -> None:
        self._tls, self._size, self._timeout_s = tls, size, timeout_s
        self.proxy, self.proxy_header = (None, "") if proxy_url is None else parse_proxy(proxy_url)
        self.open: set[Pooled] = set()
        self._threads = HandshakeThreads()
        # Oldest first, each with the timer that closes it.
        self._idle: dict[Origin, dict[Pooled, asyncio.TimerHandle]] = {}
        self._draining: dict[Pooled, asyncio.TimerHandle] = {}
        self._timeouts = Cache[tuple[str, int], int](entries=10_000, ttl_s=SILENT_FOR_S, clock=time.monotonic)
        self._no_reuse = Cache[Origin, bool](entries=10_000, ttl_s=NO_REUSE_S, clock=time.monotonic)
        self._log_throttle = Throttle(every_s=NO_REUSE_S)

    def close(self) -> None:
        """Close all connections and end the threads."""
        for connection in list(self.open):
            connection.close()
        self._threads.close()

    def take_idle(self, origin: Origin) -> Connection | None:
        """Take the most recently used idle connection. The receiver may be about to close it."""
        if origin not in self._idle or not self._may_reuse(origin):
            return None
        connection = cast("Connection", next(reversed(self._idle[origin])))
        if connection.has_unread():  # It stays open, so that an extra response is noticed.
            return None
        self._unlist(connection)
        connection.is_reused = True
        return connection

    async def connect(self, origin: Origin, addresses: Sequence[str], requester: Requester, peers: Peers) -> Connection:
        """Connect to the first of the vetted IP addresses that accepts, and record it in `peers`. Raises OSError."""
        peers.has_alternative = len(addresses) > 1
        with self._opening(origin, peers) as connection:
            async with asyncio.timeout(self._timeout_s) as limit:
                sock, peers.receiver = await self._open_socket(addresses, origin.port, peers.unreachable)
                await self._attach(connection, origin, requester.within(limit), sock)
        return connection

    async def connect_by_proxy(
        self, origin: Origin, addresses: Sequence[str], requester: Requester, peers: Peers
    ) -> Connection:
        """Like `connect`, for the proxy's addresses. For TLS, this also opens a tunnel."""
        proxy, peers.has_alternative = cast("Origin", self.proxy), len(addresses) > 1
        with self._opening(origin, peers) as connection:
            try:
                async with asyncio.timeout(self._timeout_s) as limit:
                    sock, peers.proxy = await self._open_socket(addresses, proxy.port, peers.unreachable)
                    await self._attach(connection, proxy, requester.within(limit), sock)
            except HandshakesBusy:
                raise
            except ssl.SSLCertVerificationError as error:
                fix = "Check the host in egress_proxy, and that ca_file has the certificate's authority."
                raise ProxyFailed(f"The proxy's certificate is not valid ({error.verify_message}). {fix}") from None
            except OSError:
                raise ProxyFailed("Cannot connect to the proxy. Check the setting egress_proxy.") from None
            if origin.tls:
                # The proxy's DNS lookup can take longer than connecting. The caller's timeout limits it.
                async with asyncio.timeout(self._timeout_s if origin.address else None) as limit:
                    await self._open_tunnel(connection, requester.within(limit))
        return connection

    async def is_proxy_down(self, failure: Exception, address: str | None) -> bool:
        """Whether the proxy's address also fails for a request that involves no receiver."""
        is_unclear = isinstance(failure, TimeoutError | NoResponse | ConnectionResetError | UnexplainedFailure)
        if self.proxy is None or not is_unclear:
            return False
        if address is None:  # No address of the proxy has accepted the connection in time.
            return True
        try:
            status = await self._probe_proxy(self.proxy, address)
        except TimeoutError, ProxyFailed:
            return True
        except OSError as error:
            # Even a working proxy may close the connection here, so that counts only if the push failed the same way.
            return isinstance(error, type(failure))
        return isinstance(failure, UnexplainedFailure) and status in UNREACHABLE_STATUSES

    async def _probe_proxy(self, proxy: Origin, address: str) -> int:
        """Send a request that the proxy must answer itself (RFC 9110, section 7.6.2). Returns the response's status."""
        request = f"OPTIONS * HTTP/1.1\r\nHost: {proxy.authority()}\r\nMax-Forwards: 0\r\n\r\n"
        async with asyncio.timeout(min(self._timeout_s, PROXY_CHECK_TIMEOUT_S)):
            nowhere = Origin(tls=False, host="", port=0)
            connection = await self.connect_by_proxy(nowhere, [address], Requester(""), Peers())
            response = await connection.request(request.encode())
            connection.close()
        return response.status

    def drain(self, connection: Connection) -> None:
        """Give a response body DRAIN_TIMEOUT_S to end. Beyond MAX_DRAINING, close the slowest connection."""
        if connection not in self._draining:
            self._draining[connection] = asyncio.get_running_loop().call_later(DRAIN_TIMEOUT_S, connection.close)
        if len(self._draining) > (MAX_DRAINING if self._size else 1):
            next(iter(self._draining)).close()

    def use(self, connection: Pooled) -> None:
        """Count a connection as open and busy. In a full pool, a new connection replaces an idle one."""
        if connection not in self.open and len(self.open) >= self._size and self._idle:
            oldest = next(iter(self._idle.values()))
            next(iter(oldest)).close()
        self._unlist(connection)
        self.open.add(connection)

    def release(self, connection: Pooled) -> None:
        """Keep a connection for reuse, unless it is too old or reuse is unsafe for its origin."""
        self._unlist(connection)
        if not self._may_reuse(connection.origin) or time.monotonic() - connection.opened_s >= MAX_AGE_S:
            connection.close()
        else:
            timer = asyncio.get_running_loop().call_later(IDLE_TIMEOUT_S, connection.close)
            self._idle.setdefault(connection.origin, {})[connection] = timer

    def stop_reuse(self, connection: Connection) -> None:
        """Stop reusing connections to an origin that has sent an extra response.

        A late extra response looks like the response to the next request on the same connection.
        """
        origin = connection.origin._replace(address=None)
        if not self._no_reuse.peek(origin):
            self._no_reuse.put(origin, value=True)
        if self._log_throttle.admit_for_tenant(origin.tenant, "extra_response", origin=origin):
            advice = (
                "The receiver responded twice to one request, so refused pushes may have counted as delivered. "
                "Fix the receiver, and check it for missing data."
            )
            _log.warning("extra_response", tenant=origin.tenant, **connection.last_push, advice=advice)

    def _may_reuse(self, origin: Origin) -> bool:
        if self.proxy and not origin.tls:
            # Tinyproxy parses only the first request, and would pass our login in a later one to the receiver.
            # It also removes the receiver's `Connection: close`.
            return False
        return self._size > 0 and not self._no_reuse.peek(origin._replace(address=None))

    def remove(self, connection: Pooled) -> None:
        """Forget a closed connection."""
        self._unlist(connection)
        self.open.discard(connection)

    def _unlist(self, connection: Pooled) -> None:
        idle = self._idle.get(connection.origin, {})
        if timer := idle.pop(connection, None) or self._draining.pop(connection, None):
            timer.cancel()
        if not idle:
            self._idle.pop(connection.origin, None)

    @contextmanager
    def _opening(self, origin: Origin, peers: Peers) -> Generator[Connection]:
        connection = Connection(self, origin, peers)
        self.use(connection)
        try:
            yield connection
        except BaseException:
            connection.close()
            raise

    async def _open_socket(self, addresses: Sequence[str], port: int, failed: list[str]) -> tuple[socket.socket, str]:
        """Try the addresses in turn, with recently silent ones last, until one accepts or all have refused.

        Each address that fails is added to `failed`.
        Parallel attempts (RFC 8305) would let a name with many silent addresses use up the file descriptors.
        """
        queue = deque(
            sorted([(address, port) for address in addresses], key=lambda peer: self._timeouts.peek(peer) or 0)
        )
        timeout_s, errors = ADDRESS_TIMEOUT_S, set[int | None]()
        while queue:
            peer = queue.popleft()
            try:
                async with asyncio.timeout(timeout_s if queue else None):
                    sock = await _connect_socket(peer)
            except TimeoutError:
                self._timeouts.put(peer, (self._timeouts.peek(peer) or 0) + 1)
                queue.append(peer)
                timeout_s *= ADDRESS_TIMEOUT_GROWTH
            except OSError as error:
                errors.add(error.errno)
                await asyncio.sleep(0)  # Connecting can fail without yielding to the event loop.
            else:
                self._timeouts.discard(peer)
                return sock, peer[0]
            failed.append(peer[0])
        # A local fault, such as a missing route, explains the failure only if it affects every address.
        cause = errors - NO_ROUTE or {errno.ENETUNREACH}
        raise OSError(cause.pop() if len(cause) == 1 else None, "No address accepts the connection.")

    async def _attach(self, connection: Connection, peer: Origin, requester: Requester, sock: socket.socket) -> None:
        layer = Layer(self._tls, peer.host.rstrip("."), peer.port, connection) if peer.tls else None
        transport, _ = await asyncio.get_running_loop().create_connection(lambda: layer or connection, sock=sock)
        connection.socket = transport.get_extra_info("socket")
        if layer:
            await layer.shake_hands(self._threads, requester)

    async def _open_tunnel(self, connection: Connection, requester: Requester) -> None:
        target = connection.origin.authority(default_port=True)
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{self.proxy_header}\r\n"
        try:
            response = await connection.request(request.encode())
        except OSError:
            raise ProxyFailed(PROXY_DOWN) from None
        if response.status != HTTPStatus.OK or "x-squid-error" in response.headers:
            check_proxy_response(response, connection.origin)
        if connection.transport.is_closing():
            raise ConnectionRefusedError
        layer = Layer(self._tls, connection.origin.host, connection.origin.port, connection)
        connection.transport.set_protocol(layer)
        layer.connection_made(connection.transport)
        await layer.shake_hands(self._threads, requester)


async def _connect_socket(peer: tuple[str, int]) -> socket.socket:
    sock = socket.socket(socket.AF_INET6 if ":" in peer[0] else socket.AF_INET)
    try:
        sock.setblocking(False)  # noqa: FBT003 - it takes no keyword
        await _connect(sock, peer)
    except BaseException:
        sock.close()
        raise
    return sock


async def _connect(sock: socket.socket, peer: tuple[str, int]) -> None:
    """Replace uvloop's `sock_connect`, which queues a lookup for the shared threads even for an IP address."""
    if (code := sock.connect_ex(peer)) == errno.EINPROGRESS:
        loop, writable = asyncio.get_running_loop(), asyncio.Event()
        loop.add_writer(sock, writable.set)
        try:
            await writable.wait()
        finally:
            loop.remove_writer(sock)
        code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
    if code:
        raise OSError(code, os.strerror(code))
