"""A backup's archive: one folder, which is whole and unchanged or is refused by name.

    <archive>/manifest.json    versions, number of rows, where the audit ended, size and SHA-256 of each file
    <archive>/<table>.copy.gz  the rows of one table, in the text format of COPY

The manifest carries its own SHA-256, which finds damage and mistakes. Somebody who can write to the archive can compute
it again, so `backup` prints it: kept elsewhere and given to `restore`, it also finds a forged archive.
"""

import gzip
import hashlib
import io
import os
import stat
import zlib
from collections.abc import Generator, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated, BinaryIO, Literal

import msgspec
from msgspec import Meta, Raw, Struct

from postseal.errors import ArchiveError
from postseal.private_files import write_private

MANIFEST = "manifest.json"
ROWS_SUFFIX = ".copy.gz"
MS_A_SECOND = 1_000
CHUNK_BYTES = 1 << 20
LATEST_MS = 4_102_444_800_000
"""The year 2100."""
MAX_MANIFEST_BYTES = 16 * 1024 * 1024
"""A file takes some 130 bytes in it, and there are about as many files as tables."""


class Head(Struct, frozen=True):
    """Where the audit trail ended: the greatest id and the greatest transaction id (xid) in it, 0 where it is empty."""

    id: int
    xid: int


class StoredFile(Struct, frozen=True, rename="camel"):
    """One file of the archive."""

    size_bytes: int
    sha256: str


class Manifest(Struct, frozen=True, kw_only=True, rename="camel"):
    """What an archive holds; all of it is of one snapshot of the database."""

    format: Literal["postseal-backup/1"] = "postseal-backup/1"
    postseal_version: str
    schema_version: int
    server_version: str
    taken_at_ms: Annotated[int, Meta(ge=0, le=LATEST_MS)]
    """Milliseconds since 1970 by the database's clock."""
    rows: dict[str, int]
    """Number of rows by table."""
    sequences: dict[str, int]
    """The last number that each sequence gave out."""
    audit_head: Head
    platform_audit_head: Head
    files: dict[str, StoredFile]
    """By name in the archive."""

    @property
    def taken_at(self) -> datetime:
        """When the snapshot was taken."""
        return datetime.fromtimestamp(self.taken_at_ms / MS_A_SECOND, UTC)

    @property
    def size_bytes(self) -> int:
        """The size of all files but the manifest."""
        return sum(file.size_bytes for file in self.files.values())

    @property
    def sha256(self) -> str:
        """The digest that identifies the archive: the manifest has the digest of every file."""
        return hashlib.sha256(_encode(self)).hexdigest()


def _encode(manifest: Manifest) -> bytes:
    return msgspec.json.format(msgspec.json.encode(manifest), indent=2)


class _Sealed(Struct, frozen=True):
    sha256: str
    manifest: Raw


def write_manifest(archive: Path, manifest: Manifest) -> None:
    """Write the manifest of a dump that is on the disk; last, since it is what makes an archive. OSError."""
    sealed = _Sealed(manifest.sha256, Raw(_encode(manifest)))
    write_private(archive / MANIFEST, msgspec.json.encode(sealed) + b"\n")


def read_manifest(archive: Path) -> Manifest:
    """The manifest of an archive, which is as it was written. Raises ArchiveError and OSError."""
    try:
        if not stat.S_ISREG((archive / MANIFEST).stat().st_mode):  # a pipe would be waited for without end
            raise ArchiveError(f"{archive / MANIFEST} is no regular file: it does not belong to an archive")
        with (archive / MANIFEST).open("rb") as file:
            text = file.read(MAX_MANIFEST_BYTES)
    except FileNotFoundError:
        raise ArchiveError(f"{archive} is no archive, or only a part of one: it has no {MANIFEST}") from None
    try:
        sealed = msgspec.json.decode(text, type=_Sealed)
        if hashlib.sha256(sealed.manifest).hexdigest() != sealed.sha256:
            raise ArchiveError(f"{archive / MANIFEST} was edited or damaged: it has another SHA-256 than it says")
        return msgspec.json.decode(sealed.manifest, type=Manifest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise ArchiveError(f"{archive / MANIFEST} cannot be read: it is cut, edited, or of another release") from None


def require_whole(archive: Path, manifest: Manifest) -> None:
    """Raise ArchiveError unless the archive has exactly the files of its manifest, with their bytes. OSError."""
    there = {path.relative_to(archive).as_posix(): path for path in _files(archive)}
    del there[MANIFEST]
    missing, unknown = sorted(manifest.files.keys() - there), sorted(there.keys() - manifest.files)
    if missing:
        raise ArchiveError(f"{archive} is only a part of an archive: {missing[0]} is missing")
    if unknown:
        raise ArchiveError(f"{archive} was edited: its manifest knows nothing of {unknown[0]}")
    for name, path in there.items():
        if stored_file(path) != manifest.files[name]:
            raise ArchiveError(f"{path} was edited, cut or damaged: it is not the file of the manifest")


def rows_of(archive: Path, name: str, manifest: Manifest) -> Generator[bytes]:
    """The decompressed content of a file of rows.

    Raises ArchiveError, at the latest after the last row, if the file is not the one of the manifest: somebody may have
    changed it since `require_whole`. Raises OSError.
    """
    with (archive / name).open("rb") as file:
        read = _Digested(file)
        try:
            with gzip.GzipFile(fileobj=read) as rows:
                while chunk := rows.read(CHUNK_BYTES):
                    yield chunk
        except (EOFError, gzip.BadGzipFile, zlib.error):
            raise ArchiveError(f"{archive / name} cannot be decompressed.") from None
        if StoredFile(read.size, read.sha256.hexdigest()) != manifest.files.get(name):
            raise ArchiveError(f"{archive / name} was changed during the restore.")


class _Digested(io.RawIOBase):
    """A file whose bytes are counted and hashed as they are read."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self.sha256 = hashlib.sha256()
        self.size = 0

    def read(self, size: int = -1) -> bytes:
        """Read at most `size` bytes."""
        chunk = self._file.read(size)
        self.sha256.update(chunk)
        self.size += len(chunk)
        return chunk


def stored_files(archive: Path) -> dict[str, StoredFile]:
    """Sizes and digests of all files that are there now. OSError."""
    return {path.relative_to(archive).as_posix(): stored_file(path) for path in _files(archive)}


def stored_file(path: Path) -> StoredFile:
    """Size and digest of one file. OSError."""
    with path.open("rb") as file:
        return StoredFile(os.fstat(file.fileno()).st_size, hashlib.file_digest(file, "sha256").hexdigest())


def _files(archive: Path) -> Iterator[Path]:
    for path in sorted(archive.rglob("*")):
        mode = path.lstat().st_mode
        if stat.S_ISDIR(mode):
            continue
        if not stat.S_ISREG(mode):  # a link leads out of the archive
            raise ArchiveError(f"{path} is no regular file: it does not belong to an archive")
        yield path
