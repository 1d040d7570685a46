"""`postseal credential`: create, list, revoke."""

from typing import Annotated, Literal

from typer import Argument, BadParameter, Option, Typer, echo

from postseal.admin import credentials
from postseal.cli.arguments import Everything, ProjectNames, TenantName, Yes
from postseal.cli.command import Session, command
from postseal.cli.failures import confirm
from postseal.cli.output import print_json, print_record, print_table, record
from postseal.identity.verified import Role
from postseal.postgres.database import Part

app = Typer()


@command(app, "create")
def create(
    session: Session,
    tenant: TenantName,
    project: ProjectNames,
    role: Annotated[Literal["consumer", "sender", "operator"], Option(help="What it is for.", show_default=False)],
    *,
    account: Annotated[str | None, Option(metavar="ACCOUNT", help="Whom the audit names; by default the role.")] = None,
) -> None:
    """Make a credential; it is shown this once."""
    issued = session.transact(
        lambda connection: credentials.create(
            connection,
            session.actor,
            tenant,
            role=Role(role),
            projects=project,
            lifetime_s=session.settings.credential_lifetime_s,
            account=account,
        )
    )
    if session.as_json:
        print_json(record(issued))
    else:
        print_record(record(issued))


@command(app, "list")
def list_all(
    session: Session,
    tenant: TenantName,
    *,
    device: Annotated[str | None, Option(metavar="DEVICE", help="Only the credentials of this device.")] = None,
) -> None:
    """Show the credentials of a tenant, devices' included."""
    found = session.transact(lambda connection: credentials.list_of_tenant(connection, tenant, device))
    rows = [record(row) for row in found]
    if session.as_json:
        print_json({"tenant": tenant, "credentials": rows})
    else:
        columns = ("credentialId", "role", "account", "device", "projects", "state", "createdAtMs", "expiresAtMs")
        print_table(rows, columns)


@command(app, "revoke")
def revoke(
    session: Session,
    tenant: TenantName,
    credential_id: Annotated[str | None, Argument(metavar="ID", help="Its id.", show_default=False)] = None,
    *,
    everything: Everything = False,
    role: Annotated[Role | None, Option(help="Only those of this role.")] = None,
    project: Annotated[str | None, Option(metavar="PROJECT", help="Only those for this project.")] = None,
    device: Annotated[str | None, Option(metavar="DEVICE", help="Only those of this device.")] = None,
    yes: Yes = False,
) -> None:
    """Revoke credentials; a running service notices within seconds."""
    if (credential_id is None) is not everything or (credential_id and (role, project, device) != (None, None, None)):
        raise BadParameter("name one credential, or add --all; filters require --all")
    if credential_id is not None:
        session.transact(lambda connection: credentials.revoke(connection, session.actor, tenant, credential_id))
        if session.as_json:
            print_json({"tenant": tenant, "credentialId": credential_id})
        else:
            echo("credential revoked")
        return
    if not yes:
        confirm(f"Revoke all matching credentials of tenant {tenant}?")
    number = session.run(
        Part.ADMIN,
        lambda database: credentials.revoke_all(
            database, session.actor, tenant, role=role, project=project, device=device
        ),
    )
    if session.as_json:
        print_json({"tenant": tenant, "revoked": number})
    else:
        echo(f"{number} revoked")
