"""Check the schema version, grants, invariants and signatures in one read-only snapshot of the database."""

import hashlib
import random
from collections import Counter
from collections.abc import Callable, Generator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any, Literal, LiteralString
from uuid import UUID

import msgspec
import psycopg
from msgspec import Struct
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from postseal.database.access import Access
from postseal.database.migrate import (
    FIND_RESTORE_MARKER,
    RESTORE_UNFINISHED,
    SCHEMA_OWNER,
    WRONG_OWNER,
    compare_grants,
    find_inactive_triggers,
    find_unsafe_tables,
    migrations,
)
from postseal.database.pool import connect, describe_error
from postseal.database.session import first_line
from postseal.database.transaction import SET_SEARCH_PATH, Connection, read_catalog
from postseal.delivery.enqueue import PRODUCER
from postseal.delivery.failover import find_rollback
from postseal.errors import StartupError
from postseal.recovery.cells import allow_long_work
from postseal.recovery.invariants import CATALOGUE_CHECKS, CHECKS, Invariant
from postseal.recovery.watchdog import watched
from postseal.wire import ed25519
from postseal.wire.envelope import PAYLOAD_TYPE, pae

NO_SCHEMA = "the database has no postseal schema: check `database_url`, or finish the migration or restore"
MAX_REPORTED = 20  # violations per invariant; the rest are only counted
SAMPLE_ONE_IN = 100
BATCH_ROWS = 1_000
COUNTED = ("streams", "identities", "payloads", "destinations", "deliveries", "queue", "settlements", "audit_events")
SCAN_SETTINGS = allow_long_work(lock_wait_ms=5_000)

type Signatures = Literal["all", "sample", "none"]
type Progress = Callable[[str, int, int], None]
"""Called with the name of the current check, the steps done, and the total steps."""


def no_progress(_check: str, _done: int, _total: int) -> None:
    """Ignore progress."""


@dataclass(frozen=True, slots=True)
class Violation:
    """One violation of an invariant. Never contains a secret, payload or signature."""

    invariant: Invariant
    tenant: str | None = None
    project: str | None = None
    producer: str | None = None
    destination: str | None = None
    sequence: int | None = None
    detail: str = ""

    def __str__(self) -> str:
        names = (self.tenant, self.project, self.producer or self.destination, self.sequence)
        location = " ".join(str(name) for name in names if name is not None)
        return f"{self.invariant}: {location}: {self.detail}" if location else f"{self.invariant}: {self.detail}"


@dataclass(slots=True)
class Report:
    """The result of a verification."""

    at: datetime
    schema_version: int
    rows: dict[str, int] = field(default_factory=dict[str, int])
    went_back: datetime | None = None  # when a restore or failover was last detected; not a violation
    signatures: int = 0
    archive_parts: int = 0
    unrecorded_parts: list[str] = field(default_factory=list[str])  # in the archive's storage; not a violation
    violations: list[Violation] = field(default_factory=list[Violation])
    counts: Counter[Invariant] = field(default_factory=Counter[Invariant])

    @property
    def holds(self) -> bool:
        """Whether every invariant holds."""
        return not self.counts

    def add(self, violation: Violation) -> None:
        """Count a violation, and keep the first MAX_REPORTED of each invariant."""
        self.counts[violation.invariant] += 1
        if self.counts[violation.invariant] <= MAX_REPORTED:
            self.violations.append(violation)


def accept_read_only(conninfo: str) -> str:
    """Also accept a primary with `default_transaction_read_only`, which providers turn on when its disk is full.

    In a list of hosts, that setting may instead mark a former primary, whose data is outdated.
    """
    given = conninfo_to_dict(conninfo)
    if given.get("target_session_attrs") != "read-write" or "," in f"{given.get('host')}{given.get('hostaddr')}":
        return conninfo
    return make_conninfo(conninfo, target_session_attrs="primary")


async def open_snapshot(connection: Connection) -> None:
    """Begin a read-only transaction with settings for scanning whole tables."""
    await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
    await connection.execute(SET_SEARCH_PATH)
    await connection.execute(SCAN_SETTINGS)


async def verify(access: Access, *, signatures: Signatures = "all", progress: Progress = no_progress) -> Report:
    """Verify a database in constant memory. The login must be the owner or a member of `pg_read_all_data`.

    Raises StartupError if the database is unreachable, and psycopg.Error if a read fails.
    """
    conninfo = accept_read_only(access.owner)
    try:
        connection = await connect(conninfo, prepare=False)
    except psycopg.OperationalError as error:
        raise StartupError(f"cannot reach the database: {first_line(error)}") from None
    async with watched(connection, conninfo, access.disk):
        # Check the owner before the schema enters the search path. See `has_own_schema`.
        at, owner = await read_catalog(connection, f"SELECT now(), ({SCHEMA_OWNER})")
        if owner != f"{access.prefix}_owner":
            detail = f"the owner is {owner}. Unless role_prefix is wrong, {WRONG_OWNER.format(prefix=access.prefix)}"
            report = Report(at, schema_version=0)
            report.add(Violation(Invariant.SCHEMA, detail=detail if owner else NO_SCHEMA))
            return report
        await open_snapshot(connection)
        return await run_checks(connection, signatures, progress)


async def run_checks(
    connection: Connection, signatures: Signatures = "all", progress: Progress = no_progress
) -> Report:
    """Run all checks in the caller's transaction, which must have the settings of `allow_long_work`."""
    report = Report(await _scalar(connection, "SELECT now()"), schema_version=0)
    if (await connection.execute(FIND_RESTORE_MARKER)).rowcount:
        report.add(Violation(Invariant.SCHEMA, detail=RESTORE_UNFINISHED))
        return report
    if await _scalar(connection, "SELECT to_regclass('postseal.schema_migrations') IS NOT NULL"):
        report.schema_version = await _scalar(connection, "SELECT coalesce(max(version), 0) FROM schema_migrations")
    expected = migrations()[-1].version
    if report.schema_version != expected:
        report.add(Violation(Invariant.SCHEMA, detail=f"version {report.schema_version}, expected {expected}"))
        return report
    for table in COUNTED:
        report.rows[table] = await _scalar(connection, f"SELECT count(*) FROM {table}")  # noqa: S608 - a constant
    report.archive_parts = await _scalar(connection, "SELECT count(*) FROM archive_parts")
    report.went_back = await find_rollback(connection)
    for detail in await find_unsafe_tables(connection) + await find_inactive_triggers(connection):
        report.add(Violation(Invariant.SCHEMA, detail=detail))
    for detail in await compare_grants(connection):
        report.add(Violation(Invariant.GRANTS, detail=detail))
    for name, query in (*CHECKS.items(), *await (await connection.execute(CATALOGUE_CHECKS)).fetchall()):
        progress(name, 0, 1)
        await _run_check(connection, name, query, report)
    async with connection.cursor("contents", binary=True) as cursor:
        await cursor.execute(PAYLOADS)
        while rows := await cursor.fetchmany(BATCH_ROWS):
            for row in rows:
                _check_payload(_Stored(*row), report, signatures)
            progress("payload contents", cursor.rownumber or 0, report.rows["payloads"])
    return report


async def _run_check(connection: Connection, name: str, query: LiteralString, report: Report) -> None:
    try:
        # A server-side cursor limits memory, and each fetch shows the session reaper that we are not frozen.
        async with connection.transaction(), connection.cursor("violations") as cursor:
            async for invariant, *columns in await cursor.execute(query):
                report.add(Violation(Invariant(invariant), *columns))
    except psycopg.DataError as error:  # One row must not prevent the other checks, or a restore.
        detail = f"a stored value ended the check of {name} with {describe_error(error)}: see PostgreSQL's log"
        report.add(Violation(Invariant.CHECK_FAILED, detail=detail))


async def _scalar(connection: Connection, query: LiteralString) -> Any:
    [[value]] = await (await connection.execute(query)).fetchall()
    return value


PAYLOADS: LiteralString = """
SELECT i.tenant, s.project, s.producer, NULL::text, i.sequence, i.event_id, i.idempotency_hash, NULL::text,
       i.event_identity, k.public_key, p.payload, p.signature
FROM payloads p
JOIN identities i USING (tenant, stream, sequence)
JOIN streams s USING (tenant, stream)
LEFT JOIN keys k ON k.tenant = i.tenant AND k.keyid = i.keyid AND k.device = s.producer
UNION ALL
SELECT v.tenant, d.project, NULL::text, d.destination, v.sequence, v.event_id, NULL::uuid, v.idempotency_key,
       v.event_identity, k.public_key, p.payload, p.signature
FROM payloads p
JOIN deliveries v USING (tenant, stream, sequence)
JOIN destinations d USING (tenant, stream)
LEFT JOIN signing_keys k ON k.tenant = v.tenant AND k.keyid = v.keyid
"""


class _Stored(Struct, frozen=True, gc=False):
    tenant: str
    project: str
    producer: str | None
    destination: str | None
    sequence: int
    event_id: UUID
    idempotency_hash: UUID | None
    idempotency_key: str | None
    event_identity: bytes
    public_key: bytes | None
    payload: bytes
    signature: bytes

    def __repr__(self) -> str:
        return f"_Stored({self.event_identity.hex()})"  # keeps the payload and signature out of logs


class _Route(Struct):
    tenant: str
    project: str
    producer: str
    audience: str | None = None


class _Claims(Struct, rename="camel"):
    route: _Route
    event_id: str
    idempotency_key: str
    sequence: int


def _check_payload(stored: _Stored, report: Report, signatures: Signatures) -> None:
    location = (stored.tenant, stored.project, stored.producer, stored.destination, stored.sequence)
    signed = pae(PAYLOAD_TYPE, stored.payload)
    identity = hashlib.sha256(signed).digest()
    if identity != stored.event_identity:
        detail = f"stored as {stored.event_identity.hex()}, but hashes to {identity.hex()}"
        report.add(Violation(Invariant.EVENT_IDENTITY_WRONG, *location, detail))
    for detail in _compare_claims(stored):
        report.add(Violation(Invariant.CONTENT_WRONG, *location, detail))
    is_sampled = signatures == "sample" and random.randrange(SAMPLE_ONE_IN) == 0  # noqa: S311 - not a secret
    # A missing key is already reported as key_unknown.
    if stored.public_key is not None and (signatures == "all" or is_sampled):
        report.signatures += 1
        if not ed25519.verify(stored.public_key, signed, stored.signature):
            report.add(Violation(Invariant.SIGNATURE_WRONG, *location, "the signature is invalid"))


def _compare_claims(stored: _Stored) -> Generator[str]:
    """Yield each difference between a payload and the columns stored with it."""
    try:
        claims = msgspec.json.decode(stored.payload, type=_Claims)
    except ValueError, RecursionError:
        yield "the payload cannot be parsed"
        return
    if claims.route != _Route(stored.tenant, stored.project, stored.producer or PRODUCER, stored.destination):
        yield "the payload has a different route"
    if (claims.event_id, claims.sequence) != (str(stored.event_id), stored.sequence):
        yield "the payload has a different event id or sequence"
    if stored.idempotency_hash is None:
        is_same_key = stored.idempotency_key == claims.idempotency_key
    else:
        is_same_key = stored.idempotency_hash.bytes == hashlib.sha256(claims.idempotency_key.encode()).digest()[:16]
    if not is_same_key:
        yield "the payload has a different idempotency key"
