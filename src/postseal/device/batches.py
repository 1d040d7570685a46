"""Batches of events: choosing the next batch by what the network lets through, and posting it."""

import math
import time
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from postseal.device.connection import MIN_BYTES_PER_S
from postseal.device.events import PendingEvent
from postseal.device.http import RESPONSE_TIMEOUT_S, Backoff, HttpClient
from postseal.device.outbox import Outbox, Stream
from postseal.device.responses import (
    ForeignResponse,
    RateLimited,
    Throttled,
    TooLarge,
    Unsigned,
    advise_on_request,
    printable,
)
from postseal.errors import RETRIES, Reason, Refused, RequestLost, Unreachable
from postseal.wire.envelope import unwrap

TRIED_PROBE: Final = -1  # Marks a lost probe in the outbox, in place of a number of losses.
BATCH_EVENTS: Final = 100
PROBE_WINDOW: Final = 1_000  # How many pending events are searched for a probe, at the front and further back.
FIRST_BATCH_BYTES: Final = 16_384  # A slow link transfers this within the service's deadline of 15 s.
MAX_BATCH_BYTES: Final = 1 << 20
FAST_BATCH_S: Final = 5.0  # Batches grow while they take less time than this.
MAX_QUEUE_S: Final = 5.0  # How long a batch may occupy the link. New connections wait behind it, and time out at 10 s.
CEILING_FACTOR: Final = 10  # After a timeout, batches stay at a size that worked, for this multiple of the timeout.
QUICK_REPEATS: Final = 2  # How often a batch that is lost without a timeout is repeated at the same size.
RATE_LIMIT_PAUSES: Final = 5  # How often status 429 only pauses the project, after a batch has arrived.
MAX_EVENT_PAUSE_S: Final = 600.0
SMALLEST_BATCH_BYTES: Final = 512
SMALL_REQUEST_BYTES: Final = 1_024  # No plausible size limit refuses such a request.


class Verdict(msgspec.Struct, frozen=True, rename="camel"):
    """The service's acknowledgement or refusal of one event."""

    outcome: str = ""
    event_identity: str = ""
    reason: str = ""
    retryable: bool = False
    detail: str = ""
    contiguous_through: Unsigned = 0
    highest: Unsigned = 0
    type: str = ""

    def __post_init__(self) -> None:
        if not (self.event_identity if self.outcome else self.type == f"/problems/{self.reason}"):
            raise ValueError("neither an acknowledgement nor a problem of the service")

    def refusal(self) -> Refused | None:
        """Return the refusal, or None for an acknowledgement."""
        if self.outcome:
            return None
        try:
            reason = Reason(self.reason)
        except ValueError:  # A newer service may have more reasons.
            reason = Reason.UNAVAILABLE if self.retryable else Reason.REQUEST_INVALID
        return Refused(reason, printable(self.detail))


def post_batch(http: HttpClient, events: Sequence[PendingEvent], upload_s: float) -> tuple[list[Verdict], int]:
    """Return the verdicts and the service's time. Raises Unreachable and NotEnrolled."""
    path, media_type = "/v1/envelopes/batch", "application/x-ndjson"
    body = b"\n".join(event.envelope for event in events)
    http.upload_s, http.connection.link_s = upload_s, 0.0  # A batch through NATS measures nothing.
    try:
        response = http.send(path, body, media_type)
    except ForeignResponse as error:
        advice = advise_on_request(error, f"POST {path} with the content type {media_type}")
        raise type(error)(error.status, advice) from None
    finally:
        http.upload_s = 0.0

    def matches(verdicts: list[Verdict]) -> bool:
        return all(
            not verdict.outcome or verdict.event_identity == unwrap(event.envelope).identity.hex()
            for event, verdict in zip(events, verdicts, strict=True)
        )

    verdicts = response.read_lines(Verdict, len(events), matches)
    if any(each.reason == Reason.UNAVAILABLE for each in verdicts):  # The status is 200 even if nothing can commit.
        http.failover.on_response(Reason.UNAVAILABLE)
    return verdicts, response.now_ms or 0


@dataclass(slots=True)
class Pause:
    """The wait of a project or an event after a failure."""

    error: Unreachable
    backoff: Backoff
    until_s: float = 0.0

    @property
    def is_active(self) -> bool:
        """Whether the pause still lasts."""
        return self.until_s > time.monotonic()

    def restart(self) -> None:
        """Pause for the next backoff interval."""
        self.until_s = time.monotonic() + self.backoff.pause_s(self.error.retry_after_s)


class Batcher:
    """Chooses the events of one project for the next request.

    A batch that times out or is lost repeatedly is resent in smaller parts. If a single event is lost, the smallest
    other event is sent as a probe. If the probe arrives, the first event is paused with backoff and others continue.
    Otherwise no further event is paused, because the cause may be an outage.
    A large event cannot be split, so it gets more time after a timeout. The events that are pending then go first.

    A filter may refuse many consecutive events, so each lost probe switches between oldest first and newest first.
    Newest first applies only to probes, and to batches while an event is paused. It selects small events that are at
    most `reach` sequences past the stream's cursor.

    A short-lived process has time for only a few timeouts, so the outbox remembers the `stuck` events: events that
    failed while others arrived, or that needed extra time. They are sent after the backlog, and a large event gets its
    extra time at once. The outbox also remembers lost probes, but only so that the next process tries another probe.
    """

    def __init__(self, outbox: Outbox, project: str) -> None:
        self.project = project
        self.failure: Unreachable | None = None  # Why the project's last request failed.
        self.paused: dict[int, Pause] = {}  # By event number.
        self.suspects: dict[int, Pause] = {}  # Events that were lost on their own in this attempt, and are not paused.
        self.stuck: dict[int, int] = {}  # By event number, the losses that count towards MIN_LOSSES so far.
        self.beyond_window = 0  # The number of an event of the last batch that was refused as beyond the window.
        self.is_probing = False
        self.reach = 0  # An estimate of the service's window while sending newest first. 0 means oldest first.
        self.had_more_time = False  # Whether the last lost request had extra time, from `upload_s` or for its progress.
        self._outbox = outbox
        self._tried_probes = set[int]()  # The first lost probe of each process, by event number.
        self._stored: dict[int, int] = {}  # The outbox's copy of `stuck` and `_tried_probes`.
        self._lost_probes = 0
        self._attempt = -1  # The number of the current attempt, from 0.
        self._has_delivered = False  # Whether a batch has arrived since an event was last paused.
        self._repeats = 0  # Since the last batch that arrived.
        self._pauses_left = 0  # Of RATE_LIMIT_PAUSES. A short-lived process must get past a filter, so it starts at 0.
        self._max_bytes = FIRST_BATCH_BYTES
        self._threshold_bytes = MAX_BATCH_BYTES  # Batches grow slowly above this, like TCP's congestion window.
        self._unthrottled_bytes = 0  # The size before responses with status 429 or 503 reduced it.
        self._worked_bytes = 0  # The largest batch that arrived since the last timeout.
        self._arrived_bytes = 0  # A size that is known to get through. At first, only the stream check has arrived.
        self._ceiling_bytes, self._ceiling_until_s = 0, 0.0
        self._timed_out_bytes = math.inf  # The last timed-out batch's size, until a similar one arrives quickly.
        self._timed_out_event = 0  # The number of a large event that has not had more time yet.
        self._backlog_end: int | None = None  # Events up to this number go before a slow event whose pause has ended.
        self._losses = Counter[int]()  # How often each event was lost on its own. A firewall may refuse a probe too.

    def read_stream(self) -> Stream:
        """Return the project's stream. Raises Unreachable if a repair has just removed it."""
        if stream := self._outbox.find_stream(self.project):
            return stream
        raise Unreachable(f"this device has left project {self.project}")

    def load_stuck(self) -> None:
        """Continue with the stuck events of the last attempt, which another process may have made."""
        self._attempt += 1
        rows = self._outbox.find_stuck(self.project)
        self._stored = {number: losses for number, _, _, losses in rows}
        self.stuck = {number: losses for number, losses in self._stored.items() if losses != TRIED_PROBE}
        self._tried_probes = self._stored.keys() - self.stuck.keys()
        if not self._attempt and len(self._tried_probes) % 2:  # Short-lived processes alternate too.
            self.reach = PROBE_WINDOW
        for number, sequence, size_bytes, _ in (row for row in rows if row[0] in self.stuck):
            problem = f"event {sequence} of {self.project}: an earlier attempt to send it failed"
            advice = f"{RETRIES} check this machine's network.{self._advise_on_size(size_bytes, is_slow=True)}"
            self.paused.setdefault(number, Pause(Unreachable(problem, advice=advice), Backoff()))

    def store_stuck(self) -> None:
        """Write the changes of `stuck` to the outbox."""
        current = dict.fromkeys(self._tried_probes, TRIED_PROBE) | self.stuck
        self._outbox.store_losses({number: current.get(number) for number, _ in current.items() ^ self._stored.items()})
        self._stored = current

    def next(self, after: int = 0) -> list[PendingEvent]:
        """Return the next batch of events above sequence `after`."""
        limit = (PROBE_WINDOW if self.is_probing else BATCH_EVENTS) + len(self.paused)
        sizes = self._outbox.pending_sizes(self.project, limit, after)
        self.paused = {number: self.paused[number] for number in sizes if number in self.paused}  # Drop settled events.
        newest = self._find_newest() if self.reach and (self.is_probing or self.paused) else {}
        if self.is_probing and newest:
            return self._outbox.load([*newest][:1])
        if self.is_probing and len(sizes) == limit:
            sizes |= self._sample_backlog(after)
        if self.beyond_window and self.paused and not (self.is_probing or newest):
            # The whole stream waits for these events. They take turns, so that their times until a rejection overlap.
            return self._outbox.load([[*self.paused][self._attempt % len(self.paused)]])
        waiting = self.suspects.keys() | {number for number, pause in self.paused.items() if pause.is_active}
        due = [number for number in sizes if number not in waiting]
        if not due and self._timed_out_event in sizes:  # Retry now, because this sync may be the last for a long time.
            due, self._timed_out_event, self.is_probing = [self._timed_out_event], 0, False
        if self.is_probing:
            self.is_probing = bool(due)
            tried = self._tried_probes | self.stuck.keys()
            due.sort(key=lambda number: (self._losses[number] or number in tried, sizes[number]))
            return self._outbox.load(due[:1])
        slow = [each for each in due if each in self.paused and (each in self.stuck or self._is_slow(sizes[each]))]
        due = self._defer_slow(due, slow)
        if due and due[0] in self.paused:
            return self._outbox.load(due[:1])  # Retry it alone, so that it cannot make other events fail.
        return self._load_batch(newest or {number: sizes[number] for number in due})

    def _load_batch(self, sizes: dict[int, int]) -> list[PendingEvent]:
        """Return the first of these events that fit into a batch, in the order of their sequences."""
        batch, size_bytes = list[int](), 0
        for number in [*sizes][:BATCH_EVENTS]:
            size_bytes += sizes[number] + 1
            if batch and (size_bytes > self._max_bytes or number in self.paused):
                break
            batch.append(number)
        return sorted(self._outbox.load(batch), key=lambda event: event.sequence)

    def _find_newest(self) -> dict[int, int]:
        """Return the sizes of the small events within `reach` that have not failed, newest first."""
        sizes = self._outbox.pending_sizes(self.project, self.reach)
        beyond = self._outbox.pending_sizes(self.project, self.reach, self.read_stream().contiguous + self.reach)
        skipped = {*beyond, *self._losses, *self._tried_probes, *self.paused}
        return {key: sizes[key] for key in reversed(sizes) if key not in skipped and sizes[key] <= FIRST_BATCH_BYTES}

    def _sample_backlog(self, after: int) -> dict[int, int]:
        """Return the sizes in one part of the backlog, because searching all of it for a probe takes too long.

        That part starts at the end of the backlog, and moves towards the front after each lost probe.
        """
        stream = self.read_stream()
        windows = 1 + max(stream.next - stream.contiguous, 0) // PROBE_WINDOW
        start = stream.next - 1 - (1 + self._lost_probes % windows) * PROBE_WINDOW
        return self._outbox.pending_sizes(self.project, PROBE_WINDOW, max(start, after))

    def on_beyond_window(self, events: Sequence[PendingEvent]) -> bool:
        """Record which events of the last batch were beyond the window. Return whether to try other events now."""
        was_full, reach = bool(self.beyond_window), self.reach or PROBE_WINDOW
        self.beyond_window = min(events, key=lambda event: len(event.envelope)).number if events else 0
        if not (events and self.paused):
            return False
        distance = events[0].sequence - self.read_stream().contiguous
        self.reach = max(distance // 2, 1) if distance <= reach else reach  # A probe may have skipped events.
        return self.reach < reach or not was_full

    def _defer_slow(self, due: list[int], slow: list[int]) -> list[int]:
        """Send the current backlog before the `slow` events. Newer events wait, or the slow ones might never go."""
        if slow:
            backlog_end = self._backlog_end = self._backlog_end or self._outbox.newest_number()
            others = [number for number in due if number not in slow]
            if any(number <= backlog_end for number in others):
                return others
        self._backlog_end = None
        return slow or due

    def may_time_out(self, events: Sequence[PendingEvent]) -> bool:
        """Whether a batch of about this size has timed out, and none has arrived quickly since then."""
        return _size_bytes(events) > self._timed_out_bytes / 2

    def upload_s(self, events: Sequence[PendingEvent]) -> float:
        """Return the time that a request gets beyond the usual timeout. The largest event gets about 10 minutes."""
        if len(events) != 1 or (size_bytes := _size_bytes(events)) <= FIRST_BATCH_BYTES:
            return 0.0
        return size_bytes / MIN_BYTES_PER_S if events[0].number in self.stuck or self._is_slow(size_bytes) else 0.0

    def _is_slow(self, size_bytes: int) -> bool:
        return size_bytes > max(FIRST_BATCH_BYTES, self._timed_out_bytes / 2)

    def on_delivered(self, events: Sequence[PendingEvent], elapsed_s: float, link_s: float = 0.0) -> None:
        """Adapt the batch size, and pause the suspects: the network works for other events.

        `link_s` is the part of `elapsed_s` that the upload took, if known. It excludes latency and a slow service.
        """
        is_full = _size_bytes(events) > self._max_bytes // 2  # A small batch proves nothing, unless it is slow.
        may_grow = elapsed_s < FAST_BATCH_S or self._max_bytes < FIRST_BATCH_BYTES // 2  # Latency slows any batch.
        if may_grow and is_full:
            grown_bytes = max(min(self._max_bytes * 2, self._threshold_bytes), self._max_bytes * 9 // 8)
            has_ceiling = time.monotonic() < self._ceiling_until_s
            self._max_bytes = min(grown_bytes, self._ceiling_bytes if has_ceiling else MAX_BATCH_BYTES)
        if link_s > (0 if is_full else MAX_QUEUE_S):
            fitting_bytes = max(int(_size_bytes(events) * MAX_QUEUE_S / link_s), SMALLEST_BATCH_BYTES)
            self._max_bytes = min(self._max_bytes, fitting_bytes)
        if elapsed_s > RESPONSE_TIMEOUT_S:  # The link has become slow. Only its progress prevented a timeout.
            self._max_bytes = min(self._max_bytes, FIRST_BATCH_BYTES)
        if self._timed_out_bytes < math.inf:  # The suspects have timed out, and these events have not.
            self.stuck = dict.fromkeys(self.suspects, 0) | self.stuck
        if elapsed_s < FAST_BATCH_S and self.may_time_out(events):
            self._timed_out_bytes = math.inf
        self._worked_bytes = max(self._worked_bytes, _size_bytes(events))
        self.failure, self.is_probing, self._repeats, self._pauses_left = None, False, 0, RATE_LIMIT_PAUSES
        self.forget(events)
        # While events are being lost, the size limit may have dropped, so the sizes of earlier batches prove nothing.
        self._arrived_bytes = max(_size_bytes(events), 0 if self._losses else self._arrived_bytes)
        # A paused event that is a suspect again has failed twice while other events arrived.
        self.stuck = dict.fromkeys(self.suspects.keys() & self.paused.keys(), 0) | self.stuck
        self._has_delivered = True
        self.pause_suspects()
        if not self.paused:  # The cause was an outage, or the filter is gone.
            self.reach = 0

    def on_lost(self, events: Sequence[PendingEvent], elapsed_s: float, error: RequestLost) -> None:
        """Repeat or shrink a batch, or suspect a single event. Raises `error` if the project must pause."""
        if isinstance(error, RateLimited) and len(events) > 1 and self._pauses_left:
            self._pauses_left -= 1  # Smaller batches would need more requests.
            raise error
        self.failure, self.had_more_time = error, self.upload_s(events) > 0
        if elapsed_s >= FAST_BATCH_S:
            self._timed_out_bytes = _size_bytes(events)
        if self.had_more_time:
            self._timed_out_event = 0
        elif elapsed_s >= RESPONSE_TIMEOUT_S and self.upload_s(events):
            self._timed_out_event = events[0].number
        self.had_more_time |= elapsed_s > 2 * RESPONSE_TIMEOUT_S
        if isinstance(error, Throttled):
            self._unthrottled_bytes = max(self._unthrottled_bytes, self._max_bytes)
            if self.is_probing:  # Even the smallest request is refused, so the cause is a rate limit or an outage.
                self._max_bytes, self._unthrottled_bytes = self._unthrottled_bytes, 0
        if len(events) > 1:
            self._shrink(_size_bytes(events), elapsed_s)
        else:
            self._suspect(events[0], elapsed_s, error)

    def _shrink(self, size_bytes: int, elapsed_s: float) -> None:
        is_at_limit = self._threshold_bytes < MAX_BATCH_BYTES and size_bytes > self._worked_bytes
        if elapsed_s < FAST_BATCH_S and not is_at_limit and self._repeats < QUICK_REPEATS:
            self._repeats += 1  # A flaky gateway loses requests of any size.
            return
        self._threshold_bytes, self._max_bytes = size_bytes // 2, size_bytes // 4
        if elapsed_s >= FAST_BATCH_S:  # Each further step would cost another timeout.
            self._max_bytes = min(self._max_bytes, SMALLEST_BATCH_BYTES)
            if 0 < self._worked_bytes < size_bytes:  # The size may be the cause.
                self._ceiling_bytes = min(self._worked_bytes, MAX_BATCH_BYTES)
                self._ceiling_until_s = time.monotonic() + CEILING_FACTOR * elapsed_s
            self._worked_bytes = 0

    def _suspect(self, event: PendingEvent, elapsed_s: float, error: RequestLost) -> None:
        if isinstance(error, TooLarge):
            problem = f"{error.problem}, and the event has {len(event.envelope):,} bytes"
            self.failure = error = TooLarge(problem, advice=error.advice, code=error.code)
        else:
            advice = error.advice + self._advise_on_size(len(event.envelope), is_slow=elapsed_s >= FAST_BATCH_S)
            self.failure = error = RequestLost(error.problem, error.retry_after_s, advice, code=error.code)
        self._losses[event.number] += 1
        problem = f"event {event.sequence} of {event.project} is not acknowledged: {error.problem}"
        named = RequestLost(problem, None, error.advice, code=error.code)
        if self.is_probing:
            self._threshold_bytes, self._ceiling_until_s = MAX_BATCH_BYTES, 0.0  # The size was not the cause.
            self.is_probing = False
            if not self._lost_probes:
                self._tried_probes.add(event.number)
            self._lost_probes += 1
            self.reach = 0 if self.reach else PROBE_WINDOW
            # Report the first suspect, because the probe changes from one attempt to the next.
            first = next((pause.error for pause in self.suspects.values()), named)
            self.suspects = {number: self.paused[number] for number in self.suspects if number in self.paused}
            raise first if isinstance(error, TooLarge) else error  # Do not blame an event for an outage.
        if pause := self.paused.get(event.number):
            pause.error = named
        self.suspects[event.number], self.is_probing = Pause(named, Backoff()), True

    def forget(self, events: Sequence[PendingEvent]) -> None:
        """Discard the record of these events' losses."""
        for event in events:
            for record in (self.paused, self.suspects, self.stuck, self._losses):
                record.pop(event.number, None)
            self._tried_probes.discard(event.number)

    def pause_suspects(self) -> None:
        """Start or extend the pauses of the events that were lost on their own."""
        for number, pause in self.suspects.items():
            if self._has_delivered and number in self.paused:  # The longest pause must not grow during an outage.
                backoff = self.paused[number].backoff
                backoff.longest_s = min(backoff.longest_s * 2, MAX_EVENT_PAUSE_S)
            self.paused.setdefault(number, pause).restart()
        self._has_delivered &= not self.suspects
        self.suspects.clear()

    def _advise_on_size(self, size_bytes: int, *, is_slow: bool) -> str:
        """Extend the advice for a lost event, if only smaller requests get through or the event may need time."""
        advice = f" The event has {size_bytes / 1_000:.0f} kB, and a proxy or firewall may stop requests of this size."
        if is_slow and size_bytes > FIRST_BATCH_BYTES:
            minutes = 1 + math.ceil((RESPONSE_TIMEOUT_S + size_bytes / MIN_BYTES_PER_S) / 60)  # One for other requests.
            return f"{advice} If syncs have a time limit, allow them {minutes} minutes."
        return advice if size_bytes > max(SMALL_REQUEST_BYTES, self._arrived_bytes) else ""


def _size_bytes(events: Sequence[PendingEvent]) -> int:
    return sum(len(event.envelope) + 1 for event in events)
