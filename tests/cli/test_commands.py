"""The effects and the text and JSON output of commands, on a real database."""

import asyncio
import json
import os
import pwd
import stat
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock
from uuid import uuid4

import pytest
from running import DEADLINE_S, POSTSEAL

from fleet import Device, as_owner, enrol, issue
from postseal.cli.output import one_line_errors
from postseal.database.access import Access
from postseal.database.data_dir import open_home
from postseal.database.migrate import migrations
from postseal.errors import Unavailable
from postseal.registry import enrolment
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire import ed25519
from ran import Cli

HOUR_MS, DAY_MS = 3_600_000, 86_400_000
SECOND_MS = 1000


def send(access: Access, device: Device, *sequences: int) -> None:
    """Let the device send a heartbeat under each sequence."""

    async def flow() -> None:
        async with running_service(Settings(), access) as service:
            for sequence in sequences:
                await service.inbox.receive(device.inbound(device.envelope(sequence)))

    asyncio.run(flow())


def near_ms(ahead_ms: int) -> Any:
    """Match a time in milliseconds at this offset from now, within a minute."""
    return pytest.approx(time.time() * SECOND_MS + ahead_ms, abs=60 * SECOND_MS)


def test_tenants_and_projects_are_created_and_listed(on_database: Cli) -> None:
    assert on_database("tenant", "create", "acme").text == "tenant acme created\n"
    assert on_database("tenant", "create", "beta", "--json").document == {"tenant": "beta"}
    assert on_database("project", "create", "acme", "apollo").text == "project apollo of tenant acme created\n"
    listed = on_database("tenant", "list", "--json").document["items"]
    assert [(row["tenant"], row["createdAtMs"]) for row in listed] == [("acme", near_ms(0)), ("beta", near_ms(0))]
    header, acme, beta = on_database("tenant", "list").text.splitlines()
    assert header.split() == ["tenant", "createdAt", "state", "peerCell"]
    assert acme.startswith("acme    20")
    assert "Z  active" in acme
    assert beta.startswith("beta    20")
    projects = on_database("project", "list", "acme", "--json").document
    assert [row["project"] for row in projects["items"]] == ["apollo"]
    assert on_database("project", "list", "beta").text.split() == ["project", "createdAt", "silenceMinutes"]


def test_invitation_code_expires_in_an_hour(on_database: Cli, access: Access) -> None:
    enrol(access, "d0", project="apollo")
    invitation = on_database("device", "invite", "acme", "d1", "--project", "apollo", "--json").document
    assert invitation == {
        "tenant": "acme",
        "device": "d1",
        "projects": ["apollo"],
        "code": invitation["code"],
        "expiresAtMs": near_ms(HOUR_MS),
    }
    text = on_database("device", "invite", "acme", "d2", "--project", "apollo", "--account", "ops").text
    assert "postseal device init acme d2 --url URL --code pse_" in text


def test_local_enrolment_creates_a_device_and_a_private_key_file(
    on_database: Cli, access: Access, tmp_path: Path
) -> None:
    enrol(access, "d0", project="apollo")
    on_database("project", "create", "acme", "gemini")
    file = tmp_path / "d1.pem"
    options = ("--project", "gemini", "--project", "apollo", "--generate", "--json")
    enrolled = on_database("device", "enroll", "acme", "d1", *options, "--key-out", file).document

    seed = ed25519.seed_from_pem(file.read_bytes())
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert enrolled == {
        "tenant": "acme",
        "device": "d1",
        "projects": ["apollo", "gemini"],
        "keyid": ed25519.thumbprint(ed25519.public_key(seed)),
        "credential": enrolled["credential"],
        "expiresAtMs": near_ms(90 * DAY_MS),
        "keyFile": str(file),
    }
    [listed] = [
        row for row in on_database("device", "list", "acme", "--json").document["items"] if row["device"] == "d1"
    ]
    assert (listed["account"], listed["projects"], listed["retiredAtMs"]) == ("d1", ["apollo", "gemini"], None)
    assert enrolled["credential"] not in on_database("audit", "list", "acme", "--json").out


def test_existing_key_file_is_kept_and_prevents_enrolment(on_database: Cli, access: Access, tmp_path: Path) -> None:
    enrol(access, "d0", project="apollo")
    file = tmp_path / "key.pem"
    file.write_text("precious")
    words = ["device", "enroll", "acme", "d1", "--project", "apollo", "--generate", "--key-out"]
    assert on_database(*words, file).why == f"postseal: {file} already exists. Choose another file.\n"
    assert file.read_text() == "precious"
    assert "d1" not in on_database("device", "list", "acme").text
    missing = tmp_path / "no" / "key.pem"
    assert on_database(*words, missing).why == f"postseal: {missing}: No such file or directory\n"


def test_a_cause_that_is_a_sentence_gets_no_second_full_stop(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit), one_line_errors():
        raise Unavailable("See the log.")
    assert "See the log. The outcome is unknown" in capsys.readouterr().err


def test_key_file_is_kept_only_when_the_enrolment_outcome_is_unknown(
    on_database: Cli, access: Access, tmp_path: Path
) -> None:
    on_database("tenant", "create", "acme")
    on_database("project", "create", "acme", "apollo")
    file = tmp_path / "d1.pem"
    words = ["device", "enroll", "acme", "d1", "--project", "apollo", "--generate", "--key-out"]
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE keys")
        assert "Another session holds the lock. Try again" in on_database(*words, file).why
    assert not file.exists()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("postseal.cli.device.enrol", AsyncMock(side_effect=Unavailable("the connection is lost")))
        why = on_database(*words, file).why
    assert f"{file} is kept, since its key may be enrolled" in why
    assert "--add-key" in why
    assert "The outcome is unknown" in why
    assert stat.S_IMODE(file.stat().st_mode) == 0o600
    assert on_database(*words, tmp_path / "another.pem", "--json").document["device"] == "d1"
    added = on_database(*words, tmp_path / "third.pem", "--add-key", "--json")
    assert (added.code, json.loads(added.out)["device"]) == (0, "d1")
    assert "does not revoke the old keys" in added.err


def test_failed_enrolment_removes_the_key_file(on_database: Cli, access: Access, tmp_path: Path) -> None:
    enrol(access, "d0", project="apollo")
    file = tmp_path / "key.pem"
    words = ["device", "enroll", "acme", "d0", "--project", "apollo", "--generate", "--key-out"]
    assert "ids are never used again" in on_database(*words, file).why
    assert not file.exists()
    unasked = on_database("device", "enroll", "acme", "d1", "--project", "apollo", "--key-out", file)
    assert unasked.code == 2
    assert "Add --generate" in unasked.err
    assert not file.exists()


@pytest.mark.parametrize("options", [[], ["--add-key"]], ids=["new", "again"])
@pytest.mark.parametrize("is_same_file", [False, True])
def test_the_loser_of_two_concurrent_enrolments_learns_why(
    on_database: Cli,
    access: Access,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    options: list[str],
    is_same_file: bool,
) -> None:
    """Regression: the command told the operator to ask for a new code, although it takes no code."""
    enrol(access, "d1" if options else "d0")
    words = ["device", "enroll", "acme", "d1", "--project", "apollo", "--generate", *options, "--key-out"]
    first = tmp_path / "first.pem"
    second = first if is_same_file else tmp_path / "second.pem"
    others: list[subprocess.CompletedProcess[str]] = []

    async def after_another(*arguments: Any, **values: Any) -> enrolment.Enrolled:
        run = partial(subprocess.run, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
        others.append(await asyncio.to_thread(run, [POSTSEAL, *words, second]))
        return await enrolment.enrol(*arguments, **values)

    monkeypatch.setattr("postseal.cli.device.enrol", after_another)
    ran = on_database(*words, first)
    if is_same_file:
        assert (ran.code, others[0].stderr) == (0, f"postseal: {first} already exists. Choose another file.\n")
    else:
        assert "another command has just enrolled" in ran.why
        assert (others[0].returncode, first.exists()) == (0, False)
    assert second.exists()


def test_credential_is_shown_once_and_revoked_by_id(on_database: Cli, access: Access) -> None:
    enrol(access, "d1")
    create = ["credential", "create", "acme", "--project", "apollo", "--role"]
    issued = on_database(*create, "consumer", "--account", "reader", "--json").document
    assert issued == {
        "credentialId": issued["credentialId"],
        "tenant": "acme",
        "account": "reader",
        "role": "consumer",
        "projects": ["apollo"],
        "credential": issued["credential"],
        "expiresAtMs": near_ms(90 * DAY_MS),
    }
    assert "credential    ps_" in on_database(*create, "sender").text
    assert on_database("credential", "revoke", "acme", issued["credentialId"]).text == "credential revoked\n"
    rows = on_database("credential", "list", "acme", "--json").document["items"]
    assert [(row["role"], row["account"], row["state"]) for row in rows] == [
        ("device", "owner-1", "valid"),
        ("consumer", "reader", "revoked"),
        ("sender", "sender", "valid"),
    ]
    assert "ps_" not in on_database("credential", "list", "acme").text
    again = on_database("credential", "revoke", "acme", issued["credentialId"])
    assert "has no such credential, or it is revoked already" in again.why
    leaked = on_database(*create, "sender", "--json").document
    revoked = on_database("credential", "revoke", "acme", leaked["credential"], "--json").document
    assert revoked == {"tenant": "acme", "credential": leaked["credentialId"]}


def test_revoking_a_projects_credentials_stops_at_shared_ones(on_database: Cli, access: Access) -> None:
    """Regression: ending one project locked devices out of their other projects."""
    enrol(access, "d1")
    enrol(access, "d2", project="zeus")
    issue(access, "acme", "d1", ["apollo", "zeus"], "device")
    revoke = ("credential", "revoke", "acme", "--all", "--project", "zeus", "--yes")
    assert "'d1' also has other projects" in on_database(*revoke).why
    assert on_database(*revoke, "--role", "sender").text == "0 revoked\n"
    assert on_database(*revoke, "--include-shared").out == "2 revoked\n"


def test_an_expired_shared_credential_stops_a_revocation_until_it_is_replaced(on_database: Cli, access: Access) -> None:
    enrol(access, "d1")
    enrol(access, "d2", project="zeus")
    issue(access, "acme", "d1", ["apollo", "zeus"], "device")
    revoke = ("credential", "revoke", "acme", "--all", "--project", "zeus", "--yes")
    with as_owner(access) as owner:
        owner.execute("UPDATE credentials SET expires_at = now(), generation = 2 WHERE cardinality(projects) = 2")
        assert "also has other projects" in on_database(*revoke).why  # The device could recover it.
        owner.execute("UPDATE credentials SET generation = 3, created_at = now() WHERE projects = '{apollo}'")
    assert on_database(*revoke).text == "1 revoked\n"


def test_bulk_revocation_applies_filters_and_needs_confirmation(on_database: Cli, access: Access) -> None:
    enrol(access, "d1")
    for role in ("consumer", "sender", "sender"):
        assert on_database("credential", "create", "acme", "--project", "apollo", "--role", role).code == 0
    revoke = ("credential", "revoke", "acme")
    assert on_database(*revoke).code == on_database(*revoke, uuid4(), "--role", "sender").code == 2
    assert "nothing was changed" in on_database(*revoke, "--all").err
    assert on_database(*revoke, "--all", "--role", "sender", "--yes").text == "2 revoked\n"
    assert on_database(*revoke, "--all", "--device", "d1", "--yes").text == "1 revoked\n"
    assert on_database(*revoke, "--all", "--project", "apollo", "--yes", "--json").document["revoked"] == 1


def test_a_withdrawn_code_is_expired_by_any_clock(on_database: Cli, access: Access) -> None:
    enrol(access, "d1")
    assert on_database("device", "invite", "acme", "d2", "--project", "apollo").code == 0
    assert on_database("device", "withdraw", "acme", "d2").text == "unused codes of device d2 withdrawn\n"
    assert "device 'd2' has no unused code" in on_database("device", "withdraw", "acme", "d2").why
    with as_owner(access) as owner:
        assert owner.execute("SELECT expires_at = 'epoch' FROM invitations").fetchall() == [(True,)]


def test_keys_are_listed_with_their_age(on_database: Cli, access: Access) -> None:
    device, _ = enrol(access, "d1"), enrol(access, "d2")
    with as_owner(access) as owner:
        owner.execute("UPDATE keys SET registered_at = registered_at - interval '50 hours' WHERE device = 'd1'")
    [key] = on_database("key", "list", "acme", "--device", "d1", "--json").document["items"]
    assert (key["keyid"], key["device"], key["state"], key["acceptUntilMs"]) == (device.keyid, "d1", "active", None)
    assert key["ageS"] == pytest.approx(50 * 3600, abs=60)
    header, first, _ = on_database("key", "list", "acme").text.splitlines()
    assert header.split()[:4] == ["keyid", "device", "state", "age"]
    assert first.split()[:4] == [device.keyid, "d1", "active", "2d"]


def test_streams_show_gaps_and_raise_floor_closes_them(on_database: Cli, access: Access) -> None:
    device = enrol(access, "d1")
    enrol(access, "d2", project="gemini")
    send(access, device, 1, 4, 5, 9)
    show = ["stream", "show", "acme", "apollo", "d1"]
    assert on_database(*show, "--json").document == {
        "tenant": "acme",
        "project": "apollo",
        "producer": "d1",
        "contiguousThrough": 1,
        "highest": 9,
        "replayFloor": 0,
        "nextSequence": 10,
        "missing": [{"from": 2, "to": 3}, {"from": 6, "to": 8}],
        "retired": False,
    }
    assert "\nmissing            2-3,6-8\n" in on_database(*show).text
    raised = on_database("stream", "raise-floor", "acme", "apollo", "d1", 3, "--reason", "disk lost", "--json").document
    assert (raised["replayFloor"], raised["contiguousThrough"], raised["missing"]) == (3, 5, [{"from": 6, "to": 8}])
    beyond = ["stream", "raise-floor", "acme", "apollo", "d1", "20", "--reason", "new"]
    assert "20 is above the highest sequence, 9: " in on_database(*beyond).why
    assert "contiguousThrough  20\n" in on_database(*beyond, "--force").text
    listed = on_database("stream", "list", "acme", "--json").document["items"]
    assert [(row["producer"], row["highest"]) for row in listed] == [("d1", 20), ("d2", 0)]
    header, only = on_database("stream", "list", "acme", "--project", "gemini").text.splitlines()
    assert header.split()[:3] == ["project", "producer", "contiguousThrough"]
    assert only.split() == ["gemini", "d2", "0", "0", "0", "-", "no"]


def test_audit_log_is_ordered_filtered_and_paginated(on_database: Cli, access: Access) -> None:
    device = enrol(access, "d1")
    send(access, device, 1, 1)
    on_database("device", "retire", "acme", "d1")
    trail = on_database("audit", "list", "acme", "--json").document["items"]
    assert [(event["action"], event["outcome"], event["reason"]) for event in trail] == [
        ("envelope", "accepted", None),
        ("envelope", "refused", "sequence_conflict"),
        ("device.retire", "done", None),
    ]
    assert trail[-1]["account"] == f"os:{pwd.getpwuid(os.geteuid()).pw_name}"
    assert trail[-1]["detail"] == {"device": "d1"}
    assert len(trail[0]["eventIdentity"]) == 64

    def ids(*options: object) -> list[int]:
        events = on_database("audit", "list", "acme", "--json", *options).document["items"]
        return [event["id"] for event in events]

    first, second, third = (event["id"] for event in trail)
    assert ids("--limit", 1, "--before", third) == [second]
    assert ids("--after", first) == [second, third]
    assert ids("--reason", "sequence_conflict") == [second]
    assert ids("--outcome", "accepted", "--project", "apollo") == [first]
    assert ids("--since", "2020-01-01") == [first, second, third]
    assert ids("--since", "2999-12-31T23:59:59Z") == []
    header, *lines = on_database("audit", "list", "acme").text.splitlines()
    assert header.split()[:4] == ["id", "at", "by", "project"]
    assert (" device d1 " in lines[0], trail[2]["account"] in lines[2]) == (True, True)
    assert lines[0].endswith(trail[0]["eventIdentity"])
    assert lines[2].endswith('{"device":"d1"}')
    for wrong in (("--since", "yesterday"), ("--limit", 1001), ("--before", 1, "--after", 1)):
        assert on_database("audit", "list", "acme", *wrong).code == 2


def test_data_folder_from_migrate_suits_the_embedded_database(on_database: Cli, tmp_path: Path) -> None:
    """The database runs as a non-root user and needs access to the folder. The contents stay private."""
    data, served = tmp_path / "data", tmp_path / "served"
    on_database("migrate", "--data-dir", str(data))
    open_home(served)
    assert stat.S_IMODE(data.stat().st_mode) == stat.S_IMODE(served.stat().st_mode)
    assert stat.S_IMODE((data / "deployment.key").stat().st_mode) == 0o600


def test_migrate_shows_a_plan_and_applies_it_once(on_database: Cli, access: Access) -> None:
    assert on_database("migrate", "--plan").text == "the database is up to date\n"
    with as_owner(access) as owner:
        owner.execute("DROP SCHEMA postseal CASCADE")
    files = [migration.name for migration in migrations()]
    assert on_database("migrate", "--plan", "--json").document == {"pending": files, "indexes": []}
    assert "run `postseal migrate`" in on_database("tenant", "list").why
    assert on_database("migrate").text == "".join(f"applied {name}\n" for name in files)
    assert on_database("migrate", "--json").document == {"applied": []}
    assert on_database("tenant", "list", "--json").document == {"items": []}


def test_migrate_restores_missing_grants(on_database: Cli, access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("REVOKE ALL ON ALL TABLES IN SCHEMA postseal FROM postseal_ingest")
        owner.execute("REVOKE ALL ON ALL FUNCTIONS IN SCHEMA postseal FROM postseal_enqueue")
        owner.execute("DROP POLICY intents_to_seal ON intents")
        owner.execute(
            "GRANT EXECUTE ON FUNCTION read_command TO PUBLIC"
        )  # As after restoring a dump without privileges.
    assert on_database("migrate", "--plan").text.startswith("would restore ")
    assert on_database("verify").code == 1
    assert on_database("migrate").text.startswith("restored ")
    assert on_database("verify").code == 0
    assert on_database("migrate").text == "the database is up to date\n"


@pytest.mark.parametrize(
    "change", ["credentials ENABLE", "credentials ENABLE ROW LEVEL SECURITY, FORCE", "intents FORCE"]
)
def test_migrate_removes_stray_row_level_security(on_database: Cli, access: Access, change: str) -> None:
    """The security of `intents` keeps applications in their projects, and another table is not ours to open."""
    restricted = "SELECT relname, relforcerowsecurity FROM pg_class WHERE relrowsecurity ORDER BY relname"
    with as_owner(access) as owner:
        owner.execute(f"ALTER TABLE {change} ROW LEVEL SECURITY".encode())
        assert "row-level security" in on_database("verify").out
        assert on_database("migrate", "--plan").text.startswith("would restore 1 ")
        owner.execute("CREATE TABLE notes (); ALTER TABLE notes ENABLE ROW LEVEL SECURITY")
        assert on_database("migrate").text.startswith("restored 1 ")
        assert owner.execute(restricted).fetchall() == [("intents", False), ("notes", False)]
        owner.execute("DROP TABLE notes")
    assert on_database("verify").code == 0


@pytest.mark.parametrize(
    "relation", ["TABLE postseal.queue", "SEQUENCE postseal.stream_ids", "SEQUENCE postseal.audit_events_id_seq"]
)
def test_verify_and_migrate_name_an_unlogged_relation(on_database: Cli, access: Access, relation: str) -> None:
    """A crash emptied the queue, and so lost acknowledged deliveries. Another table may be unlogged."""
    with as_owner(access) as owner:
        owner.execute(f"ALTER {relation} SET UNLOGGED".encode())
        runs = [on_database("verify"), on_database("migrate", "--plan"), on_database("migrate")]
        owner.execute(f"ALTER {relation} SET LOGGED".encode())
        owner.execute("CREATE UNLOGGED TABLE notes (id int GENERATED ALWAYS AS IDENTITY)")
        repaired = on_database("migrate")
        owner.execute("DROP TABLE notes")
    assert [(run.code, f"`ALTER {relation} SET LOGGED`" in run.out + run.err) for run in runs] == [(1, True)] * 3
    assert repaired.code == 0


@pytest.mark.parametrize("login", ["restorer", "restorer_owner"])
def test_commands_name_the_role_that_must_own_the_schema(on_database: Cli, access: Access, login: str) -> None:
    """After `pg_restore --no-owner`, `migrate` advised running `migrate`, and `verify` invented roles."""
    with as_owner(access) as owner:
        owner.execute(f"CREATE ROLE {login} LOGIN; ALTER SCHEMA postseal OWNER TO {login}".encode())
        runs = [on_database("migrate", "--plan"), on_database("migrate"), on_database("tenant", "list")]
        report = on_database("verify").out
        owner.execute(f"ALTER SCHEMA postseal OWNER TO postseal_owner; DROP ROLE {login}".encode())
    assert [(run.code, "must belong to the role postseal_owner" in run.err) for run in runs] == [(1, True)] * 3
    assert "must belong to the role postseal_owner" in report
    assert "restorer_admin" not in report


def test_migrate_advances_the_ids_that_logical_replication_left_behind(on_database: Cli, access: Access) -> None:
    assert on_database("tenant", "create", "acme").code == 0
    with as_owner(access) as owner:
        owner.execute("SELECT setval(seqrelid, 1, false) FROM pg_sequence")
    assert "`postseal migrate --advance-ids`" in on_database("verify").err
    assert "advanced audit_events_id_seq" in on_database("migrate", "--advance-ids").text
    assert on_database("verify").code == on_database("project", "create", "acme", "apollo").code == 0
    assert "up to date" in on_database("migrate", "--advance-ids").text


def test_migrate_restores_the_cell_number_that_logical_replication_lost(on_database: Cli, access: Access) -> None:
    on_database("migrate", "--cell", 3)
    on_database("tenant", "create", "umbra")
    earlier = enrol(access, "earlier")
    with as_owner(access) as owner:
        owner.execute("SELECT setval(seqrelid, 1, false) FROM pg_sequence")
    assert "--cell" in on_database("migrate", "--advance-ids").text
    assert "--advance-ids" in on_database("migrate", "--cell", 3).err
    assert on_database("migrate", "--advance-ids", "--cell", 3).code == 0
    assert earlier.stream < enrol(access, "later").stream < 4 << 40
    assert on_database("verify").code == 0


@pytest.mark.parametrize("other", [0, 5])
def test_migrate_does_not_renumber_a_cell_that_has_kept_its_number(on_database: Cli, other: int) -> None:
    """With the wrong cell's settings, --advance-ids gave two cells the same number."""
    on_database("migrate", "--cell", 3)
    on_database("tenant", "create", "umbra")
    refusal = on_database("migrate", "--advance-ids", "--cell", other).err
    assert "is cell 3 and has tenants" in refusal
    assert "--advance-ids" not in refusal


def test_tenant_delete_refuses_a_reason_with_a_secret(on_database: Cli) -> None:
    """The platform's audit log kept the secret."""
    on_database("tenant", "create", "umbra")
    refusal = on_database("tenant", "delete", "umbra", "--yes", "--reason", "the password=hunter2 leaked").err
    assert "contains a secret" in refusal
    assert "hunter2" not in refusal


@pytest.mark.parametrize("table", ["credentials", "intents"])
def test_migrate_keeps_row_level_security_with_a_foreign_policy(on_database: Cli, access: Access, table: str) -> None:
    """Regression: the role that the policy restricted could then read every row."""
    with as_owner(access) as owner:
        owner.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY".encode())
        owner.execute(f"CREATE POLICY reporting ON {table} USING (tenant = 'acme')".encode())
        runs = [on_database("migrate", "--plan"), on_database("migrate")]
        kept = owner.execute("SELECT relname FROM pg_class WHERE relrowsecurity AND relforcerowsecurity").fetchall()
        owner.execute(f"DROP POLICY reporting ON {table}".encode())
    assert on_database("migrate").code == 0
    assert kept == [(table,)]
    assert [(run.code, f"policy reporting on table {table}" in run.err) for run in runs] == [(1, True)] * 2


def test_a_fleet_code_expires_at_a_time_or_after_a_duration(on_database: Cli) -> None:
    on_database("tenant", "create", "acme")
    on_database("project", "create", "acme", "apollo")
    words = ["fleet-code", "create", "acme", "kiosks", "--project", "apollo", "--max-devices", 1]
    assert on_database(*words).code == on_database(*words, "--expires-in", 1, "--expires-at", "2099-01-01").code == 2
    created = on_database(*words, "--expires-in", 86_400, "--json").document
    assert created["expiresAtMs"] / 1000 == pytest.approx(time.time() + 86_400, abs=3600)


@pytest.mark.new_database
def test_migrate_says_how_to_return_a_table_to_its_owner(on_database: Cli, access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("RESET ROLE; ALTER TABLE tenants OWNER TO pg_monitor")
        refused = on_database("migrate")
        assert refused.code == 1
        owner.execute(refused.err.split("`")[1].encode())
    assert on_database("migrate").code == 0
