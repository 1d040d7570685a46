"""Retention periods and legal holds.

A payload is kept for its project's period, or else its tenant's, or else the deployment's default. A change does not
affect payloads that already have an expiry, so a mistake cannot delete them.

While a tenant has a legal hold, its payloads stay readable and are not deleted, even after they expire.
"""

from typing import Annotated, Final, LiteralString

from msgspec import Meta

from postseal.database.pool import Connection
from postseal.errors import AdminError, Reason
from postseal.registry.fields import AuditReason, Id, ProjectFilter, Request, Result, doc
from postseal.registry.operation import Document, Operator, Table, View, operation
from postseal.registry.tenants import LOCK_TENANT
from postseal.settings import MAX_RETENTION_DAYS

MAX_HOLDS: Final = 100
"""Per tenant, and approximate. An exact limit needs an exclusive lock, which would wait for running redrives."""

Days = Annotated[int, Meta(ge=1, le=MAX_RETENTION_DAYS)]


class Hold(Result):
    """A legal hold, and the account that placed it."""

    tenant: str
    hold: str
    account: str
    placed_at_ms: int
    reason: str


class HoldList(Result):
    """Legal holds, ordered by name."""

    items: list[Hold]


LIST_HOLDS: LiteralString = """
SELECT tenant, hold, account, placed_at, reason FROM holds
WHERE %(tenant)s::text IS NULL OR tenant = %(tenant)s
ORDER BY tenant, hold
"""


@operation("GET", "/v1/admin/holds", command="hold list [TENANT]")
async def list_holds(operator: Operator, _: Request) -> HoldList:
    """List legal holds."""
    return HoldList(await operator.fetch(Hold, LIST_HOLDS))


class HoldChange(Request):
    """A legal hold, and the reason for placing or releasing it."""

    hold: Annotated[Id, doc("The name of the legal hold.")]
    reason: AuditReason


class NewHold(HoldChange):
    """A legal hold to place."""


class ChangedHold(Result):
    """The legal hold that was placed or released."""

    hold: str


INSERT_HOLD: LiteralString = """
INSERT INTO holds (tenant, hold, reason, account) VALUES (%(tenant)s, %(hold)s, %(reason)s, %(account)s)
ON CONFLICT DO NOTHING
"""


@operation(
    "POST",
    "/v1/admin/holds",
    status=201,
    errors=[Reason.CONFLICT],
    command="hold place TENANT HOLD",
    show="hold {hold} of tenant {tenant} placed",
)
async def place_hold(operator: Operator, request: NewHold) -> ChangedHold:
    """Keep all payloads of a tenant until the hold is released."""
    # A sweep locks the tenant for each batch. Waiting for it ensures that nothing is deleted after this commit.
    await operator.execute("SELECT FROM tenants WHERE tenant = %(tenant)s FOR SHARE")
    if not await operator.execute(INSERT_HOLD, request, account=operator.account):
        raise AdminError(
            Reason.CONFLICT, f"tenant {operator.tenant!r} has a hold {request.hold!r} already: choose another name"
        )
    if await operator.execute(LIST_HOLDS) > MAX_HOLDS:
        raise AdminError(Reason.CONFLICT, f"tenant {operator.tenant!r} has {MAX_HOLDS} holds: release one first")
    await operator.audit("hold.place", hold=request.hold, reason=request.reason)
    return ChangedHold(request.hold)


class Release(HoldChange):
    """A legal hold to release."""


@operation(
    "POST",
    "/v1/admin/holds/{hold}/release",
    command="hold release TENANT HOLD",  # With several names, the words of an unquoted reason would release holds.
    show="hold {hold} of tenant {tenant} released",
)
async def release_hold(operator: Operator, request: Release) -> ChangedHold:
    """Release a legal hold. Expired payloads are deleted once the tenant has no hold left."""
    if not await operator.execute("DELETE FROM holds WHERE tenant = %(tenant)s AND hold = %(hold)s", request):
        raise AdminError(
            Reason.NOT_FOUND, f"tenant {operator.tenant!r} has no hold {request.hold!r}: see `postseal hold list`"
        )
    await operator.audit("hold.release", hold=request.hold, reason=request.reason)
    return ChangedHold(request.hold)


async def is_on_hold(connection: Connection, tenant: str) -> bool:
    """Whether the tenant has a legal hold."""
    cursor = await connection.execute("SELECT EXISTS (SELECT FROM holds WHERE tenant = %s)", [tenant])
    return await cursor.fetchone() == (True,)


class ProjectRetention(Result):
    """A project's retention period. `days` is null if the tenant's period applies."""

    project: str
    days: int | None


class TenantRetention(Result):
    """Retention periods. `days` is null if the default applies. Only operators of all projects get `holds`."""

    days: int | None
    default_days: int
    projects: list[ProjectRetention]
    holds: list[str] | None


# The first row is the tenant's.
LIST_PERIODS: LiteralString = """
SELECT project, ceil(extract(epoch FROM payload_retention) / 86400)::integer AS days
FROM (
    SELECT '' AS project, payload_retention FROM tenants WHERE tenant = %(tenant)s
    UNION ALL
    SELECT project, payload_retention FROM projects
    WHERE tenant = %(tenant)s AND (%(allowed_projects)s::text[] IS NULL OR project = ANY(%(allowed_projects)s))
) AS periods
ORDER BY project
"""


def _view(retention: Document) -> View:
    days = retention["days"] or retention["defaultDays"]
    period = "1 day" if days == 1 else f"{days} days"
    view: list[View] = [f"tenant {retention['tenant']}: {period}{'' if retention['days'] else ' (the default)'}"]
    if retention["holds"]:
        view.append(f"nothing is deleted until these legal holds are released: {', '.join(retention['holds'])}")
    rows = [
        row | {"days": row["days"] or days, "setBy": "project" if row["days"] else "tenant"}
        for row in retention["projects"]
    ]
    return [*view, Table(rows, ("project", "days", "setBy"))] if rows else view


@operation("GET", "/v1/admin/retention", checks_projects=True, command="retention show TENANT", show=_view)
async def show_retention(operator: Operator, _: Request) -> TenantRetention:
    """Show how many days payloads are kept."""
    tenant, *projects = await operator.fetch(ProjectRetention, LIST_PERIODS)
    holds = [row.hold for row in await operator.fetch(Hold, LIST_HOLDS)] if await operator.covers_tenant() else None
    return TenantRetention(tenant.days, operator.settings.payload_retention_days, projects, holds)


class NewRetention(Request):
    """A retention period. Null restores the inherited period."""

    days: Annotated[
        Days | None, doc("Days to keep payloads.", null_option="--default", null_help="Use the inherited period.")
    ]
    project: ProjectFilter = None


LOCK_PROJECT: LiteralString = (
    "SELECT FROM projects WHERE (tenant, project) = (%(tenant)s, %(project)s) FOR NO KEY UPDATE"
)
SET_FOR_TENANT: LiteralString = """
UPDATE tenants SET payload_retention = make_interval(days => %(days)s) WHERE tenant = %(tenant)s
"""
SET_FOR_PROJECT: LiteralString = """
UPDATE projects SET payload_retention = make_interval(days => %(days)s)
WHERE tenant = %(tenant)s AND project = %(project)s
"""


@operation(
    "POST", "/v1/admin/retention", "/v1/admin/projects/{project}/retention", command="retention set TENANT", show=_view
)
async def set_retention(operator: Operator, request: NewRetention) -> TenantRetention:
    """Set how many days new payloads are kept."""
    # The lock keeps a concurrent change from falsifying the old value in the audit event.
    await operator.execute(LOCK_PROJECT if request.project else LOCK_TENANT, request)
    before = {row.project or None: row.days for row in await operator.fetch(ProjectRetention, LIST_PERIODS)}
    await operator.execute(SET_FOR_PROJECT if request.project else SET_FOR_TENANT, request)
    await operator.audit("retention.set", request.project, **{"from": before[request.project], "to": request.days})
    return await show_retention(operator, Request())
