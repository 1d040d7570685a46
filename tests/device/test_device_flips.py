"""No flipped bit in `device.db` stops a device, repeats an event, or loses one without notice."""

import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest
from plane import Opened, Plane, beat, send

from postseal.device import Device, Event
from postseal.device.repair import PAGE
from postseal.errors import KeyUnusable, Repaired


def flip(home: Path, offset: int, bit: int) -> None:
    content = bytearray((home / "device.db").read_bytes())
    content[offset] ^= 1 << bit
    (home / "device.db").write_bytes(content)


def require_working(plane: Plane, device: Device, number: int) -> None:
    device.status()
    send(device, number, idempotency_key=str(number))
    report, status = device.sync(retry_for_s=30), device.status()
    assert (report.pending, report.blocked) == (0, {})
    assert plane.cursor("sensor") == (status.streams[0].next - 1,) * 2
    assert status.rejected == len(device.outbox.entries("rejected"))
    assert {condition.code for condition in status.conditions} <= {"database_repaired", "events_rejected"}


@pytest.mark.parametrize(
    ("offset", "bit"),
    [
        pytest.param(18, 4, id="write version"),
        pytest.param(63, 4, id="user version"),
        pytest.param(2 * PAGE + 8, 1, id="pointer to the identity"),
        pytest.param(9 * PAGE - 12, 0, id="index of pending events"),
    ],
)
def test_a_flip_outside_the_events_loses_nothing(plane: Plane, home: Path, opened: Opened, offset: int, bit: int):
    with Device(home) as device:
        send(device, 1, 2)
    flip(home, offset, bit)
    require_working(plane, opened(home), 3)
    assert plane.numbers("sensor") == [1, 2, 3]


def test_an_event_that_gets_a_used_number_from_a_damaged_page_is_saved(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1, 2)
    with closing(sqlite3.connect(home / "device.db")) as database:
        [page] = database.execute("SELECT rootpage FROM sqlite_schema WHERE name = 'events'").fetchone()
    start = (page - 1) * PAGE
    second_cell = int.from_bytes((home / "device.db").read_bytes()[start + 10 : start + 12])
    flip(home, start + second_cell + 2, 1)  # The row id becomes 0, so SQLite assigns 1 again.
    require_working(plane, opened(home), 3)
    assert plane.numbers("sensor") == [1, 2, 3]


@pytest.mark.parametrize(("byte", "bit"), [(0, 0), (0, 1), (0, 3), (1, 0), (4, 0)])
def test_a_flip_in_the_pointer_map_loses_nothing(plane: Plane, home: Path, opened: Opened, byte: int, bit: int):
    """The second page records each page's type and parent. SQLite relies on it to move the last page."""
    with Device(home) as device:
        device.send("acme.unknown", {"text": "x" * 10_000})
        device.sync()
        device.send_all([Event("heartbeat", beat(number)) for number in range(1, 40)])
        device.outbox.drop(1)
    flip(home, PAGE + 5 * ((home / "device.db").stat().st_size // PAGE - 3) + byte, bit)
    device = opened(home)
    with pytest.raises(Repaired):
        device._store.shrink(has_floor=False)
    require_working(plane, device, 40)
    assert list(filter(None, plane.numbers("sensor"))) == list(range(1, 41))


@pytest.mark.parametrize("counter", ["next", "pending", "rejected"])
def test_a_flipped_counter_is_repaired(plane: Plane, home: Path, opened: Opened, counter: str):
    with Device(home) as device:
        send(device, 1)
    with closing(sqlite3.connect(home / "device.db")) as database, database:
        database.execute(f"UPDATE streams SET {counter} = {counter} + 1024")  # noqa: S608 - constants
    require_working(plane, opened(home), 2)
    assert plane.numbers("sensor") == [1, 2]


@pytest.mark.parametrize(
    "change",
    [
        "events SET keyid = 'é' || substr(keyid, 3) WHERE state = 'pending'",
        "events SET keyid = char(10) || substr(keyid, 2) WHERE state = 'pending'",
        "events SET project = 'apollm' WHERE state = 'rejected'",
        "events SET reason = CAST(reason AS blob), detail = CAST(detail AS blob) WHERE state = 'rejected'",
        "events SET payload = 7 WHERE state = 'rejected'",
        "streams SET blocked = x'ff'",
    ],
)
def test_a_damaged_value_stops_nothing(plane: Plane, home: Path, opened: Opened, change: str):
    with Device(home) as device:
        device.send("acme.unknown", {})
        device.sync()
        send(device, 1)
    with closing(sqlite3.connect(home / "device.db")) as database, database:
        database.execute(f"UPDATE {change}")
    device = opened(home)
    assert device.status().streams[0].blocked is None
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["kind_unknown"]
    device.outbox.retry_kind("acme.unknown")
    require_working(plane, device, 2)
    assert list(filter(None, plane.numbers("sensor"))) == [1, 2]


@pytest.mark.parametrize("change", ["id = 0", "project = 'a@ollo'"])
def test_a_damaged_rejected_event_stays_listed_and_stops_no_report(
    plane: Plane, home: Path, opened: Opened, change: str
):
    with Device(home) as device:
        device.send("acme.unknown", {})
        device.sync()
    with closing(sqlite3.connect(home / "device.db")) as database, database:
        database.execute(f"UPDATE events SET {change} WHERE state = 'rejected'")  # noqa: S608 - constants
    if change.startswith("id"):
        flip(home, 63, 4)  # This causes a repair.
    require_working(plane, opened(home), 1)


def test_a_flip_in_the_index_of_rejected_events_hides_none(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        device.send("acme.unknown", {})
        device.sync()
        [[page]] = device._store.query("SELECT rootpage FROM sqlite_master WHERE name = 'events_rejected'")
    flip(home, page * PAGE - 2, 0)  # The id 1 becomes 0.
    require_working(plane, device := opened(home), 1)
    assert len(device.outbox.entries("rejected")) == 1


@pytest.mark.soak
@pytest.mark.parametrize("case", range(60))
def test_a_device_survives_ten_random_flips(plane: Plane, home: Path, seed: int, case: int):
    """Most of the file is unused or signed, so the flips favour page headers, record headers and small integers."""
    rng, excused = Random(f"{seed} {case}"), set[int]()
    plane.deliver("sensor")
    with Device(home) as device:
        device.send("acme.unknown", {})
        device.receive(lambda _: None)
    for number in range(1, 31, 3):
        with Device(home) as device:
            send(device, number, number + 1)
            before = device.status().conditions
        content = (home / "device.db").read_bytes()
        used = [at for at, pair in enumerate(pairwise(content)) if pair != (0, 0)]
        [offset], bit = rng.choices(used, [20 if content[at] < 32 else 1 for at in used]), rng.randrange(8)
        print(f"bit {bit} of byte {offset % PAGE} in page {offset // PAGE}")
        flip(home, offset, bit)
        with Device(home) as device:
            require_working(plane, device, number + 2)
            if device.status().conditions != before:  # The device has reported a repair or a rejection.
                excused |= {number, number + 1}
    plane.deliver("sensor")
    with Device(home) as device:
        assert device.receive(lambda _: None).handled == 1
    arrived = sorted(filter(None, plane.numbers("sensor")))
    assert arrived == [number for number in range(1, 31) if number in arrived or number not in excused]


def test_a_flip_in_the_key_file_is_named_and_its_advice_ends_it(plane: Plane, home: Path, opened: Opened):
    """Regression: after the advised enrolment, the status still said that events cannot be stored."""
    content = bytearray((file := next((home / "keys").iterdir())).read_bytes())
    content[70] ^= 1
    file.write_bytes(content)
    with pytest.raises(KeyUnusable, match=r"\.pem is damaged.*device invite --add-key"):
        send(opened(home), 1)
    assert {each.code for each in Device.inspect(home).conditions} == {"key_unusable"}
    plane.enrol(home, "sensor", adds_key=True)
    assert Device.inspect(home).conditions == []
