"""The status of devices, derived when it is read (docs/fleet.md).

Each status is defined once, by queries for the devices that have it. Lists, filters and alerts all use these queries.
A query scans one table and probes others only for its matches, so a rare status is found quickly in a large fleet.
"""

from enum import StrEnum
from typing import Annotated, Final, Literal, LiteralString

from msgspec import Meta

from postseal.database.transaction import SET_PLANS
from postseal.registry.devices import DeviceName, limit_page, require_visible
from postseal.registry.enrolment import FIND_RECOVERABLE
from postseal.registry.fields import Id, Limit, ProjectFilter, ProjectId, Request, Result, doc
from postseal.registry.operation import DEFAULT_LIMIT, Document, Operator, Table, operation
from postseal.registry.tenants import list_projects
from postseal.wire.report import UNKNOWN_LOSS


class DeviceStatus(StrEnum):
    """The statuses of a device, most important first. Several can apply at once."""

    RETIRED = "retired"
    LEFT = "left"
    CLONED = "cloned"
    BLOCKED = "blocked"
    SILENT = "silent"
    REFUSING = "refusing"
    EXPIRING = "expiring"
    ONLINE = "online"


# Each of these queries returns a device and a project. A null project stands for all projects of the device.

RETIRED: LiteralString = "SELECT device, NULL FROM devices WHERE tenant = %(tenant)s AND retired_at IS NOT NULL"
# A device that is still in one of the projects in `scope` has not left.
LEFT: LiteralString = """
SELECT device, NULL FROM devices d
WHERE tenant = %(tenant)s AND left_projects && %(scope)s::text[]
  AND (SELECT bool_and(p.project = ANY (d.left_projects)) FROM presence p
       WHERE p.tenant = d.tenant AND p.device = d.device AND array_position(%(scope)s::text[], p.project) IS NOT NULL)
"""
CLONED: LiteralString = """
SELECT device, project FROM presence p
WHERE tenant = %(tenant)s AND cloned_at > now() - interval '1 day'
  AND cloned_at > ALL (SELECT k.changed_at FROM keys k
                       WHERE k.tenant = p.tenant AND k.device = p.device AND k.changed_at <= clock_timestamp())
"""
REPORTS_BLOCKED: LiteralString = (
    "SELECT device, project FROM presence WHERE tenant = %(tenant)s AND blocked IS NOT NULL"
)
# The first key stands for its device. Otherwise the subquery would run for each of up to 1,000 keys.
WITHOUT_KEY: LiteralString = """
SELECT device, NULL FROM keys k
WHERE tenant = %(tenant)s AND state <> 'active' AND generation = 1
  AND (SELECT bool_or(o.state = 'active' OR o.accept_until > now())
       FROM keys o WHERE o.tenant = k.tenant AND o.device = k.device) IS NOT TRUE
"""
WITHOUT_CREDENTIAL: LiteralString = """
SELECT device, NULL FROM credentials WHERE tenant = %(tenant)s AND device IS NOT NULL
GROUP BY device HAVING NOT bool_or(revoked_at IS NULL AND expires_at > now())
"""
# Applies the conditions of a recovery to each device without a valid credential. The key must be active.
UNRECOVERABLE: LiteralString = """
SELECT * FROM ({without_credential}) AS lapsed (device, project)
WHERE (SELECT true FROM keys k, LATERAL ({recoverable}) AS recoverable
       WHERE k.tenant = %(tenant)s AND k.device = lapsed.device AND k.state = 'active' LIMIT 1) IS NULL
""".replace("{without_credential}", WITHOUT_CREDENTIAL).replace(
    "{recoverable}", FIND_RECOVERABLE.replace("%(device)s", "lapsed.device").replace("%(keyid)s", "k.keyid")
)
LOCKED_OUT: Final = (WITHOUT_KEY, UNRECOVERABLE)
# The first comparison spares most rows the lookup of their project.
IS_SILENT: LiteralString = """
    last_seen_at < (SELECT now() - min(max_silence) FROM projects WHERE tenant = %(tenant)s)
AND last_seen_at < (SELECT now() - max_silence FROM projects j WHERE j.tenant = p.tenant AND j.project = p.project)
"""
SEEN: LiteralString = "SELECT device, project FROM presence p WHERE tenant = %(tenant)s"
IS_MEMBER: LiteralString = """
(SELECT p.project <> ALL (left_projects) FROM devices d WHERE d.tenant = p.tenant AND d.device = p.device)
"""
SILENT: LiteralString = f"{SEEN} AND {IS_SILENT} AND {IS_MEMBER}"
ONLINE: LiteralString = f"{SEEN} AND ({IS_SILENT}) IS NOT TRUE AND {IS_MEMBER}"
EVENTS_REJECTED: LiteralString = """
SELECT device, project FROM presence
WHERE tenant = %(tenant)s
  AND (rejected > 0 OR (reported_at IS NULL AND refused > 0 AND day = (now() AT TIME ZONE 'UTC')::date))
"""
# `length(s.project) > 0` is the predicate of the partial index `settlements_dead_by_stream_and_code`.
REJECTS_COMMANDS: LiteralString = """
SELECT d.destination, scope.project FROM unnest(%(scope)s::text[]) AS scope (project)
CROSS JOIN LATERAL (
    SELECT * FROM destinations WHERE tenant = %(tenant)s AND project = scope.project ORDER BY destination
) AS d
WHERE mode = 'pull' AND highest > 0
  AND (SELECT true FROM (VALUES ('rejected'), ('invalid')) AS refusal (code)
       CROSS JOIN LATERAL (
           SELECT FROM settlements s
           WHERE s.tenant = d.tenant AND s.stream = d.stream AND s.code = refusal.code AND length(s.project) > 0
           ORDER BY s.settled_at LIMIT 1
       ) AS dead LIMIT 1)
"""
# A device renews its credential when a third of the lifetime is left, so a healthy device never reaches a quarter.
# The comparison uses seconds, because subtracting an infinite timestamp can fail.
EXPIRES_SOON: LiteralString = """
    c.revoked_at IS NULL AND c.expires_at < (SELECT now() + interval '14 days')
AND 3 * date_part('epoch', c.expires_at) + date_part('epoch', c.created_at) < 4 * date_part('epoch', now())
"""
# Whether credential `c` is unexpired, or the last of its chain. Revoking a chain leaves its expired credentials
# unrevoked, and they must not count as the device's latest credential.
IS_CURRENT: LiteralString = """
c.expires_at > now() OR (
    SELECT true FROM credentials n
    WHERE n.tenant = c.tenant AND n.device = c.device AND n.chain = c.chain AND n.expires_at > c.expires_at
    ORDER BY n.expires_at LIMIT 1
) IS NULL
"""
EXPIRING: LiteralString = """
SELECT device, NULL FROM credentials c
WHERE tenant = %(tenant)s AND device IS NOT NULL AND {soon}
  AND CASE WHEN {current} THEN expires_at = (
          SELECT max(o.expires_at) FROM credentials o
          WHERE o.tenant = c.tenant AND o.device = c.device AND o.revoked_at IS NULL
      ) END
""".replace("{soon}", EXPIRES_SOON).replace("{current}", IS_CURRENT)

QUERIES: Final[dict[DeviceStatus, tuple[LiteralString, ...]]] = {
    DeviceStatus.RETIRED: (RETIRED,),
    DeviceStatus.LEFT: (LEFT,),
    DeviceStatus.CLONED: (CLONED,),
    DeviceStatus.BLOCKED: (REPORTS_BLOCKED, WITHOUT_KEY, WITHOUT_CREDENTIAL),
    DeviceStatus.SILENT: (SILENT,),
    DeviceStatus.REFUSING: (EVENTS_REJECTED, REJECTS_COMMANDS),
    DeviceStatus.EXPIRING: (EXPIRING,),
    DeviceStatus.ONLINE: (ONLINE,),
}
# Each project contributes one page, so that listing a small project does not scan the large ones.
EVERY_DEVICE: LiteralString = """
SELECT page.producer, wanted.project FROM unnest(%(scope)s::text[]) AS wanted (project)
CROSS JOIN LATERAL (
    SELECT producer FROM streams WHERE tenant = %(tenant)s AND project = wanted.project AND producer > %(after)s
    ORDER BY producer LIMIT %(limit)s
) AS page
ORDER BY page.producer
"""

# The streams of `found.device` in `scope`. The conditions and the order allow no index but `streams_by_device`.
OWN_STREAMS: LiteralString = """
SELECT * FROM streams
WHERE tenant = %(tenant)s AND producer BETWEEN found.device AND found.device AND length(producer) > 0
  AND array_position(%(scope)s::text[], project) IS NOT NULL
ORDER BY producer
"""
# Restricts a query to the projects in `scope`. Grouping first reads a device's streams once, not once per project.
# A null among the projects makes `= ANY` null, so it matches every stream.
FIND_PAGE: LiteralString = """
SELECT found.device
FROM (
    SELECT device, array_agg(project) AS projects FROM ({query}) AS matches (device, project)
    WHERE device > %(after)s GROUP BY device ORDER BY device
) AS found
CROSS JOIN LATERAL (
    SELECT FROM ({own_streams}) AS s
    WHERE (s.project = ANY (found.projects)) IS NOT FALSE AND (%(with_retired)s OR NOT s.retired) LIMIT 1
) AS visible
ORDER BY found.device LIMIT %(limit)s
""".replace("{own_streams}", OWN_STREAMS)
FIND_AMONG: LiteralString = """
SELECT wanted.device FROM unnest(%(devices)s::text[]) AS wanted (device)
CROSS JOIN LATERAL (
    SELECT FROM ({query}) AS found (device, project)
    WHERE found.device BETWEEN wanted.device AND wanted.device
      AND (found.project IS NULL OR found.project = ANY (%(scope)s)) LIMIT 1
) AS matches
"""


def find_among(query: LiteralString) -> LiteralString:
    """Restrict a query to `devices`. Each device's own projects replace `scope`, so no other project is probed."""
    own_streams = OWN_STREAMS.replace("found.", "wanted.")
    own_projects = "ARRAY(SELECT project FROM ({own_streams}) AS own)".replace("{own_streams}", own_streams)
    return FIND_AMONG.replace("{query}", query.replace("%(scope)s", own_projects))


class Device(Result):
    """A device, with totals over the operator's projects. `status` is the most important of `statuses`.

    `leftProjects` are those of `projects` that the device has left. `gaps` counts missing sequences, and
    `failedCommands` counts up to 1,000 dead letters per project. The members after `reportedAtMs` are the device's own
    claims, and are null until its first report. `lostEvents` is the most events that repairs and restores have lost,
    or `unknown` if a repair could not count its loss. The service itself derives two values of `blockedReason`: a
    device with `credential_expired` recovers at its next sync, and a `locked_out` device needs a new code. If a device
    reports one of these values itself, the value gets the prefix `reported_`.
    """

    device: str
    status: DeviceStatus
    statuses: list[DeviceStatus]
    account: str
    projects: list[str]
    left_projects: list[str]
    created_at_ms: int
    retired_at_ms: int | None
    last_seen_at_ms: int | None
    events_today: int
    refused_today: int
    gaps: int
    pending_commands: int
    failed_commands: int
    credential_expires_at_ms: int | None
    reported_at_ms: int | None
    client_version: str | None
    waiting_events: int | None
    oldest_waiting_at_ms: int | None
    rejected_events: int | None
    blocked_reason: str | None
    disk_free_bytes: int | None
    lost_events: int | Literal["unknown"] | None


DESCRIBE: LiteralString = """
SELECT d.device, d.account, d.created_at, d.retired_at, NULL AS status, '{}'::text[] AS statuses,
       s.*, p.*, commands.*,
       (SELECT CASE WHEN {current} THEN c.expires_at END FROM credentials c
        WHERE c.tenant = %(tenant)s AND c.device = d.device AND c.revoked_at IS NULL
        ORDER BY c.expires_at DESC LIMIT 1) AS credential_expires_at
FROM unnest(%(devices)s::text[]) AS wanted (device)
CROSS JOIN LATERAL (
    SELECT device, account, created_at, retired_at, left_projects FROM devices
    WHERE tenant = %(tenant)s AND device = wanted.device LIMIT 1
) AS d
CROSS JOIN LATERAL (
    SELECT array_agg(own.project ORDER BY own.project) AS projects,
           coalesce(array_agg(own.project ORDER BY own.project) FILTER (WHERE own.project = ANY (d.left_projects)),
                    '{}') AS left_projects,
           sum(highest - contiguous - bit_count(above))::bigint AS gaps
    FROM (SELECT d.device) AS found CROSS JOIN LATERAL ({own_streams}) AS own
) AS s
CROSS JOIN LATERAL (
    SELECT max(last_seen_at) AS last_seen_at, max(reported_at) AS reported_at, max(client_version) AS client_version,
           coalesce(sum(accepted) FILTER (WHERE day = (now() AT TIME ZONE 'UTC')::date), 0)::bigint AS events_today,
           coalesce(sum(refused) FILTER (WHERE day = (now() AT TIME ZONE 'UTC')::date), 0)::bigint AS refused_today,
           sum(waiting) AS waiting_events, min(oldest_waiting_at) AS oldest_waiting_at,
           sum(rejected) AS rejected_events, min(blocked) AS blocked_reason, min(disk_free_bytes) AS disk_free_bytes,
           max(lost_events) AS lost_events
    FROM presence WHERE tenant = %(tenant)s AND device = d.device AND project = ANY (s.projects)
) AS p
CROSS JOIN LATERAL (
    SELECT coalesce(sum(pending), 0)::bigint AS pending_commands, coalesce(sum(failed), 0)::bigint AS failed_commands
    FROM (
        SELECT highest - (SELECT settled FROM destination_health WHERE (tenant, stream) = (t.tenant, t.stream)),
               (SELECT count(*) FROM (
                    SELECT FROM settlements WHERE tenant = t.tenant AND stream = t.stream AND state = 'dead'
                    ORDER BY settled_at LIMIT 1000
               ) AS dead)
        FROM unnest(s.projects) AS joined (project)
        CROSS JOIN LATERAL (
            SELECT * FROM destinations
            WHERE tenant = %(tenant)s AND project = joined.project
              AND destination BETWEEN d.device AND d.device ORDER BY destination LIMIT 1
        ) AS t
        WHERE mode = 'pull'
    ) AS own (pending, failed)
) AS commands
ORDER BY d.device
""".replace("{current}", IS_CURRENT).replace("{own_streams}", OWN_STREAMS)


async def _describe(operator: Operator, scope: list[str], names: list[str]) -> list[Device]:
    devices = {each.device: each for each in await operator.fetch(Device, DESCRIBE, scope=scope, devices=names)}
    for status, queries in QUERIES.items():
        query = " UNION ".join(map(find_among, queries))
        for name in await operator.fetch(str, query, scope=scope, devices=names):
            devices[name].statuses.append(status)
    for device in devices.values():
        if DeviceStatus.RETIRED in device.statuses:
            device.statuses = [DeviceStatus.RETIRED]
        if device.lost_events == UNKNOWN_LOSS:
            device.lost_events = "unknown"
        if device.blocked_reason in ("credential_expired", "locked_out"):  # A device can report any word.
            device.blocked_reason = f"reported_{device.blocked_reason}"
        device.status = next(iter(device.statuses), DeviceStatus.SILENT)
    if blocked := [name for name, device in devices.items() if DeviceStatus.BLOCKED in device.statuses]:
        query = " UNION ".join(map(find_among, LOCKED_OUT))
        locked_out = set(await operator.fetch(str, query, scope=scope, devices=blocked))
        for name in blocked:
            reason = devices[name].blocked_reason or "credential_expired"
            devices[name].blocked_reason = "locked_out" if name in locked_out else reason
    return list(devices.values())


async def open_scope(operator: Operator, project: str | None = None) -> list[str]:
    """Set the planner's options, and return the projects that the request covers."""
    await operator.execute(f"SELECT {SET_PLANS}")
    if project:
        return [project]
    # The caller is authorised already. The full operation can pause, which would block other tenants' alerts.
    return [each.project for each in (await list_projects.function(operator, Request())).items]


class DeviceQuery(Request):
    """A page of devices."""

    project: ProjectFilter = None
    status: Annotated[DeviceStatus | None, doc("Only devices that have this status, among others.")] = None
    after: Id | None = None
    limit: Limit = DEFAULT_LIMIT


class DeviceList(Result):
    """Devices, ordered by id. `next` is the `after` of the next page, or null at the end."""

    items: list[Device]
    next: str | None


COLUMNS: Final = {
    "device": "device",
    "status": "statuses",
    "reason": "blockedReason",
    "lastSeenMs": "lastSeenAtMs",
    "today": "eventsToday",
    "gaps": "gaps",
    "waiting": "waitingEvents",
    "rejected": "rejectedEvents",
    "commands": "pendingCommands",
    "failed": "failedCommands",
    "expiresMs": "credentialExpiresAtMs",
    "version": "clientVersion",
    "projects": "projects",
}
"""Short headers for the command line, with their members."""


def _table(page: Document) -> Table:
    rows = [
        {header: device[name] for header, name in COLUMNS.items()}
        | {"projects": [each for each in device["projects"] if each not in device["leftProjects"]]}
        for device in page["items"]
    ]
    # With a filter, the column would suggest that no device has another project.
    return Table(rows, [header for header in COLUMNS if not (header == "projects" and page.get("project"))])


@operation("GET", "/v1/admin/devices", checks_projects=True, command="device list TENANT", show=_table)
async def list_devices(operator: Operator, request: DeviceQuery) -> DeviceList:
    """List devices with their status, including retired ones. A project filter hides a device's other projects."""
    scope = await open_scope(operator, request.project)
    values = {"scope": scope, "after": request.after or "", "with_retired": request.status in (None, "retired")}
    found: list[str] = []
    for query in QUERIES[request.status] if request.status else (EVERY_DEVICE,):
        found += await operator.fetch(str, FIND_PAGE.replace("{query}", query), request, **values)
    names = sorted(set(found))[: request.limit]
    limit = await limit_page(operator, names, request.limit)
    del names[limit:]
    return DeviceList(await _describe(operator, scope, names), names[-1] if len(names) == limit else None)


def _with_readable_loss(device: Document) -> Document:
    record = {name: device.get(name) for name in ("tenant", *Device.__struct_encode_fields__)}
    if (lost := record["lostEvents"]) and lost != "unknown":
        record["lostEvents"] = f"up to {lost}"
    return record


@operation(
    "GET",
    "/v1/admin/devices/{device}",
    checks_projects=True,
    command="device show TENANT DEVICE",
    show=_with_readable_loss,
)
async def show_device(operator: Operator, request: DeviceName) -> Device:
    """Show a device's status and its last report."""
    await require_visible(operator, request.device)
    [device] = await _describe(operator, await open_scope(operator), [request.device])
    return device


class NewSilence(Request):
    """How long the devices of a project may go without a request. Null means for ever."""

    project: ProjectId
    minutes: Annotated[
        Annotated[int, Meta(ge=5, le=366 * 24 * 60)] | None,
        doc("The time without a request.", null_option="--never", null_help="Never count the devices as silent."),
    ]


SET_SILENCE: LiteralString = """
UPDATE projects SET max_silence = make_interval(mins => %(minutes)s) WHERE tenant = %(tenant)s AND project = %(project)s
"""


def _show_silence(silence: Document) -> str:
    when = f"silent after {silence['minutes']} minutes" if silence["minutes"] else "never silent"
    return f"devices of project {silence['project']} are {when}"


@operation("POST", "/v1/admin/projects/{project}/silence", command="project silence TENANT PROJECT", show=_show_silence)
async def set_silence(operator: Operator, request: NewSilence) -> None:
    """Set the time after which a project's devices count as silent. The default is 15 minutes."""
    await operator.execute(SET_SILENCE, request)
    await operator.audit("project.silence", request.project, minutes=request.minutes)
