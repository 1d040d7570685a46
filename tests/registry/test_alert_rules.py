"""The problems that each alert rule reports, and its advice."""

import json
import re
from collections.abc import Iterator
from itertools import count, takewhile, zip_longest
from pathlib import Path

import pytest
from alerting import ON_CALL, RETURN, SILENCE, WAIT, Watched

from fleet import add_key, as_owner, enrol, issue
from outgoing import Destination, decision, delivery_request, insert_intent, new_destination, new_tenant
from postseal.database.access import Access
from postseal.delivery import broadcasts, intents
from postseal.delivery.destinations import DestinationsQuery, list_destinations
from postseal.delivery.relay import Relay
from postseal.fleet import alerts
from postseal.fleet.alert_rules import AlertKind
from postseal.fleet.alerts import AlertFeedQuery, AlertQuery
from postseal.registry.fields import Request
from postseal.wire import ed25519
from postseal.wire.report import REPORT_PATH

pytestmark = pytest.mark.anyio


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


@pytest.mark.parametrize("end", ["failing_since = NULL", "last_failure_at = now() - interval '11 minutes'"])
async def test_a_device_is_failing_although_its_failed_commands_expire(watched: Watched, access: Access, end: str):
    watched.watch("device_failing")
    new_destination(access, "sensor", mode="pull")
    failed = """
        UPDATE destinations SET highest = 1;
        UPDATE destination_health SET failing_since = now(), last_failure_at = now(), last_code = 'deferred'"""
    await watched.evaluate(failed, WAIT)
    assert await watched.firing() == {"device_failing device/sensor"}
    await watched.evaluate(f"UPDATE destination_health SET {end}", WAIT)  # noqa: S608 - the test's own values
    assert await watched.firing() == set()


@pytest.mark.parametrize("end", ["attempt = 0", "state = 'delivered'", "settled_at = now() - interval '11 minutes'"])
async def test_a_device_is_failing_if_it_crashes_until_its_commands_expire(watched: Watched, access: Access, end: str):
    watched.watch("device_failing")
    destination = new_destination(access, "sensor", mode="pull")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("sensor") for _ in range(2)], "test")
    destination.end(1, "expired", None, attempts=1)
    destination.end(2, "expired", None, attempts=0)
    await watched.evaluate("SELECT", WAIT)
    assert await watched.firing() == {"device_failing device/sensor"}
    await watched.evaluate(f"UPDATE settlements SET {end}", WAIT)  # noqa: S608 - the test's own values
    assert await watched.firing() == set()


async def test_a_new_key_ends_the_alert_for_a_retiring_key_before_its_first_use(watched: Watched, access: Access):
    watched.watch("key_expiring")
    device = enrol(access, "quiet")
    retiring = """
        UPDATE keys SET state = 'retiring', accept_until = now() + interval '1 day' WHERE device = 'quiet';
        INSERT INTO key_uses SELECT tenant, keyid, 1, clock_timestamp(), clock_timestamp() FROM keys"""
    await watched.evaluate(retiring, WAIT)
    assert await watched.firing() == {"key_expiring device/quiet"}
    add_key(access, device, ed25519.generate())
    await watched.evaluate("SELECT", WAIT)
    assert await watched.firing() == set()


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
        UPDATE destination_health SET failing_since = now(), last_code = 'status_5xx' WHERE stream = {orders.stream};
        UPDATE webhooks SET failing_since = now(), last_code = 'connect_failed';
        UPDATE feed_ranges SET appended_at = now() - interval '1 hour';
        UPDATE subscriptions SET created_at = now() - interval '1 hour';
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
    # Only a failure without a response can have its cause in the service, such as a proxy that is down.
    assert [
        each.subject
        for each in first.items + rest.items
        if "log of the worker" in each.detail and "fails with" in each.detail
    ] == ["subscription/billing"]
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
        UPDATE subscriptions SET created_at = now() - interval '1 hour';
        INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
        INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now() - interval '1 hour', false)"""
    await watched.evaluate(unread, WAIT)
    details = {each.subject: each.detail for each in (await alerts.list_alerts(watched.operator, AlertQuery())).items}
    assert details["destination/sensor"].endswith(
        "a rejection is final, so run `postseal dead-letter dismiss acme apollo --all --code rejected`"
    )
    assert details["subscription/billing"].endswith("or run `postseal subscription delete`")


async def test_the_alert_for_a_retired_devices_dead_letters_advises_no_redrive(watched: Watched, access: Access):
    watched.watch("dead_letters")
    commands = new_destination(access, "sensor", mode="pull")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("sensor")], "test")
    commands.end(1, "dead", "status_5xx")
    await watched.evaluate("UPDATE destinations SET disabled_at = now(), disabled_reason = 'retired'", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("run `postseal dead-letter dismiss`")


async def test_a_project_that_a_device_has_left_gets_no_alert_about_its_credential(watched: Watched, access: Access):
    watched.watch("credential_expiring")
    new_tenant(access, "acme", "zeus")
    moved = """
        INSERT INTO streams (tenant, producer, project) VALUES ('acme', 'sensor', 'zeus');
        UPDATE devices SET left_projects = '{apollo}';
        UPDATE credentials SET created_at = now() - interval '80 days', expires_at = now() + interval '1 day'"""
    await watched.evaluate(moved)
    assert [each.project for each in (await alerts.list_alerts(watched.operator, AlertQuery())).items] == ["zeus"]


async def list_failing(watched: Watched) -> set[str]:
    listed = await list_destinations(watched.operator, DestinationsQuery(state="failing"))
    return {each.destination for each in listed.items}


async def test_the_alert_for_a_gone_destination_says_to_enable_it(watched: Watched, access: Access):
    watched.watch("destination_failing")
    new_destination(access)
    await watched.evaluate("UPDATE destinations SET disabled_at = now(), disabled_reason = 'gone'", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("then run `postseal destination enable`")
    assert await list_failing(watched) == {"orders"}


async def test_the_alert_for_a_failing_destination_says_how_to_end_the_backoff(watched: Watched, access: Access):
    watched.watch("destination_failing")
    new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    await watched.evaluate("UPDATE destination_health SET failing_since = now(), last_code = 'status_5xx'", WAIT)
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("then run `postseal delivery send-now`")


@pytest.mark.parametrize("change", ["last_code = 'status_429'", "last_code = 'status_5xx', paused_until = 'infinity'"])
async def test_the_alert_does_not_advise_overriding_a_rate_limit(watched: Watched, access: Access, change: str):
    watched.watch("destination_failing")
    new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    await watched.evaluate(f"UPDATE destination_health SET failing_since = now(), {change}", WAIT)  # noqa: S608
    [alert] = (await alerts.list_alerts(watched.operator, AlertQuery())).items
    assert alert.detail.endswith("the receiver has asked for fewer requests, and the service retries automatically")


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
    assert await list_failing(watched) == {"down", "flaky", "busy"}
    later = """
        UPDATE settlements SET settled_at = settled_at - interval '17 minutes';
        UPDATE deliveries SET expires_at = expires_at - interval '17 minutes'"""
    await watched.evaluate(later, WAIT)
    assert not await watched.firing()


@pytest.mark.parametrize("shift", ["-11 minutes", "1 day"])
async def test_a_pause_raises_an_alert_after_ten_minutes_without_a_success(
    watched: Watched, access: Access, shift: str
):
    watched.watch("destination_failing")
    new_destination(access)
    new_destination(access, "idle")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    pause = "UPDATE destination_health SET last_code = 'status_5xx', paused_until = now() + interval '1 hour'"
    success = "UPDATE destination_health SET last_success_at = now()"
    assert await watched.evaluate(f"{success}; {pause}", WAIT) == []
    assert await watched.evaluate(f"{success} + interval '{shift}'", WAIT) == ["firing"]
    assert await watched.evaluate(success, WAIT) == ["firing", "resolved"]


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


async def test_a_new_subscription_and_a_webhook_that_makes_progress_raise_no_alert(watched: Watched):
    """Regression: each refusal of a rate limit marked the webhook as failing, and old events counted as a stall."""
    watched.watch(AlertKind.DESTINATION_FAILING, AlertKind.NO_PROGRESS)
    behind = """
        INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO subscription_cursors VALUES ('acme', 'apollo', 'billing', 1);
        INSERT INTO webhooks VALUES ('acme', 'apollo', 'billing', 99, 'https://127.0.0.1:1/', 'json', false, 1, 1);
        INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 1);
        INSERT INTO feed_ranges VALUES ('acme', 'apollo', 1, 1, 1, 1, now() - interval '1 hour', false);
        UPDATE webhooks SET failing_since = now(), last_code = 'status_5xx', last_status = 503, failures = 1,
                            last_success_at = now()"""
    assert await watched.evaluate(behind, WAIT) == []
    later = "UPDATE subscriptions SET created_at = now() - interval '16 minutes'; UPDATE webhooks SET failures = 3"
    await watched.evaluate(later, WAIT)
    assert await watched.firing() == {"destination_failing subscription/billing", "no_progress subscription/billing"}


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


async def test_a_stalled_command_is_reported_while_a_device_on_a_slow_timer_counts_as_online(watched: Watched):
    """Regression: the device was forgotten 16 minutes after each sync, whatever the project's silence limit."""
    watched.watch("no_progress")
    watched.add_devices(["kiosk"])
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("kiosk")], "test")
    watched.execute(
        "UPDATE projects SET max_silence = '65 minutes'; UPDATE queue SET due_at = now() - interval '1 day'"
    )
    between_syncs = "UPDATE presence SET last_seen_at = now() - interval '30 minutes'"
    assert await watched.evaluate(between_syncs, f"{WAIT}; {RETURN}", f"{WAIT}; {between_syncs}") == ["firing"]
    assert await watched.evaluate(SILENCE, WAIT) == ["firing"]
    stays_away = "UPDATE presence SET last_seen_at = now() - interval '70 minutes'"
    assert await watched.evaluate(stays_away, WAIT) == ["firing", "resolved"]


async def test_an_old_failure_does_not_hide_that_no_worker_runs(watched: Watched, access: Access):
    watched.watch("no_progress", "destination_failing")
    orders = new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    orders.queued(1, "due_at = now() - interval '20 minutes'")
    failed = "UPDATE destination_health SET failing_since = now() - interval '1 hour', last_code = 'status_5xx'"
    await watched.evaluate(f"{failed}, last_failure_at = now() - interval '1 hour'", WAIT)
    assert await watched.firing() == {"no_progress destination/orders"}
    orders.queued(1, "stage = 'retry', attempt = 9, due_at = now() + interval '1 minute'")
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    orders.queued(2, "due_at = now() - interval '20 minutes'")  # It waits for the first, which is in a long backoff.
    await watched.evaluate("UPDATE destinations SET unordered = false", WAIT)
    assert await watched.firing() == {"destination_failing destination/orders"}


@pytest.mark.parametrize(
    ("success_min", "refusal_min", "expected"),
    [(9, 1, None), (12, 12, None), (18, 9, "destination_failing"), (30, 21, "no_progress")],
)
async def test_a_receiver_that_refuses_everything_with_503_is_not_blamed_on_the_worker(
    watched: Watched, access: Access, success_min: int, refusal_min: int, expected: str | None
):
    """A 503 soon after a success counts as a rate limit, and the backoff delays the next attempt for ten minutes."""
    watched.watch("no_progress", "destination_failing")
    orders = new_destination(access)
    await watched.outbox.enqueue("acme", "apollo", [delivery_request()], "test")
    orders.queued(1, "due_at = now() - interval '20 minutes'")
    refused = f"""
        UPDATE destination_health SET last_code = 'status_5xx', last_success_at = now() - interval '{success_min} min',
            last_failure_at = clock_timestamp() - interval '{refusal_min} min' + interval '1 ms'"""  # noqa: S608
    await watched.evaluate(refused, WAIT)
    assert await watched.firing() == ({f"{expected} destination/orders"} if expected else set())
    assert await list_failing(watched) == ({"orders"} if expected == "destination_failing" else set())


async def test_an_outage_does_not_resolve_the_alert_of_a_stalled_command(watched: Watched):
    watched.watch("no_progress")
    watched.add_devices(["kiosk"])
    await watched.outbox.enqueue("acme", "apollo", [delivery_request("kiosk")], "test")
    assert await watched.evaluate("UPDATE queue SET due_at = now() - interval '1 day'", WAIT, WAIT) == ["firing"]
    outage = "UPDATE alert_feeds SET evaluated_at = now() - interval '1 hour'"
    assert await watched.evaluate(f"{SILENCE}; {WAIT}; {outage}", WAIT) == ["firing"]
    stays_away = "UPDATE alert_feeds SET resumed_at = now() - interval '36 minutes'"
    assert await watched.evaluate(stays_away, WAIT) == ["firing", "resolved"]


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


def test_the_documented_rules_match():
    page = (Path(__file__).parents[2] / "docs/fleet.md").read_text()
    assert re.findall(r"\| `(\w+)` \| (\d+) min", page) == [
        (each.kind, str(each.delay_s // 60)) for each in alerts.RULES
    ]
