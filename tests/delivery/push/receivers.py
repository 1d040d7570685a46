"""Scripted receivers on real sockets, and a sender that may reach them."""

import asyncio
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any, NamedTuple
from uuid import UUID

from msgspec.structs import replace

from postseal.delivery.push.http import HttpSender, PushRequest
from postseal.delivery.push.secrets import Scheme, Secret, make_secret
from postseal.rules.delivery import AttemptResult

LOOPBACK = (ip_network("127.0.0.0/8"), ip_network("::1/128"))
NO_CONTENT = b"HTTP/1.1 204 No Content\r\n\r\n"
SHARED = Secret(Scheme.V1, bytes(range(32)))
PAIR = make_secret(Scheme.V1A)
REQUEST = PushRequest(UUID(int=7), "acme", "apollo", "erp", "", b'{"payload":"e30="}', (SHARED, PAIR), 1)
DELIVERED = AttemptResult()

Script = bytes | Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]
"""The response to a request, or a function that handles it."""


class Request(NamedTuple):
    """A request as received."""

    line: str
    headers: dict[str, str]
    body: bytes


@dataclass
class Receiver:
    """The address and the traffic of a server."""

    port: int = 0
    origin: str = ""  # The URL of a proxy has no path.
    url: str = ""
    connections: int = 0
    closed: int = 0
    requests: list[Request] = field(default_factory=list)


def response(status: int, *headers: str, body: bytes = b"", length: int | None = None) -> bytes:
    lines = [f"HTTP/1.1 {status} Status", *headers, f"Content-Length: {length or len(body)}", "", ""]
    return "\r\n".join(lines).encode("latin-1") + body


async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    await reader.read()
    writer.close()


def close_after(data: bytes = b"") -> Script:
    async def script(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(data)
        writer.close()

    return script


def delayed(first: bytes, event: asyncio.Event, rest: bytes) -> Script:
    async def script(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(first)
        await event.wait()
        writer.write(rest)

    return script


@asynccontextmanager
async def receiving(
    *scripts: Script, tls: ssl.SSLContext | None = None, parse: bool = True, at: tuple[str, int] = ("127.0.0.1", 0)
) -> AsyncGenerator[Receiver]:
    """Run one script per request, repeating the last. Without `parse`, a script runs on the first bytes."""
    receiver, tasks = Receiver(), set()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        tasks.add(asyncio.current_task())
        receiver.connections += 1
        with suppress(OSError, asyncio.IncompleteReadError, asyncio.CancelledError):
            while not writer.is_closing():
                request = await _read_request(reader) if parse else Request("", {}, await reader.readexactly(1))
                script = scripts[min(len(receiver.requests), len(scripts) - 1)]
                receiver.requests.append(request)
                if isinstance(script, bytes):
                    writer.write(script)
                else:
                    await script(reader, writer)
                if not parse and not writer.is_closing():
                    await asyncio.Event().wait()
        receiver.closed += 1
        writer.transport.abort()

    async with await asyncio.start_server(serve, *at, ssl=tls) as server:
        receiver.port = server.sockets[0].getsockname()[1]
        receiver.origin = f"http://{at[0]}:{receiver.port}"
        receiver.url = f"{receiver.origin}/hook"
        try:
            yield receiver
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks)


async def _read_request(reader: asyncio.StreamReader) -> Request:
    line, *lines = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").split("\r\n")[:-2]
    headers = {name.lower(): value for name, _, value in (text.partition(": ") for text in lines)}
    return Request(line, headers, await reader.readexactly(int(headers.get("content-length", 0))))


def local_sender(**options: Any) -> HttpSender:
    defaults = {"allowed": LOOPBACK, "allow_http": True, "timeout_s": 60, "connect_timeout_s": 30}
    return HttpSender(**(defaults | options))


def to(url: str, **changes: Any) -> PushRequest:
    return replace(REQUEST, url=url, **changes)


async def push(url: str, **options: Any) -> AttemptResult:
    async with local_sender(**options) as sender:
        return await sender.send(to(url))


async def attempt(script: Script, **options: Any) -> AttemptResult:
    async with receiving(script) as receiver:
        return await push(receiver.url, **options)


def tunnel(port: int) -> Script:
    """A proxy that connects every CONNECT request to one local port."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            while (data := await reader.read(65_536)) and not writer.is_closing():
                writer.write(data)

    async def script(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, upstream_writer), copy(upstream_reader, writer))

    return script
