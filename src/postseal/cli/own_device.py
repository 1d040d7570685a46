"""The `postseal device` commands that run on a device.

Scripts start a process per event, so this module imports nothing from the server.
"""

import errno
import io
import json
import logging
import os
import re
import select
import shlex
import signal
import sys
import threading
import time
from argparse import ArgumentParser, Namespace
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, closing, contextmanager, redirect_stderr, redirect_stdout, suppress
from datetime import UTC, datetime
from functools import cache, partial
from importlib import import_module
from typing import Any, NoReturn, TextIO, cast

from postseal import tracing
from postseal.cli import ON_DEVICE, exec_handler
from postseal.cli.output import age, confirm, echo, fail, one_line_errors, print_json, print_table, record, say
from postseal.cli.parsing import Between, Parser
from postseal.device import Command, Device, Event, OutboxFull, Sent, Status, system
from postseal.device.client import load_lazy_modules
from postseal.device.enrolment import CodeRefused, enrol, may_be_repeat
from postseal.device.identity import Identity, read_identity
from postseal.device.keys import KeyStore
from postseal.device.logs import name_projects
from postseal.device.network.http import HttpClient, Session, is_allowed_url
from postseal.device.receiving.claims import MAX_WAIT_S
from postseal.device.receiving.commands import Handler
from postseal.device.receiving.results import WAITING, Results
from postseal.device.report import NO_RECEIVER, START_RECEIVER, send_fault_from_snapshot
from postseal.device.sending.sender import explain_blocked, rejected_condition
from postseal.device.status import LATENCY, SYNC_ADVICE
from postseal.device.storage.conditions import TRANSPORT, Condition, condition_log
from postseal.device.storage.database import Unrepairable
from postseal.device.storage.files import read_stamp_age_s
from postseal.device.storage.home import CODE_VARIABLE, Home
from postseal.device.storage.repair import can_repair, list_losses
from postseal.device.storage.store import Store
from postseal.device.system import start_timer
from postseal.errors import (
    NEXT_RUN_RETRIES,
    RETRIES,
    DeviceError,
    EventInvalid,
    HomeUnusable,
    NotEnrolled,
    Reason,
    Unreachable,
)
from postseal.private_files import exists, open_private
from postseal.stdio import discard_stdout, exit_after_signal
from postseal.wire.envelope import RepeatedMember, require_unique
from postseal.wire.proofs import FLEET_CODE_PREFIX

CLOCK_SET_MS = 1_767_225_600_000  # 2026-01-01. Earlier times come from a clock that was not set yet.
RELEASE_WAIT_S = 6.0  # The service offers a released command again within 5 s.
RECEIVE_SUBJECTS = (
    "signing keys",
    "destination",
    "commands of ",
    "failed command ",
    "program in ",
    "results",
    "settling",
)
STUCK_SYNC = ("sending", "stuck")
IDLE_RECEIVERS = (("receiving", "stuck"), NO_RECEIVER)
CLAIM_GAP_S = 10.0  # A connected receiver releases its lock between two claims, for up to half of this time.
SYNC_GAP_S = 5.0  # A busy application releases its lock between two syncs.
LOG_WAIT_S = 0.1
EXIT_WAIT_S = 1.0  # The longest wait for another thread after a signal.
MAX_LOG_CHARACTERS = 1_000  # A pipe that has room takes 4,096 bytes without blocking.
MAX_LISTED_CHARACTERS = 100  # Of an event's data in a table.
FOR_OPERATORS = {"status": "device show", "outbox list": "rejected-event list"}
# Matches the name of a quoted command. A single word, such as `sync`, only mentions the command.
ADVISED_COMMAND = rf"`(postseal device |(?=[\w-]+ ))(outbox \w+|{'|'.join(ON_DEVICE)})(?=[ `])"


def _configure_log(args: Namespace) -> None:
    """Log to stderr, except for the conditions that a command without --follow prints as its own error."""
    logging.basicConfig(level=logging.INFO, handlers=[handler := _StderrHandler()])
    if getattr(args, "follow", False):
        return
    handler.hidden_subjects = ("receiving", *RECEIVE_SUBJECTS)
    handler.retries = NEXT_RUN_RETRIES
    condition_log.setLevel(logging.WARNING if args.command == "receive" else logging.CRITICAL)


def run(words: Sequence[str]) -> None:
    """Run the command that follows `postseal device`."""
    if isinstance(stdin := sys.stdin, io.TextIOWrapper):
        stdin.reconfigure(encoding="utf-8-sig")  # JSON does not depend on the locale.
    if isinstance(stdout := sys.stdout, io.TextIOWrapper) and sys.platform == "win32":
        stdout.reconfigure(encoding="utf-8")  # A pipe would use the system's code page.
    if os.getpid() == 1:  # Linux ignores the signals for which a container's first process has no handler.
        signal.signal(signal.SIGTERM, _exit_now)
    args = _parse_arguments(words)
    try:
        with _home_in_advice(args), one_line_errors(), ExitStack() as stack:
            _configure_log(args)
            # Tracing starts first, because the home's owner may have no access to its libraries.
            if args.handler in (_sync, _receive):
                stack.enter_context(tracing.enabled("postseal-device"))
            _become_owner(args)
            try:
                args.handler(args)
            except Unreachable as error:
                # This process exits, so there may be no automatic retry.
                advice = "Run the same command again" + (": the code is still valid" if args.command == "init" else "")
                fail(str(error).replace(RETRIES, f"{advice}. If this persists,"))
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
    except BrokenPipeError:
        sys.exit(1)


def _parse_arguments(words: Sequence[str]) -> Namespace:
    args, extra = parser().parse_known_args(words)
    if extra:
        problem = f"unrecognized arguments: {' '.join(extra)}"
        if (meant := FOR_OPERATORS.get(args.command)) and not extra[0].startswith("-"):
            problem += f". This command acts on this machine's device. An operator uses `postseal {meant}`."
        args.usage_error(problem)
    return args


class _AdviceFilter:
    """Adds --home to each device command that the written text advises."""

    def __init__(self, stream: TextIO, home: Home) -> None:
        self._stream, self._option = stream, f" --home {shlex.quote(str(home.root))}"

    def write(self, text: str) -> int:
        self._stream.write(re.sub(ADVISED_COMMAND, lambda command: command[0] + self._option, text))
        return len(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


@contextmanager
def _home_in_advice(args: Namespace) -> Generator[None]:
    """Name the home in the block's advice if a command without --home would act on another device."""
    with ExitStack() as stack:
        with suppress(DeviceError):
            default, own = Home(), Home(args.home)
            if os.path.realpath(default.root) != os.path.realpath(own.root) and not default.is_new():
                if sys.stderr:
                    stack.enter_context(redirect_stderr(cast("TextIO", _AdviceFilter(sys.stderr, own))))
                if sys.stdout and args.handler in (_init, _status) and not args.as_json:  # Other output is data.
                    stack.enter_context(redirect_stdout(cast("TextIO", _AdviceFilter(sys.stdout, own))))
        yield


def _become_owner(args: Namespace) -> None:
    """Switch from root to the home's owner, who could otherwise direct root's writes to any file with a link."""
    if sys.platform == "win32" or os.geteuid() != 0:
        return
    import pwd  # noqa: PLC0415 - Windows lacks it

    home = Home(args.home).root
    with suppress(OSError, RuntimeError):  # The owner may have no access to the folders that root's path leads through.
        home = home.parent.resolve() / home.name
        home = home if home.lstat().st_uid else home.resolve()
    # For a missing home, switch to the owner of the nearest existing folder, who could create the home at any time.
    for path in (home, *home.parents):
        with suppress(OSError):
            uid, parents = path.lstat().st_uid, [each.stat() for each in path.parents]
            break
    else:
        return
    try:
        account = pwd.getpwuid(uid)
        variables = {"HOME": account.pw_dir, "USER": account.pw_name, "LOGNAME": account.pw_name}
        groups = [account.pw_gid, *os.getgrouplist(account.pw_name, account.pw_gid)]
    except KeyError:
        variables, groups = {"HOME": "/", "USER": str(uid), "LOGNAME": str(uid)}, [uid]
    # A container's root often keeps a volume of the host's user under /root, where that user cannot reach it.
    others = [each for each in parents if each.st_uid != uid]
    if uid == 0 or not all(each.st_mode & (0o010 if each.st_gid in groups else 0o001) for each in others):
        return
    load_lazy_modules()  # The owner may have no access to root's Python.
    if os.environ.get("POSTSEAL_DEVICE_NATS"):
        with suppress(ImportError):  # The device reports a missing library.
            import_module("postseal.device.network.nats")
            import_module("nats.aio.client")
    for change in (partial(os.setgroups, groups), partial(os.setgid, groups[0]), partial(os.setuid, uid)):
        with suppress(OSError):  # A confined root lacks the right, or its user namespace lacks the id.
            change()
    args.home = home
    os.environ.update(variables if os.geteuid() else {})


def parser() -> ArgumentParser:
    """Build the parser. Its result names the `command`, and has `usage_error` to report wrong usage."""
    root = Parser("postseal device", description="Use this machine as a device.")
    groups = {"": root.add_subparsers(title="commands", metavar="COMMAND", required=True)}

    def add(command: str, handler: Callable[[Namespace], None] | None, text: str = "") -> Callable[..., object]:
        group, _, name = command.rpartition(" ")
        text = text or ON_DEVICE[command]
        added = groups[group].add_parser(name, help=text, description=text)
        if handler:
            added.add_argument("--home", metavar="FOLDER", help="The device's home. Default: POSTSEAL_DEVICE_HOME.")
            added.add_argument("--json", action="store_true", dest="as_json", help="Print JSON.")
            added.set_defaults(command=command, handler=handler, usage_error=added.error)
        else:
            groups[command] = added.add_subparsers(title="commands", metavar="COMMAND", required=True)
        return added.add_argument

    option = add("init", _init)
    option("tenant", metavar="TENANT", nargs="?", help="Default: the current tenant.")
    option("device", metavar="DEVICE", nargs="?", help="Default: the current name, or a random name with a fleet code.")
    option("--url", help="The service's https:// URL. Default: the current URL.")
    option("--code", help=f"The enrolment code. Prefer {CODE_VARIABLE}, which other users cannot see.")
    option("--keyring", action="store_true", help="Store private keys in the system's keyring, not in files.")
    option("--skip-sync", action="store_true", help="Change the name, tenant or service without a last sync.")
    option("--restored", action="store_true", help="Confirm that the service is this device's, restored from a backup.")
    option("--recover", action="store_true", help="Resume after this device was restored or cloned. Needs no code.")
    option("--yes", action="store_true", help="Change the name, tenant or URL without asking.")

    option = add("send", _send)
    option("kind", metavar="KIND", help="heartbeat, task-status, … or a custom kind.")
    from_stdin = "With -, read one object per line from stdin. Nothing is stored until stdin ends, then all or none."
    option("data", metavar="JSON", help=f"The event's data as an object. {from_stdin}")
    option("--project", help="Required if the device has several projects.")
    later_keys = "With -, the events after the first get KEY:item-2, KEY:item-3 and so on, up to 128 characters."
    option("--idempotency-key", metavar="KEY", help=f"Makes the command safe to repeat. {later_keys}")

    option = add("sync", _sync)
    option("--follow", action="store_true", help="Keep sending until interrupted.")
    option("--retry-for", metavar="S", type=Between(0, 86_400), default=10, help="Seconds to retry. Default: 10.")

    option = add("receive", _receive)
    option("--exec", metavar="PROGRAM", help="Pass each command as JSON to a program's stdin. Exit code 65 rejects it.")
    option("--timeout", metavar="S", type=Between(1, 86_400), help="Kill the program after S seconds and retry.")
    option("--follow", action="store_true", help="Keep receiving and sending until interrupted.")
    option("--wait", metavar="S", type=Between(0, MAX_WAIT_S), default=0, help="Seconds to wait for a command.")

    add("status", _status)
    add("rotate-key", _rotate_key)
    _add_outbox_commands(add)
    return root


def _add_outbox_commands(add: Callable[..., Callable[..., object]]) -> None:
    add("outbox", None)
    event_number = Between(0, 2**63 - 1)
    option = add("outbox list", _list, "List rejected events, or the events in another state.")
    option("--state", choices=["rejected", "pending", "acknowledged"], default="rejected", help="Default: rejected.")
    option("--after", metavar="NUMBER", type=event_number, default=0, help="Start after this event.")
    option("--limit", metavar="N", type=Between(1, 1_000), default=100, help="Page size. Default: 100.")
    option = add("outbox retry", _retry, "Queue rejected events again.")
    option(
        "numbers", metavar="NUMBER", type=event_number, nargs="+", help="From `outbox list`. It is not the sequence."
    )
    option = add("outbox drop", _drop, "Delete rejected events, or pending events of a project that the device left.")
    option(
        "numbers", metavar="NUMBER", type=event_number, nargs="*", help="From `outbox list`. It is not the sequence."
    )
    option("--project", help="Delete this project's unsent and possibly lost events. The device must have left it.")
    option("--rejected", action="store_true", help="Delete only the rejected events. Works with any --project.")


def _init(args: Namespace) -> None:
    is_repeat = False  # A boot script repeats its code, and the application starts only after this command.
    if args.recover and args.restored:
        args.usage_error("use --recover after a restore of this device, or --restored after a restore of the service")
    elif args.recover and (args.tenant or args.url or args.code or args.keyring):
        args.usage_error("--recover takes no tenant, name, --url, --code or --keyring: omit them, or omit --recover")
    elif args.recover:
        with Device(args.home) as device:
            device.recover()
    elif code := args.code or os.environ.get(CODE_VARIABLE):
        is_repeat = _enrol_exclusively(Home(args.home), args, code.strip())  # A file's code may end with a line break.
    else:
        args.usage_error(f"a code from `postseal device invite` is required: use --code or {CODE_VARIABLE}")
    if not is_repeat:
        with suppress(DeviceError), Device(args.home) as device:  # The sync is optional. The status shows its problem.
            device.sync(retry_for_s=0)
    with _optional_output():
        _status(args)


def _find_identity(home: Home) -> Identity | None:
    if can_repair(home.database):
        with suppress(NotEnrolled), closing(Store(home.database)) as store:
            return read_identity(store)
    return None


def _is_interactive() -> bool:
    return os.isatty(0) and os.isatty(2)


def _confirm_replacement(home: Home, old: Identity, url: str, tenant: str, device: str, *, is_restored: bool) -> None:
    """Exit unless the change is intended. Scripts that still use this home would send to the new tenant or service."""
    was, becomes = f"{old.device} of {old.tenant}", f"{device} of {tenant}"
    is_new_url = url.rstrip("/") != old.url.rstrip("/") and is_allowed_url(url)  # A refused URL may contain a login.
    if is_new_url:
        was, becomes = f"{was} at {old.url}", f"{becomes} at {url}"
    caution = "All its events will go to the new address." if is_restored else "A second device needs its own --home."
    problem = f"{home.root} is {was}. {caution}"
    if was != becomes and _is_interactive():
        confirm(f"{problem} Replace {was} with {becomes}?")
    elif is_new_url or tenant != old.tenant:
        fail(f"{problem} To change this home to {becomes}, add --yes.")


def _choose_key_store(home: Home, *, wants_keyring: bool, is_enrolled: bool, is_repeat: bool) -> bool:
    """Apply --keyring, and return whether the home has just been switched to the keyring."""
    if exists(home.keyring):
        if not (wants_keyring or is_enrolled):  # A killed attempt may have left the file.
            say(f"this home keeps its keys in the system's keyring. To use files instead, delete {home.keyring}")
    elif wants_keyring and not is_enrolled:
        os.close(open_private(home.keyring))
        return True
    elif wants_keyring:
        refusal = DeviceError("the keys of this device are in files", "Choose another --home to use the keyring.")
        if not is_repeat:
            raise refusal
        say(str(refusal))
    return False


def _enrol_exclusively(home: Home, args: Namespace, code: str) -> bool:
    """Keep another `init` from changing the identity or the key store between this run's checks and its enrolment."""
    required = ("url", "tenant") if code.startswith(FLEET_CODE_PREFIX) else ("url", "tenant", "device")
    if (missing := [name for name in required if not getattr(args, name)]) and not _find_identity(home):
        hint = f". Only a fleet code, which begins with `{FLEET_CODE_PREFIX}`, needs no DEVICE" * ("device" in missing)
        args.usage_error(f"missing {' and '.join(missing)}: init TENANT DEVICE --url URL --code CODE{hint}")
    if may_be_repeat(home, code) and not args.restored and _find_identity(home):
        return _enrol(home, args, code)  # The application must start despite another `init` or a read-only disk.
    home.create()
    with home.lock("initialising"):
        return _enrol(home, args, code)


def _enrol(home: Home, args: Namespace, code: str) -> bool:
    """Return whether this is a script's repeat: a code that has changed nothing, without --restored."""
    old = _find_identity(home)
    target = {name: getattr(args, name) or getattr(old, name, "") for name in ("url", "tenant", "device")}
    is_fleet_code = code.startswith(FLEET_CODE_PREFIX)
    was, becomes = old and f"{old.device} of {old.tenant}", "{device} of {tenant}".format_map(target)
    is_renamed = was not in (None, becomes) and not (is_fleet_code or args.restored)  # Neither of these can rename.
    if old and not args.yes and (args.restored or not is_fleet_code):
        _confirm_replacement(home, old, is_restored=args.restored, **target)
    is_repeat = bool(old) and is_fleet_code and not args.restored
    enables_keyring = _choose_key_store(home, wants_keyring=args.keyring, is_enrolled=bool(old), is_repeat=is_repeat)
    try:
        enrol(home, code=code, skip_sync=args.skip_sync, restored=args.restored, **target)
    except (DeviceError, KeyboardInterrupt) as error:  # A keyring may wait for a password.
        with suppress(DeviceError):
            if enables_keyring and not _find_identity(home):  # The enrolment can also fail after its commit.
                home.keyring.unlink()
        # A repeat tries to enrol only after the service has refused the credential, perhaps because of a proxy.
        refusal = home.conditions.logged.get("reporting")
        is_shown_later = is_repeat and isinstance(error, CodeRefused | Unreachable)  # The status then has the refusal.
        if refusal and not is_shown_later:
            say(str(refusal))
        if not (is_shown_later or (is_repeat and refusal and isinstance(error, HomeUnusable | OutboxFull))):
            raise
        say(str(error))  # The application must start, and store its events meanwhile.
    with suppress(DeviceError):  # The enrolment is complete. The status shows a keyring that fails now.
        if (new := _find_identity(home)) and old:
            # If a fleet code has given a new key, a restore had lost the device, so the service also lacks its events.
            is_repeat = new.keyid == old.keyid and not args.restored
        if new and exists(home.keyring) and not is_repeat:
            say(f"the private key is in the system's keyring ({KeyStore(home).name_backend(new.keyid)})")
    if is_renamed:
        has_pending = any(stream.pending for stream in Device.inspect(home.root).streams)
        say(f"this home was {was}" + (": pending events are sent under the new name" if has_pending else ""))
        say("if no other machine uses the old name, ask an operator to retire it, which releases events behind a gap")
    return is_repeat


def _parse_event(text: str, place: str) -> Any:
    """Unlike `parse_object`, accept values such as NaN, for which `send_all` has a specific error."""
    try:
        data: Any = json.loads(text, object_pairs_hook=require_unique)
    except RepeatedMember:
        raise EventInvalid(f"an event's data repeats a member{place}: give each member once") from None
    except ValueError, RecursionError:
        data = None
    if type(data) is not dict:
        raise EventInvalid(f"an event's data must be one JSON object{place}")
    return cast("dict[str, Any]", data)


def _send(args: Namespace) -> None:
    if args.data != "-":
        documents = [_parse_event(args.data, "")]
    elif sys.stdin is None:  # Only on Windows.
        raise EventInvalid("stdin is closed, so no events can be read")
    else:
        try:
            documents = [_parse_event(line, f" (line {n})") for n, line in enumerate(sys.stdin, 1) if line.strip()]
        except UnicodeDecodeError:
            raise EventInvalid("the events on stdin must be UTF-8") from None
    key = args.idempotency_key
    events = [
        Event(args.kind, data, f"{key}:item-{n}" if key and n > 1 else key, args.project)
        for n, data in enumerate(documents, 1)
    ]
    with Device(args.home) as device:
        queued = device.send_all(events)
    for sent in queued:
        _print_sent(args, sent)


def _open_or_report[D: Device](home: Home, open_device: Callable[[], D]) -> D:
    """Open the device. If a full or read-only disk prevents that, tell the service.

    Other errors may concern only this process, such as a wrong user or release, while the application works.
    """
    try:
        return open_device()
    except (OutboxFull, Unrepairable) as error:
        with closing(HttpClient(Session())) as http:
            send_fault_from_snapshot(home, http, error)
        raise


def _sync(args: Namespace) -> None:
    home = Home(args.home)
    earlier_losses = Counter(list_losses(home.database))
    with _open_or_report(home, partial(Device, args.home)) as device:
        if args.follow:
            _stay_connected(device, None)
            return
        for number in _list_stop_signals():
            signal.signal(number, lambda number, _frame: sys.exit(128 + number))  # The status then shows it.
        try:
            report = device.sync(retry_for_s=args.retry_for)
        except Unreachable as error:
            pending = sum(stream.pending for stream in device.outbox.streams())
            advice = error.advice.replace(RETRIES, "Sync again. If this persists,")
            fail(f"{error.problem}; pending here: {pending}. {advice}".rstrip())
        # Pending events are already signed, so a sync works without the private key.
        conditions = device.status().conditions
        has_waiting_results = Results(home, device.outbox, lambda: None).may_have_waiting()
    if report.has_running_upkeep:  # A job may delete the home next, so it must learn of all pending events.
        report.pending = sum(stream.pending for stream in Device.inspect(args.home).streams)
    problems = [each for each in conditions if each.subject == "key" or (each.subject, each.code) == STUCK_SYNC]
    requeued = f"requeued {report.lost} that the service had lost; " if report.lost else ""
    _print_change(args, record(report), f"{requeued}sent {report.acknowledged}; pending {report.pending}")
    known = {(each.subject, each.code): str(each) for each in conditions}  # The status has the most current advice.
    for project, reason in report.blocked.items():
        say(known.get((f"project {project}", reason)) or ". ".join(explain_blocked(project, reason)))
    # An event of an unknown kind may have been accepted later in this run.
    rejections = [each for each in conditions if each.code == "events_rejected"]
    if report.rejected and rejections:
        problems.append(rejected_condition(report.rejected))
    # These conditions do not fail the sync. A stuck or missing receiver cannot log its own problem.
    notes = [c for c in conditions if c.subject in (TRANSPORT, LATENCY) or (c.subject, c.code) in IDLE_RECEIVERS]
    if not report.rejected:  # Another run got the verdict, and a job may delete the home after this sync.
        notes += rejections
    for problem in (*problems, *notes):
        say(str(problem))
    if Counter(list_losses(home.database)) - earlier_losses:  # Only this run fails, because the device works again.
        fail("this device may have lost events. See `postseal device status`.")
    if has_waiting_results:
        fail(f"{WAITING}, and were not sent. Sync again. If this persists, see `postseal device status`.")
    if report.blocked or problems:
        sys.exit(1)


class _Receiver(Device):
    """The device of `receive`."""

    def __init__(self, args: Namespace) -> None:
        self.connection, self._timeout_s = ExitStack(), args.timeout
        # Once its programs are slow, a single run connects to serve the other projects. Closing `connection` ends that.
        connect = cache(lambda: self.connection.enter_context(self.connected()))
        self._on_slow = connect if args.exec and not args.follow else None
        super().__init__(args.home)
        if self._home.is_locked("receiving"):
            say("waiting for another process that is receiving this device's commands")

    def _create_workers(self) -> Any:
        workers = super()._create_workers()
        workers.receiver.on_slow, workers.receiver.program_timeout_s = self._on_slow, self._timeout_s
        return workers

    def _require_same_tenant(self) -> None:
        """Follow the home to a new tenant. Each command gets a new program, so this process keeps no tenant's data."""

    def list_problems(self) -> list[Condition]:
        """Return the conditions that concern receiving, except those of failed handlers, which printed their errors."""
        known = {each.subject: each for each in self._home.conditions.current()} | self._home.conditions.logged
        return [c for c in known.values() if c.subject.startswith(RECEIVE_SUBJECTS) and c.code != "handler_failed"]

    def on_terminated(self, number: int, frame: object) -> NoReturn:
        """Record a request that was in flight, print the problems that the log has left out, and exit."""

        def report() -> None:
            if not exec_handler.is_running() and (receiver := self._workers.receiver).is_awaiting_response:
                receiver.report_interruption("`postseal device receive` was stopped")
            for subject, condition in self._home.conditions.logged.copy().items():
                if subject.startswith(("receiving", *RECEIVE_SUBJECTS)):
                    say(str(condition).replace(RETRIES, NEXT_RUN_RETRIES))
            self._workers.receiver.release_missing(is_call_abandoned=True)

        with suppress(DeviceError):  # The interrupted code may hold a lock that the report needs.
            start_timer(0, report).join(EXIT_WAIT_S)
        if self._on_slow:  # Programs run in other threads, and one may have finished.
            self._workers.receiver.prepare_exit()
        self.exit_now(number, frame)

    def exit_now(self, number: int, frame: object) -> NoReturn:
        """Exit like `_exit_now`. The commands that have arrived but not started keep their attempts."""
        self._workers.receiver.release_unstarted()
        _exit_now(number, frame)


def _receive_waiting(device: Device, handler: Handler, wait_s: int) -> int:
    """Receive until no command is due. Return the number of commands whose last attempt has failed.

    A project with a sequence conflict does not count, because its commands wait for a recovery.
    """
    report, has_failed = device.receive(handler, wait_s=wait_s), dict[tuple[str, int], bool]()
    while report.claimed:
        has_failed |= report.has_failed
        if report.released:
            time.sleep(RELEASE_WAIT_S)  # A long poll would not do: a busy service ends it at once.
        report = device.receive(handler)
    conflicts = {each.project for each in device.outbox.streams() if each.blocked == Reason.SEQUENCE_CONFLICT}
    return sum(is_failed for (project, _), is_failed in has_failed.items() if project not in conflicts)


def _receive(args: Namespace) -> None:
    if args.exec == "":  # Without a program, the commands would be printed and count as succeeded.
        args.usage_error("--exec is empty. Check the shell variable that supplies it")
    if args.timeout and not args.exec:
        args.usage_error("--timeout needs --exec")
    if not (args.exec or sys.stdout):  # The commands would succeed unseen.
        raise DeviceError("stdout is closed, so commands cannot be printed", "Open it, or use --exec.")
    home, reader_left = Home(args.home), threading.Event()
    print_command = partial(_print_received, args, reader_left)
    handler = exec_handler.create(args.exec, home, args.timeout) if args.exec else print_command
    with _open_or_report(home, partial(_Receiver, args)) as device:
        if args.follow:
            _stay_connected(device, handler, device.exit_now)
            if reader_left.is_set():
                fail("the reader of stdout has ended. Start the pipeline again to receive further commands.")
            return
        for number in _list_stop_signals():
            signal.signal(number, device.on_terminated)
        try:
            with device.connection as connection:
                if args.exec and signal.getsignal(signal.SIGINT) == signal.default_int_handler:
                    # KeyboardInterrupt would wait for the programs, because they run in other threads.
                    previous = signal.signal(signal.SIGINT, device.on_terminated)
                    connection.callback(signal.signal, signal.SIGINT, previous)
                deferred = _receive_waiting(device, handler, args.wait)
        except Unreachable:
            _report_pending_results(device, home)
            raise
        has_stuck_results = _report_pending_results(device, home)
        has_conflict = any(each.blocked == Reason.SEQUENCE_CONFLICT for each in device.outbox.streams())
    problems = device.list_problems()
    for problem in problems:
        say(str(problem).replace(RETRIES, NEXT_RUN_RETRIES))
    if deferred:
        fail(f"commands to be retried later: {deferred}")
    if has_stuck_results or has_conflict or any(problem.pid == os.getpid() for problem in problems):
        sys.exit(1)


def _report_pending_results(device: Device, home: Home) -> bool:
    """Say which results are not uploaded, and why. Return False if there are none, or another process sends them."""
    is_syncing = home.is_locked("syncing")  # Check this first, because that sync may end now.
    if not (projects := device.outbox.projects_with_results(with_blocked=True)):
        return False
    subjects = {"sending", *(f"project {project}" for project in projects)}
    fault = next((each for each in device.status().conditions if each.subject in subjects), None)
    cause, is_stuck = f" ({fault.text})" if fault else "", bool(fault) or not is_syncing
    advice = "The next `receive` or `sync` tries again." if is_stuck else "Another process is sending them."
    if fault and RETRIES not in fault.advice:  # A retry does not help.
        advice = fault.advice or advice
    say(f"results of commands are stored, but still pending in {name_projects(projects)}{cause}. {advice}")
    return is_stuck


def _print_received(args: Namespace, reader_left: threading.Event, event: Command) -> None:
    data = json.dumps(event.data, separators=(",", ":"))
    try:
        _print(args, record(event), f"{event.project}  {event.sequence}  {event.kind}  {data}")
    except OSError as error:
        if error.errno in (errno.EPIPE, errno.EINVAL):  # Windows reports a closed pipe as EINVAL.
            reader_left.set()
            signal.raise_signal(signal.SIGINT)  # Stop claiming commands.
        raise


def _exit_now(number: int, _frame: object) -> NoReturn:
    """Kill the programs and exit without waiting for any thread. The service sends their commands again."""
    exec_handler.kill_all(EXIT_WAIT_S)
    exit_after_signal(number)


def _list_stop_signals() -> list[int]:
    """Return SIGTERM, and SIGHUP unless `nohup` ignores it. A closed terminal must not leave a program running."""
    if sys.platform == "win32" or signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:
        return [signal.SIGTERM]
    return [signal.SIGTERM, signal.SIGHUP]


def _stay_connected(
    device: Device, handler: Handler | None, exit_now: Callable[[int, object], NoReturn] = _exit_now
) -> None:
    """The first signal waits for the running handlers, and the second does not."""
    received = list[int]()  # Not an Event, on which nested signal handlers would deadlock.
    for number in (signal.SIGINT, *_list_stop_signals()):
        signal.signal(number, lambda number, _frame: received.append(number))
    with suppress(KeyboardInterrupt), device.connected(handler):
        # Poll: only this thread runs signal handlers, and a signal that reaches another thread would not wake it.
        while not received:
            time.sleep(0.2)
        for number in (signal.SIGINT, signal.SIGTERM):  # A closed terminal can send SIGHUP twice.
            signal.signal(number, exit_now)
        if exec_handler.is_running():
            logging.getLogger("postseal.device").info("waiting for the program to end. A second signal kills it.")
        raise KeyboardInterrupt  # Without an exception, leaving the block could still start its first command.


def _status(args: Namespace) -> None:
    status, home = Device.inspect(args.home), Home(args.home)
    is_receiving = home.is_locked("receiving") or abs(home.read_polled_age_s()) < CLAIM_GAP_S
    awaits_sync = _awaits_sync(status, home)
    if not args.as_json:
        _print_status(status)
        if args.command != "status" or home.is_read_only():  # A read-only home does not show which processes run.
            return
        if awaits_sync:  # No condition: a timer may run the next sync.
            echo(f"No process is uploading the pending events now. If they stay pending: {SYNC_ADVICE}")
        # A receiver that fails also has no lock while it pauses. Its condition has the better advice.
        is_explained = any(
            each.subject == "receiver" or (each.subject == "receiving" and each.pid and system.is_running(each.pid))
            for each in status.conditions
        )
        if not (is_receiving or is_explained):  # No condition: many devices only send.
            echo(f"No process is receiving commands now. {START_RECEIVER}")
        return
    identity = record(status.identity) if status.identity else {}
    public = ("tenant", "device", "url", "keyid", "credentialExpiresMs", "contactMs", "skewMs")
    document: dict[str, Any] = {name: identity.get(name) for name in public}
    document |= {"rejected": status.rejected, "receiving": is_receiving, "awaitsSync": awaits_sync}
    document["streams"] = [record(stream) for stream in status.streams]
    document["conditions"] = [
        {"subject": each.subject, "code": each.code, "text": each.text, "advice": each.advice, "sinceMs": each.since_ms}
        for each in status.conditions
    ]
    print_json(document)


def _awaits_sync(status: Status, home: Home) -> bool:
    """Whether events are pending only because no sync runs. A read-only home cannot show that."""
    if home.is_read_only():
        return False
    with suppress(OSError):
        if abs(read_stamp_age_s(home.progress)) < SYNC_GAP_S:
            return False
    is_explained = home.is_locked("syncing") or any(each.subject == "sending" for each in status.conditions)
    return not is_explained and any(stream.pending and not stream.blocked for stream in status.streams)


def _print_status(status: Status) -> None:
    if identity := status.identity:
        if identity.contact_ms is None:
            contact = "has not answered yet"
        elif (since_ms := identity.since_contact_ms()) is None:
            contact = f"answered last at {datetime.fromtimestamp(identity.contact_ms / 1_000, UTC):%Y-%m-%d %H:%M} UTC"
        else:
            contact = f"answered {age(max(0, since_ms) // 1_000)} ago"
        echo(f"{identity.device} of {identity.tenant}, at {identity.url}, which {contact}")
    columns = ("project", "pending", "last sequence")
    rows = [(stream.project, stream.pending, stream.next - 1) for stream in status.streams]
    print_table([dict(zip(columns, row, strict=True)) for row in rows], columns)
    now_ms, by_advice = time.time_ns() // 1_000_000, dict[str, dict[str, str]]()
    for condition in status.conditions:
        since_ms = condition.since_ms or 0
        duration = f" (for {age((now_ms - since_ms) // 1_000)})" if CLOCK_SET_MS <= since_ms <= now_ms else ""
        by_advice.setdefault(condition.advice, {}).setdefault(condition.text, f"! {condition.text}{duration}")
    for advice, lines in by_advice.items():
        for count, line in enumerate(lines.values()):  # Several subjects report a full disk.
            echo(f"{line}. {'The same advice applies.' if count else advice}" if advice else line)


def _rotate_key(args: Namespace) -> None:
    with Device(args.home) as device:
        keyid = device.rotate_key()
    _print_change(args, {"keyid": keyid}, f"signs with key {keyid}")


def _list(args: Namespace) -> None:
    with Device(args.home) as device:
        rows = [record(entry) for entry in device.outbox.entries(args.state, after=args.after, limit=args.limit)]
    cursor = rows[-1]["number"] if len(rows) == args.limit else None
    if args.as_json:
        print_json({"events": rows, "next": cursor})
        return
    details = ("reason", "detail") if args.state == "rejected" else ("sequence",)
    for row in rows:
        if len(data := json.dumps(row["data"], separators=(",", ":"))) > MAX_LISTED_CHARACTERS:
            row["data"] = f"{data[:MAX_LISTED_CHARACTERS]}... (see --json)"
    print_table(rows, ("number", "project", *details, "data"))
    if rows and args.state == "rejected":
        say("fix the cause and run `postseal device outbox retry NUMBER`, or delete an event with `outbox drop NUMBER`")
    if any(row.get("reason") == Reason.IDEMPOTENCY_CONFLICT for row in rows):
        say(
            "a retry cannot fix idempotency_conflict, because the service has another event with that key. "
            "If the data is still missing, send it with a new key. Then drop this event"
        )
    if cursor is not None:
        say(f"there may be more: --after {cursor}")


def _retry(args: Namespace) -> None:
    with Device(args.home) as device:
        for number in args.numbers:
            _print_sent(args, device.outbox.retry(number))


def _drop(args: Namespace) -> None:
    if bool(args.numbers) == bool(args.project):
        args.usage_error("give either event numbers or --project")
    if args.rejected and not args.project:
        args.usage_error("--rejected needs --project")
    with Device(args.home) as device:
        if args.project:
            count = (device.outbox.drop_rejected if args.rejected else device.outbox.drop_project)(args.project)
            _print_change(args, {"deleted": count}, f"events of {args.project} deleted: {count}")
        for number in args.numbers:
            device.outbox.drop(number)
            _print_change(args, {"number": number}, f"event {number} deleted")


def _print(args: Namespace, document: Any, text: str) -> None:
    if args.as_json:
        print_json(document)
    else:
        echo(text)


@contextmanager
def _optional_output() -> Generator[None]:
    """Continue if stdout fails. A nonzero exit code would make a script repeat the change."""
    try:
        yield
    except OSError as error:
        discard_stdout()
        say(f"the change is made, but stdout cannot be written: {error.strerror}")


def _print_change(args: Namespace, document: Any, text: str) -> None:
    with _optional_output():
        _print(args, document, text)


def _print_sent(args: Namespace, sent: Sent) -> None:
    state = "was already queued" if sent.again else "queued"
    _print_change(args, record(sent), f"event {sent.event_id} {state} as sequence {sent.sequence} of {sent.project}")


class _StderrHandler(logging.StreamHandler[Any]):
    """Prints one line per record, without tracebacks or repeats: a week offline is reported once.

    Lines are dropped while the reader of a pipe is stalled, because a blocked write would stop sending and receiving.
    """

    hidden_subjects: tuple[str, ...] = ()
    retries = RETRIES  # Replaces the promise of automatic retries in each line.
    _last, _dropped = "", 0

    def emit(self, record: logging.LogRecord) -> None:
        with suppress(OSError, TypeError, ValueError):  # The stream has no descriptor that `select` supports.
            if not select.select([], [self.stream], [], 0 if self._dropped else LOG_WAIT_S)[1]:
                self._last, self._dropped = "", self._dropped + 1  # A repeat of the line must get through.
                return
        super().emit(record)
        self._dropped = 0

    def filter(self, record: logging.LogRecord) -> bool:
        if getattr(record, "subject", "").startswith(self.hidden_subjects):
            return False
        previous, self._last = self._last, record.getMessage()
        return previous != self._last

    def format(self, record: logging.LogRecord) -> str:
        _, error, _ = record.exc_info or (None, None, None)
        message = record.getMessage().replace(RETRIES, self.retries)
        line = " ".join(f"postseal: {message}: {error or ''}".removesuffix(": ").split())[:MAX_LOG_CHARACTERS]
        return f"{line} (log lines dropped before this one: {self._dropped})" if self._dropped else line
