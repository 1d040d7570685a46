"""`postseal device` in shell scripts: pipes, locales, closed streams, and retries."""

import json
import os
import select
import signal
import subprocess
from pathlib import Path

import pytest
from own_machine import HEARTBEAT, Decide, Machine
from running import DEADLINE_S, POSTSEAL

from until import until

pytestmark = pytest.mark.system


def run_script(device: Machine, script: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script in the folder above the device's home."""
    env = {"PATH": f"{Path(POSTSEAL).parent}:{os.defpath}", "POSTSEAL_DEVICE_HOME": str(device.home)}
    options = {"cwd": device.home.parent, "env": env, "timeout": DEADLINE_S}
    return subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=False, **options)


def is_waiting_or_ended(process: subprocess.Popen[bytes]) -> bool:
    return Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()[0] in "SZ"


def test_a_program_can_read_its_command_as_a_line(device: Machine, decide: Decide):
    """Regression: the loop's body never ran, and the command succeeded."""
    decide()
    ran = run_script(device, """postseal device receive --exec "sh -c 'while read -r line; do echo ran; done'" """)
    assert (ran.returncode, ran.stdout) == (0, "ran\n")


def test_a_pause_on_a_non_blocking_stdin_loses_no_event(device: Machine):
    """Regression: `send` stored only the lines before the pause, and exited with 0."""
    reading, writing = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    command = [POSTSEAL, "device", "send", "heartbeat", "-", "--home", device.home]
    with (
        os.fdopen(reading) as stdin,
        subprocess.Popen(command, stdin=stdin) as process,
        os.fdopen(writing, "wb", buffering=0) as pipe,
    ):
        pipe.write(f"{HEARTBEAT}\n".encode())
        until(lambda: not select.select([stdin], [], [], 0)[0] and is_waiting_or_ended(process))
        pipe.write(f"{HEARTBEAT}\n".encode())
    assert (process.returncode, device("status", "--json").document["streams"][0]["pending"]) == (0, 2)


def test_a_slow_reader_of_a_non_blocking_stdout_gets_all_output(device: Machine):
    """Regression: output that did not fit into the pipe was dropped, and the command exited with 0."""
    device("send", "acme.line", "-", stdin=(json.dumps({"text": "x" * 50_000}) + "\n") * 3)
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    command = [POSTSEAL, "device", "outbox", "list", "--state", "pending", "--json", "--home", device.home]
    with (
        subprocess.Popen(command, stdout=writing, env={"PYTHONUNBUFFERED": "1"}) as process,
        os.fdopen(reading) as pipe,
    ):
        os.close(writing)
        until(lambda: select.select([pipe], [], [], 0)[0] and is_waiting_or_ended(process))
        assert len(json.load(pipe)["events"]) == 3


def test_an_idempotency_key_makes_a_batch_safe_to_repeat(device: Machine):
    """Regression: all lines shared the key, so equal lines became one event, and different lines were refused."""
    for is_repeat in (False, True):
        ran = device("send", "acme.line", "-", "--idempotency-key", "run-1", "--json", stdin='{}\n{}\n{"n":1}\n')
        assert [(sent["sequence"], sent["again"]) for sent in ran.lines] == [(n, is_repeat) for n in (1, 2, 3)]


@pytest.mark.parametrize("bom", ["", "\ufeff"])
def test_stdin_is_utf8_in_any_locale(device: Machine, bom: str):
    run_script(device, f"""echo '{bom}{{"text":"café"}}' | PYTHONIOENCODING=latin-1 postseal device send acme.line -""")
    [event] = device("outbox", "list", "--state", "pending", "--json").document["events"]
    assert event["data"]["text"] == "café"


def test_a_program_can_write_its_result_under_any_umask(device: Machine, decide: Decide):
    decide()
    (device.home.parent / "program").write_text('stat -c %a "${RESULT_FILE%/*}"')
    assert run_script(device, "umask 177; postseal device receive --exec 'sh program'").stdout == "700\n"


def test_errors_stay_out_of_stdout_if_stderr_is_closed(device: Machine):
    ran = run_script(device, "postseal device sync --json --home missing 2>&-")
    assert (ran.returncode, ran.stdout) == (1, "")


def test_a_full_stdout_causes_one_error(device: Machine):
    ran = run_script(device, "postseal device status >/dev/full")
    assert (ran.returncode, ran.stderr.count("\n")) == (1, 1)


def test_following_fails_once_its_reader_is_gone(device: Machine, decide: Decide):
    """A supervisor does not restart a command that exits with 0."""
    decide()
    reading, writing = os.pipe()
    os.close(reading)
    with os.fdopen(writing, "wb") as pipe:
        command = [POSTSEAL, "device", "receive", "--follow", "--home", device.home]
        assert subprocess.run(command, stdout=pipe, timeout=DEADLINE_S, check=False).returncode == 1


def test_a_program_does_not_get_the_enrolment_code(device: Machine, decide: Decide):
    decide()
    printed = run_script(device, "POSTSEAL_DEVICE_CODE=psf_secret postseal device receive --exec env").stdout
    assert ("RESULT_FILE=" in printed, "psf_secret" in printed) == (True, False)


def test_sigterm_ends_the_first_process_of_a_container(device: Machine):
    container = ["unshare", "--map-root-user", "--pid", "--kill-child"]
    command = [*container, POSTSEAL, "device", "send", "heartbeat", "-", "--home", device.home]
    with subprocess.Popen(command, stdin=subprocess.PIPE, bufsize=0) as process:
        process.stdin.write(b" " * 200_000)  # This exceeds the pipe's buffer, so it waits for the command to start.
        os.kill(int(Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text()), signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 128 + signal.SIGTERM


def test_a_sync_mentions_earlier_rejections(device: Machine):
    device("send", "acme.unknown", "{}")
    runs = [device("sync") for _ in range(2)]
    assert [(ran.code, ran.err.count("rejected events: 1")) for ran in runs] == [(1, 1), (0, 1)]


@pytest.mark.parametrize("words", ["--version", "--help", "device send --help"])
def test_help_that_cannot_be_printed_causes_no_traceback(words: str):
    reading, writing = os.pipe()
    os.close(reading)
    with Path("/dev/full").open("w") as full_disk, os.fdopen(writing, "w") as closed_pipe:
        for stdout, lines in ((full_disk, 1), (closed_pipe, 0)):
            ran = subprocess.run([POSTSEAL, *words.split()], stdout=stdout, stderr=subprocess.PIPE, check=False)
            assert (ran.returncode, len(ran.stderr.splitlines())) == (1, lines)
