"""The checks on an envelope from an authenticated caller, in the order of protocol section 4.

1. The rate limit, then the role.
2. The envelope's shape, its route against the caller's scope, and its identifiers.
3. The key within that scope, and the Ed25519 signature over the exact bytes.
4. The schema version and the payload.
5. Under the stream's lock: duplicates, the replay floor and the sequence (`commit.py`, `rules/stream.py`).
6. One transaction stores the identity, payload, cursor, audit event and feed position (`store.py`).
7. The acknowledgement.

The first failed check decides the reason. Data read before the signature is verified is used only to refuse.
A refusal is returned after its audit event is committed, except for the refusals that `RefusalAudit` counts.

The caller pays for the checks with permits of its rate limit: one per envelope in advance, and more afterwards for
size, queries and CPU time. Only `_run_charged` charges for CPU time. It parses and validates large payloads, and
applies custom schemas without `is_fast`. Other payloads are not timed: reading the clock would cost as much as a check.
"""

import asyncio
import dataclasses
import hashlib
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from io import BytesIO
from itertools import islice
from operator import call
from typing import Any

import structlog
from msgspec import Struct
from msgspec.structs import replace
from structlog.typing import FilteringBoundLogger

from postseal.correlation import new_correlation_id
from postseal.database.access import WriteGate
from postseal.database.pool import POOL_SIZE, POOL_WAIT_S, TENANT_SHARES, UNKNOWN_TENANT, Database, Shares
from postseal.errors import Reason, Refusal, Refused, Unavailable, Verdict, unavailable
from postseal.ingest.commit import Committer
from postseal.ingest.store import ENVELOPE_ACTION, Arrival, AuditOnly, Entry, find_addressee
from postseal.limits import Cache, Lookups, Rate, RateLimiter, share_of
from postseal.logs import log_error
from postseal.registry.authentication import Caller, RateLimited, Role, caller_key, require_role
from postseal.registry.keys import Signer, find_signer
from postseal.registry.kinds import TenantKinds
from postseal.registry.operation import record_event
from postseal.registry.presence import Presence
from postseal.wire import ed25519
from postseal.wire.envelope import Envelope, undecodable_identity, unwrap
from postseal.wire.payload import (
    RESULT_KEY_PREFIX,
    SMALL_PAYLOAD_BYTES,
    CommandResult,
    Kinds,
    ParsedPayload,
    parse_payload,
    validate_event,
)

MAX_BATCH_LINES = 100
MAX_BATCH_BYTES = 1024 * 1024
SLOW_BATCH_S = 1.0
"""After this time, a batch ends early if its caller is in debt. Most of a slow batch's cost is not known in advance."""
BYTES_PER_EXTRA_PERMIT = 8192
CPU_S_PER_EXTRA_PERMIT = 0.000_5  # For payload checks. The permits are rounded down, so most checks cost none.
RESULT_PERMITS = 4  # Extra cost of a command's result, which needs a query of its own.
FAILED_LOOKUP_PERMITS = 3
"""Extra cost of a query for an unknown key, an unknown kind, or a kind whose cached schema has refused the data."""
SIGNER_CACHE_ENTRIES = 50_000
SIGNER_CACHE_TTL_S = 60.0
"""A stale entry is harmless, because the key's state and the stream's owner are read again under the stream's lock."""
WINDOW_S = 60.0
"""Repeated refusals within this time share one audit event."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.audit")


class Inbound(Struct, frozen=True):
    """An authenticated request whose body is within the size limit."""

    caller: Caller
    body: bytes
    reauthenticate: Callable[[], Awaitable[object]] | None = None
    """`Authenticator.reauthenticate`. It runs before the commit, because validation can wait for a long time."""

    def __repr__(self) -> str:
        return f"Inbound({self.caller})"  # Keep the body and the credential out of logs.


class Inbox:
    """Checks envelopes and submits them for commit. Each process has one."""

    def __init__(
        self,
        *,
        sync_rate: Rate,
        database: Database,
        admin: Database,
        committer: Committer,
        presence: Presence,
        gate: WriteGate,
        clock: Callable[[], float],
        max_envelope_bytes: int,
        max_payload_bytes: int,
        kinds: Kinds,
    ) -> None:
        self.limiter = RateLimiter(sync_rate, clock)
        self.verified, self.verified_s = 0, 0.0
        """The number of signature checks and their total duration."""
        self.refusals = RefusalAudit(committer, admin)
        self._database = database
        self._committer = committer
        self._presence = presence
        self._gate = gate
        self._max_envelope_bytes = max_envelope_bytes
        self._max_payload_bytes = max_payload_bytes
        self._kinds = kinds
        self._tenant_kinds = TenantKinds(clock)
        # Limits memory: a decoded payload can take forty times its size, and is kept during key and kind lookups.
        self._large_payloads = Shares(POOL_SIZE // TENANT_SHARES, wait_s=POOL_WAIT_S)
        self._signers: Cache[tuple[str, str, str, str], Signer] = Cache(
            entries=SIGNER_CACHE_ENTRIES, ttl_s=SIGNER_CACHE_TTL_S, clock=clock
        )

    @property
    def lookups(self) -> Lookups:
        """Hits and misses of the key cache."""
        return self._signers.lookups

    async def receive(self, inbound: Inbound) -> Verdict:
        """Return a Receipt once the envelope is committed, or a Refusal. Raises Refused and Unavailable."""
        self.require_writable()
        self._take_permits(inbound.caller, 1)  # 1
        await share_of(inbound.caller.tenant).wait_for_turn()
        entry = await self._check(inbound.caller, inbound.body, {})  # 1 to 4
        if inbound.reauthenticate:
            await inbound.reauthenticate()
        [verdict] = await self._committer.commit([entry])  # 5 to 7
        self._on_verdict(entry, verdict)
        return verdict

    async def receive_batch(self, inbound: Inbound) -> Refusal | list[Verdict]:
        """Return a verdict for each line, or one Refusal for the whole batch. Raises Refused and Unavailable."""
        self.require_writable()
        caller = inbound.caller
        lines = split_lines(inbound.body)
        self._take_permits(caller, min(max(len(lines), 1), MAX_BATCH_LINES))
        try:
            require_role(caller, Role.DEVICE)
            if not 1 <= len(lines) <= MAX_BATCH_LINES:
                raise Refused(Reason.ENVELOPE_MALFORMED, f"a batch has 1 to {MAX_BATCH_LINES} lines")
        except Refused as refused:
            self._charge_size(caller, inbound.body)
            return await self._committer.audit(_undecodable(caller, inbound.body, refused))
        entries: list[Entry] = []
        read_kinds: dict[str, Kinds] = {}
        share = share_of(caller.tenant)
        slow_from_s = time.monotonic() + SLOW_BATCH_S
        await share.wait_for_turn()
        try:
            for line in lines:
                entries.append(await self._check(caller, line, read_kinds))  # 2 to 4
                await share.pause_if_busy()
                if time.monotonic() >= slow_from_s and self.limiter.remaining(caller_key(caller)) < 0:
                    break
        except Unavailable as error:
            return [unavailable(new_correlation_id()).with_cause(error) for _ in lines]
        if inbound.reauthenticate:
            await inbound.reauthenticate()
        verdicts = await self._commit_batch(entries)  # 5 to 7
        excess = Unavailable("the device has used up its rate limit: send this envelope again", is_excess=True)
        return verdicts + [unavailable(new_correlation_id()).with_cause(excess) for _ in lines[len(entries) :]]

    async def refuse(self, inbound: Inbound, reason: Reason, detail: str) -> Refusal:
        """Audit a refusal by the HTTP layer. Beyond the rate limit, refusals share an audit event."""
        self.require_writable()
        if not self.limiter.take(caller_key(inbound.caller)).granted:
            refusal = Refusal(reason, new_correlation_id(), detail)
            self.refusals.count(inbound.caller, reason, refusal.correlation_id, action=ENVELOPE_ACTION)
            return refusal
        self._charge_size(inbound.caller, inbound.body)
        entry = _undecodable(inbound.caller, inbound.body, Refused(reason, detail))
        return await self._committer.audit(entry)

    def require_writable(self) -> None:
        """Raise Unavailable while the write gate refuses new events."""
        # This precedes all other checks, because even a refusal writes an audit event.
        self._gate.require_open()

    async def _check(self, caller: Caller, body: bytes, read_kinds: dict[str, Kinds]) -> Entry:
        """Run the role check and checks 2 to 4, and return the entry to commit."""
        self._charge_size(caller, body)
        try:
            require_role(caller, Role.DEVICE)  # 1
            if len(body) > self._max_envelope_bytes:
                detail = f"its payload may have at most {self._max_payload_bytes} bytes"
                raise Refused(Reason.BODY_TOO_LARGE, f"the envelope exceeds {self._max_envelope_bytes} bytes: {detail}")
            envelope = unwrap(body, self._max_payload_bytes)  # 2
        except Refused as refused:
            return _undecodable(caller, body, refused)
        if len(envelope.payload) <= SMALL_PAYLOAD_BYTES:
            return await self._check_envelope(caller, envelope, read_kinds, is_large=False)
        async with self._large_payloads.permit(caller.tenant):
            return await self._check_envelope(caller, envelope, read_kinds, is_large=True)

    async def _check_envelope(
        self, caller: Caller, envelope: Envelope, read_kinds: dict[str, Kinds], *, is_large: bool
    ) -> Entry:
        """Check the route, key, signature and payload."""
        run: Callable[..., Any] = partial(self._run_charged, caller) if is_large else call
        project = kind_refusal = None
        try:
            parsed: ParsedPayload = run(parse_payload, envelope.payload)
            route = parsed.route()
            if route.tenant != caller.tenant or route.producer != caller.device or route.project not in caller.projects:
                raise Refused(Reason.ROUTE_MISMATCH, "the route does not match the credential")
            project = route.project
            identifiers = parsed.identifiers()
            signer = await self._find_signer(caller, project, envelope.keyid)  # 3
            if not self._verify(signer, envelope):
                raise Refused(Reason.SIGNATURE_INVALID, "the signature does not match the signed bytes")
            if kind := run(parsed.find_custom_kind):  # 4
                # This refusal is provisional, because an earlier schema may have accepted the envelope.
                if refused := await self._check_kind(caller, parsed, kind, read_kinds, is_large=is_large):
                    kind_refusal = _refuse_envelope(caller, project, envelope, refused)
            elif isinstance(data := run(validate_event, parsed).data, CommandResult):
                await self._require_own_command(caller, project, data, identifiers.idempotency_key)
        except Refused as refused:
            return _refuse_envelope(caller, project, envelope, refused)
        return Arrival(
            caller=caller,
            project=project,
            stream=signer.stream,
            keyid=envelope.keyid,
            event_id=identifiers.event_id.bytes,
            idempotency_hash=hashlib.sha256(identifiers.idempotency_key.encode()).digest()[:16],
            sequence=identifiers.sequence,
            event_identity=envelope.identity,
            payload=envelope.payload,
            signature=envelope.signature,
            correlation_id=new_correlation_id(),
            kind_refusal=kind_refusal,
        )

    async def _find_signer(self, caller: Caller, project: str, keyid: str) -> Signer:
        """Look up the key and the stream, only within the caller's tenant and device."""
        device = caller.device or ""
        scope = (caller.tenant, device, project, keyid)
        signer = self._signers.get(scope)
        if signer is None:
            signer = await self._database.transact(
                lambda connection: find_signer(
                    connection, tenant=caller.tenant, device=device, project=project, keyid=keyid
                ),
                tenant=caller.tenant,
            )
            if signer is None:
                self.limiter.charge(caller_key(caller), FAILED_LOOKUP_PERMITS)
                raise Refused(Reason.KEY_UNKNOWN, "this device has no such key in this project")
            self._signers.put(scope, signer)
        return signer

    def _verify(self, signer: Signer, envelope: Envelope) -> bool:
        began_s = time.perf_counter()
        is_valid = ed25519.verify(signer.public_key, envelope.signed_bytes, envelope.signature)
        self.verified += 1
        self.verified_s += time.perf_counter() - began_s
        return is_valid

    async def _check_kind(
        self, caller: Caller, parsed: ParsedPayload, name: str, read_kinds: dict[str, Kinds], *, is_large: bool
    ) -> Refused | None:
        """Apply a kind of the deployment or the tenant. `read_kinds` has the kinds that this request has queried.

        A cached schema never refuses by itself. It may have been widened, and a device does not retry a refused event.
        """

        def apply(kinds: Kinds) -> Refused | None:
            try:
                if not is_large and name in kinds and kinds[name].is_fast:
                    validate_event(parsed, kinds)
                else:
                    self._run_charged(caller, validate_event, parsed, kinds)
            except Refused as refused:
                return refused.with_traceback(None)
            return None

        if name in self._kinds:
            return apply(self._kinds)
        if name in read_kinds:
            return apply(read_kinds[name])
        cached, refused = self._tenant_kinds.peek(caller.tenant, name), None
        if cached and not (refused := apply({name: cached})):
            return None
        read_kinds[name] = current = await self._database.transact(
            lambda connection: self._tenant_kinds.read(connection, caller.tenant, [name]), tenant=caller.tenant
        )
        if refused or not current:
            self.limiter.charge(caller_key(caller), FAILED_LOOKUP_PERMITS)
        if refused and current.get(name) is cached:  # The schema is unchanged, so its refusal stands.
            return refused
        return apply(current)

    async def _require_own_command(self, caller: Caller, project: str, result: CommandResult, key: str) -> None:
        """Refuse a result for another device's command. An unknown command passes: a restore may have lost it."""
        self.limiter.charge(caller_key(caller), RESULT_PERMITS)
        addressee = await self._database.transact(
            lambda connection: find_addressee(connection, caller.tenant, result.command), tenant=caller.tenant
        )
        if addressee is None:
            return
        *destination, identity = addressee
        if destination != [project, caller.device]:
            raise Refused(Reason.PAYLOAD_INVALID, "$.data.command was not sent to this device, so delete the result")
        # This idempotency key allows one result per command, and proves that the device has received the command.
        if key != RESULT_KEY_PREFIX + identity.hex():
            raise Refused(Reason.PAYLOAD_INVALID, "$.idempotencyKey must be `result:` and the command's event identity")

    async def _commit_batch(self, entries: list[Entry]) -> list[Verdict]:
        """Commit the entries and return their verdicts. Undecodable lines with the same error share an audit event."""
        committed: list[Entry] = []
        index_of_error: dict[tuple[Reason, str], int] = {}
        indexes: list[int] = []
        for entry in entries:
            index = len(committed)
            if isinstance(entry, AuditOnly) and entry.undecodable:
                index = index_of_error.setdefault((entry.reason, entry.detail), index)
            if index == len(committed):
                committed.append(entry)
            elif isinstance(first := committed[index], AuditOnly):
                committed[index] = replace(first, occurrences=first.occurrences + 1)
            indexes.append(index)
        verdicts = await self._committer.commit(committed)
        for entry, verdict in zip(committed, verdicts, strict=True):
            self._on_verdict(entry, verdict)
        return [verdicts[index] for index in indexes]

    def _on_verdict(self, entry: Entry, verdict: Verdict) -> None:
        self._presence.on_verdict(entry.caller, entry.project, verdict)
        if isinstance(verdict, Refusal) and verdict.reason is Reason.UNAVAILABLE and isinstance(entry, Arrival):
            # A restore may have given the device another stream id.
            self._signers.discard((entry.caller.tenant, entry.caller.device or "", entry.project, entry.keyid))

    def _take_permits(self, caller: Caller, permits: int) -> None:
        quota = self.limiter.take(caller_key(caller), permits)
        if not quota.granted:
            limited = RateLimited(Reason.SYNC_RATE_LIMITED, quota, new_correlation_id())
            self.refusals.count(caller, limited.reason, limited.correlation_id, action=ENVELOPE_ACTION)
            limited.audited = True
            raise limited

    def _charge_size(self, caller: Caller, body: bytes) -> None:
        if extra_permits := len(body) // BYTES_PER_EXTRA_PERMIT:
            self.limiter.charge(caller_key(caller), extra_permits)

    def _run_charged[T](self, caller: Caller, check: Callable[..., T], *arguments: object) -> T:
        """Run a check and charge the caller for its CPU time, which can far exceed what the size suggests."""
        began_s = time.thread_time()
        try:
            return check(*arguments)
        finally:  # The context manager `charging_cpu` would cost more than most checks.
            if permits := int((time.thread_time() - began_s) / CPU_S_PER_EXTRA_PERMIT):
                self.limiter.charge(caller_key(caller), permits)


def split_lines(body: bytes) -> list[bytes]:
    """Split a batch on LF, allowing a trailing LF. Splitting stops once there are too many lines."""
    # `BytesIO` finds line ends ten times as fast as `bytes.split`.
    return [line.removesuffix(b"\n") for line in islice(BytesIO(body), MAX_BATCH_LINES + 1)]


def _refuse_envelope(caller: Caller, project: str | None, envelope: Envelope, refused: Refused) -> AuditOnly:
    return AuditOnly(caller, refused.reason, new_correlation_id(), project, envelope.identity, detail=refused.detail)


def _undecodable(caller: Caller, body: bytes, refused: Refused) -> AuditOnly:
    identity, correlation_id = undecodable_identity(body), new_correlation_id()
    return AuditOnly(caller, refused.reason, correlation_id, None, identity, undecodable=True, detail=refused.detail)


@dataclass(frozen=True, slots=True)
class _Subject:
    """The fields that refusals must have in common to share an audit event."""

    caller: Caller = field(compare=False)
    caller_key: str
    reason: Reason
    action: str
    project: str | None


class RefusalAudit:
    """Audits refusals in the background (protocol section 6).

    One row per refusal would let a refused caller create unlimited work. So the first refusal gets its own event, and
    repeats within WINDOW_S share a second one. A failed commit is retried after WINDOW_S. A crash, a stop during
    an outage, or a move of the tenant loses the events that are not committed yet.
    """

    def __init__(self, committer: Committer, admin: Database) -> None:
        self._committer = committer
        self._admin = admin
        self._unaudited: dict[_Subject, int] = {}
        self._commits: set[asyncio.Task[None]] = set()
        self._is_closed = False

    def count(
        self,
        caller: Caller,
        reason: Reason,
        correlation_id: bytes,
        *,
        action: str,
        project: str | None = None,
    ) -> None:
        """Note one refusal, unless it is `unavailable`. `project` is recorded only if it is one of the caller's."""
        if reason is Reason.UNAVAILABLE:
            return
        project = project if project in caller.projects else None
        # Drop the caller's projects to save memory: it can have 1,000.
        subject = _Subject(
            dataclasses.replace(caller, projects=frozenset()), caller_key(caller), reason, action, project
        )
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
        if subject.caller.tenant:
            task = asyncio.create_task(self._commit_for_tenant(subject, occurrences, correlation_id))
        else:
            task = asyncio.create_task(self._commit_for_platform(subject, occurrences))
        self._commits.add(task)
        task.add_done_callback(self._commits.discard)

    async def _commit_for_tenant(self, subject: _Subject, occurrences: int, correlation_id: bytes) -> None:
        caller, reason, action = subject.caller, subject.reason, subject.action
        entry = AuditOnly(caller, reason, correlation_id, subject.project, occurrences=occurrences, action=action)
        refusal = await self._committer.audit(entry)
        if refusal.reason is Reason.UNAVAILABLE:
            self._on_failure(subject, occurrences, is_fenced=refusal.is_fenced)

    async def _commit_for_platform(self, subject: _Subject, occurrences: int) -> None:
        """Audit a refusal of a console session that spans all tenants. Only the admin role writes the platform log."""
        account, detail = subject.caller.account, {"reason": subject.reason, "occurrences": occurrences}
        record = partial(record_event, tenant=None, account=account, action=subject.action, detail=detail)
        try:
            await self._admin.transact(record, tenant=UNKNOWN_TENANT)
        except Exception as error:  # noqa: BLE001 - background work must outlive any error
            log_error("task_failed", error, task="audit")
            self._on_failure(subject, occurrences)

    def _on_failure(self, subject: _Subject, occurrences: int, *, is_fenced: bool = False) -> None:
        if self._is_closed or is_fenced:
            _log.warning(
                "audit_lost", tenant=subject.caller.tenant, reason=subject.reason.value, occurrences=occurrences
            )
        else:
            self._add(subject, occurrences)
