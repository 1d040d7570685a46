"""`postseal delivery`: enqueue, enqueue-signed, next-sequence, list, show, send-now, cancel."""

import json
from typing import Annotated, Any, cast
from uuid import UUID, uuid4

from typer import Argument, BadParameter, FileBinaryRead, Option, Typer, echo

from postseal.admin import deliveries
from postseal.admin.deliveries import MAX_COUNTED, Why
from postseal.admin.names import require_projects
from postseal.cli.arguments import (
    Everything,
    OfDestination,
    ProjectName,
    SomeDelivery,
    SomeProject,
    SomeTenant,
    TenantName,
    WithCode,
    Yes,
    one_of,
)
from postseal.cli.command import Session, command
from postseal.cli.failures import fail, is_confirmed
from postseal.cli.output import at_least, print_json, print_record, print_table, record
from postseal.database.delivery_pages import MAX_PAGE_ROWS, DeliveryFilter, Place
from postseal.database.pool import Database, Part
from postseal.delivery.deliveries import ShownDelivery, ShownIntent
from postseal.delivery.destinations import scope_of
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, NotEnqueued, outbox_of
from postseal.rules.delivery import State
from postseal.settings import MAX_ATTEMPTS
from postseal.wire.dsse import MAX_ENVELOPE_BYTES

DeliveryId = Annotated[UUID, Argument(metavar="DELIVERY", help="The delivery's id.", show_default=False)]
COLUMNS = ("delivery", "destination", "sequence", "state", "attempt", "code", "dueAtMs")

app = Typer()


def parse_place(text: str) -> Place:
    """What a page told as `next`, or a destination and a sequence."""
    try:
        return Place.read(text)
    except ValueError as error:
        raise BadParameter(str(error)) from None


@command(app, "enqueue")
def enqueue(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: Annotated[str, Argument(metavar="DESTINATION", help="Where it goes.", show_default=False)],
    *,
    data: Annotated[str, Option(metavar="JSON", help="What it says, its kind included.", show_default=False)],
    idempotency_key: Annotated[
        str | None,
        Option(metavar="KEY", help="The same key again sends nothing new; by default a new one.", show_default=False),
    ] = None,
    attempt_limit: Annotated[
        int | None, Option(min=1, max=MAX_ATTEMPTS, help="After how many attempts it is dead.", show_default=False)
    ] = None,
) -> None:
    """Seal a delivery with the signing key here. A worker sends it."""
    wish = DeliveryRequest(
        destination=destination,
        data=_object(data),
        idempotency_key=idempotency_key or str(uuid4()),
        attempt_limit=attempt_limit,
    )

    async def flow(database: Database) -> Enqueued | NotEnqueued:
        outbox = outbox_of(session.settings, database)
        [result] = await outbox.enqueue(tenant, project, [wish], session.actor.account)
        return result

    session.transact(lambda connection: require_projects(connection, tenant, [project]))
    result = session.run(Part.DELIVERY, flow)
    if isinstance(result, NotEnqueued):
        fail(f"{result.code}: {result.detail}")
    _print_enqueued(session, result)


@command(app, "enqueue-signed")
def enqueue_signed(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    file: Annotated[FileBinaryRead, Argument(metavar="FILE", help="The envelope; - for standard input.")],
    *,
    attempt_limit: Annotated[
        int | None, Option(min=1, max=MAX_ATTEMPTS, help="Attempts before it is dead-lettered.", show_default=False)
    ] = None,
) -> None:
    """Enqueue an envelope that you signed. See `postseal envelope seal --delivery`."""
    body = file.read(MAX_ENVELOPE_BYTES + 1)
    if len(body) > MAX_ENVELOPE_BYTES:
        fail(f"the envelope is larger than {MAX_ENVELOPE_BYTES} bytes")
    result = session.run(
        Part.DELIVERY,
        lambda database: outbox_of(session.settings, database).enqueue_signed(
            tenant, project, body, session.actor.account, attempt_limit=attempt_limit
        ),
    )
    _print_enqueued(session, result)


@command(app, "next-sequence")
def next_sequence(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: Annotated[str, Argument(metavar="DESTINATION", help="The destination.", show_default=False)],
) -> None:
    """Print the sequence for a destination's next envelope."""
    sequence = session.run(
        Part.DELIVERY,
        lambda database: outbox_of(session.settings, database).next_sequence(tenant, project, destination),
    )
    if session.as_json:
        print_json({"destination": destination, "nextSequence": sequence})
    else:
        echo(sequence)


def _print_enqueued(session: Session, result: Enqueued) -> None:
    document = {
        "delivery": result.delivery,
        "destination": result.destination,
        "idempotencyKey": result.idempotency_key,
        "sequence": result.sequence,
        "eventIdentity": result.event_identity.hex(),
        "state": str(result.state),
        "new": result.new,
    }
    if session.as_json:
        print_json(document)
    else:
        print_record(document)


@command(app, "list")
def list_page(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    *,
    destination: OfDestination = None,
    state: Annotated[State | None, Option(metavar="STATE", help=f"Only in this state: {', '.join(State)}.")] = None,
    idempotency_key: Annotated[str | None, Option(metavar="KEY", help="Only what was sent under this key.")] = None,
    after: Annotated[
        Place | None,
        Option(
            metavar="NEXT",
            parser=parse_place,
            help="Where the page before ended, such as orders:17.",
            show_default=False,
        ),
    ] = None,
    limit: Annotated[int, Option(min=1, max=MAX_PAGE_ROWS, help="How many at most.")] = MAX_PAGE_ROWS,
) -> None:
    """Find deliveries of a project. They come by destination, the oldest of each first."""
    wanted = DeliveryFilter(destination, state, idempotency_key)
    found = session.run(
        Part.ADMIN,
        lambda database: deliveries.full_page(database, tenant, project, wanted, after=after, rows=limit),
    )
    rows = [record(row) | {"eventIdentity": row.event_identity.hex()} for row in found.deliveries]
    following = None if found.next is None else str(found.next)
    if session.as_json:
        print_json({"tenant": tenant, "project": project, "deliveries": rows, "next": following})
    else:
        print_table([row | {"attempt": f"{row['attempt']} of {row['attemptLimit']}"} for row in rows], COLUMNS)
        if following is not None:
            echo(f"there may be more; go on with --after {following}")


@command(app, "show")
def show(session: Session, tenant: TenantName, delivery: DeliveryId) -> None:
    """Show how a delivery stands. It tells its attempts, and why it was not sent yet."""
    found = session.transact(lambda connection: deliveries.show(connection, tenant, delivery))
    document, why = _document(found), deliveries.why(found)
    if session.as_json:
        print_json(document | {"why": None if why is None else _told(why)})
        return
    attempts = document.pop("attempts", [])
    print_record(document | {"why": None if why is None else why.sentence})
    if attempts:
        echo()
        print_table(attempts, ("attempt", "endedAtMs", "code"))


@command(app, "send-now")
def send_now(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    delivery: SomeDelivery = None,
    *,
    everything: Everything = False,
    destination: OfDestination = None,
    code: WithCode = None,
) -> None:
    """Send deliveries now that wait for a retry."""
    is_filtered = (destination, code) != (None, None)
    if one := one_of(tenant, project, delivery, everything=everything, is_filtered=is_filtered):
        session.transact(lambda connection: deliveries.send_now(connection, session.actor, *one))
        number = 1
    else:
        scope = scope_of(tenant, project, destination)
        number = session.run(
            Part.ADMIN, lambda database: deliveries.send_all_now(database, session.actor, scope, code=code)
        )
    if session.as_json:
        print_json({"dueNow": number})
    else:
        echo(f"{number} due now")


@command(app, "cancel")
def cancel(
    session: Session,
    tenant: SomeTenant = None,
    project: SomeProject = None,
    delivery: SomeDelivery = None,
    *,
    everything: Everything = False,
    destination: OfDestination = None,
    code: WithCode = None,
    yes: Yes = False,
) -> None:
    """Cancel pending deliveries."""
    is_filtered = (destination, code) != (None, None)
    if one := one_of(tenant, project, delivery, everything=everything, is_filtered=is_filtered):
        ended = session.transact(lambda connection: deliveries.cancel(connection, session.actor, *one))
        if session.as_json:
            print_json({"tenant": tenant, "project": project, "delivery": delivery, "ended": str(ended)})
        else:
            echo(f"delivery {delivery} will not be sent")
        return
    scope = scope_of(tenant, project, destination)
    if not yes:
        count = session.transact(lambda connection: deliveries.count_pending(connection, scope, code=code))
        yes = is_confirmed(count, f"Cancel {at_least(count, MAX_COUNTED)} deliveries?")
    number = in_flight = 0
    if yes:
        number, in_flight = session.run(
            Part.ADMIN, lambda database: deliveries.cancel_all(database, session.actor, scope, code=code)
        )
    if session.as_json:
        print_json({"cancelled": number, "inFlight": in_flight})
    elif in_flight:
        echo(f"{number} cancelled, including {in_flight} in flight that may still arrive but will not be retried")
    else:
        echo(f"{number} cancelled")


def _object(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        value = None
    if not isinstance(value, dict):
        raise BadParameter('--data is one JSON object, such as {"kind":"acknowledgement",…}')
    return cast("dict[str, Any]", value)


def _document(found: ShownDelivery | ShownIntent) -> dict[str, Any]:
    if isinstance(found, ShownIntent):
        return record(found) | {"state": "unsealed"}
    shown = record(found) | {
        "state": str(found.state),
        "eventIdentity": found.event_identity.hex(),
        "attempts": [record(attempt) for attempt in found.attempts],
    }
    del shown["stream"]
    return shown


def _told(why: Why) -> dict[str, str]:
    return {"code": str(why.code), "sentence": why.sentence}
