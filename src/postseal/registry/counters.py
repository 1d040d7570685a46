"""Counts of outcomes over time, for the console's charts.

Requests only add to a dictionary in memory, which a background task saves. The counts are therefore approximate: a
crash or a database outage loses a few seconds of them. The audit log is the exact record.
"""

from collections import Counter
from contextlib import AbstractAsyncContextManager, suppress
from datetime import timedelta
from functools import partial
from typing import Final, LiteralString

import psycopg

from postseal.database import clock
from postseal.database.pool import OPTIONAL, Connection, Database
from postseal.errors import Unavailable
from postseal.tasks import repeating

SAVE_EVERY_S = 10.0
LAST_SAVE_S = 1.0
"""How long the last save may delay a shutdown."""
RETENTION: Final = {60: timedelta(days=1), 1800: timedelta(days=31)}
"""Each count is saved at both resolutions, in seconds."""

Outcomes = Counter[tuple[str, str | None, str]]
"""Unsaved counts by tenant, project and outcome: an envelope's outcome or reason, or a settlement's verdict.

An envelope that was refused before its route was read has no project.
"""

# Rows are locked in key order, so that processes cannot deadlock.
ADD: LiteralString = """
INSERT INTO counters AS c (tenant, project, width_s, at, outcome, count)
SELECT tenant, project, %(width_s)s, date_bin(%(width_s)s * interval '1 second', now(), 'epoch'), outcome, count
FROM unnest(%(tenants)s::text[], %(projects)s::text[], %(outcomes)s::text[], %(counts)s::bigint[])
     AS n (tenant, project, outcome, count)
WHERE tenant NOT IN (SELECT tenant FROM fences)
ORDER BY tenant, project, outcome
ON CONFLICT (tenant, project, width_s, at, outcome) DO UPDATE SET count = c.count + excluded.count
"""
DELETE_OLD: LiteralString = """
DELETE FROM counters WHERE ctid = ANY (ARRAY(
    SELECT expired.ctid
    FROM (
        SELECT DISTINCT * FROM unnest(%(tenants)s::text[], %(projects)s::text[]) AS named (tenant, project)
        WHERE tenant NOT IN (SELECT tenant FROM fences)
    ) AS n
    CROSS JOIN LATERAL (
        SELECT ctid FROM counters c
        WHERE (c.tenant, c.project, c.width_s) = (n.tenant, n.project, %(width_s)s)
          AND c.at < least(now(), to_timestamp(%(now_s)s)) - %(retention)s
        FOR UPDATE SKIP LOCKED
    ) AS expired
))
"""


async def save(database: Database, *sources: Outcomes) -> None:
    """Move counts to the database, as the delivery role, and delete the old counts of their projects.

    After a failure the counts are dropped, because repeating an uncertain commit could double them.
    """
    total = sum(sources, Outcomes())
    for source in sources:
        source.clear()
    columns = {
        "tenants": [tenant for tenant, _, _ in total],
        "projects": [project or "" for _, project, _ in total],
        "outcomes": [str(outcome) for _, _, outcome in total],
        "counts": list(total.values()),
        "now_s": clock.unix_time(),
    }

    async def save_counters(connection: Connection) -> None:
        for width_s, retention in RETENTION.items():
            for statement in (ADD, DELETE_OLD):
                await connection.execute(statement, columns | {"width_s": width_s, "retention": retention})

    if total:
        with suppress(Unavailable, psycopg.Error):  # The pool logs the failure.
            await database.transact(save_counters, tenant=None, kind=f"{OPTIONAL} counters")


def saving(database: Database, *sources: Outcomes) -> AbstractAsyncContextManager[None]:
    """Save the counts every SAVE_EVERY_S and on exit."""
    return repeating("counters", partial(save, database, *sources), every_s=SAVE_EVERY_S, on_exit_s=LAST_SAVE_S)
