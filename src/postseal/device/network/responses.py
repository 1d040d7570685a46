"""Tells the service's responses from those of gateways, proxies and login pages, and decodes them.

Only a response in the service's own format counts. A device does not trust the status, `Retry-After` or `Date` of any
other response. A gateway may have replaced the body of a refusal, so the status can justify another request. Only the
service's response to that request changes anything.
"""

import http.client
import re
import time
import zlib
from calendar import timegm
from collections.abc import Callable, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from functools import partial
from http import HTTPStatus
from typing import Annotated, Final

import msgspec

from postseal.device.network.connection import TimedOut
from postseal.errors import RETRIES, UNKNOWN_PATH, Reason, RequestLost, Unreachable
from postseal.wire.envelope import MAX_INTEGER

MAX_RESPONSE_BYTES: Final = 4 << 20  # The largest claim takes about 2 MiB.
LONGEST_PAUSE_S: Final = 30.0
MAX_DETAIL_CHARS: Final = 200
CHANGED_HEADERS: Final[dict[str, str]] = {  # The client always sends these headers correctly.
    Reason.SIGNATURE_INVALID: "Signature, Signature-Input or Content-Digest header",
    Reason.UNSUPPORTED_MEDIA_TYPE: "Content-Type header",
}

Unsigned = Annotated[int, msgspec.Meta(ge=0, le=MAX_INTEGER)]


class Problem(msgspec.Struct, frozen=True, rename="camel"):
    """The service's problem document."""

    type: str
    reason: Annotated[str, msgspec.Meta(pattern=r"^[a-z_]{1,64}\Z")]
    status: int | None = None
    retryable: bool = False
    highest: Unsigned = 0
    detail: str = ""
    tenant_fenced: bool = False
    writes_refused: bool = False


@dataclass(frozen=True, slots=True)
class Response:
    """A problem document from the service, or a successful response that is not decoded yet."""

    problem: Problem | None
    body: bytes = field(repr=False)
    retry_after_s: float | None
    now_ms: int | None  # By the service's clock.
    on_verified: Callable[[], None] = field(repr=False)
    sent_s: float = 0.0  # When the service sent the headers, by `system.uptime_s`.
    on_foreign: Callable[[RequestLost], None] = field(default=lambda _: None, repr=False)  # The body is unexpected.

    @property
    def reason(self) -> str:
        """The reason for a refusal, or an empty string."""
        return self.problem.reason if self.problem else ""

    def read[T](self, schema: type[T], matches: Callable[[T], bool] = lambda _: True) -> T:
        """Decode one JSON document. Raises Unreachable for a refusal or an unexpected body.

        `matches` compares the document with the request, because a gateway's own response can fit the schema.
        """
        return self._decode([self.body], schema, lambda documents: matches(documents[0]))[0]

    def read_lines[T](self, schema: type[T], count: int, matches: Callable[[list[T]], bool]) -> list[T]:
        """Decode exactly `count` documents, one per line. Raises like `read`."""
        documents = self.body.removesuffix(b"\n").split(b"\n", count)
        if not self.problem and len(documents) != count:
            raise self._reject()
        return self._decode(documents, schema, matches)

    def require_success(self) -> None:
        """Raise Unreachable if the service has refused the request."""
        if self.reason in (Reason.BODY_TOO_LARGE, Reason.REQUEST_TIMEOUT):
            advice = f"{RETRIES} ask the service's operator to raise max_payload_bytes."
            if self.reason == Reason.REQUEST_TIMEOUT:
                advice = f"{RETRIES} try a lower MTU. On a slow link, ask the operator to raise receive_deadline_s."
            raise TooLarge(f"the service does not accept a request of this size: {self.reason}", advice=advice)
        if self.problem:
            action = "asks the device to retry later" if self.problem.retryable else "refused the request"
            remedy = "ask the service's operator"
            if self.reason == Reason.PEER_RATE_LIMITED:
                remedy = "look for clients at this address that use invalid credentials or codes"
            if headers := CHANGED_HEADERS.get(self.reason):
                remedy = f"look for a proxy that changes the request's body or removes its {headers}"
            advice = f"{RETRIES} {remedy}."
            detail = f" ({printable(self.problem.detail).rstrip('.')})" if self.problem.detail else ""
            cause = self.reason + (detail if self.reason in (Reason.UNAVAILABLE, Reason.METHOD_NOT_ALLOWED) else "")
            failure = TooFewPermits if self.reason == Reason.SYNC_RATE_LIMITED else Unreachable
            raise failure(f"the service {action}: {cause}", self.retry_after_s, advice, code="refused")

    def _decode[T](self, documents: list[bytes], schema: type[T], matches: Callable[[list[T]], bool]) -> list[T]:
        self.require_success()
        try:
            decoded = list(map(msgspec.json.Decoder(schema).decode, documents))
        except msgspec.ValidationError:
            raise self._reject(" If the service is newer than this client, update the client.") from None
        except ValueError, RecursionError:
            raise self._reject() from None
        if not matches(decoded):
            raise self._reject()
        self.on_verified()
        return decoded

    def _reject(self, hint: str = "") -> RequestLost:
        self.on_foreign(error := ForeignResponse(HTTPStatus.OK, foreign_response(HTTPStatus.OK).advice + hint))
        return error


def printable(detail: str) -> str:
    """Shorten a problem's detail and remove its control characters, so that a log or terminal can show it."""
    return "".join(filter(str.isprintable, detail[:MAX_DETAIL_CHARS]))


class TooLarge(RequestLost):
    """The service or a proxy has named the request's size as the cause."""


class TooFewPermits(Unreachable):
    """The service's own rate limit has refused the request. A batch needs a permit for each event."""


class ForeignResponse(RequestLost):
    """The response is not in the service's format. Only its status is known."""

    code = "not_the_service"

    def __init__(self, status: int, advice: str) -> None:
        super().__init__(f"the response is not from the service (status {status})", advice=advice)
        self.status = status


class Throttled(ForeignResponse):
    """A gateway responded with 429 or 503, as its rate limit does.

    A consumer also raises this error for a 403 or 420 that has `Retry-After`.
    """


class RateLimited(Throttled):
    """Status 429, or the pause of `http.Refusals`. The likely cause is the number of requests, and rarely a filter."""


class HiddenRefusal(ForeignResponse):
    """The status is 401, 403, 404 or 409. A gateway may have replaced the body of the service's refusal."""


class HiddenConflict(HiddenRefusal):
    """The status is 409."""


_LIMITS_HINT: Final = " Check the gateway's limits for requests and connections per address."
_REDIRECT_HINT: Final = (
    " The response is a redirect, which this client does not follow. If the service has moved, use its new URL."
    " On a device, run `postseal device init --url URL --code CODE`."
)
_STATUS_HINTS: Final[dict[int, tuple[type[ForeignResponse], str]]] = {
    **dict.fromkeys((301, 302, 303, 307, 308), (ForeignResponse, _REDIRECT_HINT)),
    400: (ForeignResponse, " The gateway may expect https://, or a client certificate, which this client cannot send."),
    401: (
        HiddenRefusal,
        " The gateway demands its own login, or hides that the credential is revoked or no longer valid.",
    ),
    403: (HiddenRefusal, " Check its allow list and its rate limit for this machine. A proxy may also hide a refusal."),
    404: (HiddenRefusal, ""),
    407: (
        ForeignResponse,
        " A proxy demands a login. Put its URL and the login into HTTPS_PROXY. This client supports only Basic logins.",
    ),
    409: (HiddenConflict, ""),
    429: (RateLimited, _LIMITS_HINT),
    503: (Throttled, _LIMITS_HINT),
    504: (ForeignResponse, " The proxy's read timeout may also be too short for a long poll."),
}
_LOGIN_STATUSES: Final = (HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, HTTPStatus.NETWORK_AUTHENTICATION_REQUIRED)
_RETRY_STATUSES: Final = (HTTPStatus.TOO_MANY_REQUESTS, HTTPStatus.SERVICE_UNAVAILABLE)
_GENERAL_STATUSES: Final = (*range(300, 400), *_LOGIN_STATUSES, 502, 504)  # They rarely depend on the request.


def foreign_response(status: int) -> RequestLost:
    """Return the error for a foreign response. It is a RequestLost, because any status may mean "too large"."""
    if status == HTTPStatus.REQUEST_ENTITY_TOO_LARGE:
        problem = "a proxy refuses a request of this size (status 413)"
        return TooLarge(problem, advice="Raise its limit for request bodies to 1 MiB.", code="request_too_large")
    advice = f"{RETRIES} look for a login page, gateway or proxy between this machine and the service."
    if status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.GATEWAY_TIMEOUT):
        advice = f"The service may be down. {RETRIES} ask its operator to check the service and its gateway or proxy."
    failure, hint = _STATUS_HINTS.get(status, (ForeignResponse, ""))
    if status not in _LOGIN_STATUSES:
        hint += " A proxy must pass the service's error responses through unchanged."
    return failure(status, advice + hint)


def create_bodiless_413() -> ForeignResponse:
    """Return the error for status 413 after a request without a body."""
    advice = f"{RETRIES} look for a gateway or proxy that filters requests, or limits the size of their headers."
    return ForeignResponse(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, advice)


def is_filtered(error: Unreachable) -> bool:
    """Whether a gateway may have refused the request for its size or content. Firewalls often use 403 for both."""
    if isinstance(error, ForeignResponse) and not isinstance(error, Throttled):
        return HTTPStatus.BAD_REQUEST <= error.status < HTTPStatus.INTERNAL_SERVER_ERROR
    return error.code == "request_too_large"


def is_outage(status: int) -> bool:
    """Whether a status reports a server's fault. Some gateways use their own statuses, such as 520."""
    return status >= HTTPStatus.INTERNAL_SERVER_ERROR and status not in _LOGIN_STATUSES


def advise_on_request(error: Unreachable, request: str, *, is_sync: bool = False) -> str:
    """Return the advice for a device's failed request. It names the request if a filter may have refused it."""
    status = error.status if isinstance(error, ForeignResponse) else 0
    # `status` and other commands also show this advice, so it names the command that each option belongs to.
    remedy = "stay connected with `sync --follow`, `receive --follow` or `connected()`"
    if is_sync:
        remedy = f"raise `postseal device sync --retry-for`, or {remedy}"
    if status in _RETRY_STATUSES:
        return f"{error.advice} If the device uses short runs under a strict rate limit, {remedy}."
    if isinstance(error, TimedOut):
        return f"{error.advice} If the device uses short runs and responses take over a minute, {remedy}."
    hint = f" A proxy must allow {request}."
    return error.advice if status in _GENERAL_STATUSES or hint in error.advice else (error.advice + hint).lstrip()


def name_request(error: Unreachable, request: str) -> Unreachable:
    """Name the request in the advice for a gateway's response, unless that is a rate limit."""
    if isinstance(error, ForeignResponse) and not isinstance(error, Throttled):
        return type(error)(error.status, advise_on_request(error, request))
    return error


@contextmanager
def naming_request(request: str) -> Generator[None]:
    """Apply `name_request` to the block's error."""
    try:
        yield
    except ForeignResponse as error:
        raise name_request(error, request) from None


def is_problem_document(headers: http.client.HTTPMessage) -> bool:
    """Return whether the headers announce a problem document (RFC 9457)."""
    return headers.get_content_type() == "application/problem+json"


def parse(
    status: int,
    headers: http.client.HTTPMessage,
    raw: bytes,
    *,
    is_success: bool,
    on_verified: Callable[[int | None], None],
) -> Response:
    """Raise RequestLost for a foreign response. Only a problem document is judged by its body.

    `on_verified` receives the `Date` in milliseconds, once the response is known to be the service's.
    """
    now_ms = _date_ms(headers.get("date"))
    report = partial(on_verified, now_ms)
    if is_success and headers.get_content_type() in ("application/json", "application/x-ndjson"):
        return Response(None, raw, None, now_ms, report)
    with suppress(ValueError, RecursionError):
        problem = msgspec.json.decode(raw, type=Problem)
        is_problem = not is_success and is_problem_document(headers) and problem.type == f"/problems/{problem.reason}"
        # After a timeout, a proxy may request its error page from the service, with this request's nonce.
        if is_problem and problem.status in (None, status):
            if problem.detail == UNKNOWN_PATH:
                advice = (
                    "Check the URL: the client adds /v1 itself."
                    " Also look for a proxy that rewrites paths or requests an error page."
                )
                raise RequestLost("the service does not know the path", advice=advice, code="path_unknown")
            retry_after_s = read_retry_after_s(headers) if status in _RETRY_STATUSES else None
            return Response(problem, raw, retry_after_s, now_ms, report)
    raise foreign_response(status)


def read_retry_after_s(headers: http.client.HTTPMessage) -> float | None:
    """Return the pause that `Retry-After` asks for. A proxy may have set the header, so the pause is limited.

    A date counts from the response's `Date`, because the clocks may differ (RFC 9110, section 10.2.3).
    """
    text = headers.get("retry-after", "")
    if text.isascii() and text.isdigit():
        return min(float(text), LONGEST_PAUSE_S)
    if (until_ms := _date_ms(text)) is None:
        return None
    now_ms = _date_ms(headers.get("date")) or time.time() * 1_000
    return min(max(0.0, (until_ms - now_ms) / 1_000), LONGEST_PAUSE_S)


def check_echo(headers: http.client.HTTPMessage, path: str, expected: str, header_nonce: str) -> None:
    """Raise RequestLost if the response belongs to another request, or the service received only part of its query."""
    if (echoed := headers.get("postseal-nonce", expected)) == expected:
        _check_query(headers, path)
        return
    if echoed == header_nonce:
        advice = "Make the proxy pass query strings to the service."
        raise RequestLost("a proxy drops the query of the request", advice=advice, code="not_the_service")
    advice = "Look for a caching proxy, and turn its cache off for the service."
    raise RequestLost("the response belongs to an earlier request", advice=advice, code="not_the_service")


def _check_query(headers: http.client.HTTPMessage, path: str) -> None:
    """Raise RequestLost if the service has not received a parameter. Its response would answer another question."""
    received = {name.strip() for name in headers.get("postseal-query", "").split(",")}
    if "nonce" in received and (dropped := {*re.findall(r"[?&]([A-Za-z]+)=", path)} - received):
        problem = f"a proxy drops parameters of the request's query: {', '.join(sorted(dropped))}"
        raise RequestLost(problem, advice="Make the proxy pass the whole query string.", code="not_the_service")


def decompress(response: http.client.HTTPResponse, raw: bytes, max_bytes: int) -> bytes:
    """Return the plain body. Some proxies compress although `http.client` sends `Accept-Encoding: identity`."""
    if response.headers.get("content-encoding", "").lower() not in ("gzip", "x-gzip", "deflate"):
        return raw
    with suppress(zlib.error):
        stream = zlib.decompressobj(zlib.MAX_WBITS | 32)  # Detects a gzip or a zlib header.
        body = stream.decompress(raw, max_bytes)
        if stream.eof:
            return body
    return raw  # The proxy may have mislabelled an uncompressed body.


def _date_ms(text: str | None) -> int | None:
    with suppress(ValueError, OverflowError):
        return timegm(parsedate_to_datetime(text or "").utctimetuple()) * 1_000  # A date without a zone is in UTC.
    return None
