"""Loads custom payload kinds: one closed JSON Schema per file (protocol section 3).

A closed schema accepts only bounded data: no unknown members, nulls or floats, and no unlimited strings or arrays. The
meta-schema has the rules for one subschema. This module applies it and adds the rules that JSON Schema cannot express.
"""

import json
import re
from collections.abc import Iterator, Mapping
from functools import cache
from itertools import islice
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from jsonschema_rs import Draft202012Validator, RegexOptions, ValidationError

from postseal.errors import StartupError
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS, Kind, Kinds, read_schema

MAX_KINDS: Final = 100
MAX_SCHEMA_BYTES: Final = 65_536
# Both limits apply with references expanded, because a few definitions can expand exponentially.
MAX_SUBSCHEMAS: Final = 1000
MAX_DEPTH: Final = 32
ANNOTATIONS: Final = ("title", "description", "$comment")
META: Final[dict[str, Any]] = json.loads(read_schema("kind.meta.json"))

_SCALARS = {"string": str, "integer": int, "boolean": bool}
# The name of a custom kind has a dot, so it cannot collide with a built-in kind.
_FILE_NAME = re.compile(r"(?=.{3,63}\.json\Z)([a-z0-9][a-z0-9_-]*(?:\.[a-z0-9][a-z0-9_-]*)+)\.json\Z")
# The syntax that means the same in ECMAScript, which JSON Schema specifies, and in other dialects.
_PORTABLE_PATTERN = re.compile(
    r"""(?:
        (?![\\^$.|?*+()\[\]{}])[ -~]                           # a literal character
      | \\[dDwWsS/\\^$.|?*+()\[\]{}]                           # a class or an escaped character
      | [\^$.|)] | \((?:\?:|(?!\?))                            # groups, but no look-around, names or flags
      | (?:[*+?]|\{[0-9]{1,4}(?:,[0-9]{0,4})?\})(?![*+?{])     # a single quantifier
      | \[\^? (?: (?![\\\[\]&~-])[ -~] | \\[dDwWsS/\\^$.|?*+()\[\]{}-] | -(?!-) | &(?!&) | ~(?!~) )+ \]
    )*\Z""",
    re.VERBOSE,
)

_Pointer = tuple[str | int, ...]


class _SchemaError(Exception):
    def __init__(self, path: _Pointer, message: str) -> None:
        parts = (quote(str(part).replace("~", "~0").replace("/", "~1"), safe="$:@") for part in path)
        super().__init__(f"{'/'.join(('#', *parts))}: {message}")


def kinds_of(settings: Settings) -> Kinds:
    """Load the kinds in `kinds_dir`, if it is set. Raises StartupError."""
    return load_kinds(Path(settings.kinds_dir)) if settings.kinds_dir else NO_KINDS


def load_kinds(folder: Path) -> Kinds:
    """Load all files in `folder` except hidden files. Raises StartupError."""
    files: dict[str, bytes] = {}
    try:
        for path in islice((path for path in folder.iterdir() if not path.name.startswith(".")), MAX_KINDS + 1):
            with path.open("rb") as file:
                files[path.name] = file.read(MAX_SCHEMA_BYTES + 1)
    except OSError as error:
        raise StartupError(f"cannot read {error.filename} of the kinds folder: {error.strerror}") from None
    return read_kinds(files)


def read_kinds(files: Mapping[str, bytes]) -> Kinds:
    """Compile schemas by file name. Raises StartupError with the file, a JSON pointer and the violated rule."""
    if len(files) > MAX_KINDS:
        raise StartupError(f"there are more than {MAX_KINDS} kind schemas")
    kinds: dict[str, Kind] = {}
    for file, raw in sorted(files.items()):
        if not (match := _FILE_NAME.match(file)):
            raise StartupError(f"kind schema {file!r}: the file is not named <vendor>.<kind>.json")
        try:
            schema = _parse(raw)
            _check_schema(match[1], schema)
            kinds[match[1]] = _compile(match[1], schema)
        except _SchemaError as error:
            raise StartupError(f"kind schema {file}, at {error}") from None
    return kinds


def _parse(raw: bytes) -> Any:
    def unique(members: list[tuple[str, Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, value in members:
            if name in found:
                raise _SchemaError((), f"an object repeats the member {json.dumps(name)}")
            found[name] = value
        return found

    if len(raw) > MAX_SCHEMA_BYTES:
        raise _SchemaError((), f"longer than {MAX_SCHEMA_BYTES} bytes")
    try:
        # JSON Schema counts 1.0 as an integer. Floats become null here, which the meta-schema refuses everywhere.
        schema = json.loads(raw.decode(), object_pairs_hook=unique, parse_float=lambda _: None)
        json.dumps(schema, ensure_ascii=False).encode()  # fails on a lone surrogate
    except (ValueError, RecursionError):
        raise _SchemaError((), "not a JSON document in UTF-8, or nested too deep") from None
    return schema


def _check_schema(name: str, root: Any) -> None:
    _validate("root", root, ())
    definitions = root.get("$defs", {})
    body = {keyword: value for keyword, value in root.items() if keyword not in META["$defs"]["root"]["properties"]}
    count = 0

    def visit(schema: Any, path: _Pointer, parents: tuple[_Pointer, ...]) -> None:
        nonlocal count
        count += 1
        if path in parents:
            raise _SchemaError((*parents[-1], "$ref"), "the reference is circular")
        if count > MAX_SUBSCHEMAS:
            raise _SchemaError(path, f"more than {MAX_SUBSCHEMAS} subschemas with all references expanded")
        if len(parents) == MAX_DEPTH:
            raise _SchemaError(path, f"more than {MAX_DEPTH} nested subschemas")
        _check_subschema(schema, path)
        for child, child_path in _children(schema, path, definitions):
            visit(child, child_path, (*parents, path))

    visit(body, (), ())
    for key, definition in definitions.items():
        visit(definition, ("$defs", key), ())
    if root.get("type") != "object":
        raise _SchemaError((), "the type must be object")
    kind = root.get("properties", {}).get("kind", {})
    if kind.get("const", kind.get("enum")) not in (name, [name]):
        raise _SchemaError(("properties", "kind"), f'must be {{"const": "{name}"}}')
    if "kind" not in root.get("required", []):
        raise _SchemaError(("required",), "must include kind")


def _check_subschema(schema: Any, path: _Pointer) -> None:
    _validate("subschema", schema, path)
    form = next((key for key in ("$ref", "anyOf", "oneOf", "const", "enum") if key in schema), None) or schema["type"]
    allowed = (*META["$defs"][form]["properties"], *ANNOTATIONS)
    if unknown := [keyword for keyword in schema if keyword not in allowed]:
        raise _SchemaError((*path, unknown[0]), f"the keywords allowed here are {', '.join(allowed)}")
    _validate(form, schema, path)
    if not set(schema.get("required", [])) <= set(schema.get("properties", {})):
        raise _SchemaError((*path, "required"), "names a member that properties does not define")
    if not _PORTABLE_PATTERN.match(schema.get("pattern", "")):
        raise _SchemaError((*path, "pattern"), "the pattern uses syntax that differs between regex dialects")
    values = [schema["const"]] if form == "const" else schema.get("enum", [])
    if "type" in schema and any(type(value) is not _SCALARS[schema["type"]] for value in values):
        raise _SchemaError((*path, form), f"every value must have type {schema['type']}")


def _children(schema: dict[str, Any], path: _Pointer, definitions: dict[str, Any]) -> Iterator[tuple[Any, _Pointer]]:
    if "$ref" in schema:
        name = schema["$ref"].removeprefix("#/$defs/")
        if name not in definitions:
            raise _SchemaError((*path, "$ref"), "#/$defs/ has no such definition")
        yield definitions[name], ("$defs", name)
    if "items" in schema:
        yield schema["items"], (*path, "items")
    for name, member in schema.get("properties", {}).items():
        yield member, (*path, "properties", name)
    for keyword in ("anyOf", "oneOf"):
        for index, branch in enumerate(schema.get(keyword, [])):
            yield branch, (*path, keyword, index)


@cache
def _meta_validator(definition: str) -> Draft202012Validator:
    return Draft202012Validator(META | {"$ref": f"#/$defs/{definition}"}, offline=True)


def _validate(definition: str, schema: Any, path: _Pointer) -> None:
    """Apply one definition of the meta-schema. The message is the innermost description around the failed keyword."""
    try:
        _meta_validator(definition).validate(schema)
    except ValidationError as error:
        node: Any = META
        message = "invalid"
        for part in error.schema_path[:-1]:
            node = node[part]
            message = node.get("description", message)
        raise _SchemaError((*path, *error.instance_path), message) from None
    except ValueError:
        raise _SchemaError(path, "nested too deep") from None


def _compile(name: str, schema: dict[str, Any]) -> Kind:
    # All references are local, so `$id` is not needed. RegexOptions selects an engine that runs in linear time.
    anonymous = {keyword: value for keyword, value in schema.items() if keyword != "$id"}
    try:
        validator = Draft202012Validator(anonymous, pattern_options=RegexOptions(), offline=True)
    except ValidationError as error:
        raise _SchemaError(tuple(error.instance_path), "the pattern is invalid or too large") from None

    def fault(data: object) -> str | None:
        try:
            if validator.is_valid(data):
                return None
            error = next(iter(validator.iter_errors(data)))
        except ValueError:  # The data is nested deeper than any closed schema allows.
            return "$.data"
        # The path is safe to show: an unknown member is reported at its parent, so all names come from the schema.
        return ".".join(("$.data", *map(str, error.instance_path)))

    return Kind(name, schema, fault)
