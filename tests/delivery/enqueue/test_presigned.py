"""Envelopes that the sender has signed itself."""

from dataclasses import replace
from typing import Any
from uuid import uuid4

import pytest

from fleet import as_owner, signed
from outgoing import DESTINATION, PROJECT, TENANT, Destination, decision, delivery_request, register
from postseal.database.access import Access
from postseal.delivery.enqueue import Enqueued, Outbox
from postseal.errors import Reason, Refused
from postseal.wire import ed25519
from postseal.wire import payload as payloads
from postseal.wire.envelope import unwrap, wrap

pytestmark = pytest.mark.anyio


@pytest.fixture
def own_seed(access: Access, destination: Destination) -> bytes:
    seed = ed25519.generate()
    register(access, seed)
    return seed


def payload(sequence: int, /, **changes: Any) -> dict[str, Any]:
    members = {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": {"tenant": TENANT, "project": PROJECT, "producer": "controlplane", "audience": DESTINATION},
        "eventId": str(uuid4()),
        "idempotencyKey": f"key:{uuid4()}",
        "sequence": sequence,
        "issuedAtMs": 1_767_225_600_000,
        "data": decision(),
    } | changes
    return {name: value for name, value in members.items() if value is not ...}


async def enqueue(outbox: Outbox, body: bytes, **options: Any) -> Enqueued:
    scope = {"tenant": TENANT, "project": PROJECT, "account": "owner-1"}
    return await outbox.enqueue_signed(body=body, **(scope | options))


async def reason(outbox: Outbox, body: bytes, **options: Any) -> Reason:
    with pytest.raises(Refused) as raised:
        await enqueue(outbox, body, **options)
    return raised.value.reason


ROUTE = {"tenant": TENANT, "project": PROJECT, "producer": "controlplane", "audience": DESTINATION}
FAULTS: dict[str, tuple[dict[str, Any], Reason]] = {
    "another tenant": ({"route": ROUTE | {"tenant": "beta"}}, Reason.ROUTE_MISMATCH),
    "another project": ({"route": ROUTE | {"project": "zeus"}}, Reason.ROUTE_MISMATCH),
    "a device's": ({"route": ROUTE | {"producer": "device-01"}}, Reason.ROUTE_MISMATCH),
    "for nobody": (
        {"route": {name: ROUTE[name] for name in ("tenant", "project", "producer")}},
        Reason.IDENTITY_OUT_OF_BOUNDS,
    ),
    "for no name": ({"route": ROUTE | {"audience": "No Name"}}, Reason.IDENTITY_OUT_OF_BOUNDS),
    "for somebody else": ({"route": ROUTE | {"audience": "nobody"}}, Reason.NOT_FOUND),
    "no key": ({"idempotencyKey": ...}, Reason.IDENTITY_OUT_OF_BOUNDS),
    "no event id": ({"eventId": "x"}, Reason.IDENTITY_OUT_OF_BOUNDS),
    "another protocol": ({"protocol": "controlplane/v2"}, Reason.SCHEMA_VERSION_UNSUPPORTED),
    "a member too many": ({"note": "x"}, Reason.PAYLOAD_INVALID),
    "a bad kind": ({"data": {"kind": "nothing"}}, Reason.PAYLOAD_INVALID),
}


async def test_invalid_envelope_uses_no_sequence(outbox: Outbox, destination: Destination, own_seed: bytes):
    for changes, expected in FAULTS.values():
        assert await reason(outbox, signed(payload(1, **changes), own_seed)) is expected, changes
    assert (await enqueue(outbox, signed(payload(1), own_seed))).sequence == 1


async def test_signature_needs_a_usable_key_of_the_tenant(outbox: Outbox, access: Access, own_seed: bytes):
    stranger = ed25519.generate()
    assert await reason(outbox, signed(payload(1), stranger)) is Reason.KEY_UNKNOWN
    register(access, stranger, state="revoked")
    assert await reason(outbox, signed(payload(1), stranger)) is Reason.KEY_UNKNOWN
    good = unwrap(signed(payload(1), own_seed))
    forged = wrap(good.payload, good.keyid, ed25519.sign(stranger, good.signed_bytes))
    assert await reason(outbox, forged) is Reason.SIGNATURE_INVALID
    assert await reason(outbox, b"{}") is Reason.ENVELOPE_MALFORMED


@pytest.mark.parametrize("is_sender", [False, True])
async def test_the_canonical_form_of_a_large_payload_waits_for_the_signature(
    outbox: Outbox, own_seed: bytes, monkeypatch: pytest.MonkeyPatch, is_sender: bool
):
    good = unwrap(signed(payload(1, data={"kind": "acme.job", "x": [1e-7] * 500}), own_seed))
    monkeypatch.delattr(payloads, "_is_canonical")
    forged = wrap(good.payload, good.keyid, bytes(64))
    assert await reason(outbox, forged, is_sender=is_sender) is Reason.SIGNATURE_INVALID


async def test_event_id_and_key_are_unique(outbox: Outbox, own_seed: bytes):
    first = payload(1)
    await enqueue(outbox, signed(first, own_seed))
    same_event = payload(2, eventId=first["eventId"])
    assert await reason(outbox, signed(same_event, own_seed)) is Reason.EVENT_CONFLICT
    same_key = payload(2, idempotencyKey=first["idempotencyKey"])
    assert await reason(outbox, signed(same_key, own_seed)) is Reason.IDEMPOTENCY_CONFLICT


async def test_options_out_of_range_are_refused(outbox: Outbox, own_seed: bytes):
    for options in ({"attempt_limit": 0}, {"attempt_limit": 101}, {"expires_at_ms": 4_102_444_800_001}):
        assert await reason(outbox, signed(payload(1), own_seed), **options) is Reason.REQUEST_INVALID


async def test_on_commit_is_called_only_for_a_new_delivery(outbox: Outbox, own_seed: bytes):
    on_commit: list[tuple[str, list[int]]] = []
    outbox = replace(outbox, on_commit=lambda tenant, new: on_commit.append((tenant, [each.sequence for each in new])))
    envelope = signed(payload(1), own_seed)
    await enqueue(outbox, envelope)
    await enqueue(outbox, envelope)
    assert on_commit == [(TENANT, [1])]


async def test_sender_and_service_share_the_sequence(
    outbox: Outbox, access: Access, destination: Destination, public_key: bytes
):
    [made] = await outbox.enqueue(TENANT, PROJECT, [delivery_request()], "owner-1")
    assert isinstance(made, Enqueued)
    retiring = ed25519.generate()
    register(access, retiring, state="retiring")
    for sequence in (1, 3, 2**53 - 1):
        assert await reason(outbox, signed(payload(sequence), retiring)) is Reason.SEQUENCE_CONFLICT
    assert (await enqueue(outbox, signed(payload(2), retiring))).sequence == 2


async def test_a_repeat_is_recognised_after_its_key_has_ended(outbox: Outbox, access: Access, own_seed: bytes):
    body = signed(payload(1), own_seed)
    first = await enqueue(outbox, body)
    with as_owner(access) as owner:
        owner.execute("UPDATE signing_keys SET state = 'verify-only', accept_until = NULL")
    assert (await enqueue(outbox, body)).delivery == first.delivery
    assert await reason(outbox, signed(payload(2), own_seed)) is Reason.KEY_UNKNOWN


async def test_a_repeat_is_recognised_after_its_kind_was_removed(outbox: Outbox, own_seed: bytes):
    data, kinds = {"kind": "acme.job"}, {"acme.job": payloads.Kind("acme.job", {}, lambda _data: None)}
    body = signed(payload(1, data=data), own_seed)
    first = await enqueue(replace(outbox, kinds=kinds), body, is_sender=True)
    assert (await enqueue(outbox, body, is_sender=True)).delivery == first.delivery
    assert await reason(outbox, signed(payload(2, data=data), own_seed)) is Reason.PAYLOAD_INVALID


async def test_a_sender_cannot_look_up_a_reserved_delivery_by_repeating_it(outbox: Outbox, own_seed: bytes):
    body = signed(payload(1, idempotencyKey=f"{payloads.SERVICE_KEY_PREFIX}1"), own_seed)
    await enqueue(outbox, body)
    assert await reason(outbox, body, is_sender=True) is Reason.PAYLOAD_INVALID
