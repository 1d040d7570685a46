"""`postseal dead-letter`: list, redrive, dismiss."""

from typing import Annotated

from typer import BadParameter, Option, Typer, echo

from postseal.admin import dead_letters
from postseal.admin.dead_letters import MAX_COUNTED
from postseal.cli.arguments import (
    Everything,
    OfDestination,
    Since,
    SomeDelivery,
    SomeProject,
    SomeTenant,
    Until,
    WithCode,
    Yes,
    one_of,
)
from postseal.cli.command import Session, command
from postseal.cli.failures import is_confirmed
from postseal.cli.output import at_least, print_json, print_table, record
from postseal.database.pool import Connection, Part
from postseal.delivery.dead_letters import MAX_PAGE_ROWS, DeadFilter, DeadLetter, Position
from postseal.delivery.destinations import scope_of
from postseal.settings import MAX_ATTEMPTS

COLUMNS = ("delivery", "destination", "sequence", "code", "attempt", "sealedAtMs", "settledAtMs")

app = Typer()


def parse_position(text: str) -> Position:
    """What a page told as `next`."""
    try:
        return Position.read(text)
    except ValueError as error:
        raise BadParameter(str(error)) from None


@command(app, "list")
def list_page(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    *,
    destination: OfDestination = None,
    code: WithCode = None,
    since: Since = None,
    until: Until = None,
    after: Annotated[
        Position | None,
        Option(metavar="NEXT", parser=parse_position, help="Where the page before ended.", show_default=False),
    ] = None,
    limit: Annotated[int, Option(min=1, max=MAX_PAGE_ROWS, help="How many at most.")] = MAX_PAGE_ROWS,
) -> None:
    """Show dead letters, project by project. The earliest given up comes first."""
    scope, wanted = scope_of(tenant, project), DeadFilter(destination, code, since, until)

    async def act(connection: Connection) -> tuple[list[DeadLetter], int]:
        found = await dead_letters.page(connection, scope, wanted, after=after, rows=limit)
        return found, await dead_letters.count(connection, scope, wanted)

    found, count = session.transact(act)
    following = str(found[-1].position) if len(found) == limit else None
    rows = [record(row) | {"eventIdentity": row.event_identity.hex()} for row in found]
    for row in rows:
        del row["position"]
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "count": count, "deadLetters": rows, "next": following})
    else:
        print_table(rows, COLUMNS if project else ("tenant", "project", *COLUMNS))
        if following is not None and count > len(rows):
            echo(f"{at_least(count, MAX_COUNTED)} in all; go on with --after {following}")


@command(app, "redrive")
def redrive(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    delivery: SomeDelivery = None,
    *,
    everything: Everything = False,
    destination: OfDestination = None,
    code: WithCode = None,
    since: Since = None,
    until: Until = None,
    budget: Annotated[
        int | None,
        Option(
            min=1, max=MAX_ATTEMPTS, help="Further attempts; by default as many as a new delivery.", show_default=False
        ),
    ] = None,
    yes: Yes = False,
) -> None:
    """Send one dead letter again, or all that the options choose."""
    attempts, wanted = budget or session.settings.attempt_limit, DeadFilter(destination, code, since, until)
    if one := one_of(tenant, project, delivery, everything=everything, is_filtered=wanted != DeadFilter()):
        session.transact(lambda connection: dead_letters.redrive(connection, session.actor, *one, budget=attempts))
        number = 1
    elif not (yes or _is_confirmed(session, "Redrive", tenant, project, wanted)):
        number = 0
    else:
        scope = scope_of(tenant, project)
        number = session.run(
            Part.ADMIN,
            lambda database: dead_letters.redrive_all(database, session.actor, scope, wanted, budget=attempts),
        )
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "redriven": number})
    else:
        echo(f"{number} redriven")


@command(app, "dismiss")
def dismiss(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    delivery: SomeDelivery = None,
    *,
    everything: Everything = False,
    destination: OfDestination = None,
    code: WithCode = None,
    since: Since = None,
    until: Until = None,
    yes: Yes = False,
) -> None:
    """Cancel dead letters that nobody wants any more. They leave the list."""
    wanted = DeadFilter(destination, code, since, until)
    if one := one_of(tenant, project, delivery, everything=everything, is_filtered=wanted != DeadFilter()):
        session.transact(lambda connection: dead_letters.dismiss(connection, session.actor, *one))
        number = 1
    elif not (yes or _is_confirmed(session, "Dismiss", tenant, project, wanted)):
        number = 0
    else:
        scope = scope_of(tenant, project)
        number = session.run(
            Part.ADMIN, lambda database: dead_letters.dismiss_all(database, session.actor, scope, wanted)
        )
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "dismissed": number})
    else:
        echo(f"{number} dismissed")


def _is_confirmed(session: Session, verb: str, tenant: str | None, project: str | None, wanted: DeadFilter) -> bool:
    scope = scope_of(tenant, project)
    count = session.transact(lambda connection: dead_letters.count(connection, scope, wanted))
    return is_confirmed(count, f"{verb} {at_least(count, MAX_COUNTED)} dead letters?")
