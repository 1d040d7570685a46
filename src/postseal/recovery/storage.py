"""Where archive parts are kept: a local folder or an S3 bucket. Both have the layout `<tenant>/<part>/<file>`."""

import os
import re
import shutil
from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TypeAlias

from postseal.errors import ArchiveError, StorageError
from postseal.private_files import sync_folder
from postseal.recovery.backup import MANIFEST, UNFINISHED, unfinished_folder

S3_URL = re.compile(r"s3://(?P<bucket>[a-z0-9][a-z0-9.-]*)(?P<prefix>(?:/[\w=-][\w.=-]*)*)/?", re.ASCII)
ENDPOINT_URL = re.compile(r"https?://([\w.-]+|\[[0-9a-fA-F:]+\])(:\d{1,5})?(/[\w./-]*)?", re.ASCII)
MAX_OBJECT_BYTES = 256 << 20  # A full part has about 20 MB.
REQUEST_TIMEOUT = timedelta(minutes=2)
MAX_RETRIES = 4


class Folder:
    """Parts on a file system."""

    def __init__(self, root: Path) -> None:
        if not root.is_dir():
            raise StorageError(f"There is no folder {root}. Create it, or mount its disk.")
        self._root = root

    @contextmanager
    def create(self, tenant: str, part: str) -> Generator[Path]:
        """Yield a folder for a part's synced files, then publish the part. The caller holds the tenant's lock."""
        folder = self._root / tenant
        folder.mkdir(mode=0o700, exist_ok=True)
        for leftover in folder.glob(f"*Z-*{UNFINISHED}"):  # of a killed run
            shutil.rmtree(leftover, ignore_errors=True)
        with unfinished_folder(folder / part) as unfinished:
            yield unfinished
            unfinished.rename(folder / part)
        sync_folder(folder)
        sync_folder(self._root)

    @contextmanager
    def open(self, tenant: str, part: str, _files: Iterable[str]) -> Generator[Path]:
        """Yield a part's folder, which may be missing."""
        yield self._root / tenant / part


class Bucket:
    """Parts in S3, which the AWS_* variables configure. All methods block, and raise StorageError if S3 fails."""

    def __init__(self, bucket: str, prefix: str) -> None:
        try:
            from obstore.store import S3Store  # noqa: PLC0415 - the library is optional
        except ImportError:
            raise StorageError(
                "The S3 client is missing. Run `pip install '.[s3]'` in postseal's repository."
            ) from None
        _check_environment()
        self._url = f"s3://{bucket}{prefix}"
        with self._hiding_secrets("list"):
            self._store = S3Store(
                bucket,
                prefix=prefix,
                checksum_algorithm="SHA256",  # Object Lock requires a checksum.
                client_options={"timeout": REQUEST_TIMEOUT, "allow_http": os.environ.get("AWS_ALLOW_HTTP") == "true"},
                retry_config={"max_retries": MAX_RETRIES},
            )
            # Otherwise a wrong bucket would look like lost parts.
            next(self._store.list(chunk_size=1), None)  # pyright: ignore[reportUnknownMemberType]

    @contextmanager
    def create(self, tenant: str, part: str) -> Generator[Path]:
        """Yield a folder for a part's files, then upload each and read it back. Never replaces an object."""
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

        with TemporaryDirectory(prefix="postseal-") as folder:
            yield Path(folder)
            for file in sorted(Path(folder).iterdir(), key=lambda file: file.name == MANIFEST):
                key, content = f"{tenant}/{part}/{file.name}", file.read_bytes()
                # A retry finds its own object if the first response was lost. The comparison decides.
                with self._hiding_secrets("write to"), suppress(AlreadyExistsError):
                    self._store.put(key, content, mode="create", use_multipart=False)
                if self._download(key) != content:
                    raise StorageError(f"{self._url}/{key} differs from its upload. Check the bucket, then repeat.")

    @contextmanager
    def open(self, tenant: str, part: str, files: Iterable[str]) -> Generator[Path]:
        """Yield a temporary copy of the part's `files` that exist. An ArchiveError from the block gets the URL."""
        with TemporaryDirectory(prefix="postseal-") as folder:
            for name in files:
                if (content := self._download(f"{tenant}/{part}/{name}")) is not None:
                    Path(folder, name).write_bytes(content)
            try:
                yield Path(folder)
            except ArchiveError as error:
                raise ArchiveError(str(error).replace(folder, f"{self._url}/{tenant}/{part}")) from None

    def _download(self, key: str) -> bytes | None:
        """Return an object, or None if it is missing. An oversized object is cut off, so that its checksum fails."""
        with self._hiding_secrets("read from"), suppress(FileNotFoundError):
            content = bytearray()
            for chunk in self._store.get(key):
                content += chunk
                if len(content) > MAX_OBJECT_BYTES:
                    break
            return bytes(content)
        return None

    @contextmanager
    def _hiding_secrets(self, action: str) -> Generator[None]:
        """Keep only the code of an error. Its message quotes the endpoint and the response, which can echo a token."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the library also raises built-in exceptions
            if code := re.search(r"<Code>([A-Za-z]{1,40})</Code>", str(error)):
                problem = f"{code[1]}. Check the bucket, its permissions, the credentials and AWS_REGION."
            else:
                problem = (
                    "no usable response. Check the network, the certificate, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, "
                    "AWS_REGION and AWS_ENDPOINT_URL. An http:// endpoint needs AWS_ALLOW_HTTP=true."
                )
            raise StorageError(f"Cannot {action} {self._url}: {problem}") from None


def _check_environment() -> None:
    """Refuse the common mistakes on which the library panics."""
    for name, value in os.environ.items():
        if name.startswith("AWS_") and not value.isprintable():
            raise StorageError(f"{name} contains a line break or another control character. Remove it.")
        if name in ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3") and not ENDPOINT_URL.fullmatch(value):
            raise StorageError(f"{name} is invalid. Write it as https://HOST:PORT, or unset it.")


Storage: TypeAlias = Folder | Bucket


def open_storage(location: str) -> Storage:
    """Open an existing folder or `s3://BUCKET/PREFIX`. Raises StorageError, which never quotes an invalid URL."""
    if url := S3_URL.fullmatch(location):
        return Bucket(url["bucket"], url["prefix"])
    if not location or ":/" in location:
        raise StorageError(
            "The archive's location is invalid. Name a folder or s3://BUCKET/PREFIX, without credentials. "
            "A prefix has letters, digits and . _ = - /"
        )
    return Folder(Path(location).expanduser().absolute())
