"""The tables of docs/performance.md, made from bench/results/*.json, each between marks of its own.

`python tests/docs/figures.py` writes them into the page again.
"""

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from tables import DOCS, ROOT

PAGE: Final = DOCS / "performance.md"

Results = Mapping[str, Any]


def ingest(found: Results) -> str:
    """Format the results of `make bench`."""
    half = found["half_of_top_rate"]
    lines = [
        row("pgbench, SQL only, one transaction per envelope", found["pgbench_tps"], "1"),
        row("batches of 100", found["batch_rate"], found["batch_ratio"]),
        row("batches with a custom kind", found["kind_rate"], f"{found['kind_ratio']} of batches"),
        row("single requests on 64 connections", found["single_rate"], found["single_ratio"]),
    ]
    return (
        "| | envelopes/s | relative to pgbench |\n|---|---|---|\n" + "".join(lines) + "\n"
        "At half of those rates:\n\n"
        "| | p50 | p99 |\n|---|---|---|\n"
        + "".join(
            f"| {name} | {half[key]['p50_ms']:.0f} ms | {half[key]['p99_ms']:.0f} ms |\n"
            for name, key in (("batches", "batch"), ("single requests", "single"))
        )
        + f"\nPeak memory: {found['server_rss_mib']} MiB in the largest server process, "
        f"{found['server_rss_mib_total']} MiB in total.\n"
    )


def feed(found: Results) -> str:
    """Format the results of `make bench-feed`."""
    return (
        "| requests | envelopes/s | median delay at half load |\n|---|---|---|\n"
        + "".join(
            f"| {load} | {each['followed']:,} | {each['latency_ms']} ms |\n"
            for load, each in found["processes"]["2"].items()
        )
        + f"\nA reader that catches up gets {found['read_rate']:,} events per second.\n"
    )


def device(found: Results) -> str:
    """Format the results of `make bench-device`."""
    send, month = found["send"], found["month"]
    return (
        f"`send` takes {send['p50_ms']} ms (p99: {send['p99_ms']} ms) in a process of {send['rss_mib']} MiB. "
        f"With {send['queued']:,} events pending, it takes {send['queued_p50_ms']} ms.\n"
        f"`sync` uploads {month['rate']:,} events per second.\n"
    )


def enqueue(found: Results) -> str:
    """Enqueueing over HTTP."""
    broadcast = found["broadcast"]
    return (
        f"The service enqueues {found['single']['rate']:,} deliveries per second one by one, "
        f"or {found['batch_to_100_devices']['rate']:,} in batches for 100 devices.\n"
        f"A broadcast to 10,000 devices is accepted in {broadcast['accepted_s']} s "
        f"and signed after {broadcast['signed_s']} s.\n"
    )


def connected(found: Results) -> str:
    """Devices that wait for commands."""
    cores = found["idle_cores"]
    return (
        f"{found['devices']:,} idle devices use {cores['server']} cores in the service and {cores['postgres']} in "
        f"PostgreSQL.\nThey all claim a broadcast within {found['broadcast_claimed_s']} s.\n"
    )


TABLES: Final[Mapping[str, Callable[[Results], str]]] = {
    "ingest": ingest,
    "feed": feed,
    "enqueue": enqueue,
    "connected": connected,
    "device": device,
}


def row(name: str, rate: int, ratio: object) -> str:
    """One line of the first table."""
    return f"| {name} | {rate:,} | {ratio} |\n"


def marked(name: str) -> re.Pattern[str]:
    """Return the pattern that matches a table and its markers."""
    return re.compile(rf"<!-- {name}\.json -->\n(.*?)<!-- end -->", re.DOTALL)


def table(name: str) -> str:
    """Return the expected table."""
    return TABLES[name](json.loads((ROOT / "bench" / "results" / f"{name}.json").read_text()))


def main() -> None:
    """Write all tables into the page."""
    page = PAGE.read_text()
    for name in TABLES:
        whole = f"<!-- {name}.json -->\n{table(name)}<!-- end -->"
        page = marked(name).sub(lambda _, whole=whole: whole, page)
    PAGE.write_text(page)


if __name__ == "__main__":
    main()
