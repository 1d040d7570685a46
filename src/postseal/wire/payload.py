"""The controlplane/v1 payload, read in two stages (protocol sections 3 and 4).

Before the signature is verified, `parse_payload` provides the route and the identifiers, for use only in refusing the
envelope. Afterwards, `validate_event` checks the version and every member. The canonical form is checked once: by
`parse_payload` for a small payload, and otherwise by `check_form`, which must wait for the signature.

A valid payload is decoded once. An invalid payload is decoded again by each check, so that the first failing check
gives the reason. If a member is repeated, both stages read the last value, and the payload is refused as not canonical.
"""

import json
import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from importlib import resources
from typing import Annotated, Any, Final, Literal, cast, get_args
from uuid import UUID

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from postseal.errors import Reason, Refused, plain_rule
from postseal.wire.envelope import (
    MAX_INTEGER,
    MAX_NESTING,
    MAX_PAYLOAD_BYTES,
    canonical_json,
    encodes_plainly,
    is_too_deep,
)

PROTOCOL: Final = "controlplane/v1"
SCHEMA_VERSION: Final = 1
OUTBOX_RETRY: Final = "outbox-retry"

# Use these patterns with `fullmatch`.
ID: Final = re.compile("[a-z0-9][a-z0-9._-]{0,62}")  # tenants, projects, producers, devices and destinations
IDEMPOTENCY_KEY: Final = re.compile("[A-Za-z0-9._:-]{1,128}")
# The name of a custom kind has a dot, so it cannot collide with a built-in kind.
CUSTOM_KIND: Final = re.compile(r"(?=.{3,63}\Z)[a-z0-9][a-z0-9_-]*(?:\.[a-z0-9][a-z0-9_-]*)+")
KIND_NAME_ADVICE: Final = "a custom kind has a name like acme.reading, in lower case"
RESULT_KEY_PREFIX: Final = "result:"  # The event identity of the command follows, in hex.
RESULT_CODE: Final = re.compile("[a-z0-9_]{1,40}")
MAX_RESULT_TEXT: Final = 500
MAX_VALUE_BYTES: Final = 16 * 1024
MAX_VALUE_DEPTH: Final = 32
LATEST_MS: Final = 4_102_444_800_000  # the year 2100
SMALL_PAYLOAD_BYTES: Final = 1024  # Above this, checking the canonical form can cost far more than the signature.

_MANY_VALUES: Final = 50
_MIN_SERIES_BYTES: Final = 512  # A shorter payload is not worth a count of its values.
_OMITTED_DIGITS: Final = re.compile(rb"\.0\b|-0\.(?=0\b)|e1[6-9](?<=[0-9]{13}e1.).")
"""Matches at least as many bytes as the canonical form omits from numbers like 1.0, -0.0 and 1.2345678901234568e16."""

# The patterns need anchors, because msgspec matches anywhere in a string. `$` would allow a trailing newline.
Id = Annotated[str, Meta(pattern=rf"^{ID.pattern}\Z")]
IdempotencyKey = Annotated[str, Meta(pattern=rf"^{IDEMPOTENCY_KEY.pattern}\Z")]
Digest = Annotated[str, Meta(pattern=r"^sha256:[0-9a-f]{64}\Z")]
Sequence = Annotated[int, Meta(ge=1, le=MAX_INTEGER)]
TimeMs = Annotated[int, Meta(ge=0, le=LATEST_MS)]
Revision = Annotated[int, Meta(ge=1, le=2**31 - 1)]


@dataclass(frozen=True, slots=True)
class Kind:
    """A custom kind. `fault` returns how data violates `schema`, such as "$.data has no job", or None."""

    name: str
    schema: dict[str, Any]
    fault: Callable[[object], str | None]
    is_fast: bool = False  # Whether `fault` needs less than half a millisecond for any small payload.


Kinds = Mapping[str, Kind]
NO_KINDS: Final[Kinds] = {}


class Closed(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True, rename="camel"):
    """A payload object without unknown members. An optional member is omitted, never null."""


class Proposal(Closed, frozen=True, tag_field="kind", tag="proposal"):
    """A revision of a proposal. The content is sent separately and identified by its digest."""

    proposal_id: UUID
    revision: Revision
    action: Literal["create", "update", "withdraw"]
    content_digest: Digest
    content_bytes: Annotated[int, Meta(ge=0, le=2**40)]


class ProposalDecision(Closed, frozen=True, tag_field="kind", tag="proposal-decision"):
    """The decision on one revision of a proposal."""

    proposal_id: UUID
    revision: Revision
    decision: Literal["accepted", "rejected", "deferred"]
    reason_code: Literal["policy", "stale-revision", "unauthorised", "capacity", "other"] | UnsetType = UNSET


class TaskStatus(Closed, frozen=True, tag_field="kind", tag="task-status"):
    """The status of one attempt at a task, with progress in percent."""

    task_id: UUID
    attempt: Annotated[int, Meta(ge=1, le=10**6)]
    status: Literal["queued", "running", "succeeded", "failed", "cancelled"]
    progress: Annotated[int, Meta(ge=0, le=100)]
    error_code: (
        Literal["timeout", "invalid-input", "dependency-failed", "resource-exhausted", "internal"] | UnsetType
    ) = UNSET
    result_digest: Digest | UnsetType = UNSET


class Acknowledgement(Closed, frozen=True, tag_field="kind", tag="acknowledgement"):
    """The result of processing an event from the other side."""

    ack_event_id: UUID
    verdict: Literal["received", "applied", "rejected"]


class Heartbeat(Closed, frozen=True, tag_field="kind", tag="heartbeat"):
    """A liveness report with the boot id, the uptime and the number of unsent events."""

    boot_id: UUID
    uptime_ms: Annotated[int, Meta(ge=0, le=MAX_INTEGER)]
    queue_depth: Annotated[int, Meta(ge=0, le=10**7)]


class OutboxRetry(Closed, frozen=True, tag_field="kind", tag=OUTBOX_RETRY):
    """A command for the device client: queue the project's rejected events again, or only one."""

    number: Sequence | UnsetType = UNSET


class AlertNotice(Closed, frozen=True, tag_field="kind", tag="alert"):
    """The start or the end of an incident. An alert about the whole tenant has no project."""

    incident: UUID
    state: Literal["firing", "resolved"]
    alert: Id
    subject: Annotated[str, Meta(max_length=200)]
    text: Annotated[str, Meta(max_length=500)]
    at_ms: TimeMs
    project: Id | UnsetType = UNSET


class CommandResult(Closed, frozen=True, tag_field="kind", tag="command-result"):
    """A device's answer to a command: the handler's return value, or the code and text of its refusal."""

    command: UUID
    status: Literal["succeeded", "rejected"]
    value: dict[str, Any] | UnsetType = UNSET
    code: Annotated[str, Meta(pattern=rf"^{RESULT_CODE.pattern}\Z")] | UnsetType = UNSET
    text: Annotated[str, Meta(max_length=MAX_RESULT_TEXT)] | UnsetType = UNSET


def describe_excess(data: object, max_bytes: int) -> str | None:
    """Return an error message if decoded data is too large. Call this before the much slower canonical form.

    Data that passes can still be too large, because the canonical form can be longer than this estimate.
    """
    with suppress(RecursionError):  # `canonical_json` reports this.
        raw = msgspec.json.encode(data)
        if len(raw) > max_bytes and len(_OMITTED_DIGITS.sub(b"", raw)) > max_bytes:
            return f"data has more than {max_bytes} bytes: send less data"
    return None


def encode_value(value: object) -> bytes:
    """Return the canonical JSON of a result's value. Raises ValueError.

    No schema bounds a value. Without these limits, one device could exhaust the stack of every reader of the feed.
    """
    raw = canonical_json(value)
    if not raw.startswith(b"{") or len(raw) > MAX_VALUE_BYTES or _is_deeper(value, MAX_VALUE_DEPTH):
        raise ValueError(f"expected an object of at most {MAX_VALUE_BYTES} bytes and {MAX_VALUE_DEPTH} levels")
    return raw


def _is_deeper(value: object, levels: int) -> bool:
    if isinstance(value, dict):
        value = list(cast("dict[str, object]", value).values())
    if not isinstance(value, list):
        return False
    return levels == 0 or any(_is_deeper(item, levels - 1) for item in cast("list[object]", value))


Data = (
    Proposal | ProposalDecision | TaskStatus | Acknowledgement | Heartbeat | CommandResult | OutboxRetry | AlertNotice
)
BUILT_IN_KINDS: Final[frozenset[str]] = frozenset(kind.__struct_config__.tag for kind in get_args(Data))
RESERVED_KINDS: Final = (OUTBOX_RETRY, "alert", "command-result")
"""Receivers trust that these kinds come from an operator, the service or a device, so senders cannot enqueue them."""
SERVICE_KEY_PREFIX: Final = "postseal:"
"""Reserved for the service's idempotency keys. Otherwise a sender could suppress an alert by using its key first."""


def describe_reserved(kind: object, idempotency_key: str) -> str | None:
    """Return an error message if a sender must not use this kind or this key."""
    if idempotency_key.startswith(SERVICE_KEY_PREFIX):
        return f"idempotency keys that begin with `{SERVICE_KEY_PREFIX}` are reserved for the service: use another"
    return f"the kind {kind} is reserved for operators and the service: use another" if kind in RESERVED_KINDS else None


class Route(Closed, frozen=True):
    """The origin of an event. A delivery also has an `audience`, the name of its destination."""

    tenant: Id
    project: Id
    producer: Id
    audience: Id | UnsetType = UNSET


class _RouteClaim(Struct):
    tenant: str
    project: str
    producer: str


class Identifiers(Struct, frozen=True, kw_only=True, rename="camel"):
    """The identifiers of an event, each unique within its stream."""

    event_id: UUID
    idempotency_key: IdempotencyKey
    sequence: Sequence


class _Event(Closed, frozen=True):
    protocol: Literal["controlplane/v1"]
    schema_version: Literal[1]
    route: Route
    event_id: UUID
    idempotency_key: IdempotencyKey
    sequence: Sequence
    issued_at_ms: TimeMs


class Payload(_Event, frozen=True):
    """An event of a built-in kind. The constructor does not validate it; `encode_payload` does."""

    data: Data


class CustomPayload(_Event, frozen=True):
    """An event of a custom kind. The kind's schema describes `data`."""

    data: dict[str, Any]


class EncodedPayload(_Event, frozen=True):
    """An event to encode. Its names and its key are valid, and its `data`, of any kind, is canonical JSON."""

    data: msgspec.Raw


class _NamedKind(Struct):
    kind: str


class _EventIdClaim(Struct, rename="camel"):
    event_id: str


# float() accepts numbers that are too large for msgspec. They are valid JSON, so a later check must refuse them.
# It also avoids msgspec's slow numbers, and costs less than `decode_json`.
_CLAIMS = msgspec.json.Decoder(dict[str, Any], float_hook=float)
_KIND = msgspec.json.Decoder(_NamedKind)
_EVENT_ID = msgspec.json.Decoder(_EventIdClaim)
_DATA = msgspec.json.Decoder[Data](Data, float_hook=float)
_CUSTOM_DATA = msgspec.json.Decoder(dict[str, Any], float_hook=float)
_PAYLOAD = msgspec.json.Decoder(Payload, float_hook=float)
_CUSTOM_PAYLOAD = msgspec.json.Decoder(CustomPayload, float_hook=float)
# A series of ordinary numbers decodes three times as fast without float(). A long exponent still needs float().
_SERIES_PAYLOAD = msgspec.json.Decoder(CustomPayload)
_DOTTED_KIND = re.compile(rb'"kind":"[^".]*+\.')
_LONG_EXPONENT = re.compile(rb"e[-+]?[0-9]{3,}+[\s,\]}]")


@dataclass(slots=True)
class ParsedPayload:
    """A payload whose signature is not verified yet."""

    payload: bytes
    _event: Payload | CustomPayload | None
    _is_form_checked: bool = True

    def check_form(self) -> Payload | CustomPayload | None:
        """Return the event if it is valid and canonical, ignoring custom schemas. The first call can be slow."""
        if not self._is_form_checked:
            if self._event is not None and not _is_canonical(self.payload, self._event):
                self._event = None
            self._is_form_checked = True
        return self._event

    @property
    def members(self) -> dict[str, Any]:
        """The payload's members, unvalidated."""
        return _members(self.payload)

    def find_custom_kind(self) -> str | None:
        """Return the name of the kind whose schema `validate_event` needs, if any. As slow as `check_form`."""
        return event.data["kind"] if isinstance(event := self.check_form(), CustomPayload) else None

    def route(self) -> Route:
        """Return the claimed route. Raises Refused (`identity_out_of_bounds`) unless it has three strings."""
        if self._event is not None:
            return self._event.route
        try:
            claim = msgspec.convert(self.members.get("route"), _RouteClaim)
        except msgspec.ValidationError:
            detail = "route must have the strings tenant, project and producer"
            raise Refused(Reason.IDENTITY_OUT_OF_BOUNDS, detail) from None
        return Route(tenant=claim.tenant, project=claim.project, producer=claim.producer)

    def identifiers(self) -> Identifiers:
        """Return the claimed identifiers. Raises Refused (`identity_out_of_bounds`) if any is missing or invalid."""
        if (event := self._event) is not None:
            return Identifiers(event_id=event.event_id, idempotency_key=event.idempotency_key, sequence=event.sequence)
        members = self.members
        try:
            identifiers = msgspec.convert(members, Identifiers)
        except msgspec.ValidationError as error:
            raise Refused(Reason.IDENTITY_OUT_OF_BOUNDS, _describe_error(error)) from None
        # msgspec also accepts a UUID in upper case or without hyphens.
        if str(identifiers.event_id) != members["eventId"]:
            raise Refused(Reason.IDENTITY_OUT_OF_BOUNDS, "eventId must be a lower-case UUID")
        return identifiers


def parse_payload(payload: bytes) -> ParsedPayload:
    """Read an unverified payload. Raises Refused (`envelope_malformed`) unless it is a JSON object."""
    _limit_nesting(payload)
    try:
        event = _decode(payload)
        if len(payload) <= SMALL_PAYLOAD_BYTES:
            if _is_canonical(payload, event):
                return ParsedPayload(payload, event)
        # Check a large payload's canonical form after its signature. `identifiers` only needs a canonical event id.
        elif _EVENT_ID.decode(payload).event_id == str(event.event_id):
            return ParsedPayload(payload, event, _is_form_checked=False)
    except ValueError, RecursionError:
        pass
    _members(payload)
    return ParsedPayload(payload, None)


def validate_event(parsed: ParsedPayload, kinds: Kinds = NO_KINDS) -> Payload | CustomPayload:
    """Validate a device's event. Raises Refused (`schema_version_unsupported`, `payload_invalid`, `kind_unknown`)."""
    opened = parsed.check_form() or _open(parsed.payload, kinds)
    if opened.route.audience is not UNSET:
        raise Refused(Reason.PAYLOAD_INVALID, "route.audience is allowed only in deliveries")
    _require_schema(opened, kinds, if_unknown=Reason.KIND_UNKNOWN)
    return opened


def open_delivery(payload: bytes, kinds: Kinds = NO_KINDS) -> Payload | CustomPayload:
    """Read and validate a delivery, which must have `route.audience`. Raises Refused."""
    _limit_nesting(payload)
    opened = _open(payload, kinds)
    if opened.route.audience is UNSET:
        raise Refused(Reason.PAYLOAD_INVALID, "route.audience is missing")
    return opened


def encode_payload(
    payload: _Event | dict[str, Any], kinds: Kinds = NO_KINDS, max_bytes: int = MAX_PAYLOAD_BYTES
) -> bytes:
    """Return the canonical bytes to sign. Raises ValueError if the payload is invalid or exceeds `max_bytes`."""
    raw = _encode(payload)
    if len(raw) > max_bytes:
        raise ValueError(f"the payload has {len(raw)} bytes, more than {max_bytes}")
    if isinstance(payload, EncodedPayload) and _is_plainly_valid(payload, kinds):
        return raw
    try:
        _open(raw, kinds, has_canonical_data=isinstance(payload, EncodedPayload))
    except Refused as refused:
        raise ValueError(refused.detail) from None
    return raw


def _is_plainly_valid(event: EncodedPayload, kinds: Kinds) -> bool:
    """Check only what EncodedPayload does not guarantee, three times as fast as `_open`. False proves nothing."""
    if event.sequence > MAX_INTEGER or not 0 <= event.issued_at_ms <= LATEST_MS:
        return False
    try:
        name = _KIND.decode(event.data).kind
        if name in BUILT_IN_KINDS:  # Encode again, because the decoder also accepts non-canonical UUIDs.
            _check_result(data := _DATA.decode(event.data))
            return canonical_json(data) == bytes(event.data)
        return name in kinds and kinds[name].fault(_CUSTOM_DATA.decode(event.data)) is None
    except ValueError, RecursionError:
        return False


def _limit_nesting(payload: bytes) -> None:
    if is_too_deep(payload):
        raise Refused(Reason.ENVELOPE_MALFORMED, f"the payload is nested deeper than {MAX_NESTING} levels")


def _members(payload: bytes) -> dict[str, Any]:
    try:
        return _CLAIMS.decode(payload)
    except ValueError, RecursionError:
        # No chained cause, here and below: msgspec's messages may quote the payload.
        raise Refused(Reason.ENVELOPE_MALFORMED, "the payload is not a JSON object with valid Unicode") from None


def _open(payload: bytes, kinds: Kinds, *, has_canonical_data: bool = False) -> Payload | CustomPayload:
    try:
        opened = _decode(payload)
    except (ValueError, RecursionError) as error:
        raise _refusal(payload, _describe_error(error)) from None
    if not ((has_canonical_data and isinstance(opened, CustomPayload)) or _is_canonical(payload, opened)):
        form = "RFC 8785 canonical form with ASCII member names, and UUIDs in lower case with hyphens"
        raise Refused(Reason.PAYLOAD_INVALID, f"the payload is not in {form}")
    _require_schema(opened, kinds, if_unknown=Reason.PAYLOAD_INVALID)
    return opened


def _encode(event: _Event | dict[str, Any]) -> bytes:
    if isinstance(event, CustomPayload):  # `canonical_json` does not look inside a Struct.
        event = msgspec.structs.replace(event, data=msgspec.Raw(canonical_json(event.data)))
    elif isinstance(event, Payload) and isinstance(event.data, CommandResult):
        event = msgspec.structs.replace(event, data=msgspec.Raw(canonical_json(msgspec.to_builtins(event.data))))
    return canonical_json(event)


def _is_canonical(payload: bytes, event: Payload | CustomPayload) -> bool:
    # `encodes_plainly` takes time per byte and `_encode` per value, so the former is faster only with many values.
    has_many_values = isinstance(event, CustomPayload) and _has_many_values(payload)
    try:
        return (has_many_values and encodes_plainly(payload, event)) or _encode(event) == payload
    except ValueError, RecursionError:
        return False


def _decode(payload: bytes) -> Payload | CustomPayload:
    # For a simple payload, a failed attempt with the built-in kinds would double the cost. The dotted kind may be
    # inside a result's value, which must not reach the decoder for series, because that decoder has other errors.
    is_simple = len(payload) <= SMALL_PAYLOAD_BYTES and not _has_many_values(payload)
    if is_simple and _DOTTED_KIND.search(payload) and (custom := _decode_custom(payload)):
        return custom
    try:
        event = _PAYLOAD.decode(payload)
    except msgspec.ValidationError:
        if custom := _decode_custom(payload):
            return custom
        raise
    _check_result(event.data)
    return event


def _decode_custom(payload: bytes) -> CustomPayload | None:
    """Return None unless the kind may be a custom one. Raises like msgspec."""
    is_series = _has_many_values(payload) and not _LONG_EXPONENT.search(payload.lower())
    event = (_SERIES_PAYLOAD if is_series else _CUSTOM_PAYLOAD).decode(payload)
    kind = event.data.get("kind")
    return event if isinstance(kind, str) and kind not in BUILT_IN_KINDS and ID.fullmatch(kind) else None


def _has_many_values(payload: bytes) -> bool:
    return len(payload) > _MIN_SERIES_BYTES and payload.count(b",") > _MANY_VALUES


def _check_result(data: Data) -> None:
    """Check a result's value, and raise like msgspec. A `__post_init__` would run again for each repeated `data`."""
    if not isinstance(data, CommandResult) or data.value is UNSET:
        return
    if describe_excess(data.value, MAX_VALUE_BYTES):
        raise ValueError(f"expected a value of at most {MAX_VALUE_BYTES} bytes - at `$.data`")
    try:
        encode_value(data.value)
    except ValueError as error:
        rule = str(error) if str(error).startswith("expected ") else f"expected a canonical value, but {error}"
        raise ValueError(f"{rule} - at `$.data`") from None


def _require_schema(opened: Payload | CustomPayload, kinds: Kinds, *, if_unknown: Reason) -> None:
    if not isinstance(opened, CustomPayload):
        return
    name = opened.data["kind"]
    if (kind := kinds.get(name)) is None:
        is_custom = CUSTOM_KIND.fullmatch(name)
        fix = "add it with `postseal kind put`" if is_custom else KIND_NAME_ADVICE
        raise Refused(if_unknown, f"$.data.kind is not a known kind: {fix}")
    if fault := kind.fault(opened.data):
        raise Refused(Reason.PAYLOAD_INVALID, fault)


def _refusal(payload: bytes, detail: str) -> Refused:
    """Choose the reason for an invalid payload. An unsupported version takes precedence."""
    members = _members(payload)
    version = members.get("schemaVersion")
    # True and 1.0 equal 1 in Python but not in JSON.
    if members.get("protocol") != PROTOCOL or type(version) is not int or version != SCHEMA_VERSION:
        detail = f"protocol and schemaVersion are not {PROTOCOL} and {SCHEMA_VERSION}"
        return Refused(Reason.SCHEMA_VERSION_UNSUPPORTED, detail)
    return Refused(Reason.PAYLOAD_INVALID, detail)


def _describe_error(error: Exception) -> str:
    """Describe a decoding error without quoting values or unknown member names."""
    location, text = _error_path(error), str(error)
    if location == "$.data.kind":
        return f"{location} is not a known kind: {KIND_NAME_ADVICE}"
    if text.startswith("Object contains unknown field "):
        return f"{location} has an unknown member"
    if absent := re.match(r"Object missing required field `([A-Za-z]+)`", text):
        return f"{location} has no {absent[1]}"
    if text.startswith("Invalid enum value "):
        return f"{location} is not one of the allowed values"
    if text.startswith("Invalid UUID"):
        return f"{location} is invalid: expected a UUID"
    # These messages give the rule and the type of the value, never the value.
    rule = plain_rule(text)
    suffix = f": {rule}" if rule.startswith("expected ") else ""
    return f"{location} is invalid{suffix}"


def _error_path(error: Exception) -> str:
    """Return the path of a msgspec error, such as `$.data.progress`."""
    found = re.search(r" - at `(\$[A-Za-z.]+)`\Z", str(error))
    return found[1] if found else "the payload"


def envelope_schema() -> bytes:
    """Return the schema of the outer envelope as UTF-8 JSON."""
    return read_schema("envelope.v1.schema.json")


def payload_schema(kinds: Kinds = NO_KINDS) -> bytes:
    """Return the payload schema as UTF-8 JSON. Each custom kind gets an `$id`, which keeps its references local."""
    published = read_schema("payload.v1.schema.json")
    if not kinds:
        return published
    schema = json.loads(published)
    for name, kind in kinds.items():
        identifier = f"urn:postseal:schema:kind:{name}"
        resource = {keyword: value for keyword, value in kind.schema.items() if keyword != "$schema"}
        schema["$defs"][name] = resource | {"$id": identifier}
        schema["$defs"]["data"]["oneOf"].append({"$ref": identifier})
    return json.dumps(schema, ensure_ascii=False, indent=2).encode()


def read_schema(name: str) -> bytes:
    """Return a schema file that ships with the package."""
    return resources.files("postseal.wire").joinpath("schemas", name).read_bytes()
