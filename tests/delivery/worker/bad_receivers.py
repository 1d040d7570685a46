"""Receivers that randomly hang, disconnect, refuse or send garbage, and record each delivery's outcome."""

import asyncio
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from uuid import UUID

LONGEST_S = 4.0
"""The longest delay of a response. It exceeds the lease and the push timeout."""
BEHAVIOURS = ("hang", "late", "last", "cut", "half", "garbage", "endless", "302", "410", "429", "500")
"""The alternatives to a plain 204."""
ACCEPTED = {"204", "late", "last", "endless"}
CAUSES = {
    "status_3xx": {"302"},
    "status_410": {"410"},
    "status_429": {"429"},
    "status_5xx": {"500"},
    "answer_invalid": {"cut", "half", "garbage"},
    "send_timeout": {"hang", "late"},
}
"""The behaviours that explain each failure code."""


@dataclass
class Receivers:
    """Servers on loopback, at `urls`."""

    chance: random.Random
    urls: list[str] = field(default_factory=list[str])
    faulty: float = 0.0
    """The share of requests that do not get a plain 204."""
    responses: dict[UUID, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    came_at: dict[UUID, float] = field(default_factory=dict[UUID, float])
    """Each delivery's last arrival, in seconds since 1970."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Handle one connection."""
        with suppress(asyncio.IncompleteReadError, ConnectionError):
            goes_on = True
            while goes_on:
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").lower()
                headers = dict(line.split(": ", 1) for line in head.split("\r\n")[1:-2])
                await reader.readexactly(int(headers["content-length"]))
                delivery = UUID(headers["webhook-id"])
                behaviour = self.chance.choice(BEHAVIOURS) if self.chance.random() < self.faulty else "204"
                self.came_at[delivery] = time.time()
                self.responses[delivery][behaviour] += 1
                goes_on = await self._do(behaviour, reader, writer)
        writer.close()

    async def _do(self, behaviour: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> bool:
        """Return whether the connection stays open."""
        match behaviour:
            case "hang":
                await reader.read()
            case "late":
                await asyncio.sleep(self.chance.uniform(0, LONGEST_S))
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            case "last":
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
            case "cut":
                pass
            case "half":
                writer.write(b"HTTP/1.1 20")
            case "garbage":
                writer.write(b"220 smtp.example ESMTP\r\n\r\n")
            case "endless":
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 1000000\r\n\r\nand so on")
                await reader.read()
            case _:
                writer.write(f"HTTP/1.1 {behaviour} So\r\nRetry-After: 1\r\nContent-Length: 0\r\n\r\n".encode())
                return True
        return False


@asynccontextmanager
async def bad_receivers(chance: random.Random, count: int) -> AsyncGenerator[Receivers]:
    """Start receivers, which are initially healthy."""
    receivers = Receivers(chance)
    servers = [await asyncio.start_server(receivers.serve, "127.0.0.1", 0) for _ in range(count)]
    receivers.urls = [f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/hook" for server in servers]
    try:
        yield receivers
    finally:
        for server in servers:
            server.close()
