"""A broadcast reaches each device once, and before any later command."""

import asyncio
import json
import re
from collections import Counter
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from structlog.testing import capture_logs
from test_enqueue import FailingKeys, enqueue_one, enqueued, refuse

from fleet import as_owner, enrol
from outgoing import (
    PROJECT,
    TENANT,
    Destination,
    decision,
    delivery_request,
    insert_intent,
    new_destination,
    require_whole,
    signing_key,
)
from postseal.database.access import Access
from postseal.database.pool import Connection, Database, Part
from postseal.delivery import broadcasts, commands, destinations, pending
from postseal.delivery.dead_letters import DISMISS_LISTED, DeadFilter, dismiss_some, redrive_some
from postseal.delivery.deliveries import DestinationName
from postseal.delivery.enqueue import NotEnqueued, Outbox
from postseal.delivery.failover import begin_timeline
from postseal.delivery.relay import Relay
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Reason, Refused, Unavailable
from postseal.registry.devices import DeviceName
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import PemFolder, SigningFailed
from postseal.service.backlog import read_intents
from postseal.service.worker import composed_worker
from postseal.settings import Settings
from postseal.wire.envelope import canonical_json
from postseal.wire.payload import Kind
from until import until, until_async, waits_for_lock

pytestmark = pytest.mark.anyio


@pytest.fixture
def devices(access: Access, public_key: bytes) -> list[Destination]:
    return [new_destination(access, name, mode="pull") for name in "abc"]


async def send(outbox: Outbox, key: str, names: list[str] | None = None) -> broadcasts.AcceptedBroadcast:
    return await broadcasts.accept(outbox, TENANT, PROJECT, names, delivery_request("", idempotency_key=key), "owner-1")


async def drain(outbox: Outbox) -> None:
    relay = Relay(outbox, outbox.database, poll_s=1)
    while await relay.serve_broadcasts():
        pass


def keys(device: Destination) -> list[str]:
    return [row.idempotency_key for row in device.rows()]


async def test_concurrent_callers_and_relays_send_once(
    outbox: Outbox, devices: list[Destination], access: Access, public_key: bytes, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_DESTINATIONS", 1)
    others = [new_destination(access, "a", mode="pull", **place) for place in ({"tenant": "beta"}, {"project": "zeus"})]
    new_destination(access, "retired", mode="pull").disable("retired")
    request = delivery_request("")
    calls = [broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1") for _ in range(2)]
    assert sorted((each.new, each.devices) for each in await asyncio.gather(*calls)) == [(False, 3), (True, 3)]
    others.append(new_destination(access, "later", mode="pull"))
    await asyncio.gather(drain(outbox), drain(outbox))
    for device in devices:
        assert [row.event["data"] for row in require_whole(device, public_key)] == [request.data]
    assert not any(map(keys, others))
    with as_owner(access) as owner:
        assert owner.execute("SELECT request FROM broadcasts").fetchall() == [(None,)]


async def test_the_copies_share_one_encoding(
    outbox: Outbox, devices: list[Destination], monkeypatch: pytest.MonkeyPatch
):
    """Regression: 60 KB of small numbers took 80 ms for each device."""
    await send(outbox, "command-1")
    monkeypatch.setattr("postseal.delivery.enqueue.canonical_json", encode := Mock(wraps=canonical_json))
    await drain(outbox)
    assert ([keys(device) for device in devices], encode.call_count) == ([["command-1"]] * 3, 1)


async def test_a_later_command_does_not_overtake(outbox: Outbox, devices: list[Destination]):
    await send(outbox, "command-1")
    await send(outbox, "command-2")
    await enqueued(outbox, delivery_request("a", idempotency_key="command-3"))
    assert await outbox.next_sequence(TENANT, PROJECT, "b") == 3
    await drain(outbox)
    both = ["command-1", "command-2"]
    assert [keys(device) for device in devices] == [[*both, "command-3"], both, both]


async def test_a_command_is_deferred_while_broadcasts_remain(
    outbox: Outbox, devices: list[Destination], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_TARGETS", 1)
    monkeypatch.setattr(broadcasts, "MAX_UNFINISHED", 3)
    for number in range(3):
        await send(outbox, f"command-{number}")
    with pytest.raises(Unavailable, match="still being signed"):
        await send(outbox, "one-too-many")
    request = delivery_request("a", idempotency_key="command-3")
    deferred = await enqueue_one(outbox, request)
    assert isinstance(deferred, NotEnqueued)
    assert deferred.reason is Reason.UNAVAILABLE  # `signing_unavailable` would blame the key.
    await enqueued(outbox, request)
    assert keys(devices[0]) == [f"command-{number}" for number in range(4)]


@pytest.mark.parametrize(
    ("broadcast_keys", "own_key", "has_failed_over"),
    [("ba", None, False), ("b", "a", False), ("", "a", True), ("bab", "a", True)],
)
async def test_replacing_does_not_deadlock_with_a_settlement(
    outbox: Outbox,
    devices: list[Destination],
    access: Access,
    broadcast_keys: str,
    own_key: str | None,
    has_failed_over: bool,
):
    """The transaction waited for a queue row while it held a later queue row or a health row."""
    for key in "ab":
        await enqueued(outbox, delivery_request("a", replace_key=key))
    for key in broadcast_keys:
        await broadcasts.accept(outbox, TENANT, PROJECT, ["a"], delivery_request("", replace_key=key), "owner-1")
    if has_failed_over:
        await outbox.database.transact(begin_timeline, tenant=None)
    items = [(PROJECT, "owner-1", delivery_request("a", replace_key=own_key))]
    enqueue = partial(outbox.enqueue_in, tenant=TENANT, items=items, budget_s=60, lock_timeout="0")
    with as_owner(access) as owner:
        with owner.transaction():
            owner.execute("SELECT FROM queue WHERE sequence = 1 FOR UPDATE")
            enqueuing = asyncio.create_task(outbox.database.transact(enqueue, tenant=TENANT))
            await until_async(lambda: waits_for_lock(access))
            owner.execute("SELECT FROM queue FOR UPDATE NOWAIT")
            owner.execute("SELECT FROM destination_health FOR UPDATE NOWAIT")
        await enqueuing
        pending_count = "SELECT sum(highest - settled) FROM destinations JOIN destination_health USING (tenant, stream)"
        assert owner.execute(pending_count).fetchall() == [(3 + len(broadcast_keys),)]
    sent, rows = ["a", "b", *broadcast_keys, own_key], devices[0].rows()
    assert [row.expires_at is not None for row in rows] == [key in sent[n + 1 :] for n, key in enumerate(sent)]
    assert (rows[2].sequence > 3) == has_failed_over


async def test_a_broadcast_survives_failed_transactions_signatures_and_locks(
    outbox: Outbox, devices: list[Destination], access: Access, folder: Path
):
    await send(outbox, "command-1")
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE broadcast_results ADD CONSTRAINT crash CHECK (false)")
        await drain(outbox)
        owner.execute("ALTER TABLE broadcast_results DROP CONSTRAINT crash")
        assert [device.highest() for device in devices] == [0, 0, 0]
        await drain(replace(outbox, keys=FailingKeys(folder, refuse, call=2)))
        assert [device.highest() for device in devices] == [1, 0, 0]
        with owner.transaction():
            owner.execute("SELECT FROM destinations WHERE destination = 'b' FOR UPDATE")
            await drain(outbox)
            assert [device.highest() for device in devices] == [1, 0, 1]
    await drain(outbox)
    assert [keys(device) for device in devices] == [["command-1"]] * 3


async def test_refused_devices_do_not_stop_the_rest(outbox: Outbox, devices: list[Destination], access: Access):
    new_destination(access, "full", mode="pull", max_pending=1)
    await enqueued(outbox, delivery_request("full"))
    sent = await send(outbox, "command-1", ["a", "a", "b", "c", "full", "orders"])
    devices[0].disable("deleted")
    devices[1].disable()
    await drain(outbox)
    devices[2].end(1, "delivered")
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        shown = await admin.transact(lambda c: broadcasts.describe(c, TENANT, PROJECT, sent.broadcast), tenant=TENANT)
    assert {state: n for state, n in shown.states.items() if n} == {"refused": 3, "pending": 1, "delivered": 1}
    codes = {each.device: each.code for each in shown.refused}
    assert codes == {"a": "destination_unknown", "full": "destination_full", "orders": "destination_unknown"}


async def test_the_lifetime_counts_from_acceptance(outbox: Outbox, devices: list[Destination], access: Access):
    sent: list[str] = []
    for key, lifetime_s in (("command-1", 600), ("command-2", 7200)):
        request = delivery_request("", idempotency_key=key, expires_in_s=lifetime_s)
        sent.append((await broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1")).broadcast)
    with as_owner(access) as owner:
        owner.execute("UPDATE broadcasts SET created_at = created_at - interval '1 hour'")
    await drain(outbox)
    assert keys(devices[0]) == ["command-2"]
    assert await cancel(access, outbox, sent[0]) == (0, {"expired": 3})


async def test_refusals_count_against_the_budget_of_a_transaction(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    """Refusing large data for many devices took longer than a transaction may, so the relay repeated it forever."""
    for key in ("command-1", "command-2"):
        request = delivery_request("", idempotency_key=key, expires_in_s=600)
        await broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1")
    await send(outbox, "command-3", ["a"])
    monkeypatch.setattr("postseal.delivery.enqueue.GROUP_BUDGET_S", 0.0)
    with as_owner(access) as owner:
        owner.execute("UPDATE broadcasts SET created_at = created_at - interval '1 hour'")
        for done in range(1, 7):
            await outbox.relay_broadcasts(TENANT, PROJECT)
            assert owner.execute("SELECT FROM broadcast_results").rowcount == done
    await enqueued(outbox, delivery_request("a", idempotency_key="command-4"))
    assert keys(devices[0]) == ["command-3", "command-4"]


@pytest.mark.usefixtures("devices")
async def test_a_relay_without_the_key_file_advises_copying_it(outbox: Outbox, tmp_path: Path):
    await send(outbox, "command-1")
    with pytest.raises(SigningFailed, match="lacks the active key's file, copy it"):
        await replace(outbox, keys=PemFolder(tmp_path / "empty")).relay_broadcasts(TENANT, PROJECT)


async def test_a_broadcast_beyond_the_budget_is_signed_later(
    outbox: Outbox, devices: list[Destination], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.enqueue.MAX_SIGNED_BYTES", 1)
    await send(outbox, "command-1")
    await drain(outbox)
    assert [keys(device) for device in devices] == [["command-1"]] * 3


async def test_a_relay_that_lacks_the_kind_still_signs(outbox: Outbox, devices: list[Destination]):
    accepting = replace(outbox, kinds={"jobs.pause": Kind("jobs.pause", {}, lambda _data: None)})
    request = delivery_request("", data={"kind": "jobs.pause", "hours": 0.5})
    await broadcasts.accept(accepting, TENANT, PROJECT, None, request, "owner-1")
    await drain(outbox)
    assert [row.event["data"] for row in devices[0].rows()] == [request.data]


@pytest.mark.usefixtures("devices")
async def test_a_project_at_its_limit_does_not_block_another(
    outbox: Outbox, access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(broadcasts, "MAX_UNFINISHED", 1)
    new_destination(access, "a", mode="pull", project="zeus")
    await send(outbox, "command-1")
    assert (await broadcasts.accept(outbox, TENANT, "zeus", None, delivery_request(""), "owner-1")).new


async def cancel(access: Access, outbox: Outbox, broadcast: str) -> tuple[int, dict[str, int]]:
    """Cancel a broadcast. Return the number of cancelled commands, and the states that then have devices."""
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT, delivery_database=outbox.database, outbox=outbox)
        request = broadcasts.OneBroadcast(PROJECT, broadcast)
        result = await broadcasts.cancel_broadcast(operator, request)
        shown = await broadcasts.show_broadcast(operator, request)
    return result.cancelled, {state: count for state, count in shown.states.items() if count}


@pytest.mark.parametrize("is_signed", [False, True])
async def test_a_cancellation_spares_a_broadcast_that_takes_its_number_after_a_failover(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch, *, is_signed: bool
):
    sent = await send(outbox, "command-1")
    if is_signed:
        await drain(outbox)
    steps = iter(range(3))

    async def fail_over(_: Operator) -> None:
        if next(steps, None) == is_signed:  # The first step cancels unsigned commands, and the second signed ones.
            with as_owner(access) as owner:
                owner.execute("UPDATE broadcasts SET broadcast = gen_random_uuid()")

    monkeypatch.setattr(Operator, "require_credential", fail_over)
    with pytest.raises((Refused, AdminError), match=re.escape(broadcasts.NO_BROADCAST)):
        await cancel(access, outbox, sent.broadcast)
    await drain(outbox)
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM queue").rowcount == len(devices)


@pytest.mark.usefixtures("devices")
async def test_results_keep_a_device_whose_name_a_push_destination_has_taken(outbox: Outbox, access: Access):
    sent = await send(outbox, "first")
    await drain(outbox)
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE destinations SET mode = 'push', url = 'https://example.net/', created_at = clock_timestamp()"
            " WHERE destination = 'b'"
        )
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT)
        for broadcast, names in ((sent.broadcast, "abc"), (None, "ac")):
            listed = await commands.list_commands(operator, commands.CommandsQuery(PROJECT, broadcast=broadcast))
            assert [each.device for each in listed.items] == list(names)
            for each in listed.items:
                assert await commands.show_command(operator, commands.OneCommand(PROJECT, each.command)) == each


async def test_cancelling_ends_unsigned_and_queued_commands_of_one_broadcast(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_TARGETS", 2)
    unsigned = [new_destination(access, name, mode="pull") for name in "def"]
    await send(outbox, "before")
    mistake = await send(outbox, "mistake")
    for device in devices:
        await enqueued(outbox, delivery_request(device.name, idempotency_key="after"))
    devices[0].end(2, "delivered")

    states = {"delivered": 1, "cancelled": 5}
    assert await cancel(access, outbox, mistake.broadcast) == (5, states)
    assert await cancel(access, outbox, mistake.broadcast) == (0, states)
    await drain(outbox)
    assert [keys(device) for device in unsigned] == [["before"]] * 3
    with as_owner(access) as owner:
        queued = owner.execute("SELECT idempotency_key FROM queue JOIN deliveries USING (tenant, stream, sequence)")
        assert Counter(key for (key,) in queued) == {"before": 6, "after": 3}
        audited = owner.execute("SELECT detail FROM audit_events WHERE action = 'broadcast.cancel'")
        assert sum(detail["devices"] for (detail,) in audited) == 5


@pytest.mark.usefixtures("devices")
async def test_a_replaced_command_does_not_count_as_cancelled(outbox: Outbox, access: Access):
    request = delivery_request("", idempotency_key="old", replace_key="config")
    old = await broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1")
    for key in ("newer", "newest"):
        await enqueued(outbox, delivery_request("a", idempotency_key=key, replace_key="config"))
    assert await cancel(access, outbox, old.broadcast) == (2, {"replaced": 1, "cancelled": 2})
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT)
        assert (await pending.cancel_all(operator, pending.PendingDeliveries())).cancelled == 1


@pytest.mark.parametrize("is_by_filter", [False, True])
async def test_cancelling_covers_commands_that_were_sent_ahead_with_the_same_key(
    outbox: Outbox, devices: list[Destination], access: Access, *, is_by_filter: bool
):
    """Regression: canaries counted as cancelled, although one had run the command and another ran it later."""
    data = decision()
    for name, content in (("a", data), ("b", data), ("c", decision())):
        await enqueued(outbox, delivery_request(name, idempotency_key="rollout", data=content))
    devices[0].end(1, "delivered")
    request = delivery_request("", idempotency_key="rollout", data=data)
    rollout = await broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1")
    if is_by_filter:
        async with Database(access.of(Part.ADMIN), prepare=True) as admin:
            operator = Operator(admin, Settings(), "owner-1", TENANT)
            assert (await pending.cancel_all(operator, pending.PendingDeliveries(destination="a"))).cancelled == 0
    assert await cancel(access, outbox, rollout.broadcast) == (2, {"delivered": 1, "cancelled": 2})
    with as_owner(access) as owner:
        assert owner.execute("SELECT stream FROM queue").fetchall() == [(devices[2].stream,)]


@pytest.mark.usefixtures("devices")
async def test_listing_the_broadcast_of_another_project_fails(outbox: Outbox, access: Access):
    new_destination(access, project="zeus")
    query = commands.CommandsQuery("zeus", broadcast=(await send(outbox, "first")).broadcast)
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        with pytest.raises(AdminError, match="no such broadcast"):
            await commands.list_commands(Operator(admin, Settings(), "owner-1", TENANT), query)


@pytest.mark.usefixtures("devices")
async def test_a_sender_with_its_own_key_learns_why_a_broadcast_blocks_it(outbox: Outbox, tmp_path: Path):
    await send(outbox, "first")
    with pytest.raises(Refused, match="earlier broadcast") as refused:
        await replace(outbox, keys=PemFolder(tmp_path / "missing")).next_sequence(TENANT, PROJECT, "a")
    assert refused.value.reason is Reason.SIGNING_UNAVAILABLE


async def test_only_a_late_intent_reaches_another_receiver_with_a_deleted_name(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    delete_step = destinations._delete_step

    async def send_both(key: str) -> None:
        await send(outbox, f"{key}-broadcast", ["a"])
        insert_intent(access, destination="a", data=json.dumps(decision()), idempotency_key=f"{key}-intent")

    async def after_senders(*arguments: Any) -> bool:
        await send_both("during")
        return await delete_step(*arguments)

    monkeypatch.setattr(destinations, "_delete_step", after_senders)
    await send_both("before")
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT, [PROJECT])
        await destinations.delete_destination(operator, DestinationName(PROJECT, "a"))
        await send_both("after")
        values = {"project": PROJECT, "destination": "a", "mode": "push", "url": "https://other.example/"}
        values |= {"tenant": TENANT, "unordered": True, "max_pending": 10}
        await admin.transact(lambda connection: connection.execute(destinations.CREATE, values), tenant=TENANT)
    await drain(outbox)
    await Relay(outbox, outbox.database, poll_s=1).once()
    assert keys(devices[0]) == ["during-intent", "after-intent"]


async def test_unsigned_commands_are_counted_listed_and_cancelled_with_the_queue(
    outbox: Outbox, devices: list[Destination], access: Access, folder: Path
):
    """`delivery cancel --all` cancelled nothing, and the commands were delivered later."""
    others = [new_destination(access, "a", mode="pull", **place) for place in ({"tenant": "beta"}, {"project": "zeus"})]
    signing_key(access, folder, tenant="beta")
    for other in others:
        await broadcasts.accept(outbox, other.tenant, other.project, None, delivery_request(""), "owner-1")
    first, second = await send(outbox, "first"), await send(outbox, "second", ["a"])
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT, [PROJECT])
        for filters, count in (({"code": "deferred"}, 0), ({"destination": "b"}, 1)):
            request = pending.PendingDeliveries(**filters)
            counted = await pending.count_pending(operator, request)
            assert (counted.count, counted.newest_at_ms is None) == (count, not count)
            assert (await pending.cancel_all(operator, request)).cancelled == count
        await destinations.delete_destination(operator, DestinationName(PROJECT, "c"))
        listed = await broadcasts.list_broadcasts(operator, broadcasts.BroadcastQuery(PROJECT))
        assert [(each.broadcast, each.waiting) for each in listed.items] == [
            (second.broadcast, 1),
            (first.broadcast, 1),
        ]
        gauges = await outbox.database.transact(read_intents, tenant=None)
        assert (gauges["intents"], gauges["intent_age_s"] > 0) == (4, True)
        assert (await pending.cancel_all(operator, pending.PendingDeliveries())).cancelled == 2
    await drain(outbox)
    assert not any(map(keys, devices))
    assert all(map(keys, others))
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM broadcast_results WHERE code = 'cancelled'").rowcount == 4


@pytest.mark.usefixtures("devices")
async def test_one_statement_cancels_the_commands_of_many_devices(outbox: Outbox, access: Access):
    mistake = await send(outbox, "mistake")
    await drain(outbox)
    assert await cancel(access, outbox, mistake.broadcast) == (3, {"cancelled": 3})
    with as_owner(access) as owner:
        assert owner.execute("SELECT DISTINCT xmin::text, cmin::text FROM settlements").rowcount == 1
        assert owner.execute("SELECT sum(settled) FROM destination_health").fetchall() == [(3,)]


async def test_the_relay_does_not_fill_the_disk(
    outbox: Outbox, devices: list[Destination], destination: Destination, access: Access, folder: Path
):
    """One broadcast of large data used the reserve too, and PostgreSQL crashed."""
    await send(outbox, "command-1")
    insert_intent(access, data=json.dumps(decision()))
    disk = Mock(min_free_bytes=100)
    settings = Settings(data_dir=str(folder.parent), signing_keys_dir=str(folder))
    async with composed_worker(settings, replace(access, disk=disk)) as delivery:
        for free_bytes, intents, signed in ((99, 0, 0), (199, 1, 0), (200, 1, 1)):
            disk.free_bytes, disk.has_room = free_bytes, free_bytes >= 100
            delivery.relay._failed_tenants.discard(TENANT)
            await delivery.relay.once()
            await delivery.relay.serve_broadcasts()
            assert (destination.highest(), devices[0].highest()) == (intents, signed)


@pytest.mark.parametrize("first", ["once", "serve_broadcasts"])
async def test_the_relay_waits_while_the_queue_is_unlogged(
    outbox: Outbox,
    devices: list[Destination],
    destination: Destination,
    access: Access,
    folder: Path,
    monkeypatch: pytest.MonkeyPatch,
    first: str,
):
    """The relay moved durable intents and broadcasts into a table that a crash empties."""
    await send(outbox, "command-1")
    insert_intent(access, data=json.dumps(decision()))
    monkeypatch.setattr("postseal.database.access.GATE_VALID_S", 0.0)
    async with composed_worker(Settings(data_dir=str(folder.parent), signing_keys_dir=str(folder)), access) as delivery:
        for persistence, expected in (("UNLOGGED", 0), ("LOGGED", 1)):
            with as_owner(access) as owner:
                owner.execute(f"ALTER TABLE queue SET {persistence}".encode())
            delivery.relay._failed_tenants.discard(TENANT)
            for step in (first, "once", "serve_broadcasts"):
                await getattr(delivery.relay, step)()
            assert (destination.highest(), devices[0].highest()) == (expected, expected)


async def test_cancelling_waits_for_a_transaction_that_is_signing(
    outbox: Outbox, devices: list[Destination], access: Access
):
    mistake = await send(outbox, "mistake")

    def is_blocked() -> bool:
        with as_owner(access) as owner:
            waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
            return owner.execute(waiting).rowcount > 0

    async def sign(connection: Connection) -> asyncio.Task[tuple[int, dict[str, int]]]:
        await outbox.enqueue_in(connection, TENANT, [(PROJECT, "owner-1", delivery_request(devices[0].name))])
        cancelling = asyncio.create_task(cancel(access, outbox, mistake.broadcast))
        await asyncio.to_thread(until, is_blocked)
        return cancelling

    assert await (await outbox.database.transact(sign, tenant=TENANT)) == (3, {"cancelled": 3})


async def test_cancelling_dismisses_the_dead_letters_of_one_broadcast(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    """A later redrive of all dead letters sent the cancelled command."""
    await send(outbox, "before")
    mistake = await send(outbox, "mistake")
    await drain(outbox)
    for device, sequence in ((devices[0], 1), (devices[0], 2), (devices[2], 2)):
        device.end(sequence, "dead", "attempts_exhausted")
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_TARGETS", 2)
    assert await cancel(access, outbox, mistake.broadcast) == (3, {"cancelled": 3})
    with as_owner(access) as owner:
        assert owner.execute("SELECT sequence FROM settlements WHERE state = 'dead'").fetchall() == [(1,)]


async def test_a_redrive_during_the_cancellation_does_not_escape_it(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    mistake = await send(outbox, "mistake")
    await drain(outbox)
    devices[0].end(1, "dead", "attempts_exhausted")
    end_listed, redrives = pending.end_listed, list[asyncio.Task[int]]()
    redrive = partial(redrive_some, tenant=TENANT, project=PROJECT, filters=DeadFilter(), budget=1)

    async def redrive_before_dismissing(connection: Connection, statement: Any, *others: Any) -> pending.Step:
        if statement is DISMISS_LISTED and not redrives:
            redrives.append(asyncio.create_task(admin.transact(redrive, tenant=TENANT)))
            await until_async(lambda: redrives[0].done() or waits_for_lock(access))
        return await end_listed(connection, statement, *others)

    monkeypatch.setattr(pending, "end_listed", redrive_before_dismissing)
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        assert await cancel(access, outbox, mistake.broadcast) == (3, {"cancelled": 3})
        assert await redrives[0] == 0


async def test_a_redrive_does_not_undo_a_dismissal_that_it_waited_for(
    outbox: Outbox, devices: list[Destination], access: Access
):
    await enqueued(outbox, delivery_request("a"))
    devices[0].end(1, "dead", "attempts_exhausted")
    redrive = partial(redrive_some, tenant=TENANT, project=PROJECT, filters=DeadFilter(), budget=1)

    async def dismiss(connection: Connection) -> asyncio.Task[int]:
        assert await dismiss_some(connection, TENANT, PROJECT, DeadFilter()) == 1
        redriving = asyncio.create_task(admin.transact(redrive, tenant=TENANT))
        await until_async(lambda: waits_for_lock(access))
        return redriving

    async with Database(access.of(Part.ADMIN), prepare=True, size=4) as admin:
        assert await (await admin.transact(dismiss, tenant=TENANT)) == 0


@pytest.mark.usefixtures("devices")
async def test_a_signed_broadcast_does_not_count_while_others_wait(outbox: Outbox, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_DESTINATIONS", 1)
    monkeypatch.setattr(broadcasts, "MAX_UNFINISHED", 2)
    await send(outbox, "large")
    await send(outbox, "small", ["a"])
    await outbox.relay_broadcasts(TENANT, PROJECT)
    assert (await send(outbox, "third")).new


@pytest.mark.usefixtures("devices")
async def test_a_cancellation_that_times_out_says_to_retry_it(
    outbox: Outbox, access: Access, monkeypatch: pytest.MonkeyPatch
):
    mistake = await send(outbox, "mistake")
    with monkeypatch.context() as patch, as_owner(access) as owner, owner.transaction():
        patch.setattr("postseal.database.transaction.SET_PLANS", "set_config('lock_timeout', '1ms', true)")
        owner.execute("SELECT FROM destinations FOR UPDATE")
        with pytest.raises(Unavailable, match=r"timed out.*retry it"):
            await cancel(access, outbox, mistake.broadcast)
    assert await cancel(access, outbox, mistake.broadcast) == (3, {"cancelled": 3})


async def test_refused_commands_are_logged_once(outbox: Outbox, devices: list[Destination], access: Access):
    for key in ("first", "second"):
        request = delivery_request("", idempotency_key=key, expires_in_s=600)
        await broadcasts.accept(outbox, TENANT, PROJECT, None, request, "owner-1")
    with as_owner(access) as owner:
        owner.execute("UPDATE broadcasts SET created_at = created_at - interval '1 hour'")
    with capture_logs() as logs:
        await drain(outbox)
    [entry] = logs
    assert (entry["event"], entry["codes"]) == ("broadcast_commands_refused", {"expired": len(devices)})


@pytest.mark.usefixtures("two_lines_per_tenant", "public_key")
async def test_refused_commands_in_many_projects_do_not_flood_the_log(outbox: Outbox, access: Access):
    for project in "abc":
        new_destination(access, "d1", mode="pull", project=project)
        await broadcasts.accept(outbox, TENANT, project, None, delivery_request("", expires_in_s=600), "owner-1")
    with as_owner(access) as owner:
        owner.execute("UPDATE broadcasts SET created_at = created_at - interval '1 hour'")
    with capture_logs() as logs:
        await drain(outbox)
    assert [entry["event"] for entry in logs] == ["broadcast_commands_refused"] * 2


@pytest.mark.usefixtures("devices")
async def test_the_refused_commands_of_a_broadcast_share_one_audit_event(
    outbox: Outbox, access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_DESTINATIONS", 1)
    await send(outbox, "accepted")
    await cancel(access, outbox, (await send(outbox, "cancelled")).broadcast)
    refused = await send(outbox, "refused", ["a", "b", "c", "stranger"])
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET max_pending = 1 WHERE destination <> 'a'")
        await asyncio.gather(drain(outbox), drain(outbox))
        await drain(outbox)
        query = "SELECT project, account, action, occurrences, detail FROM audit_events WHERE outcome = 'refused'"
        detail = {"broadcast": refused.broadcast, "codes": {"destination_full": 2, "destination_unknown": 1}}
        assert owner.execute(query).fetchall() == [(PROJECT, "owner-1", "broadcast.send", 3, detail)]


@pytest.mark.usefixtures("devices")
async def test_a_transaction_finishes_many_small_broadcasts_but_only_one_large_one(outbox: Outbox, access: Access):
    """Regression: counting the results of ten large broadcasts timed out in every attempt, so their data stayed."""
    for number in range(14):
        await send(outbox, f"command-{number}")
    with as_owner(access) as owner:
        owner.execute("DELETE FROM broadcast_queue")
        owner.execute("UPDATE broadcasts SET devices = 100000 WHERE idempotency_key IN ('command-0', 'command-1')")
        for unfinished in (13, 12, 0):
            await outbox.relay_broadcasts(TENANT, PROJECT)
            assert owner.execute("SELECT count(request) FROM broadcasts").fetchall() == [(unfinished,)]


@pytest.mark.parametrize(("project", "max_destinations"), [(PROJECT, 3), ("zeus", 1), ("zeus", 200)])
async def test_a_backlog_does_not_hold_up_a_broadcast_to_another_device(
    outbox: Outbox,
    devices: list[Destination],
    access: Access,
    monkeypatch: pytest.MonkeyPatch,
    project: str,
    max_destinations: int,
):
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_DESTINATIONS", max_destinations)
    monkeypatch.setattr("postseal.delivery.broadcast_queue.MAX_TARGETS", 1)
    for number in range(3):
        await send(outbox, f"command-{number}")
    newer = new_destination(access, "newer", mode="pull", project=project)
    await broadcasts.accept(outbox, TENANT, project, ["newer"], delivery_request(""), "owner-1")
    relay = Relay(outbox, outbox.database, poll_s=1)
    for _ in range(2):
        await relay.serve_broadcasts()
    assert (newer.highest(), sum(device.highest() for device in devices)) == (1, 1)
    for _ in range(8):  # An empty round would make the relay sleep.
        assert await relay.serve_broadcasts()
    assert [keys(device) for device in devices] == [["command-0", "command-1", "command-2"]] * 3


async def test_a_smaller_payload_limit_does_not_discard_an_accepted_broadcast(
    outbox: Outbox, devices: list[Destination]
):
    await send(outbox, "command-1")
    strict = replace(outbox, max_payload_bytes=100)
    assert isinstance(await enqueue_one(strict, delivery_request("a")), NotEnqueued)
    await drain(strict)
    assert [keys(device) for device in devices] == [["command-1"]] * 3


@pytest.mark.usefixtures("devices")
@pytest.mark.parametrize("reason", ["deleted", "retired"])
async def test_a_deleted_or_retired_destination_is_unknown_at_once(outbox: Outbox, access: Access, reason: str):
    with as_owner(access) as owner:
        disable = "UPDATE destinations SET disabled_at = now(), disabled_reason = %s WHERE destination = 'a'"
        owner.execute(disable, [reason])
    assert (await send(outbox, "key", ["a", "b"])).unknown == ["a"]


async def test_a_broadcast_to_all_reports_current_devices_without_a_pull_destination(
    outbox: Outbox, devices: list[Destination], access: Access, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(broadcasts, "MAX_REFUSALS_SHOWN", 1)
    for name in ("a", "b", "pushed", "left", "retired"):
        enrol(access, name)
    enrol(access, "of-beta", tenant="beta")
    enrol(access, "of-zeus", project="zeus")
    devices[0].disable("deleted")
    for name in ("pushed", "no-device"):
        new_destination(access, name)
    with as_owner(access) as owner:
        owner.execute("UPDATE devices SET left_projects = ARRAY[%s] WHERE device = 'left'", [PROJECT])
        owner.execute("UPDATE streams SET retired = true WHERE producer = 'retired'")
    sent = await send(outbox, "command-1")
    assert (sent.devices, sent.unknown) == (4, ["a", "pushed"])
    await drain(outbox)
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        shown = await admin.transact(lambda c: broadcasts.describe(c, TENANT, PROJECT, sent.broadcast), tenant=TENANT)
    assert {state: n for state, n in shown.states.items() if n} == {"refused": 2, "pending": 2}
    assert shown.refused == [broadcasts.RefusedDevice("a", "destination_unknown")]


@pytest.mark.usefixtures("devices")
async def test_a_count_does_not_scan_the_broadcasts_for_each_destination(outbox: Outbox, access: Access):
    await send(outbox, "first")
    values = pending.Scope(TENANT).parameters() | {"fenced": [], "code": None, "most": pending.MAX_COUNTED}
    with as_owner(access) as owner:
        plan = "\n".join(line for (line,) in owner.execute("EXPLAIN ANALYZE " + pending.COUNT, values))
    assert re.findall(r" on broadcasts b .* loops=(\d+)", plan) == ["1"]


@pytest.mark.new_database
async def test_a_count_keeps_no_plan_from_when_the_queue_was_empty(access: Access):
    """Regression: after a large broadcast, the cached plan read the whole queue for each device, and timed out."""
    new_destination(access, "a", mode="pull")
    fill = "INSERT INTO broadcast_queue SELECT tenant, stream, generate_series(1, 10) FROM destinations"
    rows_read = "SELECT seq_tup_read FROM pg_stat_xact_user_tables WHERE relname = 'broadcast_queue'"

    async def count(operator: Operator) -> tuple[int, int]:
        [(before,)] = await (await operator.connection.execute(rows_read)).fetchall()
        counted = await pending.count_pending(operator, pending.PendingDeliveries(PROJECT))
        [(after,)] = await (await operator.connection.execute(rows_read)).fetchall()
        return counted.count, after - before

    with as_owner(access) as owner:
        owner.execute("ALTER TABLE broadcast_queue SET (autovacuum_enabled = false)")
        owner.execute(
            "INSERT INTO destinations (tenant, project, destination, mode, max_pending)"
            " SELECT tenant, project, 'd' || generate_series(2, 500), mode, 1 FROM destinations"
        )
        owner.execute("VACUUM ANALYZE destinations, broadcast_queue")
        async with Database(access.of(Part.ADMIN), prepare=True, size=1) as admin:
            operator = Operator(admin, Settings(), "owner-1", TENANT)
            for _ in range(10):
                await operator.transact(count)
            owner.execute(fill)
            counted, read = await operator.transact(count)
    assert counted == 5_000
    assert read <= counted


@pytest.mark.parametrize("is_retirement", [False, True])
async def test_a_bulk_cancellation_spares_a_destination_that_takes_its_stream_after_a_failover(
    outbox: Outbox, access: Access, public_key: bytes, monkeypatch: pytest.MonkeyPatch, *, is_retirement: bool
):
    enrol(access, "a")
    device = new_destination(access, "a", mode="pull")
    await enqueued(outbox, delivery_request("a"))
    transact = Operator.transact

    async def fail_over(operator: Operator, step: Any, *arguments: Any, **options: Any) -> Any:
        if step.__name__ in ("run_batch", "_cancel_batch"):
            with as_owner(access) as owner:
                owner.execute("UPDATE destinations SET destination = 'other' WHERE stream = %s", [device.stream])
        return await transact(operator, step, *arguments, **options)

    monkeypatch.setattr(Operator, "transact", fail_over)
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        operator = Operator(admin, Settings(), "owner-1", TENANT, delivery_database=outbox.database, outbox=outbox)
        call = (
            retire_device(operator, DeviceName("a"))
            if is_retirement
            else pending.cancel_all(operator, pending.PendingDeliveries(PROJECT, "a"))
        )
        with pytest.raises(Unavailable, match="failover"):
            await call
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM queue").rowcount == 1
