"""The disk space of the device's database: quotas, the reserve for acknowledgements, and room for a repair."""

import errno
import math
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from pathlib import Path
from typing import Final, NamedTuple

from postseal.device import system
from postseal.device.logs import log
from postseal.device.storage import repair
from postseal.device.storage.database import CHECKPOINT_BYTES, disk_full, file_size
from postseal.device.storage.files import DISK_ADVICE, SPACE_RESERVED
from postseal.errors import HomeUnusable, OutboxFull
from postseal.private_files import open_private

RESERVE_BYTES: Final = 1 << 20  # New events leave this much disk space for recording acknowledgements.
COPY_RATIO: Final = 1.1  # A copy can be larger than the database, because pages split and WAL frames have a header.
EMPTY_BYTES: Final = 52 << 10  # The size of an empty database.
CREATE_BYTES: Final = 144 << 10  # Creating an empty database needs about this much, with its WAL and WAL index.
REPAIR_INODES: Final = 4  # For those three files, and the folder of the damaged files.
PROBE_BYTES: Final = 4 * CHECKPOINT_BYTES  # Detects a quota while there is still room to checkpoint a full WAL.
PROBE_INTERVAL_S: Final = 60.0


def advise_on_copy(size_bytes: int) -> str:
    """Return the advice for an operation that has no room to copy a database of this size."""
    mebibytes = math.ceil((size_bytes * COPY_RATIO + RESERVE_BYTES) / (1 << 20))
    return f"This needs about {mebibytes} MiB of free space. {DISK_ADVICE[errno.ENOSPC]}"


class _Probe(NamedTuple):
    """The result of a search for a quota."""

    own_bytes: int  # The size of the database and its WAL at that time.
    room_bytes: int
    has_hit_limit: bool


class DiskSpace:
    """Measures the room for a database without opening it. `get_lock` returns the lock that a fork waits for."""

    def __init__(self, file: Path, get_lock: Callable[[], AbstractContextManager[object]]) -> None:
        self._file, self._wal, self._folder = file, Path(f"{file}-wal"), file.parent
        self._get_lock = get_lock
        self.reserve = file.with_name("reserve")
        self._probe = _Probe(0, 0, has_hit_limit=False)
        self._probe_again_s = -math.inf

    def spare_bytes(self, reserve_bytes: int = RESERVE_BYTES, needed_bytes: int = 0) -> float:
        """Free disk space beyond the reserve. Infinite if the file system reports no size.

        A quota counts only if it leaves less than about PROBE_BYTES beyond `needed_bytes`.
        """
        total, free = self.disk_bytes(needed_bytes)
        return free - min(reserve_bytes, total // 4) if total else math.inf

    def require_room(self, new_bytes: int, reserve_bytes: int, copy_bytes: int) -> None:
        """Raise OutboxFull unless `new_bytes` of pages leave the reserve, and room for a copy of `copy_bytes`."""

        def lacks(needed_bytes: int) -> bool:
            if needed_bytes <= self.spare_bytes(reserve_bytes, 2 * new_bytes):
                return False
            self.expire_probe()  # The shortage may have ended since the last probe.
            return needed_bytes > self.spare_bytes(reserve_bytes, needed_bytes)

        if lacks(2 * new_bytes):  # Each new page is written twice: to the WAL and to the database.
            raise disk_full(self._file)
        if copy_bytes and lacks(new_bytes + self.measure_copy(copy_bytes)):
            problem = f"the outbox is full, because a repair of {self._file} would need the remaining disk space"
            raise OutboxFull(problem, f"Let the device sync. {DISK_ADVICE[errno.ENOSPC]}", code=SPACE_RESERVED)

    def adjust_reserve(self) -> float:
        """Free space on a full disk, or else restore the reserve. Return the spare bytes before that change."""
        if (spare_bytes := self.spare_bytes()) < RESERVE_BYTES:
            repair.delete_damaged(self._file)
        if spare_bytes < 0:
            self.release_reserve()
        elif 2 * CHECKPOINT_BYTES < spare_bytes < math.inf:
            self._hold_reserve()
        return spare_bytes

    def _hold_reserve(self) -> None:
        """Keep RESERVE_BYTES in a file, where other programs cannot take them. Even a deletion needs room for a WAL."""
        with suppress(OSError, HomeUnusable):
            if (missing := RESERVE_BYTES - file_size(self.reserve)) > 0:
                with os.fdopen(open_private(self.reserve, os.O_APPEND), "ab") as file:
                    file.write(os.urandom(missing))  # A file system may compress zeros.

    def release_reserve(self) -> None:
        """Delete the reserve's file, so that the database can use its space."""
        with suppress(OSError):
            self.reserve.unlink()
            self.expire_probe()
            log.warning("the disk under %s is full, so the device uses its reserve. Free some space.", self._file)

    def is_using_reserve(self) -> bool:
        """Whether the reserve's file is gone, and would not leave enough room if it came back."""
        is_held = os.path.exists(self.reserve)  # noqa: PTH110 - an I/O error must not end the status
        return not is_held and self.spare_bytes(2 * RESERVE_BYTES) < 0

    def find_full_disk(self) -> OutboxFull | None:
        """Return an error if most of the disk reserve is gone. New events never use the reserve."""
        return disk_full(self._file) if self.spare_bytes(RESERVE_BYTES // 2) < 0 else None

    def expire_probe(self) -> None:
        """Make the next measurement search for a quota again."""
        self._probe_again_s = -math.inf

    def disk_bytes(self, needed_bytes: int = 0) -> tuple[int, int]:
        """Like `system.disk_bytes`, but a quota that is nearly reached counts as a small disk. The size may be 0.

        Waiting for a failed write would be too late, because a deletion also needs room.
        """
        total = free = 0
        with suppress(OSError):
            total, free = system.disk_bytes(self._folder)
        if total and free < 2 * PROBE_BYTES + needed_bytes:  # A probe would take the last space from other writers.
            return total, free
        sizes = file_size(self._file), file_size(self._wal)
        own, probe = sum(sizes), self._probe
        # Other programs share the quota, so a probe is trusted only for the first quarter of the room that it found.
        is_outgrown = abs(own - probe.own_bytes) + needed_bytes >= probe.room_bytes // 4
        if is_outgrown or time.monotonic() >= self._probe_again_s:
            wanted = PROBE_BYTES + needed_bytes
            # Concurrent probes could fill the disk, and a forked child would keep the probe's file.
            with self._get_lock():
                room = system.probe_room(self._folder, max(sizes), wanted)
                if room < (least := needed_bytes + RESERVE_BYTES) < 2 * room:  # `probe_room` may find only half.
                    room = max(room, system.probe_room(self._folder, max(sizes), least))
            self._probe = probe = _Probe(own, room, has_hit_limit=room != wanted)
            self._probe_again_s = time.monotonic() + PROBE_INTERVAL_S
        limit = probe.own_bytes + probe.room_bytes
        return (limit, limit - own) if probe.has_hit_limit else (total, free)

    def measure_copy(self, size_bytes: int) -> int:
        """The free space that a copy needs. A repair can also take the space of earlier repairs' damaged files."""
        growth_bytes = max(0, size_bytes - file_size(self._file))  # New pages in the WAL will enlarge the file too.
        return growth_bytes + max(0, math.ceil(size_bytes * COPY_RATIO) - self.measure_damaged())

    def measure_room_for_repair(self, copy_bytes: int) -> float:
        """The free space plus the files that a repair may delete, or 0 if even an empty database would not fit."""
        damaged_bytes, reserve_bytes = self.measure_damaged(), file_size(self.reserve)
        room_bytes = self.spare_bytes(0, copy_bytes) + damaged_bytes + reserve_bytes
        inodes = REPAIR_INODES - 1 if reserve_bytes else REPAIR_INODES  # Deleting the reserve frees one.
        lacks_inodes = not damaged_bytes and system.lacks_inodes(self._folder, inodes)
        return 0 if lacks_inodes or room_bytes < CREATE_BYTES else room_bytes

    def measure_damaged(self) -> int:
        """The size of the damaged files of past repairs."""
        with suppress(OSError):
            return sum(damaged.stat().st_size for damaged in self._folder.glob(f"damaged-*/{self._file.name}*"))
        return 0
