"""`postseal restore`: load an archive into an unused database.

Exit code 3: the archive was restored, and violates invariants.
"""

from pathlib import Path
from typing import Annotated

from typer import Exit, Option, Typer, echo

from postseal.cli.command import Session, command
from postseal.cli.output import print_json, print_record
from postseal.cli.verify import of_report, print_report
from postseal.recovery.restore import Restored
from postseal.recovery.restore import restore as restore_archive

RESTORED_WITH_BREACHES = 3

app = Typer()


@command(app, "restore")
def restore(
    session: Session,
    *,
    archive: Annotated[Path, Option("--from", metavar="FOLDER", help="The archive that `backup` wrote.")],
    sha256: Annotated[str | None, Option(help="The SHA-256 that `backup` printed. Refuse any other archive.")] = None,
    despite_breaches: Annotated[
        bool, Option("--despite-breaches", help="Restore even if `verify` finds violations. The exit code is then 3.")
    ] = False,
) -> None:
    """Restore an archive into an unused database and verify it. All rows are restored or none."""
    # `restore` migrates the database itself, after it has checked that nobody uses it.
    with session.access(migrates=False) as access:
        restored = restore_archive(
            access,
            archive.expanduser().absolute(),
            session.actor,
            sha256=sha256,
            despite_breaches=despite_breaches,
        )
    _print(session, restored)
    if not restored.report.holds:
        raise Exit(RESTORED_WITH_BREACHES)


def _print(session: Session, restored: Restored) -> None:
    manifest, proved = restored.manifest, of_report(restored.report)
    if session.as_json:
        print_json(
            {
                "database": restored.database,
                "takenAtMs": manifest.taken_at_ms,
                "schemaVersion": manifest.schema_version,
                "rows": manifest.rows,
                "missingLogins": restored.missing_logins,
                **{name: proved[name] for name in ("holds", "counts", "breaches")},
            }
        )
        return
    print_record(
        {
            "database": restored.database,
            "takenAt": manifest.taken_at,
            "schemaVersion": manifest.schema_version,
            "rows": sum(manifest.rows.values()),
            "missingLogins": restored.missing_logins,
        }
    )
    echo("Later changes are not in the archive. `postseal recover` shows what waits and what is missing.")
    echo("Repeat later legal holds and revocations before you run `postseal serve`, which deletes expired payloads.")
    if not restored.report.holds:
        echo("The backed up database had these violations:")
        print_report(restored.report)
