"""Claims of commands, and the recovery of a claim whose response was lost.

A lease that the device never settles costs its command an attempt. These rules prevent that:

1. Each claim and each renewal has a higher number. An earlier claim that still waits then leases nothing.
2. A claim is *lost* if it may have leased commands that the device has not seen. Its recovery precedes the next claim.
3. The recovery renews the leases by their token, which also lists them. That works even after they have run out, so
   the recovery waits for the end of an outage. If only renewals fail, it lists the running leases instead.
4. Each project then *downloads* its commands by repeating the claim, because a firewall may refuse a single command.
5. Under a strict rate limit, recoveries would take every request that gets through. After two throttled claims in a
   row, the device therefore repeats the second one instead. It counts as lost only if the repeat shows that it arrived.
6. Only a claim makes the service count a lease that has run out. Claims therefore leave out a project while an outage
   or a rate limit delays its download, and each later try starts with a renewal.
7. A gateway's 429 or 503 may be about one command. If claims work, the device abandons the lease PATIENCE_S
   after it ends.
8. With `omitLarge`, the service leases a large command but omits it. Its project then downloads it, so a slow link
   delays no other project. If that download breaks or times out at its first try, the claim counts as lost.
9. A receiver that stops tries to release the commands that it has not received. That also ends its long poll.
10. If a download of several commands does not get through, the project downloads and settles them one by one.
11. A process that ends with a lost claim saves its token. The next receiver tries to release that claim's commands.
    It then saves no token until a claim works. Otherwise releases could use up the requests or the time of every run.

Only the receiver's main thread claims and renews. Any thread may download. The thread that stops the
receiver may release.
"""

import math
import threading
from collections import Counter
from collections.abc import Container, Mapping
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from http import HTTPStatus
from typing import Any, Final
from uuid import uuid4

import msgspec

from postseal.device.identity import Renewer
from postseal.device.network.connection import TunnelUnavailable
from postseal.device.network.failover import MAX_ADDRESSES
from postseal.device.network.http import EXTRA_TIMEOUTS_S, FIRST_EXTENDED_STEP, Backoff, HttpClient
from postseal.device.network.responses import (
    ForeignResponse,
    HiddenConflict,
    HiddenRefusal,
    RateLimited,
    Response,
    Throttled,
    is_filtered,
)
from postseal.device.receiving.watcher import Attempt
from postseal.device.storage.conditions import Conditions
from postseal.device.storage.locks import IdentityChanged
from postseal.device.system import call_within, uptime_s
from postseal.errors import DeviceError, NotEnrolled, Reason, RequestLost, Unreachable
from postseal.wire.envelope import CLAIM_PATH, MAX_INTEGER

FIRST_CLAIM_SIZE: Final = 1  # On a slow link, a time limit could end every run before a larger response arrives.
MIN_CLAIM_BYTES: Final = 16_384
MAX_CLAIM_BYTES: Final = 524_288
TRANSFER_S: Final = 2.0  # How long a response should take. No command starts before the whole response has arrived.
SPEED_KNOWN_S: Final = 10.0  # How long a measured speed counts. The link may change between two backlogs.
CEILING_S: Final = 3_600.0  # How long claims stay below a size whose download has failed.
DOWNLOAD_TRIES: Final = 8
CUT_DOWNLOAD_TRIES: Final = 3  # A single broken or stale response does not show that a firewall blocks the command.
BRIEF_STATUSES: Final = (429, *range(500, 600))  # A gateway's rate limit or outage.
BRIEF_FAULT_S: Final = 10.0  # How long a download is repeated. Other projects' downloads need the rest of the lease.
PATIENCE_S: Final = 600.0
CLAIM_LEADS_MS: Final = (10**7, 10**9, 10**11, 10**13)  # From 3 hours to 300 years ahead of the clock.
LEASE_MARGIN_S: Final = 5.0  # No handler starts this close to the end of the lease.
MAX_WAIT_S: Final = 30
STOP_WAIT_S: Final = 1.0  # How long a receiver that stops waits to end a long poll, or for each release.
STOP_ROUND_TRIPS: Final = 4  # Each wait is longer by this many round trips, because it needs a new TLS connection.
STOP_WAITS: Final = 5  # All releases together get this multiple of STOP_WAIT_S, so that a dead link ends the stop soon.
SHORT_POLLS_S: Final = 600.0  # How long claims do not wait, after a gateway has throttled requests during a long poll.
FIRST_SHORT_POLLS_S: Final = 15.0  # The same after a single incident, which may have been a failover.
DELAY_SHOWN_S: Final = 60.0  # A rate limit admits some requests at once, so its condition outlasts each delay.
DELAY_ADVICE: Final = (
    "If this persists while the service is up, raise the gateway's limits for requests and connections per address, "
    "and its read timeout."
)


class Delivery(Attempt, frozen=True):
    """A leased command that is not verified yet."""

    sequence: int
    token: str
    envelope: msgspec.Raw
    ordered: bool = False
    expires_in_s: float = msgspec.field(default=math.inf, name="expiresInS")  # Counted from the response.
    traceparent: str | None = None


class Claim(msgspec.Struct, frozen=True, rename="camel"):
    """The response to a claim, a renewal or a download."""

    items: list[Delivery]
    lease_s: float  # Counted from the response, because the clocks may differ.
    disabled: tuple[str, ...] = ()
    omitted: tuple[Attempt, ...] = ()
    expired: tuple[Attempt, ...] = ()  # A renewal has not restarted these leases. They still delay later commands.
    sent_s: float = 0.0  # When the service sent the response, by `uptime_s`. `_read_claim` sets it.

    @property
    def last_start_s(self) -> float:
        """The last time within the lease at which a handler may start."""
        return self.sent_s + max(self.lease_s - LEASE_MARGIN_S, self.lease_s / 2)


def _read_claim(response: Response, token: str) -> Claim:
    claim = response.read(Claim, lambda claim: all(item.token == token for item in claim.items))
    return msgspec.structs.replace(claim, sent_s=response.sent_s)


def is_blocked(error: Unreachable) -> bool:
    """Whether the content of the request or its response may be the cause."""
    return isinstance(error, RequestLost) and not isinstance(error, Throttled)


@dataclass(slots=True)
class _SentClaim:
    request: dict[str, Any]  # Its number, token and limits.
    sent_s: float
    give_up_s: float = math.inf  # One lease after the first renewal that failed outside an outage.
    is_harmless: bool = False  # The service omitted commands or refused a second copy. The link has no fault.
    listing: Claim | None = None  # The response, if it omitted all commands. It saves the first renewal.


@dataclass(frozen=True, slots=True)
class Download:
    """The commands of one project that a lost claim has leased."""

    claim: _SentClaim
    first: Attempt
    ends_s: float  # The end of the lease that the recovery found.
    count: int = 1  # The commands that have not arrived.
    is_split: bool = False  # Rule 10


class Delay:
    """The condition `commands_delayed`. Repeats and short polls fail no call, so nothing else would show them.

    The receiver's connection refers to this object. A reference to the receiver would keep a dropped Device open.
    """

    def __init__(self, conditions: Conditions) -> None:
        self._conditions, self._shown_until_s = conditions, -math.inf

    def on_repeated(self, refusal: Unreachable) -> None:
        """Report a request that needs repeats, unless the status already shows a failure with better advice."""
        if not any(subject.startswith(("receiving", "settling")) for subject in self._conditions.logged.copy()):
            self._shown_until_s = uptime_s() + DELAY_SHOWN_S
            is_denied = is_filtered(refusal) or refusal.code == "proxy_failed"
            advice = refusal.advice if is_denied and not isinstance(refusal, TunnelUnavailable) else DELAY_ADVICE
            self._report(f"requests must be repeated: {refusal.problem}", advice)

    def on_claim(self, *, has_short_polls: bool) -> None:
        """After a claim has worked, report short polls or clear the condition. A recent repeat stays in the status."""
        if uptime_s() < self._shown_until_s:
            return
        if has_short_polls:
            self._report("long polls are off after a rate limit or a brief outage", DELAY_ADVICE)
        else:  # Commands may still be late for another reason, such as failing settlements.
            self._conditions.clear("prompt delivery", "claims for commands succeed promptly again")

    def _report(self, cause: str, advice: str) -> None:
        self._conditions.report("prompt delivery", "commands_delayed", f"commands are late: {cause}", advice)


class Claims:
    """Makes the claims of one receiver."""

    def __init__(self, http: HttpClient, renewer: Renewer) -> None:
        self._http, self._renewer = http, renewer
        http.wait_share = 1 / 3  # A lost long poll ends within 40 s, well before its leases do.
        self.stop = threading.Event()  # Ends the waits of the current call.
        self.size = FIRST_CLAIM_SIZE  # Adapts to how many deliveries the handler completes within a lease.
        self._max_bytes, self._measured_s = MIN_CLAIM_BYTES, -math.inf  # Adapts to the link's speed during a backlog.
        self._bytes_ceiling, self._ceiling_ends_s = MAX_CLAIM_BYTES, -math.inf  # For a link that breaks long responses.
        self.max_wait_s = MAX_WAIT_S  # Adapts to proxies that end long polls.
        self.short_polls_until_s = -math.inf  # No long polls until then: a gateway may allow only one connection.
        self.lease_s = 60.0  # The service's lease duration.
        self.poll_ends_s = 0.0  # When the wait of the claim in flight ends, by `uptime_s`.
        self.lost: _SentClaim | None = None
        self.unreleased = set[str]()  # The tokens of claims that an earlier receiver or a stop has left behind.
        self._may_save_tokens = True  # Rule 11
        self.downloads: dict[str, Download] = {}  # The unfinished ones, by project.
        self._to_repeat: dict[str, Any] | None = None  # The request of rule 5.
        self._latest: _SentClaim | None = None  # The latest claim that worked.
        self.succeeded_s = -math.inf  # When a claim last worked.
        self._number = 0  # The highest number sent. It may not have arrived.
        self._was_throttled = False
        self.unstarted: _SentClaim | None = None  # The latest claim, while a stop may still release all its leases.

    @property
    def max_bytes(self) -> int:
        """The payload bytes that the next claim should ask for."""
        return self._max_bytes if uptime_s() < self._measured_s + SPEED_KNOWN_S else MIN_CLAIM_BYTES

    def claim(self, selection: Mapping[str, object], wait_s: int) -> Claim | None:
        """Claim with the members in `selection`, such as `skip`. Return None for a repeat or a download."""
        # Read the key before setting `unstarted`. A stop would otherwise send a release, and open the keyring again.
        self._http.session.signing_seed()
        self._release_earlier()
        request, started_s, failed_s = self._to_repeat or self._describe_claim(), uptime_s(), self._http.failed_s
        if "maxBytes" in selection:
            request["maxBytes"] = selection["maxBytes"]  # For `_shrink_bytes`. A repeat is not limited by it.
        try:
            self.poll_ends_s, self.unstarted = started_s + wait_s, _SentClaim(request, started_s)
            if self._to_repeat:
                response = self.post(CLAIM_PATH, {**request, **selection, "wait": wait_s}, wait_s)
                self._to_repeat = None
                if response.reason == Reason.CLAIM_REPEATED:
                    self.lost = _SentClaim(request, started_s)
                    return None
            else:
                response = self._post_claim(request, selection, wait_s)
            if response.problem and response.problem.highest == self._number:
                # A proxy or the HTTP client repeated the claim. The first copy may still lease commands.
                # Only a poll that was cut shortens the wait. Some proxies also repeat every poll that has finished.
                was_cut = uptime_s() - started_s < wait_s or self._http.failed_s > failed_s
                if wait_s and was_cut:
                    self.max_wait_s = max(1, wait_s // 2)
                self.lost = _SentClaim(request, started_s, is_harmless=True)
                return None
            if response.reason == Reason.UNAVAILABLE or (response.problem and self._http.failed_s > failed_s):
                self.lost = _SentClaim(request, started_s)  # This try or an earlier try may have committed.
            claim = _read_claim(response, str(request["token"]))
            self.unstarted = self.unstarted if claim.items else None
        except RequestLost as error:
            was_throttled, self._was_throttled = self._was_throttled, isinstance(error, Throttled)
            self._to_repeat = request if was_throttled and self._was_throttled else None
            self.lost = None if self._to_repeat else _SentClaim(request, started_s)
            if not isinstance(error, RateLimited):  # Smaller and shorter claims would need more requests.
                self.size, self.max_wait_s = max(1, self.size // 2), max(1, wait_s // 2)
            raise
        finally:
            self.poll_ends_s = 0.0
        self._was_throttled, self.succeeded_s, self._latest = False, started_s, _SentClaim(request, started_s)
        self._may_save_tokens = True
        # If `Date` steps back, the response to a long poll seems old. A download gives the expiries again.
        may_have_expired = wait_s and any(uptime_s() > claim.sent_s + item.expires_in_s for item in claim.items)
        # Omitted commands are large, or a repeat has left out a project of the first request.
        if claim.omitted or may_have_expired:
            self.lost = _SentClaim(request, started_s, is_harmless=True, listing=None if claim.items else claim)
            return None
        self._adapt_bytes(claim)
        self.max_wait_s, self.lease_s = min(self.max_wait_s + bool(wait_s), MAX_WAIT_S), claim.lease_s
        if wait_s and self._http.session.throttled_s > started_s:  # In a long outage, the claim would have failed too.
            has_recurred = started_s < self.short_polls_until_s + SHORT_POLLS_S
            self.short_polls_until_s = uptime_s() + (SHORT_POLLS_S if has_recurred else FIRST_SHORT_POLLS_S)
        return claim

    def had_room(self, claim: Claim) -> bool:
        """Whether the latest claim stayed within its limits, so that the service has left out no due command."""
        limit = self._latest.request["limit"] if self._latest else 1
        return len(claim.items) < limit and sum(len(item.envelope) for item in claim.items) < MIN_CLAIM_BYTES

    def _adapt_bytes(self, claim: Claim) -> None:
        """Set `max_bytes` to what the link carries in TRANSFER_S, but at most twice this response."""
        if (received := sum(len(item.envelope) for item in claim.items)) >= MIN_CLAIM_BYTES:
            growth = TRANSFER_S / max(uptime_s() - claim.sent_s, TRANSFER_S / 2)
            ceiling = self._bytes_ceiling if uptime_s() < self._ceiling_ends_s else MAX_CLAIM_BYTES
            self._max_bytes = max(MIN_CLAIM_BYTES, min(int(received * growth), ceiling))
            self._measured_s = uptime_s()

    def _shrink_bytes(self, failed_bytes: int) -> None:
        """Stay below a size whose download has failed. A failure at the minimum was caused by a single command."""
        if failed_bytes > MIN_CLAIM_BYTES:
            self._bytes_ceiling, self._max_bytes = failed_bytes // 2, MIN_CLAIM_BYTES
            self._ceiling_ends_s = uptime_s() + CEILING_S

    def release_missing(self, unsettled: Container[tuple[str, str]] = ()) -> None:
        """Try to release the commands that have not arrived, so that they keep their attempts.

        The release also supersedes an abandoned long poll, which a gateway may keep open.
        Releasing a download releases all leases with its project and token, so pairs in `unsettled` are skipped.
        """
        if self.lost or self.downloads:
            self.size = 1  # A short `connected()` block ends before rule 10 applies.
        ends_s = uptime_s() + STOP_WAITS * STOP_WAIT_S

        def release(claim: _SentClaim, **selection: object) -> bool:
            request, left_s = {"token": claim.request["token"], "release": True, **selection}, ends_s - uptime_s()
            return left_s > 0 and self._post_briefly(request, left_s)

        if lost := self.lost or self.unstarted:
            if lost is not self.lost:  # The process may exit during the release.
                self.unreleased.add(lost.request["token"])
            if release(lost):
                self.unreleased.discard(lost.request["token"])
                self.lost = None if self.lost is lost else self.lost  # An abandoned call may have lost another claim.
        for project, download in self.downloads.copy().items():
            # After a failure, go on: only the response may be late.
            if (project, download.claim.request["token"]) not in unsettled and release(download.claim, only=[project]):
                self.downloads.pop(project, None)

    def list_lost_tokens(self) -> list[str]:
        """Return the tokens that the next receiver must know."""
        own = [lost.request["token"]] if (lost := self.lost) else []
        return [*self.unreleased.copy(), *own] if self._may_save_tokens else []

    def inherit(self, tokens: list[str]) -> None:
        """Replace `unreleased` with the saved tokens, except that of `lost`, which this receiver recovers."""
        self.unreleased = {token for token in tokens if not (self.lost and token == self.lost.request["token"])}

    def _release_earlier(self) -> None:
        """Release `unreleased`, before a new claim counts these leases as failures. Raises Unreachable."""
        for token in self.unreleased.copy():
            for _ in range(2):  # If only releases fail, give up, so that claims can go on.
                self._advance_number()
                try:
                    response = self._post_claim({"token": token}, {"release": True}, 0)
                    if response.reason != Reason.CLAIM_REPEATED:  # Otherwise a proxy has sent two copies.
                        response.read(Claim)
                    break
                except RequestLost:
                    if self.stop.is_set() or self._is_service_down(self._http):
                        raise
            self.unreleased.discard(token)
            self._may_save_tokens = bool(self.unreleased)

    def _post_briefly(self, request: dict[str, object], max_s: float) -> bool:
        """Send a claim that leases nothing, and supersedes any long poll. Return whether it has worked in time."""
        self._number, self.unstarted = self._number + 1, None
        limit_s = min(STOP_WAIT_S + STOP_ROUND_TRIPS * self._http.latency_s, max_s)
        with suppress(DeviceError, IdentityChanged), closing(HttpClient(self._http.session)) as http:
            http.may_repeat = False
            response = call_within(limit_s, partial(http.post, CLAIM_PATH, request | {"number": self._number}))
            return not response.read(Claim).items  # With an outdated number, the service returns the leases instead.
        return False

    def download_elsewhere(self) -> None:
        """Treat the latest claim as lost, and leave the address, whose gateway may have damaged the commands."""
        self.lost = self._latest
        self._http.leave_address(RequestLost("a command was damaged in transit"))

    def _describe_claim(self) -> dict[str, Any]:
        return {"limit": self.size, "number": self._advance_number(), "token": str(uuid4())}

    def _advance_number(self) -> int:
        """Return a new claim number. It follows the service's clock, because a proxy may hide `claim_repeated`."""
        self._number = max(self._number % MAX_INTEGER + 1, self._http.session.now_ms())
        return self._number

    def _post_claim(self, request: dict[str, Any], selection: Mapping[str, object], wait_s: int) -> Response:
        """Send a claim, and raise its number if the service has seen a higher one."""

        def post(number: int) -> Response:
            request["number"] = self._number = number
            return self.post(CLAIM_PATH, {**request, **selection, "wait": wait_s}, wait_s)

        # A proxy's 409 may hide `claim_repeated`, so try ever higher numbers.
        # Each lead is added to the clock, so the same lead is high enough again after a restart.
        for lead_ms in CLAIM_LEADS_MS:
            with suppress(HiddenConflict):
                response = post(self._number)
                break
            self._number = max(self._number, self._http.session.now_ms() + lead_ms)
        else:
            response = post(self._number)
        if response.problem and response.reason == Reason.CLAIM_REPEATED:
            if response.problem.highest == MAX_INTEGER:
                advice = "Another program has used the key. Run `postseal device rotate-key`, and revoke the old key."
                raise NotEnrolled("the claim numbers of this device's key are used up", advice, code=response.reason)
            if response.problem.highest != self._number:
                return post(response.problem.highest + 1)
        return response

    def list_leases(self, token: str, *, renew: bool) -> Claim:
        """List the token's leases in `omitted`. `renew` restarts them, and includes expired leases."""
        request, tries = {"token": token, "only": list[str]()} | ({"renew": True} if renew else {}), 0
        while True:
            self._number, tries = self._number + 1, tries + 1
            try:
                return self._repeat(request | {"number": self._number}, self._http)
            except Unreachable as error:  # `HttpClient` cannot repeat the request, because it needs a new number.
                if isinstance(error, RequestLost) or not self._http.failover.should_repeat or tries == MAX_ADDRESSES:
                    raise

    def recover(self, paused: Container[str]) -> list[Download]:
        """Renew the leases of the lost claim, and return its downloads. Raises Unreachable if the claim stays lost.

        If there are none, do the same for the unfinished downloads whose projects are not in `paused`.
        """
        if lost := self.lost:
            listing = lost.listing if lost.listing and uptime_s() < lost.listing.last_start_s else self._renew(lost)
            self.lost = self.unstarted = None
            ends_s, leased = listing.sent_s + listing.lease_s, listing.omitted + listing.expired
            counts = Counter(each.project for each in leased)
            firsts = {each.project: each for each in reversed(leased)}
            found = {project: Download(lost, first, ends_s, counts[project]) for project, first in firsts.items()}
            self.downloads |= found
            if found:
                return list(found.values())
        renewed: list[Download] = []
        for download in [each for project, each in self.downloads.copy().items() if project not in paused]:
            try:
                self._renew(download.claim)
            except Unreachable as error:  # The next claim reports an outage.
                if self.is_hopeless(error, download.ends_s):
                    self.downloads.pop(download.first.project, None)
                break
            renewed.append(download)
        return renewed

    def is_hopeless(self, error: Unreachable, lease_ends_s: float) -> bool:
        """Whether to give up a lease after this error. Only a claim that works rules out an outage."""
        return self.succeeded_s > lease_ends_s + (0 if is_blocked(error) else PATIENCE_S)

    def _renew(self, lost: _SentClaim) -> Claim:
        for _ in range(2):  # An outage may end between the renewal and the check.
            try:
                return self.list_leases(lost.request["token"], renew=True)
            except RequestLost as error:
                is_patient = isinstance(error, Throttled) and uptime_s() < lost.sent_s + PATIENCE_S
                if is_patient or self._is_service_down(self._http):
                    raise
        lost.give_up_s = min(lost.give_up_s, uptime_s() + self.lease_s)
        if uptime_s() > lost.give_up_s:
            self.lost = None
        return self.list_leases(lost.request["token"], renew=False)

    def _is_service_down(self, http: HttpClient) -> bool:
        """Whether other requests fail too. A gateway may refuse all of them for a while, or only certain paths."""
        try:
            with suppress(HiddenRefusal):
                return http.get("/v1/keys").reason == Reason.UNAVAILABLE
            outdated = {"number": 1, "only": list[str](), "wait": 0}  # This claim supersedes no other.
            return self.post(CLAIM_PATH, outdated, http=http).reason == Reason.UNAVAILABLE
        except Unreachable as error:
            return not isinstance(error, HiddenConflict)

    def download(self, download: Download, http: HttpClient) -> Claim | None:
        """Repeat the lost claim for one project. Return None if a later call must continue, or no lease is left.

        The download stays in `downloads` until all commands have arrived, or a retry is useless.
        """
        project, backoff, tries, until_s = download.first.project, Backoff(), 0, uptime_s() + BRIEF_FAULT_S
        request = download.claim.request | {"only": [project]} | ({"limit": 1} if download.is_split else {})
        while not self.stop.is_set():
            # A gateway may hold only the responses with a command, and each timeout here costs the command an attempt.
            # So a download gets more time, unless other downloads need their leases.
            http.upload_s = EXTRA_TIMEOUTS_S[FIRST_EXTENDED_STEP] if len(self.downloads) == 1 else 0.0
            http.flow = "" if http is self._http else project  # Quick claims must not reset this download's timeout.
            try:
                claim = self._repeat(request, http)
            except Unreachable as error:
                tries += 1
                status = error.status if isinstance(error, ForeignResponse) else 0
                is_brief = status in BRIEF_STATUSES and tries < DOWNLOAD_TRIES
                is_stale = error.code == ForeignResponse.code and status in (0, HTTPStatus.OK)
                is_cut = is_blocked(error) and (is_stale or error.code == Unreachable.code)
                is_retried = is_brief or (is_cut and tries < CUT_DOWNLOAD_TRIES)
                is_misrouted = http.failover.should_repeat and tries < DOWNLOAD_TRIES
                if self.stop.is_set() or ((is_retried or is_misrouted) and uptime_s() < until_s):
                    self.stop.wait(backoff.pause_s(None))
                    continue
                if download.claim.listing and tries == 1 and not status:  # Rule 8
                    download.claim.listing, download.claim.is_harmless = None, False
                elif self.is_hopeless(error, download.ends_s) or (
                    is_blocked(error) and not self._is_service_down(http)
                ):
                    self._shrink_bytes(download.claim.request.get("maxBytes", 0))
                    if download.count > 1 and not download.is_split:
                        self.downloads[project] = replace(download, is_split=True)
                        return None
                    self.downloads.pop(project, None)
                raise
            finally:
                http.upload_s = 0.0
            left = [each for each in claim.omitted if each.project == project]
            if 0 < len(left) < download.count:  # A command that cannot be settled would otherwise arrive forever.
                ends_s = claim.sent_s + claim.lease_s
                self.downloads[project] = replace(download, first=left[0], ends_s=ends_s, count=len(left))
            else:
                self.downloads.pop(project, None)
            self._adapt_bytes(claim)
            return claim if claim.items else None
        return None

    def _repeat(self, request: dict[str, Any], http: HttpClient) -> Claim:
        """Send a request about an earlier claim. The result is empty if that claim has no leases left."""
        response = self.post(CLAIM_PATH, request, http=http)
        return Claim([], 0) if response.reason == Reason.CLAIM_REPEATED else _read_claim(response, request["token"])

    def post(self, path: str, document: dict[str, Any], wait_s: float = 0, http: HttpClient | None = None) -> Response:
        """Send a signed request."""
        return self._renewer.send_signed(partial((http or self._http).post, path, document, wait_s=wait_s), self.stop)
