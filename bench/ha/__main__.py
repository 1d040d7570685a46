"""Inject faults into a Patroni cluster under load, and print the figures for docs/high-availability.md.

The exit code is 1 if an event is lost, doubled or moved in the feed, or if devices recover too late.
"""

import argparse
import logging
import shutil
import sys
import time
from collections.abc import Sequence
from typing import NamedTuple

from bench.ha.clients import Clients
from bench.ha.cluster import LOGS, Cluster, isolate, postseal
from bench.ha.faults import FAULTS
from bench.ha.history import count_doubled, count_lost, count_moved, longest_gap_s

MAX_EXTRA_OUTAGE_S = 5.0


class Period(NamedTuple):
    """The time from a fault until the cluster is healthy again."""

    fault: str
    start_s: float
    end_s: float


def main() -> int:
    """Run the faults and return the exit code."""
    parser = argparse.ArgumentParser(prog="make ha", description=__doc__)
    parser.add_argument("--fault", action="append", choices=FAULTS, help="inject only this fault; repeatable")
    parser.add_argument("--asynchronous", action="store_true", help="turn quorum commit off, to see the checks fail")
    options = parser.parse_args()
    if missing := [program for program in ("etcd", "caddy", "ip", "unshare", "setpriv") if not shutil.which(program)]:
        parser.error(f"Cannot find {', '.join(missing)}. Install etcd-server, caddy, iproute2 and util-linux.")
    isolate()
    logging.basicConfig(filename=LOGS / "clients.log", format="%(asctime)s %(name)s %(message)s")

    print(time.strftime("%X"), f"starting the cluster, with logs in {LOGS}", file=sys.stderr)
    cluster = Cluster(is_synchronous=not options.asynchronous)
    cluster.start()
    clients = Clients()
    clients.wait_for_progress()
    periods = [inject(fault, cluster, clients) for fault in options.fault or FAULTS]
    has_passed = report(periods, clients)
    postseal("verify")
    print("\nPassed." if has_passed else f"\nFailed. See the logs in {LOGS}.")
    return 0 if has_passed else 1


def inject(fault: str, cluster: Cluster, clients: Clients) -> Period:
    """Inject one fault. The devices must recover before it is repaired."""
    primary, start_s = cluster.wait_until_healthy(), time.time()
    print(time.strftime("%X"), f"{fault}, with {primary.name} as the primary", file=sys.stderr)
    with FAULTS[fault](cluster, primary):
        clients.wait_for_progress()
    cluster.wait_until_healthy()
    clients.wait_for_progress()
    return Period(fault, start_s, time.time())


def report(periods: Sequence[Period], clients: Clients) -> bool:
    """Print the results as Markdown, and return whether every check passed."""
    feed, late = clients.finish(), list[str]()
    print("\n| fault | database outage | longest device outage | difference | events acknowledged | lost |")
    print("|---|--:|--:|--:|--:|--:|")
    for fault, start_s, end_s in periods:
        database_s = longest_gap_s(clients.commits_s, start_s, end_s)
        device_s = max(longest_gap_s(each, start_s, end_s) for each in clients.acknowledgements_s())
        acknowledged_s = {key: at_s for key, at_s in clients.acknowledged_s.items() if start_s <= at_s < end_s}
        outages = f"{database_s:.1f} s | {device_s:.1f} s | {device_s - database_s:.1f} s"
        print(f"| {fault} | {outages} | {len(acknowledged_s):,} | {count_lost(acknowledged_s, feed)} |")
        if device_s - database_s > MAX_EXTRA_OUTAGE_S:
            late.append(fault)
    lost, doubled = count_lost(clients.acknowledged_s, feed), count_doubled(feed)
    moved = count_moved(clients.followed, feed)
    total = len(clients.acknowledged_s)
    print(f"\nWhole run: {total:,} events acknowledged, {lost} lost, {doubled} doubled, {moved} feed positions differ.")
    if late:
        print(f"Devices recovered more than {MAX_EXTRA_OUTAGE_S:g} s after the database: {', '.join(late)}.")
    return not (lost or doubled or moved or late)


if __name__ == "__main__":
    sys.exit(main())
