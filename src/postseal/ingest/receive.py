"""receive(): the checks 1 to 7 on what a verified caller sends, in this order (protocol section 4).

The adapter has asked the door before (check 0 and the first half of 1), and whoever it does not know gets no further.

1. the credential became a verified identity; then the sync limit; then the role      `door.py`, `limits.py`
2. outer shape; the route against the verified scope; bounded identities              `envelope/`
3. the key inside that scope; Ed25519 over the exact bytes                            `postgres/keys.py`
4. controlplane/v1, schema version 1, the closed payload                              `envelope/v1.py`
5. the stream's lock, what is retained, the floor, the sequence                       `commit.py`, `rules/stream.py`
6. identity, payload, cursor and audit in one transaction                             `lane.py`, `postgres/ingest.py`
7. only then the acknowledgement

The earliest check that fails decides the reason, and no check after it runs. Every refusal of a verified caller has
its audit event committed before it is answered; what was read before the signature held is used only to refuse.
"""

import asyncio
import hashlib
import time
from collections.abc import Callable
from dataclasses import dataclass, field

import structlog
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from postseal.correlation import new_correlation_id
from postseal.database.pool import Database
from postseal.errors import Refused, Unavailable
from postseal.ingest.commit import ENVELOPE, Arrival, AuditOnly, Committer, Entry
from postseal.ingest.store import LookupNames
from postseal.limits import Cache, EventLoopTurn, Lookups, Rate, RateLimiter
from postseal.outcomes import Reason, Refusal, Verdict, unavailable
from postseal.registry.authentication import RateLimited, Role, VerifiedIdentity, caller_key, require_role
from postseal.registry.keys import Signer, find_signer
from postseal.wire import dsse, ed25519, v1
from postseal.wire.schema import Kinds

MAX_BATCH_LINES = 100
MAX_BATCH_BYTES = 1024 * 1024
UNKNOWN_KEY_PERMITS = 3
"""Extra cost of an envelope with an unknown key: each one needs a query."""
REMEMBERED_SIGNERS = 50_000
REMEMBERED_SIGNERS_S = 60.0
"""What is remembered never changes; a key's state is read under the stream's lock and is not part of it."""


@dataclass(frozen=True, slots=True)
class Inbound:
    """A request as an adapter hands it over, its caller let in by the door, its body within the body limit."""

    caller: VerifiedIdentity
    body: bytes = field(repr=False)


class Inbox:
    """The inbound path of one process."""

    def __init__(
        self,
        *,
        sync_rate: Rate,
        database: Database,
        committer: Committer,
        accepting: Callable[[], bool],
        clock: Callable[[], float],
        max_envelope_bytes: int,
        kinds: Kinds,
    ) -> None:
        self._sync = RateLimiter(sync_rate, clock)
        self.verified, self.verified_s = 0, 0.0
        """Signatures, good and bad, and the seconds that they took."""
        self.refusals = RefusalAudit(committer)
        """Of all known callers, whatever they asked for."""
        self._database = database
        self._committer = committer
        self._accepting = accepting
        self._max_envelope_bytes = max_envelope_bytes
        self._kinds = kinds
        self._signers: Cache[tuple[str, str, str, str], Signer] = Cache(
            entries=REMEMBERED_SIGNERS, ttl_s=REMEMBERED_SIGNERS_S, clock=clock
        )

    @property
    def limiter(self) -> RateLimiter:
        """The sync limit, for what it counts."""
        return self._sync

    @property
    def lookups(self) -> Lookups:
        """How often a signing key was remembered."""
        return self._signers.lookups

    async def receive(self, inbound: Inbound) -> Verdict:
        """The verdict on one envelope: a Receipt once it is committed, or a Refusal.

        Raises Refused for a caller who is limited, and Unavailable when nothing is known.
        """
        self.require_room()
        self._take_permits(inbound.caller, 1)  # 1
        turn = EventLoopTurn(inbound.caller.tenant)
        await turn.begin()
        entry = await self._check(inbound.caller, inbound.body)  # 1 to 4
        turn.end_step()
        return (await self._committer.commit([entry]))[0]  # 5, 6; to return is 7

    async def receive_batch(self, inbound: Inbound) -> Refusal | list[Verdict]:
        """One verdict a line, in order, all of one transaction where it can be; or one Refusal of the whole."""
        self.require_room()
        caller = inbound.caller
        lines = split_lines(inbound.body)
        self._take_permits(caller, min(max(len(lines), 1), MAX_BATCH_LINES))
        if refusal := self._refuse_whole(caller, inbound.body, lines):
            return await self._committer.audit(refusal)
        entries: list[Entry] = []
        turn = EventLoopTurn(caller.tenant)
        await turn.begin()
        try:
            for line in lines:
                entries.append(await self._check(caller, line))
                await turn.pass_on_if_over()
        except Unavailable:
            return [unavailable(new_correlation_id()) for _ in lines]
        return await self._commit_batch(entries)

    async def _commit_batch(self, entries: list[Entry]) -> list[Verdict]:
        """One verdict an entry, in order. Undecodable lines that are refused alike share one audit event."""
        committed: list[Entry] = []
        alike: dict[tuple[Reason, str], int] = {}
        places: list[int] = []
        for entry in entries:
            place = len(committed)
            if isinstance(entry, AuditOnly) and entry.undecodable:
                place = alike.setdefault((entry.reason, entry.detail), place)
            if place == len(committed):
                committed.append(entry)
            elif isinstance(first := committed[place], AuditOnly):
                committed[place] = replace(first, occurrences=first.occurrences + 1)
            places.append(place)
        verdicts = await self._committer.commit(committed)
        return [verdicts[place] for place in places]

    async def refuse(self, inbound: Inbound, reason: Reason, detail: str) -> Refusal:
        """Audit a refusal of the adapter. Beyond the sync limit, refusals share an audit event."""
        self.require_room()
        if not self._sync.take(caller_key(inbound.caller)).granted:
            refusal = Refusal(reason, new_correlation_id(), detail)
            self.refusals.count(inbound.caller, reason, refusal.correlation_id, action=ENVELOPE)
            return refusal
        entry = _undecodable(inbound.caller, inbound.body, Refused(reason, detail))
        return await self._committer.audit(entry)

    async def close(self) -> None:
        """Commit what is known of refused callers; nothing may come in any more."""
        await self.refusals.close()

    def require_room(self) -> None:
        """Raise Unavailable while the database has no room for more."""
        # Before all else: what is refused for want of room must not take some with its audit event.
        if not self._accepting():
            raise Unavailable("the database's disk is almost full; nothing is taken in until it has room again")

    async def _check(self, caller: VerifiedIdentity, body: bytes) -> Entry:
        """Checks 1 (the role) to 4 on one envelope: what is to be committed for it."""
        try:
            require_role(caller, Role.DEVICE)  # 1
            if len(body) > self._max_envelope_bytes:
                raise Refused(Reason.BODY_TOO_LARGE, f"an envelope has at most {self._max_envelope_bytes} bytes")
            envelope = dsse.unwrap(body)  # 2
        except Refused as refused:
            return _undecodable(caller, body, refused)
        project = None
        try:
            claims = v1.read_claims(envelope.payload, self._kinds)
            route = claims.route()
            _require_own_route(caller, route)
            project = route.project
            names = claims.identities()
            signer = await self._resolve(caller, project, envelope.keyid)  # 3
            if not self._verify(signer, envelope):
                raise Refused(Reason.SIGNATURE_INVALID, "the signature does not hold over the signed bytes")
            v1.open_claims(claims)  # 4
        except Refused as refused:
            return AuditOnly(
                caller,
                refused.reason,
                new_correlation_id(),
                project=project,
                event_identity=envelope.identity,
                detail=refused.detail,
            )
        return Arrival(
            caller=caller,
            project=project,
            names=LookupNames(
                signer.stream,
                envelope.keyid,
                names.event_id.bytes,
                hashlib.sha256(names.idempotency_key.encode()).digest()[:16],
            ),
            sequence=names.sequence,
            event_identity=envelope.identity,
            payload=envelope.payload,
            signature=envelope.signature,
            correlation_id=new_correlation_id(),
        )

    async def _resolve(self, caller: VerifiedIdentity, project: str, keyid: str) -> Signer:
        """The caller's key and stream; never anyone else's."""
        device = caller.device or ""
        scope = (caller.tenant, device, project, keyid)
        signer = self._signers.recall(scope)
        if signer is None:
            signer = await self._database.transact(
                lambda connection: find_signer(
                    connection, tenant=caller.tenant, device=device, project=project, keyid=keyid
                ),
                tenant=caller.tenant,
            )
            if signer is None:
                self._sync.charge(caller_key(caller), UNKNOWN_KEY_PERMITS)
                raise Refused(Reason.KEY_UNKNOWN, "this device has no such key in this project")
            self._signers.remember(scope, signer)
        return signer

    def _verify(self, signer: Signer, envelope: dsse.Envelope) -> bool:
        began_s = time.perf_counter()
        holds = ed25519.verify(signer.public_key, envelope.signed_bytes, envelope.signature)
        self.verified += 1
        self.verified_s += time.perf_counter() - began_s
        return holds

    def _take_permits(self, caller: VerifiedIdentity, permits: int) -> None:
        quota = self._sync.take(caller_key(caller), permits)
        if not quota.granted:
            limited = RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())
            self.refusals.count(caller, limited.reason, limited.correlation_id, action=ENVELOPE)
            limited.audited = True
            raise limited

    def _refuse_whole(self, caller: VerifiedIdentity, body: bytes, lines: list[bytes]) -> AuditOnly | None:
        try:
            require_role(caller, Role.DEVICE)
            if not 1 <= len(lines) <= MAX_BATCH_LINES:
                raise Refused(Reason.ENVELOPE_MALFORMED, f"a batch has 1 to {MAX_BATCH_LINES} lines")
        except Refused as refused:
            return _undecodable(caller, body, refused)
        return None


def split_lines(body: bytes) -> list[bytes]:
    """The lines of a batch, split on LF alone; one LF may end the last. Of too many, no more than tells so."""
    lines = body.split(b"\n", MAX_BATCH_LINES + 1)
    if not lines[-1]:
        lines.pop()
    return lines


def _require_own_route(caller: VerifiedIdentity, route: v1.Route) -> None:
    own = route.tenant == caller.tenant and route.producer == caller.device and route.project in caller.projects
    if not own:
        raise Refused(Reason.ROUTE_MISMATCH, "the route is not the caller's")


def _undecodable(caller: VerifiedIdentity, body: bytes, refused: Refused) -> AuditOnly:
    return AuditOnly(
        caller,
        refused.reason,
        new_correlation_id(),
        event_identity=dsse.undecodable_identity(body),
        undecodable=True,
        detail=refused.detail,
    )


# The audit of refusals that are not committed before they are answered (protocol section 6).
#
# A row for each refusal would let a refused caller make work. So the first refusal of a caller for one reason is audited
# by itself, and all further ones within 60 seconds as one event with their number.
#
# An event that the database does not take is tried again 60 seconds later. A crash loses the events not yet committed.

WINDOW_S = 60.0

_log: FilteringBoundLogger = structlog.get_logger("postseal.audit")


@dataclass(frozen=True, slots=True)
class _Subject:
    """The fields that refusals must have in common to share an audit event."""

    caller: VerifiedIdentity = field(compare=False)
    caller_key: str
    reason: Reason
    action: str
    project: str | None


class RefusalAudit:
    """Counts refusals by caller, reason, action and project."""

    def __init__(self, committer: Committer) -> None:
        self._committer = committer
        self._unaudited: dict[_Subject, int] = {}
        self._commits: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def count(
        self,
        caller: VerifiedIdentity,
        reason: Reason,
        correlation_id: bytes,
        *,
        action: str,
        project: str | None = None,
    ) -> None:
        """Note one refusal, unless it is `unavailable`. `project` is recorded only if it is one of the caller's."""
        if reason is Reason.UNAVAILABLE:
            return
        subject = _Subject(caller, caller_key(caller), reason, action, project if project in caller.projects else None)
        if subject in self._unaudited:
            self._add(subject, 1)
        else:
            self._add(subject, 0)
            self._audit(subject, 1, correlation_id)

    async def close(self) -> None:
        """Close every window now; returns when their audit events are committed, or lost."""
        self._is_closed = True
        for subject in list(self._unaudited):
            self._close_window(subject)
        if self._commits:
            await asyncio.wait(self._commits)

    def _add(self, subject: _Subject, occurrences: int) -> None:
        """Add refusals to the subject's window, and open the window if necessary."""
        if subject not in self._unaudited:
            asyncio.get_running_loop().call_later(WINDOW_S, self._close_window, subject)
        self._unaudited[subject] = self._unaudited.get(subject, 0) + occurrences

    def _close_window(self, subject: _Subject) -> None:
        if occurrences := self._unaudited.pop(subject, 0):
            self._audit(subject, occurrences, new_correlation_id())

    def _audit(self, subject: _Subject, occurrences: int, correlation_id: bytes) -> None:
        task = asyncio.create_task(self._commit(subject, occurrences, correlation_id))
        self._commits.add(task)
        task.add_done_callback(self._commits.discard)

    async def _commit(self, subject: _Subject, occurrences: int, correlation_id: bytes) -> None:
        entry = AuditOnly(
            subject.caller,
            subject.reason,
            correlation_id,
            subject.project,
            occurrences=occurrences,
            action=subject.action,
        )
        if (await self._committer.audit(entry)).reason is not Reason.UNAVAILABLE:
            return
        if self._is_closed:
            _log.warning("audit_lost", reason=subject.reason.value)
        else:
            self._add(subject, occurrences)
