"""Showing and cancelling a delivery or an intent."""

import asyncio
from contextlib import nullcontext
from datetime import UTC
from functools import partial
from typing import Any
from unittest.mock import AsyncMock
from uuid import UUID, uuid4

import msgspec
import pytest

from fleet import as_owner
from orders import (
    Recipient,
    assert_consistent,
    database_time,
    empty,
    new_recipient,
    publish,
    run_operation,
    settled,
    transact,
    transact_in_loop,
)
from outgoing import insert_intent
from postseal.database.access import Access
from postseal.database.pool import Part
from postseal.database.transaction import Connection
from postseal.delivery.commands import CommandsQuery, list_commands
from postseal.delivery.dead_letters import RedriveOne, redrive
from postseal.delivery.deliveries import (
    Cancelled,
    DeliveryDetails,
    FailedAttempt,
    OneDelivery,
    _view,
    cancel,
    cancel_delivery,
    find_delivery,
    send_delivery_now,
    show_in,
)
from postseal.delivery.intents import IntentFilter, IntentQuery, cancel_all_intents, list_intents
from postseal.delivery.pending import (
    EXPIRE_LISTED,
    PendingDeliveries,
    cancel_all,
    end_listed,
    send_all_now,
)
from postseal.delivery.queue import Mode
from postseal.delivery.relay import drop_intents, take_intents
from postseal.errors import AdminError
from postseal.registry.fields import from_milliseconds, milliseconds
from postseal.registry.operation import decode_rows
from postseal.rules.delivery import Code, State, Verdict


@pytest.fixture
def access(shared_access: Access) -> Access:
    """A database that the tests of this module share, emptied."""
    empty(shared_access)
    return shared_access


ROLES = [Part.DELIVERY, Part.ADMIN]


def shown(orders: Recipient, delivery: UUID) -> DeliveryDetails:
    """One delivery, the same for each role that may see it."""

    async def work(connection: Connection) -> DeliveryDetails | None:
        return await find_delivery(connection, orders.tenant, delivery)

    found = [transact(orders.access, work, part) for part in ROLES]
    assert found[0] is not None
    assert found[0] == found[1]
    return found[0]


def cancelled(orders: Recipient, delivery: UUID, *, project: str = "apollo", part: Part = Part.ADMIN) -> Cancelled:
    """Try to cancel a delivery."""

    async def work(connection: Connection) -> Cancelled:
        return await cancel(connection, orders.tenant, project, delivery)

    return transact(orders.access, work, part)


def test_a_delivery_is_in_flight_until_its_lease_ends(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    lease = orders.lease()
    one = shown(orders, delivery)
    assert (one.state, one.lease_ends_ms, one.next_attempt_at_ms, one.attempt) == (
        State.DELIVERING,
        milliseconds(lease.lease_ends),
        None,
        1,
    )
    orders.end_leases()
    assert shown(orders, delivery).state == State.PENDING


def test_failed_attempts_and_destination_health_are_shown(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    for code in (Code.DNS_FAILED, Code.TLS_FAILED):
        orders.settle(settled(orders.lease(), Verdict.RETRY, code))
    one = shown(orders, delivery)
    assert [(failed.attempt, failed.code) for failed in one.attempts] == [(1, "dns_failed"), (2, "tls_failed")]
    assert isinstance(one.attempts[0], FailedAttempt)
    assert milliseconds(database_time(access)) - one.attempts[0].ended_at_ms < 60_000
    assert (one.code, one.destination_last_code) == ("tls_failed", "tls_failed")
    assert one.destination_failing_since_ms is not None
    orders.disable()
    one = shown(orders, delivery)
    assert one.destination_disabled_at_ms is not None
    assert one.destination_disabled_reason == "operator"


def test_a_delivery_with_a_revoked_key_is_not_advised_to_be_retried(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_4XX, delay_s=60))
    assert "send-now" in str(_view(msgspec.to_builtins(shown(orders, delivery))))
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO signing_keys (tenant, keyid, public_key, state) SELECT tenant, keyid, %s, 'revoked' "
            "FROM deliveries ON CONFLICT (tenant, keyid) DO UPDATE SET state = 'revoked'",
            [bytes(32)],
        )
    view = str(_view(msgspec.to_builtins(shown(orders, delivery))))
    assert ("send-now" in view, "signing key is revoked" in view) == (False, True)


def test_a_released_attempt_is_shown_as_not_counting(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    for verdict, code, expected in (
        (Verdict.RETRY, Code.DNS_FAILED, "Attempt 1 failed (dns_failed); "),
        (Verdict.RELEASE, Code.SECRET_UNUSABLE, "Attempt 2 failed (secret_unusable) but does not count; "),
        (Verdict.RETRY, Code.TLS_FAILED, "Attempt 3 failed (tls_failed); "),
        (Verdict.RELEASE, Code.STATUS_4XX, "Attempt 4 failed (status_4xx) but does not count; "),
    ):
        orders.make_due()
        orders.settle(settled(orders.lease(), verdict, code, delay_s=60))
        why = shown(orders, delivery).why
        assert why is not None
        assert why.sentence.startswith(f"{expected}the next attempt is due at ")
        assert ("clock" in why.sentence) == (code is Code.STATUS_4XX)


@pytest.mark.parametrize("delay_s", [0, 3_600])
@pytest.mark.parametrize(
    ("code", "advice"),
    [(Code.UNTRUSTED, "revoked, cancel or dismiss the command and send it again"), (Code.DEFERRED, "own log")],
)
def test_a_failed_pull_is_shown_with_its_remedy_and_the_warning(access: Access, code: Code, advice: str, delay_s: int):
    device = new_recipient(access, mode="pull")
    [delivery] = device.publish()
    device.settle(settled(device.lease(mode="pull"), Verdict.RETRY, code, delay_s=delay_s))
    why = str(shown(device, delivery).why)
    assert advice in why
    assert "may have run" in why
    device.make_due()
    device.lease(mode="pull")
    device.end_leases()
    why = str(shown(device, delivery).why)
    assert advice not in why  # The device may have accepted this attempt.
    assert "may have run" in why


@pytest.mark.parametrize("end", [Cancelled.CANCELLED, Cancelled.EXPIRED])
def test_an_ended_push_warns_only_after_an_attempt(access: Access, end: Cancelled):
    orders = new_recipient(access)
    [tried] = orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.SEND_TIMEOUT))
    [untried] = orders.publish()
    if end is Cancelled.EXPIRED:
        orders.as_owner("UPDATE queue SET expires_at = now()")
    for delivery in (tried, untried):
        assert cancelled(orders, delivery) is end
    assert "may have reached the receiver" in str(shown(orders, tried).why)
    assert shown(orders, untried).why is None


def test_a_list_of_commands_in_one_state_has_pages(access: Access):
    device = new_recipient(access, mode="pull")
    cancelled(device, device.publish(4)[1])
    query = partial(CommandsQuery, device.project, state="pending", limit=2)
    first = run_operation(access, list_commands, query())
    second = run_operation(access, list_commands, query(after=first.next))
    assert [[each.sequence for each in page.items] for page in (first, second)] == [[1, 3], [4]]
    assert second.next is None


def test_send_now_ends_the_hour_after_repeated_crashes(access: Access):
    device = new_recipient(access, mode="pull")
    [delivery] = device.publish(attempt_limit=100)
    device.as_owner("UPDATE queue SET attempt = 9, code = 'lease_expired'")
    lease = device.lease(mode="pull")
    device.end_leases()
    why = shown(device, delivery).why
    request = OneDelivery("apollo", str(delivery))
    run_operation(access, send_delivery_now, request)
    assert device.lease(mode="pull").attempt == lease.attempt + 1
    assert why is not None
    assert why.sentence.startswith("Attempt 10 failed (lease_expired); the next attempt is due at ")


def test_send_now_for_a_due_delivery_ends_the_pauses_that_only_a_worker_knows(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    run_operation(access, send_delivery_now, OneDelivery("apollo", str(delivery)))
    assert orders.lease().resumes == 1


def test_send_now_names_the_earlier_delivery_of_an_ordered_destination(access: Access):
    orders = new_recipient(access)
    orders.as_owner("UPDATE destinations SET unordered = false")
    _, second = orders.publish(2)
    with pytest.raises(AdminError, match=r"waits for sequence 1 .*--all --destination orders"):
        run_operation(access, send_delivery_now, OneDelivery("apollo", str(second)))


def test_send_now_for_all_is_audited_once_even_if_it_only_ends_a_workers_pause(access: Access):
    due, waiting = new_recipient(access, "due"), new_recipient(access, "waiting")
    waiting.publish()
    waiting.as_owner("UPDATE queue SET due_at = now() + interval '1 hour'")
    due.publish()
    run_operation(access, send_all_now, PendingDeliveries())
    with as_owner(access) as owner:
        events = owner.execute("SELECT detail FROM audit_events WHERE action = 'delivery.send-now'").fetchall()
    assert sorted((each["destination"], each["deliveries"]) for [each] in events) == [("due", 0), ("waiting", 1)]


def test_a_delivery_behind_a_rate_limit_does_not_blame_the_workers(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.as_owner("UPDATE destination_health SET sole_worker = 7, last_success_at = now() + interval '1 hour'")
    advice = f"sent slowly. If it has recovered, run `postseal delivery send-now {orders.tenant} "
    assert advice in str(shown(orders, delivery).why)
    orders.as_owner("UPDATE destination_health SET last_success_at = now() - interval '1 hour'")
    assert "Waiting for a worker" in str(shown(orders, delivery).why)


def test_send_now_says_until_when_a_crashed_worker_keeps_its_lease(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.lease()
    orders.as_owner("UPDATE queue SET due_at = '2099-01-02 03:04:05Z'")
    with pytest.raises(AdminError, match=r"crashed.* lease .*2099-01-02 03:04:05Z"):
        run_operation(access, send_delivery_now, OneDelivery("apollo", str(delivery)))


def test_an_expired_lease_can_be_released_after_send_now(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    lease = orders.lease()
    orders.end_leases()
    run_operation(access, send_delivery_now, OneDelivery("apollo", str(delivery)))
    assert not orders.settle(settled(lease, Verdict.RELEASE))
    assert_consistent(access)


def test_send_now_does_not_promise_to_sign_an_abandoned_intent(access: Access):
    new_recipient(access)
    intent = insert_intent(access, code="expired", due_at="infinity")
    with pytest.raises(AdminError, match="never be signed"):
        run_operation(access, send_delivery_now, OneDelivery("apollo", str(intent)))


def test_a_refused_intent_shows_when_it_is_tried_again(access: Access):
    """Regression: after the operator had fixed the cause, the explanation still stated it as current."""
    new_recipient(access)
    intent = insert_intent(access, code="payload_invalid", due_at="2099-01-02 03:04:05Z")
    with pytest.raises(AdminError, match=r"last try .* failed: payload_invalid\. .* due at 2099-01-02 03:04:05Z"):
        run_operation(access, send_delivery_now, OneDelivery("apollo", str(intent)))


@pytest.mark.parametrize("code", [Code.RATE_LIMITED, Code.STATUS_4XX])
def test_a_busy_or_failing_receiver_explains_the_delay(access: Access, code: Code):
    orders = new_recipient(access)
    tried, new = orders.publish(2)

    def sentences() -> list[str]:
        return [why.sentence for delivery in (tried, new) if (why := shown(orders, delivery).why)]

    lease = orders.lease(fresh=1)
    orders.settle(settled(lease, Verdict.RELEASE, code, delay_s=5, pause_s=600))
    until = from_milliseconds(shown(orders, new).destination_paused_until_ms)
    assert until is not None
    busy = f"The receiver asked for fewer requests ({code}); the next attempt is due at "
    assert sentences() == [f"{busy}{until.astimezone(UTC):%Y-%m-%d %H:%M:%SZ}."] * 2
    orders.as_owner("UPDATE destination_health SET paused_until = NULL")
    orders.make_due()
    orders.settle(settled(orders.lease(fresh=1), Verdict.RETRY, Code.CONNECT_FAILED))
    assert sentences() == ["The destination is failing (connect_failed); it is retried automatically."] * 2


def test_a_refunded_server_error_is_not_called_a_rate_limit(access: Access):
    """A missing JetStream stream has this result."""
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.settle(settled(orders.lease(fresh=1), Verdict.RELEASE, Code.STATUS_5XX, delay_s=600))
    assert "Attempt 1 failed (status_5xx) but does not count" in str(shown(orders, delivery).why)


@pytest.mark.parametrize("is_refunded", [True, False])
def test_a_503_of_a_known_rate_limit_does_not_make_the_destination_fail(access: Access, *, is_refunded: bool):
    """An alert fired although the receiver accepted a delivery every few seconds."""
    orders = new_recipient(access)
    orders.publish()
    orders.settle(settled(orders.lease(), Verdict.DELIVERED))
    [delivery] = orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_5XX, status=503, is_refunded=is_refunded))
    assert (shown(orders, delivery).destination_failing_since_ms is None) == is_refunded


def test_a_pending_push_is_shown_with_the_advice_for_its_failure(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.settle(settled(orders.lease(), Verdict.RETRY, Code.STATUS_3XX, status=308, delay_s=600))
    assert "The receiver has moved" in str(_view(msgspec.to_builtins(shown(orders, delivery))))


def test_only_the_last_hundred_attempts_are_shown(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    orders.as_owner(
        "INSERT INTO attempts SELECT 'acme', %(stream)s, 1, n, now(), 'x' FROM generate_series(1, 120) AS n"
    )
    assert [failed.attempt for failed in shown(orders, delivery).attempts] == list(range(21, 121))


def test_an_intent_is_found_while_it_is_being_signed(access: Access, monkeypatch: pytest.MonkeyPatch):
    """The relay commits between the two reads."""
    orders, intent = new_recipient(access), insert_intent(access)
    assert transact(access, lambda connection: find_delivery(connection, "other", intent)) is None

    async def sign(connection: Connection) -> None:
        if await take_intents(connection, "acme"):
            await publish(connection, orders, 1, delivery=intent)
            await drop_intents(connection, "acme", [intent])

    async def sign_then_decode(*arguments: Any) -> Any:
        await transact_in_loop(access, sign)
        return await decode_rows(*arguments)

    monkeypatch.setattr("postseal.delivery.deliveries.decode_rows", sign_then_decode)
    assert shown(orders, intent).state == "pending"


def test_intents_are_listed_oldest_first(access: Access):
    new_recipient(access)
    first, second = insert_intent(access), insert_intent(access, code="expired", due_at="infinity")
    insert_intent(access, project="gemini", code="expired")

    new_recipient(access, tenant="other")
    found = run_operation(access, list_intents, IntentQuery("apollo")).items
    assert [(each.delivery, each.code, each.due_at_ms is None) for each in found] == [
        (str(first), None, False),
        (str(second), "expired", True),
    ]
    assert run_operation(access, list_intents, IntentQuery("apollo", code="expired")).items == found[1:]
    assert run_operation(access, list_intents, IntentQuery("apollo", limit=1)).items == found[:1]
    assert run_operation(access, list_intents, IntentQuery(idempotency_key=found[1].idempotency_key)).items == found[1:]
    assert run_operation(access, list_intents, IntentQuery("apollo"), "other").items == []


@pytest.mark.parametrize("part", ROLES)
def test_a_cancelled_delivery_is_never_claimed_or_settled_again(access: Access, part: Part):
    orders = new_recipient(access)
    deliveries = orders.publish(3)
    ended = orders.claim(fresh=1).leases[0]
    orders.settle(settled(orders.claim(fresh=1).leases[0], Verdict.RETRY, Code.STATUS_5XX))
    orders.end_leases()
    assert [cancelled(orders, delivery, part=part) for delivery in deliveries] == [Cancelled.CANCELLED] * 3
    assert orders.claim().leases == []
    assert orders.settle(settled(ended, Verdict.DELIVERED)) == {(orders.stream, 1)}
    assert [state for (state,) in orders.rows("state", "settlements")] == ["cancelled"] * 3
    assert_consistent(access)


def test_the_refusal_to_cancel_names_the_way_to_stop_a_device_that_keeps_claiming(access: Access):
    """A device that lost each claim's response claimed again at once, so every cancellation was refused."""
    device = new_recipient(access, mode="pull")
    [delivery] = device.publish()
    device.lease(mode="pull")
    request = OneDelivery("apollo", str(delivery))
    with pytest.raises(AdminError, match="`postseal destination disable`"):
        run_operation(access, cancel_delivery, request)
    device.disable()
    device.end_leases()
    assert device.claim(mode="pull").leases == []
    run_operation(access, cancel_delivery, request)
    assert device.rows("state", "settlements") == [("cancelled",)]


def test_cancelling_an_expired_delivery_settles_it_as_expired(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish(1, expires_at_ms=int(database_time(access, -1).timestamp() * 1000))
    assert cancelled(orders, delivery) is Cancelled.EXPIRED
    assert orders.rows("state", "settlements") == [("expired",)]
    assert_consistent(access)


def test_a_valid_lease_keeps_its_success_after_the_expiry(access: Access):
    orders = new_recipient(access)
    [delivery] = orders.publish()
    lease = orders.lease()
    orders.as_owner("UPDATE queue SET expires_at = now() - interval '1 s', due_at = now() + interval '1 hour'")
    assert orders.claim().ended == 0
    transact(access, partial(end_listed, statement=EXPIRE_LISTED, tenant=orders.tenant, keys=[(orders.stream, 1)]))
    assert cancelled(orders, delivery) is Cancelled.DELIVERING
    orders.settle(settled(lease, Verdict.DELIVERED))
    assert orders.rows("state", "settlements") == [("delivered",)]


@pytest.mark.parametrize(("lease_left", "count", "state"), [("1 hour", 1, "cancelled"), ("-1 s", 0, "expired")])
def test_a_bulk_cancel_ends_an_expired_delivery_according_to_its_lease(
    access: Access, lease_left: str, count: int, state: str
):
    orders = new_recipient(access)
    orders.publish()
    orders.lease()
    update = "UPDATE queue SET expires_at = now() - interval '1 s', due_at = now() + interval 'LEFT'"
    orders.as_owner(update.replace("LEFT", lease_left))
    result = run_operation(access, cancel_all, PendingDeliveries())
    assert (result.cancelled, result.in_flight) == (count, count)
    assert orders.rows("state", "settlements") == [(state,)]


def test_other_tenants_and_projects_cannot_cancel(access: Access):
    orders, other = new_recipient(access), new_recipient(access, tenant="other")
    [delivery] = orders.publish()
    intent = insert_intent(access)
    assert cancelled(orders, uuid4()) is Cancelled.NOT_QUEUED
    for each in (delivery, intent):
        assert cancelled(orders, each, project="gemini") is Cancelled.NOT_QUEUED
        assert cancelled(other, each) is Cancelled.NOT_QUEUED
    assert orders.lease().delivery == delivery


def test_an_intent_with_the_id_of_a_delivery_does_not_hide_the_delivery(access: Access):
    """Cancelling removed only the abandoned intent, and reported success."""
    orders = new_recipient(access)
    [dead], [in_flight, waiting, elsewhere] = orders.kill(), orders.publish(3)
    orders.claim(fresh=1)
    for delivery in (dead, in_flight, waiting):
        insert_intent(access, delivery=delivery, idempotency_key=shown(orders, delivery).idempotency_key)
    insert_intent(access, delivery=elsewhere, project="gemini")
    for project, state in (("apollo", "pending"), ("gemini", "unsealed")):
        assert transact(access, partial(show_in, tenant="acme", project=project, delivery=elsewhere)).state == state
    with pytest.raises(AdminError, match="no such delivery"):
        transact(access, partial(show_in, tenant="acme", project="mercury", delivery=elsewhere))

    assert cancelled(orders, waiting) is Cancelled.CANCELLED
    assert cancelled(orders, waiting) is Cancelled.NOT_QUEUED
    assert cancelled(orders, elsewhere, project="gemini") is Cancelled.INTENT_CANCELLED
    for delivery, problem in ((dead, "is dead"), (in_flight, "is being sent")):
        with pytest.raises(AdminError, match=problem):
            run_operation(access, cancel_delivery, OneDelivery("apollo", str(delivery)))
    assert orders.rows("sequence", "queue") == [(2,), (4,)]
    assert len(run_operation(access, list_intents, IntentQuery()).items) == 3


@pytest.mark.parametrize(("code", "key"), [("idempotency_conflict", ""), (None, ""), ("destination_unknown", "other")])
def test_a_delivery_and_an_intent_with_the_same_id_are_cancelled_separately(access: Access, code: str | None, key: str):
    """Regression: the intent blocked the cancellation, or was removed before the relay had reported its conflict."""
    orders = new_recipient(access)
    first, second = orders.publish(2)
    for each in (first, second):
        insert_intent(access, delivery=each, code=code, idempotency_key=key or shown(orders, each).idempotency_key)
    for _ in range(2):  # A repeated call must not remove the intent either.
        run_operation(access, cancel_delivery, OneDelivery("apollo", str(first)))
    assert run_operation(access, cancel_all_intents, IntentFilter("apollo", delivery=str(second))).cancelled == 1
    assert orders.rows("sequence", "queue") == [(2,)]
    assert [each.delivery for each in run_operation(access, list_intents, IntentQuery()).items] == [str(first)]


def test_cancel_waits_for_an_intent_that_is_being_signed(access: Access):
    orders = new_recipient(access)
    intent = insert_intent(access)

    async def work(connection: Connection) -> Cancelled:
        async def relay(other: Connection) -> None:
            [taken] = await take_intents(other, "acme", limit=1)
            waiting.set()
            await waits_behind(other)
            await publish(other, orders, 1, delivery=taken.delivery)
            await drop_intents(other, "acme", [taken.delivery])

        waiting = asyncio.Event()
        signing = asyncio.create_task(transact_in_loop(access, relay))
        await waiting.wait()
        outcome = await cancel(connection, "acme", "apollo", intent)
        await signing
        return outcome

    assert transact(access, work) is Cancelled.CANCELLED
    assert_consistent(access)


async def waits_behind(connection: Connection) -> None:
    """Wait until this connection blocks another session."""
    waiting = "SELECT FROM pg_locks l WHERE NOT l.granted AND %s = ANY (pg_blocking_pids(l.pid))"
    while (await connection.execute(waiting, [connection.info.backend_pid])).rowcount == 0:
        pass


@pytest.mark.parametrize("mode", ["push", "pull"])
def test_send_now_predicts_the_fate_of_an_expired_last_attempt(access: Access, mode: Mode):
    """Only a worker's expired lease is refunded."""
    orders = new_recipient(access, mode=mode)
    [delivery] = orders.publish()
    orders.as_owner("UPDATE queue SET attempt_limit = 1")
    orders.lease(mode=mode)
    orders.end_leases()
    refusal = pytest.raises(AdminError, match="the next claim makes the delivery a dead letter")
    with refusal if mode == "pull" else nullcontext():
        run_operation(access, send_delivery_now, OneDelivery("apollo", str(delivery)))
    assert len(orders.claim(mode=mode).leases) == (mode == "push")


@pytest.mark.parametrize("is_intent", [False, True])
def test_a_cancellation_that_races_with_a_redrive_or_an_intent_asks_for_a_repeat(
    access: Access, monkeypatch: pytest.MonkeyPatch, *, is_intent: bool
):
    """Regression: the error said that nothing was left to cancel, and the delivery was then sent."""
    orders = new_recipient(access)
    [delivery] = [insert_intent(access)] if is_intent else orders.publish()
    monkeypatch.setattr("postseal.delivery.deliveries.cancel", AsyncMock(return_value=Cancelled.NOT_QUEUED))
    with pytest.raises(AdminError, match="cancel it again"):
        run_operation(access, cancel_delivery, OneDelivery("apollo", str(delivery)))


def test_a_redrive_that_races_with_the_last_attempt_asks_for_a_repeat(access: Access, monkeypatch: pytest.MonkeyPatch):
    """Regression: the error advised a new delivery, which the receiver could not recognise as a repeat."""
    [delivery] = new_recipient(access).kill(1)
    monkeypatch.setattr("postseal.delivery.dead_letters.redrive_one", AsyncMock(return_value=None))
    with pytest.raises(AdminError, match="repeat the call"):
        run_operation(access, redrive, RedriveOne("apollo", str(delivery)))


@pytest.mark.parametrize(("backoff_s", "expected"), [(5, "receiver_busy"), (3000, "backing_off")])
def test_the_longer_of_backoff_and_pause_explains_the_delay(access: Access, backoff_s: int, expected: str):
    """The advice for a short backoff was `send-now`, which ended the pause that the receiver had requested."""
    orders = new_recipient(access)
    failed, _ = orders.publish(2)
    orders.settle(settled(orders.lease(fresh=1), Verdict.RETRY, Code.STATUS_5XX, delay_s=backoff_s))
    orders.as_owner("UPDATE destination_health SET paused_until = now() + interval '10 minutes'")
    why = shown(orders, failed).why
    assert why is not None
    assert why.code == expected
