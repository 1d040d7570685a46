"""Destination secrets: signing requests with them, and encrypting them at rest.

Signatures follow Standard Webhooks. The envelope has its own signature; the request signature adds that the request is
recent and meant for this destination, and any webhook library can verify it.
"""

import base64
import hmac
import os
import re
import secrets
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from uuid import UUID

from nacl.exceptions import CryptoError
from nacl.secret import Aead

from postseal.errors import PostsealError, StartupError
from postseal.limits import pause_in_background
from postseal.private_files import NotPrivate, exists, read_private, sync_folder, write_private
from postseal.sensitive import hides_locals
from postseal.wire import ed25519

ID, TIMESTAMP, SIGNATURE = "webhook-id", "webhook-timestamp", "webhook-signature"
TOLERANCE_S = 300
MAX_SIGNATURES = 32
KEY_BYTES = 32
REPLACE_SECRETS = (
    "Then run `postseal destination rotate-secret` for each push destination and `postseal webhook rotate-secret` for "
    "each webhook, and give the receivers their new secrets. To end the backoffs, run `postseal delivery send-now "
    "--all --code secret_unusable` and `postseal webhook send-now --all`."
)
RESTORE_KEY = (
    "Copy the current key from a machine where postseal works, or from a backup. "
    f"If that key was stolen, or every copy is lost, run `postseal migrate --new-deployment-key`. {REPLACE_SECRETS}"
)
_FORMAT_VERSION = b"\x01"
PROBE = b'{"probe":true}'
"""The body of a destination test. It is not a valid envelope."""


class Scheme(StrEnum):
    """A Standard Webhooks signature scheme."""

    V1 = "v1"  # HMAC-SHA256 with a shared secret
    V1A = "v1a"  # Ed25519; the receiver has only the public key


@dataclass(frozen=True, slots=True)
class Secret:
    """A destination's request signing key: 24 to 64 random bytes for `v1`, an `ed25519.expand_seed` for `v1a`."""

    scheme: Scheme
    key: bytes = field(repr=False)


class SignatureInvalid(Exception):
    """A request failed verification. The message quotes nothing from the request."""


class SecretUnusable(PostsealError):
    """A secret was encrypted with another deployment key, or for another destination."""


def make_secret(scheme: Scheme) -> Secret:
    """Generate a random secret."""
    key = secrets.token_bytes(KEY_BYTES) if scheme is Scheme.V1 else ed25519.expand_seed(ed25519.generate())
    return Secret(scheme, key)


def for_receiver(secret: Secret) -> str:
    """Format the key that a receiver verifies with: the shared secret, or the public key."""
    prefix, key = ("whsec_", secret.key) if secret.scheme is Scheme.V1 else ("whpk_", secret.key[ed25519.SEED_BYTES :])
    return prefix + base64.b64encode(key).decode()


async def sign(
    keys: Sequence[Secret], delivery: UUID, body: bytes, now_s: float, tenant: str | None = None
) -> dict[str, str]:
    """Return the three webhook headers, with one signature per secret and `v1a` signatures first.

    Each signature hashes the whole body, so it first waits if `tenant` has used up its share of the event loop.
    """
    webhook_id, timestamp = str(delivery), str(int(now_s))
    message = f"{webhook_id}.{timestamp}.".encode() + body
    signatures: list[str] = []
    for each in sorted(keys, key=lambda each: each.scheme is Scheme.V1):
        await pause_in_background(tenant)
        is_shared = each.scheme is Scheme.V1
        signature = hmac.digest(each.key, message, "sha256") if is_shared else ed25519.sign_with(each.key, message)
        signatures.append(f"{each.scheme},{base64.b64encode(signature).decode()}")
    return {ID: webhook_id, TIMESTAMP: timestamp, SIGNATURE: " ".join(signatures)}


class Verifier:
    """Verifies requests with `whsec_…` and `whpk_…` keys. Raises ValueError for an invalid key, or without any."""

    @hides_locals
    def __init__(self, keys: Iterable[str]) -> None:
        self._shared: list[bytes] = []
        self._public: list[bytes] = []
        for text in keys:
            prefix, _, encoded = text.partition("_")
            key = _decode_or_empty(encoded)
            if prefix == "whpk":
                ed25519.check_public_key(key)
                self._public.append(key)
            elif prefix == "whsec" and len(key) in range(24, 65):
                self._shared.append(key)
            else:
                raise ValueError("A shared secret must be whsec_ followed by 24 to 64 bytes in base64.")
        if not self._shared and not self._public:
            raise ValueError("A shared secret or a public key is required.")

    @hides_locals
    def verify(self, headers: Mapping[str, str], body: bytes, now_s: float) -> None:
        """Raise SignatureInvalid unless a signature is valid and recent. Header names must be in lower case."""
        webhook_id, timestamp, signatures = (headers.get(name, "") for name in (ID, TIMESTAMP, SIGNATURE))
        if not (webhook_id and timestamp and signatures):
            raise SignatureInvalid("a webhook header is missing")
        if not re.fullmatch(r"[0-9]{1,12}", timestamp) or abs(int(timestamp) - now_s) > TOLERANCE_S:
            raise SignatureInvalid(f"the timestamp is invalid or more than {TOLERANCE_S} seconds off")
        message = f"{webhook_id}.{timestamp}.".encode() + body
        digests = [hmac.digest(key, message, "sha256") for key in self._shared]
        for entry in signatures.split(" ")[:MAX_SIGNATURES]:
            scheme, _, encoded = entry.partition(",")
            signature = _decode_or_empty(encoded)
            if scheme == Scheme.V1 and any(hmac.compare_digest(digest, signature) for digest in digests):
                return
            if scheme == Scheme.V1A and any(ed25519.verify(key, message, signature) for key in self._public):
                return
        raise SignatureInvalid("no valid signature")


def _decode_or_empty(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except ValueError:
        return b""


class DeploymentKey:
    """Encrypts secrets with XChaCha20-Poly1305. The key is a file and never enters the database."""

    def __init__(self, key: bytes) -> None:
        self._aead = Aead(key)
        self.fingerprint = hmac.digest(key, b"postseal deployment key fingerprint", "sha256")
        self.nats_seed = hmac.digest(key, b"postseal nats key", "sha256")

    def encrypt(self, tenant: str, stream: int, secret: Secret) -> bytes:
        """Encrypt a secret so that it decrypts only for the same tenant, stream and scheme."""
        return _FORMAT_VERSION + self._aead.encrypt(secret.key, _associated_data(tenant, stream, secret.scheme))

    def open_all(self, tenant: str, stream: int, encrypted: Iterable[tuple[str, bytes]]) -> list[Secret]:
        """Decrypt (scheme, ciphertext) pairs, and skip a pair that fails. Raises SecretUnusable if all fail."""
        pairs, decrypted = list(encrypted), list[Secret]()
        for scheme, ciphertext in pairs:
            if ciphertext.startswith(_FORMAT_VERSION):
                with suppress(ValueError, CryptoError):
                    key = self._aead.decrypt(ciphertext[1:], _associated_data(tenant, stream, scheme))
                    decrypted.append(Secret(Scheme(scheme), key))
        if pairs and not decrypted:
            raise SecretUnusable("Cannot decrypt the destination's secret with this deployment key file.")
        return decrypted


def _associated_data(tenant: str, stream: int, scheme: str) -> bytes:
    return f"postseal destination secret\0{tenant}\0{stream}\0{scheme}".encode()


def load_deployment_key(file: Path, *, make: bool, fingerprint: bytes | None = None) -> DeploymentKey:
    """Read the deployment key from a private file, or with `make` create a missing file. Raises StartupError.

    With the database's `fingerprint`, only the matching key is accepted and no file is created.
    """
    try:
        if make and fingerprint is None and not exists(file):
            _create_key_file(file)
        raw = read_private(file, KEY_BYTES + 1)
    except FileNotFoundError:
        advice = RESTORE_KEY if fingerprint else "Copy it from another machine, or create it with `postseal migrate`."
        raise StartupError(f"there is no deployment key file {file}. {advice}") from None
    except OSError as error:
        raise StartupError(f"cannot use the deployment key file {file}: {error.strerror}") from None
    except NotPrivate as error:
        advice = "To replace an exposed key, follow docs/runbooks/compromised-key.md."
        raise StartupError(f"the deployment key file {file} is not used: {error}. {advice}") from None
    if len(raw) != KEY_BYTES:
        raise StartupError(f"the deployment key file {file} does not hold exactly {KEY_BYTES} bytes")
    key = DeploymentKey(raw)
    if fingerprint not in (None, key.fingerprint):
        raise StartupError(
            f"the deployment key file {file} does not match the key that encrypts the database's secrets. {RESTORE_KEY}"
        )
    return key


def _create_key_file(file: Path) -> None:
    """Create the file atomically and durably. If several processes race, the first key wins."""
    if not file.parent.is_dir():
        raise StartupError(f"there is no folder {file.parent} for the deployment key file. Create it.")
    temporary = file.with_name(f"{file.name}.{secrets.token_hex(8)}")
    write_private(temporary, secrets.token_bytes(KEY_BYTES))
    try:
        with suppress(FileExistsError):
            os.link(temporary, file)
        sync_folder(file.parent)
    finally:
        temporary.unlink()
