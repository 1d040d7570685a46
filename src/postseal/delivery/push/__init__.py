"""Push deliveries (protocol section 7). `http.HttpSender` is the default implementation of `Sender`."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Protocol
from uuid import UUID

from msgspec import Struct

from postseal.rules.delivery import AttemptResult

PROBE: Final = b'{"probe":true}'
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


class PushRequest(Struct, frozen=True):
    """One attempt of a delivery. `body` is sent unchanged and signed with each of `secrets`, newest first."""

    delivery: UUID
    tenant: str
    project: str
    destination: str
    url: str
    body: bytes
    secrets: Sequence[Secret]
    attempt: int

    def __repr__(self) -> str:
        return f"PushRequest({self.delivery}, attempt {self.attempt})"  # Keeps the URL, body and secrets out of logs.


class Sender(Protocol):
    """The transport for push deliveries."""

    async def send(self, request: PushRequest) -> AttemptResult:
        """Make one attempt in bounded time. A receiver's failure is returned, never raised.

        The result is `ours` if a local fault prevented sending. Cancellation must release all resources.
        """
        ...
