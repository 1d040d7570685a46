"""docs/architecture.md names code that exists."""

import re
from pkgutil import resolve_name

import tables

PAGE = (tables.DOCS / "architecture.md").read_text()


def test_every_named_module_exists() -> None:
    named = re.findall(r"`([\w/]+\.py)`", PAGE)
    assert named
    assert [path for path in named if not (tables.ROOT / "src/postseal" / path).exists()] == []


def test_every_step_of_an_envelope_names_a_function() -> None:
    steps = re.findall(r"^\| `(\w+)/(\w+)\.py` \| `([\w.]+)`", PAGE, re.MULTILINE)
    calls = re.findall(r"`([\w.]+)` in `(\w+)/(\w+)\.py`", PAGE)
    assert steps
    assert calls
    steps += [(package, module, function) for function, package, module in calls]
    for package, module, function in steps:
        assert callable(resolve_name(f"postseal.{package}.{module}:{function}"))
