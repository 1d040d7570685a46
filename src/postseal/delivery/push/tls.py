"""TLS for pushes, which keeps a receiver from blocking the event loop.

A receiver chooses the cost of a handshake: OpenSSL can take 0.3 s to parse one small certificate. Handshakes therefore
run in threads. Later records are cheap, but OpenSSL consumes any number that yield no data, such as HelloRequest,
KeyUpdate and NewSessionTicket. These never reach the HTTP parser and its limits, so each TLS layer counts them itself.
"""

import asyncio
import ctypes
import math
import os
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from queue import SimpleQueue
from typing import Any, NamedTuple, cast
from weakref import WeakValueDictionary

from postseal.client_tls import create_client_context
from postseal.errors import StartupError
from postseal.limits import Rate, RateLimiter, paused, read_in_slice

MAX_HANDSHAKE_BYTES = 32_768
MAX_CONTROL_BYTES = 32_768
"""Records without data after the handshake. Each request restores the allowance for one small record."""
MIN_RECORD_BYTES = 512
"""A smaller record counts as this size, because each record costs event loop time."""
MAX_READS = 128
"""Records, or parts of a record that arrive separately, between two requests."""

MAX_THREADS = 64
TENANT_THREADS = 2
MAX_WAIT_S = 10.0
"""A handshake that began this long ago no longer waits for a thread."""
LONG_STEPS_S = 1.0
"""If our handshake steps and their waits for a thread take longer, a receiver's disconnect counts as our fault."""
FREE_CPU_MS = 20
"""Only a step's processor time beyond this is charged. An ordinary step takes a few milliseconds."""
ORIGIN_CPU_MS = Rate(per_s=50, burst=1_000)
TENANT_CPU_MS = Rate(per_s=100, burst=120_000)
"""Keeps a tenant from evading ORIGIN_CPU_MS with many origins. One origin alone cannot use it up."""

_HEADER_BYTES = 5
_MAX_RECORD_BYTES = 16_384


class TooManyRecords(ssl.SSLError):
    """The peer exceeds a limit on records."""


class TooCostly(ssl.SSLError):
    """The origin's recent handshakes exceed ORIGIN_CPU_MS."""


class HandshakesBusy(OSError):
    """Other handshakes occupy the threads, or exceed TENANT_CPU_MS."""


class Requester(NamedTuple):
    """The tenant that a handshake is charged to, and the timeouts that pause while it waits for a thread."""

    tenant: str
    timeouts: tuple[asyncio.Timeout, ...] = ()

    def within(self, timeout: asyncio.Timeout) -> Requester:
        """Add a timeout."""
        return Requester(self.tenant, (*self.timeouts, timeout))


class HandshakeThreads:
    """Runs the steps of handshakes: one at a time for a tenant's origin, and TENANT_THREADS for a tenant.

    A step cannot be cancelled, so it counts until it ends. Unlike an executor's threads, these do not delay the exit.
    """

    def __init__(self) -> None:
        self._steps = SimpleQueue[Callable[[], None] | None]()
        self._threads = self._running = 0
        self._semaphores = WeakValueDictionary[str, asyncio.Semaphore]()  # kept alive by holders and waiters
        self._origin_cpu = RateLimiter(ORIGIN_CPU_MS, time.monotonic)
        self._tenant_cpu = RateLimiter(TENANT_CPU_MS, time.monotonic)

    def check_budgets(self, tenant: str, origin: str) -> None:
        """Raise TooCostly or HandshakesBusy if no handshake may begin."""
        if not self._origin_cpu.take(f"{tenant} {origin}", 0).granted:
            raise TooCostly
        if not self._tenant_cpu.take(tenant, 0).granted:
            raise HandshakesBusy

    async def run(
        self, step: Callable[[], None], requester: Requester, origin: str, until_s: float
    ) -> Exception | None:
        """Run `step` and return its exception. Raises HandshakesBusy if it cannot start by loop time `until_s`."""
        loop, key = asyncio.get_running_loop(), f"{requester.tenant} {origin}"
        outcome: asyncio.Future[Exception | None] = loop.create_future()

        def work() -> None:
            began_s, failure = time.thread_time(), None
            try:
                step()
            except Exception as error:  # noqa: BLE001 - the caller handles it
                failure = error.with_traceback(None)
            with suppress(RuntimeError):  # The event loop has closed.
                loop.call_soon_threadsafe(on_done, failure, int((time.thread_time() - began_s) * 1_000))

        def on_done(failure: Exception | None, cpu_ms: int) -> None:
            if cpu_ms > FREE_CPU_MS:
                self._origin_cpu.take(key, cpu_ms - FREE_CPU_MS, within_s=math.inf)
                self._tenant_cpu.take(requester.tenant, cpu_ms - FREE_CPU_MS, within_s=math.inf)
            self._running -= 1
            permits.close()
            if not outcome.cancelled():
                outcome.set_result(failure)

        with ExitStack() as acquired, paused(*requester.timeouts):
            try:
                async with asyncio.timeout_at(until_s):
                    for name, count in ((key, 1), (requester.tenant, TENANT_THREADS), ("all tenants", MAX_THREADS)):
                        semaphore = self._semaphores.setdefault(name, asyncio.Semaphore(count))
                        await semaphore.acquire()
                        acquired.callback(semaphore.release)
            except TimeoutError:
                raise HandshakesBusy from None
            if self._running >= self._threads:
                try:
                    threading.Thread(target=self._serve, name="postseal-handshake", daemon=True).start()
                except RuntimeError:  # The process has reached its limit on threads.
                    raise HandshakesBusy from None
                self._threads += 1
            permits = acquired.pop_all()
        self._running += 1
        self._steps.put(work)
        return await outcome

    def close(self) -> None:
        """Let the threads end after their steps, without waiting for them."""
        for _ in range(self._threads):
            self._steps.put(None)
        self._threads = 0
        # OpenSSL's exit handler frees memory that a running step uses, which crashes the process. With glibc, `_exit`
        # can run before that handler: after Python's own cleanup, and with the same status.
        if self._running and hasattr(libc := ctypes.CDLL(None), "on_exit"):
            libc.on_exit(libc["_exit"], None)

    def _serve(self) -> None:
        while work := self._steps.get():
            work()
            del work  # An idle thread must not keep a connection's buffers.


def read_leftover(transport: asyncio.BaseTransport, error: Exception | None) -> bytes:
    """Return what a receiver sent before it reset the connection. Call this directly from `connection_lost`.

    After a failed write, the event loop closes the socket without reading it again.
    """
    if isinstance(error, ConnectionError) and (sock := transport.get_extra_info("socket")):
        with suppress(OSError):
            return os.read(sock.fileno(), _MAX_RECORD_BYTES)
    return b""


class Layer(asyncio.Protocol, asyncio.Transport):
    """One layer of TLS. It is the asyncio protocol of a socket or of an outer layer, and the transport of `protocol`.

    Until `shake_hands` returns, a thread may be using `_tls`, `_admitted` and `_outgoing`, so no callback touches them.
    """

    _transport: asyncio.Transport

    def __init__(self, context: ssl.SSLContext, host: str, port: int, protocol: asyncio.Protocol) -> None:
        super().__init__()
        self._origin, self._protocol = f"{host}:{port}", protocol
        self._received, self._admitted, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO(), ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._admitted, self._outgoing, server_hostname=host)
        self._allowance = MAX_HANDSHAKE_BYTES
        self._reads = self._record_cost = self._missing_bytes = 0
        self._is_shaking_hands = self._is_established = self._is_aborted = False
        self._deferred_close = ExitStack()
        self._received_or_closed = asyncio.Event()

    @property
    def tenant(self) -> str:
        """The tenant that owns the connection."""
        return getattr(self._protocol, "tenant", "")

    async def shake_hands(self, threads: HandshakeThreads, requester: Requester) -> None:
        """Complete the handshake, which verifies the peer. Raises OSError. After an exception, only `abort` is safe."""
        self._is_shaking_hands = True
        try:
            await self._run_handshake(threads, requester)
        finally:
            self._is_shaking_hands = False
            self._deferred_close.close()

    async def _run_handshake(self, threads: HandshakeThreads, requester: Requester) -> None:
        threads.check_budgets(requester.tenant, self._origin)
        now = asyncio.get_running_loop().time
        until_s, steps_s = now() + MAX_WAIT_S, 0.0
        while True:
            began_s = now()
            error = await threads.run(self._tls.do_handshake, requester, self._origin, until_s)
            steps_s += now() - began_s
            if steps_s > LONG_STEPS_S and self.is_closing():
                raise HandshakesBusy
            if error is None:
                break
            self._flush()
            if not isinstance(error, ssl.SSLWantReadError):
                raise error
            while not self._admit():
                if self.is_closing():
                    raise ConnectionResetError
                self._received_or_closed.clear()
                await self._received_or_closed.wait()
            while self._admit():  # One step takes all records, because each step costs two thread switches.
                pass
        self._is_established = True
        self._allowance, self._record_cost = MAX_CONTROL_BYTES, 0
        # In TLS 1.3, our last handshake message is sent with the request. Otherwise a receiver could refuse the message
        # and reset the connection between the two writes. The second write would fail, and we would miss the alert.
        if self._received.pending or self._admitted.pending:
            self._decrypt()  # Reads the records that followed the handshake.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Become the transport of the protocol."""
        self._transport = cast("asyncio.Transport", transport)
        self._protocol.connection_made(self)

    def connection_lost(self, exc: Exception | None) -> None:
        """Close the connection, after any records that wait for their time slice or for the end of the handshake."""
        if self._is_shaking_hands:  # In TLS 1.2, a response can follow the peer's last handshake message directly.
            self._deferred_close.callback(self._close, exc)
            self._received_or_closed.set()
        else:
            if not self._is_aborted and (leftover := read_leftover(self._transport, exc)):
                self.on_cut_short()
                self.data_received(leftover)
            read_in_slice(self.tenant, self._transport, partial(self._close, exc))

    def on_cut_short(self) -> None:
        """Tell the protocol that a write has failed."""
        cast("Any", self._protocol).on_cut_short()  # It is a Connection or an inner layer.

    def _close(self, exc: Exception | None) -> None:
        """Close the connection and tell the protocol once."""
        self.abort()
        self._received_or_closed.set()
        protocol, self._protocol = self._protocol, asyncio.Protocol()  # Breaks a reference cycle.
        protocol.connection_lost(exc)

    def data_received(self, data: bytes) -> None:
        """Keep the records for the handshake, or decrypt them one at a time."""
        self._received.write(data)
        if not self._is_established:
            self._received_or_closed.set()
            if self._received.pending > 2 * MAX_HANDSHAKE_BYTES:  # The handshake will fail on these records.
                self.abort()
            return
        read_in_slice(self.tenant, self._transport, self._decrypt)

    def _decrypt(self) -> None:
        try:
            while not self._is_aborted:
                try:
                    data = self._tls.read(_MAX_RECORD_BYTES)
                except ssl.SSLWantReadError:
                    if self._admit():
                        continue
                    break
                self._record_cost = 0  # The record has data, so the HTTP parser's limits apply instead.
                if data:
                    self._protocol.data_received(data)
                elif self.get_write_buffer_size():  # The peer has stopped sending, but it may still read.
                    self.close()
                    break
                else:
                    self._close(None)
        except ssl.SSLError as error:
            error.__traceback__ = error.__context__ = None
            self._close(error)
        self._flush()

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send `data`."""
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[self._tls.write(rest) :]
        except ssl.SSLError as error:
            self._close(error.with_traceback(None))
        self._allowance, self._reads = min(self._allowance + MIN_RECORD_BYTES, MAX_CONTROL_BYTES), 0
        self._flush()

    def set_protocol(self, protocol: asyncio.BaseProtocol) -> None:
        """Pass further data to an inner layer."""
        self._protocol = cast("asyncio.Protocol", protocol)

    def get_write_buffer_size(self) -> int:
        """Return the bytes that the socket has not accepted yet."""
        return self._transport.get_write_buffer_size()

    def is_reading(self) -> bool:
        """Whether no data from the socket waits for its tenant's time slice, or for the rest of its record."""
        return self._transport.is_reading() and not (self._received.pending or self._missing_bytes)

    def is_closing(self) -> bool:
        """Whether the socket is closing or closed."""
        return self._transport.is_closing()

    def close(self) -> None:
        """Close the socket once it has accepted the buffered bytes."""
        self._transport.close()

    def abort(self) -> None:
        """Close the socket at once."""
        self._is_aborted = True
        self._transport.abort()

    def _flush(self) -> None:
        if self._outgoing.pending and not self.is_closing():
            self._transport.write(self._outgoing.read())

    def _admit(self) -> bool:
        """Give OpenSSL the available part of a record, and return whether there was any. Raises TooManyRecords."""
        if not self._missing_bytes:  # The last record is complete.
            self._allowance -= self._record_cost
            self._record_cost = 0
        if self._allowance < 0 or self._reads > MAX_READS:
            raise TooManyRecords
        if self._received.pending < (1 if self._missing_bytes else _HEADER_BYTES):
            return False
        if not self._missing_bytes:
            self._admitted.write(header := self._received.read(_HEADER_BYTES))
            self._missing_bytes = int.from_bytes(header[-2:])
            self._record_cost = max(self._missing_bytes, MIN_RECORD_BYTES)
        self._missing_bytes -= self._admitted.write(self._received.read(self._missing_bytes))
        self._reads += 1
        return True


def create_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a context that trusts the system's authorities and those in `ca_file`. Raises StartupError."""
    context = create_client_context()
    context.options |= ssl.OP_NO_RENEGOTIATION  # A second handshake would run on the event loop.
    try:
        if ca_file is not None:
            context.load_verify_locations(ca_file)
    except OSError as error:
        damaged = "it is empty, damaged or not PEM. Each certificate needs a BEGIN line and an END line of its own"
        cause = damaged if isinstance(error, ssl.SSLError) else error.strerror
        raise StartupError(f"cannot use the ca_file {ca_file}: {cause}") from None
    return context
