"""Three database nodes, two services and a proxy. This code runs only inside the namespaces that `isolate` creates."""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg

from postseal.database.postmaster import find_binaries

ROOT = Path(__file__).parents[2]
LOGS = ROOT / "build/ha"
PATRONI = ROOT / "build/patroni/bin/patroni"
POSTSEAL = Path(sys.executable).with_name("postseal")
STATE = Path("/run/ha")
PASSWORD = secrets.token_hex()
SERVICE_PORTS = (8011, 8012)
CHECKED_URL, UNCHECKED_URL = "http://127.0.0.1:8001", "http://127.0.0.1:8002"
"""The proxy with and without health checks. Without them, devices get the services' own errors and back off."""
WAIT_S = 90


def isolate() -> None:
    """Restart this program in new namespaces. However it ends, the kernel removes its processes, network and data."""
    if "HA_ISOLATED" not in os.environ:
        unshare = ["unshare", "--map-root-user", "--net", "--ipc", "--pid", "--mount-proc", "--kill-child"]
        init = ["sh", "-c", '"$@"; exit $?', "init"]  # As process 1, the shell reaps killed postmasters.
        command = ["setpriv", "--pdeathsig", "KILL", *unshare, *init, sys.executable, *sys.orig_argv[1:]]
        # The user's database and proxy settings must not apply.
        environment = {"HA_ISOLATED": "1", "HOME": str(STATE), "PATH": f"{os.environ['PATH']}:/usr/sbin"}
        os.execvpe(command[0], command, environment)  # noqa: S606 - a fixed program
    assert os.getppid() == 1, "HA_ISOLATED is set outside the namespaces. Unset it."
    for folder in ("/run", "/dev/shm"):  # noqa: S108 - a private mount
        run("mount", "-t", "tmpfs", "tmpfs", folder)
    STATE.mkdir()
    LOGS.mkdir(parents=True, exist_ok=True)
    for log in LOGS.glob("*.log"):
        log.unlink()


def run(*command: str | Path) -> str:
    """Run a program and return its output. Raises RuntimeError if it fails."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S, check=False)
    if done.returncode:
        raise RuntimeError(f"{command[0]} {command[1]} failed: {done.stdout}{done.stderr}")
    return done.stdout


def ip(arguments: str) -> str:
    """Run `ip` and return its output."""
    return run("ip", *arguments.split())


def postseal(arguments: str) -> Any:
    """Run a postseal command and return its JSON output."""
    return json.loads(run(POSTSEAL, *arguments.split(), "--json"))


def spawn(name: str, *command: str | Path, variables: Mapping[str, str] = {}) -> subprocess.Popen[bytes]:
    """Start a program whose output goes to the log `name`."""
    with (LOGS / f"{name}.log").open("ab") as log:
        environment = {**os.environ, **variables}
        return subprocess.Popen(command, env=environment, stdout=log, stderr=log, cwd=STATE, start_new_session=True)


def call(url: str, document: object = None, method: str | None = None) -> bytes:
    """GET a URL, or POST a document. Raises OSError unless the status is 2xx."""
    body = None if document is None else json.dumps(document).encode()
    request = urllib.request.Request(url, body, method=method)  # noqa: S310 - our own URLs
    with urllib.request.urlopen(request, timeout=WAIT_S) as response:  # noqa: S310
        return response.read()


def wait_for[T](subject: str, find: Callable[[], T | None]) -> T:
    """Return the first true result of `find`, ignoring connection errors. Raises RuntimeError after WAIT_S."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        with suppress(OSError, psycopg.OperationalError):
            if found := find():
                return found
        time.sleep(0.25)
    raise RuntimeError(f"Timed out waiting for {subject}. See the logs in {LOGS}.")


@dataclass(frozen=True)
class Node:
    """A network namespace with etcd, Patroni and PostgreSQL."""

    name: str
    address: str

    @property
    def api(self) -> str:
        """The URL of Patroni's API."""
        return f"http://{self.address}:8008"

    @property
    def peers(self) -> list[Node]:
        """The other nodes."""
        return [node for node in NODES if node != self]

    def create(self) -> None:
        """Create the namespace and connect it to the bridge."""
        ip(f"netns add {self.name}")
        ip(f"link add name {self.name} up master switch type veth peer name eth0 netns {self.name}")
        ip(f"-n {self.name} address add {self.address}/24 dev eth0")
        ip(f"-n {self.name} link set eth0 up")
        ip(f"-n {self.name} link set lo up")

    def boot(self) -> None:
        """Start etcd and Patroni, which starts PostgreSQL."""
        # PostgreSQL refuses to run as user 0. A nested user namespace gives the same user another id.
        inside = ["ip", "netns", "exec", self.name, "unshare", "--map-user=nobody"]
        etcd = {
            "ETCD_NAME": self.name,
            "ETCD_PRE_VOTE": "true",  # A returning member must not force an election.
            "ETCD_INITIAL_CLUSTER": ",".join(f"{node.name}=http://{node.address}:2380" for node in NODES),
            "ETCD_LISTEN_PEER_URLS": f"http://{self.address}:2380",
            "ETCD_INITIAL_ADVERTISE_PEER_URLS": f"http://{self.address}:2380",
            "ETCD_LISTEN_CLIENT_URLS": f"http://{self.address}:2379",
            "ETCD_ADVERTISE_CLIENT_URLS": f"http://{self.address}:2379",
        }
        patroni = {
            "PATRONI_NAME": self.name,
            "PATRONI_ETCD3_HOSTS": ",".join(f"{node.address}:2379" for node in NODES),
            "PATRONI_RESTAPI_LISTEN": f"{self.address}:8008",
            "PATRONI_RESTAPI_CONNECT_ADDRESS": f"{self.address}:8008",
            "PATRONI_POSTGRESQL_LISTEN": f"{self.address}:5432",
            "PATRONI_POSTGRESQL_CONNECT_ADDRESS": f"{self.address}:5432",
            "PATRONI_POSTGRESQL_DATA_DIR": str(STATE / self.name),
            "PATRONI_POSTGRESQL_BIN_DIR": str(find_binaries(None).bin),
            "PATRONI_POSTGRESQL_PGPASS": str(STATE / f"{self.name}.pgpass"),
            "PATRONI_SUPERUSER_PASSWORD": PASSWORD,
            "PATRONI_REPLICATION_PASSWORD": PASSWORD,
        }
        spawn(f"{self.name}-etcd", *inside, "etcd", variables=etcd)
        spawn(self.name, *inside, PATRONI, ROOT / "deploy/patroni.yml", variables=patroni)

    def signal_all(self, number: signal.Signals) -> None:
        """Signal every process of the node, including any that is forked meanwhile."""
        signalled = set[str]()
        while pids := set(ip(f"netns pids {self.name}").split()) - signalled:
            for pid in pids:
                with suppress(ProcessLookupError):
                    os.kill(int(pid), number)
            signalled |= pids

    def is_primary(self) -> bool:
        """Whether PostgreSQL accepts writes."""
        with self.connect() as connection:
            return connection.info.parameter_status("in_hot_standby") == "off"

    def connect(self) -> psycopg.Connection:
        """Connect as the superuser."""
        url = f"postgresql://postgres:{PASSWORD}@{self.address}/postgres"
        return psycopg.connect(url, autocommit=True, connect_timeout=2, tcp_user_timeout=2000)


NODES = [Node(f"db{number}", f"10.0.0.{number}") for number in (1, 2, 3)]


class Cluster:
    """The whole deployment."""

    def __init__(self, *, is_synchronous: bool) -> None:
        self._is_synchronous = is_synchronous
        self._services: dict[int, subprocess.Popen[bytes]] = {}

    def start(self) -> None:
        """Start everything, and point this process's postseal commands at the database."""
        ip("link set lo up")
        # Without an address of its own, a bridge borrows that of a port.
        ip("link add name switch address 02:00:00:00:00:01 up type bridge")
        ip("address add 10.0.0.254/24 dev switch")
        for node in NODES:
            node.create()
        for node in NODES:
            node.boot()
        if not self._is_synchronous:
            wait_for("Patroni", lambda: call(f"{NODES[0].api}/config", {"synchronous_mode": False}, "PATCH"))
        with self.wait_until_healthy().connect() as connection:
            connection.execute("CREATE DATABASE postseal")
        hosts = ",".join(node.address for node in NODES)
        os.environ["POSTSEAL_DATABASE_URL"] = f"postgresql://postgres:{PASSWORD}@{hosts}/postseal"
        os.environ["POSTSEAL_DATA_DIR"] = str(STATE / "postseal")
        os.environ["POSTSEAL_CONSOLE_PORT"] = "0"
        postseal("migrate")
        for port in SERVICE_PORTS:
            self.restart_service(port)
        _start_proxy()

    def restart_service(self, port: int) -> None:
        """Stop a service if it runs, start it, and wait until it is ready."""
        if service := self._services.get(port):
            service.terminate()
            service.wait(WAIT_S)
        self._services[port] = spawn(f"service-{port}", POSTSEAL, "serve", "--port", str(port))
        wait_for("a service", lambda: call(f"http://127.0.0.1:{port}/readyz"))

    def wait_until_healthy(self) -> Node:
        """Wait until both standbys stream and may be promoted. Return the primary."""
        role, state = ("quorum_standby", "quorum") if self._is_synchronous else ("replica", "async")

        def find_primary() -> Node | None:
            roles = {each["name"]: each["role"] for each in json.loads(call(f"{NODES[0].api}/cluster"))["members"]}
            if sorted(roles.values()) != ["leader", role, role]:
                return None
            [primary] = [node for node in NODES if roles[node.name] == "leader"]
            with primary.connect() as connection:
                standbys = connection.execute("SELECT state, sync_state FROM pg_stat_replication").fetchall()
            return primary if standbys == [("streaming", state)] * 2 else None

        return wait_for("a primary with two standbys", find_primary)


def _start_proxy() -> None:
    """Run the shipped Caddyfile without TLS, and a copy of its site without health checks."""
    options, site = (ROOT / "deploy/Caddyfile").read_text().split("postseal.example.com")
    site = site.replace("127.0.0.1:8080", " ".join(f"127.0.0.1:{port}" for port in SERVICE_PORTS))
    (STATE / "Caddyfile").write_text(options + CHECKED_URL + site + UNCHECKED_URL + re.sub(r"health_.*", "", site))
    spawn("proxy", "caddy", "run")
    wait_for("the proxy", lambda: call(f"{CHECKED_URL}/readyz"))
