"""Custom payload kinds (protocol section 3). The service loads them, so that a device needs no schema validator."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final


@dataclass(frozen=True, slots=True)
class Kind:
    """A custom kind. `fault` returns the path at which data violates `schema`, such as `$.data.progress`, or None."""

    name: str
    schema: dict[str, Any]
    fault: Callable[[object], str | None]


Kinds = Mapping[str, Kind]
NO_KINDS: Final[Kinds] = {}
