"""Reports the outbox, faults, the free disk space and the client's version to the service."""

import errno
import hashlib
import math
import os
import re
import threading
import time
from contextlib import suppress
from dataclasses import fields
from functools import cache, partial
from pathlib import Path
from typing import Final

import msgspec

from postseal.device import system
from postseal.device.identity import REFUSALS, Identity, Renewer, read_identity
from postseal.device.keys import KEY_FAULTS, KeyStore
from postseal.device.network.http import HttpClient, upkeep_pause_s
from postseal.device.receiving.watcher import expire_markers
from postseal.device.sending.outbox import Outbox, Stream
from postseal.device.storage.conditions import ABANDONED_S, KEY_CODES
from postseal.device.storage.home import Home
from postseal.device.storage.repair import list_losses, read_snapshot
from postseal.device.storage.store import Locked, Store
from postseal.errors import (
    DeviceError,
    HomeUnusable,
    KeyUnusable,
    NotEnrolled,
    OutboxFull,
    Repaired,
    Unreachable,
)
from postseal.private_files import exists, replace_private
from postseal.wire import report
from postseal.wire.envelope import MAX_INTEGER
from postseal.wire.report import DeviceReport, Fault, FaultReport, OutboxReport, RejectedEvent, ReportReceipt

REPORT_INTERVAL_S: Final = 55.0  # Shorter than the time between two syncs of an idle device.
SMALL_REPORT_BYTES: Final = 16_384  # Some proxies refuse a larger body.
SYNC_PAUSE_S: Final = 26 * 3_600.0  # A timer may sync only once a day. Older events count as stalled.
RECEIVE_PAUSE_S: Final = 900.0  # A timer may run the receiver. The service's alert allows the same time.
NO_RECEIVER: Final = ("receiver", "not_receiving")  # A condition's subject and code.
START_RECEIVER: Final = (
    "Start the application with a handler, or run `postseal device receive --follow --exec PROGRAM`."
)
CLAIM_SUBJECTS: Final = ("command", "failed command", "prompt delivery", "settling", "receiving")  # Prefixes.


class Reporter:
    """Sends the reports of one device."""

    def __init__(self, home: Home, store: Store, outbox: Outbox, http: HttpClient, renewer: Renewer) -> None:
        self._home, self._store, self._outbox, self._http, self._renewer = home, store, outbox, http, renewer
        self._sent_s = self._paused_until_s = -math.inf
        self._problems: list[tuple[str, int, str | None]] = []
        self._had_backlog = False  # In the latest report.

    def make_due(self) -> None:
        """Send the next report even if nothing has changed."""
        self._sent_s = -math.inf

    def send_if_due(self, stop: threading.Event) -> ReportReceipt | None:
        """Report once a minute, or sooner if the problems have changed or the reported backlog has drained.

        Return the response, if there is one. A failure is not raised, because it must not stop the events.
        """
        if stop.is_set() or time.monotonic() < self._paused_until_s:
            return None
        streams = list[Stream]()
        with suppress(DeviceError, OSError):  # `_send` reads the streams again, and reports the fault.
            streams = self._outbox.streams()
        problems = [(stream.project, stream.rejected, stream.blocked) for stream in streams]
        has_backlog = any(stream.pending and not stream.blocked for stream in streams)
        has_changed = problems != self._problems or (self._had_backlog and not has_backlog)
        if has_changed or time.monotonic() - self._sent_s >= REPORT_INTERVAL_S:
            self._problems, self._had_backlog, self._sent_s = problems, has_backlog, time.monotonic()
            with suppress(DeviceError, OSError):
                return self._send(streams, stop)
        return None

    def _send(self, streams: list[Stream], stop: threading.Event) -> ReportReceipt | None:
        conditions = self._home.conditions
        try:
            document = msgspec.to_builtins(self._describe(streams or self._outbox.streams()))
            response = self._renewer.send_signed(partial(self._http.post, report.REPORT_PATH, document), stop)
            receipt = response.read(ReportReceipt)
        except (HomeUnusable, OutboxFull) as error:
            # Uploads need no key. In a process that only syncs, the report alone reveals a key fault.
            if error.code in KEY_FAULTS and not self._is_refused():
                conditions.report_error("reporting", error, "the device's status report fails")
            self._send_fault(error)
        except NotEnrolled as error:  # An idle device makes no other request that would show this.
            if not stop.is_set():
                conditions.report("reporting", error.code, error.problem, error.advice)
        except Unreachable as error:
            self._paused_until_s = time.monotonic() + upkeep_pause_s(self._sent_s)
            # This condition would outlast an outage that `sending` shows.
            if not (stop.is_set() or self._is_refused() or conditions.get("sending")):
                text = f"the device's status report fails: {error.problem}"
                conditions.report("reporting", "report_failed", text, error.advice)
        else:
            conditions.clear("reporting")
            self._check_receiver(receipt)
            return receipt
        return None

    def _is_refused(self) -> bool:
        """Whether the service has refused an earlier report. A local fault or an outage must not hide a refusal."""
        return bool((known := self._home.conditions.get("reporting")) and known.code in REFUSALS)

    def _send_fault(self, error: HomeUnusable | OutboxFull) -> None:
        """Tell the service why the device cannot report. The key may be the problem, so this is not signed."""
        if fault := _name_fault(self._home, error):
            try:
                self._http.send(report.FAULT_PATH, msgspec.json.encode(FaultReport(fault)), "application/json")
            except HomeUnusable, OutboxFull:  # The credential is in the database.
                send_fault_from_snapshot(self._home, self._http, error)

    def _check_receiver(self, receipt: ReportReceipt) -> None:
        """Many devices only send, so a missing receiver is a problem only while commands wait."""
        home = self._home
        if not receipt.has_overdue_commands:
            home.conditions.clear("receiver")
            for each in home.conditions.current():  # Without a receiver, no claim would ever clear these.
                if each.subject.startswith(CLAIM_SUBJECTS) and each.code not in KEY_CODES and not self._has_receiver():
                    home.conditions.expire(each.subject, ABANDONED_S)
            if any(home.root.glob("handling.*")) and not self._has_receiver():
                expire_markers(home, ABANDONED_S)
        elif not (self._has_receiver() or self._find_fault()):  # A fault also stops a running receiver.
            problem = "commands wait, and no process receives them"
            home.conditions.report(*NO_RECEIVER, problem, START_RECEIVER)
        elif stuck := next((each for each in home.find_stuck() if each.subject == "receiving"), None):
            home.conditions.report("receiver", stuck.code, stuck.text, stuck.advice)  # That process cannot log it.

    def _has_receiver(self) -> bool:
        """Whether a process has just received, or still holds the lock."""
        home = self._home
        age_s = home.read_polled_age_s()  # Unlike `idle_s`, this ignores a suspension and a step of the clock.
        has_just_received = 0 <= age_s < RECEIVE_PAUSE_S or 0 < home.idle_s("receiving") < RECEIVE_PAUSE_S
        return has_just_received or home.is_locked("receiving")

    def _find_fault(self) -> Fault | None:
        """Test whether the device could store an event. A stored condition alone can outlast its cause."""
        try:
            if not exists(self._home.keyring):  # A keyring may prompt the user each time.
                KeyStore(self._home).find(read_identity(self._store).keyid)  # A new KeyStore has no cached key.
            self._store.require_writable()
        except (HomeUnusable, OutboxFull) as error:
            return _name_fault(self._home, error)
        has_send_failed = self._home.conditions.get("outbox")  # Until then, events fit into the database's free pages.
        return "disk_full" if has_send_failed and self._store.space.spare_bytes() <= 0 else None

    def _describe(self, streams: list[Stream]) -> DeviceReport:
        """Describe the outboxes that need attention most, if not all fit."""
        outboxes, fault = list[OutboxReport](), self._find_fault()
        keys = self._home.conditions.get("signing keys")
        if keys and exists(self._home.polled):  # Many devices only send.
            fault = fault or keys.code
        idle_s = 0.0 if self._home.is_locked("syncing") else min(self._home.idle_s("syncing"), SYNC_PAUSE_S)
        for each in streams:
            age_s = self._outbox.pending_age_s(each.project) if each.pending else 0
            figures = each.pending, _clamp(age_s, report.MAX_COUNT), each.rejected
            full = OutboxFull.code if each.rejected >= self._outbox.max_pending else None  # No sync makes room.
            blocked = each.blocked or fault or full
            outboxes.append(OutboxReport(each.project, *figures, blocked, awaits_sync=0 < age_s < idle_s))
        outboxes.sort(key=lambda each: (each.blocked == fault, not each.rejected, -each.oldest_age_s, not each.waiting))
        del outboxes[report.MAX_STREAMS :]
        rejected = [
            RejectedEvent(
                each.number, each.project, *map(_printable, (each.data.get("kind"), each.reason, each.detail))
            )
            for each in self._outbox.entries("rejected", limit=report.MAX_LISTED)
            if any(each.project == stream.project for stream in streams)  # A damaged name would fail the whole report.
        ]
        free_bytes = self._measure_free_bytes()
        losses = list_losses(self._home.database, read_identity(self._store).tenant)
        lost = _clamp(sum(report.UNKNOWN_LOSS if each is None else each for each in losses), report.MAX_COUNT) or None
        document = DeviceReport(read_version(), self._instance(), outboxes, rejected, free_bytes, lost)
        for idle in [each for each in outboxes[:0:-1] if each.blocked == fault and not (each.rejected or each.waiting)]:
            if len(msgspec.json.encode(document)) <= SMALL_REPORT_BYTES:
                break
            document.outboxes.remove(idle)
        return document

    def _measure_free_bytes(self) -> int | None:
        """Return the spare space. Return None if it is unknown, or if it would raise a false alert for a small disk."""
        spare_bytes = self._outbox.measure_spare_bytes()
        with suppress(OSError):
            total_bytes, _ = system.disk_bytes(self._home.root)  # A quota does not count, because its size is unknown.
            if total_bytes / 10 <= spare_bytes < report.DISK_LOW_BYTES:  # The service does not know the disk's size.
                return None
        return None if math.isinf(spare_bytes) else _clamp(spare_bytes, MAX_INTEGER)

    def _instance(self) -> str:
        """Return a value that changes whenever the home is in another boot or directory, or the file is damaged.

        Each value is random, because the service takes the return of an earlier value for a clone.
        If the file cannot be replaced, its value stays in use. A value that is not stored would look like a clone as
        soon as another process reports the stored value again.
        """
        file = self._home.root / "instance"
        place = f"{system.read_boot_id()} {self._home.root.stat().st_ino}"
        if stored := _read_instance(file, place):
            return stored
        new = os.urandom(8).hex()
        with suppress(DeviceError, OSError), self._store.transaction(durable=False):
            if not _read_instance(file, place):  # Under the write lock, only the first process stores its value.
                replace_private(file, _encode_instance(new, place).encode())
        return _read_instance(file, None) or new


def send_fault_from_snapshot(home: Home, http: HttpClient, error: HomeUnusable | OutboxFull) -> None:
    """Tell the service why the database is unreadable. This is a last resort, because a snapshot can be outdated."""
    with suppress(DeviceError, OSError):
        saved, _ = read_saved_state(home)
        if saved and (fault := _name_fault(home, error)):
            http.probe(saved.url, report.FAULT_PATH, saved.credential, msgspec.json.encode(FaultReport(fault)))


def read_saved_state(home: Home) -> tuple[Identity | None, list[Stream]]:
    """Return the identity and the streams from the database's snapshot."""
    if snapshot := read_snapshot(home.database):
        with suppress(KeyError):  # Another release wrote the snapshot.
            streams = [Stream(*(row[column.name] for column in fields(Stream))) for row in snapshot["streams"]]
            return next(map(Identity.from_row, snapshot["device"]), None), streams
    return None, []


def _name_fault(home: Home, error: HomeUnusable | OutboxFull) -> Fault | None:
    if isinstance(error, Locked | Repaired):  # These errors pass, and the next report may be a day away.
        return None
    if isinstance(error, KeyUnusable) and system.find_write_errno(home.root) != errno.EIO:
        return "key_unusable"
    if home.is_read_only():
        return "disk_read_only"
    return "disk_full" if isinstance(error, OutboxFull) else "home_unusable"


def _read_instance(file: Path, place: str | None) -> str | None:
    """Return the stored value, unless the file is damaged. With `place`, the file must have been written there."""
    try:
        content = file.read_text("ascii", "replace")
    except FileNotFoundError:
        return None
    except OSError:
        with suppress(OSError):  # If the old value became readable again, the device would look cloned.
            file.unlink()
        return None
    value = content.partition(" ")[0]
    if place is None:
        return value if re.fullmatch("[0-9a-f]{16}", value) else None
    return value if content == _encode_instance(value, place) else None


def _encode_instance(value: str, place: str) -> str:
    checksum = hashlib.sha256(f"{place} {value}".encode()).hexdigest()[:16]
    return f"{value} {checksum}"


def _clamp(value: float, highest: int) -> int:
    return int(min(max(value, 0), highest))


def _printable(value: object) -> str:
    return re.sub("[^ -~]", "?", str(value or "")[: report.MAX_TEXT_CHARACTERS])


@cache
def read_version() -> str:
    """Return this package's version, or `unknown`."""
    from importlib import metadata  # noqa: PLC0415 - a slow import, which `postseal device send` does not need

    with suppress(metadata.PackageNotFoundError):  # A bundled application may have no metadata.
        return metadata.version("postseal")
    return "unknown"
