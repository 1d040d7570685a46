"""`postseal backup` and `postseal restore`: what they print, and how they fail."""

import json
from pathlib import Path
from uuid import uuid4

import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo
from ran import Cli

from fleet import as_owner, enrol
from postseal.database.access import Access
from postseal.database.migrate import migrations

VERSION = migrations()[-1].version


def test_backup_and_restore_round_trip(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enrol(access)
    monkeypatch.setenv("POSTSEAL_DATA_DIR", str(tmp_path / "data"))
    first = on_database("backup", "--to", tmp_path / "first").text.splitlines()
    assert [line.split()[0] for line in first[:6]] == [
        "archive",
        "takenAt",
        "schemaVersion",
        "sizeBytes",
        "sha256",
        "rows",
    ]
    assert first[6:] == [
        "These files are not in the archive. Keep copies of them, and the SHA-256, in another place:",
        f"deploymentKeyFile  {tmp_path}/data/deployment.key",
        f"signingKeysDir     {tmp_path}/data/signing",
        f"rolesFile          {access.passfile}",
    ]
    told = on_database("backup", "--to", tmp_path / "second", "--json").document
    assert (told["archive"], told["schemaVersion"]) == (str(tmp_path / "second"), VERSION)
    assert (told["rows"]["devices"], told["notIncluded"]["rolesFile"]) == (1, str(access.passfile))
    assert "already" in on_database("backup", "--to", tmp_path / "first").why
    assert on_database("backup").code == 2

    name = f"elsewhere_{uuid4().hex}"
    with as_owner(access) as owner:
        owner.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
        try:
            monkeypatch.setenv("POSTSEAL_DATABASE_URL", make_conninfo(access.owner, dbname=name))
            assert "manifest" in on_database("restore", "--from", tmp_path).why
            command = ("restore", "--from", tmp_path / "first", "--sha256")
            assert "another archive" in on_database(*command, told["sha256"]).why
            restored = on_database(*command, first[4].split()[1], "--json").document
            assert (restored["database"], restored["takenAtMs"] > 0, restored["missingLogins"]) == (name, True, [])
            assert restored["rows"] == told["rows"]
            assert (restored["holds"], restored["counts"], restored["violations"]) == (True, {}, [])
            assert "is not empty" in on_database("restore", "--from", tmp_path / "first").why
            assert [row["device"] for row in on_database("device", "list", "acme", "--json").document["items"]] == [
                "device-01"
            ]
        finally:
            owner.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))


def test_inconsistent_archive_requires_allow_violations(
    on_database: Cli, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("UPDATE streams SET highest = 5")
        on_database("backup", "--to", tmp_path / "archive")
        names = [f"elsewhere_{uuid4().hex}" for _ in range(2)]
        try:
            for name in names:
                owner.execute(sql.SQL("CREATE DATABASE {}").format(sql.Identifier(name)))
            monkeypatch.setenv("POSTSEAL_DATABASE_URL", make_conninfo(access.owner, dbname=names[0]))
            command = ("restore", "--from", tmp_path / "archive")
            assert "highest_wrong: acme apollo device-01 5" in on_database(*command).why
            shown = on_database(*command, "--allow-violations")
            assert (shown.code, shown.err) == (3, "")
            assert "highest_wrong: acme apollo device-01 5" in shown.out
            monkeypatch.setenv("POSTSEAL_DATABASE_URL", make_conninfo(access.owner, dbname=names[1]))
            told = on_database(*command, "--allow-violations", "--json")
            document = json.loads(told.out)
            assert (told.code, document["holds"], document["counts"]) == (3, False, {"highest_wrong": 1})
            assert [violation["producer"] for violation in document["violations"]] == ["device-01"]
        finally:
            for name in names:
                owner.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(name)))
