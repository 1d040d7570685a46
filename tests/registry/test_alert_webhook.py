"""Pushing alerts to a tenant's webhook."""

import json
from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from alerting import CLONE, ON_CALL, WAIT, Watched
from structlog.testing import capture_logs

from outgoing import decision, insert_intent, new_destination
from postseal.database.access import Access, WriteGate
from postseal.delivery.destinations import DestinationName, delete_destination
from postseal.delivery.enqueue import Outbox, outbox_of
from postseal.delivery.relay import Relay
from postseal.errors import AdminError
from postseal.fleet import alerts
from postseal.registry.credentials import NewCredential, create_credential
from postseal.registry.fields import Request
from postseal.settings import Settings

pytestmark = pytest.mark.anyio


async def test_the_status_reports_alerts_that_no_worker_delivers(watched: Watched, access: Access):
    new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate(CLONE)
    assert (await alerts.show_alert_status(watched.operator, Request())).problem is None
    watched.execute("UPDATE queue SET due_at = now() - interval '6 minutes'")
    assert "check that a worker runs" in str((await alerts.show_alert_status(watched.operator, Request())).problem)
    watched.execute("UPDATE alert_feeds SET evaluated_at = now() - interval '30 minutes'")
    assert "check that `serve` runs" in str((await alerts.show_alert_status(watched.operator, Request())).problem)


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


async def test_a_partly_enqueued_batch_no_longer_counts_as_waiting(watched: Watched, access: Access):
    watched.watch("device_cloned", "disk_low")
    webhook, watched.is_disk_low = new_destination(access, "on-call", max_pending=1), True
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate(CLONE)
    assert (len(webhook.rows()), (await alerts.show_alert_status(watched.operator, Request())).waiting) == (1, 1)
    webhook.end(1, "dead", "status_5xx")
    await watched.evaluator().once()
    assert (len(webhook.rows()), (await alerts.show_alert_status(watched.operator, Request())).waiting) == (2, 0)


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


async def test_a_new_webhook_warns_of_alerts_that_it_does_not_get(watched: Watched, access: Access):
    new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate(CLONE)
    assert not watched.operator.warnings
    new_destination(access, "pager")
    await alerts.set_alert_webhook(watched.operator, alerts.AlertWebhook("apollo", "pager"))
    assert "already firing" in watched.operator.warnings.pop()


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


async def test_an_alert_is_enqueued_again_if_a_failover_loses_its_delivery(
    watched: Watched, access: Access, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the new primary stored a cursor beyond the alert, which was then never sent."""
    webhook = new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)

    async def commit_on_old_primary(*_: object) -> list[Mock]:
        failover.undo()
        for name in ("FIND_WEBHOOK", "ADVANCE"):  # Later statements run on a server with another start time.
            statement = getattr(alerts, name).replace("pg_postmaster_start_time()", "to_timestamp(0)")
            monkeypatch.setattr(alerts, name, statement)
        return [Mock()]

    with monkeypatch.context() as failover:
        failover.setattr(Outbox, "enqueue", commit_on_old_primary)
        await watched.evaluate(CLONE)
    assert len(webhook.rows()) == 1
    assert (await alerts.show_alert_status(watched.operator, Request())).waiting == 0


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
    assert f"at most {alerts.MAX_CHANGES}" in problem  # The backlog of a large incident looks the same.
    assert "check that `serve` runs" in problem  # A worker neither evaluates nor enqueues alerts.


async def test_a_tenant_without_an_active_key_is_reported_at_once(watched: Watched, access: Access):
    watched.watch("key_expiring")
    new_destination(access, "on-call")
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    await watched.evaluate("UPDATE signing_keys SET state = 'revoked' WHERE state = 'active'")
    [alert] = await watched.firing()
    assert alert.startswith("key_expiring key/")
    watched.execute("UPDATE signing_keys SET state = 'revoked'")
    for verb in ("create", "rotate"):
        problem = str((await alerts.show_alert_status(watched.operator, Request())).problem)
        assert f"no active signing key: run `postseal key {verb}`" in problem
        watched.execute("UPDATE signing_keys SET state = 'next' WHERE keyid = (SELECT min(keyid) FROM signing_keys)")


async def test_a_new_webhook_warns_of_credentials_that_could_stop_other_projects_alerts(
    watched: Watched, access: Access
):
    for project in ("apollo", "alerts"):
        new_destination(access, "on-call", project=project)
    await create_credential(watched.operator, NewCredential("sender", ["apollo"]))
    await alerts.set_alert_webhook(watched.operator, alerts.AlertWebhook("alerts", "on-call"))
    assert not watched.operator.warnings
    await alerts.set_alert_webhook(watched.operator, ON_CALL)
    assert "a project of its own" in watched.operator.warnings.pop()
