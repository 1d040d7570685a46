"""The admin API accepts the same values as the local commands."""

from typing import Any

from msgspec import inspect, structs

from postseal.http.routing import _without_path_fields
from postseal.registry.operation import load_operations


def list_alternatives(info: inspect.Type) -> list[Any]:
    """Return the types other than None that `info` allows, with their constraints."""
    if isinstance(info, inspect.Metadata):
        return list_alternatives(info.type)
    if isinstance(info, inspect.UnionType):
        return [each for member in info.types for each in list_alternatives(member)]
    return [] if isinstance(info, inspect.NoneType) else [info]


def test_every_http_request_type_allows_the_values_of_its_operation() -> None:
    """Only the first member of a union was kept, so a webhook could not start from `now` over HTTP."""
    for operation in load_operations():
        local, remote = (
            {
                each.encode_name: list_alternatives(inspect.type_info(each.type))
                for each in structs.fields(request)
                if each.name not in operation.path_fields
            }
            for request in (operation.request_type, _without_path_fields(operation))
        )
        assert remote == local, operation.paths
