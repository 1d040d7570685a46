"""Every TLS client verifies certificates in the same way on every version of Python."""

import asyncio
import os
import socket
import ssl
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from pathlib import Path

import pytest
import uvloop
from receivers import push, to

from certificates import NEW_KEY, Authority, make_authority, openssl
from postseal import broker, tracing
from postseal.delivery.push.nats import configured_sender
from postseal.device import Unreachable
from postseal.device.network.connection import network_error
from postseal.device.network.http import HttpClient, Session
from postseal.receiver import KeysUnreadable, fetch_key_set
from postseal.settings import Settings
from until import until, until_async

pytestmark = pytest.mark.anyio
RESPONSE = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"


async def device(port: int) -> None:
    with closing(HttpClient(Session(f"https://127.0.0.1:{port}"))) as client, suppress(Unreachable):
        await asyncio.to_thread(client.get, "/")


async def webhook(port: int) -> None:
    await push(f"https://127.0.0.1:{port}/")


async def key_set(port: int) -> None:
    with suppress(KeysUnreadable):
        await asyncio.to_thread(fetch_key_set, f"https://127.0.0.1:{port}/")


async def nats(port: int) -> None:
    with suppress(ssl.SSLCertVerificationError):
        await broker.close(await broker.connect(f"tls://127.0.0.1:{port}"))


async def nats_push(port: int) -> None:
    async with configured_sender(Settings(nats_deliveries_url=f"tls://127.0.0.1:{port}"), 1) as sender:
        await sender.send(to("nats:a"))


async def traces(port: int) -> None:
    def export() -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("OTEL_EXPORTER_OTLP_ENDPOINT", f"https://127.0.0.1:{port}")
            patch.setenv("OTEL_EXPORTER_OTLP_CERTIFICATE", os.environ["SSL_CERT_FILE"])
            patch.setenv("REQUESTS_CA_BUNDLE", os.devnull)  # It must not override the collector's certificate.
            patch.setattr("opentelemetry.exporter.otlp.common.http._MAX_RETRIES", 1)
            patch.setattr(tracing, "FLUSH_S", None)
            with tracing.enabled(), tracing.span("sync"):
                pass

    await asyncio.to_thread(export)


async def is_accepted(
    client: Callable[[int], Awaitable[None]], context: ssl.SSLContext, *, is_nats: bool = False
) -> bool:
    """Whether the client sends data to a server with this context."""
    is_nats, received = is_nats or client in (nats, nats_push), list[bytes]()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            if is_nats:
                writer.write(b'INFO {"tls_required":true,"max_payload":1024}\r\n')
                await writer.start_tls(context)
            received.append(await reader.read(65_536))
            writer.write(b"PONG\r\n" if is_nats else RESPONSE)

    async with await asyncio.start_server(serve, "127.0.0.1", ssl=None if is_nats else context) as server:
        await client(server.sockets[0].getsockname()[1])
    return any(received)


@pytest.mark.parametrize("client", [device, webhook, key_set, nats, nats_push, traces])
async def test_an_authority_without_key_usage_is_accepted_despite_strict_defaults(
    client: Callable[[int], Awaitable[None]], authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Python's default context refuses a CA that a plain `openssl req -x509` has made."""
    plain = Authority(tmp_path)
    openssl("req", "-x509", "-subj", "/CN=plain", *NEW_KEY, "-keyout", f"{tmp_path}/ca.key", "-out", str(plain.file))
    monkeypatch.setenv("SSL_CERT_FILE", str(plain.file))
    monkeypatch.setenv("no_proxy", "*")
    assert await is_accepted(client, plain.serving("IP:127.0.0.1"))
    assert not await is_accepted(client, plain.serving("DNS:other.example"))
    assert not await is_accepted(client, plain.serving("IP:127.0.0.1", days=0))
    assert not await is_accepted(client, authority.serving("IP:127.0.0.1"))


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_closing_a_nats_connection_logs_no_warning(
    run: Callable[..., bool], authority: Authority, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """A device's application got asyncio's warning about `eof_received` for each batch."""

    async def wait_for_close(port: int) -> None:
        client = await broker.connect(f"tls://127.0.0.1:{port}")
        await until_async(lambda: not client.is_connected)
        await broker.close(client)

    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    assert run(is_accepted(wait_for_close, authority.serving("IP:127.0.0.1"), is_nats=True))
    assert caplog.messages == []


async def test_a_collector_can_request_the_client_certificate_after_the_handshake(
    authority: Authority, monkeypatch: pytest.MonkeyPatch
):
    """A context from the standard library does not offer this, so such a collector got no traces."""
    context = authority.serving("IP:127.0.0.1")
    context.verify_mode, context.post_handshake_auth = ssl.CERT_REQUIRED, True
    context.load_verify_locations(authority.file)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE", f"{authority.folder}/IP-127.0.0.1.pem")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_CLIENT_KEY", f"{authority.folder}/IP-127.0.0.1.key")

    def read_client_certificate(listener: socket.socket) -> object:
        with context.wrap_socket(listener.accept()[0], server_side=True) as client:

            def has_certificate() -> bool:
                with suppress(ssl.SSLWantReadError):
                    client.recv(65_536)
                with suppress(ValueError):  # The certificate is still arriving.
                    return bool(client.getpeercert())
                return False

            client.verify_client_post_handshake()
            client.sendall(RESPONSE[:1])  # The client keeps the connection open until the response is complete.
            client.settimeout(0)
            until(has_certificate)
            certificate = client.getpeercert()
            client.sendall(RESPONSE[1:])
            return certificate

    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        serving = asyncio.to_thread(read_client_certificate, listener)
        certificate, _ = await asyncio.gather(serving, traces(listener.getsockname()[1]))
    assert certificate


async def test_a_trusted_certificate_need_not_be_a_root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    context = make_authority(tmp_path).serving("IP:127.0.0.1")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "IP-127.0.0.1.pem"))
    assert await is_accepted(webhook, context)


@pytest.mark.parametrize("name", ["missing.pem", "."])
async def test_an_unreadable_ssl_cert_file_is_named(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    error = ssl.SSLCertVerificationError()
    error.verify_message = "unable to get local issuer certificate"
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / name))
    for message in (network_error("a.example", error, is_connected=False).advice, broker.describe(error)):
        assert f"SSL_CERT_FILE, because {tmp_path / name} cannot be read" in message


@pytest.mark.parametrize(
    "content",
    [
        "",
        "text",
        "{cut}",
        "{whole}{cut}",
        "{bare}{bare}",
        "{bare} {bare}",
        "{cut}{bare}",
        "{whole} {whole}",
        "{flat}",
        " {bare}",
        "\ufeff{whole}",
        "{whole}",
        "# text\n{whole}{whole}",
    ],
)
async def test_an_ssl_cert_file_is_named_if_openssl_loads_no_certificate_from_it(
    content: str, authority: Authority, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    whole, file = authority.file.read_text(), tmp_path / "trusted.pem"
    file.write_text(content.format(whole=whole, cut=whole[:100], bare=whole.strip(), flat=whole.replace("\n", " ")))
    monkeypatch.setenv("SSL_CERT_FILE", str(file))
    monkeypatch.delenv("SSL_CERT_DIR", raising=False)
    is_usable = await is_accepted(device, authority.serving("IP:127.0.0.1"))
    assert is_usable == content.endswith("{whole}")
    error = ssl.SSLCertVerificationError()
    error.verify_message = "unable to get local issuer certificate"
    for message in (network_error("a.example", error, is_connected=False).advice, broker.describe(error)):
        assert (f"{file} has no usable certificate" in message) != is_usable


@pytest.mark.parametrize("error", [ssl.SSLError(), BrokenPipeError()])
def test_both_errors_of_a_broker_that_requires_client_certificates_name_that_cause(error: OSError):
    assert "must not require a client certificate" in broker.describe(error)


def test_an_empty_ssl_cert_file_is_not_blamed_beside_ssl_cert_dir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("SSL_CERT_FILE", os.devnull)
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    error = ssl.SSLCertVerificationError()
    error.verify_message = "certificate has expired"
    assert "no usable certificate" not in broker.describe(error)


async def test_a_failed_tls_setup_counts_as_unreadable_keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("SSLKEYLOGFILE", str(tmp_path / "missing" / "keys.log"))
    with pytest.raises(KeysUnreadable, match="FileNotFoundError"):
        fetch_key_set("https://127.0.0.1:1/")
