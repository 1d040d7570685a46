"""Alert rules, hysteresis, concurrent evaluation and the webhook. Tests move stored times instead of waiting."""

import asyncio
import json
import re
from collections.abc import AsyncIterator, Iterable, Iterator
from dataclasses import dataclass, replace
from itertools import count, takewhile, zip_longest
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from structlog.testing import capture_logs

from fleet import add_key, as_owner, enrol, issue, local_operator
from outgoing import Destination, decision, delivery_request, insert_intent, new_destination, new_tenant, signing_key
from postseal.database.access import Access, WriteGate
from postseal.database.pool import Database, Part
from postseal.delivery import broadcasts, intents
from postseal.delivery.destinations import DestinationName, delete_destination
from postseal.delivery.enqueue import Outbox, outbox_of
from postseal.delivery.relay import Relay
from postseal.errors import AdminError, Refused
from postseal.fleet import alerts
from postseal.fleet.alert_rules import RULES, AlertKind
from postseal.fleet.alerts import AlertFeedQuery, AlertQuery, AlertWebhook, Evaluator, _observe_unclaimed
from postseal.registry.operation import Operator, Request
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.report import REPORT_PATH
from turns import record_turns
from until import until_async

pytestmark = pytest.mark.anyio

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


@pytest.fixture
async def watched(
    access: Access, operator: Operator, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Watched]:
    monkeypatch.setattr(alerts, "EVALUATE_EVERY_S", 0.0)
    monkeypatch.setattr(alerts, "REST_FACTOR", 0)
    enrol(access, "sensor")
    signing_key(access, tmp_path / "keys")
    async with Database(access.of(Part.DELIVERY), prepare=True) as delivery:
        outbox = outbox_of(Settings(signing_keys_dir=str(tmp_path / "keys")), delivery)
        watched = Watched(access, operator, outbox, monkeypatch)
        watched.watch("device_cloned")
        watched.execute("INSERT INTO presence VALUES ('acme', 'sensor', 'apollo') ON CONFLICT DO NOTHING")
        yield watched


async def test_a_blocked_alert_names_the_cause(watched: Watched, access: Access):
    watched.watch("device_blocked")
    for name in ("full", "keyless"):
        enrol(access, name)
    blocked = """
        UPDATE credentials SET expires_at = now();
        INSERT INTO presence (tenant, device, project, blocked)
        SELECT tenant, device, 'apollo', 'disk_full' FROM devices WHERE device <> 'sensor';
        UPDATE keys SET state = 'verify-only' WHERE device = 'keyless'"""
    await watched.evaluate(blocked, WAIT)
    firing = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert {each.subject: each.detail.partition(":")[0] for each in firing if each.kind == "device_blocked"} == {
        "device/sensor": "lacks a valid credential",
        "device/full": "is blocked",
        "device/keyless": "has no valid key",
    }


async def test_every_rule_fires_only_for_its_problem_and_both_ends_are_pushed(watched: Watched, access: Access):
    watched.watch(*AlertKind)
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    orders, idle = new_destination(access), new_destination(access, "idle")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request(), delivery_request("idle")], "test")
    consumer = issue(access, "acme", None, ["apollo"], "consumer").credential_id
    stuck, rotated = enrol(access, "stuck"), enrol(access, "rotated")
    for device in (stuck, rotated):
        add_key(access, device, ed25519.generate())
    enrol(access, "locked")
    enrol(access, "gone")
    healthy = """
        INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO webhooks VALUES ('acme', 'apollo', 'billing', 99, 'https://127.0.0.1:1/', 'json', false, 1, 1);
        INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
        INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now(), false);
        UPDATE presence SET reported_at = now(), disk_free_bytes = 1e9, waiting = 5, last_event_at = now(),
                            oldest_waiting_at = now() - interval '1 day'"""
    assert await watched.evaluate(healthy, WAIT) == []

    orders.end(1, "dead", "status_5xx")
    idle.queued(1, "due_at = now() - interval '1 hour'")
    commands = new_destination(access, "stuck", mode="pull")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("stuck")], "test")
    commands.queued(1, "attempt = 2")
    insert_intent(access, code="signing_failed", tries=1)
    watched.is_disk_low = True
    broken = f"""
        {SILENCE}, cloned_at = now(), disk_free_bytes = 1e6, last_event_at = NULL, rejected = 1 WHERE device = 'sensor';
        UPDATE presence SET lost_events = 3 WHERE device = 'sensor';
        UPDATE destination_health SET failing_since = now() WHERE stream = {orders.stream};
        UPDATE webhooks SET failing_since = now();
        UPDATE feed_ranges SET appended_at = now() - interval '1 hour';
        UPDATE credentials SET revoked_at = now() WHERE device IN ('locked', 'gone');
        UPDATE devices SET retired_at = now() WHERE device = 'gone';
        UPDATE credentials SET created_at = now() - interval '80 days', expires_at = now() + interval '1 day'
        WHERE device IS NULL OR device = 'sensor';
        UPDATE keys SET state = 'retiring', accept_until = now() + interval '1 day'
        WHERE device = 'sensor' OR keyid IN ('{stuck.keyid}', '{rotated.keyid}');
        INSERT INTO key_uses VALUES ('acme', '{stuck.keyid}', 1, now(), now());
        UPDATE signing_keys SET state = 'retiring', accept_until = now() + interval '1 day'
    """  # noqa: S608 - the test's own values
    await watched.evaluate(broken, WAIT)
    of_sensor = ("device_silent", "device_cloned", "credential_expiring", "key_expiring", "disk_low", "no_progress")
    assert await watched.firing() == {
        *(f"{kind} device/sensor" for kind in of_sensor),
        "device_blocked device/locked",
        "device_failing device/sensor",
        "device_failing device/stuck",
        "events_lost device/sensor",
        "destination_failing destination/orders",
        "destination_failing subscription/billing",
        "dead_letters destination/orders",
        "intents_refused intents/signing_failed",
        f"credential_expiring credential/{consumer}",
        "key_expiring device/stuck",
        f"key_expiring key/{idle.rows()[0].keyid}",
        "disk_low database",
        "no_progress destination/idle",
        "no_progress subscription/billing",
    }
    first = await alerts.list_alerts(watched.operator, AlertQuery(limit=8))
    rest = await alerts.list_alerts(watched.operator, AlertQuery(after=first.next or ""))
    assert first.items + rest.items == (await alerts.list_alerts(watched.operator, AlertQuery())).items
    [advice] = [each.detail for each in first.items + rest.items if each.kind == "device_silent"]
    assert "disk space" in advice
    assert REPORT_PATH in advice
    assert rest.items[-1].detail.partition(":")[0] == "has events that are not delivered to its webhook"
    assert [each.detail for each in first.items + rest.items if not re.search(": .*`", each.detail)] == []

    watched.is_disk_low = False
    repaired = f"""
        {RETURN}, cloned_at = NULL, disk_free_bytes = 1e9, waiting = 0, rejected = 0, lost_events = NULL;
        UPDATE queue SET attempt = 0;
        UPDATE destination_health SET failing_since = NULL, last_success_at = now();
        DELETE FROM settlements;
        DELETE FROM intents;
        UPDATE webhooks SET failing_since = NULL;
        UPDATE subscription_cursors SET acknowledged_at = now();
        UPDATE credentials SET revoked_at = NULL, expires_at = now() + interval '90 days';
        UPDATE keys SET state = 'active', accept_until = NULL;
        UPDATE signing_keys SET state = 'active', accept_until = NULL
    """  # noqa: S608 - the test's own values
    await watched.evaluate(repaired, WAIT)
    assert not await watched.firing()
    pushed = [row.event["data"] for row in webhook.rows()]
    assert sorted((each["incident"], each["state"]) for each in pushed) == sorted(
        (each.incident, state) for each in first.items + rest.items for state in ("firing", "resolved")
    )
    assert {each["alert"] for each in pushed} == set(alerts.AlertKind)
    assert {each["text"] for each in pushed if each["state"] == "resolved"} == {
        f"resolved: {each.subject} {each.detail.partition(': ')[0]}" for each in first.items + rest.items
    }


async def test_alerts_name_the_remedy_for_a_rejection_and_an_unread_subscription(watched: Watched, access: Access):
    watched.watch("dead_letters", "no_progress")
    commands = new_destination(access, "sensor", mode="pull")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("sensor")], "test")
    commands.end(1, "dead", "rejected")
    unread = """
        INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
        INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now() - interval '1 hour', false)"""
    await watched.evaluate(unread, WAIT)
    details = {each.subject: each.detail for each in (await alerts.list_alerts(watched.operator, AlertQuery())).items}
    assert details["destination/sensor"].endswith(
        "a rejection is final, so run `postseal dead-letter dismiss TENANT PROJECT --all --code rejected`"
    )
    assert details["subscription/billing"].endswith("or run `postseal subscription delete`")


async def test_an_incident_is_announced_once_and_once_more_at_its_end(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
):
    watched.watch("device_silent")
    assert await watched.evaluate(SILENCE, RETURN, WAIT) == []
    assert await watched.evaluate(SILENCE, WAIT) == ["firing"]
    assert await watched.evaluate(WAIT, RETURN, SILENCE, WAIT, RETURN) == ["firing"]
    assert await watched.evaluate(WAIT, WAIT) == ["firing", "resolved"]
    assert not await watched.firing()
    assert await watched.evaluate(SILENCE, WAIT) == ["firing", "resolved", "firing"]
    first, end, second = (await alerts.read_alert_feed(watched.operator, AlertFeedQuery())).items
    assert first.incident == end.incident != second.incident
    age = "UPDATE alert_entries SET fired_at = now() - interval '91 days' WHERE position < 3"
    with monkeypatch.context() as patched:  # Only the database's clock says that the entries are old.
        patched.setattr("postseal.database.clock.unix_time", lambda: 0.0)
        assert await watched.evaluate(age) == ["firing", "resolved", "firing"]
    assert await watched.evaluate(age) == ["resolved", "firing"]


@pytest.mark.parametrize(
    ("before", "change"),
    [
        pytest.param([SILENCE], WAIT, id="fires"),
        pytest.param([SILENCE], RETURN, id="disappears"),
        pytest.param([SILENCE, WAIT, RETURN], SILENCE, id="returns"),
        pytest.param([SILENCE, WAIT, RETURN], WAIT, id="resolves"),
    ],
)
async def test_a_locked_incident_delays_only_itself(watched: Watched, before: list[str], change: str):
    watched.watch("device_silent")

    def read(device: str) -> object:
        query = "SELECT is_present, fired_at IS NULL FROM incidents WHERE subject = 'device/' || %s"
        return owner.execute(query, [device]).fetchall()

    enrol(watched.access, "locked")
    watched.execute("INSERT INTO presence VALUES ('acme', 'locked', 'apollo') ON CONFLICT DO NOTHING")
    await watched.evaluate(*before)
    watched.execute(change)
    with as_owner(watched.access) as owner:
        with owner.transaction():
            owner.execute("SELECT FROM incidents WHERE subject = 'device/locked' FOR UPDATE")
            await watched.evaluate("SELECT")
        assert read("locked") != read("sensor")
        await watched.evaluate("SELECT")
        assert read("locked") == read("sensor")


async def test_a_locked_incident_does_not_fail_the_search_for_missed_commands(watched: Watched):
    watched.execute("INSERT INTO incidents VALUES ('acme', 'unclaimed', 'apollo', 'sensor', DEFAULT, '', true)")
    with as_owner(watched.access) as owner, owner.transaction():
        owner.execute("SELECT FROM incidents FOR UPDATE")
        await watched.operator.transact(_observe_unclaimed)


async def test_a_vanished_problem_does_not_fire_beyond_the_limit_of_changes(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
):
    watched.watch("device_silent")
    watched.add_devices(["second", "third"])
    await watched.evaluate(SILENCE)
    monkeypatch.setattr(alerts, "MAX_CHANGES", 1)
    assert await watched.evaluate(f"{RETURN}; {WAIT}") == []


async def test_a_lasting_problem_is_neither_written_nor_locked(watched: Watched):
    await watched.evaluate(CLONE)
    with as_owner(watched.access) as owner:
        [before] = owner.execute("SELECT xmin, xmax FROM incidents")
        await watched.evaluate("SELECT")
        assert list(owner.execute("SELECT xmin, xmax FROM incidents")) == [before]


async def test_a_project_that_a_device_has_left_gets_no_alert_about_its_credential(watched: Watched, access: Access):
    watched.watch("credential_expiring")
    new_tenant(access, "acme", "zeus")
    moved = """
        INSERT INTO streams (tenant, producer, project) VALUES ('acme', 'sensor', 'zeus');
        UPDATE devices SET left_projects = '{apollo}';
        UPDATE credentials SET created_at = now() - interval '80 days', expires_at = now() + interval '1 day'"""
    await watched.evaluate(moved)
    assert [each.project for each in (await alerts.list_alerts(watched.operator, AlertQuery())).items] == ["zeus"]


async def test_the_alert_for_a_gone_destination_says_to_enable_it(watched: Watched, access: Access):
    watched.watch("destination_failing")
    new_destination(access)
    await watched.evaluate("UPDATE destinations SET disabled_at = now(), disabled_reason = 'gone'", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("then run `postseal destination enable`")


async def test_the_alert_for_a_failing_destination_says_how_to_end_the_backoff(watched: Watched, access: Access):
    watched.watch("destination_failing")
    new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    await watched.evaluate("UPDATE destination_health SET failing_since = now(), last_code = 'status_429'", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("then run `postseal delivery send-now`")


async def test_the_alert_for_a_failing_destination_with_only_dead_letters_says_to_redrive(
    watched: Watched, access: Access
):
    watched.watch("destination_failing")
    orders = new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    orders.end(1, "dead", "status_5xx")
    await watched.evaluate("UPDATE destination_health SET failing_since = now()", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert "then run `postseal dead-letter redrive`" in alert.detail


async def test_deliveries_that_expire_after_failures_raise_an_alert(watched: Watched, access: Access):
    """Regression: an empty queue, or a single success, hid that most deliveries expired."""
    watched.watch("destination_failing")
    cases = {  # The status of a recorded attempt, seconds since the last failure, and seconds until the expiry.
        "down": (None, 600, -1),
        "flaky": (500, 0, -1),
        "busy": (500, 0, -1),
        "recovered": (500, 600, -1),
        "replaced": (500, 0, 3600),
        "limits-with-429": (None, 0, -1),
        "limits-with-503": (503, 0, -1),
    }
    record = """
        WITH tried AS (
            INSERT INTO attempts SELECT 'acme', %(stream)s, 1, 1, now(), 'status_5xx', %(status)s::smallint
            WHERE %(status)s::smallint IS NOT NULL
        ), expiring AS (
            UPDATE deliveries SET expires_at = signed_at + %(expiry_s)s * interval '1 s' WHERE stream = %(stream)s
        )
        UPDATE destination_health
        SET last_failure_at = now() - %(ago_s)s * interval '1 s', failing_since = CASE WHEN %(is_down)s THEN now() END
        WHERE stream = %(stream)s"""
    for name, (status, ago_s, expiry_s) in cases.items():
        destination, total = new_destination(access, name), 22 if name == "busy" else 1
        await watched.outbox.enqueue("acme", "apollo", [delivery_request(name) for _ in range(total)], "test")
        destination.end(1, "expired")
        for sequence in range(3, total + 1):
            destination.end(sequence, "delivered")
        values = {"status": status, "ago_s": ago_s, "expiry_s": expiry_s, "is_down": name == "down"}
        with as_owner(access) as owner:
            owner.execute(record, values | {"stream": destination.stream})
    await watched.evaluate("SELECT", WAIT)
    assert await watched.firing() == {f"destination_failing destination/{name}" for name in ("down", "flaky", "busy")}
    later = """
        UPDATE settlements SET settled_at = settled_at - interval '17 minutes';
        UPDATE deliveries SET expires_at = expires_at - interval '17 minutes'"""
    await watched.evaluate(later, WAIT)
    assert not await watched.firing()


async def test_a_pause_raises_an_alert_after_ten_minutes_without_a_success(watched: Watched, access: Access):
    watched.watch("destination_failing")
    new_destination(access)
    new_destination(access, "idle")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    pause = "UPDATE destination_health SET last_code = 'status_5xx', paused_until = now() + interval '1 hour'"
    success = "UPDATE destination_health SET last_success_at = now()"
    assert await watched.evaluate(f"{success}; {pause}", WAIT) == []
    assert await watched.evaluate(f"{success} - interval '11 minutes'", WAIT) == ["firing"]
    assert await watched.evaluate(success, WAIT) == ["firing", "resolved"]


async def test_an_incident_fires_and_ends_although_the_clock_was_set_back(watched: Watched):
    watched.watch("device_silent")
    set_back = "UPDATE incidents SET changed_at = now() + interval '1 day'"
    assert await watched.evaluate(SILENCE, set_back) == ["firing"]
    assert await watched.evaluate(RETURN, set_back) == ["firing", "resolved"]


OUTAGE = "UPDATE alert_feeds SET evaluated_at = now() - interval '4 minutes'"
FIVE_MINUTES_PASS = """
    UPDATE incidents SET changed_at = changed_at - interval '5 minutes';
    UPDATE alert_feeds SET resumed_at = resumed_at - interval '5 minutes'"""


@pytest.mark.parametrize(
    ("limit", "first", "later", "steps"),
    [
        pytest.param("15 minutes", "SELECT", "SELECT", 1, id="no outage"),
        pytest.param("15 minutes", OUTAGE, "SELECT", 4, id="one outage"),
        pytest.param("15 minutes", OUTAGE, OUTAGE, 4, id="repeated outages"),
        pytest.param("3 days", OUTAGE, "SELECT", 13, id="long limit"),
    ],
)
async def test_devices_get_a_bounded_time_to_return_after_an_outage(
    watched: Watched, limit: str, first: str, later: str, steps: int
):
    """Regression: a device whose timer had fired during the outage was reported before its next run."""
    watched.watch("device_silent")
    await watched.evaluate(f"UPDATE projects SET max_silence = '{limit}'")  # noqa: S608 - the test's value
    silence = "UPDATE presence SET last_seen_at = now() - interval '4 days'"
    step = f"{FIVE_MINUTES_PASS}; {later}"
    assert await watched.evaluate(f"{silence}; {first}", *[step] * (steps - 1)) == []
    assert await watched.evaluate(step) == ["firing"]


async def test_a_slow_round_of_evaluations_is_no_outage(watched: Watched, access: Access):
    """Regression: with many tenants, each tenant had a gap between its evaluations, so every silence alert was late."""
    watched.watch("device_silent")
    new_tenant(access, "other")
    slow_round = f"{OUTAGE} WHERE tenant = 'acme'"
    await watched.evaluate("SELECT", f"{SILENCE}; {slow_round}", f"{FIVE_MINUTES_PASS}; {slow_round}")
    assert "device_silent device/sensor" in await watched.firing()


async def test_an_outage_delays_no_other_alert_and_no_later_silence(watched: Watched):
    watched.watch("device_silent", "device_cloned")
    await watched.evaluate("SELECT", f"{OUTAGE}; {CLONE}")
    assert await watched.firing() == {"device_cloned device/sensor"}
    await watched.evaluate(*[FIVE_MINUTES_PASS] * 3, SILENCE, FIVE_MINUTES_PASS)
    assert "device_silent device/sensor" in await watched.firing()


async def test_future_times_hide_no_problem(watched: Watched, access: Access):
    watched.watch("device_silent", "device_cloned", "no_progress")
    idle = new_destination(access, "idle")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("idle")], "test")
    idle.queued(1, "due_at = now() - interval '1 hour'")
    set_back = """
        INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
        INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now() + interval '1 day', false);
        UPDATE subscription_cursors SET acknowledged_at = now() + interval '1 day';
        UPDATE destination_health SET last_success_at = now() + interval '1 day';
        UPDATE presence SET last_seen_at = now() + interval '1 day', last_event_at = now() + interval '1 day',
                            cloned_at = now() + interval '1 day'"""
    time_passes = """
        UPDATE presence
        SET last_seen_at = last_seen_at - interval '1 hour', last_event_at = last_event_at - interval '1 hour',
            cloned_at = cloned_at - interval '25 hours', reported_at = now(), waiting = 5,
            oldest_waiting_at = now() - interval '1 hour'"""
    await watched.evaluate(set_back, time_passes, WAIT)
    stalled = ("device/sensor", "destination/idle", "subscription/billing")
    assert await watched.firing() == {"device_silent device/sensor", *(f"no_progress {each}" for each in stalled)}


LEASED = "UPDATE queue SET stage = 'leased', token = gen_random_uuid()"
SEEN_EARLIER = "UPDATE presence SET last_seen_at = now() - interval '3 minutes'"
OVERDUE_COMMANDS = {
    "never claimed": (f"{RETURN}, reported_at = now()", True),
    "handler hangs": (f"{LEASED}, attempt = 1 WHERE sequence = 1", True),
    "earlier success": ("UPDATE destination_health SET last_success_at = now() - interval '20 minutes'", True),
    "clock set back": ("UPDATE destination_health SET last_success_at = now() + interval '1 day'", True),
    "not due for long": ("UPDATE queue SET due_at = now()", False),
    "silent": (SILENCE, False),
    "never reports": (SEEN_EARLIER, True),
    "no longer reports": (f"{SEEN_EARLIER}, reported_at = now() - interval '1 hour'", True),
    "just claimed": (f"{LEASED}, due_at = now() + interval '1 minute' WHERE sequence = 1", False),
    "handles a backlog": ("UPDATE destination_health SET last_success_at = now()", False),
    "rejects a backlog": ("UPDATE destination_health SET last_failure_at = now()", False),
    "backoff": ("UPDATE queue SET stage = 'retry', due_at = now() + interval '1 hour' WHERE sequence = 1", False),
    "backoff after a lease": (f"{LEASED}, attempt = 10 WHERE sequence = 1", False),
    "disabled": ("UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator'", False),
    "left": ("UPDATE devices SET left_projects = '{apollo}'", False),
}


def restrict(update: str, device: Destination) -> str:
    """Restrict an UPDATE to the rows of one device."""
    key = f"device = '{device.name}'" if update.split()[1] in ("presence", "devices") else f"stream = {device.stream}"
    return f"{update} {'AND' if 'WHERE' in update else 'WHERE'} {key}"


async def test_an_overdue_command_is_reported_only_if_its_device_could_handle_it(watched: Watched):
    watched.watch("no_progress")
    devices = watched.add_devices(OVERDUE_COMMANDS)
    requests = [delivery_request(each.name) for each in devices.values() for _ in range(2)]
    await watched.outbox.enqueue("acme", "apollo", requests, "test")
    watched.execute("UPDATE destinations SET unordered = false; UPDATE queue SET due_at = now() - interval '30 min'")
    changes = [restrict(change, devices[case]) for case, (change, _) in OVERDUE_COMMANDS.items()]
    await watched.evaluate(";".join(changes), WAIT, WAIT)
    assert await watched.firing() == {
        f"no_progress device/{devices[case].name}" for case, (_, is_reported) in OVERDUE_COMMANDS.items() if is_reported
    }


TWO_MINUTES_PASS = """
    UPDATE incidents SET changed_at = changed_at - interval '2 minutes';
    UPDATE queue SET due_at = due_at - interval '2 minutes';
    UPDATE settlements SET settled_at = settled_at - interval '2 minutes';
    UPDATE destination_health SET last_success_at = last_success_at - interval '2 minutes';
    UPDATE presence
    SET last_seen_at = last_seen_at - interval '2 minutes', reported_at = reported_at - interval '2 minutes'"""
# Each character is two minutes. The device makes a request (r), also handles its commands (h), or is in a handler (l).
# A command arrives, and waits (w), expires (x), replaces its predecessor (p), or is cancelled (c).
TIMELINES = {
    "commands expire": ("rrrrrrrrrrrrr", "xxxxxxxxxxxxx", True),
    "rare commands expire": ("rrrrrrrrrrrrrr", "x....x....x...", True),
    "commands are replaced": ("rrrrrrrrrrrrr", "p.p.p.p.p.p.p", True),
    "receiver dies": ("hhrrrrrrrrrrrr", "wwxxxxxxxxxxxx", True),
    "short timer": ("r..r..r..r..r..", "w", True),
    "long timer": ("r......r......r......r..", "w", True),
    "timer and expiry": ("r..r..r..r..", "xxxxxxxxxxxx", True),
    "brief connections": ("rr............rr...........", "w", False),
    "returns after commands expired": ("r...........rrrrrrrrrrrr", "xxxxxxxxxxxx", False),
    "returns soon": ("r......rrrrrrrrrrrr", "xxxxxxx", False),
    "returns and claims late": ("r...........rrrh", "w", False),
    "slow timer": ("h............h...........", "xxxxxxxxxxxxwxxxxxxxxxxxx", False),
    "receiver on a timer": ("rrrrrrhrrrrrrhrr", "pppppppppppppppp", False),
    "one command expired": ("rrrrrrrrrrrrrr", "x", False),
    "long handler": ("rlllllllllllllhrrr", "wxxxxxxxxxxxxx", False),
    "cancelled": ("rrrrrrrrrrrrrr", "cccccccccccccc", False),
}


def play(device: Destination, requests: str, arrivals: str) -> Iterator[list[str]]:
    """End the commands of each step of a timeline, and yield the step's other changes."""
    waiting, sequences = list[int](), count(1)
    for request, arrival in zip_longest(requests, arrivals, fillvalue="."):
        updates = [] if request == "." else [f"{RETURN}, reported_at = now()"]
        if arrival == "p" and waiting:
            device.end(waiting.pop(), "expired", attempts=0)
        if arrival != ".":
            waiting.append(next(sequences))
        if arrival in "xc":
            device.end(waiting.pop(), "expired" if arrival == "x" else "cancelled", attempts=0)
        while request == "h" and waiting:
            device.end(waiting.pop(), "delivered")
            updates.append("UPDATE destination_health SET last_success_at = now()")
        if request == "l":
            updates.append(f"{LEASED}, attempt = 1, due_at = now() + interval '3 minutes'")
        yield [restrict(each, device) for each in updates]


async def test_commands_stall_only_while_an_online_device_keeps_missing_them(watched: Watched):
    """Regression: commands that expired or were replaced raised no alert, and neither did a device on a timer."""
    watched.watch("no_progress")
    devices = watched.add_devices(TIMELINES)
    playing = {case: play(device, *TIMELINES[case][:2]) for case, device in devices.items()}
    for step in takewhile(lambda _: playing, count()):
        if arriving := [devices[case].name for case in playing if TIMELINES[case][1][step : step + 1].strip(".")]:
            await watched.outbox.enqueue("acme", "apollo", list(map(delivery_request, arriving)), "test")
        updates = {case: next(steps, None) for case, steps in playing.items()}
        await watched.evaluate(";".join(update for each in updates.values() for update in each or ()))
        for case in [case for case, each in updates.items() if each is None]:
            del playing[case]
            feed = (await alerts.read_alert_feed(watched.operator, AlertFeedQuery())).items
            states = [each.state for each in feed if each.subject == f"device/{devices[case].name}"]
            assert states == ["firing"] * TIMELINES[case][2], case
        watched.execute(TWO_MINUTES_PASS)


async def test_a_timeout_in_the_search_for_missed_commands_stops_no_other_alert(
    watched: Watched, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the search reads the whole fleet, and shared its transaction with the rule `no_progress`."""
    watched.watch("no_progress")
    monkeypatch.setattr(alerts, "OBSERVE_UNCLAIMED", "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(60)")
    stuck = "UPDATE presence SET reported_at = now(), waiting = 1, oldest_waiting_at = now() - interval '1 hour'"
    for statement in (stuck, WAIT):
        watched.execute(statement)
        await watched.evaluator().once()
    assert await watched.firing() == {"no_progress device/sensor"}
    assert "failed for no_progress, so" in str((await alerts.show_alert_status(watched.operator, Request())).problem)


async def test_a_limited_number_of_devices_is_watched_for_missed_commands(
    watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a large fleet without receivers made the rule time out."""
    watched.watch("no_progress")
    monkeypatch.setattr(alerts, "MAX_UNCLAIMED", 1)
    for name in ("offline", "sensor", "later"):
        if name != "sensor":
            enrol(access, name)
        new_destination(access, name, mode="pull")
        await watched.outbox.enqueue("acme", "apollo", [delivery_request(name)], "test")
    overdue = """
        INSERT INTO presence VALUES ('acme', 'later', 'apollo');
        UPDATE queue SET due_at = now() - interval '1 hour'"""
    assert await watched.evaluate(overdue, WAIT, WAIT) == ["firing"]
    assert await watched.firing() == {"no_progress device/sensor"}


@pytest.mark.parametrize("code", ["NULL", "'destination_full'"])
async def test_intents_and_broadcasts_that_no_worker_signs_are_reported(watched: Watched, access: Access, code: str):
    watched.watch("intents_refused", "no_progress")
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    new_destination(access, "robot", mode="pull")
    insert_intent(access, destination="robot", data=json.dumps(decision()))
    await broadcasts.accept(watched.outbox, "acme", "apollo", ["robot"], delivery_request(""), "test")
    assert await watched.evaluate(f"UPDATE intents SET code = {code}", WAIT) == []  # noqa: S608 - the test's value
    time_passes = """
        UPDATE intents SET due_at = due_at - interval '1 hour';
        UPDATE broadcasts SET created_at = created_at - interval '1 hour'"""
    await watched.evaluate(time_passes, WAIT)
    assert await watched.firing() == {"no_progress intents", "no_progress broadcasts"}
    assert len(webhook.rows()) == 2
    relay = Relay(watched.outbox, watched.outbox.database, poll_s=1)
    await relay.once()
    await relay.serve_broadcasts()
    await watched.evaluate(WAIT, WAIT)
    assert not await watched.firing()


async def test_refused_intents_are_reported_by_code_until_they_are_signed_or_cancelled(
    watched: Watched, access: Access
):
    """An expired intent and a full destination raise no alert, like an expired or waiting delivery."""
    watched.watch("intents_refused", "no_progress")
    new_destination(access)
    new_destination(access, "offline", mode="pull", max_pending=1)
    requests = [delivery_request(idempotency_key="key:taken"), delivery_request("offline")]
    await watched.outbox.enqueue("acme", "apollo", requests, "test")
    for columns in (
        {"expires_at": "2001-01-01Z"},
        {"destination": "offline"},
        {"destination": "typo"},
        {"idempotency_key": "key:taken"},
        {"data": '{"kind": "unregistered"}'},
    ):
        insert_intent(access, **{"data": json.dumps(decision())} | columns)
    relay = Relay(watched.outbox, watched.outbox.database, poll_s=1)
    assert await relay.once() == 5
    assert await watched.evaluate(RETURN) == []
    await watched.evaluate(WAIT)
    codes = ["destination_unknown", "idempotency_conflict", "payload_invalid"]
    assert await watched.firing() == {f"intents_refused intents/{code}" for code in codes}
    for alert, code in zip((await alerts.list_alerts(watched.operator, AlertQuery())).items, codes, strict=True):
        assert f"`postseal intent list --code {code}`" in alert.detail

    new_destination(access, "typo")
    watched.execute("UPDATE intents SET due_at = now() WHERE destination = 'typo'")
    await relay.once()
    for code in codes[1:]:
        await intents.cancel_all_intents(watched.operator, intents.IntentFilter(code=code))
    await watched.evaluate(WAIT, WAIT)
    assert not await watched.firing()


async def test_intents_behind_a_full_destination_do_not_report_their_old_code(watched: Watched, access: Access):
    """Regression: the alert advised cancelling valid intents, although their destination existed by then."""
    watched.watch("intents_refused", "no_progress")
    for name in "abcd":
        insert_intent(access, destination="late", idempotency_key=name, data=json.dumps(decision()))
    relay = Relay(watched.outbox, watched.outbox.database, poll_s=1)
    assert await relay.once() == 4
    new_destination(access, "late", mode="pull", max_pending=1)
    watched.execute("UPDATE destinations SET unordered = false")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("late")], "test")
    for name in "dcba":  # Each intent is retried in a batch of its own.
        watched.execute("UPDATE intents SET due_at = now() + interval '1 hour' WHERE isfinite(due_at)")
        watched.execute(f"UPDATE intents SET due_at = now() WHERE idempotency_key = '{name}'")  # noqa: S608
        assert await relay.once() == 1
    await watched.evaluate(RETURN)
    await watched.evaluate(WAIT)
    assert not await watched.firing()


async def test_the_detail_follows_the_problem_without_a_new_alert(watched: Watched, access: Access):
    watched.watch("dead_letters")
    new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    await watched.evaluate(
        "WITH gone AS (DELETE FROM queue RETURNING *) INSERT INTO settlements"
        " SELECT tenant, stream, sequence, 'dead', 'rejected', 'apollo', 1, 1 FROM gone"
    )
    [first] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert await watched.evaluate("UPDATE settlements SET code = 'deferred'") == ["firing"]
    [second] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert ("dismiss" in first.detail, "redrive" in second.detail) == (True, True)
    assert second.incident == first.incident


async def test_concurrent_evaluators_announce_and_push_once(watched: Watched, access: Access):
    watched.watch("device_cloned", "disk_low")
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    watched.execute(f"{CLONE}, disk_free_bytes = 0")
    watched.is_disk_low = True
    async with watched.evaluator().running(), watched.evaluator().running(), watched.evaluator().running():
        await until_async(lambda: len(webhook.rows()) >= 3)
    # A crash after enqueueing leaves the cursor behind.
    assert await watched.evaluate("UPDATE alert_feeds SET pushed = 0") == ["firing"] * 3
    assert sorted(row.event["data"]["alert"] for row in webhook.rows()) == ["device_cloned", "disk_low", "disk_low"]


async def test_a_full_disk_stops_only_the_alerts_after_its_own(watched: Watched, access: Access):
    watched.watch("device_cloned", "disk_low")
    webhook, disk = new_destination(access, "on-call"), Mock(has_room=False)
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    watched.outbox, watched.is_disk_low = replace(watched.outbox, gate=WriteGate(disk)), True
    await watched.evaluator().once()
    assert [row.event["data"]["subject"] for row in webhook.rows()] == ["database"]
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None

    watched.execute(CLONE)
    await watched.evaluator().once()
    status = await alerts.show_alert_status(watched.operator, Request())
    assert (len(webhook.rows()), status.waiting) == (1, 1)
    assert "disk" in str(status.problem)
    disk.has_room = True
    await watched.evaluator().once()
    assert len(webhook.rows()) == 2


async def test_a_durability_problem_also_stops_the_disk_alert(
    watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch
):
    watched.watch("disk_low")
    monkeypatch.setattr("postseal.database.access.find_durability_problem", AsyncMock(return_value="fsync is off"))
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    watched.is_disk_low = True
    await watched.evaluator().once()
    assert (await watched.firing(), webhook.rows()) == ({"disk_low database"}, [])


async def test_a_new_process_does_not_wait_for_a_whole_round(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    """Regression: a service that restarted every minute evaluated nothing, and a restart looked like an outage."""
    monkeypatch.setattr(alerts, "EVALUATE_EVERY_S", 600.0)
    monkeypatch.setattr(alerts, "FIRST_ROUND_AFTER_S", 0.0)
    watched.execute(CLONE)
    with as_owner(watched.access) as owner:
        async with watched.evaluator().running():
            await until_async(lambda: owner.execute("SELECT FROM alert_entries").rowcount == 1)
    assert await watched.firing() == {"device_cloned device/sensor"}


async def test_the_status_reports_that_evaluations_have_stopped(watched: Watched):
    await watched.evaluate(CLONE)
    watched.execute(OUTAGE)
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None
    for offset in ("-11 minutes", "1 day"):  # The second time is from before the clock was set back.
        watched.execute(f"UPDATE alert_feeds SET evaluated_at = now() + '{offset}'")  # noqa: S608 - the test's value
        assert "over 10 minutes" in str((await alerts.show_alert_status(watched.operator, Request())).problem)


async def test_the_status_ignores_a_small_step_back_of_the_clock(watched: Watched):
    watched.execute("INSERT INTO alert_feeds (tenant, evaluated_at) VALUES ('acme', now() + interval '9 minutes')")
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None


async def test_releasing_a_tenant_does_not_wait_for_a_lock(watched: Watched):
    """The timeout was logged as a failure of the database."""
    watched.execute(alerts.CREATE_FEEDS)
    with as_owner(watched.access) as owner, owner.transaction():
        owner.execute(alerts.LOCK_FEED, {"tenant": "acme"})
        assert await watched.operator.transact(Operator.execute, alerts.RELEASE_TENANT, every_s=60) == 0


async def test_releasing_the_only_tenant_does_not_count_as_an_outage(watched: Watched):
    """Every round recorded an outage, which delayed `device_silent` by up to an hour."""
    watched.execute(alerts.CREATE_FEEDS)
    with as_owner(watched.access) as owner, owner.transaction():  # `now()` stands still in a transaction.
        assert owner.execute(alerts.RELEASE_TENANT, {"tenant": "acme", "every_s": 60}).rowcount == 1
        owner.execute("UPDATE alert_feeds SET evaluated_at = evaluated_at - interval '61 seconds'")
        assert owner.execute(alerts.RECORD_OUTAGE).rowcount == 0


async def test_the_status_reports_a_tenant_that_was_never_evaluated(watched: Watched):
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None
    for statement in ("UPDATE tenants SET created_at = now() - interval '11 minutes'", alerts.CREATE_FEEDS):
        watched.execute(statement)
        assert "over 10 minutes" in str((await alerts.show_alert_status(watched.operator, Request())).problem)


async def test_a_slow_tenant_delays_neither_the_next_tenant_nor_the_next_round(
    watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch
):
    enrol(access, "sensor", tenant="globex")
    evaluated, transact = list[str | None](), Operator.transact

    async def stall_acme(operator: Operator, step: Any, *args: Any, **values: Any) -> Any:
        if alerts.RULES[0] in args:
            evaluated.append(operator.tenant)
            if operator.tenant == "acme":
                await asyncio.Event().wait()
        return await transact(operator, step, *args, **values)

    monkeypatch.setattr(Operator, "transact", stall_acme)
    monkeypatch.setattr(alerts, "HEAD_START_S", 0.01)
    async with watched.evaluator().running():
        await until_async(lambda: evaluated.count("globex") >= 2)
    assert evaluated.count("acme") == 1


async def test_a_failing_webhook_causes_no_loop_and_misses_nothing(watched: Watched, access: Access):
    watched.watch("device_cloned", "destination_failing", "dead_letters")
    webhook = new_destination(access, "on-call", max_pending=1)
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate(CLONE, "UPDATE presence SET cloned_at = NULL", WAIT)
    assert (await alerts.show_alert_status(watched.operator, Request())).waiting == 1
    for sequence in (1, 2):
        webhook.end(sequence, "dead", "status_5xx")
        await watched.evaluate("UPDATE destination_health SET failing_since = now()", WAIT)
    assert await watched.firing() == {"dead_letters destination/on-call", "destination_failing destination/on-call"}
    assert [row.event["data"]["state"] for row in webhook.rows()] == ["firing", "resolved"]
    await alerts.remove_alert_webhook(watched.operator, Request())
    await watched.evaluate(CLONE)
    assert len(webhook.rows()) == 2


async def test_a_process_that_cannot_sign_leaves_the_tenant_to_the_others(
    watched: Watched, access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the same process won every evaluation, so no alert arrived."""
    monkeypatch.setattr(alerts, "EVALUATE_EVERY_S", 600.0)
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    keyless = outbox_of(Settings(signing_keys_dir=str(tmp_path / "empty")), watched.outbox.database)
    await replace(watched, outbox=keyless).evaluate(CLONE)
    await watched.evaluator().once()
    assert len(webhook.rows()) == 1


async def test_a_slow_signer_pushes_all_alerts_without_a_warning(
    watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch
):
    watched.watch("device_cloned", "disk_low")
    monkeypatch.setattr("postseal.delivery.enqueue.MAX_SIGNED_BYTES", 0)  # Each transaction signs one request.
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    watched.is_disk_low = True
    watched.execute(f"{CLONE}, disk_free_bytes = 0")
    with capture_logs() as logged:
        for _ in range(2):
            await watched.evaluator().once()
    assert len(webhook.rows()) == 3
    assert "alerts_not_pushed" not in [line["event"] for line in logged]


async def test_an_application_cannot_suppress_an_alert_by_taking_its_key(watched: Watched, access: Access):
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate(CLONE)
    key = webhook.rows()[0].idempotency_key.replace("firing", "resolved")
    insert_intent(access, destination="on-call", idempotency_key=key, data=json.dumps(decision()))
    await Relay(watched.outbox, watched.outbox.database, poll_s=1).once()
    await watched.evaluate("UPDATE presence SET cloned_at = NULL", WAIT)
    assert [row.event["data"].get("state") for row in webhook.rows()][:2] == ["firing", "resolved"]


async def test_a_device_never_gets_the_alerts(watched: Watched, access: Access):
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate("UPDATE destinations SET mode = 'pull', url = NULL", CLONE)
    assert not webhook.rows()
    with pytest.raises(AdminError, match="no push destination"):
        await alerts.set_alert_webhook(watched.operator, ON_CALL)


async def test_alerts_stay_in_their_tenant_and_project(watched: Watched, access: Access, database: Database):
    watched.watch("device_cloned", "disk_low")
    enrol(access, "sensor", tenant="globex")
    new_tenant(access, "acme", "zeus")
    watched.is_disk_low = True
    await watched.evaluate(f"{CLONE} WHERE tenant = 'acme'")
    seen = {("globex", "apollo"): ["disk_low"], ("acme", "zeus"): [], ("acme", "apollo"): ["device_cloned"]}
    for (tenant, project), kinds in seen.items():
        operator = Operator(database, Settings(), "ada", tenant, [project])
        assert [each.kind for each in (await alerts.list_alerts(operator, AlertQuery())).items] == kinds
        assert [each.kind for each in (await alerts.read_alert_feed(operator, AlertFeedQuery())).items] == kinds
    with pytest.raises(Refused, match="role_forbidden"):
        await alerts.set_alert_webhook(Operator(database, Settings(), "ada", "acme", ["apollo"]), ON_CALL)


def test_the_documented_rules_match():
    page = (Path(__file__).parents[2] / "docs/fleet.md").read_text()
    assert re.findall(r"\| `(\w+)` \| (\d+) min", page) == [
        (each.kind, str(each.delay_s // 60)) for each in alerts.RULES
    ]


async def test_alerts_for_a_deleted_destination_are_logged(watched: Watched, access: Access):
    new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None
    await delete_destination(watched.operator, DestinationName("apollo", "on-call"))
    assert "alerts" in watched.operator.warnings.pop()
    assert "deleted" in str((await alerts.show_alert_status(watched.operator, Request())).problem)
    with capture_logs() as logged:
        for statement in (CLONE, "UPDATE presence SET cloned_at = NULL", WAIT):
            watched.execute(statement)
            await watched.evaluator().once()
    assert {line["code"] for line in logged if line["event"] == "alerts_not_pushed"} == {"destination_unknown"}
    assert [(line["event"], line["subject"]) for line in logged if "subject" in line] == [
        ("alert_firing", "device/sensor"),
        ("alert_resolved", "device/sensor"),
    ]


@pytest.mark.parametrize(
    "fault",
    [
        "UPDATE destinations SET disabled_at = now(), disabled_reason = 'operator'",
        "UPDATE destinations SET highest = 1",
    ],
)
async def test_the_status_reports_a_destination_that_gets_no_alerts(watched: Watched, access: Access, fault: str):
    for name in ("on-call", "other"):
        new_destination(access, name)
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    watched.execute("UPDATE destination_health SET failing_since = now()")  # This counts only if a delivery is left.
    for name, is_reported in (("other", False), ("on-call", True)):
        streams = "SELECT stream FROM destinations WHERE destination = 'NAME'".replace("NAME", name)
        watched.execute(f"{fault} WHERE stream IN ({streams})")
        problem = (await alerts.show_alert_status(watched.operator, Request())).problem
        assert ("disabled or failing" in str(problem)) is is_reported


async def test_the_status_reports_alerts_that_cannot_be_signed(watched: Watched, access: Access, tmp_path: Path):
    new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    (tmp_path / "keys").rename(tmp_path / "elsewhere")
    await watched.evaluate(CLONE)
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None
    watched.execute("UPDATE alert_entries SET fired_at = fired_at - interval '1 hour'")
    problem = str((await alerts.show_alert_status(watched.operator, Request())).problem)
    assert "signing key" in problem
    assert "check that `serve` runs" in problem  # A worker neither evaluates nor enqueues alerts.


async def test_the_status_names_the_rules_that_failed(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    times_out = "SELECT '', '', '' WHERE pg_cancel_backend(pg_backend_pid()) AND pg_sleep(60) IS NULL"
    broken = alerts.Rule(alerts.AlertKind.DEAD_LETTERS, [times_out])
    with monkeypatch.context() as patch, capture_logs() as logged:
        patch.setattr(alerts, "RULES", (broken, alerts.RULES[0]))
        await watched.evaluator().once()
    [why] = [line["why"] for line in logged if line["event"] == "alerts_not_evaluated"]
    assert "check the database's load" in why  # Not the advice for a client, which is to retry.
    assert "failed for dead_letters, so" in str((await alerts.show_alert_status(watched.operator, Request())).problem)
    await watched.evaluator().once()
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None


async def test_logging_a_change_waits_for_the_tenants_turn(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    turns = record_turns(monkeypatch)
    await watched.evaluator().once()
    without_change = len(turns)
    watched.execute(CLONE)
    await watched.evaluator().once()
    assert turns[without_change:] == ["acme"] * (without_change + 1)


async def test_a_busy_tenant_logs_and_pushes_without_a_turn(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    """Two tenants that paused during their turns delayed the alerts of all others."""
    watched.watch("device_cloned", "no_progress")
    monkeypatch.setattr(alerts, "CONCURRENT_TURNS", 1)
    monkeypatch.setattr(alerts, "HEAD_START_S", 600)  # The search for the next tenant takes a turn too.
    new_destination(watched.access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    monkeypatch.setattr("postseal.registry.operation.ROWS_PER_STEP", 1)
    enrol(watched.access, "second")
    watched.execute("INSERT INTO presence VALUES ('acme', 'second', 'apollo') ON CONFLICT DO NOTHING")
    watched.execute(CLONE)
    evaluator, has_turn = watched.evaluator(), list[bool]()
    record_turns(monkeypatch, lambda: has_turn.append(evaluator._turns.locked()))
    await evaluator.once()
    assert set(has_turn) == {False}


async def test_the_time_after_a_turn_earns_no_rest(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    """A tenant that paused while its changes were logged then slept four times as long before its next rule."""
    monkeypatch.setattr(alerts, "time", clock := Mock(monotonic=lambda: 0.0))
    monkeypatch.setattr(alerts, "asyncio", Mock(wraps=asyncio, sleep=(sleep := AsyncMock())))
    monkeypatch.setattr(alerts, "REST_FACTOR", 4)
    async with watched.evaluator()._take_turn() as turn:
        clock.monotonic = lambda: 1.0
    clock.monotonic = lambda: 60.0
    await turn.rest()
    sleep.assert_awaited_once_with(4.0)


async def test_a_round_of_small_tenants_never_rests(watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: each tenant waited for the previous tenant's rest, so a round of 500 tenants took two minutes."""
    watched.watch("disk_low")
    for name in ("REST_FACTOR", "SHORT_TURN_S", "HEAD_START_S"):
        monkeypatch.setattr(alerts, name, 1e6)
    enrol(access, "sensor", tenant="globex")
    watched.is_disk_low = True
    with capture_logs() as logged:
        async with watched.evaluator().running():
            await until_async(lambda: any(line.get("tenant") == "globex" for line in logged))
