"""The status of a device: the stored conditions that still apply, and the conditions that follow from its state."""

import math
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import msgspec

from postseal.device import system
from postseal.device.identity import REFUSALS, REFUSED_ROTATION, Identity, read_identity
from postseal.device.keys import KEY_FAULTS, KeyStore
from postseal.device.logs import name_projects
from postseal.device.network.http import LONG_BODY_S, NEW_CODE
from postseal.device.receiving.claims import DELAY_SHOWN_S
from postseal.device.receiving.dispatch import full_of_results_condition
from postseal.device.receiving.results import WAITING
from postseal.device.receiving.watcher import check_handlers
from postseal.device.report import read_saved_state
from postseal.device.sending.outbox import Outbox, Stream
from postseal.device.sending.sender import rejected_condition
from postseal.device.storage.conditions import (
    UPKEEP_SUBJECTS,
    Condition,
    Conditions,
    condition_log,
)
from postseal.device.storage.database import disk_full
from postseal.device.storage.files import INODE_ADVICE, SPACE_ADVICE, SPACE_RESERVED
from postseal.device.storage.home import Home
from postseal.device.storage.locks import FileLock
from postseal.device.storage.repair import past_repairs
from postseal.device.storage.space import RESERVE_BYTES
from postseal.device.storage.store import Store
from postseal.errors import (
    NEXT_RUN_RETRIES,
    RETRIES,
    DeviceError,
    HomeUnusable,
    NotEnrolled,
    OutboxFull,
    Reason,
    Repaired,
)

KEY_USES: Final = {"outbox": "event", "reporting": "status report"}  # The action that needs the key, by subject.
UNATTENDED_S: Final = 3_600.0
SYNC_ADVICE: Final = "Run `postseal device sync`, or start the application. It must call `connected()` after any fork."
BACKLOG_S: Final = 900.0  # The status shows a backlog whose first event is older than this.
INTERRUPTED_ADVICE: Final = (
    "The next sync sends them. If this persists, call `sync()` or run `postseal device sync`, and allow it two minutes."
)
ROOM_ADVICE: Final = "The disk has room again. Check the status after the next `sync` or `receive`."
RECENT_S: Final = 120  # If an exited process reported a failure longer ago than this, the status shows its age.
MAX_SKEW_S: Final = 10
LATENCY: Final = "latency"  # The subject of slow responses.
SLOW_RESPONSE_S: Final = 5.0
SLOW_ADVICE: Final = (
    "If this persists, look for a gateway's rate limit that queues requests, a slow link, or an overloaded service."
)
LOG_INTERVAL_S: Final = 55.0  # Shorter than the time between two syncs of an idle device.
# The sender, the repair and the receiver log these when they arise. Each later process would repeat the line.
LOGGED_CODES: Final = ("events_rejected", "events_lost", "database_repaired", "handler_died", OutboxFull.code)


@dataclass(frozen=True, slots=True)
class Status:
    """The locally known state of a device. `identity` has an empty `credential`, and is None if it is unreadable."""

    identity: Identity | None
    streams: Sequence[Stream]
    rejected: int
    conditions: Sequence[Condition]


class StatusLog:
    """Logs the conditions that only the status finds. `Conditions.report` logs the stored ones."""

    def __init__(self, home: Home, store: Store, outbox: Outbox) -> None:
        self._home, self._store, self._outbox = home, store, outbox
        self._checked_s = time.monotonic()  # With a check at the start, each run from cron would repeat the lines.
        self._logged = set[tuple[str, str]]()  # Subjects and codes. A text may contain an age, which keeps changing.

    def write_if_due(self) -> None:
        """Log each condition that is new since the last check. Raises DeviceError."""
        if time.monotonic() - self._checked_s < LOG_INTERVAL_S:
            return
        self._checked_s, conditions = time.monotonic(), self._home.conditions
        status = read_status(self._home, self._store, self._outbox, is_routine=True)
        known = {*LOGGED_CODES, *(each.code for each in conditions.logged.copy().values())}
        found = {(c.subject, c.code): c for c in status.conditions if c.since_ms is None and c.code not in known}
        earlier, self._logged = self._logged, set(found)
        for key, condition in found.items():
            if key not in earlier and not conditions.is_closed:
                condition_log.warning("%s", str(condition), extra={"subject": condition.subject})


class Latency:
    """The condition `responses_slow`. No request fails, so nothing else would show the delay.

    Two slow responses in a row report the condition, and two quick responses in a row clear it.
    One quick response is not enough, because a gateway's empty queue admits one request at once.
    """

    def __init__(self, conditions: Conditions) -> None:
        self._conditions, self._was_quick = conditions, False
        self._slow_since_s = math.inf  # When the first of the current series of slow responses arrived.
        self._shown_until_s = -math.inf

    def on_response(self, requested_s: float, received_s: float, wait_s: float) -> None:
        """Judge the response to a small request. A long poll that ends within its wait may have been slow or quick."""
        if received_s - requested_s > SLOW_RESPONSE_S + wait_s:
            self._slow_since_s, self._was_quick = min(self._slow_since_s, received_s), False
            if requested_s >= self._slow_since_s:  # A single stall delays all parallel requests.
                self._shown_until_s = received_s + DELAY_SHOWN_S
                text = f"events and commands can be late: small requests take more than {SLOW_RESPONSE_S:.0f} s"
                self._conditions.report(LATENCY, "responses_slow", text, SLOW_ADVICE)
        elif received_s - requested_s <= SLOW_RESPONSE_S:
            if self._was_quick and received_s >= self._shown_until_s:
                self._conditions.clear(LATENCY, "small requests get quick responses again")
            self._slow_since_s, self._was_quick = math.inf, True

    def on_long_body(self) -> None:
        """Report a response while it arrives, because it may never end."""
        self._shown_until_s = system.uptime_s() + DELAY_SHOWN_S
        text = f"events and commands can be late: a response takes more than {LONG_BODY_S:.0f} s to arrive"
        advice = "If this persists, check the link's speed, and look for a gateway that sends an endless response."
        self._conditions.report(LATENCY, "responses_slow", text, advice)


def read_status(home: Home, store: Store, outbox: Outbox, *, is_routine: bool = False) -> Status:
    """Return the state and all current problems. Raises NotEnrolled.

    A routine check accompanies a sync or a receiver, which reports the database's faults itself. So that check does not
    test the database, and raises its errors. It also leaves out a keyring, which may prompt the user each time.
    """
    try:
        # On a read-only or full disk, the stored conditions may not show that damage stops a sync.
        if not is_routine and (home.is_read_only() or any(c.code == "disk_full" for c in home.conditions.current())):
            with suppress(Repaired):
                store.require_intact()
        identity, streams = read_identity(store), outbox.streams()
        ages_s = {stream.project: outbox.pending_age_s(stream.project) for stream in streams}
        full = outbox.projects_full_of_results()
    except (HomeUnusable, OutboxFull) as error:
        if is_routine:
            raise
        return read_saved_status(home, error)
    except NotEnrolled:
        if not os.path.exists(home.attempts):  # noqa: PTH110 - an I/O error must not end the status
            raise
        if home.is_locked("initialising"):
            advice = "Wait for `postseal device init` to finish, or stop that command and repeat it."
            raise NotEnrolled("there is no device here yet, because an enrolment is still running", advice) from None
        advice = (
            "Run `postseal device init` again. If it fails, follow its advice."
            " Do not copy this home: all copies would share its key."
        )
        raise NotEnrolled("there is no device here yet, because an enrolment did not finish", advice) from None
    try:
        if not is_routine and all(condition.subject != "database" for condition in home.find_stuck()):
            store.require_writable()
    except (HomeUnusable, OutboxFull) as error:
        return _status(home, identity, streams, error)
    has_room = store.space.spare_bytes() > RESERVE_BYTES and home.can_store_file()
    checks_key = not (is_routine and os.path.exists(home.keyring))  # noqa: PTH110 - an I/O error must not raise
    age_s = max(ages_s.values(), default=0)
    status = _status(home, identity, streams, None, age_s, has_room=has_room, checks_key=checks_key)
    conditions = [*status.conditions, *_find_backlog(home, status, ages_s)]
    with suppress(DeviceError):
        refusal = next((each for each in conditions if each.code == SPACE_RESERVED), None)
        if refusal and has_room and not refusal.has_size_limit and outbox.has_ample_room():
            conditions.remove(refusal)
    if full:
        conditions.append(full_of_results_condition(full))
    if store.space.is_using_reserve() and not any(each.code == "disk_full" for each in conditions):
        text = f"the disk under {home.root} is nearly full, so the device uses its reserve"
        conditions.append(Condition("disk", "disk_low", text, SPACE_ADVICE))
    return replace(status, conditions=conditions)


def read_saved_status(home: Home, failure: DeviceError) -> Status:
    """Return the status from the snapshot, because `failure` keeps the database from being read."""
    return _status(home, *read_saved_state(home), failure)


def _is_current(condition: Condition, home: Home, streams: list[Stream], *, has_room: bool) -> bool:
    """Check a stored condition where that is possible offline. Its cause may have ended since the last attempt."""
    prefix, _, project = condition.subject.rpartition(" ")
    if prefix == "project":  # Dropping events can end a block.
        return any(stream.blocked for stream in streams if stream.project == project)
    if condition.subject == "recovery":
        return any(stream.blocked == Reason.SEQUENCE_CONFLICT for stream in streams)
    if condition.subject == "renaming":
        return os.path.exists(home.enrolling)  # noqa: PTH110 - an I/O error must not end the status
    if prefix == "program in":
        return FileLock(home.program_lock(project)).is_held()
    if condition.subject == "outbox" and condition.code in (OutboxFull.code, SPACE_RESERVED):
        # Only the application knows its limit.
        return any(stream.pending or stream.rejected for stream in streams)
    if condition.code == "disk_full" and condition.subject != "results":  # Results wait until the next sync.
        return not has_room or condition.has_size_limit  # This process may have no such limit.
    return condition.code not in {"stuck", "handler_hangs"}  # `Home.find_stuck` and `check_handlers` check the locks.


def _correct_advice(condition: Condition, home: Home, *, has_room: bool) -> Condition:
    """Replace outdated advice. The disk may have room again, and a process that has exited does not retry."""
    if has_room and condition.advice in (SPACE_ADVICE, INODE_ADVICE):
        text = WAITING if condition.subject == "results" else condition.text
        return msgspec.structs.replace(condition, text=text, advice=ROOM_ADVICE)
    if has_room and condition.code == "gap_open":  # The advice for the gap's own cause still applies.
        advice = condition.advice.replace(SPACE_ADVICE, ROOM_ADVICE).replace(INODE_ADVICE, ROOM_ADVICE)
        condition = msgspec.structs.replace(condition, advice=advice)
    if condition.pid and not system.is_running(condition.pid):
        retries = NEXT_RUN_RETRIES
        if (age_s := int(home.conditions.read_age_s(condition.subject))) > RECENT_S:
            retries = f"A run last reported this {_format_duration(age_s)} ago. {retries}"
        return msgspec.structs.replace(condition, advice=condition.advice.replace(RETRIES, retries))
    return condition


def _is_shown_by(condition: Condition, failure: DeviceError, home: Home) -> bool:
    """Whether a condition already states a failure. The code is not enough: `disk_full` can also mean damage."""
    is_only_full = failure.problem == disk_full(home.database).problem
    return condition.code == failure.code and (is_only_full or failure.problem in condition.text)


def _status(
    home: Home,
    identity: Identity | None,
    streams: list[Stream],
    failure: DeviceError | None,
    pending_age_s: float = 0,
    *,
    has_room: bool = False,
    checks_key: bool = True,
) -> Status:
    handlers, rejected = check_handlers(home), sum(stream.rejected for stream in streams)
    stored = [_correct_advice(each, home, has_room=has_room) for each in home.conditions.current()]
    conditions = [each for each in stored if _is_current(each, home, streams, has_room=has_room)]
    sending = next((each for each in conditions if each.subject == "sending"), None)
    conditions = [each for each in conditions if all(each.subject != newer.subject for newer in handlers)]
    conditions += [*handlers, *home.find_stuck(pending_age_s)]
    refused = {each.subject for each in conditions if each.code in REFUSALS}
    if refused - {"reporting"} or (sending and not refused):  # An outage or a refusal needs only one line.
        conditions = [condition for condition in conditions if condition.subject != "reporting"]
    # A refusal stops the upkeep, which then cannot clear an outage. It also explains a refused rotation.
    stopped = (*UPKEEP_SUBJECTS, REFUSED_ROTATION) if refused else ()
    conditions = [each for each in conditions if each.subject not in stopped or each.code in REFUSALS]
    if refusal := next((each for each in conditions if each.subject == "recovery" or each.code in REFUSALS), None):
        advise = partial(msgspec.structs.replace, advice=refusal.advice)  # The service would refuse `init --recover`.
        conditions = [advise(each) if each.code == Reason.SEQUENCE_CONFLICT else each for each in conditions]
    if sending:
        conditions = [each for each in conditions if each.subject not in UPKEEP_SUBJECTS or each.code != sending.code]
    if receiving := next((each for each in conditions if each.subject == "receiving"), None):
        # An outage fails both claims and settlements. Show it only once.
        conditions = [c for c in conditions if not c.subject.startswith("settling") or c.code != receiving.code]
        conditions = [each for each in conditions if each.code != "commands_delayed"]  # Commands have stopped.
    if failure and home.is_read_only():
        text = (
            f"{failure.problem}. If the device runs on another, writable mount of its home, check the status there."
            " Otherwise it stores no new events and runs no commands, but still tries to upload."
            " This status may be outdated, and further problems appear only in the log"
        )
        conditions.append(Condition("database", failure.code, text, failure.advice))
    elif failure and not any(_is_shown_by(each, failure, home) for each in conditions):
        conditions.append(Condition("database", failure.code, failure.problem, failure.advice))
    if identity:
        conditions += _derived_conditions(identity, rejected, is_refused=bool(refused))
        if os.path.exists(home.enrolling):  # noqa: PTH110 - an I/O error must not end the status
            text = "an enrolment did not finish, so the device may lose its access within a week"
            advice = (
                "Run `postseal device init` again with the same tenant, name, URL and code."
                " If the code is refused, use one from `postseal device invite --add-key`."
                " Add --restored if the tenant was created again after a restore."
                f" If the service refused every attempt, you can delete {home.enrolling} instead."
            )
            conditions.append(Condition("enrolment", "enrolment_unfinished", text, advice))
        if checks_key:
            conditions = _merge_key_check(conditions, _check_key(home, identity))
    silence_s = ((identity and identity.since_contact_ms()) or 0) / 1_000
    if (idle_s := min(pending_age_s, home.idle_s("syncing"))) > UNATTENDED_S:
        text = (
            f"by this machine's clock, no process has tried to send the pending events for {idle_s // 3_600:.0f} hours"
        )
        conditions.append(Condition("sending", "unattended", text, SYNC_ADVICE))
    elif min(pending_age_s, silence_s) > UNATTENDED_S and not (sending or home.is_locked("syncing")):
        # A sync that is killed leaves no condition.
        text = "by this machine's clock, no sync has had a response for over an hour, although events are pending"
        conditions.append(Condition("sending", "interrupted", text, INTERRUPTED_ADVICE))
    identity = identity and replace(identity, credential="")  # Applications log the status, or send it elsewhere.
    return Status(identity, streams, rejected, [*conditions, *past_repairs(home.database)])


def _merge_key_check(conditions: list[Condition], fault: Condition | None) -> list[Condition]:
    """A successful check does not remove the application's failure, because the application may have fewer rights."""
    failures = {each.subject: each for each in conditions if each.subject in KEY_USES and each.code in KEY_FAULTS}
    others = [each for each in conditions if each not in failures.values()]
    if fault:
        return [*others, fault]
    for subject, use in KEY_USES.items():  # One line is enough.
        if failure := failures.get(subject):
            note = f"This process can use the key now. If the application can too, its next {use} clears this problem."
            return [*others, msgspec.structs.replace(failure, advice=f"{note} Otherwise: {failure.advice}")]
    return conditions


def _check_key(home: Home, identity: Identity) -> Condition | None:
    try:
        KeyStore(home).find_promptly(identity.keyid)  # Bypass the cache: the next process must be able to load the key.
    except DeviceError as error:
        return Condition("key", error.code, error.problem, error.advice)
    return None


def _find_backlog(home: Home, status: Status, ages_s: Mapping[str, float]) -> Iterator[Condition]:
    """Describe the projects whose events are old, although a sync runs without a fault and the service responds."""
    late = [each.project for each in status.streams if ages_s[each.project] > BACKLOG_S and not each.blocked]
    is_silent = ((status.identity and status.identity.since_contact_ms()) or 0) > RECENT_S * 1_000
    has_fault = any(each.subject == "sending" for each in status.conditions)
    if late and not (is_silent or has_fault) and home.is_locked("syncing"):
        age = _format_duration(int(max(ages_s[project] for project in late)))
        text = f"by this machine's clock, the upload of {name_projects(late)} is {age} behind"
        advice = (
            "If the number of pending events does not fall, the application stores events faster than the link carries"
            " them. Send fewer events, combine small events, or use a faster link."
        )
        yield Condition("backlog", "backlog", text, advice)


def _derived_conditions(identity: Identity, rejected: int, *, is_refused: bool) -> Iterator[Condition]:
    service_now_ms = (identity.contact_ms or 0) + (identity.since_contact_ms() or 0)
    remaining_s = (identity.credential_expires_ms - service_now_ms) // 1_000
    asks_early_renewal = identity.credential_renews_ms <= 0
    if remaining_s <= 0 and not is_refused:  # The refusal's own condition has the same advice.
        text = "by this machine's clock, the credential has expired"
        yield Condition("credential", "credential_may_have_ended", text, f"Sync. If the service refuses it: {NEW_CODE}")
    elif remaining_s > 0 and identity.credential_renews_ms < service_now_ms and not asks_early_renewal:
        text = f"by this machine's clock, the credential expires in {_format_duration(remaining_s)}"
        yield Condition("credential", "credential_ends", text, "Sync before that, or the device may need a new code.")
    if rejected:
        yield rejected_condition(rejected)
    if abs(skew_s := round((identity.skew_ms or 0) / 1_000)) >= MAX_SKEW_S:
        offset = f"{_format_duration(abs(skew_s))} {'ahead of' if skew_s > 0 else 'behind'}"
        text = f"at the last contact, this machine's clock was {offset} the service's"
        advice = "Check this clock, and that of any proxy. A wrong clock misdates events and can stop HTTPS uploads."
        yield Condition("clock", "clock_off", text, advice)


def _format_duration(seconds: int) -> str:
    for unit, length in (("days", 86_400), ("hours", 3_600), ("minutes", 60)):
        if seconds >= 2 * length:
            return f"{seconds // length} {unit}"
    return f"{seconds} s"
