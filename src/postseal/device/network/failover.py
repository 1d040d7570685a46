"""Decides when a client leaves one of the service's addresses, and when it repeats a request at the next one.

1. A failure makes the client leave the address. It goes to the address that works for its session, or else to the next.
2. A gateway's 4xx at an address that has just worked is probably about the request. The client stays, but never twice
   in a row.
3. A refusal by the service blames the address, unless it is one of the REQUEST_REASONS.
   The client then leaves each of up to MAX_ADDRESSES addresses once in RECONNECT_S.
   In a database outage, the whole fleet gets these responses, and must not flood the proxy with new connections.
   The limit does not apply while another address works, or if another one accepted the credential last.
4. A failed request is tried at up to MAX_ADDRESSES addresses if no address has worked yet, if a server is unavailable,
   or if a gateway has changed it. A single call would otherwise never get past a broken address.
5. Other requests are repeated once: at the working address if they failed elsewhere, or else after a gateway's 5xx.
   A timeout is then probably the link's fault, and two timeouts would add up.
"""

import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Final

from postseal.device.network.connection import Connection
from postseal.device.network.responses import ForeignResponse, Response, Throttled
from postseal.errors import Reason, Unreachable

MAX_ADDRESSES: Final = 3
RECONNECT_S: Final = 60.0
LAST_ADDRESS_S: Final = 600.0  # `has_moved` ignores a last working address that has failed for this long.
TRUST_ADDRESS_S: Final = 15.0  # An address "has just worked" for this long after a response.
REQUEST_REASONS: Final = (
    *(Reason.BODY_TOO_LARGE, Reason.PEER_RATE_LIMITED, Reason.SYNC_RATE_LIMITED),
    *(Reason.KEY_UNKNOWN, Reason.KEY_REVOKED, Reason.KEY_RETIRED, Reason.STREAM_RETIRED),
    *(Reason.ENROLMENT_REFUSED, Reason.CLAIM_REPEATED, Reason.NOT_FOUND, Reason.CONFLICT),
)
"""The refusals that show that an address works.

After any other refusal, a gateway may have changed or stalled the request. The server may also lack its database or the
tenant's key file, or may belong to a cell that the tenant has left.
"""
AMBIGUOUS_REASONS: Final = (Reason.UNAUTHENTICATED, Reason.SIGNING_UNAVAILABLE, Reason.REQUEST_INVALID)
"""These blame the address, but a working server can give them too. `choose_outcome` prefers them to gateway errors."""


def blames_address(reason: str) -> bool:
    """Whether another address may serve a device's request. `reason` is empty for a success."""
    return reason not in ("", *REQUEST_REASONS)


@dataclass(slots=True)
class LastResponse:
    """Where and when the service last served a request. The clients of a session share it."""

    address: str | None = None
    at_s: float = -math.inf
    failed_s: float = math.inf  # When a request first failed at the address since then.
    broken_address: str | None = None  # Where a request of the session last failed.

    @property
    def working_address(self) -> str | None:
        """The address at which a new connection should start."""
        return self.address if self.failed_s == math.inf else None

    def on_failure(self, *addresses: str | None) -> None:
        """Record that a request has failed at these addresses."""
        if self.address in addresses:
            self.failed_s = min(self.failed_s, time.monotonic())


class Failover:
    """Applies the module's rules to one client's connection."""

    def __init__(self, connection: Connection, last: LastResponse, blames: Callable[[str], bool]) -> None:
        self.should_repeat = False  # Whether the next address may serve the request that has just failed.
        self.has_moved = False  # Whether the latest response came from another address than the last working one.
        self._connection, self._last, self._blames = connection, last, blames
        self._failed: list[str | None] = []  # The addresses at which the current request has failed.
        self._left_s: dict[str | None, float] = {}  # When the client last left each address under rule 3.
        self.has_stayed = False  # Whether the previous failure kept the address.

    def start_request(self) -> None:
        """Forget the previous request's failures, and leave an address at which another client has failed."""
        self._failed.clear()
        working = self._last.working_address
        if working and self._connection.address == self._last.broken_address != working:
            self._connection.disconnect()
            self._connection.prefer(working)

    def on_failure(self, error: BaseException, *, was_connected: bool, is_long_poll: bool = False) -> None:
        """Disconnect, and choose the next address."""
        if is_long_poll and self._connection.aborted.is_set():  # The address is not at fault.
            self._connection.disconnect()
            return
        address, working = self._connection.address, self._last.working_address
        is_trusted = address == working and time.monotonic() - self._last.at_s < TRUST_ADDRESS_S
        self.has_stayed = _is_refusal(error) and is_trusted and not self.has_stayed
        if self.has_stayed:
            self._connection.disconnect()
            return
        self._leave(is_outage=isinstance(error, ForeignResponse) and not _is_refusal(error))
        # A direct attempt to connect has tried all addresses, and `HttpClient` repeats a throttled request itself.
        if isinstance(error, Throttled) or not (was_connected or self._connection.uses_proxy):
            self.should_repeat = False

    def on_response(self, reason: str) -> None:
        """Record a response in the service's format. `reason` is empty for a success."""
        address, last, now_s = self._connection.address, self._last, time.monotonic()
        is_last_relevant = last.address in self._connection.addresses and now_s - last.failed_s < LAST_ADDRESS_S
        self.has_moved = address != last.address and is_last_relevant
        if not self._blames(reason):
            last.address, last.at_s, last.failed_s = address, now_s, math.inf
            return
        last.on_failure(*self._connection.skipped)
        self._left_s = {each: left_s for each, left_s in self._left_s.items() if now_s - left_s < RECONNECT_S}
        is_due = address not in self._left_s and len(self._left_s) < MAX_ADDRESSES
        if is_due or (self.has_moved and (reason == Reason.UNAUTHENTICATED or last.working_address)):
            self._left_s[address] = now_s
            self._leave(tries_all=reason != Reason.UNAUTHENTICATED)
            if reason == Reason.REQUEST_TIMEOUT and last.address:  # On a slow link, the timeouts would add up.
                self.should_repeat = False
        last.on_failure(address)

    def _leave(self, *, is_outage: bool = False, tries_all: bool = False) -> None:
        """Disconnect from the address, and apply rules 4 and 5."""
        connection, last = self._connection, self._last
        address, working = connection.address, last.working_address
        self._failed.append(address)
        last.broken_address = address
        last.on_failure(address)
        connection.disconnect(has_failed=True)
        if not (tries_all and working in self._left_s):  # A server that cannot commit still works for readers.
            connection.prefer(last.working_address)
        if connection.address in self._failed:
            self.should_repeat = False
        elif tries_all or last.address is None:
            self.should_repeat = len(self._failed) < MAX_ADDRESSES
        else:
            self.should_repeat = len(self._failed) == 1 and (is_outage if working is None else address != working)


def choose_outcome(outcomes: list[Response | Unreachable]) -> Response:
    """Return or raise the most definite outcome of one request. A broken address must not hide a refusal."""

    def rank(outcome: Response | Unreachable) -> tuple[bool, bool, bool]:
        if not isinstance(outcome, Response):
            return False, _is_refusal(outcome), False
        is_definite = outcome.reason in ("", *REQUEST_REASONS, *AMBIGUOUS_REASONS)
        return is_definite, False, outcome.reason not in (Reason.UNAVAILABLE, Reason.REQUEST_INVALID)

    if isinstance(outcome := max(reversed(outcomes), key=rank), Unreachable):
        raise outcome
    return outcome


def _is_refusal(outcome: object) -> bool:
    """Whether a gateway responded with a 4xx other than its rate limit."""
    if isinstance(outcome, ForeignResponse) and not isinstance(outcome, Throttled):
        return HTTPStatus.BAD_REQUEST <= outcome.status < HTTPStatus.INTERNAL_SERVER_ERROR
    return getattr(outcome, "code", "") == "request_too_large"
