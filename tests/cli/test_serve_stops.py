"""`postseal serve` under signals and crashes, with one process and with several."""

import http.client
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from itertools import takewhile

import psycopg
import pytest
from running import DEADLINE_S, Lines, children_of, is_open, lives, on, started

from family import cpu_s, stat_of
from fleet import Device, as_owner, enrol, stored
from own_server import own_server
from ports import free_port
from postseal.cli.supervisor import SHUTDOWN_S, shutdown_timeout_s
from postseal.database.access import Access
from postseal.settings import Settings
from sender import ENVELOPE, require_each_once, sending
from until import until

pytestmark = pytest.mark.system

WATCHED_S = 0.4


@contextmanager
def serving(access: Access, processes: int, port: int = 0) -> Iterator[tuple[subprocess.Popen[str], int, Lines, Lines]]:
    """A service that answers: its process, port, and the lines of its stdout and stderr."""
    words = ("serve", "--port", str(port or free_port()), "--processes", str(processes), "--json")
    with started(*words, **on(access)) as (service, out, err):
        yield service, int(json.loads(out.next())["url"].rpartition(":")[2]), out, err


def post(device: Device, port: int) -> http.client.HTTPConnection:
    """Send an envelope without waiting for the response."""
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)
    headers = {"Authorization": f"Bearer {device.token.reveal()}", "Content-Type": ENVELOPE}
    client.request("POST", "/v1/envelopes", device.envelope(1), headers)
    return client


# A plain lock would also block background tasks, and the service's lock timeout would end the wait.
BLOCK_COMMITS = """
CREATE TABLE gate ();
CREATE FUNCTION pass_gate() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET lock_timeout = 0
    AS 'BEGIN LOCK postseal.gate; RETURN NULL; END';
CREATE CONSTRAINT TRIGGER gate AFTER INSERT ON payloads INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION pass_gate();
"""
AT_GATE = """
SELECT FROM pg_locks l JOIN pg_database d ON d.oid = l.database
WHERE datname = current_database() AND relation = 'gate'::regclass AND NOT granted
"""


@contextmanager
def in_flight(access: Access, device: Device, port: int) -> Iterator[Callable[[], int]]:
    """Block an envelope's commit. Yield a function that releases it and returns the response's status."""
    with as_owner(access) as owner, closing(owner):
        owner.execute(BLOCK_COMMITS)
        owner.execute("BEGIN; LOCK gate")

        def release() -> int:
            owner.execute("COMMIT")
            with client.getresponse() as response:
                return response.status

        with closing(post(device, port)) as client:
            until(lambda: owner.execute(AT_GATE).rowcount > 0)
            yield release


@pytest.mark.parametrize("processes", [1, 2])
def test_first_signal_closes_the_port_and_completes_requests(access: Access, processes: int) -> None:
    """Systemd signals every process, which counts as one signal."""
    device = enrol(access)
    with serving(access, processes) as (service, port, out, err), in_flight(access, device, port) as release:
        for pid in (*children_of(service), service.pid):
            os.kill(pid, signal.SIGTERM)
        until(lambda: not is_open(port))
        assert release() == 201
        assert service.wait(DEADLINE_S) == 0
        assert out.rest() == []
        assert [json.loads(line)["event"] for line in err.rest()][-1] == "stopped"
    assert stored(access, device).payloads == {1}


@pytest.mark.parametrize("processes", [1, 2])
def test_second_signal_forces_an_exit(access: Access, processes: int) -> None:
    device = enrol(access)
    with serving(access, processes) as (service, port, _, _), in_flight(access, device, port) as release:
        children = children_of(service)
        assert len(children) == (processes if processes > 1 else 0)
        service.send_signal(signal.SIGTERM)
        until(lambda: not is_open(port))
        assert service.poll() is None
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 143
        assert not any(lives(child) for child in children)
        with pytest.raises(ConnectionError):
            release()


CRASHES = """
import asyncio, sys
from postseal.cli import main, supervisor
from postseal.delivery.worker import Worker
from postseal.feed.pusher import Pusher
from postseal.http.nats import NatsConsumer
from postseal.ingest.commit import Committer
serving = asyncio.Event()
async def crash(*_):
    await serving.wait()
    raise KeyError
supervisor.collect_rarely = serving.set
{} = crash
main()
"""


@pytest.mark.parametrize("loop", ["Committer._run", "Worker._dispatch", "Pusher._schedule", "NatsConsumer._run"])
def test_a_crashed_loop_ends_the_process(access: Access, loop: str) -> None:
    command = [sys.executable, "-c", CRASHES.format(loop), "serve", "--port", "0", "--nats", "nats://127.0.0.1:1"]
    environment = os.environ | on(access)
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (ended.returncode, "Traceback" in ended.stderr) == (1, False)
    assert ended.stderr.splitlines()[-1].startswith("postseal: The background task ")


@contextmanager
def supervising(access: Access, change: str) -> Iterator[subprocess.Popen[str]]:
    """Two children that are ready, under a supervisor with a changed constant."""
    code = f"from postseal.cli import main, supervisor; supervisor.{change}; main()"
    command, pipe = [sys.executable, "-c", code, "serve", "--port", "0", "--processes", "2"], subprocess.PIPE
    with subprocess.Popen(command, env=os.environ | on(access), stdout=pipe, stderr=pipe, text=True) as service:
        try:
            assert service.stdout
            assert "listens" in service.stdout.readline()
            yield service
        finally:
            for child in children_of(service) if service.poll() is None else ():
                os.kill(child, signal.SIGKILL)
            service.kill()


def test_frozen_child_is_replaced(access: Access) -> None:
    with supervising(access, "MAX_MISSED_HEARTBEATS = 10") as service:
        frozen, healthy = children_of(service)
        os.kill(frozen, signal.SIGSTOP)
        until(lambda: len({*children_of(service)} - {frozen}) == 2)
        assert not lives(frozen)
        assert lives(healthy)


def test_frozen_child_does_not_block_shutdown(access: Access) -> None:
    with supervising(access, "MAX_MISSED_HEARTBEATS = 10**9; supervisor.shutdown_timeout_s = lambda _: 0") as service:
        children = children_of(service)
        os.kill(children[0], signal.SIGSTOP)
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 143
        assert not any(lives(child) for child in children)


def test_signal_cancels_a_pending_restart(access: Access) -> None:
    with serving(access, 2) as (service, _, _, err):
        children = children_of(service)
        os.kill(children[0], signal.SIGKILL)
        err.until("exited, restarting")
        os.killpg(service.pid, signal.SIGINT)  # As a terminal does.
        assert service.wait(DEADLINE_S) == 0
        assert not lives(children[1])


def test_a_restarted_child_does_not_migrate_the_embedded_database() -> None:
    """After an upgrade of the package, it changed the schema under the other children."""
    with own_server() as server:
        words = ("serve", "--port", "0", "--processes", "2", "--data-dir", str(server.home.root))
        with started(*words) as (service, out, err), psycopg.connect(server.access.owner, autocommit=True) as owner:
            assert "listens" in out.next()
            owner.execute("DELETE FROM postseal.schema_migrations")  # The installed release is now ahead.
            os.kill(children_of(service)[0], signal.SIGKILL)
            err.until("exited, restarting")
            lines = "".join(takewhile(lambda line: "exited, restarting" not in line, iter(err.next, None)))
            service.terminate()
            assert service.wait(DEADLINE_S) == 0
    assert "schema is older than this release" in lines


def test_signal_during_startup_stops_all_children(access: Access) -> None:
    with started("serve", "--port", "0", "--processes", "2", **on(access)) as (service, out, err):
        until(lambda: len(children_of(service)) == 2)
        children = children_of(service)
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
        assert not any(lives(child) for child in children)
        assert "Traceback" not in "".join(err.rest())
        assert len(out.rest()) <= 1


@pytest.mark.parametrize("fault", ["full stdout", "stalled stdout", "foreign metrics folder"])
def test_the_service_starts_despite_what_it_inherits(access: Access, fault: str) -> None:
    prepare = {
        "full stdout": "os.dup2(os.open('/dev/full', os.O_WRONLY), 1)",
        "stalled stdout": "os.dup2(os.pipe()[1], 1); os.write(1, bytes(fcntl.fcntl(1, fcntl.F_GETPIPE_SZ)))",
        "foreign metrics folder": "os.environ['PROMETHEUS_MULTIPROC_DIR'] = '/missing'",
    }[fault]
    program, port = f"import fcntl, os; {prepare}; from postseal.cli import main; main()", free_port()
    words = [sys.executable, "-c", program, "serve", "--port", str(port)]
    with subprocess.Popen(words, env=os.environ | on(access)) as service, ExitStack() as stack:
        stack.callback(service.kill)
        until(lambda: is_open(port))
        with closing(post(enrol(access), port)) as client, client.getresponse() as response:
            assert response.status == 201
        service.terminate()
        assert service.wait(DEADLINE_S) == 0


def test_child_startup_error_is_reported_in_one_line_without_secrets(access: Access) -> None:
    environment = on(access) | {"POSTSEAL_KINDS_DIR": f"whsec_{'a' * 32}", "POSTSEAL_LOG_LEVEL": "error"}
    with started("serve", "--port", "0", "--processes", "2", **environment) as (service, out, err):
        assert service.wait(DEADLINE_S) == 1
        assert out.rest() == []
        lines = err.rest()
    assert len(lines) == 3
    assert "".join(lines[:2]).count("postseal: cannot read ") == 2  # The two children can write at the same time.
    assert "".join(lines).count("whsec_***") == 2
    assert lines[2] == "postseal: A server process failed to start. See the errors above.\n"


def test_children_stop_gracefully_when_the_supervisor_is_killed(access: Access) -> None:
    device = enrol(access)
    with serving(access, 2) as (service, port, _, err), in_flight(access, device, port) as release:
        children = children_of(service)
        for child in children:
            os.kill(child, signal.SIGSTOP)  # Nobody else would resume or kill a stopped child.
        service.kill()
        service.wait(DEADLINE_S)
        try:
            until(lambda: sum(map(lives, children)) < 2)  # The idle child uses CPU time to exit.
        except BaseException:
            for child in filter(lives, children):
                os.kill(child, signal.SIGKILL)
            raise
        until(lambda: not is_open(port))
        [busy] = filter(lives, children)
        before_s = cpu_s(busy)
        time.sleep(WATCHED_S)
        assert cpu_s(busy) - before_s < WATCHED_S / 2
        assert release() == 201
        until(lambda: not any(lives(child) for child in children))
        assert "Traceback" not in "".join(err.rest())


HUNG_CHILD = """
import os, threading
from postseal.cli import supervisor
start = threading.Thread.start
def start_with_nonblocking_input(thread):  # The event loop changes the pipe in the same way.
    os.set_blocking(0, False)
    start(thread)
    thread.join(0.1)
    print(flush=True)
threading.Thread.start = start_with_nonblocking_input
supervisor.SHUTDOWN_S = supervisor.KILL_DELAY_S = 0
supervisor.metrics.share_as = lambda _: None
supervisor.open_access = lambda *_, **__: threading.Event().wait()
supervisor.run_child()
"""


def test_a_hung_child_exits_when_the_supervisor_is_gone() -> None:
    command = [sys.executable, "-c", HUNG_CHILD, "0", "0"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as child:
        try:
            child.stdin.write(b'{"worker":false}\n[]\n')  # The settings and the known timelines.
            child.stdout.readline()
            child.stdin.close()
            assert child.wait(DEADLINE_S) == 143
        finally:
            child.kill()


FREEZES_IN_IMPORT = """
import os, signal
from postseal import cli
cli.import_module = lambda _: (os.kill(os.getpid(), signal.SIGSTOP), os._exit(0))
cli.child_main()
"""


def test_a_child_that_freezes_during_its_imports_resumes_when_the_supervisor_is_killed(access: Access) -> None:
    """Regression: the child kept the port forever."""
    code = f"from postseal.cli import main, supervisor; supervisor.CHILD_PROGRAM = {FREEZES_IN_IMPORT!r}; main()"
    command, children = [sys.executable, "-c", code, "serve", "--port", "0", "--processes", "2"], list[int]()
    with subprocess.Popen(command, env=os.environ | on(access)) as service:
        try:
            until(lambda: [stat_of(child)[0] for child in children_of(service)] == ["T", "T"])
            children += children_of(service)
            service.kill()
            until(lambda: not any(map(lives, children)))
        finally:
            for child in filter(lives, children or children_of(service)):
                os.kill(child, signal.SIGKILL)
            service.kill()


def test_killed_child_is_replaced_without_loss_or_duplicates(access: Access) -> None:
    devices = [enrol(access, f"device-{n}") for n in range(4)]
    with serving(access, 2) as (service, port, _, err):
        with sending(devices, port) as senders:
            for _ in range(2):
                victim = children_of(service)[0]
                os.kill(victim, signal.SIGKILL)
                assert '"status": -9' in err.until("exited, restarting")
                until(lambda: len(children_of(service)) == 2)
            acknowledged = len(senders[0].acknowledged)
            until(lambda: len(senders[0].acknowledged) > acknowledged + 10)
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
    require_each_once(access, senders)


@pytest.mark.parametrize("rounds", [1, pytest.param(60, marks=pytest.mark.soak)])
def test_rolling_restart_loses_nothing(access: Access, rounds: int) -> None:
    """Clients only see closed connections: no partial response, no timeout and no 503."""
    devices = [enrol(access, f"device-{n}") for n in range(4)]
    with ExitStack() as stack:
        services = {
            port: service for service, port, _, _ in (stack.enter_context(serving(access, 1)) for _ in range(2))
        }
        ports = list(services)
        with sending(devices[:2], *ports) as first, sending(devices[2:], *reversed(ports)) as second:
            for port in ports * rounds:
                services[port].terminate()
                assert services[port].wait(DEADLINE_S) == 0
                services[port], *_ = stack.enter_context(serving(access, 1, port))
    require_each_once(access, first + second)
    errors = {error for sender in first + second for error in sender.retried}
    assert errors
    assert errors <= {"ConnectionRefusedError", "ConnectionResetError", "RemoteDisconnected", "BrokenPipeError"}


def test_shutdown_timeout_includes_the_worker_grace_period() -> None:
    assert shutdown_timeout_s(Settings(worker=False, stop_grace_s=7)) == SHUTDOWN_S
    assert shutdown_timeout_s(Settings(stop_grace_s=7)) == SHUTDOWN_S + 7


@pytest.mark.soak
def test_unresponsive_database_does_not_block_shutdown() -> None:
    with own_server() as server:
        device = enrol(server.access)
        with serving(server.access, 1) as (service, port, _, err):
            with server.frozen(), closing(post(device, port)):
                time.sleep(WATCHED_S)
                begun_s = time.monotonic()
                service.send_signal(signal.SIGTERM)
                code = service.wait(SHUTDOWN_S + DEADLINE_S)
                took_s = time.monotonic() - begun_s
            print(f"exit code {code} after {took_s:.1f} s")
            assert took_s < 20  # The parts wait for one database timeout together, not in turn.
            assert code == 0
            assert "Traceback" not in "".join(err.rest())


FORCES_AN_EXIT = """
import asyncio, signal, threading
from postseal.process import explaining_forced_exit, shutdown_on_signal
def explain():
    print("explained", flush=True)
    threading.Event().wait()
async def serve():
    with explaining_forced_exit(explain), shutdown_on_signal({timeout_s}):
        for _ in range({signals}):
            signal.raise_signal(signal.SIGTERM)
        await asyncio.Event().wait()
asyncio.run(serve())
"""


@pytest.mark.parametrize(("signals", "timeout_s"), [(1, 0), (2, 3_600)])
def test_a_forced_exit_is_explained_and_happens_even_if_the_explanation_blocks(signals: int, timeout_s: int) -> None:
    """Regression: nothing said that the embedded database was still running."""
    command = [sys.executable, "-c", FORCES_AN_EXIT.format(signals=signals, timeout_s=timeout_s)]
    ran = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    assert (ran.returncode, "explained" in ran.stdout) == (143, True)
