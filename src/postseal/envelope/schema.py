"""The published JSON Schemas of the envelope and the payload. Tests check them against the parsers."""

import json
from importlib import resources

from postseal.envelope.kinds import NO_KINDS, Kinds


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
    return resources.files("postseal.envelope").joinpath("schemas", name).read_bytes()
