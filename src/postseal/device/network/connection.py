"""One persistent HTTP connection: the choice of an address, proxies, TLS, deadlines and aborts from other threads."""

import http.client
import math
import os
import selectors
import socket
import ssl
import struct
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from http import HTTPStatus
from ipaddress import ip_address, ip_network
from itertools import zip_longest
from typing import Any, Final
from urllib.parse import SplitResult, urlsplit
from urllib.request import getproxies, proxy_bypass

from postseal.client_tls import HANDSHAKE_DESCRIPTORS, advise_on_authorities, advise_on_cert_file, create_client_context
from postseal.device import system
from postseal.device.interrupts import Latch, holding
from postseal.errors import NO_ROUTE, RETRIES, RequestLost, Unreachable
from postseal.private_files import DESCRIPTOR_REMEDIES, find_descriptor_shortage
from postseal.urls import format_proxy_login, split_server_url

CONNECT_TIMEOUT_S: Final = 10.0
NEXT_ADDRESS_S: Final = 0.25  # How long one address has in a race before the next one is tried as well.
STALE_AFTER_S: Final = 5.0  # A slower lookup continues in the background, while the previous addresses are tried.
HANDSHAKE_TIMEOUT_S: Final = 30.0  # For TLS, and for a proxy's tunnel.
SLOW_TUNNEL_EXTRA_S: Final = 120.0  # A proxy can wait 130 s for a dead address before it tries the next one.
TLS_CACHE_S: Final = 10.0  # Changed CA certificates apply to new connections after this time.
MAX_IDLE_S: Final = 15.0  # A NAT may silently forget a connection that has been idle for longer.
LIMITED_REUSE_S: Final = 600.0  # How long connections carry fewer requests after a reused one has timed out.
MIN_BYTES_PER_S: Final = 600  # At this rate, a TLS record of 16 KiB arrives within 30 s.
MAX_CREDIT_FACTOR: Final = 32  # With this factor, a small TCP segment on a busy link earns almost 30 s.
MAX_UNREPORTED_BYTES: Final = 32_768  # Progress outside the body: a head and a TLS record. An endless head times out.
TCP_INFO: Final = struct.Struct("120xQQ")  # Linux's `tcpi_bytes_acked` and `tcpi_bytes_received`.
TCP_MIN_RTT: Final = struct.Struct("148xI")  # Linux's `tcpi_min_rtt`, in microseconds.
HANDSHAKE_POLL_S: Final = 0.02
WATCH_INTERVAL_S: Final = 1.0
SUSPENSION_S: Final = 5.0  # If a deadline goes unwatched for this long, the process or the machine was suspended.
MAX_INTERIM_RESPONSES: Final = 100
BRIEF_TUNNEL_STATUSES: Final = (429, 500, 502, 503, 504)  # The proxy is overloaded, or cannot reach the service.
INVALID_HTTP: Final = "its response is not valid HTTP"
CLIENT_CERTIFICATE_ALERTS: Final = ("TLSV13_ALERT_CERTIFICATE_REQUIRED", "SSLV3_ALERT_BAD_CERTIFICATE")
OUTDATED_ALERTS: Final = ("TLSV1_ALERT_PROTOCOL_VERSION", "TLSV1_ALERT_INSUFFICIENT_SECURITY")
TLS_ERRORS: Final = (ssl.SSLError, ssl.SSLCertVerificationError)  # The other subclasses report a broken connection.
BROKEN_HANDSHAKES: Final = (ssl.SSLError, ConnectionResetError, BrokenPipeError)
NOT_TLS_REASONS: Final = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG")
NUMERIC: Final = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV

_Targets = dict[str, tuple[socket.AddressFamily, Any]]  # The family and the socket address of each IP address.


class TimedOut(RequestLost):
    """A request had a connection, and got no complete response in time."""


class Offline(Unreachable):
    """The lookup has failed, or no connection has opened. Such attempts put little load on the service."""


class LoginRefused(Unreachable):
    """A proxy has refused a tunnel with status 407."""


class TunnelUnavailable(Unreachable):
    """A proxy has refused a tunnel with one of BRIEF_TUNNEL_STATUSES."""


class _FinalResponse(http.client.HTTPResponse):
    """Skips interim responses such as 103. The base class skips only 100."""

    def begin(self) -> None:
        super().begin()
        for _ in range(MAX_INTERIM_RESPONSES):
            if not HTTPStatus.PROCESSING <= self.status < HTTPStatus.OK:
                return
            self.headers = None  # pyright: ignore[reportAttributeAccessIssue] - makes `begin` read the next head
            super().begin()


class _TlsSocket(ssl.SSLSocket):
    """Waits for the network outside OpenSSL, so that a fork can wait for each call into OpenSSL."""

    def do_handshake(self, *arguments: Any) -> None:  # pyright: ignore[reportIncompatibleMethodOverride]
        self._call(super().do_handshake, *arguments)

    def read(self, *arguments: Any) -> Any:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._call(super().read, *arguments)  # pyright: ignore[reportDeprecated] - `recv` calls it

    def send(self, *arguments: Any) -> int:  # pyright: ignore[reportIncompatibleMethodOverride]
        return self._call(super().send, *arguments)

    def _call(self, method: Callable[..., Any], *arguments: Any) -> Any:
        timeout_s = self.gettimeout()
        while True:
            try:
                self.settimeout(0)
                return system.delay_forks(method, *arguments)
            except ssl.SSLWantReadError:
                event = selectors.EVENT_READ
            except ssl.SSLWantWriteError:
                event = selectors.EVENT_WRITE
            finally:
                self.settimeout(timeout_s)
            if not _is_ready(self, timeout_s, event):
                raise TimeoutError


@dataclass(eq=False, slots=True)
class _Handshake:
    """A connection that runs a TLS handshake, or waits to do so."""

    connection: Connection
    key: tuple[int, str]  # The group and the URL.
    aborted: threading.Event
    addresses: deque[str]
    error: Exception | None = None


class TlsCache:
    """Shares a TLS context between the connections of a burst, because loading the CA certificates takes 50 ms."""

    def __init__(self) -> None:
        self._locks: dict[int, threading.RLock] = {}  # By process id, because a forked child can inherit a held lock.
        self._context: ssl.SSLContext | None = None
        self._expires_s = 0.0

    def get(self) -> ssl.SSLContext:
        """Return a recent context. Raises OSError and Unreachable."""
        with holding(self._locks.setdefault(os.getpid(), threading.RLock())):
            # Gevent may have replaced the class since the context was created.
            if (
                not isinstance(self._context, ssl.SSLContext)
                or _is_replaced(self._context)
                or time.monotonic() >= self._expires_s
            ):
                self._context, self._expires_s = _create_tls_context(), time.monotonic() + TLS_CACHE_S
            return self._context


class Connection:
    """Connects on demand. One thread uses it at a time, and any thread may call `abort`.

    Connections with the same `group` run their TLS handshakes one after another.
    """

    _total_bytes = 0  # The progress of all connections of this process.

    def __init__(self, group: object) -> None:
        self.is_connecting = False  # Creating a TLS context, name resolution and connect() cannot be aborted.
        self.is_queued = False  # The connection waits for the TLS handshake of another one.
        self.busy_until_s = 0.0  # The running deadline, or the time of the last step. A thread far beyond it hangs.
        self.link_s = 0.0  # How long the latest request occupied the link, without the latency. 0 if unknown.
        self.uses_proxy = False  # If so, an attempt to connect can fail without trying all addresses.
        self.is_closed = self.was_suspended = False
        self.aborted = Latch()  # Each request has its own.
        self.preferred: str | None = None  # The address at which the first connection starts.
        self.max_extra_s = math.inf  # Limits every extension of a timeout.
        self.get_tls_context: Callable[[], ssl.SSLContext] = _create_tls_context
        self._group = group
        self._awake_s = 0.0  # When a thread last watched a deadline. Between requests, the end of the latest one.
        self._url = ""
        self._requests = 0  # On the current socket.
        self._max_requests, self._limited_until_s = 0, 0.0
        self.addresses = deque[str]()  # Of the service or the proxy. The first is in use. A failure moves it last.
        self.skipped: list[str] = []  # The addresses that the latest attempt to connect has passed over.
        self._connection: http.client.HTTPConnection | None = None
        self._socket: socket.socket | None = None

    @property
    def address(self) -> str | None:
        """The address in use, or the one that the next connection tries first."""
        return self.addresses[0] if self.addresses else None

    @property
    def has_other_address(self) -> bool:
        """Whether the name has more than one address."""
        return len(self.addresses) > 1

    @property
    def has_opened(self) -> bool:
        """Whether a connection has ever opened. Otherwise no request can have reached the service."""
        return bool(self._url)

    def prefer(self, address: str | None) -> None:
        """Make the next connection try this address first, if the host has it."""
        if address in self.addresses:
            self.addresses.rotate(-self.addresses.index(address))

    def abort(self) -> None:
        """Make another thread's request fail now."""
        self.aborted.set()
        self._shut_down_socket()

    def _shut_down_socket(self) -> None:
        if (sock := self._socket) is not None:
            with suppress(OSError):
                system.shut_down(sock)

    def after_fork(self) -> None:
        """Close a child's copy of the socket. The child would otherwise read the responses to its parent's requests."""
        _handshakes.clear()
        self.aborted = Latch()
        if self._socket is not None:
            with suppress(OSError):  # Another thread has just closed it.
                os.close(self._socket.detach())  # `close` would wait for a response that a thread was reading.
        self._connection = self._socket = None

    @contextmanager
    def deadline(
        self, timeout_s: float, limit_s: Callable[[], float] = lambda: math.inf
    ) -> Generator[Callable[[int], None]]:
        """Abort the block after `timeout_s`. A socket timeout would restart with every byte.

        Parallel requests share the link. Whenever this request makes progress, the bytes of all requests postpone its
        deadline, at MIN_BYTES_PER_S. They count for at most MAX_CREDIT_FACTOR times its own bytes, so a request
        below about 20 bytes per second, including TLS framing, times out however busy the others are.
        The yielded function reports bytes of the body. The kernel also shows uploads and incomplete TLS records.
        A suspension during the block sets `was_suspended`. The remaining time never exceeds `limit_s()`.
        """
        started_s, has_ended, watcher = time.monotonic(), threading.Event(), None
        self.busy_until_s = deadline_s = started_s + timeout_s
        self.link_s, self._awake_s, lock = 0.0, system.uptime_s(), threading.Lock()
        start_sent, start_received = self._count_bytes()
        last_sent, body_bytes, own_bytes, credited_bytes = start_sent, 0, 0, Connection._total_bytes

        def on_progress(count: int) -> None:
            nonlocal deadline_s, body_bytes, own_bytes, credited_bytes, last_sent
            with holding(lock):
                body_bytes += count
                sent, received = self._count_bytes()
                if sent > last_sent:
                    [rtt_us] = self._read_tcp_info(TCP_MIN_RTT)
                    last_sent, self.link_s = sent, time.monotonic() - started_s - rtt_us / 1e6
                received = min(max(received - start_received, body_bytes), body_bytes + MAX_UNREPORTED_BYTES)
                new_bytes = sent - start_sent + received - own_bytes
                if new_bytes > 0 and (now_s := time.monotonic()) < deadline_s:
                    own_bytes += new_bytes
                    Connection._total_bytes += new_bytes
                    credit = min(Connection._total_bytes - credited_bytes, MAX_CREDIT_FACTOR * new_bytes)
                    credited_bytes = Connection._total_bytes
                    self.busy_until_s = deadline_s = min(deadline_s + credit / MIN_BYTES_PER_S, now_s + timeout_s)

        def watch() -> None:
            nonlocal timeout_s, deadline_s
            while not has_ended.wait(min(deadline_s - time.monotonic(), WATCH_INTERVAL_S)):
                self._detect_suspension()
                on_progress(0)
                with holding(lock):
                    timeout_s = min(timeout_s, limit_s())
                    deadline_s = min(deadline_s, time.monotonic() + timeout_s)
                if time.monotonic() >= deadline_s:
                    self._shut_down_socket()
                    return

        try:
            watcher = system.start_timer(0, watch)  # After an interrupt in this call, the watcher must end too.
            with system.blocking_sigpipe():  # All reads and writes have a deadline.
                yield on_progress
        except OSError, http.client.HTTPException, RequestLost:
            if time.monotonic() < deadline_s:
                raise
        finally:
            has_ended.set()
            self.busy_until_s = time.monotonic()
            self._detect_suspension()  # This thread may resume before the watcher.
            if watcher and time.monotonic() >= deadline_s:
                watcher.join()  # The watcher must not shut down the socket of the next request.
        if time.monotonic() >= deadline_s:
            if self._requests > 1 and not self.was_suspended:  # Some firewalls stall a connection after a few kB.
                self._max_requests, self._limited_until_s = self._requests // 2, time.monotonic() + LIMITED_REUSE_S
            raise TimeoutError  # A truncated response can look complete.

    def _detect_suspension(self) -> None:
        if (now_s := system.uptime_s()) - self._awake_s >= SUSPENSION_S:
            self.was_suspended = True
        self._awake_s = now_s

    def _count_bytes(self) -> tuple[int, ...]:
        """Return how many bytes the peer has acknowledged and sent."""
        return self._read_tcp_info(TCP_INFO)

    def _read_tcp_info(self, fields: struct.Struct) -> tuple[int, ...]:
        """Return the socket's statistics, or zeros if the kernel does not tell."""
        if sys.platform == "linux" and (sock := self._socket) is not None:
            with suppress(OSError, struct.error):
                return fields.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, fields.size))
        return fields.unpack(bytes(fields.size))

    def open(self, url: str) -> http.client.HTTPConnection:
        """Reuse the connection to `url`, or open one. Raises OSError, or Unreachable for a proxy or a TLS setting."""
        is_used_up = self._requests >= self._max_requests and time.monotonic() < self._limited_until_s
        may_reuse = self._url == url and system.uptime_s() - self._awake_s < MAX_IDLE_S and not is_used_up
        # An idle connection is readable only if the peer has closed it.
        if self._connection is not None and may_reuse and not _is_ready(self._connection.sock, 0):
            self._requests += 1
            return self._connection
        self.disconnect()
        self._requests, self.uses_proxy = 1, False
        target = urlsplit(url)
        host, is_https = target.hostname or "", target.scheme == "https"
        port = target.port or (http.client.HTTPS_PORT if is_https else http.client.HTTP_PORT)
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if is_https:
            with self._connecting():
                proxy, context = _proxy_for(host, address), self.get_tls_context()
            self.uses_proxy = proxy is not None
            with self._queue_handshake(url), _forgetting_on_failure(host, port):
                if proxy:
                    address = address.replace(host, host.encode("idna").decode(), 1)
                    sock = self._start_tls_in_tunnel(proxy, address, host, context)
                else:
                    sock = self._open_socket(host, port, context)
            self._connection = http.client.HTTPSConnection(host, port, context=context)
        else:
            sock = self._open_socket(host, port)
            self._connection = http.client.HTTPConnection(host, port)
        self._connection.sock, self._connection.response_class, self._url = sock, _FinalResponse, url
        if self.is_closed:
            raise ConnectionAbortedError
        return self._connection

    @contextmanager
    def _queue_handshake(self, url: str) -> Generator[None]:
        """Open one TLS connection of a group at a time. On a slow link, parallel handshakes time out together.

        The waiting connections adopt the block's error, and skip the addresses that it could not reach, so that
        timeouts do not add up. Otherwise they keep their order: a request may just have failed at the block's address.
        """

        def queue() -> list[_Handshake]:  # An aborted connection may hang in a lookup.
            return [each for each in _handshakes.copy() if each.key == own.key and not each.aborted.is_set()]

        own = _Handshake(self, (id(self._group), url), self.aborted, self.addresses)
        try:
            _handshakes.append(own)
            while (first := queue()[:1]) != [own] and not own.error:
                self.is_queued = True
                self.busy_until_s = first[0].connection.busy_until_s if first else self.busy_until_s
                if self.aborted.wait(HANDSHAKE_POLL_S):
                    raise ConnectionAbortedError
            self.is_queued, self.addresses = False, own.addresses
            if own.error:
                raise own.error
            try:
                yield
            except (OSError, Unreachable) as error:
                if not (self.aborted.is_set() or self.was_suspended or system.is_interruption(error)):
                    for each in queue():
                        each.error = error
                raise
            for each in queue():
                if next(iter(each.addresses), each.connection.preferred) in (None, *self.skipped):
                    each.addresses = self.addresses.copy()
        finally:
            self.is_queued = False
            with suppress(ValueError):  # A signal may have come before the handshake was queued.
                _handshakes.remove(own)

    def _open_socket(self, host: str, port: int, context: ssl.SSLContext | None = None) -> socket.socket:
        """Connect to the first address that accepts, and that completes the TLS handshake if there is a `context`."""
        with self._connecting():
            found = _look_up(host, port, may_be_stale=context is not None)
            is_first = not self.addresses
            self.addresses = deque(dict.fromkeys(each for each in [*self.addresses, *found] if each in found))
            if is_first:
                self.prefer(self.preferred)
            order = list(self.addresses)  # If the last one is used, all others have failed or lost the race.
            # The first connection races the addresses, because a short process may end before one address times out.
            # Later connections do not race, or a fast but faulty server could win every time.
            raced = None
            if is_first and len(found) > 1 and self.preferred not in found:
                winner, raced = _race(found)
                self.prefer(winner)
        last_tried, errors = self.addresses[-1], list[OSError]()  # The race's losers are tried after its winner.
        while True:
            index = order.index(self.addresses[0])
            self.skipped, later = order[:index], {each: found[each] for each in order[index + 1 :]}
            try:
                with self._connecting():
                    sock = raced or socket.create_connection((self.addresses[0], port), CONNECT_TIMEOUT_S)
                    self._socket, raced = sock, None
                # `deadline` takes over. On Windows, its shutdown may not wake a thread that waits for a silent peer.
                sock.settimeout(3 * HANDSHAKE_TIMEOUT_S if sys.platform == "win32" else None)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return self._start_tls(sock, host, context, later) if context else sock
            except OSError as error:
                if system.is_interruption(error):
                    raise
                errors.append(error)
                if self.addresses[0] == last_tried or self.aborted.is_set():
                    raise _choose_error(errors) from None
            self.disconnect(has_failed=True)

    @contextmanager
    def _connecting(self) -> Generator[None]:
        self.is_connecting, self.busy_until_s = True, time.monotonic()
        try:
            yield
        finally:
            self.is_connecting = False

    def _start_tls(self, sock: socket.socket, host: str, context: ssl.SSLContext, later: _Targets) -> socket.socket:
        """Complete the handshake. Leave a peer that is silent for CONNECT_TIMEOUT_S if a `later` address accepts."""
        with self.deadline(HANDSHAKE_TIMEOUT_S):
            if _is_replaced(context):
                # The context of truststore verifies the certificate inside `wrap_socket`, so the handshake must
                # happen there. Meanwhile, an abort needs a socket of its own.
                with sock, sock.dup() as duplicate:
                    self._socket = duplicate
                    self._socket = secured = context.wrap_socket(sock, server_hostname=host)
                return secured
            context.sslsocket_class = _TlsSocket
            sock = system.delay_forks(context.wrap_socket, sock, server_hostname=host, do_handshake_on_connect=False)
            self._socket = sock
            timeout_s = sock.gettimeout()
            sock.settimeout(0 if later else timeout_s)
            try:
                sock.do_handshake()
            except TimeoutError:
                if not later or (not _is_ready(sock, CONNECT_TIMEOUT_S) and self._can_connect(later)):
                    raise
            sock.settimeout(timeout_s)
            sock.do_handshake()
        return sock

    def _can_connect(self, targets: _Targets) -> bool:
        try:
            with self._connecting(), _race(targets)[1]:
                return True
        except OSError as error:
            if system.is_interruption(error):
                raise
            return False

    def _start_tls_in_tunnel(
        self, proxy: SplitResult, target: str, host: str, context: ssl.SSLContext
    ) -> socket.socket:
        sock = self._open_tunnel(proxy, target)
        try:
            return self._start_tls(sock, host, context, {})
        except OSError as error:
            if type(error) in TLS_ERRORS or _is_from_this_process(error):
                raise
            problem = f"{host} cannot be reached through the proxy {proxy.hostname}: {_describe(error)}"
            raise _proxy_error(problem) from None

    def _open_tunnel(self, proxy: SplitResult, target: str) -> socket.socket:
        request = f"CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{format_proxy_login(proxy)}\r\n"
        route = (proxy.hostname, proxy.port, target)
        extra_s = min(SLOW_TUNNEL_EXTRA_S, self.max_extra_s) if route in _slow_tunnels else 0.0
        try:
            sock = self._open_socket(proxy.hostname or "", proxy.port or http.client.HTTP_PORT)
            slow_after_s = time.monotonic() + HANDSHAKE_TIMEOUT_S
            with self.deadline(HANDSHAKE_TIMEOUT_S + extra_s), _FinalResponse(sock, method="CONNECT") as response:
                sock.sendall(request.encode())
                response.begin()
                if time.monotonic() < slow_after_s:
                    _slow_tunnels.discard(route)
                if response.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED):
                    remedy = (
                        "put a valid login into HTTPS_PROXY: write USER:PASSWORD@ before the host."
                        " This client supports only Basic logins"
                    )
                    problem = (
                        f"the proxy {proxy.hostname} cannot be used: it demands a login (status {response.status})"
                    )
                    raise _proxy_error(problem, remedy, LoginRefused)
                if response.status != HTTPStatus.OK:
                    problem = f"the proxy {proxy.hostname} does not connect to {target} (status {response.status})"
                    remedy = "check that the service runs at this address, and that the proxy allows it"
                    failure = TunnelUnavailable if response.status in BRIEF_TUNNEL_STATUSES else Unreachable
                    raise _proxy_error(problem, remedy, failure)
        except (OSError, http.client.HTTPException) as error:
            if _is_from_this_process(error):
                raise
            if self._socket and isinstance(error, TimeoutError):
                _slow_tunnels.add(route)
                problem = f"the proxy {proxy.hostname} did not connect to {target} in time"
                raise _proxy_error(problem, "check the proxy, and that it can reach each address of the host") from None
            problem = f"the proxy {proxy.hostname} cannot be used: {_describe(error)}"
            raise _proxy_error(problem, failure=Unreachable if self._socket else Offline) from None
        return sock

    def disconnect(self, *, has_failed: bool = False) -> None:
        """Close the socket. After a failure, the next connection tries another address first."""
        if has_failed:
            self.addresses.rotate(-1)
        resources = (self._connection, self._socket)
        self._connection = self._socket = None
        for resource in filter(None, resources):
            resource.close()


_handshakes: Final = list[_Handshake]()  # Oldest first.
_slow_tunnels: Final = set[tuple[object, ...]]()  # The routes on which the latest tunnel was slow.
_last_lookups: Final = dict[tuple[str, int], _Targets]()


def _look_up(host: str, port: int, *, may_be_stale: bool) -> _Targets:
    """Return a host's addresses. With `may_be_stale`, return the previous ones if the name servers fail or are slow.

    A stale address (RFC 8767) may belong to a stranger by now, so it is safe only with TLS.
    """

    def ask() -> _Targets:
        infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        # Unlike the plain address, the numeric name includes an IPv6 scope.
        found = {socket.getnameinfo(each[4], NUMERIC)[0]: (each[0], each[4]) for each in infos}
        _last_lookups[host, port] = found
        return found

    if not (may_be_stale and (previous := _last_lookups.get((host, port)))):
        return ask()
    try:
        return system.call_within(STALE_AFTER_S, ask, late=socket.gaierror(socket.EAI_AGAIN, "no answer"))
    except socket.gaierror as error:
        if error.errno != socket.EAI_AGAIN:
            raise
        return previous


@contextmanager
def _forgetting_on_failure(host: str, port: int) -> Generator[None]:
    """If the block cannot connect, make the next attempt wait for its lookup and report that lookup's error."""
    try:
        yield
    except OSError:
        _last_lookups.pop((host, port), None)
        raise


def _race(targets: _Targets) -> tuple[str, socket.socket]:
    """Return the first address that accepts, and its connection. IPv6 and IPv4 take turns (RFC 8305)."""
    families = [[each for each in targets if (":" in each) == is_ipv6] for is_ipv6 in (True, False)]
    families.sort(key=lambda family: next(iter(targets)) not in family)
    untried = [each for pair in zip_longest(*families) for each in pair if each]
    errors, attempts = list[OSError](), dict[socket.socket, str]()
    with _create_selector() as selector, ExitStack() as losers:
        while untried or attempts:
            if untried:
                family, target = targets[address := untried.pop(0)]
                try:
                    sock = losers.enter_context(socket.socket(family))
                    sock.settimeout(0)
                    with suppress(BlockingIOError):
                        sock.connect(target)
                except OSError as error:
                    errors.append(error)
                    continue
                attempts[sock] = address
                selector.register(sock, selectors.EVENT_WRITE, sock)
            if not (ready := selector.select(NEXT_ADDRESS_S if untried else CONNECT_TIMEOUT_S)) and not untried:
                raise TimeoutError
            for key, _ in ready:
                sock = key.data
                selector.unregister(sock)
                address = attempts.pop(sock)
                if not (number := sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)):
                    return address, socket.socket(sock.family, fileno=sock.detach())
                errors.append(OSError(number, os.strerror(number)))
    raise _choose_error(errors)


def _choose_error(errors: list[OSError]) -> OSError:
    """Return the error of the address that got furthest. A missing IPv6 route must not hide the real fault."""

    def rank(error: OSError) -> tuple[bool, bool, bool]:
        return type(error) in TLS_ERRORS, isinstance(error, BROKEN_HANDSHAKES), error.errno not in NO_ROUTE

    return max(errors, key=rank)


def _create_selector() -> selectors.BaseSelector:
    """The default selector would need a descriptor of its own."""
    return getattr(selectors, "PollSelector", selectors.SelectSelector)()


def _is_ready(sock: socket.socket, timeout_s: float | None, event: int = selectors.EVENT_READ) -> bool:
    with _create_selector() as selector:
        selector.register(sock, event)
        return bool(selector.select(timeout_s))


def _is_from_this_process(error: Exception) -> bool:
    """Whether the process lacks descriptors, or a signal handler has raised the error. TimeoutError is an OSError."""
    return getattr(error, "errno", None) in DESCRIPTOR_REMEDIES or system.is_interruption(error)


def _is_replaced(context: ssl.SSLContext) -> bool:
    """Whether the application has replaced the context's class. That class may not be safe to share between threads."""
    return type(context).__module__ != "ssl"


def _create_tls_context() -> ssl.SSLContext:
    if shortage := find_descriptor_shortage(1):  # OpenSSL would silently load no CA certificates.
        raise shortage
    try:
        return system.delay_forks(create_client_context)
    except OSError as error:
        if _is_from_this_process(error):
            raise
        problem = f"TLS cannot use {error.filename or 'a local file'}: {_describe(error)}"
        raise Unreachable(problem, advice="Check SSLKEYLOGFILE, SSL_CERT_FILE and SSL_CERT_DIR.") from None


def _proxy_for(host: str, address: str) -> SplitResult | None:
    proxies = getproxies()
    if not (setting := proxies.get("https", "").strip()) or proxy_bypass(host) or proxy_bypass(address):
        return None
    # `proxy_bypass` ignores wildcards such as *.example, and networks such as 10.0.0.0/8.
    for entry in map(str.strip, proxies.get("no", "").lower().split(",")):
        if entry == "*" or (entry.startswith("*.") and host.endswith(entry[1:])):
            return None
        with suppress(ValueError):
            if ip_address(host) in ip_network(entry, strict=False):
                return None
    with suppress(ValueError):
        proxy = split_server_url(setting if "//" in setting else f"//{setting}")
        if proxy.scheme in ("", "http"):
            return proxy
    rules = "use http:// and no path, and percent-encode only the user name and the password"
    raise _proxy_error(f"HTTPS_PROXY is not a proxy URL such as http://proxy.example:3128 ({rules})")


def _proxy_error(
    problem: str, remedy: str = "check HTTPS_PROXY, NO_PROXY and the proxy", failure: type[Unreachable] = Unreachable
) -> Unreachable:
    for name in ("HTTPS_PROXY", "NO_PROXY"):
        if os.environ.get(name.lower()) not in (None, os.environ.get(name)):
            remedy += f". The lowercase {name.lower()} overrides {name}, so check that variable"
    return failure(problem, advice=f"{RETRIES} {remedy}.", code="proxy_failed")


def network_error(host: str, error: Exception, *, is_connected: bool, scheme: str = "") -> Unreachable:
    """Describe a failed connection or request, with advice. Only a request that had a connection counts as lost."""
    # Neither OpenSSL nor the resolver reports that it could not open its files.
    may_hide_shortage = isinstance(error, ssl.SSLCertVerificationError | socket.gaierror)
    error = (may_hide_shortage and find_descriptor_shortage(HANDSHAKE_DESCRIPTORS)) or error
    cause = _describe(error)
    remedy = "check the URL's port and any proxy" if cause == INVALID_HTTP else "check this machine's network"
    if own_remedy := DESCRIPTOR_REMEDIES.get(getattr(error, "errno", None)):
        cause, remedy = f"no file descriptor is free: {cause}", own_remedy
    elif isinstance(error, TimeoutError) and is_connected:
        causes = "a firewall that stalls connections, or a gateway's rate limit that queues requests"
        advice = f"{RETRIES} {remedy}, and look for {causes}."
        return TimedOut(f"{host} cannot be reached: the response timed out", advice=advice)
    elif isinstance(error, ConnectionError | ssl.SSLEOFError):
        remedy = "check that the service is running, and look for a firewall or a gateway's rate limit"
    elif isinstance(error, ssl.SSLCertVerificationError):
        remedy = advise_on_cert_file() or (
            "check the host name in the URL, this machine's clock, and whether the network has a login page."
            f" {advise_on_authorities()} Otherwise ask an operator to check the service's certificate"
        )
    elif (reason := getattr(error, "reason", "")) in CLIENT_CERTIFICATE_ALERTS:
        cause, is_connected = "it demands a client certificate", False  # TLS 1.3 reports this after the handshake.
        remedy = "ask an operator to turn that demand off in the gateway, because this client has no certificate"
    elif type(error) is ssl.SSLError and not is_connected:
        cause = f"the TLS handshake failed ({reason or error})"
        remedy = "look for a gateway or an inspecting proxy with outdated TLS, and ask its operator to update it"
        if not reason or reason in NOT_TLS_REASONS:  # Python has no name for the reasons of a newer OpenSSL.
            remedy = (
                "check whether the network has a login page or a filter. Otherwise the port may serve plain HTTP:"
                " use the URL of the service's TLS proxy, or http:// for localhost"
            )
        elif "_ALERT_" in reason and reason not in OUTDATED_ALERTS:
            remedy = (
                "check the host name in the URL, and look for a firewall that blocks it. Ask an operator whether the"
                " gateway has a certificate for this name, and whether it demands a client certificate"
            )
    if is_connected:
        failure = RequestLost
    elif isinstance(error, BROKEN_HANDSHAKES):  # A server that breaks off the handshake gets the full backoff.
        failure = Unreachable
    else:
        failure = Offline
    if scheme == "https" and not (is_connected or own_remedy):
        remedy += _advise_on_proxy(error)
    return failure(f"{host} cannot be reached: {cause}", advice=f"{RETRIES} {remedy}.")


def _advise_on_proxy(error: Exception) -> str:
    """Extend the advice for a failed direct connection. A service manager does not pass on the shell's variables."""
    proxies = getproxies()
    if "https" in proxies:
        return ""
    if proxies.keys() & {"http", "all"}:
        return ". To use a proxy, set HTTPS_PROXY, because this client ignores HTTP_PROXY and ALL_PROXY"
    return "" if isinstance(error, ssl.SSLError) else ". If the network needs a proxy, set HTTPS_PROXY for this process"


def _describe(error: Exception) -> str:
    """Describe a network error without quoting any transmitted data."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not valid ({getattr(error, 'verify_message', error)})"
    if isinstance(error, http.client.RemoteDisconnected | ssl.SSLEOFError):
        return "it closed the connection without a response"
    if isinstance(error, http.client.IncompleteRead):
        return "its response ended early"
    if (
        isinstance(error, http.client.BadStatusLine | http.client.LineTooLong)
        or type(error) is http.client.HTTPException
    ):
        return INVALID_HTTP
    return "timed out" if isinstance(error, TimeoutError) else getattr(error, "strerror", None) or type(error).__name__
