"""Checks, compiles and infers the closed JSON Schemas of custom payload kinds (protocol section 3).

A closed schema accepts only bounded data: no unknown members, no nulls, and no unlimited strings or arrays. The
meta-schema has the rules for one subschema. This module applies it and adds the rules that JSON Schema cannot express.
"""

import json
import math
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import structlog
from jsonschema_rs import Draft202012Validator, RegexOptions, ValidationError

from postseal.errors import StartupError
from postseal.sensitive import mask_secrets
from postseal.settings import Settings
from postseal.wire.envelope import MAX_INTEGER, MAX_PAYLOAD_BYTES
from postseal.wire.payload import CUSTOM_KIND, NO_KINDS, Kind, Kinds, read_schema

MAX_KINDS: Final = 100
MAX_SCHEMA_BYTES: Final = 65_536
# Both limits apply with references expanded, because a few definitions can expand exponentially.
MAX_SUBSCHEMAS: Final = 1000
MAX_DEPTH: Final = 32
# A tenant's schema runs in a process that all tenants share, so its worst case is limited too.
MAX_STEPS: Final = 2_000_000
FAST_STEPS: Final = 20_000  # Half a millisecond, the limit for `Kind.is_fast`.
STEPS_PER_VALUE: Final = 8
"""The cost of applying one subschema to one value. A step takes about 25 ns."""
COMPARISON_STEPS: Final = 80
"""The cost of a failed numeric comparison: a Python exception, or converting a large float to an exact integer."""
MAX_ENUM_VALUES: Final = 5_000
MAX_PATTERNS: Final = 50
MAX_CLASSES: Final = 80
"""For all patterns together. The validator translates `\\S` and its relatives in quadratic time."""
MAX_PATTERN_CHARS: Final = 256
MAX_PATTERN_SIZE: Final = 300
"""With repetitions written out. Small patterns limit the harm if `_check_cost` underestimates the steps."""
MAX_TOTAL_PATTERN_SIZE: Final = 2_000
UTF8_BYTES: Final = 4
"""The longest character. The regex engine works on bytes."""
CLASS_CHARS_PER_STEP: Final = 12
"""The engine tries the ranges of a character class in turn, so a long class counts as several."""
REGEX_CACHE_BYTES: Final = 65_536
MAX_COMPILED_BYTES: Final = 16_000_000
MAX_LISTED_CHARS: Final = 45
"""For the member names in a violation, because a batch's response can have 100 violations."""
ANNOTATIONS: Final = ("title", "description", "$comment")
META: Final[dict[str, Any]] = json.loads(read_schema("kind.meta.json"))

_VIOLATIONS = {
    "enum": "is not one of the allowed values",
    "const": "is not the allowed value",
    "falseSchema": "matches none of the branches of anyOf, or not exactly one of oneOf",
    "pattern": "does not match the schema's pattern",
    "uniqueItems": "repeats an item",
}
_PATTERN_TOO_LARGE = "the pattern is too large: shorten it, or use + and maxLength instead of {n}"
_SCALARS = {"string": str, "integer": int, "boolean": bool}
# The syntax that means the same in ECMAScript, which JSON Schema specifies, and in other dialects.
# Python's engine backtracks, so this expression takes exponential time if any text can match it in two ways.
_PORTABLE_PATTERN = re.compile(
    r"""(?:
        (?![\\^$.|?*+()\[\]{}])[ -~]                           # a literal character
      | \\[dDwWsS/\\^$.|?*+()\[\]{}]                           # a class or an escaped character
      | [\^$.|)] | \((?:\?:|(?!\?))                            # groups, but no look-around, names or flags
      | (?:[*+?]|\{[0-9]{1,4}(?:,[0-9]{0,4})?\})(?![*+?{])     # a single quantifier
      | \[(?:\^|(?!\^)) (?: (?![\\\[\]&~-])[ -~] | \\[dDwWsS/\\^$.|?*+()\[\]{}-] | -(?!-) | &(?!&) | ~(?!~) )+ \]
    )*\Z""",
    re.VERBOSE,
)
_PATTERN_TOKEN = re.compile(r"\\.|\[(?:\\.|[^]\\])*\]|\(\?:|\{[0-9,]+\}|.")
_UNICODE_CLASS = re.compile(r"\.|\[\^|.*\\[DWsS]")  # Matches a token that accepts characters beyond ASCII.

_Pointer = tuple[str | int, ...]


class SchemaError(Exception):
    """An invalid schema. The message has a JSON pointer and the violated rule."""

    def __init__(self, path: _Pointer, message: str) -> None:
        parts = (quote(mask_secrets(str(part)).replace("~", "~0").replace("/", "~1"), safe="$:@*") for part in path)
        super().__init__(f"{'/'.join(('#', *parts))}: {message}")


class _TooSlow(SchemaError):
    """Lower bounds could make the schema acceptable."""


def kinds_of(settings: Settings) -> Kinds:
    """Load the kinds in `kinds_dir`, if it is set, and warn of slow ones. Raises StartupError."""
    kinds = load_kinds(Path(settings.kinds_dir)) if settings.kinds_dir else NO_KINDS
    for name, kind in kinds.items():
        try:
            _check_cost(dict(kind.schema))
        except SchemaError as error:
            advice = f"With this schema, one tenant's data can delay all tenants. See {error}"
            structlog.get_logger("postseal.kinds").warning("kind_too_slow", kind=name, advice=advice)
    return kinds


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
        name = file.removesuffix(".json")
        if name == file or not CUSTOM_KIND.fullmatch(name):
            raise StartupError(f"kind schema {file!r}: the file is not named <vendor>.<kind>.json")
        try:
            schema = parse_schema(raw)
            _check_schema(name, schema)
            kinds[name] = compile_kind(name, schema)
        except SchemaError as error:
            raise StartupError(f"kind schema {file}, at {error}") from None
    return kinds


def check_tenant_schema(raw: bytes) -> str:
    """Check a schema that a tenant supplies, and return the name of its kind. Raises SchemaError."""
    schema = parse_schema(raw)
    match schema:
        case {"properties": {"kind": {"const": str(name)}}} if CUSTOM_KIND.fullmatch(name):
            _check_schema(name, schema, MAX_PATTERN_CHARS)
            _check_cost(schema)
            if estimate_bytes(schema) > MAX_COMPILED_BYTES:
                raise SchemaError(
                    (), "the schema needs too much memory: use less nesting, or fewer members or patterns"
                )
            _compile_validator(schema)
            return name
        case {"properties": {"kind": _}}:
            problem = 'must be a lower-case name with a dot, such as {"const": "acme.reading"}'
            raise SchemaError(("properties", "kind"), problem)
        case _:
            raise SchemaError(("properties", "kind"), 'is missing: add a name, such as {"const": "acme.reading"}')


def parse_schema(raw: bytes) -> Any:
    """Decode a schema without checking it. Raises SchemaError."""

    def unique(members: list[tuple[str, Any]]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for name, value in members:
            if name in found:
                raise SchemaError((), f"an object repeats the member {json.dumps(mask_secrets(name))}")
            found[name] = value
        return found

    def finite(text: str) -> float | None:
        return float(text) if math.isfinite(float(text)) else None  # The meta-schema refuses null everywhere.

    if len(raw) > MAX_SCHEMA_BYTES:
        raise SchemaError((), f"longer than {MAX_SCHEMA_BYTES} bytes")
    try:
        schema = json.loads(
            raw.decode("utf-8-sig"), object_pairs_hook=unique, parse_float=finite, parse_constant=finite
        )
        json.dumps(schema, ensure_ascii=False).encode()  # fails on a lone surrogate
    except json.JSONDecodeError as error:
        raise SchemaError((), f"not a JSON document: check line {error.lineno}, column {error.colno}") from None
    except ValueError, RecursionError:
        raise SchemaError((), "not a JSON document in UTF-8, or nested too deep") from None
    return schema


def _check_schema(name: str, root: Any, max_pattern_chars: int = MAX_SCHEMA_BYTES) -> None:
    _validate("root", root, ())
    definitions = root.get("$defs", {})
    body = {keyword: value for keyword, value in root.items() if keyword not in META["$defs"]["root"]["properties"]}
    count = 0
    checked: set[_Pointer] = set()

    def visit(schema: Any, path: _Pointer, parents: tuple[_Pointer, ...]) -> None:
        nonlocal count
        count += 1
        if path in parents:
            raise SchemaError((*parents[-1], "$ref"), "the reference is circular")
        if count > MAX_SUBSCHEMAS:
            raise SchemaError(path, f"more than {MAX_SUBSCHEMAS} subschemas with all references expanded")
        if len(parents) == MAX_DEPTH:
            raise SchemaError(path, f"more than {MAX_DEPTH} nested subschemas")
        if path not in checked:
            _check_subschema(schema, path, max_pattern_chars)
            checked.add(path)
        for child, child_path in _children(schema, path, definitions):
            visit(child, child_path, (*parents, path))

    visit(body, (), ())
    for key, definition in definitions.items():
        visit(definition, ("$defs", key), ())
    if root.get("type") != "object":
        raise SchemaError((), "the type must be object")
    kind = root.get("properties", {}).get("kind", {})
    if kind.get("const", kind.get("enum")) not in (name, [name]):
        raise SchemaError(("properties", "kind"), f'must be {{"const": "{name}"}}')
    if "kind" not in root.get("required", []):
        raise SchemaError(("required",), "must include kind")


def _check_subschema(schema: Any, path: _Pointer, max_pattern_chars: int) -> None:
    _validate("subschema", schema, path)
    form = next((key for key in ("$ref", "anyOf", "oneOf", "const", "enum") if key in schema), None) or schema["type"]
    allowed = (*META["$defs"][form]["properties"], *ANNOTATIONS)
    if unknown := [keyword for keyword in schema if keyword not in allowed]:
        raise SchemaError((*path, unknown[0]), f"the keywords allowed here are {', '.join(allowed)}")
    _validate(form, schema, path)
    if form != "number" and (floats := [keyword for keyword in schema if isinstance(schema[keyword], float)]):
        raise SchemaError((*path, floats[0]), "must be an integer")  # JSON Schema counts 1.0 as one.
    if floats := [index for index, value in enumerate(schema.get("enum", [])) if isinstance(value, float)]:
        raise SchemaError((*path, "enum", floats[0]), "must be an integer")
    for lower, upper in (("minimum", "maximum"), ("minLength", "maxLength"), ("minItems", "maxItems")):
        if schema.get(lower, -math.inf) > schema.get(upper, math.inf):
            raise SchemaError((*path, lower), f"is above {upper}, so no value is valid: change one of the bounds")
    if not set(schema.get("required", [])) <= set(schema.get("properties", {})):
        raise SchemaError((*path, "required"), "names a member that properties does not define")
    if not _PORTABLE_PATTERN.match(schema.get("pattern", "")):
        advice = r"use printable ASCII, without lookaround, lazy quantifiers, \n, \t, \b, \x or needless escapes"
        raise SchemaError((*path, "pattern"), f"the pattern's syntax differs between regex dialects: {advice}")
    if len(schema.get("pattern", "")) > max_pattern_chars:
        raise SchemaError((*path, "pattern"), _PATTERN_TOO_LARGE)
    if any(depth < 0 for depth in _count_open_groups(_PATTERN_TOKEN.findall(schema.get("pattern", "")))):
        raise SchemaError((*path, "pattern"), r"the pattern closes a group that is not open: remove a ), or write \)")
    if "type" in schema and any(type(value) is not _SCALARS[schema["type"]] for value in _list_allowed(schema)):
        raise SchemaError((*path, form), f"every value must have type {schema['type']}")


def _children(schema: dict[str, Any], path: _Pointer, definitions: dict[str, Any]) -> Iterator[tuple[Any, _Pointer]]:
    if "$ref" in schema:
        name = schema["$ref"].removeprefix("#/$defs/")
        if name not in definitions:
            raise SchemaError((*path, "$ref"), "#/$defs/ has no such definition")
        yield definitions[name], ("$defs", name)
    if "items" in schema:
        yield schema["items"], (*path, "items")
    for name, member in schema.get("properties", {}).items():
        yield member, (*path, "properties", name)
    for keyword in ("anyOf", "oneOf"):
        for index, branch in enumerate(schema.get(keyword, [])):
            yield branch, (*path, keyword, index)


def _check_cost(root: dict[str, Any]) -> int:
    """Limit the work to compile a valid schema and to apply it. Return the steps for the worst possible data."""
    steps = enum_values = classes = 0
    patterns: dict[_Pointer, tuple[int, int]] = {}

    def add_pattern(schema: dict[str, Any], path: _Pointer) -> tuple[int, int]:
        """Measure a pattern. It is compiled once, however many references lead to it."""
        nonlocal classes
        pointer = (*path, "pattern")
        classes += sum(token[1] in "dDwWsS" for token in re.findall(r"\\.", schema["pattern"]))
        if classes > MAX_CLASSES:
            raise SchemaError(pointer, r"too many classes such as \d: use {n} or [0-9] instead")
        patterns[path] = _measure_pattern(schema)
        if patterns[path][0] > MAX_PATTERN_SIZE:
            raise SchemaError(pointer, _PATTERN_TOO_LARGE)
        if len(patterns) > MAX_PATTERNS or sum(size for size, _ in patterns.values()) > MAX_TOTAL_PATTERN_SIZE:
            raise SchemaError(pointer, "too many or too large patterns: use maxLength instead of {n}")
        return patterns[path]

    def visit(schema: dict[str, Any], path: _Pointer, values: int, keywords: set[str]) -> None:
        """`keywords` are those of the enclosing schemas."""
        nonlocal steps, enum_values
        enum_values += len(schema.get("enum", []))
        if enum_values > MAX_ENUM_VALUES:
            raise SchemaError((*path, "enum"), f"more than {MAX_ENUM_VALUES} enum values: use a type with bounds")
        steps += values * _count_steps(schema, is_branch=not keywords.isdisjoint(("anyOf", "oneOf")))
        if "uniqueItems" in keywords and schema.get("type") in ("number", "array", "object"):
            raise SchemaError(path, "comparing these could take too long: use uniqueItems only for strings or integers")
        if "pattern" in schema:
            size, reach_bytes = patterns.get(path) or add_pattern(schema, path)
            steps += size * min(values * (1 + reach_bytes), MAX_PAYLOAD_BYTES)
        if steps > MAX_STEPS:
            raise _TooSlow(path, "validation could take too long: set a lower maxLength or maxItems")
        for child, child_path in _children(schema, path, root.get("$defs", {})):
            count = min(values * max(schema.get("maxItems", 1), 1), MAX_PAYLOAD_BYTES // 2)
            visit(child, child_path, count, keywords | {keyword for keyword in schema if schema[keyword]})

    visit(root, (), 1, set())
    return steps


def estimate_bytes(root: dict[str, Any]) -> int:
    """Return a generous estimate of the memory that a valid schema needs once compiled. The factors are measured."""
    patterns: dict[_Pointer, int] = {}

    def visit(schema: dict[str, Any], path: _Pointer) -> int:
        if "pattern" in schema and path not in patterns:
            patterns[path] = 2 * REGEX_CACHE_BYTES + 2_500 * _measure_pattern(schema)[0]
        # The validator stores the whole path of every keyword.
        own = 2_000 + 16 * sum(len(str(part)) + 8 for part in path)
        return own + sum(visit(*child) for child in _children(schema, path, root.get("$defs", {})))

    return visit(root, ()) + sum(patterns.values()) + 40 * len(json.dumps(root))


def _count_steps(schema: dict[str, Any], *, is_branch: bool) -> int:
    """Return the cost of applying one subschema, without its children and its pattern, to one value."""
    steps = STEPS_PER_VALUE + len(_list_allowed(schema))
    if is_branch and (_has_numbers(schema) or schema.keys() & {"minimum", "maximum"}):
        # Outside a branch, the first failure ends the validation. Each of an integer's two bounds converts the value.
        steps += COMPARISON_STEPS * (2 if schema.get("type") == "integer" and "minimum" in schema else 1)
    return steps + (schema["maxItems"] ** 2 if schema.get("uniqueItems") else 0)


def _list_allowed(schema: dict[str, Any]) -> list[Any]:
    return [schema["const"]] if "const" in schema else schema.get("enum", [])


def _has_numbers(schema: dict[str, Any]) -> bool:
    return not all(isinstance(each, str | bool) for each in _list_allowed(schema))


def _count_open_groups(tokens: list[str]) -> Iterator[int]:
    """Return the number of open groups after each token of a pattern."""
    return accumulate(token.startswith("(") - token.startswith(")") for token in tokens)


def _is_anchored(pattern: str) -> bool:
    """Whether every match must start at the beginning of the string."""
    tokens = _PATTERN_TOKEN.findall(pattern)
    has_alternative = ("|", 0) in zip(tokens, _count_open_groups(tokens), strict=True)
    return re.match(r"\^(?![?*{])", pattern) is not None and not has_alternative


def _measure_pattern(schema: dict[str, Any]) -> tuple[int, int]:
    """Return the size of a string's pattern with repetitions written out, and the cost of a search in bytes.

    The regex engine does not backtrack, but its time can grow with the product of the two.
    """
    groups = [[0]]  # The sizes of the parts of each open group.
    tokens: list[str] = _PATTERN_TOKEN.findall(schema["pattern"])
    for token in tokens:
        if token.startswith("("):
            groups.append([1])
        elif token.startswith(")") and len(groups) > 1:
            size = sum(groups.pop())
            groups[-1].append(size)
        elif token.startswith("{"):
            repeats = max(1, *(int(count or 0) for count in token[1:-1].split(",")))
            groups[-1][-1] = min(groups[-1][-1] * repeats, MAX_STEPS)
        else:
            groups[-1].append((UTF8_BYTES if _UNICODE_CLASS.match(token) else 1) + len(token) // 32)
    size = sum(map(sum, groups))
    length = schema.get("maxLength", MAX_PAYLOAD_BYTES)
    if _is_anchored(schema["pattern"]) and not any(token in ("*", "+") or token.endswith(",}") for token in tokens):
        is_ascii = not any(map(_UNICODE_CLASS.match, tokens))  # A non-ASCII byte ends the search.
        return size, min(length * (1 if is_ascii else UTF8_BYTES), size)
    return size, length * UTF8_BYTES * (1 + max(map(len, tokens), default=0) // CLASS_CHARS_PER_STEP)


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
        raise SchemaError((*path, *error.instance_path), message) from None
    except ValueError:
        raise SchemaError(path, "nested too deep") from None


def _compile_validator(schema: dict[str, Any]) -> Draft202012Validator:
    """Raise SchemaError for an invalid pattern."""
    # All references are local, so `$id` is not needed. RegexOptions selects an engine that runs in linear time.
    anonymous = {keyword: value for keyword, value in schema.items() if keyword != "$id"}
    options = RegexOptions(dfa_size_limit=REGEX_CACHE_BYTES)
    own: dict[str, Any] = {"range": _Range, "among": _Among}
    try:
        return Draft202012Validator(_fail_early(anonymous), pattern_options=options, keywords=own, offline=True)
    except ValidationError as error:
        raise SchemaError(tuple(_original_path(error.instance_path)), "the pattern is invalid or too large") from None


def compile_kind(name: str, schema: dict[str, Any]) -> Kind:
    """Compile a schema that has been checked. Raises SchemaError for an invalid pattern."""
    validator = _compile_validator(schema)

    def fault(data: object) -> str | None:
        try:
            validator.validate(data)
        except ValidationError as error:
            # The validator wraps any exception from our own keywords, even KeyboardInterrupt. Inside anyOf and oneOf it
            # discards the exception, so a thread that applies a schema must not have signal handlers that raise.
            if error.__cause__ and not isinstance(error.__cause__, Exception):
                raise error.__cause__ from None
            # The path is safe to show: an unknown member is reported at its parent, so all names come from the schema.
            location = ".".join(("$.data", *map(str, error.instance_path)))
            return f"{location} {_describe_violation(error, schema)}"
        except ValueError:  # The data is nested deeper than any closed schema allows.
            return "$.data is nested too deep"
        return None

    with suppress(SchemaError):  # A kind in `kinds_dir` may exceed the limits.
        return Kind(name, schema, fault, is_fast=_check_cost(schema) <= FAST_STEPS)
    return Kind(name, schema, fault)


def _describe_violation(error: ValidationError, root: dict[str, Any]) -> str:
    """Name the violated rule. The text reaches logs, so it quotes only the schema and never the data."""
    if error.schema_path[-1:] == ["additionalProperties"]:
        names = ", ".join(_find_members(root, root, error.instance_path))
        if len(names) > MAX_LISTED_CHARS:
            names = f"{names[:MAX_LISTED_CHARS].rpartition(' ')[0]} ..."
        remedy = f"use only {names}" if names else "remove the member"
        return f"has an unknown member. Widen the kind, or {remedy}"
    match error.kind.name, error.kind.as_dict():
        case "required", {"property": name}:
            return f"has no {name}"
        case "type", {"types": [expected]}:
            return f"is invalid: expected {expected}"
        case "range" | "among", {"message": message}:
            return message
        case keyword, {"limit": limit}:
            return f"is invalid: the schema's {keyword} is {limit}"
        case keyword, _:
            return _VIOLATIONS.get(keyword, "is invalid")


def _find_members(root: dict[str, Any], schema: dict[str, Any], path: list[str | int]) -> dict[str, Any]:
    """Return the `properties` of the subschema for the object at `path` in the data."""
    while "$ref" in schema:
        schema = root["$defs"][schema["$ref"].removeprefix("#/$defs/")]
    members = schema.get("properties", {})
    return _find_members(root, schema.get("items") or members.get(str(path[0]), {}), path[1:]) if path else members


def _fail_early(schema: dict[str, Any]) -> dict[str, Any]:
    """Return an equivalent schema that is faster: cheap checks first, no capturing groups, no errors per branch."""
    schema = schema.copy()
    if "pattern" in schema:  # Capturing groups multiply the time and the memory of a search.
        tokens = _PATTERN_TOKEN.findall(schema["pattern"])
        pattern = "".join("(?:" if each == "(" else each for each in tokens)
        # Without an anchor, the engine builds an index of the pattern's literals. That can take 25 MB.
        schema["pattern"] = pattern if _is_anchored(pattern) else rf"^[\w\W]*?(?:{pattern})"
    for keyword in schema.keys() & {"properties", "$defs"}:
        schema[keyword] = {name: _fail_early(member) for name, member in schema[keyword].items()}
    for keyword in schema.keys() & {"anyOf", "oneOf"}:
        return {"if": {keyword: [_fail_early(branch) for branch in schema[keyword]]}, "else": False}
    if "items" in schema:
        schema["items"] = _fail_early(schema["items"])
    if _has_numbers(schema):
        return {"among": _list_allowed(schema)}
    if schema.get("type") == "number" and schema.keys() & {"minimum", "maximum"}:
        return {"range": {keyword: str(schema[keyword]) for keyword in schema.keys() & {"minimum", "maximum"}}}
    limits = {keyword: schema.pop(keyword) for keyword in ("maxItems", "maxLength") if keyword in schema}
    if schema.pop("uniqueItems", False):  # Only valid items are compared.
        schema = {"allOf": [schema, {"uniqueItems": True}]}
    return {"if": limits, "then": schema, "else": limits} if limits else schema


def _original_path(path: list[str | int]) -> Iterator[str | int]:
    """Leave out the parts of a path that `_fail_early` has added."""
    parts = iter(path)
    for keyword in parts:
        if keyword in ("properties", "$defs"):
            yield from (keyword, next(parts))  # A member can have the name of a keyword.
        elif keyword == "allOf":
            next(parts)
        elif keyword not in ("if", "then"):
            yield keyword


class _Range:
    """A `number` with bounds. The validator's own keywords use exact fractions, which takes 30 µs for 5e-324."""

    def __init__(self, _schema: dict[str, Any], bounds: dict[str, str], _path: list[str | int], /) -> None:
        self._bounds = bounds
        self._minimum, self._maximum = float(bounds.get("minimum", "-inf")), float(bounds.get("maximum", "inf"))

    def validate(self, instance: Any) -> None:
        if type(instance) is not float and type(instance) is not int:
            raise ValueError("is invalid: expected number")
        number = float(instance)  # A large integer is the canonical text of a double, not its exact value.
        if not self._minimum <= number <= self._maximum:
            keyword = "minimum" if number < self._minimum else "maximum"
            raise ValueError(f"is invalid: the schema's {keyword} is {self._bounds[keyword]}")


class _Among:
    """An `enum` or `const` with numbers. The validator's own keywords compare each entry as an exact fraction."""

    def __init__(self, _schema: dict[str, Any], values: list[Any], _path: list[str | int], /) -> None:
        self._values = {(type(each) is bool, each) for each in values}  # True equals 1 in Python but not in JSON.

    def validate(self, instance: Any) -> None:
        if isinstance(instance, list | dict) or (type(instance) is bool, instance) not in self._values:
            raise ValueError(_VIOLATIONS["enum"])


def infer_schema(examples: list[dict[str, Any]]) -> dict[str, Any]:
    """Return a schema with generous bounds for the examples of one kind. Raises SchemaError.

    The bounds of nested arrays multiply. If validation would be too slow, they are lowered, the inner ones first.
    """

    def infer(max_items: int, nested_items: int) -> dict[str, Any]:
        schema = _infer(examples, iter(range(MAX_SUBSCHEMAS)), max_items, nested_items)
        schema["properties"]["kind"] = {"const": examples[0]["kind"]}
        check_tenant_schema(json.dumps(schema).encode())
        return schema

    if any(each["kind"] != examples[0]["kind"] for each in examples):
        raise SchemaError(("properties", "kind"), "the examples have different kinds: give each the same `kind`")
    for bounds in ((100, 100), (100, 10), (100, 2), (10, 2)):
        with suppress(_TooSlow):
            return infer(*bounds)
    return infer(2, 2)


def _infer(values: list[Any], budget: Iterator[int], max_items: int, nested_items: int) -> dict[str, Any]:
    if next(budget, None) is None:
        raise SchemaError((), f"more than {MAX_SUBSCHEMAS} subschemas: use fewer members or less nesting")
    by_type: dict[str, list[Any]] = {}
    for value in values or [""]:  # An empty array is assumed to hold strings.
        by_type.setdefault(value.__class__.__name__, []).append(value)
    branches: list[dict[str, Any]] = []
    if objects := by_type.get("dict"):
        by_name: dict[str, list[Any]] = {}
        for each in objects:
            for name, value in each.items():
                by_name.setdefault(name, []).append(value)
        required = [name for name, found in by_name.items() if len(found) == len(objects)]
        members = {name: _infer(found, budget, max_items, nested_items) for name, found in by_name.items()}
        branches.append({"type": "object", "additionalProperties": False, "required": required, "properties": members})
    if arrays := by_type.get("list"):
        items = _infer([item for each in arrays for item in each], budget, nested_items, nested_items)
        branches.append({"type": "array", "maxItems": max(max_items, 2 * max(map(len, arrays))), "items": items})
    if strings := by_type.get("str"):
        branches.append({"type": "string", "maxLength": max(1000, 2 * max(map(len, strings)))})
    if "float" in by_type or any(abs(each) > MAX_INTEGER for each in by_type.get("int", ())):
        branches.append({"type": "number"})
    elif "int" in by_type:
        branches.append({"type": "integer", "minimum": -MAX_INTEGER, "maximum": MAX_INTEGER})
    if "bool" in by_type:
        branches.append({"type": "boolean"})
    if "NoneType" in by_type:
        branches.append({"type": "null"})  # `check_tenant_schema` refuses this, and names the location.
    return branches[0] if len(branches) == 1 else {"anyOf": branches}
