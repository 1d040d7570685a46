"""Encrypts a batch and its verdicts on their way through a broker that is not trusted (protocol section 10).

A device makes a key pair for each batch. Only that device and the service know the resulting keys, so a stored message
reveals no credential, and nobody else can forge the reply or reuse it for another batch.
"""

import re
from dataclasses import dataclass
from typing import Annotated, Self

import msgspec
from nacl import bindings
from nacl.secret import Aead

KEY_PATH = "/v1/device/nats-key"
SUBJECT = "postseal.envelopes"
TENANT_SUBJECT = re.compile(r"^postseal\.envelopes\.([a-z0-9_~-]{1,63})\Z")
KEY_BYTES = 32
ENCRYPTION_BYTES = Aead.NONCE_SIZE + Aead.MACBYTES
CONTEXT = b"postseal-nats-v1"


def subject_of(tenant: str) -> str:
    """Return the subject for a tenant's batches. The broker limits the backlog of each subject."""
    return f"{SUBJECT}.{tenant.replace('.', '~')}"


class NatsKey(msgspec.Struct, frozen=True, rename="camel"):
    """The service's X25519 public key, in base64url. It is null if the service does not use NATS.

    A reply counts only if it has the same `instance`.
    """

    public_key: Annotated[str, msgspec.Meta(min_length=43, max_length=43)] | None
    subject: Annotated[str, msgspec.Meta(pattern=TENANT_SUBJECT.pattern)]
    instance: str = ""


class Reply(msgspec.Struct, frozen=True):
    """The response that the batch would get over HTTP."""

    status: int
    headers: dict[str, str]
    body: str
    instance: str = ""


class ServiceKey:
    """The service's key pair, made from a secret seed of 32 bytes.

    A copy of the installation has the same keys, so `instance` identifies the running database.
    """

    instance = ""

    def __init__(self, seed: bytes) -> None:
        self.public, self.secret = bindings.crypto_kx_seed_keypair(seed)


@dataclass(frozen=True, slots=True)
class Exchange:
    """One side's keys for one batch. Its methods raise nacl's CryptoError for invalid keys and messages."""

    batch_key: bytes  # The public half of the device's key pair.
    incoming: Aead
    outgoing: Aead

    @classmethod
    def start(cls, service_key: bytes) -> Self:
        """Make a device's keys for a new batch."""
        public, secret = bindings.crypto_kx_keypair()
        return cls(public, *map(Aead, bindings.crypto_kx_client_session_keys(public, secret, service_key)))

    @classmethod
    def accept(cls, key: ServiceKey, message: bytes) -> Self:
        """Derive the service's keys for a message."""
        public = message[:KEY_BYTES]
        return cls(public, *map(Aead, bindings.crypto_kx_server_session_keys(key.public, key.secret, public)))

    def reply_subject(self, subject: str) -> str:
        """Return the subject of the reply to a batch on `subject`. Raises ValueError unless that is a tenant's subject.

        The broker has checked that the publisher may use `subject`. The reply therefore stays under the publisher's
        prefix, even if the batch contains another tenant's credential.
        """
        if not (tenant := TENANT_SUBJECT.match(subject)):
            raise ValueError("the subject names no tenant")
        return f"postseal.verdicts.{tenant[1]}.{self.batch_key.hex()}"

    def encrypt_batch(self, authorization: bytes, body: bytes) -> bytes:
        """Return the message for an Authorization header's value and a batch."""
        return self.batch_key + self.outgoing.encrypt(authorization + b"\n" + body, CONTEXT)

    def decrypt_batch(self, message: bytes) -> tuple[bytes, bytes]:
        """Return the Authorization header's value and the batch."""
        authorization, _, body = self.incoming.decrypt(message[KEY_BYTES:], CONTEXT).partition(b"\n")
        return authorization, body

    def encrypt_reply(self, reply: Reply) -> bytes:
        """Return the message for the reply subject."""
        return self.outgoing.encrypt(msgspec.json.encode(reply), CONTEXT)

    def decrypt_reply(self, message: bytes) -> Reply:
        """Return the service's reply to this batch. Raises ValueError for a malformed one."""
        try:
            return msgspec.json.decode(self.incoming.decrypt(message, CONTEXT), type=Reply)
        except RecursionError:
            raise ValueError("the reply is nested too deep") from None
