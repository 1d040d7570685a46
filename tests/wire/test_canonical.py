"""Canonical encoding of the supported subset of RFC 8785."""

import json
import struct

import msgspec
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


APPENDIX_B = {
    0x0000000000000000: ["0", "5e-324"],
    0x8000000000000000: ["0", "-5e-324"],
    0x7FEFFFFFFFFFFFFF: ["1.7976931348623157e+308"],
    0xFFEFFFFFFFFFFFFF: ["-1.7976931348623157e+308"],
    0x4340000000000000: ["9007199254740992"],
    0xC340000000000000: ["-9007199254740992"],
    0x4430000000000000: ["295147905179352830000"],
    0x44B52D02C7E14AF5: ["9.999999999999997e+22", "1e+23", "1.0000000000000001e+23"],
    0x444B1AE4D6E2EF4E: ["999999999999999700000", "999999999999999900000", "1e+21"],
    0x3EB0C6F7A0B5ED8C: ["9.999999999999997e-7", "0.000001"],
    0x41B3DE4355555553: [f"333333333.333333{last}" for last in (2, 25, 3, 4, 43)],
    0xBECBF647612F3696: ["-0.0000033333333333333333"],
    0x43143FF3C1CB0959: ["1424953923781206.2"],
}
"""The number vectors of RFC 8785: the bits of a double, with the text of that double and of those that follow it."""


def test_doubles_match_the_vectors_of_rfc_8785_and_survive_decoding():
    for first, texts in APPENDIX_B.items():
        for bits, text in enumerate(texts, first):
            assert canonical_json(*struct.unpack(">d", bits.to_bytes(8))) == text.encode()
            assert is_canonical(text.encode(), msgspec.json.decode(text))


def nested(depth: int) -> list[object]:
    """Make lists in lists."""
    value: list[object] = []
    for _ in range(depth):
        value = [value]
    return value


@pytest.mark.parametrize(
    "value",
    [
        float("inf"),
        {"a": [float("-inf")]},
        float("nan"),
        2**53 + 1,
        [-(10**21)],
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
