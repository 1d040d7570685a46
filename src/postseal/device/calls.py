"""Calls to the service, over one connection that is kept.

A call is one request: it has an answer, or is Unreachable. What a device says can always be said again, so whoever
wants it to come through calls again. However slowly the other side talks, a call ends in time, and another thread can
cut it off. No redirect is followed: what a device says goes to the service where it was enrolled, and nowhere else.

Gateways, proxies and login pages answer too. Only an answer in the service's own form counts: a refusal is a problem of
its type. Status, `Retry-After` and `Date` of any other answer change nothing but when the device tries again.
"""

import base64
import http.client
import os
import select
import socket
import ssl
import threading
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from typing import Annotated, Any, Final, Protocol, TypeVar
from urllib.parse import SplitResult, unquote, urlsplit
from urllib.request import getproxies, proxy_bypass

import msgspec
from msgspec import Meta, Struct

from postseal.envelope.canonical import MAX_INTEGER
from postseal.errors import NotCarried, NotEnrolled, Unreachable
from postseal.outcomes import Reason

T = TypeVar("T")

CONNECT_S: Final = 10.0
ANSWER_S: Final = 30.0
"""Beside the time for which a call asks the service to wait."""
CLOSE_S: Final = 0.2
"""How long the end of a call that was cut off is awaited."""
MAX_ANSWER_BYTES: Final = 4 * 1024 * 1024
"""A hundred deliveries have 1 MiB."""
OK: Final = 200
JSON: Final = ("application/json", "application/x-ndjson")
PROBLEM: Final = "application/problem+json"
TOO_LARGE: Final = 413
RETRIES: Final = "The device tries again by itself. If this lasts,"


class Caller(Protocol):
    """Who calls: what a call has to know, and whom to tell what it has learned."""

    def way(self) -> tuple[str, str | None]:
        """The service's address, and the credential for it."""
        ...

    def heard(self, now_ms: int) -> None:
        """The service has answered, at that time by its own clock."""
        ...

    def sign(self, path: str, body: bytes, seed: bytes | None) -> dict[str, str]:
        """The header fields that sign a POST, with the device's key or that of `seed`."""
        ...

    def has_another(self, credential: str) -> bool:
        """The service does not take this one: whether `way` has another one now."""
        ...


class _Problem(Struct, frozen=True):
    type: str
    reason: Annotated[str, Meta(pattern=r"^[a-z_]{1,64}\Z")]
    retryable: bool = False
    highest: Annotated[int, Meta(ge=0, le=MAX_INTEGER)] = 0


@dataclass(frozen=True, slots=True)
class Answer:
    """An answer of the service itself: a problem of its own type, or a document that is still to be read."""

    problem: _Problem | None
    body: bytes = field(repr=False)
    retry_after_s: float | None
    now_ms: int | None
    """When that was, by the service's clock."""
    came_s: float
    """When it began to come, by the monotonic clock."""
    heard: Callable[[], None] = field(repr=False)
    """To be called once it is certain that this is the service's answer."""

    @property
    def reason(self) -> str:
        """Why it is a refusal, as the service's own word; empty if it is none."""
        return self.problem.reason if self.problem else ""

    def read(self, form: type[T]) -> T:
        """The JSON document that it is. Raises Unreachable."""
        [found] = self._read([self.body], form)
        return found

    def read_lines(self, form: type[T], count: int) -> list[T]:
        """The same for so many documents, one a line."""
        documents = self.body.removesuffix(b"\n").split(b"\n", count)
        if not self.problem and len(documents) != count:
            raise _stranger(OK)
        return self._read(documents, form)

    def _read(self, documents: list[bytes], form: type[T]) -> list[T]:
        if self.problem:
            raise self._refused(self.problem)
        decoder = msgspec.json.Decoder(form)
        try:
            found = [decoder.decode(document) for document in documents]
        except (ValueError, RecursionError):
            raise _stranger(OK) from None
        self.heard()
        return found

    def _refused(self, problem: _Problem) -> Unreachable:
        if problem.reason in (Reason.BODY_TOO_LARGE, Reason.REQUEST_TIMEOUT):
            setting = "receive_deadline_s" if problem.reason == Reason.REQUEST_TIMEOUT else "max_envelope_bytes"
            advice = f"{RETRIES} ask the service's operator to raise {setting}."
            return NotCarried(f"the service does not take a request of this size: {problem.reason}", advice=advice)
        asked = "asks the device to retry later" if problem.retryable else "refused the request"
        advice = f"{RETRIES} ask the service's operator."
        return Unreachable(f"the service {asked}: {problem.reason}", self.retry_after_s, advice, code="refused")


def _stranger(status: int) -> NotCarried:
    """Something on the way has answered in place of the service. Nothing that it says is believed.

    Proxies have all kinds of answers for a body that is too large for them: a smaller one may pass.
    """
    if status == TOO_LARGE:
        return NotCarried(
            "a proxy on the way refuses a request of this size (status 413)",
            advice="Raise its limit for request bodies to 1 MiB.",
            code="request_too_large",
        )
    return NotCarried(
        f"what answers is not the service (status {status})",
        advice=f"{RETRIES} look for a login page, gateway or proxy on the way to the service.",
        code="not_the_service",
    )


class Calls:
    """The way to one service. Threads take turns; each that must not wait for others has Calls of its own."""

    def __init__(self, caller: Caller) -> None:
        self.is_connecting = False
        """A call does what cannot be cut off: it looks up a name, or waits for a connection."""
        self._caller = caller
        self._turn = threading.Lock()
        self._closed = False
        self._waits = False
        self._is_sending = False
        """The connection is there, and the request may be on its way."""
        self._url = ""
        self._connection: http.client.HTTPConnection | None = None
        self._socket: socket.socket | None = None

    def close(self) -> None:
        """End the connection for good. A call that is under way in another thread fails."""
        self._closed = True
        self.cut()
        if self._turn.acquire(timeout=CLOSE_S):
            self._drop()
            self._turn.release()

    def after_fork(self) -> None:
        """Leave the connection to the parent: the child's copy would keep it open, also when the parent is dead."""
        self._turn = threading.Lock()
        if self._socket is not None:
            os.close(self._socket.detach())  # `close` would wait for an answer that another thread was reading
        self._connection = self._socket = None

    def cut(self, *, only_waiting: bool = False) -> None:
        """Let another thread's call fail now; with `only_waiting`, if the service was asked to take its time."""
        if (sock := self._socket) is not None and (self._waits or not only_waiting):
            with suppress(OSError):
                # Not by its own method: behind that, an SSLSocket would send what comes next in plain text.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def get(self, path: str) -> Answer:
        """The answer to a GET. This and the others raise Unreachable, and NotEnrolled where no credential is taken."""
        return self._call("GET", path, None, "", 0.0)

    def post(self, path: str, document: Mapping[str, Any], *, wait_s: float = 0.0, seed: bytes | None = None) -> Answer:
        """The answer to a JSON document, for which the service may take `wait_s` longer.

        The device signs the request with its key, or with that of `seed`.
        """
        body = msgspec.json.encode(document)
        return self._call("POST", path, body, "application/json", wait_s, self._caller.sign(path, body, seed))

    def send(self, path: str, body: bytes, media_type: str) -> Answer:
        """The answer to a body of another type."""
        return self._call("POST", path, body, media_type, 0.0)

    def _call(
        self,
        method: str,
        path: str,
        body: bytes | None,
        media_type: str,
        wait_s: float,
        signature: Mapping[str, str] | None = None,
    ) -> Answer:
        for _ in range(2):
            url, credential = self._caller.way()
            headers = {"User-Agent": "postseal-device", **(signature or {})}
            if media_type:
                headers["Content-Type"] = media_type
            if credential is not None:
                headers["Authorization"] = f"Bearer {credential}"
            answer = self._ask(url, method, path, body, headers, wait_s)
            if answer.problem:
                answer.heard()
            if credential is None or answer.reason != Reason.UNAUTHENTICATED:
                return answer
            if not self._caller.has_another(credential):
                break
        raise NotEnrolled(
            "the service does not take this device's credential",
            "Ask an operator for a code, and run `postseal device init`.",
            code="credential_refused",
        )

    def _ask(
        self, url: str, method: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Answer:
        with self._turn:
            self._waits, self._is_sending = wait_s > 0, False
            try:
                return self._exchange(url, method, path, body, headers, ANSWER_S + wait_s)
            except BaseException as error:
                # Also after a signal: the answer that is still to come would be taken for the next one's.
                self._drop()
                if isinstance(error, OSError | http.client.HTTPException | ValueError):
                    is_certificate = isinstance(error, ssl.SSLCertVerificationError)
                    look_at = "clock and certificate authorities" if is_certificate else "network"
                    raise (NotCarried if self._is_sending else Unreachable)(
                        f"{urlsplit(url).hostname} cannot be reached: {_why(error)}",
                        advice=f"{RETRIES} check this machine's {look_at}.",
                    ) from None
                raise
            finally:
                self._waits = False

    def _exchange(
        self, url: str, method: str, path: str, body: bytes | None, headers: dict[str, str], answer_s: float
    ) -> Answer:
        connection = self._connected(url)
        self._is_sending = True
        with self._in_time(answer_s):
            with suppress(BrokenPipeError):  # the answer may be there already, and say why
                connection.request(method, urlsplit(url).path.rstrip("/") + path, body, headers)
            response = connection.getresponse()
            came_s = time.monotonic()
            raw = response.read(MAX_ANSWER_BYTES + 1)
            if len(raw) > MAX_ANSWER_BYTES or response.length:
                raise http.client.IncompleteRead(b"")
        if response.will_close:
            self._drop()
        return self._judged(response, raw, came_s)

    def _judged(self, response: http.client.HTTPResponse, raw: bytes, came_s: float) -> Answer:
        """The answer, if it is the service's. Raises Unreachable."""
        now_ms = _date_ms(response.headers.get("date"))
        media_type = response.headers.get_content_type()

        def heard() -> None:
            # Some gateways drop the Date header. Without any time the credential would never be renewed.
            self._caller.heard(time.time_ns() // 1_000_000 if now_ms is None else now_ms)

        if response.status == OK and media_type in JSON:
            return Answer(None, raw, None, now_ms, came_s, heard)
        with suppress(ValueError, RecursionError):
            problem = msgspec.json.decode(raw, type=_Problem)
            if response.status != OK and media_type == PROBLEM and problem.type == f"/problems/{problem.reason}":
                return Answer(problem, raw, _seconds(response.headers.get("retry-after")), now_ms, came_s, heard)
        raise _stranger(response.status)

    @contextmanager
    def _in_time(self, answer_s: float) -> Generator[None]:
        """Cut off what takes longer. A time-out of the socket would begin anew with each byte that comes."""
        give_up_s = time.monotonic() + answer_s
        timer = threading.Timer(answer_s, self.cut)
        timer.daemon = True
        timer.start()
        try:
            yield
        except (OSError, http.client.HTTPException):
            if time.monotonic() < give_up_s:
                raise
        finally:
            timer.cancel()
        if time.monotonic() >= give_up_s:
            raise TimeoutError  # also where a part of the answer looks like all of it

    def _connected(self, url: str) -> http.client.HTTPConnection:
        """The connection that is kept, if it still holds and leads there; else a new one."""
        if self._connection is not None and self._url == url and not _has_ended(self._connection.sock):
            return self._connection
        self._drop()
        self._connection = self._connect(urlsplit(url))
        self._url = url
        if self._closed:
            raise ConnectionAbortedError
        return self._connection

    def _connect(self, to: SplitResult) -> http.client.HTTPConnection:
        host, is_https = to.hostname or "", to.scheme == "https"
        port = to.port or (http.client.HTTPS_PORT if is_https else http.client.HTTP_PORT)
        proxy = _proxy_for(host) if is_https else None
        if proxy is None:
            sock = self._reach(host, port)
        else:
            try:
                sock = self._reach(proxy.hostname or "", proxy.port or http.client.HTTP_PORT)
                with self._in_time(CONNECT_S):
                    _open_tunnel(sock, f"{host}:{port}", proxy)
            except (OSError, http.client.HTTPException) as error:
                raise _proxy_failed(f"the proxy {proxy.hostname} cannot be used: {_why(error)}") from None
        if not is_https:
            connection = http.client.HTTPConnection(host, port)
        else:
            context = ssl.create_default_context()
            with self._in_time(CONNECT_S):
                self._socket = sock = context.wrap_socket(sock, server_hostname=host, do_handshake_on_connect=False)
                sock.do_handshake()
            connection = http.client.HTTPSConnection(host, port, context=context)
        connection.sock = sock
        return connection

    def _reach(self, host: str, port: int) -> socket.socket:
        self.is_connecting = True
        try:
            self._socket = sock = socket.create_connection((host, port), CONNECT_S)
        finally:
            self.is_connecting = False
        sock.settimeout(None)  # from here on the time is one for all that comes
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def _drop(self) -> None:
        connection, sock = self._connection, self._socket
        self._connection = self._socket = None
        if connection is not None:
            connection.close()
        if sock is not None:
            sock.close()


def _proxy_for(host: str) -> SplitResult | None:
    """The proxy that the environment names for HTTPS. Raises Unreachable."""
    named = getproxies().get("https")
    if not named or proxy_bypass(host):
        return None
    try:
        proxy = urlsplit(named if "//" in named else f"//{named}")
        if proxy.hostname and proxy.port != 0:
            return proxy
    except ValueError:
        pass
    raise _proxy_failed("HTTPS_PROXY is no address of a proxy, such as http://proxy.example:3128")


def _proxy_failed(problem: str) -> Unreachable:
    return Unreachable(problem, advice=f"{RETRIES} check HTTPS_PROXY, NO_PROXY and the proxy.", code="proxy_failed")


def _open_tunnel(sock: socket.socket, to: str, proxy: SplitResult) -> None:
    """Let the proxy connect to the service (RFC 9110, section 9.3.6)."""
    request = [f"CONNECT {to} HTTP/1.1", f"Host: {to}"]
    if proxy.username is not None:
        login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}".encode()
        request.append(f"Proxy-Authorization: Basic {base64.b64encode(login).decode('ascii')}")
    sock.sendall("\r\n".join([*request, "", ""]).encode())
    with http.client.HTTPResponse(sock, method="CONNECT") as response:
        response.begin()
        if response.status != OK:
            raise ConnectionRefusedError(None, f"it does not connect to {to} (status {response.status})")


def _has_ended(sock: socket.socket) -> bool:
    """Whether there is something to read on an idle connection, which can only be its end."""
    looking = select.poll()
    looking.register(sock, select.POLLIN)
    return bool(looking.poll(0))


def _why(error: Exception) -> str:
    """One line without anything that was sent."""
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"its certificate does not hold ({error.verify_message})"
    if isinstance(error, TimeoutError):
        return "no answer in time"
    return getattr(error, "strerror", None) or type(error).__name__


def _seconds(text: str | None) -> float | None:
    """A Retry-After in seconds, which is how the service gives it."""
    return float(text) if text is not None and text.isascii() and text.isdigit() else None


def _date_ms(text: str | None) -> int | None:
    try:
        return None if text is None else int(parsedate_to_datetime(text).timestamp() * 1_000)
    except (ValueError, OverflowError):
        return None
