"""Reading streams, envelopes and public keys, and waiting for new envelopes.

A device can read its own streams, and a consumer all streams of its projects. Everything else is `not_found`.
Functions that take a caller raise Refused (`role_forbidden`, `not_found`) and Unavailable.
"""

import asyncio
import hmac
import random
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import LiteralString, Self

import psycopg
import structlog
from msgspec import UNSET, UnsetType
from psycopg import sql
from structlog.typing import FilteringBoundLogger

from postseal.database.pool import Database
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection, abort, within_deadline
from postseal.errors import Reason, Refused, Unavailable
from postseal.ingest.store import Group
from postseal.logs import where
from postseal.registry import streams
from postseal.registry.authentication import Role, VerifiedIdentity, require_role
from postseal.registry.feed import FeedKey, read_heads
from postseal.registry.keys import ACCEPT_UNTIL_NOW, STATE_NOW
from postseal.registry.operation import Result, milliseconds
from postseal.registry.streams import Stream
from postseal.rules.stream import StreamKey
from postseal.wire.envelope import to_base64url

PAGE_PAYLOAD_BYTES = 256 * 1024
"""A page ends with the envelope that brings its payloads to this size."""
POLL_S = 1.0  # the longest interval between polls
MIN_POLL_S = 0.05
NOTIFY_EVERY_S = 0.05
NO_LISTENER_PAUSE_S = 1.0
RECONNECT_S = 1.0
LISTENER = "postseal hints"  # the application name of listening sessions
MAX_HINT_BYTES = 7999  # PostgreSQL's limit for a NOTIFY payload

_log: FilteringBoundLogger = structlog.get_logger("postseal.notify")


async def read_streams(
    database: Database, caller: VerifiedIdentity, project: str, *, after: str, limit: int
) -> list[Stream]:
    """Return up to `limit` streams, ordered by producer and starting after the producer `after`."""
    require_role(caller, Role.DEVICE, Role.CONSUMER)
    if caller.role is Role.DEVICE:
        own = caller.device or ""
        return [await read_stream(database, caller, project, own)] if after < own else []
    require_project(caller, project)
    return await database.transact(
        lambda connection: streams.page(connection, caller.tenant, project, after=after, rows=limit),
        tenant=caller.tenant,
    )


async def read_stream(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> Stream:
    """Return one stream with its cursor."""
    require_role(caller, Role.DEVICE, Role.CONSUMER)
    if caller.role is Role.DEVICE and producer != caller.device:
        raise _not_found()
    require_project(caller, project)
    return await database.transact(
        lambda connection: _find(connection, caller, project, producer), tenant=caller.tenant
    )


@dataclass(frozen=True, slots=True)
class EnvelopeRow:
    """A retained envelope. `payload` and `signature` are None once they have expired."""

    sequence: int
    event_identity: bytes
    accepted_at: datetime
    keyid: str
    fits: bool  # False if earlier rows have used up PAGE_PAYLOAD_BYTES
    payload: bytes | None
    signature: bytes | None


@dataclass(frozen=True, slots=True)
class ClosedRange:
    """An inclusive range of sequences that will never arrive, because the replay floor was raised over them."""

    first: int
    last: int


@dataclass(frozen=True, slots=True)
class Page:
    """Envelopes and closed ranges in order, up to the contiguous cursor. No sequence is skipped."""

    stream: StreamKey
    items: list[EnvelopeRow | ClosedRange]
    contiguous: int
    next_after: int


# The innermost LIMIT bounds the rows before their sizes are summed. An expired payload is hidden even before the sweep
# deletes it, unless the tenant has a legal hold.
READ_ENVELOPES: LiteralString = """
SELECT sequence, event_identity, accepted_at, keyid, fits,
       CASE WHEN fits THEN payload END, CASE WHEN fits THEN signature END
FROM (
    SELECT *, coalesce(sum(octet_length(payload)) OVER before, 0) < %(max_bytes)s AS fits
    FROM (
        SELECT i.sequence, i.event_identity, i.accepted_at, i.keyid, p.payload, p.signature
        FROM identities i
        LEFT JOIN payloads p ON p.tenant = i.tenant AND p.stream = i.stream AND p.sequence = i.sequence
                            AND (p.expires_at IS NULL OR clock_timestamp() < p.expires_at
                                 OR EXISTS (SELECT FROM holds h WHERE h.tenant = %(tenant)s))
        WHERE i.tenant = %(tenant)s AND i.stream = %(stream)s
          AND %(after)s < i.sequence AND i.sequence <= %(through)s
        ORDER BY i.sequence LIMIT %(limit)s
    ) AS page
    WINDOW before AS (ORDER BY sequence ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
) AS measured
ORDER BY sequence
"""


async def read_page(
    database: Database, caller: VerifiedIdentity, project: str, producer: str, *, after: int, limit: int
) -> Page:
    """Return up to `limit` items that follow the sequence `after`."""
    require_role(caller, Role.CONSUMER)
    require_project(caller, project)

    async def work(connection: Connection) -> Page:
        stream = await _find(connection, caller, project, producer)
        contiguous = stream.cursor.contiguous
        parameters = {
            "tenant": stream.key.tenant,
            "stream": stream.key.stream,
            "after": after,
            "through": contiguous,
            "limit": limit,
            "max_bytes": PAGE_PAYLOAD_BYTES,
        }
        rows = [EnvelopeRow(*row) for row in await (await connection.execute(READ_ENVELOPES, parameters)).fetchall()]
        items = list(_in_order(rows, after=after, through=contiguous, limit=limit))[:limit]
        return Page(stream.key, items, contiguous, _end(items[-1]) if items else after)

    return await database.transact(work, tenant=caller.tenant)


def _in_order(rows: list[EnvelopeRow], *, after: int, through: int, limit: int) -> Iterator[EnvelopeRow | ClosedRange]:
    """Yield the rows that fit and a ClosedRange for each gap, which only the replay floor can have closed."""
    expected = after + 1
    for row in rows:
        if not row.fits:
            return
        if expected < row.sequence:
            yield ClosedRange(expected, row.sequence - 1)
        yield row
        expected = row.sequence + 1
    if len(rows) < limit and expected <= through:
        yield ClosedRange(expected, through)


def _end(item: EnvelopeRow | ClosedRange) -> int:
    return item.last if isinstance(item, ClosedRange) else item.sequence


class ProducerKey(Result):
    """A public key in base64url. A retiring key has `acceptUntilMs`."""

    keyid: str
    public_key: str
    state: str
    registered_at_ms: int
    changed_at_ms: int
    accept_until_ms: int | UnsetType = UNSET


LIST_KEYS: LiteralString = """
SELECT k.keyid, k.public_key, {state}, {accept_until}, k.registered_at, k.changed_at
FROM keys k WHERE k.tenant = %(tenant)s AND k.device = %(device)s
ORDER BY k.registered_at, k.keyid
""".replace("{state}", STATE_NOW).replace("{accept_until}", ACCEPT_UNTIL_NOW)


async def read_keys(database: Database, caller: VerifiedIdentity, project: str, producer: str) -> list[ProducerKey]:
    """Return the public keys that verify a producer's envelopes, including tombstones, oldest first."""
    require_role(caller, Role.CONSUMER)
    require_project(caller, project)

    async def work(connection: Connection) -> list[ProducerKey]:
        await _find(connection, caller, project, producer)
        cursor = await connection.execute(LIST_KEYS, {"tenant": caller.tenant, "device": producer})
        return [
            ProducerKey(
                keyid,
                to_base64url(public_key),
                state,
                milliseconds(registered_at),
                milliseconds(changed_at),
                milliseconds(accept_until) if accept_until else UNSET,
            )
            for keyid, public_key, state, accept_until, registered_at, changed_at in await cursor.fetchall()
        ]

    return await database.transact(work, tenant=caller.tenant)


async def _find(connection: Connection, caller: VerifiedIdentity, project: str, producer: str) -> Stream:
    stream = await streams.find(connection, caller.tenant, project, producer)
    if stream is None:
        raise _not_found()
    return stream


def require_project(caller: VerifiedIdentity, project: str) -> None:
    """Raise `not_found` unless the project is one of the caller's."""
    if project not in caller.projects:
        raise _not_found()


def _not_found() -> Refused:
    return Refused(Reason.NOT_FOUND, "not found in the projects of this credential")


def _topic(source: StreamKey | FeedKey) -> str:
    return "/".join(source) if isinstance(source, FeedKey) else str(source.stream)


@dataclass(eq=False, slots=True)
class LongPoll:
    """A reader that waits for a stream or a feed to pass `after`."""

    source: StreamKey | FeedKey
    after: int
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, wait_s: float) -> bool:
        """Return True when the source has passed `after` or the service stops, and False after `wait_s` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.woken.wait()
        is_woken = self.woken.is_set()
        self.woken.clear()
        return is_woken


class LongPolls:
    """The long polls of one process. One tenant can use half of the limit. Enter it to start.

    A process learns of new envelopes from its own commits, from other processes through NOTIFY, and by polling the
    database. A notification is only a hint: it may be lost at any time, and then polling finds the envelopes.
    """

    def __init__(self, database: Database, hints: Database, *, limit: int) -> None:
        self._hints = hints
        self._database = database
        self._limit = limit
        self._tenant_limit = max(1, limit // 2)
        self._counts: Counter[str] = Counter()
        self._by_topic: dict[str, set[LongPoll]] = {}
        self._first_reader = asyncio.Event()
        self.ended = False
        self._to_poll: set[str] = set()
        self._poll_requested = asyncio.Event()
        self._unsent: dict[str, int] = {}
        self._has_unsent = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(loop()) for loop in (self._run, self._send, self._listen)]
        return self

    async def __aexit__(self, *error: object) -> None:
        self.end()
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    @contextmanager
    def register(self, source: StreamKey | FeedKey, after: int) -> Generator[LongPoll | None]:
        """Register a reader until the block ends. Yields None if a limit is reached or the service is stopping."""
        if self.ended or self._counts[source.tenant] >= self._tenant_limit or self._counts.total() >= self._limit:
            yield None
            return
        reader, topic = LongPoll(source, after), _topic(source)
        readers = self._by_topic.setdefault(topic, set())
        readers.add(reader)
        self._counts[source.tenant] += 1
        self._first_reader.set()
        self._poll_soon({topic})  # Envelopes may have arrived since the reader's query.
        try:
            yield reader
        finally:
            self._counts[source.tenant] -= 1
            readers.remove(reader)
            if not readers:
                del self._by_topic[topic]

    def _wake(self, topic: str, position: int) -> None:
        """Wake the topic's readers that are behind `position`."""
        for reader in self._by_topic.get(topic, ()):
            if reader.after < position:
                reader.woken.set()

    def end(self) -> None:
        """Wake all readers and accept no new ones."""
        self.ended = True
        for readers in self._by_topic.values():
            for reader in readers:
                reader.woken.set()

    def _poll_soon(self, topics: Iterable[str]) -> None:
        """Query these topics without waiting for the next regular poll."""
        self._to_poll.update(topics)
        self._poll_requested.set()

    async def _run(self) -> None:
        due_s = time.monotonic()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s - time.monotonic()):
                    await self._poll_requested.wait()
            now_s = time.monotonic()
            if now_s >= due_s:
                self._poll_soon(self._by_topic)
                due_s = now_s + POLL_S * random.uniform(0.5, 1)  # noqa: S311 - jitter between processes
            self._poll_requested.clear()
            await self._poll()
            await asyncio.sleep(MIN_POLL_S)

    async def _poll(self) -> None:
        topics, self._to_poll = self._to_poll, set()
        sources = [next(iter(self._by_topic[topic])).source for topic in topics if topic in self._by_topic]
        if not sources:
            return
        try:
            found = await self._database.transact(lambda connection: read_positions(connection, sources), tenant=None)
        except Exception as error:  # noqa: BLE001 - polling must continue
            _log.warning("stream_poll_failed", error=type(error).__name__, at=where(error))
            return
        for topic, position in found.items():
            self._wake(topic, position)

    def on_commit(self, group: Group) -> None:
        """Announce new positions: to local readers now, to other processes with the next notification."""
        if not group.heads:
            return
        positions = {_topic(key): cursor.contiguous for key, cursor in group.cursors.items()}
        positions |= {_topic(key): head for key, head in group.heads.items()}
        for topic in positions.keys() & self._by_topic.keys():
            self._wake(topic, positions[topic])
        self._unsent |= {topic: max(position, self._unsent.get(topic, 0)) for topic, position in positions.items()}
        self._has_unsent.set()

    async def _send(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            hint, self._unsent = encode_hint(self._unsent), {}
            try:
                has_listener = await send_hint(self._hints, hint)
            except Exception as error:  # noqa: BLE001 - later hints must still be sent
                _log.warning("notify_failed", error=type(error).__name__, at=where(error))
                has_listener = False
            await asyncio.sleep(NOTIFY_EVERY_S if has_listener else NO_LISTENER_PAUSE_S)

    async def _listen(self) -> None:
        await self._first_reader.wait()
        await listen(self._hints, self._on_hint)

    def _on_hint(self, hint: str) -> None:
        try:
            positions = decode_hint(hint)
        except ValueError:
            positions = {}  # NOTIFY needs no privilege, so the payload may be anything.
        for topic, position in positions.items():
            self._wake(topic, position)
        if not positions:
            self._poll_soon(self._by_topic)


READ_CONTIGUOUS: LiteralString = """
SELECT s.stream::text, s.contiguous
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS wanted (tenant, stream)
JOIN streams s ON s.tenant = wanted.tenant AND s.stream = wanted.stream
"""


async def read_positions(connection: Connection, sources: Sequence[StreamKey | FeedKey]) -> dict[str, int]:
    """Return the contiguous cursors of streams and the heads of feeds, by topic."""
    positions: dict[str, int] = {}
    if keys := [each for each in sources if isinstance(each, StreamKey)]:
        parameters = {"tenants": [key.tenant for key in keys], "streams": [key.stream for key in keys]}
        positions.update(await (await connection.execute(READ_CONTIGUOUS, parameters)).fetchall())
    if feeds := [each for each in sources if isinstance(each, FeedKey)]:
        positions |= {_topic(key): head for key, head in (await read_heads(connection, feeds)).items()}
    return positions


def encode_hint(positions: Mapping[str, int]) -> str:
    """Return `topic:position,...`. If that is too long, return the empty hint, which means "any topic"."""
    hint = ",".join(f"{topic}:{position}" for topic, position in positions.items())
    return hint if len(hint) <= MAX_HINT_BYTES else ""


def decode_hint(hint: str) -> dict[str, int]:
    """Parse the result of `encode_hint`. Raises ValueError."""
    pairs = (pair.split(":") for pair in hint.split(",") if hint)
    return {topic: int(position) for topic, position in pairs}


def channel_of(password: str) -> str:
    """Derive a secret channel name from the role's password: any login may LISTEN, and hints cover all tenants."""
    return f"postseal_{hmac.new(password.encode(), b'hints', 'sha256').hexdigest()[:32]}"


# Transactions with a NOTIFY commit one at a time, so a hint has its own transaction, which does not wait for the disk.
# Only listeners of our own role count, because any login can choose our application name.
NOTIFY: LiteralString = """
SELECT set_config('synchronous_commit', 'off', true),
       CASE WHEN EXISTS (
           SELECT FROM pg_stat_activity
           WHERE application_name = %(listener)s AND usename = current_user AND datname = current_database()
       ) THEN pg_notify(%(channel)s, %(hint)s)::text END
"""


async def send_hint(database: Database, hint: str) -> bool:
    """Send a hint of at most MAX_HINT_BYTES. Returns whether any session is listening."""

    async def send(connection: Connection) -> bool:
        parameters = {"listener": LISTENER, "channel": channel_of(connection.info.password), "hint": hint}
        row = await (await connection.execute(NOTIFY, parameters)).fetchone()
        return row is not None and row[1] is not None

    return await database.transact(send, tenant=None)


async def listen(database: Database, on_hint: Callable[[str], None]) -> None:
    """Receive hints until cancelled, reconnecting as needed. Returns at once behind a connection pooler."""
    while database.keeps_sessions:
        try:
            connection = await database.connect_unpooled()
            try:
                if connection.prepare_threshold is None:
                    return
                await within_deadline(connection, _subscribe(connection), DATABASE_DEADLINE_S)
                on_hint("")  # Hints may have been missed.
                async for notification in connection.notifies():
                    on_hint(notification.payload)
            finally:
                await abort(connection)
        except (psycopg.Error, OSError, Unavailable) as error:
            _log.info("listen_failed", error=type(error).__name__)
        await asyncio.sleep(RECONNECT_S)


async def _subscribe(connection: Connection) -> None:
    await connection.execute("SELECT set_config('application_name', %s, false)", [LISTENER])
    await connection.execute(sql.SQL("LISTEN {}").format(sql.Identifier(channel_of(connection.info.password))))
