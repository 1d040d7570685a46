"""The console's routes, and the checks before a page: origin, session, CSRF token, tenant and project."""

import hmac
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final
from urllib.parse import parse_qsl

from starlette.datastructures import Headers
from starlette.requests import cookie_parser

from postseal.console import audit, deliveries, destinations, devices, events, forms, now, projects
from postseal.console.rendering import redirect, render, static_files
from postseal.console.sessions import LINK_PREFIX, Sessions, csrf_token
from postseal.console.visit import NONE, Page, Visit
from postseal.errors import AdminError, Reason, Refused, Unavailable
from postseal.http.request import Request
from postseal.http.responses import Response, status_of
from postseal.http.routing import Route
from postseal.service.compose import Service

COOKIE: Final = "__Host-postseal"
COOKIE_ATTRIBUTES: Final = "Path=/; Secure; HttpOnly; SameSite=Strict"
MAX_FORM_BYTES: Final = 1024 * 1024
MAX_SIGN_IN_BYTES: Final = 16 * 1024
MAX_FIELDS: Final = 64

PageHandler = Callable[[Visit, Any], Awaitable[Page | Response]]
"""The second parameter's type declares the parameters of the path and the query."""

PAGES: Final[dict[str, PageHandler]] = {
    "now": now.page,
    "devices": devices.list_page,
    "devices/{device}": devices.device_page,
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
    "audit/credentials": audit.credentials_page,
    "audit/holds": audit.holds_page,
    "projects": projects.list_page,
    "operations": forms.list_page,
    "operations/{operation}": forms.form_page,
}
"""The pages below /{tenant}/{project}/."""


class Console:
    """The console of one process."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._sessions = Sessions(service.admin, service.authenticator, service.settings)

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
            query_type = handler.__annotations__[handler.__code__.co_varnames[1]]
            page = await handler(visit, forms.read_request(query_type, {**visit.query, **request.path}))
        except (Refused, AdminError, Unavailable) as error:
            is_signed_out = isinstance(error, Refused) and error.reason is Reason.UNAUTHENTICATED
            page = redirect("/sign-in") if is_signed_out else _error_page("error.html", error)
        return render(page, visit) if isinstance(page, Page) else page

    async def _authorise(self, request: Request) -> Visit:
        cookie = _cookie(request)
        if not cookie:
            raise Refused(Reason.UNAUTHENTICATED)
        # The form comes first, because the session can end while a body arrives.
        form = await self._read_form(request, cookie) if request.scope["method"] == "POST" else None
        grant = await self._sessions.find(request.peer, cookie)
        tenant, project = request.path.get("tenant", NONE), request.path.get("project", NONE)
        query = _decode(request.scope["query_string"])
        visit = Visit(self._service, grant, csrf_token(cookie), tenant, project, request.scope["path"], query, form)
        await visit.authorise()
        return visit

    async def _read_form(self, request: Request, cookie: str | None) -> dict[str, str]:
        """Read a form that one of our own pages submitted. Only the sign-in form has no cookie and no token."""
        headers = Headers(scope=request.scope)
        host = headers.get("host")
        if headers.get("origin", "") not in (f"http://{host}", f"https://{host}", self._service.settings.console_url):
            raise Refused(Reason.ROLE_FORBIDDEN, "the form came from another site: behind a proxy, set `console_url`")
        max_bytes = MAX_FORM_BYTES if cookie else MAX_SIGN_IN_BYTES
        form = _decode(await request.read_body("application/x-www-form-urlencoded", max_bytes))
        if cookie is not None and not hmac.compare_digest(form.get("csrf", "").encode(), csrf_token(cookie).encode()):
            raise Refused(Reason.ROLE_FORBIDDEN, "the form belongs to another session: reload the page")
        return form

    async def _sign_in(self, request: Request) -> Response:
        if request.scope["method"] != "POST":
            return render(Page("sign_in.html"))
        try:
            form = await self._read_form(request, None)
            secret = form.get("secret", "").strip().rpartition("/sign-in#")[2]
            if secret.startswith(LINK_PREFIX):
                cookie = await self._sessions.start_with_link(request.peer, secret)
            else:
                cookie = await self._sessions.start_with_credential(
                    request.peer, secret, write="read_only" not in form, read_payloads="payloads" in form
                )
        except (Refused, Unavailable) as error:
            return render(_error_page("sign_in.html", error))
        return redirect("/", (b"set-cookie", f"{COOKIE}={cookie}; {COOKIE_ATTRIBUTES}".encode()))

    async def _sign_out(self, request: Request) -> Response:
        try:
            await self._read_form(request, _cookie(request))
            await self._sessions.end(_cookie(request))
        except (Refused, Unavailable) as error:
            return render(_error_page("error.html", error))
        return redirect("/sign-in", (b"set-cookie", f"{COOKIE}=; Max-Age=0; {COOKIE_ATTRIBUTES}".encode()))


def _cookie(request: Request) -> str:
    return cookie_parser(Headers(scope=request.scope).get("cookie", "")).get(COOKIE, "")


def _decode(encoded: bytes) -> dict[str, str]:
    try:
        return dict(parse_qsl(encoded.decode(), keep_blank_values=True, max_num_fields=MAX_FIELDS))
    except ValueError:
        raise Refused(Reason.REQUEST_INVALID, "the form or the query is malformed") from None


def _error_page(template: str, error: Refused | AdminError | Unavailable) -> Page:
    if isinstance(error, Unavailable):
        advice = "If you searched, narrow the filters. If you made a change, check the state before you repeat it."
        return Page(template, status_of(Reason.UNAVAILABLE), error=f"{str(error).rstrip('.')}. {advice}")
    return Page(template, status_of(error.reason), error=error.detail if isinstance(error, Refused) else str(error))


async def _constant(response: Response, _request: Request) -> Response:
    return response


async def _not_found(_request: Request) -> Response:
    return render(Page("error.html", status_of(Reason.NOT_FOUND), error="there is no such page"))
