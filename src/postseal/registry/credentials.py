"""Bearer credentials. A public id finds the row, which stores only the SHA-256 of the secret.

Operators create the credentials of consumers, senders and operators. Devices get theirs by enrolment and renewal.
"""

from contextlib import suppress
from dataclasses import asdict
from datetime import datetime
from typing import Annotated, Final, Literal, LiteralString
from uuid import UUID

from msgspec import Meta, Struct, structs

from postseal.database.pool import Connection
from postseal.errors import AdminError, Reason, Refused
from postseal.registry.authentication import Caller, Role
from postseal.registry.devices import current_projects_of, refuse_reserved, require_visible
from postseal.registry.fields import (
    DeviceFilter,
    Id,
    Limit,
    ProjectIds,
    Request,
    Result,
    SecretResult,
    Uuid,
    doc,
    milliseconds,
)
from postseal.registry.operation import DEFAULT_LIMIT, ROWS_PER_STEP, Document, Operator, operation
from postseal.wire.proofs import generate_credential

MAX_EXPIRED: Final = 200
"""Expired credentials that a device keeps. Their ids stay taken, and they count towards `enrolment.MAX_REPEATS`."""

INSERT: LiteralString = """
INSERT INTO credentials (credential_id, secret_hash, tenant, account, device, role, projects, expires_at, chain,
                         timeline, generation)
VALUES (%(credential_id)s, %(secret_hash)s, %(tenant)s, %(account)s, %(device)s, %(role)s, %(projects)s,
        clock_timestamp() + make_interval(secs => %(lifetime_s)s),
        coalesce((SELECT chain FROM credentials WHERE credential_id = %(renewed_from)s), gen_random_uuid()),
        coalesce((SELECT max(timeline) FROM timelines), 1),
        coalesce((SELECT max(generation) + 1 FROM credentials WHERE tenant = %(tenant)s AND device = %(device)s), 1))
ON CONFLICT DO NOTHING
RETURNING expires_at
"""
# A revoked credential stays, so that its id is never valid again. A device cannot revoke, so it cannot pile them up.
DELETE_OLDEST: LiteralString = """
DELETE FROM credentials
WHERE tenant = %(tenant)s AND device = %(device)s AND revoked_at IS NULL AND expires_at < (
    SELECT expires_at FROM credentials
    WHERE tenant = %(tenant)s AND device = %(device)s AND expires_at <= statement_timestamp()
    ORDER BY expires_at DESC OFFSET %(kept)s - 1 LIMIT 1
)
"""


async def insert(
    connection: Connection, caller: Caller, secret_hash: bytes, lifetime_s: int, renewed_from: UUID | None
) -> datetime:
    """Store the credential of `caller` and return its expiry. A device loses its oldest expired credentials.

    Lock the device first. Raises Refused `conflict` if the id is taken, because a renewing device chooses the id.
    """
    parameters = asdict(caller) | {"projects": sorted(caller.projects), "secret_hash": secret_hash}
    parameters |= {"lifetime_s": lifetime_s, "renewed_from": renewed_from}
    row = await (await connection.execute(INSERT, parameters)).fetchone()
    if row is None:
        raise Refused(Reason.CONFLICT, "the id of the credential is taken: make another credential")
    if caller.device:
        await connection.execute(DELETE_OLDEST, parameters | {"kept": MAX_EXPIRED})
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


async def is_revoked(connection: Connection, tenant: str, credential_id: str) -> bool:
    """Whether the credential is revoked, which a cached `Caller` may not show yet. Lock the device first."""
    try:
        parameters = (UUID(credential_id), tenant)
    except ValueError:  # The credential comes from another verifier.
        return False
    query = "SELECT FROM credentials WHERE credential_id = %s AND tenant = %s AND revoked_at IS NOT NULL"
    return (await connection.execute(query, parameters)).rowcount > 0


COUNT_CHAIN: LiteralString = """
SELECT count(*) FROM credentials
WHERE tenant = %(tenant)s AND device = %(device)s
  AND chain = (SELECT chain FROM credentials WHERE credential_id = %(id)s)
  AND expires_at > CASE WHEN %(only_valid)s THEN statement_timestamp() ELSE '-infinity' END
"""


async def count_chain(connection: Connection, tenant: str, device: str, member: UUID, *, only_valid: bool) -> int:
    """Count the credentials in the chain of `member`, which must be valid. Lock the device first."""
    parameters = {"id": member, "tenant": tenant, "device": device, "only_valid": only_valid}
    [(count,)] = await (await connection.execute(COUNT_CHAIN, parameters)).fetchall()
    return count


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
    # This check ignores which accounts exist, so that a refusal reveals none of them.
    is_own = account == role or f"{account}.".startswith(f"{operator.account}.")
    if not (is_own or await operator.covers_tenant()):
        raise Refused(
            Reason.ROLE_FORBIDDEN,
            "only an operator of all projects can choose any account: "
            f"omit the account, or extend your own, as in {operator.account}.billing",
        )
    token = generate_credential()
    credential_id, lifetime_s = str(token.credential_id), operator.settings.credential_lifetime_s
    caller = Caller(operator.tenant, account, None, role, credential_id, frozenset(projects))
    expires_at = await insert(operator.connection, caller, token.secret_hash, lifetime_s, renewed_from=None)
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
             WHERE %(allowed_projects)s::text[] IS NULL OR project IN (SELECT unnest(%(allowed_projects)s::text[]))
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
FIND_AFTER: LiteralString = """
SELECT FROM credentials WHERE tenant = %(tenant)s AND credential_id = %(after)s
  AND (%(allowed_projects)s::text[] IS NULL OR projects && %(allowed_projects)s)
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
    limit = operator.limit_rows(request.limit)
    items = await operator.fetch(Credential, LIST, request, limit=limit)
    if request.after and not await operator.execute(FIND_AFTER, request):
        raise AdminError(
            Reason.REQUEST_INVALID, "after: this credential does not exist. Start again at the first page."
        )
    return CredentialList(items, items[-1].credential_id if len(items) == limit else None)


def _normalise_id(text: str) -> str:
    """Also accept a whole credential, or its id without hyphens. After a leak, that is all an operator may have."""
    with suppress(ValueError):
        return str(UUID(text.removeprefix("ps_").partition("_")[0]))
    return text


class CredentialName(Request):
    """One credential."""

    credential: Annotated[Uuid, doc("The credential's id.", metavar="ID", parse=_normalise_id, is_text_secret=True)]


# A renewal locks the device too, so any renewal in progress finishes before REVOKE reads the chain.
LOCK_DEVICE: LiteralString = """
SELECT FROM devices
WHERE (tenant, device) = (SELECT tenant, device FROM credentials
                          WHERE credential_id = %(credential)s AND tenant = %(tenant)s)
FOR NO KEY UPDATE
"""
# The operator's own credential is otherwise locked last, so two operators who revoke each other would deadlock.
LOCK_IN_ORDER: LiteralString = """
SELECT FROM credentials WHERE tenant = %(tenant)s AND credential_id IN (%(credential)s, %(own)s)
ORDER BY credential_id FOR NO KEY UPDATE
"""
# A chain is a credential with all its renewals. After a renewal, a device has two valid credentials for a while, so
# revoking a valid credential revokes all valid credentials of its chain. `enrolment.MAX_VALID` limits their number.
# Expired credentials need no change, because `revoked_at_generation` prevents their recovery.
REVOKE: LiteralString = """
UPDATE credentials r
SET revoked_at = clock_timestamp(),
    revoked_at_generation = (SELECT max(generation) FROM credentials WHERE tenant = r.tenant AND device = r.device)
WHERE tenant = %(tenant)s AND revoked_at IS NULL AND credential_id = ANY (%(credential)s::uuid || ARRAY(
    SELECT o.credential_id
    FROM credentials c JOIN credentials o USING (tenant, device, chain)
    WHERE c.credential_id = %(credential)s AND tenant = %(tenant)s AND c.revoked_at IS NULL
      AND (%(always_with_chain)s OR c.expires_at > statement_timestamp()) AND o.expires_at > statement_timestamp()
))
"""
IS_NEWEST_SPARED: LiteralString = """
SELECT FROM (SELECT revoked_at FROM credentials WHERE tenant = %(tenant)s AND device = %(device)s
             ORDER BY generation DESC LIMIT 1) AS newest
WHERE revoked_at IS NULL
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
    await _revoke(operator, request, always_with_chain=False)


async def _revoke(operator: Operator, request: CredentialName, *, always_with_chain: bool) -> None:
    cursor = await operator.connection.execute(
        "SELECT projects, device FROM credentials WHERE tenant = %s AND credential_id = %s",
        (operator.tenant, request.credential),
    )
    projects, device = await cursor.fetchone() or ((), None)
    operator.require_all(projects)
    if not await operator.execute(LOCK_DEVICE, request):
        await operator.execute(LOCK_IN_ORDER, request, own=operator.credential_uuid)
    # A revocation prevents the recovery of the device's other credentials too.
    # The lock keeps the device from joining a project after this check.
    if device:
        operator.require_all({*projects, *await current_projects_of(operator.connection, operator.tenant, device)})
    if not await operator.execute(REVOKE, request, always_with_chain=always_with_chain):
        raise AdminError(
            Reason.NOT_FOUND,
            f"tenant {operator.tenant!r} has no such credential, or it is revoked already: "
            "see `postseal credential list`",
        )
    if device and await operator.execute(IS_NEWEST_SPARED, device=device):
        operator.warnings.add(
            f"the newest credential of {device!r} is not revoked, but the device cannot recover it now: if it expires"
            " before the device renews it, enrol the device again with `postseal device invite --add-key`"
        )
    await operator.audit("credential.revoke", credentialId=request.credential, **({"device": device} if device else {}))
    # An operator may revoke its own credential, so skip the check at commit. REVOKE has locked the row already.
    if request.credential == operator.credential_id:
        operator.credential_id = ""


class CredentialFilter(Request):
    """The credentials to revoke."""

    role: Annotated[Role | None, doc("Only this role.")] = None
    project: Annotated[Id | None, doc("Only credentials that have this project.")] = None
    device: DeviceFilter = None
    include_shared: Annotated[bool, doc("With --project: also revoke credentials that have other projects.")] = False


class Revoked(Result):
    """The number of revoked credentials. A chain of renewals counts once."""

    revoked: int


class _Candidate(Struct):
    credential_id: str
    device: str | None
    chain: str
    generation: int
    matches: bool
    is_valid: bool


# A device's expired credential matches too, because it may be recoverable. Rows that do not match are also returned,
# so that LIMIT bounds the scan.
SCAN: LiteralString = """
SELECT credential_id, device, chain, generation, revoked_at IS NULL AND clock_timestamp() < expires_at AS is_valid,
       revoked_at IS NULL AND (device IS NOT NULL OR clock_timestamp() < expires_at)
       AND (%(role)s::text IS NULL OR role = %(role)s)
       AND (%(project)s::text IS NULL OR %(project)s = ANY (projects))
       AND (%(project)s::text IS NULL OR %(include_shared)s OR cardinality(projects) = 1) AS matches
FROM credentials
WHERE tenant = %(tenant)s AND (%(device)s::text IS NULL OR device = %(device)s)
  AND (created_at, credential_id) <= (
      coalesce((SELECT created_at FROM credentials WHERE credential_id = %(last)s), 'infinity'),
      coalesce(%(last)s::uuid, 'ffffffff-ffff-ffff-ffff-ffffffffffff')
  )
  AND credential_id IS DISTINCT FROM %(last)s::uuid
ORDER BY created_at DESC, credential_id DESC LIMIT %(limit)s
"""
FIND_SHARED: LiteralString = """
SELECT coalesce(device, account) FROM credentials c
WHERE tenant = %(tenant)s AND %(project)s = ANY (projects) AND cardinality(projects) > 1 AND revoked_at IS NULL
  AND (clock_timestamp() < expires_at
       OR generation = (SELECT max(generation) FROM credentials WHERE tenant = c.tenant AND device = c.device))
  AND (%(role)s::text IS NULL OR role = %(role)s) AND (%(device)s::text IS NULL OR device = %(device)s)
LIMIT 1
"""


def _ask_to_revoke(given: Document) -> str:
    filters = " and ".join(f"{name} {given[name]}" for name in ("role", "project", "device") if given[name])
    return f"Revoke all credentials of tenant {given['tenant']}{filters and f' with {filters}'}?"


@operation(
    "POST",
    atomic=False,
    resumable=True,
    revokes=True,
    command="credential revoke TENANT --all",
    confirm=_ask_to_revoke,
    show="{revoked} revoked",
)
async def revoke_credentials(operator: Operator, request: CredentialFilter) -> Revoked:
    """Revoke all credentials that match the filters. After a failure, some may already be revoked.

    This does not work with --url.
    """
    if request.device:
        await operator.transact(require_visible, request.device)
    if request.project and not request.include_shared:
        for holder in await operator.transact(Operator.fetch, str, FIND_SHARED, request):
            raise AdminError(
                Reason.CONFLICT,
                f"nothing was revoked, because a credential of {holder!r} also has other projects. "
                "For a holder with only this project, revoke by id, or use --device instead of --project. "
                "--include-shared revokes all matches, and their holders then lose access to the other projects too",
            )
    revoked = 0
    # Operators' credentials come first, because they can create credentials that the scan would miss.
    if not (request.role or request.device):
        revoked = await _revoke_matching(operator, structs.replace(request, role=Role.OPERATOR))
    return Revoked(revoked + await _revoke_matching(operator, request))


async def _revoke_matching(operator: Operator, request: CredentialFilter) -> int:
    """Revoke credentials, newest first, and return the number of chains."""
    newest, revoked, last = dict[str | None, int](), set[str](), None
    while page := await operator.transact(Operator.fetch, _Candidate, SCAN, request, last=last, limit=ROWS_PER_STEP):
        for each in page:
            is_newest = each.generation > newest.get(each.device, 0)
            if is_newest:
                newest[each.device] = each.generation
            # Only a device's newest credential can be recovered. Revoking an older, expired one would prevent that.
            if each.matches and (each.chain not in revoked if each.is_valid else is_newest):
                with suppress(AdminError):  # Revoked in the meantime.
                    # The device may have renewed or recovered the credential since the scan.
                    await operator.transact(_revoke, CredentialName(each.credential_id), always_with_chain=True)
                    revoked.add(each.chain)
        last = page[-1].credential_id
    return len(revoked)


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
