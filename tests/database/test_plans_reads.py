"""A read touches few rows of tables that have grown since they were analysed, or that were never analysed.

The tests call the real functions on one connection, so they also cover the planner's settings and cached plans.
"""

from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import pytest

from fleet import as_owner, local_operator
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery.dead_letters import DeadFilter, DeadLettersQuery, count_dead_letters, list_dead_letters
from postseal.feed import streams, subscriptions, webhooks
from postseal.feed.subscriptions import SubscriptionQuery
from postseal.fleet.health import DeviceQuery, DeviceStatus, list_devices
from postseal.registry.authentication import Caller, Role
from postseal.registry.feed import FeedKey
from postseal.registry.keys import KeysQuery, list_keys
from postseal.registry.operation import Operation, Operator
from postseal.settings import Settings

pytestmark = [pytest.mark.anyio, pytest.mark.new_database]

TABLES = ["identities", "payloads", "feed_ranges", "keys", "key_uses", "streams", "settlements"]
GROWN_ROWS = 2000
BEGIN = """
INSERT INTO tenants VALUES ('acme');
INSERT INTO projects VALUES ('acme', 'apollo');
INSERT INTO feeds VALUES ('acme', 'apollo', 1);
INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
INSERT INTO webhooks VALUES ('acme', 'apollo', 'billing', 0, 'https://127.0.0.1:1/', 'json', false, 1, 1);
"""
# Every device has a key and a stream. The first device sends all envelopes.
GROW = """
CREATE TEMPORARY TABLE added ON COMMIT DROP AS
    SELECT 'acme' AS tenant, n, 'device-' || n AS device, lpad(n::text, 43, '0') AS keyid
    FROM generate_series({first}, {last}) AS n;
INSERT INTO devices SELECT tenant, device, 'owner-1' FROM added;
INSERT INTO keys (tenant, keyid, device, public_key) SELECT tenant, keyid, device, sha256('') FROM added;
INSERT INTO streams (tenant, stream, project, producer) SELECT tenant, n, 'apollo', device FROM added;
INSERT INTO key_uses SELECT tenant, keyid, n, now(), now() FROM added;
INSERT INTO identities SELECT tenant, 1, n, gen_random_uuid(), gen_random_uuid(), '', '', now() FROM added;
INSERT INTO payloads SELECT tenant, 1, n, NULL, '', '' FROM added;
INSERT INTO feed_ranges SELECT tenant, 'apollo', n, 1, n, n, now(), false FROM added;
UPDATE streams SET contiguous = {last}, highest = {last} WHERE stream = 1;
"""
COUNT_READ = """
SELECT relname, seq_tup_read + (SELECT sum(idx_tup_read) FROM pg_stat_user_indexes i WHERE i.relid = t.relid)
FROM pg_stat_user_tables t WHERE relname = ANY (%s)
"""

CONSUMER = Caller("acme", "billing", None, Role.CONSUMER, "", frozenset({"apollo"}))
FEED = FeedKey("acme", "apollo")


def of_project(database: Database) -> Operator:
    """Return an operator with a credential, whose queries also filter by project."""
    return Operator(database, Settings(), "ada", "acme", ["apollo"])


READS: dict[str, tuple[Part, Callable[[Database], Awaitable[object]]]] = {
    "envelopes": (Part.INGEST, lambda pool: streams.read_page(pool, CONSUMER, "apollo", "device-1", after=0, limit=5)),
    "streams": (Part.INGEST, lambda pool: streams.read_streams(pool, CONSUMER, "apollo", after="", limit=5)),
    "keys of a stream": (Part.INGEST, lambda pool: streams.read_keys(pool, CONSUMER, "apollo", "device-1")),
    "subscription": (
        Part.INGEST,
        lambda pool: pool.transact(lambda each: subscriptions.describe(each, FEED, "billing"), tenant="acme"),
    ),
    "subscriptions": (Part.ADMIN, lambda pool: subscriptions.list_subscriptions(of_project(pool), SubscriptionQuery())),
    "webhooks": (Part.ADMIN, lambda pool: webhooks.list_webhooks(of_project(pool), SubscriptionQuery())),
    "keys": (Part.ADMIN, lambda pool: list_keys(of_project(pool), KeysQuery(limit=5))),
    "local keys": (Part.ADMIN, lambda pool: list_keys(local_operator(pool), KeysQuery(limit=5))),
    "late keys": (Part.ADMIN, lambda pool: list_keys(of_project(pool), KeysQuery(after="98".zfill(43), limit=5))),
    "keys of a device": (Part.ADMIN, lambda pool: list_keys(of_project(pool), KeysQuery(device="device-1"))),
}


async def count_rows_read(access: Access, pool: Database) -> dict[str, int]:
    """Return how many rows and index entries have been read so far, by table."""
    await pool.transact(lambda connection: connection.execute("SELECT pg_stat_force_next_flush()"), tenant=None)
    with as_owner(access) as owner:
        return dict(owner.execute(COUNT_READ, [TABLES]).fetchall())


@pytest.mark.parametrize("is_analysed", [True, False], ids=["analysed when tiny", "never analysed"])
async def test_a_read_touches_few_rows_after_the_tables_have_grown(access: Access, is_analysed: bool):
    with as_owner(access) as owner:
        for table in TABLES:
            owner.execute(f"ALTER TABLE {table} SET (autovacuum_enabled = false)".encode())
        owner.execute(f"{BEGIN} {GROW.format(first=1, last=3)} {'ANALYZE' if is_analysed else ''}".encode())
    async with AsyncExitStack() as stack:
        pools = dict[str, Database]()
        for name, (part, read) in READS.items():
            pools[name] = await stack.enter_async_context(Database(access.of(part), prepare=True, size=1))
            for _ in range(10):  # PostgreSQL may keep a plan from the sixth execution on.
                await read(pools[name])
            await count_rows_read(access, pools[name])  # A later report would count towards another read.
        with as_owner(access) as owner:
            owner.execute(f"{GROW.format(first=4, last=GROWN_ROWS)} SELECT pg_stat_force_next_flush()".encode())
        for name, (_, read) in READS.items():
            before = await count_rows_read(access, pools[name])
            await read(pools[name])
            after = await count_rows_read(access, pools[name])
            rows = {table: int(after[table] - before[table]) for table in TABLES if after[table] > before[table]}
            assert max(rows.values()) < 100, (name, rows)


MANY_PROJECTS = """
INSERT INTO tenants VALUES ('acme');
INSERT INTO projects SELECT 'acme', 'project-' || n FROM generate_series(0, 49) AS n;
INSERT INTO devices SELECT 'acme', 'device-' || n, 'owner-1' FROM generate_series(1, 2000) AS n;
INSERT INTO streams (tenant, project, producer)
    SELECT 'acme', 'project-' || n % 50, 'device-' || n FROM generate_series(1, 2000) AS n;
INSERT INTO presence SELECT tenant, producer, project FROM streams;
INSERT INTO destinations (tenant, project, destination, mode, max_pending, highest)
    SELECT tenant, project, producer, 'pull', 1, 1 FROM streams;
ANALYZE;
SELECT pg_stat_force_next_flush();
"""
COUNT_PROBES = "SELECT sum(idx_scan) FROM pg_stat_user_tables WHERE relname IN ('destinations', 'settlements')"


async def count_probes(access: Access, operation: Operation[Any, Any], request: Any) -> int:
    """Return how often an operation probes `destinations` and `settlements` in a tenant with 50 projects."""
    with as_owner(access) as owner:
        owner.execute(MANY_PROJECTS)
        async with Database(access.of(Part.ADMIN), prepare=True, size=1) as pool:
            await operation(local_operator(pool), request)
            await pool.transact(lambda connection: connection.execute("SELECT pg_stat_force_next_flush()"), tenant=None)
        [[probes]] = owner.execute(COUNT_PROBES)
    return probes


async def test_a_page_of_devices_does_not_probe_every_project_for_each_device(access: Access):
    assert await count_probes(access, list_devices, DeviceQuery(limit=20)) < 200


async def test_a_page_of_dead_letters_does_not_probe_every_destination(access: Access):
    assert await count_probes(access, list_dead_letters, DeadLettersQuery()) < 200


# Each device has 1,000 dead letters with another code. The first device has also rejected a command, halfway through.
DEAD_LETTERS = """
INSERT INTO destinations (tenant, project, destination, mode, max_pending, highest)
    SELECT tenant, project, producer, 'pull', 1, 1000 FROM streams;
INSERT INTO destination_health (tenant, stream) SELECT tenant, stream FROM destinations;
INSERT INTO deliveries
    SELECT tenant, stream, n, gen_random_uuid(), gen_random_uuid(), 'key:' || n, sha256(''), sha256(''), '', now()
    FROM destinations, generate_series(1, 1000) AS n;
INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
    SELECT tenant, stream, n, 'dead',
           CASE WHEN (destination, n) = ('device-1', 500) THEN 'rejected' ELSE 'lease_expired' END, project, 1, 8
    FROM destinations, generate_series(1, 1000) AS n ORDER BY n;
"""
SEARCHES: list[tuple[Operation[Any, Any], Any, int, int]] = [
    # The page also counts the dead letters of the device that it lists.
    (list_devices, DeviceQuery(status=DeviceStatus.REFUSING), 1, 1100),
    (list_dead_letters, DeadLettersQuery(destination="device-1", code="rejected"), 1, 100),
    (list_dead_letters, DeadLettersQuery(destination="device-2", code="rejected"), 0, 100),
    (count_dead_letters, DeadFilter(destination="device-1", code="rejected"), 1, 100),
]


@pytest.mark.parametrize("analyse", ["", "ANALYZE"], ids=["never analysed", "analysed"])
async def test_a_search_for_a_code_skips_a_destinations_other_dead_letters(access: Access, analyse: str):
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE settlements SET (autovacuum_enabled = false)")
        owner.execute(f"{BEGIN} {GROW.format(first=1, last=3)} {DEAD_LETTERS} {analyse}".encode())
        owner.execute("SELECT pg_stat_force_next_flush()")
    for operation, query, found, max_rows in SEARCHES:
        async with Database(access.of(Part.ADMIN), prepare=True, size=1) as pool:
            before = await count_rows_read(access, pool)
            result = await operation(local_operator(pool), query)
            after = await count_rows_read(access, pool)
        assert (result.count if operation is count_dead_letters else len(result.items)) == found, query
        assert after["settlements"] - before["settlements"] < max_rows, query
