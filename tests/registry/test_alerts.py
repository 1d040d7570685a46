"""The evaluation of alerts: incidents, outages, concurrency, isolation and status."""

import asyncio
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from alerting import CLONE, ON_CALL, RETURN, SILENCE, WAIT, Watched
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from outgoing import delivery_request, new_destination, new_tenant
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.errors import Refused
from postseal.fleet import alerts
from postseal.fleet.alerts import AlertFeedQuery, AlertQuery, _observe_unclaimed
from postseal.registry.fields import Request
from postseal.registry.operation import Operator
from postseal.settings import Settings
from turns import record_turns
from until import until_async

pytestmark = pytest.mark.anyio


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


async def test_the_log_only_counts_most_alerts_of_a_large_incident(watched: Watched, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(alerts, "MAX_LOGGED", 1)
    watched.add_devices(["second", "third"])
    with capture_logs() as logged:
        for statement in (CLONE, "UPDATE presence SET cloned_at = NULL", WAIT):
            watched.execute(statement)
            await watched.evaluator().once()
    assert [(line["event"], line.get("firing"), line.get("resolved")) for line in logged] == [
        ("alert_firing", None, None),
        ("alerts_not_logged", 2, 0),
        ("alert_resolved", None, None),
        ("alerts_not_logged", 0, 2),
    ]


async def test_a_lasting_problem_is_neither_written_nor_locked(watched: Watched):
    await watched.evaluate(CLONE)
    with as_owner(watched.access) as owner:
        [before] = owner.execute("SELECT xmin, xmax FROM incidents")
        await watched.evaluate("SELECT")
        assert list(owner.execute("SELECT xmin, xmax FROM incidents")) == [before]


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
        pytest.param("15 minutes", OUTAGE, f"{WAIT}; {OUTAGE}", 6, id="repeated outages"),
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


async def test_an_outage_between_two_tenants_of_a_round_is_noticed(watched: Watched, access: Access):
    """Regression: after a machine was suspended during a round, every device was reported as silent."""
    watched.watch("device_silent")
    new_tenant(access, "other")
    watched.execute(f"{alerts.CREATE_FEEDS}; {OUTAGE}")
    with as_owner(access) as owner, owner.transaction():
        owner.execute(alerts.LOCK_FEED, {"tenant": "acme"})  # This tenant's evaluation is still running.
        assert await watched.operator.transact(alerts._claim_tenant, "acme") == "other"
    assert await watched.evaluate(SILENCE, FIVE_MINUTES_PASS) == []
    assert await watched.evaluate(*[FIVE_MINUTES_PASS] * 3) == ["firing"]


async def test_an_earlier_outage_in_a_moved_tenants_cell_delays_no_other_tenant(watched: Watched, access: Access):
    watched.watch("device_silent")
    new_tenant(access, "other")
    moved = "INSERT INTO alert_feeds (tenant, resumed_at) VALUES ('other', now() - interval '6 minutes')"
    await watched.evaluate(moved, SILENCE, FIVE_MINUTES_PASS)
    assert "device_silent device/sensor" in await watched.firing()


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


async def test_a_busy_tenant_pushes_without_a_turn(watched: Watched, monkeypatch: pytest.MonkeyPatch):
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
