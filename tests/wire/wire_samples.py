"""Payloads to test with, and an independent encoder and validator."""

import json
import re
from collections.abc import Iterator
from typing import Any, cast

from jsonschema import Draft202012Validator, ValidationError, validators

from postseal.wire.payload import NO_KINDS, CustomPayload, Kinds, Payload, parse_payload, validate_event

SEED = bytes(range(32))
UUID_TEXT = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"
DIGEST = "sha256:" + "0f" * 32


def canonical(value: object) -> bytes:
    """Encode canonically with an independent encoder. Supports ASCII names, any text and integers."""
    return json.dumps(value, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def open_payload(payload: bytes, kinds: Kinds = NO_KINDS) -> Payload | CustomPayload:
    """Read and validate an event as ingest does."""
    return validate_event(parse_payload(payload), kinds)


def sample() -> dict[str, Any]:
    """Make a fresh valid inbound payload: a heartbeat."""
    return {
        "protocol": "controlplane/v1",
        "schemaVersion": 1,
        "route": {"tenant": "acme", "project": "apollo", "producer": "device-01"},
        "eventId": UUID_TEXT,
        "idempotencyKey": "heartbeat:1",
        "sequence": 1,
        "issuedAtMs": 1767225600000,
        "data": {"kind": "heartbeat", "bootId": UUID_TEXT, "uptimeMs": 5, "queueDepth": 0},
    }


def ecma_pattern(_validator: Any, pattern: str, instance: object, _schema: Any) -> Iterator[ValidationError]:
    """Match with JSON Schema semantics. Python's `$` would also allow a trailing newline."""
    if isinstance(instance, str) and not re.search(pattern.replace("$", r"\Z"), instance):
        yield ValidationError("does not match")


OtherValidator = cast("Any", validators).extend(Draft202012Validator, {"pattern": ecma_pattern})
