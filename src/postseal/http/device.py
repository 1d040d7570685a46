"""What a device renews by itself: its key and its credential. It signs both requests.

Each call costs a permit of the device's, of which there are few: every key and credential is a row that stays.
"""

import time
from collections.abc import Callable
from typing import Annotated
from uuid import UUID

from msgspec import Meta, Struct

from postseal.correlation import new_correlation_id
from postseal.database.pool import Database
from postseal.errors import Refused
from postseal.http.documents import Nothing, milliseconds
from postseal.http.routing import Asked, Call, Router
from postseal.limits import Rate, RateLimiter
from postseal.outcomes import Reason
from postseal.registry.authentication import RateLimited, Role, VerifiedIdentity
from postseal.registry.enrolment import add_key, renew_credential
from postseal.wire import base64url

DEVICES = (Role.DEVICE,)
RATE = Rate(per_s=0.1, burst=60)
"""Of one device."""
OF_ALL = (Reason.ENROLMENT_REFUSED,)


class FurtherKey(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """A new Ed25519 public key and its proof, both in base64url.

    The proof is that of an enrolment, with the id of the key that signs the request as its code.
    """

    public_key: Annotated[str, Meta(min_length=43, max_length=43)]
    proof: Annotated[str, Meta(min_length=86, max_length=86)]


class DeviceKeys(Struct, frozen=True, rename="camel"):
    """The key that is active now, and the one that signed the request.

    That one brings something new until `acceptUntilMs`; null once that is over, or where it does not retire.
    """

    keyid: str
    replaces: str
    accept_until_ms: int | None


class NextCredential(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """The public id of a credential that the device has made, and the SHA-256 of its secret in base64url."""

    credential_id: UUID
    secret_hash: Annotated[str, Meta(min_length=43, max_length=43)]


class RenewedCredential(Struct, frozen=True, rename="camel"):
    """When the device's next credential expires, which is valid from now on."""

    expires_at_ms: int


class RenewalCalls:
    """A device's own renewals over HTTP. `database` is the administrators' part."""

    def __init__(
        self,
        database: Database,
        *,
        credential_lifetime_s: int,
        overlap_s: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._database = database
        self._credential_lifetime_s = credential_lifetime_s
        self._overlap_s = overlap_s
        self._limiter = RateLimiter(RATE, clock)

    def calls(self, reception: Router) -> list[Call]:
        """All of them."""
        return [
            reception.change(
                "/v1/device/keys",
                self.add,
                roles=DEVICES,
                body=FurtherKey,
                answer=DeviceKeys,
                reasons=(*OF_ALL, Reason.CONFLICT),
                is_signed=True,
            ),
            reception.change(
                "/v1/device/credential",
                self.renew,
                roles=DEVICES,
                body=NextCredential,
                answer=RenewedCredential,
                reasons=(*OF_ALL, Reason.NOT_FOUND, Reason.CONFLICT),
                is_signed=True,
            ),
        ]

    async def add(self, asked: Asked[Nothing, FurtherKey]) -> DeviceKeys:
        """Rotate the device's key; the same key again brings the same answer."""
        self._take_permit(asked.caller)
        try:
            public_key, proof = base64url.decode(asked.body.public_key), base64url.decode(asked.body.proof)
        except ValueError:
            raise Refused(Reason.REQUEST_INVALID, "publicKey and proof must be in base64url without padding") from None
        added = await add_key(
            self._database,
            asked.caller,
            signer=asked.signer,
            public_key=public_key,
            proof=proof,
            overlap_s=self._overlap_s,
        )
        until = added.accept_until
        return DeviceKeys(added.keyid, added.replaces, None if until is None else milliseconds(until))

    async def renew(self, asked: Asked[Nothing, NextCredential]) -> RenewedCredential:
        """Accept the device's next credential; the one of the call stays valid. The same request changes nothing."""
        self._take_permit(asked.caller)
        try:
            secret_hash = base64url.decode(asked.body.secret_hash)
        except ValueError:
            raise Refused(Reason.REQUEST_INVALID, "secretHash must be in base64url without padding") from None
        expires_at = await renew_credential(
            self._database,
            asked.caller,
            new_id=asked.body.credential_id,
            secret_hash=secret_hash,
            lifetime_s=self._credential_lifetime_s,
        )
        return RenewedCredential(milliseconds(expires_at))

    def _take_permit(self, caller: VerifiedIdentity) -> None:
        quota = self._limiter.take(f"{caller.tenant}/{caller.device}")
        if not quota.granted:
            raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())
