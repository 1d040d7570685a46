"""The envelope: a strict profile of DSSE with one signature (protocol section 2).

    {"payload":B64,"payloadType":"application/vnd.controlplane.event.v1+json","signatures":[{"keyid":K,"sig":S}]}

Each member must appear exactly once, without escapes, and base64 must be canonical. Two encodings of an envelope can
therefore differ only in white space and member order.

A payload is canonical JSON (RFC 8785) with ASCII member names. msgspec's output matches the RFC, including string
escapes, except for some numbers. Keys and proofs are unpadded base64url.
"""

import base64
import binascii
import hashlib
import json
import math
import re
from decimal import Decimal
from functools import cache
from itertools import accumulate
from typing import Any, cast

import msgspec

from postseal.errors import Reason, Refused
from postseal.wire import ed25519

CLAIM_PATH = "/v1/deliveries/claim"
BATCH_PATH = "/v1/envelopes/batch"
ENVELOPE_MEDIA_TYPE = "application/vnd.controlplane.envelope.v1+json"
PAYLOAD_TYPE = "application/vnd.controlplane.event.v1+json"
MAX_PAYLOAD_BYTES = 256 * 1024  # The protocol's limit. The setting `max_payload_bytes` can be lower.
MAX_ENVELOPE_BYTES = 2 * MAX_PAYLOAD_BYTES  # Callers enforce this before `unwrap`.
MAX_ENQUEUE_BYTES = 1024 * 1024  # The body of a request that enqueues deliveries or commands.
MAX_INTEGER = 2**53 - 1
MAX_NESTING = 1_000  # Levels of objects and arrays.
KEYID = re.compile("[A-Za-z0-9_-]{43}")

_ENCODER = msgspec.json.Encoder(order="sorted")  # Unlike "deterministic", this also orders struct fields and tags.
_PLAIN_EXPONENTS = range(-6, 21)  # RFC 8785 writes numbers from 1e-6 to below 1e21 without an exponent.
_PLAIN_FROM = 1e-4  # msgspec formats a fraction as the RFC does if it is at least this large.
_EXPONENT = re.compile(rb"e[-+]?[0-9]+[,\]}]")
_WHOLE_OR_TINY = re.compile(rb"\.0(?:[,\]}]|000)")
_DIGITS_AND_STARTS = bytes.maketrans(b"123456789:[-", b"000000000,,,")
_LONG_INTEGER = b"," + b"0" * len(str(MAX_INTEGER))
_JSON_WHITESPACE = b" \t\r\n"
_BRACKETS_TO_STEPS = bytes.maketrans(b"[{]}", b"\x01\x01\xff\xff")  # As signed bytes, these are 1 and -1.
_NOT_BRACKET_OR_QUOTE = bytes(set(range(256)) - set(b'[{]}"'))


class Envelope(msgspec.Struct, frozen=True, gc=False):
    """A well-formed envelope. Its signature has not been verified."""

    payload: bytes
    keyid: str
    signature: bytes
    signed_bytes: bytes  # the pre-authentication encoding of the payload
    identity: bytes  # the event identity: SHA-256 of `signed_bytes`


class _Signature[Text: (str, bytes)](msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    keyid: str
    sig: Text


class _Outer[Text: (str, bytes)](msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    payload: Text
    payload_type: str
    signatures: tuple[_Signature[Text]]


_OUTER = msgspec.json.Decoder(_Outer[str])
_DECODED_OUTER = msgspec.json.Decoder(_Outer[bytes])  # msgspec reads and writes bytes as base64.


def pae(payload_type: str, payload: bytes) -> bytes:
    """Return DSSE's pre-authentication encoding (PAE), the bytes that a signature covers."""
    kind = payload_type.encode("utf-8")
    return b"DSSEv1 %d %b %d %b" % (len(kind), kind, len(payload), payload)


def unwrap(body: bytes, max_payload_bytes: int = MAX_PAYLOAD_BYTES) -> Envelope:
    """Parse an envelope without verifying its signature. Raises Refused (`envelope_malformed`, `body_too_large`)."""
    return _unwrap_compact(body, max_payload_bytes) or _unwrap_any(body, max_payload_bytes)


def _unwrap_compact(body: bytes, max_payload_bytes: int) -> Envelope | None:
    """Parse a valid envelope in the form that `wrap` writes, or return None. One comparison proves the spelling."""
    try:
        outer = _DECODED_OUTER.decode(body)
    except ValueError, RecursionError:
        return None
    payload, [signature] = outer.payload, outer.signatures
    if (
        outer.payload_type == PAYLOAD_TYPE
        and KEYID.fullmatch(signature.keyid)
        and 0 < len(payload) <= max_payload_bytes
        and len(signature.sig) == ed25519.SIGNATURE_BYTES
        and msgspec.json.encode(outer) == body
    ):
        return _envelope(payload, signature.keyid, signature.sig, pae(PAYLOAD_TYPE, payload))
    return None


def _unwrap_any(body: bytes, max_payload_bytes: int) -> Envelope:
    try:
        outer = _OUTER.decode(body)
    except ValueError, RecursionError:
        # No chained cause: msgspec's messages may quote the body.
        raise _malformed("the body must be a JSON object with exactly the members of an envelope") from None
    [signature] = outer.signatures
    if outer.payload_type != PAYLOAD_TYPE:
        raise _malformed(f"payloadType is not {PAYLOAD_TYPE}")
    if not KEYID.fullmatch(signature.keyid):
        raise _malformed("keyid is not 43 base64url characters")
    payload = _from_base64("payload", outer.payload)
    if not payload:
        raise _malformed("the payload is empty")
    if len(payload) > max_payload_bytes:
        raise Refused(Reason.BODY_TOO_LARGE, f"the payload has {len(payload)} bytes, more than {max_payload_bytes}")
    sig = _from_base64("sig", signature.sig)
    if len(sig) != ed25519.SIGNATURE_BYTES:
        raise _malformed(f"the signature is not {ed25519.SIGNATURE_BYTES} bytes long")
    # No valid value contains white space or needs an escape, so the length without white space is known.
    # A repeated member or an escape makes the body longer.
    expected_length = _FRAME_BYTES + len(outer.payload) + len(signature.keyid) + len(signature.sig)
    if len(body) != expected_length and len(body.translate(None, _JSON_WHITESPACE)) != expected_length:
        raise _malformed(r"a member is repeated or has an escape: send each member once, and write \/ as /")
    return _envelope(payload, signature.keyid, sig, pae(PAYLOAD_TYPE, payload))


def wrap(payload: bytes, keyid: str, signature: bytes) -> bytes:
    """Serialize an envelope with sorted members and no white space."""
    return b'{"payload":"%b","payloadType":"%b","signatures":[{"keyid":"%b","sig":"%b"}]}' % (
        binascii.b2a_base64(payload, newline=False),
        PAYLOAD_TYPE.encode("ascii"),
        keyid.encode("ascii"),
        binascii.b2a_base64(signature, newline=False),
    )


_FRAME_BYTES = len(wrap(b"", "", b""))


def sign_payload(payload: bytes, seed: bytes) -> Envelope:
    """Sign a payload of 1 byte to 256 KiB with the key of `seed`. ValueError for another length.

    >>> signed = sign_payload(b"{}", bytes(range(32)))
    >>> unwrap(wrap(signed.payload, signed.keyid, signed.signature)) == signed
    True
    """
    if not 1 <= len(payload) <= MAX_PAYLOAD_BYTES:
        raise ValueError(f"a payload has 1 to {MAX_PAYLOAD_BYTES} bytes, not {len(payload)}")
    signed_bytes = pae(PAYLOAD_TYPE, payload)
    keyid = ed25519.thumbprint(ed25519.public_key(seed))
    return _envelope(payload, keyid, ed25519.sign(seed, signed_bytes), signed_bytes)


def identity_of(payload: bytes) -> bytes:
    """Return the event identity of a payload."""
    return hashlib.sha256(pae(PAYLOAD_TYPE, payload)).digest()


def undecodable_identity(body: bytes) -> bytes:
    """Return the audit log's identifier for a body that `unwrap` refused (protocol section 6)."""
    return hashlib.sha256(b"postseal-undecodable\0" + body).digest()


def _envelope(payload: bytes, keyid: str, signature: bytes, signed_bytes: bytes) -> Envelope:
    identity = hashlib.sha256(signed_bytes).digest()
    return Envelope(payload, keyid, signature, signed_bytes, identity)


def _from_base64(member: str, text: str) -> bytes:
    try:
        raw = msgspec.convert(text, bytes)  # five times as fast as binascii
    except ValueError:
        raw = b""
    # The length reveals a failure or an ignored character. Only the last group can have stray bits.
    last_group = binascii.b2a_base64(raw[-(len(raw) % 3 or 3) :], newline=False).decode("ascii")
    if len(text) != (len(raw) + 2) // 3 * 4 or not text.endswith(last_group):
        raise _malformed(f"{member} is not canonical base64")
    return raw


def _malformed(detail: str) -> Refused:
    return Refused(Reason.ENVELOPE_MALFORMED, detail)


def decode_json(raw: bytes | str, schema: Any = Any) -> Any:
    """Decode JSON in which a caller has chosen untyped values. Raises like `msgspec.json.decode`.

    msgspec alone takes a hundred times longer for a number such as 1e308 than for others, and would stall the process.
    """
    return _decoder(schema).decode(raw)


class RepeatedMember(ValueError):
    """A JSON object has two members with the same name."""


def require_unique(members: list[tuple[str, Any]]) -> dict[str, Any]:
    """Build an object, as the `object_pairs_hook` of `json.loads`. Raises RepeatedMember."""
    if len(unique := dict(members)) < len(members):
        raise RepeatedMember("a member is repeated")
    return unique


def parse_object(text: str) -> dict[str, Any]:
    """Decode a JSON object that a person wrote. Raises like `decode_json`, and RepeatedMember."""
    json.loads(text, object_pairs_hook=require_unique)  # msgspec keeps the last value, but is otherwise stricter.
    return decode_json(text, dict[str, Any])


@cache
def _decoder(schema: Any) -> msgspec.json.Decoder[Any]:
    return msgspec.json.Decoder(schema, float_hook=_parse_finite)


def _parse_finite(text: str) -> float:
    if math.isinf(number := float(text)):
        raise ValueError("Number out of range")
    return number


def canonical_json(value: object) -> bytes:
    """Return the canonical JSON of `value`. Raises ValueError if the value has no canonical form.

    A top-level Struct is not checked. The caller must validate it by decoding, before or afterwards.
    """
    try:
        return _ENCODER.encode(value if isinstance(value, msgspec.Struct) else _normalise(value))
    except (TypeError, RecursionError) as error:
        raise ValueError("this value has no canonical JSON form") from error


def is_canonical(raw: bytes, value: object) -> bool:
    """Return whether `raw` is the canonical JSON of `value`."""
    try:
        return canonical_json(value) == raw
    except ValueError:
        return False


def encodes_plainly(raw: bytes, decoded: msgspec.Struct) -> bool:
    """Return True if a scan proves that `raw`, from which `decoded` was read, is canonical. False proves nothing.

    The scan rules out all input that msgspec would not encode canonically. It is fast, because Python visits no value.
    """
    return (
        raw.isascii()
        and not _EXPONENT.search(raw)
        and not _WHOLE_OR_TINY.search(raw)
        and _LONG_INTEGER not in raw.translate(_DIGITS_AND_STARTS)
        and _ENCODER.encode(decoded) == raw
    )


def _normalise(value: object) -> object:
    """Return a copy of `value` that msgspec encodes canonically."""
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, int):
        # A double such as 1e20 is written without an exponent, so it comes back from a decoder as an integer.
        if abs(value) > MAX_INTEGER and (abs(value) >= 10**21 or _format_double(float(value)) != str(value)):
            raise ValueError("an integer is outside ±(2^53-1): send it as a string")
        return value
    if isinstance(value, float):
        if not math.isfinite(value):
            raise ValueError("NaN and infinity are not JSON numbers: leave the member out")
        number = float(value)  # msgspec refuses subclasses, such as NumPy's.
        return number if abs(number) >= _PLAIN_FROM and not number.is_integer() else msgspec.Raw(_format_double(number))
    if isinstance(value, list):
        # Long lists usually hold measurements. Skipping the call for ordinary fractions makes them much cheaper.
        return [
            item if type(item) is float and abs(item) % 1 >= _PLAIN_FROM else _normalise(item)
            for item in cast("list[object]", value)
        ]
    if isinstance(value, dict):
        members: dict[str, object] = {}
        for name, item in cast("dict[object, object]", value).items():
            if not (isinstance(name, str) and name.isascii()):
                raise ValueError("a member name is not ASCII text")
            is_plain = type(item) is str or (type(item) is int and -MAX_INTEGER <= item <= MAX_INTEGER)
            members[name] = item if is_plain else _normalise(item)
        return members
    raise ValueError(f"a {type(value).__name__} has no canonical JSON form")


def _format_double(number: float) -> str:
    """Format a finite number as RFC 8785 section 3.2.2.3 does. `repr` has the same digits in another notation."""
    digits, _, exponent = repr(number or 0.0).partition("e")  # Negative zero is written as 0.
    if not exponent:
        return digits.removesuffix(".0")
    return f"{Decimal(repr(number)):f}" if int(exponent) in _PLAIN_EXPONENTS else f"{digits}e{int(exponent):+}"


def to_base64url(raw: bytes) -> str:
    """Encode bytes as unpadded base64url."""
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def from_base64url(text: str) -> bytes:
    """Decode canonical, unpadded base64url. Raises ValueError without quoting the text."""
    try:
        raw = binascii.a2b_base64(text.replace("-", "+").replace("_", "/") + "=" * (-len(text) % 4), strict_mode=True)
    except ValueError:
        raise ValueError("invalid unpadded base64url") from None
    # The decoder also accepts stray trailing bits, and the standard alphabet.
    if to_base64url(raw) != text:
        raise ValueError("invalid unpadded base64url")
    return raw


def is_too_deep(raw: bytes) -> bool:
    """Whether JSON is nested deeper than MAX_NESTING. The decoder's own limit depends on the size of the stack."""
    if len(raw) <= MAX_NESTING or raw.count(b"[") + raw.count(b"{") <= MAX_NESTING:
        return False
    # Brackets in strings do not count. Without escaped backslashes and quotes, every quote starts or ends a string,
    # so every second part between quotes is outside strings. Dropping adjacent quotes keeps that, and saves parts.
    unescaped = raw.replace(b"\\\\", b"").replace(b'\\"', b"")
    marks = unescaped.translate(_BRACKETS_TO_STEPS, _NOT_BRACKET_OR_QUOTE).replace(b'""', b"")
    outside_strings = b"".join(marks.split(b'"')[::2])
    return max(accumulate(memoryview(outside_strings).cast("b")), default=0) > MAX_NESTING
