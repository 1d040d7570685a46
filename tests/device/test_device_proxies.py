"""Calls through an HTTP proxy: its variables, its login and its refusals."""

import os
import select
import socket
import ssl
import time
from contextlib import closing, nullcontext
from itertools import repeat
from pathlib import Path
from ssl import SSLContext

import pytest
from hostile import Script, answer, between, listening, problem, read_request, recording, responding
from plane import Plane
from test_device_calls import LOGIN, SECRET, calling, client_of

from certificates import make_authority
from postseal.device import Unreachable
from postseal.device.network import http
from postseal.device.network.connection import LoginRefused, _proxy_for
from postseal.device.network.http import HttpClient, Session
from postseal.errors import UNKNOWN_PATH, RequestLost
from postseal.sensitive import mask_secrets
from until import WAIT_LIMIT_S


@pytest.mark.parametrize("proxy", [True, False])
def test_a_proxy_or_handshake_may_take_longer_than_connecting(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, *, proxy: bool
):
    connect = socket.create_connection
    monkeypatch.setattr(socket, "create_connection", lambda address, _: connect(address))
    monkeypatch.setattr("postseal.device.network.connection.CONNECT_TIMEOUT_S", 0.01)

    def script(connection: socket.socket) -> None:
        if proxy:
            read_request(connection)
            time.sleep(0.1)
            connection.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
        time.sleep(0.1)
        with two_addresses.wrap_socket(connection, server_side=True) as secured:
            responding(answer("200 OK", b"{}"))(secured)

    with listening(script) as port, closing(HttpClient(Session(f"https://two.example:{port}"))) as client:
        if proxy:
            monkeypatch.setenv("no_proxy", "other.example")
            monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        assert client.get("/").read(dict[str, int]) == {}


@pytest.mark.parametrize("proxy", [True, False])
def test_slow_proxy_or_tls_handshake_times_out(monkeypatch: pytest.MonkeyPatch, *, proxy: bool):
    monkeypatch.setattr("postseal.device.network.connection.HANDSHAKE_TIMEOUT_S", 0.15)
    monkeypatch.delenv("no_proxy", raising=False)

    def script(connection: socket.socket) -> None:
        connection.recv(65536)
        # The beginning of a header field, or of a TLS record of 16 KiB.
        connection.sendall(b"HTTP/1.1 200 OK\r\nX: " if proxy else b"\x16\x03\x03\x40\x00")
        for byte in repeat(b"\x02"):
            connection.sendall(byte)
            time.sleep(0.01)

    with listening(script) as port:
        if proxy:
            monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        with closing(client_of(port, "https")) as client, pytest.raises(Unreachable):
            client.get("/")


def test_a_proxy_gets_more_time_after_a_tunnel_has_timed_out(
    two_addresses: SSLContext, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the device always gave up before the proxy had tried the service's second address."""
    monkeypatch.setattr("postseal.device.network.connection.HANDSHAKE_TIMEOUT_S", 0.15)
    monkeypatch.setenv("no_proxy", "other.example")

    def script(connection: socket.socket) -> None:
        read_request(connection)
        if select.select([connection], [], [], 1.0)[0]:  # The device has given up.
            return
        monkeypatch.setattr("postseal.device.network.connection.HANDSHAKE_TIMEOUT_S", WAIT_LIMIT_S)
        connection.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
        with two_addresses.wrap_socket(connection, server_side=True) as secured:
            responding(answer("200 OK", b"{}"))(secured)

    session = Session("https://two.example")
    with listening(script) as port, closing(HttpClient(session)) as first, closing(HttpClient(session)) as second:
        monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match=r"did not connect to two\.example:443 in time.*each address"):
            first.get("/")
        assert second.get("/").read(dict[str, int]) == {}


def test_a_refused_tunnel_closes_the_idle_connections_of_its_session(monkeypatch: pytest.MonkeyPatch):
    """Regression: behind a proxy that allows two tunnels, a settlement never got a third."""
    with (
        calling(responding(answer("200 OK", b"{}"))) as idle,
        listening(responding(answer("403 X"))) as proxy,
        closing(HttpClient(idle.session)) as refused,
    ):
        idle.post_anonymously("/", {})
        assert idle.connection._socket is not None
        monkeypatch.setenv("no_proxy", "other.example")
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy}")
        idle.session.url = "https://service.test"
        with pytest.raises(Unreachable, match="proxy"):
            refused.get("/")
        assert idle.connection._socket is None


@pytest.mark.parametrize("path", ["/v1/deliveries/settle", http.CLAIM_PATH])
def test_two_clients_share_a_proxy_that_allows_one_tunnel(
    two_addresses: SSLContext, monkeypatch: pytest.MonkeyPatch, path: str
):
    """Regression: a refusal closed the idle tunnel, but the next claim opened it again before the retry."""

    def proxy(connection: socket.socket) -> None:
        read_request(connection)
        if sum(client.connection._socket is not None for client in clients) > 1:
            connection.sendall(answer("403 X", LOGIN))
            return
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        with two_addresses.wrap_socket(connection.dup(), server_side=True) as secured:
            responding(answer("200 OK", b"{}"))(secured)

    clients = [HttpClient(session) for session in [Session("https://two.example")] * 2]
    with listening(proxy) as port, closing(clients[0]), closing(clients[1]):
        monkeypatch.setenv("no_proxy", "other.example")
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{port}")
        assert [client.post(path, {}).body for client in clients * 2] == [b"{}"] * 4


def forwarding(requests: list[bytes]) -> Script:
    """A proxy that requires a password."""

    def script(connection: socket.socket) -> None:
        requests.append(request := read_request(connection))
        if b"Proxy-Authorization: Basic dXNlcjpwYTpzcw==" not in request:
            connection.sendall(answer("407 Who are you?"))
            return
        port = int(request.split(b" ")[1].partition(b":")[2])
        with socket.create_connection(("127.0.0.1", port)) as onwards:
            connection.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
            while more := (source := select.select([connection, onwards], [], [])[0][0]).recv(65536):
                (onwards if source is connection else connection).sendall(more)

    return script


@pytest.mark.parametrize("name", ["HTTPS_PROXY", "NO_PROXY"])
def test_a_lowercase_variable_that_overrides_the_uppercase_one_is_named(name: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("https_proxy", "socks5://a:1")
    monkeypatch.setenv("no_proxy", "b.example")
    monkeypatch.setenv(name, "a.example")
    with pytest.raises(Unreachable, match=f"overrides {name}"):
        _proxy_for("a.example", "a.example:443")


def test_proxy_sees_no_secrets_and_its_refusal_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    authority, requests = make_authority(tmp_path), list[bytes]()
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    monkeypatch.delenv("no_proxy", raising=False)
    with listening(responding(answer("200 OK", b"{}")), authority.serving("IP:127.0.0.1")) as port:
        with listening(forwarding(requests)) as proxy, closing(client_of(port, "https")) as client:
            monkeypatch.setenv("https_proxy", f"http://user:pa%3Ass@127.0.0.1:{proxy}/")
            assert client.get("/").read(dict[str, int]) == {}
        with listening(forwarding(requests)) as proxy, closing(client_of(port, "https")) as client:
            monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy}")
            with pytest.raises(
                Unreachable, match=r"proxy 127.0.0.1 cannot be used: .* login \(status 407\).*USER:PASS"
            ):
                client.get("/")
            for wrong in (
                "http://127.0.0.1:abc",
                "http://",
                "http://127.0.0.1:0",
                "socks5://a:1",
                "http://a..b:1",
                "http://user%3Asecret%40127.0.0.1:1",
                *(f"http://u:se@127.0.0.1{mark}cret@127.0.0.1:{proxy}" for mark in "/?#"),
                f"https://u:p@127.0.0.1:{proxy}",
            ):
                monkeypatch.setenv("https_proxy", wrong)
                with pytest.raises(Unreachable, match="HTTPS_PROXY is not a proxy URL"):
                    client.get("/")
            for exempt in ("127.0.0.1", f"127.0.0.1:{port}"):
                monkeypatch.setenv("no_proxy", exempt)
                with closing(client_of(port, "https")) as direct:
                    assert direct.get("/").read(dict[str, int]) == {}
    assert len(requests) == 2  # Repeats would delay each new process by 5 s.
    assert SECRET.encode() not in b"".join(requests)


@pytest.mark.parametrize("password", ["%E4", os.fsdecode(b"\xe4")], ids=["encoded", "raw"])
def test_a_proxy_gets_a_latin_1_password_and_may_report_a_stopped_service(
    password: str, monkeypatch: pytest.MonkeyPatch
):
    requests = list[bytes]()
    monkeypatch.setenv("no_proxy", "other.example")
    with listening(recording(requests, answer("503 X"))) as proxy, closing(client_of(1, "https")) as client:
        monkeypatch.setenv("https_proxy", f"http://u:{password}@127.0.0.1:{proxy}")
        with pytest.raises(Unreachable, match=r"does not connect to 127.0.0.1:1 \(status 503\).*the service runs"):
            client.get("/")
    assert b"Proxy-Authorization: Basic dTrk\r\n" in requests[0]


def test_a_session_pauses_while_a_proxy_refuses_the_login(two_addresses: SSLContext, monkeypatch: pytest.MonkeyPatch):
    """Regression: a hundred failed logins in a minute could lock an account that a whole fleet shares."""
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 600.0)
    monkeypatch.setenv("no_proxy", "other.example")
    requests = list[bytes]()
    with (
        listening(responding(answer("200 OK", b"{}")), two_addresses) as port,
        listening(forwarding(requests)) as proxy,
        closing(HttpClient(Session(f"https://two.example:{port}"))) as client,
    ):
        monkeypatch.setenv("https_proxy", f"user:old@127.0.0.1:{proxy}")
        for logins in (3, 4):
            for _ in range(10):
                with pytest.raises(Unreachable, match=r"status 407.*USER:PASS.*only Basic") as raised:
                    client.get("/")
                assert raised.value.code == "proxy_failed"
                assert mask_secrets(str(raised.value)) == str(raised.value)  # The log once masked the example.
            assert len(requests) == logins
            assert client.session.refusals.paused_until_s <= time.monotonic() + 600
            client.session.refusals.paused_until_s = 0.0
        monkeypatch.setenv("https_proxy", f"user:pa%3Ass@127.0.0.1:{proxy}")
        assert client.get("/").body == b"{}"


def test_advice_names_the_proxy_variable_that_takes_precedence(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("no_proxy", "other.example")
    monkeypatch.setenv("https_proxy", "socks5://old:1")
    for upper, is_overridden in (("http://new:1", True), ("socks5://old:1", False)):
        monkeypatch.setenv("HTTPS_PROXY", upper)
        with pytest.raises(Unreachable) as raised:
            _proxy_for("a.example", "a.example:443")
        assert ("https_proxy" in raised.value.advice) == is_overridden


def test_spaces_around_the_proxy_url_are_ignored(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("no_proxy", "other.example")
    monkeypatch.setenv("https_proxy", " http://proxy.example:3128 \r")
    proxy = _proxy_for("a.example", "a.example:443")
    assert proxy is not None
    assert proxy.netloc == "proxy.example:3128"


def test_a_proxy_may_refuse_a_login_with_401(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("no_proxy", "other.example")
    with listening(responding(answer("401 X"))) as proxy, closing(client_of(9, "https")) as client:
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy}")
        with pytest.raises(LoginRefused, match="status 401"):
            client.get("/")


@pytest.mark.parametrize(("entry", "is_exempt"), [("*.Example", True), ("*", True), ("*.ample", False), ("", False)])
def test_no_proxy_may_list_wildcards(monkeypatch: pytest.MonkeyPatch, entry: str, is_exempt: bool):
    monkeypatch.setenv("https_proxy", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", f"localhost, {entry}")
    assert (_proxy_for("a.example", "a.example:443") is None) == is_exempt


def test_no_proxy_may_list_networks(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("https_proxy", "proxy.example:3128")
    monkeypatch.setenv("no_proxy", "other.example,,10.0.0.0/33, 192.168.1.1/16 ,fd00::/8")
    hosts = ["192.168.7.7", "fd00::1", "192.169.0.1", "10.0.0.1", "fe00::1", "a.example"]
    assert [host for host in hosts if _proxy_for(host, f"{host}:443") is None] == hosts[:2]


@pytest.mark.parametrize(
    ("host", "sent"), [("[2001:db8::1]", b"[2001:db8::1]"), ("bücher.test", b"xn--bcher-kva.test")]
)
def test_proxy_gets_the_host_in_the_form_of_http(monkeypatch: pytest.MonkeyPatch, host: str, sent: bytes):
    requests = list[bytes]()
    monkeypatch.setenv("no_proxy", "other.example")
    with listening(recording(requests, answer("403 X"))) as proxy:
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy}")
        with closing(HttpClient(Session(f"https://{host}"))) as client, pytest.raises(Unreachable):
            client.get("/")
    assert requests[0].startswith(b"CONNECT %b:443 " % sent)


@pytest.mark.parametrize(
    ("response", "advice"),
    [
        (answer("504 X", problem("conflict", status=409)), "gateway"),
        (answer("404 X", problem("not_found", status=404, detail=UNKNOWN_PATH)), "error page"),
        (answer("403 X", b"<html>"), "allow list.*rate limit"),
        (answer("400 X", b"<html>"), "client certificate"),
        (answer("308 X", b"<html>"), "redirect.*init --url"),
        (answer("407 X", b"<html>"), "only Basic"),
        (answer("504 X", b"<html>"), "read timeout"),
    ],
)
def test_a_proxys_error_page_leaves_the_outcome_unknown(response: bytes, advice: str):
    with calling(responding(response)) as client, pytest.raises(RequestLost, match=advice):
        client.post("/v1/credentials", {})


@pytest.mark.parametrize(("status", "is_brief"), [(503, True), (403, False)])
def test_an_enrolment_outlasts_a_brief_fault_of_the_proxy(
    plane: Plane,
    tmp_path: Path,
    two_addresses: SSLContext,
    monkeypatch: pytest.MonkeyPatch,
    status: int,
    is_brief: bool,
):
    refusals = [answer(f"{status} X")]

    def proxy(connection: socket.socket) -> None:
        read_request(connection)
        if refusals:
            connection.sendall(refusals.pop())
            return
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        with two_addresses.wrap_socket(connection.dup(), server_side=True) as secured:
            between(plane.url, lambda _: None)(secured)

    monkeypatch.setattr("postseal.device.enrolment.OUTAGE_WAIT_S", 600.0)
    monkeypatch.setenv("no_proxy", "other.example")
    with listening(proxy) as port, nullcontext() if is_brief else pytest.raises(Unreachable, match="status 403"):
        monkeypatch.setenv("https_proxy", f"127.0.0.1:{port}")
        plane.enrol(tmp_path / "home", "sensor", url="https://two.example")
