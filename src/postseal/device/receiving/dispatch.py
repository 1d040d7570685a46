"""Handling one claimed delivery: verify it, skip a duplicate, run the handler, record the result.

The handler sees a command again only if the process crashes before the result is on disk. Duplicates are detected by
idempotency key and content, because a restored service can reuse a sequence, or sign a command again.
"""

import threading
from collections.abc import Container, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import count
from typing import Any, Final

from postseal import tracing
from postseal.device.interrupts import holding
from postseal.device.logs import log, name_projects
from postseal.device.receiving.claims import Delivery
from postseal.device.receiving.commands import (
    Command,
    HandlerNotStarted,
    Handlers,
    HandlerUnusable,
    fingerprint,
    result_event,
    run_handler,
)
from postseal.device.receiving.results import Result, Results, ResultsUnreadable, find_stored_result
from postseal.device.receiving.settlements import Settlement
from postseal.device.receiving.trust import TrustedKeys
from postseal.device.receiving.watcher import Attempt, Watcher
from postseal.device.sending.outbox import Outbox
from postseal.device.sending.sender import explain_blocked
from postseal.device.storage.conditions import ABANDONED_S, UNHANDLED, Condition, Conditions
from postseal.device.storage.home import Home
from postseal.device.storage.store import Store
from postseal.device.system import find_write_errno, uptime_s
from postseal.errors import HomeUnusable, OutboxFull, Reason, Refused, Unreachable
from postseal.rules.delivery import DELAYED_FROM, Backoff
from postseal.wire.payload import OUTBOX_RETRY

MAX_FURTHER_FAILURES: Final = 10  # Conditions for failing commands, beyond the first command of each project.
RETRY_OVERDUE_S: Final = 7_200.0  # A failed command that is not retried within this time has expired or was cancelled.
# With these codes, no handler has failed. The service therefore repeats the command by the end of its lease.
TRANSIT_CODES: Final = (
    Unreachable.code,
    "not_the_service",
    "proxy_failed",
    "command_blocked",
    "link_too_slow",
    "download_slow",
)


@dataclass(slots=True)
class ReceiveReport:
    """The result of one call, in numbers of commands. The service offers deferred commands again."""

    handled: int = 0
    duplicates: int = 0
    deferred: int = 0
    rejected: int = 0
    released: int = 0  # The deferred commands that did not start, usually because an earlier handler was slow.
    # The projects whose results still need an upload.
    projects: set[str] = field(default_factory=set[str], compare=False, repr=False)
    # By project and sequence, whether the latest attempt has failed. Successful first attempts are left out.
    has_failed: dict[Any, bool] = field(default_factory=dict[Any, bool], compare=False, repr=False)

    @property
    def claimed(self) -> int:
        """The total."""
        return self.handled + self.duplicates + self.deferred + self.rejected


@dataclass(slots=True, eq=False)
class Lease:
    """A delivery with its deadlines, by `uptime_s`. It is unstarted, then taken, and then has a verdict."""

    delivery: Delivery
    last_start_s: float  # The delivery's expiry also limits this.
    ends_s: float
    duration_s: float
    verdict: str = ""  # Set as soon as it is known, because a signal can end the call before `dispatch` returns.
    _takers: Iterator[int] = field(default_factory=count)  # `next` is atomic, and a signal handler may call it.

    @property
    def is_late(self) -> bool:
        """Whether it is too late to start the handler."""
        return uptime_s() > self.last_start_s

    def take(self) -> bool:
        """Return whether this is the first call. Only that caller may start or release the command."""
        return next(self._takers) == 0

    def conclude(self) -> bool:
        """Release the command unless it was taken. Return whether it has a verdict."""
        if not self.verdict and self.take():
            self.verdict = "release"
        return bool(self.verdict)

    def make_settlement(self) -> Settlement:
        """Return the settlement that reports the verdict."""
        fence = {name: getattr(self.delivery, name) for name in ("project", "sequence", "attempt", "token")}
        return self.ends_s, {**fence, "verdict": self.verdict}


@dataclass(slots=True)
class Handling:
    """The state that the handlers of one `receive` call share."""

    handler: Handlers | None = None
    report: ReceiveReport = field(default_factory=ReceiveReport)
    threads: dict[str, float] = field(default_factory=dict[str, float])  # When each project's thread started.
    is_working_locally: bool = False  # If the call is stopped now, the network is not to blame.
    # Guards the waiting results. It is reentrant, because a signal handler takes it in `Receiver.prepare_exit`.
    # The lambda looks up the class late, because gevent may replace it after this import.
    lock: threading.RLock = field(default_factory=lambda: threading.RLock())  # noqa: PLW0108


def full_of_results_condition(projects: set[str]) -> Condition:
    """Explain why the commands of `Outbox.projects_full_of_results` wait."""
    text = f"commands of {name_projects(projects)} wait, because the disk has no room for more pending results"
    return Condition("commands", OutboxFull.code, text, "Let the device upload the results, or free some space.")


def _name_cause(error: Exception) -> str:
    """Describe a handler's error without its text, which may contain a secret."""
    if isinstance(code := getattr(error, "returncode", None), int):
        return f"signal {-code}" if code < 0 else f"exit code {code}"
    is_wrapper = isinstance(error, RuntimeError) and not isinstance(error.__cause__, Exception | None)
    return type(error.__cause__ if is_wrapper else error).__name__  # `connected()` wraps errors such as SystemExit.


class Dispatcher:
    """Turns a device's leased deliveries into verdicts. The caller holds the `receiving` lock."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, results: Results, keys: TrustedKeys) -> None:
        self._home, self._store, self._outbox, self._results, self._keys = home, store, outbox, results, keys
        self._conditions, self._full_projects = home.conditions, set[str]()
        self.watcher, self.failures = Watcher(home), Failures(home.conditions)

    def dispatch(self, call: Handling, lease: Lease) -> str:
        """Handle a delivery and return its verdict, which is `release` if it cannot start now. Raises Unreachable."""
        delivery, verdict = lease.delivery, "release"
        with suppress(ResultsUnreadable):  # The handler has not started. The next claim checks again.
            if not lease.is_late and self._has_room(call):
                span = tracing.span("handle", "CONSUMER", [delivery.traceparent])
                with self.watcher.watch(delivery, lease.duration_s), span:
                    verdict = self._handle(call, lease)
                    error = None if verdict in ("delivered", "release") else verdict
                    tracing.describe(delivery=str(delivery.delivery), verdict=verdict, error=error)
        if verdict != "release":
            self.watcher.clear_crash(delivery, is_ordered=delivery.ordered)
        return verdict

    def clean_up(self, lease: Lease) -> None:
        """Repeat the last steps of `dispatch`, which a signal may have skipped after the verdict."""
        if lease.verdict in ("", "release"):
            return
        self.watcher.end(delivery := lease.delivery)
        self.watcher.clear_crash(delivery, is_ordered=delivery.ordered)
        if lease.verdict in ("delivered", "reject"):
            self.failures.clear(delivery)

    def _handle(self, call: Handling, lease: Lease) -> str:
        delivery, handler, report = lease.delivery, call.handler, call.report
        if delivery.project in self.find_conflicts():
            return "release"  # The conflict was found after the claim began.
        try:
            command = self._keys.verify(delivery)
        except Refused as refused:
            return self._refuse(delivery, refused, report)
        except Unreachable as error:  # The condition `receiving` would end with the next empty claim.
            subject = f"commands of {delivery.project}"
            self._conditions.report_error(subject, error, f"{subject} wait")
            raise
        except BaseException:
            call.is_working_locally = False  # The call may have ended in a wait for the key set.
            raise
        identity, digest = bytes.fromhex(command.event_identity), fingerprint(command)
        with holding(call.lock):
            waiting = [result.event.data for result in self._results.waiting() if result.fingerprint == digest]
        earlier = waiting[0] if waiting else find_stored_result(self._store, command, digest)
        if earlier is not None:
            report.duplicates += 1
            # Store the result again, because a restored service may lack it. Any other service keeps the first one.
            return self._record(call, lease, Result(command.sequence, identity, digest, result_event(command, earlier)))
        if command.kind == OUTBOX_RETRY:
            handler = self._retry_rejected
        elif command.project in self.find_full_projects():  # One claim can have many commands.
            return "release"
        # The disk may have failed during the long poll. The verification may have waited for the key set.
        if handler is None or not self._is_writable(call) or lease.is_late or not lease.take():
            return "release"
        return self._run(call, lease, handler, command, digest)

    def _run(self, call: Handling, lease: Lease, handler: Handlers, command: Command, digest: bytes) -> str:
        """Run the handler and record its result, even if a signal arrives in between. Return the verdict."""
        identity, result = bytes.fromhex(command.event_identity), None
        try:
            try:
                result = Result(command.sequence, identity, digest, run_handler(handler, command))
            except HandlerNotStarted:
                raise
            except Exception as error:  # noqa: BLE001 - any failure of the handler means a retry
                return self._defer(call, lease, command, error)
            verdict = self._record(call, lease, result)
        except BaseException as error:
            if result and not lease.verdict:  # The signal may have ended a long wait for the outbox.
                self._record(call, lease, result, skips_outbox=True)
            elif not lease.verdict:
                self.watcher.on_handler_exit(lease.delivery, error)
            raise
        call.report.rejected += result.is_rejected
        call.report.handled += not result.is_rejected
        subject = f"{UNHANDLED} {command.kind}"
        if result.event.data.get("code") == "unknown_kind":
            text = f"commands were rejected, because the application has no handler for {command.kind}"
            advice = "Add a handler and send a new command. Otherwise this message ends a day after the last rejection."
            self._conditions.report(subject, "handler_missing", text, advice, delivery=command.id)
        else:
            self._conditions.clear(subject)
        return verdict

    def _defer(self, call: Handling, lease: Lease, command: Command, error: Exception) -> str:
        """Report a handler's failure, and return the verdict."""
        lease.verdict, delivery = "retry", lease.delivery
        log.error("command %s failed and may be retried", command.id, exc_info=error)
        if isinstance(error, HomeUnusable | HandlerUnusable):
            advice = f"{error.advice} After the fix, this message stays until the service's next retry succeeds."
            self.failures.report(delivery, error.code, f"a command fails ({error.problem})", advice)
        else:
            problem = f"the application's handler fails ({_name_cause(error)})"
            advice = "Unless the command has ended since, the service retries it. See the application's log."
            self.failures.report(delivery, "handler_failed", problem, advice)
        call.report.deferred += 1
        return lease.verdict

    def _refuse(self, delivery: Delivery, refused: Refused, report: ReceiveReport) -> str:
        """Return the verdict for a delivery that failed verification."""
        log.warning("command %s failed verification: %s", delivery.delivery, refused)
        if refused.reason is Reason.KEY_UNKNOWN:
            if self._keys.are_replaced:  # The command is not at fault. No claim leases it until the keys are trusted.
                return "release"
            if not self._conditions.get("signing keys"):  # That condition has the better advice.
                problem = "a command is signed by a key that this device does not trust"
                advice = (
                    "If the key was revoked, ask an operator to cancel the command. "
                    "If the command has not run yet, the operator can send it again with a new idempotency key."
                )
                self.failures.report(delivery, "delivery_untrusted", problem, advice)
            report.deferred += 1  # A later key set may include the key.
            return "untrusted"
        advice = "Look for a proxy that changes responses. If the command is dead, ask an operator to redrive it."
        self.failures.report(delivery, "delivery_invalid", f"a command fails verification ({refused.reason})", advice)
        if delivery.attempt == 1:  # A proxy may have damaged the envelope.
            report.deferred += 1
            return "retry"
        report.rejected += 1
        return "invalid"

    def _record(self, call: Handling, lease: Lease, result: Result, *, skips_outbox: bool = False) -> str:
        """Store a result and return its verdict. If the disk does not record the result, the verdict is `retry`."""
        with holding(call.lock):
            is_stored = self._results.store(result, skips_outbox=skips_outbox)
            lease.verdict = ("reject" if result.is_rejected else "delivered") if is_stored else "retry"
        self.failures.clear(lease.delivery)
        return lease.verdict

    def _retry_rejected(self, command: Command) -> dict[str, int]:
        return {"retried": self._outbox.retry_rejected(command.project, command.data.get("number"))}

    def require_room(self, call: Handling) -> None:
        """Raise unless the result of another command can be stored."""
        try:
            self._store.require_writable()
        except OutboxFull, HomeUnusable:
            with holding(call.lock):
                if not self._results.is_writable():
                    raise  # A command that cannot be recorded could run again.
        if not self._has_room(call):
            if not self._results.waiting():
                problem = f"{self._home.results} cannot be allocated, so a command could run twice"
                raise OutboxFull(problem, "Free some space, and check that this account can write the file.")
            problem = f"commands wait, because {self._home.results} cannot take another result"
            if cause := self._conditions.logged.get("results"):  # A full disk keeps the cause out of the status.
                raise OutboxFull(f"{problem} ({cause.text})", cause.advice)
            raise OutboxFull(problem, "Free some space, so that the outbox can take the waiting results.")

    def _is_writable(self, call: Handling) -> bool:
        """Whether a result can still be recorded. The full check can wait for a lock, so a quick one comes first."""
        with suppress(OutboxFull, HomeUnusable):  # The next claim reports the cause.
            if find_write_errno(self._home.root) is not None:
                self.require_room(call)
            return True
        return False

    def _has_room(self, call: Handling) -> bool:
        with holding(call.lock):
            return self._results.has_room(max(1, len(call.threads)))

    def find_full_projects(self) -> set[str]:
        """Return the projects whose commands wait for the upload of results, and log each new one."""
        earlier, self._full_projects = self._full_projects, self._outbox.projects_full_of_results()
        if new := self._full_projects - earlier:
            log.warning("%s", full_of_results_condition(new))
        return self._full_projects

    def find_conflicts(self) -> set[str]:
        """Report and return the projects with a sequence conflict, whose results this device cannot send.

        Their commands wait at the service, because another copy of the device may be able to answer them.
        """
        conflicts = self._outbox.find_conflicts()
        for project in sorted(conflicts):  # A process that only receives runs no sync that would report them.
            problem, advice = explain_blocked(project, Reason.SEQUENCE_CONFLICT)
            self._conditions.report(f"project {project}", Reason.SEQUENCE_CONFLICT, problem, advice)
        return conflicts


def _own_subject(attempt: Attempt) -> str:
    return f"failed command {attempt.delivery} in {attempt.project}"


class Failures:
    """Reports and clears the failures of one receiver's commands."""

    def __init__(self, conditions: Conditions) -> None:
        self._conditions = conditions

    def report(self, delivery: Attempt, code: str, problem: str, advice: str) -> None:
        """Report a failed attempt."""
        subject, own = f"commands of {delivery.project}", _own_subject(delivery)
        if self._conditions.get(own):
            subject = own
        elif isinstance(delivery, Delivery) and self._has_other_failure(delivery):
            further = sum(each.subject.startswith("failed command ") for each in self._conditions.current())
            subject = own if further < MAX_FURTHER_FAILURES else subject
        text = f"{problem}: {delivery}"
        self._conditions.report(subject, code, text, advice, delivery=str(delivery.delivery), attempt=delivery.attempt)

    def clear(self, delivery: Delivery) -> None:
        """Clear the conditions that end with this command's result."""
        self._conditions.clear(_own_subject(delivery))
        if not self._has_other_failure(delivery):
            self._conditions.clear(f"commands of {delivery.project}")

    def expire(self, unchecked: Container[str], unsettled_s: float, settling: Container[str]) -> None:
        """After a claim, clear the conditions about overdue commands outside the `unchecked` projects.

        The service repeats an unsettled command within `unsettled_s` seconds, unless it delays the attempt.
        The projects in `settling` still repeat their settlements.
        """
        for condition in self._conditions.current():
            prefix, _, project = condition.subject.rpartition(" ")
            is_abandoned = prefix == "settling in" and project not in settling
            if (is_abandoned or prefix.startswith(("commands of", "failed command "))) and project not in unchecked:
                is_prompt = (is_abandoned or condition.code in TRANSIT_CODES) and condition.attempt < DELAYED_FROM
                overdue_s = unsettled_s if is_prompt else RETRY_OVERDUE_S
                if condition.code == "handler_failed" and condition.attempt:
                    overdue_s = min(unsettled_s + 2 * Backoff().delay_s(condition.attempt, 0), RETRY_OVERDUE_S)
                self._conditions.expire(condition.subject, overdue_s)
            elif prefix == UNHANDLED:
                self._conditions.expire(condition.subject, ABANDONED_S)

    def _has_other_failure(self, delivery: Delivery) -> bool:
        """Whether the project's condition is about another command that may still fail."""
        if delivery.ordered:  # The commands before it have ended.
            return False
        self._conditions.expire(subject := f"commands of {delivery.project}", RETRY_OVERDUE_S)
        condition = self._conditions.get(subject)
        return condition is not None and condition.delivery not in ("", str(delivery.delivery))
