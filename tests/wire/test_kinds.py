"""Custom kinds: names, payloads and the published schema."""

import json
import re
from pathlib import Path
from typing import Any

import jsonschema_rs
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from jsonschema import Draft202012Validator
from kind_samples import DIALECT, TEXT, UUID_PATTERN, is_accepted, read, refusal, schema_with
from wire_samples import DIGEST, UUID_TEXT, OtherValidator, canonical, open_payload, sample

from postseal.device.sending.events import ANY_KIND, MEMBER_NAME
from postseal.errors import Reason, Refused, StartupError
from postseal.registry import kind_schemas
from postseal.registry.kind_schemas import ANNOTATIONS, MAX_KINDS, META, load_kinds, read_kinds
from postseal.wire.payload import CustomPayload, Payload, encode_payload, open_delivery, payload_schema

PAGE = (Path(__file__).parents[2] / "docs" / "kinds.md").read_text("utf-8")

# -- names


@pytest.mark.parametrize(
    "name",
    [
        "heartbeat", "job", "acme.", ".job", "acme..job", "Acme.job", "acme.Job", "acme.job.", "acme job.x",
        "acme.-job", "acme.j\u00f6b", "a" * 62 + ".b", "acme.job\n", "acme/job.x",
    ],
)  # fmt: skip
def test_an_invalid_kind_name_is_rejected(name: str):
    """Requiring <vendor>.<kind> prevents overriding a built-in kind."""
    assert "not named <vendor>.<kind>.json" in refusal(schema_with(TEXT), f"{name}.json")
    assert "not named <vendor>.<kind>.json" in refusal(schema_with(TEXT), name)


@pytest.mark.parametrize("name", ["a.b", "acme.door-opened_2", "com.example.job", "4x.0", "a" * 61 + ".b"])
def test_a_valid_kind_name_is_accepted(name: str):
    schema = schema_with(TEXT, properties={"kind": {"enum": [name]}, "x": TEXT})
    assert list(read(schema, f"{name}.json")) == [name]


# -- comparison with another validator on borderline data

TASK: dict[str, Any] = {
    "$schema": DIALECT,
    "type": "object",
    "additionalProperties": False,
    "required": ["kind", "taskId", "attempt", "status", "progress"],
    "properties": {
        "kind": {"const": "acme.task"},
        "taskId": {"type": "string", "pattern": UUID_PATTERN},
        "attempt": {"type": "integer", "minimum": 1, "maximum": 10**6},
        "status": {"enum": ["queued", "running", "failed"]},
        "progress": {"type": "integer", "minimum": 0, "maximum": 100},
        "digest": {"type": "string", "pattern": "^sha256:[0-9a-f]{64}$"},
        "note": {"type": "string", "maxLength": 40},
    },
}
TREE: dict[str, Any] = {
    "$schema": DIALECT,
    "type": "object",
    "additionalProperties": False,
    "required": ["kind", "root"],
    "properties": {"kind": {"type": "string", "const": "acme.tree"}, "root": {"$ref": "#/$defs/branch"}},
    "$defs": {
        "leaf": {"oneOf": [{"type": "boolean"}, {"type": "integer", "minimum": -5, "maximum": 5}, {"enum": ["", 3]}]},
        "branch": {
            "type": "object",
            "additionalProperties": False,
            "properties": {
                "leaves": {"type": "array", "maxItems": 3, "uniqueItems": True, "items": {"$ref": "#/$defs/leaf"}},
                "label": {"anyOf": [{"type": "string", "maxLength": 2}, {"$ref": "#/$defs/leaf"}]},
            },
        },
    },
}
SCHEMAS = {"acme.task": TASK, "acme.tree": TREE}
KINDS = read_kinds({f"{name}.json": json.dumps(schema).encode() for name, schema in SCHEMAS.items()})


OTHERS = {name: OtherValidator(schema) for name, schema in SCHEMAS.items()}
PUBLISHED = OtherValidator(json.loads(payload_schema(KINDS)))

TEXTS = st.text(max_size=45) | st.sampled_from(["", "a\n", UUID_TEXT, UUID_TEXT + "\n", DIGEST, "queued", "\x7f\u2028"])
INTEGERS = st.integers(-7, 101) | st.sampled_from([10**6, 2**53 - 1, 2**53, -(2**63), 2**70])
NAMES = st.sampled_from(["leaves", "label", "y"])
ODD = st.recursive(
    st.none() | st.booleans() | INTEGERS | TEXTS,
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)
LEAVES = st.booleans() | st.integers(-6, 6) | st.sampled_from(["", "ab"])
BRANCHES = st.fixed_dictionaries({}, optional={"leaves": st.lists(LEAVES, max_size=4), "label": LEAVES})


@st.composite
def data(draw: st.DrawFn) -> dict[str, Any]:
    """Data of one of the two kinds, mostly valid, with up to two members replaced, removed or added."""
    if draw(st.booleans()):
        found: dict[str, Any] = {"kind": "acme.tree", "root": draw(BRANCHES)}
    else:
        found = {"kind": "acme.task", "taskId": draw(st.uuids().map(str)), "attempt": draw(st.integers(1, 10**6))}
        found |= {"status": draw(st.sampled_from(["queued", "failed"])), "progress": draw(st.integers(0, 100))}
        found |= draw(st.fixed_dictionaries({}, optional={"digest": st.just(DIGEST), "note": st.text(max_size=42)}))
    for _ in range(draw(st.integers(0, 2))):
        name = draw(st.sampled_from([*found, "extra"]))
        if name == "kind":
            continue
        if draw(st.booleans()):
            found[name] = draw(ODD)
        else:
            found.pop(name, None)
    return found


@pytest.mark.parametrize("examples", [100, pytest.param(3_000, marks=pytest.mark.soak)])
def test_validation_agrees_with_python_jsonschema(examples: int):
    @settings(max_examples=examples, derandomize=True)
    @given(data())
    def compare(data: dict[str, Any]) -> None:
        raw = canonical(sample() | {"data": data})
        assert is_accepted(raw, KINDS) is OTHERS[data["kind"]].is_valid(data) is PUBLISHED.is_valid(json.loads(raw))

    compare()


@given(st.text(max_size=40))
def test_text_is_accepted_only_with_canonical_escapes(text: str):
    payload = sample() | {"data": task() | {"note": text}}
    raw = canonical(payload)
    assert is_accepted(raw, KINDS)
    escaped = json.dumps(payload, sort_keys=True, separators=(",", ":")).encode()
    assert is_accepted(escaped, KINDS) is (escaped == raw)


# -- the payload around the data


def task() -> dict[str, Any]:
    """Valid data of acme.task."""
    return {"kind": "acme.task", "taskId": UUID_TEXT, "attempt": 1, "status": "queued", "progress": 5, "note": "a"}


CANONICAL = canonical(sample() | {"data": task()})


def test_the_canonical_form_opens():
    """The data round-trips, and built-in kinds still work."""
    opened = open_payload(CANONICAL, KINDS)
    assert isinstance(opened, CustomPayload)
    assert opened.data == task()
    assert isinstance(open_payload(canonical(sample()), KINDS), Payload)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (b'"progress":5', b'"progress":5.0'),
        (b'"progress":5', b'"progress":5e0'),
        (b'"progress":5', b'"progress":1e1'),
        (b'"progress":5', b'"progress":5.5'),
        (b'"progress":5', b'"progress":1e999'),
        (b'"progress":5', b'"progress":-0'),
        (b'"progress":5', b'"progress":-0.0'),
        (b'"progress":5', b'"progress": 5'),
        (b'"progress":5', b'"progress":5,"progress":5'),
        (b'"progress":5', b'"progress":6,"progress":5'),
        (b'"progress":5', b'"progress":null,"progress":5'),
        (b'"progress":5', b'"progress":5,"x":1.5'),
        (b'"progress":5', b'"progress":5,"\xc3\xa9":1'),
        (b'"progress":5', b'"progress":' + b"1" * 3000),
        (b'"progress":5', b'"progress":' + b"[" * 900 + b"]" * 900),
        (b'"progress"', b'"\\u0070rogress"'),
        (b'"note":"a"', b'"note":"\\u0061"'),
        (b'"note":"a"', b'"note":"\\/"'),
        (b'"note":"a"', b'"note":"\\u00e9"'),
        (b'"note":"a"', b'"note":"\\ud83d\\ude00"'),
        (b'"note":"a"', b'"note":"\\u001F"'),
        (b'"note":"a"', b'"note":"\\u000a"'),
        (b'"kind":"acme.task"', b'"kind":"acme.task","kind":"acme.task"'),
        (b'"kind":"acme.task"', b'"kind":"Acme.task"'),
        (b'"kind":"acme.task"', b'"kind":""'),
        (b'"kind":"acme.task"', b'"kind":["acme.task"]'),
        (b'"kind":"acme.task"', b'"kind":{}'),
        (b'"kind":"acme.task"', b'"kind":null'),
        (b'"kind":"acme.task",', b""),
        (b'{"data"', b' {"data"'),
        (b'{"data"', b'{"data":{},"data"'),
        (b'{"data"', b'{"more":1,"data"'),
        (b'"sequence":1', b'"sequence":1.0'),
        (b'"tenant":"acme"', b'"tenant":"Acme"'),
        (b'"tenant":"acme"', b'"tenant":"acme","x":1'),
        (b'"producer"', b'"audience":"a","producer"'),
        (b'"eventId":"0190d3a4', b'"eventId":"0190D3A4'),
        (b'"idempotencyKey":"heartbeat:1"', b'"idempotencyKey":""'),
        (b'"issuedAtMs":1767225600000', b'"issuedAtMs":-1'),
    ],
)  # fmt: skip
def test_every_other_spelling_is_payload_invalid(old: bytes, new: bytes):
    """Floats, other spellings, malformed kinds, and faults around the data: all `payload_invalid`."""
    raw = CANONICAL.replace(old, new)
    assert raw != CANONICAL
    assert not is_accepted(raw, KINDS)


def test_a_nested_member_named_kind_is_ordinary_data():
    inner = {"type": "object", "additionalProperties": False, "properties": {"kind": TEXT}}
    schema = schema_with(inner, properties={"about": inner, "kind": {"const": "acme.nested"}, "x": inner})
    kinds = read(schema, "acme.nested.json")
    data = {"about": {"kind": "proposal"}, "kind": "acme.nested", "x": {"kind": "acme.x"}}
    assert is_accepted(canonical(sample() | {"data": data}), kinds)
    assert not is_accepted(canonical(sample() | {"data": data | {"x": {"kind": 1}}}), kinds)


def test_a_lone_surrogate_is_rejected_in_step_2():
    with pytest.raises(Refused, match=Reason.ENVELOPE_MALFORMED):
        open_payload(CANONICAL.replace(b'"note":"a"', b'"note":"\\ud800"'), KINDS)


@pytest.mark.parametrize("old", [b'"controlplane/v1"', b'"schemaVersion":1'])
def test_an_unsupported_version_is_reported_before_data_errors(old: bytes):
    raw = CANONICAL.replace(old, old[:-1] + (b"2" if old.endswith(b"1") else b'0"')).replace(b'"queued"', b'"q"')
    with pytest.raises(Refused, match=Reason.SCHEMA_VERSION_UNSUPPORTED):
        open_payload(raw, KINDS)


def test_an_unregistered_kind_is_kind_unknown():
    with pytest.raises(Refused, match="kind_unknown"):
        open_payload(CANONICAL, {})


@pytest.mark.parametrize(
    ("changes", "detail"),
    [
        ({"progress": 101}, "$.data.progress is invalid: the schema's maximum is 100"),
        ({"progress": -1}, "$.data.progress is invalid: the schema's minimum is 0"),
        ({"progress": "s3cret"}, "$.data.progress is invalid: expected integer"),
        ({"status": "s3cret"}, "$.data.status is not one of the allowed values"),
        ({"digest": "s3cret"}, "$.data.digest does not match the schema's pattern"),
        ({"note": "s3cret" * 9}, "$.data.note is invalid: the schema's maxLength is 40"),
        ({"kind": "acme.tree"}, "$.data has no root"),
        ({"progress": json.loads("[" * 300 + "]" * 300)}, "$.data is nested too deep"),
    ],
)
def test_an_error_gives_the_location_without_quoting_input(changes: dict[str, Any], detail: str):
    with pytest.raises(Refused) as caught:
        open_payload(canonical(sample() | {"data": task() | changes}), KINDS)
    assert caught.value.detail == detail
    assert caught.value.__suppress_context__ or caught.value.__context__ is None


@pytest.mark.parametrize(
    ("name", "count", "ending"),
    [("x", 0, "the member"), ("007", 2, "use only m0, m1"), ("7", 2, "m0, m1"), ("items", 400, ", m10, ...")],
)
def test_an_unknown_member_lists_the_allowed_members(name: str, count: int, ending: str):
    row = {"type": "object", "additionalProperties": False, "properties": {f"m{n}": TEXT for n in range(count)}}
    rows = {"type": "array", "maxItems": 2, "items": {"$ref": "#/$defs/row"}}
    members = {"kind": {"const": "acme.job"}, name: rows}
    [kind] = read(schema_with(TEXT, properties=members, required=["kind"]) | {"$defs": {"row": row}}).values()
    for data, expected in (({name: [{"s3cret": 1}]}, ending), ({"s3cret": 1}, f"use only kind, {name}")):
        fault = kind.fault({"kind": "acme.job"} | data) or ""
        assert re.fullmatch(r"\S+ has an unknown member\. Widen the kind, or .*", fault)
        assert fault.endswith(expected)
        assert "s3cret" not in fault


def test_custom_kinds_work_in_both_directions():
    payload = sample() | {"data": task()}
    payload["route"]["audience"] = "device-01"
    opened = open_delivery(canonical(payload), KINDS)
    assert opened.route.audience == "device-01"
    assert encode_payload(opened, KINDS) == canonical(payload)
    with pytest.raises(Refused, match="audience"):
        open_payload(canonical(payload), KINDS)


@pytest.mark.parametrize("value", [5.5, 101, None, "5"])
def test_encode_payload_enforces_the_schema(value: object):
    opened = open_payload(CANONICAL, KINDS)
    assert isinstance(opened, CustomPayload)
    opened.data["progress"] = value
    with pytest.raises(ValueError, match="is invalid"):
        encode_payload(opened, KINDS)


# -- the published schema


@pytest.mark.parametrize("interrupt", [KeyboardInterrupt, SystemExit])
@pytest.mark.parametrize("subschema", [{"type": "number", "minimum": 0}, {"enum": [1, 2]}])
def test_an_interrupt_is_not_a_violation(
    subschema: object, interrupt: type[BaseException], monkeypatch: pytest.MonkeyPatch
):
    def validate(*_: object) -> None:
        raise interrupt

    for keyword in (kind_schemas._Range, kind_schemas._Among):
        monkeypatch.setattr(keyword, "validate", validate)
    with pytest.raises(interrupt):
        read(schema_with(subschema))["acme.job"].fault({"kind": "acme.job", "x": 1})


def test_the_published_schema_has_the_kinds():
    """The schema stays valid and closed, and each kind's references are scoped to that kind."""
    published = json.loads(payload_schema(KINDS))
    Draft202012Validator.check_schema(published)
    assert payload_schema({}) == payload_schema()
    others = [PUBLISHED, jsonschema_rs.Draft202012Validator(published)]
    tree = {"kind": "acme.tree", "root": {"label": "ab", "leaves": [True, 1]}}
    for validator in others:
        assert validator.is_valid(sample())
        assert validator.is_valid(sample() | {"data": task()})
        assert validator.is_valid(sample() | {"data": tree})
        assert not validator.is_valid(sample() | {"data": tree | {"root": {"label": "abc"}}})
        assert not validator.is_valid(sample() | {"data": task() | {"kind": "acme.other"}})


# -- the folder


def test_loading_follows_symlinks_and_skips_hidden_files(tmp_path: Path):
    for name, schema in SCHEMAS.items():
        (tmp_path / f".{name}").write_text(json.dumps(schema))
        (tmp_path / f"{name}.json").symlink_to(f".{name}")
    assert set(load_kinds(tmp_path)) == set(SCHEMAS)


@pytest.mark.parametrize("name", ["README.md", "acme.job.jsn", "acme.job.json~", "job.json", "two\nlines"])
def test_another_file_in_the_folder_is_refused(tmp_path: Path, name: str):
    """A misspelt file name fails startup. Otherwise devices would be rejected with no explanation."""
    (tmp_path / name).write_text(json.dumps(schema_with(TEXT)))
    with pytest.raises(StartupError, match="is not named") as caught:
        load_kinds(tmp_path)
    assert str(caught.value).isprintable()


def test_an_unreadable_folder_is_reported_with_its_path(tmp_path: Path):
    with pytest.raises(StartupError, match=r"cannot read .*absent"):
        load_kinds(tmp_path / "absent")
    (tmp_path / "acme.job.json").mkdir()
    with pytest.raises(StartupError, match=r"cannot read .*acme\.job\.json"):
        load_kinds(tmp_path)


def test_the_number_of_files_is_bounded(tmp_path: Path):
    """The limit is 100 kinds."""
    for number in range(MAX_KINDS):
        name = f"acme.k{number}"
        schema = schema_with(TEXT, properties={"kind": {"const": name}, "x": TEXT})
        (tmp_path / f"{name}.json").write_text(json.dumps(schema))
    assert len(load_kinds(tmp_path)) == MAX_KINDS
    (tmp_path / "acme.more.json").write_text("{}")
    with pytest.raises(StartupError, match="more than 100"):
        load_kinds(tmp_path)


# -- documentation


def test_the_docs_list_exactly_the_supported_keywords():
    rows = re.findall(r"^\| `([^`]+)` \| ((?:`[^`]+`(?:, )?)+) \|", PAGE, re.MULTILINE)
    assert {form: set(re.findall("`([^`]+)`", words)) for form, words in rows} == {
        form: set(rules["properties"])
        for form, rules in META["$defs"].items()
        if "properties" in rules and form not in ("root", "subschema")
    }
    [sentence] = re.findall(r"^(`title`[^;]*); ([^(]*)\(", PAGE, re.MULTILINE)
    assert [set(re.findall("`([^`]+)`", part)) for part in sentence] == [
        set(ANNOTATIONS),
        set(META["$defs"]["root"]["properties"]),
    ]


def test_the_documented_example_works():
    [(name, text)] = re.findall(r"<!-- example: (\S+) -->\n```json\n(.*?)```", PAGE, re.DOTALL)
    schema = json.loads(text)
    kinds = read(schema, f"{name}.json")
    found = {"kind": name, "door": "north-1", "by": "badge", "openedForMs": 5}
    assert is_accepted(canonical(sample() | {"data": found}), kinds)
    assert is_accepted(canonical(sample() | {"data": found | {"passedBefore": ["south-2"]}}), kinds)
    assert not is_accepted(canonical(sample() | {"data": found | {"door": "north"}}), kinds)
    schema["properties"]["by"] = {"type": "string"}
    assert refusal(schema, f"{name}.json") == (
        "kind schema acme.door-opened.json, at #/properties/by: a string needs maxLength or pattern"
    )


@pytest.mark.parametrize("secret", ["ps_" + "0" * 32 + "_" + "s3cret" * 7, "whsec_+/" + "s3cret" * 7])
@pytest.mark.parametrize("members", ['"%s": 1', '"%s": 1, "%s": 1'], ids=["unknown", "repeated"])
def test_a_schema_error_masks_a_secret(secret: str, members: str):
    raw = '{"type": "object", "properties": {"kind": {"const": "acme.a"}}, ' + members.replace("%s", secret) + "}"
    with pytest.raises(kind_schemas.SchemaError, match=r"_\*\*\*") as refused:
        kind_schemas.check_tenant_schema(raw.encode())
    assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize(
    ("subschema", "rule"),
    [({"anyOf": [TEXT, {"type": "boolean"}]}, "none of the branches"), ({"const": "a"}, "not the allowed value")],
)
def test_a_violation_names_its_rule(subschema: object, rule: str):
    assert rule in (read(schema_with(subschema))["acme.job"].fault({"kind": "acme.job", "x": "too long a text"}) or "")


@pytest.mark.parametrize(
    ("name", "is_allowed"), [("/dev/sda", False), ("", False), ("x" * 65, False), ("a:b@$.-_", True)]
)
def test_a_device_refuses_the_member_names_that_no_schema_can_allow(name: str, is_allowed: bool):
    """Regression: the event was stored, and could then only be dropped."""
    assert META["$defs"]["members"]["propertyNames"]["pattern"] == f"^{MEMBER_NAME.pattern}$"
    assert (ANY_KIND["acme.job"].fault({"kind": "acme.job", "x": [{name: 1}]}) is None) == is_allowed
