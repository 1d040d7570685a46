"""The credential format: `ps_<public id, 32 hex digits>_<secret, 43 base64url characters>`.

The secret has 256 random bits, so SHA-256 is a sufficient hash.
"""

import hashlib
import re
import secrets
from dataclasses import dataclass
from uuid import UUID, uuid4

from postseal.wire import base64url

_CREDENTIAL = re.compile(r"ps_([0-9a-f]{32})_([A-Za-z0-9_-]{43})", re.ASCII)


@dataclass(frozen=True, slots=True)
class PlainCredential:
    """A credential with its plain text, which `repr` hides."""

    credential_id: UUID
    secret_hash: bytes
    _token: str

    def __repr__(self) -> str:
        return f"PlainCredential({self.credential_id})"

    def reveal(self) -> str:
        """Return the plain text."""
        return self._token


def generate_credential() -> PlainCredential:
    """Generate a credential."""
    return parse(f"ps_{uuid4().hex}_{base64url.encode(secrets.token_bytes(32))}")


def parse(text: str) -> PlainCredential:
    """Split a credential into its id and secret hash. Raises ValueError without quoting the text."""
    parts = _CREDENTIAL.fullmatch(text)
    if parts is None:
        raise ValueError("not a postseal credential")
    return PlainCredential(UUID(parts[1]), hashlib.sha256(parts[2].encode()).digest(), text)
