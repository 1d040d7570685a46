"""Records when devices were seen, what they sent and what they report.

`fleet/health.py` derives their status from this.

Requests are counted in memory. Each process writes its counts once a minute, so a crash or an outage loses some. No
decision about an event or a delivery depends on them.
"""

import time
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import groupby
from typing import Any, Final, LiteralString

import msgspec
import psycopg
import structlog
from msgspec import Struct

from postseal.database.pool import OPTIONAL, Database
from postseal.database.transaction import SET_PLANS, Connection
from postseal.errors import DatabaseBusy, Outcome, Reason, Receipt, Unavailable, Verdict
from postseal.logs import cause_of
from postseal.registry.authentication import Caller
from postseal.tasks import repeating
from postseal.wire.report import DeviceReport, Fault

FLUSH_INTERVAL_S: Final = 60.0
FLUSH_DEVICES: Final = 500  # per transaction
MAX_FAILING_TENANTS: Final = 3  # This many failures in a row indicate a fault of the whole table.
LAST_FLUSH_TIMEOUT_S: Final = 0.5
ROLLED_BACK: Final = (DatabaseBusy, psycopg.Error)  # After any other error, the write may have committed.

# Devices cannot be seen during an outage of the service. Alerts and tenant moves must agree on these intervals.
OUTAGE_AFTER: LiteralString = "interval '130 seconds'"
"""A longer time without an evaluation is an outage. Rounds are 60 s apart, and `alerts.RELEASE_TENANT` adds 60 s."""
OUTAGE_COPIED_FOR: LiteralString = "interval '5 minutes'"
"""For this long after the end of one tenant's outage, `alerts.COPY_OUTAGE` applies the outage to all tenants."""

_log = structlog.get_logger("postseal.presence")


class Activity(Struct):
    """A device's requests since the last write. Envelopes are counted by project."""

    tenant: str
    device: str
    seen_s: float = 0.0
    accepted: dict[str, int] = {}
    refused: dict[str, int] = {}
    advanced: set[str] = set()  # Projects with a new event that no gap holds back.
    conflicts: set[str] = set()  # Projects with a sequence conflict.


# The rows are sorted, so concurrent writers lock them in the same order. A sequence conflict marks a device as cloned
# only if it sends no reports. A device can recover from a conflict, and its report says if that has failed.
WRITE_ACTIVITY: LiteralString = """
UPDATE presence p
SET last_seen_at = greatest(p.last_seen_at, a.seen_at),
    last_event_at = CASE WHEN a.advanced ? p.project THEN a.seen_at ELSE p.last_event_at END,
    cloned_at = CASE WHEN a.conflicts ? p.project AND p.reported_at IS NULL THEN a.seen_at ELSE p.cloned_at END,
    day = a.day,
    accepted = CASE WHEN p.day = a.day THEN p.accepted ELSE 0 END + coalesce((a.accepted -> p.project)::bigint, 0),
    refused = CASE WHEN p.day = a.day THEN p.refused ELSE 0 END + coalesce((a.refused -> p.project)::bigint, 0)
FROM (
    SELECT *, now() - make_interval(secs => %(now_s)s - seen_s) AS seen_at, (now() AT TIME ZONE 'UTC')::date AS day
    FROM jsonb_to_recordset(%(rows)s::jsonb)
         AS r (tenant text, device text, seen_s float8, accepted jsonb, refused jsonb, advanced jsonb,
               conflicts jsonb)
) AS a
WHERE p.tenant = a.tenant AND p.device = a.device AND (SELECT true FROM fences WHERE fences.tenant = a.tenant) IS NULL
"""

# `instances` has the newest first. A reboot adds an instance. If an earlier instance reports again, it is a clone.
# Changing a key is the remedy for a clone, so a key change clears `instances`, unless it is dated in the future.
# The figures of a project that is no longer reported are erased, because they would keep its alerts firing.
# A stall counts from `last_event_at`, so that time also advances while the events only wait for the next sync.
# Each row looks up its project in `outboxes`. A join could compare all pairs of a device's up to 1,000 projects.
WRITE_REPORT: LiteralString = """
WITH allowed (projects) AS (
    SELECT %(own_projects)s::text[]
           || (SELECT left_projects FROM devices WHERE tenant = %(tenant)s AND device = %(device)s)
), key_change AS MATERIALIZED (
    SELECT coalesce(max(changed_at), '-infinity') AS changed_at FROM keys
    WHERE tenant = %(tenant)s AND device = %(device)s AND changed_at <= clock_timestamp()
), unreported AS (
    UPDATE presence
    SET client_version = NULL, disk_free_bytes = NULL, waiting = NULL, rejected = NULL, rejected_events = DEFAULT,
        blocked = NULL, oldest_waiting_at = NULL, lost_events = NULL
    WHERE tenant = %(tenant)s AND device = %(device)s AND NOT %(outboxes)s::jsonb ? project
      AND (waiting IS NOT NULL OR blocked IS NOT NULL) AND array_position((TABLE allowed), project) IS NOT NULL
)
UPDATE presence p
SET (reported_at, waiting, rejected, rejected_events, blocked,
     client_version, disk_free_bytes, lost_events, oldest_waiting_at, last_event_at, instances, cloned_at) = (
    SELECT now(), o.waiting, o.rejected, o.events, o.blocked,
           CASE WHEN o.is_member THEN %(version)s END AS client_version,
           CASE WHEN o.is_member THEN %(disk)s::bigint END AS disk_free_bytes,
           CASE WHEN o.is_member THEN %(lost)s::integer END AS lost_events,
           CASE WHEN o.waiting > 0 THEN now() - make_interval(secs => o.oldest_age_s) END AS oldest_waiting_at,
           CASE WHEN o.awaits_sync THEN now() ELSE p.last_event_at END AS last_event_at,
           %(instance)s::text || CASE WHEN p.reported_at > k.changed_at
                                      THEN (array_remove(p.instances, %(instance)s))[:31] END AS instances,
           CASE WHEN NOT o.is_member THEN p.cloned_at
                WHEN o.blocked = 'sequence_conflict'
                  OR (p.reported_at > k.changed_at AND %(instance)s = ANY (p.instances[2:]))
                THEN now() ELSE p.cloned_at END AS cloned_at
    FROM key_change k, jsonb_to_record(%(outboxes)s::jsonb -> p.project) AS o (
        is_member boolean, waiting integer, oldest_age_s integer, rejected integer, blocked text, events jsonb,
        awaits_sync boolean
    )
)
WHERE tenant = %(tenant)s AND device = %(device)s AND %(outboxes)s::jsonb ? project
  AND array_position((TABLE allowed), project) IS NOT NULL
"""
WRITE_FAULT: LiteralString = """
UPDATE presence SET blocked = %(fault)s
WHERE tenant = %(tenant)s AND device = %(device)s AND project = ANY (%(projects)s::text[])
"""


class Presence:
    """Collects the activity of devices in one process. `database` has the ingest role."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._unwritten: dict[tuple[str, str], Activity] = {}

    def on_seen(self, caller: Caller) -> Activity | None:
        """Note an authenticated POST request. Returns the caller's activity if it is a device."""
        if caller.device is None:
            return None
        key = (caller.tenant, caller.device)
        activity = self._unwritten.get(key) or self._unwritten.setdefault(key, Activity(*key))
        activity.seen_s = time.monotonic()
        return activity

    def on_verdict(self, caller: Caller, project: str | None, verdict: Verdict) -> None:
        """Count an envelope. `project` is None if its route was not valid."""
        if project is None or (activity := self.on_seen(caller)) is None:
            return
        if isinstance(verdict, Receipt):
            if verdict.outcome is not Outcome.DUPLICATE:
                activity.accepted[project] = activity.accepted.get(project, 0) + 1
                if verdict.sequence <= verdict.contiguous:
                    activity.advanced.add(project)
        elif verdict.reason is Reason.KIND_UNKNOWN or not verdict.reason.retryable:
            activity.refused[project] = activity.refused.get(project, 0) + 1
            if verdict.reason is Reason.SEQUENCE_CONFLICT:
                activity.conflicts.add(project)

    async def store_report(self, caller: Caller, report: DeviceReport) -> None:
        """Write a device's report with its activity, in the projects of its credential. Raises Unavailable.

        A project that the device has left gets only the backlog that the device still holds for it.
        """
        self.on_seen(caller)
        activity = self._unwritten.pop((caller.tenant, caller.device or ""))
        activity.conflicts.clear()  # The report says whether the device could resolve them.
        outboxes: dict[str, dict[str, Any]] = {}
        for project, outbox in {each.project: each for each in report.outboxes}.items():
            figures = msgspec.structs.asdict(outbox)
            if project in caller.projects:
                events = [event for event in report.rejected_events if event.project == project]
                outboxes[project] = figures | {"is_member": True, "events": events}
            elif outbox.waiting:
                outboxes[project] = figures | {"is_member": False, "events": [], "rejected": 0, "blocked": None}
        parameters = {
            "tenant": caller.tenant,
            "device": caller.device,
            "version": report.client_version,
            "instance": report.instance,
            "own_projects": list(caller.projects),
            "disk": report.disk_free_bytes,
            "lost": report.lost_events,
            "outboxes": msgspec.json.encode(outboxes).decode(),
        }

        async def write(connection: Connection) -> None:
            await _write_activity([activity], connection)
            await connection.execute(WRITE_REPORT, parameters)

        await self._database.transact(write, tenant=caller.tenant)

    async def store_fault(self, caller: Caller, fault: Fault) -> None:
        """Mark a device as blocked in the projects of its credential. Raises Unavailable."""
        values = {"tenant": caller.tenant, "device": caller.device, "projects": list(caller.projects), "fault": fault}
        await self._database.transact(lambda connection: connection.execute(WRITE_FAULT, values), tenant=caller.tenant)

    async def flush(self) -> None:
        """Write all activity. An outage is logged and loses one batch, because a retry could count it twice."""
        keys = list(self._unwritten)
        try:
            for start in range(0, len(keys), FLUSH_DEVICES):
                batch = sorted(key for key in keys[start : start + FLUSH_DEVICES] if key in self._unwritten)
                rows = [self._unwritten.pop(key) for key in batch]
                try:
                    await self._write(rows)
                except ROLLED_BACK:
                    await self._write_by_tenant(rows)
        except (Unavailable, psycopg.Error) as error:
            _log.warning("presence_not_written", **cause_of(error))

    async def _write_by_tenant(self, rows: list[Activity]) -> None:
        """Use one transaction per tenant, so that a locked or faulty row loses only its own tenant's activity."""
        failures = 0
        for tenant, own in groupby(rows, key=lambda row: row.tenant):
            try:
                await self._write(list(own))
                failures = 0
            except ROLLED_BACK as error:
                if (failures := failures + 1) == MAX_FAILING_TENANTS:
                    raise
                _log.warning("presence_not_written", tenant=tenant, **cause_of(error))

    async def _write(self, rows: list[Activity]) -> None:
        await self._database.transact(partial(_write_activity, rows), tenant=None, kind=f"{OPTIONAL} presence")

    def flushing(self) -> AbstractAsyncContextManager[None]:
        """Flush once a minute during the block, and at its end."""
        return repeating("presence", self.flush, every_s=FLUSH_INTERVAL_S, on_exit_s=LAST_FLUSH_TIMEOUT_S)


async def _write_activity(rows: list[Activity], connection: Connection) -> None:
    await connection.execute(f"SELECT {SET_PLANS}")
    await connection.execute(WRITE_ACTIVITY, {"rows": msgspec.json.encode(rows).decode(), "now_s": time.monotonic()})
