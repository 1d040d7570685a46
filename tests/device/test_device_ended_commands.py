"""Commands that end early: by retirement, expiry, cancellation or replacement."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from commanding import echo, send, states
from plane import PROJECT, Plane, beat

from postseal.consumer import CommandFailed, Commands, CommandTimeout, Refused
from postseal.delivery.broadcasts import OneBroadcast, show_broadcast
from postseal.delivery.dead_letters import RedriveAll, RedriveOne, redrive, redrive_all
from postseal.delivery.deliveries import TenantDelivery, show_delivery
from postseal.delivery.destinations import delete_destination
from postseal.delivery.pending import EXPIRE_LISTED, end_listed
from postseal.device import Command, Device, Reject
from postseal.errors import AdminError
from postseal.registry.fields import Request
from postseal.registry.operation import Operator


def settle_expired(plane: Plane) -> None:
    """Do what a worker does every few seconds."""
    keys = plane.query("SELECT stream, sequence FROM queue WHERE tenant = %s")

    async def expire(operator: Operator) -> None:
        await end_listed(operator.connection, EXPIRE_LISTED, plane.tenant, keys)

    plane.operate(lambda operator, _: operator.transact(expire), Request())


def set_clock_back(plane: Plane) -> None:
    """Move the stored times forward instead. A constant was not read from the clock, so it stays."""
    plane.query(
        "UPDATE deliveries SET signed_at = signed_at + '2 h', expires_at = expires_at + '2 h' WHERE tenant = %s"
    )
    plane.query("UPDATE queue SET expires_at = expires_at + '2 h' WHERE tenant = %s AND expires_at > 'epoch'")


def test_retirement_ends_the_wait_for_a_result(plane: Plane, device: Device, commands: Commands):
    answered = send(commands)
    device.receive(echo)
    delivered = send(commands, 2)
    device._workers.receiver.receive({"heartbeat": echo}, wait_s=0, stop=threading.Event())  # This does not sync.
    pending = send(commands, 3)
    plane.retire("sensor")
    assert commands.result(answered) == {"number": 1}
    for command, state in ((delivered, "delivered"), (pending, "cancelled")):
        with pytest.raises(CommandFailed, match=f"is {state}: device_retired"):
            commands.result(command, wait_s=0)
    with pytest.raises(CommandFailed, match="has handled it, but its result is not available"):
        commands.result(delivered, wait_s=0)
    plane.operate(delete_destination, delete_destination.request_type(PROJECT, "sensor"))
    assert commands.status(delivered).done


def test_the_wait_for_a_lost_result_ends_after_three_days(plane: Plane, device: Device, commands: Commands):
    """A result that was lost with the device's home kept the sender waiting until the device was retired."""
    command = send(commands)
    device._workers.receiver.receive({"heartbeat": echo}, wait_s=0, stop=threading.Event())  # This does not sync.
    plane.query("UPDATE settlements SET settled_at = now() - interval '71 hours' WHERE tenant = %s")
    assert not commands.status(command).done
    plane.query("UPDATE settlements SET settled_at = now() - interval '73 hours' WHERE tenant = %s")
    with pytest.raises(CommandFailed, match=r"is delivered: result_overdue\. The device has handled it") as raised:
        commands.result(command, wait_s=0)
    assert raised.value.may_have_run
    device.sync()
    assert (commands.result(command), commands.status(command).code) == ({"number": 1}, None)


def test_retirement_settles_the_commands_that_it_reports_as_done(plane: Plane, device: Device, commands: Commands):
    """They stayed queued, so a concurrent claim, an expiry or a redrive could change their outcome."""
    dead = send(commands)
    device.receive({})
    send(commands, 2)
    plane.retire("sensor")
    result = plane.operate(redrive_all, RedriveAll())
    assert (result.redriven, result.skipped) == (0, 1)
    assert plane.query("SELECT FROM queue WHERE tenant = %s") == []
    assert states(plane) == ["rejected", "cancelled"]
    with pytest.raises(AdminError, match="its device is retired"):
        plane.operate(redrive, RedriveOne(PROJECT, dead))


@pytest.mark.usefixtures("device")
def test_a_broadcast_counts_a_retired_device_as_cancelled(plane: Plane, commands: Commands):
    broadcast = commands.send_all("heartbeat", beat(1))
    send(commands, 2)  # This signs the broadcast.
    plane.retire("sensor")
    shown = plane.operate(show_broadcast, OneBroadcast(PROJECT, broadcast.broadcast))
    assert {state: count for state, count in shown.states.items() if count} == {"cancelled": 1}


def test_a_broadcast_counts_replaced_and_rejected_commands(plane: Plane, device: Device, commands: Commands):
    def reject(_: object) -> None:
        raise Reject("busy")

    sent = [commands.send_all("heartbeat", beat(number), replace_key="config") for number in (1, 2)]
    send(commands, 3)  # This signs the broadcasts.
    device.receive(reject, wait_s=30)
    for each, expected in zip(sent, ("replaced", "rejected"), strict=True):
        shown = plane.operate(show_broadcast, OneBroadcast(PROJECT, each.broadcast))
        assert {state: count for state, count in shown.states.items() if count} == {expected: 1}


@pytest.mark.usefixtures("device")
def test_an_interrupted_retirement_can_be_repeated(plane: Plane, commands: Commands, monkeypatch: pytest.MonkeyPatch):
    cancelled, *queued = (send(commands, number) for number in range(3))
    commands.cancel(cancelled)
    with monkeypatch.context() as patch, suppress(ConnectionAbortedError):
        patch.setattr("postseal.delivery.pending.cancel", Mock(side_effect=ConnectionAbortedError))
        plane.retire("sensor")
    assert not commands.status(queued[0]).done  # A claim from before the retirement could still lease it.
    monkeypatch.setattr("postseal.delivery.pending.MAX_STEP_ROWS", 1)
    plane.retire("sensor")
    assert [commands.status(each).code for each in (cancelled, *queued)] == [None, "device_retired", "device_retired"]


@pytest.mark.usefixtures("device")
def test_cancelling_an_expired_command_settles_it(plane: Plane, commands: Commands):
    """Regression: the refusal reported `expired` and rolled the settlement back."""
    command = send(commands, expires_in=60)
    for table in ("deliveries", "queue"):
        plane.query(f"UPDATE {table} SET expires_at = now() WHERE tenant = %s")  # noqa: S608
    commands.cancel(command)
    set_clock_back(plane)
    assert states(plane) == ["expired"]


@pytest.mark.usefixtures("device")
def test_a_timeout_says_to_enable_a_disabled_destination(plane: Plane, commands: Commands):
    command = send(commands)
    plane.query("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE tenant = %s")
    with pytest.raises(CommandTimeout, match="ask an operator to enable"):
        commands.result(command, wait_s=0)


@pytest.mark.usefixtures("device")
def test_cancelling_a_replaced_command_returns_its_status(commands: Commands):
    """Regression: once the command was settled, a refusal called it expired and warned of an earlier attempt."""
    replaced, successor = send(commands, replace_key="a"), send(commands, replace_key="a")
    for _ in range(2):
        status = commands.cancel(replaced)
        assert (status.state, status.may_have_run) == ("replaced", False)
    assert commands.status(successor).state == "pending"


def test_expired_and_cancelled_commands_are_skipped(plane: Plane, device: Device, commands: Commands):
    expiring, cancelled, _ = send(commands, expires_in=60, replace_key="a"), send(commands), send(commands)
    with pytest.raises(CommandTimeout, match="may still run") as raised:
        commands.result(cancelled, wait_s=0)
    commands.cancel(raised.value.command)
    for table in ("deliveries", "queue"):
        plane.query(f"UPDATE {table} SET expires_at = now() WHERE tenant = %s AND sequence = 1")  # noqa: S608
    assert states(plane)[0] == "pending"  # The clock could still go back.
    assert commands.status(expiring).done
    assert states(plane)[0] == "expired"
    with pytest.raises(CommandFailed, match="is expired"):
        commands.result(expiring)
    send(commands, replace_key="a")
    assert device.receive(echo, wait_s=30).handled == 2
    assert states(plane) == ["expired", "cancelled", "succeeded", "succeeded"]


@pytest.mark.parametrize("state", ["cancelled", "expired", "replaced"])
def test_command_that_ends_while_its_handler_outlasts_the_lease_may_have_run(
    plane: Plane, device: Device, commands: Commands, state: str
):
    command, unclaimed = send(commands, replace_key="a"), send(commands)

    def explain() -> str:
        return str(plane.operate(show_delivery, TenantDelivery(command)).why)

    def outlast(_command: Command) -> None:
        plane.make_due()
        assert "may be running" in explain()
        if state == "cancelled":
            assert commands.cancel(command).may_have_run
        elif state == "expired":
            plane.query("UPDATE queue SET expires_at = now() WHERE tenant = %s AND sequence = 1")
        else:
            commands.cancel(send(commands, replace_key="a"))
        assert commands.status(command).done == (state == "cancelled")  # The lease can still be settled.
        settle_expired(plane)
        assert "may be running" in explain()
        with pytest.raises(CommandFailed, match=f"is {state}.*may be running") as raised:
            commands.result(command, wait_s=0)
        assert raised.value.may_have_run
        assert not commands.cancel(unclaimed).may_have_run

    assert device.receive(outlast).handled == 1
    assert commands.status(command).state == "succeeded"


def test_only_the_newest_command_with_a_key_is_delivered(
    plane: Plane, device: Device, commands: Commands, tmp_path: Path
):
    plane.enrol(tmp_path / "other", "other")
    send(commands, device="other", replace_key="config")
    send(commands, replace_key="config", idempotency_key="config:1")
    with ThreadPoolExecutor() as pool:
        list(pool.map(partial(send, commands, replace_key="config"), range(4)))
    send(commands, replace_key="config", idempotency_key="config:1")  # A repeat replaces nothing.
    send(commands, replace_key="firmware")
    set_clock_back(plane)
    assert states(plane) == ["pending", *["replaced"] * 4, "pending", "pending"]
    assert device.receive(echo, wait_s=30).handled == 2
    assert states(plane) == ["pending", *["replaced"] * 4, "succeeded", "succeeded"]


@pytest.mark.parametrize("state", ["succeeded", "replaced"])
def test_command_replaced_in_flight_may_finish_but_is_not_retried(
    plane: Plane, device: Device, commands: Commands, state: str
):
    def handle(command: Command) -> None:
        if command.sequence == 1:
            send(commands, replace_key="config")
            set_clock_back(plane)
            assert states(plane) == ["delivering", "pending"]
            assert state == "succeeded"

    send(commands, replace_key="config")
    device.receive(handle)
    if states(plane)[-1] == "pending":
        device.receive(handle, wait_s=30)
    assert states(plane) == [state, "succeeded"]


def test_full_destination_accepts_only_replacements(plane: Plane, device: Device, commands: Commands):
    send(commands, replace_key="settled")
    device.receive(echo)
    plane.query("UPDATE destinations SET max_pending = 1 WHERE tenant = %s")
    send(commands, replace_key="config")
    commands.send_all("heartbeat", beat(1), replace_key="config")
    send(commands, replace_key="config")
    for key in (None, "new", "settled"):
        with pytest.raises(Refused, match="destination_full"):  # Unavailable would stop the caller for all devices.
            send(commands, replace_key=key)
    assert states(plane) == ["succeeded", "replaced", "replaced", "pending"]


def test_redrive_does_not_undo_a_newer_command_with_the_same_key(plane: Plane, device: Device, commands: Commands):
    for key in ("config", "firmware"):
        plane.deliver("sensor", replace_key=key, attempt_limit=1)
        device.receive(lambda _: 1 / 0)
    send(commands, replace_key="config")
    device.receive(echo)
    set_clock_back(plane)
    assert plane.operate(redrive_all, RedriveAll()).expired == 1
    device.receive(lambda _: None, wait_s=30)
    assert states(plane) == ["replaced", "succeeded", "succeeded"]
