"""`postseal intent`: list, cancel."""

from typing import Annotated

from typer import Option, Typer, echo

from postseal.admin import deliveries
from postseal.cli.arguments import OfDestination, SomeProject, SomeTenant, WithCode, Yes
from postseal.cli.command import Session, command
from postseal.cli.failures import is_confirmed
from postseal.cli.output import print_json, print_table, record
from postseal.database.pool import Part
from postseal.delivery.destinations import scope_of

MAX_INTENTS = 1_000
"""Of one list."""
COLUMNS = ("delivery", "destination", "code", "tries", "createdAtMs", "dueAtMs", "detail")

app = Typer()


@command(app, "list")
def list_unsealed(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    *,
    destination: OfDestination = None,
    code: WithCode = None,
    limit: Annotated[int, Option(min=1, max=MAX_INTENTS, help="How many at most.")] = 100,
) -> None:
    """List unsigned intents, oldest first. Those without `dueAt` are not tried again."""
    scope = scope_of(tenant, project, destination)
    found = session.transact(lambda connection: deliveries.list_intents(connection, scope, code=code, limit=limit))
    rows = [record(row) for row in found]
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "intents": rows})
    else:
        print_table(rows, COLUMNS if project else ("tenant", "project", *COLUMNS))


@command(app, "cancel")
def cancel(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    *,
    destination: OfDestination = None,
    code: WithCode = None,
    yes: Yes = False,
) -> None:
    """Remove intents, so that they are never sealed. `delivery cancel` removes a single one."""
    scope = scope_of(tenant, project, destination)
    if not yes:
        counted = session.transact(lambda connection: deliveries.count_intents(connection, scope, code=code))
        count = sum(number for _, _, number in counted)
        yes = is_confirmed(count, f"Remove {count} intents?")
    number = 0
    if yes:
        number = session.run(
            Part.ADMIN, lambda database: deliveries.cancel_intents(database, session.actor, scope, code=code)
        )
    if session.as_json:
        print_json({"cancelled": number})
    else:
        echo(f"{number} cancelled")
