"""Checks run in order, and the first failure decides the response and skips the rest.

A request carries two faults from the table below. The server's statement counts, and spies on the two pure steps, show
which checks ran.
"""

# Clears the service's caches and rate limits:
# pyright: reportPrivateUsage=false

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import Any

import psycopg
import pytest

from fleet import PEER, Device, as_owner, enrol, issue
from postseal.database.access import Access
from postseal.database.pool import POOL_SIZE, TENANT_SHARES
from postseal.errors import REASONS_OF_ENVELOPES, Outcome, Reason, Receipt, Refused
from postseal.ingest.receive import Inbound, RefusalAudit
from postseal.service.compose import Service, running_service
from postseal.settings import Settings
from postseal.wire import ed25519
from postseal.wire.envelope import PAYLOAD_TYPE, canonical_json, sign_payload, unwrap, wrap
from postseal.wire.payload import validate_event
from postseal.wire.proofs import PlainCredential, generate_credential

pytestmark = pytest.mark.anyio

LIMITED_PEER = "198.51.100.1"
SEQUENCES = 5
FLOOR = 2
EVENT_3 = "00000000-0000-4000-8000-000000000003"
NAMES_OF_3: dict[str, Any] = {"eventId": EVENT_3, "idempotencyKey": f"key:{EVENT_3}"}
WINDOW = Settings().window
PAYLOAD = frozenset({"route", "event", "idempotency", "sequence", "version", "data"})
"""The parts that other faults cannot change once the whole payload is replaced."""


@dataclass
class Draft:
    """A valid request that the faults below modify."""

    peer: str = PEER
    credential: str = "device"
    limited: bool = False
    outer_type: str = PAYLOAD_TYPE
    no_object: bool = False
    sent_before: bool = False
    unknown_key: bool = False
    break_signature: bool = False
    retired: bool = False
    key_state: str = "active"
    members: dict[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True)
class Fault:
    """A way to invalidate a draft. Faults on the same input cannot be combined."""

    answer: Outcome | Reason
    inputs: frozenset[str]
    spoil: Callable[[Draft], object]


def _sets(name: str, value: object) -> Callable[[Draft], object]:
    return lambda draft: setattr(draft, name, value)


def _member(**members: object) -> Callable[[Draft], object]:
    return lambda draft: draft.members.update(members)


def _fault(answer: Outcome | Reason, inputs: str, spoil: Callable[[Draft], object]) -> Fault:
    return Fault(answer, PAYLOAD if inputs == "payload" else frozenset(inputs.split()), spoil)


def _guess_from_limited_peer(draft: Draft) -> None:
    draft.peer, draft.credential = LIMITED_PEER, "unknown"


FOREIGN_ROUTE = {"tenant": "globex", "project": "apollo", "producer": "device-01"}
FAULTS = [
    # step 0
    _fault(Reason.PEER_RATE_LIMITED, "credential", _guess_from_limited_peer),
    # step 1
    _fault(Reason.UNAUTHENTICATED, "credential", _sets("credential", "unknown")),
    _fault(Reason.SYNC_RATE_LIMITED, "rate", _sets("limited", value=True)),
    _fault(Reason.ROLE_FORBIDDEN, "credential", _sets("credential", "operator")),
    # step 2
    _fault(Reason.ENVELOPE_MALFORMED, "outer", _sets("outer_type", "text/plain")),
    _fault(Reason.ENVELOPE_MALFORMED, "payload", _sets("no_object", value=True)),
    _fault(Reason.IDENTITY_OUT_OF_BOUNDS, "route", _member(route={"tenant": "acme", "project": 1})),
    _fault(Reason.ROUTE_MISMATCH, "route", _member(route=FOREIGN_ROUTE)),
    _fault(Reason.IDENTITY_OUT_OF_BOUNDS, "idempotency", _member(idempotencyKey="")),
    _fault(Reason.IDENTITY_OUT_OF_BOUNDS, "sequence", _member(sequence=0)),
    # step 3
    _fault(Reason.KEY_UNKNOWN, "key", _sets("unknown_key", value=True)),
    _fault(Reason.SIGNATURE_INVALID, "signature", _sets("break_signature", value=True)),
    # step 4
    _fault(Reason.SCHEMA_VERSION_UNSUPPORTED, "version", _member(schemaVersion=2)),
    _fault(Reason.PAYLOAD_INVALID, "data", _member(data={"kind": "heartbeat", "free": "text"})),
    _fault(Reason.KIND_UNKNOWN, "data", _member(data={"kind": "acme.unknown"})),
    # step 5
    _fault(Outcome.DUPLICATE, "payload", _sets("sent_before", value=True)),
    _fault(Reason.STREAM_RETIRED, "retired", _sets("retired", value=True)),
    _fault(Reason.KEY_REVOKED, "key", _sets("key_state", "revoked")),
    _fault(Reason.KEY_RETIRED, "key", _sets("key_state", "verify-only")),
    _fault(Reason.EVENT_CONFLICT, "event", _member(eventId=EVENT_3)),
    _fault(Reason.IDEMPOTENCY_CONFLICT, "idempotency", _member(idempotencyKey=f"key:{EVENT_3}")),
    _fault(Reason.BELOW_REPLAY_FLOOR, "sequence", _member(sequence=FLOOR)),
    _fault(Reason.SEQUENCE_CONFLICT, "sequence", _member(sequence=SEQUENCES)),
    _fault(Reason.SEQUENCE_BEYOND_WINDOW, "sequence", _member(sequence=SEQUENCES + WINDOW + 1)),
]
PAIRS = [(one, other) for one, other in combinations(FAULTS, 2) if not one.inputs & other.inputs]

CREDENTIAL, KEY, VERIFY, OPEN, LOCK, AUDIT = "credential", "key", "verify", "open", "lock", "audit"
STATEMENTS = {
    CREDENTIAL: "%FROM credentials%",
    KEY: "%FROM keys k%JOIN streams s%",
    LOCK: "%FOR NO KEY UPDATE OF s%",
    AUDIT: "%INSERT INTO audit_events%",
}
RAN: dict[Outcome | Reason, set[str]] = {
    Reason.PEER_RATE_LIMITED: {CREDENTIAL},
    Reason.UNAUTHENTICATED: {CREDENTIAL},
    Reason.SYNC_RATE_LIMITED: {CREDENTIAL},
    Reason.ROLE_FORBIDDEN: {CREDENTIAL, AUDIT},
    Reason.ENVELOPE_MALFORMED: {CREDENTIAL, AUDIT},
    Reason.ROUTE_MISMATCH: {CREDENTIAL, AUDIT},
    Reason.IDENTITY_OUT_OF_BOUNDS: {CREDENTIAL, AUDIT},
    Reason.KEY_UNKNOWN: {CREDENTIAL, KEY, AUDIT},
    Reason.SIGNATURE_INVALID: {CREDENTIAL, KEY, VERIFY, AUDIT},
    Reason.SCHEMA_VERSION_UNSUPPORTED: {CREDENTIAL, KEY, VERIFY, OPEN, AUDIT},
    Reason.PAYLOAD_INVALID: {CREDENTIAL, KEY, VERIFY, OPEN, AUDIT},
    Reason.KIND_UNKNOWN: {CREDENTIAL, KEY, VERIFY, OPEN, LOCK, AUDIT},  # The stream may have the envelope already.
}
EVERYTHING = {CREDENTIAL, KEY, VERIFY, OPEN, LOCK, AUDIT}


@dataclass
class Scene:
    """A service, a device for each stream and key state, and the steps that the last request ran."""

    service: Service
    owner: psycopg.Connection[tuple[Any, ...]]
    devices: dict[tuple[bool, str], Device]
    sent: dict[str, bytes]
    operator: PlainCredential
    called: set[str]

    async def answer(self, draft: Draft) -> Outcome | Reason:
        """Clear the caches and step records, then send the request."""
        inbox, authenticator = self.service.inbox, self.service.authenticator
        authenticator._verified._values.clear()
        authenticator._once_valid._values.clear()
        inbox._signers._values.clear()
        body = self._body(draft)
        spent = [self._drain(draft)] if draft.limited else []
        # Reset all databases, or other tests' statistics would evict ours. No other test reads them.
        self.owner.execute("SELECT public.pg_stat_statements_reset()")
        self.called.clear()
        try:
            caller = await authenticator.identify(draft.peer, self._credential(draft))
            verdict = await inbox.receive(Inbound(caller, body))
        except Refused as refused:
            return refused.reason
        finally:
            for key in spent:
                inbox.limiter.refund(key, inbox.limiter.rate.burst)
        return verdict.outcome if isinstance(verdict, Receipt) else verdict.reason

    def ran(self) -> set[str]:
        """Which steps did something for the last request."""
        return self.called | {
            step
            for step, like in STATEMENTS.items()
            if self.owner.execute(
                "SELECT FROM public.pg_stat_statements JOIN pg_database ON oid = dbid "
                "WHERE datname = current_database() AND query LIKE %s",
                [like],
            ).rowcount
        }

    def _device(self, draft: Draft) -> Device:
        return self.devices[draft.retired, draft.key_state]

    def _credential(self, draft: Draft) -> str:
        match draft.credential:
            case "operator":
                return self.operator.reveal()
            case "device":
                return self._device(draft).token.reveal()
            case _:
                return generate_credential().reveal()

    def _drain(self, draft: Draft) -> str:
        device = self._device(draft)
        is_operator = draft.credential == "operator"
        key = (
            f"acme/owner-1/operator/{self.operator.credential_id}"
            if is_operator
            else f"acme/owner-1/device/{device.name}"
        )
        limiter = self.service.inbox.limiter
        limiter.refund(key, limiter.rate.burst)
        assert limiter.take(key, limiter.rate.burst).granted
        return key

    def _body(self, draft: Draft) -> bytes:
        device = self._device(draft)
        seed = bytes(32) if draft.unknown_key else device.seed
        if draft.no_object:
            payload = b"[]"
        elif draft.sent_before:
            payload = self.sent[device.name]
        else:
            payload = canonical_json(device.payload(SEQUENCES + 1, **draft.members))
        sealed = sign_payload(payload, seed)
        signature = bytes(64) if draft.break_signature else sealed.signature
        body = wrap(sealed.payload, sealed.keyid, signature)
        return body.replace(PAYLOAD_TYPE.encode(), draft.outer_type.encode())


@pytest.fixture
def called(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Spy on the two pure steps."""
    called: set[str] = set()

    def noting(step: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*args: Any) -> Any:
            called.add(step)
            return real(*args)

        return noted

    monkeypatch.setattr(ed25519, "verify", noting(VERIFY, ed25519.verify))
    monkeypatch.setattr("postseal.ingest.receive.validate_event", noting(OPEN, validate_event))
    # The background audit of a limited caller would count as a step of a later request.
    monkeypatch.setattr(RefusalAudit, "count", lambda *_, **__: None)
    return called


@pytest.fixture
def owner(access: Access) -> Iterator[psycopg.Connection[tuple[Any, ...]]]:
    """The owner's connection, with the server's statement counts."""
    with as_owner(access) as owner:
        owner.execute("CREATE EXTENSION pg_stat_statements SCHEMA public")
        owner.execute(f"ALTER DATABASE {owner.info.dbname} SET pg_stat_statements.track = top".encode())
        yield owner


@pytest.fixture
async def scene(access: Access, owner: psycopg.Connection[tuple[Any, ...]], called: set[str]) -> AsyncIterator[Scene]:
    """Six devices that have sent sequences 1 to 5, floor 2, and are then what the faults of step 5 need."""
    settings = Settings(peer_permits_per_s=1e-9, sync_permits_per_s=1e-9)
    states = list(product([False, True], ["active", "revoked", "verify-only"]))
    devices = {state: enrol(access, f"device-{n}") for n, state in enumerate(states)}
    async with running_service(settings, access) as service:
        sent: dict[str, bytes] = {}
        for (retired, key_state), device in devices.items():
            for sequence in range(1, SEQUENCES + 1):
                event = NAMES_OF_3 if sequence == 3 else dict[str, Any]()
                body = device.envelope(sequence, **event)
                sent[device.name] = unwrap(body).payload
                assert isinstance(await service.inbox.receive(device.inbound(body)), Receipt)
            owner.execute("UPDATE keys SET state = %s WHERE keyid = %s", [key_state, device.keyid])
            owner.execute(
                "UPDATE streams SET floor = %s, retired = %s WHERE stream = %s",
                [FLOOR, retired, device.stream],
            )
        for _ in range(settings.peer_burst):
            await service.authenticator.charge(LIMITED_PEER)
        operator = issue(access, "acme", None, ["apollo"], role="operator")
        yield Scene(service, owner, devices, sent, operator, called)


async def test_of_every_two_faults_the_earlier_check_decides(scene: Scene):
    """Covers each fault alone and all pairs that one request can carry. Nothing after the earlier check runs."""
    for earlier, later in [*zip(FAULTS, FAULTS, strict=True), *PAIRS]:
        draft = Draft()
        earlier.spoil(draft)
        later.spoil(draft)
        answer = await scene.answer(draft)
        assert answer == earlier.answer, f"{earlier.answer} with {later.answer} was answered {answer}"
        assert scene.ran() == RAN.get(answer, EVERYTHING), answer
    assert await scene.answer(Draft()) is Outcome.ACCEPTED
    assert scene.ran() == EVERYTHING


async def test_the_table_holds_every_reason_of_an_envelope():
    """A reason added to the protocol must be added to the table."""
    elsewhere = {
        Reason.BODY_TOO_LARGE,
        Reason.REQUEST_TIMEOUT,
        Reason.UNSUPPORTED_MEDIA_TYPE,
        Reason.UNAVAILABLE,
    }
    assert {fault.answer for fault in FAULTS} - {Outcome.DUPLICATE} == set(REASONS_OF_ENVELOPES) - elsewhere
    assert len(PAIRS) > 150


async def test_few_large_payloads_stay_decoded_while_their_key_is_looked_up(
    service: Service, device: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each waiting envelope of nested arrays held forty times its size."""
    waiting, counts = set[object](), list[int]()

    async def find_no_signer(*_: object) -> None:
        waiting.add(asyncio.current_task())
        counts.append(len(waiting))
        await asyncio.sleep(0.01)
        waiting.remove(asyncio.current_task())
        raise Refused(Reason.KEY_UNKNOWN)

    monkeypatch.setattr(service.inbox, "_find_signer", find_no_signer)
    inbound = device.inbound(device.envelope(1, data={"kind": "a.b", "a": [[]] * 500}))
    await asyncio.gather(*(service.inbox.receive(inbound) for _ in range(10)))
    assert len(counts) == 10
    assert max(counts) <= POOL_SIZE // TENANT_SHARES
