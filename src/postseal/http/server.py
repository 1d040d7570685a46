"""Runs the service on uvicorn: in the caller's event loop, as one process, or as several under a supervisor.

Child processes accept connections from one shared socket. A child reads its settings from standard input and shuts
down when that pipe closes, so it also stops if the supervisor is killed.
"""

import asyncio
import math
import os
import resource
import shutil
import socket
import sys
import tempfile
from asyncio.subprocess import PIPE, Process
from collections.abc import AsyncGenerator, Callable, Generator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import cast

import msgspec
import structlog
import uvicorn
import uvloop

from postseal import logs, metrics
from postseal.console.app import Console
from postseal.database.access import Access, open_access
from postseal.delivery.sweep import running_sweep
from postseal.errors import StartupError
from postseal.http.app import App
from postseal.http.guard import IDLE_S, Connection, Guard
from postseal.http.nats import NatsConsumer
from postseal.http.routing import Route
from postseal.process import (
    FORCED_EXIT_CODE,
    allow_open_files,
    collect_rarely,
    defer_signals,
    handling_signals,
    shutdown_on_signal,
)
from postseal.registry.counters import saving
from postseal.service.compose import Service, running_service
from postseal.service.worker import running_worker, worker_files
from postseal.settings import Settings

BACKLOG = 100  # With a long backlog, a new client waits seconds behind a flood of connections.
MAX_CONNECTIONS = 4000
MAX_CONSOLE_CONNECTIONS = 64
SPARE_DESCRIPTORS = 128  # For the database, logs and accepting.
GRACE_S = 6.0  # For requests in flight at shutdown.
CANCEL_S = 1.0  # For handlers that are cancelled after the grace period.
SHUTDOWN_S = 30.0  # Longer than GRACE_S plus one database timeout.
RESTART_DELAY_S = 1.0
ACCEPT_PAUSE_S = 0.002
METRICS_PREFIX = "postseal-metrics-"
MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - only the parent of a private temporary folder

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
            pause_s = RESTART_DELAY_S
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
        async with NatsConsumer(app, url, key).running() if url and key and not routes else nullcontext():
            yield
    finally:
        if acceptor:
            await acceptor.close()
        server.should_exit = True
        service.waiting.end()
        service.pulling.end()
        abort = asyncio.get_running_loop().call_later(GRACE_S, guard.abort_all)
        await serving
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


def shutdown_timeout_s(settings: Settings) -> float:
    """Return the time after which a process that is shutting down is forced to exit."""
    return SHUTDOWN_S + (settings.stop_grace_s if settings.worker else 0.0)


async def run(
    settings: Settings,
    access: Access,
    listener: socket.socket,
    ready: Callable[[], None],
    *,
    console: socket.socket | None = None,
    is_child: bool = False,
) -> None:
    """Run the service, console, worker and sweep in this process until SIGTERM or SIGINT, then shut down gracefully.

    A second signal forces an exit, except in a child process, where the supervisor decides.
    """
    allow_open_files(files_needed(settings))
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        shutdown = stack.enter_context(shutdown_on_signal(shutdown_timeout_s(settings), force_on_repeat=not is_child))

        def on_pipe_closed() -> None:
            loop.remove_reader(sys.stdin.fileno())
            shutdown.request()

        if is_child:
            loop.add_reader(sys.stdin.fileno(), on_pipe_closed)
        enter = stack.enter_async_context
        # All parts share the stop event. Stopped one after another, their database timeouts would add up.
        sweeper = await enter(running_sweep(settings, access, stop=shutdown.requested)) if settings.sweep else None
        delivery = await enter(running_worker(settings, access, stop=shutdown.requested)) if settings.worker else None
        service = await enter(
            running_service(settings, access, on_enqueue=delivery.worker.wake if delivery else lambda: None)
        )
        await enter(service.evaluator.running())
        service.sampler.sweeper = sweeper
        if delivery:
            service.sampler.watch(delivery.worker, delivery.database)
            service.sampler.pusher = delivery.pusher
            service.readiness.watch(delivery.database)
        pushes = [delivery.worker.outcomes] if delivery else []
        await enter(saving(service.delivery, service.outcomes, service.pulling.outcomes, *pushes))
        collect_rarely()

        async def serve_api() -> None:
            async with listening(service, listener, is_shared=is_child):
                ready()
                await shutdown.requested.wait()

        async def serve_console() -> None:
            if console:
                async with listening(service, console, routes=Console(service).routes()):
                    await shutdown.requested.wait()

        await asyncio.gather(serve_api(), serve_console())


class Supervisor:
    """Keeps `count` child processes serving on `listener`. The first child also serves `console`.

    uvicorn's own supervisor does not report readiness, and its children outlive it when it is killed.
    """

    def __init__(
        self, settings: Settings, listener: socket.socket, count: int, console: socket.socket | None = None
    ) -> None:
        self._settings = settings
        self._listener = listener
        self._console = console
        self._count = count
        self._children: dict[int, Process] = {}
        self._stopping = asyncio.Event()
        self._was_forced = False
        self._metrics_folder = ""

    def run(self, ready: Callable[[], None]) -> None:
        """Run until SIGTERM or SIGINT. Calls `ready` once every child accepts requests.

        Raises StartupError if a child fails its first start, and SystemExit if a second signal killed the children.
        """
        # Metrics files on a disk could block a child, or crash it when the disk is full.
        parent = MEMORY_FOLDER if os.access(MEMORY_FOLDER, os.W_OK) else tempfile.gettempdir()
        _remove_stale_metrics(Path(parent))
        with tempfile.TemporaryDirectory(prefix=f"{METRICS_PREFIX}{os.getpid()}-", dir=parent) as self._metrics_folder:
            asyncio.run(self._run(ready))
        if self._was_forced:
            sys.exit(FORCED_EXIT_CODE)

    async def _run(self, ready: Callable[[], None]) -> None:
        with handling_signals(self._on_signal):
            try:
                if all(await asyncio.gather(*map(self._start, range(self._count)))):
                    ready()
                elif not self._stopping.is_set():
                    raise StartupError("A server process failed to start. See the errors above.")
                await asyncio.gather(*map(self._restart_on_exit, self._children))
            finally:
                self._stop()
                await asyncio.gather(*(child.wait() for child in self._children.values()))

    async def _start(self, number: int) -> bool:
        """Start a child and return whether it became ready."""
        if self._stopping.is_set():
            return False
        descriptors = [each.fileno() for each in (self._listener, None if number else self._console) if each]
        self._children[number] = child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__, str(number), *map(str, descriptors)),
            pass_fds=descriptors,
            env={**os.environ, metrics.FOLDER_VARIABLE: self._metrics_folder},
            stdin=PIPE,
            stdout=PIPE,
            start_new_session=True,  # Ctrl-C in the terminal would crash a child that is still starting.
        )
        stdin, stdout = cast("asyncio.StreamWriter", child.stdin), cast("asyncio.StreamReader", child.stdout)
        stdin.write(msgspec.json.encode(self._settings) + b"\n")
        if self._stopping.is_set():
            stdin.close()
        return bool(await stdout.readline())

    async def _restart_on_exit(self, number: int) -> None:
        while True:
            child = self._children[number]
            status = await child.wait()
            if self._stopping.is_set():
                return
            _log.error("server process exited, restarting", status=status)
            metrics.mark_dead(number, self._metrics_folder)
            while self._children[number] is child and not self._stopping.is_set():
                with suppress(TimeoutError):
                    await asyncio.wait_for(self._stopping.wait(), RESTART_DELAY_S)
                try:
                    await self._start(number)
                except OSError as error:
                    _log.error("cannot start server process, retrying", error=error.strerror)

    def _on_signal(self, _number: int) -> None:
        if self._stopping.is_set():
            self._was_forced = True
            for child in self._children.values():
                with suppress(ProcessLookupError):
                    child.kill()
        self._stop()

    def _stop(self) -> None:
        self._stopping.set()
        self._listener.close()
        for child in self._children.values():
            if child.stdin is not None:
                child.stdin.close()


def _remove_stale_metrics(parent: Path) -> None:
    """Remove the metrics folders of supervisors that were killed."""
    for folder in parent.glob(f"{METRICS_PREFIX}*-*"):
        pid = folder.name.removeprefix(METRICS_PREFIX).partition("-")[0]
        if pid.isdecimal() and not Path(f"/proc/{pid}").exists() and Path("/proc/self").exists():
            shutil.rmtree(folder, ignore_errors=True)


def _run_child() -> None:
    # The database checks are not repeated: a child that restarts during an outage must respond with 503, not exit.
    number, descriptor, *others = map(int, sys.argv[1:])
    line = sys.stdin.buffer.readline()
    if not line:
        return  # The supervisor has already exited.
    metrics.share_as(number)
    settings = msgspec.json.decode(line, type=Settings)
    logs.configure(settings.log_level)

    def report_ready() -> None:
        with suppress(BrokenPipeError):
            os.write(sys.stdout.fileno(), b"ready\n")

    try:
        with defer_signals(), socket.socket(fileno=descriptor) as listener, open_access(settings, log=_log) as access:
            listener.set_inheritable(False)
            console = socket.socket(fileno=others[0]) if others else None
            uvloop.run(run(settings, access, listener, report_ready, console=console, is_child=True))
    except StartupError as error:
        sys.exit(f"postseal: {error}")


if __name__ == "__main__":
    _run_child()
