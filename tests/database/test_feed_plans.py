"""The work of a feed statement depends on its page, not on the size of the feed or on statistics."""

import asyncio
import re

import pytest

from fleet import as_owner
from postseal.database import arrays
from postseal.database.access import Access
from postseal.database.exchange import Statement
from postseal.database.pool import Part, connect
from postseal.database.transaction import SET_BOUNDS_AND_PLANS, read_rows
from postseal.feed import events, pusher
from postseal.registry import feed

pytestmark = pytest.mark.new_database

FILL = """
INSERT INTO streams (tenant, stream, project, producer) SELECT 't', n, 'p', n FROM generate_series(1, 2000) AS n;
INSERT INTO identities
    SELECT 't', 1000, n, gen_random_uuid(), gen_random_uuid(), '', '', now() FROM generate_series(1, 4000) AS n;
INSERT INTO payloads SELECT 't', 1000, n, now(), '', '' FROM generate_series(1000, 4000) AS n;
INSERT INTO feed_ranges SELECT 't', 'p', n, 1000, n, n, '2020-01-01', false FROM generate_series(1, 4000) AS n;
INSERT INTO feeds VALUES ('t', 'p', 4000);
"""
ARGUMENTS = {
    events.READ_RANGES: {
        "tenant": "t",
        "project": "p",
        "after": 2000,
        "limit": 5,
        "device": "",
        "partition": 1,
        "partitions": 2,
    },
    events.READ_EVENTS: {
        "tenant": "t",
        "streams": "{1000,1000}",
        "sequences": "{2000,2001}",
        "max_bytes": 1,
        "now_s": 0,
    },
    feed.TRIM: {"tenant": "", "project": "", "feeds": 5, "most": 5, "min_age": "1 day"},
}


@pytest.mark.parametrize("analysed", ["never", "empty", "filled"])
def test_feed_statements_read_only_their_rows(access: Access, analysed: str):
    if analysed == "empty":
        with as_owner(access) as owner:
            owner.execute("VACUUM ANALYZE streams, identities, payloads, feed_ranges, feeds")
    with as_owner(access) as owner, owner.transaction():
        owner.execute(SET_BOUNDS_AND_PLANS)
        owner.execute("SET LOCAL statement_timeout = 0")
        calls = []
        for text, arguments in ARGUMENTS.items():
            statement = Statement(text)
            owner.execute(b"PREPARE %b AS %b" % (statement.name, statement.sql))
            values = ", ".join(f"'{arguments[name]}'" for name in statement.parameters)
            calls.append(f"EXPLAIN (ANALYZE, BUFFERS, COSTS OFF) EXECUTE {statement.name.decode()} ({values})".encode())
            owner.execute(calls[-1])  # Plans on empty tables.
        owner.execute(FILL + ("ANALYZE" if analysed == "filled" else ""))
        for call in calls:
            plan = "\n".join(line for (line,) in owner.execute(call)).partition("Planning")[0]
            assert max(map(int, re.findall(r"(?:rows=|loops=|Filter: )(\d+)", plan))) < 20, plan
            assert max(map(int, re.findall(r"hit=(\d+)", plan))) < 50, plan


FILL_WEBHOOKS = """
INSERT INTO tenants VALUES ('t');
INSERT INTO projects VALUES ('t', 'p');
INSERT INTO feeds VALUES ('t', 'p', 1);
INSERT INTO subscriptions SELECT 't', 'p', n, 1 FROM generate_series(1, 500) AS n;
INSERT INTO subscription_cursors SELECT tenant, project, subscription, 0 FROM subscriptions;
INSERT INTO webhooks (tenant, project, subscription, url, format, envelopes, max_items, batch_items)
    SELECT tenant, project, subscription, 'http://127.0.0.1:12345/hang', 'json', false, 1, 1 FROM subscriptions;
"""
ROWS_READ = "SELECT sum(seq_tup_read + idx_tup_fetch) FROM pg_stat_xact_user_tables"


@pytest.mark.parametrize("analysed", ["never", "empty", "filled"])
def test_finding_due_webhooks_takes_linear_work(access: Access, analysed: str):
    """Without current statistics, the statement read all cursors for each webhook."""
    with as_owner(access) as owner:
        if analysed == "empty":
            owner.execute("VACUUM ANALYZE feeds, subscriptions, subscription_cursors, webhooks")
        owner.execute(FILL_WEBHOOKS + ("ANALYZE" if analysed == "filled" else ""))

    async def count_rows_read() -> int:
        async with await connect(access.of(Part.DELIVERY), prepare=True) as connection:
            find = pusher._FIND_DUE(per_tenant=arrays.int8(1), rows=arrays.int8(1))
            [[count]] = await read_rows(connection, find, Statement(ROWS_READ)())
            return count

    assert 500 <= asyncio.run(count_rows_read()) <= 3 * 500
