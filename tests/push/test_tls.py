"""TLS verification and egress proxies."""

import asyncio
import math
import socket
import ssl
import threading
import time
from asyncio.subprocess import PIPE
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from receivers import (
    DELIVERED,
    NO_CONTENT,
    Script,
    attempt,
    close_after,
    delayed,
    hang,
    local_sender,
    push,
    receiving,
    response,
    to,
)

from certificates import Authority, make_authority
from postseal import limits
from postseal.delivery.push import connections
from postseal.delivery.push.http import classify_error
from postseal.errors import StartupError
from postseal.limits import LoopShare, _steps
from postseal.rules.delivery import AttemptResult, Backoff, Code, Verdict, decide
from until import LoopClock, until_async

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def authority(tmp_path_factory: pytest.TempPathFactory) -> Authority:
    return make_authority(tmp_path_factory.mktemp("authority"))


def tunnel(port: int) -> Script:
    """A proxy that connects every CONNECT request to one local port."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while (data := await reader.read(65_536)) and not writer.is_closing():
                writer.write(data)

    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    return script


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


async def test_ca_file_adds_to_the_system_authorities(
    authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    other = make_authority(tmp_path)
    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver:
        url = f"https://a.example:{receiver.port}/"
        result = await push(url, ca_file=other.file)
        assert "authority is unknown" in str(result.advice)
        assert result.ours  # A worker without the right `ca_file` must not use up the attempts.
        assert not receiver.requests
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        assert await push(url, ca_file=other.file) == DELIVERED


async def test_server_without_tls():
    async with receiving(response(400), close_after(), hang, parse=False) as receiver:
        url = f"https://127.0.0.1:{receiver.port}/"
        assert "does not use TLS" in str((await push(url)).advice)
        assert await push(url) == AttemptResult(Code.CONNECT_FAILED)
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
            await until_async(lambda: not sender._pool._draining)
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
        local_sender(ca_file=authority.file, proxy=proxy.origin if by_proxy else None) as sender,
    ):
        for is_test in (False, True):
            for tenant in ("acme", "other"):
                request = to(f"{scheme}://a.example:{receiver.port}/", tenant=tenant, is_test=is_test)
                assert await sender.send(request) == DELIVERED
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
        [connection], share._read_s = sender._pool.open, math.inf
        writers[0].write(response(429, "Retry-After: 60"))
        await until_async(lambda: share._reads)
        writers[0].transport.abort()
        await until_async(connection.transport.is_closing)
        await asyncio.sleep(0)  # The transport reports the loss in the next pass.
        share._begin_slice()
        assert (await result).retry_after_s == 60
        await until_async(lambda: not sender._pool.open)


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
        assert not sender._pool._idle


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
        await until_async(lambda: f"acme a.example:{receiver.port}" in sender._pool._threads._semaphores)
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
            for connection in sender._pool.open:
                connection.transport.abort()
            await asyncio.sleep(0.01)
            return ssl.SSLWantReadError()

        monkeypatch.setattr(sender._pool._threads, "run", hang_up)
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
            assert (await pushed).code is Code.TLS_FAILED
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


@pytest.mark.parametrize(("resolves", "target"), [(False, "127.0.0.1"), (True, "a.example")])
async def test_proxy_gets_the_target_and_its_credentials(authority: Authority, resolves: bool, target: str):
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port), NO_CONTENT) as proxy,
    ):
        options = {"proxy": f"http://user:word@127.0.0.1:{proxy.port}", "proxy_resolves": resolves}
        for scheme in ("https", "http"):
            assert await push(f"{scheme}://a.example/a%2Fb", ca_file=authority.file, **options) == DELIVERED
    assert [each.line for each in proxy.requests] == [
        f"CONNECT {target}:443 HTTP/1.1",
        f"POST http://{target}/a%2Fb HTTP/1.1",
    ]
    assert {each.headers["proxy-authorization"] for each in proxy.requests} == {"Basic dXNlcjp3b3Jk"}
    [(line, headers, _)] = receiver.requests
    assert (line, headers["host"], headers.get("proxy-authorization")) == ("POST /a%2Fb HTTP/1.1", "a.example", None)


@pytest.mark.parametrize("resolves", [False, True])
async def test_proxy_does_not_bypass_vetting(resolves: bool):
    async with (
        receiving(NO_CONTENT) as proxy,
        local_sender(allowed=(), proxy=proxy.origin, proxy_resolves=resolves) as sender,
    ):
        for host in ["127.0.0.1", "[::1]", "2130706433"] + ([] if resolves else ["a.example"]):
            assert (await sender.send(to(f"https://{host}/"))).code is Code.ADDRESS_REFUSED
    assert proxy.connections == 0


async def test_name_that_only_the_proxy_resolves():
    async with receiving(NO_CONTENT) as proxy:
        assert await push("http://unknown.example/", proxy=proxy.origin, proxy_resolves=True, allowed=()) == DELIVERED
        result = await push("http://unknown.example/", proxy=proxy.origin)
    assert (result.code, result.ours) == (Code.DNS_FAILED, True)
    assert "set egress_proxy_resolves" in str(result.advice)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_slow_lookup_of_the_proxy_is_no_connect_timeout(authority: Authority, monkeypatch: pytest.MonkeyPatch):
    async def look_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock.advance(31)
        await connect(reader, writer)

    clock = LoopClock(monkeypatch)
    async with receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver, receiving(look_up) as proxy:
        connect: Any = tunnel(receiver.port)
        result = await push("https://a.example/", proxy=proxy.origin, proxy_resolves=True, ca_file=authority.file)
    assert result == DELIVERED


@pytest.mark.parametrize(("resolves", "code"), [(True, Code.DNS_FAILED), (False, Code.CONNECT_FAILED)])
async def test_squid_without_a_destination_for_a_name_costs_no_attempt(resolves: bool, code: Code):
    async with receiving(response(500, "X-Squid-Error: ERR_CANNOT_FORWARD 0")) as proxy:
        result = await push("https://a.example/", proxy=proxy.origin, proxy_resolves=resolves)
    assert (result.code, result.ours) == (code, resolves)


@pytest.mark.parametrize(
    "failure", [None, response(503), response(404), response(429, "Connection: close"), close_after()]
)
@pytest.mark.parametrize("refusing", [[], ["::1"]], ids=["direct", "behind_a_refusing_address"])
async def test_first_attempts_avoid_an_address_that_failed(
    authority: Authority, dns: dict[str, Any], tmp_path: Path, failure: Script | None, refusing: list[str]
):
    """Regression: every new delivery went to an untrusted certificate, and each failure paused the destination."""
    dns["a.example"] = [*refusing, "127.0.0.2", "127.0.0.1"]
    trusted, untrusted = (each.serving("DNS:a.example") for each in (authority, make_authority(tmp_path)))
    success = response(204, "Connection: close")
    async with (
        receiving(success, success, success, response(503), tls=trusted) as second,
        receiving(failure or b"", success, tls=trusted if failure else untrusted, at=("127.0.0.2", second.port)),
        local_sender(ca_file=authority.file) as sender,
    ):
        results = [await sender.send(to(f"https://a.example:{second.port}/")) for _ in range(8)]
    assert [result.delivered for result in results[:5]] == [False, True, True, True, False]
    # The second address keeps failing, so the first one gets another chance.
    assert {result.code for result in results[5:]} - {Code.STATUS_5XX} == {None if failure else Code.TLS_FAILED}


async def test_an_address_that_has_recovered_replaces_one_that_has_no_such_path(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(response(404)) as wrong,
        receiving(close_after(), NO_CONTENT, at=("127.0.0.2", wrong.port)),
        local_sender() as sender,
    ):
        results = [await sender.send(to(f"http://a.example:{wrong.port}/")) for _ in range(5)]
    assert [result.status for result in results[1:4]] == [404] * 3
    assert results[4] == DELIVERED


async def test_throttling_costs_no_connection(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with receiving(response(429)) as receiver, local_sender() as sender:
        for _ in range(2):
            await sender.send(to(f"http://a.example:{receiver.port}/"))
    assert receiver.connections == 1


async def test_a_test_tries_an_address_that_has_failed_before(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with (
        receiving(response(503)) as failing,
        receiving(close_after(), NO_CONTENT, at=("127.0.0.2", failing.port)),
        local_sender() as sender,
    ):
        url = f"http://a.example:{failing.port}/"
        assert not (await sender.send(to(url, attempt=2))).delivered
        assert await sender.send(to(url, is_test=True)) == DELIVERED


async def test_a_refusing_address_does_not_shield_a_broken_one(dns: dict[str, Any]):
    """Regression: the refusing address stayed first, and the other family's broken address always came next."""
    dns["a.example"] = ["127.0.0.2", "::ffff:127.0.0.3", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT) as working,
        receiving(close_after(), at=("127.0.0.3", working.port)),
        local_sender() as sender,
    ):
        results = [await sender.send(to(f"http://a.example:{working.port}/")) for _ in range(2)]
    assert [result.delivered for result in results] == [False, True]


async def test_a_refused_delivery_does_not_send_others_to_a_broken_address(dns: dict[str, Any]):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(response(500), NO_CONTENT, response(413)) as second,
        receiving(close_after(), at=("127.0.0.2", second.port)) as broken,
        local_sender() as sender,
    ):
        for _ in range(9):
            await sender.send(to(f"http://a.example:{second.port}/"))
    assert (len(broken.requests), len(second.requests)) == (1, 8)


@pytest.mark.parametrize("dns_rotates", [False, True])
async def test_each_attempt_gives_the_proxy_the_next_address(dns: dict[str, Any], dns_rotates: bool):
    dns["a.example"] = ["127.0.0.1", "127.0.0.2"]
    async with receiving(NO_CONTENT) as proxy, local_sender(proxy=proxy.origin) as sender:
        for number in (1, 2, 3):
            await sender.send(to("http://a.example/", attempt=number))
            if dns_rotates:
                dns["a.example"].reverse()
    assert [each.line for each in proxy.requests] == [f"POST http://127.0.0.{n}/ HTTP/1.1" for n in (1, 2, 1)]


@pytest.mark.parametrize(
    ("scheme", "failure", "first_code"),
    [
        ("https", response(503), None),
        ("http", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111"), None),
        ("http", response(502, "Proxy-Status: egress; error=connection_refused"), None),
        # The receiver may have these requests, so the same attempt does not repeat them.
        ("http", response(502, "X-Squid-Error: ERR_ZERO_SIZE_OBJECT 0"), Code.ANSWER_INVALID),
        ("http", response(502), Code.STATUS_5XX),
    ],
)
async def test_proxy_gets_the_second_address_while_the_first_is_down(
    authority: Authority, dns: dict[str, Any], scheme: str, failure: Script, first_code: Code | None
):
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(failure, tunnel(receiver.port) if scheme == "https" else NO_CONTENT) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file) as sender,
    ):
        assert [(await sender.send(to(f"{scheme}://a.example/"))).code for _ in range(3)] == [first_code, None, None]
    assert ["127.0.0.2" in each.line for each in proxy.requests].count(True) == 1


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_proxy_gets_the_second_address_while_the_first_hangs(
    authority: Authority, dns: dict[str, Any], monkeypatch: pytest.MonkeyPatch
):
    async def time_out(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        clock.advance(30)
        await hang(reader, writer)

    clock = LoopClock(monkeypatch)
    dns["a.example"] = ["127.0.0.2", "127.0.0.1"]
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(time_out, tunnel(receiver.port)) as proxy,
        local_sender(proxy=proxy.origin, ca_file=authority.file, connect_timeout_s=30) as sender,
    ):
        assert [await sender.send(to("https://a.example/")) for _ in range(3)] == [DELIVERED] * 3
    assert ["127.0.0.2" in each.line for each in proxy.requests].count(True) == 1


@pytest.mark.parametrize(
    ("scheme", "failure"),
    [
        ("https", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111")),
        ("https", response(503, "X-Squid-Error: ERR_DNS_FAIL 0")),
        ("https", close_after()),
        ("http", response(407)),
        ("http", response(404)),
        ("http", response(503, "Proxy-Status: egress; error=proxy_internal_error")),
    ],
)
async def test_a_broken_address_of_the_proxy_is_left(
    authority: Authority, monkeypatch: pytest.MonkeyPatch, scheme: str, failure: Script
):
    """A receiver may have caused the failure, so it must not move another tenant to another address."""
    monkeypatch.setattr("postseal.names.resolve", AsyncMock(return_value=["127.0.0.2", "127.0.0.1"]))
    async with (
        receiving(NO_CONTENT, tls=authority.serving("DNS:a.example")) as receiver,
        receiving(tunnel(receiver.port) if scheme == "https" else NO_CONTENT) as working,
        receiving(failure, at=("127.0.0.2", working.port)),
        local_sender(proxy=f"http://proxy.example:{working.port}", ca_file=authority.file) as sender,
    ):
        url = f"{scheme}://a.example/"
        requests = [to(url), to(url), to(url, tenant="other"), to(url, tenant="retrying", attempt=2)]
        assert [(await sender.send(each)).delivered for each in requests] == [False, True, False, True]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_all_pushes_at_a_hanging_address_of_the_proxy_are_refunded(monkeypatch: pytest.MonkeyPatch):
    """The second push must check the address that it has used, although new pushes have left that address."""
    clock = LoopClock(monkeypatch)
    monkeypatch.setattr("postseal.names.resolve", AsyncMock(return_value=["127.0.0.2", "127.0.0.1"]))
    monkeypatch.setattr(connections, "PROXY_CHECK_TIMEOUT_S", 10)
    async with (
        receiving(NO_CONTENT) as working,
        receiving(hang, at=("127.0.0.2", working.port)) as hanging,
        local_sender(proxy=f"http://proxy.example:{working.port}", timeout_s=600) as sender,
    ):
        pushes: list[asyncio.Task[AttemptResult]] = []
        for count in (1, 2):
            clock.advance(300)
            pushes.append(asyncio.create_task(sender.send(to("http://a.example/"))))
            await until_async(lambda count=count: len(hanging.requests) == count)
        for count, each in enumerate(pushes, 3):
            clock.advance(300)
            await until_async(lambda count=count, each=each: len(hanging.requests) == count or each.done())
            clock.advance(10)
            assert (await each).ours
        assert await sender.send(to("http://a.example/")) == DELIVERED


async def test_an_attempt_gives_the_proxy_a_limited_number_of_addresses(dns: dict[str, Any]):
    dns["a.example"] = [f"127.0.0.{n}" for n in range(1, 100)]
    async with receiving(response(503)) as proxy:
        result = await push("https://a.example/", proxy=proxy.origin)
    assert (result.code, result.ours, len(proxy.requests)) == (Code.CONNECT_FAILED, False, 8)


async def test_proxy_variables_are_ignored(monkeypatch: pytest.MonkeyPatch):
    for name in ("http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"):
        monkeypatch.setenv(name, "http://127.0.0.1:9/")
    monkeypatch.delenv("no_proxy", raising=False)
    assert await attempt(NO_CONTENT) == DELIVERED


@pytest.mark.parametrize(
    ("scheme", "script", "advice"),
    [
        ("https", response(403), "egress_proxy_resolves"),
        ("https", close_after(), "does not respond"),
        *[("https", response(status), "") for status in (500, 502, 503, 504)],
        *[("https", response(status), "Check the proxy") for status in (302, 400, 405, 501, 511)],
        ("https", response(400, "X-Squid-Error: ERR_INVALID_REQ 0"), "Check the proxy"),
        ("https", response(502, "Proxy-Status: egress; error=http_request_denied"), "Check the proxy"),
        ("https", response(504, "Proxy-Status: egress; error=connection_read_timeout"), ""),
        ("https", response(503, "Retry-After: 120"), "Check the proxy"),
        ("https", response(503, "X-Squid-Error: ERR_DNS_FAIL 0"), "cannot resolve"),
        ("https", response(502, "Proxy-Status: egress; error=proxy_internal_error"), "Check the proxy"),
        ("https", response(502, "Proxy-Status: egress; error=connection_refused"), ""),
        ("http", close_after(), "does not respond"),
        ("http", response(504, "Proxy-Status: egress; error=dns_timeout"), "cannot resolve"),
        ("http", response(500, "X-Squid-Error: ERR_SOCKET_FAILURE 24"), "Check the proxy"),
        ("http", response(502, "X-Squid-Error: ERR_ZERO_SIZE_OBJECT 0"), ""),
        ("http", response(407), "password in egress_proxy"),
        ("http", response(403, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "egress_proxy_resolves"),
        ("http", response(429, "X-Squid-Error: ERR_ACCESS_DENIED 0"), "rate limit"),
        ("http", response(403, "Proxy-Status: egress; error=http_request_denied"), "egress_proxy_resolves"),
        ("http", response(403, "Proxy-Status: egress; received-status=403"), ""),
        ("http", response(503, "X-Squid-Error: ERR_CONNECT_FAIL 111"), ""),
    ],
)
async def test_only_a_fault_of_the_proxy_is_our_fault(scheme: str, script: Script, advice: str):
    async with receiving(script) as proxy:
        result = await push(f"{scheme}://a.example/", proxy=proxy.origin)
    assert result.ours == bool(advice)
    assert advice in str(result.advice)
    assert not (await attempt(script)).ours
    # A receiver can forge these responses, so the refund must end.
    decision = decide(result, attempt=1, attempt_limit=1, backoff=Backoff(), random=0, failing_long=True)
    assert decision.verdict is Verdict.DEAD


@pytest.mark.parametrize("status", [403, 429, 503])
async def test_retry_after_of_the_receivers_own_proxy_is_honoured(status: int):
    async with receiving(response(status, "Retry-After: 120", "Proxy-Status: cdn; error=http_request_error")) as proxy:
        result = await push("http://a.example/", proxy=proxy.origin)
    assert (result.retry_after_s, result.ours) == (120, False)


async def test_closed_connection_costs_no_attempt_only_if_the_proxy_fails_too():
    for then, ours in ((response(400), False), (close_after(), True)):
        async with receiving(close_after(), then) as proxy:
            assert (await push("http://a.example/", proxy=proxy.origin)).ours == ours


async def test_proxy_that_fails_on_a_reused_connection_costs_no_attempt():
    async with receiving(NO_CONTENT, close_after(), response(407)) as proxy, local_sender(proxy=proxy.origin) as sender:
        assert await sender.send(to("http://a.example/")) == DELIVERED
        assert (await sender.send(to("http://a.example/"))).ours


@pytest.mark.parametrize("url", ["http://127.0.0.1:9/", "https://127.0.0.1:9/"])
async def test_hanging_or_absent_proxy_is_our_fault_but_a_hanging_receiver_is_not(
    url: str, monkeypatch: pytest.MonkeyPatch
):
    async def working(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if proxy.requests[-1].line.startswith("OPTIONS"):
            writer.write(NO_CONTENT)

    monkeypatch.setattr(connections, "PROXY_CHECK_TIMEOUT_S", 30)
    async with receiving(working) as proxy:
        assert not (await push(url, proxy=proxy.origin, timeout_s=0.3)).ours
    async with receiving(hang) as proxy:
        assert (await push(url, proxy=proxy.origin, timeout_s=0.3, connect_timeout_s=0.2)).ours
    assert (await push(url, proxy="http://127.0.0.1:9")).ours


@pytest.mark.parametrize("is_proxy_down", [False, True])
async def test_a_tunnel_that_closes_during_the_handshake_is_our_fault_if_the_proxy_is_down(is_proxy_down: bool):
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response(200))
            await reader.read(1)
            if is_proxy_down:
                proxy.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as proxy:
        result = await push("https://a.example/", proxy=f"http://127.0.0.1:{proxy.sockets[0].getsockname()[1]}")
    assert (result.code, result.ours) == (Code.CONNECT_FAILED, is_proxy_down)
