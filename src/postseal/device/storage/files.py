"""The files of a device's home on a disk that may be full or damaged: errors with advice, reads and time stamps."""

import errno
import os
import sys
import time
from collections.abc import Generator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from postseal.device import system
from postseal.device.system import NO_SPACE
from postseal.errors import HomeUnusable
from postseal.private_files import DESCRIPTOR_REMEDIES, open_private, sync_path

STAMP_EPOCH_S: Final = 946_684_800  # The year 2000. ZIP and FAT cannot store a time before 1980.
BLOCK: Final = 4096  # The system reads and caches files in blocks of this size.
MAX_BAD_BLOCKS: Final = 8  # More unreadable blocks suggest a fault of the whole disk, which may end.
POSTPONE_S: Final = 600  # Calls fail for this long before the device gives up a large amount of unreadable data.
WAIT_EPOCH_S: Final = 700_000_000  # Waits are stored as times from 1992 to 1994, which a reset clock does not show.
UPTIME_MODULUS_S: Final = 1 << 17  # A wait stores the uptime modulo this value, about 36 hours.
OWNER_ADVICE: Final = (
    "Run this as the owner of the device's home. The owner must have access to the home and all files in it"
    " (`chmod -R u+rwX`), and must own them (`chown -R`)."
)
INODE_ADVICE: Final = "Delete files on this disk: see `df -i`."
SPACE_RESERVED: Final = "space_reserved"  # The code of an OutboxFull that keeps space for a repair or other projects.
SPACE_ADVICE: Final = (
    "Free some space, or stop the application and move the device's home to a larger disk."
    " If `df` shows free space, check `df -i`, the quota and `ulimit -f`."
)
NO_DESCRIPTOR: Final = "no_descriptor"  # The code of a HomeUnusable while no file descriptor is free.
DESCRIPTOR_ADVICE: Final = {number: f"{remedy.capitalize()}." for number, remedy in DESCRIPTOR_REMEDIES.items()}
DISK_ADVICE: Final = {
    **dict.fromkeys(NO_SPACE, SPACE_ADVICE),
    errno.EROFS: "Mount this disk for writing. If `dmesg` shows a fault, repair the file system first.",
    errno.EACCES: OWNER_ADVICE,
    errno.EPERM: OWNER_ADVICE,
    errno.EIO: "Check this disk: see `dmesg`.",
    errno.ENOENT: "Check that the disk with the device's home is mounted. If the home is lost, enrol again.",
    **dict.fromkeys((errno.ENOTCONN, errno.ESTALE), "This disk has lost its daemon or server. Mount it again."),
    errno.ENOLCK: "Put the device's home on a local file system that supports locks.",
    **DESCRIPTOR_ADVICE,
}


def reraise_interrupt(error: OSError) -> None:
    """Raise the error again if it is a signal handler's TimeoutError. The system's own timeouts have a number."""
    if isinstance(error, TimeoutError) and error.errno is None:
        raise error


def file_error(path: Path, action: str, error: OSError) -> HomeUnusable:
    """Build the error "<file> cannot be <action>", with advice for the error number. Calls `reraise_interrupt`."""
    reraise_interrupt(error)
    advice = DISK_ADVICE.get(error.errno or 0, "Check this path, and move away what does not belong there.")
    if sys.platform == "win32" and error.errno == errno.EACCES:
        advice = "Stop other programs that have this file open, and check its permissions."
    if error.errno == errno.ENOSPC and system.lacks_inodes(path.parent):
        advice = INODE_ADVICE
    if error.errno in DESCRIPTOR_ADVICE:  # Any other file would fail too.
        return HomeUnusable(f"no file descriptor is free: {error.strerror}", advice, code=NO_DESCRIPTOR)
    if error.errno == errno.EROFS:  # The error often names a lock file, which is not the cause.
        return HomeUnusable(f"{path} cannot be {action}, because its disk is read-only", advice)
    return HomeUnusable(f"{error.filename or path} cannot be {action}: {error.strerror}", advice)


@contextmanager
def translate_disk_errors(path: Path) -> Generator[None]:
    """Raise HomeUnusable for a fault of the disk. Even reading a file's metadata can fail with one."""
    try:
        yield
    except OSError as error:
        if error.errno not in DISK_ADVICE:
            raise
        raise file_error(path, "used", error) from None


def read_at(descriptor: int, offset: int, size: int = BLOCK) -> bytes:
    """Return a part of a file. A bad sector makes the result short or empty."""
    with suppress(OSError):
        os.lseek(descriptor, offset, os.SEEK_SET)
        return os.read(descriptor, size)
    return b""


def read_file(file: Path) -> tuple[bytes, int]:
    """Return the content with zeros for unreadable blocks, and their count. Raises OSError if it cannot be opened."""
    with file.open("rb") as opened:
        size = os.fstat(opened.fileno()).st_size
        if len(content := read_at(opened.fileno(), 0, size)) == size:
            return content, 0
        blocks = [read_at(opened.fileno(), offset) for offset in range(0, size, BLOCK)]
    return b"".join(block.ljust(BLOCK, b"\0") for block in blocks)[:size], blocks.count(b"")


def measure_wait_s(path: Path) -> float:
    """Return the machine's uptime since the first call for the unchanged path, up to POSTPONE_S. Raises OSError.

    The wait adds up across processes and restarts, and ignores the wall clock. The path's modification time encodes
    the wait so far and the uptime of the last call, because that needs no free block and no inode.
    """
    stored_s = int(path.stat().st_mtime)
    waited_s, last_uptime_s = divmod(stored_s - WAIT_EPOCH_S, UPTIME_MODULUS_S)
    if waited_s == POSTPONE_S:
        return POSTPONE_S
    # Read the clock second, because another process may store a later uptime. FAT stores only even seconds.
    uptime_s = int(time.monotonic()) // 2 * 2
    if 0 <= waited_s < POSTPONE_S:
        # After a restart, the whole uptime has elapsed. A boot id cannot show a restart: a container may have its own.
        elapsed_s = min((uptime_s - last_uptime_s) % UPTIME_MODULUS_S, uptime_s)
        waited_s = min(waited_s + elapsed_s, POSTPONE_S)
    else:  # The path has an ordinary modification time, so the wait starts now.
        waited_s = 0
    if (encoded_s := WAIT_EPOCH_S + waited_s * UPTIME_MODULUS_S + uptime_s % UPTIME_MODULUS_S) != stored_s:
        _store_time(path, encoded_s)
    return waited_s


def end_wait(path: Path) -> None:
    """Make the next call of `measure_wait_s` start a new wait."""
    with suppress(OSError):
        if WAIT_EPOCH_S <= path.stat().st_mtime < STAMP_EPOCH_S:
            _store_time(path, STAMP_EPOCH_S)


def _store_time(path: Path, at_s: int) -> None:
    os.utime(path, (at_s, at_s))
    with suppress(OSError):  # Windows refuses this sync.
        sync_path(path)  # A device on a battery may cut its power right after the call.


def stamp(file: Path, ahead_s: float = 0) -> None:
    """Create an empty file whose modification time stores the monotonic clock, because the wall clock may step."""
    with suppress(OSError):
        os.close(open_private(file))
        os.utime(file, (at_s := STAMP_EPOCH_S + time.monotonic() + ahead_s, at_s))


def read_stamp_age_s(file: Path) -> float:
    """Return the seconds since the time that `stamp` stored. A restart can make this negative. Raises OSError."""
    return STAMP_EPOCH_S + time.monotonic() - file.stat().st_mtime
