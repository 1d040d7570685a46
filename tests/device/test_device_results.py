"""A command whose handler has finished does not run again, even if its result is lost."""

import sqlite3
from contextlib import suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from plane import Opened, Plane

from postseal.device import Command, Device
from postseal.device.receiving import commands, receive


@pytest.fixture(autouse=True)
def lost_settlements(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the service offer each command again."""
    monkeypatch.setattr(receive.Settlements, "add", Mock())


@pytest.mark.parametrize("error", [sqlite3.InternalError, KeyboardInterrupt])
def test_a_result_survives_an_unexpected_error(
    plane: Plane, home: Path, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch, error: type[Exception]
):
    plane.deliver("sensor")
    monkeypatch.setattr(device.outbox, "write_result", Mock(side_effect=error))
    with suppress(error):
        device.receive(lambda _command: {"run": 1})
    plane.make_due()
    assert opened(home).receive(print).duplicates == 1
    assert [entry.data["value"] for entry in device.outbox.entries("acknowledged")] == [{"run": 1}]


@pytest.mark.usefixtures("late_results")
def test_an_invalid_result_is_replaced_and_leaves_no_gap(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(commands, "_describe_value", Mock(return_value={"value": "not an object"}))
    plane.deliver("sensor")
    device.receive(print)
    plane.make_due()
    assert device.receive(print).duplicates == 1
    assert [(entry.sequence, entry.data["code"]) for entry in device.outbox.entries("acknowledged")] == [
        (1, "result_lost")
    ]


def test_a_command_is_recorded_even_if_its_project_has_no_stream(plane: Plane, device: Device):
    def lose_stream(_command: Command) -> None:
        device._store.write("DELETE FROM streams")

    plane.deliver("sensor")
    device.receive(lose_stream)
    plane.make_due()
    assert device.receive(print).duplicates == 1
