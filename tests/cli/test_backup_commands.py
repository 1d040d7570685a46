"""`postseal backup` and `postseal restore`: what they print, and how they fail."""

import errno
from collections.abc import Callable
from pathlib import Path
from typing import Any, TextIO
from unittest.mock import patch

import pytest

from databases import empty_database
from fleet import as_owner, enrol
from made_home import put_made_home
from postseal.database.access import Access
from postseal.database.migrate import Migration, migrations
from postseal.recovery.backup import MAY_LACK_CHANGES, STANDBY_BEHIND, Manifest, back_up
from ran import Cli

VERSION = migrations()[-1].version


def test_backup_and_restore_round_trip(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enrol(access)
    monkeypatch.setenv("POSTSEAL_DATA_DIR", str(tmp_path / "data"))
    first = on_database("backup", "--to", tmp_path / "first").text.splitlines()
    assert " ".join(line.split()[0] for line in first[:6]) == "archive takenAt schemaVersion sizeBytes sha256 rows"
    assert first[6:] == [
        "These files are not in the archive. Keep copies of them, and the SHA-256, in another place:",
        f"deploymentKeyFile  {tmp_path}/data/deployment.key",
        f"signingKeysDir     {tmp_path}/data/signing",
        f"rolesFile          {access.passfile}",
    ]
    second = on_database("backup", "--to", tmp_path / "second", "--json").document
    assert (second["archive"], second["schemaVersion"]) == (str(tmp_path / "second"), VERSION)
    assert (second["rows"]["devices"], second["notIncluded"]["rolesFile"]) == (1, str(access.passfile))
    assert "already" in on_database("backup", "--to", tmp_path / "first").why
    assert on_database("backup").code == 2

    with empty_database(access) as target:
        monkeypatch.setenv("POSTSEAL_DATABASE_URL", target.owner)
        command = ("restore", "--from", tmp_path / "first", "--sha256")
        assert "another archive" in on_database(*command, second["sha256"]).why
        restored = on_database(*command, first[4].split()[1], "--json").document
        assert (restored["rows"], restored["missingLogins"]) == (second["rows"], [])
        assert (restored["holds"], restored["counts"], restored["violations"]) == (True, {}, [])
        assert "is not empty" in on_database("restore", "--from", tmp_path / "first").why
        assert "device-01" in on_database("device", "list", "acme").text


def test_commands_report_their_success_if_stdout_is_closed(on_database: Cli, access: Access, tmp_path: Path) -> None:
    """Regression: they exited with 1 and no message, and a repeated restore found a database that was not empty."""

    def fail_on_stdout(*values: object, file: TextIO | None = None, **options: Any) -> None:
        if file is None:
            raise OSError(errno.EPIPE, "Broken pipe")
        print(*values, file=file, **options)

    closed = patch("postseal.cli.output.print", fail_on_stdout, create=True)
    with closed, empty_database(access) as target:
        assert "The migration succeeded" in on_database("migrate", "--json").why
        assert "The recovery succeeded" in on_database("recover", "--json").why
        assert "The sweep is complete" in on_database("sweep", "--once", "--json").why
        assert "The batch is complete" in on_database("worker", "--once", "--json").why
        assert "The backup succeeded" in on_database("backup", "--to", tmp_path / "archive").why
        restored = on_database("restore", "--from", tmp_path / "archive", "--database-url", target.owner)
    assert "The restore has committed" in restored.why


def test_a_backup_names_the_schemas_of_applications(on_database: Cli, access: Access, tmp_path: Path) -> None:
    """An application that inserts intents shares the database, and the documented restore replaces that database."""
    with as_owner(access) as owner:
        owner.execute("CREATE SCHEMA shop CREATE TABLE orders (); CREATE TEMPORARY TABLE cart ()")
        try:
            ran = on_database("backup", "--to", tmp_path / "archive")
        finally:
            owner.execute("DROP SCHEMA shop CASCADE")
    assert ran.code == 0
    assert "these schemas: shop. Back them up" in ran.err


def test_a_restore_names_the_fleet_codes_that_are_valid(on_database: Cli, access: Access, tmp_path: Path) -> None:
    """A code that was revoked or used up after the backup enrols devices again."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO fleet_codes (tenant, fleet, code_hash, projects, max_devices, enrolled, expires_at, revoked_at)
            SELECT 'acme', name, sha256(name::bytea), '{apollo}', 2, enrolled, now() + days * interval '1 day', revoked
            FROM (VALUES ('valid', 1, 1, NULL), ('full', 2, 1, NULL), ('old', 0, -1, NULL), ('revoked', 0, 1, now()))
                 AS codes (name, enrolled, days, revoked)""")
    on_database("backup", "--to", tmp_path / "archive")
    with empty_database(access) as target:
        text = on_database("restore", "--from", tmp_path / "archive", "--database-url", target.owner).text
    assert ["validFleetCodes", "acme/valid"] in [line.split() for line in text.splitlines()]
    assert "postseal fleet-code revoke" in text


def test_a_restore_names_the_paused_tenants(on_database: Cli, access: Access, tmp_path: Path) -> None:
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences (tenant, state) VALUES ('acme', 'deleting')")
    on_database("backup", "--to", tmp_path / "archive")
    with empty_database(access) as target:
        warnings = on_database("restore", "--from", tmp_path / "archive", "--database-url", target.owner).err
    assert "tenant acme is paused" in warnings


def test_a_restore_with_violations_exits_with_3(on_database: Cli, access: Access, tmp_path: Path) -> None:
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("UPDATE streams SET highest = 5")
    on_database("backup", "--to", tmp_path / "archive")
    with empty_database(access) as target:
        ran = on_database(
            "restore", "--from", tmp_path / "archive", "--allow-violations", "--database-url", target.owner
        )
    assert (ran.code, ran.err) == (3, "")
    assert "highest_wrong: acme apollo device-01 5" in ran.out


@pytest.mark.parametrize(("warning", "code"), [(MAY_LACK_CHANGES, 3), (STANDBY_BEHIND, 3), ("another schema", 0)])
def test_a_backup_that_may_lack_changes_exits_with_3(
    on_database: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, warning: str, code: int
) -> None:
    """After an exit with 0, the daily timer deletes earlier backups."""

    def back_up_and_warn(access: Access, archive: Path, on_warning: Callable[[str], object]) -> Manifest:
        on_warning(warning)
        return back_up(access, archive)

    monkeypatch.setattr("postseal.recovery.backup.back_up", back_up_and_warn)
    ran = on_database("backup", "--to", tmp_path / "archive")
    assert (ran.code, warning in ran.err) == (code, True)


@pytest.mark.parametrize(
    "command", ["backup --to x", "verify", "recover", "migrate --plan", "tenant list", "worker --once", "sweep --once"]
)
def test_a_mistyped_data_directory_is_not_created(cli: Cli, tmp_path: Path, command: str) -> None:
    for folder in (tmp_path, tmp_path / "mistyped"):
        assert f"There is no database in {folder}. Check --data-dir" in cli(*command.split(), "--data-dir", folder).why
    assert list(tmp_path.iterdir()) == []


def test_plans_dry_runs_and_lists_do_not_migrate_the_embedded_database(
    cli: Cli, run_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    put_made_home(home := run_folder / "planned")
    more = [*migrations(), Migration(len(migrations()) + 1, "more.sql", "")]
    monkeypatch.setattr("postseal.database.migrate.migrations", lambda: more)
    assert cli("migrate", "--plan", "--data-dir", home).text == "would apply more.sql\n"
    for command in ("recover --dry-run", "sweep --dry-run", "tenant list", "feed tail acme apollo"):
        assert "run `postseal migrate`" in cli(*command.split(), "--data-dir", home).why
    assert cli("migrate", "--data-dir", home).text == "applied more.sql\n"
