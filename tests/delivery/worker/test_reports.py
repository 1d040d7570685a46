"""Log reports about destinations and dead letters, and outage detection."""

import asyncio
from itertools import chain, product, repeat
from unittest.mock import DEFAULT, AsyncMock

import pytest
from queueing import (
    FakeSender,
    answering,
    batch_worker,
    blocked,
    fill,
    make_all_due,
    make_destination,
    make_worker,
    run_batch,
    sql,
    stages,
    time_out_batches,
)
from structlog.testing import capture_logs

from outgoing import Destination
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import queue, worker
from postseal.delivery.push.http import PushRequest
from postseal.delivery.reports import Reports
from postseal.delivery.worker import OutageDetector
from postseal.errors import TenantFenced, Unavailable
from postseal.rules.delivery import AttemptResult, Code
from until import until_async

pytestmark = pytest.mark.anyio


async def test_ten_thousand_dead_letters_are_one_line(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.delivery.reports.REPORT_EVERY_S", 0.0)
    collected = Reports()
    with capture_logs() as logs:
        for n in range(10_000):
            collected.add("dead", f"acme/apollo/erp-{n % 30:02}", Code.STATUS_5XX)
        await until_async(lambda: bool(logs))
    assert logs == [
        {
            "event": "deliveries_dead",
            "log_level": "warning",
            "deliveries": 10_000,
            "destinations": 30,
            "examples": [f"acme/apollo/erp-{n:02}" for n in range(20)],
            "codes": {"status_5xx": 10_000},
        }
    ]


async def test_one_tenants_outage_does_not_hide_anothers():
    collected = Reports()
    with capture_logs() as logs:
        for name in (*(f"acme/apollo/erp-{n}" for n in range(30)), "zeta/apollo/erp"):
            collected.add("failing", name)
        collected.flush()
    assert (len(logs[0]["examples"]), logs[0]["examples"][-1]) == (20, "zeta/apollo/erp")


async def test_the_last_line_about_a_destination_gives_its_state():
    collected = Reports()
    with capture_logs() as logs:
        collected.add("recovered", "up")
        for name in ("up", "down"):
            collected.add("failing", name)
            collected.add("recovered", name)
        collected.add("failing", "down")
        collected.flush()
    assert [(line["event"], line["examples"]) for line in logs] == [
        ("destinations_failing", ["down", "up"]),
        ("destinations_recovered", ["up"]),
    ]


async def test_each_change_of_a_destination_is_logged(access: Access, database: Database):
    destination = make_destination(access, queued=10, limit=2)
    lines: list[tuple[object, ...]] = []
    for attempted in (AttemptResult(Code.STATUS_5XX), AttemptResult(Code.STATUS_5XX), AttemptResult()):
        with capture_logs() as logs:
            await batch_worker(database, answering(attempted)).run_once()
        lines += [(entry["event"], entry.get("deliveries"), entry["examples"]) for entry in logs]
        make_all_due(access)
        if stages(access)["dead"]:
            fill(access, destination, 1)
    assert lines == [
        ("destinations_failing", None, ["acme/apollo/erp"]),
        ("deliveries_dead", 10, ["acme/apollo/erp"]),
        ("destinations_recovered", None, ["acme/apollo/erp"]),
    ]


async def test_dead_letters_found_by_a_claim_are_logged(access: Access, database: Database):
    make_destination(access, queued=3)
    sql(access, "UPDATE queue SET attempt = 5000, attempt_limit = 5000, stage = 'leased', token = gen_random_uuid()")
    with capture_logs() as logs:
        await batch_worker(database, answering(AttemptResult())).run_once()
    assert [(entry["event"], entry["codes"]) for entry in logs] == [("deliveries_dead", {"attempts_exhausted": 3})]


async def test_a_429_pauses_the_destination_and_costs_no_attempt(access: Access, database: Database):
    make_destination(access, queued=10, limit=1)
    throttled = answering(AttemptResult(Code.RATE_LIMITED, 3600.0))
    with capture_logs() as logs:
        one = batch_worker(database, throttled, destination_concurrency=4)
        await one.run_once()
        make_all_due(access)
        assert await one.run_once() is None
    assert len(throttled.begun) == 1
    assert [entry["event"] for entry in logs] == ["destinations_paused", "destinations_failing"]
    assert stages(access).total() == 10
    assert "dead" not in stages(access)
    sql(access, "UPDATE destination_health SET paused_until = NULL")
    await batch_worker(database, answering(AttemptResult())).run_once()
    assert stages(access) == {"delivered": 10}


async def test_a_429_that_overtakes_the_first_success_after_an_outage_causes_no_long_pause(
    access: Access, database: Database
):
    """Regression: the 429 paused all workers for five minutes, although the receiver was accepting deliveries."""
    make_destination(access, queued=2)
    sql(access, "UPDATE destination_health SET last_failure_at = now(), failing_since = now() - interval '1 day'")

    async def accept_one_slowly(_request: PushRequest) -> AttemptResult:
        if len(sender.begun) > 1:
            return AttemptResult(Code.RATE_LIMITED, 1.0)
        await until_async(lambda: sql(access, "SELECT 1 FROM destination_health WHERE paused_until IS NOT NULL"))
        return AttemptResult()

    sender = FakeSender(accept_one_slowly)
    assert (await run_batch(batch_worker(database, sender))).delivered == 1
    [(stored_s,)] = sql(access, "SELECT date_part('epoch', paused_until - last_failure_at) FROM destination_health")
    assert stored_s < 60


def make_recovering(access: Access) -> Destination:
    """A destination that has failed for two minutes, with one due delivery and 50 retries that wait for an hour."""
    destination = make_destination(access, "healthy", queued=50, stage="retry", due_in_s=3600)
    fill(access, destination, 1)
    sql(access, "UPDATE destination_health SET failing_since = clock_timestamp() - interval '2 minutes'")
    return destination


async def test_a_destination_that_recovers_gets_its_waiting_retries_despite_a_database_failure(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "SPREAD_S", 0.2)
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.01)
    failing_once = AsyncMock(wraps=queue.bring_forward, side_effect=chain([Unavailable()], repeat(DEFAULT)))
    monkeypatch.setattr(queue, "bring_forward", failing_once)
    make_recovering(access)
    async with make_worker(database, answering(AttemptResult())):
        await until_async(lambda: stages(access) == {"delivered": 51})


@pytest.mark.parametrize("end", ["stop", "timeout"])
async def test_retries_are_brought_forward_if_the_batch_is_aborted(access: Access, database: Database, end: str):
    destination = make_recovering(access)
    make_destination(access, "hanging", queued=1)
    one = make_worker(database, blocked(), stop_grace_s=0.0)
    if end == "stop":
        async with one:
            await until_async(lambda: one.totals.delivered > 0)
    else:
        batch = asyncio.create_task(one.run_once())
        await until_async(lambda: one.totals.delivered > 0)
        time_out_batches(one)
        with pytest.raises(TimeoutError):
            await batch
    late = "SELECT FROM queue WHERE stream = %s AND due_at > now() + '50 minutes'"
    assert not sql(access, late, [destination.stream])


async def test_retries_are_brought_forward_if_the_last_settlement_reports_the_recovery(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 3600.0)  # Only the aborted batch settles.
    monkeypatch.setattr(worker, "FINAL_SETTLE_TIMEOUT_S", 60.0)
    destination = make_recovering(access)
    make_destination(access, "hanging", queued=1)
    async with make_worker(database, blocked(), stop_grace_s=0.0) as one:
        await until_async(lambda: (one.totals.claimed, one.in_flight) == (2, 1))
    late = "SELECT FROM queue WHERE stream = %s AND due_at > now() + '50 minutes'"
    assert not sql(access, late, [destination.stream])


@pytest.mark.parametrize(("error", "warnings"), [(TenantFenced(), 0), (RuntimeError(), 1)])
async def test_bringing_retries_forward_is_not_repeated_after_a_lasting_error(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, error: Exception, warnings: int
):
    """Regression: each destination's task tried once a second for an hour, and logged each failure."""
    monkeypatch.setattr(worker, "DATABASE_RETRY_S", 0.01)
    monkeypatch.setattr(queue, "bring_forward", failing := AsyncMock(side_effect=error))
    make_recovering(access)
    with capture_logs() as logs:
        await make_worker(database, answering(AttemptResult())).run_once()
    assert (failing.await_count, [each["event"] for each in logs].count("batch_failed")) == (1, warnings)


async def test_attempts_are_free_from_the_third_unreachable_host(access: Access, database: Database):
    for n in range(5):
        make_destination(access, f"erp-{n}", url=f"https://receiver-{n}.example/", queued=1)
    counts = await run_batch(batch_worker(database, answering(AttemptResult(Code.CONNECT_TIMEOUT))))
    assert (counts.retried, counts.released) == (2, 3)


async def test_one_tenants_dead_receivers_make_no_attempt_of_another_tenant_free(access: Access, database: Database):
    for tenant, n in product(("acme", "other"), range(3)):
        make_destination(access, f"erp-{n}", tenant=tenant, url=f"https://{tenant}-{n}.example/", queued=1, limit=1)
    one = batch_worker(database, answering(AttemptResult(Code.CONNECT_FAILED)))
    assert [(await run_batch(one)).dead for _ in range(2)] == [2, 2]


@pytest.mark.parametrize(
    ("tenants", "hosts", "is_outage"),
    [("aaa", "x y z", True), ("abc", "x y z", True), ("aaa", "x:1 x:2 x:3", False), ("abc", "x x x", False)],
)
def test_an_outage_needs_three_hosts_of_one_tenant_or_of_three_tenants(tenants: str, hosts: str, is_outage: bool):
    outage, refused = OutageDetector(), AttemptResult(Code.CONNECT_FAILED)
    pushes = zip(tenants, hosts.split(), strict=True)
    results = [outage.classify(refused, tenant, f"https://{host}/").ours for tenant, host in pushes]
    assert results == [False, False, is_outage]


def test_any_response_ends_an_outage():
    outage, refused = OutageDetector(), AttemptResult(Code.CONNECT_FAILED)
    for answer in (AttemptResult(), AttemptResult(Code.STATUS_5XX)):
        results = [outage.classify(refused, "acme", f"https://{host}.example/").ours for host in "aabbcd"]
        assert results == [False] * 4 + [True] * 2
        assert outage.classify(answer, "other", "https://e.example/") == answer
        assert not outage.classify(refused, "acme", "https://a.example/").ours


def test_a_failed_proxy_is_our_fault_with_a_single_receiver():
    """The count of unreachable hosts overruled the sender, so the attempt counted."""
    assert OutageDetector().classify(AttemptResult(Code.CONNECT_FAILED, ours=True), "acme", "https://a.example/").ours


@pytest.mark.parametrize("is_claimed", [True, False])
async def test_expired_deliveries_are_logged(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch, is_claimed: bool
):
    monkeypatch.setattr("postseal.delivery.reports.REPORT_EVERY_S", 0.0)
    monkeypatch.setattr(worker, "EXPIRE_EVERY_S", 3600.0 if is_claimed else 0.01)
    destination = make_destination(access, queued=3)
    sql(access, "UPDATE queue SET expires_at = now()")
    if not is_claimed:
        destination.disable()
    with capture_logs() as logs:
        async with make_worker(database, answering(AttemptResult())):
            await until_async(lambda: bool(logs))
    assert [(each["event"], each["deliveries"], each["examples"]) for each in logs] == [
        ("deliveries_expired", 3, ["acme"])
    ]
