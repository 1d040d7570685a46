"""Deliveries found, shown with why they were not sent yet, and cancelled while they wait; and intents not sealed yet.

Senders do so over HTTP within their projects, administrators at the command line.
"""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import StrEnum
from uuid import UUID

from postseal.admin.actor import Actor
from postseal.admin.names import require_code, require_projects, require_scope, require_tenant
from postseal.database import delivery_pages, pending
from postseal.database.delivery_pages import MAX_PAGE_ROWS, DeliveryFilter, Page, Place
from postseal.database.pending import Pending, Step
from postseal.database.pool import Database
from postseal.database.transaction import Connection
from postseal.delivery import deliveries
from postseal.delivery.deliveries import Cancelled, ShownDelivery, ShownIntent
from postseal.delivery.destinations import Scope
from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.rules.delivery import Code, EnqueueCode, State

MAX_COUNTED = 100_000
"""Pending deliveries are counted up to here."""


class Wait(StrEnum):
    """Why a delivery was not sent yet: stable words."""

    NOT_SEALED = "not_sealed"
    SEALING_FAILED = "sealing_failed"
    SEALING_GIVEN_UP = "sealing_given_up"
    DESTINATION_DISABLED = "destination_disabled"
    BACKING_OFF = "backing_off"
    RECEIVER_BUSY = "receiver_busy"
    DESTINATION_FAILING = "destination_failing"
    WAITS_FOR_DEVICE = "waits_for_device"
    WAITS_FOR_TURN = "waits_for_turn"
    BEING_DELIVERED = "being_delivered"


@dataclass(frozen=True, slots=True)
class Why:
    """A stable word, and the same in one sentence."""

    code: Wait
    sentence: str


_DISABLED = {
    "deleted": "because it was deleted",
    "operator": "by an operator",
    "gone": "because it answered that it is gone",
    "retired": "for ever because its device was retired",
}

THROTTLED = {Code.RATE_LIMITED, Code.STATUS_5XX}
"""The codes with which a receiver asks for fewer requests. An attempt that ends so is given back."""

_SEALING = {
    EnqueueCode.DESTINATION_UNKNOWN: "its project has no such destination, or the device is retired",
    EnqueueCode.DESTINATION_FULL: "as much as may be is pending for its destination",
    EnqueueCode.IDEMPOTENCY_CONFLICT: "its idempotency key was used for other content",
    EnqueueCode.PAYLOAD_INVALID: "its data is not valid",
    EnqueueCode.SIGNING_KEY_MISSING: "the tenant has no signing key, or its private half is not there",
    EnqueueCode.SIGNING_FAILED: "the tenant's signing key cannot be used",
    EnqueueCode.EXPIRED: "its expiry had passed before it was sealed",
}


async def show(connection: Connection, tenant: str, delivery: UUID) -> ShownDelivery | ShownIntent:
    """A delivery by its id, or the intent that is not sealed under it. AdminError: no such tenant or delivery."""
    await require_tenant(connection, tenant)
    found = await deliveries.show(connection, tenant, delivery) or await deliveries.show_intent(
        connection, tenant, delivery
    )
    if found is None:
        raise _unknown(tenant)
    return found


async def show_in(connection: Connection, tenant: str, project: str, delivery: UUID) -> ShownDelivery | ShownIntent:
    """The same, unless it is another project's: then there is none."""
    found = await show(connection, tenant, delivery)
    if found.project != project:
        raise _unknown(tenant)
    return found


async def page(
    connection: Connection, tenant: str, project: str, wanted: DeliveryFilter, *, after: Place | None, rows: int
) -> Page:
    """At most `rows` (100 at most) deliveries of a project, by destination and sequence.

    It can have fewer and still tell where to go on. AdminError: no such tenant, project or destination.
    """
    if not 1 <= rows <= MAX_PAGE_ROWS:
        raise AdminError(Reason.REQUEST_INVALID, f"a page has 1 to {MAX_PAGE_ROWS} deliveries")
    if wanted.destination is None:
        await require_projects(connection, tenant, [project])
    else:
        await require_scope(connection, Scope(tenant, [project], wanted.destination))
    return await delivery_pages.page(connection, tenant, project, wanted, after=after, rows=rows)


async def full_page(
    database: Database, tenant: str, project: str, wanted: DeliveryFilter, *, after: Place | None, rows: int
) -> Page:
    """The same, which has fewer only where there are no more: looked for in as many transactions as it takes."""
    found = Page([], after)
    while True:
        more = await database.transact(
            lambda connection, found=found: page(
                connection, tenant, project, wanted, after=found.next, rows=rows - len(found.deliveries)
            ),
            tenant=tenant,
        )
        found = Page(found.deliveries + more.deliveries, more.next)
        if found.next is None or len(found.deliveries) == rows:
            return found


async def list_intents(connection: Connection, scope: Scope, *, code: str | None, limit: int) -> list[ShownIntent]:
    """At most `limit` intents that are not sealed, oldest first. AdminError: no such tenant, project or code."""
    await _require_scope_of_intents(connection, scope)
    require_code(code, EnqueueCode)
    return await deliveries.list_intents(connection, scope, code=code, limit=limit)


async def count_intents(connection: Connection, scope: Scope, *, code: str | None) -> list[tuple[str, str, int]]:
    """Tenant, project and number of the intents that are not sealed. AdminError: no such tenant, project or code."""
    await _require_scope_of_intents(connection, scope)
    require_code(code, EnqueueCode)
    return await deliveries.count_intents(connection, scope, code=code)


async def _require_scope_of_intents(connection: Connection, scope: Scope) -> None:
    """Raise AdminError unless tenant and projects exist. An intent can name a destination that does not."""
    await require_scope(connection, replace(scope, destination=None))


async def cancel_intents(database: Database, actor: Actor, scope: Scope, *, code: str | None) -> int:
    """Remove as many intents as there are now, or of those with `code`, the oldest first; returns how many.

    Each transaction removes at most 1,000 of one project and writes an audit event. AdminError: no such tenant, project
    or code. Unavailable: some may be removed.
    """

    async def step(connection: Connection, tenant: str, project: str, limit: int) -> int:
        part = Scope(tenant, [project], scope.destination)
        number = await deliveries.cancel_intents(connection, part, code=code, limit=min(limit, pending.MAX_STEP_ROWS))
        if number:
            detail = {"destination": scope.destination, "code": code, "intents": number}
            await actor.acted(connection, "intent.cancel", tenant=tenant, project=project, **detail)
        return number

    total = 0
    counted = await database.transact(lambda c: count_intents(c, scope, code=code), tenant=scope.tenant)
    for tenant, project, there in counted:
        removed, number = 0, there
        while number and removed < there:
            number = await database.transact(
                lambda c, t=tenant, p=project, most=there - removed: step(c, t, p, most), tenant=tenant
            )
            removed += number
        total += removed
    return total


async def send_now(connection: Connection, actor: Actor, tenant: str, project: str, delivery: UUID) -> None:
    """Let a delivery that waits for a retry be due now, and begin its retry schedule anew.

    AdminError `not_found`: no such tenant, project or delivery. `conflict`: it does not wait, or its destination is
    disabled.
    """
    found = await show_in(connection, tenant, project, delivery)
    if isinstance(found, ShownIntent):
        raise AdminError(Reason.CONFLICT, "the delivery is not signed yet: a worker signs and sends it by itself")
    if found.state is State.DELIVERING:
        raise AdminError(Reason.CONFLICT, f"attempt {found.attempt} of the delivery is under way: wait for its end")
    if found.state is State.DEAD:
        raise AdminError(
            Reason.CONFLICT, "the delivery is dead: redrive it (`postseal dead-letter redrive`) to send it again"
        )
    if found.state is not State.PENDING:
        raise AdminError(Reason.CONFLICT, f"the delivery is {found.state}: enqueue a new one to send the data again")
    if found.destination_disabled_at is not None:
        raise AdminError(Reason.CONFLICT, f"destination {found.destination!r} is disabled: enable it first")
    await pending.send_now(connection, tenant, found.stream, after=found.sequence - 1, through=found.sequence)
    await actor.acted(connection, "delivery.send-now", tenant=tenant, project=project, delivery=str(delivery))


async def send_all_now(database: Database, actor: Actor, scope: Scope, *, code: str | None = None) -> int:
    """Do the same with all deliveries in `scope` that wait for a retry, or whose last attempt failed with `code`.

    Returns how many waited; those of disabled destinations are left alone. AdminError: no such tenant, project,
    destination or code. Unavailable: some may be due now.
    """
    due, _ = await _change_all(database, actor, scope, code, "delivery.send-now", pending.send_now, disabled=False)
    return due


async def cancel(connection: Connection, actor: Actor, tenant: str, project: str, delivery: UUID) -> Cancelled:
    """End a delivery or an intent that waits, so that it is never sent (any more); returns how it ended.

    AdminError `not_found`: no such tenant, project or delivery. `conflict`: it is out, so that nobody can take it back,
    or has ended otherwise. One that was cancelled before is cancelled.
    """
    await require_projects(connection, tenant, [project])
    found = await deliveries.show(connection, tenant, delivery)
    if found is not None and found.project == project and found.state is State.CANCELLED:
        return Cancelled.CANCELLED
    ended = await deliveries.cancel(connection, tenant, project, delivery)
    match ended:
        case Cancelled.UNKNOWN:
            raise _unknown(tenant)
        case Cancelled.DELIVERING:
            raise AdminError(
                Reason.CONFLICT,
                "the delivery is being sent and cannot be taken back: if this attempt fails, cancel it then",
            )
        case Cancelled.SETTLED:
            found = await deliveries.show(connection, tenant, delivery)
            state = "ended" if found is None else found.state
            advice = "`postseal dead-letter dismiss` cancels it" if state == State.DEAD else "nothing is left to cancel"
            raise AdminError(Reason.CONFLICT, f"the delivery is {state} already: {advice}")
        case Cancelled.CANCELLED | Cancelled.INTENT_CANCELLED | Cancelled.EXPIRED:
            detail = {"delivery": str(delivery), "ended": str(ended)}
            await actor.acted(connection, "delivery.cancel", tenant=tenant, project=project, **detail)
    return ended


async def count_pending(connection: Connection, scope: Scope, *, code: str | None = None) -> int:
    """How many deliveries `cancel_all` would end, counted up to MAX_COUNTED."""
    require_code(code, Code)
    await require_scope(connection, scope)
    return await pending.count(connection, scope, code=code, at_most=MAX_COUNTED)


async def cancel_all(database: Database, actor: Actor, scope: Scope, *, code: str | None = None) -> tuple[int, int]:
    """Cancel all queued deliveries in `scope`, or those whose last attempt failed with `code`.

    Returns how many were cancelled, and how many of them were in flight and may still arrive. AdminError: no such
    tenant, project, destination or code. Unavailable: some may be cancelled.
    """
    return await _change_all(database, actor, scope, code, "delivery.cancel", pending.cancel, disabled=True)


async def _change_all(
    database: Database,
    actor: Actor,
    scope: Scope,
    code: str | None,
    action: str,
    change: Callable[..., Awaitable[Step]],
    *,
    disabled: bool,
) -> tuple[int, int]:
    """Call `change` for each destination in steps of at most 1,000 deliveries, each a transaction with an audit event.

    Deliveries that come meanwhile are left alone. Returns how many changed, and how many of them were in flight.
    """
    require_code(code, Code)

    async def find(connection: Connection) -> list[Pending]:
        await require_scope(connection, scope)
        return await pending.find(connection, scope, disabled=disabled)

    async def step(connection: Connection, at: Pending, after: int) -> Step:
        done = await change(connection, at.tenant, at.stream, after=after, through=at.highest, code=code)
        if done.changed or done.has_resumed:
            detail = {"destination": at.destination, "code": code, "deliveries": done.changed}
            await actor.acted(connection, action, tenant=at.tenant, project=at.project, **detail)
        return done

    total = in_flight = 0
    for each in await database.transact(find, tenant=scope.tenant):
        done = Step(0, 0)
        while done.last is not None:
            done = await database.transact(lambda c, at=each, after=done.last: step(c, at, after), tenant=each.tenant)
            total += done.changed
            in_flight += done.in_flight
    return total, in_flight


def why(found: ShownDelivery | ShownIntent, now: datetime | None = None) -> Why | None:
    """Why it was not sent yet; None once it has ended. `now` is advice, as all of this is."""
    if isinstance(found, ShownIntent):
        return _why_unsealed(found)
    if found.state is State.DELIVERING:
        return Why(Wait.BEING_DELIVERED, f"Attempt {found.attempt} is under way.")
    if found.state is not State.PENDING:
        return None
    if found.destination_disabled_at is not None:
        who = _DISABLED[found.destination_disabled_reason or "operator"]
        return Why(Wait.DESTINATION_DISABLED, f"Its destination was disabled {who}, and its mail is held.")
    if delay := _why_delayed(found, now or datetime.now(UTC)):
        return delay
    if found.mode == "pull":
        return Why(Wait.WAITS_FOR_DEVICE, "It waits for its device to pull it.")
    return Why(Wait.WAITS_FOR_TURN, "It waits for its turn.")


def _why_delayed(found: ShownDelivery, now: datetime) -> Why | None:
    """Whether an earlier attempt or its destination delays a pending delivery."""
    at = None
    if found.due_at is not None and found.due_at > now:
        at = found.due_at.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%SZ")
    # What was never tried is due at once: it is later only by a clock that is behind the database's.
    if found.code is not None and at is not None:
        if found.attempts and found.attempts[-1].attempt == found.attempt:
            went = f"failed ({found.code})"
        elif found.code in THROTTLED:
            return _why_busy(found.code, at)
        else:
            went = f"could not begin ({found.code}) and is given back"
        return Why(Wait.BACKING_OFF, f"Attempt {found.attempt} {went}; the next one is due at {at}.")
    last_code = found.destination_last_code
    if found.destination_paused_until is not None and last_code is not None and at is not None:
        return _why_busy(last_code, at)
    if found.mode == "push" and found.destination_failing_since is not None:
        tried = "it is tried again by itself" if at is None else f"the next attempt is due at {at}"
        return Why(Wait.DESTINATION_FAILING, f"Its destination fails ({last_code}); {tried}.")
    return None


def _why_busy(code: str, at: str) -> Why:
    return Why(Wait.RECEIVER_BUSY, f"Its receiver asked for fewer requests ({code}); the next one is due at {at}.")


def _why_unsealed(intent: ShownIntent) -> Why:
    if intent.code is None:
        return Why(Wait.NOT_SEALED, "It is about to be sealed.")
    detail = f": {intent.detail}" if intent.code == EnqueueCode.PAYLOAD_INVALID and intent.detail else ""
    why = f"{_SEALING[EnqueueCode(intent.code)]} ({intent.code}{detail})"
    if intent.due_at is None:
        return Why(Wait.SEALING_GIVEN_UP, f"It is never sealed: {why}. It stays until it is cancelled.")
    return Why(Wait.SEALING_FAILED, f"It cannot be sealed: {why}.")


def _unknown(tenant: str) -> AdminError:
    return AdminError(Reason.NOT_FOUND, f"tenant {tenant!r} has no such delivery here: see `postseal delivery list`")
