"""Credential renewal and key rotation survive an interruption at any point."""

import sqlite3
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from datetime import datetime
from pathlib import Path
from unittest.mock import Mock

import pytest
from plane import Opened, Plane, problems, require_once, send

from postseal.device import Device, NotEnrolled, OutboxFull, Unreachable, identity
from postseal.device.identity import read_identity
from postseal.device.keys import KeyStore
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response
from postseal.device.storage.repair import select_all
from postseal.errors import HomeUnusable, KeyUnusable

KEYS, CREDENTIAL = "/v1/device/keys", "/v1/device/credential"


def cut_at(monkeypatch: pytest.MonkeyPatch, path: str, *, arrives: bool) -> None:
    """The next call of that path fails, before it is made or after it had its effect."""
    post = HttpClient.post

    def post_once(calls: HttpClient, wanted: str, *arguments: object, **options: object) -> Response:
        if wanted != path:
            return post(calls, wanted, *arguments, **options)  # pyright: ignore[reportArgumentType]
        monkeypatch.setattr(HttpClient, "post", post)
        if arrives:
            post(calls, wanted, *arguments, **options)  # pyright: ignore[reportArgumentType]
        raise Unreachable("cut off")

    monkeypatch.setattr(HttpClient, "post", post_once)


def keyids(plane: Plane) -> dict[str, str]:
    """The states of the device's keys as the service has them, oldest first."""
    return dict(plane.query("SELECT keyid, state FROM keys WHERE tenant = %s ORDER BY registered_at"))


def test_events_signed_before_and_after_a_rotation_arrive(plane: Plane, device: Device):
    sent = send(device, 1)
    old = device.status().identity.keyid
    new = device.rotate_key()
    sent |= send(device, 2)
    device.sync()
    require_once(plane, device, "sensor", sent)
    assert keyids(plane) == {old: "retiring", new: "active"}
    assert device.status().identity.keyid == new


@pytest.mark.parametrize("arrives", [False, True])
def test_next_sync_finishes_an_interrupted_rotation_with_the_same_key(
    plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch, *, arrives: bool
):
    """Events are signed and accepted in the meantime."""
    with Device(home) as device:
        cut_at(monkeypatch, KEYS, arrives=arrives)
        with pytest.raises(Unreachable):
            device.rotate_key()
        sent = send(device, 1)
    with Device(home) as device:
        began = device.status().identity.rotating
        assert began is not None
        device.sync()
        assert (device.status().identity.keyid, device.status().identity.rotating) == (began, None)
        sent |= send(device, 2)
        device.sync()
        require_once(plane, device, "sensor", sent)
        assert list(keyids(plane).values()) == ["retiring", "active"]


def test_rotation_finishes_long_after_its_response_was_lost(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The old key is retired by then, so the new key authorises itself."""
    cut_at(monkeypatch, KEYS, arrives=True)
    with pytest.raises(Unreachable):
        device.rotate_key()
    began = device.status().identity.rotating
    plane.query("UPDATE keys SET accept_until = now() WHERE tenant = %s AND state = 'retiring'")
    send(device, 1)
    device.sync()
    assert (device.status().identity.keyid, device.status().identity.rotating) == (began, None)
    assert device.status().streams[0].pending == 0


@pytest.mark.parametrize("call", [Device.sync, Device.rotate_key])
@pytest.mark.parametrize("arrives", [True, False])
def test_a_rotation_that_the_service_has_accepted_finishes_without_the_old_key(
    home: Path, monkeypatch: pytest.MonkeyPatch, call: Callable[[Device], object], *, arrives: bool
):
    with Device(home) as device, monkeypatch.context() as patched:
        cut_at(patched, KEYS, arrives=arrives)
        with pytest.raises(Unreachable):
            device.rotate_key()
        before = device.status().identity
    (home / "keys" / f"{before.keyid}.pem").unlink()
    with Device(home) as device, suppress(KeyUnusable):
        call(device)
    after = Device.inspect(home).identity
    assert (after.keyid, after.rotating) == ((before.rotating, None) if arrives else (before.keyid, before.rotating))


def lose_the_new_key(home: Path, monkeypatch: pytest.MonkeyPatch, *, arrives: bool) -> Path:
    """Interrupt a rotation, and move its key's file away. Return the file's new path."""
    with Device(home) as device:
        cut_at(monkeypatch, KEYS, arrives=arrives)
        with pytest.raises(Unreachable):
            device.rotate_key()
        return (home / "keys" / f"{device.status().identity.rotating}.pem").move_into(home.parent)


def test_a_rotation_starts_again_if_its_unregistered_key_is_lost(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the status advised a new code, although the current key was active."""
    lose_the_new_key(home, monkeypatch, arrives=False)
    device = opened(home)
    old = device.status().identity.keyid
    device.sync()
    assert device.status().conditions == []
    assert keyids(plane) == {old: "retiring", device.status().identity.keyid: "active"}


def test_a_rotation_waits_for_its_lost_key_if_the_service_has_registered_it(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """The retiring key cannot register another one. Regression: `rotate_key` forgot the key and the warning."""
    lost = lose_the_new_key(home, monkeypatch, arrives=True)
    device = opened(home)
    with pytest.raises(KeyUnusable, match="Restore the key, or ask an operator for a code"):
        device.rotate_key()
    send(device, 1)
    assert device.sync().acknowledged == 1
    [condition] = device.status().conditions
    assert "Restore the key, or ask an operator for a code" in condition.advice
    lost.move_into(home / "keys")
    opened(home).sync()
    assert (device.status().identity.keyid, device.status().conditions) == (lost.stem, [])


def test_rotation_with_a_revoked_key_reports_the_remedy_and_keeps_the_key(plane: Plane, device: Device):
    old = device.status().identity.keyid
    plane.revoke_key(old)
    for _ in range(2):
        with pytest.raises(NotEnrolled, match="Ask an operator for a code"):
            device.rotate_key()
    assert (device.status().identity.keyid, device.status().identity.rotating) == (old, None)


def make_due(device: Device) -> str:
    """Age the credential by two thirds of its lifetime, and return it."""
    device._store.write("UPDATE device SET credential_renews_ms = contact_ms - 1")
    return read_identity(device._store).credential


@pytest.mark.parametrize("use", [Device.sync, lambda device: device.receive(print)])
def test_the_credential_is_renewed_in_time(device: Device, use: Callable[[Device], object]):
    """Any activity renews it once, even on a device that only receives."""
    use(device)
    before = make_due(device)
    use(device)
    after = read_identity(device._store)
    assert after.credential != before
    assert after.credential_renews_ms > time.time() * 1000
    use(device)
    assert read_identity(device._store).credential == after.credential


def expiries(plane: Plane) -> list[datetime]:
    """When the device's credentials expire, as the service has them, oldest first."""
    rows = plane.query(
        "SELECT expires_at FROM credentials WHERE tenant = %s AND revoked_at IS NULL ORDER BY created_at"
    )
    return [expires_at for (expires_at,) in rows]


def test_occasional_refusals_renew_the_credential_once_in_12_hours(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a gateway that sometimes dropped the Authorization header used up the 200 credentials of a chain."""
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    make_due(device)
    device.sync()
    for _ in range(3):
        device._workers.session.switch_credential(read_identity(device._store).credential)
        send(device, 1)
        device.sync()
    assert (len(expiries(plane)), device.status().conditions) == (2, [])
    device._store.write("UPDATE device SET contact_ms = contact_ms + ?", identity.MIN_RENEWAL_INTERVAL_MS + 60_000)
    device._workers.renewer.renew_if_due(threading.Event())
    assert len(expiries(plane)) == 3


def test_a_renewal_whose_answer_is_lost_shortens_nothing(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The old credential keeps its expiry, and the next sync fetches the one already issued."""
    before, [expires_at] = make_due(device), expiries(plane)
    cut_at(monkeypatch, CREDENTIAL, arrives=True)
    send(device, 1)
    assert device.sync().acknowledged == 1
    assert read_identity(device._store).credential == before
    there = expiries(plane)
    assert (there[0], len(there)) == (expires_at, 2)
    device._workers.renewer._retry_at_s = 0.0
    device.sync()
    assert read_identity(device._store).credential != before
    assert expiries(plane) == there
    send(device, 2)
    assert device.sync().acknowledged == 1


@pytest.mark.parametrize(("column", "there"), [("credential_next", 1), ("credential", 2)])
def test_a_full_disk_during_a_renewal_shortens_nothing(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, column: str, there: int
):
    """The device requests no credential that it cannot store, and refetches a response that it failed to store."""
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    before, [expires_at] = make_due(device), expiries(plane)

    transaction = device._store.transaction

    @contextmanager
    def fail_on_change(*, durable: bool = True) -> Generator[sqlite3.Connection]:
        with transaction(durable=durable) as database:
            [old] = select_all(database, "device")
            yield database
            if select_all(database, "device")[0][column] != old[column]:
                raise OutboxFull("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(device._store, "transaction", fail_on_change)
        device.sync()
    assert read_identity(device._store).credential == before
    assert (expiries(plane)[0], len(expiries(plane))) == (expires_at, there)
    device.sync()
    assert read_identity(device._store).credential != before
    assert len(expiries(plane)) == 2
    send(device, 1)
    assert device.sync().acknowledged == 1


def test_a_next_credential_that_was_revoked_is_replaced(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """An operator revoked it while its answer was lost: the device makes another one."""
    make_due(device)
    cut_at(monkeypatch, CREDENTIAL, arrives=True)
    device.sync()
    plane.query("""
        UPDATE credentials SET revoked_at = now()
        WHERE credential_id = (SELECT credential_id FROM credentials WHERE tenant = %s ORDER BY created_at DESC LIMIT 1)
    """)
    before = read_identity(device._store).credential
    for _ in range(2):
        device._workers.renewer._retry_at_s = 0.0
        device.sync()
    assert read_identity(device._store).credential != before


@pytest.mark.parametrize("cause", ["other projects", "revoked key", "retired key"])
def test_a_renewal_that_no_retry_can_fix_asks_for_a_new_code(plane: Plane, tmp_path: Path, opened: Opened, cause: str):
    plane = plane.with_tenant("apollo", "gemini")
    plane.enrol(tmp_path / "home", "sensor")
    device = opened(tmp_path / "home")
    if cause == "other projects":
        plane.enrol(tmp_path / "other", "sensor", "gemini", adds_key=True)
    elif cause == "revoked key":
        plane.revoke_key(device.status().identity.keyid)
    else:
        with Device((tmp_path / "home").copy(tmp_path / "copy", preserve_metadata=True)) as copy:
            copy.rotate_key()
        plane.query("UPDATE keys SET accept_until = now() WHERE tenant = %s AND state = 'retiring'")
    make_due(device)
    device._workers.renewer.renew_if_due(threading.Event())
    [condition] = [each for each in device.status().conditions if each.subject == "renewal of the credential"]
    assert condition.advice.startswith("Ask an operator for a code")


def test_failed_maintenance_does_not_block_sending(device: Device, monkeypatch: pytest.MonkeyPatch):
    """The key of an unfinished rotation is no longer readable."""
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    device._store.write("UPDATE device SET rotating = 'unreadable'")
    (file := device._home.keys / "unreadable.pem").mkdir()
    before = make_due(device)
    send(device, 1)
    assert device.sync().acknowledged == 1
    device.receive(print)
    assert read_identity(device._store).credential != before
    [condition] = device.status().conditions
    assert "the device's key is not renewed yet" in condition.text
    assert "If the key is lost, delete the file" in condition.advice
    file.rmdir()
    device.sync()
    assert device.status().conditions == []


def test_renewals_that_failed_in_an_outage_leave_the_status_when_it_ends(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: after a wrong clock was corrected, the status showed its TLS error for another minute."""
    device._store.write("UPDATE device SET rotating = ?", device._keys.generate().keyid)
    make_due(device)
    send(device, 1)
    with monkeypatch.context() as patched:
        patched.setattr(HttpClient, "request", Mock(side_effect=Unreachable("its certificate is not yet valid")))
        with pytest.raises(Unreachable):
            device.sync(retry_for_s=0)
    assert problems(device).keys() >= {"renewal of the key", "renewal of the credential"}
    caplog.set_level("INFO")
    assert device.sync().acknowledged == 1
    assert problems(device).keys() <= {"credential"}
    assert "the renewal of the key will be retried" in caplog.text  # The old key is still needed.


def test_a_renewal_that_is_no_longer_due_leaves_the_status(device: Device):
    """A wrong Date header can make a renewal due for a moment."""
    device._home.conditions.report("renewal of the credential", "unreachable", "not renewed yet")
    device.sync()
    assert device.status().conditions == []


def test_rotation_with_an_unreadable_key_leaves_no_state_behind(
    device: Device, home: Path, monkeypatch: pytest.MonkeyPatch
):
    keys = set((home / "keys").iterdir())

    def fail(*_: object) -> None:
        raise HomeUnusable("it belongs to user id 1000")

    with monkeypatch.context() as unreadable:
        unreadable.setattr(KeyStore, "find", fail)
        with pytest.raises(HomeUnusable):
            device.rotate_key()
    assert set((home / "keys").iterdir()) == keys
    assert device.status().identity.rotating is None


@pytest.mark.parametrize(("code", "keys"), [("disk_full", 1), ("outcome_unknown", 2)])
def test_a_rotation_that_cannot_be_recorded_deletes_its_key(
    device: Device, home: Path, monkeypatch: pytest.MonkeyPatch, code: str, keys: int
):
    """A commit with an unknown outcome can still appear, and then needs the key."""
    monkeypatch.setattr(device._store, "write", Mock(side_effect=HomeUnusable("the write has failed", code=code)))
    with pytest.raises(HomeUnusable):
        device.rotate_key()
    assert len(list((home / "keys").iterdir())) == keys


def test_two_processes_renew_once(plane: Plane, home: Path, opened: Opened):
    """One process's renewal never revokes the credential that the other uses."""
    one, other = opened(home), opened(home)
    one.sync()
    other.sync()
    make_due(one)
    one.sync()
    renewed = read_identity(one._store).credential
    other.sync()
    assert read_identity(other._store).credential == renewed
    assert plane.query("SELECT count(*) FROM credentials WHERE tenant = %s") == [(2,)]


@pytest.mark.parametrize("has_date", [True, False])
@pytest.mark.parametrize("call", ["sync", "receive"])
def test_the_first_call_after_a_long_absence_renews(
    device: Device, monkeypatch: pytest.MonkeyPatch, call: str, has_date: bool
):
    """The device relied on the time of its previous contact, and the credential ended before the next one."""
    if not has_date:
        monkeypatch.setattr("postseal.device.network.responses._date_ms", lambda _text: None)
    device._store.write("UPDATE device SET contact_ms = 1, credential_renews_ms = 2")
    before = read_identity(device._store).credential
    device.sync() if call == "sync" else device.receive(print)
    assert read_identity(device._store).credential != before


def test_a_service_that_lost_two_rotations_learns_the_key(device: Device):
    """After a restore the service knows only the first of three keys."""
    for _ in range(2):
        key = device._keys.generate()
        device._store.write(
            "UPDATE device SET keyid_before = keyid || ' ' || coalesce(keyid_before, ''), keyid = ?", key.keyid
        )
    send(device, 1)
    assert device.sync().acknowledged == 1


def test_the_limit_of_keys_is_named(plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The error asked for a new code, which does not help."""
    monkeypatch.setattr("postseal.registry.enrolment.MAX_KEYS", 1)
    for add_key in (device.rotate_key, device.recover, lambda: plane.enrol(home, "sensor", adds_key=True)):
        with pytest.raises(NotEnrolled, match=r"too many keys.*operator to revoke"):
            add_key()
    assert "revoke them. Once two more keys fit, run `postseal device init --recover`" in str(
        device._home.conditions.get("recovery")
    )


def test_a_rotation_that_the_limit_has_refused_is_finished_later(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The device forgot the key, so a later replay of the refused request left it without an active key."""
    with monkeypatch.context() as full:
        full.setattr("postseal.registry.enrolment.MAX_KEYS", 1)
        with pytest.raises(NotEnrolled, match="too many keys"):
            device.rotate_key()
    refused = device.status().identity.rotating
    device.sync()
    assert (device.status().identity.keyid, keyids(plane)[refused]) == (refused, "active")


def test_the_status_shows_a_device_without_an_active_key_before_it_stops(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(identity, "RENEWAL_RETRY_S", 0.0)
    cut_at(monkeypatch, KEYS, arrives=True)
    with pytest.raises(Unreachable):
        device.rotate_key()
    plane.query("UPDATE keys SET state = 'revoked' WHERE tenant = %s AND state = 'active'")
    for number in (1, 2):
        send(device, number)
        assert device.sync().acknowledged == 1
        [condition] = device.status().conditions
        assert (condition.code, "Ask an operator for a code" in condition.advice) == ("key_refused", True)
    plane.enrol(home, "sensor", adds_key=True)
    device.sync()
    assert device.status().conditions == []


@pytest.mark.parametrize("remedy", [Device.sync, Device.rotate_key])
def test_a_refused_rotation_leaves_the_status_when_a_key_is_registered(
    device: Device, remedy: Callable[[Device], object]
):
    """A restore has lost the current key, and the earlier key is unusable during the rotation."""
    first, lost = device.status().identity.keyid, device._keys.generate().keyid
    device._store.write("UPDATE device SET keyid = ?", lost)
    with pytest.raises(NotEnrolled):
        device.rotate_key()
    assert [each.code for each in device.status().conditions] == ["key_refused"]
    device._store.write("UPDATE device SET keyid_before = ?", first)
    send(device, 1)
    remedy(device)
    assert device.status().conditions == []


def test_a_revoked_key_has_one_line_in_the_status(plane: Plane, device: Device):
    plane.revoke_key(device.status().identity.keyid)
    for call in (device.rotate_key, lambda: device.receive(print)):
        with pytest.raises(NotEnrolled):
            call()
    assert [each.code for each in device.status().conditions] == ["key_revoked"]
