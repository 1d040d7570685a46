"""Differential tests of two independent RFC 8785 encoders."""

import struct
from typing import Any

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from independent import rfc8785

from postseal.wire.envelope import canonical_json, encodes_plainly, is_canonical

TEXTS = st.text(st.characters(), max_size=10) | st.text(st.characters(max_codepoint=0x2F), max_size=10)
EDGES = [2**53 - 1, 2**53, -(2**53) + 1, -(2**53), 2**63, 2**64, -(2**63) - 1, 10**400]
SCALARS = st.none() | st.booleans() | st.integers() | st.sampled_from(EDGES) | TEXTS
NAMES = st.text(st.characters(max_codepoint=127), max_size=6)
WITHIN = st.recursive(
    SCALARS, lambda inner: st.lists(inner, max_size=4) | st.dictionaries(NAMES, inner, max_size=6), max_leaves=15
)
FOREIGN = st.floats() | st.sampled_from(
    ["\ud800", b"", (), {"\u00e9": 1}, {"\U0001f600": 1, "\uffff": 2}, {"\ud800": 1}]
)
BEYOND = st.recursive(
    SCALARS | FOREIGN,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=3),
    max_leaves=6,
)


def form(encode: Any, value: object) -> bytes | None:
    """Return the encoded value, or None if it has no canonical form."""
    try:
        return encode(value)
    except ValueError:
        return None


@pytest.mark.parametrize("examples", [150, pytest.param(5_000, marks=pytest.mark.soak)])
def test_the_encoders_agree(examples: int):
    """Both return the same bytes, or both reject the value."""

    @settings(max_examples=examples, derandomize=True)
    @given(WITHIN | BEYOND)
    def compare(value: object) -> None:
        raw = form(rfc8785, value)
        assert form(canonical_json, value) == raw
        assert is_canonical(raw or b"", value) is (raw is not None)

    compare()


def test_the_encoders_agree_on_every_unicode_character():
    """Both reject lone surrogates."""
    for start in range(0, 0x110000, 256):
        text = struct.pack("<256I", *range(start, start + 256)).decode("utf-32-le", "surrogatepass")
        assert form(canonical_json, text) == form(rfc8785, text), hex(start)


def test_the_encoders_agree_on_doubles_of_every_size():
    doubles = [digits * 10.0**exponent for digits in (1, -1.5, 1 / 3, 9.999) for exponent in range(-323, 308)]
    assert canonical_json(doubles) == rfc8785(doubles)


class Wrapped(msgspec.Struct):
    """Any value, inside the kind of object that `encodes_plainly` takes."""

    v: Any


def passes_the_scan(value: object) -> bool:
    """Scan msgspec's own encoding, the only text that can pass. A text that passes must be canonical."""
    raw = msgspec.json.encode({"v": value}, order="sorted")
    decoded = msgspec.json.decode(raw, type=Wrapped)
    is_plain = encodes_plainly(raw, decoded)
    assert not is_plain or form(rfc8785, {"v": decoded.v}) == raw
    return is_plain


def test_the_scan_passes_only_canonical_numbers_and_names():
    doubles = [digits * 10.0**exponent for digits in (0.0, -0.0, 1, -1.5, 1 / 3) for exponent in range(-323, 308)]
    for number in (*doubles, *EDGES[:-1]):
        for value in (number, [number], [number, 1], [1, number], {"a": number, "b": 1}):
            passes_the_scan(value)
    assert not passes_the_scan({"\u00e9": 1})


def test_the_scan_passes_ordinary_measurements():
    assert passes_the_scan([21.05, -0.5, 1 / 3, 0, 1_700_000_000_000, {"id": "0e1-4e56", "ok": True}])


@pytest.mark.parametrize("raw", [b'{"v":1.50}', b'{"v":-0}', b'{"v": 1}', b'{"v":{"b":1,"a":1}}', b'{"v":1,"v":1}'])
def test_the_scan_does_not_pass_another_spelling(raw: bytes):
    assert not encodes_plainly(raw, msgspec.json.decode(raw, type=Wrapped))
