"""Fleet codes: one enrolment code for many new devices, for installers and images (protocol section 8).

Each use creates an ordinary invitation for the name that the device chose. `registry/enrolment.py` spends that
invitation in the same transaction, so a refused enrolment does not count.
"""

import hashlib
import secrets
import time
from typing import Annotated, Final, Literal, LiteralString

from msgspec import Meta

from postseal.database.pool import Connection
from postseal.errors import AdminError, Reason
from postseal.registry.devices import ALLOWS_ALL, RESERVED_DEVICE, code_hash, refuse_reserved
from postseal.registry.fields import Id, Limit, ProjectIds, Request, Result, SecretResult, Time, doc
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, operation
from postseal.wire.proofs import FLEET_CODE_PREFIX

PATH: Final = "/v1/admin/fleet-codes"


class FleetCodeName(Request):
    """One fleet code."""

    fleet: Annotated[Id, doc("The code's name, which becomes the account of its devices.", metavar="NAME")]


class NewFleetCode(FleetCodeName):
    """A fleet code to create, with exactly one of the two forms of expiry."""

    projects: ProjectIds
    max_devices: Annotated[int, Meta(ge=1, le=1_000_000), doc("How many devices can enrol.", metavar="N")]
    expires_at_ms: Annotated[Time | None, doc("The code expires at this time, such as 2030-06-30.")] = None
    expires_in_s: Annotated[
        Annotated[int, Meta(ge=1, le=10**9)] | None,
        doc("The code expires after this many seconds.", option="--expires-in", metavar="SECONDS"),
    ] = None

    def __post_init__(self) -> None:
        if (self.expires_at_ms is None) == (self.expires_in_s is None):
            raise ValueError("set the expiry either as a time or as a number of seconds")


class CreatedFleetCode(SecretResult):
    """A new fleet code. It cannot be shown again."""

    fleet: str
    projects: list[str]
    max_devices: int
    expires_at_ms: int
    code: str


INSERT: LiteralString = """
INSERT INTO fleet_codes (tenant, fleet, code_hash, projects, max_devices, expires_at)
VALUES (%(tenant)s, %(fleet)s, %(code_hash)s, %(projects)s, %(max_devices)s, %(expires_at)s)
ON CONFLICT DO NOTHING
"""


def _with_next_step(created: Document) -> Document:
    return created | {"onEachDevice": "postseal device init {tenant} --url URL --code {code}".format_map(created)}


@operation(
    "POST", PATH, status=201, errors=[Reason.CONFLICT], command="fleet-code create TENANT NAME", show=_with_next_step
)
async def create_fleet_code(operator: Operator, request: NewFleetCode) -> CreatedFleetCode:
    """Create a code with which many new devices enrol themselves. It is shown only once."""
    fleet, projects = request.fleet, sorted(set(request.projects))
    refuse_reserved(fleet)
    if request.expires_at_ms is None:
        request.expires_at_ms = round(1000 * (time.time() + (request.expires_in_s or 0)))
    if not await operator.execute("SELECT 1 WHERE clock_timestamp() < %(expires_at)s", request):
        raise AdminError(Reason.REQUEST_INVALID, "the expiry has passed: choose a time in the future")
    code = FLEET_CODE_PREFIX + secrets.token_urlsafe(32)
    if not await operator.execute(INSERT, request, code_hash=code_hash(code), projects=projects):
        raise AdminError(Reason.CONFLICT, f"fleet code {fleet!r} exists or existed already: choose another name")
    await operator.audit(
        "fleet-code.create",
        fleet=fleet,
        projects=projects,
        maxDevices=request.max_devices,
        expiresAtMs=request.expires_at_ms,
    )
    return CreatedFleetCode(fleet, projects, request.max_devices, request.expires_at_ms, code)


class FleetCodeQuery(Request):
    """A page of fleet codes."""

    after: Id | None = None
    limit: Limit = DEFAULT_LIMIT


class FleetCode(Result):
    """A fleet code without its secret. `enrolled` includes devices that were retired since."""

    fleet: str
    state: Literal["valid", "used-up", "expired", "revoked"]
    projects: list[str]
    enrolled: int
    max_devices: int
    expires_at_ms: int


class FleetCodeList(Result):
    """Fleet codes, ordered by name. `next` is the `after` of the next page, or null at the end."""

    items: list[FleetCode]
    next: str | None


LIST: LiteralString = """
SELECT fleet, projects, enrolled, max_devices, expires_at,
       CASE WHEN revoked_at IS NOT NULL THEN 'revoked'
            WHEN expires_at <= clock_timestamp() THEN 'expired'
            WHEN enrolled = max_devices THEN 'used-up'
            ELSE 'valid' END AS state
FROM fleet_codes
WHERE tenant = %(tenant)s AND (%(after)s::text IS NULL OR fleet > %(after)s)
  AND {is_allowed}
ORDER BY fleet LIMIT %(limit)s
""".replace("{is_allowed}", ALLOWS_ALL.format("projects"))


@operation("GET", PATH, checks_projects=True, command="fleet-code list TENANT")
async def list_fleet_codes(operator: Operator, request: FleetCodeQuery) -> FleetCodeList:
    """List fleet codes with their number of devices. A code is hidden if you lack one of its projects."""
    limit = operator.limit_rows(request.limit)
    items = await operator.fetch(FleetCode, LIST, request, limit=limit)
    return FleetCodeList(items, items[-1].fleet if len(items) == limit else None)


REVOKE: LiteralString = """
UPDATE fleet_codes SET revoked_at = clock_timestamp()
WHERE tenant = %(tenant)s AND fleet = %(fleet)s AND revoked_at IS NULL
  AND {is_allowed}
""".replace("{is_allowed}", ALLOWS_ALL.format("projects"))


@operation(
    "POST",
    PATH + "/{fleet}/revoke",
    checks_projects=True,
    command="fleet-code revoke TENANT NAME...",
    show="fleet code {fleet} revoked",
)
async def revoke_fleet_code(operator: Operator, request: FleetCodeName) -> None:
    """Revoke a fleet code. Devices that have enrolled with it keep working."""
    if not await operator.execute(REVOKE, request):
        raise AdminError(
            Reason.NOT_FOUND,
            "nothing was revoked: the fleet code is unknown, is revoked already, or has a project that your credential "
            "lacks. See `postseal fleet-code list`",
        )
    await operator.audit("fleet-code.revoke", fleet=request.fleet)


LOCK: LiteralString = """
SELECT tenant, projects FROM fleet_codes
WHERE code_hash = %(code_hash)s AND revoked_at IS NULL AND clock_timestamp() < expires_at
FOR NO KEY UPDATE
"""
# A code can be valid for years, and a replayed enrolment must not yield credentials for all that time. So a device can
# repeat its enrolment only until its first report or event.
IS_ENROLMENT_OVER: LiteralString = """
SELECT
WHERE EXISTS (SELECT FROM presence WHERE tenant = %(tenant)s AND device = %(device)s AND reported_at IS NOT NULL)
   OR EXISTS (
       SELECT FROM unnest(%(projects)s::text[]) AS own (project)
       WHERE (SELECT highest > 0 FROM streams
              WHERE tenant = %(tenant)s AND project = own.project
                AND producer BETWEEN %(device)s AND %(device)s ORDER BY producer LIMIT 1)
   )
"""
# A name is taken if an invitation or a destination has it, because the new device would get another's commands.
# A push destination counts only in the code's projects. A deleted one counts too: senders may still use its name.
# A repeated request finds its own invitation, so this check also keeps it from counting twice.
INVITE: LiteralString = """
WITH counted AS (
    UPDATE fleet_codes f SET enrolled = enrolled + 1
    WHERE code_hash = %(code_hash)s AND enrolled < max_devices
      AND NOT EXISTS (SELECT FROM invitations i
                      WHERE i.tenant = f.tenant AND i.device = %(device)s
                        AND (i.keyid IS NOT NULL OR clock_timestamp() < i.expires_at))
      AND NOT EXISTS (SELECT FROM projects p WHERE p.tenant = f.tenant AND (
          SELECT mode = 'pull' OR project = ANY (f.projects)
          FROM destinations WHERE tenant = p.tenant AND project = p.project
            AND destination BETWEEN %(device)s AND %(device)s ORDER BY destination LIMIT 1
      ))
    RETURNING f.*
)
INSERT INTO invitations (code_hash, tenant, device, account, projects, adds_key, reach, expires_at)
SELECT %(invitation)s, tenant, %(device)s, fleet, projects, false, projects, expires_at FROM counted
"""


async def invite(connection: Connection, hash_of_code: bytes, device: str) -> bytes | None:
    """Invite `device` if the code has room and the name is free.

    Returns the hash of the device's invitation, which may be missing or spent. Returns None if the code is not valid,
    or if the device can no longer repeat its enrolment.
    """
    invitation = hashlib.sha256(hash_of_code + device.encode()).digest()
    parameters = {"code_hash": hash_of_code, "invitation": invitation, "device": device}
    if device == RESERVED_DEVICE or not (code := await (await connection.execute(LOCK, parameters)).fetchone()):
        return None
    if (await connection.execute(INVITE, parameters)).rowcount:
        return invitation
    tenant, projects = code
    repeat = {"tenant": tenant, "projects": projects, "device": device}
    return None if (await connection.execute(IS_ENROLMENT_OVER, repeat)).rowcount else invitation
