"""A tenant's schema cannot stall the process."""

import json
import re
import subprocess
import sys
import time
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from kind_samples import schema_with

from cpu_time import is_slower
from postseal.registry import kind_schemas
from postseal.registry.kind_schemas import SchemaError, check_tenant_schema, compile_kind, estimate_bytes

Schema = dict[str, Any]
WIDE: Schema = {"anyOf": [{"const": number} for number in range(900)]}


def array(items: Schema, count: int) -> Schema:
    return {"type": "array", "items": items, "maxItems": count}


def matching(pattern: str, **bounds: int) -> Schema:
    return {"type": "string", "pattern": pattern, **bounds}


@pytest.mark.parametrize(
    "member",
    [
        matching("a[ab]{200}c"),
        matching("^x|a[ab]{200}c"),
        matching("^[ab]{0,}a[ab]{200}c"),
        matching("(.?)" * 900 + "[bc]", maxLength=700),
        matching("()" * 2000 + "[ab]c", maxLength=400),
        matching("^(.?){900}[bc]", maxLength=1),
        matching("^[^a]{99}$", maxLength=1),
        matching("^[" + "a" * 300 + "]$"),
        matching("(a?){90}[bc]", maxLength=5_000),  # The search starts again at each byte of a character.
        matching("^.*(a?){90}[bc]", maxLength=5_000),
        matching(r"^(\w{0,280})*$", maxLength=7_000),  # This took 0.2 s for text with one character beyond ASCII.
        matching("[!#%')+/13579;=?ACEGIKMOQSUWab]{0,290}z", maxLength=1_700),  # The engine tries each range in turn.
        {"anyOf": [matching("^a{250}$")] * 9},
        matching("^((a{99}){99}){99}$", maxLength=1),
        {"anyOf": [matching(f"^{number}$") for number in range(51)]},
        array(WIDE, 10_000),
        array(array(WIDE, 100), 100),
        array({"enum": list(range(5000))}, 10_000),
        array({"type": "number"}, 50_000) | {"uniqueItems": True},
    ],
)
def test_a_costly_schema_is_refused(member: Schema):
    with pytest.raises(SchemaError, match="maxLength"):
        check_tenant_schema(json.dumps(schema_with(member)).encode())


@pytest.mark.parametrize(
    ("pattern", "text", "count"),
    [
        ("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$", "01234567-89ab-cdef-0123-456789abcdef", 1000),
        ("^sha512:[0-9a-f]{128}$", "sha512:" + "0" * 128, 100),
        ("^[A-Za-z0-9._:-]{1,255}$", "order:1", 25),
        (r"^[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?(\.[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?)*$", "a.example.com", 10),
        (r"^(0|[1-9]\d*)(\.(0|[1-9]\d*)){2}(-[0-9A-Za-z.-]+)?(\+[0-9A-Za-z.-]+)?$", "1.20.3-rc.1+b7", 25),
        (r"^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?(Z|[+-]\d\d:\d\d)$", "2030-01-02T03:04:05Z", 500),
        (r"^[^@\s]+@[^@\s]+$", "zoë@example.com", 100),
        (r"^[(]\((a)\)[)]$", "((a))", 1000),
    ],
)
def test_ordinary_patterns_are_permitted(pattern: str, text: str, count: int):
    schema = schema_with(array(matching(pattern, maxLength=255), count))
    kind = compile_kind(check_tenant_schema(json.dumps(schema).encode()), schema)
    assert kind.fault({"kind": kind.name, "x": [text]}) is None
    assert kind.fault({"kind": kind.name, "x": ["?" + text + " "]})


def test_groups_do_not_capture_even_in_a_schema_beyond_the_limits():
    """The engine copied the positions of all groups at every step. A stored kind is not checked again."""

    def prepare_search(group: str) -> Callable[[], object]:
        kind = compile_kind("a.b", schema := schema_with(matching(group * 400 + "[bc]", maxLength=50)))
        search = partial(kind.fault, {"kind": schema["properties"]["kind"]["const"], "x": "\U0001f600" * 50})
        assert search()
        return search

    assert not is_slower(prepare_search("(.?)"), prepare_search("(?:.?)"), times=4)


def test_permitted_schemas_refuse_hostile_data_quickly():
    noise = "".join(Random(1).choices("ab", k=250_000))
    cases: list[tuple[Schema, object]] = [
        (matching("a[ab]{290}c", maxLength=500), noise),
        (matching("^[ab]*a[ab]{90}[cd]", maxLength=5_000), noise[:5_000]),
        (matching("^(a+)+$"), "a" * 250_000 + "b"),
        (array(matching("^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$"), 1000), [noise]),
        (array(WIDE, 24), [899] * 60_000),
        (array(WIDE, 24), [899] * 23 + [-1]),
        (WIDE, [0] * 130_000),
        ({"anyOf": [array({"type": "boolean"}, 4000)] * 60}, [0] * 4000),
        ({"anyOf": [{"enum": [1, "a", True]}] * 900}, [0] * 130_000),
        ({"anyOf": [{"type": "string", "maxLength": 100_000}] * 900}, "é" * 130_000),
    ]
    for member, value in cases:
        schema = schema_with(member)
        started_s = time.thread_time()
        kind = compile_kind(check_tenant_schema(json.dumps(schema).encode()), schema)
        assert (kind.fault({"kind": kind.name, "x": value}) or "").startswith("$.data.x")
        assert time.thread_time() - started_s < 2


@pytest.mark.timeout(60)
@pytest.mark.parametrize("part", ["[^a]", "[^^]", "[a-]", "(?:a)", "a{1,2}", r"\[", "[&~-]"])
def test_the_check_of_a_patterns_syntax_does_not_backtrack(part: str):
    """`[^a]` could be read in two ways, so each class doubled the time. Forty classes stopped the process."""
    with pytest.raises(SchemaError, match="dialects"):
        check_tenant_schema(json.dumps(schema_with(matching(part * 2000 + r"\b"))).encode())


NUMBER: Schema = {"type": "number"}


@pytest.mark.parametrize(
    ("member", "advice"),
    [
        (array(NUMBER, 15) | {"uniqueItems": True}, "uniqueItems"),
        (array(array({"type": "boolean"}, 50), 360) | {"uniqueItems": True}, "uniqueItems"),
        (array({"anyOf": [{"enum": [1.0] * 10}, NUMBER]}, 190), "enum/0: must be an integer"),
        ({"anyOf": [{"enum": [1] * 3000}] * 2}, "5000 enum values"),
        (array({"anyOf": [NUMBER | {"maximum": 0}] * 5 + [NUMBER]}, 30_000), "maxItems"),
        (matching(r"\d" * 100, maxLength=1), "classes"),
    ],
)
def test_a_schema_that_is_slow_in_the_validator_is_refused(member: Schema, advice: str):
    """Comparing a float with another number, and translating a class, each stalled the process for seconds."""
    with pytest.raises(SchemaError, match=advice):
        check_tenant_schema(json.dumps(schema_with(member)).encode())


def test_both_bounds_of_an_integer_count_in_a_branch():
    """Regression: this schema took three times its budget for `1e20`."""
    branches = [{"type": "integer", "minimum": 0, "maximum": 1}] * 21 + [NUMBER]
    check_tenant_schema(json.dumps(schema_with(array({"anyOf": branches}, 500))).encode())
    with pytest.raises(SchemaError, match="could take too long"):
        check_tenant_schema(json.dumps(schema_with(array({"anyOf": branches}, 1000))).encode())


def test_extreme_floats_are_not_compared_where_they_cannot_match():
    schema = schema_with(array({"type": "boolean"}, 15) | {"uniqueItems": True})
    kind = compile_kind(check_tenant_schema(json.dumps(schema).encode()), schema)

    def prepare_check(number: float) -> Callable[[], str | None]:
        value = [[number] * 2000 + [n] for n in range(15)]
        return partial(kind.fault, json.loads(json.dumps({"kind": kind.name, "x": value})))

    assert (prepare_check(1e-300)() or "").startswith("$.data.x.")
    assert not is_slower(prepare_check(1e-300), prepare_check(1000), times=10)


@pytest.mark.parametrize(
    "member",
    [
        *({"enum": [entry] * 20} for entry in (2, 2.0, 2**53 - 1)),
        *({"const": entry} for entry in (2, 2.0)),
        *(NUMBER | {"minimum": bound, "maximum": bound} for bound in (2, 2.0, 0.1, 5e-324, 1e308, 10**308)),
    ],
)
def test_no_spelling_of_a_number_is_slow_to_compare(member: Schema):
    """An enum of 1.0 stalled the process on 5e-324. The schema is not checked, because a stored kind is not."""
    kind = compile_kind("a.b", schema_with(array({"anyOf": [member, NUMBER, {"type": "boolean"}]}, 300)))

    def check(value: object) -> None:
        kind.fault({"kind": "acme.job", "x": [value] * 300})

    for number in (5e-324, -1e-300, 0.3, 1.7e308, 10**20, 3):
        assert not is_slower(partial(check, number), partial(check, value=True), times=5)


@pytest.mark.parametrize(
    ("member", "valid", "invalid"),
    [
        ({"enum": [1.0, 0, 0, "2"]}, [1, 0, "2"], [True, False, 2, "1", 5e-324, None, [1], {}]),
        ({"enum": [True, 0]}, [True, 0], [1, False]),
        (NUMBER | {"minimum": 5e-324, "maximum": 0.1}, [5e-324, 0.1], [0, 0.10000000000000002, "0.1", None, []]),
        (NUMBER | {"minimum": 0}, [0, 1.7e308], [-5e-324, True]),
        (NUMBER | {"minimum": 10**23}, [1e23], [9.999999999999997e22]),
        (NUMBER | {"maximum": 1.2345678901234568e20}, [123456789012345680000], [123456789012345700000]),
    ],
)
def test_numbers_are_compared_as_doubles(member: Schema, valid: list[object], invalid: list[object]):
    kind = compile_kind("a.b", schema_with(member))
    assert [value for value in valid + invalid if not kind.fault({"kind": "acme.job", "x": value})] == valid


@pytest.mark.parametrize(
    ("member", "value", "violation"),
    [
        (NUMBER | {"minimum": -273.15}, -300, "is invalid: the schema's minimum is -273.15"),
        (NUMBER | {"minimum": 0, "maximum": 1}, 1.5, "is invalid: the schema's maximum is 1"),
        (NUMBER | {"minimum": 0}, "s3cret", "is invalid: expected number"),
        ({"enum": [1]}, "s3cret", "is not one of the allowed values"),
    ],
)
def test_a_failed_comparison_names_the_rule(member: Schema, value: object, violation: str):
    assert compile_kind("a.b", schema_with(member)).fault({"kind": "acme.job", "x": value}) == f"$.data.x {violation}"


def test_the_check_of_required_does_not_compare_floats():
    """The meta-schema looked for repeated names before it checked that they are strings."""

    def refuse(number: float) -> None:
        schema = schema_with(NUMBER, required=[[number] * 100 + [index] for index in range(15)])
        with pytest.raises(SchemaError, match="distinct names"):
            check_tenant_schema(json.dumps(schema).encode())

    assert not is_slower(partial(refuse, 5e-324), partial(refuse, 1), times=20)


def test_a_schema_that_compiles_to_25_megabytes_is_refused():
    """The validator stores the whole path of every keyword."""
    closed: Schema = {"type": "object", "additionalProperties": False}
    member = closed | {"properties": {str(number): {"const": 1} for number in range(960)}}
    for _ in range(29):
        member = closed | {"properties": {"n" * 64: member}}
    with pytest.raises(SchemaError, match="memory"):
        check_tenant_schema(json.dumps(schema_with(member)).encode())


MEASURE_COMPILING = """
import json, sys
from pathlib import Path
from postseal.registry.kind_schemas import compile_kind
def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * 4096
compile_kind("a.b", {"pattern": "a+"})
before = resident_bytes()
kind = compile_kind("a.b", json.load(sys.stdin))
print(resident_bytes() - before)
"""


def test_patterns_without_an_anchor_need_no_more_memory_than_estimated():
    """The engine expanded each pattern into 250 literals and built an automaton for them, which took 25 MB."""
    pattern = "[a-j][a-e][a-e]" + "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZklmnopqrs" * 2
    schema = schema_with({"anyOf": [matching(f"{pattern}{number}", maxLength=1) for number in range(5)]})
    used = subprocess.check_output([sys.executable, "-c", MEASURE_COMPILING], input=json.dumps(schema).encode())
    assert int(used) < 2 * estimate_bytes(schema)


@pytest.mark.parametrize("pattern", ["", "b", "b$", "^a|b", "(^a|c)b", "^?b", "[^a]b"])
def test_a_pattern_without_an_anchor_matches_anywhere(pattern: str):
    schema = schema_with(matching(pattern, maxLength=9))
    kind = compile_kind(check_tenant_schema(json.dumps(schema).encode()), schema)
    for text in ("", "a", "ab", "ba", "xab", "\n\U0001f600b", "\rcb"):
        is_valid = kind.fault({"kind": kind.name, "x": text}) is None
        assert is_valid == bool(re.search(pattern.replace("^?", ""), text)), text


def test_a_pattern_cannot_leave_the_group_that_anchors_it():
    with pytest.raises(SchemaError, match="closes a group"):
        check_tenant_schema(json.dumps(schema_with(matching("a)|(b", maxLength=9))).encode())


def test_a_long_pattern_is_refused_even_in_an_unused_definition():
    schema = schema_with({"type": "boolean"}, **{"$defs": {"unused": matching("a" * 60_000)}})
    with pytest.raises(SchemaError, match="too large"):
        check_tenant_schema(json.dumps(schema).encode())


def test_a_pattern_is_measured_once_for_all_references_and_only_if_it_is_short(monkeypatch: pytest.MonkeyPatch):
    """Measuring a pattern for each of 495 references stalled the process for 0.2 s."""
    monkeypatch.setattr(kind_schemas, "_measure_pattern", measure := Mock(wraps=kind_schemas._measure_pattern))

    def check(pattern: str) -> None:
        definitions = {"$defs": {"a": matching(pattern, maxLength=1)}}
        check_tenant_schema(json.dumps(schema_with({"anyOf": [{"$ref": "#/$defs/a"}] * 495}, **definitions)).encode())

    with pytest.raises(SchemaError, match="too large"):
        check("a" * 40_000)
    assert measure.call_count == 0
    check("^" + "a" * 250)
    assert measure.call_count == 2  # For the time limit and for the memory limit.
