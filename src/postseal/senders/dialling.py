"""From a way to a connection: vetted, and with TLS verified for the name; directly, or through an egress proxy.

1. the host's addresses are looked up and vetted (`resolving`); one after another is tried, side by side with the next
   where it takes long, and each attempt begins with another one
2. through a proxy, that is told to connect to one vetted address; its own is looked up by the system and not vetted
3. TLS is verified for the name of the URL, whatever address it leads to and whatever carries the connection
"""

import asyncio
import base64
import ssl
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import unquote, urlsplit

import aiohappyeyeballs

from postseal.errors import StartupError
from postseal.senders.connection import AnswerInvalid, AnswerTooLarge, Connection
from postseal.senders.resolving import VettedResolver

NEXT_ADDRESS_S = 0.25
"""How long an address may take until the next one is tried beside it (RFC 8305)."""
PORTS = {"http": 80, "https": 443}
OK = 200
PROXY_CHECK_S = 2.0
PROXY_SILENT = "The proxy does not answer. Check the proxy and the setting egress_proxy."
PROXY_REFUSES = {401, 403, 407, 429}
"""With these a proxy answers for itself. Others can say that the receiver cannot be reached."""


class ProxyFailed(OSError):
    """The egress proxy cannot be reached, or refuses us: a fault on our side."""


class Way(NamedTuple):
    """What a connection leads to. `address` is the one that a proxy is told to connect to."""

    tls: bool
    host: str
    port: int
    address: str | None = None


class Proxy(NamedTuple):
    """An egress proxy."""

    tls: bool
    host: str
    port: int
    authorization: str
    """A header line, or nothing."""


def read_proxy(url: str) -> Proxy:
    """The proxy of the setting. Raises StartupError."""
    try:
        parts = urlsplit(url)
        if parts.scheme not in PORTS or not parts.hostname:
            raise ValueError
        authorization = ""
        if parts.username is not None:
            user = f"{unquote(parts.username)}:{unquote(parts.password or '')}".encode()
            authorization = f"Proxy-Authorization: Basic {base64.b64encode(user).decode()}\r\n"
        return Proxy(parts.scheme == "https", parts.hostname, parts.port or PORTS[parts.scheme], authorization)
    except ValueError:  # not repeated: it may hold a password
        raise StartupError("egress_proxy is no URL such as http://proxy.example.net:3128") from None


class Dialler:
    """Connects within `timeout_s`, beside the time of looking up."""

    def __init__(self, resolver: VettedResolver, tls: ssl.SSLContext, proxy: Proxy | None, timeout_s: float) -> None:
        self._resolver = resolver
        self._tls = tls
        self._proxy = proxy
        self._timeout_s = timeout_s

    async def dial(self, way: Way, connection: Connection, attempt: int) -> None:
        """Let `connection` lead there.

        Raises AddressRefused, socket.gaierror, ssl.SSLError, TimeoutError and other kinds of OSError.
        """
        try:
            if self._proxy is None:
                await self._connect(way, connection, attempt)
            else:
                transport = await self._connect_to_proxy(connection, self._proxy)
                async with asyncio.timeout(self._timeout_s):
                    await self._tunnel(way, connection, self._proxy, transport)
        except BaseException:
            connection.close()
            raise

    async def is_proxy_hanging(self) -> bool:
        """Whether the proxy also times out on a request that involves no receiver."""
        if self._proxy is None:
            return False
        connection = Connection(lambda _: None)
        head = f"OPTIONS * HTTP/1.1\r\nHost: {authority(self._proxy.host, self._proxy.port)}\r\nMax-Forwards: 0\r\n\r\n"
        try:
            async with asyncio.timeout(min(self._timeout_s, PROXY_CHECK_S)):
                await self._connect_to_proxy(connection, self._proxy)
                await connection.ask(head.encode())
        except (OSError, AnswerInvalid, AnswerTooLarge) as error:
            return isinstance(error, TimeoutError | ProxyFailed)
        finally:
            connection.close()
        return False

    async def _connect(self, way: Way, connection: Connection, attempt: int) -> None:
        loop = asyncio.get_running_loop()
        infos = await self._resolver.resolve(way.host, way.port)
        first = (attempt - 1) % len(infos)
        async with asyncio.timeout(self._timeout_s):
            socket = await aiohappyeyeballs.start_connection(  # pyright: ignore[reportUnknownMemberType] - of addresses
                [*infos[first:], *infos[:first]],
                happy_eyeballs_delay=NEXT_ADDRESS_S,
                loop=loop,
                socket_factory=self._resolver.open_socket,
            )
            await loop.create_connection(lambda: connection, sock=socket, **self._verifying(way.tls, way.host))

    async def _connect_to_proxy(self, connection: Connection, proxy: Proxy) -> asyncio.Transport:
        verifying = self._verifying(proxy.tls, proxy.host)
        try:
            async with asyncio.timeout(self._timeout_s):
                transport, _ = await asyncio.get_running_loop().create_connection(
                    lambda: connection, proxy.host, proxy.port, **verifying
                )
        except OSError:
            raise ProxyFailed("The proxy of the setting egress_proxy cannot be reached.") from None
        return transport

    async def _tunnel(self, way: Way, connection: Connection, proxy: Proxy, transport: asyncio.Transport) -> None:
        if not way.tls:
            return  # each request says where it is to go
        place = authority(way.address or way.host, way.port)
        head = f"CONNECT {place} HTTP/1.1\r\nHost: {place}\r\n{proxy.authorization}\r\n"
        try:
            status = (await connection.ask(head.encode(), connects=True)).status
        except (OSError, AnswerInvalid, AnswerTooLarge):
            raise ProxyFailed(PROXY_SILENT) from None
        if status in PROXY_REFUSES:
            raise ProxyFailed(describe_refusal(place, status))
        if status != OK:
            raise ConnectionRefusedError("the proxy does not connect")
        tunnel = await asyncio.get_running_loop().start_tls(transport, connection, self._tls, server_hostname=way.host)
        assert tunnel is not None  # noqa: S101 - only where the transport is closed
        connection.connection_made(tunnel)

    def _verifying(self, tls: bool, name: str) -> dict[str, Any]:
        return {"ssl": self._tls, "server_hostname": name.rstrip(".")} if tls else {}


def describe_refusal(place: str, status: int) -> str:
    """Say that the proxy refuses a request, and which setting helps."""
    problem = f"The proxy refuses to connect to {place} (status {status})."
    if status == HTTPStatus.FORBIDDEN:
        return f"{problem} If it allows names only, set egress_proxy_resolves."
    if status == HTTPStatus.TOO_MANY_REQUESTS:
        return f"{problem} Raise its rate limit."
    return f"{problem} Check the user and password in egress_proxy."


def authority(host: str, port: int, *, default: int = 0) -> str:
    """Host and port as they stand in a URL; a port that is the default is left out."""
    shown = f"[{host}]" if ":" in host else host
    return shown if port == default else f"{shown}:{port}"
