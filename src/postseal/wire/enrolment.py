"""Proof of possession: the signature that binds a new key to a device and an enrolment code (protocol section 8)."""

from postseal.wire import canonical, dsse, ed25519

ENROLMENT_PAYLOAD_TYPE = "application/vnd.controlplane.enrolment.v1+json"


def proof_bytes(*, code: str, device: str, keyid: str, tenant: str) -> bytes:
    """Return the bytes that a proof signs."""
    payload = canonical.encode({"code": code, "device": device, "keyid": keyid, "tenant": tenant})
    return dsse.pae(ENROLMENT_PAYLOAD_TYPE, payload)


def prove(seed: bytes, *, code: str, device: str, keyid: str, tenant: str) -> bytes:
    """Return the 64-byte proof for enrolling `keyid`. `seed` is that key, or a current key that vouches for it."""
    return ed25519.sign(seed, proof_bytes(code=code, device=device, keyid=keyid, tenant=tenant))


def proves(public_key: bytes, proof: bytes, *, code: str, device: str, keyid: str, tenant: str) -> bool:
    """Return whether `public_key` is valid and `proof` is its signature over these four values."""
    try:
        ed25519.check_public_key(public_key)
    except ValueError:
        return False
    message = proof_bytes(code=code, device=device, keyid=keyid, tenant=tenant)
    return ed25519.verify(public_key, message, proof)
