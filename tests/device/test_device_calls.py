"""HTTP calls time out and fail uniformly, and only the service sees the credential."""

import re
import select
import signal
import socket
import ssl
import threading
import time
from collections.abc import Callable, Generator
from contextlib import ExitStack, closing, contextmanager, nullcontext
from functools import partial
from http.client import HTTPResponse
from itertools import count, repeat
from pathlib import Path
from ssl import SSLContext
from types import SimpleNamespace
from typing import Annotated, Any

import pytest
from hostile import Script, answer, between, listening, problem, read_request, recording, responding
from msgspec import Meta, Struct
from plane import run_program, set_url

from certificates import make_authority
from postseal.consumer.transport import Transport, _Client
from postseal.delivery.push.http import classify_response
from postseal.device import Device, NotEnrolled, Unreachable, system
from postseal.device.network import http
from postseal.device.network.connection import Connection
from postseal.device.network.http import HttpClient, Session
from postseal.errors import RequestLost, Unavailable
from until import WAIT_LIMIT_S, until

SECRET = "ps_secret"
JSON_HEAD = b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n"
PROBLEM_HEAD = b"HTTP/1.1 502 X\r\nContent-Type: application/problem+json\r\n"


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
        (HttpClient, JSON_HEAD + b"Content-Length: 99999999999\r\n", "too large"),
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
        pytest.param(1, 3_000, False, pytest.raises(TimeoutError), id="trickle on a busy link"),
        pytest.param(3_000, 0, False, pytest.raises(TimeoutError), id="endless head"),
    ],
)
def test_parallel_requests_share_the_minimum_rate(
    monkeypatch: pytest.MonkeyPatch, own_rate: int, other_rate: int, expected: Any, *, is_upload: bool
):
    """Regression: on a slow link no request completed a TLS record in time, and all timed out together."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr("postseal.device.network.connection.time", clock)
    monkeypatch.setattr(
        "postseal.device.network.connection.WATCH_INTERVAL_S", 60
    )  # The test takes the watcher's samples.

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
    monkeypatch.setattr("postseal.device.network.connection.WATCH_INTERVAL_S", 0.01)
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
    ("path", "has_nonce", "had_nonce", "is_credited"),
    [
        ("/", False, False, False),
        ("/", True, True, True),
        (http.CLAIM_PATH, False, True, False),
        (http.CLAIM_PATH, False, False, True),
    ],
)
def test_only_a_response_that_may_be_the_services_postpones_the_deadline(
    monkeypatch: pytest.MonkeyPatch, path: str, *, has_nonce: bool, had_nonce: bool, is_credited: bool
):
    """Regression: a proxy's endless response blocked sending for minutes, and receiving for over an hour."""
    echoes, limits = [has_nonce, had_nonce], list[Callable[[], float]]()

    def respond(request: bytes) -> bytes:
        nonces = [line for line in request.decode().splitlines() if line.startswith("Postseal-Nonce")]
        return answer("200 OK", b"{}", *nonces * echoes.pop())

    def deadline(_self: Connection, _timeout_s: float, limit_s: Callable[[], float]) -> object:
        limits.append(limit_s)
        return nullcontext(print)

    monkeypatch.setattr(Connection, "deadline", deadline)
    with calling(between("", respond)) as client:
        client.get("/")
        client.post(path, {})
    monkeypatch.setattr(http, "time", SimpleNamespace(monotonic=lambda: time.monotonic() + http.RESPONSE_TIMEOUT_S))
    assert (limits[1]() > 0) == is_credited


@pytest.mark.parametrize("head", [JSON_HEAD, PROBLEM_HEAD], ids=["success", "problem"])
def test_a_trickling_response_of_a_gateway_times_out_and_gets_more_time_later(
    monkeypatch: pytest.MonkeyPatch, head: bytes
):
    """The link may be slow instead, and a gateway may remove the nonce."""
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.15)
    monkeypatch.setattr(http, "SLOW_BODY_S", 0.0)
    monkeypatch.setattr("postseal.device.network.connection.MIN_BYTES_PER_S", 1)
    monkeypatch.setattr("postseal.device.network.connection.WATCH_INTERVAL_S", 0.01)
    with calling(drip(head + b"Content-Length: 1000\r\n\r\n")) as client, pytest.raises(RequestLost, match="timed out"):
        client.get("/")
    assert client.session.read_timeout_step("/") == 1


class _Record(Struct):
    schema: dict[str, Any]


class _Page(Struct):
    items: Annotated[list[_Record], Meta(description="The items.")] | None


@pytest.mark.parametrize(
    ("schema", "head", "size", "message"),
    [
        (_Record, JSON_HEAD, 2 << 20, "too large"),
        (_Page, JSON_HEAD, 2 << 20, "ended early"),
        (_Page, JSON_HEAD, 65 << 20, "too large"),
        (_Page, PROBLEM_HEAD, 2 << 20, "too large"),
    ],
    ids=["record", "page", "huge page", "problem"],
)
def test_a_consumer_reads_a_large_response_only_for_a_list(schema: type, head: bytes, size: int, message: str):
    """Regression: a hostile service made `kind show` print 200 MB."""

    def announce(connection: socket.socket) -> None:
        [nonce] = re.findall(rb"Postseal-Nonce: \w+\r\n", read_request(connection))
        connection.sendall(head + nonce + b"Content-Length: %d\r\n\r\n" % size)
        connection.shutdown(socket.SHUT_RDWR)

    with (
        listening(announce) as port,
        closing(Transport(f"http://127.0.0.1:{port}", SECRET, None, retry_for_s=0, allow_http=False)) as transport,
        pytest.raises(Unavailable, match=message),
    ):
        transport.call("GET", "/", schema)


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
            monkeypatch.setattr("postseal.device.network.connection.time", clock)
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
                client.post(http.CLAIM_PATH, {})
            assert caught.value.code == "link_too_slow"
            with pytest.raises(RequestLost, match=r"not from the service \(status 200\)"):
                client.get("/")
        else:
            assert len(client.get("/").read(str)) == 270_000


@pytest.mark.parametrize(
    ("error", "cause"), [(TimeoutError(), "600 bytes per second"), (ConnectionResetError(), "send timeout")]
)
def test_the_advice_for_a_slow_response_depends_on_who_has_ended_it(error: OSError, cause: str):
    """Regression: the advice blamed a proxy for the device's own deadline."""
    with pytest.raises(RequestLost) as caught:
        http._Body(elapsed_s=195, received_bytes=77_000).raise_if_slow(error, 1e6)
    assert cause in caught.value.advice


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


WRITES_AFTER_AN_ABORT = """
import socket
from postseal.device.network.connection import Connection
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


@pytest.mark.parametrize(
    "script",
    [
        pour(JSON_HEAD + b"Connection: close\r\n\r\n", bytes(65536)),
        pour(JSON_HEAD + b"Content-Length: 99999999999\r\n\r\n", bytes(65536)),
        pour(JSON_HEAD + b"Transfer-Encoding: chunked\r\n\r\n", b"10000\r\n" + bytes(65536) + b"\r\n"),
        pour(b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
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
    with calling(script) as client, pytest.raises(Unreachable, match=r"cannot be reached|is too large"):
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
        (answer("413 X", LOGIN), r"\(status 413\).*size of their headers", None),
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
    monkeypatch.setattr("postseal.device.network.connection.MAX_IDLE_S", 600)
    uptime_s = system.uptime_s
    with closing(HttpClient(device._workers.session)) as client:
        client.get("/v1/device/kinds")
        first = client.connection._socket
        monkeypatch.setattr(system, "uptime_s", lambda: uptime_s() + idle_s)
        monkeypatch.setattr("postseal.device.network.connection._is_ready", lambda *_: False)  # No FIN arrives.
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
        monkeypatch.setattr("postseal.device.network.connection.SUSPENSION_S", 0.0)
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
        with pytest.raises(
            NotEnrolled, match=r"right database.*Ask an operator for a code.* restore .* omit --add-key"
        ):
            device.sync()
    # The last request asks for a new credential with the key alone.
    assert [request.partition(b"Bearer ")[2][:6] for request in requests] == [b"ps_new", b"ps_old", b""]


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


def test_an_interrupt_as_a_deadline_starts_leaves_no_watcher(monkeypatch: pytest.MonkeyPatch):
    """The watcher would cut a later request."""
    watchers, start_timer = list[threading.Thread](), system.start_timer

    def start_then_interrupt(*arguments: Any) -> None:
        watchers.append(start_timer(*arguments))
        raise KeyboardInterrupt

    monkeypatch.setattr(system, "start_timer", start_then_interrupt)
    with pytest.raises(KeyboardInterrupt), Connection(None).deadline(3_600):
        pass
    until(lambda: not watchers[0].is_alive(), within_s=10)


def test_a_time_limit_that_ends_as_a_thread_starts_keeps_its_error(monkeypatch: pytest.MonkeyPatch):
    start, has_run = threading._start_joinable_thread, threading.Event()

    def start_then_interrupt(*arguments: Any, **options: Any) -> None:
        start(*arguments, **options)
        assert has_run.wait(WAIT_LIMIT_S)
        raise TimeoutError

    monkeypatch.setattr(threading, "_start_joinable_thread", start_then_interrupt)
    with pytest.raises(TimeoutError):
        system.start_timer(0, has_run.set)


def test_a_signal_handlers_key_error_is_not_replaced_as_a_thread_starts(monkeypatch: pytest.MonkeyPatch):
    error = KeyError("from a signal handler")
    error.__context__ = OSError("the interrupted code was handling this")

    def interrupt(*_arguments: Any, **_options: Any) -> None:
        raise error

    monkeypatch.setattr(threading, "_start_joinable_thread", interrupt)
    with pytest.raises(KeyError, match="from a signal handler"):
        system.start_timer(0, print)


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


def test_a_request_that_outlasts_close_closes_its_socket():
    with calling(responding(answer("200 OK", b"{}"))) as client:
        client.on_activity = client.close
        client.get("/")
        assert client.connection._socket is None
