"""Dead letters: deliveries that were given up. Listed and counted across projects, sent again, dismissed.

What a receiver said is not kept: a code says why.
"""

from collections.abc import Awaitable, Callable
from typing import Any
from uuid import UUID

from postseal.admin.actor import Actor
from postseal.admin.names import require_code, require_projects, require_scope
from postseal.database.pool import Database
from postseal.database.transaction import Connection
from postseal.delivery import dead_letters, deliveries
from postseal.delivery.dead_letters import MAX_CHANGED, MAX_PAGE_ROWS, DeadFilter, DeadLetter, Position
from postseal.delivery.destinations import Scope
from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.rules.delivery import Code
from postseal.settings import MAX_ATTEMPTS

MAX_COUNTED = 100_000
"""Dead letters are counted up to here."""


async def page(
    connection: Connection, scope: Scope, wanted: DeadFilter, *, after: Position | None, rows: int
) -> list[DeadLetter]:
    """At most `rows` (100 at most) dead letters, project by project, the earliest given up of each first.

    AdminError: no such tenant, project, destination or code.
    """
    if not 1 <= rows <= MAX_PAGE_ROWS:
        raise AdminError(Reason.REQUEST_INVALID, f"a page has 1 to {MAX_PAGE_ROWS} dead letters")
    found: list[DeadLetter] = []
    for tenant, project in await _projects(connection, scope, wanted, after):
        # The projects behind that of `after` are read from their beginning.
        here = after if after and (after.tenant, after.project) == (tenant, project) else None
        found += await dead_letters.page(connection, tenant, project, wanted, after=here, rows=rows - len(found))
        if len(found) == rows:
            break
    return found


async def count(connection: Connection, scope: Scope, wanted: DeadFilter) -> int:
    """How many there are, counted up to MAX_COUNTED. AdminError: no such tenant, project, destination or code."""
    await _require(connection, scope, wanted)
    return await dead_letters.count(connection, scope, wanted, at_most=MAX_COUNTED)


async def redrive(
    connection: Connection, actor: Actor, tenant: str, project: str, delivery: UUID, *, budget: int
) -> None:
    """Let one dead letter be tried `budget` times more, beside the attempts that it had.

    AdminError: no such tenant, project or dead letter, a budget that is not 1 to 100, or a payload that is deleted.
    """
    _require_budget(budget)
    await require_projects(connection, tenant, [project])
    if not await dead_letters.redrive_one(connection, tenant, project, delivery, budget=budget):
        raise await _not_dead(connection, tenant, project, delivery)
    await actor.acted(
        connection, "dead-letter.redrive", tenant=tenant, project=project, delivery=str(delivery), budget=budget
    )


async def redrive_all(database: Database, actor: Actor, scope: Scope, wanted: DeadFilter, *, budget: int) -> int:
    """Redrive what `wanted` names in `scope`, in transactions of at most 1,000 with an audit event each.

    Of each project no more than are dead at the start (100,000 at most), the earliest given up first: what dies again
    meanwhile is left alone, and so is what has no payload any more. Returns how many. AdminError: no such tenant,
    project, destination or code, or a budget that is not 1 to 100. Unavailable: some may be redriven.
    """
    _require_budget(budget)

    async def step(connection: Connection, tenant: str, project: str, limit: int) -> int:
        return await dead_letters.redrive_some(connection, tenant, project, wanted, budget=budget, limit=limit)

    return await _change_all(database, actor, scope, wanted, "redrive", "redriven", step, budget=budget)


async def dismiss(connection: Connection, actor: Actor, tenant: str, project: str, delivery: UUID) -> None:
    """Cancel a dead letter that nobody wants any more. AdminError: no such tenant, project or dead letter."""
    await require_projects(connection, tenant, [project])
    if not await dead_letters.dismiss_one(connection, tenant, project, delivery):
        raise await _not_dead(connection, tenant, project, delivery)
    await actor.acted(connection, "dead-letter.dismiss", tenant=tenant, project=project, delivery=str(delivery))


async def dismiss_all(database: Database, actor: Actor, scope: Scope, wanted: DeadFilter) -> int:
    """Cancel all dead letters that `wanted` names in `scope`, as `redrive_all` redrives them."""

    async def step(connection: Connection, tenant: str, project: str, limit: int) -> int:
        return await dead_letters.dismiss_some(connection, tenant, project, wanted, limit=limit)

    return await _change_all(database, actor, scope, wanted, "dismiss", "dismissed", step)


async def _change_all(
    database: Database,
    actor: Actor,
    scope: Scope,
    wanted: DeadFilter,
    verb: str,
    changed_name: str,
    change: Callable[[Connection, str, str, int], Awaitable[int]],
    **detail: Any,
) -> int:
    """Call `change` with tenant, project and a limit until it has changed what is dead now; returns how many."""
    filtered = {
        "destination": wanted.destination,
        "code": wanted.code,
        "since": None if wanted.since is None else wanted.since.isoformat(),
        "until": None if wanted.until is None else wanted.until.isoformat(),
    }

    async def step(connection: Connection, tenant: str, project: str, limit: int) -> int:
        changed = await change(connection, tenant, project, limit)
        if changed:
            told = filtered | detail | {changed_name: changed}
            await actor.acted(connection, f"dead-letter.{verb}", tenant=tenant, project=project, **told)
        return changed

    total = 0
    for tenant, project in await database.transact(lambda c: _projects(c, scope, wanted), tenant=scope.tenant):
        part = Scope(tenant, [project])
        left = await database.transact(
            lambda c, part=part: dead_letters.count(c, part, wanted, at_most=MAX_COUNTED), tenant=tenant
        )
        while left:
            limit = min(left, MAX_CHANGED)
            changed = await database.transact(lambda c, t=tenant, p=project, n=limit: step(c, t, p, n), tenant=tenant)
            total += changed
            left = left - changed if changed else 0
    return total


async def _projects(
    connection: Connection, scope: Scope, wanted: DeadFilter, after: Position | None = None
) -> list[tuple[str, str]]:
    await _require(connection, scope, wanted)
    return await dead_letters.projects_with_any(connection, scope, wanted, after=after)


async def _require(connection: Connection, scope: Scope, wanted: DeadFilter) -> None:
    require_code(wanted.code, Code)
    await require_scope(connection, Scope(scope.tenant, scope.projects, wanted.destination))


async def _not_dead(connection: Connection, tenant: str, project: str, delivery: UUID) -> AdminError:
    """Why nothing was done with a dead letter."""
    found = await deliveries.show(connection, tenant, delivery)
    if found is None or found.project != project:
        return AdminError(
            Reason.NOT_FOUND, f"project {project!r} has no such dead letter: see `postseal dead-letter list`"
        )
    if found.state == "dead":
        return AdminError(
            Reason.CONFLICT, "its payload has expired and is deleted: enqueue a new delivery, and dismiss this one"
        )
    advice = ": `postseal delivery send-now` sends it at once" if found.state == "pending" else ""
    return AdminError(
        Reason.NOT_FOUND, f"project {project!r} has no such dead letter: the delivery is {found.state}{advice}"
    )


def _require_budget(budget: int) -> None:
    if not 1 <= budget <= MAX_ATTEMPTS:
        raise AdminError(Reason.REQUEST_INVALID, f"a dead letter gets 1 to {MAX_ATTEMPTS} further attempts")
