"""Authentication and rate limits of callers (protocol section 4, checks 0 and 1), and devices' request signatures.

Each peer (client address) has a rate limit for invalid credentials. A peer over its limit is delayed first, and refused
only if too many of its requests wait. A credential takes one of the peer's permits as follows:

* It was valid within the last day: no permit.
* It was refused recently, or the verifier is custom and may be costly: before verification, with a refund if valid.
* Otherwise: after verification, and only if it is invalid.

Envelopes and claims have their own limits per caller. All other calls share CALLS, weighted by cost.

These limits apply before a signature is verified, so a stolen credential could use up a device's limits. A device
therefore has LIMIT_SETS separate sets of limits. One set is for its proven peers, which have sent a new event or
claim. Any other peer reserves a free set, or shares the last set. With a valid signature, a peer in the shared set
takes over a reservation.
"""

import asyncio
import hashlib
import hmac
import math
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import LiteralString, Protocol
from uuid import UUID

import structlog
from msgspec import Struct

from postseal.correlation import new_correlation_id
from postseal.database.pool import Database
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection
from postseal.errors import Reason, Refused, TenantFenced, Unavailable
from postseal.limits import Cache, Quota, Rate, RateLimiter, parse_address, pause_if_busy, peer_key
from postseal.logs import Throttle
from postseal.tasks import containing_cancellation, start_shared, wait_shared
from postseal.wire.proofs import parse_credential, parse_signature

BEARER_ADVICE = "send a valid one as `Authorization: Bearer`"
CACHE_SIZE = 20_000
CACHE_TTL_S = 5.0
"""How long a verification's result is reused, counted from its start. Operators' credentials are never cached."""
VERIFY_TIMEOUT_S = 10.0
"""For a custom verifier. All requests with one credential share a call, so a hanging call would lock them out."""
MIN_CACHED_S = 1.0
"""Even a slow verification is cached this long, or a request would repeat it and add to the overload."""
ONCE_VALID_SIZE = 100_000
ONCE_VALID_TTL_S = 86_400.0
"""How long a credential that was valid is exempt from the peer limit."""
REVOKED_LOG_EVERY_S = 600.0
PROVEN_PEERS = 4
"""How many peers are remembered for each device."""
PROVEN_S = 300.0
"""How long a proof counts, unless it is the device's latest. A thief may use a network that the device has left."""
LIMIT_SETS = 3
"""One set for proven peers, one that a new peer can reserve, and one shared. More would let a thief cause more load."""
RESERVED_S = 300.0
"""How long a set stays reserved for a peer after its last request. An idle device reports about once a minute."""
PEER_WAIT_S = 3.0
"""How long a request waits for a permit of its peer."""
REFUSED_WAIT_S = 0.5
"""A shorter wait for a recently refused credential, so that its retries leave permits for the peer's other devices."""
REFUSED_TTL_S = 600.0
CALLS = Rate(per_s=2000, burst=20_000)
"""Per caller, about a quarter of one process's capacity. One permit is the work for one envelope of a batch."""
CALL_PERMITS = 5
"""The fixed cost of a call."""
BYTES_PER_PERMIT = 4096
"""Bytes of request or response body that cost one more permit."""
CPU_S_PER_PERMIT = 0.000_125
"""Processor time that costs one permit."""
UNSHARED_COPY_BYTES = 2**20
"""A broadcast never waits for other callers if all its copies would fit into one request of this size."""
OPERATOR_LIMITED = "too many requests: an operator's requests also count by their duration, so send fewer at once"
COPIES_LIMITED = "earlier broadcasts had too many devices or too much data: retry later. Other calls still work"

_log = structlog.get_logger("postseal.authentication")


class Role(StrEnum):
    """The role of a credential."""

    DEVICE = "device"
    CONSUMER = "consumer"
    SENDER = "sender"
    OPERATOR = "operator"


@dataclass(frozen=True, slots=True)
class Caller:
    """A caller whose credential was verified. All of its projects belong to its one tenant."""

    tenant: str
    account: str
    device: str | None
    role: Role
    credential_id: str
    projects: frozenset[str]
    limit_set: int = 0
    """Which of a device's LIMIT_SETS applies to the request. `Authenticator` sets this."""


def _with_exact_types(caller: Caller) -> Caller:
    """Correct a custom verifier's result, or raise.

    A role as a plain string would pass checks with `==` but not with `is`. A string of projects would match parts.
    """
    if isinstance(caller.projects, str):
        raise TypeError("projects must be a set of names")
    return replace(caller, role=Role(caller.role), projects=frozenset(caller.projects))


class CredentialVerifier(Protocol):
    """Turns an opaque credential into the caller that it stands for."""

    async def verify(self, credential: str) -> Caller | None:
        """Return the caller, or None if the credential is unknown, expired or revoked.

        Raises Unavailable if the credential cannot be checked now.
        """
        ...


# All tenants wait for this query, and its callers are not authenticated yet. So it leaves out a long list of projects,
# which is read afterwards within the tenant's share. The two functions measure the list without loading it.
FIND_CREDENTIALS: LiteralString = """
SELECT id, secret_hash, tenant, account, device, role,
       CASE WHEN pg_column_size(projects) <= 2048 AND pg_column_compression(projects) IS NULL THEN projects END,
       revoked_at IS NOT NULL, (SELECT true FROM fences WHERE fences.tenant = c.tenant)
FROM unnest(%s::text[]) AS wanted (id)
CROSS JOIN LATERAL (SELECT * FROM credentials WHERE credential_id = wanted.id::uuid LIMIT 1) AS c
WHERE clock_timestamp() < expires_at
"""
READ_PROJECTS: LiteralString = "SELECT projects FROM credentials WHERE credential_id = %s"


async def _read_projects(credential_id: UUID, connection: Connection) -> list[str] | None:
    row = await (await connection.execute(READ_PROJECTS, [credential_id])).fetchone()
    return row[0] if row else None


class TokenVerifier:
    """The default `CredentialVerifier`, which looks credentials up in PostgreSQL, in batches."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._log_throttle = Throttle(every_s=REVOKED_LOG_EVERY_S)

    async def verify(self, credential: str) -> Caller | None:
        """See `CredentialVerifier`."""
        try:
            token = parse_credential(credential)
        except ValueError:
            return None
        row = await self._database.look_up(FIND_CREDENTIALS, str(token.credential_id), kind="find_credentials")
        # An unknown id costs the same comparison as a known one.
        if not hmac.compare_digest(token.secret_hash, row[0] if row else bytes(32)) or row is None:
            return None
        _, tenant, account, device, role, projects, is_revoked, is_fenced = row
        if is_revoked:  # This has its own log line, because anyone can use up the limit on `refused` lines.
            if self._log_throttle.admit_for_tenant(tenant, "revoked_credential_used", credential=token.credential_id):
                _log.warning("revoked_credential_used", tenant=tenant, credential_id=str(token.credential_id))
            return None
        if is_fenced:
            raise TenantFenced
        if projects is None:
            await pause_if_busy(tenant)
            projects = await self._database.transact(partial(_read_projects, token.credential_id), tenant=tenant)
            if projects is None:  # The credential has just been deleted.
                return None
        return Caller(tenant, account, device, Role(role), str(token.credential_id), frozenset(projects))


class RateLimited(Refused):
    """Refused by a limiter; `quota` says when to retry."""

    audited = False
    """Whether the refusal has its audit event already."""

    def __init__(self, reason: Reason, quota: Quota, correlation_id: bytes, detail: str = "") -> None:
        super().__init__(reason, detail or "too many requests; retry later")
        self.quota = quota
        self.correlation_id = correlation_id


class _Proofs(Struct, frozen=True):
    """A device's proven peers, latest first, each with the time of its last signed request. They share a limit set."""

    limit_set: int = -1
    peers: tuple[tuple[str, float], ...] = ()

    def includes(self, network: str, now_s: float) -> bool:
        """Whether the `peer_key` counts as proven. The latest proof never expires, because a device can be idle."""
        if self.peers and self.peers[0][0] == network:
            return True
        return any(peer == network and now_s - proven_s < PROVEN_S for peer, proven_s in self.peers)


class Authenticator:
    """Identifies and rate-limits callers. Its caches hold the SHA-256 of a credential, never the credential."""

    def __init__(
        self,
        verifier: CredentialVerifier,
        peer_rate: Rate,
        clock: Callable[[], float],
    ) -> None:
        self._verifier = verifier
        self._clock = clock
        self._is_verifier_cheap = type(verifier) is TokenVerifier
        self.limiter = RateLimiter(peer_rate, clock)
        self.calls = RateLimiter(CALLS, clock)
        self._copies = RateLimiter(CALLS, clock)
        self._verified: Cache[bytes, Caller] = Cache(entries=CACHE_SIZE, ttl_s=CACHE_TTL_S, clock=clock)
        self.lookups = self._verified.lookups
        self._once_valid: Cache[bytes, str] = Cache(entries=ONCE_VALID_SIZE, ttl_s=ONCE_VALID_TTL_S, clock=clock)
        """The tenants of the credentials that are exempt from the peer limit."""
        self._refused: Cache[bytes, bool] = Cache(entries=CACHE_SIZE, ttl_s=REFUSED_TTL_S, clock=clock)
        self._proven = Cache[str, _Proofs](entries=ONCE_VALID_SIZE, ttl_s=math.inf, clock=clock)  # by device
        self._reserved = Cache[tuple[str, int], str](entries=ONCE_VALID_SIZE, ttl_s=RESERVED_S, clock=clock)
        self._verifying: dict[bytes, asyncio.Task[tuple[Caller | None, float]]] = {}

    async def charge(self, peer: str, *, was_refused: bool = False, proven: str = "") -> str:
        """Take one of the peer's permits and return the key for `refund`. Raises RateLimited.

        `proven` names a code or key whose proof is valid. Its permits are separate from the rest of the peer's.
        """
        key = f"{peer_key(peer)} {proven}" if proven else peer_key(peer)
        quota = self.limiter.take(key, within_s=REFUSED_WAIT_S if was_refused else PEER_WAIT_S)
        if not quota.granted:
            raise RateLimited(Reason.PEER_RATE_LIMITED, quota, new_correlation_id())
        if quota.retry_after_s:
            try:
                await asyncio.sleep(quota.retry_after_s)
            except asyncio.CancelledError:
                # Without the refund, clients that give up early and retry would keep their peer in debt for good.
                self.limiter.refund(key)
                raise
        return key

    def take_permits(self, caller: Caller, permits: int) -> None:
        """Take the cost of a call that is known in advance. Raises RateLimited."""
        quota = self.calls.take(caller_key(caller), permits)
        if not quota.granted:
            detail = OPERATOR_LIMITED if caller.role is Role.OPERATOR else ""
            raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id(), detail)

    def charge_copies(self, caller: Caller, copies: int, size_bytes: int) -> Callable[[], None]:
        """Charge for a broadcast's copies, and return a function that refunds them. Raises RateLimited in debt.

        The debt has no cap, so it has its own buckets. The caller can still follow and cancel its broadcasts.
        The tenant pays too, because an operator can create credentials. The tenant has one bucket for small broadcasts
        and one for large ones, so that a small broadcast never waits for another caller's large debt.
        Up to UNSHARED_COPY_BYTES, only the caller pays, as it does for single commands.
        """
        permits = copies * max(size_bytes, BYTES_PER_PERMIT) // BYTES_PER_PERMIT
        size = "large" if permits > self._copies.rate.burst else "small"
        keys = [caller_key(caller)]
        if copies * size_bytes > UNSHARED_COPY_BYTES:
            keys.append(f"{caller.tenant}/{size}")
        for key in keys:
            if not (quota := self._copies.take(key, 0)).granted:
                raise RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id(), COPIES_LIMITED)
        for key in keys:
            self._copies.take(key, permits, within_s=math.inf)

        def refund() -> None:
            for key in keys:
                self._copies.refund(key, permits)

        return refund

    def charge_caller(self, caller: Caller, permits: float) -> None:
        """Charge cost that was not known in advance. A negative balance refuses the next calls."""
        self.calls.charge(caller_key(caller), permits)

    def charging_cpu(self, key: str) -> AbstractContextManager[None]:
        """Charge the caller with this `caller_key`, if any, for the processor time of a block that does not await."""
        return self.calls.charging_cpu(key, CPU_S_PER_PERMIT) if key else nullcontext()

    def require_no_debt(self, caller: Caller) -> None:
        """Raise RateLimited if the balance is negative.

        Call this after a wait. A caller could otherwise start many calls before the first one is charged for its work.
        """
        if self.calls.remaining(caller_key(caller)) < 0:
            self.take_permits(caller, 0)

    def limit_debt(self, caller: Caller) -> None:
        """Like `require_no_debt`, but allow half a burst, so that a call is not refused for its own earlier charges."""
        if self.calls.remaining(caller_key(caller)) < -self.calls.rate.burst / 2:
            self.take_permits(caller, 0)

    def has_few_permits(self, caller: Caller) -> bool:
        """Whether the caller has used more than half of its burst."""
        return self.calls.remaining(caller_key(caller)) < self.calls.rate.burst / 2

    def charge_time(self, caller: Caller, duration_s: float) -> None:
        """Charge for a call's duration. Permits refill at the same rate, so only concurrent calls use them up."""
        duration_s = min(duration_s, DATABASE_DEADLINE_S)  # A transaction takes longer only if the process was frozen.
        self.charge_caller(caller, max(0, int(duration_s * CALLS.per_s) - CALL_PERMITS))

    def refund_caller(self, caller: Caller, permits: int) -> None:
        """Return a part of the cost of a call."""
        self.calls.refund(caller_key(caller), permits)

    def refund(self, charged: str | None) -> None:
        """Refund the permit that `charge` took, if any."""
        if charged is not None:
            self.limiter.refund(charged)

    def on_valid_signature(self, caller: Caller, peer: str, *, is_new: bool) -> None:
        """Separate the peer's limits from those of a thief. Set `is_new` only if the request is known to be no repeat.

        A new request proves its peer, unless it came through NATS, where a thief would have the same peer. Any other
        request may come from a thief, so it only prolongs a proof, or moves its peer from the shared set to a
        reserved set.
        """
        device, network = f"{caller.tenant}/{caller.device}", peer_key(peer)
        proofs = self._proven.peek(device) or _Proofs()
        is_proven = proofs.includes(network, now_s := self._clock())
        if is_new and (is_proven or parse_address(peer)):
            others = [each for each in proofs.peers if each[0] != network and now_s - each[1] < PROVEN_S]
            peers = (network, now_s), *others
            limit_set = proofs.limit_set if proofs.peers else caller.limit_set
            self._proven.put(device, _Proofs(limit_set, peers[:PROVEN_PEERS]))
            self._reserved.discard((device, caller.limit_set))
        elif is_proven:
            peers = tuple((each, now_s if each == network else proven_s) for each, proven_s in proofs.peers)
            self._proven.put(device, _Proofs(proofs.limit_set, peers))
        else:
            *reservable, shared = _other_limit_sets(proofs.limit_set)
            if caller.limit_set == shared:
                self._reserved.put((device, reservable[0]), network)

    def peek(self, credential: str | None) -> Caller | None:
        """Return a cached caller, without verifying or charging."""
        return self._verified.peek(_digest(credential))

    def recall_tenant(self, credential: str | None) -> str | None:
        """Return the tenant of a credential that was valid recently. Use it to share resources, never to authorise."""
        return self._once_valid.peek(_digest(credential))

    async def look_up(self, credential: str | None) -> None:
        """Verify a new credential for `recall_tenant`, unless the verifier is custom. Errors are left to `identify`."""
        digest = _digest(credential)
        if credential and self._is_verifier_cheap and not self._refused.peek(digest):
            with suppress(Exception):
                caller, _ = await self._verify(credential, digest)
                if caller:
                    self._once_valid.put(digest, caller.tenant)
                else:
                    self._refused.put(digest, value=True)

    async def identify(self, peer: str, credential: str | None, advice: str = BEARER_ADVICE) -> Caller:
        """Authenticate a request. Raises Refused `peer_rate_limited` or `unauthenticated`, and Unavailable."""
        digest = _digest(credential)
        caller = self._verified.get(digest) or await self._identify_anew(peer, credential, digest, advice)
        limit_set = self._choose_limit_set(f"{caller.tenant}/{caller.device}", peer) if caller.device else 0
        return replace(caller, limit_set=limit_set) if limit_set else caller

    async def reauthenticate(self, caller: Caller, peer: str, credential: str | None) -> Caller:
        """Like `identify`, for a request that has waited. Returns `caller` while its credential is still cached."""
        return caller if self.peek(credential) else await self.identify(peer, credential)

    def _choose_limit_set(self, device: str, peer: str) -> int:
        network, proofs = peer_key(peer), self._proven.peek(device) or _Proofs()
        if proofs.includes(network, self._clock()):
            return proofs.limit_set
        *reservable, shared = _other_limit_sets(proofs.limit_set)
        for number in reservable:
            if self._reserved.peek((device, number)) in (None, network):
                self._reserved.put((device, number), network)
                return number
        return shared

    async def _identify_anew(self, peer: str, credential: str | None, digest: bytes, advice: str) -> Caller:
        was_refused = bool(self._refused.peek(digest))
        is_exempt = bool(self._once_valid.peek(digest))
        is_charged_first = not is_exempt and (was_refused or not self._is_verifier_cheap)
        charged = await self.charge(peer, was_refused=was_refused) if is_charged_first else None
        try:
            caller, began_s = await self._verify(credential, digest) if credential else (None, 0.0)
        except Exception:
            # An outage must not use up the permits of a fleet behind one address.
            self.refund(charged)
            raise
        if caller is None:
            self._once_valid.discard(digest)
            self._refused.put(digest, value=True)
            if not (is_exempt or is_charged_first):
                await self.charge(peer)
            raise Refused(Reason.UNAUTHENTICATED, f"the credential is missing, unknown, expired or revoked: {advice}")
        self.refund(charged)
        self._once_valid.put(digest, caller.tenant)
        # Operators are not cached: for CACHE_TTL_S, a revoked operator could still create credentials and keys.
        if caller.role is not Role.OPERATOR:
            age_s = min(self._clock() - began_s, max(CACHE_TTL_S - MIN_CACHED_S, 0.0))
            self._verified.put(digest, caller, weight=1 + len(caller.projects) // 8, age_s=age_s)
        return caller

    async def _verify(self, credential: str, digest: bytes) -> tuple[Caller | None, float]:
        """Return the caller and the start time of its verification, which concurrent requests share."""
        arrived_s = self._clock()

        async def verify_once() -> tuple[Caller | None, float]:
            began_s = self._clock()
            try:
                async with asyncio.timeout(None if self._is_verifier_cheap else VERIFY_TIMEOUT_S):
                    with containing_cancellation():
                        caller = await self._verifier.verify(credential)
                return caller and _with_exact_types(caller), began_s
            except TimeoutError:
                raise Unavailable("the credential verifier did not respond in time: try again") from None
            finally:
                del self._verifying[digest]  # A done callback would be too late: a new request could run before it.

        if running := self._verifying.get(digest):
            caller, began_s = await wait_shared(running)
            if caller is None or (caller.role is not Role.OPERATOR and arrived_s < began_s + CACHE_TTL_S):
                return caller, began_s
            # That verification may have missed a revocation, so this request needs a later one.
            running = self._verifying.get(digest)
        if running is None:
            running = self._verifying[digest] = start_shared(verify_once())
        # Other requests may wait for the result, and cancelling would cost a database connection.
        return await wait_shared(running)


def _other_limit_sets(proven_set: int) -> list[int]:
    return [number for number in range(LIMIT_SETS) if number != proven_set]


def _digest(credential: str | None) -> bytes:
    return hashlib.sha256((credential or "").encode()).digest()


def caller_key(caller: Caller) -> str:
    """Return the caller's rate-limit key. It stays the same when a device renews its credential.

    The key includes the role, because a device's name can equal the id of another caller's credential.
    """
    key = "/".join((caller.tenant, caller.account, caller.role, caller.device or caller.credential_id))
    return f"{key}/{caller.limit_set}" if caller.limit_set else key


def require_role(caller: Caller, *roles: Role) -> None:
    """Raise Refused `role_forbidden` unless the caller has one of `roles`."""
    if caller.role not in roles:
        raise Refused(Reason.ROLE_FORBIDDEN, f"the credential needs the role {' or '.join(roles)}, not {caller.role}")


async def verify(
    database: Database, caller: Caller, *, method: str, path: str, body: bytes, headers: Mapping[str, str]
) -> str:
    """Verify a device's request signature and return the key's id. Raises Refused and Unavailable.

    The signature ensures that a leaked credential alone cannot change anything (protocol section 8).
    """
    from postseal.registry import keys  # noqa: PLC0415 - commands start faster without the key operations

    try:
        signature = parse_signature(headers)
    except ValueError as error:
        why = f"this call needs the device's signature (protocol section 8): {error}"
        raise Refused(Reason.SIGNATURE_INVALID, why) from None
    key = await database.transact(
        lambda connection: keys.find(connection, caller.tenant, caller.device or "", signature.keyid),
        tenant=caller.tenant,
    )
    if key is None:
        raise Refused(Reason.KEY_UNKNOWN, "this device has no such key")
    if not signature.verify(key.public_key, method=method, path=path, body=body):
        raise Refused(Reason.SIGNATURE_INVALID, "the signature does not match this request")
    reasons = {"verify-only": Reason.KEY_RETIRED, "revoked": Reason.KEY_REVOKED, "removed": Reason.KEY_UNKNOWN}
    if key.state in reasons:
        raise Refused(reasons[key.state], f"the key that signed the request is {key.state}")
    return signature.keyid
