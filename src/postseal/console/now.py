"""The Now page: the problems that need a person, then traffic, then the service's own health.

This module computes the numbers of the bar charts, and a template draws them as SVG.
"""

import math
import time
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final, Literal, LiteralString, NamedTuple

from msgspec import Struct

from postseal.console import deliveries, destinations
from postseal.console.visit import Page, Visit
from postseal.errors import Outcome, Reason, Unavailable
from postseal.feed.pusher import WEBHOOKS_OVERDUE
from postseal.feed.webhooks import list_webhooks
from postseal.fleet.alert_rules import AlertKind
from postseal.fleet.alerts import Alert, show_alert_status
from postseal.registry.fields import Request
from postseal.rules.delivery import Verdict


class Period(NamedTuple):
    """The time that a chart covers. `width_s` is the resolution of the counters that it reads."""

    title: str
    bars: int
    bar_s: int
    width_s: int
    time_format: str


PERIODS: Final = {
    "1h": Period("hour", 60, 60, 60, "%H:%M"),
    "24h": Period("24 hours", 48, 1800, 1800, "%H:%M"),
    "7d": Period("7 days", 56, 3 * 3600, 1800, "%a %H:%M"),
    "30d": Period("30 days", 60, 12 * 3600, 1800, "%b %d"),
}


class Series(NamedTuple):
    """One colour of a chart, and the outcomes that it adds up."""

    name: str
    tone: str
    outcomes: Collection[str]


class Chart(NamedTuple):
    """Stacked bars. Each bar has its start in milliseconds and one count for each series."""

    series: Sequence[Series]
    bars: list[tuple[int, list[int]]]
    totals: list[int]
    top: int


class _Count(Struct):
    bar: int
    outcome: str
    count: int


READ_COUNTERS: LiteralString = """
SELECT floor(date_part('epoch', at) / %(bar_s)s)::bigint AS bar, outcome, sum(count)::bigint AS count
FROM counters
WHERE tenant = %(tenant)s AND project = ANY (%(projects)s) AND width_s = %(width_s)s AND at >= to_timestamp(%(start_s)s)
GROUP BY 1, 2
"""


async def _read_bars(visit: Visit, projects: list[str], period: Period) -> dict[int, Counter[str]]:
    """Return the counts by outcome for each bar's start in milliseconds. The caller has authorised `projects`."""
    first = int(time.time() // period.bar_s) - period.bars + 1
    bars = [Counter[str]() for _ in range(period.bars)]
    values = {"projects": projects, "start_s": first * period.bar_s, **period._asdict()}
    for row in await visit.fetch(_Count, READ_COUNTERS, **values):
        bars[min(row.bar - first, period.bars - 1)][row.outcome] += row.count  # The database's clock may be ahead.
    return {(first + index) * period.bar_s * 1000: bar for index, bar in enumerate(bars)}


def _build_chart(history: dict[int, Counter[str]], series: Sequence[Series]) -> Chart:
    """Stack the series, the first at the bottom."""
    bars = {at_ms: [sum(bar[name] for name in each.outcomes) for each in series] for at_ms, bar in history.items()}
    totals = [sum(column) for column in zip(*bars.values(), strict=True)]
    return Chart(series, list(bars.items()), totals, axis_top(max(map(sum, bars.values()))))


def axis_top(highest: int) -> int:
    """Return a round number of at least `highest`, whose half is also a round whole number."""
    half = max(1, math.ceil(highest / 2))
    magnitude = 10 ** (len(str(half)) - 1)
    steps = (math.ceil(step * magnitude) for step in (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10))
    return 2 * next(step for step in steps if step >= half)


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
"""Dead-letter alerts are left out, because the page counts dead letters itself."""
# Reads a few alerts of each kind, so that a thousand silent devices do not hide a full disk. `is_present` skips alerts
# whose problem has ended: they stay open for some minutes, but need no action. The page lists failing webhooks itself.
FIRING: LiteralString = """
SELECT a.* FROM unnest(%(kinds)s::text[]) AS k (kind)
CROSS JOIN LATERAL (
    SELECT incident, kind, project, subject, detail, fired_at FROM incidents
    WHERE tenant = %(tenant)s AND kind = k.kind AND project = ANY (%(projects)s) AND fired_at IS NOT NULL AND is_present
      AND NOT (kind = 'destination_failing' AND starts_with(subject, 'subscription/'))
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
    """Show whether the project is healthy."""
    # Only operators of all projects see the alerts and refusals that have no project.
    projects = [visit.project, ""] if visit.grant.has_all_projects else [visit.project]
    history = await _read_bars(visit, projects, PERIODS[query.period])
    totals = sum(history.values(), Counter[str]())
    webhooks = await visit.run(list_webhooks, list_webhooks.request_type(visit.project))
    [webhooks_overdue_s] = await visit.fetch(
        float, WEBHOOKS_OVERDUE.format(scope="WHERE (tenant, project) = (%(tenant)s, %(project)s)")
    )
    alert_status = await visit.run(show_alert_status, Request()) if visit.grant.has_all_projects else None
    return Page(
        "now.html",
        query=query,
        periods=PERIODS,
        events=_build_chart(history, EVENTS),
        attempts=_build_chart(history, ATTEMPTS),
        refusals=[each for each in totals.most_common() if each[0] in EVENTS[-1].outcomes],
        alerts=await visit.fetch(Alert, FIRING, kinds=ALERT_KINDS, projects=projects),
        alerts_problem=alert_status and alert_status.problem,
        webhooks=[each for each in webhooks.items if each.failing_since_ms or each.failures or each.retry_at_ms],
        failing=await destinations.search(visit, destinations.DestinationQuery("failing")),
        dead=await deliveries.tally_dead(visit),
        pending=await deliveries.tally_pending(visit),
        overdue_s=await _overdue_s(visit),
        webhooks_overdue_s=webhooks_overdue_s,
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
