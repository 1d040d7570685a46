"""Keys and passwords as files: for one account alone (0600), and on the disk before what they are for begins."""

import os
import stat
from contextlib import suppress
from pathlib import Path


class NotPrivate(ValueError):
    """Somebody else could have read or written the file; the message says how it stands, and quotes nothing of it."""


def read_private(file: Path, most_bytes: int) -> bytes:
    """What a regular file of this account or of root holds, up to `most_bytes`. Raises OSError and NotPrivate.

    A Secret of Kubernetes is a link to a file of root's that the group may read. Root may read a file of whoever owns
    the folder.
    """
    descriptor = os.open(file, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)  # a pipe would be waited for
    with os.fdopen(descriptor, "rb") as opened:
        found = os.fstat(descriptor)
        if not stat.S_ISREG(found.st_mode):
            raise NotPrivate("it is no regular file")
        owners = {0, os.geteuid()} if os.geteuid() else {0, file.parent.stat().st_uid}
        if found.st_uid not in owners:
            raise NotPrivate(f"it belongs to user id {found.st_uid}: let it belong to {os.geteuid()}")
        if found.st_mode & 0o007:
            raise NotPrivate("others may read it: chmod 600 it, and change what is in it")
        if found.st_uid != 0 or found.st_gid == 0:  # The service may read root's file through its group.
            close_to_group(file)
        return opened.read(most_bytes)


def close_to_group(path: Path) -> None:
    """Take a file or folder of this account away from its group.

    With `fsGroup`, Kubernetes lets the group read and write all of a volume at each mount.
    """
    with suppress(OSError):  # also where it is read-only, or root's: then it is as somebody wanted it
        mode = path.stat().st_mode
        if mode & 0o070:
            path.chmod(stat.S_IMODE(mode) & ~0o070)


def open_private(file: Path, flags: int = 0) -> int:
    """Open a file for reading and writing; where it is missing it is made, for one account alone. Raises OSError."""
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC | flags, 0o600)
    try:
        _give_to_owner(descriptor, file.parent)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def make_private_folder(folder: Path) -> None:
    """Make a folder for one account alone, unless it is there. Raises OSError."""
    if folder.is_dir():
        return
    folder.mkdir(mode=0o700, exist_ok=True)  # another process may be quicker
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        _give_to_owner(descriptor, folder.parent)
    finally:
        os.close(descriptor)


def _give_to_owner(made: int, folder: Path) -> None:
    """Let a file of root's belong to the owner of its folder.

    After a command with `sudo` the service's own account must still be able to use everything.
    """
    if os.geteuid() == 0:
        found, owner = os.fstat(made), folder.stat()
        is_linked = stat.S_ISREG(found.st_mode) and found.st_nlink > 1  # perhaps from a place that is only root's
        if found.st_uid == 0 != owner.st_uid and not is_linked:
            os.fchown(made, owner.st_uid, owner.st_gid)


def write_private(file: Path, content: bytes) -> None:
    """Make a file that is not there yet, whole or not at all. Raises OSError, of which FileExistsError is one."""
    descriptor = open_private(file, os.O_EXCL)
    try:
        with os.fdopen(descriptor, "wb") as opened:
            opened.write(content)
            opened.flush()
            os.fsync(descriptor)
        sync_folder(file.parent)
    except OSError:
        file.unlink()
        raise


def replace_private(file: Path, content: bytes) -> None:
    """Make the file or put another one in its place: it holds the old content or the new, at every moment."""
    unfinished = file.with_name(file.name + ".new")
    unfinished.unlink(missing_ok=True)
    write_private(unfinished, content)
    unfinished.rename(file)
    sync_folder(file.parent)


def sync_folder(folder: Path) -> None:
    """Put on the disk which files the folder has."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
