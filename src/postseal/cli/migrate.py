"""`postseal migrate`: bring the database up to date."""

from typing import Annotated

from typer import Option, Typer, echo

from postseal.cli.command import Session, command
from postseal.cli.output import print_json
from postseal.database.access import Access, connect_at_startup
from postseal.database.deployment_key import migrate_fingerprint
from postseal.database.embedded import home_of, make_data_folder
from postseal.database.migrate import Migration, pending
from postseal.delivery.push.secrets import load_deployment_key
from postseal.settings import Settings
from postseal.worker_service import deployment_key_file

app = Typer()


@command(app, "migrate")
def migrate(
    session: Session,
    *,
    plan: Annotated[bool, Option("--plan", help="Only show what would be applied.")] = False,
    new_passwords: Annotated[
        bool, Option("--new-passwords", help="Give the service's roles new passwords; the old ones end at once.")
    ] = False,
    new_deployment_key: Annotated[
        bool,
        Option("--new-deployment-key", help="Replace a lost deployment key. Push destinations then need new secrets."),
    ] = False,
) -> None:
    """Bring the database up to date, as its owner; an embedded one is whenever it is opened."""
    with session.access() as access:
        migrations = _pending(access) if plan else _apply(session.settings, access, new_passwords=new_passwords)
        if not plan:
            # After migrating: if the roles belong to another machine, the deployment's key is there too.
            _prepare_key(session.settings, access, is_new=new_deployment_key)
    if new_deployment_key and not plan:
        session.transact(lambda connection: session.actor.acted_on_platform(connection, "deployment-key.replace"))
    names = [migration.name for migration in migrations]
    if session.as_json:
        indexes = [index for migration in migrations for index in migration.indexes]
        print_json({"pending": names, "indexes": indexes} if plan else {"applied": names})
        return
    for migration in migrations:
        builds = f": builds {', '.join(migration.indexes)}, which may take long" if migration.indexes else ""
        echo(f"would apply {migration.name}{builds}" if plan else f"applied {migration.name}")
    if not migrations:
        echo("the database is up to date")
    if new_deployment_key and not plan:
        echo(
            f"The deployment key is now {deployment_key_file(session.settings)}. Copy it to the other machines, "
            "then run `postseal destination rotate-secret` for each push destination."
        )


def _pending(access: Access) -> list[Migration]:
    with connect_at_startup(access.owner) as connection:
        return pending(connection)


def _apply(settings: Settings, access: Access, *, new_passwords: bool) -> list[Migration]:
    """What was applied. The files that only this deployment has are made with it, where they are missing."""
    make_data_folder(home_of(settings))
    for file in (access.passfile, deployment_key_file(settings)):
        file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    return access.migrate(new_passwords=new_passwords)


def _prepare_key(settings: Settings, access: Access, *, is_new: bool) -> None:
    """Create or check the deployment key. An existing file is never overwritten."""
    file = deployment_key_file(settings)
    replacement = load_deployment_key(file, make=True).fingerprint if is_new else None
    with connect_at_startup(access.owner) as owner:
        fingerprint = migrate_fingerprint(owner, access.prefix, replacement=replacement)
    load_deployment_key(file, make=True, fingerprint=fingerprint)
