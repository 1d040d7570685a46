"""A full or read-only disk is reported in one line, and the pending events still leave it."""

import errno
import os
import shutil
import subprocess
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from hostile import answer, between, listening, problem
from plane import Opened, Plane, beat, program, require_once, send, set_url

from disks import in_own_namespace, mounted, read_only
from postseal.device import Device, DeviceError, Event, HomeUnusable, OutboxFull, system
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.storage.conditions import SPARSE_CODES, Conditions
from postseal.device.storage.files import DISK_ADVICE
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.errors import RequestLost
from postseal.registry import kinds
from postseal.registry.fleet_codes import NewFleetCode, create_fleet_code
from postseal.registry.kind_schemas import infer_schema
from postseal.wire.proofs import generate_credential
from until import WAIT_LIMIT_S, until

pytestmark = pytest.mark.system


def test_an_outbox_that_filled_its_disk_recovers_by_itself(plane: Plane, tmp_path: Path):
    """There was no room to record acknowledgements, so the device stayed full for ever."""
    if in_own_namespace(f"{__file__}::test_an_outbox_that_filled_its_disk_recovers_by_itself"):
        return
    sent: dict[str, int] = {}
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            for _ in range(2):
                for count in (50, 1):
                    with pytest.raises(OutboxFull, match="is full"):
                        send_on(device, sent, count)
                assert device.sync().acknowledged > 450  # Half of the space is kept for a repair.
                assert device.status().conditions == []
            require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_full", [True, False], ids=["full", "read-only"])
def test_all_events_leave_a_disk_that_cannot_be_written(plane: Plane, tmp_path: Path, *, is_full: bool):
    """Regression: only the first batch was sent, repeatedly."""
    if in_own_namespace(f"{__file__}::test_all_events_leave_a_disk_that_cannot_be_written"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            stored = device.send_all(Event("heartbeat", beat(n)) for n in range(1, 301))
        sent = {each.event_id: each.sequence for each in stored}
        if is_full:
            fill(disk / "others")
        with (
            nullcontext() if is_full else read_only(disk),
            Device(disk / "home") as device,
            pytest.raises(DeviceError, match=r"received 300 events.*disk"),
        ):
            device.sync()
        assert plane.cursor("sensor") == (300, 300)
        (disk / "others").unlink(missing_ok=True)
        with Device(disk / "home") as device:
            assert device.sync().pending == 0
            require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("left", ["no WAL", "WAL", "WAL without index"])
def test_events_leave_a_read_only_disk_that_claims_to_be_writable(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, left: str
):
    """After a fault, ext4 refuses writes (`emergency_ro`), but neither `statvfs` nor `access` shows that."""
    if in_own_namespace(f"{__file__}::test_events_leave_a_read_only_disk_that_claims_to_be_writable"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "first", "sensor")
        with Device(disk / "first") as device:
            sent = send(device, 1, 2)
            home = disk / "first" if left == "no WAL" else shutil.copytree(disk / "first", disk / "killed")
        if left == "WAL without index":
            (home / "device.db-shm").unlink()
        with read_only(disk), monkeypatch.context() as patch:
            patch.setattr(os, "ST_RDONLY", 0)
            patch.setattr(os, "access", lambda *_: True)
            with Device(home) as device, pytest.raises(HomeUnusable, match=r"received 2 events.*Mount this disk"):
                device.sync()
            assert Home(home).is_read_only()
        with Device(home) as device:
            sent |= send(device, 3)
            assert device.sync().pending == 0
            require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_full", [True, False], ids=["full", "read-only"])
def test_a_restored_service_gets_the_events_of_an_unwritable_disk(plane: Plane, tmp_path: Path, *, is_full: bool):
    """The service knows only the previous credential and the previous key."""
    if in_own_namespace(f"{__file__}::test_a_restored_service_gets_the_events_of_an_unwritable_disk"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            known = read_identity(device._store).credential
            renew = "UPDATE device SET credential_before = credential, credential = ?, keyid_before = keyid, keyid = ?"
            device._store.write(renew, generate_credential().reveal(), device._keys.generate().keyid)
            sent = send(device, 1, 2)
        if is_full:
            fill(disk / "others")
        with ExitStack() as unwritable:
            unwritable.enter_context(nullcontext() if is_full else read_only(disk))
            with Device(disk / "home") as device:
                with pytest.raises(DeviceError, match="received 2 events") as raised:
                    device.sync()
                assert "Readers get no" not in str(raised.value)
                unwritable.close()
                (disk / "others").unlink(missing_ok=True)
                assert device.sync().pending == 0
                require_once(plane, device, "sensor", sent)
                assert read_identity(device._store).credential == known
                assert device.status().identity.credential_renews_ms <= 0


@pytest.mark.parametrize(
    ("is_full", "code", "text"),
    [
        (True, "credential_refused", "does not accept this device's credential"),
        (True, "key_revoked", "key was revoked"),
        (False, "credential_refused", "does not accept this device's credential"),
        (False, "not_the_service", "status 302"),
        (False, "sequence_conflict", "it was cloned"),
    ],
)
def test_an_unwritable_disk_hides_no_other_problem(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture, code: str, text: str, *, is_full: bool
):
    if in_own_namespace(f"{__file__}::test_an_unwritable_disk_hides_no_other_problem"):
        return
    portal = between(plane.url, lambda request: answer("302 X", b"") if b"/batch" in request else None)
    with mounted(tmp_path / "disk", 2) as disk, listening(portal) as port:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            send(device, 1)
            if code == "credential_refused":
                device._store.write("UPDATE device SET credential = ?", generate_credential().reveal())
            elif code == "key_revoked":
                plane.revoke_key(device.status().identity.keyid)
            elif code == "not_the_service":
                set_url(device, f"http://127.0.0.1:{port}")
            else:
                plane.query("UPDATE streams SET highest = 2, above = '\\x02' WHERE tenant = %s")
        if is_full:
            fill(disk / "others")
        with nullcontext() if is_full else read_only(disk), Device(disk / "home") as device:
            for is_first in (True, False):
                caplog.clear()
                with pytest.raises(DeviceError, match=text) as raised:
                    device.sync(retry_for_s=0)
                assert DISK_ADVICE[errno.ENOSPC if is_full else errno.EROFS] in raised.value.advice
                assert (text in caplog.text) == is_first
            assert not is_full or code in [each.code for each in device.status().conditions]


def test_damage_on_a_read_only_disk_is_named(plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The events before the damage still leave, even after a lost request."""
    if in_own_namespace(f"{__file__}::test_damage_on_a_read_only_disk_is_named"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            send(device, *range(100))
        content = bytearray((file := disk / "home" / "device.db").read_bytes())
        start = content.index(b'"uptimeMs":50') // 4096 * 4096  # Only an upload reads this page.
        content[start : start + 4096] = bytes(4096)
        file.write_bytes(content)
        with read_only(disk), Device(disk / "home") as device:
            with monkeypatch.context() as patched, suppress(HomeUnusable):
                patched.setattr("postseal.device.sending.sender.post_batch", Mock(side_effect=RequestLost("reset")))
                device.sync(retry_for_s=0)
            with pytest.raises(HomeUnusable, match=r"is damaged.*events may wait.*another disk"):
                device.sync(retry_for_s=0)
            [condition] = device.status().conditions
            assert ("is damaged" in condition.text, "events may wait" in condition.advice) == (True, True)
            assert set(range(40)) <= set(plane.numbers("sensor"))
        with Device(disk / "home") as device:
            assert device.sync().pending == 0
        assert set(range(60, 100)) <= set(plane.numbers("sensor"))


def test_a_fleet_code_does_nothing_on_a_read_only_disk(plane: Plane, tmp_path: Path):
    if in_own_namespace(f"{__file__}::test_a_fleet_code_does_nothing_on_a_read_only_disk"):
        return
    code = plane.operate(create_fleet_code, NewFleetCode("kiosks", ["apollo"], 1, 4_000_000_000_000)).code
    with mounted(tmp_path / "disk", 2) as disk:
        init = partial(enrol, Home(disk / "home"), url=plane.url, tenant=plane.tenant, device="kiosk", code=code)
        init()
        with read_only(disk):
            init()


@pytest.mark.parametrize("cause", ["refused sequence 2", "has lost events"])
def test_a_gap_that_a_full_disk_keeps_open_is_reported(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture, cause: str
):
    """Regression: the error said that the service had received the later events, but no reader got them."""
    if in_own_namespace(f"{__file__}::test_a_gap_that_a_full_disk_keeps_open_is_reported"):
        return
    with mounted(tmp_path / "disk", 4) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            send(device, 1)
            if cause == "has lost events":  # As after a restore of the service.
                device._store.write("UPDATE events SET state = 'acknowledged'")
                device._store.write("UPDATE streams SET contiguous = 1, highest = 1")
            else:
                device.send_all([Event("acme.unknown", {}), Event("heartbeat", beat(3))])
        fill(disk / "others")
        with Device(disk / "home") as device:
            for _ in range(2):
                with pytest.raises(OutboxFull, match=f"apollo: the service {cause}"):
                    device.sync()
            assert caplog.text.count(cause) == 1
            [gap] = [str(each) for each in device.status().conditions if each.code == "gap_open"]
            assert all(part in gap for part in ("no later events", "was full", "See the log", "Free some space"))
            (disk / "others").unlink()
            [gap] = [str(each) for each in device.status().conditions if each.code == "gap_open"]
            assert all(part in gap for part in ("no later events", "was full", "has room again"))
            assert device.sync().pending == 0
            assert "gap_open" not in [each.code for each in device.status().conditions]


@pytest.mark.parametrize("kind", ["acme.unknown", "acme.note"], ids=["unknown kind", "invalid data"])
def test_a_refused_event_holds_up_nothing_while_the_outbox_is_unwritable(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, kind: str
):
    """The event is so large that it has a batch of its own."""

    def refuse(*_: object) -> None:
        raise HomeUnusable("the disk is read-only")

    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.note", "text": 1}])))
    device.send_all([Event(kind, {"text": "x" * 60_000}), Event("heartbeat", beat(1))])
    monkeypatch.setattr(device.outbox, "settle", refuse)
    with pytest.raises(HomeUnusable):
        device.sync()
    assert plane.numbers("sensor") == [1]


def test_a_read_only_device_reports_that_the_service_has_lost_events(plane: Plane, tmp_path: Path):
    """Otherwise its owner may discard the disk that has the only copy."""
    if in_own_namespace(f"{__file__}::test_a_read_only_device_reports_that_the_service_has_lost_events"):
        return
    with mounted(tmp_path / "disk", 4) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            send(device, 1)
            device._store.write("UPDATE events SET state = 'acknowledged'")  # As after a restore of the service.
            device._store.write("UPDATE streams SET contiguous = 1, highest = 1")
        with read_only(disk), Device(disk / "home") as device, pytest.raises(HomeUnusable, match="has lost events"):
            device.sync()


def test_a_restored_device_sends_nothing_while_its_outbox_is_unwritable(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The device skipped its stream check, and filled a gap of the original with another event."""

    def refuse(*_: object, **_options: object) -> None:
        raise HomeUnusable("the disk is read-only")

    send(device, 1)
    plane.query("UPDATE streams SET highest = 2, above = '\\x02' WHERE tenant = %s")
    monkeypatch.setattr(device.outbox, "block", refuse)
    with pytest.raises(HomeUnusable):
        device.sync()
    assert plane.numbers("sensor") == []


def sync_unwritable(home: Path, retry_for_s: float = 0) -> str:
    """Sync like a new process that cannot record verdicts, and return the problem."""

    def refuse(*_: object) -> None:
        raise HomeUnusable("the disk is read-only")

    with Device(home) as device, pytest.MonkeyPatch.context() as patch:
        patch.setattr(device.outbox, "settle", refuse)
        with pytest.raises(HomeUnusable) as raised:
            device.sync(retry_for_s=retry_for_s)
    return raised.value.problem


@pytest.mark.parametrize(("runs", "retry_for_s"), [(4, 0), (1, WAIT_LIMIT_S)], ids=["new processes", "retries"])
def test_a_backlog_leaves_an_unwritable_outbox_under_a_rate_limit(
    plane: Plane, device: Device, home: Path, monkeypatch: pytest.MonkeyPatch, runs: int, retry_for_s: float
):
    """Regression: each process began with the first event again, and stopped at the rate limit."""
    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 2)
    batches, limited = list[bytes](), answer("429 No", problem("sync_rate_limited", retryable=True))

    def limit(request: bytes) -> bytes | None:
        batches.extend([request] if b"/batch" in request else [])
        if len(batches) <= 5:
            return None
        batches.clear()
        return limited

    sent = send(device, *range(1, 19))
    with listening(between(plane.url, limit)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        problems = [sync_unwritable(home, retry_for_s) for _ in range(runs)]
    assert (plane.cursor("sensor"), "Uploading also fails" in problems[-1]) == ((18, 18), False)
    set_url(device, plane.url)
    assert device.sync().acknowledged == 18
    require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("sign", ["outage", "next event", "idle", "idle and read-only"])
def test_an_unwritable_outbox_resends_events_that_a_restore_has_lost(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, sign: str
):
    """The process remembered them as sent, so readers waited at a gap that no status showed."""
    responses: list[bytes] = []

    def sync() -> None:
        with pytest.raises(DeviceError):
            device.sync(retry_for_s=0)

    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 2)
    monkeypatch.setattr("postseal.device.network.http.Backoff.pause_s", lambda *_: 0.0)
    send(device, *range(1, 11))
    monkeypatch.setattr(device.outbox, "settle", Mock(side_effect=HomeUnusable("the disk is read-only")))
    with listening(between(plane.url, lambda _: next(iter(responses), None))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        sync()
        for table in ("payloads", "identities", "feed_ranges"):
            plane.query(f"DELETE FROM {table} WHERE tenant = %s")  # noqa: S608
        plane.query("UPDATE streams SET contiguous = 0, highest = 0, above = '' WHERE tenant = %s")
        if sign == "outage":
            responses.append(answer("502 Bad Gateway", b"<html>"))
            sync()
            responses.clear()
        elif sign == "next event":
            send(device, 11)
        elif sign == "idle and read-only":  # A read-only disk fails the sync before its first request.
            monkeypatch.setattr(device._home, "lock", Mock(side_effect=HomeUnusable("the disk is read-only")))
            device._workers.syncer._senders["apollo"].request_reconcile()
        sync()
    assert plane.numbers("sensor") == [*range(1, 12 if sign == "next event" else 11)]


def test_a_verdict_shows_an_unwritable_outbox_that_acknowledged_events_are_lost(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    send(device, 1, 2, 3)
    device.sync()
    send(device, 4)
    for table in ("payloads", "identities", "feed_ranges"):
        plane.query(f"DELETE FROM {table} WHERE tenant = %s")  # noqa: S608
    plane.query("UPDATE streams SET contiguous = 0, highest = 0, above = '' WHERE tenant = %s")
    monkeypatch.setattr(device._home, "lock", Mock(side_effect=HomeUnusable("the disk is read-only")))
    for _ in range(2):
        with pytest.raises(HomeUnusable):
            device.sync(retry_for_s=0)
    assert "gap_open" in [each.code for each in device.status().conditions]


def test_an_unwritable_outbox_sends_the_events_above_a_raised_floor(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 4)
    for numbers in (range(1, 6), range(6, 20)):
        with Device(home) as device:
            send(device, *numbers)
        if 6 in numbers:
            plane.raise_floor("sensor", 6, force=True)
        sync_unwritable(home)
    assert plane.cursor("sensor") == (19, 19)


@pytest.mark.parametrize("shared", [0, 1, 4])
def test_an_unwritable_outbox_skips_no_events_that_a_clone_has_replaced(
    plane: Plane, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared: int
):
    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 2)
    with Device(home) as device:
        send(device, *range(1, shared + 1))
    with Device(shutil.copytree(home, tmp_path / "clone")) as clone, Device(home) as device:
        send(clone, *range(shared + 1, 8))
        clone.sync()
        send(device, *range(101, 111))
    for _ in range(2):
        assert "it was cloned" in sync_unwritable(home)
    assert plane.numbers("sensor") == [*range(1, 8)]


def test_an_unwritable_outbox_stops_at_a_clones_event(
    plane: Plane, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """It went on if the same batch had a new event, and so took the sequences of the other copy."""
    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 2)
    with Device(shutil.copytree(home, tmp_path / "clone")) as clone, Device(home) as device:
        send(clone, 1)
        clone.sync()
        send(device, *range(101, 111))
    for _ in range(2):
        assert "it was cloned" in sync_unwritable(home)
    assert plane.numbers("sensor") == [1, 102]


def test_a_full_disk_keeps_its_place_in_the_backlog_during_an_outage(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Behind a gap, each failed sync restarted the upload, so a tight rate limit stopped it for good."""
    responses, requests = list[bytes](), list[bytes]()
    monkeypatch.setattr("postseal.device.network.http.Backoff.pause_s", lambda *_: 0.0)
    device.send_all([Event("acme.later", {"text": "x"}), *(Event("heartbeat", beat(n)) for n in range(2, 200))])
    monkeypatch.setattr(device.outbox, "settle", Mock(side_effect=OutboxFull("the disk is full")))
    with listening(between(plane.url, lambda request: requests.append(request) or next(iter(responses), None))) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        for responses[:] in ([], [answer("502 Bad Gateway", b"<html>")], []):
            requests.clear()
            with pytest.raises(DeviceError):
                device.sync(retry_for_s=0)
    assert 0 < b"".join(requests).count(b'"payload"') < 10


def test_a_clone_on_a_full_disk_does_not_send_growing_batches(
    plane: Plane, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Each larger batch took more of the other copy's sequences."""
    with Device(shutil.copytree(home, tmp_path / "clone")) as clone, Device(home) as device:
        send(clone, 1)
        clone.sync()
        device.send_all(Event("heartbeat", beat(n)) for n in range(101, 301))
        monkeypatch.setattr(device.outbox, "settle", Mock(side_effect=OutboxFull("the disk is full")))
        cursors = set[object]()
        for _ in range(3):
            with pytest.raises(OutboxFull, match="it was cloned"):
                device.sync(retry_for_s=0)
            cursors.add(plane.cursor("sensor"))
    assert len(cursors) == 1


def test_a_clone_takes_no_commands_even_if_it_cannot_store_the_conflict(
    plane: Plane, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    with Device(shutil.copytree(home, tmp_path / "clone")) as clone, Device(home) as device:
        send(clone, 1)
        clone.sync()
        plane.deliver("sensor")
        with monkeypatch.context() as full:
            full.setattr(device._store, "write", Mock(side_effect=OutboxFull("the disk is full")))
            with suppress(DeviceError):
                device.receive(handler := Mock(return_value=None))
        assert not handler.called
        device.outbox.resume_at("apollo", 2)  # As `init --recover` does.
        plane.query("UPDATE queue SET due_at = now() WHERE tenant = %s")
        assert device.receive(handler).handled == 1


def test_a_new_process_clears_the_gap_that_it_has_closed(plane: Plane, home: Path):
    with Device(home) as device:
        device.send_all([Event("acme.later", {"text": "x"}), Event("heartbeat", beat(2))])
    assert "Readers get no later events" in sync_unwritable(home)
    plane.operate(kinds.put_kind, kinds.NewKind(infer_schema([{"kind": "acme.later", "text": "x"}])))
    sync_unwritable(home)
    assert "gap_open" not in [each.code for each in Device.inspect(home).conditions]


def send_on(device: Device, sent: dict[str, int], count: int) -> None:
    """Send `count` events at a time until it fails."""
    while True:
        events = device.send_all([Event("heartbeat", beat(len(sent) + 1 + n)) for n in range(count)])
        sent |= {event.event_id: number for number, event in enumerate(events, len(sent) + 1)}


def test_a_read_only_disk_is_reported(plane: Plane, tmp_path: Path, opened: Opened):
    """Nothing is stored or sent, whether or not the device was already open."""
    if in_own_namespace(f"{__file__}::test_a_read_only_disk_is_reported"):
        return
    with mounted(tmp_path / "disk", 8) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            sent = send(device, 1)
        with read_only(disk):
            device = opened(disk / "home")
            for call in (partial(send, device, 2), device.sync, partial(device.receive, print)):
                with pytest.raises(
                    HomeUnusable, match=r"home(/device.db)? cannot be written, because its disk is read"
                ):
                    call()
            status = device.status()
            assert status.streams[0].pending == 1
            assert [each.advice for each in status.conditions] == [DISK_ADVICE[errno.EROFS]]
            assert all(part in status.conditions[0].text for part in ("runs no commands", "outdated", "in the log"))
            with pytest.raises(HomeUnusable, match="cannot be written"):
                plane.enrol(disk / "home", "other")
            with pytest.raises(HomeUnusable, match="cannot be created"):
                plane.enrol(disk / "new", "other")
        device.sync()
        require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_killed", [False, True], ids=["closed", "killed"])
def test_a_device_opens_on_a_full_disk(plane: Plane, tmp_path: Path, opened: Opened, *, is_killed: bool):
    """SQLite has no room for its WAL index. Pending events are sent, and the status gives the remedy."""
    if in_own_namespace(f"{__file__}::test_a_device_opens_on_a_full_disk"):
        return
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(disk / "first", "sensor")
        with Device(disk / "first") as device:
            sent = send(device, 1)
            if is_killed:
                shutil.copytree(disk / "first", disk / "home")
                (disk / "home" / "device.db-shm").unlink()
        if not is_killed:
            (disk / "first").rename(disk / "home")
        fill(disk / "others")
        status = Device.inspect(disk / "home")
        assert (status.streams[0].pending, [each.code for each in status.conditions]) == (1, ["disk_full"])
        device = opened(disk / "home")
        with pytest.raises(OutboxFull, match="Free some space"):
            send(device, 2)
        with pytest.raises(OutboxFull, match="Free some space"):
            device.sync()
        assert plane.retained("sensor")
        plane.deliver("sensor")
        assert device.receive(lambda _event: None).handled == 1
        plane.deliver("sensor")
        (disk / "home" / "results").rename(disk / "results")
        with pytest.raises(OutboxFull, match="Free some space"):
            device.receive(lambda _event: pytest.fail("it could not be recorded, and would run again"))
        (disk / "results").replace(disk / "home" / "results")
        (disk / "others").unlink()
        assert device.receive(lambda _event: None).handled == 1
        device.sync()
        assert len(plane.retained("sensor")) == 3
        require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("work", ["events", "commands", "repair"])
def test_a_device_keeps_working_after_another_program_has_taken_the_last_byte(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, work: str
):
    """Regression: the WAL had no room, so no acknowledged event could be deleted, and no result could be sent."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 16) as disk:
        plane.enrol(home := disk / "home", "sensor")
        with Device(home) as device:
            device.send_all([Event("heartbeat", beat(n)) for n in range(300)])
            device.sync()
        if work == "repair":
            with (home / "device.db").open("r+b") as file:
                file.write(bytes(4_096))
        for last in (320, 340):  # The device takes its reserve back in between.
            fill(disk / "others")
            with Device(home) as device:
                if work == "commands":
                    plane.deliver("sensor", 20)
                    assert device.receive(lambda _command: {"text": "x" * 15_000}).handled == 20
                else:
                    device.send_all([Event("heartbeat", beat(n)) for n in range(20)])
                    device.sync()
                assert plane.cursor("sensor") == (last, last)
                (disk / "others").unlink()
                device.status()


def test_a_sync_does_not_report_that_a_full_disk_receives_again(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    """Regression: a sync without events needs no space, but its success cleared the receiver's condition."""
    if in_own_namespace(f"{__file__}::test_a_sync_does_not_report_that_a_full_disk_receives_again"):
        return
    caplog.set_level("INFO", "postseal.device")
    with mounted(tmp_path / "disk", 2) as disk:
        plane.enrol(home := disk / "home", "sensor")
        with Device(home) as device:
            device.receive(print)
            device.sync()
        fill(disk / "others")
        plane.deliver("sensor", 20)
        with Device(home) as device:
            with pytest.raises(OutboxFull, match=r"commands wait.* cannot take another result.*disk.*Free some"):
                device.receive(lambda _command: {"text": "x" * 15_000})
            device.sync()
            assert "receiving" in [each.subject for each in device.status().conditions]
            assert "receiving works again" not in caplog.messages
            (disk / "others").unlink()
            assert device.receive(print).handled
            assert (device.status().conditions, caplog.messages.count("receiving works again")) == ([], 1)


def test_a_full_disk_does_not_hide_a_settlement_that_keeps_failing(
    plane: Plane, tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the condition had no room for a process id, so each claim took it for that of an exited process."""
    if in_own_namespace(f"{__file__}::test_a_full_disk_does_not_hide_a_settlement_that_keeps_failing"):
        return
    caplog.set_level("INFO", "postseal.device")
    monkeypatch.setattr("postseal.device.background.MAX_WAIT_S", 0)
    monkeypatch.setattr("postseal.device.receiving.receive.RETRY_PAUSE_S", 0.0)
    lost = list[bytes]()
    firewall = between(plane.url, lambda request: lost.append(request) or b"" if b"/settle" in request else None)
    with mounted(tmp_path / "disk", 2) as disk, listening(firewall) as port:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            device.receive(print)
            set_url(device, f"http://127.0.0.1:{port}")
        fill(disk / "others")
        plane.deliver("sensor")
        with Device(disk / "home") as device, device.connected(print):
            until(lambda: len(lost) > 2)
            assert "settling in apollo works again" not in caplog.messages
            assert "settling in apollo" in [each.subject for each in device.status().conditions]


def test_a_disk_without_inodes_is_reported_and_its_events_leave(plane: Plane, tmp_path: Path):
    """A new process cannot create SQLite's WAL."""
    if in_own_namespace(f"{__file__}::test_a_disk_without_inodes_is_reported_and_its_events_leave"):
        return
    with mounted(tmp_path / "disk", 8, inodes=50) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            sent = send(device, 1)
            device.receive(print)
            use_up_inodes(disk)
            [condition] = device.status().conditions
            assert (condition.code, "cannot be recorded" in condition.text) == ("disk_full", True)
        use_up_inodes(disk)
        plane.deliver("sensor")
        with Device(disk / "home") as device:
            with pytest.raises(OutboxFull, match="df -i"):
                send(device, 2)
            with pytest.raises(OutboxFull, match=r"received 1 events.*df -i"):
                device.sync()
            assert device.receive(lambda _event: None).handled == 1
            with device._store.reading():  # SQLite takes no lock for this read.
                assert FileLock(disk / "home" / "writing").is_held()
            for file in disk.glob("other*"):
                file.unlink()
            assert device.sync().pending == 0
            assert len(plane.retained("sensor")) == 2
            require_once(plane, device, "sensor", sent)


def test_a_full_disk_that_refuses_files_despite_free_inodes_stops_nothing(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
):
    """On a full XFS, the device could not be opened, so it neither uploaded nor ran a command."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    monkeypatch.setattr(system, "lacks_inodes", lambda _folder: False)
    with mounted(tmp_path / "disk", 8, inodes=50) as disk:
        plane.enrol(disk / "home", "sensor")
        with Device(disk / "home") as device:
            send(device, 1)
        fill(disk / "log")
        use_up_inodes(disk)
        plane.deliver("sensor")
        with Device(disk / "home") as device, pytest.raises(OutboxFull, match=r"received 1 events.*Free some space"):
            device.sync()
        ran = run_receive(disk / "home")  # The first command needs lock files that only the enrolment could create.
        assert (plane.states("sensor"), ran.returncode) == (["delivered"], 1), ran.stderr


def use_up_inodes(disk: Path) -> None:
    with suppress(OSError):
        for number in range(50):
            (disk / f"other{number}").touch()


def fill(file: Path) -> None:
    """Write until the disk is full."""
    with file.open("wb", buffering=0) as opened, suppress(OSError):
        while opened.write(bytes(4096)):
            pass


def test_receive_fails_while_a_full_disk_keeps_a_result_from_the_outbox(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest
):
    """Regression: it exited with 0, because a full disk does not record which process has reported a condition."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 8) as disk:
        plane.enrol(home := disk / "home", "sensor")
        plane.deliver("sensor")
        fill(disk / "log")
        for _ in range(2):
            ran = run_receive(home)
            assert (ran.returncode, ran.stderr.count("results of commands wait outside the outbox")) == (1, 1)
        (disk / "log").unlink()
        [waiting] = Device.inspect(home).conditions
        assert str(waiting).startswith("results of commands wait outside the outbox. The disk has room again")
        assert (run_receive(home).returncode, plane.cursor("sensor")) == (0, (1, 1))


def run_receive(home: Path) -> subprocess.CompletedProcess[str]:
    code = "from postseal.cli import own_device; own_device.run(['receive', '--home', home, '--exec', 'true'])"
    return subprocess.run(program(home, code), capture_output=True, text=True, check=False)


def test_the_status_through_a_read_only_view_points_to_the_writable_mount(home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: it stated that a healthy device stores no events and runs no commands."""
    monkeypatch.setattr(system, "find_write_errno", lambda _: errno.EROFS)
    monkeypatch.setattr(
        "postseal.device.storage.store.Store.require_writable", Mock(side_effect=HomeUnusable("read-only"))
    )
    [condition] = Device.inspect(home).conditions
    assert "writable mount of its home, check the status there. Otherwise it stores no new events" in condition.text


def test_a_full_disk_does_not_lend_its_advice_to_other_faults(tmp_path: Path):
    (tmp_path / "condition.sending").write_bytes(bytes(1 + SPARSE_CODES.index("not_the_service")))
    [condition] = Conditions(tmp_path).current()
    assert (condition.code, condition.advice.startswith("Follow the advice in the log")) == ("not_the_service", True)
