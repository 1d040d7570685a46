"""Operations on streams and keys are serialised with ingest."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from effects import execute, trail

from fleet import Device, as_owner, enrol, issue, locked_stream
from outgoing import insert_intent, new_destination
from postseal.database.access import Access
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Outcome, Reason
from postseal.feed.subscriptions import NewSubscription, create_subscription
from postseal.registry import keys
from postseal.registry.devices import DeviceName
from postseal.registry.keys import KeyName, KeysQuery
from postseal.registry.operation import Operator
from postseal.registry.streams import NewFloor, Range, StreamName, raise_floor, show_stream
from postseal.rules.stream import bitmap_to_bytes
from postseal.service.backlog import READ_GAPS
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio


def set_cursor(
    access: Access, device: Device, *, floor: int = 0, contiguous: int, highest: int, above: int = 0
) -> None:
    """Set a stream's position."""
    execute(
        access,
        "UPDATE streams SET floor = %s, contiguous = %s, highest = %s, above = %s WHERE stream = %s",
        floor,
        contiguous,
        highest,
        bitmap_to_bytes(above),
        device.stream,
    )


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (keys.revoke_key, Reason.KEY_REVOKED),
        (keys.retire_key, Reason.KEY_RETIRED),
        (retire_device, Reason.STREAM_RETIRED),
    ],
)
async def test_a_change_locks_all_streams_in_order_and_takes_effect_immediately(
    operator: Operator, access: Access, change: Callable[..., Any], reason: Reason
) -> None:
    """New envelopes are refused despite the cached key and credential. Duplicates are still acknowledged."""
    device = enrol(access, "d1")
    execute(access, "INSERT INTO projects VALUES ('acme', 'gemini')")
    execute(access, "INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'gemini', 'd1')")
    body, request = device.envelope(1), DeviceName("d1") if change is retire_device else KeyName(device.keyid)
    async with running_service(Settings(), access) as service:
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.ACCEPTED
        with as_owner(access) as owner, owner.transaction():
            owner.execute("SELECT FROM streams WHERE project = 'gemini' FOR NO KEY UPDATE")
            changing = asyncio.create_task(change(operator, request))
            await until_async(lambda: waits_for_lock(access))
            # The operation has the first stream's lock, and has not changed the key.
            assert not execute(access, "SELECT 1 FROM streams FOR UPDATE SKIP LOCKED")
            assert execute(access, "SELECT 1 FROM keys FOR UPDATE SKIP LOCKED")
        await changing
        assert (await service.inbox.receive(device.inbound(device.envelope(2)))).reason is reason
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.DUPLICATE
    assert execute(access, "SELECT DISTINCT retired FROM streams") == [(change is retire_device,)]


@pytest.mark.parametrize(
    ("change", "arguments"),
    [
        (retire_device, DeviceName("d1")),
        (raise_floor, NewFloor("apollo", "d1", floor=2, reason="lost")),
        (create_subscription, NewSubscription("apollo", "billing")),
    ],
)
async def test_an_operation_that_waits_for_its_credential_does_not_block_ingest(
    operator: Operator, access: Access, change: Callable[..., Any], arguments: object
) -> None:
    """Regression: the operation held the feed's lock until another call with the same credential had committed."""
    set_cursor(access, enrol(access, "d1"), contiguous=1, highest=4, above=0b100)
    execute(access, "INSERT INTO feeds (tenant, project, head) VALUES ('acme', 'apollo', 0)")
    operator.credential_id = str(issue(access, "acme", None, ["apollo"], "operator").credential_id)
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM credentials FOR NO KEY UPDATE")
        changing = asyncio.create_task(change(operator, arguments))
        await until_async(lambda: waits_for_lock(access))
        free_feeds = execute(access, "SELECT project FROM feeds FOR NO KEY UPDATE SKIP LOCKED")
    await changing
    assert free_feeds == [("apollo",)]


async def test_key_state_transitions_are_one_way(operator: Operator, access: Access) -> None:
    """The order is active, verify-only, revoked. Each audit event has both states."""
    device = enrol(access, "d1")
    await keys.retire_key(operator, KeyName(device.keyid))
    with pytest.raises(AdminError, match="the key is verify-only already"):
        await keys.retire_key(operator, KeyName(device.keyid))
    await keys.revoke_key(operator, KeyName(device.keyid))
    for change in (keys.retire_key, keys.revoke_key):
        with pytest.raises(AdminError, match="the key is revoked already"):
            await change(operator, KeyName(device.keyid))
    details = [(action, detail["from"], detail["to"]) for _, action, detail in trail(access, "acme")]
    assert details == [("key.retire", "active", "verify-only"), ("key.revoke", "verify-only", "revoked")]


async def test_retiring_a_key_immediately_clears_its_overlap_deadline(operator: Operator, access: Access) -> None:
    device = enrol(access, "d1")
    execute(access, "UPDATE keys SET state = 'retiring', accept_until = clock_timestamp() + interval '1 hour'")
    await keys.retire_key(operator, KeyName(device.keyid))
    [key] = (await keys.list_keys(operator, KeysQuery())).items
    assert (key.state, key.accept_until_ms) == ("verify-only", None)


async def test_raising_the_floor_closes_gaps_and_advances_the_cursor(operator: Operator, access: Access) -> None:
    device = enrol(access, "d1")
    # 1 and 2 are retained, and so are 5, 6 and 9 above the gap.
    set_cursor(access, device, contiguous=2, highest=9, above=0b1001100)
    stream = await show_stream(operator, StreamName("apollo", "d1"))
    assert stream.missing == [Range(3, 4), Range(7, 8)]

    raised = await raise_floor(operator, NewFloor("apollo", "d1", floor=4, reason="lost"))
    assert (raised.replay_floor, raised.contiguous_through, raised.highest) == (4, 6, 9)
    assert raised == await show_stream(operator, StreamName("apollo", "d1"))
    assert trail(access, "acme") == [
        ("os:ada", "stream.raise-floor", {"producer": "d1", "reason": "lost", "forced": False, "from": 0, "to": 4})
    ]


@pytest.mark.parametrize(
    ("floor", "reason", "line"),
    [
        (4, "lost", "the floor is at 4 and only rises"),
        (3, "lost", "the floor is at 4 and only rises"),
        (10, "lost", "10 is above the highest sequence, 9: "),
        (2**52 + 1, "lost", "floor: expected"),
        (5, " ", "reason: expected"),
        (5, "two\nlines", "reason: expected"),
        (5, "x" * 501, "reason: expected"),
    ],
)
async def test_invalid_floor_is_refused(operator: Operator, access: Access, floor: int, reason: str, line: str) -> None:
    """The floor must increase, cannot exceed the highest sequence, and needs a one-line reason."""
    device = enrol(access, "d1")
    set_cursor(access, device, floor=4, contiguous=6, highest=9, above=0b100)
    before = await show_stream(operator, StreamName("apollo", "d1"))
    with pytest.raises(AdminError, match=line):
        await raise_floor(operator, NewFloor("apollo", "d1", floor=floor, reason=reason))
    assert await show_stream(operator, StreamName("apollo", "d1")) == before
    assert trail(access, "acme") == []


def record_rollback(access: Access, days_ago: int) -> None:
    with as_owner(access) as owner:
        insert = "INSERT INTO timelines (timeline, server, began_at) VALUES (9, '', now() - make_interval(days => %s))"
        owner.execute(insert, [days_ago])


@pytest.mark.parametrize("floor", [4, 20])
async def test_closing_sequences_after_a_restore_needs_force(operator: Operator, access: Access, floor: int) -> None:
    """Regression: a floor that was raised again after a restore closed events that the device would have resent."""
    set_cursor(access, enrol(access, "d1"), contiguous=2, highest=9, above=0b1001100)
    record_rollback(access, days_ago=6)
    await raise_floor(operator, NewFloor("apollo", "d1", floor=2, reason="closes nothing"))
    with pytest.raises(AdminError, match=r"restore or failover .* Let the device sync first"):
        await raise_floor(operator, NewFloor("apollo", "d1", floor=floor, reason="lost"))
    forced = await raise_floor(operator, NewFloor("apollo", "d1", floor=floor, reason="lost", force=True))
    assert forced.replay_floor == floor


@pytest.mark.parametrize(("days_ago", "warnings"), [(6, 1), (8, 0)])
async def test_retiring_warns_of_a_recent_restore(
    operator: Operator, access: Access, days_ago: int, warnings: int
) -> None:
    enrol(access, "d1")
    record_rollback(access, days_ago)
    await retire_device(operator, DeviceName("d1"))
    assert sum("restore or failover" in warning for warning in operator.warnings) == warnings


async def test_a_retired_devices_gap_raises_no_gauge_and_keeps_no_key(operator: Operator, access: Access) -> None:
    device = enrol(access, "d1")
    set_cursor(access, device, contiguous=1, highest=4, above=0b100)
    use = """
        INSERT INTO key_uses (tenant, keyid, stream, last_at, kept_until)
        SELECT tenant, keyid, %s, now(), now() FROM keys"""
    execute(access, use, device.stream)
    assert "gaps" in str(await keys.check_removal(operator, KeyName(device.keyid)))
    await retire_device(operator, DeviceName("d1"))
    assert "gaps" not in str(await keys.check_removal(operator, KeyName(device.keyid)))
    with as_owner(access) as owner:
        assert owner.execute(READ_GAPS, {"limit": 10}).fetchall() == [(1, 0, 0)]


async def test_retiring_cancels_only_the_devices_own_intents(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    new_destination(access, "d1", mode="pull")
    for name in ("d1", "d2"):
        insert_intent(access, destination=name)
    await retire_device(operator, DeviceName("d1"))
    with as_owner(access) as owner:
        assert owner.execute("SELECT destination FROM intents").fetchall() == [("d2",)]


async def test_raising_the_floor_keeps_concurrently_ingested_envelopes(operator: Operator, access: Access) -> None:
    """The operation reads the cursor after it gets the lock."""
    device = enrol(access, "d1")
    set_cursor(access, device, contiguous=1, highest=4, above=0b100)
    with locked_stream(access, device) as group:
        raising = asyncio.create_task(raise_floor(operator, NewFloor("apollo", "d1", floor=2, reason="lost")))
        await until_async(lambda: waits_for_lock(access))
        group.execute("UPDATE streams SET highest = 6, above = %s WHERE stream = %s", [b"\x14", device.stream])
    raised = await raising
    assert (raised.replay_floor, raised.contiguous_through, raised.highest) == (2, 2, 6)
    assert raised.missing == [Range(3, 3), Range(5, 5)]
    assert raised == await show_stream(operator, StreamName("apollo", "d1"))
