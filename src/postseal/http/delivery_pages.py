"""`GET /v1/projects/{project}/deliveries`: senders find deliveries by destination, state or idempotency key."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from postseal.admin import deliveries
from postseal.database.delivery_pages import MAX_PAGE_ROWS, PLACE_PATTERN, DeliveryFilter, ListedDelivery, Place
from postseal.database.pool import Database
from postseal.http.delivery import DELIVERIES, SENDERS, own_project
from postseal.http.documents import Nothing, milliseconds
from postseal.http.query import IdempotencyKey, IdOrEmpty
from postseal.http.routing import Asked, Call, Router
from postseal.rules.delivery import State


class DeliveriesQuery(Struct, frozen=True, rename="camel"):
    """Which deliveries: of one destination, in one state, sent under one key; behind the `next` of the page before."""

    destination: IdOrEmpty = ""
    state: Literal["pending", "delivering", "delivered", "dead", "expired", "cancelled"] | UnsetType = UNSET
    idempotency_key: IdempotencyKey | UnsetType = UNSET
    after: Annotated[str, Meta(pattern=rf"^({PLACE_PATTERN})?\Z", max_length=80)] = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS)] = MAX_PAGE_ROWS


class DeliveryItem(Struct, frozen=True, rename="camel"):
    """A delivery at a glance; `nextAttemptAtMs` is null while its destination is disabled."""

    delivery: str
    destination: str
    sequence: int
    idempotency_key: str
    event_identity: str
    created_at_ms: int
    expires_at_ms: int | None
    state: State
    code: str | None
    attempt: int
    attempt_limit: int
    next_attempt_at_ms: int | None
    settled_at_ms: int | None


class DeliveryList(Struct, frozen=True):
    """Deliveries by destination and sequence. There can be more behind `next` even where there are none here."""

    items: list[DeliveryItem]
    next: str | None


class DeliveryPageCalls:
    """Pages of deliveries. `database` is the administrators' part."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def calls(self, reception: Router) -> list[Call]:
        """All of them."""
        return [reception.read(DELIVERIES, self.list_page, roles=SENDERS, query=DeliveriesQuery, answer=DeliveryList)]

    async def list_page(self, asked: Asked[DeliveriesQuery, Nothing]) -> DeliveryList:
        """Find deliveries of a project."""
        project, tenant, query = own_project(asked), asked.caller.tenant, asked.query
        wanted = DeliveryFilter(
            query.destination or None,
            None if query.state is UNSET else State(query.state),
            None if query.idempotency_key is UNSET else query.idempotency_key,
        )
        after = Place.read(query.after) if query.after else None
        found = await self._database.transact(
            lambda connection: deliveries.page(connection, tenant, project, wanted, after=after, rows=query.limit),
            tenant=tenant,
        )
        return DeliveryList(list(map(_item, found.deliveries)), None if found.next is None else str(found.next))


def _item(row: ListedDelivery) -> DeliveryItem:
    return DeliveryItem(
        str(row.delivery),
        row.destination,
        row.sequence,
        row.idempotency_key,
        row.event_identity.hex(),
        milliseconds(row.sealed_at),
        None if row.expires_at is None else milliseconds(row.expires_at),
        row.state,
        row.code,
        row.attempt,
        row.attempt_limit,
        None if row.due_at is None else milliseconds(row.due_at),
        None if row.settled_at is None else milliseconds(row.settled_at),
    )
