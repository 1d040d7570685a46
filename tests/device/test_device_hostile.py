"""A faulty or hostile service cannot make a device lose an event or loop forever."""

import json
import logging
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hostile import answer, listening, problem, read_request, saying
from plane import Plane, beat

from postseal.device import Device, DeviceError, NotEnrolled, Unreachable
from postseal.device.enrolment import enrol
from postseal.device.home import Home
from postseal.wire.envelope import unwrap

LARGEST = 2**53 - 1
BATCH, STREAM, CLAIM = "/v1/envelopes/batch", "/v1/projects/apollo/streams/sensor", "/v1/deliveries/claim"

Line = Callable[[int, int], dict[str, Any]]
"""What is said of an event, by its sequence and how many requests came before."""


def standing(**changes: Any) -> dict[str, Any]:
    """A stream of which nothing is known."""
    return {"replayFloor": 0, "contiguousThrough": 0, "highest": 0, "missing": []} | changes


class Impostor:
    """A fake service that returns `line` for each event and `stream` for the device's stream."""

    def __init__(self, line: Line, stream: dict[str, Any] | None = None) -> None:
        self.asked: Counter[str] = Counter()
        self._line = line
        self._stream = stream or standing()

    def talk(self, connection: socket.socket) -> None:
        """Respond to each request."""
        while request := read_request(connection):
            path = request.split(b" ")[1].decode()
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
    with listening(impostor.talk) as port:
        with device._store.transaction() as database:
            database.execute("UPDATE device SET url = ?", [f"http://127.0.0.1:{port}"])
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
def test_invalid_acknowledgements_cause_no_loss_or_endless_retries(device: Device, line: Line) -> None:
    sent = {device.send("heartbeat", beat(n)).event_id for n in range(1, 4)}
    impostor = Impostor(line)
    against(device, impostor)
    assert impostor.asked[BATCH] <= 10
    assert sum(impostor.asked.values()) <= 20
    assert len(device.outbox.entries("pending")) == len(sent)


def test_oscillating_cursors_cause_bounded_resends(device: Device) -> None:
    for number in range(1, 250):
        device.send("heartbeat", beat(number))
    back = Impostor(lambda sequence, count: {"outcome": "accepted", "contiguousThrough": sequence * (count % 2)})
    against(device, back)
    assert back.asked[BATCH] <= 10


@pytest.mark.parametrize(
    "stream",
    [
        standing(highest=LARGEST, replayFloor=0),
        standing(highest=2**60),
        standing(highest="x"),
        standing(missing=[{"from": 1, "to": LARGEST}], highest=0),
        standing(missing=[{"from": 9, "to": 2}] * 1000, highest=0),
    ],
)
def test_impossible_stream_state_neither_loses_events_nor_fills_the_disk(
    device: Device, stream: dict[str, Any]
) -> None:
    device.send("heartbeat", beat(1))
    against(device, Impostor(lambda _sequence, _count: refused("unavailable", retryable=True), stream))
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("pending", limit=1000)] == [1]


def test_device_stops_rejecting_events_when_a_heartbeat_is_refused_too(plane: Plane, device: Device) -> None:
    """The stored reason is truncated and free of terminal control characters."""
    for number in range(1, 350):
        device.send("heartbeat", beat(number))
    against(device, Impostor(lambda _sequence, _count: refused("payload_invalid", detail="\x1b[2J" + "x" * 999)))
    status = device.status()
    assert {entry.detail for entry in device.outbox.entries("rejected")} == {"[2J" + "x" * 196}
    assert 0 < status.rejected <= 100
    assert status.streams[0].blocked == "payload_invalid"
    with device._store.transaction() as database:
        database.execute("UPDATE device SET url = ?", [plane.url])
    for entry in device.outbox.entries("rejected"):
        device.outbox.retry(entry.number)
    device.sync()
    numbers = [event["data"]["uptimeMs"] for event in plane.retained("sensor").values()]
    assert sorted(number for number in numbers if number) == list(range(1, 350))


def test_logs_errors_and_reprs_contain_no_secrets(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    home, told = tmp_path / "home", list[str]()
    code = plane.invite("sensor")
    plane.enrol(home, "other")
    with Device(home) as device:
        me = device.status().identity
        secrets = [code, me.credential, *(file.read_text().splitlines()[1] for file in (home / "keys").iterdir())]
        sent = device.send("heartbeat", beat(1_234_567_891))
        told += [repr(sent), repr(device), repr(device.status()), repr(device.outbox.pending("apollo", 1))]
        with device._store.transaction() as database:
            database.execute("UPDATE device SET credential = credential || 'x', url = 'http://127.0.0.1:1'")
        for fail in (lambda: device.sync(retry_for_s=0), device.rotate_key, lambda: device.receive(print)):
            with pytest.raises(Unreachable) as caught:
                fail()
            told.append(repr(caught.value))
        with device._store.transaction() as database:
            database.execute("UPDATE device SET url = ?", [plane.url])
        with pytest.raises(NotEnrolled) as refused_credential, device.connected():
            device.sync(retry_for_s=0)
        told.append(repr(refused_credential.value))
    everything = "\n".join([*told, caplog.text])
    assert "asks" not in everything
    assert [secret for secret in secrets if secret in everything] == []
    assert "1234567891" not in everything


LOGIN = b"<html>Log in to this network"
STRANGERS = {
    "a gateway's 401": answer("401 Unauthorized", LOGIN),
    "a gateway's 401 in JSON": answer("401 Unauthorized", b'{"reason":"unauthenticated"}'),
    "a maintenance page": answer("503 Service Unavailable", LOGIN, "Retry-After: 3600"),
    "a login page": answer("200 OK", LOGIN),
    "a login page in JSON": answer("200 OK", b'{"status":"login"}'),
    "a redirect": answer("302 Found", b"", "Location: http://login.example/"),
    "half a document": answer("200 OK", b'{"items":['),
}


@pytest.mark.parametrize("stranger", STRANGERS)
def test_responses_from_other_servers_are_not_trusted(plane: Plane, device: Device, stranger: str) -> None:
    """They cannot change keys, credential or clock, acknowledge an event, or request a delay."""
    device.send("heartbeat", beat(1))
    device.receive(print)
    me = device.status().identity
    with listening(saying(STRANGERS[stranger], answer("200 OK", LOGIN, "Date: Mon, 01 Jan 2040 00:00:00 GMT"))) as port:
        with device._store.transaction() as database:
            database.execute("UPDATE device SET url = ?, credential_renews_ms = 0", [f"http://127.0.0.1:{port}"])
        for call in (lambda: device.sync(retry_for_s=0), lambda: device.receive(print), device.rotate_key):
            with pytest.raises(Unreachable) as caught:
                call()
            assert caught.value.retry_after_s is None
        assert {condition.subject for condition in device.status().conditions} >= {"sending", "receiving"}
    with device._store.transaction() as database:
        database.execute("UPDATE device SET url = ?, rotating = NULL", [plane.url])
    now = device.status().identity
    assert (now.credential, now.keyid, now.trusted, now.contact_ms) == (
        me.credential,
        me.keyid,
        me.trusted,
        me.contact_ms,
    )
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize("stranger", STRANGERS)
def test_responses_from_other_servers_do_not_use_up_an_enrolment_code(
    plane: Plane, tmp_path: Path, stranger: str
) -> None:
    home = Home(tmp_path / "home")
    code = plane.invite("sensor")

    def enrol_at(url: str) -> None:
        enrol(home, url=url, tenant=plane.tenant, device="sensor", code=code)

    with listening(saying(STRANGERS[stranger])) as port, pytest.raises(Unreachable):
        enrol_at(f"http://127.0.0.1:{port}")
    enrol_at(plane.url)
    with Device(home.root) as device:
        assert device.sync().pending == 0
