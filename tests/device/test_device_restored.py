"""Restoring a service or device from a backup causes no silent loss and no duplicates."""

import shutil
import socket
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import msgspec
import pytest
from plane import PROJECT, Opened, Plane, problems, require_once, running_plane, send, set_url

from databases import copied
from fleet import as_owner
from postseal.cli import own_device
from postseal.database.access import Access
from postseal.device import Command, Device, DeviceError, background, batches, http, outbox, receive, sender, sync
from postseal.device import home as home_module
from postseal.device.enrolment import enrol
from postseal.device.home import FileLock, Home
from postseal.device.repair import PAGE
from postseal.device.store import Store
from postseal.errors import EventConflict, NotEnrolled, OutboxFull, Unreachable
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.wire.identity import generate_credential
from until import until

Running = Callable[[Access], AbstractContextManager[Plane]]


@pytest.fixture
def running(tmp_path: Path) -> Iterator[Running]:
    """Starts the service on a database, always at the same address."""
    (tmp_path / "keys").mkdir()
    with socket.socket() as reservation:  # Keeps other processes from taking the port between two starts.
        reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reservation.bind(("127.0.0.1", 0))
        yield lambda access: running_plane(access, tmp_path / "keys", port=reservation.getsockname()[1])


def renew(device: Device) -> None:
    """Renew the credential and rotate the key."""
    device._store.write("UPDATE device SET credential_renews_ms = contact_ms - 1")
    device.rotate_key()


def test_restored_service_recovers_lost_events_key_and_credential(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(tmp_path / "home", "sensor")
        device = opened(tmp_path / "home")
        sent = send(device, 1, 2, 3)
        device.sync()
        plane.deliver("sensor")
        kept: list[Command] = []
        device.receive(kept.append)
    with copied(access) as older:
        with running(access) as newer:
            renew(device)
            sent |= send(device, *range(4, 150))
            device.sync()
            tenant = Plane(access, newer.url, newer.signing, plane.tenant)
            tenant.deliver("sensor")
            device.receive(kept.append)
        with running(older) as restored:
            plane = Plane(older, restored.url, restored.signing, plane.tenant)
            assert plane.cursor("sensor") == (4, 4)
            with Device(tmp_path / "home") as again:  # as after a restart; a running device detects it
                report = again.sync()
            assert (report.lost, report.filled, report.blocked) == (147, 0, {})  # with the result of a lost command
            sent |= send(device, 150)
            device.sync()
            require_once(plane, device, "sensor", sent)
            plane.deliver("sensor")  # with a sequence that the device has seen
            assert device.receive(kept.append).handled == 1
            assert [event.sequence for event in kept] == [1, 2, 2]


@pytest.mark.parametrize("then", ["sync", "recover", "restore"])
def test_a_repaired_device_goes_on_and_reports_its_losses(
    access: Access, running: Running, tmp_path: Path, opened: Opened, then: str
):
    """Each device loses its pending events and its record of a command. Two also lose their sequence counters."""
    names, runs = ("events", "counters", "project"), list[str]()
    with running(access) as fresh:
        plane = fresh.with_tenant()
        for name in names:
            plane.enrol(tmp_path / name, name)
            plane.deliver(name)
    with copied(access) as older:
        with running(access):
            for name in names:
                with Device(tmp_path / name) as device:
                    send(device, *range(1, 11))
                    device.receive(lambda _, name=name: runs.append(name))
                    device.sync()
                    send(device, 11, 12)
                lose_pages(tmp_path / name, keeps_counters=name == "events", keeps_first_events=name != "project")
        with running(database := older if then == "restore" else access):
            plane = replace(plane, access=database)
            for name in names:
                device, before = opened(tmp_path / name), plane.retained(name)
                [repaired] = [str(each) for each in device.status().conditions]
                if name == "project":  # Only an enrolment tells a device its projects.
                    assert (device.status().streams, "device invite --add-key" in repaired) == ([], True)
                    plane.enrol(tmp_path / name, name, adds_key=True)
                if then == "recover":
                    device.recover()
                sent = send(device, 13)  # Without the counter, this can take a sequence that the service has.
                if (name, then) == ("counters", "sync"):
                    assert device.sync().blocked == {PROJECT: "sequence_conflict"}
                    device.recover()
                plane.deliver(name)
                device.receive(lambda _, name=name: runs.append(name))
                assert (device.sync().pending, problems(device)) == (0, {"database": "database_repaired"})
                after, numbers = plane.retained(name), [number for number in plane.numbers(name) if number]
                assert before.items() <= after.items()
                assert plane.cursor(name) == (len(after), len(after))
                assert numbers == sorted(set(numbers))
                assert sent.keys() <= {payload["eventId"] for payload in after.values()}
                assert plane.states(name) == ["delivered"] * 2
                assert runs.count(name) == (3 if then == "restore" else 2)
                assert "A command can run again" in repaired


def lose_pages(home: Path, *, keeps_counters: bool, keeps_first_events: bool) -> None:
    """Erase the records of commands and the later events."""
    with closing(sqlite3.connect(file := home / "device.db")) as database:
        roots = dict(database.execute("SELECT name, rootpage - 1 FROM sqlite_master"))
    content = file.read_bytes()
    pages = [content[at : at + PAGE] for at in range(0, len(content), PAGE)]
    lost = {number for number, page in enumerate(pages) if b"controlplane/v1" in page}
    lost -= {number for number in lost if keeps_first_events and b'"sequence":1}' in pages[number]}
    lost |= {roots["received"]} if keeps_counters else {roots["received"], roots["streams"]}
    file.write_bytes(b"".join(bytes(PAGE) if number in lost else page for number, page in enumerate(pages)))
    if not keeps_counters:
        (home / "device.db-copy").unlink()


def test_the_device_logs_events_that_a_floor_closed_after_a_restore(
    access: Access, running: Running, tmp_path: Path, opened: Opened, caplog: pytest.LogCaptureFixture
):
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(tmp_path / "home", "sensor")
    with copied(access) as older:
        with running(access), Device(tmp_path / "home") as device:
            send(device, 1, 2, 3)
            device.sync()
        with running(older):
            replace(plane, access=older).raise_floor("sensor", 2, force=True)
            assert opened(tmp_path / "home").sync().lost == 1
    assert "cannot resend 2 events at or below the replay floor" in caplog.text


def test_a_new_name_recovers_the_lost_events_of_a_device_retired_after_a_restore(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    """The warning of `device retire` gives this advice."""
    home = tmp_path / "home"
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(home, "sensor")
    with copied(access) as older:
        with running(access), Device(home) as device:
            send(device, 1, 2)
            device.sync()
        with running(older):
            restored = replace(plane, access=older)
            restored.retire("sensor")
            with Device(home) as device:
                device.sync()
                assert [stream.pending for stream in device.outbox.streams()] == [2]
            restored.enrol(home, "renamed")
            opened(home).sync()
            assert restored.query("SELECT count(*) FROM identities WHERE tenant = %s") == [(2,)]


def test_a_service_that_lost_two_renewals_accepts_the_key(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    """The only credential that the service knows is still valid, and the device no longer has it."""
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(tmp_path / "home", "sensor")
    device = opened(tmp_path / "home")
    with copied(access) as older:
        with running(access):
            for _ in range(2):
                renew(device)
                device.sync()
        with as_owner(older) as owner:
            owner.execute("INSERT INTO timelines VALUES (2, 'restored')")  # as `postseal restore` does
        with running(older):
            send(device, 1)
            assert device.sync().acknowledged == 1


@pytest.mark.parametrize("retries", [True, False])
def test_running_device_detects_a_restored_service(
    access: Access, running: Running, tmp_path: Path, opened: Opened, *, retries: bool
):
    """An acknowledgement shows that the cursor moved back. Heartbeats replace events that are too old."""
    with running(access) as fresh:
        plane = fresh.with_tenant()
        plane.enrol(tmp_path / "home", "sensor")
        device = opened(tmp_path / "home")
    with copied(access) as older:
        with running(access):
            send(device, *range(1, 6))
            device.sync()
            device._store.write("DELETE FROM events WHERE sequence < 3")
        with running(older) as restored:
            plane = Plane(older, restored.url, restored.signing, plane.tenant)
            send(device, 6)
            if not retries:
                with pytest.raises(Unreachable, match=r"has lost events.*will resend them"):
                    device.sync(retry_for_s=0)
            report = device.sync()
            assert (report.lost, report.filled) == (3, 2)
            assert plane.numbers("sensor") == [0, 0, 3, 4, 5, 6]
            assert plane.cursor("sensor") == (6, 6)


def test_idle_devices_recover_from_a_restore(
    access: Access, running: Running, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Without new events, no verdict shows that the service has lost a key or events."""
    names = ("reports", "rotates", "resends")
    with running(access) as fresh:
        plane = fresh.with_tenant()
        for name in names:
            plane.enrol(tmp_path / name, name)
    reports, rotates, resends = (opened(tmp_path / name) for name in names)
    with copied(access) as older:
        with running(access):
            keyid = reports.rotate_key()
            rotates.rotate_key()
            send(resends, 1)
            resends.sync()
        with pytest.raises(Unreachable):
            resends.receive(print)
        monkeypatch.setattr(sync, "RECHECK_INTERVAL_S", 0.0)
        monkeypatch.setattr(background, "IDLE_SYNC_S", 3_600.0)
        with running(older):
            plane = replace(plane, access=older)
            reports.sync()
            assert plane.query("SELECT 1 FROM keys WHERE tenant = %s AND keyid = %s", keyid)
            rotates.rotate_key()
            send(rotates, 1)
            assert rotates.sync().acknowledged == 1
            with resends.connected():
                until(lambda: plane.cursor("resends") == (1, 1))


def test_an_idle_device_reports_its_revoked_key(plane: Plane, device: Device):
    plane.revoke_key(device.status().identity.keyid)
    device.sync()
    assert [condition.code for condition in device.status().conditions] == ["key_revoked"]


def test_an_idle_device_reports_its_refused_credential(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0.0)
    device.sync()
    device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())
    device.sync()
    assert [condition.code for condition in device.status().conditions] == ["credential_refused"]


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
        patched.setattr(receiver, "_clear_failure", lambda _: device.outbox.block(PROJECT, "sequence_conflict"))
        assert (device.receive(handled.append).deferred, handled) == (1, [])
    device.recover()
    plane.make_due()
    assert device.receive(handled.append).handled == 1


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the stream check before a command finish on a slow machine."""
    monkeypatch.setattr(receive, "CHECK_WAIT_S", 60.0)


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
        monkeypatch.setattr(receive, "CHECK_WAIT_S", 0.05)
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

    monkeypatch.setattr(receive, "fetch_stream", fetch)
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


def test_a_running_device_fills_the_sequences_of_dropped_events(plane: Plane, tmp_path: Path, opened: Opened):
    """No sync runs while the device is outside the project."""
    plane, home = plane.with_tenant("apollo", "zeus"), tmp_path / "home"
    plane.enrol(home, "sensor", "apollo", "zeus")
    device = opened(home)
    device.sync()
    send(device, 1, 2, project="zeus")
    plane.enrol(home, "sensor", "apollo", adds_key=True)
    device.outbox.drop_project("zeus")
    plane.enrol(home, "sensor", "apollo", "zeus", adds_key=True)
    send(device, 3, project="zeus")
    device.sync()
    assert plane.cursor("sensor", "zeus") == (3, 3)


def test_events_no_longer_stored_are_replaced_by_heartbeats(monkeypatch: pytest.MonkeyPatch, device: Device):
    """The device uses several transactions."""
    monkeypatch.setattr(outbox, "CHUNK_ROWS", 10)
    device._store.write("UPDATE streams SET next = 36")
    send(device, 1)
    report = device.sync()
    assert (report.filled, report.acknowledged) == (35, 36)


@pytest.mark.parametrize("signs", [True, False])
def test_a_trial_sends_nothing_to_production(
    service: Plane, access: Access, running: Running, tmp_path: Path, opened: Opened, signs: bool
):
    """Both use the same names. The device took production for the trial at a new address, and sent its history."""
    trial, home = service.with_tenant(signs=signs), tmp_path / "home"
    trial.enrol(home, "sensor")
    device = opened(home)
    send(device, 1)
    trial.enrol(home, "sensor", adds_key=True, url=trial.url.replace("127.0.0.1", "localhost"))  # a true move
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s)", [trial.tenant])
        owner.execute("INSERT INTO projects VALUES (%s, %s)", [trial.tenant, PROJECT])
    with running(access) as other:
        production = replace(other, tenant=trial.tenant)
        if signs:
            production.create_signing_key()
        init = partial(enrol, Home(home), url=production.url, tenant=trial.tenant, device="sensor")
        with pytest.raises(DeviceError, match="may not go to another"):
            init(code=production.invite("sensor"), skip_sync=True)
        assert device.sync().acknowledged == 1
        production.enrol(home, "sensor", adds_key=True)
        opened(home).sync()
        assert production.retained("sensor") == {}


def test_sync_waits_for_the_pause_of_a_project(device: Device, monkeypatch: pytest.MonkeyPatch):
    device.sync()
    syncer = device._workers.syncer
    syncer._senders[PROJECT].pause = batches.Pause(Unreachable("deferred"), http.Backoff(), time.monotonic() + 0.05)
    monkeypatch.setattr(syncer, "end_pauses", lambda: None)
    send(device, 1)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize("changes", [(), ("rotation", "enrolment", "rotation")], ids=["same key", "later keys"])
def test_a_service_restored_at_a_new_url_gets_its_lost_events(
    access: Access, running: Running, tmp_path: Path, opened: Opened, changes: tuple[str, ...]
):
    """The tenant has no signing keys, and the backup may predate the device's latest keys."""
    with running(access) as fresh:
        plane = fresh.with_tenant(signs=False)
        plane.enrol(tmp_path / "home", "sensor")
    device = opened(tmp_path / "home")
    with copied(access) as older:
        with running(access):
            sent = send(device, 1)
            device.sync()
            for change in changes:
                if change == "rotation":
                    device.rotate_key()
                else:
                    plane.enrol(tmp_path / "home", "sensor", adds_key=True)
        with running(older):
            moved = replace(plane, access=older, url=plane.url.replace("127.0.0.1", "localhost"))
            moved.enrol(tmp_path / "home", "sensor", adds_key=True)
            assert opened(tmp_path / "home").sync().lost == 1
            require_once(moved, device, "sensor", sent)


def test_a_credential_is_recovered_with_the_key_that_a_restored_service_knows(plane: Plane, device: Device):
    lost = device.rotate_key()
    plane.query("DELETE FROM keys WHERE tenant = %s AND keyid = %s", lost)
    plane.query("UPDATE keys SET state = 'active', accept_until = NULL WHERE tenant = %s")
    plane.query("UPDATE credentials SET expires_at = now() - interval '1 day' WHERE tenant = %s")
    device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())  # It was lost too.
    send(device, 1)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize("change", ["name", "tenant", "service"])
def test_lost_events_are_resent_before_the_home_becomes_another_device(
    service: Plane, access: Access, running: Running, tmp_path: Path, change: str
):
    home, elsewhere = tmp_path / "home", service.with_tenant()
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s)", [elsewhere.tenant])
        owner.execute("INSERT INTO projects VALUES (%s, %s)", [elsewhere.tenant, PROJECT])
    with running(access) as fresh:
        (plane := replace(fresh, tenant=elsewhere.tenant)).enrol(home, "sensor")
        with Device(home) as device:
            send(device, 1, 2)
            device._store.write("UPDATE events SET state = 'acknowledged'")  # As after a restore of the service.
        target = {"name": plane, "tenant": service.with_tenant(), "service": elsewhere}[change]
        target.enrol(home, name := "second" if change == "name" else "sensor")
        with Device(home) as device:
            device.sync()
        assert (plane.numbers("sensor"), target.numbers(name)) == ([1, 2], [])


@pytest.mark.parametrize("signs", [True, False])
def test_another_service_at_the_same_url_gets_no_events(
    service: Plane, access: Access, running: Running, tmp_path: Path, signs: bool
):
    """Regression: unless both tenants had signing keys, a reinstalled server got the events and the old results."""
    (plane := service.with_tenant(signs=signs)).enrol(home := tmp_path / "home", "sensor")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s)", [plane.tenant])
        owner.execute("INSERT INTO projects VALUES (%s, %s)", [plane.tenant, PROJECT])
    with running(access) as fresh, Device(home) as device:
        send(device, 1)
        device.sync()
        other = replace(fresh, tenant=plane.tenant)
        if signs:
            other.create_signing_key()
        set_url(device, other.url)
        init = partial(enrol, Home(home), url=other.url, tenant=other.tenant, device="sensor")
        fleet_code = other.operate(create_fleet_code, NewFleetCode("kiosks", [PROJECT], 1, expires_in_s=600)).code
        with pytest.raises(DeviceError, match="A fleet code cannot move it"):
            init(code=fleet_code)
        code = other.invite("sensor", adds_key=True)
        for _ in range(2):  # The service knows the key of a failed attempt, which proves nothing.
            with pytest.raises(DeviceError, match="--skip-sync"):
                init(code=code)
        assert len(device.outbox.entries("acknowledged")) == 1
        init(code=code, skip_sync=True)
        with Device(home) as enrolled:
            enrolled.sync()
        assert other.retained("sensor") == {}


@pytest.mark.parametrize("key", ["revoked", "lost"])
def test_a_device_without_a_usable_key_recognises_its_tenant(service: Plane, tmp_path: Path, opened: Opened, key: str):
    (plane := service.with_tenant(signs=False)).enrol(home := tmp_path / "home", "sensor")
    with Device(home) as device:
        send(device, 1)
        device._store.write("UPDATE events SET state = 'acknowledged'")
        if key == "revoked":
            plane.revoke_key(device.status().identity.keyid)
    for file in (home / "keys").iterdir() if key == "lost" else ():
        file.unlink()
    plane.enrol(home, "sensor", adds_key=True)
    assert opened(home).sync().lost == 1
    assert plane.numbers("sensor") == [1]


@pytest.mark.parametrize("change", ["nothing", "url and signing keys"])
def test_a_backup_from_before_the_enrolment_gets_the_events(
    access: Access, running: Running, tmp_path: Path, opened: Opened, change: str
):
    plane = Plane(access, "", tmp_path / "keys" / "signing").with_tenant(signs=False)
    with copied(access) as older:
        with running(access) as newer:
            if change != "nothing":
                plane.create_signing_key()
            plane.enrol(home := tmp_path / "home", "sensor", url=newer.url)
            send(device := opened(home), 1)
            device.sync()
            send(device, 2)
        with running(older) as fresh:
            restored = replace(fresh, tenant=plane.tenant)
            if change != "nothing":
                restored = replace(restored, url=fresh.url.replace("127.0.0.1", "localhost"))
                restored.create_signing_key()
            restored.enrol(home, "sensor")
            opened(home).sync()
            assert restored.numbers("sensor") == [1, 2]


@pytest.mark.parametrize(("change", "is_fleet"), [("url", False), ("url", True), ("signing keys", True)])
def test_a_tenant_that_was_created_again_gets_the_events_if_the_user_says_so(
    service: Plane, access: Access, running: Running, tmp_path: Path, opened: Opened, change: str, is_fleet: bool
):
    """The backup is older than the tenant, so the restored service looks like a reinstalled one."""
    (plane := service.with_tenant(signs=change != "url")).enrol(home := tmp_path / "home", "sensor")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%s)", [plane.tenant])
        owner.execute("INSERT INTO projects VALUES (%s, %s)", [plane.tenant, PROJECT])
    sent = send(device := opened(home), 1)
    device.sync()
    sent |= send(device, 2)
    with running(access) as fresh:
        restored = replace(fresh, tenant=plane.tenant)
        if change == "url":
            set_url(device, "http://127.0.0.1:1")
        else:
            set_url(device, restored.url)
            restored.create_signing_key()
        fleet = NewFleetCode("kiosks", [PROJECT], 1, expires_in_s=600)
        code = restored.operate(create_fleet_code, fleet).code if is_fleet else restored.invite("sensor")
        init = partial(enrol, Home(home), url=restored.url, tenant=plane.tenant, device="sensor", code=code)
        if change == "url" and is_fleet:
            init()
            assert device.status().identity.url != restored.url
        else:
            for skip_sync in (False, True):
                with pytest.raises(DeviceError, match="--restored.*A fleet code" if is_fleet else "--restored"):
                    init(skip_sync=skip_sync)
            with Home(home).lock("receiving"), pytest.raises(DeviceError, match="--restored"):
                init()
            assert "--restored" in str(device.status().conditions)
        for other in ({"tenant": "other"}, {"device": "other"}):
            with pytest.raises(DeviceError, match="needs a home that is enrolled as"):
                init(restored=True, **other)
        init(restored=True)
        device.sync()
        require_once(restored, device, "sensor", sent)


def test_a_fleet_code_enrols_a_device_again_only_if_the_service_has_lost_it(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    with running(access) as fresh:
        plane = fresh.with_tenant()
        code = plane.operate(create_fleet_code, NewFleetCode("kiosks", [PROJECT], 9, 4_000_000_000_000)).code
    init = partial(enrol, Home(tmp_path / "home"), url=plane.url, tenant=plane.tenant, device="", code=code)
    with copied(access) as older:
        with running(access):
            init()
            device = opened(tmp_path / "home")
            sent, name = send(device, 1, 2), device.status().identity.device
            device.sync()
        sent |= send(device, 3)
        with Home(tmp_path / "home").lock("syncing"):  # as by an application that sends its backlog
            init(url=f"{plane.url}/")  # A boot without the service changes nothing.
        plane = replace(plane, access=older)
        with running(older):
            set_url(device, url := plane.url.replace("127.0.0.1", "localhost"))
            init()
            assert device.status().identity.url == url
            set_url(device, plane.url)
            init()
            opened(tmp_path / "home").sync()
            require_once(plane, device, name, sent)
        plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s")
        plane.retire(name)
        with running(older), pytest.raises(NotEnrolled, match="already enrolled"):
            init()
        assert plane.query("SELECT device FROM keys WHERE tenant = %s") == [(name,)]


def test_a_project_that_a_code_left_out_gets_its_events_back(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    """The enrolment deleted the only copies of events that the restored service had lost."""
    home = tmp_path / "home"
    with running(access) as fresh:
        plane = fresh.with_tenant(PROJECT, "zeus")
    with copied(access) as older:
        with running(access):
            plane.enrol(home, "sensor", PROJECT, "zeus")
            send(device := opened(home), 1, 2, project="zeus")
            device.sync()
        with running(older):
            plane = replace(plane, access=older)
            plane.enrol(home, "sensor", PROJECT)
            assert opened(home).sync().acknowledged == 0
            plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
            report = opened(home).sync()
    assert (report.lost, report.acknowledged, report.filled) == (2, 2, 0)


def test_a_service_restored_from_before_the_device_left_a_project_gets_its_events(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    home = tmp_path / "home"
    with running(access) as fresh:
        plane = fresh.with_tenant(PROJECT, "zeus")
        plane.enrol(home, "sensor", PROJECT, "zeus")
    with copied(access) as older:
        with running(access):
            send(device := opened(home), 1, 2, project="zeus")
            device.sync()
            plane.enrol(home, "sensor", PROJECT, adds_key=True)
            (device := opened(home)).sync()
        with as_owner(older) as owner:  # After a recorded restore, the device's earlier key gets it a credential.
            owner.execute("INSERT INTO timelines VALUES (1000, 'restored')")
        with running(older), patch.object(sync, "RECONCILE_INTERVAL_S", 0):
            device.sync()
            assert replace(plane, access=older).cursor("sensor", "zeus") == (2, 2)


@pytest.mark.parametrize("has_conflict", [False, True])
def test_a_left_project_is_quiet_and_keeps_its_events_for_a_week(
    plane: Plane, tmp_path: Path, opened: Opened, has_conflict: bool
):
    plane, home = plane.with_tenant(PROJECT, "zeus"), tmp_path / "home"
    plane.enrol(home, "sensor", PROJECT, "zeus")
    send(device := opened(home), 1, 2, project="zeus")
    device.sync()
    if has_conflict:  # A restored service serves the project again, and has an event of a clone.
        device._store.write("UPDATE streams SET open = 0 WHERE project = 'zeus'")
        plane.query("UPDATE streams SET contiguous = 3, highest = 3 WHERE tenant = %s AND project = 'zeus'")
    else:
        plane.enrol(home, "sensor", PROJECT, adds_key=True)
    device._store.write("UPDATE events SET ended_ms = ended_ms - (9 - 1.5 * sequence) * 86400000")
    device = opened(home)
    assert device.sync() == sender.SyncReport()
    assert [entry.sequence for entry in device.outbox.entries("acknowledged")] == [2]
    status = device.status()
    assert ([stream.project for stream in status.streams], status.conditions) == ([PROJECT], [])
    with patch.object(sender, "fetch_stream", wraps=sender.fetch_stream) as fetch:
        device.sync()
        assert fetch.call_count == 0
        with patch.object(sync, "RECONCILE_INTERVAL_S", 0):
            assert not device._workers._check_streams(threading.Event())
        fetch.reset_mock()
        plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
        device.sync()
        assert fetch.call_count == 1


@pytest.fixture
def left(service: Plane, tmp_path: Path) -> Plane:
    """The tenant of a device that has left zeus. Its acknowledged event there is older than a week."""
    (plane := service.with_tenant(PROJECT, "zeus")).enrol(home := tmp_path / "home", "sensor", PROJECT, "zeus")
    with Device(home) as device:
        send(device, 1, project="zeus")
        device._store.write("UPDATE events SET state = 'acknowledged', ended_ms = 1")  # The service has lost it.
    plane.enrol(home, "sensor", PROJECT, adds_key=True)
    return plane


def lose_event(device: Device) -> None:
    """Make the device remember an acknowledgement in apollo that the service lacks, as after a restore."""
    send(device, 2)
    device._store.write("UPDATE events SET state = 'acknowledged' WHERE project = ?", PROJECT)
    device._store.write("UPDATE streams SET contiguous = 1, highest = 1 WHERE project = ?", PROJECT)


@pytest.mark.parametrize("sign", ["another project", "--restored", "fleet code"])
def test_a_restore_keeps_and_reports_the_events_of_a_left_project(
    left: Plane,
    access: Access,
    running: Running,
    tmp_path: Path,
    opened: Opened,
    sign: str,
    caplog: pytest.LogCaptureFixture,
):
    """Regression: the device deleted the only copies without a message."""
    plane, device = left, opened(home := tmp_path / "home")
    init = partial(enrol, Home(home), tenant=plane.tenant, device="sensor")
    with ExitStack() as held:
        if sign == "another project":
            lose_event(device)
        elif sign == "--restored":
            init(url=plane.url, code=plane.invite("sensor", adds_key=True), restored=True)
        else:
            [row] = plane.query("SELECT tenant, created_at FROM tenants WHERE tenant = %s")
            with as_owner(access) as owner:
                owner.execute("INSERT INTO tenants (tenant, created_at) VALUES (%s, %s)", row)
                owner.execute(
                    "INSERT INTO projects VALUES (%s, %s), (%s, 'zeus')", [plane.tenant, PROJECT, plane.tenant]
                )
            plane = replace(held.enter_context(running(access)), tenant=plane.tenant)
            set_url(device, plane.url)
            init(
                url=plane.url, code=plane.operate(create_fleet_code, NewFleetCode("all", [PROJECT], 1, 4 * 10**12)).code
            )
        for _ in range(2):
            assert device.sync().blocked == {"zeus": "service_restored"}
            [condition] = device.status().conditions
            assert (condition.code, str(condition) in caplog.text) == ("service_restored", True)
            plane.enrol(home, "sensor", PROJECT, adds_key=True)  # Neither this nor a restart ends the condition.
            device = opened(home)
        with pytest.raises(DeviceError, match=r"zeus is blocked.*--skip-sync"):
            plane.enrol(home, "renamed")
        plane.enrol(home, "sensor", PROJECT, "zeus", adds_key=True)
        assert (device.sync().lost, device.status().conditions, plane.cursor("sensor", "zeus")) == (1, [], (1, 1))


def test_leaving_a_project_that_a_restore_has_taken_away_keeps_its_events(
    service: Plane, tmp_path: Path, opened: Opened
):
    (plane := service.with_tenant(PROJECT, "zeus")).enrol(home := tmp_path / "home", "sensor", PROJECT, "zeus")
    send(device := opened(home), 1, project="zeus")
    device._store.write("UPDATE events SET state = 'acknowledged', ended_ms = 1")
    device.outbox.block("zeus", "route_mismatch")  # The device joined zeus after the backup.
    plane.enrol(home, "sensor", PROJECT, adds_key=True)
    device = opened(home)
    assert device.sync().blocked == {"zeus": "service_restored"}
    device._store.write("DELETE FROM events")  # A size limit has evicted them.
    assert device.sync().blocked == {}


def test_a_left_project_keeps_its_events_until_the_others_are_checked_or_it_is_dropped(
    left: Plane, tmp_path: Path, opened: Opened
):
    lose_event(device := opened(tmp_path / "home"))

    def fetch(_http: object, _store: object, project: str) -> None:
        if project == PROJECT:
            raise Unreachable("the service is down")

    with patch.object(sender, "fetch_stream", fetch), pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    assert device.sync().blocked == {"zeus": "service_restored"}
    device.send("acme.unknown", {})
    device.sync()
    device.outbox.drop(device.outbox.entries("rejected")[0].number)
    assert [condition.code for condition in device.status().conditions] == ["service_restored"]
    assert device.outbox.drop_project("zeus") == 1
    assert (device.status().conditions, device.sync().blocked, left.cursor("sensor", "zeus")) == ([], {}, (0, 0))


def test_recovery_keeps_the_key_until_it_has_the_lock(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(home_module, "LOCK_TIMEOUT_S", 0)
    keyid = device.status().identity.keyid
    with device._home.lock("syncing"), pytest.raises(Unreachable) as raised:
        device.recover()
    assert device.status().identity.keyid == keyid
    assert "stop the application" in raised.value.advice


@pytest.mark.parametrize("action", ["enrol", "recover"])
def test_a_sync_lets_a_waiting_change_go_first(plane: Plane, home: Path, device: Device, action: str):
    """A connected application took the lock again at once, so `init` timed out."""
    change = device.recover if action == "recover" else partial(plane.enrol, home, "sensor", adds_key=True)
    keyid, stop = device.status().identity.keyid, threading.Event()
    with ThreadPoolExecutor() as pool:
        with device._home.lock("syncing"):
            changed = pool.submit(change)
            until(FileLock(home / "reconfiguring").is_held)
            with patch.object(stop, "wait", side_effect=lambda _: stop.set()) as wait:
                device._workers.syncer.sync(retry_for_s=0, stop=stop, upkeep=bool)
        changed.result()
    wait.assert_called_once_with(home_module.GIVE_WAY_S)
    assert device.status().identity.keyid != keyid


def test_a_refused_recovery_is_no_longer_advised(
    plane: Plane, home: Path, tmp_path: Path, opened: Opened, capsys: pytest.CaptureFixture[str]
):
    backup = shutil.copytree(home, tmp_path / "backup")
    with Device(home) as device:
        send(device, 1)
        device.sync()
        device.rotate_key()
    restored = opened(backup)
    restored.sync()
    assert "--recover" in str(restored.status().conditions)
    with pytest.raises(NotEnrolled):
        restored.recover()
    restored.sync()
    assert {each.advice for each in restored.status().conditions} == {http.NEW_CODE}
    with patch("signal.signal"), pytest.raises(SystemExit):
        own_device._sync(own_device.parser().parse_args(["sync", "--home", str(backup)]))
    assert http.NEW_CODE in capsys.readouterr().err
    plane.enrol(backup, "sensor", adds_key=True)
    assert (restored.sync().blocked, restored.status().conditions) == ({}, [])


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
