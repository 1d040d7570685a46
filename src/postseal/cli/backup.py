"""`postseal backup`: write an archive of the database while the service runs."""

from pathlib import Path
from typing import Annotated

from typer import Option, Typer, echo

from postseal.cli.command import Session, command
from postseal.cli.output import print_json, print_record
from postseal.database.access import Access
from postseal.database.embedded import home_of
from postseal.database.postmaster import Home
from postseal.recovery.backup import back_up
from postseal.registry.signer import folder_of
from postseal.settings import Settings
from postseal.worker_service import deployment_key_file

app = Typer()


@command(app, "backup")
def backup(
    session: Session,
    *,
    to: Annotated[Path, Option(metavar="FOLDER", help="The archive: a folder that does not exist yet.")],
) -> None:
    """Write an archive of the database while the service runs. Files with secrets are not in it."""
    archive = to.expanduser().absolute()
    # Without a migration, since a backup is taken before an upgrade.
    with session.access(migrates=False) as access:
        manifest = back_up(access, archive)
        apart = _kept_apart(session.settings, access)
    if session.as_json:
        print_json(
            {
                "archive": str(archive),
                "takenAtMs": manifest.taken_at_ms,
                "schemaVersion": manifest.schema_version,
                "sizeBytes": manifest.size_bytes,
                "sha256": manifest.sha256,
                "rows": manifest.rows,
                "notIncluded": apart,
            }
        )
        return
    print_record(
        {
            "archive": archive,
            "takenAt": manifest.taken_at,
            "schemaVersion": manifest.schema_version,
            "sizeBytes": manifest.size_bytes,
            "sha256": manifest.sha256,
            "rows": sum(manifest.rows.values()),
        }
    )
    echo("These files are not in the archive. Keep copies of them, and the SHA-256, in another place:")
    print_record(apart)


def _kept_apart(settings: Settings, access: Access) -> dict[str, str]:
    """The files that a restored database needs, and that should not lie beside an archive."""
    files = {
        "deploymentKeyFile": deployment_key_file(settings),
        "signingKeysDir": folder_of(settings),
        "rolesFile": access.passfile,
    }
    if settings.database_url is None:
        files["superuserFile"] = Home(home_of(settings)).passfile
    if settings.kinds_dir is not None:
        files["kindsDir"] = Path(settings.kinds_dir)
    return {name: str(file) for name, file in files.items()}
