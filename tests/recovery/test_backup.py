"""Backups are complete, consistent and private."""

import asyncio
import errno
import fcntl
import gzip
import os
import stat
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from pathlib import Path
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
from inspection import contents
from psycopg import sql
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from disks import in_own_namespace, mounted
from fleet import as_owner, enrol, locked_stream
from outgoing import new_destination
from own_server import own_server
from postseal.database.access import Access
from postseal.database.data_dir import try_lock
from postseal.database.migrate import SET_OPTION_VERSION, migrations, read_passwords
from postseal.database.postmaster import MIB
from postseal.database.wal_positions import ENDED, Positions
from postseal.delivery.failover import BEGIN_TIMELINE
from postseal.errors import ArchiveError, StartupError
from postseal.recovery import backup
from postseal.recovery.archive import Folder, verify_parts
from postseal.recovery.backup import back_up, check_files, read_manifest
from postseal.recovery.verify import verify
from until import until, waits_for_lock


def test_a_disk_fault_names_the_archive(access: Access, archive: Path):
    """Regression: the error named no file, so the operator could not tell which disk was failing."""
    with patch.object(os, "fsync", side_effect=OSError(errno.EIO, "I/O")), pytest.raises(OSError, match=archive.name):
        back_up(access, archive)
    manifest, unreadable = back_up(access, archive), Path("/proc/self/mem")
    for read in (backup.hash_file, lambda path: list(backup._decompress(path, manifest))):
        with pytest.raises(OSError, match=str(unreadable)):
            read(unreadable)


def test_a_folder_that_cannot_be_listed_is_not_taken_for_empty(access: Access, archive: Path):
    """Regression: the backup succeeded with a manifest that listed no file."""
    unlistable = patch.object(os, "scandir", side_effect=OSError(errno.EIO, "I/O"))
    with unlistable, pytest.raises(OSError, match="I/O"):
        back_up(access, archive)
    manifest = back_up(access, archive)
    with unlistable, pytest.raises(OSError, match="I/O"):
        check_files(archive, manifest)


def test_manifest_matches_the_database_and_the_files(access: Access, archive: Path):
    enrol(access)
    new_destination(access)
    manifest = back_up(access, archive)
    assert read_manifest(archive) == manifest
    check_files(archive, manifest)
    assert manifest.rows == {table: len(rows) for table, rows in contents(access).items()}
    assert manifest.rows["devices"] == 1
    assert manifest.schema_version == migrations()[-1].version
    assert manifest.files.keys() == {f"{table}.copy.gz" for table in manifest.rows}


def test_archive_is_private_whatever_the_umask(access: Access, archive: Path):
    before = os.umask(0)
    try:
        back_up(access, archive)
    finally:
        os.umask(before)
    modes = {stat.S_IMODE(path.stat().st_mode) for path in archive.rglob("*") if path.is_file()}
    folders = {stat.S_IMODE(path.stat().st_mode) for path in (archive, *archive.rglob("*")) if path.is_dir()}
    assert (modes, folders) == ({0o600}, {0o700})


def test_archive_contains_no_password(access: Access, archive: Path):
    back_up(access, archive)
    whole = b"".join(
        gzip.decompress(path.read_bytes()) if path.suffix == ".gz" else path.read_bytes()
        for path in archive.rglob("*")
        if path.is_file()
    )
    assert b"SCRAM-SHA-256" not in whole
    for password in read_passwords(access.passfile).values():
        assert password.encode() not in whole


def test_backup_never_overwrites_existing_files(access: Access, archive: Path):
    archive.mkdir()
    with pytest.raises(ArchiveError, match="already exists"):
        back_up(access, archive)
    archive.rmdir()
    mine = archive.with_name("archive.unfinished") / "mine"
    mine.parent.mkdir()
    mine.touch()
    with pytest.raises(ArchiveError, match="holds mine, which does not belong to a backup"):
        back_up(access, archive)
    assert mine.exists()
    assert not archive.exists()


def test_a_backup_inside_another_is_refused(access: Access, archive: Path):
    """The added files made the outer backup fail its check."""
    (archive.parent / "manifest.json").touch()  # Another program's file does not make its folder a backup.
    back_up(access, archive)
    with pytest.raises(ArchiveError, match="is a backup"):
        back_up(access, archive / "tuesday")


def test_folder_writable_by_others_is_refused(access: Access, archive: Path):
    unfinished = archive.with_name("archive.unfinished")
    unfinished.mkdir()
    unfinished.chmod(0o777)
    with pytest.raises(ArchiveError, match="Other accounts can write to"):
        back_up(access, archive)
    assert not archive.exists()


def test_database_without_a_schema_is_refused(target: Access, archive: Path):
    with pytest.raises(ArchiveError, match="nothing to back up"):
        back_up(target, archive)
    assert list(archive.parent.iterdir()) == []


def test_newer_schema_is_refused(access: Access, archive: Path):
    with as_owner(access) as owner:
        owner.execute("INSERT INTO schema_migrations (version, name) VALUES (9999, 'future')")
    with pytest.raises(StartupError, match="upgrade postseal"):
        back_up(access, archive)
    assert list(archive.parent.iterdir()) == []


def test_backup_ignores_open_transactions(access: Access, archive: Path):
    device = enrol(access)
    with locked_stream(access, device) as busy:
        busy.execute("INSERT INTO tenants VALUES ('uncommitted')")
        assert back_up(access, archive).rows["tenants"] == 1


def test_backup_times_out_on_a_locked_table(access: Access, archive: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(backup, "LOCK_WAIT_MS", 200)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE queue")
        with pytest.raises(ArchiveError, match="queue is locked"):
            back_up(access, archive)
    assert list(archive.parent.iterdir()) == []


def test_a_backup_waits_for_a_table_in_short_statements(access: Access, archive: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: a backup that froze during one long wait kept its other locks for over a minute."""
    monkeypatch.setattr("postseal.recovery.cells.LOCK_WAIT_MS", 200)
    waiting = "SELECT waitstart FROM pg_locks WHERE relation = 'queue'::regclass AND waitstart IS NOT NULL"
    waiting += " AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    starts = set[object]()
    with ThreadPoolExecutor(1) as thread, as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE queue")
        running = thread.submit(back_up, access, archive)
        until(lambda: starts.update(owner.execute(waiting)) or len(starts) > 1)
    assert running.result().rows["queue"] == 0


@pytest.mark.parametrize("also", [b"", b"CREATE TABLE added (); ALTER TABLE added OWNER TO postseal_owner"])
def test_a_backup_sees_all_of_a_migration_that_it_waited_for(access: Access, archive: Path, also: bytes):
    """A rewritten table looks empty to a snapshot that was taken before the table was locked."""
    enrol(access)
    with ThreadPoolExecutor(1) as thread, as_owner(access) as owner, owner.transaction():
        owner.execute(b"ALTER TABLE streams ADD COLUMN added float DEFAULT random();" + also)
        running = thread.submit(back_up, access, archive)
        until(lambda: waits_for_lock(access))
    assert running.result().rows == {table: len(rows) for table, rows in contents(access).items()}


@contextmanager
def reader(access: Access, *rights: str) -> Iterator[Access]:
    """Connection details for a login with these privileges on the test database."""
    name, password = f"reader_{uuid4().hex[:12]}", uuid4().hex
    with psycopg.connect(access.owner, autocommit=True) as owner:
        role = sql.Identifier(name)
        owner.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(role, sql.Literal(password)))
        try:
            for right in rights:
                owner.execute(sql.SQL(right).format(role))
            yield replace(access, owner=make_conninfo(access.owner, user=name, password=password))
        finally:
            owner.execute(sql.SQL("DROP OWNED BY {0}; DROP ROLE {0}").format(role))


def test_a_member_that_may_not_switch_to_the_owner_can_back_up(access: Access, archive: Path):
    enrol(access)
    with as_owner(access) as owner:
        option = "WITH SET FALSE" if owner.info.server_version >= SET_OPTION_VERSION else ""
    with reader(access, "GRANT postseal_owner TO {} " + option) as login:
        assert back_up(login, archive).rows == {table: len(rows) for table, rows in contents(access).items()}


def test_a_backup_of_an_old_primary_warns(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: the archive lacked the latest legal holds, but had the current time."""
    warnings, seen = list[str](), Positions()
    monkeypatch.setattr(backup, "positions", seen)
    with as_owner(access) as owner:
        [[began_at]] = owner.execute(BEGIN_TIMELINE + "RETURNING began_at", {"after": 0})
    back_up(access, tmp_path / "current", warnings.append)
    assert warnings == []
    seen.advance(began_at, ENDED)  # The service has seen a promoted standby.
    with reader(access, "ALTER ROLE {} BYPASSRLS", "GRANT pg_read_all_data TO {}") as login:
        back_up(login, tmp_path / "behind", warnings.append)
    assert warnings == [backup.MAY_LACK_CHANGES]


def test_a_backup_of_a_standby_has_the_time_of_its_last_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: the archive of a disconnected standby had the current time, and replaced the good archives."""
    warnings = list[str]()
    with own_server() as primary, own_server(standby_of=primary) as standby:
        access = replace(standby.access, owner=make_conninfo(standby.access.owner, target_session_attrs="standby"))
        enrol(primary.access)
        with psycopg.connect(access.owner, autocommit=True) as replica:
            until(lambda: replica.execute("SELECT FROM postseal.devices").rowcount == 1)
        primary.stop()
        stopped_ms = time.time() * 1000
        back_up(access, tmp_path / "recent", warnings.append)
        assert warnings == []
        monkeypatch.setattr(backup, "MAX_STANDBY_LAG", timedelta(0))
        assert back_up(access, tmp_path / "behind", warnings.append).taken_at_ms <= stopped_ms
    assert warnings == [backup.STANDBY_BEHIND]


def test_read_only_login_is_sufficient(access: Access, archive: Path):
    enrol(access)
    with reader(access, "ALTER ROLE {} BYPASSRLS", "GRANT pg_read_all_data TO {}") as login:
        manifest = back_up(login, archive)
        with as_owner(login) as connection, pytest.raises(psycopg.errors.InsufficientPrivilege):
            connection.execute("DELETE FROM tenants")
    assert manifest.rows == {table: len(rows) for table, rows in contents(access).items()}


@pytest.mark.parametrize("right", ["ALTER ROLE {} BYPASSRLS", "GRANT pg_read_all_data TO {}"])
def test_login_that_cannot_read_every_row_is_told_what_it_needs(access: Access, archive: Path, right: str):
    with reader(access, right) as login, pytest.raises(ArchiveError, match="pg_read_all_data and BYPASSRLS"):
        back_up(login, archive)
    assert list(archive.parent.iterdir()) == []


def test_a_read_only_primary_is_backed_up_and_verified_unless_it_is_one_of_several(access: Access, archive: Path):
    enrol(access)
    with reader(access, "ALTER ROLE {} SUPERUSER", "ALTER ROLE {} SET default_transaction_read_only = on") as login:
        host = conninfo_to_dict(login.owner)["host"]
        with pytest.raises(StartupError, match="default_transaction_read_only is on"):
            back_up(replace(login, owner=make_conninfo(login.owner, host=f"{host},{host}")), archive)
        assert back_up(login, archive).rows["devices"] == 1
        report = asyncio.run(verify(login))
        asyncio.run(verify_parts(login.owner, Folder(archive), report))
    assert report.holds


def test_a_table_of_another_role_is_named_with_a_remedy(access: Access, archive: Path):
    with as_owner(access) as owner:
        owner.execute("CREATE TABLE notes (id serial, tenant text NOT NULL)")
    with reader(access, f"GRANT {access.prefix}_owner TO {{}}") as login:
        [violation, _] = asyncio.run(verify(login)).violations
        assert "table notes: postgres OWNS" in violation.detail
        with pytest.raises(ArchiveError, match=r"postseal\.notes, which belongs to postgres.* another schema"):
            back_up(login, archive)


def test_login_that_cannot_read_the_sequences_is_refused(access: Access, archive: Path):
    """PostgreSQL shows such sequences as unused, and `restore` would refuse the archive."""
    rights = (
        "ALTER ROLE {} BYPASSRLS",
        "GRANT USAGE ON SCHEMA postseal TO {}",
        "GRANT SELECT ON ALL TABLES IN SCHEMA postseal TO {}",
    )
    with reader(access, *rights) as login, pytest.raises(ArchiveError, match="Grant pg_read_all_data"):
        back_up(login, archive)


def test_concurrent_backup_to_the_same_folder_is_refused(access: Access, archive: Path):
    folder = archive.with_name(archive.name + backup.UNFINISHED)
    folder.mkdir()
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(ArchiveError, match="Another backup is writing"):
            back_up(access, archive)
    finally:
        os.close(lock)
    (folder / "tenants.copy.gz").touch()
    back_up(access, archive)
    assert [path.name for path in archive.parent.iterdir()] == [archive.name]


def test_backup_detects_that_its_locked_folder_was_renamed(
    access: Access, archive: Path, monkeypatch: pytest.MonkeyPatch
):

    def rename_first(lock: int) -> bool:
        unfinished = archive.with_name("archive.unfinished")
        unfinished.rename(archive.with_name("another"))
        unfinished.mkdir()
        return try_lock(lock)

    monkeypatch.setattr(backup, "try_lock", rename_first)
    with pytest.raises(ArchiveError, match="Another backup is writing"):
        backup.back_up(access, archive)
    assert not archive.exists()


def test_a_disk_that_fills_up(access: Access, tmp_path: Path):
    """The error says so, and the unfinished archive is removed."""
    if in_own_namespace(f"{__file__}::test_a_disk_that_fills_up"):
        return
    enrol(access)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO payloads SELECT 'acme', 1, n, NULL, decode(md5(n::text) || md5((-n)::text), 'hex'), ''"
            " FROM generate_series(1, %s) AS n",
            [3 * MIB // 32],
        )
    with mounted(tmp_path / "disk", 1) as disk:
        with pytest.raises(OSError, match="No space left on device"):
            back_up(access, disk / "archive")
        assert list(disk.iterdir()) == []


def test_a_wrong_path_is_reported_with_a_remedy(access: Access, tmp_path: Path):
    with pytest.raises(ArchiveError, match="Choose a path in an existing folder"):
        back_up(access, tmp_path / "no" / "such")
    (tmp_path / "file").touch()
    with pytest.raises(ArchiveError, match="Name the folder"):
        read_manifest(tmp_path / "file")
