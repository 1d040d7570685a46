"""A faulty or hostile service cannot make a device lose an event or loop forever."""

import json
import logging
import socket
from collections import Counter
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from hostile import answer, between, forward, listening, problem, read_request, responding
from plane import BOOT_ID, Plane, beat, send, set_url

from postseal.device import Device, DeviceError, Event, NotEnrolled, Unreachable
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.storage.home import Home
from postseal.wire.envelope import unwrap

LARGEST = 2**53 - 1
BATCH, STREAM, CLAIM = "/v1/envelopes/batch", "/v1/projects/apollo/streams/sensor", "/v1/deliveries/claim"
SETTLE = "/v1/deliveries/settle"

Line = Callable[[int, int], dict[str, Any]]
"""Builds the verdict for an event from its sequence and the number of requests."""


def stream_state(**changes: Any) -> dict[str, Any]:
    """A stream of which nothing is known."""
    names = {"project": "apollo", "producer": "sensor"}
    return names | {"replayFloor": 0, "contiguousThrough": 0, "highest": 0, "missing": []} | changes


class Impostor:
    """A fake service that returns `line` for each event and `stream` for the device's stream."""

    def __init__(self, line: Line, stream: dict[str, Any] | None = None) -> None:
        self.asked: Counter[str] = Counter()
        self._line = line
        self._stream = stream or stream_state()

    def script(self, connection: socket.socket) -> None:
        """Respond to each request."""
        while request := read_request(connection):
            path = request.split(b" ")[1].decode().partition("?")[0]
            self.asked[path] += 1
            connection.sendall(self._answer(path, request.partition(b"\r\n\r\n")[2]))

    def _answer(self, path: str, body: bytes) -> bytes:
        if path == BATCH:
            events = [unwrap(line) for line in body.split()]
            lines = [
                json.dumps(
                    {"eventIdentity": event.identity.hex()}
                    | self._line(json.loads(event.payload)["sequence"], self.asked[path])
                )
                for event in events
            ]
            return answer("200 OK", "\n".join(lines).encode())
        if path == STREAM:
            return answer("200 OK", json.dumps(self._stream).encode())
        return answer("404 Not Found", problem("not_found"))


def refused(reason: str, **members: Any) -> dict[str, Any]:
    """Build the problem for one line of a batch."""
    return {"type": f"/problems/{reason}", "reason": reason, "retryable": False, "status": 400} | members


def against(device: Device, impostor: Impostor) -> None:
    """Sync twice against the impostor. Only device errors are allowed."""
    with listening(impostor.script) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for _ in range(2):
            with suppress(DeviceError):
                device.sync(retry_for_s=0)


@pytest.mark.parametrize(
    "line",
    [
        lambda sequence, _count: refused("below_replay_floor", highest=sequence + 1),
        lambda _sequence, count: refused("below_replay_floor", highest=count * 10),
        lambda sequence, count: refused("sequence_conflict", highest=sequence + count),
        lambda _sequence, _count: refused("key_unknown"),
        lambda _sequence, _count: refused("never heard of"),
        lambda _sequence, _count: refused("never heard of", retryable=True),
        lambda _sequence, _count: refused("unavailable", highest=2**70),
        lambda _sequence, _count: {"outcome": "accepted", "contiguousThrough": -1},
        lambda _sequence, _count: {"outcome": "accepted", "highest": "1"},
        lambda _sequence, _count: {"outcome": ["accepted"]},
        lambda _sequence, _count: {"outcome": "accepted", "eventIdentity": "0" * 64},
        lambda _sequence, _count: {},
    ],
)
def test_invalid_acknowledgements_cause_no_loss_or_endless_retries(device: Device, line: Line):
    sent = {device.send("heartbeat", beat(n)).event_id for n in range(1, 4)}
    impostor = Impostor(line)
    against(device, impostor)
    assert impostor.asked[BATCH] <= 10
    assert sum(impostor.asked.values()) <= 20
    assert len(device.outbox.entries("pending")) == len(sent)


def test_oscillating_cursors_cause_bounded_resends(device: Device):
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 250)])
    back = Impostor(lambda sequence, count: {"outcome": "accepted", "contiguousThrough": sequence * (count % 2)})
    against(device, back)
    assert back.asked[BATCH] <= 10


@pytest.mark.parametrize(
    "stream",
    [
        stream_state(highest=LARGEST, replayFloor=0),
        stream_state(highest=2**60),
        stream_state(highest="x"),
        stream_state(missing=[{"from": 1, "to": LARGEST}], highest=0),
        stream_state(missing=[{"from": 9, "to": 2}] * 1000, highest=0),
    ],
)
def test_impossible_stream_state_neither_loses_events_nor_fills_the_disk(device: Device, stream: dict[str, Any]):
    send(device, 1)
    against(device, Impostor(lambda _sequence, _count: refused("unavailable", retryable=True), stream))
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("pending", limit=1000)] == [1]


def test_device_stops_rejecting_events_when_a_heartbeat_is_refused_too(plane: Plane, device: Device):
    """The stored reason is truncated and free of terminal control characters."""
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 350)])
    against(device, Impostor(lambda _sequence, _count: refused("payload_invalid", detail="\x1b[2J" + "x" * 999)))
    status = device.status()
    assert {entry.detail for entry in device.outbox.entries("rejected")} == {"[2J" + "x" * 196}
    assert 0 < status.rejected <= 100
    assert status.streams[0].blocked == "payload_invalid"
    set_url(device, plane.url)
    for entry in device.outbox.entries("rejected"):
        device.outbox.retry(entry.number)
    device.sync()
    numbers = plane.numbers("sensor")
    assert sorted(number for number in numbers if number) == list(range(1, 350))


def test_logs_errors_and_reprs_contain_no_secrets(plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture):
    caplog.set_level(logging.DEBUG)
    home, output = tmp_path / "home", list[str]()
    code = plane.invite("sensor")
    plane.enrol(home, "other")
    with Device(home) as device:
        me = read_identity(device._store)
        secrets = [code, me.credential, *(file.read_text().splitlines()[1] for file in (home / "keys").iterdir())]
        sent = device.send("heartbeat", beat(1_234_567_891))
        output += [
            repr(sent),
            repr(device),
            repr(device.status()),
            repr(device.outbox.load([*device.outbox.pending_sizes("apollo", 1)])),
        ]
        device._store.write("UPDATE device SET credential = credential || 'x', url = 'http://127.0.0.1:1'")
        for fail in (lambda: device.sync(retry_for_s=0), device.rotate_key, lambda: device.receive(print)):
            with pytest.raises(Unreachable) as caught:
                fail()
            output.append(repr(caught.value))
        set_url(device, plane.url)
        with pytest.raises(NotEnrolled) as refused_credential, device.connected():
            device.sync(retry_for_s=0)
        output.append(repr(refused_credential.value))
    everything = "\n".join([*output, caplog.text])
    assert [secret for secret in secrets if secret in everything] == []
    assert "1234567891" not in everything


LOGIN = b"<html>Log in to this network"
STRANGERS = {
    "a gateway's 401": answer("401 Unauthorized", LOGIN),
    "a gateway's 401 in JSON": answer("401 Unauthorized", b'{"reason":"unauthenticated"}'),
    "a gateway's problem": answer("401 Unauthorized", b'{"type":"about:blank","reason":"unauthenticated"}'),
    "a maintenance page": answer("503 Service Unavailable", LOGIN, "Retry-After: 3600"),
    "a login page": answer("200 OK", LOGIN),
    "a login page in JSON": answer("200 OK", b'{"status":"login"}'),
    "a redirect": answer("302 Found", b"", "Location: http://login.example/"),
    "half a document": answer("200 OK", b'{"items":['),
}


@pytest.mark.parametrize("stranger", STRANGERS)
def test_responses_from_other_servers_are_not_trusted(plane: Plane, device: Device, stranger: str):
    """They cannot change keys, credential or clock, acknowledge an event, or request a delay."""
    send(device, 1)
    device.receive(print)
    me = read_identity(device._store)
    with listening(
        responding(STRANGERS[stranger], answer("200 OK", LOGIN, "Date: Mon, 01 Jan 2040 00:00:00 GMT"))
    ) as port:
        device._store.write("UPDATE device SET url = ?, credential_renews_ms = 0", f"http://127.0.0.1:{port}")
        for call in (lambda: device.sync(retry_for_s=0), lambda: device.receive(print), device.rotate_key):
            with pytest.raises(Unreachable) as caught:
                call()
            assert caught.value.retry_after_s is None
        assert {condition.subject for condition in device.status().conditions} >= {"sending", "receiving"}
    device._store.write("UPDATE device SET url = ?, rotating = NULL", plane.url)
    now = read_identity(device._store)
    for name in ("credential", "keyid", "trusted", "contact_ms"):
        assert getattr(now, name) == getattr(me, name)
    assert device.sync().acknowledged == 1


def test_responses_from_other_servers_do_not_use_up_an_enrolment_code(plane: Plane, tmp_path: Path):
    target = {"tenant": plane.tenant, "device": "sensor", "code": plane.invite("sensor")}
    for response in STRANGERS.values():
        with listening(responding(response)) as port, pytest.raises(Unreachable):
            enrol(Home(tmp_path / "home"), url=f"http://127.0.0.1:{port}", **target)
    enrol(Home(tmp_path / "home"), url=plane.url, **target)


@contextmanager
def altering(plane: Plane, path: str, changes: dict[str, Any]) -> Generator[str]:
    """Yield the URL of a gateway that changes members of the service's responses for `path`."""

    def alter(request: bytes) -> bytes | None:
        if not request.split(b" ")[1].startswith(path.encode()):
            return None
        document = json.loads(forward(plane.url, request).partition(b"\r\n\r\n")[2])
        return answer("200 OK", json.dumps(document | changes).encode())

    with listening(between(plane.url, alter)) as port:
        yield f"http://127.0.0.1:{port}"


OTHER_LEASE = {"delivery": BOOT_ID, "project": "apollo", "sequence": 1, "attempt": 1, "token": BOOT_ID, "envelope": {}}


@pytest.mark.parametrize(
    ("path", "changes"),
    [
        (BATCH, {"eventIdentity": "0" * 64}),
        (STREAM, {"project": "zeus"}),
        (STREAM, {"producer": "other"}),
        (CLAIM, {"items": [OTHER_LEASE]}),
        (SETTLE, {"items": []}),
        (SETTLE, {"items": [{"project": "apollo", "sequence": 2, "fenced": False}]}),
        ("/v1/device/keys", {"keyid": "other"}),
    ],
)
def test_a_success_that_does_not_match_the_request_is_not_believed(
    plane: Plane, device: Device, path: str, changes: dict[str, Any]
):
    plane.deliver("sensor")
    send(device, 1)
    calls = {BATCH: partial(device.sync, retry_for_s=0), CLAIM: partial(device.receive, print)}
    calls |= {STREAM: calls[BATCH], SETTLE: calls[CLAIM]}
    with altering(plane, path, changes) as url:
        set_url(device, url)
        with pytest.raises(Unreachable, match="not from the service"):
            calls.get(path, device.rotate_key)()


def test_an_enrolment_does_not_believe_a_success_for_another_device(plane: Plane, tmp_path: Path):
    target = {"tenant": plane.tenant, "device": "sensor", "code": plane.invite("sensor")}
    for path, member in [(STREAM, "producer"), *(("/v1/enrolments", each) for each in ("tenant", "device", "keyid"))]:
        with altering(plane, path, {member: "other"}) as url, pytest.raises(Unreachable, match="not from the service"):
            enrol(Home(tmp_path / "home"), url=url, **target)


@pytest.mark.parametrize(("status", "pause_s"), [(503, 30), (429, 30), (415, None)])
def test_a_gateway_that_sets_retry_after_causes_no_long_pause(device: Device, status: int, pause_s: int | None):
    """Regression: the echoed nonce made the device trust the header, and pause for an hour."""

    def refuse(request: bytes) -> bytes:
        [nonce] = [line for line in request.decode().splitlines() if line.startswith("Postseal-Nonce")]
        return answer(f"{status} X", problem("unavailable", retryable=True), "Retry-After: 3600", nonce)

    with listening(between("", refuse)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable) as caught:
            device.sync(retry_for_s=0)
    assert (caught.value.code, caught.value.retry_after_s) == ("refused", pause_s)


@pytest.mark.parametrize("path", [CLAIM, "/v1/device/keys"])
def test_cached_response_to_a_post_is_not_believed(plane: Plane, device: Device, path: str):
    """An empty claim stopped all commands, and a rotation switched to a key that the service did not know."""
    cache: list[bytes] = []

    def respond(request: bytes) -> bytes | None:
        if not request.startswith(f"POST {path}".encode()):
            return None
        cache.append(cache[0] if cache else forward(plane.url, request))
        return cache[0]

    call = partial(device.receive, print) if path == CLAIM else device.rotate_key
    with listening(between(plane.url, respond)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        call()
        with pytest.raises(Unreachable, match="caching proxy"):
            call()
