"""`verify` passes a healthy database and finds each injected violation."""

import asyncio
from dataclasses import replace
from itertools import count
from pathlib import Path
from resource import RUSAGE_SELF, getrusage
from uuid import uuid4

import psycopg
import pytest
from psycopg import sql
from psycopg.conninfo import make_conninfo

from fleet import Device, as_owner, enrol, kept_session
from healthy import Healthy, dump
from outgoing import delivery_request, new_destination, signing_key
from postseal.database import migrate
from postseal.database.access import Access
from postseal.database.pool import Database, Part, connect
from postseal.delivery.enqueue import Outbox
from postseal.delivery.queue import ClaimLimit, Settlement, claim, settle
from postseal.errors import Receipt, StartupError
from postseal.recovery.invariants import CHECKS, Invariant
from postseal.recovery.verify import (
    MAX_REPORTED,
    SCAN_SETTINGS,
    Report,
    Signatures,
    Violation,
    open_snapshot,
    run_checks,
    verify,
)
from postseal.registry.operation import Operator
from postseal.registry.signing_keys import PemFolder
from postseal.registry.tenants import NewTenant, create_tenant
from postseal.rules.delivery import Verdict
from postseal.service.compose import running_service
from postseal.settings import Settings
from postseal.wire.payload import NO_KINDS

Found = tuple[str, str | None, str | None, int | None]
"""Invariant, tenant, producer or destination, sequence."""

LARGE, RETAINED = 1_000_000, 20_000
GROWTH_KIB = 64 * 1024

UNCHECKED = (
    "ALTER TABLE queue DROP CONSTRAINT queue_check, DROP CONSTRAINT queue_check1, DROP CONSTRAINT queue_mode_check"
)
UNCHECKED_ENDS = (
    "ALTER TABLE settlements DROP CONSTRAINT settlements_check, DROP CONSTRAINT settlements_check1,"
    " DROP CONSTRAINT settlements_state_check"
)


def placed(statement: str, healthy: Healthy) -> bytes:
    """Fill in a corrupting statement with this database's identifiers."""
    whole, orders = healthy.whole.stream, healthy.orders.stream
    event = "(SELECT event_identity FROM {} WHERE tenant = 'acme' AND stream = {} AND sequence = 3)"
    return statement.format(
        unchecked_queue=UNCHECKED,
        unchecked_settlements=UNCHECKED_ENDS,
        whole=whole,
        raised=healthy.raised.stream,
        orders=orders,
        of_whole=f"WHERE tenant = 'acme' AND stream = {whole}",
        of_orders=f"WHERE tenant = 'acme' AND stream = {orders}",
        third=event.format("identities", whole),
        third_order=event.format("deliveries", orders),
        audit_columns="tenant, project, account, device, action, outcome, event_identity, correlation_id",
    ).encode()


def inbound(invariant: str, sequence: int | None, producer: str = "device-01", tenant: str = "acme") -> Found:
    """A violation in a device's stream."""
    return invariant, tenant, producer, sequence


def outbound(invariant: str, sequence: int | None, destination: str = "orders") -> Found:
    """A violation in acme's deliveries."""
    return invariant, "acme", destination, sequence


# Statements that corrupt the healthy database, and the violations that they cause.
BROKEN: dict[str, set[Found]] = {
    "DELETE FROM audit_events WHERE action = 'destination.skip'": {
        ("delivery_missing", "umbra", "orders", 2),
        ("settled_wrong", "umbra", "orders", None),
    },
    "UPDATE audit_events SET detail = detail || jsonb_build_object('to', 5) WHERE action = 'destination.skip'": {
        ("delivery_unnumbered", "umbra", "orders", 5),
        ("settled_wrong", "umbra", "orders", None),
    },
    "DELETE FROM identities {of_whole} AND sequence = 5": {
        inbound("identity_missing", 5),
        inbound("accepted_lost", None),
        inbound("payload_orphaned", 5),
    },
    "DELETE FROM identities {of_whole} AND sequence = 13": {
        inbound("identity_missing", 13),
        inbound("accepted_lost", None),
        inbound("payload_orphaned", 13),
    },
    "UPDATE streams SET contiguous = 11, above = '\\x0b' {of_whole}": {
        inbound("identity_missing", 11),
        inbound("bitmap_malformed", 12),
        inbound("feed_broken", 1),
    },
    "UPDATE streams SET contiguous = 9, above = '\\x2d' {of_whole}": {
        inbound("bitmap_malformed", 10),
        inbound("feed_broken", 1),
    },
    "INSERT INTO subscriptions VALUES ('acme', 'apollo', 'billing', 1)": {("subscription_broken", "acme", None, None)},
    "UPDATE streams SET above = '\\x06' {of_whole}": {inbound("identity_unmarked", 15)},
    "UPDATE streams SET above = '\\x1e' {of_whole}": {inbound("identity_missing", 14)},
    "UPDATE streams SET above = '\\x1600' {of_whole}": {inbound("bitmap_malformed", 11)},
    "UPDATE streams SET above = '' {of_whole}": {inbound("identity_unmarked", 12)},
    "UPDATE streams SET highest = 16 {of_whole}": {inbound("highest_wrong", 16)},
    "UPDATE streams SET highest = 14 {of_whole}": {inbound("highest_wrong", 14)},
    "UPDATE streams SET floor = 5 {of_whole}": {inbound("floor_unexplained", 5)},
    "UPDATE streams SET floor = 0 WHERE stream = {raised}": {
        inbound("floor_unexplained", 0, "device-02"),
        inbound("identity_missing", 2, "device-02"),
    },
    "DELETE FROM audit_events WHERE event_identity = {third} AND outcome <> 'duplicate'": {inbound("audit_missing", 3)},
    "INSERT INTO audit_events ({audit_columns}) SELECT {audit_columns} FROM audit_events WHERE event_identity = "
    "{third} AND outcome <> 'duplicate'": {inbound("accepted_twice", 3)},
    "UPDATE audit_events SET tenant = 'umbra' WHERE event_identity = {third} AND outcome <> 'duplicate'": {
        inbound("audit_missing", 3),
        inbound("accepted_lost", None, tenant="umbra"),
    },
    "UPDATE identities SET tenant = 'umbra' {of_whole} AND sequence = 3": {
        inbound("identity_missing", 3),
        inbound("accepted_lost", None),
        inbound("payload_orphaned", 3),
        ("reference_broken", "umbra", None, 3),
        ("audit_missing", "umbra", None, 3),
    },
    "UPDATE streams SET tenant = 'umbra', project = 'apollo', producer = 'device-09' WHERE stream = {raised}": {
        inbound("reference_broken", None, "device-09", "umbra"),
        inbound("identity_missing", 3, "device-09", "umbra"),
        inbound("identity_missing", 5, "device-09", "umbra"),
        inbound("highest_wrong", 5, "device-09", "umbra"),
        inbound("floor_unexplained", 2, "device-09", "umbra"),
        ("feed_broken", "acme", None, 1),
        ("reference_broken", "acme", None, 1),
        ("audit_missing", "acme", None, 1),
        ("audit_missing", "acme", None, 3),
        ("audit_missing", "acme", None, 5),
        ("accepted_lost", "acme", None, None),
    },
    "DELETE FROM keys WHERE device = 'device-02'": {inbound("key_unknown", 1, "device-02")},
    "UPDATE keys SET device = 'device-01' WHERE device = 'device-02'": {inbound("key_unknown", 1, "device-02")},
    "UPDATE keys SET public_key = (SELECT public_key FROM signing_keys WHERE tenant = 'umbra') WHERE device = "
    "'device-02'": {inbound("key_misnamed", None, "device-02")}
    | {inbound("signature_wrong", sequence, "device-02") for sequence in (1, 3, 5)},
    "UPDATE payloads SET payload = replace(convert_from(payload, 'UTF8'), 'Ms\":5', 'Ms\":6')::bytea {of_whole} AND"
    " sequence = 3": {inbound("event_identity_wrong", 3), inbound("signature_wrong", 3)},
    "UPDATE payloads SET payload = '[' {of_whole} AND sequence = 3": {
        inbound("event_identity_wrong", 3),
        inbound("signature_wrong", 3),
        inbound("content_wrong", 3),
    },
    "UPDATE payloads SET signature = set_byte(signature, 63, 255) {of_whole} AND sequence = 3": {
        inbound("signature_wrong", 3)
    },
    "INSERT INTO archive_parts VALUES ('acme', '1-a', '', 1)": {("archive_broken", "acme", None, None)},
    "UPDATE identities SET event_id = gen_random_uuid() {of_whole} AND sequence = 3": {inbound("content_wrong", 3)},
    "UPDATE identities SET idempotency_hash = gen_random_uuid() {of_whole} AND sequence = 3": {
        inbound("content_wrong", 3)
    },
    "UPDATE payloads SET expires_at = NULL {of_whole} AND sequence = 3": {inbound("payload_expiry", 3)},
    "INSERT INTO payloads VALUES ('acme', 999, 1, now(), '', ''), ('acme', {orders}, 99, NULL, '', '')": {
        ("payload_orphaned", "acme", None, 1),
        outbound("payload_orphaned", 99),
    },
    "INSERT INTO destinations (tenant, stream, project, destination, mode, max_pending) VALUES ('umbra', {whole},"
    " 'apollo', 'other', 'pull', 1); INSERT INTO destination_health (tenant, stream) VALUES ('umbra', {whole})": {
        inbound("stream_id_shared", None),
        ("stream_id_shared", "umbra", "other", None),
    },
    "ALTER SEQUENCE stream_ids RESTART": {("numbers_behind", None, None, None)},
    "ALTER TABLE audit_events ALTER id RESTART": {("numbers_behind", None, None, None)},
    "UPDATE credentials SET projects = '{{apollo,zeus}}' WHERE device = 'device-02'": {
        ("reference_broken", "acme", None, None)
    },
    "UPDATE credentials SET device = 'device-09' WHERE device = 'device-02'": {
        ("reference_broken", "acme", None, None)
    },
    "INSERT INTO enqueue_logins VALUES ('app', 'acme', '{{zeus}}')": {("reference_broken", "acme", None, None)},
    "INSERT INTO audit_events (tenant, project, account, action, outcome, correlation_id) VALUES ('acme', 'zeus',"
    " 'x', 'x', 'done', gen_random_uuid())": {("reference_broken", "acme", None, None)},
    "INSERT INTO destination_health (tenant, stream) VALUES ('umbra', {orders})": {
        ("reference_broken", "umbra", None, None)
    },
    "DELETE FROM deliveries {of_orders} AND sequence = 1": {
        outbound("delivery_missing", 1),
        outbound("delivery_unknown", 1),
        outbound("payload_orphaned", 1),
        ("accepted_lost", "acme", None, None),
    },
    "UPDATE destinations SET highest = 11 {of_orders}": {
        outbound("delivery_missing", 11),
        outbound("settled_wrong", None),
    },
    "UPDATE destinations SET highest = 9 {of_orders}": {
        outbound("delivery_unnumbered", 10),
        outbound("settled_wrong", None),
    },
    "DELETE FROM queue {of_orders} AND sequence = 10": {
        outbound("delivery_nowhere", 10),
        outbound("settled_wrong", None),
    },
    "INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit) VALUES ('acme', {orders}, "
    "10, 'cancelled', 0, 8)": {outbound("delivery_twice", 10), outbound("settled_wrong", None)},
    "INSERT INTO settlements (tenant, stream, sequence, state, attempt, attempt_limit) VALUES ('acme', {orders}, "
    "99, 'cancelled', 0, 8)": {outbound("delivery_unknown", 99), outbound("settled_wrong", None)},
    "UPDATE destination_health SET settled = settled + 1 {of_orders}": {outbound("settled_wrong", None)},
    "DELETE FROM destination_health {of_orders}": {outbound("settled_wrong", None)},
    "{unchecked_queue}; UPDATE queue SET token = NULL {of_orders} AND sequence = 4": {
        outbound("delivery_impossible", 4)
    },
    "{unchecked_queue}; UPDATE queue SET token = gen_random_uuid() {of_orders} AND sequence = 10": {
        outbound("delivery_impossible", 10)
    },
    "UPDATE queue SET attempt = 9 {of_orders} AND sequence = 4": {outbound("delivery_impossible", 4)},
    "UPDATE queue SET attempt_limit = 1 {of_orders} AND sequence = 3": {outbound("delivery_impossible", 3)},
    "UPDATE queue SET attempt = 0 {of_orders} AND sequence = 4": {outbound("delivery_impossible", 4)},
    "UPDATE queue SET mode = 'pull' {of_orders} AND sequence = 10": {outbound("delivery_impossible", 10)},
    "UPDATE deliveries SET expires_at = now() + interval '1 day' {of_orders} AND sequence = 10": {
        outbound("delivery_impossible", 10)
    },
    "UPDATE deliveries SET expires_at = 'tomorrow' {of_orders} AND sequence = 10; UPDATE queue SET expires_at = "
    "'tomorrow', due_at = 'infinity' {of_orders} AND sequence = 10": {outbound("delivery_impossible", 10)},
    "UPDATE payloads SET delivery = gen_random_uuid() {of_orders} AND sequence = 10": {
        outbound("delivery_impossible", 10)
    },
    "UPDATE payloads SET keyid = NULL {of_orders} AND sequence = 10": {outbound("delivery_impossible", 10)},
    "DELETE FROM payloads {of_orders} AND sequence = 10": {outbound("payload_missing", 10)},
    "UPDATE payloads SET expires_at = now() + interval '1 day' {of_orders} AND sequence = 10": {
        outbound("payload_expiry", 10)
    },
    "{unchecked_settlements}; UPDATE settlements SET state = 'lost' {of_orders} AND sequence = 1": {
        outbound("delivery_impossible", 1)
    },
    "UPDATE settlements SET attempt = 0 {of_orders} AND sequence = 1": {outbound("delivery_impossible", 1)},
    "UPDATE settlements SET attempt = 9 {of_orders} AND sequence = 1": {outbound("delivery_impossible", 1)},
    "{unchecked_settlements}; UPDATE settlements SET code = NULL {of_orders} AND sequence = 2": {
        outbound("delivery_impossible", 2)
    },
    "UPDATE settlements SET project = 'zeus' {of_orders} AND sequence = 2": {outbound("delivery_impossible", 2)},
    "INSERT INTO attempts (tenant, stream, sequence, attempt, code) VALUES ('acme', {orders}, 3, 2, 'x')": {
        outbound("delivery_impossible", 3)
    },
    "INSERT INTO attempts (tenant, stream, sequence, attempt, code) VALUES ('acme', {orders}, 4, 1, 'x')": {
        outbound("delivery_impossible", 4)
    },
    "INSERT INTO attempts (tenant, stream, sequence, attempt, code) VALUES ('acme', {orders}, 1, 1, 'x')": {
        outbound("delivery_impossible", 1)
    },
    "INSERT INTO attempts (tenant, stream, sequence, attempt, code) VALUES ('acme', {orders}, 99, 1, 'x')": {
        outbound("delivery_impossible", 99)
    },
    "DELETE FROM signing_keys WHERE tenant = 'umbra'": {("key_unknown", "umbra", "orders", 1)},
    "UPDATE deliveries SET keyid = (SELECT keyid FROM keys WHERE device = 'device-02') WHERE tenant = 'umbra'; "
    "UPDATE payloads SET keyid = (SELECT keyid FROM keys WHERE device = 'device-02') WHERE tenant = 'umbra' AND "
    "keyid > ''": {("key_unknown", "umbra", "orders", 1)},
    "UPDATE deliveries SET tenant = 'acme' WHERE tenant = 'umbra' AND sequence = 1": {
        ("reference_broken", "acme", None, 1),
        ("delivery_missing", "umbra", "orders", 1),
        ("delivery_nowhere", "acme", None, 1),
        ("delivery_unknown", "umbra", "orders", 1),
        ("payload_orphaned", "umbra", "orders", 1),
        ("accepted_lost", "umbra", None, None),
    },
    "DELETE FROM audit_events WHERE event_identity = {third_order}": {outbound("audit_missing", 3)},
    "UPDATE payloads SET payload = replace(convert_from(payload, 'UTF8'), 'orders', 'sredro')::bytea {of_orders} "
    "AND sequence = 3": {
        outbound("event_identity_wrong", 3),
        outbound("signature_wrong", 3),
        outbound("content_wrong", 3),
    },
    "UPDATE deliveries SET idempotency_key = 'somebody-else' {of_orders} AND sequence = 3": {
        outbound("content_wrong", 3)
    },
    "GRANT DELETE ON audit_events TO postseal_admin; GRANT UPDATE (payload) ON payloads TO PUBLIC": {
        ("grants", None, None, None)
    },
    "REVOKE INSERT ON audit_events FROM postseal_ingest": {("grants", None, None, None)},
    "ALTER TABLE intents DISABLE ROW LEVEL SECURITY": {("grants", None, None, None)},
    "ALTER TABLE audit_events OWNER TO postseal_admin": {("grants", None, None, None)},
    "INSERT INTO schema_migrations (version, name) VALUES (9999, 'later')": {("schema", None, None, None)},
    "DROP SCHEMA postseal CASCADE": {("schema", None, None, None)},
}


def verified(access: Access, signatures: Signatures = "all") -> Report:
    """The report on a database."""
    return asyncio.run(verify(access, signatures=signatures))


def found(violation: Violation) -> Found:
    """Return the parts of a report that tests compare."""
    return violation.invariant, violation.tenant, violation.producer or violation.destination, violation.sequence


def test_healthy_database_passes_and_is_unchanged(healthy: Healthy):
    before, calls = dump(healthy.access), []
    report = asyncio.run(verify(healthy.access, progress=lambda *progress: calls.append(progress)))
    assert report.violations == []
    assert report.holds
    assert report.rows["identities"] == 19
    assert report.signatures == report.rows["payloads"] == 18 + 14
    assert calls[-1][1:] == (32, 32)
    assert dump(healthy.access) == before


@pytest.mark.anyio
async def test_a_change_to_all_tenants_leaves_no_violation(access: Access):
    """Regression: after such a change in the console, `verify` failed, and `restore` refused every new backup."""
    async with Database(access.of(Part.ADMIN), prepare=True) as admin:
        await create_tenant(Operator(admin, Settings(), "owner-1", None), NewTenant("acme"), "nonce")
    assert (await verify(access)).violations == []


def verify_broken(healthy: Healthy, statement: str) -> Report:
    """The report of a transaction that has broken something and is then rolled back."""

    async def flow() -> Report:
        async with kept_session(healthy.access, healthy.access.owner) as connection:
            await connection.execute("BEGIN")
            await connection.execute(SCAN_SETTINGS)
            await connection.execute(placed(statement, healthy))
            report = await run_checks(connection)
            await connection.execute("ROLLBACK")
            return report

    return asyncio.run(flow())


@pytest.mark.parametrize("statement", BROKEN)
def test_each_violation_is_reported_with_its_location(healthy: Healthy, statement: str):
    report = verify_broken(healthy, statement)
    assert set(map(found, report.violations)) == BROKEN[statement]
    assert not report.holds


def test_every_invariant_has_a_failing_case():
    tested = {invariant for expected in BROKEN.values() for invariant, *_ in expected}
    assert tested | {Invariant.CHECK_FAILED} == set(Invariant)


def test_a_check_that_fails_on_a_value_is_a_violation(healthy: Healthy, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(CHECKS, "floors", "SELECT tenant::bigint FROM tenants")
    failed, later = verify_broken(healthy, "INSERT INTO subscriptions VALUES ('acme', 'apollo', 'b', 1)").violations
    assert (failed.invariant, later.invariant) == ("check_failed", "subscription_broken")
    assert "floors" in failed.detail
    assert "acme" not in failed.detail


@pytest.mark.parametrize(
    "statement",
    [
        "UPDATE feeds SET head = 9223372036854775807",
        "UPDATE feed_ranges SET last_sequence = 9223372036854775807, first_sequence = -1",
        "UPDATE queue SET attempt = 2147483647",
    ],
)
def test_an_extreme_number_is_reported_with_its_tenant(healthy: Healthy, statement: str):
    assert {each.tenant for each in verify_broken(healthy, statement).violations} in ({"acme"}, {"acme", "umbra"})


def test_report_is_truncated_but_counts_every_violation(healthy: Healthy):
    many = "INSERT INTO payloads SELECT 'acme', 999, n, NULL, '', '' FROM generate_series(1, 1000) AS n"
    report = verify_broken(healthy, many)
    assert report.counts == {"payload_orphaned": 1000}
    assert len(report.violations) == MAX_REPORTED


def test_changed_payload_is_found_without_checking_signatures(copy: Access):
    with as_owner(copy) as owner:
        owner.execute("UPDATE payloads SET payload = '{}' WHERE sequence = 3")
    for signatures in ("sample", "none"):
        report = verified(copy, signatures)
        assert report.signatures < report.rows["payloads"]
        assert report.counts["event_identity_wrong"] == report.counts["content_wrong"] == 4


def test_checks_share_one_snapshot(copy: Access):
    calls: list[str] = []

    def break_it(check: str, _done: int, _of: int) -> None:
        if not calls:
            with as_owner(copy) as owner:
                owner.execute("DELETE FROM identities")
        calls.append(check)

    assert asyncio.run(verify(copy, progress=break_it)).holds
    assert calls
    assert not verified(copy).holds


@pytest.mark.anyio
async def test_snapshot_ignores_the_temporary_tables_of_a_poolers_other_client(access: Access):
    async with await connect(access.owner, prepare=False) as connection:
        await connection.execute("CREATE TEMP TABLE pg_settings (name text); CREATE TEMP TABLE streams AS SELECT 1")
        await open_snapshot(connection)
        assert await (await connection.execute("SELECT FROM streams")).fetchall() == []


def test_snapshot_is_read_only(access: Access):

    async def flow() -> None:
        async with await connect(access.owner, prepare=False) as connection:
            await open_snapshot(connection)
            await connection.execute("DELETE FROM streams")

    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        asyncio.run(flow())


def test_read_only_login_is_sufficient(copy: Access):
    auditor = f"t{uuid4().hex}"
    login = replace(copy, owner=make_conninfo(copy.owner, user=auditor, password=auditor, passfile=""))
    with as_owner(copy) as owner:
        owner.execute(sql.SQL("CREATE ROLE {} LOGIN PASSWORD {}").format(sql.Identifier(auditor), auditor))
        try:
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                asyncio.run(verify(login))
            owner.execute(sql.SQL("GRANT pg_read_all_data TO {}").format(sql.Identifier(auditor)))
            assert asyncio.run(verify(login)).holds
        finally:
            owner.execute(sql.SQL("DROP ROLE {}").format(sql.Identifier(auditor)))
    for part in Part:
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            asyncio.run(verify(replace(copy, owner=copy.of(part))))


def test_connection_error_omits_the_password(access: Access):
    nowhere = make_conninfo(access.owner, dbname="nowhere", password="canary")
    with pytest.raises(StartupError, match=r"^cannot reach the database: [^\n]*$") as refused:
        asyncio.run(verify(replace(access, owner=nowhere)))
    assert "canary" not in str(refused.value)


def test_overprivileged_role_is_reported(empty: Access):
    empty.migrate()
    prefix = empty.prefix
    with as_owner(empty) as owner:
        owner.execute(f"ALTER ROLE {prefix}_sweep CREATEDB; GRANT {prefix}_owner TO {prefix}_admin".encode())
    assert {each.detail.split()[2] for each in verified(empty).violations} == {f"{prefix}_sweep", f"{prefix}_admin"}


async def _keep_sending(access: Access, device: Device, done: asyncio.Event) -> None:
    """Keep sending batches, each with a gap that the next one fills."""
    async with running_service(Settings(window=64, sync_burst=10**9), access) as service:
        for first in count(1, 10):
            if done.is_set():
                break
            filling = [first - 10] if first > 1 else []
            bodies = [device.envelope(sequence) for sequence in (*filling, *range(first + 1, first + 10))]
            for verdict in await service.inbox.receive_batch(device.inbound(b"\n".join(bodies))):
                assert isinstance(verdict, Receipt)


async def _keep_delivering(access: Access, folder: Path, done: asyncio.Event) -> None:
    """Keep publishing, claiming and settling deliveries with varying outcomes."""
    orders = new_destination(access)
    async with Database(access.of(Part.DELIVERY), prepare=True) as database:
        outbox = Outbox(database, PemFolder(folder), kinds=NO_KINDS, attempt_limit=2)
        wanted = [ClaimLimit(orders.stream, 10, 10)]
        while not done.is_set():
            await outbox.enqueue("acme", "apollo", [delivery_request() for _ in range(10)], "owner-1")
            claimed = await database.transact(lambda c: claim(c, "acme", wanted, mode="push", lease_s=60), tenant=None)
            settles = [
                Settlement(lease.stream, lease.sequence, lease.attempt, lease.token, verdict)
                for lease, verdict in zip(claimed.leases, [Verdict.DELIVERED, Verdict.RELEASE] * 10, strict=False)
            ]
            if settles:
                await database.transact(lambda c, settles=settles: settle(c, "acme", settles), tenant=None)


# The traffic during one check makes the next check longer, so the duration grows exponentially with `times`.
@pytest.mark.parametrize("times", [2, pytest.param(12, marks=pytest.mark.soak)])
def test_concurrent_traffic_causes_no_violations(access: Access, tmp_path: Path, times: int):
    devices = [enrol(access, f"device-{n}") for n in range(2)]
    signing_key(access, tmp_path)

    async def all_of_it() -> list[Report]:
        done = asyncio.Event()
        async with asyncio.TaskGroup() as tasks:
            for device in devices:
                tasks.create_task(_keep_sending(access, device, done))
            tasks.create_task(_keep_delivering(access, tmp_path, done))
            try:
                return [await verify(access) for _ in range(times)]
            finally:
                done.set()

    reports = asyncio.run(all_of_it())
    assert [report.violations for report in reports if not report.holds] == []
    sizes = [report.rows["identities"] + report.rows["settlements"] for report in reports]
    assert sizes == sorted(sizes)
    assert verified(access).rows["settlements"] > 0


FILL = (
    (
        "INSERT INTO identities SELECT 'acme', %(stream)s, n, gen_random_uuid(), gen_random_uuid(),"
        " sha256(n::text::bytea), %(keyid)s, now() FROM generate_series(1, %(count)s) AS n"
    ),
    (
        "INSERT INTO audit_events (tenant, project, account, device, action, outcome, event_identity, correlation_id)"
        " SELECT 'acme', 'apollo', 'owner-1', 'device-01', 'envelope', 'accepted', sha256(n::text::bytea),"
        " gen_random_uuid() FROM generate_series(1, %(count)s) AS n"
    ),
    "UPDATE streams SET contiguous = %(count)s, highest = %(count)s WHERE stream = %(stream)s",
)


@pytest.mark.soak
def test_large_database_is_verified_in_bounded_memory(access: Access):
    """A million identities whose payloads are gone, and a device that sends 20,000 beside them."""
    swept, device = enrol(access), enrol(access, "device-02")
    values = {"stream": swept.stream, "keyid": swept.keyid, "count": LARGE}
    with as_owner(access) as owner:
        for statement in FILL:
            owner.execute(statement, values)

    async def send() -> None:
        async with running_service(Settings(sync_burst=10**9), access) as service:
            for first in range(1, RETAINED, 100):
                bodies = [device.envelope(sequence) for sequence in range(first, first + 100)]
                await service.inbox.receive_batch(device.inbound(b"\n".join(bodies)))

    asyncio.run(send())
    before_kib = getrusage(RUSAGE_SELF).ru_maxrss
    report = verified(access)
    assert report.violations == []
    assert (report.rows["identities"], report.signatures) == (LARGE + RETAINED, RETAINED)
    assert getrusage(RUSAGE_SELF).ru_maxrss - before_kib < GROWTH_KIB


def test_the_timeouts_of_a_login_do_not_end_a_scan(access: Access):
    """`verify` kept the login's `transaction_timeout`, so it could never finish on a large database."""
    limits = "FROM pg_settings WHERE name IN ('statement_timeout', 'transaction_timeout')"

    async def flow() -> list[tuple[str]]:
        async with await connect(access.owner, prepare=False) as connection:
            await connection.execute(f"SELECT set_config(name, '1h', false) {limits}")
            await open_snapshot(connection)
            return await (await connection.execute(f"SELECT DISTINCT setting {limits}")).fetchall()

    assert asyncio.run(flow()) == [("0",)]


@pytest.mark.anyio
async def test_every_dropped_unique_key_is_reported_with_the_statement_that_restores_it(access: Access):
    keys = """
    SELECT coalesce('ALTER TABLE ' || conrelid::regclass || ' DROP CONSTRAINT ' || conname, 'DROP INDEX ' || relname)
    FROM pg_index JOIN pg_class c ON c.oid = indexrelid
    LEFT JOIN pg_constraint ON conindid = indexrelid AND contype IN ('p', 'u')
    WHERE indisunique AND relnamespace = 'postseal'::regnamespace
    """
    async with await connect(access.owner, prepare=False) as connection, connection.transaction(force_rollback=True):
        await connection.execute(SCAN_SETTINGS)
        drops = await (await connection.execute(keys)).fetchall()
        await connection.execute("".join(f"{drop} CASCADE;" for (drop,) in drops).encode())
        violations = (await run_checks(connection)).violations
        assert {each.invariant for each in violations} == {Invariant.SCHEMA}
        remedies = [detail.split("`")[1] for detail in await migrate.find_unsafe_tables(connection)]
        assert len(remedies) == len(drops)
        await connection.execute(";".join(remedies).encode())
        assert (await run_checks(connection)).holds


@pytest.mark.anyio
@pytest.mark.parametrize(
    "change",
    [
        "ALTER TABLE intents DISABLE TRIGGER USER",
        "ALTER TABLE intents ENABLE REPLICA TRIGGER intents_without_policy",
        "DROP TRIGGER intents_without_policy ON intents",
        "CREATE OR REPLACE TRIGGER intents_without_policy AFTER DELETE ON intents EXECUTE FUNCTION check_intent()",
        "ALTER TABLE holds DISABLE TRIGGER ALL",
    ],
)
async def test_an_inactive_trigger_is_reported_with_the_statement_that_restores_it(access: Access, change: str):
    """Without the trigger on `intents`, a login with BYPASSRLS can enqueue for any tenant."""
    async with await connect(access.owner, prepare=False) as connection, connection.transaction(force_rollback=True):
        await connection.execute(SCAN_SETTINGS)
        await connection.execute(change.encode())
        [violation] = (await run_checks(connection)).violations
        await connection.execute("SET LOCAL search_path = pg_catalog")
        await connection.execute(violation.detail.split("`")[1].encode())
        await connection.execute("SET LOCAL search_path = postseal")
        assert (await run_checks(connection)).holds


def test_a_refusal_may_name_an_unknown_tenant(access: Access):
    """Regression: one such request behind a custom verifier made `restore` refuse every later backup."""
    with as_owner(access) as owner:
        owner.execute(
            "INSERT INTO audit_events (tenant, project, account, action, outcome, correlation_id)"
            " VALUES ('elsewhere', 'zeus', 'partner', 'envelope', 'refused', gen_random_uuid()),"
            " ('lost', NULL, 'ada', 'hold.place', 'done', gen_random_uuid())"
        )
    assert [each.tenant for each in asyncio.run(verify(access)).violations] == ["lost"]
