"""Routes, and the checks that run before a handler. A Route also holds everything that /openapi.json says about it.

The first check that fails decides the response: credential, rate limit, role, path, query, body, tenant, project,
signature. The admin API has one route for each path of each operation.
"""

import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, reduce
from types import NoneType, UnionType
from typing import Annotated, Any, Final, Union, cast, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.inspect import IntType, ListType
from starlette.datastructures import Headers, QueryParams

from postseal.database.access import WriteGate
from postseal.database.pool import Database
from postseal.errors import INVALID_JSON, Reason, Refused
from postseal.http.request import Request
from postseal.http.responses import NO_STORE, Response, from_content
from postseal.limits import share_of
from postseal.registry.authentication import (
    BYTES_PER_PERMIT,
    CALL_PERMITS,
    Authenticator,
    Caller,
    Role,
    require_role,
    verify,
)
from postseal.registry.fields import Id, IdempotencyKey, Keyid, Uuid, broken_rule, fields_of
from postseal.registry.operation import TENANT_HEADER, TENANT_PARAMETER, Operation, load_operations, out_of_scope
from postseal.service.compose import Service
from postseal.tasks import Waiter
from postseal.wire.envelope import decode_json

JSON: Final = "application/json"
SCHEMAS: Final = "#/components/schemas/"
ENVELOPE_SCHEMA: Final = {"$ref": f"{SCHEMAS}Envelope"}
MAX_BODY_BYTES: Final = 16 * 1024
LARGE_BODY_BYTES: Final = 1024 * 1024  # Holds the largest payload together with the devices of a broadcast.
LISTED_NAME_BYTES: Final = 80  # with quotes and indentation
DATA_EXPANSION: Final = 4
"""Escapes and white space may make `data` this many times as long as the largest payload."""
MAX_PARAMETERS: Final = 64
WARNING_HEADER: Final = "Postseal-Warning"
QUOTED_PARAMETER: Final = re.compile(r"[A-Za-z_-]{1,24}")  # Errors quote no other name: it may be a misplaced secret.
SIGNATURE_REASONS: Final = (Reason.KEY_UNKNOWN, Reason.SIGNATURE_INVALID, Reason.KEY_REVOKED, Reason.KEY_RETIRED)
PATH_TYPES: Final[dict[str, Any]] = {
    "keyid": Keyid,
    "credential": Uuid,
    "delivery": Uuid,
    "broadcast": Uuid,
    "command": Uuid,
}
"""The path parameters that are not an `Id`."""

Handler = Callable[[Request], Awaitable[Response]]

RawEnvelope = Annotated[msgspec.Raw, Meta(extra_json_schema=ENVELOPE_SCHEMA)]
WaitSeconds = Annotated[int, Meta(ge=0, le=30, description="Seconds to wait for the first item.")]
AUTHENTICATE_EVERY_S = 1.0
"""Interval at which a long poll checks that its credential is still valid."""


class Nothing(Struct, frozen=True):
    """An empty query or body."""


class SignatureHeaders(Struct, frozen=True):
    """The headers of a request that a device has signed (protocol section 8)."""

    content_digest: str = msgspec.field(name="Content-Digest")
    signature_input: str = msgspec.field(name="Signature-Input")
    signature: str = msgspec.field(name="Signature")


@dataclass(frozen=True, slots=True)
class Content:
    """A media type with its schema: a type, a tuple of alternative types, or a JSON Schema."""

    media_type: str
    schema: type[Struct] | tuple[type[Struct], ...] | dict[str, Any]


@dataclass(frozen=True, slots=True)
class Body[B]:
    """How to read a request body. `decode` raises Refused."""

    content: Content
    decode: Callable[[bytes], B]
    max_bytes: int


@dataclass(frozen=True, slots=True)
class Route:
    """An endpoint and its description. A route without roles needs no credential."""

    method: str
    path: str
    handle: Handler
    """Its docstring is the summary in the API reference."""
    roles: tuple[Role, ...] = ()
    query: type[Struct] = Nothing
    headers: type[Struct] = Nothing
    accepts: tuple[Content, ...] = ()
    responses: Mapping[int, tuple[Content, ...]] = field(default_factory=dict[int, tuple[Content, ...]])
    """Successful responses by status."""
    reasons: tuple[Reason, ...] = ()
    """Additional refusals. The refusals for credentials, path parameters and bodies are implied."""
    response_headers: Mapping[str, str] = field(default_factory=dict[str, str])
    """Descriptions of the headers that a successful response can have, by name."""


@dataclass(frozen=True, slots=True)
class ApiRequest[Q: Struct, B]:
    """An authenticated and validated request."""

    caller: Caller
    peer: str
    action: str
    """The method and the route's template, for the audit log."""
    path: dict[str, str]
    query: Q
    headers: Headers = field(repr=False)
    body: B = field(repr=False)
    signer: str
    """The id of the device key that signed the request. Empty unless the route requires a signature."""
    authenticate: Callable[[], Awaitable[object]] = field(repr=False)
    """Repeats the checks of the caller and the signer, for use after a wait. Raises Refused and Unavailable."""

    @property
    def project(self) -> str:
        """The project in the path, which is one of the caller's."""
        return self.path["project"]

    async def wait_for_more(self, waiter: Waiter, deadline_s: float) -> bool:
        """Return True when a long poll should read again, and False when it should respond.

        `deadline_s` is a monotonic time. Raises like `authenticate` if the caller loses access during the wait.
        """
        while waiter.may_wait and (remaining_s := deadline_s - time.monotonic()) > 0:
            is_woken = await waiter.wait(min(AUTHENTICATE_EVERY_S, remaining_s))
            if not waiter.may_wait:
                break
            await self.authenticate()
            if is_woken:
                return True
        return False


@dataclass(frozen=True, slots=True)
class Router:
    """Builds the routes that need a credential. `database` is used to look up device keys."""

    authenticator: Authenticator
    database: Database
    gate: WriteGate

    def route[Q: Struct, B](
        self,
        method: str,
        path: str,
        handler: Callable[[ApiRequest[Q, B]], Awaitable[Struct | Response | None]],
        roles: tuple[Role, ...],
        results: Mapping[int, type[Struct] | tuple[type[Struct], ...] | None],
        *,
        query: type[Q] = Nothing,
        headers: type[Struct] = Nothing,
        bodies: Sequence[Body[B]] = (),
        reasons: tuple[Reason, ...] = (),
        is_signed: bool = False,
    ) -> Route:
        """Build a route whose summary is the handler's docstring.

        `results` has the response types by status. The first status applies unless the handler returns a Response.
        `bodies` has one entry per media type. `headers` is only documented: the handler calls `read_headers`.
        """
        status, action = next(iter(results)), f"{method} {path}"

        async def endpoint(request: Request) -> Response:
            valid = await self._validate(request, action, roles, query, bodies, path if is_signed else None)
            result = await handler(valid)
            response = result if isinstance(result, Response) else json_response(result, status)
            self.authenticator.charge_caller(valid.caller, len(response.body) // BYTES_PER_PERMIT)
            return response

        if is_signed:
            headers, reasons = SignatureHeaders, (*reasons, *SIGNATURE_REASONS)
        accepts = tuple(body.content for body in bodies)
        responses = {code: (Content(JSON, schema),) if schema else () for code, schema in results.items()}
        endpoint.__doc__ = handler.__doc__
        return Route(method, path, endpoint, roles, query, headers, accepts, responses, reasons)

    async def _validate[Q: Struct](
        self,
        request: Request,
        action: str,
        roles: tuple[Role, ...],
        query_type: type[Q],
        bodies: Sequence[Body[Any]],
        signed_path: str | None,
    ) -> ApiRequest[Q, Any]:
        headers = Headers(scope=request.scope)
        caller = request.set_caller(await self.authenticator.identify(request.peer, request.credential))
        if request.scope["method"] not in ("GET", "HEAD"):  # After authentication, so that a device counts as seen.
            self.gate.require_reserve()
        matching = [body for body in bodies if body.content.media_type == request.media_type]
        body = next(iter(matching or bodies), None)  # Without a match, read_body refuses the media type.
        expected_bytes = min(request.declared_bytes, body.max_bytes if body else 0)
        self.authenticator.take_permits(caller, CALL_PERMITS + expected_bytes // BYTES_PER_PERMIT)
        request.action = action
        require_role(caller, *roles)
        share = share_of(caller.tenant)
        has_waited = await share.wait_for_turn()
        path, query = _read_path(request), _read_query(request, query_type, caller.role)

        async def authenticate() -> str:
            current = await self.authenticator.identify(request.peer, request.credential)
            require_role(current, *roles)
            _require_scope(current, request, path, headers)
            if signed_path is None:
                return ""
            signer = await verify(self.database, caller, method="POST", path=signed_path, body=raw, headers=headers)
            self.authenticator.on_valid_signature(caller, request.peer, is_new=False)
            return signer

        if body is None:
            _require_scope(caller, request, path, headers)
            # Ignoring a filter or a `dryRun` would widen a change.
            if request.scope["method"] == "POST" and (request.declared_bytes or "transfer-encoding" in headers):
                await request.require_no_body()
            if has_waited or request.has_late_body:  # The credential may have been revoked meanwhile.
                await authenticate()
            return ApiRequest(caller, request.peer, action, path, query, headers, Nothing(), "", authenticate)
        raw = await request.read_body(body.content.media_type, body.max_bytes)
        if not request.declared_bytes:
            self.authenticator.charge_caller(caller, len(raw) // BYTES_PER_PERMIT)
        if request.has_late_body:  # Many awaited bodies can arrive at once, so queue for the event loop again.
            await share.wait_for_turn()
        if request.has_late_body or not request.declared_bytes:
            self.authenticator.require_no_debt(caller)
        await request.reserve_decoded(raw)
        decoded = body.decode(raw)
        signer = await authenticate()  # The credential may have been revoked while the body arrived.
        if caller.role is Role.OPERATOR:  # Requests that shared one uncached verification all resume at once.
            await share.pause_if_busy()
        return ApiRequest(caller, request.peer, action, path, query, headers, decoded, signer, authenticate)


def _require_scope(caller: Caller, request: Request, path: Mapping[str, str], headers: Headers) -> None:
    """Raise `not_found` if the request names a tenant or a project that is not the caller's."""
    in_header = [read_headers(headers, OperatorHeaders).tenant] if TENANT_HEADER in headers else []
    in_query = QueryParams(text).getlist(TENANT_PARAMETER) if (text := request.scope["query_string"]) else []
    if any(tenant != caller.tenant for tenant in (*in_header, *in_query)):
        raise Refused(Reason.NOT_FOUND, "the credential is for another tenant")
    if "project" in path and path["project"] not in caller.projects:
        raise out_of_scope()


def public_route(path: str, handler: Handler, *contents: Content) -> Route:
    """Build a GET route without any checks, which responds with 200 and one of `contents`."""
    return Route("GET", path, handler, responses={200: contents})


def any_of(*types: type[Struct]) -> Meta:
    """Document an `Any` field as a union. msgspec supports unions of structs only if they are tagged."""
    return Meta(extra_json_schema={"anyOf": [{"$ref": SCHEMAS + each.__name__} for each in types]})


def json_body[Q: Struct](schema: type[Q], max_bytes: int = MAX_BODY_BYTES) -> Body[Q]:
    """Describe a JSON request body."""
    return Body(Content(JSON, schema), lambda raw: decode_body(raw, schema), max_bytes)


def json_response(document: Struct | None, status: int = 200) -> Response:
    """Build an uncacheable response. None becomes 204."""
    if document is None:
        return Response(204, NO_STORE, b"")
    return from_content(msgspec.json.encode(document), JSON, *NO_STORE, status=status)


@cache
def _outline_decoder(schema: type[Struct]) -> msgspec.json.Decoder[Any]:
    """Build a decoder that checks only the names of members and the lengths of lists, and keeps values as raw JSON."""
    members: list[tuple[str, Any, Any]] = []
    for each in fields_of(schema).values():
        annotation: Any = msgspec.Raw
        if isinstance(each.type, ListType):
            items: Any = Annotated[list[msgspec.Raw], Meta(max_length=each.type.max_length)]
            # The second pass checks a value of another type. Floats fail here, because some convert slowly.
            annotation = items | dict[str, msgspec.Raw] | str | int | bool | None
        members.append((each.name, annotation, msgspec.field(name=each.json_name, default=UNSET)))
    is_closed = schema.__struct_config__.forbid_unknown_fields
    return msgspec.json.Decoder(msgspec.defstruct("Outline", members, forbid_unknown_fields=is_closed))


def decode_body[B](raw: bytes, schema: type[B], *, name: str = "the body") -> B:
    """Decode JSON. Raises Refused with a detail that mentions `name` and never quotes the input."""
    try:
        # Give a large body a cheap first pass. Otherwise msgspec would validate every item of a list that is too long,
        # and every occurrence of a repeated member.
        if isinstance(schema, msgspec.StructMeta) and len(raw) > MAX_BODY_BYTES:
            body = decode_json(msgspec.json.encode(_outline_decoder(schema).decode(raw)), schema)
        else:
            body = decode_json(raw, schema)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error, schema, name)) from None
    except ValueError, RecursionError:
        raise Refused(Reason.REQUEST_INVALID, f"{name} {INVALID_JSON}") from None
    # A body that allows unknown members can have any number of them, which would make this check slow.
    if isinstance(body, Struct) and body.__struct_config__.forbid_unknown_fields:
        check_outer_members(raw, dict[str, msgspec.Raw])
    return cast("B", body)


def _count_colons(raw: bytes) -> int:
    """Count the colons in JSON, including escaped ones. The encoder does not escape a colon in a string."""
    has_escapes = b"\\" in raw and rb"\u003" in raw
    return raw.count(b":") + (raw.replace(rb"\\", b"").lower().count(rb"\u003a") if has_escapes else 0)


def check_outer_members(raw: bytes, outline: Any) -> None:
    """Raise Refused if a valid body repeats a member in an object that the type `outline` decodes as a dict.

    Decoding drops a repeat, and each member has a colon, so the result has fewer colons.
    """
    try:
        encoded = msgspec.json.encode(decode_json(raw, outline))
    except RecursionError:
        raise Refused(Reason.REQUEST_INVALID, f"the body {INVALID_JSON}") from None
    if _count_colons(raw) > _count_colons(encoded):
        raise Refused(Reason.REQUEST_INVALID, "the body repeats a member: give each member once")


def check_raw_data(raw: bytes, max_payload_bytes: int) -> None:
    """Raise Refused if JSON cannot fit into a payload. Decoding a megabyte of brackets would take most of a second."""
    if len(raw) > DATA_EXPANSION * max_payload_bytes:
        raise Refused(Reason.PAYLOAD_INVALID, f"data has more than {DATA_EXPANSION * max_payload_bytes} bytes")
    # Canonical JSON keeps all of these characters, even in strings, so their count is a lower bound of its size.
    if len(raw) - len(raw.translate(None, b"[]{}:,")) > max_payload_bytes:
        raise Refused(Reason.PAYLOAD_INVALID, f"data has more than {max_payload_bytes} bytes: send less data")


def check_unique_members(raw: bytes, data: dict[str, Any]) -> None:
    """Raise Refused if decoding `raw` to `data` has dropped a repeated member.

    Each member has a colon, so a dropped member lowers their number. Counting is much faster than parsing again.
    """
    colons = _count_colons(raw)
    with suppress(RecursionError):  # `canonical_json` reports this.
        if colons > len(data) and colons > msgspec.json.encode(data).count(b":"):
            raise Refused(Reason.PAYLOAD_INVALID, "data repeats a member: give each member once")


def read_headers[Q: Struct](headers: Headers, schema: type[Q]) -> Q:
    """Read the headers that `schema` names. Raises Refused if one is invalid or repeated."""
    try:
        return msgspec.convert(_single_values(schema, headers.getlist), schema)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error, schema)) from None


def _read_path(request: Request) -> dict[str, str]:
    try:
        return {name: msgspec.convert(value, PATH_TYPES.get(name, Id)) for name, value in request.path.items()}
    except msgspec.ValidationError:
        raise out_of_scope() from None


def _read_query[Q: Struct](request: Request, schema: type[Q], role: Role) -> Q:
    text = request.scope["query_string"]
    # A device may be newer than the service, and its reads have no filters, so their unknown parameters are ignored.
    is_strict = role is not Role.DEVICE or request.scope["method"] == "POST"
    return _parse_query(text, schema, is_strict=is_strict) if text else _empty_query(schema)


@cache
def _empty_query[Q: Struct](schema: type[Q]) -> Q:
    return _parse_query(b"", schema, is_strict=False)


def _parse_query[Q: Struct](text: bytes, schema: type[Q], *, is_strict: bool) -> Q:
    if text.count(b"&") >= MAX_PARAMETERS:
        raise Refused(Reason.REQUEST_INVALID, f"the query has more than {MAX_PARAMETERS} parameters: send fewer")
    parameters = QueryParams(text)
    # Ignoring a misspelled or misplaced filter would widen a result or a bulk change.
    if is_strict and (unknown := parameters.keys() - {*schema.__struct_encode_fields__, "nonce", TENANT_PARAMETER}):
        named = f" {min(unknown)!r}" if QUOTED_PARAMETER.fullmatch(min(unknown)) else ""
        valid = ", ".join(schema.__struct_encode_fields__) or "none"
        raise Refused(Reason.REQUEST_INVALID, f"Unknown query parameter{named}. This request takes: {valid}.")
    values = _single_values(schema, parameters.getlist)
    if "" in values.values():  # An empty optional parameter counts as absent, unless its type is an integer.
        fields = fields_of(schema).values()
        optional = {each.json_name for each in fields if each.default is None and not isinstance(each.type, IntType)}
        values = {name: value for name, value in values.items() if value or name not in optional}
    try:
        query = msgspec.convert(values, schema, strict=False)
    except msgspec.ValidationError as error:
        raise Refused(Reason.REQUEST_INVALID, broken_rule(error, schema)) from None
    for name, attribute in zip(schema.__struct_encode_fields__, schema.__struct_fields__, strict=True):
        # msgspec also accepts 1.0 and 1e0 as integers, and "null" as None.
        if type(getattr(query, attribute)) in (int, type(None)) and not values.get(name, "0").isdecimal():
            raise Refused(Reason.REQUEST_INVALID, f"{name}: expected a whole number")
    return query


def _single_values(schema: type[Struct], get_all: Callable[[str], list[str]]) -> dict[str, str]:
    values: dict[str, str] = {}
    for name in schema.__struct_encode_fields__:
        for value in get_all(name):
            if name in values:
                raise Refused(Reason.REQUEST_INVALID, f"{name} is repeated; send it only once")
            values[name] = value
    return values


_TENANT_HELP: Final = (
    "Refuse the request unless the credential is for this tenant."
    f" Send both `{TENANT_HEADER}` and `{TENANT_PARAMETER}`, because a proxy may remove one."
)


class OperatorHeaders(Struct):
    """The optional headers of the admin API."""

    tenant: Annotated[Id, Meta(description=_TENANT_HELP)] | UnsetType = msgspec.field(name=TENANT_HEADER, default=UNSET)


class KeyedOperatorHeaders(OperatorHeaders):
    """The optional headers of an operation that takes an idempotency key."""

    idempotency_key: IdempotencyKey | UnsetType = msgspec.field(name="Idempotency-Key", default=UNSET)


def operation_routes(service: Service, router: Router) -> list[Route]:
    """Build the routes of all operations."""
    routes: list[Route] = []
    # OpenAPI names schemas after their types, so operations that share a request type must share its HTTP form.
    types: dict[object, type[Struct]] = {}
    for operation in load_operations():
        key = (operation.method, operation.request_type, frozenset(operation.path_fields))
        parameters = types.setdefault(key, _without_path_fields(operation))
        for path in operation.paths:
            routes.append(_route(service, router, operation, path, parameters, role=Role.OPERATOR))
            if operation.for_senders:
                public = path.replace("/v1/admin/", "/v1/")
                routes.append(_route(service, router, operation, public, parameters, role=Role.SENDER))
    return routes


def _without_path_fields(operation: Operation[Any, Any]) -> type[Struct]:
    """Derive the type of the query or the body."""
    fields = [
        # An optional member may be absent, but not null. A null is probably a bug, and would widen a bulk change.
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
    """Remove `None` from a union, also inside `Annotated`."""
    if get_origin(annotation) is Annotated:
        inner, *metadata = get_args(annotation)
        return Annotated[_without_none(inner), *metadata]
    if get_origin(annotation) in (Union, UnionType):
        members = [_without_none(each) for each in get_args(annotation) if each is not NoneType]
        return reduce(lambda union, member: union | member, members)
    return annotation


class _RawData(Struct):
    data: msgspec.Raw = msgspec.Raw()


def max_request_bytes(operation: Operation[Any, Any], max_payload_bytes: int) -> int:
    """Return the size limit of an operation's body or form, which has room for its lists of names and its `data`."""
    has_data = "data" in operation.fields
    names = sum(each.type.max_length or 0 for each in operation.fields.values() if isinstance(each.type, ListType))
    size_bytes = MAX_BODY_BYTES + names * LISTED_NAME_BYTES + (DATA_EXPANSION * max_payload_bytes if has_data else 0)
    return operation.max_body_bytes or min(size_bytes, LARGE_BODY_BYTES)


def _operation_body(operation: Operation[Any, Any], schema: type[Struct], max_payload_bytes: int) -> Body[Struct]:
    """Describe a body whose `data` is measured before it is decoded."""

    def decode(raw: bytes) -> Struct:
        if "data" not in operation.fields:
            decoded = decode_body(raw, schema)
            if raw.count(b"{") > 1:  # `decode_body` does not check nested objects.
                check_outer_members(raw, Any)
            return decoded
        check_raw_data(raw_data := bytes(decode_body(raw, _RawData).data), max_payload_bytes)
        body: Any = decode_body(raw, schema)
        check_unique_members(raw_data, body.data or {})
        return body

    return Body(Content(JSON, schema), decode, max_request_bytes(operation, max_payload_bytes))


def _route(
    service: Service, router: Router, operation: Operation[Any, Any], path: str, parameters: type[Struct], *, role: Role
) -> Route:
    query, body = (parameters, Nothing) if operation.method == "GET" else (Nothing, parameters)
    takes_key = operation.method == "POST" and "idempotency_key" in operation.fields
    # The changes of senders are safe to repeat.
    uses_nonce = operation.method == "POST" and operation.changes_state and role is Role.OPERATOR

    async def run(request: ApiRequest[Any, Any]) -> Response:
        caller = request.caller
        values = msgspec.structs.asdict(request.query) | msgspec.structs.asdict(request.body) | request.path
        if takes_key and (key := read_headers(request.headers, KeyedOperatorHeaders).idempotency_key):
            if values["idempotency_key"] not in (None, key):
                raise Refused(Reason.REQUEST_INVALID, "Idempotency-Key differs from idempotencyKey: use one value")
            values["idempotency_key"] = key
        try:
            arguments = operation.request_type(**values)
        except ValueError as error:
            raise Refused(Reason.REQUEST_INVALID, str(error)) from None
        operator = service.operator(caller.account, caller.tenant, caller.projects)
        service.charge_to(caller, operator)
        # Checking the credential at the commit locks its row, so a sender's short, concurrent calls skip the check.
        if role is Role.OPERATOR or not operation.atomic:
            operator.credential_id = caller.credential_id
        # With an idempotency key, a repeat gets the first result.
        nonce = request.headers.get("postseal-nonce", "") if uses_nonce and not values.get("idempotency_key") else ""
        response = json_response(await operation(operator, arguments, nonce), operation.status)
        # Warnings are headers because many operations respond without a body.
        name = WARNING_HEADER.lower().encode()
        warnings = [(name, each.encode("unicode_escape")) for each in sorted(operator.warnings)]
        return msgspec.structs.replace(response, headers=(*response.headers, *warnings))

    run.__doc__ = operation.description
    route = router.route(
        operation.method,
        path,
        run,
        (role,),
        {operation.status: operation.result_type} if operation.result_type else {204: None},
        query=query,
        headers=KeyedOperatorHeaders if takes_key else OperatorHeaders,
        bodies=[] if body is Nothing else [_operation_body(operation, body, service.settings.max_payload_bytes)],
        reasons=(Reason.NOT_FOUND, *operation.errors, *([Reason.CONFLICT] if uses_nonce else [])),
    )
    return replace(route, response_headers={WARNING_HEADER: "A warning to show to the operator. Can be repeated."})
