"""Log lines about deliveries and webhooks. Events are summarised, so that a failing receiver cannot flood the log."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import Iterable
from itertools import chain, groupby, islice, zip_longest
from typing import Literal, get_args

import structlog
from structlog.typing import FilteringBoundLogger

from postseal.delivery.queue import Claimed
from postseal.rules.delivery import Code

REPORT_EVERY_S = 10.0
REPORT_EXAMPLES = 20

_log: FilteringBoundLogger = structlog.get_logger("postseal.reports")

ReportKind = Literal["paused", "failing", "disabled", "dead", "expired", "recovered"]


class Reports:
    """Logs dead letters, expiries and destination state changes, as one line per kind every REPORT_EVERY_S."""

    def __init__(self) -> None:
        self._destinations = defaultdict[ReportKind, Counter[str]](Counter)
        self._codes = defaultdict[ReportKind, Counter[str]](Counter)
        self._timer: asyncio.TimerHandle | None = None

    def add(self, kind: ReportKind, destination: str, code: str | None = None, count: int = 1) -> None:
        """Record an event. `destination` has the form `tenant/project/destination`, or `tenant` for an expiry."""
        self._destinations[kind][destination] += count
        if kind in ("failing", "disabled"):  # Recoveries are logged last, so they must still be true.
            self._destinations["recovered"].pop(destination, None)
        if code is not None:
            self._codes[kind][code] += count
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(REPORT_EVERY_S, self.flush)

    def add_ended(self, tenant: str, claimed: Claimed) -> None:
        """Record the deliveries that a claim has settled."""
        for destination, count in claimed.dead.items():
            self.add("dead", destination, Code.ATTEMPTS_EXHAUSTED, count)
        if expired := claimed.ended - claimed.dead.total():
            self.add("expired", tenant, count=expired)

    def flush(self) -> None:
        """Log the recorded events now."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        kinds: tuple[ReportKind, ...] = get_args(ReportKind)
        for kind in kinds:
            if not (destinations := self._destinations[kind]):
                continue
            count = {"tenants" if kind == "expired" else "destinations": len(destinations)}
            log = _log.bind(**count, examples=_choose_examples(destinations))
            codes = dict(self._codes.pop(kind, {}))
            match kind:
                case "failing":
                    log.warning("destinations_failing", codes=codes)
                case "paused":
                    log.warning("destinations_paused", codes=codes)
                case "disabled":
                    log.warning("destinations_disabled", codes=codes)
                case "recovered":
                    log.info("destinations_recovered")
                case "expired":
                    log.info("deliveries_expired", deliveries=destinations.total())
                case "dead":
                    log.warning("deliveries_dead", deliveries=destinations.total(), codes=codes)
        self._destinations.clear()


def _choose_examples(destinations: Iterable[str]) -> list[str]:
    """Take the tenants' destinations in turn, so that one tenant's outage does not hide another's."""
    by_tenant = [list(own) for _, own in groupby(sorted(destinations), lambda name: name.partition("/")[0])]
    return sorted(islice(filter(None, chain.from_iterable(zip_longest(*by_tenant))), REPORT_EXAMPLES))
