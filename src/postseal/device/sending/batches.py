"""Batches of events: choosing the next batch by what the network lets through, and posting it."""

import math
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec

from postseal.device.network.connection import MIN_BYTES_PER_S
from postseal.device.network.http import RESPONSE_TIMEOUT_S, Backoff, HttpClient
from postseal.device.network.responses import (
    ForeignResponse,
    RateLimited,
    Throttled,
    TooLarge,
    Unsigned,
    advise_on_request,
    printable,
)
from postseal.device.sending.events import PendingEvent
from postseal.device.sending.outbox import Outbox, Stream
from postseal.device.storage.database import Unrepairable
from postseal.errors import RETRIES, Reason, Refused, RequestLost, Unreachable
from postseal.wire.envelope import BATCH_PATH, MAX_INTEGER, unwrap

TRIED_PROBE: Final = -1  # Marks a lost probe in `Batcher.stuck`. That event is not stuck.
BATCH_EVENTS: Final = 100
PROBE_WINDOW: Final = 1_000  # How many pending events are searched for a probe, at the front and further back.
FIRST_BATCH_BYTES: Final = 16_384  # A slow link transfers this within the service's deadline of 15 s.
MAX_BATCH_BYTES: Final = 1 << 20
FAST_BATCH_S: Final = 5.0  # Batches grow while they take less time than this.
SAME_TIME_S: Final = 1.0  # A batch that takes at most this much longer than a round trip also counts as quick.
MAX_QUEUE_S: Final = 5.0  # How long a batch may occupy the link. New connections wait behind it, and time out at 10 s.
HOLD_FACTOR: Final = 10  # After a timeout, batches stay at a size that worked, for this multiple of the timeout.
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
            return Refused(Reason(self.reason), printable(self.detail))
        except ValueError:  # A newer service may have more reasons.
            reason = Reason.UNAVAILABLE if self.retryable else Reason.REQUEST_INVALID
            return Refused(reason, printable(self.detail), wire_reason=printable(self.reason))


def post_batch(http: HttpClient, events: Sequence[PendingEvent], upload_s: float) -> tuple[list[Verdict], int]:
    """Return the verdicts and the service's time. Raises Unreachable and NotEnrolled."""
    path, media_type = BATCH_PATH, "application/x-ndjson"
    body = b"\n".join(event.envelope for event in events)
    http.upload_s, http.connection.link_s = upload_s, 0.0  # A batch through NATS measures nothing.
    try:
        response = http.send(path, body, media_type)
    except ForeignResponse as error:
        advice = advise_on_request(error, f"POST {path} with the content type {media_type}", is_sync=True)
        raise type(error)(error.status, advice) from None
    finally:
        http.upload_s = 0.0

    def matches(verdicts: list[Verdict]) -> bool:
        return all(
            not verdict.outcome or verdict.event_identity == unwrap(event.envelope).identity.hex()
            for event, verdict in zip(events, verdicts, strict=True)
        )

    verdicts = response.read_lines(Verdict, len(events), matches)
    if all(each.reason == Reason.UNAVAILABLE for each in verdicts):  # The status is 200 even if nothing can commit.
        http.failover.on_response(Reason.UNAVAILABLE)
    return verdicts, response.now_ms or MAX_INTEGER  # `Outbox.prune` replaces MAX_INTEGER once it has a `Date`.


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
        self.until_s = time.monotonic() + self.backoff.pause_after(self.error)


class BatchSize:
    """The size limit for a project's batches.

    1. The limit doubles while full batches arrive quickly. Above half the size of a lost batch, it grows slowly.
    2. A batch that fails quickly is repeated, and then shrinks to a quarter. A gateway's first 429s only cause pauses.
    3. After a timeout the limit starts again at its minimum. For a while it does not exceed a similar size that worked.
    4. If even a probe times out or is throttled, the size was not the cause, and the earlier limit returns.
    5. On a link with high latency, a batch counts as quick if it takes at most a second longer than `latency_s`.
    6. A batch that the service's rate limit refuses shrinks to a quarter. A batch needs all its permits at once, so
       another project that sends smaller batches would always take the permits first.
    """

    def __init__(self) -> None:
        self.max_bytes = FIRST_BATCH_BYTES
        self.arrived_bytes = 0  # The largest batch that is known to get through. A timeout resets it.
        self.timed_out_bytes = math.inf  # The last timed-out batch's size, until a similar one arrives quickly.
        self.latency_s = 0.0  # The duration of the last stream check, or of a later batch that was quicker.
        self._failures = 0  # Lost batches since the last one that arrived.
        self._threshold_bytes = MAX_BATCH_BYTES  # The limit grows slowly above this.
        self._hold_until_s = 0.0  # Until then, the limit does not grow above the threshold.
        self._earlier_bytes = 0  # The limit before timeouts or throttling reduced it.

    def may_time_out(self, size_bytes: int) -> bool:
        """Whether a batch of about this size has timed out, and none has arrived quickly since then."""
        return size_bytes > self.timed_out_bytes / 2

    def on_delivered(self, size_bytes: int, elapsed_s: float, link_s: float) -> None:
        """Adapt the limit. `link_s` is the part of `elapsed_s` that the upload took, or 0 if that is unknown."""
        is_full = size_bytes > self.max_bytes // 2  # A small batch proves nothing, unless it is slow.
        if size_bytes:
            self.latency_s = min(self.latency_s, elapsed_s)
        is_quick = elapsed_s < max(FAST_BATCH_S, self.latency_s + SAME_TIME_S)
        if is_full and (is_quick or self.max_bytes < FIRST_BATCH_BYTES // 2):  # Latency slows any size.
            slowly_grown_bytes = self.max_bytes * 9 // 8 if time.monotonic() >= self._hold_until_s else 0
            grown_bytes = max(min(self.max_bytes * 2, self._threshold_bytes), slowly_grown_bytes)
            self.max_bytes = min(grown_bytes, MAX_BATCH_BYTES)
        if link_s > (0 if is_full else MAX_QUEUE_S):
            self.max_bytes = min(self.max_bytes, max(int(size_bytes * MAX_QUEUE_S / link_s), SMALLEST_BATCH_BYTES))
        if elapsed_s - self.latency_s > RESPONSE_TIMEOUT_S:  # The link has become slow. Progress prevented a timeout.
            self.max_bytes = min(self.max_bytes, FIRST_BATCH_BYTES)
        if is_quick and self.may_time_out(size_bytes):
            self.timed_out_bytes = math.inf
        self.arrived_bytes, self._failures = max(self.arrived_bytes, size_bytes), 0

    def on_too_few_permits(self, events: Sequence[PendingEvent]) -> None:
        """Shrink the limit. It doubles again as soon as batches arrive."""
        if len(events) > 1:
            self.max_bytes = count_bytes(events) // 4

    def on_lost(self, events: Sequence[PendingEvent], elapsed_s: float, error: RequestLost, *, is_probe: bool) -> None:
        """Adapt the limit. Raises `error` if the project must pause instead."""
        size_bytes, is_timeout, is_batch = count_bytes(events), elapsed_s >= FAST_BATCH_S, len(events) > 1
        self._failures += is_batch
        # Smaller batches would need more requests. But until a batch has arrived, the 429 may come from a filter.
        if isinstance(error, RateLimited) and is_batch and self.arrived_bytes and self._failures <= RATE_LIMIT_PAUSES:
            raise error
        if is_timeout:
            self.timed_out_bytes = size_bytes
        if is_timeout or isinstance(error, Throttled):
            self._earlier_bytes = max(self._earlier_bytes, self.max_bytes)
            if is_probe:
                self.max_bytes, self._earlier_bytes = self._earlier_bytes, 0
        is_at_limit = self._threshold_bytes < MAX_BATCH_BYTES and size_bytes > self.arrived_bytes
        if is_probe:
            self._threshold_bytes, self._hold_until_s = MAX_BATCH_BYTES, 0.0
        elif is_batch and (is_timeout or is_at_limit or self._failures > QUICK_REPEATS):
            self.max_bytes, self._threshold_bytes, self._hold_until_s = size_bytes // 4, size_bytes // 2, 0.0
        if is_batch and is_timeout:  # Each further step would cost another timeout.
            if size_bytes / 4 <= self.arrived_bytes < size_bytes:  # A far smaller batch says nothing about the limit.
                self._threshold_bytes = self.arrived_bytes
                self._hold_until_s = time.monotonic() + HOLD_FACTOR * elapsed_s
            self.max_bytes, self.arrived_bytes = min(self.max_bytes, SMALLEST_BATCH_BYTES), 0


class Batcher:
    """Chooses the events of one project for the next request: the oldest that fit into `size`, with these exceptions.

    1. An event that is lost on its own is a *suspect*, and the smallest other event follows as a *probe*. If the probe
       arrives, the suspect is *paused* with backoff, and later retried alone. Otherwise the whole project pauses.
    2. A filter may refuse many consecutive events, so each lost probe switches between oldest first and newest first.
       Newest first applies only to probes, and to batches while an event is paused.
    3. An event is *stuck* if it needs extra time, or if others arrive after its timeout or its second loss. It goes
       after the current backlog. The outbox remembers it, because a short-lived process has time for few timeouts.
    4. A large event cannot be split, so it gets extra time if it is stuck or its size has timed out.
    5. If paused events keep the service's window full, they are retried in turn, without waiting for their pauses.
    """

    def __init__(self, outbox: Outbox, project: str) -> None:
        self._outbox, self.project, self.size = outbox, project, BatchSize()
        self.failure: Unreachable | None = None  # Why the project's last request failed.
        self.suspects: dict[int, Pause] = {}  # By event number, like the other collections.
        self.paused: dict[int, Pause] = {}
        self._loss_order: dict[int, int] = {}  # The event that was last lost on its own has the highest value.
        self._is_probing, self._lost_probes = False, 0
        self._has_delivered = False  # Whether a batch has arrived since an event was last paused.
        self.reach = 0  # An estimate of the service's window while sending newest first. 0 means oldest first.
        self.stuck: dict[int, int] = {}  # The losses that count towards MIN_LOSSES, or TRIED_PROBE.
        self._stored: dict[int, int] = {}  # The outbox's copy of `stuck`.
        self._backlog_end: int | None = None  # The last event that goes before the stuck events.
        self.had_more_time = False  # Whether the last lost request had extra time, from `upload_s` or for its progress.
        self._timed_out_event = 0  # A large event that has not had extra time yet.
        self.beyond_window = 0  # An event of the last batch that was refused as beyond the window.

    def read_stream(self) -> Stream:
        """Return the project's stream. Raises Unreachable if a repair has just removed it."""
        if stream := self._outbox.find_stream(self.project):
            return stream
        raise Unreachable(f"this device has left project {self.project}")

    def load_stuck(self) -> None:
        """Continue with the stuck events of the last attempt, which another process may have made."""
        try:
            rows = self._outbox.find_stuck(self.project)
        except Unrepairable:  # The events before the damage can still leave, and the repair then needs less room.
            return
        self.stuck = {number: losses for number, _, _, losses in rows}
        self._stored = self.stuck.copy()
        if not self._loss_order and [*self.stuck.values()].count(TRIED_PROBE) % 2:  # Rule 2, across processes.
            self.reach = self.reach or PROBE_WINDOW
        for number, sequence, size_bytes, _ in (row for row in rows if self._is_stuck(row[0])):
            problem = f"sequence {sequence} of {self.project}: an earlier attempt to send it failed"
            advice = f"{RETRIES} check this machine's network.{self._advise_on_size(size_bytes, is_slow=True)}"
            self.paused.setdefault(number, Pause(Unreachable(problem, advice=advice), Backoff()))

    def store_stuck(self) -> None:
        """Write the changes of `stuck` to the outbox."""
        self._outbox.store_losses({key: self.stuck.get(key) for key, _ in self.stuck.items() ^ self._stored.items()})
        self._stored = self.stuck.copy()

    def mark_stuck(self, numbers: Iterable[int]) -> None:
        """Treat these events as stuck. They keep their losses."""
        self.stuck |= {number: 0 for number in numbers if not self._is_stuck(number)}

    def _is_stuck(self, number: int) -> bool:
        return self.stuck.get(number, TRIED_PROBE) != TRIED_PROBE

    def next(self, after: int = 0) -> list[PendingEvent]:
        """Return the next batch of events above sequence `after`."""
        limit = (PROBE_WINDOW if self._is_probing else BATCH_EVENTS) + len(self.paused)
        try:
            sizes = self._outbox.pending_sizes(self.project, limit, after)
        except Unrepairable:  # The events before the damage can still leave.
            sizes = self._outbox.pending_sizes(self.project, 1, after)
        self.paused = {number: self.paused[number] for number in sizes if number in self.paused}  # Drop settled events.
        newest = self._find_newest() if self.reach and (self._is_probing or self.paused) else {}
        if self._is_probing and len(sizes) == limit and not newest:
            # Search one more part of the backlog. Each lost probe moves that part from the end to the front.
            stream = self.read_stream()
            windows = 1 + max(stream.next - stream.contiguous, 0) // PROBE_WINDOW
            start = stream.next - 1 - (1 + self._lost_probes % windows) * PROBE_WINDOW
            sizes |= self._outbox.pending_sizes(self.project, PROBE_WINDOW, max(start, after))
        waiting = self.suspects.keys() | {number for number, pause in self.paused.items() if pause.is_active}
        due = [number for number in sizes if number not in waiting]
        if self._is_probing and (newest or due):
            due.sort(key=lambda number: (self._loss_order.get(number, number in self.stuck), sizes[number]))
            return self._outbox.load([*newest, *due][:1])
        if self.beyond_window and self.paused and not (self._is_probing or newest):
            return self._outbox.load([min(self.paused, key=lambda number: self._loss_order.get(number, 0))])
        self._is_probing = False
        if not due and self._timed_out_event in sizes:  # Retry now, because this sync may be the last for a long time.
            due, self._timed_out_event = [self._timed_out_event], 0
        due = self._defer_slow(due, [each for each in due if each in self.paused and self._is_slow(each, sizes[each])])
        if due and due[0] in self.paused:
            return self._outbox.load(due[:1])
        batch, size_bytes = list[int](), 0
        for number in [*(newest or due)][:BATCH_EVENTS]:
            size_bytes += (newest or sizes)[number] + 1
            if batch and (size_bytes > self.size.max_bytes or number in self.paused):
                break
            batch.append(number)
        return sorted(self._outbox.load(batch), key=lambda event: event.sequence)

    def _find_newest(self) -> dict[int, int]:
        """Return the sizes of the small events within `reach` of the cursor that have not failed, newest first."""
        sizes = self._outbox.pending_sizes(self.project, self.reach)
        beyond = self._outbox.pending_sizes(self.project, self.reach, self.read_stream().contiguous + self.reach)
        skipped = {*beyond, *self._loss_order, *self.stuck, *self.paused}
        return {key: sizes[key] for key in reversed(sizes) if key not in skipped and sizes[key] <= FIRST_BATCH_BYTES}

    def _defer_slow(self, due: list[int], slow: list[int]) -> list[int]:
        """Send the current backlog before the `slow` events. Newer events wait, or the slow ones might never go."""
        if slow:
            backlog_end = self._backlog_end = self._backlog_end or self._outbox.newest_number()
            others = [number for number in due if number not in slow]
            if any(number <= backlog_end for number in others):
                return others
        self._backlog_end = None
        return slow or due

    def _is_slow(self, number: int, size_bytes: int) -> bool:
        return self._is_stuck(number) or (size_bytes > FIRST_BATCH_BYTES and self.size.may_time_out(size_bytes))

    def upload_s(self, events: Sequence[PendingEvent]) -> float:
        """Return the time that a request gets beyond the usual timeout. The largest event gets about 10 minutes."""
        size_bytes = count_bytes(events)
        is_large = len(events) == 1 and size_bytes > FIRST_BATCH_BYTES
        return size_bytes / MIN_BYTES_PER_S if is_large and self._is_slow(events[0].number, size_bytes) else 0.0

    def on_delivered(self, events: Sequence[PendingEvent], elapsed_s: float, link_s: float = 0.0) -> None:
        """Pause the suspects, because the network works for other events."""
        self.mark_stuck(key for key in self.suspects if key in self.paused or self.size.timed_out_bytes < math.inf)
        self.forget(events)
        if self.suspects:  # A size limit may have dropped, so the sizes of earlier batches prove nothing.
            self.size.arrived_bytes = 0
        self.size.on_delivered(count_bytes(events), elapsed_s, link_s)
        self.failure, self._is_probing, self._has_delivered = None, False, True
        self.pause_suspects()
        if not self.paused:  # The cause was an outage, or the filter is gone.
            self.reach = 0

    def on_lost(self, events: Sequence[PendingEvent], elapsed_s: float, error: RequestLost) -> None:
        """Repeat or shrink a batch, or suspect a single event. Raises Unreachable if the project must pause."""
        had_upload_time = self.upload_s(events) > 0
        self.size.on_lost(events, elapsed_s, error, is_probe=self._is_probing)
        self.failure, self.had_more_time = error, had_upload_time or elapsed_s > 2 * RESPONSE_TIMEOUT_S
        if had_upload_time:
            self._timed_out_event = 0
        elif elapsed_s >= RESPONSE_TIMEOUT_S and self.upload_s(events):
            self._timed_out_event = events[0].number
        if len(events) == 1:
            self._suspect(events[0], elapsed_s, error)

    def _suspect(self, event: PendingEvent, elapsed_s: float, error: RequestLost) -> None:
        if isinstance(error, TooLarge):
            problem = f"{error.problem}, and the event has {len(event.envelope):,} bytes"
            advice = (
                f"{error.advice} Meanwhile, readers get none of the project's later events."
                " If later events get through, a device with a writable outbox rejects this event after about an hour,"
                " or sooner with a large backlog."
            )
            self.failure = error = TooLarge(problem, advice=advice, code=error.code)
        else:
            advice = error.advice + self._advise_on_size(len(event.envelope), is_slow=elapsed_s >= FAST_BATCH_S)
            self.failure = error = RequestLost(error.problem, error.retry_after_s, advice, code=error.code)
        self._loss_order[event.number] = 1 + max(self._loss_order.values(), default=0)
        problem = f"sequence {event.sequence} of {event.project} is not acknowledged: {error.problem}"
        named = RequestLost(problem, None, error.advice, code=error.code)
        if self._is_probing:
            if not self._lost_probes:  # The next process must try another probe.
                self.stuck.setdefault(event.number, TRIED_PROBE)
            self._is_probing, self._lost_probes = False, self._lost_probes + 1
            self.reach = 0 if self.reach else PROBE_WINDOW
            # Report the first suspect, because the probe changes from one attempt to the next.
            first = next((pause.error for pause in self.suspects.values()), named)
            self.suspects = {number: self.paused[number] for number in self.suspects if number in self.paused}
            raise first if isinstance(error, TooLarge) else error  # Do not blame an event for an outage.
        if pause := self.paused.get(event.number):
            pause.error = named
        self.suspects[event.number], self._is_probing = Pause(named, Backoff()), True

    def count_loss(self, event: PendingEvent) -> int:
        """Count a loss between two successful control requests, and return the total. The controls replace a probe."""
        self.suspects, self._is_probing = {}, False
        self.stuck[event.number] = 1 + max(self.stuck.get(event.number, 0), 0)
        return self.stuck[event.number]

    def on_beyond_window(self, events: Sequence[PendingEvent]) -> bool:
        """Record which events of the last batch were beyond the window. Return whether to try other events now."""
        was_full, reach = bool(self.beyond_window), self.reach or PROBE_WINDOW
        self.beyond_window = min(events, key=lambda event: len(event.envelope)).number if events else 0
        if not (events and self.paused):
            return False
        distance = events[0].sequence - self.read_stream().contiguous
        self.reach = max(distance // 2, 1) if distance <= reach else reach  # A probe may have skipped events.
        return self.reach < reach or not was_full

    def forget(self, events: Sequence[PendingEvent]) -> None:
        """Discard the record of these events' losses."""
        for event in events:
            for record in (self.paused, self.suspects, self.stuck, self._loss_order):
                record.pop(event.number, None)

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
        return advice if size_bytes > max(SMALL_REQUEST_BYTES, self.size.arrived_bytes) else ""


def count_bytes(events: Sequence[PendingEvent]) -> int:
    """Return the size of a batch."""
    return sum(len(event.envelope) + 1 for event in events)
