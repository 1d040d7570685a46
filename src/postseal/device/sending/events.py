"""The events of a device, and the changes to a single event inside a transaction of the outbox.

An event gets its sequence and signature in the transaction that stores it, and is always sent as the same bytes. Only
a refusal changes it (`rules/sending.py`): it is signed with a newer key, renumbered, or rejected. A filler heartbeat
takes the sequence of a rejected event, so that the stream has no gap. The event id and idempotency key never change.
An event that was rejected as `kind_unknown` has its kind in `detail`, and is queued again once the service knows it.

The service may already have an event under another sequence, if the device was restored and the application repeats it.
The event then counts as acknowledged, and its sequence is negated, so that a filler can take it.
"""

import hashlib
import re
import sqlite3
import time
from array import array
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final, cast
from uuid import UUID

import msgspec

from postseal.correlation import new_correlation_id
from postseal.device.keys import KeyStore, SigningKey
from postseal.device.storage.database import Damaged
from postseal.device.storage.repair import checksum_event
from postseal.errors import (
    PATTERNS,
    DeviceError,
    EventConflict,
    EventInvalid,
    HomeUnusable,
    OutboxFull,
    Reason,
    Refused,
)
from postseal.rules.sending import RefusalAction, choose_action
from postseal.wire.envelope import canonical_json, is_canonical
from postseal.wire.payload import (
    CUSTOM_KIND,
    IDEMPOTENCY_KEY,
    LATEST_MS,
    PROTOCOL,
    RESULT_KEY_PREFIX,
    SCHEMA_VERSION,
    Kind,
    Kinds,
    encode_payload,
)

MAX_PATH_CHARACTERS: Final = 100  # In the description of an invalid member.
MEMBER_NAME: Final = re.compile("[A-Za-z0-9_.:@$-]{1,64}")  # As in the meta-schema of kinds.
FIELD_NAME: Final = re.compile("[A-Za-z_][A-Za-z0-9_]{0,23}")  # An error may quote such a key. Most tokens are longer.
RESULT_KEY: Final = re.compile(RESULT_KEY_PREFIX + "[0-9a-f]{64}")
MAX_LEVELS: Final = 64  # The service cannot parse much deeper data, which would look like damage in transit.
PAYLOAD_ROWS: Final = 50  # Whole payloads to hold in memory.
# The flag may be damaged, so the payload must also have the values of `make_heartbeat`.
IS_FILLER: Final = """(is_filler AND instr(payload, CAST('"heartbeat","queueDepth":0,"uptimeMs":0}' AS blob)))"""

decode_payload: Final = msgspec.json.Decoder(dict[str, Any]).decode


@dataclass(frozen=True, slots=True)
class Event:
    """An event to send. `data` excludes `kind`, and is copied. `project` is optional if the device has only one."""

    kind: str
    data: Mapping[str, Any] = field(repr=False)
    idempotency_key: str | None = None
    project: str | None = None

    def __post_init__(self) -> None:
        # A loop may reuse one dict for all events of a `send_all`.
        with suppress(RecursionError):  # Storing the event reports this.
            object.__setattr__(self, "data", _copy(self.data))


def _copy(value: object) -> object:
    if isinstance(value, list):
        return [_copy(each) for each in cast("list[object]", value)]
    if not isinstance(value, str | int | float) and isinstance(value, Mapping):  # The first check is much faster.
        return {key: _copy(each) for key, each in cast("Mapping[object, object]", value).items()}
    return value


@dataclass(frozen=True, slots=True)
class Sent:
    """A stored event. `again` is true if the same event was already stored under its idempotency key."""

    project: str
    sequence: int
    event_id: str
    again: bool = False


@dataclass(frozen=True, slots=True)
class PendingEvent:
    """An unacknowledged event with its encoded envelope."""

    number: int
    project: str
    sequence: int
    keyid: str
    envelope: bytes = field(repr=False)


def _find_fault(data: object) -> str | None:
    """Report null, odd member names and deep nesting. No schema allows them, so the device does not need the schema."""
    values = [data]
    for _ in range(MAX_LEVELS):
        level, values = values, list[object]()
        for value in level:
            if value is None:
                return "$.data contains None (null): leave the member out"
            if isinstance(value, dict):
                members = cast("dict[str, object]", value)
                if not all(map(MEMBER_NAME.fullmatch, members)):
                    return "$.data has a key that is not 1 to 64 of A-Z a-z 0-9 _ . : @ $ -: send such a map as a list"
                values.extend(members.values())
            elif isinstance(value, list):
                values.extend(cast("list[object]", value))
        if not values:
            return None
    return f"$.data has more than {MAX_LEVELS} levels: flatten it"


class _AnyKind(Mapping[str, Kind]):
    """Accepts every custom kind (a name with a dot). Only the service has their schemas."""

    def __getitem__(self, name: str) -> Kind:
        if not CUSTOM_KIND.fullmatch(name):
            raise KeyError(name)
        return Kind(name, {}, _find_fault)

    def __iter__(self) -> Iterator[str]:
        return iter(())

    def __len__(self) -> int:
        return 0


ANY_KIND: Final[Kinds] = _AnyKind()


class KeyNeeded(DeviceError):
    """Rolls back a transaction that needs a key from the keyring. A wait for the keyring would block other writers."""

    def __init__(self, keyid: str) -> None:
        super().__init__("a key is not loaded from the system's keyring yet", "Try again.")
        self.keyid = keyid


class EventWriter:
    """Changes events inside one transaction. It loads the private key only to sign: acknowledgements need none.

    The writer raises KeyNeeded instead of asking a keyring. `key_failures` is the result of `KeyStore.load`.
    """

    def __init__(self, database: sqlite3.Connection, keys: KeyStore, key_failures: Mapping[str, HomeUnusable]) -> None:
        self.database, self._keys, self._key_failures = database, keys, key_failures
        self._tenant, self._device, self._keyid = self.row("SELECT tenant, device, keyid FROM device")

    def row(self, statement: str, *values: object) -> Any:
        """Return the first row of a statement, or None."""
        return self.database.execute(statement, values).fetchone()

    def add(self, event: Event, max_pending: int, refusals: Mapping[str, OutboxFull]) -> Sent:
        """Store an event under the next sequence, unless it is a repeat. See `Device.send` for the errors.

        `refusals` has an error for each project that may take no more disk space.
        """
        for name in ("kind", "idempotency_key", "project"):
            if not isinstance(value := getattr(event, name), str | None):
                raise EventInvalid(f"an event's {name} must be a string, not {type(value).__name__}")
        select = "SELECT project, pending + rejected FROM streams WHERE open ORDER BY project"
        counts: dict[str, int] = dict(self.database.execute(select).fetchall())
        project = next(iter(counts)) if event.project is None and len(counts) == 1 else event.project
        if project is None or project not in counts:
            names = ", ".join(counts) or "it has none"
            raise EventInvalid(f"pass one of this device's projects as `project` or --project: {names}")
        if (key := event.idempotency_key) is not None and not IDEMPOTENCY_KEY.fullmatch(key):
            raise EventInvalid(f"idempotency_key must have {PATTERNS[IDEMPOTENCY_KEY.pattern]}")
        if key is not None and RESULT_KEY.fullmatch(key) and event.kind != "command-result":
            raise EventInvalid("this idempotency_key is reserved for the results of commands: use another prefix")
        if not isinstance(cast("object", event.data), Mapping):
            raise EventInvalid(f"an event's data must be a dict, not {type(event.data).__name__}")
        if event.data.get("kind", event.kind) != event.kind:
            raise EventInvalid("the member `kind` is reserved for the event's kind: rename it in the data")
        if duplicate := self._find_duplicate(project, event):
            return duplicate
        if project in refusals:
            raise refusals[project]
        if counts[project] >= max_pending:
            advice = "Let the device sync. Rejected events count too: see `postseal device outbox list`."
            raise OutboxFull(f"the outbox of {project} is full ({counts[project]} events): nothing was stored", advice)
        return self._insert(project, self._next_sequence(project), event)

    def add_result(self, result: Event) -> None:
        """Store a command's result, even in a project that the device has left. EventInvalid changes nothing."""
        if (row := self.row("SELECT project, next FROM streams WHERE project = ?", result.project)) is None:
            raise EventInvalid(f"this device has no stream in {result.project}")
        project, sequence = row
        with suppress(EventConflict):  # A repair lost the record of the command. The first result stands.
            if not self._find_duplicate(project, result):
                self._insert(project, sequence, result)
                self._next_sequence(project)

    def drop_replaced_result(self, key: str, result: Event) -> bool:
        """Delete the result with `key` if it names the same command id. Return whether it did.

        An intent that a restored service signs again keeps its id. The service then refuses the earlier result.
        """
        select = """
            SELECT id, project, sequence, state, ended_ms, payload FROM events
            WHERE project = ? AND idempotency_key = ?"""
        if (row := self.row(select, result.project, key)) is None:
            return False
        number, project, sequence, state, ended_ms, payload = row
        data: dict[str, Any] = read_member(payload, "data") or {}
        if data.get("command") != result.data["command"]:
            return False
        self.database.execute("DELETE FROM events WHERE id = ?", [number])
        if state != "rejected" and sequence > 0:  # A rejected event or a repeat already has a filler.
            self.fill(project, [sequence])
            # A gap would count as a lost event. An acknowledged filler is sent only if the service lacks the sequence.
            if state == "acknowledged":
                update = "UPDATE events SET state = ?, reason = 'replaced', ended_ms = ? WHERE id = last_insert_rowid()"
                self.database.execute(update, [state, ended_ms])
        return True

    def _find_duplicate(self, project: str, event: Event) -> Sent | None:
        if (key := event.idempotency_key) is None:
            return None
        select = "SELECT sequence, state, reason, payload FROM events WHERE project = ? AND idempotency_key = ?"
        if (row := self.row(select, project, key)) is None:
            return None
        sequence, state, reason, raw = row
        try:
            stored = decode_payload(raw)
            data, event_id, route = stored["data"], stored["eventId"], stored["route"]
            is_same_key = (route["project"], stored["idempotencyKey"]) == (project, key)
        except ValueError, KeyError, TypeError:
            raise Damaged from None
        if not is_same_key:  # The index points to another event.
            raise Damaged
        new_data = {**event.data, "kind": event.kind}
        if not is_canonical(canonical_json(data), new_data):
            if event_id != _event_id(key, route, new_data):  # The id is a hash of the original data.
                raise EventConflict("this idempotency key was used for another event: nothing was stored")
            if state != "acknowledged":  # Otherwise the service has the intact data.
                raise EventConflict("the stored copy of this event is damaged: sync, drop it, and then send it again")
        if state == "rejected" and reason != Reason.KIND_UNKNOWN:
            raise EventConflict(f"this event was rejected before ({reason}): retry or drop it in the outbox")
        return Sent(project, abs(sequence), event_id, again=True)

    def _next_sequence(self, project: str) -> int:
        [sequence] = self.row("SELECT next FROM streams WHERE project = ?", project)
        self.database.execute("UPDATE streams SET next = next + 1 WHERE project = ?", [project])
        return sequence

    def _insert(self, project: str, sequence: int, event: Event, *, is_filler: bool = False) -> Sent:
        route = {"tenant": self._tenant, "project": project, "producer": self._device}
        data = {**event.data, "kind": event.kind}
        # All results of a command have one id, so the service's `event_conflict` shows that it has the first.
        event_id = _event_id(event.idempotency_key, route, {} if event.kind == "command-result" else data)
        key = event_id if event.idempotency_key is None else event.idempotency_key
        payload = {
            "protocol": PROTOCOL,
            "schemaVersion": SCHEMA_VERSION,
            "route": route,
            "eventId": event_id,
            "idempotencyKey": key,
            "sequence": sequence,
            "issuedAtMs": min(max(time.time_ns() // 1_000_000, 0), LATEST_MS),  # A wrong clock must not stop sending.
            "data": data,
        }
        insert = """
            INSERT INTO events (project, sequence, idempotency_key, is_filler, payload, keyid, signature, checksum)
            VALUES (?, ?, ?, ?, ?, ?, ?, ?)"""
        self.database.execute(insert, [project, sequence, key, is_filler, *self._sign(_encode(payload))])
        return Sent(project, sequence, event_id)

    def _sign(self, payload: bytes) -> tuple[bytes, str, bytes, int]:
        signature = self._find_key(self._keyid).sign(payload)
        return payload, self._keyid, signature, checksum_event(payload, signature)

    def _find_key(self, keyid: str) -> SigningKey:
        if self._keys.may_wait(keyid):
            raise self._key_failures.get(keyid) or KeyNeeded(keyid)
        return self._keys.find(keyid)

    def fill(self, project: str, sequences: Iterable[int]) -> None:
        """Store fillers under sequences that have no event."""
        for sequence in sequences:
            self._insert(project, sequence, make_heartbeat(project), is_filler=True)

    def is_damaged(self, number: int) -> bool:
        """Whether an event has the wrong tenant, project or signature. Without its key, the checksum decides."""
        select = "SELECT project, payload, keyid, CAST(signature AS blob), checksum FROM events WHERE id = ?"
        if (row := self.row(select, number)) is None:
            return False
        project, payload, keyid, signature, checksum = row
        route = read_member(payload, "route") if isinstance(payload, bytes) else None
        if not isinstance(route, dict) or route | {"tenant": self._tenant, "project": project} != route:
            return True
        with suppress(HomeUnusable):
            return self._find_key(keyid).sign(payload) != signature
        return signature is None or checksum_event(payload, signature) != checksum

    def settle(self, event: PendingEvent, refused: Refused | None, now_ms: int) -> RefusalAction | None:
        """Apply the service's verdict, and return the action taken. None means acknowledged."""
        select = f"""
            SELECT e.payload, {IS_FILLER}, e.sequence < s.overtaken_below FROM events e JOIN streams s USING (project)
            WHERE e.id = ? AND (e.state, e.sequence, e.keyid) = ('pending', ?, ?)"""  # noqa: S608 - a constant
        if (row := self.row(select, event.number, event.sequence, event.keyid)) is None:
            return RefusalAction.WAIT  # Another process has changed the event.
        finish = "UPDATE events SET state = ?, reason = ?, detail = ?, ended_ms = ? WHERE id = ?"
        ended_ms = max(now_ms, time.time_ns() // 1_000_000)  # Either clock may be wrong. Never prune too early.
        if refused is None:
            self.database.execute(finish, ["acknowledged", None, None, ended_ms, event.number])
            return None
        payload, is_filler, is_overtaken = row
        if refused.reason is Reason.BODY_TOO_LARGE and self._shorten_result(event, payload):
            return RefusalAction.RENUMBER
        is_current = event.keyid == self._keyid
        action = choose_action(
            refused.reason, key_is_current=is_current, is_overtaken=is_overtaken, is_filler=is_filler
        )
        needs_intact_data = action in (RefusalAction.BLOCK, RefusalAction.SIGN_AGAIN, RefusalAction.RENUMBER)
        if needs_intact_data and self.is_damaged(event.number):
            action = RefusalAction.REJECT  # Damaged data must neither be signed nor block other events.
        if action is RefusalAction.SIGN_AGAIN:
            update = "UPDATE events SET payload = ?, keyid = ?, signature = ?, checksum = ? WHERE id = ?"
            self.database.execute(update, [*self._sign(payload), event.number])
        elif action is RefusalAction.RENUMBER and not self.renumber_or_reject(event.number, event.project, payload):
            return RefusalAction.REJECT  # The old sequence is taken, so it needs no filler.
        elif action is RefusalAction.REJECT:
            is_unknown = refused.reason is Reason.KIND_UNKNOWN
            detail = (read_member(payload, "data") or {"kind": None}).get("kind") if is_unknown else refused.detail
            self.database.execute(finish, ["rejected", refused.wire_reason, detail or None, ended_ms, event.number])
        elif action is RefusalAction.ARRIVED:
            self.database.execute(finish, ["acknowledged", None, None, ended_ms, event.number])
            self.database.execute("UPDATE events SET sequence = -sequence WHERE id = ?", [event.number])
        elif action is RefusalAction.DROP:
            self.database.execute("DELETE FROM events WHERE id = ?", [event.number])
        if action in (RefusalAction.REJECT, RefusalAction.ARRIVED):
            self.fill(event.project, [event.sequence])
        return action

    def _shorten_result(self, event: PendingEvent, raw: bytes) -> bool:
        """Queue a result again without its value, because the command's sender waits for it. Else return False."""
        if not has_result_value(raw) or self.is_damaged(event.number):
            return False
        data = {name: value for name, value in read_member(raw, "data").items() if name != "value"}
        text = (
            "the handler's return value is too large: return less, or raise the limit that refused it:"
            " the service's max_payload_bytes, or a proxy's limit for request bodies"
        )
        payload = decode_payload(raw) | {"data": data | {"code": "value_invalid", "text": text}}
        # The original may have arrived before the limit was lowered. Reusing its sequence would then block the stream.
        self.renumber(event.number, event.project, canonical_json(payload))
        self.fill(event.project, [event.sequence])
        return True

    def renumber_or_reject(self, number: int, project: str, raw: bytes) -> bool:
        """Return False if the event was rejected: it is damaged, or a longer sequence or name makes it too large."""
        if self.is_damaged(number):
            reject = "UPDATE events SET state = 'rejected', reason = 'signature_invalid' WHERE id = ?"
            self.database.execute(reject, [number])
            return False
        try:
            self.renumber(number, project, raw)
        except EventInvalid as error:
            reject = "UPDATE events SET state = 'rejected', reason = 'payload_invalid', detail = ? WHERE id = ?"
            self.database.execute(reject, [error.problem, number])
            return False
        return True

    def renumber(self, number: int, project: str, raw: bytes) -> Sent:
        """Queue an event under the next sequence, with the current name and key. Raises EventInvalid."""
        [sequence] = self.row("SELECT next FROM streams WHERE project = ?", project)
        payload = decode_payload(raw)
        payload.update(sequence=sequence, route={"tenant": self._tenant, "project": project, "producer": self._device})
        update = """
            UPDATE events SET state = 'pending', reason = NULL, detail = NULL, ended_ms = NULL, losses = NULL,
                sequence = ?, payload = ?, keyid = ?, signature = ?, checksum = ?
            WHERE id = ?"""
        self.database.execute(update, [sequence, *self._sign(_encode(payload)), number])
        return Sent(project, self._next_sequence(project), payload["eventId"])


def readdress(writer: EventWriter) -> None:
    """Move pending events, in order, to the streams of a newly enrolled device. Drop the old streams' history."""
    database = writer.database
    # Each statement changes one row, because SQLite keeps a statement's journal in memory.
    numbers = array("q", (number for [number] in database.execute("SELECT id FROM events")))
    is_history = f"state = 'acknowledged' OR (state = 'pending' AND {IS_FILLER})"
    database.executemany(f"DELETE FROM events WHERE id = ? AND ({is_history})", zip(numbers))  # noqa: S608 - constants
    # A negative sequence marks an event that has not moved yet, so the events can be read in chunks.
    database.executemany("UPDATE events SET sequence = -sequence WHERE id = ? AND state = 'pending'", zip(numbers))
    select = """
        SELECT id, project, payload FROM events WHERE state = 'pending' AND sequence < 0
        ORDER BY project, sequence DESC LIMIT ?"""
    while rows := database.execute(select, [PAYLOAD_ROWS]).fetchall():
        for number, project, payload in rows:
            writer.renumber_or_reject(number, project, payload)


def _event_id(idempotency_key: str | None, route: dict[str, Any], data: dict[str, Any]) -> str:
    """With an idempotency key the id is a hash, so the service detects a repeat that this device has forgotten."""
    if idempotency_key is not None:
        with suppress(ValueError):  # `_encode` reports invalid data.
            digest = bytearray(hashlib.sha256(canonical_json([idempotency_key, route, data])).digest()[:16])
            digest[6], digest[8] = digest[6] & 0x0F | 0x80, digest[8] & 0x3F | 0x80  # UUID version 8, RFC 9562.
            return str(UUID(bytes=bytes(digest)))
    return str(UUID(bytes=new_correlation_id()))


def _encode(payload: dict[str, Any]) -> bytes:
    try:
        return encode_payload(payload, ANY_KIND)
    except ValueError as error:
        problem = _describe_invalid(payload.get("data"), "$.data") or error
        raise EventInvalid(f"the event cannot be sent: {problem}") from None


def _describe_invalid(value: object, path: str) -> str | None:
    """Return the path and the problem of the first member that has no canonical form, or None. Visits each value once.

    The path ends at a dict with a key that is no FIELD_NAME, because that key may be data, such as a token.
    """
    members: Any = value
    may_descend = len(path) < MAX_PATH_CHARACTERS  # The limit also ends a circular reference.
    if may_descend and isinstance(value, list):
        problems = (_describe_invalid(item, f"{path}[{index}]") for index, item in enumerate(members))
    elif may_descend and isinstance(value, dict) and all(map(_is_field_name, members)):
        problems = (_describe_invalid(item, f"{path}.{name}") for name, item in members.items())
    else:
        try:
            canonical_json(members)
        except ValueError as error:
            return f"{path}: {error}"
        return None
    return next(filter(None, problems), None)


def _is_field_name(key: object) -> bool:
    return isinstance(key, str) and bool(FIELD_NAME.fullmatch(key))


def make_heartbeat(project: str) -> Event:
    """Return a heartbeat with placeholder values."""
    data = {"bootId": str(UUID(bytes=new_correlation_id())), "uptimeMs": 0, "queueDepth": 0}
    return Event("heartbeat", data, project=project)


def has_result_value(payload: bytes) -> bool:
    """Whether the payload is a command's result with a return value."""
    data: dict[str, Any] = read_member(payload, "data") or {}
    return data.get("kind") == "command-result" and data.get("value") is not None


def read_member(payload: bytes, name: str) -> Any:
    """Return a member of a payload, or None if it is missing or the payload is damaged."""
    with suppress(ValueError, TypeError):
        return decode_payload(payload).get(name)
    return None
