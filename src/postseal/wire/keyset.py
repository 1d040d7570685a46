"""Signed key sets, which let a receiver that trusts an old signing key learn the tenant's new keys.

A key set is a DSSE envelope with one signature from each key that may vouch for the others. The payload of a version
never changes. A retiring key therefore keeps its `state` after `acceptUntilMs` has passed.
"""

import binascii
from base64 import b64encode
from collections.abc import Mapping, Sequence
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from postseal.wire import ed25519
from postseal.wire.envelope import MAX_INTEGER, canonical_json, from_base64url, is_canonical, pae

KEYSET_PAYLOAD_TYPE = "application/vnd.controlplane.keyset.v1+json"
MAX_KEYSET_BYTES = 65_536
MAX_SET_KEYS = 64
REVOKED = "revoked"


class KeysetRefused(ValueError):
    """The key set is invalid or untrusted."""


class KeysetUntrusted(KeysetRefused):
    """No trusted key signed the set: either all trusted keys were replaced, or the set is forged."""


class KeysetKey(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A signing key. `publicKey` is base64url. Only a retiring key has `acceptUntilMs`."""

    keyid: str
    public_key: str
    state: str
    accept_until_ms: int | UnsetType = UNSET


class Keyset(Struct, frozen=True, forbid_unknown_fields=True):
    """One version of a tenant's signing keys, oldest first. Includes revoked keys, but not removed keys."""

    keys: Annotated[list[KeysetKey], Meta(max_length=MAX_SET_KEYS)]
    tenant: str
    version: Annotated[int, Meta(ge=0, le=MAX_INTEGER)]

    def trusted(self) -> dict[str, bytes]:
        """Return the public keys that are not revoked, by key id."""
        return {key.keyid: from_base64url(key.public_key) for key in self.keys if key.state != REVOKED}


class KeysetSignature(Struct, frozen=True):
    """The signature of one key, in base64."""

    keyid: str
    sig: str


class SignedKeyset(Struct, frozen=True, rename="camel"):
    """A key set in a DSSE envelope."""

    payload: str
    payload_type: str
    signatures: Annotated[list[KeysetSignature], Meta(max_length=MAX_SET_KEYS)]


def encode(keyset: Keyset) -> bytes:
    """Return the canonical payload of a key set."""
    return canonical_json(keyset)


def signed_bytes(payload: bytes) -> bytes:
    """Return the bytes that a key set's signatures cover."""
    return pae(KEYSET_PAYLOAD_TYPE, payload)


def wrap(payload: bytes, signatures: Sequence[tuple[str, bytes]]) -> SignedKeyset:
    """Build the envelope from a payload and (key id, signature) pairs."""
    encoded = [KeysetSignature(keyid, b64encode(sig).decode()) for keyid, sig in signatures]
    return SignedKeyset(b64encode(payload).decode(), KEYSET_PAYLOAD_TYPE, encoded)


def verify_update(raw: bytes, *, tenant: str, trusted: Mapping[str, bytes], version: int) -> Keyset:
    """Verify an update, whose keys then replace the `trusted` keys.

    Raises KeysetRefused if no trusted key signed the set, or it is for another tenant or older than `version`.
    """
    payload, signatures = _unwrap(raw)
    message = signed_bytes(payload)
    if not any(keyid in trusted and ed25519.verify(trusted[keyid], message, sig) for keyid, sig in signatures):
        raise KeysetUntrusted("the key set has no signature from a trusted key")
    keyset = _decode_keyset(payload)
    if keyset.tenant != tenant:
        raise KeysetRefused("the key set belongs to another tenant")
    if keyset.version < version:
        raise KeysetRefused("the key set is older than the known version")
    return keyset


def trust_on_first_use(raw: bytes, *, tenant: str) -> Keyset:
    """Trust a self-signed key set on first use. This is only as secure as the transport. Raises KeysetRefused."""
    payload, _ = _unwrap(raw)
    return verify_update(raw, tenant=tenant, trusted=_decode_keyset(payload).trusted(), version=0)


def _unwrap(raw: bytes) -> tuple[bytes, list[tuple[str, bytes]]]:
    if len(raw) > MAX_KEYSET_BYTES:
        raise KeysetRefused(f"a key set has at most {MAX_KEYSET_BYTES} bytes")
    try:
        signed = msgspec.json.decode(raw, type=SignedKeyset)
        payload = binascii.a2b_base64(signed.payload, strict_mode=True)
        signatures = [(each.keyid, binascii.a2b_base64(each.sig, strict_mode=True)) for each in signed.signatures]
    except ValueError, RecursionError:
        raise KeysetRefused("the key set is not a DSSE envelope") from None
    if signed.payload_type != KEYSET_PAYLOAD_TYPE:
        raise KeysetRefused(f"payloadType is not {KEYSET_PAYLOAD_TYPE}")
    return payload, signatures


def _decode_keyset(payload: bytes) -> Keyset:
    try:
        keyset = msgspec.json.decode(payload, type=Keyset)
        for key in keyset.keys:
            public_key = from_base64url(key.public_key)
            ed25519.check_public_key(public_key)
            if ed25519.thumbprint(public_key) != key.keyid:
                raise ValueError("the key id does not match")
    except ValueError, RecursionError:
        raise KeysetRefused("the payload is not a valid key set") from None
    if not is_canonical(payload, keyset):
        raise KeysetRefused("the key set is not in canonical form")
    return keyset
