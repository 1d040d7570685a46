"""Destinations, their health, secret rotation and test requests."""

from contextlib import nullcontext
from typing import Annotated, Any, Final, Literal, LiteralString

from msgspec import Meta, Struct

from postseal.database.pool import Connection
from postseal.database.transaction import execute_indexed
from postseal.delivery import broadcast_queue, dead_letters, pending
from postseal.delivery.deliveries import DestinationName
from postseal.delivery.destination_secrets import (
    DestinationSecret,
    NewSecrets,
    Overlap,
    Schemes,
    add_secrets,
    expand_schemes,
    load_key,
    read_targets,
    replace_secrets,
    secret_ids,
    secrets_view,
)
from postseal.delivery.intents import IntentFilter, cancel_all_intents
from postseal.delivery.pending import IN_SCOPE, Scope, Span, resume
from postseal.delivery.push.addresses import MAX_URL_CHARACTERS, check_proxied_url, check_url
from postseal.delivery.push.http import PushRequest
from postseal.delivery.push.nats import NATS_URL, configured_sender
from postseal.delivery.push.secrets import PROBE, DeploymentKey, SecretUnusable
from postseal.delivery.queue import HEAD, NO_RECENT_SUCCESS, Mode, bring_forward
from postseal.delivery.store import new_id
from postseal.errors import AdminError, Reason, Unavailable
from postseal.registry import streams
from postseal.registry.fields import AuditReason, Id, Limit, ProjectFilter, Request, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, Table, View, operation
from postseal.rules.delivery import ADVICE, AttemptResult, Code, advise
from postseal.wire.envelope import MAX_INTEGER
from postseal.wire.payload import ID

MAX_SKIPPED: Final = 1_000_000_000
"""Sequences per `skip`, so that a typo cannot exhaust the range."""
SKIPPED: Final = "destination.skip"
"""The audit action by which `verify` and `recover` recognise skipped sequences."""
MAX_TESTS: Final = 64
MAX_TESTS_PER_TENANT: Final = 4
MAX_TESTS_PER_PROJECT: Final = 3

PATH: Final = "/v1/admin/projects/{project}/destinations"

Url = Annotated[str, Meta(min_length=1, max_length=MAX_URL_CHARACTERS)]
ReceiverUrl = Annotated[Url | None, doc("The receiver's URL, to which deliveries are pushed.", option="--webhook-url")]
Unordered = Annotated[
    bool | None,
    doc(
        "Whether deliveries may overtake each other. Push starts unordered, and pull ordered.",
        option="--unordered/--ordered",
    ),
]
MaxPending = Annotated[
    Annotated[int, Meta(ge=1, le=100_000_000)] | None, doc("Maximum pending deliveries.", metavar="N")
]


# Conditions on `destinations d` and `destination_health h`.
IN_USE: LiteralString = "(d.disabled_at IS NULL OR d.disabled_reason = 'gone')"  # not disabled by an operator
FAILING: LiteralString = """(
    h.failing_since IS NOT NULL
    AND (
        d.highest > h.settled
        OR EXISTS (SELECT FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.state = 'dead')
    )
)"""
# The extra minute covers the time between two pauses, in which the worker tries the receiver again.
PAUSED: LiteralString = "(h.last_code IS NOT NULL AND h.paused_until > clock_timestamp() - interval '1 minute')"
# The margin of a second excludes a failure that was recorded together with a success.
_HAS_JUST_FAILED: LiteralString = """(
    h.last_failure_at > h.last_success_at + interval '1 second' AND h.last_failure_at > now() - interval '15 minutes'
)"""
# A refusal soon after a success may be a rate limit, and sets no `failing_since`. The next attempt would set it, but
# waits for a pause or a backoff.
_DOWN: LiteralString = f"(h.failing_since IS NOT NULL OR (({PAUSED} OR {_HAS_JUST_FAILED}) AND {NO_RECENT_SUCCESS}))"
# Whether a delivery has recently reached its own expiry after a failure. A 503 among successes may be a rate limit.
# Settlements have no index by time, so this samples the newest ones, and those before the oldest pending delivery.
_LOSES_DELIVERIES: LiteralString = """EXISTS (
    SELECT FROM unnest(ARRAY[
        d.highest, (SELECT sequence FROM queue WHERE tenant = d.tenant AND stream = d.stream ORDER BY sequence LIMIT 1)
    ]) AS sample (highest), LATERAL (
        SELECT * FROM settlements WHERE tenant = d.tenant AND stream = d.stream AND sequence <= sample.highest
        ORDER BY sequence DESC LIMIT 20
    ) AS s
    WHERE s.state = 'expired' AND s.settled_at BETWEEN now() - interval '16 minutes' AND clock_timestamp()
      AND (SELECT expires_at <= s.settled_at FROM deliveries
           WHERE tenant = s.tenant AND stream = s.stream AND sequence BETWEEN s.sequence AND s.sequence
           ORDER BY sequence LIMIT 1)
      AND ({down} OR (SELECT bool_or(status IS DISTINCT FROM 503) FROM attempts
                       WHERE tenant = s.tenant AND stream = s.stream AND sequence = s.sequence))
)""".replace("{down}", _DOWN)
# After a success, a failure counts only for as long as the alert's delay, so that a short fault raises no alert.
UNHEALTHY: LiteralString = f"""(
    d.disabled_reason = 'gone' OR {FAILING} OR ({_DOWN} AND d.highest > h.settled)
    OR (d.mode = 'push' AND ({_DOWN} OR h.last_failure_at > now() - interval '5 minutes') AND {_LOSES_DELIVERIES})
)"""


class _Row(Struct):
    stream: int
    url: str | None
    highest: int
    disabled_reason: str | None


FIND: LiteralString = """
SELECT stream, url, highest, disabled_reason FROM destinations
WHERE tenant = %(tenant)s AND project = %(project)s AND destination = %(destination)s
  AND disabled_reason IS DISTINCT FROM 'deleted'
"""


async def _find(operator: Operator, name: DestinationName, *, lock: bool, push_only: bool = False) -> _Row:
    """Find a destination. The lock blocks other changes and enqueueing until the transaction ends."""
    rows = await operator.fetch(_Row, FIND + ("FOR NO KEY UPDATE" if lock else ""), name)
    if not rows:
        problem = f"project {name.project!r} has no destination {name.destination!r}"
        raise AdminError(Reason.NOT_FOUND, f"{problem}: see `postseal destination list`")
    if push_only and rows[0].url is None:
        raise AdminError(
            Reason.CONFLICT, f"{name.destination!r} is a pull destination: it has no URL, secrets or tests"
        )
    return rows[0]


async def _audit(operator: Operator, action: str, name: DestinationName, **detail: Any) -> None:
    await operator.audit(action, name.project, destination=name.destination, **detail)


class DestinationsQuery(Request):
    """A destination is `failing` if it is paused or gone, or its failures leave deliveries pending, dead or expired."""

    project: ProjectFilter = None
    destination: Annotated[Id | None, doc("Only this destination.")] = None
    state: Annotated[Literal["failing", "disabled"] | None, doc("Only this state. Paused counts as failing.")] = None
    after: Annotated[str, Meta(pattern=rf"^(({ID.pattern}:){{0,2}}{ID.pattern})?\Z", max_length=191)] = ""
    limit: Limit = DEFAULT_LIMIT


class Destination(Result):
    """A destination and its health. `disabledReason` is operator, gone (HTTP 410) or retired (its device)."""

    tenant: str
    project: str
    destination: str
    mode: Mode
    url: str | None
    unordered: bool
    max_pending: int
    pending: int
    highest: int
    created_at_ms: int
    disabled_at_ms: int | None
    disabled_reason: str | None
    failing_since_ms: int | None
    last_failure_at_ms: int | None
    last_code: str | None
    last_success_at_ms: int | None
    paused_until_ms: int | None
    next_due_at_ms: int | None


class DestinationList(Result):
    """Destinations, ordered by name. `next` is the `after` of the next page, or null at the end."""

    items: list[Destination]
    next: str | None


# An ordered destination is due when its head is. For an unordered destination, the next due time is the first entry of
# one of six index ranges. A plain min() would read every queued row.
SELECT: LiteralString = """
SELECT d.tenant, d.project, d.destination, d.mode, d.url, d.unordered, d.max_pending, d.disabled_at, d.disabled_reason,
       d.created_at, d.highest, d.highest - h.settled AS pending, h.failing_since, h.last_failure_at, h.last_code,
       h.last_success_at, CASE WHEN h.paused_until > clock_timestamp() THEN h.paused_until END AS paused_until,
       (
           SELECT min(greatest(first.due_at, h.paused_until))
           FROM (
               SELECT due_at FROM ({head}) AS head
               UNION ALL
               SELECT q.due_at FROM (VALUES ('fresh'), ('retry'), ('leased')) AS s (stage)
               CROSS JOIN LATERAL (
                   (
                       SELECT q.due_at FROM queue q
                       WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.stage = s.stage AND q.mode = 'push'
                       ORDER BY q.due_at LIMIT 1
                   )
                   UNION ALL
                   (
                       SELECT q.due_at FROM queue q
                       WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.stage = s.stage AND q.mode = 'pull'
                       ORDER BY q.due_at LIMIT 1
                   )
               ) AS q
               WHERE d.unordered
           ) AS first
           WHERE d.disabled_at IS NULL
       ) AS next_due_at
FROM destinations d
JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
""".replace("{head}", HEAD)
LIST: LiteralString = f"""{SELECT}
WHERE {IN_SCOPE}
  AND CASE %(state)s::text
          WHEN 'failing' THEN {UNHEALTHY} OR {PAUSED}
          WHEN 'disabled' THEN d.disabled_at IS NOT NULL
          ELSE true
      END
  AND (d.tenant, d.project, d.destination) > (%(after_tenant)s, %(after_project)s, %(after)s)
ORDER BY d.tenant, d.project, d.destination LIMIT %(limit)s
"""


def _list_view(page: Document) -> View:
    rows = [
        row | {"state": f"disabled ({row['disabledReason']})" if row["disabledReason"] else "enabled"}
        for row in page["items"]
    ]
    owner = () if page["project"] else ("tenant", "project")
    health = ("failingSinceMs", "lastCode", "lastSuccessAtMs", "pausedUntilMs", "nextDueAtMs")
    return Table(rows, (*owner, "destination", "mode", "state", "pending", "maxPending", *health, "url"))


@operation(
    "GET",
    PATH,
    "/v1/admin/destinations",
    checks_projects=True,
    command="destination list [TENANT] [PROJECT]",
    show=_list_view,
)
async def list_destinations(operator: Operator, request: DestinationsQuery) -> DestinationList:
    """List destinations with their health."""
    scope = Scope.of(operator, request.project, request.destination)
    await scope.require_destination(operator.connection)

    # The cursor is `tenant:project:destination`, without the parts that the request fixes.
    tenant, project, name = f"::{request.after}".split(":")[-3:]
    cursor = {"after_tenant": scope.tenant or tenant, "after_project": request.project or project, "after": name}
    items = await operator.fetch(Destination, LIST, request, **scope.parameters(), **cursor)
    if len(items) < request.limit:
        return DestinationList(items, None)
    last = (items[-1].tenant, items[-1].project, items[-1].destination)
    fixed = bool(scope.tenant) + bool(request.project)
    return DestinationList(items, ":".join(last[fixed:]))


async def _describe(operator: Operator, stream: int) -> Destination:
    query = SELECT + "WHERE d.tenant = %(tenant)s AND d.stream = %(stream)s"
    return (await operator.fetch(Destination, query, stream=stream))[0]


class NewDestination(DestinationName):
    """A destination to create. A pull destination has the id of its device."""

    mode: Annotated[Mode, doc("Push to a URL, or let the device with this id pull.")]
    url: ReceiverUrl = None
    scheme: Annotated[Schemes | None, doc("Sign with a shared secret (v1, the default) or a key pair (v1a).")] = None
    max_pending: MaxPending = None
    unordered: Unordered = None

    def __post_init__(self) -> None:
        if self.mode == "pull" and (self.url or self.scheme):
            raise ValueError("a pull destination has no receiver url or scheme: leave them out")
        if self.mode == "push" and not self.url:
            raise ValueError("a push destination needs the receiver's url")


class CreatedDestination(Result):
    """A new destination with its secrets."""

    destination: str
    mode: Mode
    url: str | None
    unordered: bool
    max_pending: int
    secrets: list[DestinationSecret]


# Recreating a deleted destination reuses its row, so that its sequences continue: receivers refuse repeated ones.
# Raising `resumes` makes workers drop their cached secrets.
CREATE: LiteralString = """
WITH created AS (
    INSERT INTO destinations AS d (tenant, project, destination, mode, url, unordered, max_pending)
    VALUES (%(tenant)s, %(project)s, %(destination)s, %(mode)s, %(url)s, %(unordered)s, %(max_pending)s)
    ON CONFLICT (tenant, project, destination) DO UPDATE
    SET mode = excluded.mode, url = excluded.url, max_pending = excluded.max_pending, created_at = clock_timestamp(),
        unordered = excluded.unordered, disabled_at = NULL, disabled_reason = NULL
    WHERE d.disabled_reason = 'deleted'
    RETURNING tenant, stream, url, highest, disabled_reason
), healthy AS (
    INSERT INTO destination_health (tenant, stream) SELECT tenant, stream FROM created
    ON CONFLICT (tenant, stream) DO UPDATE
    SET failing_since = NULL, last_failure_at = NULL, last_code = NULL, last_success_at = NULL, limited_at = NULL,
        resumes = destination_health.resumes + 1, paused_until = NULL
)
SELECT stream, url, highest, disabled_reason FROM created
"""


def _summary(document: Document) -> Document:
    names = ("tenant", "project", "destination", "mode", "url", "unordered", "maxPending")
    return {name: document[name] for name in names}


def _order_detail(unordered: bool | None) -> Document:
    return {} if unordered is None else {"unordered": unordered}


def require_valid_url(operator: Operator, url: str) -> None:
    """Raise `request_invalid` for a URL that no push may use. The sender vets its addresses at each connection."""
    if url.startswith("nats:"):
        if not NATS_URL.fullmatch(url):
            raise AdminError(Reason.REQUEST_INVALID, "Write nats:NAME, with up to 63 of a-z, 0-9, _ and - as the name.")
        if not (operator.settings.nats_deliveries_url or operator.is_local):  # A local command has its own settings.
            problem = "This service does not deliver through NATS. Use an https:// URL, or set nats_deliveries_url."
            raise AdminError(Reason.REQUEST_INVALID, problem)
        return
    try:
        check_url(url, allow_http=operator.settings.allow_http)
        if operator.settings.egress_proxy and not operator.settings.egress_proxy_resolves:
            check_proxied_url(url)
    except ValueError as error:
        raise AdminError(Reason.REQUEST_INVALID, str(error)) from None


def _created_view(created: Document) -> View:
    return _summary(created) | {"secrets": [secret["receiver"] for secret in created["secrets"]]}


@operation(
    "POST",
    PATH,
    status=201,
    errors=[Reason.CONFLICT],
    command="destination create TENANT PROJECT DESTINATION",
    show=_created_view,
)
async def create_destination(operator: Operator, request: NewDestination) -> CreatedDestination:
    """Create a destination. Its secrets are shown only once."""
    project, name = request.project, request.destination
    is_taken = bool(await operator.fetch(_Row, FIND, request))
    if request.url:
        require_valid_url(operator, request.url)
    else:
        # The lock keeps the device from being retired until this commits. The group commit of all tenants waits
        # for that lock, so a request that will be refused does not take it.
        read_stream = streams.find if is_taken else streams.lock
        device = await read_stream(operator.connection, operator.tenant, project, name)
        if device is None:
            raise AdminError(
                Reason.NOT_FOUND, f"project {project!r} has no device {name!r}: enrol it in this project first"
            )
        if device.retired:
            raise AdminError(Reason.CONFLICT, f"device {name!r} is retired: enrol a new one")

    max_pending = request.max_pending or operator.settings.max_pending
    unordered = request.mode == "push" if request.unordered is None else request.unordered
    rows = [] if is_taken else await operator.fetch(_Row, CREATE, request, unordered=unordered, max_pending=max_pending)
    if not rows:
        raise AdminError(
            Reason.CONFLICT,
            f"project {project!r} has a destination {name!r} already: change it, or choose another name",
        )
    secrets = await add_secrets(operator, rows[0].stream, expand_schemes(request.scheme or "v1")) if request.url else []
    detail: Document = {"secrets": secret_ids(secrets)} if secrets else {}
    detail |= _order_detail(request.unordered)
    await _audit(operator, "destination.create", request, mode=request.mode, maxPending=max_pending, **detail)
    return CreatedDestination(name, request.mode, request.url, unordered, max_pending, secrets)


class DestinationChange(DestinationName):
    """The settings to change."""

    url: ReceiverUrl = None
    max_pending: MaxPending = None
    unordered: Unordered = None

    def __post_init__(self) -> None:
        if self.url is None and self.max_pending is None and self.unordered is None:
            raise ValueError(
                "nothing to change: give the receiver's url, the order or the maximum of pending deliveries"
            )


CHANGE: LiteralString = """
UPDATE destinations
SET url = coalesce(%(url)s::text, url), max_pending = coalesce(%(max_pending)s::bigint, max_pending),
    unordered = coalesce(%(unordered)s::boolean, unordered)
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
# This restarts the three-day failure period. The destination counts as failing until a push succeeds.
FORGET_FAILURE: LiteralString = """
UPDATE destination_health SET last_failure_at = NULL, limited_at = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
HAS_NOT_FAILED: LiteralString = """
SELECT FROM destination_health WHERE tenant = %(tenant)s AND stream = %(stream)s AND last_failure_at IS NULL
"""


@operation(
    "POST",
    PATH + "/{destination}/change",
    errors=[Reason.CONFLICT],
    atomic=False,
    resumable=True,
    command="destination change TENANT PROJECT DESTINATION",
    show=_summary,
)
async def change_destination(operator: Operator, request: DestinationChange) -> Destination:
    """Change a destination's URL, order or limit. A new URL ends a pause and makes all retries due.

    A new URL also enables a destination that HTTP 410 disabled. An interrupted call can be repeated until a push to
    the new URL fails. After that, use `send-now`.
    """
    if request.url:
        require_valid_url(operator, request.url)
    changed, has_new_url, remaining = await operator.transact(_change, request)
    while remaining:
        remaining = await operator.transact(_send_batch, remaining, has_new_url)
    return changed


async def _send_batch(operator: Operator, spans: list[Span], has_new_url: bool) -> list[Span]:
    # The same URL again may repeat an interrupted change. Until this URL has failed, any backoff is from the old URL.
    if not (has_new_url or await operator.execute(HAS_NOT_FAILED, stream=spans[0].stream)):
        return []
    _, remaining = await pending.change_next(pending.send_now, operator.connection, operator.tenant, spans, None)
    return remaining


async def _change(operator: Operator, request: DestinationChange) -> tuple[Destination, bool, list[Span]]:
    """Change the destination and its first batch. Also returns whether the URL is new, and the deliveries left."""
    if request.url:  # FOR UPDATE conflicts with the FOR KEY SHARE lock that the settlement of a failed push takes.
        await operator.execute(FIND + "FOR UPDATE", request)
    row, remaining = await _find(operator, request, lock=True, push_only=bool(request.url)), list[Span]()
    await operator.execute(CHANGE, request, stream=row.stream)
    has_new_url = request.url not in (None, row.url)
    if request.url:
        remaining = await _send_batch(operator, [Span(row.stream, row.highest)], has_new_url)
    if has_new_url:
        await resume(operator.connection, operator.tenant, [row.stream])  # Also if no delivery is waiting.
        await operator.execute(FORGET_FAILURE, stream=row.stream)
        if row.disabled_reason == "gone":
            await operator.execute(ENABLE, stream=row.stream)
            await _audit(operator, "destination.enable", request)
    changed = await _describe(operator, row.stream)
    # A URL can contain a token, so the audit event only says whether it changed.
    detail = {"newUrl": has_new_url, "maxPending": changed.max_pending} | _order_detail(request.unordered)
    await _audit(operator, "destination.change", request, **detail)
    return changed, has_new_url, remaining


# This overwrites the reason `gone`. Otherwise a new URL would enable a destination that the operator has disabled.
DISABLE: LiteralString = """
UPDATE destinations SET disabled_at = coalesce(disabled_at, clock_timestamp()), disabled_reason = %(reason)s
WHERE tenant = %(tenant)s AND stream = %(stream)s AND (disabled_at IS NULL OR disabled_reason = 'gone')
"""


@operation(
    "POST",
    PATH + "/{destination}/disable",
    may_do_nothing=True,
    command="destination disable TENANT PROJECT DESTINATION...",
    show="destination {destination} is disabled",
)
async def disable_destination(operator: Operator, request: DestinationName) -> None:
    """Disable a destination. Its deliveries are paused."""
    row = await _find(operator, request, lock=False)
    if await operator.execute(DISABLE, stream=row.stream, reason="operator"):
        await _audit(operator, "destination.disable", request)


ENABLE: LiteralString = """
UPDATE destinations SET disabled_at = NULL, disabled_reason = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s AND disabled_at IS NOT NULL
"""


async def enable(connection: Connection, tenant: str, stream: int) -> bool:
    """Enable a destination, and return whether it was disabled.

    The first 1,000 waiting retries become due within 20 seconds. The others follow once a push succeeds.
    """
    was_disabled = (await connection.execute(ENABLE, {"tenant": tenant, "stream": stream})).rowcount == 1
    if was_disabled:
        await bring_forward(connection, tenant, stream, from_s=0.0, to_s=20.0)
    return was_disabled


@operation(
    "POST",
    PATH + "/{destination}/enable",
    errors=[Reason.CONFLICT],
    may_do_nothing=True,
    command="destination enable TENANT PROJECT DESTINATION...",
    show="destination {destination} is enabled",
)
async def enable_destination(operator: Operator, request: DestinationName) -> None:
    """Enable a disabled destination. Its deliveries are sent once any `Retry-After` of the receiver has passed."""
    row = await _find(operator, request, lock=True)
    if row.disabled_reason == "retired":
        raise AdminError(
            Reason.CONFLICT,
            f"device {request.destination!r} is retired: enrol a new device, and delete this destination",
        )
    if await enable(operator.connection, operator.tenant, row.stream):
        await resume(operator.connection, operator.tenant, [row.stream], keeps_stored_pause=True)
        await _audit(operator, "destination.enable", request)


DELETE: LiteralString = """
UPDATE destinations SET disabled_at = coalesce(disabled_at, clock_timestamp()), disabled_reason = 'deleted', url = NULL
WHERE tenant = %(tenant)s AND stream = %(stream)s
"""
DELETE_SECRETS: LiteralString = "DELETE FROM destination_secrets WHERE tenant = %(tenant)s AND stream = %(stream)s"
DELETE_BATCHES = 10
"""Batches of deliveries that one step cancels. Senders can enqueue between two steps, so a step must outpace them."""
# A short batch does not prove that nothing is left, because concurrent changes shorten it. The destination's lock keeps
# out enqueueing and redrives. A worker can still move a delivery to the dead letters, so one snapshot reads all tables.
# A broadcast can still add a command afterwards. The relay refuses it, unless the device has a destination again.
FIND_REMAINS: LiteralString = """
(SELECT FROM broadcast_queue WHERE tenant = %(tenant)s AND stream = %(stream)s ORDER BY number LIMIT 1)
UNION ALL
(SELECT FROM queue WHERE tenant = %(tenant)s AND stream = %(stream)s ORDER BY sequence LIMIT 1)
UNION ALL
(SELECT FROM settlements WHERE tenant = %(tenant)s AND stream = %(stream)s AND state = 'dead'
 ORDER BY settled_at, sequence LIMIT 1)
"""
GETS_ALERTS: LiteralString = """
SELECT FROM alert_feeds WHERE tenant = %(tenant)s AND project = %(project)s AND destination = %(destination)s
"""


@operation(
    "POST",
    PATH + "/{destination}/delete",
    atomic=False,
    resumable=True,
    command="destination delete TENANT PROJECT DESTINATION...",
    preview=list_destinations,
    confirm="Delete destination {destination} with {items[0][pending]} pending deliveries, "
    "any that arrive later, its unsigned intents and broadcast commands, and its dead letters?",
    show="destination {destination} is deleted",
)
async def delete_destination(operator: Operator, request: DestinationName) -> None:
    """Delete a destination. Its intents, pending deliveries and dead letters are cancelled.

    Deliveries in flight may still arrive. An interrupted call leaves the destination disabled and can be repeated.
    An intent that commits after this call begins can wait for a new destination of the same name.
    """
    await disable_destination(operator, request)
    await cancel_all_intents(operator, IntentFilter(request.project, request.destination))
    while not await operator.transact(_delete_step, request):
        pass


async def _delete_step(operator: Operator, name: DestinationName) -> bool:
    """Cancel some deliveries and dead letters. If nothing is left, delete the destination and return True."""
    connection, tenant = operator.connection, operator.tenant
    row = await _find(operator, name, lock=True)
    unsigned, _ = await broadcast_queue.cancel_for_destinations(connection, tenant, [row.stream])
    step = await pending.cancel(connection, tenant, [Span(row.stream, row.highest)], batches=DELETE_BATCHES)
    cancelled = len(unsigned) + step.changed
    # This locks dead letters after the health row, against the lock order. Only a redrive could deadlock with that,
    # and the destination's lock keeps redrives out.
    dismissed = await dead_letters.dismiss_some(
        connection, tenant, name.project, dead_letters.DeadFilter(name.destination)
    )
    if cancelled:
        await _audit(operator, "delivery.cancel", name, deliveries=cancelled)
    if dismissed:
        await _audit(operator, "dead-letter.dismiss", name, dismissed=dismissed)
    remains = await execute_indexed(connection, FIND_REMAINS, {"tenant": tenant, "stream": row.stream})
    if remains.rowcount:
        return False
    await operator.execute(DELETE, stream=row.stream)
    await operator.execute(DELETE_SECRETS, stream=row.stream)
    await _audit(operator, "destination.delete", name)
    if await operator.execute(GETS_ALERTS, name):
        operator.warnings.add("the tenant's alerts went to this destination: run `postseal alert webhook`")
    return True


class Skip(DestinationName):
    """Sequences that must not be assigned again."""

    through: Annotated[
        int, Meta(ge=1, le=MAX_INTEGER), doc("The last sequence that the receiver may have seen.", metavar="SEQUENCE")
    ]
    reason: AuditReason


# Skipped sequences count as settled, so that the number of pending deliveries stays the same.
SKIP: LiteralString = """
WITH skipped AS (UPDATE destinations SET highest = %(through)s WHERE tenant = %(tenant)s AND stream = %(stream)s)
UPDATE destination_health SET settled = settled + %(number)s WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


@operation(
    "POST",
    PATH + "/{destination}/skip",
    errors=[Reason.CONFLICT],
    command="destination skip TENANT PROJECT DESTINATION",
    show="destination {destination} continues after sequence {highest}",
)
async def skip_sequences(operator: Operator, request: Skip) -> Destination:
    """Skip sequences that the receiver saw before a restore."""
    row, name = await _find(operator, request, lock=True), request.destination
    number = request.through - row.highest
    if number <= 0:
        raise AdminError(Reason.CONFLICT, f"destination {name!r} already continues at {row.highest + 1}")
    if number > MAX_SKIPPED:
        raise AdminError(
            Reason.REQUEST_INVALID, f"destination {name!r} can skip through {row.highest + MAX_SKIPPED} at most"
        )
    await operator.execute(SKIP, request, stream=row.stream, number=number)
    await _audit(operator, SKIPPED, request, reason=request.reason, **{"from": row.highest, "to": request.through})
    return await _describe(operator, row.stream)


class SecretRotation(DestinationName):
    """The secrets to replace."""

    scheme: Annotated[Schemes | None, doc("Only this scheme. Default: all that the destination has.")] = None
    overlap_s: Overlap = 86_400


# Workers cache secrets by this counter.
DROP_CACHED_SECRETS: LiteralString = """
UPDATE destination_health SET resumes = resumes + 1 WHERE tenant = %(tenant)s AND stream = %(stream)s
"""


@operation(
    "POST",
    PATH + "/{destination}/rotate-secret",
    errors=[Reason.CONFLICT],
    command="destination rotate-secret TENANT PROJECT DESTINATION",
    show=secrets_view,
)
async def rotate_secret(operator: Operator, request: SecretRotation) -> NewSecrets:
    """Create new secrets, shown only once. During the overlap, the old secrets also sign each request."""
    # Without the lock, the secret of a concurrent rotation would never expire.
    stream = (await _find(operator, request, lock=True, push_only=True)).stream
    secrets = await replace_secrets(operator, stream, request.scheme, request.overlap_s)
    await operator.execute(DROP_CACHED_SECRETS, request, stream=stream)
    await _audit(
        operator, "destination.rotate-secret", request, secrets=secret_ids(secrets), overlapSeconds=request.overlap_s
    )
    return NewSecrets(secrets)


_CHECK_THE_SERVER: Final = "the server's proxy, network or clock may be the cause: run this test there for details"
_STILL_DISABLED: Final = "The destination is disabled: its deliveries wait for `postseal destination enable`."
_STILL_WAITING: Final = (
    "Deliveries wait for a retry. The test had no data, so they may still fail for their size or content: "
    "see `postseal delivery show`. Skip the wait with "
    "`postseal delivery send-now {tenant} {project} --all --destination {destination}`."
)
_running_tests: list[tuple[str, str]] = []  # The tenant and project of each test.


class TestResult(Result, omit_defaults=True):
    """`code` and the HTTP `status` say why the test failed. Detailed `advice` needs direct access to the database."""

    delivered: bool
    code: str | None
    status: int | None = None
    advice: str | None = None
    disabled: bool = False
    has_retries: bool = False


def _test_failure(result: Document) -> str | None:
    if result["delivered"]:
        return None
    status = f", HTTP {result['status']}" if "status" in result else ""
    advice = (
        result.get("advice") or advise(result["code"], result.get("status")) or "see the log of the sending machine"
    )
    return f"the test of destination {result['destination']} failed ({result['code']}{status}): {advice}"


def _test_view(result: Document) -> View:
    lines: list[View] = [f"the test of destination {result['destination']} succeeded"] if result["delivered"] else []
    if result.get("disabled"):
        return [*lines, _STILL_DISABLED]
    return [*lines, _STILL_WAITING.format_map(result)] if result["delivered"] and result.get("hasRetries") else lines


@operation(
    "POST",
    PATH + "/{destination}/test",
    errors=[Reason.CONFLICT],
    atomic=False,
    changes_state=False,
    sends=True,
    calls_receiver=True,
    command="destination test TENANT PROJECT DESTINATION",
    show=_test_view,
    failure=_test_failure,
)
async def send_test(operator: Operator, request: DestinationName) -> TestResult:
    """Send a signed test request. It is not a delivery. After a failure, other addresses of the host are tried."""
    # A test holds two sockets until the receiver responds. Without a limit, a tenant could use up all descriptors.
    test = (operator.tenant, request.project)
    if (
        _running_tests.count(test) >= MAX_TESTS_PER_PROJECT
        or sum(tenant == operator.tenant for tenant, _ in _running_tests) >= MAX_TESTS_PER_TENANT
        or len(_running_tests) >= MAX_TESTS
    ):
        problem = "too many destination tests are running: wait for one to end, then test again"
        raise Unavailable(problem, is_excess=True)
    _running_tests.append(test)
    try:
        return await _probe(operator, request)
    finally:
        _running_tests.remove(test)


def _advise(result: AttemptResult, url: str, *, is_local: bool) -> str | None:
    """Choose the advice that the caller may see.

    The sender's advice can describe the server's network, so remote callers get it only for a refusal by NATS.
    """
    if result.throttled:
        return ADVICE[Code.RATE_LIMITED]
    if is_local or (NATS_URL.fullmatch(url) and result.code is not Code.CONNECT_FAILED):
        return result.advice
    if result.ours and result.code is Code.TLS_FAILED:
        return "check the receiver's certificate chain, and the server's clock and ca_file, which is read at startup"
    is_our_fault = result.ours and (result.code is Code.CONNECT_FAILED or result.status is not None)
    return _CHECK_THE_SERVER if is_our_fault else None


async def _probe(operator: Operator, name: DestinationName) -> TestResult:
    async def begin(operator: Operator) -> tuple[int, Destination, DeploymentKey]:
        row = await _find(operator, name, lock=False, push_only=True)
        await _audit(operator, "destination.test", name)
        return row.stream, await _describe(operator, row.stream), await load_key(operator)

    tenant, database = operator.tenant, operator.delivery_database
    if database is None:
        raise RuntimeError("reading secrets needs the delivery role")
    stream, destination, key = await operator.transact(begin)
    targets = await database.transact(lambda connection: read_targets(connection, tenant, [stream]), tenant=tenant)
    target = targets[stream]
    if target.url is None:
        raise AdminError(Reason.NOT_FOUND, f"destination {name.destination!r} was just deleted")
    try:
        secrets = key.open_all(tenant, stream, target.secrets)
    except SecretUnusable:
        return TestResult(delivered=False, code=Code.SECRET_UNUSABLE, disabled=target.disabled)
    async with nullcontext(operator.sender) if operator.sender else configured_sender(operator.settings, 1) as sender:
        result = await sender.send(
            PushRequest(new_id(), tenant, name.project, name.destination, target.url, PROBE, secrets, 1, is_test=True)
        )
    advice = _advise(result, target.url, is_local=operator.is_local)
    has_retries = destination.pending > 0 and bool(destination.failing_since_ms or destination.paused_until_ms)
    return TestResult(result.delivered, result.code, result.status, advice, target.disabled, has_retries)
