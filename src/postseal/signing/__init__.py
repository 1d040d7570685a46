"""The interface to tenants' private signing keys, which never enter the database (protocol section 7).

`pem_folder.PemFolder` is the default implementation.
"""

from typing import Protocol

from postseal.errors import PostsealError
from postseal.rules.delivery import EnqueueCode


class SigningFailed(PostsealError):
    """Signing failed for the reason in `code`. No sequence number was used."""

    def __init__(self, code: EnqueueCode, message: str) -> None:
        super().__init__(message)
        self.code = code


class SigningKeys(Protocol):
    """A store of private keys, such as a folder or a key management service."""

    async def sign(self, tenant: str, keyid: str, message: bytes) -> bytes:
        """Return the 64-byte Ed25519 signature of `message`. Raises SigningFailed if the key is missing or unusable.

        The caller holds the destination's lock in a transaction, so return within a second or two.
        """
        ...
