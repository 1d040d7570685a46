"""The device inside applications: daemons, gevent, asyncio, log and signal handlers, and common mistakes."""

import asyncio
import logging
import threading
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import anyio
import pytest
from plane import NewThreads, Opened, Plane, run_program, send

from postseal.device import Device, DeviceError, Event, EventInvalid, HomeUnusable, Reject, background, logs
from until import WAIT_LIMIT_S, until

CLOSES_ALL_DESCRIPTORS = """
gc.unfreeze()  # The exit must finalise the modules, as it does in an application.
device = Device(home)
send(device, 1)
os.closerange(3, 256)
for _ in range(10):
    os.open(f"{home}.log", os.O_RDWR)
for call in (lambda: send(device, 2), lambda: Device(home)):
    try:
        call()
    except HomeUnusable as error:
        print(error)
"""


@pytest.mark.parametrize("end", ["", "device.close()"])
def test_a_daemon_that_closes_all_descriptors_loses_no_event(plane: Plane, home: Path, opened: Opened, end: str):
    """Regression: `send` succeeded, but SQLite wrote the events into the application's next file."""
    Path(f"{home}.log").write_bytes(content := b"line\n" * 200_000)  # A checkpoint could read it as the WAL.
    assert run_program(home, CLOSES_ALL_DESCRIPTORS + end).count("has closed the file descriptors") == 2
    assert Path(f"{home}.log").read_bytes() == content
    opened(home).sync()
    assert plane.numbers("sensor") == [1]


def test_an_application_can_redirect_its_closed_standard_streams(home: Path, opened: Opened):
    code = """
os.closerange(0, 2)
device = Device(home)
for number in (0, 1):
    os.dup2(2, number)
send(device, 1)
"""
    run_program(home, code)
    assert len(opened(home).outbox.entries("pending")) == 1


def test_greenlets_share_a_device_from_before_the_patch(plane: Plane, home: Path):
    """Gunicorn patches its workers after it has preloaded the application."""
    code = """
import gevent, gevent.monkey
device = Device(home)
gevent.monkey.patch_all()
with device._store._file_lock.hold(1, 1):
    greenlets = [gevent.spawn(send, device, number) for number in (1, 2)]
    gevent.sleep(0)
gevent.joinall(greenlets, raise_error=True)
device.sync()
"""
    run_program(home, code)
    assert sorted(plane.numbers("sensor")) == [1, 2]


def test_a_tls_context_from_before_the_patch_is_replaced(home: Path):
    code = """
import gevent.monkey
from postseal.device.network.connection import TlsCache
(cache := TlsCache()).get()
gevent.monkey.patch_all()
print(type(cache.get()).__module__)
"""
    assert run_program(home, code) == "gevent.ssl\n"


def test_patched_sockets_work_in_real_threads_and_leave_no_descriptor(plane: Plane, home: Path):
    """Importing grequests patches Python in this way."""
    code = """
import gevent.monkey, threading
gevent.monkey.patch_all(thread=False, select=False)
device = Device(home)
for number in range(4):
    send(device, number)
    device.sync()
    for thread in threading.enumerate():
        if isinstance(thread, threading.Timer):
            thread.join()
    print(len(os.listdir("/proc/self/fd")))
"""
    _, second, _, last = map(int, run_program(home, code).split())
    assert last <= second
    assert plane.numbers("sensor") == [0, 1, 2, 3]


@pytest.mark.parametrize("wants_record", [True, False])
def test_a_log_handler_can_wait_for_a_thread_that_logs(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    caplog: pytest.LogCaptureFixture,
    wants_record: bool,
):
    """Regression: `logging.shutdown` locks a handler while it closes, so ending its `connected()` block hung."""
    monkeypatch.setattr(logs, "STUCK_HANDLER_S", 0.01)
    monkeypatch.setattr(logging.getLogger("postseal"), "handlers", [handler := logging.StreamHandler()])
    handler.addFilter(lambda _: wants_record)
    assert handler.lock
    with handler.lock:
        (thread := threading.Thread(target=logs.log.warning, args=["offline"])).start()
        thread.join(WAIT_LIMIT_S)
        assert ("offline" in capsys.readouterr().err.splitlines(), caplog.messages) == (wants_record, ["offline"])


def test_ctrl_c_at_the_start_of_a_block_ends_its_threads(
    device: Device, monkeypatch: pytest.MonkeyPatch, new_threads: NewThreads
):
    start = background.Background.start

    def start_and_interrupt(*arguments: Any) -> None:
        start(*arguments)
        raise KeyboardInterrupt

    monkeypatch.setattr(background.Background, "start", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt), device.connected(print):
        pass
    until(lambda: "postseal" not in [thread.name for thread in new_threads()])


def test_closing_in_a_signal_handler_lets_the_running_send_finish(
    device: Device, home: Path, opened: Opened, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(device, "_require_same_tenant", device.close)  # `send` calls this in its transaction.
    send(device, 1)
    assert device._store._connection is None
    with pytest.raises(HomeUnusable, match="was closed"):
        send(device, 2)
    assert len(opened(home).outbox.entries("pending")) == 1


def test_a_loop_can_reuse_one_dict_for_a_batch(device: Device):
    """Regression: all events were stored with the data of the last one."""
    data, events = {"rows": [row := {"number": 0}]}, list[Event]()
    for number in range(3):
        row["number"] = number
        events.append(Event("acme.rows", data))
    device.send_all(events)
    assert [entry.data["rows"][0]["number"] for entry in device.outbox.entries("pending")] == [0, 1, 2]


def test_data_that_contains_itself_is_invalid(device: Device):
    data = dict[str, object]()
    data["own"] = data
    with pytest.raises(EventInvalid):
        device.send("acme.rows", data)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_an_async_block_waits_for_a_handler_that_needs_the_event_loop(plane: Plane, device: Device, is_cancelled: bool):
    async def run() -> None:
        loop, started, leaving = asyncio.get_running_loop(), asyncio.Event(), asyncio.Event()

        async def work() -> None:
            started.set()
            await leaving.wait()

        def handle(_command: object) -> None:
            asyncio.run_coroutine_threadsafe(work(), loop).result(WAIT_LIMIT_S)
            handled.set()

        with pytest.raises(asyncio.CancelledError) if is_cancelled else nullcontext():
            async with device.connected(handle):
                await started.wait()
                loop.call_soon(leaving.set)
                if is_cancelled:
                    asyncio.current_task().cancel()
        assert handled.is_set()

    handled = threading.Event()
    plane.deliver("sensor")
    asyncio.run(run())


def test_an_async_block_waits_for_its_handler_in_a_cancelled_anyio_scope(plane: Plane, device: Device):
    """Regression: anyio cancels at every await, so one SIGTERM looked like several, and the handler was abandoned."""

    async def run() -> None:
        loop, started = asyncio.get_running_loop(), asyncio.Event()

        async def work() -> None:
            started.set()
            for _ in range(100):
                await asyncio.sleep(0)
            handled.set()

        with anyio.CancelScope() as scope:
            async with device.connected(lambda _: asyncio.run_coroutine_threadsafe(work(), loop).result(WAIT_LIMIT_S)):
                await started.wait()
                scope.cancel()
        assert handled.is_set()

    handled = threading.Event()
    plane.deliver("sensor")
    asyncio.run(run())


def test_an_async_handler_is_refused_before_it_costs_an_attempt(device: Device):
    async def handle(_command: object) -> None: ...

    for call in (device.connected, device.receive):
        for handlers in (handle, {"a.plain": print, "a.async": handle}):
            with pytest.raises(ValueError, match="run_coroutine_threadsafe"):
                call(handlers)


def test_a_closed_device_does_not_pretend_to_be_connected(device: Device, caplog: pytest.LogCaptureFixture):
    with device.connected():
        device.close()
    assert "End that block first" in caplog.text
    with pytest.raises(HomeUnusable, match="was closed"), device.connected():
        pass


def test_a_block_that_is_never_entered_is_reported(device: Device, caplog: pytest.LogCaptureFixture):
    device.connected()
    assert "Use it in a `with` statement" in caplog.text


def test_two_blocks_cannot_reject_each_others_commands(device: Device):
    with device.connected({"a.first": print}), device.connected(), device.connected({"a.first": repr}):
        second = device.connected({"a.second": print})
        with pytest.raises(DeviceError, match="Pass all handlers to one call"), second:
            pass
    with second:
        pass


def test_a_returned_rejection_is_no_success(plane: Plane, device: Device):
    plane.deliver("sensor")
    assert device.receive(lambda _command: Reject("busy")).rejected == 1
