"""Alerts: their evaluation, the tenant's alert feed, and its webhook (docs/fleet.md).

The queries in `alert_rules` find the current problems. An incident fires once its problem has lasted for the rule's
delay, and is resolved once the problem has been absent for RESOLVE_AFTER_S. Both steps append to the feed in the same
transaction, under a lock on the feed's row. So any number of processes announce each step exactly once.
An incident that another session has locked is skipped, so that it delays no other alert.

A stored time in the future means that the database's clock was set back. Such a time does not count as recent.

The webhook is an ordinary push destination. Feed entries are enqueued with idempotency keys before the cursor moves.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager
from copy import copy
from dataclasses import replace
from typing import Annotated, Final, Literal, LiteralString

import structlog
from msgspec import Meta, Struct

from postseal.database import clock
from postseal.database.access import WriteGate
from postseal.database.pool import OPTIONAL
from postseal.database.transaction import SET_PLANS
from postseal.delivery.destinations import UNHEALTHY
from postseal.delivery.enqueue import MAX_ENQUEUED, DeliveryRequest, NotEnqueued, Outbox
from postseal.errors import AdminError, Reason
from postseal.fleet import health
from postseal.fleet.alert_rules import KEY_ADVICE, RULES, UNCLAIMED, AlertKind, Rule
from postseal.limits import metered
from postseal.logs import logging_errors
from postseal.registry import signing_keys
from postseal.registry.fields import Id, Limit, ProjectFilter, ProjectId, Request, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT, Operator, operation
from postseal.registry.presence import OUTAGE_AFTER, OUTAGE_COPIED_FOR
from postseal.rules.delivery import EnqueueCode
from postseal.tasks import repeating
from postseal.wire.envelope import MAX_INTEGER
from postseal.wire.payload import SERVICE_KEY_PREFIX
from postseal.wire.report import DISK_LOW_BYTES

EVALUATE_EVERY_S: Final = 60.0
FIRST_ROUND_AFTER_S: Final = 10.0
"""Short, so that a process that keeps restarting still evaluates, and a restart does not count as an outage."""
RESOLVE_AFTER_S: Final = 300
MAX_CHANGES: Final = 5_000
"""Per rule and evaluation. A larger incident takes several evaluations."""
MAX_UNCLAIMED: Final = 20_000
"""How many devices with missed commands are watched per tenant. Five times as many can exceed the statement timeout."""
REST_FACTOR: Final = 4
"""After a long turn, a tenant's evaluation sleeps this many times as long as the turn took."""
SHORT_TURN_S: Final = 0.5
"""No sleep follows a shorter turn. It would delay the next tenant, and the pause between rounds limits the load."""
CONCURRENT_TURNS: Final = 2
"""Per process. A turn is one step of a tenant's evaluation, such as applying one rule."""
MAX_LOGGED: Final = 10
"""Alerts per rule and evaluation. All tenants share the log, and a whole fleet can change at once."""
HEAD_START_S: Final = 1.0
"""How long a process waits for a tenant's evaluation before it also starts the next tenant's."""
ACCOUNT: Final = "service:alerts"

_log = structlog.get_logger("postseal.alerts")


class Alert(Result):
    """An incident that has fired. Each evaluation updates `detail`, without firing again."""

    incident: str
    kind: AlertKind
    project: str | None
    subject: str
    detail: str
    fired_at_ms: int


class AlertEntry(Alert):
    """An entry of the alert feed. An incident has one entry for each state. Only the firing entry gives advice."""

    position: int
    state: Literal["firing", "resolved"]
    resolved_at_ms: int | None


class _Change(Struct):
    project: str
    subject: str
    detail: str
    is_firing: bool


class _Turn(Struct):
    """The outcome of one step of a tenant's evaluation."""

    has_succeeded: bool = False
    worked_s: float = 0.0

    async def rest(self) -> None:
        """Sleep if the turn was long."""
        if self.worked_s >= SHORT_TURN_S:
            await asyncio.sleep(self.worked_s * REST_FACTOR)


class _Webhook(Struct):
    project: str
    destination: str
    pushed: int
    exists: bool
    has_disk_alert: bool
    server: str


CREATE_FEEDS: LiteralString = """
INSERT INTO alert_feeds (tenant)
(SELECT tenant FROM tenants EXCEPT SELECT tenant FROM alert_feeds EXCEPT SELECT tenant FROM fences) ORDER BY tenant
ON CONFLICT DO NOTHING
"""
# One tenant's evaluations cannot show an outage: their gap grows with the number of tenants.
RECORD_OUTAGE: LiteralString = """
UPDATE alert_feeds SET resumed_at = now()
WHERE tenant IN (
    SELECT tenant FROM alert_feeds
    WHERE NOT EXISTS (SELECT FROM alert_feeds WHERE evaluated_at > now() - {after})
      AND isfinite(evaluated_at) AND tenant NOT IN (SELECT tenant FROM fences)
    FOR NO KEY UPDATE SKIP LOCKED
)
""".replace("{after}", OUTAGE_AFTER)
# RECORD_OUTAGE skips a tenant whose evaluation is running. The next round copies the time from the other tenants.
# An older time is ignored, because a tenant may have brought it from another cell.
COPY_OUTAGE: LiteralString = """
WITH latest AS (
    SELECT max(resumed_at) FROM alert_feeds WHERE resumed_at BETWEEN now() - {copied_for} AND now()
)
UPDATE alert_feeds SET resumed_at = (TABLE latest)
WHERE tenant IN (
    SELECT tenant FROM alert_feeds WHERE resumed_at < (TABLE latest) AND tenant NOT IN (SELECT tenant FROM fences)
    FOR NO KEY UPDATE SKIP LOCKED
)
""".replace("{copied_for}", OUTAGE_COPIED_FOR)
# A claim only spreads tenants over processes, and is not a lock. The second comparison handles a clock set back.
CLAIM_TENANT: LiteralString = """
UPDATE alert_feeds SET evaluated_at = now()
WHERE tenant = (
    SELECT tenant FROM alert_feeds
    WHERE tenant > %(after)s AND (evaluated_at <= now() - make_interval(secs => %(every_s)s)
                                  OR evaluated_at > clock_timestamp())
      AND tenant NOT IN (SELECT tenant FROM fences)
    ORDER BY tenant LIMIT 1 FOR NO KEY UPDATE SKIP LOCKED
)
RETURNING tenant
"""
RELEASE_TENANT: LiteralString = """
UPDATE alert_feeds SET evaluated_at = now() - make_interval(secs => %(every_s)s)
WHERE tenant = (SELECT tenant FROM alert_feeds WHERE tenant = %(tenant)s FOR NO KEY UPDATE SKIP LOCKED)
"""
RECORD_FAILURES: LiteralString = """
UPDATE alert_feeds SET failed_kinds = %(kinds)s::text[] WHERE tenant = %(tenant)s AND failed_kinds <> %(kinds)s::text[]
"""
LOCK_FEED: LiteralString = "SELECT FROM alert_feeds WHERE tenant = %(tenant)s FOR NO KEY UPDATE"
# Only changes are locked and written, so a lasting problem costs no writes.
# The limit does not apply to problems that vanish before they fire, because ANNOUNCE would fire the remaining ones.
OBSERVE: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT project COLLATE "C", subject COLLATE "C", min(detail) AS detail
    FROM ({query}) AS f (project, subject, detail) GROUP BY 1, 2
), known AS MATERIALIZED (
    SELECT ctid AS row_id, project, subject, fired_at, CASE WHEN is_present THEN detail END AS detail
    FROM incidents WHERE tenant = %(tenant)s AND kind = %(kind)s
), changed AS MATERIALIZED (
    SELECT row_id, project, subject, fired_at, coalesce(f.detail, k.detail) AS detail, f.detail IS NOT NULL AS is_found
    FROM found f FULL JOIN known k USING (project, subject) WHERE f.detail IS DISTINCT FROM k.detail
), vanished AS (
    DELETE FROM incidents WHERE ctid = ANY (ARRAY(
        SELECT ctid FROM incidents
        WHERE ctid = ANY (ARRAY(SELECT row_id FROM changed WHERE NOT is_found AND fired_at IS NULL))
        FOR UPDATE SKIP LOCKED
    ))
)
INSERT INTO incidents (tenant, kind, project, subject, detail, is_present)
SELECT %(tenant)s, %(kind)s, project, subject, detail, is_found FROM changed
WHERE CASE WHEN is_found OR fired_at IS NOT NULL
           THEN row_id IS NULL OR EXISTS (SELECT FROM incidents WHERE ctid = row_id FOR UPDATE SKIP LOCKED) END
LIMIT %(limit)s
ON CONFLICT (tenant, kind, project, subject) DO UPDATE
SET detail = excluded.detail, is_present = excluded.is_present,
    changed_at = CASE WHEN incidents.is_present = excluded.is_present THEN incidents.changed_at ELSE now() END
"""
OBSERVE_UNCLAIMED: LiteralString = OBSERVE.replace(
    "{query}", "SELECT project, destination, '' FROM ({unclaimed} ORDER BY d.stream LIMIT %(max_devices)s) AS u"
).replace("{unclaimed}", UNCLAIMED)
# A device on a timer may have missed its run during an outage. So `device_silent` also waits for the project's silence
# limit after an outage, but at most an hour. Each further outage restarts that wait, because a brief start gives the
# devices no time to return. The wait starts at most six hours after the incident, so that the alert always fires.
# An outage also hides a stalled command for a while. The device may need 16 minutes to return, and COMMAND_STALLED
# needs 16 more, so a device's `no_progress` is not resolved during that time.
ANNOUNCE: LiteralString = """
WITH due AS (
    SELECT ctid FROM incidents i
    WHERE tenant = %(tenant)s AND kind = %(kind)s AND is_present AND fired_at IS NULL
      AND (changed_at > clock_timestamp() OR now() - make_interval(secs => %(delay_s)s) >= greatest(
          changed_at,
          CASE WHEN kind = 'device_silent' THEN
              least(changed_at + interval '6 hours', (SELECT resumed_at FROM alert_feeds WHERE tenant = %(tenant)s))
              + least(interval '1 hour', (SELECT max_silence FROM projects j
                                          WHERE j.tenant = i.tenant AND j.project = i.project))
          END
      ))
    FOR UPDATE SKIP LOCKED
), absent AS (
    SELECT ctid FROM incidents
    WHERE tenant = %(tenant)s AND kind = %(kind)s AND NOT is_present
      AND (changed_at <= now() - make_interval(secs => %(resolve_after_s)s) OR changed_at > clock_timestamp())
      AND NOT (kind = 'no_progress' AND starts_with(subject, 'device/') AND EXISTS (
          SELECT FROM alert_feeds
          WHERE tenant = %(tenant)s AND resumed_at BETWEEN now() - interval '35 minutes' AND now()
      ))
    FOR UPDATE SKIP LOCKED
), fired AS (
    UPDATE incidents SET fired_at = now() WHERE ctid = ANY (ARRAY(TABLE due))
    RETURNING *, NULL::timestamptz AS resolved_at
), ended AS (
    DELETE FROM incidents WHERE ctid = ANY (ARRAY(TABLE absent)) RETURNING *, now() AS resolved_at
), appended AS (
    INSERT INTO alert_entries (tenant, position, incident, kind, project, subject, detail, fired_at, resolved_at)
    SELECT tenant, (SELECT head FROM alert_feeds WHERE tenant = %(tenant)s) + row_number() OVER (),
           incident, kind, project, subject, detail, fired_at, resolved_at
    FROM (TABLE fired UNION ALL TABLE ended) AS changed WHERE fired_at IS NOT NULL
    RETURNING *
), advanced AS (
    UPDATE alert_feeds SET head = (SELECT max(position) FROM appended)
    WHERE tenant = %(tenant)s AND EXISTS (TABLE appended)
)
SELECT project, subject, detail, resolved_at IS NULL AS is_firing FROM appended ORDER BY position
"""
# After the clock was set back, `last_seen_at` can be in the future. Reset it, so that the silence counts from now.
RESET_FUTURE_PRESENCE: LiteralString = """
UPDATE presence
SET last_seen_at = now(), last_event_at = CASE WHEN last_event_at > now() THEN now() ELSE last_event_at END,
    cloned_at = CASE WHEN cloned_at > now() THEN now() ELSE cloned_at END
WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM presence WHERE tenant = %(tenant)s AND last_seen_at > now() + interval '1 minute'
    LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED
))
"""
TRIM: LiteralString = """
DELETE FROM alert_entries
WHERE tenant = %(tenant)s AND position < (SELECT min(position) + %(limit)s FROM alert_entries WHERE tenant = %(tenant)s)
  AND coalesce(resolved_at, fired_at) < least(now(), to_timestamp(%(now_s)s)) - interval '90 days'
"""
# After the destination is deleted, a device can take its name, and must not get the alerts.
FIND_WEBHOOK: LiteralString = """
SELECT project, destination, pushed, EXISTS (
    SELECT FROM destinations d
    WHERE (d.tenant, d.project, d.destination) = (f.tenant, f.project, f.destination) AND d.url IS NOT NULL
), (
    SELECT position FROM alert_entries e WHERE e.tenant = f.tenant AND position > f.pushed AND subject = 'database'
    ORDER BY position LIMIT 1
) IS NOT NULL AS has_disk_alert, extract(epoch FROM pg_postmaster_start_time())::text AS server
FROM alert_feeds f WHERE tenant = %(tenant)s AND destination IS NOT NULL
"""
# The cursor advances only on the server that ran FIND_WEBHOOK. A failover may have lost the entries' deliveries.
ADVANCE: LiteralString = """
UPDATE alert_feeds SET pushed = greatest(pushed, %(position)s)
WHERE tenant = %(tenant)s AND extract(epoch FROM pg_postmaster_start_time())::text = %(server)s
"""


class Evaluator:
    """Evaluates the rules and enqueues alerts for webhooks. `operator` is a local operator of all tenants."""

    def __init__(self, operator: Operator, outbox: Outbox, is_disk_low: Callable[[], bool]) -> None:
        self._operator, self._outbox, self._is_disk_low = copy(operator), outbox, is_disk_low
        self._outbox_ignoring_disk = replace(outbox, gate=WriteGate())
        self._operator.operation_name = f"{OPTIONAL} alerts"
        self._turns = asyncio.Semaphore(CONCURRENT_TURNS)
        self._evaluations: dict[str, asyncio.Task[None]] = {}  # by tenant

    @asynccontextmanager
    async def running(self) -> AsyncGenerator[None]:
        """Start rounds during the block, with a minute's pause between them. Slow evaluations outlast their round."""
        try:
            async with repeating(
                "alerts", self._start_evaluations, every_s=EVALUATE_EVERY_S, first_s=FIRST_ROUND_AFTER_S
            ):
                yield
        finally:
            cancelled = [task for task in self._evaluations.values() if task.cancel()]
            await asyncio.gather(*cancelled, return_exceptions=True)

    async def once(self) -> None:
        """Evaluate the tenants that no process has evaluated recently. Raises Unavailable."""
        await self._start_evaluations()
        await asyncio.gather(*self._evaluations.values())

    async def _start_evaluations(self) -> None:
        await self._operator.transact(Operator.execute, CREATE_FEEDS)
        await self._operator.transact(Operator.execute, COPY_OUTAGE)
        tenant = ""
        while True:
            async with self._turns:  # A process that is behind leaves the remaining tenants to other processes.
                tenant = await self._operator.transact(_claim_tenant, tenant)
            if not tenant:
                return
            if tenant not in self._evaluations:
                task = self._evaluations[tenant] = asyncio.create_task(self._run(tenant))
                await asyncio.wait([task], timeout=HEAD_START_S)

    async def _run(self, tenant: str) -> None:
        try:
            await metered(self._evaluate(tenant), lambda: tenant)
        finally:
            del self._evaluations[tenant]

    async def _evaluate(self, tenant: str) -> None:
        operator = self._operator.for_tenant(tenant)
        failed_kinds = set[str]()

        async with self._take_turn(tenant=tenant, kind=AlertKind.NO_PROGRESS) as turn:
            await operator.transact(_observe_unclaimed)
        if not turn.has_succeeded:  # The rule will use outdated observations.
            failed_kinds.add(AlertKind.NO_PROGRESS.value)
        await turn.rest()

        for rule in RULES:
            changes: list[_Change] = []
            async with self._take_turn(tenant=tenant, kind=rule.kind) as turn:
                changes = await operator.transact(self._apply, rule)
            if not turn.has_succeeded:
                failed_kinds.add(rule.kind.value)
            _log_changes(tenant, rule.kind, changes)
            await turn.rest()

        with logging_errors("alerts_not_evaluated", tenant=tenant):
            await self._push(operator)  # Enqueueing pauses while the tenant is busy, so it takes no turn.

        async with self._take_turn(tenant=tenant) as turn:
            await operator.transact(Operator.execute, RECORD_FAILURES, kinds=sorted(failed_kinds))
            await operator.transact(Operator.execute, TRIM, limit=MAX_CHANGES, now_s=clock.unix_time())
            await operator.transact(Operator.execute, RESET_FUTURE_PRESENCE, limit=MAX_CHANGES)
        await turn.rest()

    @asynccontextmanager
    async def _take_turn(self, **fields: str) -> AsyncGenerator[_Turn]:
        """Wait for a turn, and record its outcome. An error is logged with `fields`, and is not raised."""
        turn = _Turn()
        async with self._turns:
            started_s = time.monotonic()
            with logging_errors("alerts_not_evaluated", **fields):
                yield turn
                turn.has_succeeded = True
            turn.worked_s = time.monotonic() - started_s

    async def _apply(self, operator: Operator, rule: Rule) -> list[_Change]:
        await operator.execute(LOCK_FEED)
        scope, kind = await health.open_scope(operator), rule.kind.value
        observe = OBSERVE.replace("{query}", " UNION ALL ".join(rule.queries))
        disks = {"is_disk_low": self._is_disk_low(), "disk_low_bytes": DISK_LOW_BYTES}
        await operator.execute(observe, kind=kind, scope=scope, limit=MAX_CHANGES, **disks)
        values = {"tenant": operator.tenant, "kind": kind, "delay_s": rule.delay_s, "resolve_after_s": RESOLVE_AFTER_S}
        # `operator.fetch` would pause for a busy tenant while other tenants wait for this turn.
        cursor = await operator.connection.execute(ANNOUNCE, values)
        return [_Change(*row) for row in await cursor.fetchall()]

    async def _push(self, operator: Operator) -> None:
        """Enqueue new feed entries. If the destination does not take them, the next evaluation tries again."""
        for _ in range(MAX_CHANGES // MAX_ENQUEUED):
            if not (webhooks := await operator.transact(Operator.fetch, _Webhook, FIND_WEBHOOK)):
                return
            [webhook] = webhooks
            entries = (await read_alert_feed(operator, AlertFeedQuery(after=webhook.pushed, limit=MAX_ENQUEUED))).items
            if not entries:
                return
            if not webhook.exists:
                _log.warning("alerts_not_pushed", tenant=operator.tenant, code=EnqueueCode.DESTINATION_UNKNOWN.value)
                return
            outbox = self._outbox
            if webhook.has_disk_alert:  # A full disk must not stop its own alert. Later batches wait for space.
                outbox = self._outbox_ignoring_disk
                await outbox.gate.refresh(outbox.database)
            # An alert about the webhook would add to the failures that it reports.
            itself = (webhook.project, f"destination/{webhook.destination}")
            wanted = [each for each in entries if (each.project, each.subject) != itself]
            requests = [_request(webhook, each) for each in wanted]
            results = await outbox.enqueue(operator.tenant, webhook.project, requests, ACCOUNT) if wanted else []
            pushed = entries[-1].position
            for entry, result in zip(wanted, results, strict=True):
                if isinstance(result, NotEnqueued):
                    if result.tried:  # Otherwise only the time for signing has run out.
                        _log.warning("alerts_not_pushed", tenant=operator.tenant, code=result.code.value)
                    if result.reason is Reason.SIGNING_UNAVAILABLE:  # Another process may have the key's file.
                        await operator.transact(Operator.execute, RELEASE_TENANT, every_s=EVALUATE_EVERY_S)
                    # Skip an entry with a conflict, which is permanent and would block all later alerts.
                    if result.code is not EnqueueCode.IDEMPOTENCY_CONFLICT:
                        pushed = entry.position - 1
                        break
            await operator.transact(Operator.execute, ADVANCE, position=pushed, server=webhook.server)
            if pushed < entries[-1].position:
                return


async def _observe_unclaimed(operator: Operator) -> None:
    """Record which devices miss commands. This is slow in a large fleet, so no rule shares its transaction."""
    await operator.execute(LOCK_FEED)
    await operator.execute(f"SELECT {SET_PLANS}")
    await operator.execute(OBSERVE_UNCLAIMED, kind="unclaimed", max_devices=MAX_UNCLAIMED, limit=MAX_CHANGES)


async def _claim_tenant(operator: Operator, after: str) -> str | None:
    """Claim the next tenant that is due for an evaluation, if there is one."""
    await operator.execute(RECORD_OUTAGE)  # The claim would hide an outage that began during this round.
    claimed = await operator.fetch(str, CLAIM_TENANT, after=after, every_s=EVALUATE_EVERY_S)
    return claimed[0] if claimed else None


def _log_changes(tenant: str, kind: AlertKind, changes: list[_Change]) -> None:
    """Log the first fired and resolved alerts, and count the rest."""
    for change in changes[:MAX_LOGGED]:
        log = _log.bind(tenant=tenant, project=change.project, kind=kind, subject=change.subject)
        if change.is_firing:
            log.warning("alert_firing", detail=change.detail)
        else:
            log.info("alert_resolved")
    if rest := changes[MAX_LOGGED:]:
        firing = sum(change.is_firing for change in rest)
        _log.warning("alerts_not_logged", tenant=tenant, kind=kind, firing=firing, resolved=len(rest) - firing)


def _request(webhook: _Webhook, entry: AlertEntry) -> DeliveryRequest:
    data = {
        "kind": "alert",
        "incident": entry.incident,
        "state": entry.state,
        "alert": entry.kind,
        "subject": entry.subject,
        "text": f"{entry.state}: {entry.subject} {entry.detail}",
        "atMs": entry.resolved_at_ms or entry.fired_at_ms,
    } | ({"project": entry.project} if entry.project else {})
    key = f"{SERVICE_KEY_PREFIX}alert:{entry.incident}:{entry.state}"
    return DeliveryRequest(destination=webhook.destination, data=data, idempotency_key=key)


# Operations


class AlertFilter(Request):
    """Filters for alerts. Only operators of all projects see alerts that have no project."""

    project: ProjectFilter = None
    kind: Annotated[AlertKind | None, doc("Only this kind.")] = None
    limit: Limit = DEFAULT_LIMIT


class AlertQuery(AlertFilter):
    """A page of firing alerts."""

    after: Annotated[str, Meta(pattern=r"^[!-~]*\Z", max_length=300)] = ""


class AlertList(Result):
    """Alerts by kind, project and subject. `next` is the `after` of the next page, or null at the end."""

    items: list[Alert]
    next: str | None


MATCHES: LiteralString = """
    a.tenant = %(tenant)s AND (%(covers_tenant)s OR a.project = ANY (%(allowed_projects)s::text[]))
AND (%(project)s::text IS NULL OR a.project = %(project)s) AND (%(kind)s::text IS NULL OR a.kind = %(kind)s)
"""
LIST: LiteralString = """
SELECT incident, kind, nullif(project, '') AS project, subject, detail, fired_at FROM incidents a
WHERE {matches} AND fired_at IS NOT NULL
  AND (kind, project, subject)
      > (split_part(%(after)s, ':', 1), split_part(%(after)s, ':', 2), split_part(%(after)s, ':', 3))
ORDER BY a.kind, a.project, a.subject LIMIT %(limit)s
""".replace("{matches}", MATCHES)
COLUMNS: Final = ("kind", "project", "subject", "detail", "firedAtMs")


@operation("GET", "/v1/admin/alerts", checks_projects=True, command="alert list TENANT", columns=COLUMNS)
async def list_alerts(operator: Operator, request: AlertQuery) -> AlertList:
    """List the alerts that are firing."""
    await operator.execute(f"SELECT {SET_PLANS}")
    items = await operator.fetch(Alert, LIST, request, covers_tenant=await operator.covers_tenant())
    if len(items) < request.limit:
        return AlertList(items, None)
    return AlertList(items, f"{items[-1].kind}:{items[-1].project or ''}:{items[-1].subject}")


class AlertFeedQuery(AlertFilter):
    """A page of the alert feed."""

    after: Annotated[int, Meta(ge=0, le=MAX_INTEGER), doc("Only entries after this one.", metavar="POSITION")] = 0


class AlertFeed(Result):
    """Entries in commit order. `next` is null at the end. Poll with the last position as `after`."""

    items: list[AlertEntry]
    next: int | None


READ_FEED: LiteralString = """
SELECT position, CASE WHEN resolved_at IS NULL THEN 'firing' ELSE 'resolved' END AS state,
       incident, kind, nullif(project, '') AS project, subject, fired_at, resolved_at,
       CASE WHEN resolved_at IS NULL THEN detail ELSE split_part(detail, ': ', 1) END AS detail
FROM alert_entries a WHERE {matches} AND position > %(after)s ORDER BY position LIMIT %(limit)s
""".replace("{matches}", MATCHES)


@operation(
    "GET",
    "/v1/admin/alerts/feed",
    checks_projects=True,
    command="alert feed TENANT",
    paged=True,
    columns=("position", "state", *COLUMNS, "resolvedAtMs"),
)
async def read_alert_feed(operator: Operator, request: AlertFeedQuery) -> AlertFeed:
    """List the starts and ends of incidents, oldest first."""
    await operator.execute(f"SELECT {SET_PLANS}")
    items = await operator.fetch(AlertEntry, READ_FEED, request, covers_tenant=await operator.covers_tenant())
    return AlertFeed(items, items[-1].position if len(items) == request.limit else None)


class AlertStatus(Result):
    """When the last evaluation began, the webhook's destination, and the number of entries not yet enqueued for it.

    `problem` reports a webhook that gets no alerts, an overdue evaluation, or rules that failed in the last one.
    """

    evaluated_at_ms: int | None = None
    project: str | None = None
    destination: str | None = None
    waiting: int | None = None
    problem: str | None = None


# A tenant has no feed until its first evaluation or its first webhook.
SHOW_STATUS: LiteralString = """
SELECT nullif(f.evaluated_at, '-infinity') AS evaluated_at, f.project, f.destination,
       CASE WHEN f.destination IS NOT NULL THEN f.head - f.pushed END AS waiting, CASE
    WHEN f.destination IS NOT NULL AND d.url IS NULL
    THEN 'the destination was deleted: choose another with `postseal alert webhook`'
    WHEN f.destination IS NOT NULL
         AND NOT EXISTS (SELECT FROM signing_keys WHERE tenant = f.tenant AND state = 'active')
    THEN 'alerts wait, because the tenant has no active signing key: ' || {key_advice}
    WHEN d.disabled_at IS NOT NULL OR {unhealthy}
    THEN 'the destination is disabled or failing: see `postseal destination list`'
    WHEN f.destination IS NOT NULL AND f.head > f.pushed AND EXISTS (
        SELECT FROM incidents
        WHERE tenant = %(tenant)s AND kind = 'disk_low' AND project = '' AND subject = 'database' AND is_present
    ) THEN 'alerts wait, and the database''s disk is almost full: free some space or inodes'
    WHEN f.destination IS NOT NULL AND (
        SELECT coalesce(resolved_at, fired_at) < now() - interval '5 minutes' FROM alert_entries
        WHERE tenant = f.tenant AND position > f.pushed ORDER BY position LIMIT 1
    ) THEN 'alerts have waited for over 5 minutes. A large incident leaves a backlog, because each evaluation sends at '
           'most ' || %(max_changes)s || ' alerts. If `waiting` does not fall, check that `serve` runs, that it has '
           'the file of the tenant''s signing key, and that the destination is not full. See `alerts_not_pushed` in '
           'the log of `serve`'
    WHEN coalesce(nullif(f.evaluated_at, '-infinity'), t.created_at)
         NOT BETWEEN now() - interval '10 minutes' AND now() + interval '10 minutes'
    THEN 'alerts have not been evaluated for over 10 minutes: check that `serve` runs and does not keep restarting'
    WHEN cardinality(f.failed_kinds) > 0
    THEN 'the last evaluation failed for ' || array_to_string(f.failed_kinds, ', ')
         || ', so those alerts are out of date: see `alerts_not_evaluated` in the log of `serve`'
    WHEN (
        SELECT due_at < now() - interval '5 minutes' FROM queue
        WHERE tenant = d.tenant AND stream = d.stream ORDER BY sequence LIMIT 1
    ) THEN 'a delivery to the destination is over 5 minutes late: check that a worker runs, and see '
           '`postseal destination list` for a pause'
END AS problem
FROM tenants t
LEFT JOIN alert_feeds f ON f.tenant = t.tenant
LEFT JOIN destinations d ON (d.tenant, d.project, d.destination) = (f.tenant, f.project, f.destination)
LEFT JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
WHERE t.tenant = %(tenant)s
""".replace("{unhealthy}", UNHEALTHY).replace("{key_advice}", KEY_ADVICE)


@operation("GET", "/v1/admin/alerts/status", command="alert status TENANT")
async def show_alert_status(operator: Operator, _: Request) -> AlertStatus:
    """Show the last evaluation and the webhook."""
    return next(iter(await operator.fetch(AlertStatus, SHOW_STATUS, max_changes=MAX_CHANGES)), AlertStatus())


class AlertWebhook(Request):
    """The push destination that receives the alerts of all projects."""

    project: ProjectId
    destination: Annotated[Id, doc("A push destination.")]


# A new webhook starts at the head. A replacement also gets the entries that were not enqueued for its predecessor.
SET_WEBHOOK: LiteralString = """
INSERT INTO alert_feeds AS f (tenant, project, destination)
SELECT tenant, project, destination FROM destinations
WHERE tenant = %(tenant)s AND project = %(project)s AND destination = %(destination)s AND url IS NOT NULL
ON CONFLICT (tenant) DO UPDATE
SET project = excluded.project, destination = excluded.destination,
    pushed = CASE WHEN f.destination IS NULL THEN f.head ELSE f.pushed END
"""
FIND_PARTIAL_CREDENTIAL: LiteralString = """
SELECT FROM credentials
WHERE tenant = %(tenant)s AND role IN ('sender', 'operator') AND revoked_at IS NULL AND clock_timestamp() < expires_at
  AND %(project)s = ANY (projects)
  AND cardinality(projects) < (SELECT count(*) FROM projects WHERE tenant = %(tenant)s)
LIMIT 1
"""
FIND_FIRING: LiteralString = "SELECT FROM incidents WHERE tenant = %(tenant)s AND fired_at IS NOT NULL LIMIT 1"


@operation(
    "POST",
    "/v1/admin/alerts/webhook",
    errors=[Reason.CONFLICT],
    affects_tenant=True,
    command="alert webhook TENANT PROJECT DESTINATION",
    show="new alerts of tenant {tenant} go to destination {destination}",
)
async def set_alert_webhook(operator: Operator, request: AlertWebhook) -> None:
    """Push the tenant's future alerts to a destination."""
    if not await operator.execute(SET_WEBHOOK, request):
        problem = f"project {request.project!r} has no push destination {request.destination!r}"
        raise AdminError(Reason.NOT_FOUND, f"{problem}: see `postseal destination create`")
    if not await operator.execute(signing_keys.FIND_ACTIVE):
        raise AdminError(Reason.CONFLICT, "the tenant has no key to sign alerts: run `postseal key create`")
    if await operator.execute(FIND_FIRING):
        operator.warnings.add("alerts that are already firing are not sent again: see `postseal alert list`")
    if await operator.execute(FIND_PARTIAL_CREDENTIAL, request):
        problem = f"the senders and operators of project {request.project!r} can now stop the alerts of all projects"
        operator.warnings.add(f"{problem}: to prevent that, put the destination in a project of its own")
    await operator.audit("alert.webhook", request.project, destination=request.destination)


@operation(
    "POST",
    "/v1/admin/alerts/webhook/remove",
    command="alert webhook TENANT --remove",
    show="alerts of tenant {tenant} are not pushed",
)
async def remove_alert_webhook(operator: Operator, _: Request) -> None:
    """Stop pushing alerts."""
    await operator.execute("UPDATE alert_feeds SET project = NULL, destination = NULL WHERE tenant = %(tenant)s")
    await operator.audit("alert.webhook", destination=None)
