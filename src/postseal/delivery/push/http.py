"""The default sender: one signed HTTP POST per attempt, and the classification of its result.

It follows no redirects, keeps no cookies and ignores proxy environment variables. It never logs URLs, secrets or
responses.
"""

import asyncio
import re
import socket
import ssl
import time
from calendar import timegm
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from email.utils import parsedate_to_datetime
from functools import lru_cache, partial
from http import HTTPStatus
from importlib.metadata import version
from pathlib import Path
from typing import Protocol, Self
from urllib.parse import urlsplit
from uuid import UUID

import structlog
from msgspec import Struct, convert, field
from msgspec.structs import asdict, replace
from structlog.typing import FilteringBoundLogger

from postseal import tracing
from postseal.delivery.push import addresses, tls
from postseal.delivery.push.addresses import AddressOrder, AddressRefused, Network, Origin, Resolver, ResolverBusy
from postseal.delivery.push.connections import Connection, Peers, Pool
from postseal.delivery.push.proxy import (
    PROXY_DOWN,
    ProxyFailed,
    ProxyHasNoRoute,
    ProxyLookupFailed,
    ReceiverSilent,
    ReceiverUnreachable,
    check_proxy_response,
    explain_tunnelled_fault,
    resolve_proxy,
)
from postseal.delivery.push.responses import NoResponse, ResponseTooLarge
from postseal.delivery.push.secrets import TIMESTAMP, TOLERANCE_S, Secret, sign
from postseal.errors import NO_ROUTE
from postseal.limits import paused
from postseal.logs import Throttle, log_error
from postseal.process import OUT_OF_RESOURCES
from postseal.rules.delivery import AttemptResult, Code, advise
from postseal.settings import Settings, read_networks
from postseal.tasks import FROZEN, FROZEN_ADVICE, containing_cancellation, was_frozen_at
from postseal.wire.envelope import ENVELOPE_MEDIA_TYPE

MAX_RETRY_AFTER_S = 604_800.0
MAX_CLOCK_SKEW_S = 60.0
MAX_SIGNATURE_AGE_S = 60.0
SENDER_GRACE_S = 1.0  # A custom sender can report its own timeout first.
MAX_TEST_ATTEMPTS = 4
MAX_TEST_S = 25.0  # A remote command waits 30 s for the result.
PROXY_WAITS = (
    "The proxy may be waiting for a silent address: set the proxy's connect timeout well below send_timeout_s."
)

_HEADERS = f"Accept: */*\r\nAccept-Encoding: identity\r\nUser-Agent: postseal/{version('postseal')}\r\n"
_SECONDS = re.compile(r"[0-9]+(\.[0-9]+)?")
_SIGNED_SECONDS = re.compile(f"-?{_SECONDS.pattern}")  # A limiter that subtracts two times can get a negative wait.
_GMT_BEFORE_OFFSET = re.compile(r"GMT(?=[-+][0-9]{4})")  # JavaScript writes dates this way.
_LIMIT_PARAMETER = re.compile(r"; *([rt])=([0-9]+)")  # draft-ietf-httpapi-ratelimit-headers-10
_LIMIT_MEMBER = re.compile(r"(?:^|,) *(remaining|reset)=([0-9]+)")  # draft-ietf-httpapi-ratelimit-headers-07
_LIMIT_PREFIXES = ("x-rate-limit-", "x-ratelimit-", "ratelimit-")  # A later one takes precedence.
_MIN_UNIX_TIME_S = 1e9
_BAD_SIGNATURE, _NOT_VALID_YET = 7, 9  # OpenSSL's X509_V_ERR codes
_UNKNOWN_AUTHORITY = (2, 18, 19, 20, 21)
_4XX_WITH_WAIT = {403, 413, 420, 429}  # Some APIs use 420 in place of 429.
_CODE_BY_STATUS = {410: Code.GONE, 429: Code.RATE_LIMITED}
_CODE_BY_CLASS = {2: None, 3: Code.STATUS_3XX, 4: Code.STATUS_4XX, 5: Code.STATUS_5XX}

_log: FilteringBoundLogger = structlog.get_logger("postseal.delivery.push")
_resolver_throttle = Throttle(every_s=3_600)


class PushRequest(Struct, frozen=True):
    """One attempt of a delivery. `body` is sent unchanged and signed with each of `secrets`, newest first.

    For a batch of a webhook, `delivery` identifies the batch and `destination` is the subscription.
    """

    delivery: UUID
    tenant: str
    project: str
    destination: str
    url: str
    body: bytes
    secrets: Sequence[Secret]
    attempt: int
    media_type: str = ENVELOPE_MEDIA_TYPE
    signature: Mapping[str, str] = {}
    """The webhook headers, once the request is signed."""
    is_test: bool = False
    """A test has no retries, so the sender itself moves on to the host's other addresses."""
    is_webhook: bool = False

    async def sign(self, now_s: float) -> Self:
        """Return the request with a recent `signature`. Signing can wait for the tenant's share of the event loop.

        The worker and the pusher therefore call this before they measure the receiver's time.
        """
        if self.signature and abs(now_s - int(self.signature[TIMESTAMP])) < MAX_SIGNATURE_AGE_S:
            return self
        return replace(self, signature=await sign(self.secrets, self.delivery, self.body, now_s, self.tenant))

    def __repr__(self) -> str:
        return f"PushRequest({self.delivery}, attempt {self.attempt})"  # Keeps the URL, body and secrets out of logs.


class Sender(Protocol):
    """The transport for push deliveries."""

    async def send(self, request: PushRequest) -> AttemptResult:
        """Make one attempt in bounded time. A receiver's failure is returned, never raised.

        The result is `ours` if a local fault prevented sending. Cancellation must release all resources.
        """
        ...


class CheckedSender:
    """Limits a custom sender's time and validates its result, so that a fault affects only one push."""

    def __init__(self, sender: Sender, timeout_s: float) -> None:
        self._sender, self._timeout_s = sender, timeout_s

    async def send(self, request: PushRequest) -> AttemptResult:
        """See `Sender`. Raises the sender's exceptions, and an error for a result with wrong types."""
        try:
            async with asyncio.timeout(self._timeout_s + SENDER_GRACE_S):
                with containing_cancellation():
                    result = convert(asdict(await self._sender.send(request)), AttemptResult)
        except TimeoutError:
            return AttemptResult(Code.SEND_TIMEOUT)
        # A value that the database refuses would keep the whole batch from being settled.
        wait_s = result.retry_after_s
        return replace(
            result,
            status=result.status if result.status in range(100, 1_000) else None,
            retry_after_s=min(wait_s, MAX_RETRY_AFTER_S) if wait_s is not None and wait_s >= 0 else None,
        )


class _Attempt(Struct):
    """The target and progress of an attempt. `is_sent` means that the request may have been written."""

    request: PushRequest
    origin: Origin
    host: str
    path: str
    is_connected: bool = False
    is_sent: bool = False
    address_count: int = 0
    peers: Peers = field(default_factory=Peers)


class HttpSender:
    """Pushes deliveries. Use it as an async context manager. Raises StartupError for a bad `proxy` or `ca_file`.

    `timeout_s` limits the request and the response head, not counting DNS. `connect_timeout_s` limits connecting.
    A proxy is given a vetted address. With `proxy_resolves` it gets the name and must refuse internal addresses itself.
    """

    def __init__(
        self,
        *,
        allowed: Sequence[Network] = (),
        denied: Sequence[Network] = (),
        allow_http: bool = False,
        proxy: str | None = None,
        proxy_resolves: bool = False,
        ca_file: Path | None = None,
        timeout_s: float = 15.0,
        connect_timeout_s: float = 5.0,
        connections: int = 1_024,
        now: Callable[[], float] = time.time,
    ) -> None:
        self._allow_http, self._proxy_resolves = allow_http, proxy_resolves
        self._timeout_s, self._now = timeout_s, now
        self.pool = Pool(tls.create_context(ca_file), proxy, connections, connect_timeout_s)
        self._log_throttle = Throttle(every_s=600)
        self._receiver_order, self._proxy_order = AddressOrder(), AddressOrder()
        # The system resolver has up to three name servers, and waits 5 s for each before it asks the next.
        self._resolver = Resolver(allowed, denied, queue_timeout_s=connect_timeout_s, timeout_s=3 * connect_timeout_s)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        self._resolver.close()
        self.pool.close()

    async def send(self, request: PushRequest) -> AttemptResult:
        """Make one attempt, as `Sender` specifies. Any 2xx status is success."""
        if not request.secrets:
            return AttemptResult(Code.SECRET_UNUSABLE, ours=True)
        try:
            origin, host, path = _parse_url(request.url, self._allow_http)
            if self.pool.proxy and not self._proxy_resolves:
                addresses.check_proxied_url(request.url)
        except ValueError as error:
            result = AttemptResult(Code.ADDRESS_REFUSED, ours=True, advice=str(error))
        else:
            attempt = _Attempt(await request.sign(self._now()), origin._replace(tenant=request.tenant), host, path)
            result = await (self._test(attempt) if request.is_test else self._attempt(attempt))
        self.log_advice(request, result)
        return result

    def log_advice(self, request: PushRequest, result: AttemptResult) -> None:
        """Log each cause of failure at most once in ten minutes for each webhook, and for each tenant's destinations.

        Advice may name an IP address, even one that is the URL's host. It must quote no other part of the URL.
        """
        # A test shows the general advice itself, and a rate limit is no fault.
        advice = result.advice or (None if request.is_test or result.throttled else advise(result.code, result.status))
        # A webhook has no test command, so only the log shows its advice.
        webhook = request.is_webhook and (request.project, request.destination)
        if advice and self._log_throttle.admit_for_tenant(
            request.tenant, "attempt_failed", webhook=webhook, why=advice
        ):
            names = {"tenant": request.tenant, "project": request.project}
            names["subscription" if request.is_webhook else "destination"] = request.destination
            if request.is_webhook:
                advice = re.sub("postseal destination (change|rotate-secret)", r"postseal webhook \1", advice)
            _log.warning("attempt_failed", **names, code=result.code, advice=advice)

    async def _test(self, attempt: _Attempt) -> AttemptResult:
        """After a failure, start at each further address in turn."""
        until_s, origin = asyncio.get_running_loop().time() + MAX_TEST_S, attempt.origin
        result = await self._attempt(attempt)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(until_s):
                while not (result.delivered or result.throttled):
                    if attempt.request.attempt >= min(attempt.address_count, MAX_TEST_ATTEMPTS):
                        break
                    request = replace(attempt.request, attempt=attempt.request.attempt + 1)
                    attempt = _Attempt(request, origin, attempt.host, attempt.path)
                    result = await self._attempt(attempt)
        return result

    async def _attempt(self, attempt: _Attempt) -> AttemptResult:
        request, has_route, limit = attempt.request, False, asyncio.timeout(self._timeout_s)
        try:
            async with limit:
                *others, last = await self._list_origins(attempt, limit)
                for attempt.origin in others:
                    try:
                        return await self._exchange(attempt, limit)
                    except (ReceiverUnreachable, TimeoutError) as error:
                        has_route |= not isinstance(error, ProxyHasNoRoute)
                        self._record(attempt, None)
                attempt.origin = last
                return await self._exchange(attempt, limit)
        except Exception as error:  # noqa: BLE001 - every failure becomes a code
            self._record(attempt, None)
            was_frozen = limit.expired() and was_frozen_at(limit.when())
            if await self.pool.is_proxy_down(error, attempt.peers.proxy):
                return AttemptResult(Code.CONNECT_FAILED, ours=True, advice=PROXY_DOWN)
            if isinstance(error, ProxyHasNoRoute) and has_route:  # An earlier address had the real fault.
                return AttemptResult(Code.CONNECT_FAILED, advice="The proxy cannot connect. Check the receiver.")
            if isinstance(error, socket.gaierror) and self.pool.proxy:
                advice = "This machine cannot resolve the name. If the proxy can, set egress_proxy_resolves."
                return AttemptResult(Code.DNS_FAILED, ours=True, advice=advice)
            # In TLS 1.3, a receiver that requires a client certificate says so only after the handshake.
            classify = partial(classify_error, connected=attempt.is_connected, sent=attempt.is_sent)
            result = classify((isinstance(error, NoResponse) and error.alert) or error, request.tenant)
            error.__traceback__ = None  # A reference cycle through this frame would keep the request's body.
            if was_frozen:
                return replace(result, advice=f"the request timed out because {FROZEN}: {FROZEN_ADVICE}")
            # Without a tunnel, nothing shows whether the proxy has reached the receiver.
            has_tunnel = attempt.is_connected and attempt.origin.tls
            if isinstance(error, TimeoutError) and self.pool.proxy and not (attempt.origin.address or has_tunnel):
                return replace(result, advice=f"{advise(result.code, None)}. {PROXY_WAITS}")
            return result

    async def _list_origins(self, attempt: _Attempt, limit: asyncio.Timeout) -> list[Origin]:
        """List the origins to try. A proxy gets one address at a time."""
        origin = attempt.origin
        if not self.pool.proxy or (self._proxy_resolves and not addresses.is_address(origin.host)):
            return [origin]
        return [origin._replace(address=address) for address in await self._resolve(attempt, limit)]

    def _record(self, attempt: _Attempt, status: int | None) -> None:
        """Rank the addresses used. A failure counts against the proxy's too, because its cause is often unknown."""
        origin, peers = attempt.origin, attempt.peers
        while peers.unreachable:  # Later requests on the same connection must not count these again.
            address = peers.unreachable.pop()
            if address != (peers.proxy or peers.receiver):
                (self._proxy_order if self.pool.proxy else self._receiver_order).record(origin, address, None)
        self._receiver_order.record(origin, peers.receiver, status)
        self._proxy_order.record(origin, peers.proxy, status)

    async def _resolve(self, attempt: _Attempt, limit: asyncio.Timeout) -> list[str]:
        """Return the vetted addresses in the order in which to try them."""
        with paused(limit):
            vetted = await self._resolver.resolve(attempt.request.tenant, attempt.origin.host)
        attempt.address_count = len(vetted)
        if attempt.request.is_test:
            return self._receiver_order.rotate(vetted, attempt.request.attempt)
        return self._receiver_order.sort(attempt.origin, vetted, attempt.request.attempt)

    async def _exchange(self, attempt: _Attempt, limit: asyncio.Timeout) -> AttemptResult:
        origin, proxy = attempt.origin, self.pool.proxy
        # An idle connection can lead to any address of the host, but a test must try them in turn.
        needs_new = attempt.request.is_test and not proxy and len(await self._resolve(attempt, limit)) > 1
        if not needs_new and (connection := self.pool.take_idle(origin)):
            with suppress(NoResponse):  # Closing an idle connection is not a failure. Retry once on a new one.
                return await self._post(connection, attempt)
        attempt.is_connected, attempt.peers = False, Peers(origin.address)
        requester = tls.Requester(attempt.request.tenant, (limit,))
        if proxy:
            with paused(limit):
                proxies = self._proxy_order.sort(origin, await resolve_proxy(proxy), attempt.request.attempt)
            connection = await self.pool.connect_by_proxy(origin, proxies, requester, attempt.peers)
        else:
            connection = await self.pool.connect(origin, await self._resolve(attempt, limit), requester, attempt.peers)
        return await self._post(connection, attempt)

    async def _post(self, connection: Connection, attempt: _Attempt) -> AttemptResult:
        request, host, path = attempt.request, attempt.host, attempt.path
        attempt.is_connected = attempt.is_sent = True
        attempt.peers = connection.peers
        connection.last_push = {"project": request.project, "destination": request.destination}
        fields = {"Content-Type": request.media_type, **request.signature}
        if traceparent := tracing.current_traceparent():
            fields["traceparent"] = traceparent
        headers = _HEADERS + "".join([f"{name}: {value}\r\n" for name, value in fields.items()])
        is_relayed = self.pool.proxy is not None and not connection.origin.tls
        if is_relayed:
            path = f"http://{connection.origin.authority()}{path}"
            headers += self.pool.proxy_header
        head = f"POST {path} HTTP/1.1\r\nHost: {host}\r\n{headers}Content-Length: {len(request.body)}\r\n\r\n"
        response = await connection.request(head.encode() + request.body)
        result = classify_response(response.status, response.headers, self._now())
        if self.pool.proxy and result.retry_after_s is None:  # Waiting is right, whichever proxy has asked for it.
            if is_relayed:
                check_proxy_response(response, connection.origin)
            elif advice := explain_tunnelled_fault(response, connection.origin):
                result = replace(result, ours=True, advice=advice)
        self._record(attempt, response.status)
        return result


@lru_cache(maxsize=4_096)  # Parsing costs as much as signing.
def _parse_url(url: str, allow_http: bool) -> tuple[Origin, str, str]:
    """Return the origin, the Host header, and the path and query exactly as written. Raises ValueError."""
    if url.startswith("nats:"):
        raise ValueError("This process does not deliver through NATS. Set nats_deliveries_url.")
    addresses.check_url(url, allow_http=allow_http)
    origin = Origin.parse(url)
    path = url.partition("://")[2].removeprefix(urlsplit(url).netloc)
    return origin, origin.authority(), "/" + path.removeprefix("/")


def classify_response(status: int, headers: Mapping[str, str], now_s: float) -> AttemptResult:
    """Turn a response head into the result of an attempt. `now_s` is the local Unix time."""
    code = _CODE_BY_STATUS.get(status) or _CODE_BY_CLASS.get(status // 100, Code.ANSWER_INVALID)
    if headers.get("x-transformed-from") == "HTTP/0.9":  # Squid gives status 200 to any bytes without a status line.
        return AttemptResult(Code.ANSWER_INVALID, advice="The response is not HTTP. Check the URL and its port.")
    if code is None and "x-squid-error" in headers:  # A rule of Squid can give its error page status 200.
        return AttemptResult(Code.ANSWER_INVALID, advice="Squid has sent its own page. Check the proxy's rules.")
    if code is None:
        return AttemptResult()
    date_s = _parse_date(headers.get("date", ""))
    receiver_now_s = now_s if date_s is None else date_s
    # A wait pauses the destination, so a 500 or another 4xx gets none: it may concern only one delivery.
    # The wait of a 413 delays only its own delivery.
    may_wait = status in _4XX_WITH_WAIT or (code is Code.STATUS_5XX and status != HTTPStatus.INTERNAL_SERVER_ERROR)
    wait_s = _requested_wait_s(status, headers, receiver_now_s) if may_wait else None
    advice, skew_s = None, abs(receiver_now_s - now_s)
    if status in {400, 401, 403, 422} and wait_s is None and skew_s >= MAX_CLOCK_SKEW_S:
        # Never sign again with the receiver's time: an attacker could name a time and replay the request then.
        minutes = round((receiver_now_s - now_s) / 60)
        direction = "ahead of" if minutes > 0 else "behind"
        advice = f"The receiver's clock is {abs(minutes)} minutes {direction} this machine's. Synchronise both."
    # The wrong clock may be ours. Only 401 is `ours`, which pauses the destination, because the other statuses can
    # concern a single delivery.
    is_skewed = advice is not None and skew_s >= TOLERANCE_S
    ours = is_skewed and status == HTTPStatus.UNAUTHORIZED
    return AttemptResult(code, wait_s, ours=ours, advice=advice, status=status, is_skewed=is_skewed)


def _requested_wait_s(status: int, headers: Mapping[str, str], receiver_now_s: float) -> float | None:
    """Read the longest Retry-After (seconds, Unix time or date), or else the time until an exhausted limit resets."""
    waits_s: list[float] = []
    for value in headers.get("retry-after", "").split(",")[:16]:  # A date still parses without its weekday.
        if number := _SIGNED_SECONDS.fullmatch(value.strip().removesuffix("s")):
            waits_s.append(_seconds_until(float(number[0]), receiver_now_s))
        elif (until_s := _parse_date(value)) is not None:
            waits_s.append(until_s - receiver_now_s)
    limits = [dict(_LIMIT_PARAMETER.findall(each)) for each in headers.get("ratelimit", "").split(",")[:16]]
    if waits_s := waits_s or [float(each["t"]) for each in limits if each.get("r") == "0" and "t" in each]:
        return min(max(0.0, *waits_s), MAX_RETRY_AFTER_S)
    limit = dict(_LIMIT_MEMBER.findall(headers.get("ratelimit", "")))
    for prefix in _LIMIT_PREFIXES:
        limit |= {name: headers[prefix + name].strip() for name in ("reset", "remaining") if prefix + name in headers}
    reset, remaining = limit.get("reset", ""), limit.get("remaining")
    is_exhausted = status == HTTPStatus.TOO_MANY_REQUESTS or remaining == "0"
    if not (is_exhausted and _SECONDS.fullmatch(reset)):
        return None
    seconds = _seconds_until(float(reset), receiver_now_s)
    return seconds if seconds < MAX_RETRY_AFTER_S else None  # A larger number is probably in another unit.


def _seconds_until(number: float, now_s: float) -> float:
    """Read a number as a wait in seconds, or as a Unix time in seconds or milliseconds."""
    if number >= _MIN_UNIX_TIME_S * 1000:
        number /= 1000
    return max(0.0, number - now_s if number >= _MIN_UNIX_TIME_S else number)


def _parse_date(date: str) -> float | None:
    date = _GMT_BEFORE_OFFSET.sub("", date)
    for parse in (parsedate_to_datetime, datetime.fromisoformat):
        with suppress(ValueError, TypeError, OverflowError):
            return timegm(parse(date.strip()).utctimetuple())  # A date without a zone is in UTC.
    return None


CLOSED_IN_HANDSHAKE = (
    "The receiver closed the connection before the request. "
    "Check that it is running, offers TLS 1.2 or newer, and requires no client certificate."
)


def classify_error(error: Exception, tenant: str, *, connected: bool, sent: bool) -> AttemptResult:
    """Turn an exception into the result of an attempt.

    `connected` means that the error occurred on an open connection, `sent` that the request may have been written.
    A fault of the proxy costs no attempt (`ours`). Neither does a local fault, unless the request was sent.
    """
    failed = Code.ANSWER_INVALID if connected else Code.CONNECT_FAILED
    match error:
        case AddressRefused():
            return AttemptResult(Code.ADDRESS_REFUSED, ours=not sent, advice=str(error))
        case ProxyFailed():
            is_dns = isinstance(error, ProxyLookupFailed)
            return AttemptResult(Code.DNS_FAILED if is_dns else Code.CONNECT_FAILED, ours=True, advice=str(error))
        case ReceiverSilent():
            is_unreachable = isinstance(error, ReceiverUnreachable)
            return AttemptResult(Code.CONNECT_FAILED if is_unreachable else Code.ANSWER_INVALID, advice=str(error))
        case ResolverBusy() | socket.gaierror():  # One lookup cannot tell whose name servers failed.
            if isinstance(error, ResolverBusy) and _resolver_throttle.admit(tenant=tenant):
                advice = "Hanging DNS lookups delay other names too. Test each host that shows dns_failed."
                _log.warning("look_ups_delayed", tenant=tenant, advice=advice)
            return AttemptResult(Code.DNS_FAILED, ours=not sent)
        case tls.HandshakesBusy():
            advice = (
                "Costly TLS handshakes, a limit on threads or a busy processor delayed this handshake. "
                "Check this machine's load, and test receivers that show tls_failed."
            )
            return AttemptResult(Code.SENDER_FAILED, ours=not sent, advice=advice)
        case TimeoutError():
            return AttemptResult(Code.SEND_TIMEOUT if connected else Code.CONNECT_TIMEOUT)
        case ssl.SSLError():
            # This machine's clock may be behind, its `ca_file` wrong, or its processor slow.
            is_in_doubt = getattr(error, "verify_code", None) in (_BAD_SIGNATURE, _NOT_VALID_YET, *_UNKNOWN_AUTHORITY)
            is_ours = is_in_doubt or isinstance(error, tls.TooCostly)
            advice = _explain_tls_error(error, is_connected=connected)
            return AttemptResult(Code.TLS_FAILED, ours=is_ours and not sent, advice=advice)
        case ResponseTooLarge():
            return AttemptResult(Code.ANSWER_TOO_LARGE)
        case OSError() if error.errno in NO_ROUTE:
            advice = "This machine has no route to the receiver. Check the URL and the network, or set egress_proxy."
            return AttemptResult(failed, ours=not sent, advice=advice)
        case OSError() if error.errno not in OUT_OF_RESOURCES:
            is_in_handshake = isinstance(error, ConnectionResetError) and not connected
            return AttemptResult(failed, advice=CLOSED_IN_HANDSHAKE if is_in_handshake else None)
        case _:  # Out of resources, or a bug. The message may quote a secret, so it is not logged.
            log_error("push_failed", error, "error")
            return AttemptResult(Code.SENDER_FAILED, ours=isinstance(error, OSError) and not sent)


def _explain_tls_error(error: ssl.SSLError, *, is_connected: bool) -> str | None:
    match error:  # The numbers are OpenSSL's X509_V_ERR codes.
        case ssl.SSLCertVerificationError(verify_code=7):
            return (
                "The certificate's signature does not match the authority of that name. "
                "If the authority has a new key, put its new certificate first in ca_file and restart postseal. "
                "Also renew the certificates that the authority's old key has signed."
            )
        case ssl.SSLCertVerificationError(verify_code=9):
            return "The certificate is not valid yet. Check the clock of this machine."
        case ssl.SSLCertVerificationError(verify_code=10):
            return (
                "The certificate or one of its authorities has expired. "
                "Renew it, and check ca_file and the clock of this machine."
            )
        case ssl.SSLCertVerificationError() if error.verify_code in _UNKNOWN_AUTHORITY:
            return (
                "The certificate's authority is unknown. "
                "Add it to ca_file and restart postseal, or have the receiver send its chain."
            )
        case ssl.SSLCertVerificationError(verify_code=62 | 64):
            return "The certificate is for another host. Check the host name in the URL."
        case ssl.SSLCertVerificationError():
            return f"The certificate is not valid ({error.verify_message}). Replace it."
        case tls.TooCostly():
            return "The receiver's TLS handshakes take too much processor time. Check its certificates and key sizes."
        case tls.TooManyRecords():
            return "The receiver sends too many TLS records. Check its TLS settings and the size of its certificates."
        case ssl.SSLError(reason="TLSV13_ALERT_CERTIFICATE_REQUIRED"):
            return "The receiver requires a client certificate, and postseal has none. Let it check signatures instead."
        case ssl.SSLError(reason="SSLV3_ALERT_HANDSHAKE_FAILURE") if is_connected:
            return "The receiver wants TLS renegotiation or a client certificate. Turn both off in the receiver."
        case ssl.SSLError(reason="WRONG_VERSION_NUMBER" | "RECORD_LAYER_FAILURE" | "PACKET_LENGTH_TOO_LONG"):
            return "The port does not use TLS. Check the scheme and the port of the URL."
        case _:
            reason = getattr(error, "reason", None)
            return f"TLS failed ({reason}). Check the receiver's TLS settings." if reason else None


def http_sender(settings: Settings, max_connections: int) -> HttpSender:
    """Build a sender from the settings. Raises StartupError."""
    return HttpSender(
        allowed=read_networks("allowed_cidrs", settings.allowed_cidrs),
        denied=read_networks("denied_cidrs", settings.denied_cidrs),
        allow_http=settings.allow_http,
        proxy=settings.egress_proxy,
        proxy_resolves=settings.egress_proxy_resolves,
        ca_file=Path(settings.ca_file) if settings.ca_file else None,
        timeout_s=settings.send_timeout_s,
        connections=max_connections,
    )
