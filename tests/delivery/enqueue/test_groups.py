"""Concurrent callers share transactions, but not their failures."""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from test_enqueue import FailingKeys, enqueue_one, enqueued, forge

from fleet import as_owner
from outgoing import Destination, delivery_request, new_destination, require_whole, signing_key
from postseal.database.access import Access
from postseal.delivery.enqueue import Enqueued, NotEnqueued, Outbox
from postseal.delivery.groups import Groups
from postseal.errors import DatabaseBusy, TenantFenced, Unavailable

pytestmark = [pytest.mark.anyio, pytest.mark.usefixtures("public_key")]


async def test_callers_share_a_transaction_and_get_their_own_results(outbox: Outbox, access: Access):
    requests = [delivery_request() for _ in range(20)]
    first, *others = [asyncio.create_task(enqueued(outbox, request)) for request in requests]
    await asyncio.sleep(0)  # The callers submit.
    await asyncio.sleep(0)  # The group forms.
    first.cancel()
    assert [result.delivery for result in await asyncio.gather(*others)] == [each.delivery for each in requests[1:]]
    with as_owner(access) as owner:
        assert owner.execute("SELECT count(*), count(DISTINCT xmin::text) FROM audit_events").fetchone() == (20, 1)


async def test_a_locked_destination_fails_only_its_caller(outbox: Outbox, access: Access, folder: Path):
    new_destination(access, "free")
    new_destination(access, tenant="beta")
    signing_key(access, folder, "beta")
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM destinations WHERE tenant = 'acme' AND destination = 'orders' FOR UPDATE")
        results = await asyncio.gather(
            enqueue_one(outbox, delivery_request()),
            enqueue_one(outbox, delivery_request("free")),
            enqueue_one(outbox, delivery_request(), tenant="beta"),
            return_exceptions=True,
        )
    assert [type(result) for result in results] == [DatabaseBusy, Enqueued, Enqueued]


async def test_a_row_that_the_database_rejects_fails_only_its_caller(outbox: Outbox, access: Access):
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE deliveries ADD CHECK (idempotency_key <> 'poisoned')")
    requests = [delivery_request(idempotency_key="poisoned"), delivery_request()]
    results = await asyncio.gather(*(enqueue_one(outbox, each) for each in requests), return_exceptions=True)
    assert [type(result) for result in results] == [psycopg.errors.CheckViolation, Enqueued]


async def test_callers_get_the_cause_of_a_failure(outbox: Outbox, access: Access):
    with as_owner(access) as owner:
        owner.execute("INSERT INTO fences VALUES ('acme', 'leaving', gen_random_uuid(), 2)")
    results = await asyncio.gather(*(enqueue_one(outbox, delivery_request()) for _ in range(2)), return_exceptions=True)
    assert [type(result) for result in results] == [TenantFenced, TenantFenced]


async def test_callers_continue_alone_when_the_group_has_used_its_budget(
    outbox: Outbox, destination: Destination, public_key: bytes, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.enqueue.MAX_SIGNED_BYTES", 1)
    await asyncio.gather(*(enqueued(outbox, delivery_request()) for _ in range(3)))
    assert len(require_whole(destination, public_key)) == 3


async def test_every_signature_of_a_custom_key_store_is_verified(outbox: Outbox, folder: Path):
    outbox = replace(outbox, keys=FailingKeys(folder, forge, call=2))
    results = await asyncio.gather(*(enqueue_one(outbox, delivery_request()) for _ in range(2)))
    assert [type(result) for result in results] == [Enqueued, NotEnqueued]


@pytest.mark.parametrize("fault", [None, Unavailable("the database hangs")])
async def test_a_wait_for_a_group_blames_the_tenant_only_if_the_database_works(
    monkeypatch: pytest.MonkeyPatch, fault: Unavailable | None
) -> None:
    monkeypatch.setattr("postseal.delivery.groups.POOL_WAIT_S", 60)
    late = list[asyncio.Task[Sequence[int]]]()

    async def commit(items: Sequence[int]) -> Sequence[int]:
        late.append(asyncio.create_task(groups.submit([2])))
        await asyncio.sleep(0)
        monkeypatch.setattr("postseal.delivery.groups.POOL_WAIT_S", -1)
        if fault:
            raise fault
        return items

    groups = Groups(commit)
    await asyncio.gather(groups.submit([1]), return_exceptions=True)
    with pytest.raises(Unavailable) as refusal:
        await late[0]
    assert refusal.value.is_excess == (fault is None)
