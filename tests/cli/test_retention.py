"""`postseal retention`, `postseal hold` and `postseal sweep`."""

import json
import os
import pty
import signal
import subprocess
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from running import DEADLINE_S, POSTSEAL, on, started

from fleet import Device, as_owner, enrol
from postseal.database.access import Access
from ran import Cli
from until import until


@pytest.fixture
def device(access: Access) -> Device:
    """An enrolled device of tenant acme, project apollo."""
    return enrol(access)


def add_expired(access: Access, device: Device, count: int) -> None:
    """Insert expired payloads into a device's stream."""
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO payloads SELECT %s, %s, n, '2026-01-02 03:04:05Z', '', '' FROM generate_series(1, %s) AS n",
            [device.tenant, device.stream, count],
        )


def count_payloads(access: Access) -> int:
    """How many payloads there are."""
    with as_owner(access) as owner:
        row = owner.execute("SELECT count(*) FROM payloads").fetchone()
    assert row is not None
    return row[0]


def trail(access: Access) -> list[tuple[str, str | None, dict[str, Any]]]:
    """Return the action, project and detail of acme's audited operations, oldest first."""
    with as_owner(access) as owner:
        query = "SELECT action, project, detail FROM audit_events WHERE tenant = 'acme' ORDER BY id"
        return owner.execute(query).fetchall()


def test_retention_is_set_shown_and_audited(on_database: Cli, access: Access, device: Device) -> None:
    """The project setting overrides the tenant setting, which overrides the default."""
    on_database("project", "create", "acme", "gemini")
    shown = ("retention", "show", "acme")
    assert on_database(*shown, "--json").document == {
        "tenant": "acme",
        "days": None,
        "defaultDays": 90,
        "projects": [{"project": "apollo", "days": None}, {"project": "gemini", "days": None}],
        "holds": [],
    }
    assert on_database(*shown).text.splitlines()[0] == "tenant acme: 90 days (the default)"
    output = on_database("retention", "set", "acme", "--days", 30).text
    assert output.startswith("tenant acme: 30 days\n")
    set_apollo = on_database("retention", "set", "acme", "--project", "apollo", "--days", 365, "--json")
    assert set_apollo.document == on_database(*shown, "--json").document
    first, header, *rows = on_database(*shown).text.splitlines()
    assert first == "tenant acme: 30 days"
    assert [header.split(), *map(str.split, rows)] == [
        ["project", "days", "setBy"],
        ["apollo", "365", "project"],
        ["gemini", "30", "tenant"],
    ]
    output = on_database("retention", "set", "acme", "--project", "apollo", "--default").text
    assert output.splitlines()[2].split() == ["apollo", "30", "tenant"]
    acts = [(project, detail) for action, project, detail in trail(access) if action == "retention.set"]
    assert acts == [
        (None, {"from": None, "to": 30}),
        ("apollo", {"from": None, "to": 365}),
        ("apollo", {"from": 365, "to": None}),
    ]


def test_holds_are_placed_listed_released_and_audited(on_database: Cli, access: Access, device: Device) -> None:
    """A name is unique within a tenant and can be reused after the release."""
    place = ("hold", "place", "acme", "case-17", "--reason")
    assert on_database(*place, "claim of 3 March").text == "hold case-17 of tenant acme placed\n"
    assert "tenant 'acme' has a hold 'case-17' already: " in on_database(*place, "again").why
    assert on_database("hold", "place", "acme", "case-18", "--reason", "x", "--json").document == {
        "tenant": "acme",
        "hold": "case-18",
    }
    [first, second] = on_database("hold", "list", "--json").document["items"]
    assert (first["tenant"], first["hold"], first["reason"]) == ("acme", "case-17", "claim of 3 March")
    assert first["account"].startswith("os:")
    assert first["placedAtMs"] == pytest.approx(time.time() * 1000, abs=60_000)
    assert second["hold"] == "case-18"
    assert on_database("hold", "list", "acme").text.splitlines()[1].endswith("claim of 3 March")
    shown = on_database("retention", "show", "acme").text.splitlines()
    assert shown[1] == "nothing is deleted until these legal holds are released: case-17, case-18"
    assert on_database("retention", "show", "acme", "--json").document["holds"] == ["case-17", "case-18"]
    release = ("hold", "release", "acme", "case-17", "--reason", "settled")
    assert on_database(*release).text == "hold case-17 of tenant acme released\n"
    assert "tenant 'acme' has no hold 'case-17': see" in on_database(*release).why
    assert on_database(*place, "anew").code == 0
    acts = [(action, detail["hold"], detail["reason"]) for action, _, detail in trail(access)]
    assert acts == [
        ("hold.place", "case-17", "claim of 3 March"),
        ("hold.place", "case-18", "x"),
        ("hold.release", "case-17", "settled"),
        ("hold.place", "case-17", "anew"),
    ]


def test_dry_run_reports_by_tenant_and_changes_nothing(on_database: Cli, access: Access, device: Device) -> None:
    """Tenants under a legal hold are listed but excluded from the total."""
    kept = enrol(access, tenant="beta")
    add_expired(access, device, 3)
    add_expired(access, kept, 2)
    on_database("hold", "place", "beta", "case", "--reason", "x")
    first = 1_767_323_045_000
    assert on_database("sweep", "--dry-run", "--json").document == {
        "toDelete": 3,
        "tenants": [
            {"tenant": "acme", "expired": 3, "firstExpiredAtMs": first, "onHold": False, "paused": False},
            {"tenant": "beta", "expired": 2, "firstExpiredAtMs": first, "onHold": True, "paused": False},
        ],
    }
    header, *rows, total = on_database("sweep", "--dry-run").text.splitlines()
    assert header.split() == ["tenant", "expired", "firstExpiredAt", "onHold"]
    assert [row.split() for row in rows] == [
        ["acme", "3", "2026-01-02", "03:04:05Z", "no"],
        ["beta", "2", "2026-01-02", "03:04:05Z", "yes"],
    ]
    assert total == "3 payloads would be deleted"
    assert count_payloads(access) == 5
    assert on_database("sweep", "--dry-run", "--once").code == 2


def test_dry_run_names_an_unfinished_move(on_database: Cli, access: Access, device: Device) -> None:
    add_expired(access, device, 3)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 1)")
    ran = on_database("sweep", "--dry-run")
    assert "0 payloads would be deleted" in ran.out
    assert "skips acme: repeat the unfinished `postseal tenant move`" in ran.err


@pytest.mark.usefixtures("device")
def test_a_sweep_names_a_paused_tenant(on_database: Cli, access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'leaving', gen_random_uuid(), 1)")
    assert "'acme' was skipped" in on_database("sweep", "--once").err


@pytest.mark.usefixtures("device")
def test_sweep_and_archive_explain_the_grace_period(on_database: Cli, access: Access, tmp_path: Path) -> None:
    with as_owner(access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) VALUES (2, 'the old primary')")
    assert "until 24 hours after `postseal serve` starts" in on_database("sweep", "--dry-run").err
    assert "may have lost a legal hold" in on_database("sweep", "--once").why
    assert "may have lost a legal hold" in on_database("archive", "--to", tmp_path, "--older-than-days", 1).why


def test_once_ends_when_nothing_is_left(on_database: Cli, access: Access, device: Device) -> None:
    """The output counts deleted payloads and payloads of finished deliveries whose expiry was set."""
    add_expired(access, device, 1200)
    assert on_database("sweep", "--once", "--json").document == {"swept": 1200, "expiriesSet": 0}
    assert on_database("sweep", "--once").text == "swept        0\nexpiriesSet  0\n"
    assert count_payloads(access) == 0


def test_progress_bar_goes_to_a_terminal_on_stderr(access: Access, device: Device) -> None:
    add_expired(access, device, 1200)
    terminal, stderr = pty.openpty()
    command, shown = [POSTSEAL, "sweep", "--once", "--json"], ""
    with subprocess.Popen(command, env=os.environ | on(access), stdout=subprocess.PIPE, stderr=stderr) as sweep:
        os.close(stderr)
        with suppress(OSError):  # Linux reports the end of a terminal's output as an error.
            while chunk := os.read(terminal, 4096):
                shown += chunk.decode()
        os.close(terminal)
        assert json.loads(sweep.communicate()[0])["swept"] == 1200
    assert "sweeping" in shown
    assert "1200/1200" in shown


def test_sweep_runs_until_sigterm(access: Access, device: Device) -> None:
    add_expired(access, device, 1200)
    with started("sweep", "--json", **on(access)) as (process, out, err):
        assert json.loads(out.next()) == {"sweeping": True}
        until(lambda: count_payloads(access) == 0)
        process.send_signal(signal.SIGTERM)
        assert process.wait(DEADLINE_S) == 0
        assert [json.loads(line)["event"] for line in err.rest()[-2:]] == ["sweep_stopped", "stopped"]


def test_serve_sweeps_unless_disabled(access: Access, device: Device) -> None:
    add_expired(access, device, 1200)
    with started("serve", "--port", "0", "--no-sweep", **on(access)) as (_, out, _):
        assert out.next().startswith("postseal listens")
        with as_owner(access) as owner:
            roles = owner.execute("SELECT DISTINCT usename FROM pg_stat_activity WHERE datname = current_database()")
            assert "postseal_sweep" not in {name for (name,) in roles}
    assert count_payloads(access) == 1200
    with started("serve", "--port", "0", **on(access)) as (_, out, _):
        assert out.next().startswith("postseal listens")
        until(lambda: count_payloads(access) == 0)


@pytest.mark.parametrize(
    ("person", "audited"), [("ada", "ada"), ("jörg", r"j\xf6rg"), ("a\nb\udcff", r"a\nb\udcff"), ("a" * 65, "a" * 64)]
)
def test_a_manual_sweep_is_audited_with_the_user_of_sudo(
    on_database: Cli, monkeypatch: pytest.MonkeyPatch, person: str, audited: str
) -> None:
    monkeypatch.setenv("SUDO_USER", person)
    on_database("sweep", "--once")
    [event] = json.loads(on_database("audit", "list", "--action", "sweep.start", "--json").out)["items"]
    assert event["account"].endswith(f"/sudo:{audited}")


def test_a_tenant_is_not_deleted_in_the_grace_period(
    on_database: Cli, access: Access, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A job that retried a refused deletion succeeded once a failover had lost the legal hold."""
    add_expired(access, device, 3)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO timelines (timeline, server) VALUES (2, 'the old primary')")
    delete = ("tenant", "delete", "acme", "--reason", "left", "--yes")
    assert "may have lost a legal hold" in on_database(*delete).why
    assert count_payloads(access) == 3
    monkeypatch.setenv("POSTSEAL_SWEEP_GRACE_HOURS", "0")
    assert (on_database(*delete).code, count_payloads(access)) == (0, 0)
