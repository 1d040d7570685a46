"""A sync waits for another sync as long as that one sends the same events."""

import time
from collections.abc import Callable
from types import SimpleNamespace

import pytest
from plane import Plane, pending, send

from postseal.device import Device, SyncReport, sync
from postseal.device import home as home_module
from postseal.device.home import FileLock
from postseal.errors import Busy

STEP_S = 20.0

Follow = Callable[[Callable[[], object]], list[None]]


@pytest.fixture
def other_sync(monkeypatch: pytest.MonkeyPatch) -> Follow:
    """Keep the `syncing` lock busy. Each attempt to take it lasts STEP_S, runs the step, and extends the list."""
    attempts, try_lock = list[None](), FileLock._try_lock
    clock = SimpleNamespace(time=time.time, time_ns=time.time_ns, monotonic=lambda: len(attempts) * STEP_S)

    def start(step: Callable[[], object]) -> list[None]:
        def refuse(lock: FileLock, descriptor: int) -> bool:
            if lock._file.name != "syncing":
                return try_lock(lock, descriptor)
            attempts.append(None)
            assert len(attempts) < 50, "the sync waits forever"
            step()
            return False

        monkeypatch.setattr(FileLock, "_try_lock", refuse)
        monkeypatch.setattr(home_module, "LOCK_POLL_S", 0)
        for module in (home_module, sync):
            monkeypatch.setattr(module, "time", clock)
        return attempts

    return start


def acknowledge(device: Device, *, is_last: bool = False) -> None:
    """Mark the first or the last pending event as sent."""
    number = (max if is_last else min)(entry.number for entry in device.outbox.entries("pending"))
    device._store.write("UPDATE events SET state = 'acknowledged' WHERE id = ?", number)


def test_a_sync_follows_another_until_its_own_events_are_sent(
    device: Device, other_sync: Follow, caplog: pytest.LogCaptureFixture
):
    """Regression: it gave up after 30 s. A busy application may never release the lock."""
    send(device, *range(1, 9))
    other_sync(lambda: (acknowledge(device), send(device, 100)))
    report = device.sync()
    assert set(pending(device)) == {100}
    assert (report, caplog.messages) == (SyncReport(pending=8), [])


@pytest.mark.parametrize(("retry_for_s", "limit_s"), [(0, 30), (30, 30), (190, 190)])
def test_a_sync_gives_up_if_another_sends_only_later_events(
    device: Device, other_sync: Follow, retry_for_s: float, limit_s: float
):
    send(device, 1)
    attempts = other_sync(lambda: (send(device, 100), acknowledge(device, is_last=True)))
    with pytest.raises(Busy):
        device.sync(retry_for_s=retry_for_s)
    assert limit_s < len(attempts) * STEP_S <= limit_s + 2 * STEP_S


def test_receive_does_not_wait_for_the_backlog_of_another_sync(plane: Plane, device: Device, other_sync: Follow):
    send(device, *range(1, 9))
    plane.deliver("sensor")
    attempts = other_sync(lambda: acknowledge(device))
    assert (device.receive(print).handled, len(attempts)) == (1, 2)
