"""Who this device is: what its enrolment gave it, and what it has heard of the service since."""

import sqlite3
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields
from typing import Any, Final

import msgspec

from postseal.device.keys import KeyPlace
from postseal.device.store import Store, retry_repaired
from postseal.envelope import base64url, request_signature
from postseal.envelope.credential import NewToken, new_token, parse
from postseal.errors import HomeUnusable, NotEnrolled, OutboxFull

RENEWED_AFTER: Final = 2 / 3
"""Of a credential's life. The rest is for devices that are seldom in the net."""
ROUNDING_MS: Final = 2_000
"""The service tells its time in whole seconds, and its answer takes some time."""
EARLIER_KEYS: Final = 5
NOBODY: Final = (
    "there is no device here yet: `postseal device init` makes one. If there was one, mount the disk of its home"
)


@dataclass(frozen=True, slots=True)
class Enrolled:
    """One device of one tenant, at one service. Times are the service's, in milliseconds."""

    url: str
    tenant: str
    device: str
    keyid: str
    rotating: str | None
    """The key of a rotation that was cut off: the service may have taken it."""
    credential: str = field(repr=False)
    credential_expires_ms: int
    credential_renews_ms: int
    trusted: Mapping[str, bytes]
    """The tenant's signing keys, by id: what they signed is believed."""
    keyset_version: int
    contact_ms: int | None
    """When the service answered last."""
    skew_ms: int | None
    """How far this machine's clock was ahead of the service's then."""

    @property
    def is_to_renew(self) -> bool:
        """Whether it is time for another credential."""
        return (self.contact_ms or 0) >= self.credential_renews_ms

    def since_contact_ms(self) -> int | None:
        """How long ago the service answered, as this machine's clock has it: an estimate for people, never a fact.

        The clock may have been set meanwhile, for example after a boot without a battery. Of the two times that are
        possible then, this is the shorter one; None if the clock was set back and tells nothing.
        """
        now_ms, contact_ms = time.time_ns() // 1_000_000, self.contact_ms or 0
        possible = [now_ms - contact_ms, now_ms - (self.skew_ms or 0) - contact_ms]
        return min((since_ms for since_ms in possible if since_ms > -ROUNDING_MS), default=None)


COLUMNS: Final = [column.name for column in fields(Enrolled)]


@retry_repaired
def read(store: Store) -> Enrolled:
    """Who it is now. Raises NotEnrolled."""
    with store.reading() as database:
        row = database.execute(f"SELECT {', '.join(COLUMNS)} FROM device").fetchone()  # noqa: S608 - the names below
    if row is None:
        raise NotEnrolled(NOBODY)
    return of_row(dict(zip(COLUMNS, row, strict=True)))


def of_row(row: Mapping[str, Any]) -> Enrolled:
    """The device of a row, by the names of its columns."""
    keys = msgspec.json.decode(row["trusted"], type=dict[str, str])
    values: dict[str, Any] = {name: row[name] for name in COLUMNS}
    values["trusted"] = {keyid: base64url.decode(key) for keyid, key in keys.items()}
    return Enrolled(**values)


def is_of_tenant(database: sqlite3.Connection, me: Enrolled, *, knows_key: bool) -> bool:
    """Whether what this home has is of the same tenant as `me`.

    A name is no proof: a trial's tenant and production's may share it. Where another service answers, it is the same
    one that has moved if it signs with a key that was believed before, or if it knows the device's previous key.
    """
    row = database.execute("SELECT tenant, url, trusted FROM device").fetchone()
    if row is None:
        return True
    tenant, url, trusted = row
    believed = msgspec.json.decode(trusted, type=dict[str, str])
    has_moved = knows_key or not me.trusted.keys().isdisjoint(believed)
    return tenant == me.tenant and (url == me.url or has_moved)


def become(
    database: sqlite3.Connection, me: Enrolled, next_sequences: Mapping[str, int], *, is_same_tenant: bool
) -> bool:
    """Be that device from now on, with a stream in each of these projects; whether it is another one than before.

    `next_sequences` are the service's. Those below may have been used by another life of the device, so that what waits
    under one of them may get another.
    """
    before = database.execute("SELECT device FROM device").fetchone()
    is_new = before is not None and (before[0] != me.device or not is_same_tenant)
    database.execute("DELETE FROM device")
    database.execute(
        "INSERT INTO device (one, url, tenant, device, keyid, credential, credential_expires_ms, credential_renews_ms,"
        " trusted, keyset_version, contact_ms) VALUES (1, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
        [
            me.url,
            me.tenant,
            me.device,
            me.keyid,
            me.credential,
            me.credential_expires_ms,
            me.credential_renews_ms,
            _text(me.trusted),
            me.keyset_version,
            me.contact_ms,
        ],
    )
    database.execute("UPDATE streams SET open = 0")
    if is_new:
        database.execute(
            "UPDATE streams SET next = 1, contiguous = 0, highest = 0, overtaken_below = 0, blocked = NULL"
        )
    for project, following in next_sequences.items():
        database.execute(
            "INSERT INTO streams (project, next, overtaken_below) VALUES (?1, ?2, ?2) ON CONFLICT DO UPDATE"
            " SET next = max(next, ?2), overtaken_below = max(overtaken_below, ?2), blocked = NULL, open = 1",
            [project, following],
        )
    for table, left in (("events", "state = 'acknowledged'"), ("streams", "NOT open")):
        # Of a project that it has no more, only what waits is kept.
        database.execute(
            f"DELETE FROM {table} WHERE {left}"  # noqa: S608 - the constants above
            " AND project IN (SELECT project FROM streams WHERE NOT open AND pending + parked = 0)"
        )
    return is_new


class Known:
    """Calls in this device's name (`calls.Caller`).

    The credential before the newest is kept: a service that was restored from an older backup knows that one alone.
    """

    def __init__(self, store: Store, keys: KeyPlace) -> None:
        self._store = store
        self._keys = keys

    def way(self) -> tuple[str, str | None]:
        """As it is now: another process may have enrolled another device."""
        me = read(self._store)
        return me.url, me.credential

    def heard(self, now_ms: int) -> None:
        """Keep it, and how this machine's clock compares.

        The time is of a header that gateways may set. After a wrong one the credential could be renewed too late, so
        each later answer may bring the renewal forward.
        """
        skew_ms = time.time_ns() // 1_000_000 - now_ms
        # Events are sent from a full or read-only disk too.
        with suppress(OutboxFull, HomeUnusable), self._store.transaction(durable=False) as database:
            [expires_ms] = database.execute("SELECT credential_expires_ms FROM device").fetchone()
            database.execute(
                "UPDATE device SET contact_ms = ?, skew_ms = ?, credential_renews_ms = min(credential_renews_ms, ?)",
                [now_ms, skew_ms, renews_ms(now_ms, expires_ms)],
            )

    def has_another(self, credential: str) -> bool:
        """One that came meanwhile, or the one before it, which is then renewed soon."""
        with self._store.transaction() as database:
            database.execute(
                "UPDATE device SET credential = credential_before, credential_before = credential,"
                " credential_renews_ms = 0 WHERE credential = ? AND credential_before IS NOT NULL",
                [credential],
            )
        return read(self._store).credential != credential

    def sign(self, path: str, body: bytes, seed: bytes | None) -> dict[str, str]:
        """Sign a POST with the key of `seed`, or with the one that the device has now. Raises HomeUnusable."""
        used = seed or self._keys.find(read(self._store).keyid).seed
        return request_signature.sign(used, method="POST", path=path, body=body)


def renews_ms(now_ms: int, expires_ms: int) -> int:
    """When a credential that was made at `now_ms` is to be renewed."""
    return now_ms + int((expires_ms - now_ms) * RENEWED_AFTER)


def next_credential(store: Store) -> NewToken:
    """The device's next credential: the same one until it is used or dropped. It is on the disk when this returns."""
    with store.transaction() as database:
        [text] = database.execute("SELECT credential_next FROM device").fetchone()
        token = new_token() if text is None else parse(text)
        # Also where nothing changes: a disk that is full now could not keep the answer.
        database.execute("UPDATE device SET credential_next = ?", [token.reveal()])
    return token


def drop_next_credential(store: Store) -> None:
    """Make another credential the next time: the service does not accept this one."""
    with store.transaction() as database:
        database.execute("UPDATE device SET credential_next = NULL")


def use_credential(store: Store, credential: str, expires_ms: int) -> None:
    """Call with another credential from now on."""
    with store.transaction() as database:
        [now_ms] = database.execute("SELECT coalesce(contact_ms, 0) FROM device").fetchone()
        database.execute(
            "UPDATE device SET credential_before = credential, credential = ?, credential_next = NULL,"
            " credential_expires_ms = ?, credential_renews_ms = ?",
            [credential, expires_ms, renews_ms(now_ms, expires_ms)],
        )


def note_rotation(store: Store, keyid: str | None) -> None:
    """Remember which key the service may come to take, or that it takes none."""
    with store.transaction() as database:
        database.execute("UPDATE device SET rotating = ?", [keyid])


def use_key(store: Store, keyid: str) -> None:
    """Sign with another key from now on: the service has taken it."""
    with store.transaction() as database:
        database.execute(
            "UPDATE device SET keyid_before = substr(keyid || ' ' || coalesce(keyid_before, ''), 1, ?),"
            " keyid = ?, rotating = NULL",
            [EARLIER_KEYS * (len(keyid) + 1), keyid],
        )


def earlier_keyids(store: Store) -> list[str]:
    """The keys that the last rotations replaced, newest first."""
    with store.reading() as database:
        row = database.execute("SELECT keyid_before FROM device").fetchone()
    return row[0].split() if row and row[0] else []


def trust(store: Store, keys: Mapping[str, bytes], version: int) -> None:
    """Believe these signing keys of the tenant's and no others, unless a newer set is known already."""
    with store.transaction() as database:
        database.execute(
            "UPDATE device SET trusted = ?, keyset_version = ? WHERE keyset_version <= ?",
            [_text(keys), version, version],
        )


def _text(keys: Mapping[str, bytes]) -> str:
    return msgspec.json.encode({keyid: base64url.encode(key) for keyid, key in keys.items()}).decode()
