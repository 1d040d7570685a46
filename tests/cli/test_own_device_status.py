"""`postseal device` names the problems of a device, and gives advice that works."""

import re
import time
from contextlib import redirect_stdout
from dataclasses import replace
from io import StringIO
from typing import Any
from unittest.mock import Mock

import pytest
from own_machine import HEARTBEAT, Machine, invitation_code

from postseal.cli import own_device
from postseal.device import Status, Unreachable, client
from postseal.device.identity import Identity
from postseal.device.network.http import HttpClient
from postseal.device.sending.outbox import Stream
from postseal.device.status import _derived_conditions
from postseal.wire.proofs import generate_credential
from ran import Cli

pytestmark = pytest.mark.system


def lock_out(device: Machine, operator: Cli, tenant: str, faults: str) -> None:
    """Apply each of the faults that the text names."""
    keyid = device("status", "--json").document["keyid"]
    if "revoked key" in faults:
        assert operator("key", "revoke", tenant, keyid).code == 0
    if "lost key" in faults:
        (device.home / "keys" / f"{keyid}.pem").unlink()
    if "refused credential" in faults:
        with client.Device(device.home) as opened:
            opened._store.write("UPDATE device SET credential = ?", generate_credential().reveal())
    if "retired" in faults:
        assert operator("device", "retire", tenant, "d1").code == 0


@pytest.mark.parametrize(
    ("fault", "problem"),
    [
        ("retired", "was retired"),
        ("revoked key", "key was revoked"),
        ("lost key", "cannot be read"),
        ("refused credential", "does not accept"),
    ],
)
def test_sync_without_pending_events_fails_if_the_device_cannot_send(
    device: Machine, operator: Cli, tenant: str, fault: str, problem: str
):
    lock_out(device, operator, tenant, fault)
    ran = device("sync")
    assert ran.code == 1
    assert re.fullmatch(f"postseal: .*{problem}.*postseal device init.*\n", ran.err)


@pytest.mark.parametrize("fault", ["retired", "revoked key"])
def test_an_outage_does_not_hide_that_the_device_cannot_send(device: Machine, operator: Cli, tenant: str, fault: str):
    lock_out(device, operator, tenant, fault)
    device("sync")
    [known] = device("status", "--json").document["conditions"]
    with client.Device(device.home) as opened:
        opened._store.write("UPDATE device SET url = 'http://127.0.0.1:1'")
    assert device("sync", "--retry-for", 0).code == 1
    assert known in device("status", "--json").document["conditions"]


def test_a_failed_report_does_not_hide_a_revoked_key(
    device: Machine, operator: Cli, tenant: str, monkeypatch: pytest.MonkeyPatch
):
    lock_out(device, operator, tenant, "revoked key")
    device("sync")
    monkeypatch.setattr(HttpClient, "post", Mock(side_effect=Unreachable("lost")))
    assert "key was revoked" in device("sync").err


@pytest.mark.parametrize(
    ("command", "faults"),
    [
        *((command, "revoked key") for command in ("sync", "rotate-key", "init --recover")),
        ("sync", "retired, revoked key"),
        ("rotate-key", "retired"),
        ("init --recover", "retired, refused credential"),
    ],
)
def test_the_advice_for_a_locked_out_device_works_as_written(
    device: Machine, operator: Cli, tenant: str, faults: str, command: str
):
    device("send", "heartbeat", HEARTBEAT)
    lock_out(device, operator, tenant, faults)
    advice, is_retired = device(*command.split()).err, "retired" in faults
    [line] = [each for each in re.findall("`postseal device (init.*?)`", advice) if ("NEW-NAME" in each) == is_retired]
    invited = ["d2"] if is_retired else ["d1", "--add-key"]
    code = invitation_code(operator, tenant, *invited)
    words = [{"TENANT": tenant, "NEW-NAME": "d2", "CODE": code}.get(word, word) for word in line.split()]
    if "credential" in faults:
        assert "add --skip-sync" in device(*words).why
        words.append("--skip-sync")
    assert device(*words).code == 0
    status = device("status", "--json").document
    assert (status["conditions"], status["streams"][0]["highest"]) == ([], 1)


def test_receive_says_why_a_device_with_a_conflict_takes_no_commands(device: Machine):
    with own_device.Device(device.home) as opened:
        opened.outbox.block("apollo", "sequence_conflict")
    ran = device("receive")
    assert (ran.code, ran.err.count("takes no commands")) == (1, 1)


def test_status_shows_a_fault_once_although_its_subjects_met_it_at_different_times(
    device: Machine, monkeypatch: pytest.MonkeyPatch
):
    conditions = own_device.Home(device.home).conditions
    conditions.report("sending", "unreachable", "the service is down", "Wait.")
    with monkeypatch.context() as earlier:
        earlier.setattr(time, "time_ns", Mock(return_value=time.time_ns() - 3_600 * 10**9))
        conditions.report("receiving", "unreachable", "the service is down", "Wait.")
    assert device("status").out.count("! the service is down") == 1


def test_status_shows_a_refusal_without_an_earlier_outage_and_its_advice_once(device: Machine):
    conditions = own_device.Home(device.home).conditions
    conditions.report("checking streams", "unreachable", "checking streams: connection refused", "Check the network.")
    assert "Check the network." in device("status").out
    for subject in ("sending", "receiving"):
        conditions.report(subject, "credential_refused", f"{subject}: refused", "Get a code.")
    assert [line.partition(" (for ")[0] for line in device("status").out.splitlines() if line.startswith("!")] == [
        "! receiving: refused",
        "! sending: refused",
    ]
    assert device("status").out.count("Get a code.") == 1


def test_status_says_that_no_process_receives_without_calling_it_a_problem(
    device: Machine, monkeypatch: pytest.MonkeyPatch
):
    def is_receiving() -> bool:
        ran, document = device("status"), device("status", "--json").document
        assert (ran.code, "!" in ran.out, document["conditions"]) == (0, False, [])
        has_note = bool(re.search("No process is receiving commands.*`postseal device receive --follow", ran.out))
        assert document["receiving"] != has_note
        return document["receiving"]

    assert not is_receiving()
    with own_device.Home(device.home).lock("receiving"):
        assert is_receiving()
    device("receive")
    monkeypatch.setattr(own_device, "CLAIM_GAP_S", 3_600)
    assert is_receiving()
    monkeypatch.setattr(own_device, "CLAIM_GAP_S", 0)
    assert not is_receiving()


def test_status_does_not_guess_at_processes_on_a_read_only_disk(device: Machine, monkeypatch: pytest.MonkeyPatch):
    assert "No process" in device("status").out
    monkeypatch.setattr(own_device.Home, "is_read_only", lambda _home: True)
    assert "No process" not in device("status").out


def test_status_says_that_no_process_uploads_without_calling_it_a_problem(
    device: Machine, monkeypatch: pytest.MonkeyPatch
):
    def awaits_sync() -> bool:
        has_note = bool(re.search("No process is uploading.*`postseal device sync`.*fork", device("status").out))
        assert device("status", "--json").document["awaitsSync"] == has_note
        return has_note

    assert not awaits_sync()
    device("sync")
    device("send", "heartbeat", HEARTBEAT)
    monkeypatch.setattr(own_device, "SYNC_GAP_S", 3_600)
    assert not awaits_sync()
    monkeypatch.setattr(own_device, "SYNC_GAP_S", 0)
    assert awaits_sync()
    assert device("status", "--json").document["conditions"] == []
    with (home := own_device.Home(device.home)).lock("syncing"):
        assert not awaits_sync()
    with monkeypatch.context() as patched:
        patched.setattr(own_device.Home, "is_read_only", lambda _home: True)
        assert not awaits_sync()
    home.conditions.report("sending", "unreachable", "the service is down")
    assert not awaits_sync()


def test_sync_and_status_say_once_that_commands_wait_for_a_receiver(device: Machine, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.device.report.Reporter.send_if_due", Mock(return_value=None))
    own_device.Home(device.home).conditions.report("receiver", "not_receiving", "no process receives", "Start one.")
    ran = device("sync")
    assert (ran.code, ran.err) == (0, "postseal: no process receives. Start one.\n")
    assert device("status").out.lower().count("no process") == 1


def status_text(**changes: Any) -> str:
    """The status output of a healthy device, with `changes` applied."""
    now_ms = time.time_ns() // 1_000_000
    me = Identity(
        url="https://postseal.example.net",
        tenant="acme",
        tenant_created_at_us=1,
        device="d1",
        keyid="key",
        credential="secret",
        credential_expires_ms=now_ms + 9 * DAY_MS + DAY_MS // 2,
        credential_renews_ms=now_ms + 6 * DAY_MS,
        rotating=None,
        trusted={},
        keyset_version=0,
        contact_ms=now_ms,
        skew_ms=900,
    )
    stream = Stream(project="apollo", next=5, pending=0, rejected=0, contiguous=4, highest=4, blocked=None)
    mine = {name: value for name, value in changes.items() if hasattr(me, name)}
    its = {name: value for name, value in changes.items() if hasattr(stream, name)}
    me, rejected = replace(me, **mine), changes.get("rejected", 0)
    conditions = list(_derived_conditions(me, rejected, is_refused=False))
    status = Status(me, [replace(stream, **its)], rejected, conditions)
    with redirect_stdout(StringIO()) as output:
        own_device._print_status(status)
    return output.getvalue()


DAY_MS = 86_400_000
YEAR_MS = 365 * DAY_MS
PROBLEMS = {
    "rejected": ({"rejected": 3}, "! rejected events: 3. .*postseal device outbox list"),
    "ended": (
        {"credential_expires_ms": 0},
        "! by this machine's clock, the credential has expired. Sync. .*postseal device init",
    ),
    "ends": ({"credential_renews_ms": 1}, "! by this machine's clock, the credential expires in 9 days. Sync before"),
    "fast": ({"skew_ms": 120_000}, "! at the last contact, this machine's clock was 2 minutes ahead of the service's"),
    "far": ({"skew_ms": -YEAR_MS}, "! at the last contact, this machine's clock was 365 days behind the service's"),
    "slow": ({"skew_ms": -120_000}, "! at the last contact, this machine's clock was 2 minutes behind the service's"),
}


@pytest.mark.parametrize("problem", PROBLEMS)
def test_status_reports_each_problem_in_one_actionable_line(problem: str):
    changes, expected = PROBLEMS[problem]
    *_, line = status_text(**changes).splitlines()
    assert re.match(expected, line)
    assert status_text(**changes).count("!") == 1


def test_healthy_device_reports_no_problems():
    """Clock rounding and events in flight must not cause warnings."""
    assert "!" not in status_text() + status_text(pending=2, contiguous=1) + status_text(skew_ms=-1_500)
    assert "has not answered yet" in status_text(contact_ms=None)


@pytest.mark.parametrize(
    ("line", "meant"),
    [("status acme d1", "device show"), ("outbox list acme d1", "rejected-event list"), ("status --jsn", None)],
)
def test_names_after_a_device_command_point_to_the_operators_command(machine: Machine, line: str, meant: str | None):
    ran = machine(*line.split())
    assert (ran.code, ("unrecognized arguments" if meant else "Did you mean --json?") in ran.err) == (2, True)
    assert f"`postseal {meant}`" in ran.err if meant else "operator" not in ran.err
