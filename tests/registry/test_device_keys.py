"""The device key lifecycle, from registration to tombstone."""

import asyncio
from typing import Any

import pytest
from acts import scalar, trail

from fleet import Device, as_owner, enrol, payload_of
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.errors import AdminError, Outcome, Reason
from postseal.ingest.read import read_keys
from postseal.registry import keys
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.devices import (
    DeviceName,
    retire_device,
)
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


def operator(database: Database) -> Operator:
    """A local operator who can remove a key one day after its last use."""
    return Operator(database, Settings(key_removal_days=1), "os:ada", "acme")


@pytest.fixture
def device(access: Access) -> Device:
    """A device with one active key."""
    return enrol(access, "d1")


def new_key() -> tuple[bytes, bytes]:
    """A seed and its public key."""
    seed = ed25519.generate()
    return seed, ed25519.public_key(seed)


async def register(database: Database, device: str, public_key: bytes, overlap_s: int | None = None) -> keys.AddedKey:
    """Add a key, or with an overlap rotate to it."""
    return await keys.register_key(operator(database), NewKey(device, to_base64url(public_key), overlap_s))


async def states(database: Database) -> dict[str, str]:
    """The states of all keys of tenant acme, by id."""
    return {key.keyid: key.state for key in (await keys.list_keys(operator(database), KeysQuery())).items}


async def kinds(database: Database, keyid: str) -> list[BlockerKind]:
    """The blockers of a key's removal."""
    return [blocker.kind for blocker in (await keys.check_removal(operator(database), KeyName(keyid))).obstacles]


def used(access: Access, device: Device, keyid: str, *, last: str = "-2 days", kept: str = "-1 hour") -> None:
    """Record a use of the key in the device's stream. Times are relative to now."""
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO key_uses VALUES (%s, %s, %s, clock_timestamp() + %s::interval,"
            " clock_timestamp() + %s::interval)",
            [device.tenant, keyid, device.stream, last, kept],
        )


def with_hole(access: Access, device: Device, above: bytes) -> None:
    """Set the bitmap above the cursor of the device's stream."""
    with as_owner(access) as owner:
        owner.execute("UPDATE streams SET highest = 10, above = %s WHERE stream = %s", [above, device.stream])


async def test_registering_a_key_keeps_the_other_keys_active(
    database: Database, access: Access, device: Device
) -> None:
    seed, public_key = new_key()
    keyid = (await register(database, "d1", public_key)).keyid
    assert await states(database) == {device.keyid: "active", keyid: "active"}
    async with running_service(Settings(), access) as service:
        for sequence, signer in ((1, seed), (2, device.seed)):
            verdict = await service.inbox.receive(device.inbound(device.envelope(sequence, seed=signer)))
            assert verdict.outcome is Outcome.ACCEPTED
    assert trail(access, "acme") == [("os:ada", "key.register", {"device": "d1", "keyid": keyid})]


async def test_old_key_is_accepted_until_the_overlap_ends(database: Database, access: Access, device: Device) -> None:
    """Afterwards new envelopes get `key_retired`, but duplicates are still acknowledged."""
    seed, public_key = new_key()
    before, late = device.envelope(1), device.envelope(3)
    async with running_service(Settings(), access) as service:

        async def send(body: bytes) -> Any:
            verdict = await service.inbox.receive(device.inbound(body))
            return getattr(verdict, "outcome", None) or getattr(verdict, "reason", None)

        assert await send(before) is Outcome.ACCEPTED
        rotated = await register(database, "d1", public_key, overlap_s=HOUR_S)
        assert await states(database) == {device.keyid: "retiring", rotated.keyid: "active"}
        assert await send(device.envelope(4, seed=seed)) is Outcome.GAP
        assert await send(device.envelope(2)) is Outcome.REORDERED
        with as_owner(access) as owner:
            owner.execute("UPDATE keys SET accept_until = clock_timestamp() WHERE state = 'retiring'")
        assert await states(database) == {device.keyid: "verify-only", rotated.keyid: "active"}
        assert await send(late) is Reason.KEY_RETIRED
        assert await send(before) is Outcome.DUPLICATE
        assert await send(device.envelope(3, seed=seed)) is Outcome.REORDERED
    [(_, action, detail)] = trail(access, "acme")
    assert action == "key.rotate"
    assert detail == {"device": "d1", "keyid": rotated.keyid, "retiring": [device.keyid], "overlapS": HOUR_S}
    with pytest.raises(AdminError, match="the key is verify-only already"):
        await keys.retire_key(operator(database), KeyName(device.keyid))


async def test_a_rotation_without_overlap_ends_the_old_keys_now(database: Database, device: Device) -> None:
    """Keys that are already retiring keep their deadline."""
    first = await register(database, "d1", new_key()[1], overlap_s=HOUR_S)
    second = await register(database, "d1", new_key()[1], overlap_s=0)
    assert second.retiring == [first.keyid]
    assert await states(database) == {device.keyid: "retiring", first.keyid: "verify-only", second.keyid: "active"}


async def test_invalid_and_reused_keys_are_refused(database: Database, access: Access, device: Device) -> None:
    """Covers an invalid point, a former device or signing key of the tenant, and a retired device."""
    await register(database, "d1", new_key()[1])
    signing = new_key()[1]
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO signing_keys (tenant, keyid, public_key) VALUES ('acme', %s, %s)",
            [ed25519.thumbprint(signing), signing],
        )
    enrol(access, "gone")
    await retire_device(operator(database), DeviceName("gone"))
    fresh = new_key()[1]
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
                await register(database, name, public_key, overlap_s)
            assert refused.value.reason is reason
    assert (await states(database))[device.keyid] == "active"


async def test_key_limit_per_device_excludes_removed_and_revoked_keys(
    database: Database, access: Access, device: Device
) -> None:
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO keys (tenant, keyid, device, public_key, state)"
            " SELECT 'acme', lpad(n::text, 43, 'k'), 'd1', sha256(n::text::bytea), 'verify-only'"
            " FROM generate_series(2, %s) AS n",
            [MAX_KEYS],
        )
    with pytest.raises(AdminError, match=f"has {MAX_KEYS} keys"):
        await register(database, "d1", new_key()[1])
    for make_room, digit in ((keys.remove_key, "2"), (keys.revoke_key, "3")):
        await make_room(operator(database), KeyName("k" * 42 + digit))
        await register(database, "d1", new_key()[1])
        with pytest.raises(AdminError, match=f"has {MAX_KEYS} keys"):
            await register(database, "d1", new_key()[1])


async def test_each_blocker_alone_prevents_removal(database: Database, access: Access, device: Device) -> None:
    keyid = device.keyid
    assert await kinds(database, keyid) == [BlockerKind.ACTIVE]
    await register(database, "d1", new_key()[1], overlap_s=HOUR_S)
    assert await kinds(database, keyid) == [BlockerKind.RETIRING]
    await keys.retire_key(operator(database), KeyName(keyid))
    assert await kinds(database, keyid) == []

    used(access, device, keyid, last="-23 hours")
    assert await kinds(database, keyid) == [BlockerKind.WINDOW]
    with as_owner(access) as owner:
        owner.execute("UPDATE key_uses SET last_at = last_at - interval '2 hours', kept_until = now() + interval '1 h'")
    assert await kinds(database, keyid) == [BlockerKind.PAYLOAD]
    with as_owner(access) as owner:
        owner.execute("UPDATE key_uses SET kept_until = clock_timestamp() - interval '3 minutes'")
    with_hole(access, device, b"\x02")
    assert await kinds(database, keyid) == [BlockerKind.GAPS]

    with_hole(access, device, b"")
    await place_hold(operator(database), NewHold("case-17", reason="a claim"))
    assert await kinds(database, keyid) == [BlockerKind.ON_HOLD]
    with pytest.raises(AdminError, match="legal hold"):
        await keys.remove_key(operator(database), KeyName(keyid))
    await release_hold(operator(database), Release("case-17", reason="settled"))
    await keys.remove_key(operator(database), KeyName(keyid))
    assert (await states(database))[keyid] == "removed"
    [removal] = [detail for _, action, detail in trail(access, "acme") if action == "key.remove"]
    assert removal == {"device": "d1", "keyid": keyid, "from": "verify-only", "to": "removed"}


async def test_refusal_and_dry_run_name_every_blocker(database: Database, access: Access, device: Device) -> None:
    used(access, device, device.keyid, last="-1 hour", kept="3 days")
    with_hole(access, device, b"\x02")
    obstacles = (await keys.check_removal(operator(database), KeyName(device.keyid))).obstacles
    with pytest.raises(AdminError) as refused:
        await keys.remove_key(operator(database), KeyName(device.keyid))
    assert refused.value.reason is Reason.CONFLICT
    assert [blocker.kind for blocker in obstacles] == [
        BlockerKind.ACTIVE,
        BlockerKind.WINDOW,
        BlockerKind.PAYLOAD,
        BlockerKind.GAPS,
    ]
    assert all(blocker.message in str(refused.value) for blocker in obstacles)
    assert "\n" not in str(refused.value)
    assert await states(database) == {device.keyid: "active"}
    [listed] = (await keys.list_keys(operator(database), KeysQuery())).items
    assert (listed.obstacles, listed.free_at_ms) == (["active", "holes", "payload", "window"], None)
    assert listed.last_accepted_at_ms is not None


async def test_a_removed_key_is_a_tombstone(database: Database, access: Access, device: Device) -> None:
    """Even duplicates get `key_unknown`, despite the cache. The public key stays and cannot be registered again."""
    seed, public_key = new_key()
    body = device.envelope(1)
    async with running_service(Settings(), access) as service:
        assert (await service.inbox.receive(device.inbound(body))).outcome is Outcome.ACCEPTED
        await register(database, "d1", public_key, overlap_s=0)
        with as_owner(access) as owner:
            past = "last_at = last_at - interval '2 days', kept_until = last_at - interval '1 hour'"
            owner.execute(f"UPDATE key_uses SET {past}".encode())  # noqa: S608 - a constant
        await keys.remove_key(operator(database), KeyName(device.keyid))
        for again in (body, device.envelope(2)):
            assert (await service.inbox.receive(device.inbound(again))).reason is Reason.KEY_UNKNOWN
        same = device.envelope(1, seed=seed, **device_names(body))
        assert (await service.inbox.receive(device.inbound(same))).outcome is Outcome.DUPLICATE
    for overlap_s in (None, 0):
        with pytest.raises(AdminError, match="has or had this key"):
            await register(database, "d1", ed25519.public_key(device.seed), overlap_s)
    for act in (keys.retire_key, keys.revoke_key):
        with pytest.raises(AdminError, match="the key is removed already"):
            await act(operator(database), KeyName(device.keyid))
    with pytest.raises(AdminError, match="the key is removed already"):
        await keys.remove_key(operator(database), KeyName(device.keyid))
    consumer = VerifiedIdentity("acme", "ops", None, Role.CONSUMER, "id", frozenset({"apollo"}))
    tombstone, _ = await read_keys(database, consumer, "apollo", "d1")
    assert (tombstone.keyid, tombstone.public_key, tombstone.state) == (
        device.keyid,
        to_base64url(ed25519.public_key(device.seed)),
        "removed",
    )


def device_names(body: bytes) -> dict[str, Any]:
    """The names that an envelope carries, to sign the same event again."""
    payload = payload_of(body)
    return {name: payload[name] for name in ("eventId", "idempotencyKey")}


@pytest.mark.parametrize("round_", range(2))
async def test_revocation_is_atomic_during_ingest(
    database: Database, access: Access, device: Device, round_: int
) -> None:
    """Acknowledged envelopes are retained, and no new envelope is accepted after the revocation."""
    async with running_service(Settings(), access) as service:
        begun = asyncio.Event()

        async def send(sequence: int) -> Any:
            verdict = await service.inbox.receive(device.inbound(device.envelope(sequence)))
            begun.set()
            return verdict

        async def revoke() -> None:
            await begun.wait()
            await keys.revoke_key(operator(database), KeyName(device.keyid))

        revoking = asyncio.create_task(revoke())
        verdicts = [await asyncio.gather(*(send(20 * turn + n) for n in range(1, 21))) for turn in range(8)]
        await revoking
        last = await send(500)
    flat = [verdict for turn in verdicts for verdict in turn]
    taken = {v.sequence for v in flat if getattr(v, "outcome", None)}
    refused = {v.reason for v in flat if getattr(v, "reason", None)}
    assert refused <= {Reason.KEY_REVOKED}
    assert last.reason is Reason.KEY_REVOKED
    with as_owner(access) as owner:
        assert {row[0] for row in owner.execute("SELECT sequence FROM identities").fetchall()} == taken
        after = scalar(
            owner,
            "SELECT count(*) FROM audit_events WHERE outcome IN ('accepted', 'gap', 'reordered')"
            " AND id > (SELECT id FROM audit_events WHERE action = 'key.revoke')",
        )
    assert after == 0
