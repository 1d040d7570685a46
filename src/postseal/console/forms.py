"""A form for every operation, derived from its request type. All changes that the console makes pass through here."""

import hashlib
import re
import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final

import msgspec
from msgspec import inspect

from postseal.console.visit import NONE, Page, Visit, names_tenant, operations
from postseal.delivery.sweep import sweep_now
from postseal.errors import PARTLY_DONE, AdminError, Reason, Refused, Unavailable
from postseal.http.routing import check_outer_members, check_raw_data, max_request_bytes
from postseal.registry.fields import Field, Request, SecretResult, broken_rule, fields_of, parse_time
from postseal.registry.kinds import list_kinds
from postseal.registry.operation import (
    DEFAULT_LIMIT,
    AnyOperation,
    Document,
    Repeated,
    Table,
    View,
    check_data_size,
    document_of,
    render,
)
from postseal.wire.envelope import decode_json

DESTRUCTIVE: Final = {
    "cancel",
    "delete",
    "dismiss",
    "raise-floor",
    "release",
    "remove",
    "retire",
    "revoke",
    "skip",
    "--once",
}
"""The commands whose buttons are red."""
BUTTONS: Final = {
    "--once": "sweep",
    "raise-floor": "close gaps",
    "cancel": "confirm",
    "silence": "confirm",
    "webhook": "confirm",
}
"""The submit buttons that are not named after their command."""
INITIAL: Final = "initial_"
"""The query parameter `days` makes the field `days` read-only. `initial_days` only sets its initial value."""
CURSORS: Final = {"after", "before", "limit"}
CONFIRMED: Final = re.compile(r"(?P<digest>[0-9a-f]{64})_(?P<count>[0-9]{0,18})_(?P<seen_ms>[0-9]{0,18})")

_fields_of = cache(fields_of)


def control_of(field: Field) -> str:
    """Choose the kind of input for a field."""
    match field.type:
        case inspect.BoolType():
            return "select" if field.default is None else "checkbox"  # A checkbox cannot leave a setting unchanged.
        case inspect.LiteralType() | inspect.EnumType():
            return "select"
        case inspect.IntType() | inspect.FloatType():
            return "datetime-local" if field.name.endswith("_ms") else "number"
        case inspect.StrType():
            return "textarea" if field.metavar == "FILE" else "text"
        case inspect.ListType(item_type=inspect.StrType()):
            return "list"
        case _:
            return "json"


def _parse_number(text: str) -> int | str:
    if text.lower() == "null":  # msgspec would treat it as an empty field, although it looks like "no limit".
        raise ValueError("expected a number")
    return int(text) if text.isdecimal() else text  # A position can also be a word, such as `now`.


def _parse_json(text: str) -> Any:
    try:
        check_outer_members(text.encode(), Any)
        return decode_json(text)
    except Refused as refused:
        raise ValueError(refused.detail.replace("the body", "the text")) from None
    except msgspec.ValidationError:
        raise ValueError("a number is out of range: use a smaller one, or a string") from None
    except ValueError, RecursionError:
        raise ValueError('expected valid JSON, such as {"job": 5}') from None


# `Field.parse` must not be used here. It is made for the command line, and may read the file that the text names.
_PARSERS: Final[dict[str, Callable[[str], Any]]] = {
    "datetime-local": parse_time,
    "number": _parse_number,
    "list": lambda text: text.replace(",", " ").split(),
    "json": _parse_json,
}


def read_request[In: Request](request_type: type[In], texts: Mapping[str, str]) -> In:
    """Build a request from the values of a form or a query. An empty value is no value. Raises `request_invalid`."""
    values: dict[str, Any] = {}
    for name, field in _fields_of(request_type).items():
        if text := texts.get(name, "").strip():
            try:
                values[field.json_name] = _PARSERS.get(control_of(field), str)(text)
            except ValueError as error:
                raise AdminError(Reason.REQUEST_INVALID, f"{name}: {error}") from None
            # msgspec validates every item before it checks a list's length.
            limit = field.type.max_length if isinstance(field.type, inspect.ListType) else None
            if limit and control_of(field) == "list" and len(values[field.json_name]) > limit:
                raise AdminError(Reason.REQUEST_INVALID, f"{name}: expected at most {limit} items")
        elif field.null_option:
            values[field.json_name] = None
    try:
        return msgspec.convert(values, request_type, strict=False)
    except msgspec.ValidationError as error:
        raise AdminError(Reason.REQUEST_INVALID, broken_rule(error, request_type, "the form")) from None


@dataclass(frozen=True, slots=True)
class Input:
    """A field with its current text. A fixed input is read-only: it names the object that the form acts on."""

    field: Field
    control: str
    text: str
    is_fixed: bool
    is_folded: bool
    """Whether it is under "More options". A form that asks for confirmation puts its empty optional inputs there."""

    @property
    def choices(self) -> list[Any]:
        """The options of a select."""
        match self.field.type:
            case inspect.EnumType(cls=enum):
                return [each.value for each in enum]
            case inspect.LiteralType(values=values):
                return list(values)
            case _:
                return ["true", "false"]


async def list_page(visit: Visit, _: Request) -> Page:
    """List the operations that the session may run, by command group."""
    groups: dict[str, dict[str, AnyOperation]] = {}
    for name, operation in operations().items():
        if visit.may_run(name) and not visit.lacks_tenant(operation):
            groups.setdefault(operation.command.split()[0], {})[name] = operation
    return Page("operations.html", groups=groups)


class OperationName(Request):
    """A key of `operations()`."""

    operation: str


def find_operation(visit: Visit, name: str) -> AnyOperation:
    """Return an operation that the session may try. Raises Refused."""
    operation = operations().get(name)
    if operation is None:
        raise Refused(Reason.NOT_FOUND, "there is no such operation")
    if not visit.may_run(name):
        raise Refused(Reason.ROLE_FORBIDDEN, "this session may not run the operation: sign in with more rights")
    visit.require_tenant(operation)
    return operation


async def form_page(visit: Visit, name: OperationName) -> Page:
    """Show an operation's form, or run it.

    A write needs a POST. If the operation asks for confirmation, the POST must include the confirmed values' digest.
    """
    operation = find_operation(visit, name.operation)
    _check_size(operation, visit.form or {}, visit.service.settings.max_payload_bytes)
    if names_tenant(operation) or operation is sweep_now:
        visit = replace(visit, tenant=NONE, project=NONE)

    is_read, is_submitted = operation.method == "GET", visit.form is not None
    project = {} if visit.project == NONE else {"project": visit.project}
    query = {name.removeprefix(INITIAL): text for name, text in visit.query.items()}
    texts = {"projects": project.get("project", ""), **project, **query, **(visit.form or {})}
    if is_read:
        texts["limit"] = str(DEFAULT_LIMIT)  # Rendering a longer table would hold up the process.
    fields = [field for field in operation.fields.values() if not (is_read and field.name in CURSORS)]
    inputs = [_input(visit, operation, field, texts.get(field.name, "")) for field in fields]
    verb = operation.command.split()[1]
    tenant = None if names_tenant(operation) else visit.operator.tenant_filter or "All tenants"
    form = {
        "operation": operation,
        "tenant": tenant,
        "inputs": inputs,
        "nonce": secrets.token_hex(16),  # Distinguishes a new submission from a repeated one.
        "button": BUTTONS.get(verb, verb),
        "is_destructive": verb in DESTRUCTIVE,
        "kinds": await _suggest_kinds(visit) if {"kind", "data"} <= operation.fields.keys() else [],
    }
    try:
        request = read_request(operation.request_type, texts)
        check_data_size(request, visit.service.settings)
        request = operation.validate(request)
    except AdminError as error:
        if is_submitted or (is_read and visit.query):
            return Page("form.html", error.reason, **form, error=str(error))
        return Page("form.html", **form)

    arguments = {"tenant": visit.operator.tenant_filter} | document_of(request)
    try:
        request, question = await _read_answer(visit, operation, request, arguments)
        if question or not (is_read or is_submitted):
            return Page("form.html", **form, **question)
        nonce = "" if is_read else msgspec.json.encode(visit.form).decode()
        if nonce and "idempotency_key" in operation.fields:  # Unlike a nonce, a key lets a repeat finish a failed send.
            key = arguments.get("idempotencyKey") or hashlib.sha256(nonce.encode()).hexdigest()[:32]
            request, nonce = msgspec.structs.replace(request, idempotency_key=key), ""
            form["nonce"] = texts.get("nonce", "")  # A refusal may follow a lost success, so the key must stay.
        result = _shown_part(operation, await visit.run(operation, request, nonce))
    except Repeated:
        raise  # Show no new form, because one more click would run the change again.
    except Refused as error:
        return Page("form.html", error.reason, **form, error=error.detail)
    except Unavailable as error:
        if error.is_fenced or PARTLY_DONE not in error.notes:
            raise
        # The operation has used the old nonce, so only a new form can complete the change.
        form["confirmed"] = texts.get("confirmed", "")  # A new confirmation would also cover later rows.
        return Page("form.html", Reason.UNAVAILABLE, **form, error=error.with_notes(str(error)), cause=error)

    view = render(operation.show, arguments | result) if operation.show else _default_view(operation, result)
    failure = operation.failure(arguments | result) if operation.failure else None
    has_secret = issubclass(operation.result_type or object, SecretResult)
    return Page("form.html", **form, view=view, has_secret=has_secret, error=failure, next=result.get("next"))


async def _read_answer(
    visit: Visit, operation: AnyOperation, request: Request, arguments: Document
) -> tuple[Request, Document]:
    """Return the request as far as it is confirmed, and the form's variables for a question that is still open.

    The form returns the request's digest in `confirmed`, with the count and the time of the question's preview.
    """
    if not operation.confirm:
        return request, {}
    digest = hashlib.sha256(msgspec.json.encode(request)).hexdigest()
    answer = CONFIRMED.fullmatch((visit.form or {}).get("confirmed", ""))
    answer = answer if answer and answer["digest"] == digest else None
    seen_ms = int(answer["seen_ms"] or 0) if answer else 0
    if seen_ms and "until_ms" in operation.fields:
        request = operation.validate(msgspec.structs.replace(request, until_ms=seen_ms))
    if answer and not answer["count"]:
        return request, {}

    read = operation.preview
    preview = document_of(await visit.run(read, read.request_from(request)) if read else None)
    confirmed = int(answer["count"]) if answer else None
    question, count = operation.ask(arguments | preview, confirmed, seen_ms, is_local=visit.operator.is_local)
    if not question:
        return request, {}
    if count == 0:
        return request, {"question": "Nothing matches these filters."}
    shown_ms = preview.get("untilMs") or preview.get("newestAtMs")
    return request, {"question": question, "confirmed": f"{digest}_{count or ''}_{shown_ms or ''}"}


def _check_size(operation: AnyOperation, form: Mapping[str, str], max_payload_bytes: int) -> None:
    """Apply the limits of the admin API before anything is parsed. Raises Refused."""
    max_bytes = max_request_bytes(operation, max_payload_bytes)
    if sum(len(text.encode()) for text in form.values()) > max_bytes:
        raise Refused(Reason.BODY_TOO_LARGE, f"the form has more than {max_bytes} bytes: send less data")
    check_raw_data(form.get("data", "").encode(), max_payload_bytes)


def _input(visit: Visit, operation: AnyOperation, field: Field, text: str) -> Input:
    is_this_project = field.name == "project" and visit.project != NONE and (field.is_required or bool(visit.query))
    is_fixed = operation.method == "POST" and bool(text) and (is_this_project or field.name in visit.query)
    is_folded = bool(operation.confirm) and not (text or is_fixed or field.is_required)
    return Input(field, control_of(field), text, is_fixed, is_folded)


async def _suggest_kinds(visit: Visit) -> list[str]:
    return [each.kind for each in (await visit.run(list_kinds, Request())).items]


def _shown_part(operation: AnyOperation, result: Any) -> Document:
    """Like `document_of`, but decode only the columns of a table. Its other fields can be large payloads."""
    if not operation.columns:
        return document_of(result)
    rows = msgspec.json.decode(msgspec.json.encode(result.items), type=list[dict[str, msgspec.Raw]])
    items = [{name: row.get(name) for name in operation.columns} for row in rows]
    return document_of(msgspec.structs.replace(result, items=items))


def _default_view(operation: AnyOperation, result: Document) -> View:
    if "items" not in result:
        return result or "done"
    return Table(result["items"], operation.columns or list(result["items"][0] if result["items"] else ()))
