"""The processes of `postseal serve`: the parts that each process runs, and the supervisor of several processes.

Child processes accept connections from one shared socket. A child reads its settings from standard input and shuts
down when that pipe closes, so it also stops if the supervisor is killed. A child writes heartbeats to standard
output, and the supervisor replaces a child whose heartbeats stop or never begin. The heartbeats of a ready child carry
the database's latest timeline. The supervisor passes it to each new child, so that it refuses an old primary too.
"""

import asyncio
import os
import select
import shutil
import socket
import sys
import tempfile
import threading
import time
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable, Iterable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import cast

import msgspec
import structlog
import uvloop

from postseal import logs, metrics, tracing
from postseal.cli import SecretFilter
from postseal.cli.output import one_line_errors
from postseal.console.app import Console
from postseal.database.access import Access, open_access
from postseal.database.session import Session
from postseal.delivery.push.http import Sender
from postseal.delivery.sweep import running_sweep
from postseal.errors import StartupError
from postseal.http.server import files_needed, listening
from postseal.pids import read_pid_namespace
from postseal.private_files import exists
from postseal.process import (
    FORCED_EXIT_CODE,
    allow_open_files,
    collect_rarely,
    defer_signals,
    handling_signals,
    shutdown_on_signal,
)
from postseal.registry.authentication import CredentialVerifier
from postseal.registry.counters import saving
from postseal.registry.signing_keys import SigningKeys
from postseal.service.compose import running_service
from postseal.service.worker import NewScheduler, running_worker
from postseal.settings import Settings
from postseal.tasks import wait_until_set

SHUTDOWN_S = 30.0  # Longer than the server's GRACE_S plus one database timeout.
RESTART_DELAY_S = 1.0
HEARTBEAT_S = 1.0
MAX_MISSED_HEARTBEATS = 60
MAX_MISSED_AT_START = 120  # Imports are slow on a busy machine.
OPENING = b"opening\n"  # The heartbeat while a child opens the database.
MAX_OPENING_HEARTBEATS = 1_000  # The crash recovery of the embedded database may take 16 minutes.
KILL_DELAY_S = 2.0  # Time for a child to log its own shutdown timeout and exit, before the supervisor kills it.
METRICS_PREFIX = f"postseal-metrics-{read_pid_namespace()}-"  # Containers can share /dev/shm.
MEMORY_FOLDER = "/dev/shm"  # noqa: S108 - only the parent of a private temporary folder
METRICS_BYTES = 1 << 19  # The room for one child's metrics files.
CHILD_PROGRAM = "from postseal.cli import child_main; child_main()"


_log = structlog.get_logger()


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
    verifier: CredentialVerifier | None = None,
    signing_keys: SigningKeys | None = None,
    scheduler: NewScheduler | None = None,
    sender: Sender | None = None,
) -> None:
    """Run the service, console, worker and sweep in this process until a stop signal, then shut down gracefully.

    A second signal forces an exit, except in a child process, where the supervisor decides.
    The last four arguments replace built-in components: see docs/composing.md.
    """
    files = files_needed(settings)
    allow_open_files(files)
    loop = asyncio.get_running_loop()
    async with AsyncExitStack() as stack:
        shutdown = stack.enter_context(shutdown_on_signal(shutdown_timeout_s(settings), force_on_repeat=not is_child))
        stack.enter_context(tracing.enabled())

        def on_pipe_closed() -> None:
            loop.remove_reader(sys.stdin.fileno())
            shutdown.request()

        if is_child:
            loop.add_reader(sys.stdin.fileno(), on_pipe_closed)
        enter = stack.enter_async_context
        # All parts share the stop event. Stopped one after another, their database timeouts would add up.
        stop = shutdown.requested
        # The service starts first, so that the other pools cannot take the slot of its commit connection.
        # The sweep and the worker still close last, so that the service shuts down while their work is finishing.
        closed_last = await enter(AsyncExitStack())
        delivery = None

        def on_enqueue() -> None:
            if delivery:
                delivery.worker.wake()

        service = await enter(
            running_service(
                settings, access, verifier=verifier, signing_keys=signing_keys, sender=sender, on_enqueue=on_enqueue
            )
        )
        if settings.sweep:
            service.sampler.sweeper = await closed_last.enter_async_context(running_sweep(settings, access, stop=stop))
        if settings.worker:
            worker = running_worker(
                settings,
                access,
                scheduler=scheduler,
                sender=sender,
                signing_keys=signing_keys,
                files=files,
                gate=service.outbox.gate,
                stop=stop,
            )
            delivery = await closed_last.enter_async_context(worker)
            service.sampler.watch(delivery.worker, delivery.database)
            service.sampler.pusher = delivery.pusher
            service.readiness.watch(delivery.database)
        await enter(service.evaluator.running())
        pushes = [delivery.worker.outcomes] if delivery else []
        await enter(saving(service.delivery, service.outcomes, service.pulling.outcomes, *pushes))
        collect_rarely()

        async def serve_api() -> None:
            async with listening(service, listener):
                ready()
                await shutdown.requested.wait()

        async def serve_console() -> None:
            if console:
                async with listening(service, console, routes=Console(service).routes()):
                    await shutdown.requested.wait()

        stack.callback(shutdown.request)  # Start the shutdown timeout even if a part crashes.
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
        """Run until a stop signal. Calls `ready` once every child accepts requests.

        Raises StartupError if a child fails its first start, and SystemExit if the shutdown had to kill a child.
        """
        _remove_stale_metrics(Path(MEMORY_FOLDER))  # This frees space before the check below.
        # Metrics files on a disk could block a child, or crash it when the disk is full.
        parent = MEMORY_FOLDER if _has_room(MEMORY_FOLDER, self._count * METRICS_BYTES) else tempfile.gettempdir()
        _remove_stale_metrics(Path(parent))
        with tempfile.TemporaryDirectory(prefix=f"{METRICS_PREFIX}{os.getpid()}-", dir=parent) as self._metrics_folder:
            # asyncio needs a thread for each child if Python lacks os.pidfd_open, as conda-forge's does.
            uvloop.run(self._run(ready))
        if self._was_forced:
            sys.exit(FORCED_EXIT_CODE)

    async def _run(self, ready: Callable[[], None]) -> None:
        watchers: list[asyncio.Task[None]] = []

        async def start_and_watch(number: int) -> bool:
            if is_ready := await self._start(number):
                watchers.append(asyncio.create_task(self._restart_on_exit(number)))
            return is_ready

        with handling_signals(self._on_signal):
            try:
                if all(await self._gather(map(start_and_watch, range(self._count)))):
                    ready()
                elif not self._stopping.is_set():
                    advice = self._advise_on_space() or await self._explain_failed_start()
                    raise StartupError(f"A server process failed to start. {advice}")
                await self._gather(watchers)
            finally:
                self._stop()
                await asyncio.gather(*watchers, return_exceptions=True)  # A watcher may be starting a child.
                await asyncio.gather(*(child.wait() for child in self._children.values()))

    async def _gather[T](self, calls: Iterable[Awaitable[T]]) -> list[T]:
        """After an error, stop, and let the other calls end before raising. Cancelling a start can hang asyncio."""
        tasks = [asyncio.ensure_future(call) for call in calls]
        try:
            return await asyncio.gather(*tasks)
        except Exception:
            self._stop()
            await asyncio.gather(*tasks, return_exceptions=True)
            raise

    async def _start(self, number: int) -> bool:
        """Start a child and return whether it became ready."""
        if self._stopping.is_set():
            return False
        _restore_metrics_folder(Path(self._metrics_folder))
        descriptors = [each.fileno() for each in (self._listener, None if number else self._console) if each]
        self._children[number] = child = await asyncio.create_subprocess_exec(
            # Without -P, a file in the working directory could replace a module.
            *(sys.executable, "-P", "-c", CHILD_PROGRAM, str(number), *map(str, descriptors)),
            pass_fds=descriptors,
            env={**os.environ, metrics.FOLDER_VARIABLE: self._metrics_folder},
            stdin=PIPE,
            stdout=PIPE,
            start_new_session=True,  # Ctrl-C in the terminal would crash a child that is still starting.
        )
        stdin = cast("asyncio.StreamWriter", child.stdin)
        if not stdin.is_closing():  # The child may have ended already.
            stdin.write(msgspec.json.encode(self._settings) + b"\n" + Session.export_timelines())
        if self._stopping.is_set():
            stdin.close()
        for _ in range(MAX_OPENING_HEARTBEATS):
            if (heartbeat := await _read_heartbeat(child, MAX_MISSED_AT_START)) != OPENING:
                return bool(heartbeat)
        _kill_hung(child)
        return False

    async def _restart_on_exit(self, number: int) -> None:
        while True:
            child = self._children[number]
            while await _read_heartbeat(child, MAX_MISSED_HEARTBEATS):
                pass
            status = await child.wait()
            if self._stopping.is_set():
                return
            _log.error("server process exited, restarting", status=status, advice=self._advise_on_space())
            metrics.mark_dead(number, self._metrics_folder)
            while self._children[number] is child and not self._stopping.is_set():
                await wait_until_set(self._stopping, RESTART_DELAY_S)
                try:
                    await self._start(number)
                except OSError as error:
                    _log.error("cannot start server process, retrying", error=error.strerror)

    async def _explain_failed_start(self) -> str:
        """Stop all children, and return advice on the failure. A child that a signal has ended prints no error."""
        self._stop()
        statuses = await asyncio.gather(*(child.wait() for child in self._children.values()))
        if max(statuses) > 0 or not (number := -min(statuses)):
            return "See the errors above."
        return f"It was ended by signal {number}. If no error above says why, check the free memory and `dmesg`."

    def _advise_on_space(self) -> str | None:
        """A child cannot report that its metrics files have no room, because it dies of SIGBUS."""
        parent = str(Path(self._metrics_folder).parent)
        return None if _has_room(parent, METRICS_BYTES) else f"Free some space in {parent}, which stores the metrics."

    def _on_signal(self, _number: int) -> None:
        if self._stopping.is_set():
            self._kill_children()
        self._stop()

    def _kill_children(self) -> None:
        self._was_forced = True
        for child in self._children.values():
            with suppress(ProcessLookupError):
                child.kill()

    def _on_timeout(self) -> None:
        _log.error("shutdown timed out")
        self._kill_children()

    def _stop(self) -> None:
        if not self._stopping.is_set():
            asyncio.get_running_loop().call_later(shutdown_timeout_s(self._settings) + KILL_DELAY_S, self._on_timeout)
        self._stopping.set()
        self._listener.close()
        if self._console:
            self._console.close()
        for child in self._children.values():
            if child.stdin is not None:
                child.stdin.close()


async def _read_heartbeat(child: Process, max_missed: int) -> bytes:
    """Return the child's next heartbeat, or b"" once it has ended. Kill the child if it misses `max_missed` in a row.

    This counts timeouts instead of seconds, so a pause of the whole machine kills no child.
    """
    heartbeats = cast("asyncio.StreamReader", child.stdout)
    for _ in range(max_missed):
        with suppress(TimeoutError):
            line = await asyncio.wait_for(heartbeats.readline(), HEARTBEAT_S)
            Session.import_timelines(line)
            return line
    _kill_hung(child)
    return b""


def _kill_hung(child: Process) -> None:
    _log.error("server process hangs, killing it", pid=child.pid)
    with suppress(ProcessLookupError):
        child.kill()


def _has_room(folder: str, size_bytes: int) -> bool:
    return os.access(folder, os.W_OK) and shutil.disk_usage(folder).free >= size_bytes


def _restore_metrics_folder(folder: Path) -> None:
    """Create the folder again if a cleanup of temporary files has deleted it. A child cannot start without it."""
    folder.mkdir(0o700, exist_ok=True)
    if folder.lstat().st_uid != os.geteuid():
        raise StartupError(f"Another user has replaced the metrics folder {folder}. Start the service again.")


def _remove_stale_metrics(parent: Path) -> None:
    """Remove the metrics folders of killed supervisors in this PID namespace."""
    for folder in parent.glob(f"{METRICS_PREFIX}*-*"):
        pid = folder.name.removeprefix(METRICS_PREFIX).partition("-")[0]
        if pid.isdecimal() and not exists(Path(f"/proc/{pid}")) and exists(Path("/proc/self")):
            shutil.rmtree(folder, ignore_errors=True)


def _send_heartbeat(line: bytes) -> None:
    with suppress(ConnectionError, BlockingIOError):  # The supervisor may be gone or frozen.
        os.write(sys.stdout.fileno(), line)


def _attend_to_supervisor(timeout_s: float, opened: threading.Event) -> None:
    """In a thread, send heartbeats until the database is `opened`, and end this child if it outlives the supervisor.

    A child that hangs when the supervisor is killed would otherwise keep the port.
    """

    def attend() -> None:
        # The supervisor sends nothing more, so standard input becomes readable only when the pipe closes.
        while not select.select([sys.stdin], [], [], None if opened.is_set() else HEARTBEAT_S)[0]:
            if not opened.is_set():
                _send_heartbeat(OPENING)
        time.sleep(timeout_s + 2 * KILL_DELAY_S)  # A living supervisor acts first, because it logs the timeout.
        os._exit(FORCED_EXIT_CODE)

    threading.Thread(target=attend, name="shutdown-deadline", daemon=True).start()


def run_child() -> None:
    """Serve on the inherited sockets until standard input closes."""
    sys.stderr = SecretFilter(sys.stderr)
    number, descriptor, *others = map(int, sys.argv[1:])
    line = sys.stdin.buffer.readline()
    if not line:
        return  # The supervisor has already exited.
    Session.import_timelines(sys.stdin.buffer.readline())
    metrics.share_as(number)
    settings = msgspec.json.decode(line, type=Settings)
    logs.configure(settings.log_level)

    def send_heartbeats() -> None:
        _send_heartbeat(Session.export_timelines())
        asyncio.get_running_loop().call_later(HEARTBEAT_S, send_heartbeats)

    os.set_blocking(sys.stdout.fileno(), False)
    with one_line_errors():
        _attend_to_supervisor(shutdown_timeout_s(settings), opened := threading.Event())
        opening = open_access(settings, log=_log, migrates=False, creates=False)
        with defer_signals(), socket.socket(fileno=descriptor) as listener, opening as access:
            # The package may have been upgraded since the supervisor's check. An external database is not checked
            # again, because a child that restarts during an outage must respond with 503, not exit.
            if settings.database_url is None:
                access.check()
            opened.set()
            listener.set_inheritable(False)
            console = socket.socket(fileno=others[0]) if others else None
            uvloop.run(run(settings, access, listener, send_heartbeats, console=console, is_child=True))
