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
        f"`{found['command']}`, {found['cpus']} cores:\n\n"
        "| | envelopes/s | relative to pgbench |\n|---|---|---|\n" + "".join(lines) + "\n"
        "At half of those rates:\n\n"
        "| | p50 | p99 | server CPU per envelope | PostgreSQL CPU |\n|---|---|---|---|---|\n"
        + "".join(
            f"| {name} | {half[key]['p50_ms']:.0f} ms | {half[key]['p99_ms']:.0f} ms "
            f"| {half[key]['server_cpu_us']:.0f} µs | {half[key]['postgres_cpu_us']:.0f} µs |\n"
            for name, key in (("batches", "batch"), ("single requests", "single"))
        )
        + f"\nPeak memory: {found['server_rss_mib']} MiB in the largest server process, "
        f"{found['server_rss_mib_total']} MiB in total.\n"
    )


def feed(found: Results) -> str:
    """Format the results of `make bench-feed`."""
    return (
        f"`{found['command']}`, {found['cpus']} cores:\n\n"
        "| processes | requests | envelopes/s | with a reader | delay at the end | median delay at half load |\n"
        "|---|---|---|---|---|---|\n"
        + "".join(
            f"| {processes} | {load} | {each['alone']:,} | {each['followed']:,} | {each['behind_ms']} ms "
            f"| {each['latency_ms']} ms |\n"
            for processes, loads in found["processes"].items()
            for load, each in loads.items()
        )
        + f"\nA reader that catches up gets {found['read_rate']:,} events per second.\n"
    )


def large(found: Results) -> str:
    """Format the results of `make bench-large`."""
    pairs = (
        ("ten thousand identities", "small", f"{found['identities']:,} identities", "large"),
        ("no gaps", "no_gaps", "every second sequence missing", "gaps"),
        ("sixteen streams", "many", "one hot stream", "one"),
    )
    return (
        f"`{found['command']}`, {found['cpus']} cores:\n\n"
        "| | envelopes/s | | envelopes/s | ratio |\n|---|---|---|---|---|\n"
        + "".join(
            f"| {first} | {found[f'{one}_rate']:,} | {second} | {found[f'{other}_rate']:,} "
            f"| {found[f'{other}_ratio']} |\n"
            for first, one, second, other in pairs
        )
    )


def sweep(found: Results) -> str:
    """Format the results of `make bench-sweep`."""
    loads = sorted(each["load_average"] for side in found["rounds"].values() for each in side)
    return (
        f"`{found['command']}`, {found['cpus']} cores, other work on the machine (load average {loads[0]:.1f} to "
        f"{loads[-1]:.1f}):\n\n"
        f"| half of {found['top_rate']:,} envelopes/s, in batches of 100 | p50 | p99 |\n|---|---|---|\n"
        f"| no sweep | {found['quiet_p50_ms']:.0f} ms | {found['quiet_p99_ms']:.0f} ms |\n"
        f"| {found['swept_a_second']:,} payloads deleted per second | {found['sweeping_p50_ms']:.0f} ms "
        f"| {found['sweeping_p99_ms']:.0f} ms |\n"
        f"| ratio | | {found['p99_ratio']} |\n"
    )


def parts(found: Results) -> str:
    """Format the results of `make bench-parts`."""
    return (
        f"`{found['command']}`, {found['cpus']} cores:\n\n"
        "| step | µs per envelope |\n|---|---|\n"
        + "".join(f"| {step} | {us:.0f} |\n" for step, us in found["us_an_envelope"].items())
        + "\n| group size | CPU per envelope | commit time per envelope |\n|---|---|---|\n"
        + "".join(
            f"| {size} | {each['cpu_us']:.0f} µs | {each['until_certain_us']:.0f} µs |\n"
            for size, each in found["groups"].items()
        )
    )


def device(found: Results) -> str:
    """Format the results of `make bench-device`."""
    send, sync, month = found["send"], found["sync"], found["month"]
    return (
        f"`{found['command']}`, {found['cpus']} cores:\n\n"
        "| `send` latency | p50 | p99 | peak memory |\n|---|---|---|---|\n"
        f"| empty outbox | {send['p50_ms']} ms | {send['p99_ms']} ms | {send['rss_mib']} MiB |\n"
        f"| {send['queued']:,} events pending | {send['queued_p50_ms']} ms | {send['queued_p99_ms']} ms "
        f"| {send['queued_rss_mib']} MiB |\n\n"
        "| `sync`, one connection | events/s | time spent waiting for the service |\n|---|---|---|\n"
        + "".join(
            f"| {each['events']:,} events | {each['rate']:,} | {each['waited_for_the_service']:.0%} |\n"
            for each in (sync, month)
        )
    )


def payloads(found: Results) -> str:
    """Format the results of `make bench` with `--payload-bytes`."""
    lines = [
        f"`{found['command']}`:\n",
        "| | small, per second | large, text | ratio | large, numbers | ratio |",
        "|---|---|---|---|---|---|",
    ]
    for name, key in (("batches", "batch"), ("single requests", "single")):
        cells = [f"{found[each]['rate']:,.0f} | {found[f'{each}_ratio']}" for each in (f"text_{key}", f"numbers_{key}")]
        lines.append(f"| {name} | {found[key]['rate']:,.0f} | {' | '.join(cells)} |")
    return "\n".join(lines) + "\n"


def enqueue(found: Results) -> str:
    """Enqueueing over HTTP."""
    names = {"single": "one by one", "batch": "100 for one device", "batch_to_100_devices": "100 for 100 devices"}
    return (
        "| requests | deliveries/s | CPU per delivery, service and PostgreSQL |\n|---|---|---|\n"
        + "".join(
            row(name, found[key]["rate"], "{server_cpu_us} + {postgres_cpu_us} µs".format_map(found[key]))
            for key, name in names.items()
        )
        + "\nA broadcast to 10,000 devices is accepted in {accepted_s} s and signed after {signed_s} s.\n"
    ).format_map(found["broadcast"])


TABLES: Final[Mapping[str, Callable[[Results], str]]] = {
    "ingest": ingest,
    "payloads": payloads,
    "feed": feed,
    "parts": parts,
    "large": large,
    "enqueue": enqueue,
    "sweep": sweep,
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
