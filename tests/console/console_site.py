"""A service with its console, tenants to look at, and a client that behaves like a browser without scripts."""

import html
import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPMessage
from pathlib import Path
from typing import Any
from urllib.parse import urlencode
from uuid import uuid4

from anyio.from_thread import BlockingPortal, start_blocking_portal
from playwright.sync_api import Locator, Page

from fleet import as_owner, enrol
from outgoing import new_destination, signing_key
from postseal.console.app import Console
from postseal.console.sessions import NewLink, create_link
from postseal.console.visit import operations
from postseal.database.access import Access
from postseal.http.server import address_of, bind, listening
from postseal.registry import counters
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE

HOSTILE = "\"'></textarea></title><img id=injected src=x onerror=alert(1)><script>alert(1)</script>{{7*7}}"
PRIVATE = "private-4711"
DATA = {"kind": "test.note", "note": f"{PRIVATE}\u202e{HOSTILE}"}
NOTE = {
    "type": "object",
    "additionalProperties": False,
    "required": ["kind", "note"],
    "properties": {"kind": {"const": "test.note"}, "note": {"type": "string", "maxLength": 500}},
}


@dataclass(frozen=True)
class Reply:
    """A response."""

    status: int
    headers: HTTPMessage
    text: str

    def find(self, pattern: str) -> list[str]:
        """Return the matches of a pattern with one group, unescaped."""
        return [html.unescape(match) for match in re.findall(pattern, self.text)]


def request(url: str, path: str, body: bytes | None, headers: dict[str, str]) -> Reply:
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection:
        connection.request("GET" if body is None else "POST", path, body, headers)
        response = connection.getresponse()
        return Reply(response.status, response.headers, response.read().decode())


@dataclass
class Visitor:
    """Keeps a session's cookie and CSRF token."""

    url: str
    cookie: str = ""
    csrf: str = ""

    def get(self, path: str) -> Reply:
        """Request a page."""
        return request(self.url, path, None, {"Cookie": self.cookie})

    def post(self, path: str, /, origin: str | None = None, **form: str) -> Reply:
        """Submit a form. An empty origin sends none."""
        headers = {"Cookie": self.cookie, "Content-Type": "application/x-www-form-urlencoded"}
        headers |= {} if origin == "" else {"Origin": origin or self.url}
        return request(self.url, path, urlencode({"csrf": self.csrf, "nonce": uuid4().hex} | form).encode(), headers)

    def walk(self, path: str, pattern: str) -> list[str]:
        """Collect matches from all pages of a list."""
        page = self.get(path)
        assert page.status == 200, page.text
        following = page.find(r'rel="next" href="([^"]+)"')
        return page.find(pattern) + (self.walk(following[0], pattern) if following else [])


@dataclass(frozen=True)
class ConsoleSite:
    """A service without a worker, so that deliveries change only when a test changes them."""

    url: str
    api_url: str
    access: Access
    service: Service
    portal: BlockingPortal

    def link(self, tenant: str | None = None, **rights: bool) -> str:
        """Create a sign-in link."""
        return self.portal.call(create_link, self.service.operator("os:ada", tenant, None), NewLink(**rights)).link

    def sign_in(self, secret: str = "", **form: str) -> Visitor:
        """Start a session, by default for all tenants. `form` replaces the checkboxes' defaults."""
        visitor = Visitor(self.url)
        reply = visitor.post("/sign-in", secret=secret or self.link(), **form or {"payloads": "on"})
        assert reply.status == 303, reply.text
        visitor.cookie = reply.headers["Set-Cookie"].partition(";")[0]
        [visitor.csrf] = visitor.get("/-/-/projects").find(r'name="csrf" value="(\w+)"')
        return visitor


@contextmanager
def running_console(access: Access, folder: Path, **changes: Any) -> Iterator[ConsoleSite]:
    with ExitStack() as stack:
        api, console = (stack.enter_context(bind("127.0.0.1", 0)) for _ in range(2))
        settings = Settings(console_port=console.getsockname()[1], data_dir=str(folder), **changes)
        portal = stack.enter_context(start_blocking_portal())
        service = stack.enter_context(portal.wrap_async_context_manager(running_service(settings, access)))
        for listener, routes in ((api, ()), (console, Console(service).routes())):
            stack.enter_context(portal.wrap_async_context_manager(listening(service, listener, routes=routes)))
        yield ConsoleSite(address_of(console), address_of(api), access, service, portal)


class Tenant:
    """A new tenant with something on every page.

    The device `pump` has sent sequences 1, 2 and 5 and a forgery, and `valve` is silent. The destination `orders` has
    three dead letters and two deliveries to retry, and `ledger` has one dead letter. A bare tenant has only devices.
    """

    def __init__(self, site: ConsoleSite, *, is_bare: bool = False) -> None:
        self.site, self.name = site, f"t{uuid4().hex[:8]}"
        self.base = f"/{self.name}/apollo/"
        self.pump, self.valve = (enrol(site.access, name, tenant=self.name) for name in ("pump", "valve"))
        self.sql("DELETE FROM presence WHERE tenant = %s")
        self.sql("INSERT INTO presence VALUES (%s, 'pump', 'apollo', now() + interval '1 hour')")
        self.sql("INSERT INTO presence VALUES (%s, 'valve', 'apollo', now() - interval '1 day')")
        if is_bare:
            return
        self.sql(
            "INSERT INTO incidents (tenant, kind, project, subject, detail, is_present, fired_at)"
            " VALUES (%s, 'device_silent', 'apollo', 'device/valve', 'is silent', true, now())"
        )
        rejected = json.dumps([{"number": 1, "project": "apollo", "kind": "a.b", "reason": "no", "detail": HOSTILE}])
        self.sql(
            "WITH pump AS (SELECT %s AS tenant) UPDATE presence SET rejected = 1, rejected_events = %s"
            " WHERE tenant = (TABLE pump) AND device = 'pump'",
            rejected,
        )
        self.signing_seed = signing_key(site.access, Path(site.service.settings.data_dir, "signing"), self.name)
        self.run("kinds.put_kind", schema=NOTE)
        self.run("webhooks.create_webhook", project="apollo", subscription="lake", url=f"https://127.0.0.1/{PRIVATE}")
        self.run("retention.place_hold", hold="case-7", reason=HOSTILE)
        for sequence in (1, 2, 5):
            assert self.send(sequence, data=DATA) == 201
        assert self.send(6, seed=self.valve.seed) == 403
        site.portal.call(counters.save, site.service.delivery, site.service.outcomes)

        new_destination(site.access, "pump", tenant=self.name, mode="pull")
        self.orders = new_destination(site.access, tenant=self.name, url=f"https://127.0.0.1/{PRIVATE}{HOSTILE}")
        self.ledger = new_destination(site.access, "ledger", tenant=self.name)
        self.deliveries = [self.enqueue(name) for name in [*["orders"] * 5, "ledger"]]
        for destination, sequence in ((self.orders, 1), (self.orders, 2), (self.orders, 3), (self.ledger, 1)):
            destination.end(sequence, "dead", "status_5xx", attempts=2)
        self.sql("UPDATE attempts SET status = 502 WHERE tenant = %s AND attempt = 2")
        for sequence in (4, 5):
            self.orders.queued(sequence, "stage = 'retry', attempt = 1, code = 'tls_failed', due_at = now() + '1 h'")
        self.sql(
            "UPDATE destination_health SET failing_since = now(), last_code = 'tls_failed'"
            " WHERE (tenant, stream) = (%s, %s)",
            self.orders.stream,
        )

    def pages(self) -> list[str]:
        """Return one address for each page."""
        pages = f"""
            now devices devices/pump events events/refused events/pump/1 deliveries deliveries/{self.deliveries[0]}
            destinations destinations/orders audit audit/keys audit/credentials audit/holds projects operations
            enrolment events/subscriptions operations/destinations.list_destinations
        """
        return [self.base + page for page in pages.split()]

    def run(self, name: str, /, **fields: Any) -> Any:
        """Run an operation without the console."""
        operation, operator = operations()[name], self.site.service.operator("os:setup", self.name, None)
        return self.site.portal.call(operation, operator, operation.request_type(**fields))

    def enqueue(self, destination: str, project: str = "apollo") -> str:
        """Enqueue a delivery and return its id."""
        return self.run("deliveries.enqueue", project=project, destination=destination, data=DATA).delivery

    def send(self, sequence: int, **changes: Any) -> int:
        """Post an envelope of `pump` and return the status."""
        headers = {"Authorization": f"Bearer {self.pump.token.reveal()}", "Content-Type": ENVELOPE_MEDIA_TYPE}
        return request(self.site.api_url, "/v1/envelopes", self.pump.envelope(sequence, **changes), headers).status

    def sql(self, statement: str, *parameters: object) -> list[Any]:
        """Run a statement whose first parameter is the tenant, and return its first column."""
        with as_owner(self.site.access) as owner:
            cursor = owner.execute(statement.encode(), [self.name, *parameters])
            return [row[0] for row in cursor] if cursor.description else []

    def changes(self) -> list[str]:
        """Return the audited actions of console sessions, oldest first."""
        return self.sql(
            "SELECT action FROM audit_events WHERE tenant = %s AND outcome = 'done' AND account <> 'os:setup'"
            " AND action !~ '^console' ORDER BY id"
        )


def follow(page: Page, target: Locator | str) -> None:
    """Click a link, and wait until the next page's script has run."""
    with page.expect_event("load"):
        (page.get_by_role("link", name=target).first if isinstance(target, str) else target).click()
