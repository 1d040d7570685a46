"""Sends a device's batches through NATS JetStream. Other requests use HTTP, and so do batches while NATS fails."""

# The client library leaves some parameters untyped.
# pyright: reportUnknownMemberType=false

import asyncio
import time
from collections.abc import Callable, Coroutine
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from http.client import HTTPMessage
from importlib import import_module
from typing import Final

from nacl.exceptions import CryptoError

from postseal import broker
from postseal.device import system
from postseal.device.logs import log
from postseal.device.network.connection import LoginRefused
from postseal.device.network.http import HttpClient, Session
from postseal.device.network.responses import Response
from postseal.device.storage.conditions import TRANSPORT, Conditions
from postseal.errors import DeviceError, Reason, Unreachable
from postseal.wire.envelope import BATCH_PATH, from_base64url
from postseal.wire.nats import KEY_PATH, Exchange, NatsKey, Reply

REPLY_TIMEOUT_S: Final = 30.0
STOPPING_TIMEOUT_S: Final = 1.0  # Replaces REPLY_TIMEOUT_S during a shutdown, which must leave time for HTTP.
FALLBACK_S: Final = 60.0  # How long batches use HTTP after a failure. This doubles with each further failure.
LONGEST_FALLBACK_S: Final = 900.0
POLL_S: Final = 0.1
RETRIED_OVER_HTTP: Final = (
    Reason.PEER_RATE_LIMITED,  # All publishers share this limit.
    Reason.SYNC_RATE_LIMITED,  # A thief with the credential may have used up the device's limit over NATS.
    Reason.UNAUTHENTICATED,  # All cells have the same key, so a cell without this tenant may have replied.
)
UNAVAILABLE: Final = b'"reason":"unavailable"'  # In a problem document, or on a line of a batch's verdicts.


class _NotStored(Exception):
    """The service process that took the batch from NATS could not store it."""


@dataclass(slots=True)
class Fallback:
    """The time in which batches use HTTP. All connections share it, so that their timeouts do not add up."""

    conditions: Conditions
    until_s: float = 0.0
    period_s: float = 0.0

    @property
    def is_active(self) -> bool:
        """Whether batches use HTTP now."""
        return time.monotonic() < self.until_s

    def on_failure(self, cause: str) -> None:
        """Start the next period, and show the cause in the status."""
        if not self.is_active:  # Concurrent batches fail together.
            self.period_s = min(max(2 * self.period_s, FALLBACK_S), LONGEST_FALLBACK_S)
            self.until_s = time.monotonic() + self.period_s
        retry = time.strftime("%Y-%m-%d %H:%M:%SZ", time.gmtime(time.time() + self.until_s - time.monotonic()))
        advice = (
            f"The device tries NATS again after {retry} or a restart, when it has events to send."
            " To use only HTTP, unset POSTSEAL_DEVICE_NATS."
        )
        self.conditions.report(TRANSPORT, "nats_failed", f"NATS failed, so events use HTTP: {cause}", advice)

    def on_success(self) -> None:
        """Reset the period, and remove the cause from the status."""
        self.period_s = 0.0
        self.conditions.clear(TRANSPORT)


def choose_transport(
    session: Session, nats_url: str, conditions: Conditions, is_stopping: Callable[[], bool]
) -> Callable[[], HttpClient]:
    """Return a factory of connections for batches. With a bad URL or without the library, they use only HTTP."""
    try:
        broker.check_url(nats_url)
    except ValueError as error:
        advice = "Correct that, or unset POSTSEAL_DEVICE_NATS. Then restart the program."
        conditions.report(TRANSPORT, "nats_unusable", f"NATS cannot be used, so events use HTTP: {error}", advice)
        return partial(HttpClient, session)
    if (earlier := conditions.get(TRANSPORT)) and earlier.code == "nats_unusable":
        conditions.clear(TRANSPORT, "the configuration of NATS is valid again")
    return partial(NatsClient, session, nats_url, Fallback(conditions), is_stopping)


class NatsClient(HttpClient):
    """An HttpClient that diverts batches to a broker."""

    def __init__(self, session: Session, nats_url: str, fallback: Fallback, is_stopping: Callable[[], bool]) -> None:
        import_module("nats.aio.client")  # Not later in a background thread: see `Device.connected`.
        super().__init__(session)
        self._nats_url, self._fallback, self._is_stopping = nats_url, fallback, is_stopping
        self._service_key: bytes | None = None
        self._subject = self._instance = ""

    def _exchange(
        self, method: str, url: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Response:
        if path == BATCH_PATH and body and not (self.connection.is_closed or self._fallback.is_active):
            is_fetching_key = self._service_key is None
            try:
                if self._service_key is None:
                    key = super()._exchange("GET", url, KEY_PATH, None, headers, 0.0).read(NatsKey)
                    is_fetching_key = False
                    if key.public_key is None:
                        raise Unreachable("the service does not use NATS")
                    self._service_key, self._subject = from_base64url(key.public_key), key.subject
                    self._instance = key.instance
                if response := self._send_batch(Exchange.start(self._service_key), headers["Authorization"], body):
                    self._fallback.on_success()
                    return response
                self._fallback.conditions.clear(TRANSPORT, "the NATS broker accepts the connection again")
            except LoginRefused:  # The fallback would be a second failed login.
                raise
            except _NotStored:
                response = super()._exchange(method, url, path, body, headers, wait_s)
                if not (response.problem or UNAVAILABLE in response.body):  # Otherwise HTTP fails too.
                    self._fallback.on_failure("the service could not confirm a batch: check its log and /readyz")
                return response
            except Exception as error:  # noqa: BLE001 - HTTP does not depend on the broker
                if self.connection.aborted.is_set():
                    raise Unreachable("the request was aborted") from None
                cause = error.problem if isinstance(error, DeviceError) else broker.describe(error)
                if is_fetching_key:  # HTTP has failed, not NATS. So NATS gets no condition, and no longer period.
                    self._fallback.until_s = max(self._fallback.until_s, time.monotonic() + FALLBACK_S)
                    log.warning("the request for the service's NATS key failed, so events use HTTP: %s", cause)
                else:
                    self._fallback.on_failure(cause.replace("nats_url", "the NATS URL"))
                self._service_key = None  # The service may have a new key.
        return super()._exchange(method, url, path, body, headers, wait_s)

    def _send_batch(self, exchange: Exchange, authorization: str, body: bytes) -> Response | None:
        """Return the service's response, or None if only HTTP can take this batch."""
        message = exchange.encrypt_batch(authorization.encode(), body)
        # The caller's thread may already run an event loop. The new thread inherits the blocked signal.
        with system.blocking_sigpipe(), ThreadPoolExecutor(1) as thread:
            try:
                reply = thread.submit(lambda: asyncio.run(self._watch(self._publish(exchange, message)))).result()
            except KeyboardInterrupt, SystemExit:
                self.connection.aborted.set()
                raise
        if reply is None:
            return None
        headers = HTTPMessage()
        for name, value in reply.headers.items():
            headers[name] = value
        response = self._parse(reply.status, headers, reply.body.encode())
        if UNAVAILABLE in response.body:
            raise _NotStored
        if response.reason in RETRIED_OVER_HTTP:
            return None
        if reply.instance != self._instance:  # Only the service at the device's URL may acknowledge an event.
            raise Unreachable("the service's database has restarted, or a copy of the service uses its NATS account")
        return response

    async def _watch(self, work: Coroutine[object, object, Reply | None]) -> Reply | None:
        """Raise TimeoutError after an abort, or if the work is slow during a shutdown."""
        task, started_s = asyncio.create_task(work), time.monotonic()
        while not (await asyncio.wait([task], timeout=POLL_S))[0]:
            is_late = self._is_stopping() and time.monotonic() - started_s > STOPPING_TIMEOUT_S
            if is_late or self.connection.aborted.is_set():
                task.cancel()  # This repeats, because the library can lose a cancellation.
        if task.cancelled():
            if closing := asyncio.all_tasks() - {asyncio.current_task()}:  # Attempts to connect close their sockets.
                await asyncio.wait(closing, timeout=broker.CLOSE_TIMEOUT_S)
            raise TimeoutError
        return task.result()

    async def _publish(self, exchange: Exchange, message: bytes) -> Reply | None:
        """Wait for the service's reply. The stream sends no acknowledgement of its own."""
        # The broker's own timeout does not cover the DNS lookup.
        client = await asyncio.wait_for(broker.connect(self._nats_url), broker.CONNECT_TIMEOUT_S)
        try:
            if len(message) > client.max_payload:
                return None
            replies = await client.subscribe(exchange.reply_subject(self._subject), pending_msgs_limit=16)
            await client.publish(self._subject, message)
            deadline_s = time.monotonic() + REPLY_TIMEOUT_S
            while time.monotonic() < deadline_s:
                if isinstance(client.last_error, broker.Denied):
                    raise client.last_error
                with suppress(TimeoutError, CryptoError, ValueError):  # A forged reply is ignored.
                    return exchange.decrypt_reply((await replies.next_msg(POLL_S)).data)
            raise Unreachable("the service did not reply: check its log, its stream and consumer, and the permissions")
        finally:
            await broker.close(client)
