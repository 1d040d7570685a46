"""Repair of a damaged SQLite database: every readable row is copied into a new database.

1. Move the damaged files into the folder `damaged`. If blocks are unreadable, wait for the fault to end.
2. Apply the write-ahead log (WAL) in memory. SQLite would ignore all frames after a damaged one.
3. Read each leaf page on its own, so that a damaged page costs only its own rows. Then read the other versions of
   the pages, because a WAL can lose its last frames without a trace. Those versions also hold deleted rows.
4. Put the new database in place, and rename the folder to `damaged-1`, `damaged-2` and so on.

If the disk has no room for all rows, the acknowledged events are left out. The table `omitted` lists their sequences.
The next repair resumes an interrupted one. The tables `device` and `streams` also have a snapshot in a separate file,
so the device keeps its identity and never assigns a sequence twice. Format: https://www.sqlite.org/fileformat2.html

An enrolment removes the previous identity from all three files. If one file still has it, the higher generation wins.
"""

import errno
import math
import os
import shutil
import sqlite3
import struct
import time
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from itertools import chain, takewhile
from pathlib import Path
from typing import Any, Final

import msgspec

from postseal.device.storage.conditions import Condition
from postseal.device.storage.files import (
    BLOCK,
    DISK_ADVICE,
    MAX_BAD_BLOCKS,
    POSTPONE_S,
    end_wait,
    file_error,
    measure_wait_s,
    read_at,
    read_file,
)
from postseal.errors import HomeUnusable
from postseal.private_files import exists, make_private_folder, open_private, replace_private, sync_folder
from postseal.wire.envelope import KEYID

SIDECARS: Final = ("-wal", "-shm", "-journal")  # Leftovers would corrupt a new database of the same name.
NO_CHECKSUM: Final = -0x5EA1_5EA1  # Stored by a repair. It is not 0, because a damaged record often reads as 0.
PAGE: Final = 4096
DEVICE_PAGE: Final = 3  # The root of the first table in the schema.
WRITE_VERSION: Final = 18  # An offset in the header.
WAL_HEADER: Final = 32
FRAME_HEADER: Final = 24
FRAME: Final = FRAME_HEADER + PAGE
TABLE_LEAF: Final = 0x0D
MAX_LOCAL: Final = PAGE - 35  # A longer record continues on overflow pages,
MIN_LOCAL: Final = (PAGE - 12) * 32 // 255 - 23  # and keeps at least this many bytes in the leaf.
INTEGER_BYTES: Final = {1: 1, 2: 2, 3: 3, 4: 4, 5: 6, 6: 8}  # By serial type.
CONSTANTS: Final = {0: None, 8: 0, 9: 1}  # By serial type.
FIRST_BLOB: Final = 12  # Serial type of an empty blob. 13 is an empty text, 14 a blob of one byte, and so on.
MAX_LEAD: Final = 1_000  # Sequences that a stream may have assigned without any other trace.
READ_RETRY_S: Final = 5.0  # A repair retries unreadable blocks for this long, and then gives up their rows.
COLUMN_TYPES: Final = {"integer": int, "text": str, "blob": bytes}
EVENTS_LOST: Final = (
    "{}: events missing from both the service and this device: {}. They are lost. Heartbeats fill the gaps"
)

Row = dict[str, Any]
Snapshot = dict[str, list[Row]]  # The tables `device` and `streams`.


class _Report(msgspec.Struct, frozen=True):
    saved: int | None  # None if the report's own file is damaged.
    lost: int | None  # An upper bound for the missing pending and rejected events. None means unknown.
    project: str = ""  # Set if the report is from `record_gaps`, and not from a repair.
    gaps: list[tuple[int, int]] = []  # The lost sequences, as inclusive ranges.
    producer: str = ""  # "tenant/device", if known. Sequences start again under a new name.

    def may_concern(self, tenant: str) -> bool:
        """Whether the lost events may be this tenant's. A home can move to another tenant."""
        return self.producer.rpartition("/")[0] in ("", tenant)


class _Frame(msgspec.Struct, frozen=True):
    number: int  # The page's number.
    page_count: int  # The database's size if the frame ends a commit, or else 0.
    salt: bytes  # Separates current frames from stale ones that may follow.
    page: memoryview
    is_valid: bool  # Whether the checksum matches. It continues the previous checksum, and does not cover the salt.


class _Log(msgspec.Struct, frozen=True):
    frames: list[tuple[int, bytes]]  # The numbers and contents of the intact committed pages, oldest first.
    page_count: float  # The database's last size, or infinity if it is in doubt.
    has_gap: bool
    is_header_intact: bool


class _Stream(msgspec.Struct, frozen=True):
    wants_events: bool  # Other versions of the pages may have events that the stream has lost.
    wants_rejected: bool  # The same for rejected events, which a user may have dropped instead.
    contiguous: int  # The service has acknowledged all sequences up to this one.


class _Pages:
    """Reads a file for a repair. A missing file is empty. Page numbers start at 1."""

    def __init__(self, file: Path) -> None:
        self._file = (file if exists(file) else Path(os.devnull)).open("rb")
        self.unreadable = set(self.list_numbers())  # The pages that no call of `retry` could read.

    def close(self) -> None:
        self._file.close()

    def list_numbers(self) -> range:
        """Return the numbers of the pages in the file."""
        return range(1, math.ceil(os.fstat(self._file.fileno()).st_size / PAGE) + 1)

    def retry(self) -> int:
        """Try the unreadable pages once, and return how many remain."""
        self.unreadable = {number for number in self.unreadable if not self._read_once(number)}
        return len(self.unreadable)

    def read(self, number: int) -> bytes:
        """Return a page, or nothing if it is missing or `unreadable`. Raises OSError if a new read fault lasts."""
        until_s = time.monotonic() + READ_RETRY_S
        while not (page := self._read_once(number)) and number not in self.unreadable and number in self.list_numbers():
            if time.monotonic() >= until_s:
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            time.sleep(READ_RETRY_S / 20)
        return page

    def read_all(self) -> bytes:
        """Return the content, with zeros for unreadable pages."""
        content = b"".join(self.read(number).ljust(PAGE, b"\0") for number in self.list_numbers())
        return content[: os.fstat(self._file.fileno()).st_size]

    def _read_once(self, number: int) -> bytes:
        return read_at(self._file.fileno(), (number - 1) * PAGE, PAGE)


def _read_reports(file: Path) -> dict[Path, _Report]:
    reports = dict[Path, _Report]()
    with suppress(OSError):
        for folder in sorted(file.parent.glob("damaged-*"), key=lambda folder: (len(folder.name), folder.name)):
            with suppress(OSError):
                reports[folder] = _read_report(folder)
    return reports


def _read_report(folder: Path) -> _Report:
    with suppress(ValueError):
        return msgspec.json.decode(read_file(folder / "report.json")[0], type=_Report)
    return _Report(saved=None, lost=None)


def past_repairs(file: Path) -> Iterator[Condition]:
    """Yield a condition for each repair of the database or of a stream whose folder still exists."""
    for folder, report in _read_reports(file).items():
        with suppress(OSError):
            yield _describe(folder, report)


def list_losses(file: Path, tenant: str | None = None) -> list[int | None]:
    """Return an upper bound for each of `past_repairs` that may have lost events. None means an unknown number.

    With `tenant`, leave out the losses of other tenants.
    """
    reports = _read_reports(file).values()
    return [each.lost for each in reports if each.lost != 0 and (tenant is None or each.may_concern(tenant))]


def record_gaps(file: Path, project: str, producer: str, gaps: Iterable[tuple[int, int]]) -> None:
    """Add sequences that were lost in a restore to `past_repairs`. The caller holds `syncing`.

    Each sequence counts once, so the call can be repeated after a crash.
    """
    folder = file.with_name(f"damaged-stream-{project}")
    earlier = _read_reports(file).get(folder, _Report(0, 0))
    if not earlier.may_concern(producer.partition("/")[0]):
        earlier = _Report(0, 0)
    known = earlier.gaps if earlier.producer == producer else []
    merged, end = list[tuple[int, int]](), 0
    for first, last in sorted([*known, *gaps]):
        if last > end:
            merged.append((max(first, end + 1), last))
            end = last
    before, after = (sum(last - first + 1 for first, last in ranges) for ranges in (known, merged))
    lost = None if earlier.lost is None else earlier.lost + after - before
    with suppress(OSError):  # A fault of the disk must not stop the upload.
        make_private_folder(folder)
        replace_private(folder / "report.json", msgspec.json.encode(_Report(0, lost, project, merged, producer)))


def _describe(folder: Path, report: _Report) -> Condition:
    if report.project or report.saved is None:
        unknown = f"events may be lost. Their number is unknown, because {folder / 'report.json'} was damaged"
        text = unknown if report.lost is None else EVENTS_LOST.format(report.project, report.lost)
        advice = (
            "If the application still has the events, send them again with the same idempotency keys."
            f" Delete {folder} to end this message and the service's alert `events_lost`."
        )
        return Condition("outbox", "events_lost", text, advice)
    lost = "an unknown number" if report.lost is None else f"up to {report.lost}"
    result = f"{report.saved} waiting events were saved, {lost} may be lost"
    text = f"the device's database was damaged and is repaired: {result}. A command can run again if its record is lost"
    advice = f"The damaged files are in {folder}: delete this folder when you no longer need it."
    if not any(folder.glob("*.db")):
        advice = f"The damaged files were deleted, because the disk was full. Delete {folder} to end this message."
    if report.lost is None:  # The snapshot is lost, and only an enrolment tells a device its projects.
        advice += " If the status lacks a project, enrol again with a code from `postseal device invite --add-key`."
    if report.lost != 0:
        advice += " The service's alert `events_lost` lasts while the folder exists."
    return Condition("database", "database_repaired", text, advice)


def delete_damaged(file: Path) -> None:
    """Free the space that the damaged files of past repairs take. Their reports stay."""
    with suppress(OSError):
        for damaged in file.parent.glob(f"damaged-*/{file.name}*"):
            damaged.unlink()


def delete_unfinished(file: Path) -> None:
    """Delete the new database of a repair that failed or was interrupted. Raises OSError."""
    for path in file.parent.iterdir():  # `glob` would hide an I/O error.
        if path.name.startswith(f"{file.name}.repaired"):
            path.unlink()


def can_repair(file: Path) -> bool:
    """Whether anything is left of the database."""
    names = (file.name, f"{file.name}-copy", f"{file.name}-wal", f"damaged/{file.name}")
    return any(exists(file.parent / name) for name in names)


def has_unknown_write_version(file: Path) -> bool:
    """Whether the header makes SQLite treat the file as read-only. This releases the process's locks on the file."""
    with suppress(OSError), file.open("rb") as opened:
        opened.seek(WRITE_VERSION)
        return opened.read(1) > b"\x02"
    return False


def select_all(database: sqlite3.Connection, table: str) -> list[Row]:
    """Return all rows of a small table, by column name."""
    rows = database.execute(f"SELECT * FROM {table}")  # noqa: S608 - callers pass constants
    names = [column[0] for column in rows.description]
    return [dict(zip(names, row, strict=True)) for row in rows]


def _open_snapshot(copy: Path) -> int:
    """Open the snapshot for writing. Replace a file without write permission, which would otherwise stay outdated."""
    with suppress(PermissionError):
        return open_private(copy)
    copy.unlink(missing_ok=True)  # If the folder is not writable, the next `open_private` reports that.
    sync_folder(copy.parent)
    return open_private(copy)


def write_snapshot(copy: Path, snapshot: Snapshot, *, durable: bool) -> None:
    """Save a snapshot in the file `copy`. Without `durable`, a power cut may bring back an earlier snapshot."""
    content = msgspec.msgpack.encode(snapshot)
    with os.fdopen(_open_snapshot(copy), "wb", buffering=0) as output:
        # To change a part of a block, the system must read the block first. A bad sector would prevent every write.
        padding = bytes(-(8 + len(content)) % BLOCK)
        old_bytes = os.fstat(output.fileno()).st_size
        new_bytes = output.write(struct.pack("<II", len(content), zlib.crc32(content)) + content + padding)
        if durable or new_bytes > old_bytes:
            os.fsync(output.fileno())  # Without a readable snapshot, a commit that a power cut tore counts as damage.


def discard_snapshot(file: Path) -> None:
    """Empty the snapshot durably. Raises HomeUnusable."""
    try:
        with os.fdopen(_open_snapshot(Path(f"{file}-copy")), "wb") as copy:
            copy.truncate(0)
            os.fsync(copy.fileno())
    except OSError as error:
        raise file_error(file, "written", error) from None


def read_snapshot(file: Path) -> Snapshot | None:
    """Return the snapshot, or None if it is missing or damaged."""
    with suppress(OSError):
        return _decode_snapshot(read_file(Path(f"{file}-copy"))[0])
    return None


def _decode_snapshot(raw: bytes) -> Snapshot | None:
    with suppress(struct.error, msgspec.DecodeError):
        size, checksum = struct.unpack_from("<II", raw)
        if zlib.crc32(content := raw[8 : 8 + size]) == checksum:
            return msgspec.msgpack.decode(content, type=Snapshot)
    return None


def is_next_plausible(database: sqlite3.Connection, saved: Row) -> bool:
    """Compare a stream with its snapshot and its events. One flipped bit could open a gap of millions of sequences."""
    # The events are read only if necessary, because their index may be damaged.
    select = """
        SELECT 1 FROM streams
        WHERE project = :project AND CASE WHEN next - :lead > max(:next, highest, overtaken_below) THEN next - :lead > (
            SELECT coalesce(max(sequence), 0) FROM events WHERE project = :project AND state <> 'rejected') END"""
    return database.execute(select, saved | {"lead": MAX_LEAD}).fetchone() is None


def checksum_event(payload: bytes, signature: bytes) -> int:
    """Return a CRC-32 that fits SQLite's four-byte integers. It shows damage without the key, which may be lost."""
    return zlib.crc32(signature, zlib.crc32(payload)) - (1 << 31)


def rebuild(file: Path, create: Callable[[Path], None], *, keeps_acknowledged: bool) -> Condition:
    """Replace the damaged database. The caller holds the write lock. Raises OSError, HomeUnusable, sqlite3.Error."""
    folder, rebuilt = file.with_name("damaged"), Path(f"{file}.repaired")
    damaged = folder / file.name
    if not (exists(damaged) and exists(file)):  # Otherwise only the folder's rename is left to do.
        _move_aside(file, damaged)
        with ExitStack() as stack:
            paths = (damaged, Path(f"{damaged}-wal"), Path(f"{file}-copy"))
            pages, wal, snapshot_file = (stack.enter_context(closing(_Pages(path))) for path in paths)
            _wait_until_readable(file, folder, [pages, wal, snapshot_file])
            log = _read_log(wal.read_all(), len(pages.list_numbers()))
            snapshot = _decode_snapshot(snapshot_file.read_all()) or {}
            delete_unfinished(file)
            create(rebuilt)
            database = stack.enter_context(closing(sqlite3.connect(rebuilt, isolation_level=None)))
            # A WAL would need the space twice, and on a full disk its rows would not reach the renamed file.
            database.executescript("""
                PRAGMA journal_mode = MEMORY;
                PRAGMA secure_delete = ON;
                PRAGMA temp_store = MEMORY;
                CREATE TEMP TABLE omitted (project, sequence, PRIMARY KEY (project, sequence)) WITHOUT ROWID;
                BEGIN""")
            copier = _Copier(database, pages, log, keeps_acknowledged=keeps_acknowledged)
            copier.copy_current_pages()
            snapshot = _drop_older_identity(database, snapshot)
            is_in_doubt = log.has_gap or _is_behind(database, snapshot)  # Whether the WAL lacks committed changes.
            copier.copy_other_versions(snapshot, is_in_doubt=is_in_doubt)
            _apply_snapshot(database, snapshot)
            report = _reconcile(database, has_snapshot=bool(snapshot), is_in_doubt=is_in_doubt)
            database.execute("COMMIT")
            database.execute("PRAGMA main.journal_mode = WAL")
        replace_private(folder / "report.json", msgspec.json.encode(report))
        rebuilt.replace(file)
        sync_folder(file.parent)
    return finish(file)


def finish(file: Path) -> Condition:
    """Rename the folder of a repair whose new database is in place. The caller holds the write lock. Raises OSError."""
    number = 1
    while exists(final := file.with_name(f"damaged-{number}")):
        number += 1
    file.with_name("damaged").rename(final)
    sync_folder(file.parent)
    return _describe(final, _read_report(final))


def replace(file: Path, copy: Path) -> None:
    """Replace the database and its WAL with a synced copy. A repair follows an interruption. Raises OSError."""
    folder = file.with_name("damaged")
    _move_aside(file, folder / file.name)
    copy.replace(file)
    sync_folder(file.parent)
    shutil.rmtree(folder)


def _move_aside(file: Path, damaged: Path) -> None:
    make_private_folder(damaged.parent)
    if exists(file):
        file.rename(damaged)
    elif not exists(damaged):
        os.close(open_private(damaged))
    for suffix in SIDECARS:
        with suppress(FileNotFoundError):
            Path(f"{file}{suffix}").replace(f"{damaged}{suffix}")
    sync_folder(file.parent)


def _wait_until_readable(file: Path, folder: Path, files: list[_Pages]) -> None:
    """Give a read fault time to end, because heartbeats replace unreadable events for good. Raises HomeUnusable."""
    *_, snapshot = files
    until_s, count_before = time.monotonic() + READ_RETRY_S, math.inf
    while count := sum(each.retry() for each in files):
        waited_s = measure_wait_s(folder)
        if count < count_before:
            count_before = count
            continue
        # Without both copies of the identity, the repair drops all events.
        may_lose_many = count > MAX_BAD_BLOCKS or 0 < len(snapshot.unreadable) < count
        if may_lose_many and READ_RETRY_S <= waited_s < POSTPONE_S:
            minutes = POSTPONE_S / 60
            advice = f"If the fault lasts for {minutes:g} minutes of uptime, the device goes on without their events."
            raise HomeUnusable(f"{count} blocks of {file} cannot be read", f"{DISK_ADVICE[errno.EIO]} {advice}")
        if waited_s >= READ_RETRY_S and time.monotonic() >= until_s:  # Each call retries before it gives up.
            return
        time.sleep(READ_RETRY_S / 20)
    end_wait(folder)  # If this repair fails, the next fault gets a wait of its own.


def has_gap(wal: Path) -> bool:
    """Whether a committed frame is damaged. Raises OSError."""
    return _read_log(read_file(wal)[0], 0).has_gap


def hides_commits(wal: Path) -> bool:
    """Whether SQLite would ignore commits that a repair can read. Raises OSError."""
    log = _read_log(read_file(wal)[0], 0)
    return log.has_gap or (bool(log.frames) and not log.is_header_intact)


def read_frame_headers(wal: Path) -> dict[int, bytes]:
    """Return the header of each frame, by the offset at which the frame ends. Raises OSError."""
    with wal.open("rb") as opened:
        starts = range(WAL_HEADER, wal.stat().st_size, FRAME)
        return {start + FRAME: read_at(opened.fileno(), start, FRAME_HEADER) for start in starts}


def _read_log(wal: bytes, file_pages: int) -> _Log:
    """Return the committed content of a WAL. `file_pages` is the number of pages in the database file."""
    # Try both byte orders, because one flipped bit would change the order that the header states.
    order = next((each for each in "<>" if _checksum(bytes(8), wal[:24].ljust(24), each) == wal[24:32]), None)
    header_salt = wal[16:24]
    is_header_intact = order is not None and any(header_salt)  # A header of zeros matches its checksum too.
    frames = list(_parse_frames(wal, order or "="))  # SQLite writes the machine's own order.
    salt = header_salt if is_header_intact else _vote_on_salt(frames, header_salt)
    commits = [index for index, frame in enumerate(frames) if frame.page_count and frame.salt == salt]
    committed = frames[: commits[-1] + 1] if commits else []
    last_page = max((frames[index].page_count for index in commits), default=0)
    intact, follows_damage = list[tuple[int, bytes]](), not is_header_intact
    for frame in committed:
        # Damage can also invalidate the checksum of the next frame. That frame needs only a plausible page number.
        is_trusted = frame.is_valid or (follows_damage and frame.number <= file_pages + len(frames))
        if is_intact := is_trusted and frame.salt == salt and 0 < frame.number <= last_page:
            intact.append((frame.number, bytes(frame.page)))
        follows_damage = not is_intact
    is_partial = 0 < len(intact) < len(committed)
    page_count = committed[-1].page_count if intact and not is_partial else math.inf
    return _Log(intact, page_count, has_gap=is_partial, is_header_intact=is_header_intact)


def _parse_frames(wal: bytes, order: str) -> Iterator[_Frame]:
    previous = wal[24:32]  # The header's checksum.
    for start in range(WAL_HEADER, len(wal) - FRAME + 1, FRAME):
        number, page_count, salt, checksum = struct.unpack_from(">II8s8s", wal, start)
        page = memoryview(wal)[start + FRAME_HEADER : start + FRAME]
        is_valid = number > 0 and _checksum(previous, wal[start : start + 8] + page, order) == checksum
        yield _Frame(number, page_count, salt, page, is_valid)
        previous = checksum


def _vote_on_salt(frames: list[_Frame], header_salt: bytes) -> bytes | None:
    """Return the most common salt in the first run of valid frames. Frames with linked checksums share their salt."""
    for first, frame in enumerate(frames):
        if frame.is_valid:
            votes = [each.salt for each in takewhile(lambda each: each.is_valid, frames[first:])]
            votes.append(frames[first - 1].salt if first else header_salt)  # The run is linked to this checksum too.
            totals = Counter(each.salt for each in frames)  # These only break a tie: stale frames may be the majority.
            return max(votes, key=lambda salt: (votes.count(salt), totals[salt]))
    return None


def _checksum(previous: bytes, content: bytes, order: str) -> bytes:
    first, second = struct.unpack(">II", previous)
    for even, odd in struct.iter_unpack(f"{order}II", content):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return struct.pack(">II", first, second)


class _Copier:
    """Copies rows from the damaged files into the new database."""

    def __init__(self, database: sqlite3.Connection, pages: _Pages, log: _Log, *, keeps_acknowledged: bool) -> None:
        self._database, self._pages, self._log = database, pages, log
        self._keeps_acknowledged = keeps_acknowledged
        names = ("device", "streams", "events", "received")
        self._tables = {name: database.execute(f"PRAGMA table_info({name})").fetchall() for name in names}
        self._last_frames = dict(log.frames)
        self._unread = {DEVICE_PAGE, *self._last_frames}  # The pages of the file that may have further rows.

    def copy_current_pages(self) -> None:
        """Copy each page from its last intact frame in the WAL, or else from the file."""
        read, conflicting = self._read_current, list[Row]()
        numbers = {*self._pages.list_numbers(), *self._last_frames}
        # Without the order by id, the new database's pages would be half empty.
        for number in sorted(numbers, key=lambda number: (_read_first_id(read(number)), number)):
            page = read(number)
            rows = list(self._read_rows(page, read)) if number <= self._log.page_count else []
            if len(rows) < len(_find_cells(page)):
                self._unread.add(number)
            for table, row in rows:
                if table != "events":
                    _insert(self._database, table, row, "IGNORE")
                elif not self._add_event(row):
                    conflicting.append(row)
        for event in conflicting:  # These come last, because a new id must not displace another event.
            _replace_outdated(self._database, event)

    def copy_other_versions(self, snapshot: Snapshot, *, is_in_doubt: bool) -> None:
        """Add events and records of commands from the other versions of the pages. Omit those of another identity."""
        devices = [*snapshot.get("device", []), *select_all(self._database, "device")]  # The first one is current.
        keyids = {keyid for row in devices[:1] for keyid in (row["keyid"], *(row["keyid_before"] or "").split())}
        # A record of a command does not name its identity. An unreadable file may be as old as the first identity.
        file_generation = next((row["generation"] for table, row in self._read_file() if table == "device"), 1)
        has_one_identity = all(row["generation"] == file_generation for row in devices)
        file_streams = [row for table, row in self._read_file() if table == "streams"]
        streams = _summarise_streams(self._database, snapshot, file_streams, is_in_doubt=is_in_doubt)
        in_wal = chain.from_iterable(self._read_rows(page, self._read_current) for _, page in self._log.frames[::-1])
        # The file comes first. After a checkpoint, it is newer than a WAL that has lost its last frames.
        for table, row in chain(self._read_file(), in_wal if is_in_doubt else ()):
            if table == "received" and has_one_identity:
                _insert(self._database, table, row, "IGNORE")
            elif table == "events" and row["keyid"] in keyids:  # Each enrolment has a new key.
                is_wanted = not _was_deleted(self._database, row, streams.get(row["project"]))
                if is_wanted and not self._add_event(row):
                    _replace_outdated(self._database, row)

    def _read_current(self, number: int) -> bytes:
        return self._last_frames.get(number) or self._pages.read(number)

    def _read_file(self) -> Iterator[tuple[str, Row]]:
        for number in sorted(self._unread):
            yield from self._read_rows(self._pages.read(number), self._pages.read)

    def _read_rows(self, page: bytes, read: Callable[[int], bytes]) -> Iterator[tuple[str, Row]]:
        """Yield the intact rows of a page, and their tables. `read` returns an overflow page."""
        for offset in _find_cells(page):  # A free page has none, because `secure_delete` empties it.
            try:
                rowid, values = _read_cell(page, offset, read)
            except LookupError, ValueError, struct.error:  # The cell is damaged.
                continue
            for table, columns in self._tables.items():
                if (row := _match_row(columns, rowid, values)) and (table != "events" or self._is_intact(row)):
                    yield table, row

    def _is_intact(self, event: Row) -> bool:
        """Whether the payload agrees with the event's columns. A long payload must also match its checksum."""
        try:
            payload = msgspec.json.decode(raw := event["payload"], type=Row)
            signed = (payload["route"]["project"], payload["sequence"], payload["idempotencyKey"])
        except ValueError, LookupError, TypeError:
            return False
        # An acknowledged repeat has a negated sequence. See `EventWriter.settle`.
        sequence = abs(event["sequence"]) if event["state"] == "acknowledged" else event["sequence"]
        if signed != (event["project"], sequence, event["idempotency_key"]) or {"data", "eventId"} - payload.keys():
            return False
        # Only the checksum shows that a page in the middle of a payload belongs to another event.
        return len(raw) <= PAGE or checksum_event(raw, event["signature"]) == event["checksum"]

    def _add_event(self, event: Row) -> bool:
        """Return False if the id is invalid, or if another row has the same id, sequence or idempotency key."""
        if event["state"] == "acknowledged" and not self._keeps_acknowledged:
            self._database.execute("INSERT OR IGNORE INTO omitted VALUES (:project, :sequence)", event)
            return True
        return event["id"] > 0 and _insert(self._database, "events", event, "IGNORE")  # Listings start at id 1.


def _is_behind(database: sqlite3.Connection, snapshot: Snapshot) -> bool:
    """Whether a stream lacks changes that the snapshot has. Then the WAL has lost its last frames."""
    select = "SELECT 1 FROM streams WHERE project = :project AND (next, rejected) < (:next, :rejected)"
    return any(database.execute(select, saved).fetchone() for saved in snapshot.get("streams", []))


def _summarise_streams(
    database: sqlite3.Connection, snapshot: Snapshot, file_streams: list[Row], *, is_in_doubt: bool
) -> dict[str, _Stream]:
    """Decide by project which events to take from the other versions of the pages."""
    versions = (select_all(database, "streams"), snapshot.get("streams", []), file_streams)
    copied_rows, saved_rows, file_rows = ({row["project"]: row for row in rows} for rows in versions)
    streams = dict[str, _Stream]()
    for project, saved in (copied_rows | saved_rows).items():  # A missing version is replaced by another one.
        copied = copied_rows.get(project, saved)
        in_file = file_rows.get(project, copied)
        # If the WAL has lost only a drop, the file agrees with the snapshot.
        has_same_rejected = in_file["rejected"] in (copied["rejected"], saved["rejected"])
        is_file_current = in_file["next"] > copied["next"] or (in_file["next"] == copied["next"] and has_same_rejected)
        streams[project] = _Stream(
            # A user can drop every event of a project that the device has left.
            wants_events=saved["open"] and (is_in_doubt or is_file_current),
            # The number of copied events proves nothing, because the WAL can lose a drop and a rejection unnoticed.
            # In doubt, restoring a dropped event is better than losing a rejected one.
            wants_rejected=max(saved["rejected"], copied["rejected"]) > 0,
            contiguous=max(saved["contiguous"], copied["contiguous"]),
        )
    return streams


def _was_deleted(database: sqlite3.Connection, event: Row, stream: _Stream | None) -> bool:
    """Whether an event from another version of a page seems to have been settled or dropped since."""
    if stream is None:
        return False
    if not stream.wants_events:
        return True
    if event["state"] == "rejected":  # If the event has another copy, `_replace_outdated` chooses between them.
        copy = "SELECT 1 FROM events WHERE project = :project AND idempotency_key = :idempotency_key"
        return not stream.wants_rejected and database.execute(copy, event).fetchone() is None
    omitted = database.execute("SELECT 1 FROM omitted WHERE project = :project AND sequence = :sequence", event)
    return event["state"] == "pending" and (event["sequence"] <= stream.contiguous or omitted.fetchone() is not None)


def _replace_outdated(database: sqlite3.Connection, event: Row) -> None:
    """Store an event unless a conflicting row is at least as new.

    A retry raises the sequence. A rejected event or a repeat (negative sequence) leaves its sequence to a filler.
    """
    same_event = """
        idempotency_key = :idempotency_key
        AND (abs(sequence), state = 'rejected' OR sequence < 0)
            < (abs(:sequence), :state = 'rejected' OR :sequence < 0)"""
    same_sequence = "sequence = :sequence AND state <> 'rejected' AND :is_filler AND NOT is_filler"
    for condition in (same_event, same_sequence):
        database.execute(f"DELETE FROM events WHERE project = :project AND {condition}", event)  # noqa: S608 - constants
    if event["id"] < 1 or not _insert(database, "events", event, "IGNORE"):
        _insert(database, "events", event | {"id": None}, "IGNORE")  # Two events can have the same id.


def _apply_snapshot(database: sqlite3.Connection, snapshot: Snapshot) -> None:
    """Replace the copied identity and streams with the snapshot's. Higher counters stay if they are plausible."""
    streams = {row["project"]: row for row in select_all(database, "streams")}
    for table, rows in snapshot.items():
        for row in rows:
            if table == "streams" and (stored := streams.get(row["project"])) and is_next_plausible(database, row):
                row.update({name: max(row[name], stored[name]) for name in ("next", "rejected")})
            _insert(database, table, row, "REPLACE")
    if snapshot:  # An unknown name is damaged. `_reconcile` adds the project again if it has events.
        unknown = streams.keys() - {row["project"] for row in snapshot["streams"]}
        database.executemany("DELETE FROM streams WHERE project = ?", [[project] for project in unknown])
    database.execute("UPDATE device SET checksum = ?", [NO_CHECKSUM])


def _drop_older_identity(database: sqlite3.Connection, snapshot: Snapshot) -> Snapshot:
    """If the copied rows and the snapshot describe two devices, drop the older one. Return the snapshot to use.

    A snapshot that has missed a key rotation takes the keys from the copied row.
    """
    for stored, saved in zip(select_all(database, "device"), snapshot.get("device", []), strict=False):
        is_rotated = saved["keyid"] in (stored["keyid_before"] or "") and KEYID.fullmatch(stored["keyid"])
        if is_rotated and stored["generation"] == saved["generation"]:
            saved.update({name: stored[name] for name in ("keyid", "keyid_before", "rotating")})
        # Each enrolment has a new key. With the same key, the generation is only damaged.
        if stored["keyid"] == saved["keyid"] or stored["generation"] == saved["generation"]:
            break
        if stored["generation"] > saved["generation"]:
            return {}
        for table in ("streams", "received", "omitted"):
            database.execute(f"DELETE FROM {table}")  # noqa: S608 - constants
        keyids = f"{saved['keyid']} {saved['keyid_before']}"  # Two services may use the same names.
        database.execute("DELETE FROM events WHERE NOT instr(?, keyid)", [keyids])
    return snapshot


def _match_row(columns: list[Any], rowid: int, values: list[Any]) -> Row | None:
    """Return the record as a row, or None unless the number and the types of its values match the columns."""
    if len(values) != len(columns):
        return None
    row: Row = {}
    for (_, name, declared, is_required, _, is_key), value in zip(columns, values, strict=True):
        expected = COLUMN_TYPES[declared.lower()]
        is_rowid = is_key and expected is int  # SQLite stores NULL for this column.
        is_allowed = (is_rowid or not is_required) if value is None else (isinstance(value, expected) and not is_rowid)
        if not is_allowed:
            return None
        row[name] = rowid if is_rowid else value
    return row


def _insert(database: sqlite3.Connection, table: str, row: Row, on_conflict: str) -> bool:
    columns, placeholders = ", ".join(row), ", ".join("?" * len(row))
    statement = f"INSERT OR {on_conflict} INTO {table} ({columns}) VALUES ({placeholders})"  # noqa: S608 - our schema
    with suppress(sqlite3.IntegrityError, OverflowError):  # The row is damaged.
        return database.execute(statement, list(row.values())).rowcount > 0
    return False


def _read_route(payload: bytes, member: str) -> str:
    return str(msgspec.json.decode(payload, type=Row)["route"].get(member))


def _reconcile(database: sqlite3.Connection, *, has_snapshot: bool, is_in_doubt: bool) -> _Report:
    """Make the events consistent with the identity and the streams, and count the missing events.

    Without the snapshot, a stream's counters may be missing or as old as the events that remain.
    """
    if database.execute("SELECT 1 FROM device").fetchone() is None:
        # The tenant of these events is unknown, and they must not reach another one.
        for table in ("events", "streams", "received"):
            database.execute(f"DELETE FROM {table}")  # noqa: S608 - constants
        return _Report(saved=0, lost=None)
    # Fillers have the sequences of rejected events, so only this counter shows that a rejected event is missing.
    [rejected_before] = database.execute("SELECT total(rejected) FROM streams").fetchone()
    database.create_function("route", 2, _read_route)
    # A rename moves only the pending events, so a rejected event may still have the previous name.
    database.execute("""
        DELETE FROM events WHERE route(payload, 'tenant') <> (SELECT tenant FROM device)
            OR (route(payload, 'producer') <> (SELECT device FROM device) AND state <> 'rejected')""")
    # The service checks the signature, so a wrong guess only rejects the event.
    for [keyid] in database.execute("SELECT DISTINCT keyid FROM events").fetchall():
        if not KEYID.fullmatch(keyid):
            database.execute("UPDATE events SET keyid = (SELECT keyid FROM device) WHERE keyid = ?", [keyid])
    database.execute("""
        INSERT OR IGNORE INTO streams (project) SELECT project FROM events UNION SELECT project FROM omitted""")
    # After a restore of the home, pending events can be at or below the service's cursor. Only the counter shows them.
    [lost_below_cursor] = database.execute("""
        SELECT total(max(0, pending - max(0, next - 1 - contiguous) - (
            SELECT count(*) FROM events e WHERE e.project = s.project AND state = 'pending' AND sequence <= contiguous
        ))) FROM streams s""").fetchone()
    database.execute("""
        UPDATE streams SET
            next = max(next,
                1 + coalesce((SELECT max(sequence) FROM events e WHERE e.project = streams.project
                    AND (state <> 'rejected' OR route(payload, 'producer') = (SELECT device FROM device))), 0),
                1 + coalesce((SELECT max(sequence) FROM omitted o WHERE o.project = streams.project), 0)),
            pending = (SELECT count(*) FROM events e WHERE e.project = streams.project AND state = 'pending'),
            rejected = (SELECT count(*) FROM events e WHERE e.project = streams.project AND state = 'rejected')""")
    # If the snapshot is stale too, the service may already have a sequence. Allow its event to be renumbered.
    database.execute("UPDATE streams SET overtaken_below = next")
    [saved] = database.execute("SELECT count(*) FROM events WHERE state <> 'acknowledged' AND NOT is_filler").fetchone()
    [lost_pending, rejected] = database.execute("""
        SELECT total(max(0, next - 1 - contiguous - (
            SELECT count(*) FROM (
                SELECT project, sequence FROM events WHERE state <> 'rejected' UNION SELECT * FROM omitted
            ) e WHERE e.project = s.project AND sequence > contiguous
        ))), total(rejected) FROM streams s""").fetchone()
    # If the WAL lacks changes, a dropped event may have come back, and would hide the loss of a rejected one.
    lost_rejected = max(0, rejected_before if is_in_doubt else rejected_before - rejected)
    [producer] = database.execute("SELECT tenant || '/' || device FROM device").fetchone()
    lost = int(lost_pending + lost_below_cursor + lost_rejected)
    return _Report(saved, lost if has_snapshot else None, producer=producer)


def _read_first_id(page: bytes) -> int:
    with suppress(LookupError, ValueError):  # The page has no rows, or is damaged.
        _, offset = _read_varint(page, _find_cells(page)[0])
        return _read_varint(page, offset)[0]
    return 0


def _find_cells(page: bytes) -> tuple[int, ...]:
    """Return the offsets of a table leaf's rows. Other pages have none, including the first, which has the schema."""
    if len(page) < PAGE or page[0] != TABLE_LEAF:
        return ()
    [count] = struct.unpack_from(">H", page, 3)
    return struct.unpack_from(f">{min(count, (PAGE - 8) // 2)}H", page, 8)


def measure_local(size: int) -> int:
    """Return how many bytes of a record are in its leaf. Overflow pages have the rest."""
    local = size if size <= MAX_LOCAL else MIN_LOCAL + (size - MIN_LOCAL) % (PAGE - 4)
    return local if local <= MAX_LOCAL else MIN_LOCAL


def _read_cell(page: bytes, offset: int, read: Callable[[int], bytes]) -> tuple[int, list[Any]]:
    size, offset = _read_varint(page, offset)
    rowid, offset = _read_varint(page, offset)
    local = measure_local(size)
    record = bytearray(page[offset : offset + local])
    if local < size:
        [next_page] = struct.unpack_from(">I", page, offset + local)
        while next_page and len(record) < size:
            overflow = read(next_page)
            [next_page] = struct.unpack_from(">I", overflow)
            record += overflow[4 : 4 + size - len(record)]
    if len(record) != size:
        raise ValueError("truncated record")
    return rowid, list(_decode_record(bytes(record)))


def _decode_record(record: bytes) -> Iterator[Any]:
    header_end, type_offset = _read_varint(record, 0)
    value_offset = header_end
    while type_offset < header_end:
        serial_type, type_offset = _read_varint(record, type_offset)
        size = INTEGER_BYTES.get(serial_type, 0) if serial_type < FIRST_BLOB else (serial_type - FIRST_BLOB) // 2
        value = record[value_offset : value_offset + size]
        if len(value) != size:
            raise ValueError("truncated value")
        value_offset += size
        if serial_type >= FIRST_BLOB:
            yield value.decode() if serial_type % 2 else value
        else:
            yield int.from_bytes(value, signed=True) if size else CONSTANTS[serial_type]


def _read_varint(content: bytes, start: int) -> tuple[int, int]:
    value = 0
    for offset in range(start, start + 8):
        value = value << 7 | content[offset] & 0x7F
        if not content[offset] & 0x80:
            return value, offset + 1
    return value << 8 | content[start + 8], start + 9
