"""A key that changes after signature verification is checked again under the stream lock."""

import asyncio

import pytest

from fleet import Device, as_owner, locked_stream
from postseal.database.access import Access
from postseal.errors import Outcome, Reason
from postseal.service.compose import Service
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio

CHANGES = {
    Reason.KEY_REVOKED: "state = 'revoked'",
    Reason.KEY_UNKNOWN: "state = 'removed'",
    Reason.KEY_RETIRED: "state = 'retiring', accept_until = clock_timestamp()",
    Outcome.ACCEPTED: "state = 'retiring', accept_until = clock_timestamp() + interval '1 hour'",
}


@pytest.mark.usefixtures("long_lock_wait")
@pytest.mark.parametrize(("answer", "change"), CHANGES.items(), ids=map(str, CHANGES))
async def test_key_state_under_the_stream_lock_decides(
    access: Access, service: Service, device: Device, answer: Outcome | Reason, change: str
) -> None:
    with locked_stream(access, device) as other:
        receiving = asyncio.create_task(service.inbox.receive(device.inbound(device.envelope(1))))
        await until_async(lambda: waits_for_lock(access))
        other.execute(f"UPDATE keys SET {change} WHERE keyid = %s".encode(), [device.keyid])  # noqa: S608 - of this table
    verdict = await receiving
    assert (getattr(verdict, "outcome", None) or verdict.reason) == answer
    with as_owner(access) as owner:
        uses = owner.execute("SELECT count(*) FROM key_uses").fetchone()
        kept = owner.execute("SELECT count(*) FROM identities").fetchone()
    assert uses == kept == (int(isinstance(answer, Outcome)),)


async def test_a_cached_stream_id_that_now_belongs_to_another_device_is_not_written(
    access: Access, service: Service, device: Device
) -> None:
    """After a restore, ids are assigned again. The event was acknowledged in the other device's stream."""
    inbound = device.inbound(device.envelope(1))
    await service.inbox._find_signer(inbound.caller, device.project, device.keyid)
    with as_owner(access) as owner:
        owner.execute("SET session_replication_role = replica")
        owner.execute("UPDATE streams SET producer = 'other'")
        owner.execute(
            "INSERT INTO streams (tenant, project, producer) VALUES (%s, %s, %s)",
            [inbound.caller.tenant, device.project, inbound.caller.device],
        )
    assert (await service.inbox.receive(inbound)).reason is Reason.UNAVAILABLE
    assert (await service.inbox.receive(inbound)).outcome is Outcome.ACCEPTED
    with as_owner(access) as owner:
        written = owner.execute("SELECT producer FROM streams WHERE highest > 0").fetchall()
    assert written == [(inbound.caller.device,)]
