"""Operations on streams and keys are serialised with ingest."""

import asyncio
from collections.abc import Callable
from typing import Any

import psycopg
import pytest
from acts import scalar, trail

from fleet import Device, as_owner, enrol, local_operator, locked_stream
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.errors import AdminError, Outcome, Reason
from postseal.registry import keys
from postseal.registry.devices import (
    DeviceName,
    retire_device,
)
from postseal.registry.keys import KeyName, KeysQuery
from postseal.registry.streams import NewFloor, Range, StreamName, raise_floor, show_stream
from postseal.rules.stream import bitmap_to_bytes
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.envelope import MAX_INTEGER
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio


def two_streams(access: Access) -> tuple[Device, Device]:
    """One device with a stream in each of two projects, in the order of their ids."""
    device = enrol(access, "d1")
    with as_owner(access) as owner:
        owner.execute("INSERT INTO projects VALUES ('acme', 'gemini')")
        stream = scalar(
            owner, "INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'gemini', 'd1') RETURNING stream"
        )
    return device, Device("acme", "gemini", "d1", device.seed, stream, device.token)


def stand_at(access: Access, device: Device, *, floor: int = 0, contiguous: int, highest: int, above: int = 0) -> None:
    """Set a stream's position."""
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE streams SET floor = %s, contiguous = %s, highest = %s, above = %s WHERE stream = %s",
            [floor, contiguous, highest, bitmap_to_bytes(above), device.stream],
        )


@pytest.mark.parametrize(
    ("act", "row"),
    [
        (lambda database, device: keys.revoke_key(local_operator(database), KeyName(device.keyid)), "keys"),
        (lambda database, device: keys.retire_key(local_operator(database), KeyName(device.keyid)), "keys"),
        (lambda database, device: retire_device(local_operator(database), DeviceName(device.name)), "streams"),
    ],
    ids=["key revoke", "key retire", "device retire"],
)
async def test_all_streams_are_locked_in_order_before_anything_changes(
    database: Database, access: Access, act: Callable[[Database, Device], Any], row: str
) -> None:
    """While waiting for the last stream, the operation holds the first lock and has changed nothing."""
    first, last = two_streams(access)
    with locked_stream(access, last):
        acting = asyncio.create_task(act(database, first))
        await until_async(lambda: waits_for_lock(access))
        with as_owner(access) as owner:
            with pytest.raises(psycopg.errors.LockNotAvailable):
                owner.execute("SELECT 1 FROM streams WHERE stream = %s FOR UPDATE NOWAIT", [first.stream])
            # The key's row is not locked, so its state has not changed yet.
            owner.execute("SELECT 1 FROM keys WHERE keyid = %s FOR UPDATE NOWAIT", [first.keyid])
        assert not acting.done()
    await acting
    with as_owner(access) as owner:
        state = scalar(owner, "SELECT state FROM keys WHERE keyid = %s", [first.keyid])
        retired = scalar(owner, "SELECT bool_and(retired) FROM streams WHERE producer = 'd1'")
    assert (state != "active", retired) == ((True, False) if row == "keys" else (False, True))


@pytest.mark.parametrize(
    ("act", "reason"),
    [
        (lambda database, device: keys.revoke_key(local_operator(database), KeyName(device.keyid)), Reason.KEY_REVOKED),
        (lambda database, device: keys.retire_key(local_operator(database), KeyName(device.keyid)), Reason.KEY_RETIRED),
        (
            lambda database, device: retire_device(local_operator(database), DeviceName(device.name)),
            Reason.STREAM_RETIRED,
        ),
    ],
    ids=["key revoke", "key retire", "device retire"],
)
async def test_operation_takes_effect_immediately_in_a_running_service(
    database: Database, access: Access, act: Callable[[Database, Device], Any], reason: Reason
) -> None:
    """New envelopes are refused despite the cached key and credential. Duplicates are still acknowledged."""
    device = enrol(access, "d1")
    body = device.envelope(1)
    async with running_service(Settings(), access) as service:
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.ACCEPTED
        await act(database, device)
        refusal = await service.inbox.receive(device.inbound(device.envelope(2)))
        assert refusal.reason is reason
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.DUPLICATE


async def test_key_state_transitions_are_one_way(database: Database, access: Access) -> None:
    """The order is active, verify-only, revoked. Each audit event has both states."""
    device = enrol(access, "d1")
    await keys.retire_key(local_operator(database), KeyName(device.keyid))
    with pytest.raises(AdminError, match="the key is verify-only already"):
        await keys.retire_key(local_operator(database), KeyName(device.keyid))
    await keys.revoke_key(local_operator(database), KeyName(device.keyid))
    for act in (keys.retire_key, keys.revoke_key):
        with pytest.raises(AdminError, match="the key is revoked already"):
            await act(local_operator(database), KeyName(device.keyid))
    details = [(action, detail["from"], detail["to"]) for _, action, detail in trail(access, "acme")]
    assert details == [("key.retire", "active", "verify-only"), ("key.revoke", "verify-only", "revoked")]


async def test_retiring_a_key_immediately_clears_its_overlap_deadline(database: Database, access: Access) -> None:
    device = enrol(access, "d1")
    with as_owner(access) as owner:
        owner.execute("UPDATE keys SET state = 'retiring', accept_until = clock_timestamp() + interval '1 hour'")
    await keys.retire_key(local_operator(database), KeyName(device.keyid))
    [key] = (await keys.list_keys(local_operator(database), KeysQuery())).items
    assert (key.state, key.accept_until_ms) == ("verify-only", None)


async def test_raising_the_floor_closes_gaps_and_advances_the_cursor(database: Database, access: Access) -> None:
    device = enrol(access, "d1")
    # 1 and 2 are retained, and so are 5, 6 and 9 above the gap.
    stand_at(access, device, contiguous=2, highest=9, above=0b1001100)
    stream = await show_stream(local_operator(database), StreamName("apollo", "d1"))
    assert stream.missing == [Range(3, 4), Range(7, 8)]

    raised = await raise_floor(
        local_operator(database), NewFloor("apollo", "d1", floor=4, reason="disk lost, see 4711")
    )
    assert (raised.replay_floor, raised.contiguous_through, raised.highest) == (4, 6, 9)
    assert raised == await show_stream(local_operator(database), StreamName("apollo", "d1"))
    assert trail(access, "acme") == [
        (
            "os:ada",
            "stream.raise-floor",
            {"producer": "d1", "reason": "disk lost, see 4711", "forced": False, "from": 0, "to": 4},
        )
    ]


@pytest.mark.parametrize(
    ("floor", "reason", "line"),
    [
        (4, "lost", "the floor is at 4 and only rises"),
        (3, "lost", "the floor is at 4 and only rises"),
        (10, "lost", "10 is above the highest sequence, 9: "),
        (MAX_INTEGER + 1, "lost", "floor: expected"),
        (5, " ", "reason: expected"),
        (5, "two\nlines", "reason: expected"),
        (5, "x" * 501, "reason: expected"),
    ],
)
async def test_invalid_floor_is_refused(database: Database, access: Access, floor: int, reason: str, line: str) -> None:
    """The floor must increase, cannot exceed the highest sequence, and needs a one-line reason."""
    device = enrol(access, "d1")
    stand_at(access, device, floor=4, contiguous=6, highest=9, above=0b100)
    before = await show_stream(local_operator(database), StreamName("apollo", "d1"))
    with pytest.raises(AdminError, match=line):
        await raise_floor(local_operator(database), NewFloor("apollo", "d1", floor=floor, reason=reason))
    assert await show_stream(local_operator(database), StreamName("apollo", "d1")) == before
    assert trail(access, "acme") == []


async def test_force_raises_the_floor_above_the_highest_sequence(database: Database, access: Access) -> None:
    """The cursor and the highest sequence move up to the floor."""
    device = enrol(access, "d1")
    stand_at(access, device, contiguous=2, highest=5, above=0b100)
    raised = await raise_floor(
        local_operator(database), NewFloor("apollo", "d1", floor=20, reason="new disk", force=True)
    )
    assert (raised.replay_floor, raised.contiguous_through, raised.highest) == (20, 20, 20)
    assert raised.missing == []


async def test_raising_the_floor_keeps_concurrently_ingested_envelopes(database: Database, access: Access) -> None:
    """The operation reads the cursor after it gets the lock."""
    device = enrol(access, "d1")
    stand_at(access, device, contiguous=1, highest=4, above=0b100)
    with locked_stream(access, device) as group:
        raising = asyncio.create_task(
            raise_floor(local_operator(database), NewFloor("apollo", "d1", floor=2, reason="lost"))
        )
        await until_async(lambda: waits_for_lock(access))
        group.execute("UPDATE streams SET highest = 6, above = %s WHERE stream = %s", [b"\x14", device.stream])
    raised = await raising
    assert (raised.replay_floor, raised.contiguous_through, raised.highest) == (2, 2, 6)
    assert raised.missing == [Range(3, 3), Range(5, 5)]
    assert raised == await show_stream(local_operator(database), StreamName("apollo", "d1"))
