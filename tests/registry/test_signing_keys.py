"""The signing key lifecycle and the version of the key set."""

import asyncio

import pytest
from acts import do, scalar, trail

from fleet import as_owner
from outgoing import new_destination
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.errors import AdminError, Reason, Refused
from postseal.registry import keys, signing_keys
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator, Request
from postseal.registry.signing_keys import find_active, list_signing, list_verifying
from postseal.rules.keys import MAX_KEYS, BlockerKind, KeyState
from postseal.settings import Settings
from postseal.wire import ed25519

pytestmark = pytest.mark.anyio

HOUR_S = 3_600


def operator(database: Database) -> Operator:
    """A local operator who can remove a key one day after its last use."""
    return Operator(database, Settings(key_removal_days=1), "os:ada", "acme")


def public_key() -> bytes:
    """Generate a public key."""
    return ed25519.public_key(ed25519.generate())


@pytest.fixture
def access(access: Access) -> Access:
    """A database with tenant acme and destination orders in project apollo."""
    new_destination(access)
    return access


async def rotated(database: Database, overlap_s: int = HOUR_S) -> tuple[str, str]:
    """A tenant whose first key (the former) was rotated to another."""
    first = await operator(database).transact(signing_keys.add, public_key())
    return first, (await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=overlap_s)).keyid


async def states(database: Database) -> dict[str, str]:
    """The states of the tenant's signing keys, by id."""
    return {key.keyid: key.state for key in (await signing_keys.list_signing_keys(operator(database), Request())).items}


async def kinds(database: Database, keyid: str) -> list[BlockerKind]:
    """The blockers of a key's removal."""
    return [blocker.kind for blocker in (await keys.check_removal(operator(database), KeyName(keyid))).obstacles]


async def version(database: Database) -> int:
    """Return the version of the tenant's key set."""
    return (await do(database, signing_keys.read_keyset, "acme")).version


def age(access: Access, keyid: str, by: str = "2 days") -> None:
    """Backdate the time at which a key stopped signing."""
    with as_owner(access) as owner:
        owner.execute(
            "UPDATE signing_keys SET changed_at = changed_at - %s::interval,"
            " accept_until = clock_timestamp() - %s::interval WHERE keyid = %s AND state = 'retiring'",
            [by, by, keyid],
        )
        owner.execute("UPDATE signing_keys SET changed_at = changed_at - %s::interval WHERE keyid = %s", [by, keyid])


def seal(access: Access, keyid: str, sequence: int, *, sealed: str, expires: str | None) -> None:
    """Store an envelope for orders, signed by the key. Times are relative to now."""
    with as_owner(access) as owner:
        place = {"stream": scalar(owner, "SELECT stream FROM destinations"), "sequence": sequence}
        owner.execute(
            "INSERT INTO deliveries VALUES ('acme', %(stream)s, %(sequence)s, gen_random_uuid(), gen_random_uuid(),"
            " 'key:' || %(sequence)s, sha256(''), sha256(''), %(keyid)s, clock_timestamp() + %(sealed)s::interval)",
            place | {"keyid": keyid, "sealed": sealed},
        )
        owner.execute(
            "INSERT INTO payloads VALUES ('acme', %(stream)s, %(sequence)s,"
            " clock_timestamp() + %(expires)s::interval, '', '')",
            place | {"expires": expires},
        )


async def test_a_rotation_leaves_one_active_key(database: Database, access: Access) -> None:
    """Envelopes signed externally with the old key are accepted during the overlap and still verify afterwards."""
    first, second = await rotated(database)
    assert await states(database) == {first: "retiring", second: "active"}
    assert (await do(database, find_active, "acme")).keyid == second
    assert {key.keyid for key in await do(database, list_signing, "acme")} == {first, second}
    age(access, first, "1 second")
    assert await states(database) == {first: "verify-only", second: "active"}
    assert [key.keyid for key in await do(database, list_signing, "acme")] == [second]
    assert [(key.keyid, key.state) for key in await do(database, list_verifying, "acme")] == [
        (first, "verify-only"),
        (second, "active"),
    ]
    assert [action for _, action, _ in trail(access, "acme")] == ["signing-key.create", "signing-key.rotate"]


async def test_every_change_raises_the_version(database: Database, access: Access) -> None:
    """The version is at least the current time, so it also increases after a restore."""
    seen = [await version(database)]
    first = await operator(database).transact(signing_keys.add, public_key())
    seen.append(await version(database))
    second = (await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=HOUR_S)).keyid
    seen.append(await version(database))
    await keys.retire_key(operator(database), KeyName(first))
    seen.append(await version(database))
    await keys.revoke_key(operator(database), KeyName(second))
    seen.append(await version(database))
    age(access, first)
    await keys.remove_key(operator(database), KeyName(first))
    seen.append(await version(database))
    assert seen[0] == 0
    assert seen == sorted(set(seen))
    with as_owner(access) as owner:
        owner.execute("UPDATE keysets SET version = 1")
    await operator(database).transact(signing_keys.add, public_key())
    assert await version(database) > seen[-1]


async def test_refused_change_keeps_the_version(database: Database, access: Access) -> None:
    with pytest.raises(AdminError, match="has no active signing key"):
        await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=0)
    first, second = await rotated(database)
    await keys.retire_key(operator(database), KeyName(first))
    before, stood = await version(database), await states(database)
    with pytest.raises(AdminError, match="has an active signing key already"):
        await operator(database).transact(signing_keys.add, public_key())
    with pytest.raises(AdminError, match="canonical"):
        await operator(database).transact(signing_keys.rotate, bytes(32), overlap_s=0)
    for change, keyid, message in [
        (keys.retire_key, second, "signs for the tenant: rotate it first"),
        (keys.retire_key, first, "the key is verify-only already"),
        (keys.revoke_key, "A" * 43, "has no such key"),
        (keys.remove_key, first, "its last envelope is too recent until"),
        (keys.remove_key, second, "it is active"),
    ]:
        with pytest.raises(AdminError, match=message):
            await change(operator(database), KeyName(keyid))
    assert (await version(database), await states(database)) == (before, stood)


async def test_concurrent_rotations_leave_one_active_key(database: Database, access: Access) -> None:
    await operator(database).transact(signing_keys.add, public_key())
    rotations = await asyncio.gather(
        *(operator(database).transact(signing_keys.rotate, public_key(), overlap_s=HOUR_S) for _ in range(4))
    )
    stood = await states(database)
    assert sorted(stood.values()) == ["active"] + ["retiring"] * 4
    assert len({rotation.retiring for rotation in rotations}) == 4
    assert stood.keys() == {rotation.retiring for rotation in rotations} | {rotation.keyid for rotation in rotations}


async def test_each_blocker_alone_prevents_removal(database: Database, access: Access) -> None:
    """The blockers are an active key, a retiring key, recent use and retained envelopes."""
    first = await operator(database).transact(signing_keys.add, public_key())
    assert await kinds(database, first) == [BlockerKind.ACTIVE]
    await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=HOUR_S)
    assert await kinds(database, first) == [BlockerKind.RETIRING]
    age(access, first, "1 second")
    assert await kinds(database, first) == [BlockerKind.WINDOW]
    age(access, first)
    assert await kinds(database, first) == []

    seal(access, "k" * 43, 1, sealed="-5 days", expires=None)
    seal(access, first, 2, sealed="-4 days", expires="-1 minute")
    assert await kinds(database, first) == []
    seal(access, first, 3, sealed="-3 days", expires=None)
    seal(access, "k" * 43, 4, sealed="-1 hour", expires=None)
    [blocker] = (await keys.check_removal(operator(database), KeyName(first))).obstacles
    assert (blocker.kind, blocker.place) == (BlockerKind.ENVELOPE, "apollo/orders")
    with pytest.raises(AdminError, match="envelopes for apollo/orders that it signed are kept"):
        await keys.remove_key(operator(database), KeyName(first))
    with as_owner(access) as owner:
        owner.execute("UPDATE payloads SET expires_at = clock_timestamp() + interval '1 hour' WHERE sequence = 3")
    assert await kinds(database, first) == [BlockerKind.ENVELOPE]
    with as_owner(access) as owner:
        owner.execute("DELETE FROM payloads WHERE sequence = 3")
    await keys.remove_key(operator(database), KeyName(first))
    assert (await states(database))[first] == "removed"
    assert first not in {key.keyid for key in await do(database, list_verifying, "acme")}
    assert trail(access, "acme")[-1][1:] == (
        "signing-key.remove",
        {"keyid": first, "from": "verify-only", "to": "removed"},
    )


async def test_removed_key_cannot_be_reused(database: Database, access: Access) -> None:
    key = public_key()
    first = await operator(database).transact(signing_keys.add, key)
    await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=0)
    age(access, first)
    await keys.remove_key(operator(database), KeyName(first))
    with pytest.raises(AdminError, match="has or had this key"):
        await operator(database).transact(signing_keys.rotate, key, overlap_s=0)


async def test_signing_keys_per_tenant_are_limited(database: Database, access: Access) -> None:
    """The key set is served in a single response."""
    await operator(database).transact(signing_keys.add, public_key())
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO signing_keys (tenant, keyid, public_key, state)"
            " SELECT 'acme', lpad(n::text, 43, 'k'), sha256(n::text::bytea), 'revoked'"
            " FROM generate_series(2, %s) AS n",
            [MAX_KEYS],
        )
    with pytest.raises(AdminError, match=f"has {MAX_KEYS} signing keys") as refused:
        await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=0)
    assert refused.value.reason is Reason.CONFLICT


async def test_next_key_is_published_before_it_signs(database: Database) -> None:
    first = await operator(database).transact(signing_keys.add, public_key())
    second = await operator(database).transact(signing_keys.add, public_key(), KeyState.NEXT)
    assert [key.keyid for key in await do(database, list_verifying, "acme")] == [first, second]
    assert (await do(database, find_active, "acme")).keyid == first
    assert await kinds(database, second) == [BlockerKind.NEXT]
    with pytest.raises(AdminError, match="has a next signing key"):
        await operator(database).transact(signing_keys.add, public_key(), KeyState.NEXT)
    rotation = await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=HOUR_S)
    assert (rotation.keyid, rotation.retiring) == (second, first)
    assert (await do(database, find_active, "acme")).keyid == second
    assert list((await states(database)).values()) == ["retiring", "active", "next"]


async def test_rotation_works_after_revoking_the_active_key(database: Database) -> None:
    """A lost next key can be revoked and replaced."""
    first = await operator(database).transact(signing_keys.add, public_key())
    second = await operator(database).transact(signing_keys.add, public_key(), KeyState.NEXT)
    await keys.revoke_key(operator(database), KeyName(first))
    with pytest.raises(AdminError, match="run `postseal key rotate`"):
        await signing_keys.create_signing_keys(operator(database), Request())
    rotation = await operator(database).transact(signing_keys.rotate, public_key(), overlap_s=0)
    assert (rotation.keyid, rotation.retiring, rotation.accept_until_ms) == (second, None, None)
    lost = await do(database, signing_keys.find_next, "acme")
    await keys.revoke_key(operator(database), KeyName(lost))
    assert await do(database, signing_keys.find_next, "acme") is None
    await operator(database).transact(signing_keys.add, public_key(), KeyState.NEXT)


async def test_an_operator_credential_cannot_change_signing_keys(database: Database) -> None:
    first, _ = await rotated(database)
    remote = Operator(database, Settings(), "ops", "acme", ["apollo"])
    for change in (keys.retire_key, keys.revoke_key, keys.remove_key):
        with pytest.raises(AdminError, match="not found in the projects"):
            await change(remote, KeyName(first))
    for generate, request in (
        (signing_keys.create_signing_keys, Request()),
        (signing_keys.rotate_signing_key, signing_keys.SigningRotation()),
    ):
        with pytest.raises(Refused, match="direct access"):
            await generate(remote, request)
