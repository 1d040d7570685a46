"""The `postseal delivery` commands that enqueue. The others are operations."""

import json
from typing import Annotated, Any, cast
from uuid import uuid4

from typer import Argument, BadParameter, FileBinaryRead, Option, Typer

from postseal.cli.command import ProjectName, Session, TenantName, command, require_project
from postseal.cli.output import echo, fail, print_json, print_record
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, NotEnqueued, outbox_of
from postseal.settings import MAX_ATTEMPTS
from postseal.wire.envelope import MAX_ENVELOPE_BYTES

DestinationName = Annotated[str, Argument(metavar="DESTINATION", help="The destination.", show_default=False)]
AttemptLimit = Annotated[
    int | None, Option(min=1, max=MAX_ATTEMPTS, help="Attempts before it is dead-lettered.", show_default=False)
]

app = Typer()


@command(app, "enqueue")
def enqueue(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
    *,
    data: Annotated[str, Option(metavar="JSON", help="The data, including its kind.", show_default=False)],
    idempotency_key: Annotated[
        str | None,
        Option(metavar="KEY", help="Makes the command safe to repeat. Default: random.", show_default=False),
    ] = None,
    attempt_limit: AttemptLimit = None,
) -> None:
    """Sign and enqueue a delivery. Needs the tenant's signing key on this machine."""
    request = DeliveryRequest(
        destination=destination,
        data=_parse_data(data),
        idempotency_key=idempotency_key or str(uuid4()),
        attempt_limit=attempt_limit,
    )

    async def flow(database: Database) -> Enqueued | NotEnqueued:
        outbox = outbox_of(session.settings, database)
        [result] = await outbox.enqueue(tenant, project, [request], session.account)
        return result

    session.transact(lambda connection: require_project(connection, tenant, project))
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
    attempt_limit: AttemptLimit = None,
) -> None:
    """Enqueue an envelope that you signed. See `postseal envelope seal --delivery`."""
    body = file.read(MAX_ENVELOPE_BYTES + 1)
    if len(body) > MAX_ENVELOPE_BYTES:
        fail(f"the envelope is larger than {MAX_ENVELOPE_BYTES} bytes")
    result = session.run(
        Part.DELIVERY,
        lambda database: outbox_of(session.settings, database).enqueue_signed(
            tenant, project, body, session.account, attempt_limit=attempt_limit
        ),
    )
    _print_enqueued(session, result)


@command(app, "next-sequence")
def next_sequence(
    session: Session,
    tenant: TenantName,
    project: ProjectName,
    destination: DestinationName,
) -> None:
    """Print the sequence for a destination's next envelope."""
    sequence = session.run(
        Part.DELIVERY,
        lambda database: outbox_of(session.settings, database).next_sequence(tenant, project, destination),
    )
    if session.as_json:
        print_json({"destination": destination, "nextSequence": sequence})
    else:
        echo(str(sequence))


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


def _parse_data(text: str) -> dict[str, Any]:
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        value = None
    if not isinstance(value, dict):
        raise BadParameter('--data must be a JSON object, such as {"kind":"acknowledgement",…}')
    return cast("dict[str, Any]", value)
