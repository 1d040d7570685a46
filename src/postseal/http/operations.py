"""The admin API: one route for each path of each operation."""

from types import NoneType, UnionType
from typing import Annotated, Any, Union, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from postseal.errors import Refused
from postseal.http.routing import ApiRequest, Nothing, Route, Router, json_body, read_headers
from postseal.outcomes import Reason
from postseal.registry.authentication import Role
from postseal.registry.fields import Id
from postseal.registry.operation import TENANT_HEADER, Operation, Operator, load_operations
from postseal.service.compose import Service


class OperatorHeaders(Struct):
    """The optional headers of the admin API."""

    tenant: (
        Annotated[Id, Meta(description="Refuse the request unless the credential is for this tenant.")] | UnsetType
    ) = msgspec.field(name=TENANT_HEADER, default=UNSET)


def operation_routes(service: Service, router: Router) -> list[Route]:
    """Build the routes of all operations."""
    routes: list[Route] = []
    # OpenAPI names schemas after their types, so operations that share a request type must share its HTTP form.
    types: dict[object, type[Struct]] = {}
    for operation in load_operations():
        key = (operation.method, operation.request_type, frozenset(operation.path_fields))
        parameters = types.setdefault(key, _without_path_fields(operation))
        routes += [_route(service, router, operation, path, parameters) for path in operation.paths]
    return routes


def _without_path_fields(operation: Operation[Any, Any]) -> type[Struct]:
    """Derive the type of the query or the body."""
    fields = [
        # A body omits an optional member. A null is more likely a client's bug, and would widen a bulk change.
        (field.name, _without_none(field.annotation), msgspec.field(name=field.json_name, default_factory=NoneType))
        if operation.method == "POST" and field.default is None and not field.null_option
        else (field.name, field.annotation, msgspec.field(name=field.json_name, default=field.default))
        for field in operation.fields.values()
        if field.name not in operation.path_fields
    ]
    if not fields:
        return Nothing
    request = operation.request_type
    return msgspec.defstruct(
        request.__name__, fields, namespace={"__doc__": request.__doc__}, kw_only=True, forbid_unknown_fields=True
    )


def _without_none(annotation: Any) -> Any:
    """Turn `T | None` into `T`, also inside `Annotated`."""
    if get_origin(annotation) is Annotated:
        inner, *metadata = get_args(annotation)
        return Annotated[_without_none(inner), *metadata]
    return get_args(annotation)[0] if get_origin(annotation) in (Union, UnionType) else annotation


def _route(
    service: Service, router: Router, operation: Operation[Any, Any], path: str, parameters: type[Struct]
) -> Route:
    query, body = (parameters, Nothing) if operation.method == "GET" else (Nothing, parameters)

    async def run(request: ApiRequest[Any, Any]) -> Struct | None:
        caller = request.caller
        if read_headers(request.headers, OperatorHeaders).tenant not in (UNSET, caller.tenant):
            raise Refused(Reason.NOT_FOUND, "the credential is for another tenant")
        values = msgspec.structs.asdict(request.query) | msgspec.structs.asdict(request.body) | request.path
        try:
            arguments = operation.request_type(**values)
        except ValueError as error:
            raise Refused(Reason.REQUEST_INVALID, str(error)) from None
        operator = Operator(
            service.admin,
            service.settings,
            caller.account,
            caller.tenant,
            caller.projects,
            delivery_database=service.delivery,
            sender=service.sender,
        )
        return await operation(operator, arguments)

    run.__doc__ = operation.description
    return router.route(
        operation.method,
        path,
        run,
        (Role.OPERATOR,),
        {operation.status: operation.result_type} if operation.result_type else {204: None},
        query=query,
        headers=OperatorHeaders,
        bodies=[] if body is Nothing else [json_body(body)],
        reasons=(Reason.NOT_FOUND, *operation.errors),
    )
