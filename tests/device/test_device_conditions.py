"""Anything that blocks sending or receiving is logged and stays in the status until it is resolved."""

import asyncio
import errno
import io
import logging
import os
import re
import signal
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock, patch
from zipfile import ZipFile

import pytest
from hostile import answer, between, listening
from plane import Opened, Plane, problems, run_program, send, set_url

from postseal.device import Command, Device, HomeUnusable, OutboxFull, Unreachable, system
from postseal.device.identity import read_identity
from postseal.device.network import http
from postseal.device.status import LOGGED_CODES
from postseal.device.storage import home as home_module
from postseal.device.storage import space, store
from postseal.device.storage.conditions import Conditions, condition_log
from until import until


def test_unreachable_service_is_a_condition_until_it_responds(plane: Plane, device: Device):
    """Sending and receiving have separate conditions."""
    send(device, 1)
    set_url(device, "http://127.0.0.1:1")
    for work in (lambda: device.sync(retry_for_s=0), lambda: device.receive(print)):
        with pytest.raises(Unreachable):
            work()
    assert problems(device) == {"sending": "unreachable", "receiving": "unreachable"}
    assert all("Connection refused" in each.text and each.advice for each in device.status().conditions)
    set_url(device, plane.url)
    device.sync()
    assert problems(device) == {"receiving": "unreachable"}
    device.receive(print)
    assert problems(device) == {}


def test_a_refused_credential_is_a_condition_until_there_is_another(
    plane: Plane, home: Path, device: Device, caplog: pytest.LogCaptureFixture
):
    """`status` says what to do, and so does the log of an application that stays connected."""
    device._store.write("UPDATE device SET credential = credential || 'x'")
    send(device, 1)
    with device.connected():
        until(lambda: problems(device) == {"sending": "credential_refused"})
    [condition] = device.status().conditions
    assert "postseal device init" in condition.advice
    assert condition.since_ms is not None
    assert str(condition) in caplog.messages
    plane.enrol(home, "sensor", adds_key=True)
    assert problems(device) == {}
    assert device.sync().acknowledged == 1


def test_blocked_project_is_a_condition_until_an_event_is_accepted(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    """It is logged once, however often the device tries."""
    send(device, 1)
    plane.retire("sensor")
    for _ in range(2):
        device.sync()
    assert problems(device) == {"project apollo": "stream_retired"}
    assert len([message for message in caplog.messages if "apollo is blocked" in message]) == 1
    plane.enrol(device._home.root, "sensor-2")
    device.sync()
    assert problems(device) == {}


@pytest.mark.parametrize("is_running", [False, True])
def test_a_retired_device_without_events_says_so(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, *, is_running: bool
):
    if is_running:
        device.sync()
        monkeypatch.setattr("postseal.device.sending.sync.RECONCILE_INTERVAL_S", 0.0)
    plane.retire("sensor")
    device.sync()
    assert problems(device) == {"device": "stream_retired"}
    plane.enrol(device._home.root, "sensor-2")
    device.sync()
    assert problems(device) == {}


def test_a_sync_does_not_clear_the_failure_of_a_send_without_a_key(
    home: Path, device: Device, opened: Opened, caplog: pytest.LogCaptureFixture
):
    """Regression: the log said "outbox works again", because an upload needs no key."""
    send(device, 1)
    (home / "keys").rename(home / "lost")
    with pytest.raises(HomeUnusable):
        send(restarted := opened(home), 2)
    with caplog.at_level(logging.INFO, "postseal.device.conditions"):
        assert (restarted.sync().acknowledged, problems(restarted)) == (1, {"key": "key_unusable"})
    assert "outbox works again" not in caplog.text
    (home / "lost").rename(home / "keys")
    assert problems(restarted) == {"outbox": "key_unusable"}, "the status may run as another user than the application"
    assert restarted.status().conditions[0].advice.startswith("This process can use the key now.")
    send(restarted, 2)
    assert problems(restarted) == {}


def test_a_key_in_memory_does_not_disprove_that_its_file_is_missing(
    home: Path, device: Device, opened: Opened, caplog: pytest.LogCaptureFixture
):
    send(device, 1)
    (home / "keys").rename(home / "lost")
    with pytest.raises(HomeUnusable):
        send(opened(home), 2)
    with caplog.at_level(logging.INFO, "postseal.device.conditions"):
        send(device, 2)
    assert "outbox works again" not in caplog.text
    (home / "lost").rename(home / "keys")
    send(device, 3)
    assert problems(device) == {}


@pytest.mark.parametrize("project", [None, "apollo"], ids=["room for a repair", "room for other projects"])
def test_a_full_outbox_leaves_the_status_once_the_disk_has_room(
    plane: Plane, tmp_path: Path, opened: Opened, project: str | None
):
    projects = ("apollo", "zeus") if project else ()
    plane.with_tenant(*projects).enrol(tmp_path / "small", "sensor", *projects)
    device = opened(tmp_path / "small")
    with patch.object(system, "disk_bytes", lambda _: (1 << 30, 2 << 20)):
        with pytest.raises(OutboxFull, match="kept for other" if project else "a repair of"):  # noqa: PT012
            for _ in range(100):
                device.send("acme.log", {"text": "x" * 60_000}, project=project)
        assert problems(device)["outbox"] == "space_reserved"
    assert problems(device) == {}


@pytest.mark.parametrize(("path", "status"), [("/v1/keys", 403), ("/v1/keys", 413), ("/v1/projects", 413)])
def test_every_line_about_a_refused_get_names_the_request(
    plane: Plane,
    device: Device,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    path: str,
    status: int,
):
    """Regression: the advice was to allow larger bodies, or to check the allow list for this machine."""
    monkeypatch.setattr(http, "NOTABLE_DELAY_S", 0.0)
    monkeypatch.setattr(http.Session, "grant_wait_for_limit", Mock(side_effect=[True] + [False] * 100))

    def refuse(request: bytes) -> bytes | None:
        if not request.startswith(f"GET {path}".encode()):
            return None
        device._workers.session.last_response.at_s = time.monotonic()  # Other requests work.
        return answer(f"{status} No", b"<html>")

    send(device, 1)
    with listening(between(plane.url, refuse)) as port, pytest.raises(Unreachable):  # noqa: PT012
        set_url(device, f"http://127.0.0.1:{port}")
        device.receive(print) if path == "/v1/keys" else device.sync(retry_for_s=0)
    lines = [*caplog.messages, *map(str, device.status().conditions)]
    assert [line for line in lines if f"must allow GET {path}" not in line or "bodies" in line] == []


@pytest.mark.parametrize(
    ("scheme", "variables", "is_named"),
    [
        ("https", ["HTTP_PROXY"], True),
        ("https", ["all_proxy"], True),
        ("https", [], True),
        ("https", ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY"], False),
        ("http", ["HTTP_PROXY"], False),
    ],
)
def test_a_failed_connection_names_the_proxy_variable_that_the_device_reads(
    device: Device, monkeypatch: pytest.MonkeyPatch, *, scheme: str, variables: list[str], is_named: bool
):
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name in variables:
        monkeypatch.setenv(name, "127.0.0.1")
    set_url(device, f"{scheme}://127.0.0.1:1")
    with pytest.raises(Unreachable) as raised:
        device.sync(retry_for_s=0)
    assert ("HTTPS_PROXY" in raised.value.advice) == is_named


def test_only_a_claim_clears_the_failed_claim_of_an_exited_process(plane: Plane, device: Device):
    """Regression: each sync hid the failure of a timer's `receive` that had no HTTPS_PROXY."""
    set_url(device, "http://127.0.0.1:1")
    run_program(device._home.root, "Device(home).receive(print)", exit_code=1)
    set_url(device, plane.url)
    device.sync()
    assert problems(device) == {"receiving": "unreachable"}
    device.receive(print)
    assert problems(device) == {}


@pytest.mark.parametrize(
    ("subject", "code"),
    [("sending", "unreachable"), ("settling in apollo", "unreachable"), ("receiving", "disk_full")],
)
def test_a_job_does_not_hide_the_failure_of_another(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, subject: str, code: str
):
    """A timer runs `sync` and `receive` in turn, and a proxy or a lack of space stops only one of them."""
    monkeypatch.setattr(home_module.Home, "can_store_file", lambda _self: code != "disk_full")
    run_program(home, f"Device(home)._home.conditions.report({subject!r}, {code!r}, 'refused')")
    other_job = device.sync if subject != "sending" else lambda: device.receive(print)
    other_job()
    assert problems(device) == {subject: code}
    os.utime(home / f"condition.{subject}", (0, 0))
    other_job()
    assert problems(device) == {}


@pytest.mark.parametrize("content", [b"", bytes(150)], ids=["empty", "zeros"])
def test_a_condition_that_a_power_cut_erased_is_ignored(home: Path, device: Device, content: bytes):
    (home / "condition.sending").write_bytes(content)
    assert problems(device) == {}


@pytest.mark.usefixtures("unordered")
def test_failing_handler_is_a_condition_until_it_succeeds(plane: Plane, device: Device):
    """Otherwise its deliveries would be dead-lettered silently."""
    plane.deliver("sensor", 3)
    failing = {1, 2}

    def handle(command: Command) -> None:
        if command.sequence in failing:
            raise KeyError("name")

    for _ in range(3):  # The success of one command says nothing about the others.
        device.receive(handle)
        assert list(problems(device).values()) == ["handler_failed"] * len(failing)
        failing.discard(max(failing, default=0))
        plane.make_due()


def test_events_that_nobody_sends_are_a_condition(device: Device, monkeypatch: pytest.MonkeyPatch):
    """The application that stays connected may have ended."""
    device.sync()
    long_ago_s = time.time() - 7_300
    os.utime(device._home.root / "syncing", (long_ago_s, long_ago_s))
    assert problems(device) == {}
    send(device, 1)
    assert problems(device) == {}, "the event is new"
    monkeypatch.setattr(
        "postseal.device.sending.outbox.time", SimpleNamespace(time_ns=time.time_ns, time=lambda: time.time() + 7_300)
    )
    [condition] = device.status().conditions
    assert (condition.code, "for 2 hours" in condition.text) == ("unattended", True)
    assert condition.text.startswith("by this machine's clock")
    os.utime(device._home.root / "syncing")
    assert problems(device) == {}, "an old event can be queued again after a successful sync"
    device._store.write("UPDATE device SET contact_ms = contact_ms - 7300000")  # Each sync since then was killed.
    assert problems(device) == {"sending": "interrupted"}
    device.sync()
    assert problems(device) == {}


def test_the_status_promises_no_retry_of_a_process_that_has_exited(home: Path, device: Device):
    set_url(device, "http://127.0.0.1:1")
    run_program(home, "Device(home).receive(print)", 1)
    [condition] = [each for each in device.status().conditions if each.subject == "receiving"]
    assert "The next run retries." in condition.advice
    os.utime(home / "condition.receiving", (time.time() - 3.5 * 3_600,) * 2)
    [condition] = [each for each in device.status().conditions if each.subject == "receiving"]
    assert condition.advice.startswith("A run last reported this 3 hours ago. The next run retries.")


def test_a_failed_send_is_a_condition_only_until_the_disk_has_room(device: Device, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as full:
        full.setattr("postseal.device.system.disk_bytes", lambda _folder: (1 << 30, 1 << 20))
        with pytest.raises(OutboxFull):
            device.send("acme.note", {"text": "x" * 50_000})
        assert problems(device) == {"outbox": "disk_full"}
    with monkeypatch.context() as quota:
        quota.setattr("tempfile.TemporaryFile", Mock(side_effect=OSError(errno.EDQUOT, "Disk quota exceeded")))
        assert problems(device) == {"outbox": "disk_full"}
    assert problems(device) == {}


def test_a_home_that_has_synced_fits_into_a_zip_file(device: Device, home: Path):
    """ZIP refuses a file that is dated before 1980."""
    device.sync()
    device.close()
    with ZipFile(io.BytesIO(), "w") as archive:
        for file in home.iterdir():
            archive.write(file, file.name)
        assert "progress" in archive.namelist()


def test_receive_retries_the_upload_of_a_result(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """A device that never calls `sync` kept the result until its next command."""
    plane.deliver("sensor")
    with monkeypatch.context() as outage:
        outage.setattr(
            "postseal.device.sending.sender.post_batch", Mock(side_effect=Unreachable("the gateway is down"))
        )
        assert device.receive(lambda _: None).handled == 1
    assert (len(plane.retained("sensor")), problems(device)) == (0, {"sending": "unreachable"})
    assert device.receive(lambda _: None).claimed == 0
    assert (len(plane.retained("sensor")), problems(device)) == (1, {})


def test_a_receiver_that_finishes_commands_is_not_idle(plane: Plane, home: Path, device: Device):
    plane.deliver("sensor", 2)
    idle_s = list[float]()

    def handle(_command: Command) -> None:
        idle_s.append(device._home.idle_s("receiving"))
        os.utime(home / "receiving", (0, 0))

    device.receive(handle)
    assert idle_s[1] < home_module.STUCK_S


def test_a_full_outbox_is_no_condition_after_its_events_are_dropped(home: Path, opened: Opened):
    device = opened(home, max_pending=1)
    device.send("acme.unknown", {})
    device.sync()
    with pytest.raises(OutboxFull):
        send(device, 1)
    device.outbox.drop(device.outbox.entries("rejected")[0].number)
    assert problems(device) == {}


def test_a_condition_is_stored_before_the_log_can_block(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    conditions, stored = Conditions(tmp_path), list[object]()
    monkeypatch.setattr(condition_log, "warning", lambda *_, **__: stored.extend(conditions.current()))
    conditions.report("sending", "unreachable", "no route")
    assert len(stored) == 1


def test_condition_is_logged_once_per_process_and_keeps_its_start_time(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
):
    caplog.set_level(logging.INFO)
    ours, theirs = Conditions(tmp_path), Conditions(tmp_path)
    for _ in range(3):
        ours.report("sending", "unreachable", "no route")
    [first] = ours.current()
    theirs.report("sending", "unreachable", "timed out", "Wait.")
    [second] = ours.current()
    assert (second.text, second.since_ms) == ("timed out", first.since_ms)
    ours.clear("sending")
    theirs.clear("sending")
    assert ours.current() == []
    assert caplog.messages == ["no route", "timed out. Wait.", *["sending works again"] * 2]


def test_a_condition_can_name_a_path_that_is_not_utf8(tmp_path: Path):
    path = os.fsdecode(b"caf\xe9")
    Conditions(tmp_path).report("sending", "home_unusable", f"{path} is damaged", f"Delete {path}.")
    assert str(Conditions(tmp_path).get("sending")) == r"caf\udce9 is damaged. Delete caf\udce9."


def test_a_full_disk_is_a_condition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A sparse file needs no block."""
    monkeypatch.setattr(Path, "replace", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    conditions = Conditions(tmp_path)
    conditions.report("sending", "unreachable", "no route")
    conditions.report("receiving", "key_revoked", "revoked")
    conditions.report("other", "rare", "rare")
    assert [condition.code for condition in conditions.current()] == ["disk_full", "key_revoked", "unreachable"]
    assert all(" full, so" in condition.text for condition in conditions.current())
    (victim := tmp_path / "victim").write_text("original")
    (tmp_path / "condition.linked").symlink_to(victim)
    conditions.report("linked", "unreachable", "no route")
    assert victim.read_text() == "original"


def test_an_async_handler_loses_no_delivery(plane: Plane, device: Device, caplog: pytest.LogCaptureFixture):
    """Its body never ran, and the delivery counted as handled."""

    async def handle(_event: Command) -> None: ...

    plane.deliver("sensor")
    with device.connected(lambda command: handle(command)):  # noqa: PLW0108 - `connected` would refuse `handle`
        until(lambda: problems(device) == {"commands of apollo": "handler_failed"})
    assert plane.states("sensor") == ["pending"]
    assert "asyncio.run" in caplog.text


def test_a_returned_dict_with_attribute_access_is_not_probed(plane: Plane, device: Device):
    """Regression: `hasattr` raised KeyError after the command had taken effect, so the command ran again."""

    class Attributes(dict[str, int]):
        __getattr__ = dict.__getitem__

    plane.deliver("sensor")
    assert device.receive(lambda _: Attributes(a=1)).handled == 1


def test_a_wrapper_of_a_future_counts_as_started_work(plane: Plane, device: Device):
    class Wrapper:
        __await__ = Mock()

        def __getattr__(self, name: str) -> object:
            return getattr(Future(), name)

    plane.deliver("sensor")
    assert device.receive(lambda _: Wrapper()).handled == 1


def test_a_handler_that_returns_an_awaitable_loses_no_delivery(plane: Plane, device: Device):
    """Regression: the command succeeded, although an object such as an async ORM's query runs only when awaited."""

    class Query:
        __await__ = Mock()

    plane.deliver("sensor")
    assert device.receive(lambda _: Query()).deferred == 1
    assert (plane.states("sensor"), problems(device)) == (["pending"], {"commands of apollo": "handler_failed"})


@pytest.mark.parametrize("future", [Future, partial(asyncio.Future, loop=Mock())], ids=["concurrent", "asyncio"])
def test_a_handler_that_returns_a_future_is_not_repeated(plane: Plane, device: Device, future: Callable[[], object]):
    """The future's work has started, so each retry would start it again."""
    plane.deliver("sensor")
    assert device.receive(lambda _: future()).handled == 1
    assert plane.states("sensor") == ["delivered"]


def test_the_status_has_no_credential(device: Device, home: Path):
    secret = read_identity(device._store).credential
    for status in (device.status(), Device.inspect(home)):
        assert secret not in str(asdict(status))


@pytest.mark.parametrize("error", [SystemExit(0), asyncio.CancelledError()], ids=repr)
def test_a_handler_that_ends_the_call_is_a_condition_until_its_queue_moves_on(
    plane: Plane, device: Device, error: BaseException
):
    first, _ = plane.deliver("sensor", 2)
    with pytest.raises(type(error)):
        device.receive(Mock(side_effect=error))
    [condition] = device.status().conditions
    assert condition.code == "handler_died"
    assert f"attempt 1 of {first.delivery} in apollo" in condition.text
    assert "destination disable" in condition.advice  # A leased command cannot be cancelled.
    plane.query("UPDATE queue SET attempt_limit = 1 WHERE tenant = %s")
    plane.make_due()
    until(lambda: device.receive(print).handled)
    assert (plane.states("sensor"), problems(device)) == (["dead", "delivered"], {})


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=str)
def test_a_signal_that_interrupts_a_handler_is_no_condition(plane: Plane, device: Device, number: int):
    plane.deliver("sensor")
    previous = signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: sys.exit())
    try:
        with pytest.raises((KeyboardInterrupt, SystemExit)):
            device.receive(lambda _command: signal.raise_signal(number))
    finally:
        signal.signal(number, previous)
    assert problems(device) == {}


def test_an_empty_sync_does_not_hide_a_revoked_key(plane: Plane, device: Device):
    """The sync succeeds without using the key."""
    plane.revoke_key(device.status().identity.keyid)
    run_program(device._home.root, "Device(home).receive(print)", exit_code=1)
    device.sync()
    assert problems(device) == {"receiving": "key_revoked"}


def test_a_full_project_is_a_condition_until_it_has_room(plane: Plane, tmp_path: Path, opened: Opened):
    """Any event that was stored cleared the condition."""
    plane.with_tenant("apollo", "zeus").enrol(tmp_path / "home", "sensor", "apollo", "zeus")
    device = opened(tmp_path / "home", max_pending=1)
    send(device, 1, project="apollo")
    with pytest.raises(OutboxFull):
        send(device, 2, project="apollo")
    send(device, 1, project="zeus")
    assert problems(device) == {"outbox": "outbox_full"}
    device.sync()
    assert problems(device) == {}


def test_leaving_the_block_makes_a_last_attempt_to_send(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The network came back during a long pause."""
    paused = threading.Event()
    monkeypatch.setattr("postseal.device.network.http.Backoff.pause_s", lambda *_: paused.set() or 600.0)
    monkeypatch.setattr("postseal.device.background.SHUTDOWN_GRACE_S", 60.0)
    set_url(device, "http://127.0.0.1:1")
    send(device, 1)
    with device.connected():
        assert paused.wait(60)
        set_url(device, plane.url)
    assert plane.cursor("sensor") == (1, 1)


@pytest.mark.parametrize("error", [SystemExit, ValueError])
def test_a_failed_command_leaves_the_status_only_when_its_retry_is_overdue(
    plane: Plane, home: Path, device: Device, error: type[BaseException]
):
    """The service waits up to an hour between attempts. A claim that skips the project proves nothing."""
    plane.deliver("sensor", attempt_limit=100)
    plane.query("UPDATE queue SET attempt = 20 WHERE tenant = %s")
    with suppress(SystemExit):
        device.receive(Mock(side_effect=error))
    plane.query("UPDATE queue SET due_at = 'infinity' WHERE tenant = %s")
    [file] = home.glob("condition.*")
    os.utime(file, (time.time() - 3_700,) * 2)
    device.receive(print)
    os.utime(file, (0, 0))
    device._workers._built_ins.receive_built_in(["apollo"], threading.Event())
    assert problems(device)
    device.receive(print)
    assert problems(device) == {}


@pytest.mark.parametrize(("before_s", "after_s"), [(0, 86_400), (-86_400, 0)])
def test_a_failed_command_stays_in_the_status_if_the_clock_steps_between_two_runs(
    plane: Plane, home: Path, device: Device, before_s: int, after_s: int
):
    """Regression: a machine without a hardware clock restarted, and the log said that its commands work again."""
    code = """real_ns = time.time_ns
time.time_ns, time.time = lambda: real_ns() + {} * 10**9, lambda: time.time_ns() / 1e9
Device(home).receive(lambda _: 1 / 0)"""
    plane.deliver("sensor", attempt_limit=100)
    plane.query("UPDATE queue SET attempt = 20 WHERE tenant = %s")
    run_program(home, code.format(before_s))
    plane.query("UPDATE queue SET due_at = 'infinity' WHERE tenant = %s")
    run_program(home, code.format(after_s))
    assert problems(device)["commands of apollo"] == "handler_failed"


def test_a_constantly_wrong_clock_does_not_age_a_failed_command(plane: Plane, home: Path, device: Device):
    """Regression: a process that had not claimed yet took the clock's offset for the age, and removed the failure."""
    code = """from postseal.device.identity import StoredSession
StoredSession.now_ms = lambda _: int(1_000 * (time.time() + 2 * 86_400))
Device(home).receive(lambda _: 1 / 0)"""
    plane.deliver("sensor", attempt_limit=1)
    run_program(home, code)
    Conditions(home).expire("commands of apollo", 86_400)
    assert problems(device)["commands of apollo"] == "handler_failed"


def test_correcting_the_clock_does_not_age_a_condition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    receiver, true_time_s = Conditions(tmp_path), time.time() + 2 * 86_400
    receiver.set_service_time(int(1_000 * true_time_s))
    receiver.report("commands of apollo", "handler_failed", "the handler fails")
    monkeypatch.setattr(time, "time", lambda: true_time_s)
    assert Conditions(tmp_path).read_age_s("commands of apollo") < 3_600


def test_a_disabled_destination_is_a_condition(plane: Plane, device: Device):
    """Its claims are empty, like those of a device without deliveries."""
    plane.query("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE tenant = %s")
    device.receive(print)
    assert problems(device) == {"destination": "destination_disabled"}
    assert "--mode pull" in device.status().conditions[0].advice  # Nobody can enable a deleted destination.


@pytest.mark.parametrize("is_disabled_first", [True, False])
def test_a_retired_device_is_not_advised_to_enable_its_destination(
    plane: Plane, device: Device, *, is_disabled_first: bool
):
    """Regression: a running receiver gave that advice until the next stream check, for up to ten minutes."""
    if is_disabled_first:
        plane.query("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator' WHERE tenant = %s")
        device.receive(print)
    plane.retire("sensor")
    if is_disabled_first:
        send(device, 1)
        device.sync()
    for _ in range(2):
        device.receive(print)
        [condition] = [each for each in device.status().conditions if each.code == "destination_disabled"]
        assert "was retired" in condition.text
        assert "new name" in condition.advice
        assert "enable" not in condition.advice


def test_a_stop_costs_no_attempt_of_deliveries_not_begun(plane: Plane, device: Device):
    """They became dead letters without reaching the handler."""
    plane.deliver("sensor", 2, attempt_limit=1)
    stop = threading.Event()
    device._workers.receiver.receive(lambda _event: stop.set(), wait_s=0, stop=stop)
    assert plane.states("sensor") == ["delivered", "pending"]


def test_a_settlement_that_failed_is_sent_again(plane: Plane, device: Device):
    """The service restarted while the handler ran."""
    plane.deliver("sensor")
    with pytest.raises(Unreachable):
        device.receive(lambda _event: set_url(device, "http://127.0.0.1:1"))
    set_url(device, plane.url)
    device.receive(print)
    assert plane.states("sensor") == ["delivered"]


def test_the_service_learns_that_a_device_ignores_its_key_set(plane: Plane, device: Device):
    """A stolen signing key can sign a set with a huge version. The device then misses that key's revocation."""
    device._store.write("UPDATE device SET keyset_version = 1 << 52")
    device.receive(print)
    assert plane.query("SELECT blocked FROM presence WHERE tenant = %s") == [("keyset_refused",)]


@pytest.mark.parametrize(
    ("change", "cause"), [("keyset_version = 1 << 52", "older"), ("tenant = 'x'", "another tenant")]
)
def test_a_refused_key_set_is_a_condition_until_a_new_enrolment(
    plane: Plane, home: Path, device: Device, caplog: pytest.LogCaptureFixture, change: str, cause: str
):
    device._store.write(f"UPDATE device SET {change}")  # noqa: S608 - constants
    with Device(home) as changed:
        changed.receive(print)
    [condition] = device.status().conditions
    assert condition.code == "keyset_refused"
    assert cause in condition.text
    assert "postseal device init" in condition.advice
    assert str(condition) in caplog.messages
    plane.enrol(home, "sensor", adds_key=True)
    with Device(home) as restarted:
        restarted.receive(print)
    assert problems(device) == {}


def test_blocked_list_of_kinds_is_a_condition(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.sending.sync.KINDS_INTERVAL_S", 0.0)
    device.send("acme.unknown", {})
    device.sync()
    with listening(between(plane.url, lambda request: answer("403 No") if b"/kinds" in request else None)) as port:
        set_url(device, f"http://127.0.0.1:{port}")
        device.sync()
    assert problems(device)["retrying unknown kinds"] == "not_the_service"


def test_full_disk_of_an_ended_receiver_leaves_the_status(home: Path, device: Device):
    (home / "condition.receiving").write_bytes(b"\0")
    device.sync()
    assert problems(device) == {}


def test_a_rewritten_path_is_a_condition_and_blocks_no_project(plane: Plane, device: Device):
    send(device, 1)
    set_url(device, f"{plane.url}/prefix")  # The service sees the same path if a proxy adds the prefix.
    for work in (lambda: device.sync(retry_for_s=0), lambda: device.receive(print)):
        with pytest.raises(Unreachable, match="proxy"):
            work()
    assert problems(device) == {"sending": "path_unknown", "receiving": "path_unknown"}
    set_url(device, plane.url)
    assert device.sync().acknowledged == 1


def test_an_outage_does_not_hide_that_an_idle_device_has_a_refused_credential(device: Device):
    device.sync()
    device._store.write("UPDATE device SET credential = credential || 'x'")
    for _ in range(2):
        device._workers._reporter._sent_s = -1e9
        device.sync()
        assert problems(device) == {"reporting": "credential_refused"}
        set_url(device, "http://127.0.0.1:1")


@pytest.mark.parametrize("recovery", ["sending", "receiving"])
def test_the_end_of_an_outage_also_ends_its_failures_of_the_upkeep(plane: Plane, device: Device, recovery: str):
    """Regression: they stayed until their next attempts, and the status began to show them when sending worked."""
    device.sync()
    set_url(device, "http://127.0.0.1:1")
    device._workers._reporter._sent_s = device._workers.syncer._senders["apollo"].checked_s = -1e9
    device.sync()
    assert problems(device) == {"checking streams": "unreachable", "reporting": "report_failed"}
    send(device, 1)
    work = (lambda: device.sync(retry_for_s=0)) if recovery == "sending" else (lambda: device.receive(print))
    with pytest.raises(Unreachable):
        work()
    set_url(device, plane.url)
    work()
    assert problems(device) == {}


@pytest.mark.parametrize("subject", ["commands of apollo", "settling in apollo", "receiving", "prompt delivery"])
def test_an_old_failure_to_receive_leaves_the_status_of_a_device_that_only_sends(
    home: Path, opened: Opened, subject: str
):
    """Regression: only a claim ended the condition, and no claim follows a built-in command that was cancelled."""
    Conditions(home).report(subject, "unreachable", "a command has not arrived yet")
    (device := opened(home)).sync()
    assert problems(device) == {subject: "unreachable"}
    os.utime(home / f"condition.{subject}", (0, 0))
    opened(home).sync()
    assert problems(device) == {}


@pytest.mark.parametrize(("code", "age_s"), [("not_the_service", 6 * 3_600), ("claim_repeated", 1e8)])
def test_a_report_does_not_hide_a_lasting_failure_to_receive(home: Path, opened: Opened, code: str, age_s: float):
    """Regression: it vanished between two runs of a timer. So did the sign that another program has used the key."""
    Conditions(home).report("receiving", code, "claims are refused")
    os.utime(home / "condition.receiving", (time.time() - age_s,) * 2)
    (device := opened(home)).sync()
    assert problems(device) == {"receiving": code}


@pytest.mark.parametrize(("code", "count"), [("not_the_service", 1), ("unreachable", 2)])
def test_a_failed_settlement_is_shown_once_although_the_texts_differ(home: Path, device: Device, code: str, count: int):
    Conditions(home).report("receiving", "not_the_service", "receiving: status 502")
    Conditions(home).report("settling in apollo", code, "settling in apollo: status 504")
    assert len(problems(device)) == count


@pytest.mark.parametrize(("attempt", "kept_s", "ended_s"), [(1, 5, 100), (8, 640, 1_400), (99, 3_600, 7_300)])
def test_a_failure_ends_soon_after_its_retry_was_due(
    plane: Plane, home: Path, device: Device, *, attempt: int, kept_s: int, ended_s: int
):
    """Regression: the failure of a cancelled command stayed for two hours, even after a first attempt."""
    plane.deliver("sensor", attempt_limit=100)
    plane.query("WITH o AS (SELECT %s AS t) UPDATE queue SET attempt = %s FROM o WHERE tenant = t", attempt - 1)
    device.receive(Mock(side_effect=ValueError))
    plane.query("DELETE FROM queue WHERE tenant = %s")
    for age_s, expected in ((kept_s, {"commands of apollo": "handler_failed"}), (ended_s, {})):
        os.utime(home / "condition.commands of apollo", (time.time() - age_s,) * 2)
        device.receive(print)
        assert problems(device) == expected


@pytest.mark.parametrize(("attempt", "kept_s", "ended_s"), [(9, 5, 100), (10, 3_600, 7_300)])
def test_a_failed_settlement_is_shown_until_its_command_is_due_again(
    plane: Plane, home: Path, opened: Opened, *, attempt: int, kept_s: int, ended_s: int
):
    """Regression: the status was clean after one lease, although the service delayed the command for an hour."""
    plane.deliver("sensor", attempt_limit=100)
    plane.query("WITH o AS (SELECT %s AS t) UPDATE queue SET attempt = %s FROM o WHERE tenant = t", attempt - 1)
    with listening(between(plane.url, lambda request: b"" if b"/settle" in request else None)) as port:
        set_url(first := opened(home), f"http://127.0.0.1:{port}")
        with pytest.raises(Unreachable, match="cannot be settled"):
            first.receive(print)
    (home / "settlements").unlink()  # A full disk or a crash loses this file.
    set_url(later := opened(home), plane.url)
    for age_s, expected in ((kept_s, {"settling in apollo": "unreachable"}), (ended_s, {})):
        os.utime(home / "condition.settling in apollo", (time.time() - age_s,) * 2)
        assert (later.receive(print).claimed, problems(later)) == (0, expected)


def test_a_backlog_is_a_condition_while_sending_works(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the status was clean while the application stored events faster than the link carried them."""
    device.sync()
    send(device, 1)
    with device._home.lock("syncing"):
        assert problems(device) == {}, "the event is new"
        monkeypatch.setattr(device.outbox, "pending_age_s", lambda _project: 1_200)
        [condition] = device.status().conditions
        assert (condition.code, "apollo" in condition.text, "20 minutes" in condition.text) == ("backlog", True, True)
        device._home.conditions.report("sending", "unreachable", "a batch was lost")
        assert problems(device) == {"sending": "unreachable"}
        device._home.conditions.clear("sending")
    assert problems(device) == {}, "a timer may start the next sync"


@pytest.mark.parametrize(
    "change", ["UPDATE streams SET blocked = 'route_mismatch'", "UPDATE device SET contact_ms = contact_ms - 600000"]
)
def test_a_blocked_project_or_a_silent_service_is_no_backlog(
    device: Device, monkeypatch: pytest.MonkeyPatch, change: str
):
    device.sync()
    send(device, 1)
    monkeypatch.setattr(device.outbox, "pending_age_s", lambda _project: 1_200)
    device._store.write(change)
    with device._home.lock("syncing"):
        assert problems(device) == {}


@pytest.mark.parametrize("call", ["sync", "receive"])
def test_conditions_that_no_call_reports_are_logged_once(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, call: str
):
    """Regression: only the status showed them."""
    run = device.sync if call == "sync" else partial(device.receive, print)
    monkeypatch.setattr("postseal.device.status.LOG_INTERVAL_S", 0.0)
    monkeypatch.setattr(space.DiskSpace, "is_using_reserve", lambda _: True)
    (home / "enrolling").touch()
    device._home.conditions.report("other", "fault", "a call has reported this")
    for _ in range(2):
        run()
    assert [caplog.messages.count(str(each)) for each in device.status().conditions] == [1, 1, 1]


def test_the_status_log_skips_each_condition_that_another_module_builds_and_logs():
    """If this fails for a new condition, log it where it arises and add its code to LOGGED_CODES."""
    package = Path(system.__file__).parent
    files = [file for file in package.rglob("*.py") if file.stem not in ("conditions", "home", "status")]
    codes = {code for file in files for code in re.findall(r'\bCondition\([^,]+,\s+"?([\w.]+)', file.read_text())}
    codes = {OutboxFull.code if code == "OutboxFull.code" else code for code in codes}
    assert codes == {*LOGGED_CODES, "handler_hangs"}  # Only the status finds a hang that its receiver cannot report.


def test_a_short_process_does_not_log_the_status(
    home: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: each run from cron repeated the same warning."""
    monkeypatch.setattr("postseal.device.status.LOG_INTERVAL_S", 3_600.0)
    (home / "enrolling").touch()
    with Device(home) as device:
        device.receive(print)
        device.sync()
    assert "an enrolment did not finish" not in caplog.text


def test_a_backlog_is_logged_again_only_after_it_has_ended(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    device.sync()
    send(device, 1)
    monkeypatch.setattr("postseal.device.status.LOG_INTERVAL_S", 0.0)
    with device._home.lock("syncing"):
        for age_s in (1_200, 1_800, 0, 2_400):
            monkeypatch.setattr(device.outbox, "pending_age_s", Mock(return_value=age_s))
            device._workers.report_after_receive()
    assert re.findall(r"is (\d+) minutes behind\. If", caplog.text) == ["20", "40"]


def test_a_disk_with_only_the_reserve_left_is_a_condition(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the released reserve let the status write, so only one log line showed the full disk."""

    def disk_bytes(_folder: Path) -> tuple[int, int]:
        return 1 << 30, free_bytes + (0 if (device._home.root / "reserve").exists() else space.RESERVE_BYTES)

    monkeypatch.setattr(system, "disk_bytes", disk_bytes)
    free_bytes = space.RESERVE_BYTES * 3 // 2
    assert problems(device) == {}
    free_bytes = 0
    assert problems(device) == {"disk": "disk_low"}
    device._home.conditions.report_error("outbox", store.disk_full(device._home.database))
    assert problems(device) == {"outbox": "disk_full"}
    free_bytes = 1 << 29
    assert problems(device) == {}


def test_the_status_that_starts_a_postponed_repair_shows_only_its_result(home: Path):
    """Regression: after the user had freed space, the status still said that the disk was too full for the repair."""
    with Device(home) as device:
        for number in range(30):
            send(device, number)
        device._home.conditions.report_error("sending", store.disk_full(device._home.database))
    content = (file := home / "device.db").read_bytes()
    page = content.index(b'"sequence":20}') // 4_096 * 4_096
    file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
    assert [each.code for each in Device.inspect(home).conditions] == ["database_repaired"]


@pytest.mark.parametrize("step_s", [-86_400, 86_400])
def test_a_step_of_the_clock_does_not_end_a_condition(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step_s: int):
    """Regression: the log said that a failing command "works again"."""
    conditions, read_time, read_clock = Conditions(tmp_path), time.time, time.clock_gettime
    conditions.report("commands of apollo", "handler_failed", "the handler failed")
    monkeypatch.setattr(time, "time", lambda: read_time() + step_s)
    conditions.expire("commands of apollo", 600)
    assert conditions.current()
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read_clock(clock) + 700)
    conditions.expire("commands of apollo", 600)
    assert not conditions.current()


@pytest.mark.parametrize("subject", ["commands of apollo", "results", "signing keys"])
def test_the_recovery_of_a_plural_subject_is_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture, subject: str):
    caplog.set_level("INFO", "postseal.device")
    (conditions := Conditions(tmp_path)).report(subject, "failed", "failed")
    conditions.clear(subject)
    assert caplog.messages[-1] == f"{subject} work again"


def test_a_home_that_accepts_no_new_file_is_reported(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the existing files still worked, and the status hid every problem, even a revoked credential."""
    monkeypatch.setattr("tempfile.TemporaryFile", Mock(side_effect=PermissionError(errno.EACCES, "Permission denied")))
    [condition] = device.status().conditions
    assert ("problems cannot be recorded" in condition.text, "chown" in condition.advice) == (True, True)
