"""`make bench-growing`: bytes per event before and after archiving, and the time to archive and to move a tenant."""

import argparse
import asyncio
import time
from datetime import timedelta
from pathlib import Path
from typing import Any

import psycopg

from bench.rig import (
    BATCH,
    BATCH_CONNECTIONS,
    RAISED_LIMIT,
    bytes_per_event,
    database,
    enrolled,
    in_order,
    publish,
    site,
    workspace,
)
from postseal.database.access import Access
from postseal.recovery.archive import Folder, archive
from postseal.recovery.cells import number_cell, open_cell
from postseal.recovery.move import Move
from postseal.settings import Settings


def run(folder: Path, events: int) -> dict[str, Any]:
    """Send events and archive them, twice. Then send them a third time and move the tenant."""
    results: dict[str, Any] = {"command": f"python -m bench.growing --events {events}"}
    with site(folder, "source", RAISED_LIMIT) as source, database(folder / "target") as target:
        devices = enrolled(source.access, [f"device-{n}" for n in range(BATCH_CONNECTIONS)])
        results["ingest"] = source.drive(in_order(devices, events, BATCH), BATCH, 600)
        results["bytes_per_event"] = bytes_per_event(source.access)
        total = 0
        for name in ("first_archive", "second_archive"):
            with psycopg.connect(source.access.owner, autocommit=True) as owner:
                owner.execute("TRUNCATE postseal.payloads, postseal.feed_ranges")
                started_s = time.monotonic()
                archived = asyncio.run(archive(source.access, Folder(folder), timedelta(0), "bench"))
                total += archived.identities
                [[kept_bytes]] = owner.execute("SELECT pg_total_relation_size('postseal.fingerprints')")
            results[name] = {
                "events_per_s": round(archived.identities / (time.monotonic() - started_s)),
                "file_bytes_per_event": round(archived.size_bytes / archived.identities),
                "database_bytes_per_event": round(kept_bytes / total),
                "ingest_afterwards": source.drive(in_order(devices, events, BATCH), BATCH, 600),
            }
        with psycopg.connect(target.owner) as owner:
            owner.execute("TRUNCATE postseal.tenants CASCADE")
        results["move_s"] = asyncio.run(move(source.access, target))
    return results


async def move(here: Access, there: Access) -> dict[str, float]:
    """Move the tenant, and return the seconds from the start to each step."""
    await number_cell(there, 1)
    steps, started_s = dict[str, float](), time.monotonic()

    def on_step(step: str) -> None:
        steps[step] = round(time.monotonic() - started_s, 1)

    async with open_cell(here, "bench") as source, open_cell(there, "bench") as target:
        await Move(source, target, Settings(), "bench", on_step=on_step).run()
    return steps


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--events", type=int, default=20_000, help="events in each round")
    with workspace() as folder:
        publish("growing", run(folder, parser.parse_args().events))
