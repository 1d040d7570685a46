"""Storing the results of commands. Unlike a send, a result cannot be repeated, so it must survive a full disk.

One transaction marks a command as handled and puts its result into the outbox. If that fails, the result waits in a
file that was allocated in advance and is overwritten in place. If that fails too, the result waits in memory.

Each line of the file has a checksum. Each result has a second line without its value, which replaces a damaged first
line. The command then does not run again, and its sender gets `result_lost`. Results fill the file from the start and
their substitutes from the end, so that one bad block does not destroy both.
"""

import logging
import os
import re
import zlib
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import msgspec

from postseal.device.events import Event
from postseal.device.home import MAX_BAD_BLOCKS, Home, measure_wait_s, read_file
from postseal.device.identity import Identity
from postseal.device.outbox import Outbox
from postseal.device.repair import POSTPONE_S
from postseal.device.store import retry_repaired
from postseal.errors import DeviceError
from postseal.private_files import open_private, rewrite_in_place
from postseal.wire.payload import MAX_VALUE_BYTES, RESULT_KEY_PREFIX

FILE_BYTES: Final = 256 << 10  # About 14 of the largest results, or 250 small ones.
DAMAGE_SHOWN_S: Final = 86_400
WAITING: Final = "results of commands wait outside the outbox"

_log = logging.getLogger("postseal.device")


class Result(msgspec.Struct, frozen=True):
    """A handled command, and the event that answers it."""

    sequence: int
    event_identity: bytes
    fingerprint: bytes
    event: Event
    tenant: str = ""  # Set by `Results.store`. The file may outlive a change of tenant.
    is_substitute: bool = False  # It replaces a damaged result.

    @property
    def is_rejected(self) -> bool:
        """Whether the handler refused the command."""
        return self.event.data["status"] == "rejected"

    @property
    def lost_event(self) -> Event:
        """The event that tells the sender only the status, with the code `result_lost`."""
        data = {name: value for name, value in self.event.data.items() if name in ("command", "status")}
        return replace(self.event, data=data | {"code": "result_lost"})


def _encode(results: list[Result]) -> dict[bytes, bool]:
    """Return the lines of the results and of their substitutes, and whether each is a substitute."""
    substitutes = [msgspec.structs.replace(result, event=result.lost_event, is_substitute=True) for result in results]
    lines = {msgspec.json.encode(result): result.is_substitute for result in results + substitutes}
    # With two line breaks, a damaged one cannot join two lines.
    return {b"%08x%b\n\n" % (zlib.crc32(line), line): is_substitute for line, is_substitute in lines.items()}


def _read(home: Home) -> tuple[bytes, bool]:
    """Return the file's content, and whether it may be overwritten. A fault of the whole disk may end."""
    try:
        content, bad_blocks = read_file(home.results)
    except OSError as error:
        return b"", isinstance(error, FileNotFoundError)
    return content, bad_blocks <= MAX_BAD_BLOCKS


def _decode(content: bytes) -> tuple[list[Result], bool]:
    """Return the results in the file's content, and whether a line is damaged."""
    results, is_damaged = dict[bytes, Result](), b"\0" in content
    for checksum, line in re.findall(rb"(.{8})(.+)", content.replace(b"\0", b"\n").strip(b"\n")):
        if checksum == b"%08x" % zlib.crc32(line):
            result = msgspec.json.decode(line, type=Result)
            if not result.is_substitute or result.event_identity not in results:
                results[result.event_identity] = result
        else:
            is_damaged = True
    return list(results.values()), is_damaged


def write_waiting(home: Home, results: list[Result]) -> bool:
    """Replace the waiting results. Return whether they are on disk.

    A line that stays keeps its place and its bytes, so that a power cut during the write cannot damage it.
    """
    with suppress(OSError), os.fdopen(open_private(home.results), "r+b") as file:
        before, _ = read_file(home.results)
        content, start = bytearray(b"\n" * max(FILE_BYTES, len(before))), 0
        for line, is_substitute in sorted(_encode(results).items(), key=lambda item: item[0] not in before):
            if (place := before.find(line)) < 0:
                gap = b"\n" * (2 + len(line))
                found = -1 if is_substitute else content.find(gap, start)  # Results keep their order if possible.
                found = content.rfind(gap) if found < 0 else found
                place = len(content) if found < 0 else found + 2
            content[place : place + len(line)] = line
            start = start if is_substitute else max(start, place)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())
        return True
    return False


class Results:
    """The results of one device. `on_stored` is called when a result enters the outbox."""

    def __init__(self, home: Home, outbox: Outbox, on_stored: Callable[[], None]) -> None:
        self._home, self._outbox, self._on_stored = home, outbox, on_stored
        self._in_memory: list[Result] = []
        self._owner: Identity | None = None  # The device that handled the commands of `_in_memory`.

    def waiting(self) -> list[Result]:
        """Return the results that are not in the outbox yet, oldest first."""
        return self._list_waiting(_decode(_read(self._home)[0])[0])

    def _list_waiting(self, results: list[Result]) -> list[Result]:
        return results + [result for result in self._in_memory if result not in results]

    def has_room(self, count: int) -> bool:
        """Whether the file is unused, or can take `count` more results of any size."""
        if self._in_memory or self.is_unreadable():
            return False
        content, _ = _read(self._home)
        used = len(content) - max(map(len, re.findall(rb"\n+", content)), default=0)
        return not _decode(content)[0] or used + count * 2 * MAX_VALUE_BYTES <= FILE_BYTES

    def is_unreadable(self) -> bool:
        """Whether a read fault may hide the results of handled commands, and has lasted less than POSTPONE_S."""
        with suppress(OSError):
            return not _read(self._home)[1] and measure_wait_s(self._home.results) < POSTPONE_S
        return True

    def is_writable(self) -> bool:
        """Whether the file can be overwritten. On a full disk, a copy-on-write file system refuses that."""
        with suppress(OSError):
            rewrite_in_place(self._home.results)
            return self._is_allocated() and not self._in_memory
        return False

    def resume(self, identity: Identity) -> None:
        """Store the waiting results. Call this first after taking the `receiving` lock: the device may have changed."""
        if self._in_memory and not (self._owner and self._owner.is_same_device(identity)):
            _log.warning("%d results are dropped, because this home is now another device", len(self._in_memory))
            self._in_memory = []
        self._owner = identity
        self.store()

    def store(self, *new: Result) -> bool:
        """Put the waiting and the new results into the outbox if possible. Return whether all of them are on disk."""
        content, is_readable = _read(self._home)
        on_disk, is_damaged = _decode(content)
        waiting = self._list_waiting(on_disk)
        tenant = self._owner.tenant if self._owner else ""
        results = [result for result in waiting if result.tenant == tenant]
        if len(results) < len(waiting):
            _log.warning("%d results are dropped, because they belong to another tenant", len(waiting) - len(results))
        is_damaged = self._report_damage(results, is_damaged=is_damaged)
        known = {result.event_identity for result in results}
        results += [msgspec.structs.replace(each, tenant=tenant) for each in new if each.event_identity not in known]
        left = results.copy()
        try:
            for result in results:
                self._insert(result)
                del left[0]
                self._on_stored()
        except DeviceError as error:
            self._home.conditions.report("results", error.code, f"{WAITING}: {error.problem}", error.advice)
        except Exception as error:  # noqa: BLE001 - one result must not stop the device from sending
            _log.exception(WAITING)
            text = f"{WAITING}: internal error in postseal ({type(error).__name__})"
            self._home.conditions.report("results", "fault", text, "Report it with the log.")
        finally:  # The handlers have run, so even an interrupt must not lose their results.
            if left != waiting or is_damaged or self._in_memory or not self._is_allocated():
                self._in_memory = [] if is_readable and write_waiting(self._home, left) else left
        if not left:
            self._home.conditions.clear("results")
        return not self._in_memory

    def _report_damage(self, results: list[Result], *, is_damaged: bool) -> bool:
        """Report damage until the substitutes leave the file, because a full disk cannot store a condition."""
        lost = ", ".join(result.event.data["command"] for result in results if result.is_substitute)
        if is_damaged := bool(lost) or is_damaged:
            effect = f"the results of these commands are lost: {lost}" if lost else "results of commands may be lost"
            advice = "A command that is not named here may run again. Check this disk for faults: see `dmesg`."
            text = f"{self._home.results} was damaged, and {effect}"
            self._home.conditions.report("damaged results", "result_damaged", text, advice)
        self._home.conditions.expire("damaged results", DAMAGE_SHOWN_S)
        return is_damaged

    @retry_repaired
    def _insert(self, result: Result) -> None:
        insert = """
            INSERT OR IGNORE INTO received (project, sequence, event_identity, fingerprint, is_rejected)
            VALUES (?, ?, ?, ?, ?)"""
        row = [result.event.project, result.sequence, result.event_identity, result.fingerprint, result.is_rejected]
        with self._outbox.adding_result(result.event, result.lost_event) as database:
            if database.execute(insert, row).rowcount:
                return
            select = """
                SELECT id, lower(hex(event_identity)) FROM received
                WHERE fingerprint = ?4 AND sequence < ?2 AND event_identity <> ?3"""
            for number, earlier in database.execute(select, row[:4]).fetchall():
                if self._outbox.drop_replaced_result(database, RESULT_KEY_PREFIX + earlier, result.event):
                    update = "UPDATE received SET sequence = ?, event_identity = ? WHERE id = ?"
                    database.execute(update, [result.sequence, result.event_identity, number])

    def _is_allocated(self) -> bool:
        with suppress(OSError):
            return self._home.results.stat().st_size >= FILE_BYTES
        return False
