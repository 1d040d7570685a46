"""HTTP calls time out and fail uniformly, and only the service sees the credential."""

import os
import select
import signal
import socket
import ssl
import threading
import time
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from http.client import HTTPResponse
from itertools import count, repeat
from pathlib import Path
from ssl import SSLContext
from types import SimpleNamespace
from typing import Any

import pytest
from hostile import Script, answer, between, listening, problem, read_request, recording, responding
from plane import Plane, run_program, set_url

from certificates import make_authority
from postseal.consumer.transport import _Client
from postseal.delivery.push.http import classify_response
from postseal.device import Device, NotEnrolled, Unreachable, http, system
from postseal.device.connection import Connection, _proxy_for, network_error
from postseal.device.http import HttpClient, Session
from postseal.errors import UNKNOWN_PATH, RequestLost
from until import WAIT_LIMIT_S, until

SECRET = "ps_secret"
JSON_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"


@contextmanager
def calling(script: Script, context: SSLContext | None = None) -> Generator[HttpClient]:
    """Yield a client of a scripted server, which uses TLS if it has a context."""
    with listening(script, context) as port, closing(client_of(port, "https" if context else "http")) as client:
        yield client


def client_of(port: int, scheme: str) -> HttpClient:
    return HttpClient(Session(f"{scheme}://127.0.0.1:{port}", SECRET))


def drip(*before: bytes) -> Script:
    """Send a prefix, then trickle bytes forever."""

    def script(connection: socket.socket) -> None:
        read_request(connection)
        for part in before:
            connection.sendall(part)
        for byte in repeat(b"x"):
            connection.sendall(byte)
            time.sleep(0.01)

    return script


def pour(head: bytes, part: bytes) -> Script:
    """Send the same bytes repeatedly at full speed."""

    def script(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(head)
        while True:
            connection.sendall(part)

    return script


@pytest.mark.parametrize(
    "script",
    [
        drip(),
        drip(b"HTTP/1.1 200 OK\r\n"),
        drip(JSON_HEAD + b"Content-Length: 100000\r\n\r\n"),
        drip(JSON_HEAD + b"Connection: close\r\n\r\n"),
        drip(JSON_HEAD + b"Transfer-Encoding: chunked\r\n\r\n1000\r\n"),
        pour(b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
        lambda _connection: None,
    ],
)
def test_timeout_covers_the_whole_response(script: Script, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.15)
    with calling(script) as client, pytest.raises(Unreachable, match="timed out"):
        client.send("/", bytes(8 << 20), "application/x-ndjson")


@pytest.mark.parametrize(
    ("client_class", "head", "message"),
    [
        (HttpClient, b"HTTP/1.1 502 X\r\nContent-Type: text/html\r\n", "status 502"),
        (HttpClient, b"HTTP/1.1 502 X\r\nContent-Type: application/json\r\n", "status 502"),
        (HttpClient, b"HTTP/1.1 200 OK\r\nContent-Type: application/problem+json\r\n", "status 200"),
        (HttpClient, JSON_HEAD + b"Postseal-Nonce: other\r\n", "earlier request"),
        (HttpClient, JSON_HEAD + b"Content-Length: 99999999999\r\n", "IncompleteRead"),
        (_Client, JSON_HEAD, "status 200"),
    ],
)
def test_the_body_of_a_foreign_response_is_not_awaited(client_class: type[HttpClient], head: bytes, message: str):
    """Regression: a proxy's large and slow error page blocked sending for hours."""
    with (
        listening(responding(head + b"\r\n")) as port,
        closing(client_class(Session(f"http://127.0.0.1:{port}"))) as client,
        pytest.raises(RequestLost, match=message),
    ):
        client.get("/")


@pytest.mark.parametrize(
    ("own_rate", "other_rate", "is_upload", "expected"),
    [
        pytest.param(100, 500, False, nullcontext(), id="shared download"),
        pytest.param(100, 500, True, nullcontext(), id="shared upload"),
        pytest.param(100, 0, False, pytest.raises(TimeoutError), id="slow link"),
        pytest.param(0, 3_000, False, pytest.raises(TimeoutError), id="silent on a busy link"),
        pytest.param(3_000, 0, False, pytest.raises(TimeoutError), id="endless head"),
    ],
)
def test_parallel_requests_share_the_minimum_rate(
    monkeypatch: pytest.MonkeyPatch, own_rate: int, other_rate: int, expected: Any, *, is_upload: bool
):
    """Regression: on a slow link no request completed a TLS record in time, and all timed out together."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("postseal.device.connection.time", clock)
    monkeypatch.setattr("postseal.device.connection.WATCH_INTERVAL_S", 60)  # The test takes the watcher's samples.

    def transfer(connection: Connection, peer: socket.socket, size: int) -> None:
        assert connection._socket
        total = sum(connection._count_bytes()) + size
        sender, receiver = (connection._socket, peer) if is_upload else (peer, connection._socket)
        sender.sendall(bytes(size))
        receiver.recv(size, socket.MSG_WAITALL)
        until(lambda: sum(connection._count_bytes()) >= total)

    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:
        own, other, peers = Connection(None), Connection(None), list[socket.socket]()
        for connection in (own, other):
            connection.open(f"http://127.0.0.1:{server.getsockname()[1]}")
            stack.callback(connection.disconnect)
            peers.append(stack.enter_context(server.accept()[0]))
        on_other_progress = stack.enter_context(other.deadline(1_000))
        with expected, own.deadline(30) as on_progress:
            for clock.now_s in range(10, 70, 10):
                transfer(other, peers[1], other_rate * 10)
                on_other_progress(0 if is_upload else other_rate * 10)
                transfer(own, peers[0], own_rate * 10)
                on_progress(0)


def test_bytes_that_the_request_has_not_read_count_as_progress(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.connection.WATCH_INTERVAL_S", 0.01)
    connection, total = Connection(None), Connection._total_bytes + 1_000
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        closing(connection.open(f"http://127.0.0.1:{server.getsockname()[1]}")),
        server.accept()[0] as peer,
        connection.deadline(2 * WAIT_LIMIT_S),
    ):
        peer.sendall(bytes(1_000))
        until(lambda: Connection._total_bytes >= total)


@pytest.mark.parametrize(
    ("path", "has_nonce", "is_credited"), [("/", False, False), ("/", True, True), (http.CLAIM_PATH, False, True)]
)
def test_a_long_response_without_the_nonce_postpones_only_the_deadline_of_a_claim(
    monkeypatch: pytest.MonkeyPatch, path: str, *, has_nonce: bool, is_credited: bool
):
    """Regression: a proxy's endless response blocked sending for 87 minutes, and the status showed nothing."""
    body, progress = bytes(200_000), list[int]()

    def respond(request: bytes) -> bytes:
        nonces = [line for line in request.decode().splitlines() if line.startswith("Postseal-Nonce") and has_nonce]
        return answer("200 OK", body, *nonces)

    monkeypatch.setattr(Connection, "deadline", lambda *_: nullcontext(progress.append))
    with calling(between("", respond)) as client:
        assert client.post(path, {}).body == body
    assert sum(progress) == len(body) if is_credited else sum(progress) < len(body) / 2


def test_a_long_problem_document_cannot_postpone_the_deadline(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.15)
    monkeypatch.setattr("postseal.device.connection.MIN_BYTES_PER_S", 1)
    monkeypatch.setattr("postseal.device.connection.MAX_UNREPORTED_BYTES", 0)
    script = drip(b"HTTP/1.1 502 X\r\nContent-Type: application/problem+json\r\nContent-Length: 1000\r\n\r\n")
    with calling(script) as client, pytest.raises(RequestLost, match="timed out"):
        client.get("/")


@pytest.mark.parametrize(
    ("client_class", "failures", "requests"), [(HttpClient, 1, 2), (HttpClient, 2, 2), (_Client, 1, 1)]
)
@pytest.mark.parametrize("stopped_s", [60, 0], ids=["process stopped", "machine suspended"])
def test_a_request_that_fails_during_a_suspension_is_repeated(
    monkeypatch: pytest.MonkeyPatch, client_class: type[HttpClient], failures: int, requests: int, stopped_s: int
):
    """Regression: `status` showed an outage. A real outage still fails, and a consumer's request may not be safe."""
    seen, uptime_s = list[bytes](), system.uptime_s

    def respond(request: bytes) -> bytes:
        seen.append(request)
        if len(seen) == 1:
            monkeypatch.setattr(system, "uptime_s", lambda: uptime_s() + 60)
            clock = SimpleNamespace(monotonic=lambda: time.monotonic() + stopped_s)
            monkeypatch.setattr("postseal.device.connection.time", clock)
        return b"" if len(seen) <= failures else answer("200 OK", b"1")

    with (
        listening(between("", respond)) as port,
        closing(client_class(Session(f"http://127.0.0.1:{port}"))) as client,
        pytest.raises(RequestLost) if failures == requests else nullcontext(),
    ):
        client.get("/")
    assert len(seen) == requests


def test_a_limited_number_of_interim_responses_is_skipped():
    interim = b"HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 103 X\r\nLink: </a>\r\n\r\n"
    with calling(responding(*(interim + answer("200 OK", body) for body in (b"1", b"2")))) as client:
        assert [client.get("/").read(int) for _ in range(2)] == [1, 2]
    with calling(pour(b"", interim)) as client, pytest.raises(RequestLost, match="status 10"):
        client.get("/")


def test_a_slow_throttled_request_is_not_repeated(monkeypatch: pytest.MonkeyPatch):
    """Regression: the repeats hid an outage for 150 s. Each response takes 28 s on a simulated clock."""
    requests: list[bytes] = []
    monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: 28.0 * len(requests)))
    with calling(recording(requests, answer("503 X", LOGIN))) as client, pytest.raises(RequestLost, match="status 503"):
        client.get("/")
    assert len(requests) == 1


@pytest.mark.parametrize("missing_bytes", [0, 1])
def test_a_slow_response_may_take_as_long_as_it_makes_progress(monkeypatch: pytest.MonkeyPatch, missing_bytes: int):
    """The response takes 150 s on a simulated clock. If it breaks off, the error blames the link."""
    response, now_s, read = answer("200 OK", b'"' + b"x" * 270_000 + b'"'), 0.0, HTTPResponse.read1

    def read_slowly(self: HTTPResponse, _size: int) -> bytes:
        nonlocal now_s
        now_s += len(part := read(self, 16_384)) / 1_800
        return part

    def script(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(response[: len(response) - missing_bytes])
        connection.shutdown(socket.SHUT_WR)

    monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: now_s, time_ns=time.time_ns))
    monkeypatch.setattr(HTTPResponse, "read1", read_slowly)
    with calling(script) as client:
        if missing_bytes:
            with pytest.raises(RequestLost, match=r"too slow.* 270 kB in 150 s.*faster link") as caught:
                client.get(http.CLAIM_PATH)
            assert caught.value.code == "link_too_slow"
            with pytest.raises(RequestLost, match=r"not from the service \(status 200\)"):
                client.get("/")
        else:
            assert len(client.get("/").read(str)) == 270_000


@pytest.mark.parametrize("is_long_poll", [False, True])
def test_the_pause_after_a_throttled_request_can_be_aborted(monkeypatch: pytest.MonkeyPatch, *, is_long_poll: bool):
    def pause_s(*_: object) -> float:
        system.start_timer(0, partial(client.abort, only_long_poll=True) if is_long_poll else client.close)
        return WAIT_LIMIT_S

    monkeypatch.setattr(http.Backoff, "pause_s", pause_s)
    started_s = time.monotonic()
    with calling(responding(answer("429 X", LOGIN))) as client, pytest.raises(RequestLost):
        client.post("/", {}, wait_s=is_long_poll)
    assert time.monotonic() - started_s < WAIT_LIMIT_S


@pytest.mark.parametrize("proxy", [True, False])
def test_a_proxy_or_handshake_may_take_longer_than_connecting(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, *, proxy: bool
):
    connect = socket.create_connection
    monkeypatch.setattr(socket, "create_connection", lambda address, _: connect(address))
    monkeypatch.setattr("postseal.device.connection.CONNECT_TIMEOUT_S", 0.01)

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
    monkeypatch.setattr("postseal.device.connection.HANDSHAKE_TIMEOUT_S", 2 * WAIT_LIMIT_S)
    started_s = time.monotonic()
    with (
        listening(lambda connection: connection.recv(1) and client.abort()) as port,
        closing(client := client_of(port, "https")),
        pytest.raises(Unreachable),
    ):
        client.get("/")
    assert time.monotonic() - started_s < WAIT_LIMIT_S


WRITES_AFTER_AN_ABORT = """
import socket
from postseal.device.connection import Connection
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
server, connection = socket.create_server(("127.0.0.1", 0)), Connection(None)
opened = connection.open(f"http://127.0.0.1:{server.getsockname()[1]}")
try:
    with connection.deadline(60):
        connection.abort()
        opened.request("GET", "/")
except BrokenPipeError:
    print("survived", flush=True)
opened.sock.send(b"The application's own writes still raise the signal.")"""


def test_a_request_raises_no_sigpipe(tmp_path: Path):
    """Regression: an application with the default action died at shutdown, when OpenSSL wrote an alert."""
    assert run_program(tmp_path, WRITES_AFTER_AN_ABORT, -signal.SIGPIPE) == "survived\n"


def test_a_file_that_tls_cannot_open_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("SSLKEYLOGFILE", str(tmp_path / "missing" / "keys"))
    with closing(client_of(1, "https")) as client, pytest.raises(Unreachable, match=r"missing/keys.*SSLKEYLOGFILE"):
        client.get("/")


@pytest.mark.parametrize("proxy", [True, False])
def test_slow_proxy_or_tls_handshake_times_out(monkeypatch: pytest.MonkeyPatch, *, proxy: bool):
    monkeypatch.setattr("postseal.device.connection.HANDSHAKE_TIMEOUT_S", 0.15)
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


@pytest.mark.parametrize(
    "script",
    [
        pour(JSON_HEAD + b"Connection: close\r\n\r\n", bytes(65536)),
        pour(JSON_HEAD + b"Content-Length: 99999999999\r\n\r\n", bytes(65536)),
        pour(JSON_HEAD + b"Transfer-Encoding: chunked\r\n\r\n", b"10000\r\n" + bytes(65536) + b"\r\n"),
        pour(b"HTTP/1.1 200 OK\r\n", b"X-More: 1\r\n"),
        pour(b"HTTP/1.1 200 OK\r\nX: ", bytes(65536)),
        responding(JSON_HEAD + b"Content-Length: -5\r\n\r\n"),
        responding(b"\r\n\r\n"),
        responding(b"SSH-2.0-OpenSSH_9.2\r\n"),
        lambda connection: connection.close(),
        lambda connection: read_request(connection) and connection.close(),
    ],
)
def test_oversized_truncated_or_non_http_response_counts_as_unreachable(
    script: Script, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.3)
    with calling(script) as client, pytest.raises(Unreachable, match="cannot be reached"):
        client.get("/").read(dict[str, int])


LOGIN = b"<html>Log in to this network"


def test_a_throttled_request_closes_the_idle_connections_of_its_session(monkeypatch: pytest.MonkeyPatch):
    """Regression: behind a limit of one connection per address, the idle sender kept the receiver out."""
    monkeypatch.setattr(http, "THROTTLED_REPEATS", 0)

    def script(connection: socket.socket) -> None:
        while request := read_request(connection):
            connection.sendall(answer("429 X", LOGIN) if b"/limited" in request else answer("200 OK", b"{}"))

    with (
        calling(script) as idle,
        closing(HttpClient(idle.session)) as limited,
        closing(HttpClient(Session(idle.session.url))) as unrelated,
    ):
        for client in (idle, unrelated):
            client.post_anonymously("/", {})
        with pytest.raises(Unreachable):
            limited.post_anonymously("/limited", {})
        assert [client.connection._socket is None for client in (idle, unrelated)] == [True, False]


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


@pytest.mark.parametrize(("status", "burst"), [(403, 8), (429, 8), (503, 1), (302, 1)])
def test_a_session_pauses_while_a_gateway_refuses_everything(monkeypatch: pytest.MonkeyPatch, status: int, burst: int):
    """Regression: the device's own retries kept it above a limit that also counts refused requests."""
    monkeypatch.setattr(http, "REFUSAL_PAUSE_S", 8 * 600.0)
    requests = list[bytes]()

    def count_requests(calls: int) -> int:
        requests.clear()
        for _ in range(calls):
            with closing(HttpClient(first.session)) as client, pytest.raises(RequestLost, match=str(status)):
                client.get("/")
        return len(requests)

    with calling(recording(requests, answer(f"{status} X", LOGIN))) as first:
        assert count_requests(http.REFUSALS_BEFORE_PAUSE + 5) == http.REFUSALS_BEFORE_PAUSE
        assert first.session.refusals.paused_until_s <= time.monotonic() + burst * 600
        first.session.refusals.paused_until_s = 0.0
        assert count_requests(burst + 5) == burst


FOREIGN = "Content-Type: application/json"


@pytest.mark.parametrize(
    ("response", "message", "after_s"),
    [
        (answer("503 X", problem("unavailable", retryable=True), "Retry-After: 7"), "retry later: unavailable", 7),
        (answer("503 X", problem("unavailable"), "Retry-After: 3600"), "retries automatically", 30),
        (answer("503 X", problem("unavailable", detail="it has\n moved.")), r"unavailable \(it has moved\)\. ", None),
        (answer("429 X", problem("sync_rate_limited", retryable=True)), "retry later: sync_rate_limited", None),
        (answer("403 X", problem("stream_retired")), "refused the request: stream_retired", None),
        (answer("403 X", problem("all\nis well")), r"not from the service \(status 403\)", None),
        (answer("413 X", problem("body_too_large")), "does not accept a request of this size", None),
        (answer("413 X", LOGIN), "a proxy refuses a request of this size", None),
        (answer("503 X", b'{"type":"about:blank"}', "Retry-After: 3600"), r"not from the service \(status 503\)", None),
        (answer("503 X", b'{"reason":"unavailable"}', "Retry-After: 3600"), "not from the service", None),
        (answer("503 X", problem("unavailable"), "Retry-After: 3600", FOREIGN), "not from the service", None),
        (answer("502 Bad Gateway", LOGIN, "Retry-After: soon"), r"\(status 502\)\. The service may be down", None),
        (answer("503 X", LOGIN), r"\(status 503\)\. The service may be down.*limits for requests", None),
        (answer("504 X", LOGIN), r"\(status 504\)\. The service may be down", None),
        (answer("401 X", LOGIN), r"not from the service \(status 401\)", None),
        (answer("401 X", b'{"reason":"unauthenticated"}'), r"not from the service \(status 401\)", None),
        (answer("200 OK", LOGIN), r"not from the service \(status 200\)", None),
        (answer("200 OK", b'{"a":'), r"not from the service \(status 200\)", None),
        (answer("200 OK", b"[" * 100_000), r"not from the service \(status 200\)", None),
        (answer("302 Found", b"", "Location: /other"), r"not from the service \(status 302\)", None),
    ],
)
def test_error_responses_are_reported_in_one_line(response: bytes, message: str, after_s: float | None):
    """Only the service's own Retry-After is honoured."""
    requests: list[bytes] = []
    with calling(recording(requests, response)) as client, pytest.raises(Unreachable, match=message) as caught:
        client.get("/").read(dict[str, int])
    assert caught.value.retry_after_s == after_s
    assert "\n" not in str(caught.value)
    assert len(requests) == 1 + http.THROTTLED_REPEATS * ("(status 503)" in str(caught.value))


@pytest.mark.parametrize(
    "date",
    ["yesterday", "", "Mon, 01 Jan 0001 00:00:00 +2359", "Fri, 31 Dec 9999 23:59:59 -2359", "1 2 3 4 5 6 7 -0000"],
)
def test_invalid_date_header_is_ignored(date: str):
    with calling(responding(answer("200 OK", b"{}", f"Date: {date}"))) as client:
        assert client.get("/").read(dict[str, int]) == {}


def test_closed_idle_connection_is_replaced():
    connections = count()

    def script(connection: socket.socket) -> None:
        next(connections)
        read_request(connection)
        connection.sendall(answer("200 OK", b"{}"))
        connection.shutdown(socket.SHUT_RDWR)

    with calling(script) as client:
        for _ in range(5):
            assert client.get("/").read(dict[str, int]) == {}
            assert select.select([client.connection._socket], [], [], 60)[0]
    assert next(connections) == 5


@pytest.mark.parametrize(("idle_s", "is_reused"), [(0, True), (601, False)])
def test_a_connection_is_not_reused_after_a_long_pause(
    device: Device, monkeypatch: pytest.MonkeyPatch, idle_s: float, is_reused: bool
):
    """Regression: a NAT had silently forgotten the connection, so each request after a pause timed out."""
    monkeypatch.setattr("postseal.device.connection.MAX_IDLE_S", 600)
    uptime_s = system.uptime_s
    with closing(HttpClient(device._workers.session)) as client:
        client.get("/v1/device/kinds")
        first = client.connection._socket
        monkeypatch.setattr(system, "uptime_s", lambda: uptime_s() + idle_s)
        monkeypatch.setattr("postseal.device.connection._is_ready", lambda *_: False)  # No FIN arrives.
        client.get("/v1/device/kinds")
        assert (client.connection._socket is first) == is_reused


def test_connections_carry_fewer_requests_after_a_reused_one_has_timed_out():
    """Regression: a firewall stalled each connection after 16 kB, so a timeout followed every few requests."""
    sockets = list[object]()
    with calling(responding(answer("200 OK", b"{}"))) as client:

        def count_connections(requests: int) -> int:
            sockets.clear()
            for _ in range(requests):
                client.get("/")
                sockets.append(client.connection._socket)
            return len(set(sockets))

        assert count_connections(3) == 1
        client.max_timeout_s = 0.0
        with pytest.raises(RequestLost, match=r"timed out.*firewall that stalls connections.*gateway's rate limit"):
            client.get("/")
        client.max_timeout_s = WAIT_LIMIT_S
        assert count_connections(6) == 3
        client.connection._limited_until_s = 0.0
        assert count_connections(6) == 1


def test_a_timeout_during_a_suspension_does_not_limit_the_reuse_of_connections(monkeypatch: pytest.MonkeyPatch):
    """Regression: after the process resumed, each request had a handshake of its own for ten minutes."""
    with calling(responding(answer("200 OK", b"{}"))) as client:
        client.get("/")
        monkeypatch.setattr("postseal.device.connection.SUSPENSION_S", 0.0)
        client.max_timeout_s = 0.0
        with pytest.raises(RequestLost, match="timed out"):
            client.get("/")
        client.max_timeout_s = WAIT_LIMIT_S
        client.get("/")
        first = client.connection._socket
        client.get("/")
        assert client.connection._socket is first


def test_previous_credential_is_tried_once(device: Device):
    requests: list[bytes] = []
    device._store.write("UPDATE device SET credential = 'ps_new', credential_before = 'ps_old'")
    with listening(recording(requests, answer("401 X", problem("unauthenticated")))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(NotEnrolled, match=r"Ask an operator for a code.* restore .* omit --add-key"):
            device.sync()
    # The last request asks for a new credential with the key alone.
    assert [request.partition(b"Bearer ")[2][:6] for request in requests] == [b"ps_new", b"ps_old", b""]


def test_https_to_a_plain_http_port_names_the_remedy(plane: Plane, tmp_path: Path):
    with pytest.raises(Unreachable, match=r"TLS handshake failed.*login page.*plain HTTP.*http://"):
        plane.enrol(tmp_path / "home", "sensor", url=plane.url.replace("http:", "https:"))


@pytest.mark.parametrize("alert", [40, 49, 80])
def test_a_tls_alert_is_not_taken_for_plain_http(alert: int):
    def refuse(connection: socket.socket) -> None:
        connection.recv(65536)
        connection.sendall(bytes([21, 3, 3, 0, 2, 2, alert]))

    with (
        listening(refuse) as port,
        closing(client_of(port, "https")) as client,
        pytest.raises(Unreachable, match=r"_ALERT_.*firewall that blocks it"),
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


def test_the_alert_bad_certificate_is_a_demand_for_a_client_certificate():
    """Caddy sends this alert after a TLS 1.3 handshake."""
    error = ssl.SSLError()
    error.reason = "SSLV3_ALERT_BAD_CERTIFICATE"
    assert "it demands a client certificate" in str(network_error("a.example", error, is_connected=True))


@pytest.mark.parametrize(
    ("scheme", "verify_mode", "cause"),
    [
        ("http", ssl.CERT_NONE, "a request of this size"),
        ("https", ssl.CERT_NONE, "a request of this size"),
        ("https", ssl.CERT_REQUIRED, "it demands a client certificate"),
    ],
)
def test_a_peer_that_hangs_up_during_an_upload_is_heard(
    scheme: str, verify_mode: ssl.VerifyMode, cause: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    authority = make_authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    context = authority.serving("IP:127.0.0.1")
    context.verify_mode = verify_mode

    def refuse(connection: socket.socket) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)  # A reset discards unsent data.
        with context.wrap_socket(connection, server_side=True) if scheme == "https" else connection as peer:
            peer.recv(1)
            peer.sendall(answer("413 X", LOGIN))

    with listening(refuse) as port, closing(client_of(port, scheme)) as client, pytest.raises(Unreachable, match=cause):
        client.request("POST", "/", bytes(32 << 20), {}, 0)  # The socket buffers cannot hold this body.


def test_a_silent_hang_up_during_an_upload_is_described_in_words():
    def hang_up(connection: socket.socket) -> None:
        connection.recv(1)
        connection.close()

    with (
        listening(hang_up) as port,
        closing(client_of(port, "http")) as client,
        pytest.raises(RequestLost, match="it closed the connection without a response"),
    ):
        client.request("POST", "/", bytes(32 << 20), {}, 0)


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


def test_a_closed_connection_may_be_a_rate_limit():
    def close(connection: socket.socket) -> None:
        read_request(connection)
        connection.shutdown(socket.SHUT_RDWR)

    with calling(close) as client, pytest.raises(RequestLost, match="rate limit"):
        client.get("/")


@pytest.mark.parametrize("date", ["Thu Jan  1 00:01:00 1970", "Thu, 01 Jan 1970 00:01:00 -0000"])
def test_a_date_without_a_zone_is_not_local_time(date: str, monkeypatch: pytest.MonkeyPatch):
    try:
        with monkeypatch.context() as patch, calling(responding(answer("200 OK", b"{}", f"Date: {date}"))) as client:
            patch.setenv("TZ", "EST5")
            time.tzset()
            assert client.get("/").now_ms == 60_000
            assert classify_response(429, {"retry-after": date}, 0).retry_after_s == 60
    finally:
        time.tzset()
