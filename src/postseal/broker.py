"""Connections to a NATS server. The client library is optional, so it is imported on first use."""

import asyncio
import re
from contextlib import suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from postseal import names

if TYPE_CHECKING:
    from nats.aio.client import Client

DEFAULT_PORT = 4222
CONNECT_TIMEOUT_S = 5
PING_EVERY_S = 10  # Two missed responses close the connection.
CLOSE_TIMEOUT_S = 1.0
STATUS_LINE = re.compile(rb"NATS/1\.0 (\d{3})")


def check_url(url: str) -> None:
    """Raise ValueError if the URL is invalid or the library is missing. The message never quotes the URL."""
    if find_spec("nats") is None:
        raise ValueError("the NATS client is missing: run `pip install '.[nats]'` in postseal's repository")
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in ("nats", "tls") and parts.hostname and parts.port != 0:
            return
    raise ValueError("write the NATS URL as nats://HOST:PORT or tls://USER:PASSWORD@HOST:PORT")


async def connect(url: str, *, max_message_bytes: int | None = None) -> "Client":
    """Open a connection that never reconnects, so it buffers nothing during an outage.

    The connection ignores incoming messages above `max_message_bytes`, and all headers except the status.
    Raises OSError or the library's errors.
    """
    from nats.aio.client import Client  # noqa: PLC0415

    class GuardedClient(Client):
        """Limits parsing, because a publisher chooses the headers and the library parses them on the event loop."""

        async def _process_headers(self, headers: Any) -> dict[str, str] | None:
            status = STATUS_LINE.match(headers or b"")
            return {"Status": status[1].decode()} if status else None

        async def _process_msg(self, sid: int, subject: bytes, reply: bytes, data: bytes, headers: bytes) -> None:
            if max_message_bytes is None or len(data) <= max_message_bytes:
                # The library stops reading permanently at a subject that is not UTF-8.
                subject, reply = (name if name.isascii() else b"" for name in (subject, reply))
                await super()._process_msg(sid, subject, reply, data, headers)

    async def on_error(_error: Exception) -> None:
        """Replace the library's logging. The caller reports the operation that fails."""

    parts, client = urlsplit(url), GuardedClient()
    login, port = "".join(parts.netloc.rpartition("@")[:2]), parts.port or DEFAULT_PORT
    hosts = [f"[{address}]" if ":" in address else address for address in await names.resolve(parts.hostname or "")]
    try:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            await client.connect(
                [f"{parts.scheme}://{login}{host}:{port}" for host in hosts],
                dont_randomize=True,
                tls_hostname=parts.hostname,
                name="postseal",
                error_cb=on_error,
                connect_timeout=CONNECT_TIMEOUT_S,
                ping_interval=PING_EVERY_S,
                allow_reconnect=False,
                max_reconnect_attempts=1,  # These two also apply to the first connection.
                reconnect_time_wait=0,
            )
    except BaseException:
        await close(client)
        raise
    return client


async def close(client: "Client") -> None:
    """Close a connection in any state, within CLOSE_TIMEOUT_S."""
    with suppress(Exception):
        async with asyncio.timeout(CLOSE_TIMEOUT_S):
            await client.close()
