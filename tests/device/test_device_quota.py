"""A limit that the free space does not show counts like a full disk. Other faults of a disk delete nothing."""

import errno
import os
import resource
import sqlite3
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from unittest.mock import Mock

import pytest
from plane import Opened, Plane, run_program, send

from disks import in_own_namespace, mounted, with_failing_calls, with_quota
from postseal.device import Device, HomeUnusable, system
from postseal.device.storage.database import translate_errors
from postseal.device.storage.files import translate_disk_errors
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.kinds import NewKind, put_kind

pytestmark = pytest.mark.system

LIMIT_MIB = 12
Run = Callable[[str], str]
PRELUDE = """
from postseal.device import DeviceError, Event
device = Device(home)
def send_large(count):
    try:
        device.send_all([Event("acme.log", {"text": "x" * 50_000})] * count)
    except DeviceError as error:
        return error
"""


@pytest.fixture
def no_quota_probe() -> None:
    """These tests need the probe."""


@pytest.fixture
def limited(plane: Plane, tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Run | None]:
    """Runs a program under the limit. It is None if the test has already run in a namespace of its own."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        yield None
        return
    is_quota = request.param == "quota"
    limit_files = partial(resource.setrlimit, resource.RLIMIT_FSIZE, (LIMIT_MIB << 20, LIMIT_MIB << 20))
    options = {"env": with_quota()} if is_quota else {"preexec_fn": limit_files}
    with mounted(tmp_path / "disk", LIMIT_MIB if is_quota else 256, inodes=200) as disk:
        plane.enrol(disk / "home", "sensor")
        plane.operate(put_kind, NewKind(infer_schema([{"kind": "acme.log", "text": "x" * 50_000}])))
        yield lambda code: run_program(disk / "home", PRELUDE + code, 0, **options)


@pytest.mark.parametrize("limited", ["quota", "file size"], indirect=True)
def test_acknowledged_events_make_room_under_a_limit(plane: Plane, limited: Run | None):
    """Regression: they took all the room, and the device could then neither store nor delete an event."""
    if limited:
        code = """
for _ in range(60):
    assert not (error := send_large(5)), error
    device.sync()
print(device.status().conditions, len(device.outbox.entries("acknowledged")) > 20)"""
        assert limited(code) == "[] True\n"
        assert plane.cursor("sensor") == (300, 300)


@pytest.mark.parametrize(("count", "error"), [(1, "space_reserved"), (150, "disk_full")])
@pytest.mark.parametrize("limited", ["quota", "file size"], indirect=True)
def test_a_backlog_that_reaches_a_limit_is_explained_and_uploaded(limited: Run | None, count: int, error: str):
    if limited:
        code = f"""
while not (error := send_large({count})):
    pass
print(error.code, "quota" in error.advice, device.sync().pending, send_large(5), device.status().conditions)"""
        assert limited(code) == f"{error} True 0 None []\n"


@pytest.mark.parametrize("limited", ["file size"], indirect=True)
def test_the_status_shows_the_file_size_limit_of_another_process(limited: Run | None, tmp_path: Path):
    if limited:
        limited("while not send_large(150): pass")
        [condition] = Device.inspect(tmp_path / "disk" / "home").conditions
        assert (condition.code, "LimitFSIZE" in condition.advice) == ("disk_full", True)


@pytest.mark.parametrize("limited", ["quota"], indirect=True)
def test_a_quota_that_another_program_exhausts_is_explained(limited: Run | None):
    if limited:
        code = """
send_large(5)
os.system(f"cat /dev/zero > {home}/../log")
for problem in (send_large(5), *device.status().conditions):
    print(problem.code, "quota" in problem.advice)
os.unlink(f"{home}/../log")
print(send_large(5), device.sync().acknowledged, device.status().conditions)"""
        *problems, afterwards = limited(code).splitlines()
        assert (set(problems), afterwards) == ({"disk_full True"}, "None 10 []")


@pytest.mark.parametrize("limited", ["quota"], indirect=True)
def test_pending_events_leave_if_a_quota_allows_no_new_file(plane: Plane, limited: Run | None, tmp_path: Path):
    """Regression: an exhausted quota of Btrfs refuses even SQLite's empty WAL, and the outbox became unreadable."""
    if limited:
        limited("send_large(5)")
        for number in range(os.statvfs(tmp_path / "disk").f_favail):
            (tmp_path / "disk" / str(number)).touch()
        limited("try: device.sync()\nexcept DeviceError: pass")
        assert plane.cursor("sensor") == (5, 5)


def test_a_home_that_cannot_be_used_gets_the_advice_for_its_disk(tmp_path: Path):
    unmappable = sqlite3.OperationalError("disk I/O error")
    unmappable.sqlite_errorcode = sqlite3.SQLITE_IOERR_SHMMAP
    with pytest.raises(HomeUnusable, match="supports a shared mmap"), translate_errors(tmp_path):
        raise unmappable
    with pytest.raises(HomeUnusable, match="Mount it again"), translate_disk_errors(tmp_path):
        raise OSError(errno.ENOTCONN, "Transport endpoint is not connected")


def test_a_full_disk_is_not_blamed_on_a_file_size_limit(device: Device, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patched:
        patched.setattr(system, "has_file_size_limit", lambda: True)
        patched.setattr(system, "disk_bytes", lambda _: (100 << 30, 0))
        device._home.conditions.report("outbox", "disk_full", "the disk is full")
    assert device.status().conditions == []


def test_a_nearly_exhausted_quota_is_reported(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the rest of the quota counted as a small disk with much room, so no alert fired."""
    monkeypatch.setattr(system, "disk_bytes", lambda _: (100 << 30, 50 << 30))
    monkeypatch.setattr(system, "probe_room", lambda *_: 2 << 20)
    device._store.space.expire_probe()
    device._workers._reporter.send_if_due(threading.Event())
    assert plane.query("SELECT max(disk_free_bytes) FROM presence WHERE tenant = %s")[0][0] in range(1, 2 << 20)


@pytest.mark.parametrize("name", ["device.db", "device.db-wal"])
def test_a_failed_write_deletes_no_acknowledged_event(home: Path, opened: Opened, name: str):
    with Device(home) as device:
        send(device, 1, 2, 3)
        device.sync()
    code = """
for number in range(4, 9):
    try: send(Device(home), number)
    except HomeUnusable as error: assert "dmesg" in error.advice"""
    run_program(home, code, env=with_failing_calls("pwrite64", name, count=3))
    assert len(opened(home).outbox.entries("acknowledged")) == 3


@pytest.mark.parametrize(
    ("call", "number"), [("os.posix_fallocate", errno.EIO), ("tempfile.TemporaryFile", errno.EDQUOT)]
)
def test_a_failed_measurement_deletes_no_acknowledged_event(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, call: str, number: int
):
    """A quota on the number of files does not keep the database from growing."""
    with Device(home) as device:
        send(device, 1, 2, 3)
        device.sync()
    monkeypatch.setattr(call, Mock(side_effect=OSError(number, os.strerror(number))))
    send(device := opened(home), 4)
    assert len(device.outbox.entries("acknowledged")) == 3


def test_a_measurement_writes_nothing_on_a_disk_that_cannot_allocate(tmp_path: Path):
    """Such as ramfs or UBIFS. The C library would write to each of 4,096 blocks, once a minute."""
    code = f"""
from pathlib import Path
from postseal.device import system
def count_writes():
    return int(Path("/proc/self/io").read_text().partition("syscw:")[2].split()[0])
before = count_writes()
print(system.probe_room(Path("{tmp_path}"), 0, 16 << 20) >> 20, count_writes() - before)"""
    script = f'mount -t ramfs none {tmp_path} && exec "$0" -c "$1"'
    command = ["unshare", "--map-root-user", "--mount", "sh", "-c", script, sys.executable, code]
    assert subprocess.run(command, capture_output=True, text=True, check=True).stdout == "16 0\n"


@pytest.mark.parametrize("limited", ["quota"], indirect=True)
def test_room_that_another_program_frees_counts_at_once(limited: Run | None):
    """Regression: sends failed for a minute after the shortage had ended."""
    if limited:
        code = """
assert not any(send_large(10) for _ in range(5))
os.system(f"cat /dev/zero > {home}/../log; truncate -s -1080K {home}/../log")
device = Device(home)
assert send_large(1)
os.unlink(f"{home}/../log")
print(send_large(1))"""
        assert limited(code) == "None\n"


@pytest.mark.parametrize("limited", ["file size"], indirect=True)
def test_a_measurement_does_not_kill_an_application_that_allows_sigxfsz(limited: Run | None):
    """An embedded interpreter does not ignore the signal."""
    if limited:
        assert limited("signal.signal(signal.SIGXFSZ, signal.SIG_DFL); print(send_large(1))") == "None\n"


def test_threads_measure_one_at_a_time(home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch):
    """Regression: each sending thread took 16 MiB at once. They filled a healthy disk, and saw that as a quota."""
    monkeypatch.setattr("postseal.device.storage.space.PROBE_INTERVAL_S", 0)
    device, meeting, has_overlapped = opened(home), threading.Barrier(2), threading.Event()

    def probe_room(_folder: Path, _file_bytes: int, wanted_bytes: int) -> int:
        with suppress(threading.BrokenBarrierError):
            meeting.wait(timeout=0.3)
            has_overlapped.set()
        return wanted_bytes

    monkeypatch.setattr(system, "probe_room", probe_room)
    with ThreadPoolExecutor(2) as threads:
        list(threads.map(partial(send, device), (1, 2)))
    assert not has_overlapped.is_set()


@pytest.mark.parametrize("limited", ["quota", "file size"], indirect=True)
def test_a_large_batch_that_fits_under_a_limit_is_stored(limited: Run | None):
    """Regression: the measurement found only half of the room, and the batch was refused."""
    if limited:
        assert limited("print(send_large(55), device.sync().acknowledged)") == "None 55\n"


@pytest.mark.parametrize(
    ("total_kib", "unused_kib", "available_kib", "room_kib"),
    [
        pytest.param(996_780, 16_384, 0, 0, id="full ext4"),
        pytest.param(56_037, 1_310, 0, 0, id="small full ext4"),
        pytest.param(996_780, 20_000, 0, 3_616, id="only reserved blocks"),
        pytest.param(996_780, 1_000, 1_000, 1_000, id="no reserved blocks"),
    ],
)
def test_root_does_not_count_the_blocks_that_ext4_keeps_for_itself(
    monkeypatch: pytest.MonkeyPatch, total_kib: int, unused_kib: int, available_kib: int, room_kib: int
):
    """Regression: events took the last block, so the device could record no acknowledgement and stayed full."""
    disk = Mock(total=total_kib << 10, used=(total_kib - unused_kib) << 10, free=available_kib << 10)
    monkeypatch.setattr("shutil.disk_usage", lambda _folder: disk)
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    assert system.disk_bytes(Path()) == (total_kib << 10, room_kib << 10)
