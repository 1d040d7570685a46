"""`Feed` and `AsyncFeed`: the events of all devices of a project, in order.

Both alternate between `_exchange`, which uses the network and fills a buffer, and `_take`, which never blocks.
"""

import asyncio
import inspect
import math
import os
import threading
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing
from functools import partial
from numbers import Integral, Real
from typing import Final, Literal, Self, cast
from uuid import uuid4

from msgspec import Struct

from postseal.consumer.events import Cursor, Event, Missing, Verifier
from postseal.consumer.transport import Transport, log, require_names
from postseal.device.network.failover import LastResponse
from postseal.device.network.http import upkeep_pause_s
from postseal.device.system import call_within
from postseal.errors import Refused, Unavailable, Unreachable, require_type
from postseal.sensitive import hides_locals
from postseal.threads import run_in_thread

PAGE_ITEMS: Final = 1_000
LONG_POLL_S: Final = 30
ACK_INTERVAL_S: Final = 1
ACK_RETRY_S: Final = 5.0
THROTTLED_ACK_S: Final = 8.0  # How long an acknowledgement waits for a gateway's rate limit at first.
MAX_THROTTLED_ACK_S: Final = 128.0  # That wait doubles each time it is too short.
BUSY_INTERVAL_S: Final = 0.02  # Between reads at the head, which keeps a reader within its rate limit.
IDLE_INTERVAL_S: Final = 1.0  # Between empty reads. An overloaded service ends long polls immediately.
CLOSE_RETRY_S: Final = 2.0
CLOSE_TIMEOUT_S: Final = 10.0


class _Page(Struct):
    items: list[Event | Missing]
    next: int
    check: str
    head: int
    warning: str = ""


class _Subscription(Struct, rename="camel"):
    created_at_ms: int
    acknowledged_at_ms: int | None


class _Claim(Struct):
    reader: str
    position: int


def _warn_of_missing(item: Missing) -> None:
    log.warning("postseal: the feed has no data for %r. Pass on_missing to handle this.", item)


class _Reader:
    _reader_pid = 0  # The process that has opened the subscription.

    @hides_locals
    def __init__(
        self,
        url: str,
        credential: str,
        *,
        project: str,
        subscription: str | None = None,
        after: int | Literal["now"] = 0,
        check: str = "",
        device: str | None = None,
        kind: str | None = None,
        partition: tuple[int, int] = (1, 1),
        verify: bool = False,
        follow: bool = True,
        on_missing: Callable[[Missing], object] = _warn_of_missing,
        retry_for_s: float = math.inf,
        allow_http: bool = False,
    ) -> None:
        """Prepare to read a feed, without using the network. Raises ValueError for unusable arguments.

        Args:
            url: The service's URL.
            credential: A credential with the role consumer.
            project: The project to read.
            subscription: The name under which the service keeps the cursor. It is created if necessary.
            after: The last position that is already handled. An existing subscription continues at its own cursor.
            check: The `check` of the event at `after`, to detect a restore of the service's database.
            device: Read only this device's events. If the device does not exist yet, a warning is logged.
            kind: Read only events of this kind. If the kind does not exist yet, a warning is logged.
            partition: `(i, n)` reads the i-th of n groups of devices, counting from 1.
            verify: Verify each event's signature in this process too.
            follow: Wait for new events. Otherwise, iteration stops at the end of the feed.
            on_missing: Called in place of events that cannot be read. By default, a warning is logged.
            retry_for_s: Seconds for which a failing request is retried.
            allow_http: Allow an http:// URL beyond localhost.

        """
        require_type(str, "a string", project=project)
        require_type(str | None, "a string", subscription=subscription, check=check, device=device, kind=kind)
        if after != "now":
            require_type(Integral, 'a position or "now"', after=after)
        if not callable(on_missing):
            raise ValueError("on_missing must be a function.")  # noqa: TRY004 - like the other arguments
        match cast("object", partition):
            case (Integral(), Integral()):
                pass
            case _:
                raise ValueError("partition must be a pair of whole numbers, such as (1, 4).")
        require_names(subscription=subscription, device=device)
        if kind == "":
            raise ValueError("The kind is empty. Name a kind, or pass None to read all kinds.")
        if not 1 <= partition[0] <= partition[1]:
            raise ValueError("Partitions count from 1. Pass partition=(i, n) with 1 <= i <= n.")
        if subscription is not None and check:
            raise ValueError("A subscription keeps its own cursor. Pass either subscription, or after and check.")
        if inspect.iscoroutinefunction(on_missing):
            raise ValueError("The feed does not await on_missing. Pass a plain function.")
        self._new_transport = partial(Transport, url, credential, project, LastResponse(), allow_http=allow_http)
        self._transport = self._new_transport(retry_for_s=retry_for_s)
        self._verifier = Verifier(self._transport, project) if verify else None
        self._subscription_path = "" if subscription is None else f"/subscriptions/{subscription}"
        self._after: int | Literal["now"] = after
        self._filters = {"device": device, "kind": kind}
        self._partition, self._partitions = "{}/{}".format(*partition), partition[1]
        self._follow, self._on_missing = follow, on_missing
        self._reader: str | None = None
        self._is_open = self._is_entered = self._has_warned = self._has_late_ack = False
        self._is_at_head: bool = False  # The type checker cannot infer this, because each page depends on it.
        self._buffer = deque[Event | Missing]()
        self._next_read_s = self._next_ack_s = 0.0
        self._ack_wait_s = THROTTLED_ACK_S
        # A position passes these four stages in order.
        self._fetched = Cursor(0 if after == "now" else after, check)
        self._yielded_position = 0
        self._handled = Cursor(0, "")
        self._saved_position = 0

    def __del__(self) -> None:
        if self._reader_pid and self._has_unsaved_ack() and not self._transport.closed.is_set():
            log.warning("postseal: a feed was not closed, so the next reader repeats events. Use a `with` block.")

    def ack(self, event: Event | Missing) -> None:
        """Mark `event` and all earlier events as handled. Call this only after their effects are committed.

        Raises ValueError without a subscription, and in a forked child.
        This never blocks. The feed saves its cursor about once a second during iteration, and when it is closed.
        Iteration waits for each save, so a save that hangs delays events until it times out, after 30 s.
        A missing item needs no acknowledgement, so a call from `on_missing` does nothing.
        """
        if not self._subscription_path:
            raise ValueError("Only a subscription takes acknowledgements. Pass subscription, or store event.position.")
        require_type(Cursor, "an event of this feed", event=event)
        self._require_same_process("Call `ack` in that process.")
        if event.position > self._yielded_position:
            if isinstance(event, Missing):
                return
            raise ValueError("This feed has not yielded the event. Acknowledge it on the feed that it came from.")
        if event.position > self._handled.position:
            self._handled = event
            if self._transport.closed.is_set() and not (self._is_entered or self._has_late_ack):
                self._has_late_ack = True
                advice = "Call `ack` inside the feed's `with` block."
                log.warning("postseal: the feed is closed, so the next reader may repeat events. %s", advice)

    def _require_same_process(self, advice: str) -> None:
        if self._reader_pid and self._reader_pid != os.getpid():
            raise ValueError(f"The parent process has opened this subscription. {advice}")

    def _enter(self) -> None:
        if self._transport.closed.is_set():  # A retry loop would otherwise read nothing, forever.
            raise ValueError("The feed is closed. Create a new one for each `with` block.")
        self._is_entered = True

    def _open(self) -> None:
        if self._is_open:
            return
        call, path = self._transport.call, self._subscription_path
        if path:
            settings = {"from": self._after, "partitions": self._partitions, **self._filters}
            found = call("PUT", path, _Subscription, document=settings)
            # Retries of the claim send the same token, so a delayed attempt does not fence this reader.
            wanted = {"partition": self._partition, "reader": uuid4(), "createdAtMs": found.created_at_ms}
            claim = call("POST", f"{path}/claim", _Claim, document=wanted)
            if found.acknowledged_at_ms is None and self._after and claim.position:
                log.warning(
                    "postseal: the subscription has no acknowledgement yet, and skips the events up to position %d. "
                    "If a restore removed it, move it back with `postseal subscription seek`.",
                    claim.position,
                )
            self._reader, self._fetched, self._saved_position = claim.reader, Cursor(claim.position, ""), claim.position
            self._reader_pid = os.getpid()
        elif self._after == "now":
            head = call("GET", "/events", _Page, query={"limit": 1}).head
            last = call("GET", "/events", _Page, query={"after": head - 1, "limit": 1}) if head else None
            self._fetched = Cursor(head, last.check if last else "")
        self._is_open = True

    def _has_ended(self) -> bool:
        return self._transport.closed.is_set() or (self._is_at_head and not self._follow and not self._buffer)

    def _has_unsaved_ack(self) -> bool:
        return self._reader_pid == os.getpid() and self._handled.position > self._saved_position

    def _is_ack_due(self) -> bool:
        return self._has_unsaved_ack() and time.monotonic() >= self._next_ack_s

    def _take(self, limit: int) -> list[Event]:
        """Take buffered events up to the next missing item. An empty list means: call `_exchange` first."""
        require_type(Real, "a number", limit=limit)
        if limit < 1:
            raise ValueError("A batch cannot be empty. Pass a limit of at least 1.")
        self._require_same_process("Open the feed after the fork.")  # Both processes would handle each event.
        if self._buffer and self._is_ack_due():
            return []
        events: list[Event] = []
        while self._buffer and len(events) < limit:
            item = self._buffer[0]
            if isinstance(item, Event):
                events.append(item)
                self._yielded_position = item.position
            elif events:
                break
            else:
                self._on_missing(item)  # If this raises, the item stays in the buffer.
            self._buffer.popleft()
        if self._is_open and not self._buffer and self._handled.position >= self._yielded_position:
            self._handled = self._fetched  # Positions that the filters left out must not count as lag.
        return events

    def _exchange(self) -> None:
        try:
            self._open()
            if self._is_ack_due():
                self._try_to_save_cursor()
            elif not self._buffer:
                self._fetch_page()
        except Unavailable:
            if not self._transport.closed.is_set():
                raise

    def _fetch_page(self) -> None:
        self._transport.closed.wait(self._next_read_s - time.monotonic())
        started_s = time.monotonic()
        expects_ack = self._reader is not None and self._fetched.position > self._saved_position
        is_filtered = self._filters["kind"] or self._filters["device"] or self._partitions > 1
        may_skip = is_filtered and not self._is_at_head  # A long poll would delay the new cursor, and any warning.
        wait_s = 0 if not self._follow else ACK_INTERVAL_S if expects_ack or may_skip else LONG_POLL_S
        after = self._fetched.position
        query = {
            "after": after,
            "check": self._fetched.check or None,
            "partition": self._partition,
            "envelope": "true" if self._verifier else None,
            **({"reader": self._reader} if self._reader else self._filters),
        }
        page = self._transport.call(
            "GET",
            f"{self._subscription_path}/events",
            _Page,
            query=query,
            limit=PAGE_ITEMS,
            wait_s=wait_s,
            is_earlier_page=lambda page: (page.items[0].position - 1 if page.items else page.next) < after,
        )
        if page.warning and not self._has_warned:
            self._has_warned = True
            log.warning("postseal: %s", page.warning)
        try:
            for item in page.items:
                self._buffer.append(self._verifier.verify(item) if self._verifier and isinstance(item, Event) else item)
                self._fetched = item
        except Refused:
            if self._buffer:
                return  # The valid events come first. The next page starts with the invalid one.
            raise
        self._fetched, self._is_at_head = Cursor(page.next, page.check), page.next == page.head
        if self._is_at_head:
            self._next_read_s = started_s + (BUSY_INTERVAL_S if page.items else IDLE_INTERVAL_S)

    def _try_to_save_cursor(self) -> None:
        """Save the cursor, and only log an outage. An unsaved cursor just makes more events repeat after a crash."""
        started_s = time.monotonic()
        try:
            self._save_cursor(self._transport, retries=False)
        except Unavailable as error:
            self._next_ack_s = time.monotonic() + max(ACK_RETRY_S, upkeep_pause_s(started_s), error.retry_after_s)
            if not self._transport.closed.is_set():
                log.warning("postseal: the cursor is not saved yet, and reading continues: %s", error)

    def _save_cursor(self, transport: Transport, *, retries: bool = True) -> None:
        """Wait for a gateway's rate limit even without `retries`. Otherwise the reads would take every permit."""
        cursor, started_s = self._handled, time.monotonic()
        ack = {"position": cursor.position, "check": cursor.check, "partition": self._partition, "reader": self._reader}
        was_throttled = False
        while True:
            try:
                transport.call("POST", f"{self._subscription_path}/ack", Struct, document=ack, retries=retries)
                break
            except Unavailable as error:
                if not (error.is_excess and self._transport.is_rate_limited):
                    raise
                if time.monotonic() >= started_s + self._ack_wait_s:
                    self._ack_wait_s = min(2 * self._ack_wait_s, MAX_THROTTLED_ACK_S)
                    raise
                transport.closed.wait(max(ACK_INTERVAL_S, error.retry_after_s))
            was_throttled = True
        self._ack_wait_s = min(max(THROTTLED_ACK_S, 2 * (time.monotonic() - started_s)), MAX_THROTTLED_ACK_S)
        pause_s = self._ack_wait_s if was_throttled else ACK_INTERVAL_S  # Leave most of the time for events.
        self._saved_position, self._next_ack_s = cursor.position, time.monotonic() + pause_s

    def _close(self) -> None:
        self._transport.close()
        if self._has_unsaved_ack():
            with closing(self._new_transport(retry_for_s=CLOSE_RETRY_S)) as transport:
                try:
                    call_within(CLOSE_TIMEOUT_S, partial(self._save_cursor, transport))
                except (Refused, Unavailable, Unreachable) as error:
                    log.warning("postseal: the cursor was not saved, so the next reader may repeat events: %s", error)


class Feed(_Reader):
    """An iterator over a project's events, for one thread. It reconnects without skipping or repeating an event.

    Entering and iterating raise Unavailable after `retry_for_s`, and Refused if a retry cannot help: `reader_fenced`
    if another reader has taken over the subscription, `position_lost` after a restore or a failover, and
    `signature_invalid`.

    Example:
        with Feed(url, credential, project="apollo", subscription="billing") as feed:
            for event in feed:
                handle(event.device, event.kind, event.data)
                feed.ack(event)

    """

    _exchanging_thread: int | None = None

    def __enter__(self) -> Self:
        self._enter()
        try:
            self._open()
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *error: object) -> None:
        self._is_entered = False
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        if batch := self._next_batch(1):
            return batch[0]
        raise StopIteration

    def batches(self, limit: int = PAGE_ITEMS) -> Iterator[list[Event]]:
        """Yield lists of 1 to `limit` events, without waiting for a list to fill."""
        while batch := self._next_batch(limit):
            yield batch

    def close(self) -> None:
        """Save the cursor within 10 s, or log why that failed, and end the iteration. Another thread may call this."""
        self._close()

    def _next_batch(self, limit: int) -> list[Event]:
        while not self._transport.closed.is_set():
            if self._exchanging_thread not in (None, threading.get_ident()):
                raise ValueError("Another thread is reading this feed. Read it in one thread, and pass the events on.")
            if (batch := self._take(limit)) or self._has_ended():
                if not (batch or self._is_entered):  # No `with` block will save the cursor.
                    self.close()
                return batch
            try:
                self._exchanging_thread = threading.get_ident()
                self._exchange()
            finally:
                self._exchanging_thread = None
        return []


class AsyncFeed(_Reader):
    """`Feed` for one asyncio task, with `async with` and `async for`. Cancelling a wait loses no event."""

    _exchanging: asyncio.Future[None] | None = None

    async def __aenter__(self) -> Self:
        self._enter()
        try:
            await run_in_thread(self._open)
        except BaseException:
            await self.aclose()
            raise
        return self

    async def __aexit__(self, *error: object) -> None:
        self._is_entered = False
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        if batch := await self._next_batch(1):
            return batch[0]
        raise StopAsyncIteration

    async def batches(self, limit: int = PAGE_ITEMS) -> AsyncIterator[list[Event]]:
        """Yield lists of 1 to `limit` events, without waiting for a list to fill.

        Cancelling a wait ends this generator. Call `batches` again to continue.
        """
        while batch := await self._next_batch(limit):
            yield batch

    async def aclose(self) -> None:
        """Save the cursor, or log why that failed, and end the iteration. Another task may call this."""
        try:
            await run_in_thread(self._close, daemon=False)  # A shutdown can cancel this wait. The exit must still wait.
        except Unavailable:  # No thread can start.
            self._close()

    async def _next_batch(self, limit: int) -> list[Event]:
        while not self._transport.closed.is_set():
            if self._exchanging is None:
                if (batch := self._take(limit)) or self._has_ended():
                    if not (batch or self._is_entered):  # No `async with` block will save the cursor.
                        await self.aclose()
                    return batch
                self._exchanging = run_in_thread(self._exchange)
                # A cancelled caller may never read the result. asyncio would then log an error's traceback.
                self._exchanging.add_done_callback(lambda done: done.cancelled() or done.exception())
            exchange = self._exchanging
            if not exchange.done():
                if exchange.get_loop() is not asyncio.get_running_loop():
                    raise ValueError("A read of this feed began in another event loop. Create a feed for each loop.")
                await asyncio.wait([exchange])  # After a cancellation, the next call waits for the same exchange.
            if self._exchanging is not exchange:
                raise ValueError("Another task is reading this feed. Read it in one task, and pass the events on.")
            self._exchanging = None
            exchange.result()
        return []
