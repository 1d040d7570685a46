"""Identifier syntax, custom payload kinds and the published JSON Schemas (protocol sections 1 and 3).

The service loads custom kinds, so that a device needs no schema validator.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib import resources
from typing import Any, Final

# Use these patterns with `fullmatch`.
ID: Final = re.compile("[a-z0-9][a-z0-9._-]{0,62}")  # tenants, projects, producers, devices and destinations
IDEMPOTENCY_KEY: Final = re.compile("[A-Za-z0-9._:-]{8,128}")
KEYID: Final = re.compile("[A-Za-z0-9_-]{43}")


@dataclass(frozen=True, slots=True)
class Kind:
    """A custom kind. `fault` returns the path at which data violates `schema`, such as `$.data.progress`, or None."""

    name: str
    schema: dict[str, Any]
    fault: Callable[[object], str | None]


Kinds = Mapping[str, Kind]
NO_KINDS: Final[Kinds] = {}


# The published JSON Schemas of the envelope and the payload. Tests check them against the parsers.


def envelope_schema() -> bytes:
    """Return the schema of the outer envelope as UTF-8 JSON."""
    return read_schema("envelope.v1.schema.json")


def payload_schema(kinds: Kinds = NO_KINDS) -> bytes:
    """Return the payload schema as UTF-8 JSON. Each custom kind gets an `$id`, which keeps its references local."""
    published = read_schema("payload.v1.schema.json")
    if not kinds:
        return published
    schema = json.loads(published)
    for name, kind in kinds.items():
        identifier = f"urn:postseal:schema:kind:{name}"
        resource = {keyword: value for keyword, value in kind.schema.items() if keyword != "$schema"}
        schema["$defs"][name] = resource | {"$id": identifier}
        schema["$defs"]["data"]["oneOf"].append({"$ref": identifier})
    return json.dumps(schema, ensure_ascii=False, indent=2).encode()


def read_schema(name: str) -> bytes:
    """Return a schema file that ships with the package."""
    return resources.files("postseal.wire").joinpath("schemas", name).read_bytes()
