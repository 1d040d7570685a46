"""Waking long polls when a stream advances.

A process learns of new envelopes from its own commits, from other processes through NOTIFY, and by polling the
database. A notification is only a hint: it may be lost at any time, and then polling finds the envelopes.
"""

import asyncio
import hmac
import random
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import LiteralString, Self

import psycopg
import structlog
from psycopg import sql
from structlog.typing import FilteringBoundLogger

from postseal.database.pool import Database
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection, abort, within_deadline
from postseal.errors import Unavailable
from postseal.logs import where
from postseal.rules.stream import Cursor, StreamKey

POLL_S = 1.0  # the longest interval between polls
MIN_POLL_S = 0.05
NOTIFY_EVERY_S = 0.05
NO_LISTENER_PAUSE_S = 1.0
RECONNECT_S = 1.0
LISTENER = "postseal hints"  # the application name of listening sessions
MAX_HINT_BYTES = 7999  # PostgreSQL's limit for a NOTIFY payload

_log: FilteringBoundLogger = structlog.get_logger("postseal.notify")


@dataclass(eq=False, slots=True)
class LongPoll:
    """A reader that waits for a sequence above `after`."""

    stream: StreamKey
    after: int
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    async def wait(self, wait_s: float) -> bool:
        """Return True when the stream has passed `after` or the service stops, and False after `wait_s` seconds."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.woken.wait()
        is_woken = self.woken.is_set()
        self.woken.clear()
        return is_woken


class LongPolls:
    """The long polls of one process. One tenant can use half of the limit. Enter it to start polling the database."""

    def __init__(self, database: Database, *, limit: int) -> None:
        self._database = database
        self._limit = limit
        self._tenant_limit = max(1, limit // 2)
        self._counts: Counter[str] = Counter()
        self.by_stream: dict[int, set[LongPoll]] = {}
        self.first_reader = asyncio.Event()
        self.ended = False
        self._to_poll: set[int] = set()
        self._poll_requested = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._run())
        return self

    async def __aexit__(self, *error: object) -> None:
        self.end()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    @contextmanager
    def register(self, stream: StreamKey, after: int) -> Generator[LongPoll | None]:
        """Register a reader until the block ends. Yields None if a limit is reached or the service is stopping."""
        if self.ended or self._counts[stream.tenant] >= self._tenant_limit or self._counts.total() >= self._limit:
            yield None
            return
        reader = LongPoll(stream, after)
        readers = self.by_stream.setdefault(stream.stream, set())
        readers.add(reader)
        self._counts[stream.tenant] += 1
        self.first_reader.set()
        self.poll_soon({stream.stream})  # Envelopes may have arrived since the reader's query.
        try:
            yield reader
        finally:
            self._counts[stream.tenant] -= 1
            readers.remove(reader)
            if not readers:
                del self.by_stream[stream.stream]

    def wake(self, stream: int, contiguous: int) -> None:
        """Wake the stream's readers that are behind `contiguous`."""
        for reader in self.by_stream.get(stream, ()):
            if reader.after < contiguous:
                reader.woken.set()

    def end(self) -> None:
        """Wake all readers and accept no new ones."""
        self.ended = True
        for readers in self.by_stream.values():
            for reader in readers:
                reader.woken.set()

    def poll_soon(self, streams: Iterable[int]) -> None:
        """Query these streams without waiting for the next regular poll."""
        self._to_poll.update(streams)
        self._poll_requested.set()

    async def _run(self) -> None:
        due_s = time.monotonic()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s - time.monotonic()):
                    await self._poll_requested.wait()
            now_s = time.monotonic()
            if now_s >= due_s:
                self.poll_soon(self.by_stream)
                due_s = now_s + POLL_S * random.uniform(0.5, 1)  # noqa: S311 - jitter between processes
            self._poll_requested.clear()
            await self._poll()
            await asyncio.sleep(MIN_POLL_S)

    async def _poll(self) -> None:
        numbers, self._to_poll = self._to_poll, set()
        streams = [next(iter(self.by_stream[number])).stream for number in numbers if number in self.by_stream]
        if not streams:
            return
        try:
            found = await self._database.transact(lambda connection: read_contiguous(connection, streams), tenant=None)
        except Exception as error:  # noqa: BLE001 - polling must continue
            _log.warning("stream_poll_failed", error=type(error).__name__, at=where(error))
            return
        for number, contiguous in found.items():
            self.wake(number, contiguous)


READ_CONTIGUOUS: LiteralString = """
SELECT s.stream, s.contiguous
FROM unnest(%(tenants)s::text[], %(streams)s::bigint[]) AS wanted (tenant, stream)
JOIN streams s ON s.tenant = wanted.tenant AND s.stream = wanted.stream
"""


async def read_contiguous(connection: Connection, streams: Sequence[StreamKey]) -> dict[int, int]:
    """The contiguous cursor of each stream, by its number."""
    tenants, numbers = [stream.tenant for stream in streams], [stream.stream for stream in streams]
    cursor = await connection.execute(READ_CONTIGUOUS, {"tenants": tenants, "streams": numbers})
    return dict(await cursor.fetchall())


class Notifier:
    """Exchanges stream positions with other processes and wakes local readers. Enter it to start."""

    def __init__(self, database: Database, long_polls: LongPolls) -> None:
        self._database = database
        self._long_polls = long_polls
        self._unsent: dict[StreamKey, Cursor] = {}
        self._has_unsent = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._send()), asyncio.create_task(self._listen())]
        return self

    async def __aexit__(self, *error: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    def on_commit(self, cursors: Mapping[StreamKey, Cursor]) -> None:
        """Announce committed cursors: to local readers now, to other processes with the next notification."""
        if not cursors:
            return
        if self._long_polls.by_stream:
            for key, cursor in cursors.items():
                self._long_polls.wake(key.stream, cursor.contiguous)
        self._unsent.update(cursors)
        self._has_unsent.set()

    async def _send(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            cursors, self._unsent = self._unsent, {}
            hint = encode_hint({key.stream: cursor.contiguous for key, cursor in cursors.items()})
            try:
                has_listener = await send_hint(self._database, hint)
            except Exception as error:  # noqa: BLE001 - later hints must still be sent
                _log.warning("notify_failed", error=type(error).__name__, at=where(error))
                has_listener = False
            await asyncio.sleep(NOTIFY_EVERY_S if has_listener else NO_LISTENER_PAUSE_S)

    async def _listen(self) -> None:
        await self._long_polls.first_reader.wait()
        await listen(self._database, self._on_hint)

    def _on_hint(self, hint: str) -> None:
        try:
            positions = decode_hint(hint)
        except ValueError:
            positions = {}  # NOTIFY needs no privilege, so the payload may be anything.
        for stream, contiguous in positions.items():
            self._long_polls.wake(stream, contiguous)
        if not positions:
            self._long_polls.poll_soon(self._long_polls.by_stream)


def encode_hint(positions: Mapping[int, int]) -> str:
    """Return `stream:contiguous,...`. If that is too long, return the empty hint, which means "any stream"."""
    hint = ",".join(f"{stream}:{contiguous}" for stream, contiguous in positions.items())
    return hint if len(hint) <= MAX_HINT_BYTES else ""


def decode_hint(hint: str) -> dict[int, int]:
    """Parse the result of `encode_hint`. Raises ValueError."""
    pairs = (pair.split(":") for pair in hint.split(",") if hint)
    return {int(stream): int(contiguous) for stream, contiguous in pairs}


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
