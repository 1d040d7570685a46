"""The Devices pages."""

from operator import itemgetter
from typing import Any, Final, LiteralString

from postseal.console import deliveries, events
from postseal.console.rendering import redirect
from postseal.console.visit import PAGE_ROWS, NamePrefix, Page, Visit
from postseal.fleet import health
from postseal.fleet.rejected_events import RejectedEventQuery, list_rejected_events
from postseal.http.responses import Response
from postseal.registry.audit import EventQuery, list_events
from postseal.registry.devices import MAX_PAGE_PROJECTS, DeviceName, InvitationQuery, list_invitations
from postseal.registry.fields import Id, Request
from postseal.registry.fleet_codes import FleetCodeQuery, list_fleet_codes
from postseal.registry.keys import KeysQuery, list_keys
from postseal.registry.streams import StreamName, show_stream

TIMELINE_ROWS: Final = 6
"""The limit applies to each type of entry separately, so that frequent events do not displace rare changes."""
PREVIOUS: LiteralString = "SELECT max(device) AS device FROM devices WHERE tenant = %(tenant)s AND device < %(search)s"
KEY_BEFORE_NEWEST: LiteralString = """
SELECT keyid FROM keys WHERE tenant = %(tenant)s AND device = %(device)s
ORDER BY registered_at DESC, keyid DESC OFFSET %(newest)s LIMIT 1
"""


class DeviceQuery(Request):
    """A page of the devices whose names start with `search`."""

    status: health.DeviceStatus | None = None
    search: NamePrefix = ""
    after: Id | None = None


async def list_page(visit: Visit, query: DeviceQuery) -> Page:
    """List devices with their status. To search, start after the last name that sorts before the prefix."""
    after = query.after
    if query.search and not after:
        [after] = await visit.fetch(str, PREVIOUS, query)
    request = health.DeviceQuery(project=visit.project, status=query.status, after=after, limit=PAGE_ROWS)
    page = await visit.run(health.list_devices, request)
    rows = [row for row in page.items if row.device.startswith(query.search)]
    return Page("devices.html", query=query, rows=rows, next=page.next if rows == page.items else None)


async def enrolment_page(visit: Visit, query: FleetCodeQuery) -> Page:
    """List fleet codes and open invitations."""
    page = await visit.run(list_fleet_codes, FleetCodeQuery(query.after, PAGE_ROWS))
    invitations = (await visit.run(list_invitations, InvitationQuery())).items
    return Page("enrolment.html", rows=page.items, next=page.next, invitations=invitations, most=PAGE_ROWS)


# A report lists only the oldest rejected events, which may all belong to one project.
REJECTED_PROJECTS: LiteralString = """
SELECT project FROM presence
WHERE tenant = %(tenant)s AND device = %(device)s AND rejected > 0
  AND (%(allowed_projects)s::text[] IS NULL OR project = ANY (%(allowed_projects)s))
ORDER BY project
"""


async def device_page(visit: Visit, name: DeviceName) -> Page | Response:
    """Show a device's status, stream, newest keys and timeline."""
    device = await visit.run(health.show_device, name)
    if visit.project not in device.projects:
        return redirect(f"/{visit.operator.tenant}/{device.projects[0]}/devices/{name.device}")
    shown = min(PAGE_ROWS, MAX_PAGE_PROJECTS // len(device.projects))  # A page that ends early lacks the newest keys.
    older = await visit.fetch(str, KEY_BEFORE_NEWEST, name, newest=shown)
    return Page(
        "device.html",
        device=device,
        stream=await visit.run(show_stream, StreamName(visit.project, name.device)),
        keys=(await visit.run(list_keys, KeysQuery(name.device, older[0] if older else None))).items,
        has_older_keys=bool(older),
        rejected=(await visit.run(list_rejected_events, RejectedEventQuery(name.device))).items
        if device.rejected_events
        else [],
        rejected_projects=await visit.fetch(str, REJECTED_PROJECTS, name),
        timeline=await _timeline(visit, name.device),
    )


async def _timeline(visit: Visit, device: str) -> list[tuple[int, str, Any]]:
    """Merge the latest events, commands, refusals and changes. Each entry has its time, its type and its row."""
    sent, _ = await events.search(visit, events.EventQuery(device), TIMELINE_ROWS)
    commands, _ = await deliveries.search(visit, deliveries.DeliveryQuery(destination=device), TIMELINE_ROWS)
    entries: list[tuple[int, str, Any]] = [(row.accepted_at_ms, "event", row) for row in sent]
    entries += [(row.created_at_ms, "command", row) for row in commands]
    for outcome in ("refused", "done"):
        page = await visit.run(list_events, EventQuery(outcome=outcome, device=device, limit=TIMELINE_ROWS))
        entries += [(row.at_ms, outcome, row) for row in reversed(page.items)]
    return sorted(entries, key=itemgetter(0), reverse=True)
