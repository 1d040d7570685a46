"""The short check of an `EncodedPayload` gives the same result as the full check."""

from typing import Any
from uuid import UUID

import msgspec
import pytest

from postseal.wire.envelope import MAX_INTEGER, canonical_json
from postseal.wire.payload import LATEST_MS, PROTOCOL, CustomPayload, EncodedPayload, Kind, Route, encode_payload

ID = "0198c0de-0000-7000-8000-00000000000a"
ACK = {"kind": "acknowledgement", "ackEventId": ID, "verdict": "applied"}
KINDS = {"acme.even": Kind("acme.even", {}, lambda data: "$.data.n is odd" if data["n"] % 2 else None)}


def encoded(payload: CustomPayload | EncodedPayload) -> bytes | str:
    try:
        return encode_payload(payload, KINDS)
    except ValueError as error:
        return str(error)


@pytest.mark.parametrize(
    ("data", "changes", "is_valid"),
    [
        (ACK, {}, True),
        (ACK | {"ackEventId": ID.upper()}, {}, False),
        (ACK | {"verdict": "maybe"}, {}, False),
        (ACK | {"extra": 1}, {}, False),
        (ACK, {"sequence": MAX_INTEGER + 1}, False),
        (ACK, {"issued_at_ms": LATEST_MS + 1}, False),
        ({"kind": "command-result", "command": ID, "status": "succeeded", "value": {"n": 1e21}}, {}, True),
        ({"kind": "acme.even", "n": 2.0}, {}, True),
        ({"kind": "acme.even", "n": 3}, {}, False),
        ({"kind": "acme.unknown"}, {}, False),
        ({"kind": 5}, {}, False),
        ({}, {}, False),
    ],
)
def test_both_forms_agree(data: dict[str, Any], changes: dict[str, int], *, is_valid: bool):
    route = Route(tenant="acme", project="apollo", producer="controlplane", audience="orders")
    head = {"protocol": PROTOCOL, "schema_version": 1, "route": route, "event_id": UUID(ID), "idempotency_key": "k"}
    head |= {"sequence": 1, "issued_at_ms": 1} | changes
    result = encoded(EncodedPayload(**head, data=msgspec.Raw(canonical_json(data))))
    assert (result, isinstance(result, bytes)) == (encoded(CustomPayload(**head, data=data)), is_valid)
