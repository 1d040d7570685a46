"""Error trackers report the variables of each frame in a traceback, so those variables must hold no secret."""

import asyncio
import base64
import signal
import subprocess
import sys
import threading
import traceback
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from types import FunctionType, TracebackType
from typing import Any
from unittest.mock import Mock

import pytest
from plane import PROJECT, Plane, beat, run_program, send, set_url

from ports import free_port
from postseal.consumer import AsyncCommands, AsyncFeed, Commands, Feed, Trimmed
from postseal.delivery.push.secrets import SignatureInvalid, Verifier
from postseal.device import Device, system
from postseal.device.enrolment import enrol
from postseal.device.identity import read_identity
from postseal.device.receiving.commands import call_handler
from postseal.device.storage.home import Home
from postseal.device.workers import log_internal
from postseal.errors import PostsealError
from postseal.receiver import EnvelopeKeys, fetch_key_set
from postseal.sensitive import hides_locals
from postseal.wire import ed25519

SECRET = "s3cret" * 8
FAILURES = (PostsealError, SignatureInvalid, TypeError, ValueError, KeyboardInterrupt)


def show_locals(error: BaseException | None, entry: TracebackType | None = None) -> str:
    """Return the variables of all frames in an exception chain, except for this module's frames."""
    if error is None:
        return ""
    frames = [frame for frame, _ in traceback.walk_tb(entry or error.__traceback__)]
    shown = [f"{frame.f_code.co_qualname} {frame.f_locals}\n" for frame in frames if frame.f_globals is not globals()]
    return "".join(shown) + show_locals(error.__cause__) + show_locals(error.__context__)


def innermost_locals(error: BaseException) -> dict[str, Any]:
    return dict([*traceback.walk_tb(error.__traceback__)][-1][0].f_locals)


def fail_in_application(*_: object) -> None:
    own = "kept"
    raise ValueError(own)


def test_no_entry_point_leaves_a_secret_in_a_traceback(
    device: Device, home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    identity, url = read_identity(device._store), f"http://127.0.0.1:{free_port()}"
    seed = device._keys.find(identity.keyid).seed
    secrets = [SECRET, identity.credential, repr(seed)[2:-2], repr(base64.b64decode(SECRET))[2:-1]]
    send(device, 1)
    set_url(device, url)
    monkeypatch.setenv("https_proxy", url.replace("//", f"//user:{SECRET}@"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    async def read() -> None:
        await anext(AsyncFeed(url, SECRET, project=PROJECT, retry_for_s=0))

    def interrupt(call: Callable[[], object]) -> None:
        with monkeypatch.context() as patched:
            patched.setattr(ed25519.bindings, "crypto_sign", lambda *_: signal.raise_signal(signal.SIGINT))
            call()

    calls: dict[str, Callable[[], object]] = {
        "NATS": lambda: Device(tmp_path / "none", nats=f"nats://user:{SECRET}@host"),
        "send": lambda: interrupt(lambda: send(device, 2)),
        "sync": lambda: device.sync(retry_for_s=0),
        "receive": lambda: device.receive(print),
        "rotate_key": device.rotate_key,
        "recover": device.recover,
        "enrol": lambda: enrol(Home(tmp_path / "new"), url="ftp://host", tenant="a", device="b", code=SECRET),
        "Feed": lambda: Feed("ftp://host", SECRET, project=PROJECT),
        "missing argument": lambda: Feed(url, SECRET),  # pyright: ignore[reportCallIssue]
        "next": lambda: next(Feed(url, SECRET, project=PROJECT, retry_for_s=0)),
        "with": Feed(url, SECRET, project=PROJECT, subscription="a", retry_for_s=0).__enter__,
        "anext": lambda: asyncio.run(read()),
        "Commands": lambda: Commands("ftp://host", SECRET, PROJECT),
        "AsyncCommands": lambda: AsyncCommands("ftp://host", SECRET, PROJECT),
        "call": lambda: Commands(url, SECRET, PROJECT, retry_for_s=0).call("a", "b"),
        "async call": lambda: asyncio.run(AsyncCommands(url, SECRET, PROJECT, retry_for_s=0).call("a", "b")),
        "proxy": lambda: Commands("https://host.example", SECRET, PROJECT, retry_for_s=0).send("a", "b"),
        "Verifier": lambda: Verifier([SECRET]),
        "fetch_key_set": lambda: fetch_key_set(url, SECRET),
        "EnvelopeKeys": lambda: EnvelopeKeys(partial(fetch_key_set, url, SECRET)),
    }
    leaks = list[str]()
    for name, call in calls.items():
        with pytest.raises(FAILURES) as raised:
            call()
        leaks += [name] if any(secret in show_locals(raised.value) for secret in secrets) else []
    assert leaks == []


def test_logged_and_uncaught_errors_of_threads_hold_no_credential(
    device: Device, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
):
    monkeypatch.setattr("http.client.HTTPConnection.putheader", Mock(side_effect=RuntimeError))
    monkeypatch.setattr(threading, "excepthook", on_uncaught := Mock())
    system.start_timer(0, device._workers.down.get, "/").join()
    try:
        device._workers.down.get("/")
    except RuntimeError as error:
        log_internal(error)
    [record], [uncaught] = caplog.records, on_uncaught.call_args.args
    assert record.exc_info
    shown = show_locals(*record.exc_info[1:]) + show_locals(uncaught.exc_value, uncaught.exc_traceback)
    assert shown.count("HTTPConnection.request") == 2
    assert read_identity(device._store).credential not in shown


def test_the_applications_frames_keep_their_variables(plane: Plane, device: Device, caplog: pytest.LogCaptureFixture):
    plane.deliver("sensor")
    device.receive(fail_in_application)
    errors = [record.exc_info[1] for record in caplog.records if record.exc_info]
    feed = Feed(plane.url, SECRET, project=PROJECT, on_missing=fail_in_application)
    feed._buffer.append(Mock(Trimmed))

    def generate() -> Iterator[Any]:
        yield fail_in_application()

    for call in (
        partial(next, feed),
        partial(device.send_all, generate()),
        partial(Commands(plane.url, SECRET, PROJECT).send_many, generate(), "heartbeat", beat(1)),
    ):
        with pytest.raises(ValueError, match="kept") as raised:
            call()
        errors.append(raised.value)
    assert [error and innermost_locals(error).get("own") for error in errors] == ["kept"] * 4


def test_an_earlier_exception_keeps_its_variables_and_its_generator():
    def catch() -> Generator[BaseException | None]:
        try:
            fail_in_application()
        except ValueError as error:
            yield error
        yield None

    later = KeyError()
    later.__cause__ = earlier = next(generator := catch())
    with pytest.raises(KeyError):
        hides_locals(Mock(side_effect=later))()
    assert earlier
    assert innermost_locals(earlier)["own"] == "kept"
    assert list(generator) == [None]


def test_a_traceback_keeps_its_lines():
    with pytest.raises(ValueError, match="valid https") as raised:
        Commands("ftp://host", SECRET, PROJECT)
    last = traceback.extract_tb(raised.tb)[-1]
    assert (Path(last.filename).name, last.name) == ("transport.py", "__init__")
    assert str(last.line).startswith('raise ValueError("Use a valid https')


def test_a_signal_inside_a_public_call_still_counts_as_an_interruption():
    previous = signal.signal(signal.SIGUSR1, fail_in_application)
    try:
        with pytest.raises(ValueError, match="kept") as raised:
            hides_locals(signal.raise_signal)(signal.SIGUSR1)
        assert system.is_interruption(raised.value)
        assert innermost_locals(raised.value).get("own") == "kept"
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_the_services_log_shows_no_variables_on_a_terminal():
    code = """
import logging, sys
from postseal import logs
sys.stderr.isatty = lambda: True
logs.configure("info")
secret = sys.argv[1]
try:
    len(secret) / 0
except ZeroDivisionError:
    logging.exception("failed")
"""
    shown = subprocess.run([sys.executable, "-c", code, SECRET], capture_output=True, text=True, check=True).stderr
    assert "ZeroDivisionError" in shown
    assert SECRET[:12] not in shown


def test_a_lambda_is_not_mistaken_for_the_signal_handler():
    previous = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(1))
    try:
        with pytest.raises(SystemExit) as raised:
            call_handler(lambda _: sys.exit(2), Mock())
        assert not system.is_interruption(raised.value)
    finally:
        signal.signal(signal.SIGUSR1, previous)


def test_the_exception_that_the_application_handles_stays_unchanged():
    """Regression: it lost its variables in a callback of the application's own NATS client."""

    def on_message() -> None:
        try:
            fail_in_application()
        except ValueError:
            Commands("ftp://host", SECRET, PROJECT)

    with pytest.raises(ValueError, match="valid https") as raised:
        FunctionType((lambda call: call()).__code__, {"__name__": "nats.aio"})(on_message)
    assert raised.value.__context__
    assert innermost_locals(raised.value.__context__).get("own") == "kept"


@pytest.mark.parametrize("failure", [RecursionError, MemoryError])
def test_a_failure_to_hide_variables_keeps_the_error(monkeypatch: pytest.MonkeyPatch, failure: type[Exception]):
    monkeypatch.setattr("postseal.sensitive._make_empty_frame", Mock(side_effect=failure))
    with pytest.raises(ValueError, match="valid https") as raised:
        Commands("ftp://host", SECRET, PROJECT)
    assert SECRET not in show_locals(raised.value)


def test_a_repair_is_logged_as_an_error_without_frames(home: Path, caplog: pytest.LogCaptureFixture):
    (home / "device.db").write_bytes(b"damaged" * 1000)
    Device(home).close()
    [record] = [record for record in caplog.records if "is repaired" in record.message]
    assert record.levelname == "ERROR"
    assert record.exc_info
    assert record.exc_info[1]
    assert record.exc_info[2] is None


def test_an_exit_for_the_main_greenlet_holds_no_credential(device: Device, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(sys.modules, "gevent", gevent := Mock())
    monkeypatch.setitem(sys.modules, "gevent.monkey", gevent.monkey)
    monkeypatch.setattr("http.client.HTTPConnection.putheader", Mock(side_effect=KeyboardInterrupt))
    system.start_timer(0, device._workers.down.get, "/").join()
    assert read_identity(device._store).credential not in show_locals(gevent.kill.call_args.args[1])


def test_a_traceback_after_a_sync_needs_no_free_descriptor(home: Path):
    """Regression: on Python 3.15, a device that only sends lost the log of an internal error."""
    code = """
import logging, resource
with Device(home) as device:
    device.sync()
logging.basicConfig(stream=sys.stdout)
resource.setrlimit(resource.RLIMIT_NOFILE, (0, 0))
logging.error("failed", exc_info=ValueError("the cause"))
"""
    assert "the cause" in run_program(home, code)
