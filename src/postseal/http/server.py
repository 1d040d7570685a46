"""Serves HTTP on uvicorn, in the caller's event loop."""

import asyncio
import math
import os
import resource
import socket
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from typing import cast

import structlog
import uvicorn

from postseal.errors import StartupError
from postseal.http.app import App
from postseal.http.guard import IDLE_S, Connection, Guard
from postseal.http.nats import NatsConsumer
from postseal.http.routing import Route
from postseal.service.compose import Service
from postseal.service.worker import worker_files
from postseal.settings import Settings
from postseal.tasks import watching

BACKLOG = 100  # With a long backlog, a new client waits seconds behind a flood of connections.
MAX_CONNECTIONS = 4000
MAX_CONSOLE_CONNECTIONS = 64
SPARE_DESCRIPTORS = 128  # For the database, logs and accepting.
GRACE_S = 6.0  # For requests in flight at shutdown.
CANCEL_S = 1.0  # For handlers that are cancelled after the grace period.
ACCEPT_RETRY_S = 1.0
ACCEPT_PAUSE_S = 0.002

_log = structlog.get_logger()


def bind(host: str, port: int) -> socket.socket:
    """Return a listening socket. Port 0 picks a free port. Raises StartupError."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=BACKLOG)
    except OSError as error:
        # Python's message repeats the address, and resolver errors have no system error number.
        cause = error.strerror if isinstance(error, socket.gaierror) else os.strerror(error.errno or 0)
        raise StartupError(f"cannot listen on {host} port {port}: {cause}") from None


def address_of(listener: socket.socket) -> str:
    """Return the base URL of a listening socket."""
    host, port, *_ = listener.getsockname()
    return f"http://[{host}]:{port}" if ":" in host else f"http://{host}:{port}"


class _EmbeddedServer(uvicorn.Server):
    """Leaves signal handling to the caller."""

    @contextmanager
    def capture_signals(self) -> Generator[None]:
        yield


class _FairAcceptor:
    """Accepts from a shared socket in small batches, with pauses in which the other processes accept.

    Otherwise the first process to wake takes a whole burst, and keep-alive makes the imbalance permanent.
    """

    def __init__(self, listener: socket.socket, make_protocol: Callable[[], asyncio.Protocol]) -> None:
        self._listener = listener
        self._make_protocol = make_protocol
        self._loop = asyncio.get_running_loop()
        self._connecting: set[asyncio.Task[None]] = set()
        listener.settimeout(0)
        self._timer = self._loop.call_soon(self._accept, 0)

    async def close(self) -> None:
        self._timer.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()
        await asyncio.gather(*self._connecting)

    def _accept(self, accepted: int) -> None:
        self._loop.remove_reader(self._listener.fileno())
        # Batches grow while connections keep waiting, so the pauses barely limit the connection rate.
        batch, pause_s = min(1 + accepted // 8, SPARE_DESCRIPTORS // 4), ACCEPT_PAUSE_S
        try:
            for _ in range(batch):
                with suppress(ConnectionAbortedError):
                    task = self._loop.create_task(self._connect(self._listener.accept()[0]))
                    self._connecting.add(task)
                    task.add_done_callback(self._connecting.discard)
        except BlockingIOError:
            self._loop.add_reader(self._listener.fileno(), self._accept, 0)
            return
        except OSError as error:
            _log.error("cannot accept connections, retrying", error=error.strerror)
            pause_s = ACCEPT_RETRY_S
        self._timer = self._loop.call_later(pause_s, self._accept, accepted + batch)

    async def _connect(self, client: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._make_protocol, client)
        except OSError:
            client.close()


@asynccontextmanager
async def listening(
    service: Service, listener: socket.socket, *, is_shared: bool = False, routes: Sequence[Route] = ()
) -> AsyncGenerator[None]:
    """Serve HTTP during the block. On exit, close `listener` and give requests in flight GRACE_S to finish.

    Set `is_shared` if other processes accept from the same socket. The console passes its own `routes`.
    Without them, the API also consumes from NATS if `nats_url` is set.
    """
    max_connections = MAX_CONSOLE_CONNECTIONS if routes else _max_connections(service.settings)
    app = App(service, routes)
    guard = Guard(app, service.settings.receive_deadline_s, max_connections)
    config = uvicorn.Config(
        guard,
        http=cast("type[asyncio.Protocol]", partial(Connection, guard)),
        ws="none",
        lifespan="off",
        interface="asgi3",
        log_config=None,
        log_level="error",
        access_log=False,
        proxy_headers=False,
        server_header=False,
        date_header=False,
        backlog=BACKLOG,
        timeout_keep_alive=IDLE_S,
        timeout_graceful_shutdown=math.ceil(GRACE_S + CANCEL_S),
    )
    server = _EmbeddedServer(config)
    serving = asyncio.create_task(server.serve([] if is_shared else [listener]))
    make_protocol = partial(Connection, guard, config=config, server_state=server.server_state)
    acceptor = _FairAcceptor(listener, make_protocol) if is_shared else None
    try:
        while not server.started:
            await asyncio.wait([serving], timeout=0.005)
            if serving.done():
                serving.result()
        url, key = service.settings.nats_url, service.nats_key
        consumer = NatsConsumer(app, service.authenticator, url, key) if url and key and not routes else None
        with watching(serving):
            async with consumer.running() if consumer else nullcontext():
                yield
    finally:
        if acceptor:
            await acceptor.close()
        server.should_exit = True
        service.waiting.waiters.end()
        service.pulling.end()
        abort = asyncio.get_running_loop().call_later(GRACE_S, guard.abort_all)
        await asyncio.wait([serving])
        while guard.connections:  # noqa: ASYNC110 - the last responses are still being read
            await asyncio.sleep(0.02)
        abort.cancel()


async def serve(
    service: Service, listener: socket.socket, *, stop: asyncio.Event, ready: Callable[[], None] = lambda: None
) -> None:
    """Serve HTTP until `stop` is set. Calls `ready` once requests are accepted."""
    async with listening(service, listener):
        ready()
        await stop.wait()


def files_needed(settings: Settings) -> int:
    """Return the number of file descriptors that one process needs, including its worker."""
    return MAX_CONNECTIONS + SPARE_DESCRIPTORS + (worker_files(settings) if settings.worker else 0)


def _max_connections(settings: Settings) -> int:
    limit, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit == resource.RLIM_INFINITY:
        return MAX_CONNECTIONS
    available = min(1, (limit - SPARE_DESCRIPTORS) / (files_needed(settings) - SPARE_DESCRIPTORS))
    return max(1, int(MAX_CONNECTIONS * available))
