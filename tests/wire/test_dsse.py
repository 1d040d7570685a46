"""DSSE envelopes: encoding, interoperability and malformed input."""

import base64
import hashlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from securesystemslib.dsse import Envelope as DsseEnvelope
from securesystemslib.exceptions import VerificationError
from securesystemslib.signer import SSlibKey  # pyright: ignore[reportPrivateImportUsage]  # documented there
from wire_samples import SEED, canonical, sample

from postseal.errors import Reason, Refused
from postseal.wire import ed25519
from postseal.wire.envelope import (
    MAX_ENVELOPE_BYTES,
    MAX_PAYLOAD_BYTES,
    PAYLOAD_TYPE,
    pae,
    sign_payload,
    undecodable_identity,
    unwrap,
    wrap,
)

PUBLIC = ed25519.public_key(SEED)
SIGNED = sign_payload(canonical(sample()), SEED)
BODY = wrap(SIGNED.payload, SIGNED.keyid, SIGNED.signature)


def test_pae_matches_protocol_section_12():
    expected = b"DSSEv1 29 http://example.com/HelloWorld 11 hello world"
    assert pae("http://example.com/HelloWorld", b"hello world") == expected


def test_pae_counts_bytes_not_characters():
    assert pae("\u00e9", "\u00e9\u00e9".encode()) == "DSSEv1 2 \u00e9 4 \u00e9\u00e9".encode()


def test_wrap_writes_the_canonical_form():
    """Members in order, no white space, padded base64: byte for byte."""
    expected = (
        b'{"payload":"e30=","payloadType":"application/vnd.controlplane.event.v1+json",'
        b'"signatures":[{"keyid":"K","sig":"' + b"A" * 86 + b'=="}]}'
    )
    assert wrap(b"{}", "K", bytes(64)) == expected


def test_signing_sets_key_id_signed_bytes_identity_and_signature():
    assert SIGNED.keyid == "1IG2tMH7J2wbJZnOf8LJzQitKf7LMvoAElsuDMVM54Y"
    assert SIGNED.signed_bytes == pae(PAYLOAD_TYPE, SIGNED.payload)
    assert SIGNED.identity == hashlib.sha256(SIGNED.signed_bytes).digest()
    assert ed25519.verify(PUBLIC, SIGNED.signed_bytes, SIGNED.signature)
    assert unwrap(BODY) == SIGNED


def test_identity_is_unchanged_by_key_rotation():
    assert sign_payload(SIGNED.payload, bytes(32)).identity == SIGNED.identity


@pytest.mark.parametrize("length", [0, MAX_PAYLOAD_BYTES + 1])
def test_signing_enforces_the_payload_size_limit(length: int):
    with pytest.raises(ValueError, match="1 to 262144 bytes"):
        sign_payload(bytes(length), SEED)


@pytest.mark.parametrize("length", [1, 2, 3, MAX_PAYLOAD_BYTES])
def test_payload_bounds_are_inclusive(length: int):
    """1 byte to 256 KiB go through, and the largest fits the body limit."""
    signed = sign_payload(bytes(length), SEED)
    body = wrap(signed.payload, signed.keyid, signed.signature)
    assert unwrap(body) == signed
    assert len(body) <= MAX_ENVELOPE_BYTES
    with pytest.raises(Refused, match=f"the payload has {length} bytes"):
        unwrap(body, length - 1)


def test_securesystemslib_reads_and_verifies_us():
    """Another DSSE library computes the same PAE, accepts our signature and rejects a changed payload."""
    theirs = DsseEnvelope.from_dict(json.loads(BODY))  # pyright: ignore[reportUnknownMemberType]  # bare dict
    key = SSlibKey(SIGNED.keyid, "ed25519", "ed25519", {"public": PUBLIC.hex()})
    assert theirs.pae() == SIGNED.signed_bytes
    assert theirs.verify([key], 1) == {SIGNED.keyid: key}
    theirs.payload += b" "
    with pytest.raises(VerificationError):
        theirs.verify([key], 1)


def test_white_space_and_order_are_free():
    """Any order of members and any JSON white space between tokens give the same envelope."""
    reordered = {name: json.loads(BODY)[name] for name in ("signatures", "payloadType", "payload")}
    [signature] = reordered["signatures"]
    reordered["signatures"] = [{"sig": signature["sig"], "keyid": signature["keyid"]}]
    assert unwrap(json.dumps(reordered, indent="\t").encode()) == SIGNED
    assert unwrap(b"\r\n " + BODY.replace(b",", b" ,\t").replace(b":", b"\n:") + b"\r\n") == SIGNED


def test_every_single_bit_flip_is_rejected():
    keys = {SIGNED.keyid: PUBLIC}
    for bit in range(len(BODY) * 8):
        flipped = bytearray(BODY)
        flipped[bit // 8] ^= 1 << bit % 8
        try:
            envelope = unwrap(bytes(flipped))
        except Refused:
            continue
        key = keys.get(envelope.keyid)
        assert key is None or not ed25519.verify(key, envelope.signed_bytes, envelope.signature), bit


B64 = base64.b64encode(SIGNED.payload)
SIG = base64.b64encode(SIGNED.signature)
TYPE = PAYLOAD_TYPE.encode()
KEYID = SIGNED.keyid.encode()
SIGNATURES = b'[{"keyid":"%b","sig":"%b"}]' % (KEYID, SIG)


def body(payload: bytes = B64, kind: bytes = TYPE, signatures: bytes = SIGNATURES) -> bytes:
    """Make an envelope out of the JSON texts of its parts."""
    return b'{"payload":"%b","payloadType":"%b","signatures":%b}' % (payload, kind, signatures)


def signature(keyid: bytes = KEYID, sig: bytes = SIG) -> bytes:
    """Make an envelope with other members in its signature."""
    return body(signatures=b'[{"keyid":"%b","sig":"%b"}]' % (keyid, sig))


MALFORMED = {
    "empty": b"",
    "no JSON": b"hello",
    "an array": b"[]",
    "null": b"null",
    "truncated": BODY[:-1],
    "trailing garbage": BODY + b"x",
    "two documents": BODY + BODY,
    "byte order mark": b"\xef\xbb\xbf" + BODY,
    "NUL after it": BODY + b"\0",
    "form feed is no JSON white space": BODY + b"\f",
    "bad UTF-8 in a value": body(payload=b"\xff\xff\xff\xff"),
    "bad UTF-8 in a name": BODY.replace(b'"payload"', b'"p\xffyload"'),
    "bad UTF-8 outside": b"\xff" + BODY,
    "depth bomb": b"[" * 100_000,
    "depth bomb in a member": body(signatures=b'{"a":' * 10_000),
    "extra member": BODY[:-1] + b',"extra":1}',
    "extra signature member": BODY.replace(b'"keyid"', b'"x":1,"keyid"'),
    "payload absent": BODY.replace(b'"payload":"%b",' % B64, b""),
    "payloadType absent": BODY.replace(b'"payloadType":"%b",' % TYPE, b""),
    "signatures absent": BODY.replace(b',"signatures":%b' % SIGNATURES, b""),
    "keyid absent": BODY.replace(b'"keyid":"%b",' % KEYID, b""),
    "sig absent": BODY.replace(b',"sig":"%b"' % SIG, b""),
    "capital member name": BODY.replace(b'"payload"', b'"Payload"'),
    "snake case member name": BODY.replace(b'"payloadType"', b'"payload_type"'),
    "space in a member name": BODY.replace(b'"payload"', b'"payload "'),
    "repeated payload": BODY[:-1] + b',"payload":"%b"}' % B64,
    "repeated payload, null first": BODY.replace(b"{", b'{"payload":null,', 1),
    "repeated payloadType": BODY[:-1] + b',"payloadType":"%b"}' % TYPE,
    "repeated signatures": BODY[:-1] + b',"signatures":%b}' % SIGNATURES,
    "repeated keyid": BODY.replace(b'"keyid"', b'"keyid":"","keyid"'),
    "repeated sig": BODY.replace(b'"sig"', b'"sig":"","sig"'),
    "escaped member name": BODY.replace(b'"payload"', rb'"p\u0061yload"'),
    "escaped signature member name": BODY.replace(b'"sig"', rb'"\u0073ig"'),
    "escaped name, repeated": BODY[:-1] + rb',"\u0070ayload":"%b"}' % B64,
    "escaped solidus in a value": BODY.replace(b"application/", rb"application\/"),
    "escaped letter in the keyid": signature(keyid=rb"\u0031" + KEYID[1:]),
    "no signature": body(signatures=b"[]"),
    "two signatures": body(signatures=SIGNATURES[:-1] + b"," + SIGNATURES[1:]),
    "signatures an object": body(signatures=SIGNATURES[1:-1]),
    "signatures null": body(signatures=b"null"),
    "a string as signature": body(signatures=b'["%b"]' % SIG),
    "another payloadType": body(kind=b"application/json"),
    "payloadType in capitals": body(kind=TYPE.upper()),
    "payloadType with a parameter": body(kind=TYPE + b"; charset=utf-8"),
    "payloadType with a space": body(kind=TYPE + b" "),
    "payloadType a number": BODY.replace(b'"%b"' % TYPE, b"1"),
    "payload a number": BODY.replace(b'"%b"' % B64, b"1"),
    "payload null": BODY.replace(b'"%b"' % B64, b"null"),
    "payload empty": body(payload=b""),
    "payload unpadded": body(payload=b"e30"),
    "payload padded too much": body(payload=b"e30=="),
    "payload padded by a whole group": body(payload=b"e30====="),
    "payload with stray trailing bits": body(payload=b"e31="),
    "payload in base64url": body(payload=b"_-8="),
    "payload with a space": body(payload=b"e3 0="),
    "payload with an escaped line break": body(payload=rb"e30=\n"),
    "payload with data after the padding": body(payload=b"e30=e30="),
    "payload with one character left over": body(payload=b"e30A0"),
    "payload beyond ASCII": body(payload="é30=".encode()),
    "signature 63 bytes": signature(sig=base64.b64encode(bytes(63))),
    "signature 65 bytes": signature(sig=base64.b64encode(bytes(65))),
    "signature empty": signature(sig=b""),
    "signature unpadded": signature(sig=SIG.rstrip(b"=")),
    "signature with stray trailing bits": signature(sig=base64.b64encode(bytes(64))[:-3] + b"B=="),
    "signature in hexadecimal": signature(sig=SIGNED.signature.hex().encode()),
    "keyid 42 characters": signature(keyid=KEYID[:-1]),
    "keyid 44 characters": signature(keyid=KEYID + b"A"),
    "keyid with a line break after it": signature(keyid=KEYID + rb"\n"),
    "keyid in base64": signature(keyid=KEYID[:-1] + b"+"),
    "keyid beyond ASCII": signature(keyid=KEYID[:-1] + "é".encode()),
    "keyid empty": signature(keyid=b""),
    "keyid null": BODY.replace(b'"%b"' % KEYID, b"null"),
}


@pytest.mark.parametrize("malformed", MALFORMED.values(), ids=MALFORMED.keys())
def test_malformed_envelopes_are_rejected_without_quoting_the_body(malformed: bytes):
    assert malformed != BODY
    with pytest.raises(Refused) as caught:
        unwrap(malformed)
    assert caught.value.reason is Reason.ENVELOPE_MALFORMED
    assert caught.value.__cause__ is None
    assert caught.value.__suppress_context__ or caught.value.__context__ is None
    assert SIGNED.keyid not in str(caught.value)


@given(st.binary(max_size=200) | st.text(max_size=200).map(str.encode))
def test_random_bytes_are_rejected_as_malformed(noise: bytes):
    with pytest.raises(Refused) as caught:
        unwrap(noise)
    assert caught.value.reason is Reason.ENVELOPE_MALFORMED


def test_an_undecodable_body_is_identified_by_a_prefixed_sha256():
    expected = hashlib.sha256(b"postseal-undecodable\x00" + BODY).digest()
    assert undecodable_identity(BODY) == expected
    assert expected != SIGNED.identity
