"""Canonical JSON (RFC 8785) for the subset that envelopes use (protocol section 2).

The subset has ASCII member names, no floats, and integers within ±(2^53-1). For these values, msgspec's output matches
RFC 8785, including string escapes.
"""

from typing import cast

import msgspec

MAX_INTEGER = 2**53 - 1

# Unlike "deterministic", "sorted" also orders struct fields and union tags.
_ENCODER = msgspec.json.Encoder(order="sorted")


def encode(value: object) -> bytes:
    """Return the canonical JSON of `value`. Raises ValueError if the value is outside the subset.

    A top-level Struct is not checked. The caller must validate it by decoding, before or afterwards.
    """
    try:
        if not isinstance(value, msgspec.Struct):
            _check_subset(value)
        return _ENCODER.encode(value)
    except (TypeError, RecursionError) as error:
        raise ValueError("this value has no canonical JSON form") from error


def is_canonical(raw: bytes, value: object) -> bool:
    """Return whether `raw` is the canonical JSON of `value`."""
    try:
        return encode(value) == raw
    except ValueError:
        return False


def _check_subset(value: object) -> None:
    match value:
        case None | bool() | str():
            return
        case int():
            if abs(value) > MAX_INTEGER:
                raise ValueError("an integer is outside ±(2^53-1)")
        case list():
            for item in cast("list[object]", value):
                _check_subset(item)
        case dict():
            for name, item in cast("dict[object, object]", value).items():
                if not (isinstance(name, str) and name.isascii()):
                    raise ValueError("a member name is not ASCII text")
                _check_subset(item)
        case float():
            raise ValueError("a float has no canonical JSON form: send an integer, in a smaller unit")
        case _:
            raise ValueError(f"a {type(value).__name__} has no canonical JSON form")
