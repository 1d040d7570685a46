"""`/healthz`, `/readyz` and `/metrics`. They need no credential and name no tenant.

Metrics reveal traffic volumes, so a public proxy should block that path.
"""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Literal

from msgspec import Struct
from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from starlette.requests import Request
from starlette.responses import Response

from postseal.http.routing import JSON, Content, Route, json_response, public_route
from postseal.metrics import Metrics
from postseal.service.status import Readiness, Sampler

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
