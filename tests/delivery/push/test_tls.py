"""TLS verification, and the limits on handshakes."""

import asyncio
import math
import select
import socket
import ssl
import struct
import threading
import time
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from receivers import (
    DELIVERED,
    NO_CONTENT,
    close_after,
    delayed,
    hang,
    local_sender,
    push,
    receiving,
    response,
    to,
    tunnel,
)

from certificates import Authority, make_authority
from postseal import limits
from postseal.delivery.push import connections
from postseal.delivery.push.http import CLOSED_IN_HANDSHAKE, classify_error
from postseal.delivery.push.responses import Response
from postseal.delivery.push.tls import HandshakeThreads
from postseal.errors import StartupError
from postseal.limits import LoopShare, _steps
from postseal.rules.delivery import AttemptResult, Code
from until import LoopClock, until, until_async

pytestmark = pytest.mark.anyio


@pytest.mark.parametrize("by_proxy", [False, True])
@pytest.mark.parametrize("certificate", ["DNS:a.example", "IP:127.0.0.1"])
async def test_certificate_must_match_the_host_of_the_url(authority: Authority, certificate: str, by_proxy: bool):
    """All hosts have the same address, and still never share a connection."""
    tls, names = authority.serving(certificate), set()
    tls.sni_callback = lambda _socket, name, _context: names.add(name)
    async with (
        receiving(NO_CONTENT, tls=tls) as receiver,
        receiving(tunnel(receiver.port)) as proxy,
        local_sender(ca_file=authority.file, proxy=proxy.origin if by_proxy else None) as sender,
    ):
        for host in ("a.example", "127.0.0.1", "b.example") * 2:
            result = await sender.send(to(f"https://{host}:{receiver.port}/"))
            assert result.code is (None if certificate.endswith(host) else Code.TLS_FAILED)
            assert result == DELIVERED or "another host" in str(result.advice)
    assert (len(receiver.requests), names) == (2, {"a.example", "b.example", None})


async def test_a_demand_for_a_client_certificate_is_explained(authority: Authority):
    tls = authority.serving("IP:127.0.0.1")
    tls.verify_mode = ssl.CERT_REQUIRED

    def refuse(listener: socket.socket) -> None:
        """Unlike asyncio, a blocking socket sends the alert. Reading to the end keeps a reset from discarding it."""
        with listener.accept()[0] as client:
            with pytest.raises(ssl.SSLError):
                tls.wrap_socket(client.dup(), server_side=True)
            with suppress(ConnectionResetError):
                while client.recv(65_536):
                    pass

    with socket.create_server(("127.0.0.1", 0)) as listener:
        pushing = push(f"https://127.0.0.1:{listener.getsockname()[1]}/", ca_file=authority.file)
        result, _ = await asyncio.gather(pushing, asyncio.to_thread(refuse, listener))
    assert result.code is Code.TLS_FAILED
    assert "client certificate" in str(result.advice)


async def test_a_reset_after_the_handshake_does_not_hide_the_demand_for_a_client_certificate(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
):
    """If the receiver's reset came before the request, the write failed and the alert was never read."""
    tls = authority.serving("IP:127.0.0.1")
    tls.verify_mode = ssl.CERT_REQUIRED
    request, is_requesting, has_reacted = connections.Connection.request, threading.Event(), threading.Event()

    async def request_late(connection: connections.Connection, data: bytes) -> Response:
        is_requesting.set()
        assert has_reacted.wait(60)  # Blocks the event loop, like a process that loses the processor.
        return await request(connection, data)

    def refuse(listener: socket.socket) -> None:
        with tls.wrap_socket(listener.accept()[0], server_side=True, do_handshake_on_connect=False) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            client.settimeout(0)

            def has_refused() -> bool:
                was_requesting = is_requesting.is_set()
                try:
                    client.do_handshake()
                except ssl.SSLWantReadError:
                    if was_requesting:
                        has_reacted.set()
                except ssl.SSLError:
                    return True
                return False

            until(has_refused)
        has_reacted.set()

    monkeypatch.setattr(connections.Connection, "request", request_late)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        pushing = push(f"https://127.0.0.1:{listener.getsockname()[1]}/", ca_file=authority.file)
        result, _ = await asyncio.gather(pushing, asyncio.to_thread(refuse, listener))
    assert result.code is Code.TLS_FAILED
    assert "client certificate" in str(result.advice)


async def test_ca_file_adds_to_the_system_authorities(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    other = make_authority(tmp_path)
    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver:
        url = f"https://a.example:{receiver.port}/"
        result = await push(url, ca_file=other.file)
        assert "authority is unknown" in str(result.advice)
        assert "restart" in str(result.advice)  # A running worker does not read `ca_file` again.
        assert result.ours  # A worker without the right `ca_file` must not use up the attempts.
        assert not receiver.requests
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        assert await push(url, ca_file=other.file) == DELIVERED


async def test_an_authority_with_a_new_key_costs_no_attempts(authority: Authority, tmp_path: Path):
    """Without a key identifier, OpenSSL tries only the first authority that has the issuer's name."""
    former = make_authority(tmp_path)
    serving = authority.serving("DNS:a.example", more_extensions="authorityKeyIdentifier=none")
    async with receiving(NO_CONTENT, tls=serving) as receiver:
        url = f"https://a.example:{receiver.port}/"
        result = await push(url, ca_file=former.file)
        assert (result.ours, "first in ca_file" in str(result.advice)) == (True, True)
        assert await push(url, ca_file=authority.file) == DELIVERED


async def test_server_without_tls():
    async with receiving(response(400), close_after(), hang, parse=False) as receiver:
        url = f"https://127.0.0.1:{receiver.port}/"
        assert "does not use TLS" in str((await push(url)).advice)
        assert await push(url) == AttemptResult(Code.CONNECT_FAILED, advice=CLOSED_IN_HANDSHAKE)
        assert await push(url, connect_timeout_s=0.2) == AttemptResult(Code.CONNECT_TIMEOUT)


LOOPS = [("asyncio", {"use_uvloop": True}), "asyncio"]


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("by_proxy", [False, True])
@pytest.mark.parametrize(("size", "records"), [(16_384, 3), (16_384, 100), (1, 65)])
async def test_flood_of_hello_requests_fails_the_handshake(size: int, records: int, by_proxy: bool):
    """OpenSSL skips any number of these messages, which are all zeros. A flood of them froze the event loop."""
    flood = (b"\x16\x03\x03" + size.to_bytes(2) + bytes(size)) * records
    async with receiving(flood, parse=False) as receiver, receiving(tunnel(receiver.port)) as proxy:
        result = await push(f"https://a.example:{receiver.port}/", proxy=proxy.origin if by_proxy else None)
    assert (result.code, result.ours) == (Code.TLS_FAILED, False)
    assert "too many TLS records" in str(result.advice)


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize(("tickets", "code"), [(10, None), (200, Code.ANSWER_INVALID)])
async def test_session_tickets_are_limited(authority: Authority, tickets: int, code: Code | None):
    tls = authority.serving("DNS:a.example")
    tls.num_tickets = tickets
    async with receiving(NO_CONTENT, tls=tls) as receiver:
        assert await push(f"https://a.example:{receiver.port}/", ca_file=authority.file) == AttemptResult(code)


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("by_proxy", [False, True])
async def test_tls_limits_allow_large_certificates_and_reuse(authority: Authority, by_proxy: bool):
    async def bytewise(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for byte in response(200, body=bytes(50)):
            writer.write(bytes([byte]))

    names = "".join(f",DNS:{number:060}.example" for number in range(400))  # 28 kB
    async with (
        receiving(bytewise, tls=authority.serving(f"DNS:a.example{names}")) as receiver,
        receiving(tunnel(receiver.port), tls=authority.serving("IP:127.0.0.1")) as proxy,
        local_sender(ca_file=authority.file, proxy=f"https://127.0.0.1:{proxy.port}" if by_proxy else None) as sender,
    ):
        for _ in range(20):
            assert await sender.send(to(f"https://a.example:{receiver.port}/")) == DELIVERED
            await until_async(lambda: not sender.pool._draining)
    assert receiver.connections == 1


async def test_a_head_in_many_tiny_records_is_refused(authority: Authority):
    """500 responses of 1,000 records each, sent at once, blocked the event loop for 3 s."""

    async def bytewise(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for byte in response(200, "X: " + "x" * 150):
            writer.write(bytes([byte]))

    async with receiving(bytewise, tls=authority.serving("DNS:a.example")) as receiver:
        result = await push(f"https://a.example:{receiver.port}/", ca_file=authority.file)
    assert "too many TLS records" in str(result.advice)


@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_reading_a_response_is_charged_to_the_requests_tenant(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, scheme: str
):
    charged: list[str] = []

    def charge(share: LoopShare) -> None:
        if _steps.began_s < math.inf:
            charged.append(share._tenant)

    monkeypatch.setattr(LoopShare, "charge", charge)
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example") if scheme == "https" else None) as receiver,
        local_sender(ca_file=authority.file) as sender,
    ):
        for tenant in ("acme", "other"):
            charged.clear()
            assert await sender.send(to(f"{scheme}://a.example:{receiver.port}/", tenant=tenant)) == DELIVERED
            assert set(charged) == {tenant}


@pytest.mark.parametrize("by_proxy", [False, True])
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_tenants_share_no_connection_or_tls_session(authority: Authority, scheme: str, by_proxy: bool):
    """A body that the receiver had not read stayed on the connection, and failed another tenant's next push."""
    ports: list[int] = []
    resumed: list[bool] = []

    async def record(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        ports.append(writer.get_extra_info("peername")[1])
        resumed.append(scheme == "https" and writer.get_extra_info("ssl_object").session_reused)
        writer.write(NO_CONTENT)

    async with (
        receiving(record, tls=authority.serving("DNS:a.example") if scheme == "https" else None) as receiver,
        receiving(tunnel(receiver.port) if scheme == "https" else record) as proxy,
        local_sender(
            ca_file=authority.file, proxy=proxy.origin if by_proxy else None, proxy_resolves=by_proxy
        ) as sender,
    ):
        for is_test in (False, True):
            for tenant in ("acme", "other"):
                request = to(f"{scheme}://a.example:{receiver.port}/", tenant=tenant, is_test=is_test)
                assert await sender.send(request) == DELIVERED
    if by_proxy and scheme == "http":  # These connections are never reused.
        assert proxy.connections == 4
    else:
        assert ports[0] == ports[2] != ports[1] == ports[3]
    assert not any(resumed)


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_responses_that_arrive_together_are_read_one_time_slice_per_pass(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, scheme: str
):
    """512 responses within all limits, sent at once, took a second of processor time in one pass."""
    writers: list[asyncio.StreamWriter] = []
    readers: list[str] = []
    parse = connections.Connection._parse

    async def hold(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)

    def record(connection: connections.Connection, data: bytes) -> None:
        readers.append(connection.tenant)
        parse(connection, data)

    monkeypatch.setattr(limits, "TIME_SLICE_S", 1e-9)  # Each read uses up a slice.
    monkeypatch.setattr(connections.Connection, "_parse", record)
    async with (
        receiving(hold, tls=authority.serving("DNS:a.example") if scheme == "https" else None) as receiver,
        local_sender(ca_file=authority.file) as sender,
    ):
        url = f"{scheme}://a.example:{receiver.port}/"
        pushes = asyncio.gather(*(sender.send(to(url)) for _ in range(10)))
        await until_async(lambda: len(writers) == 10)
        other = asyncio.create_task(sender.send(to(url, tenant="other")))
        await until_async(lambda: len(writers) == 11)
        for writer in writers:
            writer.write(NO_CONTENT)
            writer.close()  # The end of the connection must not overtake a response that waits.
        assert [*await pushes, await other] == [DELIVERED] * 11
    assert readers.index("other") < 5


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("scheme", ["http", "https"])
async def test_early_response_that_waits_for_its_turn_outlasts_a_failed_write(authority: Authority, scheme: str):
    """The receiver refused a large body and reset the connection. Its Retry-After was lost."""
    writers: list[asyncio.StreamWriter] = []

    async def hold(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)

    tls = authority.serving("DNS:a.example") if scheme == "https" else None
    async with receiving(hold, tls=tls, parse=False) as receiver, local_sender(ca_file=authority.file) as sender:
        request, share = to(f"{scheme}://a.example:{receiver.port}/", body=bytes(16 << 20)), limits.share_of("acme")
        result = asyncio.create_task(sender.send(request))
        await until_async(lambda: writers and not share._read_s)
        [connection], share._read_s = sender.pool.open, math.inf
        writers[0].write(response(429, "Retry-After: 60"))
        await until_async(lambda: share._reads)
        writers[0].transport.abort()
        await until_async(connection.transport.is_closing)
        await asyncio.sleep(0)  # The transport reports the loss in the next pass.
        share._begin_slice()
        assert (await result).retry_after_s == 60
        await until_async(lambda: not sender.pool.open)


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(("status", "code"), [(429, Code.RATE_LIMITED), (200, Code.ANSWER_INVALID)])
async def test_only_a_refusal_counts_if_a_write_fails_before_the_response_is_read(
    authority: Authority, scheme: str, status: int, code: Code
):
    """Regression: the failed write closed the socket, and the refusal's Retry-After stayed unread in it."""
    writers: list[asyncio.StreamWriter] = []

    async def hold(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)

    tls = authority.serving("DNS:a.example") if scheme == "https" else None
    async with receiving(hold, tls=tls, parse=False) as receiver, local_sender(ca_file=authority.file) as sender:
        result = asyncio.create_task(sender.send(to(f"{scheme}://a.example:{receiver.port}/", body=bytes(16 << 20))))
        await until_async(lambda: writers and any(each.transport.get_write_buffer_size() for each in sender.pool.open))
        [connection] = sender.pool.open
        getattr(connection.transport, "_transport", connection.transport).pause_reading()
        writers[0].write(response(status))
        await until_async(lambda: select.select([connection.socket], [], [], 0)[0])
        await until_async(lambda: not writers[0].transport.get_write_buffer_size())
        writers[0].transport.abort()
        assert (await result).code == code


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize(("status", "code"), [(429, Code.RATE_LIMITED), (200, Code.ANSWER_INVALID)])
async def test_only_a_refusal_counts_if_the_receiver_closes_during_the_last_handshake_step(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, status: int, code: Code
):
    """Regression: in TLS 1.2, the close discarded the refusal, so a rate limit cost an attempt."""
    run_step, tls = HandshakeThreads.run, authority.serving("DNS:a.example")
    tls.maximum_version = ssl.TLSVersion.TLSv1_2

    def respond_and_close() -> None:
        with tls.wrap_socket(server.accept()[0], server_side=True) as secured:
            secured.sendall(response(status))

    async def end_after_the_close(*arguments: Any) -> Exception | None:
        if (error := await run_step(*arguments)) is None:
            await until_async(lambda: all(each.transport.is_closing() for each in sender.pool.open))
            await asyncio.sleep(0)  # The transport reports the loss in the next pass.
        return error

    monkeypatch.setattr(HandshakeThreads, "run", end_after_the_close)
    monkeypatch.setattr("postseal.delivery.push.tls.LONG_STEPS_S", math.inf)
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=respond_and_close, daemon=True).start()
        async with local_sender(ca_file=authority.file) as sender:
            assert (await sender.send(to(f"https://a.example:{server.getsockname()[1]}/"))).code is code
            assert not sender.pool.open


@pytest.mark.parametrize("anyio_backend", LOOPS)
async def test_unsolicited_data_that_waits_for_its_turn_acknowledges_nothing(authority: Authority):
    may_send, tls = asyncio.Event(), authority.serving("DNS:a.example")
    async with (
        receiving(delayed(NO_CONTENT, may_send, NO_CONTENT), response(500), tls=tls) as receiver,
        local_sender(ca_file=authority.file) as sender,
    ):
        request, share = to(f"https://a.example:{receiver.port}/"), limits.share_of("acme")
        assert await sender.send(request) == DELIVERED
        await until_async(lambda: not share._read_s)
        share._read_s = math.inf
        may_send.set()
        await until_async(lambda: share._reads)
        second = asyncio.create_task(sender.send(request))
        await until_async(lambda: len(receiver.requests) == 2)
        share._begin_slice()
        assert (await second).status == 500


@pytest.mark.parametrize("anyio_backend", LOOPS)
async def test_status_counts_although_the_body_has_too_many_records(authority: Authority):
    async def script(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for data in [response(200, length=2_000), *[b"x"] * 2_000]:
            writer.write(data)

    async with (
        receiving(script, tls=authority.serving("DNS:a.example")) as receiver,
        local_sender(ca_file=authority.file) as sender,
    ):
        assert await sender.send(to(f"https://a.example:{receiver.port}/")) == DELIVERED
        assert not sender.pool._idle


@dataclass
class SlowSteps:
    """The steps that read records from a host named slow…. Each blocks until `may_end`, and costs `cpu_s`."""

    hosts: list[str] = field(default_factory=list)
    may_end: threading.Event = field(default_factory=threading.Event)
    cpu_s: float = 0.0


@pytest.fixture
def slow(monkeypatch: pytest.MonkeyPatch, dns: dict[str, Any]) -> Iterator[SlowSteps]:
    steps, thread, do_handshake = SlowSteps(), threading.local(), ssl.SSLObject.do_handshake

    def step(self: Any) -> None:
        assert self.server_side or threading.current_thread().daemon, "The step blocks the event loop or the exit."
        if (self.server_hostname or "").startswith("slow") and hasattr(self, "has_sent_hello"):
            steps.hosts.append(self.server_hostname)
            steps.may_end.wait()
            thread.cpu_s = time.thread_time() + steps.cpu_s
        self.has_sent_hello = True
        do_handshake(self)

    dns.update({f"slow{number}.example": ["127.0.0.1"] for number in range(3)})
    monkeypatch.setattr(ssl.SSLObject, "do_handshake", step)
    monkeypatch.setattr(time, "thread_time", lambda: getattr(thread, "cpu_s", 0.0))
    yield steps
    steps.may_end.set()


@pytest.mark.parametrize("anyio_backend", LOOPS)
@pytest.mark.parametrize("scheme", [None, "http", "https"])
async def test_slow_handshake_delays_only_its_origin(authority: Authority, slow: SlowSteps, scheme: str | None):
    """Certificates that were slow to parse froze the event loop for a minute."""
    proxy_tls = authority.serving("IP:127.0.0.1") if scheme == "https" else None
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example,DNS:slow0.example")) as receiver,
        receiving(tunnel(receiver.port), tls=proxy_tls) as proxy,
        local_sender(ca_file=authority.file, proxy=scheme and f"{scheme}://127.0.0.1:{proxy.port}") as sender,
    ):
        delayed = asyncio.gather(*(sender.send(to(f"https://slow0.example:{receiver.port}/")) for _ in range(3)))
        await until_async(lambda: bool(slow.hosts))
        assert await sender.send(to(f"https://a.example:{receiver.port}/")) == DELIVERED
        assert len(slow.hosts) == 1
        slow.may_end.set()
        assert await delayed == [DELIVERED] * 3


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("wait_s", "code"), [(45, None), (200, Code.SENDER_FAILED)])
async def test_abandoned_handshakes_hold_only_their_tenants_threads(
    authority: Authority, slow: SlowSteps, monkeypatch: pytest.MonkeyPatch, wait_s: int, code: Code | None
):
    """The wait exceeds both of the receiver's timeouts, and never costs an attempt."""
    clock = LoopClock(monkeypatch)
    monkeypatch.setattr("postseal.delivery.push.tls.MAX_WAIT_S", 150)
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        local_sender(ca_file=authority.file, timeout_s=40) as sender,
    ):
        abandoned = asyncio.gather(*(sender.send(to(f"https://slow{n}.example:{receiver.port}/")) for n in range(2)))
        await until_async(lambda: len(slow.hosts) == 2)
        clock.advance(30)
        assert await abandoned == [AttemptResult(Code.CONNECT_TIMEOUT)] * 2
        url = f"https://a.example:{receiver.port}/"
        waiting = asyncio.create_task(sender.send(to(url)))
        await until_async(lambda: f"acme a.example:{receiver.port}" in sender.pool._threads._semaphores)
        assert await sender.send(to(url, tenant="other")) == DELIVERED
        clock.advance(wait_s)
        if code is None:
            slow.may_end.set()
        result = await waiting
    assert (result.code, result.ours) == (code, code is not None)


async def test_costly_handshakes_stop_their_origin_and_then_their_tenant(authority: Authority, slow: SlowSteps):
    slow.cpu_s = 100
    slow.may_end.set()
    async with (
        receiving(close_after(), tls=authority.serving("DNS:a.example")) as receiver,
        local_sender(ca_file=authority.file) as sender,
    ):
        for tenant, host, code, advice in [
            ("acme", "slow0", Code.TLS_FAILED, "another host"),
            ("acme", "slow0", Code.TLS_FAILED, "processor time"),
            ("acme", "slow1", Code.TLS_FAILED, "another host"),
            ("acme", "slow2", Code.SENDER_FAILED, "Costly TLS handshakes"),
            ("other", "slow0", Code.TLS_FAILED, "another host"),
        ]:
            result = await sender.send(to(f"https://{host}.example:{receiver.port}/", tenant=tenant))
            assert (result.code, result.ours) == (code, advice != "another host")
            assert advice in str(result.advice)


async def test_a_receiver_that_gives_up_while_we_are_busy_costs_no_attempt(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.push.tls.LONG_STEPS_S", 0.0)
    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver, local_sender() as sender:

        async def hang_up(*_: object) -> Exception:
            for connection in sender.pool.open:
                connection.transport.abort()
            await asyncio.sleep(0.01)
            return ssl.SSLWantReadError()

        monkeypatch.setattr(sender.pool._threads, "run", hang_up)
        result = await sender.send(to(f"https://a.example:{receiver.port}/"))
    assert (result.code, result.ours) == (Code.SENDER_FAILED, True)


@pytest.mark.parametrize("host", ["a.example", "127.0.0.1"])
async def test_a_thread_that_cannot_start_costs_no_attempt(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, host: str
):
    """The lookup of a name needs a thread, and so does the handshake."""

    def refuse(_thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver, local_sender() as sender:
        with monkeypatch.context() as patched:
            patched.setattr(threading.Thread, "start", refuse)
            result = await sender.send(to(f"https://{host}:{receiver.port}/"))
    assert (result.delivered, result.ours) == (False, True)


async def test_renegotiation_is_refused(authority: Authority):
    """A second handshake would parse certificates on the event loop. Python's servers cannot ask for one."""
    authority.serving("DNS:a.example")
    stem = authority.folder / "DNS-a.example"
    options = ["-tls1_2", "-accept", "127.0.0.1:0", "-cert", f"{stem}.pem", "-key", f"{stem}.key"]
    server: Any = await asyncio.create_subprocess_exec(
        "openssl", "s_server", *options, stdin=PIPE, stdout=PIPE, stderr=PIPE
    )
    try:
        async with asyncio.timeout(30):
            await server.stdout.readuntil(b"ACCEPT 127.0.0.1:")
            url = f"https://a.example:{int(await server.stdout.readline())}/"
            pushed = asyncio.create_task(push(url, ca_file=authority.file))
            await server.stdout.readuntil(b"POST")
            server.stdin.write(b"r\n")
            await server.stderr.readuntil(b"no renegotiation")
            result = await pushed
            assert result.code is Code.TLS_FAILED
            assert "renegotiation" in str(result.advice)
    finally:
        server.kill()
        await server.communicate()


def test_expired_certificate_is_explained():
    error = ssl.SSLCertVerificationError()
    error.verify_code = 10
    assert "has expired" in str(classify_error(error, "acme", connected=False, sent=False).advice)


def test_invalid_settings_fail_at_startup(tmp_path: Path):
    for file in (tmp_path / "missing.pem", Path(__file__)):
        with pytest.raises(StartupError, match="cannot use the ca_file"):
            local_sender(ca_file=file)
    misread = ("http://user:pass@word/x@proxy", "http://user:1?word@proxy", "http://user:1#word@proxy", "http://a..b")
    for proxy in ("user:word@proxy:3128", "socks5://user:word@proxy", "http://", "", "http://user:word@[::1", *misread):
        with pytest.raises(StartupError, match="egress_proxy must be a URL") as raised:
            local_sender(proxy=proxy)
        assert "word" not in str(raised.value)
