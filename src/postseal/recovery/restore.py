"""Restore: the rows of an archive become those of an unused database, all of them or none.

1. The archive is complete, unchanged, and of this release's schema version.
2. The database is unused; migrations make its schema and roles.
3. One transaction loads all rows, verifies them, and writes the act `database.restore` into the platform's audit trail.

Nothing in an archive is executed. Until the commit nobody sees any of it, so a restore that fails or is killed leaves
an unused database.
"""

from dataclasses import dataclass
from pathlib import Path

from msgspec import to_builtins

from postseal.admin.actor import Actor
from postseal.database.access import Access
from postseal.database.migrate import migrations
from postseal.database.recovery import RESTORED, go_on_behind_trail
from postseal.database.tables import (
    analyze,
    load,
    loading_order,
    missing_logins,
    replacing_all_rows,
    require_unused,
    set_sequences,
)
from postseal.database.timelines import begin_timeline
from postseal.database.transaction import Connection
from postseal.errors import ArchiveError
from postseal.process import run_until_signal
from postseal.recovery.archive import ROWS_SUFFIX, Manifest, read_manifest, require_whole, rows_of
from postseal.recovery.verify import Report, Signatures, no_progress, prove


@dataclass(frozen=True, slots=True)
class Restored:
    """What was restored, and where."""

    manifest: Manifest
    database: str
    missing_logins: list[str]
    """Logins of applications that may enqueue, and that this server does not have."""
    report: Report
    """What `verify` found. Its violations were in the database that was backed up."""


def restore(
    access: Access, archive: Path, actor: Actor, *, sha256: str | None = None, despite_breaches: bool = False
) -> Restored:
    """Restore an archive into the unused database of `access`.

    `sha256` is the digest that `backup` printed: an archive with another one is refused. An archive that violates an
    invariant is refused too, unless `despite_breaches` is set. Raises ArchiveError and StartupError with one line,
    psycopg.Error where the login lacks a right, Unavailable where the commit is not certain, and OSError.
    """
    manifest = read_manifest(archive)
    if sha256 is not None and sha256 != manifest.sha256:
        raise ArchiveError(f"{archive} has the SHA-256 {manifest.sha256}, not the given one. It is another archive.")
    _require_schema_version(archive, manifest)
    require_whole(archive, manifest)
    require_unused(access.owner)
    access.migrate()
    return run_until_signal(_replace_rows(access, archive, manifest, actor, despite_breaches=despite_breaches))


def _require_schema_version(archive: Path, manifest: Manifest) -> None:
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


async def _replace_rows(
    access: Access, archive: Path, manifest: Manifest, actor: Actor, *, despite_breaches: bool
) -> Restored:
    async with replacing_all_rows(access.owner, access.prefix) as connection:
        tables = await loading_order(connection)
        if unknown := sorted(manifest.rows.keys() ^ set(tables)):
            raise ArchiveError(f"{archive} and this release's schema differ in the table {unknown[0]}.")
        for table in tables:
            rows = await load(connection, table, rows_of(archive, f"{table}{ROWS_SUFFIX}", manifest))
            if rows != manifest.rows[table]:
                raise ArchiveError(f"{rows} rows of {table} were loaded, the manifest says {manifest.rows[table]}.")
        await set_sequences(connection, manifest.sequences)
        await analyze(connection)
        report = await prove(connection, Signatures.ALL, no_progress)
        if not (report.holds or despite_breaches):
            raise ArchiveError(
                f"The backed up database has {report.counts.total()} violations, the first: {report.breaches[0]}. "
                "To restore it as it is, add --despite-breaches."
            )
        await _write_act(connection, manifest, report, actor)
        return Restored(manifest, connection.info.dbname, await missing_logins(connection), report)


async def _write_act(connection: Connection, manifest: Manifest, report: Report, actor: Actor) -> None:
    if not report.holds:
        await go_on_behind_trail(connection)
    await begin_timeline(connection)
    await actor.acted_on_platform(
        connection,
        RESTORED,
        takenAtMs=manifest.taken_at_ms,
        postsealVersion=manifest.postseal_version,
        auditHead=to_builtins(manifest.audit_head),
        breaches=report.counts.total(),
    )
