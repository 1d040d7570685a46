"""`postseal device receive --exec` without `--follow`, while a program is slow or hangs."""

import errno
import os
import shlex
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest
from plane import Plane, program

from family import stat_of
from postseal.cli import exec_handler
from postseal.delivery.destinations import DestinationChange, change_destination
from postseal.device import Device
from postseal.device.system import child_options, kill_child
from until import WAIT_LIMIT_S, until

pytestmark = pytest.mark.system

PROJECTS = ("apollo", "zeus")
# Records each run in $1/runs. In apollo, it then waits until $1/may-end exists.
SCRIPT = """
case "$(cat)" in *'"apollo"'*) project=apollo;; *) project=zeus;; esac
echo $project >> "$1/runs"
while [ $project = apollo ] && [ ! -e "$1/may-end" ]; do sleep 0.05; done"""
STALLED_UPLOAD = """
from postseal.device import client
def sync_now(device, *_, sync=client.Device._sync_now):
    folder = os.path.dirname(home)
    open(f"{folder}/uploading", "w").close()
    while "apollo" not in open(f"{folder}/runs").read():
        time.sleep(0.01)
    return sync(device, *_)
client.Device._sync_now = sync_now"""


@pytest.fixture(autouse=True)
def no_runs(tmp_path: Path) -> None:
    (tmp_path / "runs").touch()


@contextmanager
def receiving(home: Path, *options: str, script: str = SCRIPT, setup: str = "") -> Generator[subprocess.Popen[str]]:
    words = ["receive", "--home", str(home)]
    if "--exec" not in options:
        words += ["--exec", shlex.join(["sh", "-c", script, "sh", str(home.parent)])]
    code = f"""
from postseal.cli import own_device
from postseal.device.receiving import receive
receive.SLOW_HANDLER_S, receive.BUSY_POLL_S = 0.5, 0.05
{setup}
own_device.run({[*words, *options]!r})"""
    with subprocess.Popen(program(home, code), stderr=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            (home.parent / "may-end").touch()
            process.kill()


def runs(home: Path) -> list[str]:
    return (home.parent / "runs").read_text().split()


@pytest.mark.parametrize("start", ["apollo", "apollo zeus", "zeus apollo", "during an upload"])
def test_a_hanging_program_holds_up_only_its_project(plane: Plane, home: Path, start: str):
    """Regression: other projects' commands did not start, and a finished one was neither settled nor uploaded."""
    is_late = start == "during an upload"
    for project in (first := ["zeus"] if is_late else start.split()):
        plane.deliver("sensor", project=project)
    with receiving(home, setup=STALLED_UPLOAD if is_late else "") as process:
        if is_late:
            until((home.parent / "uploading").exists)
            plane.deliver("sensor")
        until(lambda: "apollo" in runs(home))
        for count in range(first.count("zeus"), 3):
            until(lambda n=count: plane.states("sensor").count("delivered") == plane.cursor("sensor", "zeus")[0] == n)
            plane.deliver("sensor", project="zeus")
        until(lambda: runs(home).count("zeus") == 3)
        (home.parent / "may-end").touch()
        assert (process.communicate(timeout=WAIT_LIMIT_S)[1], process.returncode) == ("", 0)
    assert (sorted(runs(home)), plane.states("sensor")) == (["apollo", *["zeus"] * 3], ["delivered"] * 4)
    assert (plane.cursor("sensor"), Device.inspect(home).conditions) == ((1, 1), [])


def test_quick_programs_do_not_overlap(plane: Plane, home: Path):
    for project in PROJECTS:
        plane.deliver("sensor", 3, project=project)
    script = 'mkdir "$1/running" && sleep 0.1 && rmdir "$1/running"'
    with receiving(home, script=script, setup="receive.SLOW_HANDLER_S = 600") as process:
        assert (process.communicate(timeout=WAIT_LIMIT_S)[1], process.returncode) == ("", 0)
    assert plane.states("sensor") == ["delivered"] * 6


@pytest.mark.parametrize("wrapper", ["", "timeout 600"])
def test_a_timeout_kills_the_programs_children_and_retries_the_command(plane: Plane, home: Path, wrapper: str):
    """Regression: `timeout` leads a process group of its own, so its child overlapped with the next attempt."""
    plane.deliver("sensor")
    child = """sh -c 'echo $$ > "$0/runs"; exec sleep 600' "$1" """
    script = f'[ -s "$1/runs" ] && exit; {wrapper} {child} >&- 2>&- & wait # secret'
    # The time limit starts when the program has started its child.
    setup = """
import subprocess
def wait(child, timeout=None, wait=subprocess.Popen.wait):
    while not os.path.getsize(f"{os.path.dirname(home)}/runs"):
        time.sleep(0.01)
    return wait(child, timeout)
subprocess.Popen.wait = wait"""
    with receiving(home, "--timeout", "1", script=script, setup=setup) as process:
        errors = process.communicate(timeout=WAIT_LIMIT_S)[1]
    assert (process.returncode, "secret" in errors) == (1, False)
    assert "may be retried: Command 'sh' timed out after 1 seconds" in errors
    until(lambda: has_ended(int(runs(home)[0])))
    plane.make_due()
    with receiving(home, script=script) as process:
        assert process.wait(WAIT_LIMIT_S) == 0
    assert plane.states("sensor") == ["delivered"]


def test_a_program_sends_from_its_receivers_home(plane: Plane, home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: the program used the default home, and sent a command's data to that home's tenant."""
    plane.enrol(default := home.parent / "default", "other")
    monkeypatch.setenv("POSTSEAL_DEVICE_HOME", str(default))
    plane.deliver("sensor")
    send = "from postseal.device import Device; Device().send('acme.done', {}, project='apollo')"
    with receiving(home, script=shlex.join([sys.executable, "-c", send])) as process:
        assert process.wait(WAIT_LIMIT_S) == 0
    assert not any(stream.pending for stream in Device.inspect(default).streams)
    assert Device.inspect(home).rejected == 1  # The service has received the event, and does not know its kind.


CLOSED_PIPE = "reading, writing = os.pipe(); os.close(reading); os.dup2(writing, 1)"
FULL_DISK = """
import types
os.dup2(os.open(f"{os.path.dirname(home)}/runs", os.O_RDONLY), 1)
os.fstatvfs = lambda _: types.SimpleNamespace(f_blocks=1, f_bavail=0, f_bfree=0)"""


@pytest.mark.parametrize("setup", [CLOSED_PIPE, FULL_DISK], ids=["closed pipe", "full disk"])
def test_a_broken_log_does_not_repeat_a_program(plane: Plane, home: Path, setup: str):
    plane.deliver("sensor")
    with receiving(home, script="echo done && echo done >&2", setup=f"{setup}; os.dup2(1, 2)") as process:
        assert process.wait(WAIT_LIMIT_S) == 0
    assert plane.states("sensor") == ["delivered"]


@pytest.mark.parametrize(("uid", "output"), [(0, None), (1000, subprocess.DEVNULL)])
def test_only_root_logs_into_a_disks_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uid: int, output: int | None
):
    with monkeypatch.context() as patched, (tmp_path / "runs").open("w") as log:
        patched.setattr(os, "geteuid", lambda: uid)
        patched.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_blocks=10**6, f_bavail=0, f_bfree=50_000))
        assert exec_handler._choose_output(log.fileno()) == output


def test_a_prompt_fails_instead_of_suspending_the_program(plane: Plane, home: Path):
    plane.deliver("sensor")
    in_terminal = "os.setsid(); os.open(os.ttyname(os.openpty()[1]), os.O_RDWR)"
    with receiving(home, script="head -1 /dev/tty || exit 7", setup=in_terminal) as process:
        process.wait(WAIT_LIMIT_S)
    assert "exit code 7" in str(Device.inspect(home).conditions)


def test_a_huge_result_does_not_repeat_a_program(plane: Plane, home: Path):
    plane.deliver("sensor")
    limit = "import resource; resource.setrlimit(resource.RLIMIT_AS, (8 << 30, 8 << 30))"
    with receiving(home, script="truncate --size 16G $RESULT_FILE", setup=limit) as process:
        assert "succeeded, but" in process.communicate(timeout=WAIT_LIMIT_S)[1]
    assert plane.states("sensor") == ["delivered"]


def has_ended(pid: int) -> bool:
    return not (stat := stat_of(pid)) or stat[0] in "ZX"


def days_later(days: int) -> str:
    """Return the setup of a receiver for which the running programs have started that many days ago."""
    return f"""
import types
from postseal.device import system
system.time = types.SimpleNamespace(**vars(time) | dict(monotonic=lambda: time.monotonic() + {days} * 86_400))"""


@pytest.mark.parametrize("options", [[], ["--follow"]], ids=str)
def test_a_timeout_kills_a_program_that_has_outlived_its_receiver(plane: Plane, home: Path, options: list[str]):
    """Regression: the program ran forever, and its project's commands waited."""
    plane.deliver("sensor")
    script = '[ -s "$1/runs" ] && exit; exec 2>&-; sleep 600 & echo $$ $! > "$1/runs"; wait'
    with receiving(home, script=script):
        until(lambda: runs(home))
    orphan, child = map(int, runs(home))
    try:
        plane.make_due()
        for limit, days in (([], 2), (["--timeout", "86400"], 0)):
            with receiving(home, *limit, script=script, setup=days_later(days)) as process:
                assert f"end process {orphan}" in process.communicate(timeout=WAIT_LIMIT_S)[1]
            assert not has_ended(orphan)
        setup = f"{days_later(2)}; from postseal.device.receiving import watcher; watcher.KILL_WAIT_S = 600"
        with receiving(home, "--timeout", "86400", *options, script=script, setup=setup) as process:
            until(lambda: plane.states("sensor") == ["delivered"] and has_ended(orphan) and has_ended(child))
            process.kill()
            assert f"killed process {orphan}" in process.communicate(timeout=WAIT_LIMIT_S)[1]
    finally:
        with suppress(ProcessLookupError):
            os.killpg(orphan, signal.SIGKILL)


@pytest.mark.parametrize("holder", ["no program", "in another's file", "in an open file", "in another PID namespace"])
def test_a_timeout_kills_no_process_that_may_be_unrelated(home: Path, holder: str):
    """Even `postseal device status` holds a program's lock for a moment. The id in the file proves nothing."""
    file, setup, prefix = home / "program.apollo", days_later(2), list[str]()
    code = "import time; print(flush=True); time.sleep(600)"
    if holder == "no program":  # This replaces the program's lock with an ordinary one.
        code = f"import fcntl; fcntl.lockf(file := open({str(file)!r}, 'r+'), fcntl.LOCK_EX); {code}"
    if holder == "in another's file":
        setup += "; system.os = types.SimpleNamespace(**vars(os) | dict(geteuid=lambda: os.geteuid() + 1))"
    if holder == "in another PID namespace":
        prefix = ["unshare", "-r", "--pid", "--kill-child"]
    setup += "; system.kill_child = lambda pid: os._exit(99)"
    with child_options(file) as options:
        other = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, **options)
    with other:
        try:
            assert other.stdout
            other.stdout.readline()
            file.chmod(0o666 if holder == "in an open file" else 0o600)
            words = ["receive", "--home", str(home), "--exec", "true", "--timeout", "1"]
            command = program(home, f"from postseal.cli import own_device{setup}\nown_device.run({words!r})")
            ran = subprocess.run([*prefix, *command], capture_output=True, text=True, check=False)
            assert (ran.returncode, "wait until the program" in ran.stderr, other.poll()) == (1, True, None)
        finally:
            other.kill()


def test_a_serial_port_does_not_become_the_terminal_of_a_program(tmp_path: Path):
    """Regression: the program led a session, so its exit hung up the port and ended its daemons."""
    code = "import os; os.tcgetpgrp(os.open(os.ttyname(os.openpty()[1]), os.O_RDWR))"
    with child_options(tmp_path / "lock") as options:
        ran = subprocess.run([sys.executable, "-c", code], capture_output=True, check=False, **options)
    assert f"[Errno {errno.ENOTTY}]" in str(ran.stderr)


def test_killing_a_program_reaches_nested_groups_and_spares_other_sessions(tmp_path: Path):
    nested = """timeout 600 sh -c 'timeout 600 sh -c "echo; exec sleep 600"; :'"""
    script = f"{nested} & setsid sh -c 'echo >&2; read line; echo alive >&2' >&-; :"
    with child_options(tmp_path / "lock") as options:
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        child = subprocess.Popen(["sh", "-c", script], **(options | pipes))
    with child:
        assert child.stdout
        assert child.stderr
        child.stdout.readline()
        child.stderr.readline()
        assert kill_child(child.pid)
        assert not child.stdout.read()  # The pipe ends with the last process that has it open.
        assert b"alive" in child.communicate()[1]


def test_an_unexpected_error_in_a_programs_thread_fails_the_run(plane: Plane, home: Path):
    plane.deliver("sensor")
    with receiving(home, script="true", setup="receive.Dispatcher._record = lambda *_: 1 / 0") as process:
        errors = process.communicate(timeout=WAIT_LIMIT_S)[1]
    assert (process.returncode, "ZeroDivisionError" in errors) == (1, True)


def test_an_outage_that_ends_with_a_slow_program_does_not_fail_the_run(plane: Plane, home: Path):
    """A command that restarts the modem causes such an outage."""
    plane.deliver("sensor", 2)
    setup = """
from postseal.errors import Unreachable
def claim(receiver, wait_s, claim=receive.Receiver._claim):
    if receiver._call.threads:
        open(f"{os.path.dirname(home)}/may-end", "w").close()
        raise Unreachable("an outage")
    return claim(receiver, wait_s)
receive.Receiver._claim = claim"""
    with receiving(home, setup=setup) as process:
        assert process.wait(WAIT_LIMIT_S) == 0
    assert (plane.states("sensor"), Device.inspect(home).conditions) == (["delivered"] * 2, [])


def test_a_timeout_says_that_it_cannot_kill_the_program(plane: Plane, home: Path):
    plane.deliver("sensor")
    setup = """
def refuse(*_):
    open(f"{os.path.dirname(home)}/may-end", "w").close()
    raise PermissionError
os.killpg = refuse"""
    with receiving(home, "--timeout", "1", setup=setup) as process:
        assert "cannot be killed" in process.communicate(timeout=WAIT_LIMIT_S)[1]
    assert plane.states("sensor") == ["delivered"]


@pytest.mark.parametrize("script", [b"#!/bin/sh\r\nexit 0\r\n", b"exit 0\n"], ids=["CRLF", "no interpreter"])
def test_a_script_that_cannot_start_names_the_remedy(plane: Plane, home: Path, device: Device, script: bytes):
    (file := home.parent / "handler").write_bytes(script)
    file.chmod(0o700)
    plane.deliver("sensor")
    with receiving(home, "--exec", str(file)) as process:
        process.communicate(timeout=WAIT_LIMIT_S)
    [condition] = device.status().conditions
    assert (condition.code, "LF line endings" in condition.advice) == ("handler_failed", True)
    assert "until the service's next retry" in condition.advice


def test_a_queue_of_quick_programs_does_not_hold_back_results(plane: Plane, home: Path):
    """Regression: the first upload came after up to 100 commands."""
    plane.deliver("sensor", 30)
    script = 'echo run >> "$1/runs"; sleep 0.1'
    setup = """
def connected(device, *_, connected=Device.connected):
    print(len(open(f"{os.path.dirname(home)}/runs").readlines()), file=sys.stderr, flush=True)
    return connected(device)
Device.connected = connected"""
    with receiving(home, script=script, setup="import sys" + setup) as process:
        assert process.stderr
        assert int(process.stderr.readline()) <= 6


def test_a_run_that_is_stopped_during_its_first_claim_has_leased_one_command_and_says_so(plane: Plane, home: Path):
    """Regression: each run claimed several large commands, and a time limit silently ended it before they arrived."""
    for project in PROJECTS:
        plane.deliver("sensor", project=project)
    setup = "from postseal.device.receiving import claims; "
    setup += "claims._read_claim = lambda *_: signal.raise_signal(signal.SIGTERM)"
    with receiving(home, setup=f"own_device.EXIT_WAIT_S = 600; {setup}") as process:
        assert process.wait(WAIT_LIMIT_S) == 143
    assert plane.query("SELECT attempt FROM queue WHERE tenant = %s ORDER BY 1") == [(0,), (1,)]
    assert [condition.code for condition in Device.inspect(home).conditions] == ["interrupted"]


def test_stopping_a_run_outside_a_claim_is_no_fault(home: Path):
    setup = "own_device._report_pending_results = lambda *_: signal.raise_signal(signal.SIGTERM)"
    with receiving(home, setup=f"own_device.EXIT_WAIT_S = 600; {setup}") as process:
        assert process.wait(WAIT_LIMIT_S) == 143
    assert Device.inspect(home).conditions == []


def test_a_signal_lets_a_finished_program_record_its_result(plane: Plane, home: Path):
    """Regression: the result was waiting for another process's write, so the program ran again."""
    plane.deliver("sensor")
    setup = """
import threading
from postseal.device.receiving import results
receive.RECORD_WAIT_S = 600
def store(waiting, *new, store=results.Results.store, **options):
    if new:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
        time.sleep(1)  # An exit that does not wait for this thread happens now.
    return store(waiting, *new, **options)
results.Results.store = store"""
    with receiving(home, script="true", setup=setup) as process:
        assert process.wait(WAIT_LIMIT_S) == 143
    plane.make_due()
    with Device(home) as device:
        assert device.receive(print).handled == 0


def test_a_signal_does_not_wait_for_the_code_that_it_has_interrupted(home: Path):
    setup = """
from postseal.device.receiving import results
receive.RECORD_WAIT_S = 3_600
results.Results.resume = lambda *_: signal.raise_signal(signal.SIGTERM)"""
    with receiving(home, setup=setup) as process:
        assert process.wait(WAIT_LIMIT_S) == 143


def test_a_program_that_is_starting_does_not_escape_a_signal(plane: Plane, home: Path):
    """Regression: the program outlived `receive`, and ran with empty input."""
    plane.deliver("sensor")
    setup = """
import subprocess, threading
own_device.EXIT_WAIT_S, is_exiting = 600, threading.Event()
def exit_now(*arguments, exit_now=own_device._exit_now):
    is_exiting.set()
    exit_now(*arguments)
def start(*arguments, start=subprocess.Popen, **options):
    child = start(*arguments, **options)
    print(child.pid, file=open(f"{os.path.dirname(home)}/pid", "w"), flush=True)
    signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)
    is_exiting.wait()
    time.sleep(0.2)  # An exit that does not wait for this thread happens now.
    return child
own_device._exit_now, subprocess.Popen = exit_now, start"""
    with receiving(home, script="exec sleep 60 2>&-", setup=setup) as process:
        assert process.wait(WAIT_LIMIT_S) == 143
    until(lambda: has_ended(int((home.parent / "pid").read_text())), within_s=30)


START_FAULTS = {
    "no descriptor": "subprocess.Popen = Mock(side_effect=OSError(errno.EMFILE, 'Too many open files'))",
    "no process": "subprocess.Popen = Mock(side_effect=OSError(errno.EAGAIN, 'Resource temporarily unavailable'))",
    "no memory": "subprocess.Popen = Mock(side_effect=OSError(errno.ENOMEM, 'Cannot allocate memory'))",
    "no folder": "exec_handler.TemporaryDirectory = Mock(side_effect=OSError(errno.ENOSPC, 'No space', 'tmp8f3x'))",
    "no lock file": "exec_handler.system.child_options = Mock(side_effect=OSError(errno.EIO, 'I/O error'))",
    "no thread for stdin": "exec_handler.start_timer = no_thread",
    "no thread for the project": "receive.start_timer = no_thread",
}


@pytest.mark.usefixtures("unordered")
@pytest.mark.parametrize("fault", START_FAULTS)
def test_a_program_that_postseal_fails_to_start_costs_no_attempt(plane: Plane, home: Path, fault: str):
    plane.deliver("sensor", 2, attempt_limit=1)
    setup = f"""
import errno, subprocess
from unittest.mock import Mock
from postseal.cli import exec_handler
from postseal.device import Unreachable
from postseal.device.receiving import claims
claims.FIRST_CLAIM_SIZE, no_thread = 2, Mock(side_effect=Unreachable("a thread is needed", code="no_thread"))
{START_FAULTS[fault]}"""
    with receiving(home, setup=setup) as process:
        errors = process.communicate(timeout=WAIT_LIMIT_S)[1]
    [condition] = Device.inspect(home).conditions
    assert (process.returncode, runs(home), condition.code == "handler_failed") == (1, [], False)
    assert condition.text.partition(": ")[2] in errors
    assert "tmp8f3x" not in condition.text  # With a random name, each try would get its own line in the log.
    assert receive_rest(plane, home) == 2
    assert Device.inspect(home).conditions == []


def test_a_project_whose_program_cannot_start_does_not_end_the_run_for_others(plane: Plane, home: Path):
    setup = """
import errno
from postseal.cli import exec_handler
locks = []
def child_options(file, child_options=exec_handler.system.child_options):
    locks.append(file)
    if file == locks[0]:  # The project that the service serves first.
        raise OSError(errno.EIO, "I/O error")
    return child_options(file)
exec_handler.system.child_options = child_options"""
    for project in PROJECTS:
        plane.operate(change_destination, DestinationChange(project, "sensor", unordered=True))
        plane.deliver("sensor", 3, project=project, attempt_limit=1)
    with receiving(home, script='echo ran >> "$1/runs"', setup=setup) as process:
        assert process.wait(WAIT_LIMIT_S) == 1
    assert (len(runs(home)), receive_rest(plane, home)) == (3, 3)


def receive_rest(plane: Plane, home: Path) -> int:
    """Return how many commands still run after all leases have ended."""
    handled = list[object]()
    with Device(home) as device:
        for _ in range(4):
            plane.make_due()
            device.receive(handled.append)
    return len(handled)


@pytest.mark.usefixtures("unordered", "late_results")
@pytest.mark.parametrize("mode", ["quick", "slow", "follow"])
def test_a_signal_costs_only_the_running_command_an_attempt(plane: Plane, home: Path, mode: str):
    plane.deliver("sensor", 3, attempt_limit=1)
    plane.deliver("sensor", project="zeus", attempt_limit=1)
    # The second run in apollo hangs.
    script = """grep -q apollo || exit 0; echo run >> "$1/runs"; [ "$(wc -l < "$1/runs")" = 1 ] || exec sleep 600"""
    setup = f"""
from postseal.device.receiving import claims
claims.FIRST_CLAIM_SIZE, receive.SLOW_HANDLER_S = 8, {0 if mode == "slow" else 600}
def handle_claim(receiver, claim, handle_claim=receive.Receiver._handle_claim):
    claim.items.sort(key=lambda item: (item.project, item.sequence))
    handle_claim(receiver, claim)
receive.Receiver._handle_claim = handle_claim"""
    with receiving(home, *["--follow"] * (mode == "follow"), script=script, setup=setup) as process:
        until(lambda: len(runs(home)) == 2 and (mode == "quick" or "delivered" in plane.states("sensor")))
        process.terminate()
        if mode == "follow":
            assert process.stderr
            assert any("A second signal" in line for line in process.stderr)
            process.terminate()
        assert process.wait(WAIT_LIMIT_S) == 143
    assert receive_rest(plane, home) == (2 if mode == "quick" else 1)
    assert plane.states("sensor") == ["delivered", "delivered", "dead", "delivered"]


def test_a_signal_during_a_program_releases_a_claim_in_transit(plane: Plane, home: Path):
    plane.deliver("sensor", attempt_limit=1)
    setup = """
from postseal.device.receiving import claims
own_device.EXIT_WAIT_S = claims.STOP_WAIT_S = 600
def read_claim(response, token, read_claim=claims._read_claim):
    if b"zeus" in response.body:
        signal.raise_signal(signal.SIGTERM)
    return read_claim(response, token)
claims._read_claim = read_claim"""
    with receiving(home, setup=setup) as process:
        until(lambda: runs(home))
        plane.deliver("sensor", project="zeus", attempt_limit=1)
        assert process.wait(WAIT_LIMIT_S) == 143
    assert (receive_rest(plane, home), sorted(plane.states("sensor"))) == (1, ["dead", "delivered"])


UNFINISHED_DOWNLOAD = """
from postseal.device.receiving import claims
own_device.EXIT_WAIT_S, claims.STOP_WAIT_S, receive.SLOW_HANDLER_S = 600, 600, 600
def handle_claim(receiver, claim, handle_claim=receive.Receiver._handle_claim):
    receiver._claims.downloads["apollo"] = claims.Download(receiver._claims._latest, claim.items[0], 0, is_split=True)
    handle_claim(receiver, claim)
receive.Receiver._handle_claim = handle_claim"""


@pytest.mark.usefixtures("unordered")
def test_a_signal_does_not_release_a_running_command_with_the_rest_of_its_download(plane: Plane, home: Path):
    plane.deliver("sensor", attempt_limit=1)
    with receiving(home, setup=UNFINISHED_DOWNLOAD) as process:
        until(lambda: runs(home))
        process.terminate()
        assert process.wait(WAIT_LIMIT_S) == 143
    assert receive_rest(plane, home) == 0


@pytest.mark.usefixtures("unordered")
@pytest.mark.parametrize("step", ["Receiver._decide", "Settlements.send"])
def test_a_signal_does_not_release_a_failed_command_with_the_rest_of_its_download(plane: Plane, home: Path, step: str):
    """Regression: the release overtook the settlement, so the command ran more often than its limit allows."""
    plane.deliver("sensor", attempt_limit=1)
    setup = f"""{UNFINISHED_DOWNLOAD}
def hang(*_):
    open(os.path.dirname(home) + "/hanging", "w").close()
    time.sleep(600)
receive.{step} = hang"""
    with receiving(home, script="exit 1", setup=setup) as process:
        until((home.parent / "hanging").exists)
        process.terminate()
        assert process.wait(WAIT_LIMIT_S) == 143
    assert receive_rest(plane, home) == 0
