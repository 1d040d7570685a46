"""Calls over TLS: handshakes, certificates, and the advice for each failure."""

import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, nullcontext
from functools import partial
from http.client import BadStatusLine, HTTPException, IncompleteRead
from pathlib import Path
from ssl import SSLContext
from typing import Any

import pytest
from hostile import answer, listening, recording, responding
from plane import Plane, run_program
from test_device_calls import SECRET, calling, client_of

from certificates import make_authority, openssl
from postseal.device import Unreachable
from postseal.device.network.connection import network_error
from postseal.device.network.http import HttpClient, Session
from until import WAIT_LIMIT_S, until


@pytest.mark.parametrize("outcome", ["succeeds", "fails", "is aborted"])
def test_the_handshakes_of_a_device_take_turns(two_addresses: ssl.SSLContext, outcome: str):
    """Parallel handshakes shared a slow link and timed out together. In an outage, timeouts must not add up."""
    accepted, may_answer = list[socket.socket](), threading.Event()

    def script(connection: socket.socket) -> None:
        accepted.append(connection)
        may_answer.wait(WAIT_LIMIT_S)
        if outcome == "fails":
            connection.shutdown(socket.SHUT_RDWR)
            return
        with two_addresses.wrap_socket(connection, server_side=True) as secured:
            responding(answer("200 OK", b"{}"))(secured)

    with listening(script) as port, ThreadPoolExecutor() as pool, ExitStack() as stack:
        session = Session(f"https://two.example:{port}")
        clients = [stack.enter_context(closing(HttpClient(session))) for _ in range(4)]
        stack.callback(may_answer.set)
        calls = [pool.submit(clients[0].get, "/")]
        until(lambda: accepted != [])
        calls += [pool.submit(client.get, "/") for client in clients[1:]]
        until(lambda: len(accepted) + sum(client.connection.is_queued for client in clients) == 4)
        assert len(accepted) == 1
        clients[3].abort()
        assert isinstance(calls[3].exception(WAIT_LIMIT_S), Unreachable)
        if outcome == "is aborted":
            clients[0].abort()
            assert isinstance(calls[0].exception(WAIT_LIMIT_S), Unreachable)
        may_answer.set()
        errors = {type(call.exception(WAIT_LIMIT_S)) for call in calls[1:3]}
        assert (errors, len(accepted)) == (({Unreachable}, 1) if outcome == "fails" else ({type(None)}, 3))


@pytest.mark.parametrize("is_trusted", [True, False])
def test_a_replaced_tls_context_verifies_the_certificate(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, *, is_trusted: bool
):
    """The context acts like truststore's on Windows: it ignores `sslsocket_class`, and verifies in `wrap_socket`."""
    requests: list[bytes] = []

    class Replaced(SSLContext):
        def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
            sock = ssl._create_unverified_context().wrap_socket(*arguments, **options)  # noqa: S323 - as truststore
            if is_trusted and sock.version():
                return sock
            sock.close()
            raise ssl.SSLCertVerificationError("it has no `verify_message`")

    monkeypatch.setattr(ssl, "create_default_context", lambda: Replaced(ssl.PROTOCOL_TLS_CLIENT))
    with (
        listening(recording(requests, answer("200 OK", b"{}")), two_addresses) as port,
        closing(HttpClient(Session(f"https://two.example:{port}"))) as client,
        nullcontext() if is_trusted else pytest.raises(Unreachable, match="certificate is not valid"),
    ):
        client.get("/")
    assert len(requests) == is_trusted


def test_the_handshake_of_a_replaced_tls_context_can_be_aborted(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(
        ssl, "create_default_context", partial(type("Replaced", (SSLContext,), {}), ssl.PROTOCOL_TLS_CLIENT)
    )
    monkeypatch.setattr("postseal.device.network.connection.HANDSHAKE_TIMEOUT_S", 2 * WAIT_LIMIT_S)
    started_s = time.monotonic()
    with (
        listening(lambda connection: connection.recv(1) and client.abort()) as port,
        closing(client := client_of(port, "https")),
        pytest.raises(Unreachable),
    ):
        client.get("/")
    assert time.monotonic() - started_s < WAIT_LIMIT_S


def test_a_file_that_tls_cannot_open_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("SSLKEYLOGFILE", str(tmp_path / "missing" / "keys"))
    with closing(client_of(1, "https")) as client, pytest.raises(Unreachable, match=r"missing/keys.*SSLKEYLOGFILE"):
        client.get("/")


def test_https_to_a_plain_http_port_names_the_remedy(plane: Plane, tmp_path: Path):
    with pytest.raises(Unreachable, match=r"TLS handshake failed.*login page.*plain HTTP.*http://"):
        plane.enrol(tmp_path / "home", "sensor", url=plane.url.replace("http:", "https:"))


@pytest.mark.parametrize("alert", [40, 49, 70, 71, 80])
def test_a_tls_alert_is_not_taken_for_plain_http(alert: int):
    advice = "outdated TLS" if alert in (70, 71) else "firewall that blocks it"

    def refuse(connection: socket.socket) -> None:
        connection.recv(65536)
        connection.sendall(bytes([21, 3, 3, 0, 2, 2, alert]))

    with (
        listening(refuse) as port,
        closing(client_of(port, "https")) as client,
        pytest.raises(Unreachable, match=f"_ALERT_.*{advice}"),
    ):
        client.get("/")


def test_an_outdated_tls_server_is_not_taken_for_plain_http():
    def greet(connection: socket.socket) -> None:
        """Send a ServerHello of TLS 1.2 without the extension for secure renegotiation."""
        connection.recv(65536)
        hello = b"\x03\x03" + bytes(32) + b"\x00\xc0\x2f\x00"
        connection.sendall(bytes([22, 3, 3, 0, len(hello) + 4, 2, 0, 0, len(hello)]) + hello)

    with (
        listening(greet) as port,
        closing(client_of(port, "https")) as client,
        pytest.raises(Unreachable, match=r"UNSAFE_LEGACY_RENEGOTIATION_DISABLED.*outdated"),
    ):
        client.get("/")


def test_a_demand_for_a_client_certificate_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    authority = make_authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    context = authority.serving("IP:127.0.0.1")
    context.verify_mode = ssl.CERT_REQUIRED

    def demand(connection: socket.socket) -> None:  # The connection stays open, so that no reset overtakes the alert.
        context.wrap_socket(connection.dup(), server_side=True).close()

    with (
        listening(demand) as port,
        closing(client_of(port, "https")) as client,
        pytest.raises(Unreachable, match="it demands a client certificate"),
    ):
        client.get("/")


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ssl.SSLEOFError(8, "EOF occurred in violation of protocol (_ssl.c:1082)"), "it closed the connection"),
        (BadStatusLine("SSH-2.0"), "its response is not valid HTTP"),
        (HTTPException("got more than 100 headers"), "its response is not valid HTTP"),
        (IncompleteRead(b""), "its response ended early"),
    ],
)
def test_a_broken_exchange_is_described_in_plain_words(error: Exception, cause: str):
    assert cause in network_error("a.example", error, is_connected=False).problem


def test_the_advice_on_a_certificate_names_the_variables_that_are_set(
    example_tls: tuple[Path, SSLContext], monkeypatch: pytest.MonkeyPatch
):
    """Regression: the advice was to set SSL_CERT_FILE, although that variable had hidden the system's authorities."""
    monkeypatch.setenv("SSL_CERT_FILE", str(example_tls[0]))
    monkeypatch.setenv("SSL_CERT_DIR", "certs")
    advice = network_error("a.example", ssl.SSLCertVerificationError(), is_connected=False).advice
    assert f"can replace the system's CA certificates, so check that {example_tls[0]} has" in advice
    assert "`openssl rehash certs`" in advice


WITH_FEW_DESCRIPTORS = """
import contextlib, resource, ssl
from postseal import broker
from postseal.device import Unreachable
from postseal.device.network.connection import TlsCache
from postseal.device.network.http import HttpClient, Session
import nats.js.errors
HttpClient(Session(url)).get("/")
client = HttpClient(Session(url))
client.connection.get_tls_context = TlsCache().get
resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))
taken, refusal = [], ssl.SSLCertVerificationError()
refusal.verify_message = "unable to get local issuer certificate"
with contextlib.suppress(OSError):
    while True:
        taken.append(os.dup(1))
print(broker.describe(refusal))
for _ in range(3):
    try:
        print(client.get("/").read(dict))
    except Unreachable as error:
        print(error)
    os.close(taken.pop())
"""


@pytest.mark.parametrize("variable", ["SSL_CERT_DIR", "SSL_CERT_FILE"])
def test_a_lack_of_descriptors_is_not_taken_for_a_bad_certificate(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
):
    """OpenSSL reports no error if it cannot open the CA certificates."""
    authority = make_authority(tmp_path)
    openssl("rehash", str(tmp_path))
    monkeypatch.setenv(variable, str(tmp_path if variable == "SSL_CERT_DIR" else authority.file))
    with listening(responding(answer("200 OK", b"{}")), authority.serving("IP:127.0.0.1")) as port:
        output = run_program(tmp_path, f"url = 'https://127.0.0.1:{port}'{WITH_FEW_DESCRIPTORS}")
    assert output.endswith("{}\n")
    assert all(line == "{}" or "ulimit -n" in line for line in output.splitlines()), output
    assert "not valid" not in output


def test_the_alert_bad_certificate_is_a_demand_for_a_client_certificate():
    """Caddy sends this alert after a TLS 1.3 handshake."""
    error = ssl.SSLError()
    error.reason = "SSLV3_ALERT_BAD_CERTIFICATE"
    assert "it demands a client certificate" in str(network_error("a.example", error, is_connected=True))


@pytest.mark.parametrize(("name", "is_right"), [("IP:127.0.0.1", True), ("DNS:other.example.net", False)])
def test_tls_is_verified_before_anything_is_sent(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_right: bool
):
    authority, requests = make_authority(tmp_path), list[bytes]()
    monkeypatch.delenv("SSL_CERT_FILE")
    with calling(recording(requests, answer("200 OK", b"{}")), authority.serving(name)) as client:
        with pytest.raises(Unreachable, match=r"certificate is not valid.*SSL_CERT_FILE to a PEM file"):
            client.get("/")
        assert requests == []
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        if is_right:
            assert client.get("/").read(dict[str, int]) == {}
            assert SECRET.encode() in requests[0]
        else:
            with pytest.raises(Unreachable, match="certificate is not valid"):
                client.get("/")
            assert requests == []
