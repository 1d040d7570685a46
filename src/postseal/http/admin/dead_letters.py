"""`/v1/admin/dead-letters`, of one project or all: list, count, redrive or dismiss one or all of a filter."""

from typing import Annotated

from msgspec import UNSET, Meta, Struct, UnsetType

from postseal.admin import dead_letters
from postseal.admin.dead_letters import MAX_COUNTED
from postseal.admin.operator import Operator
from postseal.database.pool import Connection
from postseal.delivery.dead_letters import (
    MAX_PAGE_ROWS,
    MAX_POSITION_CHARACTERS,
    POSITION_PATTERN,
    DeadFilter,
    DeadLetter,
    Position,
)
from postseal.http.admin.office import ADMIN, OPERATORS, Office, given
from postseal.http.documents import Nothing, TimeMs, milliseconds, time_of
from postseal.http.query import Id, IdOrEmpty, uuid_in
from postseal.http.routing import Asked, Call
from postseal.outcomes import Reason
from postseal.settings import MAX_ATTEMPTS

OF_PROJECT = f"{ADMIN}/projects/{{project}}/dead-letters"
OF_ALL = f"{ADMIN}/dead-letters"

Place = Annotated[str, Meta(pattern=rf"^({POSITION_PATTERN})?\Z", max_length=MAX_POSITION_CHARACTERS)]
"""Where a page begins: the `next` of the one before."""
Code = Annotated[str, Meta(pattern=r"^[a-z0-9_]+\Z", min_length=1, max_length=40)]
CodeOrEmpty = Annotated[str, Meta(pattern=r"^[a-z0-9_]*\Z", max_length=40)]


class DeadLetterItem(Struct, frozen=True, rename="camel"):
    """A delivery that was given up, and why."""

    project: str
    delivery: str
    destination: str
    sequence: int
    event_identity: str
    code: str
    attempt: int
    attempt_limit: int
    sealed_at_ms: int
    expires_at_ms: int | None
    dead_since_ms: int


class DeadLetterList(Struct, frozen=True):
    """Dead letters by project, the earliest given up first; `next` is the `after` of the next page, null at the end."""

    items: list[DeadLetterItem]
    next: str | None


class CountQuery(Struct, frozen=True, rename="camel"):
    """Which dead letters: of one destination, with one code, given up from `sinceMs` on and before `untilMs`."""

    destination: IdOrEmpty = ""
    code: CodeOrEmpty = ""
    since_ms: TimeMs | UnsetType = UNSET
    until_ms: TimeMs | UnsetType = UNSET

    def filter(self) -> DeadFilter:
        """What they are found by."""
        return DeadFilter(self.destination or None, self.code or None, time_of(self.since_ms), time_of(self.until_ms))


class DeadLettersQuery(CountQuery, frozen=True, rename="camel"):
    """The same, a page at a time."""

    after: Place = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_ROWS)] = MAX_PAGE_ROWS


class DeadLetterCount(Struct, frozen=True):
    """How many there are; 100,000 stands for that many or more."""

    count: Annotated[int, Meta(ge=0, le=MAX_COUNTED)]


class Budget(Struct, frozen=True, forbid_unknown_fields=True):
    """How many further attempts it gets; by default as many as a new delivery."""

    budget: Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)] | UnsetType = UNSET


class Dismiss(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Which dead letters are dismissed: all, or those that a list with the same filter shows."""

    destination: Id | UnsetType = UNSET
    code: Code | UnsetType = UNSET
    since_ms: TimeMs | UnsetType = UNSET
    until_ms: TimeMs | UnsetType = UNSET

    def filter(self) -> DeadFilter:
        """What they are found by."""
        return DeadFilter(given(self.destination), given(self.code), time_of(self.since_ms), time_of(self.until_ms))


class Redrive(Dismiss, frozen=True, forbid_unknown_fields=True, rename="camel"):
    """Which dead letters are sent again: all, or those that a list with the same filter shows."""

    budget: Annotated[int, Meta(ge=1, le=MAX_ATTEMPTS)] | UnsetType = UNSET


class Dismissed(Struct, frozen=True):
    """How many are dismissed."""

    dismissed: int


class Redriven(Struct, frozen=True):
    """How many are sent again."""

    redriven: int


class DeadLetterCalls:
    """The dead letters of an operator's projects: of one of them, or of all.

    `attempt_limit` is what a redriven one gets by default.
    """

    def __init__(self, office: Office, attempt_limit: int) -> None:
        self._office = office
        self._attempt_limit = attempt_limit

    def calls(self) -> list[Call]:
        """All of them."""
        reception, one = self._office.reception, f"{OF_PROJECT}/{{delivery}}"
        conflict, unknown = (Reason.CONFLICT,), (Reason.NOT_FOUND,)
        calls = [
            reception.change(
                f"{one}/redrive", self.redrive, roles=OPERATORS, body=Budget, answer=Redriven, reasons=conflict
            ),
            reception.order(f"{one}/dismiss", self.dismiss, roles=OPERATORS),
        ]
        for place in (OF_PROJECT, OF_ALL):
            calls += [
                reception.read(
                    place,
                    self.list_page,
                    roles=OPERATORS,
                    query=DeadLettersQuery,
                    answer=DeadLetterList,
                    reasons=unknown,
                ),
                reception.read(
                    f"{place}/count",
                    self.count,
                    roles=OPERATORS,
                    query=CountQuery,
                    answer=DeadLetterCount,
                    reasons=unknown,
                ),
                reception.change(
                    f"{place}/redrive",
                    self.redrive_all,
                    roles=OPERATORS,
                    body=Redrive,
                    answer=Redriven,
                    reasons=unknown,
                ),
                reception.change(
                    f"{place}/dismiss",
                    self.dismiss_all,
                    roles=OPERATORS,
                    body=Dismiss,
                    answer=Dismissed,
                    reasons=unknown,
                ),
            ]
        return calls

    async def list_page(self, asked: Asked[DeadLettersQuery, Nothing]) -> DeadLetterList:
        """The dead letters of a project, or of all projects of the credential."""
        query, wanted = asked.query, asked.query.filter()
        after = Position.read(query.after) if query.after else None

        async def work(connection: Connection, operator: Operator) -> list[DeadLetter]:
            scope = operator.scope(asked.path.get("project"))
            return await dead_letters.page(connection, scope, wanted, after=after, rows=query.limit)

        found = await self._office.act(asked, work)
        last = str(found[-1].position) if len(found) == query.limit else None
        return DeadLetterList([_item(row) for row in found], last)

    async def count(self, asked: Asked[CountQuery, Nothing]) -> DeadLetterCount:
        """How many dead letters there are."""
        wanted = asked.query.filter()

        async def work(connection: Connection, operator: Operator) -> int:
            return await dead_letters.count(connection, operator.scope(asked.path.get("project")), wanted)

        return DeadLetterCount(await self._office.act(asked, work))

    async def redrive(self, asked: Asked[Nothing, Budget]) -> Redriven:
        """Send one dead letter again."""
        project, delivery = asked.path["project"], uuid_in(asked.path, "delivery")

        async def work(connection: Connection, operator: Operator) -> None:
            operator.require_projects([project])
            await dead_letters.redrive(
                connection, operator.actor, operator.tenant, project, delivery, budget=self._budget(asked.body.budget)
            )

        await self._office.act(asked, work)
        return Redriven(1)

    async def redrive_all(self, asked: Asked[Nothing, Redrive]) -> Redriven:
        """Send all dead letters of a filter again, of each project 100,000 at most; count them first."""
        operator = Operator.of(asked.caller)
        scope, budget = operator.scope(asked.path.get("project")), self._budget(asked.body.budget)
        return Redriven(
            await dead_letters.redrive_all(
                self._office.database, operator.actor, scope, asked.body.filter(), budget=budget
            )
        )

    async def dismiss(self, asked: Asked[Nothing, Nothing]) -> None:
        """Cancel one dead letter that nobody wants any more."""
        project, delivery = asked.path["project"], uuid_in(asked.path, "delivery")

        async def work(connection: Connection, operator: Operator) -> None:
            operator.require_projects([project])
            await dead_letters.dismiss(connection, operator.actor, operator.tenant, project, delivery)

        await self._office.act(asked, work)

    async def dismiss_all(self, asked: Asked[Nothing, Dismiss]) -> Dismissed:
        """Cancel all dead letters of a filter, of each project 100,000 at most; count them first."""
        operator = Operator.of(asked.caller)
        scope = operator.scope(asked.path.get("project"))
        return Dismissed(
            await dead_letters.dismiss_all(self._office.database, operator.actor, scope, asked.body.filter())
        )

    def _budget(self, wanted: int | UnsetType) -> int:
        return self._attempt_limit if wanted is UNSET else wanted


def _item(row: DeadLetter) -> DeadLetterItem:
    return DeadLetterItem(
        row.project,
        str(row.delivery),
        row.destination,
        row.sequence,
        row.event_identity.hex(),
        row.code,
        row.attempt,
        row.attempt_limit,
        milliseconds(row.sealed_at),
        None if row.expires_at is None else milliseconds(row.expires_at),
        milliseconds(row.settled_at),
    )
