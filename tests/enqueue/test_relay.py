"""The relay enqueues committed intents. A failing intent or tenant blocks no other."""

import asyncio
import json
import random
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any
from uuid import UUID, uuid4

import psycopg
import pytest
from applications import Application, new_application, wanted
from psycopg import sql

from fleet import as_owner
from outgoing import Destination, audited, decision, new_destination, new_tenant, require_whole, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.delivery.enqueue import Outbox
from postseal.delivery.failover import detect_rollback
from postseal.delivery.relay import Relay
from postseal.registry.signing_keys import PemFolder, SigningKeys
from postseal.rules.delivery import MAX_TRIES, EnqueueCode
from postseal.wire import ed25519
from postseal.wire.payload import NO_KINDS
from until import until_async

pytestmark = pytest.mark.anyio

DEADLINE_S = 20.0


@pytest.fixture
def application(access: Access, destination: Destination) -> Iterator[Application]:
    with new_application(access) as application:
        application.allow()
        yield application


@pytest.fixture
def relay(outbox: Outbox, database: Database) -> Relay:
    return Relay(outbox, database, poll_s=0.02)


def waiting(access: Access) -> dict[UUID, tuple[str | None, int]]:
    with as_owner(access) as owner:
        return {row[0]: (row[1], row[2]) for row in owner.execute("SELECT delivery, code, tries FROM intents")}


def insert_raw(access: Access, data: str = "{}", **columns: Any) -> UUID:
    members = {
        "tenant": "acme",
        "delivery": uuid4(),
        "project": "apollo",
        "destination": "orders",
        "idempotency_key": f"key:{uuid4()}",
        "attempt_limit": None,
        "expires_at": None,
    } | columns
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO intents (tenant, delivery, project, destination, idempotency_key, attempt_limit, expires_at,"
            " data) VALUES (%s, %s, %s, %s, %s, %s, %s, %s)",
            [*members.values(), data],
        )
    return members["delivery"]


def given_up(access: Access) -> set[UUID]:
    with as_owner(access) as owner:
        return {row[0] for row in owner.execute("SELECT delivery FROM intents WHERE due_at = 'infinity'")}


def due_now(access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("UPDATE intents SET due_at = clock_timestamp()")


async def test_committed_intents_become_deliveries_once(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    first, second = wanted(attempt_limit=2), wanted()
    with application.connect() as connection:
        connection.execute(*first.psycopg())
        assert await relay.once() == 0
    application.leave(second)
    with application.connect() as connection:
        connection.execute(*wanted().psycopg())
        connection.rollback()
    assert await relay.once() == 2
    assert await relay.once() == 0
    rows = require_whole(destination, public_key)
    assert [(row.delivery, row.idempotency_key, row.attempt_limit) for row in rows] == [
        (first.delivery, first.idempotency_key, 2),
        (second.delivery, second.idempotency_key, 8),
    ]
    assert [row.event["data"] for row in rows] == [first.data, second.data]
    assert waiting(access) == {}
    expected = [(f"login:{application.login}", "enqueue", "accepted", row.event_identity) for row in rows]
    assert audited(access) == expected


async def test_repeated_key_is_dropped_or_given_up(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    first = wanted()
    again = wanted(data=first.data, idempotency_key=first.idempotency_key)
    other = wanted(idempotency_key=first.idempotency_key)
    application.leave(first, again, other)
    assert await relay.once() == 3
    assert len(require_whole(destination, public_key)) == 1
    assert waiting(access) == {other.delivery: (EnqueueCode.IDEMPOTENCY_CONFLICT, 1)}
    assert given_up(access) == {other.delivery}


POISON: dict[str, tuple[dict[str, Any], EnqueueCode]] = {
    "no object": ({"data": "[1]"}, EnqueueCode.PAYLOAD_INVALID),
    "null": ({"data": "null"}, EnqueueCode.PAYLOAD_INVALID),
    "no kind": ({"data": "{}"}, EnqueueCode.PAYLOAD_INVALID),
    "a depth bomb": ({"data": "[" * 4000 + "]" * 4000}, EnqueueCode.PAYLOAD_INVALID),
    "a deep member": ({"data": '{"kind":' + "[" * 3900 + "]" * 3900 + "}"}, EnqueueCode.PAYLOAD_INVALID),
    "half a surrogate": ({"data": '{"kind":"\\ud800"}'}, EnqueueCode.PAYLOAD_INVALID),
    "a NUL": ({"data": '{"kind":"\\u0000"}'}, EnqueueCode.PAYLOAD_INVALID),
    "a long number": ({"data": '{"kind":' + "9" * 8000 + "}"}, EnqueueCode.PAYLOAD_INVALID),
    "a great float": ({"data": '{"kind":1e999}'}, EnqueueCode.PAYLOAD_INVALID),
    "free text": ({"data": json.dumps(decision(note="x"))}, EnqueueCode.PAYLOAD_INVALID),
    "too much": ({"data": json.dumps(decision(note="x" * 7000))}, EnqueueCode.PAYLOAD_INVALID),
    "no destination": ({"destination": "nowhere"}, EnqueueCode.DESTINATION_UNKNOWN),
    "no project": ({"project": "nowhere"}, EnqueueCode.DESTINATION_UNKNOWN),
    "expired": ({"expires_at": "2020-01-01Z"}, EnqueueCode.EXPIRED),
}


async def test_invalid_intents_do_not_block_valid_intents(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes, seed: int
):
    order = list(POISON)
    random.Random(seed).shuffle(order)
    codes: dict[UUID, tuple[str, int]] = {}
    good = [wanted() for _ in order]
    for name, one in zip(order, good, strict=True):
        members, code = POISON[name]
        members = {"data": json.dumps(decision())} | members
        codes[insert_raw(access, **members)] = (code, 1)
        application.leave(one)
    assert await relay.once() == 2 * len(order)
    assert waiting(access) == codes
    assert given_up(access) == {delivery for delivery, (code, _) in codes.items() if code == EnqueueCode.EXPIRED}
    assert {row.delivery for row in require_whole(destination, public_key)} == {one.delivery for one in good}


async def test_refusal_names_the_invalid_member(relay: Relay, access: Access, destination: Destination):
    wrong = [insert_raw(access, data=json.dumps(decision(decision="perhaps"))), insert_raw(access, data="[]")]
    assert await relay.once() == 2
    with as_owner(access) as owner:
        details = dict(owner.execute("SELECT delivery, detail FROM intents").fetchall())
    assert details[wrong[0]] == "$.data.decision is not one of the allowed values"
    assert details[wrong[1]] == "data is not a valid JSON object"


async def test_invalid_intent_is_given_up_after_max_tries(relay: Relay, access: Access, destination: Destination):
    one, last = insert_raw(access, data='{"kind":"nobodys"}'), MAX_TRIES[EnqueueCode.PAYLOAD_INVALID]
    for tries in (1, last - 1, last):
        with as_owner(access) as owner:
            owner.execute("UPDATE intents SET tries = %s, due_at = clock_timestamp()", [tries - 1])
        assert await relay.once() == 1
        assert waiting(access) == {one: (EnqueueCode.PAYLOAD_INVALID, tries)}
        assert given_up(access) == ({one} if tries == last else set())
    assert await relay.once() == 0


async def test_intent_that_the_database_rejects_is_isolated(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    before, bad, after = wanted(), wanted(idempotency_key="poison:0001"), wanted()
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE deliveries ADD CHECK (idempotency_key <> 'poison:0001')")
    application.leave(before, bad, after)
    assert await relay.once() == 3
    assert waiting(access) == {bad.delivery: (EnqueueCode.PAYLOAD_INVALID, 1)}
    assert {row.delivery for row in require_whole(destination, public_key)} == {before.delivery, after.delivery}


async def test_refused_intent_is_retried_when_due(
    relay: Relay, application: Application, access: Access, destination: Destination, folder: Path
):
    small = new_destination(access, "small", max_pending=1)
    first, second, third = wanted(), wanted("later"), wanted("small")
    application.leave(first, second, third)
    assert await relay.once() == 3
    assert waiting(access) == {
        first.delivery: (EnqueueCode.SIGNING_KEY_MISSING, 1),
        second.delivery: (EnqueueCode.DESTINATION_UNKNOWN, 1),
        third.delivery: (EnqueueCode.SIGNING_KEY_MISSING, 1),
    }
    assert await relay.once() == 0
    public_key = ed25519.public_key(signing_key(access, folder))
    later = new_destination(access, "later")
    due_now(access)
    fourth = wanted("small")
    application.leave(fourth)
    assert await relay.once() == 4
    assert waiting(access) == {fourth.delivery: (EnqueueCode.DESTINATION_FULL, 1)}
    assert [len(require_whole(each, public_key)) for each in (destination, small, later)] == [1, 1, 1]


async def test_round_takes_at_most_100_intents_per_tenant(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes, folder: Path
):
    new_tenant(access, "zeta")
    other = new_destination(access, tenant="zeta")
    others_key = ed25519.public_key(signing_key(access, folder, "zeta"))
    application.allow(tenant="zeta")
    application.leave(*(wanted() for _ in range(150)), wanted(tenant="zeta"))
    assert await relay.once() == 101
    assert len(require_whole(destination, public_key)) == 100
    assert len(require_whole(other, others_key)) == 1
    assert await relay.once() == 50
    assert len(require_whole(destination, public_key)) == 150


class HookedKeys:
    """A key store that calls a hook before it signs for acme."""

    def __init__(self, folder: Path, sign: Callable[[], Awaitable[None]]) -> None:
        self._good = PemFolder(folder)
        self._sign = sign

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """Call the hook, then sign."""
        if tenant == "acme":
            await self._sign()
        return await self._good.sign(tenant, keyid, message)


@pytest.fixture
def others(access: Access, application: Application, folder: Path) -> tuple[Destination, bytes]:
    new_tenant(access, "zeta")
    other = new_destination(access, tenant="zeta")
    application.allow(tenant="zeta")
    return other, ed25519.public_key(signing_key(access, folder, "zeta"))


def relay_with(database: Database, keys: SigningKeys) -> Relay:
    return Relay(Outbox(database, keys, kinds=NO_KINDS, attempt_limit=8), database, poll_s=0.02)


async def test_broken_key_store_affects_one_tenant(
    database: Database,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    others: tuple[Destination, bytes],
    folder: Path,
):

    async def break_down() -> None:
        raise RuntimeError("broken")

    mine = wanted()
    application.leave(mine, wanted(tenant="zeta"))
    assert await relay_with(database, HookedKeys(folder, break_down)).once() == 2
    assert len(require_whole(*others)) == 1
    assert destination.highest() == 0
    assert waiting(access) == {mine.delivery: (EnqueueCode.SIGNING_FAILED, 1)}


async def test_database_error_affects_one_tenant(
    relay: Relay,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    others: tuple[Destination, bytes],
):
    mine = wanted()
    application.leave(mine, wanted(tenant="zeta"))
    with as_owner(access) as owner:
        owner.execute("CREATE FUNCTION break_down() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''broken''; END'")
        owner.execute(
            "CREATE TRIGGER broken BEFORE INSERT ON deliveries FOR EACH ROW WHEN (NEW.tenant = 'acme')"
            " EXECUTE FUNCTION break_down()"
        )
    assert await relay.once() == 1
    assert len(require_whole(*others)) == 1
    assert waiting(access) == {mine.delivery: (None, 0)}


async def test_slow_search_delays_one_tenant(
    relay: Relay,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    others: tuple[Destination, bytes],
):
    application.leave(wanted(), wanted(tenant="zeta"))
    policy = "ALTER POLICY intents_to_seal ON intents USING ({})"
    with as_owner(access) as owner:
        owner.execute(policy.format("CASE WHEN tenant = 'acme' THEN pg_sleep(0.3)::text = '' ELSE true END").encode())
    try:
        assert await relay.once() == 1
        assert others[0].highest() == 1
        stop = asyncio.Event()
        running = asyncio.create_task(relay.run(stop))
        await until_enqueued(destination, 1)
        stop.set()
        await asyncio.wait_for(running, DEADLINE_S)
    finally:
        with as_owner(access) as owner:
            owner.execute(policy.format("true").encode())
    assert len(require_whole(destination, public_key)) == 1


async def test_slow_key_delays_one_tenant(
    database: Database,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    others: tuple[Destination, bytes],
    folder: Path,
):
    came = asyncio.Event()

    async def wait() -> None:
        await came.wait()

    await database.transact(detect_rollback, tenant=None)  # as each process of a service does when it starts
    application.leave(wanted(), wanted(tenant="zeta"))
    turn = asyncio.create_task(relay_with(database, HookedKeys(folder, wait)).once())
    try:
        await until_async(lambda: others[0].highest() == 1)
        came.set()
        assert await turn == 2
    finally:
        turn.cancel()
    assert len(require_whole(destination, public_key)) == 1


async def test_intents_beyond_the_signing_budget_stay_due(
    relay: Relay,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("postseal.delivery.relay.SIGNING_BUDGET_S", 0.0)
    intents = [wanted() for _ in range(3)]
    application.leave(*intents)
    for count in (1, 2, 3):
        assert await relay.once() == 1
        rows = require_whole(destination, public_key)
        assert [row.delivery for row in rows] == [one.delivery for one in intents[:count]]
        assert waiting(access) == {one.delivery: (None, 0) for one in intents[count:]}


async def test_relay_survives_database_errors_until_stopped(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    stop = asyncio.Event()
    running = asyncio.create_task(relay.run(stop))
    try:
        application.leave(wanted())
        await until_enqueued(destination, 1)
        await asyncio.to_thread(rename, access, "intents", "hidden")
        await asyncio.sleep(0.1)
        await asyncio.to_thread(rename, access, "hidden", "intents")
        application.leave(wanted())
        await until_enqueued(destination, 2)
    finally:
        stop.set()
        await asyncio.wait_for(running, DEADLINE_S)
    require_whole(destination, public_key)


async def test_concurrent_relays_enqueue_each_intent_once(
    outbox: Outbox, database: Database, access: Access, destination: Destination, application: Application,
    public_key: bytes, seed: int,
):  # fmt: skip
    chance = random.Random(seed)
    stop = asyncio.Event()
    relays = [asyncio.create_task(Relay(outbox, database, poll_s=0.01).run(stop)) for _ in range(3)]
    committed: set[UUID] = set()

    def work() -> None:
        for _ in range(15):
            intents = [wanted() for _ in range(chance.randint(1, 8))]
            with suppress(psycopg.Error), application.connect() as connection:
                for one in intents:
                    connection.execute(*one.psycopg())
                if chance.random() < 0.3:
                    connection.rollback()
                    continue
            committed.update(one.delivery for one in intents)

    try:
        await asyncio.gather(*(asyncio.to_thread(work) for _ in range(2)))
        await until_enqueued(destination, len(committed))
    finally:
        stop.set()
        await asyncio.gather(*relays)
    assert {row.delivery for row in require_whole(destination, public_key)} == committed
    assert waiting(access) == {}


def rename(access: Access, old: str, new: str) -> None:
    with as_owner(access) as owner:
        owner.execute(sql.SQL("ALTER TABLE {} RENAME TO {}").format(sql.Identifier(old), sql.Identifier(new)))


async def until_enqueued(destination: Destination, count: int) -> None:
    await until_async(lambda: destination.highest() >= count)
