"""One HTTP/1.1 connection: one request at a time goes over it, and of an answer only the head is told.

    idle ── ask ──▶ asked ── the head is here ──▶ rest ── the body has ended ──▶ idle
                      └─────────────┴──── what is not as it should be ─────────▶ closed

The body is counted and thrown away, in bounded time. Answers that lead to others (1xx) are passed over. Whatever comes
that nobody asked for, is no HTTP, or is too much, ends the connection.
"""

import asyncio
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import NamedTuple, cast

import httptools

MAX_HEAD_BYTES = 32_768
MAX_ANSWER_BYTES = 65_536
"""Of an answer's body; with more of it, its connection is closed."""
DRAIN_S = 1.0
"""How long the rest of an answer may take once its head is there; after that its connection is closed."""

_TOLD_HEADERS = frozenset(
    {b"date", b"retry-after", b"ratelimit-reset", b"x-ratelimit-reset", b"proxy-status", b"x-squid-error"}
)


class Phase(Enum):
    """What a connection is at."""

    IDLE = auto()
    ASKED = auto()
    REST = auto()
    CLOSED = auto()


class Answer(NamedTuple):
    """The head of an answer: `headers` are those that matter, their names in small letters."""

    status: int
    headers: Mapping[str, str]


class AnswerInvalid(Exception):
    """What came is no answer."""


class AnswerTooLarge(Exception):
    """The head does not end."""


class Unanswered(ConnectionError):
    """The connection ended, and nothing of an answer had come."""


class Connection(asyncio.Protocol):
    """A connection, once something has connected it. `changed` hears of each phase but `ASKED`."""

    def __init__(self, changed: "Callable[[Connection], None]") -> None:
        self.phase = Phase.IDLE
        self._changed = changed
        self._transport: asyncio.Transport | None = None
        self._parser: httptools.HttpResponseParser | None = None
        self._answer: asyncio.Future[Answer] | None = None
        self._headers: dict[str, str] = {}
        self._head_bytes = 0
        self._bytes = 0
        self._ended = self._reusable = self._connects = False
        self._cut: asyncio.TimerHandle | None = None
        """For a rest that does not end."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """It is connected; again where TLS begins on it."""
        self._transport = cast("asyncio.Transport", transport)

    async def ask(self, request: bytes, *, connects: bool = False) -> Answer:
        """The head of the answer to `request`, sent as it is. Whoever is cancelled before that ends the connection.

        With `connects` that is to a proxy, and what follows the head no body but somebody else.
        Raises AnswerInvalid, AnswerTooLarge, Unanswered, and another OSError where the connection broke.
        """
        assert self._transport is not None  # noqa: S101 - it was connected
        self.phase = Phase.ASKED
        self._bytes = 0
        self._ended, self._connects = False, connects
        self._parser = httptools.HttpResponseParser(self)
        answer = self._answer = asyncio.get_running_loop().create_future()
        self._transport.write(request)
        try:
            return await answer
        finally:
            if answer.cancelled():  # once it is here, somebody else may have the connection already
                self.close()

    def close(self) -> None:
        """End it at once."""
        if self._transport is not None:
            self._transport.abort()
        self._turn(Phase.CLOSED)

    def data_received(self, data: bytes) -> None:
        """Read on in the answer."""
        if self._parser is None:  # nobody has asked yet
            self.close()
            return
        self._bytes += len(data)
        try:
            self._parser.feed_data(data)
        except (httptools.HttpParserError, httptools.HttpParserUpgrade):
            self._fail(AnswerInvalid("it is no HTTP"))
            return
        if self.phase is Phase.ASKED and self._bytes > MAX_HEAD_BYTES:
            self._fail(AnswerTooLarge("its head does not end"))
        elif self.phase is Phase.REST:
            self._read_rest()

    def connection_lost(self, exc: Exception | None) -> None:
        """It has ended."""
        silent = Unanswered("it ended without an answer")
        self._fail(silent if not self._bytes else exc or AnswerInvalid("it ended within an answer"))
        self._parser = None

    def on_message_begin(self) -> None:
        """Of an answer, and perhaps of one too many."""
        self._headers = {}
        self._head_bytes = 0
        if self._ended:
            self.close()

    def on_header(self, name: bytes, value: bytes) -> None:
        """One of the head, or behind a body in chunks."""
        self._head_bytes += len(name) + len(value)
        if (known := name.lower()) in _TOLD_HEADERS and self.phase is Phase.ASKED:
            self._headers[known.decode()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        """The head is here."""
        assert self._parser is not None  # noqa: S101 - it calls
        status = self._parser.get_status_code()
        if self._head_bytes > MAX_HEAD_BYTES:
            self._fail(AnswerTooLarge("its head is too long"))
        elif status == 101:  # noqa: PLR2004 - Switching Protocols
            self._fail(AnswerInvalid("it speaks of another protocol"))
        elif status >= 200 and self._answer is not None and not self._answer.done():  # noqa: PLR2004 - no interim one
            self.phase = Phase.IDLE if self._connects else Phase.REST
            self._answer.set_result(Answer(status, self._headers))

    def on_message_complete(self) -> None:
        """So is the body, if it was no interim answer."""
        assert self._parser is not None  # noqa: S101 - it calls
        assert self._transport is not None  # noqa: S101 - it was connected
        if self.phase is Phase.REST:
            self._ended = True
            # Who answers without reading would have us keep one request after the other.
            taken = self._transport.get_write_buffer_size() == 0
            self._reusable = taken and self._parser.should_keep_alive()

    def _read_rest(self) -> None:
        if self._bytes > MAX_HEAD_BYTES + MAX_ANSWER_BYTES or (self._ended and not self._reusable):
            self.close()
        elif self._ended:
            self._turn(Phase.IDLE)
        elif self._cut is None:
            self._cut = asyncio.get_running_loop().call_later(DRAIN_S, self.close)
            self._changed(self)

    def _fail(self, error: Exception) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)
        self.close()

    def _turn(self, phase: Phase) -> None:
        if self._cut is not None:
            self._cut.cancel()
            self._cut = None
        if self.phase is not Phase.CLOSED:
            self.phase = phase
            self._changed(self)
