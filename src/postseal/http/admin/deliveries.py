"""`/v1/admin/deliveries`, of one project or all: send now, cancel."""

from collections.abc import Awaitable, Callable
from uuid import UUID

from msgspec import UNSET, Struct, UnsetType

from postseal.admin import deliveries
from postseal.admin.actor import Actor
from postseal.admin.operator import Operator
from postseal.database.pool import Connection
from postseal.http.admin.dead_letters import Code
from postseal.http.admin.office import ADMIN, OPERATORS, Office, given
from postseal.http.documents import Nothing
from postseal.http.query import Id, uuid_in
from postseal.http.routing import Asked, Call
from postseal.outcomes import Reason

OF_PROJECT = f"{ADMIN}/projects/{{project}}/deliveries"
OF_ALL = f"{ADMIN}/deliveries"


class PendingDeliveries(Struct, frozen=True, forbid_unknown_fields=True):
    """Which pending deliveries: all, or those to destinations of one name, or whose last attempt failed with a code."""

    destination: Id | UnsetType = UNSET
    code: Code | UnsetType = UNSET


class DueNow(Struct, frozen=True, rename="camel"):
    """How many deliveries waited and are due now."""

    due_now: int


class CancelledDeliveries(Struct, frozen=True, rename="camel"):
    """How many deliveries are cancelled. `inFlight` of them were being sent and may still arrive."""

    cancelled: int
    in_flight: int


class DeliveryCalls:
    """The deliveries of an operator's projects: of one of them, or of all."""

    def __init__(self, office: Office) -> None:
        self._office = office

    def calls(self) -> list[Call]:
        """All of them."""
        reception, one = self._office.reception, f"{OF_PROJECT}/{{delivery}}"
        conflict, unknown = (Reason.CONFLICT,), (Reason.NOT_FOUND,)
        calls = [
            reception.order(f"{one}/send-now", self.send_now, roles=OPERATORS, reasons=conflict),
            reception.order(f"{one}/cancel", self.cancel, roles=OPERATORS, reasons=conflict),
        ]
        for place in (OF_PROJECT, OF_ALL):
            calls += [
                reception.change(
                    f"{place}/send-now",
                    self.send_all_now,
                    roles=OPERATORS,
                    body=PendingDeliveries,
                    answer=DueNow,
                    reasons=unknown,
                ),
                reception.change(
                    f"{place}/cancel",
                    self.cancel_all,
                    roles=OPERATORS,
                    body=PendingDeliveries,
                    answer=CancelledDeliveries,
                    reasons=unknown,
                ),
            ]
        return calls

    async def send_now(self, asked: Asked[Nothing, Nothing]) -> None:
        """Send a delivery now that waits for a retry."""
        await self._change(asked, deliveries.send_now)

    async def cancel(self, asked: Asked[Nothing, Nothing]) -> None:
        """Never send a delivery that waits (any more)."""
        await self._change(asked, deliveries.cancel)

    async def _change(
        self,
        asked: Asked[Nothing, Nothing],
        change: Callable[[Connection, Actor, str, str, UUID], Awaitable[object]],
    ) -> None:
        project, delivery = asked.path["project"], uuid_in(asked.path, "delivery")

        async def work(connection: Connection, operator: Operator) -> None:
            operator.require_projects([project])
            await change(connection, operator.actor, operator.tenant, project, delivery)

        await self._office.act(asked, work)

    async def send_all_now(self, asked: Asked[Nothing, PendingDeliveries]) -> DueNow:
        """Send all deliveries of a filter now that wait for a retry."""
        operator = Operator.of(asked.caller)
        scope = operator.scope(asked.path.get("project"), given(asked.body.destination))
        database, code = self._office.database, given(asked.body.code)
        return DueNow(await deliveries.send_all_now(database, operator.actor, scope, code=code))

    async def cancel_all(self, asked: Asked[Nothing, PendingDeliveries]) -> CancelledDeliveries:
        """Cancel the deliveries of a filter. An attempt in flight may still arrive, but is not retried."""
        operator = Operator.of(asked.caller)
        scope = operator.scope(asked.path.get("project"), given(asked.body.destination))
        database, code = self._office.database, given(asked.body.code)
        return CancelledDeliveries(*await deliveries.cancel_all(database, operator.actor, scope, code=code))
