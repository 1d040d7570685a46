"""The HTTP API: routing, problem responses for exceptions, health probes and metrics.

Paths are matched as sent, without normalisation. A path with a percent sign, an empty segment or a dot segment is 404.
"""

import asyncio
import math
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from http import HTTPStatus
from typing import Literal

import psycopg
from msgspec import Struct
from prometheus_client.exposition import choose_encoder
from starlette.datastructures import Headers
from starlette.routing import compile_path
from structlog.contextvars import bound_contextvars

from postseal import correlation, tracing
from postseal.correlation import new_correlation_id
from postseal.database.pool import ADVICE, UNUSABLE
from postseal.errors import UNKNOWN_PATH, Reason, Refusal, Refused, Unavailable
from postseal.http import responses
from postseal.http.delivery import PullEndpoints, SenderEndpoints
from postseal.http.device import DeviceEndpoints
from postseal.http.feed import FeedEndpoints
from postseal.http.ingest import EnvelopeEndpoints
from postseal.http.openapi import reference_routes
from postseal.http.request import BodyBudget, InvalidRequest, Request, TrustedProxies
from postseal.http.responses import LIMITED_DELAY_S, NO_STORE, Refusals, Response, from_content
from postseal.http.routing import JSON, Content, Handler, Route, Router, json_response, operation_routes, public_route
from postseal.http.streams import StreamEndpoints
from postseal.limits import RateLimiter, metered, parse_address, peer_key, wait_in_line
from postseal.logs import log_error
from postseal.registry.authentication import Caller, RateLimited
from postseal.service.compose import Service
from postseal.tasks import SharedTask, is_waiting

DISCONNECT_PERMITS = 50
"""Rate limit cost of a disconnect, unless a long poll is idle. A cancelled handler may close a database connection."""
MAX_PATH_BYTES = 1024
"""Far more than any route needs. A longer path is not matched, because each route's pattern would scan it."""

OPENMETRICS = "application/openmetrics-text"
CACHE_S = 1.0
PROBE_PATHS = (b"/healthz", b"/readyz")


def _api_routes(service: Service, refusals: Refusals) -> list[Route]:
    router = Router(service.authenticator, service.ingest, service.outbox.gate)
    routes = [
        *DeviceEndpoints(service).routes(router),
        *EnvelopeEndpoints(service, refusals).routes(),
        *FeedEndpoints(service).routes(router),
        *StreamEndpoints(service).routes(router),
        *SenderEndpoints(service, refusals).routes(router),
        *PullEndpoints(service).routes(router),
        *operation_routes(service, router),
        *StatusEndpoints(service).routes(),
    ]
    return routes + reference_routes(routes, service.kinds)


async def _wait_as_anonymous(request: Request) -> None:
    if request.scope["raw_path"] in PROBE_PATHS:
        # A slow health check can get the process restarted, so checks from private addresses have their own queue.
        address = parse_address(request.peer)
        line = "public probes" if address and address.is_global else "private probes"
        await wait_in_line(f"probes of {peer_key(request.peer)}", line)
    else:
        await wait_in_line(f"peer {peer_key(request.peer)}", "all anonymous")


class App:
    """Serves the HTTP API, or else the console's `routes`. Raises StartupError for an invalid setting."""

    def __init__(self, service: Service, routes: Sequence[Route] = ()) -> None:
        self.refusals = refusals = Refusals(service.metrics, service.inbox.refusals)
        self.proxies = TrustedProxies(service.settings.trusted_proxies)
        self.budget = BodyBudget(service.settings.max_pending_body_bytes)
        self._authenticator, self._is_console = service.authenticator, bool(routes)
        # Separate from the peer's permits, so that one revoked device does not make its neighbours queue.
        self._anonymous_disconnects = RateLimiter(service.authenticator.limiter.rate, time.monotonic)
        self._disconnects_repaid_s = -math.inf  # After this time no peer is in debt, so requests skip the lookup.
        self._on_seen = service.presence.on_seen
        paths: dict[str, dict[str, Handler]] = {}
        for route in routes or _api_routes(service, refusals):
            for method in ("GET", "HEAD") if route.method == "GET" else (route.method,):
                paths.setdefault(route.path, {})[method] = route.handle
        self._exact = {path.encode(): handlers for path, handlers in paths.items() if "{" not in path}
        self._patterns = [(path, compile_path(path)[0], handlers) for path, handlers in paths.items() if "{" in path]

    async def respond(self, request: Request) -> Response:
        """Run the request's handler. Submitted envelopes are committed even if the call is cancelled."""
        return await (self._respond_traced(request) if tracing.is_enabled() else self._respond(request))

    async def _respond_traced(self, request: Request) -> Response:
        """Open the span only after authentication, so that an anonymous client cannot write to the traces."""
        started_ns, scope = time.time_ns(), request.scope

        def open_span(caller: Caller) -> None:
            method, route = scope["method"], request.route or scope["raw_path"].decode()
            parent = Headers(scope=scope).get("traceparent")
            stack.enter_context(tracing.span(f"{method} {route}", "SERVER", [parent], started_ns=started_ns))
            http = {"http.request.method": method, "http.route": route}
            tracing.describe(http, tenant=caller.tenant, device=caller.device)

        with ExitStack() as stack:
            request.on_authenticated.append(open_span)
            stack.callback(request.on_authenticated.clear)  # A reference cycle would keep the body in memory.
            response = await self._respond(request)
            error = str(response.status) if response.status >= HTTPStatus.INTERNAL_SERVER_ERROR else None
            tracing.describe({"http.response.status_code": response.status}, error=error)
        return response

    async def _respond(self, request: Request) -> Response:
        def get_tenant() -> str | None:
            return request.caller.tenant if request.caller else self._authenticator.recall_tenant(request.credential)

        if request.scope["method"] == "POST":  # A device whose gateway passes only GET can neither send nor receive.
            request.on_authenticated.append(self._on_seen)
        delay_s = 0.0
        try:
            if self._has_excess_disconnects(request):  # A disconnect skips the queue after the handler.
                await _wait_as_anonymous(request)
            if self._is_console and request.nonce:  # API clients send a nonce, and browsers do not.
                raise Refused(Reason.METHOD_NOT_ALLOWED, "this is the console's URL: use the API's URL")
            handlers = self._exact.get(request.scope["raw_path"]) or self._match(request)
            if handle := handlers.get(request.scope["method"]):
                response = await metered(handle(request), get_tenant)
            else:
                refused = Refused(Reason.METHOD_NOT_ALLOWED, f"use {' or '.join(handlers)}")
                response = self.refuse(request, refused, (b"allow", ", ".join(handlers).encode()))
        except RateLimited as error:
            response, delay_s = self.refuse(request, error), min(error.quota.retry_after_s, LIMITED_DELAY_S)
        except Exception as error:  # noqa: BLE001 - every error gets a response
            response = self.refuse(request, error)
        finally:
            request.release()
        if delay_s:
            await asyncio.sleep(delay_s)
        # Anonymous and refused requests can bypass the tenants' shares of the event loop. Queueing their responses
        # limits them too, because a connection's next request starts only after the previous response.
        if request.caller is None:
            await _wait_as_anonymous(request)
        elif response.status >= HTTPStatus.BAD_REQUEST:
            await wait_in_line(request.caller.tenant)
        if request.nonce:  # The nonce lets the client recognise a cached response or a dropped query.
            names = [(b"postseal-query", request.query_names)] if request.query_names else []
            headers = (*response.headers, (b"postseal-nonce", request.nonce), *names)
            return Response(response.status, headers, response.body)
        return response

    def _has_excess_disconnects(self, request: Request) -> bool:
        """Whether the peer disconnects too often. Probes and recently valid API credentials are exempt."""
        if time.monotonic() >= self._disconnects_repaid_s:
            return False
        is_known = not self._is_console and self._authenticator.recall_tenant(request.credential)
        if is_known or request.scope["raw_path"] in PROBE_PATHS:
            return False
        return self._anonymous_disconnects.remaining(peer_key(request.peer)) < 0

    async def respond_invalid(self, request: Request, error: InvalidRequest) -> Response:
        """Refuse a request with valid headers and invalid chunks. The audit event needs its caller and project."""
        if self._is_console:
            # Only the console's handlers can find the session. They change nothing without a complete body.
            if (response := await self.respond(request)).status >= HTTPStatus.BAD_REQUEST:
                return response
        elif request.credential:
            with suppress(Exception):  # An unknown caller or path does not change the response.
                request.caller = await self._authenticator.identify(request.peer, request.credential)
                self._match(request)
        return self.refuse(request, error)

    def on_disconnect(self, request: Request) -> None:
        """Charge the caller, or else the peer, for a handler that was cancelled. Call this in the handler's task."""
        if request.caller:
            if not is_waiting.get():  # A long poll that waits has paid for its work, and holds no connection.
                self._authenticator.charge_caller(request.caller, DISCONNECT_PERMITS)
        elif request.scope["raw_path"] not in PROBE_PATHS:
            if self._has_excess_disconnects(request):  # Show the flood in the metrics and the log.
                self.refuse(request, Refused(Reason.PEER_RATE_LIMITED))
            limiter, key = self._anonymous_disconnects, peer_key(request.peer)
            limiter.charge(key, 1)
            repaid_s = time.monotonic() - limiter.remaining(key) / limiter.rate.per_s
            self._disconnects_repaid_s = max(self._disconnects_repaid_s, repaid_s)

    def refuse(self, request: Request, error: Exception, *headers: responses.Header) -> Response:
        """Count and log an error, audit it if the caller is authenticated, and build the response."""
        correlation_id = error.correlation_id if isinstance(error, RateLimited) else new_correlation_id()
        match error:
            case Refused():
                refused = error
            case Unavailable():
                refused = Refused(Reason.UNAVAILABLE, error.with_notes(str(error)))
            case psycopg.Error() if error.sqlstate in ADVICE:  # The pool has logged the remedy.
                refused = Refused(Reason.UNAVAILABLE, UNUSABLE)
            case _:
                # The exception's message is omitted because it may quote the request.
                with bound_contextvars(correlation_id=correlation.text(correlation_id)):
                    log_error("unexpected error", error, "error")
                is_read = request.scope["method"] in ("GET", "HEAD")
                effect = "ended the request" if is_read else "left the outcome unknown. Check the state, then retry"
                advice = "See `unexpected error` in the service's log."
                refused = Refused(Reason.UNAVAILABLE, f"An unexpected error {effect}. {advice}")
        # Break any reference cycle that would keep the request body in memory.
        error.__traceback__ = error.__context__ = None
        refusal = Refusal(refused.reason, correlation_id, refused.detail).with_cause(error)
        tracing.describe(reason=refused.reason, correlation_id=correlation.text(correlation_id))
        caller = request.caller or self._authenticator.peek(request.credential)
        if caller is None or (isinstance(error, RateLimited) and error.audited):
            self.refusals.note(refusal, caller, request.peer, request.credential)
        else:
            self.refusals.audit(refusal, caller, request.peer, request.path.get("project"), request.action)
        return responses.from_refused(refused, refusal, *headers)

    def _match(self, request: Request) -> dict[str, Handler]:
        """Set the request's path parameters and return the path's handlers by method."""
        if len(raw_path := request.scope["raw_path"]) <= MAX_PATH_BYTES and b"%" not in raw_path:
            for route, pattern, handlers in self._patterns:
                if found := pattern.match(request.scope["path"]):
                    request.route, request.path = route, found.groupdict()
                    return handlers
        raise Refused(Reason.NOT_FOUND, UNKNOWN_PATH)


class Health(Struct, frozen=True, omit_defaults=True):
    """The result of a successful probe. `warning` describes a risk that does not stop the service."""

    status: Literal["ok", "ready"]
    warning: str | None = None


class StatusEndpoints:
    """Probes and metrics, which need no credential. Metrics reveal traffic volumes, so a proxy should block them."""

    def __init__(self, service: Service) -> None:
        self._service = service
        self._scraping = {each: SharedTask(partial(self._scrape, each)) for each in ("text/plain", OPENMETRICS)}
        self._scrapes: dict[str, tuple[float, Response]] = {}

    def routes(self) -> list[Route]:
        """Return the routes."""
        text = {"type": "string"}
        return [
            public_route("/healthz", self.healthz, Content(JSON, Health)),
            public_route("/readyz", self.readyz, Content(JSON, Health)),
            public_route("/metrics", self.metrics, Content("text/plain", text), Content(OPENMETRICS, text)),
        ]

    async def healthz(self, _request: Request) -> Response:
        """Check that the process is running."""
        return json_response(Health("ok"))

    async def readyz(self, _request: Request) -> Response:
        """Check that the service can commit. Responds with 503 if it cannot."""
        await self._service.readiness.require()
        return json_response(Health("ready", self._service.sampler.failover_risk))

    async def metrics(self, request: Request) -> Response:
        """Get metrics in the Prometheus text format, or as OpenMetrics if the Accept header asks for it."""
        accept = Headers(scope=request.scope).get("accept", "")
        wanted = OPENMETRICS if OPENMETRICS in accept else "text/plain"
        scraped_s, response = self._scrapes.get(wanted, (-math.inf, None))
        return response if response and time.monotonic() - scraped_s < CACHE_S else await self._scraping[wanted].run()

    async def _scrape(self, wanted: str) -> Response:
        encode, media_type = choose_encoder(wanted)
        self._service.sampler.sample()
        await self._service.backlog.refresh()
        # Encoding reads the files of the other processes, so it runs in a thread.
        response = from_content(await asyncio.to_thread(encode, self._service.metrics.exposed()), media_type, *NO_STORE)
        self._scrapes[wanted] = time.monotonic(), response
        return response
