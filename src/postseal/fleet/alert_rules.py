"""The rules that `alerts` evaluates. A rule is a query for the subjects that have a problem now (docs/fleet.md)."""

from enum import StrEnum
from typing import Final, LiteralString

from msgspec import Struct

from postseal.delivery.destinations import FAILING, IN_USE, UNHEALTHY
from postseal.delivery.queue import NEXT_ATTEMPT
from postseal.fleet import health
from postseal.fleet.rejected_events import EXPIRED_UNCLAIMED_AT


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
                > greatest(k.changed_at, max(greatest(u.last_at, o.changed_at)) FILTER (WHERE o.state = 'active'))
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
# Failing commands can expire and leave the queue empty, so a recent failure counts too. It counts for less than the
# alert's delay, so that a single failure raises no alert. A handler that crashes reports no failure, and shows only as
# a command that expired after a claim. The commands behind it may have expired without one.
COMMAND_FAILS: LiteralString = """
SELECT destination, project FROM destinations d
WHERE tenant = %(tenant)s AND mode = 'pull' AND highest > 0 AND disabled_at IS NULL
  AND (
      (SELECT attempt > 1 FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream ORDER BY sequence LIMIT 1)
      OR (SELECT failing_since IS NOT NULL AND last_code = 'deferred'
                 AND last_failure_at BETWEEN now() - interval '10 minutes' AND clock_timestamp()
          FROM destination_health h WHERE h.tenant = d.tenant AND h.stream = d.stream)
      OR (SELECT state = 'expired' AND attempt > 0
                 AND settled_at BETWEEN now() - interval '10 minutes' AND clock_timestamp()
          FROM (SELECT * FROM settlements s WHERE s.tenant = d.tenant AND s.stream = d.stream
                ORDER BY sequence DESC LIMIT 20) AS latest
          WHERE attempt > 0 OR settled_at < now() - interval '10 minutes' ORDER BY sequence DESC LIMIT 1)
  )
"""
# Commands expire and devices go offline, so a command's age does not show a stall. Finding a stall takes two steps:
# 1. UNCLAIMED finds the devices that miss commands now. Each gets an incident of the internal kind `unclaimed`. That
#    incident never fires: its `changed_at` only records since when the device has been found.
# 2. COMMAND_STALLED selects a device that still misses a command 16 minutes after that time and after its last result.
# The 16 minutes cover a device that runs every 15 minutes. A slower device is found for as long as it counts as
# online, but only if it has left a due command waiting: its commands may expire between two healthy runs.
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
                WHEN command.expired_at IS NOT NULL AND p.last_seen_at > now() - interval '16 minutes'
                THEN least(p.last_seen_at, command.expired_at) END AS missed_at
    FROM presence p
    WHERE p.tenant = d.tenant AND p.device = d.destination AND p.project = d.project
      AND (p.last_seen_at > now() - interval '16 minutes' OR {is_within_limit}) AND {is_member}
      AND coalesce(command.due_at, command.expired_at) <= now()
    LIMIT 1
) AS seen
WHERE d.tenant = %(tenant)s AND d.mode = 'pull' AND d.highest > 0 AND d.disabled_at IS NULL
  AND seen.missed_at IS NOT NULL
"""
# The first comparison spares most silent devices the lookup of their project.
_IS_WITHIN_SILENCE_LIMIT: LiteralString = """
    p.last_seen_at > (SELECT now() - max(max_silence) FROM projects WHERE tenant = %(tenant)s)
AND p.last_seen_at > (SELECT now() - max_silence FROM projects j WHERE j.tenant = p.tenant AND j.project = p.project)
"""
UNCLAIMED: LiteralString = _UNCLAIMED.format(
    next_attempt=NEXT_ATTEMPT,
    expired_at=EXPIRED_UNCLAIMED_AT,
    is_within_limit=_IS_WITHIN_SILENCE_LIMIT,
    is_member=health.IS_MEMBER,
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
CROSS JOIN LATERAL (SELECT * FROM devices WHERE tenant = %(tenant)s AND device = found.device LIMIT 1) AS d
LEFT JOIN LATERAL (SELECT project FROM ({own_streams}) AS own WHERE found.project IS NULL) AS s
       ON s.project <> ALL (d.left_projects)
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
# Without a status, the cause can be the worker's own proxy, resolver or settings.
_MAY_BE_OURS: LiteralString = """CASE WHEN NOT starts_with(last_code, 'status_')
    THEN ' (if the receiver is healthy, look for warnings in the log of the worker)' END"""
# A worker tries a failing destination's due deliveries at least every five minutes, unless the receiver has paused it.
# An older failure therefore does not explain why the first delivery waits.
_HAS_OLD_FAILURE: LiteralString = """(
    d.disabled_at IS NULL AND greatest(h.last_failure_at, h.paused_until) < now() - interval '15 minutes'
)"""
_FIRST_QUEUED: LiteralString = (
    "FROM queue q WHERE q.tenant = d.tenant AND q.stream = d.stream ORDER BY sequence LIMIT 1"
)
# `send-now` would override the pause that the receiver has asked for.
_IS_LIMITED: LiteralString = "': the receiver has asked for fewer requests, and the service retries automatically'"
DESTINATION_FAILS: LiteralString = f"""
SELECT d.project, 'destination/' || d.destination, concat('fails with ', h.last_code, CASE
    WHEN d.disabled_at IS NULL AND d.highest > h.settled AND (h.last_code = 'status_429' OR h.paused_until > now())
    THEN {_IS_LIMITED}
    ELSE concat({_MAY_BE_OURS}, ': check the receiver with `postseal destination test`, then ', CASE
        WHEN d.disabled_reason = 'gone' THEN 'run `postseal destination enable`'
        WHEN d.highest > h.settled THEN 'run `postseal delivery send-now`'
        WHEN {FAILING} THEN 'run `postseal dead-letter redrive` or `postseal dead-letter dismiss`'
        ELSE 'resend only the expired deliveries that the receiver lacks' END) END)
{PUSH_DESTINATIONS}
  AND {IN_USE} AND {UNHEALTHY} AND ({_HAS_OLD_FAILURE} AND (SELECT attempt = 0 {_FIRST_QUEUED})) IS NOT TRUE
"""
# A webhook is spared for its first two 503s after a recent success, because a rate limit can cause these all the time.
WEBHOOK_FAILS: LiteralString = f"""
SELECT project, 'subscription/' || subscription, concat('has a webhook that fails with ', last_code, CASE
    WHEN last_code = 'status_429' THEN {_IS_LIMITED}
    ELSE concat({_MAY_BE_OURS}, ': check the receiver, then run `postseal webhook send-now`') END)
FROM webhooks JOIN subscription_cursors c USING (tenant, project, subscription) JOIN feeds f USING (tenant, project)
WHERE tenant = %(tenant)s AND failing_since IS NOT NULL AND c.position < f.head
  AND (last_status = 503 AND failures <= 2
       AND last_success_at BETWEEN now() - interval '1 minute' AND clock_timestamp()) IS NOT TRUE
"""  # noqa: S608 - a constant
PUSH_STALLED: LiteralString = f"""
SELECT d.project, 'destination/' || d.destination,
       'has overdue deliveries that no worker sends: start `postseal worker`, or read its log'
{PUSH_DESTINATIONS}
  AND d.disabled_at IS NULL
  AND (h.failing_since IS NULL
       OR ({_HAS_OLD_FAILURE} AND (SELECT due_at < now() - interval '15 minutes' {_FIRST_QUEUED})))
  AND h.last_success_at BETWEEN now() - interval '15 minutes' AND clock_timestamp() IS NOT TRUE
  AND h.last_failure_at BETWEEN now() - interval '15 minutes' AND clock_timestamp() IS NOT TRUE
  AND h.paused_until >= now() - interval '15 minutes' IS NOT TRUE
  AND EXISTS (
      SELECT FROM queue q
      WHERE q.tenant = d.tenant AND q.stream = d.stream AND q.mode = 'push' AND q.stage IN ('fresh', 'retry', 'leased')
        AND q.due_at < now() - interval '15 minutes'
  )
"""  # noqa: S608 - a constant
# Without a worker the intents pile up, so only the oldest are read.
INTENTS_STALLED: LiteralString = """
SELECT project, 'intents', 'are overdue for signing: start `postseal worker`, or read its log' FROM (
    SELECT project, due_at FROM unnest(%(scope)s::text[]) AS scope (project) CROSS JOIN LATERAL (
        SELECT due_at FROM intents WHERE tenant = %(tenant)s AND project = scope.project AND code IS NULL
        ORDER BY number LIMIT %(limit)s
    ) AS fresh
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
    ('idempotency_conflict', 'resend with new keys and ids, and run `postseal intent cancel --delivery OLD_ID`'),
    ('payload_invalid', 'add or widen the kind, and they are retried. Cancel them only if their data is wrong'),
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
FROM subscription_cursors c JOIN subscriptions s USING (tenant, project, subscription)
WHERE tenant = %(tenant)s
  AND coalesce(acknowledged_at, s.created_at) BETWEEN now() - interval '15 minutes' AND clock_timestamp() IS NOT TRUE
  AND (SELECT appended_at FROM feed_ranges r
       WHERE r.tenant = c.tenant AND r.project = c.project AND r.last_position > c.position
       ORDER BY r.last_position LIMIT 1) NOT BETWEEN now() - interval '15 minutes' AND clock_timestamp()
"""
HAS_DEAD_LETTERS: LiteralString = """
SELECT d.project, 'destination/' || d.destination, 'has dead letters with the code ' || s.code
       || CASE
          WHEN d.disabled_reason = 'retired' THEN ': the device is retired, so run `postseal dead-letter dismiss`'
          WHEN s.code = 'rejected'
          THEN ': a rejection is final, so run `postseal dead-letter dismiss ' || d.tenant || ' ' || d.project
               || ' --all --code rejected`'
          ELSE ': see `postseal dead-letter list`, fix the cause, then run `postseal dead-letter redrive`. '
               'To give up, run `postseal dead-letter dismiss`' END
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
KEY_ADVICE: LiteralString = """(
    SELECT CASE WHEN count(*) > 0 THEN 'run `postseal key rotate`' ELSE 'run `postseal key create`' END
    FROM signing_keys WHERE tenant = %(tenant)s AND state = 'next'
)"""
NO_SIGNING_KEY: LiteralString = """
SELECT '', 'key/' || keyid, 'no longer signs, so the tenant can send no deliveries, commands or alerts: ' || {advice}
FROM (SELECT * FROM signing_keys WHERE tenant = %(tenant)s AND state <> 'next' ORDER BY registered_at DESC LIMIT 1) AS k
WHERE NOT EXISTS (SELECT FROM signing_keys WHERE tenant = %(tenant)s AND state = 'active')
""".replace("{advice}", KEY_ADVICE)
DATABASE_DISK_LOW: LiteralString = """
SELECT '', 'database', 'is running out of disk space or inodes: enlarge the disk or free some space, but delete no '
                       'file of the database. Broadcasts wait. Below `min_free_disk_mb`, new events and deliveries '
                       'are refused'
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
                "POST /v1/device/report. Run `postseal device status` on it. If it is gone, retire it",
                health.SILENT,
            )
        ],
        delay_s=180,  # Devices can return after a short outage of the service. ANNOUNCE adds time after a longer one.
    ),
    Rule(
        AlertKind.DEVICE_CLONED,
        [
            _about_devices(
                f"was cloned, or restored from a backup: {ASK_DEVICE}. If the status is clean, find the other copy",
                health.CLONED,
            )
        ],
    ),
    Rule(
        AlertKind.DEVICE_BLOCKED,
        [  # If several queries find a device, OBSERVE takes the first detail in alphabetical order.
            _about_devices("has no valid key: get a code from `postseal device invite --add-key`", health.WITHOUT_KEY),
            _about_devices("is blocked: `postseal device show` gives the reason", health.REPORTS_BLOCKED),
            # `health.UNRECOVERABLE` would take too long if the credentials of a whole fleet have expired.
            _about_devices(
                "lacks a valid credential: it recovers at its next sync, unless `postseal device show` says locked_out",
                health.WITHOUT_CREDENTIAL,
            ),
        ],
        delay_s=180,
    ),
    Rule(
        AlertKind.DEVICE_FAILING,
        [
            _about_devices(
                "fails a command, or runs it for longer than `lease_s`: find it with `postseal delivery list --state` "
                "(pending, delivering or expired), and read the log",
                COMMAND_FAILS,
            ),
            _about_devices("holds rejected events: `postseal rejected-event list` gives the reasons", HOLDS_REJECTED),
        ],
        delay_s=900,
    ),
    Rule(
        AlertKind.EVENTS_LOST,
        [
            _about_devices(
                "may have lost events in a repair, a restore or a replacement: see `postseal device show`. "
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
            _about_devices(
                "must renew its credential: run `postseal device sync` on it. If it is gone, retire it", health.EXPIRING
            ),
            CREDENTIAL_ENDS,
        ],
    ),
    Rule(
        AlertKind.KEY_EXPIRING,
        [
            _about_devices(
                "uses a key that ends soon: enrol it again with `postseal device invite --add-key`", DEVICE_KEY_ENDS
            ),
            NO_SIGNING_KEY,
        ],
    ),
    Rule(
        AlertKind.DISK_LOW,
        [
            _about_devices(
                "has less than 100 MiB to spare: free some space on the disk of its home, before `send` fails",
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
                "is online, but does not handle its commands: check that its handler runs, and that its gateway "
                "allows /v1/deliveries/. Run `postseal device status` on it",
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
