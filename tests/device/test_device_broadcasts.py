"""Broadcasts to real devices, and their results."""

from pathlib import Path

import pytest
from commanding import credential, echo, send
from plane import PROJECT, Plane, beat

from postseal.consumer import Commands
from postseal.delivery.destinations import DestinationName, delete_destination
from postseal.device import Device


def test_broadcasts_replace_and_return_results_by_device(plane: Plane, device: Device, commands: Commands):
    first = commands.send_many(["sensor"], "heartbeat", beat(1), replace_key="config")
    second = commands.send_all("heartbeat", beat(2), replace_key="config", expires_in=3600)
    send(commands, 3)  # No worker runs here. A later command has the broadcasts signed first.
    device.receive(echo, wait_s=30)
    assert commands.results(first)["sensor"].state == "replaced"
    assert commands.results(second)["sensor"].value == {"number": 2}


@pytest.mark.parametrize("later_key", [None, "config"])
def test_a_broadcast_that_expires_unsigned_replaces_only_earlier_commands(
    plane: Plane, device: Device, commands: Commands, later_key: str | None
):
    """The broadcast was refused as expired, and the device ran the command that it should have replaced."""
    earlier = send(commands, 1, replace_key="config")
    broadcast = commands.send_all("heartbeat", beat(2), replace_key="config", expires_in=600)
    plane.query("UPDATE broadcasts SET created_at = created_at - interval '1 hour' WHERE tenant = %s RETURNING 1")
    later = send(commands, 3, replace_key=later_key)  # This signs the broadcast.
    assert device.receive(echo, wait_s=30).handled == 1
    statuses = commands.status(earlier), commands.results(broadcast)["sensor"], commands.status(later, wait_s=30)
    assert [each.state for each in statuses] == ["replaced", "expired", "succeeded"]


def test_a_cancelled_broadcast_does_not_run(device: Device, commands: Commands):
    broadcast = commands.send_all("heartbeat", beat(1))
    commands.cancel_all(broadcast)
    send(commands, 2)
    assert device.receive(echo, wait_s=30).handled == 1
    status = commands.results(broadcast)["sensor"]
    assert (status.state, status.code) == ("cancelled", None)


def test_results_do_not_wait_for_a_refused_device(device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch):
    broadcast = commands.send_many(["sensor", "nobody"], "heartbeat", beat(1))
    send(commands, 2)  # This signs the broadcast.
    device.receive(echo, wait_s=30)
    monkeypatch.setattr(commands._closed, "wait", lambda _: pytest.fail("the client waits"))
    assert list(commands.results(broadcast, wait_s=3600)) == ["sensor", "nobody"]


def test_broadcast_results_name_refused_devices(device: Device, commands: Commands):
    send(commands, 1, idempotency_key="used")
    device.receive(echo)
    broadcast = commands.send_many(["sensor", "nobody"], "heartbeat", beat(2), idempotency_key="used")
    send(commands, 3)  # Has the broadcast signed.
    assert {name: (each.state, each.code) for name, each in commands.results(broadcast).items()} == {
        "sensor": ("refused", "idempotency_conflict"),
        "nobody": ("refused", "destination_unknown"),
    }


def test_broadcast_results_omit_other_devices_with_the_same_key(
    plane: Plane, device: Device, commands: Commands, tmp_path: Path
):
    plane.enrol(tmp_path / "canary", "canary")
    send(commands, 1, "canary", idempotency_key="rollout")
    broadcast = commands.send_many(["sensor"], "heartbeat", beat(1), idempotency_key="rollout")
    send(commands, 2)  # This signs the broadcast.
    device.receive(echo, wait_s=30)
    assert list(commands.results(broadcast, wait_s=0)) == ["sensor"]


@pytest.mark.usefixtures("device")
def test_broadcast_results_omit_a_later_device_with_the_same_key(plane: Plane, commands: Commands, tmp_path: Path):
    broadcast = commands.send_all("heartbeat", beat(1), idempotency_key="rollout")
    plane.enrol(tmp_path / "later", "later")
    send(commands, 2, "later", idempotency_key="rollout")
    send(commands, 3)  # This signs the broadcast.
    assert list(commands.results(broadcast, wait_s=0)) == ["sensor"]


def test_broadcast_to_all_skips_a_device_that_left_the_project(service: Plane, tmp_path: Path):
    plane = service.with_tenant(PROJECT, "gemini")
    plane.enrol(tmp_path / "home", "sensor")
    with Commands(plane.url, credential(plane), PROJECT) as commands:
        for project in ("gemini", PROJECT):
            plane.enrol(tmp_path / "home", "sensor", project, adds_key=True)
            commands.send_all("heartbeat", beat(1))
    assert plane.query("SELECT devices FROM broadcasts WHERE tenant = %s ORDER BY number") == [(0,), (1,)]


@pytest.mark.usefixtures("device")
def test_a_broadcast_and_its_repeat_name_unknown_devices(commands: Commands, caplog: pytest.LogCaptureFixture):
    for _ in range(2):
        assert commands.send_many(["sensor", "snesor"], "heartbeat", beat(1), idempotency_key="k").unknown == (
            "snesor",
        )
    assert "such as snesor" in caplog.text


@pytest.mark.usefixtures("device")
def test_a_broadcast_to_all_warns_of_a_device_without_a_destination(
    plane: Plane, commands: Commands, caplog: pytest.LogCaptureFixture
):
    plane.operate(delete_destination, DestinationName(PROJECT, "sensor"))
    sent = commands.send_all("heartbeat", beat(1))
    assert "such as sensor" in caplog.text
    assert commands.results(sent)["sensor"].code == "destination_unknown"
