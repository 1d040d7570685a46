"""Per-test disks that can be filled or made read-only, and shims that make fsync and reads fail."""

import ctypes
import os
import subprocess
import sys
import tempfile
from collections.abc import Generator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from made_home import ROOT_VARIABLE

READ_ONLY, REMOUNT, DETACH = 1, 32, 2
"""MS_RDONLY, MS_REMOUNT and MNT_DETACH of Linux."""

SYNC_SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <unistd.h>
static int sync_by(const char *name, int descriptor) {
    if (access(FLAG, F_OK) == 0) { if (getenv("SYNC_EXITS")) _exit(0); errno = EIO; return -1; }
    return ((int (*)(int))dlsym(RTLD_NEXT, name))(descriptor);
}
int fsync(int descriptor) { return sync_by("fsync", descriptor); }
int fdatasync(int descriptor) { return sync_by("fdatasync", descriptor); }
"""

READ_SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdlib.h>
#include <sys/stat.h>
#include <unistd.h>
#define BAD(name) strtoull(getenv("BAD_" #name), NULL, 10)
ssize_t pread64(int descriptor, void *buffer, size_t size, off64_t at) {
    struct stat file;
    if (getenv("BAD_BLOCKS") && !fstat(descriptor, &file) && file.st_ino == BAD(INODE)
        && at < BAD(END) && at + size > BAD(START)) {
        errno = EIO;
        return -1;
    }
    return ((ssize_t (*)(int, void *, size_t, off64_t))dlsym(RTLD_NEXT, "pread64"))(descriptor, buffer, size, at);
}
ssize_t read(int descriptor, void *buffer, size_t size) {
    off64_t at = lseek64(descriptor, 0, SEEK_CUR);
    if (at >= 0 && pread64(descriptor, buffer, size, at) < 0 && errno == EIO) return -1;
    return ((ssize_t (*)(int, void *, size_t))dlsym(RTLD_NEXT, "read"))(descriptor, buffer, size);
}
"""

# Fails COUNT calls after the first SKIP, on files named NAME.
CALL_SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
static int fails(const char *call, const char *path) {
    static int calls;
    const char *name = strrchr(path, '/');
    if (strcmp(call, getenv("CALL")) || !name || strcmp(name + 1, getenv("NAME"))) return 0;
    int number = calls++ - atoi(getenv("SKIP"));
    return number >= 0 && number < atoi(getenv("COUNT")) && (errno = EIO);
}
static ssize_t transfer(const char *call, int descriptor, const void *buffer, size_t size, off64_t at) {
    char link[32], path[4096] = "";
    sprintf(link, "/proc/self/fd/%d", descriptor);
    if (readlink(link, path, sizeof path - 1) > 0 && fails(call, path)) return -1;
    return ((ssize_t (*)(int, const void *, size_t, off64_t))dlsym(RTLD_NEXT, call))(descriptor, buffer, size, at);
}
ssize_t pread64(int file, void *buffer, size_t size, off64_t at) { return transfer("pread64", file, buffer, size, at); }
ssize_t pwrite64(int file, const void *from, size_t n, off64_t at) { return transfer("pwrite64", file, from, n, at); }
int open64(const char *path, int flags, int mode) {
    if (fails("open64", path)) return -1;
    return ((int (*)(const char *, int, int))dlsym(RTLD_NEXT, "open64"))(path, flags, mode);
}
"""

# Makes a small disk look like a quota on a large disk.
QUOTA_SHIM = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <errno.h>
#include <sys/statvfs.h>
#include <unistd.h>
#define REAL(name) ((__typeof__(&name))dlsym(RTLD_NEXT, #name))
static ssize_t translate(ssize_t result) { if (result < 0 && errno == ENOSPC) errno = EDQUOT; return result; }
ssize_t write(int file, const void *from, size_t n) { return translate(REAL(write)(file, from, n)); }
ssize_t pwrite64(int file, const void *from, size_t n, off64_t at) {
    return translate(REAL(pwrite64)(file, from, n, at));
}
int posix_fallocate64(int file, off64_t at, off64_t n) {
    int error = REAL(posix_fallocate64)(file, at, n);
    return error == ENOSPC ? EDQUOT : error;
}
int statvfs64(const char *path, struct statvfs64 *disk) {
    if (REAL(statvfs64)(path, disk)) return -1;
    disk->f_blocks += 1 << 24, disk->f_bfree += 1 << 24, disk->f_bavail += 1 << 24;
    disk->f_files += 1 << 24, disk->f_ffree += 1 << 24, disk->f_favail += 1 << 24;
    return 0;
}
"""


@contextmanager
def mounted(folder: Path, mib: int, inodes: int = 0) -> Generator[Path]:
    """A file system of `mib` MiB in memory, mounted on `folder` until the block ends. Needs root or its namespace."""
    folder.mkdir()
    _mount(folder, 0, f"size={mib}m,nr_inodes={inodes},mode=711")
    try:
        yield folder
    finally:
        ctypes.CDLL(None).umount2(bytes(folder), DETACH)  # even if a process still uses it


@contextmanager
def read_only(disk: Path) -> Generator[None]:
    """Nothing can be written on a mounted disk until the block ends."""
    _mount(disk, REMOUNT | READ_ONLY, "")
    try:
        yield
    finally:
        _mount(disk, REMOUNT, "")


def in_own_namespace(test: str) -> bool:
    """For a non-root user, rerun `test` (file::name) in a mount namespace. Return whether it was rerun."""
    if os.geteuid() == 0 or os.environ.get("POSTSEAL_TEST_NAMESPACE"):
        return False
    unshare = ["unshare", "--user", "--map-current-user", "--keep-caps", "--mount"]
    command = [*unshare, sys.executable, "-m", "pytest", "-p", "no:cacheprovider", "-p", "no:xdist", "-q", test]
    subprocess.run(command, check=True, env=os.environ | {"POSTSEAL_TEST_NAMESPACE": "1"}, timeout=100)
    return True


def build_sync_shim(folder: Path) -> tuple[Path, Path]:
    """Build a preload library. Return it and the file whose presence makes fsync fail."""
    library, flag = folder / "sync_shim.so", folder / "sync_is_broken"
    command = ["gcc", "-shared", "-fPIC", f'-DFLAG="{flag}"', "-x", "c", "-", "-o", str(library)]
    subprocess.run(command, input=SYNC_SHIM, text=True, check=True)
    library.chmod(0o755)
    return library, flag


def with_bad_blocks(file: Path, blocks: range) -> dict[str, str]:
    """Return an environment in which these blocks of a file are unreadable, until the process unsets BAD_BLOCKS."""
    values = {"BLOCKS": 1, "INODE": file.stat().st_ino, "START": blocks.start * 4096, "END": blocks.stop * 4096}
    return os.environ | {"LD_PRELOAD": _build(READ_SHIM)} | {f"BAD_{name}": str(each) for name, each in values.items()}


def with_failing_calls(call: str, name: str, *, count: int = 1) -> dict[str, str]:
    """Return an environment in which `count` calls of open64, pread64 or pwrite64 fail for files with this name."""
    return os.environ | {"LD_PRELOAD": _build(CALL_SHIM), "CALL": call, "NAME": name, "SKIP": "0", "COUNT": str(count)}


def with_quota() -> dict[str, str]:
    """Return an environment in which every disk seems to have free space, and a full disk reports EDQUOT."""
    return os.environ | {"LD_PRELOAD": _build(QUOTA_SHIM)}


@cache
def _build(source: str) -> str:
    """Compile a preload library, once per process, and return its path."""
    library = f"{tempfile.mkdtemp(dir=os.environ[ROOT_VARIABLE])}/shim.so"
    subprocess.run(["gcc", "-shared", "-fPIC", "-x", "c", "-", "-o", library], input=source, text=True, check=True)
    return library


def _mount(folder: Path, flags: int, options: str) -> None:
    libc = ctypes.CDLL(None, use_errno=True)
    if libc.mount(b"tmpfs", bytes(folder), b"tmpfs", flags, options.encode()) != 0:
        raise OSError(ctypes.get_errno(), "mount")
