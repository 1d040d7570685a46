"""`postseal serve` under signals and crashes, with one process and with several."""

import http.client
import json
import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pytest
from running import DEADLINE_S, Lines, children_of, is_open, lives, on, started

from family import cpu_s
from fleet import Device, as_owner, enrol, stored
from own_server import own_server
from postseal.database.access import Access
from postseal.http.server import SHUTDOWN_S, shutdown_timeout_s
from postseal.settings import Settings
from sender import ENVELOPE, require_each_once, sending
from until import until, waits_for_lock

ALONE_AND_FAMILY = pytest.mark.parametrize("processes", [1, 2])
LOAD_S = 1.0
WATCHED_S = 0.4


@contextmanager
def serving(access: Access, processes: int) -> Iterator[tuple[subprocess.Popen[str], int, Lines, Lines]]:
    """A service that answers: its process, port, and the lines of its stdout and stderr."""
    with started("serve", "--port", "0", "--processes", str(processes), "--json", **on(access)) as (service, out, err):
        yield service, int(json.loads(out.next())["url"].rpartition(":")[2]), out, err


class InFlight(threading.Thread):
    """An envelope in flight. `status` stays None if the connection closes without a response."""

    def __init__(self, device: Device, port: int, release: Callable[[], object] = lambda: None) -> None:
        super().__init__()
        self.status: int | None = None
        self._device, self._port, self._release = device, port, release

    def run(self) -> None:
        """Send it, and wait for the answer."""
        client = http.client.HTTPConnection("127.0.0.1", self._port, timeout=DEADLINE_S)
        fields = {"Authorization": f"Bearer {self._device.token.reveal()}", "Content-Type": ENVELOPE}
        try:
            client.request("POST", "/v1/envelopes", self._device.envelope(1), fields)
            self.status = client.getresponse().status
        except (OSError, http.client.HTTPException):
            pass
        finally:
            client.close()

    def release(self) -> int | None:
        """Release the lock and return the response status."""
        self._release()
        self.join()
        return self.status


@contextmanager
def in_flight(access: Access, device: Device, port: int) -> Iterator[InFlight]:
    """An envelope that is waiting for its stream's lock."""
    with as_owner(access) as locker:
        locker.execute("BEGIN")
        locker.execute("LOCK TABLE streams IN EXCLUSIVE MODE")
        envelope = InFlight(device, port, lambda: locker.execute("COMMIT"))
        envelope.start()
        try:
            until(lambda: waits_for_lock(access))
            yield envelope
        finally:
            locker.close()
            envelope.join()


@ALONE_AND_FAMILY
def test_first_signal_closes_the_port_and_completes_requests(access: Access, processes: int) -> None:
    device = enrol(access)
    with serving(access, processes) as (service, port, out, err), in_flight(access, device, port) as envelope:
        service.send_signal(signal.SIGTERM)
        until(lambda: not is_open(port))
        assert envelope.release() == 201
        assert service.wait(DEADLINE_S) == 0
        assert out.rest() == []
        assert json.loads(err.rest()[-1])["event"] == "stopped"
    assert stored(access, device).payloads == {1}


@ALONE_AND_FAMILY
def test_second_signal_forces_an_exit(access: Access, processes: int) -> None:
    device = enrol(access)
    with serving(access, processes) as (service, port, _, _), in_flight(access, device, port) as envelope:
        children = children_of(service)
        assert len(children) == (processes if processes > 1 else 0)
        service.send_signal(signal.SIGTERM)
        until(lambda: not is_open(port))
        assert service.poll() is None
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 143
        assert not any(lives(child) for child in children)
        envelope.join(DEADLINE_S)
        assert envelope.status is None


@ALONE_AND_FAMILY
def test_ctrl_c_stops_gracefully(access: Access, processes: int) -> None:
    device = enrol(access)
    with serving(access, processes) as (service, port, _, err), in_flight(access, device, port) as envelope:
        os.killpg(service.pid, signal.SIGINT)
        until(lambda: not is_open(port))
        assert envelope.release() == 201
        assert service.wait(DEADLINE_S) == 0
        assert "Traceback" not in "".join(err.rest())


def test_signal_to_all_processes_counts_once(access: Access) -> None:
    device = enrol(access)
    with serving(access, 2) as (service, port, _, _), in_flight(access, device, port) as envelope:
        for pid in [*children_of(service), service.pid]:
            os.kill(pid, signal.SIGTERM)
        until(lambda: not is_open(port))
        assert envelope.release() == 201
        assert service.wait(DEADLINE_S) == 0


def test_signal_cancels_a_pending_restart(access: Access) -> None:
    with serving(access, 2) as (service, _, _, err):
        children = children_of(service)
        os.kill(children[0], signal.SIGKILL)
        err.until("exited, restarting")
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
        assert not lives(children[1])


def test_signal_during_startup_stops_all_children(access: Access) -> None:
    with started("serve", "--port", "0", "--processes", "2", **on(access)) as (service, out, err):
        until(lambda: len(children_of(service)) == 2)
        children = children_of(service)
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
        assert not any(lives(child) for child in children)
        assert "Traceback" not in "".join(err.rest())
        assert len(out.rest()) <= 1


def test_child_startup_error_is_reported_in_one_line(access: Access) -> None:
    environment = on(access) | {"POSTSEAL_KINDS_DIR": "/nowhere", "POSTSEAL_LOG_LEVEL": "error"}
    with started("serve", "--port", "0", "--processes", "2", **environment) as (service, out, err):
        assert service.wait(DEADLINE_S) == 1
        assert out.rest() == []
        lines = err.rest()
    assert len(lines) == 3
    assert all(line.startswith("postseal: cannot read ") for line in lines[:2])
    assert lines[2] == "postseal: A server process failed to start. See the errors above.\n"


def test_children_stop_gracefully_when_the_supervisor_is_killed(access: Access) -> None:
    device = enrol(access)
    with serving(access, 2) as (service, port, _, err), in_flight(access, device, port) as envelope:
        children = children_of(service)
        service.kill()
        service.wait(DEADLINE_S)
        until(lambda: not is_open(port))
        [busy] = [child for child in children if lives(child)][:1]
        before_s = cpu_s(busy)
        time.sleep(WATCHED_S)
        assert cpu_s(busy) - before_s < WATCHED_S / 2
        assert envelope.release() == 201
        until(lambda: not any(lives(child) for child in children))
        assert "Traceback" not in "".join(err.rest())
    with socket.create_server(("127.0.0.1", port)):
        pass


def test_killed_child_is_replaced_without_loss_or_duplicates(access: Access) -> None:
    devices = [enrol(access, f"device-{n}") for n in range(4)]
    with serving(access, 2) as (service, port, _, err):
        with sending(devices, port) as senders:
            for _ in range(2):
                victim = children_of(service)[0]
                os.kill(victim, signal.SIGKILL)
                assert '"status": -9' in err.until("exited, restarting")
                until(lambda: len(children_of(service)) == 2)
            time.sleep(LOAD_S)
        service.send_signal(signal.SIGTERM)
        assert service.wait(DEADLINE_S) == 0
    require_each_once(access, senders)


def test_shutdown_timeout_includes_the_worker_grace_period() -> None:
    assert shutdown_timeout_s(Settings(worker=False, stop_grace_s=7)) == SHUTDOWN_S
    assert shutdown_timeout_s(Settings(stop_grace_s=7)) == SHUTDOWN_S + 7


@pytest.mark.soak
def test_unresponsive_database_does_not_block_shutdown() -> None:
    with own_server() as server:
        device = enrol(server.access)
        with serving(server.access, 1) as (service, port, _, err):
            with server.frozen():
                envelope = InFlight(device, port)
                envelope.start()
                time.sleep(WATCHED_S)
                begun_s = time.monotonic()
                service.send_signal(signal.SIGTERM)
                code = service.wait(SHUTDOWN_S + DEADLINE_S)
                took_s = time.monotonic() - begun_s
                envelope.join()
            print(f"exit code {code} after {took_s:.1f} s")
            assert took_s < 20  # One database timeout and one attempt to connect take 15 s.
            assert code == 0
            assert "Traceback" not in "".join(err.rest())
