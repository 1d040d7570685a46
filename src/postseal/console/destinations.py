"""The Destinations pages."""

from typing import Final, Literal, LiteralString

from postseal.console import deliveries
from postseal.console.visit import PAGE_ROWS, NamePrefix, Page, Visit
from postseal.delivery.deliveries import DestinationName
from postseal.delivery.destinations import IN_USE, PAUSED, SELECT, UNHEALTHY, Destination
from postseal.errors import Reason, Refused
from postseal.registry.fields import Id, Request

RECENT_DELIVERIES: Final = 10

# Push destinations have their own index, because they are few among the destinations of a fleet.
VIEWS: Final[dict[str, LiteralString]] = {
    "push": "d.mode = 'push'",
    "failing": f"d.mode = 'push' AND {IN_USE} AND ({UNHEALTHY} OR {PAUSED})",
    "disabled": "d.mode = 'push' AND d.disabled_at IS NOT NULL",
    "devices": "d.mode = 'pull'",
}
OF_PROJECT: LiteralString = f"""{SELECT}
WHERE d.tenant = %(tenant)s AND d.project = %(project)s AND d.disabled_reason IS DISTINCT FROM 'deleted'
"""


class DestinationQuery(Request):
    """A page of the destinations whose names start with `search`."""

    view: Literal["push", "failing", "disabled", "devices"] = "push"
    search: NamePrefix = ""
    after: Id = ""


async def search(visit: Visit, query: DestinationQuery) -> list[Destination]:
    """Return a page of destinations, by name."""
    statement = f"""{OF_PROJECT} AND {VIEWS[query.view]}
        AND d.destination > %(after)s AND d.destination BETWEEN %(search)s AND %(search)s || '~'
        ORDER BY d.destination LIMIT %(limit)s
    """
    return await visit.fetch(Destination, statement, query, limit=PAGE_ROWS)


async def list_page(visit: Visit, query: DestinationQuery) -> Page:
    """List destinations with their health and backlog."""
    rows = await search(visit, query)
    cursor = rows[-1].destination if len(rows) == PAGE_ROWS else None
    return Page("destinations.html", query=query, rows=rows, next=cursor, dead=await deliveries.tally_dead(visit))


async def destination_page(visit: Visit, name: DestinationName) -> Page:
    """Show a destination with its latest deliveries."""
    found = await visit.fetch(Destination, f"{OF_PROJECT} AND d.destination = %(destination)s", name)
    if not found:
        raise Refused(Reason.NOT_FOUND, f"the project has no destination {name.destination}")
    rows, _ = await deliveries.search(visit, deliveries.DeliveryQuery(destination=name.destination), RECENT_DELIVERIES)
    dead = await deliveries.tally_dead(visit, name.destination)
    return Page("destination.html", destination=found[0], rows=rows, dead=dead)
