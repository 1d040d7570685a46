"""Connections to a NATS server. The client library is optional, so it is imported on first use."""

import asyncio
import os
import re
import socket
import ssl
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from functools import cache
from importlib.util import find_spec
from random import shuffle
from typing import TYPE_CHECKING, Any, cast
from urllib.parse import SplitResult, unquote, urlsplit

from postseal import names
from postseal.client_tls import advise_on_cert_file, create_client_context
from postseal.urls import split_server_url

if TYPE_CHECKING:
    from nats.aio.client import Client
    from nats.aio.msg import Msg

DEFAULT_PORT = 4222
CONNECT_TIMEOUT_S = 5
NEXT_ADDRESS_S = 0.25  # How long connecting to one address may take before the next one is tried as well.
PING_EVERY_S = 10  # Two missed responses close the connection.
CLOSE_TIMEOUT_S = 1.0
URL_SEPARATOR = re.compile(r",\s*(?=\w+://)")  # A password can contain a comma, but no slash.
STATUS_LINE = re.compile(rb"NATS/1\.0 (\d{3})")
VALID_SUBJECT = re.compile(rb"[!-~]*")
DENIAL = re.compile(r'permissions violation for (?:subscription|publish to "(?P<subject>[^"]*))')  # In lower case.


class Denied(Exception):
    """The broker's permissions forbid an action. The message is the action: "publish" or "subscribe"."""


class StreamUnusable(Exception):
    """The broker responds, but its stream or consumer does not work. The message states the cause and the fix."""


def check_url(url: str) -> None:
    """Raise ValueError if a URL in the list is invalid or the library is missing. The message never quotes a URL."""
    if find_spec("nats") is None:
        raise ValueError("the NATS client is missing: run `pip install '.[nats]'` in postseal's repository")
    with suppress(ValueError):
        servers = [split_server_url(each) for each in URL_SEPARATOR.split(url)]
        # With mixed schemes, the random choice of a server would decide whether the password is encrypted.
        has_one_scheme = {each.scheme for each in servers} in ({"nats"}, {"tls"})
        if has_one_scheme and not any(re.search(r"[,\s]", each.hostname or "") for each in servers):
            return
    raise ValueError(
        "write the NATS URL as nats://HOST:PORT or tls://HOST:PORT. A login goes before the host, as in any URL,"
        " with a percent-encoded password. In a list, start every URL with the same scheme"
    )


class _Requests:
    """Fails a connection's requests if they are forbidden or the connection closes. The library lets them time out."""

    def __init__(self) -> None:
        self.has_denied_subscription = False  # No request can then get a reply.
        self._is_closed = False
        self._subjects: dict[asyncio.Timeout, str] = {}  # The subject of each request in flight, by its scope.

    @asynccontextmanager
    async def watch(self, subject: str) -> AsyncGenerator[None]:
        """Wrap a request. Raises Denied for its subject or a subscription, and ConnectionClosedError."""
        from nats.errors import ConnectionClosedError  # noqa: PLC0415

        if self.has_denied_subscription:
            raise Denied("subscribe")
        scope = asyncio.timeout(None)
        self._subjects[scope] = subject.lower()
        try:
            async with scope:
                yield
        except TimeoutError:
            if not scope.expired():
                raise
            if self.has_denied_subscription:
                raise Denied("subscribe") from None
            raise (ConnectionClosedError() if self._is_closed else Denied("publish")) from None
        finally:
            del self._subjects[scope]

    def on_error(self, message: str) -> Denied | None:
        """If the broker's error is a denial, end the requests that it concerns, and return it."""
        if not (denial := DENIAL.search(message)):
            return None
        self.has_denied_subscription |= not denial["subject"]
        self._end(denial["subject"])
        return Denied("publish" if denial["subject"] else "subscribe")

    def on_close(self) -> None:
        """End all requests."""
        self._is_closed = True
        self._end(None)

    def _end(self, only_subject: str | None) -> None:
        for scope, subject in self._subjects.items():
            if only_subject in (None, subject) and not scope.expired():
                scope.reschedule(0)


@cache
def _correct_parser() -> None:
    """Make the library split a message's first line only at spaces and tabs, as the broker does.

    A publisher could otherwise stop the reader with other whitespace in a subject. The patterns are global, so this
    affects all of the process's connections.
    """
    from nats.protocol import parser  # noqa: PLC0415

    for name in ("MSG_RE", "HMSG_RE"):
        pattern = getattr(parser, name).pattern.replace(rb"[^\s]", rb"[^ \t\n]")
        setattr(parser, name, re.compile(pattern.replace(b"[^\\S\r\n]", rb"\s").replace(rb"\s", rb"[ \t]")))


def _create_client(max_message_bytes: int | None, tls: ssl.SSLContext | None) -> Client:  # noqa: C901 - a class
    from nats.aio.client import Client  # noqa: PLC0415

    _correct_parser()
    requests = _Requests()

    class GuardedClient(Client):
        """Limits parsing, because a publisher chooses the headers and the library parses them on the event loop.

        A denial by the broker becomes `last_error`, and fails the requests that it concerns.
        """

        @property
        def ssl_context(self) -> ssl.SSLContext:
            return tls or create_client_context()  # The library's option `tls` would also require TLS for nats://.

        def _connect_command(self) -> bytes:
            # The library has just started TLS without telling asyncio's stream, so asyncio would warn at each close.
            with suppress(AttributeError):  # These private names may change, and the warning is harmless.
                transport = cast("Any", self._transport)._io_writer.transport  # noqa: SLF001
                transport.get_protocol()._over_ssl = transport.get_extra_info("sslcontext") is not None  # noqa: SLF001
            return super()._connect_command()

        async def request(self, subject: str, *arguments: Any, **options: Any) -> Msg:
            try:
                async with requests.watch(subject):
                    return await super().request(subject, *arguments, **options)
            finally:
                if requests.has_denied_subscription:  # The library subscribes to its inbox only once.
                    await close(self)

        async def _flush_pending(self, force_flush: bool = False) -> None:
            task = cast("asyncio.Task[object]", asyncio.current_task())
            cancellations = task.cancelling()
            await super()._flush_pending(force_flush)
            if task.cancelling() > cancellations:  # The library drops a cancellation while its buffer is full.
                raise asyncio.CancelledError

        async def _close(self, status: int, do_cbs: bool = True) -> None:
            requests.on_close()
            await super()._close(status, do_cbs)

        async def _process_info(self, info: dict[str, Any], initial_connection: bool = False) -> None:
            await super()._process_info(info, initial_connection)
            if (max_bytes := info.get("max_payload", 0)) > 0:  # The library ignores an account's limit, sent later.
                self._max_payload = max_bytes

        async def _process_err(self, err_msg: str) -> None:
            await super()._process_err(err_msg)
            self._err = requests.on_error(err_msg) or self._err

        async def _process_headers(self, headers: Any) -> dict[str, str] | None:
            status = STATUS_LINE.match(headers or b"")
            return {"Status": status[1].decode()} if status else None

        async def _process_msg(self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes) -> None:
            if max_message_bytes is None or len(data) <= max_message_bytes:
                # The library stops reading permanently at a subject that is not UTF-8.
                subject, reply = (name if VALID_SUBJECT.fullmatch(name) else b"" for name in (subject, reply))
                await super()._process_msg(sid, subject, reply, data, headers)

    return GuardedClient()


async def connect(url: str, *, max_message_bytes: int | None = None, tls: ssl.SSLContext | None = None) -> Client:
    """Open a connection that never reconnects, so it buffers nothing during an outage.

    `url` can list several servers. They are tried in random order, so that a faulty server is not chosen every time.
    The connection ignores incoming messages above `max_message_bytes`, and all headers except the status.
    If the connection uses TLS, `tls` replaces a new default context. Raises OSError or the library's errors.
    """
    servers = [urlsplit(each) for each in URL_SEPARATOR.split(url)]
    shuffle(servers)
    winner, failures = asyncio.Future["Client"](), list[Exception]()

    async def on_error(error: Exception) -> None:
        """Replace the library's logging. The library reports each cause here, but may then raise NoServersError."""
        if not winner.done():
            failures.append(error)

    async def attempt(parts: SplitResult, address: str, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        client, host = _create_client(max_message_bytes, tls), f"[{address}]" if ":" in address else address
        try:
            await client.connect(
                [f"{parts.scheme}://{host}:{parts.port or DEFAULT_PORT}"],
                **_decode_login(parts),
                tls_hostname=parts.hostname,
                name="postseal",
                error_cb=on_error,
                connect_timeout=CONNECT_TIMEOUT_S,
                ping_interval=PING_EVERY_S,
                allow_reconnect=False,
                max_reconnect_attempts=1,  # This option and the next one also apply to the first connection.
                reconnect_time_wait=0,
            )
            winner.set_result(client)  # This raises if another address was faster or the caller has given up.
        except Exception, asyncio.CancelledError:  # noqa: BLE001 - `on_error` has the cause
            await asyncio.shield(close(client))  # noqa: TID251 - `close` raises nothing

    async def try_server(parts: SplitResult, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        try:
            addresses = await names.resolve(parts.hostname or "")
        except OSError as error:
            failures.append(error)
        else:
            own = [asyncio.create_task(attempt(parts, each, n * NEXT_ADDRESS_S)) for n, each in enumerate(addresses)]
            tasks.extend(own)
            await asyncio.wait(own, timeout=CONNECT_TIMEOUT_S)

    tasks = [asyncio.create_task(try_server(each, n * NEXT_ADDRESS_S)) for n, each in enumerate(servers)]
    ended = asyncio.create_task(asyncio.wait(tasks.copy()))  # `try_server` adds its attempts, and limits their time.
    try:
        await asyncio.wait([winner, ended], return_when=asyncio.FIRST_COMPLETED)
    except BaseException:
        if winner.done():
            await close(winner.result())
        raise
    finally:
        for each in (winner, ended, *tasks):
            each.cancel()
    if not winner.cancelled():
        return winner.result()
    # Prefer a refused password or certificate to an unreachable address, because it is the more useful error.
    raise min(failures, key=_is_unreachable, default=TimeoutError())


def _decode_login(parts: SplitResult) -> dict[str, Any]:
    """Return the URL's login as options of the library, which does not decode percent escapes."""
    if parts.username is None:
        return {}
    if parts.password is None:
        return {"token": unquote(parts.username)}
    return {"user": unquote(parts.username), "password": unquote(parts.password)}


def _is_unreachable(error: Exception) -> bool:
    return isinstance(error, OSError) and not isinstance(error, ssl.SSLError)


NO_CLIENT_CERTIFICATE = "The broker must not require a client certificate"


def describe(error: Exception) -> str:
    """State the cause of a failure and the fix. The library's message is not quoted: it may contain the URL."""
    from nats import errors  # noqa: PLC0415
    from nats.js.errors import APIError  # noqa: PLC0415

    if isinstance(error, ssl.SSLCertVerificationError):
        remedy = advise_on_cert_file() or "check it, or set SSL_CERT_FILE and restart"
        return f"the broker's certificate is refused ({error.verify_message}): {remedy}"
    if isinstance(error, StreamUnusable):
        return str(error)
    if isinstance(error, Denied):
        return f"the broker denies the permission to {error}: allow the subject that the broker's log names"
    if isinstance(error, errors.Error) and "authorization" in str(error).lower():
        return "the broker refuses the login: check the user and password in nats_url"
    if isinstance(error, errors.Error) and "connections exceeded" in str(error).lower():
        return "the broker refuses more connections: raise max_connections for the server or the account"
    for kind, cause in (
        (socket.gaierror, "the broker's name cannot be resolved: check nats_url and DNS"),
        (ssl.SSLError, f"the TLS handshake failed: check the broker's TLS settings. {NO_CLIENT_CERTIFICATE}"),
        (BrokenPipeError, f"the broker has closed the connection: see its log. {NO_CLIENT_CERTIFICATE}"),
        (errors.SecureConnWantedError, "the broker offers no TLS, but nats_url requires it: enable TLS in the broker"),
        (TimeoutError, "the broker does not respond: check the network, the user's permissions and each broker node"),
        (APIError | errors.NoRespondersError, "JetStream is unavailable: check its state, space and configuration"),
        (errors.ConnectionClosedError | errors.StaleConnectionError, "the connection was lost: check the broker"),
        (errors.Error, "the server's response is unexpected: check the broker's log, and the port in nats_url"),
    ):
        if isinstance(error, kind):
            return cause
    detail = os.strerror(error.errno) if isinstance(error, OSError) and error.errno else type(error).__name__
    return f"the connection failed ({detail}): check nats_url and the broker"


async def close(client: Client) -> None:
    """Close a connection in any state, within CLOSE_TIMEOUT_S."""
    with suppress(Exception):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await client.close()
    with suppress(Exception):  # The library waits for unsent data, so a stalled broker would keep the socket open.
        cast("Any", client)._transport._io_writer.transport.abort()  # noqa: SLF001
