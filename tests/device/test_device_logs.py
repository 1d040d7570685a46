"""An application's log handler can neither break the clients nor keep them busy."""

import logging
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest
from plane import PROJECT, Plane, beat

from fleet import issue
from postseal.consumer import Commands, transport
from postseal.device import Device, OutboxFull, Reject
from postseal.device.sending import sender
from postseal.device.storage.conditions import Conditions, condition_log
from until import WAIT_LIMIT_S


def add_handler(monkeypatch: pytest.MonkeyPatch, emit: Callable[[logging.LogRecord], object]) -> Mock:
    handler = logging.Handler()
    handler.emit = mock = Mock(side_effect=emit)
    monkeypatch.setattr(logging.getLogger("postseal"), "handlers", [handler])
    return mock


@pytest.mark.parametrize("outcome", [Reject("no"), object()], ids=["rejected", "invalid value"])
def test_a_failing_log_handler_does_not_repeat_a_command(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, outcome: object
):
    add_handler(monkeypatch, emit := Mock(side_effect=OutboxFull("the disk is full")))
    with Commands(
        plane.url, issue(plane.access, plane.tenant, None, [PROJECT], "sender").reveal(), PROJECT
    ) as commands:
        command = commands.send("sensor", "heartbeat", beat(1))
        device.receive(Mock(side_effect=[outcome]))
        assert commands.status(command).done
    [record] = emit.call_args.args
    assert (record.name, record.filename) == ("postseal.device", "commands.py")


def test_an_unread_pipe_as_stderr_does_not_stop_a_background_thread(monkeypatch: pytest.MonkeyPatch):
    reading, writing = os.pipe()
    with open(writing, "w") as stderr, open(reading, "rb") as pipe, monkeypatch.context() as patch:  # noqa: PTH123
        patch.setattr(sys, "stderr", stderr)
        patch.setattr(condition_log, "propagate", False)  # No handler is left, as if logging were not configured.
        thread = threading.Thread(target=condition_log.warning, args=["line " * 100_000])
        thread.start()
        thread.join(WAIT_LIMIT_S)
        assert not thread.is_alive()
        assert pipe.read(10) == b"line line "


def test_a_filter_can_redact_the_lines_of_a_background_thread(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
):
    monkeypatch.setattr(condition_log, "propagate", False)
    redacted = logging.makeLogRecord({"msg": "redacted", "levelno": logging.WARNING})
    monkeypatch.setattr(condition_log, "filters", [lambda _record: redacted])
    with ThreadPoolExecutor(1) as thread:
        thread.submit(condition_log.warning, "secret").result()
    assert capsys.readouterr().err == "redacted\n"


@pytest.mark.parametrize("log", [condition_log, transport.log], ids=lambda log: log.name)
def test_errors_of_filters_and_handlers_go_to_stderr(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], log: logging.Logger
):
    add_handler(monkeypatch, Mock(side_effect=SystemExit))
    with ThreadPoolExecutor(1) as thread:
        assert thread.submit(log.warning, "line").exception() is None
    with pytest.raises(SystemExit):  # In the main thread, a signal handler may be ending the program.
        log.warning("line")
    monkeypatch.setattr(log, "filters", [Mock(spec=[], side_effect=ValueError)])
    log.warning("line")
    monkeypatch.setattr(logging, "raiseExceptions", False)
    log.warning("line")
    assert capsys.readouterr().err.count("--- Logging error ---") == 2


def test_a_log_handler_whose_call_logs_again_does_not_recurse_without_end(monkeypatch: pytest.MonkeyPatch):
    """On a failing disk, each `send` may log that it has copied the database."""
    emit = add_handler(monkeypatch, lambda _: condition_log.warning("again"))
    condition_log.warning("first")
    assert emit.call_count == 2


def test_a_forwarded_log_line_that_is_rejected_causes_no_further_line(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    lines = iter(range(5))  # The bound lets a failing test end.
    add_handler(monkeypatch, lambda _: next(lines, None) is None or device.send("acme.log", {}))
    device.send("acme.thing", {})
    device.sync()
    device.sync()
    assert device.status().rejected == 2
    monkeypatch.setattr(logging.getLogger("postseal"), "handlers", [])
    monkeypatch.setattr(sender, "REJECTED_LOG_INTERVAL_S", 0.0)
    device.send("acme.thing", {})
    device.sync()
    assert [line.partition(".")[0] for line in caplog.messages] == ["rejected events: 1", "rejected events: 2"]


def test_a_kind_without_a_handler_is_reported_until_it_is_handled(
    plane: Plane, device: Device, caplog: pytest.LogCaptureFixture
):
    plane.deliver("sensor", 1)
    assert device.receive({}).rejected == 1
    device.receive({})
    [condition] = device.status().conditions
    assert "no handler for proposal-decision. Add a handler" in str(condition)
    assert caplog.messages.count(str(condition)) == 1
    plane.enrol(device._home.root, "sensor", adds_key=True)
    assert device.status().conditions == [condition]
    plane.deliver("sensor", 1)
    device.receive({"proposal-decision": lambda _: None})
    assert device.status().conditions == []


def test_a_kind_without_a_handler_is_reported_for_a_day_after_its_last_command(plane: Plane, device: Device):
    for has_command, is_reported in ((True, True), (True, True), (False, True), (False, False)):
        if has_command:
            plane.deliver("sensor")
        device.receive({})
        assert bool(device.status().conditions) == is_reported
        for file in device._home.root.glob("condition.*"):
            os.utime(file, (0, file.stat().st_mtime - 13 * 3_600))


def test_alternating_errors_are_logged_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    emit, conditions = add_handler(monkeypatch, Mock()), Conditions(tmp_path)

    def count_lines() -> int:
        emit.reset_mock()
        for size in range(5):
            for status, advice in ((502, ""), (502, f"The event has {size} kB."), (504, "")):
                conditions.report("sending", "not_the_service", f"status {status}", advice)
        return emit.call_count

    assert [count_lines(), count_lines()] == [3, 0]
    conditions.clear("sending")
    assert count_lines() == 3
    monkeypatch.setattr("postseal.device.storage.conditions.LOG_AGAIN_S", 0)
    assert count_lines() == 15
