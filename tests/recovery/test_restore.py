"""A restore is atomic, and refuses damaged archives."""

import gzip
import os
import shutil
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from uuid import uuid4

import msgspec
import psycopg
import pytest
from places import Target, contents, definitions, events
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fleet import as_owner, enrol
from outgoing import new_destination
from postseal.database.access import Access
from postseal.database.migrate import migrations
from postseal.errors import ArchiveError, StartupError
from postseal.recovery import backup as module
from postseal.recovery.backup import (
    MANIFEST,
    back_up,
    hash_file,
    list_files,
    read_manifest,
    require_unused,
    restore,
    write_manifest,
)

LATEST = migrations()[-1].version


@pytest.fixture(scope="module")
def taken(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An archive of a small deployment, which tests do not change."""
    enrol(shared_access)
    new_destination(shared_access)
    with as_owner(shared_access) as owner:
        owner.execute("INSERT INTO enqueue_logins VALUES ('no_such_login', 'acme', '{apollo}')")
    archive = tmp_path_factory.mktemp("archives") / "taken"
    back_up(shared_access, archive)
    return archive


def test_restore_reproduces_rows_schema_and_grants(shared_access: Access, taken: Path, target: Target, account: str):
    restored = restore(target.access, taken, account)
    assert definitions(target.access) == definitions(shared_access)
    before, after = contents(shared_access), contents(target.access)
    acts = set(after["platform_audit_events"]) - set(before["platform_audit_events"])
    assert len(acts) == 1
    after["platform_audit_events"] = before["platform_audit_events"]
    assert len(after["timelines"]) == len(before["timelines"]) + 1  # destinations skip ahead
    after["timelines"] = before["timelines"]
    assert after == before
    manifest = restored.manifest
    assert events(target.access, "database.restore") == [
        {
            "takenAtMs": manifest.taken_at_ms,
            "postsealVersion": manifest.postseal_version,
            "auditHead": msgspec.to_builtins(manifest.audit_head),
            "violations": 0,
        }
    ]
    assert restored.report.holds
    assert (restored.database, restored.missing_logins) == (target.name, ["no_such_login"])
    target.access.check()
    assert target.access.migrate() == []


def test_restore_into_a_migrated_unused_database(taken: Path, target: Target, account: str):
    target.access.migrate()
    with as_owner(target.access) as owner:
        owner.execute("CREATE EXTENSION pg_stat_statements SCHEMA public")
    restore(target.access, taken, account)
    with as_owner(target.access) as owner:
        assert owner.execute("SELECT device FROM devices").fetchall() == [("device-01",)]
        assert owner.execute("SELECT count(*) FROM pg_extension WHERE extname = 'pg_stat_statements'").fetchone() == (
            1,
        )


def test_restore_creates_missing_roles(taken: Path, target: Target, account: str, tmp_path: Path):
    unknown = replace(target.access, passfile=tmp_path / "roles.pgpass")
    with pytest.raises(StartupError, match="copy the roles file"):
        restore(unknown, taken, account)
    shutil.copy(target.access.passfile, unknown.passfile)
    restore(unknown, taken, account)
    unknown.check()


def test_restore_keeps_application_tables(taken: Path, target: Target, account: str):
    with psycopg.connect(target.access.owner) as owner:
        owner.execute("CREATE TABLE public.orders AS SELECT 1 AS number")
    restore(target.access, taken, account)
    with psycopg.connect(target.access.owner) as owner:
        assert owner.execute("SELECT number FROM public.orders").fetchall() == [(1,)]


def test_nonempty_database_is_refused(taken: Path, target: Target, account: str):
    target.access.migrate()
    with as_owner(target.access) as owner:
        owner.execute("INSERT INTO tenants VALUES ('acme')")
    before = contents(target.access)
    with pytest.raises(ArchiveError, match="is not empty"):
        restore(target.access, taken, account)
    assert contents(target.access) == before


def test_concurrent_write_is_kept_and_the_restore_is_refused(
    taken: Path, target: Target, account: str, monkeypatch: pytest.MonkeyPatch
):
    """A tenant is created after the check that the database is unused."""

    def insert_late(conninfo: str) -> None:
        require_unused(conninfo)
        target.access.migrate()
        with as_owner(target.access) as owner:
            owner.execute("INSERT INTO tenants VALUES ('late')")

    monkeypatch.setattr(module, "require_unused", insert_late)
    with pytest.raises(ArchiveError, match="is not empty"):
        restore(target.access, taken, account)
    with as_owner(target.access) as owner:
        assert owner.execute("SELECT tenant FROM tenants").fetchall() == [("late",)]


def test_database_in_use_is_refused(taken: Path, target: Target, account: str, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "LOCK_WAIT_MS", 200)
    target.access.migrate()
    with as_owner(target.access) as owner, owner.transaction():
        owner.execute("INSERT INTO tenants VALUES ('open')")
        with pytest.raises(ArchiveError, match="Stop the service"):
            restore(target.access, taken, account)


def test_nothing_in_an_archive_is_executed(taken: Path, target: Target, account: str, tmp_path: Path):
    """Functions, tables and commands named in a forged archive are treated as data or refused."""
    shutil.copytree(taken, forged := tmp_path / "forged")
    rows = gzip.decompress((forged / "holds.copy.gz").read_bytes())
    marker = tmp_path / "executed"
    hostile = f"acme\thold\t$(touch {marker}); \\\\! touch {marker}\tos:x\t2026-01-01 00:00:00+00\n"
    (forged / "holds.copy.gz").write_bytes(gzip.compress(rows + hostile.encode()))
    (forged / "extra.copy.gz").write_bytes(gzip.compress(b"a\n"))
    sealed_again(forged, holds=1)
    restore(target.access, forged, account)
    assert not marker.exists()
    with as_owner(target.access) as owner:
        assert owner.execute("SELECT to_regclass('extra'), (SELECT reason FROM holds)").fetchone() == (
            None,
            f"$(touch {marker}); \\! touch {marker}",
        )


def test_expected_digest_rejects_a_forged_archive(taken: Path, target: Target, account: str):
    with pytest.raises(ArchiveError, match="It is another archive"):
        restore(target.access, taken, account, sha256="0" * 64)
    restore(target.access, taken, account, sha256=read_manifest(taken).sha256)


def test_changing_the_archive_during_restore_cannot_alter_loaded_data(
    taken: Path, target: Target, account: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    archive = tmp_path / "archive"
    shutil.copytree(taken, archive)

    def change(_conninfo: str) -> None:
        file = archive / ROWS
        file.write_bytes(gzip.compress(gzip.decompress(file.read_bytes()).replace(b"device-01", b"device-02")))

    monkeypatch.setattr(module, "require_unused", change)
    with pytest.raises(ArchiveError, match="was changed during the restore"):
        restore(target.access, archive, account, sha256=read_manifest(taken).sha256)
    assert target.is_unused()


def sealed_again(archive: Path, **rows: int) -> None:
    """Rewrite the manifest to match the files, as an attacker with write access could."""
    manifest = read_manifest(archive)
    (archive / MANIFEST).unlink()
    write_manifest(
        archive,
        msgspec.structs.replace(
            manifest,
            files={name: hash_file(path) for name, path in list_files(archive).items()},
            rows=manifest.rows | rows,
        ),
    )


def cut(file: str) -> Callable[[Path], None]:
    """Truncate a file to half its size."""

    def spoil(archive: Path) -> None:
        whole = (archive / file).read_bytes()
        (archive / file).write_bytes(whole[: len(whole) // 2])

    return spoil


def edited(file: str) -> Callable[[Path], None]:
    """Flip one bit in the middle of a file."""

    def spoil(archive: Path) -> None:
        whole = bytearray((archive / file).read_bytes())
        whole[len(whole) // 2] ^= 1
        (archive / file).write_bytes(whole)

    return spoil


def changed(**members: Any) -> Callable[[Path], None]:
    """Write a valid manifest with different values."""

    def spoil(archive: Path) -> None:
        manifest = msgspec.structs.replace(read_manifest(archive), **members)
        (archive / MANIFEST).unlink()
        write_manifest(archive, manifest)

    return spoil


def by_a_pipe(archive: Path) -> None:
    """Replace the manifest with a pipe that blocks its reader."""
    (archive / MANIFEST).unlink()
    os.mkfifo(archive / MANIFEST)


def by_hand(archive: Path) -> None:
    """A count in the manifest is changed with an editor."""
    file = archive / MANIFEST
    file.write_text(file.read_text().replace('"devices": 1', '"devices": 2'))


ROWS = "devices.copy.gz"
SPOILT: dict[str, tuple[Callable[[Path], object], str]] = {
    "no folder": (shutil.rmtree, "not a complete archive: it has no manifest.json"),
    "unfinished": (lambda archive: (archive / MANIFEST).unlink(), "it has no manifest.json"),
    "manifest cut": (cut(MANIFEST), "manifest.json cannot be read: it is truncated"),
    "manifest replaced": (by_a_pipe, "manifest.json is not a regular file"),
    "manifest edited": (by_hand, "manifest.json was edited or damaged"),
    "a time that is none": (changed(taken_at_ms=2**62), "manifest.json cannot be read"),
    "rows cut": (cut(ROWS), f"{ROWS} was edited or damaged"),
    "rows edited": (edited(ROWS), f"{ROWS} was edited or damaged"),
    "a file is missing": (lambda archive: (archive / ROWS).unlink(), f"{ROWS} is missing"),
    "a file more": (lambda archive: (archive / "more").touch(), "does not list more"),
    "a link": (lambda archive: (archive / "link").symlink_to("/"), "is not a regular file"),
    "older": (changed(schema_version=LATEST - 1), f"schema version {LATEST - 1}, older than this release's {LATEST}"),
    "newer": (changed(schema_version=LATEST + 1), f"schema version {LATEST + 1}, newer than this release's {LATEST}"),
    "development build": (changed(format="postseal-backup/1", schema_version=LATEST + 20), r"that wrote it\.$"),
    "other tables": (changed(rows={"devices": 1}), "differ in the table attempts"),
}


def forged(content: bytes) -> Callable[[Path], None]:
    """Replace the device rows and update the manifest to match."""

    def spoil(archive: Path) -> None:
        (archive / ROWS).write_bytes(content)
        sealed_again(archive)

    return spoil


def without_last_row(archive: Path) -> None:
    """Remove the last row and update the manifest, except for its row count."""
    rows = gzip.decompress((archive / ROWS).read_bytes()).splitlines(keepends=True)
    forged(gzip.compress(b"".join(rows[:-1])))(archive)


SPOILT |= {
    "no gzip": (forged(b"no gzip"), f"{ROWS} cannot be decompressed"),
    "half a gzip": (forged(gzip.compress(b"x" * 99)[:-9]), f"{ROWS} cannot be decompressed"),
    "other columns": (forged(gzip.compress(b"name\n")), "rows of devices do not fit the table"),
    "no rows": (forged(b""), "rows of devices do not fit the table"),
    "a row less": (without_last_row, "0 rows of devices were loaded, but the manifest says 1"),
}


def test_damaged_or_incompatible_archive_is_refused(taken: Path, target: Target, account: str, tmp_path: Path):
    target.access.migrate()
    for how, (spoil, why) in SPOILT.items():
        copied = tmp_path / how
        shutil.copytree(taken, copied)
        spoil(copied)
        with pytest.raises(ArchiveError, match=why):
            restore(target.access, copied, account)
        assert target.is_unused()


@pytest.fixture
def inconsistent(access: Access, archive: Path) -> Path:
    """An archive with a cursor ahead of its event identities, and whose next audit id is already used."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("UPDATE streams SET highest = 5")
        owner.execute(
            "INSERT INTO platform_audit_events (account, action, correlation_id)"
            " SELECT 'os:tester', 'test', gen_random_uuid() FROM generate_series(1, 3)"
        )
        owner.execute("SELECT setval('platform_audit_events_id_seq', 1)")
    back_up(access, archive)
    return archive


def test_archive_with_violations_is_refused(inconsistent: Path, target: Target, account: str):
    with pytest.raises(ArchiveError, match=r"has 2 violations, the first: [a-z_]+: .*--allow-violations"):
        restore(target.access, inconsistent, account)
    assert target.is_unused()


def test_allow_violations_restores_the_archive(access: Access, inconsistent: Path, target: Target, account: str):
    restored = restore(target.access, inconsistent, account, allow_violations=True)
    assert restored.report.counts == {"highest_wrong": 1, "numbers_behind": 1}
    assert contents(target.access)["streams"] == contents(access)["streams"]
    assert [event["violations"] for event in events(target.access, "database.restore")] == [2]


@pytest.fixture
def deployer(cluster: Access, tmp_path: Path) -> Iterator[Access]:
    """A deployment owned by a non-superuser that can create roles, with a second, empty database."""
    name, password = f"t{uuid4().hex[:12]}", uuid4().hex
    with psycopg.connect(cluster.owner, autocommit=True) as owner:
        owner.execute(
            sql.SQL("CREATE ROLE {} LOGIN CREATEROLE PASSWORD {}").format(sql.Identifier(name), sql.Literal(password))
        )
        try:
            for database in (name, f"{name}_new"):
                owner.execute(
                    sql.SQL("CREATE DATABASE {} OWNER {}").format(sql.Identifier(database), sql.Identifier(name))
                )
            conninfo = make_conninfo(cluster.owner, user=name, password=password, dbname=name)
            yield Access(conninfo, tmp_path / "roles" / "roles.pgpass", name)
        finally:
            for database in (name, f"{name}_new"):
                owner.execute(sql.SQL("DROP DATABASE IF EXISTS {} WITH (FORCE)").format(sql.Identifier(database)))
            roles = owner.execute("SELECT rolname FROM pg_roles WHERE starts_with(rolname, %s)", [name]).fetchall()
            for (role,) in sorted(roles, reverse=True):
                owner.execute(sql.SQL("DROP ROLE {}").format(sql.Identifier(role)))


def test_owner_need_not_be_a_superuser(deployer: Access, archive: Path, account: str):
    deployer.passfile.parent.mkdir()
    deployer.migrate()
    enrol(deployer)
    back_up(deployer, archive)
    new = replace(deployer, owner=make_conninfo(deployer.owner, dbname=f"{deployer.prefix}_new"))
    restore(new, archive, account)
    assert definitions(new) == definitions(deployer)
    assert contents(new)["devices"] == contents(deployer)["devices"]
    new.check()
    assert new.migrate() == []
