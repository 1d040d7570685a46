"""The payload: the order of its checks, the bounds of every member, and the canonical form."""

import json
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import Mock
from uuid import UUID, uuid4

import msgspec
import pytest
from wire_samples import DIGEST, UUID_TEXT, OtherValidator, canonical, open_payload, sample

from postseal.errors import Reason, Refused
from postseal.wire.payload import (
    MAX_VALUE_BYTES,
    SMALL_PAYLOAD_BYTES,
    CommandResult,
    Heartbeat,
    Route,
    encode_payload,
    open_delivery,
    parse_payload,
    payload_schema,
    validate_event,
)

TYPE_CONFUSIONS: tuple[Any, ...] = (..., None, True, 1.0, 0, -1, "", "1", [], {}, [1], {"a": 1})


def reason_of(read: Callable[[], object]) -> Reason | None:
    """Return the reason with which `read` refuses, or None; no refusal shows a parser's message."""
    try:
        read()
    except Refused as error:
        refused = error
    else:
        return None
    assert refused.__suppress_context__ or refused.__context__ is None
    return refused.reason


def changed(path: str, value: object, kind: str = "") -> dict[str, Any]:
    """Return a valid payload with one member, named by its dotted path, replaced. The value ... removes it."""
    payload = sample() | ({"data": DATA[kind] | {"kind": kind}} if kind else {})
    parent, _, name = path.rpartition(".")
    place = payload[parent] if parent else payload
    place[name] = value
    if value is ...:
        del place[name]
    return payload


# -- claims, read before signature verification


NO_OBJECT = [b"", b"x", b"null", b"1", b'"text"', b"[]", b"[{}]", b'{"a":1', b"{}{}", b'{"a":\xff}', b'{"a":"\xff"}']


@pytest.mark.parametrize("payload", [*NO_OBJECT, b"[" * 4096, b'{"a":' + b"[" * 4000, b'{"a":"\\ud800"}', b'{"a":NaN}'])
def test_2a_a_non_object_is_envelope_malformed(payload: bytes):
    assert reason_of(lambda: parse_payload(payload)) is Reason.ENVELOPE_MALFORMED
    assert reason_of(lambda: open_payload(payload)) is Reason.ENVELOPE_MALFORMED


@pytest.mark.parametrize("number", [b"1e999", b"-1e999", b"1" * 4000, b"1.5", b"0.1e-400"])
def test_2a_huge_numbers_are_valid_json(number: bytes):
    """Later steps reject them, each with its own reason."""
    payload = canonical(sample()).replace(b'"sequence":1', b'"sequence":' + number)
    assert reason_of(lambda: parse_payload(payload).identifiers()) is Reason.IDENTITY_OUT_OF_BOUNDS
    assert reason_of(lambda: open_payload(payload)) is Reason.PAYLOAD_INVALID


@pytest.mark.parametrize("name", ["tenant", "project", "producer"])
@pytest.mark.parametrize("value", [..., None, True, 1, 1.0, [], {}])
def test_2b_a_non_string_route_member_is_out_of_bounds(name: str, value: object):
    claims = parse_payload(json.dumps(changed(f"route.{name}", value)).encode())
    assert reason_of(claims.route) is Reason.IDENTITY_OUT_OF_BOUNDS


@pytest.mark.parametrize("payload", [changed("route", value) for value in TYPE_CONFUSIONS])
def test_2b_a_missing_or_non_object_route_is_out_of_bounds(payload: dict[str, Any]):
    claims = parse_payload(json.dumps(payload).encode())
    assert reason_of(claims.route) is Reason.IDENTITY_OUT_OF_BOUNDS


@pytest.mark.parametrize(("value", "rule"), [(0, "expected a whole number >= 1"), ("s3cret", "expected a whole")])
def test_an_invalid_sequence_names_the_rule_but_not_the_value(value: object, rule: str):
    with pytest.raises(Refused, match=f"sequence is invalid: {rule}") as caught:
        parse_payload(canonical(changed("sequence", value))).identifiers()
    assert "s3cret" not in caught.value.detail


def test_2b_any_strings_are_a_route():
    """Strings of any form, and further members, pass here: they match no caller, and step 4 is strict."""
    payload = changed("route", {"tenant": "", "project": "A\n", "producer": "\u00e9", "audience": 1, "x": None})
    route = parse_payload(json.dumps(payload).encode()).route()
    assert route == Route(tenant="", project="A\n", producer="\u00e9")


def test_2d_identities_are_parsed_into_types():
    identifiers = parse_payload(canonical(sample())).identifiers()
    assert identifiers.event_id == UUID(UUID_TEXT)
    assert identifiers.idempotency_key == "heartbeat:1"
    assert identifiers.sequence == 1


BAD_IDENTITIES: list[tuple[str, object]] = [
    *(("eventId", value) for value in TYPE_CONFUSIONS),
    ("eventId", UUID_TEXT.upper()),
    ("eventId", UUID_TEXT.replace("-", "")),
    ("eventId", "{" + UUID_TEXT + "}"),
    ("eventId", "urn:uuid:" + UUID_TEXT),
    ("eventId", UUID_TEXT + "\n"),
    ("eventId", UUID_TEXT[:-1]),
    *(("idempotencyKey", value) for value in TYPE_CONFUSIONS if value != "1"),
    ("idempotencyKey", "a" * 129),
    ("idempotencyKey", "a" * 8 + "\n"),
    ("idempotencyKey", "a" * 8 + " "),
    ("idempotencyKey", "a" * 8 + "/"),
    ("idempotencyKey", "\u00e9" * 8),
    *(("sequence", value) for value in TYPE_CONFUSIONS),
    ("sequence", 2**53),
    ("sequence", 2**64),
    ("sequence", 1.5),
]


@pytest.mark.parametrize(("name", "value"), BAD_IDENTITIES)
def test_2d_invalid_identifiers_are_out_of_bounds(name: str, value: object):
    raw = json.dumps(changed(name, value), sort_keys=True, separators=(",", ":")).encode()
    claims = parse_payload(raw)
    assert reason_of(claims.route) is None
    assert reason_of(claims.identifiers) is Reason.IDENTITY_OUT_OF_BOUNDS
    assert reason_of(lambda: open_payload(raw)) is Reason.PAYLOAD_INVALID


def test_large_payload_is_refused_at_the_same_steps():
    """Its canonical form is checked late, and a decoder accepts other spellings of a UUID."""
    payload = sample() | {"data": {"kind": "acme.note", "text": "x" * SMALL_PAYLOAD_BYTES}}
    misspelled = canonical(payload | {"eventId": payload["eventId"].replace("-", "")})
    assert reason_of(parse_payload(misspelled).identifiers) is Reason.IDENTITY_OUT_OF_BOUNDS
    assert reason_of(lambda: open_payload(canonical(payload))) is Reason.KIND_UNKNOWN
    spaced = b" " + canonical(payload)
    assert reason_of(parse_payload(spaced).identifiers) is None
    assert reason_of(lambda: open_payload(spaced)) is Reason.PAYLOAD_INVALID


def test_claims_ignore_everything_else():
    """Protocol, data and canonical form are checked in step 4, after the signature."""
    payload = {**sample(), "protocol": "other", "schemaVersion": 2, "data": 1.5, "extra": None, "issuedAtMs": -1}
    claims = parse_payload(b" " + json.dumps(payload).encode())
    assert reason_of(claims.route) is None
    assert reason_of(claims.identifiers) is None


# -- step 4


@pytest.mark.parametrize("value", [..., "controlplane/v2", "ControlPlane/v1", "controlplane/v1\n", "", None, 1, [], {}])
def test_4_another_protocol_is_unsupported(value: object):
    payload = {**changed("protocol", value), "extra": 1.0}
    assert reason_of(lambda: open_payload(canonical(payload))) is Reason.SCHEMA_VERSION_UNSUPPORTED


@pytest.mark.parametrize("value", [..., 0, 2, -1, 1.0, True, "1", None, [], {}, 2**70])
def test_4_another_schema_version_is_unsupported(value: object):
    """Neither true nor 1.0 counts as 1."""
    payload = {**changed("schemaVersion", value), "data": None}
    assert reason_of(lambda: open_payload(canonical(payload))) is Reason.SCHEMA_VERSION_UNSUPPORTED


PROPOSAL = {"proposalId": UUID_TEXT, "revision": 1}
TASK = {"taskId": UUID_TEXT, "attempt": 1, "progress": 0}
DATA: dict[str, dict[str, object]] = {
    "proposal": PROPOSAL | {"action": "create", "contentDigest": DIGEST, "contentBytes": 0},
    "proposal-decision": PROPOSAL | {"decision": "rejected", "reasonCode": "policy"},
    "task-status": TASK | {"status": "failed", "errorCode": "timeout", "resultDigest": DIGEST},
    "acknowledgement": {"ackEventId": UUID_TEXT, "verdict": "applied"},
    "heartbeat": {"bootId": UUID_TEXT, "uptimeMs": 0, "queueDepth": 0},
}


def opens(payload: dict[str, Any]) -> bool:
    """Whether `open_payload` takes it; every refusal here is `payload_invalid`."""
    reason = reason_of(lambda: open_payload(canonical(payload)))
    assert reason in {None, Reason.PAYLOAD_INVALID}
    return reason is None


SCHEMA = json.loads(payload_schema())
VALIDATOR = OtherValidator(SCHEMA)
# Omits integral floats: JSON Schema treats 1.0 as 1, and only the canonical form check rejects it.
OTHER_VALUES: list[object] = [
    None, True, False, 0, 1, -1, 7, 100, 101, 10**6, 10**6 + 1, 10**7, 10**7 + 1, 2**31 - 1, 2**31, 2**40,
    2**40 + 1, 2**53 - 1, 2**53, 4_102_444_800_000, 4_102_444_800_001, 1.5, "", "a", "A", "a\n", "a" * 8,
    "a" * 8 + "\n", "a" * 63, "a" * 64, "a" * 128, "a" * 129, "-a", "\u00e9", UUID_TEXT, UUID_TEXT.upper(),
    UUID_TEXT + "\n", UUID_TEXT.replace("-", ""), DIGEST, DIGEST.upper(), DIGEST + "\n", "failed", "rejected",
    "heartbeat", "proposal", "controlplane/v1", [], {}, ["a"], {"kind": "heartbeat"}, ..., DIGEST[:-1],
    DIGEST + "0", DIGEST[7:], "0.._-", ".a", "a b", "a/b", "a" * 7, "aZ9._:-x", "Failed", "failed ",
]  # fmt: skip


MEMBERS = [
    *((kind, f"data.{name}") for kind, data in DATA.items() for name in [*data, "kind", "extra"]),
    *(("heartbeat", f"route.{name}") for name in [*sample()["route"], "audience", "extra"]),
    *(("heartbeat", name) for name in [*sample(), "extra"]),
]


def test_the_published_schema_is_valid():
    assert SCHEMA["$schema"] == "https://json-schema.org/draft/2020-12/schema"
    OtherValidator.check_schema(SCHEMA)


@pytest.mark.parametrize(("kind", "path"), MEMBERS)
def test_the_code_and_the_published_schema_agree_on_every_member(kind: str, path: str):
    assert opens(changed("sequence", 1, kind))
    assert opens(changed("data.extra", 1, kind)) is False
    for value in OTHER_VALUES:
        raw = canonical(payload := changed(path, value, kind))
        read = partial(open_delivery if b'"audience"' in raw else open_payload, raw)
        if VALIDATOR.is_valid(payload):
            assert encode_payload(read()) == raw
        else:
            assert reason_of(read) in {
                Reason.PAYLOAD_INVALID,
                Reason.KIND_UNKNOWN,
                Reason.SCHEMA_VERSION_UNSUPPORTED,
            }, value


WORDS: list[tuple[str, str, str]] = [
    ("proposal", "action", "create update withdraw"),
    ("proposal-decision", "decision", "accepted rejected deferred"),
    ("proposal-decision", "reasonCode", "policy stale-revision unauthorised capacity other"),
    ("task-status", "status", "queued running succeeded failed cancelled"),
    ("task-status", "errorCode", "timeout invalid-input dependency-failed resource-exhausted internal"),
    ("acknowledgement", "verdict", "received applied rejected"),
]


@pytest.mark.parametrize(("kind", "name", "words"), WORDS)
def test_enum_values_must_match_exactly(kind: str, name: str, words: str):
    for word in words.split():
        assert opens(payload := changed(f"data.{name}", word, kind))
        assert VALIDATOR.is_valid(payload)
        assert not opens(changed(f"data.{name}", word.capitalize(), kind))


def test_audience_is_required_outbound_and_forbidden_inbound():
    outbound = changed("route.audience", "device-01")
    assert not opens(outbound)
    assert open_delivery(canonical(outbound)).route.audience == "device-01"
    for bad in (sample(), changed("route.audience", "A"), changed("route.audience", None)):
        assert reason_of(lambda bad=bad: open_delivery(canonical(bad))) is Reason.PAYLOAD_INVALID


CANONICAL = canonical(sample())
NOT_CANONICAL = {
    "white space before": b" " + CANONICAL,
    "white space after": CANONICAL + b"\n",
    "white space inside": CANONICAL.replace(b",", b", "),
    "another order": json.dumps(sample(), separators=(",", ":")).encode(),
    "kind first": CANONICAL.replace(b'"kind":"heartbeat",', b"").replace(b'"bootId"', b'"kind":"heartbeat","bootId"'),
    "escaped letter in a value": CANONICAL.replace(b'"acme"', rb'"\u0061cme"'),
    "escaped letter in a name": CANONICAL.replace(b'"tenant"', rb'"\u0074enant"'),
    "escaped solidus": CANONICAL.replace(b"controlplane/v1", rb"controlplane\/v1"),
    "1.0": CANONICAL.replace(b'"sequence":1', b'"sequence":1.0'),
    "1e0": CANONICAL.replace(b'"sequence":1', b'"sequence":1e0'),
    "1e3": CANONICAL.replace(b'"uptimeMs":5', b'"uptimeMs":1e3'),
    "1.5": CANONICAL.replace(b'"uptimeMs":5', b'"uptimeMs":1.5'),
    "-0": CANONICAL.replace(b'"queueDepth":0', b'"queueDepth":-0'),
    "leading zero's float": CANONICAL.replace(b'"queueDepth":0', b'"queueDepth":0.0'),
    "float of an unknown member": CANONICAL.replace(b'"sequence":1', b'"sequence":1,"x":1.5'),
    "repeated equal member": CANONICAL.replace(b'"sequence":1', b'"sequence":1,"sequence":1'),
    "repeated other member": CANONICAL.replace(b'"sequence":1', b'"sequence":7,"sequence":1'),
    "repeated member, first invalid": CANONICAL.replace(b'"sequence":1', b'"sequence":null,"sequence":1'),
    "repeated version, ours last": CANONICAL.replace(b'"schemaVersion":1', b'"schemaVersion":2,"schemaVersion":1'),
    "repeated member of data": CANONICAL.replace(b'"queueDepth":0', b'"queueDepth":0,"queueDepth":0'),
    "repeated kind": CANONICAL.replace(b'"kind":"heartbeat"', b'"kind":"heartbeat","kind":"heartbeat"'),
    "repeated data": CANONICAL.replace(b'{"data"', b'{"data":{},"data"'),
    "UUID in capitals": CANONICAL.replace(b'"bootId":"0190d3a4', b'"bootId":"0190D3A4'),
    "UUID without hyphens": CANONICAL.replace(UUID_TEXT.encode(), UUID_TEXT.replace("-", "").encode(), 1),
}


def test_canonical_form_opens():
    """The canonical form is read, typed, and encodes to itself."""
    opened = open_payload(CANONICAL)
    assert opened.data == Heartbeat(boot_id=UUID(UUID_TEXT), uptime_ms=5, queue_depth=0)
    assert encode_payload(opened) == CANONICAL


@pytest.mark.parametrize("raw", NOT_CANONICAL.values(), ids=NOT_CANONICAL.keys())
def test_noncanonical_payloads_are_rejected_in_step_4(raw: bytes):
    assert raw != CANONICAL
    parse_payload(raw)
    assert reason_of(lambda: open_payload(raw)) is Reason.PAYLOAD_INVALID


def test_the_last_repeated_version_determines_the_reason():
    raw = CANONICAL.replace(b'"schemaVersion":1', b'"schemaVersion":1,"schemaVersion":2')
    assert reason_of(lambda: open_payload(raw)) is Reason.SCHEMA_VERSION_UNSUPPORTED


@pytest.mark.parametrize(
    "raw",
    [
        CANONICAL.replace(b'"heartbeat"', b'"s3cret"'),
        CANONICAL.replace(b'"queueDepth"', b'"s3cret"'),
        CANONICAL.replace(b'"acme"', b'"S3CRET"').replace(b"S3CRET", b"s3cret\\n"),
        CANONICAL.replace(b'"sequence"', b'"x - at `$.s3cret`"'),
    ],
)
def test_an_error_does_not_quote_input(raw: bytes):
    with pytest.raises(Refused) as caught:
        open_payload(raw)
    assert "s3cret" not in str(caught.value)


def test_an_error_names_the_invalid_member():
    with pytest.raises(Refused, match=r"\$\.data\.queueDepth is invalid: expected a whole number >= 0"):
        open_payload(canonical(changed("data.queueDepth", -1)))
    with pytest.raises(Refused, match=r"\$\.data\.kind is not a known kind"):
        open_payload(canonical(changed("data.kind", "nonsense")))
    with pytest.raises(Refused, match=r"\$\.data has no queueDepth"):
        open_payload(canonical(changed("data.queueDepth", ...)))
    with pytest.raises(Refused, match=r"\$\.data has an unknown member"):
        open_payload(canonical(changed("data.queueDeph", 1)))


# -- encoding


@pytest.mark.parametrize(
    "changes",
    [
        {"idempotency_key": ""},
        {"sequence": 0},
        {"sequence": 2**53},
        {"issued_at_ms": 1.0},
        {"route": Route(tenant="Acme", project="apollo", producer="device-01")},
        {"protocol": "controlplane/v2"},
        {"data": None},
        {"data": object()},
        {"idempotency_key": "\ud800"},
    ],
)
def test_encode_payload_rejects_invalid_payloads(changes: dict[str, Any]):
    payload = msgspec.structs.replace(open_payload(CANONICAL), **changes)
    with pytest.raises(ValueError):  # noqa: PT011  # the type is the promise; texts differ by cause
        encode_payload(payload)


def test_encode_payload_enforces_the_size_limit():
    payload = msgspec.structs.replace(open_payload(CANONICAL), idempotency_key="a" * 262_144)
    with pytest.raises(ValueError, match="more than 262144"):
        encode_payload(payload)


def test_data_at_the_recursion_limit_is_refused():
    """The canonical check runs a few frames deeper than the decoder, so some depths failed only there."""
    template = canonical(sample() | {"data": {"kind": "acme.deep", "value": "NESTED"}})
    for depth in range(sys.getrecursionlimit() - 200, sys.getrecursionlimit()):
        nested = b'{"a":' * depth + b"[" + b"1.5," * 60 + b"1]" + b"}" * depth
        with pytest.raises(Refused):
            validate_event(parse_payload(template.replace(b'"NESTED"', nested)))


def test_the_size_of_a_result_is_checked_before_its_content() -> None:
    result = CommandResult(command=uuid4(), status="succeeded", value={"é": "x" * MAX_VALUE_BYTES})
    with pytest.raises(Refused, match=r"\$.data is invalid: expected a value of at most 16384 bytes"):
        validate_event(parse_payload(msgspec.json.encode(sample() | {"data": result})))


def test_the_refusal_of_a_result_names_the_rule_that_its_value_breaks() -> None:
    result = CommandResult(command=uuid4(), status="succeeded", value={"größe": 1})
    with pytest.raises(Refused, match="a member name is not ASCII text"):
        validate_event(parse_payload(msgspec.json.encode(sample() | {"data": result})))


@pytest.mark.parametrize("kind", ["reading", "acme.reading"])
def test_a_kind_inside_the_value_of_a_result_does_not_change_its_refusal(kind: str) -> None:
    value = {"kind": kind, "series": [*range(60), msgspec.Raw("9" * 400 + ".5")]}
    result = CommandResult(command=uuid4(), status="succeeded", value=value)
    with pytest.raises(Refused, match="infinity are not JSON numbers"):
        validate_event(parse_payload(msgspec.json.encode(sample() | {"data": result})))


def test_only_the_last_of_repeated_results_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: each repeat was put into canonical form, even before the signature was verified."""
    monkeypatch.setattr("postseal.wire.payload.encode_value", encode_value := Mock())
    results = [CommandResult(command=uuid4(), status="succeeded", value={"n": n}) for n in range(5)]
    repeats = b"".join(b',"data":' + msgspec.json.encode(result) for result in results)
    with pytest.raises(Refused, match="canonical"):
        validate_event(parse_payload(msgspec.json.encode(sample())[:-1] + repeats + b"}"))
    assert {call.args[0]["n"] for call in encode_value.call_args_list} == {4}


@pytest.mark.parametrize("text", ["", "[" * 2_000, "]" * 2_000, '"' + "[" * 2_000, "\\", '\\"]'], ids=len)
@pytest.mark.parametrize(("levels", "reason"), [(1_000, None), (1_001, Reason.ENVELOPE_MALFORMED)])
def test_nesting_has_a_fixed_limit_that_ignores_strings(text: str, levels: int, reason: Reason | None) -> None:
    """Regression: the limit was the interpreter's, so an upgrade of Python changed the reason of the refusal."""
    deep, wide = "[" * (levels - 1) + "]" * (levels - 1), json.dumps([{"a": []}] * 1_000)
    payload = f'{{"text":{json.dumps(text)},"wide":{wide},"deep":{deep}}}'.encode()
    assert reason_of(lambda: parse_payload(payload)) == reason
