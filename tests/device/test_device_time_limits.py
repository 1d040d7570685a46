"""A device whose processes are killed after a time limit still gets past events that hang."""

import itertools
import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from plane import WINDOW, Plane, beat, set_url

from postseal.device import Device, Event, Unreachable
from postseal.device.identity import StoredSession
from postseal.device.network import connection, http
from postseal.device.network.responses import foreign_response
from postseal.device.sending import batches, sender, sync
from postseal.device.sending.events import PendingEvent
from postseal.wire.envelope import unwrap

LARGE = Event("acme.note", {"text": "x" * 20_000})
"""An attempt with extra time takes 76 s."""
INTERVAL_MS = int(sender.LOSS_INTERVAL_S + 60) * 1_000
"""The interval between two losses, plus a margin because the service's time is rounded."""


class Killed(BaseException):
    """The time limit has ended the process."""


@dataclass
class Cron:
    """Runs syncs on a simulated clock. `duration_s` returns how long the network takes for a batch."""

    home: Path
    duration_s: Callable[[Sequence[PendingEvent]], float] = lambda _events: 0.0
    now_s: float = 0.0
    ends_s: float = 0.0
    time_ns = staticmethod(time.time_ns)

    def monotonic(self) -> float:
        """Return the simulated time."""
        return self.now_s

    def post(self, client: http.HttpClient, events: Sequence[PendingEvent], upload_s: float) -> object:
        """Post a batch, unless its timeout or the time limit comes first."""
        duration_s, timeout_s = self.duration_s(events), http.RESPONSE_TIMEOUT_S + upload_s
        self.now_s += min(duration_s, timeout_s)
        if self.now_s >= self.ends_s:
            raise Killed
        if duration_s > timeout_s:
            raise connection.network_error("service", TimeoutError(), is_connected=True)
        return batches.post_batch(client, events, upload_s)

    def run(self, limit_s: float, times: int = 1) -> None:
        """Sync, each time with a new device."""
        for _ in range(times):
            self.ends_s = self.now_s + limit_s
            with Device(self.home) as device, suppress(Killed, Unreachable):
                device.sync(retry_for_s=0)


@pytest.fixture
def cron(home: Path, monkeypatch: pytest.MonkeyPatch) -> Cron:
    cron = Cron(home)
    for module in (sync, sender, batches):
        monkeypatch.setattr(module, "time", cron)
    monkeypatch.setattr(batches, "FAST_BATCH_S", 5.0)
    monkeypatch.setattr(sender, "MAX_CONTROLS", 2)
    monkeypatch.setattr(sender, "post_batch", cron.post)
    return cron


def beats(count: int) -> list[Event]:
    return [Event("heartbeat", beat(number)) for number in range(1, count + 1)]


def large_takes(duration_s: float) -> Callable[[Sequence[PendingEvent]], float]:
    return lambda events: duration_s if any(len(event.envelope) > 20_000 for event in events) else 0.0


def reasons(device: Device) -> list[str | None]:
    return [entry.reason for entry in device.outbox.entries("rejected")]


@pytest.mark.parametrize(
    ("later", "has_room"),
    [(WINDOW + 6, True), (WINDOW + 6, False), (2, True)],
    ids=["full window", "small disk", "few events"],
)
@pytest.mark.usefixtures("small_window")
def test_the_losses_of_several_processes_reject_an_event_after_an_hour(
    plane: Plane, device: Device, cron: Cron, *, later: int, has_room: bool
):
    """Regression: each process counted from zero, and had time for one loss."""
    device.send_all([LARGE, *beats(later)])
    cron.duration_s = large_takes(math.inf)
    cron.run(120, sender.MIN_LOSSES + 1)
    assert reasons(device) == []
    if not has_room:
        device.outbox.drop_acknowledged()
    for _ in range(sender.MIN_LOSSES):
        assert reasons(device) == []
        device._store.write("UPDATE events SET ended_ms = ended_ms - ?", INTERVAL_MS)
        cron.run(120)
    assert (reasons(device), plane.cursor("sensor")) == (["body_too_large"], (later + 1, later + 1))
    device.outbox.retry(1)
    device.send_all(beats(1))
    cron.run(120)
    assert reasons(device) == []  # The count starts again.


@pytest.mark.parametrize("clock_s", [20, 2**32], ids=["behind", "ahead"])
def test_losses_add_up_although_each_restart_resets_the_clock(
    device: Device, cron: Cron, monkeypatch: pytest.MonkeyPatch, clock_s: int
):
    def on_contact(session: StoredSession, now_ms: int, **options: Any) -> None:
        store_contact(session, now_ms + passed_ms, **options)

    store_contact, passed_ms = StoredSession.on_contact, 0
    device.send_all([LARGE, *beats(2)])
    cron.duration_s = large_takes(math.inf)
    monkeypatch.setattr(StoredSession, "on_contact", on_contact)
    monkeypatch.setattr(sender, "MIN_LOSSES", 2)
    for module in ("sending.sender", "identity"):
        monkeypatch.setattr(f"postseal.device.{module}.time", cron)
    monkeypatch.setattr(cron, "time_ns", lambda: clock_s * 10**9)
    for _ in range(5):
        cron.run(120)
        passed_ms += INTERVAL_MS
    assert reasons(device) == ["body_too_large"]


@pytest.mark.parametrize("size", [1, 20_000, 200_000])
def test_a_backlog_passes_several_events_that_hang(plane: Plane, device: Device, cron: Cron, size: int):
    """Regression: each process spent its time on the same first events."""
    device.send_all([*[Event("acme.note", {"text": "x" * size})] * 3, *beats(100)])
    cron.duration_s = lambda events: math.inf if any(b"acme.note" in unwrap(e.envelope).payload for e in events) else 0
    cron.run(120, 4)
    assert len(plane.retained("sensor")) == 100


def test_the_next_process_gives_a_large_event_more_time_at_once(device: Device, cron: Cron):
    """Regression: each process first waited for the short timeout, which left too little time."""
    device.send_all([LARGE])
    cron.duration_s = large_takes(45)
    cron.run(60, 2)
    assert reasons(device) == ["kind_unknown"]


def test_a_blocked_event_below_the_replay_floor_is_rejected(
    plane: Plane, device: Device, cron: Cron, monkeypatch: pytest.MonkeyPatch
):
    """Regression: the raised floor made the event seem stored, so every later sync failed."""
    device.send_all([LARGE, *beats(2)])
    cron.duration_s = large_takes(math.inf)
    cron.run(120, 3)
    plane.raise_floor("sensor", 1)
    monkeypatch.setattr(sender, "LOSS_INTERVAL_S", 0.0)
    cron.run(120, sender.MIN_LOSSES + 1)
    assert (reasons(device), device.outbox.streams()[0].pending) == (["body_too_large"], 0)
    assert "may have arrived" in str([entry.detail for entry in device.outbox.entries("rejected")])


@pytest.mark.parametrize("fault", ["kills", "outage", "outage from the event on"])
def test_kills_and_outages_reject_nothing(device: Device, cron: Cron, monkeypatch: pytest.MonkeyPatch, fault: str):
    def start_outage(events: Sequence[PendingEvent]) -> float:
        if duration_s := large_takes(math.inf)(events):
            cron.duration_s = lambda _events: math.inf
        return duration_s

    monkeypatch.setattr(sender, "LOSS_INTERVAL_S", 0.0)
    monkeypatch.setattr(sender, "MIN_LOSSES", 2)
    device.send_all([LARGE, *beats(2)])
    for _ in range(2 * sender.MIN_LOSSES):
        cron.duration_s = large_takes(70)
        cron.run(60)
        if fault != "kills":
            cron.duration_s = (lambda _events: math.inf) if fault == "outage" else start_outage
            cron.run(120)
    assert reasons(device) == []
    cron.duration_s = large_takes(70)
    cron.run(120)
    assert reasons(device) == ["kind_unknown"]


def test_offline_runs_do_not_keep_a_stuck_event_forever(plane: Plane, device: Device, cron: Cron):
    device.send_all([LARGE, *beats(2)])
    cron.duration_s = large_takes(math.inf)
    for url in [plane.url, "http://127.0.0.1:1"] * (sender.MIN_LOSSES + 2):
        set_url(device, url)
        cron.run(120)
        device._store.write("UPDATE events SET ended_ms = ended_ms - 3600000")
    assert reasons(device) == ["body_too_large"]


def test_an_outage_does_not_change_the_order_of_events(device: Device, cron: Cron):
    """Regression: each lost probe counted as stuck and went last, so readers waited for the whole backlog."""
    device.send_all(beats(300))
    cron.duration_s, sent = lambda _events: math.inf, list[int]()
    cron.run(120, 5)
    cron.duration_s = lambda events: sent.extend(event.sequence for event in events) or 0.0
    cron.run(120)
    assert sent == list(range(1, 301))


def test_the_error_names_the_size_and_the_time_that_an_event_needs(device: Device, cron: Cron):
    device.send_all([LARGE, *beats(1)])
    cron.duration_s, cron.ends_s = large_takes(math.inf), math.inf
    with pytest.raises(Unreachable, match=r"sequence 1 of apollo.* 27 kB.* 3 minutes"):
        device.sync(retry_for_s=0)


def limit_bodies(cron: Cron, max_bytes: int, status: int | None) -> None:
    """Simulate a gateway that responds to a larger body with `status`, or else drops the request."""

    def duration_s(events: Sequence[PendingEvent]) -> float:
        if sum(len(event.envelope) for event in events) <= max_bytes:
            return 0.0
        if status:
            raise foreign_response(status)
        return math.inf

    cron.duration_s, cron.ends_s = duration_s, math.inf


@pytest.mark.parametrize(("status", "large", "small"), [(403, 1, 0), (None, 1, 2), (None, 4, 0), (403, 4, 2)])
def test_every_process_names_the_size_if_only_smaller_requests_arrive(
    device: Device, cron: Cron, status: int | None, large: int, small: int
):
    """Regression: below 16 KiB, the advice named only a login page or the network."""
    device.send_all([*[Event("acme.note", {"text": "x" * 9_000})] * large, *beats(small)])
    limit_bodies(cron, 8_192, status)
    for _ in range(4):
        with Device(cron.home) as process, pytest.raises(Unreachable, match=r"has 13 kB, .* requests of this size\.$"):
            process.sync(retry_for_s=0)
        assert "13 kB" in str(device.status().conditions)


@pytest.mark.parametrize(
    ("size", "has_arrived", "status"),
    [(1, False, 403), (9_000, True, 403), (9_000, False, 413)],
    ids=["small event", "this size has just arrived", "the size is the known cause"],
)
def test_the_size_is_not_always_a_possible_cause(device: Device, cron: Cron, size: int, has_arrived: bool, status: int):
    event, cron.ends_s = Event("acme.note", {"text": "x" * size}), math.inf
    if has_arrived:
        device.send_all([event])
        device.sync(retry_for_s=0)
    device.send_all([event])
    limit_bodies(cron, 0, status)
    with pytest.raises(Unreachable) as caught:
        device.sync(retry_for_s=0)
    assert "kB" not in str(caught.value)


def test_a_running_process_names_the_size_after_a_limit_is_introduced(device: Device, cron: Cron):
    event, cron.ends_s = Event("acme.note", {"text": "x" * 9_000}), math.inf
    device.send_all([event])
    device.sync(retry_for_s=0)
    device.send_all([event, *beats(1)])
    limit_bodies(cron, 8_192, 403)
    with pytest.raises(Unreachable):
        device.sync(retry_for_s=0)
    cron.now_s += batches.MAX_EVENT_PAUSE_S
    with pytest.raises(Unreachable, match="13 kB"):
        device.sync(retry_for_s=0)


def test_timeouts_that_do_not_depend_on_the_size_leave_batches_large(device: Device, cron: Cron):
    """Regression: each timeout left single events, and the next one came before the batches had grown."""
    device.send_all(beats(100))
    durations_s = itertools.cycle([math.inf, math.inf, math.inf, 0.0, 0.0])
    cron.duration_s, cron.ends_s = lambda _events: next(durations_s), math.inf
    for _ in range(6):
        with suppress(Unreachable):
            device.sync(retry_for_s=0)
    assert device.outbox.streams()[0].pending == 0


@pytest.mark.parametrize(("count", "status"), [(1, 413), (2, 413), (1, 403)])
def test_a_last_result_that_a_proxy_refuses_arrives_without_its_value(
    plane: Plane, device: Device, cron: Cron, monkeypatch: pytest.MonkeyPatch, *, count: int, status: int
):
    """Regression: the command's sender waited until the device sent another event."""
    monkeypatch.setattr(sender, "MIN_LOSSES", 2)
    limit_bodies(cron, 4_000, status)
    plane.deliver("sensor", count)
    assert device.receive(lambda _: {"text": "x" * 5_000}).handled == count
    cron.run(120, 3)
    assert plane.cursor("sensor") == (0, count + 1)  # A short fault costs no value.
    for _ in range(3):
        device._store.write("UPDATE events SET ended_ms = ended_ms - ?", INTERVAL_MS)
        cron.run(120, count)
    codes = [each["data"].get("code") for each in plane.retained("sensor").values()]
    assert codes == [None] * (count + 1) + ["value_invalid"] * count
