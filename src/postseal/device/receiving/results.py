"""Storing the results of commands. Unlike a send, a result cannot be repeated, so it must survive a full disk.

One transaction marks a command as handled and puts its result into the outbox. If that fails, the result waits in a
file that was allocated in advance and is overwritten in place. If that fails too, the result waits in memory.

Each line of the file has a checksum. Each result has a second line without its value, the substitute, which records
that the command has run. If the first line is damaged or does not fit, the command does not run again, and its sender
gets `result_lost`. A value that does not fit stays in memory, and replaces its substitute while the process lives.

Results fill the start of the file. Substitutes follow in slots of a fixed size, so that values cannot take their room
and one bad block does not destroy both lines. A handler starts only if a slot is free for it.

A read fault counts as damage only after a wait. Until then, no handler starts and the file is not overwritten.
"""

import math
import os
import re
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final

import msgspec

from postseal.device.identity import Identity
from postseal.device.logs import log
from postseal.device.receiving.commands import Command
from postseal.device.sending.events import Event, EventWriter, decode_payload
from postseal.device.sending.outbox import Outbox
from postseal.device.storage.files import MAX_BAD_BLOCKS, POSTPONE_S, end_wait, measure_wait_s, read_file
from postseal.device.storage.home import Home
from postseal.device.storage.locks import HomeReplaced
from postseal.device.storage.store import Store, retry_repaired
from postseal.errors import DeviceError, EventInvalid, HomeUnusable, OutboxFull
from postseal.private_files import open_private, rewrite_in_place
from postseal.wire.payload import MAX_VALUE_BYTES, RESULT_KEY_PREFIX

RESULTS_BYTES: Final = 256 << 10  # About 15 of the largest results, or 500 small ones.
SLOT_BYTES: Final = 640  # A substitute with the longest names, and its line breaks.
SPARE_SLOTS: Final = 250  # The file also has one slot per project, because all their handlers may run at once.
RESERVED_VALUES: Final = 4  # Reserving room for every handler's value would let a few that hang stop all others.
DEDUPLICATION_WINDOW: Final = 100_000  # Events, about 15 MB. Only a restored service resends older ones.
DAMAGE_SHOWN_S: Final = 86_400
BAD_BLOCK_WAIT_S: Final = 60.0  # For up to MAX_BAD_BLOCKS. A larger read fault gets POSTPONE_S.
WAITING: Final = "results of commands wait outside the outbox"


class ResultsUnreadable(HomeUnusable):
    """A read fault may hide the results of handled commands, and may still end."""


class Result(msgspec.Struct, frozen=True):
    """A handled command, and the event that answers it."""

    sequence: int
    event_identity: bytes
    fingerprint: bytes
    event: Event
    tenant: str = ""  # Set by `Results.store`. The file may outlive a change of tenant.
    is_substitute: bool = False  # It replaces a result that is damaged or dropped.
    is_dropped: bool = False  # The full result did not fit into the file.

    @property
    def is_rejected(self) -> bool:
        """Whether the handler refused the command."""
        return self.event.data["status"] == "rejected"

    @property
    def lost_event(self) -> Event:
        """The event that tells the sender only the status, with the code `result_lost`."""
        data = {name: value for name, value in self.event.data.items() if name in ("command", "status")}
        return replace(self.event, data=data | {"code": "result_lost"})

    def make_substitute(self, *, is_dropped: bool) -> Result:
        """Return the record that the command has run, without the value."""
        return msgspec.structs.replace(self, event=self.lost_event, is_substitute=True, is_dropped=is_dropped)


def _encode(result: Result) -> bytes:
    line = msgspec.json.encode(result)
    return b"%08x%b" % (zlib.crc32(line), line)


def _merge(results: list[Result]) -> list[Result]:
    """Return one result per command. A substitute counts only if its result is missing."""
    merged = dict[bytes, Result]()
    for result in results:
        if not result.is_substitute or result.event_identity not in merged:
            merged[result.event_identity] = result
    return list(merged.values())


def _list_slots(size: int) -> range:
    return range(RESULTS_BYTES, size - SLOT_BYTES + 1, SLOT_BYTES)


def _read(home: Home) -> tuple[bytes, bool]:
    """Return the file's content, and whether it may be overwritten. Raises ResultsUnreadable."""
    try:
        content, bad_blocks = read_file(home.results)
    except OSError as error:
        content, bad_blocks = b"", 0 if isinstance(error, FileNotFoundError) else math.inf
    if not bad_blocks:
        end_wait(home.results)
        return content, True
    with suppress(OSError):
        waited_s = measure_wait_s(home.results)
        if bad_blocks > MAX_BAD_BLOCKS:
            if waited_s >= POSTPONE_S:
                return content, False  # A fault of the whole disk may still end.
        # If a larger fault has ended during the read, a second read differs.
        elif waited_s >= BAD_BLOCK_WAIT_S and read_file(home.results) == (content, bad_blocks):
            return content, True
    problem = f"{home.results} cannot be read, so a command could run twice"
    raise ResultsUnreadable(problem, "Check its owner, and this disk: see `dmesg`. To go on, delete the file.")


def _find_lines(content: bytes) -> list[tuple[bytes, int]]:
    """Return each line and its offset. Matching the runs of line breaks is far faster than searching past them."""
    matches = re.finditer(rb"\n*(.*)", content.replace(b"\0", b"\n"))
    return [(found[1], found.start(1)) for found in matches if found[1]]


def _decode(content: bytes) -> tuple[list[Result], bool]:
    """Return the results in the file's content, and whether a line is damaged."""
    results, is_damaged = list[Result](), b"\0" in content
    for checksum, line in ((each[:8], each[8:]) for each, _ in _find_lines(content) if each[8:]):
        if checksum == b"%08x" % zlib.crc32(line):
            results.append(msgspec.json.decode(line, type=Result))
        else:
            is_damaged = True
    return _merge(results), is_damaged


def _arrange(before: bytes, results: list[Result]) -> bytearray | None:
    """Return the file's next content, of the same size, or None if a substitute has no slot.

    A line that stays keeps its place and its bytes, so that a power cut during the write cannot damage it.
    Two line breaks separate the lines, so that a damaged one cannot join two lines.
    """
    content = bytearray(b"\n" * len(before))
    places = dict(_find_lines(before))

    def put(result: Result, place: int | None = None) -> bool:
        """Write the line at `place`, or else where it was before. Return whether it has a place."""
        line = _encode(result)
        if (place := places.get(line) if place is None else place) is not None:
            content[place : place + len(line)] = line
        return place is not None

    kept = [
        (result, result.is_substitute or put(result), put(result.make_substitute(is_dropped=False)))
        for result in results
        if not put(result.make_substitute(is_dropped=True))
    ]
    slots = (at for at in _list_slots(len(content)) if content.startswith(b"\n" * SLOT_BYTES, at))
    end = len(content[:RESULTS_BYTES].rstrip())
    for result, is_placed, has_slot in kept:
        found = 0
        if not is_placed:
            gap = b"\n" * (len(_encode(result)) + 4)
            found = content.find(gap, end, RESULTS_BYTES)  # Results keep their order if possible.
            found = content.find(gap, 0, RESULTS_BYTES) if found < 0 else found
            if found >= 0:
                put(result, found + 2)
        if not has_slot:
            if (slot := next(slots, None)) is None:
                return None
            put(result.make_substitute(is_dropped=found < 0), slot)
    return content


def write_waiting(home: Home, results: list[Result], projects: int = 0) -> bool:
    """Replace the waiting results. Return whether at least the substitute of each is on disk."""
    if home.is_absent():
        return False
    with suppress(OSError), os.fdopen(open_private(home.results), "r+b") as file:
        missing = RESULTS_BYTES + (SPARE_SLOTS + projects) * SLOT_BYTES - os.lseek(file.fileno(), 0, os.SEEK_END)
        with suppress(OSError):  # On a full disk, the results use the space that the file already has.
            os.write(file.fileno(), b"\n" * missing)
        (before, bad_blocks), status = read_file(home.results), os.fstat(file.fileno())
        if (content := _arrange(before, results)) is None:
            return False
        os.lseek(file.fileno(), 0, os.SEEK_SET)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        if bad_blocks:  # The blocks may stay unreadable, and the wait of `_read` must not start again.
            os.utime(home.results, (status.st_atime, status.st_mtime))
        return True
    return False


def _insert(result: Result, writer: EventWriter) -> None:
    """Store the result, or `result_lost` if it is invalid. The command counts as handled even if both are invalid."""
    for event in (result.event, result.lost_event):
        try:
            writer.add_result(event)
            break
        except EventInvalid as error:
            log.warning("a result of command %s is dropped: %s", event.data["command"], error)
    insert = """
        INSERT OR IGNORE INTO received (project, sequence, event_identity, fingerprint, is_rejected)
        VALUES (?, ?, ?, ?, ?)"""
    row = [result.event.project, result.sequence, result.event_identity, result.fingerprint, result.is_rejected]
    if writer.database.execute(insert, row).rowcount:
        return
    select = """
        SELECT id, lower(hex(event_identity)) FROM received
        WHERE fingerprint = ?4 AND sequence < ?2 AND event_identity <> ?3"""
    for number, earlier in writer.database.execute(select, row[:4]).fetchall():
        if writer.drop_replaced_result(RESULT_KEY_PREFIX + earlier, result.event):
            update = "UPDATE received SET sequence = ?, event_identity = ? WHERE id = ?"
            writer.database.execute(update, [result.sequence, result.event_identity, number])


def find_stored_result(store: Store, command: Command, fingerprint: bytes) -> Mapping[str, Any] | None:
    """Return the result if the command was handled before, even under another event identity."""
    query = retry_repaired(store.query)
    select = "SELECT lower(hex(event_identity)), is_rejected FROM received WHERE fingerprint = ?"
    original, status = command.event_identity, dict[str, str]()  # A repair can lose the row and keep the result.
    if rows := query(select, fingerprint):  # SQLite's `hex` also accepts a value whose type is damaged.
        original, status = rows[0][0], {"status": "rejected" if rows[0][1] else "succeeded"}
    select = "SELECT payload FROM events WHERE project = ? AND idempotency_key = ?"
    if rows := query(select, command.project, RESULT_KEY_PREFIX + original):
        with suppress(ValueError, KeyError, TypeError):  # The payload may be damaged.
            if (data := decode_payload(rows[0][0])["data"])["kind"] == "command-result":
                return data | status
    return status | {"code": "result_lost"} if status else None


def prune_received(store: Store) -> None:
    """Forget the handled commands that are older than the latest DEDUPLICATION_WINDOW."""
    with suppress(OutboxFull, HomeUnusable):
        delete = "DELETE FROM received WHERE id <= (SELECT max(id) FROM received) - ?"
        retry_repaired(store.write)(delete, DEDUPLICATION_WINDOW, durable=False)


class Results:
    """The results of one device. `on_stored` is called when a result enters the outbox."""

    def __init__(self, home: Home, outbox: Outbox, on_stored: Callable[[], None]) -> None:
        self._home, self._outbox, self._on_stored = home, outbox, on_stored
        self._in_memory: list[Result] = []  # The file lacks these results, but may have their substitutes.
        self._projects = 0
        self._owner: Identity | None = None  # The device that handled the commands of `_in_memory`.

    @property
    def is_any_in_memory(self) -> bool:
        """Whether a result would be lost if the process ended now."""
        return bool(self._in_memory)

    def waiting(self) -> list[Result]:
        """Return the results that are not in the outbox yet, oldest first. Raises ResultsUnreadable."""
        return _merge(_decode(_read(self._home)[0])[0] + self._in_memory)

    def may_have_waiting(self) -> bool:
        """Whether `store` may have work to do."""
        with suppress(ResultsUnreadable):
            return bool(self.waiting())
        return bool(self._in_memory)

    def has_room(self, count: int) -> bool:
        """Whether `count` handlers may run. Each needs a slot. Once results are waiting, large values must fit too.

        Raises ResultsUnreadable.
        """
        content, is_readable = _read(self._home)
        if self._in_memory or not is_readable:
            return not self._in_memory
        waiting, _ = _decode(content)
        if len(waiting) + count > len(_list_slots(len(content))):
            return False
        return not waiting or b"\n" * (min(count, RESERVED_VALUES) * 2 * MAX_VALUE_BYTES) in content[:RESULTS_BYTES]

    def is_writable(self) -> bool:
        """Whether the file can be overwritten. On a full disk, a copy-on-write file system refuses that."""
        with suppress(OSError):
            rewrite_in_place(self._home.results)
            return self.count_slots() > 0 and not self._in_memory
        return False

    def resume(self, identity: Identity) -> None:
        """Store the waiting results. Call this first after taking the `receiving` lock: the device may have changed."""
        if self._in_memory and not (self._owner and self._owner.is_same_device(identity)):
            log.warning("%d results are dropped, because this home is now another device", len(self._in_memory))
            self._in_memory = []
        self._owner, self._projects = identity, len(self._outbox.streams())
        self.store()

    def store(self, *new: Result, skips_outbox: bool = False) -> bool:
        """Put the waiting and the new results into the outbox if possible. Return whether the disk records them all.

        With `skips_outbox`, the results go into the file, which needs no lock of the outbox.
        """
        content, is_readable = b"", False
        with suppress(ResultsUnreadable):  # The new results must not wait for the file.
            content, is_readable = _read(self._home)
        on_disk, is_damaged = _decode(content)
        waiting = _merge(on_disk + self._in_memory)
        tenant = self._owner.tenant if self._owner else ""
        results = [result for result in waiting if result.tenant == tenant]
        if len(results) < len(waiting):
            log.warning("%d results are dropped, because they belong to another tenant", len(waiting) - len(results))
        is_damaged = self._report_damage(results, is_damaged=is_damaged)
        known = {result.event_identity for result in results}
        results += [msgspec.structs.replace(each, tenant=tenant) for each in new if each.event_identity not in known]
        left, is_recorded = results.copy(), True
        try:
            for result in () if skips_outbox else results:
                self._outbox.write_result(result.event, partial(_insert, result))
                del left[0]
                self._on_stored()
        except HomeReplaced:
            is_readable = False  # The file belongs to the new device. `resume` drops the results from memory.
        except Exception as error:  # noqa: BLE001 - one result must not stop the device from sending
            if not isinstance(error, DeviceError):
                log.exception(WAITING)
            self._home.conditions.report_error("results", error, WAITING)
        finally:  # The handlers have run, so even an interrupt must not lose their results.
            if left != waiting or is_damaged or self._in_memory or self.count_slots() < SPARE_SLOTS + self._projects:
                self._in_memory = left
                if is_recorded := is_readable and write_waiting(self._home, left, self._projects):
                    whole = set[bytes]()
                    with suppress(ResultsUnreadable):
                        written, _ = _decode(_read(self._home)[0])
                        whole = {each.event_identity for each in written if not each.is_substitute}
                    self._in_memory = [
                        each for each in left if not (each.is_substitute or each.event_identity in whole)
                    ]
        if not left:
            self._home.conditions.clear("results")
        return is_recorded or not left

    def _report_damage(self, results: list[Result], *, is_damaged: bool) -> bool:
        """Report damage until the substitutes leave the file, because a full disk cannot store a condition."""
        lost = ", ".join(each.event.data["command"] for each in results if each.is_substitute and not each.is_dropped)
        if is_damaged := bool(lost) or is_damaged:
            effect = f"the results of these commands are lost: {lost}" if lost else "results of commands may be lost"
            advice = "A command that is not named here may run again. Check this disk for faults: see `dmesg`."
            text = f"{self._home.results} was damaged, and {effect}"
            self._home.conditions.report("damaged results", "result_damaged", text, advice)
        self._home.conditions.expire("damaged results", DAMAGE_SHOWN_S)
        return is_damaged

    def count_slots(self) -> int:
        """Return how many commands the file can record."""
        with suppress(OSError):
            return len(_list_slots(self._home.results.stat().st_size))
        return 0
