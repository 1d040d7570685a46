"""Operations on unsigned intents: list, count and cancel. `relay` turns intents into deliveries."""

from typing import Annotated, LiteralString
from uuid import UUID

from msgspec import Meta, Struct, structs

from postseal.database.transaction import execute_indexed
from postseal.delivery import pending
from postseal.delivery.pending import (
    CodeName,
    DestinationFilter,
    QueuedCount,
    Scope,
    admin_paths,
    check_code,
    project_table,
)
from postseal.errors import AdminError
from postseal.registry.fields import IdempotencyKey, Limit, ProjectFilter, Request, Result, Uuid, doc
from postseal.registry.operation import DEFAULT_LIMIT, Operator, operation
from postseal.rules.delivery import EnqueueCode

INTENT: LiteralString = """
SELECT i.tenant, i.delivery, i.project, i.destination, i.idempotency_key, i.created_at, i.expires_at,
       nullif(i.due_at, 'infinity') AS due_at, i.tries, i.code, i.detail
FROM intents i WHERE
"""
SHOW_INTENT: LiteralString = INTENT + "i.tenant = %(tenant)s AND i.delivery = %(delivery)s"

Cursor = Annotated[str, Meta(pattern=r"^[0-9]{1,18}:[0-9a-f]{32}\Z", max_length=51)]
"""The time of creation in microseconds, and the id."""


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
    delivery: Annotated[Uuid | None, doc("Only the intent with this id.")] = None


class IntentQuery(IntentFilter):
    """The oldest matching intents."""

    limit: Limit = DEFAULT_LIMIT
    after: Annotated[Cursor | None, doc("The `next` of the previous page.", metavar="NEXT")] = None
    idempotency_key: Annotated[IdempotencyKey | None, doc("Only this idempotency key.", metavar="KEY")] = None


class IntentList(Result):
    """Unsigned intents, oldest first."""

    items: list[UnsignedIntent]
    next: str | None


class _ListedIntent(UnsignedIntent):
    created_us: int


class CancelledIntents(Result):
    """The number of intents that were removed."""

    cancelled: int


class _ProjectCount(Struct):
    tenant: str
    project: str
    count: int
    newest: int
    newest_at_ms: int


_CHOSEN: LiteralString = """
    i.tenant BETWEEN %(first_tenant)s AND %(last_tenant)s
    AND (%(projects)s::text[] IS NULL OR i.project = ANY (%(projects)s))
    AND (%(destination)s::text IS NULL OR i.destination = %(destination)s)
    AND (%(code)s::text IS NULL OR i.code = %(code)s)
    AND (%(delivery)s::uuid IS NULL OR i.delivery = %(delivery)s::uuid)
"""
LIST_INTENTS: LiteralString = """
SELECT * FROM (SELECT *, (extract(epoch FROM created_at) * 1000000)::bigint AS created_us FROM ({chosen}) AS i) AS i
WHERE tenant <> ALL (%(fenced)s::text[])
  AND (%(idempotency_key)s::text IS NULL OR idempotency_key = %(idempotency_key)s)
  AND (%(after_us)s::bigint IS NULL OR (created_us, delivery) > (%(after_us)s, %(after_id)s::uuid))
ORDER BY created_at, delivery LIMIT %(limit)s
""".replace("{chosen}", INTENT + _CHOSEN)
COUNT_INTENTS: LiteralString = """
SELECT i.tenant, i.project, count(*), max(i.number) AS newest, max(i.created_at) AS newest_at
FROM intents i WHERE {chosen} GROUP BY i.tenant, i.project ORDER BY 1, 2
""".replace("{chosen}", _CHOSEN)
# The last row that was examined is returned even if it does not match, because the next batch starts there.
SCAN_INTENTS: LiteralString = """
SELECT delivery, matches FROM (
    SELECT i.delivery, {chosen} AND i.number <= %(newest)s AS matches,
           row_number() OVER (ORDER BY i.delivery) AS ordinal
    FROM intents i WHERE i.tenant = %(first_tenant)s AND i.delivery >= %(start)s
    ORDER BY i.delivery LIMIT %(scanned)s
) AS scanned
WHERE matches OR ordinal = %(scanned)s ORDER BY delivery LIMIT %(rows)s
""".replace("{chosen}", _CHOSEN)
CANCEL_INTENTS: LiteralString = "DELETE FROM intents WHERE tenant = %s AND delivery = ANY (%s::uuid[]) AND number <= %s"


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
    after_us, after_id = request.after.split(":") if request.after else (None, None)
    values = scope.parameters() | {"fenced": await operator.find_fenced(), "after_us": after_us, "after_id": after_id}
    rows = await operator.fetch(_ListedIntent, LIST_INTENTS, request, **values)
    cursor = f"{rows[-1].created_us}:{UUID(rows[-1].delivery).hex}" if len(rows) == request.limit else None
    return IntentList([UnsignedIntent(*structs.astuple(row)[:-1]) for row in rows], cursor)


async def _count_by_project(operator: Operator, request: IntentFilter) -> list[_ProjectCount]:
    scope = Scope.of(operator, request.project, request.destination)
    counts = await operator.fetch(_ProjectCount, COUNT_INTENTS, request, **scope.parameters())
    if not counts:
        try:
            await scope.require_destination(operator.connection)
        except AdminError:  # Intents can outlive their destination, so an unknown name is allowed.
            operator.warnings.add(f"no intent matches, and there is no destination {request.destination!r}")
    return counts


@operation(
    "GET",
    *admin_paths("intents/count"),
    checks_projects=True,
    counts_matches=True,
    command="intent count [TENANT] [PROJECT]",
    show="{count}",
)
async def count_intents(operator: Operator, request: IntentFilter) -> QueuedCount:
    """Count unsigned intents."""
    fenced = await operator.find_fenced()
    rows = [row for row in await _count_by_project(operator, request) if row.tenant not in fenced]
    return QueuedCount(sum(row.count for row in rows), max((row.newest_at_ms for row in rows), default=None))


@operation(
    "POST",
    *admin_paths("intents/cancel"),
    checks_projects=True,
    atomic=False,
    resumable=True,
    command="intent cancel [TENANT] [PROJECT]",
    preview=count_intents,
    confirm="Remove {count} intents in {scope}?",
    show="{cancelled} cancelled",
)
async def cancel_all_intents(operator: Operator, request: IntentFilter) -> CancelledIntents:
    """Remove all matching intents, in any order. Repeat an interrupted call."""

    async def run_batch(operator: Operator, row: _ProjectCount, start: int) -> tuple[int, int | None]:
        values = Scope(row.tenant, [row.project], request.destination).parameters()
        values |= {"code": request.code, "delivery": request.delivery, "newest": row.newest, "start": UUID(int=start)}
        values |= {"scanned": pending.MAX_SCANNED, "rows": pending.MAX_STEP_ROWS}
        scanned = await (await execute_indexed(operator.connection, SCAN_INTENTS, values)).fetchall()
        deliveries = [delivery for delivery, matches in scanned if matches]
        removed = (await operator.connection.execute(CANCEL_INTENTS, [row.tenant, deliveries, row.newest])).rowcount
        if removed:
            filters = {"destination": request.destination, "code": request.code, "delivery": request.delivery}
            await operator.audit("intent.cancel", row.project, **filters, intents=removed)
        return removed, scanned[-1][0].int + 1 if scanned and not request.delivery else None

    total = 0
    # Intents that an application adds during this call are kept.
    for row in await operator.transact(_count_by_project, request):
        start = UUID(request.delivery).int if request.delivery else 0
        with operator.skip_if_blocked(row.tenant, row.project):
            while start is not None and start < 2**128:
                removed, start = await operator.for_tenant(row.tenant).transact(run_batch, row, start)
                total += removed
    return CancelledIntents(total)
