"""`make bench-device`: how fast a device stores events, and uploads them after an outage.

* `send`: the latency of durable sends and the peak memory, before and after queueing `--queued` events
* `sync`: uploading `--offline` events over one connection, and the share of that time spent waiting for the service
* `month`: uploading `--month` events, which far exceed the service's window

The service runs two processes, with a raised rate limit. Writes `bench/results/device.json`.
"""

import argparse
import asyncio
import os
import sys
import time
from pathlib import Path
from typing import Any

from bench.rig import RAISED_LIMIT, Site, peak_rss_mib, publish, site, workspace
from postseal.database.pool import Database, Part
from postseal.device import Device, Event
from postseal.device.enrolment import enrol
from postseal.device.network.http import HttpClient
from postseal.device.network.responses import Response
from postseal.device.storage.home import Home
from postseal.registry.devices import (
    NewInvitation,
    invite_device,
)
from postseal.registry.operation import Operator
from postseal.settings import Settings

KIND = "task-status"
DATA = {"attempt": 1, "progress": 100, "status": "succeeded", "taskId": "019368a0-0000-7000-8000-000000000001"}
SENDS = 2_000
FILL_BATCH = 1_000
MAX_PENDING = 10_000_000


def main() -> None:
    """Run the benchmark that the arguments describe."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--offline", type=int, default=10_000, help="events that one sync brings up")
    parser.add_argument("--month", type=int, default=100_000, help="events of a device that was long away")
    parser.add_argument("--queued", type=int, default=1_000_000, help="events that wait while one more is sent")
    options = parser.parse_args()
    with workspace() as folder, site(folder, "home", RAISED_LIMIT) as measured_site:
        figures = {
            "send": sending(measured_site, folder / "sending", options.queued),
            "sync": syncing(measured_site, folder / "syncing", options.offline),
            "month": syncing(measured_site, folder / "month", options.month),
        }
    command = " ".join(["python -m bench.device", *sys.argv[1:]])
    publish("device", {"command": command, "cpus": os.cpu_count(), **figures})


def sending(measured_site: Site, home: Path, queued: int) -> dict[str, Any]:
    """Measure send latency and peak memory."""
    with enrolled(measured_site, home) as device:
        quiet = sends_ms(device)
        before_mib = peak_rss_mib(os.getpid())
        fill_outbox(device, queued)
        full = sends_ms(device)
        return {
            "p50_ms": percentile(quiet, 0.5),
            "p99_ms": percentile(quiet, 0.99),
            "queued": queued,
            "queued_p50_ms": percentile(full, 0.5),
            "queued_p99_ms": percentile(full, 0.99),
            "rss_mib": round(before_mib),
            "queued_rss_mib": round(peak_rss_mib(os.getpid())),
        }


def syncing(measured_site: Site, home: Path, events: int) -> dict[str, Any]:
    """Measure an upload. Raises RuntimeError unless the service acknowledged every event."""
    with enrolled(measured_site, home) as device:
        fill_outbox(device, events)
        waited_s = 0.0
        send = HttpClient.send

        def timed(calls: HttpClient, path: str, body: bytes, media_type: str) -> Response:
            nonlocal waited_s
            began = time.perf_counter()
            try:
                return send(calls, path, body, media_type)
            finally:
                waited_s += time.perf_counter() - began

        HttpClient.send = timed
        try:
            began = time.perf_counter()
            report = device.sync()
            took_s = time.perf_counter() - began
        finally:
            HttpClient.send = send
        if report.acknowledged != events or report.pending or report.rejected or report.blocked:
            raise RuntimeError(f"not all of {events} events went up: {report}")
    return {"events": events, "rate": round(events / took_s), "waited_for_the_service": round(waited_s / took_s, 2)}


def enrolled(measured_site: Site, folder: Path) -> Device:
    """A new device in `folder`."""
    name = folder.name

    async def invite() -> str:
        async with Database(measured_site.access.of(Part.ADMIN), prepare=True) as admin:
            invitation = await invite_device(
                Operator(admin, Settings(), "bench", "bench"), NewInvitation(name, ["main"])
            )
            return invitation.code

    home, url = Home(folder), f"http://127.0.0.1:{measured_site.server.port}"
    enrol(home, url=url, tenant="bench", device=name, code=asyncio.run(invite()))
    return Device(folder, max_pending=MAX_PENDING)


def fill_outbox(device: Device, events: int) -> None:
    """Fill the outbox with pending events."""
    for first in range(0, events, FILL_BATCH):
        device.send_all([Event(KIND, DATA)] * min(FILL_BATCH, events - first))


def sends_ms(device: Device) -> list[float]:
    """Return the sorted durations of SENDS sends, in milliseconds."""
    taken: list[float] = []
    for _ in range(SENDS):
        began = time.perf_counter()
        device.send(KIND, DATA)
        taken.append((time.perf_counter() - began) * 1e3)
    return sorted(taken)


def percentile(ordered: list[float], share: float) -> float:
    """Return a percentile of sorted values."""
    return round(ordered[int(share * (len(ordered) - 1))], 2)


if __name__ == "__main__":
    main()
