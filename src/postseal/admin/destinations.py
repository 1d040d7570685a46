"""Destinations: made, listed, changed, disabled, enabled, deleted, tested, given secrets, let go on after a restore."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from postseal.admin.actor import Actor
from postseal.admin.names import require_id, require_projects, require_reason, require_scope
from postseal.admin.secrets import MAX_OVERLAP_S, ShownSecret, add_secret, replace_secrets, told
from postseal.database import pending
from postseal.database.pool import Database
from postseal.database.transaction import Connection
from postseal.delivery import dead_letters, deliveries, destinations
from postseal.delivery.dead_letters import DeadFilter
from postseal.delivery.destinations import FIRST, SKIPPED, Destination, Mode, Name, Scope, Standing
from postseal.delivery.push import Scheme
from postseal.delivery.push.addresses import check_url
from postseal.delivery.push.secrets import DeploymentKey
from postseal.errors import AdminError
from postseal.outcomes import Reason
from postseal.registry import streams
from postseal.rules.delivery import Code
from postseal.wire.canonical import MAX_INTEGER

MAX_SKIPPED = 1_000_000_000
"""Sequences that one act passes over, so that no slip uses up all that there are."""


ADVICE: Final[dict[Code, str]] = {
    Code.DNS_FAILED: "check the host name in its URL, and the name resolution of this machine",
    Code.ADDRESS_REFUSED: "its host has an address that is not allowed; if it is right, add it to allowed_cidrs",
    Code.CONNECT_TIMEOUT: "check its URL, and the network and firewalls between",
    Code.CONNECT_FAILED: "check its URL, and whether the receiver runs",
    Code.TLS_FAILED: "check the receiver's certificate; ca_file names an authority of your own",
    Code.SEND_TIMEOUT: "the receiver took longer than send_timeout_s: it should answer before it works",
    Code.STATUS_3XX: "the receiver has moved: give the destination its new URL with `postseal destination change`",
    Code.STATUS_4XX: "after 401 or 403 check the receiver's secret and its clock, after 404 the URL",
    Code.STATUS_5XX: "the receiver failed: see its own log",
    Code.RATE_LIMITED: "the receiver takes no more requests for now: try again later",
    Code.GONE: "the receiver wants no more deliveries: change the URL, or delete the destination",
    Code.ANSWER_INVALID: "what listens there does not speak HTTP: check the URL and its port",
    Code.ANSWER_TOO_LARGE: "the answer is too large: check that the URL is the receiver's",
    Code.SECRET_UNUSABLE: "its secret needs an earlier deployment key: run `postseal destination rotate-secret`",
}
"""What to do after a test that failed with a code."""


@dataclass(frozen=True, slots=True)
class CreatedDestination:
    """A new destination, with what its receiver has to know; a pull destination has no secrets."""

    tenant: str
    project: str
    destination: str
    mode: Mode
    url: str | None
    max_pending: int
    secrets: list[ShownSecret]


@dataclass(frozen=True, slots=True)
class Secrets:
    """How secrets are made and kept, and which addresses a destination may have."""

    key: DeploymentKey
    allow_http: bool


async def create_push(
    connection: Connection,
    actor: Actor,
    tenant: str,
    project: str,
    destination: str,
    *,
    url: str,
    schemes: Sequence[Scheme],
    max_pending: int,
    secrets: Secrets,
) -> CreatedDestination:
    """Make a destination to which deliveries are pushed, with one secret a scheme; where none is given, of `v1`.

    AdminError: no such project, not an id, there already, or an address that nothing may be pushed to.
    """
    _check_url(url, allow_http=secrets.allow_http)
    stream = await _create(connection, tenant, project, destination, mode="push", url=url, max_pending=max_pending)
    made = schemes or [Scheme.V1]
    shown = [await add_secret(connection, tenant, stream, scheme, secrets.key) for scheme in made]
    await actor.acted(
        connection,
        "destination.create",
        tenant=tenant,
        project=project,
        destination=destination,
        mode="push",
        maxPending=max_pending,
        secrets=told(shown),
    )
    return CreatedDestination(tenant, project, destination, "push", url, max_pending, shown)


async def create_pull(
    connection: Connection, actor: Actor, tenant: str, project: str, device: str, *, max_pending: int
) -> CreatedDestination:
    """Make the destination from which a device pulls; enrolment has made it where it could.

    AdminError: no such project, the device is not enrolled in it, is retired, or has one.
    """
    await require_projects(connection, tenant, [project])
    # Under the stream's lock: the device is not retired meanwhile.
    stream = await streams.lock(connection, tenant, project, device)
    if stream is None:
        raise AdminError(
            Reason.NOT_FOUND,
            f"project {project!r} has no device {device!r} that could pull: invite it for this project first",
        )
    if stream.retired:
        raise AdminError(Reason.CONFLICT, f"device {device!r} is retired: enrol a new one")
    await _create(connection, tenant, project, device, mode="pull", url=None, max_pending=max_pending)
    await actor.acted(
        connection,
        "destination.create",
        tenant=tenant,
        project=project,
        destination=device,
        mode="pull",
        maxPending=max_pending,
    )
    return CreatedDestination(tenant, project, device, "pull", None, max_pending, [])


async def page(
    connection: Connection, scope: Scope, *, state: Standing | None = None, after: Name = FIRST, rows: int
) -> list[Destination]:
    """At most `rows` destinations by tenant, project and name, behind `after`.

    With `state` only those that are disabled, or those that are paused or whose last attempt failed and that have
    pending deliveries or dead letters. AdminError: no such tenant, project or destination.
    """
    await require_scope(connection, scope)
    return await destinations.list_in(connection, scope, state=state, after=after, limit=rows)


async def change(
    connection: Connection,
    actor: Actor,
    tenant: str,
    project: str,
    destination: str,
    *,
    url: str | None,
    max_pending: int | None,
    allow_http: bool,
) -> Destination:
    """Give a destination another address, other room, or both; what is None stays, and so do secrets and mail.

    A new URL ends the pause and makes up to 1,000 retries due. The others follow when the destination has recovered.

    AdminError: nothing to change, no such destination, an address that nothing may be pushed to, or one for a
    destination that is pulled from.
    """
    if url is None and max_pending is None:
        raise AdminError(Reason.REQUEST_INVALID, "nothing is to be changed: give a URL, or how much may be pending")
    if url is not None:
        _check_url(url, allow_http=allow_http)
    found = await _lock(connection, tenant, project, destination)
    if url is not None:
        _require_pushed(found)
    await destinations.change(connection, tenant, found.stream, url=url, max_pending=max_pending)
    if url is not None:
        await pending.send_now(connection, tenant, found.stream, through=found.highest)
    changed = replace(found, url=url or found.url, max_pending=max_pending or found.max_pending)
    await actor.acted(
        connection,
        "destination.change",
        tenant=tenant,
        project=project,
        destination=destination,
        newUrl=changed.url != found.url,
        maxPending=changed.max_pending,
    )
    return changed


async def disable(connection: Connection, actor: Actor, tenant: str, project: str, destination: str) -> Destination:
    """Let nothing more of a destination be sent; its mail is held.

    One that is disabled already stays as it is.
    AdminError: no such destination.
    """
    found = await require(connection, tenant, project, destination)
    if await destinations.disable(connection, tenant, found.stream, reason="operator"):
        await actor.acted(connection, "destination.disable", tenant=tenant, project=project, destination=destination)
    return found


async def enable(connection: Connection, actor: Actor, tenant: str, project: str, destination: str) -> Destination:
    """Let a destination's mail be sent again, and end its pause.

    One that is enabled already stays so. AdminError: no such destination, or its device is retired.
    """
    found = await _lock(connection, tenant, project, destination)
    if found.disabled_reason == "retired":
        raise AdminError(
            Reason.CONFLICT,
            f"device {destination!r} is retired and cannot pull: enrol a new device, and delete this destination",
        )
    was_paused = await destinations.resume(connection, tenant, found.stream)
    if await destinations.enable(connection, tenant, found.stream) or was_paused:
        await actor.acted(connection, "destination.enable", tenant=tenant, project=project, destination=destination)
    return found


async def delete(database: Database, actor: Actor, tenant: str, project: str, destination: str) -> None:
    """Delete a destination, its URL and its secrets. Its intents, pending deliveries and dead letters are cancelled.

    What is being sent at this moment may still arrive. Each transaction ends at most 1,000 deliveries of each kind.
    Whoever is interrupted leaves the destination disabled and repeats the call. AdminError: no such destination.
    """

    async def step(connection: Connection) -> bool:
        # Intents are locked before their destination, as by the worker that signs them. Otherwise both could wait for
        # each other.
        scope = Scope(tenant, [project], destination)
        intents = await deliveries.cancel_intents(connection, scope, code=None, limit=pending.MAX_STEP_ROWS)
        found = await _lock(connection, tenant, project, destination)
        ended = await pending.cancel(connection, tenant, found.stream, through=found.highest)
        dismissed = await dead_letters.dismiss_some(connection, tenant, project, DeadFilter(destination))
        names = {"tenant": tenant, "project": project, "destination": destination}
        if intents:
            await actor.acted(connection, "intent.cancel", **names, intents=intents)
        if ended.changed:
            await actor.acted(connection, "delivery.cancel", **names, deliveries=ended.changed)
        if dismissed:
            await actor.acted(connection, "dead-letter.dismiss", **names, dismissed=dismissed)
        # Waiting for an empty step would never end beside a busy sender.
        if max(intents, ended.changed) >= pending.MAX_STEP_ROWS or dismissed >= dead_letters.MAX_CHANGED:
            return False
        await destinations.delete(connection, tenant, found.stream)
        await actor.acted(connection, "destination.delete", **names)
        return True

    await database.transact(lambda c: disable(c, actor, tenant, project, destination), tenant=tenant)
    while not await database.transact(step, tenant=tenant):
        pass


async def skip(
    connection: Connection, actor: Actor, tenant: str, project: str, destination: str, *, through: int, reason: str
) -> Destination:
    """Let a destination go on behind `through`, and return it as it then stands. What is passed over is never sent.

    After a restore to an older point receivers know sequences that would be given out again, for other mail, which they
    refuse. AdminError: no such destination, `through` is given out already or more than MAX_SKIPPED further, or a
    reason that is no line of text.
    """
    require_reason(reason)
    found = await _lock(connection, tenant, project, destination)
    number = through - found.highest
    if number <= 0:
        raise AdminError(Reason.CONFLICT, f"destination {destination!r} goes on at {found.highest + 1} already")
    if number > MAX_SKIPPED or through > MAX_INTEGER:
        last = min(found.highest + MAX_SKIPPED, MAX_INTEGER)
        raise AdminError(Reason.REQUEST_INVALID, f"destination {destination!r} can go on behind {last} at most")
    await destinations.skip(connection, tenant, found.stream, number=number, through=through)
    await actor.acted(
        connection,
        SKIPPED,
        tenant=tenant,
        project=project,
        destination=destination,
        reason=reason,
        **{"from": found.highest, "to": through},
    )
    return replace(found, highest=through)


async def rotate_secret(
    connection: Connection,
    actor: Actor,
    tenant: str,
    project: str,
    destination: str,
    *,
    schemes: Sequence[Scheme],
    overlap_s: int,
    key: DeploymentKey,
) -> list[ShownSecret]:
    """Make a new secret of each scheme; where none is given, of each that the destination has.

    The older ones sign for `overlap_s` more, so that the receiver has the time to take the new one. AdminError:
    no such destination, it is pulled from, an overlap of more than 30 days, or too many secrets would sign.
    """
    if not 0 <= overlap_s <= MAX_OVERLAP_S:
        raise AdminError(Reason.REQUEST_INVALID, f"older secrets sign for at most {MAX_OVERLAP_S} s more")
    found = _require_pushed(await _lock(connection, tenant, project, destination))
    shown = await replace_secrets(connection, tenant, found.stream, schemes=schemes, overlap_s=overlap_s, key=key)
    await actor.acted(
        connection,
        "destination.rotate-secret",
        tenant=tenant,
        project=project,
        destination=destination,
        secrets=told(shown),
        overlapSeconds=overlap_s,
    )
    return shown


async def note_test(connection: Connection, actor: Actor, tenant: str, project: str, destination: str) -> Destination:
    """Write into the trail that a destination is tested; how that went is told to whoever asked.

    AdminError: no such destination, or it is pulled from.
    """
    found = _require_pushed(await require(connection, tenant, project, destination))
    await actor.acted(connection, "destination.test", tenant=tenant, project=project, destination=destination)
    return found


async def require(connection: Connection, tenant: str, project: str, destination: str) -> Destination:
    """One destination. AdminError: no such tenant, project or destination."""
    await require_projects(connection, tenant, [project])
    return _there(await destinations.find(connection, tenant, project, destination), project, destination)


async def _lock(connection: Connection, tenant: str, project: str, destination: str) -> Destination:
    """The same, which nobody else changes until the transaction ends."""
    await require_projects(connection, tenant, [project])
    return _there(await destinations.lock(connection, tenant, project, destination), project, destination)


def _there(found: Destination | None, project: str, destination: str) -> Destination:
    if found is None:
        raise AdminError(
            Reason.NOT_FOUND, f"project {project!r} has no destination {destination!r}: see `postseal destination list`"
        )
    return found


def _require_pushed(found: Destination) -> Destination:
    if found.mode != "push":
        raise AdminError(
            Reason.CONFLICT,
            f"destination {found.destination!r} is pulled from by its device: it has no URL, secrets or tests",
        )
    return found


def _check_url(url: str, *, allow_http: bool) -> None:
    try:
        check_url(url, allow_http=allow_http)
    except ValueError as error:
        raise AdminError(Reason.REQUEST_INVALID, str(error)) from None


async def _create(
    connection: Connection,
    tenant: str,
    project: str,
    destination: str,
    *,
    mode: Mode,
    url: str | None,
    max_pending: int,
) -> int:
    require_id("a destination", destination)
    await require_projects(connection, tenant, [project])
    stream = await destinations.create(
        connection, tenant, project, destination, mode=mode, url=url, max_pending=max_pending
    )
    if stream is None:
        raise AdminError(
            Reason.CONFLICT,
            f"project {project!r} has a destination {destination!r} already: change that one, or choose another name",
        )
    return stream
