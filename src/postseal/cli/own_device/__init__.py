"""`postseal device` on the device itself: init, send, sync, receive, status, outbox, rotate-key.

Shells run it once an event. So it reads its arguments with the standard library, and needs nothing of the server's
half.
"""

import json
import logging
import os
import signal
import sys
import threading
from argparse import Namespace
from collections.abc import Sequence
from contextlib import closing, suppress
from types import FrameType
from typing import Any

from postseal.cli.failures import fail, one_line_errors, say
from postseal.cli.output import print_json, print_table, record
from postseal.cli.own_device import standing
from postseal.cli.own_device.arguments import CODE_VARIABLE, parser
from postseal.cli.own_device.handlers import Program, printing, tell_on_stderr
from postseal.device import (
    Device,
    DeviceError,
    Event,
    EventInvalid,
    NotEnrolled,
    Sent,
    Unreachable,
    conditions,
    enrolled,
)
from postseal.device.advice import blocked, gone, rejected
from postseal.device.calls import RETRIES
from postseal.device.enrolling import enrol
from postseal.device.home import Home
from postseal.device.keys import key_place
from postseal.device.receiving import Handler
from postseal.device.repairing import can_repair
from postseal.device.store import Store
from postseal.private_files import open_private

INTERRUPTED = 130
WHO = ("url", "tenant", "device")


def run(words: Sequence[str]) -> None:
    """Do what was typed behind `postseal device`."""
    given = parser().parse_args(words)
    tell_on_stderr()
    if not getattr(given, "follow", False):
        # The command itself says why it failed.
        logging.getLogger(conditions.LOGGER).setLevel(logging.CRITICAL)
    try:
        with one_line_errors():
            try:
                ACTS[given.act](given)
            except Unreachable as error:
                # This command ends, and nobody says that another process goes on.
                again = "Run the same command again" + (": the code still holds" if given.act == "init" else "")
                fail(str(error).replace(RETRIES, f"{again}. If this lasts,"))
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
    except BrokenPipeError:
        # Whoever read is gone, and what is left to be printed would fail again at the end.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        sys.exit(1)


def init(given: Namespace) -> None:
    """Enrol with a code, or go on after a restore; and send what waited for that."""
    if given.recover:
        with Device(given.home) as device:
            device.recover()
    elif code := given.code or os.environ.get(CODE_VARIABLE):
        _enrol(Home.of(given.home), given, code)
    else:
        given.wrong(f"it takes an operator's code, of `postseal device invite`: --code CODE, or {CODE_VARIABLE}")
    with Device(given.home) as device, suppress(Unreachable):
        device.sync(patience_s=0)
    status(given)


def send(given: Namespace) -> None:
    """Keep one event, or all that stdin has, or none."""
    events = [Event(given.kind, data, given.idempotency_key, given.project) for data in _data(given.data)]
    with Device(given.home) as device:
        for sent in device.send_all(events):
            _tell(given, sent, "was kept before" if sent.again else "waits")


def sync(given: Namespace) -> None:
    """Send what waits. Fails unless the service has all of it."""
    with Device(given.home) as device:
        if given.follow:
            _run_until_asked(device, None)
            return
        try:
            report = device.sync(patience_s=given.patience)
        except Unreachable as error:
            pending = sum(stream.pending for stream in device.outbox.streams())
            advice = error.advice.replace(RETRIES, "Sync again. If this lasts,")
            fail(f"{error.problem}; pending here: {pending}. {advice}".rstrip())
    if given.as_json:
        print_json(record(report))
    else:
        again = f", of them {report.lost} again: the service had lost them" if report.lost else ""
        print(f"sent {report.acknowledged}{again}; pending {report.pending}", flush=True)
    if report.filled:
        say(gone(report.filled))
    for project, reason in report.blocked.items():
        _, why, what = blocked(project, reason)
        say(f"{why}. {what}")
    if report.parked:
        say(str(rejected(report.parked)))
    if report.blocked or report.parked:
        sys.exit(1)


def receive(given: Namespace) -> None:
    """Hand over what there is. Fails if something was not taken, and so comes again."""
    take = Program.of(given.exec) if given.exec else printing(as_json=given.as_json)
    with Device(given.home) as device:
        if given.follow:
            _run_until_asked(device, take)
            return
        report = device.receive(take, wait_s=given.wait)
        deferred = report.deferred
        while report.claimed:
            report = device.receive(take)
            deferred += report.deferred
    if deferred:
        fail(f"not taken, and offered again later: {deferred}")


def status(given: Namespace) -> None:
    """Show how this device stands, as far as it knows without asking."""
    found = Device.look(given.home)
    if given.as_json:
        print_json(standing.document(found))
    else:
        standing.tell(found)


def rotate_key(given: Namespace) -> None:
    """Have another key."""
    with Device(given.home) as device:
        keyid = device.rotate_key()
    if given.as_json:
        print_json({"keyid": keyid})
    else:
        print(f"signs with key {keyid}")


def list_events(given: Namespace) -> None:
    """Show a page of the outbox."""
    with Device(given.home) as device:
        rows = [record(entry) for entry in device.outbox.entries(given.state, after=given.after, most=given.limit)]
    following = rows[-1]["number"] if len(rows) == given.limit else None
    if given.as_json:
        print_json({"events": rows, "next": following})
        return
    told = ("reason", "detail") if given.state == "parked" else ("sequence",)
    print_table(rows, ("number", "project", *told, "data"))
    if following is not None:
        say(f"there may be more: --after {following}")


def retry(given: Namespace) -> None:
    """Let parked events wait once more."""
    with Device(given.home) as device:
        for number in given.numbers:
            _tell(given, device.outbox.retry(number), "waits")


def drop(given: Namespace) -> None:
    """Forget parked events."""
    with Device(given.home) as device:
        for number in given.numbers:
            device.outbox.drop(number)
            if given.as_json:
                print_json({"number": number})
            else:
                print(f"event {number} is gone")


ACTS = {
    "init": init,
    "send": send,
    "sync": sync,
    "receive": receive,
    "status": status,
    "rotate-key": rotate_key,
    "outbox list": list_events,
    "outbox retry": retry,
    "outbox drop": drop,
}


def _tell(given: Namespace, sent: Sent, how: str) -> None:
    if given.as_json:
        print_json(record(sent))
    else:
        print(f"event {sent.event_id} {how} as sequence {sent.sequence} of {sent.project}")


def _enrol(home: Home, given: Namespace, code: str) -> None:
    before = _before(home)
    named = before | {name: value for name in WHO if (value := getattr(given, name))}
    if missing := [name for name in WHO if name not in named]:
        given.wrong(f"say which {' and '.join(missing)}: init TENANT DEVICE --url URL --code CODE")
    home.make()
    moves = given.keyring and not home.keyring.exists()
    if moves and before:
        raise DeviceError("the keys of this device are in files: choose another --home for one with a keyring")
    if moves:
        os.close(open_private(home.keyring))
    try:
        enrol(home, key_place(home), code=code, **named)
    except DeviceError:
        if moves:
            home.keyring.unlink()
        raise
    if before and (before["tenant"], before["device"]) != (named["tenant"], named["device"]):
        say(f"this home was {before['device']} of {before['tenant']}: what waited here goes out in the new name")


def _before(home: Home) -> dict[str, str]:
    """Service, tenant and device that this home has, if any."""
    if can_repair(home.database):
        with suppress(NotEnrolled), closing(Store(home.database)) as store:
            me = enrolled.read(store)
            return {"url": me.url, "tenant": me.tenant, "device": me.device}
    return {}


def _data(text: str) -> list[dict[str, Any]]:
    """The data of one event, or of each line of stdin."""
    lines = list(sys.stdin) if text == "-" else [text]
    try:
        parsed: list[Any] = [json.loads(line) for line in lines]
    except ValueError:
        parsed = [None]
    if not all(isinstance(each, dict) for each in parsed):
        raise EventInvalid("an event's data must be one JSON object")
    return parsed


def _run_until_asked(device: Device, handler: Handler | None) -> None:
    """Stay connected until SIGINT or SIGTERM."""
    asked = threading.Event()

    def ask(_number: int, _frame: FrameType | None) -> None:
        asked.set()

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, ask)
    with device.connected(handler):
        asked.wait()
