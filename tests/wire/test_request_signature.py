"""The signature of a device's request: what it covers, and which forms are read."""

import base64
import hashlib

import pytest

from postseal.wire import ed25519, proofs

SEED = bytes(range(32))
PUBLIC = ed25519.public_key(SEED)
KEYID = ed25519.thumbprint(PUBLIC)
REQUEST = {"method": "POST", "path": "/v1/deliveries/claim", "body": b'{"number":1}'}
COMPONENTS = '("@method" "@path" "content-digest")'
DIGEST = f"sha-256=:{base64.b64encode(hashlib.sha256(REQUEST['body']).digest()).decode()}:"


def headers(parameters: str, *, label: str = "sig1", covered: str = COMPONENTS) -> dict[str, str]:
    """The fields as another library writes them, signed as RFC 9421 says."""
    lines = [
        '"@method": POST',
        '"@path": /v1/deliveries/claim',
        f'"content-digest": {DIGEST}',
        f'"@signature-params": {covered}{parameters}',
    ]
    signature = base64.b64encode(ed25519.sign(SEED, "\n".join(lines).encode())).decode()
    return {
        "content-digest": DIGEST,
        "signature-input": f"{label}={covered}{parameters}",
        "signature": f"{label}=:{signature}:",
    }


def test_request_signing_follows_rfc_9421():
    """The key id is the only parameter."""
    signed = proofs.sign_request(SEED, **REQUEST)
    assert {name.lower(): value for name, value in signed.items()} == headers(f';keyid="{KEYID}"')


def test_a_signature_is_bound_to_method_path_body_and_key():
    signature = proofs.parse_signature(headers(f';keyid="{KEYID}"'))
    assert signature.keyid == KEYID
    assert signature.verify(PUBLIC, **REQUEST)
    for change in ({"method": "PUT"}, {"path": "/v1/deliveries/settle"}, {"body": b'{"number":2}'}):
        assert not signature.verify(PUBLIC, **REQUEST | change)
    assert not signature.verify(ed25519.public_key(bytes(32)), **REQUEST)


@pytest.mark.parametrize(
    "parameters",
    [
        f';created=1764547200;keyid="{KEYID}"',
        f';keyid="{KEYID}";alg="ed25519";created=1;nonce="a b";tag="x"',
    ],
)
def test_extra_signature_parameters_are_accepted(parameters: str):
    """A timestamp parameter is not checked against the clock."""
    assert proofs.parse_signature(headers(parameters, label="postseal")).verify(PUBLIC, **REQUEST)


@pytest.mark.parametrize(
    "fields",
    [
        {},
        headers(""),
        headers(";created=1"),
        headers(f';keyid="{KEYID}";expires=1'),
        headers(f';keyid="{KEYID}";alg="rsa-v1_5-sha256"'),
        headers(f';keyid="{KEYID}"', covered='("@method" "@path")'),
        headers(f';keyid="{KEYID}"\n'),
        headers(f';keyid="{KEYID}"') | {"signature": "sig2=:" + "A" * 86 + "==:"},
        headers(f';keyid="{KEYID}"') | {"signature": "sig1=:AAAA:"},
        {name: value for name, value in headers(f';keyid="{KEYID}"').items() if name != "content-digest"},
    ],
)
def test_unsupported_signature_formats_are_rejected(fields: dict[str, str]):
    with pytest.raises(ValueError, match=r"signature|missing"):
        proofs.parse_signature(fields)
