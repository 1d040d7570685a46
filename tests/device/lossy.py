"""A proxy that injects network faults between devices and the service.

It parses only the boundaries of requests and responses.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from enum import Enum, auto


class Fault(Enum):
    """The fault to inject into an exchange."""

    PASS = auto()
    LOSE_REQUEST = auto()
    CUT_REQUEST = auto()
    """The service gets the first half of the request."""
    HOLD_REQUEST = auto()
    """The device sees a failure, but the service gets the request after the next one."""
    REPEAT_REQUEST = auto()
    """The service gets the request twice, and the device gets the second response."""
    LOSE_ANSWER = auto()
    CUT_ANSWER = auto()


Choice = Callable[[], Fault]


def random_faults(rng: random.Random, trouble: float) -> Choice:
    """Choose a fault with the probability `trouble`, or else PASS."""
    troubles = [fault for fault in Fault if fault is not Fault.PASS]
    return lambda: rng.choice(troubles) if rng.random() < trouble else Fault.PASS


@dataclass
class Lossy:
    """`choose` is asked before each exchange, in the loop's thread."""

    upstream: int
    port: int = 0
    choose: Choice = lambda: Fault.PASS
    held: list[bytes] = field(default_factory=list[bytes])
    serving: set[object] = field(default_factory=set[object])
    """Nothing else refers to a task that waits for the service once its device has gone."""

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Proxy a connection until a fault or the device closes it."""
        self.serving.add(task := asyncio.current_task())
        try:
            with suppress(OSError, asyncio.IncompleteReadError):
                goes_on = True
                while goes_on and (request := await _message(reader)):
                    goes_on = await self._carry(request, writer)
        finally:
            writer.close()
            self.serving.remove(task)

    async def _carry(self, request: bytes, device: asyncio.StreamWriter) -> bool:
        """Proxy one exchange and return whether the connection stays open."""
        match self.choose():
            case Fault.PASS:
                device.write(await self._ask(request))
                await self.release()
                return True
            case Fault.REPEAT_REQUEST:
                await self._ask(request)
                device.write(await self._ask(request))
                return True
            case Fault.LOSE_REQUEST:
                pass
            case Fault.CUT_REQUEST:
                await self._ask(request, whole=False)
            case Fault.HOLD_REQUEST:
                self.held.append(request)
            case Fault.LOSE_ANSWER:
                await self._ask(request)
            case Fault.CUT_ANSWER:
                answer = await self._ask(request)
                device.write(answer[: len(answer) // 2])
        return False

    async def release(self) -> None:
        """Forward the delayed requests."""
        while self.held:
            await self._ask(self.held.pop())

    async def _ask(self, request: bytes, *, whole: bool = True) -> bytes:
        """Return the service's response. An incomplete request gets none."""
        reader, writer = await asyncio.open_connection("127.0.0.1", self.upstream)
        try:
            writer.write(request if whole else request[: len(request) // 2])
            return await _message(reader) if whole else b""
        finally:
            writer.close()


async def _message(reader: asyncio.StreamReader) -> bytes:
    """Read a request or response. The result is empty at EOF."""
    try:
        head = await reader.readuntil(b"\r\n\r\n")
    except asyncio.IncompleteReadError:
        return b""
    return head + await reader.readexactly(_length(head))


def _length(head: bytes) -> int:
    lines = head.lower().split(b"\r\n")
    return next((int(line[15:]) for line in lines if line.startswith(b"content-length:")), 0)


@asynccontextmanager
async def lossy(upstream: int) -> AsyncGenerator[Lossy]:
    """Run a proxy on its own port."""
    proxy = Lossy(upstream)
    server = await asyncio.start_server(proxy.serve, "127.0.0.1", 0, limit=1 << 21)
    async with server:
        proxy.port = server.sockets[0].getsockname()[1]
        yield proxy
