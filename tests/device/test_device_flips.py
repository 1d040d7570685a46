"""No damage to `device.db` or its WAL stops a device, repeats an event, or loses one without notice."""

import secrets
import shutil
import sqlite3
from contextlib import closing, suppress
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from plane import Opened, Plane, beat, send

from postseal.device import Device, Event
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.storage import repair
from postseal.device.storage.database import create
from postseal.device.storage.home import Home
from postseal.device.storage.repair import FRAME_HEADER, PAGE, WAL_HEADER
from postseal.errors import DeviceError, EventConflict, KeyUnusable, OutboxFull, Reason, Refused, Repaired

FRAME = FRAME_HEADER + PAGE
Rows = dict[str | bytes, dict[str, Any]]  # Events by idempotency key, and the records of commands by fingerprint.


def flip(home: Path, offset: int, bit: int) -> None:
    content = bytearray((home / "device.db").read_bytes())
    content[offset] ^= 1 << bit
    (home / "device.db").write_bytes(content)


def require_working(plane: Plane, device: Device, number: int, *, may_lose: bool = False) -> None:
    device.status()
    send(device, number, idempotency_key=str(number))
    report, status = device.sync(retry_for_s=30), device.status()
    assert (report.pending, report.blocked) == (0, {})
    assert plane.cursor("sensor") == (status.streams[0].next - 1,) * 2
    assert status.rejected == len(device.outbox.entries("rejected"))
    notices = {"database_repaired", "events_rejected", *["events_lost"] * may_lose}
    assert {condition.code for condition in status.conditions} <= notices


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


def read_index(home: Path, name: str) -> tuple[int, bytes]:
    """Return the offset and the content of a small index or table."""
    with closing(sqlite3.connect(home / "device.db")) as database:
        [[page]] = database.execute("SELECT rootpage FROM sqlite_master WHERE name = ?", [name])
    return (page - 1) * PAGE, (home / "device.db").read_bytes()[(page - 1) * PAGE : page * PAGE]


def write_at(home: Path, offset: int, content: bytes) -> None:
    with (home / "device.db").open("r+b") as file:
        file.seek(offset)
        file.write(content)


@pytest.mark.parametrize("index", ["events_in_order", "events_pending", "events_by_key"])
def test_a_lost_write_to_an_index_loses_no_event(plane: Plane, home: Path, opened: Opened, index: str):
    """Regression: heartbeats filled the gaps in the index, and the repair kept them instead of the events."""
    with Device(home) as device:
        send(device, 1, 2)
    stale = read_index(home, index)
    with Device(home) as device:
        send(device, 3, 4, 5)
    write_at(home, *stale)
    assert opened(home).sync().filled == 0  # `status` would find the damage first.
    assert plane.numbers("sensor") == [1, 2, 3, 4, 5]


@pytest.mark.parametrize(("index", "state"), [("events_pending", "pending"), ("events_acknowledged", "acknowledged")])
def test_an_event_that_the_service_lacks_is_sent_although_its_index_has_lost_it(
    plane: Plane, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch, index: str, state: str
):
    """Regression: the gap stayed open for good. The later events fill a batch, which hides the wrong count."""
    monkeypatch.setattr("postseal.device.sending.batches.BATCH_EVENTS", 2)
    stale = read_index(home, index)
    with Device(home) as device:
        send(device, 1)
        device._store.write("UPDATE events SET state = ?", state)  # If acknowledged, a restore has lost the event.
    write_at(home, *stale)
    send(device := opened(home), 2, 3, 4)
    with monkeypatch.context() as patch:  # As if the window stayed full: the last batch would reveal the damage.
        patch.setattr(device.outbox, "settle", Mock(side_effect=KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            device.sync()
    assert plane.numbers("sensor")[0] == 1


def test_a_flip_in_the_index_of_idempotency_keys_drops_no_new_event(home: Path, opened: Opened):
    with Device(home) as device:
        device.send("heartbeat", data := beat(1), idempotency_key="key8")
    offset, content = read_index(home, "events_by_key")
    write_at(home, offset, content.replace(b"key8", b"key9"))
    assert not opened(home).send("heartbeat", data, idempotency_key="key9").again


def test_a_flip_in_the_index_of_acknowledged_events_deletes_no_pending_event(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1, 2)
        device.sync()
        send(device, 3)
    offset, content = read_index(home, "events_acknowledged")
    write_at(home, offset, content.replace(b"apollo\x02\x02", b"apollo\x02\x03"))  # The sequence, then the id.
    with pytest.raises(Repaired):
        (device := opened(home)).outbox.drop_acknowledged()
    require_working(plane, device, 4)
    assert plane.numbers("sensor") == [1, 2, 3, 4]


@pytest.mark.parametrize("is_damaged", [True, False])
def test_a_full_database_on_an_empty_disk_is_checked_for_damage(home: Path, opened: Opened, is_damaged: bool):
    """Regression: a garbled page number is beyond SQLite's limit, so each send reported a full disk."""
    stale = read_index(home, "events_by_key")
    with Device(home) as device:
        send(device, 1)
    if is_damaged:
        write_at(home, *stale)
    device = opened(home)
    device._store.query("PRAGMA max_page_count = 1")  # The limit becomes the current size.
    with suppress(OutboxFull):
        device.send_all([Event("heartbeat", beat(number)) for number in range(2, 1_000)])
    assert (home / "damaged-1").exists() == is_damaged
    assert device.outbox.streams()[0].pending == (999 if is_damaged else 1)


@pytest.mark.parametrize("change", ["rotation", "enrolment"])
def test_a_lost_write_of_the_identity_brings_back_no_old_key(plane: Plane, home: Path, opened: Opened, change: str):
    """Regression: the old page had a valid checksum, so the device signed with the key that it had replaced."""
    with Device(home) as device:
        send(device, 1)
        old = read_identity(device._store).keyid
    stale = read_index(home, "device")
    if change == "rotation":
        with Device(home) as device:
            device.rotate_key()
    else:
        plane.enrol(home, "sensor", adds_key=True)
    plane.revoke_key(old)
    write_at(home, *stale)
    require_working(plane, device := opened(home), 2)
    assert read_identity(device._store).earlier_keyids == [old]
    assert plane.numbers("sensor") == [1, 2]


@pytest.mark.parametrize("damaged", [b":900}", b":1.0}"])
def test_a_flip_in_an_acknowledged_event_makes_its_repeat_no_conflict(home: Path, opened: Opened, damaged: bytes):
    with Device(home) as device:
        first = device.send("heartbeat", beat(100), idempotency_key="key")
        device.sync()
    write_at(home, (home / "device.db").read_bytes().index(b":100}"), damaged)
    repeat = (device := opened(home)).send("heartbeat", beat(100), idempotency_key="key")
    assert (repeat.again, repeat.sequence, repeat.event_id) == (True, first.sequence, first.event_id)
    with pytest.raises(EventConflict):
        device.send("heartbeat", beat(200), idempotency_key="key")


def test_a_repeat_of_a_damaged_pending_event_does_not_succeed(home: Path, opened: Opened):
    """The stored event will be rejected, so the application must keep its copy."""
    with Device(home) as device:
        device.send("heartbeat", beat(100), idempotency_key="key")
    write_at(home, (home / "device.db").read_bytes().index(b":100}"), b":900}")
    device = opened(home)
    with pytest.raises(EventConflict, match="damaged: sync, drop it"):
        device.send("heartbeat", beat(100), idempotency_key="key")
    device.sync()
    device.outbox.drop(device.outbox.entries("rejected")[0].number)
    device.send("heartbeat", beat(100), idempotency_key="key")
    assert device.sync().acknowledged == 1


def test_an_event_with_a_flipped_filler_flag_blocks_no_project(plane: Plane, device: Device):
    """Regression: the refusal of a filler means that the service accepts no event."""
    device.send("acme.unknown", {})
    device._store.write("UPDATE events SET is_filler = 1")
    require_working(plane, device, 1)
    assert [entry.reason for entry in device.outbox.entries("rejected")] == ["kind_unknown"]


def test_an_enrolment_deletes_no_event_with_a_flipped_filler_flag(plane: Plane, home: Path, opened: Opened):
    with Device(home) as device:
        send(device, 1)
        device._store.write("UPDATE events SET is_filler = 1")
    other = plane.with_tenant()
    with pytest.raises(DeviceError, match="may not go to another tenant"):
        enrol(Home(home), url=other.url, tenant=other.tenant, device="new", code=other.invite("new"), skip_sync=True)
    enrol(Home(home), url=plane.url, tenant=plane.tenant, device="new", code=plane.invite("new"), skip_sync=True)
    opened(home).sync()
    assert plane.numbers("new") == [1]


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
            # An earlier flip can cause a repair, which cannot save an event that this flip has damaged.
            require_working(plane, device, number + 2, may_lose=True)
            if device.status().conditions != before:  # The device has reported a repair or a rejection.
                excused |= {number, number + 1}
    plane.deliver("sensor")
    with Device(home) as device:
        assert device.receive(lambda _: None).handled == 1
    arrived = sorted(filter(None, plane.numbers("sensor")))
    assert arrived == [number for number in range(1, 31) if number in arrived or number not in excused]


def change_outbox(device: Device, rng: Random) -> None:
    """Make one random change. The verdicts are made up, so the service takes no part."""
    outbox, store, [stream] = device.outbox, device._store, device.outbox.streams()
    size = rng.choice([5, 500, 500, 1_500, 4_500])  # Equal texts would give two events an equal overflow page.
    event, *_ = events = [Event("acme.text", {"text": secrets.token_hex(size)}) for _ in range(12)]
    first = outbox.load(list(outbox.pending_sizes(stream.project, rng.randint(1, 12))))
    rejected = [entry.number for entry in outbox.entries("rejected") if rng.random() < 0.5]
    match rng.choice(["send", "send", "settle", "settle", "retry", "drop", "result", "prune", "shrink", "checkpoint"]):
        case "send":
            outbox.add(events[: rng.randint(1, 12)])
        case "settle":
            refusals = rng.choices([None, Refused(Reason.KIND_UNKNOWN)], [2, 1], k=len(first))
            fillers = {number for [number] in store.query("SELECT id FROM events WHERE is_filler")}
            outbox.settle([(e, None if e.number in fillers else r) for e, r in zip(first, refusals, strict=True)], 0)
            [[lowest]] = store.query("SELECT min(sequence) FROM events WHERE state = 'pending'")
            outbox.update_cursors(stream.project, (lowest or stream.next) - 1, stream.next - 1, unblock=False)
        case "retry" | "drop" as name:
            for number in rejected:
                getattr(outbox, name)(number)
        case "result":
            insert = "INSERT INTO received (project, sequence, event_identity, fingerprint) VALUES (?1, 1, ?2, ?2)"
            result = Event(event.kind, event.data, project=stream.project)
            rows = [(stream.project, rng.randbytes(300)) for _ in range(4)]
            outbox.write_result(result, lambda w: (w.add_result(result), w.database.executemany(insert, rows)))
        case "prune":
            store.write("DELETE FROM events WHERE state = 'acknowledged'", durable=False)
        case "shrink":
            store.shrink(has_floor=False)
        case _:
            with store._connected() as connection:
                store._checkpoint(connection, "PASSIVE")


def read_rows(file: Path) -> Rows:
    """Return the rows that SQLite can read one by one."""
    rows = Rows()
    with closing(sqlite3.connect(file)) as database:
        database.row_factory = sqlite3.Row
        for table, key in (("events", "idempotency_key"), ("received", "fingerprint")):
            select = f"SELECT * FROM {table}"  # noqa: S608 - constants
            try:
                found = database.execute(select).fetchall()
            except sqlite3.DatabaseError:
                found = list[Any]()
                for number in range(1, 250):  # A campaign stores fewer rows.
                    with suppress(sqlite3.DatabaseError):
                        found += database.execute(f"{select} WHERE id = ?", [number])
            rows |= {row[key]: dict(row) | {"id": 0} for row in found}
    return rows


def damage_files(file: Path, newest: bytes, rng: Random) -> list[bytes]:
    """Damage a database and its WAL. Return the `newest` pages that are left with the WAL, and in the file alone.

    A repair reads all pages of a row in one of these two ways. It loses a long row, and reports the loss, if an
    outdated frame hides one of the row's pages and the file lacks another.
    """
    content, log = bytearray(file.read_bytes()), bytearray(before := (wal := Path(f"{file}-wal")).read_bytes())
    frames = [at for at in range(WAL_HEADER, len(log) - FRAME + 1, FRAME) if log[at + 8 : at + 16] == log[16:24]]
    numbers = {at: int.from_bytes(log[at : at + 4]) for at in frames}
    last = {number: at for at, number in numbers.items()}
    for at in rng.choices([*last.values(), frames[-1], 0], k=rng.randint(1, 3)):
        size = rng.choice([1, 1, 1, PAGE, 4 * PAGE])
        start = at + rng.choice([rng.randrange(FRAME_HEADER), rng.randrange(FRAME)]) if size == 1 else at // PAGE * PAGE
        fill = rng.choice([0, 1]) * (size > 1)
        log[start : start + size] = bytes(each ^ 1 if size == 1 else fill for each in log[start : start + size])
    for at in frames:  # No checksum can reveal a second, separate fault in the frame after a damaged one.
        previous = slice(max(0, at - FRAME), at)
        if log[previous] != before[previous] and log[at + 8 : at + 16] == before[16:24]:
            log[at : at + FRAME] = before[at : at + FRAME]
    if rng.random() < 0.2:
        del log[rng.choice(frames) + rng.choice([0, 100]) :]
    if rng.random() < 0.3:
        content[(at := rng.randrange(len(content) // PAGE) * PAGE) : at + PAGE] = bytes(PAGE)
    file.write_bytes(content)
    wal.write_bytes(log)
    intact = {at for at in frames if log[at : at + FRAME] == before[at : at + FRAME]}
    # Without a commit, a frame may belong to a send that failed. Without the header, only a checksum proves the salt.
    end = max((at for at in intact if any(log[at + 4 : at + 8])), default=0)
    end *= log[:WAL_HEADER] == before[:WAL_HEADER] or any(at - FRAME in intact for at in intact)
    logged = {numbers[at]: log[at + FRAME_HEADER : at + FRAME] for at in sorted(intact) if at <= end}
    with_wal, without_wal = bytearray(newest), bytearray(newest)
    for at in range(2 * PAGE, len(newest), PAGE):
        page, in_file = newest[at : at + PAGE], content[at : at + PAGE]
        for view, left in ((with_wal, logged.get(at // PAGE + 1, in_file)), (without_wal, in_file)):
            # SQLite needs the schema and the inner pages (type 5) to find a row.
            if left != page and page[0] != 5 and b"CREATE " not in page:
                view[at : at + PAGE] = b"\xff" * PAGE
    return [bytes(with_wal), bytes(without_wal)]


def crash_and_repair(home: Path, folder: Path, rng: Random) -> None:
    """Check repairs of several crashes against the rows that SQLite reads from the undamaged files."""
    shutil.copytree(home, running := folder / "running")
    file, truth, history = folder / "crashed" / "device.db", folder / "truth" / "device.db", set[bytes]()
    with Device(running) as device:
        device.send("acme.text", {})
        for step in range(1, 61):
            earlier = (running / file.name).read_bytes()
            change_outbox(device, rng)
            history |= {payload for [payload] in device._store.query("SELECT payload FROM events")}
            if step % 3:
                continue
            for copy in (file, truth):
                shutil.rmtree(copy.parent, ignore_errors=True)
                shutil.copytree(running, copy.parent, ignore=shutil.ignore_patterns("reserve", "*-shm"))
            if rng.random() < 0.3 and (content := file.read_bytes()) != earlier:  # The crash interrupts a checkpoint.
                done = rng.randrange(len(content) // PAGE) * PAGE
                file.write_bytes(content[:done] + earlier[done:])
            expected = read_rows(truth)  # Closing the connection moves the WAL into the file.
            undamaged = set[str | bytes]()
            for view in damage_files(file, truth.read_bytes(), rng):
                truth.write_bytes(view)
                undamaged |= {key for key, row in read_rows(truth).items() if row == expected.get(key)}
            repair.rebuild(file, create, keeps_acknowledged=True)
            found, lost = read_rows(file), 0
            for key, row in expected.items():
                # The service answers a repeat of an acknowledged event as a duplicate.
                repeat = row | {"state": "pending", "ended_ms": None} if row.get("state") == "acknowledged" else row
                assert found.get(key) in (row, repeat) or key not in undamaged, f"step {step}"
                is_waiting = row.get("state") in ("pending", "rejected") and not row["is_filler"]
                lost += is_waiting and found.get(key, {}).get("payload") != row["payload"]
            assert sum(repair.list_losses(file)) >= lost, f"step {step}"
            # An outdated copy keeps its bytes, so the service recognises it.
            assert all(row["payload"] in history for row in found.values() if "payload" in row), f"step {step}"
            with closing(sqlite3.connect(file)) as database:
                assert database.execute("SELECT next FROM streams").fetchone() == (device.outbox.streams()[0].next,)


@pytest.mark.parametrize(
    "case",
    [
        0,
        12,
        26,
        29,
        pytest.param("267683735 85", id="lost drop"),
        pytest.param("2827574926 59", id="lost drop and rejection"),
        pytest.param("2192446126 85", id="salts of the header and the first frame damaged"),
    ],
)
def test_a_repair_keeps_every_row_whose_newest_copy_is_intact(home: Path, tmp_path: Path, case: int | str):
    crash_and_repair(home, tmp_path, Random(case))


@pytest.mark.soak
@pytest.mark.parametrize("case", range(100))
def test_a_repair_survives_random_damage_after_random_changes(home: Path, tmp_path: Path, seed: int, case: int):
    crash_and_repair(home, tmp_path, Random(f"{seed} {case}"))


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
