"""After a home has become another device, no damage brings back the previous device or its data."""

import os
import shutil
import sqlite3
import subprocess
import sys
from argparse import Namespace
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest
from plane import PROJECT, Opened, Plane, beat, send

from postseal.cli.own_device import _Receiver
from postseal.device import Device, Event, client, enrolment
from postseal.device.receiving.dispatch import ReceiveReport
from postseal.device.receiving.results import Result, Results
from postseal.device.sending.batches import post_batch
from postseal.device.sending.sender import settle_duplicates
from postseal.device.storage import repair
from postseal.device.storage.home import TENANT_VARIABLE, Home
from postseal.errors import HomeUnusable, NotEnrolled, Unreachable
from postseal.wire.proofs import FLEET_CODE_PREFIX
from until import until


def overwrite(file: Path, offset: int, content: bytes) -> None:
    with file.open("r+b") as opened:
        opened.seek(offset)
        opened.write(content)


def codes(device: Device) -> list[str]:
    return [condition.code for condition in device.status().conditions]


@pytest.mark.parametrize(
    ("damage", "numbers"),
    [(lambda wal: overwrite(wal, 2_000, b"\xff"), [1, 2, 3]), (Path.unlink, [0, 0, 3])],
    ids=["flipped", "deleted"],
)
def test_a_damaged_log_does_not_undo_a_change_of_tenant(
    plane: Plane, home: Path, device: Device, opened: Opened, damage: Callable[[Path], None], numbers: list[int]
):
    (other := plane.with_tenant()).enrol(home, "sensor")
    send(opened(home), 1, 2)
    killed = shutil.copytree(home, home.with_name("killed"))
    (killed / "device.db-shm").unlink()
    damage(killed / "device.db-wal")
    send(device := opened(killed), 3)
    device.sync()
    assert (plane.numbers("sensor"), other.numbers("sensor"), codes(device)) == ([], numbers, ["database_repaired"])


def test_no_file_keeps_data_of_the_previous_tenant(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """A repair that could not read the list of free pages took their deleted events."""
    connect = sqlite3.connect

    def connect_with_upstream_default(*args: Any, **options: Any) -> sqlite3.Connection:
        (connection := connect(*args, **options)).execute("PRAGMA secure_delete = OFF")
        return connection

    monkeypatch.setattr(sqlite3, "connect", connect_with_upstream_default)
    device = opened(home)
    device.send_all([Event("heartbeat", beat(number)) for number in range(1, 101)])
    device.sync()
    plane.with_tenant().enrol(home, "sensor")
    assert [file for file in home.glob("device.db*") if b'"uptimeMs"' in file.read_bytes()] == []


@pytest.mark.parametrize("is_damaged", [False, True], ids=["intact", "damaged"])
@pytest.mark.parametrize("name", ["device.db", "device.db-copy"])
def test_the_newer_identity_wins_over_an_outdated_file(
    plane: Plane, home: Path, opened: Opened, name: str, *, is_damaged: bool
):
    plane.deliver("sensor")
    with Device(home) as device:
        device.receive(lambda _: None)
        send(device, 1)
    outdated = (home / name).read_bytes()
    (other := plane.with_tenant()).enrol(home, "sensor")
    (home / name).write_bytes(outdated)
    if is_damaged:
        overwrite(home / "device.db", 0, bytes(512))
    send(device := opened(home), 2)
    device.sync()
    assert (plane.numbers("sensor"), other.numbers("sensor")) == ([1], [2])
    assert device._store.query("SELECT * FROM received") == []
    assert codes(device) == ["database_repaired"] * (is_damaged or name == "device.db")


def test_a_snapshot_that_was_not_replaced_does_not_undo_a_change_of_tenant(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    with monkeypatch.context() as patched:
        patched.setattr(repair, "write_snapshot", lambda *_, **__: None)
        plane.with_tenant().enrol(home, "sensor")
    os.truncate(home / "device.db", 0)
    with pytest.raises(NotEnrolled):
        send(opened(home), 1)


def test_an_enrolment_fails_until_the_previous_identity_is_erased(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.storage.store.BUSY_TIMEOUT_S", 0.1)
    other = plane.with_tenant()
    code = other.invite("sensor")
    monkeypatch.setattr(Plane, "invite", lambda *_, **__: code)
    with device._store.reading(), pytest.raises(HomeUnusable, match="enrolment is not complete"):
        other.enrol(home, "sensor")
    other.enrol(home, "sensor")


@pytest.mark.parametrize("is_repaired", [False, True], ids=["renamed", "repaired"])
def test_an_event_of_another_tenant_is_neither_saved_nor_signed_again(
    plane: Plane, home: Path, opened: Opened, *, is_repaired: bool
):
    with Device(home) as device:
        send(device, 1)
        [row] = device._store.query("SELECT * FROM events")
    (other := plane.with_tenant()).enrol(home, "sensor")
    with Device(home) as device:
        device._store.write(f"INSERT INTO events VALUES ({', '.join('?' * len(row))})", *row)  # noqa: S608
    if is_repaired:
        overwrite(home / "device.db", 0, bytes(512))
        assert opened(home).outbox.entries("pending") == []
    other.enrol(home, "renamed")
    opened(home).sync()
    assert other.numbers("renamed") == []


@pytest.mark.parametrize("is_retired", [True, False], ids=["retired", "revoked"])
def test_a_rename_does_not_repeat_stored_events_behind_a_refused_one(
    plane: Plane, home: Path, device: Device, *, is_retired: bool
):
    send(device, 1)
    device.sync()
    send(device, 2, 3, 4, 5)
    _, *unacknowledged, _ = device.outbox.load([*device.outbox.pending_sizes(PROJECT, 4)])
    post_batch(device._workers.down, unacknowledged, 0)
    if is_retired:
        plane.retire("sensor")
    else:
        plane.revoke_key(unacknowledged[0].keyid)
    device.outbox.block(PROJECT, "stream_retired" if is_retired else "key_revoked")
    deferred = [Mock(outcome=None, reason="unavailable")], 0
    with (
        patch("postseal.device.sending.sender.post_batch", return_value=deferred),
        pytest.raises(Unreachable, match="deferred"),
    ):
        settle_duplicates(device._workers.down, device._store, device.outbox, PROJECT)
    plane.enrol(home, "renamed")
    device.sync()
    assert (plane.numbers("sensor"), plane.numbers("renamed")) == ([1, 3, 4], [2, 5])


def test_a_new_home_reports_the_gap_that_the_old_home_has_left(plane: Plane, device: Device, tmp_path: Path):
    """Regression: a filler closed the gap, and neither the status nor an alert showed the loss."""
    send(device, 1, 2, 3)
    first, _, third = device.outbox.load([*device.outbox.pending_sizes(PROJECT, 3)])
    post_batch(device._workers.down, [first, third], 0)
    plane.enrol(tmp_path / "new", "sensor", adds_key=True)
    with Device(tmp_path / "new") as replacement:
        assert replacement.sync().filled == 1
        assert [condition.code for condition in replacement.status().conditions] == ["events_lost"]


def test_a_waiting_result_does_not_reach_another_tenant(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The enrolment could not read the file, or the file was restored."""

    def refuse(*_: object) -> None:
        raise HomeUnusable("the disk is read-only")

    results = Results(Home(home), device.outbox, lambda: None)
    results.resume(device._workers.session._read_own())
    with monkeypatch.context() as patched:
        patched.setattr(device.outbox, "write_result", refuse)
        results.store(Result(1, b"", b"", Event("acme.result", {"status": "succeeded"}, project=PROJECT)))
    outdated = (home / "results").read_bytes()
    (home / "results").unlink()
    plane.with_tenant().enrol(home, "sensor")
    (home / "results").write_bytes(outdated)
    device.sync()
    assert (device.status().streams[0].next, results.waiting()) == (1, [])


def test_a_change_after_a_failed_claim_leaves_the_error_of_the_claim(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the upload that follows raised the internal IdentityChanged."""

    def fail(_handler: object, *, report: ReceiveReport, **_: object) -> None:
        report.handled = 1
        plane.enrol(home, "renamed")
        send(device, 1)
        raise Unreachable("cut off")

    monkeypatch.setattr(device, "_receive", fail)
    monkeypatch.setattr(client, "UPLOAD_WAIT_S", 600.0)
    with pytest.raises(Unreachable, match="cut off"):
        device.receive(print)
    assert plane.numbers("renamed") == [1]


def test_a_change_during_the_check_of_a_fleet_code_does_not_fail_it(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch
):
    def rename_first(*arguments: Any) -> Any:
        monkeypatch.setattr(enrolment, "_ask_within", ask)
        plane.enrol(home, "renamed")
        return ask(*arguments)

    ask = enrolment._ask_within
    monkeypatch.setattr(enrolment, "_ask_within", rename_first)
    enrolment.enrol(Home(home), url=plane.url, tenant=plane.tenant, device="", code=f"{FLEET_CODE_PREFIX}code")
    assert Device.inspect(home).identity.device == "renamed"


def replace_folder(home: Path, new: Path) -> None:
    shutil.rmtree(home)
    new.rename(home)


def replace_all_but_locks(home: Path, new: Path) -> None:
    for file in home.glob("device.db*"):
        file.unlink()
    for file in [*new.glob("device.db*"), *new.glob("keys/*")]:
        file.rename(home / file.relative_to(new))


def replace_with_link(home: Path, new: Path) -> None:
    shutil.rmtree(home)
    home.symlink_to(new)


@pytest.mark.parametrize(
    ("replace", "is_same_tenant"),
    [(replace_folder, False), (replace_folder, True), (replace_all_but_locks, False), (replace_with_link, False)],
)
def test_a_running_handler_writes_nothing_into_a_home_that_replaced_its_own(
    plane: Plane, home: Path, opened: Opened, replace: Callable[[Path, Path], None], is_same_tenant: bool
):
    """Regression: the enrolment did not wait for the receiver, and the result reached the new tenant's feed."""
    other, name = (plane, "renamed") if is_same_tenant else (plane.with_tenant(), "sensor")
    other.enrol(home.with_name("new"), name)
    device, refusals = opened(home), list[str]()

    def handle(_command: object) -> dict[str, str]:
        replace(home, home.with_name("new"))
        for open_device in (lambda: device, lambda: opened(home)):
            try:
                send(open_device(), 1)
            except HomeUnusable as error:
                refusals.append(error.code)
        return {"secret": "canary"}

    plane.deliver("sensor")
    with suppress(HomeUnusable):
        device.receive(handle)
    assert refusals == ["home_replaced"] * 2
    assert b"canary" not in (home / "results").read_bytes()
    send(opened(home), 2)
    device.sync()
    assert opened(home).receive(handle).claimed == 0
    assert other.numbers(name) == [2]
    assert codes(device) == []


def test_an_open_device_does_not_serve_a_new_tenant(plane: Plane, home: Path, device: Device):
    """Regression: a job that a handler had started reported the previous tenant's data to the new tenant."""
    plane.with_tenant().enrol(home, "sensor")
    with pytest.raises(HomeUnusable, match=r"another tenant.*Restart"):
        send(device, 1)
    assert (device.sync().acknowledged, codes(device)) == (0, [])
    with pytest.raises(HomeUnusable, match="another tenant"):
        device.receive(print)
    assert codes(device) == ["home_replaced"]


def test_the_receive_command_follows_its_home_to_a_new_tenant(plane: Plane, home: Path):
    with _Receiver(Namespace(home=home, timeout=None, exec=None, follow=True)) as device:
        (other := plane.with_tenant()).enrol(home, "sensor")
        other.deliver("sensor")
        assert device.receive(print).handled == 1


def test_the_previous_devices_long_poll_does_not_delay_the_new_device(plane: Plane, home: Path, device: Device):
    plane.enrol(new := home.with_name("new"), "renamed")
    plane.deliver("renamed")
    previous = device._workers.down
    with patch.object(previous, "abort", wraps=previous.abort) as abort, device.connected(print):
        until(lambda: previous._is_long_poll and not device._home.is_locked("syncing"))
        home.rename(home.with_name("old"))
        new.rename(home)
        until(lambda: plane.states("renamed") == ["delivered"])
        abort.assert_any_call(only_long_poll=True)


def test_a_commands_program_sends_only_to_the_commands_tenant(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor")
    program = f"""sh -c 'printf %s "${TENANT_VARIABLE}" > {home}/variable'"""
    receive = [Path(sys.executable).with_name("postseal"), "device", "receive", "--home", home, "--exec", program]
    subprocess.run(receive, check=True)
    monkeypatch.setenv(TENANT_VARIABLE, (home / "variable").read_text())
    plane.with_tenant().enrol(new := home.with_name("new"), "sensor")
    for each in (home, new):  # The program may use a second home on purpose.
        with Device(each) as device:
            send(device, 1)
    replace_folder(home, new)
    with pytest.raises(HomeUnusable, match=TENANT_VARIABLE):
        send(opened(home), 2)


def test_an_open_device_follows_a_link_to_its_moved_home(home: Path, opened: Opened):
    (link := home.with_name("link")).symlink_to(home)
    device = opened(link)
    link.unlink()
    link.symlink_to(home.rename(home.with_name("moved")))
    send(device, 1)
    assert device.sync().acknowledged == 1


def test_a_connection_that_is_busy_when_the_identity_changes_is_closed_afterwards(device: Device):
    """Regression: only the idle connections were closed, so the garbage collector found an open socket."""
    syncer, settle = device._workers.syncer, device.outbox.settle
    [http] = syncer._idle

    def close_and_settle(*arguments: Any) -> Any:
        syncer.close()
        return settle(*arguments)

    send(device, 1)
    with patch.object(device.outbox, "settle", close_and_settle):
        assert device.sync().acknowledged == 1
    assert http.connection._socket is None
