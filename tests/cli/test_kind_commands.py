"""`postseal kind`."""

import json
from pathlib import Path
from typing import Any

import pytest

from fleet import enrol
from postseal.database.access import Access
from postseal.registry import kinds
from postseal.registry.kind_schemas import SchemaError, infer_schema
from ran import Cli


def test_an_inferred_schema_is_stored_shown_and_removed(
    on_database: Cli, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(kinds, "MAX_KINDS", 1)
    on_database("tenant", "create", "acme")
    file, other = tmp_path / "reading.json", tmp_path / "app.event.json"
    file.write_text(on_database("kind", "infer", '{"celsius": 21.5}', "--kind", "acme.reading").text)
    other.write_text(on_database("kind", "infer", "{}").text)
    for _ in range(2):
        assert on_database("kind", "put", "acme", file).text == "kind acme.reading of tenant acme stored\n"
    assert "remove one" in on_database("kind", "put", "acme", other).why
    (nameless := tmp_path / "nameless").write_text('{"properties": {}}')
    assert "#/properties/kind: is missing" in on_database("kind", "put", "acme", nameless).why
    assert [each["kind"] for each in on_database("kind", "list", "acme", "--json").document["items"]] == [
        "acme.reading"
    ]
    assert on_database("kind", "show", "acme", "acme.reading").text == file.read_text()
    assert on_database("kind", "remove", "acme", "acme.reading").code == 0
    assert "has no kind" in on_database("kind", "delete", "acme", "acme.reading").why

    file.write_text(file.read_text().replace("number", "string"))
    assert "#/properties/celsius: a string needs maxLength" in on_database("kind", "put", "acme", file).why
    on_database("kind", "put", "acme", other)
    monkeypatch.setenv("POSTSEAL_KINDS_DIR", str(tmp_path))
    assert "kinds_dir" in on_database("kind", "list", "acme").err
    for verb in ("show", "remove", "show"):
        assert "kinds_dir" in on_database("kind", verb, "acme", other.stem).err
    assert "kinds_dir" in on_database("kind", "put", "acme", other).why


def test_infer_merges_examples_and_names_what_it_cannot_describe(cli: Cli):
    schema = json.loads(cli("kind", "infer", '{"a": [1], "b": true}', '{"a": [1.5]}').text)
    assert (schema["required"], schema["properties"]["a"]["items"]) == (["kind", "a"], {"type": "number"})
    assert "#/properties/a/type" in cli("kind", "infer", '{"a": null}').why
    assert "--kind needs a lower-case name with a dot" in cli("kind", "infer", "{}", "--kind", "reading").why
    assert "expected a JSON object" in cli("kind", "infer", "[]").why


def test_infer_refuses_examples_of_different_kinds():
    with pytest.raises(SchemaError, match="different kinds"):
        infer_schema([{"kind": "acme.fan"}, {"kind": "acme.door"}])


def test_infer_lowers_the_bounds_of_nested_arrays(cli: Cli):
    schema = json.loads(cli("kind", "infer", '{"sites":[{"racks":[{"hosts":[{"id":1,"name":"x"}]}]}]}').text)
    sites = schema["properties"]["sites"]
    assert (sites["maxItems"], sites["items"]["properties"]["racks"]["maxItems"]) == (100, 10)
    wide = {"sites": [{"hosts": [{f"n{number}": 1 for number in range(50)}] * 25}]}
    assert json.loads(cli("kind", "infer", json.dumps(wide)).text)["properties"]["sites"]["maxItems"] == 10


@pytest.mark.parametrize("number", [1e20, 10**20, -(2**53)])
def test_infer_takes_a_large_whole_number_for_a_double(cli: Cli, number: float):
    """The feed shows the double 1e20 without an exponent, and an integer schema would refuse it."""
    assert json.loads(cli("kind", "infer", json.dumps({"a": number})).text)["properties"]["a"] == {"type": "number"}


def test_a_newly_required_or_removed_member_causes_a_warning(on_database: Cli, access: Access, tmp_path: Path) -> None:
    def put(members: dict[str, int], *required: str) -> str:
        schema = infer_schema([{"kind": "acme.fan", **members}]) | {"required": ["kind", *required]}
        (tmp_path / "schema").write_text(json.dumps(schema))
        return on_database("kind", "put", "acme", tmp_path / "schema").err

    enrol(access)
    assert (put({}), put({"rpm": 1})) == ("", "")
    assert "member 'rpm'" in put({"rpm": 1}, "rpm")
    assert "member 'rpm'" in put({})


def test_a_nested_change_causes_a_warning_only_if_it_narrows(on_database: Cli, access: Access, tmp_path: Path) -> None:
    def put(items: dict[str, Any]) -> str:
        schema = infer_schema([{"kind": "acme.fan", "speeds": [1]}])
        schema["properties"]["speeds"]["items"] = items
        (tmp_path / "schema").write_text(json.dumps(schema))
        ran = on_database("kind", "put", "acme", tmp_path / "schema")
        assert ran.code == 0
        return ran.err

    enrol(access)
    digit, text = {"type": "integer", "minimum": 0, "maximum": 9}, {"type": "string", "maxLength": 9}
    record = {"type": "object", "additionalProperties": False, "properties": {"rpm": digit}, "required": []}
    for wide, narrow in (
        (digit | {"type": "number"}, digit),
        (digit, digit | {"maximum": 8}),
        (digit, digit | {"minimum": 1}),
        (text, text | {"minLength": 1}),
        (digit, {"enum": [1, 2]}),
        ({"enum": [1, 2]}, {"const": 1}),
        (record, record | {"required": ["rpm"]}),
    ):
        put(wide)
        assert "may be rejected" in put(narrow), narrow
        assert put(wide) == put({"anyOf": [wide]}) == "", wide


def test_a_deeply_nested_schema_is_not_multiplied_by_its_indentation():
    """Regression: a hostile service could make `kind show` print a thousand times as much as it had sent."""
    text = '{"enum":' + "[" * 200 + "0," * 10_000 + "0" + "]" * 200 + "}"
    assert kinds.format_schema({"schema": json.loads(text)}) == [text]
