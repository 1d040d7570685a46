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
        "| `send` latency | p50 | p99 | peak memory |\n|---|---|---|---|\n"
        f"| empty outbox | {send['p50_ms']} ms | {send['p99_ms']} ms | {send['rss_mib']} MiB |\n"
        f"| {send['queued']:,} events pending | {send['queued_p50_ms']} ms | {send['queued_p99_ms']} ms "
        f"| {send['queued_rss_mib']} MiB |\n\n"
        f"`sync` uploads {month['events']:,} events at {month['rate']:,} per second.\n"
    )


def enqueue(found: Results) -> str:
    """Enqueueing over HTTP."""
    names = {"single": "one by one", "batch": "100 for one device", "batch_to_100_devices": "100 for 100 devices"}
    return (
        "| requests | deliveries/s |\n|---|---|\n"
        + "".join(f"| {name} | {found[key]['rate']:,} |\n" for key, name in names.items())
        + "\nA broadcast to 10,000 devices is accepted in {accepted_s} s and signed after {signed_s} s.\n"
    ).format_map(found["broadcast"])


TABLES: Final[Mapping[str, Callable[[Results], str]]] = {
    "ingest": ingest,
    "feed": feed,
    "enqueue": enqueue,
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
