"""The requests and results of administrative operations, and the field types that they share.

A field's annotation has its constraints, its help text and its command-line spelling. JSON names are in camelCase.
Times are milliseconds since 1970, in fields whose names end in `_ms`.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import cache
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, inspect, structs

from postseal.database.timestamps import LATEST
from postseal.errors import (
    plain_rule,
)
from postseal.sensitive import SENSITIVE
from postseal.wire.envelope import KEYID
from postseal.wire.payload import ID, IDEMPOTENCY_KEY

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)


class Request(Struct, rename="camel", forbid_unknown_fields=True):
    """The input of an operation. Rules that span several fields raise ValueError in `__post_init__`."""


class Result(Struct, rename="camel"):
    """The output of an operation, or a part of it."""


class SecretResult(Result):
    """A result that contains a secret, which `repr` must not show."""

    def __repr__(self) -> str:
        return f"{type(self).__name__}(...)"


@dataclass(frozen=True, slots=True)
class Field:
    """A request field, as needed to build an HTTP parameter, a command-line option or a form input."""

    name: str
    json_name: str
    annotation: Any
    type: inspect.Type
    """Without `| None`."""
    is_required: bool
    default: Any
    description: str = ""
    option: str = ""
    """The command-line option, if it is not named after the field. `--a/--b` sets a boolean to true or false."""
    null_option: str = ""
    """A command-line flag that sets the field to null."""
    null_help: str = ""
    metavar: str = ""
    """The name of the value in the command's usage, if it is not the field's name in capitals."""
    parse: Callable[[str], Any] | None = None
    """Converts command-line text to the value, for example by reading a file. Raises ValueError."""
    is_text_secret: bool = False
    """The command-line text may contain a secret, so the command prints only the result of `parse`."""
    check: Callable[[Any], None] | None = None
    """A constraint that `Meta` cannot express. Raises ValueError."""


def doc(description: str, **attributes: Any) -> Meta:
    """Annotate a field with its help text and other attributes of `Field`."""
    return Meta(description=description, extra={"description": description, **attributes})


def fields_of(request: type[Struct]) -> dict[str, Field]:
    """Describe the fields of a request type, by name."""
    fields: dict[str, Field] = {}
    for field in structs.fields(request):
        info = inspect.type_info(field.type)
        attributes: dict[str, Any] = {}
        while isinstance(info, inspect.Metadata | inspect.UnionType):
            if isinstance(info, inspect.Metadata):
                metadata: Any = info
                info, attributes = info.type, dict[str, Any](metadata.extra or {}) | attributes
            else:
                info = info.types[0]
        fields[field.name] = Field(
            field.name, field.encode_name, field.type, info, field.required, field.default, **attributes
        )
    return fields


MAX_LOCATION_CHARS: Final = 200


def broken_rule(error: Exception, schema: Any, outer: str = "the body") -> str:
    """Describe which member of `outer` failed msgspec's validation and why, without repeating its value."""
    rule = str(error)
    # The message may quote input of any length before the location.
    found = re.search(r" - at `\$\.?([\w.\[\]-]+)`\Z", rule[-MAX_LOCATION_CHARS:])
    location = found[1] if found else ""
    if rule.startswith(("Invalid enum value", "Object contains unknown field")):
        names = _list_allowed(_type_info(schema), re.findall(r"\w+", location))
        rule = "has an unknown " + ("value" if rule.startswith("Invalid") else "member")
        rule += f". Use {', '.join(names)}" if names else ""
    elif missing := re.match(r"Object missing required field `(\w+)`", rule):
        location, rule = f"{location}.{missing[1]}".lstrip("."), "is required"
    return f"{location or outer}: {plain_rule(rule)}"


_type_info = cache(inspect.type_info)


def _list_allowed(info: inspect.Type, path: list[str]) -> list[str]:
    """Return the member names or the values that the type allows at `path`."""
    match info:
        case inspect.Metadata():
            return _list_allowed(info.type, path)
        case inspect.UnionType():
            return [name for each in info.types for name in _list_allowed(each, path)]
        case inspect.CollectionType():
            return _list_allowed(info.item_type, path[1:])
        case inspect.StructType() if path:
            members = [each.type for each in info.fields if each.encode_name == path[0]]
            return _list_allowed(members[0], path[1:]) if members else []
        case inspect.StructType():
            return [each.encode_name for each in info.fields]
        case inspect.LiteralType():
            return [str(each) for each in info.values]
        case inspect.EnumType():
            return [str(each.value) for each in info.cls]
        case _:
            return []


def milliseconds(at: datetime) -> int:
    """Convert a time to milliseconds since 1970, rounding down."""
    return (at - EPOCH) // timedelta(milliseconds=1)


def from_milliseconds(at_ms: int | None) -> datetime | None:
    """Convert milliseconds since 1970 to a time."""
    return None if at_ms is None else EPOCH + timedelta(milliseconds=at_ms)


def parse_time(text: str) -> int:
    """Convert ISO 8601 to milliseconds since 1970. The default zone is UTC. Raises ValueError."""
    if not re.match("[0-9]{9}", text):  # Python reads some Unix times as dates: 1801011500123 as 1801-01-15.
        with suppress(ValueError):
            at = datetime.fromisoformat(text)
            return max(0, milliseconds(at if at.tzinfo else at.replace(tzinfo=UTC)))
    raise ValueError("write a time like 2026-12-31T23:59:59Z")


def check_reason(text: str) -> None:
    """Raise ValueError unless the audit log may keep the text."""
    if not text.strip() or not text.isprintable():
        raise ValueError("expected one line of text")
    if re.search(SENSITIVE, text):
        raise ValueError("contains a secret, which the audit log would keep: remove the credential, code or password")


# In Python `$` also matches before a trailing newline, so patterns end in `\Z`. The OpenAPI document has `$`.
IdempotencyKey = Annotated[str, Meta(pattern=rf"^{IDEMPOTENCY_KEY.pattern}\Z", min_length=1, max_length=128)]
Id = Annotated[str, Meta(pattern=rf"^{ID.pattern}\Z", max_length=63)]
Keyid = Annotated[str, Meta(pattern=rf"^{KEYID.pattern}\Z", max_length=43)]
Uuid = Annotated[str, Meta(pattern=r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\Z", max_length=36)]
Limit = Annotated[int, Meta(ge=1, le=1000), doc("Maximum number of items.")]
PairCursor = Annotated[str, Meta(pattern=rf"^{ID.pattern}(:{ID.pattern})?\Z", max_length=127)]
"""The `after` of a list that is ordered by two values, such as `project:name`."""
Time = Annotated[
    int,
    Meta(ge=0, le=milliseconds(LATEST), extra={"metavar": "TIME", "parse": parse_time}),
]
"""ISO 8601 on the command line, in UTC unless it has an offset."""

ProjectId = Annotated[Id, doc("The project.")]
ProjectFilter = Annotated[Id | None, doc("Only this project.")]
MAX_PROJECTS = 1000
"""The most projects that a tenant can have, so that one credential can name all of them."""
MAX_LISTED_PROJECTS = 100_000  # project names in one response
ProjectIds = Annotated[
    list[Id], Meta(min_length=1, max_length=MAX_PROJECTS), doc("The projects.", option="--project", metavar="PROJECT")
]
DeviceId = Annotated[Id, doc("The device.")]
DeviceFilter = Annotated[Id | None, doc("Only this device.")]
AuditReason = Annotated[
    str, Meta(min_length=1, max_length=500), doc("The reason, for the audit log.", metavar="TEXT", check=check_reason)
]
