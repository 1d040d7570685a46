"""Commands from the sender's client to the device's handler, and their results back."""

import asyncio
import json
import os
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NoReturn
from unittest.mock import AsyncMock, Mock
from uuid import uuid4

import msgspec
import pytest
from commanding import credential, echo, lose_commands, send, states
from hostile import between, forward, listening
from plane import PROJECT, NewThreads, Opened, Plane, beat, run_program, running_plane, set_url

from outgoing import insert_intent, new_destination
from postseal.consumer import AsyncCommands, CommandFailed, CommandRejected, Commands, Feed, Refused
from postseal.consumer.commands import _PollSlots, _Wait
from postseal.delivery import commands as commands_module
from postseal.delivery.commands import CommandsQuery, OneCommand, list_commands, show_command
from postseal.delivery.dead_letters import RedriveAll, redrive_all
from postseal.delivery.deliveries import TenantDelivery, show_delivery
from postseal.delivery.destinations import delete_destination
from postseal.delivery.groups import Groups
from postseal.delivery.pull import PullQueue
from postseal.device import Command, Device, DeviceError, EventInvalid, Reject, enrolment
from postseal.device.sending.events import PendingEvent
from postseal.device.storage.home import Home
from postseal.errors import AdminError, Unavailable
from postseal.registry.authentication import Authenticator, Caller
from postseal.registry.kinds import put_kind
from until import WAIT_LIMIT_S, until, until_async

UNSETTLE = """
WITH lost AS (DELETE FROM settlements WHERE tenant = %s RETURNING *)
INSERT INTO queue (tenant, stream, sequence, mode, stage, due_at, attempt, attempt_limit, code)
SELECT tenant, stream, sequence, 'pull', 'retry', now(), %s, attempt_limit, 'lease_expired' FROM lost
"""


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
    with Device() as agent, agent.connected({"job.cancel": lambda _: {"stoppedAtPercent": 42.5}}):
        exec(sender, {"url": plane.url, "credential": credential(plane)})  # noqa: S102
    assert "{'stoppedAtPercent': 42.5}" in capsys.readouterr().out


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


def test_rejection_without_a_result_ends_the_wait(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    device._workers.receiver.receive({}, wait_s=0, stop=threading.Event())  # This does not sync.
    plane.query("UPDATE settlements SET settled_at = now() + interval '10 seconds' WHERE tenant = %s")
    assert not commands.status(command).done
    plane.query("UPDATE settlements SET settled_at = now() + interval '1 hour' WHERE tenant = %s")
    assert commands.status(command).done  # The clock was set back.
    plane.query("UPDATE settlements SET settled_at = now() - interval '10 seconds' WHERE tenant = %s")
    assert commands.status(command).done
    with pytest.raises(CommandRejected, match=r"is rejected$"):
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
@pytest.mark.usefixtures("late_results")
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


def test_result_ends_with_its_retention(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    device.receive(echo)
    plane.query("UPDATE payloads SET expires_at = now() WHERE tenant = %s AND delivery IS NULL")
    status = commands.status(command)
    assert (status.state, status.done, status.value) == ("delivered", True, None)
    assert status.code == "result_expired"
    with pytest.raises(CommandFailed, match=r"is delivered: result_expired\. The device has handled it"):
        commands.result(command)
    shown = msgspec.to_builtins(plane.operate(show_command, OneCommand(PROJECT, command)))
    assert commands_module._failure(shown) == "the device has answered, but its result has expired"


def test_a_handlers_own_code_is_not_taken_for_an_expired_result(plane: Plane, device: Device, commands: Commands):
    def refuse(_command: object) -> None:
        raise Reject("result_expired", "the job's output is deleted")

    command = send(commands)
    device.receive(refuse)
    shown = msgspec.to_builtins(plane.operate(show_command, OneCommand(PROJECT, command)))
    assert commands_module._failure(shown) == "the command did not succeed: it is rejected"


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
def test_a_refused_intent_says_where_to_find_the_reason(plane: Plane, commands: Commands):
    refused = insert_intent(plane.access, tenant=plane.tenant, project=PROJECT, destination="sensor", code="expired")
    for call in (commands.status, commands.result, commands.cancel):
        with pytest.raises(Refused, match="`postseal delivery show` or `postseal intent list` says why"):
            call(str(refused))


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
@pytest.mark.parametrize(("polls_per_s", "expected_s"), [(150, [1, 2, 4, 4, 1]), (1 / 8, [1, 7, 4])])
def test_a_call_without_a_long_poll_asks_less_and_less_often(
    commands: Commands, monkeypatch: pytest.MonkeyPatch, polls_per_s: float, expected_s: list[int]
):
    """The calls beyond the service's limit on long polls used up the rate limit of their credential."""
    command, pauses = send(commands), [0.0]
    monkeypatch.setattr("postseal.consumer.commands.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.consumer.commands.time", Mock(monotonic=lambda: sum(pauses)))
    monkeypatch.setattr(commands._closed, "wait", pauses.append)
    monkeypatch.setattr("postseal.consumer.commands.MAX_POLLS_PER_S", polls_per_s)
    assert commands.status(command, wait_s=12).state == "pending"
    assert pauses[1:] == expected_s


def test_only_running_waits_delay_the_polls_of_a_client(monkeypatch: pytest.MonkeyPatch):
    """Regression: cancelled calls kept their slots, until new calls paused for their whole `wait_s`."""
    monkeypatch.setattr("postseal.consumer.commands.time", Mock(monotonic=lambda: 0.0))
    monkeypatch.setattr("postseal.consumer.commands.MAX_POLLS_PER_S", 1)
    new_wait = partial(_Wait, str(uuid4()), 3_600, _PollSlots())
    with ExitStack() as running:
        assert [running.enter_context(new_wait()).next_pause_s() for _ in range(5)] == [1, 1, 2, 3, 4]
    with new_wait() as wait:
        assert wait.next_pause_s() == 1


@pytest.mark.usefixtures("device")
def test_async_calls_pause_without_a_thread_until_the_client_closes(
    plane: Plane, new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the threads of 1,200 waiting calls starved each other, and the calls ended minutes late."""
    monkeypatch.setattr("postseal.consumer.commands.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.consumer.commands._Wait.next_pause_s", pause := Mock(return_value=3_600))

    async def wait() -> None:
        async with AsyncCommands(plane.url, credential(plane), PROJECT) as commands:
            call = asyncio.create_task(commands.call("sensor", "heartbeat", beat(1), wait_s=3_600))
            await until_async(lambda: pause.called and not new_threads())
        with pytest.raises(Unavailable, match=r"do not send it again.*The client is closed"):
            await asyncio.wait_for(call, WAIT_LIMIT_S)

    asyncio.run(wait())


@pytest.mark.usefixtures("device")
def test_a_cancelled_async_wait_stops_polling(plane: Plane, new_threads: NewThreads, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.consumer.commands.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.consumer.commands.MIN_POLL_S", 0.01)

    async def cancel_wait() -> None:
        async with AsyncCommands(plane.url, credential(plane), PROJECT) as commands:
            command = await commands.send("sensor", "heartbeat", beat(1))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(commands.result(command, wait_s=3_600), 0.05)
            until(lambda: not new_threads())
            assert (await commands.status(command)).state == "pending"

    asyncio.run(cancel_wait())


def test_an_empty_or_malformed_command_id_is_refused_at_once(commands: Commands):
    """`results` gives this id to a device that was refused."""
    for call in (commands.status, commands.cancel):
        with pytest.raises(ValueError, match="id is empty"):
            call("")
        with pytest.raises(ValueError, match="not a UUID"):
            call("0" * 32 + "\n")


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
        device._store.write("UPDATE streams SET contiguous = 1, highest = 1")
    lose_commands(plane)
    send(commands, idempotency_key="once")
    for table in ("deliveries", "payloads"):
        plane.query(f"UPDATE {table} SET delivery = '{command}' WHERE tenant = %s AND delivery IS NOT NULL")  # noqa: S608
    if old_result == "rejected":
        assert device.sync().rejected == 1
    assert receive() == 0
    [[number]] = device._store.query("SELECT id FROM events WHERE NOT is_filler")
    earlier = PendingEvent(number, PROJECT, 0, "", b"")
    # A test of the link may send the filler only if the service has really acknowledged it.
    assert len(device.outbox.find_delayed(earlier, 0)) == (old_result == "rejected")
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
@pytest.mark.usefixtures("late_results")
def test_repeated_command_whose_result_was_pruned_gets_one_result(
    plane: Plane, device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch, has_arrived: bool
):
    """The service lacks the settlement. After a restore, it also lacks the result."""
    command = send(commands)
    with monkeypatch.context() as patched:
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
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
@pytest.mark.usefixtures("late_results")
def test_repeated_command_with_a_damaged_result_is_settled(
    plane: Plane, device: Device, commands: Commands, damaged: str
):
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
        device.receive({})
    device._store.write("UPDATE events SET payload = CAST(replace(payload, ?, '\"x\"') AS blob)", damaged)
    plane.make_due()
    assert device.receive(echo).duplicates == 1
    assert (plane.states("sensor"), device._results.waiting()) == (["dead"], [])


@pytest.mark.parametrize("damaged", ["text", 7])
@pytest.mark.usefixtures("late_results")
def test_repeated_command_with_a_damaged_record_is_not_run_again(
    plane: Plane, device: Device, commands: Commands, damaged: object
):
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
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


@pytest.mark.parametrize(
    ("verdict", "attempts"), [("delivered", 1), ("dead", 1), ("delivered", 0)], ids=["succeeded", "rejected", "restore"]
)
def test_an_answered_command_is_not_handed_out_again(
    plane: Plane, device: Device, commands: Commands, verdict: str, attempts: int
):
    """Its settlement is lost here. New hardware, which has no record of the command, used to run it a second time."""

    def handle(_command: Command) -> None:
        if verdict == "dead":
            raise Reject("no")

    first = send(commands, 1)
    device.receive(handle)
    plane.query(UNSETTLE, attempts)
    second = send(commands, 2)
    requests: list[bytes] = []
    with listening(between(plane.url, requests.append)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(echo)
    assert commands.result(second) == {"number": 2}
    assert plane.operate(show_delivery, TenantDelivery(first)).state == verdict
    assert not [each for each in requests if b'"sequence":1,' in each]  # The device had nothing to settle.


def test_an_answered_command_is_left_out_of_a_claim_that_is_sent_twice(
    plane: Plane, device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch
):
    """The second copy returns the leases of the first. They include the command if settling it has failed."""

    def repeat_claims(request: bytes) -> None:
        if b"/claim" in request:
            forward(plane.url, request)

    send(commands, 1)
    device.receive(echo)
    plane.query(UNSETTLE, 1)
    monkeypatch.setattr(PullQueue, "settle", AsyncMock(side_effect=Unavailable("the database is busy")))
    with listening(between(plane.url, repeat_claims)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        assert device.receive(echo).claimed == 0


def test_a_result_that_names_another_command_does_not_settle_this_one(plane: Plane, device: Device, commands: Commands):
    command = send(commands)
    key = f"result:{plane.operate(show_delivery, TenantDelivery(command)).event_identity}"
    device.send("command-result", {"command": str(uuid4()), "status": "succeeded"}, idempotency_key=key)
    device.sync()
    assert device.receive(echo).claimed == 1


def test_an_event_cannot_take_the_idempotency_key_of_a_result(device: Device, commands: Commands):
    """The result was dropped without a word."""

    def handle(command: Command) -> dict[str, int]:
        with pytest.raises(EventInvalid, match="reserved for the results of commands"):
            device.send("heartbeat", beat(1), idempotency_key=f"result:{command.event_identity}")
        return {"number": 1}

    command = send(commands)
    device.receive(handle)
    assert commands.result(command) == {"number": 1}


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

    async def identify_with_next_projects(*arguments: Any) -> Caller:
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
@pytest.mark.parametrize("is_async", [False, True])
def test_a_refused_wait_names_the_stored_command(plane: Plane, is_async: bool):
    def refuse_reads(request: bytes) -> bytes | None:
        return forward(plane.url, request.replace(b"Authorization:", b"Other:")) if request.startswith(b"GET") else None

    def call(url: str) -> None:
        client, arguments = AsyncCommands(url, credential(plane), PROJECT), ("sensor", "heartbeat", beat(1))
        with client.blocking as commands:
            asyncio.run(client.call(*arguments)) if is_async else commands.call(*arguments)

    with (
        listening(between(plane.url, refuse_reads)) as port,
        pytest.raises(Refused, match="do not send it again") as refused,
    ):
        call(f"http://127.0.0.1:{port}")
    [stored] = plane.operate(list_commands, CommandsQuery(project=PROJECT)).items
    assert (refused.value.reason, stored.command in refused.value.detail) == ("unauthenticated", True)
    with Commands(plane.url, credential(plane), PROJECT) as commands:
        key = refused.value.idempotency_key
        assert commands.send("sensor", "heartbeat", beat(1), idempotency_key=key) == stored.command
