"""`/readyz` fails for faults that affect all tenants, and recovers without a restart."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, LiteralString
from unittest.mock import AsyncMock, Mock, patch

import psycopg
import pytest
from raw_http import get, post, request
from served import Site, running_site
from structlog.contextvars import merge_contextvars
from structlog.testing import capture_logs

from disks import in_own_namespace, mounted
from fleet import as_owner, enrol, issue
from outgoing import signing_key
from own_server import own_server
from postseal.database import migrate, pool
from postseal.database.access import Access, WriteGate
from postseal.database.migrate import restore_grants
from postseal.database.session import NotConnected
from postseal.database.transaction import Connection
from postseal.delivery import failover
from postseal.delivery.push.secrets import load_deployment_key
from postseal.errors import Receipt, Refusal, Unavailable
from postseal.ingest.commit import CommitConnection
from postseal.logs import Throttle
from postseal.metrics import Metrics
from postseal.recovery.cells import advance_sequences
from postseal.recovery.verify import verify
from postseal.registry import counters
from postseal.registry.operation import record_event
from postseal.service import status
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import LoopClock, until, until_async


@pytest.fixture
def site(access: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Site]:
    """A server with its own data folder that probes on every request."""
    monkeypatch.setattr(status, "PROBE_CACHE_S", 0.0)
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 30.0)
    with running_site(access, Settings(data_dir=str(tmp_path))) as site:
        yield site


def fault(site: Site) -> str:
    """Why the server is not ready; empty if it is ready."""
    return site.ask(get("/readyz")).document.get("detail", "")


REINDEX_LARGE_PAYLOADS = """
SET LOCAL ROLE NONE;
DO $$ BEGIN
    EXECUTE 'REINDEX TABLE ' || (SELECT reltoastrelid::regclass FROM pg_class WHERE oid = 'payloads'::regclass);
END $$
"""


def test_a_lock_that_blocks_requests_fails_readiness_until_it_ends(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    impatient = status.LOCK_TABLES.replace("1..20", "1..1").replace("BEGIN", "BEGIN SET LOCAL lock_timeout = 100;", 1)
    with as_owner(site.access) as owner:
        with owner.transaction():
            owner.execute("LOCK queue, platform_audit_events, intents IN ROW EXCLUSIVE MODE")  # as requests do
            assert not fault(site)
        for lock in (
            "LOCK queue IN SHARE MODE",  # CREATE INDEX takes this lock.
            "LOCK platform_audit_events IN SHARE MODE",  # This table has column grants.
            "LOCK fences",  # Requests only read this table.
            "ALTER INDEX audit_events_pkey SET TABLESPACE pg_default",
            "ALTER SEQUENCE stream_ids CACHE 1",
            REINDEX_LARGE_PAYLOADS,
            "ALTER VIEW delivery_expiries RESET (security_barrier)",
        ):
            with capture_logs() as logged:
                with owner.transaction(), monkeypatch.context() as patched:
                    if "queue" not in lock:  # The first case shows that the real timeout ends the wait.
                        patched.setattr(status, "LOCK_TABLES", impatient)
                    owner.execute(lock)
                    assert "locked" in fault(site), lock
                assert not fault(site), lock
            assert [line["event"] for line in logged if "ready" in line["event"]] == ["not_ready", "ready_again"]


def test_a_waiting_lock_on_a_sequence_fails_readiness(site: Site) -> None:
    """Every later `nextval` queues behind it."""
    with as_owner(site.access) as holder, as_owner(site.access) as waiter, ThreadPoolExecutor() as threads:
        with holder.transaction():
            holder.execute("SELECT nextval('stream_ids')")
            altered = threads.submit(waiter.execute, "ALTER SEQUENCE stream_ids CACHE 1")
            is_blocked = "SELECT WHERE pg_blocking_pids(%s) <> '{}'"
            until(lambda: holder.execute(is_blocked, [waiter.info.backend_pid]).rowcount)
            assert "locked" in fault(site)
        altered.result()
    assert not fault(site)


@pytest.mark.anyio
async def test_a_full_data_volume_fails_readiness_until_it_has_space(monkeypatch: pytest.MonkeyPatch) -> None:
    """The write-ahead log is on another volume. Without traffic, the failures expired and the probe succeeded."""
    if in_own_namespace(f"{__file__}::test_a_full_data_volume_fails_readiness_until_it_has_space"):
        return
    monkeypatch.setattr(status, "PROBE_CACHE_S", 0.0)
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 30.0)
    with own_server() as server, mounted(server.home.root.parent / "disk", 32) as disk:
        os.chown(disk, Path(f"/proc/{server.postmaster}").stat().st_uid, -1)
        name = psycopg.conninfo.conninfo_to_dict(server.access.owner)["dbname"]
        with psycopg.connect(server.access.owner, dbname="template1", autocommit=True) as owner:
            owner.execute(f"CREATE TABLESPACE small LOCATION '{disk}'".encode())
            owner.execute(f"ALTER DATABASE {name} SET TABLESPACE small".encode())
        record = partial(record_event, tenant=None, account="ada", action="test", detail={})
        device = enrol(server.access)
        async with running_service(Settings(), server.access) as old, running_service(Settings(), server.access) as new:
            await old.readiness.require()
            await new.readiness.require()
            with pytest.raises(OSError, match="No space"):
                (disk / "filler").write_bytes(bytes(32 * 2**20))
            # One failure is enough, because other writes may still fit.
            with pytest.raises(Unavailable):
                await old.admin.transact(record, tenant=None)
            assert isinstance(await new.inbox.receive(device.inbound(device.envelope(1))), Refusal)
            for service in (old, new):
                with pytest.raises(Unavailable, match="volume is full"):
                    await service.readiness.require()
            (disk / "filler").unlink()
            monkeypatch.setattr(status, "SPACE_EVERY_S", 0.0)
            await old.readiness.require()
            with pytest.raises(OSError, match="No space"):
                (disk / "filler").write_bytes(bytes(32 * 2**20))
            with pytest.raises(Unavailable, match="volume is full"):  # The process was ready, and had no request.
                await old.readiness.require()
            (disk / "filler").unlink()
        server.stop()


def test_a_trigger_that_refuses_audit_events_fails_readiness_until_it_is_dropped(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only failed requests revealed the trigger, and the process was ready again when their failures expired."""
    enrol(site.access, tenant="globex")
    for condition, is_ready in (
        ("true", False),
        ("current_user = 'postseal_delivery'", False),
        ("NEW.tenant = 'acme'", True),
        ("false", True),
    ):
        with as_owner(site.access) as owner:
            owner.execute(
                "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE 'no'; END $$;"
                f"CREATE TRIGGER copy AFTER INSERT ON audit_events FOR EACH ROW WHEN ({condition})"
                " EXECUTE FUNCTION refuse()".encode()
            )
            with monkeypatch.context() as patched:
                patched.setattr(status, "SPACE_EVERY_S", 0.0)
                assert (not fault(site)) == is_ready, condition
            assert ("audit log refuses" not in fault(site)) == is_ready
            owner.execute("DROP FUNCTION refuse CASCADE")
            assert not fault(site)
            assert not owner.execute("SELECT FROM audit_events WHERE action = 'readiness.probe'").rowcount


def test_an_exhausted_audit_sequence_fails_readiness(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "SPACE_EVERY_S", 0.0)
    with as_owner(site.access) as owner:
        owner.execute("ALTER SEQUENCE audit_events_id_seq MAXVALUE 1000; SELECT setval('audit_events_id_seq', 1000)")
    assert "SequenceGeneratorLimitExceeded" in fault(site)


def test_a_volume_without_inodes_is_named(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """PostgreSQL reports an internal error if it cannot create the folder for temporary files."""
    monkeypatch.setattr(status, "SPACE_EVERY_S", 0.0)
    monkeypatch.setattr(status, "WRITE_TEMPORARY_FILE", "DO $$ BEGIN RAISE internal_error; END $$")
    assert "inodes" in fault(site)


def test_a_ban_on_temporary_files_does_not_fail_readiness(access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("RESET ROLE")
        owner.execute(f'ALTER DATABASE "{owner.info.dbname}" SET temp_file_limit = 0'.encode())
    with running_site(access, Settings()) as site:
        until(lambda: not fault(site))


def test_a_ban_on_do_blocks_does_not_fail_readiness(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "SPACE_EVERY_S", 0.0)
    with as_owner(site.access) as owner:
        owner.execute("RESET ROLE; REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC")
        try:
            assert not fault(site)
        finally:
            owner.execute("GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC")


def test_a_revoked_privilege_fails_readiness_before_a_request_does(site: Site) -> None:
    """A newer schema may lack a listed grant or key, and must not take the old processes out of service."""
    with as_owner(site.access) as owner:
        owner.execute("REVOKE ALL ON payloads FROM postseal_sweep")
        assert not fault(site)
        owner.execute("REVOKE INSERT ON holds FROM postseal_admin")
        assert "postseal verify" in fault(site)
        owner.execute("INSERT INTO schema_migrations VALUES (1000, 'newer'); DROP INDEX signing_keys_one_next")
        assert not fault(site)


def test_an_older_schema_fails_readiness(site: Site) -> None:
    with as_owner(site.access) as owner:
        owner.execute("DELETE FROM schema_migrations WHERE version = (SELECT max(version) FROM schema_migrations)")
    assert "run `postseal migrate`" in fault(site)


SCHEMA_CHANGES = [
    ("ALTER TABLE queue SET UNLOGGED", "ALTER TABLE queue SET LOGGED", "`ALTER TABLE postseal.queue SET LOGGED`"),
    (
        "ALTER TABLE identities DROP CONSTRAINT identities_tenant_stream_event_id_key",
        "CREATE UNIQUE INDEX CONCURRENTLY equivalent ON identities (tenant, event_id, stream) INCLUDE (sequence)",
        "`ALTER TABLE postseal.identities ADD UNIQUE (tenant, stream, event_id)`",
    ),
    (
        "RESET ROLE; UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'identities_pkey'::regclass",
        "REINDEX TABLE identities",
        "`REINDEX TABLE postseal.identities`",
    ),
    (
        "RESET ROLE; ALTER TABLE tenants OWNER TO pg_monitor",
        "ALTER TABLE tenants OWNER TO postseal_owner",
        "`ALTER TABLE postseal.tenants OWNER TO <role_prefix>_owner`",
    ),
    ("ALTER SCHEMA postseal RENAME TO gone", "ALTER SCHEMA gone RENAME TO postseal", "then restore a backup"),
    (
        "ALTER SCHEMA postseal OWNER TO postgres",
        "ALTER SCHEMA postseal OWNER TO postseal_owner",
        "must belong to the role <role_prefix>_owner",
    ),
    (
        "REVOKE USAGE ON SCHEMA postseal FROM postseal_ingest",
        "GRANT USAGE ON SCHEMA postseal TO postseal_ingest",
        "Run `postseal migrate` if the object is in the schema postseal",
    ),
]


def test_a_changed_schema_fails_readiness_with_advice(site: Site) -> None:
    for change, undo, advice in SCHEMA_CHANGES:
        with as_owner(site.access) as owner:
            owner.execute(change.encode())
            found = fault(site)
            owner.execute(undo.encode())
        assert advice in found
        assert not fault(site)


def test_a_rebuilt_partial_index_counts_by_its_definition(site: Site) -> None:
    """A table swap gives the indexes other names. The service then refused all events."""
    create = "CREATE UNIQUE INDEX {} ON signing_keys (tenant) WHERE state = '{}'"
    with as_owner(site.access) as owner:
        owner.execute(f"{create.format('rebuilt', 'active')}; DROP INDEX signing_keys_one_active".encode())
        assert not fault(site)
        owner.execute(f"{create.format('signing_keys_one_active', 'next')}; DROP INDEX rebuilt".encode())
        assert "WHERE state = 'active'" in fault(site)


@pytest.mark.anyio
async def test_quoted_identifiers_hide_no_unique_key(access: Access) -> None:
    """With this setting, PostgreSQL prints an index's condition differently. The service then refused all events."""
    async with await pool.connect(access.of(pool.Part.INGEST), prepare=False) as connection:
        await connection.execute("SET quote_all_identifiers = on")
        assert await migrate.find_unsafe_tables(connection) == []


@pytest.mark.parametrize("relation", ["audit_events", "payloads", "queue_push"])
def test_a_missing_file_fails_readiness_before_a_request_does(site: Site, relation: str) -> None:
    """A tablespace was not mounted."""
    with as_owner(site.access) as owner:
        owner.execute("UPDATE pg_class SET relfilenode = 2000000000 WHERE oid = %s::regclass", [relation])
    assert fault(site)


def test_row_level_security_fails_requests_and_readiness(site: Site) -> None:
    """A valid credential got 401, a stored event was reported as expired, and the probe skipped the grants."""
    site.ask(post(site.device.token.reveal(), site.device.envelope(1)))
    for table in ("credentials", "payloads", "schema_migrations"):
        consumer = issue(site.access, "acme", None, ["apollo"], "consumer").reveal()
        read = get("/v1/projects/apollo/events", consumer)
        with as_owner(site.access) as owner, capture_logs() as logged:
            owner.execute(f"ALTER TABLE {table} ENABLE ROW LEVEL SECURITY".encode())
            assert site.ask(read).status == (200 if table == "schema_migrations" else 503)
            assert "row-level security: PostgreSQL's log names the object" in fault(site)
            restore_grants(owner, site.access.prefix)
            assert not fault(site)
        assert [item["type"] for item in site.ask(read).document["items"]] == ["event"]
        assert "unexpected error" not in str(logged)


def test_damaged_data_is_logged_with_advice_and_keeps_the_process_ready(site: Site) -> None:
    """One tenant's concurrent reads of a damaged payload took the process offline for all tenants."""
    consumer = issue(site.access, "acme", None, ["apollo"], "consumer").reveal()
    for sqlstate in ("XX001", "XX002"):
        with as_owner(site.access) as owner, capture_logs() as logged:
            owner.execute(
                "CREATE OR REPLACE FUNCTION require_active(wanted_tenant text) RETURNS boolean LANGUAGE plpgsql"
                f" AS $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$".encode()
            )
            for _ in range(pool.FAILURES_IN_A_ROW):
                assert site.ask(get("/v1/projects/apollo/events", consumer)).status == 503
            assert not fault(site)
        assert any("is damaged" in str(line["advice"]) for line in logged if line["event"] == "database_failed")
        assert "unexpected error" not in str(logged)


def test_a_repeated_bug_is_logged_once(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("postseal.logs._repeated_errors", Throttle(86_400))
    monkeypatch.setattr("postseal.http.app.Health", lambda _status: 1 / 0)
    with capture_logs([merge_contextvars]) as logged:
        first, second = (site.ask(get("/healthz")) for _ in range(2))
    assert (first.status, second.status) == (503, 503)
    ids = [line["correlation_id"] for line in logged if line["event"] == "unexpected error"]
    assert ids == [first.document["correlationId"]]


def test_missing_signing_folder_fails_readiness(site: Site, tmp_path: Path) -> None:
    """An empty mount point counts too. One tenant's missing file does not, while another tenant's key works."""
    folder = tmp_path / "signing"
    signing_key(site.access, folder)
    assert not fault(site)
    folder.rename(tmp_path / "moved")
    assert "signing_keys_dir" in fault(site)
    folder.mkdir()
    assert "signing_keys_dir" in fault(site)
    (folder / "acme").mkdir()
    (folder / "acme" / "earlier.pem").touch()  # Another machine has rotated the key.
    assert "copy the files to `signing_keys_dir`" in fault(site)
    with as_owner(site.access) as owner:  # More tenants without a file than the probe reads at first.
        owner.execute("""
            WITH created AS (INSERT INTO tenants (tenant) SELECT 'a' || generate_series(1, 11) RETURNING tenant)
            INSERT INTO signing_keys (tenant, keyid, public_key)
            SELECT created.tenant, keyid, public_key FROM created, signing_keys WHERE state = 'active'""")
    signing_key(site.access, folder, enrol(site.access, tenant="other").tenant)
    assert not fault(site)


def test_missing_or_wrong_deployment_key_fails_readiness(site: Site, tmp_path: Path) -> None:
    """The embedded database gets no new key once a fingerprint is recorded."""
    file, right = tmp_path / "deployment.key", tmp_path / "right.key"
    with as_owner(site.access) as owner:
        owner.execute(
            "INSERT INTO deployment_key VALUES (true, %s)", [load_deployment_key(right, make=True).fingerprint]
        )
    assert "deployment_key_file" in fault(site)
    assert not file.exists()
    load_deployment_key(file, make=True)
    assert "deployment_key_file" in fault(site)
    operator = issue(site.access, "acme", None, ["apollo"], "operator").reveal()
    body = b'{"destination":"bills","mode":"push","url":"https://receiver.example.net/"}'
    path = "/v1/admin/projects/apollo/destinations"
    with patch("postseal.logs._repeated_errors", Throttle(86_400)), capture_logs() as logged:
        for _ in range(2):
            answer = site.ask(request("POST", path, body, credential=operator, content_type="application/json"))
            assert "see `deployment_key_not_used` in the log" in answer.document["detail"]
    assert [line["event"] for line in logged].count("deployment_key_not_used") == 1
    right.replace(file)
    assert not fault(site)


def test_an_unusable_deployment_key_fails_readiness_before_its_first_use(site: Site, tmp_path: Path) -> None:
    """Regression: `/readyz` was green, although no webhook could be created."""
    file = tmp_path / "deployment.key"
    file.touch(0o600)
    assert "deployment_key_file" in fault(site)
    file.unlink()
    file.symlink_to(tmp_path / "unmounted" / "deployment.key")
    assert "deployment_key_file" in fault(site)
    file.unlink()
    assert not fault(site)
    assert not file.exists()


def test_a_deployment_key_that_cannot_be_created_fails_readiness(access: Access, tmp_path: Path) -> None:
    with running_site(access, Settings(deployment_key_file=str(tmp_path / "keys" / "deployment.key"))) as site:
        assert "deployment_key_file" in fault(site)


def test_disabling_durability_after_startup_fails_readiness(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """The embedded server's `fsync` cannot be changed, so a setting that is off stands in for it."""
    monkeypatch.setattr(migrate, "SETTINGS_OFF", migrate.SETTINGS_OFF.replace("fsync", "zero_damaged_pages"))
    assert "zero_damaged_pages off" in fault(site)


def test_the_log_names_a_read_only_database(access: Access) -> None:
    """The line had only the class of the error."""
    with as_owner(access) as owner:
        owner.execute("RESET ROLE")
        owner.execute(f'ALTER DATABASE "{owner.info.dbname}" SET default_transaction_read_only = on'.encode())
    connection = CommitConnection(
        lambda: pool.connect(access.of(pool.Part.INGEST), prepare=False),
        window=1,
        default_retention_s=1,
        metrics=Metrics(),
        on_commit=lambda _: None,
    )
    with capture_logs() as logged, pytest.raises(Unavailable):
        asyncio.run(connection.run_group([]))
    assert "read-only" in logged[0]["why"]


@pytest.mark.anyio
async def test_a_slow_probe_serves_only_the_callers_that_waited_for_it() -> None:
    """Its cached failure kept the process out of the load balancer after a failover had ended."""
    probes = 0

    async def probe() -> None:
        nonlocal probes
        await asyncio.sleep(0)
        probes += 1

    readiness = status.Readiness([], SimpleNamespace(probe=probe), WriteGate(None), clock=lambda: probes * 3.0)
    await asyncio.gather(readiness.require(), readiness.require())
    assert probes == 1
    await readiness.require()
    assert probes == 2


@pytest.mark.anyio
@pytest.mark.parametrize(("failure", "cause"), [(None, "cannot connect"), ("too many clients", "no commit")])
async def test_a_probe_that_a_reconnection_has_delayed_does_not_blame_the_load(
    monkeypatch: pytest.MonkeyPatch, failure: str | None, cause: str
) -> None:
    """A pool that only fails to grow has a connection, so its failure is not the cause."""
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 0.01)

    async def transact(work: Callable[[Any], Awaitable[object]], **_: object) -> None:
        database.connect_failure = failure
        await work(SimpleNamespace(execute=lambda _: asyncio.Event().wait()))

    database = Mock(connect_failure="refused", transact=transact)
    with pytest.raises(Unavailable, match=cause):
        await status.Readiness([database], SimpleNamespace(), WriteGate(None), lambda: 0).require()


@pytest.mark.anyio
@pytest.mark.parametrize("has_recovered", [True, False])
async def test_a_caller_that_joins_a_failing_probe_gets_its_own_deadline(
    monkeypatch: pytest.MonkeyPatch, *, has_recovered: bool
) -> None:
    """A probe from before a promotion failed the health checks that arrived after it."""
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 300.0)
    probes, clock = list[None](), LoopClock(monkeypatch)

    async def probe() -> None:
        probes.append(None)
        if len(probes) == 1 or not has_recovered:
            await asyncio.Event().wait()

    readiness = status.Readiness([], SimpleNamespace(probe=probe), WriteGate(None), asyncio.get_running_loop().time)
    early = asyncio.create_task(readiness.require())
    await until_async(lambda: bool(probes))
    clock.advance(200)
    late = asyncio.create_task(readiness.require())
    await asyncio.sleep(0)
    clock.advance(100)
    with pytest.raises(Unavailable, match="no commit"):
        await early
    await until_async(lambda: late.done() or (len(probes) == 2 and not has_recovered))
    assert late.done() == has_recovered
    clock.advance(200)
    await until_async(late.done)
    assert isinstance(late.exception(), Unavailable) != has_recovered
    await readiness._probing.stop()


@pytest.mark.anyio
async def test_a_caller_that_leaves_does_not_cancel_the_probe() -> None:
    """Each disconnect restarted the probe, so a stranger could make `/readyz` time out for everyone."""
    probes, may_end = list[None](), asyncio.Event()

    async def probe() -> None:
        probes.append(None)
        await may_end.wait()

    readiness = status.Readiness([], SimpleNamespace(probe=probe), WriteGate(None), clock=lambda: 0.0)
    leaving, staying = (asyncio.create_task(readiness.require()) for _ in range(2))
    await until_async(lambda: bool(probes))
    leaving.cancel()
    may_end.set()
    await staying
    assert len(probes) == 1


def test_the_log_and_the_metrics_show_a_missing_standby(monkeypatch: pytest.MonkeyPatch) -> None:
    """Requests only timed out."""
    monkeypatch.setattr(failover, "CHECK_EVERY_S", 0.1)
    with (
        own_server() as server,
        running_site(server.access, Settings()) as site,
        psycopg.connect(server.access.owner, autocommit=True) as owner,
        capture_logs() as logged,
    ):
        monkeypatch.setattr(pool, "DATABASE_DEADLINE_S", 1.0)  # The start may take longer.
        owner.execute("ALTER SYSTEM SET synchronous_standby_names = 'missing'")
        owner.execute("SELECT pg_reload_conf()")
        until(lambda: bool(fault(site)) and "synchronous standby" in str(logged))
        until(lambda: b"postseal_accepting 0.0" in site.ask(get("/metrics")).body)
        owner.execute("ALTER SYSTEM RESET synchronous_standby_names")
        owner.execute("SELECT pg_reload_conf()")
        until(lambda: b"postseal_accepting 1.0" in site.ask(get("/metrics")).body)


@pytest.mark.anyio
async def test_an_exhausted_sequence_fails_readiness(access: Access) -> None:
    with as_owner(access) as owner:
        owner.execute("ALTER SEQUENCE stream_ids MAXVALUE 100 RESTART 100; SELECT nextval('stream_ids')")
    async with pool.Database(access.of(pool.Part.ADMIN), prepare=True) as database:
        for _ in range(pool.FAILURES_IN_A_ROW):
            with pytest.raises(psycopg.DataError):
                await database.transact(lambda c: c.execute("SELECT nextval('stream_ids')"), tenant=None)
        assert database.failing()


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("change", "needs_two_tenants", "advice"),
    [
        ("ALTER TABLE payloads ADD COLUMN dba_note text NOT NULL", False, "23502.* default"),
        ("ALTER TABLE payloads ADD CHECK (false) NOT VALID", True, "23514"),
        ("ALTER TABLE audit_events ADD CHECK (false) NOT VALID", False, "23514"),
        ("CREATE UNIQUE INDEX ON payloads ((1))", True, "23505.* --advance-ids"),
    ],
)
async def test_failed_commits_fail_readiness_unless_one_tenant_may_be_the_cause(
    access: Access, change: LiteralString, needs_two_tenants: bool, advice: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "PROBE_CACHE_S", 0.0)
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 30.0)
    first, second = enrol(access), enrol(access, tenant="globex")
    async with running_service(Settings(), access) as service:
        if "UNIQUE" in change:
            await service.inbox.receive(first.inbound(first.envelope(1)))
        with as_owner(access) as owner:
            owner.execute(change)
        for _ in range(pool.FAILURES_IN_A_ROW):
            await service.inbox.receive(first.inbound(first.envelope(2)))
        if needs_two_tenants:
            await service.readiness.require()
            for device in (second, first):
                await service.inbox.receive(device.inbound(device.envelope(2)))
        with pytest.raises(Unavailable, match=advice):
            await service.readiness.require()


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("error", "tenants_needed"),
    [
        ("'55000'", 1),
        ("'23502' USING COLUMN = 'dba_note'", 1),
        ("'23502' USING COLUMN = 'expires_at'", 2),
        ("'23505'", 2),
        ("'P0001'", 2),
        ("'XX002'", 2),
        *((f"'{sqlstate}'", None) for sqlstate in ("21000", "22P05", "25P02", "40P01", "55P03")),
    ],
)
async def test_a_pool_counts_an_error_unless_one_tenant_may_be_the_cause(
    access: Access, error: str, tenants_needed: int | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Anonymous callers and the service's own work are no second tenant, because they may act for the first."""

    async def fail(connection: Connection) -> None:
        await connection.execute(f"DO $$ BEGIN RAISE SQLSTATE {error}; END $$".encode())

    async with pool.Database(access.of(pool.Part.ADMIN), prepare=False) as database:
        for count, tenants in enumerate([["acme", None, "acme", pool.UNKNOWN_TENANT] * 2, ["globex", "acme"]], 1):
            for tenant in tenants:
                with pytest.raises((psycopg.Error, Unavailable)):
                    await database.transact(fail, tenant=tenant)
            assert bool(database.failing()) == (tenants_needed is not None and count >= tenants_needed)
        monkeypatch.setattr(pool, "FAILING_FOR_S", 0.0)
        assert not database.failing()


@pytest.mark.anyio
async def test_failures_of_optional_work_do_not_affect_readiness(access: Access) -> None:
    caller = enrol(access).inbound(b"").caller
    with as_owner(access) as owner:
        owner.execute("DROP TABLE counters, presence, alert_feeds CASCADE")
    async with running_service(Settings(), access) as service:
        for _ in range(pool.FAILURES_IN_A_ROW):
            await counters.save(service.delivery, counters.Outcomes({("acme", "apollo", "accepted"): 1}))
            service.presence.on_seen(caller)
            await service.presence.flush()
            with pytest.raises(psycopg.errors.UndefinedTable):
                await service.evaluator.once()
        assert [each.failing() for each in (service.delivery, service.ingest, service.admin)] == [None] * 3


@pytest.mark.anyio
@pytest.mark.parametrize("has_later_login", [False, True])
async def test_readiness_names_only_the_connection_failure_that_delays_it(
    access: Access, has_later_login: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A login that worked erased the failure of another, and a login that failed was blamed for a slow commit."""
    monkeypatch.setattr(status, "PROBE_CACHE_S", 0.0)
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 30.0)
    monkeypatch.setattr(pool, "POOL_WAIT_S", 30.0)
    working, refused = access.of(pool.Part.INGEST), psycopg.conninfo.make_conninfo(access.owner, user="stranger")

    async def time_out(_connection: object) -> None:
        with pytest.raises(psycopg.OperationalError):
            await pool.connect(refused, prepare=False)
        if has_later_login:
            await (await pool.connect(working, prepare=False)).close()
        raise TimeoutError

    async def find_fault(*conninfos: str) -> str:
        async with AsyncExitStack() as stack:
            databases = [await stack.enter_async_context(pool.Database(each, prepare=False)) for each in conninfos]
            readiness = status.Readiness(
                databases, SimpleNamespace(probe=partial(asyncio.sleep, 0)), WriteGate(None), int
            )
            with pytest.raises(Unavailable) as raised:
                await readiness.require()
            return str(raised.value)

    monkeypatch.setattr(status, "_probe_writes", time_out)
    with capture_logs() as logged:
        assert (await find_fault(working)).startswith("no commit")
        assert (await find_fault(working, refused)).startswith("cannot connect")
    slow, unconnected = (line["connection"] for line in logged if line["event"] == "not_ready")
    assert slow is None
    assert unconnected.startswith("connection failed")


@pytest.mark.anyio
async def test_a_changed_cause_is_logged_again_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Regression: the public text stayed the same, so the log kept only the first cause of an outage."""
    database, now_s = Mock(), 0.0
    database.transact = AsyncMock(side_effect=TimeoutError)
    readiness = status.Readiness([database], Mock(), WriteGate(None), lambda: now_s)
    monkeypatch.setattr(status, "PROBE_CACHE_S", 0.0)
    steps = [(0, "starting"), (0.5, "slow"), (0.4, "password"), (0.2, "password"), (5, "password"), (1, "mode")]
    with capture_logs() as logged:
        for pauses, database.connect_failure in steps:
            now_s += pauses * status.LOG_EVERY_S
            with pytest.raises(Unavailable, match="see `not_ready`"):
                await readiness.require()
    assert [line["connection"] for line in logged] == ["starting", "password", "mode"]
    assert {line["why"] for line in logged} == {"cannot connect to the database"}  # The line must not refer to itself.


@pytest.mark.anyio
async def test_new_passwords_keep_a_process_ready_while_its_sessions_work(
    empty: Access, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every machine has the old roles file for a while, so a refused login would take all processes offline."""
    for name, value in (("PROBE_CACHE_S", 0.0), ("SPACE_EVERY_S", 0.0), ("PROBE_DEADLINE_S", 30.0)):
        monkeypatch.setattr(status, name, value)
    empty.migrate()
    async with running_service(Settings(), empty) as service:
        await service.readiness.require()
        replace(empty, passfile=tmp_path / "new.pgpass").migrate(new_passwords=True)
        await service.readiness.require()


@pytest.mark.anyio
async def test_a_full_server_fails_readiness_and_only_the_probe_gets_the_cause(
    access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(status, "PROBE_DEADLINE_S", 30.0)
    device = enrol(access)
    async with running_service(Settings(), access) as service:
        await service.inbox.receive(device.inbound(device.envelope(1)))
        readiness = status.Readiness([], service.committer, WriteGate(None), int)
        await service.committer._connections[0].aclose()
        with as_owner(access) as owner:
            owner.execute("RESET ROLE")
            owner.execute(f'ALTER DATABASE "{owner.info.dbname}" CONNECTION LIMIT 0'.encode())
            try:
                with pytest.raises(Unavailable, match="no free connection slot") as raised:
                    await readiness.require()
                refusal = await service.inbox.receive(device.inbound(device.envelope(2)))
            finally:
                owner.execute(f'ALTER DATABASE "{owner.info.dbname}" CONNECTION LIMIT -1'.encode())
            assert owner.info.dbname not in str(raised.value)
        assert isinstance(refusal, Refusal)
        assert "slot" not in refusal.detail


@pytest.mark.anyio
async def test_the_probe_does_not_name_the_host_that_refused_the_committer() -> None:
    async def connect() -> Connection:
        raise NotConnected("the primary at db.internal was superseded by a promotion")

    connection = CommitConnection(connect, window=1, default_retention_s=1, metrics=Metrics(), on_commit=lambda _: None)
    with pytest.raises(Unavailable) as raised:
        await connection.run_group([])
    assert str(raised.value) == pool.CANNOT_CONNECT


def test_an_audit_sequence_that_is_behind_fails_readiness(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    """Logical replication does not copy sequences. Without traffic, the failures expired and the probe succeeded."""
    monkeypatch.setattr(status, "SPACE_EVERY_S", 0.0)
    assert site.ask(post(site.device.token.reveal(), site.device.envelope(1))).status == 201
    with as_owner(site.access) as owner:
        [[used]] = owner.execute("SELECT max(id) FROM audit_events").fetchall()
        owner.execute("SELECT setval('audit_events_id_seq', %s, false)", [used])
        assert "postseal migrate --advance-ids" in fault(site)
        [violation] = asyncio.run(verify(site.access)).violations
        assert f"audit_events_id_seq is {used}, but {used} is in use" in str(violation)
        asyncio.run(advance_sequences(site.access))
        assert not fault(site)


@pytest.mark.anyio
async def test_a_service_is_not_ready_on_an_unfinished_restore(access: Access) -> None:
    """Regression: a service that reconnected made the restore fail, and then served the empty database."""
    async with running_service(Settings(), access) as service:
        with as_owner(access) as owner:
            owner.execute(f"CREATE SCHEMA {migrate.RESTORE_MARKER}")
            with pytest.raises(Unavailable, match="Repeat `postseal restore`"):
                await service.readiness.require()
            owner.execute(f"DROP SCHEMA {migrate.RESTORE_MARKER}")


@pytest.mark.anyio
async def test_the_audit_probe_reads_no_tenant_after_its_time(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    """With many tenants and a cold cache, the probe would miss its deadline in every process."""
    device = enrol(access)
    async with running_service(Settings(), access) as service:
        assert isinstance(await service.inbox.receive(device.inbound(device.envelope(1))), Receipt)
        with as_owner(access) as owner:
            owner.execute("ALTER SEQUENCE audit_events_id_seq RESTART")
        monkeypatch.setattr(status, "PROBE_DEADLINE_S", 120.0)
        with pytest.raises(Unavailable, match="sequence is behind"):
            await service.admin.transact(status._probe_audit_ids, tenant=None)
        monkeypatch.setattr(status, "PROBE_DEADLINE_S", 0.0)
        assert await service.admin.transact(status._probe_audit_ids, tenant=None) is None
