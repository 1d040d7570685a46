"""Numbers, text and large payloads of a tenant's own kinds, between a device and the service."""

import json
from pathlib import Path
from typing import Any

import pytest
from hostile import answer, between, forward, listening
from plane import PROJECT, Opened, Plane, send, set_url

from postseal.device import Device, Event
from postseal.device.sending import outbox, sync
from postseal.errors import DeviceError, EventInvalid, Unreachable
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.kinds import NewKind, put_kind

KIND = "acme.reading"


def define(plane: Plane) -> None:
    """Give the tenant a kind with a number and a long text, both optional."""
    schema = infer_schema([{"kind": KIND, "celsius": 0.5}, {"kind": KIND, "log": "x" * 200_000}])
    plane.operate(put_kind, NewKind(schema))


def readings(plane: Plane, member: str) -> list[Any]:
    """Return one member of the stored readings, by sequence."""
    return [each["data"][member] for each in plane.retained("sensor").values() if each["data"]["kind"] == KIND]


def test_events_of_an_unknown_kind_wait_and_then_arrive_once_in_order(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sync, "KINDS_INTERVAL_S", 0)
    monkeypatch.setattr(outbox, "STEP_BYTES", 10_000)
    define(plane.with_tenant())
    values = [21.5, 21.0, 1e-7, 2.0**68, -1e300]
    for key, value in enumerate(values):
        device.send(KIND, {"celsius": value}, idempotency_key=str(key))
    device.send("acme.later", {})
    send(device, 7)
    for _ in range(3):
        device.sync()
    assert plane.numbers("sensor") == [0] * 6 + [7]
    assert device.send(KIND, {"celsius": 2.0**68}, idempotency_key="3").again

    define(plane)
    assert device.sync().acknowledged == 5
    assert list(map(float, readings(plane, "celsius"))) == values
    assert plane.cursor("sensor") == (12, 12)
    assert device.outbox.unknown_kinds() == {"acme.later"}


def test_events_of_a_new_kind_wait_until_the_device_returns_to_their_project(
    service: Plane, tmp_path: Path, opened: Opened
):
    (plane := service.with_tenant(PROJECT, "zeus")).enrol(home := tmp_path / "home", "sensor", PROJECT, "zeus")
    device = opened(home)
    for project in (PROJECT, "zeus"):
        device.send(KIND, {}, project=project)
    device.sync()
    plane.enrol(home, "sensor", PROJECT, adds_key=True)
    define(plane)
    assert opened(home).sync().acknowledged == 1
    assert [entry.project for entry in device.outbox.entries("rejected")] == ["zeus"]
    assert device.outbox.unknown_kinds() == set()
    with pytest.raises(DeviceError, match="zeus, which this device has left"):
        device.outbox.retry(device.outbox.entries("rejected")[0].number)

    plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
    assert opened(home).sync().acknowledged == 1


def test_a_refusal_keeps_the_reason_of_a_newer_service(plane: Plane, device: Device):
    def rename_reason(request: bytes) -> bytes:
        return forward(plane.url, request.replace(b"gzip", b"none")).replace(b"payload_invalid", b"quota_exhausted")

    define(plane)
    device.send(KIND, {"celsius": "warm"})
    with listening(between(plane.url, rename_reason)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.sync().blocked == {PROJECT: "quota_exhausted"}
    assert ["(quota_exhausted)" in each.text for each in device.status().conditions] == [True]


def test_a_sync_fails_if_it_cannot_send_the_events_that_it_has_requeued(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: it reported that nothing was pending."""
    monkeypatch.setattr(sync, "KINDS_INTERVAL_S", 0)
    device.send(KIND, {"celsius": 21.5})
    assert device.sync().rejected == 1
    define(plane)
    gateway = between(plane.url, lambda request: answer("502 Bad Gateway") if b"/batch" in request else None)
    with listening(gateway) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)


def test_a_payload_above_the_service_limit_does_not_stop_the_others(plane: Plane, device: Device):
    define(plane)
    logs = ["ü\n" * 16_000 + str(number) for number in range(30)]
    for log in ["x" * 65_536, "x" * 250_000, *logs]:
        device.send(KIND, {"log": log})
    device.sync()
    assert readings(plane, "log") == logs
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["body_too_large"] * 2


def test_only_the_newest_acknowledged_events_of_all_projects_are_kept(
    service: Plane, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    define(plane := service.with_tenant("apollo", "zeus"))
    plane.enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device = opened(tmp_path / "home")
    for project in ["apollo", "zeus"] * 30:
        device.send(KIND, {"log": "x" * 20_000}, project=project)
    device.sync()
    monkeypatch.setattr(outbox, "RETAINED_BYTES", 1_000_000)
    opened(tmp_path / "home").sync()
    kept = [entry.number for entry in device.outbox.entries("acknowledged")]
    assert 30 <= len(kept) < 50
    assert kept == list(range(61 - len(kept), 61))


def test_a_device_receives_large_commands_with_numbers(plane: Plane, device: Device):
    define(plane)
    data = {"celsius": 21.5, "log": "x" * 260_000}
    plane.deliver("sensor", 2, data={"kind": KIND} | data)
    received: list[Any] = []
    for _ in range(2):
        device.receive(lambda command: received.append(command.data), wait_s=0)
    assert received == [data] * 2


def test_errors_state_the_rule(device: Device):
    with pytest.raises(EventInvalid, match="idempotency_key must have 1 to 128 characters"):
        device.send(KIND, {}, idempotency_key="")
    with pytest.raises(EventInvalid, match="NaN and infinity"):
        device.send(KIND, {"celsius": float("nan")})
    with pytest.raises(EventInvalid, match="a custom kind has a name like"):
        device.send("reading", {})


@pytest.mark.parametrize(("limit", "value"), [("RETAINED_EVENTS", 10), ("RETAINED_BYTES", 500_000)])
def test_a_backlog_does_not_displace_acknowledged_events(
    device: Device, monkeypatch: pytest.MonkeyPatch, limit: str, value: int
):
    monkeypatch.setattr(outbox, limit, value)
    send(device, 1, 2, 3)
    device.sync()
    device.send_all([Event(KIND, {"log": "x" * 30_000})] * 20)
    device.outbox.prune("apollo", 0)
    assert len(device.outbox.entries("acknowledged")) == 3


def test_deeply_nested_data_is_not_stored(device: Device):
    """Regression: the service could not parse the event, so the device blamed a proxy and retried forever."""
    with pytest.raises(EventInvalid, match="more than 64 levels"):
        device.send(KIND, json.loads('{"a":' * 100 + "1" + "}" * 100))


def test_a_misspelled_uuid_is_named_as_a_cause(device: Device):
    with pytest.raises(EventInvalid, match="UUIDs in lower case with hyphens"):
        device.send("acknowledgement", {"ackEventId": "A" * 32, "verdict": "applied"})
