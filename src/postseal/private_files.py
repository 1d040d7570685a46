"""Durable, owner-only (0600) files for keys and passwords. All functions except `close_to_group` can raise OSError.

Windows has no modes. There, a file inherits the access list of its folder, and this module does not check that list.
"""

import errno
import os
import stat
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

if sys.platform == "win32":
    _READ_FLAGS = _WRITE_FLAGS = os.O_BINARY
else:
    _READ_FLAGS, _WRITE_FLAGS = os.O_NONBLOCK, os.O_NOFOLLOW  # Do not block on a pipe, or write through a link.
if sys.platform == "darwin":
    import fcntl

MAX_LINKS = 40
DESCRIPTOR_REMEDIES: dict[int | None, str] = {
    errno.EMFILE: "close files in this process, or raise its limit: `ulimit -n`",
    errno.ENFILE: "close files on this machine, or raise its limit: `sysctl fs.file-max`",
}


class NotPrivate(ValueError):
    """Another user could read or write the file. The message never quotes the content."""


def exists(path: Path) -> bool:
    """Whether a path exists. Raises OSError if that is unknown, which `Path.exists` hides."""
    try:
        path.stat()
    except OSError as error:
        if isinstance(error, FileNotFoundError | NotADirectoryError) or error.errno == errno.ELOOP:
            return False
        raise
    return True


def find_descriptor_shortage(count: int) -> OSError | None:
    """Return the error if a limit keeps this process from opening `count` more files."""
    try:
        with ExitStack() as opened:
            for _ in range(count):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
    except OSError as error:
        return OSError(error.errno, error.strerror) if error.errno in DESCRIPTOR_REMEDIES else None
    return None


def list_tree(folder: Path) -> list[Path]:
    """Return all paths below a folder, in order, without following links. Unlike `Path.rglob`, this hides no error."""
    paths = list(folder.iterdir())
    for path in paths:  # The loop also visits the paths that it adds.
        if stat.S_ISDIR(path.lstat().st_mode):
            paths += path.iterdir()
    return sorted(paths)


def read_private(file: Path, max_bytes: int) -> bytes:
    """Read up to `max_bytes` of a regular file owned by this user or root. Raises NotPrivate.

    Links and group access are accepted, because Kubernetes mounts a Secret as a link to root's group-readable file.
    If this process runs as root, the file may also belong to the directory's owner.
    """
    descriptor = os.open(file, os.O_RDONLY | _READ_FLAGS)
    with os.fdopen(descriptor, "rb") as opened:
        status = os.fstat(descriptor)
        if not stat.S_ISREG(status.st_mode):
            raise NotPrivate("it is not a regular file")
        if sys.platform == "win32":
            return opened.read(max_bytes)
        owners = {0, os.geteuid()} if os.geteuid() else {0, file.parent.stat().st_uid}
        if status.st_uid not in owners:
            raise NotPrivate(f"it belongs to user id {status.st_uid}: change its owner to {os.geteuid()}")
        if status.st_mode & 0o007:
            raise NotPrivate("others may read it: chmod 600 it, and replace the secret")
        if status.st_uid != 0 or status.st_gid == 0:  # Otherwise the group may be the service's only access.
            close_to_group(descriptor)
        return opened.read(max_bytes)


def close_to_group(file: Path | int, *, and_others: bool = False) -> None:
    """Remove group permissions if possible. With `fsGroup`, Kubernetes adds them at every mount."""
    with suppress(OSError):  # The file may be read-only or owned by root.
        mode = os.stat(file).st_mode  # noqa: PTH116 - a descriptor is no Path
        if unwanted := mode & (0o077 if and_others else 0o070):
            os.chmod(file, stat.S_IMODE(mode) & ~unwanted)  # noqa: PTH101 - the same


def open_private(file: Path, flags: int = 0) -> int:
    """Open or create a private file for reading and writing, and return its descriptor."""
    descriptor = os.open(file, os.O_RDWR | os.O_CREAT | _WRITE_FLAGS | flags, 0o600)
    try:
        _give_to_owner(descriptor, file.parent)
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def make_private_folder(folder: Path) -> None:
    """Create a private directory unless it exists."""
    if folder.is_dir():
        return
    folder.mkdir(mode=0o700, exist_ok=True)  # Another process may create it first.
    if sys.platform == "win32":
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        _give_to_owner(descriptor, folder.parent)
    finally:
        os.close(descriptor)


def _give_to_owner(descriptor: int, folder: Path) -> None:
    """Give a file created under `sudo` to the directory's owner, so that the service can still use it."""
    if sys.platform != "win32" and os.geteuid() == 0:
        status, owner = os.fstat(descriptor), folder.stat()
        is_linked = stat.S_ISREG(status.st_mode) and status.st_nlink > 1  # It may be a hard link to a system file.
        if status.st_uid == 0 != owner.st_uid and not is_linked:
            os.fchown(descriptor, owner.st_uid, owner.st_gid)


def write_private(file: Path, content: bytes) -> None:
    """Create and sync a file, and remove it if writing fails. Raises FileExistsError if it exists."""
    descriptor = open_private(file, os.O_EXCL)
    try:
        with os.fdopen(descriptor, "wb") as opened:
            opened.write(content)
            opened.flush()
            _sync(descriptor)
        sync_folder(file.parent)
    except OSError:
        file.unlink()
        raise


def replace_private(file: Path, content: bytes) -> None:
    """Create or replace a file atomically. A trusted link is followed, and any other link is replaced."""
    for _ in range(MAX_LINKS):
        if not _is_trusted_link(file):
            break
        file = file.parent / file.readlink()
    unfinished = file.with_name(file.name + ".new")
    unfinished.unlink(missing_ok=True)
    write_private(unfinished, content)
    unfinished.replace(file)
    sync_folder(file.parent)


def _is_trusted_link(file: Path) -> bool:
    """Whether the link and its directory belong to this user or root. Another user could redirect a write."""
    if sys.platform == "win32" or not file.is_symlink():
        return False
    return {file.lstat().st_uid, file.parent.stat().st_uid} <= {0, os.geteuid()}


def rewrite_in_place(file: Path | int) -> None:
    """Write a file's content again and sync it. A descriptor stays open.

    After a failed fsync, the kernel marks the pages as clean, so a second fsync alone would write nothing.
    """
    with open(file, "r+b", closefd=isinstance(file, Path)) as opened:
        opened.seek(0)
        while content := opened.read(1 << 20):
            opened.seek(-len(content), os.SEEK_CUR)
            opened.write(content)
        opened.flush()
        _sync(opened.fileno())


def sync_folder(folder: Path) -> None:
    """Flush a directory's entries to disk. Does nothing on Windows, which cannot open one and journals entries."""
    if sys.platform == "win32":
        return
    sync_path(folder, os.O_DIRECTORY)


def sync_path(path: Path, flags: int = 0) -> None:
    """Flush a file or a directory to disk. `flags` are added to those of `os.open`."""
    descriptor = os.open(path, os.O_RDONLY | flags)
    try:
        _sync(descriptor)
    finally:
        os.close(descriptor)


def _sync(descriptor: int) -> None:
    os.fsync(descriptor)
    if sys.platform == "darwin":  # There, fsync leaves the data in the drive's cache.
        with suppress(OSError):  # Some file systems do not support this call.
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
