"""The HTTP client of devices and consumers: one persistent connection, deadlines for whole requests, no redirects.

Gateways, proxies and login pages also send responses. Only a response in the service's own format counts. The status,
`Retry-After` and `Date` of any other response are not trusted. A gateway may have replaced the body of a refusal, so
the status can justify another request. Only the service's response to that request changes anything.
"""

import base64
import errno
import http.client
import math
import os
import random
import selectors
import socket
import ssl
import sys
import threading
import time
import zlib
from calendar import timegm
from collections import deque
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Annotated, Any, Final, TypeVar
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass
from uuid import uuid4
from weakref import WeakSet

import msgspec

from postseal import tracing
from postseal.device import system
from postseal.errors import UNKNOWN_PATH, NotEnrolled, Reason, RequestLost, Unreachable
from postseal.wire import identity
from postseal.wire.envelope import MAX_INTEGER

CONNECT_TIMEOUT_S: Final = 10.0
RESPONSE_TIMEOUT_S: Final = 30.0  # In addition to the duration of a long poll.
MIN_BYTES_PER_S: Final = 600  # At this rate, a TLS record of 16 KiB arrives within RESPONSE_TIMEOUT_S.
SLOW_BODY_S: Final = 10.0  # If a body fails after arriving for this long, the link's speed is the likely cause.
CLOSE_TIMEOUT_S: Final = 0.2
HANDSHAKE_POLL_S: Final = 0.02
WATCH_INTERVAL_S: Final = 1.0
SUSPENSION_S: Final = 5.0  # If a deadline goes unwatched for this long, the process or the machine was suspended.
MAX_RESPONSE_BYTES: Final = 4 << 20  # The largest claim takes about 2 MiB.
MAX_INTERIM_RESPONSES: Final = 100
THROTTLED_REPEATS: Final = 4
REPEATS_S: Final = 10.0  # A request that is still throttled after this long fails, so that the status shows it.
FIRST_PAUSE_S: Final = 0.5
SHORT_PAUSE_S: Final = 2.0
FAILOVER_S: Final = 20.0  # A database failover takes about this long, and devices should return promptly after it.
LONGEST_PAUSE_S: Final = 30.0
MAX_RETRY_AFTER_S: Final = 3_600.0
SLOW_UPKEEP_S: Final = 5.0
UPKEEP_PAUSE_FACTOR: Final = 10
RETRIES: Final = "The device retries automatically. If this persists,"
NEW_CODE: Final = "Ask an operator for a code, and run `postseal device init`."
CHANGED_HEADERS: Final[dict[str, str]] = {  # The client always sends these headers correctly.
    Reason.SIGNATURE_INVALID: "Signature, Signature-Input or Content-Digest header",
    Reason.UNSUPPORTED_MEDIA_TYPE: "Content-Type header",
}

T = TypeVar("T")
Unsigned = Annotated[int, msgspec.Meta(ge=0, le=MAX_INTEGER)]


class Backoff:
    """Pauses between retries. They double up to SHORT_PAUSE_S, then grow as a sixth of the outage beyond FAILOVER_S."""

    def __init__(self) -> None:
        self.longest_s = LONGEST_PAUSE_S
        self._pause_s = FIRST_PAUSE_S
        self._started_s: float | None = None

    def pause_s(self, retry_after_s: float | None) -> float:
        """Return the next pause. Jitter comes on top of `retry_after_s`, which a whole fleet may have received."""
        now_s = time.monotonic()
        if self._started_s is None:
            self._started_s = now_s
        limit_s = min(max(self._pause_s, (now_s - self._started_s - FAILOVER_S) / 6), self.longest_s)
        self._pause_s = min(self._pause_s * 2, SHORT_PAUSE_S)
        return limit_s * random.uniform(0.4, 1) + min(retry_after_s or 0.0, MAX_RETRY_AFTER_S)  # noqa: S311 - jitter


def upkeep_pause_s(started_s: float) -> float:
    """Return the pause after an optional request. If it hangs, it must leave most of the time to the main work."""
    elapsed_s = time.monotonic() - started_s
    return UPKEEP_PAUSE_FACTOR * elapsed_s if elapsed_s >= SLOW_UPKEEP_S else 0.0


def start_timer(delay_s: float, function: Callable[..., object], *arguments: object) -> threading.Timer:
    """Call `function` in a daemon thread after `delay_s`. Raises Unreachable if no thread can start."""
    timer = threading.Timer(delay_s, function, arguments)
    timer.daemon = True
    try:
        timer.start()
    except RuntimeError as error:
        advice = f"{RETRIES} end threads in this process, or raise its limit: `ulimit -u` or TasksMax."
        raise Unreachable(f"a thread is needed: {error}", advice=advice, code="no_thread") from None
    return timer


@dataclass
class Session:
    """The URL and credential for requests, in memory. An enrolled device uses `identity.StoredSession`."""

    url: str = ""
    credential: str | None = field(default=None, repr=False)
    contact_ms: int | None = None
    throttled_s = -math.inf  # When a gateway last throttled a request other than a long poll, by `system.uptime_s`.
    _date_offset_s = -math.inf  # From `system.uptime_s` to the `Date` of responses.
    _last_offset_s = math.inf  # The smallest offset that fits the latest response.

    def endpoint(self) -> tuple[str, str | None]:
        """Return the URL and the credential for the next request."""
        return self.url, self.credential

    def signing_seed(self) -> bytes | None:
        """Return the private key that signs requests by default."""

    def now_ms(self) -> int:
        """Estimate the service's time."""
        return time.time_ns() // 1_000_000

    def estimate_sent_s(self, date_ms: int | None, requested_s: float, received_s: float) -> float:
        """Return when a response was sent. A suspended process reads it much later.

        Earlier responses give the offset of `Date` from the local clock. A long poll cannot show that this offset is
        too high, so after the first response it rises only as far as two responses in a row agree.
        Even with a wrong `Date`, the result is within the request.
        """
        if date_ms is None:
            return received_s
        latest_s = date_ms / 1_000 + 1  # `Date` has whole seconds.
        offsets_s = (self._last_offset_s, date_ms / 1_000 - received_s)
        if latest_s - self._date_offset_s < requested_s:  # The offset is too high, or this `Date` is behind.
            self._date_offset_s = max(offsets_s)
        self._date_offset_s, self._last_offset_s = max(self._date_offset_s, min(offsets_s)), offsets_s[1]
        return min(max(latest_s - self._date_offset_s, requested_s), received_s)

    def on_contact(self, now_ms: int, *, is_authenticated: bool, elapsed_s: float) -> None:  # noqa: ARG002 - for subclasses
        """Record the time in a verified response. The service read its clock within the last `elapsed_s`."""
        self.contact_ms = now_ms

    def switch_credential(self, refused: str) -> None:
        """Change to another known credential, if there is one."""

    def recover_credential(self, http: "HttpClient") -> None:
        """Ask for a new credential after all known ones were refused."""

    def check_credential(self, http: "HttpClient", doubted: str) -> None:
        """Look for a credential that works, after a 401 that may be a gateway's own."""


class _Problem(msgspec.Struct, frozen=True):
    type: str
    reason: Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,64}\Z")]
    status: int | None = None
    retryable: bool = False
    highest: Unsigned = 0
    detail: str = ""


@dataclass(frozen=True, slots=True)
class Response:
    """A problem document from the service, or a successful response that is not decoded yet."""

    problem: _Problem | None
    body: bytes = field(repr=False)
    retry_after_s: float | None
    now_ms: int | None  # By the service's clock.
    on_verified: Callable[[], None] = field(repr=False)
    sent_s: float = 0.0  # When the service sent the headers, by `system.uptime_s`.

    @property
    def reason(self) -> str:
        """The reason for a refusal, or an empty string."""
        return self.problem.reason if self.problem else ""

    def read(self, schema: type[T], matches: Callable[[T], bool] = lambda _: True) -> T:
        """Decode one JSON document. Raises Unreachable for a refusal or an unexpected body.

        `matches` compares the document with the request, because a gateway's own response can fit the schema.
        """
        return self._decode([self.body], schema, lambda documents: matches(documents[0]))[0]

    def read_lines(self, schema: type[T], count: int, matches: Callable[[list[T]], bool]) -> list[T]:
        """Decode exactly `count` documents, one per line. Raises like `read`."""
        documents = self.body.removesuffix(b"\n").split(b"\n", count)
        if not self.problem and len(documents) != count:
            raise _foreign_response(HTTPStatus.OK)
        return self._decode(documents, schema, matches)

    def _decode(self, documents: list[bytes], schema: type[T], matches: Callable[[list[T]], bool]) -> list[T]:
        if self.reason in (Reason.BODY_TOO_LARGE, Reason.REQUEST_TIMEOUT):
            setting = "receive_deadline_s" if self.reason == Reason.REQUEST_TIMEOUT else "max_payload_bytes"
            advice = f"{RETRIES} ask the service's operator to raise {setting}."
            raise RequestLost(f"the service does not accept a request of this size: {self.reason}", advice=advice)
        if self.problem:
            action = "asks the device to retry later" if self.problem.retryable else "refused the request"
            remedy = "ask the service's operator"
            if headers := CHANGED_HEADERS.get(self.reason):
                remedy = f"look for a proxy that changes the request's body or removes its {headers}"
            advice = f"{RETRIES} {remedy}."
            if (pause_s := min(self.retry_after_s or 0, MAX_RETRY_AFTER_S)) > LONGEST_PAUSE_S:
                advice = (
                    f"The pause lasts until {time.strftime('%T', time.gmtime(time.time() + pause_s))} UTC. {advice}"
                )
            raise Unreachable(f"the service {action}: {self.reason}", self.retry_after_s, advice, code="refused")
        try:
            decoded = list(map(msgspec.json.Decoder(schema).decode, documents))
        except (ValueError, RecursionError):
            raise _foreign_response(HTTPStatus.OK) from None
        if not matches(decoded):
            raise _foreign_response(HTTPStatus.OK)
        self.on_verified()
        return decoded


class ForeignResponse(RequestLost):
    """The response is not in the service's format. Only its status is known."""

    code = "not_the_service"

    def __init__(self, status: int, advice: str) -> None:
        super().__init__(f"the response is not from the service (status {status})", advice=advice)
        self.status = status


class _Throttled(ForeignResponse):
    """A gateway responded with 429 or 503, as its rate limit does."""


class HiddenRefusal(ForeignResponse):
    """The status is 401, 403, 404 or 409. A gateway may have replaced the body of the service's refusal."""


class HiddenConflict(HiddenRefusal):
    """The status is 409."""


_LIMITS_HINT: Final = " Check its limits for requests and connections per address."
_STATUS_HINTS: Final[dict[int, tuple[type[ForeignResponse], str]]] = {
    401: (
        HiddenRefusal,
        " The gateway demands its own login, or hides that the credential is revoked or no longer valid.",
    ),
    403: (HiddenRefusal, " Check that its allow list has this machine's address. A proxy may also hide a refusal."),
    404: (HiddenRefusal, ""),
    409: (HiddenConflict, ""),
    429: (_Throttled, _LIMITS_HINT),
    503: (_Throttled, _LIMITS_HINT),
}


def try_each(attempt: Callable[[T], bool], candidates: Iterable[T]) -> bool:
    """Return whether `attempt` succeeds for a candidate. If none does, raise the first HiddenRefusal, if any."""
    hidden: list[HiddenRefusal] = []
    for candidate in candidates:
        try:
            if attempt(candidate):
                return True
        except HiddenRefusal as error:
            hidden.append(error)
    if hidden:
        raise hidden[0]
    return False


def _foreign_response(status: int) -> RequestLost:
    """Proxies refuse large bodies with all kinds of responses, so a smaller request is always worth trying."""
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        problem = "a proxy refuses a request of this size (status 413)"
        return RequestLost(problem, advice="Raise its limit for request bodies to 1 MiB.", code="request_too_large")
    advice = f"{RETRIES} look for a login page, gateway or proxy between this machine and the service."
    failure, hint = _STATUS_HINTS.get(status, (ForeignResponse, ""))
    if status >= HTTPStatus.BAD_REQUEST:
        advice += f"{hint} A proxy must pass the service's error responses through unchanged."
    return failure(status, advice)


class _FinalResponse(http.client.HTTPResponse):
    """Skips interim responses such as 103. The base class skips only 100."""

    def begin(self) -> None:
        super().begin()
        for _ in range(MAX_INTERIM_RESPONSES):
            if not HTTPStatus.PROCESSING <= self.status < HTTPStatus.OK:
                return
            self.headers = None  # pyright: ignore[reportAttributeAccessIssue] - makes `begin` read the next head
            super().begin()


def _check_nonce(headers: http.client.HTTPMessage, expected: str, header_nonce: str) -> None:
    if (echoed := headers.get("postseal-nonce", expected)) == expected:
        return
    if echoed == header_nonce:
        advice = "Make the proxy pass query strings to the service."
        raise RequestLost("a proxy drops the query of the request", advice=advice, code="not_the_service")
    advice = "Look for a caching proxy, and turn its cache off for the service."
    raise RequestLost("the response belongs to an earlier request", advice=advice, code="not_the_service")


def _decompress(response: http.client.HTTPResponse, raw: bytes) -> bytes:
    """Some proxies compress although `http.client` sends `Accept-Encoding: identity`."""
    if response.headers.get("content-encoding", "").lower() not in ("gzip", "x-gzip", "deflate"):
        return raw
    with suppress(zlib.error):
        stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # Detects a gzip or a zlib header.
        body = stream.decompress(raw, MAX_RESPONSE_BYTES)
        if stream.eof:
            return body
    return raw  # The proxy may have mislabelled an uncompressed body.


@dataclass(eq=False, slots=True)
class _Handshake:
    """A client that opens a TLS connection, or waits to do so."""

    key: tuple[int, str]  # The session and the URL.
    aborted: threading.Event
    addresses: deque[str]
    error: Exception | None = None


class HttpClient:
    """Sends one request at a time. Requests raise Unreachable, or NotEnrolled if the credential is refused."""

    user_agent = "postseal-device"
    success_statuses: tuple[int, ...] = (HTTPStatus.OK,)
    max_response_bytes = MAX_RESPONSE_BYTES
    may_repeat = True  # Every request of a device is safe to repeat.

    def __init__(self, session: Session) -> None:
        self.is_connecting = False  # Name resolution and connect() cannot be aborted.
        self.is_queued = False  # The client waits for the TLS handshake of another client.
        self.failed_s = -math.inf  # When a request last got no response from the service.
        self.max_timeout_s = math.inf  # Limits the time without progress, including the duration of a long poll.
        self.upload_s = 0.0  # Extends the timeout. Buffers along the way hide the progress of an upload.
        self.session = session
        self._lock = threading.Lock()
        self._is_closed = self._is_long_poll = self._is_throttled = self._was_suspended = False
        self._aborted = threading.Event()  # Each request has its own.
        self._started_s = 0.0  # The start of the latest request.
        self._url = ""
        self._addresses = deque[str]()  # Of the service or the proxy. The first is in use. A failure moves it last.
        self._connection: http.client.HTTPConnection | None = None
        self._socket: socket.socket | None = None
        _clients.add(self)

    def close(self) -> None:
        """Close the client permanently. A request in another thread fails."""
        self._is_closed = True
        self.abort()
        if self._lock.acquire(timeout=CLOSE_TIMEOUT_S):
            self._disconnect()
            self._lock.release()

    @staticmethod
    def after_fork() -> None:
        """Close a child's copies of all sockets. It would otherwise read the responses to its parent's requests."""
        _handshakes.clear()
        for self in _clients:
            self._lock, self._aborted = threading.Lock(), threading.Event()
            if self._socket is not None:
                with suppress(OSError):  # Another thread has just closed it.
                    os.close(self._socket.detach())  # `close` would wait for a response that a thread was reading.
            self._connection = self._socket = None

    def abort(self, *, only_long_poll: bool = False) -> None:
        """Make another thread's request fail now."""
        if only_long_poll and not self._is_long_poll:
            return
        self._aborted.set()
        self._shut_down_socket()

    def _shut_down_socket(self) -> None:
        if (sock := self._socket) is not None:
            with suppress(OSError):
                # After SSLSocket.shutdown, the socket would send further data in plain text.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def get(self, path: str) -> Response:
        """Send a GET request."""
        return self.request("GET", path, None, {}, 0.0)

    def post(self, path: str, document: Mapping[str, Any], *, wait_s: float = 0, seed: bytes | None = None) -> Response:
        """POST a JSON document, signed with `seed` or the session's key. `wait_s` is the duration of a long poll."""
        body, headers = msgspec.json.encode(document), {"Content-Type": "application/json"}
        if seed := seed or self.session.signing_seed():
            headers |= identity.sign_request(seed, method="POST", path=path, body=body)
        return self.request("POST", path, body, headers, wait_s)

    def send(self, path: str, body: bytes, media_type: str) -> Response:
        """POST a body without a request signature."""
        return self.request("POST", path, body, {"Content-Type": media_type}, 0.0)

    def request(self, method: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float) -> Response:
        """Send a request with the session's credential, if it has one."""
        if traceparent := tracing.current_traceparent():
            headers["traceparent"] = traceparent
        refused: list[str] = []
        for attempt in range(3):  # The current credential, the previous one, and a recovered one.
            url, credential = self.session.endpoint()
            if credential in refused:
                self.session.recover_credential(self)
                url, credential = self.session.endpoint()
            if credential in refused:
                break
            if credential is not None:
                headers["Authorization"] = f"Bearer {credential}"
            try:
                response = self._transmit(method, url, path, body, headers, wait_s)
            except HiddenRefusal as error:
                if error.status == HTTPStatus.UNAUTHORIZED and credential and attempt == 0:
                    self.session.check_credential(self, credential)
                    if self.session.endpoint()[1] != credential:
                        continue
                raise
            if response.problem:
                response.on_verified()
            if credential is None or response.reason != Reason.UNAUTHENTICATED:
                return response
            refused.append(credential)
            self.session.switch_credential(credential)
        advice = f"Check that no proxy changes the Authorization header. Otherwise: {NEW_CODE}"
        raise NotEnrolled("the service does not accept this device's credential", advice, code="credential_refused")

    def probe(self, url: str, path: str, credential: str | None) -> Response | None:
        """GET `path` with this credential instead of the session's. Return None for any response with status 401."""
        headers = {"Authorization": f"Bearer {credential}"} if credential else {}
        try:
            response = self._transmit("GET", url, path, None, headers, 0)
        except HiddenRefusal as error:
            if error.status == HTTPStatus.UNAUTHORIZED:
                return None
            raise
        return None if response.reason == Reason.UNAUTHENTICATED else response

    def post_anonymously(self, path: str, document: Mapping[str, Any]) -> Response:
        """POST a JSON document without a credential or a request signature."""
        url, _ = self.session.endpoint()
        return self._transmit("POST", url, path, msgspec.json.encode(document), {"Content-Type": "application/json"}, 0)

    def _transmit(
        self, method: str, url: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Response:
        """Repeat a throttled request, because a flow that started again would fail at the same request.

        If the previous request stayed throttled, the cause is probably an outage, and this request is sent only once.
        """
        backoff, repeats = Backoff(), THROTTLED_REPEATS if self.may_repeat and not self._is_throttled else 0
        headers = {"User-Agent": self.user_agent, **headers}

        def exchange() -> Response:
            self._was_suspended = False
            try:
                return self._exchange(method, url, path, body, headers, wait_s)
            except Unreachable as error:
                if isinstance(error, _Throttled) and not wait_s:
                    self.session.throttled_s = system.uptime_s()
                if not (self._was_suspended and self.may_repeat) or self._aborted.is_set():
                    raise
            # A suspension uses up the deadline and breaks connections, so this failure is no sign of an outage.
            return self._exchange(method, url, path, body, headers, wait_s)

        with self._lock:
            try:
                self._aborted, self._is_long_poll, self._started_s = threading.Event(), wait_s > 0, time.monotonic()
                for _ in range(repeats):
                    try:
                        return exchange()
                    except _Throttled:
                        if time.monotonic() - self._started_s > REPEATS_S or self._aborted.wait(backoff.pause_s(None)):
                            raise
                return exchange()
            finally:
                self._is_long_poll = False

    def _exchange(
        self, method: str, url: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Response:
        connection, target, raw, arriving_s = None, urlsplit(url), bytearray(), 0.0
        nonce = echo = uuid4().hex
        # Some caches ignore Cache-Control. A few also ignore the query, or repeat the response to a POST.
        headers = headers | {"Cache-Control": "no-cache, no-store", "Postseal-Nonce": nonce}
        if method == "GET":
            echo = uuid4().hex if "?" in path else nonce  # The service echoes the query's nonce, if that arrives.
            path += f"{'&' if '?' in path else '?'}nonce={echo}"
        try:
            connection, requested_s = self._connect(url), system.uptime_s()
            if sys.platform == "win32":  # See `_open_socket`.
                connection.sock.settimeout(3 * RESPONSE_TIMEOUT_S + self.upload_s)
            with self._deadline(min(RESPONSE_TIMEOUT_S + wait_s + self.upload_s, self.max_timeout_s)) as on_progress:
                with suppress(BrokenPipeError):  # An early response may explain why the peer stopped reading.
                    connection.request(method, target.path.rstrip("/") + path, body, headers)
                with connection.getresponse() as response:
                    received_s, body_started_s = system.uptime_s(), time.monotonic()
                    is_problem = self._is_problem(response.status, response.headers)
                    if not is_problem:  # The head decides, and a foreign body could take hours to arrive.
                        self._parse(response.status, response.headers, b"")
                        _check_nonce(response.headers, echo, nonce)
                    while len(raw) + (response.length or 0) <= self.max_response_bytes and (
                        part := response.read1(1 << 16)
                    ):
                        raw += part
                        arriving_s = time.monotonic() - body_started_s
                        on_progress(0 if is_problem else len(part))  # The service's problem documents are short.
                if len(raw) > self.max_response_bytes or response.length:
                    raise http.client.IncompleteRead(b"")
            if response.will_close:
                self._disconnect()
            parsed = self._parse(response.status, response.headers, _decompress(response, bytes(raw)))
            _check_nonce(response.headers, echo, nonce)
        except BaseException as error:
            self.failed_s, self._is_throttled = time.monotonic(), isinstance(error, _Throttled)
            self._addresses.rotate(-1)
            self._disconnect()  # Also after a signal: the next request would read this request's response.
            if not isinstance(error, OSError | http.client.HTTPException | ValueError):
                raise
            if arriving_s >= SLOW_BODY_S and len(raw) <= self.max_response_bytes:
                problem = (
                    f"the link is too slow: a response ended after {len(raw) / 1_000:.0f} kB in {arriving_s:.0f} s"
                )
                advice = f"{RETRIES} use a faster link, or raise the send timeout of the proxy before the service."
                raise RequestLost(problem, advice=advice, code="link_too_slow") from None
            raise _network_error(target.hostname, error, is_connected=connection is not None) from None
        self._is_throttled = False
        limit_s = math.inf if "postseal-nonce" in response.headers else LONGEST_PAUSE_S  # It may be a proxy's.
        sent_s = self.session.estimate_sent_s(parsed.now_ms, requested_s, received_s)
        return replace(parsed, retry_after_s=parsed.retry_after_s and min(parsed.retry_after_s, limit_s), sent_s=sent_s)

    def _is_problem(self, status: int, headers: http.client.HTTPMessage) -> bool:
        return status not in self.success_statuses and headers.get_content_type() == "application/problem+json"

    def _parse(self, status: int, headers: http.client.HTTPMessage, raw: bytes) -> Response:
        """Raise RequestLost for a foreign response. Only a problem document is judged by its body."""
        now_ms, started_s = _date_ms(headers.get("date")), self._started_s

        def on_verified() -> None:
            # Some gateways drop the Date header. Without any time the credential would never be renewed.
            contact_ms = time.time_ns() // 1_000_000 if now_ms is None else now_ms
            elapsed_s = time.monotonic() - started_s
            self.session.on_contact(contact_ms, is_authenticated=status != HTTPStatus.UNAUTHORIZED, elapsed_s=elapsed_s)

        if status in self.success_statuses and headers.get_content_type() in (
            "application/json",
            "application/x-ndjson",
        ):
            return Response(None, raw, None, now_ms, on_verified)
        with suppress(ValueError, RecursionError):
            problem = msgspec.json.decode(raw, type=_Problem)
            is_problem = self._is_problem(status, headers) and problem.type == f"/problems/{problem.reason}"
            # After a timeout, a proxy may request its error page from the service, with this request's nonce.
            if is_problem and problem.status in (None, status):
                if problem.detail == UNKNOWN_PATH:
                    advice = "Check the URL, and look for a proxy that rewrites paths or requests an error page."
                    raise RequestLost("the service does not know the path", advice=advice, code="path_unknown")
                seconds = headers.get("retry-after", "")
                retry_after_s = float(seconds) if seconds.isascii() and seconds.isdigit() else None
                return Response(problem, raw, retry_after_s, now_ms, on_verified)
        raise _foreign_response(status)

    @contextmanager
    def _deadline(self, timeout_s: float) -> Generator[Callable[[int], None]]:
        """Abort the block after `timeout_s`. A socket timeout would restart with every byte.

        The yielded function counts received bytes, which postpone the deadline while they arrive at MIN_BYTES_PER_S.
        A suspension during the block sets `_was_suspended`.
        """
        deadline_s, has_ended, awake_s = time.monotonic() + timeout_s, threading.Event(), system.uptime_s()

        def detect_suspension() -> None:
            nonlocal awake_s
            if (now_s := system.uptime_s()) - awake_s >= SUSPENSION_S:
                self._was_suspended = True
            awake_s = now_s

        def on_progress(count: int) -> None:
            nonlocal deadline_s
            if (now_s := time.monotonic()) < deadline_s:
                deadline_s = min(deadline_s + count / MIN_BYTES_PER_S, now_s + timeout_s)

        def watch() -> None:
            while not has_ended.wait(min(deadline_s - time.monotonic(), WATCH_INTERVAL_S)):
                detect_suspension()
                if time.monotonic() >= deadline_s:
                    self._shut_down_socket()
                    return

        watcher = start_timer(0, watch)
        try:
            yield on_progress
        except (OSError, http.client.HTTPException, RequestLost):
            if time.monotonic() < deadline_s:
                raise
        finally:
            has_ended.set()
            detect_suspension()  # This thread may resume before the watcher.
            if time.monotonic() >= deadline_s:
                watcher.join()  # The watcher must not shut down the socket of the next request.
        if time.monotonic() >= deadline_s:
            raise TimeoutError  # A truncated response can look complete.

    def _connect(self, url: str) -> http.client.HTTPConnection:
        # An idle connection is readable only if the peer has closed it.
        if self._connection is not None and self._url == url and not _is_readable(self._connection.sock, 0):
            return self._connection
        self._disconnect()
        target = urlsplit(url)
        host, is_https = target.hostname or "", target.scheme == "https"
        port = target.port or (http.client.HTTPS_PORT if is_https else http.client.HTTP_PORT)
        address = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        if is_https:
            proxy, context = _proxy_for(host, address), _create_tls_context()
            with self._queue_handshake(url):
                if proxy:
                    sock = self._start_tls(self._open_tunnel(proxy, address), host, context)
                else:
                    sock = self._open_socket(host, port, context)
            self._connection = http.client.HTTPSConnection(host, port, context=context)
        else:
            sock = self._open_socket(host, port)
            self._connection = http.client.HTTPConnection(host, port)
        self._connection.sock, self._connection.response_class, self._url = sock, _FinalResponse, url
        if self._is_closed:
            raise ConnectionAbortedError
        return self._connection

    @contextmanager
    def _queue_handshake(self, url: str) -> Generator[None]:
        """Open one TLS connection of a session at a time. On a slow link, parallel handshakes time out together.

        The waiting clients adopt the block's error or its choice of an address, so that timeouts do not add up.
        """

        def queue() -> list[_Handshake]:  # An aborted client may hang in a lookup.
            return [each for each in _handshakes.copy() if each.key == own.key and not each.aborted.is_set()]

        own = _Handshake((id(self.session), url), self._aborted, self._addresses)
        try:
            _handshakes.append(own)
            while queue()[:1] != [own] and not own.error:
                self.is_queued = True
                if self._aborted.wait(HANDSHAKE_POLL_S):
                    raise ConnectionAbortedError
            self.is_queued, self._addresses = False, own.addresses
            if own.error:
                raise own.error
            try:
                yield
            except (OSError, Unreachable) as error:
                if not (self._aborted.is_set() or self._was_suspended):
                    for each in queue():
                        each.error = error
                raise
            for each in queue():
                each.addresses = self._addresses.copy()
        finally:
            self.is_queued = False
            with suppress(ValueError):  # A signal may have come before the handshake was queued.
                _handshakes.remove(own)

    def _open_socket(self, host: str, port: int, context: ssl.SSLContext | None = None) -> socket.socket:
        """Connect to the first address that accepts, and that completes the TLS handshake if there is a `context`."""
        with self._connecting():
            infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
        # Unlike the plain address, the numeric name includes an IPv6 scope.
        found = [socket.getnameinfo(info[4], socket.NI_NUMERICHOST | socket.NI_NUMERICSERV)[0] for info in infos]
        self._addresses = deque(dict.fromkeys(each for each in [*self._addresses, *found] if each in found))
        last, tls_error = self._addresses[-1], None
        while True:
            is_last = self._addresses[0] == last
            try:
                with self._connecting():
                    self._socket = sock = socket.create_connection((self._addresses[0], port), CONNECT_TIMEOUT_S)
                # `_deadline` takes over. On Windows, its shutdown may not wake a thread that waits for a silent peer.
                sock.settimeout(3 * RESPONSE_TIMEOUT_S if sys.platform == "win32" else None)
                sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                return self._start_tls(sock, host, context, is_last=is_last) if context else sock
            except OSError as error:
                # The error of another address must not hide a TLS error, which has better advice.
                if type(error) in (ssl.SSLError, ssl.SSLCertVerificationError):
                    tls_error = tls_error or error
                if is_last or self._aborted.is_set():
                    raise tls_error or error from None
            self._disconnect()
            self._addresses.rotate(-1)

    @contextmanager
    def _connecting(self) -> Generator[None]:
        self.is_connecting = True
        try:
            yield
        finally:
            self.is_connecting = False

    def _start_tls(
        self, sock: socket.socket, host: str, context: ssl.SSLContext, *, is_last: bool = True
    ) -> socket.socket:
        """Complete the handshake. Unless the address is the last, the peer must respond within CONNECT_TIMEOUT_S."""
        with self._deadline(RESPONSE_TIMEOUT_S):
            self._socket = sock = context.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
            timeout_s = sock.gettimeout()
            sock.settimeout(timeout_s if is_last else 0)
            try:
                sock.do_handshake()
            except ssl.SSLWantReadError:
                if not _is_readable(sock, CONNECT_TIMEOUT_S):
                    raise TimeoutError from None
            sock.settimeout(timeout_s)
            sock.do_handshake()
        return sock

    def _open_tunnel(self, proxy: SplitResult, target: str) -> socket.socket:
        request = [f"CONNECT {target} HTTP/1.1", f"Host: {target}"]
        if proxy.username is not None:
            login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}".encode()
            request.append(f"Proxy-Authorization: Basic {base64.b64encode(login).decode('ascii')}")
        try:
            sock = self._open_socket(proxy.hostname or "", proxy.port or http.client.HTTP_PORT)
            with self._deadline(RESPONSE_TIMEOUT_S), _FinalResponse(sock, method="CONNECT") as response:
                sock.sendall("\r\n".join([*request, "", ""]).encode())
                response.begin()
                if response.status != HTTPStatus.OK:
                    raise ConnectionRefusedError(None, f"it does not connect to {target} (status {response.status})")
        except (OSError, http.client.HTTPException) as error:
            if getattr(error, "errno", None) == errno.EMFILE:
                raise
            raise _proxy_error(f"the proxy {proxy.hostname} cannot be used: {_describe(error)}") from None
        return sock

    def _disconnect(self) -> None:
        resources = (self._connection, self._socket)
        self._connection = self._socket = None
        for resource in filter(None, resources):
            resource.close()


_clients: Final = WeakSet[HttpClient]()
_handshakes: Final = list[_Handshake]()  # Oldest first.
system.register_at_fork(after_in_child=HttpClient.after_fork)


def is_allowed_url(url: str, *, allow_http: bool = False) -> bool:
    """Return whether a credential may be sent to `url`. Plain HTTP is always allowed to this machine."""
    with suppress(ValueError):
        parts = urlsplit(url)
        allow_http = allow_http or parts.hostname in ("localhost", "127.0.0.1", "::1")
        if parts.hostname and parts.port != 0:
            return parts.scheme == "https" or (parts.scheme == "http" and allow_http)
    return False


def _is_readable(sock: socket.socket, timeout_s: float) -> bool:
    with selectors.DefaultSelector() as selector:
        selector.register(sock, selectors.EVENT_READ)
        return bool(selector.select(timeout_s))


def _create_tls_context() -> ssl.SSLContext:
    try:
        return ssl.create_default_context()
    except OSError as error:
        if error.errno == errno.EMFILE:
            raise
        problem = f"TLS cannot use {error.filename or 'a local file'}: {_describe(error)}"
        raise Unreachable(problem, advice="Check SSLKEYLOGFILE, SSL_CERT_FILE and SSL_CERT_DIR.") from None


def _proxy_for(host: str, address: str) -> SplitResult | None:
    setting = getproxies().get("https")
    if not setting or proxy_bypass(host) or proxy_bypass(address):
        return None
    with suppress(ValueError):
        proxy = urlsplit(setting if "//" in setting else f"//{setting}")
        if proxy.hostname and proxy.port != 0 and proxy.scheme in ("", "http"):
            return proxy
    raise _proxy_error("HTTPS_PROXY is not a proxy URL such as http://proxy.example:3128 (only http:// is supported)")


def _proxy_error(problem: str) -> Unreachable:
    return Unreachable(problem, advice=f"{RETRIES} check HTTPS_PROXY, NO_PROXY and the proxy.", code="proxy_failed")


def _network_error(host: str | None, error: Exception, *, is_connected: bool) -> Unreachable:
    cause, remedy = _describe(error), "check this machine's network"
    if getattr(error, "errno", None) == errno.EMFILE:
        remedy = "close files in this process, or raise its limit: `ulimit -n`"
    elif isinstance(error, ssl.SSLCertVerificationError):
        remedy = "check this machine's clock and CA certificates"
    elif type(error) is ssl.SSLError and not is_connected:
        cause = f"the TLS handshake failed ({error.reason})"
        remedy = "the port may serve plain HTTP: use the URL of the service's TLS proxy, or http:// for localhost"
    failure = RequestLost if is_connected else Unreachable
    return failure(f"{host} cannot be reached: {cause}", advice=f"{RETRIES} {remedy}.")


def _describe(error: Exception) -> str:
    """Describe a network error without quoting any transmitted data."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate is not valid ({error.verify_message})"
    return "timed out" if isinstance(error, TimeoutError) else getattr(error, "strerror", None) or type(error).__name__


def _date_ms(text: str | None) -> int | None:
    with suppress(ValueError, OverflowError):
        return timegm(parsedate_to_datetime(text or "").utctimetuple()) * 1_000  # A date without a zone is in UTC.
    return None
