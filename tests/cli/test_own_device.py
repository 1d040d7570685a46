"""`postseal device` on a device: events, deliveries and error messages."""

import errno
import json
import logging
import os
import re
import resource
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing, nullcontext, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from own_machine import HEARTBEAT, Decide, Machine, Service
from running import DEADLINE_S, POSTSEAL, started

from fleet import as_owner
from postseal.cli import ON_DEVICE, exec_handler, own_device
from postseal.database.access import Access
from postseal.device import Event, Status, Unreachable, client
from postseal.device.receiving.results import Result, write_waiting
from postseal.device.sending.sender import SyncReport
from postseal.device.storage.home import Home
from postseal.device.storage.repair import NO_CHECKSUM
from postseal.errors import RETRIES, OutboxFull
from ran import Cli
from until import until

pytestmark = pytest.mark.system


def test_device_syncs_events_and_receives_each_delivery_once(device: Machine, decide: Decide):
    for sequence in (1, 2):
        assert device("send", "heartbeat", HEARTBEAT).text.endswith(f"queued as sequence {sequence} of apollo\n")
    first, second = device("status").text.splitlines()[1:3]
    assert re.split(" {2,}", first) == ["project", "pending", "last sequence"]
    assert second.split() == ["apollo", "2", "2"]
    assert device("sync").text == "sent 2; pending 0\n"
    assert device("status").text.splitlines()[2].split() == ["apollo", "0", "2"]
    data = decide()
    kind = data.pop("kind")
    assert device("receive").text == f"apollo  1  {kind}  {json.dumps(data, separators=(',', ':'), sort_keys=True)}\n"
    assert device("receive").text == ""
    assert "signs with key" in device("rotate-key").text


def test_every_command_prints_json_without_secrets(device: Machine, decide: Decide, service: Service, tenant: str):
    [sent] = device("send", "heartbeat", HEARTBEAT, "--idempotency-key", "key-0001", "--json").lines
    assert (sent["project"], sent["sequence"], sent["again"]) == ("apollo", 1, False)
    again = device("send", "heartbeat", HEARTBEAT, "--idempotency-key", "key-0001", "--json").document
    assert again == sent | {"again": True}
    assert [event["sequence"] for event in device("outbox", "list", "--state", "pending", "--json").document["events"]]
    report = device("sync", "--json").document
    assert report == {"acknowledged": 1, "rejected": 0, "lost": 0, "filled": 0, "pending": 0, "blocked": {}}
    decide()
    assert device("receive", "--json").document["kind"] == "proposal-decision"
    keyid = device("rotate-key", "--json").document["keyid"]
    status = device("status", "--json").document
    expected = (tenant, "d1", service.url, keyid)
    assert (status["tenant"], status["device"], status["url"], status["keyid"]) == expected
    assert [(each["project"], each["highest"]) for each in status["streams"]] == [("apollo", 2)]
    assert "credential" not in status


def test_receive_and_status_report_an_older_key_set(device: Machine, decide: Decide):
    assert device("receive").text == ""
    with closing(sqlite3.connect(device.home / "device.db")) as database, database:
        database.execute("UPDATE device SET checksum = ?, keyset_version = 1 << 52", [NO_CHECKSUM])
    for output in (device("receive").err, device("status").text):
        assert re.search("key set is older.*postseal device init", output)


def test_receive_fails_while_the_destination_is_disabled(device: Machine, operator: Cli, tenant: str, decide: Decide):
    decide()
    assert operator("destination", "disable", tenant, "apollo", "d1").code == 0
    ran = device("receive")
    assert ran.code == 1
    assert ran.err.count("Ask an operator to enable the destination") == 1


def test_receive_fails_until_it_can_send_a_result(device: Machine, decide: Decide, monkeypatch: pytest.MonkeyPatch):
    """Regression: the command exited with 0, so a device that cron drives looked healthy."""
    refusal = Unreachable("uploads are refused", advice=f"{RETRIES} ask.")
    decide()
    with monkeypatch.context() as patch:
        patch.setattr("postseal.device.sending.sender.post_batch", Mock(side_effect=refusal))
        for _ in range(2):
            ran = device("receive", "--exec", "true")
            assert (ran.code, *ran.err.splitlines()) == (
                1,
                "postseal: sending: uploads are refused. The next run retries. If this persists, ask.",
                (
                    "postseal: results of commands are stored, but still pending in apollo"
                    " (sending: uploads are refused). The next `receive` or `sync` tries again."
                ),
            )
        patch.setattr("postseal.device.receiving.claims.Claims.claim", Mock(side_effect=Unreachable("an outage")))
        assert re.fullmatch(".*\n.* still pending in apollo .*\npostseal: an outage\n", device("receive").err)
    assert device("receive", "--exec", "false").code == 0


def test_receive_fails_if_a_result_waits_in_a_blocked_project(
    device: Machine, decide: Decide, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.sending.sender.fetch_stream", Mock(return_value=None))
    decide()
    ran = device("receive", "--exec", "true")
    assert (ran.code, "still pending in apollo (apollo is blocked: " in ran.err) == (1, True)
    assert "tries again" not in ran.err


def test_receive_fails_if_a_result_waits_outside_the_outbox(
    device: Machine, decide: Decide, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.receiving.results._insert", Mock(side_effect=OutboxFull("the disk is full")))
    decide()
    ran = device("receive", "--exec", "true")
    assert (ran.code, ran.err.count("results of commands wait outside the outbox: the disk is full")) == (1, 1)


@pytest.mark.parametrize("command", ["sync", "receive"])
def test_a_single_run_mentions_slow_responses_and_succeeds(
    device: Machine, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, command: str
):
    monkeypatch.setattr("postseal.device.status.SLOW_RESPONSE_S", 0.0)
    monkeypatch.setattr("postseal.device.network.connection.SUSPENSION_S", 600.0)
    device("send", "heartbeat", HEARTBEAT)
    ran = device(command)
    assert (ran.code, "small requests take more than" in ran.err + caplog.text) == (0, True)


def test_receive_succeeds_if_a_running_sync_has_yet_to_send_a_result(
    device: Machine, decide: Decide, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 0)
    decide()
    with own_device.Home(device.home).lock("syncing"):
        ran = device("receive", "--exec", "true")
    assert (ran.code, "still pending in apollo. Another process is sending them." in ran.err) == (0, True)


@pytest.mark.parametrize("is_pipe", [False, True])
def test_send_succeeds_if_it_cannot_print(device: Machine, is_pipe: bool):
    """Regression: a script that retried after the exit code 1 stored the event several times."""
    reading, writing = os.pipe()
    os.close(reading)
    command = [POSTSEAL, "device", "send", "heartbeat", HEARTBEAT, "--home", device.home]
    with Path("/dev/full").open("wb") as full, os.fdopen(writing, "wb") as pipe:
        stdout = pipe if is_pipe else full
        ran = subprocess.run(command, stdout=stdout, stderr=subprocess.PIPE, text=True, check=False, env={})
    assert (ran.returncode, ran.stderr.count("\n")) == (0, 1)
    assert "the change is made" in ran.stderr
    assert device("status", "--json").document["streams"][0]["pending"] == 1


@pytest.mark.parametrize("command", ["init --recover", "sync", "rotate-key"])
def test_a_full_log_does_not_fail_a_change(device: Machine, command: str):
    words = [POSTSEAL, "device", *command.split(), "--home", device.home]
    with Path("/dev/full").open("wb") as full:
        assert subprocess.run(words, stdout=full, stderr=full, check=False, env={}).returncode == 0


def test_a_sync_succeeds_if_its_rejected_event_has_arrived_since(device: Machine, monkeypatch: pytest.MonkeyPatch):
    """During the roll-out of a kind, one process may refuse an event that the next accepts."""
    monkeypatch.setattr(client.Device, "sync", Mock(return_value=SyncReport(acknowledged=2, rejected=1)))
    synced = device("sync")
    assert (synced.code, synced.err) == (0, "")


def test_an_event_with_a_taken_key_is_not_advised_to_be_retried(device: Machine):
    device("send", "acme.reading", '{"celsius":21}')
    device("sync")
    assert "a new key" not in device("outbox", "list").err
    with closing(sqlite3.connect(device.home / "device.db")) as database, database:
        database.execute("UPDATE events SET reason = 'idempotency_conflict'")
    assert "send it with a new key" in device("outbox", "list").err


def test_rejected_event_fails_sync_and_can_be_resent_or_dropped(device: Machine, operator: Cli, tenant: str):
    device("send", "acme.reading", '{"celsius":21}')
    device("send", "heartbeat", HEARTBEAT)
    synced = device("sync")
    assert (synced.code, synced.out) == (1, "sent 2; pending 0\n")
    assert synced.err == "postseal: rejected events: 1. See `postseal device outbox list`.\n"
    assert synced.err.removeprefix("postseal: ") in device("status").text
    [_, line] = device("outbox", "list").out.splitlines()
    assert re.split(" {2,}", line) == [
        *("1", "apollo", "kind_unknown", "acme.reading"),
        '{"celsius":21,"kind":"acme.reading"}',
    ]
    assert device("outbox", "retry", 1, "--json").document["sequence"] == 3
    assert device("sync").code == 1
    assert device("outbox", "drop", 1).text == "event 1 deleted\n"
    assert device("outbox", "list", "--json").document == {"events": [], "next": None}
    assert device("outbox", "drop", 1).why.startswith("postseal: there is no rejected event 1. See ")
    assert "has not left project apollo" in device("outbox", "drop", "--project", "apollo").why
    assert device("outbox", "drop", "--project", "apollo", "--rejected").text == "events of apollo deleted: 0\n"
    assert "has no project zeus" in device("outbox", "drop", "--project", "zeus", "--rejected").why
    assert operator("stream", "show", tenant, "apollo", "d1", "--json").document["missing"] == []


def test_init_says_that_heartbeats_have_replaced_lost_events(device: Machine):
    """Regression: only a successful `sync` said so."""
    with closing(sqlite3.connect(device.home / "device.db")) as database, database:
        database.execute("UPDATE streams SET next = next + 2")
    command = [Path(sys.executable).with_name("postseal"), "device", "init", "--recover", "--home", device.home]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "events missing from both the service and this device: 2" in ran.stderr


def test_sync_counts_an_event_that_the_upkeep_queues_at_the_last_moment(
    device: Machine, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the sync printed `pending 0`, so a job could delete the home with the event."""
    close = client.Device.close

    def queue_and_close(self: client.Device) -> None:
        monkeypatch.setattr(client.Device, "close", close)
        self.send("heartbeat", json.loads(HEARTBEAT))
        close(self)

    monkeypatch.setattr("postseal.device.workers._Upkeep.is_running", True)
    monkeypatch.setattr(client.Device, "close", queue_and_close)
    assert device("sync").out == "sent 0; pending 1\n"


def test_sync_fails_once_for_each_loss_that_it_finds(device: Machine):
    for _ in range(2):
        with closing(sqlite3.connect(device.home / "device.db")) as database, database:
            database.execute("UPDATE streams SET next = next + 2, contiguous = next + 1, highest = next + 1")
        assert [device("sync").code, device("sync").code] == [1, 0]


@pytest.mark.parametrize(("damaged_bytes", "has_lost"), [(100, False), (1 << 20, True)], ids=["header", "all"])
def test_sync_fails_once_if_its_repair_has_lost_events(device: Machine, damaged_bytes: int, *, has_lost: bool):
    assert device("send", "heartbeat", HEARTBEAT).code == 0
    with (device.home / "device.db").open("r+b") as file:
        file.write(bytes(damaged_bytes))
    ran = device("sync")
    assert ran.out == "sent 1; pending 0\n"
    assert (ran.code, "may have lost events" in ran.err) == (int(has_lost), has_lost)
    assert device("sync").code == 0


@pytest.mark.parametrize(("lost", "shown"), [(None, "-"), (3, "up to 3"), (2**31 - 1, "unknown")])
def test_device_show_describes_a_loss_in_words(
    device: Machine, operator: Cli, tenant: str, shared_access: Access, lost: int | None, shown: str
):
    assert device("sync").code == 0
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE presence SET lost_events = %s WHERE tenant = %s", [lost, tenant])
    assert re.findall("lostEvents +(.*)", operator("device", "show", tenant, "d1").text) == [shown]
    assert operator("device", "show", tenant, "d1", "--json").document["lostEvents"] == (
        "unknown" if shown == "unknown" else lost
    )


def test_sync_fails_while_a_result_waits_outside_the_outbox(device: Machine, monkeypatch: pytest.MonkeyPatch):
    event = Event("command-result", {"command": str(uuid4()), "status": "succeeded"}, "result:" + "0" * 64, "apollo")
    tenant = client.Device.inspect(device.home).identity.tenant
    assert write_waiting(Home(device.home), [Result(1, bytes(32), bytes(32), event, tenant)])
    with monkeypatch.context() as full:
        full.setattr(
            "postseal.device.receiving.results._insert",
            Mock(side_effect=OutboxFull("the disk is full", code="disk_full")),
        )
        ran = device("sync")
    assert (ran.code, "wait outside the outbox, and were not sent" in ran.err) == (1, True)
    assert device("sync").code == 0


def test_sync_gives_advice_if_the_user_cannot_reach_the_home(device: Machine, monkeypatch: pytest.MonkeyPatch):
    stat = Path.stat

    def refuse_home(path: Path, **options: Any) -> object:
        if path.is_relative_to(device.home):
            raise PermissionError(errno.EACCES, "Permission denied", str(path))
        return stat(path, **options)

    monkeypatch.setattr(Path, "stat", refuse_home)
    assert "Run this as the owner" in device("sync").err


def test_events_from_stdin_are_queued_atomically(device: Machine):
    assert "Nothing is stored until stdin ends" in " ".join(device("send", "--help").text.split())
    lines = device("send", "heartbeat", "-", "--json", stdin=f"{HEARTBEAT}\n\n{HEARTBEAT}\n").lines
    assert [sent["sequence"] for sent in lines] == [1, 2]
    assert "cannot be sent" in device("send", "heartbeat", "-", stdin=f"{HEARTBEAT}\n{{}}\n").why
    assert "line 3" in device("send", "heartbeat", "-", stdin=f"{HEARTBEAT}\n\n[\n").why
    assert device("status", "--json").document["streams"][0]["next"] == 3


def test_program_answers_commands(device: Machine, decide: Decide, operator: Cli, tenant: str, tmp_path: Path):
    program = tmp_path / "take.py"
    # On a slow machine the failed command returns within the same run. It then succeeds.
    program.write_text("""
import json, os, pathlib, sys
code, answer = [(0, '{"job": 5}'), (65, "unknown_job: no job 5"), (3, "")][json.load(sys.stdin)['data']['revision'] - 1]
pathlib.Path(os.environ["RESULT_FILE"]).write_text(answer)
if code == 3:
    open(__file__, "w").close()
sys.exit(code)""")
    for revision in (1, 2, 3):
        decide(revision=revision)
    ran = device("receive", "--exec", f"{sys.executable} {program}")
    assert (ran.code, ran.out) == (1, "")
    refused, failed, summary = ran.err.splitlines()
    first, second, third = operator("command", "list", tenant, "apollo", "--json").document["items"]
    rejected = operator("command", "list", tenant, "apollo", "--state", "rejected", "--limit", 1, "--json")
    assert rejected.document["items"] == [second]
    assert '{"job":5}' in operator("command", "show", tenant, "apollo", first["command"]).text
    assert (second["kind"], second["text"]) == ("proposal-decision", "no job 5")
    assert re.fullmatch(rf"postseal: command {second['command']} of kind \S+ is rejected: unknown_job", refused)
    assert failed.startswith(f"postseal: command {third['command']} failed and may be retried: ")
    assert summary == "postseal: commands to be retried later: 1"
    assert "no program 'no-such-program'. Give its full path" in device("receive", "--exec", "no-such-program").why


@pytest.mark.parametrize("create", ["mkdir", "mkfifo"])
def test_unreadable_result_file_does_not_run_the_program_again(device: Machine, decide: Decide, create: str):
    decide()
    assert device("receive", "--exec", f"sh -c '{create} $RESULT_FILE'").code == 0


def test_receive_follow_sends_and_receives_until_sigterm(device: Machine, decide: Decide):
    with started("device", "receive", "--follow", "--json", "--home", str(device.home)) as (running, out, err):
        device("send", "heartbeat", HEARTBEAT)
        for sequence in (1, 2):
            decide()
            assert json.loads(out.next())["sequence"] == sequence
        until(lambda: not device("status", "--json").document["streams"][0]["pending"])
        running.send_signal(signal.SIGTERM)
        assert running.wait(DEADLINE_S) == 0
        assert (out.rest(), err.rest()) == ([], [])


NESTED_SIGNALS = """
import signal, sys
from contextlib import contextmanager
from types import SimpleNamespace
from postseal.cli import own_device

def interrupt(frame, event, argument):
    signal.raise_signal(signal.SIGINT)  # The handler runs before this call returns, and is not traced.
    print("nested")
    return interrupt

@contextmanager
def connected(handler):
    sys.settrace(interrupt)
    signal.raise_signal(signal.SIGTERM)
    sys.settrace(None)
    try:
        yield
    finally:
        print("disconnected")

own_device._stay_connected(SimpleNamespace(connected=connected), None)
"""


def test_follow_stops_if_a_second_signal_interrupts_each_line_of_the_signal_handler():
    """Regression: the nested handler waited forever for the lock of an Event, which the first handler held."""
    command = [sys.executable, "-c", NESTED_SIGNALS]
    ran = subprocess.run(command, capture_output=True, text=True, check=True, timeout=DEADLINE_S)
    assert ran.stdout.split()[-2:] == ["nested", "disconnected"]


def test_commands_wait_for_a_program_that_outlives_its_receiver_but_not_for_its_daemon(
    device: Machine, decide: Decide, shared_access: Access, tenant: str
):
    decide()
    program = "sh -c 'exec 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&-; sleep 60 & echo $$ $!; wait'"
    with started("device", "receive", "--exec", program, "--home", str(device.home)) as (running, out, _):
        orphan, daemon = map(int, out.next().split())
        try:
            running.kill()
            running.wait()
            with as_owner(shared_access) as owner:
                owner.execute("UPDATE queue SET due_at = now() WHERE tenant = %s", [tenant])
            waiting = device("receive")
            assert waiting.out == ""
            for text in (waiting.err, device("status").text):
                assert re.search(f"commands of apollo wait until the program .* end process {orphan}", text)
            os.kill(orphan, signal.SIGKILL)
            until(lambda: device("receive").out)
            assert "!" not in device("status").text
        finally:
            for pid in (orphan, daemon):
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize(
    ("number", "options"),
    [(signal.SIGTERM, ["--follow"]), (signal.SIGHUP, ["--follow"]), (signal.SIGTERM, []), (signal.SIGINT, [])],
    ids=str,
)
def test_signals_end_the_receiver_and_a_program_that_hangs(
    device: Machine, decide: Decide, shared_access: Access, tenant: str, number: int, options: list[str]
):
    """Regression: the status did not show that the program was killed."""
    decide()
    end_hanging_program(device, number, options)
    assert re.search("^! .*: attempt 1 of ", device("status").text, re.MULTILINE)
    with as_owner(shared_access) as owner:
        owner.execute("UPDATE queue SET due_at = now() WHERE tenant = %s", [tenant])
    assert (device("receive", "--exec", "true", "--wait", "30").code, "!" in device("status").text) == (0, False)


def end_hanging_program(device: Machine, number: int, options: list[str]) -> None:
    # The program reads its input first. Before that, the receiver may not know its process id yet.
    words = ["--exec", "sh -c 'read line; sleep 60 & echo $!; wait'", "--home", str(device.home), *options]
    with started("device", "receive", *words) as (running, out, err):
        stat = Path(f"/proc/{int(out.next())}/stat")

        def has_ended() -> bool:
            with suppress(OSError):
                return ") Z " in stat.read_text()
            return True

        running.send_signal(number)
        if "--follow" in options:
            assert "A second signal" in err.next()
            running.send_signal(signal.SIGHUP)  # A closed terminal sends it twice, which must not kill the program.
            running.send_signal(number := signal.SIGTERM)
        assert running.wait(DEADLINE_S) == 128 + number
        until(has_ended)


def test_inherited_signal_state_limits_and_closed_streams_do_not_affect_the_program(device: Machine, decide: Decide):
    """With SIGCHLD ignored, every program seemed to succeed."""

    def inherit() -> None:
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.closerange(0, 2)
        resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))

    decide()
    program = "import os, signal; os.write(1, b'x'); signal.raise_signal(signal.SIGTERM)"
    words = [POSTSEAL, "device", "receive", "--home", device.home, "--exec", f'{sys.executable} -c "{program}"']
    ran = subprocess.run(words, preexec_fn=inherit, stderr=subprocess.PIPE, text=True, check=False)
    assert (ran.returncode, "SIGTERM" in ran.stderr) == (1, True), ran.stderr
    assert "raise_signal" not in ran.stderr, "an argument may be a secret"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP], ids=str)
def test_a_terminated_sync_shows_in_the_status(device: Machine, number: int):
    """Regression: under a short time limit and behind a silent gateway, no run left any trace."""
    device("send", "heartbeat", HEARTBEAT)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        with client.Device(device.home) as opened:
            opened._store.write("UPDATE device SET url = ?", f"http://127.0.0.1:{silent.getsockname()[1]}")
        with started("device", "sync", "--home", str(device.home)) as (running, _, _), silent.accept()[0]:
            running.send_signal(number)
            assert running.wait(DEADLINE_S) == 128 + number
    assert [each["code"] for each in device("status", "--json").document["conditions"]] == ["interrupted"]


def test_receive_refuses_to_print_commands_to_a_closed_stdout(device: Machine, monkeypatch: pytest.MonkeyPatch):
    """Regression: the commands succeeded, although they were never printed."""
    monkeypatch.setattr(sys, "stdout", None)
    with pytest.raises(own_device.DeviceError, match="stdout is closed"):
        own_device._receive(own_device.parser().parse_args(["receive", "--home", str(device.home)]))


def test_unusable_lock_file_is_not_blamed_on_the_program(device: Machine, decide: Decide):
    decide()
    (device.home / "program.apollo").unlink()
    (device.home / "program.apollo").mkdir()
    assert device("receive", "--exec", "true").code == 1
    [condition] = device("status", "--json").document["conditions"]
    assert (condition["code"], "program.apollo cannot be" in condition["text"]) == ("home_unusable", True)


def test_delivery_is_not_acknowledged_if_printing_fails(device: Machine, operator: Cli, decide: Decide, tenant: str):
    for _ in range(2):
        decide()
    reading, writing = os.pipe()
    os.close(reading)
    ran = subprocess.run(
        [POSTSEAL, "device", "receive", "--home", device.home], stdout=writing, stderr=subprocess.PIPE, check=False
    )
    os.close(writing)
    assert (ran.returncode, ran.stderr) == (130, b"")
    [destination] = operator("destination", "list", tenant, "apollo", "--json").document["items"]
    assert destination["pending"] == 2


def test_offline_device_reports_one_line_and_keeps_its_events(device: Machine):
    with closing(sqlite3.connect(device.home / "device.db")) as database, database:
        database.execute("UPDATE device SET checksum = ?, url = 'http://127.0.0.1:1'", [NO_CHECKSUM])
    device("send", "heartbeat", HEARTBEAT)
    assert device("sync", "--retry-for", 0).why == (
        "postseal: 127.0.0.1:1 cannot be reached: Connection refused; pending here: 1."
        " Sync again. If this persists, check that the service is running,"
        " and look for a firewall or a gateway's rate limit.\n"
    )


@pytest.mark.parametrize(
    ("report", "output"),
    [
        (SyncReport(acknowledged=3, lost=2), "requeued 2 that the service had lost; sent 3; pending 0\n"),
        (SyncReport(lost=1, pending=1), "requeued 1 that the service had lost; sent 0; pending 1\n"),
    ],
    ids=["again", "not yet"],
)
def test_sync_counts_the_events_that_it_resends_after_a_restore(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, report: SyncReport, output: str
):
    status = Status(None, [], 0, [])
    opened = SimpleNamespace(outbox=None, sync=lambda **_: report, status=lambda: status)
    monkeypatch.setattr(own_device, "Device", lambda _home: nullcontext(opened))
    ran = machine("sync")
    assert (ran.out + ran.err).startswith(output)


WRONG = {
    "no device": (["status"], "there is no device here yet"),
    "no object": (["send", "heartbeat", "[1]"], "one JSON object"),
    "no JSON": (["send", "heartbeat", "{"], "one JSON object"),
    "repeated member": (["send", "heartbeat", '{"a":{"b":1,"b":2}}'], "repeats a member"),
    "too deep": (["send", "heartbeat", "[" * 50_000], "one JSON object"),
    "not executable": (["receive", "--exec", __file__], "is not executable. Use `chmod +x`"),
    "open quote": (["receive", "--exec", "cat '"], "not a valid command line"),
    "no way": (["init", "acme", "d1", "--url", "http://127.0.0.1:1", "--code", "c"], "the code is still valid"),
    "no TLS": (["init", "acme", "d1", "--url", "http://example.net", "--code", "c"], "must be https://"),
    "password": (["init", "acme", "d1", "--url", "https://me:secret@localhost:1", "--code", "c"], "without a login"),
    "token": (["init", "acme", "d1", "--url", "https://localhost:1/?token=secret", "--code", "c"], "or query"),
    "fragment": (["init", "acme", "d1", "--url", "https://localhost:1/#secret", "--code", "c"], "or query"),
}


@pytest.mark.parametrize("case", WRONG)
def test_error_is_one_line_without_a_traceback(machine: Machine, case: str):
    words, why = WRONG[case]
    assert why in machine(*words).why


@pytest.mark.parametrize(
    "line",
    [
        "init",
        "init --code c",
        "outbox",
        "outbox drop",
        "outbox drop 1 --project apollo",
        "outbox drop 1 --rejected",
        f"outbox drop {2**63}",
        "receive --wait 31",
        "send x",
        "outbox list --limit 0",
        "receive --exec=",
        "send heartbeat {} --project apollo --project zeus",
    ],
)
def test_usage_error_exits_with_2(machine: Machine, line: str):
    ran = machine(*line.split())
    assert (ran.code, ran.out) == (2, "")
    assert ran.err.startswith("usage: postseal device ")
    assert not machine.home.exists()


def test_a_home_without_a_device_is_named(machine: Machine):
    assert str(machine.home) in machine("status").why


def test_an_oversized_event_is_listed_briefly_with_the_payload_limit(device: Machine):
    assert device("outbox", "list").err == ""
    device("send", "acme.note", json.dumps({"log": "x" * 100_000}))
    device("sync")
    listed = device("outbox", "list")
    assert len(listed.out) < 500
    assert "payload may have at most 65536 bytes" in listed.out
    assert re.search("outbox retry.*outbox drop", listed.err)
    as_json = device("outbox", "list", "--json")
    assert (len(as_json.document["events"][0]["data"]["log"]), as_json.err) == (100_000, "")


ALONE = """
import sys
for missing in ("rich", "psycopg", "structlog", "starlette"):
    sys.modules[missing] = None
from postseal.cli import main
sys.argv = ["postseal", *sys.argv[1:]]
try:
    main()
finally:
    print("asyncio" in sys.modules, file=sys.stderr)
"""


def test_an_application_with_its_own_psycopg_gets_the_help_of_the_device():
    command = [sys.executable, "-c", ALONE.replace('"psycopg", ', ""), "device", "--help"]
    assert subprocess.check_output(command, text=True).startswith("usage: postseal device ")


@pytest.mark.parametrize("words", [[], ["device", "--help"]], ids=" ".join)
def test_only_device_commands_are_available_without_the_server_extra(words: list[str]):
    ran = subprocess.run([sys.executable, "-c", ALONE, *words], capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "False\n")
    assert ran.stdout.startswith("usage: postseal device ")
    assert all(text in ran.stdout for text in ON_DEVICE.values())


def test_program_answers_with_a_number_and_without_a_temporary_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path / "missing"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path / "missing"))
    handler = exec_handler.create("sh -c 'echo 42 > $RESULT_FILE'", own_device.Home(tmp_path))
    assert handler(own_device.Command("", "apollo", 1, "", "", "", 0, "disk.free", {})) == {"output": "42"}


@pytest.mark.parametrize("free_bytes", [1 << 20, 0])
def test_result_file_is_private_and_in_memory_unless_that_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int
):
    """Regression: on a full disk, the program could not write its result."""
    memory, disk = tmp_path / "memory", tmp_path / "disk"
    memory.mkdir()
    disk.mkdir()
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(memory))
    monkeypatch.setattr("tempfile.tempdir", str(disk))
    monkeypatch.setattr("postseal.device.system.disk_bytes", lambda _: (1 << 30, free_bytes))
    program = """sh -c 'stat -c "%a %n" $(dirname $RESULT_FILE) > $RESULT_FILE'"""
    handler = exec_handler.create(program, own_device.Home(tmp_path))
    result: Any = handler(own_device.Command("", "apollo", 1, "", "", "", 0, "disk.free", {}))
    assert result["output"].startswith(f"700 {memory if free_bytes else disk}/")


def test_result_folder_of_a_killed_receiver_is_removed_by_the_next_command_of_its_project(tmp_path: Path):
    def run(home: Path, project: str) -> Path:
        home.mkdir(exist_ok=True)
        handler = exec_handler.create("sh -c 'dirname $RESULT_FILE > $RESULT_FILE'", own_device.Home(home))
        result: Any = handler(own_device.Command("", project, 1, "", "", "", 0, "disk.free", {}))
        return Path(result["output"])

    folders = [run(tmp_path, "apollo"), run(tmp_path, "apollo-2"), run(tmp_path / "other", "apollo")]
    for folder in folders:
        folder.mkdir()
        (folder / "result").touch()
    Path(f"{folders[0]}-link").symlink_to(folders[1])
    run(tmp_path, "apollo")
    assert [(folder / "result").exists() for folder in folders] == [False, True, True]
    assert not folders[0].exists()


def test_a_daemon_that_keeps_the_programs_input_and_output_does_not_delay_the_result(tmp_path: Path):
    """The command is larger than a pipe's buffer, and nothing reads it."""
    program = "sh -c 'exec 3<&0; sleep 60 <&3 & echo $! > $RESULT_FILE'"
    handler = exec_handler.create(program, own_device.Home(tmp_path))
    result: Any = handler(own_device.Command("", "apollo", 1, "", "", "", 0, "acme.large", {"text": "x" * 250_000}))
    try:
        until(Path(f"/proc/{result['output']}/fd/0").exists)  # The shell closes and reopens it.
    finally:
        os.kill(int(result["output"]), signal.SIGKILL)


def test_an_unread_log_drops_lines_and_counts_them():
    """The threads of `receive --follow` blocked for as long as the reader of stderr stalled."""
    reader, writer = os.pipe()
    with open(writer, "w") as stream, open(reader, "rb", buffering=0) as pipe:  # noqa: PTH123 - descriptors
        os.set_blocking(writer, False)  # A write that would block fails instead.
        handler = own_device._StderrHandler(stream)
        for number in range(200):
            handler.handle(logging.makeLogRecord({"msg": f"{number} {'x' * 10_000}"}))
        written = pipe.read(2**21).count(b"\n")
        handler.handle(logging.makeLogRecord({"msg": "again"}))
        assert pipe.read(2**21).decode() == f"postseal: again (log lines dropped before this one: {200 - written})\n"


def test_a_second_receiver_says_why_it_waits(device: Machine, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.storage.home.LOCK_TIMEOUT_S", 0)
    with Home(device.home).lock("receiving"):
        ran = device("receive")
    assert ran.err.startswith("postseal: waiting for another process that is receiving this device's commands\n")
    assert device("receive").err == ""
