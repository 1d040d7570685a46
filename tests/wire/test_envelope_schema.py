"""The published schema of the outer envelope against the code that reads it."""

import base64
import json
from typing import Any

import pytest
from jsonschema import Draft202012Validator

from postseal.errors import Refused
from postseal.wire.envelope import sign_payload, unwrap, wrap
from postseal.wire.payload import envelope_schema

SCHEMA = json.loads(envelope_schema())
SIGNED = sign_payload(b"{}", bytes(range(32)))
GOOD: dict[str, Any] = json.loads(wrap(SIGNED.payload, SIGNED.keyid, SIGNED.signature))
[SIGNATURE] = GOOD["signatures"]


def text(size_bytes: int) -> str:
    """Return base64 text for the given number of bytes."""
    return base64.b64encode(bytes(size_bytes)).decode()


def signed(**changes: Any) -> dict[str, Any]:
    """The envelope with its signature changed."""
    return GOOD | {"signatures": [SIGNATURE | changes]}


VALID = [
    GOOD,
    *(GOOD | {"payload": text(size)} for size in (1, 2, 3, 262_144)),
    signed(keyid="A" * 43),
    signed(sig=text(64)),
]
REFUSED = [
    [],
    {},
    {name: value for name, value in GOOD.items() if name != "payload"},
    GOOD | {"more": 1},
    GOOD | {"payload": ""},
    GOOD | {"payload": 1},
    GOOD | {"payload": None},
    GOOD | {"payload": text(262_147)},
    GOOD | {"payload": text(1).rstrip("=")},
    GOOD | {"payload": text(3) + " "},
    GOOD | {"payload": "e-_9"},
    GOOD | {"payloadType": "application/json"},
    GOOD | {"signatures": []},
    GOOD | {"signatures": [SIGNATURE, SIGNATURE]},
    GOOD | {"signatures": SIGNATURE},
    signed(more=1),
    signed(keyid="A" * 42),
    signed(keyid="A" * 42 + "="),
    signed(keyid=None),
    signed(sig=text(63)),
    signed(sig=text(65)),
    signed(sig=text(64).rstrip("=")),
]


def test_the_schema_is_valid_in_its_declared_dialect() -> None:
    Draft202012Validator.check_schema(SCHEMA)


@pytest.mark.parametrize(("envelope", "is_valid"), [(e, True) for e in VALID] + [(e, False) for e in REFUSED])
def test_schema_and_code_agree(envelope: object, is_valid: bool) -> None:
    assert Draft202012Validator(SCHEMA).is_valid(envelope) is is_valid
    body = json.dumps(envelope).encode()
    if is_valid:
        unwrap(body)
    else:
        with pytest.raises(Refused, match=r"envelope_malformed|body_too_large"):
            unwrap(body)
