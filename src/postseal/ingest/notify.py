"""Readers of one process that wait for a stream to go on.

Whoever knows how far a stream reaches says so by `reached`: this process's own commits, the hints of others, and the
truth, which is the database. It is asked every POLL_S at the latest for all streams that are waited for, by one
statement, however many readers wait for each.
"""

import asyncio
import hmac
import random
import time
from collections import Counter
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import LiteralString, Self

import psycopg
import structlog
from psycopg import sql
from structlog.typing import FilteringBoundLogger

from postseal.database.pool import Database
from postseal.database.transaction import DATABASE_DEADLINE_S, Connection, throw_away, within_deadline
from postseal.errors import Unavailable
from postseal.ingest.read import read_contiguous
from postseal.logs import where
from postseal.rules.stream import Cursor, StreamKey

POLL_S = 1.0
"""How long a waiting reader may miss what arrived when no hint comes; a random part of the latter half is left out, so
that many processes do not ask at once."""
TENANT_SHARES = 2
"""No tenant has more than one part in so many of all places."""
GAP_S = 0.05
"""What is asked for within it is asked for together."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.waiting")


@dataclass(eq=False, slots=True)
class Place:
    """One reader's wait for more than `after`."""

    stream: StreamKey
    after: int
    woken: asyncio.Event = field(default_factory=asyncio.Event)

    async def goes_on(self, wait_s: float) -> bool:
        """Wait for at most `wait_s`; whether the stream reaches further than `after`, or all waiting has ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self.woken.wait()
        woken = self.woken.is_set()
        self.woken.clear()
        return woken


class Waiting:
    """All places of one process, at most `most`, and at most half of them one tenant's.

    Enter it to have them looked after.
    """

    def __init__(self, database: Database, *, most: int) -> None:
        self._database = database
        self._most = most
        self._most_a_tenant = max(1, most // TENANT_SHARES)
        self._taken: Counter[str] = Counter()
        self.places: dict[int, set[Place]] = {}
        """By the number of their stream."""
        self.begun = asyncio.Event()
        """Set once there was a first place."""
        self.ended = False
        self._asked: set[int] = set()
        self._asks = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    async def __aenter__(self) -> Self:
        self._task = asyncio.create_task(self._look_after())
        return self

    async def __aexit__(self, *error: object) -> None:
        self.end()
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait({self._task})

    @contextmanager
    def place(self, stream: StreamKey, after: int) -> Generator[Place | None]:
        """A place until the block ends; None if there is none left, or waiting has ended."""
        taken = self._taken[stream.tenant]
        if self.ended or taken >= self._most_a_tenant or self._taken.total() >= self._most:
            yield None
            return
        place = Place(stream, after)
        places = self.places.setdefault(stream.stream, set())
        places.add(place)
        self._taken[stream.tenant] += 1
        self.begun.set()
        self._ask({stream.stream})  # for what came since the reader looked
        try:
            yield place
        finally:
            self._taken[stream.tenant] -= 1
            places.remove(place)
            if not places:
                del self.places[stream.stream]

    def reached(self, stream: int, contiguous: int) -> None:
        """A stream reaches so far: whoever waits for less than that is woken."""
        for place in self.places.get(stream, ()):
            if place.after < contiguous:
                place.woken.set()

    def look_at_all(self) -> None:
        """Anything may have happened: ask the database of all streams soon."""
        self._ask(self.places)

    def end(self) -> None:
        """End every wait, and let none begin."""
        self.ended = True
        for places in self.places.values():
            for place in places:
                place.woken.set()

    def _ask(self, streams: Iterable[int]) -> None:
        self._asked.update(streams)
        self._asks.set()

    async def _look_after(self) -> None:
        due_s = time.monotonic()
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(due_s - time.monotonic()):
                    await self._asks.wait()
            now_s = time.monotonic()
            if now_s >= due_s:
                self.look_at_all()
                due_s = now_s + POLL_S * random.uniform(0.5, 1)  # noqa: S311 - jitter, no secret
            self._asks.clear()
            await self._look()
            await asyncio.sleep(GAP_S)

    async def _look(self) -> None:
        asked, self._asked = self._asked, set()
        streams = [next(iter(self.places[number])).stream for number in asked if number in self.places]
        if not streams:
            return
        try:
            reached = await self._database.transact(
                lambda connection: read_contiguous(connection, streams), tenant=None
            )
        except Exception as fault:  # noqa: BLE001 - whatever fails here must not leave all readers waiting
            _log.warning("streams_not_read", error=type(fault).__name__, at=where(fault))
            return
        for number, contiguous in reached.items():
            self.reached(number, contiguous)


# Hints between processes: notices on one channel, and a name by which sessions that listen are found.
#
# A notice that is sent inside a write transaction makes the commits of a whole database wait for one another. So it has a
# transaction of its own, which need not reach the disk. A hint may be lost at any time; whoever waits looks as well.
#
# PostgreSQL lets every login listen on any channel. Hints tell where all tenants' streams stand, so the channel's name
# follows from the password of the service's role, which applications do not know.

LISTENER = "postseal hints"
"""The application name of every session that listens."""
MAX_HINT_BYTES = 7999
"""What PostgreSQL lets a notice carry."""
AGAIN_S = 1.0
"""How long after a listening session was lost the next one is tried."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.hints")

# Only sessions of our own role count: any login can choose such a name.
TELL: LiteralString = """
SELECT set_config('synchronous_commit', 'off', true),
       CASE WHEN EXISTS (
           SELECT FROM pg_stat_activity
           WHERE application_name = %(listener)s AND usename = current_user AND datname = current_database()
       ) THEN pg_notify(%(channel)s, %(hint)s)::text END
"""


def channel_of(password: str) -> str:
    """The name of the channel, which nobody knows who does not know the password of the service's role."""
    return f"postseal_{hmac.new(password.encode(), b'hints', 'sha256').hexdigest()[:32]}"


async def tell(database: Database, hint: str) -> bool:
    """Send a hint of at most MAX_HINT_BYTES to all who listen; whether anybody seems to."""

    async def send(connection: Connection) -> bool:
        parameters = {"listener": LISTENER, "channel": channel_of(connection.info.password), "hint": hint}
        row = await (await connection.execute(TELL, parameters)).fetchone()
        return row is not None and row[1] is not None

    return await database.transact(send, tenant=None)


async def listen(database: Database, hear: Callable[[str], None]) -> None:
    """Hear hints on a session of its own, again after it was lost, until cancelled.

    `hear` gets an empty hint, which stands for any, whenever some may have been missed. Where connections keep no
    session, nothing can be heard, and this returns.
    """
    while database.keeps_sessions:
        try:
            if not await _listen_once(database, hear):
                return
        except (psycopg.Error, OSError, Unavailable) as error:
            _log.info("hints_not_heard", error=type(error).__name__)
        await asyncio.sleep(AGAIN_S)


async def _listen_once(database: Database, hear: Callable[[str], None]) -> bool:
    """Hear hints until the session is lost; False at once if a pooler would give it to others."""
    connection = await database.connect_apart()
    try:
        if connection.prepare_threshold is None:
            return False
        await within_deadline(connection, _subscribe(connection), DATABASE_DEADLINE_S)
        hear("")
        async for notice in connection.notifies():
            hear(notice.payload)
        return True
    finally:
        await throw_away(connection)


async def _subscribe(connection: Connection) -> None:
    await connection.execute("SELECT set_config('application_name', %s, false)", [LISTENER])
    await connection.execute(sql.SQL("LISTEN {}").format(sql.Identifier(channel_of(connection.info.password))))


# Hints: how far streams reach, told after a certain commit to whoever waits, here and in other processes.
#
# 1. a lane says which cursors moved; readers that wait in this process are woken at once
# 2. what gathered meanwhile is told to the other processes, at most every TELL_EVERY_S, on a connection of its own
# 3. a session of its own hears what others tell, from the first reader on that waits here
#
# Nothing relies on a hint: `waiting.py` looks into the database as well.

TELL_EVERY_S = 0.05
UNHEARD_S = 1.0
"""How long nothing is told once nobody listened. A reader who comes meanwhile looks for itself as often."""

_log: FilteringBoundLogger = structlog.get_logger("postseal.hints")


class Hints:
    """The hints of one process. Enter it to tell and to hear."""

    def __init__(self, database: Database, waiting: Waiting) -> None:
        self._database = database
        self._waiting = waiting
        self._untold: dict[StreamKey, Cursor] = {}
        self._moved = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._tell()), asyncio.create_task(self._listen())]
        return self

    async def __aexit__(self, *error: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)

    def moved(self, cursors: Mapping[StreamKey, Cursor]) -> None:
        """These are committed for certain. Takes less than half a microsecond where nobody waits."""
        if not cursors:
            return
        if self._waiting.places:
            for key, cursor in cursors.items():
                self._waiting.reached(key.stream, cursor.contiguous)
        self._untold.update(cursors)
        self._moved.set()

    async def _tell(self) -> None:
        while True:
            await self._moved.wait()
            self._moved.clear()
            untold, self._untold = self._untold, {}
            hint = write_hint({key.stream: cursor.contiguous for key, cursor in untold.items()})
            try:
                heard = await tell(self._database, hint)
            except Exception as fault:  # noqa: BLE001 - whatever fails here must not end all hints
                _log.warning("hint_not_told", error=type(fault).__name__, at=where(fault))
                heard = False
            await asyncio.sleep(TELL_EVERY_S if heard else UNHEARD_S)

    async def _listen(self) -> None:
        await self._waiting.begun.wait()
        await listen(self._database, self._hear)

    def _hear(self, hint: str) -> None:
        try:
            positions = read_hint(hint)
        except ValueError:
            positions = {}  # anybody who may connect can write on the channel
        for stream, contiguous in positions.items():
            self._waiting.reached(stream, contiguous)
        if not positions:
            self._waiting.look_at_all()


def write_hint(positions: Mapping[int, int]) -> str:
    """`stream:contiguous` of each, between commas; nothing, which stands for any stream, where that is too long."""
    hint = ",".join(f"{stream}:{contiguous}" for stream, contiguous in positions.items())
    return hint if len(hint) <= MAX_HINT_BYTES else ""


def read_hint(hint: str) -> dict[int, int]:
    """What `write_hint` wrote. Raises ValueError for any other text."""
    pairs = (pair.split(":") for pair in hint.split(",") if hint)
    return {int(stream): int(contiguous) for stream, contiguous in pairs}
