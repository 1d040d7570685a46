"""Types for the requests and results of operations.

A field's annotation has its constraints, its help text and its command-line spelling. JSON names are in camelCase.
Times are milliseconds since 1970, in fields whose names end in `_ms`.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, inspect, structs

from postseal.wire.schema import ID, KEYID

EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)
DEFAULT_LIMIT: Final = 100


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
    """The command-line option, if it is not named after the field."""
    null_option: str = ""
    """A command-line flag that sets the field to null."""
    metavar: str = ""
    """The name of the value in the command's usage, if it is not the field's name in capitals."""
    parse: Callable[[str], Any] | None = None
    """Converts command-line text to the value, for example by reading a file. Raises ValueError."""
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


def milliseconds(at: datetime) -> int:
    """Convert a time to milliseconds since 1970, rounding down."""
    return (at - EPOCH) // timedelta(milliseconds=1)


def from_milliseconds(at_ms: int | None) -> datetime | None:
    """Convert milliseconds since 1970 to a time."""
    return None if at_ms is None else EPOCH + timedelta(milliseconds=at_ms)


def _parse_time(text: str) -> int:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError("write a time like 2026-12-31T23:59:59Z") from None
    return max(0, milliseconds(time if time.tzinfo else time.replace(tzinfo=UTC)))


def _check_line(text: str) -> None:
    if not text.strip() or not text.isprintable():
        raise ValueError("expected one line of text")


# In Python `$` also matches before a trailing newline, so patterns end in `\Z`. The OpenAPI document has `$`.
Id = Annotated[str, Meta(pattern=rf"^{ID.pattern}\Z", max_length=63)]
Keyid = Annotated[str, Meta(pattern=rf"^{KEYID.pattern}\Z", max_length=43)]
Uuid = Annotated[str, Meta(pattern=r"^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}\Z", max_length=36)]
Limit = Annotated[int, Meta(ge=1, le=1000), doc("Maximum number of items.")]
Time = Annotated[
    int,
    Meta(ge=0, le=milliseconds(datetime(9999, 1, 1, tzinfo=UTC)), extra={"metavar": "TIME", "parse": _parse_time}),
]
"""ISO 8601 on the command line, in UTC unless it has an offset."""

ProjectId = Annotated[Id, doc("The project.")]
ProjectFilter = Annotated[Id | None, doc("Only this project.")]
ProjectIds = Annotated[
    list[Id], Meta(min_length=1, max_length=1000), doc("The projects.", option="--project", metavar="PROJECT")
]
DeviceId = Annotated[Id, doc("The device.")]
DeviceFilter = Annotated[Id | None, doc("Only this device.")]
AuditReason = Annotated[
    str, Meta(min_length=1, max_length=500), doc("The reason, for the audit log.", metavar="TEXT", check=_check_line)
]
