"""Restore an archive into an unused database.

The schema comes from this release's migrations, so nothing in an archive is executed. One transaction loads and
verifies all rows, so a failed or killed restore leaves the database unused.
"""

import gzip
import hashlib
import io
import stat
import zlib
from collections.abc import Generator
from dataclasses import dataclass
from graphlib import TopologicalSorter
from pathlib import Path
from typing import BinaryIO, LiteralString

import msgspec
from psycopg import errors, sql

from postseal.database.access import Access, connect_at_startup
from postseal.database.migrate import migrations, schema_version
from postseal.database.pool import connect
from postseal.database.transaction import CommitWitness, Connection
from postseal.delivery.failover import begin_timeline
from postseal.errors import ArchiveError
from postseal.process import run_until_signal
from postseal.recovery.backup import (
    CHUNK_BYTES,
    COPY_SETTINGS,
    FORMAT,
    LOCK_WAIT_MS,
    MANIFEST,
    ROWS_SUFFIX,
    TABLES,
    Manifest,
    ManifestFile,
    StoredFile,
    hash_file,
    list_files,
)
from postseal.recovery.verify import SCAN_SETTINGS, Report, run_checks
from postseal.registry.operation import record_event

MAX_MANIFEST_BYTES = 16 * 1024 * 1024
NOT_EMPTY = "The database {} is not empty. Restore into a new one."

IN_USE: LiteralString = """
SELECT EXISTS (SELECT FROM postseal.tenants) OR EXISTS (SELECT FROM postseal.platform_audit_events)
"""

FOREIGN_KEYS: LiteralString = """
SELECT t.relname, r.relname FROM pg_constraint c
JOIN pg_class t ON t.oid = c.conrelid JOIN pg_class r ON r.oid = c.confrelid
WHERE c.contype = 'f' AND c.connamespace = 'postseal'::regnamespace
"""

MISSING_LOGINS: LiteralString = """
SELECT DISTINCT login FROM postseal.enqueue_logins
WHERE NOT EXISTS (SELECT FROM pg_roles WHERE rolname = login) ORDER BY login
"""

ADVANCE_AUDIT_ID: LiteralString = """
SELECT setval('platform_audit_events_id_seq', greatest(nextval('platform_audit_events_id_seq'), max(id)))
FROM platform_audit_events
"""


@dataclass(frozen=True, slots=True)
class Restored:
    """The result of a restore."""

    manifest: Manifest
    database: str
    missing_logins: list[str]  # application logins that may enqueue but do not exist on this server
    report: Report


def restore(
    access: Access, archive: Path, account: str, *, sha256: str | None = None, allow_violations: bool = False
) -> Restored:
    """Restore an archive, and audit the restore as an action of `account`.

    Raises ArchiveError if the database is in use, or if the archive is damaged, does not match `sha256`, or violates an
    invariant without `allow_violations`. Raises Unavailable if the outcome of the commit is unknown.
    """
    manifest = read_manifest(archive)
    if sha256 is not None and sha256 != manifest.sha256:
        raise ArchiveError(f"{archive} has the SHA-256 {manifest.sha256}, not the given one. It is another archive.")
    _require_compatible(archive, manifest)
    check_files(archive, manifest)
    require_unused(access.owner)
    access.migrate()
    return run_until_signal(_load(access, archive, manifest, account, allow_violations=allow_violations))


def read_manifest(archive: Path) -> Manifest:
    """Read an archive's manifest and check its digest. Raises ArchiveError or OSError."""
    path = archive / MANIFEST
    try:
        if not stat.S_ISREG(path.stat().st_mode):  # opening a pipe would block forever
            raise ArchiveError(f"{path} is not a regular file, so it cannot be part of an archive.")
        with path.open("rb") as file:
            contents = msgspec.json.decode(file.read(MAX_MANIFEST_BYTES), type=ManifestFile)
        if hashlib.sha256(contents.manifest).hexdigest() != contents.sha256:
            raise ArchiveError(f"{path} was edited or damaged: its SHA-256 does not match.")
        return msgspec.json.decode(contents.manifest, type=Manifest)
    except FileNotFoundError:
        raise ArchiveError(f"{archive} is not a complete archive: it has no {MANIFEST}.") from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise ArchiveError(f"{path} cannot be read: it is truncated, edited, or from another release.") from None


def _require_compatible(archive: Path, manifest: Manifest) -> None:
    # Check the format first: schema versions were numbered differently in format 1.
    if manifest.format != FORMAT:
        raise ArchiveError(
            f"{archive} has the format {manifest.format}, but this release reads only {FORMAT}. "
            "Restore it with the build of postseal that wrote it."
        )
    ours, theirs = migrations()[-1].version, manifest.schema_version
    if theirs < ours:
        raise ArchiveError(
            f"{archive} has schema version {theirs}, older than this release's {ours}. Restore it with postseal "
            f"{manifest.postseal_version}, then upgrade and run `postseal migrate`."
        )
    if theirs > ours:
        raise ArchiveError(
            f"{archive} has schema version {theirs}, newer than this release's {ours}. Upgrade postseal first."
        )


def check_files(archive: Path, manifest: Manifest) -> None:
    """Raise ArchiveError unless the archive's files match its manifest exactly."""
    files = list_files(archive)
    del files[MANIFEST]
    if missing := manifest.files.keys() - files:
        raise ArchiveError(f"{archive} is not a complete archive: {min(missing)} is missing.")
    if unknown := files.keys() - manifest.files:
        raise ArchiveError(f"{archive} was edited: its manifest does not list {min(unknown)}.")
    for name, path in files.items():
        if hash_file(path) != manifest.files[name]:
            raise ArchiveError(f"{path} was edited or damaged: it does not match the manifest.")


def require_unused(conninfo: str) -> None:
    """Raise ArchiveError if the database has tenants or platform audit events."""
    with connect_at_startup(conninfo) as connection:
        if schema_version(connection) and connection.execute(IN_USE).fetchone() == (True,):
            raise ArchiveError(NOT_EMPTY.format(connection.info.dbname))


async def _load(access: Access, archive: Path, manifest: Manifest, account: str, *, allow_violations: bool) -> Restored:
    async with await connect(access.owner, prepare=False) as connection:
        with CommitWitness(connection) as witness:
            await connection.execute("BEGIN")
            await connection.execute(SCAN_SETTINGS)
            await connection.execute(COPY_SETTINGS, [str(LOCK_WAIT_MS)])
            await connection.execute(sql.SQL("SET LOCAL ROLE {}").format(sql.Identifier(f"{access.prefix}_owner")))
            await _replace_tables(connection, archive, manifest)
            report = await run_checks(connection)
            if not report.holds:
                if not allow_violations:
                    raise ArchiveError(
                        f"The archive has {report.counts.total()} violations, the first: {report.violations[0]}. "
                        "To restore it anyway, add --allow-violations."
                    )
                # The id sequence may be behind, which would make the audit event below fail.
                await connection.execute(ADVANCE_AUDIT_ID)
            await begin_timeline(connection)
            detail = {
                "takenAtMs": manifest.taken_at_ms,
                "postsealVersion": manifest.postseal_version,
                "auditHead": msgspec.to_builtins(manifest.audit_head),
                "violations": report.counts.total(),
            }
            await record_event(connection, tenant=None, account=account, action="database.restore", detail=detail)
            missing_logins = [login async for (login,) in await connection.execute(MISSING_LOGINS)]
            witness.require_commit((await connection.execute("COMMIT")).statusmessage)
        return Restored(manifest, connection.info.dbname, missing_logins, report)


async def _replace_tables(connection: Connection, archive: Path, manifest: Manifest) -> None:
    names: list[str] = [name async for (name,) in await connection.execute(TABLES)]
    tables = sql.SQL(", ").join(sql.Identifier("postseal", name) for name in names)
    try:
        await connection.execute(sql.SQL("LOCK TABLE {}").format(tables))
    except errors.LockNotAvailable:
        raise ArchiveError(
            f"Another session is using the database {connection.info.dbname}. Stop the service, then restore again."
        ) from None
    if await (await connection.execute(IN_USE)).fetchone() == (True,):
        raise ArchiveError(NOT_EMPTY.format(connection.info.dbname))
    if different := manifest.rows.keys() ^ set(names):
        raise ArchiveError(f"{archive} and this release's schema differ in the table {min(different)}.")
    await connection.execute(sql.SQL("TRUNCATE {}").format(tables))

    order = TopologicalSorter[str]({name: [] for name in names})
    async for name, referenced in await connection.execute(FOREIGN_KEYS):
        order.add(name, referenced)
    for name in order.static_order():
        await _load_table(connection, name, archive, manifest)

    async for (name,) in await connection.execute(
        "SELECT sequencename FROM pg_sequences WHERE schemaname = 'postseal'"
    ):
        if name in manifest.sequences:
            await connection.execute(
                "SELECT setval(format('postseal.%%I', %s::text)::regclass, %s)", [name, manifest.sequences[name]]
            )
    await connection.execute(sql.SQL("ANALYZE {}").format(tables))


async def _load_table(connection: Connection, table: str, archive: Path, manifest: Manifest) -> None:
    statement = sql.SQL("COPY postseal.{} FROM STDIN (HEADER MATCH)").format(sql.Identifier(table))
    async with connection.cursor() as cursor:
        try:
            async with cursor.copy(statement) as copy:
                for chunk in _decompress(archive / f"{table}{ROWS_SUFFIX}", manifest):
                    await copy.write(chunk)
        except (errors.DataError, errors.IntegrityError) as error:
            # Omit the server's message, which quotes the row.
            raise ArchiveError(f"The rows of {table} do not fit the table ({type(error).__name__}).") from None
        if (count := cursor.rowcount) != manifest.rows[table]:
            raise ArchiveError(f"{count} rows of {table} were loaded, but the manifest says {manifest.rows[table]}.")


def _decompress(path: Path, manifest: Manifest) -> Generator[bytes]:
    """Yield a file's contents, then check its digest again, because it may have changed since `check_files`."""
    with path.open("rb") as file:
        reader = _HashingReader(file)
        try:
            with gzip.GzipFile(fileobj=reader) as rows:
                while chunk := rows.read(CHUNK_BYTES):
                    yield chunk
        except (EOFError, gzip.BadGzipFile, zlib.error):
            raise ArchiveError(f"{path} cannot be decompressed.") from None
        if StoredFile(file.tell(), reader.sha256.hexdigest()) != manifest.files.get(path.name):
            raise ArchiveError(f"{path} was changed during the restore.")


class _HashingReader(io.RawIOBase):
    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.sha256 = hashlib.sha256()

    def read(self, size: int = -1) -> bytes:
        chunk = self._file.read(size)
        self.sha256.update(chunk)
        return chunk
