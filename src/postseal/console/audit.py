"""The Audit pages: the log, keys, credentials and legal holds. Apart from refusals they cover the whole tenant."""

from typing import Final, LiteralString

import msgspec
from msgspec import structs

from postseal.console.rendering import HEADERS
from postseal.console.visit import PAGE_ROWS, Page, Visit
from postseal.errors import REASONS_OF_ENVELOPES
from postseal.http.device import read_public_keys
from postseal.http.responses import NO_STORE, Response, from_content
from postseal.ingest.store import ENVELOPE_ACTION
from postseal.registry.audit import EventQuery, list_events
from postseal.registry.credentials import CredentialQuery, list_credentials
from postseal.registry.fields import Request
from postseal.registry.keys import KeysQuery, list_keys
from postseal.registry.retention import list_holds, show_retention
from postseal.registry.signing_keys import list_signing_keys
from postseal.registry.tenants import list_logins

EXPORT_PAGES: Final = 10
EXPORT_PAGE_ROWS = 1000
EXPORT_BYTES = 4 * 1024 * 1024  # An export ends with the page that reaches this size.

# A loose index scan reads one entry for each action.
ACTIONS: LiteralString = """
WITH RECURSIVE actions (action) AS (
    SELECT ''
    UNION ALL
    SELECT (SELECT min(action) FROM audit_events WHERE tenant = %(tenant)s AND outcome = 'done' AND action > a.action)
    FROM actions a WHERE a.action IS NOT NULL
)
SELECT action FROM actions WHERE action <> ''
"""


def _of_tenant(query: EventQuery, limit: int) -> EventQuery:
    """Query the whole tenant. The outcome defaults to `done` (changes), as most other events are acknowledgements."""
    outcome = None if query.outcome == "any" else query.outcome or "done"
    return structs.replace(query, project=None, outcome=outcome, after=None, limit=limit)


async def log_page(visit: Visit, query: EventQuery) -> Page:
    """List audit events, newest first."""
    page = await visit.run(list_events, _of_tenant(query, PAGE_ROWS))
    # The tenant's list of actions would reveal what happens in other projects.
    actions = await visit.fetch(str, ACTIONS) if visit.grant.has_all_projects else None
    export_url = visit.url("audit/export", **visit.query)
    return Page("audit.html", rows=page.items[::-1], next=page.next, actions=actions, export_url=export_url)


async def export(visit: Visit, query: EventQuery) -> Response:
    """Download matching audit events as JSON lines, newest first. If more remain, the last line links to them."""
    query, body, is_continued = _of_tenant(query, EXPORT_PAGE_ROWS), b"", query.before is not None
    encode = msgspec.json.Encoder().encode_lines
    for _ in range(EXPORT_PAGES):
        page = await visit.run(list_events, query)
        body += encode(page.items[::-1])
        query.before = page.next
        if page.next is None or len(body) >= EXPORT_BYTES:
            break
    if query.before is not None:
        body += encode([{"next": visit.here(before=query.before)}])
    name = b"audit-partial" if is_continued or query.before is not None else b"audit"
    download = (b"content-disposition", b'attachment; filename="%b.jsonl"' % name)
    return from_content(body, "application/x-ndjson", download, *NO_STORE, *HEADERS)


async def refusals_page(visit: Visit, query: EventQuery) -> Page:
    """List the project's refused envelopes, including envelopes refused before their project was known."""
    query = structs.replace(query, outcome="refused", action=ENVELOPE_ACTION)
    page = await visit.run(list_events, _of_tenant(query, PAGE_ROWS))
    rows = [event for event in reversed(page.items) if event.project in (None, visit.project)]
    return Page("refusals.html", rows=rows, next=page.next, reasons=REASONS_OF_ENVELOPES)


async def keys_page(visit: Visit, query: KeysQuery) -> Page:
    """List the keys of devices, and for a session of all tenants also the signing keys."""
    page = await visit.run(list_keys, structs.replace(query, limit=PAGE_ROWS))
    signing = (await visit.run(list_signing_keys, Request())).items if visit.operator.is_local else None
    return Page("keys.html", rows=page.items, next=page.next, signing=signing)


async def export_keys(visit: Visit, _: Request) -> Response:
    """Download the public keys for a receiver, as `GET /v1/keys` returns them."""
    body = msgspec.json.encode(await read_public_keys(visit.service, visit.operator.tenant))
    download = (b"content-disposition", b'attachment; filename="keys.json"')
    return from_content(body, "application/json", download, *NO_STORE, *HEADERS)


async def credentials_page(visit: Visit, query: CredentialQuery) -> Page:
    """List credentials, and for a session of all tenants also the database logins."""
    page = await visit.run(list_credentials, structs.replace(query, limit=PAGE_ROWS))
    logins = (await visit.run(list_logins, Request())).items if visit.operator.is_local else None
    return Page("credentials.html", rows=page.items, next=page.next, logins=logins)


async def holds_page(visit: Visit, request: Request) -> Page:
    """Show retention, and for an operator of all projects also the legal holds."""
    holds = (await visit.run(list_holds, request)).items if visit.grant.has_all_projects else None
    return Page("holds.html", holds=holds, retention=await visit.run(show_retention, request))
