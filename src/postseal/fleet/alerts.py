"""Alerts: their rules, the tenant's alert feed, and its webhook (docs/fleet.md).

A rule is a query for the subjects that have a problem now. An incident fires once its problem has lasted for the rule's
delay, and is resolved once the problem has been absent for RESOLVE_AFTER_S. Both steps append to the feed in the same
transaction, under a lock on the feed's row. So any number of processes announce each step exactly once.

A stored time in the future means that the database's clock was set back. Such a time does not count as recent.

The webhook is an ordinary push destination. Feed entries are enqueued with idempotency keys before the cursor moves.
"""

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import asynccontextmanager
from copy import copy
from dataclasses import replace
from enum import StrEnum
from typing import Annotated, Any, Final, Literal, LiteralString

import structlog
from msgspec import Meta, Struct

from postseal.database import clock
from postseal.database.access import WriteGate
from postseal.database.pool import OPTIONAL
from postseal.database.transaction import SET_PLANS
from postseal.delivery.destinations import FAILING
from postseal.delivery.enqueue import MAX_ENQUEUED, DeliveryRequest, NotEnqueued, Outbox
from postseal.delivery.queue import NEXT_ATTEMPT
from postseal.errors import AdminError, Reason
from postseal.fleet import health
from postseal.fleet.rejected_events import EXPIRED_UNCLAIMED_AT
from postseal.limits import metered, pause_if_busy
from postseal.logs import logging_errors
from postseal.registry import signing_keys
from postseal.registry.operation import (
    DEFAULT_LIMIT,
    Id,
    Limit,
    Operator,
    ProjectFilter,
    ProjectId,
    Request,
    Result,
    doc,
    operation,
)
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
LOG_LINES_PER_STEP: Final = 50
HEAD_START_S: Final = 1.0
"""How long a process waits for a tenant's evaluation before it also starts the next tenant's."""
ACCOUNT: Final = "service:alerts"

_log = structlog.get_logger("postseal.alerts")


class AlertKind(StrEnum):
    """The problem that an alert reports."""

    DEVICE_SILENT = "device_silent"
    DEVICE_CLONED = "device_cloned"
    DEVICE_BLOCKED = "device_blocked"
    DEVICE_FAILING = "device_failing"
    EVENTS_LOST = "events_lost"
    DESTINATION_FAILING = "destination_failing"
    DEAD_LETTERS = "dead_letters"
    INTENTS_REFUSED = "intents_refused"
    CREDENTIAL_EXPIRING = "credential_expiring"
    KEY_EXPIRING = "key_expiring"
    DISK_LOW = "disk_low"
    NO_PROGRESS = "no_progress"


# These queries return a device and a project, like the queries in `health.py`.

# A retiring key is a problem only if the device has no active key, or still signs with the retiring key.
DEVICE_KEY_ENDS: LiteralString = """
SELECT device, NULL FROM keys k
WHERE tenant = %(tenant)s AND accept_until BETWEEN now() AND now() + interval '3 days'
  AND (
      SELECT NOT bool_or(o.state = 'active')
             OR max(u.last_at) FILTER (WHERE o.keyid = k.keyid)
                > greatest(k.changed_at, max(u.last_at) FILTER (WHERE o.state = 'active'))
      FROM keys o, LATERAL (SELECT max(last_at) FROM key_uses WHERE tenant = o.tenant AND keyid = o.keyid) u (last_at)
      WHERE o.tenant = k.tenant AND o.device = k.device
  )
"""
DEVICE_DISK_LOW: LiteralString = f"{health.SEEN} AND disk_free_bytes < %(disk_low_bytes)s"
HOLDS_REJECTED: LiteralString = f"{health.SEEN} AND rejected > 0"
LOST_EVENTS: LiteralString = f"{health.SEEN} AND lost_events > 0"
OUTBOX_STALLED: LiteralString = f"""{health.SEEN}
AND waiting > 0 AND greatest(oldest_waiting_at, last_event_at) < reported_at - interval '15 minutes'
"""
COMMAND_FAILS: LiteralString = """
SELECT destination, project FROM destinations d
WHERE tenant = %(tenant)s AND mode = 'pull' AND highest > 0 AND disabled_at IS NULL
  AND (SELECT attempt > 1 FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream ORDER BY sequence LIMIT 1)
"""
# Commands expire and devices go offline, so a command's age does not show a stall. Finding a stall takes two steps:
# 1. UNCLAIMED finds the devices that miss commands now. Each gets an incident of the internal kind `unclaimed`. That
#    incident never fires: its `changed_at` only records since when the device has been found.
# 2. COMMAND_STALLED selects a device that still misses a command 16 minutes after that time and after its last result.
# The 16 minutes cover a device that runs every 15 minutes.
#
# `missed_at` is the latest time by which the device had both made a request and missed a command. A device is not
# found while its first command is in flight or in a backoff. Each `LIMIT 1` makes the planner probe once per device.
_UNCLAIMED: LiteralString = """
SELECT d.destination, d.project, d.stream, seen.missed_at FROM destinations d
CROSS JOIN LATERAL (
    SELECT (SELECT {next_attempt} FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream
            ORDER BY sequence LIMIT 1) AS due_at,
           {expired_at} AS expired_at
    LIMIT 1
) AS command
CROSS JOIN LATERAL (
    SELECT CASE WHEN command.due_at < p.last_seen_at - interval '1 minute' THEN p.last_seen_at
                WHEN command.expired_at IS NOT NULL THEN least(p.last_seen_at, command.expired_at) END AS missed_at
    FROM presence p
    WHERE p.tenant = d.tenant AND p.device = d.destination AND p.project = d.project
      AND p.last_seen_at > now() - interval '16 minutes' AND {is_member}
      AND coalesce(command.due_at, command.expired_at) <= now()
    LIMIT 1
) AS seen
WHERE d.tenant = %(tenant)s AND d.mode = 'pull' AND d.highest > 0 AND d.disabled_at IS NULL
  AND seen.missed_at IS NOT NULL
"""
UNCLAIMED: LiteralString = _UNCLAIMED.format(
    next_attempt=NEXT_ATTEMPT, expired_at=EXPIRED_UNCLAIMED_AT, is_member=health.IS_MEMBER
)
COMMAND_STALLED: LiteralString = """
SELECT u.destination, u.project FROM incidents i
CROSS JOIN LATERAL (
    {unclaimed} AND d.project = i.project AND d.destination BETWEEN i.subject AND i.subject
    ORDER BY d.destination LIMIT 1
) AS u
WHERE i.tenant = %(tenant)s AND i.kind = 'unclaimed'
  AND i.changed_at NOT BETWEEN now() - interval '16 minutes' AND clock_timestamp()
  AND (SELECT greatest(i.changed_at, last_success_at, last_failure_at)
              NOT BETWEEN u.missed_at - interval '16 minutes' AND clock_timestamp()
       FROM destination_health h WHERE h.tenant = i.tenant AND h.stream = u.stream)
""".replace("{unclaimed}", UNCLAIMED)
# The whole fleet can fall silent at once, so streams are looked up only if the query does not name the project.
ABOUT_DEVICES: LiteralString = """
SELECT coalesce(found.project, s.project), 'device/' || found.device, '{detail}'
FROM ({query}) AS found (device, project)
CROSS JOIN LATERAL (SELECT retired_at FROM devices WHERE tenant = %(tenant)s AND device = found.device LIMIT 1) AS d
LEFT JOIN LATERAL (SELECT project FROM ({own_streams}) AS own WHERE found.project IS NULL) AS s ON true
WHERE d.retired_at IS NULL AND coalesce(found.project, s.project) IS NOT NULL
""".replace("{own_streams}", health.OWN_STREAMS)


def _about_devices(detail: LiteralString, *queries: LiteralString) -> LiteralString:
    return ABOUT_DEVICES.format(detail=detail, query=" UNION ALL ".join(queries))


# These queries return a project, a subject and a detail. An empty project stands for the whole tenant.

PUSH_DESTINATIONS: LiteralString = """
FROM destinations d
CROSS JOIN LATERAL (SELECT * FROM destination_health WHERE tenant = d.tenant AND stream = d.stream LIMIT 1) AS h
WHERE d.tenant = %(tenant)s AND d.mode = 'push'
"""
DESTINATION_FAILS: LiteralString = f"""
SELECT d.project, 'destination/' || d.destination,
       concat('fails with ', h.last_code, ': check the receiver with `postseal destination test`')
{PUSH_DESTINATIONS}
  AND (d.disabled_reason = 'gone' OR (d.disabled_at IS NULL AND {FAILING}))
"""
WEBHOOK_FAILS: LiteralString = """
SELECT project, 'subscription/' || subscription,
       concat('has a webhook that fails with ', last_code, ': fix the receiver, then run `postseal webhook send-now`')
FROM webhooks JOIN subscription_cursors c USING (tenant, project, subscription) JOIN feeds f USING (tenant, project)
WHERE tenant = %(tenant)s AND failing_since IS NOT NULL AND c.position < f.head
"""
PUSH_STALLED: LiteralString = """
SELECT d.project, 'destination/' || d.destination,
       'has overdue deliveries that no worker sends: start `postseal worker`, or read its log'
{destinations}
  AND d.disabled_at IS NULL AND h.failing_since IS NULL
  AND h.last_success_at BETWEEN now() - interval '15 minutes' AND clock_timestamp() IS NOT TRUE
  AND h.paused_until >= now() - interval '15 minutes' IS NOT TRUE
  AND EXISTS (
      SELECT FROM queue q
      WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.mode = 'push' AND q.stage IN ('fresh', 'retry', 'leased')
        AND q.due_at < now() - interval '15 minutes'
  )
""".replace("{destinations}", PUSH_DESTINATIONS)
# Without a worker the intents pile up, so only the oldest are read.
INTENTS_STALLED: LiteralString = """
SELECT project, 'intents', 'are overdue for signing: start `postseal worker`, or read its log' FROM (
    (SELECT project, due_at FROM intents WHERE tenant = %(tenant)s AND code IS NULL ORDER BY number LIMIT %(limit)s)
    UNION ALL
    (SELECT project, due_at FROM intents WHERE tenant = %(tenant)s AND code IS NOT NULL
     ORDER BY due_at LIMIT %(limit)s)
) AS oldest
WHERE due_at < now() - interval '15 minutes'
"""
# Each code has its own subject, so that an abandoned intent cannot hide a later problem. `expired` and
# `destination_full` are left out, because expired and waiting deliveries raise no alert either.
INTENTS_REFUSED: LiteralString = """
SELECT scope.project, 'intents/' || c.code,
       concat('are refused: see `postseal intent list --code ', c.code, '`, then ', c.remedy)
FROM unnest(%(scope)s::text[]) AS scope (project), (VALUES
    ('destination_unknown', 'create the destination. If it cannot exist, cancel only the intents for that destination'),
    ('idempotency_conflict', 'send them with new keys and ids, and cancel the refused ones'),
    ('payload_invalid', 'register the kind if it is missing, or else cancel them'),
    ('signing_key_missing', 'give the workers the file of the signing key, or run `postseal key create`'),
    ('signing_failed', 'read `not_signed` in the log of the worker')
) AS c (code, remedy), LATERAL (
    SELECT FROM intents
    WHERE tenant = %(tenant)s AND project = scope.project AND code BETWEEN c.code AND c.code AND tries > 0
    ORDER BY code LIMIT 1
) AS i
"""
BROADCASTS_STALLED: LiteralString = """
SELECT project, 'broadcasts', 'are overdue for signing: start `postseal worker`, or read its log' FROM broadcasts
WHERE tenant = %(tenant)s AND created_at < now() - interval '15 minutes' AND number = ANY (ARRAY(
    WITH RECURSIVE waiting (number) AS (
        SELECT 0::bigint
        UNION ALL
        SELECT (SELECT min(number) FROM broadcast_queue WHERE tenant = %(tenant)s AND number > w.number AND number > 0)
        FROM waiting w WHERE w.number IS NOT NULL
    )
    TABLE waiting
)) AND EXISTS (SELECT FROM broadcast_queue WHERE tenant = %(tenant)s)
"""
SUBSCRIPTION_STALLED: LiteralString = """
SELECT project, 'subscription/' || subscription, coalesce((
    SELECT 'has events that are not delivered to its webhook: start `postseal worker`, '
           'or see `postseal webhook list`'
    FROM webhooks w
    WHERE (w.tenant, w.project, w.subscription) = (c.tenant, c.project, c.subscription)
), 'has events that no reader acknowledges: start a reader, or run `postseal subscription delete`')
FROM subscription_cursors c
WHERE tenant = %(tenant)s AND acknowledged_at BETWEEN now() - interval '15 minutes' AND clock_timestamp() IS NOT TRUE
  AND (SELECT appended_at FROM feed_ranges r
       WHERE r.tenant = c.tenant AND r.project = c.project AND r.last_position > c.position
       ORDER BY r.last_position LIMIT 1) NOT BETWEEN now() - interval '15 minutes' AND clock_timestamp()
"""
HAS_DEAD_LETTERS: LiteralString = """
SELECT d.project, 'destination/' || d.destination, 'has dead letters with the code ' || s.code
       || CASE s.code
          WHEN 'rejected'
          THEN ': a rejection is final, so run `postseal dead-letter dismiss TENANT PROJECT --all --code rejected`'
          ELSE ': see `postseal dead-letter list`, fix the cause, then run `postseal dead-letter redrive`' END
FROM destinations d
CROSS JOIN LATERAL (
    SELECT code FROM settlements WHERE tenant = d.tenant AND stream = d.stream AND state = 'dead'
    ORDER BY settled_at DESC LIMIT 1
) AS s
WHERE d.tenant = %(tenant)s AND d.highest > 0
"""
CREDENTIAL_ENDS: LiteralString = """
SELECT CASE WHEN cardinality(projects) = 1 THEN projects[1] ELSE '' END, 'credential/' || credential_id,
       concat('of ', role, ' ', account, ' expires at ', to_char(expires_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MIZ'),
              ': replace it with `postseal credential create`, then run `postseal credential revoke`')
FROM credentials c WHERE tenant = %(tenant)s AND device IS NULL AND expires_at > now() - interval '7 days' AND {soon}
""".replace("{soon}", health.EXPIRES_SOON)
SIGNING_KEY_ENDS: LiteralString = """
SELECT '', 'key/' || keyid, 'is about to expire, and the tenant has no active signing key: run `postseal key rotate`'
FROM signing_keys
WHERE tenant = %(tenant)s AND accept_until < now() + interval '3 days'
  AND NOT EXISTS (SELECT FROM signing_keys WHERE tenant = %(tenant)s AND state = 'active')
"""
DATABASE_DISK_LOW: LiteralString = """
SELECT '', 'database', 'is running out of disk space: enlarge the disk or free some space, but delete no file of the '
                       'database. Below `min_free_disk_mb`, new events and deliveries are refused'
WHERE %(is_disk_low)s
"""


class Rule(Struct, frozen=True):
    """The queries of one kind of alert, and how long a problem must last before the alert fires."""

    kind: AlertKind
    queries: list[LiteralString]
    delay_s: int = 0


ASK_DEVICE: Final = "run `postseal device status` on it, and follow the advice"
# A detail states the problem, then a colon and the next step. An alert's `text` has at most 500 characters.
RULES: Final = (
    Rule(
        AlertKind.DEVICE_SILENT,
        [
            _about_devices(
                "is silent: check its power, network, process and disk space, and that its gateway allows "
                "POST /v1/device/report. Run `postseal device status` on it",
                health.SILENT,
            )
        ],
        delay_s=180,  # Devices can return after a short outage of the service. ANNOUNCE adds time after a longer one.
    ),
    Rule(
        AlertKind.DEVICE_CLONED,
        [_about_devices(f"was cloned, or restored from a backup: {ASK_DEVICE}", health.CLONED)],
    ),
    Rule(
        AlertKind.DEVICE_BLOCKED,
        [  # If several queries find a device, OBSERVE takes the first detail in alphabetical order.
            _about_devices("has no valid key: get a code from `postseal device invite --add-key`", health.WITHOUT_KEY),
            _about_devices("is blocked: `postseal device show` gives the reason", health.REPORTS_BLOCKED),
            # `health.UNRECOVERABLE` would take too long if the credentials of a whole fleet have expired.
            _about_devices(
                "lacks a valid credential: `postseal device show` says if it recovers", health.WITHOUT_CREDENTIAL
            ),
        ],
        delay_s=180,
    ),
    Rule(
        AlertKind.DEVICE_FAILING,
        [
            _about_devices("fails a command: find it with `postseal command list`, and read the log", COMMAND_FAILS),
            _about_devices("holds rejected events: `postseal rejected-event list` gives the reasons", HOLDS_REJECTED),
        ],
        delay_s=900,
    ),
    Rule(
        AlertKind.EVENTS_LOST,
        [
            _about_devices(
                "may have lost events in a repair of its outbox: see `postseal device show`. "
                "To resolve the alert, delete the `damaged-*` folders on the device",
                LOST_EVENTS,
            )
        ],
    ),
    Rule(AlertKind.DESTINATION_FAILING, [DESTINATION_FAILS, WEBHOOK_FAILS], delay_s=300),
    Rule(AlertKind.DEAD_LETTERS, [HAS_DEAD_LETTERS]),
    Rule(AlertKind.INTENTS_REFUSED, [INTENTS_REFUSED], delay_s=300),
    Rule(
        AlertKind.CREDENTIAL_EXPIRING,
        [
            _about_devices("must renew its credential: run `postseal device sync` on it", health.EXPIRING),
            CREDENTIAL_ENDS,
        ],
    ),
    Rule(
        AlertKind.KEY_EXPIRING,
        [
            _about_devices("uses a key that ends soon: run `postseal device rotate-key` on it", DEVICE_KEY_ENDS),
            SIGNING_KEY_ENDS,
        ],
    ),
    Rule(
        AlertKind.DISK_LOW,
        [
            _about_devices(
                "has less than 100 MiB to spare: free some space, and check `postseal device status` on it",
                DEVICE_DISK_LOW,
            ),
            DATABASE_DISK_LOW,
        ],
    ),
    Rule(
        AlertKind.NO_PROGRESS,
        [
            _about_devices(f"has events that do not arrive: {ASK_DEVICE}", OUTBOX_STALLED),
            _about_devices(
                "is online, but does not handle its commands: check that `postseal device receive` or its own "
                "handler runs, and that its gateway allows /v1/deliveries/",
                COMMAND_STALLED,
            ),
            PUSH_STALLED,
            INTENTS_STALLED,
            BROADCASTS_STALLED,
            SUBSCRIPTION_STALLED,
        ],
        delay_s=180,
    ),
)


class Alert(Result):
    """An incident that has fired. Each evaluation updates `detail`, without firing again."""

    incident: str
    kind: AlertKind
    project: str | None
    subject: str
    detail: str
    fired_at_ms: int


class AlertEntry(Alert):
    """An entry of the alert feed. An incident has one entry for each state."""

    position: int
    state: Literal["firing", "resolved"]
    resolved_at_ms: int | None


class _Webhook(Struct):
    project: str
    destination: str
    pushed: int
    exists: bool
    has_disk_alert: bool


CREATE_FEEDS: LiteralString = """
INSERT INTO alert_feeds (tenant)
(SELECT tenant FROM tenants EXCEPT SELECT tenant FROM alert_feeds EXCEPT SELECT tenant FROM fences) ORDER BY tenant
ON CONFLICT DO NOTHING
"""
# Rounds are a minute apart, so two minutes without any evaluation count as an outage of the service. The gap between
# one tenant's evaluations would not show that, because it grows with the number of tenants.
RECORD_OUTAGE: LiteralString = """
UPDATE alert_feeds SET resumed_at = now()
WHERE tenant IN (
    SELECT tenant FROM alert_feeds
    WHERE NOT EXISTS (SELECT FROM alert_feeds WHERE evaluated_at > now() - interval '2 minutes')
      AND isfinite(evaluated_at) AND tenant NOT IN (SELECT tenant FROM fences)
    FOR NO KEY UPDATE SKIP LOCKED
)
"""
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
UPDATE alert_feeds SET evaluated_at = now() - make_interval(secs => %(every_s)s) WHERE tenant = %(tenant)s
"""
RECORD_FAILURES: LiteralString = """
UPDATE alert_feeds SET failed_kinds = %(kinds)s::text[] WHERE tenant = %(tenant)s AND failed_kinds <> %(kinds)s::text[]
"""
LOCK_FEED: LiteralString = "SELECT FROM alert_feeds WHERE tenant = %(tenant)s FOR NO KEY UPDATE"
# Only changes are written, so a lasting problem costs no writes.
OBSERVE: LiteralString = """
WITH found AS MATERIALIZED (
    SELECT project COLLATE "C", subject COLLATE "C", min(detail) AS detail
    FROM ({query}) AS f (project, subject, detail) GROUP BY 1, 2
), known AS MATERIALIZED (
    SELECT project, subject, detail FROM incidents WHERE tenant = %(tenant)s AND kind = %(kind)s AND is_present
)
INSERT INTO incidents (tenant, kind, project, subject, detail, is_present)
SELECT %(tenant)s, %(kind)s, project, subject, coalesce(f.detail, k.detail), f.detail IS NOT NULL
FROM found f FULL JOIN known k USING (project, subject)
WHERE f.detail IS DISTINCT FROM k.detail
LIMIT %(limit)s
ON CONFLICT (tenant, kind, project, subject) DO UPDATE
SET detail = excluded.detail, is_present = excluded.is_present,
    changed_at = CASE WHEN incidents.is_present = excluded.is_present THEN incidents.changed_at ELSE now() END
"""
OBSERVE_UNCLAIMED: LiteralString = OBSERVE.replace(
    "{query}", "SELECT project, destination, '' FROM ({unclaimed} ORDER BY d.stream LIMIT %(max_devices)s) AS u"
).replace("{unclaimed}", UNCLAIMED)
DELETE_ABSENT: LiteralString = "DELETE FROM incidents WHERE tenant = %(tenant)s AND kind = %(kind)s AND NOT is_present"
# A device on a timer may have missed its run during an outage. So `device_silent` also waits for the project's silence
# limit after an outage, but at most an hour. That wait starts no later than the incident, so outages cannot add up.
ANNOUNCE: LiteralString = """
WITH fired AS (
    UPDATE incidents i SET fired_at = now()
    WHERE tenant = %(tenant)s AND kind = %(kind)s AND is_present AND fired_at IS NULL
      AND (changed_at > clock_timestamp() OR now() - make_interval(secs => %(delay_s)s) >= greatest(
          changed_at,
          CASE WHEN kind = 'device_silent' THEN
              least(changed_at, (SELECT resumed_at FROM alert_feeds WHERE tenant = %(tenant)s))
              + least(interval '1 hour', (SELECT max_silence FROM projects j
                                          WHERE j.tenant = i.tenant AND j.project = i.project))
          END
      ))
    RETURNING *, NULL::timestamptz AS resolved_at
), ended AS (
    DELETE FROM incidents
    WHERE tenant = %(tenant)s AND kind = %(kind)s AND NOT is_present
      AND (fired_at IS NULL OR changed_at <= now() - make_interval(secs => %(resolve_after_s)s)
           OR changed_at > clock_timestamp())
    RETURNING *, now() AS resolved_at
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
) IS NOT NULL AS has_disk_alert
FROM alert_feeds f WHERE tenant = %(tenant)s AND destination IS NOT NULL
"""
ADVANCE: LiteralString = "UPDATE alert_feeds SET pushed = greatest(pushed, %(position)s) WHERE tenant = %(tenant)s"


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
        await self._operator.transact(Operator.execute, RECORD_OUTAGE)
        tenant = ""
        while True:
            async with self._turns:  # A process that is behind leaves the remaining tenants to other processes.
                [tenant] = await self._operator.transact(
                    Operator.fetch, str, CLAIM_TENANT, after=tenant, every_s=EVALUATE_EVERY_S
                ) or [""]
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
        if not await self._take_turn(lambda: operator.transact(_observe_unclaimed), tenant, kind="no_progress"):
            failed_kinds.add("no_progress")  # The rule will use outdated observations.
        for rule in RULES:
            if not await self._take_turn(
                lambda rule=rule: operator.transact(self._apply, rule), tenant, kind=rule.kind
            ):
                failed_kinds.add(rule.kind.value)
        with logging_errors("alerts_not_evaluated", tenant=tenant):
            await self._push(operator)  # Enqueueing pauses while the tenant is busy, so it takes no turn.

        async def finish() -> None:
            await operator.transact(Operator.execute, RECORD_FAILURES, kinds=sorted(failed_kinds))
            await operator.transact(Operator.execute, TRIM, limit=MAX_CHANGES, now_s=clock.unix_time())
            await operator.transact(Operator.execute, RESET_FUTURE_PRESENCE, limit=MAX_CHANGES)

        await self._take_turn(finish, tenant)

    async def _take_turn(self, step: Callable[[], Awaitable[list[Any] | None]], tenant: str, **fields: str) -> bool:
        """Run `step` in a turn, log its error or its rows of ANNOUNCE, and return whether it has succeeded."""
        changes, has_succeeded = None, False
        async with self._turns:
            started_s = time.monotonic()
            with logging_errors("alerts_not_evaluated", tenant=tenant, **fields):
                changes, has_succeeded = await step(), True
            worked_s = time.monotonic() - started_s
        for index, (project, subject, detail, is_firing) in enumerate(changes or []):
            if index % LOG_LINES_PER_STEP == 0:  # A whole fleet can change at once.
                await pause_if_busy(tenant)
            log = _log.bind(tenant=tenant, project=project, **fields, subject=subject)
            if is_firing:
                log.warning("alert_firing", detail=detail)
            else:
                log.info("alert_resolved")
        if worked_s >= SHORT_TURN_S:
            await asyncio.sleep(worked_s * REST_FACTOR)
        return has_succeeded

    async def _apply(self, operator: Operator, rule: Rule) -> list[Any]:
        await operator.execute(LOCK_FEED)
        scope, kind = await health.open_scope(operator), rule.kind.value
        observe = OBSERVE.replace("{query}", " UNION ALL ".join(rule.queries))
        disks = {"is_disk_low": self._is_disk_low(), "disk_low_bytes": DISK_LOW_BYTES}
        await operator.execute(observe, kind=kind, scope=scope, limit=MAX_CHANGES, **disks)
        values = {"tenant": operator.tenant, "kind": kind, "delay_s": rule.delay_s, "resolve_after_s": RESOLVE_AFTER_S}
        # `operator.fetch` would pause for a busy tenant while other tenants wait for this turn.
        return await (await operator.connection.execute(ANNOUNCE, values)).fetchall()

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
            if requests := [_request(webhook, each) for each in entries if (each.project, each.subject) != itself]:
                for result in await outbox.enqueue(operator.tenant, webhook.project, requests, ACCOUNT):
                    if isinstance(result, NotEnqueued):
                        if result.tried:  # Otherwise only the time for signing has run out.
                            _log.warning("alerts_not_pushed", tenant=operator.tenant, code=result.code.value)
                        if result.reason is Reason.SIGNING_UNAVAILABLE:  # Another process may have the key's file.
                            await operator.transact(Operator.execute, RELEASE_TENANT, every_s=EVALUATE_EVERY_S)
                        # Skip an entry with a conflict, which is permanent and would block all later alerts.
                        if result.code is not EnqueueCode.IDEMPOTENCY_CONFLICT:
                            return
            await operator.transact(Operator.execute, ADVANCE, position=entries[-1].position)


async def _observe_unclaimed(operator: Operator) -> None:
    """Record which devices miss commands. This is slow in a large fleet, so no rule shares its transaction."""
    await operator.execute(LOCK_FEED)
    await operator.execute(f"SELECT {SET_PLANS}")
    await operator.execute(OBSERVE_UNCLAIMED, kind="unclaimed", max_devices=MAX_UNCLAIMED, limit=MAX_CHANGES)
    await operator.execute(DELETE_ABSENT, kind="unclaimed")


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
       incident, kind, nullif(project, '') AS project, subject, detail, fired_at, resolved_at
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
    WHEN d.disabled_at IS NOT NULL OR {failing}
    THEN 'the destination is disabled or failing: see `postseal destination list`'
    WHEN f.destination IS NOT NULL AND f.head > f.pushed AND EXISTS (
        SELECT FROM incidents
        WHERE tenant = %(tenant)s AND kind = 'disk_low' AND project = '' AND subject = 'database' AND is_present
    ) THEN 'alerts wait, and the database''s disk is almost full: free some space'
    WHEN f.destination IS NOT NULL AND (
        SELECT coalesce(resolved_at, fired_at) < now() - interval '5 minutes' FROM alert_entries
        WHERE tenant = f.tenant AND position > f.pushed ORDER BY position LIMIT 1
    ) THEN 'alerts have waited for over 5 minutes: check that `serve` runs, that it has the file of the tenant''s '
           'signing key, and that the destination is not full. See `alerts_not_pushed` in the log of `serve`'
    WHEN coalesce(nullif(f.evaluated_at, '-infinity'), t.created_at) < now() - interval '10 minutes'
    THEN 'alerts have not been evaluated for over 10 minutes: check that `serve` runs and does not keep restarting'
    WHEN cardinality(f.failed_kinds) > 0
    THEN 'the last evaluation failed for ' || array_to_string(f.failed_kinds, ', ')
         || ', so those alerts are out of date: see `alerts_not_evaluated` in the log of `serve`'
END AS problem
FROM tenants t
LEFT JOIN alert_feeds f ON f.tenant = t.tenant
LEFT JOIN destinations d ON (d.tenant, d.project, d.destination) = (f.tenant, f.project, f.destination)
LEFT JOIN destination_health h ON h.tenant = d.tenant AND h.stream = d.stream
WHERE t.tenant = %(tenant)s
""".replace("{failing}", FAILING)


@operation("GET", "/v1/admin/alerts/status", command="alert status TENANT")
async def show_alert_status(operator: Operator, _: Request) -> AlertStatus:
    """Show the last evaluation and the webhook."""
    return next(iter(await operator.fetch(AlertStatus, SHOW_STATUS)), AlertStatus())


class AlertWebhook(Request):
    """The push destination that receives the alerts of all projects."""

    project: ProjectId
    destination: Annotated[Id, doc("A push destination.")]


# A new webhook starts at the head. A replacement also gets the entries that its predecessor did not take.
SET_WEBHOOK: LiteralString = """
INSERT INTO alert_feeds AS f (tenant, project, destination)
SELECT tenant, project, destination FROM destinations
WHERE tenant = %(tenant)s AND project = %(project)s AND destination = %(destination)s AND url IS NOT NULL
ON CONFLICT (tenant) DO UPDATE
SET project = excluded.project, destination = excluded.destination,
    pushed = CASE WHEN f.destination IS NULL THEN f.head ELSE f.pushed END
"""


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
