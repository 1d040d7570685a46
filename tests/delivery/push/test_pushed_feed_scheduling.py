"""Slow or failing webhooks do not delay the others."""

import asyncio
import itertools
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace
from pushing import Project, positions
from receivers import NO_CONTENT, Receiver, hang, receiving, response

from fleet import as_owner, enrol
from postseal.database.pool import Connection
from postseal.delivery.schedule import MIN_SCAN_GAP_S
from postseal.feed import pusher, webhooks
from postseal.feed.events import PAGE_BYTES
from postseal.feed.pusher import DueWebhook, choose
from postseal.registry.operation import Operator
from postseal.service.worker import composed_worker, running_worker, worker_connections
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio


async def test_a_hanging_receiver_does_not_delay_another_tenant(project: Project):
    async with receiving(hang) as stuck, receiving(NO_CONTENT) as healthy:
        await project.create(stuck)
        async with running_worker(project.service.settings, project.access):
            await until_async(lambda: bool(stuck.requests))
            project.device = enrol(project.access, tenant="beta")
            await project.create(healthy)
            await project.send(1)
            await until_async(lambda: bool(healthy.requests))
    assert (positions(stuck), positions(healthy)) == ([[1, 2, 3]], [[1]])


async def test_locked_webhooks_do_not_delay_another_tenant(project: Project, monkeypatch: pytest.MonkeyPatch):
    """A claim waits for the lock, but only within its tenant's share of the pool."""
    claim, settings = pusher.claim, replace(project.service.settings, worker_concurrency=1)

    async def claim_without_timeout(connection: Connection, **arguments: Any) -> object:
        await connection.execute("SET LOCAL lock_timeout = 0; SET LOCAL statement_timeout = 0")
        return await claim(connection, **arguments)

    monkeypatch.setattr(pusher, "claim", claim_without_timeout)
    operator = Operator(project.service.admin, settings, "ada", "acme")
    for n in range(worker_connections(settings)):
        await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"locked-{n}", "http://127.0.0.1:1/"))
    with as_owner(project.access) as owner:
        owner.execute("BEGIN; SELECT FROM webhooks, subscription_cursors FOR UPDATE")
        async with receiving(NO_CONTENT) as healthy, running_worker(settings, project.access) as delivery:
            await until_async(lambda: waits_for_lock(project.access))
            project.device = enrol(project.access, tenant="beta")
            await project.create(healthy)
            await project.send(1)
            await until_async(lambda: bool(healthy.requests))
            owner.rollback()
    assert delivery.database.stats().timeouts == 0


@pytest.mark.parametrize(
    ("state", "counts"), [("healthy", [64, 4]), ("failing", [32, 2]), ("slow", [64, 10]), ("hanging", [32, 10])]
)
def test_each_state_has_its_own_limits(state: Any, counts: list[int]):
    busy = [DueWebhook(f"tenant-{n // 10}", n, state) for n in range(200)]
    assert [len(choose(due, [])) for due in (busy, busy[:10])] == counts
    other = DueWebhook("tenant-0", 999, "failing" if state == "healthy" else "healthy")
    assert choose([other], choose(busy, [])) == [other]


async def test_hanging_receivers_do_not_delay_a_webhook_of_their_tenant(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """A small request that waited for its response counted as a full batch."""
    monkeypatch.setattr(pusher, "MAX_BATCHES", 2 * pusher.MAX_TENANT_PUSHES)
    operator = Operator(project.service.admin, project.service.settings, "ada", "acme")
    async with receiving(hang) as stuck, receiving(NO_CONTENT) as healthy:
        for n in range(pusher.MAX_TENANT_PUSHES):
            await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"stuck-{n}", stuck.url))
        async with running_worker(project.service.settings, project.access):
            await until_async(lambda: len(stuck.requests) == pusher.MAX_TENANT_PUSHES)
            await project.create(healthy)
            await until_async(lambda: bool(healthy.requests))


async def test_one_scan_starts_many_webhooks_of_a_tenant(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Each scan read all webhooks to start four, so 1,850 webhooks took 30 s."""
    operator, count = Operator(project.service.admin, project.service.settings, "ada", "acme"), 10
    clock, find_due = Mock(return_value=0.0), pusher.find_due

    async def scan_slowly(connection: Connection, extra: int) -> list[DueWebhook]:
        clock.return_value += 3600
        return await find_due(connection, extra)

    monkeypatch.setattr(pusher, "find_due", scan_slowly)
    monkeypatch.setattr(pusher, "MIN_SCAN_GAP_S", 3600)
    monkeypatch.setattr(pusher, "time", SimpleNamespace(time=time.time, monotonic=clock))
    async with receiving(NO_CONTENT) as receiver:
        for n in range(count):
            await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"hook-{n}", receiver.url))
        async with running_worker(project.service.settings, project.access):
            await until_async(lambda: len(receiver.requests) == count)


async def test_webhooks_start_without_waiting_for_a_response_or_a_poll(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """A scan finds only a few webhooks of each tenant, and the next scan waited for `poll_s`."""
    monkeypatch.setattr(pusher, "SCAN_ROWS", 6)
    settings = replace(project.service.settings, poll_s=3600, send_timeout_s=3600, stop_grace_s=0)
    operator, count = Operator(project.service.admin, settings, "ada", "acme"), 3 * pusher.MAX_TENANT_PUSHES + 1
    async with receiving(hang) as stuck:
        for n in range(count):
            await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"stuck-{n}", stuck.url))
        async with running_worker(settings, project.access):
            await until_async(lambda: len(stuck.requests) == count)


async def test_a_new_pusher_retries_a_webhook_beside_those_that_hang(project: Project, monkeypatch: pytest.MonkeyPatch):
    """All failing webhooks shared one limit, which the hanging ones used up."""
    operator = Operator(project.service.admin, project.service.settings, "ada", "acme")
    monkeypatch.setattr("postseal.service.worker.MAX_IN_FLIGHT", 16)
    monkeypatch.setattr(pusher, "QUICK_S", 0.0)  # every push is slow
    async with receiving(*[response(504)] * 3, hang) as stuck, receiving(response(503), NO_CONTENT) as recovered:
        for n in range(3):
            await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"stuck-{n}", stuck.url))
        assert await project.pusher.once() == 3
        monkeypatch.setattr(pusher, "QUICK_S", 3600.0)
        with as_owner(project.access) as owner:
            owner.execute("UPDATE webhooks SET retry_at = now() + interval '1 hour'")
        await project.create(recovered)
        await project.pusher.once()
        project.pass_time(3600)
        async with running_worker(project.service.settings, project.access):
            await until_async(lambda: len(recovered.requests) == 2 and len(stuck.requests) == 5)


async def test_a_slow_webhook_that_succeeds_does_not_wait_behind_those_that_hang(project: Project):
    """All slow webhooks shared one limit and one line."""
    operator = Operator(project.service.admin, project.service.settings, "ada", "acme")
    for n in range(6):
        await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"hook-{n}", "http://127.0.0.1:1/"))
    with as_owner(project.access) as owner:
        owner.execute("UPDATE webhooks SET slowness = 5, failing_since = now()")
        recover = "UPDATE webhooks SET failing_since = NULL, claimed_at = now() WHERE subscription = 'hook-0'"
        [(healthy,)] = owner.execute(recover + " RETURNING stream")
    due = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    hanging = choose([each for each in due if each.stream != healthy], [], limit=16)
    assert [each.stream for each in choose(due, hanging, limit=16)] == [healthy]


async def test_tenants_alternate_within_each_state(project: Project):
    receiver = Receiver(url="http://127.0.0.1:1/")
    await project.create(receiver)
    operator = Operator(project.service.admin, project.service.settings, "ada", "acme")
    await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", "busy", receiver.url))
    project.device = enrol(project.access, tenant="beta")
    await project.create(receiver)
    await project.send(1)
    with as_owner(project.access) as owner:
        owner.execute("UPDATE webhooks SET slowness = 1 WHERE subscription = 'billing'")
        owner.execute("UPDATE webhooks SET claimed_at = now() WHERE tenant = 'beta'")
        owner.execute("UPDATE webhooks SET claimed_at = now() WHERE subscription = 'busy'")
    due = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    assert [each.tenant for each in due if each.state == "slow"] == ["acme", "beta"]
    with as_owner(project.access) as owner:
        owner.execute("UPDATE webhooks SET slowness = 0, claimed_at = '-infinity' WHERE tenant = 'acme'")
        owner.execute("UPDATE webhooks SET slowness = 0")
    due = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    assert [each.tenant for each in due] == ["acme", "beta", "acme"]


async def test_slow_receivers_that_succeed_leave_room_for_a_webhook_of_their_tenant(
    project: Project, monkeypatch: pytest.MonkeyPatch
):
    """Slow webhooks used the tenant's whole concurrency limit, and delayed its quick webhook at every event."""
    operator = Operator(project.service.admin, project.service.settings, "ada", "acme")
    monkeypatch.setattr(pusher, "QUICK_S", 0.0, raising=False)  # every push is slow
    async with receiving(NO_CONTENT) as slow, receiving(NO_CONTENT) as healthy:
        for n in range(pusher.MAX_TENANT_PUSHES):
            await webhooks.create_webhook(operator, webhooks.NewWebhook("apollo", f"slow-{n}", slow.url))
        await project.drain()
        monkeypatch.setattr(pusher, "QUICK_S", 3600.0)
        await project.create(healthy)
        await project.drain()
        await project.send(4)
        await project.pusher.once()
        assert positions(healthy) == [[1, 2, 3], [4]]
        await project.drain()
        for sequence in range(5, 9):  # One quick request is not enough: the receiver may hang on every other one.
            await project.send(sequence)
            due = await project.service.delivery.exchange(pusher.find_due, tenant=None)
            assert {each.state for each in due} == {"healthy", "slow"}
            await project.drain()
        await project.send(9)
    due = await project.service.delivery.exchange(pusher.find_due, tenant=None)
    assert {each.state for each in due} == {"healthy"}  # The webhooks are quick again.


def test_hanging_retries_leave_room_for_other_retries_and_for_healthy_webhooks():
    """Two hanging receivers stopped all retries of their tenant."""
    slow = dict.fromkeys(range(1000), PAGE_BYTES)
    failing = [DueWebhook("one", n, "slow") for n in range(100)]
    assert [len(choose(failing[count:], failing[:count], slow)) for count in (20, 31, 32)] == [12, 1, 0]
    healthy = DueWebhook("one", 999, "healthy")
    assert choose([*failing, healthy], failing[:32], slow) == [healthy]


def test_slow_receivers_are_bounded_and_leave_the_last_push_to_another_tenant():
    slow = dict.fromkeys(range(1000), PAGE_BYTES)
    one = [DueWebhook("one", n, "healthy") for n in range(100)]
    assert [len(choose(one[count:], one[:count], slow)) for count in (10, 63, 64)] == [4, 1, 0]
    *many, quiet = (DueWebhook(f"tenant-{n}", 100 + n, "healthy") for n in range(pusher.MAX_BATCHES - 1))
    assert choose([one[1], quiet], [one[0], *many], slow) == [quiet]
    assert choose(one, [*many, quiet, DueWebhook("last", 999, "healthy")], slow) == []


@pytest.mark.parametrize("body_bytes", [100, PAGE_BYTES])
def test_other_tenants_leave_room_for_a_webhook_in_each_state(body_bytes: int):
    states: list[Any] = ["healthy", "failing", "slow", "hanging"]
    waiting, streams = dict.fromkeys(range(10_000), body_bytes), itertools.count()
    for order in itertools.permutations(states):
        running: list[DueWebhook] = []
        for state, tenant in itertools.product(order, ["one", "two"]):
            while started := choose([DueWebhook(tenant, next(streams), state) for _ in range(4)], running, waiting, 64):
                running += started
        assert all(choose([DueWebhook("other", -1, state)], running, waiting, 64) for state in states)


def test_small_requests_are_bounded_by_connections():
    small = dict.fromkeys(range(1000), 100)
    one = [DueWebhook("one", n, "healthy") for n in range(1000)]
    assert [len(choose(one[count:], one[:count], small)) for count in (64, 511, 512)] == [4, 1, 0]


async def test_a_pusher_with_a_local_fault_lets_the_others_go_first(project: Project, monkeypatch: pytest.MonkeyPatch):
    """Regression: a worker with wrong settings took most retries, and doubled the backoff for all."""
    clock, stop = SimpleNamespace(time=time.time, monotonic=lambda: 0.0), asyncio.Event()
    monkeypatch.setattr(pusher, "choose", rounds := Mock(wraps=choose))
    async with (
        receiving(NO_CONTENT) as receiver,
        composed_worker(replace(project.service.settings, allowed_cidrs=()), project.access) as broken,
    ):
        await project.create(receiver)
        monkeypatch.setattr(pusher, "time", clock)
        await broken.pusher.once()
        project.pass_time(10)
        running = asyncio.create_task(broken.pusher.run(stop))
        try:
            await until_async(lambda: rounds.call_count > 3)
            assert [call.args[0] for call in rounds.call_args_list[1:4]] == [[]] * 3
            clock.monotonic = lambda: 1.0  # No other process has taken the webhook.
            await until_async(lambda: broken.pusher.totals["failed"] > 1)
        finally:
            stop.set()
            await running


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("scan_s", "pause_s"), [(0.001, 0.004), (1.0, MIN_SCAN_GAP_S)])
async def test_the_pause_after_a_scan_depends_on_its_duration(
    project: Project, monkeypatch: pytest.MonkeyPatch, scan_s: float, pause_s: float
):
    """Without a pause, scans ran all the time. A fixed pause let a tenant start only 80 pushes a second."""
    clock, sleep, stop = Mock(return_value=0.0), AsyncMock(), asyncio.Event()

    async def scan(*_: object, **__: object) -> list[DueWebhook]:
        clock.return_value = scan_s
        project.pusher._wake.set()
        stop.set()
        return []

    monkeypatch.setattr(project.pusher, "_database", SimpleNamespace(exchange=scan))
    monkeypatch.setattr(pusher, "time", SimpleNamespace(monotonic=clock))
    monkeypatch.setattr(pusher, "asyncio", SimpleNamespace(sleep=sleep))
    await project.pusher._schedule(stop)
    sleep.assert_awaited_once_with(pytest.approx(pause_s))


async def test_webhooks_left_to_other_processes_do_not_hide_the_rest(project: Project, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(pusher, "MAX_TENANT_PUSHES", 1)
    monkeypatch.setattr(pusher, "SCAN_ROWS", 1)
    monkeypatch.setattr(pusher, "time", SimpleNamespace(time=time.time, monotonic=lambda: 0.0))
    stop, operator = asyncio.Event(), Operator(project.service.admin, project.service.settings, "ada", "acme")
    async with receiving(NO_CONTENT) as receiver:
        for name in ("first", "second"):
            await webhooks.create_webhook(operator, webhooks.create_webhook.request_type("apollo", name, receiver.url))
        [due] = await project.pusher._database.exchange(pusher.find_due, tenant=None)
        project.pusher._note_fault(due.stream, is_local=True)
        running = asyncio.create_task(project.pusher.run(stop))
        try:
            await until_async(lambda: receiver.requests)
        finally:
            stop.set()
            await running
    assert positions(receiver) == [[1, 2, 3]]
