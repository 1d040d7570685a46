"""The device key lifecycle, from registration to tombstone."""

import asyncio
from itertools import chain
from typing import Any

import pytest
from effects import blockers, execute, new_public_key, trail

from fleet import Device, as_owner, enrol, payload_of
from postseal.database.access import Access
from postseal.delivery.retirement import retire_device
from postseal.errors import AdminError, Outcome, Reason, Receipt, Refused
from postseal.fleet.health import WITHOUT_KEY
from postseal.registry import keys
from postseal.registry.devices import DeviceName
from postseal.registry.keys import KeyName, KeysQuery, NewKey
from postseal.registry.operation import Operator
from postseal.registry.retention import NewHold, Release, place_hold, release_hold
from postseal.rules.keys import MAX_KEYS, BlockerKind
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import to_base64url

pytestmark = pytest.mark.anyio

HOUR_S = 3_600


@pytest.fixture
def device(access: Access) -> Device:
    """A device with one active key."""
    return enrol(access, "d1")


def new_key() -> tuple[bytes, bytes]:
    """A seed and its public key."""
    seed = ed25519.generate()
    return seed, ed25519.public_key(seed)


async def register(operator: Operator, device: str, public_key: bytes, overlap_s: int | None = None) -> keys.AddedKey:
    """Add a key, or with an overlap rotate to it."""
    return await keys.register_key(operator, NewKey(device, to_base64url(public_key), overlap_s))


async def states(operator: Operator) -> dict[str, str]:
    """The states of all keys of tenant acme, by id."""
    return {key.keyid: key.state for key in (await keys.list_keys(operator, KeysQuery())).items}


def set_bitmap(access: Access, device: Device, above: bytes) -> None:
    """Set the bitmap above the cursor of the device's stream."""
    execute(access, "UPDATE streams SET highest = 10, above = %s WHERE stream = %s", above, device.stream)


async def test_registering_a_key_keeps_the_other_keys_active(
    operator: Operator, access: Access, device: Device
) -> None:
    seed, public_key = new_key()
    keyid = (await register(operator, "d1", public_key)).keyid
    assert await states(operator) == {device.keyid: "active", keyid: "active"}
    async with running_service(Settings(), access) as service:
        for sequence, signer in ((1, seed), (2, device.seed)):
            verdict = await service.inbox.receive(device.inbound(device.envelope(sequence, seed=signer)))
            assert verdict.outcome is Outcome.ACCEPTED
    assert trail(access, "acme") == [("os:ada", "key.register", {"device": "d1", "keyid": keyid})]


async def test_old_key_is_accepted_until_the_overlap_ends(operator: Operator, access: Access, device: Device) -> None:
    """Afterwards new envelopes get `key_retired`, but duplicates are still acknowledged."""
    seed, public_key = new_key()
    before, late = device.envelope(1), device.envelope(3)
    async with running_service(Settings(), access) as service:

        async def send(body: bytes) -> Any:
            verdict = await service.inbox.receive(device.inbound(body))
            return getattr(verdict, "outcome", None) or getattr(verdict, "reason", None)

        assert await send(before) is Outcome.ACCEPTED
        rotated = await register(operator, "d1", public_key, overlap_s=HOUR_S)
        assert await states(operator) == {device.keyid: "retiring", rotated.keyid: "active"}
        assert await send(device.envelope(4, seed=seed)) is Outcome.GAP
        assert await send(device.envelope(2)) is Outcome.REORDERED
        execute(access, "UPDATE keys SET accept_until = clock_timestamp() WHERE state = 'retiring'")
        assert await states(operator) == {device.keyid: "verify-only", rotated.keyid: "active"}
        assert await send(late) is Reason.KEY_RETIRED
        assert await send(before) is Outcome.DUPLICATE
        assert await send(device.envelope(3, seed=seed)) is Outcome.REORDERED
    [(_, action, detail)] = trail(access, "acme")
    assert action == "key.rotate"
    assert detail == {"device": "d1", "keyid": rotated.keyid, "retiring": [device.keyid], "overlapS": HOUR_S}
    with pytest.raises(AdminError, match="the key is verify-only already"):
        await keys.retire_key(operator, KeyName(device.keyid))


async def test_a_rotation_without_overlap_ends_the_old_keys_now(
    operator: Operator, access: Access, device: Device
) -> None:
    """Keys that are already retiring keep their deadline. A clock that goes back does not revive a key."""
    first = await register(operator, "d1", new_public_key(), overlap_s=HOUR_S)
    second = await register(operator, "d1", new_public_key(), overlap_s=0)
    assert second.retiring == [first.keyid]
    execute(access, "UPDATE keys SET accept_until = accept_until + '2 h'")
    assert await states(operator) == {device.keyid: "retiring", first.keyid: "verify-only", second.keyid: "active"}


async def test_invalid_and_reused_keys_are_refused(operator: Operator, access: Access, device: Device) -> None:
    """Covers an invalid point, a former device or signing key of the tenant, and a retired device."""
    await register(operator, "d1", new_public_key())
    signing = new_public_key()
    execute(
        access,
        "INSERT INTO signing_keys (tenant, keyid, public_key) VALUES ('acme', %s, %s)",
        ed25519.thumbprint(signing),
        signing,
    )
    enrol(access, "gone")
    await retire_device(operator, DeviceName("gone"))
    fresh = new_public_key()
    for name, public_key, reason in [
        ("d1", bytes(32), Reason.REQUEST_INVALID),
        ("d1", b"short", Reason.REQUEST_INVALID),
        ("d1", ed25519.public_key(device.seed), Reason.CONFLICT),
        ("d1", signing, Reason.CONFLICT),
        ("gone", fresh, Reason.CONFLICT),
        ("nobody", fresh, Reason.NOT_FOUND),
    ]:
        for overlap_s in (None, 0):
            with pytest.raises(AdminError) as refused:
                await register(operator, name, public_key, overlap_s)
            assert refused.value.reason is reason
    assert (await states(operator))[device.keyid] == "active"


async def test_key_limit_per_device_counts_only_keys_that_can_sign(
    operator: Operator, access: Access, device: Device
) -> None:
    execute(
        access,
        "INSERT INTO keys (tenant, keyid, device, public_key, state, accept_until)"
        " SELECT 'acme', lpad(n::text, 43, 'k'), 'd1', sha256(n::text::bytea), 'retiring', now() + interval '1 day'"
        " FROM generate_series(2, %s) AS n",
        MAX_KEYS,
    )
    with pytest.raises(AdminError, match=f"has {MAX_KEYS} keys"):
        await register(operator, "d1", new_public_key())
    for make_room, digit in ((keys.retire_key, "2"), (keys.revoke_key, "3")):
        await make_room(operator, KeyName("k" * 42 + digit))
        await register(operator, "d1", new_public_key())
        with pytest.raises(AdminError, match=f"has {MAX_KEYS} keys"):
            await register(operator, "d1", new_public_key())
    execute(access, "UPDATE keys SET accept_until = now() - interval '1 second' WHERE state = 'retiring'")
    await register(operator, "d1", new_public_key())


def test_a_device_with_many_keys_is_checked_for_a_usable_key_once(access: Access, device: Device) -> None:
    """Each ended key repeated the check, which took time quadratic in the number of rotations."""
    execute(
        access,
        "INSERT INTO keys (tenant, keyid, device, public_key, state, generation)"
        " SELECT 'acme', lpad(n::text, 43, 'k'), 'd1', sha256(n::text::bytea), 'verify-only', n"
        " FROM generate_series(2, 40) AS n",
    )
    execute(access, "UPDATE keys SET state = 'revoked' WHERE keyid = %s", device.keyid)
    with as_owner(access) as owner:
        assert owner.execute(WITHOUT_KEY, {"tenant": "acme"}).fetchall() == [("d1", None)]


async def test_each_blocker_alone_prevents_removal(operator: Operator, access: Access, device: Device) -> None:
    keyid = device.keyid
    assert await blockers(operator, keyid) == [BlockerKind.ACTIVE]
    await register(operator, "d1", new_public_key(), overlap_s=HOUR_S)
    assert await blockers(operator, keyid) == [BlockerKind.RETIRING]
    await keys.retire_key(operator, KeyName(keyid))
    await place_hold(operator, NewHold("case-16", reason="a hold does not concern an unused key"))
    assert await blockers(operator, keyid) == []
    await release_hold(operator, Release("case-16", reason="settled"))

    use = "INSERT INTO key_uses VALUES ('acme', %s, %s, now() - interval '23 hours', now() - interval '1 hour')"
    execute(access, use, keyid, device.stream)
    assert await blockers(operator, keyid) == [BlockerKind.WINDOW]
    execute(access, "UPDATE key_uses SET last_at = last_at - interval '2 hours', kept_until = now() + interval '1 h'")
    assert await blockers(operator, keyid) == [BlockerKind.PAYLOAD]
    execute(access, "UPDATE key_uses SET kept_until = clock_timestamp() - interval '3 minutes'")
    set_bitmap(access, device, b"\x02")
    assert await blockers(operator, keyid) == [BlockerKind.GAPS]

    set_bitmap(access, device, b"")
    await place_hold(operator, NewHold("case-17", reason="a claim"))
    assert await blockers(operator, keyid) == [BlockerKind.ON_HOLD]
    with pytest.raises(AdminError, match="legal hold"):
        await keys.remove_key(operator, KeyName(keyid))
    await release_hold(operator, Release("case-17", reason="settled"))
    await keys.remove_key(operator, KeyName(keyid))
    assert (await states(operator))[keyid] == "removed"
    [removal] = [detail for _, action, detail in trail(access, "acme") if action == "key.remove"]
    assert removal == {"device": "d1", "keyid": keyid, "from": "verify-only", "to": "removed"}


async def test_an_operator_of_one_project_learns_of_no_legal_hold(
    operator: Operator, access: Access, device: Device
) -> None:
    enrol(access, "d2", project="zeus")
    limited = Operator(operator.database, operator.settings, "ops", "acme", ["apollo"])
    await keys.retire_key(limited, KeyName(device.keyid))
    execute(access, "INSERT INTO key_uses VALUES ('acme', %s, %s, 'epoch', 'epoch')", device.keyid, device.stream)

    async def observe() -> object:
        [key] = (await keys.list_keys(limited, KeysQuery())).items
        with pytest.raises(Refused) as refused:
            await keys.remove_key(limited, KeyName(device.keyid))
        return key.blockers, key.free_at_ms, refused.value.reason, refused.value.detail

    await place_hold(operator, NewHold("case-17", reason="a claim"))
    with_hold = await observe()
    assert "hold" not in str(with_hold)
    await release_hold(operator, Release("case-17", reason="settled"))
    assert await observe() == with_hold

    unused = KeyName((await register(limited, "d1", new_public_key())).keyid)
    await keys.retire_key(limited, unused)
    await keys.remove_key(limited, unused)


async def test_an_operator_sees_no_use_of_a_shared_key_in_another_project(
    operator: Operator, access: Access, device: Device
) -> None:
    enrol(access, "d2", project="zeus")
    execute(access, "INSERT INTO streams (tenant, project, producer) VALUES ('acme', 'zeus', 'd1')")
    execute(access, "INSERT INTO key_uses VALUES ('acme', %s, %s, now(), now())", device.keyid, device.stream)
    limited = Operator(operator.database, operator.settings, "ops", "acme", ["zeus"])
    [key] = (await keys.list_keys(limited, KeysQuery("d1"))).items
    assert (key.last_accepted_at_ms, key.blockers) == (None, [BlockerKind.ACTIVE])


async def test_a_removed_key_is_a_tombstone(operator: Operator, access: Access, device: Device) -> None:
    """Even duplicates get `key_unknown`, despite the cache. The public key stays and cannot be registered again."""
    seed, public_key = new_key()
    body = device.envelope(1)
    async with running_service(Settings(), access) as service:
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.ACCEPTED
        await register(operator, "d1", public_key, overlap_s=0)
        execute(access, "UPDATE key_uses SET last_at = now() - interval '2 d', kept_until = now() - interval '1 h'")
        with pytest.MonkeyPatch.context() as patched:
            patched.setattr("postseal.database.clock.unix_time", lambda: 0.0)
            with pytest.raises(AdminError, match="synchronise both clocks"):
                await keys.remove_key(operator, KeyName(device.keyid))
        await keys.remove_key(operator, KeyName(device.keyid))
        for again in (body, device.envelope(2)):
            assert (await service.inbox.receive(device.inbound(again))).reason is Reason.KEY_UNKNOWN
        same = device.envelope(1, seed=seed, **{name: payload_of(body)[name] for name in ("eventId", "idempotencyKey")})
        assert (await service.inbox.receive(device.inbound(same))).outcome is Outcome.DUPLICATE
    for overlap_s in (None, 0):
        with pytest.raises(AdminError, match="has or had this key"):
            await register(operator, "d1", ed25519.public_key(device.seed), overlap_s)
    for change in (keys.retire_key, keys.revoke_key, keys.remove_key):
        with pytest.raises(AdminError, match="the key is removed already"):
            await change(operator, KeyName(device.keyid))
    assert execute(access, "SELECT public_key FROM keys WHERE state = 'removed'") == [
        (ed25519.public_key(device.seed),)
    ]


async def test_revocation_is_atomic_during_ingest(operator: Operator, access: Access, device: Device) -> None:
    """Acknowledged envelopes are retained, and no new envelope is accepted after the revocation."""
    async with running_service(Settings(), access) as service:

        async def send(sequences: range) -> list[Any]:
            return [await service.inbox.receive(device.inbound(device.envelope(each))) for each in sequences]

        before = await send(range(1, 2))
        senders = (send(range(first, first + 8)) for first in range(2, 82, 8))
        _, *during = await asyncio.gather(keys.revoke_key(operator, KeyName(device.keyid)), *senders)
        assert (await send(range(100, 101)))[0].reason is Reason.KEY_REVOKED
    acknowledged = {(each.sequence,) for each in chain(before, *during) if isinstance(each, Receipt)}
    assert set(execute(access, "SELECT sequence FROM identities")) == acknowledged
    later = "SELECT DISTINCT outcome FROM audit_events WHERE id > (SELECT id FROM audit_events WHERE action = %s)"
    assert execute(access, later, "key.revoke") == [("refused",)]
