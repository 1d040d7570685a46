"""A restore is atomic, and refuses damaged archives."""

import asyncio
import gzip
import hashlib
import os
import shutil
import signal
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import msgspec
import psycopg
import pytest
from inspection import contents, definitions, events, is_unused
from psycopg.conninfo import conninfo_to_dict

from databases import empty_database
from fleet import as_owner, enrol
from outgoing import insert_intent, new_destination
from postseal.database.access import Access
from postseal.database.migrate import FIND_RESTORE_MARKER, RESTORE_MARKER, Migration, migrations, reset_role_settings
from postseal.database.pool import Part
from postseal.errors import ArchiveError
from postseal.recovery import backup as module
from postseal.recovery.backup import (
    MANIFEST,
    back_up,
    check_archive,
    hash_file,
    list_files,
    read_manifest,
    require_unused,
    restore,
    write_manifest,
)
from postseal.recovery.cells import CELL_BITS
from postseal.recovery.verify import verify
from until import until

LATEST = migrations()[-1].version


@pytest.fixture(scope="module")
def taken(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An archive of a small deployment, which tests do not change."""
    enrol(shared_access)
    new_destination(shared_access)
    # The most unusual data that an application can insert.
    insert_intent(shared_access, data="[" * 100 + r'"[{\"\u0000\udc00\ud800\\",' + "\r\n\t1e9999999" + "]" * 100)
    insert_intent(shared_access, data='{"a":' * 4000 + "1" + "}" * 4000)
    insert_intent(shared_access, data="[" * 99 + "[]," * 4000 + "1" + "]" * 99)
    with as_owner(shared_access) as owner:
        owner.execute("INSERT INTO enqueue_logins VALUES ('no_such_login', 'acme', '{apollo}')")
    archive = tmp_path_factory.mktemp("archives") / "taken"
    back_up(shared_access, archive)
    return archive


def test_restore_reproduces_rows_schema_and_grants(shared_access: Access, taken: Path, target: Access):
    restored = restore(target, taken, "os:tester")
    assert definitions(target) == definitions(shared_access)
    before, after = contents(shared_access), contents(target)
    added = set(after["platform_audit_events"]) - set(before["platform_audit_events"])
    assert len(added) == 1
    after["platform_audit_events"] = before["platform_audit_events"]
    assert len(after["timelines"]) == len(before["timelines"]) + 1  # destinations skip ahead
    after["timelines"] = before["timelines"]
    assert after == before
    manifest = restored.manifest
    assert events(target, "database.restore") == [
        {
            "takenAtMs": manifest.taken_at_ms,
            "postsealVersion": manifest.postseal_version,
            "sha256": manifest.sha256,
            "violations": 0,
            "skipped": 0,
            "withdrawnCodes": 0,
        }
    ]
    assert restored.report.holds
    assert restored.missing_logins == ["no_such_login"]
    target.check()
    assert target.migrate() == []


def test_restore_withdraws_unused_invitations(access: Access, target: Access, archive: Path):
    """Regression: a code that was spent after the backup enrolled a second machine."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO invitations (code_hash, tenant, device, account, projects, adds_key, reach, expires_at, keyid)
            SELECT sha256(name::bytea), 'acme', name, name, '{apollo}', false, '{apollo}', now() + '1 day', keyid
            FROM (VALUES ('unused', NULL), ('spent', 'key')) AS codes (name, keyid)""")
    back_up(access, archive)
    restore(target, archive, "os:tester")
    with as_owner(target) as owner:  # A spent code only lets its own key repeat the enrolment.
        assert owner.execute("SELECT device FROM invitations WHERE expires_at > now()").fetchall() == [("spent",)]
    assert [event["withdrawnCodes"] for event in events(target, "database.restore")] == [1]


def test_restore_creates_the_folder_of_the_roles_file(taken: Path, cluster: Access, tmp_path: Path):
    passfile = tmp_path / "new" / "machine" / "roles.pgpass"
    with empty_database(cluster, passfile) as target:
        restore(target, taken, "os:tester")
    assert passfile.is_file()


def test_the_owners_transactions_limit_the_locks_of_a_frozen_client(
    taken: Path, target: Access, monkeypatch: pytest.MonkeyPatch
):
    begin, timeouts = psycopg.Connection.transaction, set[str]()

    @contextmanager
    def record(connection: psycopg.Connection) -> Generator[None]:
        with begin(connection):
            yield
            timeouts.update(*connection.execute("SHOW idle_in_transaction_session_timeout"))

    with as_owner(target) as owner:
        monkeypatch.setattr(psycopg.Connection, "transaction", record)
        restore(target, taken, "os:tester")
        with begin(owner, force_rollback=True):  # Other tests share the roles.
            reset_role_settings(owner, target.prefix, embedded=True)
    assert timeouts == {"10s"}


def test_restore_keeps_application_tables(taken: Path, target: Access):
    with psycopg.connect(target.owner) as owner:
        owner.execute("CREATE TABLE public.orders AS SELECT 1 AS number")
    restore(target, taken, "os:tester")
    with psycopg.connect(target.owner) as owner:
        assert owner.execute("SELECT number FROM public.orders").fetchall() == [(1,)]


def test_restore_skips_the_additions_of_an_administrator(
    access: Access, target: Access, archive: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: `backup` succeeded, but the archive could not be restored."""
    monkeypatch.setattr(module, "CHUNK_BYTES", 400)  # Rows span chunks.
    for number in range(3):
        enrol(access, f"device-{number}")
    devices = contents(access)["devices"]
    with as_owner(access) as owner:
        owner.execute(r"""ALTER TABLE devices ADD "a note" text DEFAULT E'\t\n\\', ADD more text""")
        owner.execute("UPDATE devices SET more = (SELECT array_agg(gen_random_uuid()) FROM generate_series(1, 99))")
        owner.execute("CREATE SEQUENCE countdown INCREMENT -1; SELECT nextval('countdown')")
        owner.execute(f"ALTER SEQUENCE countdown OWNER TO {access.prefix}_owner".encode())
        owner.execute("CREATE TABLE postseal.devices_copy AS TABLE postseal.devices")
        owner.execute(f"ALTER TABLE postseal.devices_copy OWNER TO {access.prefix}_owner".encode())
    back_up(access, archive)
    assert restore(target, archive, "os:tester").skipped == ["devices.a note", "devices.more", "devices_copy"]
    assert contents(target)["devices"] == devices
    assert [event["skipped"] for event in events(target, "database.restore")] == [3]


def test_skipping_a_column_does_not_hold_a_whole_row_in_memory():
    """A small archive can expand to a row of many gigabytes."""
    selected = module._skip_columns([b"a\tb", b"b\tc", b"c", b"c\nd\t", b"e\tf\n"], {1})
    assert list(selected) == [b"a", b"\tc", b"c", b"c\nd", b"\tf\n"]


def test_concurrent_write_is_kept_and_the_restore_is_refused(
    taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch
):
    """A tenant is created after the check that the database is unused."""

    def insert_late(target: Access) -> None:
        require_unused(target)
        with as_owner(access) as owner:
            owner.execute("INSERT INTO tenants VALUES ('late')")

    monkeypatch.setattr(module, "require_unused", insert_late)
    with pytest.raises(ArchiveError, match="is not empty"):
        restore(access, taken, "os:tester")
    with as_owner(access) as owner:
        assert owner.execute("SELECT tenant FROM tenants").fetchall() == [("late",)]


def test_database_in_use_is_refused(taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "LOCK_WAIT_MS", 200)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("INSERT INTO tenants VALUES ('open')")
        with pytest.raises(ArchiveError, match="Stop the service"):
            restore(access, taken, "os:tester")


def test_a_restore_waits_for_a_table_in_short_statements(taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: a restore that froze during one long wait kept its other locks for over a minute."""
    monkeypatch.setattr("postseal.recovery.cells.LOCK_WAIT_MS", 200)
    waiting = "SELECT waitstart FROM pg_locks WHERE pg_backend_pid() = ANY (pg_blocking_pids(pid))"
    waiting += " AND waitstart IS NOT NULL"
    starts = set[object]()
    with ThreadPoolExecutor(1) as thread, as_owner(access) as owner:

        def release_after_two_waits() -> None:
            try:
                until(lambda: starts.update(owner.execute(waiting)) or len(starts) > 1)
            finally:
                owner.execute("COMMIT")

        owner.execute("BEGIN; SELECT FROM queue")
        releasing = thread.submit(release_after_two_waits)
        assert restore(access, taken, "os:tester").report.holds
        releasing.result()


def test_a_second_restore_names_the_running_one(taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(module, "LOCK_WAIT_MS", 200)
    with as_owner(access) as first:
        first.execute(f"CREATE SCHEMA {RESTORE_MARKER}")
        first.execute(f"BEGIN; DROP SCHEMA {RESTORE_MARKER}")
        with pytest.raises(ArchiveError, match="Another restore"):
            restore(access, taken, "os:tester")
        first.execute("COMMIT")


def test_restore_is_refused_while_a_service_is_connected(taken: Path, target: Access):
    """Regression: a forgotten worker pushed a delivery that was cancelled after the backup."""
    with psycopg.connect(target.of(Part.DELIVERY)) as worker:
        with pytest.raises(ArchiveError, match=r"postseal_delivery is connected.*PgBouncer"):
            restore(target, taken, "os:tester")
        assert worker.execute("SELECT to_regnamespace('postseal')").fetchone() == (None,)


def test_an_unprivileged_login_sees_the_service_but_only_in_its_own_database(target: Access, shared_access: Access):
    with psycopg.connect(target.owner) as owner:
        owner.execute("REVOKE ALL ON pg_stat_activity FROM PUBLIC")
    with psycopg.connect(shared_access.of(Part.DELIVERY)), psycopg.connect(target.of(Part.ADMIN)):
        with psycopg.connect(target.of(Part.SWEEP)) as login:
            roles = {role for (role,) in login.execute(module.CONNECTED_ROLES)}
        assert roles & {"postseal_admin", "postseal_delivery"} == {"postseal_admin"}


def test_restore_is_refused_if_a_service_connects_during_the_load(
    taken: Path, target: Access, monkeypatch: pytest.MonkeyPatch
):
    begin_timeline = module.begin_timeline

    async def connect_late(connection: Any) -> None:
        await begin_timeline(connection)
        service.enter_context(psycopg.connect(target.of(Part.SWEEP)))

    monkeypatch.setattr(module, "begin_timeline", connect_late)
    with ExitStack() as service, pytest.raises(ArchiveError, match="postseal_sweep is connected"):
        restore(target, taken, "os:tester")
    assert is_unused(target)


def test_nothing_in_an_archive_is_executed(taken: Path, access: Access, tmp_path: Path):
    """Functions, tables and commands named in a forged archive are treated as data or refused."""
    shutil.copytree(taken, forged := tmp_path / "forged")
    rows = gzip.decompress((forged / "holds.copy.gz").read_bytes())
    marker = tmp_path / "executed"
    hostile = f"acme\thold\t$(touch {marker}); \\\\! touch {marker}\tos:x\t2026-01-01 00:00:00+00\n"
    (forged / "holds.copy.gz").write_bytes(gzip.compress(rows + hostile.encode()))
    (forged / "extra.copy.gz").write_bytes(gzip.compress(b"a\n"))
    rewrite_manifest(forged, holds=1)
    restore(access, forged, "os:tester")
    assert not marker.exists()
    with as_owner(access) as owner:
        assert owner.execute("SELECT to_regclass('extra'), (SELECT reason FROM holds)").fetchone() == (
            None,
            f"$(touch {marker}); \\! touch {marker}",
        )


def test_changing_the_archive_during_restore_cannot_alter_loaded_data(
    taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
):
    archive = tmp_path / "archive"
    shutil.copytree(taken, archive)

    def change(_target: Access) -> None:
        file = archive / ROWS
        file.write_bytes(gzip.compress(gzip.decompress(file.read_bytes()).replace(b"device-01", b"device-02")))

    monkeypatch.setattr(module, "require_unused", change)
    with pytest.raises(ArchiveError, match="was changed during the restore"):
        restore(access, archive, "os:tester", checked=check_archive(archive, read_manifest(taken).sha256.upper()))
    assert is_unused(access)


def rewrite_manifest(archive: Path, **rows: int) -> None:
    """Rewrite the manifest to match the files, as an attacker with write access could."""
    files = {name: hash_file(path) for name, path in list_files(archive).items() if name != MANIFEST}
    changed(files=files, rows=read_manifest(archive).rows | rows)(archive)


def edited(file: str, edit: Callable[[bytes], bytes]) -> Callable[[Path], object]:
    """Change a file without updating the manifest."""
    return lambda archive: (archive / file).write_bytes(edit((archive / file).read_bytes()))


def changed(**members: Any) -> Callable[[Path], None]:
    """Write a valid manifest with different values."""

    def damage(archive: Path) -> None:
        manifest = msgspec.structs.replace(read_manifest(archive), **members)
        (archive / MANIFEST).unlink()
        write_manifest(archive, manifest)

    return damage


def by_a_pipe(archive: Path) -> None:
    """Replace the manifest with a pipe that blocks its reader."""
    (archive / MANIFEST).unlink()
    os.mkfifo(archive / MANIFEST)


ROWS = "devices.copy.gz"
DAMAGE: dict[str, tuple[Callable[[Path], object], str]] = {
    "no folder": (shutil.rmtree, "not a complete archive: it has no manifest.json"),
    "unfinished": (lambda archive: (archive / MANIFEST).unlink(), "it has no manifest.json"),
    "manifest cut": (edited(MANIFEST, lambda data: data[:-9]), "manifest.json cannot be read: it is truncated"),
    "manifest replaced": (by_a_pipe, "manifest.json is not a regular file"),
    "manifest edited": (edited(MANIFEST, lambda data: data.replace(b": 1,", b": 2,")), "manifest.json was edited"),
    "a NUL in the version": (changed(postseal_version="1\0"), "manifest.json cannot be read"),
    "a time that is none": (changed(taken_at_ms=2**62), "manifest.json cannot be read"),
    "rows cut": (edited(ROWS, lambda data: data[:-9]), f"{ROWS} was edited or damaged"),
    "rows edited": (edited(ROWS, bytes.swapcase), f"{ROWS} was edited or damaged"),
    "a file is missing": (lambda archive: (archive / ROWS).unlink(), f"{ROWS} is missing"),
    "a file more": (lambda archive: (archive / "more").touch(), "does not list more"),
    "a link": (lambda archive: (archive / "link").symlink_to("/"), "is not a regular file"),
    "older": (changed(schema_version=LATEST - 1), f"schema version {LATEST - 1}, older than this release's {LATEST}"),
    "newer": (changed(schema_version=LATEST + 1), f"schema version {LATEST + 1}, newer than this release's {LATEST}"),
    "other tables": (changed(rows={"devices": 1}), "lacks the table .* `postseal backup`"),
}


def forged(content: bytes) -> Callable[[Path], None]:
    """Replace the device rows and update the manifest to match."""

    def damage(archive: Path) -> None:
        (archive / ROWS).write_bytes(content)
        rewrite_manifest(archive)

    return damage


def without_last_row(archive: Path) -> None:
    """Remove the last row and update the manifest, except for its row count."""
    rows = gzip.decompress((archive / ROWS).read_bytes()).splitlines(keepends=True)
    forged(gzip.compress(b"".join(rows[:-1])))(archive)


def with_deep_intent(archive: Path) -> None:
    """Nest an intent's data beyond the server's stack."""
    file = archive / "intents.copy.gz"
    file.write_bytes(gzip.compress(gzip.decompress(file.read_bytes()).replace(b"[" * 100, b"[" * 200_000)))
    rewrite_manifest(archive)


def with_renamed_column(archive: Path) -> None:
    """Rename a column that has a default."""
    rows = gzip.decompress((archive / ROWS).read_bytes())
    forged(gzip.compress(rows.replace(b"_at\t", b"_on\t", 1)))(archive)


DAMAGE |= {
    "a renamed column": (with_renamed_column, "rows of devices do not fit the table"),
    "too deep": (with_deep_intent, "rows of intents do not fit the table"),
    "no gzip": (forged(b"no gzip"), f"{ROWS} cannot be decompressed"),
    "half a gzip": (forged(gzip.compress(b"x" * 99)[:-9]), f"{ROWS} cannot be decompressed"),
    "other columns": (forged(gzip.compress(b"name\n")), "rows of devices do not fit the table"),
    "no rows": (forged(gzip.compress(b"")), "rows of devices do not fit the table"),
    "a row less": (without_last_row, "0 rows of devices were loaded, but the manifest says 1. .* another copy"),
}


def test_damaged_or_incompatible_archive_is_refused(taken: Path, access: Access, tmp_path: Path):
    for how, (damage, why) in DAMAGE.items():
        copied = tmp_path / how
        shutil.copytree(taken, copied)
        damage(copied)
        with pytest.raises(ArchiveError, match=why):
            restore(access, copied, "os:tester")
        assert is_unused(access)


def test_a_full_disk_is_reported_with_a_remedy(taken: Path, access: Access, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patch:
        patch.setattr(psycopg.AsyncCopy, "write", AsyncMock(side_effect=psycopg.errors.DiskFull))
        with pytest.raises(ArchiveError, match=r"disk is full.*restore again"):
            restore(access, taken, "os:tester")
    restore(access, taken, "os:tester")


@pytest.fixture
def inconsistent(access: Access, archive: Path) -> Path:
    """An archive with a cursor ahead of its event identities, and whose next ids are already used."""
    enrol(access)
    with as_owner(access) as owner:
        owner.execute("UPDATE streams SET highest = 5")
        owner.execute(
            "INSERT INTO platform_audit_events (account, action, correlation_id)"
            " SELECT 'os:tester', 'test', gen_random_uuid() FROM generate_series(1, 3)"
        )
        owner.execute("SELECT setval('platform_audit_events_id_seq', 1)")
        owner.execute("ALTER SEQUENCE stream_ids RESTART")
        insert_intent(access)
        owner.execute("ALTER TABLE intents ALTER number RESTART")
    back_up(access, archive)
    return archive


def test_an_archive_with_violations_needs_allow_violations(access: Access, inconsistent: Path, target: Access):
    with pytest.raises(ArchiveError, match=r"has 4 violations, the first: [a-z_]+: .*--allow-violations"):
        restore(target, inconsistent, "os:tester")
    assert is_unused(target)
    restored = restore(target, inconsistent, "os:tester", allow_violations=True)
    assert restored.report.counts == {"highest_wrong": 1, "numbers_behind": 3}
    assert contents(target)["streams"] == contents(access)["streams"]
    assert [event["violations"] for event in events(target, "database.restore")] == [4]
    assert asyncio.run(verify(target)).counts == {"highest_wrong": 1}


def test_values_that_a_service_role_forged_do_not_prevent_a_restore(access: Access, archive: Path, target: Access):
    """Regression: one malformed audit event made every later backup useless."""
    enrol(access)
    new_destination(access)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO audit_events (tenant, project, account, action, outcome, detail, correlation_id)
            SELECT 'acme', 'apollo', 'x', action, 'done', detail::jsonb || '{"destination": "orders"}',
                   gen_random_uuid()
            FROM unnest('{stream.raise-floor, destination.skip}'::text[]) AS action, unnest(ARRAY[
                '{"to": "x"}', '{"from": 1.5, "to": 3}', '{"from": 9223372036854775807, "to": 1e30}'
            ]) AS detail;
            INSERT INTO timelines VALUES (extract(epoch FROM now()) * 1000000, '');
            UPDATE destinations SET timeline = 9223372036854775807""")
    back_up(access, archive)
    assert restore(target, archive, "os:tester").report.holds
    with as_owner(target) as owner:
        behind = "SELECT timeline < (SELECT max(timeline) FROM timelines) FROM destinations"
        assert set(owner.execute(behind)) == {(True,)}


def test_a_forged_timeline_does_not_prevent_a_restore_on_an_earlier_clock(
    access: Access, archive: Path, target: Access
):
    """Regression: the timeline after the forged one exceeded the limit until the clock had caught up."""
    enrol(access)
    new_destination(access)
    with as_owner(access) as owner:
        owner.execute("""
            INSERT INTO timelines (timeline, server, began_at)
            SELECT extract(epoch FROM at) * 1000000, '', at FROM (SELECT now() + interval '1 year') AS clock (at);
            UPDATE destinations SET timeline = (SELECT max(timeline) FROM timelines)""")
    back_up(access, archive)
    assert restore(target, archive, "os:tester").report.holds
    with as_owner(target) as owner:
        behind = "SELECT timeline < (SELECT max(timeline) FROM timelines) FROM destinations"
        assert set(owner.execute(behind)) == {(True,)}


def test_a_failed_restore_is_neither_backed_up_nor_verified(inconsistent: Path, target: Access, tmp_path: Path):
    """Regression: a scheduled job verified the empty database, and its backup could replace a good one."""
    with pytest.raises(ArchiveError, match="violations"):
        restore(target, inconsistent, "os:tester")
    with pytest.raises(ArchiveError, match="Repeat `postseal restore`"):
        back_up(target, tmp_path / "nightly")
    [violation] = asyncio.run(verify(target)).violations
    assert "Repeat `postseal restore`" in str(violation)


@pytest.mark.parametrize("cell", [0, 3])
def test_a_restored_cell_does_not_reuse_stream_ids(taken: Path, archive: Path, target: Access, cell: int):
    """Regression: tenants could not move, because a tenant that had left after the backup had the same ids."""
    shutil.copytree(taken, archive)
    sequences = read_manifest(taken).sequences
    last = sequences["stream_ids"] + (cell << CELL_BITS)
    changed(sequences=sequences | {"stream_ids": last})(archive)
    restore(target, archive, "os:tester")
    assert last + 10**6 < new_destination(target, "later").stream < (cell + 1) << CELL_BITS


def test_sequences_come_only_from_the_archive_that_is_restored(taken: Path, archive: Path, target: Access):
    """A refused archive left its values behind, and a sequence that an archive omits kept them."""
    query = "SELECT last_value FROM pg_sequences WHERE sequencename = 'broadcasts_number_seq'"
    shutil.copytree(taken, archive)
    changed(sequences={"broadcasts_number_seq": 77, "\0": 1})(archive)
    with pytest.raises(ArchiveError, match="numbers_behind"):
        restore(target, archive, "os:tester")
    changed(sequences=read_manifest(taken).sequences | {"broadcasts_number_seq": 2**63 - 3})(archive)
    with pytest.raises(ArchiveError, match="cannot be read"):
        restore(target, archive, "os:tester")
    with as_owner(target) as owner:
        assert owner.execute(query).fetchone() == (None,)
        owner.execute("SELECT nextval('broadcasts_number_seq')")
        restore(target, taken, "os:tester")
        assert owner.execute(query).fetchone() == (None,)


def test_owner_need_not_be_a_superuser(cluster: Access, empty: Access, archive: Path):
    login = empty.prefix
    with as_owner(empty) as owner, empty_database(cluster) as second:
        owner.execute(f"CREATE ROLE {login} LOGIN CREATEROLE PASSWORD '{login}'".encode())
        for each in (empty, second):
            owner.execute(f"ALTER DATABASE {conninfo_to_dict(each.owner)['dbname']} OWNER TO {login}".encode())
        old, new = (replace(empty, owner=f"{each.owner} user={login} password={login}") for each in (empty, second))
        old.migrate()
        enrol(old)
        back_up(old, archive)
        restore(new, archive, "os:tester")
        assert definitions(new) == definitions(old)
        assert contents(new)["devices"] == contents(old)["devices"]
        new.check()


def test_an_archive_of_an_older_format_is_refused(target: Access, tmp_path: Path):
    """Its manifest has other members, which must not be reported as damage."""
    manifest = b'{"format": "postseal-backup/1", "schemaVersion": 21}'
    digest = hashlib.sha256(manifest).hexdigest().encode()
    (tmp_path / MANIFEST).write_bytes(b'{"sha256": "%s", "manifest": %s}' % (digest, manifest))
    with pytest.raises(ArchiveError, match=r"has the format 'postseal-backup/1'.* that wrote it"):
        restore(target, tmp_path, "os:tester")
    assert contents(target) == {}


NEW_TABLE = """
CREATE TABLE added (
    tenant text COLLATE "C" NOT NULL, id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
    parent bigint REFERENCES added, twice bigint GENERATED ALWAYS AS (2 * id) STORED
);
GRANT SELECT ON TABLE added, tenants TO {prefix}_admin;
"""


def test_a_new_table_is_backed_up_restored_and_verified(
    access: Access, target: Access, archive: Path, monkeypatch: pytest.MonkeyPatch
):
    more = [*migrations(), Migration(LATEST + 1, "9999_added.sql", NEW_TABLE)]
    for user in ("database.migrate", "recovery.backup", "recovery.verify"):
        monkeypatch.setattr(f"postseal.{user}.migrations", lambda: more)
    access.migrate()
    with as_owner(access) as owner:
        owner.execute("INSERT INTO added (tenant, parent) VALUES ('unknown', 2), ('unknown', NULL)")
        owner.execute("SELECT setval('added_id_seq', 1)")
    back_up(access, archive)
    report = restore(target, archive, "os:tester", allow_violations=True).report
    assert contents(target)["added"] == contents(access)["added"]
    assert list(map(str, report.violations)) == [
        "numbers_behind: the next value of added_id_seq is 2, but 2 is in use",
        "reference_broken: unknown: added refers to an unknown tenant",
    ]


def test_a_signal_during_the_check_of_the_files_leaves_the_database_untouched(taken: Path, target: Access):
    """Regression: the restore hashed every file and marked the database before it exited."""
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr("postseal.process._signals.pending", signal.SIGTERM)
        with pytest.raises(SystemExit, match="143"):
            restore(target, taken, "os:ada")
    with psycopg.connect(target.owner) as connection:
        assert not connection.execute(FIND_RESTORE_MARKER).rowcount
