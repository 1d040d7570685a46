"""Commands from the sender's client to the device's handler, and their results back."""

import asyncio
import json
import os
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import Mock
from uuid import uuid4

import msgspec
import pytest
from commanding import credential, echo, lose_commands, send
from hostile import between, forward, listening
from plane import PROJECT, Opened, Plane, beat, run_program, running_plane, set_url

from outgoing import new_destination
from postseal.consumer import AsyncCommands, CommandFailed, CommandRejected, Commands, CommandTimeout, Feed, Refused
from postseal.delivery import commands as commands_module
from postseal.delivery.broadcasts import OneBroadcast, show_broadcast
from postseal.delivery.commands import CommandsQuery, list_commands
from postseal.delivery.dead_letters import RedriveAll, RedriveOne, redrive, redrive_all
from postseal.delivery.deliveries import TenantDelivery, show_delivery
from postseal.delivery.destinations import delete_destination
from postseal.delivery.groups import Groups
from postseal.delivery.pending import EXPIRE_LISTED, end_listed
from postseal.device import Command, Device, DeviceError, Reject, enrolment
from postseal.device.home import Home
from postseal.errors import AdminError
from postseal.registry.authentication import Authenticator, VerifiedIdentity
from postseal.registry.kinds import put_kind
from postseal.registry.operation import Operator, Request
from until import until, until_async


def states(plane: Plane) -> list[str]:
    return [command.state for command in plane.operate(list_commands, CommandsQuery(project=PROJECT)).items]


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


def test_documented_example(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    page = (Path(__file__).parents[2] / "docs/commands.md").read_text()
    [sender] = re.findall(r"```python\n(.*?)```", page, re.DOTALL)
    members = {"kind": {"const": "job.cancel"}, "job": {"type": "integer", "minimum": 1, "maximum": 9}}
    schema = {"type": "object", "additionalProperties": False, "required": list(members), "properties": members}
    plane.operate(put_kind, put_kind.request_type(schema))
    plane.enrol(tmp_path / "home", "agent-1")
    monkeypatch.setenv("POSTSEAL_DEVICE_HOME", str(tmp_path / "home"))
    with Device() as agent, agent.connected({"job.cancel": lambda _: {"progress": 0.4}}):
        exec(sender, {"url": plane.url, "credential": credential(plane)})  # noqa: S102
    assert "{'progress': 0.4}" in capsys.readouterr().out


def test_value_reaches_the_sender_and_the_feed(plane: Plane, device: Device, commands: Commands):
    value = {"z": [None, True, 21.5, 1e-6, 1e21, "\0é"], "kind": "job.done", "a": {"job": 5}}
    with device.connected({"heartbeat": lambda _: value}):
        assert commands.call("sensor", "heartbeat", beat(5), idempotency_key="cancel:5") == value
    command = send(commands, 5, idempotency_key="cancel:5")
    with Feed(plane.url, credential(plane, "consumer"), project=PROJECT, subscription="results") as feed:
        event = next(feed)
    assert (event.device, event.kind) == ("sensor", "command-result")
    assert event.data == {"kind": "command-result", "command": command, "status": "succeeded", "value": value}


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        (["unknown_job", "no job 5"], "unknown_job", "no job 5"),
        (["Not a code"], "rejected", "Not a code"),
        (["long", "\ud800" * 600], "long", "?" * 500),
    ],
    ids=["plain", "no code", "long"],
)
def test_rejection_reaches_the_sender(device: Device, commands: Commands, arguments: list[str], code: str, text: str):
    def reject(_command: Command) -> None:
        raise Reject(*arguments)

    command = send(commands)
    device.receive(reject)
    with pytest.raises(CommandRejected) as raised:
        commands.result(command)
    assert (raised.value.code, raised.value.text) == (code, text)


@pytest.mark.parametrize(("others", "state"), [([], "rejected"), ([OSError()], "pending")])
def test_a_group_of_only_rejections_rejects(device: Device, commands: Commands, others: list[Exception], state: str):
    """Regression: a rejection inside an asyncio.TaskGroup was retried."""

    def reject(_command: Command) -> None:
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [Reject("no")]), *others])

    command = send(commands)
    device.receive(reject)
    assert commands.status(command).state == state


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


def test_rejection_without_a_result_ends_the_wait(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    device._workers.receiver.receive({}, wait_s=0, stop=threading.Event())  # This does not sync.
    plane.query("UPDATE settlements SET settled_at = now() + interval '10 seconds' WHERE tenant = %s")
    assert not commands.status(command).done
    plane.query("UPDATE settlements SET settled_at = now() + interval '1 hour' WHERE tenant = %s")
    assert commands.status(command).done  # The clock was set back.
    plane.query("UPDATE settlements SET settled_at = now() - interval '10 seconds' WHERE tenant = %s")
    assert commands.status(command).done
    with pytest.raises(CommandRejected, match="is rejected: rejected"):
        commands.result(command)
    device.sync()
    assert commands.status(command).code == "unknown_kind"


def test_kind_without_a_handler_is_rejected(device: Device, commands: Commands):
    command = send(commands)
    device.receive({})
    assert commands.status(command).code == "unknown_kind"


def test_unusable_value_does_not_repeat_the_command(device: Device, commands: Commands):
    deep = json.loads('{"a":' * 33 + "1" + "}" * 33)
    for value in (True, deep, {"a": object()}, {"a": "x" * 20_000}, {"a": "\ud800"}, {"a": float("nan")}):
        command = send(commands)
        assert device.receive(lambda _, value=value: value).handled == 1
        status = commands.status(command)
        assert (status.state, status.code, status.value) == ("succeeded", "value_invalid", None)


def test_result_warns_only_of_a_missing_value(device: Device, commands: Commands, caplog: pytest.LogCaptureFixture):
    for value in (None, {"a": float("nan")}):
        command = send(commands)
        device.receive(lambda _, value=value: value)
        assert commands.result(command) is None
        assert ("its value is missing (value_invalid)" in caplog.text) is (value is not None)


def test_failing_command_holds_back_later_ones(plane: Plane, device: Device, commands: Commands):
    *_, last = (send(commands, number) for number in (1, 2, 3))
    seen: list[int] = []

    def handle(command: Command) -> None:
        seen.append(command.sequence)
        assert seen != [1, 2]

    device.receive(handle)
    why = plane.operate(show_delivery, TenantDelivery(last)).why
    assert why is not None
    assert why.sentence == "Waiting until sequence 2 is settled."
    plane.make_due()
    device.receive(handle)
    assert seen == [1, 2, 2, 3]


@pytest.mark.parametrize(("handlers", "state"), [("lambda _: {'job': 5}", "succeeded"), ("{}", "rejected")])
def test_kill_before_the_settlement_keeps_the_result(
    plane: Plane, home: Path, opened: Opened, commands: Commands, *, handlers: str, state: str
):
    command = send(commands)
    kill = "device._workers.receiver._settle = lambda _: os.kill(os.getpid(), signal.SIGKILL)"
    run_program(home, f"device = Device(home)\n{kill}\ndevice.receive({handlers})", -signal.SIGKILL)
    device = opened(home)
    device.sync()
    assert commands.status(command).state == state
    plane.make_due()
    with pytest.raises(Refused, match="has answered"):
        commands.cancel(command)
    assert device.receive(echo).duplicates == 1
    assert plane.states("sensor") == ["delivered" if state == "succeeded" else "dead"]
    assert len(plane.retained("sensor")) == 1


def test_result_of_a_command_that_stops_the_agent_is_sent(device: Device, commands: Commands):
    stop, command = threading.Event(), send(commands)

    def shut_down(_command: Command) -> None:
        stop.set()
        time.sleep(0.3)  # The sending thread must outlast the handler.

    background = device.connected(shut_down)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.device.background.SHUTDOWN_GRACE_S", 40)
        with background:
            assert stop.wait(40)
    assert commands.status(command).state == "succeeded"


def test_a_running_handler_survives_an_enrolment_at_a_tenant_that_was_created_again(
    plane: Plane, home: Path, device: Device, commands: Commands
):
    def handle(_command: Command) -> None:
        plane.query("UPDATE tenants SET created_at = now() WHERE tenant = %s")
        code = plane.invite("sensor", adds_key=True)
        enrolment.enrol(Home(home), url=plane.url, tenant=plane.tenant, device="sensor", code=code, restored=True)

    send(commands)
    device.receive(handle)
    assert plane.states("sensor") == ["delivered"]


@pytest.mark.parametrize("change", ["tenant", "name", "service"])
def test_home_does_not_become_another_device_while_a_handler_runs(
    plane: Plane, home: Path, device: Device, commands: Commands, change: str
):
    target = plane.with_tenant() if change == "tenant" else plane
    name = "second" if change == "name" else "sensor"
    code, command = target.invite(name, adds_key=change == "service"), send(commands)
    init = partial(enrolment.enrol, Home(home), url=plane.url, tenant=target.tenant, device=name, code=code)
    if change == "service":
        plane.query("UPDATE tenants SET created_at = now() WHERE tenant = %s")

    def handle(_command: Command) -> None:
        with suppress(DeviceError):
            init()
            raise Reject("replaced")

    device.receive(handle)
    assert commands.status(command).state == "succeeded"
    init()


def test_enrolling_under_the_same_name_does_not_disturb_a_handler(
    plane: Plane, home: Path, device: Device, commands: Commands
):
    command, url = send(commands), plane.url.replace("127.0.0.1", "localhost")
    device.receive(lambda _: plane.enrol(home, "sensor", adds_key=True, url=url))
    assert commands.status(command).state == "succeeded"


def test_device_cannot_answer_for_another(
    plane: Plane, device: Device, commands: Commands, opened: Opened, tmp_path: Path
):
    plane.enrol(tmp_path / "other", "other")
    other, command = opened(tmp_path / "other"), send(commands)
    key = f"result:{plane.operate(show_delivery, TenantDelivery(command)).event_identity}"
    other.send("command-result", {"command": command, "status": "rejected"}, idempotency_key=key)
    assert other.sync().rejected == 1
    other._store.write("DELETE FROM events WHERE state = 'rejected'")
    other.send("command-result", {"command": str(uuid4()), "status": "rejected"}, idempotency_key=key)
    assert other.sync().rejected == 0
    assert command not in json.dumps(plane.retained("other"))
    assert not commands.status(command).done
    device.receive(echo)
    assert commands.result(command) == {"number": 1}


def test_commands_stay_within_their_project_and_role(service: Plane, tmp_path: Path):
    plane, stranger = service.with_tenant(PROJECT, "gemini"), service.with_tenant()
    plane.enrol(tmp_path / "home", "sensor")
    new_destination(plane.access, "webhook", tenant=plane.tenant)
    with Commands(plane.url, credential(plane), PROJECT) as commands:
        command = send(commands)
        with pytest.raises(Refused, match=r"push destination.*--mode pull"):
            send(commands, device="webhook")
    for secret, project, reason in (
        (credential(stranger), PROJECT, "not_found"),
        (credential(plane, project="gemini"), "gemini", "not_found"),
        (credential(plane, project="gemini"), PROJECT, "not_found"),
        (credential(plane, "consumer"), PROJECT, "role_forbidden"),
    ):
        with Commands(plane.url, secret, project) as other:
            for call in (partial(other.status, command), partial(other.cancel, command), partial(send, other)):
                with pytest.raises(Refused, match=reason):
                    call()


@pytest.mark.usefixtures("device")
def test_device_cannot_join_under_the_name_of_a_push_destination(plane: Plane):
    plane.query("UPDATE destinations SET mode = 'push', url = 'https://example.com' WHERE tenant = %s")
    plane.invite("sensor", adds_key=True)  # A device that is in the project can still replace its key.

    new_destination(plane.access, "webhook", tenant=plane.tenant)
    with pytest.raises(AdminError, match=r"push destination 'webhook'.*destination delete"):
        plane.invite("webhook")
    plane.operate(delete_destination, delete_destination.request_type(PROJECT, "webhook"))
    plane.invite("webhook")


@pytest.mark.usefixtures("device")
def test_cancelling_an_expired_command_settles_it(plane: Plane, commands: Commands):
    """Regression: the refusal reported `expired` and rolled the settlement back."""
    command = send(commands, expires_in=60)
    for table in ("deliveries", "queue"):
        plane.query(f"UPDATE {table} SET expires_at = now() WHERE tenant = %s")  # noqa: S608
    commands.cancel(command)
    set_clock_back(plane)
    assert states(plane) == ["expired"]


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


def test_result_ends_with_its_retention(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    device.receive(echo)
    plane.query("UPDATE payloads SET expires_at = now() WHERE tenant = %s AND delivery IS NULL")
    status = commands.status(command)
    assert (status.state, status.done, status.value) == ("delivered", True, None)


def test_async_calls_share_one_client(plane: Plane, device: Device):
    async def call_all() -> list[Any]:
        async with AsyncCommands(plane.url, credential(plane), PROJECT) as commands:
            return await asyncio.gather(*(commands.call("sensor", "heartbeat", beat(n)) for n in range(4)))

    with device.connected(echo):
        assert asyncio.run(call_all()) == [{"number": n} for n in range(4)]


@pytest.mark.usefixtures("device")
def test_concurrent_status_requests_share_a_transaction(commands: Commands, monkeypatch: pytest.MonkeyPatch):
    """Hundreds of waiting calls each polled in a transaction of their own, which used up the tenant's connections."""
    sent, unknown = [send(commands, number) for number in range(8)], str(uuid4())
    read, submit = commands_module._read, Groups.submit
    submitted, reads = list[object](), list[object]()

    async def count_and_submit(groups: Groups[str, Any], items: list[str]) -> object:
        submitted.append(items)
        return await submit(groups, items)

    async def read_once_all_wait(*arguments: Any) -> object:
        reads.append(arguments)
        await until_async(lambda: max(len(submitted), len(reads)) > len(sent))
        return await read(*arguments)

    monkeypatch.setattr(Groups, "submit", count_and_submit)
    monkeypatch.setattr(commands_module, "_read", read_once_all_wait)
    with ThreadPoolExecutor(len(sent) + 1) as pool:
        missing = pool.submit(commands.status, unknown)
        assert [status.command for status in pool.map(commands.status, sent)] == sent
        with pytest.raises(Refused, match="not_found"):
            missing.result()
    assert len(reads) <= 3  # Two groups, and the unknown command again.


@pytest.mark.usefixtures("device")
def test_a_lost_broadcast_or_command_says_to_send_it_again(commands: Commands):
    lost = msgspec.structs.replace(commands.send_all("heartbeat", beat(1)), broadcast=str(uuid4()))
    with pytest.raises(Refused, match="or a restore, send it again"):
        commands.results(lost)
    with pytest.raises(Refused, match="or a restore, send it again"):
        commands.status(lost.broadcast)


@pytest.mark.usefixtures("device")
def test_a_shared_read_never_crosses_a_tenant_or_project(
    plane: Plane, commands: Commands, monkeypatch: pytest.MonkeyPatch
):
    command, submit, groups = send(commands), Groups.submit, list[object]()

    async def keep_and_submit(each: Groups[str, Any], items: list[str]) -> object:
        groups.append(each)  # The service reuses an object only while it is in use.
        return await submit(each, items)

    monkeypatch.setattr(Groups, "submit", keep_and_submit)
    assert commands.status(command).state == "pending"
    plane.query("INSERT INTO projects VALUES (%s, 'gemini')")
    for other, project in ((plane, "gemini"), (plane.with_tenant(), PROJECT)):
        stranger = Commands(plane.url, credential(other, project=project), project)
        with stranger, pytest.raises(Refused, match="not_found"):
            stranger.status(command)


@pytest.mark.usefixtures("device")
def test_a_call_without_a_long_poll_asks_less_and_less_often(commands: Commands, monkeypatch: pytest.MonkeyPatch):
    """The calls beyond the service's limit on long polls used up the rate limit of their credential."""
    command, pauses = send(commands), [0.0]
    monkeypatch.setattr("postseal.consumer.commands.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.consumer.commands.time", Mock(monotonic=lambda: sum(pauses)))
    monkeypatch.setattr(commands._closed, "wait", pauses.append)
    assert commands.status(command, wait_s=12).state == "pending"
    assert pauses[1:] == [1, 2, 4, 4, 1]


@pytest.mark.usefixtures("device")
def test_a_cancelled_async_wait_stops_polling(plane: Plane, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.consumer.commands.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.consumer.commands.MIN_POLL_S", 0.01)

    async def cancel_wait() -> None:
        async with AsyncCommands(plane.url, credential(plane), PROJECT) as commands:
            command = await commands.send("sensor", "heartbeat", beat(1))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(commands.result(command, wait_s=3_600), 0.05)
            until(lambda: all(thread.name != "postseal" for thread in threading.enumerate()))
            assert (await commands.status(command)).state == "pending"

    asyncio.run(cancel_wait())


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


def test_an_empty_command_id_is_refused_at_once(commands: Commands):
    """`results` gives this id to a device that was refused."""
    for call in (commands.status, commands.cancel):
        with pytest.raises(ValueError, match="id is empty"):
            call("")


@pytest.mark.usefixtures("device")
def test_an_empty_idempotency_key_is_refused(plane: Plane, commands: Commands):
    """A random key in its place would let a repeated call take effect twice."""
    with pytest.raises(ValueError, match="idempotency key"):
        send(commands, idempotency_key="")
    with pytest.raises(ValueError, match="idempotency key"):
        commands.send_all("heartbeat", beat(1), idempotency_key="")
    assert states(plane) == []


@pytest.mark.parametrize(("handlers", "state"), [(echo, "succeeded"), ({}, "rejected")])
def test_command_signed_again_after_a_restore_is_answered_but_not_run(
    plane: Plane, device: Device, commands: Commands, handlers: Any, state: str
):
    def repeat() -> tuple[object, ...]:
        lose_commands(plane)
        command = send(commands, idempotency_key="once")
        duplicates = device.receive(handlers).duplicates
        status = commands.status(command)
        return duplicates, status.state, status.code, status.value

    _, *result = repeat()
    assert repeat() == (1, *result)
    device._store.write("DELETE FROM events")
    assert repeat() == (1, state, "result_lost", None)
    lose_commands(plane)
    send(commands, 2, idempotency_key="once")
    assert device.receive(echo).handled == 1


@pytest.mark.parametrize("old_result", ["pending", "rejected", "acknowledged"])
def test_result_of_an_intent_that_is_signed_again_replaces_the_old_result(
    plane: Plane, device: Device, commands: Commands, old_result: str
):
    """The command keeps its id and gets another identity, so the service refuses the old result."""

    def receive() -> int:
        return device._workers.receiver.receive(echo, wait_s=0, stop=threading.Event()).handled  # This does not sync.

    command = send(commands, idempotency_key="once")
    assert receive() == 1
    if old_result == "acknowledged":  # The service has lost the result, and the device has not noticed yet.
        device._store.write("UPDATE events SET state = 'acknowledged', ended_ms = ?", time.time_ns() // 1_000_000)
    lose_commands(plane)
    send(commands, idempotency_key="once")
    for table in ("deliveries", "payloads"):
        plane.query(f"UPDATE {table} SET delivery = '{command}' WHERE tenant = %s AND delivery IS NOT NULL")  # noqa: S608
    if old_result == "rejected":
        assert device.sync().rejected == 1
    assert receive() == 0
    device.sync()
    assert commands.result(command, wait_s=0) == {"number": 1}
    assert json.dumps(plane.retained("sensor")).count(command) == 1
    [stream], conditions = device.status().streams, device.status().conditions
    assert (stream.pending, stream.rejected, conditions) == (0, 0, [])
    assert len(plane.retained("sensor")) == 2  # A filler has the old result's sequence.
    lose_commands(plane)
    again = send(commands, idempotency_key="once")
    assert device.receive(echo).duplicates == 1
    assert commands.result(again, wait_s=0) == {"number": 1}


@pytest.mark.parametrize("has_arrived", [False, True])
def test_repeated_command_whose_result_was_pruned_gets_one_result(
    plane: Plane, device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch, has_arrived: bool
):
    """The service lacks the settlement. After a restore, it also lacks the result."""
    command = send(commands)
    with monkeypatch.context() as patched:
        patched.setattr(device._workers.receiver, "_settle", lambda _: None)
        device._workers.receiver.receive(echo, wait_s=0, stop=threading.Event())  # This does not sync.
    if has_arrived:
        device.sync()
    device._store.write("DELETE FROM events")
    plane.make_due()
    assert device.receive(echo).duplicates == 1
    status = commands.status(command)
    assert (status.code, status.value) == ((None, {"number": 1}) if has_arrived else ("result_lost", None))
    assert json.dumps(plane.retained("sensor")).count(command) == 1
    assert (device.status().streams[0].pending, device.status().conditions) == (0, [])


@pytest.mark.parametrize("damaged", ['"status"', '{"data"'], ids=["member", "syntax"])
def test_repeated_command_with_a_damaged_result_is_settled(
    plane: Plane, device: Device, commands: Commands, damaged: str
):
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(device._workers.receiver, "_settle", lambda _: None)
        device.receive({})
    device._store.write("UPDATE events SET payload = CAST(replace(payload, ?, '\"x\"') AS blob)", damaged)
    plane.make_due()
    assert device.receive(echo).duplicates == 1
    assert (plane.states("sensor"), device._results.waiting()) == (["dead"], [])


@pytest.mark.parametrize("damaged", ["text", 7])
def test_repeated_command_with_a_damaged_record_is_not_run_again(
    plane: Plane, device: Device, commands: Commands, damaged: object
):
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(device._workers.receiver, "_settle", lambda _: None)
        device.receive({})
    device._store.write("UPDATE received SET event_identity = ?", damaged)
    plane.make_due()
    assert device.receive(echo).duplicates == 1


def test_device_cannot_put_a_second_result_into_the_feed(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    device.receive(echo)
    device.send("command-result", {"command": command, "status": "rejected"})
    assert device.sync().rejected == 1
    assert "rejected" not in json.dumps(plane.retained("sensor"))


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


def test_command_that_fails_verification_is_done_and_can_be_redriven(plane: Plane, device: Device, commands: Commands):
    flip = "UPDATE payloads SET signature = set_bit(signature, 0, 1 - get_bit(signature, 0)) WHERE tenant = %s"
    command = send(commands)
    plane.query(flip)
    assert device.receive(echo).deferred == 1
    plane.make_due()
    assert device.receive(echo).rejected == 1
    with pytest.raises(CommandFailed, match="is dead: invalid"):
        commands.result(command, wait_s=0)
    assert [condition.code for condition in device.status().conditions] == ["delivery_invalid"]
    plane.query(flip)
    plane.operate(redrive_all, RedriveAll())
    plane.make_due()
    device.receive(echo)
    assert not device.status().conditions
    assert commands.result(command) == {"number": 1}


@pytest.mark.usefixtures("device")
def test_sender_that_loses_the_project_while_waiting_is_refused(commands: Commands, monkeypatch: pytest.MonkeyPatch):
    command, identify = send(commands), Authenticator.identify
    projects = [frozenset([PROJECT]), frozenset(["gemini"])]

    async def identify_with_next_projects(*arguments: Any) -> VerifiedIdentity:
        return replace(await identify(*arguments), projects=projects.pop(0))

    monkeypatch.setattr(Authenticator, "identify", identify_with_next_projects)
    with pytest.raises(Refused, match="not_found"):
        commands._request("GET", f"/commands/{command}", dict, wait_s=1)


def test_child_of_a_handler_exits_instead_of_receiving(plane: Plane, home: Path):
    plane.deliver("sensor")
    code = """
import queue
codes = queue.Queue()
def handle(_):
    if not os.fork():
        signal.alarm(30)
        sys.exit(7)
    codes.put(os.waitstatus_to_exitcode(os.wait()[1]))
with Device(home).connected(handle):
    print(codes.get())"""
    assert run_program(home, code) == "7\n"


def test_failing_project_delays_no_other_and_stays_in_the_status(plane: Plane, opened: Opened, tmp_path: Path):
    plane, home = plane.with_tenant(PROJECT, "gemini"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "gemini")
    plane.deliver("sensor", 3)
    device = opened(home)
    with Commands(plane.url, credential(plane, project="gemini"), "gemini") as commands:
        failing = send(commands)
        assert device.receive(lambda command: {PROJECT: None}[command.project]).handled == 3
        [condition] = device.status().conditions
        assert failing in condition.text
        commands.cancel(failing)
    os.utime(home / f"condition.{condition.subject}", (0, 0))
    device.receive(echo)
    assert device.status().conditions == []


def test_broadcast_to_all_skips_a_device_that_left_the_project(service: Plane, tmp_path: Path):
    plane = service.with_tenant(PROJECT, "gemini")
    plane.enrol(tmp_path / "home", "sensor")
    with Commands(plane.url, credential(plane), PROJECT) as commands:
        for project in ("gemini", PROJECT):
            plane.enrol(tmp_path / "home", "sensor", project, adds_key=True)
            commands.send_all("heartbeat", beat(1))
    assert plane.query("SELECT devices FROM broadcasts WHERE tenant = %s ORDER BY number") == [(0,), (1,)]


def test_result_above_the_service_limit_arrives_without_its_value(plane: Plane, device: Device, commands: Commands):
    """The first result arrives before the limit is lowered, but its acknowledgement is lost."""
    value, first = {"log": "x" * 5_000}, send(commands)
    device.receive(lambda _: value)
    device._store.write("UPDATE events SET state = 'pending'")
    second = send(commands)
    with running_plane(plane.access, plane.signing.parent, max_payload_bytes=4096) as strict:
        set_url(device, strict.url)
        device.receive(lambda _: value)
    status = commands.status(second)
    assert (status.done, status.state, status.code, status.value) == (True, "succeeded", "value_invalid", None)
    assert commands.result(first) == value
    assert [(each.pending, each.blocked) for each in device.outbox.streams()] == [(0, None)]


def test_odd_classes_and_waits_cause_no_retry(device: Device, commands: Commands):
    class UnreadableValue(dict[str, int]):
        def items(self) -> NoReturn:
            raise RuntimeError("\ud800")

    class OwnReject(Reject):
        def __init__(self, **members: object) -> None:
            vars(self).update(members)

    def reject(_command: Command) -> None:
        raise OwnReject(**members)

    command = send(commands)
    device.receive(lambda _: UnreadableValue(a=1), wait_s=0.5)
    assert commands.status(command).code == "value_invalid"
    for members, code, text in (  # noqa: B007 - `reject` reads it
        ({}, "rejected", None),
        ({"code": "no_job", "text": "x" * 600}, "no_job", "x" * 500),
        ({"code": "no_job", "text": None}, "no_job", None),
        ({"code": "No-Job", "text": "x"}, "rejected", "No-Job: x"),
    ):
        command = send(commands)
        device.receive(reject, wait_s=-1)
        status = commands.status(command)
        assert (status.state, status.code, status.text) == ("rejected", code, text)


@pytest.mark.usefixtures("device")
@pytest.mark.parametrize(
    ("path", "status"), [(b"/50x.html", b"504"), (b"/50x.html", b"404"), (b"/v1/enrolments", b"504")]
)
def test_an_error_page_that_a_proxy_fetches_from_the_service_is_no_refusal(plane: Plane, path: bytes, status: bytes):
    """With `error_page`, nginx requests another path after a timeout, with the headers of the original request."""
    statuses = [status]

    def time_out_once(request: bytes) -> bytes:
        response = forward(plane.url, request)
        if not statuses:
            return response
        page = forward(plane.url, re.sub(rb"^POST \S+", b"GET " + path, request))
        return page[:9] + statuses.pop() + page[12:]

    with (
        listening(between(plane.url, time_out_once)) as port,
        Commands(f"http://127.0.0.1:{port}", credential(plane), PROJECT) as commands,
    ):
        send(commands)
    assert states(plane) == ["pending"]


@pytest.mark.usefixtures("device")
def test_a_command_that_the_service_has_lost_is_reported_with_its_key(plane: Plane):
    """A failover to an asynchronous standby can lose a command while its sender waits."""

    def lose(request: bytes) -> bytes | None:
        other = re.sub(rb"/commands/[0-9a-f]{8}", b"/commands/00000000", request)
        return forward(plane.url, other) if request.startswith(b"GET") else None

    with (
        listening(between(plane.url, lose)) as port,
        Commands(f"http://127.0.0.1:{port}", credential(plane), PROJECT) as commands,
        pytest.raises(Refused, match=r"Send it again with idempotency_key='[0-9a-f-]{36}'"),
    ):
        commands.call("sensor", "heartbeat", beat(1))


def test_a_command_that_no_gateway_passes_is_refused_without_a_request():
    with Commands("http://127.0.0.1:1", "any", PROJECT, retry_for_s=0) as commands, pytest.raises(Refused) as refused:
        commands.send("sensor", "log", {"text": "x" * 2**20})
    assert refused.value.reason == "body_too_large"


@pytest.mark.usefixtures("device")
def test_a_refused_wait_names_the_stored_command(plane: Plane):
    def refuse_reads(request: bytes) -> bytes | None:
        return forward(plane.url, request.replace(b"Authorization:", b"Other:")) if request.startswith(b"GET") else None

    with (
        listening(between(plane.url, refuse_reads)) as port,
        Commands(f"http://127.0.0.1:{port}", credential(plane), PROJECT) as commands,
        pytest.raises(Refused, match="do not send it again") as refused,
    ):
        commands.call("sensor", "heartbeat", beat(1))
    [stored] = plane.operate(list_commands, CommandsQuery(project=PROJECT)).items
    assert (refused.value.reason, stored.command in refused.value.detail) == ("unauthenticated", True)
