"""Restoring the service from a backup causes no silent loss and no duplicates."""

import shutil
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
from plane import PROJECT, Opened, Plane, Running, problems, require_once, running_plane, send, set_url

from databases import copied
from fleet import as_owner
from postseal.cli import own_device
from postseal.database.access import Access
from postseal.device import Command, Device, DeviceError, background
from postseal.device.enrolment import enrol
from postseal.device.network import http
from postseal.device.sending import batches, outbox, sync
from postseal.device.storage import home as home_module
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.device.storage.repair import PAGE, list_losses, record_gaps
from postseal.errors import NotEnrolled, Unreachable
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.wire.proofs import generate_credential
from until import WAIT_LIMIT_S, until


@pytest.fixture(scope="module")
def second_service(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Plane]:
    """A service with another URL and database than `service`."""
    with running_plane(shared_access, tmp_path_factory.mktemp("keys")) as plane:
        yield plane


def add_tenant(service: Plane, tenant: str) -> Plane:
    """Create a tenant with this name and without signing keys."""
    plane = replace(service, tenant=tenant)
    plane.query("INSERT INTO tenants VALUES (%s)")
    plane.query("INSERT INTO projects VALUES (%s, %s)", PROJECT)
    return plane


def renew(device: Device) -> None:
    """Renew the credential and rotate the key."""
    device._store.write("UPDATE device SET credential_renews_ms = contact_ms - 1")
    device.rotate_key()


def test_restored_service_recovers_lost_events_key_and_credential(
    access: Access, running: Running, tmp_path: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(batches, "BATCH_EVENTS", 5)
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
            sent |= send(device, *range(4, 15))
            device.sync()
            tenant = Plane(access, newer.url, newer.signing, plane.tenant)
            tenant.deliver("sensor")
            device.receive(kept.append)
        with running(older) as restored:
            plane = Plane(older, restored.url, restored.signing, plane.tenant)
            assert plane.cursor("sensor") == (4, 4)
            with Device(tmp_path / "home") as again:  # as after a restart; a running device detects it
                report = again.sync()
            assert (report.lost, report.filled, report.blocked) == (12, 0, {})  # with the result of a lost command
            sent |= send(device, 15)
            device.sync()
            require_once(plane, device, "sensor", sent)
            plane.deliver("sensor")  # with a sequence that the device has seen
            assert device.receive(kept.append).handled == 1
            assert [event.sequence for event in kept] == [1, 2, 2]


LOSSES = ("events", "counters", "project")
"""Each of these devices loses its pending events and its record of a command. Two also lose their sequence counters."""


@pytest.mark.parametrize("then", ["sync", "recover"])
@pytest.mark.parametrize("name", LOSSES)
def test_a_repaired_device_goes_on_and_reports_its_losses(
    plane: Plane, tmp_path: Path, opened: Opened, name: str, then: str
):
    plane.enrol(home := tmp_path / name, name)
    plane.deliver(name)
    use_and_damage(home)
    require_repaired(plane, home, opened, then)


def test_a_repaired_device_goes_on_with_a_restored_service(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    with running(access) as fresh:
        plane = fresh.with_tenant()
        for name in LOSSES:
            plane.enrol(tmp_path / name, name)
            plane.deliver(name)
    with copied(access) as older:
        with running(access):
            for name in LOSSES:
                use_and_damage(tmp_path / name)
        with running(older):
            for name in LOSSES:
                require_repaired(replace(plane, access=older), tmp_path / name, opened, "restore")


def use_and_damage(home: Path) -> None:
    """Send events and handle a command. Then cause the loss after which the home is named."""
    with Device(home) as device:
        send(device, *range(1, 11))
        assert device.receive(lambda _: None).handled == 1
        device.sync()
        send(device, 11, 12)
    lose_pages(home, keeps_counters=home.name == "events", keeps_first_events=home.name != "project")


def require_repaired(plane: Plane, home: Path, opened: Opened, then: str) -> None:
    """Assert that a device from `use_and_damage` sends and receives again, and repeats no event."""
    name, runs = home.name, list[Command]()
    device, before = opened(home), plane.retained(name)
    [repaired] = [str(each) for each in device.status().conditions]
    if name == "project":  # Only an enrolment tells a device its projects.
        assert (device.status().streams, "device invite --add-key" in repaired) == ([], True)
        plane.enrol(home, name, adds_key=True)
    if then == "recover":
        device.recover()
    sent = send(device, 13)  # Without the counter, this can take a sequence that the service has.
    if (name, then) == ("counters", "sync"):
        assert device.sync().blocked == {PROJECT: "sequence_conflict"}
        device.recover()
    plane.deliver(name)
    device.receive(runs.append)
    further_loss = {"outbox": "events_lost"} if (name, then) == ("events", "restore") else {}
    assert (device.sync().pending, problems(device)) == (0, {"database": "database_repaired"} | further_loss)
    after, numbers = plane.retained(name), [number for number in plane.numbers(name) if number]
    assert before.items() <= after.items()
    assert plane.cursor(name) == (len(after), len(after))
    assert numbers == sorted(set(numbers))
    assert sent.keys() <= {payload["eventId"] for payload in after.values()}
    assert plane.states(name) == ["delivered"] * 2
    assert len(runs) == (2 if then == "restore" else 1)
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
            (earlier_repair := tmp_path / "home" / "damaged-1").mkdir()  # Its loss must not hide the new loss.
            (earlier_repair / "report.json").write_text('{"saved": 0, "lost": 1}')
        with running(older) as restored:
            plane = Plane(older, restored.url, restored.signing, plane.tenant)
            send(device, 6)
            if not retries:
                with pytest.raises(Unreachable, match=r"has lost events.*will resend them"):
                    device.sync(retry_for_s=0)
                assert device.status().streams[0].contiguous == 5  # The next process must see the restore too.
                device = opened(tmp_path / "home")
            report = device.sync()
            assert (report.lost, report.filled) == (3, 2)
            assert problems(device) == {"database": "database_repaired", "outbox": "events_lost"}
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


@pytest.mark.parametrize(
    "evidence", ["UPDATE streams SET highest = 2", "UPDATE events SET state = 'acknowledged' WHERE sequence = 3"]
)
def test_a_loss_behind_a_gap_is_recorded(device: Device, evidence: str):
    """The first event never arrived, so the restore does not move the contiguous cursor."""
    send(device, 1, 2, 3)
    device._store.write("DELETE FROM events WHERE sequence = 2")
    device._store.write(evidence)
    assert (device.sync().filled, problems(device)) == (1, {"outbox": "events_lost"})


@pytest.mark.parametrize("is_crash", [True, False], ids=["crash", "full disk"])
@pytest.mark.parametrize("filled_through", [0, 1, 5])
def test_lost_events_are_counted_once_if_the_filling_ends_early(
    plane: Plane, home: Path, opened: Opened, filled_through: int, is_crash: bool
):
    def fill_some(project: str, _missing: outbox.Ranges) -> int:
        count = outbox.Outbox.fill_gaps(device.outbox, project, [(1, filled_through)])
        if is_crash:
            raise SystemExit
        return count

    with Device(home) as device:
        send(device, *range(1, 6))
        device._store.write("DELETE FROM events WHERE sequence <> 3")
        device._store.write("UPDATE streams SET contiguous = 5, highest = 5")
        with patch.object(device.outbox, "fill_gaps", fill_some), suppress(SystemExit):
            device.sync()
    opened(home).sync()
    assert (plane.numbers("sensor"), list_losses(home / "device.db")) == ([0, 0, 3, 0, 0], [4])


def test_the_same_sequences_count_again_under_a_new_name(tmp_path: Path):
    for producer in ("acme/sensor", "acme/sensor", "acme/sensor-2"):
        record_gaps(tmp_path / "device.db", "apollo", producer, [(1, 5)])
    assert list_losses(tmp_path / "device.db") == [10]


def test_events_no_longer_stored_are_replaced_by_heartbeats(monkeypatch: pytest.MonkeyPatch, device: Device):
    """The device uses several transactions."""
    monkeypatch.setattr(outbox, "CHUNK_ROWS", 10)
    device._store.write("UPDATE streams SET next = 36")
    send(device, 1)
    report = device.sync()
    assert (report.filled, report.acknowledged) == (35, 36)


@pytest.mark.parametrize("signs", [True, False])
def test_a_trial_sends_nothing_to_production(
    service: Plane, second_service: Plane, tmp_path: Path, opened: Opened, signs: bool
):
    """Both use the same names. The device took production for the trial at a new address, and sent its history."""
    trial, home = service.with_tenant(signs=signs), tmp_path / "home"
    trial.enrol(home, "sensor")
    device = opened(home)
    send(device, 1)
    trial.enrol(home, "sensor", adds_key=True, url=trial.url.replace("127.0.0.1", "localhost"))  # a true move
    production = add_tenant(second_service, trial.tenant)
    if signs:
        production.create_signing_key()
    init = partial(enrol, Home(home), url=production.url, tenant=trial.tenant, device="sensor")
    with pytest.raises(DeviceError, match=r"may not go to another.*outbox drop.*another home.*invite --add-key"):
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
    service: Plane, second_service: Plane, tmp_path: Path, change: str
):
    home, elsewhere = tmp_path / "home", service.with_tenant()
    (plane := add_tenant(second_service, elsewhere.tenant)).enrol(home, "sensor")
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
    service: Plane, second_service: Plane, tmp_path: Path, opened: Opened, change: str, is_fleet: bool
):
    """The backup is older than the tenant, so the restored service looks like a reinstalled one."""
    (plane := service.with_tenant(signs=change != "url")).enrol(home := tmp_path / "home", "sensor")
    sent = send(device := opened(home), 1)
    device.sync()
    sent |= send(device, 2)
    restored = add_tenant(second_service, plane.tenant)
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
            # Regression: the command did not sync, and showed the lost events as arrived.
            command = [Path(sys.executable).with_name("postseal"), "device", "init", "--home", tmp_path / "home"]
            subprocess.run([*command, "--code", code], check=True, timeout=WAIT_LIMIT_S)
            require_once(plane, device, name, sent)
        plane.query("UPDATE credentials SET revoked_at = now() WHERE tenant = %s")
        plane.retire(name)
        with running(older), pytest.raises(NotEnrolled, match="already enrolled"):
            init()
        assert plane.query("SELECT device FROM keys WHERE tenant = %s") == [(name,)]


def test_a_fleet_code_replaces_a_damaged_key_if_the_service_has_lost_the_device(
    access: Access, running: Running, tmp_path: Path, opened: Opened
):
    """Regression: the attempt to recover the credential failed for the key, and so did every boot."""
    with running(access) as fresh:
        plane = fresh.with_tenant()
        code = plane.operate(create_fleet_code, NewFleetCode("kiosks", [PROJECT], 9, 4_000_000_000_000)).code
    init = partial(
        enrol, home := Home(tmp_path / "home"), url=plane.url, tenant=plane.tenant, device="kiosk", code=code
    )
    with copied(access) as older:
        with running(access):
            init()
            with Device(home.root) as device:
                sent = send(device, 1, 2)
        [key_file] = home.keys.iterdir()
        key_file.write_bytes(b"")
        with running(older):
            init()
            (device := opened(home.root)).sync()
            require_once(replace(plane, access=older), device, "kiosk", sent)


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
    with pytest.raises(SystemExit):
        own_device._sync(own_device.parser().parse_args(["sync", "--home", str(backup)]))
    assert http.NEW_CODE in capsys.readouterr().err
    plane.enrol(backup, "sensor", adds_key=True)
    assert (restored.sync().blocked, restored.status().conditions) == ({}, [])
