"""Back up one snapshot of the database to an archive while the service runs.

    <archive>/manifest.json    versions, row counts, and the size and SHA-256 of each file
    <archive>/<table>.copy.gz  one table in COPY's text format, with a header line

The manifest includes its own SHA-256, which detects damage. It detects forgery only if a copy is kept elsewhere.
"""

import fcntl
import gzip
import hashlib
import os
import shutil
import stat
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from pathlib import Path
from typing import Annotated, LiteralString

import msgspec
import psycopg
from msgspec import Meta, Raw, Struct
from psycopg import errors, sql

from postseal.database.access import Access, connect_at_startup
from postseal.database.migrate import pending, schema_version
from postseal.database.postmaster import try_lock
from postseal.database.transaction import IDLE_IN_TRANSACTION_TIMEOUT
from postseal.errors import ArchiveError
from postseal.private_files import sync_folder, write_private
from postseal.process import exit_if_signalled

FORMAT = "postseal-backup/2"
MANIFEST = "manifest.json"
ROWS_SUFFIX = ".copy.gz"
UNFINISHED = ".unfinished"
CHUNK_BYTES = 1 << 20
COMPRESSION = 1  # the fastest level, because signatures and digests hardly compress
LOCK_WAIT_MS = 60_000
YEAR_2100_MS = 4_102_444_800_000


class Head(Struct, frozen=True):
    """The highest event id and transaction id in an audit log, or 0 if it is empty."""

    id: int
    xid: int


class StoredFile(Struct, frozen=True, rename="camel"):
    """The size and digest of a file in an archive."""

    size_bytes: int
    sha256: str


class Manifest(Struct, frozen=True, kw_only=True, rename="camel"):
    """The description of an archive's contents."""

    format: str = FORMAT
    postseal_version: str
    schema_version: int
    server_version: str
    taken_at_ms: Annotated[int, Meta(ge=0, le=YEAR_2100_MS)]
    rows: dict[str, int]  # row count by table
    sequences: dict[str, int]  # last value by PostgreSQL sequence
    audit_head: Head
    platform_audit_head: Head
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
    for path in sorted(archive.rglob("*")):
        mode = path.lstat().st_mode
        if stat.S_ISREG(mode):
            files[path.relative_to(archive).as_posix()] = path
        elif not stat.S_ISDIR(mode):
            raise ArchiveError(f"{path} is not a regular file, so it cannot be part of an archive.")
    return files


def hash_file(path: Path) -> StoredFile:
    """Return a file's size and SHA-256."""
    with path.open("rb") as file:
        return StoredFile(os.fstat(file.fileno()).st_size, hashlib.file_digest(file, "sha256").hexdigest())


TABLES: LiteralString = """
SELECT relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname = 'postseal' AND relkind IN ('r', 'p') AND relname <> 'schema_migrations' ORDER BY relname
"""

SEQUENCES: LiteralString = """
SELECT sequencename, last_value FROM pg_sequences WHERE schemaname = 'postseal' AND last_value IS NOT NULL ORDER BY 1
"""


def back_up(access: Access, archive: Path) -> Manifest:
    """Write an archive to a new folder, which gets its final name only once it is complete.

    Raises ArchiveError, StartupError, OSError, or psycopg.Error if the login cannot read every row.
    """
    if os.path.lexists(archive):
        raise ArchiveError(f"{archive} already exists. Choose another folder.")
    with _unfinished_folder(archive) as folder:
        with ExitStack() as files, _open_snapshot(access) as connection:
            version = schema_version(connection)
            [[taken_at, server]] = connection.execute("SELECT clock_timestamp(), current_setting('server_version')")
            rows = {table: _dump_table(connection, table, folder, files) for (table,) in connection.execute(TABLES)}
            # Sequences ignore the snapshot. Read last, they cannot be behind the rows.
            sequences = dict(connection.execute(SEQUENCES).fetchall())
            audit_head = _audit_head(connection, "audit_events")
            platform_audit_head = _audit_head(connection, "platform_audit_events")
        manifest = Manifest(
            postseal_version=metadata.version("postseal"),
            schema_version=version,
            server_version=server.partition(" ")[0],  # Debian appends its package version
            taken_at_ms=round(taken_at.timestamp() * 1000),
            rows=rows,
            sequences=sequences,
            audit_head=audit_head,
            platform_audit_head=platform_audit_head,
            files={name: hash_file(path) for name, path in list_files(folder).items()},
        )
        write_manifest(folder, manifest)
        folder.rename(archive)
    sync_folder(archive.parent)
    return manifest


def _dump_table(connection: psycopg.Connection, table: str, folder: Path, files: ExitStack) -> int:
    """Write a table's file and return the row count. `files` defers the slow fsync until the snapshot has ended."""
    descriptor = os.open(folder / f"{table}{ROWS_SUFFIX}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    files.callback(os.close, descriptor)
    files.callback(os.fsync, descriptor)
    with (
        os.fdopen(descriptor, "wb", closefd=False) as file,
        gzip.GzipFile("", "wb", COMPRESSION, file, mtime=0) as compressed,
        connection.cursor() as cursor,
    ):
        with cursor.copy(sql.SQL("COPY postseal.{} TO STDOUT (HEADER)").format(sql.Identifier(table))) as copy:
            buffer = bytearray()
            for row in copy:
                buffer += row
                if len(buffer) >= CHUNK_BYTES:
                    exit_if_signalled()
                    compressed.write(buffer)
                    buffer = bytearray()
            compressed.write(buffer)
        return cursor.rowcount


def _audit_head(connection: psycopg.Connection, table: str) -> Head:
    query = sql.SQL("SELECT coalesce(max(id), 0), coalesce(max(xid), '0')::text FROM postseal.{}")
    [[event_id, xid]] = connection.execute(query.format(sql.Identifier(table)))
    return Head(event_id, int(xid))


IS_MEMBER: LiteralString = "SELECT 1 FROM pg_roles WHERE rolname = %s AND pg_has_role(oid, 'MEMBER')"
# With row_security off, a login that cannot see every row gets an error instead of a partial result.
COPY_SETTINGS: LiteralString = f"""
SELECT set_config(name, CASE name WHEN 'lock_timeout' THEN %s WHEN 'row_security' THEN 'off'
    WHEN 'idle_in_transaction_session_timeout' THEN '{IDLE_IN_TRANSACTION_TIMEOUT}' ELSE '0' END, true)
FROM pg_settings WHERE name IN
    ('lock_timeout', 'row_security', 'statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')
"""  # noqa: S608 - a constant


@contextmanager
def _open_snapshot(access: Access) -> Generator[psycopg.Connection]:
    owner = f"{access.prefix}_owner"
    with connect_at_startup(access.owner) as connection:
        connection.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        connection.read_only = True
        # A read-only login, such as a member of pg_read_all_data, cannot switch to the owner's role.
        is_member = connection.execute(IS_MEMBER, [owner]).fetchone()
        while True:
            tables = connection.execute(TABLES).fetchall()
            if not tables:
                raise ArchiveError("The database has no postseal schema, so there is nothing to back up.")
            with connection.transaction():
                if is_member:
                    connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(owner)))
                _lock_tables(connection, [name for (name,) in tables])
                connection.execute(COPY_SETTINGS, [str(LOCK_WAIT_MS)])  # The first SELECT takes the snapshot.
                if connection.execute(TABLES).fetchall() != tables:
                    continue  # A migration added a table, which is not locked.
                pending(connection)
                yield connection
                return


def _lock_tables(connection: psycopg.Connection, tables: list[str]) -> None:
    """Keep migrations from changing the tables. Uses only SET and LOCK, which take no snapshot.

    COPY sees a table's current columns in every snapshot, and a table rewritten after the snapshot looks empty.
    """
    connection.execute(sql.SQL("SET LOCAL lock_timeout = {}; SET LOCAL statement_timeout = 0").format(LOCK_WAIT_MS))
    connection.execute(f"SET LOCAL idle_in_transaction_session_timeout = '{IDLE_IN_TRANSACTION_TIMEOUT}'")
    for table in tables:
        try:
            connection.execute(sql.SQL("LOCK TABLE postseal.{} IN ACCESS SHARE MODE").format(sql.Identifier(table)))
        except (errors.LockNotAvailable, errors.DeadlockDetected, errors.UndefinedTable):
            raise ArchiveError(f"The table {table} is locked, probably by a migration. Try again later.") from None


@contextmanager
def _unfinished_folder(archive: Path) -> Generator[Path]:
    """Create and lock `<archive>.unfinished`. Remove it if the block fails."""
    folder = archive.with_name(archive.name + UNFINISHED)
    folder.mkdir(mode=0o700, exist_ok=True)
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if os.fstat(lock).st_uid != os.geteuid() or os.fstat(lock).st_mode & 0o022:
            raise ArchiveError(f"Other accounts can write to {folder}. Remove it, or choose another folder.")
        # Another backup may have finished and renamed the folder since we opened it.
        if not try_lock(lock, fcntl.LOCK_EX) or not _is_same_file(folder, lock):
            raise ArchiveError(f"Another backup is writing to {folder}. Wait until it ends.")
        _remove_leftovers(folder)
        try:
            yield folder
        except BaseException:
            shutil.rmtree(folder)
            raise
    finally:
        os.close(lock)


def _is_same_file(folder: Path, descriptor: int) -> bool:
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), folder.stat(follow_symlinks=False))
    return False


def _remove_leftovers(folder: Path) -> None:
    """Remove the files of a killed backup. Raises ArchiveError if the folder contains anything else."""
    files = sorted(folder.iterdir())
    others = [file.name for file in files if file.name != MANIFEST and not file.name.endswith(ROWS_SUFFIX)]
    if others:
        raise ArchiveError(f"{folder} holds {others[0]}, which does not belong to a backup. Move it away.")
    for file in files:
        file.unlink()
