"""`make bench`: ingest over HTTP, compared with plain SQL in the same run.

(a) pgbench runs `ingest.sql` on the same tables, with one transaction per envelope.
(b) `load.c` sends pre-signed envelopes to two server processes, in batches of 100 and singly on 64 connections.
  Signature checks and auditing are on. So is the rate limit, but it is raised.
(c) The same batches use a custom kind with payloads of the same size.

After a warm-up, each round runs a-b-c-a-b. Figures are medians over the rounds. `batch_ratio` and `single_ratio` are
b/a, and `kind_ratio` is c/b. Latency is measured at half the peak rate. Writes `bench/results/ingest.json`.

`--payload-bytes 4096` compares (b) with larger payloads of a tenant's kind, and writes `payloads.json`.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import psycopg

from bench.rig import (
    BATCH,
    BATCH_CONNECTIONS,
    HERE,
    LOG_KIND,
    RAISED_LIMIT,
    SERIES_KIND,
    TASK_STATUS,
    Device,
    Site,
    bytes_per_event,
    enrolled,
    in_order,
    median,
    publish,
    site,
    workspace,
)
from postseal.database.access import Access
from postseal.database.postmaster import find_binaries
from postseal.ingest.receive import MAX_BATCH_BYTES

PGBENCH_STREAMS = 64
CONNECTIONS = 64
# The highest expected rate determines how many envelopes are signed in advance.
MAX_BATCHED_PER_S = 14_000
MAX_SINGLE_PER_S = 7_000

KIND = "bench.state"
"""The name has the length of `task-status`, so that the payloads have the same size."""
SCHEMA: dict[str, Any] = {
    "type": "object",
    "additionalProperties": False,
    "required": ["kind", "taskId", "attempt", "status", "progress"],
    "properties": {
        "kind": {"const": KIND},
        "taskId": {"type": "string", "pattern": "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$"},
        "attempt": {"type": "integer", "minimum": 1, "maximum": 1_000_000},
        "status": {"enum": ["queued", "running", "succeeded", "failed", "cancelled"]},
        "progress": {"type": "integer", "minimum": 0, "maximum": 100},
        "errorCode": {"enum": ["timeout", "invalid-input", "dependency-failed", "resource-exhausted", "internal"]},
        "resultDigest": {"type": "string", "pattern": "^sha256:[0-9a-f]{64}$"},
    },
}
"""The rules of `task-status`, as a deployment would write them."""


def main() -> None:
    """Run the benchmark that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=30, help="length of each measurement")
    parser.add_argument("--rounds", type=int, default=3, help="how often each is repeated")
    parser.add_argument("--warm-up", type=float, default=5, help="seconds before the first measurement")
    parser.add_argument("--payload-bytes", type=int, help="compare small payloads with this size, 500 to 60000")
    options = parser.parse_args()
    with workspace() as folder:
        timing = options.seconds, options.rounds, options.warm_up
        if options.payload_bytes:
            publish("payloads", compare_sizes(folder, options.payload_bytes, *timing))
        else:
            publish("ingest", run(folder, *timing))


def compare_sizes(folder: Path, size_bytes: int, seconds: float, rounds: int, warm_up: float) -> dict[str, Any]:
    """Alternate small and large payloads. The ratios are the rate of the large over the rate of the small."""
    kinds = {"text": f"{LOG_KIND}{size_bytes}", "numbers": f"{SERIES_KIND}{size_bytes}"}
    members = SCHEMA["properties"] | {
        "log": {"type": "string", "maxLength": size_bytes},
        "series": {"type": "array", "maxItems": size_bytes, "items": {"type": "number"}},
    }
    lines = min(BATCH, MAX_BATCH_BYTES // (2 * size_bytes))
    with site(folder, "home", RAISED_LIMIT) as measured_site:
        with psycopg.connect(measured_site.access.owner) as owner:
            for kind in kinds.values():
                schema = json.dumps(SCHEMA | {"properties": members | {"kind": {"const": kind}}})
                owner.execute("INSERT INTO postseal.kinds VALUES ('bench', %s, %s, 'bench')", [kind, schema])
        bench = Bench(measured_site, enrolled(measured_site.access, [f"device-{n}" for n in range(CONNECTIONS)]))
        measurements = {
            "batch": bench.batches,
            **{f"{name}_batch": partial(bench.batches, kind=kind, lines=lines) for name, kind in kinds.items()},
            "single": bench.singles,
            **{f"{name}_single": partial(bench.singles, kind=kind) for name, kind in kinds.items()},
        }
        measurements["text_batch"](warm_up)
        measured = [{name: measure(seconds) for name, measure in measurements.items()} for _ in range(rounds)]
    found = {name: medians([each[name] for each in measured]) for name in measurements}
    ratios = {
        f"{name}_{requests}_ratio": round(found[f"{name}_{requests}"]["rate"] / found[requests]["rate"], 2)
        for name in kinds
        for requests in ("batch", "single")
    }
    return {"command": " ".join(["python -m bench.ingest", *sys.argv[1:]]), **ratios, **found}


def run(folder: Path, seconds: float, rounds: int, warm_up: float) -> dict[str, Any]:
    """Measure everything on one site in `folder`."""
    kinds = folder / "kinds"
    kinds.mkdir()
    (kinds / f"{KIND}.json").write_text(json.dumps(SCHEMA))
    with site(folder, "home", {"kinds_dir": kinds, **RAISED_LIMIT}) as measured_site:
        add_pgbench_streams(measured_site.access)
        bench = Bench(measured_site, enrolled(measured_site.access, [f"device-{n}" for n in range(CONNECTIONS)]))
        bench.batches(warm_up)
        bench.batches(warm_up, kind=KIND)
        bench.singles(warm_up)
        bench.pgbench(warm_up)
        measured: dict[str, list[dict[str, float]]] = {"pgbench": [], "batch": [], "kind": [], "single": []}
        for number in range(rounds):
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
            measured["pgbench"].append(bench.pgbench(seconds))
            measured["batch"].append(bench.batches(seconds))
            measured["kind"].append(bench.batches(seconds, kind=KIND))
            measured["pgbench"].append(bench.pgbench(seconds))
            measured["single"].append(bench.singles(seconds))
        tps, batch, kind, single = (median(measured[name], "rate") for name in ("pgbench", "batch", "kind", "single"))
        halves: dict[str, list[dict[str, float]]] = {"batch": [], "single": []}
        for number in range(rounds):
            print(f"half of the top rate: round {number + 1} of {rounds}", file=sys.stderr)
            halves["batch"].append(bench.batches(seconds, rate=batch / 2 / BATCH))
            halves["single"].append(bench.singles(seconds, rate=single / 2))
        half = {name: medians(measures) for name, measures in halves.items()}
        rss_mib = measured_site.peak_rss_mib()
        return {
            "command": " ".join(["python -m bench.ingest", *sys.argv[1:]]),
            "cpus": os.cpu_count(),
            "pgbench_tps": round(tps),
            "batch_rate": round(batch),
            "batch_ratio": round(batch / tps, 2),
            "kind_rate": round(kind),
            "kind_ratio": round(kind / batch, 2),
            "single_rate": round(single),
            "single_ratio": round(single / tps, 2),
            "p99_ms_at_half": max(each["p99_ms"] for each in half.values()),
            "server_rss_mib": round(max(rss_mib)),
            "server_rss_mib_total": round(sum(rss_mib)),
            "bytes_per_event": bytes_per_event(measured_site.access),
            "half_of_top_rate": half,
            "rounds": measured | {f"half_{name}": measures for name, measures in halves.items()},
        }


class Bench:
    """The measurements, each in envelopes per second, on one site."""

    def __init__(self, measured_site: Site, devices: list[Device]) -> None:
        self._site = measured_site
        self._devices = devices

    def pgbench(self, seconds: float) -> dict[str, float]:
        """Measure plain SQL in transactions per second, with prepared statements, 16 clients and 2 threads."""
        program = find_binaries(None).bin / "pgbench"
        command = [str(program), "-n", "-M", "prepared", "-c", "16", "-j", "2", "-T", str(max(1, round(seconds)))]
        command += ["-D", f"devices={PGBENCH_STREAMS}", "-f", str(HERE / "ingest.sql"), self._site.access.owner]
        environment = os.environ | {"PGOPTIONS": "-c search_path=postseal"}
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
        (line,) = [line for line in done.stdout.splitlines() if line.startswith("tps = ")]
        return {"rate": float(line.split()[2])}

    def batches(
        self, seconds: float, *, rate: float = 0, kind: str = TASK_STATUS, lines: int = BATCH
    ) -> dict[str, float]:
        """Measure batches of 100 on 16 connections."""
        most = rate * lines if rate else MAX_BATCHED_PER_S
        shares = in_order(self._devices[:BATCH_CONNECTIONS], most * seconds, lines, kind)
        return self._site.drive(shares, lines, seconds, rate=rate)

    def singles(self, seconds: float, *, rate: float = 0, kind: str = TASK_STATUS) -> dict[str, float]:
        """Measure single envelopes on 64 connections."""
        shares = in_order(self._devices, (rate or MAX_SINGLE_PER_S) * seconds, 1, kind)
        return self._site.drive(shares, 1, seconds, rate=rate)


def medians(rounds: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """The median of each figure over the rounds."""
    return {name: round(median(rounds, name), 3) for name in rounds[0]}


def add_pgbench_streams(access: Access) -> None:
    """The streams that `ingest.sql` writes to."""
    with psycopg.connect(access.owner) as owner:
        owner.execute(
            "INSERT INTO postseal.streams (tenant, project, producer) "
            "SELECT 'bench', 'main', 'pgbench-' || n FROM generate_series(1, %s) AS n",
            [PGBENCH_STREAMS],
        )


if __name__ == "__main__":
    main()
