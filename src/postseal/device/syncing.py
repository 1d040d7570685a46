"""Sending what waits: batch after batch, in order, until the service has all of it.

1. the credential is renewed in good time, and a key's rotation that was cut off comes to its end
2. each stream is compared with the service's. One that was restored from an older backup gets again what it lost, and
   heartbeats where nobody has the events any more. One that knows more than this device stops its stream: the device
   was cloned, or itself restored
3. the streams take turns; each batch (`batches.py`) is settled by what was answered to each of its events (`outbox.py`)

One process of a device syncs at a time. It may end anywhere: what was not acknowledged for certain goes out again.
"""

import logging
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from postseal.device import conditions, enrolled
from postseal.device.advice import blocked, gone, rejected
from postseal.device.backoff import Backoff
from postseal.device.batches import Batches
from postseal.device.calls import Calls
from postseal.device.home import Home
from postseal.device.outbox import Outbox, Stream
from postseal.device.renewing import Renewing
from postseal.device.store import Store, retry_repaired
from postseal.device.writing import Waiting
from postseal.envelope import dsse
from postseal.envelope.canonical import MAX_INTEGER
from postseal.errors import DeviceError, HomeUnusable, NotCarried, OutboxFull, Refused, Unreachable
from postseal.outcomes import Reason
from postseal.rules.sending import Fate

LOOK_EVERY_S: Final = 600.0
"""How often the service is asked where a stream stands, beside what each acknowledgement tells of it."""
MAX_FRUITLESS: Final = 3
"""Rounds after which nothing was settled, though it should go better at once."""
MAX_DETAIL: Final = 200
"""Characters that are kept of what the service says to a refusal."""

_log = logging.getLogger(conditions.LOGGER)

Cursor = Annotated[int, Meta(ge=0, le=MAX_INTEGER)]


@dataclass(slots=True)
class SyncReport:
    """What a sync did, in events."""

    acknowledged: int = 0
    parked: int = 0
    """Refused for good: the outbox lists them."""
    lost: int = 0
    """The service had acknowledged them and has them no more; they were sent again."""
    filled: int = 0
    """The same, but they were too old to be here still: heartbeats have their places."""
    pending: int = 0
    """Still to be sent."""
    blocked: dict[str, str] = field(default_factory=dict[str, str])
    """By project, why the service takes nothing of its stream."""

    @property
    def settled(self) -> int:
        """How many will not be sent again as they are."""
        return self.acknowledged + self.parked


class _Missing(Struct, frozen=True):
    first: Cursor = msgspec.field(name="from")
    last: Cursor = msgspec.field(name="to")


class _Standing(Struct, frozen=True, rename="camel"):
    """Where a stream stands, as the service says."""

    replay_floor: Cursor
    contiguous_through: Cursor
    highest: Cursor
    missing: list[_Missing]


class _Told(Struct, frozen=True, rename="camel"):
    """What the service says of one event: an outcome or a reason, and the cursors where it has looked at them."""

    outcome: str = ""
    event_identity: str = ""
    reason: str = ""
    retryable: bool = False
    detail: str = ""
    contiguous_through: Cursor = 0
    highest: Cursor = 0
    type: str = ""

    def __post_init__(self) -> None:
        if not (self.event_identity if self.outcome else self.type == f"/problems/{self.reason}"):
            raise ValueError("neither an acknowledgement nor a problem of the service")

    def refused(self) -> Refused | None:
        """Why it was refused, None if it was not. A word that is not known here says at least `retryable`."""
        if self.outcome:
            return None
        try:
            reason = Reason(self.reason)
        except ValueError:
            reason = Reason.UNAVAILABLE if self.retryable else Reason.REQUEST_INVALID
        return Refused(reason, "".join(filter(str.isprintable, self.detail[:MAX_DETAIL])))


class _Next(Enum):
    """What is next for a stream of which a batch was sent."""

    MORE = auto()
    SMALLER = auto()
    """It was not carried: send less at once."""
    AGAIN = auto()
    """Nothing was settled, but what was refused has changed."""
    LATER = auto()
    NOTHING = auto()


def _later() -> Unreachable:
    return Unreachable("the service deferred some events", advice="The device sends them again by itself.")


_GOES_ON: Final = (_Next.MORE, _Next.SMALLER, _Next.AGAIN)


class Syncer:
    """Sends the events of one device."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, calls: Calls, renewing: Renewing) -> None:
        self._home = home
        self._store = store
        self._outbox = outbox
        self._calls = calls
        self._renewing = renewing
        self._looked_s: dict[str, float] = {}
        self._looked_in = store.identity
        self._unrecorded: dict[str, int] = {}
        """By project, the last sequence that was sent while the outbox could not be written."""
        self.batches = Batches(outbox)

    def sync(self, *, patience_s: float, stop: threading.Event) -> SyncReport:
        """Send until nothing is left that can be sent, or `stop` is set.

        Raises Unreachable once nothing went well for `patience_s`, and NotEnrolled.
        """
        report = SyncReport()
        self.batches.is_partial = False  # The sync may fail before its first round.
        try:
            with self._home.conditions.watch("sending", stop), self._home.alone("syncing", stop) as alone:
                if alone:
                    self._insist(report, patience_s, stop)
        except (OutboxFull, HomeUnusable):
            with suppress(DeviceError):  # The disk is the problem to report.
                self._send_unrecorded(stop)
            raise
        self._unrecorded.clear()
        if report.settled and not self._outbox.is_full():
            self._home.conditions.clear("outbox")  # the database can be written, and has room
        streams = self._outbox.streams()
        for stream in streams:
            if stream.blocked is None:
                self._home.conditions.clear(f"project {stream.project}")
            else:
                self._home.conditions.report(f"project {stream.project}", *blocked(stream.project, stream.blocked))
        report.pending = sum(stream.pending for stream in streams)
        report.blocked = {stream.project: stream.blocked for stream in streams if stream.blocked is not None}
        return report

    def send_once(self) -> None:
        """Send what can be sent, for whoever sees to it that nobody else syncs. Raises Unreachable and NotEnrolled."""
        self._send_all(SyncReport(), threading.Event())

    def go_on(self) -> None:
        """Let each stream begin anew where the service's stands. Raises Unreachable and NotEnrolled."""
        with self._home.alone("syncing"):
            for stream in self._outbox.streams():
                if (there := self._standing(stream.project)) is not None:
                    self._outbox.go_on_at(stream.project, there.highest + 1)
                    self._home.conditions.clear(f"project {stream.project}")

    def _insist(self, report: SyncReport, patience_s: float, stop: threading.Event) -> None:
        backoff, give_up_s = Backoff(), time.monotonic() + patience_s
        while not stop.is_set():
            settled = report.settled
            try:
                self._send_all(report, stop)
            except Unreachable as error:
                if report.settled > settled:
                    backoff, give_up_s = Backoff(), time.monotonic() + patience_s
                pause_s = backoff.pause_s(error.retry_after_s)
                if time.monotonic() + pause_s > give_up_s:
                    raise
                stop.wait(pause_s)
            else:
                return

    @retry_repaired
    def _send_all(self, report: SyncReport, stop: threading.Event) -> None:
        self._renewing.in_time()
        if self._store.identity != self._looked_in:  # it was repaired or restored: events may be missing
            self._looked_in = self._store.identity
            self._looked_s.clear()
        self.batches.begin_round()
        streams = [stream for stream in self._outbox.streams() if stream.project not in self.batches.skipped]
        # Each is compared with the service's stream before its first batch.
        new = {stream.project: stream for stream in streams}
        turns, failed, fruitless = list(new), dict[str, Unreachable](), 0
        while turns and fruitless <= MAX_FRUITLESS and not stop.is_set():
            steps: dict[str, _Next] = {}
            for project in turns:
                try:
                    steps[project] = self._take_turn(project, new.pop(project, None), report)
                except Unreachable as error:
                    failed[project] = error
                    if len(failed) > 1 and not (self.batches.is_carried or isinstance(error, NotCarried)):
                        raise  # it is not the project
            turns = [project for project, step in steps.items() if step in _GOES_ON]
            failed |= {project: _later() for project, step in steps.items() if step is _Next.LATER}
            fruitless = 0 if _Next.MORE in steps.values() else fruitless + (_Next.AGAIN in steps.values())
        self._renewing.in_time()  # After a long absence, the device has only now learned the service's time.
        # Either clock may be wrong, and what is deleted would be missing after a restore of the service.
        now_ms = min(enrolled.read(self._store).contact_ms or 0, time.time_ns() // 1_000_000)
        for stream in self._outbox.streams():
            while self._outbox.prune(stream.project, now_ms):
                pass
        self.batches.end_round(failed if stop.is_set() else failed | {project: _later() for project in turns})

    def _take_turn(self, project: str, stream: Stream | None, report: SyncReport) -> _Next:
        """Send the next batch of a project; `stream` is to be compared first."""
        if stream is not None and not self._agrees(stream, report):
            return _Next.NOTHING
        return self._send_batch(project, report)

    def _agrees(self, stream: Stream, report: SyncReport) -> bool:
        """Step 2, now and then; whether anything of the stream can be sent."""
        project, looked_s = stream.project, self._looked_s.get(stream.project)
        if stream.blocked is None and looked_s is not None and time.monotonic() - looked_s < LOOK_EVERY_S:
            return True
        there = self._standing(project)
        if there is None:
            self._outbox.block(project, Reason.ROUTE_MISMATCH)
            return False
        if there.highest >= stream.next:
            if there.highest > there.replay_floor:
                self._outbox.block(project, Reason.SEQUENCE_CONFLICT)
                return False
            self._outbox.go_on_at(project, there.highest + 1)  # an operator has closed what was below
        missing = [(each.first, each.last) for each in there.missing] + [(there.highest + 1, stream.next - 1)]
        report.lost += self._outbox.bring_back(project, missing)
        filled = report.filled
        while count := self._outbox.fill(project, missing):
            report.filled += count
        if report.filled > filled:
            _log.warning("%s: %s", project, gone(report.filled - filled))
        with suppress(OutboxFull):
            self._outbox.follow(project, there.contiguous_through, there.highest, took=False)
        self._looked_s[project] = time.monotonic()
        return True

    def _standing(self, project: str) -> _Standing | None:
        """Where the service's stream stands; None if this device has none there."""
        answer = self._calls.get(f"/v1/projects/{project}/streams/{enrolled.read(self._store).device}")
        return None if answer.reason == Reason.NOT_FOUND else answer.read(_Standing)

    def _send_batch(self, project: str, report: SyncReport) -> _Next:
        """Send the next events of a stream, and do what is answered to each."""
        events = self.batches.next(project)
        if not events:
            return _Next.NOTHING
        if not (posted := self._post(events)):
            return _Next.SMALLER
        told, now_ms = posted
        refusals = [each.refused() for each in told]
        reasons = [None if refused is None else refused.reason for refused in refusals]
        contiguous, highest = max(each.contiguous_through for each in told), max(each.highest for each in told)
        if Reason.BELOW_REPLAY_FLOOR in reasons:
            self._outbox.go_on_at(project, highest + 1)
        fates = self._outbox.settle(list(zip(events, refusals, strict=True)), now_ms)
        report.acknowledged += fates.count(None) + fates.count(Fate.ARRIVED)
        self._count_parked(fates, report)
        if None in fates and self._outbox.follow(project, contiguous, highest, took=True):
            del self._looked_s[project]  # it has forgotten something: look what
            return _Next.LATER
        if Reason.SEQUENCE_BEYOND_WINDOW in reasons and self._park_held(project, report):
            return _Next.AGAIN
        return self._next(project, reasons, fates)

    def _post(self, events: Sequence[Waiting]) -> tuple[list[_Told], int] | None:
        """Send a batch. Return the verdicts and the service's time, or None if a smaller batch should be tried."""
        body = b"\n".join(event.envelope for event in events)
        began_s = time.monotonic()
        try:
            answer = self._calls.send("/v1/envelopes/batch", body, "application/x-ndjson")
            told = answer.read_lines(_Told, len(events))
        except NotCarried as error:
            self.batches.on_lost(events, error)
            return None
        for event, each in zip(events, told, strict=True):
            if each.outcome and each.event_identity != dsse.unwrap(event.envelope).identity.hex():
                problem = "the answer does not match the events that were sent"
                raise Unreachable(problem, advice="Look for a caching proxy.", code="not_the_service")
        self.batches.on_carried(events, time.monotonic() - began_s)
        return told, answer.now_ms or 0

    def _send_unrecorded(self, stop: threading.Event) -> None:
        """Send pending events while the outbox cannot be written.

        The events stay pending. When they are sent again later, the service answers `duplicate`.
        """
        for stream in self._outbox.streams():
            project = stream.project
            self.batches.begin_round()
            while not (stream.blocked or stop.is_set()):
                events = self.batches.next(project, self._unrecorded.get(project, 0))
                if not events:
                    break
                if posted := self._post(events):
                    told, _ = posted
                    if any(each.retryable for each in told) or not any(each.outcome for each in told):
                        break
                    self._unrecorded[project] = events[-1].sequence

    def _park_held(self, project: str, report: SyncReport) -> bool:
        """Give up the events that the way does not carry: the service takes no others above their gap any more."""
        refused = Refused(Reason.BODY_TOO_LARGE, "it did not pass a proxy or firewall on the way to the service")
        fates = self._outbox.settle([(event, refused) for event in self.batches.held_events(project)], 0)
        self._count_parked(fates, report)
        return Fate.PARK in fates

    def _count_parked(self, fates: Sequence[Fate | None], report: SyncReport) -> None:
        if parked := fates.count(Fate.PARK):
            report.parked += parked
            _log.warning("%s", rejected(parked))

    def _next(self, project: str, reasons: Sequence[Reason | None], fates: Sequence[Fate | None]) -> _Next:
        if Fate.BLOCK in fates:
            reason = reasons[fates.index(Fate.BLOCK)]
            if reason is Reason.KEY_UNKNOWN and self._renewing.introduce_key():
                return _Next.AGAIN
            self._outbox.block(project, reason)
            return _Next.NOTHING
        if Fate.WAIT in fates:
            del self._looked_s[project]  # something below may be missing
            return _Next.LATER
        return _Next.MORE if {None, Fate.PARK, Fate.ARRIVED} & set(fates) else _Next.AGAIN
