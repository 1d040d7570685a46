"""Backup: one snapshot of the database becomes an archive, while the service goes on.

1. The archive is written under another name, `<name>.unfinished`.
2. One transaction reads all tables.
3. The manifest, with the digest of each file, is written last.
4. The folder gets its name.

A backup that was killed leaves at most the unfinished folder. The next backup of that name removes it.
"""

import fcntl
import gzip
import os
import shutil
from collections.abc import Generator
from contextlib import ExitStack, contextmanager, suppress
from importlib import metadata
from pathlib import Path

from postseal.database.access import Access
from postseal.database.postmaster import try_lock
from postseal.database.tables import Snapshot, open_snapshot
from postseal.errors import ArchiveError
from postseal.private_files import sync_folder
from postseal.recovery.archive import MANIFEST, MS_A_SECOND, ROWS_SUFFIX, Manifest, stored_files, write_manifest

UNFINISHED = ".unfinished"
COMPRESSION = 1
"""gzip's fastest level: signatures and digests hardly get smaller, and the service needs the processor too."""


def back_up(access: Access, archive: Path) -> Manifest:
    """Write the archive `archive`, a folder that does not exist yet; returns its manifest.

    Raises ArchiveError, StartupError, psycopg.Error where rows may not be read, and OSError.
    """
    if os.path.lexists(archive):
        raise ArchiveError(f"{archive} exists already. Name another folder.")
    with _unfinished(archive) as folder:
        with ExitStack() as files, open_snapshot(access.owner, access.prefix) as snapshot:
            rows = {
                table: _write_rows(snapshot, table, folder / f"{table}{ROWS_SUFFIX}", files)
                for table in snapshot.tables
            }
            sequences = snapshot.sequences()
            audit_head = snapshot.audit_head("audit_events")
            platform_audit_head = snapshot.audit_head("platform_audit_events")
        manifest = Manifest(
            postseal_version=metadata.version("postseal"),
            schema_version=snapshot.schema_version,
            server_version=snapshot.server_version,
            taken_at_ms=round(snapshot.taken_at.timestamp() * MS_A_SECOND),
            rows=rows,
            sequences=sequences,
            audit_head=audit_head,
            platform_audit_head=platform_audit_head,
            files=stored_files(folder),
        )
        write_manifest(folder, manifest)
        folder.rename(archive)
    sync_folder(archive.parent)
    return manifest


def _write_rows(snapshot: Snapshot, table: str, file: Path, files: ExitStack) -> int:
    """Write one table. `files` syncs and closes the file after the snapshot, where a long wait does no harm."""
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
    files.callback(os.close, descriptor)
    files.callback(os.fsync, descriptor)
    with (
        os.fdopen(descriptor, "wb", closefd=False) as opened,
        gzip.GzipFile("", "wb", COMPRESSION, opened, mtime=0) as compressed,
    ):
        return snapshot.read(table, compressed.write)


@contextmanager
def _unfinished(archive: Path) -> Generator[Path]:
    """Make and lock the folder in which the archive is written. It is removed if the block fails."""
    folder = archive.with_name(archive.name + UNFINISHED)
    folder.mkdir(mode=0o700, exist_ok=True)
    lock = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        if os.fstat(lock).st_uid != os.geteuid() or os.fstat(lock).st_mode & 0o022:
            raise ArchiveError(f"Other accounts can write to {folder}. Remove it, or name another folder.")
        # A backup that has just finished renamed the folder that this lock belongs to.
        if not try_lock(lock, fcntl.LOCK_EX) or not _is(folder, lock):
            raise ArchiveError(f"Another backup is writing to {folder}. Wait until it ends.")
        _clear(folder)
        try:
            yield folder
        except BaseException:
            shutil.rmtree(folder)
            raise
    finally:
        os.close(lock)


def _is(folder: Path, descriptor: int) -> bool:
    with suppress(FileNotFoundError):
        return os.path.samestat(os.fstat(descriptor), folder.stat(follow_symlinks=False))
    return False


def _clear(folder: Path) -> None:
    """Remove the files of a backup that was killed. ArchiveError if the folder holds anything else."""
    files = sorted(folder.iterdir())
    others = [file.name for file in files if file.name != MANIFEST and not file.name.endswith(ROWS_SUFFIX)]
    if others:
        raise ArchiveError(f"{folder} holds {others[0]}, which does not belong to a backup. Move it away.")
    for file in files:
        file.unlink()
