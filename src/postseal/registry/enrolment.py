"""Enrolment of devices, and renewal of their keys and credentials (protocol section 8).

A device can repeat each request if the response is lost. All functions need the pool of the admin role.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import Any, Final, LiteralString, NoReturn
from uuid import UUID

from postseal.database.pool import Connection, Database
from postseal.errors import Reason, Refused, TenantFenced
from postseal.registry import credentials, devices, fleet_codes, keys
from postseal.registry.authentication import Caller, Role
from postseal.registry.devices import code_hash
from postseal.registry.operation import record_event
from postseal.rules.keys import MAX_KEYS, KeyState
from postseal.wire import ed25519
from postseal.wire.proofs import FLEET_CODE_PREFIX, generate_credential, verify_proof

MAX_REPEATS: Final = 100
"""Per invitation. Each repeated enrolment stores another credential."""
MAX_VALID: Final = 2 * MAX_REPEATS
"""Valid credentials in one chain, which bounds the work of a revocation. Repeated enrolments can use only half."""


@dataclass(frozen=True, slots=True)
class Enrolled:
    """The result of an enrolment. The credential cannot be shown again."""

    tenant: str
    tenant_created_at_us: int
    device: str
    projects: list[str]
    keyid: str
    credential: str = field(repr=False)
    expires_at: datetime


@dataclass(frozen=True, slots=True)
class Invitation:
    """An invitation that has not expired. It is spent once `keyid`, `proof_hash` and `credential_id` are set."""

    tenant: str
    device: str
    account: str
    projects: list[str]
    adds_key: bool
    reach: list[str]
    """The inviting operator was authorised for these: `projects`, and the device's projects at that time."""
    keyid: str | None
    proof_hash: bytes | None
    credential_id: UUID | None


FIND_CODES: LiteralString = """
SELECT hash, tenant, device FROM unnest(%s::text[]) AS wanted (hash)
CROSS JOIN LATERAL (
    SELECT tenant, device, expires_at FROM invitations WHERE code_hash = decode(hash, 'hex')
    UNION ALL
    SELECT tenant, NULL, expires_at FROM fleet_codes WHERE code_hash = decode(hash, 'hex') AND revoked_at IS NULL
    LIMIT 1
) AS code
WHERE clock_timestamp() < expires_at
"""
# An enrolment that waits for an existing device must not hold its invitation, or `WITHDRAW_OLDER` would skip that.
LOCK_INVITED_DEVICE: LiteralString = """
SELECT FROM devices WHERE (tenant, device) = (SELECT tenant, device FROM invitations WHERE code_hash = %s AND adds_key)
FOR NO KEY UPDATE
"""
LOCK_INVITATION: LiteralString = """
SELECT tenant, device, account, projects, adds_key, reach, keyid, proof_hash, credential_id
FROM invitations
WHERE code_hash = %s AND clock_timestamp() < expires_at
FOR NO KEY UPDATE
"""
# A code with a wider reach stays, because the operator who created the enrolment's code may lack one of its projects.
# Locked rows are skipped, because a withdrawal that holds one may be waiting for the enrolment's own invitation.
# The statement is not prepared, because a plan for a small table would keep scanning it.
WITHDRAW_OLDER: LiteralString = """
UPDATE invitations SET expires_at = 'epoch'
WHERE code_hash = ANY (ARRAY(
    SELECT older.code_hash FROM invitations own JOIN invitations older USING (tenant, device)
    WHERE own.code_hash = %s AND older.created_at < own.created_at AND older.reach <@ own.reach
      AND older.keyid IS NULL AND clock_timestamp() < older.expires_at
    FOR NO KEY UPDATE OF older SKIP LOCKED
))
"""
SPEND_INVITATION: LiteralString = """
UPDATE invitations SET keyid = %s, proof_hash = %s, credential_id = %s WHERE code_hash = %s
"""
TENANT_CREATED_AT_US: LiteralString = """
SELECT (extract(epoch FROM created_at) * 1000000)::bigint FROM tenants WHERE tenant = %s
"""
INSERT_DEVICE: LiteralString = """
INSERT INTO devices (tenant, device, account) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING
"""
# Ends a device's other keys and credentials within the overlap. Otherwise an earlier key could recover the credential
# for a new project, and an earlier credential would keep its access to a project that the device has left.
END_EARLIER_ACCESS: LiteralString = """
WITH retiring AS (
    UPDATE keys
    SET state = 'retiring', changed_at = clock_timestamp(),
        accept_until = least(accept_until, statement_timestamp() + make_interval(secs => %(overlap_s)s))
    WHERE tenant = %(tenant)s AND device = %(device)s AND keyid <> %(keyid)s
      AND (state = 'active' OR accept_until > statement_timestamp())
)
UPDATE credentials SET expires_at = statement_timestamp() + make_interval(secs => %(overlap_s)s)
WHERE tenant = %(tenant)s AND device = %(device)s
  AND expires_at > statement_timestamp() + make_interval(secs => %(overlap_s)s)
"""
# Finds a credential from a later enrolment with other projects. Expired ones can be ignored, because that enrolment
# made all earlier credentials expire before its own.
FIND_SUCCESSOR: LiteralString = """
SELECT FROM credentials own JOIN credentials later USING (tenant, device)
WHERE tenant = %s AND own.credential_id = %s AND later.generation > own.generation AND later.projects <> own.projects
  AND later.expires_at > statement_timestamp()
LIMIT 1
"""
SET_LEFT_PROJECTS: LiteralString = "UPDATE devices SET left_projects = %s WHERE tenant = %s AND device = %s"
INSERT_STREAMS: LiteralString = """
WITH created AS (
    INSERT INTO streams (tenant, producer, project) SELECT %s, %s, unnest(%s::text[]) ON CONFLICT DO NOTHING
    RETURNING tenant, producer, project
)
INSERT INTO presence (tenant, device, project) SELECT * FROM created
"""
# An existing destination with the device's name is left alone. A deleted one is revived to continue its sequence.
INSERT_DESTINATIONS: LiteralString = """
WITH created AS (
    INSERT INTO destinations AS d (tenant, project, destination, mode, unordered, max_pending)
    SELECT %s, unnest(%s::text[]), %s, 'pull', false, %s
    ON CONFLICT (tenant, project, destination) DO UPDATE
    SET mode = 'pull', url = NULL, unordered = false, max_pending = excluded.max_pending,
        created_at = clock_timestamp(), disabled_at = NULL, disabled_reason = NULL
    WHERE d.disabled_reason = 'deleted'
    RETURNING tenant, stream
)
INSERT INTO destination_health (tenant, stream) SELECT tenant, stream FROM created
ON CONFLICT (tenant, stream) DO UPDATE
SET failing_since = NULL, last_failure_at = NULL, last_code = NULL, last_success_at = NULL, paused_until = NULL
"""


async def find_tenant(database: Database, code: str, public_key: bytes, proof: bytes, name: str | None) -> str | None:
    """Return the tenant of a code, or None unless both the code and the proof are valid. Raises Unavailable."""
    hash_of_code = code_hash(code)
    row = await database.look_up(FIND_CODES, hash_of_code.hex(), kind="find_codes") if hash_of_code else None
    if row is None:
        return None
    tenant, device, keyid = row[0], row[1] or name or "", ed25519.thumbprint(public_key)
    return tenant if verify_proof(public_key, proof, code=code, device=device, keyid=keyid, tenant=tenant) else None


async def enrol(
    database: Database,
    *,
    tenant: str | None,
    code: str,
    public_key: bytes,
    proof: bytes,
    credential_lifetime_s: int,
    max_pending: int,
    overlap_s: int,
    name: str | None = None,
    on_register: Callable[[list[str]], None] = lambda _projects: None,
) -> Enrolled:
    """Exchange a code, an Ed25519 public key and a proof of possession for a device's credential.

    `tenant` is the result of `find_tenant`, which verifies the proof. A fleet code needs the device's `name`.
    `on_register` gets the device's projects before their rows are written. It can raise to refuse the enrolment.

    `max_pending` limits each of the device's pull destinations. If the device's projects change, its other keys and
    credentials end after `overlap_s` seconds. Raises Unavailable, and Refused `enrolment_refused` with the same message
    for every cause, so that a caller learns nothing from it.
    """
    hash_of_code = code_hash(code) or _refuse()
    tenant = tenant or _refuse()
    keyid, proof_hash = ed25519.thumbprint(public_key), hashlib.sha256(proof).digest()

    async def work(connection: Connection) -> Enrolled:
        invitation_hash, is_fleet = hash_of_code, code.startswith(FLEET_CODE_PREFIX)
        if name and is_fleet:
            invitation_hash = await fleet_codes.invite(connection, hash_of_code, name) or _refuse()
        else:
            await connection.execute(LOCK_INVITED_DEVICE, [invitation_hash])
        row = await (await connection.execute(LOCK_INVITATION, [invitation_hash])).fetchone()
        if row is None:
            _refuse()
        invitation = Invitation(*row)
        device, projects = invitation.device, invitation.projects
        is_repeat, withdrawn = invitation.keyid is not None, 0
        if is_repeat:
            await _check_repeat(connection, invitation, keyid, proof_hash)
        else:
            on_register(projects)
            await _register(connection, invitation, public_key, overlap_s)
            if invitation.adds_key:  # A delayed request with an older code would undo this enrolment.
                withdrawn = (await connection.execute(WITHDRAW_OLDER, [invitation_hash], prepare=False)).rowcount
            created = await connection.execute(INSERT_DESTINATIONS, (tenant, sorted({*projects}), device, max_pending))
            if is_fleet and created.rowcount < len(projects):
                _refuse()  # A push destination has taken the name since `fleet_codes.invite` found it free.

        # The credential covers only the invitation's projects. An earlier credential stays valid, or else a replayed
        # request could lock the device out.
        token = generate_credential()
        new_id, earlier = str(token.credential_id), invitation.credential_id
        caller = Caller(tenant, invitation.account, device, Role.DEVICE, new_id, frozenset(projects))
        expires_at = await credentials.insert(connection, caller, token.secret_hash, credential_lifetime_s, earlier)
        await connection.execute(SPEND_INVITATION, (keyid, proof_hash, new_id, invitation_hash))
        detail = {
            "credentialId": new_id,
            "addsKey": invitation.adds_key,
            "again": is_repeat,
            "withdrawnCodes": withdrawn,
        }
        await _audit(connection, caller, "device.enrol", keyid=keyid, projects=projects, **detail)
        [created_at_us] = await (await connection.execute(TENANT_CREATED_AT_US, [tenant])).fetchone() or _refuse()
        return Enrolled(tenant, created_at_us, device, projects, keyid, token.reveal(), expires_at)

    return await database.transact(work, tenant=tenant)


async def _register(connection: Connection, invitation: Invitation, public_key: bytes, overlap_s: int) -> None:
    """Create the device, its key, and a stream in each project."""
    tenant, device, keyid = invitation.tenant, invitation.device, ed25519.thumbprint(public_key)
    if invitation.adds_key:
        if not await _lock_if_active(connection, tenant, device):
            _refuse()
        earlier = set(await devices.projects_of(connection, tenant, device))
        if not earlier <= set(invitation.reach):
            _refuse()  # The device has since joined a project for which the inviting operator was not authorised.
        if await devices.current_projects_of(connection, tenant, device) != set(invitation.projects):
            parameters = {"tenant": tenant, "device": device, "keyid": keyid, "overlap_s": overlap_s}
            await connection.execute(END_EARLIER_ACCESS, parameters)
        await connection.execute(SET_LEFT_PROJECTS, (sorted(earlier - set(invitation.projects)), tenant, device))
    elif not (await connection.execute(INSERT_DEVICE, (tenant, device, invitation.account))).rowcount:
        _refuse()
    if not await keys.insert_if_new(connection, tenant, device, public_key):
        # A device may join more projects with its current key.
        await _require_active_key(connection, tenant, device, keyid)
    elif await keys.count(connection, tenant, device) > MAX_KEYS:
        _refuse()
    await connection.execute(INSERT_STREAMS, (tenant, device, invitation.projects))


async def _check_repeat(connection: Connection, invitation: Invitation, keyid: str, proof_hash: bytes) -> None:
    """Allow a spent code only for the same request, while its device, key, credential and projects are valid."""
    tenant, device, earlier = invitation.tenant, invitation.device, invitation.credential_id
    is_same = (invitation.keyid, invitation.proof_hash) == (keyid, proof_hash)
    if not is_same or not await _lock_if_active(connection, tenant, device):
        _refuse()
    await _require_active_key(connection, tenant, device, keyid)
    if earlier is None or await credentials.find_expiry(connection, tenant, device, earlier) is None:
        _refuse()
    if await _is_superseded(connection, tenant, earlier):
        _refuse()
    if await credentials.count_chain(connection, tenant, device, earlier, only_valid=False) > MAX_REPEATS:
        _refuse()


async def _is_superseded(connection: Connection, tenant: str, credential_id: UUID) -> bool:
    return (await connection.execute(FIND_SUCCESSOR, (tenant, credential_id))).rowcount > 0


async def _require_active_key(connection: Connection, tenant: str, device: str, keyid: str) -> None:
    key = await keys.find(connection, tenant, device, keyid)
    if key is None or key.state is not KeyState.ACTIVE:
        _refuse()


@dataclass(frozen=True, slots=True)
class RenewedKey:
    """The active key, and the key that it replaces. `accept_until` is None unless the latter is still retiring."""

    keyid: str
    replaces: str
    accept_until: datetime | None


async def add_key(
    database: Database, caller: Caller, *, signer: str, public_key: bytes, proof: bytes, overlap_s: int
) -> RenewedKey:
    """Replace the key `signer`, whose request signature was verified. It stays accepted for `overlap_s` seconds.

    Raises Refused `enrolment_refused`, `conflict` if the device has too many keys, `unauthenticated` if the caller's
    credential has just been revoked, and Unavailable.
    """
    tenant, device, keyid = caller.tenant, caller.device or "", ed25519.thumbprint(public_key)
    if not verify_proof(public_key, proof, code=signer, device=device, keyid=keyid, tenant=tenant):
        _refuse("the proof of the new key is invalid")

    async def work(connection: Connection) -> RenewedKey:
        if not await _lock_if_active(connection, tenant, device):
            _refuse("the device is retired")
        # A new key would stay valid after the revocation, and could recover a credential.
        await _require_unrevoked(connection, caller)
        known = await keys.find(connection, tenant, device, keyid)
        if known is None:
            if await keys.count(connection, tenant, device) >= MAX_KEYS:
                raise Refused(
                    Reason.CONFLICT, "the device has too many keys: wait until old ones retire, or revoke them"
                )
            if not await keys.start_retiring(connection, tenant, device, overlap_s=overlap_s, keyid=signer):
                _refuse("the key that signed the request is not active")
            if not await keys.insert_if_new(connection, tenant, device, public_key):
                _refuse(f"the key was used before: generate a new one. {keys.IF_FULL}")
            await _audit(connection, caller, "device.rotate-key", keyid=keyid, retiring=signer, overlapS=overlap_s)
        elif known.state is not KeyState.ACTIVE:
            _refuse(f"the new key is {known.state}")
        previous = await keys.find(connection, tenant, device, signer)
        return RenewedKey(keyid, signer, previous.accept_until if previous else None)

    return await database.transact(work, tenant=tenant)


async def _require_unrevoked(connection: Connection, caller: Caller) -> None:
    """Authentication uses a cache, so it accepts a revoked credential for a few seconds."""
    if await credentials.is_revoked(connection, caller.tenant, caller.credential_id):
        raise Refused(Reason.UNAUTHENTICATED, "the credential was revoked: enrol the device again")


async def renew_credential(
    database: Database, caller: Caller, *, new_id: UUID, secret_hash: bytes, lifetime_s: int
) -> datetime:
    """Add a credential for a device whose request signature was verified, and return its expiry.

    Raises Refused `unauthenticated` if the caller's credential is revoked, `not_found` if it is otherwise not valid in
    this database, `conflict` if `new_id` is taken, revoked or superseded, or if the chain is full, `enrolment_refused`
    if the device's projects have changed, and Unavailable.
    """
    tenant, device = caller.tenant, caller.device or ""
    not_renewable = Refused(Reason.NOT_FOUND, "this service cannot renew the credential")
    try:
        current_id = UUID(caller.credential_id)
    except ValueError:
        raise not_renewable from None

    async def work(connection: Connection) -> datetime:
        if not await _lock_if_active(connection, tenant, device):
            _refuse("the device is retired")
        if await credentials.find_expiry(connection, tenant, device, current_id) is None:
            await _require_unrevoked(connection, caller)
            raise not_renewable
        is_superseded = await _is_superseded(connection, tenant, current_id)
        if expires_at := await credentials.find_expiry(connection, tenant, device, new_id):
            if not is_superseded and await _is_superseded(connection, tenant, new_id):
                raise Refused(Reason.CONFLICT, "this credential id is from an earlier enrolment: generate another")
            return expires_at
        if is_superseded:
            _refuse("the device was enrolled again with other projects: use the credential of that enrolment")
        if await credentials.count_chain(connection, tenant, device, current_id, only_valid=True) >= MAX_VALID:
            raise Refused(Reason.CONFLICT, "the device has too many valid credentials: renew after one has expired")
        renewed = replace(caller, credential_id=str(new_id))
        expires_at = await credentials.insert(connection, renewed, secret_hash, lifetime_s, renewed_from=current_id)
        await _audit(
            connection, caller, "device.renew-credential", credentialId=str(new_id), renewedFrom=str(current_id)
        )
        return expires_at

    return await database.transact(work, tenant=tenant)


# Only the newest credential can be recovered, so each expiry allows one recovery. The request must use the newest key,
# because an earlier key may be on a machine that an operator has replaced. A restore or failover counts as an expiry,
# because the database may have lost the renewals that replaced the credential.
FIND_RECOVERABLE: LiteralString = """
WITH own AS (
    SELECT credential_id, account, projects, generation, expires_at, revoked_at, revoked_at_generation, timeline
    FROM credentials WHERE tenant = %(tenant)s AND device = %(device)s
)
SELECT c.credential_id, c.account, c.projects
FROM (SELECT * FROM own ORDER BY generation DESC LIMIT 1) AS c JOIN tenants t ON t.tenant = %(tenant)s
WHERE (c.expires_at <= clock_timestamp() OR (SELECT max(timeline) FROM own) < (SELECT max(timeline) FROM timelines))
  AND t.recovery_days > 0 AND clock_timestamp() < c.expires_at + make_interval(days => t.recovery_days)
  AND c.revoked_at IS NULL AND NOT EXISTS (SELECT FROM own WHERE revoked_at_generation >= c.generation)
  AND %(keyid)s = (SELECT keyid FROM keys WHERE tenant = %(tenant)s AND device = %(device)s
                   ORDER BY generation DESC LIMIT 1)
"""
FIND_REPEATED: LiteralString = """
SELECT expires_at, expires_at <= clock_timestamp() FROM credentials
WHERE credential_id = %s AND tenant = %s AND device = %s AND revoked_at IS NULL
"""
FIND_KEYS: LiteralString = """
SELECT name, (SELECT device FROM keys WHERE tenant = split_part(name, '/', 1) AND keyid = split_part(name, '/', 2)),
       (SELECT true FROM fences WHERE tenant = split_part(name, '/', 1) AND state <> 'deleted')
FROM unnest(%s::text[]) AS wanted (name)
"""


async def find_proven_key(
    database: Database, *, tenant: str, device: str, public_key: bytes, proof: bytes, code: str
) -> str | None:
    """Return the key's id if the device has it, in any state, and the proof is valid. Raises Unavailable."""
    keyid = ed25519.thumbprint(public_key)
    owner, is_fenced = await database.look_up(FIND_KEYS, f"{tenant}/{keyid}", kind="find_keys") or (None, False)
    if is_fenced:
        raise TenantFenced
    is_valid = owner == device and verify_proof(public_key, proof, code=code, device=device, keyid=keyid, tenant=tenant)
    return keyid if is_valid else None


async def recover_credential(
    database: Database,
    *,
    tenant: str,
    device: str,
    keyid: str | None,
    new_id: UUID,
    secret_hash: bytes,
    lifetime_s: int,
) -> tuple[datetime, bool]:
    """Replace a device's expired or lost credential. `keyid` is from `find_proven_key`.

    Returns the expiry of `new_id`, and whether it has passed, which is possible only for a repeat. Such a repeat is not
    refused, because a gateway could hide the refusal, and the device would then never ask for another id.

    A replayed request reveals no secret. It changes nothing as long as the row of `new_id` exists (see
    `credentials.MAX_EXPIRED`). Raises Refused `enrolment_refused`, `conflict` if `new_id` is taken, and Unavailable.
    """
    # This check comes first, so that an attacker can neither lock the device nor use the tenant's connections.
    keyid = keyid or _refuse()

    async def work(connection: Connection) -> tuple[datetime, bool]:
        if not await _lock_if_active(connection, tenant, device):
            _refuse()
        await _require_active_key(connection, tenant, device, keyid)
        if repeated := await (await connection.execute(FIND_REPEATED, (new_id, tenant, device))).fetchone():
            return repeated
        cursor = await connection.execute(FIND_RECOVERABLE, {"tenant": tenant, "device": device, "keyid": keyid})
        expired_id, account, projects = await cursor.fetchone() or _refuse()
        caller = Caller(tenant, account, device, Role.DEVICE, str(new_id), frozenset(projects))
        expires_at = await credentials.insert(connection, caller, secret_hash, lifetime_s, renewed_from=expired_id)
        detail = {"credentialId": str(new_id), "renewedFrom": str(expired_id), "keyid": keyid}
        await _audit(connection, caller, "device.recover-credential", **detail)
        return expires_at, False

    return await database.transact(work, tenant=tenant)


async def _lock_if_active(connection: Connection, tenant: str, device: str) -> bool:
    found = await devices.lock(connection, tenant, device)
    return found is not None and not found.retired


async def _audit(connection: Connection, by: Caller, action: str, **detail: Any) -> None:
    await record_event(connection, tenant=by.tenant, account=by.account, device=by.device, action=action, detail=detail)


def _refuse(message: str = "the code, the key or the proof is not accepted; ask for a new code") -> NoReturn:
    raise Refused(Reason.ENROLMENT_REFUSED, message) from None
