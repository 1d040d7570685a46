"""A read that fails briefly never counts as an empty or missing file."""

import errno
import math
import os
import time
from collections.abc import Callable, Container, Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from plane import Opened, Plane

from postseal.device import Device, HomeUnusable, OutboxFull, Unreachable, enrolment, identity, system
from postseal.device import keys as keys_module
from postseal.device.keys import KeyStore
from postseal.device.receiving import receive, results
from postseal.device.storage.files import end_wait, file_error, measure_wait_s, read_file
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.device.storage.store import Store

FAULT = OSError(errno.EIO, "Input/output error")


@contextmanager
def failing_reads(numbers: Container[int], fault: str = "open") -> Generator[list[None]]:
    """Fail these reads of the results file, counted from 0. Yield a list with an item for each read."""
    reads = list[None]()

    def read(file: Path) -> tuple[bytes, int]:
        reads.append(None)
        content, _ = read_file(file)
        if len(reads) - 1 not in numbers:
            return content, 0
        if fault == "open":
            raise FAULT
        for start in (starts := {"value": [0], "both lines": [0, results.RESULTS_BYTES]}[fault]):
            content = content[:start] + bytes(4096) + content[start + 4096 :]
        return content, len(starts)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(results, "read_file", read)
        yield reads


@contextmanager
def unsettled_on_a_full_disk() -> Generator[None]:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(Store, "growing", Mock(side_effect=OutboxFull("the disk is full")))
        patched.setattr(receive.Settlements, "add", Mock())
        yield


def values(device: Device) -> list[object]:
    device.sync()
    return [entry.data.get("value") for entry in device.outbox.entries("acknowledged")]


@pytest.mark.parametrize("fault", ["open", "value", "both lines"])
def test_no_failed_read_repeats_a_command(plane: Plane, home: Path, device: Device, opened: Opened, fault: str):
    handler = Mock(return_value={"run": 1})
    plane.deliver("sensor")
    with unsettled_on_a_full_disk():
        device.receive(handler)
        plane.make_due()
        with failing_reads(()) as reads:
            assert opened(home).receive(handler).duplicates == 1
        for number in range(len(reads)):
            plane.make_due()
            with failing_reads([number], fault), suppress(HomeUnusable, OutboxFull):
                opened(home).receive(handler)
    assert (handler.call_count, values(device)) == (1, [{"run": 1}])


@pytest.mark.usefixtures("late_results")
def test_a_stored_result_replaces_the_lost_record_of_its_command(plane: Plane, device: Device):
    """A repair can lose the record and keep the result."""
    handler = Mock(return_value={"run": 1})
    plane.deliver("sensor")
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(receive.Settlements, "add", Mock())
        device.receive(handler)
    device._store.write("DELETE FROM received")
    plane.make_due()
    assert device.receive(handler).duplicates == 1
    assert (handler.call_count, values(device)) == (1, [{"run": 1}])


def test_each_read_fault_gets_its_own_wait(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    plane.deliver("sensor")
    for _ in range(2):
        device._results.resume(identity.read_identity(device._store))
        with failing_reads(range(100)), pytest.raises(HomeUnusable, match="could run twice"):
            device.receive(print)
        monkeypatch.setattr(time, "monotonic", lambda read=time.monotonic: read() + results.POSTPONE_S + 1)


def test_a_single_bad_block_delays_commands_only_briefly(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    device.receive(print)
    plane.deliver("sensor")
    with failing_reads(range(999), "value"):
        with pytest.raises(HomeUnusable):
            device.receive(print)
        monkeypatch.setattr(time, "monotonic", lambda read=time.monotonic: read() + 62)
        assert device.receive(print).handled == 1


def measure_at(file: Path, uptime_s: float, boot_id: str = "") -> float:
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(system, "read_boot_id", lambda: boot_id)
        patched.setattr("postseal.device.storage.files.time", Mock(monotonic=lambda: uptime_s))
        return measure_wait_s(file)


@pytest.mark.parametrize(
    ("uptimes_s", "calls"), [([20, 70, 120], 16), ([32, 30], 38)], ids=["three calls per boot", "one call per boot"]
)
def test_a_wait_adds_up_across_restarts(tmp_path: Path, uptimes_s: list[int], calls: int):
    """Regression: a device that restarted every two minutes never gave up its bad sectors."""
    waits_s = [measure_at(tmp_path, uptime_s) for uptime_s in uptimes_s * 20]
    assert waits_s.index(results.POSTPONE_S) + 1 == calls
    end_wait(tmp_path)
    assert measure_at(tmp_path, 500) == 0


def test_a_container_with_its_own_boot_id_does_not_shorten_a_wait(tmp_path: Path):
    """Regression: a second boot id counted as a restart, so a fault of a few seconds cost events."""
    assert [measure_at(tmp_path, 5_000, boot_id) for boot_id in ("host", "container", "", "host")] == [0] * 4


@pytest.mark.parametrize("to_whole", [math.floor, math.ceil])
def test_coarse_file_times_do_not_shorten_a_wait(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, to_whole: Callable[[float], int]
):
    """FAT stores only even seconds."""
    utime = os.utime
    monkeypatch.setattr(os, "utime", lambda path, times_s: utime(path, (to_whole(times_s[1] / 2) * 2,) * 2))
    assert [measure_at(tmp_path, 5_000 + tenths / 10) for tenths in range(101)][-1] == 10


@pytest.mark.parametrize("changed_s", [0, 5, 946_684_800, 2**31 - 1])
def test_a_wrong_clock_does_not_shorten_a_wait(tmp_path: Path, changed_s: int):
    os.utime(tmp_path, (changed_s, changed_s))
    assert measure_at(tmp_path, 1_000) == 0
    assert measure_at(tmp_path, 20) == 20


def test_the_end_of_a_long_read_fault_damages_no_result(plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch):
    """The read during which the fault ends misses only a few blocks, and those have a shorter wait."""
    plane.deliver("sensor")
    with unsettled_on_a_full_disk():
        device.receive(lambda _: {"run": 1})
    with failing_reads(range(999)), pytest.raises(HomeUnusable):
        device.receive(print)
    monkeypatch.setattr(results, "BAD_BLOCK_WAIT_S", 0)
    with failing_reads([0], "value"), suppress(HomeUnusable):
        device.receive(print)
    assert values(device) == [{"run": 1}]


def test_a_sync_sends_the_results_in_memory_while_the_file_is_unreadable(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    def handle(_command: object) -> dict[str, int]:
        monkeypatch.setattr(results, "write_waiting", Mock(return_value=False))
        return {"run": 1}

    plane.deliver("sensor")
    with unsettled_on_a_full_disk(), suppress(OutboxFull):
        device.receive(handle)
    with failing_reads(range(999)):
        assert values(device) == [{"run": 1}]


def test_a_read_outage_leaves_no_condition(device: Device):
    device.receive(print)
    with failing_reads(range(100), "value"), suppress(HomeUnusable):
        device.receive(print)
    device.receive(print)
    assert device.status().conditions == []


def test_unreadable_results_keep_the_home_from_becoming_another_device(plane: Plane, home: Path, device: Device):
    plane.deliver("sensor")
    with unsettled_on_a_full_disk():
        device.receive(lambda _: {"run": 1})
    with failing_reads(range(100)), pytest.raises(HomeUnusable):
        plane.enrol(home, "other")
    assert values(device) == [{"run": 1}]


def test_a_new_device_inherits_no_results(plane: Plane, home: Path, device: Device, tmp_path: Path):
    plane.deliver("sensor")
    with unsettled_on_a_full_disk():
        device.receive(print)
    (other := Home(tmp_path / "other")).create()
    (home / "results").rename(other.results)
    with failing_reads([0]):
        plane.enrol(other.root, "other")
    with Device(other.root) as new:
        assert values(new) == []


def fail_for(monkeypatch: pytest.MonkeyPatch, owner: object, name: str, is_hit: Callable[..., bool]) -> None:
    real = getattr(owner, name)

    def call(*args: object, **options: object) -> object:
        if is_hit(*args):
            raise FAULT
        return real(*args, **options)

    monkeypatch.setattr(owner, name, call)


def test_unreadable_attempts_are_not_replaced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """After a lost response, the service accepts the code only with the same key."""
    (home := Home(tmp_path / "new")).create()
    keys = KeyStore(home)
    key, inode = enrolment._key_for_code(home, keys, "code"), home.attempts.stat().st_ino
    with monkeypatch.context() as patched:
        fail_for(patched, os, "read", lambda descriptor, _: os.fstat(descriptor).st_ino == inode)
        with pytest.raises(HomeUnusable, match="attempts cannot be read"):
            enrolment._key_for_code(home, keys, "code")
    assert enrolment._key_for_code(home, keys, "code") is key


def test_a_lack_of_inodes_is_named_although_the_failure_frees_some():
    """Closing the database deletes two files before the error is explained."""
    assert "df -i" in file_error(Path("/"), "used", OSError(errno.ENOSPC, "No space left on device")).advice


def test_an_unreadable_key_of_an_interrupted_rotation_is_kept(
    home: Path, device: Device, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    """The service may have accepted the key, and retired the previous one."""
    with monkeypatch.context() as patched, suppress(Unreachable):
        patched.setattr(identity.Renewer, "_register", Mock(side_effect=Unreachable("the response was lost")))
        device.rotate_key()
    keyid = identity.read_identity(device._store).rotating
    with monkeypatch.context() as patched:
        fail_for(patched, keys_module, "read_private", lambda file, _: file.stem == keyid)
        with pytest.raises(HomeUnusable, match="cannot be read"):
            opened(home).rotate_key()
    (file := home / "keys" / f"{keyid}.pem").chmod(0o644)
    with pytest.raises(HomeUnusable, match="chmod 600"):
        opened(home).rotate_key()
    file.chmod(0o600)
    assert opened(home).rotate_key() == keyid


def test_an_unreadable_lock_does_not_hide_a_running_program(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch
):
    plane.deliver("sensor")
    with FileLock(lock := device._home.program_lock("apollo")).hold(0, 0):
        fail_for(monkeypatch, Path, "stat", lambda file: file.name == lock.name)
        with pytest.raises(HomeUnusable, match="cannot be read"):
            device.receive(print)


def test_a_failed_listing_of_conditions_does_not_fail_a_sync(device: Device, monkeypatch: pytest.MonkeyPatch):
    fail_for(monkeypatch, Path, "glob", lambda _, pattern: pattern.startswith("condition."))
    assert device.sync().pending == 0
