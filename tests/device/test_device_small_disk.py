"""A device whose own events fill its disk goes on. Every change needs room in the WAL, also a deletion."""

import os
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from plane import PROJECT, Plane, beat, rebuild, run_program, running_plane, set_url

from databases import copied
from disks import in_own_namespace, mounted, with_bad_blocks, with_failing_calls
from postseal.database.access import Access
from postseal.device import Device, Event, OutboxFull, SyncReport, enrolment, system
from postseal.device.sending import outbox
from postseal.device.storage.home import Home
from postseal.device.storage.repair import list_losses
from postseal.registry.kind_schemas import infer_schema
from postseal.registry.kinds import NewKind, put_kind

pytestmark = pytest.mark.system

SMALL, LARGE = (Event("acme.log", {"text": "x" * size}) for size in (1_500, 60_000))


@pytest.fixture
def small_home(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path | None]:
    """A home on a disk of 4 MiB, or None if the test has already run in a namespace of its own."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        yield None
    else:
        with mounted(tmp_path / "disk", 4) as disk:
            yield disk / "home"


def enrol(plane: Plane, home: Path) -> None:
    plane.enrol(home, "sensor")
    plane.operate(put_kind, NewKind(infer_schema([{"kind": LARGE.kind, **LARGE.data}])))


def fill(home: Path, events: list[Event]) -> int:
    """Send until the outbox is full. Each restart deletes the WAL, whose space the database then takes."""
    with suppress(OutboxFull):
        while True:
            with Device(home) as device:
                device.send_all(events)
    return Device.inspect(home).streams[0].next - 1


def overfill(home: Path, events: list[Event]) -> int:
    """Leave no room for a copy of the outbox, as if another program had taken that room later."""
    with patch("postseal.device.storage.space.DiskSpace.measure_copy", return_value=0):
        return fill(home, events)


def send_more(plane: Plane, home: Path) -> None:
    with Device(home) as device:
        for _ in range(5):
            device.send_all([LARGE] * 2)
            assert device.sync().acknowledged == 2


def prune(plane: Plane, home: Path) -> None:
    with Device(home) as device:
        device.outbox.prune(PROJECT, round((time.time() + 2 * outbox.RETENTION_S) * 1_000))
        assert device.outbox.entries("acknowledged") == []
        assert (home / "device.db").stat().st_size < 3 << 19  # The rest is free for other programs.


def rename(plane: Plane, home: Path) -> None:
    plane.enrol(home, "renamed")
    assert Device.inspect(home).identity.device == "renamed"


@pytest.mark.parametrize("then", [send_more, prune, rename])
def test_a_full_disk_is_uploaded_and_reused(plane: Plane, small_home: Path | None, then: Callable[[Plane, Path], None]):
    if small_home:
        enrol(plane, small_home)
        count = overfill(small_home, [LARGE] * 2)
        with Device(small_home) as device:
            report = device.sync()
        assert (report.acknowledged, report.rejected) == (count, 0)
        then(plane, small_home)


def repair(plane: Plane, home: Path) -> None:
    with (home / "device.db").open("r+b") as file:
        file.write(bytes(4_096))
    Device(home).close()


def rename_unsynced(plane: Plane, home: Path, code: str | None = None) -> None:
    code = code or plane.invite("renamed")
    enrolment.enrol(Home(home), url=plane.url, tenant=plane.tenant, device="renamed", code=code, skip_sync=True)


def send_steadily(home: Path) -> None:
    for _ in range(30):
        with Device(home) as device:
            device.send_all([LARGE] * 2)
            device._store.write("UPDATE events SET state = 'acknowledged'")


def send_backlog(home: Path) -> None:
    overfill(home, [LARGE] * 2)
    with Device(home) as device:
        device.sync()


@pytest.mark.parametrize("first", [send_steadily, send_backlog])
@pytest.mark.parametrize("then", [repair, rename_unsynced])
def test_acknowledged_events_leave_room_to_copy_the_pending_events(
    plane: Plane, small_home: Path | None, first: Callable[[Path], None], then: Callable[[Plane, Path], None]
):
    if not small_home:
        return
    enrol(plane, small_home)
    first(small_home)
    for _ in range(8):
        with Device(small_home) as device:
            device.send_all([LARGE] * 2)
    then(plane, small_home)
    assert Device.inspect(small_home).streams[0].pending == 16


def test_a_full_outbox_is_repaired_without_help(plane: Plane, small_home: Path | None):
    """Regression: the backlog took the room for its copy, so one damaged page stopped the device."""
    if not small_home:
        return
    enrol(plane, small_home)
    file, count = small_home / "device.db", fill(small_home, [SMALL] * 50)
    [condition] = Device.inspect(small_home).conditions
    assert (condition.code, "a repair of" in condition.text, count >= 500) == ("space_reserved", True, True)
    content = file.read_bytes()
    page = content.index(b'"sequence":100}') // 4_096 * 4_096  # The page has two events.
    file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
    with Device(small_home) as device:
        assert device.sync().pending == 0
        assert [each.code for each in device.status().conditions] == ["database_repaired"]
    assert plane.cursor("sensor") == (count, count)
    assert sum(event["data"]["kind"] == SMALL.kind for event in plane.retained("sensor").values()) == count - 2


def test_the_files_of_a_repair_do_not_reduce_the_outbox(plane: Plane, small_home: Path | None):
    if not small_home:
        return
    enrol(plane, small_home)
    with Device(small_home) as device:
        device.send_all([LARGE] * 12)
    repair(plane, small_home)
    assert fill(small_home, [LARGE] * 2) >= 18
    repair(plane, small_home)
    with Device(small_home) as device:
        assert device.sync().acknowledged >= 18


def test_the_files_of_a_repair_stay_while_there_is_room(plane: Plane, tmp_path: Path, request: pytest.FixtureRequest):
    """Regression: the first sync deleted them, although they may hold the only copy of the lost events."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 16) as disk:
        enrol(plane, home := disk / "home")
        for _ in range(17):
            with Device(home) as device:
                device.send_all([LARGE] * 5)
        repair(plane, home)
        with Device(home) as device:
            device.send_all([LARGE])
            assert device.sync().acknowledged == 86
        assert (home / "damaged-1" / "device.db").exists()


def test_a_report_excludes_the_space_for_a_repair(plane: Plane, small_home: Path | None):
    """Regression: a device refused events while it reported half of its disk as free, so no alert fired."""
    if not small_home:
        return

    def report() -> int | None:
        with Device(small_home) as device:
            device._workers._reporter.send_if_due(threading.Event())
        return plane.query("SELECT disk_free_bytes FROM presence WHERE tenant = %s")[0][0]

    enrol(plane, small_home)
    assert report() is None  # Any figure of such a small disk would raise the alert.
    fill(small_home, [LARGE])
    assert report() in range(1 << 18)
    with Device(small_home) as device:
        device._store.write("UPDATE events SET state = 'acknowledged'")
    assert report() is None  # Acknowledged events need no copy.


@pytest.mark.parametrize("events", [[LARGE], [Event("a.b", {})] * 50], ids=["large", "tiny"])
def test_acknowledged_events_do_not_keep_an_outbox_full(plane: Plane, small_home: Path | None, events: list[Event]):
    if not small_home:
        return
    plane.with_tenant("apollo", "zeus").enrol(small_home, "sensor", "apollo", "zeus")
    fill(small_home, [replace(event, project="apollo") for event in events])
    with Device(small_home) as device:
        assert device.outbox.is_full()
        device._store.write("UPDATE events SET state = 'acknowledged' WHERE id > 1")
        assert not device.outbox.is_full()


def test_a_project_gets_the_space_of_acknowledged_events(plane: Plane, small_home: Path | None):
    """Regression: a project with a small backlog was refused, although acknowledged events could be deleted."""
    if not small_home:
        return
    plane.with_tenant("apollo", "zeus").enrol(small_home, "sensor", "apollo", "zeus")
    with Device(small_home) as device:
        device.send_all([replace(LARGE, project="zeus")] * 10)
        device._store.write("UPDATE events SET state = 'acknowledged'")
    fill(small_home, [replace(SMALL, project="apollo")] * 5)
    with Device(small_home) as device:
        assert device.outbox.entries("acknowledged") == []


def test_a_device_keeps_room_for_events_while_another_program_takes_all_free_space(
    plane: Plane, small_home: Path | None
):
    if not small_home:
        return
    enrol(plane, small_home)
    send_backlog(small_home)
    with Device(small_home) as device, (small_home.parent / "log").open("ab", buffering=0) as log:
        for _ in range(25):
            device.send_all([LARGE] * 2)
            device._store.write("UPDATE events SET state = 'acknowledged' WHERE state = 'pending'")
            log.write(bytes(max(0, shutil.disk_usage(small_home).free - (1 << 20))))
        for _ in range(5):
            device.send_all([LARGE] * 2)


def test_a_disk_full_of_pending_events_is_repaired_on_a_larger_disk(
    plane: Plane, small_home: Path | None, tmp_path: Path
):
    if not small_home:
        return
    enrol(plane, small_home)
    count = overfill(small_home, [LARGE] * 2)
    with pytest.raises(OutboxFull, match=r"too full to repair it.*about \d MiB.*move .* to a larger"):
        repair(plane, small_home)
    assert not list(small_home.glob("*.repaired*"))
    with Device(shutil.move(small_home, tmp_path / "larger")) as device:
        assert device.sync().acknowledged == count


@pytest.mark.parametrize(("damaged", "free_bytes"), [(1, 0), (20, 0), (20, 1_200_000), (600, 0)])
def test_readable_events_leave_a_damaged_outbox_that_has_no_room_for_a_repair(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, *, damaged: int, free_bytes: int
):
    """Regression: a repair that could not fit moved the database away, so no project sent anything.

    The repair fits as soon as the 600 events before the damage are acknowledged.
    """
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    plane, count = plane.with_tenant(PROJECT, "zeus"), 750 if damaged == 600 else 1_500
    with mounted(tmp_path / "disk", 16) as disk, patch("postseal.device.storage.repair.READ_RETRY_S", 0.0):
        plane.enrol(home := disk / "home", "sensor", PROJECT, "zeus")
        plane.operate(put_kind, NewKind(infer_schema([{"kind": LARGE.kind, **LARGE.data}])))
        with Device(home) as device:
            device.send_all([replace(SMALL, project=PROJECT)] * count + [replace(SMALL, project="zeus")] * 5)
        content = (file := home / "device.db").read_bytes()
        page = content.index(b'"sequence":%d}' % damaged) // 4_096 * 4_096  # The page has two events.
        file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
        (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - free_bytes))
        with Device(home) as device:
            if damaged == 600:
                assert device.sync().pending == 0
            else:
                with pytest.raises(OutboxFull, match="too full to repair it"):
                    device.sync()
                assert plane.cursor("sensor", "zeus") == (5, 5)
                assert len(plane.retained("sensor")) >= damaged - 2
                assert sum("too full to repair" in each.text for each in Device.inspect(home).conditions) == 1
                (disk / "others").unlink()
                assert device.sync().pending == 0
    assert plane.cursor("sensor") == (count, count)


@pytest.mark.parametrize(
    "cause", ["half-empty pages", "long keys", "records of commands", "damaged index", "damaged order"]
)
def test_no_repair_strands_readable_events_by_underestimating_its_copy(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, cause: str
):
    """Regression: the repair moved the database away, and then ran out of space."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    plane = plane.with_tenant(PROJECT, "zeus")
    event = Event(SMALL.kind, {"text": "x" * 1_800}, project=PROJECT)
    small = replace(event, data={"text": "x"})
    event = event if cause in ("half-empty pages", "damaged index") else small
    keys = [f"{n:0128}" if cause == "long keys" else None for n in range(1_000)]
    with mounted(tmp_path / "disk", 9) as disk, patch("postseal.device.storage.repair.READ_RETRY_S", 0.0):
        plane.enrol(home := disk / "home", "sensor", PROJECT, "zeus")
        plane.operate(put_kind, NewKind(infer_schema([{"kind": LARGE.kind, **LARGE.data}])))
        with Device(home) as device, patch("postseal.device.storage.space.DiskSpace.measure_copy", return_value=0):
            for first in range(0, len(keys), 100):
                device.send_all([replace(event, idempotency_key=key) for key in keys[first : first + 100]])
            device.send_all([replace(small, project="zeus")] * 5)
            with device._store.transaction() as database:
                insert = "INSERT INTO received VALUES (?1, 'apollo', ?1, randomblob(32), randomblob(32), 0)"
                database.executemany(insert, zip(range(5_000 if cause == "records of commands" else 0)))
            index = "events_in_order" if cause == "damaged order" else "events_pending"
            [[root]] = device._store.query("SELECT rootpage FROM sqlite_master WHERE name = ?", index)
        content = (file := home / "device.db").read_bytes()
        page = content.index(b'"sequence":1}') // 4_096 * 4_096
        if cause == "damaged index":  # The root's first cell begins with the number of the first leaf.
            cell = (root - 1) * 4_096 + int.from_bytes(content[(root - 1) * 4_096 + 12 :][:2])
            page = (int.from_bytes(content[cell : cell + 4]) - 1) * 4_096
        elif cause == "damaged order":
            page = (root - 1) * 4_096
        file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
        (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - len(content) * 92 // 100))
        with Device(home) as device:
            with pytest.raises(OutboxFull, match="too full to repair it"):
                device.sync()
            assert plane.cursor("sensor", "zeus") == (5, 5)
            assert any("MiB of free space" in each.advice for each in Device.inspect(home).conditions)
            (disk / "others").unlink()
            assert device.sync().pending == 0
    assert plane.cursor("sensor") == (1_000, 1_000)


@pytest.mark.parametrize("lacks", ["space", "inodes"])
def test_a_few_events_leave_a_damaged_outbox_if_no_empty_database_fits(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, lacks: str
):
    """Regression: the repair began because the events would fit, and then stranded them."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 4, inodes=100) as disk, patch("postseal.device.storage.repair.READ_RETRY_S", 0.0):
        enrol(plane, home := disk / "home")
        with Device(home) as device:
            device.send_all([SMALL] * 40)
            device.sync()
            device.send_all([SMALL] * 3)
        content = (file := home / "device.db").read_bytes()
        page = content.index(b'"sequence":20}') // 4_096 * 4_096
        file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
        with Device(home) as device:
            if lacks == "space":
                (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - 80_000))
            else:
                for number in range(os.statvfs(disk).f_favail - 2):
                    (disk / str(number)).touch()
            with pytest.raises(OutboxFull, match="MiB" if lacks == "space" else "df -i"):
                device._store.require_intact()
            with suppress(OutboxFull):
                device.sync()
    assert plane.cursor("sensor") == (43, 43)


@pytest.mark.parametrize("earlier", [0, 400])
def test_a_repair_needs_little_more_room_than_the_database(
    plane: Plane, tmp_path: Path, request: pytest.FixtureRequest, earlier: int
):
    """Regression: the estimate for small events was too high, and a copy of reused pages was 40 % larger."""
    if in_own_namespace(f"{__file__}::{request.node.name}"):
        return
    with mounted(tmp_path / "disk", 8) as disk, patch("postseal.device.storage.repair.READ_RETRY_S", 0.0):
        enrol(plane, home := disk / "home")
        with Device(home) as device:
            device.send_all([SMALL] * earlier)
            device.sync()
            device.send_all([Event(SMALL.kind, {"text": "x"})] * 2_000)
        content = (file := home / "device.db").read_bytes()
        page = content.index(b'"sequence":%d}' % (earlier + 1)) // 4_096 * 4_096
        file.write_bytes(content[:page] + bytes(4_096) + content[page + 4_096 :])
        (disk / "others").write_bytes(bytes(shutil.disk_usage(disk).free - len(content) * 108 // 100))
        with Device(home) as device:
            with suppress(OutboxFull):  # The disk may now be too full for the heartbeats.
                device.sync()
            assert "database_repaired" in [each.code for each in device.status().conditions]


def test_a_brief_read_fault_does_not_stop_a_disk_full_of_pending_events(plane: Plane, small_home: Path | None):
    """Regression: the intact database waited for a repair that had no room."""
    if not small_home:
        return
    enrol(plane, small_home)
    count = overfill(small_home, [LARGE] * 2)
    code = """time.sleep = lambda _: os.unsetenv("BAD_BLOCKS")
with Device(home) as device:
    print(len(device.outbox.entries("pending")), os.system("test -z $BAD_BLOCKS"))"""
    with Device(small_home) as other:
        environment = with_bad_blocks(small_home / "device.db", range(100, 200))
        assert run_program(small_home, code, env=environment).split() == [str(count), "0"]
        assert not list(small_home.glob("damaged*"))
        assert other.sync().acknowledged == count


@pytest.mark.parametrize("is_full", [False, True])
def test_one_failed_read_while_connecting_starts_no_repair_that_cannot_fit(
    plane: Plane, small_home: Path | None, *, is_full: bool
):
    if not small_home:
        return
    enrol(plane, small_home)
    count = overfill(small_home, [LARGE] * 2)
    if is_full:
        (small_home.parent / "log").write_bytes(bytes(shutil.disk_usage(small_home).free))
    code = """for skip in range(6):
    os.putenv("SKIP", str(skip))
    if not os.fork():
        Device(home)
        sys.exit()
    assert not os.wait()[1]"""
    run_program(small_home, code, env=with_failing_calls("pread64", "device.db"))
    assert Device.inspect(small_home).streams[0].pending == count


def test_a_disk_full_of_pending_events_is_renamed_on_a_larger_disk(
    plane: Plane, small_home: Path | None, tmp_path: Path
):
    if not small_home:
        return
    enrol(plane, small_home)
    count, code = overfill(small_home, [LARGE] * 2), plane.invite("renamed")
    with pytest.raises(OutboxFull, match=r"new name.*about \d MiB.*move .* to a larger") as raised:
        rename_unsynced(plane, small_home, code)
    assert str(raised.value) in map(str, Device.inspect(small_home).conditions)
    shutil.move(small_home, larger := tmp_path / "larger")
    rename_unsynced(plane, larger, code)
    with Device(larger) as device:
        assert (device.sync().acknowledged, device.status().conditions) == (count, [])


@pytest.mark.parametrize("cause", ["rejected", "rejected later"])
def test_a_stuck_project_leaves_room_for_another(plane: Plane, small_home: Path | None, cause: str):
    """Regression: its events took the whole disk, so every send to a healthy project failed."""
    if not small_home:
        return
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(small_home, "sensor", "apollo", "zeus")
    plane.operate(put_kind, NewKind(infer_schema([{"kind": LARGE.kind, **LARGE.data}])))
    bad, good = replace(LARGE, kind="acme.unknown", project="apollo"), replace(LARGE, project="zeus")
    with Device(small_home) as device:
        first, stored = device.send_all([replace(bad, idempotency_key="first")]), 1
        for _ in range(55):  # The stuck project must not get the space that the other project's uploads free.
            with suppress(OutboxFull):
                stored += len(device.send_all([bad]))
            if cause == "rejected":
                device.send_all([good])
                device.sync()
        device.sync()
        with pytest.raises(OutboxFull, match=f"apollo has {stored} rejected.*drop --project apollo --rejected"):
            device.send_all([bad])
        assert device.send_all([replace(bad, idempotency_key="first")]) == [replace(first[0], again=True)]
        for _ in range(10):
            device.send_all([good] * 2)
            assert device.sync().acknowledged == 2
        assert "drop --project apollo --rejected" in str(device.status().conditions)
        device.send_all([replace(bad, project="zeus")])
        device.sync()
        device.send_all([good])
        assert device.outbox.drop_rejected("apollo") == stored
        assert [(each.rejected, each.pending) for each in device.outbox.streams()] == [(0, 0), (1, 1)]
        device.send_all([bad] * 5)
        assert [each.code for each in device.status().conditions] == ["events_rejected"]


def test_a_send_to_another_project_does_not_hide_a_refused_backlog(plane: Plane, small_home: Path | None):
    """Regression: each such send cleared the condition, and logged that the outbox works again."""
    if not small_home:
        return
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(small_home, "sensor", "apollo", "zeus")
    plane.operate(put_kind, NewKind(infer_schema([{"kind": LARGE.kind, **LARGE.data}])))
    fill(small_home, [replace(LARGE, project="apollo")])
    with Device(small_home) as device:
        device.send_all([replace(SMALL, project="zeus")])
        assert "kept for other projects" in str(device.status().conditions)
        device.sync()
        device.send_all([replace(LARGE, project="apollo")])
        assert device.status().conditions == []


def test_a_disk_that_another_program_has_filled_is_not_blamed_on_the_backlog(plane: Plane, small_home: Path | None):
    """Regression: the error advised a sync, which frees nothing on this disk."""
    if not small_home:
        return
    plane.with_tenant("apollo", "zeus").enrol(small_home, "sensor", "apollo", "zeus")
    with Device(small_home) as device:
        device.send_all([replace(SMALL, project="apollo")])
        small_home.with_name("other").write_bytes(bytes(shutil.disk_usage(small_home).free))
        with pytest.raises(OutboxFull, match=r"the disk under .* is full") as raised:
            device.send_all([replace(SMALL, project="apollo")])
    assert "sync" not in raised.value.advice


def test_the_limit_of_a_project_does_not_blame_the_events_of_another(plane: Plane, tmp_path: Path):
    """Regression: the error advised deleting rejected events that did not count towards the limit."""
    plane.with_tenant("apollo", "zeus").enrol(home := tmp_path / "limited", "sensor", "apollo", "zeus")
    with Device(home, max_pending=1) as device:
        device.send_all([replace(SMALL, project="zeus")])
        assert device.sync().rejected == 1
        with pytest.raises(OutboxFull, match="apollo is full") as raised:
            device.send_all([replace(SMALL, project="apollo")] * 2)
    assert "zeus" not in str(raised.value)


def test_acknowledged_events_do_not_reduce_the_share_of_a_project(plane: Plane, small_home: Path | None):
    if not small_home:
        return
    plane.with_tenant("apollo", "zeus").enrol(small_home, "sensor", "apollo", "zeus")
    with Device(small_home) as device, (small_home.parent / "log").open("ab", buffering=0) as log:
        for _ in range(20):
            device.send_all([replace(LARGE, project="zeus")])
            device._store.write("UPDATE events SET state = 'acknowledged' WHERE state = 'pending'")
        log.write(bytes(shutil.disk_usage(small_home).free - (1 << 20)))
        for _ in range(10):
            device.send_all([replace(LARGE, project="apollo")])


def test_a_full_disk_names_the_rejected_events(plane: Plane, small_home: Path | None):
    if not small_home:
        return
    plane.enrol(small_home, "sensor")
    count = fill(small_home, [LARGE] * 2)
    with Device(small_home) as device:
        assert device.sync().rejected == count
        with pytest.raises(OutboxFull, match=f"is full.* Rejected events take up space, and apollo has {count}"):
            device.send_all([LARGE] * 5)
        assert device.outbox.drop_rejected(PROJECT) == count
        device.send_all([LARGE] * 5)


def test_a_restored_service_gets_every_event_that_a_full_disk_has(
    access: Access, small_home: Path | None, tmp_path: Path
):
    """The fillers for the older events do not fit on the disk at once."""
    if not small_home:
        return
    (tmp_path / "keys").mkdir()
    with running_plane(access, tmp_path / "keys") as fresh:
        enrol(plane := fresh.with_tenant(), small_home)
    with copied(access) as older, running_plane(older, tmp_path / "keys", window=8_192) as restored:
        with Device(small_home) as device:
            device._store.write("UPDATE streams SET next = 1501")
        last = overfill(small_home, [SMALL] * 50)
        with Device(small_home) as device:
            for first in range(1_501, last, 50):  # as by the service before its restore
                acknowledge = (
                    "UPDATE events SET state = 'acknowledged', ended_ms = ? WHERE sequence - ? BETWEEN 0 AND 49"
                )
                device._store.write(acknowledge, round(time.time() * 1_000), first)
            set_url(device, restored.url)
        reports: list[SyncReport] = []
        for _ in range(2):
            with Device(small_home) as device:
                reports.append(device.sync())
        assert (reports[0].lost, sum(report.filled for report in reports)) == (last - 1_500, 1_500)
        assert Plane(older, restored.url, restored.signing, plane.tenant).cursor("sensor") == (last, last)


def run_without_upload(device: Device, size: int) -> list[str]:
    """Handle all due commands with results of `size` bytes, and return their projects."""
    ran, receive = list[str](), partial(device._workers.receiver.receive, wait_s=0, stop=threading.Event())
    while receive(lambda command: ran.append(command.project) or {"text": "x" * size}).handled:
        pass
    return ran


@pytest.mark.parametrize("has_other", [False, True])
def test_unsent_results_leave_room_for_other_projects_and_a_repair(
    plane: Plane, small_home: Path | None, caplog: pytest.LogCaptureFixture, *, has_other: bool
):
    """Regression: the commands of a project that could not upload ran until their results had filled the disk."""
    if not small_home:
        return
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(small_home, "sensor", *["apollo", "zeus"][: 1 + has_other])
    plane.deliver("sensor", 50)
    with Device(small_home) as device:
        count = len(run_without_upload(device, 15_000))
        assert 15 < count < 50
        assert "commands of apollo wait" in str(device.status().conditions)
        assert device._workers.receiver.receive(print, wait_s=0, stop=threading.Event()).claimed == 0
        assert caplog.text.count("commands of apollo wait") == 1
        if has_other:
            device.send_all([replace(SMALL, project="zeus")] * 20)
            plane.deliver("sensor", project="zeus")
            assert run_without_upload(device, 15_000) == ["zeus"]
    repair(plane, small_home)
    with Device(small_home) as device:
        device.sync()
        assert "commands of" not in str(device.status().conditions)
        plane.make_due()
        assert run_without_upload(device, 1) == ["apollo"] * (50 - count)


def test_receive_uploads_once_for_a_project_that_is_full_of_results(plane: Plane, small_home: Path | None):
    """Regression: while that upload failed, it preceded every command of the other projects."""
    if not small_home:
        return
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(small_home, "sensor", "apollo", "zeus")
    plane.deliver("sensor", 50)
    with Device(small_home) as device:
        count = len(run_without_upload(device, 15_000))
        plane.deliver("sensor", 5, project="zeus")
        with patch.object(device, "_upload_briefly") as upload, patch.object(device, "_sync_now"):
            assert (device.receive(print).handled, upload.call_count) == (5, 1)
        assert device.receive(print).handled == 50 - count > 0


def test_the_check_before_each_command_does_not_read_all_acknowledged_results(device: Device):
    """Regression: retained results are what fills a small disk, and each command read all of them twice."""
    insert = """
        INSERT INTO events (project, sequence, idempotency_key, is_filler, payload, keyid, signature, checksum, state)
        VALUES ('apollo', ?1, 'result:' || ?1, 0, x'00', 'key', x'00', 0, 'acknowledged')"""
    device.send_all([SMALL])
    with device._store.transaction() as database:
        database.executemany(insert, zip(range(2, 20_000)))
    steps = Mock(return_value=0)
    database.set_progress_handler(steps, 1_000)
    with patch.object(device.outbox, "_measure_headroom", return_value=0):
        assert device.outbox.projects_full_of_results() == set()
    assert 0 < steps.call_count < 40


def test_a_project_that_is_full_of_events_gets_commands(plane: Plane, small_home: Path | None):
    if not small_home:
        return
    plane = plane.with_tenant("apollo", "zeus")
    plane.enrol(small_home, "sensor", "apollo", "zeus")
    fill(small_home, [replace(LARGE, project="apollo")])
    plane.deliver("sensor", 30)
    with Device(small_home) as device:
        assert len(run_without_upload(device, 100)) == 30


def test_one_claim_does_not_exceed_the_room_for_results(plane: Plane, small_home: Path | None):
    if not small_home:
        return
    enrol(plane, small_home)
    fill(small_home, [LARGE])
    plane.query("UPDATE destinations SET unordered = true WHERE tenant = %s")
    plane.deliver("sensor", 20)
    with Device(small_home) as device:
        device._workers.receiver._claims.size = 20
        assert len(run_without_upload(device, 15_000)) < 10


def test_a_full_disk_does_not_hide_a_damaged_outbox(plane: Plane, small_home: Path | None):
    """Regression: the status left out the damage, because another condition also had the code `disk_full`."""
    if not small_home:
        return
    enrol(plane, small_home)
    overfill(small_home, [LARGE] * 2)
    with pytest.raises(OutboxFull, match="too full to repair"):
        repair(plane, small_home)
    Home(small_home).conditions.report("results", "disk_full", "the disk is full")
    assert sum("too full to repair" in each.text for each in Device.inspect(small_home).conditions) == 1


@pytest.fixture
def small_blocks(tmp_path: Path) -> Iterator[Path]:
    """A home on ext4 with blocks of 1 KiB. Its loop device needs the real root user, so its tests are marked `soak`."""
    image, disk = tmp_path / "image", tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mkfs.ext4", "-q", "-b", "1024", image, "16M"], check=True, capture_output=True)
    subprocess.run(["mount", "-o", "loop", image, disk], check=True)
    yield disk / "home"
    subprocess.run(["umount", "--lazy", disk], check=True)


def leave_free(home: Path, kib: int) -> None:
    with home.with_name("others").open("wb", buffering=0) as file:
        for size in (1 << 16, 1_024, 1_024):
            with suppress(OSError):
                while file.write(bytes(size)):
                    pass
            os.fsync(file.fileno())
        file.truncate(file.tell() - kib * 1_024)
        os.fsync(file.fileno())


WORK_DESPITE_ERRORS = """
import contextlib
from postseal.errors import DeviceError
device = Device(home)
large_commit = lambda: device._store.write("UPDATE events SET ended_ms = ?", time.time_ns() // 1_000_000)
for call in (large_commit, device.sync, device.status):
    with contextlib.suppress(DeviceError):
        call()
"""


@pytest.mark.soak
def test_a_full_disk_with_small_blocks_kills_no_process(plane: Plane, small_blocks: Path):
    """Regression: the WAL index had holes, and writing to one through its memory map raised SIGBUS."""
    enrol(plane, small_blocks)
    with Device(small_blocks) as device:
        device.send_all([Event("heartbeat", beat(1))] * 300)
    for kib in (*range(0, 64, 4), *range(64, 320, 16)):
        (small_blocks / "reserve").unlink(missing_ok=True)
        leave_free(small_blocks, kib)
        run_program(small_blocks, WORK_DESPITE_ERRORS)
    assert plane.numbers("sensor") == [1] * 300


@pytest.mark.soak
def test_an_idle_process_does_not_block_a_full_disk_with_small_blocks(plane: Plane, small_blocks: Path):
    enrol(plane, small_blocks)
    run_program(small_blocks, "send(Device(home), 1)")
    with Device(small_blocks):
        leave_free(small_blocks, 0)
        run_program(small_blocks, "Device(home).sync()")
    assert plane.numbers("sensor") == [1]


READ_OFTEN = """
device = Device(home)
for _ in range(300):
    device.outbox.entries("pending")
"""


def test_readers_on_a_full_disk_do_not_deadlock(plane: Plane, small_home: Path | None):
    """Regression: each reader had a shared lock, and waited 30 s for the exclusive lock."""
    if small_home:
        enrol(plane, small_home)
        leave_free(small_home, 0)
        with ThreadPoolExecutor() as threads:
            assert list(threads.map(run_program, [small_home] * 3, [READ_OFTEN] * 3)) == [""] * 3


@pytest.mark.parametrize("has_small_blocks", [False, True])
def test_a_low_estimate_of_free_space_does_not_stop_a_repair(home: Path, *, has_small_blocks: bool):
    """For root, the estimate leaves out more of ext4's reserved blocks than necessary."""
    with patch.multiple(
        system, has_small_blocks=Mock(return_value=has_small_blocks), disk_bytes=Mock(return_value=(1 << 29, 0))
    ):
        rebuild(home / "device.db")
    assert Device.inspect(home).identity.device == "sensor"


def test_a_commit_without_the_wal_index_hides_no_loss(home: Path):
    """Regression: the commit reused a sequence and replaced the snapshot, which was the only trace of the loss."""
    run_program(home, "send(device := Device(home), 1); os._exit(0)")
    for suffix in ("wal", "shm"):
        (home / f"device.db-{suffix}").unlink()
    with (
        patch.multiple(system, has_small_blocks=Mock(return_value=True), fill_holes=Mock(return_value=False)),
        Device(home) as device,
        pytest.raises(OutboxFull),
    ):
        device.send("heartbeat", beat(2))
    Device(home).close()
    assert list_losses(home / "device.db") == [1]
