"""Canonical encoding of the supported subset of RFC 8785."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from postseal.wire.envelope import canonical_json, is_canonical

TABLE = [
    ("\b\t\n\f\r", rb'"\b\t\n\f\r"'),
    ("\x00\x0b\x1f", rb'"\u0000\u000b\u001f"'),
    ("\x7f/", b'"\x7f/"'),
    ('"\\', rb'"\"\\"'),
    ("\u00e9\u2028\U0001f600", '"\u00e9\u2028\U0001f600"'.encode()),
    (
        {"b": 1, "a": [True, False, None], "B": {"z": "", "y": -1}},
        b'{"B":{"y":-1,"z":""},"a":[true,false,null],"b":1}',
    ),
    ({"aa": 1, "a": 2, "a.": 3, "a-": 4}, b'{"a":2,"a-":4,"a.":3,"aa":1}'),
    (2**53 - 1, b"9007199254740991"),
    (-(2**53) + 1, b"-9007199254740991"),
]


@pytest.mark.parametrize(("value", "raw"), TABLE)
def test_encoding_matches_rfc_8785(value: object, raw: bytes):
    assert canonical_json(value) == raw
    assert is_canonical(raw, value)
    assert not is_canonical(raw + b" ", value)


def nested(depth: int) -> list[object]:
    """Make lists in lists."""
    value: list[object] = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    "value",
    [
        1.0,
        {"a": [1.5]},
        float("nan"),
        2**53,
        [-(2**53)],
        {"\u00e9": 1},
        {1: 1},
        (1, 2),
        {1},
        b"bytes",
        object(),
        "\ud800",
        {"a": "\udc00"},
        nested(100_000),
    ],
    ids=lambda value: type(value).__name__,
)
def test_unsupported_values_raise_value_error(value: object):
    with pytest.raises(ValueError):  # noqa: PT011  # the type is the promise; texts differ by cause
        canonical_json(value)
    assert not is_canonical(b"1.0", value)


NAMES = st.text(st.characters(max_codepoint=127), max_size=5)
VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53) + 1, 2**53 - 1) | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(NAMES, inner, max_size=4),
    max_leaves=12,
)


@given(VALUES)
def test_supported_values_round_trip(value: object):
    raw = canonical_json(value)
    assert json.loads(raw) == value
    assert is_canonical(raw, json.loads(raw))
