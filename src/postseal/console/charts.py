"""Bar charts of the counters. This module computes the numbers, and a template draws them as SVG."""

import math
import time
from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final, LiteralString, NamedTuple

from msgspec import Struct

from postseal.console.visit import Visit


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


READ: LiteralString = """
SELECT floor(date_part('epoch', at) / %(bar_s)s)::bigint AS bar, outcome, sum(count)::bigint AS count
FROM counters
WHERE tenant = %(tenant)s AND project = ANY (%(projects)s) AND width_s = %(width_s)s AND at >= to_timestamp(%(start_s)s)
GROUP BY 1, 2
"""


class History:
    """The counts of a project in a period, by outcome."""

    def __init__(self, bars: dict[int, Counter[str]]) -> None:
        self._bars = bars
        self.totals = sum(bars.values(), Counter[str]())

    @classmethod
    async def read(cls, visit: Visit, projects: list[str], period: Period) -> "History":
        """Read the counters. The caller has authorised `projects`."""
        first = int(time.time() // period.bar_s) - period.bars + 1
        bars = [Counter[str]() for _ in range(period.bars)]
        for row in await visit.fetch(_Count, READ, projects=projects, start_s=first * period.bar_s, **period._asdict()):
            bars[min(row.bar - first, period.bars - 1)][row.outcome] += row.count  # The database's clock may be ahead.
        return cls({(first + index) * period.bar_s * 1000: bar for index, bar in enumerate(bars)})

    def chart(self, *series: Series) -> Chart:
        """Stack the series, the first at the bottom."""

        def add_up(counts: Counter[str]) -> list[int]:
            return [sum(count for outcome, count in counts.items() if outcome in each.outcomes) for each in series]

        bars = [(at_ms, add_up(counts)) for at_ms, counts in self._bars.items()]
        return Chart(series, bars, add_up(self.totals), axis_top(max(sum(counts) for _, counts in bars)))


def axis_top(highest: int) -> int:
    """Return a round number of at least `highest`, whose half is also a round whole number."""
    half = max(1, math.ceil(highest / 2))
    magnitude = 10 ** (len(str(half)) - 1)
    steps = (math.ceil(step * magnitude) for step in (1, 1.5, 2, 2.5, 3, 4, 5, 6, 8, 10))
    return 2 * next(step for step in steps if step >= half)
