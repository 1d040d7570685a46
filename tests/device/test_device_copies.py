"""A device that was restored or cloned causes no silent loss and no duplicates."""

import shutil
import threading
import time
from functools import partial
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from plane import PROJECT, Opened, Plane, Running, send

from databases import copied
from postseal.cli import own_device
from postseal.database.access import Access
from postseal.device import Command, Device, DeviceError
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.keys import KeyStore
from postseal.device.network import http
from postseal.device.receiving import blockers
from postseal.device.sending import outbox, sender, sync
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store
from postseal.errors import RETRIES, EventConflict, NotEnrolled, OutboxFull, Unreachable


def test_cloned_device_stops_until_told_to_continue(plane: Plane, home: Path, tmp_path: Path, opened: Opened):
    """The second device to send stops and reports why."""
    with Device(home) as device:
        send(device, 1)
        device.sync()
    shutil.copytree(home, tmp_path / "clone")
    device, clone = opened(home), opened(tmp_path / "clone")
    sent = send(device, 2, 3)
    device.sync()
    cloned = send(clone, 4, 5)
    for _ in range(2):
        report = clone.sync()
        assert (report.blocked, report.pending) == ({PROJECT: "sequence_conflict"}, 2)
    clone.recover()
    report = clone.sync()
    assert (report.blocked, report.acknowledged) == ({}, 2)
    assert plane.numbers("sensor") == [1, 2, 3, 4, 5]
    send(device, 6)
    assert device.sync().blocked == {PROJECT: "sequence_conflict"}
    kept = {payload["eventId"] for payload in plane.retained("sensor").values()}
    assert kept > sent.keys() | cloned.keys()


def test_a_replay_floor_does_not_hide_a_clone(plane: Plane, home: Path, opened: Opened):
    """Regression: after archiving had raised the floor, the clone renumbered its conflicts above the floor too."""
    shutil.copytree(home, home.with_name("clone"))
    device, clone = opened(home), opened(home.with_name("clone"))
    send(device, 1, 2, 3)
    device.sync()
    plane.raise_floor("sensor", 1)
    send(clone, 4, 5, 6)
    assert clone.sync().blocked == {PROJECT: "sequence_conflict"}
    clone.recover()
    clone.sync()
    assert sorted(plane.numbers("sensor")) == [1, 2, 3, 4, 5, 6]


def test_a_replaced_unit_leaves_the_commands_to_its_successor(plane: Plane, opened: Opened, tmp_path: Path):
    """Regression: the old unit ran the commands, and could not send their results."""
    plane = plane.with_tenant(PROJECT, "zeus")
    plane.enrol(tmp_path / "old", "sensor", PROJECT, "zeus")
    plane.enrol(tmp_path / "new", "sensor", PROJECT, "zeus", adds_key=True)
    old, new = opened(tmp_path / "old"), opened(tmp_path / "new")
    send(new, 1, project=PROJECT)
    new.sync()
    assert old.sync().blocked == {PROJECT: "sequence_conflict"}
    plane.deliver("sensor")
    plane.deliver("sensor", project="zeus")
    handled = list[Command]()
    assert old.receive(handled.append).claimed == 1
    assert [command.project for command in handled] == ["zeus"]
    [condition] = old.status().conditions
    assert "takes no commands" in condition.text
    assert condition.advice.index("replaced") < condition.advice.index("--recover")
    assert new.receive(handled.append).handled == 1


def test_a_conflict_that_is_found_during_a_claim_releases_its_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """A connected device starts its long poll before its first sync has ended."""
    plane.deliver("sensor")
    receiver, handled = device._workers.receiver, list[Command]()
    with monkeypatch.context() as patched:
        patched.setattr(
            receiver._blockers, "check_streams", lambda _: device.outbox.block(PROJECT, "sequence_conflict")
        )
        assert (device.receive(handled.append).deferred, handled) == (1, [])
    device.recover()
    plane.make_due()
    assert device.receive(handled.append).handled == 1


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the stream check before a command finish on a slow machine."""
    monkeypatch.setattr(blockers, "CHECK_WAIT_S", 60.0)


@pytest.mark.usefixtures("patient")
def test_a_restored_device_finds_its_conflict_before_it_runs_a_command(
    plane: Plane, home: Path, tmp_path: Path, opened: Opened
):
    """Regression: a single `receive` ran all waiting commands first, and could not send the first result."""
    backup = shutil.copytree(home, tmp_path / "backup")
    with Device(home) as device:
        send(device, 1)
        device.sync()
    plane.deliver("sensor")
    plane.deliver("sensor")
    restored, handled = opened(backup), list[Command]()
    assert (own_device._receive_waiting(restored, handled.append, 0), handled) == (0, [])  # No retry is announced.
    assert [condition.code for condition in restored.status().conditions] == ["sequence_conflict"]
    restored.recover()
    plane.make_due()
    assert restored.receive(handled.append).handled == 2


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("case", ["other_sender", "service_behind", "raised_floor", "failure", "hang"])
def test_the_check_before_a_command_runs_once_and_stops_it_only_for_a_conflict(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, case: str
):
    if case == "hang":
        monkeypatch.setattr(blockers, "CHECK_WAIT_S", 0.05)
    device, other, checked, has_ended = opened(home), opened(home), list[str](), threading.Event()

    def fetch(client: http.HttpClient, store: Store, project: str) -> object:
        checked.append(project)
        if case == "hang":
            has_ended.wait()
        if case in ("failure", "hang"):
            raise Unreachable("no response")
        send(other, 1)
        other.sync()
        remote = sender.fetch_stream(client, store, project)
        assert remote
        changes = {"service_behind": {"highest": 0}, "raised_floor": {"highest": 9, "replay_floor": 9}}
        return msgspec.structs.replace(remote, **changes.get(case, {}))

    monkeypatch.setattr(blockers, "fetch_stream", fetch)
    try:
        assert (device.receive(print).claimed, checked) == (0, [])
        for _ in range(2):
            plane.deliver("sensor")
            assert device.receive(print).handled == 1
    finally:
        has_ended.set()
    assert (checked, device.status().conditions) == ([PROJECT], [])


def test_a_process_that_only_receives_says_that_a_conflict_stops_its_commands(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    """Regression: only a sync reported the conflict, and a power cut can lose that condition."""
    device.outbox.block(PROJECT, "sequence_conflict")
    plane.deliver("sensor")
    assert [device.receive(print).claimed for _ in range(2)] == [0, 0]
    assert caplog.text.count("takes no commands") == 1
    assert [condition.code for condition in device.status().conditions] == ["sequence_conflict"]
    device.recover()
    assert (device.receive(print).handled, device.status().conditions) == (1, [])


def test_restored_device_stops_before_sending(plane: Plane, home: Path, tmp_path: Path, opened: Opened):
    """It then resumes after the sequences used before the restore, leaving no gap."""
    with Device(home) as device:
        send(device, 1)
        device.sync()
        send(device, 2)
    shutil.copytree(home, tmp_path / "backup")
    with Device(home) as device:
        send(device, *range(3, 8))
        device._store.write("UPDATE events SET state = 'rejected' WHERE sequence IN (4, 6)")  # 4 and 6 never went out
        device._workers.syncer._streams()[0][0]._reconcile = lambda *_: True  # pyright: ignore[reportAttributeAccessIssue]
        device.sync()
    assert plane.cursor("sensor") == (3, 7)
    restored = opened(tmp_path / "backup")
    report = restored.sync()
    assert (report.blocked, report.acknowledged, report.pending) == ({PROJECT: "sequence_conflict"}, 0, 1)
    restored.recover()
    send(restored, 8)
    report = restored.sync()
    assert (report.blocked, report.pending, report.filled) == ({}, 0, 2)
    assert plane.numbers("sensor") == [1, 2, 3, 0, 5, 0, 7, 8]


def test_a_recovery_that_cannot_check_the_streams_uses_no_key(device: Device):
    """Regression: each repeat registered a key, until the device had too many to recover."""
    identity, outage = device.status().identity, Unreachable("status 502", advice=f"{RETRIES} check the gateway.")
    with patch.object(sync, "fetch_stream", side_effect=outage), pytest.raises(Unreachable, match="Repeat the rec"):
        device.recover()
    assert device.status().identity == identity


def test_a_recovery_skips_what_a_clone_sends_during_the_rotation(home: Path, tmp_path: Path, opened: Opened):
    clone, device = opened(shutil.copytree(home, tmp_path / "clone")), opened(home)
    send(device, 1)
    with patch.object(clone._workers.renewer, "rotate_key", device.sync):
        clone.recover()
    send(clone, 2)
    assert clone.sync().acknowledged == 1


def test_a_recovery_does_not_keep_the_key_of_an_unfinished_rotation(device: Device):
    """A copy of the home has that key too."""
    shared = KeyStore(device._home).generate().keyid
    device._store.write("UPDATE device SET rotating = ?", shared)
    device.recover()
    assert read_identity(device._store).earlier_keyids[0] == shared


def test_restored_device_is_not_renamed_with_events_that_have_arrived(plane: Plane, home: Path, tmp_path: Path):
    with Device(home) as device:
        send(device, 1)
    backup = shutil.copytree(home, tmp_path / "backup")
    with Device(home) as device:
        send(device, 2)
        device.sync()
    init = partial(enrol, Home(backup), url=plane.url, tenant=plane.tenant, device="new", code=plane.invite("new"))
    with pytest.raises(DeviceError, match=r"--recover.*--skip-sync"):
        init()
    with Device(backup) as device:
        device.recover()
    init()
    with Device(backup) as device:
        device.sync()
    assert (plane.numbers("sensor"), plane.numbers("new")) == ([1, 2], [])


def test_a_check_that_overlaps_a_sync_leaves_nothing_due(device: Device):
    """The background sender looped without a pause, because no sync took up the request."""
    [(project, _)] = (syncer := device._workers.syncer)._streams()
    project.request_reconcile()
    project._reconciled_inode = device._store.inode  # as by a job that began before the request
    device.sync()
    assert not syncer.has_due()


@pytest.mark.parametrize("more", [0, 2])
def test_restored_device_resends_idempotently_without_rejections(
    plane: Plane, home: Path, tmp_path: Path, opened: Opened, more: int
):
    shutil.copytree(home, tmp_path / "backup")
    with Device(home) as device:
        for number in range(1, 5 + more):
            send(device, number, idempotency_key=f"task-1:{number}")
        device.sync()
    restored = opened(tmp_path / "backup")
    for number in range(1, 5):
        send(restored, number, idempotency_key=f"task-1:{number}")
    if more:  # it looks like a clone
        assert restored.sync().blocked == {PROJECT: "sequence_conflict"}
        restored.recover()
    report = restored.sync()
    assert (report.acknowledged, report.rejected, report.pending) == (4, 0, 0)
    with pytest.raises(EventConflict):
        send(restored, 9, idempotency_key="task-1:1")
    numbers = plane.numbers("sensor")
    assert [number for number in numbers if number] == list(range(1, 5 + more))


@pytest.mark.parametrize("state", ["running", "restarted", "disk was full"])
def test_repeats_of_a_restored_device_survive_a_restore_of_the_service(
    access: Access, running: Running, tmp_path: Path, opened: Opened, state: str
):
    """The service's backup has the first of the two repeated events, and lacks the second."""
    home, backup = tmp_path / "home", tmp_path / "backup"
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(home, "sensor")
        shutil.copytree(home, backup)
        first = opened(home)
        send(first, 1, idempotency_key="1")
        first.sync()
    with copied(access) as older:
        with running(access):
            send(first, 2, idempotency_key="2")
            first.sync()
            device = opened(backup)
            device.recover()
            send(device, 1, idempotency_key="1")
            send(device, 2, idempotency_key="2")
            assert device.sync().pending == 0
        with device._store._lock:
            device._store._repair()
        with running(older) as restored:
            device = device if state == "running" else opened(backup)
            send(device, 3)
            if state == "disk was full":
                full = patch.object(device.outbox, "_retry_selected", side_effect=OutboxFull("the disk is full"))
                with full, pytest.raises(OutboxFull):
                    device.sync()
            assert device.sync().pending == 0
            numbers = Plane(older, restored.url, restored.signing, plane.tenant).numbers("sensor")
            assert [number for number in numbers if number] == [1, 3, 2]


def test_recent_repeats_do_not_keep_old_events(monkeypatch: pytest.MonkeyPatch, device: Device):
    monkeypatch.setattr(outbox, "CHUNK_ROWS", 3)
    send(device, *range(1, 8))
    device.sync()
    device._store.write("UPDATE events SET ended_ms = 1 WHERE sequence <= 4")
    device._store.write("UPDATE events SET sequence = -sequence WHERE sequence > 4")
    device.outbox.prune(PROJECT, time.time_ns() // 1_000_000)
    assert [entry.number for entry in device.outbox.entries("acknowledged")] == [5, 6, 7]
    device.outbox.prune(PROJECT, 2**52)
    assert device.outbox.entries("acknowledged") == []


def test_a_second_copy_is_told_to_take_a_new_name(plane: Plane, home: Path, tmp_path: Path, opened: Opened):
    """Regression: the advice enrolled the second copy under the same name, which blocked the first copy again."""
    other_home = shutil.copytree(home, tmp_path / "other")
    kept, other = opened(home), opened(other_home)
    shared_keyid = kept.status().identity.keyid
    for number, copy in enumerate((kept, other), 1):
        send(copy, number)
        copy.sync()
    kept.recover()
    plane.revoke_key(shared_keyid)
    advice = "second copy of a device also needs a new name"
    with pytest.raises(NotEnrolled, match=advice):
        other.recover()
    other.sync()
    assert {advice in each.advice for each in other.status().conditions} == {True}
    code = plane.invite("second")
    enrol(Home(other_home), url=plane.url, tenant=plane.tenant, device="second", code=code, skip_sync=True)
    send(kept, 3)
    assert (other.sync().blocked, kept.sync().blocked) == ({}, {})
    assert (plane.numbers("sensor"), plane.numbers("second")) == ([1, 3], [2])
