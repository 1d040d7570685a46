"""HTTP calls time out and fail uniformly, and only the service sees the credential."""

import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from itertools import count, repeat
from pathlib import Path

import pytest
from hostile import Talk, answer, listening, problem, read_request, saying

from certificates import make_authority
from postseal.device import NotEnrolled, Unreachable, http
from postseal.device.http import HttpClient

SECRET = "ps_secret"


@dataclass
class Caller:
    """A caller with these credentials."""

    url: str
    credentials: list[str] = field(default_factory=lambda: [SECRET])
    heard_ms: list[int] = field(default_factory=list[int])

    def endpoint(self) -> tuple[str, str | None]:
        """Return the newest endpoint."""
        return self.url, self.credentials[-1]

    def on_contact(self, now_ms: int) -> None:
        """Record the contact."""
        self.heard_ms.append(now_ms)

    def switch_credential(self, credential: str) -> bool:
        """Switch to the previous credential."""
        self.credentials.remove(credential)
        return bool(self.credentials)


def drip(*before: bytes) -> Talk:
    """Send a prefix, then trickle bytes forever."""

    def talk(connection: socket.socket) -> None:
        read_request(connection)
        for part in before:
            connection.sendall(part)
        for byte in repeat(b"x"):
            connection.sendall(byte)
            time.sleep(0.01)

    return talk


def pour(head: bytes, part: bytes) -> Talk:
    """Send the same bytes repeatedly at full speed."""

    def talk(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(head)
        while True:
            connection.sendall(part)

    return talk


def never_read(connection: socket.socket) -> None:
    """Accept the connection without reading from it."""
    connection.recv(1)
    time.sleep(0.5)


@pytest.mark.parametrize(
    "talk",
    [
        drip(),
        drip(b"HTTP/1.1 200 OK\r\n"),
        drip(b"HTTP/1.1 200 OK\r\nContent-Length: 100000\r\n\r\n"),
        drip(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n"),
        drip(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1000\r\n"),
        pour(b"", b"HTTP/1.1 100 Continue\r\n\r\n"),
        never_read,
    ],
)
def test_timeout_covers_the_whole_response(talk: Talk, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.3)
    with listening(talk) as port, closing(HttpClient(Caller(f"http://127.0.0.1:{port}"))) as ways:
        began_s = time.monotonic()
        with pytest.raises(Unreachable, match="timed out"):
            ways.send("/", bytes(8 << 20), "application/x-ndjson")
        assert time.monotonic() - began_s < 2


@pytest.mark.parametrize("proxy", [True, False])
def test_slow_proxy_or_tls_handshake_times_out(monkeypatch: pytest.MonkeyPatch, *, proxy: bool) -> None:
    monkeypatch.setattr(http, "CONNECT_TIMEOUT_S", 0.3)
    monkeypatch.delenv("no_proxy", raising=False)

    def talk(connection: socket.socket) -> None:
        connection.recv(65536)
        # The beginning of a header field, or of a TLS record of 16 KiB.
        connection.sendall(b"HTTP/1.1 200 OK\r\nX: " if proxy else b"\x16\x03\x03\x40\x00")
        for byte in repeat(b"\x02"):
            connection.sendall(byte)
            time.sleep(0.01)

    with listening(talk) as port:
        if proxy:
            monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{port}")
        began_s = time.monotonic()
        with closing(HttpClient(Caller(f"https://127.0.0.1:{port}"))) as ways, pytest.raises(Unreachable):
            ways.get("/")
        assert time.monotonic() - began_s < 2


@pytest.mark.parametrize(
    "talk",
    [
        pour(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n", bytes(65536)),
        pour(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999999\r\n\r\n", bytes(65536)),
        pour(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n", b"10000\r\n" + bytes(65536) + b"\r\n"),
        pour(b"HTTP/1.1 200 OK\r\n", b"X-More: 1\r\n"),
        pour(b"HTTP/1.1 200 OK\r\nX: ", bytes(65536)),
        saying(b"HTTP/1.1 200 OK\r\nContent-Length: -5\r\n\r\n"),
        saying(b"\r\n\r\n"),
        saying(b"SSH-2.0-OpenSSH_9.2\r\n"),
        lambda connection: connection.close(),
        lambda connection: read_request(connection) and connection.close(),
    ],
)
def test_oversized_truncated_or_non_http_response_counts_as_unreachable(
    talk: Talk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "RESPONSE_TIMEOUT_S", 0.5)
    with (
        listening(talk) as port,
        closing(HttpClient(Caller(f"http://127.0.0.1:{port}"))) as ways,
        pytest.raises(Unreachable, match="cannot be reached"),
    ):
        ways.get("/").read(dict[str, int])


LOGIN = b"<html>Log in to this network"
FOREIGN = "Content-Type: application/json"


@pytest.mark.parametrize(
    ("said", "told", "after_s"),
    [
        (answer("503 X", problem("unavailable", retryable=True), "Retry-After: 7"), "retry later: unavailable", 7),
        (answer("429 X", problem("sync_rate_limited", retryable=True)), "retry later: sync_rate_limited", None),
        (answer("403 X", problem("stream_retired")), "refused the request: stream_retired", None),
        (answer("403 X", problem("all\nis well")), r"not from the service \(status 403\)", None),
        (answer("413 X", problem("body_too_large")), "does not accept a request of this size", None),
        (answer("413 X", LOGIN), "a proxy refuses a request of this size", None),
        (answer("503 X", b'{"type":"about:blank"}', "Retry-After: 3600"), r"not from the service \(status 503\)", None),
        (answer("503 X", b'{"reason":"unavailable"}', "Retry-After: 3600"), "not from the service", None),
        (answer("503 X", problem("unavailable"), "Retry-After: 3600", FOREIGN), "not from the service", None),
        (answer("502 Bad Gateway", LOGIN, "Retry-After: soon"), r"not from the service \(status 502\)", None),
        (answer("401 X", LOGIN), r"not from the service \(status 401\)", None),
        (answer("401 X", b'{"reason":"unauthenticated"}'), r"not from the service \(status 401\)", None),
        (answer("200 OK", LOGIN), r"not from the service \(status 200\)", None),
        (answer("200 OK", b'{"a":'), r"not from the service \(status 200\)", None),
        (answer("200 OK", b"[" * 100_000), r"not from the service \(status 200\)", None),
        (
            answer("302 Found", b"", "Location: http://127.0.0.1:{port}/other"),
            r"not from the service \(status 302\)",
            None,
        ),
    ],
)
def test_error_responses_are_reported_in_one_line(said: bytes, told: str, after_s: float | None) -> None:
    """Only the service's own Retry-After is honoured."""
    requests: list[bytes] = []

    def talk(connection: socket.socket) -> None:
        while request := read_request(connection):
            requests.append(request)
            connection.sendall(said.replace(b"{port}", str(port).encode()))

    with (
        listening(talk) as port,
        closing(HttpClient(caller := Caller(f"http://127.0.0.1:{port}"))) as ways,
        pytest.raises(Unreachable, match=told) as caught,
    ):
        ways.get("/").read(dict[str, int])
    assert caught.value.retry_after_s == after_s
    assert caller.credentials == [SECRET]
    assert "\n" not in str(caught.value)
    assert len(requests) == 1


@pytest.mark.parametrize(
    "date",
    ["yesterday", "", "Mon, 01 Jan 0001 00:00:00 +2359", "Fri, 31 Dec 9999 23:59:59 -2359", "1 2 3 4 5 6 7 -0000"],
)
def test_invalid_date_header_is_ignored(date: str) -> None:
    with listening(saying(answer("200 OK", b"{}", f"Date: {date}"))) as port:
        caller = Caller(f"http://127.0.0.1:{port}")
        with closing(HttpClient(caller)) as ways:
            assert ways.get("/").read(dict[str, int]) == {}


def test_closed_idle_connection_is_replaced() -> None:
    connections = count()

    def talk(connection: socket.socket) -> None:
        next(connections)
        read_request(connection)
        connection.sendall(answer("200 OK", b"{}"))
        connection.shutdown(socket.SHUT_RDWR)

    with listening(talk) as port, closing(HttpClient(Caller(f"http://127.0.0.1:{port}"))) as ways:
        for _ in range(5):
            assert ways.get("/").read(dict[str, int]) == {}
            time.sleep(0.01)
    assert next(connections) == 5


def test_previous_credential_is_tried() -> None:
    """Each credential is tried once. If both fail, an operator must intervene."""
    shown: list[bytes] = []

    def talk(connection: socket.socket) -> None:
        while request := read_request(connection):
            shown.append(request.partition(b"Bearer ")[2].partition(b"\r")[0])
            connection.sendall(answer("401 X", problem("unauthenticated")))

    with (
        listening(talk) as port,
        closing(HttpClient(Caller(f"http://127.0.0.1:{port}", ["ps_old", "ps_new"]))) as ways,
        pytest.raises(NotEnrolled, match="Ask an operator for a code") as caught,
    ):
        ways.get("/")
    assert shown == [b"ps_new", b"ps_old"]
    assert "ps_" not in str(caught.value)


@pytest.mark.parametrize(("name", "is_right"), [("IP:127.0.0.1", True), ("DNS:other.example.net", False)])
def test_tls_is_verified_before_anything_is_sent(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_right: bool
) -> None:
    authority, heard = make_authority(tmp_path), list[bytes]()

    def talk(connection: socket.socket) -> None:
        while request := read_request(connection):
            heard.append(request)
            connection.sendall(answer("200 OK", b"{}"))

    with (
        listening(talk, authority.serving(name)) as port,
        closing(HttpClient(Caller(f"https://127.0.0.1:{port}"))) as ways,
    ):
        with pytest.raises(Unreachable, match="certificate is not valid"):
            ways.get("/")
        assert heard == []
        monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
        if is_right:
            assert ways.get("/").read(dict[str, int]) == {}
            assert SECRET.encode() in heard[0]
        else:
            with pytest.raises(Unreachable, match="certificate is not valid"):
                ways.get("/")
            assert heard == []


def forwarding(heard: list[bytes]) -> Talk:
    """A proxy that requires a password."""

    def talk(connection: socket.socket) -> None:
        heard.append(request := read_request(connection))
        if b"Proxy-Authorization: Basic dXNlcjpwYTpzcw==" not in request:
            connection.sendall(answer("407 Who are you?"))
            return
        port = int(request.split(b" ")[1].partition(b":")[2])
        with socket.create_connection(("127.0.0.1", port)) as onwards:
            connection.sendall(b"HTTP/1.1 200 Connected\r\n\r\n")
            back = listening_back(onwards, connection)
            while more := connection.recv(65536):
                onwards.sendall(more)
            onwards.shutdown(socket.SHUT_WR)
            back()

    return talk


def listening_back(source: socket.socket, to: socket.socket) -> Callable[[], None]:
    """Forward the reverse direction in a thread, and return a way to wait for it."""

    def carry() -> None:
        with suppress(OSError):  # either side hangs up
            while more := source.recv(65536):
                to.sendall(more)

    thread = threading.Thread(target=carry)
    thread.start()
    return thread.join


def test_proxy_sees_no_secrets_and_its_refusal_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    authority, heard = make_authority(tmp_path), list[bytes]()
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    monkeypatch.delenv("no_proxy", raising=False)
    with listening(saying(answer("200 OK", b"{}")), authority.serving("IP:127.0.0.1")) as port:
        with listening(forwarding(heard)) as proxy, closing(HttpClient(Caller(f"https://127.0.0.1:{port}"))) as ways:
            monkeypatch.setenv("https_proxy", f"http://user:pa%3Ass@127.0.0.1:{proxy}")
            assert ways.get("/").read(dict[str, int]) == {}
        with listening(forwarding(heard)) as proxy, closing(HttpClient(Caller(f"https://127.0.0.1:{port}"))) as ways:
            monkeypatch.setenv("https_proxy", f"127.0.0.1:{proxy}")
            with pytest.raises(Unreachable, match=r"proxy 127.0.0.1 cannot be used: .* \(status 407\)"):
                ways.get("/")
            for wrong in ("http://127.0.0.1:abc", "http://", "http://127.0.0.1:0"):
                monkeypatch.setenv("https_proxy", wrong)
                with pytest.raises(Unreachable, match="HTTPS_PROXY is not a proxy URL"):
                    ways.get("/")
            monkeypatch.setenv("no_proxy", "127.0.0.1")
            assert ways.get("/").read(dict[str, int]) == {}
    assert len(heard) == 2
    assert SECRET.encode() not in b"".join(heard)
