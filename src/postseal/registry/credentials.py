"""Bearer credentials. A public id finds the row, which stores only the SHA-256 of the secret.

Operators create the credentials of consumers, senders and operators. Devices get theirs by enrolment and renewal.
"""

from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from typing import Annotated, Literal, LiteralString
from uuid import UUID

from msgspec import Meta

from postseal.database.pool import Connection
from postseal.errors import AdminError, Reason, Refused
from postseal.registry.authentication import Role, VerifiedIdentity
from postseal.registry.devices import refuse_reserved, require_visible
from postseal.registry.operation import (
    DEFAULT_LIMIT,
    DeviceFilter,
    Id,
    Limit,
    Operator,
    ProjectFilter,
    ProjectIds,
    Request,
    Result,
    SecretResult,
    Uuid,
    doc,
    milliseconds,
    operation,
)
from postseal.wire.identity import generate_credential

INSERT: LiteralString = """
INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, expires_at, renewed_from)
VALUES (%(credential_id)s, %(secret_hash)s, %(tenant)s, %(account)s, %(device)s, %(role)s, %(projects)s,
        clock_timestamp() + make_interval(secs => %(lifetime_s)s), %(renewed_from)s)
ON CONFLICT DO NOTHING
RETURNING expires_at
"""


async def insert(
    connection: Connection, identity: VerifiedIdentity, secret_hash: bytes, lifetime_s: int, renewed_from: UUID | None
) -> datetime:
    """Store the credential of `identity` and return its expiry.

    Raises Refused `conflict` if the id is taken. This can happen because a renewing device chooses the id.
    """
    parameters = asdict(identity) | {"projects": sorted(identity.projects), "secret_hash": secret_hash}
    parameters |= {"lifetime_s": lifetime_s, "renewed_from": renewed_from}
    row = await (await connection.execute(INSERT, parameters)).fetchone()
    if row is None:
        raise Refused(Reason.CONFLICT, "the id of the credential is taken: make another credential")
    return row[0]


FIND_EXPIRY: LiteralString = """
SELECT expires_at FROM credentials
WHERE credential_id = %(id)s AND tenant = %(tenant)s AND device = %(device)s
  AND revoked_at IS NULL AND clock_timestamp() < expires_at
"""


async def find_expiry(connection: Connection, tenant: str, device: str, credential_id: UUID) -> datetime | None:
    """Return the expiry of a device's credential, or None if it is not valid."""
    parameters = {"id": credential_id, "tenant": tenant, "device": device}
    row = await (await connection.execute(FIND_EXPIRY, parameters)).fetchone()
    return row[0] if row else None


class NewCredential(Request):
    """A credential to create."""

    role: Annotated[
        Literal["consumer", "sender", "operator"], doc("The role. Creating an operator needs access to the database.")
    ]
    projects: ProjectIds
    account: Annotated[Id | None, doc("The name in the audit log. Default: the role.")] = None


class CreatedCredential(SecretResult):
    """A new credential. It cannot be shown again."""

    credential_id: str
    role: Role
    account: str
    projects: list[str]
    credential: str
    expires_at_ms: int


@operation("POST", "/v1/admin/credentials", status=201, command="credential create TENANT")
async def create_credential(operator: Operator, request: NewCredential) -> CreatedCredential:
    """Create a credential. It is shown only once."""
    role, account, projects = Role(request.role), request.account or request.role, sorted(set(request.projects))
    refuse_reserved(account)
    # Otherwise a stolen operator credential could create a successor that survives its revocation.
    if role is Role.OPERATOR and not operator.is_local:
        raise AdminError(Reason.REQUEST_INVALID, "role: this role can only be given with direct access to the database")
    token = generate_credential()
    credential_id, lifetime_s = str(token.credential_id), operator.settings.credential_lifetime_s
    identity = VerifiedIdentity(operator.tenant, account, None, role, credential_id, frozenset(projects))
    expires_at = await insert(operator.connection, identity, token.secret_hash, lifetime_s, renewed_from=None)
    await operator.audit("credential.create", credentialId=credential_id, account=account, role=role, projects=projects)
    return CreatedCredential(credential_id, role, account, projects, token.reveal(), milliseconds(expires_at))


class CredentialQuery(Request):
    """A page of credentials."""

    device: DeviceFilter = None
    after: Uuid | None = None
    limit: Limit = DEFAULT_LIMIT


class Credential(Result):
    """A credential without its secret. `projects` lists only the operator's projects."""

    credential_id: str
    role: Role
    account: str
    device: str | None
    projects: list[str]
    state: Literal["valid", "expired", "revoked"]
    created_at_ms: int
    expires_at_ms: int
    revoked_at_ms: int | None


class CredentialList(Result):
    """Credentials, oldest first. `next` is the `after` of the next page, or null at the end."""

    items: list[Credential]
    next: str | None


LIST: LiteralString = """
SELECT credential_id, role, account, device, created_at, expires_at, revoked_at,
       ARRAY(SELECT project FROM unnest(projects) AS project
             WHERE %(allowed_projects)s::text[] IS NULL OR project = ANY(%(allowed_projects)s)
             ORDER BY project) AS projects,
       CASE WHEN revoked_at IS NOT NULL THEN 'revoked'
            WHEN clock_timestamp() < expires_at THEN 'valid'
            ELSE 'expired' END AS state
FROM credentials
WHERE tenant = %(tenant)s
  AND (%(device)s::text IS NULL OR device = %(device)s)
  AND (%(allowed_projects)s::text[] IS NULL OR projects && %(allowed_projects)s)
  AND (%(after)s::uuid IS NULL
       OR (created_at, credential_id) > (SELECT c.created_at, c.credential_id FROM credentials c
                                         WHERE c.tenant = %(tenant)s AND c.credential_id = %(after)s))
ORDER BY created_at, credential_id LIMIT %(limit)s
"""


@operation(
    "GET",
    "/v1/admin/credentials",
    checks_projects=True,
    command="credential list TENANT",
    columns=("credentialId", "role", "account", "device", "projects", "state", "createdAtMs", "expiresAtMs"),
)
async def list_credentials(operator: Operator, request: CredentialQuery) -> CredentialList:
    """List credentials, including device credentials."""
    if request.device:
        await require_visible(operator, request.device)
    items = await operator.fetch(Credential, LIST, request)
    return CredentialList(items, items[-1].credential_id if len(items) == request.limit else None)


def _normalise_id(text: str) -> str:
    """Also accept an id without hyphens, as it appears inside the credential."""
    with suppress(ValueError):
        return str(UUID(text))
    return text


class CredentialName(Request):
    """One credential."""

    credential: Annotated[Uuid, doc("The credential's id.", metavar="ID", parse=_normalise_id)]


# A renewal locks the device too, so any renewal in progress finishes before REVOKE follows the chain.
LOCK_DEVICE: LiteralString = """
SELECT FROM devices
WHERE (tenant, device) = (SELECT tenant, device FROM credentials
                          WHERE credential_id = %(credential)s AND tenant = %(tenant)s)
FOR NO KEY UPDATE
"""
# After a renewal, a device has two valid credentials for a while and could carry on with the other one. So revoking a
# valid credential revokes its whole chain of renewals, in both directions.
REVOKE: LiteralString = """
WITH RECURSIVE chain AS (
    SELECT credential_id, renewed_from, clock_timestamp() < expires_at AS is_valid FROM credentials
    WHERE credential_id = %(credential)s AND tenant = %(tenant)s AND revoked_at IS NULL
    UNION
    SELECT c.credential_id, c.renewed_from, true
    FROM chain l JOIN credentials c
        ON c.tenant = %(tenant)s AND (c.renewed_from = l.credential_id OR c.credential_id = l.renewed_from)
    WHERE l.is_valid
)
UPDATE credentials c SET revoked_at = clock_timestamp()
FROM chain l WHERE c.credential_id = l.credential_id AND c.revoked_at IS NULL
"""


@operation(
    "POST",
    "/v1/admin/credentials/{credential}/revoke",
    checks_projects=True,
    command="credential revoke TENANT ID",
    show="credential revoked",
)
async def revoke_credential(operator: Operator, request: CredentialName) -> None:
    """Revoke a credential. Running services refuse it within seconds."""
    cursor = await operator.connection.execute(
        "SELECT unnest(projects) FROM credentials WHERE tenant = %s AND credential_id = %s",
        (operator.tenant, request.credential),
    )
    operator.require_all([project for (project,) in await cursor.fetchall()])
    await operator.execute(LOCK_DEVICE, request)
    if not await operator.execute(REVOKE, request):
        raise AdminError(
            Reason.NOT_FOUND,
            f"tenant {operator.tenant!r} has no such credential, or it is revoked already: "
            "see `postseal credential list`",
        )
    await operator.audit("credential.revoke", credentialId=request.credential)


class CredentialFilter(Request):
    """The credentials to revoke."""

    role: Annotated[Role | None, doc("Only this role.")] = None
    project: ProjectFilter = None
    device: DeviceFilter = None


class Revoked(Result):
    """The number of revoked credentials."""

    revoked: int


@operation(
    "POST",
    atomic=False,
    command="credential revoke TENANT --all",
    confirm="Revoke all matching credentials of tenant {tenant}?",
    show="{revoked} revoked",
)
async def revoke_credentials(operator: Operator, request: CredentialFilter) -> Revoked:
    """Revoke all credentials that match the filters. After a failure, some may already be revoked."""
    if request.device:
        await operator.transact(require_visible, request.device)
    revoked = 0
    for each in reversed(await operator.transact(Operator.fetch, Credential, LIST, request, after=None, limit=None)):
        is_usable = each.state == "valid" or (each.state == "expired" and each.device)  # A device could recover it.
        if is_usable and request.role in (None, each.role) and request.project in (None, *each.projects):
            with suppress(AdminError):  # Revoked in the meantime, perhaps as part of a chain of renewals.
                await revoke_credential(operator, CredentialName(each.credential_id))
                revoked += 1
    return Revoked(revoked)


class Recovery(Result):
    """For how many days after its credential has expired a device can get a new one with its key."""

    days: int


@operation("GET", "/v1/admin/credential-recovery", checks_projects=True, command="credential show-recovery TENANT")
async def show_recovery(operator: Operator, _: Request) -> Recovery:
    """Show how long devices can recover an expired credential."""
    [recovery] = await operator.fetch(Recovery, "SELECT recovery_days AS days FROM tenants WHERE tenant = %(tenant)s")
    return recovery


class NewRecovery(Request):
    """A tenant's limit for recovering credentials."""

    days: Annotated[int, Meta(ge=0, le=3650), doc("Days after the expiry. 0 turns recovery off.", metavar="N")]


@operation("POST", "/v1/admin/credential-recovery", command="credential set-recovery TENANT")
async def set_recovery(operator: Operator, request: NewRecovery) -> Recovery:
    """Set how long devices can recover an expired credential."""
    await operator.execute("UPDATE tenants SET recovery_days = %(days)s WHERE tenant = %(tenant)s", request)
    await operator.audit("credential.set-recovery", days=request.days)
    return Recovery(request.days)
