"""Shared benchmark setup: a site, enrolled devices and a pre-signed load.

A site is an embedded database with `postseal serve --processes 2`, rate limits and auditing. `Site.drive` signs a load,
sends it with `load.c`, and returns the rate, the latency and the CPU time per envelope.
"""

import contextlib
import json
import os
import signal
import statistics
import struct
import subprocess
import sys
import tempfile
import time
import uuid
from collections import deque
from collections.abc import Generator, Iterable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, repeat
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import structlog

from postseal import correlation
from postseal.database.access import Access
from postseal.database.embedded import start_or_join
from postseal.database.pool import conninfo_for
from postseal.settings import ENVIRONMENT_PREFIX
from postseal.wire import ed25519
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE, canonical_json, sign_payload, wrap
from postseal.wire.proofs import generate_credential

HERE = Path(__file__).parent
LOG_KIND = "bench.log-"
SERIES_KIND = "bench.series-"
TASK_STATUS = "task-status"
BATCH = 100
BATCH_CONNECTIONS = 16
PROCESSES = 2
STOP_DEADLINE_S = 30
RAISED_LIMIT = {"sync_permits_per_s": 100_000}
"""A benchmark's devices send faster than the default rate limit allows."""


@dataclass
class Device:
    """A simulated device with its key, credential and last sequence."""

    name: str
    seed: bytes
    credential: str
    sequence: int = 0


@dataclass(frozen=True)
class Share:
    """One device's part of a load, in sending order. One process signs it."""

    device: Device
    sequences: Sequence[int]
    kind: str = TASK_STATUS


@dataclass(frozen=True)
class Server:
    """A running `postseal serve`."""

    process: subprocess.Popen[bytes]
    port: int
    console_port: int


@dataclass(frozen=True)
class Site:
    """A database and the server on it, driven by the program `load`."""

    home: Path
    access: Access
    server: Server
    load: Path

    def drive(
        self,
        shares: Sequence[Share],
        lines: int,
        seconds: float,
        *,
        rate: float = 0,
        ahead: int | None = None,
        connections: int = 0,
        during: contextlib.AbstractContextManager[None] | None = None,
    ) -> dict[str, float]:
        """Measure sending `shares`, with `lines` envelopes per request and `rate` requests per second (0: no limit).

        By default, each share has its own connection. `connections` sets another number. With `ahead`, all connections
        take requests from one list, and stay less than `ahead` requests beyond the oldest unanswered one. `during` is
        entered while the load runs.

        Advances the devices' sequences. Raises RuntimeError if an envelope was refused.
        """
        file = self.home.with_suffix(".requests")
        write_requests(file, shares, lines, as_one_list=ahead is not None, connections=connections)
        command = [str(self.load), "127.0.0.1", str(self.server.port), str(seconds), str(rate), str(file)]
        command += [] if ahead is None else [str(len(shares)), str(ahead)]
        before = self.cpu_seconds()
        with during or contextlib.nullcontext():
            done = subprocess.run(command, capture_output=True, text=True, check=False)
        after = self.cpu_seconds()
        file.unlink()
        if done.returncode:
            raise RuntimeError(f"the load generator failed: {done.stderr}")
        answer = json.loads(done.stdout)
        envelopes = answer["lines_ok"] if lines > 1 else answer["http_2xx"]
        refused = answer["lines_refused"] + answer["http_4xx"] + answer["http_5xx"]
        if refused:
            raise RuntimeError(f"{refused} envelopes or requests were refused: {answer}")
        with psycopg.connect(self.access.owner) as owner:
            cursors = dict(owner.execute("SELECT producer, contiguous FROM postseal.streams").fetchall())
        for share in shares:  # The next round continues after the envelopes that were sent, so it leaves no gap.
            share.device.sequence = cursors[share.device.name]
        result = {"rate": envelopes / answer["seconds"], "p50_ms": answer["p50_ms"], "p99_ms": answer["p99_ms"]}
        return result | {f"{part}_cpu_us": round((after[part] - before[part]) * 1e6 / envelopes, 1) for part in before}

    def peak_rss_mib(self) -> list[float]:
        """Return the peak resident memory of each server process."""
        return [peak_rss_mib(pid) for pid in process_tree(self.server.process.pid)]

    def cpu_seconds(self) -> dict[str, float]:
        """CPU used so far by the server's processes and by PostgreSQL's."""
        postmaster = int((self.home / "data" / "postmaster.pid").read_text().splitlines()[0])
        return {
            "server": sum(map(process_cpu_s, process_tree(self.server.process.pid))),
            "postgres": sum(map(process_cpu_s, process_tree(postmaster))),
        }


@contextmanager
def workspace() -> Generator[Path]:
    """Create a temporary directory for sites, and compile the load generator there."""
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Like Ctrl-C, it must stop the servers and clean up.
    with tempfile.TemporaryDirectory(prefix="postseal-bench-", dir="/var/tmp") as name:
        folder = Path(name)
        folder.chmod(0o711)  # PostgreSQL may run as a user of its own
        subprocess.run(["gcc", "-O2", "-o", str(folder / "load"), str(HERE / "load.c")], check=True)
        yield folder


@contextmanager
def site(folder: Path, name: str, settings: Mapping[str, object]) -> Generator[Site]:
    """A site in a workspace: a fresh database with one tenant, and the server with `settings`."""
    home = folder / name
    with database(home) as access, serving(home, settings) as server:
        yield Site(home, access, server, folder / "load")


@contextmanager
def database(home: Path) -> Generator[Access]:
    """A fresh embedded database with the current schema, one tenant and one project."""
    server = start_or_join(home, log=structlog.get_logger())
    try:
        access = Access(conninfo_for(server.dsn), home / "roles.pgpass", "postseal")
        access.migrate()
        with psycopg.connect(access.owner, autocommit=True) as owner:
            owner.execute("INSERT INTO postseal.tenants (tenant) VALUES ('bench')")
            owner.execute("INSERT INTO postseal.projects (tenant, project) VALUES ('bench', 'main')")
        yield access
    finally:
        server.release()


@contextmanager
def serving(home: Path, settings: Mapping[str, object], processes: int = PROCESSES) -> Generator[Server]:
    """`postseal serve` on a free port. Prints the end of its log if the server or the block fails."""
    command = [str(Path(sys.executable).with_name("postseal")), "serve", "--data-dir", str(home), "--port", "0"]
    command += ["--processes", str(processes), "--json"]
    settings = {"console_port": 0, **settings}
    variables = {ENVIRONMENT_PREFIX + name.upper(): str(value) for name, value in settings.items()}
    with tempfile.TemporaryFile("a+", errors="replace") as log:
        process = subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, stderr=log)
        has_succeeded = False
        try:
            assert process.stdout is not None
            urls: dict[str, str] = json.loads(process.stdout.readline())
            yield Server(process, *(urlsplit(urls.get(name, "")).port or 0 for name in ("url", "consoleUrl")))
            has_succeeded = True
        finally:
            process.terminate()
            try:
                process.wait(STOP_DEADLINE_S)
            except subprocess.TimeoutExpired:
                process.kill()
            if process.wait() or not has_succeeded:
                log.seek(0)
                sys.stderr.writelines([f"serve exited with {process.returncode}. Its log ends:\n", *deque(log, 100)])


def enrolled(access: Access, names: Iterable[str]) -> list[Device]:
    """Devices with a key, a stream and a credential each."""
    devices: list[Device] = []
    with psycopg.connect(access.owner) as owner:
        owner.execute("SET LOCAL search_path = postseal")
        for name in names:
            seed, token = ed25519.generate(), generate_credential()
            public_key = ed25519.public_key(seed)
            owner.execute("INSERT INTO devices (tenant, device, account) VALUES ('bench', %s, 'bench')", [name])
            owner.execute(
                "INSERT INTO keys (tenant, keyid, device, public_key) VALUES ('bench', %s, %s, %s)",
                [ed25519.thumbprint(public_key), name, public_key],
            )
            owner.execute("INSERT INTO streams (tenant, project, producer) VALUES ('bench', 'main', %s)", [name])
            owner.execute(
                "INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, "
                "expires_at) VALUES (%s, %s, 'bench', 'bench', %s, 'device', '{main}', now() + interval '1 day')",
                [token.credential_id, token.secret_hash, name],
            )
            devices.append(Device(name, seed, token.reveal()))
    return devices


def in_order(devices: Sequence[Device], envelopes: float, lines: int, kind: str = TASK_STATUS) -> list[Share]:
    """Divide the envelopes evenly among the devices, rounded up to whole requests."""
    each = requests_each(devices, envelopes, lines) * lines
    return [Share(device, range(device.sequence + 1, device.sequence + 1 + each), kind) for device in devices]


def requests_each(devices: Sequence[Device], envelopes: float, lines: int) -> int:
    """Return the number of requests per device, rounded up."""
    return round(envelopes / lines / len(devices)) + 2


def write_requests(file: Path, shares: Sequence[Share], lines: int, *, as_one_list: bool, connections: int = 0) -> None:
    """Sign a measurement's requests, and write them in the format of load.c."""
    with ProcessPoolExecutor() as pool, file.open("wb") as out:
        lists: Iterable[Iterable[bytes]] = pool.map(
            frame_requests, shares, repeat(lines), chunksize=1 + len(shares) // 64
        )
        if connections:
            signed = list(lists)
            lists = [chain.from_iterable(signed[first::connections]) for first in range(connections)]
        if as_one_list:
            lists = [chain.from_iterable(zip(*lists, strict=True))]
        for requests in map(list, lists):
            out.write(struct.pack("=Q", len(requests)))
            for request in requests:
                out.write(struct.pack("=I", len(request)) + request)
        # Flushing this file during the measurement would delay the database's commits.
        out.flush()
        os.fsync(out.fileno())


def frame_requests(share: Share, lines: int) -> list[bytes]:
    """A share's requests."""
    path = b"/v1/envelopes" if lines == 1 else b"/v1/envelopes/batch"
    media_type = ENVELOPE_MEDIA_TYPE.encode() if lines == 1 else b"application/x-ndjson"
    head = (
        b"POST %s HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer %s\r\nContent-Type: %s\r\n"
        b"Content-Length: %%d\r\n\r\n" % (path, share.device.credential.encode(), media_type)
    )
    requests: list[bytes] = []
    for first in range(0, len(share.sequences), lines):
        sequences = share.sequences[first : first + lines]
        body = b"\n".join(sign_envelope(share.device, sequence, share.kind) for sequence in sequences)
        requests.append(head % len(body) + body)
    return requests


def sign_envelope(device: Device, sequence: int, kind: str) -> bytes:
    """An envelope with the data of a task's status under the name `kind`, about 430 bytes of payload.

    LOG_KIND or SERIES_KIND, followed by a number, brings the payload to about that many bytes of text or of numbers.
    """
    filling: dict[str, object] = {}
    if kind.startswith(LOG_KIND):
        filling["log"] = log_excerpt(int(kind.removeprefix(LOG_KIND)) - 430)
    elif kind.startswith(SERIES_KIND):
        filling["series"] = [
            (2000 + byte) / 100 for byte in os.urandom((int(kind.removeprefix(SERIES_KIND)) - 430) // 6)
        ]
    payload = canonical_json(
        {
            "protocol": "controlplane/v1",
            "schemaVersion": 1,
            "route": {"tenant": "bench", "project": "main", "producer": device.name},
            "eventId": correlation.text(correlation.new_correlation_id()),  # of version 7, as the protocol advises
            "idempotencyKey": f"bench:{device.name}:{sequence}",
            "sequence": sequence,
            "issuedAtMs": time.time_ns() // 1_000_000,
            "data": {
                "kind": kind,
                "taskId": str(uuid.uuid4()),
                "attempt": 1,
                "status": "succeeded",
                "progress": 100,
                "resultDigest": "sha256:" + os.urandom(32).hex(),
                **filling,
            },
        }
    )
    envelope = sign_payload(payload, device.seed)
    return wrap(envelope.payload, envelope.keyid, envelope.signature)


def log_excerpt(size_bytes: int) -> str:
    """Log lines of which a third is random, so that they compress about as well as real ones."""
    line = "2026-01-01T12:00:00Z INFO worker finished a step of request {}\n"
    return "".join(line.format(os.urandom(16).hex()) for _ in range(size_bytes // 90 + 1))[:size_bytes]


def bytes_per_event(access: Access) -> dict[str, int]:
    """The size of the tables that grow with each event, and of their indexes. `permanent` outlasts retention."""
    sizes: dict[str, int] = {}
    with psycopg.connect(access.owner) as owner:
        [[events]] = owner.execute("SELECT count(*) FROM postseal.identities")
        for table in ("identities", "audit_events", "payloads", "feed_ranges"):
            query = "SELECT pg_table_size(%(table)s), pg_indexes_size(%(table)s)"
            [[rows, indexes]] = owner.execute(query, {"table": f"postseal.{table}"})
            sizes |= {table: round(rows / events), f"{table}_indexes": round(indexes / events)}
    permanent = sum(size for name, size in sizes.items() if name.startswith(("identities", "audit_events")))
    return sizes | {"permanent": permanent, "total": sum(sizes.values())}


def median(rounds: Sequence[Mapping[str, float]], name: str) -> float:
    """The median of one figure over the rounds."""
    return statistics.median(each[name] for each in rounds)


def publish(name: str, results: Mapping[str, Any]) -> None:
    """Print the results and write `bench/results/<name>.json`."""
    text = json.dumps(results, indent=2)
    out = HERE / "results" / f"{name}.json"
    out.parent.mkdir(exist_ok=True)
    out.write_text(text + "\n")
    print(text)


def process_tree(pid: int) -> list[int]:
    """Return a process and its descendants."""
    found = [pid]
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # it has just ended
            for child in children.read_text().split():
                found += process_tree(int(child))
    return found


def process_cpu_s(pid: int) -> float:
    """Return a process's user and system time in seconds, or 0 if it has exited."""
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return 0.0
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def peak_rss_mib(pid: int) -> float:
    """Return a process's peak resident memory."""
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM:"):
            return int(line.split()[1]) / 1024
    return 0.0
