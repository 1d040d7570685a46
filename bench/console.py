"""Time every page of the console beside 10 million events, 100,000 devices and a million deliveries.

The rows are written with SQL, in index order. Every event has its identity, payload, audit event and feed range. The
payloads are short and not signed. The full size needs about 10 GB in /var/tmp.

With `--ingest`, measure the console's cost instead, in about 90 seconds. Rounds of batched ingest alternate between two
servers on a new database. One has no console. The other serves the Now page and the live tail at a browser's rate.
Both keep the counters for the charts, so their cost is timed separately.
"""

import argparse
import asyncio
import json
import os
import statistics
import subprocess
import sys
import threading
import time
import timeit
from collections.abc import Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import psycopg

from bench import rig
from bench.ingest import MAX_BATCHED_PER_S, medians
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.errors import Outcome
from postseal.ingest.store import ENVELOPE_ACTION
from postseal.registry import counters

DEVICES = 100_000
"""Each device has 100 events, and there are 10 deliveries for each device."""
ROUNDS = 15
MAX_ATTEMPTS = 30
TARGET_MS = 100
REFRESH_S = 3
"""REFRESH_MS of console.js. A round of ingest lasts as long, so each live page refreshes once in it."""
LIVE_PAGES = ("now", "events")

PAGES = """
now now?period=1h now?period=30d
devices devices?search=device-0000 devices?status=online devices?status=silent devices?status=blocked
devices?status=cloned devices?status=refusing devices?status=expiring devices?status=retired devices/device-000007
events events?device=device-000007 events?kind=absent events?until_ms={yesterday} events/device-000007/50
enrolment events/subscriptions events/refused events/refused?reason=key_revoked
deliveries deliveries?state=pending deliveries?state=dead deliveries?state=expired deliveries?state=unsigned
deliveries?code=tls_failed deliveries?destination=hook-1 deliveries?destination=hook-1&state=dead deliveries/{delivery}
operations/dead_letters.redrive_all?destination=hook-1 operations/dead_letters.redrive_all?project=main
destinations destinations?view=failing destinations?view=devices destinations/hook-1
audit audit?action=key.revoke audit?outcome=any audit?search=absent audit/keys audit/credentials audit/holds
audit/keys?device=device-000007 audit/credentials?device=device-000007
"""


def fill(access: Access, devices: int) -> None:
    """Run the statements of console.sql, which are independent of each other, two at a time."""

    def execute(statement: str) -> None:
        options = "-c search_path=postseal -c session_replication_role=replica -c synchronous_commit=off -c jit=off"
        with psycopg.connect(access.owner, autocommit=True, options=options) as owner:
            owner.execute(statement.replace(":devices", str(devices)).encode())

    with ThreadPoolExecutor(2) as pool:
        list(pool.map(execute, (rig.HERE / "console.sql").read_text().split(";\n")))
    execute("VACUUM ANALYZE")
    execute("CHECKPOINT")


def sign_in(connection: HTTPConnection, home: Path) -> str:
    """Return the cookie of a new session."""
    command = [Path(sys.executable).with_name("postseal"), "console", "login", "--data-dir", home]
    environment = os.environ | {"POSTSEAL_CONSOLE_PORT": str(connection.port)}
    token = subprocess.check_output(command, text=True, env=environment).strip().partition("#")[2]
    headers = {"Origin": f"http://127.0.0.1:{connection.port}", "Content-Type": "application/x-www-form-urlencoded"}
    connection.request("POST", "/sign-in", f"secret={token}&payloads=on", headers)
    with connection.getresponse() as response:
        return response.headers["Set-Cookie"].partition(";")[0]


def fetch(connection: HTTPConnection, cookie: str, page: str) -> float:
    """Read a page, and return its time in milliseconds. Waiting for the caller's rate limit does not count."""
    for _ in range(MAX_ATTEMPTS):
        started_s = time.perf_counter()
        connection.request("GET", f"/bench/main/{page}", headers={"Cookie": cookie})
        response = connection.getresponse()
        response.read()
        if response.status != HTTPStatus.TOO_MANY_REQUESTS:
            assert response.status == HTTPStatus.OK, (page, response.status)
            return round((time.perf_counter() - started_s) * 1000, 1)
        time.sleep(1)
    raise TimeoutError(page)


def measure(connection: HTTPConnection, cookie: str, page: str) -> dict[str, float]:
    """Request a page ROUNDS times. The first request also compiles templates and reads from the disk."""
    yesterday = datetime.now(UTC) - timedelta(days=1)
    path = page.format(yesterday=f"{yesterday:%Y-%m-%dT%H:%M}", delivery="00000000-0000-0000-0000-000000000001")
    times_ms = [fetch(connection, cookie, path) for _ in range(ROUNDS)]
    print(f"{statistics.median(times_ms):7.1f} ms  {page}", file=sys.stderr)
    return {"first_ms": times_ms[0], "median_ms": statistics.median(times_ms)}


@contextmanager
def watching(port: int, cookie: str) -> Generator[None]:
    """Refresh the live pages as two browser tabs do, starting shortly after the load."""
    stop = threading.Event()

    def refresh(page: str) -> None:
        wait_s = REFRESH_S / 6
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            while not stop.wait(wait_s):
                fetch(connection, cookie, page)
                wait_s = REFRESH_S

    with ThreadPoolExecutor() as pool:
        tabs = pool.map(refresh, LIVE_PAGES)
        try:
            yield
        finally:
            stop.set()
        list(tabs)


async def time_counters(access: Access) -> tuple[float, float]:
    """Return the seconds to count an envelope, with a copy of the loop in `service/compose.py`, and to save."""
    entry = SimpleNamespace(
        action=ENVELOPE_ACTION, caller=SimpleNamespace(tenant="bench"), project="main", occurrences=1
    )
    outcomes, audits = counters.Outcomes(), [(entry, Outcome.ACCEPTED, None)] * 1000

    def count() -> None:
        for entry, outcome, reason in audits:
            if entry.action == ENVELOPE_ACTION:
                outcomes[entry.caller.tenant, entry.project, reason or outcome] += entry.occurrences

    counts_s: list[float] = []
    saves_s: list[float] = []
    async with Database(access.of(Part.DELIVERY), prepare=True, size=1) as database:
        for _ in range(ROUNDS):
            counts_s.append(timeit.timeit(count, number=1) / len(audits))
            started_s = time.perf_counter()
            await counters.save(database, outcomes)
            saves_s.append(time.perf_counter() - started_s)
    return statistics.median(counts_s), statistics.median(saves_s)


def compare_ingest(pairs: int) -> dict[str, Any]:
    """`ratio` is the rate with the console over the rate without it, averaged over the pairs of rounds."""
    with (
        rig.workspace() as folder,
        rig.site(folder, "home", {"console": False}) as site,
        rig.serving(site.home, {}) as server,
        closing(HTTPConnection("127.0.0.1", server.console_port)) as connection,
    ):
        cookie, sites = sign_in(connection, site.home), {"off": site, "on": replace(site, server=server)}
        devices = rig.enrolled(site.access, [f"device-{n}" for n in range(rig.BATCH_CONNECTIONS)])
        rounds: dict[str, list[dict[str, float]]] = {"off": [], "on": []}
        for pair in range(1 + pairs):
            # The order flips, so that the growing database slows both sides equally.
            for side in ("off", "on") if pair % 2 else ("on", "off"):
                shares = rig.in_order(devices, MAX_BATCHED_PER_S * REFRESH_S, rig.BATCH)
                tabs = watching(server.console_port, cookie) if side == "on" else None
                rounds[side].append(sites[side].drive(shares, rig.BATCH, REFRESH_S, during=tabs))
        count_s, save_s = asyncio.run(time_counters(site.access))
    off, on = rounds["off"][1:], rounds["on"][1:]  # The first pair is the warm-up.
    ratios = [watched["rate"] / alone["rate"] for alone, watched in zip(off, on, strict=True)]
    counters_s = count_s * rig.median(off, "rate") + save_s * rig.PROCESSES / counters.SAVE_EVERY_S
    return {
        "ratio": round(statistics.mean(ratios), 3),
        "ratio_standard_error": round(statistics.stdev(ratios) / pairs**0.5, 3),
        "ratios": [round(ratio, 3) for ratio in ratios],
        "off": medians(off),
        "on": medians(on),
        "counters": {
            "us_per_envelope": round(count_s * 1e6, 2),
            "ms_per_save": round(save_s * 1000, 1),
            "percent_of_a_core": round(counters_s * 100, 2),
        },
    }


def main() -> None:
    """Fill, measure and report. Only the full size is saved."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1, help="the fraction of the full size")
    parser.add_argument("--ingest", action="store_true", help="compare ingest with and without the console")
    parser.add_argument("--pairs", type=int, default=8, help="pairs of rounds for --ingest, at least 2")
    options = parser.parse_args()
    if options.ingest:
        rig.publish("console-ingest", compare_ingest(options.pairs))
        return
    devices = max(100, round(DEVICES * options.scale))
    with rig.workspace() as folder, rig.database(folder / "console") as access:
        started_s = time.monotonic()
        fill(access, devices)
        results = {"devices": devices, "events": 100 * devices, "deliveries": 10 * devices}
        results["fill_s"] = round(time.monotonic() - started_s)
        with (
            rig.serving(folder / "console", {"worker": False, "sweep": False}) as server,
            closing(HTTPConnection("127.0.0.1", server.console_port)) as connection,
        ):
            cookie = sign_in(connection, folder / "console")
            pages = {page: measure(connection, cookie, page) for page in PAGES.split()}
    summary = results | {"over_target": [page for page in pages if pages[page]["median_ms"] >= TARGET_MS]}
    if devices == DEVICES:
        rig.publish("console", summary | {"pages": pages})
    else:
        print(json.dumps(summary))


if __name__ == "__main__":
    main()
