"""The relay enqueues committed intents. A failing intent or tenant blocks no other."""

import asyncio
import json
import random
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial, partialmethod
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock
from uuid import UUID

import pytest
from structlog.testing import CapturingLogger

from applications import Application, new_application, new_intent
from fleet import as_owner
from outgoing import Destination, audited, decision, insert_intent, new_destination, require_whole, signing_key
from postseal.database.access import Access
from postseal.database.pool import Database
from postseal.database.transaction import Connection
from postseal.delivery.enqueue import Outbox
from postseal.delivery.failover import detect_rollback
from postseal.delivery.relay import Relay, WaitingIntent, _Rounds, drop_intents, take_intents
from postseal.logs import Throttle
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.signing_keys import PemFolder
from postseal.rules.delivery import MAX_TRIES, EnqueueCode
from postseal.service.worker import Delivery
from postseal.wire import ed25519
from turns import record_turns
from until import until_async, until_count, waits_for_lock

pytestmark = pytest.mark.anyio


@pytest.fixture
def application(access: Access, destination: Destination) -> Iterator[Application]:
    with new_application(access) as application:
        application.allow()
        yield application


@pytest.fixture
def relay(outbox: Outbox, database: Database) -> Relay:
    return Relay(outbox, database, poll_s=0.02)


@asynccontextmanager
async def run_in_background(*relays: Relay) -> AsyncIterator[None]:
    stop = asyncio.Event()
    tasks = asyncio.gather(*(relay.run(stop) for relay in relays))
    try:
        yield
    finally:
        stop.set()
        await tasks


def waiting(access: Access) -> dict[UUID, tuple[str | None, int]]:
    with as_owner(access) as owner:
        return {row[0]: (row[1], row[2]) for row in owner.execute("SELECT delivery, code, tries FROM intents")}


def given_up(access: Access) -> set[UUID]:
    with as_owner(access) as owner:
        return {row[0] for row in owner.execute("SELECT delivery FROM intents WHERE due_at = 'infinity'")}


def due_now(access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("UPDATE intents SET due_at = clock_timestamp()")


async def test_committed_intents_become_deliveries_once(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    first, second = new_intent(attempt_limit=2), new_intent()
    with application.connect() as connection:
        connection.execute(*first.psycopg())
        assert await relay.once() == 0
    application.insert(second)
    with application.connect() as connection:
        connection.execute(*new_intent().psycopg())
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
    first = new_intent()
    again = new_intent(data=first.data, idempotency_key=first.idempotency_key)
    other = new_intent(idempotency_key=first.idempotency_key)
    application.insert(first, again, other)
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
    "a reserved kind": ({"data": '{"kind":"outbox-retry"}'}, EnqueueCode.PAYLOAD_INVALID),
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
    good = [new_intent() for _ in order]
    for name, one in zip(order, good, strict=True):
        members, code = POISON[name]
        members = {"data": json.dumps(decision())} | members
        codes[insert_intent(access, **members)] = (code, 1)
        application.insert(one)
    assert await relay.once() == 2 * len(order)
    assert waiting(access) == codes
    assert given_up(access) == {delivery for delivery, (code, _) in codes.items() if code == EnqueueCode.EXPIRED}
    assert {row.delivery for row in require_whole(destination, public_key)} == {one.delivery for one in good}


async def test_a_fault_of_the_table_is_not_blamed_on_the_intent(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    application.insert(new_intent())
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE deliveries ADD COLUMN dba_note text NOT NULL")
    await relay.once()
    assert [tries for _, tries in waiting(access).values()] == [0]


async def test_refusal_names_the_invalid_member(relay: Relay, access: Access, destination: Destination):
    texts = json.dumps(decision(decision="perhaps")), "[]", '{"a": 1e999}'
    wrong = [insert_intent(access, data=text) for text in texts]
    assert await relay.once() == 3
    with as_owner(access) as owner:
        details = dict(owner.execute("SELECT delivery, detail FROM intents").fetchall())
    assert details[wrong[0]] == "$.data.decision is not one of the allowed values"
    assert "not a JSON object" in details[wrong[1]]
    assert "out of range" in details[wrong[2]]


@pytest.mark.usefixtures("destination")
async def test_decoding_an_intent_waits_for_the_tenants_turn(
    relay: Relay, access: Access, monkeypatch: pytest.MonkeyPatch
):
    insert_intent(access, data="[]")
    turns = record_turns(monkeypatch)
    assert (await relay.once(), turns) == (1, ["acme"])


async def test_invalid_intent_is_given_up_after_max_tries(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    one, last = insert_intent(access, data='{"kind":"nobodys"}'), MAX_TRIES[EnqueueCode.PAYLOAD_INVALID]
    for tries in (1, last - 1, last):
        with as_owner(access) as owner:
            owner.execute("UPDATE intents SET tries = %s, due_at = clock_timestamp()", [tries - 1])
        assert await relay.once() == 1
        assert waiting(access) == {one: (EnqueueCode.PAYLOAD_INVALID, tries)}
        assert given_up(access) == ({one} if tries == last else set())
    assert await relay.once() == 0
    assert [call.args for call in log.calls] == [("intent_refused",), ("intent_abandoned",)]


async def test_refusals_are_logged_once_for_each_destination(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    """Regression: a full destination caused several lines per second, and none of them named it."""
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    monkeypatch.setattr(relay, "_log_throttle", Throttle(3_600))
    for batch in (["north"], ["north", "south"]):
        for name in batch:
            insert_intent(access, destination=name)
        await relay.once()
        with as_owner(access) as owner:
            assert set(owner.execute("DELETE FROM intents RETURNING code")) == {("destination_unknown",)}
    named = [(call.kwargs["project"], call.kwargs["destination"]) for call in log.calls]
    assert named == [(destination.project, "north"), (destination.project, "south")]


async def test_a_cause_of_refusals_is_logged_once_a_minute(
    outbox: Outbox, database: Database, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    monkeypatch.setattr("postseal.logs.time", SimpleNamespace(monotonic=(clock := Mock())))
    relay = Relay(outbox, database, poll_s=0.02)
    for now_s, lines in ((0, 1), (59, 1), (60, 2)):
        clock.return_value = now_s
        insert_intent(access, destination="north")
        await relay.once()
        with as_owner(access) as owner:
            assert owner.execute("DELETE FROM intents RETURNING code").fetchall() == [("destination_unknown",)]
        assert len(log.calls) == lines


@pytest.mark.parametrize("event", ["intent_refused", "intent_abandoned"])
@pytest.mark.usefixtures("two_lines_per_tenant")
async def test_intents_for_many_destinations_do_not_flood_the_log(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch, event: str
):
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    monkeypatch.setattr(relay, "_log_throttle", Throttle(3_600))
    if event == "intent_abandoned":
        monkeypatch.setitem(MAX_TRIES, EnqueueCode.DESTINATION_UNKNOWN, 1)
    new_destination(access, tenant="beta")
    for tenant, names in ((destination.tenant, "abc"), (destination.tenant, "d"), ("beta", "a")):
        for name in names:
            insert_intent(access, tenant=tenant, destination=name)
        await relay.once()
    assert [(*call.args, call.kwargs["tenant"]) for call in log.calls] == [
        (event, tenant) for tenant in (destination.tenant, destination.tenant, "beta")
    ]


async def test_intent_that_the_database_rejects_is_isolated(
    relay: Relay, application: Application, access: Access, destination: Destination, public_key: bytes
):
    before, bad, after = new_intent(), new_intent(idempotency_key="poison:0001"), new_intent()
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE deliveries ADD CHECK (idempotency_key <> 'poison:0001')")
    application.insert(before, bad, after)
    assert await relay.once() == 3
    assert waiting(access) == {bad.delivery: (EnqueueCode.PAYLOAD_INVALID, 1)}
    assert {row.delivery for row in require_whole(destination, public_key)} == {before.delivery, after.delivery}


@pytest.mark.usefixtures("public_key")
async def test_isolating_a_rejected_intent_does_not_overtake_another_relay(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    first, *_ = [insert_intent(access, data=json.dumps(decision()), idempotency_key=key) for key in "abc"]

    async def take(connection: Connection, tenant: str, only: UUID | None, **_: object) -> list[WaitingIntent]:
        if only == first:
            owner.execute("BEGIN")
            owner.execute("SELECT FROM intents WHERE delivery = %s FOR UPDATE", [first])
        return await take_intents(connection, tenant, only=only)

    monkeypatch.setattr("postseal.delivery.relay.take_intents", take)
    with as_owner(access) as owner:
        owner.execute("ALTER TABLE deliveries ADD CHECK (idempotency_key <> 'c')")
        await relay.once()
    assert destination.highest() == 0


async def test_refused_intent_is_retried_when_due(
    relay: Relay, application: Application, access: Access, destination: Destination, folder: Path
):
    small = new_destination(access, "small", max_pending=1)
    first, second, third = new_intent(), new_intent("later"), new_intent("small")
    application.insert(first, second, third)
    assert await relay.once() == 3
    assert waiting(access) == {
        first.delivery: (EnqueueCode.SIGNING_KEY_MISSING, 1),
        second.delivery: (EnqueueCode.DESTINATION_UNKNOWN, 1),
        third.delivery: (EnqueueCode.SIGNING_KEY_MISSING, 1),
    }
    public_key = ed25519.public_key(signing_key(access, folder))
    later = new_destination(access, "later")
    due_now(access)
    fourth = new_intent("small")
    application.insert(fourth)
    assert await relay.once() == 4
    assert waiting(access) == {fourth.delivery: (EnqueueCode.DESTINATION_FULL, 1)}
    assert [len(require_whole(each, public_key)) for each in (destination, small, later)] == [1, 1, 1]


@pytest.mark.parametrize("code", ["destination_unknown", "destination_full", "signing_key_missing"])
async def test_intent_that_must_wait_is_not_overtaken(
    relay: Relay, access: Access, destination: Destination, public_key: bytes, folder: Path, code: str
):
    def insert(name: str = "erp") -> UUID:
        return insert_intent(access, destination=name, data=json.dumps(decision()))

    erp = new_destination(access, "erp", max_pending=1 if code == "destination_full" else 9)
    inserted = [insert()]
    await relay.once()
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = false")
        if code == "destination_unknown":
            owner.execute("UPDATE destinations SET destination = 'away' WHERE destination = 'erp'")
        inserted.append(insert())
        keys = PemFolder(folder / "empty") if code == "signing_key_missing" else relay._outbox.keys
        await Relay(replace(relay._outbox, keys=keys), relay._database, poll_s=1).once()
        owner.execute("UPDATE intents SET due_at = now() + interval '1 hour'")
        owner.execute("UPDATE destinations SET destination = 'erp', max_pending = 9 WHERE stream = %s", [erp.stream])

        inserted.append(insert())
        insert(destination.name)
        assert await relay.once() == 2
        assert (erp.highest(), destination.highest()) == (1, 1)
        assert waiting(access) == {inserted[1]: (code, 1), inserted[2]: (code, 0)}

        owner.execute("UPDATE intents SET due_at = now() WHERE delivery = %s", inserted[2:])
        assert (await relay.once(), await relay.once(), erp.highest()) == (1, 0, 1)

        inserted.append(insert())
        owner.execute("UPDATE intents SET due_at = now() - number * interval '1 second'")  # due in reverse order
    assert await relay.once() == 3
    assert [row.delivery for row in require_whole(erp, public_key)] == inserted


@pytest.mark.usefixtures("public_key")
@pytest.mark.parametrize(("code", "is_unordered"), [("payload_invalid", False), ("destination_full", True)])
async def test_intent_is_overtaken_if_it_is_invalid_or_its_destination_is_unordered(
    relay: Relay, access: Access, destination: Destination, code: str, is_unordered: bool
):
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = %s", [is_unordered])
    insert_intent(access, tries=1, code=code, due_at="2099-01-01Z")
    insert_intent(access, data=json.dumps(decision()))
    assert (await relay.once(), destination.highest()) == (1, 1)


async def test_waiting_intents_keep_their_order_across_batches_and_relays(
    relay: Relay, access: Access, destination: Destination, public_key: bytes, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay.take_intents", partial(take_intents, limit=4))
    refused = {"tries": 1, "code": "destination_full", "due_at": "2020-01-01Z"}
    inserted = [insert_intent(access, data=json.dumps(decision()), **each) for each in [refused] * 5 + [{}] * 3]
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = false")
        with owner.transaction():
            owner.execute("SELECT FROM intents WHERE delivery = %s FOR UPDATE", inserted[:1])
            assert [await relay.once() for _ in range(3)] == [4, 3, 0]  # The relay does not spin behind the lock.
    assert [await relay.once() for _ in range(6)] == [1, 2, 2, 2, 1, 0]
    assert [row.delivery for row in require_whole(destination, public_key)] == inserted


@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_waiting_intents_follow_as_soon_as_the_cause_is_gone(
    relay: Relay, access: Access, destination: Destination, public_key: bytes, is_cancelled: bool,
    monkeypatch: pytest.MonkeyPatch,
):  # fmt: skip
    monkeypatch.setattr("postseal.delivery.relay.WAKE_EVERY_S", 3600)  # One pass must be enough.
    monkeypatch.setattr("postseal.delivery.relay.MAX_WOKEN_FOLLOWERS", 2)
    refused = {"tries": 7, "code": "destination_full", "due_at": "2099-01-01Z"}
    inserted = [insert_intent(access, data=json.dumps(decision()), **each) for each in [refused] + [{}] * 5]
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = false")
        assert (await relay.once(), destination.highest()) == (5, 0)
        if is_cancelled:
            owner.execute("DELETE FROM intents WHERE delivery = %s", [inserted.pop(0)])
    async with run_in_background(relay):
        await until_enqueued(destination, len(inserted))
    assert [row.delivery for row in require_whole(destination, public_key)] == inserted


async def test_only_the_first_waiting_intent_is_retried_and_destinations_take_turns(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay.MAX_WOKEN_DESTINATIONS", 2)
    for _ in range(2):
        for name in "abc":
            insert_intent(access, destination=name)
        assert await relay.once() == 3
    for expected in (2, 1, 2):
        await relay.wake_blocked()
        assert (await relay.once(), await relay.once()) == (expected, 0)
    assert sorted(tries for _, tries in waiting(access).values()) == [0, 0, 0, 2, 3, 3]


async def test_waiting_counts_neither_as_a_refusal_nor_towards_giving_up(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    head = insert_intent(access, tries=1000, code="destination_unknown", due_at="2099-01-01Z")
    follower = insert_intent(access, data=json.dumps(decision()))
    with as_owner(access) as owner:
        owner.execute("UPDATE destinations SET unordered = false")
    assert (await relay.once(), log.calls) == (1, [])
    due_now(access)
    assert await relay.once() == 2
    assert [call.args for call in log.calls] == [("intent_refused",)] * 2
    assert waiting(access) == {head: ("payload_invalid", 1), follower: ("signing_key_missing", 1)}


async def test_round_takes_at_most_100_intents_per_tenant(relay: Relay, application: Application, other: Destination):
    application.insert(*(new_intent() for _ in range(101)))
    assert (await relay.once(), other.highest()) == (101, 1)
    assert await relay.once() == 2


async def test_projects_share_a_batch_and_a_burst_fills_the_rest(
    database: Database, access: Access, destination: Destination
):
    new_destination(access, project="gemini")
    burst = [insert_intent(access) for _ in range(9)]
    later = [insert_intent(access, project="gemini") for _ in range(2)]

    async def take() -> list[UUID]:
        taken = await database.transact(partial(take_intents, tenant="acme", limit=6), tenant="acme")
        return [intent.delivery for intent in taken]

    assert await take() == [burst[0], later[0], burst[1], later[1], burst[2], burst[3]]
    with as_owner(access) as owner, owner.transaction():  # Another relay's lock ends only that project's part.
        owner.execute("SELECT FROM intents WHERE delivery = %s FOR UPDATE", [burst[1]])
        assert await take() == [burst[0], *later]


@pytest.mark.usefixtures("destination")
@pytest.mark.parametrize(("limit", "max_bytes"), [(1, 1_000), (100, 1)])
async def test_a_batch_with_room_for_one_project_favours_none(
    database: Database, access: Access, monkeypatch: pytest.MonkeyPatch, limit: int, max_bytes: int
):
    monkeypatch.setattr("postseal.delivery.relay.BATCH_BYTES", max_bytes)
    new_destination(access, project="gemini")
    inserted = {(insert_intent(access, project=project),) for project in ("apollo", "gemini")}
    take = partial(take_intents, tenant="acme", limit=limit)
    batches = [await database.transact(take, tenant="acme") for _ in range(30)]
    assert {tuple(intent.delivery for intent in batch) for batch in batches} == inserted


@pytest.mark.parametrize("code", [None, "destination_full"])
async def test_a_locked_destination_does_not_stop_another_project(
    relay: Relay,
    access: Access,
    destination: Destination,
    public_key: bytes,
    monkeypatch: pytest.MonkeyPatch,
    code: str | None,
):
    monkeypatch.setattr("postseal.delivery.relay.take_intents", partial(take_intents, limit=4))
    monkeypatch.setattr("postseal.delivery.relay.LONG_LOCK_S", 0)
    monkeypatch.setattr("postseal.delivery.relay._log", log := CapturingLogger())
    free = new_destination(access, project="gemini")
    inserted = [insert_intent(access, data=json.dumps(decision()), code=code) for _ in range(2)]
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM destinations WHERE project = 'apollo' FOR UPDATE")
        for count in (1, 2):
            insert_intent(access, project="gemini", data=json.dumps(decision()), code=code)
            assert (await relay.once(), free.highest()) == (1, count)
    assert [(call.args, call.kwargs["project"]) for call in log.calls] == [(("intents_not_enqueued",), "apollo")]
    assert await relay.once() == 2
    assert [row.delivery for row in require_whole(destination, public_key)] == inserted


@pytest.mark.usefixtures("public_key")
@pytest.mark.parametrize("is_same_destination", [True, False])
async def test_the_relay_waits_for_a_lock_whose_holder_changes(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch, is_same_destination: bool
):
    """Constant enqueues can keep some destination of a project locked at all times."""
    monkeypatch.setattr(Outbox, "enqueue_in", partialmethod(Outbox.enqueue_in, lock_timeout="0"))
    later, lock = new_destination(access, "later"), "SELECT FROM destinations WHERE stream = %s FOR UPDATE NOWAIT"
    insert_intent(access, data=json.dumps(decision()))
    insert_intent(access, data=json.dumps(decision()), destination="later")
    with as_owner(access) as owner:
        with owner.transaction():
            owner.execute(lock, [destination.stream if is_same_destination else later.stream])
            assert await relay.once() == 0  # The second intent does not overtake the first.
        with owner.transaction():
            owner.execute(lock, [destination.stream])
            relaying = asyncio.create_task(relay.once())
            await until_async(lambda: relaying.done() or waits_for_lock(access))
            owner.execute(lock, [later.stream])  # The relay holds no lock out of order.
    assert await relaying == 2


@pytest.mark.usefixtures("public_key")
async def test_a_worker_that_runs_once_waits_for_a_lock(
    relay: Relay, access: Access, destination: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(Outbox, "enqueue_in", partialmethod(Outbox.enqueue_in, lock_timeout="0"))
    insert_intent(access, data=json.dumps(decision()))
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM destinations FOR UPDATE")
        working = asyncio.create_task(Delivery(AsyncMock(), AsyncMock(), relay, AsyncMock(), AsyncMock()).once())
        await until_async(lambda: working.done() or waits_for_lock(access))
    await working
    assert destination.highest() == 1


async def test_round_reaches_the_tenants_of_later_pages(
    relay: Relay, destination: Destination, other: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay.TENANTS_PER_PAGE", 1)
    assert (await relay.once(), destination.highest(), other.highest()) == (2, 1, 1)


async def test_backoff_doubles_from_5_seconds_to_5_minutes(relay: Relay, access: Access, destination: Destination):
    insert_intent(access, data=json.dumps(decision()))
    with as_owner(access) as owner:
        for delay_s in (5, 10, 20, 40, 80, 160, 300, 300):
            [(before,)] = owner.execute("UPDATE intents SET due_at = now() RETURNING due_at")
            assert await relay.once() == 1
            [(due_at, after)] = owner.execute("SELECT due_at, now() FROM intents")
            assert before <= due_at - timedelta(seconds=delay_s) <= after


async def test_size_is_checked_before_content(relay: Relay, access: Access, destination: Destination):
    insert_intent(access, data=json.dumps({"é": "x" * relay._outbox.max_payload_bytes}))
    assert await relay.once() == 1
    with as_owner(access) as owner:
        assert owner.execute("SELECT FROM intents WHERE detail LIKE 'data has more than %'").rowcount == 1


async def test_a_batch_has_room_for_new_intents_and_ends_at_a_locked_one(database: Database, access: Access):
    retries, new = ([insert_intent(access, code=code) for _ in range(4)] for code in ("payload_invalid", None))

    async def take(connection: Connection) -> None:
        await drop_intents(connection, "zeta", new)
        assert await take_intents(connection, "zeta", only=new[1]) == []
        assert await take_intents(connection, "acme", only=new[2]) == []
        taken = await take_intents(connection, "acme", limit=2)
        assert [intent.delivery for intent in taken] == retries[1:2] + new[:1]
        taken = await take_intents(connection, "acme")
        assert [intent.delivery for intent in taken] == retries[1:] + new[:2]  # The last would overtake the locked one.
        assert "{}" not in repr(taken)

    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT FROM intents WHERE delivery IN (%s, %s) FOR UPDATE", [retries[0], new[2]])
        await database.transact(take, tenant=None)


@pytest.fixture
def other(access: Access, application: Application, folder: Path, public_key: bytes) -> Destination:
    """A second tenant's destination. Each tenant can sign and has one intent."""
    other = new_destination(access, tenant="zeta")
    signing_key(access, folder, "zeta")
    application.allow(tenant="zeta")
    application.insert(new_intent(), new_intent(tenant="zeta"))
    return other


async def test_new_intents_keep_their_order_whatever_the_clock_showed(
    relay: Relay, database: Database, access: Access, destination: Destination, public_key: bytes
):
    times = ("2099-01-03Z", "2099-01-01Z", "2020-01-02Z", "2020-01-01Z", "2099-01-02Z")
    inserted = [insert_intent(access, data=json.dumps(decision()), created_at=at, due_at=at) for at in times]
    for options in ({"only": inserted[0]}, {"limit": 1}):
        taken = await database.transact(partial(take_intents, tenant="acme", **options), tenant="acme")
        assert [intent.delivery for intent in taken] == inserted[:1]
    assert await relay.once() == len(times)
    assert [row.delivery for row in require_whole(destination, public_key)] == inserted
    insert_intent(access, due_at=times[0])
    assert await relay.once() == 1


async def test_missing_key_affects_one_tenant(relay: Relay, access: Access, other: Destination, folder: Path):
    (folder / "acme").rename(folder / "moved")
    assert (await relay.once(), other.highest()) == (2, 1)
    assert list(waiting(access).values()) == [(EnqueueCode.SIGNING_KEY_MISSING, 1)]


async def test_database_error_affects_one_tenant(relay: Relay, access: Access, other: Destination):
    with as_owner(access) as owner:
        owner.execute("CREATE FUNCTION break_down() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RAISE ''broken''; END'")
        owner.execute(
            "CREATE TRIGGER broken BEFORE INSERT ON deliveries FOR EACH ROW WHEN (NEW.tenant = 'acme')"
            " EXECUTE FUNCTION break_down()"
        )
    assert await relay.once() == 1
    assert (other.highest(), list(waiting(access).values())) == (1, [(None, 0)])


async def test_slow_search_delays_one_tenant(
    relay: Relay, destination: Destination, other: Destination, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("postseal.delivery.relay.SEARCH_TIMEOUT_S", 0.1)
    blocked = "CASE WHEN tenant = 'acme' THEN pg_advisory_xact_lock_shared(7)::text = '' ELSE true END"
    with as_owner(other.access) as owner:
        owner.execute("SELECT pg_advisory_lock(7); GRANT ALL ON FUNCTION pg_advisory_xact_lock_shared(int8) TO PUBLIC")
        owner.execute(f"ALTER POLICY intents_to_seal ON intents USING ({blocked})")
        async with run_in_background(relay):
            await until_enqueued(other, 1)
            assert destination.highest() == 0
            owner.execute("SELECT pg_advisory_unlock(7)")
            await until_enqueued(destination, 1)
        owner.execute("ALTER POLICY intents_to_seal ON intents USING (true)")


async def test_slow_key_delays_one_tenant(outbox: Outbox, database: Database, other: Destination):
    class SlowKeys:
        async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
            if tenant == "acme":
                await until_enqueued(other, 1)
            return await outbox.keys.sign(tenant, keyid, message)

    await database.transact(detect_rollback, tenant=None)  # as each process of a service does when it starts
    assert await Relay(replace(outbox, keys=SlowKeys()), database, poll_s=1).once() == 2
    assert waiting(other.access) == {}


@pytest.mark.parametrize("work", ["intents", "broadcasts"])
async def test_tenants_share_the_relay_by_time(relay: Relay, monkeypatch: pytest.MonkeyPatch, work: str):
    """With one transaction each, a costly tenant slowed the others tenfold. A stuck tenant must stop no other."""
    costs_s = {"cheap": 100, "costly": 1000, "costly-too": 1000, "stuck": 0}
    used_s = dict.fromkeys(costs_s, 0)

    async def serve(tenant: str, *_: object) -> list[int]:
        used_s[tenant] += costs_s[tenant]
        return [1] if costs_s[tenant] else []

    async def serve_intents(tenant: str, **_: object) -> int:
        return len(await serve(tenant))

    monkeypatch.setattr("postseal.delivery.relay.time", Mock(monotonic=lambda: sum(used_s.values())))
    listed = [(tenant, ("apollo",)) for tenant in costs_s]
    monkeypatch.setattr(relay, "_database", Mock(transact=AsyncMock(), exchange=AsyncMock(return_value=listed)))
    monkeypatch.setattr(relay, "_search", AsyncMock(return_value=list(costs_s)))
    monkeypatch.setattr("postseal.delivery.relay.SLACK_S", 0)
    monkeypatch.setattr("postseal.delivery.relay.MAX_SKIP_S", 10_000)
    monkeypatch.setattr(relay, "_serve", serve_intents)
    monkeypatch.setattr(relay, "_outbox", Mock(relay_broadcasts=serve, gate=relay._outbox.gate))
    for _ in range(100):
        assert await (relay.once() if work == "intents" else relay.serve_broadcasts())
    del used_s["stuck"]
    assert max(used_s.values()) < 2.5 * min(used_s.values())


async def test_one_stall_costs_a_tenant_only_a_few_rounds(monkeypatch: pytest.MonkeyPatch):
    now_s, served = [0.0], list[str]()

    async def serve(tenant: str) -> int:
        now_s[0] += 0.005 if served else 5
        served.append(tenant)
        return 1

    monkeypatch.setattr("postseal.delivery.relay.time", Mock(monotonic=lambda: now_s[0]))
    rounds = _Rounds(1)
    while now_s[0] < 20:
        await rounds.run([f"tenant-{n}" for n in range(1_000)], serve, asyncio.Event())
    assert served.count("tenant-0") > 1


async def test_intents_beyond_the_signing_budget_stay_due(
    relay: Relay,
    application: Application,
    access: Access,
    destination: Destination,
    public_key: bytes,
    monkeypatch: pytest.MonkeyPatch,
):
    monkeypatch.setattr("postseal.delivery.relay.SIGNING_BUDGET_S", 0.0)
    intents = [new_intent() for _ in range(3)]
    application.insert(*intents)
    turns = record_turns(monkeypatch)
    for count in (1, 2, 3):
        turns.clear()
        assert await relay.once() == 1
        assert len(turns) == 2  # The other intents cost no pause, which would hold up the relay.
        rows = require_whole(destination, public_key)
        assert [row.delivery for row in rows] == [one.delivery for one in intents[:count]]
        assert waiting(access) == {one.delivery: (None, 0) for one in intents[count:]}


async def test_relay_survives_database_errors(relay: Relay, other: Destination, monkeypatch: pytest.MonkeyPatch):
    log = CapturingLogger()
    monkeypatch.setattr("postseal.logs._log", log)
    with as_owner(other.access) as owner:
        owner.execute("ALTER TABLE intents RENAME TO hidden")
        async with run_in_background(relay):
            await until_async(lambda: bool(log.calls))
            await asyncio.to_thread(owner.execute, "ALTER TABLE hidden RENAME TO intents")
            await until_enqueued(other, 1)


async def test_concurrent_relays_enqueue_each_intent_once(
    outbox: Outbox, database: Database, access: Access, destination: Destination, application: Application,
    public_key: bytes, seed: int,
):  # fmt: skip
    chance = random.Random(seed)
    committed: set[UUID] = set()

    def work() -> None:
        for _ in range(8):
            intents = [new_intent() for _ in range(chance.randint(1, 8))]
            with application.connect() as connection:
                for one in intents:
                    connection.execute(*one.psycopg())
                if chance.random() < 0.3:
                    connection.rollback()
                    continue
            committed.update(one.delivery for one in intents)

    async with run_in_background(*(Relay(outbox, database, poll_s=0.01) for _ in range(3))):
        await asyncio.gather(*(asyncio.to_thread(work) for _ in range(2)))
        await until_enqueued(destination, len(committed))
    assert {row.delivery for row in require_whole(destination, public_key)} == committed
    assert waiting(access) == {}


async def until_enqueued(destination: Destination, count: int) -> None:
    await until_count(destination.highest, count)


@pytest.mark.usefixtures("public_key")
async def test_large_intents_are_relayed_in_batches_of_bounded_size(
    access: Access, destination: Destination, relay: Relay
):
    data = {"kind": "acme.config", "gain": 0.25, "text": "x" * 250_000}
    with as_owner(access) as owner:
        owner.execute("INSERT INTO kinds VALUES ('acme', 'acme.config', %s, 'x')", [json.dumps(infer_schema([data]))])
    for key in "1234567":
        insert_intent(access, data=json.dumps(data), idempotency_key=key)
    assert [await relay._relay("acme") for _ in range(3)] == [5, 2, 0]
    with as_owner(access) as owner:
        rows = owner.execute("SELECT payload FROM payloads WHERE stream = %s", [destination.stream]).fetchall()
    assert [json.loads(payload)["data"] for (payload,) in rows] == [data] * 7


@pytest.mark.usefixtures("public_key")
async def test_large_retries_leave_room_for_new_intents(access: Access, destination: Destination, relay: Relay):
    """Retries that were due earlier filled each batch's bytes, so a new intent waited for all of them."""
    large = json.dumps({"text": "x" * 480_000})
    for _ in range(6):
        insert_intent(access, data=large, code="payload_invalid", tries=1, due_at="2020-01-01Z")
    insert_intent(access, data=json.dumps(decision()))
    count = await relay.once()
    assert (destination.highest(), count) == (1, 3)


@pytest.mark.usefixtures("public_key")
async def test_a_replaced_kind_applies_to_the_next_intent(access: Access, destination: Destination, relay: Relay):
    """Regression: the cached schema refused valid intents, and later intents overtook them."""
    put = "INSERT INTO kinds VALUES ('acme', 'acme.config', %s, 'x')"
    for data in ({"kind": "acme.config"}, {"kind": "acme.config", "gain": 1}):
        with as_owner(access) as owner:
            owner.execute("DELETE FROM kinds")
            owner.execute(put, [json.dumps(infer_schema([data]))])
        insert_intent(access, data=json.dumps(data))
        await relay.once()
    assert (waiting(access), destination.highest()) == ({}, 2)
