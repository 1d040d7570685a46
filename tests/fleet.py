"""A fleet to test with: tenants, projects, devices with keys, credentials and streams, and what they send."""

import json
import select
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Any
from uuid import UUID, uuid4

import psycopg

from postseal.database.access import Access
from postseal.database.pool import Database, connect
from postseal.database.session import Session
from postseal.ingest.receive import Inbound
from postseal.registry.authentication import Caller, Role
from postseal.registry.operation import Operator
from postseal.settings import Settings
from postseal.wire import ed25519, proofs
from postseal.wire.envelope import canonical_json, sign_payload, unwrap, wrap
from postseal.wire.proofs import PlainCredential, generate_credential

PEER = "192.0.2.7"
LIFETIME_S = 3600
ACCOUNT = "owner-1"
BOOT_ID = "0190d3a4-7b7c-7cc1-8e5b-0123456789ab"


@dataclass(frozen=True, slots=True)
class Device:
    """A device that is enrolled in one project; `seed` is its private key."""

    tenant: str
    project: str
    name: str
    seed: bytes = field(repr=False)
    stream: int
    token: PlainCredential = field(repr=False)

    @property
    def keyid(self) -> str:
        """The id of its first key."""
        return ed25519.thumbprint(ed25519.public_key(self.seed))

    def payload(self, sequence: int, /, **changes: Any) -> dict[str, Any]:
        """A valid heartbeat under fresh names; `changes` replaces members, and leaves out those given as `...`."""
        event_id = str(uuid4())
        members: dict[str, Any] = {
            "protocol": "controlplane/v1",
            "schemaVersion": 1,
            "route": {"tenant": self.tenant, "project": self.project, "producer": self.name},
            "eventId": event_id,
            "idempotencyKey": f"key:{event_id}",
            "sequence": sequence,
            "issuedAtMs": 1_767_225_600_000,
            "data": {"kind": "heartbeat", "bootId": BOOT_ID, "uptimeMs": 5, "queueDepth": 0},
        } | changes
        return {name: value for name, value in members.items() if value is not ...}

    def envelope(self, sequence: int, /, *, seed: bytes | None = None, **changes: Any) -> bytes:
        """The signed bytes of `payload`."""
        return signed(self.payload(sequence, **changes), seed or self.seed)

    def sign(self, path: str, body: bytes, *, seed: bytes | None = None) -> dict[str, str]:
        """Return the signature headers of a POST, with underscores for hyphens. `seed` selects another key."""
        fields = proofs.sign_request(seed or self.seed, method="POST", path=path, body=body)
        return {name.replace("-", "_"): value for name, value in fields.items()}

    def inbound(self, body: bytes) -> Inbound:
        """Build an authenticated request from this device."""
        known = Caller(
            self.tenant, ACCOUNT, self.name, Role.DEVICE, str(self.token.credential_id), frozenset({self.project})
        )
        return Inbound(known, body)


def signed(payload: dict[str, Any], seed: bytes) -> bytes:
    """An envelope over the canonical form of `payload`."""
    sealed = sign_payload(canonical_json(payload), seed)
    return wrap(sealed.payload, sealed.keyid, sealed.signature)


def payload_of(body: bytes) -> dict[str, Any]:
    """Return an envelope's payload."""
    return json.loads(unwrap(body).payload)


def enrol(
    access: Access,
    name: str = "device-01",
    *,
    tenant: str = "acme",
    project: str = "apollo",
    seed: bytes | None = None,
) -> Device:
    """Make a device, and its tenant and project where they are missing."""
    seed = seed or ed25519.generate()
    scope = {"tenant": tenant, "project": project, "device": name, "account": ACCOUNT}
    with as_owner(access) as owner:
        owner.execute("INSERT INTO tenants VALUES (%(tenant)s) ON CONFLICT DO NOTHING", scope)
        owner.execute("INSERT INTO projects VALUES (%(tenant)s, %(project)s) ON CONFLICT DO NOTHING", scope)
        owner.execute("INSERT INTO devices VALUES (%(tenant)s, %(device)s, %(account)s)", scope)
        row = owner.execute(
            "INSERT INTO streams (tenant, project, producer) "
            "VALUES (%(tenant)s, %(project)s, %(device)s) RETURNING stream",
            scope,
        ).fetchone()
    assert row is not None
    device = Device(tenant, project, name, seed, row[0], issue(access, tenant, name, [project]))
    add_key(access, device, seed)
    return device


def issue(
    access: Access, tenant: str, device: str | None, projects: list[str], role: str = "device"
) -> PlainCredential:
    """A credential of a device, or of another role where `device` is None."""
    token = generate_credential()
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, expires_at)"
            " VALUES (%s, %s, %s, %s, %s, %s, %s, clock_timestamp() + make_interval(secs => %s))",
            [token.credential_id, token.secret_hash, tenant, ACCOUNT, device, role, projects, LIFETIME_S],
        )
    return token


def add_key(access: Access, device: Device, seed: bytes) -> str:
    """Register one more key of the device's; returns its id."""
    public_key = ed25519.public_key(seed)
    keyid = ed25519.thumbprint(public_key)
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO keys (tenant, keyid, device, public_key) VALUES (%s, %s, %s, %s)",
            [device.tenant, keyid, device.name, public_key],
        )
    return keyid


Owner = psycopg.Connection[tuple[Any, ...]]

_kept: dict[str, list[Owner]] = {}
_kept_sessions: dict[str, dict[str, Session]] = {}


@contextmanager
def kept_connections(access: Access) -> Iterator[None]:
    """Let `as_owner` reuse connections within the block, because connecting takes longer than most uses."""
    _kept[access.owner] = []
    try:
        yield
    finally:
        let_go(access)
        del _kept[access.owner]


def let_go(access: Access, *, spared: int = 0) -> None:
    """Close the pooled connections, except `spared` of the owner's. A database cannot be copied while it has any."""
    kept = _kept.get(access.owner, [])
    while len(kept) > spared:
        kept.pop().close()
    for session in _kept_sessions.pop(access.owner, {}).values():
        session.pgconn.finish()


@contextmanager
def as_owner(access: Access) -> Iterator[Owner]:
    """An autocommit owner connection in the postseal schema."""
    owner = _taken(access) or psycopg.connect(
        access.owner, autocommit=True, options="-c search_path=postseal", prepare_threshold=None
    )
    with ExitStack() as ending:
        ending.enter_context(owner)  # commits or rolls back, and closes it
        yield owner
        if access.owner in _kept and not owner.closed:
            owner.commit()
            owner.execute("DISCARD ALL")
            _kept[access.owner].append(owner)
            ending.pop_all()


def _taken(access: Access) -> Owner | None:
    """Take a live pooled connection. An idle session receives data only when the server terminates it."""
    kept = _kept.get(access.owner, [])
    while True:
        try:
            owner = kept.pop()
        except IndexError:
            return None
        said = select.poll()
        said.register(owner, select.POLLIN)
        if not said.poll(0):
            return owner
        owner.close()


@asynccontextmanager
async def kept_session(access: Access, conninfo: str) -> AsyncIterator[Session]:
    """A connection as the service opens it. It is reused until `let_go`, unless the block raises."""
    kept = _kept_sessions.setdefault(access.owner, {})
    session = kept.pop(conninfo, None) or await connect(conninfo, prepare=False)
    try:
        yield session
        kept.setdefault(conninfo, session)
    finally:
        if kept.get(conninfo) is not session:
            await session.close()


@contextmanager
def locked_stream(access: Access, device: Device) -> Iterator[psycopg.Connection[Any]]:
    """Lock the device's stream as a group commit does, and yield the connection."""
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SELECT 1 FROM streams WHERE stream = %s FOR NO KEY UPDATE", [device.stream])
        yield owner


@dataclass(frozen=True, slots=True)
class Stored:
    """The stored state of one stream."""

    cursor: tuple[int, int, int]
    """floor, contiguous, highest"""
    sequences: dict[int, UUID]
    payloads: set[int]
    audits: list[tuple[str, str | None]]
    """Outcome and reason of the tenant's audit events of envelopes, oldest first."""


def stored(access: Access, device: Device) -> Stored:
    """Read the stream's state in one snapshot."""
    stream = [device.tenant, device.stream]
    with as_owner(access) as owner, owner.transaction():
        owner.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ")
        cursor = owner.execute(
            "SELECT floor, contiguous, highest FROM streams WHERE tenant = %s AND stream = %s", stream
        ).fetchone()
        identities = owner.execute(
            "SELECT sequence, event_id FROM identities WHERE tenant = %s AND stream = %s", stream
        ).fetchall()
        payloads = owner.execute("SELECT sequence FROM payloads WHERE tenant = %s AND stream = %s", stream).fetchall()
        audits = owner.execute(
            "SELECT outcome, reason FROM audit_events WHERE tenant = %s ORDER BY id", [device.tenant]
        ).fetchall()
    assert cursor is not None
    return Stored(
        cursor,
        dict(identities),
        {sequence for (sequence,) in payloads},
        [(outcome, reason) for outcome, reason in audits],
    )


def local_operator(database: Database, tenant: str | None = "acme") -> Operator:
    """An operator with direct access to the database."""
    return Operator(database, Settings(), "os:ada", tenant)
