"""Long polls: readers wait here until a stream or a feed advances."""

import asyncio
import hmac
import random
import time
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from functools import partial
from typing import LiteralString

import psycopg
from psycopg import sql

from postseal.database.pool import Database, explain_failure
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection, abort, within_deadline
from postseal.errors import Unavailable
from postseal.ingest.store import Group
from postseal.logs import log_error, logging_errors
from postseal.registry.authentication import Caller, caller_key
from postseal.registry.feed import FeedKey, read_heads
from postseal.rules.stream import StreamKey
from postseal.tasks import Waiter, Waiters, in_background, wait_until_set

POLL_S = 1.0  # the longest interval between polls
MIN_POLL_S = 0.05
NOTIFY_EVERY_S = 0.05
NO_LISTENER_PAUSE_S = 1.0
RECONNECT_S = 1.0
LISTENER = "postseal hints"  # the application name of listening sessions
MAX_HINT_BYTES = 7999  # PostgreSQL's limit for a NOTIFY payload


def _topic(source: StreamKey | FeedKey) -> str:
    return "/".join(source) if isinstance(source, FeedKey) else str(source.stream)


class LongPolls:
    """The long polls of one process. One tenant can use half of the limit.

    A process learns of new envelopes from its own commits, from other processes through NOTIFY, and by polling the
    database. A notification is only a hint: it may be lost at any time, and then polling finds the envelopes.
    """

    def __init__(self, database: Database, hints: Database, *, limit: int) -> None:
        self._hints = hints
        self._database = database
        self.waiters = Waiters(limit)
        self._sources: dict[str, StreamKey | FeedKey] = {}  # by topic
        self._first_reader = asyncio.Event()
        self._to_poll: set[str] = set()
        self._poll_requested = asyncio.Event()
        self._unsent: dict[str, int] = {}
        self._has_unsent = asyncio.Event()

    def running(self) -> AbstractAsyncContextManager[None]:
        """Poll, send hints and listen for them during the block."""
        return in_background(self._run(), self._send(), self._listen())

    @contextmanager
    def register(self, source: StreamKey | FeedKey, after: int, caller: Caller) -> Generator[Waiter]:
        """Register a reader until the block ends. It is woken when the source passes `after`."""
        topic = _topic(source)
        try:
            with self.waiters.register(source.tenant, topic, after, caller=caller_key(caller)) as waiter:
                if waiter.may_wait:
                    self._sources[topic] = source
                    self._first_reader.set()
                    self._poll_soon({topic})  # Envelopes may have arrived since the reader's query.
                yield waiter
        finally:
            if topic not in self.waiters.by_topic:
                self._sources.pop(topic, None)

    def _poll_soon(self, topics: Iterable[str]) -> None:
        """Query these topics without waiting for the next regular poll."""
        self._to_poll.update(topics)
        self._poll_requested.set()

    async def _run(self) -> None:
        due_s = time.monotonic()
        while True:
            await wait_until_set(self._poll_requested, due_s - time.monotonic())
            now_s = time.monotonic()
            if now_s >= due_s:
                self._poll_soon(self._sources)
                due_s = now_s + POLL_S * random.uniform(0.5, 1)  # noqa: S311 - jitter between processes
            self._poll_requested.clear()
            topics, self._to_poll = self._to_poll, set()
            if sources := [self._sources[topic] for topic in topics if topic in self._sources]:
                with logging_errors("stream_poll_failed"):
                    found = await self._database.transact(partial(read_positions, sources=sources), tenant=None)
                    for topic, position in found.items():
                        self.waiters.wake(topic, position)
            await asyncio.sleep(MIN_POLL_S)

    def on_commit(self, group: Group) -> None:
        """Announce new positions: to local readers now, to other processes with the next notification."""
        if not group.heads:
            return
        positions = {_topic(key): cursor.contiguous for key, cursor in group.cursors.items()}
        positions |= {_topic(key): head for key, head in group.heads.items()}
        for topic in positions.keys() & self._sources.keys():
            self.waiters.wake(topic, positions[topic])
        self._unsent |= {topic: max(position, self._unsent.get(topic, 0)) for topic, position in positions.items()}
        self._has_unsent.set()

    async def _send(self) -> None:
        while True:
            await self._has_unsent.wait()
            self._has_unsent.clear()
            hint, self._unsent = encode_hint(self._unsent), {}
            has_listener = False
            with logging_errors("notify_failed"):
                has_listener = await send_hint(self._hints, hint)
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
            self.waiters.wake(topic, position)
        if not positions:
            self._poll_soon(self._sources)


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


# PostgreSQL serialises commits that have a NOTIFY, so a hint gets its own transaction, which skips the wait for fsync.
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
        except psycopg.Error as error:
            log_error("listen_failed", error, why=explain_failure(error))
        except (OSError, Unavailable) as error:
            log_error("listen_failed", error)
        await asyncio.sleep(RECONNECT_S)


async def _subscribe(connection: Connection) -> None:
    await connection.execute("SELECT set_config('application_name', %s, false)", [LISTENER])
    await connection.execute(sql.SQL("LISTEN {}").format(sql.Identifier(channel_of(connection.info.password))))
