"""JSON calls with retries, for consumers and the remote command line. They use the device package's HTTP client.

A success or a refusal counts only if it echoes the nonce of its request.
"""

import logging
import math
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import cache
from http import HTTPStatus
from http.client import HTTPMessage
from typing import Final
from urllib.parse import quote, urlencode

import msgspec
from msgspec import inspect

from postseal.device.interrupts import Latch
from postseal.device.logs import get_logger
from postseal.device.network.connection import TlsCache
from postseal.device.network.failover import MAX_ADDRESSES, LastResponse
from postseal.device.network.http import Backoff, HttpClient, Session, is_allowed_url
from postseal.device.network.responses import (
    ForeignResponse,
    Problem,
    Response,
    Throttled,
    printable,
    read_retry_after_s,
)
from postseal.errors import (
    INVALID_JSON,
    RETRIES,
    Reason,
    Refused,
    RequestLost,
    Unavailable,
    Unreachable,
    WritesRefused,
    require_seconds,
    require_type,
)
from postseal.sensitive import hides_locals
from postseal.wire.payload import ID

MAX_RECORD_BYTES: Final = 1 << 20  # For a result without a list. The largest has a payload of 256 KiB.
MAX_LIST_BYTES: Final = 64 << 20  # An operator's page can hold many large results.
MIN_SCALE: Final = 0.001
QUICK_LOSS_S: Final = 2.0  # A request that is lost sooner than this did not run into a timeout.
QUICK_REPEATS: Final = 2  # After this many quick losses in a row, further losses shrink the page and the long poll.
THROTTLED_REPEATS: Final = 30  # Replaces QUICK_REPEATS under a rate limit, where small pages only need more requests.
RATE_LIMITS: Final = (Reason.PEER_RATE_LIMITED, Reason.SYNC_RATE_LIMITED)
WAIT_STATUSES: Final = (403, 420, 429, 503)  # With `Retry-After`, these are a gateway's rate limit.
BODY_DAMAGED: Final = "request damaged in transit"  # Replaces `request_invalid`, because a retry can succeed.
BODY_FAULTS: Final = (BODY_DAMAGED, Reason.REQUEST_TIMEOUT)
BODY_ADVICE: Final = f"{RETRIES} look for a slow link, or a proxy that drops request bodies."
QUERY_ADVICE: Final = f"{RETRIES} check whether a proxy changes the query."
ADDRESS_REFUSALS: Final = (Reason.UNAUTHENTICATED, Reason.UNSUPPORTED_MEDIA_TYPE, *BODY_FAULTS)
log: Final = get_logger("postseal.consumer")
cancellation: Final = ContextVar[threading.Event | None]("cancellation", default=None)
"""If a thread serves an asyncio call, this event is set when that call is cancelled."""


class _Client(HttpClient):
    user_agent = "postseal-consumer"
    success_statuses = (HTTPStatus.OK, HTTPStatus.CREATED, HTTPStatus.ACCEPTED)
    may_repeat = False  # Not every operation is safe to repeat, and a gateway may have forwarded the request.
    warnings: Sequence[str] = ()

    @staticmethod
    def blames_address(reason: str) -> bool:
        """Whether another address may avoid this refusal. Most refusals are mistakes in the caller's request."""
        return reason in (*ADDRESS_REFUSALS, Reason.UNAVAILABLE, Reason.SIGNING_UNAVAILABLE)

    def request(self, method: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float) -> Response:
        """Try the next address after a refusal in ADDRESS_REFUSALS, which a wrong cell or a gateway can cause.

        A refused request has had no effect, so it is safe to repeat.
        """
        self.may_skip_pause = True  # Each call has its own backoff, and a filter may have refused only earlier calls.
        for _ in range(MAX_ADDRESSES - 1):
            response = super().request(method, path, body, headers, wait_s)
            if not (response.reason in ADDRESS_REFUSALS and self.failover.should_repeat):
                return response
        return super().request(method, path, body, headers, wait_s)

    def _parse(self, status: int, headers: HTTPMessage, raw: bytes) -> Response:
        if status == HTTPStatus.NO_CONTENT:
            response = Response(None, b"null", None, None, lambda: None)
        else:
            try:
                response = super()._parse(status, headers, raw)
            except ForeignResponse as error:
                if status not in WAIT_STATUSES or "retry-after" not in headers:
                    raise
                throttled = Throttled(status, error.advice)
                throttled.retry_after_s = read_retry_after_s(headers)
                raise throttled from None
        # An overloaded service sends `unavailable` before it reads the nonce. Trusting that reason is harmless, because
        # it leaves the outcome unknown.
        if "postseal-nonce" not in headers and response.reason != Reason.UNAVAILABLE:
            advice = f"{RETRIES} look for a gateway or proxy that responds itself or removes the Postseal-Nonce header."
            raise RequestLost(f"the response is not from the service (status {status})", advice=advice)
        self.warnings = headers.get_all("postseal-warning", ())
        # This client encoded the body itself, so invalid JSON means that it was damaged in transit.
        if (problem := response.problem) and problem.detail == f"the body {INVALID_JSON}":
            return replace(response, problem=msgspec.structs.replace(problem, reason=BODY_DAMAGED, retryable=True))
        return response


class Transport:
    """One connection, used by one thread at a time. Raises ValueError for an unusable argument.

    Transports with the same `last_response` start at the address that works.
    """

    @hides_locals
    def __init__(
        self,
        url: str,
        credential: str,
        project: str | None,
        last_response: LastResponse | None = None,
        *,
        retry_for_s: float,
        allow_http: bool,
        tls: TlsCache | None = None,
    ) -> None:
        require_type(str, "a string", url=url, credential=credential)
        require_type(int | None, "True or False", allow_http=allow_http)  # The text "false" would allow it.
        require_seconds(retry_for_s=retry_for_s)
        if not is_allowed_url(url, allow_http=allow_http):
            raise ValueError("Use a valid https:// URL without a login or query. Remote http:// needs allow_http=True.")
        credential = credential.strip()
        if not (credential and credential.isascii() and credential.isprintable()):
            raise ValueError("The credential is empty or malformed. Create one with `postseal credential create`.")
        require_names(project=project)
        self.closed = Latch()
        self._client = _Client(Session(url, last_response=last_response or LastResponse()))
        if tls:
            self._client.connection.get_tls_context = tls.get
        self._authorization = f"Bearer {credential}"
        self._prefix = "" if project is None else f"/v1/projects/{project}"
        self._retry_for_s = retry_for_s
        self._scale = 1.0  # Shortens pages for slow links, and long polls for proxies that end them.
        self._losses = 0  # Requests with `limit` or `wait_s` that were lost in a row.
        self._is_throttled = False  # Whether the latest of those losses was a gateway's rate limit.
        self.is_rate_limited = False  # Whether the latest page arrived right after such a loss.

    @property
    def warnings(self) -> Sequence[str]:
        """The warnings in the service's last response."""
        return self._client.warnings

    def close(self) -> None:
        """Close the connection permanently. A call in another thread raises Unavailable."""
        self.closed.set()
        self._client.close()

    @hides_locals
    def call[T](
        self,
        method: str,
        path: str,
        schema: type[T],
        *,
        query: Mapping[str, object] | None = None,
        document: object = None,
        headers: Mapping[str, str] | None = None,
        limit: int = 0,
        wait_s: int = 0,
        work_s: int = 0,
        retries: bool = True,
        if_unknown: str = "",
        is_earlier_page: Callable[[T], bool] = lambda _: False,
    ) -> T:
        """Send a request, and decode the response. `path` is relative to the project, if there is one.

        Parameters that are None are left out of `query`. `limit` is the size of a page, and `wait_s` the duration
        of a long poll. Both shrink after a slow loss or repeated losses, and grow again.
        A retry waits only for the rest of `wait_s`. `work_s` extends the response's deadline.
        Without `retries`, the request is repeated only after the service's rate limit, which applies before any effect.
        A GET is also repeated after a gateway's rate limit, if the pause fits into `retry_for_s`.
        A response for which `is_earlier_page` is true counts as lost.

        Raises Refused if a retry cannot help or a destination is full.
        Raises Unavailable once the request has failed for `retry_for_s` seconds.
        Their messages end with `if_unknown` if an attempt may have taken effect.
        Without `retries`, raises WritesRefused if the service refuses writes.
        """
        body, fields = None, {"Authorization": self._authorization, **(headers or {})}
        if document is not None:
            body, fields["Content-Type"] = msgspec.json.encode(document), "application/json"

        self._client.max_response_bytes = _choose_max_bytes(schema)
        backoff, deadline_s, doubt, wait_ends_s = Backoff(), None, "", time.monotonic() + wait_s
        cancelled = cancellation.get() or self.closed
        while not (self.closed.is_set() or cancelled.is_set()):
            reason, is_fenced, started_s = "", False, time.monotonic()
            left_s = max(deadline_s - started_s, 0.0) if deadline_s else self._retry_for_s
            # During an outage, poll for at most half of the remaining time, so that another retry fits.
            poll_s = max(min(wait_s * self._scale, wait_ends_s - started_s, left_s / 2 if deadline_s else wait_s), 0)
            scaled = {"limit": math.ceil(limit * self._scale)} if limit else {}
            scaled |= {"wait": math.ceil(poll_s)} if wait_s else {}
            parameters = urlencode({name: value for name, value in (query or {}).items() if value is not None} | scaled)
            target = self._prefix + quote(path) + (parameters and f"?{parameters}")
            self._client.connection.max_extra_s = left_s if retries else 0.0  # An outage must not hold up a caller.
            try:
                response = self._client.request(method, target, body, fields, scaled.get("wait", 0) + work_s)
                if (problem := response.problem) is None:
                    if is_earlier_page(result := response.read(schema)):
                        raise RequestLost("the service returned an earlier page", advice=QUERY_ADVICE)
                    if scaled:
                        self._on_page()
                    return result
                reason, is_fenced = problem.reason, problem.tenant_fenced
                raise self._explain_problem(problem, response.retry_after_s, doubt, retries=retries)
            except Unreachable as error:
                if isinstance(error, RequestLost) or reason == Reason.UNAVAILABLE:
                    doubt = if_unknown
                if self.closed.is_set() or cancelled.is_set():
                    break
                lost = error if scaled and isinstance(error, RequestLost) else None
                level = self._on_lost(lost, time.monotonic() - started_s, poll_s) if lost else logging.WARNING
                advice = _advise(error, {**(query or {}), **scaled})
                deadline_s = deadline_s or time.monotonic() + self._retry_for_s
                left_s = deadline_s - time.monotonic()
                pause_s = min(backoff.pause_s(error.retry_after_s), left_s)
                is_short_limit = isinstance(error, Throttled) and (error.retry_after_s or 0) <= left_s
                if pause_s <= 0 or not (retries or reason in RATE_LIMITS or (method == "GET" and is_short_limit)):
                    message = f"{error.problem}. {_advise_after_last_attempt(method, reason, advice, doubt)}"
                    failure = Unavailable(message, is_fenced=is_fenced, is_excess=isinstance(error, Throttled))
                    failure.retry_after_s = error.retry_after_s or 0.0
                    raise failure from None
                log.log(level, "postseal: %s. Retrying in %.1f s. %s", error.problem, pause_s, advice)
                self.closed.wait(pause_s)
        raise Unavailable(f"The client is closed. Create a new one. {doubt}".rstrip())

    def _explain_problem(
        self, problem: Problem, retry_after_s: float | None, doubt: str, *, retries: bool
    ) -> Exception:
        """Return the error for the service's problem document. It is Unreachable if the call may try again."""
        # Another address may belong to another cell, so only a 401 from the last working one is final.
        is_temporary = problem.reason == Reason.UNAUTHENTICATED and self._client.failover.has_moved
        # A full queue empties only when its device returns. Waiting would delay the calls for other devices.
        if not (problem.retryable or is_temporary) or problem.reason == Reason.DESTINATION_FULL:
            return _refusal(problem.reason, problem.detail, doubt)
        if problem.writes_refused and not retries:
            return WritesRefused(printable(problem.detail))
        detail = problem.detail and f" ({problem.detail.rstrip('.')})"
        advice = BODY_ADVICE if problem.reason in BODY_FAULTS else ""
        return Unreachable(f"the service responded with {problem.reason}{detail}", retry_after_s, advice)

    def _on_page(self) -> None:
        self.is_rate_limited, self._is_throttled = self._is_throttled, False
        self._scale, self._losses = min(self._scale * 9 / 8, 1.0), 0

    def _on_lost(self, error: RequestLost, elapsed_s: float, poll_s: float) -> int:
        """Shrink the following requests if necessary, and return the log level of the loss."""
        self._losses += 1
        self._is_throttled = isinstance(error, Throttled)
        repeats = THROTTLED_REPEATS if self._is_throttled else QUICK_REPEATS
        if elapsed_s >= QUICK_LOSS_S or self._losses > repeats:  # A flaky gateway loses requests of any size.
            self._scale = max(self._scale / 2, MIN_SCALE)
        # A long poll keeps growing back into a proxy's timeout. That is no fault while a shorter poll can avoid it.
        return logging.INFO if elapsed_s >= QUICK_LOSS_S and poll_s > 1 else logging.WARNING


@cache
def _choose_max_bytes(schema: type) -> int:
    """Return the size limit for a response of this type."""

    def has_list(info: inspect.Type) -> bool:
        match info:
            case inspect.StructType():
                return any(has_list(field.type) for field in info.fields)
            case inspect.UnionType():
                return any(map(has_list, info.types))
            case inspect.Metadata():
                return has_list(info.type)
            case _:
                return isinstance(info, inspect.CollectionType)

    return MAX_LIST_BYTES if has_list(inspect.type_info(schema)) else MAX_RECORD_BYTES


def require_names(**names: str | None) -> None:
    """Raise ValueError if an argument is neither None nor a valid name."""
    for argument, name in names.items():
        if name is not None and not ID.fullmatch(name):
            raise ValueError(
                f"The {argument} name is malformed. Use 1 to 63 of a-z 0-9 . _ -, and start with a letter or digit."
            )


def _advise(error: Unreachable, query: Mapping[str, object]) -> str:
    advice = error.advice.replace(RETRIES, "If this persists,") or "If this persists, check the service."
    is_forbidden = isinstance(error, ForeignResponse) and error.status == HTTPStatus.FORBIDDEN
    if is_forbidden and query.get("limit") == 1 and (after := query.get("after")) is not None:
        advice += f" A firewall that inspects responses may block the next item after {after}."
    return advice


def _advise_after_last_attempt(method: str, reason: str, advice: str, doubt: str) -> str:
    if reason == Reason.SIGNING_UNAVAILABLE:  # The detail has the remedy, and waiting rarely helps.
        return doubt or "Repeat the request once the service can sign."
    if doubt:
        return f"{advice} {doubt}"
    # A GET may be the wait for a stored command, which the user must not send again.
    return advice if method == "GET" else f"Try again. {advice}"


def _refusal(reason: str, detail: str, doubt: str) -> Refused:
    if reason == Reason.UNAUTHENTICATED:
        detail = (
            f"{detail.partition(':')[0]}: get a new one with `postseal credential create`. "
            "If the credential is valid, look for a proxy that removes the Authorization header"
        )
    elif reason == Reason.IDEMPOTENCY_KEY_MISSING:
        detail += ". This client has sent it, so look for a proxy that removes it"
    elif reason == Reason.UNSUPPORTED_MEDIA_TYPE:
        detail += " Look for a proxy that changes Content-Type or Content-Encoding."
    if doubt:
        detail = f"{detail.rstrip('.')}. An earlier attempt has an unknown outcome. {doubt}"
    try:
        return Refused(Reason(reason), detail)
    except ValueError:  # The service is newer than this client.
        return Refused(Reason.REQUEST_INVALID, detail, wire_reason=reason)
