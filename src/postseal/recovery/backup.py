"""Back up one snapshot of the database to an archive while the service runs, and restore an archive.

    <archive>/manifest.json    versions, row counts, and the size and SHA-256 of each file
    <archive>/<table>.copy.gz  one table in COPY's text format, with a header line

The manifest includes its own SHA-256, which detects damage. It detects forgery only if the hash is kept elsewhere.

A restore takes the schema from this release's migrations, so nothing in an archive is executed. One transaction loads
and verifies all rows, so a restore that ends before its commit leaves the database unused. RESTORE_MARKER then
remains, so the service, `backup` and `verify` refuse the database.

Tables, their order and sequences come from the catalogue, so a new table needs no change here.
"""

import errno
import hashlib
import os
import re
import shutil
import stat
import time
import zlib
from collections.abc import Callable, Container, Generator, Iterable
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from graphlib import TopologicalSorter
from importlib import metadata
from itertools import chain
from pathlib import Path
from typing import Annotated, LiteralString

import msgspec
import psycopg
from msgspec import Meta, Raw, Struct
from psycopg import errors, sql
from psycopg.abc import Buffer

from postseal.database.access import Access, connect_at_startup, limiting_wait
from postseal.database.data_dir import try_lock
from postseal.database.migrate import (
    FIND_RESTORE_MARKER,
    RESTORE_MARKER,
    RESTORE_UNFINISHED,
    can_set_role,
    has_own_schema,
    migrations,
    pending,
    schema_version,
)
from postseal.database.pool import Part, connect
from postseal.database.transaction import (
    LIMIT_IDLE_TIME,
    SET_SEARCH_PATH,
    CommitWitness,
    Connection,
    reporting_slow_commit,
)
from postseal.database.wal_positions import positions
from postseal.delivery.failover import READ_TIMELINE, begin_timeline, shows_rollback
from postseal.errors import ArchiveError
from postseal.private_files import exists, list_tree, sync_folder, write_private
from postseal.process import exit_if_signalled, run_until_signal
from postseal.recovery import cells
from postseal.recovery.cells import allow_long_work, skip_stream_ids
from postseal.recovery.invariants import ADVANCE_SEQUENCES
from postseal.recovery.verify import Report, accept_read_only, run_checks
from postseal.recovery.watchdog import watched, watching
from postseal.registry.operation import record_event

FORMAT = "postseal-backup/3"
MANIFEST = "manifest.json"
ROWS_SUFFIX = ".copy.gz"
UNFINISHED = ".unfinished"
CHUNK_BYTES = 16 * 1024  # small, because a compressed chunk can expand a thousandfold
GZIP = 16 + zlib.MAX_WBITS  # selects the gzip format in zlib
COMPRESSION = 1  # the fastest level, because signatures and digests hardly compress
LOCK_WAIT_MS = 60_000
MAX_MANIFEST_BYTES = 16 * 1024 * 1024
NOT_EMPTY = "The database {} is not empty. Restore into a new database, or use a new --data-dir without database_url."
NEEDS_BACKUP = "Use a folder that `postseal backup` has written, and restore into a new, empty database."
FOREIGN_TABLE = (
    "The role {role} may not use postseal.{name}, which belongs to {owner}. "
    "If it is not part of postseal, drop it or move it to another schema. Otherwise make {role} its owner."
)
YEAR_2100_MS = 4_102_444_800_000
MAX_SEQUENCE_VALUE = 2**53  # above the stream ids of the last cell, and far from overflow


class StoredFile(Struct, frozen=True, rename="camel"):
    """The size and digest of a file in an archive."""

    size_bytes: int
    sha256: str


class Manifest(Struct, frozen=True, kw_only=True, rename="camel"):
    """The description of an archive's contents."""

    format: str = FORMAT
    postseal_version: Annotated[str, Meta(pattern=r"^[ -~]{1,100}\Z")]
    schema_version: int
    server_version: str
    taken_at_ms: Annotated[int, Meta(ge=0, le=YEAR_2100_MS)]
    rows: dict[str, int]  # row count by table
    sequences: dict[str, Annotated[int, Meta(ge=1, le=MAX_SEQUENCE_VALUE)]]  # last value by PostgreSQL sequence
    files: dict[str, StoredFile]

    @property
    def size_bytes(self) -> int:
        """The total size of the table files."""
        return sum(file.size_bytes for file in self.files.values())

    @property
    def sha256(self) -> str:
        """The manifest's digest, which identifies the whole archive."""
        return hashlib.sha256(self.encode()).hexdigest()

    def encode(self) -> bytes:
        """Return the JSON text that the digest covers."""
        return msgspec.json.format(msgspec.json.encode(self), indent=2)


class ManifestFile(Struct, frozen=True):
    """The contents of manifest.json."""

    sha256: str
    manifest: Raw


def write_manifest(archive: Path, manifest: Manifest) -> None:
    """Write manifest.json. Call this last, because the file marks the archive as complete."""
    contents = ManifestFile(manifest.sha256, Raw(manifest.encode()))
    write_private(archive / MANIFEST, msgspec.json.encode(contents) + b"\n")


def list_files(archive: Path) -> dict[str, Path]:
    """Return an archive's files by relative name. Raises ArchiveError for a link or a special file."""
    files: dict[str, Path] = {}
    for path in list_tree(archive):
        mode = path.lstat().st_mode
        if stat.S_ISREG(mode):
            files[path.relative_to(archive).as_posix()] = path
        elif not stat.S_ISDIR(mode):
            raise ArchiveError(f"{path} is not a regular file, so it cannot be part of an archive.")
    return files


@contextmanager
def _naming_disk_faults(path: Path) -> Generator[None]:
    """Add the path to an I/O error. Errors from an open file have no name."""
    try:
        yield
    except OSError as error:
        if error.errno == errno.EIO:
            error.filename = error.filename or str(path)
        raise


def hash_file(path: Path) -> StoredFile:
    """Return a file's size and SHA-256."""
    sha256 = hashlib.sha256()
    with _naming_disk_faults(path), path.open("rb") as file:
        while chunk := file.read(CHUNK_BYTES):
            exit_if_signalled()
            sha256.update(chunk)
        return StoredFile(file.tell(), sha256.hexdigest())


def build_manifest(
    folder: Path, version: int, server: str, taken_at: datetime, rows: dict[str, int], sequences: dict[str, int]
) -> Manifest:
    """Describe the table files in a folder. `version` is the schema's, and `server` is PostgreSQL's version."""
    return Manifest(
        postseal_version=metadata.version("postseal"),
        schema_version=version,
        server_version=server.partition(" ")[0],  # Debian appends its package version
        taken_at_ms=round(taken_at.timestamp() * 1000),
        rows=rows,
        sequences=sequences,
        files={name: hash_file(path) for name, path in list_files(folder).items()},
    )


TABLES: LiteralString = """
SELECT relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = 'postseal' AND relkind IN ('r', 'p') AND relname <> 'schema_migrations' ORDER BY relname
"""

# A sequence that an administrator added may have a value that `read_manifest` refuses.
SEQUENCES: LiteralString = """
SELECT sequencename, last_value FROM pg_sequences WHERE schemaname = 'postseal' AND last_value BETWEEN 1 AND %s
ORDER BY 1
"""
FOREIGN_TABLES: LiteralString = """
SELECT relname, pg_get_userbyid(relowner) FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = 'postseal' AND relkind IN ('r', 'p', 'S') AND relowner <> nspowner
  AND NOT has_table_privilege(%s::name, c.oid, 'SELECT')
ORDER BY relkind = 'S', relname
"""
# `pg_sequences` shows a sequence as unused if the login may not read it.
HIDDEN_SEQUENCES: LiteralString = """
SELECT true FROM pg_sequence JOIN pg_class ON oid = seqrelid
WHERE relnamespace = 'postseal'::regnamespace AND NOT has_sequence_privilege(seqrelid, 'SELECT, USAGE')
"""
# The schemas that have tables of applications. An extension creates its own tables again.
OTHER_SCHEMAS: LiteralString = """
SELECT DISTINCT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE relkind = 'r' AND nspname !~ '^pg_' AND nspname NOT IN ('postseal', 'information_schema')
  AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = c.tableoid AND objid = c.oid AND deptype = 'e')
ORDER BY nspname
"""
MAY_LACK_CHANGES = (
    "this database was restored, has failed over, or is an old primary, so the archive may lack recent changes. "
    "Keep earlier backups. If a newer primary exists, back up that server. If none exists, run `postseal recover`."
)
STANDBY_BEHIND = (
    "this database is a standby whose last change is over 15 minutes old, so the archive may lack recent changes. "
    "Keep earlier backups. Check the replication, or back up the primary."
)
MAX_STANDBY_LAG = timedelta(minutes=15)  # Even an idle service writes more often, when it evaluates alerts.
# A standby that has replayed no commit since its start has at least the changes up to its last checkpoint.
READ_REPLAY_TIME: LiteralString = (
    "SELECT coalesce(pg_last_xact_replay_timestamp(), (pg_control_checkpoint()).checkpoint_time)"
)


def back_up(access: Access, archive: Path, on_warning: Callable[[str], object] = lambda _: None) -> Manifest:
    """Write an archive to a new folder, which gets its final name only once it is complete.

    The archive has only postseal's tables. `on_warning` is called with a message if it may lack other data.
    Raises ArchiveError, StartupError, OSError, or psycopg.Error if the login cannot read every row.
    """
    if os.path.lexists(archive):
        raise ArchiveError(f"{archive} already exists. Choose another folder.")
    if all(os.path.lexists(archive.parent / name) for name in (MANIFEST, f"tenants{ROWS_SUFFIX}")):
        raise ArchiveError(f"{archive.parent} is a backup, and must not get more files. Choose a folder outside it.")
    seen = positions.copy()
    with _naming_disk_faults(archive), unfinished_folder(archive) as folder:
        with ExitStack() as files, _open_snapshot(access, on_warning) as (connection, taken_at):
            version = schema_version(connection, access.prefix)
            if connection.execute(HIDDEN_SEQUENCES).fetchone():
                raise ArchiveError("The login may not read the database's sequences. Grant pg_read_all_data to it.")
            [[server]] = connection.execute("SELECT current_setting('server_version')")
            rows = {table: _dump_table(connection, table, folder, files) for (table,) in connection.execute(TABLES)}
            # Sequences ignore the snapshot. Read last, they cannot be behind the rows.
            sequences = dict(connection.execute(SEQUENCES, [MAX_SEQUENCE_VALUE]).fetchall())
            if others := ", ".join(name for [name] in connection.execute(OTHER_SCHEMAS)):
                on_warning(f"the archive lacks the tables of these schemas: {others}. Back them up separately.")
            # The check fails on a standby, and without the privileges. That must not prevent a backup.
            with suppress(errors.ObjectNotInPrerequisiteState, errors.InsufficientPrivilege), connection.transaction():
                connection.execute(SET_SEARCH_PATH)
                if shows_rollback(connection.execute(READ_TIMELINE).fetchall()[0], seen):
                    on_warning(MAY_LACK_CHANGES)
        manifest = build_manifest(folder, version, server, taken_at, rows, sequences)
        exit_if_signalled()
        write_manifest(folder, manifest)
        folder.rename(archive)
    sync_folder(archive.parent)
    return manifest


def _read_time_of_data(connection: psycopg.Connection, on_warning: Callable[[str], object]) -> datetime:
    """Return the time up to which the server has all changes. After a restore, the operator repeats the later ones."""
    [[now, is_standby]] = connection.execute("SELECT clock_timestamp(), pg_is_in_recovery()")
    if not is_standby:
        return now
    [[replayed_at]] = connection.execute(READ_REPLAY_TIME)
    if now - replayed_at > MAX_STANDBY_LAG:
        on_warning(STANDBY_BEHIND)
    return replayed_at


@contextmanager
def write_rows(folder: Path, table: str, files: ExitStack) -> Generator[Callable[[Buffer], None]]:
    """Create a table's file and yield a function that appends to it. `files` defers the slow fsync."""
    descriptor = os.open(folder / f"{table}{ROWS_SUFFIX}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    files.callback(os.close, descriptor)
    files.callback(os.fsync, descriptor)
    stream = zlib.compressobj(COMPRESSION, wbits=GZIP)
    with os.fdopen(descriptor, "wb", closefd=False) as file:

        def write(row: Buffer) -> None:
            if chunk := stream.compress(row):
                exit_if_signalled()
                file.write(chunk)

        yield write
        file.write(stream.flush())


def _dump_table(connection: psycopg.Connection, table: str, folder: Path, files: ExitStack) -> int:
    """Write a table's file and return the row count. `files` defers the slow fsync until the snapshot has ended."""
    with write_rows(folder, table, files) as write, connection.cursor() as cursor:
        with cursor.copy(sql.SQL("COPY postseal.{} TO STDOUT (HEADER)").format(sql.Identifier(table))) as copy:
            for row in copy:
                write(row)
        return cursor.rowcount


HAS_HIDDEN_ROWS: LiteralString = """
SELECT 1 FROM pg_class WHERE relnamespace = to_regnamespace('postseal')
  AND (row_security_active(oid) OR NOT has_schema_privilege(relnamespace, 'USAGE'))
"""


@contextmanager
def _open_snapshot(
    access: Access, on_warning: Callable[[str], object]
) -> Generator[tuple[psycopg.Connection, datetime]]:
    """Yield a connection with a snapshot, and a time up to which the snapshot has all changes."""
    owner, conninfo = f"{access.prefix}_owner", accept_read_only(access.owner)
    with connect_at_startup(conninfo) as connection, watching(connection, conninfo):
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.read_only = True
        # A read-only login, such as a member of pg_read_all_data, cannot switch to the owner's role.
        can_switch = can_set_role(connection, owner)
        if not can_switch and connection.execute(HAS_HIDDEN_ROWS).fetchone():
            raise ArchiveError(
                f"The login {connection.info.user} cannot read every row. Use the owner's login, or a separate backup "
                "login with pg_read_all_data and BYPASSRLS. These privileges give access to the data of all tenants."
            )
        for name, other in connection.execute(FOREIGN_TABLES, [owner]) if can_switch else ():
            raise ArchiveError(FOREIGN_TABLE.format(role=owner, name=name, owner=other))
        taken_at = _read_time_of_data(connection, on_warning)  # A standby keeps replaying after the snapshot.
        while True:
            if not (has_own_schema(connection, access.prefix) and (tables := connection.execute(TABLES).fetchall())):
                raise ArchiveError("The database has no postseal schema, so there is nothing to back up.")
            with connection.transaction():
                if can_switch:
                    connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(owner)))
                _lock_tables(connection, [name for (name,) in tables])
                connection.execute(allow_long_work(LOCK_WAIT_MS))  # The first SELECT takes the snapshot.
                if connection.execute(TABLES).fetchall() != tables:
                    continue  # A migration added a table, which is not locked.
                if connection.execute(FIND_RESTORE_MARKER).rowcount:
                    raise ArchiveError(RESTORE_UNFINISHED)
                pending(connection, access.prefix)
                yield connection, taken_at
                return


def _lock_tables(connection: psycopg.Connection, tables: list[str]) -> None:
    """Keep migrations from changing the tables. Uses only SET, SAVEPOINT and LOCK, which take no snapshot.

    A snapshot is not enough: COPY sees a table's current columns, and a table rewritten since the snapshot looks empty.
    """
    # The server does not notice a frozen client while a statement waits, so the client repeats short waits.
    wait_ms, deadline_s = min(cells.LOCK_WAIT_MS, LOCK_WAIT_MS), time.monotonic() + LOCK_WAIT_MS / 1000
    connection.execute(sql.SQL("SET LOCAL lock_timeout = {}; SET LOCAL statement_timeout = 0").format(wait_ms))
    connection.execute(LIMIT_IDLE_TIME)
    for table in tables:
        lock = sql.SQL("LOCK TABLE postseal.{} IN ACCESS SHARE MODE").format(sql.Identifier(table))
        while True:
            try:
                with connection.transaction():
                    connection.execute(lock)
                break
            except (errors.LockNotAvailable, errors.DeadlockDetected, errors.UndefinedTable) as error:
                if not isinstance(error, errors.LockNotAvailable) or time.monotonic() >= deadline_s:
                    problem = f"The table {table} is locked, probably by a migration. Try again later."
                    raise ArchiveError(problem) from None


@contextmanager
def unfinished_folder(archive: Path) -> Generator[Path]:
    """Create and lock `<archive>.unfinished`. Remove it if the block fails."""
    folder = archive.with_name(archive.name + UNFINISHED)
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
    except (FileNotFoundError, NotADirectoryError, PermissionError) as error:
        advice = "Choose a path in an existing folder that this account can write to."
        raise ArchiveError(f"Cannot create {archive}: {error.strerror}. {advice}") from None
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if os.fstat(lock).st_uid != os.geteuid() or os.fstat(lock).st_mode & 0o022:
            raise ArchiveError(f"Other accounts can write to {folder}. Remove it, or choose another folder.")
        # Another backup may have finished and renamed the folder since we opened it.
        if not (try_lock(lock) and exists(folder) and os.path.samestat(os.fstat(lock), folder.lstat())):
            raise ArchiveError(
                f"Another backup is writing to {folder}. Wait until it ends, or kill it if it is suspended."
            )
        leftovers = sorted(folder.iterdir())  # of a killed backup
        if others := [file.name for file in leftovers if file.name != MANIFEST and not file.name.endswith(ROWS_SUFFIX)]:
            raise ArchiveError(f"{folder} holds {others[0]}, which does not belong to a backup. Move it away.")
        for file in leftovers:
            file.unlink()
        try:
            yield folder
        except BaseException:
            shutil.rmtree(folder, ignore_errors=True)
            raise
    finally:
        os.close(lock)


IN_USE: LiteralString = """
SELECT EXISTS (SELECT FROM postseal.tenants) OR EXISTS (SELECT FROM postseal.platform_audit_events)
"""

# Every login can see these columns for all sessions, even if it may not read the view pg_stat_activity.
CONNECTED_ROLES: LiteralString = """
SELECT rolname FROM pg_stat_get_activity(NULL) JOIN pg_roles r ON r.oid = usesysid JOIN pg_database d ON d.oid = datid
WHERE datname = current_database()
"""

FOREIGN_KEYS: LiteralString = """
SELECT t.relname, r.relname FROM pg_constraint c
JOIN pg_class t ON t.oid = c.conrelid JOIN pg_class r ON r.oid = c.confrelid
WHERE c.contype = 'f' AND t.oid <> r.oid AND c.connamespace = 'postseal'::regnamespace
"""

# COPY would fail on a role that this cluster lacks, and would accept the number of a dropped role. So the column is
# loaded as text, and such logins become void. The text is parsed, because PostgreSQL's versions quote different names.
UNBIND_LOGINS: LiteralString = "ALTER TABLE enqueue_logins ALTER role TYPE text"
BIND_LOGINS: LiteralString = """
ALTER TABLE enqueue_logins ALTER role TYPE regrole
USING CASE WHEN role !~ '^[0-9]' AND login = pg_get_userbyid(to_regrole(role)) THEN to_regrole(role) END
"""
MISSING_LOGINS: LiteralString = """
SELECT DISTINCT login FROM enqueue_logins
WHERE role IS NULL AND tenant NOT IN (SELECT tenant FROM fences WHERE state = 'moved') ORDER BY login
"""

# The delivery role chooses a timeline's number. If this server's clock is earlier, the schema may refuse the next one.
DROP_FORGED_TIMELINES: LiteralString = "DELETE FROM timelines WHERE timeline >= extract(epoch FROM now()) * 1000000"
# A service role can write a timeline that has not begun. Such a row would not count as behind after the restore.
RESET_FORGED_TIMELINES: LiteralString = """
WITH newest AS (SELECT coalesce(max(timeline), 1) FROM timelines),
     behind AS (UPDATE destinations SET timeline = 0 WHERE timeline > (TABLE newest))
UPDATE credentials SET timeline = 0 WHERE timeline > (TABLE newest)
"""
# A one-time code that is unused in the backup may have been spent or withdrawn since.
WITHDRAW_INVITATIONS: LiteralString = """
UPDATE invitations SET expires_at = 'epoch' WHERE keyid IS NULL AND clock_timestamp() < expires_at
"""
PAUSED_TENANTS: LiteralString = "SELECT tenant FROM fences WHERE state NOT IN ('moved', 'deleted') ORDER BY tenant"
# A fleet code can be part of an installer or an image and cannot be issued again, so the operator decides.
VALID_FLEET_CODES: LiteralString = """
SELECT tenant || '/' || fleet FROM fleet_codes
WHERE revoked_at IS NULL AND clock_timestamp() < expires_at AND enrolled < max_devices
  AND tenant NOT IN (SELECT tenant FROM fences WHERE state = 'moved')
ORDER BY tenant, fleet
"""

SEQUENCE_NAMES: LiteralString = "SELECT sequencename FROM pg_sequences WHERE schemaname = 'postseal'"
COLUMN_NAMES: LiteralString = "SELECT attname FROM pg_attribute WHERE attrelid = quote_ident(%s)::regclass"


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    manifest: Manifest
    database: str
    missing_logins: list[str]  # application logins that are void, because their role was dropped or is missing
    fleet_codes: list[str]  # each valid `tenant/name`, which may have been revoked or used up since the backup
    paused: list[str]  # each tenant whose move or deletion was unfinished at the time of the backup
    skipped: list[str]  # each `table` and `table.column` that an administrator had added to postseal's schema
    report: Report


def check_archive(archive: Path, sha256: str | None = None) -> Manifest:
    """Return an archive's manifest. Raises ArchiveError for damage, another SHA-256 or another schema version."""
    manifest = read_manifest(archive)
    if sha256 is not None and sha256.lower() != manifest.sha256:
        raise ArchiveError(f"{archive} has the SHA-256 {manifest.sha256}, not the given one. It is another archive.")
    ours, theirs = migrations()[-1].version, manifest.schema_version
    if theirs < ours:
        raise ArchiveError(
            f"{archive} has schema version {theirs}, older than this release's {ours}. Restore it with a release "
            "that has that schema version (see the changelog), then upgrade and run `postseal migrate`."
        )
    if theirs > ours:
        raise ArchiveError(
            f"{archive} has schema version {theirs}, newer than this release's {ours}. Upgrade postseal first."
        )
    check_files(archive, manifest)
    return manifest


def restore(
    access: Access, archive: Path, account: str, *, checked: Manifest | None = None, allow_violations: bool = False
) -> Restored:
    """Restore an archive, and audit the restore as an action of `account`. `checked` is from `check_archive`.

    Raises ArchiveError if the database is in use, or if the archive is damaged or violates an invariant without
    `allow_violations`. Raises Unavailable if the outcome of the commit is unknown.
    """
    manifest = checked or check_archive(archive)
    require_unused(access)
    with reporting_slow_commit():
        with connect_at_startup(access.owner) as connection, connection.transaction():
            connection.execute(LIMIT_IDLE_TIME)
            connection.execute(f"CREATE SCHEMA IF NOT EXISTS {RESTORE_MARKER}")
            if not connection.execute(FIND_RESTORE_MARKER).rowcount:
                raise ArchiveError(
                    "Cannot mark the restore as unfinished. Restore as the database's owner. "
                    f"If the schema {RESTORE_MARKER} exists, drop it first."
                )
        access.migrate()
    return run_until_signal(_load(access, archive, manifest, account, allow_violations=allow_violations))


def read_manifest(archive: Path) -> Manifest:
    """Read an archive's manifest and check its digest and format. Raises ArchiveError or OSError."""
    path = archive / MANIFEST
    try:
        if not stat.S_ISREG(path.stat().st_mode):  # opening a pipe would block forever
            raise ArchiveError(f"{path} is not a regular file, so it cannot be part of an archive.")
        with path.open("rb") as file:
            contents = msgspec.json.decode(file.read(MAX_MANIFEST_BYTES), type=ManifestFile)
        if hashlib.sha256(contents.manifest).hexdigest() != contents.sha256:
            raise ArchiveError(f"{path} was edited or damaged: its SHA-256 does not match.")
        # Check the format first, because other formats have other members.
        if (found := msgspec.json.decode(contents.manifest, type=dict[str, object]).get("format")) != FORMAT:
            raise ArchiveError(
                f"{archive} has the format {found!r}, but this release reads only {FORMAT!r}. "
                "Restore it with the build of postseal that wrote it."
            )
        return msgspec.json.decode(contents.manifest, type=Manifest)
    except FileNotFoundError, NotADirectoryError:
        advice = "Name the folder that postseal wrote, or restore that folder from a copy."
        raise ArchiveError(f"{archive} is not a complete archive: it has no {MANIFEST}. {advice}") from None
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise ArchiveError(f"{path} cannot be read: it is truncated, edited, or from another release.") from None


def check_files(archive: Path, manifest: Manifest) -> None:
    """Raise ArchiveError unless the archive's files match its manifest exactly."""
    files = list_files(archive)
    del files[MANIFEST]
    if missing := manifest.files.keys() - files:
        raise ArchiveError(f"{archive} is not a complete archive: {min(missing)} is missing.")
    if unknown := files.keys() - manifest.files:
        raise ArchiveError(f"{archive} was edited: its manifest does not list {min(unknown)}. Move that file out.")
    for name, path in files.items():
        if hash_file(path) != manifest.files[name]:
            raise ArchiveError(f"{path} was edited or damaged: it does not match the manifest.")


def require_unused(access: Access) -> None:
    """Raise ArchiveError if the database has tenants, platform audit events or sessions of the service's roles."""
    with connect_at_startup(access.owner) as connection, limiting_wait(connection):
        if schema_version(connection, access.prefix) and connection.execute(IN_USE).fetchone() == (True,):
            raise ArchiveError(NOT_EMPTY.format(connection.info.dbname))
        _require_no_service(access, connection.execute(CONNECTED_ROLES).fetchall())


def _require_no_service(access: Access, connected_roles: Container[tuple[str]]) -> None:
    for role in (f"{access.prefix}_{part}" for part in Part):
        if (role,) in connected_roles:
            raise ArchiveError(
                f"The role {role} is connected to the database. After the restore, a running service would send "
                "cancelled deliveries and delete payloads. Stop `serve`, `worker` and `sweep` on every machine, then "
                "restore again. If you use PgBouncer, also restart it, because it keeps idle connections open."
            )


async def _load(access: Access, archive: Path, manifest: Manifest, account: str, *, allow_violations: bool) -> Restored:
    async with watched(await connect(access.owner, prepare=False), access.owner, access.disk) as connection:
        with CommitWitness(connection) as witness:
            await connection.execute("BEGIN")
            await connection.execute(allow_long_work(min(cells.LOCK_WAIT_MS, LOCK_WAIT_MS)))
            if not await _retry_while_locked(connection, f"DROP SCHEMA IF EXISTS {RESTORE_MARKER}"):
                raise ArchiveError("Another restore into this database is running. Wait for its result.")
            await connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{access.prefix}_owner")))
            skipped = await _replace_tables(connection, archive, manifest)
            report = await run_checks(connection)
            if not report.holds:
                if not allow_violations:
                    raise ArchiveError(
                        f"The archive has {report.counts.total()} violations, the first: {report.violations[0]}. "
                        "To restore it anyway, add --allow-violations."
                    )
                [[advance]] = await (await connection.execute(ADVANCE_SEQUENCES)).fetchall()
                await connection.execute(advance)
            await connection.execute(DROP_FORGED_TIMELINES)
            await connection.execute(RESET_FORGED_TIMELINES)
            await begin_timeline(connection)
            await skip_stream_ids(connection)
            withdrawn = await connection.execute(WITHDRAW_INVITATIONS)
            detail = {
                "takenAtMs": manifest.taken_at_ms,
                "postsealVersion": manifest.postseal_version,
                "sha256": manifest.sha256,
                "violations": report.counts.total(),
                "skipped": len(skipped),
                "withdrawnCodes": withdrawn.rowcount,
            }
            await record_event(connection, tenant=None, account=account, action="database.restore", detail=detail)
            missing_logins = [login async for (login,) in await connection.execute(MISSING_LOGINS)]
            fleet_codes = [name async for (name,) in await connection.execute(VALID_FLEET_CODES)]
            paused = [tenant async for (tenant,) in await connection.execute(PAUSED_TENANTS)]
            # A service may have reconnected during the load.
            _require_no_service(access, await (await connection.execute(CONNECTED_ROLES)).fetchall())
            with reporting_slow_commit():
                witness.require_commit((await connection.execute("COMMIT")).statusmessage)
        return Restored(manifest, connection.info.dbname, missing_logins, fleet_codes, paused, skipped, report)


async def _retry_while_locked(connection: Connection, statement: LiteralString | sql.Composed) -> bool:
    """Return whether a statement got its locks within LOCK_WAIT_MS. Each wait is short, as in `_lock_tables`."""
    deadline_s = time.monotonic() + LOCK_WAIT_MS / 1000
    while time.monotonic() < deadline_s:
        with suppress(errors.LockNotAvailable):
            async with connection.transaction():
                await connection.execute(statement)
            return True
    return False


async def _replace_tables(connection: Connection, archive: Path, manifest: Manifest) -> list[str]:
    """Load the archive's rows, and return the names of its tables and columns that the schema lacks."""
    names: list[str] = [name async for (name,) in await connection.execute(TABLES)]
    tables = sql.SQL(", ").join(sql.Identifier("postseal", name) for name in names)
    if not await _retry_while_locked(connection, sql.SQL("LOCK TABLE {}").format(tables)):
        raise ArchiveError(
            f"Another session is using the database {connection.info.dbname}. Stop the service, then restore again."
        )
    if await (await connection.execute(IN_USE)).fetchone() == (True,):
        raise ArchiveError(NOT_EMPTY.format(connection.info.dbname))
    if missing := set(names) - manifest.rows.keys():
        raise ArchiveError(f"{archive} lacks the table {min(missing)}. {NEEDS_BACKUP}")
    await connection.execute(sql.SQL("TRUNCATE {}").format(tables))

    skipped = [*manifest.rows.keys() - names]
    await connection.execute(UNBIND_LOGINS)
    for name in await sort_tables(connection, names):
        skipped += [f"{name}.{column}" for column in await _load_table(connection, name, archive, manifest)]
    await connection.execute(BIND_LOGINS)

    async for (name,) in await connection.execute(SEQUENCE_NAMES):
        # A rollback undoes `setval` only if the same transaction has restarted the sequence.
        await connection.execute(sql.SQL("ALTER SEQUENCE {} RESTART").format(sql.Identifier(name)))
        if name in manifest.sequences:
            await connection.execute("SELECT setval(%s, %s)", [name, manifest.sequences[name]])
    await connection.execute(sql.SQL("ANALYZE {}").format(tables))
    return sorted(skipped)


async def sort_tables(connection: Connection, names: list[str]) -> list[str]:
    """Order tables so that each follows the tables that it references."""
    order = TopologicalSorter[str]({name: [] for name in names})
    async for name, referenced in await connection.execute(FOREIGN_KEYS):
        order.add(name, referenced)
    return [name for name in order.static_order() if name in names]


async def _load_table(connection: Connection, table: str, archive: Path, manifest: Manifest) -> list[str]:
    """Load a table's rows, and return the names of the archive's columns that the table lacks."""
    columns = [name async for (name,) in await connection.execute(COLUMN_NAMES, [table])]
    chunks = _decompress(archive / f"{table}{ROWS_SUFFIX}", manifest)
    first = next(chunks, b"")
    header, rows = first.partition(b"\n")[0].decode(errors="replace").split("\t"), chain([first], chunks)
    if skipped := {index: name for index, name in enumerate(header) if name not in columns}:
        rows = _skip_columns(rows, skipped)
    statement = sql.SQL("COPY postseal.{} FROM STDIN (HEADER MATCH)").format(sql.Identifier(table))
    async with connection.cursor() as cursor:
        try:
            async with cursor.copy(statement) as copy:
                for chunk in rows:
                    await copy.write(chunk)
        except psycopg.Error as error:
            if connection.broken:
                raise
            if isinstance(error, errors.DiskFull):
                raise ArchiveError("The database's disk is full. Give it more space, then restore again.") from None
            # Omit the server's message, which quotes the row.
            is_unfit = isinstance(error, errors.DataError | errors.IntegrityError | errors.StatementTooComplex)
            problem = "do not fit the table" if is_unfit else "could not be loaded"
            raise ArchiveError(
                f"The rows of {table} {problem} ({type(error).__name__}). See PostgreSQL's log."
            ) from None
        if (count := cursor.rowcount) != manifest.rows[table]:
            problem = f"{count} rows of {table} were loaded, but the manifest says {manifest.rows[table]}"
            raise ArchiveError(f"{problem}. The archive was changed, so use another copy.")
    return list(skipped.values())


def _skip_columns(chunks: Iterable[bytes], indexes: Container[int]) -> Generator[bytes]:
    """Remove values, each with the tab before it. COPY's text format escapes the tabs and line feeds in values."""
    index = 0
    for chunk in chunks:
        kept = bytearray()
        for match in re.finditer(rb"([\t\n]?)[^\t\n]*", chunk):
            if separator := match[1]:
                index = index + 1 if separator == b"\t" else 0
            if index not in indexes:
                kept += match[0]
        yield bytes(kept)


def _decompress(path: Path, manifest: Manifest) -> Generator[bytes]:
    """Yield a file's contents, then check its digest again, because it may have changed since `check_files`."""
    sha256, stream = hashlib.sha256(), zlib.decompressobj(GZIP)
    with _naming_disk_faults(path), path.open("rb") as file, suppress(zlib.error):
        while not stream.eof and (chunk := file.read(CHUNK_BYTES)):
            sha256.update(chunk)
            yield stream.decompress(chunk)
    if not stream.eof or stream.unused_data:
        raise ArchiveError(f"{path} cannot be decompressed.")
    if path.name not in manifest.files or sha256.hexdigest() != manifest.files[path.name].sha256:
        raise ArchiveError(f"{path} was changed during the restore.")
