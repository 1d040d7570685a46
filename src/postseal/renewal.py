"""A device renews its own credential and key (protocol section 8).

Whoever calls has verified that the device signed the request (`request_signatures.py`). The device keeps a new key or
credential before it asks, so a lost answer costs nothing: the same request brings it again and changes nothing.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Any, NoReturn
from uuid import UUID

from postseal.database.pool import Connection, Database
from postseal.errors import Refused
from postseal.outcomes import Reason
from postseal.registry import credentials, devices, keys
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.operation import record_event
from postseal.rules.keys import MAX_KEYS, KeyState
from postseal.wire import ed25519
from postseal.wire.identity import proves


@dataclass(frozen=True, slots=True)
class AddedKey:
    """The key that is active now, and the one that signed the request, which is accepted until `accept_until`.

    None where that one does not retire, or where its time is over.
    """

    keyid: str
    replaces: str
    accept_until: datetime | None


async def add_key(
    database: Database, caller: VerifiedIdentity, *, signer: str, public_key: bytes, proof: bytes, overlap_s: int
) -> AddedKey:
    """Make a device's new key active. The key `signer`, which signed the request, is accepted for `overlap_s` more.

    The same key again changes nothing and brings the same answer. `database` is the administrators' part, so it is
    below. Raises Refused `enrolment_refused`, and `conflict` where the device has too many keys, and Unavailable.
    """
    tenant, device = caller.tenant, _device(caller)
    keyid = ed25519.thumbprint(public_key)
    if not proves(public_key, proof, code=signer, device=device, keyid=keyid, tenant=tenant):
        _refuse("the proof of the new key does not hold")

    async def work(connection: Connection) -> AddedKey:
        await _lock_open_device(connection, tenant, device)
        known = await keys.find_of_device(connection, tenant, device, keyid)
        if known is None:
            await _add(connection, caller, signer, keyid, public_key, overlap_s)
        elif known[1] is not KeyState.ACTIVE:
            _refuse(f"the key that is to be added is {known[1]}")
        before = await keys.find(connection, tenant, signer)
        return AddedKey(keyid, signer, before.accept_until if before else None)

    return await database.transact(work, tenant=tenant)


async def _add(
    connection: Connection, caller: VerifiedIdentity, signer: str, keyid: str, public_key: bytes, overlap_s: int
) -> None:
    tenant, device = caller.tenant, _device(caller)
    if await keys.count(connection, tenant, device) >= MAX_KEYS:
        raise Refused(Reason.CONFLICT, "the device has as many keys as it may: an operator has to revoke some")
    if not await keys.let_retire(connection, tenant, device, overlap_s=overlap_s, keyid=signer):
        _refuse("the key that signed the request is not active")
    if not await keys.insert_if_new(connection, tenant=tenant, keyid=keyid, device=device, public_key=public_key):
        _refuse("the key was used before: make a new one")
    detail = {"keyid": keyid, "retiring": signer, "overlapS": overlap_s}
    await _audit(connection, caller, "device.rotate-key", detail)


async def renew_credential(
    database: Database, caller: VerifiedIdentity, *, new_id: UUID, secret_hash: bytes, lifetime_s: int
) -> datetime:
    """Accept another credential of a device beside the one that it calls with. Return when the new one expires.

    The same id again changes nothing. Raises Refused `not_found` where the credential of the call is not one of this
    database, and `conflict` where the id is of another credential, or of one that was revoked.
    """
    device, credential_id = _device(caller), _credential_id(caller)

    async def work(connection: Connection) -> datetime:
        await _lock_open_device(connection, caller.tenant, device)
        if await credentials.find_expiry(connection, caller.tenant, device, credential_id) is None:
            raise Refused(Reason.NOT_FOUND, "this credential is not renewed here")
        known_until = await credentials.find_expiry(connection, caller.tenant, device, new_id)
        if known_until is not None:
            return known_until
        expires_at = await credentials.insert(
            connection,
            credential_id=new_id,
            secret_hash=secret_hash,
            tenant=caller.tenant,
            account=caller.account,
            device=device,
            role=Role.DEVICE,
            projects=sorted(caller.projects),
            lifetime_s=lifetime_s,
            renewed_from=credential_id,
        )
        detail = {"credentialId": str(new_id), "renewedFrom": str(credential_id)}
        await _audit(connection, caller, "device.renew-credential", detail)
        return expires_at

    return await database.transact(work, tenant=caller.tenant)


async def _lock_open_device(connection: Connection, tenant: str, device: str) -> None:
    found = await devices.lock(connection, tenant, device)
    if found is None or found.retired:
        _refuse("the device is retired")


async def _audit(connection: Connection, caller: VerifiedIdentity, action: str, detail: dict[str, Any]) -> None:
    await record_event(
        connection,
        tenant=caller.tenant,
        account=caller.account,
        device=caller.device,
        action=action,
        detail=detail,
    )


def _device(caller: VerifiedIdentity) -> str:
    assert caller.device is not None  # noqa: S101 - the role was checked, and a device's credential has one
    return caller.device


def _credential_id(caller: VerifiedIdentity) -> UUID:
    try:
        return UUID(caller.credential_id)
    except ValueError:
        raise Refused(Reason.NOT_FOUND, "this credential is not renewed here") from None


def _refuse(why: str) -> NoReturn:
    raise Refused(Reason.ENROLMENT_REFUSED, why)
