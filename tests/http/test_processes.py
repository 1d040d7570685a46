"""The supervisor and its child processes."""

import asyncio
import json
import os
import resource
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from raw_http import Client, get

from family import Family, running_family
from postseal.cli import supervisor
from postseal.cli.supervisor import METRICS_PREFIX, Supervisor, _remove_stale_metrics
from postseal.database.access import Access
from postseal.database.pool import Part, connect
from postseal.database.session import Session
from postseal.errors import StartupError, Unavailable
from postseal.http.server import _FairAcceptor, bind
from postseal.metrics import FOLDER_VARIABLE, Metrics
from postseal.settings import Settings
from until import WAIT_LIMIT_S, until, until_async

pytestmark = pytest.mark.system


@pytest.fixture(scope="module")
def metrics_parent(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directory in which the supervisor creates its metrics folder."""
    return tmp_path_factory.mktemp("metrics")


@pytest.fixture(scope="module")
def family(shared_access: Access, metrics_parent: Path) -> Iterator[Family]:
    """A running supervisor. Each test leaves it with two children, which may still be starting."""
    with running_family(shared_access, metrics_parent) as family:
        yield family


def asking(family: Family, count: int, held: ExitStack) -> list[Client]:
    """Open connections and send a request on each."""
    clients = [held.enter_context(Client(family.port)) for _ in range(count)]
    for client in clients:
        client.send(get("/healthz"))
    return clients


def test_either_child_serves_all_connections_while_the_other_is_frozen(family: Family) -> None:
    for frozen in family.children():
        family.freeze(frozen)
        with ExitStack() as stack:
            assert [client.answer().status for client in asking(family, 16, stack)] == [200] * 16
        os.kill(frozen, signal.SIGCONT)


def test_connections_wait_until_killed_children_are_replaced(family: Family, metrics_parent: Path) -> None:
    """The metrics folder is deleted first, as a cleanup of /dev/shm does. New children used to crash without it."""
    [folder] = metrics_parent.iterdir()
    shutil.rmtree(folder)
    killed = set(family.children())
    for pid in killed:
        os.kill(pid, signal.SIGKILL)
    until(lambda: killed.isdisjoint(family.children()))
    with ExitStack() as stack:
        clients = asking(family, 4, stack)
        until(lambda: sum(family.connections()) == 4)
        assert [client.answer().status for client in clients] == [200] * 4


def test_failed_restart_is_retried(family: Family) -> None:
    parent, killed = family.parent, family.children()[0]
    before = resource.prlimit(parent.pid, resource.RLIMIT_NOFILE)
    resource.prlimit(parent.pid, resource.RLIMIT_NOFILE, (3, before[1]))
    os.kill(killed, signal.SIGKILL)
    assert parent.stdout is not None
    assert any(b"cannot start server process" in line for line in parent.stdout)
    resource.prlimit(parent.pid, resource.RLIMIT_NOFILE, before)
    until(lambda: len(family.children()) == 2)


@pytest.mark.anyio
async def test_child_that_hangs_while_starting_is_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    silent = tmp_path / "python"
    silent.write_text("#!/bin/sh\nwhile read -r line; do :; done\n")
    silent.chmod(0o700)
    monkeypatch.setattr(sys, "executable", str(silent))
    monkeypatch.setattr(supervisor, "HEARTBEAT_S", 0.001)
    monkeypatch.setattr(supervisor, "MAX_MISSED_AT_START", 100)
    monkeypatch.setattr(supervisor, "RESTART_DELAY_S", 0)
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(), listener, 1)
        parent._metrics_folder = str(tmp_path)
        try:
            assert not await asyncio.wait_for(parent._start(0), 30)
            first = parent._children[0]
            restarting = asyncio.create_task(parent._restart_on_exit(0))
            await until_async(lambda: parent._children[0] is not first)
            second = parent._children[0]
            await until_async(lambda: parent._children[0] is not second)
        finally:
            parent._stop()
        await restarting
    assert (first.returncode, second.returncode) == (-signal.SIGKILL, -signal.SIGKILL)


@pytest.mark.anyio
async def test_a_child_is_replaced_while_another_is_still_starting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: a child that froze during the first start kept the supervisor from watching the others."""
    program = "import sys; print(end='\\n' * (sys.argv[1] == '0'), flush=True); sys.stdin.read()"
    monkeypatch.setattr(supervisor, "CHILD_PROGRAM", program)
    monkeypatch.setattr(supervisor, "MAX_MISSED_AT_START", 10**9)
    monkeypatch.setattr(supervisor, "MAX_MISSED_HEARTBEATS", 0)
    monkeypatch.setattr(supervisor, "RESTART_DELAY_S", 0)
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(), listener, 2)
        parent._metrics_folder = str(tmp_path)
        running = asyncio.create_task(parent._run(ready := Mock()))
        try:
            await until_async(lambda: 0 in parent._children)
            first = parent._children[0]
            await until_async(lambda: parent._children[0] is not first)
        finally:
            parent._stop()
            await running
    ready.assert_not_called()


@pytest.mark.anyio
@pytest.mark.parametrize("is_frozen", [True, False])
async def test_a_child_may_wait_for_the_database_until_it_freezes_or_its_time_ends(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, is_frozen: bool
):
    """Regression: the long wait for crash recovery also applied to a frozen child."""
    monkeypatch.setattr(supervisor, "MAX_OPENING_HEARTBEATS", 10**9 if is_frozen else 10)
    changes = "s.HEARTBEAT_S = 0.001; s.open_access = lambda *_, **__: s.time.sleep(600)"
    monkeypatch.setattr(supervisor, "CHILD_PROGRAM", f"import postseal.cli.supervisor as s; {changes}; s.run_child()")
    monkeypatch.setattr(Session, "import_timelines", heartbeats := Mock())
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(), listener, 1)
        parent._metrics_folder = str(tmp_path)
        starting = asyncio.create_task(parent._start(0))
        try:
            await until_async(lambda: heartbeats.call_count > 2)
            if is_frozen:
                assert not starting.done()
                parent._children[0].send_signal(signal.SIGSTOP)
                monkeypatch.setattr(supervisor, "HEARTBEAT_S", 0.001)
            await until_async(starting.done)
            assert not starting.result()
            assert await parent._children[0].wait() == -signal.SIGKILL
        finally:
            parent._kill_children()
            parent._stop()
            await parent._children[0].wait()


@pytest.mark.anyio
async def test_a_child_that_is_killed_during_the_first_start_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: the error referred to earlier errors, but there were none."""
    monkeypatch.setattr(supervisor, "CHILD_PROGRAM", "import signal; signal.raise_signal(signal.SIGKILL)")
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(), listener, 1)
        parent._metrics_folder = str(tmp_path)
        with pytest.raises(StartupError, match="ended by signal 9"):
            await parent._run(Mock())


@pytest.mark.anyio
async def test_a_stopping_supervisor_frees_both_ports():
    """After a quick restart, the new service ran without its console."""
    with bind("127.0.0.1", 0) as listener, bind("127.0.0.1", 0) as console:
        Supervisor(Settings(), listener, 1, console)._stop()
        assert (listener.fileno(), console.fileno()) == (-1, -1)


@pytest.mark.anyio
async def test_child_imports_nothing_from_the_working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """A user who can write there could run code as the service, and read its settings."""
    (tmp_path / "uvloop.py").write_text("open('imported', 'w')\nraise SystemExit\n")
    monkeypatch.chdir(tmp_path)
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(database_url="postgresql://127.0.0.1:1/none"), listener, 1)
        parent._metrics_folder = str(tmp_path)
        assert not await parent._start(0)
        parent._stop()
        await parent._children[0].wait()
    assert not (tmp_path / "imported").exists()


@pytest.mark.anyio
async def test_a_replaced_child_refuses_the_primary_that_its_predecessor_had_left(
    shared_access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the new child acknowledged writes on the old primary, while its siblings refused them."""
    monkeypatch.setattr(Session, "_newest_timelines", known := {})
    await (await connect(shared_access.of(Part.INGEST), prepare=False)).close()
    [(cluster, timeline)] = known.items()
    program = supervisor.CHILD_PROGRAM
    promote = f"from postseal.database.session import *; Session._newest_timelines[{cluster}] = {timeline + 1}"
    settings = Settings(
        database_url=shared_access.owner,
        roles_file=str(shared_access.passfile),
        data_dir=os.environ["POSTSEAL_DATA_DIR"],
    )
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(settings, listener, 1)
        parent._metrics_folder = str(tmp_path)
        try:
            for code in f"{promote}; {program}", program:
                monkeypatch.setattr(supervisor, "CHILD_PROGRAM", code)
                assert await parent._start(0)
                with Client(listener.getsockname()[1]) as client:
                    client.send(get("/readyz"))
                    status = client.answer().status
                parent._children[0].kill()
                await parent._children[0].wait()
                assert status == 503
        finally:
            parent._stop()


def test_only_stale_metrics_folders_are_removed(tmp_path: Path) -> None:
    past_every_process = int(Path("/proc/sys/kernel/pid_max").read_text()) + 1
    left_behind = tmp_path / f"{METRICS_PREFIX}{past_every_process}-a"
    living = tmp_path / f"{METRICS_PREFIX}{os.getpid()}-b"
    strange = tmp_path / f"{METRICS_PREFIX}x-c"
    other_namespace = tmp_path / f"postseal-metrics-{past_every_process}-{past_every_process}-d"
    for folder in (left_behind, living, strange, other_namespace):
        folder.mkdir()
        (folder / "counter.db").touch()
    _remove_stale_metrics(tmp_path)
    assert sorted(tmp_path.iterdir()) == sorted([living, strange, other_namespace])


@pytest.mark.anyio
async def test_no_child_starts_with_another_users_metrics_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """After a cleanup of temporary files, any user can create a folder with the same name."""
    monkeypatch.setattr(os, "geteuid", lambda: tmp_path.stat().st_uid + 1)
    monkeypatch.setattr(sys, "executable", shutil.which("true"))
    with bind("127.0.0.1", 0) as listener:
        parent = Supervisor(Settings(), listener, 1)
        parent._metrics_folder = str(tmp_path)
        with pytest.raises(StartupError, match="Another user has replaced the metrics folder"):
            await parent._start(0)


@pytest.mark.parametrize(("free_bytes", "advice"), [(1 << 30, "See the errors above"), (0, "Free some space in")])
def test_metrics_avoid_a_full_memory_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, free_bytes: int, advice: str
):
    """Regression: the children died of SIGBUS without a message."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: Mock(free=free_bytes if folder == str(tmp_path) else 0))
    monkeypatch.setattr(sys, "executable", shutil.which("false"))
    with bind("127.0.0.1", 0) as listener, pytest.raises(StartupError, match=advice):
        (parent := Supervisor(Settings(), listener, 1)).run(print)
    assert Path(parent._metrics_folder).parent == tmp_path


def test_a_scrape_names_a_deleted_metrics_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FOLDER_VARIABLE, str(tmp_path))
    (file := tmp_path / "counter_0.db").touch()
    metrics = Metrics()
    file.unlink()  # The folder itself returns when another child restarts.
    with pytest.raises(Unavailable, match="restart the service"):
        metrics.exposed()


def test_burst_of_connections_is_shared_between_acceptors() -> None:
    """The first process to wake took all 16 connections and left the other idle."""
    accepted: list[str] = []

    class Recorder(asyncio.Protocol):
        def __init__(self, name: str) -> None:
            accepted.append(name)

        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            transport.close()

    async def run() -> None:
        with bind("127.0.0.1", 0) as listener, ExitStack() as stack:
            for _ in range(16):
                stack.enter_context(Client(listener.getsockname()[1]))
            acceptors = [_FairAcceptor(listener.dup(), partial(Recorder, name)) for name in "ab"]
            await asyncio.to_thread(until, lambda: len(accepted) == 16)
            for acceptor in acceptors:
                await acceptor.close()

    asyncio.run(run())
    assert accepted.count("a") == 8


FAILING_SUPERVISOR = """
import asyncio, sys, threading
from unittest.mock import Mock
from postseal.cli import supervisor
from postseal.http.server import bind
from postseal.settings import Settings

supervisor.CHILD_PROGRAM = "import sys; print(flush=True); sys.stdin.read()"
supervisor.Session.import_timelines = Mock()
{fault}
try:
    supervisor.Supervisor(Settings(), bind("127.0.0.1", 0), 4).run(lambda: sys.exit("ready"))
except OSError as error:
    sys.exit(error.strerror)
"""


@pytest.mark.parametrize(
    ("fault", "outcome"),
    [
        (
            "supervisor._restore_metrics_folder = Mock(side_effect=[None, None, OSError(24, 'no file'), None])",
            "no file",
        ),
        ("threading.Thread.start = Mock(side_effect=RuntimeError)", "ready"),
    ],
    ids=["one failed start", "no threads"],
)
def test_the_supervisor_copes_with_a_lack_of_resources(fault: str, outcome: str) -> None:
    """Regression: the supervisor hung after a failed start, and lost a child whose watcher had no thread."""
    command = [sys.executable, "-c", FAILING_SUPERVISOR.format(fault=fault)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_LIMIT_S)
    assert (ran.returncode, ran.stderr.splitlines()[-1]) == (1, outcome)


CHILD_ENDS_FIRST = """
supervisor.CHILD_PROGRAM, spawn = "raise SystemExit(1)", asyncio.create_subprocess_exec
async def spawn_and_wait(*arguments, **options):
    child = await spawn(*arguments, **options)
    await child.wait()
    await child.stdin.wait_closed()
    return child
asyncio.create_subprocess_exec = spawn_and_wait
"""


def test_a_child_that_ends_before_it_gets_its_settings_is_a_failed_start() -> None:
    """Regression: the write to its closed input raised RuntimeError."""
    command = [sys.executable, "-c", FAILING_SUPERVISOR.format(fault=CHILD_ENDS_FIRST)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=WAIT_LIMIT_S)
    assert ran.stderr.endswith("A server process failed to start. See the errors above.\n")


@pytest.mark.parametrize(
    "setup",
    [
        "from postseal.device import client; client.load_lazy_modules()",
        "from postseal import logs; logs.configure('info')",
    ],
)
def test_a_traceback_is_logged_without_a_free_descriptor(setup: str) -> None:
    """Regression: Python 3.15 imports a module for the first traceback, so the message was lost."""
    program = f"""
import logging, resource
{setup}
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
logging.getLogger("postseal").error("failed", exc_info=ValueError("the cause"))
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert ("the cause" in ran.stderr, "Logging error" in ran.stderr) == (True, False)


def test_an_unhandled_error_of_a_task_is_logged_without_its_message() -> None:
    """The message of a database error or of a custom component's error can quote a row or a credential."""
    program = """
import asyncio
from postseal import logs

async def fail():
    raise ValueError("canary")

async def main():
    await asyncio.wait([asyncio.create_task(fail())])

logs.configure("info")
asyncio.run(main())
"""
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    line = json.loads(ran.stderr)
    assert (line["message"], line["error"]) == ("Task exception was never retrieved", "ValueError")
    assert (line["at"][-1].endswith(" fail"), "canary" in ran.stderr) == (True, False)
