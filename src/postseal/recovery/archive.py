"""Move the identities and audit events of old envelopes to files, and verify those files.

    <storage>/<tenant>/<part>/    `identities` and `audit_events`, in the format of a backup

The storage is a local folder or an S3 bucket.

One transaction deletes a part's rows, and commits only once the files are durable. An identity is archived together
with the audit event of its acceptance, so the database's invariants hold without the files. Its fingerprints (its ids
and hashes, 16 bytes each) stay in the database, so that `ingest/store.py` still recognises the event.
"""

import asyncio
import csv
import errno
import gzip
import os
import re
import secrets
import shutil
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial, wraps
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Any, LiteralString

from psycopg.errors import DataError, DeadlockDetected, LockNotAvailable

from postseal.database import clock
from postseal.database.access import Access
from postseal.database.data_dir import try_lock
from postseal.database.migrate import migrations
from postseal.database.pool import connect, describe_error
from postseal.database.transaction import SET_PLANS, Connection
from postseal.delivery.push.addresses import MAX_PORT, is_valid_host
from postseal.delivery.sweep import explain_suspension
from postseal.errors import AdminError, ArchiveError, Reason, StorageError
from postseal.ingest.store import LOOK_UP_ARCHIVED
from postseal.private_files import exists, sync_folder
from postseal.recovery import backup
from postseal.recovery.cells import Cell, TenantLocked, open_cell
from postseal.recovery.invariants import Invariant
from postseal.recovery.verify import (
    BATCH_ROWS,
    Progress,
    Report,
    Violation,
    accept_read_only,
    no_progress,
    open_snapshot,
)
from postseal.recovery.watchdog import watched
from postseal.registry.operation import record_event
from postseal.tasks import start_shared, wait_shared
from postseal.threads import run_in_thread

PART_ROWS = 100_000
PAGE_FINGERPRINTS = 40
"""Larger pages save little more space, and each new fingerprint rewrites its page."""
S3_URL = re.compile(r"s3://(?P<bucket>[a-z0-9][a-z0-9.-]*)(?P<prefix>(?:/[\w=-][\w.=-]*)*)/?", re.ASCII)
ENDPOINT_URL = re.compile(r"https?://(?P<host>[\w.-]+|\[[0-9a-fA-F:]+\])(:(?P<port>\d{1,5}))?(/[\w./-]*)?", re.ASCII)
MAX_OBJECT_BYTES = 256 << 20  # A full part has about 20 MB.
REQUEST_TIMEOUT = timedelta(minutes=2)
RETRY_PAUSES_S = (0.5, 2.0, 10.0)
"""The library's own retries are off. They do not cover an upload after a timeout or a conflict."""
MAX_FAILED_TENANTS = 3  # Since the last written part. If the storage hangs, each tenant costs minutes.
LISTING_TIMEOUT_S = 900.0  # A faulty storage can return the same page forever.
TEMPORARY_PREFIX = "postseal-part-"
ABANDONED_AFTER_S = 3_600.0
"""A younger temporary folder is never removed, because its run may not have locked it yet."""
OBJECT_CODES = re.compile(r"AccessDenied|EntityTooLarge|InvalidObjectState|KMS\.(?!Throttling)")
"""The lasting S3 errors that can affect a single object."""
BRIEF_CODES = re.compile(r"RequestTimeout|OperationAborted|KMS\.Throttling")
"""The S3 errors that a retry can overcome."""
BRIEF_STATUSES = {408, *range(500, 600)} - {501}
SLOW_LINK = "Each file must arrive within two minutes. On a slow link, archive to a folder and upload that."
DEFAULT_ADVICE = (  # The library follows a redirect to another host, but drops the signature.
    "Check the bucket, its permissions and free space, the credentials and AWS_REGION. "
    "AWS_ENDPOINT_URL must not redirect."
)
S3_ADVICE = {
    "RequestTimeout": f"Check the network. {SLOW_LINK}",
    "NotImplemented": "Use a storage that supports If-None-Match and SHA-256 checksums in uploads.",
    "XAmzContentSHA256Mismatch": "Check that the storage has SHA-256 checksums, and that no proxy changes uploads.",
    "InvalidObjectState": "Restore the object from its storage class.",
    "KMS.ThrottlingException": "Repeat the command later.",
    "RequestTimeTooSkewed": "Correct this machine's clock.",
}


class ObjectRefused(StorageError):
    """The bucket refuses one object or prefix. Other tenants and parts may still work."""


class _BriefFault(StorageError):
    """A failure of the bucket that a retry can overcome."""


def _retrying[**P, T](request: Callable[P, Awaitable[T]]) -> Callable[P, Awaitable[T]]:
    @wraps(request)
    async def repeat(*args: P.args, **kwargs: P.kwargs) -> T:
        for pause_s in RETRY_PAUSES_S:
            with suppress(_BriefFault):
                return await request(*args, **kwargs)
            await asyncio.sleep(pause_s)
        return await request(*args, **kwargs)

    return repeat


class Folder:
    """Parts on a file system."""

    def __init__(self, root: Path) -> None:
        if not (exists(root) and root.is_dir()):
            raise StorageError(f"There is no folder {root}. Create it, or mount its disk.")
        self._root, self.location = root, str(root)

    async def has_folder(self, tenant: str) -> bool:
        """Whether the tenant has a folder here, even an empty one."""
        return exists(self._root / tenant)

    @asynccontextmanager
    async def create(self, tenant: str, part: str) -> AsyncGenerator[Path]:
        """Yield a folder for a part's synced files, then publish the part. The caller holds the tenant's lock."""
        folder = self._root / tenant
        folder.mkdir(mode=0o700, exist_ok=True)
        for leftover in folder.glob(f"*Z-*{backup.UNFINISHED}"):
            _remove_if_abandoned(leftover)
        with backup.unfinished_folder(folder / part) as unfinished:
            yield unfinished
            unfinished.rename(folder / part)
        await asyncio.to_thread(sync_folder, folder)
        await asyncio.to_thread(sync_folder, self._root)

    @asynccontextmanager
    async def open(self, tenant: str, part: str, _files: Collection[str]) -> AsyncGenerator[Path]:
        """Yield a part's folder, which may be missing."""
        yield self._root / tenant / part

    async def list_names(self, tenant: str) -> set[str]:
        """Return the names of the tenant's parts, and of anything else beside them."""
        return {each.name for each in (self._root / tenant).glob("*")}


def _remove_if_abandoned(unfinished: Path) -> None:
    """Remove a killed run's folder. This run may have stalled and lost the tenant's lock, so check the folder's too."""
    with suppress(OSError), ExitStack() as stack:
        stack.callback(os.close, lock := os.open(unfinished, os.O_RDONLY | os.O_DIRECTORY))
        if try_lock(lock):
            shutil.rmtree(unfinished)


class Bucket:
    """Parts in S3, which the AWS_* variables configure. All methods raise StorageError if S3 fails.

    Each request gets its own daemon thread, so a cancelled command starts no further request and exits at once.
    The library's async methods are no alternative, because they can abort the interpreter at its exit.
    """

    def __init__(self, bucket: str, prefix: str) -> None:
        try:
            from obstore.store import S3Store  # noqa: PLC0415 - the library is optional
        except ImportError:
            raise StorageError(
                "The S3 client is missing. Run `pip install '.[s3]'` in postseal's repository."
            ) from None
        _check_environment()
        self.location = f"s3://{bucket}{prefix}"
        with self._hiding_secrets("list"):
            self._store = S3Store(
                bucket,
                prefix=prefix,
                checksum_algorithm="SHA256",  # Object Lock requires a checksum.
                client_options={"timeout": REQUEST_TIMEOUT, "allow_http": os.environ.get("AWS_ALLOW_HTTP") == "true"},
                retry_config={"max_retries": 0},
            )

    async def check(self) -> None:
        """Require a bucket that can be listed. Otherwise a wrong bucket or endpoint would look like lost parts."""
        await self._has_object("")
        try:
            absent = await self._download(f"absent-{secrets.token_hex(8)}")
        except StorageError:  # The credentials may cover only the tenants' folders.
            return
        if absent is not None:  # The library takes any web page for an empty listing.
            raise StorageError(
                f"{self.location} returns an object that does not exist, so the server is not S3. "
                "Check AWS_ENDPOINT_URL, and any proxy or login page before the storage."
            )

    async def has_folder(self, tenant: str) -> bool:
        """Whether the tenant has an object here, even one that only stands for an empty folder."""
        return await self._has_object(f"{tenant}/")

    @_retrying
    async def _has_object(self, folder: str) -> bool:
        with self._hiding_secrets("list", folder):
            pages = self._store.list(folder, chunk_size=1)  # pyright: ignore[reportUnknownMemberType]
            return bool(await asyncio.wait_for(run_in_thread(lambda: next(pages, None)), LISTING_TIMEOUT_S))

    @asynccontextmanager
    async def create(self, tenant: str, part: str) -> AsyncGenerator[Path]:
        """Yield a folder for a part's files, then upload each and read it back. Never replaces an object."""
        with _temporary_folder() as folder:
            yield Path(folder)
            for file in sorted(backup.list_files(Path(folder)).values(), key=lambda file: file.name == backup.MANIFEST):
                await self._upload(f"{tenant}/{part}/{file.name}", file.read_bytes())

    @_retrying
    async def _upload(self, key: str, content: bytes) -> None:
        from obstore.exceptions import AlreadyExistsError  # noqa: PLC0415

        # If a response was lost, the retry finds its own object. The comparison below tells if it is ours.
        with self._hiding_secrets("write to", key), suppress(AlreadyExistsError):
            await run_in_thread(partial(self._store.put, key, content, mode="create", use_multipart=False))
        if (stored := await run_in_thread(partial(self._read, key))) != content:
            kind = _BriefFault if stored is None else StorageError  # The library reports any 409 as an existing object.
            raise kind(f"{self.location}/{key} is missing or differs from its upload. Check the bucket, then repeat.")

    @asynccontextmanager
    async def open(self, tenant: str, part: str, files: Collection[str]) -> AsyncGenerator[Path]:
        """Yield a temporary copy of the part's `files` that exist. An ArchiveError names the URL, not the copy."""
        url = f"{self.location}/{tenant}/{part}"
        if unknown := (await self._list(f"{tenant}/{part}/")).difference(files):
            raise ArchiveError(f"{url} was edited: its manifest does not list {min(unknown)}. Move that file out.")
        with _temporary_folder() as folder:
            for name in files:
                if (content := await self._download(f"{tenant}/{part}/{name}")) is not None:
                    Path(folder, name).write_bytes(content)  # noqa: ASYNC240 - a thread could outlive the folder
            try:
                yield Path(folder)
            except ArchiveError as error:
                raise ArchiveError(str(error).replace(folder, url)) from None

    async def list_names(self, tenant: str) -> set[str]:
        """Return the names of the tenant's parts, and of anything else beside them."""
        return {name.partition("/")[0] for name in await self._list(f"{tenant}/")}

    @_retrying
    async def _list(self, folder: str) -> set[str]:
        """Return the keys below a folder, relative to it. Omits the object that some tools create for the folder."""
        with self._hiding_secrets("list", folder):
            pages = self._store.list(folder)  # pyright: ignore[reportUnknownMemberType]
            keys = run_in_thread(lambda: {each["path"][len(folder) :] for page in pages for each in page} - {""})
            return await asyncio.wait_for(keys, LISTING_TIMEOUT_S)

    @_retrying
    async def _download(self, key: str) -> bytes | None:
        return await run_in_thread(partial(self._read, key))

    def _read(self, key: str) -> bytes | None:
        """Return an object, or None if it is missing. An oversized object is empty, so that its checksum fails."""
        with self._hiding_secrets("read from", key), suppress(FileNotFoundError):
            content = bytearray()
            for chunk in self._store.get(key):
                content += chunk
                if len(content) > MAX_OBJECT_BYTES:
                    return b""
            return bytes(content)
        return None

    @contextmanager
    def _hiding_secrets(self, action: str, key: str = "") -> Generator[None]:
        """Keep only the code of an error. Its message quotes the endpoint and the response, which can echo a token."""
        try:
            yield
        except Exception as error:  # noqa: BLE001 - the library also raises built-in exceptions
            kind, problem = _explain(error, is_rows_file=key.endswith(backup.ROWS_SUFFIX))
            raise kind(f"Cannot {action} {self.location}/{key}: {problem}") from None
        except BaseException as error:
            if type(error).__name__ != "PanicException":  # The library does not export this class.
                raise
            advice = "Check the URLs and names in the AWS_* variables."
            raise StorageError(f"Cannot {action} {self.location}/{key}: the S3 client has failed. {advice}") from None


def _explain(error: Exception, *, is_rows_file: bool) -> tuple[type[StorageError], str]:
    """Return the class for an error of the library, and a message with the cause and the fix."""
    message = str(error)  # The library has no attributes for the status and the code.
    if status := re.search(r"status code: (429|50[0234])", message):
        return _BriefFault, f"HTTP {status[1]}. The storage is busy or unavailable. Repeat the command later."
    if found := re.search(r"<Code>((?:KMS\.)?[A-Za-z]{1,40}|XAmzContentSHA256Mismatch)</Code>", message):
        code = found[1]
        kind = _BriefFault if BRIEF_CODES.match(code) else ObjectRefused if OBJECT_CODES.match(code) else StorageError
        return kind, f"{code}. {S3_ADVICE.get(code, DEFAULT_ADVICE)}"
    if status := re.search(r"status code: (\d{3})", message):
        advice = "Check AWS_ENDPOINT_URL, and the rules and body limit of any proxy before the storage."
        kind = (
            _BriefFault if int(status[1]) in BRIEF_STATUSES else ObjectRefused if status[1] == "413" else StorageError
        )
        return kind, f"HTTP {status[1]}. {advice}"
    if "Received redirect" in message:
        return StorageError, "the storage redirects the request. Check AWS_REGION and AWS_ENDPOINT_URL."
    if "invalid path" in message:
        return StorageError, "an object's key contains `//`, `/./`, `/../` or a control character. Rename that object."
    kind = StorageError if isinstance(error, TimeoutError) else _BriefFault  # TimeoutError is LISTING_TIMEOUT_S.
    if is_rows_file:  # Earlier requests have worked, so the settings are correct.
        return kind, f"no usable response in time. Check the network. {SLOW_LINK}"
    return kind, (
        "no usable response in time. Check the network, the certificate, AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, "
        "AWS_REGION and AWS_ENDPOINT_URL. An http:// endpoint needs AWS_ALLOW_HTTP=true."
    )


@contextmanager
def _temporary_folder() -> Generator[str]:
    """Yield a folder for the local copy of a part. Raises StorageError, so that the part does not count as broken."""
    try:
        for leftover in Path(gettempdir()).glob(f"{TEMPORARY_PREFIX}*"):
            with suppress(OSError):
                if time.time() - leftover.lstat().st_mtime > ABANDONED_AFTER_S:
                    _remove_if_abandoned(leftover)
        with TemporaryDirectory(prefix=TEMPORARY_PREFIX) as folder, ExitStack() as stack:
            stack.callback(os.close, lock := os.open(folder, os.O_RDONLY | os.O_DIRECTORY))
            with suppress(OSError):  # Without locks, other runs cannot remove the folder either.
                try_lock(lock)
            yield folder
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.ENOENT):  # ENOENT: no temporary folder is writable.
            raise
        raise StorageError(
            f"Cannot write a temporary file: {error.strerror}. Free some space, or set TMPDIR."
        ) from None


def _check_environment() -> None:
    """Refuse the common mistakes on which the library panics."""
    for name, value in os.environ.items():
        if name.startswith("AWS_") and not value.isprintable():
            raise StorageError(f"{name} contains a line break or another control character. Remove it.")
        if name in ("AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"):
            url = ENDPOINT_URL.fullmatch(value)
            if not url or int(url["port"] or 0) > MAX_PORT or not is_valid_host(url["host"].removesuffix(".")):
                raise StorageError(f"{name} is invalid. Write it as https://HOST:PORT, or unset it.")
        if name in ("AWS_REGION", "AWS_DEFAULT_REGION") and not re.fullmatch(r"[\w.:-]*", value, re.ASCII):
            raise StorageError(f"{name} is invalid. Write a name such as eu-west-1, without quotes.")


type Storage = Folder | Bucket


async def open_storage(location: str) -> Storage:
    """Open an existing folder or `s3://BUCKET/PREFIX`. Raises StorageError, which never quotes an invalid URL."""
    if url := S3_URL.fullmatch(location):
        bucket = Bucket(url["bucket"], url["prefix"])
        await bucket.check()
        return bucket
    if not location or ":/" in location:
        raise StorageError(
            "The archive's location is invalid. Name a folder or s3://BUCKET/PREFIX, without credentials. "
            "A prefix has letters, digits and . _ = - /"
        )
    return Folder(Path(location).expanduser().absolute())  # noqa: ASYNC240 - no other task runs yet


@dataclass(slots=True)
class Archived:
    """The totals of a run."""

    parts: int = 0
    identities: int = 0
    audit_events: int = 0
    size_bytes: int = 0
    kept_identities: int = 0  # of events that are old enough, but still needed
    skipped: list[str] = field(default_factory=list[str])  # tenants that have a legal hold or are not active here
    locked: list[str] = field(default_factory=list[str])  # tenants left unfinished because of another session's lock
    failed: list[str] = field(default_factory=list[str])  # tenants whose files cannot be written, each with the cause


class _Protected(Exception):
    """The tenant has a legal hold or a fence."""


async def archive(
    access: Access, storage: Storage, age: timedelta, account: str, *, only: str | None = None, grace_hours: int = 0
) -> Archived:
    """Archive the events older than `age`, of all tenants or `only` one. After any error, it is safe to call again.

    Raises AdminError within `grace_hours` of a failover or a restore, which may have lost a legal hold.
    """
    async with open_cell(access, "") as cell:
        existing = "SELECT tenant FROM tenants EXCEPT SELECT tenant FROM fences WHERE state = 'deleted'"
        tenants = [name for (name,) in await cell.query(existing) if only in (None, name)]
        fenced = {name for (name,) in await cell.query("SELECT tenant FROM fences")}
        [[before]] = await cell.query("SELECT now() - %(age)s", age=age)
        await clock.require_agreement(cell.connection)
        archived = {name for (name,) in await cell.query("SELECT DISTINCT tenant FROM archive_parts")}
    if only is not None and not tenants:
        raise AdminError(Reason.NOT_FOUND, f"there is no tenant {only!r}: see `postseal tenant list`")
    expected = sorted(archived.intersection(tenants) - fenced)
    if only and only not in archived | fenced and archived - fenced:  # A first part may go to a location of its own.
        expected = [only, *sorted(archived - fenced)]
    await _require_earlier_parts(storage, expected)
    totals = Archived(skipped=sorted(fenced.intersection(tenants)))  # A running move holds its tenant's lock.
    failures, parts_at_failure = 0, 0  # The storage's failures since it last stored a part.
    for tenant in sorted(set(tenants) - fenced):
        try:
            async with open_cell(access, tenant) as cell:
                # Each tenant has a new connection, which may follow a failover.
                if suspension := await explain_suspension(cell.connection, grace_hours):
                    raise AdminError(Reason.CONFLICT, suspension)
                await _archive_tenant(cell, storage, before, account, totals)
        except _Protected:
            totals.skipped.append(tenant)
        except TenantLocked, LockNotAvailable, DeadlockDetected:
            totals.locked.append(tenant)
        except (ArchiveError, ObjectRefused) as error:  # Each tenant has its own folder.
            totals.failed.append(f"{tenant} ({error})")
        except StorageError as error:  # A slow link may stop only the tenants that have large files.
            totals.failed.append(f"{tenant} ({error})")
            failures = failures + 1 if totals.parts == parts_at_failure else 1
            parts_at_failure = totals.parts
            if failures >= MAX_FAILED_TENANTS:
                totals.failed.append("all later tenants (not tried: use --tenant to archive one of them)")
                break
        except OSError as error:
            totals.failed.append(f"{tenant} ({error.strerror or error}: check its folder and the free space)")
        except DataError as error:
            totals.failed.append(f"{tenant} (a stored value caused {describe_error(error)}: see PostgreSQL's log)")
    return totals


async def _require_earlier_parts(storage: Storage, tenants: list[str]) -> None:
    """Raise StorageError if none of `tenants` has a folder, as in an empty mount point or a mistyped prefix."""
    refusal = None
    for tenant in tenants:
        try:
            if await storage.has_folder(tenant):
                return
        except ObjectRefused as error:
            refusal = error
    if refusal:
        raise refusal
    if tenants:
        raise StorageError(
            f"{storage.location} has none of the earlier parts. Check --to, mount the archive's disk, or copy the "
            f"parts here. To use this location without them, create the folder {storage.location}/{tenants[0]}/. "
            "`postseal verify --archive` then fails until all parts are in one location."
        )


# Arrays pass between these statements as text, because only PostgreSQL reads them.

# The last sequence of each stream that may be archived. This limit never decreases, so it needs no lock. Archiving
# can raise the replay floor to it, so it must lie below any gap. It must also be below `highest`: a cloned device would
# take a floor at `highest` for an operator's decision, and would not notice that it is a clone.
LIMITS: LiteralString = """
SELECT array_agg(stream)::text, array_agg(least(s.contiguous, s.highest - 1, r.first - 1, (
           SELECT min(p.sequence) - 1 FROM payloads p WHERE p.tenant = s.tenant AND p.stream = s.stream
       )))::text
FROM streams s
LEFT JOIN (
    SELECT stream, min(first_sequence) AS first FROM feed_ranges WHERE tenant = %(tenant)s GROUP BY stream
) AS r USING (stream)
WHERE s.tenant = %(tenant)s
"""

NEXT_WINDOW: LiteralString = """
SELECT max(id)
FROM (SELECT id, at FROM audit_events WHERE tenant = %(tenant)s AND id > %(after)s ORDER BY id LIMIT %(rows)s) AS a
WHERE at < %(before)s
"""

# No index leads from an audit event to its identity. So each stream is read up to its first identity that is younger
# than the window, and GROUP BY pairs the rows: unlike a join, it cannot be planned as a nested loop.
CHOOSE: LiteralString = """
WITH events AS MATERIALIZED (
    SELECT id, at, event_identity, outcome IN ('accepted', 'reordered', 'gap') AS is_acceptance FROM audit_events
    WHERE tenant = %(tenant)s AND id > %(after)s AND id <= %(through)s AND action = 'envelope' AND at < %(before)s
), candidates AS (
    SELECT i.* FROM unnest(%(streams)s::bigint[], %(limits)s::bigint[]) AS l (stream, last)
    CROSS JOIN LATERAL (
        SELECT event_identity, stream, sequence FROM identities i
        WHERE i.tenant = %(tenant)s AND i.stream = l.stream AND i.sequence <= least(l.last, (
            SELECT y.sequence - 1 FROM identities y
            WHERE y.tenant = %(tenant)s AND y.stream = l.stream AND y.sequence <= l.last
              AND y.accepted_at > (SELECT coalesce(max(at), '-infinity') + interval '5 seconds' FROM events)
            ORDER BY y.sequence LIMIT 1
        ))
        ORDER BY i.sequence
    ) AS i
), pairs AS (
    SELECT max(stream) AS stream, max(sequence) AS sequence, max(id) AS id
    FROM (
        SELECT *, NULL::bigint AS id FROM candidates
        UNION ALL
        SELECT event_identity, NULL, NULL, id FROM events WHERE is_acceptance
    ) AS each
    GROUP BY event_identity HAVING count(stream) = 1 AND count(id) = 1
)
SELECT array_agg(stream ORDER BY stream, sequence)::text, array_agg(sequence ORDER BY stream, sequence)::text,
       nullif(array_agg(id) || ARRAY(SELECT id FROM events WHERE NOT is_acceptance), '{}')::text,
       (SELECT count(*) FROM events WHERE is_acceptance) - count(*)
FROM pairs
"""

_CHOSEN_IDENTITIES: LiteralString = """ctid = ANY (ARRAY(
    SELECT (
        SELECT i.ctid FROM identities i
        WHERE i.tenant = %(tenant)s AND i.stream = c.stream AND i.sequence BETWEEN c.sequence AND c.sequence
        ORDER BY i.sequence LIMIT 1
    )
    FROM unnest(%(streams)s::bigint[], %(sequences)s::bigint[]) AS c (stream, sequence)
))"""

# A page is a row of `fingerprints`. Each page that gets new members is replaced, and split evenly if it overflows.
# Members below a stream's first page start pages of their own.
ADD_FINGERPRINTS: LiteralString = """
WITH added AS MATERIALIZED (
    SELECT i.stream, n.kind, n.member, (
        SELECT f.ctid FROM fingerprints f
        WHERE f.tenant = i.tenant AND f.stream = i.stream AND f.kind = n.kind AND f.first <= n.member
        ORDER BY f.first DESC LIMIT 1
    ) AS page
    FROM identities i
    CROSS JOIN LATERAL (VALUES
        ('e'::"char", event_id), ('k', idempotency_hash), ('i', encode(substr(event_identity, 1, 16), 'hex')::uuid)
    ) AS n (kind, member)
    WHERE i.{chosen}
), replaced AS (
    DELETE FROM fingerprints WHERE ctid = ANY (ARRAY(SELECT page FROM added))
    RETURNING stream, kind, members, ctid AS page
), merged AS (
    SELECT stream, kind, array_agg(member ORDER BY member) AS members, count(*) AS size,
           (count(*) - 1) / %(page_size)s + 1 AS pages
    FROM (TABLE added UNION ALL SELECT stream, kind, unnest(members), page FROM replaced) AS each
    GROUP BY stream, kind, page
)
INSERT INTO fingerprints (tenant, stream, kind, first, members)
SELECT %(tenant)s, stream, kind, members[n * size / pages + 1], members[n * size / pages + 1 : (n + 1) * size / pages]
FROM merged, generate_series(0, pages - 1) AS n
""".replace("{chosen}", _CHOSEN_IDENTITIES)

REMOVE: dict[str, LiteralString] = {
    "identities": "DELETE FROM identities WHERE {chosen}".replace("{chosen}", _CHOSEN_IDENTITIES),
    "audit_events": "DELETE FROM audit_events WHERE tenant = %(tenant)s AND id = ANY (%(ids)s::bigint[])",
}

# Streams are locked in the same order as in a group commit. Under that lock, a group commit sees either the identities
# or their fingerprints.
RAISE_FLOORS: LiteralString = """
WITH locked AS MATERIALIZED (
    SELECT stream, c.last
    FROM (
        SELECT stream, max(sequence) AS last
        FROM unnest(%(streams)s::bigint[], %(sequences)s::bigint[]) AS c (stream, sequence) GROUP BY stream
    ) AS c JOIN streams s USING (stream)
    WHERE s.tenant = %(tenant)s ORDER BY stream FOR NO KEY UPDATE OF s
)
UPDATE streams s SET floor = greatest(floor, l.last), archived = greatest(archived, l.last)
FROM locked l WHERE s.tenant = %(tenant)s AND s.stream = l.stream
"""
IS_PROTECTED: LiteralString = """
SELECT 1 FROM holds WHERE tenant = %(tenant)s UNION ALL SELECT 1 FROM fences WHERE tenant = %(tenant)s
"""
INSERT_PART: LiteralString = "INSERT INTO archive_parts VALUES (%(tenant)s, %(part)s, %(sha256)s, %(identities)s)"


async def _archive_tenant(cell: Cell, storage: Storage, before: datetime, account: str, totals: Archived) -> None:
    """Walk the audit log in windows of PART_ROWS, up to the first window without an old event."""
    if await cell.query(IS_PROTECTED):
        raise _Protected
    # Whatever the statistics say, the work for one part must not grow with the tables.
    await cell.query("SET enable_seqscan = off")
    await cell.query("SET enable_bitmapscan = off")
    [[all_streams, limits]] = await cell.query(LIMITS)
    after = 0
    while through := (await cell.query(NEXT_WINDOW, after=after, before=before, rows=PART_ROWS))[0][0]:
        [[streams, sequences, ids, kept]] = await cell.query(
            CHOOSE, after=after, through=through, before=before, streams=all_streams, limits=limits
        )
        after = through
        totals.kept_identities += kept
        if ids is None:
            continue
        manifest = await _move_part(cell, storage, {"streams": streams, "sequences": sequences, "ids": ids}, account)
        totals.parts += 1
        totals.identities += manifest.rows["identities"]
        totals.audit_events += manifest.rows["audit_events"]
        totals.size_bytes += manifest.size_bytes


async def _move_part(cell: Cell, storage: Storage, chosen: dict[str, Any], account: str) -> backup.Manifest:
    async with cell.transaction():
        await cell.query(ADD_FINGERPRINTS, page_size=PAGE_FINGERPRINTS, **chosen)
        part, manifest = await _remove_to_files(cell, storage, chosen)
        # The locks that others wait for come last. Placing a legal hold locks the tenant's row too.
        await cell.query("SELECT 1 FROM tenants WHERE tenant = %(tenant)s FOR NO KEY UPDATE")
        if await cell.query(IS_PROTECTED):
            raise _Protected
        detail = {"part": part, "sha256": manifest.sha256, "identities": manifest.rows["identities"]}
        await cell.query(INSERT_PART, **detail)
        await record_event(cell.connection, tenant=cell.tenant, account=account, action="archive.write", detail=detail)
        await cell.query(RAISE_FLOORS, **chosen)
    return manifest


async def _remove_to_files(cell: Cell, storage: Storage, chosen: dict[str, Any]) -> tuple[str, backup.Manifest]:
    """Delete the chosen rows and write them to a new, durable part. Returns its name and manifest."""
    [[now, server]] = await cell.query("SELECT now(), current_setting('server_version')")
    part, rows = f"{now:%Y%m%dT%H%M%SZ}-{secrets.token_hex(4)}", dict[str, int]()
    async with storage.create(cell.tenant, part) as unfinished:
        with ExitStack() as files:
            for table, delete in REMOVE.items():
                cursor, statement = cell.connection.cursor(), f"COPY ({delete} RETURNING *) TO STDOUT (HEADER)"
                with backup.write_rows(unfinished, table, files) as write:
                    async with cursor.copy(statement, chosen | {"tenant": cell.tenant}) as copy:
                        async for row in copy:
                            write(row)
                rows[table] = cursor.rowcount
            manifest = backup.build_manifest(unfinished, migrations()[-1].version, server, now, rows, sequences={})
            files.callback(backup.write_manifest, unfinished, manifest)
            syncing = start_shared(asyncio.to_thread(files.pop_all().close))  # Syncing must not stop the heartbeats.
        try:
            await wait_shared(syncing)
        finally:
            await asyncio.wait([syncing])  # A cancelled run removes the folder, so the thread must end first.
    return part, manifest


async def verify_parts(conninfo: str, storage: Storage, report: Report, progress: Progress = no_progress) -> None:
    """Report each recorded part that is missing or damaged, or that has an event which ingest would not recognise.

    A part that is not recorded is no violation, because an interrupted run or a restore also leaves one.
    """
    files = [backup.MANIFEST, *(table + backup.ROWS_SUFFIX for table in REMOVE)]
    conninfo = accept_read_only(conninfo)
    async with watched(await connect(conninfo, prepare=False), conninfo) as connection:
        cursor = await connection.execute("SELECT tenant, part, sha256 FROM postseal.archive_parts ORDER BY 1, 2")
        for done, (tenant, part, sha256) in enumerate(await cursor.fetchall()):
            progress("archive parts", done, cursor.rowcount)
            try:
                async with storage.open(tenant, part, files) as folder:
                    await _verify_part(connection, folder, sha256)
                continue
            except (ArchiveError, ObjectRefused) as error:
                detail = str(error)
            except OSError as error:
                detail = f"The part {part} cannot be read: {error.strerror or error}."
            # The tenant may have been moved or deleted since the list was read.
            recorded = "SELECT FROM postseal.archive_parts WHERE tenant = %s AND part = %s"
            if (await connection.execute(recorded, [tenant, part])).rowcount:
                report.add(Violation(Invariant.ARCHIVE_BROKEN, tenant, detail=detail))
        # Another cell may use the same storage for its tenants.
        active = "SELECT tenant FROM postseal.tenants EXCEPT SELECT tenant FROM postseal.fences ORDER BY 1"
        for (tenant,) in await (await connection.execute(active)).fetchall():
            try:
                stored = await storage.list_names(tenant)
            except OSError, ObjectRefused:  # The loop above has reported each recorded part that cannot be read.
                continue
            cursor = await connection.execute("SELECT part FROM postseal.archive_parts WHERE tenant = %s", [tenant])
            unrecorded = stored - {part for (part,) in await cursor.fetchall()}
            report.unrecorded_parts += [f"{tenant}/{name}" for name in sorted(unrecorded)]


async def _verify_part(connection: Connection, part: Path, sha256: str) -> None:
    manifest = backup.read_manifest(part)
    if manifest.sha256 != sha256:
        raise ArchiveError(f"{part} was replaced: the database has another SHA-256 for it.")
    backup.check_files(part, manifest)
    unknown = manifest.rows["identities"]
    await open_snapshot(connection)
    await connection.execute(f"SELECT {SET_PLANS}")
    with gzip.open(part / f"identities{backup.ROWS_SUFFIX}", "rt") as file:
        reader = csv.DictReader(file, delimiter="\t")
        while rows := list(islice(reader, BATCH_ROWS)):
            parameters = {
                "tenants": [row["tenant"] for row in rows],
                "streams": [row["stream"] for row in rows],
                "event_ids": [row["event_id"] for row in rows],
                "hashes": [row["idempotency_hash"] for row in rows],
                "identities": [row["event_identity"].removeprefix(r"\\x")[:32] for row in rows],
            }
            unknown -= sum(map(all, await (await connection.execute(LOOK_UP_ARCHIVED, parameters)).fetchall()))
    await connection.execute("COMMIT")
    if unknown:
        raise ArchiveError(f"{unknown} events of {part} lack a fingerprint, so they could be accepted again.")
