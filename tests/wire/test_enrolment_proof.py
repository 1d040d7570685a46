"""Proof of possession at enrolment."""

import hashlib
from itertools import count

from nacl import bindings

from postseal.wire import ed25519, proofs

SEED = bytes(range(32))
PUBLIC = ed25519.public_key(SEED)
CLAIM = {"code": "c0de", "device": "device-01", "keyid": ed25519.thumbprint(PUBLIC), "tenant": "acme"}


def test_proof_bytes():
    """The signed bytes are the PAE of the enrolment type and the canonical members, byte for byte."""
    expected = (
        b"DSSEv1 46 application/vnd.controlplane.enrolment.v1+json 106 "
        b'{"code":"c0de","device":"device-01",'
        b'"keyid":"1IG2tMH7J2wbJZnOf8LJzQitKf7LMvoAElsuDMVM54Y","tenant":"acme"}'
    )
    assert proofs.proof_bytes(**CLAIM) == expected


def test_a_proof_is_valid_only_for_its_own_claim():
    proof = proofs.sign_proof(SEED, **CLAIM)
    assert proofs.verify_proof(PUBLIC, proof, **CLAIM)
    for name in CLAIM:
        assert not proofs.verify_proof(PUBLIC, proof, **{**CLAIM, name: "other"})
    assert not proofs.verify_proof(ed25519.public_key(bytes(32)), proof, **CLAIM)
    assert not proofs.verify_proof(PUBLIC, bytes(64), **CLAIM)
    assert not proofs.verify_proof(PUBLIC, proof[:-1], **CLAIM)


def test_a_key_of_mixed_order_proves_nothing():
    """Several mixed-order keys share one private key, and their signatures verify."""
    order = 2**252 + 27742317777372353535851937790883648493
    of_order_two = (2**255 - 20).to_bytes(32, "little")
    mixed = bindings.crypto_core_ed25519_add(PUBLIC, of_order_two)
    private = int.from_bytes(hashlib.sha512(SEED).digest()[:32], "little") & (2**254 - 8) | 2**254
    message = proofs.proof_bytes(**CLAIM)
    for nonce in count(1):
        point = bindings.crypto_scalarmult_ed25519_base_noclamp(nonce.to_bytes(32, "little"))
        factor = int.from_bytes(hashlib.sha512(point + mixed + message).digest(), "little") % order
        if factor % 2 == 0:
            break
    proof = point + ((nonce + factor * private) % order).to_bytes(32, "little")
    assert ed25519.verify(mixed, message, proof)
    assert not proofs.verify_proof(mixed, proof, **CLAIM)


def test_members_cannot_be_shifted_into_one_another():
    """Quotes in a code do not let it pose as another member."""
    proof = proofs.sign_proof(SEED, **CLAIM)
    posing = {**CLAIM, "code": 'c0de","device":"device-01', "device": ""}
    assert not proofs.verify_proof(PUBLIC, proof, **posing)
