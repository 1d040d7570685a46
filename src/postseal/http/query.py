"""What stands in a request's path and query, read as the types that also describe it.

A parameter is there once or not at all. What a call does not know is passed over.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final, TypeVar
from uuid import UUID

import msgspec
from msgspec import Meta, Struct
from starlette.requests import Request

from postseal.errors import Refused, broken_rule
from postseal.outcomes import Reason
from postseal.registry.fields import Id, Keyid, Uuid
from postseal.wire.canonical import MAX_INTEGER
from postseal.wire.schema import ID, IDEMPOTENCY_KEY, KEYID

Q = TypeVar("Q", bound=Struct)

MAX_ID_CHARACTERS: Final = 63

IdOrEmpty = Annotated[str, Meta(pattern=rf"^({ID.pattern})?\Z", max_length=MAX_ID_CHARACTERS)]
KeyidOrEmpty = Annotated[str, Meta(pattern=rf"^({KEYID.pattern})?\Z", max_length=43)]
UuidOrEmpty = Annotated[str, Meta(pattern=r"^([0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12})?\Z", max_length=36)]
IdempotencyKey = Annotated[str, Meta(pattern=rf"^{IDEMPOTENCY_KEY.pattern}\Z", min_length=8, max_length=128)]
Word = Annotated[str, Meta(pattern=r"^[a-z_]*\Z", max_length=40)]
Sequence = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]

IN_PATHS: Final[dict[str, Any]] = {
    "project": Id,
    "producer": Id,
    "device": Id,
    "destination": Id,
    "keyid": Keyid,
    "credential": Uuid,
    "delivery": Uuid,
    "hold": Id,
}
"""The type of each parameter that stands in a path."""


def read_path(request: Request) -> dict[str, str]:
    """The parameters in the path; what cannot be one names nothing, which is `not_found`."""
    parameters: dict[str, str] = request.path_params
    try:
        return {name: msgspec.convert(value, IN_PATHS[name]) for name, value in parameters.items()}
    except msgspec.ValidationError:
        raise Refused(Reason.NOT_FOUND, "not found in the projects of this credential") from None


def uuid_in(path: dict[str, str], name: str) -> UUID:
    """A parameter of a path that was read as one."""
    return UUID(path[name])


def read_headers(request: Request, headers: type[Q]) -> Q:
    """The header fields that a call knows, each there once or not at all. Refused `request_invalid`."""
    try:
        return msgspec.convert(_given(headers, request.headers.getlist), headers)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error)) from None


def read_query(request: Request, query: type[Q]) -> Q:
    """The parameters of the query that a call knows. Refused `request_invalid`."""
    given = _given(query, request.query_params.getlist)
    if "" in given.values():  # An empty filter or cursor is the same as none.
        optional = {field.encode_name for field in msgspec.structs.fields(query) if field.default is None}
        given = {name: value for name, value in given.items() if value or name not in optional}
    try:
        read = msgspec.convert(given, query, strict=False)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error)) from None
    for name, attribute in zip(query.__struct_encode_fields__, query.__struct_fields__, strict=True):
        # msgspec takes 1.0 and 1e0 for whole numbers too, and "null" for None.
        if type(getattr(read, attribute)) in (int, type(None)) and not given.get(name, "0").isdecimal():
            raise Refused(Reason.REQUEST_INVALID, f"{name}: expected a whole number")
    return read


def _given(known: type[Struct], values_of: Callable[[str], list[str]]) -> dict[str, str]:
    """What is there of the members of `known`."""
    given: dict[str, str] = {}
    for name in known.__struct_encode_fields__:
        values = values_of(name)
        if len(values) > 1:
            raise Refused(Reason.REQUEST_INVALID, f"{name} is there more than once")
        if values:
            given[name] = values[0]
    return given
