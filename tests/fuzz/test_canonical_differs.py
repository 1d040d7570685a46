"""Differential tests of two independent RFC 8785 encoders."""

import struct
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st
from independent import rfc8785

from postseal.wire.envelope import canonical_json, is_canonical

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


@settings(max_examples=500, derandomize=True, deadline=None)  # tolerate a slow machine
@given(WITHIN | BEYOND)
def test_the_encoders_agree(value: object):
    """Both return the same bytes, or both reject the value."""
    raw = form(rfc8785, value)
    assert form(canonical_json, value) == raw
    assert is_canonical(raw or b"", value) is (raw is not None)


def test_the_encoders_agree_on_every_unicode_character():
    """Both reject lone surrogates."""
    for start in range(0, 0x110000, 256):
        text = struct.pack("<256I", *range(start, start + 256)).decode("utf-32-le", "surrogatepass")
        assert form(canonical_json, text) == form(rfc8785, text), hex(start)


def test_the_encoders_agree_on_doubles_of_every_size():
    doubles = [digits * 10.0**exponent for digits in (1, -1.5, 1 / 3, 9.999) for exponent in range(-323, 308)]
    assert canonical_json(doubles) == rfc8785(doubles)
