"""The WAL and the file keep old versions of pages. A repair does not let them undo later changes."""

import shutil
from pathlib import Path

import pytest
from plane import Opened, Plane, rebuild, send

from postseal.cli import own_device
from postseal.device import Device, Event
from postseal.device.storage import repair
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store
from postseal.wire.proofs import FLEET_CODE_PREFIX

UNKNOWN = Event("acme.unknown", {"text": "x" * 1_000})


def crash(home: Path) -> Path:
    """Copy the files as `kill -9` would leave them, and return the database."""
    return shutil.copytree(home, home.with_name("crashed"), ignore=shutil.ignore_patterns("*-shm")) / "device.db"


def erase_page(file: Path, text: bytes) -> None:
    """Erase the last page of the file that contains `text`."""
    content = bytearray(file.read_bytes())
    start = content.rindex(text) // repair.PAGE * repair.PAGE
    content[start : start + repair.PAGE] = bytes(repair.PAGE)
    file.write_bytes(content)


def damage_first_frame(file: Path) -> None:
    content = bytearray((wal := Path(f"{file}-wal")).read_bytes())
    content[2_000] ^= 1
    wal.write_bytes(content)


def test_a_dropped_event_does_not_replace_a_lost_one(home: Path, opened: Opened):
    """Regression: the event came back, and the device would have sent it once the service knew its kind."""
    with Device(home) as device:
        device.send_all([*[UNKNOWN] * 10, Event("acme.middle", UNKNOWN.data), *[UNKNOWN] * 10])
        device.sync()
    opened(home).outbox.drop(1)
    erase_page(file := crash(home), b"acme.middle")
    rebuild(file)
    numbers = [entry.number for entry in opened(file.parent).outbox.entries("rejected")]
    assert (1 in numbers, repair.list_losses(file)) == (False, [20 - len(numbers)])


def test_a_damaged_wal_does_not_undo_a_drop_of_all_rejected_events(home: Path, device: Device, opened: Opened):
    device.send_all([UNKNOWN])
    device.sync()
    device.outbox.drop(1)
    damage_first_frame(file := crash(home))
    rebuild(file)
    assert opened(file.parent).outbox.entries("rejected") == []


def test_a_dropped_event_does_not_come_back_from_its_pending_copy(home: Path, opened: Opened):
    """The file has the event from before its rejection, and a full disk has cost its filler."""
    with Device(home) as device:
        device.send_all([UNKNOWN])
    device = opened(home)
    send(device, 1)
    device.sync()
    device.outbox.drop(1)
    device._store.write("UPDATE streams SET contiguous = 0")  # As if the stream had an earlier gap.
    device._store.write("DELETE FROM events WHERE is_filler")
    rebuild(file := crash(home))
    [stream] = opened(file.parent).outbox.streams()
    assert (stream.pending, stream.rejected) == (0, 0)


@pytest.mark.parametrize("is_in_file", [True, False])
@pytest.mark.parametrize("is_init", [False, True])
def test_a_repair_does_not_mix_the_pages_of_two_events(
    home: Path, device: Device, opened: Opened, *, is_in_file: bool, is_init: bool
):
    """Regression: the mixed event was valid JSON. It displaced the intact copy, and the repair reported no loss."""
    for settled, letter in enumerate("abc"):  # The third event gets the overflow pages of the first, in the same order.
        device._store.write("DELETE FROM events")
        device.outbox.update_cursors("apollo", settled, settled, unblock=False)
        device.send("acme.text", {"text": letter * 9_000})
    sent = device._store.query("SELECT payload FROM events")
    if is_in_file:
        with device._store._connected() as connection:
            device._store._checkpoint(connection, "PASSIVE")
    content = bytearray((wal := Path(f"{(file := crash(home))}-wal")).read_bytes())
    numbers = {end: header[:4] for end, header in repair.read_frame_headers(wal).items()}
    [outdated] = [end for end in numbers if content[end - 4_000 : end] == b"a" * 4_000]
    for end, number in numbers.items():
        content[end - 1] ^= end > outdated and number == numbers[outdated]
    wal.write_bytes(content)
    if is_init:  # A boot script that repeats its fleet code is the first to open the database after a crash.
        own_device._enrol(Home(file.parent), own_device.parser().parse_args(["init"]), f"{FLEET_CODE_PREFIX}code")
    found = opened(file.parent)._store.query("SELECT payload FROM events WHERE NOT is_filler")
    assert (found, repair.list_losses(file)) == ((sent, []) if is_in_file else ([], [1]))


def test_an_outdated_snapshot_causes_no_report_of_a_loss(home: Path, device: Device):
    """A power cut can undo the last writes of the snapshot. Regression: all rejected events counted as lost."""
    device.send_all([UNKNOWN])
    device.sync()
    outdated = (home / "device.db-copy").read_bytes()
    send(device, 1)
    file = crash(home)
    Path(f"{file}-copy").write_bytes(outdated)
    erase_page(file, b"SQLite format")
    rebuild(file)
    assert repair.list_losses(file) == []


@pytest.mark.parametrize("is_wal_damaged", [False, True])
def test_a_retry_after_a_rename_is_not_undone(plane: Plane, home: Path, opened: Opened, *, is_wal_damaged: bool):
    """Regression: the rejected copy won, because the sequences had started again under the new name."""
    with Device(home) as device:
        send(device, 1, 2, 3, 4)
        device.send_all([UNKNOWN])
        device.sync()
    plane.enrol(home, "renamed")
    with Device(home) as device:
        send(device, 5)
        device.outbox.retry(5)
        file = crash(home)
    if is_wal_damaged:
        damage_first_frame(file)
    rebuild(file)
    [stream] = opened(file.parent).outbox.streams()
    assert (stream.pending, stream.rejected, repair.list_losses(file)) == (2, 0, [])


@pytest.mark.parametrize("damaged", ["identity", "wal"])
def test_an_unfinished_enrolment_brings_back_nothing_of_the_previous_tenant(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, damaged: str
):
    """Regression: the new device skipped a command, because it had the record of the previous device's command."""
    plane.deliver("sensor")
    with Device(home) as device:
        device.receive(lambda _: None)
    opened(home)  # An open connection keeps the WAL.
    monkeypatch.setattr(Store, "finish_enrolment", lambda _: None)
    plane.with_tenant().enrol(home, "sensor")
    file = crash(home)
    if damaged == "identity":
        erase_page(file, plane.url.encode())
    else:
        damage_first_frame(file)
    rebuild(file)
    select = "SELECT (SELECT count(*) FROM received), (SELECT count(*) FROM events)"
    assert opened(file.parent)._store.query(select) == [(0, 0)]
