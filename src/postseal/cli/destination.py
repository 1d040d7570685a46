"""`postseal destination`: create, list, change, disable, enable, delete, test, rotate-secret, skip."""

from collections.abc import Awaitable, Callable
from typing import Annotated, Literal

from typer import Argument, BadParameter, Option, Typer, echo

from postseal.admin import destinations
from postseal.admin.actor import Actor
from postseal.admin.destinations import CreatedDestination, Secrets
from postseal.admin.secrets import MAX_OVERLAP_S, Schemes, ShownSecret, schemes_of
from postseal.cli.arguments import (
    OfDestination,
    ProjectName,
    SomeProject,
    SomeTenant,
    TenantName,
    Yes,
)
from postseal.cli.command import Session, command
from postseal.cli.failures import confirm, fail
from postseal.cli.output import print_json, print_record, print_table, record
from postseal.database.deployment_key import read_fingerprint
from postseal.database.pool import Connection, Database, Part
from postseal.delivery.destinations import FIRST, Destination, Scope, Standing, scope_of
from postseal.outbound.probing import probe
from postseal.rules.delivery import AttemptResult, Code
from postseal.settings import SECONDS_AN_HOUR
from postseal.worker_service import deployment_key, http_sender

DestinationName = Annotated[str, Argument(metavar="DESTINATION", help="The destination.", show_default=False)]
MaxPending = Annotated[
    int | None, Option(min=1, max=100_000_000, help="How many deliveries may be pending.", show_default=False)
]
DEFAULT_OVERLAP_HOURS = 24
PAGE_ROWS = 1_000
COLUMNS = (
    "destination",
    "mode",
    "state",
    "pending",
    "maxPending",
    "failingSinceMs",
    "lastCode",
    "lastSuccessAtMs",
    "pausedUntilMs",
    "nextDueAtMs",
    "url",
)

app = Typer()


@command(app, "create")
def create(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
    *,
    mode: Annotated[Literal["push", "pull"], Option(help="Pushed to, or pulled from by the device of that id.")],
    url: Annotated[str | None, Option(metavar="URL", help="Where deliveries are pushed to.")] = None,
    scheme: Annotated[
        Schemes | None, Option(help="How requests are signed: a shared secret (v1, the default), a key pair (v1a).")
    ] = None,
    max_pending: MaxPending = None,
) -> None:
    """Make a destination. What its receiver verifies requests with is shown this once."""
    settings, actor, room = session.settings, session.actor, max_pending or session.settings.max_pending
    if mode == "pull" and (url is not None or scheme is not None):
        raise BadParameter("a destination in mode pull has neither --url nor --scheme: leave them out")
    if mode == "push" and url is None:
        raise BadParameter("a destination in mode push needs --url")

    async def act(connection: Connection) -> CreatedDestination:
        names = (connection, actor, tenant, project, destination)
        if url is None:
            return await destinations.create_pull(*names, max_pending=room)
        secrets = Secrets(deployment_key(settings, await read_fingerprint(connection)), settings.allow_http)
        return await destinations.create_push(
            *names, url=url, schemes=schemes_of(scheme), max_pending=room, secrets=secrets
        )

    made = session.transact(act)
    document = record(made) | {"secrets": [record(secret) for secret in made.secrets]}
    if session.as_json:
        print_json(document)
    else:
        print_record(document | {"secrets": [secret.receiver for secret in made.secrets]})


@command(app, "list")
def list_all(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    *,
    destination: OfDestination = None,
    state: Annotated[
        Standing | None,
        Option(help="Only those that fail or are paused, or those that are disabled."),
    ] = None,
) -> None:
    """Show destinations, and how they fare."""
    scope = scope_of(tenant, project, destination)
    rows = [record(row) for row in session.run(Part.ADMIN, lambda database: _all(database, scope, state))]
    if session.as_json:
        print_json({"tenant": tenant, "destinations": rows})
    else:
        shown = [row | {"state": _state(row["disabledReason"])} for row in rows]
        print_table(shown, COLUMNS if project else ("tenant", "project", *COLUMNS))


@command(app, "change")
def change(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
    *,
    url: Annotated[
        str | None, Option(metavar="URL", help="Where deliveries are pushed to.", show_default=False)
    ] = None,
    max_pending: MaxPending = None,
) -> None:
    """Give a destination another URL, or other room. Its secrets and its mail stay."""
    if url is None and max_pending is None:
        raise BadParameter("say what is to be changed: --url, --max-pending")

    async def act(connection: Connection) -> Destination:
        return await destinations.change(
            connection,
            session.actor,
            tenant,
            project,
            destination,
            url=url,
            max_pending=max_pending,
            allow_http=session.settings.allow_http,
        )

    changed = session.transact(act)
    document = {
        "tenant": tenant,
        "project": project,
        "destination": destination,
        "mode": changed.mode,
        "url": changed.url,
        "maxPending": changed.max_pending,
    }
    if session.as_json:
        print_json(document)
    else:
        print_record(document)


@command(app, "disable")
def disable(session: Session, tenant: TenantName, project: ProjectName, destination: DestinationName) -> None:
    """Disable a destination. Its deliveries are paused."""
    _switch(session, destinations.disable, tenant, project, destination, "disabled")


@command(app, "enable")
def enable(session: Session, tenant: TenantName, project: ProjectName, destination: DestinationName) -> None:
    """Enable a destination and send its paused deliveries."""
    _switch(session, destinations.enable, tenant, project, destination, "enabled")


@command(app, "delete")
def delete(
    session: Session, tenant: TenantName, project: ProjectName, destination: DestinationName, *, yes: Yes = False
) -> None:
    """Delete a destination. Its intents, pending deliveries and dead letters are cancelled."""
    if not yes:
        found = session.transact(lambda connection: destinations.require(connection, tenant, project, destination))
        ended = f"{found.pending} pending deliveries, its intents and its dead letters"
        confirm(f"Delete destination {destination} with {ended}?")
    session.run(Part.ADMIN, lambda database: destinations.delete(database, session.actor, tenant, project, destination))
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "destination": destination, "state": "deleted"})
    else:
        echo(f"destination {destination} is deleted")


@command(app, "test")
def test(session: Session, tenant: TenantName, project: ProjectName, destination: DestinationName) -> None:
    """Send one signed request that is no delivery. The command fails where the request does."""
    found = session.transact(
        lambda connection: destinations.note_test(connection, session.actor, tenant, project, destination)
    )

    async def flow(database: Database) -> AttemptResult:
        key = deployment_key(session.settings, await database.transact(read_fingerprint, tenant=None))
        async with http_sender(session.settings) as sender:
            return await probe(database, sender, key, tenant, found.stream)

    attempted = session.run(Part.DELIVERY, flow)
    if session.as_json:
        print_json({"destination": destination, "delivered": attempted.delivered, "code": attempted.code})
    elif attempted.delivered:
        echo(f"destination {destination} took the test")
    if attempted.code is not None:
        cause = Code.RATE_LIMITED if attempted.throttled else attempted.code
        advice = attempted.advice or destinations.ADVICE.get(cause, "see the log of this machine")
        status = "" if attempted.status is None else f", HTTP {attempted.status}"
        fail(f"the test of destination {destination} failed ({attempted.code}{status}): {advice}")


@command(app, "rotate-secret")
def rotate_secret(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
    *,
    scheme: Annotated[Schemes | None, Option(help="Only of this scheme.")] = None,
    overlap_hours: Annotated[
        int,
        Option(min=0, max=MAX_OVERLAP_S // SECONDS_AN_HOUR, help="For how long the older ones go on signing too."),
    ] = DEFAULT_OVERLAP_HOURS,
) -> None:
    """Make new secrets, shown this once. The older ones go on signing for a while."""

    async def act(connection: Connection) -> list[ShownSecret]:
        return await destinations.rotate_secret(
            connection,
            session.actor,
            tenant,
            project,
            destination,
            schemes=schemes_of(scheme),
            overlap_s=overlap_hours * SECONDS_AN_HOUR,
            key=deployment_key(session.settings, await read_fingerprint(connection)),
        )

    rows = [record(secret) for secret in session.transact(act)]
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "destination": destination, "secrets": rows})
    else:
        print_table(rows, ("scheme", "receiver"))


@command(app, "skip")
def skip(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
    *,
    through: Annotated[
        int, Option(min=1, metavar="SEQUENCE", help="The last one that its receiver may know.", show_default=False)
    ],
    reason: Annotated[str, Option(metavar="TEXT", help="Why, for the audit trail.", show_default=False)],
) -> None:
    """After a restore, go on behind what a receiver knows."""
    found = session.transact(
        lambda connection: destinations.skip(
            connection, session.actor, tenant, project, destination, through=through, reason=reason
        )
    )
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "destination": destination, "highest": found.highest})
    else:
        echo(f"destination {destination} goes on at {found.highest + 1}")


async def _all(database: Database, scope: Scope, state: Standing | None) -> list[Destination]:
    found: list[Destination] = []
    after = FIRST
    while True:
        page = await database.transact(
            lambda connection, after=after: destinations.page(
                connection, scope, state=state, after=after, rows=PAGE_ROWS
            ),
            tenant=scope.tenant,
        )
        found += page
        if len(page) < PAGE_ROWS:
            return found
        after = (page[-1].tenant, page[-1].project, page[-1].destination)


def _switch(
    session: Session,
    act: Callable[[Connection, Actor, str, str, str], Awaitable[Destination]],
    tenant: str,
    project: str,
    destination: str,
    state: str,
) -> None:
    async def flow(database: Database) -> None:
        await database.transact(
            lambda connection: act(connection, session.actor, tenant, project, destination), tenant=tenant
        )

    session.run(Part.ADMIN, flow)
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "destination": destination, "state": state})
    else:
        echo(f"destination {destination} is {state}")


def _state(disabled_reason: str | None) -> str:
    return "enabled" if disabled_reason is None else f"disabled ({disabled_reason})"
