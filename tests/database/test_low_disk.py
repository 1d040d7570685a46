"""Bulk commands on a small disk. Regression: they filled it, and PostgreSQL could not start again."""

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from faults import Log, small_disk
from holders import own_folder
from test_monitor import fill

from disks import in_own_namespace
from fleet import as_owner, enrol
from made_home import put_made_home
from postseal.database import access as access_module
from postseal.database.access import Access, open_access
from postseal.database.postmaster import MIB
from postseal.recovery import fences
from postseal.recovery.cells import number_cell, open_cell
from postseal.recovery.move import Move
from postseal.recovery.verify import verify
from postseal.recovery.watchdog import DiskLow
from postseal.settings import Settings
from until import WAIT_LIMIT_S, until, until_async

pytestmark = [pytest.mark.anyio, pytest.mark.system]

MIN_FREE_MIB = 128
RUNNING = "SELECT FROM pg_stat_activity WHERE query = %s"


@pytest.fixture
def disk(request: pytest.FixtureRequest) -> Iterator[Path | None]:
    """A small disk, or None if the test has already run in a namespace of its own."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        yield None
        return
    with own_folder() as folder, small_disk(folder / "disk", 500) as mount:
        yield mount


@contextmanager
def open_home(home: Path) -> Generator[Access]:
    put_made_home(home)
    with open_access(Settings(data_dir=str(home), min_free_disk_mb=MIN_FREE_MIB), log=Log().logger) as access:
        yield access


def add_payloads(access: Access, count: int) -> None:
    """Give acme incompressible payloads of 64 kB."""
    with as_owner(access) as owner:
        insert = "INSERT INTO payloads SELECT 'acme', %s, n, NULL, %s, '' FROM generate_series(1, %s) AS n"
        owner.execute(insert, [enrol(access).stream, os.urandom(64_000), count])
        owner.execute("CHECKPOINT")


async def test_a_statement_is_stopped_before_it_fills_the_disk(disk: Path | None):
    if disk is None:
        return
    with open_home(disk / "home") as access, as_owner(access) as owner:
        endless = "SELECT pg_sleep(600)"
        with pytest.raises(DiskLow, match="less than 16 MiB"):  # noqa: PT012 - the error ends the session
            async with open_cell(access, "acme") as cell:
                running = asyncio.create_task(cell.query(endless))
                await until_async(lambda: owner.execute(RUNNING, [endless]).rowcount == 1)
                fill(disk, leave_mib=15)
                await asyncio.wait_for(running, WAIT_LIMIT_S)
        until(lambda: owner.execute(RUNNING, [endless]).rowcount == 0)
        with pytest.raises(DiskLow):
            await verify(access)


def test_below_the_floor_devices_are_retired_but_keep_their_queues(disk: Path | None):
    if disk is None:
        return
    with open_home(disk / "home") as access:
        names = [enrol(access, name).name for name in ("d1", "d2")]
        fill(disk, leave_mib=24)
        command = [Path(sys.executable).with_name("postseal"), "device", "retire", "acme", *names]
        command += ["--data-dir", disk / "home"]
        ran = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_LIMIT_S, check=False)
    assert (ran.stdout.count("retired"), ran.stderr.count("almost full")) == (2, 2), ran.stderr


async def test_a_tenant_is_deleted_although_its_wal_exceeds_the_free_space(
    disk: Path | None, monkeypatch: pytest.MonkeyPatch
):
    if disk is None:
        return
    monkeypatch.setattr(access_module, "WAL_SIZES_MIB", (32,))
    with open_home(disk / "home") as access, as_owner(access) as owner:
        until(lambda: owner.execute("SHOW max_wal_size").fetchone() == ("32MB",))
        add_payloads(access, 2_500)
        monkeypatch.setattr(access_module, "WAL_SIZES_MIB", (2048,))  # Automatic checkpoints come too late.
        until(lambda: owner.execute("SHOW max_wal_size").fetchone() == ("2GB",))
        fill(disk, leave_mib=50)
        async with open_cell(access, "acme") as cell:
            await fences.delete_tenant(cell, "os:ada", "contract ended", grace_hours=0)
        assert owner.execute("SELECT FROM payloads").rowcount == 0


async def test_a_move_stops_before_the_target_refuses_events_and_can_be_aborted(
    disk: Path | None, access: Access, tmp_path: Path
):
    if disk is None:
        return
    add_payloads(access, 1_000)
    with open_home(disk / "home") as there:
        await number_cell(there, 1)
        fill(disk, leave_mib=MIN_FREE_MIB * 3 // 2 + 20)
        for steps_before_refusal in (["paused"], []):
            steps = list[str]()
            with pytest.raises(DiskLow, match=f"less than {MIN_FREE_MIB * 3 // 2} MiB"):
                async with open_cell(access, "acme") as source, open_cell(there, "acme") as target:
                    await Move(source, target, Settings(), "os:ada", on_step=steps.append).run()
            assert steps == steps_before_refusal
            assert shutil.disk_usage(disk).free > (MIN_FREE_MIB if steps else MIN_FREE_MIB // 2) * MIB
            fill(disk, leave_mib=MIN_FREE_MIB // 2 + 20)
            async with open_cell(access, "acme") as source, open_cell(there, "acme") as target:
                assert await Move(source, target, Settings(), "os:ada").abort()
        (file := tmp_path / "target.toml").write_text(
            f'data_dir = "{disk / "home"}"\nmin_free_disk_mb = {MIN_FREE_MIB}'
        )
        command = [Path(sys.executable).with_name("postseal"), "tenant", "move", "acme", "--to", file]
        command += ["--database-url", access.owner]
        ran = await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, timeout=WAIT_LIMIT_S)
        assert ("MiB were free" in ran.stderr, "--abort" in ran.stderr) == (True, False), ran.stderr
