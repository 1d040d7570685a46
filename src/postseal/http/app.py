"""The ASGI application: routing, problem responses for exceptions, health probes and metrics.

Paths are matched as sent, without normalisation. A path with a percent sign, an empty segment or a dot segment is 404.
"""

import asyncio
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Literal

import structlog
from msgspec import Struct
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from starlette import routing
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Receive, Scope, Send

from postseal import correlation
from postseal.correlation import new_correlation_id
from postseal.errors import AdminError, Reason, Refusal, Refused, Unavailable
from postseal.http import responses
from postseal.http.delivery import PullEndpoints, SenderEndpoints
from postseal.http.device import DeviceEndpoints
from postseal.http.ingest import EnvelopeEndpoints, StreamEndpoints
from postseal.http.openapi import reference_routes
from postseal.http.request import CALLER, DISCONNECTED, BodyBudget, ClientGone, TrustedProxies, read_head
from postseal.http.responses import Refusals
from postseal.http.routing import JSON, Content, Route, Router, json_response, operation_routes, public_route
from postseal.logs import where
from postseal.metrics import Metrics
from postseal.registry.authentication import RateLimited
from postseal.service.compose import Service
from postseal.service.status import Readiness, Sampler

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


OPENMETRICS = "application/openmetrics-text"
CACHE_S = 1.0


@dataclass(slots=True)
class _Format:
    encode: Callable[[CollectorRegistry], bytes]
    media_type: str
    text: bytes = b""
    cached_at_s: float | None = None
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)


class Health(Struct, frozen=True):
    """The result of a successful probe."""

    status: Literal["ok", "ready"]


class HealthEndpoints:
    """The liveness and readiness probes."""

    def __init__(self, readiness: Readiness) -> None:
        self._readiness = readiness

    def routes(self) -> list[Route]:
        """Return the routes."""
        health = Content(JSON, Health)
        return [
            public_route("GET", "/healthz", self.healthz, health),
            public_route("GET", "/readyz", self.readyz, health),
        ]

    async def healthz(self, _request: Request) -> Response:
        """Check that the process is running."""
        return json_response(Health("ok"))

    async def readyz(self, _request: Request) -> Response:
        """Check that the service can commit. Responds with 503 if it cannot."""
        await self._readiness.require()
        return json_response(Health("ready"))


class MetricsEndpoints:
    """Serves the metrics of all processes, cached for CACHE_S."""

    def __init__(self, metrics: Metrics, sampler: Sampler) -> None:
        self._metrics = metrics
        self._sampler = sampler
        self._prometheus = _Format(*choose_encoder("text/plain"))
        self._openmetrics = _Format(*choose_encoder(OPENMETRICS))

    def routes(self) -> list[Route]:
        """Return the routes."""
        text: dict[str, Any] = {"type": "string"}
        return [public_route("GET", "/metrics", self.get, Content("text/plain", text), Content(OPENMETRICS, text))]

    async def get(self, request: Request) -> Response:
        """Get metrics in the Prometheus text format, or as OpenMetrics if the Accept header asks for it."""
        output = self._openmetrics if OPENMETRICS in request.headers.get("accept", "") else self._prometheus
        async with output.lock:
            if output.cached_at_s is None or time.monotonic() - output.cached_at_s >= CACHE_S:
                self._sampler.sample()
                await self._sampler.sample_backlog()
                # Encoding reads the files of the other processes, so it runs in a thread.
                output.text = await asyncio.to_thread(output.encode, self._metrics.exposed())
                output.cached_at_s = time.monotonic()
        return Response(output.text, headers={"content-type": output.media_type, "cache-control": "no-store"})
