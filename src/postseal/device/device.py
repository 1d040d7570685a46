"""The device inside an application: what it sends is on its own disk at once, and arrives once there is a way."""

import os
import threading
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any, Final, Self
from weakref import WeakSet

from postseal.device import advice, enrolled
from postseal.device.calls import Calls
from postseal.device.conditions import Condition
from postseal.device.connecting import Connected, receiving, sending
from postseal.device.enrolled import Enrolled
from postseal.device.events import Event
from postseal.device.home import Home
from postseal.device.keys import key_place
from postseal.device.outbox import MAX_PENDING, Outbox, Stream
from postseal.device.receiving import Handler, Receiver, ReceiveReport
from postseal.device.renewing import Renewing
from postseal.device.repairing import read_copy, repairs
from postseal.device.store import Store
from postseal.device.syncing import Syncer, SyncReport
from postseal.device.writing import Sent
from postseal.errors import DeviceError, HomeUnusable, NotEnrolled, OutboxFull
from postseal.private_files import close_to_group

PATIENCE_S: Final = 30.0
UNATTENDED_S: Final = 3_600.0
"""A device that is connected tries once a minute."""


@dataclass(frozen=True, slots=True)
class Status:
    """How a device stands, as far as it knows without asking."""

    me: Enrolled | None
    """None where no file says who it is."""
    streams: Sequence[Stream]
    parked: int
    conditions: Sequence[Condition]
    """Everything that is wrong, and what to do."""


class Device:
    """One device, by the home folder that `postseal device init` made. Threads may share it.

    So may a process and the children that it forks, but a child has no part in `connected`: what it keeps is sent by
    the parent, by a block of its own, or by its `sync`.

    `send` needs no network. Leave it, or `close` it, when it is of no more use.

        with Device() as device, device.connected():
            device.send("acknowledgement", {"ackEventId": event_id, "verdict": "applied"})
    """

    def __init__(self, home: Path | str | None = None, *, max_pending: int = MAX_PENDING) -> None:
        """Open the device in `home`: by default what POSTSEAL_DEVICE_HOME says, or the user's own.

        Raises NotEnrolled where there never was one, and HomeUnusable where something of it is missing or damaged.
        """
        self._home = Home.of(home)
        if self._home.is_new:
            raise NotEnrolled(enrolled.NOBODY)
        close_to_group(self._home.root)
        self._keys = key_place(self._home)
        self._store = Store(self._home.database)
        self._sent = threading.Event()
        known = enrolled.Known(self._store, self._keys)
        # One for what is sent, and one for what is waited for.
        self._up, self._down = Calls(known), Calls(known)
        self._renewing = Renewing(self._home, self._store, self._keys, self._up)
        self.outbox = Outbox(self._store, self._keys, max_pending=max_pending)
        self._syncer = Syncer(self._home, self._store, self.outbox, self._up, self._renewing)
        self._receiver = Receiver(
            self._home, self._store, self._down, Renewing(self._home, self._store, self._keys, self._down)
        )
        with _registering:
            _devices.add(self)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Give back files and connections. What waits, waits on."""
        for each in (self._up, self._down, self._store):
            each.close()

    def send(
        self, kind: str, data: Mapping[str, Any], *, idempotency_key: str | None = None, project: str | None = None
    ) -> Sent:
        """Keep an event for the control plane: when this returns it is signed, and on the disk.

        `data` has the members that the protocol gives the kind. `project` can be left out where the device has only
        one. With the `idempotency_key` of an earlier event it is that one again, or EventConflict. Here a key is known
        for a week; after that the service recognises the same event, and refuses another one. Raises EventInvalid,
        EventConflict, OutboxFull, NotEnrolled and HomeUnusable; then nothing was kept.
        """
        [sent] = self.send_all([Event(kind, data, idempotency_key, project)])
        return sent

    def send_all(self, wanted: Sequence[Event]) -> list[Sent]:
        """Keep several events, all of them or none. Much quicker than one by one; raises what `send` does."""
        try:
            sent = self.outbox.add(wanted)
        except (HomeUnusable, OutboxFull) as error:
            self._home.conditions.report("outbox", error.code, f"events are not kept: {error.problem}", error.advice)
            raise
        with suppress(DeviceError):  # The events are stored.
            if self._home.conditions.has("outbox") and not self.outbox.is_full():
                self._home.conditions.clear("outbox")
        self._sent.set()
        return sent

    def sync(self, *, patience_s: float = PATIENCE_S) -> SyncReport:
        """Send what waits, and return when the service has all that it takes.

        Raises Unreachable once nothing went well for `patience_s`, and NotEnrolled.
        """
        return self._syncer.sync(patience_s=patience_s, stop=threading.Event())

    def receive(self, handler: Handler, *, wait_s: int = 0) -> ReceiveReport:
        """Claim what the control plane has for this device, and hand each event to `handler`.

        An event counts as delivered when `handler` returns, and does not come again. If it raises Reject, it does not
        either; after any other exception it does, later. With `wait_s` (up to 30) it waits so long for the first one.
        Raises Unreachable, also where another process of this device goes on receiving, and NotEnrolled.
        """
        return self._receiver.receive(handler, wait_s=wait_s, stop=threading.Event())

    def connected(self, handler: Handler | None = None) -> AbstractContextManager[object]:
        """Send in the background until the block ends, whatever becomes of the network; with `handler`, receive too.

        `handler` runs in a thread of its own. The end waits for it, and a few seconds for what was sent last.
        """
        works = {self._up: sending(self._syncer, self._sent)}
        if handler is not None:
            works[self._down] = receiving(self._receiver, handler)
        return Connected(works, self._sent)

    def status(self) -> Status:
        """How it stands here. Raises NotEnrolled."""
        try:
            me, streams, waiting_s = enrolled.read(self._store), self.outbox.streams(), self.outbox.waiting_s()
        except (HomeUnusable, OutboxFull) as error:
            return _by_copy(self._home, error)
        try:
            self._store.require_writable()
        except (HomeUnusable, OutboxFull) as error:
            return _status(self._home, me, streams, error)
        return _status(self._home, me, streams, waiting_s=waiting_s)

    @classmethod
    def look(cls, home: Path | str | None = None) -> Status:
        """How the device in `home` stands, also where its files cannot be used. Raises NotEnrolled."""
        try:
            with cls(home) as device:
                return device.status()
        except (HomeUnusable, OutboxFull) as error:
            return _by_copy(Home.of(home), error)

    def rotate_key(self) -> str:
        """Sign with a new key from now on, and return its id. Raises Unreachable and NotEnrolled."""
        return self._renewing.rotate()

    def recover(self) -> None:
        """Go on where the service stands, with a new key: after this device was restored from a backup, or cloned.

        What waits here goes out, unless the service has it. Raises Unreachable and NotEnrolled.
        """
        self.rotate_key()
        self._syncer.go_on()

    def before_fork(self) -> None:
        """Let go of what a child must not inherit. It is called where this process forks, as is the next one."""
        self._store.before_fork()

    def after_fork(self, *, in_child: bool) -> None:
        """Go on; a child leaves to its parent what is the parent's."""
        self._store.after_fork(in_child=in_child)
        if in_child:
            self._sent = threading.Event()  # another thread may have been about to use the old one
            self._up.after_fork()
            self._down.after_fork()


def _by_copy(home: Home, trouble: DeviceError) -> Status:
    """The status where the database cannot be read: as its small tables were copied last."""
    me, streams = None, list[Stream]()
    if copy := read_copy(home.database):
        with suppress(KeyError):  # another release has made it
            streams = [Stream(**{each.name: row[each.name] for each in fields(Stream)}) for row in copy["streams"]]
            [me] = [enrolled.of_row(row) for row in copy["device"]] or [None]
    return _status(home, me, streams, trouble)


def _status(
    home: Home,
    me: Enrolled | None,
    streams: Sequence[Stream],
    trouble: DeviceError | None = None,
    waiting_s: float = 0.0,
) -> Status:
    """The status with all conditions. `trouble` is the reason for which the database cannot be used."""
    parked = sum(stream.parked for stream in streams)
    found = home.conditions.current()
    if trouble and trouble.code not in {condition.code for condition in found}:
        found.append(Condition("database", trouble.code, trouble.problem, trouble.advice))
    if me:
        found += advice.conditions(me, parked)
        try:
            key_place(home).find(me.keyid)  # not from memory: the next process of this device needs it as well
        except HomeUnusable as error:
            found.append(Condition("key", error.code, error.problem, error.advice))
    if (idle_s := min(waiting_s, home.idle_s("syncing"))) > UNATTENDED_S:
        found.append(advice.unattended(idle_s))
    found += [repair.condition for repair in repairs(home.database)]
    return Status(me, streams, parked, found)


_registering: Final = threading.RLock()
_devices: Final = WeakSet[Device]()


def _before_fork() -> None:
    _registering.acquire()
    for device in _devices:
        device.before_fork()


def _after_fork(*, in_child: bool) -> None:
    for device in _devices:
        device.after_fork(in_child=in_child)
    _registering.release()


os.register_at_fork(
    before=_before_fork,
    after_in_parent=lambda: _after_fork(in_child=False),
    after_in_child=lambda: _after_fork(in_child=True),
)
