"""A result that does not fit into the outbox waits in a reserved file, and its command does not run again."""

import errno
import re
import shutil
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import msgspec
import pytest
from commanding import echo, lose_commands, send
from plane import PROJECT, Opened, Plane, run_program

from disks import in_own_namespace, mounted, with_bad_blocks
from postseal.consumer import Commands
from postseal.device import Command, Device, DeviceError, HomeUnusable, OutboxFull
from postseal.device.identity import read_identity
from postseal.device.receiving import results
from postseal.device.receiving.receive import Receiver
from postseal.device.sending.events import Event
from postseal.device.storage.home import Home
from postseal.device.storage.space import DiskSpace
from postseal.device.storage.store import Store
from postseal.wire.payload import MAX_VALUE_BYTES


def full(*_arguments: object) -> None:
    raise OutboxFull("the disk is full")


@pytest.mark.usefixtures("late_results")
def test_result_waits_in_memory_while_no_file_can_be_written(plane: Plane, device: Device, commands: Commands):
    command, runs = send(commands, 7), list[Command]()
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        patched.setattr(results, "write_waiting", lambda *_: False)
        for _ in range(2):
            with pytest.raises(OutboxFull):
                device.receive(lambda command: runs.append(command) or echo(command))
            plane.make_due()
    assert (len(runs), plane.states("sensor")) == (1, ["pending"])  # The result would not survive this process.
    assert not commands.status(command).done
    device.sync()
    assert commands.result(command) == {"number": 7}
    assert device.receive(echo).duplicates == 1
    assert plane.states("sensor") == ["delivered"]


def test_result_outlives_its_process_on_a_disk_that_fills_in_the_handler(
    plane: Plane, commands: Commands, tmp_path: Path, request: pytest.FixtureRequest
):
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    value = {"log": "x" * 16_000}

    def fill(_command: Command) -> object:
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free))
        return value

    with mounted(tmp_path / "disk", 4) as disk:
        plane.enrol(disk / "home", "sensor")
        command = send(commands)
        with Device(disk / "home") as device:
            assert device.receive(fill).handled == 1
        (disk / "filler").unlink()
        with Device(disk / "home") as device:
            device.sync()
            assert device.status().conditions == []
    assert commands.result(command, wait_s=0) == value


def test_commands_run_once_on_a_full_disk(
    plane: Plane, commands: Commands, tmp_path: Path, request: pytest.FixtureRequest
):
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        sent = [send(commands, number) for number in range(3)]
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free))
        with Device(disk / "home") as device, pytest.MonkeyPatch.context() as patched:
            patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
            assert device.receive(echo).handled == 1
        plane.make_due()
        with Device(disk / "home") as device:
            report = device.receive(echo)
            assert (report.duplicates, report.handled, len(device._results.waiting())) == (1, 2, 3)
            (disk / "filler").unlink()
            device.sync()
    assert [commands.result(command, wait_s=0) for command in sent] == [{"number": n} for n in range(3)]


def large_result(number: int) -> results.Result:
    """Return a result with the largest sequence and nearly the largest value."""
    identity, data = number.to_bytes(32), {"status": "succeeded", "command": str(uuid4()), "value": "x" * 16_000}
    event = Event("command-result", data, f"result:{identity.hex()}", PROJECT)
    return results.Result(2**53 - 1, identity, identity, event)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_values_that_overflow_the_reserved_file_displace_no_record(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, is_restarted: bool
):
    """Regression: commands ran twice, values in memory became `result_lost`, and the file counted as damaged."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    handled = [large_result(number) for number in range(24)]
    with mounted(tmp_path / "disk", 4) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            device.receive(echo)
            (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free))
            assert all(device._results.store(result) for result in handled)
            assert not device._results.has_room(1)
            (disk / "filler").unlink()
            later = results.Results(device._home, device.outbox, lambda: None) if is_restarted else device._results
            waiting = later.waiting()
            assert [each.fingerprint for each in waiting] == [each.fingerprint for each in handled]
            assert sum("value" in each.event.data for each in waiting) == (15 if is_restarted else 24)
            later.resume(read_identity(device._store))
            assert (later.waiting(), len(list(device.outbox.entries("pending")))) == ([], 24)
            assert device.status().conditions == []


def test_reserved_file_has_a_record_for_each_of_1000_projects(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    assert not device._results.has_room(1_000)
    monkeypatch.setattr(device.outbox, "streams", lambda: [None] * 1_000)
    device._results.resume(read_identity(device._store))
    assert device._results.has_room(1_000)
    assert results.write_waiting(Home(home), [large_result(0)], 1_000)
    assert device._results.has_room(999)  # Handlers that hang must not stop the other projects.
    size = (home / "results").stat().st_size
    handled = [
        msgspec.structs.replace(each, tenant="t" * 63, event=replace(each.event, project="p" * 63))
        for each in map(large_result, range(1_000))
    ]
    assert results.write_waiting(Home(home), handled)
    assert (len(device._results.waiting()), (home / "results").stat().st_size) == (1_000, size)


def test_command_with_a_waiting_result_does_not_run_again(
    plane: Plane, home: Path, opened: Opened, commands: Commands, monkeypatch: pytest.MonkeyPatch
):
    send(commands)
    with Device(home) as device, pytest.raises(HomeUnusable):
        device.receive(lambda _: device.close())
    (home / "settlements").unlink()  # The service must repeat the command.
    plane.make_due()
    monkeypatch.setattr(Store, "growing", full)
    assert opened(home).receive(echo).duplicates == 1


def test_each_running_handler_needs_room_for_its_result(
    device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch
):
    send(commands)
    monkeypatch.setattr(Store, "growing", full)
    monkeypatch.setattr(results, "RESULTS_BYTES", 5 * MAX_VALUE_BYTES)
    receiver = device._workers.receiver
    assert device.receive(echo).handled == 1
    receiver._call.threads |= {"apollo": 0, "gemini": 0}
    assert receiver._dispatcher._has_room(receiver._call)
    receiver._call.threads["mercury"] = 0
    assert not receiver._dispatcher._has_room(receiver._call)


@pytest.mark.usefixtures("unordered", "shared_claim")
def test_commands_wait_when_no_further_result_fits(plane: Plane, device: Device, commands: Commands):
    sent = [send(commands, number) for number in (1, 2)]
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        patched.setattr(results, "RESULTS_BYTES", 2 * MAX_VALUE_BYTES + 100)
        assert device.receive(echo).handled == 1
        with pytest.raises(OutboxFull, match="cannot take another result"):
            device.receive(echo)
    plane.make_due()
    device.receive(echo)
    assert [commands.result(command, wait_s=0) for command in sent] == [{"number": 1}, {"number": 2}]


@pytest.mark.parametrize("project", [PROJECT, "gemini"], ids=["another tenant", "another project"])
def test_waiting_result_does_not_follow_the_device(plane: Plane, home: Path, device: Device, project: str):
    plane.deliver("sensor")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        device.receive(lambda _: None)
    if project == PROJECT:
        plane.with_tenant().enrol(home, "sensor")
    else:
        plane.query("INSERT INTO projects VALUES (%s, %s)", project)
        plane.enrol(home, "sensor", project, adds_key=True)
    assert device.sync().settled == 0
    is_kept = project != PROJECT  # The result stays in its own project, in case the device returns.
    assert [entry.project for entry in device.outbox.entries("pending")] == [PROJECT] * is_kept
    assert [each.code for each in device.status().conditions] == ["route_mismatch"] * is_kept


@pytest.mark.parametrize("change", ["tenant", "service at the same URL"])
def test_results_and_settlements_in_memory_do_not_reach_another_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, change: str
):
    other = plane.with_tenant() if change == "tenant" else plane
    receiver, settled = device._workers.receiver, list[object]()
    plane.query("UPDATE tenants SET created_at = now() WHERE tenant = %s")
    plane.deliver("sensor")
    with monkeypatch.context() as patched, suppress(OutboxFull):
        patched.setattr(Store, "growing", full)
        patched.setattr(results, "write_waiting", lambda *_: False)
        patched.setattr(receiver, "_settle", lambda _: None)
        device.receive(lambda _: None)
    other.enrol(home, "sensor", adds_key=other is plane)
    plane.query("UPDATE queue SET due_at = 'infinity' WHERE tenant = %s")  # Another service would lack the command.
    monkeypatch.setattr(receiver, "_settle", settled.append)
    device.sync()
    device._owner = None  # `postseal device receive` follows the home to its new tenant.
    device.receive(echo)
    assert (other.retained("sensor"), settled) == ({}, [])


def test_waiting_result_is_sent_before_the_name_changes(plane: Plane, home: Path, device: Device, commands: Commands):
    command = send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        device.receive(echo)
        with pytest.raises(DeviceError, match=r"wait outside the outbox.*delete .*results"):
            plane.enrol(home, "second")
    plane.enrol(home, "third")
    assert commands.result(command, wait_s=0) == {"number": 1}


def test_command_signed_again_gets_the_value_of_a_waiting_result(plane: Plane, device: Device, commands: Commands):
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        for _ in range(2):
            lose_commands(plane)
            command = send(commands, idempotency_key="once")
            device.receive(echo)
    device.sync()
    assert commands.result(command, wait_s=0) == {"number": 1}


def test_result_may_use_the_disks_reserve(device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch):
    command, value = send(commands), {"log": "x" * 9_000}
    monkeypatch.setattr(DiskSpace, "spare_bytes", lambda _, reserve_bytes=1 << 20, _needed=0: (1 << 20) - reserve_bytes)
    device.receive(lambda _: value)
    assert commands.status(command).value == value


@pytest.mark.parametrize(
    ("intact", "damaged"), [(b'"number":7', b'"number":6'), (b'"status":"succeeded","v', b'"stauus":"succeeded","v')]
)
def test_damaged_waiting_result_is_named_and_neither_sent_nor_computed_again(
    plane: Plane, home: Path, device: Device, commands: Commands, intact: bytes, damaged: bytes
):
    command = send(commands, 7)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
        device.receive(echo)
        (home / "results").write_bytes((home / "results").read_bytes().replace(intact, damaged))
        plane.make_due()
        assert device.receive(echo).duplicates == 1
    device.sync()
    status, [condition] = commands.status(command), device.status().conditions
    assert (status.state, status.code, status.value) == ("succeeded", "result_lost", None)
    assert (condition.code, command in condition.text) == ("result_damaged", True)


def test_no_flipped_bit_hides_a_waiting_result(home: Path, device: Device, commands: Commands):
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        device.receive(echo)
    [result], content = device._results.waiting(), re.sub(rb"\n{3,}", b"\n\n", (home / "results").read_bytes())
    for at, byte in enumerate(content):
        (home / "results").write_bytes(content[:at] + bytes([byte ^ 1 << at % 8]) + content[at + 1 :])
        [found] = device._results.waiting()
        assert found == result or (found.fingerprint, found.event.data["code"]) == (result.fingerprint, "result_lost")


@pytest.mark.parametrize("is_first_stored", [False, True])
def test_a_waiting_result_survives_a_power_cut_while_others_come_and_go(
    home: Path, device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch, is_first_stored: bool
):
    insert = results._insert
    monkeypatch.setattr(results, "_insert", full)
    for number in (1, 22):
        send(commands, number)
    device.receive(echo)
    [first, second], before = device._results.waiting(), (home / "results").read_bytes()
    if is_first_stored:
        monkeypatch.setattr(results, "_insert", lambda each, writer: insert(each, writer) if each == first else full())
    send(commands, 3)
    device.receive(echo)
    assert len(device._results.waiting()) == 3 - is_first_stored
    after = (home / "results").read_bytes()
    for cut in (*range(0, 2_048, 64), *range(results.RESULTS_BYTES, results.RESULTS_BYTES + 2_048, 64)):
        for content in (after[:cut] + before[cut:], before[:cut] + after[cut:]):  # A disk writes in any order.
            (home / "results").write_bytes(content)
            assert second in device._results.waiting()


@pytest.mark.parametrize(
    ("blocks", "code"),
    [(range(50, 51), None), (range(1), "result_lost"), (range(128), None)],
    ids=["padding", "result", "whole disk"],
)
def test_bad_blocks_hide_no_waiting_result(home: Path, device: Device, commands: Commands, blocks: range, code: str):
    command = send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        device.receive(echo)
    program = """
for _ in range(2):
    try:
        Device(home).receive(print)
    except HomeUnusable as error:
        print(error.problem)
    time.monotonic = lambda read=time.monotonic: read() + 601"""
    output = run_program(home, program, env=with_bad_blocks(home / "results", blocks))
    assert output.splitlines() == [f"{home / 'results'} cannot be read, so a command could run twice"]
    assert [condition.code for condition in device.status().conditions] == ["result_damaged"]
    device.sync()
    assert ((status := commands.status(command)).state, status.code) == ("succeeded", code)


def test_no_command_runs_for_a_while_if_the_results_are_unreadable(
    plane: Plane, home: Path, device: Device, commands: Commands
):
    """Regression: a command whose result waited in the file ran again at once."""
    send(commands)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", full)
        patched.setattr(device._workers.receiver._settlements, "add", lambda _: None)
        assert device.receive(echo).handled == 1
    plane.make_due()
    code = """
for _ in range(2):
    try:
        print(Device(home).receive(lambda _: None).handled)
    except HomeUnusable as error:
        print(error.problem)
    time.monotonic = lambda read=time.monotonic: read() + 601"""
    output = run_program(home, code, env=with_bad_blocks(home / "results", range(128)))
    assert output.splitlines() == [f"{home / 'results'} cannot be read, so a command could run twice", "1"]


def test_unreadable_waiting_results_are_reported(home: Path, device: Device):
    (home / "results").write_bytes(bytes(4096))
    device.receive(echo)
    assert ["may run again" in str(condition) for condition in device.status().conditions] == [True]


def test_no_command_starts_if_the_disk_has_failed_during_its_claim(
    plane: Plane, device: Device, commands: Commands, monkeypatch: pytest.MonkeyPatch
):
    """Regression: only the start of a long poll checked the disk. The result was lost, and the command ran again."""
    handle_claim, handler = Receiver._handle_claim, Mock(return_value=None)

    def fail_first(receiver: Receiver, claim: Any) -> None:
        patched.setattr(Store, "require_writable", Mock(side_effect=HomeUnusable("the disk is read-only")))
        patched.setattr(results.Results, "is_writable", lambda _: False)
        patched.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EROFS, "Read-only file system")))
        handle_claim(receiver, claim)

    send(commands)
    with monkeypatch.context() as patched, suppress(HomeUnusable):
        patched.setattr(Receiver, "_handle_claim", fail_first)
        device.receive(handler)
    assert not handler.called
    plane.make_due()
    assert (device.receive(handler).handled, handler.call_count) == (1, 1)


@pytest.mark.usefixtures("late_results")
@pytest.mark.parametrize("has_recovered", [True, False])
def test_closing_saves_a_result_that_is_only_in_memory(
    plane: Plane,
    home: Path,
    opened: Opened,
    commands: Commands,
    caplog: pytest.LogCaptureFixture,
    *,
    has_recovered: bool,
):
    """Regression: a stop just after the disk's repair silently dropped the result, and the command ran again."""
    send(commands)
    with pytest.MonkeyPatch.context() as patched, Device(home) as first:
        patched.setattr(Store, "growing", full)
        patched.setattr(results, "write_waiting", lambda *_: False)
        with pytest.raises(OutboxFull):
            first.receive(echo)
        if has_recovered:
            patched.undo()
    plane.make_due()
    assert opened(home).receive(echo).duplicates == has_recovered
    assert ("may run again" in caplog.text) != has_recovered


def test_closing_waits_only_briefly_for_another_process(home: Path, monkeypatch: pytest.MonkeyPatch):
    """A supervisor would kill the process before the result reached the reserved file."""
    device, is_stopping = Device(home), list[bool]()
    monkeypatch.setattr(results.Results, "is_any_in_memory", True)
    monkeypatch.setattr(results.Results, "resume", lambda *_: is_stopping.append(device._store.is_stopping))
    device.close()
    assert is_stopping == [True]
