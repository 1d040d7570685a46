"""A sync waits for another sync as long as that one sends the same events."""

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from plane import Plane, pending, send

from postseal.device import Device
from postseal.device.sending import sync
from postseal.device.storage import files, locks
from postseal.device.storage import home as home_module
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.errors import Busy

STEP_S = 20.0

Follow = Callable[[Callable[[], object], int], list[None]]


@pytest.fixture
def other_sync(monkeypatch: pytest.MonkeyPatch) -> Follow:
    """Keep the `syncing` lock busy. Each attempt to take it lasts STEP_S, runs the step, and extends the list."""
    attempts, try_lock, is_locked = list[None](), FileLock._try_lock, Home.is_locked
    clock = SimpleNamespace(time=time.time, time_ns=time.time_ns, monotonic=lambda: len(attempts) * STEP_S)

    def start(step: Callable[[], object], refusals: int) -> list[None]:
        def refuse(lock: FileLock, descriptor: int, is_probe: bool) -> bool:
            if lock._file.name != "syncing" or len(attempts) == refusals:
                return try_lock(lock, descriptor, is_probe)
            attempts.append(None)
            step()
            return False

        monkeypatch.setattr(FileLock, "_try_lock", refuse)
        # The status report only looks at the lock, which is not an attempt.
        monkeypatch.setattr(Home, "is_locked", lambda home, name: name == "syncing" or is_locked(home, name))
        monkeypatch.setattr(home_module, "LOCK_POLL_S", 0)
        for module in (home_module, files, locks, sync):
            monkeypatch.setattr(module, "time", clock)
        return attempts

    return start


def acknowledge(device: Device, *, is_last: bool = False) -> None:
    """Mark the first or the last pending event as sent."""
    number = (max if is_last else min)(entry.number for entry in device.outbox.entries("pending"))
    device._store.write("UPDATE events SET state = 'acknowledged' WHERE id = ?", number)


def test_a_sync_waits_for_another_that_sends_the_same_events(plane: Plane, device: Device, other_sync: Follow):
    """Regression: it gave up after 30 s. It must still take the lock, because only then does it notice a restore."""
    send(device, *range(1, 9))
    attempts = other_sync(lambda: acknowledge(device), 6)
    device.sync()
    assert (len(attempts), pending(device), plane.cursor("sensor")) == (6, [], (8, 8))


def test_a_sync_gives_up_if_another_sends_only_later_events(device: Device, other_sync: Follow):
    send(device, 1)
    attempts = other_sync(lambda: (send(device, 100), acknowledge(device, is_last=True)), 50)
    with pytest.raises(Busy):
        device.sync()
    assert len(attempts) == 2


@pytest.mark.parametrize("count", [0, 3], ids=["sent before its start", "sent while it waits"])
def test_a_sync_succeeds_without_the_lock_once_others_have_sent_its_events(
    device: Device, other_sync: Follow, count: int
):
    """Regression: a parallel sync that did not get the lock within 30 s failed with nothing pending."""
    send(device, *range(1, count + 1))

    def step() -> None:
        send(device, 100)
        if pending(device)[0] != 100:
            acknowledge(device)

    attempts = other_sync(step, 50)
    report = device.sync(retry_for_s=30)
    assert (len(attempts), report.acknowledged, report.pending) == (max(count, 1) + 1, 0, len(attempts))


def test_a_sync_without_the_lock_reports_blocked_projects_and_keeps_the_conditions(device: Device, other_sync: Follow):
    device.outbox.block("apollo", "sequence_conflict")
    device._home.conditions.report("sending", "unreachable", "the other sync fails")
    other_sync(bool, 50)
    assert device.sync().blocked == {"apollo": "sequence_conflict"}
    assert device._home.conditions.get("sending")


def test_a_sync_takes_a_lock_that_becomes_free_soon_after_its_events_are_sent(device: Device, other_sync: Follow):
    """Only the holder of the lock compares the streams, and so notices a restore of the service."""
    send(device, 1)
    other_sync(lambda: acknowledge(device), 1)
    device.sync(retry_for_s=0)
    assert device._workers.syncer._senders["apollo"].is_reconciled


@pytest.mark.parametrize(("retry_for_s", "expected"), [(0, 2), (10, 2), (110, 6)])
def test_a_sync_waits_for_the_lock_for_its_retry_time(
    device: Device, other_sync: Follow, retry_for_s: int, expected: int
):
    send(device, 1)
    attempts = other_sync(bool, 50)
    with pytest.raises(Busy):
        device.sync(retry_for_s=retry_for_s)
    assert len(attempts) == expected


def test_receive_does_not_wait_for_the_backlog_of_another_sync(plane: Plane, device: Device, other_sync: Follow):
    send(device, *range(1, 9))
    plane.deliver("sensor")
    attempts = other_sync(lambda: acknowledge(device), 50)
    assert device.receive(print).handled == 1
    assert len(attempts) <= 4


def test_receive_returns_once_another_sync_has_sent_its_result(
    plane: Plane, device: Device, other_sync: Follow, caplog: pytest.LogCaptureFixture
):
    """Regression: it waited 30 s for the lock, while the other sync was stuck on another project."""
    plane.deliver("sensor")
    other_sync(lambda: device._store.write("UPDATE events SET state = 'acknowledged'"), 50)
    assert (device.receive(print).handled, caplog.messages) == (1, [])


def test_a_busy_application_gives_way_to_a_waiting_sync(home: Path, device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the application took the lock again at once, so the sync failed after 30 s."""
    monkeypatch.setattr(sync, "MIN_LOCK_WAIT_S", 0)
    monkeypatch.setattr(home_module, "GIVE_WAY_S", 600)
    send(device, 1)
    application, stop = Home(home), Mock()
    with application.lock("syncing"):
        application.give_way(stop)
        assert not stop.wait.called
        with pytest.raises(Busy):
            device.sync(retry_for_s=0)
    application.give_way(stop)
    assert stop.wait.called
