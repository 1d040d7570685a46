"""The ASGI application: routes requests and turns exceptions into problem responses.

Paths are matched as sent, without normalisation. A path with a percent sign, an empty segment or a dot segment is 404.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from http import HTTPStatus

import structlog
from starlette import routing
from starlette.exceptions import HTTPException
from starlette.types import ASGIApp, Receive, Scope, Send

from postseal import correlation
from postseal.correlation import new_correlation_id
from postseal.errors import AdminError, Refused, Unavailable
from postseal.http import responses
from postseal.http.delivery import PullEndpoints, SenderEndpoints
from postseal.http.device import DeviceEndpoints
from postseal.http.health import HealthEndpoints, MetricsEndpoints
from postseal.http.ingest import EnvelopeEndpoints
from postseal.http.openapi import reference_routes
from postseal.http.operations import operation_routes
from postseal.http.request import CALLER, DISCONNECTED, BodyBudget, ClientGone, TrustedProxies, read_head
from postseal.http.responses import Refusals
from postseal.http.routing import Route, Router
from postseal.http.streams import StreamEndpoints
from postseal.logs import where
from postseal.outcomes import Reason, Refusal
from postseal.registry.authentication import RateLimited
from postseal.service.compose import Service

DISCONNECT_PERMITS = 50
"""Rate limit cost of a disconnect. Cancelling a handler can force a new database connection."""

LIMITED_DELAY_S = 0.1
"""Maximum delay of a 429 response. It slows down clients that retry immediately."""

_log = structlog.get_logger("postseal.http")


def _build_routes(service: Service, proxies: TrustedProxies, refusals: Refusals) -> list[Route]:
    """Return all routes, in the order of the API reference."""
    settings, authenticator = service.settings, service.authenticator
    anonymous_budget = BodyBudget(settings.max_pending_body_bytes)
    authenticated_budget = BodyBudget(settings.max_pending_body_bytes)
    router = Router(authenticator, service.ingest, proxies, authenticated_budget)
    envelopes = EnvelopeEndpoints(
        inbox=service.inbox,
        authenticator=authenticator,
        proxies=proxies,
        max_envelope_bytes=settings.max_envelope_bytes,
        anonymous_budget=anonymous_budget,
        authenticated_budget=authenticated_budget,
        refusals=refusals,
    )
    health = HealthEndpoints(service.readiness)
    routes = [
        *DeviceEndpoints(service, proxies, anonymous_budget).routes(router),
        *envelopes.routes(),
        *StreamEndpoints(service).routes(router),
        *SenderEndpoints(service, refusals).routes(router),
        *PullEndpoints(service).routes(router),
        *operation_routes(service, router),
        *health.routes(),
        *MetricsEndpoints(service.metrics, service.sampler).routes(),
    ]
    return routes + reference_routes(routes, service.kinds)


class App:
    """The HTTP API of one process. Raises StartupError for an invalid setting."""

    def __init__(self, service: Service) -> None:
        self.refusals = Refusals(service.metrics, service.inbox.refusals)
        self._authenticator = service.authenticator
        self._proxies = TrustedProxies(service.settings.trusted_proxies)
        routes = _build_routes(service, self._proxies, self.refusals)
        paths = {route.path: _Methods(other for other in routes if other.path == route.path) for route in routes}
        self._exact = {path.encode(): methods for path, methods in paths.items() if "{" not in path}
        patterns = [routing.Route(path, methods) for path, methods in paths.items() if "{" in path]
        self._router = routing.Router(patterns, redirect_slashes=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request. Submitted envelopes are committed even if the client disconnects."""
        state = scope["state"]
        try:
            await self._dispatch(scope, receive, send)
        except ClientGone:
            return
        except asyncio.CancelledError:
            if not state.get(DISCONNECTED):
                raise
            if caller := state.get(CALLER):
                self._authenticator.charge_caller(caller, DISCONNECT_PERMITS)
        except Exception as error:  # noqa: BLE001 - every error gets a response
            response = self._problem(scope, error)
            # Break the reference cycle that would keep the request body in memory.
            error.__traceback__ = error.__context__ = None
            with suppress(asyncio.CancelledError):  # The client has left, or the process stops.
                if isinstance(error, RateLimited):
                    await asyncio.sleep(min(error.quota.retry_after_s, LIMITED_DELAY_S))
                await responses.send_response(send, response)

    async def _dispatch(self, scope: Scope, receive: Receive, send: Send) -> None:
        exact = self._exact.get(scope["raw_path"])
        if exact is not None:
            await exact(scope, receive, send)
            return
        if b"%" in scope["raw_path"]:
            raise HTTPException(404)
        # This key makes Starlette raise HTTPException instead of sending its own response.
        scope["app"] = self
        await self._router(scope, receive, send)

    def _problem(self, scope: Scope, error: Exception) -> responses.Response:
        correlation_id = error.correlation_id if isinstance(error, RateLimited) else new_correlation_id()
        headers: tuple[responses.Header, ...] = ()
        match error:
            case Refused():
                refused = error
            case AdminError():
                refused = Refused(error.reason, str(error))
            case HTTPException():
                refused = Refused(
                    Reason.METHOD_NOT_ALLOWED
                    if error.status_code == HTTPStatus.METHOD_NOT_ALLOWED
                    else Reason.NOT_FOUND
                )
                headers = tuple((k.lower().encode(), v.encode()) for k, v in (error.headers or {}).items())
            case Unavailable():
                refused = Refused(Reason.UNAVAILABLE, str(error))
            case _:
                # The exception's message is omitted because it may quote the request.
                _log.error(
                    "unexpected error",
                    error=type(error).__name__,
                    at=where(error),
                    correlation_id=correlation.text(correlation_id),
                )
                refused = Refused(Reason.UNAVAILABLE, "An unexpected error occurred. The outcome is unknown.")
        is_audited = isinstance(error, RateLimited) and error.audited
        self.record_refusal(scope, Refusal(refused.reason, correlation_id, refused.detail), is_audited=is_audited)
        return responses.from_refused(refused, correlation_id, *headers)

    def record_refusal(self, scope: Scope, refusal: Refusal, *, is_audited: bool = False) -> None:
        """Count and log a refusal. Audit it if the caller is authenticated, unless it `is_audited` already."""
        head = read_head(scope, self._proxies)
        caller = scope["state"].get(CALLER) or self._authenticator.peek(head.credential)
        if is_audited:
            self.refusals.note(refusal, caller, head.peer)
        else:
            self.refusals.audit(refusal, caller, head.peer, scope.get("path_params", {}).get("project"))


class _Methods:
    """Dispatches the requests for one path by method. HEAD uses the GET handler."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._handlers: dict[str, ASGIApp] = {route.method: route.handle for route in routes}
        if "GET" in self._handlers:
            self._handlers["HEAD"] = self._handlers["GET"]
        self._allow = ", ".join(self._handlers)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        handle = self._handlers.get(scope["method"])
        if handle is None:
            raise HTTPException(405, headers={"allow": self._allow})
        await handle(scope, receive, send)
