"""Publishes deliveries to NATS JetStream, for destinations and webhooks whose URL is `nats:NAME`.

A tenant chooses only the last token of the subject. Each tenant needs its own stream, because JetStream drops repeated
ids per stream, and an application can choose the id of a delivery.
"""

# The client library leaves some parameters untyped.
# pyright: reportUnknownMemberType=false

import asyncio
import re
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from http import HTTPStatus
from typing import TYPE_CHECKING, Self

from postseal import broker
from postseal.client_tls import create_client_context
from postseal.delivery.push import connections
from postseal.delivery.push.addresses import Origin
from postseal.delivery.push.http import HttpSender, PushRequest, http_sender
from postseal.errors import StartupError
from postseal.rules.delivery import AttemptResult, Code
from postseal.settings import Settings
from postseal.tasks import SharedTask

if TYPE_CHECKING:
    from nats.aio.client import Client

NATS_URL = re.compile("nats:([a-z0-9_-]{1,63})")
LIBRARY_HEADER_BYTES = 256  # The library adds the first line of the headers, and the name of the expected stream.
MAX_ACK_BYTES = 4096  # Bounds the JSON that is parsed: any subscriber can reply in place of the stream.
# JetStream's error codes. A full stream gives the second.
MESSAGE_TOO_LARGE, STORE_FAILED, STREAM_SEALED = 10054, 10077, 10109

_TOO_LARGE = AttemptResult(
    Code.STATUS_4XX,
    status=HTTPStatus.REQUEST_ENTITY_TOO_LARGE,
    advice=(
        "The message is too large. Raise max_payload for the broker and the account, or the stream's max_msg_size. "
        "A new max_payload takes effect within a minute."
    ),
)


class _Connection:
    """One tenant's connection, which carries its concurrent attempts. It opens on first use, and again after a loss."""

    def __init__(
        self, tenant: str, connect: Callable[[], Awaitable[Client]], on_close: Callable[[_Connection], None]
    ) -> None:
        self.origin = Origin(tls=False, host="", port=0, tenant=tenant)  # The empty host matches no HTTP origin.
        self.opened_s = time.monotonic()
        self.attempts = 0
        self._client: Client | None = None
        self._connect, self._on_close = connect, on_close
        self._connecting = SharedTask(self._reconnect)

    async def get_client(self) -> Client:
        return self._client if self._client and self._client.is_connected else await self._connecting.run()

    async def _reconnect(self) -> Client:
        self._client = await self._connect()
        return self._client

    def close(self) -> None:
        self._on_close(self)

    async def disconnect(self) -> None:
        await self._connecting.stop()
        if self._client:
            await broker.close(self._client)


class NatsSender:
    """A `Sender` for `nats:` URLs that passes other URLs to `http`. Use it as an async context manager.

    Each tenant has its own connection, because the broker slows a connection whose subscribers do not read.
    These connections count towards the limits of the HTTP pool.
    """

    def __init__(self, url: str, http: HttpSender, timeout_s: float) -> None:
        self._url, self._http, self._timeout_s = url, http, timeout_s
        self._tls = create_client_context()  # A context for each connection would block the event loop.
        self._connections: dict[str, _Connection] = {}
        self._closing: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._http.__aexit__()
        await asyncio.gather(*self._closing)

    async def send(self, request: PushRequest) -> AttemptResult:
        """Make one attempt, as `Sender` specifies. The acknowledgement of the tenant's stream is success."""
        if not (target := NATS_URL.fullmatch(request.url)):
            return await self._http.send(request)
        if not request.secrets:
            return AttemptResult(Code.SECRET_UNUSABLE, ours=True)
        request = await request.sign(time.time())
        client = None
        try:
            async with asyncio.timeout(self._timeout_s), self._using(request.tenant) as client:
                result = await self._publish(client, request, target[1])
        except Exception as error:  # noqa: BLE001 - every failure becomes a code
            cause, code = broker.describe(error).replace("nats_url", "nats_deliveries_url"), Code.CONNECT_FAILED
            advice = f"NATS cannot be used, because {cause}."
            # nats-server 2.9 does not report a missing stream in another account.
            if client and isinstance(error, TimeoutError):
                code, advice = Code.SEND_TIMEOUT, f"{advice} Also check that the tenant's stream exists."
            result = AttemptResult(code, ours=True, advice=advice)
        self._http.log_advice(request, result)
        return result

    @asynccontextmanager
    async def _using(self, tenant: str) -> AsyncGenerator[Client]:
        # The pool closes an old connection only once it is idle, so it must get no further attempts.
        connection = self._connections.get(tenant)
        if not connection or time.monotonic() - connection.opened_s >= connections.MAX_AGE_S:
            connection = self._connections[tenant] = _Connection(tenant, self._connect, self._close)
        self._http.pool.use(connection)
        connection.attempts += 1
        try:
            yield await connection.get_client()
        finally:
            connection.attempts -= 1
            if not connection.attempts and connection in self._http.pool.open:
                self._http.pool.release(connection)

    def _close(self, connection: _Connection) -> None:
        if self._connections.get(connection.origin.tenant) is connection:
            del self._connections[connection.origin.tenant]
        self._http.pool.remove(connection)
        self._closing.add(task := asyncio.create_task(connection.disconnect()))
        task.add_done_callback(self._closing.discard)

    async def _connect(self) -> Client:
        return await broker.connect(self._url, max_message_bytes=MAX_ACK_BYTES, tls=self._tls)

    async def _publish(self, client: Client, request: PushRequest, name: str) -> AttemptResult:
        from nats.js.errors import APIError, NoStreamResponseError  # noqa: PLC0415 - the library is optional

        # A dot would put tenant `a.b` inside the subjects of tenant `a`. No id contains a tilde.
        tenant, project = request.tenant.replace(".", "~"), request.project.replace(".", "~")
        stream, prefix = f"POSTSEAL_DELIVERIES_{tenant}", f"postseal.deliveries.{tenant}"
        headers = {"Nats-Msg-Id": str(request.delivery), "Content-Type": request.media_type, **request.signature}
        header_bytes = LIBRARY_HEADER_BYTES + sum(len(f"{key}: {value}\r\n") for key, value in headers.items())
        if header_bytes + len(request.body) > client.max_payload:  # The broker would close the connection.
            return _TOO_LARGE
        try:
            ack = await client.jetstream().publish(
                f"{prefix}.{project}.{name}", request.body, timeout=self._timeout_s, stream=stream, headers=headers
            )
        except (APIError, NoStreamResponseError) as error:
            error_code = error.err_code if isinstance(error, APIError) else None
            if error_code == MESSAGE_TOO_LARGE:
                return _TOO_LARGE
            if error_code == STORE_FAILED:
                advice = f"The stream {stream} cannot store the message. Make room in it."
                return AttemptResult(Code.STATUS_5XX, status=HTTPStatus.INSUFFICIENT_STORAGE, advice=advice)
            if error_code == STREAM_SEALED:
                advice = f"The stream {stream} is sealed. Read its messages, then delete it and create it again."
                return AttemptResult(Code.STATUS_5XX, ours=True, advice=advice)
            # A stream without a leader looks like a missing stream. The receiver is not at fault in either case.
            advice = (
                f"JetStream is unavailable, or has no stream {stream} with the subjects {prefix}.>. "
                "Check that the stream exists and has a leader, and that the broker and the account have room. "
                "If the stream is in another account, check nats_deliveries_url and the imports of its account."
            )
            return AttemptResult(Code.STATUS_5XX, ours=True, advice=advice)
        # A cluster on nats-server 2.10 remembers the id of a message that it has refused. The cluster acknowledges
        # a retry as a duplicate, but without a sequence.
        if not ack.seq:
            advice = (
                f"The stream {stream} knows the message's id, but has not stored the message. Make room in the stream. "
                "A retry succeeds after the stream's duplicate window. Upgrade nats-server to avoid this wait."
            )
            return AttemptResult(Code.STATUS_5XX, ours=True, advice=advice)
        return AttemptResult()


def configured_sender(settings: Settings, max_connections: int) -> HttpSender | NatsSender:
    """Build the sender for HTTP, and for NATS if it is configured. Raises StartupError for an invalid NATS URL."""
    http = http_sender(settings, max_connections)
    urls = {"nats_url": settings.nats_url, "nats_deliveries_url": settings.nats_deliveries_url}
    for setting, url in urls.items():
        try:
            if url is not None:
                broker.check_url(url)
        except ValueError as error:
            raise StartupError(f"setting {setting} cannot be used: {error}") from None
    # Deliveries never use `nats_url`: any device could fill or delete the streams in the account of that login.
    return NatsSender(url, http, settings.send_timeout_s) if (url := settings.nats_deliveries_url) else http
