"""Devices and their invitations. `postseal.registry.enrolment` turns an invitation into a device.

A retired device keeps its row, so that its id is never reused. Every change to a device, its keys or its set of
streams locks the device first, then its streams (protocol section 8).
"""

import hashlib
import re
import secrets
from dataclasses import dataclass
from typing import Annotated, LiteralString

from msgspec import Meta, Struct

from postseal.database.pool import Connection
from postseal.database.transaction import SET_PLANS
from postseal.errors import AdminError, Reason
from postseal.registry.fields import DeviceId, Id, Limit, ProjectIds, Request, Result, SecretResult, doc
from postseal.registry.operation import DEFAULT_LIMIT, ROWS_PER_STEP, Document, Operator, operation

RESERVED_DEVICE = "controlplane"
"""The producer of the service's own envelopes (protocol section 1), and the account of its own audit events."""


def refuse_reserved(*names: str | None) -> None:
    """Raise `request_invalid` for the service's name. Its other accounts contain a colon, so no id equals them."""
    if RESERVED_DEVICE in names:
        raise AdminError(Reason.REQUEST_INVALID, f"{RESERVED_DEVICE!r} is the service's own name: choose another")


@dataclass(frozen=True, slots=True)
class StoredDevice:
    """The state of a device."""

    account: str
    retired: bool


EXISTS: LiteralString = "SELECT FROM devices WHERE tenant = %(tenant)s AND device = %(device)s"
LOCK: LiteralString = """
SELECT account, retired_at IS NOT NULL FROM devices WHERE tenant = %s AND device = %s FOR NO KEY UPDATE
"""
# In the same order as group commits, to avoid deadlocks. The condition on the length allows `streams_by_device`.
LOCK_STREAMS: LiteralString = """
SELECT stream FROM streams WHERE tenant = %s AND producer = %s AND length(producer) > 0
ORDER BY stream FOR NO KEY UPDATE
"""
ALL_PROJECTS: LiteralString = """
SELECT project FROM streams WHERE tenant = %s AND producer = %s AND length(producer) > 0 ORDER BY project
"""


async def lock(connection: Connection, tenant: str, device: str) -> StoredDevice | None:
    """Read a device and lock it until the transaction ends."""
    row = await (await connection.execute(LOCK, (tenant, device))).fetchone()
    return StoredDevice(*row) if row else None


async def projects_of(connection: Connection, tenant: str, device: str) -> list[str]:
    """List the projects in which a device has a stream, even a retired one."""
    cursor = await connection.execute(ALL_PROJECTS, (tenant, device))
    return [project for (project,) in await cursor.fetchall()]


CURRENT_PROJECTS: LiteralString = """
SELECT s.project FROM devices d JOIN streams s ON s.tenant = d.tenant AND s.producer = d.device
WHERE d.tenant = %s AND d.device = %s AND s.project <> ALL (d.left_projects)
  AND length(s.producer) > 0
"""


async def current_projects_of(connection: Connection, tenant: str, device: str) -> set[str]:
    """Return the projects of a device's latest enrolment."""
    cursor = await connection.execute(CURRENT_PROJECTS, (tenant, device))
    return {project for (project,) in await cursor.fetchall()}


async def require_visible(operator: Operator, device: str) -> None:
    """Raise `not_found` unless the device exists in one of the operator's projects."""
    operator.require_any(await projects_of(operator.connection, operator.tenant, device))
    if not await operator.execute(EXISTS, device=device):
        raise _not_found(operator.tenant, device)


async def require_owned(operator: Operator, device: str, *, if_missing: str = "") -> StoredDevice:
    """Lock a device, so that it joins no more projects, and require that all its projects are the operator's."""
    found = await lock(operator.connection, operator.tenant, device)
    # This comes first so that a device of other projects gives the same error as a missing one.
    operator.require_all(await projects_of(operator.connection, operator.tenant, device))
    if found is None:
        raise _not_found(operator.tenant, device, if_missing)
    return found


async def lock_with_streams(operator: Operator, device: str) -> StoredDevice:
    """Like `require_owned`, and accept none of the device's envelopes until the transaction ends."""
    found = await require_owned(operator, device)
    if not found.retired:  # A retired device's streams accept nothing new, and their locks would only delay ingest.
        await operator.connection.execute(LOCK_STREAMS, (operator.tenant, device))
    return found


MAX_PAGE_PROJECTS = 5_000
"""A page ends early once its items have this many projects together."""
FIND_PAGE_END: LiteralString = """
SELECT ordinal FROM unnest(%(devices)s::text[]) WITH ORDINALITY AS listed (device, ordinal)
CROSS JOIN LATERAL (
    SELECT FROM streams WHERE tenant = %(tenant)s AND producer BETWEEN device AND device AND length(producer) > 0
      AND (%(allowed_projects)s::text[] IS NULL OR array_position(%(allowed_projects)s, project) IS NOT NULL)
    ORDER BY producer
) AS own
ORDER BY ordinal OFFSET %(max_projects)s - 1 LIMIT 1
"""


async def limit_page(operator: Operator, devices: list[str], limit: int) -> int:
    """Lower a page's `limit` if the devices of its items have many projects. A list reads a row for each of them."""
    return min([limit, *await operator.fetch(int, FIND_PAGE_END, devices=devices, max_projects=MAX_PAGE_PROJECTS)])


def _not_found(tenant: str, device: str, advice: str = "") -> AdminError:
    advice = advice or "see `postseal device list`"
    return AdminError(Reason.NOT_FOUND, f"tenant {tenant!r} has no device {device!r}: {advice}")


def new_code() -> str:
    """Generate an enrolment code. It is a secret: show it once and never log it."""
    return "pse_" + secrets.token_urlsafe(32)


def code_hash(code: str) -> bytes | None:
    """Return the hash under which a code is stored, or None if the code is malformed."""
    return hashlib.sha256(code.encode()).digest() if re.fullmatch(r"ps[ef]_[A-Za-z0-9_-]{43}", code) else None


class NewInvitation(Request):
    """A device to invite."""

    device: DeviceId
    projects: ProjectIds
    account: Annotated[Id | None, doc("The account of a new device. Default: the device's id.")] = None
    adds_key: Annotated[bool, doc("Enrol a device again. Name all of its projects.", option="--add-key")] = False


class DeviceInvitation(SecretResult):
    """An invitation with its one-time code, which cannot be shown again."""

    device: str
    projects: list[str]
    code: str
    expires_at_ms: int


class OpenInvitation(Result):
    """An invitation that is unused and has not expired."""

    device: str
    account: str
    projects: list[str]
    adds_key: bool
    expires_at_ms: int


# A device gets its commands through the destination that has its name.
FIND_PUSH_DESTINATION: LiteralString = """
SELECT d.project FROM unnest(%(projects)s::text[]) AS own (project)
CROSS JOIN LATERAL (
    SELECT * FROM destinations WHERE tenant = %(tenant)s AND project = own.project
      AND destination BETWEEN %(device)s AND %(device)s ORDER BY destination LIMIT 1
) AS d
WHERE mode = 'push' AND disabled_reason IS DISTINCT FROM 'deleted'
ORDER BY d.project LIMIT 1
"""
# Whether the operator has every project of an array. `<@` would take quadratic time, and NOT IN uses a hash table.
ALLOWS_ALL: LiteralString = """(%(allowed_projects)s::text[] IS NULL OR NOT EXISTS (
    SELECT FROM unnest({}) AS needed WHERE needed NOT IN (SELECT unnest(%(allowed_projects)s::text[]))
))"""
FIND_FOREIGN_INVITATION: LiteralString = """
SELECT FROM invitations
WHERE tenant = %(tenant)s AND device = %(device)s AND clock_timestamp() < expires_at
  AND NOT {is_allowed}
""".replace("{is_allowed}", ALLOWS_ALL.format("reach"))
# `reach` records the projects for which the operator was authorised. Enrolment refuses the code if the device has
# joined another project since.
INSERT_INVITATION: LiteralString = """
INSERT INTO invitations (code_hash, tenant, device, account, projects, adds_key, reach, expires_at)
VALUES (%(code_hash)s, %(tenant)s, %(device)s, %(account)s, %(projects)s, %(adds_key)s, %(reach)s,
        clock_timestamp() + make_interval(mins => %(minutes)s))
RETURNING device, account, projects, adds_key, expires_at
"""


def _with_next_step(invitation: Document) -> Document:
    record = {name: invitation[name] for name in ("tenant", *DeviceInvitation.__struct_encode_fields__)}
    record["onTheDevice"] = "postseal device init {tenant} {device} --url URL --code {code}".format_map(record)
    return record


@operation(
    "POST",
    "/v1/admin/devices",
    status=201,
    errors=[Reason.CONFLICT],
    command="device invite TENANT DEVICE",
    show=_with_next_step,
)
async def invite_device(operator: Operator, request: NewInvitation) -> DeviceInvitation:
    """Create a one-time code with which a device enrols itself."""
    device, projects = request.device, sorted(set(request.projects))
    refuse_reserved(device, request.account)
    if request.adds_key:
        advice = "check the name. If the device is new, or a restore has lost it, omit --add-key (`addsKey` over HTTP)"
        existing = await require_owned(operator, device, if_missing=advice)
        account = existing.account
        if existing.retired:
            raise AdminError(Reason.CONFLICT, f"device {device!r} is retired: enrol a new one")
        if request.account not in (None, account):
            raise AdminError(
                Reason.CONFLICT, f"device {device!r} has the account {account!r}, which cannot change: omit the account"
            )
    else:
        account = request.account or device
        if await operator.execute(EXISTS, request):
            raise AdminError(
                Reason.CONFLICT,
                f"device {device!r} exists or existed already, and ids are never used again: choose another, "
                "or add a key to it with --add-key (`addsKey` over HTTP)",
            )
        if await operator.execute(FIND_FOREIGN_INVITATION, request):
            raise AdminError(Reason.CONFLICT, f"device {device!r} is invited to another project: choose another name")
    joined = await projects_of(operator.connection, operator.tenant, device)
    joining = [project for project in projects if project not in joined]
    if clash := await operator.fetch(str, FIND_PUSH_DESTINATION, projects=joining, device=device):
        raise AdminError(
            Reason.CONFLICT,
            f"project {clash[0]!r} has a push destination {device!r}, so a device with this name would get no "
            "commands: choose another name, or run `postseal destination delete`",
        )
    code = new_code()
    [invitation] = await operator.fetch(
        OpenInvitation,
        INSERT_INVITATION,
        request,
        code_hash=code_hash(code),
        account=account,
        projects=projects,
        reach=sorted({*projects, *joined}),
        minutes=operator.settings.invitation_minutes,
    )
    await operator.audit("device.invite", device=device, account=account, projects=projects, addsKey=request.adds_key)
    if request.adds_key:
        operator.warnings.add(
            "this invitation does not revoke the old keys and credentials. If the device's projects change,"
            f" the old keys and credentials expire after {operator.settings.rotation_overlap_hours:g} hours."
            " If you replace the hardware, first run `postseal key revoke` and `postseal credential revoke`,"
            " so that the old hardware cannot take commands"
        )
        if left := sorted(await current_projects_of(operator.connection, operator.tenant, device) - {*projects}):
            names = ", ".join(left[:3]) + (f" and {len(left[3:])} more" if left[3:] else "")
            operator.warnings.add(
                f"the enrolment makes the device leave {names}. To keep its projects, list all of them"
            )
    return DeviceInvitation(device, projects, code, invitation.expires_at_ms)


class InvitationQuery(Request):
    """A page of open invitations. The cursor is a device and an expiry in milliseconds."""

    after: Annotated[str, Meta(pattern=r"^[a-z0-9._-]{0,63}:[0-9]{1,16}\Z")] = ":0"
    limit: Limit = DEFAULT_LIMIT


class InvitationList(Result):
    """Open invitations, ordered by device. `next` is the `after` of the next page, or null at the end."""

    items: list[OpenInvitation]
    next: str | None


# The cursor cannot tell apart a device's invitations of the same millisecond, so they stay on one page.
LIST_INVITATIONS: LiteralString = """
SELECT device, account, projects, adds_key, expires_at_ms
FROM invitations, CAST(floor(extract(epoch FROM least(expires_at, '9999-01-01Z')) * 1000) AS bigint) AS expires_at_ms
WHERE tenant = %(tenant)s AND keyid IS NULL AND clock_timestamp() < expires_at
  AND (device, expires_at_ms) > (split_part(%(after)s, ':', 1), split_part(%(after)s, ':', 2)::bigint)
  AND {is_allowed}
ORDER BY device, expires_at_ms FETCH FIRST (%(limit)s) ROWS WITH TIES
""".replace("{is_allowed}", ALLOWS_ALL.format("reach"))


@operation("GET", "/v1/admin/invitations", checks_projects=True, command="device invitations TENANT")
async def list_invitations(operator: Operator, request: InvitationQuery) -> InvitationList:
    """List the invitations that can still be used. An invitation is hidden if you lack one of its projects."""
    limit = operator.limit_rows(request.limit)
    items = await operator.fetch(OpenInvitation, LIST_INVITATIONS, request, limit=limit)
    cursor = f"{items[-1].device}:{items[-1].expires_at_ms}" if len(items) >= limit else None
    return InvitationList(items, cursor)


class DeviceName(Request):
    """One device."""

    device: DeviceId


# A withdrawn code expires at 'epoch', so that a clock that goes back cannot revive it.
WITHDRAW: LiteralString = """
UPDATE invitations SET expires_at = 'epoch'
WHERE tenant = %(tenant)s AND device = %(device)s AND keyid IS NULL AND clock_timestamp() < expires_at
  AND {is_allowed}
""".replace("{is_allowed}", ALLOWS_ALL.format("reach"))


@operation(
    "POST",
    "/v1/admin/devices/{device}/withdraw",
    checks_projects=True,
    command="device withdraw TENANT DEVICE...",
    show="unused codes of device {device} withdrawn",
)
async def withdraw_invitations(operator: Operator, request: DeviceName) -> None:
    """Revoke a device's unused one-time codes."""
    count = await operator.execute(WITHDRAW, request)
    if not count:
        raise AdminError(
            Reason.NOT_FOUND,
            f"device {request.device!r} has no unused code, or only codes with a project that your credential lacks. "
            "If the code was used, revoke the device's key and credentials",
        )
    await operator.audit("device.withdraw", device=request.device, codes=count)


class Withdrawn(Result):
    """The number of withdrawn codes."""

    withdrawn: int


class _Step(Struct):
    """The last row of a page of codes, and the number of codes that were withdrawn in the page."""

    name: str = ""
    code_hash: bytes = b""
    codes: int = 0


# A page includes codes that are already used, expired or withdrawn, so that LIMIT bounds the scan.
WITHDRAW_FLEET_CODES: LiteralString = """
WITH page AS (
    SELECT fleet, code_hash FROM fleet_codes WHERE tenant = %(tenant)s AND fleet > %(name)s
    ORDER BY fleet LIMIT %(limit)s
), withdrawn AS (
    UPDATE fleet_codes SET revoked_at = clock_timestamp()
    WHERE code_hash = ANY (ARRAY(SELECT code_hash FROM page)) AND revoked_at IS NULL
    RETURNING 1
)
SELECT fleet AS name, (SELECT count(*) FROM withdrawn) AS codes FROM page ORDER BY fleet DESC LIMIT 1
"""
WITHDRAW_INVITATIONS: LiteralString = """
WITH page AS (
    SELECT device, code_hash FROM invitations
    WHERE tenant = %(tenant)s AND (device, code_hash) > (%(name)s, %(code_hash)s)
    ORDER BY device, code_hash LIMIT %(limit)s
), withdrawn AS (
    UPDATE invitations SET expires_at = 'epoch'
    WHERE code_hash = ANY (ARRAY(SELECT code_hash FROM page)) AND keyid IS NULL AND clock_timestamp() < expires_at
    RETURNING 1
)
SELECT device AS name, code_hash, (SELECT count(*) FROM withdrawn) AS codes
FROM page ORDER BY device DESC, code_hash DESC LIMIT 1
"""


@operation(
    "POST",
    atomic=False,
    resumable=True,
    revokes=True,
    command="device withdraw TENANT --all",
    confirm="Withdraw all unused codes and fleet codes of tenant {tenant}?",
    show="{withdrawn} withdrawn",
)
async def withdraw_all_invitations(operator: Operator, _: Request) -> Withdrawn:
    """Revoke all fleet codes and unused one-time codes. After a failure, some may already be revoked."""

    async def withdraw_page(operator: Operator, query: LiteralString, last: _Step) -> _Step | None:
        await operator.execute(f"SELECT {SET_PLANS}")
        steps = await operator.fetch(_Step, query, name=last.name, code_hash=last.code_hash, limit=ROWS_PER_STEP)
        if steps and steps[0].codes:
            await operator.audit("device.withdraw", device=None, codes=steps[0].codes)
        return steps[0] if steps else None

    count = 0
    for query in (WITHDRAW_FLEET_CODES, WITHDRAW_INVITATIONS):
        step = _Step()
        while step := await operator.transact(withdraw_page, query, step):
            count += step.codes
    if not count:
        await operator.transact(Operator.audit, "device.withdraw", device=None, codes=0)
    return Withdrawn(count)
