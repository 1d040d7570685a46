"""Enrolment: a one-time code and a key's own signature become a device and its credential (protocol section 8).

In one transaction, in this order:

1. lock the invitation of the code; two that come with one code are served one after the other
2. the public key is a good one, and its signature over code, device, key id and tenant holds
3. first use: make the device (or lock it, where the invitation adds a key), its key, and in each project its stream
   and the destination from which it pulls; use again: the same key and proof bring the answer that was lost, with
   another credential
4. the credential, for the projects of the invitation and no others: whoever made it answered for those alone
5. the audit event

Whatever is wrong is answered with the same words, so that nothing can be learnt by asking.
"""

import hashlib
from dataclasses import dataclass, field
from datetime import datetime
from typing import LiteralString, NoReturn
from uuid import UUID

from postseal.database.pool import STRANGERS, Connection, Database
from postseal.delivery import destinations
from postseal.errors import Refused
from postseal.outcomes import Reason
from postseal.registry import credentials, devices, keys
from postseal.registry.authentication import Role
from postseal.registry.devices import code_hash
from postseal.registry.operation import record_event
from postseal.rules.keys import MAX_KEYS, KeyState
from postseal.wire import ed25519
from postseal.wire.identity import generate_credential, proves


@dataclass(frozen=True, slots=True)
class Enrolled:
    """What a new device is told. `credential` is shown this once; `repr` does not show it."""

    tenant: str
    device: str
    projects: list[str]
    keyid: str
    credential: str = field(repr=False)
    expires_at: datetime
    again: bool
    """Whether the code was spent before."""


@dataclass(frozen=True, slots=True)
class _Request:
    hash_of_code: bytes
    public_key: bytes
    keyid: str
    proof_hash: bytes
    max_pending: int


@dataclass(frozen=True, slots=True)
class Invitation:
    """An invitation that has not expired. It is spent once `keyid`, `proof_hash` and `credential_id` are set."""

    tenant: str
    device: str
    account: str
    projects: list[str]
    adds_key: bool
    reach: list[str]
    """The projects for which the inviting operator was authorised: the device's at the time, and the invitation's."""
    keyid: str | None
    proof_hash: bytes | None
    credential_id: UUID | None


LOCK_INVITATION: LiteralString = """
SELECT tenant, device, account, projects, adds_key, reach, keyid, proof_hash, credential_id
FROM invitations
WHERE code_hash = %s AND clock_timestamp() < expires_at
FOR NO KEY UPDATE
"""
SPEND_INVITATION: LiteralString = """
UPDATE invitations SET keyid = %s, proof_hash = %s, credential_id = %s WHERE code_hash = %s
"""
INSERT_DEVICE: LiteralString = """
INSERT INTO devices (tenant, device, account) VALUES (%s, %s, %s) ON CONFLICT DO NOTHING
"""
INSERT_STREAMS: LiteralString = """
INSERT INTO streams (tenant, producer, project) SELECT %s, %s, unnest(%s::text[]) ON CONFLICT DO NOTHING
"""


async def enrol(
    database: Database, *, code: str, public_key: bytes, proof: bytes, credential_lifetime_s: int, max_pending: int
) -> Enrolled:
    """Enrol the device that `code` invites, with an Ed25519 key (32 bytes) and its proof (64 bytes).

    `database` is the administrators' part; as many as `max_pending` deliveries may wait for the device in each project.
    Raises Refused `enrolment_refused`, and Unavailable.
    """
    hash_of_code = code_hash(code)
    if hash_of_code is None:
        _refuse()
    proof_hash = hashlib.sha256(proof).digest()
    request = _Request(hash_of_code, public_key, ed25519.thumbprint(public_key), proof_hash, max_pending)

    async def work(connection: Connection) -> Enrolled:
        row = await (await connection.execute(LOCK_INVITATION, [hash_of_code])).fetchone()
        if row is None:
            _refuse()
        invitation = Invitation(*row)
        if not proves(
            public_key,
            proof,
            code=code,
            device=invitation.device,
            keyid=request.keyid,
            tenant=invitation.tenant,
        ):
            _refuse()
        if invitation.keyid is None:
            await _first_use(connection, invitation, request)
        else:
            await _use_again(connection, invitation, request)
        return await _give_credential(connection, invitation, request, credential_lifetime_s)

    return await database.transact(work, tenant=STRANGERS)


async def _first_use(connection: Connection, invitation: Invitation, request: _Request) -> None:
    """Step 3 of a code that is not spent."""
    tenant, device = invitation.tenant, invitation.device
    if invitation.adds_key:
        await _lock_open_device(connection, invitation)
        now = await devices.projects_of(connection, tenant, device)
        if not set(now) <= set(invitation.reach):
            _refuse()  # the device has come to write where nobody answered for this key
    elif not (await connection.execute(INSERT_DEVICE, (tenant, device, invitation.account))).rowcount:
        _refuse()
    is_new = await keys.insert_if_new(
        connection, tenant=tenant, keyid=request.keyid, device=device, public_key=request.public_key
    )
    if is_new:
        if await keys.count(connection, tenant, device) > MAX_KEYS:
            _refuse()
    else:
        # The device's own key may open further projects.
        await _require_active_key(connection, invitation, request.keyid)
    await connection.execute(INSERT_STREAMS, (tenant, device, invitation.projects))
    for project in invitation.projects:
        # One that has its name already stays as it is.
        await destinations.create(
            connection, tenant, project, device, mode="pull", url=None, max_pending=request.max_pending
        )


async def _use_again(connection: Connection, invitation: Invitation, request: _Request) -> None:
    """Step 3 of a spent code: only what came the first time, and only while no operator has undone it."""
    if (invitation.keyid, invitation.proof_hash) != (request.keyid, request.proof_hash):
        _refuse()
    await _lock_open_device(connection, invitation)
    await _require_active_key(connection, invitation, request.keyid)
    earlier = invitation.credential_id
    # It stays valid: whoever repeats a recorded request must not end the credential that the device has.
    if (
        earlier is None
        or await credentials.find_expiry(connection, invitation.tenant, invitation.device, earlier) is None
    ):
        _refuse()


async def _give_credential(
    connection: Connection, invitation: Invitation, request: _Request, lifetime_s: int
) -> Enrolled:
    """Steps 4 and 5."""
    tenant, device, token = invitation.tenant, invitation.device, generate_credential()
    again = invitation.keyid is not None
    projects = invitation.projects
    expires_at = await credentials.insert(
        connection,
        credential_id=token.credential_id,
        secret_hash=token.secret_hash,
        tenant=tenant,
        account=invitation.account,
        device=device,
        role=Role.DEVICE,
        projects=projects,
        lifetime_s=lifetime_s,
        renewed_from=invitation.credential_id,
    )
    await connection.execute(
        SPEND_INVITATION, (request.keyid, request.proof_hash, token.credential_id, request.hash_of_code)
    )
    await record_event(
        connection,
        tenant=tenant,
        account=invitation.account,
        device=device,
        action="device.enrol",
        detail={
            "keyid": request.keyid,
            "projects": projects,
            "credentialId": str(token.credential_id),
            "addsKey": invitation.adds_key,
            "again": again,
        },
    )
    return Enrolled(tenant, device, projects, request.keyid, token.reveal(), expires_at, again)


async def _lock_open_device(connection: Connection, invitation: Invitation) -> None:
    device = await devices.lock(connection, invitation.tenant, invitation.device)
    if device is None or device.retired:
        _refuse()


async def _require_active_key(connection: Connection, invitation: Invitation, keyid: str) -> None:
    key = await keys.find(connection, invitation.tenant, keyid)
    if key is None or key.device != invitation.device or key.state is not KeyState.ACTIVE:
        _refuse()


def _refuse() -> NoReturn:
    # From None: what stood behind it is nobody's business.
    raise Refused(
        Reason.ENROLMENT_REFUSED, "the code, the key or the proof is not accepted; ask for a new code"
    ) from None
