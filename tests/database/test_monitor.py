"""Failures of the embedded database and its disk: the process exits, and a restart finds every acknowledged event."""

import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path

import psycopg
import pytest
import structlog
from faults import WAIT_SECONDS, Load, Log, kill_postmaster, loaded_service, short_steps, small_disk
from holders import next_line, own_folder, query, start
from psycopg import pq
from structlog.testing import capture_logs

from disks import build_sync_shim, in_own_namespace, mounted
from fleet import as_owner
from made_home import put_made_home
from postseal.database import embedded, postmaster
from postseal.database.access import Access
from postseal.database.data_dir import Home, open_home
from postseal.database.embedded import Disk
from postseal.database.postmaster import MIB, living_pid, server_lives
from postseal.errors import StartupError, Unavailable
from until import until, until_async

pytestmark = pytest.mark.system

FAILED = "embedded_database_failed"
SILENT = "embedded_database_is_silent"
STUCK = "embedded_database_is_stuck"
LOW = "embedded_database_disk_low"
HAS_ROOM = "embedded_database_disk_has_room"


@pytest.fixture
def folder() -> Iterator[Path]:
    with own_folder() as folder:
        yield folder


@pytest.fixture
def home(folder: Path) -> Iterator[Path]:
    put_made_home(folder / "home")
    yield folder / "home"
    assert not server_lives(Home(folder / "home"))


@pytest.fixture(autouse=True)
def fast_monitor(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(postmaster, "STUCK_STEPS_SECONDS", short_steps())
    monkeypatch.setattr(embedded, "CHECK_SECONDS", 0.05)
    previous = signal.signal(signal.SIGTERM, lambda *_: None)  # the monitor signals its own process
    yield
    signal.signal(signal.SIGTERM, previous)


def fill(disk: Path, *, leave_mib: int) -> None:
    filler = disk / "filler"
    filler.unlink(missing_ok=True)
    with filler.open("wb") as file:
        while (excess := shutil.disk_usage(disk).free - leave_mib * MIB) > 0:
            with suppress(OSError):  # PostgreSQL has taken some of the space since it was measured.
                os.posix_fallocate(file.fileno(), file.seek(0, os.SEEK_END), excess)


async def assert_nothing_is_lost(
    home: Path, fault: Callable[[Access], None], repair: Callable[[], None] = lambda: None
) -> None:
    """Inject `fault` under load, expect the service to fail, and restart it after `repair`."""
    log, loads = Log(), list[Load]()

    async def serve() -> None:
        async with loaded_service(home, log) as (load, access):
            loads.append(load)
            fault(access)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(embedded, "UNRESPONSIVE_SECONDS", 1)
                await log.wait_for(FAILED)

    with pytest.raises(StartupError, match="has stopped or does not answer"):
        await serve()
    repair()
    async with loaded_service(home, log):
        loads[0].require_all_stored()


@pytest.mark.parametrize("command", ["serve --port 0 --processes 2", "worker"])
def test_a_command_exits_when_its_database_dies(home: Path, command: str):
    arguments = [Path(sys.executable).with_name("postseal"), *command.split(), "--data-dir", home]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert next_line(process)
            kill_postmaster(home, signal.SIGQUIT)
            _, errors = process.communicate(timeout=WAIT_SECONDS)
        finally:
            process.kill()
    assert process.returncode == 1, errors
    assert errors.splitlines()[-1].startswith("postseal: The embedded database has stopped")


def test_a_stalled_log_reader_does_not_block_the_exit(home: Path):
    arguments = [Path(sys.executable).with_name("postseal"), "serve", "--port=0", "--processes=2", "--data-dir", home]
    with subprocess.Popen(arguments, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert next_line(process)
            with Path(f"/proc/{process.pid}/fd/2").open("wb", buffering=0) as log:
                os.set_blocking(log.fileno(), False)
                while log.write(b"x"):
                    pass
            kill_postmaster(home, signal.SIGQUIT)
            assert process.wait(3 * WAIT_SECONDS) == 1
        finally:
            process.kill()


def test_a_busy_backend_of_a_killed_server_does_not_block_the_next_start(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(embedded, "UNRESPONSIVE_SECONDS", 0)
    with start(home) as killed, closing(psycopg.connect(killed.dsn, options="-c statement_timeout=2min")) as busy:
        busy.pgconn.send_query(b"DO $$ BEGIN RAISE LOG 'looping'; LOOP END LOOP; END $$")
        until(lambda: "looping" in Home(home).log_file.read_text())
        kill_postmaster(home, signal.SIGKILL)
        with start(home) as server:
            assert query(server, "SELECT 1") == [(1,)]


def test_a_busy_backend_does_not_hide_that_the_server_was_killed(home: Path, monkeypatch: pytest.MonkeyPatch):
    paths, log, signals = Home(home), Log().logger, list[int]()
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with start(home) as killed, closing(psycopg.connect(killed.dsn, options="-c statement_timeout=2min")) as busy:
        busy.pgconn.send_query(b"DO $$ BEGIN RAISE LOG 'looping'; LOOP END LOOP; END $$")
        until(lambda: "looping" in paths.log_file.read_text())
        kill_postmaster(home, signal.SIGKILL)
        monkeypatch.setattr(embedded, "UNRESPONSIVE_SECONDS", 600)
        try:
            with (
                pytest.raises(StartupError, match="has stopped"),
                embedded.monitor(paths, Disk(paths, min_free_bytes=0, log=log), log),
            ):
                until(lambda: signals)
        finally:
            os.kill(busy.info.backend_pid, signal.SIGKILL)
    assert start(home).release()  # Only a new start removes the shared memory of a killed server.


def test_only_the_directorys_own_postgres_processes_count_as_orphans(folder: Path, home: Path):
    other = open_home(folder / "other")
    with start(home), other.lock_file("server"):
        assert postmaster.find_orphans(other) == set()


def test_the_error_for_a_moved_directory_warns_of_an_empty_database(folder: Path):
    paths, log, signals = Home(folder / "moved"), Log().logger, list[int]()
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    with (
        pytest.raises(StartupError, match="has disappeared"),
        embedded.monitor(paths, Disk(paths, min_free_bytes=0, log=log), log),
    ):
        until(lambda: signals)


def test_a_start_names_a_disk_that_is_too_full_for_the_log(folder: Path):
    if in_own_namespace(f"{__file__}::test_a_start_names_a_disk_that_is_too_full_for_the_log"):
        return
    with small_disk(folder / "disk", 200) as mount:
        put_made_home(mount / "home")
        open_home(mount / "home").log_file.write_bytes(b"")
        fill(mount, leave_mib=0)
        with pytest.raises(StartupError, match="Free some space"):
            start(mount / "home")


def test_a_disk_without_inodes_has_no_room(folder: Path):
    """Regression: every write failed, but the gauge showed that the service accepts events."""
    if in_own_namespace(f"{__file__}::test_a_disk_without_inodes_has_no_room"):
        return
    with mounted(folder / "disk", 200, inodes=2) as mount, capture_logs() as logs:
        disk = Disk(Home(mount), min_free_bytes=MIB, log=structlog.get_logger())
        for change in ((mount / "filler").touch, (mount / "filler").unlink):
            change()
            disk.check()
    assert [(line["event"], "inodes" in str(line["why"])) for line in logs] == [(LOW, True), (HAS_ROOM, False)]


def test_a_frozen_server_is_reported_while_a_start_waits(home: Path, monkeypatch: pytest.MonkeyPatch):
    with start(home), capture_logs() as logs:
        kill_postmaster(home, signal.SIGSTOP)
        monkeypatch.setattr(embedded, "REPORT_WAIT_SECONDS", 0)
        monkeypatch.setattr(embedded, "UNRESPONSIVE_SECONDS", 0)
        embedded._ensure_running(Home(home), structlog.get_logger())
    assert [(line["event"], line["log_level"]) for line in logs[:2]] == [(SILENT, "error"), (STUCK, "error")]


def test_a_slow_start_is_reported_once(home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(embedded, "REPORT_WAIT_SECONDS", 0)
    refusals = [pq.Ping.REJECT] * 5
    monkeypatch.setattr(embedded, "ping", lambda home: refusals.pop() if refusals else postmaster.ping(home))
    with capture_logs() as logs:
        embedded.start_or_join(home, log=structlog.get_logger()).release()
    assert ["crash recovery" in line["advice"] for line in logs if line["event"] == SILENT] == [True]


def test_a_stop_that_needs_force_is_reported(home: Path):
    with capture_logs() as logs, embedded.start_or_join(home, log=structlog.get_logger()):
        kill_postmaster(home, signal.SIGSTOP)
    assert (logs[-1]["event"], logs[-1]["log_level"]) == (STUCK, "error")  # Commands show only errors.
    assert start(home).release()  # Only a new start removes the shared memory of a killed server.


@pytest.mark.anyio
@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
async def test_a_failed_postmaster_loses_nothing(home: Path, how: signal.Signals):
    await assert_nothing_is_lost(home, lambda _: kill_postmaster(home, how))


@pytest.mark.anyio
async def test_a_failing_fsync_loses_nothing(folder: Path, home: Path, monkeypatch: pytest.MonkeyPatch):
    library, flag = build_sync_shim(folder)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    await assert_nothing_is_lost(home, lambda _: flag.touch(), flag.unlink)
    assert "PANIC:  could not f" in Home(home).log_file.read_text()


@pytest.mark.anyio
async def test_a_full_disk_loses_nothing(folder: Path, monkeypatch: pytest.MonkeyPatch):
    """PostgreSQL crashes. It then recovers or stays down, depending on how much space the crash has freed."""
    if in_own_namespace(f"{__file__}::test_a_full_disk_loses_nothing"):
        return
    switch = "PERFORM pg_switch_wal(), pg_logical_emit_message(true, 'test', 'x')"
    log, loads = Log(), list[Load]()
    with small_disk(folder / "disk", 200) as mount:
        put_made_home(home := mount / "home")
        with suppress(StartupError), monkeypatch.context() as patch:  # The service fails if PostgreSQL stays down.
            async with loaded_service(home, log) as (load, access):
                loads.append(load)
                with as_owner(access) as owner:
                    fill(mount, leave_mib=0)
                    with pytest.raises(psycopg.OperationalError):
                        owner.execute(f"DO $$ BEGIN FOR i IN 1..100 LOOP {switch}; END LOOP; END $$".encode())
                    assert owner.broken
                patch.setattr(embedded, "UNRESPONSIVE_SECONDS", 1)
                await until_async(lambda: FAILED in log.events() or postmaster.ping(Home(home)) == pq.Ping.OK)
        (mount / "filler").unlink()
        async with loaded_service(home, log):
            loads[0].require_all_stored()


@pytest.mark.anyio
async def test_a_crashed_session_does_not_stop_the_service(home: Path):
    async with loaded_service(home, Log()) as (load, access):
        before = living_pid(Home(home))
        with as_owner(access) as owner:
            os.kill(owner.info.backend_pid, signal.SIGKILL)
        until(lambda: "reinitializing" in Home(home).log_file.read_text())
        await load.more_acknowledged()
        load.require_all_stored()
        assert living_pid(Home(home)) == before


def test_running_out_of_descriptors_is_no_failure_of_the_database(home: Path, monkeypatch: pytest.MonkeyPatch):
    paths, log, checks = Home(home), Log().logger, list[None]()
    disk, limits = Disk(paths, min_free_bytes=0, log=log), resource.getrlimit(resource.RLIMIT_NOFILE)
    monkeypatch.setattr(disk, "check", lambda: checks.append(None))
    monkeypatch.setattr(embedded, "UNRESPONSIVE_SECONDS", 0)
    with start(home), embedded.monitor(paths, disk, log):
        resource.setrlimit(resource.RLIMIT_NOFILE, (0, limits[1]))
        try:
            until(lambda: len(checks) >= 3)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_start_replaces_a_server_that_is_stuck_in_recovery(folder: Path, home: Path, monkeypatch: pytest.MonkeyPatch):
    library, flag = build_sync_shim(folder)
    monkeypatch.setenv("LD_PRELOAD", str(library))
    stuck = start(home)
    flag.touch()
    with pytest.raises(psycopg.OperationalError):
        query(stuck, "SELECT pg_logical_emit_message(true, 'test', 'x')")
    until(lambda: Home(home).log_file.read_text().count("PANIC:") >= 2)  # the session, then the recovery
    flag.unlink()
    monkeypatch.setattr(embedded, "UNRESPONSIVE_SECONDS", 1)
    server = start(home)
    assert query(server, "SELECT 1") == [(1,)]
    assert [stuck.release(), server.release()] == [False, True]


def test_a_server_of_a_moved_directory_leaves_its_successor_alone(folder: Path, home: Path):
    """A killed process leaves its server running, and a restore begins with moving the data directory away.

    Regression: the old server's checkpoint overwrote the new cluster's pg_control, and neither cluster started again.
    """
    with start(home) as old:
        moved = Home(home.rename(folder / "moved"))
        put_made_home(home)
        with start(home) as successor:
            control = (home / "data/global/pg_control").read_bytes()
            assert old.release()
            assert not postmaster.server_lives(moved)
            assert (home / "data/global/pg_control").read_bytes() == control
            assert query(successor, "SELECT 1") == [(1,)]


@pytest.mark.parametrize("is_copied", [False, True])
def test_a_server_whose_cluster_was_replaced_is_not_joined(home: Path, *, is_copied: bool):
    """Regression: the service acknowledged writes to the old cluster, and they were gone after a restart."""
    with start(home):
        old = (home / "data").rename(home / "old")
        try:
            if is_copied:
                (home / "data").mkdir()
                shutil.copy2(old / "postmaster.pid", home / "data")
                until(lambda: time.time() > (old / "PG_VERSION").stat().st_ctime + 1.1)  # The server reports seconds.
                shutil.copy2(old / "PG_VERSION", home / "data")
            with pytest.raises(StartupError, match=r"kill -INT \d+"):
                start(home).release()
        finally:
            shutil.rmtree(home / "data", ignore_errors=True)
            old.rename(home / "data")


def test_a_missing_cluster_is_not_replaced_by_an_empty_one(home: Path):
    """Regression: initdb ran while the cluster moved to another disk, and replaced the cluster's password file."""
    (home / "roles.pgpass").touch()
    (home / "data").rename(home / "old")
    with pytest.raises(StartupError, match="Put it back"):
        start(home).release()


def test_new_sessions_survive_a_logout_that_deletes_shared_memory_files(home: Path):
    with start(home) as server:
        [[maps]] = query(server, "SELECT pg_read_file('/proc/self/maps')")
        files = set(re.findall(r"\S+/PostgreSQL\.\d+", maps))
        assert files
        for file in files:
            Path(file).unlink()
        assert query(server, "SELECT 1") == [(1,)]


def test_the_holder_of_a_deleted_directory_does_not_stop_its_successor(home: Path):
    with start(home) as old:
        assert postmaster.stop_postmaster(Home(home))
        shutil.rmtree(home)
        put_made_home(home)
        with start(home) as successor:
            old.release()
            assert query(successor, "SELECT 1") == [(1,)]


@pytest.mark.parametrize(
    ("file", "advice"), [("backup_label", "without recovery.signal"), ("recovery.signal", "Check recovery.signal")]
)
def test_an_unfinished_recovery_does_not_start_and_names_the_next_step(home: Path, file: str, advice: str):
    (home / "data" / file).touch()
    with pytest.raises(StartupError, match=advice):
        start(home)


def test_a_low_disk_has_room_again_at_a_quarter_above_the_limit(folder: Path):
    if in_own_namespace(f"{__file__}::test_a_low_disk_has_room_again_at_a_quarter_above_the_limit"):
        return
    with small_disk(folder / "disk", 60) as mount, capture_logs() as logs:
        disk = Disk(open_home(mount / "home"), min_free_bytes=40 * MIB, log=structlog.get_logger())
        for leave_mib, has_room in [(41, True), (39, False), (41, False), (49, False), (51, True), (41, True)]:
            fill(mount, leave_mib=leave_mib)
            disk.check()
            assert (disk.free_bytes, disk.has_room) == (leave_mib * MIB, has_room)
    assert [line["event"] for line in logs] == [LOW, HAS_ROOM]
    assert logs[0]["why"].endswith("writes resume at 50 MiB")


@pytest.mark.parametrize("name", ["data", "data/pg_wal"])
def test_a_linked_folder_is_measured_on_its_own_disk(folder: Path, name: str):
    (folder / name).parent.mkdir(exist_ok=True)
    (folder / name).symlink_to("/proc")  # This file system has no free space.
    assert not Disk(Home(folder), min_free_bytes=1, log=structlog.get_logger()).has_room


def test_a_disk_that_cannot_be_measured_has_no_room(folder: Path):
    with capture_logs() as lines:
        assert not Disk(Home(folder / "gone"), min_free_bytes=0, log=structlog.get_logger()).has_room
    why = "the disk of the database cannot be measured: No such file or directory"
    assert [(line["event"], line["why"]) for line in lines] == [(LOW, why)]


@pytest.mark.anyio
async def test_a_low_disk_rejects_envelopes_without_writing(folder: Path):
    if in_own_namespace(f"{__file__}::test_a_low_disk_rejects_envelopes_without_writing"):
        return
    log, count = Log(), "SELECT count(*) FROM audit_events"
    with small_disk(folder / "disk", 200) as mount:
        put_made_home(mount / "home")
        async with loaded_service(mount / "home", log, min_free_disk_mb=32) as (load, access):
            fill(mount, leave_mib=24)
            await log.wait_for(LOW)
            await load.all_unavailable()
            with as_owner(access) as owner:
                before, device = owner.execute(count).fetchone(), next(iter(load.acknowledged()))
                await load.all_unavailable()
                for receive in (load.service.inbox.receive, load.service.inbox.receive_batch):
                    with pytest.raises(Unavailable, match="almost full"):
                        await receive(device.inbound(b""))
                assert owner.execute(count).fetchone() == before
            (mount / "filler").unlink()
            await load.more_acknowledged()
            load.require_all_stored()
    assert [event for event in log.events() if event in {LOW, HAS_ROOM}] == [LOW, HAS_ROOM]


@pytest.mark.anyio
async def test_the_wal_is_limited_to_a_quarter_of_the_free_space(folder: Path):
    """Regression: the sweep, or a first read of many events, filled the disk with WAL, and PostgreSQL crashed."""
    if in_own_namespace(f"{__file__}::test_the_wal_is_limited_to_a_quarter_of_the_free_space"):
        return
    with small_disk(folder / "disk", 700) as mount:
        put_made_home(mount / "home")
        async with loaded_service(mount / "home", Log(), min_free_disk_mb=32) as (_, access):
            with as_owner(access) as owner:
                await until_async(lambda: owner.execute("SHOW max_wal_size").fetchone() == ("128MB",))
                fill(mount, leave_mib=200)
                await until_async(lambda: owner.execute("SHOW max_wal_size").fetchone() == ("32MB",))


@pytest.mark.parametrize("can_copy", [True, False])
def test_a_long_server_log_is_rotated(home: Path, monkeypatch: pytest.MonkeyPatch, *, can_copy: bool):
    """The log is emptied even if it cannot be copied, as on a full disk."""
    server, paths, log = start(home), Home(home), Log().logger
    older = paths.log_file.with_name("postgres.log.1")
    if not can_copy:
        older.mkdir()
    monkeypatch.setattr(postmaster, "MAX_LOG_BYTES", 50_000)
    query(server, "DO $$ BEGIN RAISE LOG '%', repeat('earlier', 10000); END $$")
    with embedded.monitor(paths, Disk(paths, min_free_bytes=0, log=log), log):
        until(lambda: "earlier" not in paths.log_file.read_text())
    query(server, "DO $$ BEGIN RAISE LOG 'later'; END $$")
    postmaster.rotate_log(paths)
    server.release()
    assert "later" in paths.log_file.read_text()
    assert "\0" not in paths.log_file.read_text()
    assert not can_copy or "earlier" in older.read_text()
