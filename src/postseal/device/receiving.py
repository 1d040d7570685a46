"""Receiving: the device claims what is for it, believes what the tenant's key has signed, and takes each event once.

1. claim, which can wait until something is due
2. the envelope's form; its signature by a signing key that is trusted, or that one of these now speaks for; its route;
   its payload
3. an event that came before counts as delivered, and nobody here sees it again
4. the application's handler. What it raises leaves the delivery for a later attempt, or for none (`Reject`)
5. what was handled is written down, and only then settled

A device that dies between 4 and 5 has its handler see the event again: `event_identity` tells. An event is known by
its identity and not by its sequence alone: a control plane that was restored from an older backup uses sequences again,
and its new mail is no old one. One process of a device receives at a time: the next one sees what came before.
"""

import logging
import os
import threading
import time
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any, Final

import msgspec
from msgspec import Struct

from postseal.device import enrolled, events, trust
from postseal.device.advice import BLOCKED
from postseal.device.calls import Answer, Calls
from postseal.device.home import Home
from postseal.device.renewing import Renewing
from postseal.device.store import Store, retry_repaired
from postseal.envelope import dsse, ed25519, v1
from postseal.envelope.canonical import MAX_INTEGER
from postseal.errors import HomeUnusable, NotCarried, NotEnrolled, OutboxFull, Refused, Unreachable
from postseal.outcomes import Reason

CLAIMED_AT_ONCE: Final = 20
"""They are handled one after the other, within one lease."""
LEASE_SLACK_S: Final = 5.0
"""What is nearer to its lease's end than this, or than half of a short one, is not begun: somebody else may have it
before it is done."""
FIRST_CLAIMED: Final = 5
"""A slow link brings these within their lease."""
MAX_WAIT_S: Final = 30
REMEMBERED: Final = 100_000
"""Events that are known when they come again, some 15 MB. Only a service that was restored sends old ones again."""
PRODUCER: Final = "controlplane"
DELIVERED, RETRY, UNTRUSTED, REJECT, RELEASE = "delivered", "retry", "untrusted", "reject", "release"
MAX_SETTLED: Final = 100

_log = logging.getLogger("postseal.device")


class Reject(Exception):
    """Raised by a handler: this event will never be taken, and need not come again."""


@dataclass(frozen=True, slots=True)
class Received:
    """An event of the control plane's that is genuine, for this device, and was never handled to its end."""

    project: str
    sequence: int
    event_id: str
    event_identity: str
    idempotency_key: str
    issued_at_ms: int
    kind: str
    data: dict[str, Any] = field(repr=False)
    """Without `kind`."""


Handler = Callable[[Received], object]


def _run_handler(handler: Handler, event: Received) -> None:
    """Raise TypeError if the call only created a coroutine or generator: the event was not handled then."""
    result = handler(event)
    if isinstance(result, Coroutine | Generator):
        result.close()
    if isinstance(result, Coroutine | Generator | AsyncGenerator):
        raise TypeError("the handler must be a plain function; wrap an async one: lambda e: asyncio.run(handle(e))")


@dataclass(slots=True)
class ReceiveReport:
    """What came of claimed deliveries."""

    handled: int = 0
    duplicates: int = 0
    deferred: int = 0
    """The handler failed: they come again."""
    rejected: int = 0

    @property
    def claimed(self) -> int:
        """All of them."""
        return self.handled + self.duplicates + self.deferred + self.rejected


class _Claimed(Struct, frozen=True, rename="camel"):
    project: str
    sequence: int
    attempt: int
    token: str
    envelope: msgspec.Raw


class _Claims(Struct, frozen=True, rename="camel"):
    items: list[_Claimed]
    lease_s: float
    """Counted from the answer: neither this machine's clock nor that of whoever answers is the database's."""
    disabled: tuple[str, ...] = ()


class _Settled(Struct, frozen=True):
    items: list[msgspec.Raw]


class Receiver:
    """Receives the deliveries of one device."""

    def __init__(self, home: Home, store: Store, calls: Calls, renewing: Renewing) -> None:
        self._home = home
        self._store = store
        self._calls = calls
        self._renewing = renewing
        self._trust = trust.Trust(home.conditions, store, calls)
        self._most = FIRST_CLAIMED
        """The size of the next claim: no more than the handler gets to within a lease."""
        self._max_wait_s = MAX_WAIT_S
        """How long a claim may wait. Some proxies end a request that has no answer for long."""
        self._number = 0
        """Of the last claim."""
        self._unsettled: list[dict[str, object]] = []
        """Verdicts that the service has not confirmed."""

    def receive(self, handler: Handler, *, wait_s: int, stop: threading.Event) -> ReceiveReport:
        """Claim once, waiting up to `wait_s` seconds (0 to 30), and hand over what came until `stop` is set.

        Raises Unreachable, also where another process goes on receiving, NotEnrolled and HomeUnusable.
        """
        report = ReceiveReport()
        with self._home.conditions.watch("receiving", stop):
            self._renewing.in_time()
            self._trust.renew()
            # Before the claim: what is claimed and waits for another process's handler would lose its attempts.
            with self._home.alone("receiving", stop) as alone:
                if alone:
                    self._store.require_writable()  # else each event would be handled again and again
                    self._claim(handler, report, wait_s, stop)
            if not stop.is_set():
                self._renewing.in_time()  # After a long absence, the device has only now learned the service's time.
        return report

    def _claim(self, handler: Handler, report: ReceiveReport, wait_s: int, stop: threading.Event) -> None:
        """Steps 1 to 5, for whoever sees to it that nobody else receives."""
        wait_s = min(wait_s, self._max_wait_s)
        if self._home.handling.exists():
            self._most = 1  # A delivery that kills the process must not use up the attempts of others.
            advice = "The service sends it again. If this repeats, look for a crash in the application's log."
            self._home.conditions.report(
                "handling", "handler_died", "a process ended while it handled a delivery", advice
            )
        if self._unsettled:
            with suppress(Unreachable):  # Before the claim, which would count their ended leases as failures.
                self._settle([])
        try:
            answer = self._ask_for_claims(wait_s)
            claims = answer.read(_Claims)
        except NotCarried:
            self._most, self._max_wait_s = max(1, self._most // 2), max(1, wait_s // 2)
            raise
        self._max_wait_s = min(self._max_wait_s + 1, MAX_WAIT_S)
        if claims.disabled:
            problem = f"deliveries to this device are disabled in {', '.join(claims.disabled)}"
            advice = "Ask an operator to enable the destination. A retired device needs a new name and code."
            self._home.conditions.report("destination", "destination_disabled", problem, advice)
        else:
            self._home.conditions.clear("destination")
        if not claims.items:
            if self._home.idle_s("handling") > 2 * claims.lease_s:  # The delivery of the dead process has ended.
                self._end_handling()
            return
        begun_by_s = answer.came_s + max(claims.lease_s - LEASE_SLACK_S, claims.lease_s / 2)
        told: list[dict[str, object]] = []
        left = 0
        for claimed in claims.items:
            if stop.is_set() or time.monotonic() > begun_by_s:
                verdict = RELEASE
                left += 1
            else:
                with self._handling(claims.lease_s):
                    verdict = self._take(claimed, handler, report)
            told.append(_settlement(claimed, verdict))
        report.deferred += left
        self._most = max(1, len(claims.items) - left) if left else min(self._most + 1, CLAIMED_AT_ONCE)
        with suppress(OutboxFull, HomeUnusable):
            self._forget()
        self._settle(told)

    def _settle(self, verdicts: list[dict[str, object]]) -> None:
        """Send these verdicts and the unconfirmed ones. The service ignores a verdict that it has already."""
        self._unsettled = [*self._unsettled, *verdicts][-MAX_SETTLED:]
        self._signed("/v1/deliveries/settle", {"items": self._unsettled}).read(_Settled)
        self._unsettled = []

    @contextmanager
    def _handling(self, lease_s: float) -> Generator[None]:
        """Report a handler that outlasts the lease, and leave a file behind if the process dies in the block."""
        problem = f"the handler in process {os.getpid()} has not returned within {lease_s:g} s, so nothing is received"
        condition = ("handling", "handler_hangs", problem, "If it hangs, restart that process.")
        timer = threading.Timer(lease_s, self._home.conditions.report, condition)
        timer.daemon = True
        timer.start()
        with suppress(OSError):
            self._home.handling.touch(0o600)
        try:
            yield
        finally:
            timer.cancel()
            timer.join()
            self._end_handling()

    def _end_handling(self) -> None:
        self._home.conditions.clear("handling")
        with suppress(OSError):
            self._home.handling.unlink()

    def _ask_for_claims(self, wait_s: int) -> Answer:
        """The number only has to grow: where this clock was set back, the service tells the greatest."""
        self._number = max(self._number % MAX_INTEGER + 1, time.time_ns() // 1_000_000)
        document = {"limit": self._most, "number": self._number, "wait": wait_s}
        answer = self._signed("/v1/deliveries/claim", document, wait_s)
        if answer.problem and answer.reason == Reason.CLAIM_REPEATED:
            if answer.problem.highest == MAX_INTEGER:
                advice = "Another program has used the key. Run `postseal device rotate-key`, and revoke the old key."
                raise NotEnrolled("the claim numbers of this device's key are used up", advice, code=answer.reason)
            self._number = document["number"] = answer.problem.highest + 1
            answer = self._signed("/v1/deliveries/claim", document, wait_s)
        return answer

    def _signed(self, path: str, document: dict[str, Any], wait_s: float = 0.0) -> Answer:
        """The answer to a signed request. Raises NotEnrolled where the service accepts no key of this device."""
        answer = self._calls.post(path, document, wait_s=wait_s)
        if answer.reason == Reason.KEY_UNKNOWN and self._renewing.introduce_key():
            answer = self._calls.post(path, document, wait_s=wait_s)
        if answer.reason in (Reason.KEY_UNKNOWN, Reason.KEY_REVOKED, Reason.KEY_RETIRED):
            why, what = BLOCKED[answer.reason]
            raise NotEnrolled(why, what, code=answer.reason)
        return answer

    def _take(self, claimed: _Claimed, handler: Handler, report: ReceiveReport) -> str:
        """Steps 2 to 5 of one delivery: its verdict."""
        name = f"{claimed.project}/{claimed.sequence}"
        try:
            event = self._opened(claimed)
        except Refused as refused:
            _log.warning("delivery %s is not believed: %s", name, refused)
            if refused.reason is Reason.KEY_UNKNOWN:  # perhaps a new one, which nobody has spoken for yet
                problem = "a delivery is signed by a key that this device does not trust"
                advice = "If the key was revoked, ask an operator to cancel the delivery and enqueue it again."
                if not self._home.conditions.has("signing keys"):  # That condition has the better advice.
                    self._home.conditions.report("delivery", "delivery_untrusted", problem, advice)
                report.deferred += 1
                return UNTRUSTED
            report.rejected += 1
            return REJECT
        self._home.conditions.clear("delivery")
        if self._came_before(event):
            report.duplicates += 1
            return DELIVERED
        try:
            _run_handler(handler, event)
        except Reject as error:
            self._home.conditions.clear("handler")
            _log.warning("delivery %s is rejected: %s", name, error)
            report.rejected += 1
            return REJECT
        except Exception as error:  # noqa: BLE001 - whatever a handler lacks, its event comes again
            _log.exception("delivery %s was not handled, and comes again", name)
            problem = f"the application does not take deliveries ({type(error).__name__})"
            advice = "The service sends them again. The application's log says more."
            self._home.conditions.report("handler", "handler_failed", problem, advice)
            report.deferred += 1
            return RETRY
        self._home.conditions.clear("handler")
        with suppress(OutboxFull, HomeUnusable):  # The settlement still keeps the event from coming again.
            self._remember(event)
        report.handled += 1
        return DELIVERED

    def _opened(self, claimed: _Claimed) -> Received:
        """Step 2. Raises Refused where it is not to be believed, or not for this device."""
        envelope = dsse.unwrap(bytes(claimed.envelope))
        if envelope.keyid not in enrolled.read(self._store).trusted:
            self._trust.renew(trust.UNKNOWN_S)
        me = enrolled.read(self._store)
        public_key = me.trusted.get(envelope.keyid)
        if public_key is None:
            raise Refused(Reason.KEY_UNKNOWN, "no signing key of the tenant's that is trusted has signed it")
        if not ed25519.verify(public_key, envelope.signed_bytes, envelope.signature):
            raise Refused(Reason.SIGNATURE_INVALID, "its signature does not hold")
        v1.open_delivery(envelope.payload, events.ANY_KIND)
        payload = events.decode(envelope.payload)
        route = {"tenant": me.tenant, "project": claimed.project, "producer": PRODUCER, "audience": me.device}
        if payload["route"] != route or payload["sequence"] != claimed.sequence:
            raise Refused(Reason.ROUTE_MISMATCH, "it is for somebody else")
        data: dict[str, Any] = payload["data"]
        return Received(
            project=claimed.project,
            sequence=claimed.sequence,
            event_id=payload["eventId"],
            event_identity=envelope.identity.hex(),
            idempotency_key=payload["idempotencyKey"],
            issued_at_ms=payload["issuedAtMs"],
            kind=data.pop("kind"),
            data=data,
        )

    @retry_repaired
    def _came_before(self, event: Received) -> bool:
        with self._store.reading() as database:
            found = database.execute(
                "SELECT 1 FROM received WHERE (project, sequence, event_identity) = (?, ?, ?)", _name(event)
            )
            return found.fetchone() is not None

    @retry_repaired
    def _remember(self, event: Received) -> None:
        with self._store.transaction() as database:
            database.execute("INSERT INTO received (project, sequence, event_identity) VALUES (?, ?, ?)", _name(event))

    @retry_repaired
    def _forget(self) -> None:
        with self._store.transaction(durable=False) as database:
            database.execute("DELETE FROM received WHERE id <= (SELECT max(id) FROM received) - ?", [REMEMBERED])


def _name(event: Received) -> tuple[str, int, bytes]:
    return event.project, event.sequence, bytes.fromhex(event.event_identity)


def _settlement(claimed: _Claimed, verdict: str) -> dict[str, object]:
    return {
        "project": claimed.project,
        "sequence": claimed.sequence,
        "attempt": claimed.attempt,
        "token": claimed.token,
        "verdict": verdict,
    }
