"""Bulk changes finish their work beside concurrent changes and fenced tenants."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

from fleet import as_owner, local_operator
from orders import assert_consistent, empty, new_recipient, run_operation, settled
from outgoing import insert_intent
from postseal.database.access import Access
from postseal.database.pool import Database, Part
from postseal.delivery import destinations
from postseal.delivery.dead_letters import (
    DeadFilter,
    RedriveAll,
    RedriveOne,
    dismiss_all,
    list_dead_letters,
    redrive,
    redrive_all,
)
from postseal.delivery.destinations import (
    DELETE,
    DestinationChange,
    DestinationName,
    change_destination,
    delete_destination,
)
from postseal.delivery.intents import IntentFilter, cancel_all_intents, list_intents
from postseal.delivery.pending import PendingDeliveries, cancel_all, send_all_now
from postseal.errors import AdminError, DatabaseBusy, TenantFenced
from postseal.recovery.verify import verify
from postseal.registry.operation import Operation, document_of
from postseal.rules.delivery import Code, Verdict
from until import until, until_async, waits_for_lock

MOVE = DestinationChange("apollo", "orders", url="https://elsewhere.example/hook")
POSTPONE = """
UPDATE queue SET stage = 'retry', code = 'deferred', attempt = 1, due_at = now() + interval '1 hour'
WHERE stream = %(stream)s
"""
DISMISS_FIRST = "UPDATE settlements SET state = 'cancelled', code = NULL, project = NULL WHERE sequence = 1"
KILL_FIRST = """
WITH ended AS (DELETE FROM queue WHERE sequence = 1 RETURNING *),
     counted AS (UPDATE destination_health SET settled = settled + 1)
INSERT INTO settlements (tenant, stream, sequence, state, code, project, attempt, attempt_limit)
SELECT tenant, stream, sequence, 'dead', 'status_4xx', 'apollo', attempt, attempt_limit FROM ended
"""


@pytest.fixture
def access(shared_access: Access, monkeypatch: pytest.MonkeyPatch) -> Access:
    """A database that the tests of this module share, emptied. A batch has two rows."""
    monkeypatch.setattr("postseal.delivery.dead_letters.MAX_CHANGED", 2)
    monkeypatch.setattr("postseal.delivery.pending.MAX_STEP_ROWS", 2)
    with as_owner(shared_access) as owner:
        owner.execute("DELETE FROM fences")
    empty(shared_access)
    return shared_access


def run_behind(access: Access, statement: str, operation: Operation[Any, Any], request: Any, then: str = "") -> None:
    """Run an operation behind a concurrent statement. Once the operation waits, run `then` and commit both."""

    async def run() -> None:
        async with Database(access.of(Part.ADMIN), prepare=False, size=1) as database:
            with as_owner(access) as owner, owner.transaction():
                owner.execute(statement.encode())
                running = asyncio.ensure_future(operation(local_operator(database), request))
                await until_async(lambda: waits_for_lock(access))
                owner.execute(then.encode())
            await running

    asyncio.run(run())


def interrupt_after(patch: pytest.MonkeyPatch, *, transactions: int) -> None:
    """Raise TimeoutError instead of any further transaction, as a proxy ends a slow call."""
    transact, numbers = Database.transact, count()

    async def limited(*arguments: Any, **options: Any) -> Any:
        if next(numbers) >= transactions:
            raise TimeoutError
        return await transact(*arguments, **options)

    patch.setattr(Database, "transact", limited)


@pytest.mark.parametrize("concurrent", [DISMISS_FIRST, KILL_FIRST], ids=["dismissed", "dead"])
def test_deleting_a_destination_leaves_nothing_behind(access: Access, concurrent: str):
    """A concurrent dismissal shortened a batch, which counted as the last one."""
    orders = new_recipient(access)
    (orders.kill if concurrent == DISMISS_FIRST else orders.publish)(5)
    run_behind(access, concurrent, delete_destination, DestinationName("apollo", "orders"))
    assert orders.rows("state", "settlements") == [("cancelled",)] * 5
    assert_consistent(access)


def test_deleting_a_destination_outpaces_its_senders(access: Access, monkeypatch: pytest.MonkeyPatch):
    """Senders added more than a batch between two steps, so the deletion never ended."""
    orders, delete_step, steps = new_recipient(access), destinations._delete_step, iter(range(3))

    async def after_senders(*arguments: Any) -> bool:
        assert next(steps, None) is not None
        await asyncio.to_thread(orders.publish, 5)
        return await delete_step(*arguments)

    monkeypatch.setattr(destinations, "_delete_step", after_senders)
    run_operation(access, delete_destination, DestinationName("apollo", "orders"))
    assert orders.rows("state", "settlements") == [("cancelled",)] * 5


@pytest.mark.parametrize(
    ("operation", "arguments"),
    [
        (delete_destination, DestinationName("apollo", "orders")),
        (change_destination, MOVE),
        (cancel_all, PendingDeliveries()),
        (send_all_now, PendingDeliveries()),
    ],
    ids=["delete", "change", "cancel", "send-now"],
)
def test_a_later_batch_does_not_deadlock_with_a_settlement(
    access: Access, operation: Operation[Any, Any], arguments: Any
):
    """A deletion held the health row from its first batch while it waited for a delivery of its second."""
    orders = new_recipient(access)
    orders.publish(5)
    orders.as_owner(POSTPONE)
    lock_delivery = "SELECT FROM queue WHERE sequence = 5 FOR UPDATE"
    run_behind(access, lock_delivery, operation, arguments, then="SELECT FROM destination_health FOR UPDATE NOWAIT")


@pytest.mark.parametrize("operation", [send_all_now, cancel_all], ids=["send-now", "cancel"])
def test_a_repeated_call_gets_further_than_the_interrupted_one(
    access: Access, operation: Operation[Any, Any], monkeypatch: pytest.MonkeyPatch
):
    """Each call spent its time on the destinations that the previous call had finished."""
    for number in range(12):
        device = new_recipient(access, f"device-{number:02}")
        device.publish(2)
        device.as_owner(POSTPONE + " AND sequence = 2")
    for _ in range(4):
        with monkeypatch.context() as patch, suppress(TimeoutError):
            interrupt_after(patch, transactions=7)
            run_operation(access, operation, PendingDeliveries(code="deferred"))
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM queue WHERE due_at > now()").fetchall() == []
        assert owner.execute("SELECT count(*) FROM audit_events WHERE detail ? 'deliveries'").fetchall() == [(12,)]


@pytest.mark.parametrize("operation", [send_all_now, cancel_all], ids=["send-now", "cancel"])
def test_destinations_share_transactions(
    access: Access, operation: Operation[Any, Any], monkeypatch: pytest.MonkeyPatch
):
    """A transaction for each of 20,000 devices took minutes. Here, batches end in the middle of a destination."""
    monkeypatch.setattr("postseal.delivery.pending.MAX_STEP_ROWS", 20)
    devices = [new_recipient(access, f"device-{number:02}", project=f"p{number % 2}") for number in range(20)]
    for device in devices:
        device.publish(3)
        device.as_owner(POSTPONE)
    interrupt_after(monkeypatch, transactions=10)
    assert 60 in document_of(run_operation(access, operation, PendingDeliveries())).values()
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM queue WHERE due_at > now()").fetchall() == []
        audited = owner.execute("""
            SELECT project, detail ->> 'destination', sum((detail -> 'deliveries')::integer) FROM audit_events
            WHERE detail ? 'deliveries' GROUP BY 1, 2 ORDER BY 2""")
        assert audited.fetchall() == [(device.project, device.name, 3) for device in devices]
    assert_consistent(access)


def test_destinations_share_transactions_for_unsigned_commands(access: Access, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_DESTINATIONS", 8)
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_TARGETS", 10)
    for number in range(20):
        new_recipient(access, f"device-{number:02}", mode="pull")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO broadcast_queue SELECT tenant, stream, n FROM destinations, generate_series(1, 2) n")
    interrupt_after(monkeypatch, transactions=10)
    assert run_operation(access, cancel_all, PendingDeliveries()).cancelled == 40


def test_a_repeated_send_now_first_serves_the_destinations_that_have_not_failed_since(
    access: Access, monkeypatch: pytest.MonkeyPatch
):
    first, second = new_recipient(access, "a"), new_recipient(access, "b")
    for each in (second, first):
        each.publish()
        each.settle(settled(each.claim().leases[0], Verdict.RETRY, Code.STATUS_5XX, delay_s=3600))
    interrupt_after(monkeypatch, transactions=3)
    with pytest.raises(TimeoutError):
        run_operation(access, send_all_now, PendingDeliveries())
    assert [each.rows("due_at <= now()", "queue") for each in (first, second)] == [[(False,)], [(True,)]]


@pytest.mark.parametrize(("operation", "arguments"), [(send_all_now, PendingDeliveries()), (change_destination, MOVE)])
def test_a_repeated_call_gets_further_in_a_long_queue(
    access: Access, operation: Operation[Any, Any], arguments: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.pending.MAX_SCANNED", 8)
    orders = new_recipient(access)
    orders.publish(20)
    orders.as_owner(POSTPONE)
    for _ in range(5):
        with monkeypatch.context() as patch, suppress(TimeoutError):
            interrupt_after(patch, transactions=7)
            run_operation(access, operation, arguments)
    assert orders.rows("due_at <= now()", "queue") == [(True,)] * 20


def test_send_now_ends_the_pauses_that_only_a_worker_knows(access: Access):
    """Regression: if all deliveries were due already, the worker kept its pause and its learned rate."""
    for name in ("a", "b"):
        new_recipient(access, name).publish()
    assert run_operation(access, send_all_now, PendingDeliveries()).due_now == 0
    with as_owner(access) as owner:
        assert owner.execute("SELECT resumes FROM destination_health").fetchall() == [(1,), (1,)]


@pytest.mark.parametrize(("code", "resumes"), [(Code.DNS_FAILED, 1), (Code.TLS_FAILED, 0)])
def test_send_now_by_code_resumes_a_destination_that_fails_with_it(access: Access, code: Code, resumes: int):
    """Its deliveries are already due while the worker holds them back, so none of them changes."""
    orders = new_recipient(access)
    orders.publish()
    orders.as_owner("UPDATE destination_health SET failing_since = now(), last_code = 'dns_failed'")
    run_operation(access, send_all_now, PendingDeliveries(code=code))
    with as_owner(access) as owner:
        assert owner.execute("SELECT resumes FROM destination_health").fetchall() == [(resumes,)]


def test_an_interrupted_cancellation_leaves_the_oldest_deliveries(access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: each batch removed the head of an ordered queue, and a later delivery was sent in its place."""
    recipients = [new_recipient(access, name) for name in ("a", "b", "c")]
    for each in recipients:
        each.publish(3)
    left: list[int] = []
    for transactions in (5, 7, 10):
        with monkeypatch.context() as patch, suppress(TimeoutError):
            interrupt_after(patch, transactions=transactions)
            run_operation(access, cancel_all, PendingDeliveries())
        queues = [each.rows("sequence", "queue") for each in recipients]
        assert queues == [[(1,), (2,), (3,)][: len(queue)] for queue in queues]
        left.append(sum(map(len, queues)))
    assert left == [7, 2, 0]
    assert_consistent(access)


def test_cancelling_all_continues_after_a_delivery_that_ends_meanwhile(access: Access):
    orders = new_recipient(access)
    orders.publish(5)
    run_behind(access, KILL_FIRST, cancel_all, PendingDeliveries())
    assert orders.rows("state", "settlements") == [("dead",)] + [("cancelled",)] * 4


def test_a_redrive_does_not_report_the_work_of_another_as_skipped(access: Access):
    orders = new_recipient(access)
    orders.kill(3)
    orders.as_owner("DELETE FROM payloads WHERE sequence = 3")
    waiting = (
        "SELECT DISTINCT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
    )
    with as_owner(access) as owner, as_owner(access) as holder, ThreadPoolExecutor(2) as threads:
        with holder.transaction():
            holder.execute("SELECT FROM destinations FOR UPDATE")  # Both redrives find the dead letters, then wait.
            runs = [threads.submit(run_operation, access, redrive_all, RedriveAll()) for _ in range(2)]
            until(lambda: owner.execute(waiting).rowcount == 2)
        assert sorted((run.result().redriven, run.result().skipped) for run in runs) == [(0, 1), (2, 1)]
    assert_consistent(access)


def test_redrive_never_queues_on_a_deleted_destination(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.kill()
    orders.as_owner(DELETE)
    with pytest.raises(AdminError, match="destination was deleted"):
        run_operation(access, redrive, RedriveOne("apollo", str(delivery)))
    assert orders.rows("sequence", "queue") == []


each_bulk_change = pytest.mark.parametrize(
    ("operation", "filters"),
    [
        (send_all_now, PendingDeliveries()),
        (cancel_all, PendingDeliveries()),
        (redrive_all, RedriveAll()),
        (dismiss_all, DeadFilter()),
        (cancel_all_intents, IntentFilter()),
    ],
    ids=["send-now", "cancel", "redrive", "dismiss", "intents"],
)


@each_bulk_change
def test_a_change_of_all_tenants_skips_a_fenced_tenant(access: Access, operation: Operation[Any, Any], filters: Any):
    for tenant in ("acme", "other"):
        orders = new_recipient(access, tenant=tenant)
        orders.kill()
        orders.publish()
        orders.as_owner(POSTPONE)
        insert_intent(access, tenant=tenant)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'leaving', gen_random_uuid(), 2)")

    async def run() -> None:
        async with Database(access.of(Part.ADMIN), prepare=False, size=1) as database:
            if read := operation.preview:
                for tenant, warnings in ((None, 1), ("other", 0)):
                    operator = local_operator(database, tenant)
                    assert (await read(operator, read.request_from(filters))).count == 1
                    assert len(operator.warnings) == warnings
            operator = local_operator(database, None)
            assert sum(document_of(await operation(operator, filters)).values()) == 1
            [warning] = operator.warnings
            assert "'acme'" in warning
            with pytest.raises(TenantFenced):
                await operation(local_operator(database), filters)

    asyncio.run(run())


@pytest.mark.parametrize("operation", [list_dead_letters, list_intents], ids=["dead-letters", "intents"])
def test_a_list_of_all_tenants_skips_a_fenced_tenant(access: Access, operation: Operation[Any, Any]):
    for tenant in ("acme", "other"):
        new_recipient(access, tenant=tenant).kill()
        insert_intent(access, tenant=tenant)
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'moved', gen_random_uuid(), 2)")
    page = run_operation(access, operation, operation.request_type(), None)
    assert [item.tenant for item in page.items] == ["other"]


LOCK_APOLLO = """
CREATE SEQUENCE timeouts;
CREATE FUNCTION pg_temp.fail() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
AS $$ BEGIN PERFORM nextval('timeouts'); RAISE lock_not_available; END $$;
CREATE TRIGGER fail BEFORE INSERT ON audit_events FOR EACH ROW WHEN (new.project = 'apollo')
EXECUTE FUNCTION pg_temp.fail()
"""


@each_bulk_change
def test_a_locked_project_is_tried_once_is_named_and_does_not_stop_the_others(
    access: Access, operation: Operation[Any, Any], filters: Any, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.pending.MAX_SCANNED", 1)  # Each destination has its own page.
    for project, name in (("apollo", "orders"), ("apollo", "refunds"), ("gemini", "orders")):
        orders = new_recipient(access, name, project=project)
        orders.kill()
        orders.publish()
        orders.as_owner(POSTPONE)
        insert_intent(access, project=project, destination=name)
    with as_owner(access) as owner:
        owner.execute("DELETE FROM audit_events")
        owner.execute(LOCK_APOLLO)
        for limit, ending, changed in (
            (1, ", so any remaining projects were not tried", []),
            (2, ". The other projects are done. Repeat the change for the named projects", [("gemini",)]),
        ):
            owner.execute("ALTER SEQUENCE timeouts RESTART")
            monkeypatch.setattr("postseal.registry.operation.MAX_BUSY_PROJECTS", limit)
            with pytest.raises(DatabaseBusy, match=f"pg_locks.* in acme/apollo{ending}\nThe change may be partly done"):
                run_operation(access, operation, filters)
            assert owner.execute("SELECT project FROM audit_events").fetchall() == changed
            assert owner.execute("SELECT last_value FROM timeouts").fetchone() == (1,)
        owner.execute("DROP FUNCTION pg_temp.fail CASCADE; DROP SEQUENCE timeouts")
    assert sum(document_of(run_operation(access, operation, filters)).values()) == 2


@pytest.mark.parametrize("is_fenced", [True, False])
def test_a_fenced_or_capped_project_is_not_called_done(
    access: Access, monkeypatch: pytest.MonkeyPatch, is_fenced: bool
):
    new_recipient(access).kill()
    new_recipient(access, tenant="other", project="gemini").kill(2)
    with as_owner(access) as owner:
        if is_fenced:
            owner.execute("INSERT INTO fences VALUES ('other', 'leaving', gen_random_uuid(), 2)")
        else:
            monkeypatch.setattr("postseal.delivery.dead_letters.MAX_COUNTED", 1)
        owner.execute(LOCK_APOLLO)
        with pytest.raises(DatabaseBusy, match=r"in acme/apollo\. Other projects may be unfinished too"):
            run_operation(access, redrive_all, RedriveAll(), None)
        owner.execute("DROP FUNCTION pg_temp.fail CASCADE; DROP SEQUENCE timeouts")


def test_cancelling_mistyped_intents_leaves_a_database_that_can_be_restored(access: Access):
    insert_intent(access, tenant="acm", project="apolo")
    assert run_operation(access, cancel_all_intents, IntentFilter(), None).cancelled == 1
    assert [each for each in asyncio.run(verify(access)).violations if each.tenant == "acm"] == []
