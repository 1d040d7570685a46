"""Time every page of the console beside 10 million events, 100,000 devices and a million deliveries.

The rows are written with SQL, in index order. Every event has its identity, payload, audit event and feed range. The
payloads are short and not signed. The full size needs about 10 GB in /var/tmp.
"""

import argparse
import json
import statistics
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from datetime import UTC, datetime, timedelta
from http import HTTPStatus
from http.client import HTTPConnection
from pathlib import Path

import psycopg

from bench import rig
from postseal.database.access import Access

DEVICES = 100_000
"""Each device has 100 events, and there are 10 deliveries for each device."""
ROUNDS = 15
TARGET_MS = 100

PAGES = """
now now?period=1h now?period=30d
devices devices?search=device-0000 devices?status=online devices?status=silent devices?status=blocked
devices?status=cloned devices?status=refusing devices?status=expiring devices?status=retired devices/device-000007
events events?device=device-000007 events?kind=absent events?until_ms={yesterday} events/device-000007/50
events/subscriptions events/refused events/refused?reason=key_revoked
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
    token = subprocess.check_output(command, text=True).strip().partition("#")[2]
    headers = {"Origin": f"http://127.0.0.1:{connection.port}", "Content-Type": "application/x-www-form-urlencoded"}
    connection.request("POST", "/sign-in", f"secret={token}", headers)
    with connection.getresponse() as response:
        return response.headers["Set-Cookie"].partition(";")[0]


def measure(connection: HTTPConnection, cookie: str, page: str) -> dict[str, float]:
    """Request a page ROUNDS times. The first request also compiles templates and reads from the disk."""
    yesterday = datetime.now(UTC) - timedelta(days=1)
    path = page.format(yesterday=f"{yesterday:%Y-%m-%dT%H:%M}", delivery="00000000-0000-0000-0000-000000000001")
    times_ms: list[float] = []
    for _ in range(ROUNDS):
        started_s = time.perf_counter()
        connection.request("GET", f"/bench/main/{path}", headers={"Cookie": cookie})
        response = connection.getresponse()
        response.read()
        assert response.status == HTTPStatus.OK, (page, response.status)
        times_ms.append(round((time.perf_counter() - started_s) * 1000, 1))
    print(f"{statistics.median(times_ms):7.1f} ms  {page}", file=sys.stderr)
    return {"first_ms": times_ms[0], "median_ms": statistics.median(times_ms)}


def main() -> None:
    """Fill, measure and report. Only the full size is saved."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--scale", type=float, default=1, help="the fraction of the full size")
    devices = max(100, round(DEVICES * parser.parse_args().scale))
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
