"""The parser for a receiver's response. It limits every byte and every part, including interim responses."""

import asyncio
import re
from collections.abc import Mapping
from http import HTTPStatus
from typing import NamedTuple

import httptools

MAX_HEAD_BYTES = 32_768
MAX_BODY_BYTES = 65_536
MAX_VALUE_BYTES = 1_024
"""The rest of a header value is dropped, because parsing it would cost event loop time."""
MAX_PARTS = 256
"""Headers, interim responses and chunks of one response. Each costs event loop time, however small it is."""
STATUS_LINE = re.compile(rb"[\r\n]*HTTP/\d\.\d (\d{3})(?!\S)")


class ResponseTooLarge(OSError):
    """The response head exceeds MAX_HEAD_BYTES or MAX_PARTS."""


class NoResponse(OSError):
    """The connection closed without a response to this request. `alert` is the receiver's TLS alert, if any."""

    def __init__(self, cause: Exception | None = None) -> None:
        super().__init__()
        self.alert = cause if "ALERT" in str(getattr(cause, "reason", "")) else None


class Response(NamedTuple):
    """A response head, with lower-case header names."""

    status: int
    headers: Mapping[str, str]


class ResponseReader:
    """Parses exactly one final response. httptools calls the `on_` methods."""

    def __init__(self, *, has_alternative: bool = False) -> None:
        self._has_alternative = has_alternative
        self.head: asyncio.Future[Response] = asyncio.get_running_loop().create_future()
        self.size = self._header_size = self._parts = 0
        self._status: int | None = None  # Of the head that is being read leniently.
        self.is_complete = self.keep_alive = self.is_lenient = self._is_success = False
        self.extra_status: int | None = None  # Of a second response in the same read.
        self.has_unsent = True  # Whether a part of the request may still be on this machine.
        self.send_error: Exception | None = None  # The error that cut the request short after an early success.
        self._received = bytearray()
        self._headers: dict[str, str] = {}
        self._parser = httptools.HttpResponseParser(self)

    @property
    def is_early_success(self) -> bool:
        """Whether the receiver has reported success for a request that is still being sent."""
        return self._is_success and self.has_unsent

    def feed(self, data: bytes) -> None:
        """Parse the next bytes. Raises OSError if they are invalid or exceed a limit."""
        # After an early success, surplus or invalid data only prevents reuse. Closing would cut the request short.
        self.is_lenient |= self.is_complete
        self._received += data[: max(0, MAX_HEAD_BYTES + 1 - self.size)]
        self.size += len(data)
        try:
            if not self.is_lenient:
                self._parser.feed_data(data)
        except httptools.HttpParserError, httptools.HttpParserUpgrade:
            if self._header_size > MAX_HEAD_BYTES or self._parts > MAX_PARTS:
                raise ResponseTooLarge from None
            if (self.head.done() and not self.is_early_success) or not STATUS_LINE.match(self._received):
                raise OSError("The response is not valid HTTP.") from None
            self.is_lenient, self._headers, self._header_size, self._parts = True, {}, 0, 0
        if self.is_lenient:
            self._read_leniently()
        if self.size > MAX_HEAD_BYTES + (MAX_BODY_BYTES if self.head.done() else 0):
            raise ResponseTooLarge
        if self.is_complete:
            self.end()

    def _read_leniently(self) -> None:
        """Read the complete lines of a head that httptools has refused. Only the status must be unambiguous."""
        while not self.head.done() and (end := self._received.find(b"\n")) >= 0:
            line = bytes(self._received[:end]).removesuffix(b"\r")
            del self._received[: end + 1]
            name, colon, value = line.partition(b":")
            if self._status is None and (status := STATUS_LINE.match(line)):
                self._count_part()
                self._status = int(status[1])
            elif self._status is not None and not line:
                self._end_head(self._status)
                self._status = None
            elif not line or line.startswith((b" ", b"\t")):  # The continuation of a folded header is dropped.
                self._count_part()
            elif self._status is not None and colon:
                self.on_header(name.strip(), value.strip())
            else:
                raise OSError("The response is not valid HTTP.")

    def end(self, error: Exception | None = None) -> None:
        """Stop parsing. If the head is incomplete, fail it."""
        vars(self).pop("_parser", None)  # Breaks a reference cycle: the service rarely runs the garbage collector.
        if not self.head.done():
            self.head.set_exception(
                (error or OSError("The response is incomplete.")) if self.size else NoResponse(error)
            )
        elif self.is_early_success and not isinstance(error, ConnectionError):  # A reset is the receiver's decision.
            self.send_error = error

    def on_message_begin(self) -> None:
        """Count an interim or final response."""
        self.keep_alive = False  # Data after a complete response prevents reuse.
        self._count_part()

    def _count_part(self) -> None:
        self._parts += 1
        if self._parts > MAX_PARTS:
            raise ResponseTooLarge

    on_chunk_header = _count_part

    def on_header(self, name: bytes, value: bytes) -> None:
        """Keep a header, within the limits."""
        self._count_part()
        self._header_size += len(name) + len(value)
        if self._header_size > MAX_HEAD_BYTES:
            raise ResponseTooLarge
        key, text = name.decode("latin-1").lower(), value.decode("latin-1")
        if key in {"retry-after", "ratelimit"} and key in self._headers:
            text = f"{self._headers[key]},{text}"
        self._headers[key] = text[:MAX_VALUE_BYTES]

    def on_headers_complete(self) -> None:
        """End the head, unless it belongs to a second response."""
        if self.is_complete:
            self.extra_status = self._parser.get_status_code()
            raise OSError("The receiver sent a second response.")
        self._end_head(self._parser.get_status_code())

    def _end_head(self, status: int) -> None:
        if status < HTTPStatus.CONTINUE or status == HTTPStatus.SWITCHING_PROTOCOLS:
            raise OSError("The status is neither interim nor final.")
        if status >= HTTPStatus.OK:
            self._is_success = status < HTTPStatus.MULTIPLE_CHOICES
            self.head.set_result(Response(status, self._headers))
        self._headers = {}  # Keeps interim headers and trailers out of the final head.

    def on_message_complete(self) -> None:
        """Decide whether the connection can be reused."""
        # A failure closes the connection, so that the next request can reach another address or another backend.
        first_failure = HTTPStatus.MULTIPLE_CHOICES if self._has_alternative else HTTPStatus.INTERNAL_SERVER_ERROR
        status = self._parser.get_status_code()
        is_healthy = status < first_failure or status == HTTPStatus.TOO_MANY_REQUESTS
        self.is_complete, self.keep_alive = self.head.done(), is_healthy and self._parser.should_keep_alive()
