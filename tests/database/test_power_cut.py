"""Acknowledged envelopes survive a power cut.

The data directory is on an ext4 image. Copying the image while the server is frozen simulates the cut: unsynced writes
are in the page cache of the mounted file system, so the copy lacks them. Needs root.
"""

import os
import shutil
import signal
import subprocess
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from faults import Log, loaded_service, missing
from holders import own_folder, start, stop_servers_in

from postseal.database import postmaster
from postseal.database.access import WriteGate
from postseal.database.data_dir import Home
from postseal.database.pool import conninfo_for
from postseal.database.postmaster import living_pid

pytestmark = [pytest.mark.soak, pytest.mark.anyio]

IMAGE_MIB = 512
ENVELOPES = 3000


@pytest.fixture
def folder() -> Iterator[Path]:
    """A directory private to this test."""
    with own_folder() as folder:
        yield folder


@contextmanager
def mounted(image: Path, folder: Path) -> Generator[Path]:
    """The ext4 file system in `image`, at `folder`; no server is left on it at the end."""
    folder.mkdir()
    # A periodic journal commit during the test would flush unsynced data.
    subprocess.run(["mount", "-o", "loop,commit=300", image, folder], check=True)
    try:
        yield folder
    finally:
        stop_servers_in(folder)
        subprocess.run(["umount", folder], check=True)


@contextmanager
def frozen(home: Path) -> Generator[None]:
    """Suspend the postmaster and all its children."""
    pid = living_pid(Home(home))
    assert pid is not None
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    pids = [pid, *map(int, children)]
    for each in pids:
        os.kill(each, signal.SIGSTOP)
    try:
        yield
    finally:
        for each in pids:
            os.kill(each, signal.SIGCONT)


async def lost_by_power_cut(folder: Path) -> int:
    """Cut the power under load, recover, and count the acknowledged envelopes that are missing."""
    image, copy = folder / "image", folder / "copy"
    with image.open("wb") as file:
        file.truncate(IMAGE_MIB * 1024 * 1024)
    subprocess.run(["mkfs.ext4", "-q", "-m", "0", image], check=True)
    with mounted(image, folder / "before") as disk:
        disk.chmod(0o711)
        async with loaded_service(disk / "home", Log()) as (load, access):
            os.sync()  # tables and devices are not what is tested
            await load.more_acknowledged(ENVELOPES)
            with frozen(disk / "home"):
                acknowledged = load.acknowledged()
                shutil.copyfile(image, copy)
    with mounted(copy, folder / "after") as disk:
        server = start(disk / "home")
        try:
            return missing(replace(access, owner=conninfo_for(server.dsn)), acknowledged)
        finally:
            server.release()


async def test_acknowledged_envelopes_survive_a_power_cut(folder: Path):
    assert await lost_by_power_cut(folder) == 0


async def test_a_power_cut_without_fsync_loses_envelopes(folder: Path, monkeypatch: pytest.MonkeyPatch):
    """Shows that the simulated power cut is effective."""
    monkeypatch.setitem(postmaster.SETTINGS, "fsync", "off")
    monkeypatch.setattr(WriteGate, "find_blocker", lambda _: None)  # The service would refuse the envelopes.
    assert await lost_by_power_cut(folder) >= ENVELOPES // 2
