"""Operations on unsigned intents: list, count and cancel. `relay` turns intents into deliveries."""

from typing import Annotated, LiteralString

from msgspec import Struct

from postseal.database.transaction import Connection
from postseal.delivery import pending
from postseal.delivery.pending import (
    CodeName,
    DestinationFilter,
    MatchCount,
    Scope,
    admin_paths,
    check_code,
    project_table,
)
from postseal.registry.operation import DEFAULT_LIMIT, Limit, Operator, ProjectFilter, Request, Result, doc, operation
from postseal.rules.delivery import EnqueueCode

INTENT: LiteralString = """
SELECT i.tenant, i.delivery, i.project, i.destination, i.idempotency_key, i.created_at, i.expires_at,
       nullif(i.due_at, 'infinity') AS due_at, i.tries, i.code, i.detail
FROM intents i WHERE
"""
SHOW_INTENT: LiteralString = INTENT + "i.tenant = %(tenant)s AND i.delivery = %(delivery)s"


class UnsignedIntent(Result):
    """An intent. `code` and `detail` say why signing failed. `dueAtMs` is null if it is abandoned or blocked."""

    tenant: str
    delivery: str
    project: str
    destination: str
    idempotency_key: str
    created_at_ms: int
    expires_at_ms: int | None
    due_at_ms: int | None
    tries: int
    code: str | None
    detail: str | None


class IntentFilter(Request):
    """Filters for unsigned intents. The destination does not have to exist."""

    project: ProjectFilter = None
    destination: DestinationFilter = None
    code: Annotated[CodeName | None, doc("Only intents with this code.", check=check_code(EnqueueCode))] = None


class IntentQuery(IntentFilter):
    """The oldest matching intents."""

    limit: Limit = DEFAULT_LIMIT


class IntentList(Result):
    """Unsigned intents, oldest first."""

    items: list[UnsignedIntent]


class CancelledIntents(Result):
    """The number of intents that were removed."""

    cancelled: int


class _ProjectCount(Struct):
    tenant: str
    project: str
    count: int


_CHOSEN: LiteralString = """
    i.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
    AND (%(projects)s::text[] IS NULL OR i.project = ANY (%(projects)s))
    AND (%(destination)s::text IS NULL OR i.destination = %(destination)s)
    AND (%(code)s::text IS NULL OR i.code = %(code)s)
"""
LIST_INTENTS: LiteralString = INTENT + _CHOSEN + "ORDER BY i.created_at, i.delivery LIMIT %(limit)s"
COUNT_INTENTS: LiteralString = """
SELECT i.tenant, i.project, count(*) FROM intents i WHERE {chosen} GROUP BY i.tenant, i.project ORDER BY 1, 2
""".replace("{chosen}", _CHOSEN)
CANCEL_INTENTS: LiteralString = """
DELETE FROM intents WHERE (tenant, delivery) IN (
    SELECT i.tenant, i.delivery FROM intents i WHERE {chosen} ORDER BY i.created_at LIMIT %(limit)s
)
""".replace("{chosen}", _CHOSEN)


@operation(
    "GET",
    *admin_paths("intents"),
    checks_projects=True,
    command="intent list [TENANT] [PROJECT]",
    paged=True,
    show=project_table("delivery", "destination", "code", "tries", "createdAtMs", "dueAtMs", "detail"),
)
async def list_intents(operator: Operator, request: IntentQuery) -> IntentList:
    """List unsigned intents, oldest first. Intents without `dueAt` are abandoned, or wait for an earlier intent."""
    scope = Scope.of(operator, request.project, request.destination)
    return IntentList(await operator.fetch(UnsignedIntent, LIST_INTENTS, request, **scope.parameters()))


async def _count_by_project(operator: Operator, request: IntentFilter) -> list[_ProjectCount]:
    scope = Scope.of(operator, request.project, request.destination)
    return await operator.fetch(_ProjectCount, COUNT_INTENTS, request, **scope.parameters())


@operation(
    "GET",
    *admin_paths("intents/count"),
    checks_projects=True,
    command="intent count [TENANT] [PROJECT]",
    show="{count}",
)
async def count_intents(operator: Operator, request: IntentFilter) -> MatchCount:
    """Count unsigned intents."""
    return MatchCount(sum(row.count for row in await _count_by_project(operator, request)))


async def cancel_intents(connection: Connection, scope: Scope, *, code: str | None, limit: int) -> int:
    """Remove the oldest matching intents and return their number."""
    return (await connection.execute(CANCEL_INTENTS, scope.parameters() | {"code": code, "limit": limit})).rowcount


@operation(
    "POST",
    *admin_paths("intents/cancel"),
    checks_projects=True,
    atomic=False,
    command="intent cancel [TENANT] [PROJECT]",
    preview=count_intents,
    confirm="Remove {count} intents?",
    show="{cancelled} cancelled",
)
async def cancel_all_intents(operator: Operator, request: IntentFilter) -> CancelledIntents:
    """Remove all matching intents. Use `delivery cancel` to remove one."""

    async def run_batch(operator: Operator, project: str, limit: int) -> int:
        scope = Scope.of(operator, project, request.destination)
        removed = await cancel_intents(operator.connection, scope, code=request.code, limit=limit)
        if removed:
            await operator.audit(
                "intent.cancel", project, destination=request.destination, code=request.code, intents=removed
            )
        return removed

    total = 0
    # The count ends the loop even if an application keeps adding intents.
    for row in await operator.transact(_count_by_project, request):
        in_tenant, left = operator.for_tenant(row.tenant), row.count
        while left and (removed := await in_tenant.transact(run_batch, row.project, min(left, pending.MAX_STEP_ROWS))):
            total += removed
            left -= removed
    return CancelledIntents(total)
