"""Checks 0 and 1: who is calling, asked before any work is done for them (protocol section 4).

0. the peer limit, keyed by the network peer; only a credential that was not valid here within the last day is
   charged, and one that turns out to be valid gets its permit back: neither a fleet nor one bad host behind an address
   keeps the others behind it from being heard. A peer beyond its limit is slowed down first, and refused only if too
   many of its requests wait
1. the credential becomes a VerifiedIdentity

Then each caller has permits for everything that it asks for. Envelopes and claims have limits of their own (`inbox.py`,
`pulling.py`); all other calls share the one here, by what they cost.
"""

import asyncio
import hashlib
from collections.abc import Callable

from postseal.correlation import new_correlation_id
from postseal.errors import Refused
from postseal.identity.verified import CredentialVerifier, Role, VerifiedIdentity
from postseal.limits import Cache, Lookups, Quota, Rate, RateLimiter, peer_key
from postseal.outcomes import Reason

REMEMBERED_CREDENTIALS = 20_000
REMEMBERED_FOR_S = 5.0
"""A revoked credential is refused after these seconds at the latest; an operator's at once."""
ONCE_VALID_CREDENTIALS = 100_000
ONCE_VALID_FOR_S = 86_400.0
"""How long a credential that was valid is verified again without a charge."""
PEER_WAIT_S = 3.0
"""How long a request waits for a permit of its peer."""
CALLS = Rate(per_s=2000, burst=20_000)
"""Of one credential: about a quarter of what one process can do. One permit is the work for one envelope of a batch."""
CALL_PERMITS = 5
"""What a call costs beside its size."""
BYTES_A_PERMIT = 4096
"""Of the body of a request or an answer."""


class RateLimited(Refused):
    """Refused by a limiter; `quota` says when to come again."""

    audited = False
    """Whether the refusal has its audit event already."""

    def __init__(self, reason: Reason, quota: Quota, correlation_id: bytes) -> None:
        super().__init__(reason, "too many requests; come again later")
        self.quota = quota
        self.correlation_id = correlation_id


class Authenticator:
    """Identifies callers. Remembers the SHA-256 of a verified credential, never the credential."""

    def __init__(self, verifier: CredentialVerifier, peer_rate: Rate, clock: Callable[[], float]) -> None:
        self._verifier = verifier
        self._peers = RateLimiter(peer_rate, clock)
        self.calls = RateLimiter(CALLS, clock)
        """The limit of callers."""
        self._verified: Cache[bytes, VerifiedIdentity] = Cache(
            entries=REMEMBERED_CREDENTIALS, ttl_s=REMEMBERED_FOR_S, clock=clock
        )
        self._once_valid: Cache[bytes, bool] = Cache(
            entries=ONCE_VALID_CREDENTIALS, ttl_s=ONCE_VALID_FOR_S, clock=clock
        )
        self._verifying: dict[bytes, asyncio.Task[VerifiedIdentity | None]] = {}
        """Requests with one credential share its verification."""

    @property
    def limiter(self) -> RateLimiter:
        """The peer limit, for what it counts."""
        return self._peers

    @property
    def lookups(self) -> Lookups:
        """How often a caller's credential was remembered."""
        return self._verified.lookups

    async def charge(self, peer: str) -> str:
        """Take a permit of the peer's for work that costs much; returns the key that it is charged to."""
        key = peer_key(peer)
        quota = self._peers.take(key, within_s=PEER_WAIT_S)
        if not quota.granted:
            raise RateLimited(Reason.PEER_RATE_LIMITED, quota, new_correlation_id())
        if quota.retry_after_s:
            try:
                await asyncio.sleep(quota.retry_after_s)
            except asyncio.CancelledError:
                self._peers.give_back(key)
                raise
        return key

    def take_permits(self, caller: VerifiedIdentity, permits: int) -> None:
        """Take what a call costs for certain. Raises RateLimited."""
        quota = self.calls.take(caller_key(caller), permits)
        if not quota.granted:
            raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())

    def charge_caller(self, caller: VerifiedIdentity, permits: int) -> None:
        """Take what a call turned out to cost more; where permits are missing, the next calls are refused."""
        self.calls.charge(caller_key(caller), permits)

    def give_back(self, charged: str | None) -> None:
        """Return what `charge` took, if anything, for work that turned out to be welcome."""
        if charged is not None:
            self._peers.give_back(charged)

    def peek(self, credential: str | None) -> VerifiedIdentity | None:
        """The identity of a credential that was verified within the last seconds; nobody is asked, nothing counted."""
        return self._verified.peek(_digest(credential))

    async def identify(self, peer: str, credential: str | None) -> VerifiedIdentity:
        """The caller's identity.

        Raises Refused `peer_rate_limited` or `unauthenticated`, and Unavailable.
        """
        digest = _digest(credential)
        identity = self._verified.recall(digest)
        if identity is not None:
            return identity
        charged = None if self._once_valid.peek(digest) else await self.charge(peer)
        try:
            identity = await self._verify(credential, digest) if credential else None
        except Exception:
            # The caller is not to blame: an outage shall not end in 429 for a whole fleet behind one address.
            self.give_back(charged)
            raise
        if identity is None:
            self._once_valid.forget(digest)
            raise Refused(Reason.UNAUTHENTICATED, "the credential is missing, unknown, expired or revoked")
        self.give_back(charged)
        self._once_valid.remember(digest, value=True)
        # Who acts for others can leave credentials and keys behind, so that being remembered would be for good.
        if identity.role is not Role.OPERATOR:
            self._verified.remember(digest, identity)
        return identity

    async def _verify(self, credential: str, digest: bytes) -> VerifiedIdentity | None:
        """Ask the verifier, or wait for the answer that another request with this credential has asked for."""
        if running := self._verifying.get(digest):
            identity = await asyncio.shield(running)
            if identity is None or identity.role is not Role.OPERATOR:
                return identity
            # An operator who was revoked before this request came is refused. The verification that has ended may have
            # begun earlier; one that runs now has not.
            running = self._verifying.get(digest)
        if running is None:
            running = self._verifying[digest] = asyncio.ensure_future(self._verifier.verify(credential))
            running.add_done_callback(lambda _: self._verifying.pop(digest))
        # It goes on if the caller leaves: others may wait for it, and a connection that is cut has to be made anew.
        return await asyncio.shield(running)


def _digest(credential: str | None) -> bytes:
    return hashlib.sha256((credential or "").encode()).digest()


def caller_key(caller: VerifiedIdentity) -> str:
    """Under which name a caller is limited: a device stays the same with a new credential."""
    return "/".join((caller.tenant, caller.account, caller.device or caller.credential_id))


def require_role(identity: VerifiedIdentity, *roles: Role) -> None:
    """Raise Refused `role_forbidden` unless the caller has one of `roles`."""
    if identity.role not in roles:
        raise Refused(Reason.ROLE_FORBIDDEN, f"a {identity.role} credential may not do this")
