"""The condition `responses_slow`, behind a gateway that refuses nothing and delays requests."""

import math
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import pytest
from hostile import between, listening, read_request
from plane import Opened, Plane, problems, send, set_url

from postseal.device import Device, status, system
from postseal.device.network import connection, http
from postseal.device.network.http import LARGE_BODY_BYTES, SMALL_REQUEST_BYTES, HttpClient
from postseal.device.storage.conditions import Conditions
from postseal.device.system import uptime_s
from postseal.wire.envelope import BATCH_PATH, CLAIM_PATH
from until import until

SLOW = {"latency": "responses_slow"}
DELAY_S = 3_000.0  # The fixture `long_timeouts` raises the threshold to 60 s.


@dataclass
class Queue:
    """Moves the device's clock forward during each request."""

    delay_s: float = DELAY_S
    passed_s: float = 0.0

    def __call__(self, _request: bytes) -> None:
        """Delay a request, which the gateway then forwards."""
        self.passed_s += self.delay_s


@pytest.fixture
def queue(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue]:
    queue = Queue()
    monkeypatch.setattr(system, "uptime_s", lambda: uptime_s() + queue.passed_s)
    monkeypatch.setattr(connection, "SUSPENSION_S", math.inf)
    with listening(between(plane.url, queue)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        yield queue


def request(device: Device, count: int) -> dict[str, str]:
    """Make small requests, and return the problems."""
    for _ in range(count):
        device._workers.down.get("/v1/keys")
    return problems(device)


def claim(device: Device, wait_s: float, padding_bytes: int = 0) -> dict[str, str]:
    """Make two requests that the service answers at once, and return the problems."""
    for _ in range(2):
        claims = device._workers.receiver._claims
        document = claims._describe_claim() | {"skip": ["p" * 50] * (padding_bytes // 50)}
        assert not claims.post(CLAIM_PATH, document, wait_s).problem
    return problems(device)


@pytest.mark.usefixtures("queue")
@pytest.mark.parametrize("is_sending", [True, False])
def test_a_queue_that_delays_every_request_is_reported(
    device: Device, caplog: pytest.LogCaptureFixture, *, is_sending: bool
):
    """Regression: events and commands were late, and neither the status nor the log said so."""
    for number in range(2):
        if is_sending:
            send(device, number + 1)
            device.sync()
        else:
            device.receive(print)
    assert problems(device) == SLOW
    assert caplog.messages == [str(each) for each in device.status().conditions]


@pytest.mark.parametrize("path", [BATCH_PATH, CLAIM_PATH])
def test_an_endless_response_is_reported_while_it_arrives(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, path: str
):
    """Regression: a response just above the minimum rate blocked the device for 100 minutes, with a clean status."""

    def respond(peer: socket.socket) -> None:
        if f"{path} HTTP".encode() not in (received := read_request(peer)):
            return  # Any other response would also exceed the lowered threshold.
        [nonce] = re.findall(rb"Postseal-Nonce: \w+\r\n", received)
        peer.sendall(b"HTTP/1.1 200 OK\r\nContent-Type: application/json\r\n" + nonce + b"\r\n" + b" " * 700)

    send(device, 1)
    device.sync()  # The first upload needs a stream check.
    device.receive(print)  # The first claim needs the signing keys.
    send(device, 2)
    monkeypatch.setattr(http, "LONG_BODY_S", -1.0)
    with listening(respond) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with device.connected(print if path == CLAIM_PATH else None):
            until(lambda: "a response takes more than 30 s to arrive" in caplog.text)
            assert problems(device).items() >= SLOW.items()


def test_the_condition_outlasts_the_delay_and_then_ends(device: Device, queue: Queue, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(status, "DELAY_SHOWN_S", DELAY_S)
    assert request(device, 2) == SLOW
    queue.delay_s = 0.0
    assert request(device, 2) == SLOW
    queue.passed_s += DELAY_S
    assert request(device, 1) == {}


def test_a_later_run_clears_the_condition_after_two_quick_responses(device: Device, queue: Queue, opened: Opened):
    assert request(device, 2) == SLOW
    queue.delay_s, later = 0.0, opened(device._home.root)
    assert [request(later, 1), request(later, 1)] == [SLOW, {}]


def test_single_slow_responses_are_not_reported(device: Device, queue: Queue):
    for delay_s in (DELAY_S, 0.0, DELAY_S):
        queue.delay_s = delay_s
        assert request(device, 1) == {}


def test_one_stall_of_parallel_requests_is_not_reported(device: Device):
    latency = status.Latency(Conditions(device._home.root))
    for started_s in range(3):
        latency.on_response(started_s, DELAY_S + started_s, 0)
    assert problems(device) == {}


def test_a_long_poll_is_slow_only_beyond_its_wait(device: Device, queue: Queue):
    assert claim(device, DELAY_S) == {}
    queue.delay_s = 2 * DELAY_S
    assert claim(device, DELAY_S) == SLOW


@pytest.mark.usefixtures("queue")
def test_a_suspension_is_not_reported(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(connection, "SUSPENSION_S", DELAY_S)
    assert request(device, 3) == {}


@pytest.mark.usefixtures("queue")
def test_larger_requests_are_not_reported(device: Device):
    assert claim(device, 0, SMALL_REQUEST_BYTES) == {}


def test_requests_that_share_the_link_with_a_large_upload_are_not_reported(plane: Plane, device: Device, queue: Queue):
    has_arrived, may_end = threading.Event(), threading.Event()

    def hold_batch(received: bytes) -> None:
        queue(received)
        if BATCH_PATH.encode() in received:
            has_arrived.set()
            may_end.wait()

    with listening(between(plane.url, hold_batch)) as port, closing(HttpClient(device._workers.session)) as http:
        set_url(device, f"http://127.0.0.1:{port}")
        body = b"x" * (LARGE_BODY_BYTES + 1)
        upload = threading.Thread(target=http.send, args=(BATCH_PATH, body, "application/x-ndjson"))
        upload.start()
        try:
            assert has_arrived.wait(600)
            assert request(device, 3) == {}
        finally:
            may_end.set()
            upload.join()
        assert request(device, 2) == SLOW
