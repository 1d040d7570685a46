"""The messages of msgspec in words of JSON, for people who know neither Python nor regular expressions."""

import re
from typing import Final

PATTERNS: Final = {
    "[a-z0-9][a-z0-9._-]{0,62}": "1 to 63 characters of a-z, 0-9 and . _ - that begin with a letter or a digit",
    "[A-Za-z0-9._:-]{8,128}": "8 to 128 characters of A-Z, a-z, 0-9 and . _ : -",
    "[A-Za-z0-9_-]{43}": "43 characters of A-Z, a-z, 0-9 and _ -",
    "sha256:[0-9a-f]{64}": "sha256: and 64 characters of 0-9 and a-f",
    "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}": "a UUID in lower case",
    "[a-z_][a-z0-9_]{0,39}": "1 to 40 characters of a-z, 0-9 and _ that do not begin with a digit",
    "(debug|info|warning|error)": "debug, info, warning or error",
}
"""What a text has that matches a pattern."""
_TYPES: Final = {
    "str": "a string",
    "int": "a whole number",
    "float": "a number",
    "bool": "true or false",
    "array": "an array",
    "object": "an object",
}
_PATTERN: Final = re.compile(r"Expected `str` matching regex '\^(.*)\\\\Z'")


def broken_rule(error: Exception, outer: str = "the body") -> str:
    """Say which member of `outer` failed msgspec's validation and why, without repeating its value."""
    rule, _, place = str(error).partition(" - at `$")
    if rule.startswith(("Invalid enum value", "Object contains unknown field")):
        rule = "nothing that is allowed there"
    return f"{place.strip('`.') or outer}: {plain_rule(rule)}"


def plain_rule(message: str) -> str:
    """The rule that a ValidationError of msgspec names, without the place."""
    rule = message.partition(" - at `")[0]
    if found := _PATTERN.fullmatch(rule):
        pattern = found[1]
        if pattern.endswith(")?"):
            pattern = pattern[1:-2]
        return f"expected {PATTERNS.get(pattern, 'a string of another form')}"
    if not rule.startswith("Expected "):
        return rule
    return re.sub(r"`([a-z |]+)`", lambda types: _plain_types(types[1]), f"e{rule[1:]}")


def _plain_types(types: str) -> str:
    return " or ".join(_TYPES.get(each, each) for each in types.split(" | "))
