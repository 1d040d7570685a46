"""`make bench-feed`: one reader follows a project of 10,000 devices, with 1, 2 and 4 server processes.

For batches and for single requests, it measures the top rate of ingest without and with the reader, and how long the
reader needs to reach the head once the load ends. At half of that rate, it measures the time from the acknowledgement
of a probe event until the reader has it. Last, a reader reads the whole feed. Writes `bench/results/feed.json`.
"""

import argparse
import os
import statistics
import sys
import threading
import time
from collections.abc import Generator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from http.client import TOO_MANY_REQUESTS, HTTPConnection
from itertools import cycle, islice

import msgspec
import psycopg

from bench.rig import (
    BATCH,
    BATCH_CONNECTIONS,
    TASK_STATUS,
    Device,
    Share,
    Site,
    database,
    enrolled,
    publish,
    serving,
    sign_envelope,
    workspace,
)
from postseal.feed.events import FeedPage
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE
from postseal.wire.proofs import generate_credential

LOADS = {"batch": (BATCH, BATCH_CONNECTIONS, 140), "single": (1, 64, 3_000)}
"""Envelopes per request, connections, and the most requests per second to prepare."""
PROBE_EVERY_S = 0.037
ONE_ADDRESS = {"peer_permits_per_s": 100_000, "peer_burst": 100_000}


class Reader:
    """A consumer that checks that positions are consecutive."""

    def __init__(self, site: Site, probe: Device) -> None:
        self._site, self._probe, self._credential = site, probe, generate_credential()
        self.position = 0
        self.behind_ms = self.latency_ms = 0.0
        self._seen_s: dict[object, float] = {}
        with psycopg.connect(site.access.owner) as owner:
            owner.execute(
                "INSERT INTO postseal.credentials (credential_id, secret_hash, tenant, account, role, projects, "
                "expires_at) VALUES (%s, %s, 'bench', 'bench', 'consumer', '{main}', now() + interval '1 day')",
                [self._credential.credential_id, self._credential.secret_hash],
            )

    def read(self, stop: threading.Event | None = None) -> None:
        """Read to the head, or with `stop` until it is set and the last probe has arrived."""
        headers = {"Authorization": f"Bearer {self._credential.reveal()}"}
        with closing(HTTPConnection("127.0.0.1", self._site.server.port)) as connection:
            while not (stop and stop.is_set() and self._probe.sequence in self._seen_s):
                connection.request(
                    "GET",
                    f"/v1/projects/main/events?after={self.position}&limit=1000&wait={int(bool(stop))}",
                    None,
                    headers,
                )
                response = connection.getresponse()
                body = response.read()
                if response.status == TOO_MANY_REQUESTS:
                    continue
                page = msgspec.json.decode(body, type=FeedPage)
                assert [item.position for item in page.items] == list(range(self.position + 1, page.next + 1))
                self._seen_s |= {item.sequence: time.monotonic() for item in page.items if item.device == "probe"}
                self.position = page.next
                if not stop and page.next == page.head:
                    return

    @contextmanager
    def following(self) -> Generator[None]:
        """Follow the feed and send probes during the block."""
        self.read()
        stop_probes, stop_reading = threading.Event(), threading.Event()
        with ThreadPoolExecutor(2) as pool:
            reading, probing = pool.submit(self.read, stop_reading), pool.submit(self._send_probes, stop_probes)
            try:
                yield
            finally:
                stop_probes.set()
                probing.exception()
                stop_reading.set()
        reading.result()
        delays_ms = [max(0, self._seen_s[sequence] - at_s) * 1000 for sequence, at_s in probing.result().items()]
        self.latency_ms, self.behind_ms = statistics.median(delays_ms), delays_ms[-1]

    def _send_probes(self, stop: threading.Event) -> dict[int, float]:
        probe, acknowledged_s = self._probe, dict[int, float]()
        headers = {"Authorization": f"Bearer {probe.credential}", "Content-Type": ENVELOPE_MEDIA_TYPE}
        with closing(HTTPConnection("127.0.0.1", self._site.server.port)) as connection:
            while not stop.wait(PROBE_EVERY_S):
                connection.request(
                    "POST", "/v1/envelopes", sign_envelope(probe, probe.sequence + 1, TASK_STATUS), headers
                )
                assert b'"accepted"' in connection.getresponse().read()
                probe.sequence += 1
                acknowledged_s[probe.sequence] = time.monotonic()
        return acknowledged_s


def measure(site: Site, devices: Iterator[Device], reader: Reader, load: str, seconds: float) -> dict[str, float]:
    """Measure one kind of load. Each request comes from the next device."""
    lines, connections, most_per_s = LOADS[load]

    def drive(*, is_followed: bool, rate: float = 0) -> float:
        senders = {each.name: each for each in islice(devices, int((rate or most_per_s) * seconds) + connections)}
        shares = [Share(each, range(each.sequence + 1, each.sequence + 1 + lines)) for each in senders.values()]
        during = reader.following() if is_followed else nullcontext()
        return site.drive(shares, lines, seconds, rate=rate, connections=connections, during=during)["rate"]

    figures = {"alone": drive(is_followed=False), "followed": drive(is_followed=True), "behind_ms": reader.behind_ms}
    drive(is_followed=True, rate=figures["alone"] / 2 / lines)
    return {name: round(value) for name, value in (figures | {"latency_ms": reader.latency_ms}).items()}


def main() -> None:
    """Run the benchmark that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=10, help="length of each measurement")
    parser.add_argument("--devices", type=int, default=10_000)
    parser.add_argument("--processes", type=int, nargs="+", default=[1, 2, 4])
    options = parser.parse_args()
    results: dict[int, dict[str, dict[str, float]]] = {}
    with workspace() as folder, database(folder / "home") as access:
        probe, *fleet = enrolled(access, ["probe", *(f"device-{n}" for n in range(options.devices))])
        devices, position, read_rate = cycle(fleet), 0, 0
        for processes in options.processes:
            with serving(folder / "home", ONE_ADDRESS, processes) as server:
                site = Site(folder / "home", access, server, folder / "load")
                reader = Reader(site, probe)
                reader.position = position
                results[processes] = {load: measure(site, devices, reader, load, options.seconds) for load in LOADS}
                print(processes, results[processes], file=sys.stderr)
                position = reader.position
                if not read_rate:
                    began_s = time.monotonic()
                    Reader(site, probe).read()
                    read_rate = round(position / (time.monotonic() - began_s))
    command = " ".join(["python -m bench.feed", *sys.argv[1:]])
    publish("feed", {"command": command, "cpus": os.cpu_count(), "read_rate": read_rate, "processes": results})


if __name__ == "__main__":
    main()
