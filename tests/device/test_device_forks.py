"""A fork or a signal at any time loses no event, and leaves no lock behind."""

import itertools
import os
import signal
import socket
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest
from hostile import answer, listening, read_request, responding
from plane import Opened, Plane, program, run_program, send, set_url

from certificates import make_authority
from family import stat_of
from postseal.device import Device, DeviceError
from until import until

pytestmark = pytest.mark.system

FORKS_WHILE_IT_WRITES = """
device = Device(home)
with device._store.transaction():
    if os.fork() == 0:
        try:
            send(device, 1)
        except HomeUnusable as error:
            print(error)
        device.close()
        sys.exit()
    os.wait()
send(device, 2)
"""


def test_child_forked_during_a_transaction_gets_an_error(home: Path, opened: Opened):
    """A signal handler may fork at any time, and the inherited connection could corrupt the file."""
    assert "was forked inside a transaction" in run_program(home, FORKS_WHILE_IT_WRITES)
    assert [entry.data["uptimeMs"] for entry in opened(home).outbox.entries("pending")] == [2]


FORKS = """
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
device = Device(home)
send(device, 1)
device.sync()
may_go_on, closed = os.pipe()
if os.fork() == 0:
    own = Device(home) if how == "own" else device
    send(own, 2)
    own.sync()
    os.kill(os.getppid(), signal.SIGUSR1)
    os.read(may_go_on, 1)
    send(own, 3)
    os.kill(os.getpid(), signal.SIGKILL)
signal.sigwait([signal.SIGUSR1])
device.sync()
device.close()
os.write(closed, b"x")
os.wait()
"""


@pytest.mark.parametrize("how", ["inherited", "own"])
def test_a_forked_child_loses_nothing(plane: Plane, home: Path, opened: Opened, how: str):
    """The child's events survive its exit and the parent's close, which makes SQLite delete the WAL."""
    run_program(home, f"how = {how!r}{FORKS}")
    device = opened(home)
    assert [entry.data["uptimeMs"] for entry in device.outbox.entries("pending")] == [3]
    device.sync()
    assert plane.numbers("sensor") == [1, 2, 3]


FORKS_BESIDE_AN_UNFINISHED_OR_DROPPED_DEVICE = """
import gc
from pathlib import Path
from postseal.device import client

def count_open():
    return sum("device.db" in str(each.resolve()) for each in Path("/proc/self/fd").iterdir())

def fork(*_):
    if os.fork() == 0:
        os._exit(count_open())
    print(os.waitstatus_to_exitcode(os.wait()[1]))

gc.disable()
send(Device(home), 1)
Device(home).outbox.streams()
print(count_open())
outbox = Device(home).outbox
outbox.streams()
fork()
client.Workers = fork  # Another thread could fork at this point of the constructor.
Device(home)
"""


def test_a_child_inherits_no_connection_of_a_device_that_is_dropped_or_still_opening(home: Path):
    """The child's own connection would share SQLite's record of the parent's locks, and lose events."""
    assert run_program(home, FORKS_BESIDE_AN_UNFINISHED_OR_DROPPED_DEVICE).split() == ["0", "0", "0"]


FORKS_IN_C = """
import ctypes
device, (gone, alive) = Device(home), os.pipe()
send(device, 1)
if ctypes.PyDLL(None).fork() == 0:
    os.close(alive)
    os.read(gone, 1)
    try:
        send(device, 3)
    except HomeUnusable as error:
        print(error, flush=True)
    device.close()
else:
    device.close()
    send(device := Device(home), 2)
os._exit(0)
"""


def test_a_child_that_was_forked_without_pythons_hooks_gets_an_error(home: Path, opened: Opened):
    """Regression: it closed the inherited connection, which deleted a newer WAL."""
    output = run_program(home, FORKS_IN_C)
    assert [entry.data["uptimeMs"] for entry in opened(home).outbox.entries("pending")] == [1, 2]
    assert "after the fork" in output


DIES_BEFORE_ITS_CHILD = """
device = Device(home)
device.sync()
home = device._home
with home.lock("syncing"), home.lock("receiving"), home.lock("renewing"):
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    os.kill(os.getpid(), signal.SIGKILL)
"""


def test_a_child_that_outlives_its_parent_keeps_no_lock(home: Path, opened: Opened):
    """An application that is killed and started again sends and receives at once, whatever it had forked."""
    with subprocess.Popen(program(home, DIES_BEFORE_ITS_CHILD), stdin=subprocess.PIPE) as process:
        assert process.wait(timeout=60) == -signal.SIGKILL
        device = opened(home)
        send(device, 1)
        assert device.sync(retry_for_s=0).acknowledged == 1
        device.receive(lambda _event: None)
        device.rotate_key()


def test_a_child_gets_a_lock_that_its_parent_held_at_the_fork(home: Path):
    code = """
home = Device(home)._home
with home.lock("syncing"):
    if os.fork() == 0:
        with home.lock("syncing") as is_locked:
            print(is_locked, flush=True)
        os._exit(0)
os.wait()"""
    assert run_program(home, code) == "True\n"


def test_a_signal_handler_in_a_waiting_thread_blocks_neither_other_threads_nor_a_child(home: Path):
    """The handler runs while its thread is first in the queue of writers."""
    code = """
import threading
from concurrent.futures import ThreadPoolExecutor
from postseal.device.storage import store
device = Device(home)
def interrupt(frame, event, _):
    if event == "call" and frame.f_code.co_name == "hold":
        sys.setprofile(None)
        store.STALLED_S = 0.01
        ThreadPoolExecutor(1).submit(send, device, 1).result()
        store.STALLED_S = 3600
        if os.fork() == 0:
            signal.alarm(30)
            thread = threading.Thread(target=send, args=[device, 2])
            thread.start()
            thread.join()
            os._exit(0)
        os.wait()
signal.alarm(60)
sys.setprofile(interrupt)
send(device, 3)
print(len(device.outbox.entries("pending")))"""
    assert run_program(home, code) == "3\n"


def test_a_call_from_a_signal_handler_does_not_wait_for_itself(device: Device):
    """The call waited 30 s for its own lock, and then blamed another process."""
    with device._store.transaction(), pytest.raises(DeviceError, match="signal handler"):
        send(device, 1)


def test_a_signal_handler_may_send_after_any_call_of_a_send(home: Path):
    """Waking the sender took a lock, and the signal handler waited for it forever."""
    code = """
from postseal.device import DeviceError
device = Device(home)
def interrupt(frame, event, _):
    if event == "call" and frame.f_code.co_filename.endswith("threading.py"):
        try:
            send(device, 1)
        except DeviceError:
            pass
signal.alarm(30)
sys.setprofile(interrupt)
send(device, 2)"""
    run_program(home, code)


def test_an_interrupt_at_any_point_leaves_no_lock_and_no_transaction(home: Path):
    """Python raises an interrupt when a function starts or a call returns. The application keeps the traceback."""
    code = """
import inspect, itertools
from concurrent.futures import ThreadPoolExecutor
from postseal.device.storage import store
store.BUSY_TIMEOUT_S = 0
device, other, thread = Device(home), Device(home), ThreadPoolExecutor(1)
def write(device):
    with device._home.lock("syncing", timeout_s=0):
        device._store.write("UPDATE streams SET highest = highest + 1", durable=False)
def interrupt(frame, event, _):
    is_start = event == "call" and not frame.f_code.co_flags & inspect.CO_GENERATOR
    if (is_start or event == "c_return") and next(points) == chosen:
        raise KeyboardInterrupt
signal.alarm(120)
for chosen in itertools.count():
    points = itertools.count()
    try:
        sys.setprofile(interrupt)
        write(device)
        sys.setprofile(None)
        break
    except KeyboardInterrupt:
        assert not any(device._store._writers.values())
        write(other)
        thread.submit(write, device).result()
        write(device)
print(chosen)"""
    assert int(run_program(home, code)) > 100
    assert not list(home.glob("*damaged*"))


@pytest.mark.parametrize(
    "call", ["pathlib.Path.stat", "postseal.device.system.try_lock", "postseal.device.keys.read_private"]
)
def test_a_timeout_from_a_signal_handler_is_no_fault_of_the_home(
    device: Device, monkeypatch: pytest.MonkeyPatch, call: str
):
    """TimeoutError is an OSError, so it was reported as an unreadable file, a held lock or an unusable key."""
    with monkeypatch.context() as patched:
        patched.setattr(call, Mock(side_effect=TimeoutError("alarm")))
        with pytest.raises(TimeoutError, match="alarm"):
            send(device, 1)
    assert not device.status().conditions


@pytest.mark.parametrize(
    ("call", "step"),
    [
        ("sync()", "response"),  # Its requests run in other threads, so the step makes no difference.
        *itertools.product(
            ["receive(print)", "rotate_key()"], ["response", "handshake", "tunnel", "handshake in a tunnel"]
        ),
    ],
)
def test_a_timeout_from_a_signal_handler_is_no_fault_of_the_network(device: Device, home: Path, call: str, step: str):
    """Regression: the call took the application's time limit for a network timeout, and continued."""
    children = list[subprocess.Popen[bytes]]()

    def alarm(connection: socket.socket) -> None:
        if step == "handshake in a tunnel":
            read_request(connection)
            connection.sendall(answer("200 OK"))
        if connection.recv(1) and next(requests) == 0:
            # Python misses a signal that arrives just before a blocking system call, until that call ends.
            until(lambda: bool(children) and stat_of(children[0].pid)[0] == "S")
            children[0].send_signal(signal.SIGALRM)
            children[0].wait()
        connection.close()

    code = f"""
def on_alarm(*_):
    raise TimeoutError
signal.signal(signal.SIGALRM, on_alarm)
with Device(home) as device:
    try:
        device.{call}
    except TimeoutError:
        sys.exit(3)"""
    requests = itertools.count()
    send(device, 1)
    with listening(alarm) as port:
        set_url(device, f"{'http' if step == 'response' else 'https'}://127.0.0.1:{port}")
        proxy = {"https_proxy": f"127.0.0.1:{port}", "no_proxy": "" if "tunnel" in step else "*"}
        with subprocess.Popen(program(home, code), env=os.environ | proxy) as child:
            children.append(child)
    assert child.returncode == 3
    assert [each.code for each in device.status().conditions] == ["interrupted"] * (call != "rotate_key()")


@pytest.mark.parametrize("step", ["long poll", "handler"])
def test_a_signal_that_ends_a_long_poll_or_a_handler_is_no_fault(plane: Plane, home: Path, step: str):
    plane.deliver("sensor")
    code = f"""
from postseal.device.receiving import claims
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
stop = lambda *_: signal.raise_signal(signal.SIGTERM)
if {step!r} == "long poll":
    claims.Claims.post = stop
Device(home).receive(stop, wait_s=30)"""
    run_program(home, code, exit_code=3)
    assert not Device.inspect(home).conditions


DAEMONIZES = """
import logging
logging.basicConfig(stream=sys.stdout, format="%(message)s")
has_sent, has_exited = os.pipe(), os.pipe()
if os.fork():
    os.wait()
    os.write(has_exited[1], b"x")
    sys.exit()
with Device(home) as device, device.connected():
    if os.fork():
        os.read(has_sent[0], 1)
        os._exit(0)
    send(device, 1)
    print("the parent exits", flush=True)
    os.write(has_sent[1], b"x")
    os.read(has_exited[0], 1)
    send(device, 2)
    send(device, 3)
    os._exit(0)
"""


def test_a_child_warns_once_after_the_process_with_the_background_upload_has_exited(home: Path):
    """Regression: an application that became a daemon inside `connected()` sent nothing, and logged nothing."""
    before, after = run_program(home, DAEMONIZES).split("the parent exits")
    assert (before, after.count("has no background upload")) == ("", 1)


INTERRUPTS_THE_FORK_HOOKS = """
import itertools, threading
from postseal.device.storage import store
from postseal.device import system
device, sys.unraisablehook = Device(home), id
def interrupt(frame, event, _):
    is_our_hook = frame.f_code.co_name.endswith("_fork") and frame.f_globals["__name__"].startswith("postseal.")
    if event in ("call", "c_return") and is_our_hook and next(points) == chosen:
        raise KeyboardInterrupt
def use():
    with store._stores_lock, system._fork_gate:
        results.append(device._store.query("SELECT 1"))
signal.alarm(60)
for chosen in itertools.count():
    points, results = itertools.count(), []
    sys.setprofile(interrupt)
    child = os.fork()
    sys.setprofile(None)
    (thread := threading.Thread(target=use, daemon=True)).start()
    thread.join(20)
    if not child:
        os._exit(not results)
    assert results and not os.wait()[1], chosen
    if next(points) <= chosen:
        break
print(chosen)"""


def test_an_interrupt_at_any_point_of_the_fork_hooks_leaves_both_processes_usable(home: Path):
    """Python ignores the exception and forks. The hooks left a lock held, or the child with a connection."""
    assert int(run_program(home, INTERRUPTS_THE_FORK_HOOKS)) > 20


FORKS_DURING_A_REQUEST = """
import threading
from postseal.device.network.http import HttpClient, Session
calls, inside = set(), []
is_inside, forking, forked = (threading.Semaphore(0) for _ in range(3))
os.register_at_fork(before=forking.release)
def pause_in_openssl(frame, event, function):
    if event == "c_call" and frame.f_code.co_filename.endswith("/ssl.py") and function.__name__ in names:
        calls.add(function.__name__)
        inside.append(function.__name__)
        is_inside.release()
        forking.acquire()
        forked.acquire(timeout=0.02)  # A fork that does not wait happens now.
        inside.clear()
def request():
    sys.setprofile(pause_in_openssl)
    HttpClient(Session(url)).get("/")
names = {"set_default_verify_paths", "_wrap_socket", "do_handshake", "write", "read"}
signal.alarm(60)
(thread := threading.Thread(target=request, daemon=True)).start()
while thread.is_alive():
    if is_inside.acquire(timeout=0.01):
        if os.fork() == 0:
            os._exit(len(inside))
        forked.release()
        assert not os.wait()[1], calls
        forked.acquire(blocking=False)
assert calls == names, calls"""


def test_a_fork_waits_for_calls_into_openssl(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """The child inherited a lock of OpenSSL, and hung in its first request."""
    authority = make_authority(tmp_path)
    monkeypatch.setenv("SSL_CERT_FILE", str(authority.file))
    with listening(responding(answer("200 OK", b"{}")), authority.serving("IP:127.0.0.1")) as port:
        run_program(tmp_path, f"url = 'https://127.0.0.1:{port}'{FORKS_DURING_A_REQUEST}")


FORKS_WHILE_THE_PEER_IS_SILENT = """
import socket, threading
from postseal.device.network import connection
from postseal.device import system
system.FORK_WAIT_S = connection.HANDSHAKE_TIMEOUT_S = 3600
signal.alarm(60)
server = socket.create_server(("127.0.0.1", 0))
url = f"https://127.0.0.1:{server.getsockname()[1]}"
threading.Thread(target=connection.Connection(None).open, args=[url], daemon=True).start()
(peer := server.accept()[0]).recv(1)
if os.fork():
    os.wait()
os._exit(0)"""


def test_a_fork_does_not_wait_for_the_network(tmp_path: Path):
    run_program(tmp_path, FORKS_WHILE_THE_PEER_IS_SILENT)


FORKS_WHILE_A_HANDLER_RUNS = """
import threading
device, started, forked = Device(home), threading.Event(), threading.Event()
with device.connected(lambda _: started.set() or forked.wait() and None):
    started.wait(60)
    if os.fork() == 0:
        signal.alarm(60)
        receiver, is_claiming = device._workers.receiver, threading.Event()
        receiver._claim_and_handle = lambda *_: is_claiming.set()
        with device.connected(print):
            is_claiming.wait()
            print(receiver.is_handling, flush=True)
        os._exit(0)
    forked.set()
os.wait()"""


def test_a_child_does_not_wait_for_its_parents_handler(plane: Plane, home: Path):
    """Leaving `connected` lasted until the child's long poll ended."""
    plane.deliver("sensor")
    assert run_program(home, FORKS_WHILE_A_HANDLER_RUNS) == "False\n"


@pytest.mark.parametrize("action", ["http.leave_address(error)", "http._on_throttled()"])
def test_an_interrupt_at_any_point_leaves_a_client_unlocked(tmp_path: Path, action: str):
    """An interrupt just after `acquire` kept the lock, and the client's next request waited forever."""
    code = f"""
import itertools
from postseal.device.network.http import HttpClient, RequestLost, Session
http, error = HttpClient(Session("http://127.0.0.1:1")), RequestLost("lost")
def interrupt(frame, event, _):
    if event == "c_return" and next(points) == chosen:
        raise KeyboardInterrupt
signal.alarm(60)
for chosen in itertools.count():
    points = itertools.count()
    try:
        sys.setprofile(interrupt)
        {action}
        sys.setprofile(None)
        break
    except KeyboardInterrupt:
        assert not http._lock.locked(), chosen
print(chosen)"""
    assert int(run_program(tmp_path, code)) > 2
