"""Unpadded base64url (RFC 4648 section 5), the encoding of keys and proofs."""

import base64


def encode(raw: bytes) -> str:
    """Encode bytes as unpadded base64url."""
    return base64.urlsafe_b64encode(raw).rstrip(b"=").decode("ascii")


def decode(text: str) -> bytes:
    """Decode canonical, unpadded base64url. Raises ValueError without quoting the text."""
    try:
        raw = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
    except ValueError:
        raise ValueError("invalid unpadded base64url") from None
    # Decoders ignore stray trailing bits.
    if encode(raw) != text:
        raise ValueError("invalid unpadded base64url")
    return raw
