"""The Now page: the problems that need a person, then traffic, then the service's own health."""

import time
from typing import Literal, LiteralString

from msgspec import Struct

from postseal.console import deliveries, destinations
from postseal.console.charts import PERIODS, History, Series
from postseal.console.visit import Page, Visit
from postseal.errors import Outcome, Reason, Unavailable
from postseal.feed.webhooks import list_webhooks
from postseal.fleet.alerts import Alert, AlertKind
from postseal.registry.operation import Operator, Request
from postseal.rules.delivery import Verdict

EVENTS = (
    Series("Accepted", "info", {*Outcome} - {Outcome.DUPLICATE}),
    Series("Duplicate", "neutral", {Outcome.DUPLICATE}),
    Series("Refused", "bad", {*Reason}),
)
ATTEMPTS = (
    Series("Delivered", "good", {Verdict.DELIVERED}),
    Series("Failed", "warn", {Verdict.RETRY}),
    Series("Dead-lettered", "bad", {Verdict.DEAD}),
)

ALERT_KINDS = [kind.value for kind in AlertKind if kind is not AlertKind.DEAD_LETTERS]
"""The page counts dead letters itself."""
# A few of each kind, so that a thousand silent devices do not hide a full disk. An alert stays open for some minutes
# after its problem has ended, but needs no action then.
FIRING: LiteralString = """
SELECT a.* FROM unnest(%(kinds)s::text[]) AS k (kind)
CROSS JOIN LATERAL (
    SELECT incident, kind, project, subject, detail, fired_at FROM incidents
    WHERE tenant = %(tenant)s AND kind = k.kind AND project = ANY (%(projects)s) AND fired_at IS NOT NULL AND is_present
    ORDER BY project, subject LIMIT 4
) AS a
"""


class NowQuery(Request):
    """The period of the charts."""

    period: Literal["1h", "24h", "7d", "30d"] = "24h"


class _Storage(Struct):
    version: str
    size_bytes: int
    free_bytes: int | None = None


async def page(visit: Visit, query: NowQuery) -> Page:
    """Show whether the project is well."""
    # Only operators of all projects see the alerts and refusals that have no project.
    projects = [visit.project, ""] if await visit.operator.transact(Operator.covers_tenant) else [visit.project]
    history = await History.read(visit, projects, PERIODS[query.period])
    webhooks = await visit.run(list_webhooks, list_webhooks.request_type(visit.project))
    return Page(
        "now.html",
        query=query,
        periods=PERIODS,
        events=history.chart(*EVENTS),
        attempts=history.chart(*ATTEMPTS),
        refusals=[each for each in history.totals.most_common() if each[0] in EVENTS[-1].outcomes],
        alerts=await visit.fetch(Alert, FIRING, kinds=ALERT_KINDS, projects=projects),
        webhooks=[each for each in webhooks.items if each.failing_since_ms],
        failing=await destinations.search(visit, destinations.DestinationQuery("failing")),
        dead=await deliveries.tally(visit, "dead"),
        pending=await deliveries.tally(visit, "pending"),
        overdue_s=await _overdue_s(visit),
        fault=await _fault(visit),
        storage=await _storage(visit) if visit.operator.is_local else None,
    )


async def _overdue_s(visit: Visit) -> float:
    """Return how long the oldest due push has waited for a worker."""
    query = f"{destinations.OF_PROJECT} AND d.mode = 'push' AND d.highest > h.settled ORDER BY next_due_at LIMIT 1"
    rows = await visit.fetch(destinations.Destination, query)
    return max([0, *(time.time() - row.next_due_at_ms / 1000 for row in rows if row.next_due_at_ms)])


async def _fault(visit: Visit) -> str | None:
    try:
        await visit.service.readiness.require()
    except Unavailable as error:
        return str(error)
    return None


async def _storage(visit: Visit) -> _Storage:
    query = "SELECT current_setting('server_version') AS version, pg_database_size(current_database()) AS size_bytes"
    [storage] = await visit.fetch(_Storage, query)
    if disk := visit.service.sampler.access.disk:
        storage.free_bytes = disk.free_bytes
    return storage
