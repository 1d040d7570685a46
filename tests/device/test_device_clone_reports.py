"""How the service tells a cloned device from a device that has moved or has a disk fault."""

import errno
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from plane import Opened, Plane
from test_device_presence import shown

from postseal.device import Device, report, system
from postseal.errors import HomeUnusable

pytestmark = pytest.mark.usefixtures("report_every_sync")


def test_an_idle_clone_is_found_until_the_key_changes(plane: Plane, home: Path, opened: Opened):
    copy, original = opened(shutil.copytree(home, home.with_name("copy"))), opened(home)
    for device in (original, copy, copy):  # So far, this could be a move to another machine.
        device.sync()
    assert shown(plane).statuses == ["online"]
    original.sync()
    original.sync()
    assert shown(plane).status == "cloned"
    copy.recover()
    copy.sync()
    assert shown(plane).statuses == ["online"]


def test_a_volume_that_returns_to_an_earlier_machine_is_no_clone(
    plane: Plane, home: Path, opened: Opened, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    """A scheduler moves a container and its volume between nodes, which keep running."""
    monkeypatch.setattr(system, "BOOT_ID", boot_id := tmp_path / "boot_id")
    for node in "ababa":
        boot_id.write_text(node)
        opened(home).sync()
    assert shown(plane).statuses == ["online"]
    copy = opened(shutil.copytree(home, home.with_name("copy")))
    for device in (copy, opened(home)):
        device.sync()
    assert shown(plane).status == "cloned"


def test_a_disk_fault_does_not_look_like_a_clone(plane: Plane, home: Path, opened: Opened):
    def fail(file: Path, *_: object) -> None:
        raise OSError(errno.EIO, "Input/output error", file)

    opened(home).sync()
    device = opened(shutil.copytree(home, home.with_name("moved")))
    device.sync()
    with pytest.MonkeyPatch.context() as patched:
        read = Path.read_text
        patched.setattr(Path, "read_text", lambda file, *args: (fail if file.name == "instance" else read)(file, *args))
        patched.setattr(report, "replace_private", fail)
        device.sync()
    device.sync()
    assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("damage", [b"", bytes(33), b"\xff" * 33], ids=["empty", "zeros", "ones"])
def test_a_damaged_instance_does_not_look_like_a_clone(plane: Plane, home: Path, device: Device, damage: bytes):
    """Regression: the next value depended only on the file's content, so the same damage led to an earlier value."""
    for content in (damage, b"other", damage):
        (home / "instance").write_bytes(content)
        device.sync()
    for _ in range(2):  # A faulty bit flips back.
        content = (home / "instance").read_bytes()
        (home / "instance").write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        device.sync()
    assert shown(plane).statuses == ["online"]


@pytest.mark.parametrize("gets_lock", [True, False])
def test_two_processes_that_start_together_report_one_instance(
    home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, *, gets_lock: bool
):
    first, second, seen = opened(home), opened(home), list[str]()
    transaction = first._store.transaction

    def let_the_second_pass(**options: Any) -> object:
        seen.append(second._workers._reporter._instance())
        if not gets_lock:
            raise HomeUnusable("the database is locked")
        return transaction(**options)

    monkeypatch.setattr(first._store, "transaction", let_the_second_pass)
    assert [first._workers._reporter._instance()] == seen


def test_a_device_reports_even_if_its_instance_can_be_neither_read_nor_removed(
    plane: Plane, home: Path, opened: Opened
):
    (home / "instance").unlink(missing_ok=True)
    (home / "instance").mkdir()
    opened(home).sync()
    assert shown(plane).reported_at_ms


def test_a_key_that_changed_in_the_future_hides_no_clone(plane: Plane, home: Path, opened: Opened):
    plane.query("UPDATE keys SET changed_at = now() + interval '1 year' WHERE tenant = %s")
    copy, original = opened(shutil.copytree(home, home.with_name("copy"))), opened(home)
    for device in (original, copy, original):
        device.sync()
    assert shown(plane).status == "cloned"


def test_a_container_that_cannot_store_its_instance_is_no_clone(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    (device := opened(home)).sync()
    with monkeypatch.context() as container:
        container.setattr(system, "read_boot_id", lambda: "another")
        container.setattr(report, "replace_private", Mock(side_effect=OSError(errno.ENOSPC, "full")))
        device.sync()
    device.sync()
    assert shown(plane).statuses == ["online"]
