"""The clients of devices and consumers get past broken addresses of the service."""

import errno
import math
import re
import socket
import ssl
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from hostile import Script, answer, between, forward, listening, problem, read_request, recording, responding
from plane import PROJECT, Opened, Plane, beat, send, set_url

from certificates import make_authority
from fleet import issue
from postseal.consumer import Commands, Feed, Refused, Unavailable
from postseal.consumer.transport import Transport
from postseal.device import Device, Unreachable
from postseal.device.network import failover, http
from postseal.device.network.connection import CONNECT_TIMEOUT_S, _choose_error, _is_ready, _look_up
from postseal.device.network.http import HttpClient, Session
from postseal.device.receiving.claims import Claims, Download
from postseal.errors import RequestLost
from until import WAIT_LIMIT_S, until


@pytest.mark.usefixtures("two_addresses")
def test_a_short_job_does_not_wait_for_a_silent_address(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: each run ended before the first address had timed out."""
    monkeypatch.setattr("postseal.device.network.connection.CONNECT_TIMEOUT_S", 2 * WAIT_LIMIT_S)
    monkeypatch.setattr("postseal.device.background.SHUTDOWN_GRACE_S", WAIT_LIMIT_S)
    port = port_of(plane)
    set_url(device, f"http://two.example:{port}")
    with (
        socket.create_server(("127.0.0.2", port), backlog=0) as full,
        socket.create_connection(full.getsockname()),  # The kernel now drops further attempts.
        device.connected(),
    ):
        send(device, 1)
    assert plane.numbers("sensor") == [1]


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_an_address_that_accepts_and_then_hangs_is_avoided(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, scheme: str
):
    hosts, set_option = list[str](), socket.socket.setsockopt

    def on_connected(sock: socket.socket, level: int, *option: Any) -> None:
        set_option(sock, level, *option)
        if level != socket.IPPROTO_TCP:
            return
        hosts.append(sock.getpeername()[0])
        name = "connection.CONNECT_TIMEOUT_S" if scheme == "https" else "http.RESPONSE_TIMEOUT_S"
        monkeypatch.setattr(f"postseal.device.network.{name}", 0.05 if hosts[-1] == "127.0.0.2" else WAIT_LIMIT_S)

    monkeypatch.setattr(socket.socket, "setsockopt", on_connected)
    context = two_addresses if scheme == "https" else None
    with (
        listening(responding(answer("200 OK", b"{}", "Connection: close")), context) as port,
        socket.create_server(("127.0.0.2", port)),
        closing(HttpClient(Session(f"{scheme}://two.example:{port}"))) as client,
    ):
        for _ in range(2):
            assert client.get("/").read(dict[str, int]) == {}
    assert hosts == ["127.0.0.2", "127.0.0.1", "127.0.0.1"]


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("refusal", ["401 No", "403 No", "413 No"])
def test_a_broken_address_costs_a_session_one_request(refusal: str):
    """Regression: each client began at the broken address, and each refusal of a gateway led back to it."""
    broken = list[bytes]()

    def gateway(connection: socket.socket) -> None:
        while request := read_request(connection):
            connection.sendall(answer(refusal, b"<html>") if b"/refused" in request else answer("200 OK", b"{}"))

    with listening(gateway) as port, listening(recording(broken, answer("502 No", b"<html>")), at=("127.0.0.2", port)):
        session = Session(f"http://two.example:{port}")
        for _ in range(2):
            with closing(HttpClient(session)) as client:
                assert client.get("/").read(dict[str, int]) == {}
                with pytest.raises(RequestLost, match=refusal[:3]):
                    client.get("/refused")
                assert client.get("/").read(dict[str, int]) == {}
    assert len(broken) == 1


@pytest.mark.usefixtures("two_addresses")
def test_an_address_that_starts_to_refuse_everything_is_left():
    first = [answer("200 OK", b"{}")]

    def decommissioned(connection: socket.socket) -> None:
        while read_request(connection):
            connection.sendall(first.pop() if first else answer("404 No", b"<html>"))

    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(decommissioned, at=("127.0.0.2", port)),
        closing(HttpClient(session := Session(f"http://two.example:{port}"))) as client,
    ):
        client.get("/")
        session.last_response.at_s -= failover.TRUST_ADDRESS_S
        with pytest.raises(RequestLost, match="404"):
            client.get("/")
        assert client.get("/").read(dict[str, int]) == {}


@pytest.mark.usefixtures("two_addresses")
def test_a_first_request_passes_an_address_without_its_database():
    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(responding(answer("503 No", problem("unavailable", retryable=True))), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        assert client.get("/").read(dict[str, int]) == {}


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize(("refusal", "failures"), [("429 No", 0), ("413 No", 2)])
def test_repeated_refusals_of_the_working_address_lead_to_the_next(refusal: str, failures: int):
    def gateway(connection: socket.socket) -> None:
        while request := read_request(connection):
            connection.sendall(answer(refusal, b"<html>") if b"/large" in request else answer("200 OK", b"{}"))

    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(gateway, at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        client.get("/")
        for _ in range(failures):
            with pytest.raises(RequestLost):
                client.get("/large")
            client.get("/")
        assert client.get("/large").read(dict[str, int]) == {}


def test_an_earlier_failure_does_not_repeat_a_batch_that_took_another_way(monkeypatch: pytest.MonkeyPatch):
    """Regression: after an HTTP outage, each batch was published to NATS twice."""
    client, exchanges = HttpClient(Session("http://127.0.0.1:1")), list[None]()
    client.failover.should_repeat = True
    response = SimpleNamespace(problem=None, reason="")
    monkeypatch.setattr(client, "_exchange", lambda *_: exchanges.append(None) or response)
    client.get("/")
    assert len(exchanges) == 1


@pytest.mark.usefixtures("two_addresses")
def test_a_third_address_is_reached_after_the_working_one_breaks():
    """Regression: each failure at the second address led back to the first."""
    healthy, broken = answer("200 OK", b"{}"), answer("502 No", b"<html>")
    with (
        listening(responding(healthy)) as port,
        listening(recording([], broken), at=("127.0.0.3", port)),
        listening(responding(healthy, broken), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://three.example:{port}"))) as client,
    ):
        client.get("/")
        with pytest.raises(RequestLost, match="502"):
            client.get("/")
        client.get("/")
        assert client.connection.address == "127.0.0.1"


@pytest.mark.usefixtures("two_addresses")
def test_a_lost_claim_is_not_repeated_at_another_address():
    """Its leases may have run out. A repeat would not show them, and the next claim would charge an attempt."""
    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(responding(answer("504 No", b"<html>")), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
        pytest.raises(RequestLost, match="504"),
    ):
        client.post(http.CLAIM_PATH, {})


@pytest.mark.parametrize("has_certificate", [False, True])
def test_an_address_whose_handshake_fails_is_skipped(
    two_addresses: ssl.SSLContext, tmp_path_factory: pytest.TempPathFactory, *, has_certificate: bool
):
    """A TCP load balancer without a backend closes the connection. Another host has a wrong certificate."""
    wrong = make_authority(tmp_path_factory.mktemp("wrong")).serving("DNS:other.example")

    def hang_up(server: socket.socket) -> None:
        with server.accept()[0] as connection, suppress(OSError):
            if has_certificate:
                wrong.wrap_socket(connection, server_side=True).close()
            connection.recv(65536)

    with (
        listening(responding(answer("200 OK", b"{}")), two_addresses) as port,
        socket.create_server(("127.0.0.2", port)) as balancer,
        closing(HttpClient(Session(f"https://two.example:{port}"))) as client,
    ):
        threading.Thread(target=hang_up, args=[balancer], daemon=True).start()
        assert client.get("/").read(dict[str, int]) == {}


def test_a_slow_handshake_continues_if_no_other_address_accepts(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch
):
    """Regression: an IPv6 address without a route cut the wait short, so a short job never connected."""
    is_late = threading.Event()

    def time_out(sock: socket.socket, timeout_s: float | None, *event: int) -> bool:
        if timeout_s != CONNECT_TIMEOUT_S:
            return _is_ready(sock, timeout_s, *event)
        is_late.set()
        return False

    def respond_late(plain: socket.socket) -> None:
        is_late.wait(WAIT_LIMIT_S)
        with two_addresses.wrap_socket(plain, server_side=True) as secured:
            responding(answer("200 OK", b"{}"))(secured)

    monkeypatch.setattr("postseal.device.network.connection._is_ready", time_out)
    with (
        listening(respond_late, at=("127.0.0.2", 0)) as port,
        closing(HttpClient(Session(f"https://two.example:{port}"))) as client,
    ):
        assert client.get("/").read(dict[str, int]) == {}


@pytest.mark.parametrize(
    ("scheme", "number", "is_used"),
    [("https", socket.EAI_AGAIN, True), ("https", socket.EAI_NONAME, False), ("http", socket.EAI_AGAIN, False)],
)
def test_the_last_address_is_used_over_tls_while_the_name_servers_fail(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, scheme: str, number: int, *, is_used: bool
):
    resolve = socket.getaddrinfo

    def fail(host: str, *arguments: Any, **options: Any) -> list[Any]:
        if host == "two.example":
            raise socket.gaierror(number, "the lookup failed")
        return resolve(host, *arguments, **options)

    def respond(plain: socket.socket) -> None:
        with two_addresses.wrap_socket(plain, server_side=True) if scheme == "https" else plain as sock:
            responding(answer("200 OK", b"{}"))(sock)

    def get() -> None:
        with closing(HttpClient(Session(f"{scheme}://two.example:{port}"))) as client:
            client.get("/")

    with listening(respond) as port:
        get()
        monkeypatch.setattr(socket, "getaddrinfo", fail)
        with nullcontext() if is_used else pytest.raises(Unreachable, match="the lookup failed"):
            get()
    for cause in ("refused" if is_used else "the lookup failed", "the lookup failed"):
        with pytest.raises(Unreachable, match=cause):
            get()


def test_a_hanging_lookup_does_not_hold_up_a_known_address(monkeypatch: pytest.MonkeyPatch):
    known = _look_up("localhost", 9, may_be_stale=True)
    has_ended = threading.Event()
    monkeypatch.setattr("postseal.device.network.connection.STALE_AFTER_S", 0.0)
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: has_ended.wait(WAIT_LIMIT_S) and None)
    found = _look_up("localhost", 9, may_be_stale=True)
    has_ended.set()
    assert found == known


@pytest.mark.parametrize("number", [errno.EINVAL, errno.EACCES], ids=["blackhole", "prohibit"])
def test_a_blocking_route_hides_no_error(number: int):
    refused = OSError(errno.ECONNREFUSED, "refused")
    assert _choose_error([OSError(number, "blocked"), refused]) is refused


@pytest.mark.parametrize(
    ("is_listening", "cause"), [(False, "refused"), (True, "reset|closed the connection|Broken pipe")]
)
def test_an_address_without_a_route_hides_no_error(monkeypatch: pytest.MonkeyPatch, cause: str, *, is_listening: bool):
    def resolve(host: str, port: int, *_: object, **__: object) -> list[Any]:
        # TCP has no route to a multicast address.
        addresses = ["127.0.0.1" if is_listening else "127.0.0.2", "224.0.0.1"] if host == "localhost" else [host]
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in addresses]

    monkeypatch.setenv("no_proxy", "*")
    with listening(socket.socket.close) as port, closing(HttpClient(Session(f"https://localhost:{port}"))) as client:
        monkeypatch.setattr(socket, "getaddrinfo", resolve)
        for _ in range(3):  # The addresses race, and then each is first once.
            with pytest.raises(Unreachable, match=cause):
                client.get("/")


def test_a_wrong_certificate_is_reported_although_the_next_address_refuses(
    two_addresses: ssl.SSLContext, tmp_path: Path
):
    (tmp_path / "empty").touch()
    with listening(responding(b""), two_addresses) as port, pytest.MonkeyPatch.context() as patch:
        patch.setenv("SSL_CERT_FILE", str(tmp_path / "empty"))
        with closing(HttpClient(Session(f"https://two.example:{port}"))) as client:
            for _ in range(2):  # Each address is first once.
                with pytest.raises(Unreachable, match="certificate is not valid"):
                    client.get("/")


@pytest.mark.parametrize(
    ("status", "reason", "reconnect_s", "connections"),
    [
        (503, "unavailable", 0, 3),
        (401, "unauthenticated", 0, 3),
        (503, "unavailable", 600, 2),
        (404, "not_found", 0, 1),
    ],
)
def test_a_server_that_lacks_the_tenant_does_not_keep_the_connection(
    monkeypatch: pytest.MonkeyPatch, status: int, reason: str, reconnect_s: float, connections: int
):
    """Regression: after a move, the retries kept the connection to the old cell open, so DNS was never asked again."""
    monkeypatch.setattr(failover, "RECONNECT_S", reconnect_s)
    accepted = list[socket.socket]()

    def script(connection: socket.socket) -> None:
        accepted.append(connection)
        responding(answer(f"{status} X", problem(reason)))(connection)

    with listening(script) as port, closing(HttpClient(Session(f"http://127.0.0.1:{port}"))) as client:
        assert [client.post_anonymously("/", {}).reason for _ in range(3)] == [reason] * 3
    assert len(accepted) == connections


BROKEN = {
    "502": answer("502 No", b"<html>"),
    "404": answer("404 No", b"<html>"),
    "login page": answer("200 OK", b"<html>"),
    "no database": answer("503 No", problem("unavailable", retryable=True)),
    "another cell": answer("401 No", problem("unauthenticated")),
}


def echoing(response: bytes) -> Script:
    """Send the response with the request's nonce, as a server of another cell does."""

    def script(connection: socket.socket) -> None:
        while request := read_request(connection):
            [nonce] = re.findall(rb"nonce=(\w+)", request) or re.findall(rb"Postseal-Nonce: (\w+)", request)
            connection.sendall(response.replace(b"\r\n", b"\r\nPostseal-Nonce: " + nonce + b"\r\n", 1))

    return script


def port_of(plane: Plane) -> int:
    return int(plane.url.rpartition(":")[2])


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", BROKEN)
def test_single_calls_pass_two_broken_addresses(
    plane: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, fault: str
):
    """Regression: each process began at the first address, and gave up at the second."""
    monkeypatch.setattr("postseal.device.enrolment.is_allowed_url", bool)
    port, broken = port_of(plane), responding(BROKEN[fault])
    with listening(broken, at=("127.0.0.2", port)), listening(broken, at=("127.0.0.3", port)):
        plane.enrol(tmp_path / "home", "sensor", url=f"http://three.example:{port}")
        opened(tmp_path / "home").rotate_key()
        plane.deliver("sensor")
        opened(tmp_path / "home").receive(lambda _: None)
    assert plane.states("sensor") == ["delivered"]


def failing_posts(plane: Plane, fault: str) -> Script:
    """Proxy the service, with a fault that spares GET requests."""

    def intercept(request: bytes) -> bytes | None:
        if not request.startswith(b"POST"):
            return None
        if fault in ("Signature", "Content-Type"):
            return forward(plane.url, request.replace(f"\r\n{fault}".encode(), f"\r\nX-{fault}".encode()))
        head, _, body = request.partition(b"\r\n\r\n")
        if fault in ("half a body", "no body", "GET"):
            body = body[: len(body) // 2] if fault == "half a body" else b""
            head = re.sub(rb"Content-Length: \d+", b"Content-Length: %d" % len(body), head)
            return forward(plane.url, (b"GET" + head[4:] if fault == "GET" else head) + b"\r\n\r\n" + body)
        return {"reset": b"", "403": answer("403 No", b"<html>"), **BROKEN}[fault]

    return between(plane.url, intercept)


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", ["Signature", "Content-Type"])
def test_single_calls_pass_a_gateway_that_removes_a_header(
    plane: Plane, device: Device, home: Path, opened: Opened, fault: str
):
    """Regression: the service's refusal made the address count as working."""
    credential = issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal()
    set_url(device, url := f"http://two.example:{port_of(plane)}")
    send(device, 1)
    with listening(failing_posts(plane, fault), at=("127.0.0.2", port_of(plane))):
        assert opened(home).sync(retry_for_s=0).acknowledged == 1
        opened(home).rotate_key()
        with Commands(url, credential, PROJECT, allow_http=True) as commands:
            commands.send("sensor", "heartbeat", beat(1))


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", ["half a body", "no body", "GET"])
def test_single_calls_pass_a_gateway_that_damages_requests(
    plane: Plane, device: Device, home: Path, opened: Opened, fault: str
):
    set_url(device, f"http://two.example:{port_of(plane)}")
    send(device, 1)
    plane.deliver("sensor")
    with listening(failing_posts(plane, fault), at=("127.0.0.2", port_of(plane))):
        assert opened(home).sync(retry_for_s=WAIT_LIMIT_S if fault == "half a body" else 0).acknowledged == 1
        assert opened(home).receive(lambda _: None).handled == 1
        opened(home).rotate_key()


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize(
    ("method", "reason", "stays"),
    [
        ("POST", "a_future_reason", False),
        ("POST", "request_timeout", False),
        ("POST", "key_unknown", True),
        ("GET", "method_not_allowed", True),
    ],
)
def test_a_device_stays_only_after_a_refusal_that_it_can_cause(method: str, reason: str, *, stays: bool):
    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(responding(answer("400 No", problem(reason))), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        assert client.request(method, "/", None, {}, 0).reason == (reason if stays else "")


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize(
    ("reason", "other"),
    [
        ("request_invalid", answer("404 No", b"<html>")),
        ("signing_unavailable", answer("400 No", problem("request_invalid"))),
    ],
)
def test_the_next_address_hides_no_refusal(reason: str, other: bytes):
    with (
        listening(responding(other)) as port,
        listening(responding(answer("400 No", problem(reason))), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        assert client.request("POST", "/", None, {}, 0).reason == reason


@pytest.mark.usefixtures("two_addresses")
def test_a_timeout_at_a_working_address_is_not_repeated():
    """The timeouts of a slow link would add up."""
    with (
        listening(responding(answer("200 OK", b"{}"))) as port,
        listening(responding(answer("408 No", problem("request_timeout"))), at=("127.0.0.2", port)),
        closing(HttpClient(session := Session(f"http://two.example:{port}"))) as client,
    ):
        session.last_response.address = "127.0.0.2"
        assert client.request("POST", "/", None, {}, 0).reason == "request_timeout"


@pytest.mark.usefixtures("two_addresses")
def test_a_mistake_of_a_consumer_is_reported_without_reconnecting(plane: Plane):
    requests, url = list[bytes](), f"http://two.example:{(port := port_of(plane))}"
    credential = issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal()
    with (
        listening(between(plane.url, requests.append), at=("127.0.0.2", port)),
        closing(Transport(url, credential, PROJECT, retry_for_s=0, allow_http=True)) as transport,
    ):
        for _ in range(3):
            with pytest.raises(Refused, match="request_invalid"):
                transport.call("POST", "/deliveries", object, document=[], headers={"Idempotency-Key": "a"})
    assert len(requests) == 3


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", ["reset", "403", "no database", "Signature", "Content-Type"])
def test_a_single_receive_passes_addresses_that_serve_only_reads(plane: Plane, device: Device, fault: str):
    """Regression: each process got the key set from the first address, and gave up after its claim there."""
    port, gateway = port_of(plane), failing_posts(plane, fault)
    set_url(device, f"http://three.example:{port}")
    plane.deliver("sensor")
    with listening(gateway, at=("127.0.0.2", port)), listening(gateway, at=("127.0.0.3", port)):
        assert device.receive(lambda _: None).handled == 1
    assert (plane.states("sensor"), device.status().conditions) == (["delivered"], [])


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize(("response", "count"), [(b"", 2), (answer("403 No", problem("signature_invalid")), 3)])
def test_claims_that_fail_at_every_address_end_the_call(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, response: bytes, count: int
):
    monkeypatch.setattr(failover, "RECONNECT_S", 0)
    claims = list[bytes]()
    gateway = between(plane.url, lambda request: claims.append(request) or response if b'"limit"' in request else None)
    with listening(gateway) as port, listening(gateway, at=("127.0.0.2", port)):
        set_url(device, f"http://two.example:{port}")
        with pytest.raises(Unreachable):
            device.receive(print)
    assert len(claims) == count


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("other", ["502", "no database", "changed header"])
@pytest.mark.parametrize("is_first", [True, False])
def test_a_broken_address_does_not_hide_a_refusal(other: str, *, is_first: bool):
    """The device must see a gateway's 401 to look for a credential that works."""
    broken = BROKEN | {"changed header": answer("403 No", problem("signature_invalid"))}
    scripts = [responding(answer("401 No", b"<html>")), responding(broken[other])]
    with (
        listening(scripts[is_first]) as port,
        listening(scripts[not is_first], at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
        pytest.raises(RequestLost, match="401"),
    ):
        client.get("/")


@pytest.mark.parametrize("is_new", [False, True])
def test_a_connection_keeps_its_address_while_it_waits_for_another_handshake(
    two_addresses: ssl.SSLContext, *, is_new: bool
):
    """Regression: two clients led each other back to a broken address forever, and reported nothing."""
    accepted, may_answer = threading.Event(), threading.Event()

    def broken(connection: socket.socket) -> None:
        accepted.set()
        may_answer.wait(WAIT_LIMIT_S)
        with two_addresses.wrap_socket(connection, server_side=True) as secured:
            responding(BROKEN["502"])(secured)

    with (
        listening(responding(answer("200 OK", b"{}")), two_addresses) as port,
        listening(broken, at=("127.0.0.2", port)),
        closing(HttpClient(session := Session(f"https://two.example:{port}"))) as first,
        closing(HttpClient(session)) as second,
        ThreadPoolExecutor() as pool,
    ):
        pool.submit(first.get, "/")
        accepted.wait(WAIT_LIMIT_S)
        if is_new:
            session.last_response.address = "127.0.0.1"
        else:
            second.connection.addresses.extend(["127.0.0.1", "127.0.0.2"])  # As after a failure.
        claim = pool.submit(second.post, http.CLAIM_PATH, {})
        until(lambda: second.connection.is_queued)
        may_answer.set()
        assert claim.result().read(dict[str, int]) == {}


@pytest.mark.usefixtures("two_addresses")
def test_a_running_client_passes_two_addresses_without_a_database():
    """Regression: the client stayed at the second one for a minute."""
    healthy, broken = answer("200 OK", b"{}"), BROKEN["no database"]
    with (
        listening(responding(healthy)) as port,
        listening(responding(broken), at=("127.0.0.3", port)),
        listening(responding(healthy, broken), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://three.example:{port}"))) as client,
    ):
        assert [client.get("/").reason for _ in range(2)] == ["", ""]


@pytest.mark.usefixtures("two_addresses")
def test_events_leave_a_server_that_reads_but_cannot_commit(plane: Plane, device: Device):
    """Regression: a batch's response has status 200, so the device stayed there for good."""
    deferred = answer("200 OK", problem("unavailable", retryable=True))
    reading = between(plane.url, lambda request: deferred if b"/envelopes/batch" in request else None)
    send(device, 1)
    with listening(reading, at=("127.0.0.2", port_of(plane))):
        set_url(device, f"http://two.example:{port_of(plane)}")
        assert device.sync(retry_for_s=WAIT_LIMIT_S).acknowledged == 1


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("kind", ["heartbeat", "acme.unknown"])
def test_events_stay_at_a_server_that_settles_part_of_a_batch(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, kind: str
):
    """The service ends a slow batch early if the device is in debt. It has accepted or rejected the first event."""
    monkeypatch.setattr("postseal.ingest.receive.SLOW_BATCH_S", 0)
    monkeypatch.setattr("postseal.limits.RateLimiter.remaining", lambda _limiter, _key: -1)
    device.send(kind, beat(1))
    send(device, 2)
    requests = list[bytes]()
    with listening(between(plane.url, requests.append), at=("127.0.0.2", port_of(plane))):
        set_url(device, f"http://two.example:{port_of(plane)}")
        report = device.sync(retry_for_s=0)
    assert plane.cursor("sensor") == (2, 2)
    assert sum(b"/envelopes/batch" in request for request in requests) == report.settled


@pytest.mark.usefixtures("two_addresses")
def test_a_request_leaves_a_server_without_the_tenants_key_file():
    healthy, keyless = answer("200 OK", b"{}"), answer("503 No", problem("signing_unavailable", retryable=True))
    with (
        listening(responding(healthy)) as port,
        listening(responding(healthy, keyless), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        assert [client.get(path).reason for path in ("/", "/v1/keys")] == ["", ""]


@pytest.mark.usefixtures("two_addresses")
def test_the_refusal_of_another_cell_does_not_replace_a_temporary_error():
    """Regression: the device asked for a new code. A long idle time must make no difference."""
    with (
        listening(responding(BROKEN["another cell"])) as port,
        listening(responding(answer("200 OK", b"{}"), BROKEN["no database"]), at=("127.0.0.2", port)),
        closing(HttpClient(session := Session(f"http://two.example:{port}", "credential"))) as client,
    ):
        client.get("/")
        session.last_response.at_s -= failover.LAST_ADDRESS_S
        assert client.get("/").reason == "unavailable"


@pytest.mark.usefixtures("two_addresses")
def test_an_outage_causes_few_connections_after_the_working_address_has_stopped():
    accepted = list[socket.socket]()

    def without_database(connection: socket.socket) -> None:
        accepted.append(connection)
        responding(BROKEN["no database"])(connection)

    with listening(without_database) as port, closing(HttpClient(Session(f"http://two.example:{port}"))) as client:
        with listening(responding(answer("200 OK", b"{}", "Connection: close")), at=("127.0.0.2", port)):
            client.get("/")
        assert {client.get("/").reason for _ in range(9)} == {"unavailable"}
    assert len(accepted) == 2


@pytest.mark.usefixtures("two_addresses")
def test_a_download_that_one_address_refuses_moves_to_the_working_one():
    """Regression: the device blamed the command, which lost an attempt."""
    with (
        listening(responding(answer("200 OK", b'{"items":[],"leaseS":60}'))) as port,
        listening(responding(answer("403 No", b"<html>")), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        claims = Claims(client, Mock(send_signed=lambda send, _stop: send()))
        claims.downloads[PROJECT] = download = Download(Mock(request={"token": ""}), Mock(project=PROJECT), math.inf)
        assert (claims.download(download, client), client.connection.address) == (None, "127.0.0.1")


@pytest.mark.usefixtures("two_addresses")
def test_a_device_leaves_a_server_whose_key_set_it_cannot_trust(plane: Plane, device: Device):
    """Regression: a server without the old keys' files cost each command its attempts."""
    [keyid] = device.status().identity.trusted

    def sign_with_another_key(request: bytes) -> bytes | None:
        return forward(plane.url, request).replace(keyid.encode(), keyid[:-4].encode() + b"0000")

    plane.deliver("sensor")
    gateway = between(plane.url, lambda request: sign_with_another_key(request) if b"/v1/keyset" in request else None)
    with listening(gateway, at=("127.0.0.2", port_of(plane))):
        set_url(device, f"http://two.example:{port_of(plane)}")
        assert (device.receive(lambda _: None).handled, device.status().conditions) == (1, [])
    with listening(responding(BROKEN["404"])) as port, listening(gateway, at=("127.0.0.2", port)):
        set_url(device, f"http://two.example:{port}")
        with Device(device._home.root) as restarted:
            restarted.receive(print)
    assert [condition.code for condition in device.status().conditions] == ["signing_keys_replaced"]


@pytest.mark.usefixtures("two_addresses")
def test_an_idle_connection_to_a_broken_address_is_not_used():
    """Regression: each connection of a pool waited for a timeout of its own."""
    healthy = answer("200 OK", b"{}")
    with (
        listening(responding(healthy)) as port,
        listening(responding(healthy, BROKEN["502"]), at=("127.0.0.2", port)),
        closing(HttpClient(session := Session(f"http://two.example:{port}"))) as idle,
        closing(HttpClient(session)) as busy,
    ):
        idle.get("/")
        busy.get("/")
        with pytest.raises(RequestLost, match="502"):
            busy.get("/")
        busy.get("/")
        assert idle.post(http.CLAIM_PATH, {}).read(dict[str, int]) == {}


@pytest.mark.usefixtures("two_addresses")
def test_a_single_receive_passes_servers_with_other_json_documents(plane: Plane, device: Device):
    maintenance, port = recording([], answer("200 OK", b'{"status": "maintenance"}')), port_of(plane)
    plane.deliver("sensor")
    with listening(maintenance, at=("127.0.0.2", port)), listening(maintenance, at=("127.0.0.3", port)):
        set_url(device, f"http://three.example:{port}")
        assert device.receive(lambda _: None).handled == 1


@pytest.mark.usefixtures("two_addresses")
def test_a_server_with_other_json_documents_is_left():
    """Regression: the response counted as the service's, so the client kept its connection for good."""
    with (
        listening(responding(answer("200 OK", b'{"count": 1}'))) as port,
        listening(responding(answer("200 OK", b'{"status": "maintenance"}')), at=("127.0.0.2", port)),
        closing(HttpClient(Session(f"http://two.example:{port}"))) as client,
    ):
        with pytest.raises(RequestLost, match="not from the service"):
            client.get("/").read(dict[str, int])
        assert client.get("/").read(dict[str, int]) == {"count": 1}


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", ["no database", "another cell"])
def test_a_control_plane_passes_two_wrong_servers(plane: Plane, device: Device, fault: str):
    port, wrong = port_of(plane), echoing(BROKEN[fault])
    credential = issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal()
    with (
        listening(wrong, at=("127.0.0.2", port)),
        listening(wrong, at=("127.0.0.3", port)),
        Commands(f"http://three.example:{port}", credential, PROJECT, allow_http=True) as commands,
    ):
        commands.send("sensor", "heartbeat", beat(1))
    assert device.receive(lambda _: None).handled == 1


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("fault", ["no body", "half a body", "stalled body", "reset"])
def test_a_control_plane_leaves_a_gateway_that_drops_bodies(plane: Plane, device: Device, fault: str):
    """Regression: the service's 400 or 408 made the address count as working."""
    url, roles = f"http://two.example:{port_of(plane)}", ("sender", "consumer")
    sender, consumer = (issue(plane.access, plane.tenant, None, [PROJECT], role).reveal() for role in roles)
    timeout = echoing(answer("408 No", problem("request_timeout", retryable=True)))
    send(device, 1)
    device.sync()
    with listening(
        timeout if fault == "stalled body" else failing_posts(plane, fault), at=("127.0.0.2", port_of(plane))
    ):
        with Commands(url, sender, PROJECT, retry_for_s=5, allow_http=True) as commands:
            commands.send("sensor", "heartbeat", beat(1))
        with Feed(url, consumer, project=PROJECT, subscription="s", retry_for_s=5, allow_http=True) as feed:
            assert next(feed).sequence == 1
    assert plane.states("sensor") == ["pending"]


def test_a_body_that_the_only_gateway_drops_is_not_the_callers_mistake(plane: Plane):
    credential = issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal()
    with (
        listening(failing_posts(plane, "no body")) as port,
        Commands(f"http://127.0.0.1:{port}", credential, PROJECT, retry_for_s=0) as commands,
        pytest.raises(Unavailable, match="proxy that drops"),
    ):
        commands.send("sensor", "heartbeat", beat(1))


@pytest.mark.usefixtures("two_addresses")
def test_the_refusal_of_another_cell_does_not_end_a_feed(plane: Plane, device: Device):
    """Regression: after one lost request, the feed moved to another cell's address, and stopped at its refusal."""
    credential, faults = issue(plane.access, plane.tenant, None, [PROJECT], "consumer").reveal(), list[bytes]()
    gateway = between(plane.url, lambda _: faults.pop() if faults else None)
    with (
        listening(echoing(BROKEN["another cell"])) as port,
        listening(gateway, at=("127.0.0.2", port)),
        Feed(f"http://two.example:{port}", credential, project=PROJECT, allow_http=True) as feed,
    ):
        for number in (1, 2):
            send(device, number)
            device.sync()
            assert next(feed).sequence == number
            faults += [BROKEN["502"]] * 2


@pytest.mark.usefixtures("two_addresses")
def test_a_revoked_credential_is_refused_at_every_address(plane: Plane, device: Device):
    credential, is_revoked = issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal(), False
    gateway = between(plane.url, lambda it: forward(plane.url, it.replace(b"Bearer", b"Other")) if is_revoked else None)
    with (
        listening(gateway) as port,
        listening(gateway, at=("127.0.0.2", port)),
        Commands(f"http://two.example:{port}", credential, PROJECT, allow_http=True) as commands,
    ):
        commands.send("sensor", "heartbeat", beat(1))
        is_revoked = True
        for _ in range(3):
            with pytest.raises(Refused, match="unauthenticated"):
                commands.send("sensor", "heartbeat", beat(2))


@pytest.mark.usefixtures("two_addresses")
def test_a_refusal_counts_once_the_last_address_has_been_broken_for_long(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    """Regression: a feed with a revoked credential retried forever."""
    monkeypatch.setattr(failover, "LAST_ADDRESS_S", 0)
    credential, faults = issue(plane.access, plane.tenant, None, [PROJECT], "consumer").reveal(), list[bytes]()
    with (
        listening(echoing(BROKEN["another cell"])) as port,
        listening(between(plane.url, lambda _: faults[0] if faults else None), at=("127.0.0.2", port)),
        Feed(f"http://two.example:{port}", credential, project=PROJECT, after="now", allow_http=True) as feed,
    ):
        faults.append(BROKEN["502"])
        with pytest.raises(Refused, match="unauthenticated"):
            next(feed)


@pytest.mark.usefixtures("two_addresses")
def test_a_feed_saves_its_cursor_at_the_working_address(plane: Plane, device: Device):
    """Regression: the last request began at the broken address again, and had no time for another one."""
    port, broken = port_of(plane), list[bytes]()
    credential = issue(plane.access, plane.tenant, None, [PROJECT], "consumer").reveal()
    send(device, 1)
    device.sync()
    with (
        listening(recording(broken, BROKEN["502"]), at=("127.0.0.2", port)),
        Feed(f"http://two.example:{port}", credential, project=PROJECT, subscription="s", allow_http=True) as feed,
    ):
        feed.ack(next(feed))
    assert len(broken) == 1


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("response", [b"", answer("403 No", b"<html>")], ids=["reset", "403"])
@pytest.mark.parametrize("projects", [(), ("apollo", "zeus")], ids=["one project", "two projects"])
def test_a_single_receive_passes_addresses_that_block_settlements(plane: Plane, device: Device, response: bytes):
    """Regression: each new process settled at the first address, so the following commands never arrived."""
    set_url(device, f"http://three.example:{port_of(plane)}")
    plane.deliver("sensor", 2)
    gateway = between(plane.url, lambda request: response if b"/settle " in request else None)
    with listening(gateway, at=("127.0.0.2", port_of(plane))), listening(gateway, at=("127.0.0.3", port_of(plane))):
        assert device.receive(lambda _: None).handled == 2
    assert (plane.states("sensor"), device.status().conditions) == (["delivered"] * 2, [])


@pytest.mark.usefixtures("two_addresses")
def test_a_broken_next_address_does_not_hide_a_blocked_settlement(service: Plane, tmp_path: Path, opened: Opened):
    plane = service.with_tenant("a", "b")
    plane.enrol(tmp_path / "home", "sensor", "a", "b")
    device, is_blocked = opened(tmp_path / "home"), threading.Event()
    plane.deliver("sensor", project="a")

    def intercept(request: bytes) -> bytes | None:
        if b"/settle " in request:
            is_blocked.set()
            return answer("403 No", b"<html>")
        claims.extend([request] if is_blocked.is_set() and b"/claim " in request else [])
        return BROKEN["502"] if len(claims) > 1 and b"/claim " in request else None

    claims, gateway = list[bytes](), between(plane.url, intercept)
    with listening(gateway) as port, listening(gateway, at=("127.0.0.2", port)):
        set_url(device, f"http://two.example:{port}")
        with pytest.raises(Unreachable, match="cannot be settled"):
            device.receive(lambda _: None)


@pytest.mark.usefixtures("two_addresses")
@pytest.mark.parametrize("member", [b"sig", b"keyid"])
def test_commands_that_one_address_damages_are_downloaded_from_the_next(plane: Plane, device: Device, member: bytes):
    def damage(request: bytes) -> bytes:
        return re.sub(rb'("%b":")....' % member, rb"\1AAAA", forward(plane.url, request.replace(b"gzip", b"none")))

    set_url(device, f"http://two.example:{port_of(plane)}")
    plane.deliver("sensor")
    gateway = between(plane.url, lambda request: damage(request) if b"/claim " in request else None)
    with listening(gateway, at=("127.0.0.2", port_of(plane))):
        assert device.receive(lambda _: None).handled == 1
    assert (plane.states("sensor"), device.status().conditions) == (["delivered"], [])


@pytest.mark.parametrize("checks_first", [False, True])
@pytest.mark.parametrize("alert", [b"", bytes([21, 3, 3, 0, 2, 2, 40])], ids=["closed", "TLS error"])
def test_a_proxy_address_whose_tunnels_break_is_skipped(
    two_addresses: ssl.SSLContext, monkeypatch: pytest.MonkeyPatch, alert: bytes, *, checks_first: bool
):
    def break_tunnel(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        connection.recv(65536)
        connection.sendall(alert)
        connection.shutdown(socket.SHUT_RDWR)

    def serve_in_tunnel(connection: socket.socket) -> None:
        read_request(connection)
        connection.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
        with two_addresses.wrap_socket(connection.dup(), server_side=True) as secured:
            responding(answer("404 No", problem("not_found")))(secured)

    with listening(serve_in_tunnel) as port, listening(break_tunnel, at=("127.0.0.2", port)):
        monkeypatch.delenv("no_proxy")
        monkeypatch.setenv("https_proxy", f"http://two.example:{port}")
        with closing(HttpClient(Session("https://two.example"))) as client:
            if checks_first:
                client.require_connection("https://two.example")
            assert client.get("/v1/keys").reason == "not_found"
