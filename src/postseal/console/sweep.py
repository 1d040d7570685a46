"""The console's form of `postseal sweep --once`. It has a time limit, because a browser waits for the result."""

import asyncio
from contextlib import suppress
from typing import Final

from postseal.delivery.sweep import composed_sweep, survey
from postseal.registry.operation import Document, Operator, Request, Result, operation

MAX_SWEEP_S: Final = 15


class Deletable(Result):
    """The number of payloads that a sweep would delete."""

    expired: int


@operation("GET", atomic=False)
async def count_deletable(operator: Operator, _: Request) -> Deletable:
    """Count the expired payloads of all tenants that have no legal hold."""
    return Deletable(sum(row.expired for row in await survey(operator.database) if not row.on_hold))


class Deleted(Result):
    """The number of deleted payloads, and whether the sweep finished in time."""

    deleted: int
    is_finished: bool


def _view(result: Document) -> str:
    return f"{result['deleted']:,} deleted{'' if result['isFinished'] else ' so far: sweep again to continue'}"


@operation(
    "POST",
    atomic=False,
    command="sweep --once",
    preview=count_deletable,
    confirm="Payloads known to have expired: {expired:,}. Delete them, and any others that the sweep finds expired?",
    show=_view,
)
async def sweep_now(operator: Operator, _: Request) -> Deleted:
    """Delete expired payloads now. The sweep covers all tenants, except those with a legal hold."""
    if operator.access is None:
        raise RuntimeError("deleting payloads needs the sweep role")
    await operator.transact(Operator.audit, "sweep.start")
    async with composed_sweep(operator.settings, operator.access) as sweeper:
        with suppress(TimeoutError):
            counts = await asyncio.wait_for(sweeper.once(), MAX_SWEEP_S)
            return Deleted(counts.swept, is_finished=True)
        return Deleted(sweeper.counts.swept, is_finished=False)
