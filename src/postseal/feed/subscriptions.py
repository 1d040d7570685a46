"""Subscriptions: named cursors into a project's feed, one for each partition (protocol section 10).

A reader claims a partition and gets a token. The next claim replaces the token, which fences the earlier reader.
Consumers use the functions here as the ingest role, and operators use the operations. The functions raise Refused.
"""

from functools import partial
from typing import Annotated, Final, Literal, LiteralString
from uuid import uuid4

from msgspec import UNSET, Meta, Struct, UnsetType, field, structs

from postseal.database.pool import Connection
from postseal.database.transaction import SET_PLANS, execute_indexed
from postseal.errors import Reason, Refused
from postseal.feed.events import MAX_PARTITIONS, KindFilter, Position, Selection
from postseal.registry import kinds, streams
from postseal.registry.feed import FeedKey, read_heads
from postseal.registry.fields import DeviceFilter, Id, Limit, PairCursor, ProjectFilter, ProjectId, Request, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT, Operator, decode_rows, operation, record_event

MAX_SUBSCRIPTIONS = 100
"""Per project, and approximate. An exact limit needs the feed's lock, for which ingest would wait."""
MAX_TENANT_SUBSCRIPTIONS = 2_000
"""Also approximate. The pusher and the sweep scan the webhooks and cursors of all tenants together."""
MAX_CREATE_ATTEMPTS: Final = 3
ADMIN_PATH: Final = "/v1/admin/projects/{project}/subscriptions"


def _parse_target(text: str) -> int | str:
    if text not in ("start", "now") and not text.isdecimal():
        raise ValueError("write start, now or a position")
    return int(text) if text.isdecimal() else text


_after = partial(doc, option="--after", metavar="POSITION", parse=_parse_target)
Target = Annotated[Position | Literal["start", "now"], _after("Start after a position, or at `start` or `now`.")]
OptionalTarget = Annotated[
    Position | Literal["start", "now"] | None,
    _after("Start a new subscription after a position, or at `start` (the default) or `now`."),
]
SubscriptionId = Annotated[Id, doc("The name of the subscription.")]


class SubscriptionSettings(Request, kw_only=True):
    """The settings of a subscription, which cannot change. `from` applies only when it is created."""

    start: Target = field(name="from", default="start")
    partitions: Annotated[int, Meta(ge=1, le=MAX_PARTITIONS), doc("The number of parallel readers.")] = 1
    device: DeviceFilter = None
    kind: KindFilter = None


class Subscription(Result):
    """A subscription. `positions` has the acknowledged position of each partition.

    `lag` counts the positions after the lowest of them, and `behindSinceMs` is when the first of those was appended.
    """

    project: str
    subscription: str
    partitions: int
    device: str | None
    kind: str | None
    created_at_ms: int
    positions: list[int]
    acknowledged_at_ms: int | None
    head: int
    lag: int
    behind_since_ms: int | None


class SubscriptionList(Result):
    """Subscriptions, ordered by project and name. `next` is the `after` of the next page, or null at the end."""

    items: list[Subscription]
    next: str | None


DESCRIBE: LiteralString = """
SELECT s.project, s.subscription, s.partitions, s.device, s.kind, s.created_at, c.positions, c.acknowledged_at,
       coalesce(f.head, 0) AS head, coalesce(f.head, 0) - c.lowest AS lag, (
           SELECT r.appended_at FROM feed_ranges r
           WHERE r.tenant = s.tenant AND r.project = s.project AND r.last_position > c.lowest
           ORDER BY r.last_position LIMIT 1
       ) AS behind_since
FROM subscriptions s
LEFT JOIN feeds f ON f.tenant = s.tenant AND f.project = s.project
CROSS JOIN LATERAL (
    SELECT array_agg(position ORDER BY partition) AS positions, min(position) AS lowest,
           max(acknowledged_at) AS acknowledged_at
    FROM subscription_cursors c WHERE (c.tenant, c.project, c.subscription) = (s.tenant, s.project, s.subscription)
) AS c
"""
NAMED: LiteralString = " WHERE (s.tenant, s.project, s.subscription) = (%(tenant)s, %(project)s, %(subscription)s)"


async def _find(connection: Connection, feed: FeedKey, name: str) -> Subscription | None:
    cursor = await execute_indexed(connection, DESCRIBE + NAMED, feed._asdict() | {"subscription": name})
    return next(iter(await decode_rows(cursor, Subscription)), None)


async def describe(connection: Connection, feed: FeedKey, name: str) -> Subscription:
    """Return a subscription with its lag."""
    if found := await _find(connection, feed, name):
        return found
    raise _not_found(name)


INSERT: LiteralString = """
WITH created AS (
    INSERT INTO subscriptions (tenant, project, subscription, partitions, device, kind)
    VALUES (%(tenant)s, %(project)s, %(subscription)s, %(partitions)s, %(device)s, %(kind)s)
    ON CONFLICT DO NOTHING
    RETURNING tenant, project, subscription, partitions
)
INSERT INTO subscription_cursors (tenant, project, subscription, partition)
SELECT tenant, project, subscription, generate_series(1, partitions) FROM created
"""
LOCK_CURSORS: LiteralString = "SELECT FROM subscription_cursors s {named} ORDER BY partition FOR NO KEY UPDATE".replace(
    "{named}", NAMED
)
# Replacing the token fences the current reader, whose next acknowledgement would otherwise undo the move.
MOVE: LiteralString = """
UPDATE subscription_cursors s
SET position = %(position)s, reader = CASE WHEN reader IS NOT NULL THEN gen_random_uuid() END
"""


async def _create(
    connection: Connection, feed: FeedKey, name: str, settings: SubscriptionSettings, account: str
) -> bool:
    """Return False if the name is taken."""
    parameters = structs.asdict(settings) | feed._asdict() | {"subscription": name}
    if not (await connection.execute(INSERT, parameters)).rowcount:
        return False
    existing = await connection.execute("SELECT FROM subscriptions WHERE tenant = %s AND project = %s", feed)
    if existing.rowcount > MAX_SUBSCRIPTIONS:
        raise Refused(Reason.CONFLICT, f"a project has at most {MAX_SUBSCRIPTIONS} subscriptions: delete one")
    existing = await connection.execute("SELECT FROM subscriptions WHERE tenant = %s", [feed.tenant])
    if existing.rowcount > MAX_TENANT_SUBSCRIPTIONS:
        raise Refused(Reason.CONFLICT, f"a tenant has at most {MAX_TENANT_SUBSCRIPTIONS} subscriptions: delete one")
    detail = {"subscription": name, "position": await _move(connection, feed, name, settings.start)}
    await record_event(
        connection,
        tenant=feed.tenant,
        project=feed.project,
        account=account,
        action="subscription.create",
        detail=detail,
    )
    return True


async def ensure(
    connection: Connection, feed: FeedKey, name: str, settings: SubscriptionSettings, *, account: str
) -> tuple[Subscription, bool]:
    """Create a subscription unless it exists with the same settings. Also returns whether it is new."""
    # The ingest role may not lock an existing subscription, so another caller can delete it between the two steps.
    for _ in range(MAX_CREATE_ATTEMPTS):
        is_new = await _create(connection, feed, name, settings, account)
        if found := await _find(connection, feed, name):
            break
    else:
        raise Refused(Reason.CONFLICT, f"other callers keep creating and deleting subscription {name!r}: try again")
    if (found.partitions, found.device, found.kind) != (settings.partitions, settings.device, settings.kind):
        device, kind = (repr(each) if each else "any" for each in (found.device, found.kind))
        problem = (
            f"the subscription has other settings (partitions: {found.partitions}, device: {device}, kind: {kind})"
        )
        advice = f"use these, or choose another name and start after position {min(found.positions)}"
        if found.device not in (None, settings.device) or found.kind not in (None, settings.kind):
            advice = (
                "use these, or choose another name and read from the start, because the old filter skipped events. "
                "The reader then gets its earlier events again"
            )
        raise Refused(Reason.CONFLICT, f"{problem}: {advice}")
    return found, is_new


async def _move(connection: Connection, feed: FeedKey, name: str, target: Target) -> int:
    head = (await read_heads(connection, [feed])).get(feed, 0)
    position = 0 if target == "start" else head if target == "now" else target
    if position > head:
        advice = "check the project. After a restore or a failover, use 0 or a position from before the lost changes"
        raise Refused(Reason.POSITION_LOST, f"the feed ends at position {head}: {advice}")
    await connection.execute(MOVE + NAMED, feed._asdict() | {"subscription": name, "position": position})
    return position


class Partition(Struct, frozen=True):
    """One of a subscription's `partitions` cursors. `partition` counts from 1."""

    tenant: str
    project: str
    subscription: str
    partition: int = 1
    partitions: int = 1


class PartitionClaim(Result):
    """The token of a partition's new reader, and the acknowledged position."""

    reader: str
    position: int


READ_CURSOR: LiteralString = """
SELECT s.partitions, s.device, s.kind, c.position, c.reader::text
FROM subscriptions s
LEFT JOIN subscription_cursors c
       ON (c.tenant, c.project, c.subscription, c.partition) = (s.tenant, s.project, s.subscription, %(partition)s)
"""
# A repeated claim changes nothing. Otherwise a delayed copy would revive a reader that was fenced in the meantime.
CLAIM: LiteralString = """
UPDATE subscription_cursors s SET reader = %(reader)s::uuid, recent_claims = (%(reader)s::uuid || recent_claims)[:16]
{named} AND partition = %(partition)s AND %(reader)s::uuid <> ALL (recent_claims)
""".replace("{named}", NAMED)
FIND_WEBHOOK: LiteralString = "SELECT FROM webhooks s"
ACKNOWLEDGE: LiteralString = """
UPDATE subscription_cursors s SET position = %(position)s, acknowledged_at = clock_timestamp()
{named} AND partition = %(partition)s AND position < %(position)s
""".replace("{named}", NAMED)


async def read_cursor(connection: Connection, partition: Partition, reader: str | None) -> tuple[int, Selection]:
    """Return the acknowledged position and what to read. `reader` is None for a partition that was never claimed."""
    row = await (await connection.execute(READ_CURSOR + NAMED, structs.asdict(partition))).fetchone()
    if row is None:
        advice = (
            "If a restore or a failover has lost it, restart the reader at position 0, or at a position from before "
            "the loss. A later position skips events"
        )
        raise _not_found(partition.subscription, advice)
    partitions, device, kind, position, current_reader = row
    if partitions != partition.partitions:
        raise Refused(Reason.CONFLICT, f"the subscription has {partitions} partitions: name one as i/{partitions}")
    if current_reader != reader:
        raise Refused(
            Reason.READER_FENCED,
            "a seek, a restore or another reader has ended this claim: stop, or claim the partition again",
        )
    return position, Selection(device, kind, partition.partition, partitions)


async def claim(
    connection: Connection, partition: Partition, token: str | None = None, created_at_ms: int | None = None
) -> PartitionClaim:
    """Become the partition's only reader, with `token` or a random one. The caller must roll back if this raises.

    `created_at_ms` keeps a delayed claim from taking over a later subscription of the same name.
    """
    reader = token or str(uuid4())
    await connection.execute(CLAIM, structs.asdict(partition) | {"reader": reader})
    if (await connection.execute(FIND_WEBHOOK + NAMED, structs.asdict(partition))).rowcount:
        raise Refused(Reason.CONFLICT, "the subscription is pushed to a webhook: read another subscription")
    found = await _find(connection, FeedKey(partition.tenant, partition.project), partition.subscription)
    if found and created_at_ms not in (None, found.created_at_ms):
        raise Refused(Reason.READER_FENCED, "the subscription was deleted and created again: restart the reader")
    position, _ = await read_cursor(connection, partition, reader)
    return PartitionClaim(reader, position)


async def acknowledge(connection: Connection, partition: Partition, reader: str | None, position: int) -> int:
    """Advance the cursor to a position that the feed has reached, and return the cursor. It never moves back.

    The reader is checked after the update has locked the row. The caller must roll back if this raises.
    """
    await connection.execute(ACKNOWLEDGE, structs.asdict(partition) | {"position": position})
    return (await read_cursor(connection, partition, reader))[0]


def _not_found(name: str, advice: str = "") -> Refused:
    problem = f"the project has no subscription {name!r}: see `postseal subscription list`"
    return Refused(Reason.NOT_FOUND, f"{problem}. {advice}" if advice else problem)


class NewSubscription(SubscriptionSettings):
    """A subscription to create."""

    project: ProjectId
    subscription: SubscriptionId


class CreatedSubscription(Subscription):
    """A subscription. `warning` names a device or a kind in its filter that does not exist yet."""

    warning: str | UnsetType = UNSET


async def describe_unknown_names(operator: Operator, found: Subscription) -> str | UnsetType:
    """Return a warning if a filter names an unknown device or kind. Both can be created later, so this is no error."""
    conditions: list[str] = []
    if found.device and not await streams.find(operator.connection, operator.tenant, found.project, found.device):
        conditions.append(f"the project has the device {found.device!r}")
    if found.kind and not await kinds.is_known(operator, found.kind):
        conditions.append(f"the kind {found.kind!r} exists")
    advice = "If a name is mistyped, delete the subscription and create it again"
    return f"no new event matches until {' and '.join(conditions)}. {advice}" if conditions else UNSET


@operation(
    "POST",
    ADMIN_PATH,
    status=201,
    errors=[Reason.CONFLICT, Reason.POSITION_LOST],
    may_do_nothing=True,
    command="subscription create TENANT PROJECT SUBSCRIPTION",
)
async def create_subscription(operator: Operator, request: NewSubscription) -> CreatedSubscription:
    """Create a subscription. Nothing changes if it exists with the same settings."""
    feed = FeedKey(operator.tenant, request.project)
    found, is_new = await ensure(operator.connection, feed, request.subscription, request, account=operator.account)
    if not is_new:
        operator.warnings.add(
            "the subscription exists and keeps its position: use `postseal subscription seek` to move it"
        )
    return CreatedSubscription(**structs.asdict(found), warning=await describe_unknown_names(operator, found))


class SubscriptionQuery(Request):
    """A page of the subscriptions of a project, or of all the operator's projects."""

    project: ProjectFilter = None
    after: PairCursor | None = None
    limit: Limit = DEFAULT_LIMIT


MATCHING: LiteralString = f"""{DESCRIBE}
WHERE s.tenant = %(tenant)s AND (%(project)s::text IS NULL OR s.project = %(project)s)
  AND (%(allowed_projects)s::text[] IS NULL OR s.project = ANY (%(allowed_projects)s))
  AND (%(after)s::text IS NULL
       OR (s.project, s.subscription) > (split_part(%(after)s, ':', 1), split_part(%(after)s, ':', 2)))
"""
LIST: LiteralString = MATCHING + "ORDER BY s.project, s.subscription LIMIT %(limit)s"


@operation(
    "GET",
    ADMIN_PATH,
    "/v1/admin/subscriptions",
    checks_projects=True,
    command="subscription list TENANT [PROJECT]",
    columns=("project", "subscription", "partitions", "device", "kind", "lag", "createdAtMs"),
)
async def list_subscriptions(operator: Operator, request: SubscriptionQuery) -> SubscriptionList:
    """List subscriptions."""
    await operator.execute(f"SELECT {SET_PLANS}")
    items = await operator.fetch(Subscription, LIST, request)
    cursor = f"{items[-1].project}:{items[-1].subscription}" if len(items) == request.limit else None
    return SubscriptionList(items, cursor)


@operation(
    "GET",
    "/v1/admin/projects/{project}/feed/lag",
    "/v1/admin/feed/lag",
    checks_projects=True,
    command="feed lag TENANT [PROJECT]",
    columns=("project", "subscription", "head", "positions", "lag", "behindSinceMs", "acknowledgedAtMs"),
)
async def show_lag(operator: Operator, request: SubscriptionQuery) -> SubscriptionList:
    """Show how far each subscription is behind its feed."""
    return await list_subscriptions.function(operator, request)


class SubscriptionName(Request):
    """One subscription."""

    project: ProjectId
    subscription: SubscriptionId


class Seek(SubscriptionName):
    """A new position for all partitions of a subscription."""

    position: Target


@operation(
    "POST",
    ADMIN_PATH + "/{subscription}/seek",
    errors=[Reason.POSITION_LOST],
    command="subscription seek TENANT PROJECT SUBSCRIPTION POSITION",
    confirm="Move subscription {subscription} to {position}? Its readers will skip or repeat events.",
)
async def seek_subscription(operator: Operator, request: Seek) -> Subscription:
    """Move a subscription's cursors to replay or skip events. Its readers must claim their partitions again."""
    connection, feed, name = operator.connection, FeedKey(operator.tenant, request.project), request.subscription
    await operator.execute(LOCK_CURSORS, request)  # The audit event must show the positions that this seek replaces.
    before = await describe(connection, feed, name)
    position = await _move(connection, feed, name, request.position)
    await operator.audit("subscription.seek", feed.project, subscription=name, before=before.positions, to=position)
    return await describe(connection, feed, name)


# Operations take this lock before they touch a webhook. Otherwise a deletion would miss secrets that are being added.
# FOR UPDATE would deadlock with a pusher, whose second update of the webhook checks the foreign key to this row.
LOCK: LiteralString = "SELECT FROM subscriptions s {named} FOR NO KEY UPDATE".replace("{named}", NAMED)
DELETE_WEBHOOK: LiteralString = """
WITH deleted AS (DELETE FROM webhooks s {named} RETURNING stream)
DELETE FROM destination_secrets WHERE tenant = %(tenant)s AND stream = (TABLE deleted)
""".replace("{named}", NAMED)


@operation(
    "POST",
    ADMIN_PATH + "/{subscription}/delete",
    command="subscription delete TENANT PROJECT SUBSCRIPTION...",
    confirm="Delete subscription {subscription} with its cursors, and its webhook if it has one?",
    show="subscription {subscription} deleted",
)
async def delete_subscription(operator: Operator, request: SubscriptionName) -> None:
    """Delete a subscription and its webhook. The feed keeps its events."""
    if not await operator.execute(LOCK, request):
        raise _not_found(request.subscription)
    await operator.execute(DELETE_WEBHOOK, request)
    await operator.execute("DELETE FROM subscriptions s" + NAMED, request)  # noqa: S608 - constants
    await operator.audit("subscription.delete", request.project, subscription=request.subscription)
