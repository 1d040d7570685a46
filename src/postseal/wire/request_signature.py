"""Signed device requests (protocol section 8).

A device signs the method, the path and the body's digest (RFC 9530) with an HTTP message signature (RFC 9421). The
signature needs no timestamp, because every signed request is idempotent or numbered.
"""

import base64
import binascii
import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from postseal.wire import ed25519

_COMPONENTS: Final = '("@method" "@path" "content-digest")'
_LABEL: Final = r"([a-z*][a-z0-9_.*-]{0,31})"
_PARAMETER: Final = r';([a-z*][a-z0-9_.*-]{0,31})=("[ !#-\[\]-~]{0,128}"|[0-9]{1,15})'
_INPUT: Final = re.compile(rf"{_LABEL}=({re.escape(_COMPONENTS)}((?:{_PARAMETER}){{1,8}}))")
_SIGNATURE: Final = re.compile(rf"{_LABEL}=:([A-Za-z0-9+/]{{86}}==):")
_ALLOWED_PARAMETERS: Final = frozenset({"keyid", "alg", "created", "nonce", "tag"})
"""Other parameters, such as `expires`, are refused because they could restrict the signature's validity."""


@dataclass(frozen=True, slots=True)
class RequestSignature:
    """Parsed signature headers, not yet verified."""

    keyid: str
    _digest_field: str
    _parameters: str
    _signature: bytes = field(repr=False)

    def holds(self, public_key: bytes, *, method: str, path: str, body: bytes) -> bool:
        """Return whether `public_key` signed this request."""
        message = _signature_base(method, path, self._digest_field, self._parameters)
        return self._digest_field == _digest(body) and ed25519.verify(public_key, message, self._signature)


def sign(seed: bytes, *, method: str, path: str, body: bytes) -> dict[str, str]:
    """Return the header fields that sign a request with the key of `seed`."""
    digest = _digest(body)
    parameters = f'{_COMPONENTS};keyid="{ed25519.thumbprint(ed25519.public_key(seed))}"'
    signature = ed25519.sign(seed, _signature_base(method, path, digest, parameters))
    return {
        "Content-Digest": digest,
        "Signature-Input": f"sig1={parameters}",
        "Signature": f"sig1=:{base64.b64encode(signature).decode('ascii')}:",
    }


def read(headers: Mapping[str, str]) -> RequestSignature:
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
    try:
        return RequestSignature(keyid, digest_field, given[2], base64.b64decode(signature[2], validate=True))
    except binascii.Error:
        raise ValueError("the signature is not in base64") from None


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
