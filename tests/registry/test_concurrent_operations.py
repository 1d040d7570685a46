"""Operations that check first and change later, while another operation runs in between."""

import asyncio
from typing import Any

import pytest

from fleet import as_owner, enrol, issue
from postseal.database.access import Access
from postseal.errors import Reason, Refused
from postseal.feed import subscriptions
from postseal.feed.subscriptions import NewSubscription, Seek, create_subscription, seek_subscription
from postseal.registry import credentials, keys
from postseal.registry.operation import Operator
from postseal.registry.retention import NewHold, place_hold
from until import until_async, waits_for_lock

pytestmark = pytest.mark.anyio


async def test_a_hold_waits_for_a_key_removal_that_has_passed_its_check(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, placing = keys.KeyName(enrol(access, "d1").keyid), list[asyncio.Task[object]]()
    await keys.retire_key(operator, key)

    async def place_meanwhile(_connection: object) -> None:
        placing.append(asyncio.create_task(place_hold(operator, NewHold("case-17", reason="a claim"))))
        await until_async(lambda: placing[0].done() or waits_for_lock(access))
        assert not placing[0].done()

    monkeypatch.setattr(keys.clock, "require_agreement", place_meanwhile)
    await keys.remove_key(operator, key)
    await placing[0]


async def test_a_shared_credential_that_appears_after_the_check_is_not_revoked(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    enrol(access, "d1")
    revoke = credentials._revoke_matching

    async def create_meanwhile(operator: Operator, request: credentials.CredentialFilter) -> int:
        issue(access, "acme", None, ["apollo", "zeus"], "consumer")
        return await revoke(operator, request)

    monkeypatch.setattr(credentials, "_revoke_matching", create_meanwhile)
    assert (await credentials.revoke_credentials(operator, credentials.CredentialFilter(project="apollo"))).revoked == 1


async def test_a_seek_audits_the_position_that_it_replaces(operator: Operator, access: Access) -> None:
    enrol(access, "d1")
    await create_subscription(operator, NewSubscription(project="apollo", subscription="billing"))
    with as_owner(access) as owner:
        with owner.transaction():
            owner.execute("UPDATE subscription_cursors SET position = 7")
            seeking = asyncio.create_task(seek_subscription(operator, Seek("apollo", "billing", 0)))
            await until_async(lambda: waits_for_lock(access))
        await seeking
        query = "SELECT detail -> 'before' FROM audit_events WHERE action = 'subscription.seek'"
        assert owner.execute(query).fetchall() == [([7],)]


@pytest.mark.parametrize("is_endless", [False, True])
async def test_a_subscription_that_is_deleted_during_its_creation_is_created_again(
    operator: Operator, access: Access, monkeypatch: pytest.MonkeyPatch, is_endless: bool
) -> None:
    """Regression: the insert found the name taken, and the creation then failed with `not_found`."""
    enrol(access, "d1")
    request, execute = NewSubscription(project="apollo", subscription="billing"), subscriptions.execute_indexed
    await create_subscription(operator, request)

    async def delete_meanwhile(*arguments: Any) -> Any:
        with as_owner(access) as owner:
            owner.execute("DELETE FROM subscriptions")
            cursor = await execute(*arguments)
            if is_endless:
                owner.execute("INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1)")
        return cursor

    monkeypatch.setattr(subscriptions, "execute_indexed", delete_meanwhile)
    if is_endless:
        with pytest.raises(Refused, match="try again") as refused:
            await create_subscription(operator, request)
        assert refused.value.reason is Reason.CONFLICT
    else:
        assert (await create_subscription(operator, request)).positions == [0]
        with as_owner(access) as owner:
            assert owner.execute("SELECT FROM audit_events WHERE action = 'subscription.create'").rowcount == 2
