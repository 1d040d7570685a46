"""`make bench-fleet`: device lists, presence writes and alerts beside 100,000 devices.

Nearly all devices are healthy, which is the worst case for a filter. The figures are milliseconds of CPU time in this
process and its database session, first without planner statistics and then with them.
"""

import asyncio
import time
from collections.abc import Awaitable
from pathlib import Path
from typing import LiteralString

import psycopg

from bench.rig import database, publish, workspace
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.enqueue import outbox_of
from postseal.fleet import alerts
from postseal.fleet.health import DeviceQuery, DeviceStatus, list_devices, show_device
from postseal.registry.authentication import Caller, Role
from postseal.registry.devices import DeviceName
from postseal.registry.operation import Operator
from postseal.registry.presence import Presence
from postseal.settings import Settings

FILL: LiteralString = """
INSERT INTO tenants VALUES ('fleet');
INSERT INTO projects VALUES ('fleet', 'main'), ('fleet', 'empty');
INSERT INTO devices SELECT 'fleet', 'd' || n, 'fleet' FROM generate_series(100000, 199999) AS n;
INSERT INTO streams (tenant, project, producer) SELECT tenant, 'main', device FROM devices;
INSERT INTO presence (tenant, device, project) SELECT tenant, device, 'main' FROM devices;
INSERT INTO keys SELECT tenant, rpad(device, 43, 'x'), device, sha256('') FROM devices;
INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, expires_at)
SELECT gen_random_uuid(), sha256(''), tenant, account, device, 'device', '{main}', now() + '90 days' FROM devices;
INSERT INTO destinations (tenant, project, destination, mode, max_pending, highest)
SELECT tenant, 'main', device, 'pull', 1000, 1 FROM devices;
INSERT INTO destination_health SELECT tenant, stream, 1 FROM destinations;
UPDATE presence SET last_seen_at = '2020-01-01', cloned_at = clock_timestamp(), rejected = 1 WHERE device LIKE '%9999'
"""


async def cpu_ms(pool: Database, work: Awaitable[object]) -> int:
    """Return the CPU time of `work`, which uses the only connection of `pool`."""
    cursor = await pool.transact(lambda connection: connection.execute("SELECT pg_backend_pid()"), tenant=None)
    [[pid]] = await cursor.fetchall()

    def read_ns() -> int:
        return time.process_time_ns() + int(Path(f"/proc/{pid}/schedstat").read_text().split()[0])

    before_ns = read_ns()
    await work
    return (read_ns() - before_ns) // 1_000_000


async def measure(access: Access) -> dict[str, int]:
    """Run each operation once."""
    settings, figures = Settings(), dict[str, int]()
    async with Database(access.of(Part.ADMIN), prepare=True, size=1) as admin:
        operator = Operator(admin, settings, "bench", "fleet")
        queries = {"first page": DeviceQuery(), "late page": DeviceQuery(after="d199000")}
        queries |= {"empty project": DeviceQuery("empty")} | {each: DeviceQuery(status=each) for each in DeviceStatus}
        for name, query in queries.items():
            figures[name] = await cpu_ms(admin, list_devices(operator, query))
        figures["show"] = await cpu_ms(admin, show_device(operator, DeviceName("d150000")))
        evaluator = alerts.Evaluator(Operator(admin, settings, "bench"), outbox_of(settings, admin), lambda: False)
        figures["all alert rules"] = await cpu_ms(admin, evaluator.once())
    async with Database(access.of(Part.INGEST), prepare=True, size=1) as ingest:
        presence = Presence(ingest)
        for number in range(100_000, 110_000):
            presence.on_seen(Caller("fleet", "fleet", f"d{number}", Role.DEVICE, "", frozenset()))
        figures["write 10,000 seen"] = await cpu_ms(ingest, presence.flush())
    return figures


def main() -> None:
    """Fill a database, measure, and write `bench/results/fleet.json`."""
    with (
        workspace() as folder,
        database(folder / "fleet") as access,
        psycopg.connect(access.owner, autocommit=True, options="-c search_path=postseal") as owner,
    ):
        owner.execute("ALTER SYSTEM SET autovacuum = off")
        owner.execute("SELECT pg_reload_conf()")
        owner.execute(FILL)
        results = {"without statistics": asyncio.run(measure(access))}
        owner.execute("UPDATE alert_feeds SET evaluated_at = '-infinity'")
        owner.execute("VACUUM ANALYZE")
        publish("fleet", results | {"with statistics": asyncio.run(measure(access))})


if __name__ == "__main__":
    main()
