"""With the system keyring, the device's home contains no private key."""

import logging
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from subprocess import PIPE
from types import SimpleNamespace
from unittest.mock import Mock, patch

import keyring
import pytest
from keyring.backends.chainer import ChainerBackend
from keyring.backends.fail import Keyring as NoKeyring
from keyring.backends.null import Keyring as ForgetfulKeyring
from keyrings.alt.file import PlaintextKeyring
from plane import BOOT_ID, Opened, Plane, require_once, run_program, send

from postseal.cli import own_device
from postseal.device import Device, Event, HomeUnusable, background, enrolment
from postseal.device.keys import KEYRING_SERVICE, KeyStore
from postseal.device.receiving.results import Result
from postseal.device.sending.batches import Verdict
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.device.storage.repair import list_losses
from postseal.device.storage.store import Store
from postseal.errors import Busy, KeyUnusable, Reason, Refused
from postseal.wire.proofs import FLEET_CODE_PREFIX
from until import WAIT_LIMIT_S, until


@pytest.fixture
def ring(tmp_path: Path) -> Iterator[PlaintextKeyring]:
    """A file-backed keyring for this test."""
    before, ring = keyring.get_keyring(), PlaintextKeyring()
    ring.file_path = str(tmp_path / "ring.cfg")
    keyring.set_keyring(ring)
    yield ring
    keyring.set_keyring(before)


@pytest.fixture
def kept_home(plane: Plane, ring: PlaintextKeyring, projects: tuple[str, ...], tmp_path: Path) -> Path:
    """The home of `sensor`, whose keys are in the keyring."""
    home = Home(tmp_path / "home")
    home.create()
    home.keyring.touch()
    plane.enrol(home.root, "sensor", *projects)
    return home.root


def test_device_signs_rotates_and_reopens_with_keys_only_in_the_keyring(
    plane: Plane, kept_home: Path, ring: PlaintextKeyring
):
    with Device(kept_home) as device:
        sent = send(device, 1)
        device.rotate_key()
    with Device(kept_home) as device:
        sent |= send(device, 2)
        device.sync()
        require_once(plane, device, "sensor", sent)
        assert ring.get_password(KEYRING_SERVICE, device.status().identity.keyid)
    assert not (kept_home / "keys").exists()


def test_missing_key_keyring_or_library_is_reported_and_nothing_is_stored(
    kept_home: Path, ring: PlaintextKeyring, monkeypatch: pytest.MonkeyPatch
):
    with Device(kept_home) as device:
        ring.set_password(KEYRING_SERVICE, device.status().identity.keyid, "AAAA")
        with pytest.raises(HomeUnusable, match="damaged or was replaced"):
            send(device, 1)
        ring.delete_password(KEYRING_SERVICE, device.status().identity.keyid)
        with pytest.raises(HomeUnusable, match="has no key"):
            send(device, 1)
        keyring.set_keyring(NoKeyring())
        with pytest.raises(HomeUnusable, match="the system's keyring cannot be used"):
            send(device, 1)
        assert device.status().streams[0].pending == 0
    monkeypatch.setitem(sys.modules, "keyring", None)
    with pytest.raises(HomeUnusable, match="pip install"):
        Device(kept_home)


@pytest.mark.parametrize("has_send_failed", [False, True])
def test_a_sync_without_the_keyring_shows_that_fault(
    kept_home: Path, ring: PlaintextKeyring, caplog: pytest.LogCaptureFixture, has_send_failed: bool
):
    """Regression: a daemon without D-Bus logged only "outbox works again", and a shell's status showed no problem."""
    with Device(kept_home) as device:
        send(device, 1)
    keyring.set_keyring(NoKeyring())
    with Device(kept_home) as daemon, caplog.at_level(logging.INFO, "postseal.device.conditions"):
        if has_send_failed:
            with pytest.raises(HomeUnusable):
                send(daemon, 2)
        assert daemon.sync().acknowledged == 1
        daemon.send_all([])
    assert "status report fails: the system's keyring cannot be used" in caplog.text
    assert "works again" not in caplog.text
    assert [each.subject for each in Device.inspect(kept_home).conditions] == ["key"]
    keyring.set_keyring(ring)
    [condition] = Device.inspect(kept_home).conditions
    assert condition.advice.startswith("This process can use the key now.")
    with Device(kept_home) as device:
        send(device, 2)
        device.sync()
        assert device.status().conditions == []


def test_a_sync_without_the_keyring_does_not_hide_a_revocation(plane: Plane, kept_home: Path, ring: PlaintextKeyring):
    keyring.set_keyring(NoKeyring())
    with Device(kept_home) as daemon:
        daemon.sync()
        plane.query("UPDATE keys SET state = 'revoked' WHERE tenant = %s")
        for backend in (ring, NoKeyring()):
            keyring.set_keyring(backend)
            with Device(kept_home) as device:
                assert device.sync().blocked == {"apollo": "key_revoked"}
        keyring.set_keyring(ring)
        send(daemon, 1)
        assert [each.code for each in daemon.status().conditions] == ["key_revoked"]


def test_a_key_that_the_keyring_did_not_keep_replaces_no_key(kept_home: Path, ring: PlaintextKeyring):
    with Device(kept_home) as device:
        send(device, 1)
        before = device.status().identity.keyid
        keyring.set_keyring(ForgetfulKeyring())
        with pytest.raises(HomeUnusable, match="a new key was not stored"):
            device.rotate_key()
        keyring.set_keyring(ring)
        ring.file_path = "/"  # The backend raises an error of its own.
        with pytest.raises(HomeUnusable, match="keyring diagnose"):
            device.rotate_key()
        assert device.status().identity.keyid == before


@pytest.mark.usefixtures("ring")
def test_an_init_that_fails_after_its_commit_keeps_the_keyring(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the enrolled device looked for its key in a file, and a repeat of the command was refused."""
    home, code = Home(tmp_path / "home"), plane.invite("sensor")
    with monkeypatch.context() as patched:
        patched.setattr(Store, "finish_enrolment", Mock(side_effect=HomeUnusable("another process keeps reading")))
        with pytest.raises(HomeUnusable, match="keeps reading"):
            init(plane, home, code, uses_keyring=True)
    init(plane, home, code, uses_keyring=True)
    assert not Device.inspect(home.root).conditions


def init(plane: Plane, home: Home, code: str, *, uses_keyring: bool) -> None:
    words = ["init", plane.tenant, "sensor", "--url", plane.url, *["--keyring"] * uses_keyring]
    own_device._enrol_exclusively(home, own_device.parser().parse_args(words), code)


def test_a_failing_init_cannot_take_the_keyring_from_an_overlapping_init(
    plane: Plane, ring: PlaintextKeyring, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the first run removed the keyring setting, and the second run then stored its key in a file."""
    home, code = Home(tmp_path / "home"), plane.invite("sensor")

    def overlap_and_fail(*_arguments: object, **_options: object) -> None:
        monkeypatch.setattr(own_device, "enrol", enrolment.enrol)
        with pytest.raises(Busy, match="still initialising"):
            init(plane, home, code, uses_keyring=True)
        raise KeyboardInterrupt

    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 0.0)
    monkeypatch.setattr(own_device, "enrol", overlap_and_fail)
    with pytest.raises(KeyboardInterrupt):
        init(plane, home, code, uses_keyring=True)
    assert not home.keyring.exists()
    init(plane, home, code, uses_keyring=True)
    assert ring.get_password(KEYRING_SERVICE, Device.inspect(home.root).identity.keyid)
    assert not home.keys.exists()


@pytest.mark.usefixtures("ring")
@pytest.mark.parametrize(("uses_keyring", "advice"), [(True, "with --keyring"), (False, "without --keyring")])
def test_a_repeated_init_that_changes_the_option_is_told_to_keep_it(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uses_keyring: bool, advice: str
):
    """Regression: the error said that the key was lost, and advised a restore."""
    home, code = Home(tmp_path / "home"), plane.invite("sensor")
    with monkeypatch.context() as patched:
        patched.setattr(enrolment, "fetch_keyset", Mock(side_effect=HomeUnusable("cut off")))
        with pytest.raises(HomeUnusable, match="cut off"):
            init(plane, home, code, uses_keyring=uses_keyring)
    with pytest.raises(HomeUnusable, match=advice):
        init(plane, home, code, uses_keyring=not uses_keyring)
    init(plane, home, code, uses_keyring=uses_keyring)
    assert (home.keyring.exists(), Device.inspect(home.root).conditions) == (uses_keyring, [])


def test_an_init_without_the_option_works_after_ctrl_c_at_the_keyrings_prompt(
    plane: Plane, ring: PlaintextKeyring, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: every later `init` in this home used the keyring too."""
    home, code = Home(tmp_path / "home"), plane.invite("sensor")
    monkeypatch.setattr(ring, "set_password", Mock(side_effect=[KeyboardInterrupt, RuntimeError]))
    with pytest.raises(KeyboardInterrupt):
        init(plane, home, code, uses_keyring=True)
    init(plane, home, code, uses_keyring=False)
    assert (home.keyring.exists(), Device.inspect(home.root).conditions) == (False, [])


def test_an_init_without_the_option_works_after_the_library_was_missing(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    home, code = Home(tmp_path / "home"), plane.invite("sensor")
    with pytest.raises(enrolment.CodeRefused):  # This attempt leaves a database.
        init(plane, home, plane.invite("another"), uses_keyring=False)
    monkeypatch.setitem(sys.modules, "keyring", None)
    with pytest.raises(HomeUnusable, match="pip install"):
        init(plane, home, code, uses_keyring=True)
    init(plane, home, code, uses_keyring=False)
    assert (home.keyring.exists(), Device.inspect(home.root).conditions) == (False, [])


def test_a_boot_script_repairs_the_outbox_while_the_keyring_is_locked(plane: Plane, kept_home: Path):
    with Device(kept_home) as device:
        device.send("acme.large", {"text": "x" * 20_000})  # A repair checks large events without their key.
    with Home(kept_home).database.open("r+b") as database:
        database.write(bytes(16))
    keyring.set_keyring(NoKeyring())
    init(plane, Home(kept_home), f"{FLEET_CODE_PREFIX}code", uses_keyring=True)
    status = Device.inspect(kept_home)
    assert (status.streams[0].pending, list_losses(Home(kept_home).database)) == (1, [])


@pytest.mark.usefixtures("ring")
def test_a_boot_script_that_adds_the_option_still_starts_the_application(
    plane: Plane, home: Path, capsys: pytest.CaptureFixture[str]
):
    init(plane, Home(home), f"{FLEET_CODE_PREFIX}code", uses_keyring=True)
    assert "are in files" in capsys.readouterr().err
    assert Device.inspect(home).conditions == []


def test_a_keyring_that_starts_after_the_device_is_used(kept_home: Path, ring: PlaintextKeyring, tmp_path: Path):
    code = f"""
import keyring
from keyrings.alt.file import PlaintextKeyring

class Daemon(PlaintextKeyring):
    file_path, is_running = {ring.file_path!r}, False

    @keyring.compat.properties.classproperty
    def priority(cls):
        if not cls.is_running:
            raise RuntimeError
        return 9

keyring.core.init_backend(keyring.core.recommended)  # This excludes the plain-text backends.
with Device(home) as device:
    for Daemon.is_running in (False, True, True):
        try:
            send(device, 1)
            print("sent")
        except HomeUnusable:
            print("failed")
"""
    output = run_program(kept_home, code, env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)}).split()
    assert (output[0], output[-1]) == ("failed", "sent")


@pytest.mark.parametrize("key", [None, "new"])
def test_a_send_that_waits_for_the_keyring_says_so_and_holds_no_lock(
    kept_home: Path,
    ring: PlaintextKeyring,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    key: str | None,
):
    """Regression: an unanswered unlock dialog kept other processes from uploading signed events."""
    was_locked, get_password = list[bool](), ring.get_password

    def wait_for_notice(service: str, keyid: str) -> str | None:
        was_locked.append(FileLock(kept_home / "writing").is_held())
        until(lambda: "waiting for the system's keyring" in caplog.text)
        return get_password(service, keyid)

    monkeypatch.setattr("postseal.device.keys.KEYRING_NOTICE_S", 0.0)
    monkeypatch.setattr(ring, "get_password", wait_for_notice)
    with Device(kept_home) as device:
        send(device, 1, idempotency_key=key)
    assert was_locked == [False]


def test_the_status_names_a_silent_keyring(kept_home: Path, monkeypatch: pytest.MonkeyPatch):
    with Device(kept_home) as device:
        device.send("acme.note", {})
    waiting, unlocked, caller = list[threading.Thread](), threading.Event(), threading.current_thread()

    def wait(*_: str) -> None:
        assert threading.current_thread() is not caller
        waiting.append(threading.current_thread())
        unlocked.wait()

    with monkeypatch.context() as patched:
        patched.setattr("postseal.device.keys.KEYRING_CHECK_S", 0.0)
        patched.setattr(keyring, "get_password", wait)
        try:
            status = Device.inspect(kept_home)
            [fault] = [each for each in status.conditions if each.subject == "key"]
            assert (fault.code, status.streams[0].pending) == ("keyring_silent", 1)
            assert "does not respond. Answer its unlock dialog" in str(fault)
            until(lambda: waiting)
            patched.setattr("postseal.device.keys.call_within", None)  # No further thread may start.
            assert fault in Device.inspect(kept_home).conditions
        finally:
            unlocked.set()
    until(lambda: all(each.subject != "key" for each in Device.inspect(kept_home).conditions))


def refuse(device: Device, number: int, reason: Reason) -> None:
    device.outbox.settle([(event, Refused(reason, "")) for event in device.outbox.load([number])], 0)


@pytest.mark.parametrize("projects", [("apollo", "zeus")])
@pytest.mark.parametrize("action", ["send", "sign again", "reject", "retry", "retry all", "fill", "result", "rename"])
def test_no_change_asks_the_keyring_under_the_write_lock(
    plane: Plane, kept_home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, action: str
):
    with Device(kept_home) as device:
        for number in (1, 2, 3):
            send(device, number, project="apollo", idempotency_key=f"key-{number}")
        refuse(device, 2, Reason.PAYLOAD_INVALID)
        device._store.write("DELETE FROM events WHERE id = 3")
        device.rotate_key()  # Some changes now need two keys.
    was_locked, get_password, device = set[bool](), keyring.get_password, opened(kept_home)

    def record_lock(service: str, keyid: str) -> str | None:
        was_locked.add(FileLock(kept_home / "writing").is_held())
        return get_password(service, keyid)

    def rename() -> None:
        code = plane.invite("new", "apollo")
        enrolment.enrol(Home(kept_home), url=plane.url, tenant=plane.tenant, device="new", code=code, skip_sync=True)

    result = Event("command-result", {"command": BOOT_ID, "status": "succeeded"}, f"result:{'0' * 64}", "apollo")
    actions: dict[str, tuple[Callable[[], object], list[int]]] = {
        "send": (lambda: send(device, 1, project="zeus", idempotency_key="key-1"), [1, 2, 1]),
        "sign again": (lambda: refuse(device, 1, Reason.KEY_RETIRED), [1, 2]),
        "reject": (lambda: refuse(device, 1, Reason.PAYLOAD_INVALID), [2, 1]),
        "retry": (lambda: device.outbox.retry(2), [1, 4, 2]),
        "retry all": (lambda: device.outbox.retry_rejected("apollo"), [1, 4, 2]),
        "fill": (lambda: device.outbox.fill_gaps("apollo", [(1, 3)]), [1, 2, 3]),
        "result": (lambda: device._results.store(Result(1, bytes(32), bytes(32), result)), [1, 2, 4]),
        "rename": (rename, [1]),
    }
    change, sequences = actions[action]
    monkeypatch.setattr(keyring, "get_password", record_lock)
    change()
    assert [entry.sequence for entry in device.outbox.entries("pending")] == sequences
    assert was_locked == {False}


def test_an_event_is_signed_again_although_the_keyring_has_lost_its_key(kept_home: Path, ring: PlaintextKeyring):
    with Device(kept_home) as device:
        send(device, 1)
        old, new = device.status().identity.keyid, device.rotate_key()
    ring.delete_password(KEYRING_SERVICE, old)
    with Device(kept_home) as device:
        refuse(device, 1, Reason.KEY_RETIRED)
        assert device.outbox.load([1])[0].keyid == new


def test_a_repeated_send_needs_no_keyring(kept_home: Path):
    with Device(kept_home) as device:
        sent = send(device, 1, idempotency_key="first")
    keyring.set_keyring(ForgetfulKeyring())
    with Device(kept_home) as device:
        assert send(device, 1, idempotency_key="first") == sent


def test_a_key_in_another_backend_is_not_called_lost_and_nothing_changes(
    plane: Plane, kept_home: Path, ring: PlaintextKeyring
):
    with Device(kept_home) as device:
        sent, keyid = send(device, 1), device.status().identity.keyid
    keyring.set_keyring(ForgetfulKeyring())
    with Device(kept_home) as device:
        for action in (lambda: send(device, 2), device.rotate_key):
            with pytest.raises(KeyUnusable, match=r"keyring\.backends\.null\.Keyring.*may be intact.*D-Bus session"):
                action()
        device.sync()
        keyring.set_keyring(ring)
        sent |= send(device, 3)
        device.sync()
        require_once(plane, device, "sensor", sent)
        identity = device.status().identity
        assert (identity.keyid, identity.rotating, device.status().conditions) == (keyid, None, [])


@pytest.mark.usefixtures("ring")
def test_init_names_the_backend(plane: Plane, tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    init(plane, Home(tmp_path / "home"), plane.invite("sensor"), uses_keyring=True)
    assert "keyrings.alt.file.PlaintextKeyring" in capsys.readouterr().err


def detect(monkeypatch: pytest.MonkeyPatch, *backends: object) -> None:
    """Act as if the library had found these backends by itself."""
    monkeypatch.setattr("keyring.backend.get_all_keyring", lambda: backends)
    monkeypatch.setattr("keyring.backend._limit", None)
    monkeypatch.setattr("keyring.core._keyring_backend", ChainerBackend() if len(backends) > 1 else backends[0])


def read_only_backend() -> Mock:
    return Mock(priority=9, get_password=Mock(return_value=None), set_password=Mock(side_effect=NotImplementedError))


@pytest.mark.parametrize("is_chained", [False, True])
def test_no_new_key_goes_to_a_fallback_that_the_user_did_not_choose(
    plane: Plane, kept_home: Path, ring: PlaintextKeyring, monkeypatch: pytest.MonkeyPatch, is_chained: bool
):
    stored, code = Path(str(ring.file_path)).read_bytes(), plane.invite("sensor", adds_key=True)
    detect(monkeypatch, *[read_only_backend()] * is_chained, ring)
    with Device(kept_home) as device:
        for action in (lambda: init(plane, Home(kept_home), code, uses_keyring=False), device.rotate_key):
            with pytest.raises(HomeUnusable, match=r"PlaintextKeyring.*PYTHON_KEYRING_BACKEND"):
                action()
        send(device, 1)  # A key that is already there stays usable.
        assert device.status().conditions == []
    assert Path(str(ring.file_path)).read_bytes() == stored


def test_each_init_names_only_the_backend_that_holds_the_key(
    plane: Plane,
    tmp_path: Path,
    ring: PlaintextKeyring,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
):
    daemon = SimpleNamespace(priority=5, get_password=ring.get_password, set_password=ring.set_password)
    detect(monkeypatch, read_only_backend(), daemon, ring)
    for is_first in (True, False):
        init(plane, Home(tmp_path / "home"), plane.invite("sensor", adds_key=not is_first), uses_keyring=is_first)
        assert "(types.SimpleNamespace)" in capsys.readouterr().err


@pytest.mark.parametrize("stop", ["SIGTERM", "Ctrl-C", "Ctrl-C in a sync"])
def test_a_run_that_is_stopped_at_the_keyring_does_not_blame_the_network(
    kept_home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, stop: str
):
    send(opened(kept_home), 1)
    device, list_conditions = opened(kept_home), Home(kept_home).conditions.current
    at_exit = list_conditions()

    def hang(*_: str) -> None:
        if stop == "SIGTERM":  # The signal's handler reports while the call still waits.
            device._workers.receiver.report_interruption("a run was stopped")
            at_exit.extend(list_conditions())
        raise KeyboardInterrupt

    monkeypatch.setattr(keyring, "get_password", hang)
    monkeypatch.setattr(device, "_sync_now", Mock(side_effect=lambda *_: device.rotate_key()))
    run = device.sync if "sync" in stop else lambda: device.receive(print)
    with pytest.raises(KeyboardInterrupt):
        run()
    [condition] = at_exit or list_conditions()
    assert "waited for the system's keyring. Answer its unlock dialog" in str(condition)


@pytest.fixture
def frozen(kept_home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch) -> Iterator[SimpleNamespace]:
    """Freeze the keyring of a device with one pending event. The threads in `waiting` continue after `thaw()`."""
    send(opened(kept_home), 1)
    waiting, thawed, get_password = list[threading.Thread](), threading.Event(), keyring.get_password

    def wait(service: str, keyid: str) -> str | None:
        waiting.append(threading.current_thread())
        thawed.wait(WAIT_LIMIT_S)
        return get_password(service, keyid)

    def thaw() -> None:
        thawed.set()
        for thread in waiting:
            thread.join()

    monkeypatch.setattr(keyring, "get_password", wait)
    yield SimpleNamespace(waiting=waiting, thaw=thaw)
    thaw()


@pytest.mark.parametrize("is_connected", [False, True])
def test_a_stopped_sync_leaves_its_upload_at_the_keyring_and_says_so(
    kept_home: Path, opened: Opened, frozen: SimpleNamespace, monkeypatch: pytest.MonkeyPatch, is_connected: bool
):
    """Regression: the sync outlasted SIGTERM. After a late unlock, the upload lacks the lock, and must not write."""

    def interrupt(*_: object) -> None:
        until(lambda: frozen.waiting)
        raise KeyboardInterrupt

    verdict = Verdict(reason="payload_invalid", type="/problems/payload_invalid")  # Its filler needs a signature.
    monkeypatch.setattr("postseal.device.sending.sender.post_batch", lambda *_: ([verdict], 0))
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    device = opened(kept_home)
    before = device.outbox.streams()
    if is_connected:
        with device.connected():
            until(lambda: frozen.waiting)
    else:
        monkeypatch.setattr("postseal.device.sending.sync.ROUND_S", 0.0)
        monkeypatch.setattr(device._workers.upkeep, "start", interrupt)
        with pytest.raises(KeyboardInterrupt):
            device.sync()
    assert frozen.waiting[0].is_alive()
    assert "waited for the system's keyring. Answer its" in str(Home(kept_home).conditions.get("sending"))
    frozen.thaw()
    assert device.outbox.streams() == before


def test_a_run_that_is_stopped_elsewhere_does_not_blame_the_keyring(
    kept_home: Path, opened: Opened, frozen: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the thread that a status had left at the keyring counted for the whole process."""
    monkeypatch.setattr("postseal.device.keys.KEYRING_CHECK_S", 0.0)
    (device := opened(kept_home)).status()
    until(lambda: frozen.waiting)
    monkeypatch.setattr("postseal.device.network.http.HttpClient.get", Mock(side_effect=KeyboardInterrupt))
    monkeypatch.setattr("postseal.device.network.http.HttpClient.post", Mock(side_effect=KeyboardInterrupt))
    for run in (device.sync, lambda: device.receive(print)):
        with pytest.raises(KeyboardInterrupt):
            run()
    assert ["keyring" in str(each) for each in Home(kept_home).conditions.current()] == [False, False]


def test_a_frozen_keyring_does_not_hold_up_a_shutdown(
    plane: Plane, kept_home: Path, opened: Opened, frozen: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
):
    """Regression: `receive --follow` outlasted SIGTERM. A late unlock must not start a command."""
    monkeypatch.setattr(background, "SHUTDOWN_GRACE_S", 0.0)
    plane.deliver("sensor")
    device, handler = opened(kept_home), Mock(return_value=None)
    with device.connected(handler):
        until(lambda: len(frozen.waiting) == 2)  # The claim and the report need a signature.
    assert all(thread.is_alive() for thread in frozen.waiting)
    assert "waited for the system's keyring" in str(Home(kept_home).conditions.get("claiming"))
    frozen.thaw()
    handler.assert_not_called()
    plane.make_due()
    assert device.receive(handler).handled == 1


def test_an_open_device_follows_its_home_from_a_lost_keyring_to_files(plane: Plane, kept_home: Path):
    """Regression: after the advised enrolment, every send of the running application failed."""
    with Device(kept_home) as device:
        sent = send(device, 1)
        keyring.set_keyring(NoKeyring())
        Home(kept_home).keyring.unlink()
        init(plane, Home(kept_home), plane.invite("sensor", adds_key=True), uses_keyring=False)
        sent |= send(device, 2)
        device.rotate_key()
        device.sync()
        require_once(plane, device, "sensor", sent)


@pytest.mark.parametrize("is_write", [False, True])
def test_a_keyring_that_starts_late_replaces_the_fallback(
    kept_home: Path, ring: PlaintextKeyring, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_write: bool
):
    fallback = PlaintextKeyring()
    fallback.file_path = str(tmp_path / "empty.cfg")
    detect(monkeypatch, fallback)
    found = [fallback]
    monkeypatch.setattr(
        "keyring.backend.get_all_keyring", Mock(return_value=found, reset=lambda: found.insert(0, ring))
    )
    with Device(kept_home) as device:
        use_key = KeyStore(Home(kept_home)).generate if is_write else lambda: send(device, 1)
        with pytest.raises(HomeUnusable, match="PlaintextKeyring"):
            use_key()
        assert len(send(device, 1)) == 1


def test_an_installed_library_that_cannot_load_is_not_called_missing(kept_home: Path, monkeypatch: pytest.MonkeyPatch):
    missing = ModuleNotFoundError("No module named 'configparser'", name="configparser")
    monkeypatch.setattr("postseal.device.keys.import_module", Mock(side_effect=missing))
    with pytest.raises(HomeUnusable, match=r"configparser.*owner can read"):
        Device(kept_home)


def test_an_init_names_the_keyring_that_a_killed_attempt_has_chosen(
    plane: Plane, ring: PlaintextKeyring, tmp_path: Path, capsys: pytest.CaptureFixture[str]
):
    home, code = Home(tmp_path / "home"), plane.invite("sensor")
    with patch.object(ring, "set_password", side_effect=SystemExit), pytest.raises(SystemExit):
        init(plane, home, code, uses_keyring=True)
    assert "To use files" not in capsys.readouterr().err
    init(plane, home, code, uses_keyring=False)
    assert f"To use files instead, delete {home.keyring}" in capsys.readouterr().err


def test_the_status_names_an_enrolment_that_pauses_the_uploads(kept_home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: while `init` waited for an unlock dialog, the status showed no problem for five minutes."""
    program = "import sys; from postseal.device.storage.home import Home\n"
    program += "with Home(sys.argv[1]).pause_syncing(): print(flush=True); sys.stdin.read()"
    with subprocess.Popen([sys.executable, "-c", program, kept_home], stdin=PIPE, stdout=PIPE) as enrolling:
        assert enrolling.stdout
        enrolling.stdout.readline()
        monkeypatch.setattr("postseal.device.storage.home.PAUSE_NOTICE_S", 3_600)
        assert Device.inspect(kept_home).conditions == []
        monkeypatch.setattr("postseal.device.storage.home.PAUSE_NOTICE_S", -1)
        [pause] = Device.inspect(kept_home).conditions
        assert (pause.code, f"process {enrolling.pid} " in pause.text) == ("reconfiguring", True)
    assert Device.inspect(kept_home).conditions == []
