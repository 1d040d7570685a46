"""Archived events leave the database, and never become new."""

import asyncio
import errno
import gzip
import json
import os
import re
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from http.client import HTTPConnection
from pathlib import Path
from typing import Any
from unittest.mock import patch
from uuid import uuid4

import psycopg
import pytest
from inspection import contents
from obstore.store import S3Store
from werkzeug import Request, Response
from werkzeug.serving import make_server

from fleet import Device, as_owner, enrol, payload_of, signed, stored
from postseal.database.access import Access
from postseal.database.migrate import ADVISORY_LOCK, IS_MIGRATING
from postseal.errors import Receipt, StorageError
from postseal.recovery import archive, backup, cells
from postseal.recovery.cells import number_cell, open_cell
from postseal.recovery.move import Move
from postseal.recovery.verify import Report, verify
from postseal.service.compose import running_service
from postseal.settings import Settings
from until import WAIT_LIMIT_S, until

pytestmark = pytest.mark.anyio

EVENTS = 20
AGE = """
UPDATE identities SET accepted_at = accepted_at - interval '9 days';
UPDATE audit_events SET at = at - interval '9 days';
"""
SWEEP = "DELETE FROM payloads; DELETE FROM feed_ranges"
HOLD = "INSERT INTO holds VALUES ('acme', 'case', 'court', 'ada')"


@dataclass
class History:
    """A device with old events, and the folder for their archive."""

    access: Access
    folder: Path
    device: Device
    sent: list[bytes]
    url: str = ""

    async def open(self) -> archive.Storage:
        """Open the bucket if there is one, or else the folder."""
        return await archive.open_storage(self.url or str(self.folder))

    def execute(self, statements: str) -> None:
        """Change the database as its owner."""
        with as_owner(self.access) as owner:
            owner.execute(statements.encode())

    async def send(self, envelopes: list[bytes]) -> list[str]:
        """Send one batch, and return the outcomes and reasons."""
        async with running_service(Settings(), self.access) as service:
            verdicts = await service.inbox.receive_batch(self.device.inbound(b"\n".join(envelopes)))
        assert isinstance(verdicts, list)
        return [each.outcome if isinstance(each, Receipt) else each.reason for each in verdicts]

    async def archive(self, days: int = 8) -> archive.Archived:
        """Archive all tenants."""
        return await archive.archive(self.access, await self.open(), timedelta(days=days), "os:ada")

    async def failure(self) -> str:
        """Archive all tenants, and return the only one that has failed, with the cause."""
        [failure] = (await self.archive()).failed
        return failure

    async def violations(self) -> str:
        """Verify the database and the files."""
        report = await verify(self.access)
        await archive.verify_parts(self.access.owner, await self.open(), report)
        return "\n".join(map(str, report.violations))

    async def file_violations(self) -> str:
        """Verify only the files, which is much cheaper."""
        await archive.verify_parts(self.access.owner, await self.open(), report := Report(datetime.now(UTC), 0))
        return "\n".join(map(str, report.violations))


@pytest.fixture
async def history(access: Access, tmp_path: Path) -> History:
    device = enrol(access)
    history = History(access, tmp_path, device, [device.envelope(n) for n in range(1, EVENTS + 1)])
    await history.send([*history.sent[::2], b"{}", *history.sent[1::2]])
    history.execute(AGE)
    return history


async def test_archived_events_keep_their_outcomes(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "PART_ROWS", 7)
    monkeypatch.setattr(archive, "PAGE_FINGERPRINTS", 2)
    device, payloads = history.device, list(map(payload_of, history.sent))
    history.execute(SWEEP)
    totals = await history.archive()
    assert (totals.parts, totals.identities, totals.audit_events) == (3, EVENTS - 1, EVENTS)
    assert stored(history.access, device).cursor == (EVENTS - 1, EVENTS, EVENTS)
    assert stored(history.access, device).sequences.keys() == {EVENTS}
    text = "".join(gzip.decompress(file.read_bytes()).decode() for file in history.folder.rglob("identities.*"))
    assert [text.count(each["eventId"]) for each in payloads] == [1] * (EVENTS - 1) + [0]
    assert (await history.archive()).parts == 0

    renumbered = [signed(each | {"sequence": EVENTS + 1}, device.seed) for each in payloads]
    same_keys = [device.envelope(EVENTS + 1, idempotencyKey=each["idempotencyKey"]) for each in payloads]
    assert await history.send(history.sent) == ["duplicate"] * EVENTS
    assert await history.send(renumbered) == ["event_conflict"] * EVENTS
    assert await history.send(same_keys) == ["idempotency_conflict"] * EVENTS
    mixed = [history.sent[0], renumbered[0], device.envelope(1), device.envelope(EVENTS + 1)]
    assert await history.send(mixed) == ["duplicate", "event_conflict", "below_replay_floor", "accepted"]
    assert not await history.violations()


async def test_events_stay_while_anything_needs_them(history: History) -> None:
    await history.send([history.device.envelope(EVENTS + n) for n in (2, 3)])
    history.execute(AGE)
    history.execute("DELETE FROM payloads WHERE sequence <> 11")
    assert (await history.archive()).identities == 0  # the feed
    history.execute("DELETE FROM feed_ranges")
    assert (await history.archive(days=19)).identities == 0
    totals = await history.archive()
    assert (totals.identities, totals.kept_identities) == (10, EVENTS + 2 - 10)  # a payload
    history.execute(f"{SWEEP}; {HOLD}")
    assert await history.archive() == archive.Archived(skipped=["acme"])
    history.execute("DELETE FROM holds")
    assert (await history.archive()).identities == EVENTS - 10  # a gap
    assert await history.send([history.device.envelope(EVENTS + 1)]) == ["reordered"]
    assert not await history.violations()


async def test_a_failed_write_or_a_late_hold_removes_nothing(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_folder: Path) -> None:
        raise OSError("disk full")

    def place_hold(_folder: Path) -> None:
        history.execute(f"{HOLD} ON CONFLICT DO NOTHING")

    history.execute(SWEEP)
    before = contents(history.access)
    monkeypatch.setattr(archive, "sync_folder", fail)
    assert "disk full" in await history.failure()
    monkeypatch.setattr(archive, "sync_folder", place_hold)
    assert (await history.archive()).skipped == ["acme"]
    history.execute("DELETE FROM holds")
    assert contents(history.access) == before
    monkeypatch.undo()
    assert (await history.archive()).identities == EVENTS - 1
    assert not await history.violations()


@pytest.mark.parametrize("lock", ["tenant", "rows"])
async def test_a_locked_tenant_does_not_end_the_run(
    history: History, monkeypatch: pytest.MonkeyPatch, lock: str
) -> None:
    def open_impatiently(access: Access, tenant: str) -> Any:
        monkeypatch.setattr(cells, "LOCK_WAIT_MS", 10 if tenant == "acme" else 0)
        monkeypatch.setattr(cells, "TENANT_WAIT_S", 0.0)
        return open_cell(access, tenant)

    monkeypatch.setattr(archive, "open_cell", open_impatiently)
    history.device = enrol(history.access, tenant="umbra")
    await history.send([history.device.envelope(n) for n in (1, 2)])
    history.execute(AGE + SWEEP)
    async with open_cell(history.access, "acme" if lock == "tenant" else "other") as cell, cell.transaction():
        if lock == "rows":
            await cell.query("SELECT FROM streams WHERE tenant = 'acme' FOR UPDATE")
        totals = await history.archive()
    assert (totals.locked, totals.identities) == (["acme"], 1)
    assert not await history.violations()


async def test_a_tenants_unusable_folder_does_not_end_the_run(history: History) -> None:
    history.device = enrol(history.access, tenant="umbra")
    await history.send([history.device.envelope(n) for n in (1, 2)])
    history.execute(AGE + SWEEP)
    (history.folder / "acme").touch()
    assert re.match(r"acme \(File exists: check its folder", await history.failure())
    assert stored(history.access, history.device).sequences.keys() == {2}
    (history.folder / "acme").unlink()
    assert (await history.archive()).identities == EVENTS - 1
    assert not await history.violations()


async def test_a_tenants_malformed_row_does_not_end_the_run(history: History) -> None:
    history.device = enrol(history.access, tenant="umbra")
    await history.send([history.device.envelope(n) for n in (1, 2)])
    history.execute(AGE + SWEEP)
    history.execute("""
        UPDATE identities SET event_identity = substr(event_identity, 1, 8) WHERE tenant = 'acme';
        UPDATE audit_events SET event_identity = substr(event_identity, 1, 8) WHERE tenant = 'acme'""")
    assert re.match(r"acme \(a stored value", await history.failure())
    assert stored(history.access, history.device).sequences.keys() == {2}


async def test_a_tenants_refused_folder_does_not_end_the_run(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    """The folder of a moved tenant is often a copy that belongs to root."""
    mkdir = Path.mkdir

    def refuse(path: Path, **options: Any) -> None:
        if path.parent.name == "acme":
            raise PermissionError(13, "Permission denied")
        mkdir(path, **options)

    history.device = enrol(history.access, tenant="umbra")
    await history.send([history.device.envelope(n) for n in (1, 2)])
    history.execute(AGE + SWEEP)
    monkeypatch.setattr(Path, "mkdir", refuse)
    assert re.match(r"acme \(.*Permission denied", await history.failure())
    assert stored(history.access, history.device).sequences.keys() == {2}


async def test_an_unreadable_part_does_not_hide_other_violations(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise OSError(5, "Input/output error")

    history.execute(SWEEP)
    await history.archive()
    history.execute("DELETE FROM identities")
    monkeypatch.setattr("postseal.recovery.backup.hash_file", fail)
    monkeypatch.setattr("postseal.recovery.archive.Folder.list_names", fail)
    violations = await history.violations()
    assert "accepted_lost" in violations
    assert "cannot be read: Input/output error" in violations


async def test_an_applications_advisory_lock_does_not_block_a_tenants_maintenance(
    access: Access, application_login: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On an external database, any login may take advisory locks."""
    monkeypatch.setattr(cells, "TENANT_WAIT_S", 0.0)
    with psycopg.connect(application_login, autocommit=True) as application:
        with as_owner(access) as owner:
            owner.execute("RESET ROLE; GRANT EXECUTE ON FUNCTION pg_advisory_lock(integer, integer) TO PUBLIC")
        application.execute("SELECT pg_advisory_lock(hashtext('acme'), 1)")
        async with open_cell(access, "acme"), open_cell(access, "umbra"):
            with pytest.raises(cells.TenantLocked, match="Another command"):
                async with open_cell(access, "acme"):
                    pass


async def test_an_application_cannot_copy_or_forge_a_tenants_lock(
    access: Access, application_login: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cells, "TENANT_WAIT_S", 0.0)
    with as_owner(access) as owner:
        owner.execute("RESET ROLE; GRANT EXECUTE ON FUNCTION pg_advisory_lock(integer, integer) TO PUBLIC")
    async with open_cell(access, "acme") as cell:
        [proof] = await cell.query("SELECT objid FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()")
    with psycopg.connect(application_login, autocommit=True) as application:
        application.execute("SELECT pg_advisory_lock(hashtext('acme'), %s::integer)", proof)
        async with open_cell(access, "acme"):
            with pytest.raises(psycopg.errors.InsufficientPrivilege):
                application.execute("SELECT lock_secret FROM postseal.schema_migrations")


async def test_a_command_keeps_its_locks_after_its_login_is_demoted_or_dropped(
    access: Access, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session goes on. Regression: a deletion committed after another command had aborted it."""
    monkeypatch.setattr(cells, "TENANT_WAIT_S", 0.0)
    with psycopg.connect(access.owner, autocommit=True) as owner:
        owner.execute("CREATE ROLE leased LOGIN SUPERUSER PASSWORD 'x'")
        owner.execute("GRANT EXECUTE ON FUNCTION pg_advisory_lock(bigint) TO PUBLIC")
        async with open_cell(replace(access, owner=f"{access.owner} user=leased password=x"), "acme") as command:
            await command.query("SELECT pg_advisory_lock(%(key)s)", key=ADVISORY_LOCK)
            for change in ("ALTER ROLE leased NOSUPERUSER", "DROP ROLE leased"):
                owner.execute(change)
                with pytest.raises(cells.TenantLocked, match=rf"backend\({command.connection.info.backend_pid}\)"):
                    async with open_cell(access, "acme"):
                        pass
            assert owner.execute(IS_MIGRATING, [ADVISORY_LOCK]).fetchone() == (True,)


async def test_a_waiting_command_does_not_reveal_its_proof(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "TENANT_WAIT_S", 0.0)
    async with open_cell(access, "acme"):
        monkeypatch.setattr(cells, "ANNOUNCE", "SELECT 1 / 0")
        with pytest.raises(cells.TenantLocked):
            async with open_cell(access, "acme"):
                pass


async def test_sessions_that_open_a_tenant_at_once_take_turns(access: Access, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cells, "TENANT_WAIT_S", 300.0)
    monkeypatch.setattr(cells, "ANNOUNCE", f"{cells.ANNOUNCE} FROM pg_sleep(0.05)")  # This widens the race.
    inside: list[cells.Cell] = []

    async def visit() -> int:
        async with open_cell(access, "acme") as cell:
            inside.append(cell)
            await cell.query("SELECT pg_sleep(0.05)")
            company = len(inside)
            inside.remove(cell)
        return company

    assert await asyncio.gather(*(visit() for _ in range(6))) == [1] * 6


@pytest.mark.parametrize("statement", ["BEGIN; LOCK streams", "SELECT 1"])
async def test_a_frozen_command_loses_its_locks(access: Access, statement: str) -> None:
    """Outside a transaction, the session still holds the tenant's lock, which aborting a move needs."""
    async with open_cell(access, "acme") as cell:
        shorten = "SELECT set_config(name, (setting::int / 100)::text, false) FROM pg_settings WHERE name ^@ 'idle_'"
        pid = cell.connection.info.backend_pid
        await cell.connection.execute(f"{shorten} AND unit = 'ms' AND context = 'user'; {statement}".encode())
        with as_owner(access) as owner:  # Blocks the event loop.
            until(lambda: not owner.execute("SELECT FROM pg_locks WHERE pid = %s", [pid]).rowcount)
        await cell.connection.close()


async def test_a_command_that_freezes_during_a_lock_wait_loses_its_locks_within_15_s(access: Access) -> None:
    """The server's idle timeouts start only when the wait ends."""
    async with open_cell(access, "acme") as cell:
        limits_ms = dict(await cell.query("SELECT name, setting::int FROM pg_settings WHERE name ~ '_timeout$'"))
    for idle in ("idle_session_timeout", "idle_in_transaction_session_timeout"):
        assert 0 < limits_ms["lock_timeout"] < 15_000 - limits_ms[idle]


async def test_slow_storage_does_not_look_like_a_frozen_command(
    history: History, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The session keeps sending statements, which restart the server's timeouts and satisfy the reaper."""
    query = """
    SELECT state_change FROM pg_stat_activity
    WHERE datname = current_database() AND backend_xid IS NOT NULL AND application_name = 'postseal'
    """

    def wait_for_heartbeat(_folder: Path) -> None:
        with as_owner(history.access) as owner:
            [first] = owner.execute(query)
            until(lambda: owner.execute(query).fetchone() != first)

    monkeypatch.setattr(cells, "HEARTBEAT_S", 0.001)
    monkeypatch.setattr(archive, "sync_folder", wait_for_heartbeat)
    history.execute(SWEEP)
    assert (await history.archive()).identities == EVENTS - 1


async def test_the_unfinished_part_of_a_killed_run_is_removed(history: History) -> None:
    leftover = history.folder / "acme" / "20260101T000000Z-00000000.unfinished"
    leftover.mkdir(mode=0o700, parents=True)
    (leftover / "identities.copy.gz").touch()
    history.execute(SWEEP)
    await history.archive()
    assert not leftover.exists()


async def test_the_unfinished_part_of_a_live_run_is_kept(tmp_path: Path) -> None:
    """Regression: a stalled run emptied its successor's part, and the successor then deleted the rows."""
    storage = await archive.open_storage(str(tmp_path))
    async with storage.create("acme", "20260101T000000Z-00000000") as live:
        (live / "identities.copy.gz").touch()
        async with storage.create("acme", "20260101T000000Z-00000001"):
            assert (live / "identities.copy.gz").exists()


async def test_verify_reads_the_files(history: History, capfd: pytest.CaptureFixture[str]) -> None:
    async def run(*words: str | Path) -> Any:
        program = [Path(sys.executable).with_name("postseal"), *words, "--json", "--database-url", history.access.owner]
        return json.loads((await asyncio.to_thread(subprocess.run, program, stdout=subprocess.PIPE)).stdout)

    history.execute(SWEEP)
    assert (await run("archive", "--to", history.folder, "--older-than-days", "8"))["identities"] == EVENTS - 1
    history.execute("UPDATE fingerprints SET members[2] = gen_random_uuid() WHERE kind = 'k'")
    assert "lack a fingerprint" in await history.file_violations()
    [file] = history.folder.rglob("audit_events.*")
    file.write_bytes(gzip.compress(b""))
    assert "edited or damaged" in await history.file_violations()
    history.execute("UPDATE archive_parts SET sha256 = ''")
    assert "was replaced" in await history.file_violations()
    file.parent.rename(history.folder / "acme" / "forged")
    history.execute("ALTER TABLE queue SET UNLOGGED")  # Regression: this violation hid the archive's.
    report = await run("verify", "--archive", history.folder)
    history.execute("ALTER TABLE queue SET LOGGED")
    assert (report["counts"]["archive_broken"], report["unrecordedParts"]) == (1, ["acme/forged"])
    assert "You can delete the part if" in capfd.readouterr().err


async def test_fingerprints_move_with_their_tenant(history: History, shared_access: Access) -> None:
    history.execute(SWEEP)
    await history.archive()
    await number_cell(shared_access, 1)
    async with open_cell(history.access, "acme") as source, open_cell(shared_access, "acme") as target:
        await Move(source, target, Settings(), "os:ada").run()
    assert (await history.archive()).skipped == ["acme"]
    history.access = shared_access
    assert await history.send(history.sent) == ["duplicate"] * EVENTS
    assert not await history.violations()


async def test_a_tenant_that_leaves_during_a_verification_is_no_violation(history: History) -> None:
    history.execute(SWEEP)
    await history.archive()

    def leave(*_: object) -> None:
        history.execute("DELETE FROM fingerprints; DELETE FROM archive_parts")

    await archive.verify_parts(
        history.access.owner, await history.open(), report := Report(datetime.now(UTC), 0), leave
    )
    assert not report.violations


@dataclass
class S3:
    """A bucket. `refuse` can answer a request before it takes effect, and `fault` afterwards."""

    url: str
    objects: S3Store
    refuse: Callable[[Request], Response | None] = lambda _request: None
    fault: Callable[[Request], Response | None] = lambda _request: None


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[S3]:
    from moto.s3.models import s3_backends  # noqa: PLC0415
    from moto.server import create_backend_app  # noqa: PLC0415 - only these tests pay for the import

    @Request.application
    def respond(request: Request) -> Response:
        response = s3.refuse(request) or Response.from_app(app, request.environ, buffered=True)
        return s3.fault(request) or response

    app, bucket, server = create_backend_app("s3"), uuid4().hex, make_server("127.0.0.1", 0, respond)
    for name in [name for name in os.environ if name.startswith("AWS_") or name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"):
        monkeypatch.setenv(name, "hunter2")
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{server.port}")
    monkeypatch.setenv("AWS_ALLOW_HTTP", "true")
    monkeypatch.setattr(archive, "RETRY_PAUSES_S", (0.0, 0.0, 0.0))
    app.test_client().put(f"/{bucket}")
    s3 = S3(f"s3://{bucket}/cell/0", S3Store(bucket, prefix="cell/0"))
    thread = threading.Thread(target=server.serve_forever, args=[0.01])
    thread.start()
    yield s3
    server.shutdown()
    thread.join()
    for account in s3_backends.values():
        account.reset()  # This closes the objects' temporary files.


async def test_verify_reads_a_bucket_and_its_local_copy(history: History, s3: S3) -> None:
    lost = iter([Response(status=500)])
    history.url, s3.fault = s3.url, lambda request: next(lost, None) if request.method == "PUT" else None
    history.execute(SWEEP)
    assert (await history.archive()).identities == EVENTS - 1
    assert not await history.violations()
    keys = sorted(each["path"] for each in s3.objects.list().collect())
    for key in keys:
        (history.folder / key).parent.mkdir(parents=True, exist_ok=True)
        (history.folder / key).write_bytes(s3.objects.get(key).bytes())
    for key in ("acme/forged/audit_events.copy.gz", "acme-of-another-cell/part/manifest.json"):
        s3.objects.put(key, b"")
    report = Report(datetime.now(UTC), 0)
    await archive.verify_parts(history.access.owner, await history.open(), report)
    assert (report.holds, report.unrecorded_parts) == (True, ["acme/forged"])
    s3.objects.put(keys[0], b"other")
    assert f"{s3.url}/{keys[0]} was edited or damaged" in await history.file_violations()
    s3.objects.delete(keys[0])
    assert "audit_events.copy.gz is missing" in await history.file_violations()
    history.url = ""
    assert not await history.file_violations()


async def test_rows_stay_until_the_bucket_returns_every_file(history: History, s3: S3) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    before = contents(history.access)
    denied = Response("<Error><Code>ExpiredToken</Code><Token-0>hunter2</Token-0></Error>", 400)
    for method, response, problem in (
        ("PUT", denied, "Cannot write to .*: ExpiredToken"),
        ("GET", denied, "Cannot read from .*: ExpiredToken"),
        ("GET", Response(status=404), "differs from its upload"),
        ("GET", Response("damaged", headers={"ETag": "1"}), "differs from its upload"),
    ):
        faults = {(method, "manifest.json"): response}
        s3.fault = lambda request, faults=faults: faults.get((request.method, Path(request.path).name))
        assert re.search(problem, failure := await history.failure())
        assert "hunter2" not in failure
    assert contents(history.access) == before


@pytest.mark.parametrize(
    ("status", "code"), [(400, "RequestTimeout"), (409, "ConditionalRequestConflict"), (503, "SlowDown")]
)
async def test_an_upload_is_repeated_after_a_brief_fault(history: History, s3: S3, status: int, code: str) -> None:
    """Regression: one such response ended the run for all tenants."""
    refusals = [Response(f"<Error><Code>{code}</Code></Error>", status)]
    history.url, s3.refuse = s3.url, lambda request: refusals.pop() if request.method == "PUT" and refusals else None
    history.execute(SWEEP)
    assert ((await history.archive()).parts, refusals) == (1, [])
    assert not await history.violations()


@pytest.mark.parametrize(
    ("status", "code", "count"), [(400, "ExpiredToken", 1), (501, "NotImplemented", 1), (503, "SlowDown", 4)]
)
@pytest.mark.parametrize("method", ["PUT", "GET"])
async def test_only_a_brief_fault_is_retried_and_in_one_layer(
    s3: S3, method: str, status: int, code: str, count: int
) -> None:
    bucket, methods = await archive.open_storage(s3.url), list[str]()

    def refuse(request: Request) -> Response | None:
        methods.append(request.method)
        return Response(f"<Error><Code>{code}</Code></Error>", status) if request.method == method else None

    s3.refuse = refuse
    with pytest.raises(StorageError):
        async with bucket.create("acme", "part") as folder:
            (folder / "file").touch()
    assert methods.count(method) == count


async def test_a_part_that_cannot_be_listed_keeps_its_rows(history: History, s3: S3) -> None:
    """Regression: the listing hid an I/O error, so nothing was uploaded and the rows were deleted."""
    history.url, scan = s3.url, os.scandir
    history.execute(SWEEP)
    before = contents(history.access)

    def fail_once_complete(folder: Any) -> Any:
        if isinstance(folder, str | Path) and Path(folder, backup.MANIFEST).is_file():
            raise OSError(errno.EIO, "I/O")
        return scan(folder)

    with patch.object(os, "scandir", fail_once_complete):
        assert "I/O" in await history.failure()
    assert contents(history.access) == before


@pytest.mark.parametrize("message", ["operation timed out", "<Code>RequestTimeout</Code>"])
async def test_a_failed_transfer_names_the_way_around_a_slow_link(history: History, s3: S3, message: str) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    with patch.object(S3Store, "put", side_effect=OSError(message)):
        assert "slow link" in await history.failure()


async def test_a_mistyped_prefix_is_not_taken_for_the_archive(history: History, s3: S3) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    assert [(await history.archive()).parts for _ in range(2)] == [1, 0]
    s3.fault = lambda request: Response("<Code>AccessDenied</Code>", 403) if "acme" in request.url else None
    with pytest.raises(StorageError, match="acme/: AccessDenied"):
        await history.archive()
    history.url, s3.fault = f"{s3.url}x", lambda _request: None
    with pytest.raises(StorageError, match="none of the earlier parts"):
        await history.archive()
    with closing(HTTPConnection(os.environ["AWS_ENDPOINT_URL"].removeprefix("http://"))) as client:
        client.request("PUT", f"{history.url.removeprefix('s3:/')}/acme/")  # An S3 console creates a folder this way.
        client.getresponse().close()
    assert (await history.archive()).parts == 0


async def test_a_refused_object_does_not_stop_other_tenants(history: History, s3: S3) -> None:
    def deny_acme(request: Request) -> Response | None:
        return Response("<Error><Code>AccessDenied</Code></Error>", 403) if "/acme/" in request.path else None

    history.url, history.device, s3.fault = s3.url, enrol(history.access, tenant="beta"), deny_acme
    await history.send([b"{}"])
    history.execute(AGE + SWEEP)
    assert re.match(r"acme .*AccessDenied", await history.failure())
    s3.fault = lambda _request: None
    assert (await history.archive()).parts == 1
    s3.objects.delete(s3.objects.list("beta").collect()[0]["path"])
    s3.fault = deny_acme
    assert re.search(r"/acme/.*AccessDenied.*\n.*/beta/.*is missing", await history.file_violations())


async def test_a_body_limit_stops_only_its_tenant_and_an_outage_ends_the_run(history: History, s3: S3) -> None:
    history.url = s3.url
    for tenant in ("beta", "gamma", "omega"):
        history.device = enrol(history.access, tenant=tenant)
        await history.send([b"{}"])
    history.execute(AGE + SWEEP)
    s3.fault = lambda request: Response(status=507) if request.method == "PUT" else None
    assert [each.split()[0] for each in (await history.archive()).failed] == ["acme", "beta", "gamma", "all"]
    s3.fault = lambda request: Response(status=413) if request.method == "PUT" and "omega" not in request.path else None
    assert ["HTTP 413" in each for each in (await history.archive()).failed] == [True] * 3
    assert s3.objects.list("omega").collect()


async def test_an_oversized_object_is_a_violation(history: History, s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    await history.archive()
    monkeypatch.setattr(archive, "MAX_OBJECT_BYTES", 10)
    assert "/acme/" in await history.file_violations()


async def test_only_a_lasting_error_counts_against_an_object(s3: S3) -> None:
    bucket = await archive.open_storage(s3.url)
    for code, kind, advice in (
        ("KMS.AccessDeniedException", archive.ObjectRefused, "permissions"),
        ("InvalidObjectState", archive.ObjectRefused, "storage class"),
        ("KMS.ThrottlingException", archive._BriefFault, "later"),
        ("RequestTimeTooSkewed", StorageError, "clock"),
    ):
        s3.fault = lambda _request, code=code: Response(f"<Code>{code}</Code>", 400)
        with pytest.raises(StorageError, match=advice) as raised:
            await bucket.has_folder("acme")
        assert raised.type is kind


async def test_a_full_temporary_folder_is_no_violation(history: History, s3: S3) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    await history.archive()
    full = OSError(errno.ENOSPC, "No space left on device")
    with patch.object(Path, "write_bytes", side_effect=full), pytest.raises(StorageError, match="TMPDIR"):
        await history.file_violations()


async def test_verify_prints_its_findings_if_the_bucket_fails(history: History, s3: S3) -> None:
    expired = Response("<Error><Code>ExpiredToken</Code></Error>", 400)
    s3.fault = lambda request: expired if "acme" in request.url else None
    history.execute("DELETE FROM identities WHERE sequence = 1")
    command = [Path(sys.executable).with_name("postseal"), "verify", "--archive", s3.url]
    command += ["--database-url", history.access.owner]
    ran = await asyncio.to_thread(lambda: subprocess.run(command, capture_output=True, text=True, check=False))
    assert (ran.returncode, "ExpiredToken" in ran.stderr) == (1, True)
    assert str((await verify(history.access)).violations[0]) in ran.stderr


ODD_LISTING = """<ListBucketResult><Contents>
<Key>logs//README</Key><Size>0</Size><LastModified>2026-01-01T00:00:00Z</LastModified>
</Contents></ListBucketResult>"""


@pytest.mark.parametrize(
    ("status", "body", "advice"),
    [
        (413, "<html>", "HTTP 413.*body limit"),
        (403, "<Error><Code>AccessDenied</Code></Error>", "must not redirect"),
        (301, "<Error><Code>PermanentRedirect</Code></Error>", "redirects"),
        (400, "<Error><Code>XAmzContentSHA256Mismatch</Code></Error>", "changes uploads"),
        (501, "<Error><Code>NotImplemented</Code></Error>", "If-None-Match"),
        (200, ODD_LISTING, "Rename that object"),
        (200, "<html>Sign in</html>", "is not S3"),
    ],
)
async def test_a_buckets_response_is_not_reported_as_a_timeout(s3: S3, status: int, body: str, advice: str) -> None:
    s3.fault = lambda _: Response(body, status)
    with pytest.raises(StorageError, match=advice):
        await archive.open_storage(s3.url)


async def test_a_panic_of_the_library_is_an_ordinary_error(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(archive, "_check_environment", lambda: None)
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://10.0.0.256:9000")
    with pytest.raises(StorageError, match=r"the S3 client has failed\. Check the URLs"):
        await archive.open_storage(s3.url)


async def test_an_endless_listing_is_abandoned(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = await archive.open_storage(s3.url)
    monkeypatch.setattr(archive, "LISTING_TIMEOUT_S", 0.05)
    page = "<ListBucketResult><NextContinuationToken>same</NextContinuationToken></ListBucketResult>"
    s3.fault = lambda _: Response(page)
    for listing in (bucket.has_folder, bucket.list_names):
        with pytest.raises(StorageError, match="no usable response in time"):
            await listing("acme")
    s3.fault = lambda _: Response("<ListBucketResult></ListBucketResult>")
    await asyncio.to_thread(until, lambda: all(each.name != "postseal" for each in threading.enumerate()))


async def test_only_a_killed_runs_temporary_folder_is_removed(
    s3: S3, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    bucket = await archive.open_storage(s3.url)
    killed, starting = (tmp_path / f"{archive.TEMPORARY_PREFIX}{name}" for name in ("killed", "starting"))
    async with bucket.create("acme", "slow") as slow:
        killed.mkdir()
        starting.mkdir()
        for folder in (slow, killed):
            os.utime(folder, (0, 0))
        async with bucket.create("acme", "next"):
            assert (slow.exists(), starting.exists(), killed.exists()) == (True, True, False)


async def test_the_command_reports_its_totals_beside_a_failed_tenant(history: History) -> None:
    async def run() -> subprocess.CompletedProcess[str]:
        command = [Path(sys.executable).with_name("postseal"), "archive", "--to", history.folder, "--json"]
        command += ["--older-than-days", "8", "--database-url", history.access.owner]
        return await asyncio.to_thread(lambda: subprocess.run(command, capture_output=True, text=True, check=False))

    ran = await run()
    assert (ran.returncode, json.loads(ran.stdout)["keptIdentities"], "growing.md" in ran.stderr) == (0, EVENTS, True)
    (history.folder / "acme").rename(history.folder / "away")
    (history.folder / "acme").touch()
    history.execute(SWEEP)
    ran = await run()
    assert (ran.returncode, json.loads(ran.stdout)["parts"], "acme (File exists" in ran.stderr) == (1, 0, True)


async def test_an_object_is_never_replaced(s3: S3) -> None:
    s3.objects.put("acme/part/file", b"first")
    with pytest.raises(StorageError, match="differs"):
        async with (await archive.open_storage(s3.url)).create("acme", "part") as folder:
            (folder / "file").write_bytes(b"second")
    assert s3.objects.get("acme/part/file").bytes() == b"first"


async def test_a_wrong_location_is_refused_without_its_secrets(s3: S3, monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(location: str, problem: str) -> None:
        with pytest.raises(StorageError, match=problem) as raised:
            await archive.open_storage(location)
        assert "hunter2" not in str(raised.value)

    for location in ("", "s3://", "s3://id:hunter2@bucket", "s3://bucket/../other", "https://host/?key=hunter2"):
        await refuse(location, "is invalid")
    await refuse("s3://missing", "NoSuchBucket")
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1/hunter2")
    await refuse(s3.url, "no usable response")
    for name, value in (
        ("AWS_ENDPOINT_URL", "hunter2:9000"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999"),
        ("AWS_ENDPOINT_URL", "http://10.0.0.256:9000"),
        ("AWS_ENDPOINT", "hunter2:9000"),
        ("AWS_REGION", '"eu-west-1"'),
        ("AWS_SESSION_TOKEN", "hunter2\n"),
    ):
        with monkeypatch.context() as patched:
            patched.setenv(name, value)
            await refuse(s3.url, f"^{name}")
    monkeypatch.setitem(sys.modules, "obstore.store", None)
    await refuse(s3.url, "pip install")


async def test_verify_reports_an_extra_object_in_a_recorded_part(history: History, s3: S3) -> None:
    history.url = s3.url
    history.execute(SWEEP)
    await history.archive()
    [part] = {Path(each["path"]).parent for each in s3.objects.list().collect()}
    for name in ("audit_events.2.copy.gz", "more/manifest.json"):
        s3.objects.put(f"{part}/{name}", b"")
        assert f"{s3.url}/{part} was edited: its manifest does not list {name}." in await history.file_violations()
        s3.objects.delete(f"{part}/{name}")


@pytest.mark.parametrize(("status", "body"), [(503, "<Error><Code>SlowDown</Code></Error>"), (429, "hunter2")])
async def test_a_busy_bucket_is_not_blamed_on_the_settings(s3: S3, status: int, body: str) -> None:
    s3.fault = lambda request: Response(body, status) if request.method == "PUT" else None
    with pytest.raises(StorageError, match=rf"HTTP {status}\. .* Repeat the command later\.$"):
        async with (await archive.open_storage(s3.url)).create("acme", "part") as folder:
            (folder / "file").touch()


@pytest.mark.parametrize(
    ("command", "hanging", "number"),
    [
        ("archive --older-than-days 8 --to", "PUT .*copy.gz", signal.SIGTERM),
        ("verify --archive", "GET .*copy.gz", signal.SIGTERM),
        ("verify --archive", "GET .*list-type", signal.SIGINT),
    ],
)
async def test_a_signal_ends_a_command_whose_request_hangs(
    history: History, s3: S3, command: str, hanging: str, number: int
) -> None:
    """Regression: the command waited for the request, and uploaded more files without the tenant's lock."""
    arrived, ended, later = threading.Event(), threading.Event(), list[str]()

    def hang(request: Request) -> None:
        if arrived.is_set():
            later.append(request.url)
        elif re.match(hanging, f"{request.method} {request.url}"):
            arrived.set()
            ended.wait()

    history.url = s3.url
    history.execute(SWEEP)
    if command.startswith("verify"):
        await history.archive()
    s3.fault = hang
    words = [*command.split(), s3.url, "--database-url", history.access.owner]
    with subprocess.Popen([Path(sys.executable).with_name("postseal"), *words]) as process:
        try:
            until(arrived.is_set)
            process.send_signal(number)
            assert process.wait(WAIT_LIMIT_S) == 128 + number
        finally:
            process.kill()
            ended.set()
    assert not later


async def test_a_cancelled_run_publishes_no_part(history: History, monkeypatch: pytest.MonkeyPatch) -> None:
    loop, write_manifest, written = asyncio.get_running_loop(), backup.write_manifest, threading.Event()

    def cancel_and_write(folder: Path, manifest: backup.Manifest) -> None:
        loop.call_soon_threadsafe(run.cancel)
        write_manifest(folder, manifest)
        written.set()

    monkeypatch.setattr(backup, "write_manifest", cancel_and_write)
    history.execute(SWEEP)
    run = asyncio.create_task(history.archive())
    with pytest.raises(asyncio.CancelledError):
        await run
    assert written.is_set()
    assert not list((history.folder / "acme").iterdir())


async def test_an_empty_mount_point_is_not_taken_for_the_archive(history: History):
    history.execute(SWEEP)
    await history.archive()
    await history.send([b"{}"])
    history.execute(AGE)
    (history.folder / "acme").rename(history.folder / "unmounted")
    with pytest.raises(StorageError, match="none of the earlier parts"):
        await history.archive()
    enrol(history.access, tenant="beta")
    with pytest.raises(StorageError, match=r"none of the earlier parts.*/beta/"):
        await archive.archive(history.access, await history.open(), timedelta(days=8), "os:ada", only="beta")
    (history.folder / "acme").mkdir()
    assert (await history.archive()).audit_events == 1
