"""The device with an old SQLite, a new Python, green threads and unusual file systems."""

import ast
import errno
import fcntl
import os
import pickle
import queue
import re
import socket
import sqlite3
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import closing
from contextvars import copy_context
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn
from unittest.mock import Mock

import pytest
from plane import Plane, send

import postseal
from postseal.device import Device, DeviceError, HomeUnusable, background, logs, system
from postseal.device.enrolment import enrol
from postseal.device.network import connection
from postseal.device.storage import database, repair
from postseal.device.storage.home import Home
from until import until

SOURCE = Path(postseal.__file__).parent
# SQLite 3.26 has these functions, and a Python that was built with it has these constants. Check before adding one.
FUNCTIONS = "abs coalesce count hex ifnull instr last_insert_rowid length lower max min nullif substr total"
OTHER_CALLS = "incremental_vacuum integrity_check table_info wal_checkpoint route"  # Pragmas, and our own function.
CONSTANTS = """BUSY CANTOPEN CONSTRAINT CORRUPT ERROR FULL IOERR IOERR_FSYNC IOERR_READ IOERR_SHMSIZE IOERR_SHORT_READ
    IOERR_WRITE NOTADB OK PROTOCOL READONLY"""
NEWER_SYNTAX = re.compile(
    r"\b(RETURNING|STRICT|FILTER|NULLS|MATERIALIZED|GENERATED|DROP COLUMN|VACUUM INTO"
    r"|(RIGHT|FULL)( OUTER)? JOIN|DISTINCT FROM|sqlite_schema|table_list)\b|->"
    r"|\bSET\b((?!SELECT|;).)*\bFROM\b",
    re.DOTALL,
)


def failing(number: int) -> Callable[..., NoReturn]:
    def fail(*_arguments: object, **_options: object) -> NoReturn:
        raise OSError(number, os.strerror(number))

    return fail


def test_the_device_uses_nothing_that_the_oldest_sqlite_lacks():
    """Regression: before SQLite 3.32, `iif` let the device store events but never send them."""
    for file in (SOURCE / "device").glob("*.py"):
        text = file.read_text()
        assert set(re.findall(r"sqlite3\.SQLITE_(\w+)", text)) <= {*CONSTANTS.split()}, file
        for node in ast.walk(ast.parse(text)):
            sql = node.value if isinstance(node, ast.Constant) else None
            if isinstance(sql, str) and re.search(r"\b(SELECT|INSERT|UPDATE|WHERE|AND|PRAGMA|TABLE|VACUUM)\b", sql):
                assert set(re.findall(r"(\w+)\(", sql)) <= {*FUNCTIONS.split(), *OTHER_CALLS.split(), "CAST"}, sql
                assert not NEWER_SYNTAX.search(sql), sql


def test_an_older_sqlite_is_refused_before_the_code_is_used(
    plane: Plane, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    options = {"url": plane.url, "tenant": plane.tenant, "device": "sensor", "code": plane.invite("sensor")}
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 25, 3))
    with pytest.raises(HomeUnusable, match=r"needs SQLite 3\.26"):
        enrol(Home(tmp_path / "home"), **options)
    assert not (tmp_path / "home" / "keys").exists()
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 26, 0))
    enrol(Home(tmp_path / "home"), **options)


def test_an_unreadable_home_is_not_taken_for_a_missing_one(home: Path, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patched:
        patched.setattr(os, "stat", failing(errno.EACCES))
        with pytest.raises(HomeUnusable, match="Run this as the owner"):
            Device(home)


@pytest.mark.parametrize("call", [".exists()", ".rglob(", ".walk("])
def test_no_module_calls_a_method_that_hides_errors(call: str):
    """`private_files` has functions that raise instead."""
    assert [file for file in SOURCE.rglob("*.py") if call in file.read_text()] == []


def test_a_repair_does_not_overlook_an_unfinished_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "scandir", failing(errno.EIO))
    with pytest.raises(OSError, match="Input/output"):
        repair.delete_unfinished(tmp_path / "device.db")


def test_passing_a_device_to_a_new_process_says_what_to_do(device: Device):
    """`multiprocessing` pickles its arguments, because it no longer forks by default."""
    with pytest.raises(TypeError, match="Open a Device in that process"):
        pickle.dumps(device)


def test_a_file_system_without_hard_links_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "link", failing(errno.EPERM))
    with pytest.raises(HomeUnusable, match="hard links"):
        database.create(tmp_path / "device.db")


def test_a_file_system_without_locks_is_named(device: Device, home: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(fcntl, "lockf", failing(errno.ENOLCK))
    with pytest.raises(HomeUnusable, match="supports locks"):
        send(device, 1)
    assert "supports locks" in database.database_error(home / "device.db", sqlite3.SQLITE_BUSY).advice


def test_queues_that_gevent_patches_after_the_import_are_used(home: Path, monkeypatch: pytest.MonkeyPatch):
    """Regression: a wait on a native queue stopped all greenlets."""
    callers = set[str]()

    class Patched(queue.Queue[object]):
        def __init__(self) -> None:
            super().__init__()
            callers.add(Path(traceback.extract_stack(limit=2)[0].filename).name)

    monkeypatch.setattr(queue, "SimpleQueue", Patched)
    with Device(home) as device:
        send(device, 1)
        device.sync()
        device.receive(print)
    assert callers >= {"store.py", "sync.py", "receive.py"}


def test_no_class_binds_a_lock_at_its_import():
    """Gevent and eventlet may replace `threading.Lock` later."""
    assert [file for file in SOURCE.glob("device/*.py") if re.search(r"=threading\.R?Lock\b", file.read_text())] == []


def test_greenlets_that_defer_their_logs_in_turn_lose_no_later_record(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
):
    class Local:
        __dict__ = property(lambda _: state)  # Like the class of gevent, it has one state for each greenlet.

    greenlets = [(dict[str, object](), logs.defer_records()) for _ in range(2)]
    monkeypatch.setattr(threading, "local", Local)
    for state, block in greenlets * 2:  # noqa: B007 - `Local` reads it
        next(block, None)
    logs.log.error("later")
    assert caplog.messages == ["later"]


def test_a_context_that_is_copied_while_logs_are_deferred_loses_no_record(caplog: pytest.LogCaptureFixture):
    """Regression: a task that a signal handler had scheduled during a `send` never logged."""
    [context] = [copy_context() for _ in logs.defer_records()]
    context.run(logs.log.error, "later")
    assert caplog.messages == ["later"]


@pytest.mark.parametrize("place", ["step", "timer", "handler", "log"])
def test_the_exit_of_a_signal_handler_reaches_the_main_greenlet(
    plane: Plane, device: Device, monkeypatch: pytest.MonkeyPatch, place: str
):
    """Regression: the signal handler ran in a background greenlet, which discarded the exception."""
    gevent, error = Mock(), KeyboardInterrupt()
    monkeypatch.setitem(sys.modules, "gevent", gevent)
    monkeypatch.setitem(sys.modules, "gevent.monkey", gevent.monkey)
    interrupt = Mock(side_effect=chain([error], repeat(1)))
    if place == "step":
        monkeypatch.setattr(background.Background, "receive", lambda *_: interrupt() and False)
    elif place == "handler":
        plane.deliver("sensor")
    elif place == "timer":
        system.start_timer(0, interrupt)
    else:
        monkeypatch.setattr(logs.log, "filters", [SimpleNamespace(filter=interrupt)])
        system.start_timer(0, logs.log.error, "any")
    with device.connected(interrupt):
        until(lambda: gevent.kill.called)
    gevent.kill.assert_called_once_with(gevent.get_hub().parent, error)


def test_a_device_from_before_the_patch_refuses_to_connect(device: Device, monkeypatch: pytest.MonkeyPatch):
    with monkeypatch.context() as patched:
        patched.setattr(threading, "local", SimpleNamespace)
        with pytest.raises(DeviceError, match="gevent"):
            device.connected()


def test_a_device_from_before_a_lock_profiler_connects(device: Device, monkeypatch: pytest.MonkeyPatch):
    """Regression: the wrapped locks of ddtrace were taken for those of gevent."""
    with monkeypatch.context() as patched:
        patched.setattr(threading, "Lock", threading.RLock)
        device.connected()


def test_an_abort_shuts_down_a_socket_of_eventlet(monkeypatch: pytest.MonkeyPatch):
    near, far = socket.socketpair()
    with closing(near), closing(far), monkeypatch.context() as patched:
        patched.setattr(socket, "socket", SimpleNamespace)  # Like GreenSocket, this class has no `shutdown`.
        (aborted := connection.Connection(None))._socket = SimpleNamespace(fd=near)
        aborted.abort()
        assert far.recv(1, socket.MSG_DONTWAIT) == b""
