"""Sample schemas for custom kinds, and helpers that load and apply them."""

import json
from typing import Any

import pytest
from wire_samples import open_payload, sample

from postseal.errors import Reason, Refused, StartupError
from postseal.registry.kind_schemas import read_kinds
from postseal.wire.payload import CustomPayload, Kinds, encode_payload

DIALECT = "https://json-schema.org/draft/2020-12/schema"
UUID_PATTERN = "^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$"
FILE = "acme.job.json"

TEXT = {"type": "string", "maxLength": 8}
COUNT = {"type": "integer", "minimum": 0, "maximum": 9}
EMPTY = {"type": "object", "additionalProperties": False}


def schema_with(subschema: object, **root: object) -> dict[str, Any]:
    """A schema of the kind acme.job whose one other member is `x`."""
    return {
        "$schema": DIALECT,
        "type": "object",
        "additionalProperties": False,
        "required": ["kind", "x"],
        "properties": {"kind": {"const": "acme.job"}, "x": subschema},
    } | root


def read(schema: object, file: str = FILE) -> Kinds:
    """Load the kinds from one file."""
    raw = schema if isinstance(schema, bytes) else json.dumps(schema).encode()
    return read_kinds({file: raw})


def refusal(schema: object, file: str = FILE) -> str:
    """Return the error message for a rejected file."""
    with pytest.raises(StartupError) as caught:
        read(schema, file)
    message = str(caught.value)
    assert message.isprintable()
    return message


def payload_of(x: object) -> dict[str, Any]:
    """A payload of the kind acme.job."""
    return sample() | {"data": {"kind": "acme.job", "x": x}}


def is_accepted(raw: bytes, kinds: Kinds) -> bool:
    """Whether the payload opens; every refusal here is `payload_invalid`."""
    try:
        opened = open_payload(raw, kinds)
    except Refused as refused:
        if refused.reason is not Reason.PAYLOAD_INVALID:
            raise
        return False
    assert isinstance(opened, CustomPayload)
    assert encode_payload(opened, kinds) == raw
    return True
