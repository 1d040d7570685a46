"""The HTTP client of devices and consumers: credentials, deadlines for whole requests, retries, and no redirects."""

import http.client
import math
import random
import ssl
import sys
import threading
import time
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import urlsplit
from uuid import uuid4
from weakref import WeakKeyDictionary

import msgspec

from postseal import tracing
from postseal.device import system
from postseal.device.interrupts import Latch, holding
from postseal.device.network import responses
from postseal.device.network.connection import (
    MIN_BYTES_PER_S,
    Connection,
    LoginRefused,
    Offline,
    TimedOut,
    network_error,
)
from postseal.device.network.failover import Failover, LastResponse, blames_address, choose_outcome
from postseal.device.network.responses import (
    LONGEST_PAUSE_S,
    MAX_RESPONSE_BYTES,
    ForeignResponse,
    HiddenRefusal,
    RateLimited,
    Response,
    Throttled,
)
from postseal.errors import RETRIES, NotEnrolled, Reason, RequestLost, Unreachable
from postseal.wire import proofs
from postseal.wire.envelope import BATCH_PATH, CLAIM_PATH

RESPONSE_TIMEOUT_S: Final = 30.0  # In addition to the duration of a long poll.
# A gateway may queue requests, so each timeout in a row selects the next extension. The first three requests get none,
# because they find another address, or an event that a firewall drops. The longest timeout is below `home.STUCK_S`.
EXTRA_TIMEOUTS_S: Final = (0.0, 0.0, 0.0, 30.0, 90.0, 210.0)
FIRST_EXTENDED_STEP: Final = 3
ALL_KINDS: Final = ""  # The key of the step that all requests share.
SLOW_BODY_S: Final = 10.0  # If a body fails after arriving for this long, the link's speed is the likely cause.
LONG_BODY_S: Final = 30.0  # A body can arrive for hours without an error, so the status shows it after this long.
SHORT_RESPONSE_BYTES: Final = 32_768  # How much longer than its request a response normally is, except for claims.
MAX_PROBLEM_BYTES: Final = 256 << 10  # A detail can list many projects.
CLOSE_TIMEOUT_S: Final = 0.2
THROTTLED_REPEATS: Final = 4
REPEATS_S: Final = 10.0  # A request that is still throttled after this long fails, so that the status shows it.
NOTABLE_DELAY_S: Final = 2.0  # After this long of repeats, call `on_delay` if the service has responded meanwhile.
SMALL_REQUEST_BYTES: Final = 4_096  # The time that a larger request takes says little about the latency.
LARGE_BODY_BYTES: Final = 32_768  # On a slow link, a larger request or response also delays the parallel requests.
LIMIT_WAIT_S: Final = 12.0  # Outlasts a limit of 6 requests a minute. See `Session.grant_wait_for_limit`.
NO_WAITS_S: Final = 120.0  # After a wait fails, no request waits for this long, so a filter causes few delays.
LIMIT_STATUSES: Final = (HTTPStatus.FORBIDDEN, HTTPStatus.TOO_MANY_REQUESTS)
# A gateway gives these statuses after it has admitted the request. It may have replaced the service's refusal.
ADMITTED_STATUSES: Final = (401, 404, 409, 502, 504)
REFUSALS_BEFORE_PAUSE: Final = 30
REFUSALS_AFTER_PAUSE: Final = 8  # Enough to split a batch and send a probe, in case a filter is the cause.
LOGINS_BEFORE_PAUSE: Final = 3
REFUSAL_PAUSE_S: Final = LONGEST_PAUSE_S
FIRST_PAUSE_S: Final = 0.5
SHORT_PAUSE_S: Final = 2.0
OFFLINE_PAUSE_S: Final = 10.0  # The longest pause without a network, which may return for only a short time.
FAILOVER_S: Final = 20.0  # A database failover takes about this long, and devices should return promptly after it.
SLOW_UPKEEP_S: Final = 5.0
UPKEEP_PAUSE_RATIO: Final = 2
UPKEEP_PAUSE_S: Final = UPKEEP_PAUSE_RATIO * RESPONSE_TIMEOUT_S
NEW_NAME: Final = (
    "A retired device needs an invitation for a new name, and `postseal device init TENANT NEW-NAME --code CODE`."
)
# A refusal of the credential or the key does not show whether the device is also retired, or has a clone.
NEW_CODE: Final = (
    "Ask an operator for a code from `postseal device invite --add-key`, and run `postseal device init --code CODE`."
    f" {NEW_NAME} A second copy of a device also needs a new name, because copies with one name block each other."
)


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
        return limit_s * random.uniform(0.4, 1) + (retry_after_s or 0.0)  # noqa: S311 - jitter

    def pause_after(self, error: BaseException) -> float:
        """Return the next pause after this error."""
        pause_s = self.pause_s(error.retry_after_s if isinstance(error, Unreachable) else None)
        if isinstance(error, Offline) and pause_s > OFFLINE_PAUSE_S:
            return OFFLINE_PAUSE_S * random.uniform(0.4, 1)  # noqa: S311 - jitter
        return pause_s


def upkeep_pause_s(started_s: float) -> float:
    """Return the pause after an optional request has failed. If it hangs, it must leave most of the time to other work.

    The pause has a limit, because the elapsed time includes any suspension of this process.
    """
    elapsed_s = time.monotonic() - started_s
    return min(UPKEEP_PAUSE_RATIO * elapsed_s, UPKEEP_PAUSE_S) if elapsed_s >= SLOW_UPKEEP_S else 0.0


class Refusals:
    """Pauses the retries of a session while a gateway refuses every request.

    Some rate limits also count refused requests. The projects, claims and settlements of a device retry separately, so
    together they would stay above such a limit for ever.
    A status outside LIMIT_STATUSES may be an outage. The session then pauses briefly after each request, instead of
    longer after several. The average rate is the same, but the recovery is delayed by only a few seconds.
    If a proxy refuses the login, the session pauses sooner and after each request: failed logins can lock an account.
    """

    def __init__(self) -> None:
        self.paused_until_s = 0.0
        self._count = self._status = 0
        self._login: LoginRefused | None = None  # Set if the latest refusal was a proxy's.

    @property
    def is_paused(self) -> bool:
        """Whether a pause lasts."""
        return time.monotonic() < self.paused_until_s

    def require_no_pause(self) -> None:
        """Raise the last status as a rate limit. A request that was not sent says nothing about its content or key."""
        if self.is_paused:
            if login := self._login:
                raise Unreachable(login.problem, advice=login.advice, code=login.code)
            raise RateLimited(self._status, responses.foreign_response(self._status).advice)

    def clear(self) -> None:
        """End the series after an HTTP response of the service. A reply through NATS passes no proxy or gateway."""
        self._count, self.paused_until_s, self._login = 0, 0.0, None

    def record(self, outcome: Response | Unreachable) -> bool:
        """Count a refusal, and return whether it is one."""
        if isinstance(outcome, LoginRefused):
            if outcome is not self._login:  # Connections that wait for one handshake share its error.
                self._count = min(self._count + REFUSALS_BEFORE_PAUSE // LOGINS_BEFORE_PAUSE, REFUSALS_BEFORE_PAUSE)
            self._login = outcome
            if self._count >= REFUSALS_BEFORE_PAUSE:
                self.paused_until_s = time.monotonic() + REFUSAL_PAUSE_S
            return True
        if isinstance(outcome, ForeignResponse) and outcome.status not in ADMITTED_STATUSES:
            self._count, self._status, self._login = self._count + 1, outcome.status, None
            if self._count >= REFUSALS_BEFORE_PAUSE:
                requests = REFUSALS_AFTER_PAUSE if outcome.status in LIMIT_STATUSES else 1
                self._count -= requests
                self.paused_until_s = time.monotonic() + REFUSAL_PAUSE_S * requests / REFUSALS_AFTER_PAUSE
            return True
        return False


@dataclass
class Session:
    """The URL and credential for requests, in memory. An enrolled device uses `identity.StoredSession`."""

    url: str = ""
    credential: str | None = field(default=None, repr=False)
    contact_ms: int | None = None
    last_response: LastResponse = field(default_factory=LastResponse)
    refusals: Refusals = field(default_factory=Refusals)
    # A step is an index into EXTRA_TIMEOUTS_S. Each kind of request has its own, because a gateway may hold only that
    # kind. A request uses the higher of its kind's step and the shared step. A quick response resets both.
    timeout_steps: dict[str, int] = field(default_factory=dict[str, int])
    # Called after each small request with its start and end by `uptime_s`, and with the wait of a long poll or 0.
    on_latency: Callable[[float, float, float], object] = lambda _requested_s, _received_s, _wait_s: None
    on_long_body: Callable[[], object] = lambda: None  # Called for each part of a body after LONG_BODY_S.
    throttled_s = -math.inf  # When a gateway last throttled a request other than a long poll, by `system.uptime_s`.
    unauthenticated_s = -math.inf  # When the service last refused a credential. `last_response` ignores a 401.
    has_hidden_limit = False  # Set if a repeat gets through after a refusal or a disconnect, until a wait fails.
    is_nonce_removed = False  # Whether the latest response lacked the nonce. Some gateways remove unknown headers.
    _wait_failed_s = -math.inf  # When a wait for a limit last failed.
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

    def read_timeout_step(self, kind: str) -> int:
        """Return the index into EXTRA_TIMEOUTS_S for a kind of request."""
        return self.timeout_steps.get(kind, 0)

    def write_timeout_step(self, kind: str, step: int) -> None:
        """Change the step after a timeout or a quick response."""
        self.timeout_steps[kind] = step

    def grant_wait_for_limit(self, started_s: float) -> bool:
        """Let a throttled request keep waiting, or record that its wait has failed. Return whether it may wait.

        Each response extends the wait, because that request may have used up the limit's allowance.
        An outage or a filter looks like a rate limit, so no wait is granted for NO_WAITS_S after a failed wait.
        """
        if started_s <= self._wait_failed_s + NO_WAITS_S:
            return False
        responded_s = max(self.last_response.at_s, self.unauthenticated_s)
        deadline_s = min(responded_s + LIMIT_WAIT_S, started_s + 3 * LIMIT_WAIT_S)
        if started_s < deadline_s <= time.monotonic():
            self._wait_failed_s, self.has_hidden_limit = deadline_s, False
        return time.monotonic() < deadline_s

    def estimate_sent_s(
        self, date_ms: int | None, requested_s: float, received_s: float, *, was_suspended: bool
    ) -> float:
        """Return when a response was sent. A suspended process reads it much later.

        Earlier responses give the offset of `Date` from the local clock. A long poll cannot show that this offset is
        too high, so after the first response it rises only as far as two responses in a row agree.
        Even with a wrong `Date`, the result is within the request.
        """
        if date_ms is None:
            return received_s
        if was_suspended and self._date_offset_s == -math.inf:  # This response would set the offset too low.
            return requested_s
        latest_s = date_ms / 1_000 + 1  # `Date` has whole seconds.
        offsets_s = (self._last_offset_s, date_ms / 1_000 - received_s)
        if latest_s - self._date_offset_s < requested_s:  # The offset is too high, or this `Date` is behind.
            self._date_offset_s = max(offsets_s)
        self._date_offset_s, self._last_offset_s = max(self._date_offset_s, min(offsets_s)), offsets_s[1]
        return min(max(latest_s - self._date_offset_s, requested_s), received_s)

    def on_contact(self, now_ms: int | None, *, is_authenticated: bool, elapsed_s: float) -> None:  # noqa: ARG002 - for subclasses
        """Record the time in a verified response. The service read its clock within the last `elapsed_s`."""
        # Some gateways drop the Date header. Without any time the credential would never be renewed.
        self.contact_ms = self.now_ms() if now_ms is None else now_ms

    def switch_credential(self, refused: str) -> None:
        """Change to another known credential, if there is one."""

    def recover_credential(self, http: HttpClient) -> None:
        """Ask for a new credential after all known ones were refused."""

    def check_credential(self, http: HttpClient, doubted: str, status: int) -> None:
        """Look for a credential that works, after a response that may hide the service's 401."""


@dataclass(slots=True)
class _Body:
    """The progress of a response's body."""

    started_s: float = 0.0
    elapsed_s: float = 0.0  # Until the latest part.
    received_bytes: int = 0
    is_doubted: bool = False  # The body may be a gateway's endless stream, so its progress postpones no deadline.

    def raise_if_slow(self, error: BaseException, usual_bytes: float) -> None:
        """Raise a more exact error if the body had been arriving for a while."""
        if self.elapsed_s < SLOW_BODY_S:
            return
        if self.is_doubted and self.received_bytes > usual_bytes:
            raise responses.foreign_response(HTTPStatus.OK) from None
        if not (self.is_doubted and isinstance(error, TimeoutError)):  # Timeouts give later requests more time.
            size = f"{self.received_bytes / 1_000:.0f} kB in {self.elapsed_s:.0f} s"
            advice = f"{RETRIES} use a faster link, or raise the send timeout of the proxy before the service."
            if isinstance(error, TimeoutError):  # The device's own deadline has ended the response.
                advice = f"{RETRIES} use a faster link. The device needs a steady {MIN_BYTES_PER_S} bytes per second."
            problem = f"the link is too slow: a response ended after {size}"
            raise RequestLost(problem, advice=advice, code="link_too_slow") from None


class HttpClient:
    """Sends one request at a time. Requests raise Unreachable, or NotEnrolled if the credential is refused."""

    user_agent = "postseal-device"
    success_statuses: tuple[int, ...] = (HTTPStatus.OK,)
    max_response_bytes = MAX_RESPONSE_BYTES
    may_repeat = True  # Every request of a device is safe to repeat.
    blames_address = staticmethod(blames_address)

    def __init__(self, session: Session) -> None:
        self.failed_s = -math.inf  # When a request last got no response from the service.
        self.throttled_s = -math.inf  # Like `Session.throttled_s`, but only for this client's requests.
        self.max_timeout_s = math.inf  # Limits the time without progress, including the duration of a long poll.
        self.latency_s = 0.0  # The latest wait for the head of a response, outside long polls.
        self.upload_s = 0.0  # Extends the timeout. Buffers along the way hide the progress of an upload.
        self.wait_share = 1.0  # How much of a long poll's wait extends the timeout.
        self.flow = ""  # Separates the timeouts of POST requests with the same path.
        self.on_activity: Callable[[], object] = lambda: None  # Called for each part of a response, and each timeout.
        self.on_delay: Callable[[Unreachable], object] = lambda _: None  # Gets a lasting refusal, except in an outage.
        self.on_refusal: Callable[[Unreachable], object] = lambda _: None  # Gets each refusal while the delay lasts.
        self.may_skip_pause = False  # Whether the next request ignores `Refusals`.
        self._is_checking_credential = False
        self.session, self.connection = session, Connection(group=session)
        self.failover = Failover(self.connection, session.last_response, self.blames_address)
        self._lock = threading.Lock()
        self._is_long_poll = self._is_throttled = False
        self._started_s = 0.0  # The start of the latest request.
        self._answered_s = -math.inf
        self._large_until_s = -math.inf  # When the latest large body ended, by `uptime_s`. Infinite in transit.
        _clients[self] = None

    def close(self) -> None:
        """Close the client permanently. A request in another thread fails."""
        self.connection.is_closed = True
        self.abort()
        with holding(self._lock, CLOSE_TIMEOUT_S) as is_idle:
            if is_idle:
                self.connection.disconnect()

    @staticmethod
    def after_fork() -> None:
        """Detach a forked child from the locks and sockets of all clients."""
        for self in _clients:
            self._lock = threading.Lock()
            self.connection.after_fork()

    def abort(self, *, only_long_poll: bool = False) -> None:
        """Make another thread's request fail now."""
        if self._is_long_poll or not only_long_poll:
            self.connection.abort()

    def get(self, path: str) -> Response:
        """Send a GET request."""
        return self.request("GET", path, None, {}, 0.0)

    def post(self, path: str, document: Mapping[str, Any], *, wait_s: float = 0, seed: bytes | None = None) -> Response:
        """POST a JSON document, signed with `seed` or the session's key. `wait_s` is the duration of a long poll."""
        body, headers = msgspec.json.encode(document), {"Content-Type": "application/json"}
        if seed := seed or self.session.signing_seed():
            headers |= proofs.sign_request(seed, method="POST", path=path, body=body)
        with responses.naming_request(f"POST {path}"):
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
            except ForeignResponse as error:
                # A gateway can replace a 401 with any status. After a 429, a check would only add to the load.
                may_hide_401 = not isinstance(error, responses.RateLimited)
                if may_hide_401 and attempt == 0 and self._replace_credential(credential, error.status):
                    continue
                raise
            if response.problem:
                response.on_verified()
            # The service gives this reason in place of a 401 if other clients at this address have failed too often.
            may_hide_401 = response.reason == Reason.PEER_RATE_LIMITED
            if may_hide_401 and attempt == 0 and self._replace_credential(credential, HTTPStatus.TOO_MANY_REQUESTS):
                continue
            if credential is None or response.reason != Reason.UNAUTHENTICATED:
                return response
            refused.append(credential)
            self.session.unauthenticated_s = time.monotonic()
            self.session.switch_credential(credential)
        advice = (
            "If all devices are affected, check that the service uses the right database."
            f" Otherwise the credential is probably revoked or expired. {NEW_CODE}"
            " If a restore of the service has lost this device, omit --add-key."
            " If the credential is valid, check that no proxy changes the Authorization header."
        )
        raise NotEnrolled("the service does not accept this device's credential", advice, code="credential_refused")

    def _replace_credential(self, doubted: str | None, status: int) -> bool:
        """Check a credential that the service may have refused, and return whether the session now has another."""
        if not doubted:
            return False
        # The refusal may have begun a pause, and only a working credential could end the series of refusals.
        self._is_checking_credential = True
        try:
            self.session.check_credential(self, doubted, status)
        finally:
            self._is_checking_credential = False
        return self.session.endpoint()[1] != doubted

    def require_connection(self, url: str) -> None:
        """Raise Unreachable if no connection to the service or its proxy opens. Nothing is sent to the service."""
        try:
            self.connection.open(url)
        except Unreachable as error:
            if isinstance(error, Offline):  # Otherwise a proxy has refused, and a request tries its other addresses.
                raise
        except OSError as error:
            if system.is_interruption(error):
                raise
            if not (self.connection.uses_proxy and self.connection.has_other_address):
                target = urlsplit(url)
                raise network_error(target.netloc, error, is_connected=False, scheme=target.scheme) from None

    def probe(self, url: str, path: str, credential: str | None, json: bytes | None = None) -> Response | None:
        """GET `path`, or POST `json`, with this credential instead of the session's. Return None for any status 401."""
        headers = {"Authorization": f"Bearer {credential}"} if credential else {}
        headers |= {"Content-Type": "application/json"} if json else {}
        try:
            response = self._transmit("POST" if json else "GET", url, path, json, headers, 0)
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
        Shortly after a response, a closed connection or another status may also be a rate limit: see `_may_hide_limit`.
        """
        may_repeat, was_answered = self.may_repeat and not self._is_throttled, self._answered_s > self.failed_s
        # Without a sign of a limit, a filter is more likely, and the sender must split the batch at once.
        may_be_hidden = path != BATCH_PATH or self.session.has_hidden_limit
        headers, backoff, failures, lost = {"User-Agent": self.user_agent, **headers}, Backoff(), 0, None
        refused_s, late_refusal = math.inf, None
        with holding(self._lock):
            self.connection.aborted = aborted = Latch()
            try:
                self._is_long_poll, self._started_s = wait_s > 0, time.monotonic()
                if len(body or b"") > LARGE_BODY_BYTES:
                    self._large_until_s = math.inf
                while True:
                    try:
                        response = self._try_addresses(method, url, path, body, headers, wait_s)
                        break
                    except Unreachable as error:
                        failures, refused_s = failures + 1, min(refused_s, time.monotonic())
                        is_limit = may_repeat and (_may_be_limit(error) or (may_be_hidden and _may_hide_limit(error)))
                        is_allowed = is_limit and self._allow_repeat(error, failures, was_answered=was_answered)
                        if not is_allowed or aborted.wait(backoff.pause_s(None)):
                            # The caller must learn that an earlier try may have arrived.
                            raise (lost if lost and not isinstance(error, RequestLost) else error) from None
                        is_late = time.monotonic() >= refused_s + NOTABLE_DELAY_S
                        late_refusal = responses.name_request(error, f"{method} {path}") if is_late else None
                        lost = lost if _may_be_limit(error) else error
                        if late_refusal:
                            self.on_refusal(late_refusal)
                            if self.session.last_response.at_s > self._started_s:  # That rules out an outage.
                                self.on_delay(late_refusal)
            finally:
                self._is_long_poll, self._large_until_s = False, min(self._large_until_s, system.uptime_s())
                if self.connection.is_closed:  # `close` waits only briefly for this lock.
                    self.connection.disconnect()
        self.session.has_hidden_limit |= lost is not None
        if late_refusal:  # Only the response shows that the refusals were not an outage.
            self.on_delay(late_refusal)
        return response

    def _allow_repeat(self, error: Unreachable, failures: int, *, was_answered: bool) -> bool:
        """Decide whether to repeat a request that a rate limit may have refused."""
        if error.code == "proxy_failed" and self.session.last_response.at_s == -math.inf:
            return False  # Until the service has responded, a failing proxy is more likely down than at its limit.
        if self.session.grant_wait_for_limit(self._started_s):
            # A flow that has begun continues during the pause, unless failed logins could lock an account.
            self.may_skip_pause |= was_answered and not isinstance(error, LoginRefused)
        elif not _may_be_limit(error) or failures > THROTTLED_REPEATS or time.monotonic() > self._started_s + REPEATS_S:
            return False
        return self.may_skip_pause or not self.session.refusals.is_paused

    def _try_addresses(
        self, method: str, url: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Response:
        """Repeat the request at the next address, as long as `Failover` blames the address for the failure."""
        outcomes, may_resume = list[Response | Unreachable](), True
        self.failover.start_request()
        if not (self.may_skip_pause or self._is_checking_credential):
            self.session.refusals.require_no_pause()
        while True:
            self.connection.was_suspended = self.failover.should_repeat = False
            steps = self._read_timeout_steps(method, path)
            try:
                outcome = self._exchange(method, url, path, body, headers, wait_s)
            except Unreachable as error:
                outcome = error
                if body is None and error.code == "request_too_large":  # No smaller request is possible.
                    outcome = responses.create_bodiless_413()
            self.may_skip_pause = not self.session.refusals.record(outcome)
            if isinstance(outcome, TimedOut):
                self.on_activity()
                self._extend_timeouts(steps)
            if _may_be_limit(outcome):
                self._on_throttled()
            may_repeat = self.may_repeat and not self.connection.aborted.is_set()
            # A suspension uses up the deadline and breaks connections, so its failure is no sign of an outage.
            if may_repeat and may_resume and self.connection.was_suspended and isinstance(outcome, Unreachable):
                may_resume = False
                continue
            is_unauthenticated = isinstance(outcome, Response) and outcome.reason == Reason.UNAUTHENTICATED
            if not (outcomes and is_unauthenticated and self.failover.has_moved):  # Another cell may have refused.
                outcomes.append(outcome)
            # A failed claim may have leased commands. Its recovery tries the next address.
            if not (may_repeat and self.failover.should_repeat and path != CLAIM_PATH):
                return choose_outcome(outcomes)

    def _read_timeout_steps(self, method: str, path: str) -> dict[str, int]:
        """Return the steps that apply to a request, by kind."""
        own_kind = path if method == "GET" else f"{path} {self.flow}"
        if not self.may_repeat:  # A consumer's paths are unbounded.
            own_kind = method
        return {kind: self.session.read_timeout_step(kind) for kind in (ALL_KINDS, own_kind)}

    def _read_extra_s(self, kinds: Iterable[str]) -> float:
        """Return the timeout's current extension. Another request's quick response can end it during this request."""
        return min(EXTRA_TIMEOUTS_S[max(map(self.session.read_timeout_step, kinds))], self.connection.max_extra_s)

    def _extend_timeouts(self, steps: dict[str, int]) -> None:
        """Raise the steps of a request that has timed out. Parallel requests count as one."""
        # An outage raises only the shared step, which the first quick response resets for all kinds.
        is_outage = steps[ALL_KINDS] >= FIRST_EXTENDED_STEP
        for kind in [ALL_KINDS] if is_outage else steps:
            if self.session.read_timeout_step(kind) == steps[kind]:
                self.session.write_timeout_step(kind, min(steps[kind] + 1, len(EXTRA_TIMEOUTS_S) - 1))

    def _exchange(
        self, method: str, url: str, path: str, body: bytes | None, headers: dict[str, str], wait_s: float
    ) -> Response:
        opened, target, arriving = None, urlsplit(url), _Body()
        steps = self._read_timeout_steps(method, path)
        nonce = echo = uuid4().hex
        # Some caches ignore Cache-Control. A few also ignore the query, or repeat the response to a POST.
        headers = headers | {"Cache-Control": "no-cache, no-store", "Postseal-Nonce": nonce}
        if method == "GET":
            echo = uuid4().hex if "?" in path else nonce  # The service echoes the query's nonce, if that arrives.
            path += f"{'&' if '?' in path else '?'}nonce={echo}"
        try:
            self.connection.preferred = self.session.last_response.working_address
            opened, requested_s = self.connection.open(url), system.uptime_s()
            usual_s = min(RESPONSE_TIMEOUT_S + wait_s * self.wait_share + self.upload_s, self.max_timeout_s)
            extra_s = partial(self._read_extra_s, steps)
            if sys.platform == "win32":  # See `Connection._open_socket`.
                opened.sock.settimeout(3 * RESPONSE_TIMEOUT_S + self.upload_s + extra_s())

            def limit_s() -> float:
                return usual_s + extra_s() - (time.monotonic() - arriving.started_s if arriving.is_doubted else 0)

            with self.connection.deadline(limit_s(), limit_s) as on_progress:
                # An early response or a TLS alert may explain why the peer stopped reading.
                with suppress(BrokenPipeError, ConnectionResetError, ssl.SSLEOFError):
                    opened.request(method, target.path.rstrip("/") + path, body, headers)
                with opened.getresponse() as response:
                    received_s, arriving.started_s = system.uptime_s(), time.monotonic()
                    is_success = response.status in self.success_statuses
                    is_problem = not is_success and responses.is_problem_document(response.headers)
                    if not is_problem:  # Reject a foreign response by its head, because its body could take hours.
                        self._parse(response.status, response.headers, b"")
                        responses.check_echo(response.headers, path, echo, nonce)
                    has_nonce = "postseal-nonce" in response.headers
                    may_be_long = has_nonce or (path == CLAIM_PATH and self.session.is_nonce_removed)
                    arriving.is_doubted = is_problem or not may_be_long
                    max_bytes = MAX_PROBLEM_BYTES if is_problem else self.max_response_bytes
                    raw = self._read_body(response, arriving, max_bytes, on_progress)
            if response.will_close or system.has_thread_bound_sockets():
                self.connection.disconnect()
            parsed = self._parse(response.status, response.headers, responses.decompress(response, raw, max_bytes))
            responses.check_echo(response.headers, path, echo, nonce)
        except BaseException as error:
            self.failed_s, self._is_throttled = time.monotonic(), _may_be_limit(error)
            # This disconnects also after a signal, because the next request would read this request's response.
            self.failover.on_failure(error, was_connected=opened is not None, is_long_poll=wait_s > 0)
            if not isinstance(error, OSError | http.client.HTTPException | ValueError) or system.is_interruption(error):
                raise
            arriving.raise_if_slow(error, math.inf if path == CLAIM_PATH else len(body or b"") + SHORT_RESPONSE_BYTES)
            raise network_error(target.netloc, error, is_connected=opened is not None, scheme=target.scheme) from None
        self.session.is_nonce_removed = not has_nonce
        self._record_wait(steps, received_s - requested_s, usual_s, is_long_poll=wait_s > 0)
        if is_success and len(body or b"") <= SMALL_REQUEST_BYTES and self._was_undisturbed(requested_s):
            self.session.on_latency(requested_s, received_s, wait_s)
        return self._on_response(method, parsed, requested_s, received_s)

    def _read_body(
        self, response: http.client.HTTPResponse, body: _Body, max_bytes: int, on_progress: Callable[[int], None]
    ) -> bytes:
        """Read the body. If the head announces too much, read nothing."""
        raw = bytearray()
        while len(raw) + (response.length or 0) <= max_bytes:
            if not (part := response.read1(1 << 16)):
                if response.length:
                    raise http.client.IncompleteRead(b"")
                return bytes(raw)
            raw += part
            body.received_bytes, body.elapsed_s = len(raw), time.monotonic() - body.started_s
            if len(raw) > LARGE_BODY_BYTES:
                self._large_until_s = math.inf
            self.on_activity()
            on_progress(len(part))
            if body.elapsed_s > LONG_BODY_S:
                self.session.on_long_body()
        problem = f"the response is too large for this request (over {max_bytes >> 10} KiB)"
        advice = f"{RETRIES} check the URL, and look for a gateway or proxy that responds itself."
        raise RequestLost(problem, advice=advice, code=ForeignResponse.code)

    def _was_undisturbed(self, requested_s: float) -> bool:
        """Return False if the device was suspended during the request, or a large transfer shared the link."""
        clients = [each for reference in _clients.keyrefs() if (each := reference()) and each.session is self.session]
        has_shared_link = any(each._large_until_s >= requested_s for each in clients)  # noqa: SLF001
        return not (self.connection.was_suspended or has_shared_link)

    def _record_wait(self, steps: dict[str, int], waited_s: float, usual_s: float, *, is_long_poll: bool) -> None:
        for kind in steps if waited_s < usual_s else ():
            self.session.write_timeout_step(kind, 0)
        if not is_long_poll:
            self.latency_s = waited_s

    def _on_response(self, method: str, response: Response, requested_s: float, received_s: float) -> Response:
        self._is_throttled, self._answered_s = False, time.monotonic()
        self.session.refusals.clear()
        is_expected = (method, response.reason) == ("GET", Reason.METHOD_NOT_ALLOWED)  # `probe` GETs a POST route.
        self.failover.on_response("" if is_expected else response.reason)
        was_suspended = self.connection.was_suspended
        sent_s = self.session.estimate_sent_s(response.now_ms, requested_s, received_s, was_suspended=was_suspended)
        return replace(response, sent_s=sent_s, on_foreign=self.leave_address)

    def leave_address(self, error: RequestLost) -> None:
        """Leave the address after a successful response whose body shows a fault. Only the caller can tell that."""
        with holding(self._lock, timeout_s=0) as is_idle:
            if is_idle:
                self.failover.on_failure(error, was_connected=True)

    def _on_throttled(self) -> None:
        """Close the session's idle connections, because a gateway or proxy may limit the connections of an address."""
        if not self._is_long_poll:
            self.throttled_s = self.session.throttled_s = system.uptime_s()
        for reference in _clients.keyrefs():
            client = reference()
            if client and client.session is self.session:
                with holding(client._lock, timeout_s=0) as is_idle:  # noqa: SLF001
                    if is_idle:
                        client.connection.disconnect()

    def _parse(self, status: int, headers: http.client.HTTPMessage, raw: bytes) -> Response:
        """Parse a response, and let it report the service's time to the session once it is verified."""
        started_s = self._started_s

        def on_verified(now_ms: int | None) -> None:
            elapsed_s = time.monotonic() - started_s
            self.session.on_contact(now_ms, is_authenticated=status != HTTPStatus.UNAUTHORIZED, elapsed_s=elapsed_s)

        is_success = status in self.success_statuses
        return responses.parse(status, headers, raw, is_success=is_success, on_verified=on_verified)


_clients: Final = WeakKeyDictionary[HttpClient, None]()  # A WeakSet cannot be listed while another thread adds to it.
system.register_at_fork(after_in_child=HttpClient.after_fork)


def _may_be_limit(outcome: object) -> bool:
    """Whether the request counts as throttled. A proxy at its connection limit may refuse a tunnel in any way."""
    return isinstance(outcome, Throttled) or getattr(outcome, "code", "") == "proxy_failed"


def _may_hide_limit(error: Unreachable) -> bool:
    """Whether a gateway may have refused the request, or closed its connection, because of a rate limit."""
    if isinstance(error, ForeignResponse):
        return error.status not in (*ADMITTED_STATUSES, HTTPStatus.PROXY_AUTHENTICATION_REQUIRED)
    return type(error) is RequestLost and error.code == Unreachable.code


def is_allowed_url(url: str, *, allow_http: bool = False) -> bool:
    """Return whether a credential may be sent to `url`. Plain HTTP is always allowed to this machine.

    The clients never send the URL's login, query or fragment, and a secret there would appear in their messages.
    """
    with suppress(ValueError):
        parts = urlsplit(url)
        host = (parts.hostname or "").encode("idna").decode()  # An empty or overlong label raises a ValueError.
        if not all("!" <= character <= "~" for character in host + parts.path):
            return False
        allow_http = allow_http or parts.hostname in ("localhost", "127.0.0.1", "::1")
        if parts.hostname and parts.port != 0 and "@" not in parts.netloc and not {"?", "#"} & set(url):
            return parts.scheme == "https" or (parts.scheme == "http" and allow_http)
    return False
