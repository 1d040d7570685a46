"""Consumes batches of envelopes from NATS JetStream.

Each message becomes a request to the batch endpoint, so it gets the same checks, limits and audit as over HTTP.
Dropping a message loses nothing, because a device keeps its events until it has their verdicts.

All tenants share one queue, so the consumer never waits for a tenant. It refuses batches over the tenant's share.
If batches arrive faster than the consumer can refuse them, the broker drops them: it limits each tenant's backlog.
"""

# The client library leaves some parameters untyped.
# pyright: reportUnknownMemberType=false

import asyncio
import time
from collections import Counter
from collections.abc import AsyncGenerator, Generator
from contextlib import asynccontextmanager, contextmanager, suppress
from email.utils import formatdate
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

import msgspec
import structlog
from nacl.exceptions import CryptoError
from starlette.types import Message

from postseal import broker
from postseal.correlation import new_correlation_id
from postseal.database.pool import POOL_WAIT_S, Shares
from postseal.errors import Reason, Refusal, Unavailable
from postseal.http.app import App
from postseal.http.ingest import LINES
from postseal.http.request import Request
from postseal.http.responses import Response
from postseal.ingest.receive import MAX_BATCH_BYTES
from postseal.logs import log_error
from postseal.registry.authentication import Authenticator
from postseal.tasks import wait_until_set, watching
from postseal.wire.envelope import BATCH_PATH
from postseal.wire.nats import ENCRYPTION_BYTES, SUBJECT, Exchange, Reply, ServiceKey

if TYPE_CHECKING:
    from nats.aio.client import Client
    from nats.aio.msg import Msg

STREAM, CONSUMER = "POSTSEAL_ENVELOPES", "postseal"
PULL_SUBJECT = f"$JS.API.CONSUMER.MSG.NEXT.{STREAM}.{CONSUMER}"
PULL_EXPIRED = "408"
PEER = "nats"  # The broker does not identify publishers, so they all share one peer's rate limit.
LOOKING_UP = "new credentials"  # Stands in for the tenant while a batch's credential is looked up.
MAX_MESSAGE_BYTES = MAX_BATCH_BYTES + 16_384  # with room for the credential
MAX_STREAM_BYTES = 256 << 20
MAX_TENANT_MESSAGES = 1024
"""More than a process takes from one tenant. A device learns of a refusal at once, but of a drop only by a timeout."""
MAX_AGE_S = 600
DUPLICATE_WINDOW_S = 0.1  # The broker's minimum. It keeps every `Nats-Msg-Id` of the window in memory.
PULL_MESSAGES = 32  # The broker disconnects a client for which it buffers 64 MiB.
IN_FLIGHT_BYTES = 64 << 20  # per process
MIN_BATCH_BYTES = 64 << 10  # Smaller batches count as this size, which bounds their number.
RUNNING_BATCHES = 16  # per tenant
MAX_ATTEMPTS = 5
ACK_WAIT_S = 10.0
RETRY_S = 2.0
CHECK_EVERY_S = 2.0
PING_TIMEOUT_S = 2
SAFE_BROKER_VERSION = (2, 10, 25)
"""The oldest version that is known to survive a header without a value. Version 2.9.10 crashes."""
REPLY_TOO_LARGE = "the verdicts exceed max_payload: raise it in the broker if it is still low, and restart the service"
STREAM_SILENT = (
    f"the broker responds, but not about the stream {STREAM}: check the user's permissions and the stream's node. "
    "If that node is lost, see docs/nats.md"
)

_log = structlog.get_logger("postseal.nats")


class NatsConsumer:
    """Feeds an `App` from the stream. All processes share one durable consumer."""

    def __init__(self, app: App, authenticator: Authenticator, url: str, key: ServiceKey) -> None:
        self._app, self._authenticator, self._url, self._key = app, authenticator, url, key
        self._used_bytes = Counter[str | None]()  # by tenant; None stands for invalid credentials
        self._handlers: set[asyncio.Task[None]] = set()
        self._is_connected = False
        self._logged: dict[str, object] = {}  # the latest cause of the current outage
        self._running = Shares(RUNNING_BATCHES, wait_s=POOL_WAIT_S)
        self._caught_up = asyncio.Event()

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Consume during the block, without waiting for the broker. Messages in flight at exit are delivered again."""
        consuming = asyncio.create_task(self._run())
        try:
            with watching(consuming):
                yield
        finally:
            # The library swallows some cancellations, and a message can arrive while the connection closes.
            while tasks := [task for task in (consuming, *self._handlers) if task.cancel()]:
                await asyncio.wait(tasks, timeout=2 * broker.CLOSE_TIMEOUT_S)

    async def _run(self) -> None:
        while True:
            try:
                await self._consume(await broker.connect(self._url))
            except Exception as error:  # noqa: BLE001 - no failure of the broker may stop HTTP
                self._log_failure(error)
            await asyncio.sleep(RETRY_S)

    def _log_failure(self, error: Exception) -> None:
        cause: dict[str, object] = {"why": broker.describe(error), "code": getattr(error, "err_code", None)}
        if self._is_connected or cause != self._logged:
            _log.warning("nats_unavailable", **cause)
        self._is_connected, self._logged = False, cause

    async def _consume(self, client: Client) -> None:
        # The library's `fetch` is not used. It would mistake a publisher's Status header for the broker's. It also
        # needs a pass of the event loop for each message, so a busy tenant would slow down the whole queue.
        pull = msgspec.json.encode({"batch": PULL_MESSAGES, "expires": round(CHECK_EVERY_S * 1e9)})
        inbox, arrived = client.new_inbox(), asyncio.Queue["Msg"]()
        try:
            await client.subscribe(inbox, cb=arrived.put)
            next_check_s = 0.0
            while True:
                earlier_error = client.last_error
                if time.monotonic() >= next_check_s:
                    await ensure_consumer(client)  # The check also detects a dead connection.
                    next_check_s = time.monotonic() + CHECK_EVERY_S
                await client.publish(PULL_SUBJECT, pull, reply=inbox)
                try:
                    async with asyncio.timeout(CHECK_EVERY_S):  # The broker does not report every expired pull.
                        await self._start_handlers(client, arrived)
                except TimeoutError:
                    self._caught_up.set()  # Another process may have taken the backlog.
                if isinstance(client.last_error, broker.Denied) and client.last_error is not earlier_error:
                    self._log_failure(client.last_error)  # Keep consuming: it may concern only one tenant's verdicts.
                elif not self._is_connected:
                    _warn_of_old_broker(client)
                    _log.info("nats_connected")
                    self._is_connected = True
        finally:
            await broker.close(client)

    async def _start_handlers(self, client: Client, arrived: asyncio.Queue[Msg]) -> None:
        """Take the messages of one pull, and any that an earlier pull delivered late."""
        from nats.js.errors import APIError  # noqa: PLC0415 - the library is optional

        remaining = PULL_MESSAGES
        while remaining > 0 or not arrived.empty():
            message = await arrived.get()
            # Acknowledging publishes to `reply`, which the publisher chooses if a message bypasses the stream.
            if message.reply.startswith("$JS.ACK."):
                if message.metadata.num_pending > PULL_MESSAGES:
                    self._caught_up.clear()
                else:
                    self._caught_up.set()
                handler = asyncio.create_task(self._handle(client, message))
                self._handlers.add(handler)
                handler.add_done_callback(self._on_handled)
                remaining -= 1
            elif (message.headers or {}).get("Status") != PULL_EXPIRED:
                raise APIError(description="the broker refused the pull")

    async def _handle(self, client: Client, message: Msg) -> None:
        if len(message.data) > MAX_MESSAGE_BYTES:
            await self._drop(message, Reason.BODY_TOO_LARGE)
            return
        try:
            exchange = Exchange.accept(self._key, message.data)
            reply_subject = exchange.reply_subject(message.subject)
            authorization, body = exchange.decrypt_batch(message.data)
        except CryptoError, ValueError:
            await self._drop(message, Reason.REQUEST_INVALID)
            return
        reply = await self._post(authorization, body, client.max_payload - ENCRYPTION_BYTES)
        is_decided = HTTPStatus.SERVICE_UNAVAILABLE not in _read_statuses(reply.body)
        await client.publish(reply_subject, exchange.encrypt_reply(reply))
        await (message.ack() if is_decided else message.term())  # The device retries.

    async def _post(self, authorization: bytes, body: bytes, max_reply_bytes: int) -> Reply:
        async def receive() -> Message:
            return {"type": "http.request", "body": body, "more_body": False}

        headers = [(b"authorization", authorization), (b"content-type", LINES.media_type.encode())]
        scope = {"method": "POST", "raw_path": BATCH_PATH.encode(), "headers": headers, "client": (PEER, 0)}
        request = Request(scope, receive, self._app.proxies, self._app.budget, None)
        response = await self._respond_within_share(request, max(len(authorization) + len(body), MIN_BATCH_BYTES))
        if len(msgspec.json.encode(reply := self._make_reply(response))) > max_reply_bytes:
            return self._make_reply(self._app.refuse(request, Unavailable(REPLY_TOO_LARGE, is_excess=True)))
        return reply

    def _make_reply(self, response: Response) -> Reply:
        fields = {name.decode(): value.decode() for name, value in response.headers}
        fields["date"] = formatdate(usegmt=True)
        return Reply(response.status, fields, response.body.decode(), self._key.instance)

    async def _respond_within_share(self, request: Request, size_bytes: int) -> Response:
        authenticator, credential = self._authenticator, request.credential
        response = None
        try:
            # Batches without a known tenant share one memory limit, which invalid credentials can fill while they wait
            # for the peer's rate limit. So find the tenant of a new credential first.
            if not authenticator.recall_tenant(credential):
                with self._reserve(LOOKING_UP, size_bytes):
                    await authenticator.look_up(credential)
            tenant = authenticator.recall_tenant(credential)
            with self._reserve(tenant, size_bytes):
                async with self._running.permit(tenant):
                    # A flooding tenant waits until the backlog is read, because other tenants' batches may be in it.
                    if tenant and self._used_bytes[tenant] > RUNNING_BATCHES * size_bytes:
                        await wait_until_set(self._caught_up, POOL_WAIT_S)
                    response = await self._app.respond(request)
                    if _read_statuses(response.body) == {HTTPStatus.SERVICE_UNAVAILABLE}:
                        raise Unavailable  # Otherwise `permit` takes the batch as proof that the database works.
                    return response
        except Unavailable as error:
            return response or self._app.refuse(request, error)

    @contextmanager
    def _reserve(self, tenant: str | None, size_bytes: int) -> Generator[None]:
        """Let a tenant use at most as much as remains free, so that several floods still leave room for the others."""
        used = self._used_bytes
        if used[tenant] + size_bytes > IN_FLIGHT_BYTES - used.total():
            raise Unavailable("Too many batches are in flight. Use HTTP, or retry later.", is_excess=True)
        used[tenant] += size_bytes
        try:
            yield
        finally:
            if remaining := used.pop(tenant) - size_bytes:
                used[tenant] = remaining

    async def _drop(self, message: Msg, reason: Reason) -> None:
        self._app.refusals.note(Refusal(reason, new_correlation_id()), None, PEER)
        await message.ack()

    def _on_handled(self, handler: asyncio.Task[None]) -> None:
        self._handlers.discard(handler)
        if not handler.cancelled() and isinstance(error := handler.exception(), Exception):
            log_error("nats_message_failed", error)


def _read_statuses(body: bytes | str) -> set[int]:
    """Return the statuses of a batch's verdicts, or of a problem document."""
    return {line["status"] for line in msgspec.json.Decoder().decode_lines(body)}


async def ensure_consumer(client: Client) -> None:
    """Create the stream and the consumer if missing. Existing ones keep their configuration, except for `required`.

    Without `no_ack`, the broker would acknowledge to a subject that the publisher chooses, ignoring permissions.
    The publisher could choose a subject of the JetStream API, for example to purge a tenant's deliveries.
    A stream with several replicas acknowledges duplicates even with `no_ack`, as of nats-server 2.15.
    A full ingest queue reports errors to that subject regardless, so deliveries belong in another account.
    """
    from nats.js import api, errors  # noqa: PLC0415 - the library is optional

    jetstream = client.jetstream()
    required: dict[str, Any] = {
        "subjects": [f"{SUBJECT}.*"],
        "no_ack": True,
        "num_replicas": 1,
        "duplicate_window": DUPLICATE_WINDOW_S,
    }
    try:
        config = (await jetstream.stream_info(STREAM)).config
        if changed := [name for name, value in required.items() if getattr(config, name) != value]:
            _log.warning("nats_stream_reset", settings=changed, why="other values let one tenant disturb the others")
            await jetstream.update_stream(config, **required)
    except errors.NotFoundError:
        await jetstream.add_stream(
            name=STREAM,
            retention=api.RetentionPolicy.WORK_QUEUE,
            discard=api.DiscardPolicy.NEW,
            discard_new_per_subject=True,
            max_msgs_per_subject=MAX_TENANT_MESSAGES,
            max_msg_size=MAX_MESSAGE_BYTES,
            max_bytes=MAX_STREAM_BYTES,
            max_age=MAX_AGE_S,
            **required,
        )
    except TimeoutError:
        await client.flush(PING_TIMEOUT_S)  # Raises if the connection is the problem.
        raise broker.StreamUnusable(STREAM_SILENT) from None
    with suppress(errors.NotFoundError):
        if (await jetstream.consumer_info(STREAM, CONSUMER)).paused:
            raise broker.StreamUnusable(f"the consumer is paused: run `nats consumer resume {STREAM} {CONSUMER}`")
        return
    await jetstream.add_consumer(
        STREAM,
        durable_name=CONSUMER,
        ack_wait=ACK_WAIT_S,
        max_deliver=MAX_ATTEMPTS,
        max_ack_pending=-1,  # One tenant could use up any limit.
    )


def _warn_of_old_broker(client: Client) -> None:
    with suppress(ValueError):  # A custom build may have any version string.
        version = client.connected_server_version
        if (version.major, version.minor, version.patch) < SAFE_BROKER_VERSION:
            _log.warning("nats_outdated", why="one malformed message from a device may crash this broker: upgrade it")
