"""Devices' public keys, and the lifecycle that they share with signing keys (protocol section 8).

A change to a device's key locks the device's streams, so each envelope is checked entirely before or after it.
Only local operators can change a signing key.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Annotated, Any, LiteralString

from msgspec import Meta

from postseal.database import clock
from postseal.database.timestamps import LATEST
from postseal.database.transaction import PLAN_EACH_TIME, SET_PLANS, Connection
from postseal.errors import AdminError, Reason, Refused
from postseal.registry import devices
from postseal.registry.fields import DeviceFilter, DeviceId, Keyid, Limit, Request, Result, doc, milliseconds
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, Table, View, operation
from postseal.registry.retention import is_on_hold
from postseal.registry.tenants import LOCK_TENANT
from postseal.rules import keys as rules
from postseal.rules.keys import MAX_KEYS, Blocker, BlockerKind, KeyState, Use
from postseal.rules.stream import StreamKey
from postseal.wire import ed25519
from postseal.wire.envelope import MAX_INTEGER, from_base64url

# Expressions for a row `k` of `keys` or `signing_keys`. A retiring key expires by the database's clock.
STATE_NOW: LiteralString = (
    "CASE WHEN k.state = 'retiring' AND k.accept_until <= clock_timestamp() THEN 'verify-only' ELSE k.state END"
)
ACCEPT_UNTIL_NOW: LiteralString = "CASE WHEN k.accept_until > clock_timestamp() THEN k.accept_until END"


@dataclass(frozen=True, slots=True)
class Signer:
    """A device's key and its stream in one project. It omits the key's state, so it can be cached."""

    public_key: bytes
    stream: StreamKey


FIND_SIGNER: LiteralString = """
SELECT k.public_key, s.stream
FROM keys k
JOIN streams s ON s.tenant = k.tenant AND s.project = %(project)s AND s.producer = k.device
WHERE k.tenant = %(tenant)s AND k.keyid = %(keyid)s AND k.device = %(device)s AND k.state <> 'removed'
"""


async def find_signer(connection: Connection, *, tenant: str, device: str, project: str, keyid: str) -> Signer | None:
    """Return None if the device has no such key or is not enrolled in the project."""
    names = {"tenant": tenant, "device": device, "project": project, "keyid": keyid}
    row = await (await connection.execute(FIND_SIGNER, names)).fetchone()
    return Signer(bytes(row[0]), StreamKey(tenant, row[1])) if row else None


@dataclass(frozen=True, slots=True)
class StoredKey:
    """A device's key, or a signing key if `device` is None, as of `read_at`."""

    state: KeyState
    keyid: str
    public_key: bytes
    device: str | None
    accept_until: datetime | None
    registered_at: datetime
    changed_at: datetime
    ended_at: datetime | None
    """When the key stopped signing."""
    read_at: datetime


_SELECT: LiteralString = """
SELECT {state}, k.keyid, k.public_key, {device}, {accept_until}, k.registered_at, k.changed_at,
       CASE WHEN k.state IN ('next', 'active') OR k.accept_until > clock_timestamp() THEN NULL
            ELSE coalesce(k.accept_until, k.changed_at) END,
       clock_timestamp()
FROM {table} k WHERE k.tenant = %(tenant)s
""".replace("{state}", STATE_NOW).replace("{accept_until}", ACCEPT_UNTIL_NOW)
DEVICE_KEYS: LiteralString = _SELECT.format(table="keys", device="k.device")
SIGNING_KEYS: LiteralString = _SELECT.format(table="signing_keys", device="NULL")
BY_ID: LiteralString = "AND k.keyid = %(keyid)s"


async def select(connection: Connection, query: LiteralString, tenant: str, **parameters: Any) -> list[StoredKey]:
    """Run a query that starts with DEVICE_KEYS or SIGNING_KEYS."""
    cursor = await connection.execute(query, {"tenant": tenant, **parameters})
    return [StoredKey(KeyState(state), *others) for state, *others in await cursor.fetchall()]


async def find(connection: Connection, tenant: str, device: str, keyid: str) -> StoredKey | None:
    """Read a device's key in any state."""
    found = await select(connection, DEVICE_KEYS + BY_ID, tenant, keyid=keyid)
    return found[0] if found and found[0].device == device else None


MAX_KEYS_EVER = 1000
"""Per device, in any state. Keys are never deleted, and a consumer reads all of them at once."""
IF_FULL = f"If the device has had {MAX_KEYS_EVER} keys, enrol a new device."
INSERT: LiteralString = """
INSERT INTO keys (tenant, device, keyid, public_key, generation)
SELECT %(tenant)s, %(device)s, %(keyid)s, %(public_key)s, count(*) + 1
FROM keys WHERE tenant = %(tenant)s AND device = %(device)s HAVING count(*) < %(max_keys)s
ON CONFLICT DO NOTHING
"""
# Only keys that can still sign count. Each rotation leaves a verify-only key, and its removal takes months.
COUNT: LiteralString = """
SELECT 1 FROM keys k WHERE tenant = %s AND device = %s AND {state} IN ('active', 'retiring')
""".replace("{state}", STATE_NOW)
# Without an overlap the key becomes verify-only. A deadline of now would revive the key if the clock went back.
_START_RETIRING: LiteralString = """
UPDATE {table}
SET state = CASE %(overlap_s)s WHEN 0 THEN 'verify-only' ELSE 'retiring' END, changed_at = clock_timestamp(),
    accept_until = statement_timestamp() + make_interval(secs => nullif(%(overlap_s)s, 0))
WHERE tenant = %(tenant)s AND state = 'active' {filter}
RETURNING keyid, coalesce(accept_until, statement_timestamp())
"""
START_RETIRING: LiteralString = _START_RETIRING.format(
    table="keys", filter="AND device = %(device)s AND (%(keyid)s::text IS NULL OR keyid = %(keyid)s)"
)
START_RETIRING_SIGNING: LiteralString = _START_RETIRING.format(table="signing_keys", filter="")


async def insert_if_new(connection: Connection, tenant: str, device: str, public_key: bytes) -> bool:
    """Store an active key. Return False if any device of the tenant ever had it, or MAX_KEYS_EVER is reached."""
    key = {"tenant": tenant, "device": device, "keyid": ed25519.thumbprint(public_key), "public_key": public_key}
    return (await connection.execute(INSERT, key | {"max_keys": MAX_KEYS_EVER})).rowcount == 1


async def count(connection: Connection, tenant: str, device: str) -> int:
    """Count the keys of a locked device that MAX_KEYS limits."""
    return (await connection.execute(COUNT, (tenant, device))).rowcount


async def start_retiring(
    connection: Connection, tenant: str, device: str, *, overlap_s: int, keyid: str | None = None
) -> dict[str, datetime]:
    """Give a device's active keys, or only `keyid`, a deadline. Return the deadlines by key id.

    Lock the device first, and also its streams if `overlap_s` can be 0.
    """
    parameters = {"tenant": tenant, "device": device, "overlap_s": overlap_s, "keyid": keyid}
    return dict(await (await connection.execute(START_RETIRING, parameters)).fetchall())


class ListedKey(Result):
    """The state of a key, and the blockers of its removal."""

    keyid: str
    state: str
    age_s: int
    registered_at_ms: int
    changed_at_ms: int
    accept_until_ms: int | None
    free_at_ms: int | None
    blockers: list[str]


class DeviceKey(ListedKey):
    """A device's key. `acceptUntilMs` is null unless it is retiring. `lastAcceptedAtMs` is updated once a minute.

    `blockers` lists why the key cannot be removed: `active`, `retiring`, `window` (used too recently), `payload`
    (its payloads are retained), `holes` (one of its streams has gaps) or `on-hold` (a legal hold). They end at
    `freeAtMs`, which is null if there are none or their end is unknown. An operator of only some projects sees the
    uses in those projects, and never `on-hold`.
    """

    device: str
    last_accepted_at_ms: int | None


class DeviceKeyList(Result):
    """Keys by device, oldest first. `next` is the `after` of the next page, or null at the end."""

    items: list[DeviceKey]
    next: str | None


class KeysQuery(Request):
    """A page of keys."""

    device: DeviceFilter = None
    after: Keyid | None = None
    limit: Limit = DEFAULT_LIMIT


LIST: LiteralString = """
{columns}
  AND (%(device)s::text IS NULL OR k.device = %(device)s)
  AND (%(projects)s::text[] IS NULL
       OR EXISTS (SELECT FROM unnest(%(projects)s::text[]) AS own (project) WHERE (
           SELECT true FROM streams WHERE tenant = %(tenant)s AND project = own.project
             AND producer BETWEEN k.device AND k.device ORDER BY producer LIMIT 1
       )))
  AND (%(after)s::text IS NULL
       OR (k.device, k.registered_at, k.keyid) > (SELECT a.device, a.registered_at, a.keyid FROM keys a
                                                  WHERE a.tenant = %(tenant)s AND a.keyid = %(after)s))
ORDER BY k.device, k.registered_at, k.keyid LIMIT %(limit)s
""".replace("{columns}", DEVICE_KEYS)


def listed_fields(key: StoredKey, blockers: list[Blocker]) -> dict[str, Any]:
    """Return the fields of `ListedKey`."""
    return {
        "keyid": key.keyid,
        "state": key.state,
        "age_s": round((key.read_at - key.registered_at).total_seconds()),
        "registered_at_ms": _ms(key.registered_at),
        "changed_at_ms": _ms(key.changed_at),
        "accept_until_ms": _ms(key.accept_until),
        "free_at_ms": _ms(rules.free_at(blockers)),
        "blockers": sorted({blocker.kind for blocker in blockers}),
    }


def key_table(keys: Document, columns: Sequence[str] = ("device", "state", "age", "lastAcceptedAtMs")) -> Table:
    """Format a list of keys."""
    rows: list[Document] = []
    for key in keys["items"]:
        units = (("d", 86_400), ("h", 3_600), ("m", 60), ("s", 1))
        age = next((f"{key['ageS'] // length}{unit}" for unit, length in units if key["ageS"] >= length), "0s")
        is_removable = not key["blockers"] and key["state"] != KeyState.REMOVED
        rows.append(key | {"age": age, "removable": "now" if is_removable else _time(key["freeAtMs"])})
    return Table(rows, ("keyid", *columns, "removable", "blockers", "registeredAtMs"))


@operation(
    "GET", "/v1/admin/keys", errors=[Reason.NOT_FOUND], checks_projects=True, command="key list TENANT", show=key_table
)
async def list_keys(operator: Operator, request: KeysQuery) -> DeviceKeyList:
    """List devices' keys with their state and last use."""
    connection, tenant = operator.connection, operator.tenant
    # A generic plan cannot use the optional filters as bounds of its index scan.
    await connection.execute(f"SELECT {SET_PLANS}, {PLAN_EACH_TIME}")
    if request.device:
        await devices.require_visible(operator, request.device)
    projects = None if operator.projects is None else sorted(operator.projects)
    # The position of another project's key would reveal the name of its device. An unknown key gives an empty page too.
    if request.after and projects is not None:
        for last in await select(connection, DEVICE_KEYS + BY_ID, tenant, keyid=request.after):
            if set(projects).isdisjoint(await devices.projects_of(connection, tenant, last.device or "")):
                return DeviceKeyList([], None)
    keys = await select(
        connection, LIST, tenant, projects=projects, device=request.device, after=request.after, limit=request.limit
    )
    limit = await devices.limit_page(operator, [key.device or "" for key in keys], request.limit)
    del keys[limit:]
    uses = await _read_uses(operator, keys)
    if not (covers_tenant := await operator.covers_tenant()):
        operator.warnings.add("the credential lacks some projects, so a key may have blockers that are not shown")
    on_hold = covers_tenant and await is_on_hold(connection, tenant)
    items = [
        DeviceKey(
            **listed_fields(key, find_blockers(operator, key, uses[key.keyid], on_hold=on_hold)),
            device=key.device or "",
            last_accepted_at_ms=_ms(max((use.last_at for use in uses[key.keyid]), default=None)),
        )
        for key in keys
    ]
    return DeviceKeyList(items, items[-1].keyid if len(items) == limit else None)


def _parse_hours(text: str) -> int:
    if not text.isdecimal() or int(text) * 3_600 > MAX_OVERLAP_S:
        raise ValueError(f"expected 0 to {MAX_OVERLAP_S // 3_600} hours")
    return int(text) * 3_600


MAX_OVERLAP_S = 365 * 86_400
Overlap = Annotated[
    Annotated[int, Meta(ge=0, le=MAX_OVERLAP_S)] | None,
    doc("How long the previous keys are still accepted.", option="--overlap-hours", metavar="N", parse=_parse_hours),
]


class NewKey(Request):
    """A key to add to a device. With `overlapS`, its other active keys retire after that many seconds."""

    device: DeviceId
    public_key: Annotated[str, Meta(min_length=43, max_length=43), doc("32 bytes in base64url.", metavar="KEY")]
    overlap_s: Overlap = None

    def __post_init__(self) -> None:
        try:
            from_base64url(self.public_key)
        except ValueError:
            raise ValueError("publicKey must be in base64url without padding") from None


class AddedKey(Result):
    """The new active key. The keys in `retiring` are accepted until `acceptUntilMs`."""

    keyid: str
    retiring: list[str]
    accept_until_ms: int | None


def checked_keyid(public_key: bytes) -> str:
    """Return a public key's id. Raises `request_invalid` if the key is malformed or weak."""
    try:
        ed25519.check_public_key(public_key)
    except ValueError as error:
        raise AdminError(Reason.REQUEST_INVALID, str(error)) from None
    return ed25519.thumbprint(public_key)


@operation(
    "POST",
    "/v1/admin/keys",
    status=201,
    errors=[Reason.NOT_FOUND, Reason.CONFLICT],
    checks_projects=True,
    command="key register TENANT DEVICE",
)
async def register_key(operator: Operator, request: NewKey) -> AddedKey:
    """Add an active key to a device. No proof of possession is required. With an overlap, the other keys retire."""
    connection, tenant, device, overlap_s = operator.connection, operator.tenant, request.device, request.overlap_s
    public_key = from_base64url(request.public_key)
    keyid = checked_keyid(public_key)
    if (await devices.lock_with_streams(operator, device)).retired:
        raise AdminError(Reason.CONFLICT, f"device {device!r} is retired: enrol a new one")
    if await count(connection, tenant, device) >= MAX_KEYS:
        raise AdminError(Reason.CONFLICT, f"device {device!r} has {MAX_KEYS} keys: retire an unused key")
    retiring = {} if overlap_s is None else await start_retiring(connection, tenant, device, overlap_s=overlap_s)
    is_signing_key = await operator.execute(SIGNING_KEYS + BY_ID, keyid=keyid)
    if is_signing_key or not await insert_if_new(connection, tenant, device, public_key):
        raise AdminError(Reason.CONFLICT, f"tenant {tenant!r} has or had this key: generate a new one. {IF_FULL}")
    if overlap_s is None:
        await operator.audit("key.register", device=device, keyid=keyid)
    else:
        await operator.audit("key.rotate", device=device, keyid=keyid, retiring=sorted(retiring), overlapS=overlap_s)
    return AddedKey(keyid, sorted(retiring), _ms(max(retiring.values(), default=None)))


@operation("POST", command="key rotate TENANT DEVICE")
async def rotate_key(operator: Operator, request: NewKey) -> AddedKey:
    """Replace a device's keys, or the signing key. The default overlap is `rotation_overlap_hours`."""
    overlap_s = operator.settings.rotation_overlap_s if request.overlap_s is None else request.overlap_s
    return await register_key(operator, NewKey(request.device, request.public_key, overlap_s))


class KeyName(Request):
    """One key."""

    keyid: Annotated[Keyid, doc("The key's id.")]


# Every change to a signing key starts with this statement, which serialises them. The version is at least the time in
# milliseconds, so that after a restore it still exceeds the versions that devices have seen.
BUMP_KEYSET: LiteralString = """
INSERT INTO keysets (tenant, version) VALUES (%(tenant)s, extract(epoch FROM clock_timestamp()) * 1000)
ON CONFLICT (tenant) DO UPDATE
SET version = greatest(keysets.version + 1, excluded.version) WHERE keysets.version < %(max_version)s
"""
SET_STATE: LiteralString = """
UPDATE keys SET state = %(state)s, accept_until = NULL, changed_at = clock_timestamp()
WHERE tenant = %(tenant)s AND keyid = %(keyid)s
"""
SET_SIGNING_STATE: LiteralString = SET_STATE.replace("UPDATE keys", "UPDATE signing_keys")


async def bump_keyset(operator: Operator) -> None:
    """Lock the tenant's key set and raise its version. Raises AdminError."""
    if not await operator.execute(BUMP_KEYSET, max_version=MAX_INTEGER):
        repair = f"UPDATE postseal.keysets SET version = 1 WHERE tenant = '{operator.tenant}'"  # noqa: S608 - advice
        raise AdminError(
            Reason.CONFLICT,
            f"the key set's version is at its maximum: as the database's owner, run `{repair}`, then try again. "
            "Afterwards enrol the tenant's devices again, because a device ignores versions below one that it has seen",
        )


@operation(
    "POST",
    "/v1/admin/keys/{keyid}/retire",
    errors=[Reason.CONFLICT],
    checks_projects=True,
    command="key retire TENANT KEYID...",
    show="key {keyid} is verify-only",
)
async def retire_key(operator: Operator, request: KeyName) -> None:
    """Refuse a key's new envelopes. Its existing signatures stay valid."""
    key = await _lock_key(operator, request.keyid)
    if key.device is None and key.state is KeyState.ACTIVE:
        raise AdminError(Reason.CONFLICT, "the key signs for the tenant: rotate it first")
    await _transition(operator, key, "retire", KeyState.VERIFY_ONLY)


@operation(
    "POST",
    "/v1/admin/keys/{keyid}/revoke",
    errors=[Reason.CONFLICT],
    checks_projects=True,
    command="key revoke TENANT KEYID...",
    show="key {keyid} is revoked",
)
async def revoke_key(operator: Operator, request: KeyName) -> None:
    """Revoke a compromised key immediately."""
    key, tenant = await _lock_key(operator, request.keyid), operator.tenant
    await _transition(operator, key, "revoke", KeyState.REVOKED)
    if key.device is None and key.state is KeyState.ACTIVE:
        verb = "rotate" if await operator.execute(SIGNING_KEYS + "AND k.state = 'next'") else "create"
        operator.warnings.add(f"tenant {tenant!r} cannot sign deliveries until you run `postseal key {verb} {tenant}`")
    if key.device is None and key.state not in (KeyState.NEXT, KeyState.REVOKED):
        operator.warnings.add(
            "receivers will refuse the pending deliveries and commands that this key signed, which can block later"
            " ones: cancel the affected deliveries and commands, and resend each unless it has already taken effect"
        )


@operation(
    "POST",
    "/v1/admin/keys/{keyid}/remove",
    errors=[Reason.CONFLICT],
    checks_projects=True,
    command="key remove TENANT KEYID",
    show="key {keyid} is removed",
)
async def remove_key(operator: Operator, request: KeyName) -> None:
    """Remove a key that is no longer needed. Its envelopes become `key_unknown`. The public key stays stored."""
    # `place_hold` waits for this lock, so no hold can begin between the check and the commit.
    await operator.execute(LOCK_TENANT)
    key = await _lock_key(operator, request.keyid)
    # Otherwise the outcome would reveal whether the tenant has a legal hold.
    if not await operator.covers_tenant() and (await _read_uses(operator, [key]))[key.keyid]:
        raise Refused(Reason.ROLE_FORBIDDEN, "the key has signed events: remove it with a credential of all projects")
    if blockers := (await check_removal.function(operator, request)).blockers:
        reasons = "; ".join(blocker.message for blocker in blockers)
        raise AdminError(Reason.CONFLICT, f"the key cannot be removed yet: {reasons}")
    await clock.require_agreement(operator.connection)
    await _transition(operator, key, "remove", KeyState.REMOVED)


async def _require_key(operator: Operator, keyid: str) -> StoredKey:
    for among in (SIGNING_KEYS, DEVICE_KEYS) if operator.is_local else (DEVICE_KEYS, SIGNING_KEYS):
        if found := await select(operator.connection, among + BY_ID, operator.tenant, keyid=keyid):
            if found[0].device is None and not operator.is_local:  # The tenant's key set is no secret.
                advice = "run the command on the server, without --url"
                raise AdminError(Reason.NOT_FOUND, f"a signing key needs direct access to the database: {advice}")
            return found[0]
    operator.require_any(())  # Over HTTP, a missing key gives the same error as another project's.
    advice = "see `postseal key list`, with `--signing` for signing keys"
    raise AdminError(Reason.NOT_FOUND, f"tenant {operator.tenant!r} has no such key: {advice}")


async def _lock_key(operator: Operator, keyid: str) -> StoredKey:
    """Authorise a change, take its locks, and read the key again under them."""
    device = (await _require_key(operator, keyid)).device
    if device is None:
        await bump_keyset(operator)
    else:
        await devices.lock_with_streams(operator, device)
    return await _require_key(operator, keyid)


async def _transition(operator: Operator, key: StoredKey, verb: str, to: KeyState) -> None:
    if not rules.can_transition(key.state, to):
        problem = f"and cannot become {to}" if key.state is KeyState.NEXT else "already"
        raise AdminError(Reason.CONFLICT, f"the key is {key.state} {problem}")
    detail = {"keyid": key.keyid, "from": key.state, "to": to}
    if key.device is None:
        await operator.execute(SET_SIGNING_STATE, keyid=key.keyid, state=to)
        await operator.audit(f"signing-key.{verb}", **detail)
    else:
        await operator.execute(SET_STATE, keyid=key.keyid, state=to)
        await operator.audit(f"key.{verb}", device=key.device, **detail)
        await _warn_if_unrecoverable(operator, key.device)


LIST_STATES: LiteralString = """
SELECT {state} FROM keys k WHERE k.tenant = %(tenant)s AND k.device = %(device)s ORDER BY k.generation DESC
""".replace("{state}", STATE_NOW)


async def _warn_if_unrecoverable(operator: Operator, device: str) -> None:
    """Only the newest key recovers a credential. After that key ends, the device may work for months and then stop."""
    newest, *older = await operator.fetch(str, LIST_STATES, device=device)
    if newest == KeyState.ACTIVE:
        return
    enrol = "enrol it again with `postseal device invite --add-key`"
    stops = f"if device {device!r} uses its newest key, the device stops now: {enrol}"
    if KeyState.ACTIVE in older:
        advice = "run `postseal device rotate-key` on the device"
        operator.warnings.add(f"{stops}. With an older key, it cannot recover an expired credential until you {advice}")
    elif KeyState.RETIRING in older:
        operator.warnings.add(f"{stops}. The device has no active key, so it stops at the latest when the overlap ends")


class RemovalBlocker(Result):
    """One reason why a key cannot be removed."""

    kind: BlockerKind
    place: str | None
    until_ms: int | None
    message: str


class RemovalCheck(Result):
    """The blockers of a removal, and when the last one ends, if that is known."""

    free_at_ms: int | None
    blockers: list[RemovalBlocker]


MESSAGES = {
    BlockerKind.NEXT: "it is the next signing key (revoke it first)",
    BlockerKind.ACTIVE: "it is active (rotate, retire or revoke it first)",
    BlockerKind.RETIRING: "it is accepted until {until} (retire or revoke it to end that now)",
    BlockerKind.WINDOW: "its last use keeps it until {until} (see the setting `key_removal_days`)",
    BlockerKind.PAYLOAD: "payloads in project {place} that it signed are kept until {until}",
    BlockerKind.GAPS: "its stream in project {place} has gaps (see `postseal stream show`)",
    BlockerKind.ON_HOLD: "its tenant has a legal hold (see `postseal hold list`)",
    BlockerKind.ENVELOPE: (
        "envelopes for {place} that it signed are kept (see `postseal retention show`). "
        "A pending delivery is kept until it ends (see `postseal delivery list --state pending`)"
    ),
}
READ_USES: LiteralString = """
SELECT u.keyid, s.project, u.last_at, u.kept_until, s.above <> '' AND NOT s.retired
FROM unnest(%(keyids)s::text[]) AS k (keyid)
CROSS JOIN LATERAL (SELECT * FROM key_uses WHERE tenant = %(tenant)s AND keyid = k.keyid ORDER BY stream) AS u
CROSS JOIN LATERAL (
    SELECT project, above, retired FROM streams WHERE tenant = u.tenant AND stream BETWEEN u.stream AND u.stream
    ORDER BY stream LIMIT 1
) AS s
WHERE %(projects)s::text[] IS NULL OR s.project = ANY(%(projects)s)
ORDER BY u.keyid, s.project
"""
# `signed_at` rises with a destination's sequence, so the scan can stop at the first envelope that was signed after
# the key had ended.
FIND_RETAINED: LiteralString = """
SELECT d.project, d.destination
FROM destinations d
CROSS JOIN LATERAL (
    SELECT v.keyid
    FROM payloads p
    JOIN deliveries v ON v.tenant = p.tenant AND v.stream = p.stream AND v.sequence = p.sequence
    WHERE p.tenant = d.tenant AND p.stream = d.stream
      AND (p.expires_at IS NULL OR clock_timestamp() < p.expires_at)
      AND (v.keyid = %(keyid)s OR v.signed_at > %(ended_at)s::timestamptz + interval '1 minute')
    ORDER BY p.sequence LIMIT 1
) AS first
WHERE d.tenant = %(tenant)s AND first.keyid = %(keyid)s
ORDER BY d.project, d.destination LIMIT 20
"""
# A device requests the key set when it enrols and after a report. This query misses a device whose request failed.
COUNT_ABSENT: LiteralString = """
SELECT count(*), (array_agg(device ORDER BY device))[:3] FROM (
    SELECT device FROM devices WHERE tenant = %(tenant)s AND retired_at IS NULL AND created_at < %(since)s
    EXCEPT SELECT device FROM presence WHERE tenant = %(tenant)s AND reported_at >= %(since)s
) AS absent
"""


def _show_check(check: Document) -> View:
    if not check["blockers"]:
        return f"key {check['keyid']} can be removed now"
    when = f"until {_time(check['freeAtMs'])}" if check["freeAtMs"] else "yet"
    return [f"key {check['keyid']} cannot be removed {when}:", *(f"  {each['message']}" for each in check["blockers"])]


@operation("GET", command="key remove TENANT KEYID --dry-run", show=_show_check)
async def check_removal(operator: Operator, request: KeyName) -> RemovalCheck:
    """Show what blocks the removal of a key. Nothing is removed."""
    key = await _require_key(operator, request.keyid)
    if key.state is KeyState.REMOVED:
        raise AdminError(Reason.CONFLICT, "the key is removed already")
    uses, on_hold = await _read_uses(operator, [key]), await is_on_hold(operator.connection, operator.tenant)
    blockers = find_blockers(operator, key, uses[key.keyid], on_hold=on_hold) + await find_retained(operator, key)
    check = RemovalCheck(_ms(rules.free_at(blockers)), [])
    for blocker in blockers:
        message = MESSAGES[blocker.kind].format(place=blocker.place, until=_time(_ms(blocker.until)))
        check.blockers.append(RemovalBlocker(blocker.kind, blocker.place, _ms(blocker.until), message))
    if key.device is None and key.state in (KeyState.RETIRING, KeyState.VERIFY_ONLY):  # It still signs the key set.
        cursor = await operator.connection.execute(COUNT_ABSENT, {"tenant": operator.tenant, "since": key.changed_at})
        [(absent, examples)] = await cursor.fetchall()
        if absent:
            operator.warnings.add(
                f"devices without a report since this key was replaced: {absent}, such as {', '.join(examples)}."
                " Without the key, they may receive no commands until you enrol them again"
            )
    return check


def find_blockers(operator: Operator, key: StoredKey, uses: Sequence[Use] = (), *, on_hold: bool) -> list[Blocker]:
    """Return the blockers of a removal. `find_retained` checks retained envelopes separately."""
    last_used_at = max((use.last_at for use in uses), default=None) if key.device else key.ended_at or key.accept_until
    on_hold = on_hold and (key.device is None or bool(uses))  # An unused device key verifies no retained payload.
    window, now = timedelta(seconds=operator.settings.key_window_s), key.read_at
    last_used_at = last_used_at and min(last_used_at, LATEST - window)  # Adding the window must not overflow.
    return rules.find_blockers(key.state, key.accept_until, last_used_at, uses, on_hold=on_hold, window=window, now=now)


async def find_retained(operator: Operator, key: StoredKey) -> list[Blocker]:
    """Return up to 20 destinations that retain envelopes of a former signing key."""
    if key.device is not None or key.ended_at is None or key.state is KeyState.REMOVED:
        return []
    parameters = {"tenant": operator.tenant, "keyid": key.keyid, "ended_at": key.ended_at}
    cursor = await operator.connection.execute(FIND_RETAINED, parameters)
    return [Blocker(BlockerKind.ENVELOPE, f"{project}/{name}") for project, name in await cursor.fetchall()]


async def _read_uses(operator: Operator, keys: list[StoredKey]) -> dict[str, list[Use]]:
    uses: dict[str, list[Use]] = {key.keyid: [] for key in keys}
    projects = None if operator.projects is None else sorted(operator.projects)
    parameters = {"tenant": operator.tenant, "keyids": list(uses), "projects": projects}
    cursor = await operator.connection.execute(READ_USES, parameters)
    for keyid, *columns in await cursor.fetchall():
        uses[keyid].append(Use(*columns))
    return uses


def _ms(at: datetime | None) -> int | None:
    return None if at is None else milliseconds(at)


def _time(at_ms: int | None) -> str:
    return "-" if at_ms is None else f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%d %H:%M:%SZ}"
