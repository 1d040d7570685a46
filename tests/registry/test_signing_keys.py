"""The signing key lifecycle and the version of the key set."""

import asyncio
import errno
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import pytest
from effects import blockers, execute, new_public_key, scalar, trail

from fleet import as_owner
from outgoing import new_destination
from postseal.database.access import Access
from postseal.errors import AdminError, Reason, Refused
from postseal.registry import keys, signing_keys
from postseal.registry.fields import Request
from postseal.registry.keys import KeyName
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import list_signing, list_verifying
from postseal.rules.keys import MAX_KEYS, BlockerKind, KeyState
from postseal.settings import Settings
from postseal.wire.keyset import MAX_SET_KEYS

pytestmark = pytest.mark.anyio

HOUR_S = 3_600


async def add(operator: Operator, state: KeyState = KeyState.ACTIVE) -> str:
    return await operator.transact(signing_keys.add, new_public_key(), state)


async def rotate(operator: Operator, key: bytes | None = None) -> signing_keys.Rotation:
    return await operator.transact(signing_keys.rotate, key or new_public_key(), overlap_s=HOUR_S)


async def read(operator: Operator, query: Callable[..., Awaitable[Any]]) -> Any:
    return await operator.database.transact(lambda connection: query(connection, "acme"), tenant="acme")


@pytest.fixture
def access(access: Access) -> Access:
    """A database with tenant acme and destination orders in project apollo."""
    new_destination(access)
    return access


async def states(operator: Operator) -> dict[str, str]:
    """The states of the tenant's signing keys, by id."""
    return {key.keyid: key.state for key in (await signing_keys.list_signing_keys(operator, Request())).items}


async def version(operator: Operator) -> int:
    """Return the version of the tenant's key set."""
    return (await read(operator, signing_keys.read_keyset)).version


def age(access: Access, keyid: str, by: str = "2 days") -> None:
    """Backdate the time at which a key stopped signing."""
    execute(
        access,
        "UPDATE signing_keys SET changed_at = changed_at - %s::interval,"
        " accept_until = clock_timestamp() - %s::interval WHERE keyid = %s AND state = 'retiring'",
        by,
        by,
        keyid,
    )
    execute(access, "UPDATE signing_keys SET changed_at = changed_at - %s::interval WHERE keyid = %s", by, keyid)


def store_envelope(access: Access, keyid: str, sequence: int, *, signed: str, expires: str | None) -> None:
    """Store an envelope for orders, signed by the key. Times are relative to now."""
    with as_owner(access) as owner:
        place = {"stream": scalar(owner, "SELECT stream FROM destinations"), "sequence": sequence}
        owner.execute(
            "INSERT INTO deliveries VALUES ('acme', %(stream)s, %(sequence)s, gen_random_uuid(), gen_random_uuid(),"
            " 'key:' || %(sequence)s, sha256(''), sha256(''), %(keyid)s, clock_timestamp() + %(signed)s::interval)",
            place | {"keyid": keyid, "signed": signed},
        )
        owner.execute(
            "INSERT INTO payloads VALUES ('acme', %(stream)s, %(sequence)s,"
            " clock_timestamp() + %(expires)s::interval, '', '')",
            place | {"expires": expires},
        )


async def test_a_rotation_leaves_one_active_key(operator: Operator, access: Access) -> None:
    """Envelopes signed externally with the old key are accepted during the overlap and still verify afterwards."""
    first, second = await add(operator), (await rotate(operator)).keyid
    assert await states(operator) == {first: "retiring", second: "active"}
    assert {key.keyid for key in await read(operator, list_signing)} == {first, second}
    age(access, first, "1 second")
    assert await states(operator) == {first: "verify-only", second: "active"}
    assert [key.keyid for key in await read(operator, list_signing)] == [second]
    assert [(key.keyid, key.state) for key in await read(operator, list_verifying)] == [
        (first, "verify-only"),
        (second, "active"),
    ]
    assert [action for _, action, _ in trail(access, "acme")] == ["signing-key.create", "signing-key.rotate"]


async def test_a_clock_that_goes_back_does_not_revive_a_key_without_overlap(operator: Operator, access: Access) -> None:
    first = await add(operator)
    rotation = await operator.transact(signing_keys.rotate, new_public_key(), overlap_s=0)
    execute(access, "UPDATE signing_keys SET accept_until = accept_until + '2 h'")
    assert await states(operator) == {first: "verify-only", rotation.keyid: "active"}
    assert rotation.accept_until_ms


async def test_every_change_raises_the_version(operator: Operator, access: Access) -> None:
    """The version is at least the current time, so it also increases after a restore."""
    seen = [await version(operator)]
    first = await add(operator)
    seen.append(await version(operator))
    second = (await rotate(operator)).keyid
    seen.append(await version(operator))
    await keys.retire_key(operator, KeyName(first))
    seen.append(await version(operator))
    await keys.revoke_key(operator, KeyName(second))
    seen.append(await version(operator))
    age(access, first)
    await keys.remove_key(operator, KeyName(first))
    seen.append(await version(operator))
    assert seen[0] == 0
    assert seen == sorted(set(seen))
    execute(access, "UPDATE keysets SET version = 1")
    await add(operator)
    assert await version(operator) > seen[-1]


async def test_refused_change_keeps_the_version(operator: Operator, access: Access) -> None:
    with pytest.raises(AdminError, match="has no active signing key"):
        await rotate(operator)
    first, second = await add(operator), (await rotate(operator)).keyid
    await keys.retire_key(operator, KeyName(first))
    before, stored = await version(operator), await states(operator)
    with pytest.raises(AdminError, match="has an active signing key already"):
        await add(operator)
    with pytest.raises(AdminError, match="canonical"):
        await rotate(operator, bytes(32))
    for change, keyid, message in [
        (keys.retire_key, second, "signs for the tenant: rotate it first"),
        (keys.retire_key, first, "the key is verify-only already"),
        (keys.revoke_key, "A" * 43, "has no such key.*--signing"),
        (keys.remove_key, first, "its last use keeps it until"),
        (keys.remove_key, second, "it is active"),
    ]:
        with pytest.raises(AdminError, match=message):
            await change(operator, KeyName(keyid))
    assert (await version(operator), await states(operator)) == (before, stored)


async def test_concurrent_rotations_leave_one_active_key(operator: Operator, access: Access) -> None:
    await add(operator)
    rotations = await asyncio.gather(*(rotate(operator) for _ in range(4)))
    stored = await states(operator)
    assert sorted(stored.values()) == ["active"] + ["retiring"] * 4
    assert len({rotation.retiring for rotation in rotations}) == 4
    assert stored.keys() == {rotation.retiring for rotation in rotations} | {rotation.keyid for rotation in rotations}


async def test_each_blocker_prevents_removal(operator: Operator, access: Access) -> None:
    """The blockers are an active key, a retiring key, recent use and retained envelopes."""
    first = await add(operator)
    assert await blockers(operator, first) == [BlockerKind.ACTIVE]
    await rotate(operator)
    assert await blockers(operator, first) == [BlockerKind.RETIRING, BlockerKind.WINDOW]  # The window follows.
    age(access, first, "1 second")
    assert await blockers(operator, first) == [BlockerKind.WINDOW]
    age(access, first)
    assert await blockers(operator, first) == []

    store_envelope(access, "k" * 43, 1, signed="-5 days", expires=None)
    store_envelope(access, first, 2, signed="-4 days", expires="-1 minute")
    assert await blockers(operator, first) == []
    store_envelope(access, first, 3, signed="-3 days", expires=None)
    store_envelope(access, "k" * 43, 4, signed="-1 hour", expires=None)
    [blocker] = (await keys.check_removal(operator, KeyName(first))).blockers
    assert (blocker.kind, blocker.place) == (BlockerKind.ENVELOPE, "apollo/orders")
    with pytest.raises(AdminError, match="envelopes for apollo/orders that it signed are kept"):
        await keys.remove_key(operator, KeyName(first))
    execute(access, "UPDATE payloads SET expires_at = clock_timestamp() + interval '1 hour' WHERE sequence = 3")
    assert await blockers(operator, first) == [BlockerKind.ENVELOPE]
    execute(access, "DELETE FROM payloads WHERE sequence = 3")
    await keys.remove_key(operator, KeyName(first))
    assert (await states(operator))[first] == "removed"
    assert first not in {key.keyid for key in await read(operator, list_verifying)}
    assert trail(access, "acme")[-1][1:] == (
        "signing-key.remove",
        {"keyid": first, "from": "verify-only", "to": "removed"},
    )
    [(removed,)] = execute(access, "SELECT public_key FROM signing_keys WHERE state = 'removed'")
    with pytest.raises(AdminError, match="has or had this key"):
        await rotate(operator, removed)


async def test_signing_keys_per_tenant_are_limited(operator: Operator, access: Access) -> None:
    """The key set is served in a single response."""
    await add(operator)
    execute(
        access,
        "INSERT INTO signing_keys (tenant, keyid, public_key, state)"
        " SELECT 'acme', lpad(n::text, 43, 'k'), sha256(n::text::bytea), 'verify-only'"
        " FROM generate_series(2, %s) AS n",
        MAX_KEYS,
    )
    with pytest.raises(AdminError, match=f"has {MAX_KEYS} signing keys") as refused:
        await rotate(operator)
    assert refused.value.reason is Reason.CONFLICT


async def test_revoked_keys_never_keep_a_tenant_from_signing(operator: Operator, access: Access) -> None:
    """Their removal takes months, or waits for a legal hold. The key set omits the earliest revocations."""
    oldest = await add(operator)
    execute(
        access,
        "INSERT INTO signing_keys (tenant, keyid, public_key, state)"
        " SELECT 'acme', lpad(n::text, 43, 'k'), sha256(n::text::bytea), 'revoked' FROM generate_series(1, %s) AS n",
        MAX_SET_KEYS,
    )
    following = await add(operator, KeyState.NEXT)
    execute(access, "UPDATE signing_keys SET changed_at = changed_at - interval '1 day'")
    age(access, following)
    await keys.revoke_key(operator, KeyName(oldest))
    published = [(key.keyid, key.state) for key in (await read(operator, signing_keys.read_keyset)).keys]
    assert (len(published), published[0], published[-1]) == (MAX_SET_KEYS, (oldest, "revoked"), (following, "next"))
    assert (await rotate(operator)).keyid == following


async def test_next_key_is_published_before_it_signs(operator: Operator) -> None:
    first = await add(operator)
    second = await add(operator, KeyState.NEXT)
    assert [key.keyid for key in await read(operator, list_verifying)] == [first, second]
    assert [key.keyid for key in await read(operator, list_signing)] == [first]
    assert await blockers(operator, second) == [BlockerKind.NEXT]
    with pytest.raises(AdminError, match="has a next signing key"):
        await add(operator, KeyState.NEXT)
    rotation = await rotate(operator)
    assert (rotation.keyid, rotation.retiring) == (second, first)
    assert list((await states(operator)).values()) == ["retiring", "active", "next"]


async def test_an_operator_credential_cannot_change_signing_keys(operator: Operator) -> None:
    first = await add(operator)
    remote = Operator(operator.database, Settings(), "ops", "acme", ["apollo"])
    for change in (keys.retire_key, keys.revoke_key, keys.remove_key):
        with pytest.raises(AdminError, match="needs direct access to the database"):
            await change(remote, KeyName(first))
    for generate, request in (
        (signing_keys.create_signing_keys, Request()),
        (signing_keys.rotate_signing_key, signing_keys.SigningRotation()),
    ):
        with pytest.raises(Refused, match="direct access"):
            await generate(remote, request)


@pytest.mark.parametrize(("number", "advice"), [(errno.ENOSPC, "`df -i`"), (errno.EACCES, "`signing_keys_dir`")])
async def test_a_key_that_cannot_be_written_gets_advice_on_the_cause(operator: Operator, number: int, advice: str):
    failing = patch.object(signing_keys, "write_key", side_effect=OSError(number, "failed"))
    with failing, pytest.raises(AdminError, match=advice):
        await signing_keys.create_signing_keys(operator, Request())
