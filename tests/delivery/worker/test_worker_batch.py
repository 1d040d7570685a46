"""One batch: its limits, its leases, and the state it leaves after each kind of failure."""

import asyncio
from collections import Counter
from typing import Any
from unittest.mock import AsyncMock

import pytest
from queueing import (
    LONG_S,
    FakeSender,
    StillClock,
    answering,
    at_once,
    batch_worker,
    blocked,
    fill,
    make_all_due,
    make_destination,
    make_worker,
    prepare_flow,
    row_of,
    run_batch,
    sql,
    stages,
    time_out_batches,
)
from structlog.contextvars import merge_contextvars
from structlog.testing import capture_logs

from fleet import as_owner
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery import schedule, worker
from postseal.delivery.destination_secrets import Targets, migrate_fingerprint
from postseal.delivery.destinations import resume
from postseal.delivery.push.http import HttpSender, PushRequest
from postseal.delivery.push.secrets import DeploymentKey
from postseal.delivery.worker import Counts
from postseal.limits import Rate
from postseal.logs import Throttle
from postseal.rules.delivery import AttemptResult, Backoff, Code
from postseal.service.worker import worker_config
from postseal.settings import Settings
from turns import record_turns
from until import until_async

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("quick_settlement")]


async def test_claims_skip_finished_index_entries_until_the_next_scan(access: Access, database: Database):
    """With an old snapshot open, each claim read the entries of all earlier deliveries."""
    destination, clock = make_destination(access, queued=100), StillClock()
    sql(access, "UPDATE queue SET due_at = now() - (100 - sequence) * interval '1 minute'")
    one = batch_worker(database, at_once(), clock=clock)
    await run_batch(one)
    fill(access, destination, 1, due_in_s=-90 * 60)  # A late commit, behind the scan position.
    await run_batch(one)
    assert row_of(access, 101)["stage"] == "fresh"
    clock.now_s += schedule.SCAN_EVERY_S
    await run_batch(one)
    assert sql(access, "SELECT state FROM settlements WHERE sequence = 101") == [("delivered",)]


async def test_waiting_for_the_tenants_turn_counts_against_no_receiver(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    destination, clock = make_destination(access, queued=6), StillClock()
    one = batch_worker(database, at_once(), clock=clock)

    def wait() -> None:
        assert [batch.timeout.when() for batch in one._running] == [None]
        clock.now_s += worker.MAX_SIGNING_S / 4

    turns = record_turns(monkeypatch, wait)
    assert await run_batch(one) == Counts(claimed=6, delivered=4, released=2)
    assert (turns, one._concurrency.quick) == (["acme"] * 4, {"acme": {destination.stream}})
    assert sql(access, "SELECT FROM attempts") == []


async def test_a_stopped_worker_claims_nothing(access: Access, database: Database):
    make_destination(access, queued=3)
    one = batch_worker(database, at_once())
    one.stop()
    assert await run_batch(one) == Counts()
    assert row_of(access, 1)["attempt"] == 0


def test_the_limit_on_a_devices_envelopes_does_not_limit_pushes():
    assert worker_config(Settings(sync_permits_per_s=1, sync_burst=100)) == worker_config(Settings())


def test_the_longest_push_and_a_slow_lookup_fit_into_a_batch():
    assert worker_config(Settings(send_timeout_s=600)).batch_timeout_s > 600 + 60


async def test_a_rate_limited_tenant_does_not_delay_the_next_tenant(access: Access, database: Database):
    acme, globex = make_destination(access, tenant="acme"), make_destination(access, tenant="globex")
    fill(access, acme, 40)
    fill(access, globex, 5)
    sender = at_once()
    one = batch_worker(database, sender, rate=Rate(0.001, 1))
    reports = [await one.run_once() for _ in range(3)]
    assert [(r.tenant, r.counts.claimed, r.counts.limited) for r in reports if r] == [
        ("acme", 16, 0),
        ("globex", 5, 0),
        ("acme", 0, 1),
    ]
    assert await one.run_once() is None
    assert stages(access, acme, globex) == {"delivered": 21, "fresh": 24}


async def test_a_claim_costs_one_rate_permit_and_returns_at_most_100(access: Access, database: Database):
    make_destination(access, queued=250)
    one = batch_worker(database, at_once(), destination_concurrency=1000)
    reports = [await one.run_once() for _ in range(3)]
    assert [report.counts.claimed for report in reports if report] == [100, 100, 50]
    assert one._limiter.granted.permits == 3


async def test_destinations_share_each_batch(access: Access, database: Database):
    destinations = [make_destination(access, f"erp-{n}") for n in range(10)]
    for destination in destinations:
        fill(access, destination, 32)
    sender = at_once()
    one = batch_worker(database, sender)
    begun: list[Counter[str]] = []
    for _ in range(4):
        sender.begun.clear()
        await one.run_once()
        begun.append(Counter(request.destination for request in sender.begun))
    assert [each.total() for each in begun] == [100, 100, 100, 20]
    assert all(most <= 16 for each in begun for most in each.values())
    assert len(begun[0] + begun[1]) == len(destinations)


async def test_first_attempts_get_half_of_a_batch_despite_a_retry_backlog(access: Access, database: Database):
    destination = make_destination(access, queued=300, stage="retry")
    fill(access, destination, 130)
    sender = at_once()
    one = batch_worker(database, sender, destination_concurrency=100)
    firsts = []
    for _ in range(4):
        sender.begun.clear()
        counts = await run_batch(one)
        firsts.append((counts.claimed, sum(request.attempt == 1 for request in sender.begun)))
    assert firsts == [(100, 50), (100, 50), (80, 30), (100, 0)]


async def test_retries_are_not_starved_by_first_attempts(access: Access, database: Database):
    destination = make_destination(access, queued=40, stage="retry")
    fill(access, destination, 40)
    sender = at_once()
    one = batch_worker(database, sender, destination_concurrency=1)
    for _ in range(20):
        await one.run_once()
    kinds = Counter(request.attempt for request in sender.begun)
    assert kinds.total() == 20
    assert min(kinds[1], kinds[2]) >= 4


async def test_one_slow_receiver_does_not_hold_up_the_settlement_of_others(access: Access, database: Database):
    slow, quick = make_destination(access, "slow"), make_destination(access, "healthy")
    fill(access, slow, 1)
    fill(access, quick, 9)
    gate = asyncio.Event()
    batch = asyncio.create_task(run_batch(batch_worker(database, blocked(gate))))
    await until_async(lambda: stages(access, quick) == {"delivered": 9})
    assert stages(access, slow) == {"leased": 1}
    gate.set()
    assert (await batch).delivered == 10


async def test_a_slow_push_renews_its_lease(access: Access, database: Database):
    make_destination(access, queued=2)
    gate, clock = asyncio.Event(), StillClock()
    sender = blocked(gate)
    one = batch_worker(database, sender, lease_s=30.0, clock=clock)
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: len(sender.begun) == 2)
    for thirds in range(1, 5):
        sql(access, "UPDATE queue SET due_at = clock_timestamp() + interval '1 s'")
        clock.now_s += 10
        await until_async(lambda thirds=thirds: one.totals.renewed == 2 * thirds)
        left = sql(access, "SELECT DISTINCT due_at > clock_timestamp() + interval '5 s' FROM queue")
        assert left == [(True,)]
    gate.set()
    assert (await batch).delivered == 2
    assert {request.attempt for request in sender.begun} == {1}


async def test_a_push_that_lost_its_lease_is_cancelled(access: Access, database: Database):
    make_destination(access, queued=2)
    sender, clock = blocked(), StillClock()
    batch = asyncio.create_task(run_batch(batch_worker(database, sender, lease_s=30.0, clock=clock)))
    await until_async(lambda: len(sender.begun) == 2)
    sql(access, "UPDATE queue SET token = gen_random_uuid(), attempt = attempt + 1")
    clock.now_s += 10
    counts = await batch
    assert (counts.claimed, counts.fenced) == (2, 2)
    await until_async(lambda: len(sender.cancelled) == 2)
    assert [row_of(access, n)["attempt"] for n in (1, 2)] == [2, 2]
    assert stages(access) == {"leased": 2}


async def test_a_push_whose_lease_ends_while_it_is_paced_is_not_sent(
    access: Access, database: Database, clock: StillClock, monkeypatch: pytest.MonkeyPatch
):
    """Regression: after a freeze, a worker sent a delivery that had been cancelled meanwhile."""

    def freeze(_flow: object, _now_s: float) -> float:
        clock.now_s += LONG_S
        return 1e-9

    make_destination(access, queued=1)
    monkeypatch.setattr("postseal.rules.flow.Flow.begin", freeze)
    assert await run_batch(batch_worker(database, sender := at_once(), clock=clock)) == Counts(claimed=1, released=1)
    assert sender.begun == []


async def test_an_expired_lease_can_be_settled_until_it_is_reclaimed(access: Access, database: Database):
    make_destination(access, queued=2)
    gate = asyncio.Event()
    sender = blocked(gate)
    batch = asyncio.create_task(run_batch(batch_worker(database, sender)))
    await until_async(lambda: len(sender.begun) == 2)
    make_all_due(access)
    with as_owner(access) as owner:  # one lease is reclaimed
        owner.execute("UPDATE queue SET token = gen_random_uuid(), attempt = 2 WHERE sequence = 2")
    gate.set()
    counts = await batch
    assert (counts.delivered, counts.fenced) == (1, 1)
    assert row_of(access, 2)["attempt"] == 2
    assert stages(access) == {"delivered": 1, "leased": 1}


async def test_expired_deliveries_do_not_hide_due_deliveries(access: Access, database: Database):
    make_destination(access, queued=150)
    sql(access, "UPDATE queue SET expires_at = clock_timestamp() - interval '1 s' WHERE sequence <= 100")
    one = batch_worker(database, at_once(), destination_concurrency=100)
    reports = [await one.run_once() for _ in range(2)]
    assert [(r.counts.ended, r.counts.delivered) for r in reports if r] == [(100, 0), (0, 50)]


async def test_a_wrong_deployment_key_costs_no_attempt(access: Access, database: Database):
    make_destination(access, queued=2, limit=1)
    sender = at_once()
    other = Targets(database, DeploymentKey(bytes(32)), lambda: 0.0)
    with capture_logs() as logs:
        for attempt in (1, 2, 3):
            assert await run_batch(batch_worker(database, sender, targets=other)) == Counts(claimed=2, released=2)
            row = row_of(access, 1)
            assert (row["attempt"], row["attempt_limit"]) == (attempt, attempt + 1)
            assert (row["code"], row["waits"]) == (Code.SECRET_UNUSABLE, True)
            make_all_due(access)
    assert sender.begun == []
    assert [entry["event"] for entry in logs] == ["secrets_not_opened", "destinations_failing"]
    assert sql(access, "SELECT 1 FROM attempts") == []
    assert await run_batch(batch_worker(database, answering(AttemptResult(Code.STATUS_5XX)))) == Counts(
        claimed=2, dead=2
    )  # the only attempt allowed


@pytest.mark.parametrize(
    ("is_replaced", "advice"), [(False, "Copy the current key"), (True, "The key file is current")]
)
async def test_the_log_does_not_ask_for_a_deployment_key_that_was_replaced(
    access: Access, database: Database, advice: str, *, is_replaced: bool
):
    """The old key may have been stolen."""
    make_destination(access, queued=1)
    key = DeploymentKey(bytes(32))
    with as_owner(access) as owner:
        migrate_fingerprint(owner, access.prefix, "os:ada", replacement=key.fingerprint if is_replaced else None)
    with capture_logs() as logs:
        await run_batch(batch_worker(database, at_once(), targets=Targets(database, key, lambda: 0.0)))
    assert logs[0]["advice"].startswith(advice)


async def test_a_wrong_deployment_key_is_logged_once_for_a_tenant(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.destination_secrets.Throttle", lambda: Throttle(86_400))
    make_destination(access, queued=1)
    [(tenant, stream)] = sql(access, "SELECT tenant, stream FROM destinations")
    targets = Targets(database, DeploymentKey(bytes(32)), lambda: 0.0)
    with capture_logs() as logs:
        for version in (1, 2):
            await targets.get(tenant, {stream: version})
    assert [entry["event"] for entry in logs] == ["secrets_not_opened"]


async def test_a_delivery_that_cannot_be_signed_waits_alone_and_costs_no_attempt(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    """The error failed the batch, which released all its deliveries without a code or a delay."""
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(86_400))
    damaged = make_destination(access, "damaged", queued=2, limit=1)
    sql(access, "UPDATE payloads SET keyid = 'canary-é'")
    others = make_destination(access, queued=3), make_destination(access, tenant="globex", queued=3)
    one = batch_worker(database, at_once())
    with capture_logs([merge_contextvars]) as logs:
        while await one.run_once():
            pass
    assert (one.totals, one.in_flight) == (Counts(claimed=8, delivered=6, released=2), 0)
    assert (stages(access, *others), stages(access, damaged).total()) == ({"delivered": 6}, 2)
    row = row_of(access, 1)
    assert (row["attempt"], row["attempt_limit"], row["code"], row["waits"]) == (1, 2, Code.SENDER_FAILED, True)
    assert [entry["event"] for entry in logs] == ["sender_failed", "destinations_failing"]
    assert "delivery" in logs[0]
    assert "canary" not in str(logs)


async def test_network_faults_cost_attempts_after_three_days(access: Access, database: Database):
    make_destination(access, queued=1, limit=1)
    unreachable = answering(AttemptResult(Code.DNS_FAILED, ours=True))
    short = answering(AttemptResult(Code.SENDER_FAILED, ours=True))
    for days, sender, expected in ((2, unreachable, "released"), (4, short, "released"), (4, unreachable, "dead")):
        sql(access, "UPDATE destination_health SET failing_since = now() - make_interval(days => %s)", [days])
        assert await run_batch(batch_worker(database, sender)) == Counts(claimed=1, **{expected: 1})
        make_all_due(access)


@pytest.mark.parametrize("lost_resumes", [0, 3])
async def test_retry_after_pauses_all_workers_until_an_operator_resumes(
    access: Access, database: Database, lost_resumes: int
):
    destination, clock = make_destination(access), StillClock()
    with as_owner(access) as owner:
        owner.execute("UPDATE destination_health SET resumes = %s", [lost_resumes])
    fill(access, destination, 1)
    answers = [AttemptResult(), AttemptResult(Code.RATE_LIMITED, 3600.0)]

    async def answer(_request: PushRequest) -> AttemptResult:
        return answers.pop()

    throttled, other = batch_worker(database, FakeSender(answer), clock=clock), batch_worker(database, at_once())
    assert await run_batch(throttled) == Counts(claimed=1, released=1)
    make_all_due(access)
    clock.now_s += 60.0
    assert (await throttled.run_once(), await other.run_once()) == (None, None)
    with as_owner(access) as owner:  # A failover can lower the counter.
        owner.execute("UPDATE destination_health SET resumes = 0")
    await database.transact(
        lambda connection: resume(connection, destination.tenant, [destination.stream]), tenant=None
    )
    clock.now_s += 62.0
    assert await run_batch(throttled) == Counts(claimed=1, delivered=1)


async def test_frequent_503s_cost_no_attempts(access: Access, database: Database):
    """Behind `limit_req` of nginx, deliveries with few attempts became dead letters."""
    make_destination(access, queued=1, limit=2)
    clock = StillClock()
    one = batch_worker(database, answering(AttemptResult(Code.STATUS_5XX, status=503)), clock=clock)
    flow = await prepare_flow(one._concurrency, database)
    for earlier in (AttemptResult(Code.STATUS_5XX, status=503),) * 2 + (AttemptResult(),):
        flow.record(earlier, began_s=clock.now_s, now_s=clock.now_s)
        clock.now_s += 1.5
    for _ in range(4):
        assert await run_batch(one) == Counts(claimed=1, retried=1)
        make_all_due(access)
        clock.now_s += 1.5
    assert sql(access, "SELECT attempt, attempt_limit, schedule_attempt FROM queue") == [(4, 6, 0)]


async def test_the_attempt_limit_applies_while_every_response_is_503(access: Access, database: Database):
    """An outage counted as a rate limit, so the delivery outlived its limit by three days."""
    make_destination(access, queued=1, limit=3)
    clock = StillClock()
    one = batch_worker(database, answering(AttemptResult(Code.STATUS_5XX, status=503)), clock=clock)
    for expected in (Counts(claimed=1, retried=1), Counts(claimed=1, retried=1), Counts(claimed=1, dead=1)):
        assert await run_batch(one) == expected
        make_all_due(access)
        clock.now_s += 1.5


async def test_the_circuit_breaker_probes_with_the_newest_delivery(access: Access, database: Database):
    make_destination(access, queued=100)
    clock = StillClock()
    sql(access, "UPDATE queue SET due_at = now() - (100 - sequence) * interval '1 minute'")
    one = batch_worker(database, answering(AttemptResult(Code.STATUS_4XX, status=403)), clock=clock)
    flow = await prepare_flow(one._concurrency, database)
    while not flow.is_probing:
        await run_batch(one)
    sql(access, "UPDATE queue SET due_at = now() WHERE stage = 'retry'")
    assert await one.run_once() is None
    clock.now_s += 1.5
    assert await run_batch(one) == Counts(claimed=1, retried=1)
    assert row_of(access, 100)["attempt"] == 1


@pytest.mark.parametrize(
    ("good", "retried", "probes"),
    [(range(16, 116), 0, 5), (range(1, 11), 10, 100)],
    ids=["in the middle", "retries"],
)
async def test_probes_find_the_payloads_that_do_not_hang_the_receiver(
    access: Access, database: Database, good: range, retried: int, probes: int
):
    """Probes took only the oldest or the newest delivery, so hanging payloads at both ends blocked all others."""
    destination, clock = make_destination(access, queued=retried, stage="retry"), StillClock()
    fill(access, destination, 130 - retried)
    sql(access, "UPDATE queue SET due_at = '2020-01-01'::timestamptz + sequence * interval '1 us'")  # One batch.
    good_ids = {row[0] for row in sql(access, "SELECT delivery FROM payloads WHERE sequence = ANY (%s)", [list(good)])}

    async def answer(request: PushRequest) -> AttemptResult:
        return AttemptResult(None if request.delivery in good_ids else Code.SEND_TIMEOUT)

    one = batch_worker(database, FakeSender(answer), clock=clock)
    flow = await prepare_flow(one._concurrency, database)
    flow.record(AttemptResult(Code.SEND_TIMEOUT), began_s=clock.now_s - 15, now_s=clock.now_s)
    for _ in range(probes):
        clock.now_s += 15
        counts = await run_batch(one)
        assert counts.claimed == 1
        if counts.delivered:
            break
    assert stages(access)["delivered"] == 1


async def test_retries_that_hang_leave_half_of_the_concurrency_to_first_attempts(access: Access, database: Database):
    """Each claim gave half of the free permits to retries, so hanging retries soon had every permit."""
    fill(access, make_destination(access, queued=30, stage="retry"), 100)

    async def answer(request: PushRequest) -> AttemptResult:
        if request.attempt > 1:
            await asyncio.Event().wait()
        return AttemptResult()

    sender = FakeSender(answer)
    async with make_worker(database, sender, stop_grace_s=0.0):
        await until_async(lambda: len(sender.ended) == 100)


async def test_a_delivery_is_retried_until_its_attempt_limit(access: Access, database: Database):
    make_destination(access, queued=1, limit=3)
    sender = answering(AttemptResult(Code.STATUS_5XX, status=502))
    for attempt in (1, 2):
        assert await run_batch(batch_worker(database, sender)) == Counts(claimed=1, retried=1)
        assert row_of(access, 1) == {
            "stage": "retry",
            "attempt": attempt,
            "attempt_limit": 3,
            "code": Code.STATUS_5XX,
            "waits": True,
        }
        make_all_due(access)
    assert await run_batch(batch_worker(database, sender)) == Counts(claimed=1, dead=1)
    assert stages(access) == {"dead": 1}
    assert sql(access, "SELECT attempt, code, status FROM attempts ORDER BY attempt") == [
        (n, Code.STATUS_5XX, 502) for n in (1, 2, 3)
    ]


async def test_a_failure_after_a_redrive_gets_the_first_delay(access: Access, database: Database):
    make_destination(access, queued=1, limit=100)
    sql(access, "UPDATE queue SET stage = 'retry', attempt = 20, schedule_attempt = 20")
    await run_batch(batch_worker(database, answering(AttemptResult(Code.STATUS_5XX)), backoff=Backoff()))
    assert sql(access, "SELECT attempt, due_at < now() + interval '5 minutes' FROM queue") == [(21, True)]


@pytest.mark.parametrize("case", ["disabled", "first failure", "first 410", "fenced", "recovered"])
async def test_only_three_days_of_410_disable_a_destination(access: Access, database: Database, case: str):
    async def answer(_request: PushRequest) -> AttemptResult:
        if case == "fenced":
            sql(access, "UPDATE queue SET token = gen_random_uuid()")
        return AttemptResult(None if case == "recovered" and sender.ended else Code.GONE)

    make_destination(access, queued=2)
    if case != "first failure":
        fail_for_days(access)
    if case != "first 410":
        sql(
            access,
            "INSERT INTO attempts (tenant, stream, sequence, attempt, code, ended_at)"
            " SELECT tenant, stream, sequence, 1, 'status_410', now() - interval '1 hour' FROM queue;"
            "UPDATE queue SET stage = 'retry', attempt = 1",
        )
    sender = FakeSender(answer)
    with capture_logs() as logs:
        await run_batch(batch_worker(database, sender))
    assert sql(access, "SELECT disabled_reason FROM destinations") == [("gone" if case == "disabled" else None,)]
    assert ("destinations_disabled" in str(logs)) == (case == "disabled")


def fail_for_days(access: Access) -> None:
    sql(access, "UPDATE destination_health SET failing_since = now() - interval '3 days', last_failure_at = now()")


@pytest.mark.parametrize("raises", [True, False])
async def test_a_faulty_sender_is_logged_without_its_message_and_retried(
    access: Access, database: Database, raises: bool, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(86_400))
    make_destination(access, queued=2)

    async def fail(_request: PushRequest) -> Any:
        if raises:
            raise ValueError("canary-secret")

    with capture_logs() as logs:
        assert await run_batch(batch_worker(database, FakeSender(fail))) == Counts(claimed=2, retried=2)
    assert row_of(access, 1)["code"] == Code.SENDER_FAILED
    assert [entry["event"] for entry in logs] == ["sender_failed", "destinations_failing"]
    assert "canary" not in str(logs)


async def test_a_batch_timeout_cancels_pushes_and_settles_everything(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "SETTLE_EVERY_S", 60.0)  # No settlement is running when the batch times out.
    slow, quick = make_destination(access, "slow"), make_destination(access, "healthy")
    fill(access, slow, 3)
    fill(access, quick, 3)
    sender = blocked()
    one = batch_worker(database, sender)
    batch = asyncio.create_task(run_batch(one))
    await until_async(lambda: (len(sender.begun), len(sender.ended)) == (6, 3))
    time_out_batches(one)
    with pytest.raises(TimeoutError):
        await batch
    assert one.totals == Counts(claimed=6, delivered=3, retried=3)
    assert len(sender.cancelled) == 3
    assert stages(access, slow, quick) == {"delivered": 3, "retry": 3}
    assert one.in_flight == 0


async def test_batch_timeouts_are_logged_once_for_a_tenant(database: Database, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(86_400))
    one = batch_worker(database, at_once())
    monkeypatch.setattr(one, "_run_batch", AsyncMock(side_effect=TimeoutError))
    with capture_logs() as logs:
        for tenant in ("acme", "acme", "globex"):
            await one._run_in_background([schedule.Due(tenant, 1, fresh_due=True, retries_due=False)])
    assert [(entry["event"], entry["tenant"]) for entry in logs] == [
        ("batch_timed_out", "acme"),
        ("batch_timed_out", "globex"),
    ]


async def test_the_batch_timeout_also_covers_the_claim(access: Access, database: Database):
    make_destination(access, queued=3)
    one = batch_worker(database, blocked(), batch_timeout_s=0.001)
    with pytest.raises(TimeoutError):
        await one.run_once()
    assert one.in_flight == 0


async def test_a_sender_that_ignores_cancellation_does_not_block_the_batch(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(worker, "CANCEL_TIMEOUT_S", 0.05)
    make_destination(access, queued=1)
    gate, begun = asyncio.Event(), asyncio.Event()

    async def deaf(_request: PushRequest) -> AttemptResult:
        begun.set()
        while not gate.is_set():
            try:
                await gate.wait()
            except asyncio.CancelledError:
                continue
        return AttemptResult()

    one = batch_worker(database, FakeSender(deaf))
    batch = asyncio.create_task(run_batch(one))
    await begun.wait()
    time_out_batches(one)
    with pytest.raises(TimeoutError):
        await batch
    assert one.totals == Counts(claimed=1, left=1)
    assert stages(access) == {"leased": 1}
    assert one.in_flight == 1
    gate.set()
    await until_async(lambda: one.in_flight == 0)


@pytest.mark.parametrize(("code", "limit"), [(Code.GONE, 3), (Code.RATE_LIMITED, 1)])
async def test_days_without_attempts_are_not_days_of_failure(
    access: Access, database: Database, code: Code, limit: int
):
    """After one old failure, a 410 disabled the destination and a 429 cost an attempt."""
    make_destination(access, queued=1, limit=limit)
    sql(access, "UPDATE destination_health SET failing_since = now() - interval '5 days'")
    sql(access, "UPDATE destination_health SET last_failure_at = failing_since")
    for sender in (answering(AttemptResult(code)), answering(AttemptResult(code)), at_once()):
        await batch_worker(database, sender).run_once()
        make_all_due(access)
        sql(access, "UPDATE destination_health SET paused_until = NULL")
    assert stages(access) == {"delivered": 1}


@pytest.mark.parametrize("url", ["https://127.0.0.1:9/", "http://127.0.0.1:9/"])
async def test_a_refused_address_is_our_fault_for_three_days(access: Access, database: Database, url: str):
    """A missing `allowed_cidrs` or `allow_http` made dead letters at once."""
    make_destination(access, url=url, queued=1, limit=1)
    async with HttpSender() as sender:
        for expected in (Counts(claimed=1, released=1), Counts(claimed=1, dead=1)):
            assert await run_batch(batch_worker(database, sender)) == expected
            fail_for_days(access)
            make_all_due(access)


async def test_workers_share_one_limit_while_every_push_times_out(access: Access, database: Database):
    destination, clock = make_destination(access, queued=1), StillClock()
    answers = [(0.1, AttemptResult())] * 100 + [(15.0, AttemptResult(Code.SEND_TIMEOUT)), (0.75, AttemptResult())]

    async def answer(_request: PushRequest) -> AttemptResult:
        duration_s, result = answers.pop()
        clock.now_s += duration_s
        return result

    async def push(count: int) -> int:
        fill(access, destination, count)
        clock.now_s += 100
        return (await run_batch(limited)).claimed

    limited = batch_worker(database, FakeSender(answer), clock=clock)
    assert (await push(0), await push(1)) == (1, 1)
    fill(access, destination, 9, due_in_s=600)
    sql(access, "UPDATE queue SET stage = 'leased', token = gen_random_uuid() WHERE stage = 'fresh'")
    sql(access, "UPDATE queue SET due_at = now() + interval '1 day'")
    assert await push(16) == 10 - 9
    assert await push(0) > 1


async def test_concurrent_batches_of_one_worker_keep_to_the_shared_limit(access: Access, database: Database):
    """Regression: both counted no lease, so a slow receiver got two requests at a time and never caught up."""
    destination, clock = make_destination(access, queued=1), StillClock()
    worker = batch_worker(database, answering(AttemptResult(Code.SEND_TIMEOUT)), clock=clock)
    await run_batch(worker)
    fill(access, destination, 5)
    clock.now_s += 2
    assert worker._concurrency.acquire(destination.tenant, [destination.stream], 1)  # Its claim has not committed yet.
    assert (await run_batch(worker)).claimed == 0


async def test_a_new_worker_starts_with_a_few_requests(
    access: Access, database: Database, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.rules.flow.INITIAL_CONCURRENCY", 4)
    make_destination(access, queued=100)
    worker = batch_worker(database, at_once(), destination_concurrency=16)
    assert [(await run_batch(worker)).claimed for _ in range(3)] == [4, 8, 16]


@pytest.mark.parametrize("healthy", [3, 101], ids=["newer ones hang", "older ones hang"])
async def test_hanging_payloads_do_not_keep_another_delivery_waiting(access: Access, database: Database, healthy: int):
    """The worker took their timeouts for overload, and sent them one at a time before any other delivery."""
    make_destination(access, queued=101)
    sql(access, "UPDATE queue SET due_at = now() - (200 - sequence) * interval '1 second'")
    [(delivery,)], clock = sql(access, "SELECT delivery FROM payloads WHERE sequence = %s", [healthy]), StillClock()

    async def answer(request: PushRequest) -> AttemptResult:
        clock.now_s += 15
        return AttemptResult(None if request.delivery == delivery else Code.SEND_TIMEOUT)

    worker = batch_worker(database, FakeSender(answer), clock=clock, destination_concurrency=2)
    for _ in range(8):
        await run_batch(worker)
        clock.now_s += 1.5
    assert worker.totals.delivered == 1
