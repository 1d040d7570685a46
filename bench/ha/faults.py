"""The faults. Entering one injects it, and leaving repairs the damage."""

import os
import signal
from collections.abc import Generator
from contextlib import contextmanager

from bench.ha.cluster import SERVICE_PORTS, STATE, Cluster, Node, call, ip, wait_for


@contextmanager
def kill_postmaster(_cluster: Cluster, primary: Node) -> Generator[None]:
    """Kill only the postmaster. Patroni restarts it."""
    os.kill(int((STATE / primary.name / "postmaster.pid").read_text().split()[0]), signal.SIGKILL)
    yield


@contextmanager
def kill_node(_cluster: Cluster, primary: Node) -> Generator[None]:
    """Unplug the node before killing its processes, so that no peer sees a connection close."""
    ip(f"link set {primary.name} nomaster")
    primary.signal_all(signal.SIGKILL)
    yield
    ip(f"link set {primary.name} master switch")
    primary.boot()


@contextmanager
def cut_network(_cluster: Cluster, primary: Node) -> Generator[None]:
    """Drop all packets between the primary and the other nodes. The services still reach it, which risks a loss."""
    directions = [pair for peer in primary.peers for pair in ((primary, peer), (peer, primary))]
    for source, target in directions:
        # No interface has this hardware address. Unlike a missing route, it gives the sender no error.
        ip(f"-n {source.name} neighbour replace {target.address} dev eth0 lladdr 02:00:00:00:00:ff")
    # With asynchronous replication, the devices would make progress on the old primary.
    wait_for("a promotion", lambda: any(peer.is_primary() for peer in primary.peers))
    yield
    for source, target in directions:
        ip(f"-n {source.name} neighbour delete {target.address} dev eth0")


@contextmanager
def freeze(_cluster: Cluster, primary: Node) -> Generator[None]:
    """Stop the node's processes. Its kernel keeps connections alive, and it later wakes up as a second primary."""
    primary.signal_all(signal.SIGSTOP)
    yield
    primary.signal_all(signal.SIGCONT)


@contextmanager
def switch_over(_cluster: Cluster, primary: Node) -> Generator[None]:
    """Ask Patroni to promote a standby."""
    call(f"{primary.api}/switchover", {"leader": primary.name})
    yield


@contextmanager
def restart_all(cluster: Cluster, primary: Node) -> Generator[None]:
    """Restart each service, each standby and then the primary."""
    for port in SERVICE_PORTS:
        cluster.restart_service(port)
    for node in (*primary.peers, primary):
        call(f"{node.api}/restart", {})
        cluster.wait_until_healthy()
    yield


FAULTS = {
    "postmaster killed": kill_postmaster,
    "node dead": kill_node,
    "network cut": cut_network,
    "primary frozen": freeze,
    "switchover": switch_over,
    "rolling restart": restart_all,
}
