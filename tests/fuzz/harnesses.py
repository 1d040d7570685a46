"""One fuzz harness per parser, which raises AssertionError if an invariant is violated.

Any error other than the rejection that the protocol specifies is also a violation. Each harness runs on the stored
corpus and, in a separate process, under a coverage-guided fuzzer.
"""

import asyncio
import ipaddress
import json
import re
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import httptools
import jsonschema_rs
from every_kind import JOB_FILE, KINDS, data_of, event
from independent import is_event, is_version_1, read_json, rfc8785
from securesystemslib.dsse import Envelope as DsseEnvelope

from postseal.errors import Reason, Refused, StartupError
from postseal.http.device import Enrolment, decode_base64url
from postseal.http.request import UNKNOWN_PEER, BodyBudget, Request, TrustedProxies
from postseal.http.routing import decode_body
from postseal.ingest.receive import MAX_BATCH_LINES, split_lines
from postseal.limits import peer_key
from postseal.registry.devices import code_hash
from postseal.registry.kind_schemas import read_kinds
from postseal.wire import ed25519, proofs
from postseal.wire.envelope import MAX_PAYLOAD_BYTES, unwrap, wrap
from postseal.wire.payload import (
    CustomPayload,
    Identifiers,
    Kinds,
    Payload,
    encode_payload,
    open_delivery,
    parse_payload,
    payload_schema,
    validate_event,
)

MAX_DETAIL_CHARACTERS = 120
NAMES = set(re.findall(r'"([A-Za-z]+)"', payload_schema(KINDS).decode())) | {"code", "publicKey", "proof"}
"""The member names that a refusal may contain."""


def body(raw: bytes) -> None:
    """An envelope is read as every DSSE library reads it, or is malformed; then its payload is read too."""
    envelope = attempt(lambda: unwrap(raw), Reason.ENVELOPE_MALFORMED)
    if envelope is None:
        return
    outer = read_json(raw)
    [signature] = outer["signatures"]
    in_order = {name: outer[name] for name in ("payload", "payloadType", "signatures")}
    in_order["signatures"] = [{name: signature[name] for name in ("keyid", "sig")}]
    emitted = wrap(envelope.payload, envelope.keyid, envelope.signature)
    assert emitted == json.dumps(in_order, separators=(",", ":")).encode()
    assert sorted(emitted) == sorted(raw.translate(None, b" \t\r\n"))
    assert unwrap(emitted) == envelope
    theirs = DsseEnvelope.from_dict(outer)  # pyright: ignore[reportUnknownMemberType]  # bare dict
    assert (theirs.payload, theirs.pae()) == (envelope.payload, envelope.signed_bytes)
    assert {keyid: bytes.fromhex(found.signature) for keyid, found in theirs.signatures.items()} == {
        envelope.keyid: envelope.signature
    }
    payload(envelope.payload)


def payload(raw: bytes) -> None:
    """An event decodes only if it satisfies the schema and RFC 8785, and encodes to the same bytes."""
    if len(raw) > MAX_PAYLOAD_BYTES:
        return
    claims = attempt(lambda: parse_payload(raw), Reason.ENVELOPE_MALFORMED)
    route = claims and attempt(claims.route, Reason.IDENTITY_OUT_OF_BOUNDS)
    identifiers = claims and attempt(claims.identifiers, Reason.IDENTITY_OUT_OF_BOUNDS)
    if claims is None:
        step_4 = Reason.ENVELOPE_MALFORMED
    else:
        step_4 = Reason.PAYLOAD_INVALID if is_version_1(raw) else Reason.SCHEMA_VERSION_UNSUPPORTED
    is_unknown = claims and claims.find_custom_kind() not in (None, *KINDS) and route and not route.audience
    received = attempt(lambda: validate_event(parse_payload(raw), KINDS), Reason.KIND_UNKNOWN if is_unknown else step_4)
    sent = attempt(lambda: open_delivery(raw, KINDS), step_4)
    assert received is None or sent is None
    opened = received or sent
    assert (opened is not None) is is_event(raw)
    if opened is None:
        return
    assert encode_payload(opened, KINDS) == raw
    assert route
    assert (route.tenant, route.project, route.producer) == (
        opened.route.tenant,
        opened.route.project,
        opened.route.producer,
    )
    assert identifiers == Identifiers(
        event_id=opened.event_id, idempotency_key=opened.idempotency_key, sequence=opened.sequence
    )


PROBES: list[Any] = [None, True, 0, -1, 1.5, 2**53, "", "a", "a" * 3000, [], [None], {}, {"zzz": {}}]


def kind(raw: bytes) -> None:
    """A schema is rejected with a one-line error and location, or accepts only closed, canonical data."""
    try:
        kinds = read_kinds({JOB_FILE: raw})
    except StartupError as error:
        message = str(error)
        assert message.startswith(f"kind schema {JOB_FILE}, at #"), message
        assert message.isprintable()
        return
    [found] = kinds.values()
    assert jsonschema_rs.meta.is_valid(json.loads(payload_schema(kinds)))
    data = data_of("acme.job")
    assert found.fault(data | {"zzz": 1}) is not None
    assert found.fault({}) is not None
    for name in {*data, *found.schema["properties"]} - {"kind"}:
        for value in PROBES:
            probe = event("acme.job") | {"data": data | {name: value}}
            raw_probe = json.dumps(probe, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()
            opened = opened_or_invalid(raw_probe, kinds)
            assert opened is None or encode_payload(opened, kinds) == raw_probe == rfc8785(probe)


def opened_or_invalid(raw: bytes, kinds: Kinds) -> Payload | CustomPayload | None:
    """Return the event, or None for `payload_invalid`. The error may contain any name from the schema."""
    try:
        return validate_event(parse_payload(raw), kinds)
    except Refused as error:
        refused = error
    assert refused.reason is Reason.PAYLOAD_INVALID
    return None


def lines(raw: bytes) -> None:
    """Joining a batch's lines restores the body, except for one optional final LF."""
    found = split_lines(raw)
    if raw.removesuffix(b"\n").count(b"\n") >= MAX_BATCH_LINES:  # too many: they are refused, however they are split
        assert len(found) > MAX_BATCH_LINES
        return
    assert b"\n".join(found) == raw.removesuffix(b"\n")
    assert len(found) == raw.count(b"\n") + (not raw.endswith(b"\n") and raw != b"")
    assert not any(b"\n" in line for line in found)


PROXIES = TrustedProxies(["10.0.0.0/8", "fd00::/8"])
OURS = [ipaddress.ip_network("10.0.0.0/8"), ipaddress.ip_network("fd00::/8")]
OUR_SOCKETS = ["10.1.1.1", "::ffff:10.1.1.1", "fd00::1"]
SOCKETS = [*OUR_SOCKETS, "203.0.113.9", "2001:db8::9", "no address", None]


def peer(raw: bytes) -> None:
    """Only configured proxies are trusted.

    The first byte selects the socket peer. Each line after it is an X-Forwarded-For field.
    """
    if not raw:
        return
    socket_peer = SOCKETS[raw[0] % len(SOCKETS)]
    forwarded = raw[1:].split(b"\n")
    found = PROXIES.peer(socket_peer, forwarded)
    assert peer_key(found)
    assert PROXIES.peer(socket_peer, [b",".join(forwarded)]) == found
    if found == (socket_peer or UNKNOWN_PEER):
        return
    assert socket_peer in OUR_SOCKETS, "a stranger was believed"
    address = ipaddress.ip_address(found)
    assert str(address) == found
    assert not any(address in network for network in OURS)
    # Entries to the left of the deciding hop have no effect.
    assert PROXIES.peer(socket_peer, [b"10.9.9.9, x, 198.51.100.9", *forwarded]) == found


def head(raw: bytes) -> None:
    """Headers that pass the service's HTTP parser are unambiguous or rejected."""
    fields = _fields(raw)
    if fields is None:
        return
    scope = {"type": "http", "headers": fields, "query_string": b"", "client": ("10.1.1.1", 4711)}
    found = Request(scope, asyncio.Future, PROXIES, BodyBudget(0), None)
    values = {name: [value for other, value in fields if other == name] for name, _ in fields}
    if found.credential is not None:
        [authorization] = values[b"authorization"]
        assert found.credential.isascii()
        assert found.credential == found.credential.strip(" ") != ""
        assert authorization.lower().startswith(b"bearer ")
        assert authorization.rstrip(b" ").endswith(found.credential.encode())
    if found.media_type:
        [media_type] = values[b"content-type"]
        assert found.media_type.encode("latin-1") == media_type.partition(b";")[0].strip().lower()
    assert found.is_encoded or b"content-encoding" not in values
    assert found.is_encoded or {value.strip().lower() for value in values.get(b"transfer-encoding", [])} <= {b"chunked"}
    assert [found.declared_bytes] == [int(value) for value in values.get(b"content-length", [b"0"])]
    assert 0 <= found.declared_bytes < 2**64
    assert found.peer == PROXIES.peer("10.1.1.1", values.get(b"x-forwarded-for", []))


def _fields(raw: bytes) -> list[tuple[bytes, bytes]] | None:
    """Return the parsed headers, or None if the server rejects the request."""
    fields: list[tuple[bytes, bytes]] = []
    ended: list[bool] = []

    class Sink:
        def on_header(self, name: bytes, value: bytes) -> None:
            fields.append((name.lower(), value))

        def on_headers_complete(self) -> None:
            ended.append(True)
            raise EOFError  # what follows is body

    with suppress(httptools.HttpParserError, httptools.HttpParserUpgrade):
        httptools.HttpRequestParser(Sink()).feed_data(b"POST / HTTP/1.1\r\nHost: a\r\n" + raw + b"\r\n\r\n")
    return fields if ended else None


def enrol(raw: bytes) -> None:
    """A valid enrolment request has a code, a 32-byte key and a 64-byte proof, canonically encoded."""
    wanted = attempt(lambda: decode_body(raw, Enrolment), Reason.REQUEST_INVALID)
    if wanted is None:
        return
    public = attempt(lambda: decode_base64url(wanted.public_key, "publicKey"), Reason.REQUEST_INVALID)
    proof = attempt(lambda: decode_base64url(wanted.proof, "proof"), Reason.REQUEST_INVALID)
    digest = code_hash(wanted.code)
    assert digest is None or len(wanted.code) == len("pse_") + 43
    if public is None or proof is None:
        return
    assert (len(public), len(proof)) == (ed25519.PUBLIC_KEY_BYTES, ed25519.SIGNATURE_BYTES)
    assert not proofs.verify_proof(public, proof, code=wanted.code, device="d", keyid="k", tenant="t")


HARNESSES: dict[str, Callable[[bytes], None]] = {
    harness.__name__: harness for harness in (body, payload, kind, lines, peer, head, enrol)
}


def attempt[T](read: Callable[[], T], reason: Reason) -> T | None:
    """Return the result of `read`, or None if it rejects with `reason` without quoting input."""
    try:
        return read()
    except Refused as error:
        refused = error
    assert refused.reason is reason
    assert refused.detail.isascii()
    assert refused.detail.isprintable()
    assert len(refused.detail) <= MAX_DETAIL_CHARACTERS
    assert refused.__suppress_context__ or refused.__context__ is None
    for place in re.findall(r"\$(\S+)", refused.detail):
        assert all(name.isdigit() or name in NAMES for name in place.strip(".").split("."))
    return None
