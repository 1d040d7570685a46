"""Enqueueing: a delivery request becomes a signed envelope in the queue (protocol section 7).

One transaction locks the destinations, looks up the idempotency keys, gives each new request the next sequence, signs
it, and inserts it with its audit event. A rejected or repeated request uses no sequence, so a stream has no gaps.
"""

import dataclasses
import hashlib
import time
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from itertools import groupby
from typing import Any, Final
from uuid import UUID
from weakref import WeakValueDictionary

import msgspec
import structlog
from msgspec import Struct, field
from psycopg.errors import LockNotAvailable

from postseal import tracing
from postseal.database.access import WriteGate
from postseal.database.pool import Database
from postseal.database.transaction import LOCK_TIMEOUT, Connection
from postseal.delivery import broadcast_queue
from postseal.delivery.groups import Groups
from postseal.delivery.queue import QueueKey, find_replaceable
from postseal.delivery.store import (
    DeliveryRow,
    Existing,
    Found,
    Locked,
    LockedDestination,
    Lookup,
    find_existing,
    finish_appending,
    insert_deliveries,
    lock_destinations,
    new_id,
)
from postseal.errors import PATTERNS, Reason, Refused, Unavailable
from postseal.limits import current_caller, pause_if_busy, share_of
from postseal.logs import Throttle
from postseal.registry import signing_keys
from postseal.registry.kind_schemas import kinds_of
from postseal.registry.kinds import TenantKinds
from postseal.registry.signing_keys import PemFolder, SigningFailed, SigningKeys, folder_of, sign
from postseal.rules.delivery import EnqueueCode, State
from postseal.settings import MAX_ATTEMPTS, Settings
from postseal.wire import ed25519
from postseal.wire.envelope import (
    MAX_INTEGER,
    MAX_PAYLOAD_BYTES,
    PAYLOAD_TYPE,
    Envelope,
    canonical_json,
    decode_json,
    pae,
    unwrap,
)
from postseal.wire.payload import (
    ID,
    IDEMPOTENCY_KEY,
    LATEST_MS,
    PROTOCOL,
    SCHEMA_VERSION,
    EncodedPayload,
    Identifiers,
    Kind,
    Kinds,
    ParsedPayload,
    Route,
    describe_reserved,
    encode_payload,
    open_delivery,
    parse_payload,
)

PRODUCER: Final = "controlplane"
MAX_ENQUEUED: Final = 100  # per call
SIGNING_BUDGET_S: Final = 3.0
"""A transaction takes no further request after this time, because it holds the destinations' locks."""
MAX_SIGNED_BYTES: Final = 8 * 1024 * 1024
"""A transaction starts no signature after this many bytes of payloads."""
GROUP_BUDGET_S: Final = 1.0
"""The signing budget of a transaction that other callers wait for."""
GROUP_LOCK_TIMEOUT: Final = "500ms"

_NO_DESTINATION = "the project has no such destination: see `postseal destination list`"
_NO_DEVICE = (
    "the project has no such device: see `postseal device list`. "
    "If only its destination was deleted, run `postseal destination create` with `--mode pull`"
)
_NOT_A_DEVICE = (
    "this name belongs to a push destination, which takes no commands: check the project, or use "
    "`postseal delivery enqueue`. If a device of this project has the same name, run `postseal destination delete`, "
    "which cancels the pending deliveries, then `postseal destination create` with `--mode pull`"
)
_RETIRED = "the destination's device is retired"
_NO_KEY = "the tenant has no active signing key: run `postseal key create`, or `key rotate` if it has a next key"
_UNUSABLE_KEY = (
    "the tenant's signing key is missing or cannot be used: see the service's log. If a machine lacks the active key's "
    "file, copy it to `signing_keys_dir`. Only if every copy is lost, run `postseal key rotate`"
)
_STORE_FAILED = "the key store did not sign with an active key of the tenant: see `not_signed` in the service's log"
_BEHIND = "an earlier broadcast to this destination is not signed yet; send the delivery again"
_EXPIRED = "the expiry has passed"
_REASONS = {
    EnqueueCode.DESTINATION_UNKNOWN: Reason.NOT_FOUND,
    EnqueueCode.DESTINATION_FULL: Reason.DESTINATION_FULL,
    EnqueueCode.IDEMPOTENCY_CONFLICT: Reason.IDEMPOTENCY_CONFLICT,
    EnqueueCode.PAYLOAD_INVALID: Reason.PAYLOAD_INVALID,
    EnqueueCode.SIGNING_KEY_MISSING: Reason.SIGNING_UNAVAILABLE,
    EnqueueCode.SIGNING_FAILED: Reason.SIGNING_UNAVAILABLE,
    EnqueueCode.EXPIRED: Reason.REQUEST_INVALID,
}
_log = structlog.get_logger("postseal.outbox")


class DeliveryRequest(Struct, frozen=True, kw_only=True):
    """Data to send, including its `kind`. By default it has the service's attempt limit and never expires."""

    destination: str
    data: dict[str, Any]
    idempotency_key: str
    attempt_limit: int | None = None
    expires_at_ms: int | None = None
    expires_in_s: int | None = None
    """An alternative to `expires_at_ms` that is counted on the database's clock."""
    replace_key: str | None = None
    is_command: bool = False
    """Whether the destination must be a device."""
    delivery: UUID = field(default_factory=new_id)
    traceparent: str | None = field(default_factory=tracing.current_traceparent)
    caller: str = field(default_factory=current_caller.get)
    """The rate limit key of the caller that pays for the validation, if any."""
    canonical: bytes = b""
    """The canonical JSON of `data`, if the caller has encoded it. This shortens the transaction's locks."""

    def __repr__(self) -> str:
        return f"DeliveryRequest({self.delivery})"  # keeps the data out of logs


class Enqueued(Struct, frozen=True):
    """A stored delivery and its current state. `new` is false if an earlier request created it."""

    delivery: UUID
    destination: str
    idempotency_key: str
    sequence: int
    event_identity: bytes
    state: State
    new: bool
    needs_worker: bool = False
    """True for a new delivery to a push destination."""
    project: str = ""
    """Set for a new delivery."""
    is_disabled: bool = False
    """True for a new delivery to a disabled destination."""


class NotEnqueued(Struct, frozen=True):
    """A rejected request. `tried` is false if the signing budget ran out first: retry such a request at once."""

    delivery: UUID
    code: EnqueueCode
    detail: str
    max_pending: int | None = None
    tried: bool = True

    @property
    def reason(self) -> Reason:
        """The reason that an HTTP response gives for this refusal."""
        return _REASONS[self.code] if self.tried else Reason.UNAVAILABLE


class DestinationFull(Refused):
    """The destination already has at least `max_pending` pending deliveries."""

    def __init__(self, max_pending: int) -> None:
        super().__init__(Reason.DESTINATION_FULL, f"the destination allows only {max_pending} pending deliveries")
        self.max_pending = max_pending


Item = tuple[str, str, DeliveryRequest]
"""A request with its project and account."""


class _GroupBlocked(Exception):
    """A group timed out on a lock. This replaces psycopg's error, which the pool would report as an outage."""


@dataclass(frozen=True, eq=False, repr=False)
class Outbox:
    """Enqueues deliveries. The caller has authenticated the tenant, project and account that it passes.

    Every method can raise Unavailable. The outcome is then unknown, and it is safe to repeat the call.
    """

    database: Database
    keys: SigningKeys
    kinds: Kinds
    attempt_limit: int
    on_commit: Callable[[str, Sequence[Enqueued]], None] = lambda _tenant, _new: None
    charging_cpu: Callable[[str], AbstractContextManager[object]] = nullcontext
    """Takes a caller's rate limit key, and wraps the validation of that caller's payload."""
    gate: WriteGate = dataclasses.field(default_factory=WriteGate)
    max_payload_bytes: int = MAX_PAYLOAD_BYTES
    tenant_kinds: TenantKinds = dataclasses.field(default_factory=TenantKinds)
    log_throttle: Throttle = dataclasses.field(default_factory=lambda: Throttle(every_s=60), init=False)

    async def find_kinds(self, connection: Connection, tenant: str, names: Iterable[object]) -> Kinds:
        """Return the deployment's kinds, and the tenant's kinds among `names`."""
        own = {name for name in names if isinstance(name, str)} - self.kinds.keys()
        return {**await self.tenant_kinds.find(connection, tenant, own), **self.kinds}

    async def enqueue(
        self, tenant: str, project: str, requests: Sequence[DeliveryRequest], account: str
    ) -> list[Enqueued | NotEnqueued]:
        """Sign and commit 1 to 100 requests. Returns one result each, in order; a rejection affects no other."""
        if not 1 <= len(requests) <= MAX_ENQUEUED:
            raise ValueError(f"a batch must have 1 to {MAX_ENQUEUED} requests")
        self.gate.require_open()
        items = [(project, account, request) for request in requests]
        groups = self._groups.get(tenant) or self._groups.setdefault(
            tenant, Groups(partial(self._commit_group, tenant))
        )
        results = await groups.submit(items)
        retried: list[Enqueued | NotEnqueued] = []
        if rest := [item for item, result in zip(items, results, strict=True) if result is None]:
            retried = await self.database.transact(partial(self.enqueue_in, tenant=tenant, items=rest), tenant=tenant)
            self._report(tenant, retried)
        return [result or retried.pop(0) for result in results]

    @cached_property
    def _groups(self) -> WeakValueDictionary[str, Groups[Item, Enqueued | NotEnqueued | None]]:
        return WeakValueDictionary()

    async def _commit_group(self, tenant: str, items: Sequence[Item]) -> Sequence[Enqueued | NotEnqueued | None]:
        """Commit the requests of many callers. None tells a caller to continue in a transaction of its own."""

        async def enqueue(connection: Connection) -> list[Enqueued | NotEnqueued]:
            try:
                return await self.enqueue_in(connection, tenant, items, GROUP_BUDGET_S, GROUP_LOCK_TIMEOUT)
            except LockNotAvailable:
                raise _GroupBlocked from None

        try:
            results = await self.database.transact(enqueue, tenant=tenant)
            self._report(tenant, results)
        except Unavailable:
            raise
        except Exception:  # noqa: BLE001 - the caller that caused the error gets it from its own transaction
            return [None] * len(items)
        return [result if isinstance(result, Enqueued) or result.tried else None for result in results]

    def _report(self, tenant: str, results: Sequence[Enqueued | NotEnqueued]) -> None:
        self.on_commit(tenant, [result for result in results if isinstance(result, Enqueued) and result.new])

    async def enqueue_in(
        self,
        connection: Connection,
        tenant: str,
        items: Sequence[Item],
        budget_s: float = SIGNING_BUDGET_S,
        lock_timeout: str = LOCK_TIMEOUT,
    ) -> list[Enqueued | NotEnqueued]:
        """Enqueue items in the caller's transaction. Does not call `on_commit`."""
        names = {(project, request.destination) for project, _, request in items if ID.fullmatch(request.destination)}
        async with self._open_batch(connection, tenant, names, budget_s, lock_timeout) as batch:
            batch.kinds = await self.find_kinds(connection, tenant, [request.data.get("kind") for *_, request in items])
            return await batch.enqueue(connection, items)

    @asynccontextmanager
    async def _open_batch(
        self,
        connection: Connection,
        tenant: str,
        names: Collection[tuple[str, str]],
        budget_s: float,
        lock_timeout: str = LOCK_TIMEOUT,
    ) -> AsyncGenerator[_Batch]:
        """Lock destinations and enqueue the broadcasts that wait for them. On exit, expire replaced deliveries."""
        locked = await lock_destinations(connection, tenant, names, lock_timeout)
        batch = _Batch(self, tenant, self.kinds, locked, Found({}, {}, {}), time.monotonic() + budget_s, rows=[])
        if locked.has_broadcasts:
            self.gate.require_open()
            await batch.enqueue_broadcasts(connection)
        batch.max_payload_bytes = self.max_payload_bytes
        yield batch
        await finish_appending(connection, tenant, locked, batch.replacing)

    async def _lock_one(self, connection: Connection, tenant: str, project: str, destination: str) -> Locked:
        async with self._open_batch(connection, tenant, [(project, destination)], SIGNING_BUDGET_S) as batch:
            if batch.signing_failure:
                raise Refused(Reason.SIGNING_UNAVAILABLE, f"an earlier broadcast is waiting: {batch.signing_advice}")
            if batch.is_behind:
                raise Unavailable(_BEHIND, is_excess=True)
            return batch.locked

    async def relay_broadcasts(self, tenant: str, project: str, after: int = 0) -> Collection[int]:
        """Enqueue broadcasts for the next streams beyond `after`, and return the streams. Raises SigningFailed."""

        async def relay(connection: Connection) -> _Batch:
            names = await broadcast_queue.lock_waiting(connection, tenant, project, after)
            async with self._open_batch(connection, tenant, names, GROUP_BUDGET_S) as batch:
                if not names:
                    await broadcast_queue.finish(connection, tenant, project)
                return batch

        batch = await self.database.transact(relay, tenant=tenant)
        if batch.signing_failure:
            raise SigningFailed(batch.signing_failure, batch.signing_advice)
        return batch.locked.names.keys()

    async def check_broadcast(
        self, connection: Connection, tenant: str, project: str, request: DeliveryRequest
    ) -> None:
        """Raise Refused unless `request` is valid for any destination and the tenant can sign. Stores nothing."""
        longest = "x" * 63
        async with self._open_batch(connection, tenant, [], SIGNING_BUDGET_S) as batch:
            batch.locked.destinations[project, longest] = LockedDestination(0, "pull", MAX_INTEGER - 1, 0, 1)
            batch.kinds = await self.find_kinds(connection, tenant, [request.data.get("kind")])
            await pause_if_busy(tenant)
            result = await batch.add(project, "", msgspec.structs.replace(request, destination=longest))
        if isinstance(result, NotEnqueued):
            raise Refused(result.reason, result.detail)

    async def next_sequence(self, tenant: str, project: str, destination: str) -> int:
        """Return the sequence that `enqueue_signed` accepts next, without reserving it. Raises Refused."""
        # A plain read would be wrong after a restore, because a destination skips ahead only when it is locked.
        locked = await self.database.transact(
            lambda connection: self._lock_one(connection, tenant, project, destination), tenant=tenant
        )
        found = locked.destinations.get((project, destination))
        if found is None or found.is_retired:
            raise Refused(Reason.NOT_FOUND, _RETIRED if found else _NO_DESTINATION)
        return found.highest + 1

    async def enqueue_signed(
        self,
        tenant: str,
        project: str,
        body: bytes,
        account: str,
        *,
        attempt_limit: int | None = None,
        expires_at_ms: int | None = None,
        idempotency_key: str | None = None,
        is_sender: bool = False,
    ) -> Enqueued:
        """Commit an envelope that the sender signed with an active or retiring key of the tenant. Raises Refused.

        The envelope must have the destination's next sequence. Repeating an envelope returns the original delivery.
        If `idempotency_key` is given, the envelope must have this key.
        """
        if problem := _check_options(attempt_limit, expires_at_ms):
            raise Refused(Reason.REQUEST_INVALID, problem)
        self.gate.require_open()
        with self.charging_cpu(current_caller.get()):
            envelope = unwrap(body, self.max_payload_bytes)
            name, ids, kind = _read_address(parse_payload(envelope.payload), tenant, project, idempotency_key)
        await pause_if_busy(tenant)

        async def insert(connection: Connection) -> Enqueued | Refused:
            kinds = await self.find_kinds(connection, tenant, [kind])
            locked = await self._lock_one(connection, tenant, project, name)
            destination = locked.destinations.get((project, name))
            if destination is None:
                raise Refused(Reason.NOT_FOUND, _NO_DESTINATION)
            lookup = Lookup(destination.stream, ids.idempotency_key, new_id())
            found = await find_existing(connection, tenant, [lookup], ids.event_id)
            original = next(
                (each for each in found.by_event.values() if each.event_identity == envelope.identity), None
            )
            await _verify_signature(connection, tenant, envelope, is_repeat=original is not None)
            if is_sender and (problem := describe_reserved(kind, ids.idempotency_key)):
                raise Refused(Reason.PAYLOAD_INVALID, problem)
            if original:  # A repeat is not validated again, because its kind may have changed.
                return _describe_existing(original, name, ids.idempotency_key)
            with self.charging_cpu(current_caller.get()):
                open_delivery(envelope.payload, kinds)
            _require_unused(found)
            if destination.is_retired:
                raise Refused(Reason.NOT_FOUND, _RETIRED)
            if ids.sequence != destination.highest + 1:
                # Raising here would roll back a skip that locking made after a restore, so this number would be wrong.
                return Refused(
                    Reason.SEQUENCE_CONFLICT, f"sign again, because the next sequence is {destination.highest + 1}"
                )
            if destination.pending >= destination.max_pending:
                raise DestinationFull(destination.max_pending)
            if expires_at_ms is not None and expires_at_ms <= locked.now_ms:
                raise Refused(Reason.REQUEST_INVALID, _EXPIRED)
            row = DeliveryRow(
                stream=destination.stream,
                sequence=ids.sequence,
                delivery=lookup.delivery,
                event_id=ids.event_id,
                idempotency_key=ids.idempotency_key,
                content_hash=envelope.identity,
                event_identity=envelope.identity,
                keyid=envelope.keyid,
                kind=kind,
                payload=envelope.payload,
                signature=envelope.signature,
                mode=destination.mode,
                attempt_limit=attempt_limit or self.attempt_limit,
                expires_at_ms=expires_at_ms,
                project=project,
                account=account,
                traceparent=tracing.current_traceparent(),
            )
            await insert_deliveries(connection, tenant, [row])
            return _describe_new(row, name, destination)

        result = await self.database.transact(insert, tenant=tenant)
        if isinstance(result, Refused):
            raise result
        if result.new:
            self.on_commit(tenant, [result])
        return result


@dataclass(slots=True)
class _Batch:
    """Checks and signs the requests of one transaction. Each request sees the effects of the earlier requests."""

    outbox: Outbox
    tenant: str
    kinds: Kinds
    locked: Locked
    found: Found
    deadline_s: float
    rows: list[DeliveryRow]
    signing_failure: EnqueueCode | None = None
    max_payload_bytes: int = MAX_PAYLOAD_BYTES
    """The protocol's limit while broadcasts are signed: a process with a higher setting may have accepted them."""
    signed_bytes: int = 0
    has_tried: bool = False
    is_behind: bool = False
    """A broadcast may still wait for one of the destinations, so nothing else can be signed."""
    replaceable: set[tuple[int, str]] = dataclasses.field(default_factory=set[tuple[int, str]])
    """Streams and replace keys of queued deliveries. A full destination accepts their replacements."""
    replacing: dict[QueueKey, str] = dataclasses.field(default_factory=dict[QueueKey, str])
    """The replace keys of all deliveries that this transaction has inserted."""

    @property
    def signing_advice(self) -> str:
        """The cause of `signing_failure`, and its fix."""
        if not isinstance(self.outbox.keys, PemFolder):
            return _STORE_FAILED
        return _UNUSABLE_KEY if self.locked.signing_key else _NO_KEY

    async def enqueue(
        self, connection: Connection, items: Sequence[Item], *, is_broadcast: bool = False
    ) -> list[Enqueued | NotEnqueued]:
        """Return one result per item. The results of a broadcast end with the item that passes the deadline."""
        lookups = [
            Lookup(destination.stream, request.idempotency_key, request.delivery)
            for project, _, request in items
            if (destination := self.locked.destinations.get((project, request.destination)))
            and IDEMPOTENCY_KEY.fullmatch(request.idempotency_key)
        ]
        self.found, self.rows = await find_existing(connection, self.tenant, lookups), []
        results: list[Enqueued | NotEnqueued] = []
        if replacing := [
            (destination.stream, request.replace_key)
            for project, _, request in items
            if request.replace_key
            and (destination := self.locked.destinations.get((project, request.destination)))
            and destination.pending + len(items) > destination.max_pending
        ]:
            self.replaceable = await find_replaceable(connection, self.tenant, replacing)
        share = share_of(self.tenant)
        for item in items:
            results.append(await self.add(*item, is_broadcast=is_broadcast))
            await share.pause_if_busy()
            # Even a refused item encodes the data. Hundreds of them could time the transaction out.
            if is_broadcast and time.monotonic() >= self.deadline_s:
                break
        if self.rows:
            await insert_deliveries(connection, self.tenant, self.rows)
            self.replacing |= {(row.stream, row.sequence): row.replace_key for row in self.rows if row.replace_key}
        return results

    async def enqueue_broadcasts(self, connection: Connection) -> None:
        """Sign the broadcasts that wait for the locked destinations, until the budget is used or signing fails."""
        waiting = await broadcast_queue.read_targets(connection, self.tenant, self.locked.names)
        for number, group in groupby(waiting, key=lambda target: target.number):
            targets = list(group)
            account, encoded, accepted_ms = await broadcast_queue.read_request(connection, self.tenant, number)
            request = decode_json(encoded, DeliveryRequest)
            with suppress(ValueError):  # `add` refuses each copy of such data.
                request = msgspec.structs.replace(request, canonical=canonical_json(request.data))
            # The data was validated at acceptance. A schema that has changed since then must not drop the command.
            kind = request.data["kind"]
            self.kinds = {kind: Kind(kind, {}, lambda _data: None)}
            if request.expires_in_s:
                expiry_ms = accepted_ms + 1000 * request.expires_in_s
                request = msgspec.structs.replace(request, expires_in_s=None, expires_at_ms=expiry_ms)
            items = [
                (project, account, msgspec.structs.replace(request, destination=name, delivery=new_id()))
                for project, name in (self.locked.names[target.stream] for target in targets)
            ]
            for target, result in zip(targets, await self.enqueue(connection, items, is_broadcast=True), strict=False):
                if isinstance(result, Enqueued):
                    target.sequence = result.sequence
                elif result.tried and result.reason is not Reason.SIGNING_UNAVAILABLE:
                    target.code = result.code
            done = [target for target in targets if target.sequence or target.code]
            await broadcast_queue.record_results(connection, self.tenant, done)
            if codes := Counter(str(target.code) for target in done if target.code):
                project, admit = items[0][0], self.outbox.log_throttle.admit_for_tenant
                if admit(self.tenant, "broadcast_commands_refused", project=project, codes=sorted(codes)):
                    _log.warning("broadcast_commands_refused", tenant=self.tenant, project=project, codes=dict(codes))
            if len(done) < len(targets) or (number != waiting[-1].number and time.monotonic() >= self.deadline_s):
                self.is_behind = True
                return
        self.is_behind = len(waiting) == broadcast_queue.MAX_TARGETS

    async def add(
        self, project: str, account: str, request: DeliveryRequest, *, is_broadcast: bool = False
    ) -> Enqueued | NotEnqueued:
        delivery, key = request.delivery, request.idempotency_key
        destination = self.locked.destinations.get((project, request.destination))
        if destination is None or (request.is_command and destination.mode != "pull"):
            detail = _NOT_A_DEVICE if destination else _NO_DEVICE if request.is_command else _NO_DESTINATION
            return NotEnqueued(delivery, EnqueueCode.DESTINATION_UNKNOWN, detail)
        if (destination.stream, key) not in self.found.by_key and (deferred := self._defer(delivery)):
            return deferred  # Before hashing, which is slow for large data.
        try:
            data, content_hash = check_and_encode(request)
        except ValueError as error:
            return NotEnqueued(delivery, EnqueueCode.PAYLOAD_INVALID, str(error))
        if existing := self.found.by_key.get((destination.stream, key)):
            if existing.content_hash == content_hash:
                return _describe_existing(existing, request.destination, key)
            detail = "this idempotency key was used for other content"
            return NotEnqueued(delivery, EnqueueCode.IDEMPOTENCY_CONFLICT, detail)
        if delivery in self.found.by_delivery:
            return NotEnqueued(delivery, EnqueueCode.IDEMPOTENCY_CONFLICT, "another delivery has this id")
        if destination.is_retired:
            return NotEnqueued(delivery, EnqueueCode.DESTINATION_UNKNOWN, _RETIRED)

        event = EncodedPayload(
            protocol=PROTOCOL,
            schema_version=SCHEMA_VERSION,
            route=Route(tenant=self.tenant, project=project, producer=PRODUCER, audience=request.destination),
            event_id=new_id(),
            idempotency_key=key,
            sequence=destination.highest + 1,
            issued_at_ms=self.locked.now_ms,
            data=msgspec.Raw(data),
        )
        try:
            with self.outbox.charging_cpu(request.caller) if self.kinds else nullcontext():  # Only schemas are slow.
                payload = encode_payload(event, self.kinds, self.max_payload_bytes)
        except ValueError as error:
            return NotEnqueued(delivery, EnqueueCode.PAYLOAD_INVALID, str(error))
        lifetime_s = request.expires_in_s
        expires_at_ms = request.expires_at_ms if lifetime_s is None else self.locked.now_ms + 1000 * lifetime_s
        # Only a delivery can replace earlier commands, so an expired broadcast is enqueued too. Claims never lease it.
        must_replace = is_broadcast and request.replace_key is not None
        if expires_at_ms is not None and expires_at_ms <= self.locked.now_ms and not must_replace:
            return NotEnqueued(delivery, EnqueueCode.EXPIRED, _EXPIRED)
        if destination.pending >= destination.max_pending and not self._is_replacement(destination.stream, request):
            full = DestinationFull(destination.max_pending)
            return NotEnqueued(delivery, EnqueueCode.DESTINATION_FULL, full.detail, full.max_pending)
        envelope = await self._sign(delivery, payload)
        if isinstance(envelope, NotEnqueued):
            return envelope

        row = DeliveryRow(
            stream=destination.stream,
            sequence=event.sequence,
            delivery=delivery,
            event_id=event.event_id,
            idempotency_key=key,
            content_hash=content_hash,
            event_identity=envelope.identity,
            keyid=envelope.keyid,
            kind=request.data["kind"],
            payload=payload,
            signature=envelope.signature,
            mode=destination.mode,
            attempt_limit=request.attempt_limit or self.outbox.attempt_limit,
            expires_at_ms=expires_at_ms,
            replace_key=request.replace_key,
            traceparent=request.traceparent,
            correlation_id=event.event_id,
            project=project,
            account=account,
        )
        self.rows.append(row)
        destination.highest += 1
        destination.pending += 1
        added = Existing(delivery, row.sequence, content_hash, row.event_identity)
        self.found.by_key[row.stream, key] = self.found.by_delivery[delivery] = added
        return _describe_new(row, request.destination, destination)

    def _is_replacement(self, stream: int, request: DeliveryRequest) -> bool:
        key = request.replace_key
        return key is not None and (
            (stream, key) in self.replaceable
            or any(row.replace_key == key and row.stream == stream for row in self.rows)
        )

    def _defer(self, delivery: UUID) -> NotEnqueued | None:
        """Leave a request for another transaction once the budget is used. The first request ignores the budget."""
        is_spent = self.has_tried and (self.signed_bytes >= MAX_SIGNED_BYTES or time.monotonic() >= self.deadline_s)
        if not (is_spent or self.is_behind):
            self.has_tried = True
            return None
        if self.signing_failure:
            return NotEnqueued(delivery, self.signing_failure, self.signing_advice)
        slow = "the batch took too long to check and sign; send the delivery again"
        return NotEnqueued(delivery, EnqueueCode.SIGNING_FAILED, _BEHIND if self.is_behind else slow, tried=False)

    async def _sign(self, delivery: UUID, payload: bytes) -> Envelope | NotEnqueued:
        """Sign with the active key. After a failure no further signature is attempted."""
        if self.signing_failure is None:
            code, why = EnqueueCode.SIGNING_KEY_MISSING, "the tenant has no active signing key"
            if key := self.locked.signing_key:
                message, store = pae(PAYLOAD_TYPE, payload), self.outbox.keys
                try:
                    signature = await sign(
                        store, self.tenant, key.keyid, key.public_key, message, is_proven=self.signed_bytes > 0
                    )
                except SigningFailed as error:
                    code, why = error.code, str(error)
                else:
                    self.signed_bytes += len(payload)
                    return Envelope(payload, key.keyid, signature, message, hashlib.sha256(message).digest())
            self.signing_failure = code
            if self.outbox.log_throttle.admit(tenant=self.tenant, why=why):
                _log.warning("not_signed", tenant=self.tenant, code=code.value, why=why)
        return NotEnqueued(delivery, self.signing_failure, self.signing_advice)


def _describe_existing(row: Existing, name: str, key: str) -> Enqueued:
    return Enqueued(row.delivery, name, key, row.sequence, row.event_identity, row.state, new=False)


def _describe_new(row: DeliveryRow, name: str, destination: LockedDestination) -> Enqueued:
    stored = row.delivery, name, row.idempotency_key, row.sequence, row.event_identity, State.PENDING
    is_disabled = destination.disabled_reason is not None
    return Enqueued(*stored, new=True, needs_worker=row.mode == "push", project=row.project, is_disabled=is_disabled)


def _check_options(attempt_limit: int | None, expires_at_ms: int | None) -> str | None:
    if attempt_limit is not None and not 1 <= attempt_limit <= MAX_ATTEMPTS:
        return f"the attempt limit must be 1 to {MAX_ATTEMPTS}"
    if expires_at_ms is not None and not 0 <= expires_at_ms <= LATEST_MS:
        return "the expiry must be between 1970 and 2100"
    return None


def check_and_encode(request: DeliveryRequest) -> tuple[bytes, bytes]:
    """Return the data's canonical JSON and its hash, which detects a reused idempotency key. Raises ValueError."""
    if not IDEMPOTENCY_KEY.fullmatch(request.idempotency_key):
        raise ValueError(f"an idempotency key has {PATTERNS[IDEMPOTENCY_KEY.pattern]}")
    if problem := _check_options(request.attempt_limit, request.expires_at_ms):
        raise ValueError(problem)
    data = request.canonical or canonical_json(request.data)
    return data, hashlib.sha256(data).digest()


def _read_address(
    parsed: ParsedPayload, tenant: str, project: str, idempotency_key: str | None
) -> tuple[str, Identifiers, str | None]:
    """Compare the payload with the request. Returns the destination, the identifiers and the kind, still unverified."""
    route = parsed.route()
    if (route.tenant, route.project) != (tenant, project):
        raise Refused(Reason.ROUTE_MISMATCH, f"the route must have tenant {tenant} and project {project}")
    if route.producer != PRODUCER:
        raise Refused(Reason.ROUTE_MISMATCH, f"the producer must be {PRODUCER}: use `envelope seal --delivery`")
    members = parsed.members
    audience = members["route"].get("audience")
    if not isinstance(audience, str) or not ID.fullmatch(audience):
        raise Refused(Reason.IDENTITY_OUT_OF_BOUNDS, "route.audience must be the name of a destination")
    ids = parsed.identifiers()
    if idempotency_key not in (None, ids.idempotency_key):
        raise Refused(
            Reason.REQUEST_INVALID, "Idempotency-Key differs from the payload's idempotencyKey: use one value"
        )
    match members:
        case {"data": {"kind": str(kind)}}:
            return audience, ids, kind
        case _:
            return audience, ids, None


async def _verify_signature(connection: Connection, tenant: str, envelope: Envelope, *, is_repeat: bool) -> None:
    """Raise Refused unless a usable key of the tenant has signed the envelope."""
    keys = {key.keyid: key for key in await signing_keys.list_signing(connection, tenant)}
    key = keys.get(envelope.keyid)
    # A repeat is accepted even if its key has ended. It stores nothing, and a refused sender might send the data twice.
    if not key and not is_repeat:
        raise Refused(Reason.KEY_UNKNOWN, "the key is not an active or retiring signing key of the tenant")
    if key and not ed25519.verify(key.public_key, envelope.signed_bytes, envelope.signature):
        raise Refused(Reason.SIGNATURE_INVALID, "the signature is invalid")


def _require_unused(found: Found) -> None:
    """Raise Refused if another delivery has the envelope's event id or idempotency key."""
    if found.by_event:
        raise Refused(Reason.EVENT_CONFLICT, "this event id was used for another event")
    if found.by_key:
        raise Refused(Reason.IDEMPOTENCY_CONFLICT, "this idempotency key was used for another event")


def outbox_of(settings: Settings, database: Database, keys: SigningKeys | None = None) -> Outbox:
    """Build the outbox. Signing keys default to the PEM directory. Raises StartupError."""
    return Outbox(
        database,
        keys or PemFolder(folder_of(settings)),
        kinds_of(settings),
        settings.attempt_limit,
        max_payload_bytes=settings.max_payload_bytes,
    )
