"""Writing into the outbox, within one transaction: who signs, which sequence is next, what an answer asks for."""

import sqlite3
import time
from dataclasses import dataclass, field
from typing import Any, Final

from postseal.device import enrolled, events
from postseal.device.events import Event, Payload
from postseal.device.keys import KeyPlace, SigningKey
from postseal.envelope import dsse, ed25519, names
from postseal.errors import EventConflict, EventInvalid, HomeUnusable, NotEnrolled, Refused
from postseal.rules.sending import Fate, fate

MOVED_AT_ONCE: Final = 1_000


@dataclass(frozen=True, slots=True)
class Sent:
    """An event that is kept, and will arrive under this id and sequence.

    `again` says that its idempotency key had brought the same event before.
    """

    project: str
    sequence: int
    event_id: str
    again: bool = False


@dataclass(frozen=True, slots=True)
class Waiting:
    """An event whose turn it is to go out, as the bytes that go."""

    number: int
    project: str
    sequence: int
    keyid: str
    envelope: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Writer:
    """Who writes, and with which key, within one transaction."""

    database: sqlite3.Connection
    tenant: str
    device: str
    keyid: str
    keys: KeyPlace

    @classmethod
    def of(cls, database: sqlite3.Connection, keys: KeyPlace) -> "Writer":
        """The device that this home has now. Raises NotEnrolled."""
        row = database.execute("SELECT tenant, device, keyid FROM device").fetchone()
        if row is None:
            raise NotEnrolled(enrolled.NOBODY)
        tenant, device, keyid = row
        return cls(database, tenant, device, keyid, keys)

    @property
    def key(self) -> SigningKey:
        """The current key. It is read late, because events that are signed already do not need it."""
        return self.keys.find(self.keyid)

    def is_damaged(self, number: int) -> bool:
        """Whether an event no longer matches its signature. False if its key is gone, so that nobody can tell."""
        payload, keyid, signature = self.row("SELECT payload, keyid, signature FROM events WHERE id = ?", number)
        try:
            secret = self.keys.find(keyid).secret
        except HomeUnusable:
            return False
        return ed25519.sign_with(secret, dsse.pae(dsse.PAYLOAD_TYPE, payload)) != signature

    def row(self, statement: str, *values: object) -> Any:
        """The first row of a statement, None if there is none."""
        return self.database.execute(statement, values).fetchone()

    def project(self, named: str | None) -> str:
        """The project that is meant."""
        found = [row[0] for row in self.database.execute("SELECT project FROM streams WHERE open ORDER BY project")]
        if named is None and len(found) == 1:
            return found[0]
        if named is None or named not in found:
            raise EventInvalid(f"this device writes in {', '.join(found) or 'no project'}: name one of its projects")
        return named

    def sent_before(self, project: str, event: Event) -> Sent | None:
        """The same event, if its idempotency key has brought it before."""
        key = event.idempotency_key
        if not isinstance(key, str) or not names.IDEMPOTENCY_KEY.fullmatch(key):
            return None  # `events.encode` says what is wrong with it
        row = self.row(
            "SELECT sequence, state, reason, payload FROM events WHERE project = ? AND idempotency_key = ?",
            project,
            key,
        )
        if row is None:
            return None
        sequence, state, reason, payload = row
        before = events.decode(payload)
        if before["data"] != {**event.data, "kind": event.kind}:
            raise EventConflict("this idempotency key was used for another event: nothing was kept")
        if state == "parked":
            raise EventConflict(f"this event was refused before ({reason}): retry or drop it in the outbox")
        return Sent(project, sequence, before["eventId"], again=True)

    def take_sequence(self, project: str) -> int:
        """The next free one."""
        [sequence] = self.row("SELECT next FROM streams WHERE project = ?", project)
        self.database.execute("UPDATE streams SET next = next + 1 WHERE project = ?", [project])
        return sequence

    def fill(self, project: str, sequence: int) -> None:
        """Put a heartbeat in a place that would stay empty: nothing above it would ever be contiguous."""
        payload = events.filler(tenant=self.tenant, project=project, device=self.device, sequence=sequence)
        self.insert(project, payload, fills=True)

    def insert(self, project: str, payload: Payload, *, fills: bool = False) -> None:
        """Sign a new event, and keep it."""
        raw = events.encode(payload)
        self.database.execute(
            "INSERT INTO events (project, sequence, idempotency_key, payload, keyid, signature, fills)"
            " VALUES (?, ?, ?, ?, ?, ?, ?)",
            [project, payload["sequence"], payload["idempotencyKey"], raw, self.key.keyid, self.sign(raw), fills],
        )

    def sign(self, payload: bytes) -> bytes:
        """Return the signature of a payload's envelope."""
        return ed25519.sign_with(self.key.secret, dsse.pae(dsse.PAYLOAD_TYPE, payload))

    def settle(self, event: Waiting, refused: Refused | None, now_ms: int) -> Fate | None:
        """Do what one answer asks for; nothing if another process did it before."""
        row = self.row(
            "SELECT e.payload, e.fills, e.sequence < s.overtaken_below FROM events e"
            " JOIN streams s USING (project)"
            " WHERE e.id = ? AND (e.state, e.sequence, e.keyid) = ('pending', ?, ?)",
            event.number,
            event.sequence,
            event.keyid,
        )
        if row is None:
            return Fate.WAIT
        if refused is None:
            self._end(event, "acknowledged", None, now_ms)
            return None
        payload, fills, overtaken = row
        is_current = event.keyid == self.keyid
        chosen = fate(refused.reason, key_is_current=is_current, overtaken=bool(overtaken), fills=bool(fills))
        if chosen in (Fate.BLOCK, Fate.SIGN_AGAIN, Fate.RENUMBER) and self.is_damaged(event.number):
            chosen = Fate.PARK  # the disk has changed it: that says nothing of the others
        match chosen:
            case Fate.SIGN_AGAIN:
                self.database.execute(
                    "UPDATE events SET keyid = ?, signature = ? WHERE id = ?",
                    [self.key.keyid, self.sign(payload), event.number],
                )
            case Fate.RENUMBER:
                self.move(event.number, event.project, payload)
            case Fate.PARK:
                self._end(event, "parked", refused, now_ms)
                self.fill(event.project, event.sequence)
            case Fate.ARRIVED:
                self.database.execute("DELETE FROM events WHERE id = ?", [event.number])
                self.fill(event.project, event.sequence)
            case Fate.DROP:
                self.database.execute("DELETE FROM events WHERE id = ?", [event.number])
            case Fate.WAIT | Fate.BLOCK:
                pass
        return chosen

    def move(self, number: int, project: str, payload: bytes) -> int:
        """Give an event the next free sequence of this device's stream, and sign it anew."""
        sequence = self.take_sequence(project)
        route = {"tenant": self.tenant, "project": project, "producer": self.device}
        raw = events.encode(events.decode(payload) | {"sequence": sequence, "route": route})
        self.database.execute(
            "UPDATE events SET state = 'pending', reason = NULL, detail = NULL, ended_ms = NULL, sequence = ?,"
            " payload = ?, keyid = ?, signature = ? WHERE id = ?",
            [sequence, raw, self.key.keyid, self.sign(raw), number],
        )
        return sequence

    def _end(self, event: Waiting, state: str, refused: Refused | None, now_ms: int) -> None:
        reason, detail = (refused.reason, refused.detail or None) if refused else (None, None)
        ended_ms = max(now_ms, time.time_ns() // 1_000_000)  # either clock may be wrong: nothing is pruned too early
        self.database.execute(
            "UPDATE events SET state = ?, reason = ?, detail = ?, ended_ms = ? WHERE id = ?",
            [state, reason, detail, ended_ms, event.number],
        )


def readdress(database: sqlite3.Connection, keys: KeyPlace) -> None:
    """Let all that waits go out in the name of the device that this home has now, in the same order.

    What the service acknowledged to the device of before is forgotten: its sequences were another stream's.
    """
    writer = Writer.of(database, keys)
    database.execute("DELETE FROM events WHERE state = 'acknowledged' OR (state = 'pending' AND fills)")
    # Their places are given out anew. A million of them are never in the memory at once.
    database.execute("UPDATE events SET sequence = -sequence WHERE state = 'pending'")
    while waiting := database.execute(
        "SELECT id, project, payload FROM events WHERE state = 'pending' AND sequence < 0"
        " ORDER BY project, sequence DESC LIMIT ?",
        [MOVED_AT_ONCE],
    ).fetchall():
        for number, project, payload in waiting:
            if writer.is_damaged(number):
                database.execute(
                    "UPDATE events SET state = 'parked', reason = 'signature_invalid' WHERE id = ?", [number]
                )
            else:
                writer.move(number, project, payload)
