"""Publishes deliveries to NATS JetStream, for destinations and webhooks whose URL is `nats:NAME`.

A tenant chooses only the last token of the subject. Each tenant needs its own stream, because JetStream drops repeated
ids per stream, and an application can choose the id of a delivery.
"""

# The client library leaves some parameters untyped.
# pyright: reportUnknownMemberType=false

import asyncio
import re
import time
from http import HTTPStatus
from typing import TYPE_CHECKING, Self

import structlog

from postseal import broker
from postseal.delivery.push.http import HttpSender, PushRequest, http_sender
from postseal.errors import StartupError
from postseal.rules.delivery import AttemptResult, Code
from postseal.settings import Settings
from postseal.tasks import SharedTask

if TYPE_CHECKING:
    from nats.aio.client import Client

NATS_URL = re.compile("nats:([a-z0-9_-]{1,63})")
HEADER_BYTES = 4096  # Headers count towards the broker's limit, and exceeding it would close the shared connection.
MAX_ACK_BYTES = 4096  # A subscriber can reply in place of the stream, and the reply is parsed as JSON.
MESSAGE_TOO_LARGE = 10054  # JetStream's error code

_log = structlog.get_logger("postseal.nats")

_TOO_LARGE = AttemptResult(
    Code.STATUS_4XX, status=HTTPStatus.REQUEST_ENTITY_TOO_LARGE, advice="Raise the broker's limit for message sizes."
)


class NatsSender:
    """A `Sender` for `nats:` URLs that passes other URLs to `http`. Use it as an async context manager."""

    def __init__(self, url: str, http: HttpSender, timeout_s: float) -> None:
        self._url, self._http, self._timeout_s = url, http, timeout_s
        self._client: Client | None = None
        self._failure: str | None = None
        self._connecting = SharedTask(self._reconnect)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.__aexit__()
        await self._connecting.stop()
        if self._client:
            await broker.close(self._client)

    async def send(self, request: PushRequest) -> AttemptResult:
        """Make one attempt, as `Sender` specifies. The acknowledgement of the tenant's stream is success."""
        if not (target := NATS_URL.fullmatch(request.url)):
            return await self._http.send(request)
        if not request.secrets:
            return AttemptResult(Code.SECRET_UNUSABLE, ours=True)
        request = await request.sign(time.time())
        try:
            async with asyncio.timeout(self._timeout_s):
                return await self._publish(await self._connect(), request, target[1])
        except Exception as error:  # noqa: BLE001 - every failure becomes a code
            advice = f"NATS cannot be used, because {broker.describe(error)}."
            return AttemptResult(Code.CONNECT_FAILED, ours=True, advice=advice)

    async def _connect(self) -> "Client":
        return self._client if self._client and self._client.is_connected else await self._connecting.run()

    async def _reconnect(self) -> "Client":
        try:
            self._client = await broker.connect(self._url, max_message_bytes=MAX_ACK_BYTES)
        except Exception as error:
            before, self._failure = self._failure, broker.describe(error)
            if self._failure != before:
                _log.warning("nats_unavailable", why=self._failure)
            raise
        if self._failure:
            _log.info("nats_connected")
        self._failure = None
        return self._client

    async def _publish(self, client: "Client", request: PushRequest, name: str) -> AttemptResult:
        from nats.js.errors import APIError, NoStreamResponseError  # noqa: PLC0415 - the library is optional

        if len(request.body) + HEADER_BYTES > client.max_payload:
            return _TOO_LARGE
        # A dot would put tenant `a.b` inside the subjects of tenant `a`. No id contains a tilde.
        tenant, project = request.tenant.replace(".", "~"), request.project.replace(".", "~")
        stream, prefix = f"POSTSEAL_DELIVERIES_{tenant}", f"postseal.deliveries.{tenant}"
        headers = {"Nats-Msg-Id": str(request.delivery), "Content-Type": request.media_type, **request.signature}
        try:
            await client.jetstream().publish(
                f"{prefix}.{project}.{name}", request.body, timeout=self._timeout_s, stream=stream, headers=headers
            )
        except (APIError, NoStreamResponseError) as error:
            if isinstance(error, APIError) and error.err_code == MESSAGE_TOO_LARGE:
                return _TOO_LARGE
            advice = f"Create the stream {stream} with the subjects {prefix}.>, or make room in it."
            return AttemptResult(Code.STATUS_5XX, advice=advice)
        return AttemptResult()


def configured_sender(settings: Settings, max_connections: int) -> HttpSender | NatsSender:
    """Build the sender for HTTP, and for NATS if `nats_url` is set. Raises StartupError."""
    http = http_sender(settings, max_connections)
    if settings.nats_url is None:
        return http
    try:
        broker.check_url(settings.nats_url)
    except ValueError as error:
        raise StartupError(f"setting nats_url cannot be used: {error}") from None
    return NatsSender(settings.nats_url, http, settings.send_timeout_s)
