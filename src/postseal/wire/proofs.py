"""How callers prove their identity: credentials, enrolment proofs and signed requests (protocol section 8)."""

import base64
import hashlib
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final
from uuid import UUID, uuid4

from postseal.wire import ed25519
from postseal.wire.envelope import canonical_json, pae, to_base64url

# A credential is `ps_<public id>_<secret>`. The secret has 256 random bits, so SHA-256 is a sufficient hash.
_CREDENTIAL = re.compile(r"ps_([0-9a-f]{32})_([A-Za-z0-9_-]{43})", re.ASCII)


@dataclass(frozen=True, slots=True)
class PlainCredential:
    """A credential with its plain text, which `repr` hides."""

    credential_id: UUID
    secret_hash: bytes = field(repr=False)
    _token: str = field(repr=False)

    def reveal(self) -> str:
        """Return the plain text."""
        return self._token


def generate_credential() -> PlainCredential:
    """Generate a credential."""
    return parse_credential(f"ps_{uuid4().hex}_{to_base64url(secrets.token_bytes(32))}")


def parse_credential(text: str) -> PlainCredential:
    """Split a credential into its id and secret hash. Raises ValueError without quoting the text."""
    parts = _CREDENTIAL.fullmatch(text)
    if parts is None:
        raise ValueError("not a postseal credential")
    return PlainCredential(UUID(parts[1]), hashlib.sha256(parts[2].encode()).digest(), text)


FLEET_CODE_PREFIX: Final = "psf_"  # A code for one device starts with `pse_`.

# An enrolment proof binds a new key to a device and an enrolment code.
ENROLMENT_PAYLOAD_TYPE = "application/vnd.controlplane.enrolment.v1+json"


def proof_bytes(*, code: str, device: str, keyid: str, tenant: str) -> bytes:
    """Return the bytes that a proof signs."""
    payload = canonical_json({"code": code, "device": device, "keyid": keyid, "tenant": tenant})
    return pae(ENROLMENT_PAYLOAD_TYPE, payload)


def recovery_code(credential_id: UUID, secret_hash: bytes) -> str:
    """Return the `code` of a proof that requests this credential. It cannot equal an enrolment code or a key id."""
    return f"{credential_id}:{to_base64url(secret_hash)}"


def sign_proof(seed: bytes, *, code: str, device: str, keyid: str, tenant: str) -> bytes:
    """Return the 64-byte proof for enrolling `keyid`. `seed` is that key, or a current key that vouches for it."""
    return ed25519.sign(seed, proof_bytes(code=code, device=device, keyid=keyid, tenant=tenant))


def verify_proof(public_key: bytes, proof: bytes, *, code: str, device: str, keyid: str, tenant: str) -> bool:
    """Return whether `public_key` is valid and `proof` is its signature over these four values."""
    try:
        ed25519.check_public_key(public_key)
    except ValueError:
        return False
    message = proof_bytes(code=code, device=device, keyid=keyid, tenant=tenant)
    return ed25519.verify(public_key, message, proof)


# A device signs the method, the path and the body's digest (RFC 9530) with an HTTP message signature (RFC 9421). The
# signature needs no timestamp, because every signed request is idempotent or numbered.
_COMPONENTS: Final = '("@method" "@path" "content-digest")'
_LABEL: Final = r"([a-z*][a-z0-9_.*-]{0,31})"
_PARAMETER: Final = r';([a-z*][a-z0-9_.*-]{0,31})=("[ !#-\[\]-~]{0,128}"|[0-9]{1,15})'
_INPUT: Final = re.compile(rf"{_LABEL}=({re.escape(_COMPONENTS)}((?:{_PARAMETER}){{1,8}}))")
_SIGNATURE: Final = re.compile(rf"{_LABEL}=:([A-Za-z0-9+/]{{86}}==):")
_ALLOWED_PARAMETERS: Final = frozenset({"keyid", "alg", "created", "nonce", "tag"})
"""Other parameters, such as `expires`, are refused because they could state a restriction that we do not enforce."""


@dataclass(frozen=True, slots=True)
class RequestSignature:
    """Parsed signature headers, not yet verified."""

    keyid: str
    _digest_field: str
    _parameters: str
    _signature: bytes = field(repr=False)

    def verify(self, public_key: bytes, *, method: str, path: str, body: bytes) -> bool:
        """Return whether `public_key` signed this request."""
        message = _signature_base(method, path, self._digest_field, self._parameters)
        return self._digest_field == _digest(body) and ed25519.verify(public_key, message, self._signature)


def sign_request(seed: bytes, *, method: str, path: str, body: bytes) -> dict[str, str]:
    """Return the header fields that sign a request with the key of `seed`."""
    digest = _digest(body)
    parameters = f'{_COMPONENTS};keyid="{ed25519.thumbprint(ed25519.public_key(seed))}"'
    signature = ed25519.sign(seed, _signature_base(method, path, digest, parameters))
    return {
        "Content-Digest": digest,
        "Signature-Input": f"sig1={parameters}",
        "Signature": f"sig1=:{base64.b64encode(signature).decode('ascii')}:",
    }


def parse_signature(headers: Mapping[str, str]) -> RequestSignature:
    """Parse the signature headers, looked up by lower-case name. Raises ValueError."""
    try:
        digest_field, described, signed = (headers[name] for name in ("content-digest", "signature-input", "signature"))
    except KeyError as missing:
        raise ValueError(f"the header field {missing} is missing") from None
    given, signature = _INPUT.fullmatch(described), _SIGNATURE.fullmatch(signed)
    if given is None or signature is None or given[1] != signature[1]:
        raise ValueError("the signature-input or signature header is malformed")
    parameters = dict(re.findall(_PARAMETER, given[3]))
    keyid = parameters.get("keyid", "").strip('"')
    if not keyid or not parameters.keys() <= _ALLOWED_PARAMETERS or parameters.get("alg", '"ed25519"') != '"ed25519"':
        raise ValueError("the signature needs the parameter keyid, and may have alg (ed25519), created, nonce and tag")
    return RequestSignature(keyid, digest_field, given[2], base64.b64decode(signature[2]))


def _digest(body: bytes) -> str:
    return f"sha-256=:{base64.b64encode(hashlib.sha256(body).digest()).decode('ascii')}:"


def _signature_base(method: str, path: str, digest_field: str, parameters: str) -> bytes:
    lines = (
        f'"@method": {method}',
        f'"@path": {path}',
        f'"content-digest": {digest_field}',
        f'"@signature-params": {parameters}',
    )
    return "\n".join(lines).encode()
