"""The console's routes, and the checks before a page: session, origin, rate limit, tenant and project, CSRF token."""

import asyncio
import binascii
import errno
import hmac
import re
import socket
from collections.abc import Awaitable, Callable, Generator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final
from urllib.parse import quote

from starlette.datastructures import Headers

from postseal.console import audit, deliveries, destinations, devices, events, forms, now, projects
from postseal.console.rendering import redirect, render, static_files
from postseal.console.sessions import LINK_PREFIX, Grant, Sessions, csrf_token
from postseal.console.visit import NONE, Page, Visit, operations
from postseal.correlation import new_correlation_id
from postseal.database.pool import POOL_WAIT_S, Shares
from postseal.errors import DatabaseBusy, Reason, Refusal, Refused, StartupError, Unavailable
from postseal.http.request import Request
from postseal.http.responses import LIMITED_DELAY_S, Refusals, Response
from postseal.http.routing import LARGE_BODY_BYTES, Route
from postseal.http.server import bind
from postseal.limits import current_caller, pause_if_busy
from postseal.registry.authentication import RateLimited, caller_key
from postseal.service.compose import Service
from postseal.settings import Settings

COOKIE: Final = "__Host-postseal"
COOKIE_ATTRIBUTES: Final = "Path=/; Secure; HttpOnly; SameSite=Strict"
OWN_COOKIE: Final = re.compile(rf"; *{COOKIE}=([^; ]*)")
FORM: Final = "application/x-www-form-urlencoded"
MAX_SIGN_IN_BYTES: Final = 16 * 1024
SIGN_IN_ADVICE: Final = "enter an operator's credential, or get a link with `postseal console login`"
MAX_FIELDS: Final = 64
MAX_QUERY_BYTES: Final = 2048
"""Applies to all pages except forms. It is low because each row of a list can repeat the query in a link."""
RUNNING_PAGES: Final = 8
"""Per tenant. A page keeps its decoded form and its rows in memory while it waits for its next query."""
PAGE_PERMITS: Final = 25
"""The permits that a page takes from the caller's rate limit."""
BYTES_PER_PERMIT: Final = 512
"""Bytes of a form or a page that cost one more permit. Both take more work than the same amount of JSON."""
BROKEN_ESCAPE: Final = re.compile(rb"%(?![0-9A-Fa-f]{2})")
LOOPBACK_HOST: Final = re.compile(r"(127(\.\d+){3}|\[::1\]|([\w-]+\.)*localhost)(:\d+)?")

PageHandler = Callable[[Visit, Any], Awaitable[Page | Response]]
"""The second parameter's type declares the parameters of the path and the query."""

PAGES: Final[dict[str, PageHandler]] = {
    "now": now.page,
    "devices": devices.list_page,
    "devices/{device}": devices.device_page,
    "enrolment": devices.enrolment_page,
    "events": events.list_page,
    "events/refused": audit.refusals_page,
    "events/subscriptions": events.subscriptions_page,
    "events/{device}/{sequence}": events.event_page,
    "deliveries": deliveries.list_page,
    "deliveries/{delivery}": deliveries.delivery_page,
    "destinations": destinations.list_page,
    "destinations/{destination}": destinations.destination_page,
    "audit": audit.log_page,
    "audit/export": audit.export,
    "audit/keys": audit.keys_page,
    "audit/keys/export": audit.export_keys,
    "audit/credentials": audit.credentials_page,
    "audit/holds": audit.holds_page,
    "projects": projects.list_page,
    "operations": forms.list_page,
    "operations/{operation}": forms.form_page,
}
"""The pages below /{tenant}/{project}/."""


def has_private_host(settings: Settings) -> bool:
    """Whether the sign-in page moves the browser to a random name below `localhost`. See `console.js`."""
    return settings.console_host == "127.0.0.1" and settings.console_url is None


@contextmanager
def bind_console(settings: Settings) -> Generator[socket.socket]:
    """Yield the console's listening socket. Raises StartupError."""
    with bind(settings.console_host, settings.console_port, "`console_port`") as listener, ExitStack() as stack:
        if has_private_host(settings):
            # Browsers try ::1 first for `*.localhost`. Bind that port without listening, so no other program gets it.
            port = listener.getsockname()[1]
            try:
                stack.enter_context(socket.socket(socket.AF_INET6)).bind(("::1", port))
            except OSError as error:
                if error.errno == errno.EADDRINUSE:  # Other errors mean that the machine has no IPv6.
                    raise StartupError(f"another program uses port {port} of ::1") from None
        yield listener


class Console:
    """The console of one process."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._sessions = Sessions(service.admin, service.authenticator, service.settings)
        self._refusals = Refusals(service.metrics, service.inbox.refusals)
        self._pages = Shares(RUNNING_PAGES, wait_s=POOL_WAIT_S)

    def routes(self) -> list[Route]:
        """Return the routes."""
        scope = "/{tenant}/{project}/"
        return [
            Route("GET", "/sign-in", self._sign_in),
            Route("POST", "/sign-in", self._sign_in),
            Route("POST", "/sign-out", self._sign_out),
            Route("GET", "/", partial(self._show, projects.home)),
            *(Route("GET", file.path, partial(_constant, file.response)) for file in static_files().values()),
            *(Route("GET", scope + path, partial(self._show, handler)) for path, handler in PAGES.items()),
            Route("POST", scope + "operations/{operation}", partial(self._show, forms.form_page)),
            Route("GET", "/{unknown:path}", _not_found),
        ]

    async def _show(self, handler: PageHandler, request: Request) -> Response:
        visit = None
        try:
            visit = await self._authorise(request)
            body = await self._read_operation(request, visit) if request.scope["method"] == "POST" else None
            async with self._pages.permit(visit.grant.caller.tenant):
                self._service.authenticator.require_no_debt(visit.grant.caller)
                await pause_if_busy(visit.grant.tenant)
                if body is not None:
                    visit = await self._add_form(request, visit, body)
                query_type = handler.__annotations__[handler.__code__.co_varnames[1]]
                page = await handler(visit, forms.read_request(query_type, {**visit.query, **request.path}))
                await pause_if_busy(visit.grant.tenant)  # Rendering is the longest step of most pages.
        except (Refused, Unavailable) as error:
            return await self._refuse(request, error, visit)
        return self._respond(request, page, visit)

    async def _refuse(
        self, request: Request, error: Refused | Unavailable, visit: Visit | None = None, **variables: Any
    ) -> Response:
        if isinstance(error, RateLimited):
            await asyncio.sleep(LIMITED_DELAY_S)
        is_sign_in = request.scope["path"] == "/sign-in"
        page = _error_page("sign_in.html" if is_sign_in else "error.html", error)
        page.variables |= variables
        if request.caller and not (visit or is_sign_in):  # Tells the script whether another tab has signed in.
            page.variables["csrf"] = csrf_token(_cookie(request))
        if page.reason is Reason.UNAUTHENTICATED and not is_sign_in:
            if request.scope["method"] == "POST":  # Only a page is opened again after signing in.
                return redirect("/sign-in")
            address = f"{quote(request.scope['path'])}?{quote(request.scope['query_string'], safe='%&=+')}"
            return redirect(f"/sign-in#{address.removesuffix('?')}")
        return self._respond(request, page, visit, error)

    def _respond(
        self, request: Request, page: Page | Response, visit: Visit | None, error: Exception | None = None
    ) -> Response:
        """Render a page. As in the API, a refusal is logged and audited, and the caller pays for the size."""
        if isinstance(page, Page) and page.reason:
            cause: Exception = error or page.variables.get("cause") or Refused(page.reason)  # A form shows its errors.
            refusal = Refusal(page.reason, new_correlation_id(), page.variables.get("error", "")).with_cause(cause)
            caller = request.caller
            # For a session of all tenants, audit under the tenant and project in the path, which `authorise` checked.
            if caller and not caller.tenant and visit and visit.tenant != NONE:
                caller = replace(caller, tenant=visit.tenant, projects=frozenset({visit.project} - {NONE}))
            is_other_tenant = caller and request.path.get("tenant") not in (NONE, caller.tenant)
            project = None if is_other_tenant else request.path.get("project")
            self._refusals.audit(refusal, caller, request.peer, project, request.action)
        response = render(page, visit) if isinstance(page, Page) else page
        if visit:
            self._charge(request, response.body)
        return response

    def _charge(self, request: Request, body: bytes) -> None:
        if request.caller:
            self._service.authenticator.charge_caller(request.caller, len(body) // BYTES_PER_PERMIT)

    async def _find_session(self, request: Request, cookie: str) -> Grant:
        if not cookie:
            raise Refused(Reason.UNAUTHENTICATED)
        grant = await self._sessions.find(request.peer, cookie)
        request.caller = grant.caller
        current_caller.set(caller_key(request.caller))
        request.set_tenant(request.caller.tenant)
        if request.scope["method"] == "POST":  # Another site's page must not use up the session's permits.
            _require_own_origin(request, self._service.settings.console_url)
        return grant

    async def _authorise(self, request: Request) -> Visit:
        cookie = _cookie(request)
        grant = await self._find_session(request, cookie)
        expected_bytes = min(request.declared_bytes, LARGE_BODY_BYTES)
        self._service.authenticator.take_permits(grant.caller, PAGE_PERMITS + expected_bytes // BYTES_PER_PERMIT)
        # Another site can link to a form, but a POST has passed the origin check. So no other site can name a write.
        name, method = request.path.get("operation", ""), request.scope["method"]
        is_attempt = name in operations() and operations()[name].method == method
        request.action = name if is_attempt else f"{method} {request.route or '/'}"
        tenant, project = request.path.get("tenant", NONE), request.path.get("project", NONE)
        if len(request.scope["query_string"]) > MAX_QUERY_BYTES and "operation" not in request.path:
            raise Refused(Reason.REQUEST_INVALID, "the query is too long: use fewer or shorter filters")
        query = _decode(request.scope["query_string"])
        visit = Visit(self._service, grant, csrf_token(cookie), tenant, project, request.scope["path"], query, None)
        await visit.authorise()
        return visit

    async def _read_operation(self, request: Request, visit: Visit) -> bytes:
        """Read an operation's form. The form can be large, so every check that does not need it comes first."""
        forms.find_operation(visit, request.path["operation"])
        self._service.outbox.gate.require_reserve()
        body = await request.read_body(FORM, LARGE_BODY_BYTES)
        if not request.declared_bytes:
            self._charge(request, body)
        return body

    async def _add_form(self, request: Request, visit: Visit, body: bytes) -> Visit:
        """Authorise again, because the session can end or lose a project while the request waits."""
        cookie = _cookie(request)
        visit = replace(visit, grant=await self._find_session(request, cookie))
        await visit.authorise()
        return replace(visit, form=_decode_with_token(body, cookie))

    async def _sign_in(self, request: Request) -> Response:
        if request.scope["method"] != "POST":
            return render(Page("sign_in.html", has_private_host=has_private_host(self._service.settings)))
        form = dict[str, str]()
        try:
            _require_own_origin(request, self._service.settings.console_url)
            form = _decode(await request.read_body(FORM, MAX_SIGN_IN_BYTES))
            secret = form.get("secret", "").strip().rpartition("/sign-in#")[2]
            rights = {"write": "read_only" not in form, "read_payloads": "payloads" in form}
            if secret.startswith(LINK_PREFIX):
                cookie = await self._sessions.start_with_link(request.peer, secret, **rights)
            else:
                request.caller = await self._service.authenticator.identify(request.peer, secret, SIGN_IN_ADVICE)
                request.set_tenant(request.caller.tenant)
                cookie = await self._sessions.start_with_credential(request.caller, secret, **rights)
        except (Refused, Unavailable) as error:
            may_reopen_link = LINK_PREFIX in form.get("secret", "") and isinstance(error, Unavailable | RateLimited)
            # With `submitted`, the checkboxes keep their state.
            return await self._refuse(request, error, submitted=list(form), may_reopen_link=may_reopen_link)
        if replaced := _cookie(request):  # The browser forgets this cookie, so its user could never sign out.
            with suppress(Unavailable):
                await self._sessions.end(replaced)
        return redirect("/", (b"set-cookie", f"{COOKIE}={cookie}; {COOKIE_ATTRIBUTES}".encode()))

    async def _sign_out(self, request: Request) -> Response:
        try:
            cookie = _cookie(request)
            grant = await self._find_session(request, cookie)
            try:
                _decode_with_token(await request.read_body(FORM, MAX_SIGN_IN_BYTES), cookie)
            except Refused:  # Charge only failures, so that a session over its rate limit can still sign out.
                self._service.authenticator.take_permits(grant.caller, PAGE_PERMITS)
                raise
            await self._sessions.end(cookie)
        except (Refused, Unavailable) as error:
            advice = "you may still be signed in: sign out again, or delete this site's cookies"
            return await self._refuse(request, error, warning=advice)
        return redirect("/sign-in", (b"set-cookie", f"{COOKIE}=; Max-Age=0; {COOKIE_ATTRIBUTES}".encode()))


def _require_own_origin(request: Request, console_url: str | None) -> None:
    """Without TLS, only a loopback host is trusted. Any site can point its own name at this address (DNS rebinding)."""
    headers = Headers(scope=request.scope)
    host, origin = headers.get("host", ""), headers.get("origin", "")
    configured = console_url and console_url.lower().removesuffix(":443")  # As browsers write it.
    if origin not in (f"https://{host}", f"http://{host}", configured):
        advice = "use the address in `console_url`" if configured else "behind a proxy, set `console_url`"
        raise Refused(Reason.ROLE_FORBIDDEN, f"the form came from another site: {advice}")
    if origin.startswith("http://") and not LOOPBACK_HOST.fullmatch(origin.removeprefix("http://")):
        raise Refused(Reason.ROLE_FORBIDDEN, "the console needs HTTPS at this address: use a TLS proxy or a tunnel")


def _cookie(request: Request) -> str:
    """Find only our cookie. Decoding all cookies would let an anonymous request take milliseconds."""
    found = OWN_COOKIE.search(";" + Headers(scope=request.scope).get("cookie", ""))
    return found[1] if found else ""


def _decode(encoded: bytes) -> dict[str, str]:
    """Decode a form or a query. `parse_qsl` would block ingest for most of a second with a megabyte of escapes."""
    if encoded.count(b"&") >= MAX_FIELDS or BROKEN_ESCAPE.search(encoded):
        raise Refused(Reason.REQUEST_INVALID, "the form or the query is malformed")
    fields = (field.partition(b"=") for field in encoded.split(b"&") if field)
    return {_unquote(name): _unquote(value) for name, _, value in fields}


def _decode_with_token(body: bytes, cookie: str) -> dict[str, str]:
    """Decode a form, and require the session's CSRF token in it."""
    form = _decode(body)
    if not hmac.compare_digest(form.get("csrf", "").encode(), csrf_token(cookie).encode()):
        advice = "reload the page, check whether the change was made, and try again"
        raise Refused(Reason.ROLE_FORBIDDEN, f"the form belongs to another session: {advice}")
    return form


def _unquote(text: bytes) -> str:
    # Quoted-printable has the same escapes with `=` for `%`, and its decoder is written in C.
    quoted_printable = text.replace(b"=", b"%3D").replace(b"%", b"=").replace(b"+", b" ")
    return binascii.a2b_qp(quoted_printable).decode(errors="replace")


def _error_page(template: str, error: Refused | Unavailable) -> Page:
    if isinstance(error, Unavailable):
        advice = error.notes or "If you made a change, check the state before you repeat it."
        if error.is_fenced:
            advice = error.with_notes("See its state in `postseal tenant list`. After a move, use its new cell.")
        elif isinstance(error, DatabaseBusy) and not error.notes:
            advice = f"If you searched, narrow the filters. {advice}"
        return Page(template, Reason.UNAVAILABLE, error=f"{str(error).rstrip('.')}. {advice}")
    return Page(template, error.reason, error=error.detail)


async def _constant(response: Response, _request: Request) -> Response:
    return response


async def _not_found(_request: Request) -> Response:
    return render(Page("error.html", Reason.NOT_FOUND, error="there is no such page"))
