"""Storing the results of commands. Unlike a send, a result cannot be repeated, so it must survive a full disk.

One transaction marks a command as handled and puts its result into the outbox. If that fails, the result waits in a
file that was allocated in advance and is overwritten in place. If that fails too, the result waits in memory.

Each line of the file has a checksum. Each result has a second line without its value, which replaces a damaged first
line. The command then does not run again, and its sender gets `result_lost`.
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
from postseal.device.home import Home
from postseal.device.identity import Identity
from postseal.device.outbox import Outbox
from postseal.device.store import retry_repaired
from postseal.errors import DeviceError, EventInvalid
from postseal.private_files import open_private
from postseal.wire.payload import MAX_VALUE_BYTES, RESULT_KEY_PREFIX

FILE_BYTES: Final = 256 << 10  # About 14 of the largest results, or 250 small ones.
DAMAGE_SHOWN_S: Final = 86_400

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


def _encode(results: list[Result]) -> list[bytes]:
    """Return the lines of the results and of their substitutes."""
    substitutes: list[Result] = []
    for result in results:
        data = {name: value for name, value in result.event.data.items() if name in ("command", "status")}
        event = replace(result.event, data=data | {"code": "result_lost"})
        substitutes.append(msgspec.structs.replace(result, event=event, is_substitute=True))
    # With two line breaks, a damaged one cannot join two lines.
    return [b"%08x%b\n\n" % (zlib.crc32(line), line) for line in map(msgspec.json.encode, results + substitutes)]


def _read_lines(home: Home) -> bytes:
    """Return the used part of the file."""
    with suppress(OSError):
        return home.results.read_bytes().rstrip(b"\n")
    return b""


def _read_waiting(home: Home) -> tuple[list[Result], bool]:
    """Return the results in the file, and whether a line is damaged."""
    results, is_damaged = dict[bytes, Result](), False
    for checksum, line in re.findall(rb"(.{8})(.+)", _read_lines(home)):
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
        before, content = _read_lines(home) + b"\n\n", b""
        places = {line: before.find(line) for line in _encode(results)}
        for line, place in sorted(places.items(), key=lambda item: (item[1] < 0, item[1])):  # New lines come last.
            content = content.ljust(place, b"\n") + line
        file.write(content.ljust(max(FILE_BYTES, len(before)), b"\n"))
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
        results, _ = _read_waiting(self._home)
        return results + [result for result in self._in_memory if result not in results]

    def has_room(self, count: int) -> bool:
        """Whether the file is unused, or can take `count` more results of any size."""
        if self._in_memory:
            return False
        return not self.waiting() or len(_read_lines(self._home)) + count * 2 * MAX_VALUE_BYTES <= FILE_BYTES

    def is_writable(self) -> bool:
        """Whether the file can be overwritten. On a full disk, a copy-on-write file system refuses that."""
        with suppress(OSError), self._home.results.open("r+b") as file:
            content = file.read()
            file.seek(0)
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
            return len(content) >= FILE_BYTES and not self._in_memory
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
        waiting, left = self.waiting(), list[Result]()
        tenant = self._owner.tenant if self._owner else ""
        results = [result for result in waiting if result.tenant == tenant]
        if len(results) < len(waiting):
            _log.warning("%d results are dropped, because they belong to another tenant", len(waiting) - len(results))
        is_damaged = self._report_damage(results)
        known = {result.event_identity for result in results}
        results += [msgspec.structs.replace(each, tenant=tenant) for each in new if each.event_identity not in known]
        for index, result in enumerate(results):
            try:
                self._insert(result)
                self._on_stored()
            except EventInvalid as error:  # The device has left the project.
                _log.warning("the result of a command is dropped: %s", error)
            except DeviceError as error:
                left = results[index:]
                text = f"results of commands wait outside the outbox: {error.problem}"
                self._home.conditions.report("results", error.code, text, error.advice)
                break
        if left != waiting or is_damaged or self._in_memory or not self._is_allocated():
            self._in_memory = [] if write_waiting(self._home, left) else left
        if not left:
            self._home.conditions.clear("results")
        return not self._in_memory

    def _report_damage(self, results: list[Result]) -> bool:
        """Report damage until the substitutes leave the file, because a full disk cannot store a condition."""
        lost = ", ".join(result.event.data["command"] for result in results if result.is_substitute)
        if is_damaged := bool(lost) or _read_waiting(self._home)[1]:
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
        with self._outbox.adding_result(result.event) as database:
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
