"""Helpers for the tests of alerts, which move stored times instead of waiting."""

from collections.abc import Iterable
from dataclasses import dataclass
from unittest.mock import AsyncMock

import pytest
from structlog.testing import capture_logs

from fleet import as_owner, enrol, local_operator
from outgoing import Destination, new_destination
from postseal.database.access import Access
from postseal.delivery.enqueue import Outbox
from postseal.fleet import alerts
from postseal.fleet.alert_rules import RULES, AlertKind
from postseal.fleet.alerts import AlertFeedQuery, AlertQuery, AlertWebhook, Evaluator, _observe_unclaimed
from postseal.registry.operation import Operator

SILENCE = "UPDATE presence SET last_seen_at = now() - interval '1 hour'"
RETURN = "UPDATE presence SET last_seen_at = now()"
CLONE = "UPDATE presence SET cloned_at = now()"
WAIT = "UPDATE incidents SET changed_at = changed_at - interval '1 hour'"
ON_CALL = AlertWebhook("apollo", "on-call")


@dataclass
class Watched:
    """The tenant acme with the device sensor. Only the rule `device_cloned` runs, unless the test calls `watch`."""

    access: Access
    operator: Operator
    outbox: Outbox
    monkeypatch: pytest.MonkeyPatch
    is_disk_low: bool = False

    def watch(self, *kinds: str) -> None:
        """Evaluate only these rules, because planning the others would take most of a test's time."""
        chosen = set(map(AlertKind, kinds))
        self.monkeypatch.setattr(alerts, "RULES", [each for each in RULES if each.kind in chosen])
        search = _observe_unclaimed if AlertKind.NO_PROGRESS in chosen else AsyncMock()
        self.monkeypatch.setattr(alerts, "_observe_unclaimed", search)

    def add_devices(self, cases: Iterable[str]) -> dict[str, Destination]:
        """Enrol a device for each case, and return the destinations of their commands."""
        names = {case: enrol(self.access, case.replace(" ", "-")).name for case in cases}
        self.execute("INSERT INTO presence SELECT tenant, device, 'apollo' FROM devices ON CONFLICT DO NOTHING")
        return {case: new_destination(self.access, name, mode="pull") for case, name in names.items()}

    def evaluator(self) -> Evaluator:
        """Return the evaluator of another process."""
        return Evaluator(local_operator(self.operator.database, None), self.outbox, lambda: self.is_disk_low)

    def execute(self, statement: str) -> None:
        """Run SQL as the owner."""
        with as_owner(self.access) as owner:
            owner.execute(statement.encode())

    async def evaluate(self, *statements: str) -> list[str]:
        """Evaluate after each statement, and return the states in the feed."""
        with capture_logs() as logged:
            for statement in statements:
                self.execute(statement)
                await self.evaluator().once()
        assert not [line for line in logged if line["event"] == "alerts_not_evaluated"]
        return [each.state for each in (await alerts.read_alert_feed(self.operator, AlertFeedQuery())).items]

    async def firing(self) -> set[str]:
        """Return the kinds and subjects of the firing alerts."""
        return {f"{each.kind} {each.subject}" for each in (await alerts.list_alerts(self.operator, AlertQuery())).items}
