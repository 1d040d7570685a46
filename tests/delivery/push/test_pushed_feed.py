"""A webhook gets every event of its subscription in order, whatever the receiver and the pushers do."""

import asyncio
import itertools
import math
import os
import re
import sys
import time
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import ANY, Mock
from uuid import uuid4

import pytest
from msgspec.structs import replace
from psycopg_pool import ConnectionPool
from pushing import Project, ids, positions
from receivers import NO_CONTENT, Receiver, delayed, hang, receiving, response
from standardwebhooks import Webhook
from structlog.testing import capture_logs

from fleet import as_owner, enrol
from outgoing import audited
from postseal.database.pool import Connection, Database
from postseal.errors import AdminError, Refused, Unavailable
from postseal.feed import pusher, subscriptions, webhooks
from postseal.feed.events import FeedReader
from postseal.feed.pusher import Pusher
from postseal.fleet import alert_rules
from postseal.registry.operation import Operator
from postseal.rules.delivery import AttemptResult, Code
from postseal.service.backlog import read_lag
from postseal.service.worker import composed_worker, running_worker
from turns import record_turns
from until import LoopClock, until_async, waits_for_lock

pytestmark = pytest.mark.anyio

WAITS_FOR_LOCK = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


async def test_the_documented_receiver_gets_ordered_batches_under_both_secrets(project: Project):
    page, example = (Path(__file__).parents[3] / "docs/webhooks.md").read_text(), dict[str, Any]()
    exec(re.findall("```python(.*?)```", page, re.DOTALL)[0], example)  # noqa: S102
    async with receiving(NO_CONTENT) as receiver:
        old = await project.create(receiver, max_items=2)
        [new] = (await project.run(webhooks.rotate_webhook_secret)).secrets
        await asyncio.gather(project.drain(), project.drain(), project.drain())
    assert positions(receiver) == [[1, 2], [3]]
    conninfo = f"{project.access.owner} options='-c search_path=postseal'"
    with as_owner(project.access) as db, ConnectionPool(conninfo, min_size=1) as pool:
        db.execute("CREATE TABLE events (device text, event_id text, kind text, PRIMARY KEY (device, event_id))")
        for request in receiver.requests:
            assert request.headers["content-type"] == "application/json"
            for secret in (old, new.receiver):
                example["receive"](request.headers, request.body, secret, pool)
        assert db.execute("SELECT kind FROM events").fetchall() == [("heartbeat",)] * 3


@pytest.mark.parametrize("overlap_s", [0, 3600, None])
async def test_the_next_batch_has_the_new_secret(project: Project, overlap_s: int | None):
    """After a rotation, only the cached secret signed for five more seconds."""
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        await project.drain()
        if overlap_s is None:
            await project.run(webhooks.delete_webhook)
            secret = await project.create(receiver)
        else:
            secret = (await project.run(webhooks.rotate_webhook_secret, overlap_s=overlap_s)).secrets[0].receiver
        await project.send(4)
        await project.drain()
    request = receiver.requests[-1]
    Webhook(secret).verify(request.body, request.headers)
    assert len(request.headers["webhook-signature"].split()) == (2 if overlap_s else 1)


async def test_waiting_for_the_tenants_turn_counts_against_no_webhook(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        await project.run(webhooks.rotate_webhook_secret)
        turns = record_turns(monkeypatch)
        monkeypatch.setattr(pusher, "time", SimpleNamespace(time=time.time, monotonic=lambda: 60 * len(turns)))
        assert await project.pusher.once() == 1
        assert turns == [project.device.tenant] * 3  # before the encoding and each signature
    assert (positions(receiver), project.pusher.totals) == ([[1, 2, 3]], {"delivered": 1})
    with as_owner(project.access) as owner:
        assert owner.execute("SELECT slowness FROM webhooks").fetchall() == [(0,)]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize("does_signing_end", [True, False])
async def test_signing_that_uses_up_the_lease_is_a_failure_and_shrinks_the_batch(
    project: Project, monkeypatch: pytest.MonkeyPatch, does_signing_end: bool
):
    """The pusher released the lease and started again, and the webhook showed as healthy."""
    clock, sign = LoopClock(monkeypatch), Pusher._sign

    async def sign_slowly(self: Pusher, lease: pusher.WebhookLease, items: list[Any]) -> Any:
        request = await sign(self, lease, items)
        if len(items) > 1:
            clock.advance(101)  # Less than `send_timeout_s` of the lease is left.
            if not does_signing_end:
                await asyncio.Event().wait()
        return request

    monkeypatch.setattr(Pusher, "_sign", sign_slowly)
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        for failures in (1, 2, 3):
            await project.pusher.once()
            status = await project.status()
            assert (status.failures, status.last_code) == (failures, "sender_failed")
            assert status.failing_since_ms
            project.pass_time(10)
        await project.pusher.once()
    assert (positions(receiver), (await project.status()).failing_since_ms) == ([[1]], None)


async def test_failing_does_not_begin_in_the_future_after_the_clock_was_set_back(project: Project):
    async with receiving(response(500)) as receiver:
        await project.create(receiver)
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET failing_since = now() + '2 days'")
        await project.pusher.once()
    assert 0 < ((await project.status()).failing_since_ms or 0) <= time.time() * 1000


async def test_an_event_that_a_failover_loses_during_the_read_is_neither_skipped_nor_a_failure(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the ranges came from the old primary, the events from the new one, and AttributeError followed."""
    load_events = FeedReader._load_events

    async def load_after_failover(self: FeedReader, wanted: list[Any]) -> Any:
        with as_owner(project.access) as owner:
            owner.execute("UPDATE identities SET sequence = 9 WHERE sequence = 3")
            try:
                return await load_events(self, wanted)
            finally:
                owner.execute("UPDATE identities SET sequence = 3 WHERE sequence = 9")

    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        with monkeypatch.context() as patch, capture_logs() as logs:
            patch.setattr(FeedReader, "_load_events", load_after_failover)
            await project.pusher.once()
        status = await project.status()
        assert ([line["error"] for line in logs], status.failures, status.failing_since_ms) == (
            ["Unavailable"],
            0,
            None,
        )
        project.pass_time(1000)
        await project.pusher.once()
    assert positions(receiver) == [[1, 2, 3]]


@pytest.mark.parametrize("step", ["FeedReader.read", "Targets.get"])
async def test_database_faults_cost_no_attempts_and_show_as_failing_if_they_repeat(
    project: Project, monkeypatch: pytest.MonkeyPatch, step: str
):
    """Regression: the backoff grew and the batch shrank. An earlier fix hid a fault that never ended."""
    monkeypatch.setattr(pusher, "BACKOFF", replace(pusher.BACKOFF, base_s=1000, cap_s=100_000))
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        with monkeypatch.context() as patch:
            patch.setattr(f"postseal.feed.pusher.{step}", Mock(side_effect=Unavailable()))
            for earlier in range(pusher.HALVING_FAILURES + 1):
                assert [await project.pusher.once(), await project.pusher.once()] == [1, 0]
                status = await project.status()
                assert (status.failures, status.last_code) == (0, "sender_failed")
                assert bool(status.failing_since_ms) == bool(earlier)
                project.pass_time(1000)
        await project.pusher.once()
    assert (positions(receiver), (await project.status()).failing_since_ms) == ([[1, 2, 3]], None)


async def test_cloudevents_of_one_device(project: Project):
    project.device = enrol(project.access, "wanted")
    async with receiving(NO_CONTENT) as receiver:
        secret = await project.create(receiver, format="cloudevents", device="wanted", envelopes=True)
        await project.drain()
        assert (await project.status()).position == 3
        await project.send(1)
        await project.drain()
    [request] = receiver.requests
    [event] = Webhook(secret).verify(request.body, request.headers)
    assert request.headers["content-type"] == "application/cloudevents-batch+json"
    assert (event["specversion"], event["position"], "envelope" in event) == ("1.0", "4", True)


@pytest.mark.parametrize(("max_items", "status", "position"), [(1, 500, 1), (1, 429, None), (3, 500, None)])
async def test_the_list_names_a_failed_position_only_if_that_item_may_be_the_cause(
    project: Project, max_items: int, status: int, position: int | None
):
    """Operators had to guess it from the cursor, and skipped a healthy event after a 429 or a late failure."""
    async with receiving(response(status)) as receiver:
        await project.create(receiver, max_items=max_items)
        await project.pusher.once()
    assert (await project.status()).failed_position == position
    with as_owner(project.access) as owner:
        owner.execute("UPDATE subscription_cursors SET reader = gen_random_uuid()")  # As a seek does.
    assert (await project.status()).failed_position is None


async def test_a_receiver_that_fails_for_an_hour_misses_nothing(project: Project):
    async with receiving(*[response(500), response(410), response(404)] * 8, NO_CONTENT) as receiver:
        await project.create(receiver)
        delays: list[float] = []
        for attempt in range(24):
            assert await project.pusher.once() == 1
            await project.send(4 + attempt)
            with as_owner(project.access) as owner:
                [(delay,)] = owner.execute("SELECT retry_at - claimed_at FROM webhooks")
            delays.append(delay.total_seconds())
            project.pass_time(delays[-1])
        assert delays[0] < 100 < delays[-1] < 400
        assert sum(delays) > 3600
        status = await project.status()
        assert (status.lag, status.failures, status.last_code, status.last_status) == (27, 24, "status_4xx", 404)
        assert (await project.service.ingest.transact(read_lag, tenant=None))["failing_webhooks"] == 1
        await project.drain()
    assert positions(receiver)[:25] == [[1, 2, 3]] * 3 + [[1]] * 22
    assert list(itertools.chain(*positions(receiver)[24:])) == list(range(1, 28))
    status = await project.status()
    assert (len(ids(receiver)), status.lag, status.failing_since_ms) == (8, 0, None)
    assert project.pusher.totals == {"failed": 24, "delivered": 7}


async def test_retry_after_holds_until_it_passes_or_an_operator_acts(project: Project):
    async with receiving(response(429, "Retry-After: 2000")) as receiver:
        await project.create(receiver)
        for seconds, pushed in ((0, 1), (1000, 0), (1000, 1), (-86_400, 1), (0, 0)):
            project.pass_time(seconds)
            assert await project.pusher.once() == pushed
        await project.run(webhooks.send_webhook_now)
        assert await project.pusher.once() == 1
        await project.run(subscriptions.seek_subscription, position=1)
        project.pass_time(2000)
        await project.drain()
    assert positions(receiver)[-1] == [2, 3]
    assert audited(project.access)[-1][:2] == ("ada", "subscription.seek")


async def test_send_now_for_all_retries_only_the_failing_webhooks_in_scope(project: Project):
    def send_all(tenant: str | None, projects: list[str] | None = None) -> Any:
        operator = Operator(project.service.admin, project.service.settings, "ada", tenant, projects)
        return webhooks.send_all_webhooks_now(operator, webhooks.FailingWebhooks())

    async with receiving(response(429, "Retry-After: 2000")) as receiver:
        await project.create(receiver)
        assert (await send_all(None)).due_now == 0
        for scope in ([None], [project.device.tenant, ["apollo"]]):
            assert await project.pusher.once() == 1
            assert (await send_all(project.device.tenant, ["zeus"])).due_now == 0
            assert await project.pusher.once() == 0
            assert (await send_all(*scope)).due_now == 1
        assert await project.pusher.once() == 1
        with as_owner(project.access) as owner:  # As during a retry, whose claim has cleared the time.
            owner.execute("UPDATE webhooks SET retry_at = NULL, failures = 12")
        assert ((await send_all(None)).due_now, (await project.status()).failures) == (1, 0)
    assert audited(project.access)[-1][:2] == ("ada", "webhook.send-now")


async def test_a_change_that_keeps_the_url_keeps_the_pause(project: Project):
    """A tool that applied its configuration every minute overrode the receiver's Retry-After."""
    async with receiving(response(429, "Retry-After: 2000")) as receiver:
        await project.create(receiver)
        assert await project.pusher.once() == 1
        webhook = await project.status()
        await project.run(webhooks.change_webhook, url=webhook.url, max_items=webhook.max_items)
        with as_owner(project.access) as owner:
            query = "SELECT detail -> 'newUrl' FROM audit_events WHERE action = 'webhook.change'"
            assert owner.execute(query).fetchall() == [(False,)]
        assert await project.pusher.once() == 0
        await project.run(webhooks.change_webhook, url=webhook.url, max_items=1)
        assert await project.pusher.once() == 0
        assert (await project.status()).batch_items == 1


@pytest.mark.parametrize("has_new_url", [False, True])
async def test_send_now_and_a_new_url_restart_the_backoff(project: Project, has_new_url: bool):
    async with receiving(response(502)) as receiver:
        await project.create(receiver)
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET failures = 20")
        if has_new_url:
            await project.run(webhooks.change_webhook, url=(await project.status()).url + "new")
        else:
            await project.run(webhooks.send_webhook_now)
        assert await project.pusher.once() == 1
        project.pass_time(1)
        assert await project.pusher.once() == 1


@pytest.mark.parametrize("start", ["now", "start", 2])
async def test_an_existing_subscription_refuses_a_start_position(project: Project, start: object):
    """The position was ignored, so `--after now` pushed the backlog of a deleted webhook."""
    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver, start=1)
        await project.run(webhooks.delete_webhook)
        with pytest.raises(AdminError, match=r"at position 1.*subscription seek"):
            await project.create(receiver, start=start)
        await project.create(receiver)
        await project.drain()
    assert positions(receiver) == [[2, 3]]


async def test_a_receiver_that_only_throttles_is_failing_after_eight_attempts(project: Project):
    async with receiving(NO_CONTENT, response(429, "Retry-After: 1")) as receiver:
        await project.create(receiver)
        await project.pusher.once()
        await project.send(4, 5, 6, 7)
        for attempt in range(1, 9):
            project.pass_time(64)
            assert await project.pusher.once() == 1
            assert bool((await project.status()).failing_since_ms) == (attempt == 8)
    with as_owner(project.access) as owner:
        assert owner.execute(alert_rules.WEBHOOK_FAILS, {"tenant": "acme"}).rowcount == 1


@pytest.mark.parametrize(("pause_s", "alerts"), [(60, 0), (3600, 1)])
async def test_a_long_pause_after_a_success_raises_the_alert(project: Project, pause_s: int, alerts: int):
    """Only an attempt marked the webhook as failing, and no attempt happens during the pause."""
    async with receiving(NO_CONTENT, response(429, f"Retry-After: {pause_s}")) as receiver:
        await project.create(receiver, max_items=1)
        await project.drain()
    with as_owner(project.access) as owner:
        assert owner.execute(alert_rules.WEBHOOK_FAILS, {"tenant": "acme"}).rowcount == alerts


async def test_another_pusher_repeats_the_batch_of_a_killed_process(project: Project, tmp_path: Path):
    settings = {"DATABASE_URL": project.access.owner, "ROLES_FILE": project.access.passfile, "DATA_DIR": tmp_path}
    settings |= {"ALLOWED_CIDRS": "127.0.0.0/8", "ALLOW_HTTP": "true", "SEND_TIMEOUT_S": 50}
    settings |= {"DEPLOYMENT_KEY_FILE": tmp_path / "deployment.key"}
    environment = os.environ | {f"POSTSEAL_{name}": str(value) for name, value in settings.items()}
    async with receiving(hang, NO_CONTENT) as receiver:
        await project.create(receiver)
        program = Path(sys.executable).with_name("postseal")
        process = await asyncio.create_subprocess_exec(program, "worker", env=environment)
        try:
            await until_async(lambda: bool(receiver.requests))
        finally:
            process.kill()
            await process.wait()
        await project.send(4)
        assert await project.pusher.once() == 0
        project.pass_time(200)
        await project.drain()
    assert (positions(receiver), len(ids(receiver))) == ([[1, 2, 3], [1, 2, 3], [4]], 2)


async def test_a_pusher_that_lost_its_lease_changes_nothing(project: Project):
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    transact = partial(project.service.delivery.transact, tenant=None)
    [due] = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    lost = await transact(partial(pusher.claim, webhook=due, lease_s=0, token=uuid4()))
    assert lost
    assert await transact(partial(pusher.claim, webhook=due, lease_s=600, token=uuid4()))
    before = await project.status()
    for result in (AttemptResult(), AttemptResult(Code.STATUS_5XX), AttemptResult(Code.STATUS_4XX, status=413)):
        await transact(partial(pusher.settle, lease=lost, result=result, items=3, reached=3))
        assert (await project.status(), await project.pusher.once()) == (before, 0)


async def test_a_batch_in_flight_does_not_undo_a_seek(project: Project):
    respond = asyncio.Event()
    async with receiving(delayed(b"", respond, NO_CONTENT)) as receiver:
        await project.create(receiver, start=2)
        draining = asyncio.create_task(project.drain())
        await until_async(lambda: bool(receiver.requests))
        await project.run(subscriptions.seek_subscription, position="start")
        assert await project.pusher.once() == 0
        respond.set()
        await draining
    assert positions(receiver) == [[3], [1, 2, 3]]


async def test_a_consumer_cannot_move_the_cursor_of_a_webhook(project: Project):
    partition = subscriptions.Partition("acme", "apollo", "billing")
    claim = partial(subscriptions.claim, partition=partition)
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    for work in (claim, partial(subscriptions.acknowledge, partition=partition, reader=None, position=3)):
        with pytest.raises(Refused):
            await project.service.reads.transact(work, tenant=None)
    await project.run(webhooks.delete_webhook)
    assert (await project.service.reads.transact(claim, tenant=None)).position == 0
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    await project.run(subscriptions.delete_subscription)
    with as_owner(project.access) as owner:
        assert not owner.execute("SELECT FROM destination_secrets").rowcount


async def test_addresses_are_vetted(project: Project):
    with pytest.raises(AdminError):
        await project.create(Receiver(url="file:///etc/passwd"))
    strict = replace(project.service.settings, allowed_cidrs=())
    async with receiving(NO_CONTENT) as receiver, composed_worker(strict, project.access) as delivery:
        await project.create(receiver)
        await delivery.once()
    assert (receiver.connections, (await project.status()).last_code) == (0, "address_refused")


async def test_a_retry_that_was_scheduled_during_a_clock_jump_is_due(project: Project):
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    assert await project.pusher.once() == 1
    for wait, due in (("1 hour", 0), ("30 days", 1)):
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET retry_at = now() + %s::interval", [wait])
        assert await project.pusher.once() == due


@pytest.mark.parametrize(
    ("claimed_in", "ends_in", "due"), [("0", "1 hour", 0), ("30 min", "31 min", 1), ("0", "900 years", 1)]
)
async def test_an_impossible_lease_does_not_stop_a_webhook(project: Project, claimed_in: str, ends_in: str, due: int):
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    with as_owner(project.access) as owner:
        owner.execute(
            "UPDATE webhooks"
            " SET token = gen_random_uuid(), claimed_at = now() + %s::interval, leased_until = now() + %s::interval",
            [claimed_in, ends_in],
        )
    assert await project.pusher.once() == due


@pytest.mark.parametrize("is_committed", [False, True])
async def test_a_result_is_recorded_once_despite_a_database_error(
    project: Project, monkeypatch: pytest.MonkeyPatch, is_committed: bool
):
    """After a restart of the database, the webhook waited until its lease expired."""
    transact, settlements = Database.transact, itertools.count()

    async def fail_every_other_settlement(database: Database, work: Any, **options: Any) -> Any:
        if getattr(work, "func", None) is not pusher.settle or next(settlements) % 2:
            return await transact(database, work, **options)
        if is_committed:
            await transact(database, work, **options)
        raise Unavailable("a fault")

    monkeypatch.setattr(Database, "transact", fail_every_other_settlement)
    async with receiving(response(500), NO_CONTENT) as receiver:
        await project.create(receiver)
        await project.pusher.once()
        assert (await project.status()).failures == 1
        project.pass_time(10)
        await project.drain()
    assert (len(receiver.requests), (await project.status()).position) == (2, 3)


async def test_retry_after_is_recorded_after_an_outage_that_outlasts_the_lease(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    transact, settlements, clock = Database.transact, itertools.count(), LoopClock(monkeypatch)

    async def fail_the_first_settlement(database: Database, work: Any, **options: Any) -> Any:
        if getattr(work, "func", None) is not pusher.settle or next(settlements):
            return await transact(database, work, **options)
        clock.advance(project.pusher._lease_s + 1)
        project.pass_time(project.pusher._lease_s + 1)
        raise Unavailable("a fault")

    monkeypatch.setattr(Database, "transact", fail_the_first_settlement)
    async with receiving(response(429, "Retry-After: 3600")) as receiver:
        await project.create(receiver)
        assert [await project.pusher.once() for _ in range(2)] == [1, 0]


async def test_a_claim_with_a_lost_response_is_released(project: Project, monkeypatch: pytest.MonkeyPatch):
    """After a restart of the database, the webhook waited until its lease expired."""
    transact, calls = Database.transact, itertools.count()

    async def fail_after_the_claim(database: Database, work: Any, **options: Any) -> Any:
        number = next(calls) if options["tenant"] else None
        result = None if number == 1 else await transact(database, work, **options)
        if number in (0, 1):
            raise Unavailable("a fault")
        return result

    async with receiving(NO_CONTENT) as receiver:
        await project.create(receiver)
        monkeypatch.setattr(Database, "transact", fail_after_the_claim)
        with pytest.raises(Unavailable):
            await project.pusher.once()
        monkeypatch.setattr(Database, "transact", transact)
        await project.drain()
    assert (positions(receiver), (await project.status()).failures) == ([[1, 2, 3]], 0)


@pytest.mark.parametrize("is_own", [True, False])
async def test_a_release_waits_for_a_claim_that_is_still_committing(project: Project, is_own: bool):
    """While the claim waited for a synchronous standby, the release missed it. The webhook stalled for a minute."""
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    database, token = project.pusher._database, uuid4()
    [webhook] = await database.exchange(pusher.find_due, tenant=None)
    release = partial(pusher.release, webhook=webhook, token=token if is_own else uuid4())
    with as_owner(project.access) as claiming, as_owner(project.access) as owner:
        with claiming.transaction():
            claiming.execute(pusher.CLAIM, webhook._asdict() | {"lease_s": 600, "token": token})
            releasing = asyncio.create_task(project.pusher._end_lease(release, webhook.tenant, math.inf))
            blocked = "SELECT FROM pg_locks WHERE %s = ANY (pg_blocking_pids(pid))"
            await until_async(
                lambda: releasing.done() or owner.execute(blocked, [claiming.info.backend_pid]).rowcount > 0
            )
        await releasing
    assert await database.exchange(pusher.find_due, tenant=None) == [webhook] * is_own


async def test_a_stopping_pusher_releases_its_lease(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Each restart delayed the webhook by a minute."""
    monkeypatch.setattr(pusher, "RELEASE_TIMEOUT_S", 30.0, raising=False)
    async with receiving(hang, NO_CONTENT) as receiver:
        await project.create(receiver)
        async with running_worker(project.service.settings, project.access):
            await until_async(lambda: bool(receiver.requests))
        await project.drain()
    assert (positions(receiver), len(ids(receiver))) == ([[1, 2, 3]] * 2, 1)


async def test_failure_and_recovery_are_logged_once_and_throttling_is_no_failure(project: Project):
    async with receiving(response(500), response(500), NO_CONTENT, response(429)) as receiver:
        await project.create(receiver, max_items=1)
        with capture_logs() as logged:
            for _ in range(4):
                project.pass_time(10)
                await project.pusher.once()
    assert [(line["event"], line["examples"], line.get("codes")) for line in logged if "examples" in line] == [
        ("destinations_failing", ["acme/apollo/subscription/billing"], {"status_5xx": 1}),
        ("destinations_recovered", ["acme/apollo/subscription/billing"], None),
        ("destinations_paused", ["acme/apollo/subscription/billing"], {"status_429": 1}),
    ]
    status = await project.status()
    assert (status.last_code, status.failing_since_ms) == ("status_429", None)


async def test_a_late_failure_of_the_previous_url_is_not_recorded(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Regression: `failedPosition` pointed at a good event, and an operator could have skipped it."""
    send = Pusher._send

    async def change_url_meanwhile(self: Pusher, lease: pusher.WebhookLease, *arguments: Any) -> AttemptResult:
        await project.run(webhooks.change_webhook, url=lease.url + "new")
        return await send(self, lease, *arguments)

    monkeypatch.setattr(Pusher, "_send", change_url_meanwhile)
    async with receiving(response(404)) as receiver:
        await project.create(receiver, max_items=1)
        assert [await project.pusher.once() for _ in range(2)] == [1, 1]
    status = await project.status()
    assert (status.failures, status.failed_position, status.failing_since_ms) == (0, None, None)


@pytest.mark.parametrize("status", [413, 429])
async def test_a_pause_is_not_logged_after_the_lease_was_lost(
    project: Project, monkeypatch: pytest.MonkeyPatch, status: int
):
    send = Pusher._send

    async def lose_lease_meanwhile(self: Pusher, *arguments: Any) -> AttemptResult:
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET token = gen_random_uuid()")
        return await send(self, *arguments)

    monkeypatch.setattr(Pusher, "_send", lose_lease_meanwhile)
    async with receiving(response(status, "Retry-After: 600")) as receiver:
        await project.create(receiver)
        with capture_logs() as logged:
            assert await project.pusher.once() == 1
    assert (len(receiver.requests), [line for line in logged if "examples" in line]) == (1, [])


async def test_a_pause_after_a_413_shows_its_cause(project: Project):
    async with receiving(response(413, "Retry-After: 600")) as receiver:
        await project.create(receiver)
        with capture_logs() as logged:
            assert [await project.pusher.once() for _ in range(2)] == [1, 0]
    assert (await project.status()).last_status == 413
    assert [line["event"] for line in logged if "examples" in line] == ["destinations_paused"]


@pytest.mark.parametrize("refusal", [response(413), response(413, "Retry-After: 5")])
async def test_a_413_and_one_database_fault_do_not_show_as_failing(
    project: Project, monkeypatch: pytest.MonkeyPatch, refusal: bytes
):
    async with receiving(refusal) as receiver:
        await project.create(receiver)
        assert await project.pusher.once() == 1
        project.pass_time(5)
        monkeypatch.setattr("postseal.feed.pusher.FeedReader.read", Mock(side_effect=Unavailable()))
        assert await project.pusher.once() == 1
    status = await project.status()
    assert (status.last_code, status.failing_since_ms) == ("sender_failed", None)


async def test_the_log_shows_that_a_batch_without_items_has_ended_a_failure(project: Project):
    """The next success logs nothing, so the webhook would seem to fail forever."""
    async with receiving(response(500)) as receiver:
        await project.create(receiver, kind="task-status")
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET failing_since = now()")
        with capture_logs() as logged:
            assert await project.pusher.once() == 1
    assert (receiver.requests, [each["event"] for each in logged]) == ([], ["destinations_recovered"])


async def test_a_seek_past_the_refused_events_ends_the_alert(project: Project):
    """With nothing left to send, no success could end it."""
    async with receiving(response(400)) as receiver:
        await project.create(receiver)
        await project.pusher.once()
    with as_owner(project.access) as owner:
        assert owner.execute(alert_rules.WEBHOOK_FAILS, {"tenant": "acme"}).rowcount == 1
        await project.run(subscriptions.seek_subscription, position=3)
        assert owner.execute(alert_rules.WEBHOOK_FAILS, {"tenant": "acme"}).rowcount == 0
    status = await project.status()
    assert (status.failures, status.failing_since_ms, status.last_code, status.retry_at_ms) == (0, None, None, None)


@pytest.mark.parametrize(("status", "advice"), [(429, "retries automatically"), (500, "`postseal webhook send-now`")])
async def test_the_alert_advises_send_now_except_for_a_rate_limit(project: Project, status: int, advice: str):
    async with receiving(response(status)) as receiver:
        await project.create(receiver)
        await project.pusher.once()
    with as_owner(project.access) as owner:
        [[_, _, detail]] = owner.execute(alert_rules.WEBHOOK_FAILS, {"tenant": "acme"})
    assert detail.endswith(advice)


@pytest.mark.parametrize("retry_after_s", [None, 600])
async def test_after_send_now_a_request_in_flight_delays_only_by_its_retry_after(
    project: Project, retry_after_s: int | None
):
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    with as_owner(project.access) as owner:
        owner.execute("UPDATE webhooks SET failures = 20")
    transact = partial(project.service.delivery.transact, tenant="acme")
    [due] = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    lease = await transact(lambda connection: pusher.claim(connection, due, 60, uuid4()))
    assert lease
    await project.run(webhooks.send_webhook_now)
    result = AttemptResult(Code.STATUS_5XX, retry_after_s, status=503)
    await transact(lambda connection: pusher.settle(connection, lease, result, 3, 3))
    assert await project.service.delivery.exchange(pusher.find_due, tenant=None) == ([] if retry_after_s else [ANY])


@pytest.mark.parametrize("change", [webhooks.send_webhook_now, subscriptions.delete_subscription])
async def test_an_operator_does_not_deadlock_with_the_settlement_of_a_failure(project: Project, change: Any):
    """Regression: a row's second update checks its foreign key, and waited for the operator's lock."""
    await project.create(Receiver(url="http://127.0.0.1:1/"))
    transact = partial(project.service.delivery.transact, tenant="acme")
    [due] = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    lease = await transact(lambda connection: pusher.claim(connection, due, 60, uuid4()))
    assert lease

    async def settle_during_change(connection: Connection) -> asyncio.Task[None]:
        await pusher.release(connection, due, uuid4())  # Locks the webhook, and keeps the lease.
        changing = asyncio.create_task(project.run(change))
        await until_async(lambda: waits_for_lock(project.access))
        assert await pusher.settle(connection, lease, AttemptResult(Code.SEND_TIMEOUT), 3, 3)
        return changing

    await (await transact(settle_during_change))


@pytest.mark.parametrize("has_webhook", [True, False])
async def test_deleting_a_subscription_leaves_no_secret_that_is_being_created(
    project: Project, monkeypatch: pytest.MonkeyPatch, has_webhook: bool
):
    receiver, audit = Receiver(url="http://127.0.0.1:1/"), Operator.audit
    await (project.create(receiver) if has_webhook else project.run(subscriptions.create_subscription))
    deleting: list[asyncio.Task[None]] = []

    async def delete_before_commit(operator: Operator, *arguments: Any, **detail: Any) -> None:
        if not deleting:
            deleting.append(asyncio.create_task(project.run(subscriptions.delete_subscription)))
            await until_async(lambda: owner.execute(WAITS_FOR_LOCK).rowcount > 0)
        await audit(operator, *arguments, **detail)

    monkeypatch.setattr(Operator, "audit", delete_before_commit)
    with as_owner(project.access) as owner:
        await (project.run(webhooks.rotate_webhook_secret) if has_webhook else project.create(receiver))
        await deleting[0]
        assert owner.execute("SELECT FROM destination_secrets").rowcount == 0


@pytest.mark.parametrize(
    ("status", "wait", "pushes"),
    [(500, "1800", 1), (429, "1800", 0), (503, "1800", 0), (502, "1800", 0), (504, "1800", 0), (502, "", 1)],
)
async def test_a_seek_ends_the_backoff_but_not_the_wait_for_a_rate_limit(
    project: Project, status: int, wait: str, pushes: int
):
    async with receiving(response(status, f"Retry-After: {wait}")) as receiver:
        await project.create(receiver)
        await project.pusher.once()
        await project.run(subscriptions.seek_subscription, position=1)
        assert await project.pusher.once() == pushes


async def test_the_log_advises_the_command_for_a_webhook(project: Project):
    async with receiving(response(301)) as receiver:
        await project.create(receiver)
        with capture_logs() as logged:
            await project.pusher.once()
    [line] = [line for line in logged if line["event"] == "attempt_failed"]
    assert (line["subscription"], "`postseal webhook change`" in line["advice"]) == ("billing", True)
