"""Enqueueing is ordered and idempotent, and a failure leaves no gap."""

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock
from uuid import uuid4

import pytest
from structlog.testing import capture_logs

from fleet import as_owner
from outgoing import (
    DESTINATION,
    PROJECT,
    TENANT,
    Destination,
    audited,
    decision,
    delivery_request,
    new_destination,
    new_tenant,
    require_whole,
    signing_key,
)
from postseal.database.access import Access, WriteGate
from postseal.database.pool import Connection, Database, Part
from postseal.delivery.dead_letters import DeadFilter, redrive_some
from postseal.delivery.enqueue import DeliveryRequest, Enqueued, NotEnqueued, Outbox
from postseal.errors import Reason, Unavailable
from postseal.registry.signing_keys import PemFolder, SigningFailed
from postseal.rules.delivery import EnqueueCode, State
from postseal.wire import ed25519
from postseal.wire.payload import NO_KINDS
from until import until

pytestmark = pytest.mark.anyio

NOW_MS = 1_000


async def enqueue_one(
    outbox: Outbox, request: DeliveryRequest, project: str = PROJECT, tenant: str = TENANT
) -> Enqueued | NotEnqueued:
    [result] = await outbox.enqueue(tenant, project, [request], "owner-1")
    return result


async def enqueued(outbox: Outbox, request: DeliveryRequest) -> Enqueued:
    result = await enqueue_one(outbox, request)
    assert isinstance(result, Enqueued)
    return result


def code(result: Enqueued | NotEnqueued) -> EnqueueCode:
    assert isinstance(result, NotEnqueued)
    return result.code


class FailingKeys:
    """A key store that fails on call number `call`."""

    def __init__(self, folder: Path, fail: Callable[[], Awaitable[bytes]], call: int = 1) -> None:
        self._good = PemFolder(folder)
        self._fail = fail
        self._left = call

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """Fail, or sign."""
        self._left -= 1
        return await (self._good.sign(tenant, keyid, message) if self._left else self._fail())


async def test_enqueue_writes_envelope_queue_row_and_audit_event(
    outbox: Outbox, destination: Destination, public_key: bytes, access: Access
):
    request = delivery_request(attempt_limit=3, expires_at_ms=4_000_000_000_000)
    before_ms = time.time() * 1000
    made = await enqueued(outbox, request)
    [row] = require_whole(destination, public_key)
    assert made == Enqueued(
        request.delivery,
        DESTINATION,
        request.idempotency_key,
        1,
        row.event_identity,
        State.PENDING,
        new=True,
        needs_worker=True,
        project=destination.project,
    )
    assert row.event["data"] == request.data
    assert abs(row.event["issuedAtMs"] - before_ms) < 60_000
    assert (row.mode, row.attempt_limit, row.expires_at.timestamp()) == ("push", 3, 4_000_000_000)
    assert audited(access) == [("owner-1", "enqueue", "accepted", row.event_identity)]


async def test_repeated_key_within_one_batch(outbox: Outbox, destination: Destination, public_key: bytes):
    first = delivery_request()
    same = DeliveryRequest(
        destination=DESTINATION, data=dict(reversed(first.data.items())), idempotency_key=first.idempotency_key
    )
    other = DeliveryRequest(destination=DESTINATION, data=decision(), idempotency_key=first.idempotency_key)
    made, again, conflict = await outbox.enqueue(TENANT, PROJECT, [first, same, other], "owner-1")
    assert isinstance(made, Enqueued)
    assert isinstance(again, Enqueued)
    assert (made.new, again.new, again.delivery) == (True, False, made.delivery)
    assert code(conflict) is EnqueueCode.IDEMPOTENCY_CONFLICT
    assert len(require_whole(destination, public_key)) == 1


async def test_delivery_id_is_unique(outbox: Outbox, destination: Destination, public_key: bytes):
    taken = uuid4()
    await enqueued(outbox, delivery_request(delivery=taken))
    results = await outbox.enqueue(TENANT, PROJECT, [delivery_request(delivery=taken), delivery_request()], "owner-1")
    assert code(results[0]) is EnqueueCode.IDEMPOTENCY_CONFLICT
    twice = uuid4()
    results = await outbox.enqueue(
        TENANT, PROJECT, [delivery_request(delivery=twice), delivery_request(delivery=twice)], "owner-1"
    )
    assert code(results[1]) is EnqueueCode.IDEMPOTENCY_CONFLICT
    assert len(require_whole(destination, public_key)) == 3


BAD = {
    "no kind": {"data": {"proposalId": "x"}},
    "a kind that is none": {"data": decision(kind="nothing")},
    "a float": {"data": decision(revision=1.5)},
    "a member too many": {"data": decision(note="free text")},
    "beyond ASCII": {"data": decision(nöte=1)},
    "an upper-case id": {"data": decision(proposalId=str(uuid4()).upper())},
    "an empty key": {"idempotency_key": ""},
    "a key with a newline": {"idempotency_key": "long enough\n"},
    "no attempt": {"attempt_limit": 0},
    "too many attempts": {"attempt_limit": 101},
    "an expiry beyond 2100": {"expires_at_ms": 4_102_444_800_001},
}


async def test_invalid_requests_do_not_affect_the_batch(outbox: Outbox, destination: Destination, public_key: bytes):
    requests = [delivery_request(**members) for members in BAD.values()] + [
        delivery_request(expires_at_ms=NOW_MS),
        delivery_request(),
    ]
    *refused, _ = await outbox.enqueue(TENANT, PROJECT, requests, "owner-1")
    assert [code(each) for each in refused] == [EnqueueCode.PAYLOAD_INVALID] * len(BAD) + [EnqueueCode.EXPIRED]
    assert len(require_whole(destination, public_key)) == 1


async def test_malformed_destination_is_unknown(outbox: Outbox, public_key: bytes):
    for name in ("", "Orders", "../orders", "orders\0", "orders\n", "x" * 64):
        assert code(await enqueue_one(outbox, delivery_request(name))) is EnqueueCode.DESTINATION_UNKNOWN


async def test_nothing_crosses_tenants_or_projects(
    outbox: Outbox, access: Access, destination: Destination, folder: Path
):
    signing_key(access, folder)
    new_tenant(access, "beta", "apollo", "zeus")
    assert code(await enqueue_one(outbox, delivery_request(), tenant="beta")) is EnqueueCode.DESTINATION_UNKNOWN
    assert code(await enqueue_one(outbox, delivery_request(), project="zeus")) is EnqueueCode.DESTINATION_UNKNOWN
    new_destination(access, tenant="beta")
    result = await enqueue_one(outbox, delivery_request(), tenant="beta")
    assert code(result) is EnqueueCode.SIGNING_KEY_MISSING
    assert "`key rotate` if it has a next key" in repr(result)  # In that state, `key create` is refused.
    assert destination.highest() == 0


async def test_advice_depends_on_whether_the_tenant_has_a_key(
    outbox: Outbox, access: Access, destination: Destination, folder: Path
):
    without_key = await enqueue_one(outbox, delivery_request())
    signing_key(access, folder / "another-machine")
    without_file = await enqueue_one(outbox, delivery_request())
    for result, is_first_key in ((without_key, True), (without_file, False)):
        assert isinstance(result, NotEnqueued)
        assert ("key create" in result.detail, "copy" in result.detail) == (is_first_key, not is_first_key)
    assert destination.highest() == 0


async def test_full_destination_refuses_only_new_requests(outbox: Outbox, access: Access, public_key: bytes):
    small = new_destination(access, "small", max_pending=2)
    requests = [delivery_request("small") for _ in range(3)]
    results = await outbox.enqueue(TENANT, PROJECT, requests, "owner-1")
    assert [type(result) for result in results] == [Enqueued, Enqueued, NotEnqueued]
    assert results[2] == NotEnqueued(
        requests[2].delivery, EnqueueCode.DESTINATION_FULL, "the destination allows only 2 pending deliveries", 2
    )
    assert not (await enqueued(outbox, requests[0])).new
    small.end(1, "delivered")
    assert (await enqueued(outbox, requests[2])).sequence == 3
    assert code(await enqueue_one(outbox, delivery_request("small"))) is EnqueueCode.DESTINATION_FULL


async def test_request_replaces_the_one_that_filled_the_destination(outbox: Outbox, access: Access, public_key: bytes):
    new_destination(access, "small", max_pending=1)
    requests = [delivery_request("small", replace_key=key) for key in ("a", "a", "b")]
    results = await outbox.enqueue(TENANT, PROJECT, requests, "owner-1")
    assert [type(result) for result in results] == [Enqueued, Enqueued, NotEnqueued]


async def test_disabled_destination_still_accepts_deliveries(outbox: Outbox, access: Access, public_key: bytes):
    device = new_destination(access, "device", mode="pull")
    device.disable()
    await enqueued(outbox, delivery_request("device"))
    assert [row.mode for row in require_whole(device, public_key)] == ["pull"]


async def test_a_full_disk_refuses_both_kinds_of_request(outbox: Outbox):
    full = replace(outbox, gate=WriteGate(Mock(has_room=False)))
    for call in (enqueue_one(full, delivery_request()), full.enqueue_signed(TENANT, PROJECT, b"", "owner-1")):
        with pytest.raises(Unavailable, match="disk"):
            await call


async def refuse() -> bytes:
    raise SigningFailed(EnqueueCode.SIGNING_FAILED, "not today")


async def hang() -> bytes:
    await asyncio.Event().wait()
    return b""


async def forge() -> bytes:
    return ed25519.sign(ed25519.generate(), b"something")


async def say_nothing() -> bytes:
    return None  # type: ignore[return-value]


async def break_down() -> bytes:
    raise KeyError("hush")


@pytest.mark.usefixtures("destination", "public_key")
async def test_a_lasting_signing_failure_is_logged_once(database: Database, tmp_path: Path):
    outbox = Outbox(database, PemFolder(tmp_path / "missing"), kinds=NO_KINDS, attempt_limit=8)
    with capture_logs() as logs:
        for _ in range(2):
            await outbox.enqueue(TENANT, PROJECT, [delivery_request()], "owner-1")
    assert [entry["event"] for entry in logs].count("not_signed") == 1


@pytest.mark.parametrize("fail", [refuse, hang, forge, say_nothing, break_down])
async def test_failed_signature_uses_no_sequence(
    database: Database,
    destination: Destination,
    public_key: bytes,
    folder: Path,
    fail: Callable[[], Awaitable[bytes]],
    monkeypatch: pytest.MonkeyPatch,
):
    outbox = Outbox(database, FailingKeys(folder, fail), kinds=NO_KINDS, attempt_limit=8)
    with capture_logs() as logs, monkeypatch.context() as patch:
        patch.setattr("postseal.registry.signing_keys.SIGN_TIMEOUT_S", 0.05)
        results = await outbox.enqueue(TENANT, PROJECT, [delivery_request(), delivery_request()], "owner-1")
    assert [entry["event"] for entry in logs].count("not_signed") == 1
    assert "hush" not in str(logs)
    assert [code(result) for result in results] == [EnqueueCode.SIGNING_FAILED] * 2
    assert results[0].reason is Reason.SIGNING_UNAVAILABLE  # type: ignore[union-attr]
    assert destination.highest() == 0
    assert (await enqueued(outbox, delivery_request())).sequence == 1
    require_whole(destination, public_key)


async def test_failed_signature_keeps_earlier_deliveries(
    database: Database, destination: Destination, folder: Path, public_key: bytes
):
    outbox = Outbox(database, FailingKeys(folder, refuse, call=2), kinds=NO_KINDS, attempt_limit=8)
    results = await outbox.enqueue(
        TENANT, PROJECT, [delivery_request(), delivery_request(), delivery_request()], "owner-1"
    )
    assert [type(result) for result in results] == [Enqueued, NotEnqueued, NotEnqueued]
    assert len(require_whole(destination, public_key)) == 1


async def test_retry_continues_after_the_signing_budget(
    outbox: Outbox, database: Database, destination: Destination, public_key: bytes
):
    requests = [(PROJECT, "owner-1", delivery_request()) for _ in range(3)]

    async def enqueue() -> list[Enqueued | NotEnqueued]:
        return await database.transact(
            lambda connection: outbox.enqueue_in(connection, TENANT, requests, budget_s=0.0), tenant=None
        )

    first = await enqueue()
    assert [isinstance(result, Enqueued) for result in first] == [True, False, False]
    assert [(result.tried, result.reason) for result in first if isinstance(result, NotEnqueued)] == [
        (False, Reason.UNAVAILABLE)
    ] * 2
    assert [isinstance(result, Enqueued) for result in await enqueue()] == [True, True, False]
    assert [row.delivery for row in require_whole(destination, public_key)] == [
        request.delivery for _, _, request in requests[:2]
    ]


@pytest.mark.usefixtures("public_key")
async def test_refusals_use_the_budget(outbox: Outbox, database: Database):
    """A group of large refused requests signed nothing, but kept its locks until the transaction timed out."""
    items = [(PROJECT, "owner-1", delivery_request(data={"kind": "nobodys"}))] * 3
    results = await database.transact(lambda each: outbox.enqueue_in(each, TENANT, items, budget_s=0), tenant=None)
    assert [isinstance(result, NotEnqueued) and result.tried for result in results] == [True, False, False]


async def test_concurrent_enqueues_leave_no_gap(
    outbox: Outbox, access: Access, destination: Destination, public_key: bytes, seed: int
):
    chance = random.Random(seed)
    destinations = {DESTINATION: destination} | {
        name: new_destination(access, name) for name in ("parts", "bills", "notes")
    }
    keys = [(name, f"key:{name}:{number:04}", decision()) for name in destinations for number in range(10)]

    def batch() -> list[DeliveryRequest]:
        picked = chance.sample(keys, chance.randint(1, 20))
        good = [DeliveryRequest(destination=name, data=data, idempotency_key=key) for name, key, data in picked]
        bad = [delivery_request(data={"kind": "none"}), delivery_request("nowhere")][: chance.randint(0, 2)]
        mixed = good + bad
        chance.shuffle(mixed)
        return mixed

    async def enqueue(requests: list[DeliveryRequest]) -> list[Enqueued | NotEnqueued]:
        return await outbox.enqueue(TENANT, PROJECT, requests, "owner-1")

    batches = [batch() for _ in range(12)]
    results = await asyncio.gather(*map(enqueue, batches))
    reported: dict[tuple[str, str], set[tuple[int, bytes]]] = {}
    new = 0
    for requests, answers in zip(batches, results, strict=True):
        for request, answer in zip(requests, answers, strict=True):
            if isinstance(answer, Enqueued):
                place = (answer.sequence, answer.event_identity)
                reported.setdefault((request.destination, request.idempotency_key), set()).add(place)
                new += answer.new
            else:
                assert answer.code in (EnqueueCode.PAYLOAD_INVALID, EnqueueCode.DESTINATION_UNKNOWN)
    assert all(len(places) == 1 for places in reported.values())
    kept = {
        (name, row.idempotency_key): {(row.sequence, row.event_identity)}
        for name, made in destinations.items()
        for row in require_whole(made, public_key)
    }
    assert kept == reported
    assert new == len(kept)


async def test_retry_after_a_lock_timeout_succeeds(
    outbox: Outbox, access: Access, public_key: bytes, destination: Destination
):
    request = delivery_request()
    with as_owner(access) as owner, owner.transaction():
        owner.execute("LOCK TABLE deliveries IN ACCESS EXCLUSIVE MODE")
        with pytest.raises(Unavailable):
            await enqueue_one(outbox, request)
    assert (await enqueued(outbox, request)).sequence == 1


def test_repr_hides_the_data() -> None:
    assert "proposalId" not in repr(delivery_request())


@pytest.mark.usefixtures("public_key")
async def test_a_redrive_sees_the_replacement_that_it_waited_for(
    outbox: Outbox, destination: Destination, access: Access
):
    await enqueued(outbox, delivery_request(replace_key="config"))
    destination.end(1, "dead", "rejected")

    def is_blocked() -> bool:
        with as_owner(access) as owner:
            waiting = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"
            return owner.execute(waiting).rowcount > 0

    async def redrive(connection: Connection) -> int:
        await connection.execute("SET LOCAL lock_timeout = 0")
        return await redrive_some(connection, TENANT, PROJECT, DeadFilter(), budget=1)

    async def send_replacement(connection: Connection) -> asyncio.Task[int]:
        await outbox.enqueue_in(connection, TENANT, [(PROJECT, "owner-1", delivery_request(replace_key="config"))])
        redriving = asyncio.create_task(admin.transact(redrive, tenant=TENANT))
        await asyncio.to_thread(until, is_blocked)
        return redriving

    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        assert await (await outbox.database.transact(send_replacement, tenant=TENANT)) == 1
    with as_owner(access) as owner:
        assert owner.execute("SELECT sequence FROM queue WHERE expires_at IS NULL").fetchall() == [(2,)]
