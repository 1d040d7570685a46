"""Output and exit codes of `postseal verify` and `postseal recover`."""

import asyncio
import os
import signal
from pathlib import Path

import pytest
from running import DEADLINE_S, on, started
from test_program import is_running

from fleet import as_owner
from healthy import Healthy, populate
from postseal import logs
from postseal.cli.command import open_session
from postseal.database.access import Access
from postseal.recovery.verify import MAX_REPORTED
from ran import Cli
from until import until, waits_for_lock


@pytest.fixture
def healthy(access: Access, tmp_path: Path) -> Healthy:
    """A consistent database with every kind of data."""
    return asyncio.run(populate(access, tmp_path))


def test_verify_prints_a_summary_and_shows_progress_on_a_terminal(
    on_database: Cli, healthy: Healthy, monkeypatch: pytest.MonkeyPatch
):
    assert on_database("verify").text == (
        "all invariants hold: streams 3, identities 19, payloads 32, destinations 4, deliveries 14, queue 10, "
        "settlements 4, audit events 56; signatures verified 32\n"
    )
    document = on_database("verify", "--signatures", "none", "--json").document
    assert (document["holds"], document["counts"], document["violations"]) == (True, {}, [])
    assert (document["rows"]["identities"], document["signatures"]) == (19, 0)
    monkeypatch.setenv("TTY_COMPATIBLE", "1")
    monkeypatch.setenv("TERM", "xterm")
    ran = on_database("verify")
    assert ran.out.startswith("all invariants hold: ")
    assert "payload contents" in ran.err


def test_verify_prints_violations_and_exits_with_1(on_database: Cli, healthy: Healthy):
    with as_owner(healthy.access) as owner:
        owner.execute("DELETE FROM identities WHERE stream = %s AND sequence = 5", [healthy.whole.stream])
        owner.execute("INSERT INTO payloads SELECT 'acme', 999, n, NULL, '', '' FROM generate_series(1, 49) AS n")
    ran = on_database("verify")
    assert (ran.code, ran.err) == (1, "")
    lines = ran.out.splitlines()
    assert (
        "identity_missing: acme apollo device-01 5: expected 10 identities between the floor and the cursor, found 9"
        in lines
    )
    assert lines[-2:] == ["payload_orphaned: 30 more", "52 violations of 3 invariants"]
    ran = on_database("verify", "--json")
    assert (ran.code, ran.err) == (1, "")
    assert '"payload_orphaned":50' in ran.out
    assert ran.out.count('"invariant":"payload_orphaned"') == MAX_REPORTED


def test_verify_reports_errors_in_one_line(on_database: Cli, access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", access.of("delivery"))
    assert on_database("verify").why.startswith("postseal: the database refused: permission denied for table ")
    monkeypatch.setenv("POSTSEAL_DATABASE_URL", f"{access.owner} dbname=nowhere")
    assert "cannot reach the database" in on_database("verify").why
    assert on_database("verify", "--signatures", "some").code == 2


def test_verify_does_not_migrate_an_embedded_database(cli: Cli, run_folder: Path, monkeypatch: pytest.MonkeyPatch):
    home = run_folder / f"verify-{os.getpid()}"
    monkeypatch.setenv("POSTSEAL_DATA_DIR", str(home))
    logs.configure("error")
    with open_session().access(creates=True):
        pass  # This creates a database without a schema.
    assert cli("verify").out.startswith("schema: the database has no postseal schema")
    assert cli("migrate").code == 0
    assert cli("verify").text.startswith("all invariants hold: streams 0, ")
    assert not is_running(home)


def test_verify_stops_on_a_signal(access: Access):
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE payloads IN ACCESS EXCLUSIVE MODE")
        with started("verify", **on(access)) as (process, out, err):
            until(lambda: waits_for_lock(access))
            process.send_signal(signal.SIGINT)
            assert process.wait(DEADLINE_S) == 130
            assert (out.rest(), err.rest()) == ([], [])


def test_recover_prints_a_report_and_releases_leases(on_database: Cli, healthy: Healthy):
    look = on_database("recover", "--dry-run", "--json").document
    assert look["released"] == 0
    assert (look["wentBackMs"], look["sinceMs"], look["quiet"]) == (None, None, None)
    assert look["deadLetters"]["total"] == 1
    assert [row["missing"] for row in look["gaps"]["rows"]] == [
        [{"from": 11, "to": 11}, {"from": 14, "to": 14}],
        [{"from": 4, "to": 4}],
    ]
    lines = on_database("recover").text.splitlines()
    assert lines[:3] == ["expired leases released: 2", "", "leases: 1"]
    assert lines[4].split()[:4] == ["acme", "apollo", "orders", "1"]
    assert any(line.startswith("No restore or failover was detected in the database (host=") for line in lines)
    ended = on_database("recover", "--since", "2000-01-01", "--json").document
    assert (ended["released"], ended["quiet"]) == (0, {"total": 0, "rows": []})
    for beyond in ("0001-01-01T00:00:00+14:00", "9999-12-31T23:59:59-14:00"):
        assert on_database("recover", "--since", beyond).code == 2
    text = on_database("recover", "--since", "2099-12-31T23:59:59Z").text
    assert "streams quiet since 2099-12-31 23:59:59Z: 3\n" in text


def test_recover_and_verify_report_a_detected_restore(on_database: Cli):
    assert "was detected" not in on_database("verify").text
    assert on_database("recover", "--skip", "--dry-run").code == 2
    for text in (on_database("recover", "--skip").text, on_database("recover").text, on_database("verify").text):
        assert "A restore or failover was detected at" in text
        assert "expected after a major upgrade" in text
