"""The status names a process, a handler or a receiver that hangs, has crashed or is missing."""

import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from plane import Opened, Plane, problems, program, run_program, send

from postseal.device import Command, Device, HomeUnusable, Unreachable, system
from postseal.device.receiving.receive import Receiver
from postseal.device.sending.sender import SyncReport
from postseal.device.storage import home as home_module
from postseal.device.storage import store
from postseal.device.storage.locks import FileLock
from postseal.errors import Busy
from until import WAIT_LIMIT_S, until

pytestmark = pytest.mark.system


def test_hung_process_is_a_condition_but_a_busy_one_is_not(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.sending.sync.MIN_LOCK_WAIT_S", 0.01)
    send(device, 1)
    command = program(home, "with Device(home)._home.lock('syncing'): print(flush=True); sys.stdin.read()")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout is not None
        other.stdout.readline()
        with pytest.raises(Busy):
            device.sync(retry_for_s=0)
        assert problems(device) == {}
        monkeypatch.setattr(home_module, "STUCK_S", -2)
        assert problems(device) == {"sending": "stuck"}
        with pytest.raises(Unreachable, match=f"process {other.pid} of this device"):
            device.sync(retry_for_s=0)
        assert problems(device) == {"sending": "stuck"}
        other.communicate()
    assert problems(device) == {}


@pytest.mark.parametrize(("activity", "subject"), [("syncing", "sending"), ("receiving", "receiving")])
def test_a_lock_holder_is_stuck_only_if_no_sync_progresses_while_the_machine_runs(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, activity: str, subject: str
):
    clock = SimpleNamespace(time=time.time, time_ns=time.time_ns, monotonic=time.monotonic)
    for module in ("home", "files"):
        monkeypatch.setattr(f"postseal.device.storage.{module}.time", clock)
    monkeypatch.setattr(device.outbox, "pending_age_s", lambda _project: 600)
    command = program(home, f"with Device(home)._home.lock({activity!r}): print(flush=True); sys.stdin.read()")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        other.stdout.readline()
        clock.time = lambda: time.time() + 600
        assert problems(device) == {}, "the machine was suspended, or its clock was set"
        clock.monotonic = lambda: time.monotonic() + 600
        assert problems(device) == {subject: "stuck"}
        assert f"process {other.pid} " in device.status().conditions[0].text
        device._workers.syncer._show_progress(SyncReport(), is_delivering=True)
        device._home.show_receiving()
        assert problems(device) == {}


@pytest.mark.parametrize("call", ["socket.getaddrinfo", "postseal.device.sending.sender.post_batch"])
def test_a_job_that_hangs_is_a_condition(device: Device, monkeypatch: pytest.MonkeyPatch, call: str):
    """The sync gives up only if the job has no connection yet. Any other job may still change the outbox."""
    may_return = threading.Event()

    def hang(*_: object, **__: object) -> None:
        monkeypatch.setattr("postseal.device.sending.sync.HANG_S", 0.5)
        may_return.wait(WAIT_LIMIT_S)
        raise Unreachable("the call has returned")

    send(device, 1)
    monkeypatch.setattr("postseal.device.sending.sync.POLL_S", 0.01)
    monkeypatch.setattr("postseal.device.sending.sync.ROUND_S", 0.1)
    monkeypatch.setattr("postseal.device.sending.sender.LATER_EVENTS_S", 0.1)
    monkeypatch.setattr(call, hang)
    with ThreadPoolExecutor() as pool:
        try:
            sync = pool.submit(device._workers.syncer.sync, retry_for_s=0, stop=threading.Event(), upkeep=bool)
            until(lambda: problems(device) == {"sending": "sync_hangs"})
            assert f"process {os.getpid()} hangs" in device.status().conditions[0].text
            if call == "socket.getaddrinfo":
                assert isinstance(sync.exception(WAIT_LIMIT_S), Unreachable)
            assert FileLock(device._home.root / "syncing").is_held() == (call != "socket.getaddrinfo")
        finally:
            may_return.set()


def test_a_request_within_its_deadline_is_no_hang(device: Device, monkeypatch: pytest.MonkeyPatch):
    rounds, getresponse = threading.Semaphore(0), HTTPConnection.getresponse

    def respond_late(connection: HTTPConnection) -> object:
        with monkeypatch.context() as patch:
            patch.setattr("postseal.device.sending.sync.HANG_S", 0.1)
            while rounds.acquire(blocking=False):
                pass
            assert all(rounds.acquire(timeout=WAIT_LIMIT_S) for _ in range(20))
        return getresponse(connection)

    send(device, 1)
    monkeypatch.setattr("postseal.device.sending.sync.POLL_S", 0.01)
    monkeypatch.setattr("postseal.device.sending.sync.ROUND_S", 0)
    monkeypatch.setattr("postseal.device.sending.sender.LATER_EVENTS_S", 0)
    monkeypatch.setattr(HTTPConnection, "getresponse", respond_late)
    assert device._workers.syncer.sync(retry_for_s=0, stop=threading.Event(), upkeep=rounds.release).acknowledged == 1


def test_a_handler_that_freezes_its_process_is_a_condition(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """A call that keeps the GIL also stops the thread that reports a hang."""
    plane.deliver("sensor")
    code = "import ctypes; Device(home).receive(lambda _: print(flush=True) or ctypes.PyDLL(None).pause())"
    with subprocess.Popen(program(home, code), stdout=subprocess.PIPE) as other:
        try:
            other.stdout.readline()
            assert problems(device) == {}
            monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + 200)
            assert problems(device) == {"handling in apollo": "handler_hangs"}
            assert f"process {other.pid}." in device.status().conditions[0].advice
        finally:
            other.kill()


def test_a_handler_that_drops_the_locks_leaves_no_crash_after_its_success(plane: Plane, home: Path, device: Device):
    def read_lock_file(_command: Command) -> None:
        (home / "receiving").read_bytes()
        run_program(home, "Device(home).receive(print)")

    plane.deliver("sensor")
    assert (device.receive(read_lock_file).handled, problems(device)) == (1, {})


def test_a_handler_that_returns_while_the_home_is_absent_is_no_crash(plane: Plane, home: Path, device: Device):
    """Regression: the handler's marker came back with the home, and the status reported that a process had ended."""
    away = home.with_name("away")

    def move_home(_command: Command) -> None:
        home.rename(away)

    plane.deliver("sensor")
    with suppress(HomeUnusable):
        device.receive(move_home)
    away.rename(home)
    device.receive(print)
    assert "handler_died" not in problems(device).values()


def test_an_empty_mount_point_does_not_swallow_a_result(plane: Plane, home: Path, device: Device):
    away = home.with_name("away")

    def unmount(_command: Command) -> dict[str, int]:
        home.rename(away)
        home.mkdir(0o700)
        return {"answer": 42}

    plane.deliver("sensor")
    for _ in range(2):
        with suppress(HomeUnusable):
            device.receive(unmount)
    home.rename(home.with_name("hidden"))
    away.rename(home)
    device.receive(print)
    device.sync()
    assert [each["data"]["value"] for each in plane.retained("sensor").values()] == [{"answer": 42}]
    assert problems(device) == {}


def test_an_orphaned_program_is_a_condition_only_while_it_has_its_lock(device: Device):
    with FileLock(device._home.program_lock("apollo")).hold(0, 0):
        device._workers.receiver._blockers.find_orphans({"apollo"}, None)
        assert problems(device) == {"program in apollo": "program_running"}
    assert problems(device) == {}


@pytest.mark.parametrize(("activity", "subject"), [("syncing", "sending"), ("receiving", "receiving")])
def test_a_stopped_process_with_a_lock_is_shown_at_once(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, activity: str, subject: str
):
    monkeypatch.setattr(home_module, "LOCK_TIMEOUT_S", 0.0)
    monkeypatch.setattr("postseal.device.sending.sync.MIN_LOCK_WAIT_S", 0.0)
    send(device, 1)
    command = program(home, f"with Device(home)._home.lock({activity!r}): os.kill(os.getpid(), signal.SIGSTOP)")
    with subprocess.Popen(command) as other:
        try:
            os.waitpid(other.pid, os.WUNTRACED)
            assert problems(device) == {subject: "stuck"}
            with pytest.raises(Unreachable, match=f"kill -CONT {other.pid}"):
                device.sync(retry_for_s=0) if activity == "syncing" else device.receive(print)
            assert len(device.status().conditions) == 1
        finally:
            other.kill()


def test_status_names_a_process_in_a_container_by_its_id_outside(plane: Plane, home: Path, device: Device):
    """The container's id 1 hid a suspension, and the advice for a hang named the host's init process."""
    plane.deliver("sensor")
    code = """
from threading import Event
from postseal.device.receiving.watcher import Watcher
device = Device(home)
def hang(_):
    device._home.conditions.report("sending", "home_unusable", "device.db is locked by process 2", "Stop it.")
    Watcher(device._home)._report_hang("apollo", 60, Event())
device.receive(hang)"""
    with subprocess.Popen(["unshare", "-r", "--pid", "--kill-child", *program(home, code)]) as container:
        try:
            until(lambda: "handling in apollo" in problems(device))
            pid = int(Path(f"/proc/{container.pid}/task/{container.pid}/children").read_text())
            os.kill(pid, signal.SIGSTOP)
            until(lambda: problems(device).get("receiving") == "stuck")
            conditions = {each.subject: each for each in device.status().conditions}
            assert f"kill -CONT {pid}`" in conditions["receiving"].advice
            assert f"restart process {pid}." in conditions["handling in apollo"].advice
            assert (conditions["sending"].pid, "another PID namespace" in conditions["sending"].advice) == (0, True)
        finally:
            container.kill()


def test_status_in_a_container_shows_a_stuck_process_outside_without_an_id(home: Path, device: Device):
    code = "sys.modules['postseal.device.storage.home'].STUCK_S = -2; print(*Device.inspect(home).conditions)"
    with device._home.lock("syncing"):
        output = subprocess.check_output(["unshare", "-r", "--pid", "--kill-child", *program(home, code)], text=True)
    assert "sending: another process of this device has been syncing" in output


def test_status_in_a_container_shows_a_sync_without_progress_after_a_minute(home: Path, device: Device):
    """The container cannot see whether a process outside is suspended."""
    code = """monotonic, now = time.monotonic, time.time
for ahead_s in (0, 100):
    time.monotonic, time.time = lambda: monotonic() + ahead_s, lambda: now() + ahead_s
    print([each.code for each in Device.inspect(home).conditions])"""
    with device._home.lock("syncing"):
        output = subprocess.check_output(["unshare", "-r", "--pid", "--kill-child", *program(home, code)], text=True)
    assert output.split() == ["[]", "['stuck']"]


def test_a_suspended_writer_is_named_and_delays_neither_status_nor_shutdown(
    home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(store, "BUSY_TIMEOUT_S", 3_600.0)
    monkeypatch.setattr(store, "STOPPING_TIMEOUT_S", 0.0)
    command = program(home, "with Device(home)._store.transaction(): os.kill(os.getpid(), signal.SIGSTOP)")
    with ThreadPoolExecutor() as threads, subprocess.Popen(command) as other:
        try:
            os.waitpid(other.pid, os.WUNTRACED)
            [condition] = threads.submit(device.status).result(20).conditions
            assert f"kill -CONT {other.pid}" in condition.advice
            connection = device.connected(print)
            connection.__enter__()
            sending = threads.submit(send, device, 1)
            threads.submit(connection.__exit__, None, None, None).result(20)
        finally:
            other.kill()
        assert sending.result()  # The application's own call keeps waiting.


def test_a_suspended_reader_is_named(home: Path, device: Device):
    """Its snapshot makes the WAL grow without limit. A suspended process outside a transaction does no harm."""
    stop = "os.kill(os.getpid(), signal.SIGSTOP)"
    code = f"device = Device(home); {stop}\nwith device._store.reading(): {stop}"
    with subprocess.Popen(program(home, code)) as other:
        try:
            os.waitpid(other.pid, os.WUNTRACED)
            assert problems(device) == {}
            other.send_signal(signal.SIGCONT)
            os.waitpid(other.pid, os.WUNTRACED)
            [condition] = device.status().conditions
            assert f"kill -CONT {other.pid}" in condition.advice
        finally:
            other.kill()


def test_a_handler_that_hangs_is_a_condition_also_on_a_full_disk(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """The status still blamed the disk after space was freed."""
    monkeypatch.setattr(Receiver, "_secure_leases", with_short_leases)

    def hang(_command: Command) -> None:
        with monkeypatch.context() as full:
            full.setattr(Path, "replace", Mock(side_effect=OSError(28, "No space left on device")))
            until(lambda: problems(device) == {"handling in apollo": "handler_hangs"})
        until(lambda: any("has not returned" in each.text for each in device.status().conditions))

    plane.deliver("sensor")
    assert (device.receive(hang).handled, problems(device)) == (1, {})


def with_short_leases(receiver: Receiver, claim: Any, secure: Any = Receiver._secure_leases) -> list[Any]:
    return [replace(lease, duration_s=0.01) for lease in secure(receiver, claim)]


@pytest.mark.usefixtures("unordered")
def test_a_command_that_crashed_is_claimed_alone_and_reported_until_it_ends(plane: Plane, device: Device):
    """It used up the attempts of all that were claimed with it, and the success of another command hid it."""
    [crashing] = plane.deliver("sensor")
    run_program(device._home.root, "Device(home).receive(lambda _: os._exit(9))", exit_code=9)
    plane.deliver("sensor", 3)
    leased = "SELECT count(*) FROM queue WHERE tenant = %s AND attempt > 0"
    seen: list[Any] = []
    device.receive(lambda _command: seen.extend(plane.query(leased)))
    assert seen == [(2,)] * 3
    assert problems(device) == {f"command {crashing.delivery} in apollo": "handler_died"}
    plane.make_due()
    assert (device.receive(print).handled, problems(device)) == (1, {})


@pytest.mark.usefixtures("unordered")
def test_an_old_crash_leaves_the_status_although_every_claim_is_full(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a crash limits claims to one command, so under steady traffic no claim had room."""
    monkeypatch.setattr("postseal.device.receiving.receive.MAX_CLAIMS", 1)
    device._home.conditions.report(f"command {uuid4()} in apollo", "handler_died", "a process ended", attempt=1)
    device._home.conditions.report(f"failed command {uuid4()} in apollo", "handler_failed", "it failed")
    plane.deliver("sensor", 2)
    for age_s, codes in ((3_600, {"handler_died", "handler_failed"}), (3 * 3_600, set())):
        for file in home.glob("condition.*command*"):
            os.utime(file, (time.time() - age_s,) * 2)
        assert device._workers.receiver.receive(print, wait_s=0, stop=threading.Event(), upload=Mock()).handled == 1
        assert set(problems(device).values()) == codes


def test_a_command_that_crashed_runs_after_the_others_are_settled_and_their_results_are_uploaded(
    plane: Plane, opened: Opened, tmp_path: Path
):
    """Regression: each call ended before its sync, so no result of another project arrived."""
    plane, home = plane.with_tenant("apollo", "gemini"), tmp_path / "shared"
    plane.enrol(home, "sensor", "apollo", "gemini")
    plane.deliver("sensor")
    device, seen = opened(home), list[object]()
    with pytest.raises(SystemExit):
        device.receive(Mock(side_effect=SystemExit))
    plane.make_due()
    plane.deliver("sensor", 3, "gemini")

    def handle(command: Command) -> None:
        if command.project == "apollo":
            seen.append((plane.states("sensor").count("delivered"), len(plane.retained("sensor", "gemini"))))

    assert (device.receive(handle).handled, seen) == (4, [(3, 3)])


def test_an_upload_that_cannot_start_does_not_hold_back_a_command_that_crashed(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.client.UPLOAD_WAIT_S", 0.01)
    monkeypatch.setattr(home_module, "LOCK_TIMEOUT_S", 3_600)
    plane.deliver("sensor")
    with pytest.raises(SystemExit):
        device.receive(Mock(side_effect=SystemExit))
    plane.make_due()
    send(device, 1)
    with device._home.lock("syncing"), pytest.raises(SystemExit):
        device.receive(Mock(side_effect=SystemExit))


def test_a_crash_in_the_handler_is_a_condition_at_once(plane: Plane, home: Path, device: Device):
    plane.deliver("sensor")
    code = "Device(home).receive(lambda _: print(flush=True) or sys.stdin.read())"
    with subprocess.Popen(program(home, code), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert "handler_died" not in problems(device).values()
        process.kill()
    assert list(problems(device).values()) == ["handler_died"]


def test_the_status_leaves_each_crash_to_the_log_of_the_next_receiver(
    plane: Plane, home: Path, device: Device, caplog: pytest.LogCaptureFixture
):
    """Regression: the status removed the crash's marker."""
    plane.deliver("sensor")
    for attempt in ("attempt 1", "attempt 2"):
        plane.make_due()
        run_program(home, "Device(home).receive(lambda _: os._exit(9))", exit_code=9)
        [crash] = device.status().conditions
        with Device(home) as timer:
            timer.sync()
        assert (crash.code, attempt in crash.text, attempt in caplog.text) == ("handler_died", True, False)
        device.receive(print)
        assert caplog.messages.count(str(crash)) == 1


def test_an_old_crash_leaves_the_status_of_a_device_that_no_longer_receives(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    (home / f"handling.1.{'0' * 32}.apollo").touch()
    (device := opened(home)).sync()
    assert list(problems(device).values()) == ["handler_died"]
    monkeypatch.setattr("postseal.device.report.ABANDONED_S", -1)
    opened(home).sync()
    assert problems(device) == {}


@pytest.mark.parametrize("ending", ["received", "postponed"])
def test_commands_that_nobody_receives_are_a_condition(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, ending: str
):
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    device.sync()
    assert problems(device) == {}
    plane.deliver("sensor")
    plane.query("UPDATE queue SET due_at = now() - interval '1 minute' WHERE tenant = %s")
    device.sync()
    assert problems(device) == {"receiver": "not_receiving"}
    if ending == "received":
        device._workers.receiver.receive(print, wait_s=0, stop=threading.Event())  # This does not sync.
    else:
        plane.query("UPDATE queue SET stage = 'retry', due_at = now() + interval '1 hour' WHERE tenant = %s")
        device.sync()
    assert problems(device) == {}


def test_the_status_never_takes_the_lock_of_a_receiver(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: another process could take the status for a receiver, and then skipped its commands."""
    (home / f"handling.1.{'0' * 32}.apollo").touch()
    locked, try_lock = set[int](), system.try_lock
    monkeypatch.setattr(system, "try_lock", lambda file: locked.add(os.fstat(file).st_ino) or try_lock(file))
    assert list(problems(device).values()) == ["handler_died"]
    assert locked == {(home / "writing").stat().st_ino}


def test_a_long_handler_is_not_taken_for_a_missing_receiver(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    plane.deliver("sensor")
    plane.query("UPDATE queue SET due_at = now() - interval '1 minute' WHERE tenant = %s")
    with device._home.lock("receiving"):
        os.utime(home / "receiving", (0, 0))
        device.sync()
    assert problems(device) == {}
    device.sync()
    assert problems(device) == {"receiver": "not_receiving"}


def pass_time(home: Path, monkeypatch: pytest.MonkeyPatch, *, running_s: float, wall_s: float) -> None:
    """The running time excludes a suspension of the machine and a step of its clock."""
    monkeypatch.setattr(time, "monotonic", lambda now=time.monotonic: now() + running_s)
    os.utime(home / "receiving", (at_s := (home / "receiving").stat().st_mtime - wall_s, at_s))


def make_overdue(plane: Plane) -> None:
    plane.deliver("sensor")
    plane.query("UPDATE queue SET due_at = now() - interval '1 minute' WHERE tenant = %s")


@pytest.mark.parametrize(
    ("change", "is_missing"),
    [
        ("attempt = 0", True),
        ("attempt = 1", False),
        ("state = 'cancelled'", False),
        ("settled_at = now() - interval '1 hour'", False),
    ],
)
def test_a_command_that_expired_unclaimed_shows_a_missing_receiver(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, change: str, *, is_missing: bool
):
    """Regression: if commands expired or were replaced, the first command in the queue was never overdue."""
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    plane.deliver("sensor")
    plane.query("""
        WITH ended AS (DELETE FROM queue WHERE tenant = %s RETURNING *)
        INSERT INTO settlements SELECT tenant, stream, sequence, 'expired', NULL, NULL, 0, 1 FROM ended""")
    plane.query(f"UPDATE settlements SET {change} WHERE tenant = %s")  # noqa: S608 - the test's own values
    for _ in ("empty queue", "new command"):
        device.sync()
        assert problems(device) == ({"receiver": "not_receiving"} if is_missing else {})
        plane.deliver("sensor")
    device.receive(print)
    assert problems(device) == {}


def test_a_receiver_that_freezes_outside_a_handler_is_a_condition(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    """Regression: its lock counted as a working receiver, so commands waited unnoticed."""
    code = """
import ctypes
from postseal.device.receiving.claims import Claims
Claims.claim = lambda *_: print(flush=True) or ctypes.PyDLL(None).pause()
with Device(home) as device:
    device.receive(print)"""
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    with subprocess.Popen(program(home, code), stdout=subprocess.PIPE) as other:
        try:
            other.stdout.readline()
            make_overdue(plane)
            pass_time(home, monkeypatch, running_s=0, wall_s=86_400)
            device.sync()
            assert (problems(device), caplog.text) == ({}, "")
            pass_time(home, monkeypatch, running_s=400, wall_s=400)
            device.sync()
            assert problems(device) == {"receiving": "stuck"}
            line = f"process {other.pid} of this device has been receiving for more than 5 minutes. If it hangs, stop"
            assert line in caplog.text
            code = (
                "sys.modules['postseal.device.storage.home'].STUCK_S = -2; from postseal.cli import own_device as cli"
            )
            sync = program(home, f"{code}; cli.run(['sync', '--home', home])")
            assert line in subprocess.run(sync, capture_output=True, text=True, check=True).stderr
        finally:
            other.kill()
    assert problems(device) == {}


@pytest.mark.parametrize("step", ["handler", "settlement", "download"])
def test_a_receiver_that_has_worked_for_long_is_not_stuck(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, step: str
):
    """The step starts 400 s after the claim. The wall clock has stepped too."""
    code = f"""
from http.client import HTTPResponse
from postseal.device.receiving import receive, watcher
def wait():
    print(flush=True)
    sys.stdin.read()
def age():
    time.monotonic = lambda now=time.monotonic: now() + 400
def read(response, size, read=HTTPResponse.read1, parts=[]):
    if parts:
        wait()
    if b"envelope" in (part := read(response, size)):
        parts.append(age())
    return part
if {step!r} == "download":
    HTTPResponse.read1 = read
watcher.stamp = lambda file, ahead_s=0, stamp=watcher.stamp: stamp(file, ahead_s * 1_000)  # A long lease.
receive.Receiver._settle = lambda *_: wait()
Device(home).receive(lambda _: wait() if {step!r} == "handler" else age())"""
    plane.deliver("sensor")
    with subprocess.Popen(program(home, code), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        try:
            assert other.stdout.readline()
            pass_time(home, monkeypatch, running_s=400, wall_s=86_400)
            assert problems(device) == ({"latency": "responses_slow"} if step == "download" else {})
        finally:
            other.kill()


def test_a_receiver_from_before_a_reboot_does_not_count(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    """Regression: its stamp counted whenever the new boot's monotonic clock was near it."""
    monkeypatch.setattr("postseal.device.report.RECEIVE_PAUSE_S", 600)
    device._home.show_receiving()
    monkeypatch.setattr(system, "read_boot_id", lambda: "another boot")
    make_overdue(plane)
    os.utime(home / "receiving", (0, 0))
    device.sync()
    assert problems(device).get("receiver") == "not_receiving"


@pytest.mark.parametrize("cause", ["timer", "disk"])
def test_a_timer_or_a_disk_fault_is_no_missing_receiver(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch, cause: str
):
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    if cause == "timer":
        device.receive(print)
        make_overdue(plane)
        pass_time(home, monkeypatch, running_s=300, wall_s=300)
    else:
        make_overdue(plane)
        monkeypatch.setattr(device._workers._reporter, "_find_fault", lambda: "disk_read_only")
    device.sync()
    assert problems(device) == {}


def test_a_suspension_between_two_claims_is_no_missing_receiver(
    plane: Plane, home: Path, device: Device, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.report.REPORT_INTERVAL_S", 0)
    monkeypatch.setattr("postseal.device.report.RECEIVE_PAUSE_S", 3_600)
    device.receive(print)
    make_overdue(plane)
    pass_time(home, monkeypatch, running_s=0, wall_s=86_400)
    device.sync()
    assert problems(device) == {}


def test_a_waiting_receiver_names_the_process_that_receives(device: Device):
    """After a deployment, a receiver of the old release kept taking the commands."""
    program = "import sys; from postseal.device.storage.home import Home\n"
    program += "with Home(sys.argv[1]).lock('receiving'): input('ready\\n')"
    command = [sys.executable, "-c", program, device._home.root]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as old:
        assert old.stdout
        assert old.stdout.readline() == b"ready\n"
        with pytest.raises(Busy, match=f"process {old.pid}, or stop it"), device._home.lock("receiving", timeout_s=0):
            pass
        old.communicate(b"\n")
